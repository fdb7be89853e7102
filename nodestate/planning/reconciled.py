"""The reconciler's input and result, and the functions that the reconcilers of all jobs share.

The reconciler compares a job with its allocations, and returns stops, updates and placements.
"""

import itertools
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from operator import attrgetter
from typing import Final, NamedTuple

from nodestate.fsm.availability import is_canary
from nodestate.fsm.disconnects import (
    disconnect_of,
    has_ended_early,
    is_in_doubt,
    is_left_to_doubt,
    stopped_by_agent_at_ns,
)
from nodestate.fsm.nodes import HEARTBEAT_MISSED
from nodestate.fsm.shutdowns import WorkView, keeps_work_through_shutdown, stays
from nodestate.fsm.state import State
from nodestate.model.allocation import (
    Allocation,
    StopReason,
    has_timed_out,
)
from nodestate.model.encoding import TIME_NS_MAX
from nodestate.model.evaluation import Evaluation, Stop
from nodestate.model.job import Job, JobType, JobVersionKey, TaskGroup
from nodestate.model.node import NodeKey
from nodestate.model.order import CREATED
from nodestate.model.start_first import is_exclusive, starts_first
from nodestate.model.steps import STEP_RECORDS, Steps, filtered, mapped, ordered
from nodestate.planning.disconnects import Absence, absence_of
from nodestate.planning.updates import is_destructive

WINDOW_NS: Final = 5_000_000_000
"""Reschedules that are due within this window share a follow-up evaluation."""


class Steadiness(IntEnum):
    """Whether an instance is steady, so that the reconciler can skip it, and if so in which state.

    `roster` has the conditions for each state.
    """

    OPEN = 0
    """The reconciler must examine the instance, or no instance has this number."""
    AVAILABLE = 1
    STARTING = 2
    FINISHED = 3
    OUTDATED = 4
    """The instance is available, and a rolling update will not replace it soon."""


class Steady(NamedTuple):
    """A group's steady instances, which need no action, so that the reconciler only counts them.

    `numbers` has one byte, a `Steadiness`, for each instance number.
    """

    numbers: bytes = b""

    @property
    def total(self) -> int:
        return len(self.numbers) - self.numbers.count(Steadiness.OPEN)

    @property
    def current_count(self) -> int:
        return self.total - self.numbers.count(Steadiness.OUTDATED)

    def other_numbers(self) -> Iterator[int]:
        """Yield each number that no steady instance has, in ascending order, for ever."""
        number = -1
        while (number := self.numbers.find(Steadiness.OPEN, number + 1)) >= 0:
            yield number
        yield from itertools.count(len(self.numbers))


class Moment(NamedTuple):
    """When a record was written. A restore may give many records one index, so the time counts too."""

    entry_index: int
    at_ns: int


STILL_RUNS: Final = Moment(sys.maxsize, TIME_NS_MAX)


