"""Blocked evaluations, and when each is worth another attempt.

Evaluations with the same demand wait in one queue. When capacity may have been freed, only the
queue's first evaluation is woken, that is, handed to the broker. The next is woken as soon as a
worker takes the first. Once an evaluation finds no room, the rest of its queue keeps waiting. So
freed capacity costs one attempt for each job that fits, and a few more for each queue, however
long the queues are.

If a queue's demand fits none of the changed nodes, the queue is skipped: it waits for the next
vacancy, or until `unblock_skipped` has it tried on all nodes.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple, override

from nodestate.fsm.state import EVALUATIONS, State
from nodestate.fsm.tables import Change
from nodestate.model.evaluation import Evaluation, Trigger
from nodestate.model.job import JobKey
from nodestate.model.node_id import key_of_id
from nodestate.model.steps import STEP_RECORDS, Steps
from nodestate.planning.demands import Demand
from nodestate.planning.drains import in_batches
from nodestate.planning.observers import StateObserver
from nodestate.planning.placement import is_kept_waiting
from nodestate.planning.vacancies import Vacancies
from nodestate.server.leader.broker import Rank

_Place = tuple[JobKey, str]
"""A job, and for a system job a node id. Each place has at most one blocked evaluation."""


@dataclass(slots=True)
class _Queue:
    """The blocked evaluations that have the same demand, sorted by rank.

    `latest` is the member that was planned on the newest state; it may have left the queue since.
    Its failure counts for all members, because they ask for the same. `room_index` is the last
    index at which capacity may have been freed for the queue.
    """

    demand: Hashable
    latest: Evaluation
    ranks: list[Rank] = field(default_factory=list)
    room_index: int = 0
    woken_id: str = ""
    """The id of the member that was woken and that no worker has taken yet, or `""`."""
    skipped_index: int = 0
    """No vacancy up to this index fits the demand."""

    @property
    def seen_index(self) -> int:
        return max(self.latest.snapshot_index, self.skipped_index)

    @property
    def is_awake(self) -> bool:
        """Whether capacity may have been freed since the queue's last attempt."""
        return self.latest.snapshot_index < self.room_index


class _Waiting(NamedTuple):
    evaluation: Evaluation
    queue: _Queue
    rank: Rank


