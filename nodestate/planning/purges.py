"""Detects allocations of a purged job that are not yet stopped when a new job reuses its id.

If such work were taken for an old version of the new job, it would run on beside a canary until
somebody promotes that canary. So the new job's first plan stops the work, as the purge's own plan
would have done.
"""

from nodestate.fsm.state import State
from nodestate.model.evaluation import EVAL_COMPLETE, Trigger
from nodestate.model.job import Job
from nodestate.model.order import CREATED


def awaits_purge(state: State, job: Job) -> bool:
    """Say whether a purged job with this job's id has live allocations that no plan has handled.

    In a state from Nomad or from an old release, the new job may have been planned as an update of
    such allocations, which may be the only ones that serve. In that case they stay until a
    deployment replaces them. That deployment may have been garbage collected, so only the
    evaluations can show that nothing was planned yet.
    """
    if job.type.runs_on_every_node or state.deployments_by_job.count(job.key):
        return False
    has_left_work = any(
        one.job_create_index != job.create_index and not one.is_terminal
        for one, _ in state.headcount(job.key)
    )
    if not has_left_work:
        return False
    evaluations = state.evaluations_of(job.key)
    purges = [x for x in evaluations if x.triggered_by == Trigger.JOB_DEREGISTER]
    if not purges:
        return False
    purged = max(map(CREATED, purges))
    # The purge's own evaluation may be cancelled: the broker keeps only a job's newest.
    return not any(
        one.status == EVAL_COMPLETE and CREATED(one) >= purged for one in evaluations
    )
