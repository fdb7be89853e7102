"""Judges an allocation's health, for deployments and drains.

The first verdict, healthy or unhealthy, is final. After it, only the state of the allocation's
checks is followed: failing, recovering or passing.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from nodestate.agents import tasks
from nodestate.agents.host.lifecycle.record import (
    AllocationRecord,
    Now,
    RunPhase,
    hook_of,
    is_sidecar,
    runs_once,
)
from nodestate.agents.work import is_judged
from nodestate.model.allocation import DeploymentStatus, Standing
from nodestate.model.job import POSTSTOP
from nodestate.model.text import Timestamp

Runs = frozenset[tuple[str, float]]
"""Runs of tasks, each by its task's name and the time of its start."""


class CheckSummary(NamedTuple):
    """A summary of an allocation's checks: which do not pass, and since when all the others do."""

    not_passing: Sequence[str] = ()
    passing_since_s: float = 0.0
    is_failing: bool | None = None
    """Whether a check that counts for health has failed; `None` if no check counts."""


def runs_up(record: AllocationRecord) -> Runs:
    running = () if record.stop else record.tasks.items()
    return frozenset((name, one.started_s) for name, one in running if one.is_up)


def runs_behind(record: AllocationRecord, name: str) -> Runs:
    """Return the runs that may answer a check of the task `name`, or of the group for `""`.

    Not all tasks of the group need to run: one of them may be waiting for the service of another.
    """
    names = [name] if name else [x.name for x in record.specs if not hook_of(x)]
    named = [record.tasks[one] for one in names]
    if any(one.stop and one.phase is RunPhase.RUNNING for one in named):
        return frozenset()
    if not (name or any(one.state.started_at.ns > 0 for one in named)):
        names = [one.name for one in record.specs if is_sidecar(one)]
    return frozenset(one for one in runs_up(record) if one[0] in names)


def judged(
    record: AllocationRecord, checks: CheckSummary, now: Now
) -> tuple[AllocationRecord, float]:
    """Judge the allocation's health if that is due; return the record, and when to judge again."""
    limits_ns = record.assignment.health_ns
    is_stopped = record.is_unwanted or record.is_interrupted
    # The time spent waiting for the allocation that this one replaces does not count towards the
    # deadline.
    has_begun = record.has_begun or record.failed_name
    if limits_ns is None or is_stopped or not has_begun:
        return record, math.inf
    if not record.assignment.heeds_checks:
        checks = CheckSummary()
    if record.health is not None and is_judged(record.health):
        steady_s = checks.passing_since_s + limits_ns[0] / 1e9
        is_steady = now.monotonic_s >= steady_s
        standing = _standing(record, record.health, checks, is_steady=is_steady)
        if standing != record.health.checks:
            record = replace(record, health=replace(record.health, checks=standing))
        return record, math.inf if is_steady else steady_s
    if (from_s := record.judged_from_s) is None:
        record = replace(record, judged_from_s=(from_s := now.monotonic_s))
    healthy_s = max(_up_since_s(record, checks), from_s) + limits_ns[0] / 1e9
    deadline_s = from_s if record.failed_name else from_s + limits_ns[1] / 1e9
    if now.monotonic_s < min(healthy_s, deadline_s):
        return record, min(healthy_s, deadline_s)
    is_healthy = healthy_s < deadline_s
    if not is_healthy and record.assignment.deployment_id:
        for spec in record.specs:
            state = record.tasks[spec.name].state
            if not (runs_once(spec) and state.is_successful):
                state = tasks.unhealthy(
                    state, now.wall_ns, limits_ns, checks.not_passing
                )
                record = record.with_task(spec.name, state=state)
    verdict = DeploymentStatus(healthy=is_healthy, timestamp=Timestamp(now.wall_ns))
    return replace(record, health=verdict), math.inf


def awaits_verdict(record: AllocationRecord) -> bool:
    """Say whether the time to the healthy deadline is running."""
    return record.judged_from_s is not None and not is_judged(record.health)


def _standing(
    record: AllocationRecord,
    known: DeploymentStatus,
    checks: CheckSummary,
    *,
    is_steady: bool,
) -> str | UnsetType:
    """Return the checks' `Standing`, or `UNSET` while the first verdict still holds."""
    has_been_up = (
        known.healthy or known.checks or _up_since_s(record, checks) < math.inf
    )
    if checks.is_failing is None or not has_been_up:
        return UNSET
    if checks.is_failing:
        return Standing.FAILING
    # A restarted agent has no results at first, and then does not know since when the checks have
    # passed. So keep the known standing.
    was_healthy = known.checks == Standing.PASSING if known.checks else known.healthy
    if checks.not_passing or was_healthy:
        return known.checks
    return Standing.PASSING if is_steady else Standing.RECOVERING


def _up_since_s(record: AllocationRecord, checks: CheckSummary) -> float:
    """Return since when all checks have passed and all tasks have been up; infinity if not so.

    A task that runs once also counts if it has succeeded. Poststop tasks need not run.
    """
    if checks.not_passing or record.stop is not None:
        return math.inf
    since_s = checks.passing_since_s
    for spec in record.specs:
        task = record.tasks[spec.name]
        if task.is_up or (runs_once(spec) and task.state.is_successful):
            since_s = max(since_s, task.started_s)
        elif hook_of(spec) != POSTSTOP:
            return math.inf
    return since_s
