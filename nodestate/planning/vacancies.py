"""Finds out when and where capacity may have been freed, so that blocked evaluations are retried.

Capacity is freed when a node becomes ready or an allocation ends. Both show in the `modify_index`
of the records.
"""

from typing import Final, NamedTuple, override

from nodestate.fsm.state import ALLOCATIONS, NODES, State
from nodestate.fsm.tables import Change
from nodestate.model.allocation import COMPLETE, FAILED, Allocation
from nodestate.model.node import NodeKey
from nodestate.model.steps import STEP_RECORDS, Steps
from nodestate.planning.fleet import is_ready
from nodestate.planning.observers import StateObserver, is_of_ordinary_node

_ENDED: Final = frozenset({COMPLETE, FAILED})


class Vacancies(NamedTuple):
    """The last index at which capacity may have been freed, on any node and on each node.

    An index may be too high, since every write to a ready node or an ended allocation counts.
    """

    newest_index: int
    by_node_id: dict[str, int]


class Endings(StateObserver):
    """Tracks, by node, the last index at which a complete or failed allocation was written."""

    @override
    def _forget(self) -> None:
        self.indexes: dict[NodeKey, int] = {}

    @override
    def _note(self, state: State, change: Change) -> None:
        if change.table == ALLOCATIONS and change.after is not None:
            self._take(change.after)
        elif change.table == NODES and change.after is None:
            self.indexes.pop(change.key, None)

    def _take(self, allocation: Allocation) -> None:
        if allocation.client_status in _ENDED:
            key = allocation.node_key
            self.indexes[key] = max(self.indexes.get(key, 0), allocation.modify_index)

    def scan(self, state: State) -> Steps[None]:
        for key in list(state.ordinary_nodes):
            yield
            for id_ in state.allocations_by_node.group(key):
                self._take(state.allocations[id_])


class OrdinaryWrites(StateObserver):
    """Tracks the index of the last write to a node that is not external."""

    def last_index(self, state: State) -> int:
        """Return the index of the last write to a node that is not external.

        For the writes before the first call, the index of the whole table stands in.
        """
        if self.follow(state):
            self._index = state.table_index(NODES)
        return self._index

    @override
    def _forget(self) -> None:
        self._index = 0

    @override
    def _note(self, state: State, change: Change) -> None:
        if is_of_ordinary_node(change):
            self._index = state.table_index(NODES)


def find_vacancies(
    state: State, after_index: int, endings: Endings | None = None
) -> Steps[Vacancies]:
    """Return the vacancies after `after_index`; changes during the search may be missed.

    With `endings`, only the first search reads the allocations.
    """
    if endings is None or endings.follow(state):
        endings = endings or Endings()
        yield from endings.scan(state)
    by_node_id: dict[str, int] = {}
    for count, key in enumerate(list(state.ordinary_nodes), 1):
        if count % STEP_RECORDS == 0:
            yield
        node = state.node(key)
        if node is None:
            continue
        index = max(node.modify_index, endings.indexes.get(key, 0))
        # A placement that has waited for an unreachable node must learn that the node is not coming
        # back.
        is_given_up = node.is_silent and node.is_unreachable and not node.doubted_until
        if index > after_index and (is_ready(node) or is_given_up):
            by_node_id[node.id] = index
    return Vacancies(max(by_node_id.values(), default=0), by_node_id)
