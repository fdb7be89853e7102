"""What a node's events say about its outages, and about why it is ineligible.

An outage has one of two causes: the node was reported down, or its TTL ran out. The constants name
the causes, and the node events that begin and end an outage.
"""

from typing import Final

from nodestate.fsm import drains
from nodestate.fsm.external_heartbeats import REPORTED_DOWN, REPORTED_READY
from nodestate.fsm.nodes import (
    BACK_BY_HEARTBEAT,
    HEARTBEAT_MISSED,
    MARKED_INELIGIBLE,
    REREGISTERED,
)
from nodestate.model.node import Node, NodeEvent

REPORTED: Final = "reported"
TTL: Final = "ttl"
CAUSE_OF_EVENT: Final = {HEARTBEAT_MISSED: TTL, REPORTED_DOWN: REPORTED}
RETURN_EVENTS: Final = frozenset({REPORTED_READY, BACK_BY_HEARTBEAT, REREGISTERED})


def why_closed(node: Node, events: tuple[NodeEvent, ...], earlier: str = "") -> str:
    """Return the reason that was given when a node without holds was made ineligible or drained.

    `events` are the node's latest events, oldest first. `earlier` is the reason that applied before
    those events; it is returned if none of them closed the node.
    """
    for event in reversed(events):
        if event.message == MARKED_INELIGIBLE:
            return (event.details or {}).get("reason", "")
        if event.message in {drains.STARTED, drains.CHANGED} and node.last_drain:
            # Use `earlier` only if the drain is the first event: any event before the drain may
            # have made the node eligible.
            kept = earlier if event is events[0] else ""
            return (node.last_drain.meta or {}).get("message") or kept
    return earlier
