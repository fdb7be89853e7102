"""Finds the nodes that the node model cannot follow, and keeps their answers from being checked.

The model has no node rules, shutdowns, restores, suspected network failures, garbage collection or
disconnects. In a simulation with jobs, the answers about a node that one of these has changed are
inconclusive.
"""

from collections.abc import Callable, Mapping, Sequence

from msgspec.structs import replace

from cluster.history import ALL_NODES, OWNER, History, Operation, Watch
from nodestate.model.event import Event, NodeChanged, NodeRegisteredEvent, StateRestored
from nodestate.model.holds import ELIGIBILITY
from nodestate.model.node import ELIGIBLE, NodeStatus
from nodestate.raft.entries import Body, Envelope


def find_unmodelled(
    history: History,
    body_at: Callable[[int], Body],
    events: Mapping[int, Sequence[Event]],
) -> dict[str, str]:
    """Return, by node, the first log entry that changes it in a way that the model lacks.

    Only nodes that a client has asked about are included; `ALL_NODES` stands for the node list.
    """
    answers: list[Operation | Watch] = [*history.operations, *history.watches]
    asked = {one.node for one in answers}
    found: dict[str, str] = {}
    for entry in history.entries:
        body = body_at(entry.index)
        if not isinstance(body, Envelope):
            continue
        nodes: set[str] = set()
        for event in events[entry.index]:
            if isinstance(event, StateRestored):
                nodes |= asked
            elif isinstance(event, NodeChanged) and (
                not entry.changes or _has_unknown_result(event)
            ):
                nodes |= {event.node.id, ALL_NODES}
        for node in sorted(nodes & asked):
            tag = body.command.__struct_config__.tag
            found.setdefault(node, f"entry {entry.index}, {tag}")
    return found


def _has_unknown_result(event: NodeChanged) -> bool:
    if any(hold.owner not in {OWNER, ELIGIBILITY} for hold in event.node.holds or ()):
        return True
    is_new = isinstance(event, NodeRegisteredEvent) and event.previous is None
    joins_closed = is_new and event.node.scheduling_eligibility != ELIGIBLE
    return joins_closed or event.node.status is NodeStatus.DISCONNECTED


def modelled_part(history: History) -> History:
    """Return the history without the requests that the model cannot judge."""
    if history.coverage is None or not history.coverage.unmodelled:
        return history
    nodes = history.coverage.unmodelled
    return replace(
        history,
        operations=[one for one in history.operations if one.node not in nodes],
        watches=[one for one in history.watches if one.node not in nodes],
    )
