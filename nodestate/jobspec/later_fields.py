"""Finds a job's fields that Nomad's agent 1.6.3 lacks, and without which work runs differently.

A group with such a field is placed only on simulated nodes and on agents that list the field's
feature, unless the group runs already. No agent lists the features of `missing_demands`. A version
of a job that is not `strict` runs without those parts, as it did when it was stored.
"""

import re
from collections.abc import Iterator
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.jobspec.blocks import NOMAD
from nodestate.jobspec.features import TEXT_SHOWN_MAX, VAULT, Demand
from nodestate.model.decoding import dicts_in, value_at
from nodestate.model.encoding import encode_json
from nodestate.model.job import DEFAULT_NAMESPACE, Job, Task, TaskGroup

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
    for demand in missing_demands(group) if job.strict else ():
        found.setdefault(demand.feature, f"the group has {demand.cause}")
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


def missing_demands(group: TaskGroup) -> Iterator[Demand]:
    """Yield a demand for each part of a group that no agent can honour; some may repeat."""
    for volume in (group.volumes or {}).values():
        if volume.sticky:
            yield Demand("volumes.sticky", "a sticky volume")
        if volume.per_alloc:
            yield Demand("volumes.per_alloc", "a volume with per_alloc")
    for services in (group.services, *(task.services for task in group.tasks)):
        # Read as sent: `blocks_of` has no services at all if one of them is malformed.
        if any(value_at(x, "Connect") is not None for x in dicts_in(services)):
            yield Demand("connect", "a service with connect")
    for task in group.tasks:
        if task.schedule:
            yield Demand("schedule", "a task with a schedule")
        if task.csi_plugin_config:
            yield Demand("csi_plugin", "a task with a csi_plugin")
        if task.vault == {}:  # any other vault block is a demand of `features`
            yield Demand(VAULT, "a task with a vault block")
        scripts = [value_at(one, "ChangeScript") for one in dicts_in(task.templates)]
        if any(value_at(one, "RunOnFirstRender") for one in dicts_in(scripts)):
            yield Demand("run_on_first_render", "a template with run_on_first_render")


def ignored_parts(job: Job, group: TaskGroup) -> Iterator[str]:
    """Yield a sentence for each part of a group that is ignored when it runs; some may repeat."""
    if job.multiregion:
        yield "multiregion is ignored: the job runs in this region alone"
    if any(task.identities for task in group.tasks):
        yield "a named identity is ignored: the task gets no token for it"
    if job.strict:
        return
    for demand in missing_demands(group):
        yield f"this version still runs with {demand.cause}, which no agent honours"
    for task in group.tasks:
        for one in task.secrets or ():
            if not one.named_namespace and job.namespace != DEFAULT_NAMESPACE:
                yield (
                    f'this version still reads the secret "{one.name[:TEXT_SHOWN_MAX]}" from the '
                    'namespace "default": name the namespace in its config'
                )
