"""The evaluation broker: the queues from which the scheduler's workers take evaluations."""

import heapq
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from nodestate.clock import Clock, IdSource
from nodestate.errors import NodestateError
from nodestate.fsm.disconnects import restore_index
from nodestate.fsm.state import State
from nodestate.model.evaluation import EVAL_COMPLETE, EVAL_PENDING, Evaluation, Trigger
from nodestate.model.job import JobKey, JobType
from nodestate.model.text import NANOSECONDS

FAILED_QUEUE: Final = "_failed"
QUEUES: Final = tuple(str(kind) for kind in JobType)

NACK_TIMEOUT_S: Final = 60.0
DELIVERIES_MAX: Final = 3
FIRST_DELAY_S: Final = 1.0
LATER_DELAY_S: Final = 20.0

NOT_FOUND: Final = "Evaluation ID not found"
TOKEN_MISMATCH: Final = "Token does not match for Evaluation ID"  # noqa: S105  a text
AWAITED: Final = Trigger.JOB_REGISTER, Trigger.JOB_SCALING
"""Triggers of the evaluations whose result a client waits for."""


class DeliveryError(NodestateError):
    """The evaluation is not outstanding, or the token does not match."""


class Delivery(NamedTuple):
    """A dequeued evaluation, and the token needed to ack or nack it."""

    evaluation: Evaluation
    token: str
    read_index: int = 0
    """The applied index when the worker began; a restore after that index voids its writes."""


@dataclass(slots=True)
class _Outstanding:
    """An unacknowledged delivery; it times out at `due_s`, which is `None` while paused."""

    evaluation: Evaluation
    token: str
    due_s: float | None


Rank = tuple[int, int, bool, int, str]
"""A queue's sort key: the negated priority, a log index (oldest first), two values that order
equal indexes, and the evaluation's id."""


def rank_of(state: State, evaluation: Evaluation) -> Rank:
    """Return the evaluation's sort key in a queue.

    A blocked evaluation is ranked by its job's modify index, not by its own create index.
    Otherwise one that was created after a plan conflict would go to the back of the queue, and
    delay all the blocked evaluations that wait behind it (see `blocked`).
    """
    priority, index = -evaluation.priority, evaluation.create_index
    job_index = evaluation.job_modify_index if evaluation.is_blocked else 0
    if not job_index:
        return priority, index, True, evaluation.create_time, evaluation.id
    # A restore from a longer log caps all indexes but `job_modify_index`. A job whose index is
    # above the others is older than all that came after the restore, even if it is run again.
    job = state.job(evaluation.job_key)
    is_restored = job_index > min(index, job.modify_index if job else index)
    index = restore_index(state) if is_restored else job_index
    return priority, index, False, job_index, evaluation.id


