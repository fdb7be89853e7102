"""The evaluation broker, blocked evaluations, and the scheduler's workers.

One task feeds new and unblocked evaluations to the broker. Each worker takes one, plans in
slices, and proposes. Plans are checked when applied, so workers need no coordination. Every
leader rebuilds all this from the state.
"""

import asyncio
import heapq
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace
from typing_extensions import override

from nodestate.clock import Clock, IdSource, in_slices
from nodestate.errors import NodestateError, NoLeaderError, OutcomeUnknownError
from nodestate.fsm.state import ALLOCATIONS, EVALUATIONS, NODES, SETTINGS
from nodestate.leader.suspects import SuspectNodes
from nodestate.leader.term import LeaderService, LeaderTerm
from nodestate.model.command import (
    SERVER,
    ApplyPlan,
    EvaluationChange,
    UpdateEvaluations,
)
from nodestate.model.deployment import has_deployments
from nodestate.model.evaluation import (
    EVAL_BLOCKED,
    EVAL_CANCELED,
    EVAL_FAILED,
    EVAL_PENDING,
    Evaluation,
    Trigger,
)
from nodestate.model.job import JobKey, JobType
from nodestate.model.outcome import Accepted, Refused
from nodestate.model.text import NANOSECONDS
from nodestate.planning.drains import in_batches
from nodestate.planning.fleet import Fleet
from nodestate.planning.guard import of_job
from nodestate.planning.plan import EvaluationResult, Scheduling, canceled, child_of
from nodestate.planning.ranking import MISSING_CONSUL
from nodestate.planning.roster import Rosters
from nodestate.planning.vacancies import Endings, Vacancies, find_vacancies
from nodestate.planning.views import JobViews
from nodestate.ports import Metrics
from nodestate.watch import WatchKey, table_key

_Place = tuple[JobKey, str]
"""What has at most one blocked evaluation: a job, and for a system job a node id."""


class BlockedEvaluations:
    """The evaluations that wait for capacity.

    One is unblocked when capacity may have been freed after its `snapshot_index`. Comparing
    indexes also catches changes between planning and blocking.
    """

    def __init__(self) -> None:
        self._waiting: dict[_Place, Evaluation] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def __contains__(self, eval_id: str) -> bool:
        return any(one.id == eval_id for one in self._waiting.values())

    def seen_index(self) -> int:
        """Return the lowest `snapshot_index`, 0 if nothing is blocked."""
        return min((one.snapshot_index for one in self._waiting.values()), default=0)

    def block(self, evaluation: Evaluation) -> Evaluation | None:
        """Track an evaluation; return the duplicate that gives way, if any.

        Of two for one place, the one with the later index stays; on a tie, the new one.
        """
        place = evaluation.job_key, evaluation.node_id
        known = self._waiting.get(place)
        if known is None or known.id == evaluation.id:
            self._waiting[place] = evaluation
            return None
        if _latest_index(evaluation) < _latest_index(known):
            return evaluation
        self._waiting[place] = evaluation
        return known

    def untrack(self, eval_ids: Iterable[str]) -> None:
        gone = set(eval_ids)
        self._waiting = {
            place: one for place, one in self._waiting.items() if one.id not in gone
        }

    def waiting(self) -> list[Evaluation]:
        """Return all blocked evaluations, the oldest first."""
        return sorted(self._waiting.values(), key=_order)

    def unblock(self, vacancies: Vacancies) -> list[Evaluation]:
        """Remove and return those for which capacity may have been freed, the oldest first.

        A system job's evaluation waits for its own node only.
        """
        return self._take(
            one
            for one in self._waiting.values()
            if one.snapshot_index < _index_for(one, vacancies)
        )

    def unblock_kept_off(self, nodes_index: int) -> list[Evaluation]:
        """Remove and return those kept off nodes without Consul, if nodes have changed since.

        When the last node with Consul goes, the others fit, though none of them has changed.
        """
        return self._take(
            one
            for one in self._waiting.values()
            if one.snapshot_index < nodes_index
            and any(
                MISSING_CONSUL in (metric.constraint_filtered or ())
                for metric in (one.failed_tg_allocs or {}).values()
            )
        )

    def unblock_failed(self) -> list[Evaluation]:
        """Remove and return those that were blocked by repeated plan conflicts."""
        return self._take(
            one
            for one in self._waiting.values()
            if one.triggered_by == Trigger.MAX_PLAN_ATTEMPTS
        )

    def _take(self, evaluations: Iterable[Evaluation]) -> list[Evaluation]:
        taken = sorted(evaluations, key=_order)
        self.untrack(one.id for one in taken)
        return taken


