"""Says whether an allocation is healthy again after `job restart`.

Agents judge an allocation's health only once, for a deployment, and never after a restart. So this
module applies a deployment's rules to the task states and check results that agents report. It
compares a node's timestamps only with each other, because this machine's clock may differ.
"""

from collections.abc import Iterable, Mapping

from nodestate.cli.job.work import cause_of
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    LOST,
    PENDING,
    RUN,
    RUNNING,
    TaskState,
    has_timed_out,
)
from nodestate.model.job import POSTSTOP, TaskGroup
from nodestate.model.text import NANOSECONDS, excerpt
from nodestate.wire.agent_proxy import CheckResult
from nodestate.wire.work import Allocation

Starts = Mapping[str, int]
"""When each task was last started, by its node's clock."""


def starts_of(allocation: Allocation) -> Starts:
    states = allocation.task_states or {}
    return {name: state.started_at.ns for name, state in states.items()}


def ending(allocation: Allocation, *, may_complete: bool) -> str:
    """Return why an allocation can no longer get healthy; "" if it still can."""
    status = allocation.client_status
    if status in {FAILED, LOST} or has_timed_out(allocation):
        return ": ".join(filter(None, (f"is {status}", cause_of(allocation))))
    if allocation.desired_status != RUN:
        return ": ".join(filter(None, ("was stopped", allocation.desired_description)))
    return "has ended" if status == COMPLETE and not may_complete else ""


def awaited_task(
    allocation: Allocation, group: TaskGroup, restarted: Starts, *, may_complete: bool
) -> str:
    """Describe the first task that is not ready, as in `task "web" to run`.

    If all tasks are ready, the result is "", unless the allocation is neither running nor complete:
    then its node is waited for.

    The text completes "waits for ...". `restarted` has the start times of the restarted tasks from
    before the restart: a task that still has that time has not started again.
    """
    states = allocation.task_states or {}
    for task in group.tasks:
        lifecycle, state = task.lifecycle, states.get(task.name, TaskState())
        if lifecycle is not None and lifecycle.hook == POSTSTOP:
            continue
        may_end = may_complete or (lifecycle is not None and not lifecycle.sidecar)
        event, started_ns = state.failure, state.started_at.ns
        cause = f" ({event.cause})" if event and event.time >= started_ns else ""
        if started_ns == restarted.get(task.name):
            return f'task "{task.name}" to start again{cause}'
        if not (state.state == RUNNING or (may_end and state.is_successful)):
            return f'task "{task.name}" to run{cause}'
    if allocation.client_status not in {RUNNING, COMPLETE}:
        return f"its node (the allocation is {allocation.client_status})"
    return ""


def awaited_check(results: Iterable[CheckResult], starts: Starts) -> str:
    """Describe the first check that has not passed, as in `check "http" to run`; "" if all have.

    An agent keeps a check's last result through a restart, so a result counts only if the check
    began after the last task had started. Readiness checks are ignored.
    """
    started_ns = max(starts.values(), default=0)
    for one in sorted(results, key=lambda one: (one.service, one.check, one.id)):
        if one.mode == "readiness":
            continue
        name = f'check "{one.check}"'
        if one.timestamp * NANOSECONDS < started_ns or one.status == PENDING:
            return f"{name} to run"
        if one.status != "success":
            return f"{name} to pass: {excerpt(' '.join(one.output.split()))}"
    return ""
