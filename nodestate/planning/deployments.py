"""Finds the active deployments that must be advanced now, and tells what each is waiting for."""

from collections.abc import Callable
from enum import StrEnum
from itertools import chain
from typing import NamedTuple

from nodestate.fsm.availability import (
    first_verdict,
    is_available,
    is_canary,
    is_failed_or_judged_unhealthy,
)
from nodestate.fsm.buckets import NodeKind, node_kind
from nodestate.fsm.deployments import ProgressCounts, next_step, presumed_healthy
from nodestate.fsm.evaluations import AppliedEntry
from nodestate.fsm.state import State
from nodestate.model.allocation import COMPLETE, FAILED, LOST, Allocation
from nodestate.model.deployment import DEPLOYMENT_PAUSED, Deployment
from nodestate.model.job import Job, TaskGroup
from nodestate.model.node import NodeKey
from nodestate.model.steps import Steps, mapped, ordered
from nodestate.model.text import NANOSECONDS
from nodestate.planning.guard import UNGUARDED, Guard, of_job
from nodestate.planning.headroom import groups_without_room
from nodestate.planning.reconciled import BY_CREATION, in_order


class DueDeployments(NamedTuple):
    """The deployments to advance now, and when the first of the others is due."""

    ids: tuple[str, ...]
    next_deadline_ns: int | None


def plan_deployments(
    state: State,
    now_ns: int,
    guard: Guard = UNGUARDED,
    awaits_heartbeat: Callable[[NodeKey, int], bool] = lambda _key, _since_ns: False,
) -> Steps[DueDeployments]:
    """Return which deployments an `AdvanceDeployments` entry would change now.

    A node seems to be up for a while after a system job has killed it. So a system allocation
    without a health report is presumed healthy only after the node's next heartbeat. If no
    heartbeat comes, the node goes down.
    """
    ids: list[str] = []
    deadlines: list[int] = []
    for id_ in sorted(state.active_deployment_ids):
        yield
        if id_ not in state.active_deployment_ids:
            continue  # the deployment ended between two steps
        deployment = state.deployments[id_]
        if guard.skips(subject := of_job(deployment.job_key)):
            continue
        with guard.around(subject):
            progress = ProgressCounts(state, deployment)
            presumed = presumed_healthy(state, progress, now_ns)
            if any(
                due_ns <= now_ns and awaits_heartbeat(one.node_key, due_ns)
                for due_ns, one in presumed
                if one.job_type.is_daemon and one.was_healthy is not True
            ):
                deadlines.append(now_ns + NANOSECONDS)
            elif next_step(state, progress, AppliedEntry(0, now_ns, b"")):
                ids.append(id_)
            else:
                deadlines += progress.deadlines().values()
                deadlines += (due_ns for due_ns, _ in presumed)
    return DueDeployments(tuple(ids), min(deadlines, default=None))


class DeploymentWaits(StrEnum):
    """What a group of an active deployment waits for."""

    NOTHING = ""
    RESUME = "resume"
    PROMOTION = "promotion"
    ROOM = "room"
    RESCHEDULE = "reschedule"
    UNHEALTHY = "unhealthy"
    MANUAL_HEALTH = "manual_health"
    HEALTH = "health"
    SCHEDULER = "scheduler"


class GroupProgress(NamedTuple):
    """What one group of a deployment waits for, and the allocations concerned, in any order."""

    task_group: str
    waits: DeploymentWaits
    allocation_ids: tuple[str, ...]


