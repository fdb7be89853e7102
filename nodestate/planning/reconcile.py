"""Reconciling a job: what it wants, compared with the allocations that there are.

The result says what is to stop, to be updated and to be placed; `placement` finds the nodes.
A reconciler is a generator that yields whenever others may have their turn.
"""

from collections import Counter
from collections.abc import Generator, Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol, TypeVar

from nodestate.fsm.state import State
from nodestate.model.allocation import (
    CLIENT_TERMINAL,
    COMPLETE,
    FAILED,
    MIGRATING,
    NODE_DOWN,
    NODE_TAINTED,
    NOT_NEEDED,
    RESCHEDULED,
    UPDATING,
    Allocation,
    RescheduleEvent,
    RescheduleTracker,
)
from nodestate.model.evaluation import Evaluation, Stop
from nodestate.model.job import Job, JobType, JobVersionKey, ReschedulePolicy, TaskGroup
from nodestate.model.node import Node, NodeKey
from nodestate.planning.disconnects import (
    RECONNECTED,
    Absence,
    absence_of,
    reconnect_losers,
)
from nodestate.planning.placement import is_ready
from nodestate.planning.updates import is_destructive

T = TypeVar("T")

Steps = Generator[None, None, T]
"""Work in steps: `None` after each of them, and in the end the result."""

STEP_RECORDS: Final = 128
"""How many allocations are looked at in one step."""


class WorkView(Protocol):
    """What a reconciler reads besides the job's own records."""

    def node(self, key: NodeKey) -> Node | None:
        """Return the node, `None` if there is none."""

    def job_of(self, allocation: Allocation) -> Job | None:
        """Return the job as the allocation runs it."""


class Subject(NamedTuple):
    """What is looked at: an evaluation, its job, all allocations of all its versions.

    `job` is `None` once it is purged. `now_ns` is one time for the whole look.
    `held_ids` are failed allocations that their deployment does not let be rescheduled.
    """

    evaluation: Evaluation
    job: Job | None
    allocations: tuple[Allocation, ...]
    view: WorkView
    now_ns: int
    held_ids: frozenset[str] = frozenset()

    @property
    def is_stopped(self) -> bool:
        """Say whether nothing of the job is to run."""
        return self.job is None or self.job.stop

    def is_gone(self, key: NodeKey) -> bool:
        """Say whether what is on the node is lost, unless it is `unknown`."""
        node = self.view.node(key)
        return node is None or node.is_silent

    def absence(self, unknown: Allocation) -> Absence:
        """Return what to do about an unknown allocation."""
        node, job = self.view.node(unknown.node_key), self.view.job_of(unknown)
        return absence_of(unknown, node, job, self.evaluation.id, self.now_ns)


class Wanted(NamedTuple):
    """An allocation that is to be placed, on `node_key` if that is given.

    `previous` is the one whose place it takes. `stop_text` says that the previous one is
    to stop, but only if this one is placed; `is_update` that it still runs, and makes
    room only then. `is_rescheduling` says that it replaces one that failed.
    `old_job` is the earlier version that it is to run, of which `group` then is a part.
    """

    name: str
    group: TaskGroup
    previous: Allocation | None = None
    stop_text: str = ""
    is_update: bool = False
    is_rescheduling: bool = False
    node_key: NodeKey | None = None
    is_canary: bool = False
    old_job: Job | None = None


class InPlace(NamedTuple):
    """An allocation that may go on as one of the new version, if it still fits its node.

    Otherwise it is replaced by what `instead` says.
    """

    allocation: Allocation
    group: TaskGroup
    instead: Wanted


class _Later(NamedTuple):
    due_at_ns: int
    allocation: Allocation


class Follower(NamedTuple):
    """Failed allocations that are replaced later, by one evaluation at `due_at_ns`."""

    due_at_ns: int
    allocations: tuple[Allocation, ...]


@dataclass(kw_only=True, slots=True)
class Changes:
    """What becomes of a group, in numbers: what a dry run shows."""

    ignored: int = 0
    placed: int = 0
    migrated: int = 0
    stopped: int = 0
    updated_in_place: int = 0
    updated: int = 0
    canaries: int = 0
    deferred: int = 0
    """Destructive updates that are left for later passes; they count as `ignored`, too."""


