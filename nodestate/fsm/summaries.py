"""Jobs' summaries and statuses, updated incrementally from an entry's events."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec.structs import asdict, replace

from nodestate.fsm.state import State
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    LOST,
    PENDING,
    RUNNING,
    UNKNOWN,
    Allocation,
)
from nodestate.model.evaluation import Evaluation
from nodestate.model.event import (
    AllocationChanged,
    AllocationRemoved,
    EvaluationChanged,
    EvaluationRemoved,
    Event,
    JobPurged,
    JobRegistered,
    JobStatusUpdated,
    JobStopped,
    JobSummaryUpdated,
    NodeChanged,
    VariableChanged,
)
from nodestate.model.job import (
    ChildrenSummary,
    GroupSummary,
    Job,
    JobKey,
    JobStatus,
    JobSummary,
)
from nodestate.model.versions import TRUE_COUNTS_VERSION

_BINS: Final = {
    PENDING: "starting",
    RUNNING: "running",
    COMPLETE: "complete",
    FAILED: "failed",
    LOST: "lost",
    UNKNOWN: "unknown",
}

_NEVER_COUNTED_DOWN: Final = frozenset({"complete", "failed"})
_NO_CHILDREN: Final = ChildrenSummary()


class _JobCounts:
    """Works out one job's summary and status from the changes in an entry."""

    def __init__(self, state: State, key: JobKey, index: int) -> None:
        self._index = index
        self._stored = state.job_summaries.get(key)
        # A stored job without a summary dates from before jobs could be registered. `job` stays
        # `None` for it, so no summary or status is written.
        self.job = None if self._stored is None else state.jobs.get(key)
        work = state.work_of(key)
        self.live_count = work.live_allocations
        self.open_count = work.open_evaluations
        self._bins: dict[str, dict[str, int]] = {}
        self._children = _NO_CHILDREN
        if self._stored is not None:
            self._children = self._stored.children
            self._bins = {
                group: asdict(bins) for group, bins in self._stored.summary.items()
            }

    def take_job(self, job: Job) -> None:
        """Switch to a new version of the job; new groups start with zero counts."""
        self.job = job
        for group in job.task_groups:
            self._bins.setdefault(group.name, asdict(GroupSummary()))

    def forget_job(self) -> None:
        self.job = None

    def count_allocation(
        self, before: Allocation | None, after: Allocation | None
    ) -> None:
        """Update the counts for a changed allocation; `None` means that it is new, or removed.

        A new allocation also lowers its group's queued count. A removed one stays in the summary
        if it was complete, failed or lost.
        """
        self.live_count += _live(after) - _live(before)
        bins = self._bins_of(before if after is None else after)
        if bins is None:
            return
        if after is None:
            # Uncount an allocation that was collected before its agent reported its end.
            if before is not None and not before.is_client_terminal:
                _decrement(bins, before.client_status)
        elif before is None:
            bins["queued"] = max(0, bins["queued"] - 1)
            _increment(bins, after.client_status)
        elif before.client_status != after.client_status:
            _decrement(bins, before.client_status)
            _increment(bins, after.client_status)

    def _bins_of(self, allocation: Allocation | None) -> dict[str, int] | None:
        """Return the counts of the allocation's group, or `None` if it is not counted.

        An allocation of a purged job is not counted, even if a new job has the same id.
        """
        if allocation is None or self.job is None:
            return None
        if allocation.job_create_index != self.job.create_index:
            return None
        return self._bins.get(allocation.task_group)

    def count_evaluation(
        self, before: Evaluation | None, after: Evaluation | None
    ) -> None:
        """Update the number of open evaluations, and the queued counts.

        The evaluation's `queued_allocations` replace the queued counts of the groups that it
        names, unless it is removed, or only its index and time have changed.
        """
        self.open_count += _live(after) - _live(before)
        if after is None or self.job is None or _is_only_touched(before, after):
            return
        for group, count in (after.queued_allocations or {}).items():
            if group in self._bins:
                self._bins[group]["queued"] = count

    def count_child(self, before: Job | None, status: JobStatus) -> None:
        """Move a child job from the count of its old status to that of `status`."""
        counts = asdict(self._children)
        if before is not None:
            counts[before.status] = max(0, counts[before.status] - 1)
        counts[status] += 1
        self._children = ChildrenSummary(**counts)

    def events(self) -> Iterable[Event]:
        """Yield the events that write the summary and the status, if they have changed.

        Nothing is yielded for a job that is purged, or does not exist.
        """
        if self.job is None:
            return
        stored = self._stored
        summary = JobSummary(
            job_id=self.job.id,
            namespace=self.job.namespace,
            summary={group: GroupSummary(**bins) for group, bins in self._bins.items()},
            children=self._children,
            create_index=self._index if stored is None else stored.create_index,
            modify_index=self._index,
        )
        if (
            stored is None
            or summary.summary != stored.summary
            or summary.children != stored.children
        ):
            yield JobSummaryUpdated(summary)
        status = self.status()
        if status is not self.job.status:
            yield JobStatusUpdated(
                replace(self.job, status=status, modify_index=self._index)
            )

    def status(self) -> JobStatus:
        if self.job is None:
            return JobStatus.DEAD
        return job_status(self.job, self.live_count, self.open_count)


