"""Predicts what would become of the allocations on nodes that are drained, or lost, now.

A `DrainSimulation` simulates the leader and the agents on a private copy of the state. The drainer,
the scheduler and the deployment watcher plan as they do on the leader, and the state machine
applies their commands. The simulated agents obey at once, report every service healthy unless its
checks fail, and finish no batch work. The simulated clock stands still until there is nothing left
to do but wait.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import StrEnum
from itertools import chain
from typing import Final, NamedTuple

from msgspec.structs import replace

from nodestate.fsm.availability import first_verdict, is_canary
from nodestate.fsm.buckets import JobBuckets
from nodestate.fsm.indexes import GroupIndex, SortedInChunks
from nodestate.fsm.machine import apply
from nodestate.fsm.state import ALLOCATIONS, EVALUATIONS, State
from nodestate.fsm.tables import Change
from nodestate.model.allocation import (
    COMPLETE,
    RUNNING,
    Allocation,
    AllocMetric,
    DeploymentStatus,
    Health,
    ReportedAllocation,
    Standing,
    TaskState,
    present_health,
)
from nodestate.model.command import (
    AdvanceDeployments,
    AgentReport,
    Command,
    EvaluationChange,
    MissHeartbeats,
    RaiseVersion,
    ReportAllocations,
    SetDrain,
    UpdateEvaluations,
)
from nodestate.model.evaluation import EVAL_CANCELED, EVAL_PENDING, Evaluation
from nodestate.model.job import JobKey, JobType
from nodestate.model.node import DrainStrategy, NodeKey
from nodestate.model.outcome import Accepted
from nodestate.model.steps import Steps, mapped, ordered
from nodestate.model.text import Timestamp
from nodestate.model.versions import OLDEST_LIVE_VERSION
from nodestate.planning.deployments import plan_deployments
from nodestate.planning.disks import awaited_tasks
from nodestate.planning.drains import (
    GroupKey,
    WaitingDrains,
    drain_commands,
    in_batches,
    plan_drains,
)
from nodestate.planning.fleet import FleetCache, is_ready
from nodestate.planning.gaps import Gap, GroupWatch, Verdict
from nodestate.planning.reconciled import BY_CREATION
from nodestate.planning.roster import Rosters
from nodestate.planning.scheduling import Scheduling

ENTRY_RECORDS_MAX: Final = 64
"""The maximum number of placements, marks, reports or cancellations that a simulated drain applies
in one step."""
TURN_WORK_MIN: Final = 500
"""The minimum amount of work that `preview_in_turns` charges for a turn, since each turn copies the
tables."""


class Fate(StrEnum):
    """What becomes of an allocation."""

    NO_ROOM = "no_room"
    UNKNOWN = "unknown"
    """The rehearsal reached its work limit before the allocation's fate was decided."""
    MOVES = "moves"
    STOPS = "stops"
    STAYS = "stays"


class Leaves(StrEnum):
    """When an allocation is told to stop."""

    SOON = "soon"
    DEADLINE = "deadline"
    NEVER = "never"


class Prospect(NamedTuple):
    """The prediction for one allocation, whose record here is from before the simulation.

    `successor` is its replacement if it moves. `failure` has the search's metrics if it finds no
    room.
    """

    allocation: Allocation
    fate: Fate
    leaves: Leaves
    successor: Allocation | None = None
    failure: AllocMetric | None = None
    is_awaited: bool = False
    """Whether the drain moves it, and then waits for the copy of its disk."""
    is_held: bool = False
    """Whether the drain lets it run until the deadline, because its disk cannot follow."""


class Preview(NamedTuple):
    """The result of a simulated drain or loss of nodes.

    `prospects` has a prediction for each allocation, by job and then the oldest first. `verdicts`
    says what each group's users would notice. `is_complete` is false if the work limit was reached.
    """

    prospects: list[Prospect]
    is_complete: bool
    verdicts: list[Verdict]


