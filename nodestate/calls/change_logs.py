"""The latest writes to a table, so that a list costs what has changed since an index.

Each server remembers them for itself: those of nodes from its start on, and those of another
table from the first question on. Equal replicas give equal answers, or cannot tell.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Mapping
from typing import Any, Final

from nodestate.event_buffer import EventBuffer
from nodestate.fsm.state import ALLOCATIONS, NODES, State
from nodestate.fsm.tables import Change
from nodestate.ports import StateView

WRITES_MAX: Final = 10_000
LOG_BYTES_MAX: Final = 3 << 20
"""A write is forgotten once so much log about its table has followed it. That bounds the
replaced records: each came with a later entry, or was in the state before."""
FLEET_NODES: Final = 100_000
"""Both limits grow by as much again with so many nodes."""

Changed = dict[Any, tuple[Any, Any]]
"""By key, a record as it was and as it is now; `None` stands for no record."""


class _TableLog:
    """All writes after the index `floor`: index, key, replaced record, and bytes of log."""

    def __init__(self, records: Mapping[Any, Any], floor: int) -> None:
        self.records = records
        self.floor = floor
        self.writes: deque[tuple[int, Any, Any, int]] = deque()


class ChangeLogs:
    """Observes the state; call `follow` whenever that may have been replaced."""

    def __init__(self, view: StateView, events: EventBuffer) -> None:
        self.state = view.state
        self._events = events
        self._logs: dict[str, _TableLog] = {}
        self._queues: defaultdict[tuple[bool, int], asyncio.Lock] = defaultdict(
            asyncio.Lock
        )

    def queue_for(self, *, is_long: bool, step_rows: int) -> asyncio.Lock:
        """Return the lock that a reader holds while it works through its changes.

        Without one, a thousand readers would each have a copy of the changes, and each slice
        of the scheduler would wait behind all of them. With only one, a cheap reader would
        wait for seconds behind costly ones. So readers of about the same cost share a lock.
        `is_long` says that there are many changes; `step_rows` is smaller for a costly filter.
        """
        return self._queues[is_long, step_rows.bit_length()]

    def follow(self) -> None:
        """Begin anew after a restore or an installed snapshot, which tell no observer."""
        self.remember(NODES, *self._logs)

    def remember(self, *tables: str) -> None:
        """Remember the writes to these tables from now on, if that has not begun yet."""
        for table in tables:
            self._log_of(table)

    def since(
        self, table: str, index: int, count_max: int | None = None
    ) -> Changed | None:
        """Return the records written after an index; `None` if unknown, or too many."""
        log = self._log_of(table)
        if index < log.floor:
            return None
        changed: Changed = {}
        for count, (write_index, key, before, _) in enumerate(reversed(log.writes)):
            if write_index <= index:
                break
            if count == count_max:
                return None
            changed[key] = before, log.records.get(key)
        return changed

    def _log_of(self, table: str) -> _TableLog:
        state = self.state()
        if self._note not in state.observers:
            state.observers.append(self._note)
            self._logs.clear()
        log, records = self._logs.get(table), getattr(state, table)
        if log is None or log.records is not records:
            log = self._logs[table] = _TableLog(records, state.indexes[table])
        return log

    def _note(self, change: Change) -> None:
        table, key, before, _ = change
        if table == State.erasures.name:
            self._logs.pop(ALLOCATIONS, None)  # filters could probe the erased ones
        if (log := self._logs.get(table)) is None:
            return
        state, writes = self.state(), log.writes
        added_bytes = self._events.added_bytes[table]
        writes.append((state.indexes[table], key, before, added_bytes))
        scale = 1 + len(state.nodes) / FLEET_NODES
        first_bytes = added_bytes - LOG_BYTES_MAX * scale
        while len(writes) > WRITES_MAX * scale or writes[0][-1] < first_bytes:
            log.floor = writes.popleft()[0]
