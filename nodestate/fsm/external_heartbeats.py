"""The status of external nodes, which changes when a prober reports it or a TTL runs out.

An external node has no allocations, so a change of its status writes only the node's own record.
"""

from typing import Final

from msgspec.structs import replace

from nodestate.fsm.nodes import (
    HEARTBEAT_MISSED,
    add_node_events,
    availability,
    cluster_event,
)
from nodestate.fsm.registry import Decision, decides
from nodestate.fsm.state import State
from nodestate.model.command import MissExternalHeartbeats, ReportExternalNodes
from nodestate.model.event import NodeStatusUpdated
from nodestate.model.holds import marked_ready
from nodestate.model.node import Node, NodeEvent, NodeKey, NodeStatus
from nodestate.model.outcome import Accepted
from nodestate.model.text import NANOSECONDS

REPORTED_READY: Final = "Node reported ready"
REPORTED_DOWN: Final = "Node reported down"


@decides(ReportExternalNodes)
def decide_report_external(
    state: State, command: ReportExternalNodes, index: int
) -> Decision:
    """Set the status of external nodes; `written_ids` has the keys of those that changed."""
    status = NodeStatus.DOWN if command.is_down else NodeStatus.READY
    message = REPORTED_DOWN if command.is_down else REPORTED_READY
    reported = cluster_event(message, command.at_ns, index)
    decided = []
    for key in dict.fromkeys(command.keys):
        node = state.node(key)
        if node is not None and node.external and node.status is not status:
            decided.append(_status_updated(key, node, status, reported))
    return Decision(decided, Accepted(written_ids=tuple(one.key for one in decided)))


@decides(MissExternalHeartbeats)
def decide_miss_external(
    state: State, command: MissExternalHeartbeats, index: int
) -> list[NodeStatusUpdated]:
    """Mark external nodes down whose TTL has run out; skip those that are gone or silent.

    A node is also skipped if its `create_index` or TTL has changed since the leader's timer ran
    out.
    """
    missed = cluster_event(HEARTBEAT_MISSED, command.at_ns, index)
    decided = []
    for key, timed in sorted(command.nodes.items()):
        node = state.node(key)
        if node and not node.is_silent and (node.create_index, node.ttl) == timed:
            decided.append(_status_updated(key, node, NodeStatus.DOWN, missed))
    return decided


def _status_updated(
    key: NodeKey, node: Node, status: NodeStatus, event: NodeEvent
) -> NodeStatusUpdated:
    """Return the event that sets the node's status; its time and index are those of `event`."""
    updated = replace(
        node,
        status=status,
        status_updated_at=event.timestamp.ns // NANOSECONDS,
        events=add_node_events(node, event),
        modify_index=event.create_index,
    )
    if node.holds and status is NodeStatus.READY:
        updated = marked_ready(updated, event.create_index)
    return NodeStatusUpdated(key, updated, previous=availability(node))
