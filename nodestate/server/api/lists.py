"""Paging of lists, and caches of encoded records and lists.

Records are immutable, so an encoding is valid while the state holds the same object. A list
is valid for one index of its table. A record that is removed leaves the caches.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import replace

from nodestate.clock import Clock, Pace, in_slices, take_turn
from nodestate.fsm.indexes import ByCreation
from nodestate.fsm.state import ALLOCATIONS, State
from nodestate.languages.query.paging import positions_from
from nodestate.model.allocation import Allocation
from nodestate.model.job import Job, JobKey, JobVersionKey, job_text
from nodestate.model.steps import Steps, mapped
from nodestate.server.api.replies import Body
from nodestate.server.api.shapes import (
    encode_allocation,
    encode_job_of_allocation,
    join_list,
    with_task_ports,
)
from nodestate.server.api.sharing import SharedLists
from nodestate.server.api.view import IsSeen, Rows, View
from nodestate.server.calls.options import ALL_NAMESPACES
from nodestate.watches.watch import WatchKey, prefix_key, table_key

SLICE_NODES: Final = 128
"""Records that are handled between two checks whether to yield to the event loop."""
SHORT_STEPS_MAX: Final = 8
"""Filtering that takes more steps than this counts as a scan, and waits behind other scans."""
THREAD_PARTS_MIN: Final = 8192
"""The number of records from which a list is joined on a thread; it then has several megabytes."""
ENTRY_BYTES_MAX: Final = 128 << 20
"""The limit on one table's cached list entries; it is enough for about 150,000 nodes."""
STRAY_ENTRIES_MAX: Final = 1000
"""When the cache has this many more entries than the table has records, it is cleaned up."""
LISTS_MAX: Final = 4
"""How many whole lists of one table are cached; each is of one namespace, or of all."""
PICKED_ROWS_MAX: Final = 4096
"""The maximum number of rows that are copied one by one after they pass a cached filter. If more
rows pass, the whole table is copied."""
KEPT_BYTES_MAX: Final = 64 << 20
"""The limit on the cached single records of one kind; the oldest are evicted first."""
JOB_BYTES_MAX: Final = 16 << 20
"""The limit on the cache of jobs in the form in which allocations embed them."""

_LAST_CHARACTER: Final = chr(0x10FFFF)


def slices(length: int, size: int = SLICE_NODES) -> Iterator[slice]:
    """Yield slices that cover `length` items, so that the caller can pause between them."""
    for start in range(0, length, size):
        yield slice(start, start + size)


def short_rows_max(step_rows: int) -> int:
    """Return the maximum number of rows that a filter may test without counting as a scan."""
    return SHORT_STEPS_MAX * step_rows


async def encode_parts[T](
    clock: Clock, records: Sequence[T], encode: Callable[[T], bytes]
) -> list[bytes]:
    """Return the JSON of each record, yielding to the event loop now and then."""
    return await in_slices(mapped(encode, records), clock)


async def joined(parts: Sequence[bytes]) -> Body:
    """Return the JSON list of encoded parts."""
    if len(parts) < THREAD_PARTS_MIN:
        return Body(join_list(parts))
    # Copying 100 MB takes a tenth of a second, and `join` releases the interpreter lock.
    return Body(await asyncio.to_thread(join_list, parts))


# Which records a list has, and how they are read


Creation = tuple[int, str]
"""A record's create index and its id, which is the sort key of lists in order of creation."""


class Selection(msgspec.Struct, frozen=True):
    """Describes a list request: which records it wants, in which order, and from which page.

    - `token` is where the page begins: the first record's key, or its `Creation` if
      `is_by_creation`. It is empty for the first page.
    - `is_wanted` tests a row against the request's filter.
    - `sees` says whether the caller may see a row; it is `None` if the caller may see all rows.
    - `filter` is the expression behind `is_wanted`. It is set only if the result depends on the
      record alone, and the keys that pass are to be cached (see `kept_filters`).
    - `look` returns what the list shows of a row. It is set if a write may leave that unchanged.
    - `step_rows` is how many rows `is_wanted` may test without a pause.
    """

    namespace: str = ALL_NAMESPACES
    prefix: str = ""
    token: str | tuple[Any, ...] = ""
    per_page: int = 0
    is_reverse: bool = False
    is_by_creation: bool = False
    is_wanted: Callable[[Any], bool] | None = None
    sees: IsSeen | None = None
    filter: str = ""
    look: Callable[[Any], object] | None = None
    step_rows: int = SLICE_NODES

    def is_whole(self) -> bool:
        """Say whether the whole namespace is selected, in the default order."""
        is_part = self.prefix or self.token or self.per_page or self.is_reverse
        return not is_part and self.is_wanted is None and self.sees is None

    def has_all(self) -> bool:
        """Say whether every record under the prefix is listed, so that none needs to be tested."""
        is_any_wanted = self.is_wanted is None and self.sees is None
        return is_any_wanted and self.namespace == ALL_NAMESPACES

    def is_one_step(self) -> bool:
        """Say whether the page is found by looking at no more than `SLICE_NODES` records."""
        return 0 < self.per_page < SLICE_NODES and self.has_all()

    def has(self, record: Any) -> bool:
        """Say whether a record under the prefix is in the list."""
        is_of_all = self.namespace == ALL_NAMESPACES
        if not is_of_all and record.namespace != self.namespace:
            return False
        if self.sees is not None and not self.sees(record):
            return False
        return self.is_wanted is None or self.is_wanted(record)


