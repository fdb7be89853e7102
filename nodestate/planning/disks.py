"""Follows a disk with `migrate = true` from the allocation that has it to the one that gets it.

The disk's *holder* is the latest allocation of an instance that has run. Its successors, as one
that was drained again or has failed during its copy, have nothing newer. The last of them is the
disk's *heir*; without a successor, the holder is its own heir.
"""

from collections.abc import Iterator
from enum import Enum, auto
from typing import NamedTuple

from nodestate.fsm.availability import is_canary
from nodestate.fsm.disconnects import has_ended_early
from nodestate.fsm.ends import have_tasks_succeeded, is_work_over
from nodestate.fsm.state import State
from nodestate.jobspec.agent_support import is_nomad_agent
from nodestate.jobspec.features import DISK_MIGRATION, features_of
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    STARTS_EMPTY,
    Allocation,
    has_attempts_left,
)
from nodestate.model.job import POSTSTOP, Job, TaskGroup
from nodestate.model.node import Node, NodeKey


class CopyMethod(Enum):
    """How an agent copies disks. A disk is copied only between agents with the same method."""

    OWN = auto()
    NOMADS = auto()


def copy_method(node: Node, *, has_acls: bool) -> CopyMethod | None:
    """Return how the node's agent copies disks; `None` if it cannot.

    With ACLs, Nomad's agent wants a token that is made from a node's secret, of which the servers
    keep only a digest.
    """
    if DISK_MIGRATION in features_of(node.attributes):
        return CopyMethod.OWN
    return CopyMethod.NOMADS if is_nomad_agent(node) and not has_acls else None


def is_copied(source: Node, target: Node, *, has_acls: bool) -> bool:
    """Say whether a disk can be copied from one node to another."""
    method = copy_method(source, has_acls=has_acls)
    return method is not None and method is copy_method(target, has_acls=has_acls)


# From an heir back to the holder


def awaited_tasks(state: State, allocation: Allocation) -> list[str]:
    """Return the names of the allocation's tasks if it may still copy a disk, or else none."""
    if allocation.is_terminal or has_run(allocation):
        return []
    group = _migrating_group(state.job_of(allocation), allocation)
    return [one.name for one in group.tasks] if group else []


def disk_holders(state: State, allocation: Allocation) -> list[Allocation]:
    """Return the predecessors that may have the disk, the latest first; none if it is unknown.

    The last of them has run. The others are on the same node, and may have taken the disk over.
    """
    previous = state.allocations.get(allocation.previous_allocation)
    line = list(_back_to_holder(state, previous))
    if not (line and has_run(line[-1])):
        return []
    return [one for one in line if one.node_key == line[-1].node_key]


def holder_of(state: State, heir: Allocation) -> Allocation | None:
    """Return the allocation whose disk the replacement of `heir` gets, if one has run."""
    return next(filter(has_run, _back_to_holder(state, heir)), None)


def _back_to_holder(state: State, one: Allocation | None) -> Iterator[Allocation]:
    # The bound only guards against a loop in imported links.
    for _ in range(len(state.allocations)):
        if one is None:
            return
        yield one
        if has_run(one):
            return
        one = state.allocations.get(one.previous_allocation)


# From a holder on to the heir


class Disk(NamedTuple):
    """A disk with the latest data of an instance that its job still wants."""

    holder: Allocation
    heir: Allocation

    @property
    def is_being_copied(self) -> bool:
        """Say whether a replacement has been placed, and has yet to start."""
        return self.heir is not self.holder and not self.heir.is_terminal


def disks_on(state: State, key: NodeKey) -> list[Disk]:
    """Return the `migrate` disks whose data would be lost with the node, also those in use.

    A node without a real agent has no data.
    """
    node = state.node(key)
    if node is None or not state.allocations_by_node.count(key):
        return []
    if not node.has_real_agent:
        return []
    heirs = Heirs(state)
    found = ((one, heirs.of(one)) for one in state.allocations_on(key))
    return [Disk(one, heir) for one, heir in found if heir and has_run(one)]


