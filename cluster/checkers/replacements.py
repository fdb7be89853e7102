"""Checks that an allocation which ends while its job still wants it is replaced.

The checks share no code with the scheduler. A gap is an instance whose last allocation has ended
without a replacement. The state machine writes the reason for a gap, such as an evaluation, in the
same log entry that opens the gap. So the promise holds after every entry, and a later evaluation
that happens to fill the gap cannot hide a violation.
"""

from collections.abc import Collection, Iterable, Iterator
from operator import attrgetter
from typing import Final

from nodestate.fsm.shutdowns import stays
from nodestate.fsm.state import State
from nodestate.model.allocation import COMPLETE, FAILED, LOST, Allocation, StopReason
from nodestate.model.deployment import (
    DEPLOYMENT_FAILED,
    DEPLOYMENT_PAUSED,
    DEPLOYMENT_RUNNING,
)
from nodestate.model.event import AllocationPlaced, Event, StateRestored
from nodestate.model.job import Job, JobKey, JobType, TaskGroup
from nodestate.model.node import ELIGIBLE, Node, NodeStatus

REPLACED: Final = "wanted work that has ended is replaced, or its job says why not"


def unexplained_gaps(state: State, events: Iterable[Event]) -> Iterator[str]:
    """Yield the ended allocations that nothing will replace, in the jobs that `events` concern."""
    keys: dict[JobKey, None] = {}
    for event in events:
        if isinstance(event, StateRestored):
            keys |= dict.fromkeys(state.jobs)
        for name in ("allocation", "evaluation", "deployment"):
            if record := getattr(event, name, None):
                keys[record.job_key] = None
    for key in keys:
        job = state.job(key)
        if job is None or job.stop:
            continue
        if not all(one.is_terminal for one in state.evaluations_of(key)):
            continue  # an evaluation is pending, waits for its time, or is blocked for lack of room
        for group in job.task_groups:
            ended, missing_count = _unreplaced(state, job, group)
            gaps = [one for one in ended if not _has_reason(state, job, group, one)]
            # After a scale-down, an allocation with a higher index may fill an empty slot.
            for one in gaps[: max(0, missing_count - (len(ended) - len(gaps)))]:
                where = f"{one.name} on {one.node_name}"
                yield f"{where} is {one.client_status}, and nothing will replace it"


def _unreplaced(
    state: State, job: Job, group: TaskGroup
) -> tuple[list[Allocation], int]:
    """Return a group's ended allocations that lack a replacement, and how many the group lacks.

    A slot is an index, or a node for a job that runs on every node. The list has the last
    allocation of each empty slot, if that allocation ended while it was wanted.
    """
    members = [
        one
        for one in state.allocations_of(job.key)
        if one.task_group == group.name
        and one.job_create_index == job.create_index
        and not (one.deployment_status and one.deployment_status.canary)
    ]
    filling = [
        one
        for one in members
        if not one.is_terminal
        or (job.type.runs_to_completion and one.client_status == COMPLETE)
        or _is_lost_but_done(state, one)
    ]
    beyond: list[Allocation] = []
    if job.type.runs_on_every_node:
        place = attrgetter("node_key")
    elif len(filling) < group.count:
        place = attrgetter("index")
        beyond = [one for one in members if one.index >= group.count and _waits(one)]
        members = [one for one in members if one.index < group.count]
    else:
        return [], 0
    members.sort(key=attrgetter("create_index", "create_time"))
    newest, filled = {place(one): one for one in members}, set(map(place, filling))
    ended = [one for one in newest.values() if place(one) not in filled and _waits(one)]
    # After a scale-down, an allocation with a higher index may have filled a slot. Then that
    # allocation is the slot's last, and is the one to check.
    for position, one in enumerate(ended):
        later = next((it for it in beyond if _took_slot(state, job, it, one)), None)
        if later is not None:
            beyond.remove(later)
            ended[position] = later
    if job.type.runs_on_every_node:
        return ended, len(ended)
    return ended, group.count - len({one.index for one in filling})


def _took_slot(state: State, job: Job, higher: Allocation, ended: Allocation) -> bool:
    """Say whether an allocation with an index beyond the count has filled the slot of `ended`.

    It was either placed after `ended` had ended, or outlived `ended` and was kept in its place when
    the count fell: then it has the job's present version, and `ended` one with the higher count.
    """
    old_job = state.job_of(ended)
    old_group = old_job.group(ended.task_group) if old_job else None
    had_both = old_group is not None and higher.index < old_group.count
    is_kept = had_both and higher.job_version == job.version
    since_index = higher.modify_index if is_kept else higher.create_index
    return since_index >= ended.modify_index


