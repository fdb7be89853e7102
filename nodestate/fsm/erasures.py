"""Erasing a job's past from the history.

The state only records the request. Each server then erases from its own history.
"""

from collections.abc import Iterator

from nodestate.fsm.registry import decides, evolves
from nodestate.fsm.state import State
from nodestate.model.command import EraseJob
from nodestate.model.erasure import Erasure, lineage
from nodestate.model.event import Event, JobErased
from nodestate.model.job import JobKey, version_key
from nodestate.model.outcome import RefusalCode, Refused
from nodestate.model.text import quoted


@decides(EraseJob)
def decide_erase_job(
    state: State, command: EraseJob, index: int
) -> list[Event] | Refused:
    """Record that the past of a job and its children is to be erased from the history.

    Refused while the state still has an earlier version of the job, or any version of a child:
    those would enter the history again after the erasure.
    """
    namespace, job_id = command.key
    if left := next(_leftover_versions(state, command.key), ""):
        return Refused(
            RefusalCode.CONFLICT,
            f"the state still has {left}: purge the job, let its allocations and children"
            " end, and collect the garbage (system gc)",
        )
    known = state.erasures.get(command.key)
    erasure = Erasure(
        namespace=namespace,
        job_id=job_id,
        create_index=index if known is None else known.create_index,
        modify_index=index,
    )
    return [JobErased(erasure)]


def _leftover_versions(state: State, key: JobKey) -> Iterator[str]:
    """Describe each stored version of a job and its children, except the job's current version.

    An allocation keeps its job version in the state, so leftover allocations are found too.
    """
    job = state.job(key)
    present = None if job is None else version_key(job)
    namespace, job_id = key
    versions = sorted(
        one
        for one in state.job_versions
        if one.namespace == namespace
        and one.job_id.startswith(job_id)
        and job_id in lineage(one.job_id)
    )
    for one in versions:
        if one != present:
            yield f"version {one.version} of job {quoted(one.job_id)}"


def last_erasure_index(state: State) -> int:
    """Return the index of the newest erasure, 0 if there is none.

    The table's own index would not do, because a restore moves it too.
    """
    return max((one.modify_index for one in state.erasures.values()), default=0)


@evolves(JobErased)
def evolve_job_erased(state: State, event: JobErased) -> None:
    state.put(State.erasures, event.erasure)
