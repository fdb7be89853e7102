"""Converts a stored job to the form that Nomad's API shows, and back.

A job is stored much as it was written. Nomad adds to a job when it stores it, and this module adds
the same when the job is read: the defaults of services, templates, artifacts and mounts, each
task's restart policy, and the implied constraints. So a job reads the same whichever release stored
it, and does not change when a client reads it and sends it back.
"""

from typing import Any

import msgspec
from msgspec.structs import replace

from nodestate.jobspec.blocks import LATER_KEYS, Blocks, blocks_of
from nodestate.jobspec.defaults import KILL_TIMEOUT_NS, RESOURCES, Sent
from nodestate.jobspec.placement_rules import implied_constraints
from nodestate.model.decoding import value_at
from nodestate.model.deployment import with_explicit_pace
from nodestate.model.job import DEFAULT_NAMESPACE, Job, Opaque, Task, TaskGroup


def shown_job(job: Job, *, is_for_agent: bool = False) -> Job:
    """Return a stored job as the API shows it. Use the result only in responses."""
    groups = job.task_groups
    if not blocks_of(job).are_too_many:
        groups = tuple(_completed_group(job, group) for group in groups)
    groups = tuple(
        replace(group, tasks=tuple(_shown_task(group, task) for task in group.tasks))
        for group in groups
    )
    if is_for_agent:
        groups = tuple(_with_secret_namespaces(job, group) for group in groups)
    job = replace(job, task_groups=groups, strict=msgspec.UNSET)
    return job if is_for_agent else with_explicit_pace(job)


def _with_secret_namespaces(job: Job, group: TaskGroup) -> TaskGroup:
    """Name the namespace of each secret that an agent would otherwise read from `default`.

    It is not stored: a job that is read, and sent to another namespace, must not keep its secrets.
    """
    if not job.strict or job.namespace == DEFAULT_NAMESPACE:
        return group
    tasks = []
    for task in group.tasks:
        secrets = tuple(
            replace(one, config={"namespace": job.namespace_of(one)})
            for one in task.secrets or ()
        )
        tasks.append(replace(task, secrets=secrets or task.secrets))
    return replace(group, tasks=tuple(tasks))


def _shown_task(group: TaskGroup, task: Task) -> Task:
    resources = task.resources
    if resources.cores and resources.cpu == RESOURCES.cpu:
        resources = replace(resources, cpu=0)
    restart = task.restart_policy or group.restart_policy
    return replace(task, resources=resources, restart_policy=restart)


def _completed_group(job: Job, group: TaskGroup) -> TaskGroup:
    written = group.constraints or ()
    added = (one for one in implied_constraints(job, group) if one not in written)
    return replace(
        group,
        constraints=(*written, *added) or None,
        tasks=tuple(
            replace(task, **_completed_fields(job, group, task)) for task in group.tasks
        ),
        **_completed_fields(job, group, group),
    )


def _completed_fields(
    job: Job, group: TaskGroup, holder: Task | TaskGroup
) -> dict[str, Any]:
    """Return a group's or task's fields that have several equivalent forms, each in one form."""
    if isinstance(holder, TaskGroup):
        return {"services": _completed(holder, blocks_of(job).of(holder), "services")}
    blocks = blocks_of(job).of(group, holder)
    names = ("services", "templates", "artifacts", "volume_mounts")
    fields = {name: _completed(holder, blocks, name) for name in names}
    return fields | {"kill_timeout": holder.kill_timeout or KILL_TIMEOUT_NS}


def _completed(holder: Task | TaskGroup, blocks: Blocks, name: str) -> Opaque:
    """Return a list of blocks with their defaults; malformed ones stay as they are."""
    written = getattr(holder, name)
    if name in blocks.faults:
        return written
    read = msgspec.to_builtins(getattr(blocks, name))
    return list(map(_with_unknown_keys, read, written, strict=False)) if read else None


def _with_unknown_keys(block: Sent, written: Sent) -> Sent:
    """Return a block in Nomad's form, plus the keys of `written` that the block's record lacks."""
    shown = {
        name: None if value in ([], {}) and name != "Connect" else value
        for name, value in block.items()
        if value or name not in LATER_KEYS
    }
    if "EmbeddedTmpl" in shown:
        shown["VaultGrace"] = 0
    if script := shown.get("ChangeScript"):
        script |= _unknown_keys(script, value_at(written, "ChangeScript"))
    if "Checks" in shown:
        del shown["CheckRestart"]  # each check has inherited it
        if shown["Checks"]:
            checks = value_at(written, "Checks")
            shown["Checks"] = [
                *map(_with_unknown_keys, shown["Checks"], checks, strict=False)
            ]
    return shown | _unknown_keys(block, written)


def _unknown_keys(block: Sent, written: Sent) -> Sent:
    known = {name.lower() for name in block}
    return {
        key: value
        for key, value in written.items()
        if value and key.lower() not in known
    }


def with_named_services(job: Job) -> Job:
    """Return a job with its services' defaults filled in.

    A default service name contains the job's name. Filling it in here lets the children of a
    periodic or parameterized job keep their parent's service names.
    """
    if blocks_of(job).are_too_many:
        return job

    def named[B: (Task, TaskGroup)](group: TaskGroup, holder: B) -> B:
        return replace(
            holder, services=_completed_fields(job, group, holder)["services"]
        )

    groups = (
        replace(named(group, group), tasks=tuple(named(group, t) for t in group.tasks))
        for group in job.task_groups
    )
    return replace(job, task_groups=tuple(groups))


# From the shown form back to the stored form


def as_written(sent: Job, known: Job | None) -> Job:
    """Remove what `shown_job` added from the valid job `sent`, and return the result.

    `known` is the stored version of the job, if there is one. A field that means the same in both
    keeps the stored form.

    Clients read a job and send it back. If an implied constraint were then stored as a written one,
    it would apply to all nodes, and stop the job on those without Nomad's agent.
    """
    if blocks_of(sent).are_too_many:
        return sent
    if known is None or blocks_of(known).are_too_many:
        known = Job()
    groups = tuple(_written_group(sent, group, known) for group in sent.task_groups)
    return replace(sent, task_groups=groups)


def _written_group(sent: Job, group: TaskGroup, known: Job) -> TaskGroup:
    stored = known.group(group.name) or TaskGroup()
    if group == stored:
        return group
    constraints = group.constraints
    if constraints:
        added = {*implied_constraints(sent, group), *implied_constraints(known, stored)}
        added -= {*(stored.constraints or ())}
        constraints = tuple(one for one in constraints if one not in added) or None
    before = {task.name: task for task in stored.tasks}
    tasks = tuple(
        _with_stored_values(sent, group, task, before.get(task.name, task))
        for task in group.tasks
    )
    return replace(
        _with_stored_values(sent, group, group, stored),
        constraints=constraints,
        tasks=tasks,
    )


def _with_stored_values[B: (Task, TaskGroup)](
    job: Job, group: TaskGroup, sent: B, stored: B
) -> B:
    """Return `sent` with the value from `stored` in each field where the two mean the same."""
    if sent == stored:
        return sent
    before = _completed_fields(job, group, replace(stored, name=sent.name))
    now = _completed_fields(job, group, sent)
    return replace(
        sent,
        **{name: getattr(stored, name) for name in now if now[name] == before[name]},
    )
