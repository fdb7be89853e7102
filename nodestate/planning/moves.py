"""Tells whether the work that was told to leave a node serves again, and if not, why.

An instance is followed by its name, not by links between allocations: a replacement may be replaced
in turn, and the allocations in between may be garbage collected. `garbage` keeps the original
allocation for as long as its node has a hold.
"""

from enum import StrEnum
from typing import NamedTuple

from nodestate.fsm.availability import (
    first_verdict,
    is_canary,
    is_serving,
    unavailable_count,
)
from nodestate.fsm.buckets import NodeKind, node_kind
from nodestate.fsm.handovers import is_relieved
from nodestate.fsm.state import State
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    NOT_WORKING,
    PENDING,
    RUNNING,
    Allocation,
    Health,
    StopReason,
    failure_text,
    has_attempts_left,
    present_health,
)
from nodestate.model.evaluation import EVAL_PENDING
from nodestate.model.job import DEFAULT_UPDATE, Job, JobKey, JobType, TaskGroup
from nodestate.model.node import ELIGIBLE, NodeKey
from nodestate.model.steps import Steps, filtered, mapped
from nodestate.planning.headroom import groups_without_room
from nodestate.planning.receivers import NodeDisks, Way
from nodestate.planning.reconciled import BY_CREATION, in_order, supersedes


class Lack(StrEnum):
    """Why an instance does not serve; with `GIVEN_UP`, it has failed and is not rescheduled."""

    SCHEDULER = "scheduler"
    ROOM = "room"
    START = "start"
    HEALTH = "health"
    UNHEALTHY = "unhealthy"
    FAILED = "failed"
    GIVEN_UP = "given_up"
    # Only a disk lacks these; see `disk_lacks`.
    STOP = "stop"
    RECEIVER = "receiver"
    NODE = "node"
    EMPTY = "empty"


class Missing(NamedTuple):
    """An instance that was told to leave a node, and does not serve anywhere else yet.

    `moved` is its allocation on that node, and `newest` its newest allocation, if that shows why.
    """

    moved: Allocation
    lack: Lack
    newest: Allocation | None = None


def missing_work(state: State, key: NodeKey, now_ns: int) -> Steps[list[Missing]]:
    """Return the wanted instances that were moved off a node, and do not serve anywhere.

    A system job counts only once the node is eligible again. The state may change between steps.
    """
    by_group: dict[tuple[JobKey, str], dict[str, Allocation]] = {}
    for one in in_order(state.allocations_on(key)):
        if one.is_migrating:
            by_group.setdefault((one.job_key, one.task_group), {})[one.name] = one
    missing: list[Missing] = []
    for (job_key, group_name), moved in by_group.items():
        yield
        job = state.job(job_key)
        group = None if job is None or job.stop else job.group(group_name)
        if job is None or group is None:
            continue
        instances = yield from _instances(state, key, job, group, moved)
        judge = _Judge(state, job, group, now_ns)
        for name, allocations in instances.items():
            if (found := judge.missing(moved[name], allocations)) is not None:
                missing.append(found)
    return missing


def awaited_copies(
    state: State,
    job: Job | None,
    group: TaskGroup | None,
    found: list[Allocation],
    now_ns: int,
) -> tuple[Missing, ...]:
    """Return why the replacements of the outgoing allocations in `found` do not serve yet.

    An outgoing allocation keeps running on a draining node until its replacement is healthy.
    """
    outgoing = [one for one in found if one.is_outgoing and not is_relieved(state, one)]
    if job is None or group is None or not outgoing:
        return ()
    judge, stored = _Judge(state, job, group, now_ns), state.allocations
    lacks = (judge.lack(one, stored.get(one.next_allocation, one)) for one in outgoing)
    return tuple(filter(None, lacks))


def disk_lacks(state: State, disks: NodeDisks, now_ns: int) -> tuple[Missing, ...]:
    """Return what each `migrate` disk of a node lacks to be in use on another node.

    That is a `NODE` that meets its constraints, an eligible `RECEIVER`, the `STOP` of its holder,
    or whatever keeps its replacement from starting. With `EMPTY`, the replacement has started
    without the disk.
    """
    lacks = []
    for disk, way in disks.ways:
        holder, heir = disk
        job = state.job(holder.job_key)
        group = job.group(holder.task_group) if job else None
        if job is None or group is None:
            continue
        if way is Way.NONE:
            missing = Missing(holder, Lack.NODE)
        elif way is Way.MISSED:
            missing = Missing(holder, Lack.EMPTY, heir)
        elif way is Way.GIVEN_UP:
            missing = Missing(holder, Lack.GIVEN_UP, heir)
        elif way is Way.BLOCKED:
            missing = Missing(holder, Lack.RECEIVER)
        elif way is Way.FULL:
            missing = Missing(holder, Lack.ROOM)
        elif disk.is_being_copied:
            missing = Missing(holder, Lack.START, heir)
        elif not heir.is_terminal:
            missing = Missing(holder, Lack.STOP)
        else:
            found = _Judge(state, job, group, now_ns).lack(holder, heir)
            missing = found or Missing(holder, Lack.SCHEDULER)
        lacks.append(missing)
    return tuple(lacks)


