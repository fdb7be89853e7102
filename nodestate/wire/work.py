"""Request bodies and answers for jobs, allocations, evaluations and namespaces."""

from typing import Annotated, Any, Final

import msgspec

from nodestate.model.allocation import (
    AllocatedResources,
    AllocMetric,
    AllocState,
    DeploymentStatus,
    DesiredTransition,
    NetworkStatus,
    RescheduleTracker,
    TaskState,
    Wait,
)
from nodestate.model.deployment import GroupRollout
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import Job, JobAction, JobSummary, Opaque
from nodestate.model.job_diff import JobDiff
from nodestate.model.node import LegacyResources, NetworkResource, Record
from nodestate.model.stability import Fallback
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.wire import MAY_BE_ABSENT

__all__ = [
    "ActionListed",
    "Allocation",
    "AllocationJob",
    "AllocationResources",
    "AllocationsReported",
    "DesiredUpdates",
    "EvaluationStub",
    "EvaluationsCounted",
    "FullEvaluation",
    "JobDispatched",
    "JobLaunched",
    "JobPlanned",
    "JobStub",
    "JobSubmission",
    "JobVersions",
    "JobWritten",
    "LaunchShown",
    "PlanAnnotations",
    "SubmissionSent",
]

CURSOR_HEADER: Final = "X-Nodestate-Cursor"
PARTIAL_HEADER: Final = "X-Nodestate-Partial"


class JobStub(Record, frozen=True, kw_only=True):
    """A job in a list; `meta` is included on request, if the job has any."""

    create_index: int = 0
    datacenters: tuple[str, ...] = ()
    id: str
    job_modify_index: int = 0
    job_summary: JobSummary | None = None
    modify_index: int = 0
    name: str = ""
    node_pool: str = ""
    parameterized_job: bool = False
    parent_id: str = ""
    periodic: bool = False
    priority: int = 0
    status: str = ""
    status_description: str = ""
    stop: bool = False
    submit_time: int = 0
    type: str = ""
    namespace: str = ""
    multiregion: Opaque = None
    meta: Annotated[dict[str, str] | None, MAY_BE_ABSENT] = None


class JobWritten(Record, frozen=True, kw_only=True):
    """The result of changing a job; `EvalID` is empty without an evaluation.

    `Unstable` is included if the definition has failed before, or never became stable.
    """

    eval_create_index: int = 0
    eval_id: str = ""
    index: int = 0
    job_modify_index: int = 0
    known_leader: bool = False
    last_contact: int = 0
    next_token: str = ""
    warnings: Annotated[str, MAY_BE_ABSENT] = ""
    unstable: Annotated[str, MAY_BE_ABSENT] = ""


class JobDeregistered(JobWritten, frozen=True, kw_only=True):
    """The result of stopping a job; without CSI there is no evaluation of volumes."""

    volume_eval_id: str = ""
    volume_eval_index: int = 0


class LaunchShown(Record, frozen=True, kw_only=True):
    """A job's next launch, in its time zone; null, with a `Reason`, if there is none."""

    next_launch: Timestamp = NO_TIME
    reason: Annotated[str, MAY_BE_ABSENT] = ""


class JobLaunched(Record, frozen=True, kw_only=True):
    """The result of forcing a periodic job to launch: the evaluation of the new child job."""

    eval_create_index: int = 0
    eval_id: str = ""
    index: int = 0


class JobDispatched(JobLaunched, frozen=True, kw_only=True):
    """The child job of a dispatch; `EvalID` is empty if the child existed, or is periodic."""

    dispatched_job_id: str = ""
    job_create_index: int = 0


class JobValidated(Record, frozen=True, kw_only=True):
    """A job's validation errors and warnings.

    `driver_config_validated` only says that a server did the validation.
    """

    driver_config_validated: bool = True
    error: str = ""
    validation_errors: tuple[str, ...] | None = None
    warnings: str = ""


class JobVersions(Record, frozen=True, kw_only=True):
    """The retained versions of a job, the newest first.

    On request, `Fallback` is included, and `Unstable`: by version, why not to roll it out.
    """

    diffs: tuple[JobDiff, ...] | None = None
    index: int
    known_leader: bool
    last_contact: int  # ns
    versions: tuple[Job, ...]
    next_token: str = ""
    fallback: Annotated[Fallback | None, MAY_BE_ABSENT] = None
    unstable: Annotated[dict[str, str] | None, MAY_BE_ABSENT] = None


class DesiredUpdates(Record, frozen=True, kw_only=True):
    """How many of a task group's allocations a plan would place, update or stop."""

    canary: int = 0
    destructive_update: int = 0
    ignore: int = 0
    in_place_update: int = 0
    migrate: int = 0
    place: int = 0
    preemptions: int = 0
    stop: int = 0


class PlanAnnotations(Record, frozen=True, kw_only=True):
    """What a plan would do, by task group."""

    desired_tg_updates: dict[str, DesiredUpdates] = msgspec.field(
        name="DesiredTGUpdates", default_factory=dict
    )
    preempted_allocs: None = None


