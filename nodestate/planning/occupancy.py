"""Tracks the nodes' usage and a job's allocation counts, as the plan so far would leave them.

An allocation takes capacity until it is client-terminal or this plan stops it. It holds its ports,
cores and devices until it is client-terminal; only its successor may take them sooner. For
anti-affinity, spreads and distinct constraints, it counts until it is terminal.

An outgoing allocation (one that a drain keeps running until its replacement is healthy) and that
replacement, its copy, count once for a property value that their nodes share. Otherwise they count
for both values, because either allocation may be the one that stays.
"""

from collections import Counter
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager

from nodestate.fsm.capacity import Claim, Room, Usage, claim_of, held_part, takes_room
from nodestate.fsm.state import State
from nodestate.jobspec.constraints import target_reader
from nodestate.model.allocation import AllocatedResources, Allocation
from nodestate.model.node import NodeKey

GroupCounts = dict[str, dict[NodeKey, int]]
"""The number of a job's non-terminal allocations, by group and node. Counts of 0 are left out."""


class Tally(dict[str, int]):
    """Counts allocations by the value of a node property, such as a rack; no count is 0.

    `frequencies` says how many values have each count. That saves scanning the values, of which
    there may be one for each node.
    """

    __slots__ = ("frequencies", "total")

    def __init__(self, counts: Mapping[str, int]) -> None:
        super().__init__(counts)
        self.total = sum(counts.values())
        self.frequencies = dict(Counter(counts.values()))

    def add(self, value: str, change: int) -> None:
        before = self.get(value, 0)
        _add(self, value, change)
        self.total += change
        if before:
            _add(self.frequencies, before, -1)
        if before + change:
            _add(self.frequencies, before + change, 1)


def _add[K](counts: dict[K, int], key: K, change: int) -> None:
    total = counts[key] = counts.get(key, 0) + change
    if not total:
        del counts[key]