class ReconcilerInput(NamedTuple):
    """The reconciler's input: an evaluation, its job, and the job's allocations of all versions.

    `job` is `None` once it is purged. `allocations` come in any order, and leave out the `steady`
    instances, which need no action. `reschedule_blocked_ids` are failed allocations that their
    deployment keeps from being rescheduled. `joining_ids` are allocations that need an in-place
    update even if they run the current version, to join their instance's deployment.
    """

    evaluation: Evaluation
    job: Job | None
    allocations: Sequence[Allocation]
    view: State
    now_ns: int
    reschedule_blocked_ids: frozenset[str] = frozenset()
    joining_ids: frozenset[str] = frozenset()
    steady: Mapping[str, Steady] = frozendict()

    def steady_in(self, group: TaskGroup) -> Steady:
        return self.steady.get(group.name) or Steady()

    def is_gone(self, one: Allocation) -> bool:
        """Say whether the allocation's node is down, disconnected or purged.

        The answer is false while the leader suspects the network, and waits for the allocation.
        """
        node = self.view.node(one.node_key)
        return node is None or (node.is_silent and not is_in_doubt(self.view, one))

    def is_replaced_in_doubt(self, unknown: Allocation) -> bool:
        """Say whether an unknown allocation is replaced even while the network is in doubt.

        It is if its node is down or disconnected, and it belongs to a service that is stateless
        both in the allocation's job version and in the current version.
        """
        node = self.view.node(unknown.node_key)
        if node is None or not node.is_silent:
            return False
        return all(
            job is not None
            and job.type is JobType.SERVICE
            and (group := job.group(unknown.task_group)) is not None
            and not is_exclusive(job, group)
            for job in (self.job, self.view.job_of(unknown))
        )

    def absence(self, unknown: Allocation) -> Absence:
        """Return what to do about an unknown allocation."""
        return absence_of(self.view, unknown, self.evaluation.id, self.now_ns)

    def in_present(self, at_ns: int) -> int:
        return self.view.in_present(at_ns, self.now_ns)

    def stopped_at_ns(self, lost: Allocation) -> int:
        """Return when the agent must have stopped a lost allocation; 0 if it never will.

        A node may return and fall silent again before its agent has read the stop. The agent then
        counts from its last contact.
        """
        job = self.view.job_of(lost)
        if not disconnect_of(lost, job).stop_on_client_after:
            return 0
        missed_ns = max((x.at_ns for x in self._missed_heartbeats(lost)), default=0)
        return stopped_by_agent_at_ns(self.view, lost, self.now_ns, missed_ns=missed_ns)

    def _missed_heartbeats(self, one: Allocation) -> list[Moment]:
        node = self.view.node(one.node_key)
        events = (node.events or ()) if node else ()
        missed = (x for x in events if x.message == HEARTBEAT_MISSED)
        return [Moment(x.create_index, x.timestamp.ns) for x in missed]

    def ran_until(self, one: Allocation) -> Moment:
        """Return the last moment at which the allocation is known to have run its instance.

        The result is `STILL_RUNS` for an allocation that is neither terminal nor replaced.
        """
        if not (one.is_server_terminal or one.next_allocation):
            ended = Moment(one.modify_index, one.modify_time)
            return ended if one.is_terminal else STILL_RUNS
        began = Moment(one.create_index, one.create_time)
        if job := self.view.job_of(one):
            began = max(began, Moment(job.submit_index, job.submit_time))
        if not one.is_unreplaced:
            return began
        if not self._is_rewritten(one):
            return Moment(one.alloc_modify_index, one.modify_time)
        missed = self._missed_heartbeats(one)
        written = Moment(one.alloc_modify_index, one.modify_time)
        return max([began, *(x for x in missed if x <= written)])

    def _is_rewritten(self, one: Allocation) -> bool:
        """Say whether a lost allocation was written again when its node returned.

        The allocation's index then tells when the node returned, not when the allocation was lost.
        """
        silence = self.view.silences.get(one.node_key)
        return (
            silence is not None
            and one.id not in silence.job_versions
            and one.was_stopped_for(StopReason.NODE_DOWN)
            and is_left_to_doubt(one, self.view.job_of(one))
        )

    def runs_beside_copy(self, marked: Allocation) -> bool:
        """Say whether the allocation is to keep running while its replacement starts.

        The allocation must be marked to start its replacement first (`is_outgoing`), its node must
        be up and draining, and start-first must still apply to its group.
        """
        node = self.view.node(marked.node_key) if marked.is_outgoing else None
        # A node that was purged comes back without its drain.
        drain = None if node is None or self.is_gone(marked) else node.drain_strategy
        if self.job is None or drain is None:
            return False
        running = self.view.job_of(marked) or self.job
        is_asked = drain.start_first is True
        return starts_first(self.job, running, marked.task_group, is_asked=is_asked)

    def needs_room_to_move(self, one: Allocation) -> bool:
        """Say whether the allocation is stopped only if its replacement finds room.

        That holds if its mark says so, or if it moves only because its node shuts down.
        """
        node = self.view.node(one.node_key)
        if one.needs_room and node and node.is_draining and not node.is_silent:
            return True
        return keeps_work_through_shutdown(node) and not stays(self.view, one)

    def has_ended_early(self, allocation: Allocation) -> bool:
        """Say whether the allocation is `complete` although its work is not done."""
        if has_timed_out(allocation):
            return False  # its tasks were killed, but not for a disconnect
        return has_ended_early(allocation, self.view.job_of(allocation))


