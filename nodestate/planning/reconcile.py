"""Reconciling: comparing a job with its allocations.

The result lists stops, updates and placements; `placement` then chooses the nodes.
System and sysbatch jobs are in `system_reconcile`.
"""

import itertools
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from functools import partial
from operator import attrgetter
from types import MappingProxyType
from typing import Final, NamedTuple

from nodestate.fsm.disconnects import (
    has_ended_early,
    is_in_doubt,
    stopped_by_agent_at_ns,
)
from nodestate.fsm.ends import has_done_its_work
from nodestate.fsm.shutdowns import WorkView, is_awaited, stays
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    LOST,
    Allocation,
    RescheduleEvent,
    RescheduleTracker,
    StopReason,
    has_timed_out,
)
from nodestate.model.evaluation import Evaluation, Stop
from nodestate.model.job import Job, JobType, JobVersionKey, ReschedulePolicy, TaskGroup
from nodestate.model.node import NodeKey
from nodestate.model.start_first import is_exclusive, starts_first
from nodestate.planning.disconnects import Absence, absence_of, reconnect_losers
from nodestate.planning.steps import STEP_RECORDS, Steps, filtered, mapped, ordered
from nodestate.planning.updates import is_destructive


class Steadiness(IntEnum):
    """Why an instance needs no look; `roster` has the conditions."""

    OPEN = 0
    """It does need one, or there is no instance of that number."""
    AVAILABLE = 1
    STARTING = 2
    FINISHED = 3
    OUTDATED = 4
    """It is available, and its turn in a rolling update is not near."""


class Steady(NamedTuple):
    """A group's instances that the reconciler only counts: a `Steadiness` for each number."""

    numbers: bytes = b""

    @property
    def total(self) -> int:
        return len(self.numbers) - self.numbers.count(Steadiness.OPEN)

    @property
    def current_count(self) -> int:
        return self.total - self.numbers.count(Steadiness.OUTDATED)

    def other_numbers(self) -> Iterator[int]:
        """Yield the numbers of no steady instance, in ascending order and without end."""
        number = -1
        while (number := self.numbers.find(Steadiness.OPEN, number + 1)) >= 0:
            yield number
        yield from itertools.count(len(self.numbers))


class ReconcilerInput(NamedTuple):
    """The reconciler's input: an evaluation, its job, and the allocations of all versions.

    `job` is `None` once it is purged. `reschedule_blocked_ids` are failed allocations
    that their deployment keeps from being rescheduled. `allocations` come in any order,
    and lack those of the `steady` instances.
    """

    evaluation: Evaluation
    job: Job | None
    allocations: Sequence[Allocation]
    view: WorkView
    now_ns: int
    reschedule_blocked_ids: frozenset[str] = frozenset()
    steady: Mapping[str, Steady] = MappingProxyType({})

    def steady_in(self, group: TaskGroup) -> Steady:
        return self.steady.get(group.name) or Steady()

    def is_gone(self, one: Allocation) -> bool:
        """Say whether its node is down, disconnected or purged, and no doubt covers it."""
        node = self.view.node(one.node_key)
        return node is None or (node.is_silent and not is_in_doubt(self.view, one))

    def is_replaced_in_doubt(self, unknown: Allocation) -> bool:
        """Say whether it is a stateless service, in both versions, whose node stays away."""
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
        node, job = self.view.node(unknown.node_key), self.view.job_of(unknown)
        return absence_of(unknown, node, job, self.evaluation.id, self.now_ns)

    def stopped_at_ns(self, lost: Allocation) -> int:
        """Return by when its agent has stopped a lost allocation, 0 if it never does."""
        return stopped_by_agent_at_ns(lost, self.view.job_of(lost), self.now_ns)

    def runs_beside_copy(self, marked: Allocation) -> bool:
        """Say whether it is outgoing, its node is up, and a copy is still asked for."""
        node = self.view.node(marked.node_key) if marked.is_outgoing else None
        # A node that was purged comes back without its drain.
        drain = None if node is None or self.is_gone(marked) else node.drain_strategy
        if self.job is None or drain is None:
            return False
        running = self.view.job_of(marked) or self.job
        is_asked = drain.start_first is True
        return starts_first(self.job, running, marked.task_group, is_asked=is_asked)

    def needs_room_to_move(self, one: Allocation) -> bool:
        """Say whether only its node's shutdown asks for the move."""
        return is_awaited(self.view.node(one.node_key)) and not stays(self.view, one)

    def has_ended_early(self, allocation: Allocation) -> bool:
        """Say whether it is complete though its work is not done."""
        if has_timed_out(allocation):
            return False  # its tasks were killed, but not for a disconnect
        return has_ended_early(allocation, self.view.job_of(allocation))