class EvaluationBroker:
    """Priority queues of evaluations, with at most one ready or outstanding per job.

    An evaluation is outstanding from `dequeue` until the worker calls `ack` or `nack`. After a
    nack or a timeout it is delivered again, and after `DELIVERIES_MAX` deliveries it goes to
    `FAILED_QUEUE`. The broker has no timers: its methods check the clock when they are called.
    """

    def __init__(
        self, clock: Clock, ids: IdSource, rank: Callable[[Evaluation], Rank]
    ) -> None:
        self._rank = rank
        self._clock = clock
        self._ids = ids
        self._evaluations: dict[str, Evaluation] = {}
        self._ready: dict[str, list[Rank]] = {}
        self._ready_ids: set[str] = set()
        # By job: the id of the one evaluation whose turn it is, and those that wait behind it.
        self._slots: dict[JobKey, str] = {}
        self._waiting: dict[JobKey, list[tuple[int, str]]] = {}
        self._outstanding: dict[str, _Outstanding] = {}
        self._delivery_counts: dict[str, int] = {}
        # Heaps of delayed evaluations, as (due time, create index, id).
        self._parked: list[tuple[float, int, str]] = []  # by the monotonic clock
        self._scheduled: list[tuple[int, int, str]] = []  # by the wall clock

    def __len__(self) -> int:
        return len(self._evaluations)

    def __contains__(self, eval_id: str) -> bool:
        return eval_id in self._evaluations

    def is_ready(self, eval_id: str) -> bool:
        """Say whether the evaluation is queued for a worker.

        It is not if it is delayed, outstanding, in `FAILED_QUEUE`, or waiting for another
        evaluation of its job.
        """
        return eval_id in self._ready_ids

    def in_line(self, queue: str) -> list[Evaluation]:
        """Return the head of `queue`, if any, and the outstanding evaluations of all queues."""
        head = self._ready.get(queue, [])[:1]
        first = [self._evaluations[eval_id] for *_, eval_id in head]
        return first + [one.evaluation for one in self._outstanding.values()]

    # Enqueueing

    def enqueue(self, evaluation: Evaluation) -> None:
        """Add an evaluation, unless it is known already.

        It can be dequeued only once its `wait` or `wait_until` is over, and no other evaluation
        of its job is ahead of it.
        """
        if evaluation.id in self._evaluations:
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
        """Make the job's nacked evaluation ready now, without waiting for its retry delay.

        The job's other evaluations cannot be delivered before that one.
        """
        holder = self._slots.get(job_key)
        kept = [
            (due_s, create_index, eval_id)
            for due_s, create_index, eval_id in self._parked
            if eval_id != holder
        ]
        if holder is not None and len(kept) < len(self._parked):
            heapq.heapify(kept)
            self._parked = kept
            self._admit(self._evaluations[holder])

    def drop_scheduled(self) -> None:
        """Forget the evaluations that wait for their `wait_until`, which may have moved."""
        for *_, eval_id in self._scheduled:
            del self._evaluations[eval_id]
        self._scheduled = []

    def _park(self, evaluation: Evaluation, delay_s: float) -> None:
        due_s = self._clock.monotonic_s() + delay_s
        heapq.heappush(self._parked, (due_s, evaluation.create_index, evaluation.id))

    def _admit(self, evaluation: Evaluation) -> None:
        """Queue the evaluation, or make it wait if another evaluation holds its job's slot."""
        holder = self._slots.setdefault(evaluation.job_key, evaluation.id)
        if holder == evaluation.id:
            self._make_ready(str(evaluation.type), evaluation)
        else:
            waiting = self._waiting.setdefault(evaluation.job_key, [])
            heapq.heappush(waiting, (evaluation.create_index, evaluation.id))

    def _make_ready(self, queue: str, evaluation: Evaluation) -> None:
        heapq.heappush(self._ready.setdefault(queue, []), self._rank(evaluation))
        if queue != FAILED_QUEUE:
            self._ready_ids.add(evaluation.id)

    # Delivery

    def dequeue(self, queues: Sequence[str] = QUEUES) -> Delivery | None:
        """Deliver the evaluation with the highest priority; ties between queues are random.

        Return `None` if no evaluation is ready in `queues`. A delivery that is not acked, nacked,
        reset or paused within `NACK_TIMEOUT_S` counts as nacked.
        """
        self._handle_due()
        heads = [
            (self._ready[name][0][0], name) for name in queues if self._ready.get(name)
        ]
        if not heads:
            return None
        highest = min(priority for priority, _ in heads)  # a rank negates the priority
        best = sorted(name for priority, name in heads if priority == highest)
        queue = best[int(self._ids.jitter() * len(best))]
        *_, eval_id = heapq.heappop(self._ready[queue])
        self._ready_ids.discard(eval_id)
        evaluation = self._evaluations[eval_id]
        delivery = Delivery(evaluation, self._ids.new_id())
        due_s = self._clock.monotonic_s() + NACK_TIMEOUT_S
        self._outstanding[eval_id] = _Outstanding(evaluation, delivery.token, due_s)
        self._delivery_counts[eval_id] = self._delivery_counts.get(eval_id, 0) + 1
        return delivery

    def ack(self, eval_id: str, token: str) -> None:
        """Finish a delivery: forget the evaluation, and queue the job's next one for a worker.

        Raises `DeliveryError` if the evaluation is not outstanding under this token.
        """
        self._forget(self._end_delivery(eval_id, token).evaluation)

    def _forget(self, evaluation: Evaluation) -> None:
        """Remove the evaluation, and pass its job's slot to the oldest waiting evaluation."""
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
        """Give up a delivery, so that the evaluation is delivered again after a delay.

        After `DELIVERIES_MAX` deliveries it goes to `FAILED_QUEUE` instead, at once. The job's
        later evaluations keep waiting. Raises `DeliveryError` as `ack` does.
        """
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
        """Return the outstanding delivery with this id and token, or raise `DeliveryError`."""
        outstanding = self._outstanding.get(eval_id)
        if outstanding is None:
            raise DeliveryError(NOT_FOUND)
        if outstanding.token != token:
            raise DeliveryError(TOKEN_MISMATCH)
        return outstanding

    # Outstanding deliveries

    def reset(self, eval_id: str, token: str) -> None:
        """Restart a delivery's timeout. Raises `DeliveryError` as `ack` does."""
        self._handle_due()
        due_s = self._clock.monotonic_s() + NACK_TIMEOUT_S
        self._held(eval_id, token).due_s = due_s

    def pause(self, eval_id: str, token: str) -> None:
        """Suspend a delivery's timeout until `reset` is called.

        Raises `DeliveryError` as `ack` does, also if the delivery has timed out already.
        """
        self._handle_due()
        self._held(eval_id, token).due_s = None

    def take_superseded(self, job_key: JobKey) -> list[Evaluation]:
        """Remove and return the job's waiting evaluations that a newer one makes needless.

        Each evaluation covers the whole job, so the newest waiting one is enough. Evaluations for
        a registration or a scaling stay, because their clients wait for `complete` and then
        follow the deployment. Those for a rolling update stay too, and so does any that is not
        pending or has a `wait_until`.
        """
        older = sorted(self._waiting.get(job_key, ()))[:-1]
        staying = (Trigger.ROLLING_UPDATE, *AWAITED)
        return self._take(job_key, older, lambda one: one.triggered_by not in staying)

    def take_answered(self, ended: Evaluation) -> list[Evaluation]:
        """Remove and return the job's waiting evaluations that can share the result of `ended`.

        Those are the pending registrations and scalings, without a `wait_until`, that were
        already in the state from which `ended` was planned. There are none unless `ended` is a
        completed registration or scaling itself.
        """
        if ended.status != EVAL_COMPLETE or ended.triggered_by not in AWAITED:
            return []
        return self._take(
            ended.job_key,
            sorted(self._waiting.get(ended.job_key, ())),
            lambda one: (
                one.triggered_by in AWAITED and one.modify_index <= ended.snapshot_index
            ),
        )

    def _take(
        self,
        job_key: JobKey,
        entries: list[tuple[int, str]],
        is_taken: Callable[[Evaluation], bool],
    ) -> list[Evaluation]:
        """Remove and return the pending evaluations among `entries` that `is_taken` selects.

        An evaluation with a `wait_until` is never taken, because allocations refer to it.
        """
        taken = []
        for _, eval_id in entries:
            one = self._evaluations[eval_id]
            if one.status == EVAL_PENDING and not one.wait_until.ns and is_taken(one):
                taken.append(self._evaluations.pop(eval_id))
        kept = sorted(
            (create_index, eval_id)
            for create_index, eval_id in self._waiting.pop(job_key, ())
            if eval_id in self._evaluations
        )
        if kept:
            self._waiting[job_key] = kept
        return taken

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
        """Nack the deliveries that have timed out, and admit evaluations whose delay is over."""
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
