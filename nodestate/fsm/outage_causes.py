"""The causes of an outage, the node events that begin or end one, and why a node is closed."""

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
    """Return the reason with which an ineligible node without holds was closed or drained.

    `events` are the node's latest, and `earlier` is the reason that held before them.
    """
    for event in reversed(events):
        if event.message == MARKED_INELIGIBLE:
            return (event.details or {}).get("reason", "")
        if event.message in {drains.STARTED, drains.CHANGED} and node.last_drain:
            # Any event between `earlier` and the drain may have opened the node.
            kept = earlier if event is events[0] else ""
            return (node.last_drain.meta or {}).get("message") or kept
    return earlier
