"""Reading the history: pages of entries, and tables as they were at an index."""

from bisect import bisect_left, bisect_right
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from itertools import compress, islice, repeat
from operator import attrgetter, eq
from typing import Any, Final, NamedTuple

import msgspec

from nodestate.clock import Pace
from nodestate.errors import HistoryError, RequestError
from nodestate.fsm.tables import Change
from nodestate.history.chunks import Chunk, Entry, Span, Stored, key_hashes
from nodestate.history.differences import differences
from nodestate.history.kinds import KINDS, RESTORE
from nodestate.history.recorder import History
from nodestate.model.secrets import without_secrets
from nodestate.model.text import Timestamp, format_rfc3339
from nodestate.ports import StateView
from nodestate.wire.history import (
    HistoryEntry,
    HistoryGap,
    HistoryPage,
    Moment,
    RecordChange,
)

SHOWN_CHANGES_MAX: Final = 20
"""Changed records that are shown of one entry."""
SEARCHED_CHUNKS_MAX: Final = 1024
"""Chunks that one page looks through; it then ends early, with a token for the next."""
FETCHED_CHUNKS_MAX: Final = 32
CACHED_CHUNKS_MAX: Final = 64
UNDONE_RECORDS_MAX: Final = 200_000
"""Old records of one table that a read of the past may hold in memory."""
TRIMMED: Final = "the history was trimmed while it was read; try again"

_FIRST: Final = attrgetter("first")
_LAST: Final = attrgetter("last")
_LOST: Final = object()


class Subject(NamedTuple):
    """One changed record, as far as it is known without decoding it."""

    table: str
    key: Any
    id: str
    name: str
    namespace: str


class Wanted(msgspec.Struct, frozen=True, kw_only=True):
    """Which entries a page has. With a `key` there is one table; `text` is in lower case."""

    tables: Collection[str]
    count: int
    key: Any = None
    after_index: int = 0
    last_index: int | None = None
    actor: str = ""
    text: str = ""
    since_ns: int = 0
    until_ns: int | None = None
    sees: Callable[[Subject], bool] | None = None

    def has_time(self, earliest_ns: int, latest_ns: int) -> bool:
        is_late = self.until_ns is not None and earliest_ns > self.until_ns
        return latest_ns >= self.since_ns and not is_late


class _Found(NamedTuple):
    """A record that an entry changed, and the positions of its first and last change."""

    subject: Subject
    chunk: Chunk
    first: int
    last: int


@asynccontextmanager
async def reading(history: History, view: StateView) -> AsyncIterator["Timeline"]:
    """Yield the history as it is now; entries that are applied meanwhile are not in it."""
    await history.prepare()
    state, timeline = history.state, Timeline(history, view.applied_index())
    state.observers.append(timeline.note)
    try:
        yield timeline
    except HistoryError as error:
        await history.report(error)
        raise
    finally:
        state.observers.remove(timeline.note)


