"""What a blocked evaluation waits for, so that one failed search can speak for many jobs."""

from collections.abc import Hashable
from typing import Final

from nodestate.fsm.state import State
from nodestate.jobspec.agent_support import needs_consul
from nodestate.model.encoding import MSGPACK
from nodestate.model.evaluation import Evaluation
from nodestate.planning.ranking import Needs

GROUPS_MAX: Final = 8
"""A job with more groups that wait is compared with no other: that would not be quick."""


def demand_of(state: State, blocked: Evaluation) -> Hashable | None:
    """Return what the groups ask for that found no node; `None` if that is not all that counts.

    Where one evaluation has placed nothing, another with an equal demand would place nothing.
    That does not hold for a job with allocations on nodes: they keep its next ones off those
    nodes, or hand their ports on. And an allocation of an old version may be replaced as it was.
    """
    job, failed = state.job(blocked.job_key), blocked.failed_tg_allocs
    if job is None or not failed or len(failed) > GROUPS_MAX:
        return None
    if job.type.runs_on_every_node or job.job_modify_index > blocked.snapshot_index:
        return None
    if not all(
        one.is_client_terminal and one.job_version == job.version
        for one, _ in state.headcount(job.key)
    ):
        return None
    asked = set()
    for group in job.task_groups:
        if group.name not in failed:
            continue
        # The state's settings are left out: they are the same for all jobs.
        needs = Needs(job, group, requires_consul=needs_consul(job, group))
        if needs.distinct.tallied:
            return None
        # Tasks that do not run at the same time share their room.
        tasks = [(task.resources, task.lifecycle) for task in group.tasks]
        networks = list(needs.networks.values())
        sizes = MSGPACK.encode([needs.disk_mb, tasks, networks])
        asked.add((needs.conditions.terms, sizes))
    return job.node_pool, job.datacenters, frozenset(asked)
