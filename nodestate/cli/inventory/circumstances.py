"""Works out from a node's events since when and why it is down, and why it is ineligible.

`StatusUpdatedAt` does not say since when a node is down, because a hold or a change of eligibility
updates it too.
"""

from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from nodestate.fsm import nodes
from nodestate.fsm.outage_causes import (
    CAUSE_OF_EVENT,
    REPORTED,
    RETURN_EVENTS,
    why_closed,
)
from nodestate.model.holds import ELIGIBILITY, hold_of
from nodestate.model.node import INELIGIBLE, Node, NodeEvent


class Circumstances(Struct, frozen=True, gc=False):
    """When a node's last outage began and ended, its `cause`, and the `reason` it is ineligible.

    0 and "" stand for unknown.
    """

    down_ns: int = 0
    cause: str = ""
    back_ns: int = 0
    reason: str = ""


UNKNOWN: Final = Circumstances()


def circumstances_of(
    node: Node, old: Node | None = None, known: Circumstances = UNKNOWN
) -> Circumstances:
    """Return the node's circumstances: `known`, updated with the events that are new since `old`.

    `old` is the previous record of the node, and `known` is the result for that record. A node
    keeps only ten events, so `known` may say more than they do. `known` is dropped if events were
    missed in between, since the node may have returned and failed again.
    """
    events = node.events
    if old is not None and old.events and old.events[-1] in events:
        events = events[events.index(old.events[-1]) + 1 :]
    else:
        known = UNKNOWN
    reason = _reason_of(node, events, known.reason)
    for event in events:
        at_ns = event.timestamp.ns
        if event.message in CAUSE_OF_EVENT:
            known = Circumstances(at_ns, CAUSE_OF_EVENT[event.message])
        elif event.message == nodes.REGISTERED and node.external:
            # Assume that the node was registered as down. If it was not, any outage has a later
            # event of its own, which replaces this assumption.
            known = Circumstances(at_ns, REPORTED)
        elif event.message in RETURN_EVENTS:
            known = UNKNOWN if known.back_ns else replace(known, back_ns=at_ns)
    if node.is_silent and known.back_ns:
        known = UNKNOWN  # an agent that reports itself down leaves no event
    return replace(known, reason=reason)


def _reason_of(node: Node, events: tuple[NodeEvent, ...], earlier: str) -> str:
    """Return why the node was made ineligible or drained, other than by placing a hold."""
    if node.scheduling_eligibility != INELIGIBLE:
        return ""
    if node.holds:
        # The hold of the owner `ELIGIBILITY` is made from the node's events. If the event was gone
        # by then, the hold has no reason, so `earlier` is used.
        closing = hold_of(node, ELIGIBILITY)
        return "" if closing is None else closing.reason or earlier
    return why_closed(node, events, earlier)
