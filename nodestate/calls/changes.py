"""The latest changes of services and variables, which tell a blocking query if it has news.

Such a read has the index of its whole table, as in Nomad. While the table is busy, that index
is past the one asked for whenever a client asks again, though its answer is the same.

Each server remembers these changes for itself, from its first such query on. For an older
index it cannot tell, and the query is answered: too often is harmless, too seldom is not.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from nodestate.calls.options import ALL_NAMESPACES
from nodestate.fsm.keys import instance_keys, service_names_key
from nodestate.fsm.state import SERVICES, VARIABLES, State
from nodestate.fsm.tables import Change
from nodestate.model.service import ServiceInstance
from nodestate.model.variable import variable_text
from nodestate.watch import Watch, WatchKey, is_prefix_key, record_key, table_key

CHANGES_MAX: Final = 16_384
"""Remembered for each table. A change counts for each of its keys, of which it has 2 to 12."""
FIRST_INDEX: Final = 2
"""Clients ask with index 1 for a first answer, without having had any."""

Concern = Callable[[Any], bool]
"""Says whether a read may show a changed `ServiceInstance`, or a changed `VariableKey`."""


class Interest(NamedTuple):
    """The changes that may alter a read's answer: those of a table that touch a key.

    `concern_in` narrows them. It is given a state that is at least as new as the client's
    last answer, and what it returns has to hold until the read's answer changes.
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


class RecentChanges:
    """Observes the state, and wakes the readers of `service_names_key`."""

    def __init__(self, state: Callable[[], State], watch: Watch) -> None:
        self._state = state
        self._watch = watch
        self._services: object = None
        self._tables: dict[str, _TableChanges] = {}

    def has_news(
        self, state: State, interest: Interest, concern: Concern | None, index: int
    ) -> bool:
        """Say whether a change after `index` is of interest, or may have been."""
        self._follow(state)
        table, key = self._tables[interest.table], interest.key
        if index < table.floor:
            return True
        if is_prefix_key(key):
            key = table_key(interest.table)
        for change_index, changed in reversed(table.by_key.get(key, ())):
            if change_index <= index:
                break
            if concern is None or concern(changed):
                return True
        return False

    def _follow(self, state: State) -> None:
        # A restore, and an installed snapshot, replace the tables and tell no observer. Both
        # wake every reader, so whoever waits brings this up to date.
        if state.services is self._services:
            return
        if self._note not in state.observers:
            state.observers.append(self._note)
        self._services = state.services
        self._tables = {
            name: _TableChanges(state.table_index(name))
            for name in (SERVICES, VARIABLES)
        }

    def _note(self, change: Change) -> None:
        table = self._tables.get(change.table)
        if table is None:
            return
        state = self._state()
        index = state.table_index(change.table)
        _, key, before, after = change
        if change.table == VARIABLES:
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


def _relisted_namespaces(
    state: State, before: ServiceInstance | None, after: ServiceInstance | None
) -> list[str]:
    """Return where a change has removed the last instance of its kind, or added the first.

    A kind is a name with its tags and provider: lists of services depend on nothing else.
    """
    old, new = (
        None
        if one is None
        else (one.namespace, one.service_name, one.tags, one.is_consuls)
        for one in (before, after)
    )
    if old == new:
        return []
    rows, found = state.services_by_tags, []
    for kind, own_count in (old, 0), (new, 1):
        if kind is not None:
            other = bisect_left(rows, kind) + own_count
            if other == len(rows) or rows[other][:-1] != kind:
                found.append(kind[0])
    return found