class BlockedEvaluations:
    """The evaluations that wait for capacity.

    A queue wakes when capacity may have been freed after the `snapshot_index` of all its members.
    Comparing indexes also catches changes between planning and blocking. The caller of an
    `unblock` method has to pass each returned evaluation to `wake_next` in the end. Otherwise
    the rest of that evaluation's queue is never woken.
    """

    def __init__(self, rank: Callable[[Evaluation], Rank]) -> None:
        self._rank = rank
        self._waiting: dict[str, _Waiting] = {}
        self._places: dict[_Place, Evaluation] = {}
        self._queues: dict[Hashable, _Queue] = {}
        self._woken: dict[str, _Queue] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def __contains__(self, eval_id: str) -> bool:
        return eval_id in self._waiting

    def seen_index(self) -> int:
        """Return the index up to which every queue is known to find no room; 0 without queues."""
        return min((one.seen_index for one in self._queues.values()), default=0)

    def block(
        self, evaluation: Evaluation, demand: Hashable | None = None
    ) -> Evaluation | None:
        """Add an evaluation to its demand's queue; return a duplicate that is dropped, if any.

        Of two evaluations for the same job and node, the one that was created or planned at the
        later index stays; on a tie, the new one stays. So the dropped one may be `evaluation`
        itself. Without a demand the evaluation has a queue of its own.
        """
        known = self._places.get(_place_of(evaluation))
        is_duplicate = known is not None and known.id != evaluation.id
        if known is not None:
            if is_duplicate and _latest_index(evaluation) < _latest_index(known):
                return evaluation
            self.untrack([known.id])
        demand = demand or evaluation.id
        queue = self._queues.get(demand)
        if queue is None:
            queue = _Queue(demand, evaluation)
            self._queues[demand] = queue
        elif evaluation.snapshot_index > queue.latest.snapshot_index:
            queue.latest = evaluation
        rank = self._rank(evaluation)
        insort(queue.ranks, rank)
        self._waiting[evaluation.id] = _Waiting(evaluation, queue, rank)
        self._places[_place_of(evaluation)] = evaluation
        return known if is_duplicate else None

    def untrack(self, eval_ids: Iterable[str]) -> None:
        for eval_id in eval_ids:
            if eval_id not in self._waiting:
                continue
            evaluation, queue, rank = self._waiting.pop(eval_id)
            del self._places[_place_of(evaluation)]
            del queue.ranks[bisect_left(queue.ranks, rank)]
            if not queue.ranks:
                del self._queues[queue.demand]

    def waiting(self) -> list[Evaluation]:
        """Return all blocked evaluations, the oldest first."""
        return sorted(self._places.values(), key=_order)

    def skip_queues(
        self, state: State, vacancies: Vacancies, after_index: int, index: int
    ) -> Steps[bool]:
        """Mark the queues whose demand fits none of the vacancies, so that they stay blocked.

        Such a queue gets `index` as its `skipped_index`, and `unblock` ignores vacancies up to
        that index. `vacancies` must include every vacancy from `after_index` to `index`. A queue
        without a `Demand` is never marked. Returns whether any queue was marked.
        """
        has_skipped = False
        for queue in list(self._queues.values()):
            seen_index = queue.seen_index
            if queue.is_awake or not isinstance(queue.demand, Demand):
                continue
            # A queue that was blocked during the search may have missed vacancies from before
            # `after_index`, which the search did not collect.
            if not after_index <= seen_index < vacancies.newest_index:
                continue
            may_fit = yield from _may_fit(state, queue.demand, vacancies, seen_index)
            if not may_fit:
                queue.skipped_index = index
                has_skipped = True
        return has_skipped

    def unblock(self, vacancies: Vacancies) -> list[Evaluation]:
        """Remove and return the first evaluation of each queue that may find room now.

        A queue is left out while its previous evaluation has not been passed to `wake_next`. A
        system job's evaluation waits for a vacancy on its own node only.
        """

        def room_index(queue: _Queue) -> int:
            index = _last_vacancy_index(queue.latest, vacancies)
            return index if index > queue.skipped_index else 0

        return self._wake_queues(room_index)

    def unblock_skipped(self) -> list[Evaluation]:
        """Remove and return the first evaluation of each queue that was skipped.

        The first evaluations of queues that were awake already are returned too.

        Room can come without a vacancy: an allocation is lost on a node that is ready again, or a
        node that raised an exception in the last search no longer does.
        """
        return self._wake_queues(lambda queue: queue.skipped_index)

    def unblock_kept_off(self, reason: str, index: int) -> list[Evaluation]:
        """Remove and return the first evaluation of each queue that `reason` kept off some nodes.

        `reason` is a key of `constraint_filtered` in the queue's last attempt, and `index` is when
        it may have ceased to apply. Only a queue whose last attempt was before `index` is woken.
        The first evaluations of queues that were awake already are returned too.
        """

        def room_index(queue: _Queue) -> int:
            metrics = (queue.latest.failed_tg_allocs or {}).values()
            is_kept_off = any(
                reason in (one.constraint_filtered or ()) for one in metrics
            )
            return index if is_kept_off else 0

        return self._wake_queues(room_index)

    def unblock_awaiting_disks(self, nodes_index: int) -> list[Evaluation]:
        """Remove and return the evaluations that may wait for the node of a sticky disk.

        Such a wait also ends if that node is closed or purged, or goes down, and none of those
        is a vacancy. Only an evaluation whose last attempt was before `nodes_index` is woken.
        The first evaluations of queues that were awake already are returned too.
        """

        def room_index(queue: _Queue) -> int:
            # Such an evaluation has no `Demand`, and a system job has nowhere else to go.
            if isinstance(queue.demand, Demand) or queue.latest.type.runs_on_every_node:
                return 0
            metrics = (queue.latest.failed_tg_allocs or {}).values()
            return nodes_index if any(map(is_kept_waiting, metrics)) else 0

        return self._wake_queues(room_index)

    def unblock_failed(self, *, is_early: bool = False) -> list[Evaluation]:
        """Remove and return the evaluations that were blocked by repeated plan conflicts.

        `is_early` is for the quick retry soon after a conflict, as opposed to the periodic one.
        With it, an evaluation that has since failed to find room stays blocked.
        """
        failed = [
            one
            for one in self._places.values()
            if one.triggered_by == Trigger.MAX_PLAN_ATTEMPTS
            and not (is_early and one.failed_tg_allocs)
        ]
        self.untrack(one.id for one in failed)
        return sorted(failed, key=_order)

    def wake_next(self, eval_id: str) -> Evaluation | None:
        """Remove and return the next evaluation in the queue from which `eval_id` was woken.

        The result is `None` if `eval_id` came from no queue, or the queue is empty or not awake.
        """
        queue = self._woken.pop(eval_id, None)
        if queue is None:
            return None
        queue.woken_id = ""
        return self._wake_first(queue)

    def _wake_queues(self, room_index: Callable[[_Queue], int]) -> list[Evaluation]:
        woken = []
        for queue in list(self._queues.values()):
            queue.room_index = max(queue.room_index, room_index(queue))
            first = self._wake_first(queue)
            if first is not None:
                woken.append(first)
        return sorted(woken, key=_order)

    def _wake_first(self, queue: _Queue) -> Evaluation | None:
        """Remove and return an awake queue's first evaluation, unless `woken_id` is still set."""
        if queue.woken_id or not (queue.ranks and queue.is_awake):
            return None
        *_, eval_id = queue.ranks[0]
        evaluation = self._waiting[eval_id].evaluation
        self.untrack([eval_id])
        if queue.ranks:
            queue.woken_id = eval_id
            self._woken[eval_id] = queue
        return evaluation