def _waits(one: Allocation) -> bool:
    """Say whether an allocation has ended while it was wanted, and has no successor."""
    return (
        one.is_client_terminal
        and (one.client_status == LOST or not one.is_server_terminal)
        and one.desired_description != StopReason.NOT_NEEDED
        and not one.next_allocation
    )


def _has_reason(state: State, job: Job, group: TaskGroup, ended: Allocation) -> bool:
    """Say whether the node, the deployment or the reschedule policy prevents a replacement."""
    has_failed = ended.client_status == FAILED
    if job.type.runs_on_every_node:
        node = state.node(ended.node_key)
        return (
            has_failed  # system jobs are not rescheduled
            or node is None
            or node.status is not NodeStatus.READY
            or node.scheduling_eligibility != ELIGIBLE
            or not job.is_for(node)
            or _has_unhealthy_driver(node, group)
        )
    if stays(state, ended):
        return True  # the allocation's data is on a node that reboots
    deployment = state.latest_deployment(job.key)
    if deployment is not None and deployment.job_version == job.version:
        if deployment.status in (DEPLOYMENT_FAILED, DEPLOYMENT_PAUSED):
            return True
        if deployment.status == DEPLOYMENT_RUNNING and has_failed:
            return True  # the deployment has yet to fail, or to allow the reschedule
    policy, tracker = group.reschedule_policy, ended.reschedule_tracker
    attempts = len(tracker.events) if tracker else 0
    is_used_up = policy is None or not (policy.unlimited or attempts < policy.attempts)
    return (has_failed and is_used_up) or _may_not_wait_for_room(state, group, ended)


def _is_lost_but_done(state: State, one: Allocation) -> bool:
    """Say whether batch work was lost after its leader, or each main task, had exited with 0."""
    job = state.job_of(one)
    group = job.group(one.task_group) if job else None
    if group is None or one.client_status != LOST or one.job_type is not JobType.BATCH:
        return False
    leaders = [task for task in group.tasks if task.leader]
    needed = leaders or [task for task in group.tasks if not task.lifecycle]
    return all(
        (task := (one.task_states or {}).get(spec.name))
        and task.state == "dead"
        and task.events
        and (task.events[-1].type, task.events[-1].exit_code) == ("Terminated", 0)
        for spec in needed
    )


def repeated_work(state: State, events: Iterable[Event]) -> Iterator[str]:
    """Yield the placements that run lost batch work again, although its tasks had succeeded.

    Work that was told to leave its node is left out: its replacement may have been planned before.
    """
    for new in (x.allocation for x in events if isinstance(x, AllocationPlaced)):
        old = state.allocations.get(new.previous_allocation)
        if old is None or old.is_migrating or old.version_key != new.version_key:
            continue
        if _is_lost_but_done(state, old):
            yield f"{new.name} is placed again, but has succeeded on {old.node_name}"


def _has_unhealthy_driver(node: Node, group: TaskGroup) -> bool:
    drivers = ((node.drivers or {}).get(task.driver) for task in group.tasks)
    return any(one is not None and not one.healthy for one in drivers)


def _may_not_wait_for_room(state: State, group: TaskGroup, ended: Allocation) -> bool:
    """Say whether this is batch work that was moved, found no room, and has no attempts at all.

    As the manual says, such work is not run again. A lack of room from before the allocation, or
    of another group, is no excuse.
    """
    policy = group.reschedule_policy
    if policy is None or policy.unlimited or policy.attempts:
        return False
    return (
        ended.job_type is JobType.BATCH
        and ended.was_stopped_for(StopReason.MIGRATING)
        and any(
            one.create_index > ended.create_index
            and group.name in (one.failed_tg_allocs or ())
            for one in state.evaluations_of(ended.job_key)
        )
    )


def shown_as_live(state: State, ended_ids: Collection[str]) -> Iterator[str]:
    """Yield the allocations that count as live, though their agents have ended them."""
    for one in state.allocations.values():
        if one.id in ended_ids and not one.is_terminal:
            yield f"{one.name} has ended on {one.node_name}, and is shown as {one.client_status}"