def view_deployment(state: State, deployment: Deployment) -> tuple[GroupProgress, ...]:
    """Return the progress of each group, nothing if the deployment has ended.

    A group without rolling updates is listed only while it waits for room, which holds the
    deployment up as well.
    """
    if not deployment.is_active:
        return ()
    job = state.jobs[deployment.job_key]
    counts = ProgressCounts(state, deployment).available
    without_room = groups_without_room(state, job.key)
    found: list[GroupProgress] = []
    for group in job.task_groups:
        name = group.name
        progress = deployment.task_groups.get(name)
        # A full node holds up a system job only once the other nodes are done.
        lacks_room = name in without_room and not job.type.is_daemon
        if progress is None and not lacks_room:
            continue
        awaited: list[str] = []
        if deployment.status == DEPLOYMENT_PAUSED:
            waits = DeploymentWaits.RESUME
        elif (
            progress and progress.is_canarying and counts[name] >= progress.needed_count
        ):
            waits = DeploymentWaits.PROMOTION
        elif progress is None or lacks_room:
            waits = DeploymentWaits.ROOM
        elif counts[name] >= progress.needed_count:
            waits = DeploymentWaits.NOTHING
        else:
            waits, awaited = _awaited(state, deployment, group)
            if job.type.is_daemon and waits is DeploymentWaits.RESCHEDULE:
                waits = DeploymentWaits.UNHEALTHY  # a system job is not rescheduled
            if not awaited and (awaited := _replaced_later(state, job, group)):
                waits = DeploymentWaits.RESCHEDULE
            elif not awaited and name in without_room:
                waits = DeploymentWaits.ROOM
        found.append(GroupProgress(name, waits, tuple(awaited)))
    return tuple(found)


def _replaced_later(state: State, job: Job, group: TaskGroup) -> list[str]:
    """Return the group's complete and lost allocations that wait for a follow-up."""
    if not any(one.is_waiting_follow_up for one in state.open_evaluations_of(job.key)):
        return []
    newest = {
        (one.name, is_canary(one)): one
        for one in in_order(state.allocations_of(job.key))
        if one.task_group == group.name and not one.has_given_way
    }
    ended = [
        one
        for one in newest.values()
        if one.client_status in (COMPLETE, LOST) and not one.next_allocation
    ]
    wanted = [one.id for one in ended if one.is_instance_wanted]
    # An allocation that was lost while an update stopped it delays its replacement too.
    return wanted or [one.id for one in ended if one.client_status == LOST]


def _awaited(
    state: State, deployment: Deployment, group: TaskGroup
) -> tuple[DeploymentWaits, list[str]]:
    """Return the gravest reason why the group's needed allocations do not serve, and their ids."""
    is_canarying = deployment.task_groups[group.name].is_canarying
    is_manual = group.update is not None and group.update.health_check == "manual"

    def is_needed(one: Allocation) -> bool:
        return (
            one.version_key == deployment.version_key and is_canary(one) == is_canarying
        )

    def is_down(one: Allocation) -> bool:
        is_open = one.client_status == FAILED or not one.is_client_terminal
        is_away = one.is_unknown or node_kind(state.node(one.node_key)) is NodeKind.GONE
        is_away |= state.is_suspected(one.node_key)
        return (
            one.task_group == group.name
            and is_open
            and not (one.is_server_terminal or one.next_allocation)
            # An old allocation cannot be updated until its node is back.
            and (is_needed(one) or is_away)
            and not (one.job_type.is_daemon and (is_away or not one.deployment_id))
            and (is_failed_or_judged_unhealthy(one) or not is_available(state, one))
        )

    down = [one for one in state.buckets_of(deployment.job_key) if is_down(one.sample)]
    reasons = {
        DeploymentWaits.RESCHEDULE: [one for one in down if one.sample.is_terminal],
        DeploymentWaits.UNHEALTHY: [
            one for one in down if is_failed_or_judged_unhealthy(one.sample)
        ],
        DeploymentWaits.MANUAL_HEALTH: [
            one for one in down if is_manual and first_verdict(one.sample) is None
        ],
        DeploymentWaits.HEALTH: down,
    }
    for reason, buckets in reasons.items():
        if buckets:
            return reason, list(chain.from_iterable(one.members for one in buckets))
    return DeploymentWaits.SCHEDULER, []


def awaited_in_order(state: State, progress: GroupProgress) -> Steps[list[Allocation]]:
    """Return the allocations that a group waits for, the oldest first.

    The state may change between steps.
    """
    found = yield from mapped(state.allocations.get, progress.allocation_ids)
    return (yield from ordered([one for one in found if one is not None], BY_CREATION))