def private_copy(state: State) -> State:
    """Return a copy of the state that commands can be applied to; the records are shared.

    The copy lacks what only requests need: their stored outcomes, and the sorted indexes of the
    largest tables, which would take the longest to copy. So no allocation or evaluation may be
    removed from the copy.
    """
    copy = State()
    tables = (table for table in State.tables if table.is_restored)
    for part in {part for table in tables for part in (table, *table.indexes)}:
        value = getattr(state, part.name)
        if isinstance(value, GroupIndex | JobBuckets):
            setattr(copy, part.name, value.fork())
        elif not isinstance(part, SortedInChunks):
            setattr(copy, part.name, part.copy(value))
    copy.allocations_by_job.attach(copy.allocations, copy.allocations_by_node)
    copy.indexes = state.indexes.copy()
    return copy


_Instance = tuple[JobKey, str, bool]
"""What a replacement has in common with its predecessor: job, name, and being a canary."""


def _instance_of(allocation: Allocation) -> _Instance:
    return allocation.job_key, allocation.name, is_canary(allocation)


def _due_ns(evaluation: Evaluation) -> int:
    delayed_ns = evaluation.create_time + evaluation.wait if evaluation.wait else 0
    return max(delayed_ns, evaluation.wait_until.ns)


def _is_told_to_leave(allocation: Allocation) -> bool:
    return allocation.is_terminal or allocation.is_unknown


