"""Decides which failures still matter: those of an instance or a version that the job still wants.

`job status` calls this on what it has read, so it also works with Nomad's servers. The web page
gets the same answer from `GET /v1/jobs/failures`.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Protocol

from nodestate.model.allocation import (
    FAILED,
    LOST,
    RUN,
    DeploymentStatus,
    has_timed_out,
    was_cut_short,
)
from nodestate.model.deployment import DEPLOYMENT_FAILED, Deployment, has_deployments
from nodestate.model.job import Job
from nodestate.model.order import CREATED
from nodestate.model.steps import STEP_RECORDS, Steps, filtered, ordered
from nodestate.model.versions import LATEST_VERSION


class _Placed(Protocol):
    """The fields that a stored allocation and an entry of the API's list share."""

    @property
    def name(self) -> str: ...
    @property
    def node_id(self) -> str: ...
    @property
    def task_group(self) -> str: ...
    @property
    def job_version(self) -> int: ...
    @property
    def desired_status(self) -> str: ...
    @property
    def client_status(self) -> str: ...
    @property
    def client_description(self) -> str: ...
    @property
    def deployment_status(self) -> DeploymentStatus | None: ...


def has_failed(one: _Placed) -> bool:
    """Say whether an allocation has ended with its work undone, and not because it was replaced."""
    is_undone = one.client_status == FAILED or has_timed_out(one)
    return is_undone and (one.desired_status == RUN or was_cut_short(one))


def is_current_failure(job: Job, latest: Deployment) -> bool:
    """Say whether a job's latest deployment has failed, and that still matters.

    It matters until the job changes. A stop and a rollback are changes too, and a version without
    an update block gets no deployment that would take the failed one's place.
    """
    is_current = latest.job_version == job.version and not job.stop
    return latest.status == DEPLOYMENT_FAILED and is_current


def current_failures[T: _Placed](job: Job, allocations: Sequence[T]) -> Steps[list[T]]:
    """Return those of a job's allocations that have failed, and whose instance is still missing."""
    if job.stop:
        return []
    # A replacement has the name of the allocation it replaces. A system job's allocations share
    # their names, and differ only by node.
    newest: dict[tuple[str, str], T] = {}
    serving: dict[str, str] = {}
    for count, one in enumerate((yield from ordered(allocations, CREATED)), 1):
        if count % STEP_RECORDS == 0:
            yield
        newest[one.name, one.node_id if job.type.runs_on_every_node else ""] = one
        is_lost = one.client_status == LOST or has_failed(one)
        if one.desired_status == RUN and not (is_lost or _is_canary(one)):
            serving[one.name] = one.task_group
    counts = Counter(serving.values())
    return (
        yield from filtered(
            lambda one: has_failed(one) and _is_wanted(job, one, counts),
            list(newest.values()),
        )
    )


def _is_wanted(job: Job, failed: _Placed, serving_counts: Counter[str]) -> bool:
    """Say whether the job's current version wants the instance of an allocation without successor.

    The scheduler does not stop what has ended, so `desired_status` does not tell.
    """
    group = job.group(failed.task_group)
    if group is None:
        return False
    if failed.job_version >= job.version:
        return True
    if _is_canary(failed):
        return False
    if job.type.runs_on_every_node:
        # Once the new version is rolled out, every node that it wants has a newer allocation.
        return has_deployments(job, LATEST_VERSION) and not job.stable
    return serving_counts[group.name] < group.count


def _is_canary(one: _Placed) -> bool:
    return one.deployment_status is not None and one.deployment_status.canary