class PlacementRequest(NamedTuple):
    """An allocation to place, on `node_key` if that is given.

    It replaces `previous`, which with a `stop_reason` is stopped only if the placement
    succeeds. With `is_update` it may take that one's room. `is_rescheduling` marks the
    replacement of a failed or unknown allocation. With `old_job` it runs that earlier version,
    to which `group` then belongs.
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
    """The canary whose place a new canary takes, without naming it as `previous`."""


class InPlace(NamedTuple):
    """An in-place update, and the replacement to make `instead` if it does not fit."""

    allocation: Allocation
    group: TaskGroup
    instead: PlacementRequest


class _DelayedReschedule(NamedTuple):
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
    """The reconciler's result; `stops` happen even if placements fail.

    `kept` has by group the allocations that count as instances, outdated ones included;
    steady ones are neither there nor in `changes`.
    `waiting` has those that have ended and must not be replaced yet. At `retry_at_ns` the
    first of such waits is over, and the job needs another evaluation.
    """

    stops: list[Stop] = field(default_factory=list)
    updates: list[InPlace] = field(default_factory=list)
    replacements: list[PlacementRequest] = field(default_factory=list)
    placements: list[PlacementRequest] = field(default_factory=list)
    later: list[_DelayedReschedule] = field(default_factory=list)
    kept: dict[str, list[Allocation]] = field(default_factory=dict)
    waiting: dict[str, list[Allocation]] = field(default_factory=dict)
    retry_at_ns: int | None = None
    changes: dict[str, Changes] = field(default_factory=dict)
    outgoing_ids: dict[str, str] = field(default_factory=dict)
    """Those that run on, by the id of the allocation whose replacement they would wait for."""
    unreplaced: dict[str, Allocation] = field(default_factory=dict)
    """By name, the newest allocation if it was moved or lost, and had no room to go to."""

    def tie_to_outgoing(self) -> Steps[None]:
        """Name in each request the outgoing allocation that is to wait for it."""

        def tied(one: PlacementRequest) -> PlacementRequest:
            previous_id = one.previous.id if one.previous else ""
            return one._replace(beside=self.outgoing_ids.get(previous_id, ""))

        if self.outgoing_ids:
            self.replacements = yield from mapped(tied, self.replacements)
            self.placements = yield from mapped(tied, self.placements)

    def link_late_replacements(self) -> Steps[None]:
        """Call after pacing, which takes a request without a predecessor for a new instance."""

        def linked(one: PlacementRequest) -> PlacementRequest:
            if one.previous or one.is_canary:
                return one
            return one._replace(previous=self.unreplaced.get(one.name))

        if self.unreplaced:
            self.placements = yield from mapped(linked, self.placements)

    def follow_ups(self) -> Steps[list[FollowUp]]:
        """Return the failed allocations to reschedule later, unless updated now."""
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
        """Return how many allocations of each group are wanted now."""
        requests = self.replacements + self.placements
        return Counter((yield from mapped(attrgetter("group.name"), requests)))


def previous_ids(requests: Sequence[PlacementRequest]) -> Steps[set[str]]:
    """Return the ids of the allocations that the requests replace."""
    replacing = yield from filtered(attrgetter("previous"), requests)
    return set((yield from mapped(attrgetter("previous.id"), replacing)))


def lost_stop(
    allocation: Allocation, reason: StopReason = StopReason.NODE_DOWN
) -> Stop:
    """Return the stop of an allocation whose node will never report it."""
    return Stop(
        id=allocation.id,
        node_key=allocation.node_key,
        description=str(reason),
        is_lost=True,
    )


def stop(allocation: Allocation, reason: StopReason = StopReason.NOT_NEEDED) -> Stop:
    return Stop(id=allocation.id, node_key=allocation.node_key, description=str(reason))


# A restore may have given several the same index.
BY_CREATION: Final = attrgetter("create_index", "create_time", "id")


def in_order(allocations: Iterable[Allocation]) -> list[Allocation]:
    """Return a few allocations in the order in which they were made."""
    return sorted(allocations, key=BY_CREATION)


def sweep_lost(
    inputs: ReconcilerInput, allocations: Sequence[Allocation]
) -> Steps[list[Stop]]:
    """Mark allocations as lost that were still stopping when their node went down.

    One that was scaled away keeps that reason: with the usual text it would count as still
    wanted, and come back in its old version when the count rises beside canaries. One that has
    given way keeps its reason too, or it would be taken for the instance.
    """
    is_job_wanted = inputs.job is not None and not inputs.job.stop

    def lost(one: Allocation) -> Stop:
        is_surplus = is_job_wanted and one.was_stopped_for(StopReason.NOT_NEEDED)
        if is_surplus or one.has_given_way:
            return lost_stop(one, StopReason(one.desired_description))
        return lost_stop(one)

    swept = yield from filtered(
        lambda one: one.is_stopping and inputs.is_gone(one), allocations
    )
    return (yield from mapped(lost, swept))


def stop_all(
    inputs: ReconcilerInput, allocations: Iterable[Allocation], found: Reconciled
) -> Steps[None]:
    """Stop what still runs of a job, or of a group, that is not wanted any more."""
    for count, allocation in enumerate(allocations, 1):
        if count % STEP_RECORDS == 0:
            yield
        if not allocation.is_terminal:
            found.stops.append(_stop_or_lose(inputs, allocation))
            found.changes_of(allocation.task_group).stopped += 1


class VersionComparer:
    """Compares allocations' job versions with the current one, cached by version."""

    def __init__(self, job: Job, view: WorkView) -> None:
        self._job = job
        self._view = view
        self._is_destructive: dict[tuple[JobVersionKey, str], bool] = {}

    def is_current(self, allocation: Allocation) -> bool:
        """Say whether the allocation runs the current job version."""
        job = self._job
        # Not by index alone: after a restore, a new version may get an old one's index.
        return (
            allocation.job_version == job.version
            and allocation.job_modify_index == job.job_modify_index
            and allocation.job_create_index == job.create_index
        )

    def needs_replacement(self, allocation: Allocation) -> bool:
        """Say whether its update is destructive, as it always is if its job was purged."""
        if allocation.job_create_index != self._job.create_index:
            return True
        key = (allocation.version_key, allocation.task_group)
        known = self._is_destructive.get(key)
        if known is None:
            old = self._view.job_of(allocation)
            known = old is None or is_destructive(old, self._job, allocation.task_group)
            self._is_destructive[key] = known
        return known