class SortedRows(msgspec.Struct, frozen=True):
    """A table's rows at one index, with their keys in sorted order.

    `creations` has the rows' sorted `Creation` keys, if the table can be listed in order of
    creation. `is_by_namespace` says that each key is a pair which begins with the namespace.
    """

    index: int
    records: Rows
    keys: Sequence[Any]
    creations: list[Creation] | None = None
    is_by_namespace: bool = False

    def copy(self) -> SortedRows:
        """Return a copy that later changes of the state do not affect."""
        return replace(
            self,
            records=self.records.copy(),
            keys=[*self.keys],
            creations=None if self.creations is None else self.creations.copy(),
        )


_NO_ROWS: Final = SortedRows(-1, {}, [])


class Page[T](NamedTuple):
    """One page of a list: its records in order, and the first record of the next page, if any."""

    records: list[T]
    following: T | None


def _steps(table: SortedRows, selection: Selection) -> Steps[Page[Any]]:
    """Find the selected page; this generator yields between steps, and returns the page."""
    records, per_page = table.records, selection.per_page
    is_by_creation = selection.is_by_creation
    keys = (table.creations or []) if is_by_creation else table.keys
    positions = positions_from(
        keys,
        selection.token or None,
        is_reverse=selection.is_reverse,
        within=_within(table, selection),
    )
    # Keys sort by namespace first, so across namespaces an id prefix is not one range of keys.
    is_prefix_of_all = (
        table.is_by_namespace
        and selection.prefix
        and selection.namespace == ALL_NAMESPACES
    )
    has_all = selection.has_all() and not is_prefix_of_all
    if has_all and per_page:
        positions = positions[: per_page + 1]
    found: list[Any] = []
    for piece in slices(len(positions), selection.step_rows):
        places = _at(keys, positions[piece])
        ids: Iterable[Any] = map(itemgetter(1), places) if is_by_creation else places
        if is_prefix_of_all:
            ids = (key for key in ids if key[1].startswith(selection.prefix))
        part = map(records.__getitem__, ids)
        found += part if has_all else filter(selection.has, part)
        # Find one record more than the page holds: the next page begins with that record.
        if per_page and len(found) > per_page:
            return Page(found[:per_page], found[per_page])
        if piece.stop < len(positions):
            yield
    return Page(found, None)


def _at(keys: Sequence[Any], positions: range) -> Sequence[Any]:
    """Return the keys at consecutive positions, ascending or descending."""
    if positions.step > 0:
        return keys[positions.start : positions.stop]
    return keys[positions.stop + 1 : positions.start + 1][::-1]


def _within(table: SortedRows, selection: Selection) -> range | None:
    """Return the range of the keys with the selection's prefix, `None` for all."""
    keys, prefix = table.keys, selection.prefix
    if table.is_by_namespace and selection.namespace != ALL_NAMESPACES:
        begin, length = (selection.namespace, prefix), len(prefix)
        end = bisect_right(keys, begin, key=lambda key: (key[0], key[1][:length]))
        return range(bisect_left(keys, begin), end)
    if not prefix or table.is_by_namespace or selection.is_by_creation:
        return None
    end = bisect_left(keys, prefix + _LAST_CHARACTER)
    return range(bisect_left(keys, prefix), end)


# The lists of a table


class EncodedList(msgspec.Struct, frozen=True):
    """The JSON of a whole list, and the table's index at which it was built."""

    index: int
    body: Body


