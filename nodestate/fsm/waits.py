"""A new allocation waits until the earlier allocations of its instance have really stopped.

The earlier allocations are found by name, because after a job is stopped and run again, no
`previous_allocation` names them. The wait is stored in the new allocation's `waits_for`, and ends
in the entry that ends the awaited allocation. A wait may have a limit, which the agent counts down:
no server has a timer for it.

A change of the wait must not raise `alloc_modify_index`. Nomad's agent would fetch the
allocation again just as its tasks start, miss that start, and never report it healthy.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.availability import is_canary
from nodestate.fsm.disconnects import is_in_doubt, stopped_by_agent_at_ns
from nodestate.fsm.ends import has_done_its_work, is_work_over
from nodestate.fsm.registry import decides
from nodestate.fsm.state import State
from nodestate.model.allocation import (
    LOST,
    RUNNING,
    STOP,
    Allocation,
    InstanceName,
    StopReason,
    Wait,
)
from nodestate.model.command import StartAllocation
from nodestate.model.encoding import TIME_NS_MAX
from nodestate.model.event import (
    AllocationChanged,
    AllocationRemoved,
    AllocationUpdated,
    Event,
)
from nodestate.model.job import TaskGroup
from nodestate.model.outcome import ALLOCATION_NOT_FOUND, RefusalCode, Refused
from nodestate.model.start_first import is_exclusive, starts_first
from nodestate.model.text import NANOSECONDS
from nodestate.model.versions import (
    AWAITED_DISKS_VERSION,
    DONE_WORK_VERSION,
    HARMLESS_RETURNS_VERSION,
    HUNG_BATCH_VERSION,
    TIMED_OUT_WORK_VERSION,
    WAITS_VERSION,
    WHOLE_STOPS_VERSION,
)

OVERDUE_NS: Final = 30 * NANOSECONDS
"""A stop is overdue this long after its shutdown delays and kill timeouts have run out.

