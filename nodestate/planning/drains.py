"""Plans node drains: which allocations to migrate now, and which drains are complete.

A pass covers all draining nodes, because a group's `migrate` limit counts across nodes. Its
commands are safe to apply late or twice: the state machine checks them again. `view_drain` explains
why a drain is waiting.
"""

from collections.abc import Callable, Iterable, Iterator
from enum import StrEnum
from itertools import chain, filterfalse, islice
from typing import Final, NamedTuple, override

from sortedcontainers import SortedKeyList

from nodestate.fsm.allocations import (
    deadline_ns,
    is_expendable,
    is_forced,
    is_unfinished,
    move_limit,
    settled_count,
    within_limit,
)
from nodestate.fsm.availability import is_available
from nodestate.fsm.drains import drain_end, is_unmarked, work_to_drain
from nodestate.fsm.handovers import is_relieved
from nodestate.fsm.shutdowns import stays
from nodestate.fsm.state import ALLOCATIONS, NODES, State
from nodestate.fsm.tables import Change
from nodestate.model.allocation import Allocation, Health, present_health
from nodestate.model.command import (
    SERVER,
    CompletedDrain,
    CompleteDrains,
    MarkAllocations,
)
from nodestate.model.job import Job, JobKey, JobType, TaskGroup
from nodestate.model.node import DrainStrategy, Node, NodeKey
from nodestate.model.steps import STEP_RECORDS, Steps, filtered, ordered
from nodestate.planning.fleet import FleetCache
from nodestate.planning.guard import UNGUARDED, Guard, of_job, of_node
from nodestate.planning.moves import (
    Lack,
    Missing,
    awaited_copies,
    disk_lacks,
    groups_without_room,
)
from nodestate.planning.observers import StateObserver
from nodestate.planning.receivers import NO_DISKS, NodeDisks, Receivers
from nodestate.planning.reconciled import BY_CREATION, in_order

DRAINS_PER_COMMAND_MAX: Final = 512
MARKS_PER_COMMAND_MAX: Final = 256

GroupKey = tuple[JobKey, str]


