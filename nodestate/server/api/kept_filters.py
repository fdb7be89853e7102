"""A cache of the keys that pass each recent filter, updated from the table's changes.

The keys depend on the filter alone, so readers share them. Caching a filter runs it on every
record of the table, which is done only for a caller who may see every record. Any other caller
could learn about hidden records from the time that the filter takes.
"""

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from itertools import islice
from typing import Any, Final

from nodestate.clock import Clock, Pace
from nodestate.server.api.lists import Selection, short_rows_max
from nodestate.server.api.view import View
from nodestate.server.calls.changes import ChangeLogs

FILTER_BYTES_MAX: Final = 16 << 20
"""The maximum size of the filter cache: enough for two million keys, or for 20,000 filters with few
keys. The least recently used filters are evicted first."""
KEY_BYTES: Final = 8
EMPTY_BYTES: Final = 700
"""The estimated size of a cached filter without its text and keys."""
SPARE_STEPS_MAX: Final = 256
"""How many steps one update of a cached filter may take beyond two passes over the table.

An update that needs more is given up: writes arrive faster than the filter tests them.
"""


class Matches:
    """The sorted keys that pass one filter, as of the table's index `index`.

    `keys` is right only while `is_complete`. A step never awaits and reads the current table, so
    concurrent readers can take steps in turn and share the work.
    """

    def __init__(self) -> None:
        self.keys: list[str] = []
        self.index = -1
        self.byte_count = 0
        self._scanned_to: str | None = ""
        """The last key that the first pass has tested; `None` once that pass has ended."""
        self._changed: set[str] = set()
        """The keys that were written, and have to be tested again."""

    @property
    def is_complete(self) -> bool:
        return self._scanned_to is None and not self._changed

    def step(self, view: View[Any], logs: ChangeLogs, selection: Selection) -> None:
        """Test the filter on the next few records, and update `keys`.

        The steps first pass over the whole table, and then test the records that were written
        since. If the changes since the last step are no longer known, the first pass begins
        again.
        """
        is_wanted = selection.is_wanted
        assert is_wanted is not None
        step_rows = selection.step_rows
        state = logs.state
        table = view.table
        changed = logs.since(table.name, self.index)
        if changed is None:
            self.keys = []
            self._scanned_to = ""
            self._changed = set()
        self._changed.update(changed or ())
        self.index = state.indexes[table.name]
        records = getattr(state, table.name)
        rows = view.rows_in(state)
        if self._scanned_to is not None:
            assert table.order is not None, "its keys are sorted"
            ordered = getattr(state, table.order.name)
            start = bisect_right(ordered, self._scanned_to)
            some = ordered[start : start + step_rows]
            self.keys += [key for key in some if is_wanted(rows[key])]
            self._scanned_to = some[-1] if len(some) == step_rows else None
            return
        for key in [*islice(self._changed, step_rows)]:
            at = bisect_left(self.keys, key)
            was_listed = self.keys[at : at + 1] == [key]
            is_listed = key in records and is_wanted(rows[key])
            if is_listed and not was_listed:
                self.keys.insert(at, key)
            elif was_listed and not is_listed:
                del self.keys[at]
            self._changed.remove(key)


class KeptFilters:
    """Caches which keys pass the most recently used filters, by table name and filter text."""

    def __init__(self, logs: ChangeLogs, clock: Clock) -> None:
        self._logs = logs
        self._clock = clock
        self._kept: OrderedDict[tuple[str, str], Matches] = OrderedDict()
        self._byte_count = 0

    async def update(self, view: View[Any], selection: Selection) -> None:
        """Bring the cached keys of the selection's filter up to date, within a limit of steps.

        A read of one page or one prefix may need to scan only a part of the table. So its filter
        is only noted the first time, and is run on the whole table when the filter is used again.
        Until then, or if the steps run out, `passed` returns `None`. Without a filter, this does
        nothing.
        """
        if not selection.filter or selection.is_wanted is None:
            return
        name = view.table.name, selection.filter
        is_partial_read = selection.per_page or selection.prefix
        is_put_off = is_partial_read and name not in self._kept
        found = self._kept.setdefault(name, Matches())
        self._kept.move_to_end(name)
        row_count = view.table.count(self._logs.state)
        step_count = 2 * row_count // selection.step_rows + SPARE_STEPS_MAX
        if is_put_off:
            step_count = 0
        pace = Pace(self._clock)
        try:
            for _ in range(step_count):
                found.step(view, self._logs, selection)
                if found.is_complete:
                    break
                await pace.pause_if_due()
        finally:
            size = EMPTY_BYTES + len(selection.filter) + KEY_BYTES * len(found.keys)
            if self._kept.get(name) is found:
                self._byte_count += size - found.byte_count
                found.byte_count = size
            while self._byte_count > FILTER_BYTES_MAX:
                _, oldest = self._kept.popitem(last=False)
                self._byte_count -= oldest.byte_count

    def is_nearly_current(self, view: View[Any], selection: Selection) -> bool:
        """Say whether `update` has only a few changed records to test."""
        table = view.table.name
        found = self._kept.get((table, selection.filter))
        if found is None or not found.is_complete:
            return False
        count_max = short_rows_max(selection.step_rows)
        return self._logs.since(table, found.index, count_max) is not None

    def passed(self, view: View[Any], selection: Selection) -> list[str] | None:
        """Return the keys that pass a selection's filter now, `None` if they are not known."""
        table = view.table.name
        found = self._kept.get((table, selection.filter))
        if found is None or found.index != self._logs.state.table_index(table):
            return None
        return found.keys if found.is_complete else None
