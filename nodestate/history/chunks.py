"""Encodes and decodes chunks, the units in which the history is stored.

A chunk holds the changes of consecutive log entries, in columns by table. Its stored form has a
small head, and frames: groups of records that are compressed together.

Every change passes through here, so the columns are built with `zip` and `map`, which run no
bytecode for each change. A reader unpacks only the columns and records that it needs.
"""

from bisect import bisect_left
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import cached_property, partial
from itertools import chain, compress, islice, repeat
from math import ceil
from operator import attrgetter, eq, ge, is_, sub
from typing import Annotated, Any, Final, NamedTuple, override
from zlib import crc32

import msgspec
from msgspec.structs import astuple, replace

from nodestate.errors import DamagedChunkError
from nodestate.formats.compressed import decompress_frame, frame_compressor
from nodestate.fsm.state import ALLOCATIONS
from nodestate.fsm.tables import Change
from nodestate.history.erasing import Erasures
from nodestate.history.kinds import KINDS, Kind
from nodestate.history.patches import make_patches
from nodestate.model.encoding import msgpack_decoder
from nodestate.model.job import JobVersionKey
from nodestate.model.secrets import without_secrets

COMPRESSION_LEVEL: Final = 1
UNPACKED_BYTES_MAX: Final = 64 << 20
"""The largest uncompressed size of a head or a frame. One that claims more is not decompressed."""

# The hook encodes a `Timestamp`, and fails for a `Secret`. Maps keep their order, as they do in the
# API's answers.
_encode: Final = msgspec.msgpack.Encoder(enc_hook=attrgetter("ns")).encode
_compress: Final = frame_compressor(COMPRESSION_LEVEL, has_checksum=True)
_decompress: Final = partial(decompress_frame, bytes_max=UNPACKED_BYTES_MAX)

Storable = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
"""An integer that SQLite can store."""


