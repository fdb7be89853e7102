"""Decides for `job wait` whether a job's version is done, has failed, or must be waited for.

Nothing here reads from a server or a clock; the module `health` does that.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property

from nodestate.cli.job.restart_health import awaited_check, awaited_task, ending
from nodestate.model.allocation import (
    COMPLETE,
    LOST,
    RUN,
    RUNNING,
    Health,
    StopReason,
    has_timed_out,
    have_succeeded,
    present_health,
)
from nodestate.model.deployment import DEPLOYMENT_FAILED, ROLLING_BACK, Deployment
from nodestate.model.evaluation import Evaluation, Trigger
from nodestate.model.job import Job, JobType, version_key
from nodestate.model.order import CREATED
from nodestate.wire.agent_proxy import CheckResult
from nodestate.wire.work import Allocation


@dataclass(frozen=True)
class Done:
    """The verdict that the job's version is healthy, or has completed all its work."""

    unjudged_starts: frozenset[int] = frozenset()
    """The start times, in ns, of the tasks that began after their allocation was judged healthy.

    If an allocation is not judged healthy, all its started tasks count.
    """


@dataclass(frozen=True)
class Failed:
    """The verdict that the job's version can no longer become healthy, or finish its work."""

    reason: str
    is_unplaced: bool = False
    """Whether the cause is that allocations are not placed; the caller can then look up why."""


@dataclass(frozen=True)
class Waiting:
    """The verdict that the job's version may yet become healthy, or finish its work.

    `awaited` completes the sentence "Waiting for ...".
    """

    awaited: str
    is_unplaced: bool = False
    """Whether the cause is that allocations are not placed; the caller can then look up why."""


Verdict = Done | Failed | Waiting


@dataclass
class Observed:
    """What one poll of `job wait` has read about a job, with the fields in the order of reading."""

    awaited_job: Job
    """The job as it was when the wait began."""
    evaluations_before: Sequence[Evaluation]
    allocations: Sequence[Allocation]
    job: Job
    evaluations: Sequence[Evaluation]
    deployments: Sequence[Deployment]
    failing_ids: set[str] = field(default_factory=set)
    """The allocations that have an unhealthy instance in the service registry."""
    checks: dict[str, list[CheckResult]] = field(default_factory=dict)
    """Check results by allocation id; missing or empty if the agent was not asked, or is silent."""

    @cached_property
    def is_settled(self) -> bool:
        """Say whether all evaluations have ended, and are the same as `evaluations_before`.

        The scheduler then had nothing to do while the allocations were read.
        """
        if self.evaluations_before != self.evaluations:
            return False
        return all(one.is_terminal for one in self.evaluations)

    @cached_property
    def recent_evaluations(self) -> list[Evaluation]:
        """Return the evaluations that were created or updated since the job's last change.

        After a restore from a longer log, the job's index is ahead of its evaluations' indexes.
        An evaluation also counts if it names the job's version, as that of a submission does.
        """
        job = self.job
        return [
            one
            for one in self.evaluations
            if one.job_modify_index == job.job_modify_index
            or job.was_submitted_by(one.modify_index, one.modify_time)
        ]

    @cached_property
    def deployment(self) -> Deployment | None:
        """Return the latest deployment of the awaited version."""
        version = self.awaited_job.version
        own = (one for one in self.deployments if one.job_version == version)
        return max(own, key=CREATED, default=None)

    @cached_property
    def active_deployment(self) -> Deployment | None:
        latest = self.deployment
        return latest if latest and latest.is_active else None

    @cached_property
    def current(self) -> list[Allocation]:
        """Return the allocations that count as instances of the job's current version.

        Allocations that have a replacement are left out. Allocations that were told to stop count
        only in jobs that run to completion, where they may have done the work, or left it undone
        for good.
        """
        is_batch = self.job.type.runs_to_completion
        unreplaced = [
            one
            for one in self.allocations
            if one.version == self.job.version
            and not one.next_allocation
            and (is_batch or one.desired_status == RUN)
        ]
        if self.job.type is not JobType.BATCH:
            return unreplaced
        wanted_names = {one.name for one in unreplaced if _is_wanted(one)}
        return [one for one in unreplaced if _holds_place(one, self.job, wanted_names)]

    @cached_property
    def unfinished(self) -> list[Allocation]:
        """Return the current allocations of the job's groups, without batch work that is done."""
        is_batch = self.job.type.runs_to_completion
        found = []
        for one in self.current:
            is_done = is_batch and _has_ended(one, self.job) and not has_timed_out(one)
            if not is_done and self.job.group(one.task_group):
                found.append(one)
        return found

    @cached_property
    def sample_ids(self) -> set[str]:
        """Return the id of one allocation in `current` per group; it need not be running.

        `needs_checks` uses these samples. The set is empty if the awaited version has a
        deployment, even one that has ended, because the deployment judges the checks.
        """
        if self.deployment:
            return set()
        return set({one.task_group: one.id for one in self.current}.values())


