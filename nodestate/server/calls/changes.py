"""Three in-memory records of recent changes, which spare reads from checking everything.

- `ChangeLogs`, by table: which records a list with `since` or a filter has to check again.
- `RecentChanges`, by watch key: whether a read of services or variables has news.
- `Feeds`, by node: which allocations an agent has not read yet.

Each is an `Observer` of the replica, so each server keeps its own records. If a record does not
reach back far enough, the reader gets the whole answer. That is harmless, whereas a missed change
is not.

Nothing is saved on disk. After a restart, `ChangeLogs` has only the writes to nodes that were
replayed after the latest snapshot. It keeps no write to allocations until a request first needs
them, such as a filtered list of allocations.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple, override

from nodestate.clock import IdSource
from nodestate.fsm.keys import instance_keys, service_key, service_names_key
from nodestate.fsm.state import (
    ALLOCATIONS,
    NODES,
    REMOVED_ALLOCATIONS,
    SERVICES,
    VARIABLES,
    State,
)
from nodestate.fsm.tables import Change
from nodestate.model.conditions import UNREACHABLE
from nodestate.model.node import NodeKey
from nodestate.model.service import ServiceInstance
from nodestate.model.variable import variable_text
from nodestate.server.calls.options import ALL_NAMESPACES
from nodestate.watches.event_buffer import EventBuffer
from nodestate.watches.observers import Observer
from nodestate.watches.watch import (
    Watch,
    WatchKey,
    is_prefix_key,
    record_key,
    table_key,
)

# By table

WRITES_MAX: Final = 10_000
LOG_BYTES_MAX: Final = 3 << 20
"""A write to a table is forgotten once the later log entries about that table add up to this many
bytes.

That bounds the memory for the old versions of records: each old version either came with one of
those entries, or was in the state before them.
"""
FLEET_NODES: Final = 100_000
"""`WRITES_MAX` and `LOG_BYTES_MAX` grow with the fleet, and are doubled at this many nodes."""

Changed = dict[Any, tuple[Any, Any]]
"""By key, a record as it was and as it is now; `None` stands for no record."""


class _TableLog:
    """All writes to one table after the index `floor`, the oldest first."""

    def __init__(self, floor: int) -> None:
        self.floor = floor
        self.writes: deque[tuple[int, Any, Any, int]] = deque()
        """For each write: its entry's index, the key, the replaced record, and the total bytes of
        the log's entries about this table so far."""


class ChangeLogs(Observer):
    """The latest writes to tables, so that a list costs only what has changed since an index.

    Writes to nodes are always remembered. Writes to any other table are remembered from the first
    request about that table on. Servers with the same state give the same answer, unless one of
    them does not remember far enough back.
    """

    state: State

    def __init__(self, events: EventBuffer) -> None:
        self._events = events
        self._logs: dict[str, _TableLog] = {}

    @override
    def reset(self, state: State) -> None:
        tables = {NODES, *self._logs}
        self.state = state
        self._logs = {}
        self.remember(*tables)

    def remember(self, *tables: str) -> None:
        """Remember the writes to these tables from now on, if that has not begun yet."""
        for table in tables:
            if table not in self._logs:
                self._logs[table] = _TableLog(self.state.indexes[table])

    def since(
        self, table: str, index: int, count_max: int | None = None
    ) -> Changed | None:
        """Return the old and the current version of each record written after an index.

        Return `None` if those writes are not all remembered, or if there are more than
        `count_max` writes. A table that was not remembered so far is remembered from this call
        on.
        """
        self.remember(table)
        log = self._logs[table]
        if index < log.floor:
            return None
        records = getattr(self.state, table)
        changed: Changed = {}
        for count, (write_index, key, before, _) in enumerate(reversed(log.writes)):
            if write_index <= index:
                break
            if count == count_max:
                return None
            changed[key] = before, records.get(key)
        return changed

    @override
    def note(self, change: Change) -> None:
        table, key, before, _ = change
        if table == State.erasures.name:
            # A filter could otherwise probe the old versions of the erased allocations.
            self._logs.pop(ALLOCATIONS, None)
        log = self._logs.get(table)
        if log is None:
            return
        writes = log.writes
        log_bytes = self._events.added_bytes[table]
        writes.append((self.state.indexes[table], key, before, log_bytes))
        scale = 1 + len(self.state.nodes) / FLEET_NODES
        oldest_kept_bytes = log_bytes - LOG_BYTES_MAX * scale
        while len(writes) > WRITES_MAX * scale or writes[0][-1] < oldest_kept_bytes:
            log.floor = writes.popleft()[0]