# Rescheduling: when a failed allocation is replaced. Times and durations are nanoseconds.

REMEMBERED_EVENTS_MAX: Final = 5
"""Earlier reschedule events kept under an unlimited policy."""
DELAY_NS_MAX: Final = 2**63 - 1
"""A longer delay would overflow its timestamp."""
COMPLETED_AGAIN_NS: Final = 30_000_000_000
"""The least time between two replacements of an instance that keeps completing."""


def events_of(allocation: Allocation) -> tuple[RescheduleEvent, ...]:
    """Return the replacements that led to the allocation, the oldest first."""
    tracker = allocation.reschedule_tracker
    return tracker.events if tracker is not None else ()


def failed_at_ns(allocation: Allocation) -> int:
    """Return when its last task ended, between its `create_time` and `modify_time`.

    The agent's clock may be wrong; one that is behind would skip every reschedule delay. An
    unknown allocation counts as failed since its node disconnected.
    """
    if allocation.is_unknown and allocation.alloc_states:
        return allocation.alloc_states[-1].time.ns
    finished = [
        state.finished_at.ns for state in (allocation.task_states or {}).values()
    ]
    written = allocation.modify_time
    told = max(finished, default=0) or written
    return min(max(told, allocation.create_time), written)


def next_delay_ns(allocation: Allocation, policy: ReschedulePolicy) -> int:
    """Return how long after its failure the allocation is replaced."""
    return min(_delay_ns(allocation, policy), DELAY_NS_MAX)


def _delay_ns(allocation: Allocation, policy: ReschedulePolicy) -> int:
    """Return the back-off, which resets once an allocation outlives `max_delay`."""
    events = events_of(allocation)
    if not events:
        return policy.delay
    delay = _grown_delay_ns([event.delay for event in events], policy)
    if policy.max_delay <= 0 or delay <= policy.max_delay:
        return delay
    lived_ns = failed_at_ns(allocation) - events[-1].reschedule_time
    return policy.delay if lived_ns > policy.max_delay else policy.max_delay


def _grown_delay_ns(delays: list[int], policy: ReschedulePolicy) -> int:
    match policy.delay_function:
        case "exponential":
            return 2 * delays[-1]
        case "fibonacci":
            has_begun_again = len(delays) < 2 or (
                delays[-2] == policy.max_delay and delays[-1] == policy.delay
            )
            return policy.delay if has_begun_again else delays[-1] + delays[-2]
        case _:
            return policy.delay


def due_at_ns(allocation: Allocation, policy: ReschedulePolicy) -> int:
    """Return when the failed allocation may be replaced."""
    return failed_at_ns(allocation) + next_delay_ns(allocation, policy)


def completed_due_at_ns(allocation: Allocation, completed_ids: Container[str]) -> int:
    """Return when an allocation that is complete but still wanted may be replaced.

    At once, unless its predecessor ended so too. No reschedule policy applies, and a task
    that exits right away would otherwise fill the log with replacements.
    """
    if allocation.previous_allocation not in completed_ids:
        return 0
    return allocation.create_time + COMPLETED_AGAIN_NS


def may_reschedule(allocation: Allocation, policy: ReschedulePolicy | None) -> bool:
    """Say whether the policy allows a failed allocation another attempt, now or later."""
    if policy is None or allocation.is_server_terminal:
        return False
    if policy.unlimited:
        return True
    failed_ns = failed_at_ns(allocation)
    attempts = sum(
        failed_ns - event.reschedule_time < policy.interval
        for event in events_of(allocation)
    )
    is_soon = next_delay_ns(allocation, policy) < policy.interval
    return attempts < policy.attempts and is_soon


def tracker_after(
    failed: Allocation, policy: ReschedulePolicy | None, now_ns: int
) -> RescheduleTracker:
    """Return the reschedule tracker for the replacement of a failed allocation."""
    events = events_of(failed)
    if policy is not None and not policy.unlimited:
        kept = tuple(
            event
            for event in events
            if now_ns - event.reschedule_time <= policy.interval
        )
    else:
        kept = events[-REMEMBERED_EVENTS_MAX:]
    newest = RescheduleEvent(
        reschedule_time=now_ns,
        prev_alloc_id=failed.id,
        prev_node_id=failed.node_id,
        delay=next_delay_ns(failed, policy) if policy is not None else 0,
    )
    return RescheduleTracker(events=(*kept, newest))


# Service and batch jobs
#
# A group has `count` allocations; a new one takes the lowest free number for its name.

SOON_NS: Final = 1_000_000_000
"""A reschedule that is due this soon happens now."""
WINDOW_NS: Final = 5_000_000_000
"""Reschedules that are due within this window share a follow-up evaluation."""


