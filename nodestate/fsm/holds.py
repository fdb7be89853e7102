"""Holds on nodes: placing them, releasing them, and ending them when their time is over.

A hold keeps a node ineligible ("closed") in the name of an owner, and may drain it.
`model/holds.py` has the rules, and `purges` says when holds prevent a purge.
"""

from collections.abc import Sequence
from typing import Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from nodestate.fsm import drains
from nodestate.fsm.evaluations import AppliedEntry, decide_node_evaluations
from nodestate.fsm.firm_marks import with_firm_marks
from nodestate.fsm.foreign_agents import HELD_OFF
from nodestate.fsm.handovers import decide_cancelled_moves, decide_changed_moves
from nodestate.fsm.nodes import (
    MARKED_INELIGIBLE,
    UNKNOWN_NODE,
    actor_name,
    add_node_events,
    availability,
    cluster_event,
    new_hold,
    refuse_changed,
)
from nodestate.fsm.registry import decides
from nodestate.fsm.repairs import decide_stop_repair
from nodestate.fsm.rule_cases import case_of_hold, decide_released_by_hand
from nodestate.fsm.settings import refuse_unknown
from nodestate.fsm.shutdowns import keeps_work_through_shutdown
from nodestate.fsm.state import State
from nodestate.model.command import ANONYMOUS, EndHolds, ReleaseHold, SetDrain, SetHold
from nodestate.model.event import Event, NodeDrainUpdated, NodeEligibilityUpdated
from nodestate.model.holds import (
    BUILT_IN_OWNERS,
    ELIGIBILITY,
    HOLDS_MAX,
    hold_of,
    joint_drain,
    placed_holds,
    with_hold,
    with_holds,
)
from nodestate.model.node import (
    ELIGIBLE,
    INELIGIBLE,
    DrainStrategy,
    Hold,
    Node,
    NodeEvent,
    NodeKey,
)
from nodestate.model.outcome import RefusalCode, Refused
from nodestate.model.text import NANOSECONDS, Timestamp, format_rfc3339
from nodestate.model.versions import (
    DRAINED_SHUTDOWNS_VERSION,
    FIRM_MARKS_VERSION,
    REBOOTS_VERSION,
)

PLACED: Final = "Node hold placed"
CHANGED: Final = "Node hold updated"
RELEASED: Final = "Node hold released"
ENDED: Final = "Node hold ended"
_HOLD_MESSAGES: Final = frozenset({PLACED, CHANGED, RELEASED, ENDED})
_CLOSING_MESSAGES: Final = frozenset(
    {MARKED_INELIGIBLE, HELD_OFF, drains.STARTED, drains.CHANGED}
)


@decides(SetHold)
def decide_set_hold(
    state: State, command: SetHold, index: int
) -> list[Event] | Refused:
    """Place a hold, or replace the one that its owner has; an equal hold changes nothing.

    A replaced hold keeps its `since`. Refused if the node is unknown, if `refuse_unknown`
    refuses the command, if `cas_index` does not match, if the owner is built in, if the hold's
    end is not in the future, or if a new hold would exceed `HOLDS_MAX`.
    """
    node = state.node(command.key)
    if node is None:
        return UNKNOWN_NODE
    refused = refuse_unknown(state, command) or refuse_changed(node, command.cas_index)
    refused = refused or _refuse_hold(node, command)
    if refused is not None:
        return refused
    known = hold_of(node, command.owner)
    hold = replace(
        new_hold(state, command, command.owner),
        until=Timestamp(command.until_ns),
        drain=_drain_of(node, known, command),
        meta=dict(sorted(command.meta.items())) if command.meta else None,
        wait=_wait_of(state, known, command),
    )
    if known is not None:
        hold = replace(hold, since=known.since, ready_index=known.ready_index)
    if hold == known:
        return []
    if known is not None and replace(hold, meta=known.meta) == known:
        # Only `meta` has changed, which gets no node event: a tool that keeps its notes there
        # would push everything else out of the node's ten events.
        noted = replace(with_hold(node, hold), modify_index=index)
        return [NodeEligibilityUpdated(command.key, noted, previous=availability(node))]
    others = [one for one in _holders(node) if one.owner != hold.owner]
    message = PLACED if known is None else CHANGED
    details = _details(state, command, hold) | _until(hold)
    event = cluster_event(message, command.at_ns, index, dict(sorted(details.items())))
    decided = _decide_holds(command, command.key, node, [*others, hold], [event])
    return _with_evaluations(
        state, decided, AppliedEntry(index, command.at_ns, command.seed)
    )