def _latest_index(evaluation: Evaluation) -> int:
    return max(evaluation.create_index, evaluation.snapshot_index)


def _order(evaluation: Evaluation) -> tuple[int, str]:
    return evaluation.create_index, evaluation.id


def _index_for(evaluation: Evaluation, vacancies: Vacancies) -> int:
    if evaluation.type.runs_on_every_node and evaluation.node_id:
        return vacancies.by_node_id.get(evaluation.node_id, 0)
    return vacancies.newest_index


FAILED_QUEUE: Final = "_failed"
QUEUES: Final = tuple(str(kind) for kind in JobType)

NACK_TIMEOUT_S: Final = 60.0
DELIVERIES_MAX: Final = 3
FIRST_DELAY_S: Final = 1.0
LATER_DELAY_S: Final = 20.0

NOT_FOUND: Final = "Evaluation ID not found"
TOKEN_MISMATCH: Final = "Token does not match for Evaluation ID"  # noqa: S105  a text


class DeliveryError(NodestateError):
    """The evaluation is not outstanding, or the token does not match."""


class Delivery(NamedTuple):
    """A dequeued evaluation, and the token needed to ack or nack it."""

    evaluation: Evaluation
    token: str


@dataclass(slots=True)
class _Outstanding:
    """An unacknowledged delivery; it times out at `due_s`, which is `None` while paused."""

    evaluation: Evaluation
    token: str
    due_s: float | None
    requeued: Evaluation | None = None


_Ready = tuple[int, int, str]
"""The order of a queue: the highest priority, then the oldest."""


