"""Adds `Unstable` to the answers of the requests that roll a version of a job out, or plan to."""

from collections.abc import Callable

from nodestate.fsm.state import State
from nodestate.jobspec.shown import shown_job
from nodestate.model.command import RegisterJob, RevertJob, ScaleJob
from nodestate.model.job import Job, JobKey
from nodestate.model.outcome import Accepted
from nodestate.model.stability import instability_of
from nodestate.server.api.call import HttpCall


def judge_of(state: State, key: JobKey) -> Callable[[Job], str]:
    """Return `instability_of` for the job's past as it is now, whatever is written later.

    Versions are compared as the API shows them, because a start registers what it has read.
    """
    known = state.job(key)
    if known is None:
        return lambda _: ""
    versions, deployments = state.history_of(known), state.deployments_of(key)
    return lambda job: instability_of(
        shown_job(job), [*map(shown_job, versions)], deployments
    )


async def propose_version(
    call: HttpCall, key: JobKey, command: RegisterJob | RevertJob | ScaleJob
) -> tuple[Accepted, str]:
    """Propose a command; return also why the version that it runs is unstable, or ""."""
    judge = judge_of(call.backend.view.state(), key)
    accepted = await call.propose(command)
    job = call.backend.view.state().job(key)
    # A later write may have replaced or purged the job already, or this answer is a replay.
    if job is None or job.stop or job.job_modify_index != accepted.job_modify_index:
        return accepted, ""
    return accepted, judge(job)
