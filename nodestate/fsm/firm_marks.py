"""Work that a drain or `alloc stop` has sent away does not start again after its node's shutdown.

A mark to migrate is *firm* unless the drain of a shutdown with a wait has set it. That drain's marks
mean "leave if there is room", and the boot cancels them. Marks do not say who has set them, and the
scheduler may be too late to act before the boot. So a node with the `SHUTDOWN` hold has no firm
marks: the entry that would leave one stops the allocation. The scheduler then replaces it like a
moved allocation that has found no room.
"""

from msgspec.structs import replace

from nodestate.fsm.evaluations import AppliedEntry
from nodestate.fsm.handovers import decide_stop
from nodestate.fsm.shutdowns import has_wait
from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation, StopReason
from nodestate.model.event import AllocationChanged, AllocationMarked, Event
from nodestate.model.holds import SHUTDOWN, hold_of
from nodestate.model.node import Node, NodeKey
from nodestate.model.versions import FIRM_MARKS_VERSION


def decide_mark(
    state: State, marked: Allocation, entry: AppliedEntry, *, is_drain: bool
) -> list[Event]:
    """Return the event that stores the allocation's marks, or stops it; none if nothing changes."""
    node = state.node(marked.node_key)
    if node and _must_stop(state, node, marked) and not (is_drain and has_wait(node)):
        return [_decide_move(marked, entry)]
    if marked.desired_transition == state.allocations[marked.id].desired_transition:
        return []
    return [AllocationMarked(replace(marked, modify_index=entry.entry_index))]


def with_firm_marks(
    state: State, key: NodeKey, updated: Node, moves: list[Event], entry: AppliedEntry
) -> list[Event]:
    """Return `moves`, and stop the allocations whose marks are firm once the node is `updated`.

    Those are the marks from before a shutdown, and the shutdown's own if it loses its wait. `moves`
    has the entry's other changes of the node's allocations. The caller must create evaluations.
    """
    if hold_of(updated, SHUTDOWN) is None:
        return moves
    if has_wait(state.nodes[key]) and has_wait(updated):
        return moves
    events = {x.allocation.id: x for x in moves if isinstance(x, AllocationChanged)}
    stops: list[Event] = []
    for stored in state.allocations_on(key):
        one = events[stored.id].allocation if stored.id in events else stored
        if _must_stop(state, updated, one):
            stops.append(_decide_move(one, entry))
            events.pop(one.id, None)
    return [*events.values(), *stops]


def decide_restart(state: State, key: NodeKey, entry: AppliedEntry) -> list[Event]:
    """Stop the allocations with firm marks on a node whose agent has started.

    The last agent may have ended without a hold, and its tasks with it.
    """
    if state.version < FIRM_MARKS_VERSION or has_wait(state.nodes[key]):
        return []
    return [_decide_move(x, entry) for x in state.allocations_on(key) if _is_leaving(x)]


def _must_stop(state: State, node: Node, one: Allocation) -> bool:
    """Say whether the allocation must stop now, if its mark is firm."""
    if state.version < FIRM_MARKS_VERSION or hold_of(node, SHUTDOWN) is None:
        return False
    return _is_leaving(one)


def _is_leaving(one: Allocation) -> bool:
    return one.is_migrating and not (one.is_terminal or one.outlasts_mark)


def _decide_move(one: Allocation, entry: AppliedEntry) -> Event:
    """Stop a marked allocation, with the reason that the scheduler would give."""
    if one.job_type.runs_on_every_node:
        return decide_stop(one, StopReason.NODE_TAINTED, entry)
    return decide_stop(one, StopReason.MIGRATING, entry)