class PlacementRequest(NamedTuple):
    """A request to place one allocation, on the node `node_key` if that is given.

    The new allocation replaces `previous`. With a `stop_reason`, `previous` is stopped only if the
    placement succeeds. With `is_update`, the new allocation may use the resources of `previous`.
    `is_rescheduling` marks the replacement of a failed or unknown allocation. With `old_job`, the
    new allocation runs that earlier version, to which `group` then belongs. `beside` is the id of
    an allocation that keeps running until the new one is healthy.
    """

    name: str
    group: TaskGroup
    previous: Allocation | None = None
    stop_reason: StopReason | None = None
    is_update: bool = False
    is_rescheduling: bool = False
    node_key: NodeKey | None = None
    is_canary: bool = False
    old_job: Job | None = None
    beside: str = ""
    lost_canary: Allocation | None = None
    """The lost canary that this new canary stands in for; it is not linked as `previous`."""


class InPlace(NamedTuple):
    """An in-place update, and the replacement to make `instead` if it does not fit."""

    allocation: Allocation
    group: TaskGroup
    instead: PlacementRequest


class DelayedReschedule(NamedTuple):
    """A failed allocation whose reschedule delay has not passed yet."""

    due_at_ns: int
    allocation: Allocation


class FollowUp(NamedTuple):
    """Failed allocations that are replaced later, by one evaluation at `due_at_ns`."""

    due_at_ns: int
    allocations: tuple[Allocation, ...]


@dataclass(kw_only=True, slots=True)
class Changes:
    """The number of a group's allocations by kind of change, as a dry run shows them."""

    ignored: int = 0
    placed: int = 0
    migrated: int = 0
    stopped: int = 0
    updated_in_place: int = 0
    updated: int = 0
    canaries: int = 0
    deferred: int = 0
    """Destructive updates that are left for later passes; they count as `ignored`, too."""

    def defer(self, count: int) -> None:
        self.updated -= count
        self.deferred += count
        self.ignored += count


