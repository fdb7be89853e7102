"""Explains a node's drain: which allocations move, which wait, and why. `drains` plans it."""

from collections.abc import Iterator
from enum import StrEnum
from itertools import chain
from typing import NamedTuple

from nodestate.fsm.allocations import (
    deadline_ns,
    is_unfinished,
    settled_count,
)
from nodestate.fsm.availability import is_available
from nodestate.fsm.drains import is_unmarked
from nodestate.fsm.shutdowns import stays
from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation
from nodestate.model.job import Job, JobKey, JobType, TaskGroup
from nodestate.model.node import DrainStrategy, NodeKey
from nodestate.planning.drains import GroupKey, MoveQueue, is_paced_work
from nodestate.planning.headroom import groups_without_room
from nodestate.planning.moves import Lack, Missing, awaited_copies, disk_lacks
from nodestate.planning.receivers import NO_DISKS, NodeDisks
from nodestate.planning.reconciled import in_order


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
        is_held_up=is_held_up or bool(awaited),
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
        stay = [one.id for one in allocations if self._waits(one)]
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
                if not one.is_client_terminal and not self._waits(one)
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

    def _waits(self, one: Allocation) -> bool:
        return is_unmarked(one) or (one.needs_room and one.id in self.held_ids)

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
        queue = MoveQueue()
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
            and is_paced_work(one)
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