class DrainSimulation:
    """Simulates one drain or loss of nodes, to predict what becomes of their allocations.

    `copy` must be a `private_copy`, which the simulation changes. `index` is the index of the last
    entry that the state has applied. The same state, index and time give the same preview.
    """

    def __init__(
        self,
        copy: State,
        index: int,
        now_ns: int,
        new_fleet: Callable[[], FleetCache] = FleetCache,
    ) -> None:
        self._state = copy
        self.index = index
        self._now_ns = now_ns
        self._seed_count = 0
        self.work = 0
        self._fleet = new_fleet()
        self._rosters = Rosters()
        self._waiting = WaitingDrains()
        self._deadline_ns: int | None = None
        # The nodes and allocations that the caller asked about, and what has become of them.
        self._keys: Sequence[NodeKey] = ()
        self._asked: dict[str, Allocation] = {}
        self._undecided: dict[_Instance, list[str]] = {}
        self._left: dict[str, Leaves] = {}
        self._awaited_ids: set[str] = set()
        self._held_ids: set[str] = set()
        self._without_room: Mapping[str, AllocMetric] = {}
        self._successors: dict[str, Allocation] = {}
        self._failures: dict[JobKey, dict[str, AllocMetric]] = {}
        self._watches: dict[GroupKey, GroupWatch] = {}
        self._stopped: set[GroupKey] = set()
        # What the leader and the agents have yet to look at.
        self._pending: dict[str, Evaluation] = {}
        self._changed_jobs: dict[JobKey, None] = {}
        self._has_vacancy = False
        if copy.version < OLDEST_LIVE_VERSION:
            # A server without a leader may have an old state, whose rules would not fit today's
            # plans. The real drain could only begin after this entry too.
            self._apply(RaiseVersion(at_ns=now_ns, version=OLDEST_LIVE_VERSION))

    def ask_about(self, keys: Sequence[NodeKey]) -> Steps[int]:
        """Choose the nodes to preview, and return how many allocations they run.

        Call this once, before `preview`.
        """
        self._keys = keys
        for key in keys:
            yield
            for one in self._state.allocations_on(key):
                if one.is_terminal or (one.next_allocation and not one.is_outgoing):
                    continue
                self._asked[one.id] = one
                if (group := (one.job_key, one.task_group)) not in self._watches:
                    self._watches[group] = GroupWatch(self._state, one)
                if not is_canary(one):
                    self._watches[group].leaving.append(one)
                if not one.job_type.runs_on_every_node:
                    self._undecided.setdefault(_instance_of(one), []).append(one.id)
        return len(self._asked)

    def preview(
        self,
        strategy: DrainStrategy | None,
        work_max: int,
        only: Sequence[NodeKey] | None = None,
        reopened: Sequence[NodeKey] = (),
    ) -> Steps[Preview]:
        """Simulate draining the chosen nodes by `strategy`, or losing them if it is `None`.

        `work_max` limits the sum of the planning steps and the records written. The nodes in
        `reopened` are made eligible again at the end.

        If `only` is given, just those nodes are drained or lost. The other chosen nodes go on as
        they are, for example with a drain of their own. Blocked evaluations are then tried first,
        because the leader may be about to give them room that has just been freed.
        """
        is_complete = True
        if only is not None:
            self._keys, self._has_vacancy = only, True
        self._state.on_change.append(self._note)
        try:
            for _ in chain(self._play(strategy), self._reopen(reopened)):
                self.work += 1
                if self.work > work_max:
                    is_complete = False
                    break
                yield
        finally:
            # Without these cycles the copy is freed at once, not by the garbage collector.
            self._rosters.close()
            self._waiting.close()
            self._state.on_change.clear()
        asked = yield from ordered(
            list(self._asked.values()), lambda one: (one.job_key, BY_CREATION(one))
        )
        prospects = yield from mapped(
            lambda one: self._prospect(one, is_complete=is_complete), asked
        )
        prospects = yield from mapped(self._with_disk, prospects)
        watches = list(self._watches.values())
        verdicts = yield from mapped(lambda one: one.verdict(strategy), watches)
        return (yield from _summed_up(Preview(prospects, is_complete, verdicts)))

    def _prospect(self, one: Allocation, *, is_complete: bool) -> Prospect:
        leaves = self._left.get(one.id, Leaves.NEVER)
        watch, stored = (
            self._watches[one.job_key, one.task_group],
            self._state.allocations,
        )
        watch.is_late |= leaves is Leaves.DEADLINE and one.id not in self._held_ids
        copy = stored.get(stored[one.id].next_allocation) if one.is_outgoing else None
        if copy is not None and not copy.is_terminal and leaves is not Leaves.NEVER:
            return Prospect(one, Fate.MOVES, leaves, copy)
        if one.id in self._successors:
            return Prospect(one, Fate.MOVES, leaves, self._successors[one.id])
        if not is_complete:
            return Prospect(one, Fate.UNKNOWN, leaves)
        failure = self._failures.get(one.job_key, {}).get(one.task_group)
        failure = failure or self._without_room.get(one.id)
        stays = leaves is Leaves.NEVER
        # Batch work that may finish where it is needs no room.
        if failure is None or (
            one.job_type.runs_on_every_node
            or (stays and one.job_type.runs_to_completion)
        ):
            return Prospect(one, Fate.STAYS if stays else Fate.STOPS, leaves)
        watch.lacks_room = True
        return Prospect(one, Fate.NO_ROOM, leaves, failure=failure)

    def _with_disk(self, prospect: Prospect) -> Prospect:
        id_ = prospect.allocation.id
        if id_ not in self._awaited_ids:
            return prospect
        if prospect.leaves is Leaves.SOON:
            return prospect._replace(is_awaited=True)
        return prospect._replace(is_held=id_ in self._held_ids)

    # The log

    def _new_seed(self) -> bytes:
        self._seed_count += 1
        return b"preview" + self._seed_count.to_bytes(9, "big")

    def _apply(self, command: Command) -> Accepted | None:
        self.index += 1
        applied = apply(self._state, self.index, command)
        self.work += len(applied.events)
        while self._stopped:
            self._watches[self._stopped.pop()].note_stop()
        return applied.outcome if isinstance(applied.outcome, Accepted) else None

    def _note(self, change: Change) -> None:
        table, key, before, after = change
        if table == EVALUATIONS:
            self._pending.pop(key, None)
            if after.status == EVAL_PENDING:
                self._pending[key] = after
        if table != ALLOCATIONS:
            return
        self._changed_jobs[after.job_key] = None
        if before is None:
            self._note_placed(after)
        elif key in self._asked and _is_told_to_leave(after):
            is_due = self._deadline_ns is not None and self._now_ns >= self._deadline_ns
            if key not in self._left and not is_canary(after):
                self._stopped.add((after.job_key, after.task_group))
            self._left.setdefault(key, Leaves.DEADLINE if is_due else Leaves.SOON)
        if after.is_client_terminal and (node := self._state.node(after.node_key)):
            self._has_vacancy |= is_ready(node)

    def _note_placed(self, placed: Allocation) -> None:
        """Record a new allocation as the successor of a previewed allocation, if it replaces one.

        The two are matched by name, because not every new allocation is linked to its predecessor.
        """
        instance = _instance_of(placed)
        ids = self._undecided.get(instance, [])
        gone = (id_ for id_ in ids if id_ in self._left)
        previous_id = placed.previous_allocation
        found = previous_id if previous_id in ids else next(gone, None)
        if found is not None:
            self._successors[found] = placed
            ids.remove(found)
            if not ids:
                del self._undecided[instance]

    # The leader

    def _play(self, strategy: DrainStrategy | None) -> Steps[None]:
        yield from self._take_over()
        yield from self._unblock()
        for key in self._keys:
            yield
            now_ns, seed = self._now_ns, self._new_seed()
            self._apply(
                MissHeartbeats(at_ns=now_ns, seed=seed, keys=(key,))
                if strategy is None
                else SetDrain(at_ns=now_ns, seed=seed, key=key, strategy=strategy)
            )
        if strategy is not None and strategy.deadline > 0:
            self._deadline_ns = self._now_ns + strategy.deadline
        # Go on until each allocation that was asked about has a successor or has stopped for good.
        # Other work in the cluster need not come to rest.
        while self._undecided or len(self._left) < len(self._asked):
            index = max(self._state.indexes.values())
            yield from self._schedule()
            yield from self._drain()
            yield from self._schedule()
            yield from self._obey()
            yield from self._deploy()
            yield from self._unblock()
            if index == max(self._state.indexes.values()):
                next_ns = yield from self._next_moment_ns()
                if next_ns is None:
                    return
                self._now_ns = next_ns

    def _reopen(self, keys: Sequence[NodeKey]) -> Steps[None]:
        for key in keys:
            yield from self._obey()
            stop = SetDrain(
                at_ns=self._now_ns, seed=self._new_seed(), key=key, strategy=None
            )
            self._apply(replace(stop, mark_eligible=True))
            yield from self._schedule()
            yield from self._obey()

    def _take_over(self) -> Steps[None]:
        """Load the work under way, as a new leader would: open evaluations and unfinished stops.

        For the jobs that wait for room already, this also records why they found none.
        """
        state = self._state
        concerned = {one.job_key for one in self._asked.values()}
        for keys in in_batches(state.job_keys, ENTRY_RECORDS_MAX):
            yield
            for key in keys:
                for one in state.open_evaluations_of(key):
                    if one.status == EVAL_PENDING:
                        self._pending[one.id] = one
                    elif one.failed_tg_allocs:
                        self._failures[key] = one.failed_tg_allocs
                if key in concerned or any(
                    one.is_server_terminal and not one.is_client_terminal
                    for one, _ in state.headcount(key)
                ):
                    self._changed_jobs[key] = None

    def _next_moment_ns(self) -> Steps[int | None]:
        """Return the next time at which the fate of an allocation that was asked about may change.

        That is when a delayed evaluation of its job is due, or the drain's deadline.
        """
        jobs = {job_key for job_key, _, _ in self._undecided}
        moments = yield from mapped(
            lambda one: _due_ns(one) if one.job_key in jobs else 0,
            list(self._pending.values()),
        )
        moments.append(self._deadline_ns or 0)
        return min((one for one in moments if one > self._now_ns), default=None)

    def _drain(self) -> Steps[None]:
        plan = yield from plan_drains(
            self._state, self._now_ns, self._waiting, fleet=self._fleet
        )
        self._awaited_ids |= plan.awaited_ids
        self._held_ids |= plan.held_ids
        self._without_room = plan.without_room
        for command in drain_commands(
            plan, self._now_ns, self._new_seed, ENTRY_RECORDS_MAX
        ):
            yield
            self._apply(command)

    def _deploy(self) -> Steps[None]:
        due = yield from plan_deployments(self._state, self._now_ns)
        for id_ in due.ids:
            yield
            seed = self._new_seed()
            self._apply(AdvanceDeployments(at_ns=self._now_ns, seed=seed, ids=(id_,)))

    def _schedule(self) -> Steps[None]:
        """Process the evaluations that are due, in the broker's order."""
        by_job: dict[JobKey, list[Evaluation]] = {}
        for one in (yield from ordered(list(self._pending.values()), _broker_order)):
            if _due_ns(one) <= self._now_ns:
                by_job.setdefault(one.job_key, []).append(one)
        for first, *later in by_job.values():
            yield from self._evaluate(first.id)
            # As in the broker, only the newest of the job's other evaluations runs; the rest are
            # cancelled.
            for batch in in_batches(later[:-1], ENTRY_RECORDS_MAX):
                yield
                changes = tuple(
                    EvaluationChange(
                        replace(one, status=EVAL_CANCELED), one.modify_index
                    )
                    for one in batch
                )
                self._apply(UpdateEvaluations(at_ns=self._now_ns, changes=changes))
            if later:
                yield from self._evaluate(later[-1].id)

    def _unblock(self) -> Steps[None]:
        if self._has_vacancy:
            self._has_vacancy = False
            blocked = self._state.blocked_evaluations()
            for one in (yield from ordered(blocked, _broker_order)):
                yield from self._evaluate(one.id)

    def _evaluate(self, eval_id: str) -> Steps[None]:
        state, evaluation = self._state, self._state.evaluations[eval_id]
        if evaluation.is_terminal:
            return
        scheduling = Scheduling(
            evaluation, self._fleet, placements_max=ENTRY_RECORDS_MAX
        )
        while scheduling.is_open:
            yield
            roster = self._rosters.take(state, evaluation.job_key)
            work = scheduling.plan(state, self.index, self._now_ns, roster)
            if (command := (yield from work)) is not None:
                yield
                accepted = self._apply(command)
                assert accepted is not None, (
                    "nothing comes between a plan and its entry"
                )
                assert accepted.plan is not None
                scheduling.take(accepted.plan)
        yield
        result = scheduling.end(state, self._now_ns)
        self._failures[evaluation.job_key] = result.evaluation.failed_tg_allocs or {}
        self._apply(UpdateEvaluations(at_ns=self._now_ns, changes=result.changes))

    # The agents

    def _obey(self) -> Steps[None]:
        """Apply the reports that agents would send for the jobs whose allocations have changed."""
        changed, self._changed_jobs = self._changed_jobs, {}
        for key in changed:
            yield
            for reports in in_batches(self._reports(key), ENTRY_RECORDS_MAX):
                seed = self._new_seed()
                self._apply(
                    ReportAllocations(at_ns=self._now_ns, seed=seed, reports=reports)
                )
                yield

    def _reports(self, key: JobKey) -> Iterator[AgentReport]:
        state = self._state
        due = [
            sorted(bucket.members)
            for bucket in state.buckets_of(key)
            if self._news_of(bucket.sample) is not None
        ]
        for one in map(state.allocations.__getitem__, chain(*sorted(due))):
            if (news := self._news_of(one)) is not None:
                if tasks := awaited_tasks(state, one):
                    # The start shows that the disk has arrived, and so lets a drain complete.
                    started = TaskState(
                        state=RUNNING, started_at=Timestamp(self._now_ns)
                    )
                    news = replace(news, task_states=dict.fromkeys(tasks, started))
                secret = state.node_secrets[one.node_key]
                yield AgentReport(one.node_key, secret, (news,))

    def _news_of(self, one: Allocation) -> ReportedAllocation | None:
        node = self._state.ordinary_nodes.get(one.node_key)
        if node is None or node.is_silent or one.is_client_terminal:
            return None
        if one.is_server_terminal:
            return ReportedAllocation(id=one.id, client_status=COMPLETE)
        running = ReportedAllocation(id=one.id, client_status=RUNNING)
        if one.job_type is JobType.SERVICE and first_verdict(one) is None:
            health = DeploymentStatus(healthy=True, timestamp=Timestamp(self._now_ns))
            return replace(running, deployment_status=health)
        if present_health(one) is Health.RECOVERING:
            health = DeploymentStatus(
                healthy=first_verdict(one), checks=Standing.PASSING
            )
            return replace(running, deployment_status=health)
        return running if one.client_status != RUNNING else None