class TableLists[R]:
    """Builds the lists and pages of one view, and caches their encodings.

    A list is built from a copy of the table, so that the work can yield to the event loop.
    """

    def __init__(self, view: View[R], clock: Clock) -> None:
        self._view = view
        self._clock = clock
        by_creation = (
            one.name for one in view.table.indexes if type(one) is ByCreation
        )
        self._creations = next(by_creation, "")
        self._key_of: Callable[[Any], Hashable] = view.id_of
        if view.is_keyed_by_namespace:
            self._key_of = lambda row: (row.namespace, view.id_of(row))
        self._entries: dict[Hashable, tuple[R, bytes]] = {}
        self._entry_bytes = 0
        self._copy = _NO_ROWS
        self._kept: dict[str, EncodedList] = {}
        self._making: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def _rows(self, state: State) -> SortedRows:
        """Return the rows as they are now, without copying them if the table is sorted."""
        view, order = self._view, self._view.table.order
        index = view.index(state)
        if self._copy.index == index:
            return self._copy
        records, rows = getattr(state, view.table.name), view.rows_in(state)
        # A view's own `dict` of rows may have keys that the table lacks.
        keyed = rows if isinstance(rows, dict) else records
        if order is None or keyed is not records:
            self._copy = SortedRows(index, rows.copy(), sorted(keyed))
            return self._copy
        return SortedRows(
            index,
            rows,
            getattr(state, order.name),
            getattr(state, self._creations) if self._creations else None,
            view.is_keyed_by_namespace,
        )

    def watched(self, state: State, selection: Selection) -> list[WatchKey]:
        """Return the watch keys that a write touches if it may change the selected list."""
        name, beginning = self._view.table.name, selection.prefix
        if self._view.is_keyed_by_namespace:
            namespace = selection.namespace
            is_of_all = namespace == ALL_NAMESPACES
            beginning = "" if is_of_all else job_text(JobKey((namespace, beginning)))
        own = prefix_key(name, beginning) if beginning else table_key(name)
        return [own, *map(table_key, self._view.also_reads(state))]

    def token_of(self, row: Any, selection: Selection) -> str:
        """Return the `next_token` of the page that begins with `row`, or "" if `row` is `None`."""
        if row is None:
            return ""
        id_ = self._view.id_of(row)
        if self._view.is_keyed_by_namespace:
            return f"{row.namespace}.{id_}"  # a namespace has no dot
        return f"{row.create_index}.{id_}" if selection.is_by_creation else id_

    async def whole(self, state: State, namespace: str = ALL_NAMESPACES) -> EncodedList:
        """Return the encoded list of a whole namespace, as of the current index or later.

        Only one list of each namespace is built at a time.
        """
        wanted_index = self._view.index(state)
        kept = self._kept.get(namespace)
        if kept is not None and kept.index >= wanted_index:
            return kept
        # The lock also resumes only one waiting request in each turn of the event loop.
        async with self._making.setdefault(namespace, asyncio.Lock()):
            kept = self._kept.get(namespace)
            if kept is None or kept.index < wanted_index:
                kept = await self._make(state, namespace)
            return kept

    async def _make(self, state: State, namespace: str) -> EncodedList:
        copy = self.copy(state)
        selection = Selection(namespace, is_by_creation=copy.creations is not None)
        page = await in_slices(_steps(copy, selection), self._clock)
        body = await joined(await self.entries(page.records))
        made = EncodedList(copy.index, body)
        self._kept.pop(namespace, None)
        self._kept[namespace] = made
        if len(self._kept) > LISTS_MAX:
            del self._kept[next(iter(self._kept))]
        return made

    async def needs_scan(self, state: State, selection: Selection) -> bool:
        """Say whether answering needs a scan, that is, testing many rows.

        A page needs no scan if the first rows fill it.
        """
        table = self._rows(state)
        within = _within(table, selection)
        row_count = len(table.keys if within is None else within)
        if row_count <= short_rows_max(selection.step_rows):
            return False
        if not selection.per_page:
            return True
        await take_turn(self._clock)
        try:
            next(_steps(self._rows(state), selection))
        except StopIteration:
            return False
        return True

    async def page(
        self, state: State, selection: Selection, passed: list[str] | None = None
    ) -> tuple[int, Page[R]]:
        """Return a page, as of now or later, and its index.

        `passed` are the keys that pass the filter now, if they are known. The table is copied
        only for a page that takes more than one slice.
        """
        table = self._rows(state)
        if passed is not None:
            table = replace(table, keys=passed)
            selection = replace(selection, is_wanted=None, step_rows=SLICE_NODES)
        try:
            next(_steps(table, selection))
        except StopIteration as end:
            return table.index, end.value
        if passed is None:
            table = self.copy(state)
        elif len(passed) > PICKED_ROWS_MAX:
            table = replace(self.copy(state), keys=[*passed])
        else:
            picked: Rows = {key: table.records[key] for key in passed}
            table = replace(table, records=picked, keys=[*passed])
        return table.index, await in_slices(_steps(table, selection), self._clock)

    async def entries(self, rows: Sequence[R]) -> list[bytes]:
        """Return the JSON of each row, yielding to the event loop now and then.

        The cache is read here as well as in `entry`, so that a cached row costs no function call.
        """
        parts: list[bytes] = []
        pace = Pace(self._clock)
        for piece in slices(len(rows)):
            found = map(self._entries.get, map(self._key_of, rows[piece]))
            parts += [
                kept[1] if kept is not None and kept[0] is row else self.entry(row)
                for row, kept in zip(rows[piece], found, strict=True)
            ]
            await pace.pause_if_due()
        return parts

    def entry(self, record: R) -> bytes:
        """Return a record's encoded list entry, from the cache if possible.

        A full cache evicts nothing: lists are read from end to end, so evicting the oldest
        would miss every time.
        """
        id_ = self._key_of(record)
        kept = self._entries.get(id_)
        if kept is not None:
            # A derived row is a new object each time, made of the same records.
            if kept[0] is record or (self._view.rows and kept[0] == record):
                return kept[1]
            self._forget(id_)
        encoded = self._view.encode(record)
        if self._entry_bytes + len(encoded) <= ENTRY_BYTES_MAX:
            self._entries[id_] = record, encoded
            self._entry_bytes += len(encoded)
        return encoded

    def _forget(self, id_: Hashable) -> None:
        self._entry_bytes -= len(self._entries.pop(id_)[1])

    def note_removal(self, key: Hashable) -> None:
        """Drop a removed record from the cache, and all cached lists, which are now outdated."""
        if key in self._entries:
            self._forget(key)
        self._copy = _NO_ROWS
        self._kept.clear()

    def copy(self, state: State) -> SortedRows:
        """Return a copy of the table as it is now; callers at the same index share the copy."""
        table = self._rows(state)
        if self._copy.index < table.index:
            self._copy = table.copy()
        if len(self._entries) > len(table.keys) + STRAY_ENTRIES_MAX:
            present = {self._key_of(table.records[key]) for key in table.keys}
            for id_ in self._entries.keys() - present:
                self._forget(id_)
        return self._copy