By then a node that has stopped sending heartbeats is marked as down.
"""
EARLIER_RUNS_MAX: Final = 32
"""How many predecessors are searched for one that has finished the work."""


def with_waits(
    state: State, events: Sequence[Event], index: int, at_ns: int
) -> Sequence[Event]:
    """Return an entry's events, with `waits_for` set, changed or cleared in its allocations.

    An event is added for a waiting allocation that changes, but that the entry did not write. A
    new or waiting allocation is stopped if another one has finished the same batch work. Before
    `WAITS_VERSION` the events are returned as they are.
    """
    if state.version < WAITS_VERSION:
        return events
    instances: dict[InstanceName, dict[str, Allocation]] = {}
    overtaken_ids: set[str] = set()
    for event in events:
        if isinstance(event, AllocationChanged):
            one = event.allocation
            name = one.instance
            same_instance = instances.get(name)
            if same_instance is None:
                ids = sorted(state.allocations_in_transit.group(name))
                same_instance = {id_: state.allocations[id_] for id_ in ids}
                instances[name] = same_instance
            same_instance[one.id] = one
            if isinstance(event, AllocationRemoved):
                del same_instance[one.id]
            elif heir := _overtaken_heir(state, one):
                same_instance.setdefault(heir.id, heir)
                overtaken_ids.add(heir.id)
    written: dict[str, Allocation] = {}
    for same_instance in instances.values():
        for one in same_instance.values():
            is_new = one.id not in state.allocations
            is_due = one.waits_for or one.id in overtaken_ids
            if is_due or (is_new and len(same_instance) > 1):
                changed = _with_updated_wait(state, one, same_instance, index, at_ns)
                if changed:
                    written[one.id] = replace(
                        changed, modify_index=index, modify_time=at_ns
                    )
    if not written:
        return events
    added = dict(written)
    rewritten: list[Event] = []
    for event in events:
        if isinstance(event, AllocationChanged) and event.allocation.id in written:
            id_ = event.allocation.id
            added.pop(id_, None)
            rewritten.append(replace(event, allocation=written[id_]))
        else:
            rewritten.append(event)
    return [*rewritten, *map(AllocationUpdated, added.values())]


def _overtaken_heir(state: State, one: Allocation) -> Allocation | None:
    """Return the replacement that waits for the `migrate` disk of work which has finished after all.

    Such a replacement waits up to two minutes for a silent node, without a `waits_for`.
    """
    if not one.next_allocation or state.version < AWAITED_DISKS_VERSION:
        return None
    job = state.job_of(one) if is_work_over(state, one) else None
    group = job.group(one.task_group) if job else None
    if group is None or not group.ephemeral_disk.migrate:
        return None
    heir = one
    for _ in range(EARLIER_RUNS_MAX):
        heir = state.allocations.get(heir.next_allocation, heir)
    has_begun = any(x.started_at.ns for x in (heir.task_states or {}).values())
    is_waiting = not (heir.is_terminal or has_begun)
    return heir if is_waiting and heir.version_key == one.version_key else None


def _with_updated_wait(
    state: State,
    one: Allocation,
    same_instance: Mapping[str, Allocation],
    index: int,
    at_ns: int,
) -> Allocation | None:
    """Return a new or waiting allocation with its wait brought up to date, `None` if unchanged.

    The first of these cases applies. A running or terminal allocation is always returned, without a
    wait. A canary is unchanged. An allocation is stopped if another one has finished the same batch
    work. An existing wait is unchanged if its limit is 0, or if the awaited allocation is in
    `same_instance` and this entry does not end it. Otherwise the allocation gets the longest of its
    waits for the other allocations (`_wait_for`), or no wait if it needs none.

    `same_instance` has the instance's allocations that the entry writes, or that wait, are
    stopping or are lost.
    """
    if one.is_terminal or one.client_status == RUNNING:
        return replace(one, waits_for=UNSET)
    if is_canary(one):
        return None
    is_over = (
        is_work_over if state.version >= TIMED_OUT_WORK_VERSION else has_done_its_work
    )
    if any(
        other.version_key == one.version_key and is_over(state, other)
        for other in chain(same_instance.values(), _earlier_runs(state, one))
    ):
        spared = replace(
            one, desired_status=STOP, desired_description=str(StopReason.DONE_MEANWHILE)
        )
        return replace(spared, waits_for=UNSET, alloc_modify_index=index)
    known = one.waits_for
    if known:
        awaited = same_instance.get(known.alloc_id)
        is_freed = known.limit == 0
        if is_freed or (awaited and not _ends_now(state, awaited)):
            return None
    waits = (_wait_for(state, other, one, at_ns) for other in same_instance.values())
    wait = max(filter(None, waits), key=_length_ns, default=UNSET)
    return None if wait == known else replace(one, waits_for=wait)


def _earlier_runs(state: State, one: Allocation) -> Iterator[Allocation]:
    """Yield the predecessors of batch work, the latest first.

    A lost predecessor may have reported its success only after its replacement had started. If that
    replacement is then moved or fails, the work must not run a third time.
    """
    if state.version < DONE_WORK_VERSION or not one.job_type.runs_to_completion:
        return
    for _ in range(EARLIER_RUNS_MAX):
        previous = state.allocations.get(one.previous_allocation)
        if previous is None:
            return
        yield previous
        one = previous


def _ends_now(state: State, written: Allocation) -> bool:
    """Say whether this entry makes the allocation complete, failed or lost."""
    before = state.allocations[written.id].client_status
    return written.is_client_terminal and written.client_status != before


def _length_ns(wait: Wait) -> int:
    return TIME_NS_MAX if wait.limit is None else wait.limit


def _wait_for(
    state: State, old: Allocation, new: Allocation, at_ns: int
) -> Wait | None:
    """Return the wait of `new` for the end of `old`, `None` if `new` need not wait.

    `new` waits only if `old` is stopping or lost, and `starts_first` does not let the two overlap.
    Work is exclusive if two copies of it must never run (`is_exclusive`).

    If `old` is stopping on a live node, the wait lasts until the stop is overdue; for exclusive
    work and batch work it has no limit. Behind a driver that hangs, batch work may still be
    running, or may have finished already.

    If `old` is lost, or its node is silent or gone, the wait lasts until the agent will have
    stopped `old` by itself. There is no wait if that time has passed, or if the group does not ask
    the agent to do so.

    Exclusive work and batch work wait longer in two cases. If `old` is stopping and a doubt about
    the network covers it (`is_in_doubt`), the wait has no limit. If `old` is lost and its node is
    back, the wait lasts at least until the stop is overdue, counted from the node's return. Batch
    work always gets this second wait; other exclusive work gets it unless the agent itself makes
    `new` wait (`_is_left_to_agent`).
    """
    if not (old.is_stopping or old.client_status == LOST):
        return None
    new_job = state.job_of(new)
    old_job = state.job_of(old)
    if new_job is None or old_job is None:
        return None
    group = old_job.group(old.task_group)
    if group is None:
        return None
    is_asked = old.desired_transition.start_first is True
    if starts_first(new_job, old_job, old.task_group, is_asked=is_asked):
        return None
    new_group = new_job.group(new.task_group) or group
    is_strict = is_exclusive(old_job, group) or is_exclusive(new_job, new_group)
    wait = Wait(alloc_id=old.id, node_name=old.node_name)
    node = state.node(old.node_key)
    must_run_alone = is_strict or old.job_type.runs_to_completion
    if node and not node.is_silent and old.is_stopping:
        if is_strict or (must_run_alone and state.version >= HUNG_BATCH_VERSION):
            return wait
        stopped_ns = state.in_present(old.modify_time, at_ns)
        limit_ns = stopped_ns + overdue_after_ns(group) - at_ns
        return replace(wait, limit=min(max(limit_ns, 0), TIME_NS_MAX))
    # The leader doubts that the silent node has died, so `old` may still run.
    if must_run_alone and old.is_stopping and is_in_doubt(state, old):
        return wait  # at the latest until the doubt ends, and `old` is lost
    end_ns = stopped_by_agent_at_ns(state, old, at_ns)
    may_overlap = is_strict and not _is_left_to_agent(state, old, new)
    if node and not node.is_silent and (may_overlap or _may_be_done(state, old)):
        # The node is back, and stops the lost allocation. This wait needs a limit: an agent
        # that has no record of the allocation reports no end.
        back_ns = state.in_present(node.status_updated_at * NANOSECONDS, at_ns)
        end_ns = max(end_ns, min(back_ns + overdue_after_ns(group), TIME_NS_MAX))
    return replace(wait, limit=end_ns - at_ns) if end_ns > at_ns else None


def _may_be_done(state: State, lost: Allocation) -> bool:
    """Say whether the agent's report may yet show that a lost allocation has done its work.

    The report may be missing even if the node is `ready`: heartbeats that a network cut has delayed
    arrive in any order.
    """
    return (
        state.version >= HARMLESS_RETURNS_VERSION and lost.job_type.runs_to_completion
    )


def _is_left_to_agent(state: State, old: Allocation, new: Allocation) -> bool:
    """Say whether the agent itself makes `new` wait for `old`, since it runs both.

    An agent waits only for a predecessor that the new allocation names. After its job was purged
    and run again, an allocation names none.
    """
    is_named = new.previous_allocation == old.id or state.version < WHOLE_STOPS_VERSION
    return is_named and old.node_key == new.node_key


def overdue_after_ns(group: TaskGroup) -> int:
    """Return how long a stop of the group's tasks may take before it counts as overdue."""
    tasks_ns = sum(one.shutdown_delay + one.kill_timeout for one in group.tasks)
    unheard_ns = group.on_disconnect.stop_on_client_after or 0
    return (group.shutdown_delay or 0) + tasks_ns + unheard_ns + OVERDUE_NS


