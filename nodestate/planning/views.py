"""Views of the state that stay at one index while a plan is computed in steps.

The live state may change between the steps, and a copy of the whole state would cost more than most
plans do.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, override

from nodestate.fsm.buckets import Headcount
from nodestate.fsm.capacity import NO_USAGE, Usage
from nodestate.fsm.state import ALLOCATIONS, NODES, State
from nodestate.fsm.tables import Change, Pinned, Table
from nodestate.model.allocation import Allocation
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import JobKey, JobType
from nodestate.model.node import Node, NodeKey
from nodestate.model.silence import Silence
from nodestate.planning.guard import UNGUARDED, Guard


class _Nodes(NamedTuple):
    """A copy of the nodes that are not external, shared by views until a node changes."""

    modify_index: int
    records: dict[NodeKey, Node]
    keys: list[NodeKey]
    draining_keys: dict[NodeKey, None]
    silences: dict[NodeKey, Silence]
    """The `Silence` records by node. The nodes' index covers them too, because a node is written
    whenever its `Silence` changes."""


class JobView(State):
    """The part of the state that planning one job reads, as it was when the view was opened.

    The view has the nodes that are not external, the allocations by id and by node, the settings,
    and the job's parent, versions, deployments and open evaluations. Reading anything else raises
    `AttributeError`.
    """

    def __init__(self, state: State, key: JobKey, nodes: _Nodes) -> None:
        self.indexes = state.indexes.copy()
        self.on_change = []
        _, self.nodes, self.node_keys, self.draining_keys, self.silences = nodes
        self.ordinary_nodes = self.nodes
        self.ordinary_keys = self.node_keys
        self.settings = state.settings.copy()
        self._has_tokens = state.has_tokens
        self.node_pools = state.node_pools.copy()
        job = state.job(key)
        keys = [key, job.parent_key] if job else []
        self.jobs = {one: state.jobs[one] for one in keys if one and one in state.jobs}
        self._copy(State.job_versions, state.versions_of(key))
        self._copy(State.deployments, state.deployments_of(key))
        # The evaluations are copied without their indexes, since a system job may have an open
        # evaluation for each node.
        open_ids = state.open_evaluations_by_job.group(key)
        self.evaluations = {id_: state.evaluations[id_] for id_ in open_ids}
        self._headcounts = {key: state.headcount(key)}
        has_purged_work = any(
            job is None or one.job_create_index != job.create_index
            for one, _ in self._headcounts[key]
        )
        self._all_evaluations = state.evaluations_of(key) if has_purged_work else []
        is_system = job is not None and job.type is JobType.SYSTEM
        self._completed = state.completed_allocations_of(key) if is_system else []
        # Keep the indexes themselves, not `state`: a restore gives `state` new tables, and leaves
        # these as they are.
        self._by_node = state.allocations_by_node
        self._usage = state.usage_by_node
        self._then: Pinned[str, Allocation] = Pinned(state, ALLOCATIONS)
        self.allocations: Any = self._then
        self._earlier_usage: dict[NodeKey, Usage] = {}
        self._removed: list[Allocation] = []
        self.error: Exception | None = None
        """The exception that made the view miss a write, if any."""

    def _copy(self, table: Table[Any, Any], records: list[Any]) -> None:
        for part in (table, *table.indexes):
            setattr(self, part.name, part.empty())
        for record in records:
            self.put(table, record)

    @property
    def is_ended(self) -> bool:
        """Say whether the view is no longer valid, so that a plan made from it must be dropped.

        That happens when a restore replaces the state, or when the view has missed a write.
        """
        return self.error is not None or self._then.is_ended

    def note(self, change: Change) -> None:
        """Remember the allocation and node usage that a write to the live state has replaced."""
        if change.table != ALLOCATIONS or self.is_ended:
            return
        _, id_, before, after = change
        self._then.note(change)
        if after is None and (earlier := self._then.get(id_)) is not None:
            self._removed.append(earlier)
        key = (after or before).node_key
        if key not in self._earlier_usage:
            usage = {key: self._usage.get(key, NO_USAGE)}
            State.usage_by_node.update(usage, id_, after, before)  # undoes the write
            self._earlier_usage[key] = usage.get(key, NO_USAGE)

    @property
    @override
    def has_tokens(self) -> bool:
        return self._has_tokens

    @override
    def open_evaluations_of(self, key: JobKey) -> list[Evaluation]:
        return [self.evaluations[id_] for id_ in sorted(self.evaluations)]

    @override
    def evaluations_of(self, key: JobKey) -> list[Evaluation]:
        """Return the job's evaluations if a purged job with its id has left allocations.

        Otherwise the list is empty; only the plan for such a job calls this.
        """
        return self._all_evaluations

    @override
    def headcount(self, key: JobKey) -> Headcount:
        return self._headcounts[key]

    @override
    def completed_allocations_of(self, key: JobKey) -> list[Allocation]:
        """Return a system job's completed allocations; plans for other jobs do not call this."""
        return self._completed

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
            nodes = state.ordinary_nodes.copy()
            keys = list(state.ordinary_keys)
            draining = {one: None for one in state.draining_keys if one in nodes}
            silences = state.silences.copy()
            self._nodes = _Nodes(index, nodes, keys, draining, silences)
        view = JobView(state, key, self._nodes)

        def observe(change: Change) -> None:
            try:
                view.note(change)
            except Exception as error:  # noqa: BLE001  it would stop the server
                view.error = error

        state.on_change.append(observe)
        try:
            yield view
        finally:
            state.on_change.remove(observe)
        if view.error is not None:
            self._guard.blame(None, view.error)  # only here, since a guard may raise