def _instances(
    state: State, key: NodeKey, job: Job, group: TaskGroup, moved: dict[str, Allocation]
) -> Steps[dict[str, list[Allocation]]]:
    """Return the allocations of each moved instance that may be missing, by name."""
    ids = state.allocations_by_job.group(job.key)
    if job.type.runs_on_every_node:
        node = state.node(key)
        is_open = node is not None and node.scheduling_eligibility == ELIGIBLE
        if not (is_open and job.type.is_daemon):
            return {}
        ids = state.allocations_by_node.group(key)
    elif job.type is JobType.SERVICE and not unavailable_count(
        state, group, state.headcount(job.key), is_serving
    ):
        return {}
    instances: dict[str, list[Allocation]] = {
        name: [one]
        for name, one in moved.items()
        if one.job_create_index == job.create_index
    }
    found = yield from mapped(state.allocations.get, list(ids))
    for one in (yield from filtered(lambda one: one and one.name in instances, found)):
        assert one is not None
        first = moved[one.name]
        # A canary has the name of the instance that it is to supersede.
        if one.job_key == job.key and (is_canary(first) or not is_canary(one)):
            instances[one.name].append(one)
    return instances


class _Judge:
    """Finds out why the moved instances of one group do not serve."""

    def __init__(self, state: State, job: Job, group: TaskGroup, now_ns: int) -> None:
        self._state = state
        self._job = job
        self._group = group
        self._now_ns = now_ns
        self._lacks_room = group.name in groups_without_room(state, job.key)
        self._is_planned = not any(
            one.status == EVAL_PENDING for one in state.open_evaluations_of(job.key)
        )

    def missing(
        self, moved: Allocation, allocations: list[Allocation]
    ) -> Missing | None:
        newest = max(allocations, key=lambda x: (not x.has_given_way, BY_CREATION(x)))
        newest = next((one for one in allocations if supersedes(one, newest)), newest)
        if newest.was_stopped_for(StopReason.NOT_NEEDED):
            return None
        if any(map(self._serves, allocations)):
            return None
        return self.lack(moved, newest)

    def lack(self, moved: Allocation, newest: Allocation) -> Missing | None:
        if newest.client_status == FAILED and not newest.is_migrating:
            policy = self._group.reschedule_policy
            is_last = not has_attempts_left(policy, newest, self._now_ns)
            return Missing(moved, Lack.GIVEN_UP if is_last else Lack.FAILED, newest)
        if newest.is_terminal or newest.is_migrating:
            if self._lacks_room:
                return Missing(moved, Lack.ROOM)
            # Only a service is sure to be replaced: a system job may no longer fit the node.
            is_over = self._is_planned and self._job.type is not JobType.SERVICE
            return None if is_over else Missing(moved, Lack.SCHEDULER)
        if present_health(newest) in NOT_WORKING:
            return Missing(moved, Lack.UNHEALTHY, newest)
        is_pending = newest.client_status == PENDING
        return Missing(moved, Lack.START if is_pending else Lack.HEALTH, newest)

    def _serves(self, one: Allocation) -> bool:
        state = self._state
        if is_serving(state, one):
            return True
        if one.is_outgoing and present_health(one) is Health.HEALTHY:
            return True
        if one.is_migrating or one.is_server_terminal:
            return False
        if one.client_status != RUNNING:
            return one.client_status == COMPLETE and one.job_type.runs_to_completion
        if one.job_type.runs_to_completion:
            return True
        unchanged_ns = self._now_ns - state.in_present(one.modify_time, self._now_ns)
        if one.job_type.is_daemon and first_verdict(one) is None:
            # Only deployments judge a system job's health, so there may never be a verdict. Running
            # is not enough: an allocation that is about to crash also runs at first.
            update = self._group.update or DEFAULT_UPDATE
            is_restarting = bool(failure_text(one.task_states))
            return unchanged_ns >= update.min_healthy_time and not is_restarting
        # A third-party agent may never report health, and a move that waited for a verdict would
        # never end. So, as in a deployment, an allocation on such a node serves once it has run for
        # `min_healthy_time`. But if any allocation on the node has reported health, the agent does
        # give verdicts, and the move waits for this allocation's.
        migrate = self._group.migrate
        return (
            first_verdict(one) is None
            and node_kind(state.node(one.node_key)) is NodeKind.THIRD_PARTY_AGENT
            and unchanged_ns >= (migrate.min_healthy_time if migrate else 0)
            and not any(
                each.has_reported_health for each in state.allocations_on(one.node_key)
            )
        )
