"""Takes one evaluation from its first plan to its result.

If allocations could not be placed, the result includes the blocked evaluations that wait for room.
"""

from collections import Counter
from typing import Final, NamedTuple

from msgspec.structs import replace

from nodestate.fsm.plans import NOT_TARGETED
from nodestate.fsm.state import State
from nodestate.fsm.withholding import JUST_RETURNED
from nodestate.model.allocation import AllocMetric
from nodestate.model.command import SERVER, ApplyPlan, EvaluationChange
from nodestate.model.deployment import has_deployments
from nodestate.model.encoding import MSGPACK
from nodestate.model.evaluation import (
    EVAL_BLOCKED,
    EVAL_CANCELED,
    EVAL_COMPLETE,
    EVAL_FAILED,
    Evaluation,
    PlanResult,
    Trigger,
)
from nodestate.model.node import NodeKey
from nodestate.model.node_id import key_of_id
from nodestate.model.steps import Steps
from nodestate.planning.fleet import FleetCache
from nodestate.planning.plan import (
    Backlog,
    ComputedPlan,
    Ids,
    SchedulingAttempt,
    child_of,
    compute_plan,
)
from nodestate.planning.roster import Roster

ATTEMPTS_MAX: Final = 5
BATCH_ATTEMPTS_MAX: Final = 2
"""How many plans in a row may make no progress before the evaluation of a batch or sysbatch job
fails. Other jobs have the higher limit `ATTEMPTS_MAX`."""
KNOWN_TRIGGERS: Final = frozenset(Trigger)

REMAINING: Final = "created to place remaining allocations"
CONFLICTS: Final = "created due to placement conflicts"
NODE_GONE: Final = "there is no node any more that it could wait for"

FAILED_BYTES_MAX: Final = 2 << 20
"""The size limit of an evaluation's failure metrics. Metrics beyond it keep only their counts,
since a log entry may have at most 8 MiB."""
CANCELED_MAX: Final = 256
"""The maximum number of blocked evaluations of removed nodes that one log entry cancels."""


class EvaluationResult(NamedTuple):
    """The result of an evaluation: the `changes` to write, all in one log entry.

    If the evaluation stays blocked, `blocked` is its record, with the index that it has seen;
    `changes` may then be empty. If the last plan has already written the evaluation as complete,
    `completed` is its record, and `changes` is empty.
    """

    changes: tuple[EvaluationChange, ...]
    blocked: Evaluation | None = None
    completed: Evaluation | None = None

    @property
    def evaluation(self) -> Evaluation:
        """Return the evaluation with its new status."""
        return self.completed or self.blocked or self.changes[0].evaluation


