"""A deployment's counters and deadlines, which follow from changes of its allocations."""

from collections import Counter
from typing import Any

from msgspec.structs import replace

from nodestate.fsm.availability import health_of, is_available, is_canary
from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation
from nodestate.model.deployment import DEPLOYMENT_RUNNING, Deployment, DeploymentGroup
from nodestate.model.encoding import TIME_NS_MAX
from nodestate.model.event import (
    AllocationChanged,
    DeploymentChanged,
    DeploymentCounted,
    Event,
)
from nodestate.model.text import Timestamp


def changed_deployment(
    deployment: Deployment, index: int, at_ns: int, **fields: Any
) -> Deployment:
    """Return the deployment as an entry writes it, with a description that fits."""
    written = replace(deployment, modify_index=index, modify_time=at_ns, **fields)
    if written.status == DEPLOYMENT_RUNNING:
        return replace(written, status_description=written.running_description)
    return written


def with_new_deadline(group: DeploymentGroup, at_ns: int) -> DeploymentGroup:
    """Return the group with a whole progress deadline from now on, if it has one."""
    if group.progress_deadline <= 0:
        return group
    due_ns = max(group.require_progress_by.ns, at_ns + group.progress_deadline)
    return replace(group, require_progress_by=Timestamp(min(due_ns, TIME_NS_MAX)))


def with_counters(
    state: State, events: list[Event], index: int, at_ns: int
) -> list[Event]:
    """Return an entry's events, with its allocations counted in their deployments.

    Each allocation and each deployment is in at most one of the events, before and after.
    """
    written = {
        event.deployment.id: event.deployment
        for event in events
        if isinstance(event, DeploymentChanged)
    }
    if not written and not state.deployments:
        return events
    for event in events:
        if not isinstance(event, AllocationChanged):
            continue
        allocation = event.allocation
        id_, name = allocation.deployment_id, allocation.task_group
        deployment = written.get(id_) or state.deployments.get(id_)
        if deployment is None or name not in deployment.task_groups:
            continue
        group = _counted(
            deployment, state.allocations.get(allocation.id), allocation, at_ns
        )
        if group != deployment.task_groups[name]:
            groups = deployment.task_groups | {name: group}
            written[id_] = changed_deployment(
                deployment, index, at_ns, task_groups=groups
            )
    merged = [
        replace(event, deployment=written.pop(event.deployment.id))
        if isinstance(event, DeploymentChanged)
        else event
        for event in events
    ]
    return [*merged, *map(DeploymentCounted, written.values())]


def _counted(
    deployment: Deployment, before: Allocation | None, after: Allocation, at_ns: int
) -> DeploymentGroup:
    group = deployment.task_groups[after.task_group]
    if before is None or before.deployment_id != deployment.id:
        group = replace(group, placed_allocs=group.placed_allocs + 1)
        if is_canary(after):
            canaries = (*(group.placed_canaries or ()), after.id)
            group = replace(group, placed_canaries=canaries)
        if group.require_progress_by.ns:
            return group
        return with_new_deadline(group, at_ns)
    was, now = health_of(before), health_of(after)
    group = replace(
        group,
        healthy_allocs=group.healthy_allocs + (now is True) - (was is True),
        unhealthy_allocs=group.unhealthy_allocs + (now is False) - (was is False),
    )
    # A healthy canary may be drained or lost long after the deadline, while it waits for
    # promotion. Its replacement needs time of its own.
    has_left = deployment.is_active and is_done(before) and not is_done(after)
    if has_left or (now and not was):
        # The server's time: an agent's clock may be ahead or behind.
        return with_new_deadline(group, at_ns)
    return group


def is_done(allocation: Allocation) -> bool:
    """Say whether it counts as progress: it was found healthy, and is not ended or replaced."""
    return allocation.is_healthy and not (
        allocation.is_terminal or allocation.next_allocation
    )


def available_counts(state: State, deployment: Deployment) -> Counter[str]:
    """Return by group how many allocations count towards `needed_count` right now."""
    return Counter(
        one.task_group
        for one in needed_allocations(state, deployment)
        if is_available(state, one)
    )


def needed_allocations(state: State, deployment: Deployment) -> list[Allocation]:
    """Return the deployment's allocations; of a group that is canarying, its canaries."""
    groups = deployment.task_groups
    return [
        one
        for one in state.allocations_in(deployment)
        if one.task_group in groups
        and is_canary(one) == groups[one.task_group].is_canarying
    ]


def is_rolled_out(state: State, deployment: Deployment) -> bool:
    """Say whether every group is promoted and has all its allocations available."""
    counts = available_counts(state, deployment)
    return all(
        not group.is_canarying and counts[name] >= group.desired_total
        for name, group in deployment.task_groups.items()
    )
