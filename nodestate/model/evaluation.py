"""Evaluations, which ask a scheduler to look at a job, and the plans that come of them."""

from enum import StrEnum
from typing import Annotated, Final

import msgspec

from nodestate.model.allocation import (
    AllocatedResources,
    AllocMetric,
    RescheduleTracker,
)
from nodestate.model.deployment import Deployment
from nodestate.model.job import JobKey, JobType, JobVersionKey
from nodestate.model.node import NodeKey, Record
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.model.versions import Since

__all__ = ["Evaluation"]


class Trigger(StrEnum):
    """The reason for an evaluation."""

    JOB_REGISTER = "job-register"
    JOB_DEREGISTER = "job-deregister"
    NODE_UPDATE = "node-update"
    NODE_DRAIN = "node-drain"
    ALLOC_STOP = "alloc-stop"
    ALLOC_FAILURE = "alloc-failure"
    QUEUED_ALLOCS = "queued-allocs"
    MAX_PLAN_ATTEMPTS = "max-plan-attempts"
    FAILED_FOLLOW_UP = "failed-follow-up"
    MAX_DISCONNECT_TIMEOUT = "max-disconnect-timeout"
    RECONNECT = "reconnect"
    DEPLOYMENT_WATCHER = "deployment-watcher"
    ROLLING_UPDATE = "rolling-update"
    JOB_SCALING = "job-scaling"
    PERIODIC_JOB = "periodic-job"


EVAL_PENDING: Final = "pending"
EVAL_BLOCKED: Final = "blocked"
EVAL_COMPLETE: Final = "complete"
EVAL_FAILED: Final = "failed"
EVAL_CANCELED: Final = "canceled"
EVAL_TERMINAL: Final = frozenset({EVAL_COMPLETE, EVAL_FAILED, EVAL_CANCELED})


class Evaluation(Record, frozen=True, kw_only=True):
    """A request to schedule a job. Times are in ns, `wait` is a duration.

    `triggered_by` is a `Trigger`, or a value that only a later release knows.
    """

    id: str = ""
    namespace: str = "default"
    priority: int = 50
    type: JobType = JobType.SERVICE
    triggered_by: str = "node-update"
    job_id: str = ""
    node_id: str = ""
    node_modify_index: int = 0
    status: str = EVAL_PENDING
    create_time: int = 0
    modify_time: int = 0
    create_index: int = 0
    modify_index: int = 0
    job_modify_index: int = 0
    deployment_id: str = ""
    status_description: str = ""
    wait: int = 0
    wait_until: Timestamp = NO_TIME
    next_eval: str = ""
    previous_eval: str = ""
    blocked_eval: str = ""
    failed_tg_allocs: dict[str, AllocMetric] | None = msgspec.field(
        name="FailedTGAllocs", default=None
    )
    class_eligibility: dict[str, bool] | None = None
    quota_limit_reached: str = ""
    escaped_computed_class: bool = False
    annotate_plan: bool = False
    queued_allocations: dict[str, int] | None = None
    snapshot_index: int = 0

    @property
    def job_key(self) -> JobKey:
        return JobKey((self.namespace, self.job_id))

    @property
    def is_terminal(self) -> bool:
        return self.status in EVAL_TERMINAL

    @property
    def is_blocked(self) -> bool:
        return self.status == EVAL_BLOCKED

    @property
    def is_delayed(self) -> bool:
        """Say whether it was created with a wait time."""
        return bool(self.wait or self.wait_until.ns)

    @property
    def is_waiting_follow_up(self) -> bool:
        """Say whether it is pending, and replaces allocations at `wait_until`."""
        return (
            self.status == EVAL_PENDING
            and self.triggered_by == Trigger.ALLOC_FAILURE
            and self.wait_until.ns > 0
        )


# Plans
#
# Each part of a plan is checked against the newest state when it is applied, and dropped if
# it no longer fits (`fsm.plans`). So a stale plan, or a deposed leader's, does no harm.


