"""Describes what a blocked evaluation waits for: its demand.

If one evaluation finds no node, the other evaluations with an equal demand need not be tried.
"""

from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from typing import Final

from nodestate.fsm.capacity import Room
from nodestate.fsm.state import State
from nodestate.jobspec.agent_support import needs_consul
from nodestate.model.allocation import DISK_CANNOT_FOLLOW
from nodestate.model.encoding import MSGPACK
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import Job
from nodestate.model.node import NodeKey
from nodestate.model.steps import Steps
from nodestate.planning.placement import is_kept_waiting
from nodestate.planning.ranking import MISSING_CONSUL, Needs

GROUPS_MAX: Final = 8
"""The maximum number of failed groups in a demand. A job with more gets no demand, because
comparing it would be slow."""


@dataclass(frozen=True, slots=True)
class Demand:
    """What the failed groups of a blocked evaluation need from a node.

    Two demands are equal if their `terms` are. `job` and `groups` come from one of the evaluations
    that have this demand.
    """

    terms: Hashable
    job: Job = field(compare=False)
    groups: list[Needs] = field(compare=False)

    def may_fit(self, state: State, keys: Iterable[NodeKey]) -> Steps[bool]:
        """Say whether any of the groups may fit on any of these nodes; only `False` is certain."""
        for key in keys:
            yield
            node = state.node(key)
            if node is None or not self.job.is_for(node):
                continue
            room = Room(node, state.usage_of(key))
            for needs in self.groups:
                has_cores = any(task.resources.cores for task in needs.group.tasks)
                cpu = 0 if has_cores else needs.cpu  # a core's MHz vary by node
                if room.shortfall_of(cpu, needs.memory_mb, needs.disk_mb) is None:
                    check = yield from needs.conditions.check(node)
                    # Consul is required only while some node has it.
                    if check.refusal in {None, MISSING_CONSUL}:
                        return True
        return False


def demand_of(state: State, blocked: Evaluation) -> Demand | None:
    """Return a blocked evaluation's demand, or `None` if its outcome depends on more than that.

    Where one evaluation has placed nothing, another with an equal demand would place nothing. That
    does not hold for a job that has allocations on nodes: those may keep its new allocations off
    the nodes, or hand their ports on. Nor does it hold if the job has an allocation of an old
    version, whose replacement may run that old version.
    """
    job, failed = state.job(blocked.job_key), blocked.failed_tg_allocs
    if job is None or not failed or len(failed) > GROUPS_MAX:
        return None
    if job.type.runs_on_every_node or job.submit_index > blocked.snapshot_index:
        return None
    if not all(
        one.is_client_terminal and one.job_version == job.version
        for one, _ in state.headcount(job.key)
    ):
        return None
    asked, groups = set(), []
    for group in job.task_groups:
        if group.name not in failed:
            continue
        disk = group.ephemeral_disk
        if (disk.sticky or disk.migrate) and is_kept_waiting(failed[group.name]):
            # The search may have tried only the node that has the group's disk.
            return None
        if DISK_CANNOT_FOLLOW in (failed[group.name].constraint_filtered or ()):
            return None
        # The state's settings are left out: they are the same for all jobs.
        consul, is_early = needs_consul(job, group), state.is_early(job)
        needs = Needs(job, group, requires_consul=consul, is_early=is_early)
        if needs.distinct.tallied:
            return None
        # Tasks that do not run at the same time share their room.
        tasks = [(task.resources, task.lifecycle) for task in group.tasks]
        networks = list(needs.networks.values())
        sizes = MSGPACK.encode([needs.disk_mb, tasks, networks])
        asked.add((needs.conditions.terms, sizes))
        groups.append(needs)
    return Demand((job.node_pool, job.datacenters, frozenset(asked)), job, groups)
