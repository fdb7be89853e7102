"""Finds out which nodes could receive a `migrate` disk, and so what a drain must do about it."""

from collections.abc import Callable, Hashable, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from nodestate.fsm.shutdowns import stays
from nodestate.fsm.state import State
from nodestate.jobspec.agent_support import needs_consul
from nodestate.jobspec.constraints import asks_distinct_hosts
from nodestate.model.allocation import FAILED, Allocation, has_attempts_left
from nodestate.model.conditions import PASSING_REASONS
from nodestate.model.job import Job, TaskGroup
from nodestate.model.node import Node, NodeKey
from nodestate.model.steps import STEP_RECORDS, Steps
from nodestate.planning.disks import Disk, copy_method, disks_left_on, disks_on
from nodestate.planning.fleet import FleetCache, Survey, is_ready
from nodestate.planning.ranking import Conditions


class Way(Enum):
    """Whether a disk can leave its node. Room is not considered."""

    OPEN = auto()
    """An eligible node can receive the disk, or a replacement has been placed."""
    BLOCKED = auto()
    """Another node meets the group's constraints, but no eligible one can receive the disk."""
    NONE = auto()
    """No other node, open or not, meets the group's constraints; or the disk waits for its node
    to return from a shutdown."""
    GIVEN_UP = auto()
    """The instance has failed, and is not rescheduled, so no copy can begin."""
    MISSED = auto()
    """The replacement has started without the disk."""


class NodeDisks(NamedTuple):
    """The `migrate` disks of one node, each with its way."""

    ways: Sequence[tuple[Disk, Way]] = ()
    held_ids: frozenset[str] = frozenset()
    """The holders that a drain lets run until its deadline, because their disks cannot follow."""

    @property
    def awaited(self) -> list[Disk]:
        """Return the disks without whose copy a drain is not complete, until its deadline."""
        return [disk for disk, way in self.ways if way in (Way.OPEN, Way.BLOCKED)]


NO_DISKS: Final = NodeDisks()


class Receivers:
    """Judges the disks of nodes for one pass. `fleet` keeps its searches until a node changes.

    The state may change between steps; results are not renewed then.
    """

    def __init__(self, state: State, fleet: FleetCache) -> None:
        self._state = state
        self._fleet = fleet
        self._found: dict[Hashable, dict[Hashable, list[NodeKey]]] = {}

    def judge(self, key: NodeKey) -> Steps[NodeDisks]:
        disks = disks_on(self._state, key)
        if not disks:
            return NO_DISKS
        node = self._state.nodes[key]
        ways = []
        for disk in disks:
            way = yield from self._way(node, disk)
            ways.append((disk, way))
        blocked = (disk.holder for disk, way in ways if way is Way.BLOCKED)
        # The work of a silent node does not run on, as far as anybody knows.
        held = (one.id for one in blocked if not (one.is_terminal or node.is_silent))
        return NodeDisks(ways, frozenset(held))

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
            is_open = is_ready(node) and not node.is_unreachable
            return is_open and copy_method(node, has_acls=has_acls) is method

        if method and (yield from self._has_other(disk.holder, method, can_receive)):
            return Way.OPEN
        has_other = yield from self._has_other(disk.holder, None, lambda _: True)
        return Way.BLOCKED if has_other else Way.NONE

    def _has_other(
        self, holder: Allocation, name: Hashable, is_wanted: Callable[[Node], bool]
    ) -> Steps[bool]:
        """Say whether a wanted node other than the holder's fits; `name` stands for `is_wanted`."""
        state = self._state
        job = state.job(holder.job_key)
        group = job.group(holder.task_group) if job else None
        if job is None or group is None:
            return False
        fleet = self._fleet
        has_consul = needs_consul(job, group) and (
            yield from fleet.has_consul(state, job)
        )
        conditions = Conditions(
            job, group, requires_consul=has_consul, is_early=state.is_early(job)
        )
        survey = fleet.survey(job, conditions)
        if _is_apart(job, group):  # the answer depends on allocations too
            found = self._found.setdefault((job.key, group.name), {})
        else:
            found = survey.samples(state)
        question = name, fleet.has_acls(state)
        if question not in found:
            found[question] = yield from self._two_fitting(
                survey, job, group, is_wanted
            )
        return any(key != holder.node_key for key in found[question])

    def _two_fitting(
        self,
        survey: Survey,
        job: Job,
        group: TaskGroup,
        is_wanted: Callable[[Node], bool],
    ) -> Steps[list[NodeKey]]:
        """Return up to two wanted nodes that meet the constraints: one is not any holder's own."""
        keys: list[NodeKey] = []
        for count, (key, node) in enumerate(
            self._state.ordinary_nodes.copy().items(), 1
        ):
            if count % STEP_RECORDS == 0:
                yield
            if not (job.is_for(node) and is_wanted(node)):
                continue
            fits = (yield from survey.check(key, node)).refusal in (
                None,
                *PASSING_REASONS,
            )
            if fits and not _is_taken(self._state, key, job, group):
                keys.append(key)
                if len(keys) == 2:
                    break
        return keys


def _is_apart(job: Job, group: TaskGroup) -> bool:
    return asks_distinct_hosts(job.constraints) or asks_distinct_hosts(
        group.constraints
    )


def _is_given_up(state: State, heir: Allocation) -> bool:
    if heir.client_status != FAILED or heir.is_server_terminal:
        return False
    job = state.job(heir.job_key)
    group = job.group(heir.task_group) if job else None
    policy = group.reschedule_policy if group else None
    return not has_attempts_left(policy, heir, heir.modify_time)


def _is_taken(state: State, key: NodeKey, job: Job, group: TaskGroup) -> bool:
    """Say whether `distinct_hosts` keeps the group off a node.

    `distinct_property` is not looked at, and so counts as a lack of room.
    """
    if not _is_apart(job, group):
        return False
    is_alone_in_job = asks_distinct_hosts(job.constraints)
    return any(
        one.job_key == job.key and (is_alone_in_job or one.task_group == group.name)
        for one in state.allocations_on(key)
        if not one.is_terminal
    )