def _refuse_hold(node: Node, command: SetHold) -> Refused | None:
    if command.owner in BUILT_IN_OWNERS:
        text = f'the owner "{command.owner}" is built in: choose another name'
        return Refused(RefusalCode.INVALID, text)
    if command.until_ns and command.until_ns <= command.at_ns:
        text = f"Until is not in the future: it is {format_rfc3339(command.at_ns)} now"
        return Refused(RefusalCode.INVALID, text)
    is_full = len(placed_holds(node.holds or ())) >= HOLDS_MAX
    if is_full and hold_of(node, command.owner) is None:
        text = f"node has {HOLDS_MAX} holds already (HOLDS_MAX)"
        return Refused(RefusalCode.CONFLICT, text)
    return None


def _drain_of(node: Node, known: Hold | None, command: SetHold) -> DrainStrategy | None:
    """Return the drain that the command asks for, if any; `known` is the owner's previous hold.

    If a hold is renewed with the same `deadline`, its drain is still forced at the original time.
    """
    asked = command.drain
    running = None if known is None else known.drain
    if asked is None:
        return None
    if drains.inherits_start_first(node, command):
        asked = replace(asked, start_first=True)
    if running is not None and running.deadline == asked.deadline:
        return replace(
            running,
            ignore_system_jobs=asked.ignore_system_jobs,
            start_first=asked.start_first,
        )
    return drains.strategy_from(node, asked, command.at_ns)


def _wait_of(state: State, known: Hold | None, command: SetHold) -> int | UnsetType:
    """Return how long work waits for the node after its shutdown; other holds ask for no wait.

    A node with a wait of zero is not to return, so it keeps no work, and hands its disks over.
    """
    if state.version < REBOOTS_VERSION or command.wait_ns is UNSET:
        return UNSET
    if state.version >= FIRM_MARKS_VERSION:
        return command.wait_ns or UNSET
    if state.version < DRAINED_SHUTDOWNS_VERSION or known is not None:
        return command.wait_ns
    live = [one for one in state.allocations_on(command.key) if not one.is_terminal]
    is_all_leaving = bool(live) and all(one.is_migrating for one in live)
    return UNSET if is_all_leaving else command.wait_ns


def _holders(node: Node) -> Sequence[Hold]:
    """Return the node's holds; for an ineligible node without holds, return a substitute hold.

    The substitute has the owner `eligibility`, and is made from the last node event that closed the
    node. It keeps the node ineligible after the hold that is being placed now is released.
    """
    if node.holds or node.scheduling_eligibility == ELIGIBLE:
        return node.holds or ()
    # Skip the events of entries that changed a hold: a drain that an earlier hold started is
    # not why the node is closed now.
    hold_indexes = {
        one.create_index for one in node.events if one.message in _HOLD_MESSAGES
    }
    closings = (
        one
        for one in reversed(node.events)
        if one.message in _CLOSING_MESSAGES and one.create_index not in hold_indexes
    )
    closing = next(closings, NodeEvent())
    details = closing.details or {}
    closed = Hold(
        owner=ELIGIBILITY,
        reason=details.get("reason", ""),
        since=closing.timestamp,
        drain=node.drain_strategy,
        actor=details.get("actor", ""),
        actor_name=details.get("actor_name", ""),
    )
    return (closed,)


@decides(ReleaseHold)
def decide_release_hold(
    state: State, command: ReleaseHold, index: int
) -> list[Event] | Refused:
    """Remove an owner's hold at a caller's request. It is no error if the owner has none.

    The node becomes eligible if that was its last hold. If a node rule placed the hold, the rule
    will not close the node again until its condition's status has changed.
    """
    node = state.node(command.key)
    if node is None:
        return UNKNOWN_NODE
    refused = refuse_unknown(state, command) or refuse_changed(node, command.cas_index)
    if refused is not None:
        return refused
    if hold_of(node, command.owner) is None:
        return []
    excused = decide_released_by_hand(state, command.key, command.owner, index)
    return decide_without_hold(state, command, index) + excused


def decide_without_hold(state: State, command: ReleaseHold, index: int) -> list[Event]:
    """Remove the owner's hold, which must exist, and stop the repair job that belongs to it."""
    node = state.nodes[command.key]
    hold = hold_of(node, command.owner)
    assert hold is not None
    details = dict(sorted(_details(state, command, hold).items()))
    event = cluster_event(RELEASED, command.at_ns, index, details)
    others = [one for one in node.holds or () if one is not hold]
    decided = _decide_holds(command, command.key, node, others, [event])
    entry = AppliedEntry(index, command.at_ns, command.seed)
    stops = decide_stop_repairs(state, command.key, [hold], entry)
    return _with_evaluations(state, decided, entry) + stops