class JobPlanned(Record, frozen=True, kw_only=True):
    """The result of a dry run: what registering the job would do.

    `rollout` is included if allocations would be replaced or a deployment created, and `Unstable`
    as in `JobWritten`.
    """

    annotations: PlanAnnotations = PlanAnnotations()
    created_evals: None = None
    diff: JobDiff | None = None
    failed_tg_allocs: dict[str, AllocMetric] | None = msgspec.field(
        name="FailedTGAllocs", default=None
    )
    index: int = 0
    job_modify_index: int = 0
    known_leader: bool = False
    last_contact: int = 0
    next_periodic_launch: Timestamp = NO_TIME
    rollout: Annotated[dict[str, GroupRollout] | None, MAY_BE_ABSENT] = None
    warnings: str = ""
    unstable: Annotated[str, MAY_BE_ABSENT] = ""


class SubmissionSent(Record, frozen=True, kw_only=True):
    """The source file of a job, and the variables that it was parsed with."""

    source: str = ""
    format: str = ""
    variable_flags: dict[str, str] | None = None
    variables: str = ""


class JobSubmission(SubmissionSent, frozen=True, kw_only=True):
    """The source file of one job version."""

    job_id: str = ""
    job_modify_index: int = 0
    namespace: str = ""
    version: int = 0


class JobSent(Record, frozen=True, kw_only=True):
    """A job to register.

    `EvalPriority` is for this request's evaluation only. `Submission` is kept with the job
    version that the request creates, and is deleted with that version.
    """

    job: Opaque = None
    enforce_index: bool = False
    job_modify_index: int = 0
    preserve_counts: bool = False
    preserve_resources: bool = False
    eval_priority: int = 0
    submission: SubmissionSent | None = None
    namespace: str = ""


class DispatchSent(Record, frozen=True, kw_only=True):
    """A request to dispatch a parameterized job, with the child's inputs; `Payload` is base64."""

    job_id: str = ""
    payload: str = ""
    meta: dict[str, str] | None = None
    id_prefix_template: str = msgspec.field(name="IdPrefixTemplate", default="")
    namespace: str = ""
    idempotency_token: str = ""
    python_token: str = msgspec.field(name="idempotency_token", default="")
    """The idempotency token as python-nomad spells it in every dispatch; Nomad ignores this key."""
    priority: int = 0


class ActionListed(JobAction, frozen=True, kw_only=True):
    """An action of a job, with its group and task."""

    task_group_name: str = ""
    task_name: str = ""


class ValidationSent(Record, frozen=True, kw_only=True):
    """A job to validate."""

    job: Opaque = None


class PlanSent(Record, frozen=True, kw_only=True):
    """A `Job` to plan in a dry run, or else a kept `JobVersion` to run, with `Counts` by group."""

    job: Opaque = None
    job_version: int | None = None
    counts: dict[str, int] | None = None
    diff: bool = False
    namespace: str = ""


class EvalOptionsSent(Record, frozen=True, kw_only=True):
    """Options for evaluating a job.

    `ForceReschedule` replaces the job's failed allocations at once.
    """

    force_reschedule: bool = False


class EvaluationSent(Record, frozen=True, kw_only=True):
    """A request to evaluate a job; the body is optional."""

    job_id: str = ""
    eval_options: EvalOptionsSent = EvalOptionsSent()
    namespace: str = ""


class EvaluationStub(Record, frozen=True, kw_only=True):
    """A summary of an evaluation, as listed in another evaluation's `RelatedEvals`."""

    id: str
    namespace: str
    priority: int
    type: str
    triggered_by: str
    job_id: str
    node_id: str
    deployment_id: str
    status: str
    status_description: str
    wait_until: Timestamp
    next_eval: str
    previous_eval: str
    blocked_eval: str
    create_index: int
    modify_index: int
    create_time: int
    modify_time: int


class FullEvaluation(Evaluation, frozen=True, kw_only=True):
    """An evaluation; `RelatedEvals` is included only on request."""

    related_evals: Annotated[tuple[EvaluationStub, ...], MAY_BE_ABSENT] = ()


class EvaluationsSent(Record, frozen=True, kw_only=True):
    """The evaluations to delete: by their ids, or by a filter."""

    eval_ids: tuple[str, ...] = msgspec.field(name="EvalIDs", default=())
    filter: str = ""
    namespace: str = ""


class EvaluationsCounted(Record, frozen=True, kw_only=True):
    """How many evaluations there are, or were deleted."""

    count: int = 0
    index: int = 0
    known_leader: bool = False
    last_contact: int = 0  # ns
    next_token: str = ""


class TaskStateShown(TaskState, frozen=True, kw_only=True):
    """The state of one task; `TaskHandle` is always null, since there are no remote drivers."""

    task_handle: Opaque = None


