"""Deployments, which roll out one version of a job, and a job's scaling events."""

from collections.abc import Collection, Iterable
from enum import StrEnum
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from nodestate.model.encoding import TIME_NS_MAX
from nodestate.model.job import (
    DEFAULT_NAMESPACE,
    DEFAULT_UPDATE,
    Job,
    JobKey,
    JobType,
    JobVersionKey,
    Opaque,
    TaskGroup,
    UpdateStrategy,
)
from nodestate.model.node import Record
from nodestate.model.order import CREATED
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.model.versions import (
    DEFAULT_DEPLOYMENTS_VERSION,
    SYSTEM_DEPLOYMENTS_VERSION,
)

__all__ = [
    "Deployment",
    "DeploymentGroup",
    "GroupRollout",
    "RolloutAction",
    "RolloutStep",
    "ScalingEvent",
]

DEPLOYMENT_RUNNING: Final = "running"
DEPLOYMENT_PAUSED: Final = "paused"
DEPLOYMENT_SUCCESSFUL: Final = "successful"
DEPLOYMENT_FAILED: Final = "failed"
DEPLOYMENT_CANCELLED: Final = "cancelled"

# Status descriptions, which Nomad's clients match on.
IS_RUNNING: Final = "Deployment is running"
NEEDS_PROMOTION: Final = "Deployment is running but requires manual promotion"
NEEDS_AUTO_PROMOTION: Final = "Deployment is running pending automatic promotion"
IS_PAUSED: Final = "Deployment is paused"
IS_SUCCESSFUL: Final = "Deployment completed successfully"
JOB_STOPPED: Final = "Cancelled because job is stopped"
NEWER_JOB: Final = "Cancelled due to newer version of job"
NO_NODE_LEFT: Final = "Cancelled because no node is left for the job"
FAILED_UNHEALTHY: Final = "Failed due to unhealthy allocations"
FAILED_DEADLINE: Final = "Failed due to progress deadline"
FAILED_BY_OPERATOR: Final = "Deployment marked as failed"
NODE_WENT_AWAY: Final = ' - node "{}" went away'
ROLLING_BACK: Final = " - rolling back to job version {}"
SAME_SPECIFICATION: Final = (
    " - not rolling back to stable job version {} as current job has same specification"
)
NO_STABLE_VERSION: Final = " - no stable job version to auto revert to"

SYSTEM_HEALTH: Final = "system_health"
"""The feature of an agent that judges the health of system jobs."""
SCALING_EVENTS_MAX: Final = 20
"""How many scaling events of a group are kept, the newest ones."""


def has_own_update(job: Job, group: TaskGroup) -> bool:
    """Say whether the job's author wrote an update block for the group.

    A group without one is stored with the default block, as in Nomad. `explicit_update`
    tells it from a group whose author wrote just those defaults.
    """
    return job.explicit_update is True or group.update not in (None, DEFAULT_UPDATE)


def has_any_own_update(job: Job) -> bool:
    """Say whether the job's author wrote an update block for any group."""
    return any(has_own_update(job, group) for group in job.task_groups)


def has_deployments(job: Job, state_version: int) -> bool:
    """Say whether the job has deployments: a service, or a system job with an update block."""
    if job.type is JobType.SYSTEM and state_version >= SYSTEM_DEPLOYMENTS_VERSION:
        return any(
            one.update and one.update.max_parallel > 0 for one in job.task_groups
        )
    return job.type is JobType.SERVICE and (
        state_version >= DEFAULT_DEPLOYMENTS_VERSION or has_any_own_update(job)
    )


def update_of(job: Job, group: TaskGroup, state_version: int) -> UpdateStrategy | None:
    """Return the group's update block, `None` if all its allocations change at once."""
    update = group.update
    if update is None or update.max_parallel <= 0:
        return None
    if not has_deployments(job, state_version):
        return None
    return system_update(update) if job.type is JobType.SYSTEM else update


def system_update(update: UpdateStrategy) -> UpdateStrategy:
    """Return a system job's update block, with its `stagger` as the minimum healthy time.

    The deadlines grow by what the stagger adds.
    """
    least_ns = update.min_healthy_time
    if update.explicit_pace:
        least_ns = max(update.stagger, least_ns)
    elif update.stagger != DEFAULT_UPDATE.stagger:
        is_written = least_ns != DEFAULT_UPDATE.min_healthy_time
        least_ns = max(update.stagger, least_ns if is_written else 0)
    added_ns = max(0, least_ns - update.min_healthy_time)
    progress_ns = update.progress_deadline and update.progress_deadline + added_ns
    return replace(
        update,
        min_healthy_time=least_ns,
        healthy_deadline=update.healthy_deadline + added_ns,
        progress_deadline=min(progress_ns, TIME_NS_MAX),
        auto_promote=False,
    )


def with_explicit_pace(job: Job, names: Collection[str] = ()) -> Job:
    """Return a job in which these groups, and no others, have `explicit_pace`."""
    groups = []
    for group in job.task_groups:
        is_explicit = group.name in names or msgspec.UNSET
        update = group.update and replace(group.update, explicit_pace=is_explicit)
        is_same = update == group.update  # caches know a group by its identity
        groups.append(group if is_same else replace(group, update=update))
    return replace(job, task_groups=tuple(groups))


