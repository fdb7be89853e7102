"""Finds out which nodes could receive a `migrate` disk, and so what a drain must do about it."""

from collections.abc import Callable, Hashable, Mapping, Sequence
from enum import Enum, auto
from functools import partial
from typing import Final, NamedTuple

from nodestate.fsm.availability import is_canary
from nodestate.fsm.drains import is_unmarked
from nodestate.fsm.shutdowns import stays
from nodestate.fsm.state import State
from nodestate.jobspec.agent_support import needs_consul
from nodestate.model.allocation import (
    FAILED,
    Allocation,
    AllocMetric,
    has_attempts_left,
)
from nodestate.model.conditions import PASSING_REASONS
from nodestate.model.deployment import DEPLOYMENT_FAILED, DEPLOYMENT_PAUSED
from nodestate.model.job import Job
from nodestate.model.node import Node, NodeKey
from nodestate.model.steps import STEP_RECORDS, Steps
from nodestate.planning.disks import Disk, copy_method, disks_left_on, disks_on
from nodestate.planning.fleet import FleetCache, Survey, is_open, is_ready
from nodestate.planning.headroom import (
    count_by_node,
    groups_without_room,
    holders_without_room,
    job_to_place,
)
from nodestate.planning.occupancy import Occupancy
from nodestate.planning.ranking import Conditions, Distinct


class Way(Enum):
    """Whether a disk can leave its node."""

    OPEN = auto()
    """An eligible node can receive the disk, or a replacement has been placed."""
    FULL = auto()
    """The holder runs on a draining node, and its replacement would find no room or no port."""
    BLOCKED = auto()
    """Another node meets the group's constraints, but no eligible one can receive the disk."""
    NONE = auto()
    """No other node, open or not, meets the group's constraints; or the disk waits for its node
    to return from a shutdown."""
    GIVEN_UP = auto()
    """The instance has failed, and is not rescheduled, so no copy can begin."""
    MISSED = auto()
    """The replacement has started without the disk."""


_HELD: Final = (Way.FULL, Way.BLOCKED)
_AWAITED: Final = (Way.OPEN, *_HELD)


class NodeDisks(NamedTuple):
    """The `migrate` disks of one node, each with its way."""

    ways: Sequence[tuple[Disk, Way]] = ()
    held_ids: frozenset[str] = frozenset()
    """The holders that a drain lets run until its deadline, because their disks cannot follow."""
    without_room: Mapping[str, AllocMetric] = frozendict()
    """By id, why each unmarked one of these holders finds no room, if that is all it lacks."""
    overdue_ids: tuple[str, ...] = ()
    """The failed heirs that a drain has replaced at once."""

    @property
    def awaited(self) -> list[Disk]:
        """Return the disks without whose copy a drain is not complete, until its deadline."""
        return [disk for disk, way in self.ways if way in _AWAITED]


NO_DISKS: Final = NodeDisks()