class _Classified:
    """A group's allocations, classified.

    `kept` count as instances, including failed ones that are not rescheduled `now`. `ended`
    are stopped batch allocations that do not run again. `away` are unknown ones, which are
    replaced without being stopped. `vacated` has, by name, the newest allocation if it
    ended early or was left for its agent to stop. `retries_ns` are when the reschedule
    delays of unknown allocations end. Each of the `outgoing` has had a copy started first,
    which is the instance. `gaps` are the numbers of the instances that need a successor.
    `covered` are finished numbers of batch work, whose places higher numbers have.
    """

    __slots__ = (
        "away",
        "covered",
        "ended",
        "gaps",
        "kept",
        "later",
        "lost",
        "migrating",
        "now",
        "outgoing",
        "retries_ns",
        "vacated",
    )

    def __init__(self) -> None:
        self.kept: list[Allocation] = []
        self.ended: list[Allocation] = []
        self.migrating: list[Allocation] = []
        self.outgoing: list[Allocation] = []
        self.lost: list[Allocation] = []
        self.away: list[Allocation] = []
        self.now: list[Allocation] = []
        self.later: list[_DelayedReschedule] = []
        self.vacated: dict[str, Allocation] = {}
        self.retries_ns: list[int] = []
        self.gaps: set[int] = set()
        self.covered: set[int] = set()

    def counted(self) -> list[Allocation]:
        return [*self.kept, *self.migrating, *self.now]

    def without_copy(self, view: WorkView) -> Steps[list[Allocation]]:
        """Take out the `outgoing` whose copy neither runs nor has a successor to come."""
        if not self.outgoing:
            return []
        copies = yield from filtered(
            lambda one: not one.is_unknown or is_in_doubt(view, one),
            self.counted() + self.away,
        )
        copies += (
            one for one in self.vacated.values() if one.client_status == COMPLETE
        )
        ids = {one.id for one in copies}
        alone = [one for one in self.outgoing if one.next_allocation not in ids]
        self.outgoing = [one for one in self.outgoing if one.next_allocation in ids]
        return alone

    def keep_ended(self) -> Steps[None]:
        """Keep the `ended` allocations whose name has not been placed again."""
        names = set((yield from mapped(attrgetter("name"), self.counted())))
        for count, allocation in enumerate(self.ended, 1):
            if count % STEP_RECORDS == 0:
                yield
            if allocation.name not in names:
                names.add(allocation.name)
                self.kept.append(allocation)

    def drop(self, allocations: Sequence[Allocation]) -> Steps[None]:
        ids = set((yield from mapped(attrgetter("id"), allocations)))
        for members in (self.kept, self.migrating, self.now, self.away):
            members[:] = yield from filtered(lambda one: one.id not in ids, members)
        self.vacated = {x.name: x for x in self.vacated.values() if x.id not in ids}
        self.later = yield from filtered(
            lambda one: one.allocation.id not in ids, self.later
        )

    def taken(self) -> Steps[set[int]]:
        """Return the numbers of names that are in use, but for the steady ones."""
        return set((yield from mapped(attrgetter("index"), self.counted())))


def reconcile_generic(inputs: ReconcilerInput) -> Steps[Reconciled]:
    """Reconcile a service or batch job."""
    allocations = yield from ordered(inputs.allocations, BY_CREATION)
    found = Reconciled(stops=(yield from sweep_lost(inputs, allocations)))
    job = inputs.job
    if job is None or job.stop:
        yield from stop_all(inputs, allocations, found)
        return found
    groups: dict[str, list[Allocation]] = {group.name: [] for group in job.task_groups}
    unwanted: list[Allocation] = []
    for count, allocation in enumerate(allocations, 1):
        if count % STEP_RECORDS == 0:
            yield
        if allocation.job_type.runs_on_every_node:
            # Left over from a purged system job, with the same name on every node.
            unwanted.append(allocation)
        else:
            groups.get(allocation.task_group, unwanted).append(allocation)
    yield from stop_all(inputs, unwanted, found)
    versions = VersionComparer(job, inputs.view)
    for group in job.task_groups:
        sets = yield from _classify(inputs, job, group, groups[group.name])
        yield from _follow_copies(inputs, sets, found, group)
        found.stops += yield from mapped(lost_stop, sets.lost)
        found.changes_of(group.name).stopped += len(sets.lost)
        yield from _stop_reconnect_losers(inputs, sets, found, group, versions)
        left = yield from _unreplaced(job, groups[group.name])
        found.unreplaced |= {one.name: one for one in left}
        places = Places(inputs, job, group, sets)
        losers = yield from places.assign(groups[group.name], left)
        found.stops += yield from mapped(partial(_stop_or_lose, inputs), losers)
        found.changes_of(group.name).stopped += len(losers)
        alone = yield from sets.without_copy(inputs.view)
        yield from stop_all(inputs, alone, found)
        found.outgoing_ids |= {one.next_allocation: one.id for one in sets.outgoing}
        yield from _update(inputs, sets, found, group, versions)
        yield from _delay_replacements(inputs, sets, found, group, groups[group.name])
        yield from _place(inputs, sets, found, group, job)
        found.later += sets.later
        found.kept[group.name] = sets.kept
    return found