def job_status(job: Job, live_count: int, open_count: int) -> JobStatus:
    """Return a job's status, given its numbers of live allocations and open evaluations.

    The numbers do not matter for a system job, or for a periodic or parameterized parent: such a
    job is running until it is stopped, and then dead. Any other job is running if it has a live
    allocation, else pending if it has an open evaluation, else dead.
    """
    if job.type.is_daemon or job.is_parent:
        return JobStatus.DEAD if job.stop else JobStatus.RUNNING
    if live_count:
        return JobStatus.RUNNING
    # Registration creates an evaluation, so a new job is never dead.
    return JobStatus.PENDING if open_count else JobStatus.DEAD


def _live(record: Allocation | Evaluation | None) -> int:
    """Return 1 for a record that exists and is not terminal, else 0."""
    return 0 if record is None or record.is_terminal else 1


def _is_only_touched(before: Evaluation | None, after: Evaluation) -> bool:
    """Say whether only the evaluation's index and time changed, as when a plan is applied."""
    return before is not None and after == replace(
        before, modify_index=after.modify_index, modify_time=after.modify_time
    )


def _increment(bins: dict[str, int], client_status: str) -> None:
    name = _BINS.get(client_status)
    if name is not None:
        bins[name] += 1


def _decrement(bins: dict[str, int], client_status: str) -> None:
    name = _BINS.get(client_status)
    if name is not None and name not in _NEVER_COUNTED_DOWN:
        bins[name] = max(0, bins[name] - 1)


