"""Request bodies and answers for deployments, job versions and scaling."""

from typing import ClassVar

import msgspec

from nodestate.model.deployment import Deployment, ScalingEvent
from nodestate.model.job import Opaque
from nodestate.model.node import Record


class DeploymentWritten(Record, frozen=True, kw_only=True):
    """The result of changing a deployment; `EvalID` is empty without an evaluation."""

    deployment_modify_index: int = 0
    eval_create_index: int = 0
    eval_id: str = ""
    index: int = 0
    reverted_job_version: int | None = None


class GroupWaiting(Record, frozen=True, kw_only=True):
    """Why a task group is waiting: `Reason` is for programs, `Text` for people."""

    task_group: str = ""
    reason: str = ""
    allocation_ids: tuple[str, ...] = msgspec.field(name="AllocationIDs", default=())
    text: str = ""


class DeploymentProgress(Record, frozen=True, kw_only=True):
    """A deployment, and why each of its task groups is waiting."""

    deployment: Deployment
    waits_for: tuple[GroupWaiting, ...] = ()


class DeploymentSent(Record, frozen=True, kw_only=True):
    """A change of a deployment; `DeploymentID` repeats the id in the path."""

    deployment_id: str = ""


class PauseSent(DeploymentSent, frozen=True, kw_only=True):
    """Whether to pause or to resume a deployment."""

    decisive_key: ClassVar[str] = "Pause"

    pause: bool = False


class PromotionSent(DeploymentSent, frozen=True, kw_only=True):
    """The task groups whose canaries to promote: either `All`, or `Groups`."""

    all: bool = False
    groups: list[str] | None = None


class HealthSent(DeploymentSent, frozen=True, kw_only=True):
    """The allocations that an operator declares healthy or unhealthy."""

    healthy: list[str] | None = msgspec.field(name="HealthyAllocationIDs", default=None)
    unhealthy: list[str] | None = msgspec.field(
        name="UnhealthyAllocationIDs", default=None
    )


class RevertSent(Record, frozen=True, kw_only=True):
    """The required `JobVersion` to revert to, and optionally the expected current version.

    `Counts` replaces that version's counts, by group.
    """

    decisive_key: ClassVar[str] = "JobVersion"

    job_id: str = ""
    job_version: int | None = None
    enforce_prior_version: int | None = None
    counts: dict[str, int] | None = None
    namespace: str = ""


class StabilitySent(Record, frozen=True, kw_only=True):
    """The required `JobVersion` to mark as stable or unstable."""

    decisive_key: ClassVar[str] = "JobVersion"

    job_id: str = ""
    job_version: int | None = None
    stable: bool = False
    namespace: str = ""


class StabilityWritten(Record, frozen=True, kw_only=True):
    """The result of marking a job version as stable or unstable."""

    index: int = 0


class ScaleSent(Record, frozen=True, kw_only=True):
    """A new count for the task group in `Target`; without `Count`, only an event is recorded."""

    count: int | None = None
    target: dict[str, str] | None = None
    message: str = ""
    error: bool = False
    meta: Opaque = None
    job_modify_index: int = 0


class GroupScale(Record, frozen=True, kw_only=True):
    """A task group's count, live allocations except canaries, and scaling events."""

    desired: int = 0
    placed: int = 0
    running: int = 0
    healthy: int = 0
    unhealthy: int = 0
    events: tuple[ScalingEvent, ...] | None = None


class ScaleStatus(Record, frozen=True, kw_only=True):
    """The scaling status of a job, by task group."""

    job_id: str = ""
    namespace: str = ""
    job_create_index: int = 0
    job_modify_index: int = 0
    job_stopped: bool = False
    task_groups: dict[str, GroupScale] = msgspec.field(default_factory=dict)


class ScalingPolicyStub(Record, frozen=True, kw_only=True):
    """A scaling policy in a list."""

    id: str
    enabled: bool = False
    type: str = ""
    target: dict[str, str] | None = None
    create_index: int = 0
    modify_index: int = 0
