"""Why new work avoids a node that is eligible.

The web page repeats these rules, in `server/web/live/fleet.js`.
"""

from nodestate.model.conditions import (
    NODE_INITIALIZING,
    NODE_READ_ONLY,
    NODE_UNREACHABLE,
    READ_ONLY,
)
from nodestate.model.node import ConditionStatus, Node, NodeStatus


def why_passed_over(node: Node) -> str | None:
    """Return which of `conditions.PASSING_REASONS` keeps new work off the node, if any."""
    if node.is_unreachable:
        return NODE_UNREACHABLE
    if node.status is NodeStatus.INITIALIZING:
        return NODE_INITIALIZING
    disk = node.condition(READ_ONLY)
    if disk is not None and disk.status is ConditionStatus.UNHEALTHY:
        return NODE_READ_ONLY
    return None