class Scheduling:
    """Processes one evaluation.

    While `is_open`: call `plan` with the newest state, propose the plan, and pass the
    result to `take`. Then `end` returns the changes to write.
    """

    def __init__(
        self,
        evaluation: Evaluation,
        fleet: FleetCache | None = None,
        *,
        placements_max: int = 0,
    ) -> None:
        self._evaluation = evaluation
        self._placements_max = placements_max
        self._fleet = fleet or FleetCache()
        self._failure = ""
        self._is_done = False
        self._attempt_count = 0
        self._failed_attempts = 0
        self._snapshot_index = 0
        self._computed: ComputedPlan | None = None
        self._backlog: Backlog | None = None
        self._queued: Counter[str] = Counter()
        self._next_eval = evaluation.next_eval
        self._completed: Evaluation | None = None
        if evaluation.triggered_by not in KNOWN_TRIGGERS:
            self._failure = (
                f"scheduler cannot handle '{evaluation.triggered_by}' evaluation reason"
            )

    @property
    def is_open(self) -> bool:
        """Say whether another attempt is needed."""
        return not (self._is_done or self._failure)

    def plan(
        self,
        state: State,
        snapshot_index: int,
        now_ns: int,
        roster: Roster | None = None,
    ) -> Steps[ApplyPlan | None]:
        """Plan on the state as of `snapshot_index`; return the command, if one is needed."""
        evaluation = state.evaluations.get(self._evaluation.id, self._evaluation)
        self._evaluation = evaluation
        self._snapshot_index = self._snapshot_index or snapshot_index
        job = state.job(evaluation.job_key)
        attempt = SchedulingAttempt(
            state=state,
            snapshot_index=snapshot_index,
            evaluation=evaluation,
            # A periodic or parameterized parent never runs. An evaluation for its id can only come
            # from a purged job that had the same id.
            job=None if job is not None and job.is_parent else job,
            now_ns=now_ns,
            number=self._attempt_count,
            fleet=self._fleet,
            roster=roster,
            backlog=self._backlog,
            placements_max=self._placements_max,
        )
        computed = yield from compute_plan(attempt)
        self._attempt_count += 1
        self._computed, self._backlog = computed, computed.backlog
        self._queued = Counter(computed.queued)
        if computed.failure:
            # More capacity would not help, so no blocked evaluation is created.
            self._failure, self._failed_attempts = computed.failure, 0
            return None
        if computed.is_empty:
            self._is_done = not computed.is_cut
            return None
        # Count all placements as applied; `take` adds back those that were dropped.
        self._queued.subtract(one.task_group for one in computed.plan.placements)
        for follow_up in computed.follow_ups:
            if follow_up.triggered_by == Trigger.ROLLING_UPDATE:
                self._next_eval = follow_up.id
        is_last = not (computed.is_cut or computed.failed)
        # Only a plan that leaves work running also completes its evaluation. Otherwise the job may
        # end together with the evaluation, which event streams report as `EvaluationUpdated`.
        keeps_running = computed.plan.placements or computed.plan.updates
        if is_last and keeps_running:
            self._completed = _as_complete(self._ended(state, now_ns))
            rollout = computed.plan.rollout
            if rollout and (id_ := rollout.deployment.id) not in state.deployments:
                self._completed = replace(self._completed, deployment_id=id_)
        return ApplyPlan(
            at_ns=now_ns,
            asked_by=SERVER,
            plan=computed.plan,
            evaluations=computed.follow_ups,
            completed=self._completed,
        )

    def take(self, result: PlanResult) -> None:
        """Record the result of the proposed plan."""
        assert self._computed is not None, "a plan is proposed once it is there"
        dropped = set(result.dropped)
        for placement in self._computed.plan.placements:
            self._queued[placement.task_group] += placement.id in dropped
        if not (result.refresh_index or self._computed.is_cut or result.missed_count):
            self._is_done = True
            return
        self._completed = None
        is_progress = (
            not result.refresh_index
            or result.placed_count
            or result.stopped_count
            or result.updated_count
        )
        stops = self._computed.plan.stops
        if not is_progress or any(
            one.id in dropped and not one.only_with for one in stops
        ):
            self._backlog = None
        if is_progress:
            self._failed_attempts = 0
        elif {one.reason for one in result.rejected} != {NOT_TARGETED}:
            # A node that has left the job is no conflict: there is nothing to try again.
            self._failed_attempts += 1
        is_batch = self._evaluation.type.runs_to_completion
        attempts_max = BATCH_ATTEMPTS_MAX if is_batch else ATTEMPTS_MAX
        if self._failed_attempts >= attempts_max:
            self._failure = f"maximum attempts reached ({attempts_max})"

    def end(self, state: State, now_ns: int) -> EvaluationResult:
        """Return the changes that end this evaluation, and that create or cancel blocked ones."""
        assert not self.is_open, "an evaluation ends only when no attempt is left"
        if self._completed is not None:
            return EvaluationResult((), completed=self._completed)
        stored = state.evaluations.get(self._evaluation.id, self._evaluation)
        self._evaluation = stored
        computed, ended = self._computed, self._ended(state, now_ns)
        writer = _EvaluationWriter(state, stored, self._snapshot_index, now_ns)
        if self._failure:
            return self._fail(ended, writer)
        if computed is not None and computed.failed:
            if writer.type.runs_on_every_node:
                return _end_system(ended, computed, writer)
            return _end_generic(ended, writer)
        return EvaluationResult((writer.change(_as_complete(ended)),))

    def _ended(self, state: State, now_ns: int) -> Evaluation:
        """Return the evaluation with its results filled in, and its status unchanged."""
        failed = self._computed.failed if self._computed is not None else {}
        return replace(
            self._evaluation,
            failed_tg_allocs=_shortened(failed) or None,
            queued_allocations={group: max(0, n) for group, n in self._queued.items()},
            snapshot_index=self._snapshot_index,
            modify_time=now_ns,
            next_eval=self._next_eval,
            deployment_id=_deployment_id(state, self._evaluation),
        )

    def _fail(self, ended: Evaluation, writer: _EvaluationWriter) -> EvaluationResult:
        failed = replace(ended, status=EVAL_FAILED, status_description=self._failure)
        if not self._failed_attempts or writer.type.runs_on_every_node:
            return EvaluationResult((writer.change(failed),))
        blocked = writer.blocked(Trigger.MAX_PLAN_ATTEMPTS, CONFLICTS)
        failed = replace(failed, blocked_eval=blocked.id)
        return EvaluationResult(writer.superseding(failed, blocked))


