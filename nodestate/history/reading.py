"""Reads the history: pages of entries, tables at an earlier index, and diffs of two indexes.

All reading runs in slices on the event loop, through a `Timeline`: a view of the history that stays
at one log index while further entries are applied.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, OrderedDict
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Sequence,
)
from contextlib import asynccontextmanager, suppress
from itertools import islice, repeat
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec

from nodestate.acl.namespace_ages import NamespaceAges
from nodestate.clock import Pace, in_slices
from nodestate.errors import HistoryError, RequestError, TrimmedHistoryError
from nodestate.fsm.state import ALLOCATIONS, JOBS, NODES, REMOVED_ALLOCATIONS, State
from nodestate.fsm.tables import Change, Pinned
from nodestate.history.chunks import Batch, Chunk, Entry, Part, Span, Stored, key_hashes
from nodestate.history.differences import differences, shows_new
from nodestate.history.erasing import Erasures
from nodestate.history.kinds import KINDS, RESTORE
from nodestate.history.patches import Patch, Undoing, compared, renewed_untils
from nodestate.history.recorder import History
from nodestate.interfaces import StateView
from nodestate.model.clock_steps import step_after
from nodestate.model.command import SetConditions
from nodestate.model.encoding import JSON
from nodestate.model.node import Node, NodeKey
from nodestate.model.settings import FIRST_INDEX
from nodestate.model.text import NANOSECONDS, Timestamp, format_rfc3339
from nodestate.wire.history import (
    Action,
    FieldChange,
    HistoryDiff,
    HistoryEntry,
    HistoryGap,
    HistoryPage,
    Moment,
    RecordChange,
)

SHOWN_CHANGES_MAX: Final = 20
"""The maximum number of changed records that are shown for one entry.

Nodes are exempt: a person who looks at a failed rack wants each name, and a batch of nodes has a
limit already.
"""
PAGE_CHANGES_MAX: Final = 4000
"""The number of shown records at which a page takes no further entry."""
LOOKED_UP_KEYS_MAX: Final = 256
"""The maximum number of nodes to look up in the index; for more, reading every chunk is cheaper."""
DIFFERING_RECORDS_MAX: Final = 500
"""The maximum number of records of one kind that a diff shows."""
SEARCH_S_MAX: Final = 0.5
"""How long one page searches; it then ends early, with a token for the next."""
UNDO_S_MAX: Final = 20.0
"""How long a read of the past may take to undo the later changes."""
AHEAD_NS_MAX: Final = 5 * NANOSECONDS
"""How far in the future a requested time may be, since the client's clock may differ.

