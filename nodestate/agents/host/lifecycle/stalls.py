"""Decides when an allocation whose start waits for a hung disk fails, to be replaced elsewhere."""

import math
from typing import Final

from msgspec.structs import replace

from nodestate.agents import tasks
from nodestate.agents.host.lifecycle.record import (
    AllocationRecord,
    Now,
    RunPhase,
    hook_of,
)
from nodestate.agents.host.lifecycle.steps import is_ending
from nodestate.model.allocation import Allocation, has_attempts_left
from nodestate.model.job import JobType
from nodestate.model.start_first import why_stateful
from nodestate.model.text import Timestamp

DISK_WAIT_S_MAX: Final = 60.0
_REASON: Final = "The start has waited a minute for the node's data directory"


def start_due_s(record: AllocationRecord, *, has_its_turn: bool) -> float:
    """Return since when a start has been due; infinity if none is, or if a task may be running."""
    phases = {one.phase for one in record.tasks.values()}
    may_run = not phases.isdisjoint({RunPhase.RUNNING, RunPhase.SOUGHT})
    if may_run or record.is_interrupted or is_ending(record):
        return math.inf
    if not record.has_run_here and not any(
        x.failure_count for x in record.tasks.values()
    ):
        return -math.inf  # a first start has no delay
    times_s = (
        one.not_before_s
        for one in record.tasks.values()
        if one.phase is RunPhase.STARTING or not has_its_turn
    )
    return min(times_s, default=math.inf)


def is_replaceable(record: AllocationRecord, now_ns: int) -> bool:
    """Say whether failing the allocation would lose nothing, and its job would reschedule it."""
    assignment = record.assignment
    job = assignment.job
    group = assignment.group
    if job is None or group is None or why_stateful(group):
        return False
    policy = group.reschedule_policy
    if policy is None or job.type not in (JobType.SERVICE, JobType.BATCH):
        return False
    if any(record.tasks[x.name].is_dead for x in record.specs if not hook_of(x)):
        return False  # a replacement would run that finished batch task again
    is_healthy = record.health is not None and record.health.healthy
    update = group.update if assignment.deployment_id and not is_healthy else None
    if update is not None and update.progress_deadline <= 0:
        return False  # the deployment would fail at once, and replace nothing
    tracker = assignment.reschedule_tracker
    delay_ns_max = policy.delay
    if tracker and tracker.events and policy.delay_function != "constant":
        delay_ns_max = 2 * tracker.events[-1].delay
        delay_ns_max = min(delay_ns_max, policy.max_delay or delay_ns_max)
    if delay_ns_max >= policy.interval and not policy.unlimited:
        return False  # the scheduler plans no attempt beyond the interval
    return has_attempts_left(policy, Allocation(reschedule_tracker=tracker), now_ns)


def given_up(record: AllocationRecord, now: Now) -> AllocationRecord:
    """Fail all tasks at once. An orderly stop, and poststop tasks, would wait for the disk."""
    for name, task in record.tasks.items():
        state = task.state
        if not task.is_dead:
            state = tasks.noted(state, now.wall_ns, "Disk Stalled", _REASON, fails=True)
            state = replace(state, state=tasks.DEAD, finished_at=Timestamp(now.wall_ns))
        record = record.with_task(name, state=state, phase=RunPhase.IDLE, stop=None)
    return record
