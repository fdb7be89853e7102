"""Marking nodes as suspected (`unreachable`), and ending a doubt about the network.

A doubt means that silent nodes may only be cut off from the servers. It begins in
`nodes.decide_miss_heartbeats`, which sets `doubted_until` on those nodes. Their allocations are
not declared lost while the field is set. A node loses the field when it returns.

In state version 8, a node that returns keeps `doubted_until` as a mark. A node that was only
suspected together with the doubted nodes gets the same mark. The rules for these marks are needed
to replay logs of that version.
"""

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.conditions import decide_written
from nodestate.fsm.deployments import decide_rested
from nodestate.fsm.evaluations import AppliedEntry, decide_node_evaluations
from nodestate.fsm.nodes import (
    add_node_events,
    availability,
    cluster_event,
    without_suspicions,
)
from nodestate.fsm.registry import decides
from nodestate.fsm.returns import decide_give_up_work
from nodestate.fsm.state import State
from nodestate.model.command import SERVER, EndDoubt, SuspectNodes
from nodestate.model.conditions import SERVERS_SOURCE, UNREACHABLE
from nodestate.model.event import EvaluationCreated, Event, NodeConditionsUpdated
from nodestate.model.job import JobKey
from nodestate.model.node import Node, NodeKey
from nodestate.model.text import NANOSECONDS
from nodestate.model.versions import OWN_VERDICTS_VERSION, RETURNS_VERSION


def takes_verdict(state: State, node: Node) -> bool:
    """Say whether the servers may write the node's condition `unreachable`.

    Before `OWN_VERDICTS_VERSION` they may not if another source has written that condition.
    """
    if state.version >= OWN_VERDICTS_VERSION:
        return True
    known = node.condition(UNREACHABLE)
    return known is None or known.source == SERVERS_SOURCE


@decides(SuspectNodes)
def decide_suspect(state: State, command: SuspectNodes, index: int) -> list[Event]:
    """Write the condition `unreachable`: unhealthy on `command.keys`, healthy on `command.heard`.

    A node is skipped if it is purged, down or disconnected, if its condition has that status
    already, or if `takes_verdict` is false. A node in both lists counts as heard. A node that is
    heard again gets evaluations for its jobs.
    """
    entry = AppliedEntry(index, command.at_ns, command.seed)
    wanted = dict.fromkeys(command.keys, True) | dict.fromkeys(command.heard, False)
    last_cut_off = _last_cut_off(state) if state.version < RETURNS_VERSION else None
    decided: list[Event] = []
    for key, is_unreachable in wanted.items():
        node = state.ordinary_nodes.get(key)
        if node is None or node.is_silent or node.is_unreachable == is_unreachable:
            continue
        if not takes_verdict(state, node):
            continue
        conditions = node.conditions_with(is_unreachable, command.at_ns) or {}
        if is_unreachable:
            node = without_suspicions(node)
        elif (
            last_cut_off
            and node.verdict_ns // NANOSECONDS <= last_cut_off.status_updated_at
        ):
            # The node was cut off together with the doubted nodes, but is back before its TTL
            # ran out. Treat it as a node that has returned from the doubt.
            node = replace(node, doubted_until=last_cut_off.doubted_until)
        decided += decide_written(key, node, conditions, command.at_ns, index)
        if not is_unreachable:
            decided += _evaluations(state, key, entry)
    return decided


def _last_cut_off(state: State) -> Node | None:
    """Return the doubted node that fell silent last and has not returned, or `None`."""
    away = (
        state.nodes[key] for key in state.doubted_keys if key not in state.returned_keys
    )
    return max(away, key=lambda one: (one.status_updated_at, one.id), default=None)


@decides(EndDoubt)
def decide_end_doubt(state: State, command: EndDoubt, index: int) -> list[Event]:
    """Clear `doubted_until` on the nodes, and evaluate the jobs of those that are still silent.

    The scheduler then declares lost the allocations whose status is still unknown. If an operator
    ends the doubt, a node that returns does not take those allocations back. Nodes without
    `doubted_until` are skipped. The progress deadlines that the doubt has suspended are restarted.

    Nodes that returned in state version 8 still have `doubted_until`. If the command clears the
    field on all such nodes, the jobs of every silent node in doubt are evaluated, even if the
    command does not name that node.
    """
    entry = AppliedEntry(index, command.at_ns, command.seed)
    keys = [key for key in dict.fromkeys(command.keys) if key in state.doubted_keys]
    why = {"reason": command.note or "given up by an operator"}
    ended = cluster_event("Node is no longer waited for", command.at_ns, index, why)
    decided: list[Event] = []
    for key in keys:
        node = state.nodes[key]
        events = add_node_events(node, ended)
        updated = replace(node, doubted_until=UNSET, events=events, modify_index=index)
        decided.append(NodeConditionsUpdated(key, updated, previous=availability(node)))
        if command.asked_by != SERVER:
            decided += decide_give_up_work(state, key)
    if keys:
        decided += decide_rested(state, keys, index, command.at_ns)
    if state.returned_keys and state.returned_keys.keys() <= set(keys):
        # No returned node keeps its mark, so the work of all doubted nodes may move again.
        keys = list(state.doubted_keys)
    evaluations: dict[JobKey, EvaluationCreated] = {}
    for key in sorted(keys):
        if state.nodes[key].is_silent:
            for one in _evaluations(state, key, entry):
                evaluations.setdefault(one.evaluation.job_key, one)
    return [*decided, *evaluations.values()]


def _evaluations(
    state: State, key: NodeKey, entry: AppliedEntry
) -> list[EvaluationCreated]:
    return decide_node_evaluations(
        state, key, state.nodes[key], entry, node_modify_index=entry.entry_index
    )