def _unreplaced(job: Job, allocations: list[Allocation]) -> Steps[list[Allocation]]:
    """Return the newest allocation of each name, if it was moved or lost and had no room."""
    stopped = yield from filtered(attrgetter("desired_description"), allocations)
    if not (yield from filtered(attrgetter("is_unreplaced"), stopped)):
        return []
    own = yield from filtered(
        lambda one: one.job_create_index == job.create_index and not one.has_given_way,
        allocations,
    )
    own_names = yield from mapped(attrgetter("name"), own)
    newest = dict(zip(own_names, own, strict=True))
    return (yield from filtered(attrgetter("is_unreplaced"), list(newest.values())))


def _classify(
    inputs: ReconcilerInput, job: Job, group: TaskGroup, allocations: list[Allocation]
) -> Steps[_Classified]:
    sets = _Classified()
    for count, allocation in enumerate(allocations):
        if count % STEP_RECORDS == 0:
            yield
        if allocation.name in sets.vacated and not allocation.has_given_way:
            del sets.vacated[allocation.name]
        if allocation.is_terminal:
            _classify_terminal(inputs, job, group, allocation, sets)
        elif allocation.is_unknown and not (
            allocation.is_migrating and is_in_doubt(inputs.view, allocation)
        ):
            _classify_unknown(inputs, group, allocation, sets)
        elif allocation.next_allocation and allocation.is_migrating:
            sets.outgoing.append(allocation)
        elif not inputs.is_gone(allocation):
            (sets.migrating if allocation.is_migrating else sets.kept).append(
                allocation
            )
        elif stays(inputs.view, allocation) and not allocation.is_migrating:
            sets.kept.append(allocation)
        elif (
            allocation.is_migrating or inputs.needs_room_to_move(allocation)
        ) and not inputs.stopped_at_ns(allocation):
            sets.migrating.append(allocation)
        else:
            sets.lost.append(allocation)
    if sets.ended:
        yield from sets.keep_ended()
    return sets


def _classify_unknown(
    inputs: ReconcilerInput, group: TaskGroup, allocation: Allocation, sets: _Classified
) -> None:
    absence, policy = inputs.absence(allocation), group.reschedule_policy
    is_awaited_in_place = stays(inputs.view, allocation) and not (
        allocation.next_allocation or allocation.is_migrating
    )
    if absence is Absence.WAIT and is_in_doubt(inputs.view, allocation):
        is_away = allocation.next_allocation or inputs.is_replaced_in_doubt(allocation)
        (sets.away if is_away else sets.kept).append(allocation)
    elif absence is Absence.WAIT or is_awaited_in_place:
        sets.kept.append(allocation)
    elif absence is Absence.LOST:
        sets.lost.append(allocation)
    elif allocation.next_allocation:
        sets.away.append(allocation)
    elif policy is None or not may_reschedule(allocation, policy):
        sets.kept.append(allocation)
    elif (due := due_at_ns(allocation, policy)) > inputs.now_ns + SOON_NS:
        sets.kept.append(allocation)
        sets.retries_ns.append(due)
    else:
        sets.away.append(allocation)


def _classify_terminal(
    inputs: ReconcilerInput,
    job: Job,
    group: TaskGroup,
    allocation: Allocation,
    sets: _Classified,
) -> None:
    """Keep terminal allocations that still count: finished batch work, and failures."""
    is_batch = job.type.runs_to_completion
    if allocation.job_create_index != job.create_index:
        return
    if allocation.next_allocation:
        is_current = allocation.job_version == job.version
        if is_current and has_done_its_work(inputs.view, allocation):
            sets.ended.append(allocation)  # it has finished before its stop
    elif _is_lost(inputs, allocation) and inputs.stopped_at_ns(allocation):
        sets.vacated[allocation.name] = allocation
    elif is_batch and allocation.job_version < job.version:
        return
    elif inputs.has_ended_early(allocation):
        if not allocation.is_server_terminal:
            sets.vacated[allocation.name] = allocation
    elif allocation.is_server_terminal:
        if is_batch and _is_last_run(group, allocation):
            sets.ended.append(allocation)
    elif allocation.client_status == COMPLETE:
        sets.kept.append(allocation)
    elif allocation.client_status == FAILED:
        _classify_failed(inputs, group, allocation, sets)


def _is_last_run(group: TaskGroup, stopped: Allocation) -> bool:
    """Say whether stopped batch work is done, or may not wait for room to run again."""
    if not stopped.was_stopped_for(StopReason.MIGRATING):
        return stopped.is_successful
    policy = group.reschedule_policy
    if policy is not None and not (policy.attempts or policy.unlimited):
        return True
    # Killed tasks look successful, until the report of the end makes them fail.
    return stopped.is_successful and stopped.is_client_terminal


def _is_lost(inputs: ReconcilerInput, allocation: Allocation) -> bool:
    """Say whether it is lost, or is marked so in this pass."""
    if allocation.is_client_terminal:
        return allocation.client_status == LOST
    return inputs.is_gone(allocation)


def _classify_failed(
    inputs: ReconcilerInput, group: TaskGroup, allocation: Allocation, sets: _Classified
) -> None:
    policy = group.reschedule_policy
    if allocation.desired_transition.force_reschedule:
        sets.now.append(allocation)
        return
    is_blocked = allocation.id in inputs.reschedule_blocked_ids
    # Work with state waits for its node. Failed batch work does not: the node's return
    # would not evaluate its job.
    is_blocked |= not allocation.is_finished and stays(inputs.view, allocation)
    if is_blocked or policy is None or not may_reschedule(allocation, policy):
        sets.kept.append(allocation)
        return
    due = due_at_ns(allocation, policy)
    follow_up_id = allocation.followup_eval_id
    # A dry run's evaluation has no id, and nothing waits for it.
    is_asked_for = follow_up_id != "" and follow_up_id == inputs.evaluation.id
    if is_asked_for or due <= inputs.now_ns + SOON_NS:
        sets.now.append(allocation)
        return
    sets.kept.append(allocation)
    if not allocation.followup_eval_id:
        sets.later.append(_DelayedReschedule(due, allocation))


