"""Decides what becomes of the allocations on disconnected nodes, and which stay on a reconnect.

An original allocation and its replacements are matched by their shared name. The links between
allocations would not do: a replacement may itself have been updated, moved or rescheduled since.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from enum import Enum, auto
from operator import attrgetter

from nodestate.fsm.disconnects import disconnect_of, is_left_to_doubt
from nodestate.fsm.state import State
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    RUNNING,
    Allocation,
)
from nodestate.model.job import (
    KEEP_ORIGINAL,
    KEEP_REPLACEMENT,
    LONGEST_RUNNING,
    TaskGroup,
)
from nodestate.model.node import NodeStatus
from nodestate.model.steps import STEP_RECORDS, Steps, filtered, mapped


class Absence(Enum):
    """What to do about an unknown allocation."""

    LOST = auto()
    REPLACE = auto()
    """The allocation is not stopped, and is replaced as its group's reschedule policy allows."""
    WAIT = auto()
    """The allocation counts as running. But while the network is in doubt, the reconciler replaces
    it all the same if it is stateless."""


def absence_of(
    state: State, allocation: Allocation, eval_id: str, now_ns: int
) -> Absence:
    """Return what to do about an unknown allocation."""
    node, job = state.node(allocation.node_key), state.job_of(allocation)
    if node is None or node.status is NodeStatus.DOWN or allocation.is_migrating:
        return Absence.LOST
    if is_left_to_doubt(allocation, job):
        is_given_up = node.is_silent and not node.doubted_until
        return Absence.LOST if is_given_up else Absence.WAIT
    block = disconnect_of(allocation, job)
    if not block.replace:
        return Absence.WAIT
    assert allocation.alloc_states, "an unknown allocation says since when"
    is_timeout = eval_id != "" and eval_id == allocation.followup_eval_id
    since_ns = state.in_present(allocation.alloc_states[-1].time.ns, now_ns)
    if is_timeout or now_ns >= since_ns + block.lost_after:
        return Absence.LOST
    # An agent that is back will report in a moment, so it is too late to start a replacement.
    is_too_late = not node.is_silent and not allocation.next_allocation
    return Absence.WAIT if is_too_late else Absence.REPLACE


def reconnect_losers(
    group: TaskGroup,
    counted: Sequence[Allocation],
    is_outdated: Callable[[Allocation], bool],
) -> Steps[list[Allocation]]:
    """Return the allocations to stop because a reconnect has left their instance with several.

    Among the allocations that share a name with a reconnected allocation, only the best stays.
    """
    reconnected = yield from filtered(attrgetter("alloc_states"), counted)
    if not reconnected:
        return []
    names = {one.name for one in reconnected}
    rivals: defaultdict[str, list[Allocation]] = defaultdict(list)
    for count, one in enumerate(counted, 1):
        if count % STEP_RECORDS == 0:
            yield
        if one.name in names:
            rivals[one.name].append(one)
    strategy = group.on_disconnect.reconcile

    def worth(one: Allocation) -> tuple[float, ...]:
        return (
            one.client_status == COMPLETE,  # batch work that is done
            one.client_status != FAILED,
            not (one.is_migrating or one.is_unknown),
            not is_outdated(one),
            *_preference(one, strategy),
            -one.create_index,
            -one.create_time,  # a restore may give both the same index
        )

    losers = yield from mapped(
        lambda each: sorted(each, key=worth)[:-1], list(rivals.values())
    )
    return [one for each in losers for one in each]


def _preference(allocation: Allocation, strategy: str) -> tuple[float, ...]:
    """Return the allocation's sort key under the group's `reconcile` strategy; higher is better.

    In a tie, the caller keeps the original allocation.
    """
    if strategy == KEEP_ORIGINAL:
        return ()
    if strategy == KEEP_REPLACEMENT:
        return allocation.create_index, allocation.create_time
    serves = (allocation.client_status == RUNNING, allocation.is_healthy)
    if strategy == LONGEST_RUNNING:
        starts = (one.started_at.ns for one in (allocation.task_states or {}).values())
        return *serves, -max(starts, default=0)
    scores = allocation.metrics.score_meta_data if allocation.metrics else None
    return *serves, scores[0].norm_score if scores else 0.0
