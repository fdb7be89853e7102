"""How many allocations of a group serve, and how many more may be taken away.

Drains and rolling updates share one budget: each counts the allocations that the other has taken
down. The leader plans by these rules, and the state machine checks them again when it applies the
entry, since a drain and an update may both have been planned from the same state.

These rules judge one sample for a whole bucket of allocations. So every field that they read
must be part of `buckets._likeness`.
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
    """Say whether the allocation was placed as a canary and has not been promoted."""
    status = allocation.deployment_status
    return status is not None and status.canary and bool(allocation.deployment_id)


def first_verdict(allocation: Allocation | None) -> bool | None:
    """Return whether the allocation was judged healthy, `None` if it has no verdict yet.

    Deployments go by this verdict. Later results of checks change only `present_health`.
    """
    if allocation is None or allocation.deployment_status is None:
        return None
    return allocation.deployment_status.healthy


def is_failed_or_judged_unhealthy(allocation: Allocation) -> bool:
    """Say whether the allocation counts against its deployment, even if its checks pass now."""
    return allocation.client_status == FAILED or first_verdict(allocation) is False


def health_to_remember(allocation: Allocation) -> bool | UnsetType:
    """Return the new `was_healthy` of an allocation whose verdict an in-place update resets.

    The result says whether `present_health` is `HEALTHY`. But if that health is `TASKS_FAILED` or
    `UNJUDGED`, the result is the first verdict or, without a verdict, the old `was_healthy`, which
    may be unset.
    """
    health = present_health(allocation)
    if health in (Health.UNJUDGED, Health.TASKS_FAILED):
        verdict = first_verdict(allocation)
        return allocation.was_healthy if verdict is None else verdict
    return health is Health.HEALTHY


def is_deployed(view: NodeView, allocation: Allocation) -> bool:
    """Say whether the allocation's first verdict was healthy, and it runs on a node that is up.

    It must not be told to stop or move. Unlike in `is_available`, neither checks that fail later
    nor a suspected node count against the allocation.
    """
    return allocation.is_healthy and _keeps_running(view, allocation)


def is_available(view: NodeView, allocation: Allocation) -> bool:
    """Say whether the allocation is healthy now, runs, and is not told to stop or move.

    Its node must be up, and not suspected.
    """
    is_healthy = present_health(allocation) is Health.HEALTHY
    return is_healthy and _is_relied_on(view, allocation)


def is_serving(view: NodeView, allocation: Allocation) -> bool:
    """Say whether the allocation is available, or would be but for an in-place update.

    Such an update resets the verdict, though the tasks run on.
    """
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
    """Return how many allocations the group lacks to reach its count.

    An allocation counts if it passes `is_up`, and is neither terminal nor a canary. The result is
    at least the number of migrating allocations. A surplus does not make up for migrating
    allocations, because the next plan stops the surplus, and may pick the healthy ones.
    """
    members = [
        (one, count)
        for one, count in headcount
        if one.task_group == group.name and not one.is_terminal and not is_canary(one)
    ]
    available = sum(count for one, count in members if is_up(view, one))
    moving = sum(count for one, count in members if one.is_migrating)
    return max(group.count - available, moving)
