"""Plans node drains: which allocations to migrate now, and which drains are complete.

A pass covers all draining nodes, because a group's `migrate` limit counts across nodes. Its
commands are safe to apply late or twice: the state machine checks them again. `drain_progress`
explains why a drain is waiting.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, filterfalse, islice
from typing import Final, NamedTuple, override

from sortedcontainers import SortedKeyList

from nodestate.fsm.allocations import (
    deadline_ns,
    is_expendable,
    is_forced,
    move_limit,
    within_limit,
)
from nodestate.fsm.drains import drain_end, is_unmarked, work_to_drain
from nodestate.fsm.handovers import is_relieved
from nodestate.fsm.state import ALLOCATIONS, NODES, State
from nodestate.fsm.tables import Change
from nodestate.model.allocation import (
    Allocation,
    AllocMetric,
    DesiredTransition,
    Health,
    present_health,
)
from nodestate.model.command import (
    SERVER,
    CompletedDrain,
    CompleteDrains,
    MarkAllocations,
)
from nodestate.model.job import Job, JobKey, TaskGroup
from nodestate.model.node import Node, NodeKey
from nodestate.model.steps import STEP_RECORDS, Steps, filtered, ordered
from nodestate.model.versions import DRAINED_FAILURES_VERSION, NEEDED_ROOM_VERSION
from nodestate.planning.fleet import FleetCache
from nodestate.planning.guard import UNGUARDED, Guard, of_job, of_node
from nodestate.planning.observers import StateObserver
from nodestate.planning.receivers import NO_DISKS, NodeDisks, Receivers
from nodestate.planning.reconciled import BY_CREATION

DRAINS_PER_COMMAND_MAX: Final = 512
MARKS_PER_COMMAND_MAX: Final = 256

GroupKey = tuple[JobKey, str]


class DrainPlan(NamedTuple):
    """The result of one pass over the draining nodes: allocations to mark, and drains to complete.

    `forced_ids` and `system_ids` are marked to migrate regardless of `migrate` limits, and
    `paced_ids` within those limits. An allocation among them that only runs until its replacement
    is healthy (`is_outgoing`) is stopped instead. `holder_ids` are paced too, and their mark has
    `needs_room`: room may be taken before the plan. `completions` are applied after the marks.
    `next_deadline_ns` is the earliest deadline of the remaining drains. `awaited_ids` have disks
    that a drain waits for. Of those, `held_ids` run on because their disks cannot follow;
    `without_room` has the reasons of those that lack only room. `overdue_ids` have failed, and are
    rescheduled at once, so that a copy begins.
    """

    forced_ids: tuple[str, ...] = ()
    paced_ids: tuple[str, ...] = ()
    system_ids: tuple[str, ...] = ()
    completions: tuple[CompletedDrain, ...] = ()
    next_deadline_ns: int | None = None
    awaited_ids: frozenset[str] = frozenset()
    held_ids: frozenset[str] = frozenset()
    without_room: Mapping[str, AllocMetric] = frozendict()
    overdue_ids: tuple[str, ...] = ()
    holder_ids: tuple[str, ...] = ()

    @property
    def is_empty(self) -> bool:
        paced = self.paced_ids or self.holder_ids
        others = self.forced_ids or self.system_ids or self.overdue_ids
        return not (paced or others or self.completions)


def plan_drains(
    state: State,
    now_ns: int,
    waiting: WaitingDrains | None = None,
    guard: Guard = UNGUARDED,
    fleet: FleetCache | None = None,
) -> Steps[DrainPlan]:
    """Return what to do about drains now; with the cache `waiting`, unchanged nodes are skipped.

    `drain_end` says when a drain waits no longer. Its system allocations are then marked, and the
    next pass completes the drain. At the deadline, one plan both marks everything and completes
    the drain; otherwise quick agents would hide that the drain was forced. A drain is not
    completed while `guard` skips a job that has work on the node. Before its deadline, a drain
    also waits while a `migrate` disk on the node is yet to be copied (`NodeDisks`).
    """
    if waiting is None:
        waiting = WaitingDrains()
        keys = list(state.draining_keys)
    else:
        keys = waiting.to_survey(state, now_ns)
    survey = _Survey(now_ns, guard)
    receivers = Receivers(state, fleet or FleetCache())
    awaited_ids: set[str] = set()
    held_ids: set[str] = set()
    without_room: dict[str, AllocMetric] = {}
    overdue: list[str] = []
    paced: list[str] = []
    for key in (yield from ordered(keys, str)):
        yield
        waiting.remove(key)
        if guard.skips(of_node(key)):
            continue
        with guard.around(of_node(key)):
            disks = yield from receivers.judge(key)
            node = state.node(key)
            if node is None or node.drain_strategy is None:
                continue
            allocations = work_to_drain(state, key)
            if survey.take(key, node, allocations, disks):
                waiting.add(key, deadline_ns(node.drain_strategy), allocations, disks)
                awaited_ids.update(one.holder.id for one in disks.awaited)
                # If a disk is no longer awaited, its holder is marked again, and so stops.
                paced += (
                    x.id
                    for x in allocations
                    if x.needs_room and x.id not in awaited_ids
                    if not guard.skips(of_job(x.job_key))
                )
                held_ids |= disks.held_ids
                without_room.update(disks.without_room)
                if state.version >= DRAINED_FAILURES_VERSION:
                    overdue += disks.overdue_ids
    outgoing = list(chain.from_iterable(waiting.outgoing.values()))
    relieved = yield from filtered(
        lambda one: is_relieved(state, one) and not guard.skips(of_job(one.job_key)),
        outgoing,
    )
    paced += sorted(one.id for one in relieved)
    for job_key in sorted({job_key for job_key, _ in waiting.queues}):
        job = state.job(job_key)
        if job is not None and not guard.skips(of_job(job_key)):
            with guard.around(of_job(job_key)):
                paced += yield from _movable_ids(state, job, waiting)
    holder_ids = awaited_ids if state.version >= NEEDED_ROOM_VERSION else set[str]()
    return DrainPlan(
        forced_ids=tuple(survey.forced_ids),
        paced_ids=tuple(id_ for id_ in paced if id_ not in holder_ids),
        holder_ids=tuple(id_ for id_ in paced if id_ in holder_ids),
        system_ids=tuple(survey.system_ids),
        completions=tuple(survey.completions),
        next_deadline_ns=min(waiting.deadlines.values(), default=None),
        awaited_ids=frozenset(awaited_ids),
        held_ids=frozenset(held_ids),
        without_room=without_room,
        overdue_ids=tuple(overdue),
    )


def _movable_ids(state: State, job: Job, waiting: WaitingDrains) -> Steps[list[str]]:
    ids: list[str] = []
    for group in job.task_groups:
        queue = waiting.queues.get((job.key, group.name))
        if queue is not None:
            yield
            for part in in_batches(queue.movable(state, job, group), STEP_RECORDS):
                ids += (one.id for one in part)
                yield
    return ids


def drain_commands(
    plan: DrainPlan, now_ns: int, new_seed: Callable[[], bytes], size_max: int = 0
) -> Iterator[MarkAllocations | CompleteDrains]:
    """Yield the commands that carry the plan out, in the order they are to be applied.

    `size_max`, unless 0, overrides the limits on marks and drains per command.
    """
    move = DesiredTransition(migrate=True)
    for ids, is_paced, transition in (
        (plan.forced_ids, False, move),
        (plan.paced_ids, True, move),
        (plan.holder_ids, True, DesiredTransition(migrate=True, needs_room=True)),
        (plan.system_ids, False, move),
        (plan.overdue_ids, False, DesiredTransition(force_reschedule=True)),
    ):
        for batch in in_batches(ids, size_max or MARKS_PER_COMMAND_MAX):
            yield MarkAllocations(
                at_ns=now_ns,
                asked_by=SERVER,
                ids=batch,
                seed=new_seed(),
                transition=transition,
                is_drain=True,
                is_paced=is_paced,
            )
    for drains in in_batches(plan.completions, size_max or DRAINS_PER_COMMAND_MAX):
        yield CompleteDrains(at_ns=now_ns, asked_by=SERVER, drains=drains)


def in_batches[T](items: Iterable[T], size_max: int) -> Iterator[tuple[T, ...]]:
    rest = iter(items)
    while batch := tuple(islice(rest, size_max)):
        yield batch


class _Survey:
    """Sorts the draining nodes into complete, forced and waiting ones."""

    def __init__(self, now_ns: int, guard: Guard) -> None:
        self._now_ns = now_ns
        self._guard = guard
        self.forced_ids: list[str] = []
        self.system_ids: list[str] = []
        self.completions: list[CompletedDrain] = []

    def take(
        self, key: NodeKey, node: Node, allocations: list[Allocation], disks: NodeDisks
    ) -> bool:
        """Classify a draining node, and return whether its drain has to wait.

        The caller then queues the node's allocations, to move within their `migrate` limits.
        """
        strategy = node.drain_strategy
        assert strategy is not None
        end = drain_end(strategy, allocations, self._now_ns)
        # System jobs wait for the disks too: one may carry the node's network.
        awaits_disks = bool(disks.awaited)
        if end is None or (awaits_disks and not is_forced(strategy, self._now_ns)):
            return True
        skips = self._guard.skips
        ids = [one.id for one in end.to_mark if not skips(of_job(one.job_key))]
        if end.is_forced:
            self.forced_ids += ids
            is_over = len(ids) == len(end.to_mark)
        else:
            self.system_ids += ids
            is_over = not end.to_mark
        if is_over:
            is_cut_short = end.is_forced or awaits_disks
            self.completions.append(
                CompletedDrain(key, node.modify_index, deadline_reached=is_cut_short)
            )
        return False


def is_paced_work(allocation: Allocation) -> bool:
    return not allocation.job_type.is_daemon and is_unmarked(allocation)


class MoveQueue:
    """The allocations of one group that wait to migrate, within the group's `migrate` limit.

    Allocations with failing checks go first, and otherwise the oldest.
    """

    def __init__(self) -> None:
        self._all = SortedKeyList(
            key=lambda one: (
                present_health(one) is not Health.FAILING,
                BY_CREATION(one),
            )
        )
        self._expendable = SortedKeyList(key=BY_CREATION)

    def __bool__(self) -> bool:
        return bool(self._all)

    def add(self, allocation: Allocation) -> None:
        if is_expendable(allocation):
            self._expendable.add(allocation)
        self._all.add(allocation)

    def remove(self, allocation: Allocation) -> None:
        self._all.remove(allocation)
        self._expendable.discard(allocation)

    def movable(self, state: State, job: Job, group: TaskGroup) -> Iterator[Allocation]:
        """Return the queued allocations that may migrate now."""
        limit = move_limit(state, job, group)
        if not limit.frees_expendable:
            return within_limit(state, limit, self._all)
        others = filterfalse(is_expendable, self._all)
        return chain(self._expendable, within_limit(state, limit, others))


class WaitingDrains(StateObserver):
    """Caches, between the drainer's passes, the draining nodes that wait for their allocations.

    `queues` has the allocations that wait to migrate, by group. `deadlines` has the deadline of
    each such node that has one. `outgoing` has, by node, the allocations that keep running until
    their replacements are healthy.

    A node with a `migrate` disk is examined in every pass: whether the disk can leave, or has
    arrived, depends on other nodes and their allocations.
    """

    @override
    def _forget(self) -> None:
        self.queues: dict[GroupKey, MoveQueue] = {}
        self.deadlines: dict[NodeKey, int] = {}
        self.outgoing: dict[NodeKey, list[Allocation]] = {}
        self._queued: dict[NodeKey, list[Allocation]] = {}
        self._changed_keys: set[NodeKey] = set()

    @override
    def _note(self, state: State, change: Change) -> None:
        if change.table == ALLOCATIONS:
            key = (change.after or change.before).node_key
        elif change.table == NODES:
            key = change.key
        else:
            return
        if key in self._queued:
            self._changed_keys.add(key)

    def to_survey(self, state: State, now_ns: int) -> list[NodeKey]:
        """Return the nodes that this pass must examine; call `remove` before examining each.

        These are the cached nodes that have changed or reached their deadline, and the draining
        nodes that are not in the cache.
        """
        self.follow(state)
        keys = self._changed_keys | (state.draining_keys.keys() - self._queued.keys())
        if min(self.deadlines.values(), default=now_ns + 1) <= now_ns:
            keys.update(key for key, due in self.deadlines.items() if due <= now_ns)
        return list(keys)

    def add(
        self,
        key: NodeKey,
        deadline: int | None,
        found: list[Allocation],
        disks: NodeDisks = NO_DISKS,
    ) -> None:
        """Cache a waiting node and its allocations; after an exception, none of that is cached."""
        queued = self._queued[key] = []
        try:
            for one in filter(is_paced_work, found):
                if one.id in disks.held_ids:
                    continue
                group_key = one.job_key, one.task_group
                queue = self.queues.get(group_key) or MoveQueue()
                queue.add(one)
                self.queues[group_key] = queue
                queued.append(one)
        except Exception:
            self.remove(key)
            raise
        if disks.ways or any(one.needs_room for one in found):
            self._changed_keys.add(key)
        if deadline is not None:
            self.deadlines[key] = deadline
        if outgoing := [one for one in found if one.is_outgoing]:
            self.outgoing[key] = outgoing

    def remove(self, key: NodeKey) -> None:
        self._changed_keys.discard(key)
        self.deadlines.pop(key, None)
        self.outgoing.pop(key, None)
        for one in self._queued.pop(key, ()):
            queue = self.queues[one.job_key, one.task_group]
            queue.remove(one)
            if not queue:
                del self.queues[one.job_key, one.task_group]
