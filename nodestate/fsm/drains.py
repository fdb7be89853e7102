"""Drains of nodes: start, change, stop and complete them."""

from typing import Final, NamedTuple

from msgspec.structs import replace

from nodestate.fsm.allocations import is_forced, is_unfinished
from nodestate.fsm.evaluations import AppliedEntry, decide_node_evaluations
from nodestate.fsm.firm_marks import with_firm_marks
from nodestate.fsm.handovers import decide_cancelled_moves, decide_changed_moves
from nodestate.fsm.nodes import (
    add_node_events,
    availability,
    new_hold,
    reason_details,
    refuse_changed,
)
from nodestate.fsm.registry import decides
from nodestate.fsm.shutdowns import keeps_work_through_shutdown, stays
from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation
from nodestate.model.command import (
    AGENT_PREFIX,
    CompleteDrains,
    SetDrain,
    SetHold,
)
from nodestate.model.event import Event, NodeDrainUpdated
from nodestate.model.holds import (
    AGENT,
    ELIGIBILITY,
    hold_of,
    joint_drain,
    refuse_held,
    with_hold,
    without_drains,
)
from nodestate.model.node import (
    ELIGIBLE,
    INELIGIBLE,
    DrainStrategy,
    LastDrain,
    Node,
    NodeEvent,
    NodeKey,
)
from nodestate.model.outcome import NODE_NOT_FOUND, RefusalCode, Refused
from nodestate.model.text import NANOSECONDS, NO_TIME, Timestamp
from nodestate.model.versions import AWAITED_DISKS_VERSION, LATE_DECISIONS_VERSION

SUBSYSTEM: Final = "Drain"
STARTED: Final = "Node drain strategy set"
CHANGED: Final = "Node drain strategy updated"
STOPPED: Final = "Node drain disabled"
COMPLETE: Final = "Node drain complete"


def drain_event(
    message: str, at_ns: int, index: int, details: dict[str, str] | None = None
) -> NodeEvent:
    """Return a node event of the subsystem `Drain`."""
    return NodeEvent(
        message=message,
        subsystem=SUBSYSTEM,
        details=details,
        timestamp=Timestamp(at_ns),
        create_index=index,
    )


@decides(SetDrain)
def decide_set_drain(
    state: State, command: SetDrain, index: int
) -> list[Event] | Refused:
    """Start, change or stop a drain. The node is written even if its drain stays the same.

    On a node that has holds, a new drain is stored in the hold of a built-in owner (`_owner_of`),
    and the node's drain combines the drains of all its holds. Refused if the node is unknown, if
    `cas_index` does not match, or for a stop with `mark_eligible` on a node that has holds.
    """
    node = state.node(command.key)
    if node is None:
        return Refused(RefusalCode.NOT_FOUND, NODE_NOT_FOUND)
    if (refused := refuse_changed(node, command.cas_index)) is not None:
        return refused
    if node.holds and command.strategy is None and command.mark_eligible:
        return refuse_held(node)
    details = reason_details(state, command)
    if details is not None:
        command = replace(command, meta=_meta_with_reason(node, command))
    if command.strategy is None:
        return _decide_stop(state, node, command, index, details)
    strategy = strategy_from(node, command.strategy, command.at_ns)
    if inherits_start_first(node, command):
        strategy = replace(strategy, start_first=True)
    if node.holds:
        owner = _owner_of(command)
        node = with_hold(node, replace(new_hold(state, command, owner), drain=strategy))
        strategy = joint_drain(node.holds or ()) or strategy
    updated = started(node, strategy, command, index, details)
    entry = AppliedEntry(index, command.at_ns, command.seed)
    moves = decide_changed_moves(state, command.key, strategy, entry)
    moves = with_firm_marks(state, command.key, updated, moves, entry)
    if moves or (
        keeps_work_through_shutdown(state.nodes[command.key])
        and not keeps_work_through_shutdown(updated)
    ):
        moves += decide_node_evaluations(
            state, command.key, updated, entry, node_modify_index=index
        )
    return [NodeDrainUpdated(command.key, updated, previous=availability(node)), *moves]


def _owner_of(command: SetDrain) -> str:
    """Return the built-in owner of the hold that stores this drain, on a node that has holds.

    The owner is `agent` for an agent's own drain, and `eligibility` for any other drain. The
    `agent` hold is removed when the drain is over. Otherwise an agent that drains its node as it
    shuts down, say for a reboot under another hold, would keep the node ineligible after that other
    hold is released.
    """
    return AGENT if command.accessor_id.startswith(AGENT_PREFIX) else ELIGIBILITY