@dataclass(kw_only=True, slots=True)
class Reconciled:
    """What is wanted: the stops happen whatever becomes of the placements.

    `kept` has by group the allocations that count as instances, outdated ones included.
    """

    stops: list[Stop] = field(default_factory=list)
    updates: list[InPlace] = field(default_factory=list)
    replacements: list[Wanted] = field(default_factory=list)
    placements: list[Wanted] = field(default_factory=list)
    later: list[_Later] = field(default_factory=list)
    kept: dict[str, list[Allocation]] = field(default_factory=dict)
    changes: dict[str, Changes] = field(default_factory=dict)

    @property
    def followers(self) -> list[Follower]:
        """Return the failed allocations to reschedule later, unless updated now."""
        replaced = {one.previous.id for one in self.replacements if one.previous}
        return _followers(
            [one for one in self.later if one.allocation.id not in replaced]
        )

    def changes_of(self, group_name: str) -> Changes:
        """Return the numbers of a group."""
        return self.changes.setdefault(group_name, Changes())

    def queued(self) -> Counter[str]:
        """Return how many allocations of each group are wanted now."""
        return Counter(
            wanted.group.name for wanted in (*self.replacements, *self.placements)
        )


def lost_stop(allocation: Allocation, description: str = NODE_DOWN) -> Stop:
    """Return the stop of an allocation whose node will never report it."""
    return Stop(
        id=allocation.id,
        node_key=allocation.node_key,
        description=description,
        is_lost=True,
    )


def stop(allocation: Allocation, description: str = NOT_NEEDED) -> Stop:
    """Return the stop of an allocation."""
    return Stop(id=allocation.id, node_key=allocation.node_key, description=description)


def in_order(allocations: Iterable[Allocation]) -> list[Allocation]:
    """Return allocations in the order in which they were made."""
    return sorted(allocations, key=lambda one: (one.create_index, one.id))


def sweep_lost(subject: Subject) -> Steps[list[Stop]]:
    """Return the stops that end what was still stopping when its node went away."""
    swept: list[Stop] = []
    for count, allocation in enumerate(subject.allocations):
        if count % STEP_RECORDS == 0:
            yield
        if not allocation.is_server_terminal:
            continue
        if allocation.client_status in CLIENT_TERMINAL:
            continue
        if subject.is_gone(allocation.node_key):
            swept.append(lost_stop(allocation))
    return swept


def stop_all(
    subject: Subject, allocations: Iterable[Allocation], found: Reconciled
) -> None:
    """Stop what still runs of a job, or of a group, that is not wanted any more."""
    for allocation in allocations:
        if allocation.is_terminal:
            continue
        is_gone = subject.is_gone(allocation.node_key)
        found.stops.append(lost_stop(allocation) if is_gone else stop(allocation))
        found.changes_of(allocation.task_group).stopped += 1


class Versions:
    """Compares what allocations run with what the job is now; once for each version."""

    def __init__(self, job: Job, view: WorkView) -> None:
        self._job = job
        self._view = view
        self._is_destructive: dict[tuple[JobVersionKey, str], bool] = {}

    def is_current(self, allocation: Allocation) -> bool:
        """Say whether the allocation runs the job as it is wanted now."""
        job = self._job
        return (
            allocation.job_modify_index == job.job_modify_index
            and allocation.job_create_index == job.create_index
        )

    def needs_replacement(self, allocation: Allocation) -> bool:
        """Say whether the allocation cannot go over to the job as it is now.

        One of a job that was purged never can: it counts for that one, and has its type.
        """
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
"""How many earlier replacements are remembered where their number is not limited."""
DELAY_NS_MAX: Final = 2**63 - 1
"""Of a longer one the end could not be written."""


def events_of(allocation: Allocation) -> tuple[RescheduleEvent, ...]:
    """Return the replacements that led to the allocation, the oldest first."""
    tracker = allocation.reschedule_tracker
    return tracker.events if tracker is not None else ()


def failed_at_ns(allocation: Allocation) -> int:
    """Return when its last task ended; if none says so, when it was last written.

    It never is later than that, whatever its agent's clock says.
    """
    finished = [
        state.finished_at.ns for state in (allocation.task_states or {}).values()
    ]
    written = allocation.modify_time
    return min(max(finished, default=0) or written, written)


def next_delay_ns(allocation: Allocation, policy: ReschedulePolicy) -> int:
    """Return how long after its failure the allocation is replaced."""
    return min(_delay_ns(allocation, policy), DELAY_NS_MAX)


def _delay_ns(allocation: Allocation, policy: ReschedulePolicy) -> int:
    """Return what the policy says of that.

    A delay that has grown to its limit begins again once an allocation has lived for
    longer than that.
    """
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