def preview_in_turns(
    state: State,
    index: int,
    now_ns: int,
    keys: list[NodeKey],
    strategy: DrainStrategy | None,
    parallel: int,
    work_max: int,
    new_fleet: Callable[[], FleetCache] = FleetCache,
) -> Steps[Preview]:
    """Simulate a roll, which drains and reopens the nodes `parallel` at a time.

    `state` must be a `private_copy`. A turn takes fewer nodes if its work would find no room. Only
    the nodes that were ready before their turn are reopened.

    The result has the prospects of the allocations that exist now, and of all that find no room. It
    leaves out a replacement that moves again in a later turn, since that has no data yet that could
    be left behind.
    """
    verdicts: list[Verdict] = []
    prospects: list[Prospect] = []
    existing = state.allocations
    size = parallel
    start = 0
    while start < len(keys) and work_max > 0:
        turn = keys[start : start + size]
        if all(state.nodes[key].external for key in turn):
            # External nodes have no work, so their turn is not worth a copy of the tables.
            start, size = start + size, parallel
            yield
            continue
        copy = private_copy(state)
        rehearsal = DrainSimulation(copy, index, now_ns, new_fleet)
        yield from rehearsal.ask_about(turn)
        reopened = [key for key in turn if is_ready(state.nodes[key])]
        found = yield from rehearsal.preview(strategy, work_max, reopened=reopened)
        work_max -= max(rehearsal.work, TURN_WORK_MIN)
        lacking = [one for one in found.prospects if one.fate is Fate.NO_ROOM]
        if lacking and len(turn) > 1:
            size = len(turn) - 1
            continue
        verdicts += found.verdicts
        prospects += (
            one
            for one in found.prospects
            if one.fate is Fate.NO_ROOM or one.allocation.id in existing
        )
        state, index = copy, rehearsal.index
        start, size = start + size, parallel
    return (yield from _summed_up(Preview(prospects, work_max > 0, verdicts)))


def _summed_up(preview: Preview) -> Steps[Preview]:
    """Return the preview with only the worst verdict of each group.

    If the preview is incomplete, only an outage is certain: other verdicts become `UNKNOWN`.
    """
    worst: dict[GroupKey, Verdict] = {}
    for one in (yield from ordered(preview.verdicts, Verdict.rank)):
        gap = Gap.OUTAGE if one.gap is Gap.OUTAGE else Gap.UNKNOWN
        known = one if preview.is_complete else one._replace(gap=gap, advice="")
        worst.setdefault((one.sample.job_key, one.sample.task_group), known)
    return preview._replace(verdicts=list(worst.values()))


def _broker_order(evaluation: Evaluation) -> tuple[int, int, str]:
    return -evaluation.priority, evaluation.create_index, evaluation.id
