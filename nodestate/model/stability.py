"""Decides whether a version of a job has failed, and which version there is to go back to.

The commands that ask a person call this on what they have read, so they also work with Nomad's
servers. All others get the same answer from the servers, as `Unstable`.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from nodestate.model.deployment import DEPLOYMENT_FAILED, Deployment, update_of
from nodestate.model.job import SERVER_FIELDS, Job, UpdateStrategy
from nodestate.model.node import Record
from nodestate.model.versions import LATEST_VERSION


class Fallback(Record, frozen=True, kw_only=True):
    """The version to go back to, of a job whose current version differs in more than counts.

    That is the newest stable version, or else the newest that had no deployments. `Warning` says
    why the current version should not be rolled out; it is empty without a reason.
    """

    version: int
    warning: str = ""


def instability_of(
    proposed: Job, versions: Sequence[Job], deployments: Sequence[Deployment]
) -> str:
    """Say why `proposed` should not be rolled out, or return "".

    `versions` are those that the job has so far, the newest first. A stop, a start, a new count
    and a revert each give the same definition a new number, so definitions are compared.
    """
    definition, updates = _definition(proposed), _updates(proposed)
    alike = {one.version for one in versions if _definition(one) == definition}
    own = [one for one in deployments if one.job_version in alike]
    # Only a deployment makes a version stable, and one that is under way may still do so.
    if not (updates and alike) or any(one.is_active for one in own):
        return ""
    reason = _verdict(versions, alike, own)
    # A canary runs beside older allocations, so a group that runs nothing gets none.
    current = versions[0]
    running = {
        one.name for one in current.task_groups if one.count and not current.stop
    }
    if reason and any(updates[name].canary for name in updates.keys() - running):
        reason += " No canary guards this start: all instances would run the change."
    return reason


def _verdict(
    versions: Sequence[Job], alike: set[int], own: Sequence[Deployment]
) -> str:
    """Return what speaks against the definition that the versions `alike` share, or "".

    `own` are the deployments of those versions.
    """
    failed = {one.job_version for one in own if one.status == DEPLOYMENT_FAILED}
    groups = [group for one in own for group in one.task_groups.values()]
    # A new job that is stopped early is in no doubt, if its deployments show nothing wrong.
    looked_well = bool(own) and not any(group.unhealthy_allocs for group in groups)
    failure = doubt = ""
    stable: int | None = None
    was_stable = False
    for one in reversed(versions):
        if _is_stable(one):
            stable = one.version
            if stable in alike:
                failure, was_stable = "", True
        elif one.version not in alike or stable in alike:
            continue  # a failure right after the same definition was stable is that of a count
        elif one.version in failed:
            failure = f"The deployment of version {one.version} has failed. This has the same definition."
        elif stable is not None:
            # No failed deployment is on record, but that proves little. A stop of the job cancels
            # a failing deployment, and garbage collection removes deployments hours before the job.
            doubt = doubt or f"The change after version {stable} never became stable."
        elif versions[0].stop and _runs_something(one) and not looked_well:
            doubt = f"Version {one.version} never became stable."
    return failure or ("" if was_stable else doubt)


def fallback_of(versions: Sequence[Job], warning: str) -> Fallback | None:
    """Return the version to go back to, given the `warning` about the current version."""
    earlier = [one for one in versions if _is_stable(one)]
    if warning and not earlier:
        # Nothing marks a version without deployments as stable, however long it has worked.
        earlier = [one for one in versions if not (one.stop or _updates(one))]
    if not earlier or _definition(earlier[0]) == _definition(versions[0]):
        return None
    return Fallback(version=earlier[0].version, warning=warning)


def _is_stable(job: Job) -> bool:
    return job.stable and not job.stop


def _runs_something(job: Job) -> bool:
    return not job.stop and any(group.count for group in job.task_groups)


def _updates(job: Job) -> dict[str, UpdateStrategy]:
    """Return the update blocks of the groups that a deployment rolls out, by group."""
    found = {one.name: update_of(job, one, LATEST_VERSION) for one in job.task_groups}
    return {name: update for name, update in found.items() if update}


def _definition(job: Job) -> Job:
    """Return the job without what a stop, a new count or a deployment changes."""
    groups = (replace(group, count=0, scaling=None) for group in job.task_groups)
    return replace(job, stop=False, task_groups=tuple(groups), **SERVER_FIELDS)