def _follow_copies(
    inputs: ReconcilerInput, sets: _Classified, found: Reconciled, group: TaskGroup
) -> Steps[None]:
    """Stop outgoing allocations that may wait no longer; move again those that lost a copy."""
    outgoing, sets.outgoing = sets.outgoing, []
    for one in outgoing:
        yield
        if inputs.runs_beside_copy(one):
            sets.outgoing.append(one)
        else:
            found.stops.append(_stop_or_lose(inputs, one, StopReason.MIGRATING))
            found.changes_of(group.name).stopped += 1
    if alone := (yield from sets.without_copy(inputs.view)):
        sets.migrating += alone
        # A disconnected copy would be one too many when its node returns.
        ids = {one.next_allocation for one in alone}
        unknown = yield from filtered(lambda one: one.id in ids, sets.kept + sets.away)
        yield from sets.drop(unknown)
        sets.lost += unknown


def _stop_reconnect_losers(
    inputs: ReconcilerInput,
    sets: _Classified,
    found: Reconciled,
    group: TaskGroup,
    versions: VersionComparer,
) -> Steps[None]:
    def stopped(one: Allocation) -> Stop:
        make_stop = lost_stop if not one.is_terminal and inputs.is_gone(one) else stop
        return make_stop(one, StopReason.RECONNECTED)

    losers = yield from reconnect_losers(
        group, sets.counted(), versions.needs_replacement
    )
    if losers:
        yield from sets.drop(losers)
        found.stops += yield from mapped(stopped, losers)
        found.changes_of(group.name).stopped += len(losers)


def is_leaving(view: WorkView, one: Allocation) -> bool:
    """Say whether the allocation is marked to migrate, or its node's drain is going to mark it."""
    if one.is_migrating:
        return True
    node = view.node(one.node_key)
    return node is not None and node.is_draining and not stays(view, one)