class EvaluationBroker:
    """A priority queue of evaluations, with at most one ready or outstanding per job.

    A worker answers a delivery with `ack` or `nack`. After a nack or a timeout it is
    delivered again, and after `DELIVERIES_MAX` it goes to `FAILED_QUEUE`. There are no
    timers: calls check the clock.
    """

    def __init__(self, clock: Clock, ids: IdSource) -> None:
        self._clock = clock
        self._ids = ids
        self._evaluations: dict[str, Evaluation] = {}
        self._ready: dict[str, list[_Ready]] = {}
        self._slots: dict[JobKey, str] = {}
        self._waiting: dict[JobKey, list[tuple[int, str]]] = {}
        self._outstanding: dict[str, _Outstanding] = {}
        self._delivery_counts: dict[str, int] = {}
        self._parked: list[tuple[float, int, str]] = []  # by the monotonic clock
        self._scheduled: list[tuple[int, int, str]] = []  # by the wall clock

    def __len__(self) -> int:
        return len(self._evaluations)

    def __contains__(self, eval_id: str) -> bool:
        return eval_id in self._evaluations

    def ready_count(self) -> int:
        """Return how many could be dequeued now."""
        return sum(
            len(queue) for name, queue in self._ready.items() if name != FAILED_QUEUE
        )

    # Enqueueing

    def enqueue(self, evaluation: Evaluation, *, token: str = "") -> None:
        """Add an evaluation, unless it is known already.

        With the `token` of its outstanding delivery, it is enqueued again after the `ack`.
        """
        known = self._outstanding.get(evaluation.id)
        if evaluation.id in self._evaluations:
            if token and known is not None and known.token == token:
                known.requeued = evaluation
            return
        if evaluation.wait > 0:
            self._park(evaluation, evaluation.wait / NANOSECONDS)
        elif evaluation.wait_until.ns > self._clock.now_ns():
            entry = (
                evaluation.wait_until.ns,
                evaluation.create_index,
                evaluation.id,
            )
            heapq.heappush(self._scheduled, entry)
        else:
            self._admit(evaluation)
        self._evaluations[evaluation.id] = evaluation

    def hurry(self, job_key: JobKey) -> None:
        """End the delay of a job's evaluation that was nacked, which holds up its others."""
        holder = self._slots.get(job_key)
        kept = [entry for entry in self._parked if entry[2] != holder]
        if holder is not None and len(kept) < len(self._parked):
            heapq.heapify(kept)
            self._parked = kept
            self._admit(self._evaluations[holder])

    def _park(self, evaluation: Evaluation, delay_s: float) -> None:
        due_s = self._clock.monotonic_s() + delay_s
        heapq.heappush(self._parked, (due_s, evaluation.create_index, evaluation.id))

    def _admit(self, evaluation: Evaluation) -> None:
        """Make it ready, or have it wait for another one of its job."""
        holder = self._slots.setdefault(evaluation.job_key, evaluation.id)
        if holder == evaluation.id:
            self._make_ready(str(evaluation.type), evaluation)
        else:
            waiting = self._waiting.setdefault(evaluation.job_key, [])
            heapq.heappush(waiting, (evaluation.create_index, evaluation.id))

    def _make_ready(self, queue: str, evaluation: Evaluation) -> None:
        entry = (-evaluation.priority, evaluation.create_index, evaluation.id)
        heapq.heappush(self._ready.setdefault(queue, []), entry)

    # Delivery

    def dequeue(self, queues: Sequence[str] = QUEUES) -> Delivery | None:
        """Deliver the evaluation with the highest priority; ties between queues are random."""
        self._handle_due()
        heads = [
            (self._ready[name][0][0], name) for name in queues if self._ready.get(name)
        ]
        if not heads:
            return None
        highest = min(priority for priority, _ in heads)
        best = sorted(name for priority, name in heads if priority == highest)
        queue = best[int(self._ids.jitter() * len(best))]
        *_, eval_id = heapq.heappop(self._ready[queue])
        evaluation = self._evaluations[eval_id]
        delivery = Delivery(evaluation, self._ids.new_id())
        due_s = self._clock.monotonic_s() + NACK_TIMEOUT_S
        self._outstanding[eval_id] = _Outstanding(evaluation, delivery.token, due_s)
        self._delivery_counts[eval_id] = self._delivery_counts.get(eval_id, 0) + 1
        return delivery

    def ack(self, eval_id: str, token: str) -> None:
        """Finish a delivery, and admit the job's next evaluation.

        Raises `DeliveryError` if it is not outstanding under this token.
        """
        outstanding = self._end_delivery(eval_id, token)
        self._forget(outstanding.evaluation)
        if outstanding.requeued is not None:
            self.enqueue(outstanding.requeued)

    def _forget(self, evaluation: Evaluation) -> None:
        del self._evaluations[evaluation.id]
        self._delivery_counts.pop(evaluation.id, None)
        key = evaluation.job_key
        if self._slots.get(key) != evaluation.id:
            return
        del self._slots[key]
        waiting = self._waiting.get(key)
        if waiting:
            _, next_id = heapq.heappop(waiting)
            if not waiting:
                del self._waiting[key]
            self._admit(self._evaluations[next_id])

    def nack(self, eval_id: str, token: str) -> None:
        """Redeliver after a delay; the job's later ones keep waiting. Errors as for `ack`."""
        self._redeliver(self._end_delivery(eval_id, token).evaluation)

    def _redeliver(self, evaluation: Evaluation) -> None:
        count = self._delivery_counts.get(evaluation.id, 0)
        if count >= DELIVERIES_MAX:
            self._make_ready(FAILED_QUEUE, evaluation)
        elif count <= 1:
            self._park(evaluation, FIRST_DELAY_S)
        else:
            self._park(evaluation, LATER_DELAY_S * (count - 1))

    def _end_delivery(self, eval_id: str, token: str) -> _Outstanding:
        self._handle_due()
        outstanding = self._held(eval_id, token)
        del self._outstanding[eval_id]
        return outstanding

    def _held(self, eval_id: str, token: str) -> _Outstanding:
        outstanding = self._outstanding.get(eval_id)
        if outstanding is None:
            raise DeliveryError(NOT_FOUND)
        if outstanding.token != token:
            raise DeliveryError(TOKEN_MISMATCH)
        return outstanding

    # Outstanding deliveries

    def reset(self, eval_id: str, token: str) -> None:
        """Restart the nack timeout. Errors as for `ack`."""
        self._handle_due()
        due_s = self._clock.monotonic_s() + NACK_TIMEOUT_S
        self._held(eval_id, token).due_s = due_s

    def pause(self, eval_id: str, token: str) -> None:
        """Suspend the nack timeout until `reset`."""
        self._handle_due()
        self._held(eval_id, token).due_s = None

    def take_superseded(
        self, job_key: JobKey, *, is_deployed: bool = False
    ) -> list[Evaluation]:
        """Remove and return a job's waiting evaluations, but for the newest.

        Each evaluation covers the whole job, so the newest is enough. Delayed ones stay,
        since allocations refer to them. So do registrations and scalings of a job with
        deployments: their clients learn from them which deployment to follow.
        """
        staying = {Trigger.ROLLING_UPDATE}
        if is_deployed:
            staying |= {Trigger.JOB_REGISTER, Trigger.JOB_SCALING}
        waiting = self._waiting.get(job_key, [])
        taken = [
            entry
            for entry in sorted(waiting)[:-1]
            if self._evaluations[entry[1]].status == EVAL_PENDING
            and not self._evaluations[entry[1]].wait_until.ns
            and self._evaluations[entry[1]].triggered_by not in staying
        ]
        if not taken:
            return []
        kept = [entry for entry in waiting if entry not in taken]
        heapq.heapify(kept)
        self._waiting[job_key] = kept
        return [self._evaluations.pop(eval_id) for _, eval_id in taken]

    # Time

    def seconds_until_due(self) -> float | None:
        """Return the time until the next timeout or delay ends, `None` if there is none."""
        now_s, now_ns = self._clock.monotonic_s(), self._clock.now_ns()
        due = [
            one.due_s - now_s
            for one in self._outstanding.values()
            if one.due_s is not None
        ]
        if self._parked:
            due.append(self._parked[0][0] - now_s)
        if self._scheduled:
            due.append((self._scheduled[0][0] - now_ns) / NANOSECONDS)
        return max(0.0, min(due)) if due else None

    def _handle_due(self) -> None:
        """Handle the timeouts and delays that have ended."""
        now_s, now_ns = self._clock.monotonic_s(), self._clock.now_ns()
        late = [
            one
            for one in self._outstanding.values()
            if one.due_s is not None and one.due_s <= now_s
        ]
        for outstanding in late:
            del self._outstanding[outstanding.evaluation.id]
            self._redeliver(outstanding.evaluation)
        while self._parked and self._parked[0][0] <= now_s:
            *_, eval_id = heapq.heappop(self._parked)
            self._admit(self._evaluations[eval_id])
        while self._scheduled and self._scheduled[0][0] <= now_ns:
            *_, eval_id = heapq.heappop(self._scheduled)
            self._admit(self._evaluations[eval_id])


