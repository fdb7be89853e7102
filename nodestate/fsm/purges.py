"""Purging nodes: when holds prevent a purge, and what is removed together with a node."""

from nodestate.fsm.evaluations import AppliedEntry, decide_node_evaluations
from nodestate.fsm.holds import decide_stop_repairs
from nodestate.fsm.nodes import UNKNOWN_NODE, refuse_changed
from nodestate.fsm.registry import decides, evolves
from nodestate.fsm.rule_cases import case_of_hold
from nodestate.fsm.state import State
from nodestate.model.command import PurgeNodes
from nodestate.model.event import Event, NodePurged
from nodestate.model.holds import SHUTDOWN, is_pinned, placed_holds, refuse_held
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import Refused
from nodestate.model.versions import LIVE_BUDGETS_VERSION


@decides(PurgeNodes)
def decide_purge(
    state: State, command: PurgeNodes, index: int
) -> list[Event] | Refused:
    """Remove all of the nodes, or none if any is unknown, has changed, or has a hold against it.

    Their allocations stay in the state, their jobs get evaluations, and the repair jobs that node
    rules dispatched for them are stopped. Any hold prevents the purge, unless its owner is `AGENT`,
    `ELIGIBILITY` or `SHUTDOWN` (`is_pinned`). A node that is down can be purged if only node rules
    hold it.
    """
    entry = AppliedEntry(index, command.at_ns, command.seed)
    decided: list[Event] = []
    for key in dict.fromkeys(command.keys):
        node = state.node(key)
        if node is None:
            return UNKNOWN_NODE
        if (refused := refuse_changed(node, command.cas_index)) is not None:
            return refused
        holds = [one for one in placed_holds(node.holds or ()) if one.owner != SHUTDOWN]
        is_down_and_held_only_by_rules = (
            state.version >= LIVE_BUDGETS_VERSION
            and node.status is NodeStatus.DOWN
            and all(case_of_hold(state, key, one.owner) for one in holds)
        )
        if is_pinned(node, state.version) and not is_down_and_held_only_by_rules:
            # The node's agent would register it again, eligible and without its holds.
            return refuse_held(node)
        decided.append(NodePurged(key, node))
        decided += decide_node_evaluations(
            state, key, node, entry, node_modify_index=index
        )
        decided += decide_stop_repairs(state, key, holds, entry)
    return decided


@evolves(NodePurged)
def evolve_node_purged(state: State, event: NodePurged) -> None:
    """Remove the node with its rows in other tables. Only the table index of `nodes` moves."""
    state.remove(State.nodes, event.key)
    state.remove(State.node_secrets, event.key)
    state.remove(State.admissions, event.key)
    state.remove(State.silences, event.key)
    state.remove(State.applied_meta, event.key)