def _is_wanted(one: Allocation) -> bool:
    return one.desired_status == RUN and one.client_status != LOST


def _has_ended(one: Allocation, job: Job) -> bool:
    """Say whether batch work is complete, or had succeeded when its node fell silent."""
    if one.client_status == LOST:
        return have_succeeded(job.group(one.task_group), one.task_states)
    return one.client_status == COMPLETE


def _holds_place(one: Allocation, job: Job, wanted_names: set[str]) -> bool:
    """Say whether a batch allocation that has no replacement counts as an instance of the job."""
    if _is_wanted(one):
        return True
    reason = one.desired_description
    has_given_way = reason in (StopReason.RECONNECTED, StopReason.DRAIN_CANCELLED)
    if has_given_way or one.name in wanted_names:
        return False  # another copy counts instead, and a killed copy is `complete` too
    group = job.group(one.task_group)
    number = one.name.rpartition("[")[2].removesuffix("]")
    if group is None or not number.isdecimal() or int(number) < group.count:
        return True
    # An allocation whose number is beyond the group's count gets no replacement: a lower number
    # runs again instead, unless the work was finished before the allocation was moved or lost.
    return _has_ended(one, job) and reason != StopReason.NOT_NEEDED


def judge(observed: Observed) -> Verdict:
    """Judge the version, then each allocation, then the placement; the first problem counts."""
    if failed := judge_version(observed):
        return failed
    for allocation in observed.unfinished:
        if problem := judge_allocation(observed, allocation):
            return problem
    return _judge_placement(observed) or Done(_unjudged_starts(observed.unfinished))


def judge_version(observed: Observed) -> Failed | None:
    """Return a failure if the version's deployment has failed, or the job is stopped or changed.

    It is a failure too if the current version comes from the rollback of a failed deployment,
    unless the job has been submitted again since.
    """
    job = observed.job
    is_submitted = any(
        one.triggered_by == Trigger.JOB_REGISTER for one in observed.recent_evaluations
    )
    for deployment in observed.deployments:
        if deployment.status != DEPLOYMENT_FAILED:
            continue
        why = deployment.status_description
        # A rollback makes a new version, which may be healthy before the wait begins. It
        # counts as a failure until somebody submits the job again.
        is_previous = deployment.job_version == job.version - 1
        is_rolled_back = is_previous and ROLLING_BACK.format("") in why
        if deployment is observed.deployment or (is_rolled_back and not is_submitted):
            return Failed(f"The deployment has ended: {why}")
    if job.stop:
        return Failed("The job was stopped")
    if version_key(job) != version_key(observed.awaited_job):
        return Failed("The job was changed")
    return None


def judge_allocation(
    observed: Observed, allocation: Allocation
) -> Failed | Waiting | None:
    """Return what is wrong with an unfinished allocation, `None` if it works.

    The result is `Failed` only if the allocation has ended or was stopped, no deployment is
    active, and the scheduler has nothing to do, so that no replacement is coming. Unfinished
    batch work never gets `None`: it is waited for until it ends.
    """
    return _judge_tasks(observed, allocation) or _judge_checks(observed, allocation)