def may_reschedule(allocation: Allocation, policy: ReschedulePolicy | None) -> bool:
    """Say whether the policy allows a failed allocation another attempt, now or later."""
    if policy is None or allocation.is_server_terminal:
        return False
    if policy.unlimited:
        return True
    attempts = _attempts_since(allocation, policy, failed_at_ns(allocation))
    is_soon = next_delay_ns(allocation, policy) < policy.interval
    return attempts < policy.attempts and is_soon


def _attempts_since(
    allocation: Allocation, policy: ReschedulePolicy, until_ns: int
) -> int:
    return sum(
        until_ns - event.reschedule_time < policy.interval
        for event in events_of(allocation)
    )


def tracker_after(
    failed: Allocation, policy: ReschedulePolicy | None, now_ns: int
) -> RescheduleTracker:
    """Return what the replacement of a failed allocation remembers."""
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
# Each group is to have as many allocations as it counts, each under a name of its own with
# the lowest free number.

SOON_NS: Final = 1_000_000_000
"""What is due within this time is done now."""
WINDOW_NS: Final = 5_000_000_000
"""What is due within this time of the first shares an evaluation with it."""


class _Sets:
    """The allocations of a group, by what is to become of them.

    `kept` are those that count, failed ones among them that are not replaced now. `ended`
    is batch work that was told to stop, and had ended well. `away` are unknown ones, which
    are replaced without being stopped.
    """

    __slots__ = ("away", "ended", "kept", "later", "lost", "migrating", "now")

    def __init__(self) -> None:
        self.kept: list[Allocation] = []
        self.ended: list[Allocation] = []
        self.migrating: list[Allocation] = []
        self.lost: list[Allocation] = []
        self.away: list[Allocation] = []
        self.now: list[Allocation] = []
        self.later: list[_Later] = []

    def keep_ended(self) -> None:
        """Count what has ended, each name once: it may have been placed again since."""
        names = {one.name for one in (*self.kept, *self.migrating, *self.now)}
        for allocation in self.ended:
            if allocation.name not in names:
                names.add(allocation.name)
                self.kept.append(allocation)

    def drop(self, allocations: Iterable[Allocation]) -> None:
        """Count these no more."""
        ids = {allocation.id for allocation in allocations}
        self.kept = [one for one in self.kept if one.id not in ids]
        self.migrating = [one for one in self.migrating if one.id not in ids]
        self.now = [one for one in self.now if one.id not in ids]
        self.later = [one for one in self.later if one.allocation.id not in ids]

    def taken(self) -> set[int]:
        """Return the numbers of names that are in use."""
        return {
            allocation.index for allocation in (*self.kept, *self.migrating, *self.now)
        }


def reconcile_generic(subject: Subject) -> Steps[Reconciled]:
    """Return what is to change so that the job has what it wants."""
    found = Reconciled(stops=(yield from sweep_lost(subject)))
    job = subject.job
    if job is None or job.stop:
        stop_all(subject, in_order(subject.allocations), found)
        return found
    groups: dict[str, list[Allocation]] = {group.name: [] for group in job.task_groups}
    unwanted: list[Allocation] = []
    for allocation in in_order(subject.allocations):
        if allocation.job_type is JobType.SYSTEM:
            # A job that was purged has left it, under the same name on every node.
            unwanted.append(allocation)
        else:
            groups.get(allocation.task_group, unwanted).append(allocation)
    stop_all(subject, unwanted, found)
    versions = Versions(job, subject.view)
    for group in job.task_groups:
        sets = yield from _classify(subject, job, group, groups[group.name])
        _stop_lost(sets, found, group)
        _stop_reconnect_losers(subject, sets, found, group, versions)
        _stop_surplus(subject, sets, found, group)
        yield from _update(sets, found, group, versions)
        _place(subject, sets, found, group, job)
        found.later += sets.later
        found.kept[group.name] = sets.kept
    return found


def _classify(
    subject: Subject, job: Job, group: TaskGroup, allocations: list[Allocation]
) -> Steps[_Sets]:
    sets = _Sets()
    for count, allocation in enumerate(allocations):
        if count % STEP_RECORDS == 0:
            yield
        if allocation.is_terminal:
            _classify_over(subject, job, group, allocation, sets)
        elif allocation.is_unknown:
            _classify_unknown(subject, group, allocation, sets)
        elif allocation.is_migrating:
            sets.migrating.append(allocation)
        elif subject.is_gone(allocation.node_key):
            sets.lost.append(allocation)
        else:
            sets.kept.append(allocation)
    sets.keep_ended()
    return sets