# By watch key

CHANGES_MAX: Final = 16_384
"""Changes remembered for each table. A change counts once for each of its 2 to 12 watch keys."""
FIRST_INDEX: Final = 2
"""The lowest index that a client can only have got from an answer. A client's first request may
send index 1."""

Concern = Callable[[Any], bool]
"""Says whether a read may show a changed `ServiceInstance`, or a changed `VariableKey`."""


class Interest(NamedTuple):
    """Which changes may alter a read's answer: the changes of `table` that touch the watch `key`.

    `concern_in` takes a state, and returns a test that narrows these changes further. That state is
    at least as new as the client's last answer. The test must stay valid until the read's answer
    changes.
    """

    table: str
    key: WatchKey
    concern_in: Callable[[State], Concern] | None = None


class _TableChanges:
    """All changes of one table after the index `floor`, by key, the oldest first."""

    def __init__(self, index: int) -> None:
        self.floor = max(index, FIRST_INDEX)
        self.by_key: dict[WatchKey, list[tuple[int, object]]] = {}
        self._keys: deque[WatchKey] = deque()

    def add(self, key: WatchKey, index: int, changed: object) -> None:
        self.by_key.setdefault(key, []).append((index, changed))
        self._keys.append(key)
        if len(self._keys) > CHANGES_MAX:
            oldest = self._keys.popleft()
            forgotten_index, _ = self.by_key[oldest].pop(0)
            self.floor = max(self.floor, forgotten_index)
            if not self.by_key[oldest]:
                del self.by_key[oldest]


class RecentChanges(Observer):
    """The latest changes of services and variables, which tell a blocking query if it has news.

    Such a read has the index of its whole table, as in Nomad. Judged by that index alone, a
    query on a busy table would return at once every time, although its answer is the same.

    The changes are remembered from the first such query on. This class also wakes two kinds of
    reader: those that watch a `service_names_key`, which no entry touches by itself, and those of a
    service with instances on a node that is disconnected (`_note_silence`).
    """

    _state: State

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self._tables: dict[str, _TableChanges] = {}

    @override
    def reset(self, state: State) -> None:
        self._state = state
        if self._tables:
            self._begin()

    def _begin(self) -> None:
        self._tables = {
            name: _TableChanges(self._state.table_index(name))
            for name in (SERVICES, VARIABLES)
        }
        # A node's disconnect does not raise the index of the services table, so `floor` does not
        # cover it. Record the disconnects that have happened already.
        for key in self._state.doubted_keys:
            self._note_silence(key)

    def has_news(self, interest: Interest, concern: Concern | None, index: int) -> bool:
        """Say whether a change after `index` matches `interest`, and `concern` if there is one.

        The answer is also `True` if the changes since `index` are no longer remembered.
        """
        if not self._tables:
            self._begin()
        table = self._tables[interest.table]
        if index < table.floor:
            return True
        key = interest.key
        if is_prefix_key(key):
            key = table_key(interest.table)
        for change_index, changed in reversed(table.by_key.get(key, ())):
            if change_index <= index:
                break
            if concern is None or concern(changed):
                return True
        return False

    @override
    def note(self, change: Change) -> None:
        _, key, before, after = change
        is_node_update = change.table == NODES and before and after
        if self._tables and is_node_update and before.is_silent != after.is_silent:
            self._note_silence(key)
        table = self._tables.get(change.table)
        if table is None:
            return
        state = self._state
        index = state.table_index(change.table)
        if change.table == VARIABLES:
            # Encrypting a variable with another key keeps its index, and changes no answer.
            is_rekeyed = before and after and before.modify_index == after.modify_index
            if not is_rekeyed:
                table.add(record_key(VARIABLES, variable_text(key)), index, key)
                table.add(table_key(VARIABLES), index, key)
            return
        for instance in filter(None, (before, after)):
            for touched in (*instance_keys(instance), table_key(SERVICES)):
                table.add(touched, index, instance)
        for namespace in _relisted_namespaces(state, before, after):
            for touched in map(service_names_key, (namespace, ALL_NAMESPACES)):
                table.add(touched, index, None)
                self._watch.wake([touched])

    def _note_silence(self, node_key: NodeKey) -> None:
        """Count a node's unreachable instances as changed when the node is disconnected.

        While the servers suspect the network instead of the node, the stored instances do not
        change. But a template that kept these instances while the node was only suspected must drop
        them now, so its read has to be woken.
        """
        state = self._state
        for allocation_id in state.allocations_by_node.group(node_key):
            for id_ in state.services_by_allocation.group(allocation_id):
                instance = state.services[id_]
                if instance.health == UNREACHABLE:
                    key = service_key(instance.namespace, instance.service_name)
                    self._tables[SERVICES].add(key, state.table_index(NODES), instance)
                    self._watch.wake([key])