class Timeline:
    """The history up to `index`, and the tables at that index."""

    def __init__(self, history: History, index: int) -> None:
        self._history = history
        self._pace = Pace(history.clock, steps_max=1024)
        self.index = index
        self.changed_index = history.changed_index
        self._began = history.began_index, history.began_ns
        # A restore replaces these maps, and changes none of them.
        self._tables = {name: getattr(history.state, name, None) for name in KINDS}
        self._indexes = history.state.indexes.copy()
        self._overwritten: dict[str, dict[Any, Any]] = {name: {} for name in KINDS}
        self._in_memory: dict[int, Chunk] = {}
        self._cached: OrderedDict[int, Chunk] = OrderedDict()
        self._postings: dict[int, list[int]] = {}
        # During a replay the file is ahead of the state.
        spans = self._spans = history.spans[
            : bisect_right(history.spans, index, key=_FIRST)
        ]
        if spans:
            spans[-1] = spans[-1].within(0, index)
        self._stored_count = len(spans)
        for batch in history.unwritten(index):
            first = spans[-1].last + 1 if spans else 0
            if batch.last >= first:
                spans.append(batch.span.within(first, index))
                self._in_memory[spans[-1].first] = batch
        firsts = [*map(_FIRST, spans), index + 1]
        self.gaps = [
            (last + 1, first - 1)
            for last, first in zip(map(_LAST, spans), firsts[1:], strict=True)
            if last + 1 < first
        ]

    def note(self, change: Change) -> None:
        """Keep what an entry after `index` overwrites."""
        if change.table in KINDS:
            self._overwritten[change.table].setdefault(change.key, change.before)

    # Chunks

    async def _walk(self, spans: Sequence[Span]) -> AsyncIterator[tuple[Span, Chunk]]:
        """Yield the chunks of spans, reading ever more of them at a time."""
        start, count = 0, 4
        while some := spans[start : start + count]:
            known = {
                one.first: self._in_memory.get(one.first) or self._cached.get(one.first)
                for one in some
            }
            missing = [one for one in some if known[one.first] is None]
            packed = {}
            if missing:
                read = await self._history.file.read(missing)
                packed = {one.span.first: one for one in read}
            for span in some:
                chunk = known[span.first]
                if chunk is None:
                    if span.first not in packed:
                        raise RequestError(TRIMMED)
                    chunk = self._cached[span.first] = Stored(packed[span.first])
                    if len(self._cached) > CACHED_CHUNKS_MAX:
                        self._cached.popitem(last=False)
                yield span, chunk
                await self._pace.pause_if_due()
            start, count = start + count, min(4 * count, FETCHED_CHUNKS_MAX)

    async def _look_up(self, keys: Sequence[Any]) -> None:
        """Learn which chunks of the file have these keys."""
        hashes = [*{*key_hashes(keys)}.difference(self._postings)]
        if hashes and self._stored_count:
            self._postings |= await self._history.file.find(hashes)

    async def _spans_with(self, table: str, key: Any = None) -> list[Span]:
        """Return the spans that may have changes of a table, or of one of its records."""
        spans = self._spans
        if key is not None:
            await self._look_up([key])
            firsts = self._postings.get(next(key_hashes([key])), [])
            places = (bisect_left(spans, first, key=_FIRST) for first in firsts)
            stored = [
                spans[place]
                for place, first in zip(places, firsts, strict=True)
                if place < self._stored_count and spans[place].first == first
            ]
            spans = stored + spans[self._stored_count :]
        return [span for span in spans if span.has(table)]

    # How far it reaches

    async def beginning(self) -> Moment:
        """Return the index after which entries are known, and the time from which."""
        index = self._spans[0].first - 1 if self._spans else self.index
        return Moment(index=index, time=Timestamp(self._time_after(index)))

    async def travel_beginning(self) -> Moment:
        """Return the earliest index to which changes can be undone: not past a gap or restore."""
        index = self.gaps[-1][1] if self.gaps else (await self.beginning()).index
        at_ns = self._time_after(index)
        restores = [one for one in await self._spans_with(RESTORE) if one.last > index]
        async for span, chunk in self._walk(restores[-2:]):
            restored = chunk.part(RESTORE).columns().indexes
            for entry in _entries_of(span, chunk):
                if entry.index in restored and entry.index > index:
                    index, at_ns = entry.index, entry.at_ns
        return Moment(index=index, time=Timestamp(at_ns))

    def _time_after(self, index: int) -> int:
        """Return the earliest time of which it is known that `index` was applied by then."""
        start = bisect_right(self._spans, index, key=_LAST)
        later = map(attrgetter("earliest_ns"), islice(self._spans, start, None))
        began_index, began_ns = self._began
        times = [next(filter(None, later), 0), began_ns if began_index == index else 0]
        return min(filter(None, times), default=self._history.clock.now_ns())

    async def index_at(self, *, index: int | None, at_ns: int) -> int:
        """Return the index that a read of the past asks for, by number or else by time."""
        begins = await self.travel_beginning()
        if index is None:
            index = await self._last_index_until(at_ns, begins)
        if index > self.index:
            raise RequestError(
                f"index {index} is not reached: the last is {self.index}"
            )
        if index < begins.index:
            raise RequestError(
                "that is before the history's beginning: this server can go back to"
                f" {format_rfc3339(begins.time.ns)}, index {begins.index}"
            )
        return index

    async def _last_index_until(self, at_ns: int, begins: Moment) -> int:
        spans = [
            span
            for span in reversed(self._spans)
            if span.last > begins.index and 0 < span.earliest_ns <= at_ns
        ]
        async for span, chunk in self._walk(spans):
            for entry in reversed(_entries_of(span, chunk)):
                if 0 < entry.at_ns <= at_ns:
                    return entry.index
        return begins.index if at_ns >= begins.time.ns else -1

    # Tables as they were

    async def records_at(
        self, table: str, index: int, key: Any = None
    ) -> dict[Any, Any]:
        """Return a table, or with `key` only that record, at an index from `index_at`."""
        undone: dict[Any, Any] = {}
        seen: set[Any] = set()
        if key is None:
            records: dict[Any, Any] = self._tables[table].copy()  # type: ignore[union-attr]  # a table of the state
            undone = self._overwritten[table].copy()
        else:
            records, undone = {}, {key: self._latest(table, key)}
        spans = [one for one in await self._spans_with(table, key) if one.last > index]
        old_count = 0
        async for span, chunk in self._walk(spans):
            part = chunk.part(table)
            if seen.issuperset(part.keys):
                continue
            for position in _positions(part.columns().indexes, index + 1, span):
                changed = part.keys[position]
                if changed not in seen and key in (None, changed):
                    seen.add(changed)
                    undone[changed] = part.before(position)
                    old_count += undone[changed] is not None
                    await self._pace.pause_if_due()
            if old_count > UNDONE_RECORDS_MAX:
                raise RequestError(
                    f"more than {UNDONE_RECORDS_MAX} {table} have changed since then"
                )
            if key in seen:
                break
        for changed, record in undone.items():
            if record is None:
                records.pop(changed, None)
            else:
                records[changed] = record
            await self._pace.pause_if_due()
        return records

    async def table_index_at(self, tables: Sequence[str], index: int) -> int:
        """Return the last entry up to `index` that changed one of the tables.

        The first table is the one with an index. If that entry is not known, it is `index`.
        """
        if self._indexes[tables[0]] <= index:
            return self._indexes[tables[0]]
        floor = (await self.travel_beginning()).index
        spans = [
            span
            for span in reversed(self._spans)
            if span.first <= index and span.last > floor and any(map(span.has, tables))
        ]
        async for span, chunk in self._walk(spans):
            changed = [
                one
                for table in filter(span.has, tables)
                for one in chunk.part(table).columns().indexes
                if span.first <= one <= min(index, span.last)
            ]
            if changed:
                return max(*changed, floor)
        return floor

    def _latest(self, table: str, key: Any) -> Any:
        overwritten = self._overwritten[table]
        if key in overwritten:
            return overwritten[key]
        return self._tables[table].get(key)  # type: ignore[union-attr]  # a table of the state

    # Pages of entries

    async def page(self, wanted: Wanted) -> tuple[HistoryPage, int]:
        """Return a page, and the index at which the next one begins; 0 after the last."""
        found, next_index = await self._search(wanted)
        updated = (one for _, changed in found for one in changed[:SHOWN_CHANGES_MAX])
        await self._look_up([one.subject.key for one in updated])
        entries = []
        for entry, changed in found:
            shown = changed[:SHOWN_CHANGES_MAX]
            entries.append(
                HistoryEntry(
                    index=entry.index,
                    time=Timestamp(entry.at_ns),
                    actor=entry.actor,
                    actor_name=entry.actor_name,
                    reason=entry.reason,
                    operation=entry.operation,
                    counts=dict(
                        Counter(KINDS[one.subject.table].word for one in changed)
                    ),
                    changes=tuple([await self._shown(entry, one) for one in shown]),
                )
            )
        page = HistoryPage(
            entries=tuple(entries),
            begins=await self.beginning(),
            travel_begins=await self.travel_beginning(),
            gaps=tuple(HistoryGap(first_index=a, last_index=b) for a, b in self.gaps),
            problem=self._history.problem,
        )
        return page, next_index

    async def _search(
        self, wanted: Wanted
    ) -> tuple[list[tuple[Entry, list[_Found]]], int]:
        spans = self._spans
        if wanted.key is not None:
            spans = await self._spans_with(next(iter(wanted.tables)), wanted.key)
        last_index = self.index if wanted.last_index is None else wanted.last_index
        candidates = (
            span.within(0, last_index)
            for span in reversed(spans)
            if span.first <= last_index
            and span.last > wanted.after_index
            and wanted.has_time(span.earliest_ns, span.latest_ns)
            and any(map(span.has, wanted.tables))
        )
        found: list[tuple[Entry, list[_Found]]] = []
        async for span, chunk in self._walk([*islice(candidates, SEARCHED_CHUNKS_MAX)]):
            for entry in reversed(_entries_of(span, chunk, wanted)):
                if changed := _changed_by(entry, chunk, wanted):
                    if len(found) == wanted.count:
                        return found, entry.index
                    found.append((entry, changed))
                await self._pace.pause_if_due()
        following = next(candidates, None)
        return found, 0 if following is None else following.last

    async def _shown(self, entry: Entry, found: _Found) -> RecordChange:
        subject = found.subject
        kind, part = KINDS[subject.table], found.chunk.part(subject.table)
        change = RecordChange(
            kind=kind.word,
            id=subject.id,
            namespace=subject.namespace,
            name=subject.name,
        )
        if part.columns().is_removed[found.last]:
            return msgspec.structs.replace(change, action="removed")
        if part.columns().is_created[found.first]:
            change = msgspec.structs.replace(change, action="created")
        if kind.table is None:
            before, after = part.before(found.first)
        elif change.action == "created":
            return change
        else:
            before = part.before(found.first)
            after = await self._after(subject, entry.index)
        await self._pace.pause_if_due()
        fields = None if after is _LOST else differences(before, after)
        return msgspec.structs.replace(change, fields=fields)

    async def _after(self, subject: Subject, index: int) -> Any:
        """Return a record after entry `index`, which is what its next change found."""
        table, key = subject.table, subject.key
        spans = [one for one in await self._spans_with(table, key) if one.last > index]
        record, found_index = await self._next_change(spans, subject, index)
        if KINDS[table].has_secrets:
            record = without_secrets(record)
        if getattr(record, "modify_index", 0) == index:
            return record
        # Something that is not in the history may have changed it in between.
        is_interrupted = any(index < first <= found_index for first, _ in self.gaps)
        is_restored = any(
            one.last > index and one.first <= found_index
            for one in await self._spans_with(RESTORE)
        )
        return _LOST if record is None or is_interrupted or is_restored else record

    async def _next_change(
        self, spans: list[Span], subject: Subject, index: int
    ) -> tuple[Any, int]:
        for one in spans:  # one at a time: mostly the first or the second has it
            async for span, chunk in self._walk([one]):
                part = chunk.part(subject.table)
                indexes = part.columns().indexes
                positions = _positions(indexes, index + 1, span)
                later = part.keys[positions.start : positions.stop]
                if subject.key in later:
                    position = positions[later.index(subject.key)]
                    return part.before(position), indexes[position]
        return self._latest(subject.table, subject.key), self.index