def inherits_start_first(node: Node, command: SetDrain | SetHold) -> bool:
    """Say whether the command's drain takes over `start_first` from the drain that it replaces.

    The command must have `keeps_start_first`. On a node with holds, only the drain of the command's
    own hold counts. Another owner's `start_first` must end with that owner's hold, so it is not
    copied.
    """
    if not command.keeps_start_first:
        return False
    if isinstance(command, SetDrain) and not node.holds:
        replaced = node.drain_strategy
    else:
        owner = command.owner if isinstance(command, SetHold) else _owner_of(command)
        hold = hold_of(node, owner)
        replaced = None if hold is None else hold.drain
    return replaced is not None and replaced.start_first is True


def started(
    node: Node,
    strategy: DrainStrategy,
    command: SetDrain,
    index: int,
    details: dict[str, str] | None = None,
) -> Node:
    """Return the node, ineligible and draining by `strategy`, which replaces any running drain."""
    message = CHANGED if node.is_draining else STARTED
    if strategy.start_first:
        details = dict(sorted({**(details or {}), "start_first": "true"}.items()))
    event = drain_event(message, command.at_ns, index, details)
    return replace(
        node,
        drain=True,
        drain_strategy=strategy,
        scheduling_eligibility=INELIGIBLE,
        last_drain=_last_drain_of(node, command),
        status_updated_at=command.at_ns // NANOSECONDS,
        events=add_node_events(node, event),
        modify_index=index,
    )


def reason_key(command: SetDrain) -> str:
    """Return the key of `LastDrain.Meta` under which `nomad node drain -m` keeps its text."""
    return "cancel_message" if command.strategy is None else "message"


def _meta_with_reason(node: Node, command: SetDrain) -> dict[str, str]:
    """Return the command's meta, or else the running drain's, with the command's reason added."""
    kept = node.last_drain.meta if node.is_draining and node.last_drain else None
    meta = (command.meta or kept or {}) | {reason_key(command): command.reason}
    return dict(sorted(meta.items()))


def strategy_from(node: Node, asked: DrainStrategy, at_ns: int) -> DrainStrategy:
    """Return the strategy to store, with its `force_deadline` counted from `at_ns`.

    A `deadline` of 0 or less gives no `force_deadline`. If the node is draining already,
    `started_at` stays that of the running drain.
    """
    started_at = Timestamp(at_ns)
    if node.drain_strategy is not None:
        started_at = node.drain_strategy.started_at
    deadline = Timestamp(at_ns + asked.deadline) if asked.deadline > 0 else NO_TIME
    return DrainStrategy(
        deadline=asked.deadline,
        ignore_system_jobs=asked.ignore_system_jobs,
        force_deadline=deadline,
        started_at=started_at,
        start_first=asked.start_first,
    )