def disks_left_on(state: State, key: NodeKey, *, has_acls: bool) -> list[Disk]:
    """Return the node's `migrate` disks without which a replacement has started elsewhere.

    Nomad's agent does not say if its copy has failed, and a task's events say so only for a while.
    """
    node = state.node(key)
    if node is None or not node.has_real_agent:
        return []
    left = []
    for holder in state.allocations_on(key):
        if not (holder.next_allocation and has_run(holder) and holder.is_terminal):
            continue
        heir = _first_to_run_after(state, holder)
        target = state.node(heir.node_key) if heir else None
        if heir is None or target is None or target is node:
            continue
        job = state.job(heir.job_key)
        if job is None or job.stop or not _migrating_group(state.job_of(heir), heir):
            continue
        events = (
            x for task in (heir.task_states or {}).values() for x in task.events or ()
        )
        is_empty = any(x.display_message.startswith(STARTS_EMPTY) for x in events)
        if is_empty or not is_copied(node, target, has_acls=has_acls):
            left.append(Disk(holder, heir))
    return left


def _first_to_run_after(state: State, one: Allocation) -> Allocation | None:
    for _ in range(len(state.allocations)):
        successor = state.allocations.get(one.next_allocation)
        if successor is None or has_run(successor):
            return successor
        one = successor
    return None


class Heirs:
    """Finds the heirs of disks, and walks each line of successors only once.

    A line grows for as long as copies fail. Results are not renewed if the state changes.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._found: dict[str, Allocation | None] = {}

    def of(self, allocation: Allocation) -> Allocation | None:
        """Return the heir that needs this record to find its disk, if the instance is wanted."""
        state = self._state
        line: dict[str, None] = {}
        last = allocation
        while last.id not in self._found:
            line[last.id] = None
            successor = state.allocations.get(last.next_allocation)
            # A live allocation with a successor has returned from a disconnect, or starts first.
            if not (last.is_terminal and last.next_allocation):
                self._found[last.id] = last if _wants_disk(state, last) else None
            elif successor is None or has_run(successor) or successor.id in line:
                self._found[last.id] = None
            else:
                last = successor
        heir = self._found[last.id]
        self._found.update(dict.fromkeys(line, heir))
        return heir


def _wants_disk(state: State, heir: Allocation) -> bool:
    """Say whether the heir, or a replacement that is yet to come, goes on with a `migrate` disk."""
    job = state.job(heir.job_key)
    if job is None or job.stop or job.create_index != heir.job_create_index:
        return False
    if job.type.runs_on_every_node:
        return False
    if not heir.is_terminal and not has_run(heir):
        return bool(awaited_tasks(state, heir))
    group = _migrating_group(job, heir)
    if group is None:
        return False
    if not heir.is_terminal:
        return True
    if not heir.is_instance_wanted or heir.has_given_way:
        return False
    if job.type.runs_to_completion and not _runs_again(state, job, group, heir):
        return False
    # A scale-down leaves no trace on an allocation that was stopped before.
    return _instance_count(state, job, group) < group.count


def _runs_again(state: State, job: Job, group: TaskGroup, ended: Allocation) -> bool:
    """Say whether batch work that has ended gets a replacement that takes its disk over."""
    policy = group.reschedule_policy
    if ended.is_server_terminal:
        may_retry = policy is None or policy.unlimited or policy.attempts > 0
        is_given_up = ended.is_migrating and not may_retry
        is_done = have_tasks_succeeded(state, ended)
        return not (is_given_up or is_done or is_work_over(state, ended))
    if ended.job_version < job.version:
        return False
    if ended.client_status == FAILED:
        return has_attempts_left(policy, ended, ended.modify_time)
    return has_ended_early(ended, job)


def _instance_count(state: State, job: Job, group: TaskGroup) -> int:
    """Count the group's instances that need no replacement: live ones, and finished batch work."""

    def counts(one: Allocation) -> bool:
        if one.task_group != group.name or one.job_create_index != job.create_index:
            return False
        if one.is_server_terminal or one.next_allocation or is_canary(one):
            return False
        if one.client_status == COMPLETE:
            return job.type.runs_to_completion and one.job_version == job.version
        return not one.is_client_terminal

    return sum(count for one, count in state.headcount(job.key) if counts(one))


def _migrating_group(job: Job | None, allocation: Allocation) -> TaskGroup | None:
    group = job.group(allocation.task_group) if job else None
    return group if group and group.ephemeral_disk.migrate else None


def has_run(allocation: Allocation) -> bool:
    """Say whether a task has started on the allocation's disk.

    A poststop task does not count: some agents run it even if the disk has not arrived.
    """
    lifecycles = allocation.allocated_resources.task_lifecycles or {}
    return any(
        task.started_at.ns > 0
        and not ((own := lifecycles.get(name)) and own.hook == POSTSTOP)
        for name, task in (allocation.task_states or {}).items()
    )
