"""Decides whether a start or a new count would roll out a change that never became stable.

The commands call this on what they have read, so they also work with Nomad's servers. The web page
gets the same answer from `GET /v1/job/:id/versions?fallback`.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from nodestate.model.deployment import DEPLOYMENT_FAILED, Deployment, update_of
from nodestate.model.job import SERVER_FIELDS, Job
from nodestate.model.node import Record
from nodestate.model.versions import LATEST_VERSION


class Fallback(Record, frozen=True, kw_only=True):
    """The newest stable version of a job whose current version differs in more than counts.

    `Warning` says why the current version should not be rolled out; it is empty without a reason.
    """

    version: int
    warning: str = ""


def fallback_of(versions: Sequence[Job], latest: Deployment | None) -> Fallback | None:
    """Return the version to go back to, given a job's `versions`, the newest first."""
    current = versions[0]
    stable = [one for one in versions if one.stable and not one.stop]
    if not stable or _definition(stable[0]) == _definition(current):
        return None
    return Fallback(
        version=stable[0].version, warning=_warning(current, stable, latest)
    )


def _warning(current: Job, stable: Sequence[Job], latest: Deployment | None) -> str:
    updates = [
        (group, update)
        for group in current.task_groups
        if (update := update_of(current, group, LATEST_VERSION))
    ]
    # Only a deployment makes a version stable, and one that is under way may still do so.
    if not updates or (latest is not None and latest.is_active):
        return ""
    if (
        latest is not None
        and latest.status == DEPLOYMENT_FAILED
        and latest.job_version > stable[0].version
    ):
        warning = f"The deployment of version {latest.job_version} has failed."
    elif _definition(current) in map(_definition, stable):
        return ""
    else:
        # A stop cancels the deployment, and garbage collection removes it hours before the job.
        warning = f"The change after version {stable[0].version} never became stable."
    # A canary runs beside older allocations, so a group that runs nothing gets none.
    if any(one.canary and (current.stop or not group.count) for group, one in updates):
        warning += " No canary guards this start: all instances would run the change."
    return warning


def _definition(job: Job) -> Job:
    """Return the job without what a stop, a new count or a deployment changes."""
    groups = (replace(group, count=0, scaling=None) for group in job.task_groups)
    return replace(job, stop=False, task_groups=tuple(groups), **SERVER_FIELDS)
