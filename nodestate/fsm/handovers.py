"""Drains with `start_first`: an outgoing allocation runs until its replacement is healthy.

The outgoing allocation is marked to migrate, with `start_first`. Its replacement is called a copy,
and `next_allocation` names the latest copy. The outgoing allocation is stopped by the state machine
and not by a plan, so that the copy's health is judged in the same entry as the stop.
"""

from collections.abc import Iterable

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.availability import is_available, is_canary
from nodestate.fsm.disconnects import is_in_doubt
from nodestate.fsm.evaluations import AppliedEntry
from nodestate.fsm.shutdowns import keeps_work_through_shutdown
from nodestate.fsm.state import State
from nodestate.model.allocation import (
    RUNNING,
    STOP,
    Allocation,
    Health,
    StopReason,
    present_health,
)
from nodestate.model.event import AllocationMarked, AllocationUpdated, Event
from nodestate.model.job import JobKey
from nodestate.model.node import DrainStrategy, NodeKey
from nodestate.model.start_first import starts_first
from nodestate.model.versions import NO_GAP_VERSION, START_FIRST_VERSION


def would_start_first(state: State, one: Allocation, strategy: DrainStrategy) -> bool:
    """Say whether the drain would keep the allocation running until a copy is healthy.

    That needs a running allocation that is no canary and whose health is not `NEVER_HEALTHY`.
    The job or the drain must ask to start first (`_is_wished`). The drain's deadline is not
    considered.
    """
    if state.version < START_FIRST_VERSION or one.client_status != RUNNING:
        return False
    if is_canary(one) or present_health(one) is Health.NEVER_HEALTHY:
        return False
    return _is_wished(state, one, strategy)


def _is_wished(state: State, one: Allocation, strategy: DrainStrategy) -> bool:
    """Say whether the job or the drain asks to start first, and the group allows it.

    Only the group of a service job allows it, and only if neither the job's current version nor the
    version that the allocation runs forbids it. For a group with state (`why_stateful`), the job
    itself must ask; the drain's request is not enough.
    """
    job = state.job(one.job_key)
    running = state.job_of(one)
    if job is None or running is None:
        return False
    is_asked = strategy.start_first is True
    return starts_first(job, running, one.task_group, is_asked=is_asked)


def copy_ids_of(state: State, key: JobKey) -> list[str]:
    """Return the ids of the copies that the job's outgoing allocations wait for."""
    found = state.allocations_like(key, lambda x: x.is_outgoing and x.next_allocation)
    return [one.next_allocation for one in found]


def is_relieved(state: State, one: Allocation) -> bool:
    """Say whether an allocation is outgoing and may stop, because its copy `is_available`."""
    copy = state.allocations.get(one.next_allocation)
    return one.is_outgoing and copy is not None and is_available(state, copy)


def decide_handovers(
    state: State, allocations: Iterable[Allocation], entry: AppliedEntry
) -> list[Event]:
    """Stop those of the allocations that are outgoing and whose copy is available."""
    return [
        decide_stop(x, StopReason.MIGRATING, entry)
        for x in allocations
        if is_relieved(state, x)
    ]


def decide_cancelled_moves(
    state: State, key: NodeKey, entry: AppliedEntry
) -> list[Event]:
    """When a node's drain is cancelled, keep either each outgoing allocation or its copy.

    If the copy is available already, the outgoing allocation is stopped. Otherwise the outgoing
    allocation stays and loses its mark to migrate, and the copy is stopped. But if the node is down
    or disconnected, and no doubt covers the allocation, only `start_first` is cleared, and the move
    goes on. An allocation that `needs_room` is treated like an outgoing one, and in a shutdown so
    is every live one that is marked to migrate. The caller must create evaluations for the jobs.
    """
    events: list[Event] = []
    # In a shutdown, an allocation that is marked to migrate runs on until there is room for it.
    is_shutdown = keeps_work_through_shutdown(state.nodes[key])
    for one in state.allocations_on(key):
        if is_relieved(state, one):
            events.append(decide_stop(one, StopReason.MIGRATING, entry))
        elif one.outlasts_mark or (
            is_shutdown and one.is_migrating and not one.is_terminal
        ):
            transition = replace(
                one.desired_transition, start_first=UNSET, needs_room=UNSET
            )
            next_id = one.next_allocation
            if not state.nodes[key].is_silent or is_in_doubt(state, one):
                copy = state.allocations.get(next_id)
                if copy is not None and not copy.is_server_terminal:
                    events.append(decide_stop(copy, StopReason.DRAIN_CANCELLED, entry))
                transition = replace(transition, migrate=None)
                next_id = ""
            unmarked = replace(
                one,
                desired_transition=transition,
                next_allocation=next_id,
                modify_index=entry.entry_index,
            )
            events.append(AllocationMarked(unmarked))
    return events


def decide_changed_moves(
    state: State, key: NodeKey, strategy: DrainStrategy, entry: AppliedEntry
) -> list[Event]:
    """Clear `start_first` on outgoing allocations if neither the new drain nor the job asks for it.

    Such an allocation then stops without waiting for its copy. An allocation whose copy is
    available already is left as it is. The caller must create evaluations for the jobs.
    """
    if state.version < NO_GAP_VERSION:
        return []
    return [
        AllocationMarked(
            replace(
                one,
                desired_transition=replace(one.desired_transition, start_first=UNSET),
                modify_index=entry.entry_index,
            )
        )
        for one in state.allocations_on(key)
        if one.is_outgoing
        and not (_is_wished(state, one, strategy) or is_relieved(state, one))
    ]


def decide_stop(one: Allocation, reason: StopReason, entry: AppliedEntry) -> Event:
    stopped = replace(
        one,
        desired_status=STOP,
        desired_description=str(reason),
        modify_index=entry.entry_index,
        alloc_modify_index=entry.entry_index,
        modify_time=entry.at_ns,
    )
    return AllocationUpdated(stopped)