WORKER: Final = "worker"
"""The name of `work` among the leader's services."""
WORKERS: Final = 4
"""Concurrent evaluations: while one waits for the log, others plan."""
FOLLOW_REST_S: Final = 0.25
"""How long capacity changes are batched before evaluations are unblocked."""
UNBLOCK_FAILED_S: Final = 60.0
IDLE_S_MAX: Final = 60.0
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
            "Times an evaluation was looked at, by what became of it.",
            "status",
        )
        self.plans = metrics.counter(
            "nodestate_leader_plans_total", "Plans that were proposed and accepted."
        )
        self.conflicts = metrics.counter(
            "nodestate_leader_plan_conflicts_total",
            "Nodes that took nothing of a plan, because of what came before it.",
        )


class _StaleError(Exception):
    """The evaluation changed while a worker was processing it."""


class Scheduler(LeaderService):
    """The evaluations of one term."""

    name = "scheduler"

    def __init__(self, term: LeaderTerm, metrics: SchedulerMetrics) -> None:
        super().__init__(term)
        self._metrics = metrics
        self._broker = EvaluationBroker(term.clock, term.ids)
        self._blocked = BlockedEvaluations()
        self._is_ready = asyncio.Event()
        self._followed: dict[str, Evaluation] | None = None
        self._followed_index = -1
        self._room_index = -1
        self._unblock_at_s = term.clock.monotonic_s() + UNBLOCK_FAILED_S
        self._views = JobViews(self._guard)
        self._rosters = Rosters(self._guard)
        self._endings = Endings(self._guard)
        self._suspects = SuspectNodes(self._guard)
        self._fleet = Fleet(self._suspects)

    def evaluation_count(self) -> int:
        """Return the number of evaluations in the broker."""
        return len(self._broker)

    def blocked_count(self) -> int:
        return len(self._blocked)

    # Following the state

    @override
    async def run(self) -> None:
        try:
            await super().run()
        finally:
            self._rosters.close()
            self._endings.close()

    @override
    def watched(self) -> tuple[WatchKey, ...]:
        always = table_key(EVALUATIONS), table_key(SETTINGS)
        if len(self._blocked):
            return *always, table_key(NODES), table_key(ALLOCATIONS)
        return always

    @override
    async def look(self) -> float | None:
        """Bring the broker in step with the state."""
        had_blocked = len(self._blocked) > 0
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
        rest_s = min(IDLE_S_MAX, max(0.0, self._unblock_at_s - now_s))
        due_s = self._broker.seconds_until_due()
        return rest_s if due_s is None else min(rest_s, due_s)

    @override
    async def rest(self, rest_s: float) -> None:
        await super().rest(rest_s)
        if len(self._blocked):
            await self._batch_capacity_changes()

    def _take_new(self) -> None:
        """Add the evaluations created since the last call.

        The table is in creation order, except after a snapshot was loaded; then all are
        scanned.
        """
        state = self._term.view.state()
        is_first = state.evaluations is not self._followed
        after_index = -1 if is_first else self._followed_index
        self._followed = state.evaluations
        self._followed_index = self._term.view.applied_index()
        new: list[Evaluation] = []
        for evaluation in reversed(state.evaluations.values()):
            if evaluation.create_index <= after_index:
                break
            if not evaluation.is_terminal:
                new.append(evaluation)
        for evaluation in sorted(new, key=lambda one: (one.create_index, one.id)):
            subject = of_job(evaluation.job_key)
            if (
                subject in self._guard.subjects
                and evaluation.triggered_by in _JOB_CHANGES
            ):
                self._broker.hurry(evaluation.job_key)
            with self._guard.around(subject):
                self._take_in(evaluation, is_first=is_first)

    async def _retry(self) -> None:
        """Look again at what is set aside; the broker has its own back-off for evaluations."""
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
                self._guard.keep(subject)  # until a worker has got through one of them
            with self._guard.around(subject):
                for evaluation in waiting:
                    self._take_in(evaluation, is_first=False)
        self._guard.end_retries()

    def _take_in(self, evaluation: Evaluation, *, is_first: bool) -> None:
        # A new leader runs each blocked evaluation once: its predecessor may have unblocked
        # it without finishing it.
        if evaluation.is_blocked and not is_first:
            self._block(evaluation)
        else:
            self._broker.enqueue(evaluation)

    def _block(self, evaluation: Evaluation) -> None:
        if evaluation.id not in self._broker:
            duplicate = self._blocked.block(evaluation)
            if duplicate is not None:
                self._broker.enqueue(duplicate)
        self._room_index = -1

    async def _unblock(self) -> None:
        """Unblock the evaluations for which capacity may have been freed."""
        self._blocked.untrack(
            one.id for one in self._blocked.waiting() if self._stored(one) is None
        )
        now_s = self._term.clock.monotonic_s()
        if now_s >= self._unblock_at_s:
            self._unblock_at_s = now_s + UNBLOCK_FAILED_S
            self._enqueue_all(self._blocked.unblock_failed())
        state = self._term.view.state()
        index = max(state.table_index(NODES), state.table_index(ALLOCATIONS))
        if not len(self._blocked) or index <= self._room_index:
            return
        # Set before the search, so that `_block` can reset it meanwhile.
        self._room_index = index
        self._enqueue_all(self._blocked.unblock_kept_off(state.table_index(NODES)))
        work = find_vacancies(state, self._blocked.seen_index(), self._endings)
        vacancies = await in_slices(work, self._term.clock)
        self._enqueue_all(self._blocked.unblock(vacancies))

    def _enqueue_all(self, evaluations: list[Evaluation]) -> None:
        for evaluation in evaluations:
            stored = self._stored(evaluation)
            if stored is not None:
                self._broker.enqueue(stored)

    async def _end_failed(self) -> bool:
        """Fail evaluations at their delivery limit, each with a delayed follow-up."""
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
            await self._write(changes)
        except (NoLeaderError, OutcomeUnknownError, _StaleError) as error:
            self._logger.warning("failed evaluation not written", error=str(error))
            return False
        return True

    async def _batch_capacity_changes(self) -> None:
        """Wait up to 250 ms for more capacity changes, unless a new evaluation arrives."""
        until_s = self._term.clock.monotonic_s() + FOLLOW_REST_S
        state = self._term.view.state()
        index = state.table_index(EVALUATIONS)
        while self._term.clock.monotonic_s() < until_s:
            if self._term.view.state().table_index(EVALUATIONS) != index:
                return
            await self._term.clock.sleep(FOLLOW_REST_S / 10)

    # Workers

    async def work(self) -> None:
        """Process evaluations until cancelled, except while the broker is paused."""
        while True:
            is_paused = self._term.view.state().scheduler.pause_eval_broker
            delivery = None if is_paused else self._broker.dequeue()
            self._term.guard(WORKER).note_pass()
            if delivery is None:
                self._is_ready.clear()
                await self._is_ready.wait()
                continue
            try:
                await self._process(delivery)
            except (
                NoLeaderError,
                OutcomeUnknownError,
                DeliveryError,
                _StaleError,
            ) as error:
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
            # Yield to the event loop: an evaluation may finish without ever waiting.
            await self._term.clock.sleep(0)

    async def _process(self, delivery: Delivery) -> None:
        stored = self._stored(delivery.evaluation)
        if stored is None:
            self._ack(delivery)
            return
        if self._is_duplicate(stored):
            change = EvaluationChange(canceled(stored), stored.modify_index)
            await self._write((change,))
            self._ack(delivery)
            return
        result = await self._schedule(stored, delivery)
        self._guard.release(of_job(stored.job_key))
        status = result.changes[0].evaluation.status if result.changes else EVAL_BLOCKED
        self._metrics.evaluations.add(label=status)
        state = self._term.view.state()
        job = state.job(stored.job_key)
        superseded = self._broker.take_superseded(
            stored.job_key,
            is_deployed=job is not None and has_deployments(job, state.version),
        )
        self._ack(delivery)
        if result.blocked is not None:
            self._block(result.blocked)
            self.wake()
        await self._cancel(superseded)

    async def _schedule(
        self, stored: Evaluation, delivery: Delivery
    ) -> EvaluationResult:
        """Propose plans until none is needed, then write the evaluation's result."""
        scheduling = Scheduling(stored, self._fleet)
        while scheduling.is_open:
            # No timeout while planning: a large job would be redelivered for ever.
            self._broker.pause(stored.id, delivery.token)
            command = await self._plan(scheduling, stored.job_key)
            if command is not None:
                await self._propose(scheduling, command, delivery)
        result = scheduling.end(self._term.view.state(), self._term.clock.now_ns())
        if result.changes:
            self._broker.pause(stored.id, delivery.token)
            await self._write(result.changes)
        return result

    async def _plan(self, scheduling: Scheduling, key: JobKey) -> ApplyPlan | None:
        replica, clock = self._term.view, self._term.clock
        state, index = replica.state(), replica.applied_index()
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
        if job is not None and (error := self._suspects.judge(view, job)):
            self._fleet = Fleet(self._suspects)  # it remembers the nodes as left out
            raise error
        return command

    def _is_duplicate(self, stored: Evaluation) -> bool:
        """Say whether it is blocked, and a newer blocked one has the same job and node."""
        return stored.is_blocked and any(
            one.id != stored.id
            and one.is_blocked
            and one.node_id == stored.node_id
            and (one.create_index, one.id) > (stored.create_index, stored.id)
            for one in self._term.view.state().open_evaluations_of(stored.job_key)
        )

    async def _propose(
        self, scheduling: Scheduling, command: ApplyPlan, delivery: Delivery
    ) -> None:
        eval_id = delivery.evaluation.id
        self._broker.pause(eval_id, delivery.token)
        outcome = await self._term.propose(command)
        if isinstance(outcome, Refused):
            raise _StaleError(outcome.reason)
        assert outcome.plan is not None, "a plan that was accepted has a result"
        self._broker.reset(eval_id, delivery.token)
        self._metrics.plans.add()
        self._metrics.conflicts.add(len(outcome.plan.rejected))
        scheduling.take(outcome.plan)

    async def _cancel(self, superseded: list[Evaluation]) -> None:
        """Cancel superseded evaluations, in batches."""
        for batch in in_batches(
            self._cancellations(superseded), CHANGES_PER_COMMAND_MAX
        ):
            try:
                await self._write(batch, is_atomic=False)
            except (NoLeaderError, OutcomeUnknownError) as error:
                # Enqueue them again; workers skip them if the entry is applied after all.
                self._logger.warning("evaluations not canceled", error=str(error))
                self._enqueue_all([one.evaluation for one in batch])
            else:
                self._metrics.evaluations.add(len(batch), label=EVAL_CANCELED)

    def _cancellations(
        self, evaluations: list[Evaluation]
    ) -> Iterator[EvaluationChange]:
        for evaluation in evaluations:
            stored = self._stored(evaluation)
            if stored is not None:
                ended = replace(
                    stored, status=EVAL_CANCELED, status_description=SUPERSEDED
                )
                yield EvaluationChange(ended, stored.modify_index)

    # Shared by the feeding task and the workers

    def _stored(self, evaluation: Evaluation) -> Evaluation | None:
        """Return the current record, `None` if it is terminal or gone."""
        stored = self._term.view.state().evaluations.get(evaluation.id)
        return None if stored is None or stored.is_terminal else stored

    async def _write(
        self, changes: tuple[EvaluationChange, ...], *, is_atomic: bool = True
    ) -> Accepted:
        outcome = await self._term.propose(
            UpdateEvaluations(
                at_ns=self._term.clock.now_ns(),
                asked_by=SERVER,
                changes=changes,
                is_atomic=is_atomic,
            )
        )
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
