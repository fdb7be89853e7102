"""Caches, between evaluations, which of a job's allocations the reconciler has to look at.

The reconciler decides slot by slot. A slot is an instance's number in its group or, for a job that
runs on every node, a node. A slot that needs no action is "steady", and the reconciler only counts
it; any other slot is "open". So the cost of an evaluation depends on how many allocations it
changes, not on the size of the job.

A slot that is not clearly steady is left open: that costs time, but never changes a plan.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain, filterfalse, islice
from operator import attrgetter
from typing import Final, override

from nodestate.fsm.availability import (
    is_available,
    is_canary,
    is_failed_or_judged_unhealthy,
    is_serving,
)
from nodestate.fsm.disconnects import has_ended_early
from nodestate.fsm.shutdowns import keeps_work_through_shutdown
from nodestate.fsm.state import ALLOCATIONS, JOBS, NODES, State
from nodestate.fsm.tables import Change
from nodestate.model.allocation import COMPLETE, RUNNING, Allocation
from nodestate.model.job import Job, JobKey
from nodestate.model.node import Node, NodeKey
from nodestate.model.steps import STEP_RECORDS, Steps, mapped
from nodestate.planning.fleet import is_ready
from nodestate.planning.numbers import is_leaving
from nodestate.planning.observers import StateObserver
from nodestate.planning.reconciled import Steadiness, Steady, VersionComparer
from nodestate.planning.rollouts import paced_groups
from nodestate.planning.system_reconcile import system_names

ROSTER_ALLOCATIONS_MIN: Final = 64
"""The minimum number of allocations for which a job's roster is cached. A smaller job is reconciled
from scratch."""
ROSTERS_ALLOCATIONS_MAX: Final = 200_000
"""The maximum number of allocations in all cached rosters together. The least recently used roster
is dropped first."""

_Slot = tuple[str, int] | NodeKey


class Roster:
    """Sorts a job's allocations into slots, and knows which slots need no action (are steady).

    A slot is an instance's number in its group or, for a job that runs on every node, a node. The
    roster reflects the state that `catch_up` was last given, and holds for one version of the job.
    Without a `job` there are no slots, and nothing is steady. `counts` has the number of
    non-terminal allocations by group and node.
    """

    def __init__(self, state: State, key: JobKey, job: Job | None = None) -> None:
        self.basis = basis_of(state, job)
        self.counts: dict[str, dict[NodeKey, int]] = {}
        self.outgoing: dict[str, Allocation] = {}
        self.changed_ids: set[str] = set()
        """The ids of the allocations that have changed since `begin`, or whose nodes have."""
        self.outdated: dict[str, dict[NodeKey, Allocation]] = defaultdict(dict)
        """By group and node, the old allocations on steady nodes that a deployment will replace."""
        self._job = job
        self._is_by_node = job is not None and job.type.runs_on_every_node
        self._names = sorted(system_names(job)) if job and self._is_by_node else []
        self._paced = {} if job is None else paced_groups(job, state.version)
        self._due_ids = list(state.allocations_by_job.group(key))
        self._known: dict[str, Allocation] = {}
        self._slots: dict[_Slot, tuple[str, ...]] = {}
        self._open: set[_Slot] = set()
        groups = () if job is None or self._is_by_node else job.task_groups
        self._steadiness = {group.name: bytearray(group.count) for group in groups}
        self._leaving: dict[str, set[int]] = defaultdict(set)
        """By group, the numbers of the steady instances that a drain has yet to mark."""
        self._steady_keys: set[_Slot] = set()

    @property
    def size(self) -> int:
        return len(self._known) or len(self._due_ids)

    def begin(self) -> None:
        """Hand the changes so far to the next `catch_up`; later changes wait for the next `begin`.

        Call this at the index of the state that `catch_up` will get.
        """
        self._due_ids += self.changed_ids
        self.changed_ids = set()

    def catch_up(self, state: State) -> Steps[None]:
        """Read the changed allocations from `state`, and judge their slots again.

        It is safe to abandon this between steps.
        """
        job = self._job
        versions = None if job is None else VersionComparer(job, state)
        while ids := self._due_ids[-STEP_RECORDS:]:
            slots = {self._take_in(id_, state.allocations.get(id_)) for id_ in ids}
            for slot in slots:
                if slot is not None and versions is not None:
                    self._judge(state, slot, versions)
            del self._due_ids[-STEP_RECORDS:]
            if self._due_ids:
                yield

    def _take_in(self, id_: str, after: Allocation | None) -> _Slot | None:
        """Store an allocation's new record, or forget it if `after` is `None`; return its slot."""
        before = self._known.pop(id_, None)
        either = after or before
        if either is None:
            return None
        self.outgoing.pop(id_, None)
        if after is not None:
            self._known[id_] = after
            if after.is_outgoing:
                self.outgoing[id_] = after
        if change := _is_live(after) - _is_live(before):
            counts = self.counts.setdefault(either.task_group, {})
            if count := counts.pop(either.node_key, 0) + change:
                counts[either.node_key] = count
        if self._job is None:
            return None
        slot = (
            either.node_key if self._is_by_node else (either.task_group, either.index)
        )
        if after is None:
            self._slots[slot] = tuple(one for one in self._slots[slot] if one != id_)
        elif before is None:
            self._slots[slot] = (*self._slots.get(slot, ()), id_)
        return slot

    def _judge(self, state: State, slot: _Slot, versions: VersionComparer) -> None:
        members = self._members(slot)
        if isinstance(slot, tuple):
            is_steady = self._judge_instance(state, slot, members, versions)
        else:
            is_steady = bool(members) and self._is_served(state, members, versions)
            self._steady_keys.discard(slot)
            for waiting in self.outdated.values():
                waiting.pop(slot, None)
            if is_steady:
                self._steady_keys.add(slot)
                for one in filterfalse(versions.is_current, filter(_is_live, members)):
                    self.outdated[one.task_group][slot] = one
        if members and not is_steady:
            self._open.add(slot)
        else:
            self._open.discard(slot)
        if not members:
            del self._slots[slot]

    def _members(self, slot: _Slot) -> list[Allocation]:
        return [self._known[id_] for id_ in self._slots[slot]]

    def _judge_instance(
        self,
        state: State,
        slot: tuple[str, int],
        members: list[Allocation],
        versions: VersionComparer,
    ) -> bool:
        group_name, number = slot
        standing = [one for one in members if not _is_spent(state, one)]
        numbers = self._steadiness.get(group_name, bytearray())
        if not 0 <= number < len(numbers):
            # A slot beyond the group's count stays open if it has an allocation of the current
            # version: whether that version has ever run decides whether a deployment is created. An
            # instance that has outlasted a scale-down may also still need its successor.
            return not standing and not any(
                versions.is_current(one) or one.is_unreplaced for one in members
            )
        found = Steadiness.OPEN
        if len(standing) == 1 and _is_instance(standing[0]):
            if versions.is_current(standing[0]):
                if len(members) == 1 or not _has_to_join(state, standing[0], members):
                    found = _steadiness_of(state, standing[0])
            elif (
                group_name in self._paced
                and versions.is_of_job(standing[0])  # a purged job's work may all stop
                and is_available(state, standing[0])
                and versions.needs_replacement(standing[0])
                and not any(map(versions.is_current, members))
            ):
                found = Steadiness.OUTDATED
        numbers[number] = found
        if found is not Steadiness.OPEN and is_leaving(state, standing[0]):
            self._leaving[group_name].add(number)
        else:
            self._leaving[group_name].discard(number)
        return found is not Steadiness.OPEN

    def _is_served(
        self, state: State, members: list[Allocation], versions: VersionComparer
    ) -> bool:
        """Say whether a node's slot is steady, for a job that runs on every node.

        It is steady if the node runs what the job wants there, or if the node's old allocations
        only wait for the deployment to replace them.
        """
        job, node = self._job, state.node(members[0].node_key)
        assert job is not None
        if node is None or node.is_silent:
            return all(one.is_client_terminal for one in members)
        live = [one for one in members if not one.is_terminal]
        if not (is_ready(node) and job.is_for(node)):
            return not live
        if any(one.is_unknown or one.is_migrating for one in live):
            return False
        return sorted(one.name for one in live) == self._names and all(
            one.task_group in self._paced
            and runs_well(state, one)
            and versions.needs_replacement(one)
            for one in filterfalse(versions.is_current, live)
        )

    def unserved(self, ready_keys: Sequence[NodeKey]) -> list[NodeKey]:
        """Return the nodes that may lack an allocation of a job that runs on every node."""
        return list(filterfalse(self._steady_keys.__contains__, ready_keys))

    def to_reconcile(self) -> Steps[tuple[list[Allocation], dict[str, Steady]]]:
        """Return the allocations that the reconciler must see, and each group's steady instances.

        The allocations are those of the open slots, and of the steady slots that the reconciler may
        pick. It may pick the next instances of a rolling update. If the group has too many
        instances, it may also pick the highest numbers, both among the instances that a drain will
        move and among the others.
        """
        if self._job is None:
            return list(self._known.values()), {}
        allocations = yield from self._allocations_in(list(self._open))
        open_counts = Counter(
            (yield from mapped(attrgetter("task_group"), allocations))
        )
        steady: dict[str, Steady] = {}
        for name, kept in self._steadiness.items():
            numbers = kept.copy()
            excess = max(0, open_counts[name] - numbers.count(Steadiness.OPEN))
            leaving = sorted(self._leaving[name], reverse=True)[:excess]
            for number in leaving:
                numbers[number] = Steadiness.OPEN
            picks = [
                islice(_take(numbers, one, is_highest_first=True), excess)
                for one in Steadiness
                if excess and one is not Steadiness.OPEN
            ]
            if (update := self._paced.get(name)) is not None:
                count = min(max(update.max_parallel, update.canary), len(numbers))
                picks.append(islice(_take(numbers, Steadiness.OUTDATED), count))
            slots = ((name, number) for number in chain(leaving, *picks))
            while part := list(islice(slots, STEP_RECORDS)):
                allocations += yield from self._allocations_in(part)
                yield
            steady[name] = Steady(bytes(numbers))
        return allocations, steady

    def _allocations_in(self, slots: Sequence[_Slot]) -> Steps[list[Allocation]]:
        found: list[Allocation] = []
        for start in range(0, len(slots), STEP_RECORDS):
            if start:
                yield
            for slot in slots[start : start + STEP_RECORDS]:
                found += self._members(slot)
        return found


