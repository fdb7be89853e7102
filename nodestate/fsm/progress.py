"""A deployment's counters and deadlines, which follow from changes of its allocations."""

from collections import Counter
from collections.abc import Iterable
from typing import Any, Self

from msgspec.structs import replace

from nodestate.fsm.availability import health_of, is_available, is_broken, is_canary
from nodestate.fsm.state import ALLOCATIONS, State
from nodestate.model.allocation import COMPLETE, Allocation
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


class Census:
    """What the watcher needs to know of a deployment's allocations, counted in parts.

    `changed_index` is the last index at which one became available or complete, either of
    which gives the scheduler something to do.
    """

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self.broken: list[Allocation] = []
        self.done: Counter[str] = Counter()
        self.available: Counter[str] = Counter()
        self.changed_index = 0

    def add(self, state: State, allocations: Iterable[Allocation]) -> Self:
        """Count some allocations of the deployment's job."""
        deployment = self.deployment
        # No deadline ends a paused deployment whose allocations keep completing.
        is_running = deployment.status == DEPLOYMENT_RUNNING
        for one in allocations:
            group = deployment.task_groups.get(one.task_group)
            if group is None or one.is_server_terminal:
                continue
            is_up = is_available(state, one)
            is_gap = (
                is_running and one.client_status == COMPLETE and not one.next_allocation
            )
            if (is_up or is_gap) and one.modify_index > self.changed_index:
                # Not the record's own index: a restore makes those incomparable.
                self.changed_index = state.record_index(ALLOCATIONS, one)
            if (
                one.deployment_id == deployment.id
                and is_canary(one) == group.is_canarying
            ):
                self.done[one.task_group] += is_done(one)
                self.available[one.task_group] += is_up
                if is_broken(one):
                    self.broken.append(one)
        return self

    def deadlines(self) -> dict[str, int]:
        """Return when the deployment fails, in ns, by group that lacks healthy allocations."""
        if self.deployment.status != DEPLOYMENT_RUNNING:
            return {}
        return {
            name: group.require_progress_by.ns
            for name, group in self.deployment.task_groups.items()
            if group.require_progress_by.ns and self.done[name] < group.needed_count
        }


def census_of(state: State, deployment: Deployment) -> Census:
    """Count all allocations at once."""
    return Census(deployment).add(state, state.allocations_of(deployment.job_key))


def is_rolled_out(state: State, deployment: Deployment) -> bool:
    """Say whether every group is promoted and has all its allocations available."""
    counts = census_of(state, deployment).available
    return all(
        not group.is_canarying and counts[name] >= group.desired_total
        for name, group in deployment.task_groups.items()
    )
