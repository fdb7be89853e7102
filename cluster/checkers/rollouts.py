"""Checks that rolling updates and drains leave enough allocations running, entry by entry.

The checks share no counting code with the scheduler.
"""

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from typing import Final

from nodestate.fsm.state import State
from nodestate.model.allocation import FAILED, RUNNING, Allocation, Standing, StopReason
from nodestate.model.command import Command, MarkAllocations
from nodestate.model.deployment import DEPLOYMENT_SUCCESSFUL
from nodestate.model.event import AllocationChanged, DeploymentPlanned, Event
from nodestate.model.job import Job, JobKey, JobType, TaskGroup
from nodestate.planning.deployments import DeploymentWaits, view_deployment

ROLLOUTS: Final = "updates and drains leave enough running"


def check_entry(
    before: State, after: State, command: Command, events: Iterable[Event]
) -> Iterator[str]:
    """Yield a violation if an entry stops too many allocations, or a deployment succeeds early.

    Crashes and lost nodes may take any number of allocations down. But an entry that stops a
    healthy allocation on purpose must leave at most `max_parallel` down or not yet healthy,
    whatever the cause. An update uses the `update` block's limit, which is 1 for a service without
    a block. A drain uses the `migrate` block's. An update that stops only allocations whose checks
    fail need not wait for other outdated allocations, but must wait for its own replacements. Such
    a drain need not wait for allocations that have a verdict.
    """
    is_drain = isinstance(command, MarkAllocations) and command.is_paced
    reduced: dict[tuple[JobKey, str], list[Allocation]] = defaultdict(list)
    for event in events:
        if isinstance(event, AllocationChanged):
            one = event.allocation
            old = before.allocations.get(one.id)
            was_up = old is not None and (_is_up(before, old) or _serves(before, old))
            if was_up and (is_drain or one.desired_description == StopReason.UPDATING):
                reduced[one.job_key, one.task_group].append(one)
        elif isinstance(event, DeploymentPlanned):
            yield from _check_success(after, event)
    for (key, name), stopped in reduced.items():
        job = before.job(key)
        group = None if job is None else job.group(name)
        if job and group and job.type is JobType.SYSTEM:
            yield from _check_nodes(before, after, job, group)
        if job is None or group is None or not _is_paced(job, group):
            continue
        block = group.migrate if is_drain else group.update
        allowed = 0 if block is None else block.max_parallel
        is_repair = all(map(_has_failing_checks, stopped))
        # Use health from before the entry: an in-place update resets it, but the tasks
        # run on.
        up_count = sum(
            (_serves(before, one) and _stays(after.allocations[one.id]))
            or (
                is_repair
                and (_is_judged(one) if is_drain else one.job_version < job.version)
                and _is_left(after.allocations[one.id])
            )
            for one in before.allocations_of(key)
            if one.task_group == name
        )
        if up_count < group.count - allowed:
            yield f"{job.id}.{name} is left with {up_count} of {group.count}, {allowed} may be down"


def _check_nodes(
    before: State, after: State, job: Job, group: TaskGroup
) -> Iterator[str]:
    """Yield a violation if too many nodes wait for health in a system job's deployment."""
    down_count = sum(
        one.task_group == group.name
        and one.deployment_id in after.active_deployment_ids
        and _stays(one)
        and not (one.is_healthy or one.was_healthy is True)
        and one.node_key in before.nodes
        and not before.nodes[one.node_key].is_silent
        for one in after.allocations_of(job.key)
    )
    if group.update and down_count > group.update.max_parallel:
        yield f"{job.id}.{group.name} is down on {down_count} nodes"


def _is_paced(job: Job, group: TaskGroup) -> bool:
    """Say whether `max_parallel` limits the group's updates; without a block, the default does."""
    has_limit = bool(group.update and group.update.max_parallel)
    return job.type is JobType.SERVICE and has_limit


def _stays(allocation: Allocation) -> bool:
    return not (allocation.is_terminal or allocation.is_migrating)


def _is_left(allocation: Allocation) -> bool:
    """Say whether an allocation has yet to be replaced; it may have failed."""
    awaits_rescheduling = allocation.client_status == FAILED and not (
        allocation.is_server_terminal or allocation.next_allocation
    )
    return _stays(allocation) or awaits_rescheduling


def _is_judged(allocation: Allocation) -> bool:
    status = allocation.deployment_status
    return status is not None and status.healthy is not None


def _has_failing_checks(allocation: Allocation) -> bool:
    status = allocation.deployment_status
    return status is not None and status.checks == Standing.FAILING


def is_healthy_now(allocation: Allocation) -> bool:
    """Say whether an allocation's checks pass or, if none are reported, it was judged healthy."""
    status = allocation.deployment_status
    if status is None:
        return False
    return status.checks == Standing.PASSING if status.checks else bool(status.healthy)


def _is_up(state: State, allocation: Allocation) -> bool:
    """Say whether an allocation counts for its deployment, which goes by the first verdict."""
    return allocation.is_healthy and _runs(state, allocation)


def _serves(state: State, allocation: Allocation) -> bool:
    return is_healthy_now(allocation) and _runs(state, allocation)


def _runs(state: State, allocation: Allocation) -> bool:
    """Say whether an allocation runs on a node that answers, and is not an unpromoted canary."""
    node, status = state.node(allocation.node_key), allocation.deployment_status
    return (
        _stays(allocation)
        and allocation.client_status == RUNNING
        and not (status is not None and status.canary)
        and (node is not None and not node.is_silent)
    )


def _check_success(state: State, event: DeploymentPlanned) -> Iterator[str]:
    deployment = event.deployment
    if deployment.status != DEPLOYMENT_SUCCESSFUL:
        return
    for name, group in deployment.task_groups.items():
        up_count = sum(
            one.task_group == name
            and one.version_key == deployment.version_key
            and _is_up(state, one)
            for one in state.allocations_of(deployment.job_key)
        )
        if up_count < group.desired_total:
            yield f"{deployment.job_id}.{name} succeeded with {up_count} of {group.desired_total}"


def unfinished_deployments(
    state: State, crowded_out: Container[JobKey] = ()
) -> Iterator[str]:
    """Yield the active deployments, except those that say they wait for an operator.

    The system jobs in `crowded_out` are missing only on full nodes. Their deployments are left out
    too, since they wait for room there until their progress deadline.
    """
    for id_ in sorted(state.active_deployment_ids):
        deployment = state.deployments[id_]
        waits = {one.waits for one in view_deployment(state, deployment)}
        is_manual = (
            DeploymentWaits.PROMOTION in waits and not deployment.is_auto_promoted
        )
        is_full = waits == {DeploymentWaits.ROOM} and deployment.job_key in crowded_out
        if not (is_manual or is_full or DeploymentWaits.RESUME in waits):
            yield f"the deployment of {deployment.job_id} waits for: {', '.join(sorted(waits))}"
