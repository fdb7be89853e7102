"""The causes of an outage, and the node events that begin or end one."""

from typing import Final

from nodestate.fsm.external_heartbeats import REPORTED_DOWN, REPORTED_READY
from nodestate.fsm.nodes import BACK_BY_HEARTBEAT, HEARTBEAT_MISSED, REREGISTERED

REPORTED: Final = "reported"
TTL: Final = "ttl"
CAUSE_OF_EVENT: Final = {HEARTBEAT_MISSED: TTL, REPORTED_DOWN: REPORTED}
RETURN_EVENTS: Final = frozenset({REPORTED_READY, BACK_BY_HEARTBEAT, REREGISTERED})