class _Part(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """Base of the parts of a plan."""


class Placement(_Part, frozen=True, kw_only=True):
    """A new allocation; `previous_allocation` is the allocation that it replaces.

    With `keeps_version` it gets the job version and the deployment of that predecessor, not the
    plan's. Until canaries are promoted, only they run the new version.
    """

    id: str
    name: str
    task_group: str
    node_key: NodeKey
    resources: AllocatedResources
    metrics: AllocMetric | None = None
    previous_allocation: str = ""
    reschedule_tracker: RescheduleTracker | None = None
    is_canary: Annotated[bool, Since(4)] = False
    keeps_version: Annotated[bool, Since(4)] = False
    beside: Annotated[str, Since(7)] = ""
    """The outgoing allocation that runs until this one is healthy."""
    job_version: Annotated[int | None, Since(8)] = None
    """An earlier job version that the allocation runs, outside of any deployment."""
    lost_canary: Annotated[str, Since(12, is_optional=True)] = ""
    """The id of the lost canary that this canary replaces, in place of `previous_allocation`."""


class InPlaceUpdate(_Part, frozen=True, kw_only=True):
    """An allocation that keeps running, and takes on the plan's job version."""

    id: str
    node_key: NodeKey
    resources: AllocatedResources


class Annotation(_Part, frozen=True, kw_only=True):
    """A failed allocation that is to be replaced later; it keeps its version of the job."""

    id: str
    node_key: NodeKey
    followup_eval_id: str


class Stop(_Part, frozen=True, kw_only=True):
    """An allocation that is to stop, with the text that says why.

    `is_lost` says that its node is down or gone. `only_with` is the id of the placement that
    replaces the allocation, if the stop and that placement must be applied together or not at all.
    """

    id: str
    node_key: NodeKey
    description: str
    is_lost: bool = False
    only_with: str = ""


class DeploymentPlan(_Part, frozen=True, kw_only=True):
    """The deployment that a plan was made for, as the scheduler saw it or wants it made.

    If the deployment has been paused, promoted or ended since, no part of the plan is applied.
    `is_changed` says that the deployment is new, or that one of its groups now needs canaries or
    other nodes. `is_complete` says that it has succeeded. Its counters are never taken from a plan.
    """

    deployment: Deployment
    is_changed: bool = False
    is_complete: bool = False


class Plan(_Part, frozen=True, kw_only=True):
    """The changes that a scheduler proposes for one evaluation.

    `eval_modify_index` is the evaluation's index as the scheduler saw it. Applying a plan
    moves it, so of two concurrent plans only the first counts. `version` is the job version
    of the placements and in-place updates, `None` if there are none.
    """

    eval_id: str
    eval_modify_index: int
    job_key: JobKey
    version: JobVersionKey | None = None
    snapshot_index: int = 0
    is_all_at_once: bool = False
    stops: tuple[Stop, ...] = ()
    placements: tuple[Placement, ...] = ()
    updates: tuple[InPlaceUpdate, ...] = ()
    annotations: tuple[Annotation, ...] = ()
    rollout: Annotated[DeploymentPlan | None, Since(4)] = None

    @property
    def is_empty(self) -> bool:
        rollout = self.rollout
        if rollout is not None and (rollout.is_changed or rollout.is_complete):
            return False
        return not (self.stops or self.placements or self.updates or self.annotations)


class RejectedNode(msgspec.Struct, frozen=True, gc=False):
    """A node whose share of a plan was dropped, and why."""

    key: NodeKey
    reason: str


class PlanResult(
    msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True
):
    """The result of applying a plan.

    `dropped` has the ids of the parts that were not applied. If there are any, the
    scheduler plans again on a state at least as new as `refresh_index`; otherwise that is
    0.

    `missed_count` counts the in-place updates whose allocation has ended since the plan. The
    scheduler plans again for those too, but they are no conflict: no other part is dropped for them.
    """

    rejected: tuple[RejectedNode, ...] = ()
    dropped: tuple[str, ...] = ()
    refresh_index: int = 0
    placed_count: int = 0
    stopped_count: int = 0
    updated_count: int = 0
    missed_count: Annotated[int, Since(12)] = 0
