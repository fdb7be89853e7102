"""What has changed of a node's allocations since its agent last read them from this server.

A cursor is good only on the server that gave it, and only while that server has seen every
write since. So a partial answer never depends on how far another server, or an earlier state,
had come. Any other cursor gets the whole list.
"""

from typing import Final

from nodestate.clock import IdSource
from nodestate.fsm.state import ALLOCATIONS, NODES, REMOVED_ALLOCATIONS, State
from nodestate.fsm.tables import Change
from nodestate.model.node import NodeKey

SPARE_CHANGES_MAX: Final = 100
"""Unread changes beyond one for each allocation of the node; then the whole list is cheaper."""


class Feed:
    """The writes to one node's allocations, in order. A cursor is its name and their count."""

    __slots__ = ("allocation_count", "forgotten_count", "ids", "index", "name")

    def __init__(self, name: str, index: int, allocation_count: int) -> None:
        self.name = name
        self.index = index
        self.allocation_count = allocation_count
        self.ids: list[str] = []
        self.forgotten_count = 0

    @property
    def cursor(self) -> str:
        return f"{self.name}.{self.forgotten_count + len(self.ids)}"

    def take_since(self, cursor: str) -> set[str] | None:
        """Return the ids written after a cursor, `None` if that is not known.

        Earlier writes are forgotten. Later ones stay, since the answer may get lost.
        """
        name, _, count = cursor.partition(".")
        is_count = count.isdecimal() and len(cursor) <= len(self.cursor)
        if name != self.name or not is_count:
            return None
        read_count = int(count) - self.forgotten_count
        if not 0 <= read_count <= len(self.ids):
            return None
        del self.ids[:read_count]
        self.forgotten_count += read_count
        return set(self.ids)


class Feeds:
    """A feed for each node whose agent has asked this server for one."""

    def __init__(self, ids: IdSource) -> None:
        self._ids = ids
        self._feeds: dict[NodeKey, Feed] = {}
        self._restored_index = 0

    def of(self, state: State, key: NodeKey) -> Feed:
        """Return the feed of a node that exists; do not keep it across an `await`."""
        # An installed snapshot is a new state, and a restore tells no observer.
        if self._note not in state.observers:
            state.observers.append(self._note)
            self._feeds.clear()
        if (
            restored_index := state.restored_index(ALLOCATIONS)
        ) != self._restored_index:
            self._restored_index = restored_index
            self._feeds.clear()
        if key not in self._feeds:
            self._feeds[key] = Feed(
                self._ids.new_id(),
                state.node_allocations_index(key),
                state.allocations_by_node.count(key),
            )
        return self._feeds[key]

    def index(self, state: State, key: NodeKey) -> int:
        """Return `state.node_allocations_index(key)` without a pass over the allocations."""
        feed = self.of(state, key)
        if not feed.allocation_count:
            return state.node_allocations_index(key)
        return max(feed.index, state.indexes.get(REMOVED_ALLOCATIONS, 0))

    def _note(self, change: Change) -> None:
        table, key, before, after = change
        if table == NODES and after is None:
            self._feeds.pop(key, None)
        if table != ALLOCATIONS:
            return
        node_key = (after or before).node_key
        if (feed := self._feeds.get(node_key)) is None:
            return
        feed.ids.append(key)
        feed.allocation_count += (before is None) - (after is None)
        if after is not None:
            feed.index = max(feed.index, after.modify_index)
        if len(feed.ids) > feed.allocation_count + SPARE_CHANGES_MAX:
            del self._feeds[node_key]