def _classify_unknown(
    subject: Subject, group: TaskGroup, allocation: Allocation, sets: _Sets
) -> None:
    absence = subject.absence(allocation)
    if absence is Absence.WAIT:
        sets.kept.append(allocation)
    elif absence is Absence.REPLACE and allocation.index < group.count:
        sets.away.append(allocation)
    else:
        sets.lost.append(allocation)


def _classify_over(
    subject: Subject, job: Job, group: TaskGroup, allocation: Allocation, sets: _Sets
) -> None:
    """Keep what is over and still counts: finished batch work, failures to live with."""
    is_batch = job.type is JobType.BATCH
    if allocation.next_allocation or _is_history(allocation, job):
        return
    if allocation.is_server_terminal:
        if is_batch and allocation.is_successful:
            sets.ended.append(allocation)
    elif allocation.client_status == COMPLETE:
        # A service must not end: it is placed again.
        if is_batch:
            sets.kept.append(allocation)
    elif allocation.client_status == FAILED:
        _classify_failed(subject, group, allocation, sets)


def _is_history(allocation: Allocation, job: Job) -> bool:
    """Say whether it is of a job that was purged, or of work that is wanted anew."""
    if allocation.job_create_index != job.create_index:
        return True
    return job.type is JobType.BATCH and allocation.job_version < job.version


def _classify_failed(
    subject: Subject, group: TaskGroup, allocation: Allocation, sets: _Sets
) -> None:
    policy = group.reschedule_policy
    if allocation.desired_transition.force_reschedule:
        sets.now.append(allocation)
        return
    is_held = allocation.id in subject.held_ids
    if is_held or policy is None or not may_reschedule(allocation, policy):
        sets.kept.append(allocation)
        return
    due = due_at_ns(allocation, policy)
    follower_id = allocation.followup_eval_id
    # A dry run's evaluation has no id, and nothing waits for it.
    is_asked_for = follower_id != "" and follower_id == subject.evaluation.id
    if is_asked_for or due <= subject.now_ns + SOON_NS:
        sets.now.append(allocation)
        return
    sets.kept.append(allocation)
    if not allocation.followup_eval_id:
        sets.later.append(_Later(due, allocation))


def _stop_lost(sets: _Sets, found: Reconciled, group: TaskGroup) -> None:
    found.stops += [lost_stop(allocation) for allocation in sets.lost]
    found.changes_of(group.name).stopped += len(sets.lost)


def _stop_reconnect_losers(
    subject: Subject,
    sets: _Sets,
    found: Reconciled,
    group: TaskGroup,
    versions: Versions,
) -> None:
    counted = (*sets.kept, *sets.migrating, *sets.now)
    losers = reconnect_losers(group, counted, versions.needs_replacement)
    if losers:
        sets.drop(losers)
        found.stops += [_end(subject, one, RECONNECTED) for one in losers]
        found.changes_of(group.name).stopped += len(losers)


def _stop_surplus(
    subject: Subject, sets: _Sets, found: Reconciled, group: TaskGroup
) -> None:
    """Stop what there is too much of: what would move, then the highest numbers.

    Less of it is stopped for each that has failed: such a one is not replaced then.
    """
    room = group.count - len(sets.kept) - len(sets.migrating)
    if len(sets.now) <= room:
        return
    surplus = max(0, -room)
    # What is over cannot be stopped, only not be replaced. It comes first, or the next look
    # would stop what was placed instead of it.
    over = [one for one in sets.kept if one.is_terminal]
    dropped = _highest(over)[:surplus]
    running = [one for one in sets.kept if not one.is_terminal]
    stopped = [*_highest(sets.migrating), *_highest(running)][: surplus - len(dropped)]
    stopped += _highest(sets.now)[: len(sets.now) - max(0, room)]
    sets.drop((*stopped, *dropped))
    found.stops += [_end(subject, allocation) for allocation in stopped]
    found.changes_of(group.name).stopped += len(stopped)


def _end(subject: Subject, allocation: Allocation, text: str = NOT_NEEDED) -> Stop:
    """Return the stop of one that nothing replaces; a marked one's node may be gone."""
    is_lost = not allocation.is_terminal and subject.is_gone(allocation.node_key)
    return lost_stop(allocation) if is_lost else stop(allocation, text)