def _whole_seconds(at_ns: int) -> Timestamp:
    return Timestamp(at_ns // NANOSECONDS * NANOSECONDS)


def _last_drain_of(node: Node, command: SetDrain) -> LastDrain:
    """Return the node's `LastDrain` after a command that starts or changes a drain."""
    now = _whole_seconds(command.at_ns)
    if node.is_draining and node.last_drain is not None:
        return replace(
            node.last_drain,
            updated_at=now,
            accessor_id=command.accessor_id or node.last_drain.accessor_id,
            meta=command.meta or node.last_drain.meta,
        )
    return LastDrain(
        started_at=now,
        updated_at=now,
        status="draining",
        accessor_id=command.accessor_id,
        meta=command.meta or None,
    )


def _decide_stop(
    state: State,
    node: Node,
    command: SetDrain,
    index: int,
    details: dict[str, str] | None,
) -> list[Event]:
    """Stop the node's drain, even one that holds asked for; the holds keep the node ineligible.

    With `mark_eligible` the node becomes eligible, even if it had no drain; the caller refuses
    that for a node with holds. Moves of allocations are called off (`decide_cancelled_moves`).
    """
    updated = stopped(without_drains(node), command, index, details)
    is_opened = command.mark_eligible and node.scheduling_eligibility != ELIGIBLE
    if is_opened:
        updated = replace(updated, scheduling_eligibility=ELIGIBLE)
    decided: list[Event] = [
        NodeDrainUpdated(command.key, updated, previous=availability(node))
    ]
    entry = AppliedEntry(index, command.at_ns, command.seed)
    moves = decide_cancelled_moves(state, command.key, entry)
    if is_opened or moves:
        decided += moves
        decided += decide_node_evaluations(
            state, command.key, updated, entry, node_modify_index=index
        )
    return decided


def stopped(
    node: Node, command: SetDrain, index: int, details: dict[str, str] | None = None
) -> Node:
    """Return the node with its drain cancelled, if it has one; its eligibility stays as it is."""
    events = node.events
    last_drain = node.last_drain
    if node.is_draining:
        event = drain_event(STOPPED, command.at_ns, index, details)
        events = add_node_events(node, event)
        if last_drain is not None:
            last_drain = replace(
                last_drain,
                updated_at=_whole_seconds(command.at_ns),
                status="canceled",
                accessor_id=command.accessor_id or last_drain.accessor_id,
                meta=command.meta or last_drain.meta,
            )
    return replace(
        node,
        drain=False,
        drain_strategy=None,
        last_drain=last_drain,
        status_updated_at=command.at_ns // NANOSECONDS,
        events=events,
        modify_index=index,
    )


# The end of a drain
#
# The leader's drainer plans with `drain_end`, and the state machine calls it again.


class DrainEnd(NamedTuple):
    """The last step of a drain that has stopped waiting for its allocations to end.

    `to_mark` has the allocations that must still be marked to migrate. The drain is over once that
    list is empty.
    """

    to_mark: list[Allocation]
    is_forced: bool
    """Whether the deadline has ended the wait for unfinished work."""


def work_to_drain(state: State, key: NodeKey) -> list[Allocation]:
    """Return the node's allocations, except those that stay on it through a shutdown."""
    if not state.allocations_by_node.count(key):
        return []  # a shortcut for empty nodes, whose drains come in thousands
    return [one for one in state.allocations_on(key) if not stays(state, one)]


def is_unmarked(allocation: Allocation) -> bool:
    return not (allocation.is_terminal or allocation.is_migrating)


def drain_end(
    strategy: DrainStrategy, work: list[Allocation], at_ns: int
) -> DrainEnd | None:
    """Return the last step of a drain, or `None` while the drain still waits for its `work`.

    A drain waits until its service and batch allocations are client-terminal, and then marks the
    system allocations to migrate. At the deadline it marks all allocations, and waits for no agent.
    An allocation that waits for its copy or for room is then marked again, so that it stops.
    """
    unfinished = [one for one in work if is_unfinished(one)]
    if unfinished and not is_forced(strategy, at_ns):
        return None
    to_mark = [one for one in unfinished if is_unmarked(one) or one.outlasts_mark]
    if not strategy.ignore_system_jobs:
        to_mark += [one for one in work if one.job_type.is_daemon and is_unmarked(one)]
    return DrainEnd(to_mark, is_forced=bool(unfinished))


@decides(CompleteDrains)
def decide_complete_drains(
    state: State, command: CompleteDrains, index: int
) -> list[Event]:
    """Mark the named drains as complete; skip any that is not over when the entry is applied."""
    is_decided_here = state.version >= LATE_DECISIONS_VERSION
    decided: list[Event] = []
    drains_by_node = {drain.key: drain for drain in command.drains}
    for key, named in drains_by_node.items():
        node = state.node(key)
        if node is None or (strategy := node.drain_strategy) is None:
            continue
        was_forced = named.deadline_reached
        if is_decided_here:
            end = drain_end(strategy, work_to_drain(state, key), command.at_ns)
            if end is None or end.to_mark:
                continue
            is_extended = was_forced and not is_forced(strategy, command.at_ns)
            if is_extended and state.version >= AWAITED_DISKS_VERSION:
                continue  # only the leader knows whether the drain must wait for a disk
            # The drain counts as forced even if agents have ended the marked work by now. But check
            # the deadline again, because it may have been extended since the proposal.
            was_forced = was_forced and is_forced(strategy, command.at_ns)
            was_forced = was_forced or end.is_forced
        elif node.modify_index != named.modify_index:
            continue  # this serves only state versions up to 11, which take the leader's word
        details = {"deadline_reached": "true"} if was_forced else None
        event = drain_event(COMPLETE, command.at_ns, index, details)
        updated = _completed(node, event, command, index)
        decided.append(NodeDrainUpdated(key, updated, previous=availability(node)))
    return decided


def _completed(
    node: Node, event: NodeEvent, command: CompleteDrains, index: int
) -> Node:
    """Return the node with its drain ended as complete; it stays ineligible."""
    last_drain = node.last_drain
    if last_drain is not None:
        now = _whole_seconds(command.at_ns)
        last_drain = replace(last_drain, updated_at=now, status="complete")
    return replace(
        without_drains(node),
        drain=False,
        drain_strategy=None,
        last_drain=last_drain,
        status_updated_at=command.at_ns // NANOSECONDS,
        events=add_node_events(node, event),
        modify_index=index,
    )
