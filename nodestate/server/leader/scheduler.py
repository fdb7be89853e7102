"""The scheduler's workers, and the task that feeds them.

One task feeds new and unblocked evaluations to the broker. Each worker takes one, plans in
slices, and proposes. Plans are checked when applied, so workers need no coordination. Every
leader rebuilds all this from the state.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, takewhile
from typing import Final, override

from msgspec.structs import replace

from nodestate.clock import Pace, give_way, in_slices
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm.clock_steps import break_index
from nodestate.fsm.machine import SLICED_EVENTS_MIN
from nodestate.fsm.state import ALLOCATIONS, EVALUATIONS, NODES, SETTINGS, State
from nodestate.model.allocation import DISK_CANNOT_FOLLOW
from nodestate.model.command import (
    SERVER,
    ApplyPlan,
    EvaluationChange,
    UpdateEvaluations,
)
from nodestate.model.encoding import MSGPACK
from nodestate.model.evaluation import (
    EVAL_CANCELED,
    EVAL_COMPLETE,
    EVAL_FAILED,
    Evaluation,
    Trigger,
)
from nodestate.model.job import JobKey, JobType
from nodestate.model.outcome import Accepted, Refused
from nodestate.model.steps import filtered, ordered
from nodestate.model.text import NANOSECONDS
from nodestate.planning.demands import demand_of
from nodestate.planning.drains import in_batches
from nodestate.planning.guard import of_job
from nodestate.planning.plan import child_of
from nodestate.planning.ranking import MISSING_CONSUL, MISSING_DEVICES
from nodestate.planning.roster import Rosters
from nodestate.planning.scheduling import (
    FAILED_BYTES_MAX,
    EvaluationResult,
    Scheduling,
    canceled,
    with_result_of,
)
from nodestate.planning.vacancies import Endings, OrdinaryWrites, find_vacancies
from nodestate.planning.views import JobViews
from nodestate.ports import Metrics
from nodestate.server.leader.blocked import BlockedEvaluations, EndedWaits
from nodestate.server.leader.broker import (
    DELIVERIES_MAX,
    FAILED_QUEUE,
    QUEUES,
    Delivery,
    DeliveryError,
    EvaluationBroker,
    Rank,
    rank_of,
)
from nodestate.server.leader.suspects import SearchGuard
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm

WORKER: Final = "worker"
"""The name of `work` among the leader's services."""
WORKERS: Final = 4
"""Concurrent evaluations: while one waits for the log, others plan."""
FOLLOW_REST_S: Final = 0.25
"""How long capacity changes are batched before evaluations are unblocked. While blocked
evaluations keep finding room, the wait is only a tenth of this."""
UNBLOCK_FAILED_S: Final = 60.0
"""The interval for retrying evaluations that were blocked by plan conflicts, and those that no
freed capacity seemed to fit."""
CONFLICT_REST_S: Final = 0.5
CONFLICT_RETRIES_MAX: Final = 3
"""How many times in a row an evaluation that plan conflicts blocked is retried after
`CONFLICT_REST_S`. After that it is retried only every `UNBLOCK_FAILED_S`."""
SYSTEM_FIRST_S_MAX: Final = 2.0
"""How long a plan waits for the system jobs of its own or a higher priority.

After such a wait has timed out, no plan waits for the same length of time. While a fleet joins,
the evaluations of system jobs never run out, and would hold up every other plan."""
FAILED_FOLLOW_UP_S: Final = 60.0
FAILED_FOLLOW_UP_SPREAD_S: Final = 300.0
CHANGES_PER_COMMAND_MAX: Final = 256

SUPERSEDED: Final = "canceled after more recent eval was processed"
RESTORED: Final = "a snapshot was restored while the evaluation was planned"
EVALUATION_FAILED: Final = "evaluation failed"
_JOB_CHANGES: Final = (
    Trigger.JOB_REGISTER,
    Trigger.JOB_DEREGISTER,
    Trigger.JOB_SCALING,
)


class SchedulerMetrics:
    """The scheduler's counters, kept across terms."""

    def __init__(self, metrics: Metrics) -> None:
        self.evaluations = metrics.counter(
            "nodestate_leader_evaluations_total",
            "Times that the scheduler processed an evaluation, by the resulting status.",
            "status",
        )
        self.plans = metrics.counter(
            "nodestate_leader_plans_total",
            "Plans of the scheduler that were proposed and accepted.",
        )
        self.conflicts = metrics.counter(
            "nodestate_leader_plan_conflicts_total",
            "Nodes whose part of a plan was rejected, because the state had changed meanwhile.",
        )