def needs_checks(observed: Observed, allocation: Allocation) -> bool:
    """Say whether to ask the agent of an unfinished allocation for the results of its checks.

    The agent is asked if the allocation's tasks run, and the allocation either is unhealthy in the
    service registry or is its group's sample (`sample_ids`). It is never asked for a batch job.

    The registry is not enough: it counts checks that updates ignore, and lags behind a changed
    check.
    """
    if observed.job.type.runs_to_completion or _judge_tasks(observed, allocation):
        return False
    return allocation.id in observed.failing_ids or allocation.id in observed.sample_ids


def _judge_tasks(observed: Observed, allocation: Allocation) -> Failed | Waiting | None:
    name = f'allocation "{allocation.id}"'
    may_be_replaced = observed.active_deployment or not observed.is_settled
    why = ending(allocation, may_complete=False)
    if why and not may_be_replaced:
        return Failed(f"The {name} {why}")
    group = observed.job.group(allocation.task_group)
    assert group is not None, "an unfinished allocation is of one of the job's groups"
    is_batch = observed.job.type.runs_to_completion
    task = awaited_task(allocation, group, {}, may_complete=is_batch)
    return Waiting(f"{task} in {name}") if task else None


def _judge_checks(observed: Observed, allocation: Allocation) -> Waiting | None:
    """Return what to wait for in an allocation whose tasks run, `None` if it is healthy.

    Batch work is always waited for, until it ends. The service registry counts only if the agent
    gave no results. An allocation whose health is `NEVER_HEALTHY` is waited for even if its
    checks pass.
    """
    name = f'allocation "{allocation.id}"'
    if observed.job.type.runs_to_completion:
        return Waiting(f"{name} to end")
    results = observed.checks.get(allocation.id, [])
    states = allocation.task_states or {}
    running = {task for task, state in states.items() if state.state == RUNNING}
    # The check of a group's service has no task.
    relevant = [one for one in results if not one.task or one.task in running]
    if check := awaited_check(relevant, {}):
        return Waiting(f"{check} in {name}")
    fails_in_registry = allocation.id in observed.failing_ids and not results
    if fails_in_registry or present_health(allocation) is Health.NEVER_HEALTHY:
        return Waiting(f"{name} to pass its checks")
    return None


def _judge_placement(observed: Observed) -> Failed | Waiting | None:
    """Return what is still missing when all existing allocations work, `None` if nothing is.

    An active deployment never gives `None`. It is waited for, unless an evaluation is blocked:
    then the job counts as unplaced. The job is unplaced too if a group has fewer allocations
    than its count, or if the job runs on every node and `is_settled` is false. Unplaced batch
    work is `Failed` once `is_settled` is true; any other unplaced job is `Waiting`.
    """
    job = observed.job
    active = observed.active_deployment
    if active and not any(one.is_blocked for one in observed.evaluations):
        return Waiting(f"the deployment: {active.status_description}")
    instances = observed.current
    if job.type is JobType.BATCH:
        # Count each name once: two finished copies of one instance do not replace a missing one.
        instances = list({one.name: one for one in instances}.values())
    counts = Counter(one.task_group for one in instances)
    is_short = any(counts[group.name] < group.count for group in job.task_groups)
    # Only the scheduler knows on how many nodes a system or sysbatch job should run.
    may_be_short = job.type.runs_on_every_node and not observed.is_settled
    if not (active or is_short or may_be_short):
        return None
    if job.type.runs_to_completion and observed.is_settled:
        return Failed(
            f"Not all work of version {job.version} has run", is_unplaced=True
        )
    return Waiting(f"version {job.version} to be placed", is_unplaced=True)


def _unjudged_starts(allocations: Sequence[Allocation]) -> frozenset[int]:
    starts = set()
    for allocation in allocations:
        status = allocation.deployment_status
        judged_ns = status.timestamp.ns if status and status.healthy else 0
        for state in (allocation.task_states or {}).values():
            if state.started_at.ns > judged_ns:
                starts.add(state.started_at.ns)
    return frozenset(starts)
