"""How many allocations of a group serve, and how many more may be taken away.

Drains and rolling updates share one budget: each counts what the other has taken down.
The leader plans by these rules, and the state machine checks them again when it applies
the entry, since a drain and an update may both have been planned from the same state.

These rules are applied to samples: what they read must be part of a likeness in `buckets`.
"""

from collections.abc import Callable
from typing import Final, Protocol

from msgspec import UnsetType

from nodestate.fsm.buckets import Headcount
from nodestate.model.allocation import (
    FAILED,
    RUNNING,
    Allocation,
    Health,
    present_health,
)
from nodestate.model.job import TaskGroup
from nodestate.model.node import Node, NodeKey, NodeStatus

_UP: Final = frozenset({NodeStatus.READY, NodeStatus.INITIALIZING})


class NodeView(Protocol):
    """The part of the state that says whether a node is up."""

    def node(self, key: NodeKey) -> Node | None:
        """Return the node, `None` if there is none."""

    def is_suspected(self, key: NodeKey) -> bool:
        """Say whether the node is unreachable, but not yet down or disconnected."""


def is_canary(allocation: Allocation) -> bool:
    """Say whether it was placed as a canary and has not been promoted."""
    status = allocation.deployment_status
    return status is not None and status.canary and bool(allocation.deployment_id)


def first_verdict(allocation: Allocation | None) -> bool | None:
    """Return its first verdict, by which deployments are judged; `None` without one."""
    if allocation is None or allocation.deployment_status is None:
        return None
    return allocation.deployment_status.healthy


def is_failed_or_judged_unhealthy(allocation: Allocation) -> bool:
    """Say whether the allocation counts against its deployment, even if its checks pass now."""
    return allocation.client_status == FAILED or first_verdict(allocation) is False


def health_to_remember(allocation: Allocation) -> bool | UnsetType:
    """Return the new `was_healthy` of an allocation whose verdict an in-place update resets."""
    health = present_health(allocation)
    if health in (Health.UNJUDGED, Health.TASKS_FAILED):
        verdict = first_verdict(allocation)
        return allocation.was_healthy if verdict is None else verdict
    return health is Health.HEALTHY


def is_deployed(view: NodeView, allocation: Allocation) -> bool:
    """Say whether it is available by its first verdict, which no suspicion takes back."""
    return allocation.is_healthy and _keeps_running(view, allocation)


def is_available(view: NodeView, allocation: Allocation) -> bool:
    """Say whether it is healthy, runs on a node that is up, and is not to stop or move."""
    is_healthy = present_health(allocation) is Health.HEALTHY
    return is_healthy and _is_relied_on(view, allocation)


def is_serving(view: NodeView, allocation: Allocation) -> bool:
    """Say whether it is available, or would be had an in-place update not reset its health."""
    health = present_health(allocation)
    if health is Health.UNJUDGED:
        is_healthy = allocation.was_healthy is True
    else:
        is_healthy = health is Health.HEALTHY
    return is_healthy and _is_relied_on(view, allocation)


def _is_relied_on(view: NodeView, one: Allocation) -> bool:
    return _keeps_running(view, one) and not view.is_suspected(one.node_key)


def _keeps_running(view: NodeView, allocation: Allocation) -> bool:
    is_leaving = allocation.is_server_terminal or allocation.is_migrating
    if is_leaving or allocation.client_status != RUNNING:
        return False
    node = view.node(allocation.node_key)
    return node is not None and node.status in _UP


def unavailable_count(
    view: NodeView,
    group: TaskGroup,
    headcount: Headcount,
    is_up: Callable[[NodeView, Allocation], bool] = is_available,
) -> int:
    """Return how many of the group's instances do not serve; canaries are no instances.

    Allocations beyond the group's count make up for none that moves: the next plan stops
    the surplus, and may pick the healthy ones.
    """
    members = [
        (one, count)
        for one, count in headcount
        if one.task_group == group.name and not one.is_terminal and not is_canary(one)
    ]
    available = sum(count for one, count in members if is_up(view, one))
    moving = sum(count for one, count in members if one.is_migrating)
    return max(group.count - available, moving)