class Places:
    """Decides which instances a group has.

    Every instance claims a place, whether it runs, has failed or is gone. The best `count` claims
    win, and every loser is stopped. Places that are left go to the lowest free numbers.

    "Exactly 0 to count - 1" would be simpler, but stops healthy services and repeats finished work.
    """

    def __init__(
        self, inputs: ReconcilerInput, job: Job, group: TaskGroup, sets: _Classified
    ) -> None:
        self._inputs = inputs
        self._job = job
        self._group = group
        self._sets = sets
        self._numbers = range(group.count)
        self._steady_count = inputs.steady_in(group).total
        self._open_count = group.count - self._steady_count
        self._outgoing = {one.next_allocation: one for one in sets.outgoing}
        self._lost_ids = {one.id for one in sets.lost}

    def assign(
        self, allocations: list[Allocation], unreplaced: list[Allocation]
    ) -> Steps[list[Allocation]]:
        """Take the losers out of `sets`, fill in its `gaps`, and return what is to be stopped."""
        sets = self._sets
        absent = [*unreplaced, *sets.vacated.values(), *sets.lost, *sets.away]
        if not absent and self._has_place_for_all():
            return []
        taken = yield from sets.taken()
        gone = yield from filtered(
            lambda one: (
                not one.next_allocation and one.index >= 0 and one.index not in taken
            ),
            absent,
        )
        gone_by_number = dict((yield from mapped(lambda one: (one.index, one), gone)))
        claims = [*sets.counted(), *gone_by_number.values()]
        claimed = taken | gone_by_number.keys()
        losers: list[Allocation] = []
        won = claimed
        if (
            len(claims) > self._open_count
            or max(claimed, default=0) not in self._numbers
        ):
            if self._job.type.runs_to_completion:
                winners = yield from self._winners_of_batch(claims, taken, allocations)
            else:
                winners = yield from self._winners_of_service(claims)
            won = set((yield from mapped(attrgetter("index"), winners)))
            ids = {one.id for one in winners}
            losers = yield from filtered(lambda one: one.id not in ids, claims)
        sets.gaps = won - taken
        # An unknown original goes with its number. On its return it would otherwise displace
        # a healthy instance, although its own machine may just have booted.
        losers += yield from filtered(
            lambda one: (
                one.index not in won
                and (one.index in claimed or one.index not in self._numbers)
            ),
            sets.away,
        )
        if not losers:
            return []
        yield from sets.drop(losers)
        distinct = {one.id: one for one in reversed(losers)}
        return (yield from filtered(self._needs_stop, list(distinct.values())))

    def _has_place_for_all(self) -> bool:
        """Say whether no claim can lose, without the cost of reading a large job's numbers."""
        counted = self._sets.counted()
        return (
            self._job.type is JobType.SERVICE
            and len(counted) <= self._open_count
            and FAILED not in map(attrgetter("client_status"), counted)
        )

    def _needs_stop(self, loser: Allocation) -> bool:
        # A failed loser is stopped too, or it would take the next place that becomes free.
        is_stopped = loser.is_server_terminal or loser.id in self._lost_ids
        return not is_stopped and loser.client_status != COMPLETE

    def _winners_of_service(self, claims: list[Allocation]) -> Steps[list[Allocation]]:
        versions = self._inputs.view.versions_of(self._job.key)
        first, second = yield from _in_turn(claims, self._rank_in_service)
        winners: list[Allocation] = []
        for count, one in enumerate(first + second, 1):
            if count % STEP_RECORDS == 0:
                yield
            place = self._steady_count + len(winners)
            if place >= self._group.count:
                break
            # A scale-up, or a run after a stop, brings back no number beyond the count.
            is_called_off = (
                self._instance(one).is_terminal
                and one.index not in self._numbers
                and not _has_always_had(place, one, versions)
            )
            if not is_called_off:
                winners.append(one)
        return winners

    def _instance(self, claim: Allocation) -> Allocation:
        """Return the outgoing allocation in place of its copy that has ended."""
        return self._outgoing.get(claim.id, claim) if claim.is_terminal else claim

    def _rank_in_service(self, claim: Allocation) -> tuple[int, ...]:
        """Order: staying, unknown, leaving, ended."""
        one = self._instance(claim)
        if one.is_terminal or one.id in self._lost_ids:
            # An instance that ended before a scale-down must not take the place of one that
            # has served since, whose disk and fence are what counts. The version alone does not
            # tell while an update waits. The index of a stop is no help: a node's return raises it.
            has_failed = one.client_status == FAILED and not one.is_server_terminal
            has_just_ended = one.id in self._lost_ids or (
                has_failed and one.modify_index > self._job.job_modify_index
            )
            return True, -one.job_version, not has_just_ended, has_failed
        if not self._group.on_disconnect.replace:
            # A later scale-up would start a second copy of a stopped unknown instance.
            return False, one.is_migrating
        # If a scale-down spared a leaving instance, the drain would still stop that one.
        return (
            False,
            is_leaving(self._inputs.view, one),
            one.is_unknown,
            one.is_migrating,
        )

    def _winners_of_batch(
        self, claims: list[Allocation], taken: set[int], allocations: list[Allocation]
    ) -> Steps[list[Allocation]]:
        """Let a number beyond the count stay only in place of a lower one that has finished.

        Each number may have its own share of the work, which the job would otherwise end without.
        """
        versions = VersionComparer(self._job, self._inputs.view)
        done = yield from filtered(
            lambda one: self._has_finished(one) and not versions.needs_replacement(one),
            allocations,
        )
        done_ids = {one.id for one in done}
        first, _ = yield from _in_turn(
            claims, lambda one: (one.index, one.id not in done_ids, one.is_terminal)
        )
        within = yield from filtered(
            lambda one: (
                one.index in self._numbers
                and (one.index in taken or one.id not in done_ids)
            ),
            first,
        )
        beyond = yield from filtered(
            lambda one: one.index not in self._numbers and one.index in taken, first
        )
        finished = set((yield from mapped(attrgetter("index"), done)))
        finished -= set((yield from mapped(attrgetter("index"), within)))
        spare = sorted((x for x in finished if x in self._numbers), reverse=True)
        self._sets.covered = set(spare[: len(beyond)])
        return within + beyond[: len(spare)]

    def _has_finished(self, one: Allocation) -> bool:
        if one.is_server_terminal:  # killed tasks are reported as complete too
            return has_done_its_work(self._inputs.view, one)
        return one.client_status == COMPLETE and not self._inputs.has_ended_early(one)


def _in_turn(
    claims: list[Allocation], rank: Callable[[Allocation], tuple[int, ...]]
) -> Steps[tuple[list[Allocation], list[Allocation]]]:
    """Sort by rank and number; return the best claim of each name, and the other claims."""
    best: dict[str, Allocation] = {}
    others: list[Allocation] = []
    ranked = yield from ordered(claims, lambda one: (rank(one), _by_number(one)))
    for count, one in enumerate(ranked, 1):
        if count % STEP_RECORDS == 0:
            yield
        if best.setdefault(one.name, one) is not one:
            others.append(one)
    return list(best.values()), others


def _has_always_had(place: int, ended: Allocation, versions: Iterable[Job]) -> bool:
    """Say whether each version after the allocation's own has had this place, counted from 0."""
    for later in versions:
        if (
            later.create_index == ended.job_create_index
            and later.version > ended.job_version
        ):
            group = later.group(ended.task_group)
            if later.stop or group is None or group.count <= place:
                return False
    return True


def _stop_or_lose(
    inputs: ReconcilerInput,
    allocation: Allocation,
    reason: StopReason = StopReason.NOT_NEEDED,
) -> Stop:
    """Return a stop without replacement; as lost if the node is gone."""
    is_lost = not allocation.is_terminal and inputs.is_gone(allocation)
    return lost_stop(allocation) if is_lost else stop(allocation, reason)