Such a time is treated as now.
"""
ACTOR_PREFIX_LENGTH_MIN: Final = 8
FETCHED_CHUNKS_MAX: Final = 32
CACHED_CHUNKS_MAX: Final = 64
STEP_RECORDS: Final = 256
"""How many records are handled between two checks of whether to let other tasks run."""
STEP_CHANGES: Final = 16
"""How many changes are decoded between two checks of whether to let other tasks run."""
UNDONE_RECORDS_MAX: Final = 200_000
"""The maximum number of old records of one table that a read of the past may hold in memory."""
COPYING: Final = "a part of the history is being copied from other servers; try again"

_FIRST: Final = attrgetter("first")
_LAST: Final = attrgetter("last")
_SET_CONDITIONS: Final = SetConditions.__struct_config__.tag
_LOST: Final = sentinel("_LOST")


class Subject(NamedTuple):
    """Identifies a changed record, by the facts that a chunk gives without decoding the record."""

    table: str
    key: Any
    id: str
    name: str
    namespace: str


class NodeChange(NamedTuple):
    """One change of a node. `before` is `None` for a new node, and `after` for a purged node."""

    entry: Entry
    key: NodeKey
    before: Node | None
    after: Node | None


class When(msgspec.Struct, frozen=True):
    """A moment in the past: the log index `index`, or the time `at_ns` if `index` is `None`."""

    index: int | None
    at_ns: int = 0


Sees = Callable[[Subject], bool] | None
"""Says whether the reader may see a record; `None` if the reader may see all."""


class Wanted(msgspec.Struct, frozen=True, kw_only=True):
    """The filters that select the entries for one page of the history.

    `count` is the page's size. If `key` is given, all of `tables` must have keys of its type.
    `text` and `value` must be case-folded.
    """

    tables: Collection[str]
    count: int
    key: Any = None
    after_index: int = 0
    last_index: int | None = None
    actor: str = ""
    name: str = ""
    prefix: str = ""
    text: str = ""
    value: str = ""
    since_ns: int = 0
    until_ns: int | None = None
    sees: Sees = None

    def has_time(self, earliest_ns: int, latest_ns: int) -> bool:
        is_late = self.until_ns is not None and earliest_ns > self.until_ns
        return latest_ns >= self.since_ns and not is_late

    def has_actor(self, entry: Entry) -> bool:
        if len(self.actor) >= ACTOR_PREFIX_LENGTH_MIN:
            return entry.actor.startswith(self.actor) or entry.actor_name == self.actor
        return self.actor in {entry.actor, entry.actor_name}


class _Found(NamedTuple):
    """A record that one entry changed.

    `first` and `last` are the positions of the entry's first and last change of the record, among
    the chunk's changes of that table.
    """

    subject: Subject
    chunk: Chunk
    first: int
    last: int


class _Match(NamedTuple):
    """An entry for a page, with the records that it changed and that the filters select.

    `counts` has the number of those records by kind, and `shown` has the ones that are shown.
    """

    entry: Entry
    counts: dict[str, int]
    shown: list[_Found | RecordChange]


@asynccontextmanager
async def reading(history: History, view: StateView) -> AsyncIterator[Timeline]:
    """Yield the history as it is now; entries that are applied meanwhile are not in it."""
    await history.prepare()
    state, timeline = history.state, Timeline(history, view.applied_index())
    state.on_change.append(timeline.note)
    try:
        yield timeline
    except HistoryError as error:
        await history.report(error)
        raise
    finally:
        state.on_change.remove(timeline.note)


class Timeline:
    """A reader's fixed view of the history up to log index `index`, and of the tables there.

    Entries that are applied later do not change the view.
    """

    def __init__(self, history: History, index: int) -> None:
        self._history = history
        self._pace = Pace(history.clock, steps_max=1024)
        self.index = index
        self.ages: NamespaceAges | None = None
        """If set, records and changes that are older than their namespace are hidden. They may
        belong to an earlier owner of the namespace's name."""
        self._began_s = history.clock.monotonic_s()
        self._began = history.began_index, history.began_ns
        self._tables: dict[str, Pinned[Any, Any]] = {
            name: Pinned(history.state, name)
            for name, kind in KINDS.items()
            if kind.table is not None
        }
        self._indexes = history.state.indexes.copy()
        self._clock_steps = history.state.logged_steps
        self._in_memory: dict[int, Chunk] = {}
        self._cached: OrderedDict[int, Chunk] = OrderedDict()
        self._erasures = Erasures(history.state)
        self._is_file_erased = history.file.erased_index >= self._erasures.index
        self._revision = history.revision
        self._awaits_copy = history.awaits_copy and bool(history.peer_ids())
        self._postings: dict[int, list[int]] = {}
        self._unindexed: frozenset[int] = frozenset()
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
        firsts = [*map(_FIRST, spans[1:]), index + 1]
        if spans and spans[0].last == FIRST_INDEX < firsts[0] - 1:
            # The history has the cluster's formation, and then jumps to a snapshot. In an imported
            # cluster no entries lie between, so drop the formation and report no gap.
            del spans[0], firsts[0]
            self._stored_count = max(self._stored_count - 1, 0)
        after_lasts = [span.last + 1 for span in spans]
        pairs = () if after_lasts == firsts else zip(after_lasts, firsts, strict=False)
        self.gaps = [(start, first - 1) for start, first in pairs if start < first]

    def note(self, change: Change) -> None:
        """Keep the record that a change after `index` overwrites, so that the view stays fixed."""
        if change.table in self._tables:
            self._tables[change.table].note(change)

    def _age_s(self) -> float:
        return self._history.clock.monotonic_s() - self._began_s

    def is_hidden(self, table: str, record: Any, index: int) -> bool:
        """Say whether a record, as it was at an index, is to be treated as absent."""
        if self.ages is not None and self.ages.hides_record(index, record):
            return True
        return self._erasures.covers(table, record, index)

    # Chunks

    async def _walk(
        self, spans: Iterable[Span], count: int = 4, *, is_cached: bool = True
    ) -> AsyncIterator[tuple[Span, Chunk]]:
        """Yield each span with its chunk; reads `count` chunks first, then more at a time."""
        rest, count = iter(spans), min(count, FETCHED_CHUNKS_MAX)
        while some := [*islice(rest, count)]:
            known = {
                one.first: self._cached.get(one.first) or self._in_memory.get(one.first)
                for one in some
            }
            missing = [one for one in some if known[one.first] is None]
            packed = {}
            if missing:
                read = await self._history.file.read(missing)
                if self._history.revision != self._revision:
                    raise TrimmedHistoryError  # a peer's chunks may have other bounds
                packed = {one.span.first: one for one in read}
            for span in some:
                chunk = known[span.first]
                if chunk is None:
                    if span.first not in packed:
                        raise TrimmedHistoryError
                    chunk = Stored(packed[span.first])
                    if not self._is_file_erased:
                        chunk = await self._erased(chunk)
                    if is_cached:
                        self._keep(span, chunk)
                elif type(chunk) is Batch and chunk.first < self._erasures.index:
                    whole, _ = await in_slices(chunk.pack({}), self._history.clock)
                    chunk = self._keep(span, await self._erased(Stored(whole)))
                yield span, chunk
                await self._pace.pause_if_due()
            count = min(4 * count, FETCHED_CHUNKS_MAX)

    def _keep(self, span: Span, chunk: Stored) -> Stored:
        self._cached[span.first] = chunk
        if len(self._cached) > CACHED_CHUNKS_MAX:
            self._cached.popitem(last=False)
        return chunk

    async def _erased(self, chunk: Stored) -> Stored:
        rest = await in_slices(chunk.without(self._erasures), self._history.clock)
        return chunk if rest is None else Stored(rest)

    async def _look_up(self, keys: Sequence[Any]) -> None:
        """Look up in the file's index which chunks have these keys, and remember the result."""
        hashes = [*{*key_hashes(keys)}.difference(self._postings)]
        if hashes and self._stored_count:
            found = await self._history.file.find(hashes)
            if self._history.revision != self._revision:
                raise TrimmedHistoryError  # the index may now describe other chunks
            self._postings |= found.firsts
            self._unindexed |= found.unindexed

    async def _look_up_next(self, found: Iterable[_Found]) -> None:
        """Look up, in one query, the chunks that have the next change of each of these records.

        The next change holds the record as it was after this change. Nodes are left out: their
        patches have both sides.
        """
        subjects = (one.subject for one in found)
        await self._look_up([s.key for s in subjects if not KINDS[s.table].is_patched])

    async def _spans_with(
        self, table: str, keys: Collection[Any] | None = None
    ) -> list[Span]:
        """Return the spans that may have changes of a table, or of some of its records."""
        spans = self._spans
        if keys is not None:
            await self._look_up([*keys])
            postings = map(self._postings.get, key_hashes([*keys]), repeat(()))
            firsts = sorted(self._unindexed.union(*postings))
            places = (bisect_left(spans, first, key=_FIRST) for first in firsts)
            stored = [
                spans[place]
                for place, first in zip(places, firsts, strict=True)
                if place < self._stored_count and spans[place].first == first
            ]
            spans = stored + spans[self._stored_count :]
        word = f" {table} "  # `Span.has`, inlined: there may be many thousand spans
        return [span for span in spans if word in span.tables]

    # How far back the history reaches

    def beginning(self) -> Moment:
        """Return where the history begins: the index just before its first entry, and a time."""
        index = self._spans[0].first - 1 if self._spans else self.index
        return Moment(index=index, time=Timestamp(self._time_after(index)))

    async def travel_beginning(self) -> Moment:
        """Return the earliest index to which changes can be undone.

        Changes cannot be undone across a gap in the history, or across a restore.
        """
        index = self.gaps[-1][1] if self.gaps else self.beginning().index
        at_ns = self._time_after(index)
        restores = [one for one in await self._spans_with(RESTORE) if one.last > index]
        async for span, chunk in self._walk(restores[-2:]):
            restored = chunk.part(RESTORE).columns().indexes
            for entry in _entries_of(span, chunk):
                if entry.index in restored and entry.index > index:
                    index, at_ns = entry.index, entry.at_ns
        return Moment(index=index, time=Timestamp(at_ns))

    def _time_after(self, index: int) -> int:
        """Return the earliest time by which entry `index` is known to have been applied."""
        start = bisect_right(self._spans, index, key=_LAST)
        later = map(attrgetter("earliest_ns"), islice(self._spans, start, None))
        began_index, began_ns = self._began
        times = [next(filter(None, later), 0), began_ns if began_index == index else 0]
        return min(filter(None, times), default=self._history.clock.now_ns())

    async def index_at(self, when: When) -> int:
        """Return the index that a read of the past asks for, by number or else by time."""
        index, at_ns, begins = when.index, when.at_ns, await self.travel_beginning()
        if index is None:
            now_ns = self._history.clock.now_ns()
            if at_ns > now_ns + AHEAD_NS_MAX:
                now = format_rfc3339(now_ns - now_ns % NANOSECONDS)
                raise RequestError(f"that time is in the future: it is {now}")
            index = await self._last_index_until(at_ns, begins)
        if index > self.index:
            raise RequestError(
                f"index {index} is not reached: the last is {self.index}"
            )
        if index < begins.index:
            self._check_whole_after(index)
            text = (
                "that is before the history's beginning: this server can go back to"
                f" {format_rfc3339(begins.time.ns)}, index {begins.index}"
            )
            # The older changes may still be in a file that cannot be opened.
            problem = self._history.problem
            raise RequestError(f"{text}; {problem}" if problem else text)
        return index

    async def known_index_at(self, at_ns: int, begins: Moment) -> int:
        """Return the log index at a time, or `begins.index` if the time is before that index.

        `begins` is the result of `travel_beginning`.
        """
        return max(await self._last_index_until(at_ns, begins), begins.index)

    def _check_whole_after(self, index: int) -> None:
        """Raise `TrimmedHistoryError` if entries after `index` are missing, but may soon be back.

        That is the case after damage, while the lost entries are being copied from peers.
        """
        lacking_index = self.gaps[-1][1] if self.gaps else self.beginning().index
        if self._awaits_copy and max(index, 0) < lacking_index:
            raise TrimmedHistoryError(COPYING)

    async def _last_index_until(self, at_ns: int, begins: Moment) -> int:
        """Return the last entry up to a time, or -1 if the time is before `begins`.

        Only the entries up to the end of the time's stretch are searched. After a step back, later
        entries have earlier times.
        """
        step = step_after(self._clock_steps, at_ns)
        last_index = self.index if step is None else step.index - 1
        if last_index < begins.index:
            return -1

        def is_after_step(entry: Entry) -> bool:
            """Say whether the entry got the earlier time before a step back was logged."""
            if step is None or step.length_ns > 0:
                return False
            return step.precedes(entry.index, entry.at_ns)

        spans = [
            span
            for span in reversed(self._spans)
            if span.last > begins.index
            and span.first <= last_index
            and 0 < span.earliest_ns <= at_ns
        ]
        async for span, chunk in self._walk(spans):
            # Search the entries before the span too: a chunk whose span was narrowed still has the
            # times of the whole chunk.
            for entry in reversed(chunk.entries):
                is_within = entry.index <= min(span.last, last_index)
                if is_within and 0 < entry.at_ns <= at_ns and not is_after_step(entry):
                    return entry.index
        return begins.index if at_ns >= begins.time.ns else -1

    # Tables as they were

    async def records_at(
        self,
        table: str,
        index: int,
        keys: Collection[Any] | None = None,
        only: Callable[[Any], bool] | None = None,
    ) -> dict[Any, Any]:
        """Return a table's records by key, as they were at `index`, which comes from `index_at`.

        If `keys` is given, only those records are read. If `only` is given, it filters the records.
        """
        undone = await self._undo(table, index, keys, only)
        if keys is None:
            records = self._tables[table].live.copy()
            undone = self._tables[table].overwritten | undone
        else:
            records = {}
            undone = {key: self._tables[table].get(key) for key in keys} | undone
        for key, record in undone.items():
            if record is None:
                records.pop(key, None)
            else:
                records[key] = record
            await self._pace.pause_if_due()
        if only is None:
            return records
        picked, items = {}, iter(records.items())
        while some := [*islice(items, STEP_RECORDS)]:
            picked.update({key: one for key, one in some if only(one)})
            await self._pace.pause_if_due()
        return picked

    async def _undo(
        self,
        table: str,
        index: int,
        keys: Collection[Any] | None = None,
        only: Callable[[Any], bool] | None = None,
    ) -> dict[Any, Any]:
        """Return the records that changed after `index`, by key, as they were at `index`.

        The value is `None` if the record did not exist then, or if `only` rejects it.
        """
        undone: dict[Any, Any] = {}
        patches: dict[Any, Undoing] = {}  # by node, until a patch has the whole node
        old_count = 0

        def keep(key: Any, record: Any) -> None:
            nonlocal old_count
            if key in patches:
                record = patches.pop(key).undo(record)
            is_kept = record is not None and (only is None or only(record))
            undone[key] = record if is_kept else None
            old_count += is_kept

        spans = [one for one in await self._spans_with(table, keys) if one.last > index]
        if self._history.first_index() > index + 1:
            raise TrimmedHistoryError  # trimmed meanwhile, so `spans` may lack chunks
        async for span, chunk in self._walk(spans):
            part = chunk.part(table)
            if all(map(undone.__contains__, part.keys)):
                continue
            for position in _positions(part.columns().indexes, index + 1, span):
                key = part.keys[position]
                if key not in undone and (keys is None or key in keys):
                    image = part.before(position)
                    if type(image) is not Patch:
                        keep(key, image)
                    elif image.before is not None:
                        keep(key, image.before)
                    elif key in patches:
                        patches[key].add(image)
                    else:
                        patches[key] = Undoing(image)
                if position % STEP_CHANGES == 0:
                    await self._pace.pause_if_due()
            if keys is not None and len(undone) == len(keys):
                break
            self.check_limits(table, old_count + len(patches))
        for key in [*patches]:
            keep(key, self._tables[table].get(key))
            await self._pace.pause_if_due()
        return undone

    def check_limits(self, table: str, undone_count: int) -> None:
        """Refuse a read of the past that holds too many old records, or has taken too long."""
        if undone_count > UNDONE_RECORDS_MAX or self._age_s() > UNDO_S_MAX:
            raise RequestError(
                f"too many {table} have changed since then: a read of the past undoes"
                f" at most {UNDONE_RECORDS_MAX} records, for at most {UNDO_S_MAX:g} s"
            )

    async def undo_nodes(
        self,
        index: int,
        last_index: int,
        undone: dict[NodeKey, Node | None],
        keys: Collection[NodeKey] | None = None,
    ) -> AsyncGenerator[NodeChange]:
        """Yield each change of a node after `index` and up to `last_index`, the newest first.

        `undone` must have the nodes that differed from today's at `last_index`, as they were then.
        Each change is undone in it before the change is yielded. With `keys`, only those nodes are
        read; the caller may remove keys meanwhile.
        """
        is_few = keys is not None and len(keys) <= LOOKED_UP_KEYS_MAX
        spans = await self._spans_with(NODES, keys if is_few else None)
        if self._history.first_index() > index + 1:
            raise TrimmedHistoryError  # as in `_undo`
        spans = [one for one in spans if one.last > index and one.first <= last_index]
        async for span, chunk in self._walk(reversed(spans), is_cached=False):
            if keys is not None and not keys:
                return
            part = chunk.part(NODES)
            if keys is not None and not any(map(keys.__contains__, part.keys)):
                self.check_limits(NODES, 0)
                continue
            indexes = part.columns().indexes
            entries = {one.index: one for one in chunk.entries}
            positions = _positions(indexes, index + 1, span.within(0, last_index))
            for position in reversed(positions):
                key = part.keys[position]
                if keys is not None and key not in keys:
                    continue
                after: Any = (
                    undone[key] if key in undone else self._tables[NODES].get(key)
                )
                before = part.before(position)
                if type(before) is Patch:
                    before = before.before or Undoing(before).undo(after)
                undone[key] = before
                yield NodeChange(entries[indexes[position]], key, before, after)
                await self._pace.pause_if_due()

    async def indexes_at(self, index: int) -> dict[str, int]:
        """Return `State.indexes` as it was at `index`, which must come from `index_at`."""
        indexes = self._indexes.copy()
        if max(indexes.values()) <= index:
            return indexes
        place = bisect_right(self._spans, index, key=_LAST)
        async for span, chunk in self._walk(self._spans[place : place + 1]):
            then = chunk.table_indexes.copy()
            for table in filter(span.has, KINDS):
                columns = chunk.part(table).columns()
                end = bisect_right(columns.indexes, index)
                for at, is_removed in zip(
                    columns.indexes[:end], columns.is_removed, strict=False
                ):
                    for name in _indexes_moved(table, then, is_removed=is_removed):
                        then[name] = max(then.get(name, 0), at)
            for name in [name for name, today in indexes.items() if today > index]:
                indexes[name] = then.get(name, 0)
        return indexes

    # Restores, and the records that they may have changed

    async def restores(self, wanted: Wanted, count_max: int) -> list[Entry]:
        """Return the entries of the newest restores within `wanted`'s times, the newest first."""
        spans = [
            span
            for span in await self._spans_with(RESTORE)
            if wanted.has_time(span.earliest_ns, span.latest_ns)
        ]
        found: list[Entry] = []
        async for span, chunk in self._walk(reversed(spans)):
            indexes = chunk.part(RESTORE).columns().indexes
            for position in reversed(_positions(indexes, 0, span)):
                entry = chunk.entry(indexes[position])
                if wanted.has_time(entry.at_ns, entry.at_ns):
                    found.append(entry)
            if len(found) >= count_max:
                break
        return found[:count_max]

    async def created_index(self, wanted: Wanted) -> int | None:
        """Return the index of the oldest change that `wanted` selects, if it created its record.

        Return 0 if the record is older than that change, or if the search takes too long. Return
        `None` if there is no such change.
        """
        keys = None if wanted.key is None else [wanted.key]
        each = [await self._spans_with(one, keys) for one in wanted.tables]
        give_up_s = self._age_s() + SEARCH_S_MAX
        spans = sorted(set[Span]().union(*each), key=_FIRST)
        async for span, chunk in self._walk(spans, 1, is_cached=False):
            if self._age_s() > give_up_s:
                return 0
            for entry in _entries_of(span, chunk, wanted):
                for step, one in enumerate(_changed_by(entry, chunk, wanted)):
                    if one and not self._is_too_old(one.subject, entry.index):
                        columns = chunk.part(one.subject.table).columns()
                        return entry.index if columns.is_created[one.first] else 0
                    if step % STEP_RECORDS == 0:
                        await self._pace.pause_if_due()
        return None

    # Two moments

    async def diff(
        self, tables: Sequence[str], from_index: int, to_index: int, sees: Sees
    ) -> HistoryDiff:
        """Return the records that differ between two indexes, which must come from `index_at`."""
        counts: Counter[str] = Counter()
        changes: list[RecordChange] = []
        for table in filter(self._tables.__contains__, tables):
            kind, shown = KINDS[table], list[RecordChange]()
            later = await self._undo(table, to_index)
            for key, old in (await self._undo(table, from_index)).items():
                await self._pace.pause_if_due()
                new = later[key] if key in later else self._tables[table].get(key)
                before = None if self.is_hidden(table, old, from_index) else old
                after = None if self.is_hidden(table, new, to_index) else new
                if before == after or (
                    before and after and before.modify_index == after.modify_index
                ):
                    continue
                subject = subject_of(table, key, after or before)
                if sees is not None and not sees(subject):
                    continue
                fields = () if after is None else differences(before, after)
                # A record with secrets is listed anyway: no shown field tells of a changed secret.
                if fields or before is None or after is None or kind.has_secrets:
                    counts[kind.word] += 1
                    if len(shown) < DIFFERING_RECORDS_MAX:
                        action = _action(before is None, after is None)
                        shown.append(_change(subject, action, fields))
            changes += sorted(shown, key=attrgetter("namespace", "name", "id"))
        return HistoryDiff(
            from_index=from_index,
            to_index=to_index,
            counts=dict(counts),
            changes=tuple(changes),
        )

    # Pages of entries

    async def page(self, wanted: Wanted) -> tuple[HistoryPage, int]:
        """Return a page of entries, and the index at which the next page begins, or 0 if none."""
        matches, next_index = await self._search(wanted)
        self._check_whole_after(next_index or wanted.after_index)
        await self._look_up_next(
            one for each in matches for one in each.shown if type(one) is _Found
        )
        entries = [
            HistoryEntry(
                index=entry.index,
                time=Timestamp(entry.at_ns),
                actor=entry.actor,
                actor_name=entry.actor_name,
                reason=entry.reason,
                operation=entry.operation,
                counts=counts,
                changes=await self._all_shown(entry, shown),
            )
            for entry, counts, shown in matches
        ]
        page = HistoryPage(
            entries=tuple(entries),
            begins=self.beginning(),
            travel_begins=await self.travel_beginning(),
            gaps=tuple(HistoryGap(first_index=a, last_index=b) for a, b in self.gaps),
            problem=self._history.problem,
        )
        return page, next_index

    async def _search(self, wanted: Wanted) -> tuple[list[_Match], int]:
        spans = self._spans
        if wanted.key is not None:
            each = [await self._spans_with(one, [wanted.key]) for one in wanted.tables]
            spans = sorted(set[Span]().union(*each), key=_FIRST)
        last_index = self.index if wanted.last_index is None else wanted.last_index
        start = bisect_right(spans, wanted.after_index, key=_LAST)
        candidates = (
            span
            for span in reversed(
                spans[start : bisect_right(spans, last_index, key=_FIRST)]
            )
            if wanted.has_time(span.earliest_ns, span.latest_ns)
            and any(map(span.has, wanted.tables))
        )
        matches: list[_Match] = []
        shown_count = 0
        has_searched = False
        # A single record mostly has one change in a chunk, so a page needs a chunk for each entry.
        chunk_count = 1 if wanted.key is None else wanted.count + 1
        # A patch can be shown without reading other chunks, so each chunk is freed at once: the
        # unpacked chunks of a whole page take megabytes.
        is_patched = all(KINDS[one].is_patched for one in wanted.tables)
        walk = self._walk(candidates, chunk_count, is_cached=not is_patched)
        async for span, chunk in walk:
            if has_searched and self._age_s() > SEARCH_S_MAX:
                return matches, span.last
            has_searched = True
            searched = span.within(wanted.after_index + 1, last_index)
            for step, entry in enumerate(
                reversed(_entries_of(searched, chunk, wanted))
            ):
                # Comparing the records of a whole chunk may take longer than a page may.
                if step and wanted.value and self._age_s() > SEARCH_S_MAX:
                    return matches, entry.index
                match = await self._match(entry, chunk, wanted)
                is_full = (
                    len(matches) == wanted.count or shown_count >= PAGE_CHANGES_MAX
                )
                if match.shown and is_full:
                    return matches, entry.index
                if match.shown:
                    if is_patched:
                        match.shown[:] = await self._all_shown(entry, match.shown)
                    matches.append(match)
                    shown_count += len(match.shown)
        return matches, 0

    async def _match(self, entry: Entry, chunk: Chunk, wanted: Wanted) -> _Match:
        found: dict[tuple[str, Any], _Found] = {}
        for step, one in enumerate(_changed_by(entry, chunk, wanted), 1):
            if one is not None and not self._is_too_old(one.subject, entry.index):
                earlier = found.get(one.subject[:2], one)
                found[one.subject[:2]] = one._replace(first=earlier.first)
            if step % STEP_RECORDS == 0:
                await self._pace.pause_if_due()
        await self._pace.pause_if_due()
        if entry.operation == _SET_CONDITIONS:
            for record, one in [*found.items()]:
                if await self._is_renewal(entry, one):
                    del found[record]
        if wanted.value:
            await self._look_up_next(found.values())
            for record, one in [*found.items()]:
                if not _has_value(await self._shown(entry, one), wanted.value):
                    del found[record]
                await self._pace.pause_if_due()
        counts = Counter(KINDS[table].word for table, _ in found) if found else {}
        shown: list[_Found | RecordChange] = [
            one
            for number, one in enumerate(found.values())
            if number < SHOWN_CHANGES_MAX or one.subject.table == NODES
        ]
        return _Match(entry, dict(counts), shown)

    async def _is_renewal(self, entry: Entry, found: _Found) -> bool:
        """Say whether a change only extends the lifetimes of a node's conditions.

        Pages leave such renewals out, or they would show little else.
        """
        part = found.chunk.part(found.subject.table)
        before = part.before(found.first)
        if type(before) is Patch:
            return before.untils is not None
        if part.afters:
            return renewed_untils(before, part.afters[found.last]) is not None
        after = await self._after(found.subject, entry.index)
        return after is not _LOST and renewed_untils(before, after) is not None

    def _is_too_old(self, subject: Subject, index: int) -> bool:
        if self.ages is None:
            return False
        is_own = subject.table == State.namespaces.name
        return self.ages.hides(subject.id if is_own else subject.namespace, index)

    async def _all_shown(
        self, entry: Entry, shown: Iterable[_Found | RecordChange]
    ) -> tuple[RecordChange, ...]:
        return tuple(
            [
                await self._shown(entry, one) if isinstance(one, _Found) else one
                for one in shown
            ]
        )

    async def _shown(self, entry: Entry, found: _Found) -> RecordChange:
        subject = found.subject
        kind, part = KINDS[subject.table], found.chunk.part(subject.table)
        columns = part.columns()
        action = _action(
            columns.is_created[found.first], columns.is_removed[found.last]
        )
        if action == "removed":
            return _change(subject, action, ())
        if kind.table is None:
            before, after = part.before(found.first)
        elif action == "created" and not shows_new(kind.table.types[1]):
            return _change(subject, action, ())
        elif type(before := part.before(found.first)) is Patch:
            own = range(found.first, found.last + 1)
            before, after = compared(
                [part.before(at) for at in own if part.keys[at] == subject.key]
            )
        elif part.afters and before is not None:
            after = part.afters[found.last]
        else:
            after = await self._after(subject, entry.index)
            if self.is_hidden(subject.table, before, entry.index):
                return _change(subject, action, ())
        await self._pace.pause_if_due()
        if after is _LOST:
            return _change(subject, action, () if action == "created" else None)
        return _change(subject, action, differences(before, after))

    async def _after(self, subject: Subject, index: int) -> Any:
        """Return a record as it was after entry `index`, or `_LOST` if that cannot be known.

        The result is the "before" of the record's next change, or else today's record.
        """
        record, found_index = await self._next_change(subject, index)
        if getattr(record, "modify_index", 0) == index:
            return record
        # A change that the history lacks, in a gap or by a restore, may lie in between.
        is_interrupted = any(index < first <= found_index for first, _ in self.gaps)
        if record is None or is_interrupted:
            return _LOST
        # Judge by the restore's own index, not by its chunk's span: chunk bounds differ by server.
        spans = await self._spans_with(RESTORE)
        near = (one for one in spans if one.last > index and one.first <= found_index)
        async for _, chunk in self._walk(near):
            restores = chunk.part(RESTORE).columns().indexes
            if any(index < one <= found_index for one in restores):
                return _LOST
        return record

    async def _next_change(self, subject: Subject, index: int) -> tuple[Any, int]:
        spans = await self._spans_with(subject.table, [subject.key])
        for one in spans[bisect_right(spans, index, key=_LAST) :]:
            if self._unindexed and self._age_s() > UNDO_S_MAX:
                raise TrimmedHistoryError  # a retry will find more chunks indexed
            # Read one chunk at a time: the change is mostly in the first or the second.
            async for span, chunk in self._walk([one]):
                part = chunk.part(subject.table)
                indexes = part.columns().indexes
                positions = _positions(indexes, index + 1, span)
                later = part.keys[positions.start : positions.stop]
                if subject.key in later:
                    position = positions[later.index(subject.key)]
                    return part.before(position), indexes[position]
        return self._tables[subject.table].get(subject.key), self.index