def _as_complete(ended: Evaluation) -> Evaluation:
    return replace(ended, status=EVAL_COMPLETE, status_description="")


def _deployment_id(state: State, evaluation: Evaluation) -> str:
    """Return the deployment that a client should follow once the evaluation has ended."""
    latest = state.latest_deployment(evaluation.job_key)
    if latest is None or not has_deployments(state.jobs[latest.job_key], state.version):
        return evaluation.deployment_id
    return latest.id


def _shortened(failed: dict[str, AllocMetric]) -> dict[str, AllocMetric]:
    """Return the failure metrics; those past `FAILED_BYTES_MAX` in total keep only their counts."""
    byte_count = 0
    shown: dict[str, AllocMetric] = {}
    for name, metric in failed.items():
        byte_count += len(MSGPACK.encode(metric))
        is_short = byte_count <= FAILED_BYTES_MAX
        shown[name] = metric if is_short else _numbers_of(metric)
    return shown


def _numbers_of(metric: AllocMetric) -> AllocMetric:
    return AllocMetric(
        nodes_evaluated=metric.nodes_evaluated,
        nodes_in_pool=metric.nodes_in_pool,
        nodes_filtered=metric.nodes_filtered,
        nodes_exhausted=metric.nodes_exhausted,
        coalesced_failures=metric.coalesced_failures,
    )


class _EvaluationWriter:
    """Creates and cancels a job's blocked evaluations when one evaluation ends."""

    def __init__(
        self, state: State, evaluation: Evaluation, snapshot_index: int, now_ns: int
    ) -> None:
        self._state = state
        self.stored = evaluation
        job = state.job(evaluation.job_key)
        # A new job of another type may have taken the id of a purged job.
        self.type = evaluation.type if job is None else job.type
        self._snapshot_index = snapshot_index
        self._now_ns = now_ns
        self._ids = Ids(
            "blocked", evaluation.id, evaluation.modify_index, snapshot_index, now_ns
        )

    def change(self, ended: Evaluation) -> EvaluationChange:
        """Return the change that writes the ending evaluation."""
        return EvaluationChange(ended, self.stored.modify_index)

    def blocked(
        self, trigger: Trigger, description: str, node_id: str = ""
    ) -> Evaluation:
        """Return a new blocked evaluation, for one node if `node_id` is given."""
        return child_of(
            self.stored,
            self._ids.new_id(),
            trigger,
            type=self.type,
            node_id=node_id,
            status=EVAL_BLOCKED,
            status_description=description,
            escaped_computed_class=True,
            snapshot_index=self._snapshot_index,
            create_time=self._now_ns,
        )

    def waiting(self) -> list[Evaluation]:
        """Return the job's other blocked evaluations."""
        return [
            one
            for one in self._state.open_evaluations_of(self.stored.job_key)
            if one.is_blocked and one.id != self.stored.id
        ]

    def without_nodes(self, *, is_any_full: bool) -> list[EvaluationChange]:
        """Return the changes that cancel a system job's blocked evaluations whose node is gone.

        If no node is full, all its other blocked evaluations are cancelled. A blocked evaluation
        that names no node is left over from a purged job of another type, and is cancelled too.
        """
        gone = [
            one
            for one in self.waiting()
            if not (is_any_full and one.node_id)
            or self._state.node(key_of_id(one.node_id)) is None
        ]
        return [
            EvaluationChange(
                replace(one, status=EVAL_CANCELED, status_description=NODE_GONE),
                one.modify_index,
            )
            for one in gone[:CANCELED_MAX]
        ]

    def superseding(
        self, ended: Evaluation, blocked: Evaluation
    ) -> tuple[EvaluationChange, ...]:
        """Return the changes that write `ended`, add `blocked`, and cancel other blocked ones."""
        return (
            self.change(ended),
            EvaluationChange(blocked),
            *(
                EvaluationChange(canceled(one), one.modify_index)
                for one in self.waiting()
            ),
        )

    def has_queued_changed(self, ended: Evaluation) -> bool:
        """Say whether the queued counts differ from the job summary."""
        summary = self._state.job_summaries.get(ended.job_key)
        groups = {} if summary is None else summary.summary
        return any(
            count != groups[group].queued
            for group, count in (ended.queued_allocations or {}).items()
            if group in groups
        )

    def node_id(self, key: NodeKey) -> str:
        node = self._state.node(key)
        return node.id if node is not None else ""