def wait_end_ns(state: State, awaited_id: str, now_ns: int) -> int | None:
    """Return when the wait for the allocation `awaited_id` runs out, in Unix nanoseconds.

    Return 0 if the wait's limit is 0, and `None` if no allocation waits for it with a limit. If
    several do, the one with the lowest id counts.
    """
    old = state.allocations.get(awaited_id)
    if old is None:
        return None
    for id_ in sorted(state.allocations_in_transit.group(old.instance)):
        one = state.allocations[id_]
        wait = one.waits_for
        if wait and wait.alloc_id == awaited_id and wait.limit is not None:
            since_ns = state.in_present(one.modify_time, now_ns)
            return since_ns + wait.limit if wait.limit else 0
    return None


@decides(StartAllocation)
def decide_start_allocation(
    state: State, command: StartAllocation, index: int
) -> list[Event] | Refused:
    """Let a waiting allocation start now, by setting the limit of its wait to 0.

    Refused if the allocation does not exist; nothing changes if it does not wait. The awaited
    allocation gets a new index too, since that is the one Nomad's agent watches.
    """
    one = state.allocations.get(command.id)
    if one is None:
        return Refused(RefusalCode.NOT_FOUND, ALLOCATION_NOT_FOUND)
    wait = one.waits_for
    if not wait:
        return []
    freed = replace(
        one,
        waits_for=replace(wait, limit=0),
        modify_index=index,
        modify_time=command.at_ns,
    )
    events: list[Event] = [AllocationUpdated(freed)]
    if awaited := state.allocations.get(wait.alloc_id):
        events.append(AllocationUpdated(replace(awaited, modify_index=index)))
    return events
