"""Decides whether and when a failed allocation is replaced. Times and durations are nanoseconds."""

from collections.abc import Callable, Container
from typing import Final

from nodestate.model.allocation import (
    Allocation,
    RescheduleEvent,
    RescheduleTracker,
)
from nodestate.model.job import ReschedulePolicy

REMEMBERED_EVENTS_MAX: Final = 5
"""How many earlier reschedule events are kept under an unlimited policy."""
DELAY_NS_MAX: Final = 2**63 - 1
"""The longest reschedule delay; a longer delay would overflow its timestamp."""
COMPLETED_AGAIN_NS: Final = 30_000_000_000
"""The minimum time between two replacements of an instance that keeps completing."""

InPresent = Callable[[int], int]
"""Moves a timestamp by the steps of the cluster's time since; see `State.in_present`."""


def events_of(allocation: Allocation) -> tuple[RescheduleEvent, ...]:
    """Return the reschedule events that led to the allocation, the oldest first."""
    tracker = allocation.reschedule_tracker
    return tracker.events if tracker is not None else ()


def failed_at_ns(allocation: Allocation) -> int:
    """Return when the allocation failed, which is when its last task ended.

    The time is clamped between `create_time` and `modify_time`, because the agent's clock may be
    wrong: a clock that is behind would skip every reschedule delay. An unknown allocation counts as
    failed since its node disconnected.
    """
    if allocation.is_unknown and allocation.alloc_states:
        return allocation.alloc_states[-1].time.ns
    finished = [
        state.finished_at.ns for state in (allocation.task_states or {}).values()
    ]
    written = allocation.modify_time
    told = max(finished, default=0) or written
    return min(max(told, allocation.create_time), written)


def next_delay_ns(allocation: Allocation, policy: ReschedulePolicy) -> int:
    """Return how long after its failure the allocation is replaced."""
    return min(_delay_ns(allocation, policy), DELAY_NS_MAX)


def _delay_ns(allocation: Allocation, policy: ReschedulePolicy) -> int:
    """Return the back-off, which resets once an allocation outlives `max_delay`."""
    events = events_of(allocation)
    if not events:
        return policy.delay
    delay = _grown_delay_ns([event.delay for event in events], policy)
    if policy.max_delay <= 0 or delay <= policy.max_delay:
        return delay
    lived_ns = failed_at_ns(allocation) - events[-1].reschedule_time
    return policy.delay if lived_ns > policy.max_delay else policy.max_delay


def _grown_delay_ns(delays: list[int], policy: ReschedulePolicy) -> int:
    match policy.delay_function:
        case "exponential":
            return 2 * delays[-1]
        case "fibonacci":
            has_begun_again = len(delays) < 2 or (
                delays[-2] == policy.max_delay and delays[-1] == policy.delay
            )
            return policy.delay if has_begun_again else delays[-1] + delays[-2]
        case _:
            return policy.delay


def due_at_ns(
    allocation: Allocation, policy: ReschedulePolicy, in_present: InPresent
) -> int:
    """Return when the failed allocation may be replaced."""
    return in_present(failed_at_ns(allocation)) + next_delay_ns(allocation, policy)


def completed_due_at_ns(
    allocation: Allocation, completed_ids: Container[str], in_present: InPresent
) -> int:
    """Return when an allocation that is complete but still wanted may be replaced.

    The result is 0, meaning at once, unless its predecessor is in `completed_ids` too. No
    reschedule policy applies here, so without a delay a task that exits right away would fill the
    log with replacements.
    """
    if allocation.previous_allocation not in completed_ids:
        return 0
    return in_present(allocation.create_time) + COMPLETED_AGAIN_NS


def may_reschedule(allocation: Allocation, policy: ReschedulePolicy | None) -> bool:
    """Say whether the policy allows a failed allocation another attempt, now or later."""
    if policy is None or allocation.is_server_terminal:
        return False
    if policy.unlimited:
        return True
    failed_ns = failed_at_ns(allocation)
    attempts = sum(
        failed_ns - event.reschedule_time < policy.interval
        for event in events_of(allocation)
    )
    is_soon = next_delay_ns(allocation, policy) < policy.interval
    return attempts < policy.attempts and is_soon


def tracker_after(
    failed: Allocation, policy: ReschedulePolicy | None, now_ns: int
) -> RescheduleTracker:
    """Return the reschedule tracker for the replacement of a failed allocation."""
    events = events_of(failed)
    if policy is not None and not policy.unlimited:
        kept = tuple(
            event
            for event in events
            if now_ns - event.reschedule_time <= policy.interval
        )
    else:
        kept = events[-REMEMBERED_EVENTS_MAX:]
    newest = RescheduleEvent(
        reschedule_time=now_ns,
        prev_alloc_id=failed.id,
        prev_node_id=failed.node_id,
        delay=next_delay_ns(failed, policy) if policy is not None else 0,
    )
    return RescheduleTracker(events=(*kept, newest))
