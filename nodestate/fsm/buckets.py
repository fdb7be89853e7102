"""An index that groups each job's allocations into buckets, for rollouts and drains to count.

The allocations in a bucket are alike, so a rule judges one of them, the sample, for the whole
bucket. So counting what is available costs the same for a job of 50,000 allocations as for a job of
five.

Allocations are alike if they are equal in every field that `_likeness` reads, and their nodes have
the same `NodeKind` and are either all suspected or all unsuspected. A rule that is applied to a
sample must read nothing else.
"""

from collections.abc import Iterable, Mapping
from enum import IntEnum
from functools import cached_property
from itertools import chain
from typing import Any, Final, override

from nodestate.fsm.indexes import GroupIndex
from nodestate.fsm.tables import Index, Table
from nodestate.model.allocation import Allocation
from nodestate.model.job import JobKey, JobVersionKey
from nodestate.model.node import Node, NodeKey

_KNOWN_AGENTS: Final = frozenset({"nomad.revision", "nodestate.version"})
"""The node attributes that Nomad's agent and ours set. Both report health."""

Headcount = list[tuple[Allocation, int]]
"""Pairs of a sample and the number of allocations that it stands for. A pair with the number -1
takes one allocation out of the total."""

_Likeness = tuple[object, ...]


class NodeKind(IntEnum):
    """The kind of an allocation's node: gone, or with a known agent, or with a third-party agent.

    Only a known agent, which is Nomad's or nodestate's, can be relied on to report health.
    """

    GONE = 0
    """The node is down, disconnected or purged."""
    KNOWN_AGENT = 1
    THIRD_PARTY_AGENT = 2


def node_kind(node: Node | None) -> NodeKind:
    if node is None or node.is_silent:
        return NodeKind.GONE
    if node.attributes and not node.attributes.keys().isdisjoint(_KNOWN_AGENTS):
        return NodeKind.KNOWN_AGENT
    return NodeKind.THIRD_PARTY_AGENT


def _likeness(
    one: Allocation, hosts: dict[NodeKey, tuple[NodeKind, bool]]
) -> _Likeness:
    """Return the key of the allocation's bucket. `has_version` reads the first two items."""
    status = one.deployment_status
    return (
        one.job_create_index,
        one.job_version,
        one.task_group,
        one.deployment_id,
        one.client_status,
        one.desired_status,
        one.desired_transition.migrate,
        one.desired_transition.start_first,
        one.was_healthy,
        not one.next_allocation,
        status and status.healthy,
        status and status.checks,
        status and status.canary,
        hosts.get(one.node_key),
    )


class Bucket:
    """Allocations that are alike; valid until the state changes."""

    def __init__(self, sample: Allocation, members: Mapping[str, int]) -> None:
        self.sample = sample
        self.members = members
        """The `modify_index` of each allocation in the bucket, by id."""

    @cached_property
    def modify_index(self) -> int:
        return max(self.members.values())


