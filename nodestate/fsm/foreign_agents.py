"""Keeps allocations off a node whose agent has seen a higher index in another cluster.

Nomad's agent ignores a list of allocations unless the list's index is above the last one that
the agent saw. So it would start nothing here, and kill its old tasks at whatever moment our log
passed that index. The node's record stores the foreign index, so that every server refuses the
agent for as long as it sends that index.
"""

from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.deployments import with_counters
from nodestate.fsm.evaluations import AppliedEntry, decide_node_evaluations
from nodestate.fsm.nodes import (
    add_node_events,
    availability,
    cluster_event,
    refuse_agent,
)
from nodestate.fsm.registry import decides
from nodestate.fsm.settings import refuse_unknown
from nodestate.fsm.state import State
from nodestate.model.allocation import LOST, PENDING, STOP, StopReason
from nodestate.model.command import SetForeignIndex
from nodestate.model.event import (
    AllocationUpdated,
    Event,
    NodeEligibilityUpdated,
    NodeEventsAdded,
)
from nodestate.model.holds import ELIGIBILITY, hold_of, with_hold
from nodestate.model.node import INELIGIBLE, Hold
from nodestate.model.outcome import Refused

HELD_OFF: Final = (
    "Node marked as ineligible: its agent comes from another cluster, and takes no work "
    "until it is restarted"
)
RELEASED: Final = "Agent was restarted, and takes work once the node is eligible"


@decides(SetForeignIndex)
def decide_set_foreign_index(
    state: State, command: SetForeignIndex, index: int
) -> list[Event] | Refused:
    """Store the foreign index, make the node ineligible, and mark its pending allocations lost.

    A `foreign_index` of 0 only removes the stored index; the node stays ineligible. Nothing
    changes if the node has this foreign index already.
    """
    key = command.key
    at_ns = command.at_ns
    refused = refuse_unknown(state, command)
    refused = refused or refuse_agent(state, key, command.secret_sha256)
    if refused is not None:
        return refused
    node = state.nodes[key]
    if (node.foreign_index or 0) == command.foreign_index:
        return []
    event = cluster_event(HELD_OFF if command.foreign_index else RELEASED, at_ns, index)
    marked = replace(
        node,
        foreign_index=command.foreign_index or UNSET,
        events=add_node_events(node, event),
        modify_index=index,
    )
    if not command.foreign_index:
        return [NodeEventsAdded(key, marked, previous=availability(node))]
    closed = replace(marked, scheduling_eligibility=INELIGIBLE)
    if hold_of(node, ELIGIBILITY) is None:
        # If the node has holds, it must stay ineligible when they are released.
        hold = Hold(owner=ELIGIBILITY, reason=HELD_OFF, since=event.timestamp)
        closed = with_hold(closed, hold)
    events: list[Event] = [
        AllocationUpdated(
            replace(
                one,
                desired_status=STOP,
                desired_description=str(StopReason.FOREIGN_AGENT),
                client_status=LOST,
                modify_index=index,
                alloc_modify_index=index,
                modify_time=at_ns,
            )
        )
        for one in state.allocations_on(key)
        if one.client_status == PENDING
    ]
    if events:
        events = with_counters(state, events, index, at_ns)
        entry = AppliedEntry(index, at_ns, command.seed)
        events += decide_node_evaluations(
            state, key, closed, entry, node_modify_index=index
        )
    return [NodeEligibilityUpdated(key, closed, previous=availability(node)), *events]