class AllocationStub(Record, frozen=True, kw_only=True):
    """An allocation in a list; `AllocatedResources` is included only on request."""

    id: str
    eval_id: str
    name: str
    namespace: str
    node_id: str
    node_name: str
    job_id: str
    job_type: str
    job_version: int
    task_group: str
    desired_status: str
    desired_description: str
    client_status: str
    client_description: str
    desired_transition: DesiredTransition
    task_states: dict[str, TaskStateShown] | None
    deployment_status: DeploymentStatus | None
    followup_eval_id: str
    next_allocation: str
    reschedule_tracker: RescheduleTracker | None
    preempted_allocations: tuple[str, ...] | None
    preempted_by_allocation: str
    create_index: int
    modify_index: int
    create_time: int
    modify_time: int
    allocated_resources: Annotated[AllocatedResources | None, MAY_BE_ABSENT] = None
    waits_for: Annotated[Wait | None, MAY_BE_ABSENT] = None


class FullAllocation(Record, frozen=True, kw_only=True):
    """An allocation in full, with the version of the job that it runs.

    `job` is JSON that is encoded already.
    """

    id: str
    namespace: str
    eval_id: str
    name: str
    node_id: str
    node_name: str
    job_id: str
    job: msgspec.Raw
    task_group: str
    resources: LegacyResources
    shared_resources: LegacyResources
    task_resources: dict[str, LegacyResources]
    allocated_resources: AllocatedResources
    metrics: AllocMetric | None
    desired_status: str
    desired_description: str
    desired_transition: DesiredTransition
    client_status: str
    client_description: str
    task_states: dict[str, TaskStateShown] | None
    previous_allocation: str
    next_allocation: str
    deployment_id: str
    deployment_status: DeploymentStatus | None
    reschedule_tracker: RescheduleTracker | None
    followup_eval_id: str
    preempted_allocations: tuple[str, ...] | None
    preempted_by_allocation: str
    create_index: int
    modify_index: int
    alloc_modify_index: int
    create_time: int
    modify_time: int
    network_status: NetworkStatus | None = None
    alloc_states: tuple[AllocState, ...] | None = None
    signing_key_id: str = ""
    waits_for: Annotated[Wait | None, MAY_BE_ABSENT] = None


class AllocationJob(Record, frozen=True, kw_only=True):
    """The fields of an allocation's job that the client reads."""

    type: str = ""
    version: int = 0


class AllocationResources(Record, frozen=True, kw_only=True):
    """The resources that an allocation or a task reserves."""

    cpu: int = msgspec.field(name="CPU", default=0)
    memory_mb: int = 0
    disk_mb: int = 0
    networks: list[NetworkResource] | None = None


class Allocation(Record, frozen=True, kw_only=True):
    """An allocation as the client reads it, from a `FullAllocation` or a stub.

    A full allocation has `job`, a stub has `job_version`; `version` reads either.
    """

    id: str
    namespace: str = ""
    eval_id: str = ""
    name: str = ""
    node_id: str = ""
    node_name: str = ""
    job_id: str = ""
    job_version: int = 0
    task_group: str = ""
    job: AllocationJob | None = None
    desired_status: str = ""
    desired_description: str = ""
    desired_transition: DesiredTransition | None = None
    client_status: str = ""
    client_description: str = ""
    task_states: dict[str, TaskState] | None = None
    deployment_id: str = ""
    deployment_status: DeploymentStatus | None = None
    reschedule_tracker: RescheduleTracker | None = None
    followup_eval_id: str = ""
    previous_allocation: str = ""
    next_allocation: str = ""
    allocated_resources: AllocatedResources | None = None
    resources: AllocationResources | None = None
    task_resources: dict[str, AllocationResources] | None = None
    metrics: AllocMetric | None = None
    create_time: int = 0
    modify_time: int = 0
    create_index: int = 0
    modify_index: int = 0
    waits_for: Wait | None = None

    @property
    def version(self) -> int:
        """Return the version of the job that the allocation runs."""
        return self.job_version if self.job is None else self.job.version


class AllocationStopped(Record, frozen=True, kw_only=True):
    """The result of stopping or starting an allocation; `EvalID` is empty without an evaluation."""

    eval_id: str
    index: int


class AllocationSent(Record, frozen=True, kw_only=True):
    """One allocation in an agent's report, with the fields that an agent may set."""

    id: str = ""
    client_status: str = ""
    client_description: str = ""
    task_states: dict[str, TaskState] | None = None
    deployment_status: DeploymentStatus | None = None
    network_status: NetworkStatus | None = None


class ReportSent(Record, frozen=True, kw_only=True):
    """An agent's report on the allocations of its node."""

    secret_id: str = ""
    alloc: list[AllocationSent] | None = None
    evals: Any = None


class AllocationsReported(Record, frozen=True, kw_only=True):
    """The result of a report; `Index` is 0 if the report changed nothing."""

    index: int = 0


class CapabilitiesSent(Record, frozen=True, kw_only=True):
    """The drivers and network modes allowed in a namespace; if any are enabled, only those are."""

    enabled_task_drivers: tuple[str, ...] | None = None
    disabled_task_drivers: tuple[str, ...] | None = None
    enabled_network_modes: tuple[str, ...] | None = None
    disabled_network_modes: tuple[str, ...] | None = None


class NamespaceSent(Record, frozen=True, kw_only=True):
    """A namespace to create or replace."""

    name: str = ""
    description: str = ""
    capabilities: CapabilitiesSent | None = None
    meta: dict[str, str] | None = None
    node_pool_configuration: Any = None
    quota: str = ""