def runs_well(state: State, system: Allocation) -> bool:
    """Say whether a system job's allocation serves.

    Outside a deployment nobody judges its health, so running is enough.
    """
    if system.deployment_id:
        return is_serving(state, system)
    return system.client_status == RUNNING


def basis_of(state: State, job: Job | None) -> tuple[int, ...]:
    """Return a key that changes whenever the job's version or the state's version does."""
    if job is None:
        return ()
    return job.create_index, job.version, job.job_modify_index, job.stop, state.version


def _take(
    numbers: bytearray, kind: Steadiness, *, is_highest_first: bool = False
) -> Iterator[int]:
    """Yield the instance numbers whose steadiness is `kind`, and set each of them to `OPEN`."""
    number = len(numbers) if is_highest_first else 0
    while True:
        if is_highest_first:
            number = numbers.rfind(kind, 0, number)
        else:
            number = numbers.find(kind, number)
        if number < 0:
            return
        numbers[number] = Steadiness.OPEN
        yield number


def _is_live(allocation: Allocation | None) -> bool:
    return allocation is not None and not allocation.is_terminal


def _is_gone(state: State, allocation: Allocation) -> bool:
    node = state.node(allocation.node_key)
    return node is None or node.is_silent


def _is_spent(state: State, allocation: Allocation) -> bool:
    """Say whether the allocation is only history, which matters only to a slot with no instance."""
    if not allocation.is_terminal or is_canary(allocation):
        return False
    if allocation.is_stopping:
        return not _is_gone(state, allocation)
    return allocation.is_server_terminal or bool(allocation.next_allocation)