class Occupancy:
    """The nodes' usage and the job's allocation counts, including the changes of one plan.

    Each change that the plan makes to a node appends the node to `touched`, and each stop raises
    `stop_count`. From these two, a search learns what has changed since the previous search.
    """

    __slots__ = (
        "_counts",
        "_job_counts",
        "_pairs",
        "_state",
        "_stopped_ids",
        "_tallies",
        "stop_count",
        "touched",
        "usages",
    )

    def __init__(
        self,
        state: State,
        counts: GroupCounts,
        usages: dict[NodeKey, Usage] | None = None,
    ) -> None:
        self._state = state
        self._stopped_ids: set[str] = set()
        self._counts = {name: by_node.copy() for name, by_node in counts.items()}
        self._job_counts: Counter[NodeKey] | None = None
        self._tallies: dict[tuple[str, str | None], Tally] = {}
        self._pairs: dict[str, tuple[NodeKey, str, NodeKey]] = {}
        """By an outgoing allocation's id: its node, its group, and its copy's node."""
        self.usages = {} if usages is None else usages
        """The usage of the nodes that the plan has changed; several jobs may share it."""
        self.touched: list[NodeKey] = []
        self.stop_count = 0

    def usage(self, key: NodeKey) -> Usage:
        return self.usages.get(key) or self._state.usage_of(key)

    def room(self, key: NodeKey) -> Room:
        """Return the free capacity of a node, which must exist; the caller may change it."""
        return Room(self._state.nodes[key], self.usage(key))

    def counts_of(self, group_name: str) -> dict[NodeKey, int]:
        """Return the group's allocation count by node; the result changes as the plan grows."""
        return self._counts.setdefault(group_name, {})

    def count_on(self, key: NodeKey, group_name: str | None = None) -> int:
        """Return how many allocations of the job, or of one group, the plan leaves on the node."""
        if group_name is not None:
            return self.counts_of(group_name).get(key, 0)
        if self._job_counts is None:
            self._job_counts = Counter()
            for counts in self._counts.values():
                self._job_counts.update(counts)
        return self._job_counts.get(key, 0)

    def start_tally(
        self, target: str, group_name: str | None, values: Mapping[NodeKey, str]
    ) -> Generator[None]:
        """Start counting the allocations of the job, or of one group, by a node property.

        `values` has each node's value of the property `target`. The tally then follows the plan.
        """
        found: Counter[tuple[str | None, int]] = Counter()
        for name, counts in self._counts.items():
            if counts and group_name in {None, name}:
                # Each plan counts anew, so this must be quick: no Python code runs per node.
                found.update(zip(map(values.get, counts), counts.values(), strict=True))
                yield
        totals: dict[str, int] = {}
        for (value, count), node_count in found.items():
            if value is not None:
                totals[value] = totals.get(value, 0) + count * node_count
        tally = self._tallies[target, group_name] = Tally(totals)
        for key, name, copy_key in self._pairs.values():
            value = values.get(key)
            is_shared = value == values.get(copy_key)
            if value is not None and is_shared and group_name in {None, name}:
                tally.add(value, -1)

    @property
    def is_empty(self) -> bool:
        """Say whether the plan so far leaves the job without a live allocation."""
        return not any(self._counts.values())

    def tally(self, target: str, group_name: str | None) -> Tally:
        """Return the tally that `start_tally` has begun for this target and group."""
        return self._tallies[target, group_name]

    def pair(self, outgoing: Allocation, copy_key: NodeKey | None) -> None:
        """Record the node of an outgoing allocation's replacement; `None` means that it has none.

        In the tallies, the two allocations then count once for each value that their nodes share.
        """
        if known := self._pairs.pop(outgoing.id, None):
            self._tally(*known, 1)
        if copy_key is not None and outgoing.id not in self._stopped_ids:
            pair = outgoing.node_key, outgoing.task_group, copy_key
            self._pairs[outgoing.id] = pair
            self._tally(*pair, -1)
        if known or copy_key:
            self.touched.append(outgoing.node_key)

    def stop(self, allocation: Allocation) -> None:
        """Count an allocation as stopped by the plan; idempotent."""
        if allocation.id not in self._stopped_ids:
            self.pair(allocation, None)
            self._stopped_ids.add(allocation.id)
            self.stop_count += 1
            self._change(allocation, -1)

    def keep(self, allocation: Allocation) -> None:
        """Undo `stop`."""
        self._stopped_ids.remove(allocation.id)
        self._change(allocation, 1)

    def _change(self, allocation: Allocation, sign: int) -> None:
        key = allocation.node_key
        if takes_room(allocation):
            held = self._held_by(allocation)
            if held is not None:
                self._use(key, held, -sign)
            self._use(key, claim_of(allocation.allocated_resources), sign)
        if not allocation.is_terminal:
            self.count(key, allocation.task_group, sign)

    @contextmanager
    def handing_over(self, previous: Allocation | None) -> Iterator[None]:
        """Free a stopped allocation's ports, cores and devices while its successor is placed."""
        is_stopped = previous is not None and previous.id in self._stopped_ids
        held = self._held_by(previous) if previous and is_stopped else None
        if previous is None or held is None:
            yield
            return
        self._use(previous.node_key, held, -1)
        yield
        self._use(previous.node_key, held, 1)

    def _held_by(self, allocation: Allocation) -> Claim | None:
        """Return the ports, cores and devices that the allocation holds even when stopped."""
        if not takes_room(allocation):
            return None
        return held_part(claim_of(allocation.allocated_resources))

    def place(
        self, key: NodeKey, group_name: str, resources: AllocatedResources
    ) -> None:
        """Count a new allocation of the group."""
        self._use(key, claim_of(resources), 1)
        self.count(key, group_name, 1)

    def _use(self, key: NodeKey, claim: Claim, sign: int) -> None:
        self.usages[key] = self.usage(key).plus(claim, sign)
        self.touched.append(key)

    def count(self, key: NodeKey, group_name: str, change: int) -> None:
        """Change the group's allocation count on a node, but not the node's usage."""
        _add(self.counts_of(group_name), key, change)
        if self._job_counts is not None:
            self._job_counts[key] += change
        self._tally(key, group_name, key, change)

    def _tally(self, key: NodeKey, group_name: str, like: NodeKey, change: int) -> None:
        """Add `change` to each tally in which the nodes `key` and `like` have the same value."""
        node, other = self._state.nodes.get(key), self._state.nodes.get(like)
        for (target, of_group), tally in self._tallies.items():
            if node and other and of_group in {None, group_name}:
                read = target_reader(target)
                if (value := read(node)) is not None and value == read(other):
                    tally.add(value, change)