class Entry(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The history's note of one log entry: its operation, and who asked for it, when and why.

    Only entries that changed something are recorded. `at_ns` is 0 if the entry has no time.
    """

    index: int
    at_ns: int
    operation: str
    actor: str
    actor_name: str = ""
    reason: str = ""


class Span(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The summary of a chunk: its range of log entries, their times, and the tables they changed.

    `tables` has the tables' names, each between spaces. A chunk may hold more entries than its span
    names: a chunk from a peer is cut to size by narrowing only its span.
    """

    first: Storable
    last: Storable
    earliest_ns: Storable
    latest_ns: Storable
    tables: str

    def has(self, table: str) -> bool:
        return f" {table} " in self.tables

    def within(self, first: int, last: int) -> Span:
        return replace(self, first=max(self.first, first), last=min(self.last, last))


class Packed(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A chunk as it is stored, and sent to a peer."""

    span: Span
    head: bytes
    frames: bytes

    @property
    def byte_count(self) -> int:
        return len(self.head) + len(self.frames)


class Indexed(NamedTuple):
    """A packed chunk, and the hashes of its changed records' keys, for the file's index."""

    packed: Packed
    hashes: list[int]

    def within(self, first: int, last: int) -> Indexed:
        span = self.packed.span.within(first, last)
        return Indexed(replace(self.packed, span=span), self.hashes)


class Columns(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The facts about one table's changes that can be read without decoding the records.

    Each list has one item for each change. The lists of ids, names and namespaces are empty for a
    table that lacks them, and `job_ids` for a table that does not need it.
    """

    indexes: list[int]
    is_created: list[bool]
    is_removed: list[bool]
    ids: list[str]
    names: list[str]
    namespaces: list[str]
    job_ids: list[str] = []


class _PackedPart(msgspec.Struct, frozen=True, gc=False, array_like=True):
    keys: bytes
    first_frame: int


class _Head(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The head of a stored chunk, which is all that a reader decodes of a chunk that it skips.

    The head repeats the span and has the frames' checksum, so that a part of one chunk is never
    taken for a part of another. Chunks written by release 0.2.0 lack the checksum.
    """

    span: Span
    parts: dict[str, _PackedPart]
    table_indexes: dict[str, int]
    frames_checksum: int | None = None


class _Details(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The last frame of a stored chunk: its encoded entries, and the `Columns` of each table."""

    entries: bytes
    columns: dict[str, bytes]


_HEAD: Final = msgpack_decoder(_Head)
_DETAILS: Final = msgpack_decoder(_Details)
_ENTRY: Final = msgpack_decoder(Entry)
_ENTRIES: Final = msgpack_decoder(list[Entry])
_COLUMNS: Final = msgpack_decoder(Columns)
_BLOBS: Final = msgpack_decoder(list[bytes])
_RECORDS: Final = msgpack_decoder(list[msgspec.Raw])
_INDEX: Final = attrgetter("index")


def key_hashes(keys: Sequence[Any]) -> Iterator[int]:
    """Return the hash of each key; the file's index finds a record's chunks by that hash."""
    return map(crc32, map(_encode, keys))


class Part(NamedTuple):
    """The changes of one table within a chunk, in order.

    `before(position)` returns the record before that change; for a node in a stored chunk it
    returns a `Patch`. Nodes in a chunk in memory have `afters`, the records after each change. With
    those, a change is shown just as its patch will show it later, even if a restore follows.
    """

    keys: Sequence[Any]
    columns: Callable[[], Columns]
    before: Callable[[int], Any]
    afters: Sequence[Any] = ()


class Batch:
    """A chunk that is not yet encoded: the changes of consecutive entries, with their records.

    `ends` has, for each entry, the number of changes up to and including that entry's.
    `table_indexes` are `State.indexes` before the first entry.
    """

    def __init__(
        self,
        first: int,
        last: int,
        entries: list[Entry],
        ends: list[int],
        changes: list[Change],
        table_indexes: dict[str, int],
    ) -> None:
        self.first = first
        self.last = last
        self.entries = entries
        self._ends = ends
        self._changes = changes
        self.table_indexes = table_indexes

    @cached_property
    def span(self) -> Span:
        times = [*filter(None, map(attrgetter("at_ns"), self.entries))] or [0]
        tables = f" {' '.join(self._parts)} "
        return Span(self.first, self.last, min(times), max(times), tables)

    def entry(self, index: int) -> Entry:
        return self.entries[bisect_left(self.entries, index, key=_INDEX)]

    def part(self, table: str) -> Part:
        return self._parts[table].part

    @cached_property
    def _parts(self) -> dict[str, _Held]:
        if not self._changes:
            return {}
        tables, keys, befores, afters = zip(*self._changes, strict=True)
        counts = map(sub, self._ends, [0, *self._ends], strict=False)
        of_entries = map(attrgetter("index"), self.entries)
        indexes = [*chain.from_iterable(map(repeat, of_entries, counts, strict=False))]
        parts, changed = {}, set(tables)
        for table in filter(changed.__contains__, KINDS):
            columns: Sequence[Sequence[Any]] = keys, indexes, befores, afters
            if len(changed) > 1:
                is_own = [*map(eq, tables, repeat(table))]
                columns = [[*compress(column, is_own)] for column in columns]
            parts[table] = _part(KINDS[table], *columns)
        return parts

    def pack(self, counts: dict[str, int]) -> Generator[None, None, Indexed]:
        """Encode the batch, and return its stored form; yields where the caller may pause.

        `counts` is the number of changes by node, which `make_patches` updates. Pass the same
        dictionary for all batches that are stored.
        """
        frames: list[bytes] = []
        hashes: set[int] = set()
        parts, columns = {}, {}
        for table, (part, befores, afters) in self._parts.items():
            yield
            kind, columns[table] = KINDS[table], _encode(part.columns())
            parts[table] = _PackedPart(_encode(part.keys), len(frames))
            hashes.update(key_hashes(part.keys))
            images: Iterator[Any] = iter(befores)
            if kind.is_patched:
                images = make_patches(part.keys, befores, afters, counts)
            while some := [*islice(images, kind.frame_records)]:
                if any(some):
                    yield
                    frames.append(_compress(_encode(some)))
                else:
                    frames.append(b"")
        head = _Head(self.span, parts, self.table_indexes)
        details = _Details(_encode(self.entries), columns)
        return Indexed(_packed(self.span, head, frames, details), [*hashes])


def _packed(span: Span, head: _Head, frames: list[bytes], details: _Details) -> Packed:
    encoded = _encode([*frames, _compress(_encode(details))])
    head = replace(head, frames_checksum=crc32(encoded))
    return Packed(span, _compress(_encode(head)), encoded)


class _Held(NamedTuple):
    """One table's changes in a `Batch`, with the records before and after each change."""

    part: Part
    befores: Sequence[Any]
    afters: Sequence[Any]


def _part(
    kind: Kind,
    keys: Sequence[Any],
    indexes: Sequence[int],
    befores: Sequence[Any],
    afters: Sequence[Any],
) -> _Held:
    is_removed = [*map(is_, afters, repeat(None))]
    records = afters
    if any(is_removed):
        records = [new or old for new, old in zip(afters, befores, strict=True)]
    columns = Columns(
        [*indexes],
        [*map(is_, befores, repeat(None))],
        is_removed,
        [*map(kind.id_of, records)] if kind.id_of else [],
        [*map(kind.name_of, records)] if kind.name_of else [],
        [*map(kind.namespace_of, records)] if kind.namespace_of else [],
        [*map(kind.job_id_of, records)] if kind.job_id_of and kind.has_job_ids else [],
    )
    images = without_secrets(befores) if kind.has_secrets else befores
    if kind.table is None:
        images = [*zip(befores, afters, strict=True)]
    part = Part(
        keys, lambda: columns, images.__getitem__, afters if kind.is_patched else ()
    )
    return _Held(part, images, afters)


_FAULTS: Final = (
    msgspec.MsgspecError,
    LookupError,
    NotImplementedError,  # msgspec raises it for a MessagePack extension type
    RecursionError,
    TypeError,
    ValueError,
)


class _Unpacking(AbstractContextManager[None]):
    """Turns the errors from decoding a chunk's damaged bytes into `DamagedChunkError`."""

    def __init__(self, first: int) -> None:
        self._first = first

    @override
    def __exit__(self, kind: object, error: BaseException | None, _: object) -> None:
        if isinstance(error, _FAULTS):
            raise DamagedChunkError(self._first, str(error)) from error


class Stored:
    """An encoded chunk from the file or from a peer, whose parts are decoded on demand.

    The constructor and the methods raise `DamagedChunkError`.
    """

    def __init__(self, packed: Packed) -> None:
        span = self.span = packed.span
        self._packed = packed
        self._keys: dict[str, list[Any]] = {}
        self._columns: dict[str, Columns] = {}
        self._frame: tuple[int, list[msgspec.Raw]] = -1, []
        self._unpacking = _Unpacking(span.first)
        with self._unpacking:
            self._head = _HEAD.decode(_decompress(packed.head))
            whole = self._head.span
            if span.first > span.last or span != whole.within(span.first, span.last):
                raise ValueError("it is not of these entries")
            if self._head.frames_checksum not in {None, crc32(packed.frames)}:
                raise ValueError("its checksum is wrong")
        self.table_indexes = self._head.table_indexes

    @cached_property
    def entries(self) -> list[Entry]:
        with self._unpacking:
            return _ENTRIES.decode(self._details.entries)

    def entry(self, index: int) -> Entry:
        """Return the entry with this log index, without decoding all entries."""
        with self._unpacking:
            raw = self._raw_entries
            at = bisect_left(raw, index, key=lambda one: _ENTRY.decode(one).index)
            return _ENTRY.decode(raw[at])

    @cached_property
    def _raw_entries(self) -> list[msgspec.Raw]:
        return _RECORDS.decode(self._details.entries)

    @cached_property
    def _details(self) -> _Details:
        return _DETAILS.decode(_decompress(self._frames[-1]))

    @cached_property
    def _frames(self) -> list[bytes]:
        return _BLOBS.decode(self._packed.frames)

    def verify(self) -> Generator[None, None, Indexed]:
        """Check the whole chunk except the records' fields, and return it with its key hashes.

        Yields where the caller may pause.
        """
        hashes: set[int] = set()
        _ = self.entries
        # A newer release may record more tables.
        for table in filter(self.span.has, KINDS):
            yield
            part = self.part(table)
            part.columns()
            hashes.update(key_hashes(part.keys))
        with self._unpacking:
            for frame in filter(None, self._frames):
                yield
                _decompress(frame)
        return Indexed(self._packed, [*hashes])

    def without(self, erasures: Erasures) -> Generator[None, None, Packed | None]:
        """Return the chunk without the changes that `erasures` cover, or `None` if it has none.

        Changes outside the chunk's span are removed too. All entries stay, because their times are
        needed, but an entry that is left without changes loses its reason. Yields where the caller
        may pause.
        """
        if self._head.span.first >= erasures.index:
            return None
        kept: dict[str, list[bool]] = {}
        tables = [*filter(self.span.has, KINDS)]
        for table in filter(lambda one: KINDS[one].job_id_of, tables):
            yield
            is_kept = self._unerased(table, erasures)
            if not all(is_kept):
                kept[table] = is_kept
        if not kept:
            return None
        frames: list[bytes] = []
        parts, columns, told = {}, {}, set[int]()
        with self._unpacking:
            for table in tables:
                keys, own = self.part(table).keys, self._columns_of(table)
                is_kept = kept.get(table, [True] * len(keys))
                own = Columns(*([*compress(one, is_kept)] for one in astuple(own)))
                parts[table] = _PackedPart(
                    _encode([*compress(keys, is_kept)]), len(frames)
                )
                columns[table] = _encode(own)
                told.update(own.indexes)
                images = compress(self._raw_images(table), is_kept)
                while some := [*islice(images, KINDS[table].frame_records)]:
                    yield
                    frames.append(_compress(_encode(some)))
            entries = [
                one if one.index in told else replace(one, reason="")
                for one in self.entries
            ]
        head = replace(self._head, parts=parts)
        return _packed(self.span, head, frames, _Details(_encode(entries), columns))

    def _unerased(self, table: str, erasures: Erasures) -> list[bool]:
        """Return, for each change in a table of job-related records, whether it is not erased."""
        kind, part = KINDS[table], self.part(table)
        columns = part.columns()
        if kind.table.types[0] is JobVersionKey:
            jobs = [one.job_key for one in part.keys]
        elif kind.table.types[0] is not str:
            jobs = [*part.keys]
        else:
            ids = columns.job_ids if kind.has_job_ids else columns.names
            ids = ids or [self._old_job_id(table, at) for at in range(len(part.keys))]
            jobs = [*zip(columns.namespaces, ids, strict=True)]
        ends = {job: erasures.index_of(*job) for job in {*jobs}}
        return [*map(ge, columns.indexes, map(ends.__getitem__, jobs), strict=False)]

    def _old_job_id(self, table: str, position: int) -> str:
        """Return the job id of a change in a chunk from release 0.2.0, which has no such column.

        For a newly created record such a chunk has only the id and the name, so the job may be
        unknown. The result is then "".
        """
        part = self.part(table)
        name = part.columns().names[position]
        if table == ALLOCATIONS and name.count(".") == 1:
            return name.partition(".")[0]
        return getattr(part.before(position), "job_id", "")

    def _raw_images(self, table: str) -> Iterator[msgspec.Raw | None]:
        count, first = KINDS[table].frame_records, self._head.parts[table].first_frame
        for frame in self._frames[first : first + ceil(len(self._keys[table]) / count)]:
            yield from _RECORDS.decode(_decompress(frame)) if frame else [None] * count

    def part(self, table: str) -> Part:
        with self._unpacking:
            packed, kind = self._head.parts[table], KINDS[table]
            if table not in self._keys:
                self._keys[table] = kind.keys.decode(packed.keys)
        before = partial(self._before, kind, packed.first_frame)
        return Part(self._keys[table], partial(self._columns_of, table), before)

    def _columns_of(self, table: str) -> Columns:
        if table not in self._columns:
            with self._unpacking:
                encoded, count = self._details.columns[table], len(self._keys[table])
                self._columns[table] = _decode_columns(encoded, count, self._head.span)
        return self._columns[table]

    def _before(self, kind: Kind, first_frame: int, position: int) -> Any:
        number, place = divmod(position, kind.frame_records)
        number += first_frame
        try:
            if self._frame[0] != number:
                if not (frame := self._frames[number]):
                    return None  # an empty frame: all its changes created records
                self._frame = number, _RECORDS.decode(_decompress(frame))
            return kind.images.decode(self._frame[1][place])
        except _FAULTS as error:  # `with` would make decoding a patch a third slower
            raise DamagedChunkError(self.span.first, str(error)) from error


def _decode_columns(encoded: bytes, count: int, span: Span) -> Columns:
    columns = _COLUMNS.decode(encoded)
    lengths = [*map(len, astuple(columns))]
    if lengths[:3] != [count] * 3 or not {0, count}.issuperset(lengths):
        raise ValueError("its columns differ in length")
    if count and not span.first <= columns.indexes[0] <= span.last:
        raise ValueError("its columns are of other entries")
    return columns


Chunk = Batch | Stored