class _StaleError(Exception):
    """The evaluation changed, or a snapshot was restored, while a worker was processing it."""


def _epoch_of(state: State) -> tuple[int, int]:
    """Return a value that changes with each restore, and with each step of the cluster's time."""
    return state.generation, break_index(state)


def _is_open(evaluation: Evaluation) -> bool:
    return not evaluation.is_terminal


def _creation_of(evaluation: Evaluation) -> tuple[int, int, str]:
    return evaluation.create_index, evaluation.create_time, evaluation.id


class Scheduler(LeaderService):
    """The leader's service that feeds evaluations to the broker; its workers run `work`."""

    name = "scheduler"

    def __init__(self, term: LeaderTerm, metrics: SchedulerMetrics) -> None:
        super().__init__(term)
        self._metrics = metrics
        self._broker = EvaluationBroker(term.clock, term.ids, self._rank)
        self._blocked = BlockedEvaluations(self._rank)
        self._is_ready = asyncio.Event()
        self._turn = asyncio.Lock()
        self._epoch: tuple[int, int] | None = None
        """The `_epoch_of` the state when the broker was last given all open evaluations."""
        self._followed_index = -1
        self._room_index = -1
        """Capacity changes up to this index have been searched for vacancies."""
        self._is_queue_moving = False
        """Whether a blocked evaluation has completed since a queue was last woken or skipped."""
        self._unblock_at_s = term.clock.monotonic_s() + UNBLOCK_FAILED_S
        self._retry_at_s = math.inf
        self._system_first_from_s = -math.inf
        self._views = JobViews(self._guard)
        self._rosters = Rosters(self._guard)
        self._node_writes = OrdinaryWrites(self._guard)
        self._endings = Endings(self._guard)
        self._ended_waits = EndedWaits(self._guard)
        self._suspects = SearchGuard(self._guard)
        self._fleet = term.new_fleet(self._suspects)

    def evaluation_count(self) -> int:
        """Return the number of evaluations in the broker."""
        return len(self._broker)

    def blocked_count(self) -> int:
        return len(self._blocked)

    # Following the state

    @override
    def clean_up(self) -> None:
        self._rosters.close()
        self._endings.close()
        self._node_writes.close()
        self._ended_waits.close()

    @override
    def watched_tables(self) -> tuple[str, ...]:
        if len(self._blocked):
            return EVALUATIONS, SETTINGS, NODES, ALLOCATIONS
        return EVALUATIONS, SETTINGS

    @override
    async def look(self) -> float | None:
        """Give the broker new and unblocked evaluations; fail those at their delivery limit."""
        had_blocked = len(self._blocked) > 0
        state = self._term.view.state()
        if _epoch_of(state) != self._epoch:
            await self._take_all(state)
            if _epoch_of(self._term.view.state()) != self._epoch:
                return 0.0
        self._take_new()
        try:
            await self._retry()
            is_done = await self._end_failed()
            await self._unblock()
        finally:
            self._is_ready.set()  # whatever fails here, the workers go on
        if not is_done:
            return None
        if len(self._blocked) and not had_blocked:
            # Run again, now also watching nodes and allocations.
            return 0.0
        now_s = self._term.clock.monotonic_s()
        until_s = min(self._unblock_at_s, self._retry_at_s)
        rest_s = min(IDLE_S_MAX, max(0.0, until_s - now_s))
        due_s = self._broker.seconds_until_due()
        return rest_s if due_s is None else min(rest_s, due_s)

    @override
    async def rest(self, rest_s: float) -> None:
        await super().rest(rest_s)
        if len(self._blocked):
            await self._batch_capacity_changes()

    async def _take_all(self, state: State) -> None:
        """Enqueue all open evaluations, in slices: at the start of a term, and in each new epoch.

        A system job may have an evaluation for each node.
        """
        clock = self._term.clock
        epoch = _epoch_of(state)
        index = self._term.view.applied_index()
        self._broker.drop_scheduled()
        stored = list(state.evaluations.values())
        found = await in_slices(filtered(_is_open, stored), clock)
        pace = Pace(clock)
        for evaluation in await in_slices(ordered(found, _creation_of), clock):
            self._take_guarded(evaluation, is_first=True)
            await pace.pause_if_due()
        self._epoch = epoch
        self._followed_index = index

    def _take_new(self) -> None:
        """Enqueue or block the open evaluations that were created since the last call.

        New evaluations are at the end of the table, so only the end is read.
        """
        after_index = self._followed_index
        self._followed_index = self._term.view.applied_index()
        newest = reversed(self._term.view.state().evaluations.values())
        new = takewhile(lambda one: one.create_index > after_index, newest)
        for evaluation in sorted(filter(_is_open, new), key=_creation_of):
            self._take_guarded(evaluation, is_first=False)

    def _take_guarded(self, evaluation: Evaluation, *, is_first: bool) -> None:
        subject = of_job(evaluation.job_key)
        if subject in self._guard.subjects and evaluation.triggered_by in _JOB_CHANGES:
            # A job that raised has changed and may work now: skip its retry delay.
            self._broker.hurry(evaluation.job_key)
        with self._guard.around(subject):
            self._take_in(evaluation, is_first=is_first)

    async def _retry(self) -> None:
        """Retry the nodes and jobs that were set aside after an error, and are due again.

        A node is tested with the job that met its error; a job's open evaluations are enqueued or
        blocked again. A job with an evaluation in the broker stays set aside: the broker has its
        own back-off.
        """
        state = self._term.view.state()
        for subject in self._retried:
            table, key = subject
            if table == NODES:
                await in_slices(self._suspects.retry(state, key), self._term.clock)
                continue
            waiting = state.open_evaluations_of(key)
            if subject in self._guard.subjects and any(
                one.id in self._broker for one in waiting
            ):
                # `_process` releases the job when a worker has finished such an evaluation.
                self._guard.keep(subject)
            with self._guard.around(subject):
                for evaluation in waiting:
                    self._take_in(evaluation, is_first=False)
        self._guard.end_retries()

    def _rank(self, evaluation: Evaluation) -> Rank:
        return rank_of(self._term.view.state(), evaluation)

    def _take_in(self, evaluation: Evaluation, *, is_first: bool) -> None:
        # A new leader runs each blocked evaluation once: its predecessor may have unblocked
        # it without finishing it.
        if evaluation.is_blocked and not is_first:
            self._block(evaluation)
        else:
            self._broker.enqueue(evaluation)

    def _block(self, evaluation: Evaluation) -> None:
        """Make the evaluation wait for capacity, unless it has ended or is in the broker.

        If that drops a duplicate for the same job and node, the duplicate goes to the broker, so
        that a worker ends it.
        """
        if evaluation.id not in self._broker and self._stored(evaluation) is not None:
            demand = demand_of(self._term.view.state(), evaluation)
            duplicate = self._blocked.block(evaluation, demand)
            if duplicate is not None:
                self._broker.enqueue(duplicate)
        self._room_index = min(self._room_index, evaluation.snapshot_index)
        # After a plan conflict there may be room elsewhere already. No change of capacity
        # would then come to unblock the evaluation, so it is retried soon.
        if 0 < self._conflict_count(evaluation) <= CONFLICT_RETRIES_MAX:
            soon_s = self._term.clock.monotonic_s() + CONFLICT_REST_S
            self._retry_at_s = min(self._retry_at_s, soon_s)

    def _conflict_count(self, blocked: Evaluation) -> int:
        """Count the evaluations caused by plan conflicts, from `blocked` back along its chain.

        Counting stops at the first evaluation with another trigger, or at `CONFLICT_RETRIES_MAX +
        1`.
        """
        evaluations = self._term.view.state().evaluations
        current: Evaluation | None = blocked
        count = 0
        while current and current.triggered_by == Trigger.MAX_PLAN_ATTEMPTS:
            current = evaluations.get(current.previous_eval)
            count += 1
            if count > CONFLICT_RETRIES_MAX:
                break
        return count

    async def _unblock(self) -> None:
        """Unblock the evaluations for which capacity may have been freed.

        When their retry is due, also unblock those that plan conflicts blocked, and those that no
        freed capacity seemed to fit (`UNBLOCK_FAILED_S`, `CONFLICT_REST_S`).
        """
        state = self._term.view.state()
        if self._ended_waits.follow(state):
            # The observer has started anew, as after a restore, and may have missed some ends.
            waiting = self._blocked.waiting()
            self._blocked.untrack(one.id for one in waiting if not self._stored(one))
        self._blocked.untrack(self._ended_waits.take())
        now_s = self._term.clock.monotonic_s()
        if now_s >= self._unblock_at_s:
            self._unblock_at_s = now_s + UNBLOCK_FAILED_S
            self._enqueue_all(self._blocked.unblock_failed())
            self._enqueue_all(self._blocked.unblock_skipped())
        if now_s >= self._retry_at_s:
            self._retry_at_s = math.inf
            self._enqueue_all(self._blocked.unblock_failed(is_early=True))
        nodes_index = self._node_writes.last_index(state)
        settings_index = state.table_index(SETTINGS)
        index = max(nodes_index, settings_index, state.table_index(ALLOCATIONS))
        if not len(self._blocked) or index <= self._room_index:
            return
        # Set before the search, so that `_block` can lower it meanwhile.
        self._room_index = index
        # Nodes come to fit without a change of their own: when the last node with Consul
        # goes, when a drain no longer waits for a disk's copy, when the node with a sticky disk is
        # waited for no longer, and when the state's version is raised to one with devices.
        for reason in (MISSING_CONSUL, DISK_CANNOT_FOLLOW):
            self._enqueue_all(self._blocked.unblock_kept_off(reason, nodes_index))
        self._enqueue_all(self._blocked.unblock_awaiting_disks(nodes_index))
        self._enqueue_all(
            self._blocked.unblock_kept_off(MISSING_DEVICES, settings_index)
        )
        seen_index = self._blocked.seen_index()
        work = find_vacancies(state, seen_index, self._endings)
        vacancies = await in_slices(work, self._term.clock)
        # A node or a job that raises here will raise again when a worker plans with it, and is
        # set aside then.
        with suppress(Exception):
            skipping = self._blocked.skip_queues(state, vacancies, seen_index, index)
            if await in_slices(skipping, self._term.clock):
                self._is_queue_moving = False
        woken = self._blocked.unblock(vacancies)
        if woken:
            self._is_queue_moving = False
            self._enqueue_all(woken)

    def _enqueue_all(self, evaluations: list[Evaluation]) -> None:
        for evaluation in evaluations:
            self._enqueue(evaluation)

    def _enqueue(self, evaluation: Evaluation | None) -> None:
        """Give an unblocked evaluation to the broker.

        If the evaluation has ended, or is not ready for a worker yet, the next one in its queue
        of blocked evaluations follows. Otherwise the whole queue would wait for it.
        """
        while evaluation is not None:
            stored = self._stored(evaluation)
            if stored is not None:
                self._broker.enqueue(stored)
            if self._broker.is_ready(evaluation.id):
                return
            evaluation = self._blocked.wake_next(evaluation.id)

    async def _end_failed(self) -> bool:
        """Fail the evaluations at their delivery limit, each with a delayed follow-up.

        Return `False` if a write failed, so that the pass has to be repeated.
        """
        while (delivery := self._broker.dequeue((FAILED_QUEUE,))) is not None:
            stored = self._stored(delivery.evaluation)
            # After an error the delivery times out, and comes again.
            with self._guard.around(of_job(delivery.evaluation.job_key)):
                if stored is not None and not await self._fail(stored):
                    self._nack(delivery)
                    return False
                self._ack(delivery)
        return True

    async def _fail(self, stored: Evaluation) -> bool:
        """Write an evaluation as failed, with its follow-up; say whether that was written."""
        spread_s = FAILED_FOLLOW_UP_SPREAD_S * self._term.ids.jitter()
        follow_up = child_of(
            stored,
            self._term.ids.new_id(),
            Trigger.FAILED_FOLLOW_UP,
            wait=round((FAILED_FOLLOW_UP_S + spread_s) * NANOSECONDS),
            node_id=stored.node_id,
        )
        failed = replace(
            stored,
            status=EVAL_FAILED,
            status_description=f"evaluation reached delivery limit ({DELIVERIES_MAX})",
            next_eval=follow_up.id,
        )
        changes = (
            EvaluationChange(failed, stored.modify_index),
            EvaluationChange(follow_up),
        )
        self._metrics.evaluations.add(label=EVAL_FAILED)
        self._logger.error("evaluation failed too often", eval_id=stored.id)
        try:
            await self._write(changes, self._pass_index)
        except (NoLeaderError, OutcomeUnknownError, _StaleError) as error:
            self._logger.warning("failed evaluation not written", error=str(error))
            return False
        return True

    async def _batch_capacity_changes(self) -> None:
        """Wait up to `FOLLOW_REST_S` for more capacity changes.

        The wait ends after a tenth of that if any evaluation has been written since the last
        pass, or if a blocked one has just completed. Both are checked again after each further
        tenth.
        """
        until_s = self._term.clock.monotonic_s() + FOLLOW_REST_S
        while self._term.clock.monotonic_s() < until_s:
            await self._term.clock.sleep(FOLLOW_REST_S / 10)
            index = self._term.view.state().table_index(EVALUATIONS)
            if self._is_queue_moving or index > self._followed_index:
                return

    # Workers

    async def work(self) -> None:
        """Process evaluations until cancelled, except while the broker is paused."""
        while True:
            self._term.guard(WORKER).note_pass()
            await self._work_once(QUEUES)

    async def _work_once(self, queues: Sequence[str]) -> None:
        """Process one evaluation, or wait until there may be one."""
        state = self._term.view.state()
        # Until `_take_all` is done, the broker may lack the evaluations of the highest priority.
        is_filled = _epoch_of(state) == self._epoch
        is_paused = state.scheduler.pause_eval_broker or not is_filled
        delivery = None if is_paused else self._broker.dequeue(queues)
        if delivery is None:
            self._is_ready.clear()
            await self._is_ready.wait()
            return
        epoch = _epoch_of(state)
        try:
            # If this evaluation came from a queue of blocked ones, enqueue the queue's next now.
            # The broker then has the first of every awake queue, and can choose among them all.
            self._enqueue(self._blocked.wake_next(delivery.evaluation.id))
            read_index = self._term.view.applied_index()
            await self._process(delivery._replace(read_index=read_index))
        except (
            NoLeaderError,
            OutcomeUnknownError,
            DeliveryError,
            _StaleError,
        ) as error:
            if _epoch_of(self._term.view.state()) == epoch:
                self._logger.warning(
                    "evaluation not ended",
                    eval_id=delivery.evaluation.id,
                    error=str(error),
                )
                self._nack(delivery)
                await self._term.pause(1)
        except Exception as error:  # noqa: BLE001  the other jobs must go on
            subject = of_job(delivery.evaluation.job_key)
            eval_id = delivery.evaluation.id
            self._guard.blame(subject, error, EVALUATION_FAILED, eval_id=eval_id)
            self._nack(delivery)
        if _epoch_of(self._term.view.state()) != epoch:
            self._start_over(delivery)
        # Yield to the event loop: an evaluation may finish without ever waiting.
        await self._term.clock.sleep(0)

    def _start_over(self, delivery: Delivery) -> None:
        """Enqueue the job's open evaluations anew, since a restore or a step has come in a delivery.

        The restore may have brought back evaluations that this worker has ended, and `_take_all`
        skips those that the broker still had. The delivery is not nacked: that would delay the
        job, and a few restores in a row would fail its evaluation.
        """
        with suppress(
            DeliveryError
        ):  # the worker may have settled the delivery already
            self._broker.ack(delivery.evaluation.id, delivery.token)
        state = self._term.view.state()
        for evaluation in state.open_evaluations_of(delivery.evaluation.job_key):
            self._take_guarded(evaluation, is_first=True)
        self._is_ready.set()
        self.wake()

    async def _let_system_jobs_pass(self, evaluation: Evaluation) -> None:
        """Wait until the system jobs of this evaluation's priority or a higher one are planned.

        A system job needs room on every new node, while other jobs can go elsewhere. This worker
        plans the system jobs itself, since all other workers may be waiting here too. The wait is
        limited by `SYSTEM_FIRST_S_MAX`. After a timeout, all workers skip the wait for another
        `SYSTEM_FIRST_S_MAX`. The evaluation of a system job never waits.
        """
        clock = self._term.clock
        until_s = clock.monotonic_s() + SYSTEM_FIRST_S_MAX
        while (now_s := clock.monotonic_s()) >= self._system_first_from_s:
            if not self._is_behind_system_job(evaluation):
                return
            if now_s >= until_s:
                self._system_first_from_s = now_s + SYSTEM_FIRST_S_MAX
                return
            timer = clock.call_later(until_s - now_s, self._is_ready.set)
            await self._work_once((JobType.SYSTEM,))
            timer.cancel()

    def _is_behind_system_job(self, evaluation: Evaluation) -> bool:
        """Say whether a system job of at least this priority has yet to be planned.

        The answer is `False` for the evaluation of a system job.
        """
        # A plan sees a new node before the broker has got that node's evaluations.
        newest = reversed(self._term.view.state().evaluations.values())
        new = takewhile(lambda one: one.create_index > self._followed_index, newest)
        return not evaluation.type.is_daemon and any(
            one.type.is_daemon and one.priority >= evaluation.priority
            for one in chain(self._broker.in_line(JobType.SYSTEM), new)
        )

    async def _process(self, delivery: Delivery) -> None:
        read_index = delivery.read_index
        stored = self._stored(delivery.evaluation)
        if stored is None:
            self._ack(delivery)
            return
        is_moved = stored.wait_until != delivery.evaluation.wait_until
        if is_moved:  # it came due by a step of the time, before the step was logged
            self._start_over(delivery)
            return
        if self._is_duplicate(stored):
            change = EvaluationChange(canceled(stored), stored.modify_index)
            await self._write((change,), read_index)
            self._ack(delivery)
            return
        result = await self._schedule(stored, delivery)
        self._guard.release(of_job(stored.job_key))
        ended = result.evaluation
        self._metrics.evaluations.add(label=ended.status)
        if stored.is_blocked and ended.status == EVAL_COMPLETE:
            self._is_queue_moving = True
        # End the evaluations that this plan has answered before the ack, which lets the job's
        # next evaluation run. Written after that one's result, they would undo it.
        answered = self._broker.take_answered(ended)
        await self._end_unplanned(answered, partial(with_result_of, ended), read_index)
        superseded = self._broker.take_superseded(stored.job_key)
        self._ack(delivery)
        if result.blocked is not None:
            self._block(result.blocked)
            self.wake()
        cancel = partial(replace, status=EVAL_CANCELED, status_description=SUPERSEDED)
        await self._end_unplanned(superseded, cancel, read_index)

    async def _schedule(
        self, stored: Evaluation, delivery: Delivery
    ) -> EvaluationResult:
        """Propose plans until none is needed, then write the evaluation's result.

        Raises `_StaleError` if a write is refused or a snapshot is restored meanwhile, and
        `DeliveryError` if the delivery has timed out. The errors of a failed proposal are raised
        too.
        """
        scheduling = Scheduling(stored, self._fleet)
        epoch = _epoch_of(self._term.view.state())
        while scheduling.is_open:
            # No timeout while planning: a large job would be redelivered for ever.
            self._broker.pause(stored.id, delivery.token)
            await self._take_turn()
            await self._let_system_jobs_pass(stored)
            command = await self._plan(scheduling, stored.job_key)
            if command is not None:
                await self._propose(scheduling, command, delivery)
            # A restore may have undone the plan, and brought the same evaluation back.
            if _epoch_of(self._term.view.state()) != epoch:
                raise _StaleError(RESTORED)
        result = scheduling.end(self._term.view.state(), self._term.clock.now_ns())
        if result.changes:
            self._broker.pause(stored.id, delivery.token)
            await self._write(result.changes, delivery.read_index)
        return result

    async def _take_turn(self) -> None:
        """Yield to the event loop, one worker at a time.

        The workers have a lock of their own, so they do not queue behind other sliced work, such
        as long lists.
        """
        async with self._turn:
            await give_way(self._term.clock)

    async def _plan(self, scheduling: Scheduling, key: JobKey) -> ApplyPlan | None:
        """Compute the evaluation's next plan; return `None` if there is nothing to propose.

        Raises `_StaleError` if a snapshot was restored meanwhile, even if planning has raised
        another error.
        """
        replica = self._term.view
        clock = self._term.clock
        state = replica.state()
        index = replica.applied_index()
        roster = self._rosters.take(state, key)
        self._suspects.begin()
        command = None
        with self._views.open(state, key) as view:
            work = scheduling.plan(view, index, clock.now_ns(), roster)
            try:
                command = await in_slices(work, clock)
            except Exception:
                if not view.is_ended:
                    raise
        if view.is_ended:
            raise _StaleError(RESTORED)
        job = view.job(key)
        error = None if job is None else self._suspects.judge(view, job)
        if error:
            # Every node raised, so the job is to blame. The old `FleetCache` would remember those
            # nodes as left out.
            self._fleet = self._term.new_fleet(self._suspects)
            raise error
        return command

    def _is_duplicate(self, stored: Evaluation) -> bool:
        """Say whether an evaluation is blocked, and a newer blocked one has its job and node."""
        return stored.is_blocked and any(
            one.id != stored.id
            and one.is_blocked
            and one.node_id == stored.node_id
            and _creation_of(one) > _creation_of(stored)
            for one in self._term.view.state().open_evaluations_of(stored.job_key)
        )

    async def _propose(
        self, scheduling: Scheduling, command: ApplyPlan, delivery: Delivery
    ) -> None:
        eval_id = delivery.evaluation.id
        self._broker.pause(eval_id, delivery.token)
        plan = command.plan
        part_count = len(plan.placements) + len(plan.updates) + len(plan.stops)
        if part_count >= SLICED_EVENTS_MIN:
            await self._take_turn()  # checking and encoding take a whole slice
        outcome = await self._term.propose_decision(command, delivery.read_index)
        if isinstance(outcome, Refused):
            raise _StaleError(outcome.reason)
        assert outcome.plan is not None, "a plan that was accepted has a result"
        self._broker.reset(eval_id, delivery.token)
        self._metrics.plans.add()
        self._metrics.conflicts.add(len(outcome.plan.rejected))
        scheduling.take(outcome.plan)

    async def _end_unplanned(
        self,
        evaluations: list[Evaluation],
        end: Callable[[Evaluation], Evaluation],
        read_index: int,
    ) -> None:
        """End evaluations that need no plan of their own: write `end(evaluation)`, in batches.

        One that has ended or is gone is skipped. After `NoLeaderError` or `OutcomeUnknownError`
        the batch's evaluations go back to the broker, and the error is only logged. Raises
        `_StaleError` if a batch is refused.
        """
        if not evaluations:
            return
        # Each may get a copy of long placement failures, and an entry's size is limited.
        fit_count = 1 + FAILED_BYTES_MAX // len(MSGPACK.encode(end(evaluations[0])))
        changes = (
            EvaluationChange(end(stored), stored.modify_index)
            for stored in map(self._stored, evaluations)
            if stored is not None
        )
        for batch in in_batches(changes, min(fit_count, CHANGES_PER_COMMAND_MAX)):
            try:
                await self._write(batch, read_index, is_atomic=False)
            except (NoLeaderError, OutcomeUnknownError) as error:
                # Enqueue them again; workers skip them if the entry is applied after all.
                self._logger.warning("evaluations not ended", error=str(error))
                self._enqueue_all([one.evaluation for one in batch])
            else:
                status = batch[0].evaluation.status
                self._metrics.evaluations.add(len(batch), label=status)

    # Shared by the feeding task and the workers

    def _stored(self, evaluation: Evaluation) -> Evaluation | None:
        """Return the current record, `None` if it is terminal or gone."""
        stored = self._term.view.state().evaluations.get(evaluation.id)
        return None if stored is None or stored.is_terminal else stored

    async def _write(
        self,
        changes: tuple[EvaluationChange, ...],
        read_index: int,
        *,
        is_atomic: bool = True,
    ) -> Accepted:
        command = UpdateEvaluations(
            at_ns=self._term.clock.now_ns(),
            asked_by=SERVER,
            changes=changes,
            is_atomic=is_atomic,
        )
        outcome = await self._term.propose_decision(command, read_index)
        if isinstance(outcome, Refused):
            raise _StaleError(outcome.reason)
        return outcome

    def _ack(self, delivery: Delivery) -> None:
        self._settle(delivery, self._broker.ack)

    def _nack(self, delivery: Delivery) -> None:
        self._settle(delivery, self._broker.nack)
        self.wake()

    def _settle(self, delivery: Delivery, settle: Callable[[str, str], None]) -> None:
        try:
            settle(delivery.evaluation.id, delivery.token)
        except DeliveryError as error:
            # The delivery timed out; what the worker wrote still counts.
            self._logger.warning("delivery is over", error=str(error))
        self._is_ready.set()