def _relisted_namespaces(
    state: State, before: ServiceInstance | None, after: ServiceInstance | None
) -> list[str]:
    """Return the namespaces whose list of services is altered by the change of one instance.

    Such a list depends only on which kinds of instance exist; a kind is a name with its tags
    and provider. So a change counts if it removed the last instance of a kind, or added the
    first. `state` has the change already.
    """
    old_kind = _kind_of(before)
    new_kind = _kind_of(after)
    if old_kind == new_kind:
        return []
    # The rows are sorted. A row is a kind, followed by an instance's id.
    rows = state.services_by_tags
    namespaces = []
    # The changed instance has no row of its old kind any more, and one row of its new kind.
    for kind, own_row_count in (old_kind, 0), (new_kind, 1):
        if kind is None:
            continue
        position = bisect_left(rows, kind) + own_row_count
        has_other_instance = position != len(rows) and rows[position][:-1] == kind
        if not has_other_instance:
            namespace, *_ = kind
            namespaces.append(namespace)
    return namespaces


def _kind_of(instance: ServiceInstance | None) -> tuple[Any, ...] | None:
    if instance is None:
        return None
    return instance.namespace, instance.service_name, instance.tags, instance.is_consuls


# By node

SPARE_CHANGES_MAX: Final = 100
"""A feed is dropped when its unread changes exceed the node's allocations by more than this.
The whole list is cheaper then."""


class Feed:
    """The ids of one node's written allocations, in the order of the writes.

    A cursor consists of the feed's random name and the number of writes so far.
    """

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
        """Return the ids written after a cursor, and forget the writes before the cursor.

        The result is `None` for a cursor that is malformed, too old, or of another feed. The
        returned writes are kept, since the answer may get lost on its way to the agent.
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


class Feeds(Observer):
    """Tracks, for each node, the allocations that have changed since its agent's last read here.

    A cursor is valid only on the server that issued it, and only while that server has seen every
    write since. So a partial answer never depends on the progress of another server, or of an
    earlier state. A read with any other cursor gets the whole list.

    `ChangeLogs` cannot do this job: one large plan would overrun the log of allocations, and every
    agent would then read its whole list.
    """

    _state: State

    def __init__(self, ids: IdSource) -> None:
        self._ids = ids
        self._feeds: dict[NodeKey, Feed] = {}

    @override
    def reset(self, state: State) -> None:
        self._state = state
        self._feeds.clear()

    def of(self, key: NodeKey) -> Feed:
        """Return the feed of a node that exists, and start one if the node has none.

        Do not keep the feed across an `await`: a write may drop it.
        """
        if key not in self._feeds:
            self._feeds[key] = Feed(
                self._ids.new_id(),
                self._state.node_allocations_index(key),
                self._state.allocations_by_node.count(key),
            )
        return self._feeds[key]

    def index(self, key: NodeKey) -> int:
        """Return `State.node_allocations_index(key)` without a pass over the allocations."""
        feed = self.of(key)
        if not feed.allocation_count:
            return self._state.node_allocations_index(key)
        # Read `restored_index` each time. It also rises without a restore, when the table that was
        # written longest ago is written again, and no `reset` tells the feed of that.
        return max(
            feed.index,
            self._state.restored_index(ALLOCATIONS),
            self._state.indexes.get(REMOVED_ALLOCATIONS, 0),
        )

    @override
    def note(self, change: Change) -> None:
        table, key, before, after = change
        if table == NODES and after is None:
            self._feeds.pop(key, None)
        if table != ALLOCATIONS:
            return
        node_key = (after or before).node_key
        feed = self._feeds.get(node_key)
        if feed is None:
            return
        feed.ids.append(key)
        if before is None:
            feed.allocation_count += 1
        if after is None:
            feed.allocation_count -= 1
        else:
            feed.index = max(feed.index, after.modify_index)
        if len(feed.ids) > feed.allocation_count + SPARE_CHANGES_MAX:
            del self._feeds[node_key]
