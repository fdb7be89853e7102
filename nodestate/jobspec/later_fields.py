"""Fields that Nomad's agent 1.6.3 would ignore, and without which work would run wrongly.

A group with one of them goes only to simulated nodes, and to agents of ours that list its
feature. Releases placed such groups anywhere, so allocations that run already are left alone.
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
"""Those that our agent has. Any other demand of this module is met by no agent."""
SECRETS_MAX: Final = 64
"""Secret blocks of a task: the agent reads each before the task starts."""

_WITH_WORK_DIR: Final = ("raw_exec", "exec", "java")
"""Drivers that got `work_dir` after 1.6.3."""
_REFERENCE: Final = re.compile(
    r"(?<!\$)\$\{[^{}]{0,64}?(?<![\w.-])secret\.([\w-]+)[.\[]([\w.-]*)"
)


def secrets_named(*parts: object) -> list[tuple[str, str]]:
    """Return the name and the key of each `${secret.NAME.KEY}` in parts of a job."""
    text = encode_json(parts).decode()
    return _REFERENCE.findall(text) if "secret." in text else []


def without_later_fields(job: Job) -> Job:
    """Return a job without the fields that servers dropped before state version 7."""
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
    """Return by feature why a group needs the feature, as a sentence."""
    owners = [
        ("the job", _of_job(job)),
        ("the group", _of_group(job, group)),
        *(
            (f'task "{task.name[:TEXT_SHOWN_MAX]}"', _of_task(task))
            for task in group.tasks
        ),
    ]
    found: dict[str, str] = {}
    for owner, demands in owners:
        for demand in demands:
            is_possible = demand.feature in LATER_FEATURES
            cause = demand.text if is_possible else demand.cause[:TEXT_SHOWN_MAX]
            found.setdefault(demand.feature, f"{owner} has {cause}")
    return found


def _of_job(job: Job) -> Iterator[Demand]:
    if job.multiregion:
        yield Demand("multiregion", "a multiregion block")


def _of_group(job: Job, group: TaskGroup) -> Iterator[Demand]:
    if group.max_run_duration and job.type.runs_to_completion:
        if group.max_run_duration > 0:
            yield Demand(MAX_RUN_DURATION, "a max_run_duration")
        else:
            yield Demand("blocks.malformed", "a max_run_duration that is no duration")
    for volume in (group.volumes or {}).values():
        if volume.sticky:
            yield Demand("volumes.sticky", "a sticky volume")
        if volume.per_alloc:
            yield Demand("volumes.per_alloc", "a volume with per_alloc")


def _of_task(task: Task) -> Iterator[Demand]:
    if task.schedule:
        yield Demand("schedule", "a schedule")
    if task.identities:
        yield Demand("identities", "a named identity with env or file")
    has_work_dir = isinstance(task.config, dict) and task.config.get(WORK_DIR)
    if has_work_dir and task.driver in _WITH_WORK_DIR:
        yield Demand(WORK_DIR, "a work_dir")
    if any(value_at(one, "Once") for one in dicts_in(task.templates)):
        yield Demand(ONCE, "a template with once")
    yield from _of_secrets(task)


def _of_secrets(task: Task) -> Iterator[Demand]:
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
    # Releases dropped the blocks, and so do clients that are as old as Nomad 1.6.3.
    declared = {one.name for one in secrets}
    for name, key in secrets_named(task.env, task.meta, task.config, task.artifacts):
        if name not in declared:
            cause = f'${{secret.{name}.{key}}}, but no secret block "{name}"'
            yield Demand("secrets.undeclared", cause)
