"""Decides which paths of variables below `nomad/jobs` belong to a job's tasks.

The tasks of a periodic or dispatched child job count as those of the job that was submitted.

Job ids and group names may contain slashes, so two jobs can have the same path: job `web/api`, and
group `api` of job `web`. Such a path belongs to the older job.
"""

from collections.abc import Iterable, Iterator
from itertools import accumulate
from typing import Final

from nodestate.fsm.state import State
from nodestate.model.batch import DISPATCH_INFIX, PERIODIC_INFIX
from nodestate.model.job import Job, JobKey
from nodestate.model.variable import PATH_CHARACTERS_MAX

JOBS_PATH: Final = "nomad/jobs"


def owner_of(state: State, job: Job) -> str:
    """Return the id of the job whose variables and policies apply to this job's tasks.

    For a child that the servers launched or dispatched, that is the job that a user submitted. For
    any other job it is the job's own id. `ParentID` alone proves nothing: a job that an early release
    stored has whatever `ParentID` was submitted, but never a submitted `Dispatched`.
    """
    if job.parent_key is None:
        return job.id
    second = job.id.removeprefix(job.parent_id + PERIODIC_INFIX)
    is_launch = second != job.id and second.isdigit() and job.type.runs_to_completion
    if job.dispatched:
        # The parent of this periodic launch was itself dispatched, and may be garbage collected
        # already. So the submitted job's id is cut out of the parent's id.
        return (
            job.parent_id.rpartition(DISPATCH_INFIX)[0] if is_launch else job.parent_id
        )
    parent = state.job(job.parent_key)
    is_possible = parent is None or parent.periodic is not None
    return job.parent_id if is_launch and is_possible else job.id


def paths_of_task(job_id: str, group: str, task: str) -> tuple[str, ...]:
    return tuple(accumulate((JOBS_PATH, job_id, group, task), "{}/{}".format))


def paths_of_others(state: State, job: Job, paths: Iterable[str]) -> frozenset[str]:
    """Return those of a task's paths that belong to an older job."""
    owner = state.job(JobKey((job.namespace, owner_of(state, job)))) or job
    return frozenset(
        path
        for path, other in _shared(state, owner, paths)
        if _age_order(state, other) < _age_order(state, owner)
    )


def path_warning(state: State, job: Job) -> str:
    """Return a warning if a submitted job shares a variable's path with another job, else `""`."""
    known = state.job(job.key)
    for path, other in _shared(state, job, _paths_of_job(job)):
        is_older = known and _age_order(state, known) < _age_order(state, other)
        loser, winner = (other, job) if is_older else (job, other)
        return (
            f'The variable {path} is for the tasks of the older job "{winner.id}": '
            f'those of "{loser.id}" need a policy to read it'
        )
    return ""


def _paths_of_job(job: Job) -> dict[str, None]:
    return {
        path: None
        for group in job.task_groups
        for task in group.tasks
        for path in paths_of_task(job.id, group.name, task.name)
    }


def _shared(state: State, job: Job, paths: Iterable[str]) -> Iterator[tuple[str, Job]]:
    """Yield each of `paths` that also belongs to another job's tasks, together with that job."""
    theirs: dict[str, dict[str, None]] = {}
    for path in paths:
        parts = path.split("/")[2:] if len(path) <= PATH_CHARACTERS_MAX else ()
        for id_ in accumulate(parts, "{}/{}".format):
            other = None if id_ == job.id else state.job(JobKey((job.namespace, id_)))
            if other is None or owner_of(state, other) != id_:
                continue
            if id_ not in theirs:
                theirs[id_] = _paths_of_job(other)
            if path in theirs[id_]:
                yield path, other


def _age_order(state: State, job: Job) -> tuple[int, int]:
    # A job that was restored into a shorter log keeps its `create_index`, which is too high for
    # this log. Its summary has an index of this log, but the same one for all such jobs, so
    # `create_index` breaks the tie.
    summary = state.job_summaries.get(job.key)
    in_this_log = job.modify_index if summary is None else summary.create_index
    return min(job.create_index, in_this_log), job.create_index
