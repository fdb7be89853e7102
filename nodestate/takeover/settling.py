"""Adjusts an imported state to what nodestate would have made of the same history.

Nomad leaves some consequences of a write to a later evaluation or garbage collection, and its job
summaries drift. In nodestate those consequences are part of the same log entry, and its code relies
on that.
"""

from collections import Counter

from msgspec.structs import replace

from nodestate.fsm.disconnects import decide_silence
from nodestate.fsm.evaluations import AppliedEntry
from nodestate.fsm.jobs import prune_versions
from nodestate.fsm.namespaces import all_namespaces
from nodestate.fsm.registry import EVOLVE
from nodestate.fsm.state import State
from nodestate.fsm.summaries import job_status
from nodestate.model.allocation import COMPLETE, FAILED, LOST, PENDING, RUNNING, UNKNOWN
from nodestate.model.deployment import (
    DEPLOYMENT_CANCELLED,
    DEPLOYMENT_SUCCESSFUL,
    JOB_STOPPED,
    NEWER_JOB,
    Deployment,
)
from nodestate.model.job import (
    DEFAULT_NAMESPACE,
    GroupSummary,
    Job,
    JobStatus,
    JobSummary,
    JobType,
    version_key,
)
from nodestate.model.node import NodeStatus
from nodestate.model.service import ServiceInstance
from nodestate.model.text import NANOSECONDS
from nodestate.planning.rollouts import new_deployment, paced_groups
from nodestate.takeover.report import Findings


def settle(state: State, index: int, notes: Findings) -> None:
    """Do the clean-up that Nomad had left for later, and recount the job summaries.

    The changes count as made by the log entry `index`. The state's version must be set already.
    """
    if DEFAULT_NAMESPACE not in state.namespaces:
        state.put(State.namespaces, all_namespaces(State())[DEFAULT_NAMESPACE])
    for key in sorted({one.job_key for one in state.job_versions}):
        prune_versions(state, key)
    for table in (State.job_summaries, State.scaling_events):
        for key in getattr(state, table.name).keys() - state.jobs.keys():
            state.remove(table, key)
    _settle_disconnects(state, index)
    for deployment in list(state.deployments.values()):
        _settle_deployment(state, deployment, index, notes)
    for id_, instance in list(state.services.items()):
        if not _is_offered(state, instance):
            state.remove(State.services, id_)
            why = "left out: their allocation has ended, or its node is down"
            notes.add("services", why, id_)
    for key, job in list(state.jobs.items()):
        status = job_status(job, *state.work_of(key))
        if status is not job.status:
            state.put(State.jobs, replace(job, status=status, modify_index=index))
    children = Counter((job.parent_key, job.status) for job in state.jobs.values())
    for key, job in state.jobs.items():
        summary = _summary(state, job)
        counts = replace(
            summary.children,
            pending=children[key, JobStatus.PENDING],
            running=children[key, JobStatus.RUNNING],
            dead=max(children[key, JobStatus.DEAD], summary.children.dead),
        )
        state.put(State.job_summaries, replace(summary, children=counts))


def _settle_disconnects(state: State, index: int) -> None:
    """Treat each disconnected node as if it had just missed its heartbeat here.

    Its allocations become unknown where `decide_silence` says so. A node that then has no unknown
    allocation becomes `down`.
    """
    for key, node in list(state.nodes.items()):
        if node.status is not NodeStatus.DISCONNECTED:
            continue
        entry = AppliedEntry(
            index, node.status_updated_at * NANOSECONDS, bytes.fromhex(key)
        )
        status, events = decide_silence(state, key, entry)
        for event in events:
            EVOLVE[type(event)](state, event)
        if status is not node.status:
            state.put_at(
                State.nodes, key, replace(node, status=status, modify_index=index)
            )


def _settle_deployment(
    state: State, deployment: Deployment, index: int, notes: Findings
) -> None:
    job = state.job(deployment.job_key)
    if job is None or job.create_index != deployment.job_create_index:
        state.remove(State.deployments, deployment.id)
        notes.add("deployments", "left out: their job was purged", deployment.id)
        return
    if job.type is not JobType.SERVICE:
        state.remove(State.deployments, deployment.id)
        notes.add("deployments", "left out: their job is no service", deployment.id)
        return
    if not deployment.create_time:  # Nomad 1.6 keeps no times
        at_ns = state.job_versions.get(deployment.version_key, job).submit_time
        deployment = replace(deployment, create_time=at_ns, modify_time=at_ns)
    if deployment.is_active and (
        job.stop or deployment.version_key != version_key(job)
    ):
        deployment = replace(
            deployment,
            status=DEPLOYMENT_CANCELLED,
            status_description=JOB_STOPPED if job.stop else NEWER_JOB,
            modify_index=index,
        )
    if (
        deployment.version_key == version_key(job)
        and deployment.status != DEPLOYMENT_SUCCESSFUL
    ):
        # Nomad's deployment omits a group for which it had nothing to do, but our scheduler needs
        # an entry for each group.
        updates = paced_groups(job, state.version)
        paced = new_deployment(job, updates, deployment.id, job.priority).task_groups
        deployment = replace(deployment, task_groups=paced | deployment.task_groups)
    state.put(State.deployments, deployment)


def _is_offered(state: State, instance: ServiceInstance) -> bool:
    allocation = state.allocations.get(instance.alloc_id)
    if allocation is None or allocation.is_client_terminal:
        return False
    node = state.node(allocation.node_key)
    return node is not None and node.status is not NodeStatus.DOWN


def _summary(state: State, job: Job) -> JobSummary:
    """Return the job's summary with its allocations recounted.

    The counts of ended allocations never fall, since they include allocations that were removed.
    """
    summary = state.job_summaries.get(job.key) or JobSummary(
        job_id=job.id,
        namespace=job.namespace,
        create_index=job.create_index,
        modify_index=job.modify_index,
    )
    counts = Counter[tuple[str, str]]()
    for one, count in state.headcount(job.key):
        if one.job_create_index == job.create_index:
            counts[one.task_group, one.client_status] += count
    groups = {group.name: GroupSummary() for group in job.task_groups} | summary.summary
    recounted = {
        name: GroupSummary(
            queued=max(known.queued, 0),
            starting=counts[name, PENDING],
            running=counts[name, RUNNING],
            unknown=counts[name, UNKNOWN],
            complete=max(counts[name, COMPLETE], known.complete),
            failed=max(counts[name, FAILED], known.failed),
            lost=max(counts[name, LOST], known.lost),
        )
        for name, known in groups.items()
    }
    return replace(summary, summary=recounted)
