"""Turns the JSON that a user submits into a job, with its faults and warnings.

This is the package's entry point.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.jobspec.agent_support import refusals_of, unsupported_groups
from nodestate.jobspec.batch import batch_warnings
from nodestate.jobspec.block_rules import block_faults, block_warnings
from nodestate.jobspec.defaults import Sent, complete_read
from nodestate.jobspec.features import skipped_checks
from nodestate.jobspec.keys import WARNINGS_MAX, read_keys
from nodestate.jobspec.later_fields import LATER_FEATURES, ignored_parts, later_demands
from nodestate.jobspec.mistakes import mistake_faults, mistake_warnings
from nodestate.jobspec.placement_rules import (
    agent_warnings,
    placement_faults,
    placement_warnings,
)
from nodestate.jobspec.rules import FAULTS_MAX, faults_of, refuse_submission
from nodestate.jobspec.shown import with_named_services
from nodestate.model.decoding import dicts_in, value_at
from nodestate.model.job import DEFAULT_NAMESPACE, Job, Task, TaskGroup
from nodestate.model.node import Node
from nodestate.model.text import fault_list

NO_JOB: Final = "Job must be specified"
NO_JOB_ID: Final = "Job ID hasn't been provided"
NO_AUTO_PROMOTION: Final = (
    "auto_promote must be true for all groups to enable automatic promotion"
)
CPU_AND_CORES: Final = "Task can only ask for 'cpu' or 'cores' resource, not both."
NO_MBITS: Final = (
    "mbits has been deprecated as of Nomad 0.12.0. "
    "Please remove mbits from the network block"
)
MORE_WARNINGS: Final = "There are more warnings"
WARNING_LENGTH_MAX: Final = 2048
"""Warnings are cut to this length: they quote the job, whose names are not validated yet."""


class JobFaults(NamedTuple):
    """Why a job is refused: each reason, and the error's text. Empty for a valid job."""

    reasons: tuple[str, ...]
    text: str


class Submission(NamedTuple):
    """A submitted job with its defaults, and a text of warnings or `""`.

    It is not validated until `faults` is called, so that permission can be checked first.
    """

    job: Job
    warnings: str
    faults_as_sent: tuple[str, ...] = ()
    """The faults of parts that `job` does not have, such as unknown keys."""

    def with_warning(self, *warnings: str) -> Submission:
        _, *others = self.warnings.split("\n* ")
        return self._replace(warnings=warnings_text([*warnings, *others]))

    def faults(self, nodes: Iterable[Node] = ()) -> JobFaults:
        """Validate the job, and refuse it if its nodes are all Nomad agents that cannot run it."""
        if reason := refuse_submission(self.job):
            return JobFaults((reason,), reason)
        reasons = [*faults_of(self.job), *self.faults_as_sent]
        if not reasons and self.job.strict:
            reasons = list(islice(strict_faults(self.job), FAULTS_MAX))
        reasons = reasons or refusals_of(self.job, nodes)
        return JobFaults(tuple(reasons), fault_list(reasons))


def read_submission(
    sent: object,
    *,
    namespace: str = DEFAULT_NAMESPACE,
    region: str = "global",
    nodes: Iterable[Node] = (),
    has_acls: bool = False,
    oversubscribes: bool = False,
    needs_id: bool = True,
    is_strict: bool = True,
) -> Submission:
    """Read a job's JSON; raises `RequestError` if it has no id, or a field of the wrong type.

    `namespace` and `region` are used if the job names none. `nodes`, `has_acls` and
    `oversubscribes` describe the cluster, for the warnings that depend on it. If `needs_id` is
    false, a missing id is reported later as one of the job's faults. `is_strict` is false for a job
    that repeats a stored version which is not `Job.strict`.
    """
    if sent is None:
        raise RequestError(NO_JOB)
    if not isinstance(sent, dict):
        raise RequestError("request body at Job: expected an object")
    read, of_keys, faults = read_keys(sent, is_strict=is_strict)
    if needs_id and "ID" not in read:
        raise RequestError(NO_JOB_ID)
    read.setdefault("ID", "")
    read["Region"] = read.get("Region") or region
    if is_strict:
        faults += islice(_lost_fields(read), FAULTS_MAX)
    job = complete_read(read, namespace=namespace)
    if is_strict:
        job = replace(job, strict=True)
    of_job = chain(
        () if is_strict else strict_faults(job),
        unsupported_groups(job),
        _unmet_demands(job),
        _group_warnings(job),
        batch_warnings(job),
        block_warnings(job),
        mistake_warnings(job),
        _feature_warnings(job, oversubscribes=oversubscribes),
        agent_warnings(job, nodes, has_acls=has_acls),
        placement_warnings(job),
    )
    warnings = [one[:WARNING_LENGTH_MAX] for one in islice(of_job, WARNINGS_MAX)]
    if next(of_job, None):
        warnings.append(MORE_WARNINGS)
    if job.is_parent:
        job = with_named_services(job)
    return Submission(job, warnings_text([*of_keys, *warnings]), tuple(faults))


def strict_faults(job: Job) -> Iterator[str]:
    """Yield each fault with which a valid job would run, but not as it is written."""
    faults = chain(
        _group_faults(job),
        block_faults(job),
        mistake_faults(job),
        placement_faults(job),
    )
    return (one[:WARNING_LENGTH_MAX] for one in faults)


def warnings_text(warnings: Sequence[str]) -> str:
    """Return the `Warnings` of an answer, in Nomad's form."""
    if not warnings:
        return ""
    head = "1 warning" if len(warnings) == 1 else f"{len(warnings)} warnings"
    return "\n* ".join([f"{head}:\n", *warnings])