def _indexes_moved(
    table: str, names: Collection[str], *, is_removed: bool
) -> Collection[str]:
    """Return the names in `State.indexes` whose index a change in `table` advances."""
    if table == RESTORE:
        return [*names]
    if table == ALLOCATIONS and is_removed:
        return table, REMOVED_ALLOCATIONS
    if table == State.job_versions.name:
        # A job version is also removed with its last allocation, which does not change the job.
        return () if is_removed else (JOBS,)
    return (JOBS if table == State.job_summaries.name else table,)


def subject_of(table: str, key: Any, record: Any) -> Subject:
    kind = KINDS[table]
    return Subject(
        table,
        key,
        kind.id_of(record) if kind.id_of else kind.id_of_key(key),
        kind.name_of(record) if kind.name_of else "",
        kind.namespace_of(record) if kind.namespace_of else "",
    )


def _action(is_created: bool, is_removed: bool) -> Action:
    return "removed" if is_removed else "created" if is_created else "updated"


def _change(
    subject: Subject, action: Action, fields: tuple[FieldChange, ...] | None
) -> RecordChange:
    return RecordChange(
        kind=KINDS[subject.table].word,
        id=subject.id,
        namespace=subject.namespace,
        name=subject.name,
        action=action,
        fields=fields,
    )