class EndedWaits(StateObserver):
    """Collects the blocked evaluations that are ended or removed."""

    @override
    def _forget(self) -> None:
        self._ids: list[str] = []

    @override
    def _note(self, state: State, change: Change) -> None:
        was_blocked = (
            change.table == EVALUATIONS and change.before and change.before.is_blocked
        )
        if was_blocked and (change.after is None or change.after.is_terminal):
            self._ids.append(change.key)

    def take(self) -> list[str]:
        """Return the ids of the blocked evaluations that have ended since the last call."""
        ids, self._ids = self._ids, []
        return ids


def _may_fit(
    state: State, demand: Demand, vacancies: Vacancies, after_index: int
) -> Steps[bool]:
    """Say whether the demand may fit on a node that has had a vacancy after `after_index`."""
    for batch in in_batches(vacancies.by_node_id.items(), STEP_RECORDS):
        keys = [key_of_id(id_) for id_, index in batch if index > after_index]
        if not keys:
            yield
        elif (yield from demand.may_fit(state, keys)):
            return True
    return False


def _place_of(evaluation: Evaluation) -> _Place:
    return evaluation.job_key, evaluation.node_id


def _latest_index(evaluation: Evaluation) -> int:
    return max(evaluation.create_index, evaluation.snapshot_index)


def _order(evaluation: Evaluation) -> tuple[int, str]:
    return evaluation.create_index, evaluation.id


def _last_vacancy_index(evaluation: Evaluation, vacancies: Vacancies) -> int:
    if evaluation.type.runs_on_every_node and evaluation.node_id:
        return vacancies.by_node_id.get(evaluation.node_id, 0)
    return vacancies.newest_index