class Lists:
    """Holds the list cache of each view; `lists[view]` returns it, and creates it if needed."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._by_view: dict[View[Any], TableLists[Any]] = {}
        self.shared = SharedLists()

    def __getitem__[R](self, view: View[R]) -> TableLists[R]:
        lists = self._by_view.get(view)
        if lists is None:
            lists = self._by_view[view] = TableLists(view, self._clock)
        return lists

    def note_removal(self, table: str, key: Hashable) -> None:
        for view, lists in self._by_view.items():
            if view.table.name == table:
                lists.note_removal(key)


# Single records


class _Kept(NamedTuple):
    record: object
    other: object
    body: Body


class RecordCache[K: Hashable]:
    """Caches the JSON of single records, by key.

    An entry is valid while the records from which it was encoded are the same objects.
    """

    def __init__(self, bytes_max: int = KEPT_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        # Not a plain `dict`, which gets slower each time that its first item is removed.
        self._kept: OrderedDict[K, _Kept] = OrderedDict()
        self._kept_bytes = 0

    def body(
        self, key: K, encode: Callable[[], bytes], record: object, other: object = None
    ) -> Body:
        """Return the JSON cached for `record` and `other`, or else call `encode` and cache it."""
        kept = self._kept.get(key)
        if kept is not None:
            if kept.record is record and kept.other is other:
                return kept.body
            self.drop(key)
        body = Body(encode())
        self._kept[key] = _Kept(record, other, body)
        self._kept_bytes += len(body.plain)
        while self._kept_bytes > self._bytes_max and len(self._kept) > 1:
            self.drop(next(iter(self._kept)))
        return body

    def drop(self, key: K) -> None:
        if (kept := self._kept.pop(key, None)) is not None:
            self._kept_bytes -= len(kept.body.plain)


class AllocationCache:
    """Caches the full JSON of allocations, which embeds the job version that each one runs."""

    def __init__(self) -> None:
        self._kept: RecordCache[str] = RecordCache()
        self._jobs: RecordCache[JobVersionKey] = RecordCache(JOB_BYTES_MAX)

    def note_removal(self, table: str, key: Any) -> None:
        if table == ALLOCATIONS:
            self._kept.drop(key)
        elif table == State.job_versions.name:
            self._jobs.drop(key)

    def body(self, state: State, allocation: Allocation) -> Body:
        """Return the JSON for a read of one allocation, with its job taken from `state`."""
        shown, job = with_task_ports(allocation), state.job_of(allocation)
        if shown is allocation:
            return self.with_job(allocation, job)
        return Body(encode_allocation(shown, encode_job_of_allocation(job)))

    def with_job(self, allocation: Allocation, job: Job | None) -> Body:
        def encode() -> bytes:
            if job is None:
                return encode_allocation(allocation, encode_job_of_allocation(None))
            key = allocation.version_key
            encoded = self._jobs.body(
                key, lambda: bytes(encode_job_of_allocation(job)), job
            )
            return encode_allocation(allocation, msgspec.Raw(encoded.plain))

        return self._kept.body(allocation.id, encode, allocation, job)