class _JobChanges:
    """Gathers an entry's changes of allocations and evaluations by job."""

    def __init__(self, state: State, index: int) -> None:
        self._state = state
        self._index = index
        self._jobs: dict[JobKey, _JobCounts] = {}
        self._allocations: dict[str, Allocation | None] = {}
        self._evaluations: dict[str, Evaluation | None] = {}

    def take(self, event: Event) -> None:
        if isinstance(event, AllocationChanged):
            self._take_allocation(
                event.allocation, is_removed=isinstance(event, AllocationRemoved)
            )
        elif isinstance(event, EvaluationChanged):
            self._take_evaluation(
                event.evaluation, is_removed=isinstance(event, EvaluationRemoved)
            )
        elif isinstance(event, JobRegistered | JobStopped):
            self._counts_of(event.job.key).take_job(event.job)
        elif isinstance(event, JobPurged):
            self._counts_of(event.job.key).forget_job()

    def _take_allocation(self, allocation: Allocation, *, is_removed: bool) -> None:
        after = None if is_removed else allocation
        before = _latest(self._allocations, self._state.allocations, allocation.id)
        self._counts_of(allocation.job_key).count_allocation(before, after)
        self._allocations[allocation.id] = after

    def _take_evaluation(self, evaluation: Evaluation, *, is_removed: bool) -> None:
        after = None if is_removed else evaluation
        before = _latest(self._evaluations, self._state.evaluations, evaluation.id)
        self._counts_of(evaluation.job_key).count_evaluation(before, after)
        self._evaluations[evaluation.id] = after

    def _counts_of(self, key: JobKey) -> _JobCounts:
        counts = self._jobs.get(key)
        if counts is None:
            counts = self._jobs[key] = _JobCounts(self._state, key, self._index)
        return counts

    def _is_made_by(self, parent: Job, child: Job) -> bool:
        """Say whether the child is this parent's, rather than that of a purged job with its id."""
        if self._state.version < TRUE_COUNTS_VERSION:
            return parent.create_index <= child.create_index
        return _is_older(self._state, parent, child)

    def events(self) -> list[Event]:
        """Count each child's new status in its parent; return all jobs' events, sorted by job."""
        for key, counts in list(self._jobs.items()):
            before = self._state.jobs.get(key)
            job = counts.job or before
            parent_key = None if job is None else job.parent_key
            parent = None if parent_key is None else self._state.jobs.get(parent_key)
            if parent is not None and parent.is_parent:
                status = counts.status()
                is_counted = before is None or (
                    before.status is not status and self._is_made_by(parent, before)
                )
                if is_counted:
                    self._counts_of(parent.key).count_child(before, status)
        return [
            event for _, job in sorted(self._jobs.items()) for event in job.events()
        ]


def _is_older(state: State, parent: Job, child: Job) -> bool:
    """Say whether the parent was created no later than the child.

    The create indexes of their summaries are compared, and the answer is `False` if either has no
    summary. The jobs' own indexes cannot be compared: a restored job keeps its index from another
    cluster's log, but its summary does not.
    """
    parent_summary = state.job_summaries.get(parent.key)
    child_summary = state.job_summaries.get(child.key)
    if parent_summary is None or child_summary is None:
        return False
    return parent_summary.create_index <= child_summary.create_index


def _latest[R: (Allocation, Evaluation)](
    drafted: Mapping[str, R | None], stored: Mapping[str, R], id_: str
) -> R | None:
    """Return the record as this entry has left it so far, `None` if it does not exist."""
    return drafted[id_] if id_ in drafted else stored.get(id_)


def decide_job_summaries(
    state: State, events: Sequence[Event], index: int
) -> list[Event]:
    """Return the changes of job summaries and statuses that follow from the events."""
    if all(isinstance(event, (NodeChanged, VariableChanged)) for event in events):
        return []
    changes = _JobChanges(state, index)
    for event in events:
        changes.take(event)
    return changes.events()


def decide_children_recounted(state: State, index: int) -> list[JobSummaryUpdated]:
    """Correct each parent's counts of pending and running children by counting them again.

    Children that were counted as pending or running, but no longer are, are added to the dead.
    """
    live = Counter[tuple[JobKey, JobStatus]]()
    for child in state.jobs.values():
        parent = None if child.parent_key is None else state.jobs.get(child.parent_key)
        if parent is not None and _is_older(state, parent, child):
            live[parent.key, child.status] += 1
    events = []
    for key in state.job_keys:
        summary = state.job_summaries.get(key)
        if summary is None or not state.jobs[key].is_parent:
            continue
        known = summary.children
        pending = live[key, JobStatus.PENDING]
        running = live[key, JobStatus.RUNNING]
        ended = max(0, known.pending + known.running - pending - running)
        children = ChildrenSummary(
            pending=pending, running=running, dead=known.dead + ended
        )
        if children != known:
            recounted = replace(summary, children=children, modify_index=index)
            events.append(JobSummaryUpdated(recounted))
    return events