class JobBuckets:
    """The ids of each job's allocations, in buckets; copy-on-write, like a `GroupIndex`."""

    __slots__ = ("_allocations", "_by_job", "_by_node", "_hosts", "_owned")

    def __init__(self) -> None:
        self._by_job: dict[JobKey, dict[_Likeness, dict[str, int]]] = {}
        self._owned: set[JobKey] = set()
        """The jobs whose buckets no copy shares, so that they may be changed in place."""
        self._hosts: dict[NodeKey, tuple[NodeKind, bool]] = {}
        """Each node's `NodeKind`, and whether it is unreachable. Gone nodes are left out."""

    def attach(
        self, allocations: Mapping[str, Allocation], by_node: GroupIndex[NodeKey, str]
    ) -> None:
        """Store the table and the index in which `set_host` looks up a node's allocations."""
        self._allocations = allocations
        self._by_node = by_node

    def copy(self) -> JobBuckets:
        """Return a read-only copy, which later writes to this index do not change."""
        copy = JobBuckets()
        copy._by_job = self._by_job.copy()
        self._owned = set()
        return copy

    def fork(self) -> JobBuckets:
        """Return a writable copy; call its `attach` before writing to it."""
        fork: JobBuckets = self.copy()
        fork._hosts = self._hosts.copy()
        return fork

    def buckets(self, key: JobKey) -> Iterable[dict[str, int]]:
        """Return the job's buckets in no fixed order; each maps ids to their `modify_index`."""
        return self._by_job[key].values() if key in self._by_job else ()

    def group(self, key: JobKey) -> Iterable[str]:
        """Return the ids of the job's allocations, in no fixed order.

        The result is not a copy: it is valid only until the next write.
        """
        return chain.from_iterable(self.buckets(key))

    def count(self, key: JobKey) -> int:
        return sum(map(len, self.buckets(key)))

    def has_version(self, version: JobVersionKey) -> bool:
        """Say whether any allocation is of this version of its job."""
        wanted = version.create_index, version.version
        likenesses = self._by_job.get(version.job_key, ())
        return any(likeness[:2] == wanted for likeness in likenesses)

    def put(self, before: Allocation | None, after: Allocation) -> None:
        key = after.job_key
        likeness = _likeness(after, self._hosts)
        buckets = self._by_job[key] if key in self._owned else self._own(key)
        members = buckets.get(likeness)
        if members is None:
            members = buckets[likeness] = {}
        has_moved = after.id not in members
        members[after.id] = after.modify_index
        if has_moved and before is not None:
            self.remove(before)

    def remove(self, one: Allocation) -> None:
        key = one.job_key
        likeness = _likeness(one, self._hosts)
        buckets = self._by_job[key] if key in self._owned else self._own(key)
        members = buckets[likeness]
        del members[one.id]
        if not members:
            del buckets[likeness]
        if not buckets:
            del self._by_job[key]
            self._owned.remove(key)

    def set_host(self, key: NodeKey, node: Node | None) -> None:
        """Move the node's allocations to other buckets if its kind or reachability changed."""
        kind = node_kind(node)
        host = (
            (kind, node.is_unreachable) if node and kind is not NodeKind.GONE else None
        )
        if host == self._hosts.get(key):
            return
        moved = [self._allocations[id_] for id_ in self._by_node.group(key)]
        for one in moved:
            self.remove(one)
        if host is None:
            del self._hosts[key]
        else:
            self._hosts[key] = host
        for one in moved:
            self.put(None, one)

    def _own(self, key: JobKey) -> dict[_Likeness, dict[str, int]]:
        """Copy the job's buckets, which a copy of the index may share, and return the new ones."""
        shared = self._by_job.get(key, {})
        self._by_job[key] = {one: ids.copy() for one, ids in shared.items()}
        self._owned.add(key)
        return self._by_job[key]

    @override
    def __eq__(self, other: object) -> bool:
        return isinstance(other, JobBuckets) and self._by_job == other._by_job

    __hash__ = None  # type: ignore[assignment]  # it changes


class InBuckets(Index[JobBuckets]):
    """Keeps `JobBuckets` up to date with two tables: allocations and nodes.

    A change of a node, such as going down, moves the node's allocations to other buckets.
    """

    def __init__(
        self, allocations: Table[str, Allocation], nodes: Table[NodeKey, Node]
    ) -> None:
        super().__init__(allocations)
        nodes.indexes.append(self)

    @override
    def empty(self) -> JobBuckets:
        return JobBuckets()

    @override
    def update(self, value: JobBuckets, key: Any, before: Any, after: Any) -> None:
        if type(after) is Allocation:
            value.put(before, after)
        elif type(before) is Allocation:
            value.remove(before)
        elif (
            before is None
            or after is None
            or before.status is not after.status
            or before.attributes is not after.attributes
            or before.conditions is not after.conditions
        ):
            value.set_host(key, after)
