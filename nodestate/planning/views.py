"""Views of the state that stay at one index while a plan is computed in slices.

A copy of the whole state would cost more than most plans do.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

from typing_extensions import override

from nodestate.fsm.buckets import Headcount
from nodestate.fsm.capacity import NO_USAGE, Usage
from nodestate.fsm.state import ALLOCATIONS, NODES, State
from nodestate.fsm.tables import Change, Table
from nodestate.model.allocation import Allocation
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import JobKey
from nodestate.model.node import Node, NodeKey
from nodestate.planning.guard import UNGUARDED, Guard


class _Nodes(NamedTuple):
    """A copy of the node table, shared by views until a node changes."""

    modify_index: int
    records: dict[NodeKey, Node]
    keys: list[NodeKey]


class _AllocationsThen(Mapping[str, Allocation]):
    """The live table, with the earlier record of each allocation that has changed."""

    def __init__(self, live: dict[str, Allocation]) -> None:
        self.live = live
        self.earlier: dict[str, Allocation | None] = {}

    @override
    def __getitem__(self, id_: str) -> Allocation:
        found = self.earlier[id_] if id_ in self.earlier else self.live[id_]
        if found is None:
            raise KeyError(id_)
        return found

    @override
    def __iter__(self) -> Iterator[str]:
        return (id_ for id_ in {**self.live, **self.earlier} if id_ in self)

    @override
    def __len__(self) -> int:
        return sum(1 for _ in self)


class JobView(State):
    """What planning one job reads of the state, as it was when the view was opened.

    It has the nodes, the allocations by id and by node, the settings, and the job's versions,
    deployments and open evaluations. Reading anything else raises `AttributeError`.
    """

    def __init__(self, state: State, key: JobKey, nodes: _Nodes) -> None:
        self._state = state
        self.indexes = state.indexes.copy()
        self.observers = []
        self.nodes, self.node_keys = nodes.records, nodes.keys
        self.settings = state.settings.copy()
        self.node_pools = state.node_pools.copy()
        job = state.job(key)
        self.jobs = {} if job is None else {key: job}
        self._copy(State.job_versions, state.versions_of(key))
        self._copy(State.deployments, state.deployments_of(key))
        # Without indexes: a system job may have an open evaluation for each node.
        open_ids = state.open_evaluations_by_job.group(key)
        self.evaluations = {id_: state.evaluations[id_] for id_ in open_ids}
        self._headcounts = {key: state.headcount(key)}
        # Not through `state`: a restore gives it other tables, and leaves these as they are.
        self._by_node = state.allocations_by_node
        self._usage = state.usage_by_node
        self._then = _AllocationsThen(state.allocations)
        self.allocations: Any = self._then
        self._earlier_usage: dict[NodeKey, Usage] = {}
        self._removed: list[Allocation] = []
        self.has_missed_write = False

    def _copy(self, table: Table[Any, Any], records: list[Any]) -> None:
        for part in (table, *table.indexes):
            setattr(self, part.name, part.empty())
        for record in records:
            self.put(table, record)

    @property
    def is_ended(self) -> bool:
        """Say whether what was planned is void, mostly since a restore replaced the state."""
        return self.has_missed_write or self._state.allocations is not self._then.live

    def note(self, change: Change) -> None:
        """Keep what a write to the live state has replaced."""
        if change.table != ALLOCATIONS or self.is_ended:
            return
        _, id_, before, after = change
        earlier = self._then.earlier.setdefault(id_, before)
        if after is None and earlier is not None:
            self._removed.append(earlier)
        key = (after or before).node_key
        if key not in self._earlier_usage:
            usage = {key: self._usage.get(key, NO_USAGE)}
            State.usage_by_node.update(usage, id_, after, before)  # undoes the write
            self._earlier_usage[key] = usage.get(key, NO_USAGE)

    @override
    def open_evaluations_of(self, key: JobKey) -> list[Evaluation]:
        return [self.evaluations[id_] for id_ in sorted(self.evaluations)]

    @override
    def headcount(self, key: JobKey) -> Headcount:
        return self._headcounts[key]

    @override
    def usage_of(self, key: NodeKey) -> Usage:
        return self._earlier_usage.get(key) or self._usage.get(key, NO_USAGE)

    @override
    def allocations_on(self, key: NodeKey) -> list[Allocation]:
        ids = [*self._by_node.group(key)]
        if key not in self._earlier_usage:
            return list(map(self._then.live.__getitem__, sorted(ids)))
        ids += [one.id for one in self._removed if one.node_key == key]
        return list(filter(None, map(self._then.get, sorted(set(ids)))))


class JobViews:
    """Opens views of one replica's state."""

    def __init__(self, guard: Guard = UNGUARDED) -> None:
        self._guard = guard
        self._nodes: _Nodes | None = None

    @contextmanager
    def open(self, state: State, key: JobKey) -> Iterator[JobView]:
        """Return a view that is valid inside the `with` block."""
        index = state.table_index(NODES)
        if self._nodes is None or self._nodes.modify_index != index:
            self._nodes = _Nodes(index, state.nodes.copy(), list(state.node_keys))
        view = JobView(state, key, self._nodes)

        def observe(change: Change) -> None:
            try:
                view.note(change)
            except Exception as error:  # noqa: BLE001  it would stop the server
                view.has_missed_write = True
                self._guard.blame(None, error)

        state.observers.append(observe)
        try:
            yield view
        finally:
            state.observers.remove(observe)