class DrainPlan(NamedTuple):
    """The result of one pass over the draining nodes: allocations to mark, and drains to complete.

    `forced_ids` and `system_ids` are marked to migrate regardless of `migrate` limits, and
    `paced_ids` within those limits. An allocation among them that only runs until its replacement
    is healthy (`is_outgoing`) is stopped instead. `completions` are applied after the marks.
    `next_deadline_ns` is the earliest deadline of the remaining drains. `awaited_ids` have disks
    that a drain waits for. Of those, `held_ids` run on because their disks cannot follow.
    """

    forced_ids: tuple[str, ...] = ()
    paced_ids: tuple[str, ...] = ()
    system_ids: tuple[str, ...] = ()
    completions: tuple[CompletedDrain, ...] = ()
    next_deadline_ns: int | None = None
    awaited_ids: frozenset[str] = frozenset()
    held_ids: frozenset[str] = frozenset()

    @property
    def is_empty(self) -> bool:
        return not (
            self.forced_ids or self.paced_ids or self.system_ids or self.completions
        )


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
    completed while `guard` skips a job that has work on the node. Nor is it, before its deadline,
    while a `migrate` disk on the node is yet to be copied (`NodeDisks`).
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
                held_ids |= disks.held_ids
    outgoing = list(chain.from_iterable(waiting.outgoing.values()))
    relieved = yield from filtered(
        lambda one: is_relieved(state, one) and not guard.skips(of_job(one.job_key)),
        outgoing,
    )
    paced = sorted(one.id for one in relieved)
    for job_key in sorted({job_key for job_key, _ in waiting.queues}):
        job = state.job(job_key)
        if job is not None and not guard.skips(of_job(job_key)):
            with guard.around(of_job(job_key)):
                paced += yield from _movable_ids(state, job, waiting)
    return DrainPlan(
        forced_ids=tuple(survey.forced_ids),
        paced_ids=tuple(paced),
        system_ids=tuple(survey.system_ids),
        completions=tuple(survey.completions),
        next_deadline_ns=min(waiting.deadlines.values(), default=None),
        awaited_ids=frozenset(awaited_ids),
        held_ids=frozenset(held_ids),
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
    for ids, is_paced in (
        (plan.forced_ids, False),
        (plan.paced_ids, True),
        (plan.system_ids, False),
    ):
        for batch in in_batches(ids, size_max or MARKS_PER_COMMAND_MAX):
            yield MarkAllocations(
                at_ns=now_ns,
                asked_by=SERVER,
                ids=batch,
                seed=new_seed(),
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
        if end is None:
            return True
        skips = self._guard.skips
        ids = [one.id for one in end.to_mark if not skips(of_job(one.job_key))]
        if end.is_forced:
            self.forced_ids += ids
            is_over = len(ids) == len(end.to_mark)
        else:
            self.system_ids += ids
            is_over = not end.to_mark
        awaits_disks = bool(disks.awaited)
        if awaits_disks and not is_forced(strategy, self._now_ns):
            return True
        if is_over:
            is_cut_short = end.is_forced or awaits_disks
            self.completions.append(
                CompletedDrain(key, node.modify_index, deadline_reached=is_cut_short)
            )
        return False


def _is_paced(allocation: Allocation) -> bool:
    return not allocation.job_type.is_daemon and is_unmarked(allocation)


class _Queue:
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
        self.queues: dict[GroupKey, _Queue] = {}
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
            for one in filter(_is_paced, found):
                if one.id in disks.held_ids:
                    continue
                group_key = one.job_key, one.task_group
                queue = self.queues.get(group_key) or _Queue()
                queue.add(one)
                self.queues[group_key] = queue
                queued.append(one)
        except Exception:
            self.remove(key)
            raise
        if disks.ways:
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


# Why a drain takes so long


class Waits(StrEnum):
    """Why a group's remaining allocations are not migrating yet."""

    NOTHING = ""
    MAX_PARALLEL = "max_parallel"
    HEALTH = "health"
    ROOM = "room"
    FINISH = "finish"
    LAST = "last"
    DEADLINE = "deadline"
    IGNORED = "ignored"
    RECEIVER = "receiver"
    DISK = "disk"


class DrainingGroup(NamedTuple):
    """The progress of one group on a draining node; ids are listed oldest first.

    `moving_ids` are migrating or stopping, `next_ids` would be marked to migrate now, and
    `waiting_ids` wait for the reason in `waits`. `finished_count` allocations have ended on this
    node. `wanted_count`, `max_parallel` and `settled_count` (running, with known health) cover the
    whole group. `outgoing` describes the moving allocations that still wait for their replacements
    to become healthy. With `Waits.DISK`, `waiting_ids` have ended, and wait for their disks' copies.
    """

    job_key: JobKey
    task_group: str
    job_type: JobType
    moving_ids: tuple[str, ...]
    next_ids: tuple[str, ...]
    waiting_ids: tuple[str, ...]
    waits: Waits
    wanted_count: int
    max_parallel: int
    settled_count: int
    finished_count: int
    outgoing: tuple[Missing, ...] = ()


class DrainProgress(NamedTuple):
    """The progress of a node's current or proposed drain, by group.

    `deadline_ns` is 0 if the drain is forced, and `None` if it has no deadline. `disks` says what
    each `migrate` disk on the node lacks, and `awaits_disks` whether one of them holds the drain up.
    """

    is_draining: bool
    deadline_ns: int | None
    ignore_system_jobs: bool
    groups: tuple[DrainingGroup, ...]
    disks: tuple[Missing, ...] = ()
    awaits_disks: bool = False

    @property
    def is_done(self) -> bool:
        """Say whether nothing holds the drain up."""
        return not self.awaits_disks and not any(
            group.moving_ids or group.next_ids or group.waiting_ids
            for group in self.groups
            if not (group.job_type.is_daemon or group.waits is Waits.IGNORED)
        )

    def is_handing_over(self, *, is_for_good: bool) -> bool:
        """Say whether an agent that shuts down should stay for a disk that is to be copied.

        A node that goes for good stays for as long as its drain waits for a disk, even without room.
        """
        if is_for_good and self.is_draining and self.awaits_disks:
            return True
        passing = (Lack.SCHEDULER, Lack.START, Lack.FAILED)
        return any(one.lack in passing for one in self.disks)

    @property
    def advancing(self) -> list[DrainingGroup]:
        """Return the groups that can leave the node by the deadline, if they find room."""
        passing = (Waits.MAX_PARALLEL, Waits.HEALTH, Waits.FINISH)
        lasting = (Lack.ROOM, Lack.UNHEALTHY, Lack.GIVEN_UP)
        return [
            one
            for one in self.groups
            if len(one.moving_ids) > sum(copy.lack in lasting for copy in one.outgoing)
            or (self.is_draining and one.next_ids)
            or (self.is_draining and one.waits in passing and not one.outgoing)
        ]


def view_drain(
    state: State,
    key: NodeKey,
    now_ns: int,
    asked: DrainStrategy | None = None,
    disks: NodeDisks = NO_DISKS,
) -> DrainProgress | None:
    """Return the progress of the node's drain, or a preview of the drain `asked`.

    The deadline of `asked` counts from now. Return `None` if the node is unknown, or if there is no
    drain to show. `disks` are the node's, from `Receivers`.
    """
    node = state.node(key)
    strategy = asked or (None if node is None else node.drain_strategy)
    if node is None or strategy is None:
        return None
    deadline = deadline_ns(strategy)
    if asked is not None and asked.deadline > 0:
        deadline = now_ns + asked.deadline
    groups: dict[GroupKey, list[Allocation]] = {}
    for allocation in in_order(state.allocations_on(key)):
        group_key = allocation.job_key, allocation.task_group
        groups.setdefault(group_key, []).append(allocation)
    is_held_up = any(
        is_unfinished(one) for allocations in groups.values() for one in allocations
    )
    is_due = deadline is not None and now_ns >= deadline
    awaited = [] if is_due else disks.awaited
    context = _DrainContext(
        state,
        open_keys=dict.fromkeys((key, *state.draining_keys)),
        ignore_system_jobs=strategy.ignore_system_jobs,
        is_forced=is_due,
        is_held_up=is_held_up,
        now_ns=now_ns,
        held_ids=disks.held_ids,
        # A node that is not draining may be past its deadline, where nothing waits any more.
        lending_ids={one.holder.id for one in awaited if node.is_draining},
    )
    return DrainProgress(
        is_draining=node.is_draining,
        deadline_ns=deadline,
        ignore_system_jobs=strategy.ignore_system_jobs,
        groups=tuple(context.view(*one, groups[one]) for one in sorted(groups)),
        disks=disk_lacks(state, disks, now_ns),
        awaits_disks=bool(awaited),
    )


class _DrainContext(NamedTuple):
    """The facts about a drain that the views of all its groups need."""

    state: State
    open_keys: dict[NodeKey, None]
    ignore_system_jobs: bool
    is_forced: bool
    is_held_up: bool
    now_ns: int
    held_ids: frozenset[str]
    lending_ids: set[str]

    def view(
        self, job_key: JobKey, group_name: str, allocations: list[Allocation]
    ) -> DrainingGroup:
        """Return a group's progress; `allocations` are those on the node."""
        job = self.state.job(job_key)
        group = None if job is None else job.group(group_name)
        stay = [one.id for one in allocations if is_unmarked(one)]
        next_ids, waits = self._next(job, group, allocations[0].job_type, stay)
        if stays(self.state, allocations[-1]):
            next_ids, waits = (), Waits.IGNORED
        waiting = tuple(id_ for id_ in stay if id_ not in next_ids)
        if not stay:
            ended = (one.id for one in allocations if one.is_client_terminal)
            waiting = tuple(id_ for id_ in ended if id_ in self.lending_ids)
            waits = Waits.DISK
        return DrainingGroup(
            job_key=job_key,
            task_group=group_name,
            job_type=allocations[0].job_type,
            moving_ids=tuple(
                one.id
                for one in allocations
                if not one.is_client_terminal and not is_unmarked(one)
            ),
            next_ids=next_ids,
            waiting_ids=waiting,
            waits=waits if waiting else Waits.NOTHING,
            wanted_count=0 if group is None else group.count,
            max_parallel=(
                0
                if group is None or group.migrate is None
                else group.migrate.max_parallel
            ),
            settled_count=settled_count(group_name, self.state.headcount(job_key)),
            finished_count=sum(one.is_client_terminal for one in allocations),
            outgoing=awaited_copies(self.state, job, group, allocations, self.now_ns),
        )

    def _next(
        self,
        job: Job | None,
        group: TaskGroup | None,
        job_type: JobType,
        stay: list[str],
    ) -> tuple[tuple[str, ...], Waits]:
        """Return which allocation ids in `stay` would be marked now, and why the others wait."""
        if job_type.is_daemon:
            if self.ignore_system_jobs:
                return (), Waits.IGNORED
            is_held_up = self.is_held_up and not self.is_forced
            return ((), Waits.LAST) if is_held_up else (tuple(stay), Waits.NOTHING)
        if self.is_forced:
            return tuple(stay), Waits.NOTHING
        if job_type.runs_to_completion:
            return (), Waits.FINISH
        if self.held_ids.intersection(stay):
            return (), Waits.RECEIVER
        if job is None or group is None or group.migrate is None:
            return (), Waits.DEADLINE
        if not group.migrate.max_parallel:
            return (), Waits.DEADLINE
        queue = _Queue()
        for one in self._paced(job, group):
            queue.add(one)
        next_ids = tuple(
            one.id for one in queue.movable(self.state, job, group) if one.id in stay
        )
        return next_ids, self._wait_reason(job, group)

    def _paced(self, job: Job, group: TaskGroup) -> Iterator[Allocation]:
        """Yield the group's allocations that wait on any draining node."""
        state = self.state
        by_node = state.allocations_by_node
        ids = state.allocations_by_job.group(job.key)
        if state.allocations_by_job.count(job.key) > sum(
            map(by_node.count, self.open_keys)
        ):
            ids = chain.from_iterable(map(by_node.group, self.open_keys))
        return (
            one
            for one in map(state.allocations.__getitem__, ids)
            if one.node_key in self.open_keys
            and (one.job_key, one.task_group) == (job.key, group.name)
            and _is_paced(one)
        )

    def _wait_reason(self, job: Job, group: TaskGroup) -> Waits:
        """Return what keeps a group from moving more at once."""
        if group.name in groups_without_room(self.state, job.key):
            return Waits.ROOM
        is_whole = all(
            is_available(self.state, one)
            for one, _ in self.state.headcount(job.key)
            if one.task_group == group.name and is_unmarked(one)
        )
        return Waits.MAX_PARALLEL if is_whole else Waits.HEALTH