def _has_value(change: RecordChange, value: str) -> bool:
    return any(
        value in (part if type(part) is str else JSON.encode(part).decode()).casefold()
        for field in change.fields or ()
        for part in (field.name, field.before, field.after)
        if part is not None
    )


def _positions(indexes: list[int], first: int, span: Span) -> range:
    """Return the positions of the changes from index `first` on, within a span."""
    start = bisect_left(indexes, max(first, span.first))
    return range(start, bisect_right(indexes, span.last))


def _places(part: Part, key: Any) -> Iterator[int]:
    """Yield the positions of one record's changes."""
    at = -1
    with suppress(ValueError):
        while True:
            yield (at := part.keys.index(key, at + 1))


def _entries_of(span: Span, chunk: Chunk, wanted: Wanted | None = None) -> list[Entry]:
    """Return a chunk's entries within `span`; with `wanted`, only those that may match it."""
    if wanted is not None and wanted.key is not None:
        own: set[int] = set()
        for part in map(chunk.part, filter(span.has, wanted.tables)):
            own.update(part.columns().indexes[at] for at in _places(part, wanted.key))
        indexes = [one for one in sorted(own) if span.first <= one <= span.last]
        entries = [*map(chunk.entry, indexes)]
    else:
        entries, index_of = chunk.entries, attrgetter("index")
        start = bisect_left(entries, span.first, key=index_of)
        entries = entries[start : bisect_right(entries, span.last, key=index_of)]
    if wanted is None:
        return entries
    if wanted.actor:
        entries = [*filter(wanted.has_actor, entries)]
    return [one for one in entries if wanted.has_time(one.at_ns, one.at_ns)]