@decides(EndHolds)
def decide_end_holds(state: State, command: EndHolds, index: int) -> list[Event]:
    """Remove the nodes' holds whose `until` has passed; a hold that was renewed meanwhile stays."""
    entry = AppliedEntry(index, command.at_ns, command.seed)
    decided: list[Event] = []
    stops: list[Event] = []
    for key in dict.fromkeys(command.keys):
        node = state.node(key)
        if node is None or not node.holds:
            continue
        ended = [one for one in node.holds if 0 < one.until.ns <= command.at_ns]
        events = [
            cluster_event(
                ENDED, command.at_ns, index, {"owner": one.owner} | _until(one)
            )
            for one in ended
        ]
        if ended:
            kept = [one for one in node.holds if one not in ended]
            decided += _decide_holds(command, key, node, kept, events)
            stops += decide_stop_repairs(state, key, ended, entry)
    return _with_evaluations(state, decided, entry) + stops


def decide_stop_repairs(
    state: State, key: NodeKey, ended: Sequence[Hold], entry: AppliedEntry
) -> list[Event]:
    """Stop the repair jobs that node rules have dispatched under these ending holds."""
    cases = (case_of_hold(state, key, one.owner) for one in ended)
    return [event for one in cases for event in decide_stop_repair(state, one, entry)]


def _decide_holds(
    command: SetHold | ReleaseHold | EndHolds,
    key: NodeKey,
    node: Node,
    holds: Sequence[Hold],
    events: Sequence[NodeEvent],
) -> list[Event]:
    """Return the one event that gives the node exactly these holds, and adds the node events.

    The node's eligibility and drain are set to what the holds ask for. `events` must not be
    empty, since the entry's index is read from the first.
    """
    index = events[0].create_index
    updated = replace(
        with_holds(node, holds),
        scheduling_eligibility=INELIGIBLE if holds else ELIGIBLE,
        status_updated_at=command.at_ns // NANOSECONDS,
        events=add_node_events(node, *events),
        modify_index=index,
    )
    strategy = joint_drain(sorted(holds, key=lambda one: one.owner))
    if strategy == node.drain_strategy:
        return [NodeEligibilityUpdated(key, updated, previous=availability(node))]
    reason = command.reason if isinstance(command, SetHold) and command.drain else ""
    accessor_id = "" if isinstance(command, EndHolds) else f"token:{command.asked_by}"
    as_drain = SetDrain(
        at_ns=command.at_ns,
        key=key,
        strategy=strategy,
        accessor_id=accessor_id,
        meta={"message": reason} if reason else None,
        seed=command.seed,
    )
    if strategy is None:
        updated = drains.stopped(updated, as_drain, index)
    else:
        updated = drains.started(updated, strategy, as_drain, index)
    return [NodeDrainUpdated(key, updated, previous=availability(node))]


def _with_evaluations(
    state: State, decided: list[Event], entry: AppliedEntry
) -> list[Event]:
    """Return the events in `decided`, plus the changes of moves and the evaluations they cause.

    A node gets evaluations if it is eligible now, if the change of its drain cancels or changes
    moves of allocations, or if its allocations no longer wait for it to return from a shutdown.
    """
    following: list[Event] = []
    for event in decided:
        assert isinstance(event, NodeEligibilityUpdated | NodeDrainUpdated)
        key, node = event.key, event.node
        if node.drain_strategy is None:
            moves = decide_cancelled_moves(state, key, entry)
        else:
            moves = decide_changed_moves(state, key, node.drain_strategy, entry)
        moves = with_firm_marks(state, key, node, moves, entry)
        has_wait_ended = keeps_work_through_shutdown(
            state.nodes[key]
        ) and not keeps_work_through_shutdown(node)
        if node.scheduling_eligibility == ELIGIBLE or moves or has_wait_ended:
            following += moves
            following += decide_node_evaluations(
                state, key, node, entry, node_modify_index=entry.entry_index
            )
    return decided + following


def _details(
    state: State, command: SetHold | ReleaseHold, hold: Hold
) -> dict[str, str]:
    """Return the details of a hold's node event, without the empty ones."""
    details = {
        "owner": hold.owner,
        "reason": command.reason,
        "actor": "" if command.asked_by == ANONYMOUS else command.asked_by,
        "actor_name": actor_name(state, command.asked_by),
    }
    return {name: text for name, text in details.items() if text}


def _until(hold: Hold) -> dict[str, str]:
    """Return the hold's end as a detail of a node event; empty if the hold has no end."""
    until = format_rfc3339(hold.until.ns)
    return {"until": until} if until else {}