class Receivers:
    """Judges the disks of nodes for one pass. `fleet` keeps its searches until a node changes.

    The state may change between steps; results are not renewed then.
    """

    def __init__(self, state: State, fleet: FleetCache) -> None:
        self._state = state
        self._fleet = fleet
        self._found: dict[Hashable, dict[Hashable, list[NodeKey]]] = {}
        self._places: dict[Hashable, Occupancy] = {}
        self._without_room: dict[str, AllocMetric] | None = None

    def judge(self, key: NodeKey) -> Steps[NodeDisks]:
        disks = disks_on(self._state, key)
        if not disks:
            return NO_DISKS
        node = self._state.nodes[key]
        ways = []
        for disk in disks:
            way = yield from self._way(node, disk)
            ways.append((disk, way))
        if node.is_silent:
            # Its work does not run on, as far as anybody knows, and its disks cannot be read.
            return NodeDisks(ways)
        held = (disk.holder for disk, way in ways if way in _HELD)
        full_ids = (disk.holder.id for disk, way in ways if way is Way.FULL)
        failures = self._without_room or {}
        return NodeDisks(
            ways,
            held_ids=frozenset(one.id for one in held if not one.is_terminal),
            without_room={id_: failures[id_] for id_ in full_ids if id_ in failures},
            overdue_ids=tuple(
                disk.heir.id
                for disk, way in ways
                if way in _AWAITED and _is_overdue(self._state, disk)
            ),
        )

    def judge_all(self, key: NodeKey) -> Steps[NodeDisks]:
        """Like `judge`, with the disks that are no longer awaited although nobody has copied them."""
        disks = yield from self.judge(key)
        has_acls = self._fleet.has_acls(self._state)
        left = disks_left_on(self._state, key, has_acls=has_acls)
        return disks._replace(ways=[*disks.ways, *((one, Way.MISSED) for one in left)])

    def _way(self, source: Node, disk: Disk) -> Steps[Way]:
        heir = disk.heir
        is_here = heir.node_key == disk.holder.node_key and not heir.is_server_terminal
        if is_here and stays(self._state, heir):
            return Way.NONE
        if disk.is_being_copied:
            return Way.OPEN
        if _is_given_up(self._state, heir):
            return Way.GIVEN_UP
        has_acls = self._fleet.has_acls(self._state)
        method = copy_method(source, has_acls=has_acls)

        def can_receive(node: Node) -> bool:
            is_usable = is_ready(node) and not node.is_unreachable
            return is_usable and copy_method(node, has_acls=has_acls) is method

        if not (method and (yield from self._has_other(disk, method, can_receive))):
            has_other = yield from self._has_other(disk, None, lambda _: True)
            return Way.BLOCKED if has_other else Way.NONE
        if not source.is_draining or source.is_silent:
            return Way.OPEN
        if heir.needs_room:
            # The scheduler's own search has taken the place of the trial.
            if heir.task_group in groups_without_room(self._state, heir.job_key):
                return Way.FULL
        elif is_unmarked(heir):
            if self._without_room is None:
                self._without_room = yield from holders_without_room(
                    self._state, self._fleet
                )
            if heir.id in self._without_room:
                return Way.FULL
        return Way.OPEN

    def _has_other(
        self, disk: Disk, name: Hashable, is_wanted: Callable[[Node], bool]
    ) -> Steps[bool]:
        """Say whether a wanted node other than the holder's fits; `name` stands for `is_wanted`."""
        state, fleet, (holder, heir) = self._state, self._fleet, disk
        job = job_to_place(state, heir)
        group = job.group(holder.task_group) if job else None
        if job is None or group is None:
            return False
        has_consul = needs_consul(job, group) and (
            yield from fleet.has_consul(state, job)
        )
        conditions = Conditions(
            job, group, requires_consul=has_consul, is_early=state.is_early(job)
        )
        survey, distinct = fleet.survey(job, conditions), Distinct(job, group)
        question: Hashable = name, fleet.has_acls(state)
        if not distinct.is_asked:
            found = survey.samples(state)
            if question not in found:
                found[question] = yield from self._two_fitting(
                    survey, job, lambda _, node: is_wanted(node)
                )
            return any(key != holder.node_key for key in found[question])
        # The answer depends on the job's other allocations, but not on the instance's own.
        # Under `distinct_hosts` alone, a holder frees only its own node, which is no answer.
        matters = distinct.tallied or heir.node_key != holder.node_key
        own = 1 if matters and _takes_place(state, heir) else 0
        if own:
            question = question, heir.node_key
        found = self._found.setdefault((job.key, job.version, group.name), {})
        if question not in found:
            places = yield from self._places_of(job, distinct)
            places.count(heir.node_key, group.name, -own)
            found[question] = yield from self._two_fitting(
                survey,
                job,
                lambda key, x: is_wanted(x) and not distinct.refusal(places, key, x),
            )
            places.count(heir.node_key, group.name, own)
        return any(key != holder.node_key for key in found[question])

    def _places_of(self, job: Job, distinct: Distinct) -> Steps[Occupancy]:
        """Return where the job's instances are, for its `distinct` constraints."""
        state, name = self._state, (job.key, distinct.tallied)
        if name not in self._places:
            counts = yield from count_by_node(
                state, job.key, partial(_takes_place, state)
            )
            places = Occupancy(state, counts)
            for target, group_name in distinct.tallied:
                values = yield from self._fleet.values(state, target)
                yield from places.start_tally(target, group_name, values)
            self._places[name] = places
        return self._places[name]

    def _two_fitting(
        self,
        survey: Survey,
        job: Job,
        is_wanted: Callable[[NodeKey, Node], bool],
    ) -> Steps[list[NodeKey]]:
        """Return up to two wanted nodes that meet the constraints: one is not any holder's own."""
        keys: list[NodeKey] = []
        for count, (key, node) in enumerate(
            self._state.ordinary_nodes.copy().items(), 1
        ):
            if count % STEP_RECORDS == 0:
                yield
            if not (job.is_for(node) and is_wanted(key, node)):
                continue
            if (yield from survey.check(key, node)).refusal in (None, *PASSING_REASONS):
                keys.append(key)
                if len(keys) == 2:
                    break
        return keys


def _takes_place(state: State, one: Allocation) -> bool:
    """Say whether the allocation keeps other instances away, under a `distinct` constraint.

    One that a drain has stopped does so until it is replaced, or its node is eligible again.
    Otherwise two drains would stop their instances, and then each wait for the other's node.
    """
    if not one.is_terminal:
        return True
    node, job = state.node(one.node_key), state.job(one.job_key)
    group = job.group(one.task_group) if job else None
    if node is None or group is None or is_open(node):
        return False
    return one.is_migrating and one.is_unreplaced and one.index < group.count


def _has_failed(heir: Allocation) -> bool:
    return heir.client_status == FAILED and not heir.is_server_terminal


def _is_given_up(state: State, heir: Allocation) -> bool:
    if not _has_failed(heir):
        return False
    job = state.job(heir.job_key)
    group = job.group(heir.task_group) if job else None
    policy = group.reschedule_policy if group else None
    return is_canary(heir) or not has_attempts_left(policy, heir, heir.modify_time)


def _is_overdue(state: State, disk: Disk) -> bool:
    """Say whether a drain has the failed heir replaced now, instead of waiting for its reschedule.

    After a failed copy, the reschedule delay keeps the copies from following each other without a
    pause. But a deployment that has failed, or is paused, would reschedule nothing.
    """
    heir = disk.heir
    if not _has_failed(heir) or heir.desired_transition.force_reschedule:
        return False
    deployment = state.deployments.get(heir.deployment_id)
    status = deployment.status if deployment else ""
    return heir is disk.holder or status in (DEPLOYMENT_FAILED, DEPLOYMENT_PAUSED)
