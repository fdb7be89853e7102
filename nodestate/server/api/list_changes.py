"""Finds the changes of a table that alter one reader's list, and waits for such a change.

A filter may take many milliseconds for one record, and thousands of readers may wait. So no
filter runs while an entry is applied. The filters run afterwards, one reader after the other,
and only once for all readers with the same path, query and index.
"""

import asyncio
from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any

from nodestate.clock import Pace, take_turn
from nodestate.server.api.lists import SLICE_NODES, Selection
from nodestate.server.api.sharing import SharedWork
from nodestate.server.api.view import View
from nodestate.server.calls.caller import Caller
from nodestate.server.calls.changes import Changed
from nodestate.server.calls.options import ReadOptions
from nodestate.server.calls.waiting import wait_until
from nodestate.watches.watch import WatchKey


@dataclass(frozen=True, slots=True)
class Sifted:
    """The changes that alter one reader's list, up to the list's index `index`."""

    index: int
    shown: list[tuple[Any, Any]] | None
    """The old and new version of each row that differs; `None` if the changes are forgotten."""


class ReaderQueues:
    """Makes the readers of list changes take turns, and lets identical readers share a result."""

    def __init__(self) -> None:
        self.verdicts: SharedWork[Sifted] = SharedWork()
        self._locks: defaultdict[Hashable, asyncio.Lock] = defaultdict(asyncio.Lock)

    def queue_for(self, *, is_long: bool, step_rows: int) -> asyncio.Lock:
        """Return the lock that a reader holds while it works through its changes.

        Without a lock, a thousand readers would each have a copy of the changes, and each slice
        of the scheduler would wait behind all of them. With only one lock, a cheap reader would
        wait for seconds behind costly ones. So readers of about the same cost share a lock.
        `is_long` says that there are many changes; `step_rows` is smaller for a costly filter.
        """
        return self._locks[is_long, step_rows.bit_length()]


@dataclass(slots=True)
class ListChanges:
    """The changes to a list for one reader, who already has the list as of `index`.

    While the reader waits, `index` is raised past the changes that do not alter its list.
    """

    call: Caller
    path: str
    view: View[Any]
    queues: ReaderQueues
    selection: Selection
    index: int

    def _rows(self, count_max: int | None = None) -> Changed | None:
        """Return the rows written after `index`; `None` if they are unknown, or too many."""
        logs = self.call.backend.change_logs
        if self.view.changed_rows is not None:
            return self.view.changed_rows(logs, self.index, count_max)
        return logs.since(self.view.table.name, self.index, count_max)

    def _shown(self, key: str, old: Any, new: Any) -> tuple[Any, Any] | None:
        """Return a row's old and new version, or `None` if the reader would see no difference.

        A version that is not in the reader's list, for example by its filter, becomes `None`.
        """
        selection = self.selection
        if not key.startswith(selection.prefix):
            return None
        if old is not None and not selection.has(old):
            old = None
        if new is not None and not selection.has(new):
            new = None
        if old is new:
            return None
        if old is None or new is None or selection.look is None:
            return old, new
        return None if selection.look(old) == selection.look(new) else (old, new)

    async def sift(self, *, stops_at_first: bool = False) -> Sifted:
        """Wait for the reader's turn, and return the rows that differ for the reader.

        The result's `shown` is empty if no row differs, and `None` if the changes since `index`
        are not remembered. With `stops_at_first`, at most one row is returned. Raises
        `ConnectionResetError` if the client has disconnected before its turn.
        """
        clock = self.call.backend.clock
        is_long = self._rows(SLICE_NODES) is None
        step_rows = self.selection.step_rows
        async with self.queues.queue_for(is_long=is_long, step_rows=step_rows):
            await take_turn(clock)
            if self.call.is_gone():
                raise ConnectionResetError("the client has gone")
            index = self.view.index(self.call.backend.view.state())
            rows = self._rows()
            if rows is None:
                return Sifted(index, None)
            shown = []
            pace = Pace(clock)
            for key in sorted(rows, reverse=self.selection.is_reverse):
                versions = self._shown(key, *rows[key])
                if versions is not None:
                    shown.append(versions)
                    if stops_at_first:
                        break
                await pace.pause_if_due()
            return Sifted(index, shown)

    async def wait(self, options: ReadOptions, keys: list[WatchKey]) -> None:
        """Return when the reader's list or rights have changed, or the wait is over.

        It also returns if the changes since `index` are not remembered. Raises the errors of
        `wait_until`, for example if the reader has lost the permission to read.
        """
        logs = self.call.backend.change_logs
        more_tables = self.view.also_reads(logs.state)
        logs.remember(self.view.table.name, *more_tables)

        async def has_news() -> bool:
            has_new_rights = self.call.index_of(0) > options.index
            return has_new_rights or await self._has_changed()

        await wait_until(self.call, options, keys, has_news)

    async def _has_changed(self) -> bool:
        """Say whether the reader's list has changed, or the changes are forgotten.

        If neither is the case, `index` is raised past the changes so far.
        """
        list_index = self.view.index(self.call.backend.view.state())
        # A result shared by another reader may be older than the list, so check repeatedly.
        while self.index < list_index:
            verdict = await self.queues.verdicts.result(
                self._question(), lambda: self.sift(stops_at_first=True)
            )
            are_changes_forgotten = verdict.shown is None
            if are_changes_forgotten or verdict.shown:
                return True
            self.index = verdict.index
        return False

    def _question(self) -> Hashable:
        """Return a key that is equal for readers whose lists the same changes would alter."""
        selection = self.selection
        sees_all = selection.sees is None
        return (
            # Routes of one view show different fields: a node's new version alters
            # `/v1/nodes`, but not `/v1/nodes/prometheus`.
            self.path,
            self.view,
            self.index,
            selection.namespace,
            selection.prefix,
            selection.filter,
            self.call.query.get("fields", ""),
            None if sees_all else self.call.identity().permissions,
        )