def _is_instance(allocation: Allocation) -> bool:
    return not (
        allocation.is_server_terminal
        or allocation.next_allocation
        or is_canary(allocation)
        or allocation.job_type.runs_on_every_node
    )


def _has_to_join(state: State, one: Allocation, members: list[Allocation]) -> bool:
    """Say whether another allocation of the slot is in an active deployment that lacks `one`."""
    ids = {other.deployment_id for other in members} - {one.deployment_id}
    return any(
        state.deployments[id_].is_active for id_ in ids & state.deployments.keys()
    )


def _steadiness_of(state: State, current: Allocation) -> Steadiness:
    if current.client_status == COMPLETE:
        is_early = has_ended_early(current, state.job_of(current))
        return Steadiness.OPEN if is_early else Steadiness.FINISHED
    if is_available(state, current) and current.is_healthy:
        return Steadiness.AVAILABLE
    needs_look = (
        current.is_terminal
        or current.is_unknown
        or current.is_migrating
        or is_failed_or_judged_unhealthy(current)
        or current.is_healthy  # judged healthy once, but not available now
        or _is_gone(state, current)
    )
    return Steadiness.OPEN if needs_look else Steadiness.STARTING


def _facts_of(node: Node | None) -> object:
    """Return all that a roster reads of a node."""
    return node and (
        node.status,
        is_ready(node),
        node.is_draining,
        keeps_work_through_shutdown(node),
        node.is_unreachable,
        node.datacenter,
        node.node_pool,
    )


class Rosters(StateObserver):
    """One scheduler's cache of the rosters of large jobs; it tells them of changes to the state."""

    @override
    def _forget(self) -> None:
        self._kept: dict[JobKey, Roster] = {}

    def take(self, state: State, key: JobKey) -> Roster:
        """Return the job's roster, for one plan on the state as it is now.

        Only one plan may use the rosters at a time.
        """
        job, count = state.job(key), state.allocations_by_job.count(key)
        if job is None or job.stop or count < ROSTER_ALLOCATIONS_MIN:
            self._kept.pop(key, None)
            return Roster(state, key)
        self.follow(state)
        roster = self._kept.pop(key, None)
        if roster is None or roster.basis != basis_of(state, job):
            roster = Roster(state, key, job)
        count += sum(one.size for one in self._kept.values())
        while self._kept and count > ROSTERS_ALLOCATIONS_MAX:
            count -= self._kept.pop(next(iter(self._kept))).size
        self._kept[key] = roster
        roster.begin()
        return roster

    @override
    def _note(self, state: State, change: Change) -> None:
        if not self._kept:
            return
        table, key, before, after = change
        if table == ALLOCATIONS:
            self._touch(after or before)
        elif table == NODES and _facts_of(before) != _facts_of(after):
            for allocation in state.allocations_on(key):
                self._touch(allocation)
        elif table == JOBS and after is None:
            self._kept.pop(key, None)

    def _touch(self, allocation: Allocation) -> None:
        roster = self._kept.get(allocation.job_key)
        if roster is not None:
            roster.changed_ids.add(allocation.id)