def _highest(allocations: list[Allocation]) -> list[Allocation]:
    """Return them by number, the highest first; what shares a name with one comes last."""
    seen: set[str] = set()
    first: list[Allocation] = []
    again: list[Allocation] = []
    for allocation in sorted(
        allocations, key=lambda one: (one.index, one.create_index, one.id), reverse=True
    ):
        (again if allocation.name in seen else first).append(allocation)
        seen.add(allocation.name)
    return first + again


def _update(
    sets: _Sets, found: Reconciled, group: TaskGroup, versions: Versions
) -> Steps[None]:
    """Bring what is kept to the newest version of the job."""
    changes = found.changes_of(group.name)
    for count, allocation in enumerate(sets.kept):
        if count % STEP_RECORDS == 0:
            yield
        if versions.is_current(allocation) or allocation.is_unknown:
            changes.ignored += 1
            continue
        wanted = Wanted(
            allocation.name, group, allocation, stop_text=UPDATING, is_update=True
        )
        if versions.needs_replacement(allocation):
            found.replacements.append(wanted)
            changes.updated += 1
        elif allocation.is_terminal:
            changes.ignored += 1
        else:
            found.updates.append(InPlace(allocation, group, wanted))
            changes.updated_in_place += 1


def _place(
    subject: Subject, sets: _Sets, found: Reconciled, group: TaskGroup, job: Job
) -> None:
    """Replace what failed, fill up what is missing, move what is marked."""
    changes = found.changes_of(group.name)
    for failed in sorted(sets.now, key=_by_number):
        found.placements.append(
            Wanted(
                failed.name,
                group,
                failed,
                stop_text=RESCHEDULED,
                is_rescheduling=True,
            )
        )
    missing = max(0, group.count - len(sets.kept) - len(sets.migrating) - len(sets.now))
    found.placements += _missing(sets, group, job, missing)
    changes.placed += len(sets.now) + missing
    for marked in sorted(sets.migrating, key=_by_number):
        is_gone = subject.is_gone(marked.node_key)
        found.stops.append(
            lost_stop(marked, MIGRATING) if is_gone else stop(marked, MIGRATING)
        )
        found.placements.append(Wanted(marked.name, group, marked))
    changes.migrated += len(sets.migrating)


def _missing(sets: _Sets, group: TaskGroup, job: Job, missing: int) -> list[Wanted]:
    """Return as many as are missing: first those that take a lost one's place."""
    if not missing:
        return []
    taken = sets.taken()
    wanted: list[Wanted] = []
    for lost in sorted((*sets.lost, *sets.away), key=_by_number):
        is_free = 0 <= lost.index < group.count and lost.index not in taken
        if is_free and not lost.next_allocation and len(wanted) < missing:
            taken.add(lost.index)
            wanted.append(Wanted(lost.name, group, lost))
    number = 0
    while len(wanted) < missing:
        if number not in taken:
            wanted.append(Wanted(f"{job.id}.{group.name}[{number}]", group))
        number += 1
    return wanted


def _by_number(allocation: Allocation) -> tuple[int, int, str]:
    return allocation.index, allocation.create_index, allocation.id


def _followers(later: list[_Later]) -> list[Follower]:
    """Gather what is to be replaced later: what is due together has one evaluation."""
    windows: list[tuple[int, list[Allocation]]] = []
    for due, allocation in sorted(
        later, key=lambda one: (one.due_at_ns, one.allocation.id)
    ):
        if not windows or due - windows[-1][0] >= WINDOW_NS:
            windows.append((due, []))
        windows[-1][1].append(allocation)
    return [Follower(due, tuple(allocations)) for due, allocations in windows]


# System jobs: each ready node has as many allocations as the group counts.

STEP_NODES: Final = 64
"""How many nodes are looked at in one step."""

_Place = tuple[NodeKey, str]
"""A node and a name on it."""


def reconcile_system(
    subject: Subject, ready_keys: Iterable[NodeKey]
) -> Steps[Reconciled]:
    """Return what is to change so that every ready node has what the job wants there.

    `ready_keys` are the nodes of the job's pool and datacenters that take placements.
    """
    found = Reconciled(stops=(yield from sweep_lost(subject)))
    job = subject.job
    allocations = in_order(subject.allocations)
    if job is None or job.stop:
        stop_all(subject, allocations, found)
        return found
    names = _names(job)
    for group in job.task_groups:
        found.changes_of(group.name)
    places = yield from _compare(subject, job, names, allocations, found)
    for count, key in enumerate(ready_keys):
        if count % STEP_NODES == 0:
            yield
        for name, group in names.items():
            if (key, name) not in places.taken:
                previous = places.ended.get((key, name))
                found.placements.append(Wanted(name, group, previous, node_key=key))
                found.changes_of(group.name).placed += 1
    return found