@dataclass(kw_only=True, slots=True)
class Reconciled:
    """The reconciler's result: what to stop, update in place, replace and place.

    `stops` happen even if placements fail. `kept` has, by group, the allocations that count as
    instances, including outdated ones. Instances that the reconciler skipped as steady are neither
    in `kept` nor in `changes`. `waiting` has the allocations that have ended and must not be
    replaced yet. At `retry_at_ns` the first such wait ends, and the job needs another evaluation.
    """

    stops: list[Stop] = field(default_factory=list)
    updates: list[InPlace] = field(default_factory=list)
    replacements: list[PlacementRequest] = field(default_factory=list)
    placements: list[PlacementRequest] = field(default_factory=list)
    later: list[DelayedReschedule] = field(default_factory=list)
    kept: dict[str, list[Allocation]] = field(default_factory=dict)
    waiting: dict[str, list[Allocation]] = field(default_factory=dict)
    retry_at_ns: int | None = None
    changes: dict[str, Changes] = field(default_factory=dict)
    outgoing_ids: dict[str, str] = field(default_factory=dict)
    """Ids of outgoing allocations, by the id of the allocation whose replacement they await."""
    unreplaced: dict[str, Allocation] = field(default_factory=dict)
    """By name, an instance's last allocation, if it was moved or lost and has no successor yet."""

    def tie_to_outgoing(self) -> Steps[None]:
        """Set each request's `beside` to the allocation that runs until the new one is healthy."""

        def tied(one: PlacementRequest) -> PlacementRequest:
            previous_id = one.previous.id if one.previous else ""
            return one._replace(beside=self.outgoing_ids.get(previous_id, ""))

        if self.outgoing_ids:
            self.replacements = yield from mapped(tied, self.replacements)
            self.placements = yield from mapped(tied, self.placements)

    def link_late_replacements(self) -> Steps[None]:
        """Give each placement without a `previous` the `unreplaced` allocation of its name.

        Canaries are left alone. Call this after the rollout's `pace`, which treats a request
        without `previous` as a new instance.
        """

        def linked(one: PlacementRequest) -> PlacementRequest:
            if one.previous or one.is_canary:
                return one
            return one._replace(previous=self.unreplaced.get(one.name))

        if self.unreplaced:
            self.placements = yield from mapped(linked, self.placements)

    def follow_ups(self) -> Steps[list[FollowUp]]:
        """Return the delayed reschedules, grouped by time, except those that an update replaces."""
        if not self.later:
            return []
        replaced = yield from previous_ids(self.replacements)
        later = yield from filtered(
            lambda one: one.allocation.id not in replaced, self.later
        )
        return (yield from _follow_ups(later))

    def retry_by(self, at_ns: int | None) -> None:
        """Ask for another evaluation, no later than `at_ns`."""
        if at_ns is not None:
            self.retry_at_ns = min(self.retry_at_ns or at_ns, at_ns)

    def changes_of(self, group_name: str) -> Changes:
        return self.changes.setdefault(group_name, Changes())

    def queued(self) -> Steps[Counter[str]]:
        """Return how many placements each group wants now, including replacements."""
        requests = self.replacements + self.placements
        return Counter((yield from mapped(attrgetter("group.name"), requests)))


def previous_ids(requests: Sequence[PlacementRequest]) -> Steps[set[str]]:
    """Return the ids of the allocations that the requests replace."""
    replacing = yield from filtered(attrgetter("previous"), requests)
    return set((yield from mapped(attrgetter("previous.id"), replacing)))


def lost_stop(allocation: Allocation, reason: str = "") -> Stop:
    """Return a stop that marks the allocation as lost: its node will never report its end."""
    return Stop(
        id=allocation.id,
        node_key=allocation.node_key,
        description=str(reason or StopReason.NODE_DOWN),
        is_lost=True,
    )


def stop(allocation: Allocation, reason: StopReason = StopReason.NOT_NEEDED) -> Stop:
    return Stop(id=allocation.id, node_key=allocation.node_key, description=str(reason))


# A restore may have given several allocations the same index.
BY_CREATION: Final = attrgetter("create_index", "create_time", "id")


def in_order(allocations: Iterable[Allocation]) -> list[Allocation]:
    """Return the allocations, the oldest first; this does not yield, so pass only a few."""
    return sorted(allocations, key=BY_CREATION)


def in_succession(inputs: ReconcilerInput) -> Steps[list[Allocation]]:
    """Order the allocations so that the last one of each name is the current instance.

    The order is by creation, except for names that have been through a disconnect. There the
    original may have outlasted its replacement, so the order is by how long each allocation is
    known to have run the instance (`ran_until`). A promoted canary comes after those that it
    `supersedes`.
    """
    allocations = yield from ordered(inputs.allocations, BY_CREATION)
    names = {
        x.name for x in (yield from filtered(attrgetter("alloc_states"), allocations))
    }

    def turn(one: Allocation) -> Moment:
        return inputs.ran_until(one) if one.name in names else Moment(*CREATED(one))

    if names:
        allocations = yield from ordered(allocations, turn)
    versions = yield from mapped(attrgetter("job_version"), allocations)
    if len(set(versions)) < 2:
        return allocations
    instances = yield from filtered(lambda one: not is_canary(one), allocations)
    last = dict((yield from mapped(lambda one: (one.name, one), instances)))
    heirs = yield from filtered(lambda one: supersedes(one, last[one.name]), instances)
    if not heirs:
        return allocations
    heir_ids = {one.id for one in heirs}
    return (yield from ordered(allocations, lambda one: one.id in heir_ids))