class DeploymentGroup(Record, frozen=True, kw_only=True):
    """The progress of one task group. Allocations stay counted when they are replaced."""

    auto_revert: bool = False
    auto_promote: bool = False
    progress_deadline: int = 0
    require_progress_by: Timestamp = NO_TIME
    promoted: bool = False
    placed_canaries: tuple[str, ...] | None = None
    desired_canaries: int = 0
    desired_total: int = 0
    placed_allocs: int = 0
    healthy_allocs: int = 0
    unhealthy_allocs: int = 0

    @property
    def is_canarying(self) -> bool:
        """Say whether it has canaries that are not promoted yet."""
        return self.desired_canaries > 0 and not self.promoted

    @property
    def needed_count(self) -> int:
        """Return how many healthy allocations the group needs for promotion, or else to finish."""
        return self.desired_canaries if self.is_canarying else self.desired_total


class Deployment(Record, frozen=True, kw_only=True):
    """The rollout of one job version. Times are in ns.

    An active deployment is always of its job's current version: the entry that makes the
    next version cancels it.
    """

    id: str = ""
    namespace: str = DEFAULT_NAMESPACE
    job_id: str = ""
    job_version: int = 0
    job_modify_index: int = 0
    job_spec_modify_index: int = 0
    job_create_index: int = 0
    is_multiregion: bool = False
    task_groups: dict[str, DeploymentGroup] = msgspec.field(default_factory=dict)
    status: str = DEPLOYMENT_RUNNING
    status_description: str = IS_RUNNING
    eval_priority: int = 0
    create_index: int = 0
    modify_index: int = 0
    create_time: int = 0
    modify_time: int = 0

    @property
    def job_key(self) -> JobKey:
        return JobKey((self.namespace, self.job_id))

    @property
    def version_key(self) -> JobVersionKey:
        return JobVersionKey(
            self.namespace, self.job_id, self.job_create_index, self.job_version
        )

    @property
    def is_active(self) -> bool:
        """Say whether it is running or paused; the other statuses are final."""
        return self.status in (DEPLOYMENT_RUNNING, DEPLOYMENT_PAUSED)

    @property
    def is_auto_promoted(self) -> bool:
        """Say whether canaries wait for promotion, and all of them have `auto_promote`."""
        waiting = [one for one in self.task_groups.values() if one.is_canarying]
        return bool(waiting) and all(one.auto_promote for one in waiting)

    @property
    def running_description(self) -> str:
        """Return the status description that fits while it is running."""
        if self.is_auto_promoted:
            return NEEDS_AUTO_PROMOTION
        is_canarying = any(one.is_canarying for one in self.task_groups.values())
        return NEEDS_PROMOTION if is_canarying else IS_RUNNING


def latest_of(deployments: Iterable[Deployment]) -> Deployment | None:
    """Return the deployment of the highest job version, `None` if there is none.

    Among several of that version, an active one comes first, and then the newest.
    """
    return max(
        deployments,
        key=lambda one: (one.job_version, one.is_active, CREATED(one)),
        default=None,
    )


def changed_deployment(
    deployment: Deployment, index: int, at_ns: int, **fields: Any
) -> Deployment:
    """Return the deployment with `fields` changed by a log entry.

    The description of a running deployment is brought up to date too.
    """
    written = replace(deployment, modify_index=index, modify_time=at_ns, **fields)
    if written.status == DEPLOYMENT_RUNNING:
        return replace(written, status_description=written.running_description)
    return written


def with_new_deadline(group: DeploymentGroup, at_ns: int) -> DeploymentGroup:
    """Return the group with its progress deadline, if it has one, restarted from `at_ns`."""
    if group.progress_deadline <= 0:
        return group
    due_ns = max(group.require_progress_by.ns, at_ns + group.progress_deadline)
    return replace(group, require_progress_by=Timestamp(min(due_ns, TIME_NS_MAX)))


class ScalingEvent(Record, frozen=True, kw_only=True):
    """A change of a group's count; without a `count`, a note from an autoscaler."""

    time: int = 0
    count: int | None = None
    previous_count: int = 0
    message: str = ""
    error: bool = False
    meta: Opaque = None
    eval_id: str | None = None
    create_index: int = 0


class ScalingHistory(Record, frozen=True, kw_only=True):
    """The scaling events of a job by group, the newest first."""

    groups: dict[str, tuple[ScalingEvent, ...]] = msgspec.field(default_factory=dict)
    modify_index: int = 0


# The forecast of a dry run: in which steps a changed job will be rolled out


class RolloutAction(StrEnum):
    """What a step does."""

    STOP = "stop"
    IN_PLACE = "in-place"
    CANARY = "canary"
    PROMOTE = "promote"
    PLACE = "place"
    REPLACE = "replace"


class RolloutStep(Record, frozen=True, kw_only=True):
    """One step and the number of allocations in it; `text` is for people."""

    action: RolloutAction
    count: int
    text: str


class GroupRollout(Record, frozen=True, kw_only=True):
    """The steps for one group. `duration_min` is in ns; `risks` may hold it up."""

    steps: tuple[RolloutStep, ...] = ()
    duration_min: int = 0
    on_failure: str = ""
    risks: tuple[str, ...] = ()
