"""Repairs: the jobs that node rules dispatch for held nodes.

A repair ends no later than the rule's hold on the node.
"""

from msgspec.structs import replace

from nodestate.fsm.allocations import is_off_its_node
from nodestate.fsm.evaluations import AppliedEntry
from nodestate.fsm.jobs import decide_deregister_job
from nodestate.fsm.state import State
from nodestate.model.allocation import STOP, Allocation, StopReason
from nodestate.model.command import DeregisterJob
from nodestate.model.event import AllocationUpdated, Event
from nodestate.model.job import Job, JobKey, JobStatus
from nodestate.model.node_rule import RuleCase
from nodestate.model.versions import REPAIRS_VERSION


def repair_jobs(state: State, case: RuleCase) -> list[Job]:
    """Return the job that was dispatched for the case, and its live children if it is periodic.

    The list is empty if no job was dispatched, or if the job is gone.
    """
    if not case.dispatched_job_id:
        return []
    # Search all namespaces, because the rule may name another one by now. The job's id has a
    # random part, so no other job has it.
    for namespace in state.namespace_names:
        job = state.job(JobKey((namespace, case.dispatched_job_id)))
        if job is not None and job.dispatched:
            launches = sorted(state.live_children.group(job.key))
            return [job, *(state.jobs[key] for key in launches)]
    return []


def is_repair_placed(state: State, case: RuleCase) -> bool:
    """Say whether the case's repair job has an allocation that runs, or may start at any moment.

    An allocation counts until it passes `is_off_its_node`, even if it was told to stop. The answer
    is `False` for a job that was dispatched but has no allocation yet.
    """
    return not all(
        is_off_its_node(state, one)
        for job in repair_jobs(state, case)
        for one in state.allocations_of(job.key)
    )


def decide_stop_repair(
    state: State, case: RuleCase | None, entry: AppliedEntry
) -> list[Event]:
    """Stop the repair job of a case whose hold ends; a job that is dead already is left as it is.

    The job's allocations are stopped in this entry too. If that were left to a busy or paused
    scheduler, their tasks could start or restart meanwhile.
    """
    if case is None or state.version < REPAIRS_VERSION:
        return []
    events: list[Event] = []
    for job in repair_jobs(state, case):
        if job.status is not JobStatus.DEAD:
            stop = DeregisterJob(at_ns=entry.at_ns, key=job.key, seed=entry.seed)
            events += decide_deregister_job(state, stop, entry.entry_index).events
            live = (one for one in state.allocations_of(job.key) if not one.is_terminal)
            events += (AllocationUpdated(_stopped(one, entry)) for one in live)
    return events


def _stopped(allocation: Allocation, entry: AppliedEntry) -> Allocation:
    return replace(
        allocation,
        desired_status=STOP,
        desired_description=str(StopReason.HOLD_ENDED),
        desired_transition=replace(
            allocation.desired_transition, no_shutdown_delay=True
        ),
        modify_index=entry.entry_index,
        alloc_modify_index=entry.entry_index,
        modify_time=entry.at_ns,
    )