def supersedes(one: Allocation, later: Allocation) -> bool:
    """Say whether `one` has the instance, although `later` was placed after it under that name.

    The old version may be placed again while a canary runs, and the canary then be promoted.
    """
    return (
        one.job_version > later.job_version
        and BY_CREATION(one) < BY_CREATION(later)
        and one.job_create_index == later.job_create_index
        and one.is_instance_wanted
        and not (one.next_allocation or one.has_given_way or is_canary(one))
    )


def sweep_lost(
    inputs: ReconcilerInput, allocations: Sequence[Allocation]
) -> Steps[list[Stop]]:
    """Return stops that mark as lost the allocations that were stopping when their node went down.

    Each allocation keeps its stop reason. The reason `NODE_DOWN` would mean that the instance is
    still wanted, so it would get a replacement, or be taken back when its node returns.
    """
    swept = yield from filtered(
        lambda one: one.is_stopping and inputs.is_gone(one), allocations
    )
    return (yield from mapped(lambda x: lost_stop(x, x.desired_description), swept))


def stop_all(
    inputs: ReconcilerInput, allocations: Iterable[Allocation], found: Reconciled
) -> Steps[None]:
    """Add a stop to `found` for each of the allocations that is not terminal yet."""
    for count, allocation in enumerate(allocations, 1):
        if count % STEP_RECORDS == 0:
            yield
        if not allocation.is_terminal:
            found.stops.append(stop_or_lose(inputs, allocation))
            found.changes_of(allocation.task_group).stopped += 1


class VersionComparer:
    """Compares the job version of an allocation with the current version, and caches the result."""

    def __init__(self, job: Job, view: WorkView) -> None:
        self._job = job
        self._view = view
        self._is_destructive: dict[tuple[JobVersionKey, str], bool] = {}

    def is_current(self, allocation: Allocation) -> bool:
        """Say whether the allocation runs the current job version."""
        job = self._job
        # The index alone is not enough: after a restore, a new version may get an old version's
        # index.
        return (
            allocation.job_version == job.version
            and allocation.job_modify_index == job.job_modify_index
            and allocation.job_create_index == job.create_index
        )

    def is_of_job(self, allocation: Allocation) -> bool:
        """Say whether the allocation is of this job, and not of a purged job with its id."""
        return allocation.job_create_index == self._job.create_index

    def needs_replacement(self, allocation: Allocation) -> bool:
        """Say whether the allocation's update is destructive; always, if its job was purged."""
        if allocation.job_create_index != self._job.create_index:
            return True
        key = (allocation.version_key, allocation.task_group)
        known = self._is_destructive.get(key)
        if known is None:
            old = self._view.job_of(allocation)
            known = old is None or is_destructive(old, self._job, allocation.task_group)
            self._is_destructive[key] = known
        return known


def stop_or_lose(
    inputs: ReconcilerInput,
    allocation: Allocation,
    reason: StopReason = StopReason.NOT_NEEDED,
) -> Stop:
    """Return a stop for this reason, which also marks the allocation lost if its node is gone."""
    is_lost = not allocation.is_terminal and inputs.is_gone(allocation)
    return lost_stop(allocation, reason) if is_lost else stop(allocation, reason)


def by_number(allocation: Allocation) -> tuple[int, int, str]:
    return allocation.index, allocation.create_index, allocation.id


def _follow_ups(later: list[DelayedReschedule]) -> Steps[list[FollowUp]]:
    """Group delayed reschedules into windows of `WINDOW_NS`."""
    windows: list[tuple[int, list[Allocation]]] = []
    by_time = yield from ordered(later, attrgetter("due_at_ns", "allocation.id"))
    for count, (due, allocation) in enumerate(by_time, 1):
        if count % STEP_RECORDS == 0:
            yield
        if not windows or due - windows[-1][0] >= WINDOW_NS:
            windows.append((due, []))
        windows[-1][1].append(allocation)
    return [FollowUp(due, tuple(allocations)) for due, allocations in windows]