def _update(
    inputs: ReconcilerInput,
    sets: _Classified,
    found: Reconciled,
    group: TaskGroup,
    versions: VersionComparer,
) -> Steps[None]:
    """Sort outdated allocations into in-place and destructive updates."""
    changes = found.changes_of(group.name)
    for count, allocation in enumerate(sets.kept):
        if count % STEP_RECORDS == 0:
            yield
        if (
            versions.is_current(allocation)
            or allocation.is_unknown
            or stays(inputs.view, allocation)
        ):
            changes.ignored += 1
            continue
        request = PlacementRequest(
            allocation.name,
            group,
            allocation,
            stop_reason=StopReason.UPDATING,
            is_update=True,
        )
        if versions.needs_replacement(allocation):
            found.replacements.append(request)
            changes.updated += 1
        elif allocation.is_terminal:
            changes.ignored += 1
        else:
            found.updates.append(InPlace(allocation, group, request))
            changes.updated_in_place += 1


def _delay_replacements(
    inputs: ReconcilerInput,
    sets: _Classified,
    found: Reconciled,
    group: TaskGroup,
    allocations: list[Allocation],
) -> Steps[None]:
    """Find the instances that have ended and must not be replaced yet."""
    waiting = found.waiting[group.name] = []
    found.retry_by(min(sets.retries_ns, default=None))
    if not (sets.lost or sets.vacated):
        return
    completed_ids = yield from ids_of_completed(allocations)
    for count, one in enumerate((*sets.lost, *sets.vacated.values()), 1):
        if count % STEP_RECORDS == 0:
            yield
        if one.next_allocation or one.index not in sets.gaps:
            continue
        if one.client_status == COMPLETE:
            due = completed_due_at_ns(one, completed_ids)
        else:
            due = inputs.stopped_at_ns(one)
        if due > inputs.now_ns:
            sets.gaps.remove(one.index)
            waiting.append(one)
            found.retry_by(due)


def ids_of_completed(allocations: Sequence[Allocation]) -> Steps[set[str]]:
    """Return the ids of the allocations that are complete and were not told to stop."""
    completed = yield from filtered(
        lambda one: one.client_status == COMPLETE and not one.is_server_terminal,
        allocations,
    )
    return {one.id for one in completed}


def _place(
    inputs: ReconcilerInput,
    sets: _Classified,
    found: Reconciled,
    group: TaskGroup,
    job: Job,
) -> Steps[None]:
    """Replace what failed, fill up what is missing, move what is marked."""
    changes, steady = found.changes_of(group.name), inputs.steady_in(group)
    found.placements += yield from mapped(
        lambda failed: PlacementRequest(
            failed.name,
            group,
            failed,
            stop_reason=StopReason.RESCHEDULED,
            is_rescheduling=True,
        ),
        (yield from ordered(sets.now, _by_number)),
    )
    waiting = found.waiting[group.name]
    counted = sum(map(len, (sets.kept, sets.migrating, sets.now, waiting)))
    missing = max(0, group.count - steady.total - counted)
    if missing:
        taken = yield from sets.taken()
        taken.update((yield from mapped(attrgetter("index"), waiting)))
        requests = yield from _successors(inputs.view, sets, group, taken)
        late = yield from ordered(list(sets.gaps - taken), int)
        taken.update(late, sets.covered)
        unused = (number for number in steady.other_numbers() if number not in taken)
        free = itertools.chain(late, unused)
        while count := min(missing - len(requests), STEP_RECORDS):
            yield
            requests += (
                PlacementRequest(f"{job.id}.{group.name}[{number}]", group)
                for number in itertools.islice(free, count)
            )
        found.placements += requests
    changes.placed += len(sets.now) + missing
    for count, marked in enumerate((yield from ordered(sets.migrating, _by_number)), 1):
        if count % STEP_RECORDS == 0:
            yield
        request = PlacementRequest(marked.name, group, marked)
        is_gone = inputs.is_gone(marked)
        if inputs.runs_beside_copy(marked):
            found.outgoing_ids[marked.id] = marked.id
        elif inputs.needs_room_to_move(marked):
            reason = StopReason.NODE_DOWN if is_gone else StopReason.MIGRATING
            request = request._replace(stop_reason=reason, is_update=True)
        else:
            make_stop = lost_stop if is_gone else stop
            found.stops.append(make_stop(marked, StopReason.MIGRATING))
        found.placements.append(request)
    changes.migrated += len(sets.migrating)


def _successors(
    view: WorkView, sets: _Classified, group: TaskGroup, taken: set[int]
) -> Steps[list[PlacementRequest]]:
    """Return replacements of lost and ended allocations, and add their numbers to `taken`."""
    away_ids = {one.id for one in sets.away if not is_in_doubt(view, one)}
    requests: list[PlacementRequest] = []
    gone = [*sets.lost, *sets.away, *sets.vacated.values()]
    # Copies go first: an outgoing allocation would wait for ever if another took the place.
    copy_ids = {one.next_allocation for one in sets.outgoing}
    gone = yield from ordered(gone, lambda x: (x.id not in copy_ids, _by_number(x)))
    for count, lost in enumerate(gone, 1):
        if count % STEP_RECORDS == 0:
            yield
        is_free = lost.index in sets.gaps and lost.index not in taken
        if is_free and not lost.next_allocation:
            taken.add(lost.index)
            requests.append(
                PlacementRequest(
                    lost.name, group, lost, is_rescheduling=lost.id in away_ids
                )
            )
    return requests


def _by_number(allocation: Allocation) -> tuple[int, int, str]:
    return allocation.index, allocation.create_index, allocation.id


def _follow_ups(later: list[_DelayedReschedule]) -> Steps[list[FollowUp]]:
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