class _Places(NamedTuple):
    """Where something runs and goes on, and what has ended where, the last one of each."""

    taken: set[_Place]
    ended: dict[_Place, Allocation]


def _compare(
    subject: Subject,
    job: Job,
    names: dict[str, TaskGroup],
    allocations: list[Allocation],
    found: Reconciled,
) -> Steps[_Places]:
    places = _Places(set(), {})
    versions = Versions(job, subject.view)
    for count, allocation in enumerate(allocations):
        if count % STEP_RECORDS == 0:
            yield
        place = allocation.node_key, allocation.name
        group = names.get(allocation.name)
        if allocation.is_terminal:
            is_ended = not allocation.next_allocation
        elif group is None or place in places.taken:
            stop_all(subject, (allocation,), found)
            is_ended = False
        else:
            is_ended = not _look_at(subject, job, allocation, group, versions, found)
            if not is_ended:
                places.taken.add(place)
        if is_ended:
            places.ended[place] = allocation
    return places


def _names(job: Job) -> dict[str, TaskGroup]:
    """Return the names that every node has to have, each with its group."""
    return {
        f"{job.name}.{group.name}[{number}]": group
        for group in job.task_groups
        for number in range(group.count)
    }


def _look_at(
    subject: Subject,
    job: Job,
    allocation: Allocation,
    group: TaskGroup,
    versions: Versions,
    found: Reconciled,
) -> bool:
    """Say whether the allocation's place stays taken; and write down what it needs."""
    node = subject.view.node(allocation.node_key)
    changes = found.changes_of(group.name)
    if allocation.is_unknown and subject.absence(allocation) is not Absence.LOST:
        changes.ignored += 1
        return True
    if node is None or node.is_silent or allocation.is_unknown:
        found.stops.append(lost_stop(allocation))
        changes.stopped += 1
        return False
    if allocation.is_migrating:
        found.stops.append(stop(allocation, NODE_TAINTED))
        changes.migrated += 1
        return False
    is_targeted = job.is_for(node)
    is_current = versions.is_current(allocation)
    # What is left of a purged job of that id would hold the drain up for ever.
    is_left = node.is_draining and allocation.job_create_index == job.create_index
    if not is_targeted or not (is_current or is_left or is_ready(node)):
        found.stops.append(stop(allocation))
        changes.stopped += 1
        return False
    if is_current or node.is_draining:
        changes.ignored += 1
        return True
    wanted = Wanted(
        allocation.name,
        group,
        allocation,
        stop_text=UPDATING,
        is_update=True,
        node_key=allocation.node_key,
    )
    if versions.needs_replacement(allocation):
        found.replacements.append(wanted)
        changes.updated += 1
    else:
        found.updates.append(InPlace(allocation, group, wanted))
        changes.updated_in_place += 1
    return True


# Vacancies: since when there may be more room for evaluations that wait for it.
#
# Room comes with a node that is ready, and with an allocation whose agent has reported it
# over. Both say so in their records, so that nobody has to have seen it happen.

VACANCY_STEP_RECORDS = 1024
"""How many records are looked at in one step."""


class Vacancies(NamedTuple):
    """The index since which there has been no more room: anywhere, and by node's id.

    It may be higher than that: other changes of the same record count as well.
    """

    newest_index: int
    by_node_id: dict[str, int]


def find_vacancies(state: State, after_index: int) -> Steps[Vacancies]:
    """Return where room may have come about by later entries than `after_index`.

    Reads the state as it is in each step; what changes meanwhile may be found or not.
    """
    by_key: dict[NodeKey, int] = {}
    for count, (key, node) in enumerate(list(state.nodes.items())):
        if count % VACANCY_STEP_RECORDS == 0:
            yield
        if node.modify_index > after_index and is_ready(node):
            by_key[key] = node.modify_index
    for count, allocation in enumerate(list(state.allocations.values())):
        if count % VACANCY_STEP_RECORDS == 0:
            yield
        if allocation.modify_index <= after_index:
            continue
        if allocation.client_status in {COMPLETE, FAILED}:
            known = by_key.get(allocation.node_key, 0)
            by_key[allocation.node_key] = max(known, allocation.modify_index)
    by_node_id: dict[str, int] = {}
    for key, index in by_key.items():
        node_now = state.node(key)
        if node_now is not None and is_ready(node_now):
            by_node_id[node_now.id] = index
    return Vacancies(max(by_node_id.values(), default=0), by_node_id)