def _changed_by(entry: Entry, chunk: Chunk, wanted: Wanted) -> Iterator[_Found | None]:
    """Yield each change of an entry, or `None` in place of one that is not wanted."""
    text = wanted.text
    about = (entry.operation, entry.actor, entry.actor_name, entry.reason)
    if text and text in "\n".join(about).casefold():
        text = ""
    for table in filter(chunk.span.has, wanted.tables):
        kind, part = KINDS[table], chunk.part(table)
        columns = part.columns()
        start = bisect_left(columns.indexes, entry.index)
        for position in range(start, bisect_right(columns.indexes, entry.index)):
            key = part.keys[position]
            id_ = columns.ids[position] if columns.ids else kind.id_of_key(key)
            name = columns.names[position] if columns.names else ""
            if (
                wanted.key not in (None, key)
                or wanted.name not in {"", name}
                or (wanted.prefix and not _begins(table, id_, wanted.prefix))
                or (text and text not in f"{id_}\n{name}".casefold())
            ):
                yield None
                continue
            namespace = columns.namespaces[position] if columns.namespaces else ""
            subject = Subject(table, key, id_, name, namespace)
            is_seen = wanted.sees is None or wanted.sees(subject)
            yield _Found(subject, chunk, position, position) if is_seen else None


def _begins(table: str, id_: str, prefix: str) -> bool:
    if table == State.nodes.name:  # a node's id keeps its registered letter case
        return id_.lower().startswith(prefix.lower())
    return id_.startswith(prefix)
