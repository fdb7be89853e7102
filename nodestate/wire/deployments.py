"""Deployments, versions of jobs, and scaling."""

from typing import ClassVar

import msgspec

from nodestate.model.deployment import Deployment, ScalingEvent
from nodestate.model.job import Opaque
from nodestate.model.node import Record
from nodestate.wire import Handwritten


class DeploymentWritten(Record, frozen=True, kw_only=True):
    """The answer to a change of a deployment; `eval_id` is empty if it needs none."""

    deployment_modify_index: int = 0
    eval_create_index: int = 0
    eval_id: str = ""
    index: int = 0
    reverted_job_version: int | None = None


class GroupWaiting(Record, frozen=True, kw_only=True):
    """What a group waits for: `reason` is a word for programs, `text` is for people."""

    task_group: str = ""
    reason: str = ""
    allocation_ids: tuple[str, ...] = msgspec.field(name="AllocationIDs", default=())
    text: str = ""


class DeploymentProgress(Record, frozen=True, kw_only=True):
    """A deployment and what it waits for; a terminal one waits for nothing."""

    deployment: Deployment
    waits_for: tuple[GroupWaiting, ...] = ()


class DeploymentSent(Handwritten, frozen=True, kw_only=True):
    """The body of a change of a deployment: it repeats the id in the path."""

    deployment_id: str = ""


class PauseSent(DeploymentSent, frozen=True, kw_only=True):
    """The body that pauses a deployment, or resumes it."""

    decisive_key: ClassVar[str] = "Pause"

    pause: bool = False


class PromotionSent(DeploymentSent, frozen=True, kw_only=True):
    """The groups whose canaries are promoted; `all` wins over `groups`."""

    all: bool = False
    groups: list[str] | None = None


class HealthSent(DeploymentSent, frozen=True, kw_only=True):
    """The allocations that an operator declares healthy or unhealthy."""

    healthy: list[str] | None = msgspec.field(name="HealthyAllocationIDs", default=None)
    unhealthy: list[str] | None = msgspec.field(
        name="UnhealthyAllocationIDs", default=None
    )


class RevertSent(Handwritten, frozen=True, kw_only=True):
    """The version to go back to, and optionally the one that the job must have now."""

    decisive_key: ClassVar[str] = "JobVersion"

    job_id: str = ""
    job_version: int = 0
    enforce_prior_version: int | None = None


class StabilitySent(Handwritten, frozen=True, kw_only=True):
    """The body that marks a version of a job as stable, or as not stable."""

    decisive_key: ClassVar[str] = "JobVersion"

    job_id: str = ""
    job_version: int = 0
    stable: bool = False


class StabilityWritten(Record, frozen=True, kw_only=True):
    """The answer to marking a version."""

    index: int = 0


class ScaleSent(Handwritten, frozen=True, kw_only=True):
    """A new count for the group in `target`; without a count only an event is kept."""

    count: int | None = None
    target: dict[str, str] | None = None
    message: str = ""
    error: bool = False
    meta: Opaque = None
    job_modify_index: int = 0


class GroupScale(Record, frozen=True, kw_only=True):
    """A group's count, its live allocations except canaries, and its latest events."""

    desired: int = 0
    placed: int = 0
    running: int = 0
    healthy: int = 0
    unhealthy: int = 0
    events: tuple[ScalingEvent, ...] | None = None


class ScaleStatus(Record, frozen=True, kw_only=True):
    """What an autoscaler reads of a job."""

    job_id: str = ""
    namespace: str = ""
    job_create_index: int = 0
    job_modify_index: int = 0
    job_stopped: bool = False
    task_groups: dict[str, GroupScale] = msgspec.field(default_factory=dict)


class ScalingPolicyStub(Record, frozen=True, kw_only=True):
    """A scaling policy in the list."""

    id: str
    enabled: bool = False
    type: str = ""
    target: dict[str, str] | None = None
    create_index: int = 0
    modify_index: int = 0
