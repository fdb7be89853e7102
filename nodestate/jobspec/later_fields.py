"""Finds a job's fields that Nomad's agent 1.6.3 lacks, and without which work runs differently.

A group with such a field is placed only on simulated nodes and on agents that list the field's
feature, unless the group runs already. A field that no agent supports is ignored with a warning,
because earlier releases ran such jobs. But a secret block is never ignored: the task would start
with the secret's name as its password.
"""

import re
from collections.abc import Iterator
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.jobspec.blocks import NOMAD
from nodestate.jobspec.features import TEXT_SHOWN_MAX, Demand
from nodestate.model.decoding import dicts_in, value_at
from nodestate.model.encoding import encode_json
from nodestate.model.job import Job, Task, TaskGroup

MAX_RUN_DURATION: Final = "max_run_duration"
ONCE: Final = "template_once"
SECRETS: Final = "secrets"
WORK_DIR: Final = "work_dir"
LATER_FEATURES: Final = frozenset({MAX_RUN_DURATION, ONCE, SECRETS, WORK_DIR})
"""The features of this module that nodestate's agent has. No agent meets any other demand of this
module."""
WAIVED: Final = frozenset({MAX_RUN_DURATION, ONCE})
"""The features that are not required for a job from release 0.3.0 or older: any agent ran such a
job without them, and still does."""
SECRETS_MAX: Final = 64
"""The maximum number of secret blocks in a task: the agent reads each before the task starts."""

_WITH_WORK_DIR: Final = ("raw_exec", "exec", "java")
"""The drivers to which Nomad added `work_dir` after 1.6.3."""
_REFERENCE: Final = re.compile(
    r"(?<!\$)\$\{[^{}]{0,64}?(?<![\w.-])secret\.([\w-]+)[.\[]([\w.-]*)"
)


def secrets_named(*parts: object) -> list[tuple[str, str]]:
    """Return the name and the key of each `${secret.NAME.KEY}` in parts of a job."""
    text = encode_json(parts).decode()
    return _REFERENCE.findall(text) if "secret." in text else []


def without_later_fields(job: Job) -> Job:
    """Return a job without the fields that Nomad's agents are not sent."""
    groups = []
    for group in job.task_groups:
        tasks = tuple(
            replace(one, actions=UNSET, secrets=UNSET, identities=UNSET, schedule=UNSET)
            for one in group.tasks
        )
        volumes = group.volumes and {
            name: replace(one, sticky=UNSET, per_alloc=False)
            for name, one in group.volumes.items()
        }
        groups.append(
            replace(group, tasks=tasks, volumes=volumes, max_run_duration=UNSET)
        )
    return replace(job, task_groups=tuple(groups), multiregion=None, ui=UNSET)


def later_demands(job: Job, group: TaskGroup) -> dict[str, str]:
    """Return the features that a group needs beyond Nomad 1.6.3, each with the reason."""
    found: dict[str, str] = {}
    if (group.max_run_duration or 0) > 0 and job.type.runs_to_completion:
        found[MAX_RUN_DURATION] = "the group has a max_run_duration"
    for task in group.tasks:
        owner = f'task "{task.name[:TEXT_SHOWN_MAX]}"'
        for demand in _of_task(task):
            is_possible = demand.feature in LATER_FEATURES
            cause = demand.text if is_possible else demand.cause[:TEXT_SHOWN_MAX]
            found.setdefault(demand.feature, f"{owner} has {cause}")
    return found


def _of_task(task: Task) -> Iterator[Demand]:
    has_work_dir = isinstance(task.config, dict) and task.config.get(WORK_DIR)
    if has_work_dir and task.driver in _WITH_WORK_DIR:
        yield Demand(WORK_DIR, "a work_dir")
    if any(value_at(one, "Once") for one in dicts_in(task.templates)):
        yield Demand(ONCE, "a template with once")
    secrets = task.secrets or ()
    if len(secrets) > SECRETS_MAX:
        yield Demand("blocks.many", f"more than {SECRETS_MAX} secret blocks")
    for one in secrets:
        if not (one.name and one.provider and one.path):
            yield Demand("blocks.malformed", "a secret without name, provider or path")
        elif one.provider != NOMAD:
            cause = f'a secret of the provider "{one.provider}", not "{NOMAD}"'
            yield Demand("secrets.provider", cause)
        else:
            yield Demand(SECRETS, "a secret")


def ignored_parts(job: Job, group: TaskGroup) -> Iterator[str]:
    """Yield a sentence for each part of a group that is ignored when it runs; some may repeat."""
    if job.multiregion:
        yield "multiregion is ignored: the job runs in this region alone"
    if (group.max_run_duration or 0) < 0:
        yield "a negative max_run_duration is ignored"
    for volume in (group.volumes or {}).values():
        if volume.sticky:
            yield "a volume's sticky is ignored: a replacement may get another node"
        if volume.per_alloc:
            yield "per_alloc is ignored: all allocations on a node share the volume"
    for services in (group.services, *(task.services for task in group.tasks)):
        # Read as sent: `blocks_of` has no services at all if one of them is malformed.
        if any(value_at(x, "Connect") is not None for x in dicts_in(services)):
            yield "connect is ignored: no proxy runs, and no traffic is encrypted"
    for task in group.tasks:
        if task.schedule:
            yield "schedule is ignored: the task runs at all times"
        if task.identities:
            yield "a named identity is ignored: the task gets no token for it"
        if task.csi_plugin_config:
            yield "CSI is not supported, so a CSI plugin provides no volumes"
        if task.vault == {}:
            yield "an empty vault block is ignored: the task gets no token of Vault"
        declared = {one.name for one in task.secrets or ()}
        named = secrets_named(task.env, task.meta, task.config, task.artifacts)
        for name, key in named:
            if name not in declared:
                yield f'${{secret.{name}.{key}}} stays text: there is no secret block "{name}"'