def _unmet_demands(job: Job) -> Iterator[str]:
    for group in job.task_groups:
        for feature, reason in later_demands(job, group).items():
            if feature not in LATER_FEATURES:
                yield f'No agent can run group "{group.name}", so only simulated nodes get it: {reason}'
        for part in dict.fromkeys(ignored_parts(job, group)):
            yield f'Group "{group.name}": {part}'
        for demand, _ in () if job.strict else skipped_checks(job, group):
            yield f'Group "{group.name}": nodestate\'s agent skips {demand.cause}'


def _group_faults(job: Job) -> Iterator[str]:
    for group in job.task_groups:
        # With `auto_promote`, nobody expects the rollout to stop at the canaries.
        update = group.update
        if job.type.is_daemon and update and update.canary and not update.auto_promote:
            yield (
                f'Group "{group.name}": a system job can have no canary:'
                " remove canary, and pace the rollout with max_parallel"
            )
        if group.max_run_duration and not job.type.runs_to_completion:
            yield f'Group "{group.name}": only a batch job can have a max_run_duration'
        if (group.max_run_duration or 0) < 0:
            yield f'Group "{group.name}": max_run_duration cannot be negative'


def _group_warnings(job: Job) -> Iterator[str]:
    """Yield the warnings that Nomad has for groups, in its nested lists."""
    for group in job.task_groups:
        if found := list(_warnings_of_group(group)):
            yield f'Group "{group.name}" has warnings: {fault_list(found).rstrip()}'
        if job.type.is_daemon and group.update and group.update.canary:
            yield f'Group "{group.name}": canary is ignored in a system job'
    updates = (group.update for group in job.task_groups)
    if {one.auto_promote for one in updates if one and one.canary} == {True, False}:
        yield NO_AUTO_PROMOTION


def _warnings_of_group(group: TaskGroup) -> Iterator[str]:
    if group.update and group.update.max_parallel > group.count > 1:
        yield (
            "Update max parallel count is greater than task group count "
            f"({group.update.max_parallel} > {group.count}). A destructive change would "
            "result in the simultaneous replacement of all allocations."
        )
    if group.networks and group.networks[0].mbits > 0:
        yield NO_MBITS
    for task in group.tasks:
        if found := [f'Task "{task.name}": {one}' for one in _deprecations(task)]:
            yield fault_list(found)


def _deprecations(task: Task) -> Iterator[str]:
    if task.resources.iops:
        yield (
            "IOPS has been deprecated as of Nomad 0.9.0. "
            "Please remove IOPS from resource block."
        )
    if task.resources.networks:
        yield (
            "task network resources have been deprecated as of Nomad 0.12.0. "
            "Please configure networking via group network block."
        )
    if any(value_at(one, "VaultGrace") for one in dicts_in(task.templates)):
        yield (
            "VaultGrace has been deprecated as of Nomad 0.11 and ignored since Vault 0.5. "
            "Please remove VaultGrace / vault_grace from template block."
        )


def _lost_fields(read: Sent) -> Iterator[str]:
    """Yield a fault for each field that would be lost when the defaults are filled in.

    This needs the job as it was sent: once the defaults are filled in, every task has a `CPU`.
    """
    for name in (
        "Update",
        "Migrate",
        "Reschedule",
    ):  # `defaults` would skip another type
        if not isinstance(read.get(name, {}), dict):
            yield f"Job.{name} must be an object"
    for group in dicts_in(read.get("TaskGroups")):
        owner = f'Group "{group.get("Name")}"'
        is_prevented = group.get("PreventRescheduleOnLost", False)
        if not isinstance(is_prevented, bool):
            yield f"{owner}: PreventRescheduleOnLost must be true or false"
        elif is_prevented and _block(group, "Disconnect").get("Replace"):
            yield f"{owner}: prevent_reschedule_on_lost contradicts disconnect.replace"
        for task in dicts_in(group.get("Tasks")):
            owner = f'Task "{group.get("Name")}.{task.get("Name")}"'
            resources = _block(task, "Resources")
            if resources.get("CPU") and resources.get("Cores"):
                yield f"{owner}: {CPU_AND_CORES}"
            logs = _block(task, "LogConfig")
            if not isinstance(logs.get("Enabled", True), bool):
                yield f"{owner}: LogConfig.Enabled must be true or false"
            elif logs.get("Enabled") and logs.get("Disabled"):
                yield f"{owner}: logs cannot be both enabled and disabled"
            lifecycle = _block(task, "Lifecycle")
            if lifecycle.get("Sidecar") and not lifecycle.get("Hook"):
                yield f"{owner}: a sidecar needs a hook"


def _block(holder: Sent, name: str) -> Sent:
    block = holder.get(name)
    return block if isinstance(block, dict) else {}


def _feature_warnings(job: Job, *, oversubscribes: bool) -> Iterator[str]:
    """Yield a warning for each part of a task that is stored but has no effect."""
    for group in job.task_groups:
        for task in group.tasks:
            name = f'Task "{group.name}.{task.name}"'
            if task.kind:
                yield f"{name}: Kind is for Consul Connect, which is not supported"
            if task.dispatch_payload and job.parameterized_job is None:
                yield f"{name}: DispatchPayload has no effect without ParameterizedJob"
            if task.resources.memory_max_mb and not oversubscribes:
                yield (
                    f"Memory oversubscription is not enabled; {name} memory_max value "
                    "will be ignored. Update the Scheduler Configuration to allow "
                    "oversubscription."
                )