def _positions(indexes: list[int], first: int, span: Span) -> range:
    """Return the positions of the changes from index `first` on, within a span."""
    start = bisect_left(indexes, max(first, span.first))
    return range(start, bisect_right(indexes, span.last))


def _entries_of(span: Span, chunk: Chunk, wanted: Wanted | None = None) -> list[Entry]:
    """Return the entries within a span; with `wanted`, those that it may be about."""
    entries, index_of = chunk.entries, attrgetter("index")
    first = max(span.first, wanted.after_index + 1) if wanted else span.first
    start = bisect_left(entries, first, key=index_of)
    entries = entries[start : bisect_right(entries, span.last, key=index_of)]
    if wanted is None:
        return entries
    if wanted.key is not None:
        part = chunk.part(next(iter(wanted.tables)))
        own = compress(part.columns().indexes, map(eq, part.keys, repeat(wanted.key)))
        entries = [*compress(entries, map({*own}.__contains__, map(index_of, entries)))]
    if wanted.actor:
        entries = [
            one for one in entries if wanted.actor in (one.actor, one.actor_name)
        ]
    return [one for one in entries if wanted.has_time(one.at_ns, one.at_ns)]


def _changed_by(entry: Entry, chunk: Chunk, wanted: Wanted) -> list[_Found]:
    """Return the wanted records that an entry changed, each once."""
    text = wanted.text
    about = (entry.operation, entry.actor, entry.actor_name, entry.reason)
    if text and text in "\n".join(about).lower():
        text = ""
    found: dict[tuple[str, Any], _Found] = {}
    for table in filter(chunk.span.has, wanted.tables):
        kind, part = KINDS[table], chunk.part(table)
        columns = part.columns()
        start = bisect_left(columns.indexes, entry.index)
        for position in range(start, bisect_right(columns.indexes, entry.index)):
            key = part.keys[position]
            if wanted.key not in (None, key):
                continue
            subject = Subject(
                table,
                key,
                columns.ids[position] if columns.ids else kind.id_of_key(key),
                columns.names[position] if columns.names else "",
                columns.namespaces[position] if columns.namespaces else "",
            )
            if text and text not in f"{subject.id}\n{subject.name}".lower():
                continue
            if wanted.sees is None or wanted.sees(subject):
                earlier = found.get((table, key))
                first = position if earlier is None else earlier.first
                found[table, key] = _Found(subject, chunk, first, position)
    return [*found.values()]