def canceled(duplicate: Evaluation) -> Evaluation:
    """Return a duplicate blocked evaluation as cancelled."""
    return replace(
        duplicate,
        status=EVAL_CANCELED,
        status_description=(
            f'existing blocked evaluation exists for job "{duplicate.job_id}"'
        ),
    )


def with_result_of(ended: Evaluation, waiting: Evaluation) -> Evaluation:
    """Return the evaluation `waiting` with the result of `ended`, whose plan did its work too."""
    return replace(
        waiting,
        status=ended.status,
        deployment_id=ended.deployment_id,
        blocked_eval=ended.blocked_eval,
        failed_tg_allocs=ended.failed_tg_allocs,
        queued_allocations=ended.queued_allocations,
        snapshot_index=ended.snapshot_index,
    )


def _news_of(evaluation: Evaluation) -> dict[str, tuple[int, bool]]:
    """Return the facts about an evaluation's failures that are worth a write when they change.

    For each group, these are how many placements failed, and whether they wait for a node that has
    just returned. Such a node is ready and has room, so the earlier reason would be plainly wrong.
    """
    failed = evaluation.failed_tg_allocs or {}
    return {
        group: (
            one.coalesced_failures + 1,
            JUST_RETURNED in (one.constraint_filtered or ()),
        )
        for group, one in failed.items()
    }


def _end_generic(ended: Evaluation, writer: _EvaluationWriter) -> EvaluationResult:
    if ended.is_blocked:
        # Applying a plan already lowers the job summary's queued counts, so comparing those would
        # not show that some of the allocations were placed.
        if _news_of(ended) != _news_of(writer.stored):
            return EvaluationResult((writer.change(ended),), blocked=ended)
        return _block_again(ended, writer)
    blocked = replace(
        writer.blocked(Trigger.QUEUED_ALLOCS, REMAINING),
        failed_tg_allocs=ended.failed_tg_allocs,
    )
    complete = replace(_as_complete(ended), blocked_eval=blocked.id)
    return EvaluationResult(writer.superseding(complete, blocked))


def _block_again(ended: Evaluation, writer: _EvaluationWriter) -> EvaluationResult:
    """Keep the evaluation blocked, and write it only if its queued counts have changed."""
    changes = (writer.change(ended),) if writer.has_queued_changed(ended) else ()
    return EvaluationResult(changes, blocked=ended)


def _end_system(
    ended: Evaluation, computed: ComputedPlan, writer: _EvaluationWriter
) -> EvaluationResult:
    """End a system job's evaluation that could not place all its allocations.

    Each full node gets one blocked evaluation, and those of removed nodes are cancelled.
    """
    full_ids = {writer.node_id(key): None for key in computed.full_keys}
    is_waiting_on = ended.is_blocked and ended.node_id in full_ids
    known = {one.node_id for one in writer.waiting()}
    if is_waiting_on:
        known.add(ended.node_id)
    others = [
        EvaluationChange(
            writer.blocked(Trigger.QUEUED_ALLOCS, REMAINING, node_id=node_id)
        )
        for node_id in full_ids
        if node_id and node_id not in known
    ]
    others += writer.without_nodes(is_any_full=bool(full_ids))
    if is_waiting_on:
        again = _block_again(ended, writer)
        return EvaluationResult((*again.changes, *others), blocked=again.blocked)
    return EvaluationResult((writer.change(_as_complete(ended)), *others))
