"""Finds the records that are old enough to be garbage collected.

`fsm.allocations` says whether a record is still needed, and checks again on apply.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from nodestate.fsm.allocations import (
    is_allocation_spent,
    is_deployment_spent,
    is_evaluation_spent,
    is_job_over,
    is_seen_node_gone,
)
from nodestate.fsm.disconnects import stopped_by_agent_at_ns
from nodestate.fsm.state import (
    ALLOCATIONS,
    DEPLOYMENTS,
    EVALUATIONS,
    JOBS,
    NODES,
    State,
)
from nodestate.model.allocation import LOST, Allocation
from nodestate.model.command import SERVER, CollectGarbage, SeenJob, SeenNode
from nodestate.model.deployment import Deployment
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import NAME_LENGTH_MAX, Job, JobKey
from nodestate.model.node import Node, NodeKey
from nodestate.model.steps import Steps
from nodestate.model.text import NANOSECONDS
from nodestate.planning.disks import Heirs, disks_on
from nodestate.planning.guard import UNGUARDED, Guard, of_job

_HOUR_NS: Final = 3_600 * NANOSECONDS
RECORDS_PER_COMMAND_MAX: Final = 512
STEP_RECORDS: Final = 512


class Ages(NamedTuple):
    """How long each kind of record is kept after it has ended.

    `evaluations_ns` also applies to allocations and deployments.
    """

    evaluations_ns: int = _HOUR_NS
    batch_evaluations_ns: int = 24 * _HOUR_NS
    jobs_ns: int = 4 * _HOUR_NS
    nodes_ns: int = 24 * _HOUR_NS


DEFAULT_AGES: Final = Ages()
_ALWAYS_NS: Final = -(1 << 63)
ANY_AGE: Final = Ages(_ALWAYS_NS, _ALWAYS_NS, _ALWAYS_NS, _ALWAYS_NS)
"""Ages with which every record is old enough, even one with a timestamp in the future."""

Sweep = dict[str, Iterator[Any]]
"""The progress of a search over several batches: by table, the keys that are still to be visited.
It is empty at the start, and gains a table when the search reaches that table."""


def plan_garbage(
    state: State,
    now_ns: int,
    ages: Ages = DEFAULT_AGES,
    *,
    count_max: int = RECORDS_PER_COMMAND_MAX,
    guard: Guard = UNGUARDED,
    sweep: Sweep | None = None,
) -> Steps[CollectGarbage | None]:
    """Return a command that removes up to `count_max` records, or `None` if no record is due.

    The state may change between steps. A job that stays keeps its newest evaluation, which tells
    when the job ended.

    Pass the `sweep` of an earlier call to go on where that call's batch became full.
    """
    survey = _GarbageBatch(state, now_ns, ages, count_max, guard)
    yield from survey.take_all({} if sweep is None else sweep)
    return survey.command()


class _GarbageBatch:
    """Gathers the records that one `CollectGarbage` command removes."""

    def __init__(
        self, state: State, now_ns: int, ages: Ages, count_max: int, guard: Guard
    ) -> None:
        self._guard = guard
        self._state = state
        self._now_ns = now_ns
        self._ages = ages
        self._room = count_max
        self._heirs = Heirs(state)
        self._jobs: dict[JobKey, SeenJob] = {}
        self._allocation_ids: dict[str, None] = {}
        self._evaluation_ids: list[str] = []
        self._deployment_ids: list[str] = []
        self._nodes: list[SeenNode] = []

    def command(self) -> CollectGarbage | None:
        if not (
            self._jobs
            or self._allocation_ids
            or self._evaluation_ids
            or self._deployment_ids
            or self._nodes
        ):
            return None
        return CollectGarbage(
            at_ns=self._now_ns,
            asked_by=SERVER,
            jobs=tuple(self._jobs.values()),
            allocation_ids=tuple(self._allocation_ids),
            evaluation_ids=tuple(self._evaluation_ids),
            nodes=tuple(self._nodes),
            deployment_ids=tuple(self._deployment_ids),
        )

    def take_all(self, sweep: Sweep) -> Steps[None]:
        state, visit = self._state, partial(self._visit, sweep)
        yield from visit(JOBS, state.job_keys, self._take_job)
        take = partial(self._take_allocation, frozenset(self._jobs))
        yield from visit(ALLOCATIONS, state.allocations, take)
        take = partial(self._take_evaluation, frozenset(self._allocation_ids), {})
        yield from visit(EVALUATIONS, state.evaluations, take)
        # One deployment per step: checking it may read all allocations of its job.
        yield from visit(DEPLOYMENTS, state.deployment_ids, self._take_deployment, 1)
        yield from visit(NODES, state.ordinary_keys, self._take_node)

    def _visit(
        self,
        sweep: Sweep,
        table: str,
        keys: Iterable[Any],
        take: Callable[[Any, Any], None],
        step_records: int = STEP_RECORDS,
    ) -> Steps[None]:
        """Call `take` for each key that is still in the table, until the batch is full."""
        if self._room <= 0:
            return
        if table not in sweep:
            sweep[table] = iter(list(keys))
        for count, key in enumerate(sweep[table]):
            if count % step_records == 0:
                yield
            record = getattr(self._state, table).get(key)
            if record is None:
                continue
            subject = (table, key) if table in (JOBS, NODES) else of_job(record.job_key)
            if not self._guard.skips(subject):
                try:
                    take(key, record)
                except Exception as error:  # noqa: BLE001  `around` would triple the cost
                    self._guard.blame(subject, error)
            if self._room <= 0:
                return

    def _age_of(self, evaluation: Evaluation) -> int:
        """Return how long an evaluation is kept after it has ended.

        The longer age for batch jobs applies only as long as the job itself is kept.
        """
        if evaluation.type.runs_to_completion and self._is_kept(evaluation.job_key):
            return self._ages.batch_evaluations_ns
        return self._ages.evaluations_ns

    def _is_kept(self, key: JobKey) -> bool:
        """Say whether the job exists, and is not in this batch."""
        return key in self._state.jobs and key not in self._jobs

    def _is_old(self, since_ns: int, age_ns: int) -> bool:
        return self._now_ns - self._state.in_present(since_ns, self._now_ns) >= age_ns

    def _take_job(self, key: JobKey, job: Job) -> None:
        if is_job_over(self._state, job) and self._is_old(
            self._over_since_ns(job), self._ages.jobs_ns
        ):
            self._jobs[key] = SeenJob(key, job.modify_index)
            # A long name counts as several records: a log entry has a limit in bytes, and a
            # stored job may be older than the limit on the length of names.
            self._room -= 1 + len(job.namespace + job.id) // NAME_LENGTH_MAX

    def _over_since_ns(self, job: Job) -> int:
        newest = self._newest_evaluation(job.key)
        return job.submit_time if newest is None else newest.modify_time

    def _newest_evaluation(self, key: JobKey) -> Evaluation | None:
        return max(
            self._state.evaluations_of(key),
            # A restore may give several evaluations the same index.
            key=lambda one: (one.modify_index, one.modify_time, one.id),
            default=None,
        )

    def _take_allocation(
        self, removed_jobs: frozenset[JobKey], id_: str, allocation: Allocation
    ) -> None:
        if (
            self._is_old(allocation.modify_time, self._ages.evaluations_ns)
            and is_allocation_spent(self._state, id_, removed_jobs)
            and not self._delays_replacement(allocation)
            and not self._awaits_room(allocation)
            and not self._heirs.of(allocation)
            and not self._has_left_held_node(allocation)
        ):
            self._allocation_ids[id_] = None
            self._room -= 1

    def _delays_replacement(self, allocation: Allocation) -> bool:
        """Say whether the allocation is lost but may still run, so that its replacement must wait.

        Only the allocation's record tells the scheduler to wait, so the record must be kept.
        """
        successor = self._state.allocations.get(allocation.next_allocation)
        if allocation.client_status != LOST or (successor and not successor.waits_for):
            return False
        return (
            stopped_by_agent_at_ns(self._state, allocation, self._now_ns) > self._now_ns
        )

    def _awaits_room(self, allocation: Allocation) -> bool:
        """Say whether the allocation's replacement is still queued for lack of room.

        The replacement needs the allocation's record to inherit a sticky disk.
        """
        summary = self._state.job_summaries.get(allocation.job_key)
        counts = summary.summary.get(allocation.task_group) if summary else None
        return allocation.is_unreplaced and bool(counts and counts.queued)

    def _has_left_held_node(self, allocation: Allocation) -> bool:
        """Say whether the allocation of a wanted job was told to leave a node that has a hold.

        Only this record tells a roll of nodes which moved work to wait for; see `moves`.
        """
        node = self._state.node(allocation.node_key)
        job = self._state.job(allocation.job_key)
        is_wanted = job is not None and not (job.stop or job.key in self._jobs)
        return allocation.is_migrating and is_wanted and bool(node and node.holds)

    def _take_evaluation(
        self,
        removed_allocations: frozenset[str],
        newest: dict[JobKey, str],
        id_: str,
        evaluation: Evaluation,
    ) -> None:
        if (
            self._is_old(evaluation.modify_time, self._age_of(evaluation))
            and is_evaluation_spent(self._state, id_, removed_allocations)
            and not self._is_kept_for_its_job(evaluation, newest)
        ):
            self._evaluation_ids.append(id_)
            self._room -= 1

    def _is_kept_for_its_job(
        self, evaluation: Evaluation, newest: dict[JobKey, str]
    ) -> bool:
        key = evaluation.job_key
        if not self._is_kept(key):
            return False
        if key not in newest:
            found = self._newest_evaluation(key)
            newest[key] = "" if found is None else found.id
        return newest[key] == evaluation.id

    def _take_deployment(self, id_: str, deployment: Deployment) -> None:
        is_old = self._is_old(deployment.modify_time, self._ages.evaluations_ns)
        if is_old and is_deployment_spent(self._state, id_):
            self._deployment_ids.append(id_)
            self._room -= 1

    def _take_node(self, key: NodeKey, node: Node) -> None:
        since_ns = node.status_updated_at * NANOSECONDS
        seen = SeenNode(key, node.modify_index)
        is_old = self._is_old(since_ns, self._ages.nodes_ns)
        is_due = is_old and is_seen_node_gone(self._state, seen)
        if is_due and not disks_on(self._state, key):
            self._nodes.append(seen)
            self._room -= 1
