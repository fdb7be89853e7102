"""A chunk: the changes of consecutive entries, in columns by table, and its stored form.

Every change passes through here, so the columns are built with `zip` and `map`, which run no
bytecode for each one. A reader unpacks only the columns and records that it needs.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import cached_property
from itertools import chain, compress, repeat
from operator import attrgetter, eq, is_, sub
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgspec
import zstandard
from msgspec.structs import replace
from typing_extensions import override

from nodestate.errors import DamagedHistoryError
from nodestate.fsm.tables import Change
from nodestate.history.kinds import KINDS, Kind
from nodestate.model.encoding import msgpack_decoder
from nodestate.model.secrets import without_secrets

FRAME_RECORDS: Final = 32
"""Records that are compressed together, and unpacked to read one of them."""
COMPRESSION_LEVEL: Final = 1

# The hook is for `Timestamp`, and fails for a `Secret`. Maps keep their order, as answers do.
_encode: Final = msgspec.msgpack.Encoder(enc_hook=attrgetter("ns")).encode
_compress: Final = zstandard.ZstdCompressor(
    level=COMPRESSION_LEVEL, write_checksum=True
).compress
_decompress: Final = zstandard.ZstdDecompressor().decompress


class Entry(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An entry of the log that changed something; `at_ns` is 0 if it has no time."""

    index: int
    at_ns: int
    operation: str
    actor: str
    actor_name: str = ""
    reason: str = ""


class Span(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The entries that a chunk stands for, their times, and the tables that they changed.

    A chunk may hold more entries than these: one from a peer is cut to size by its span.
    """

    first: int
    last: int
    earliest_ns: int
    latest_ns: int
    tables: str

    def has(self, table: str) -> bool:
        return f" {table} " in self.tables

    def within(self, first: int, last: int) -> "Span":
        return replace(self, first=max(self.first, first), last=min(self.last, last))


class Packed(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A chunk as it is stored, and sent to a peer."""

    span: Span
    head: bytes
    frames: bytes


class Columns(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What is known of each change of a table without its record; a column may be empty."""

    indexes: list[int]
    is_created: list[bool]
    is_removed: list[bool]
    ids: list[str]
    names: list[str]
    namespaces: list[str]


class _PackedPart(msgspec.Struct, frozen=True, gc=False, array_like=True):
    keys: bytes
    columns: bytes
    first_frame: int


class _Head(msgspec.Struct, frozen=True, gc=False, array_like=True):
    entries: bytes
    parts: dict[str, _PackedPart]
    table_indexes: dict[str, int]


_HEAD: Final = msgpack_decoder(_Head)
_ENTRIES: Final = msgpack_decoder(list[Entry])
_COLUMNS: Final = msgpack_decoder(Columns)
_BLOBS: Final = msgpack_decoder(list[bytes])


def key_hashes(keys: Sequence[Any]) -> Iterator[int]:
    """Return what the file finds the chunks of these records by."""
    return map(crc32, map(_encode, keys))


class Part(NamedTuple):
    """The changes of one table, in order; `before` gives the record before a change."""

    keys: Sequence[Any]
    columns: Callable[[], Columns]
    before: Callable[[int], Any]


class Batch:
    """A chunk in memory, which holds the records themselves.

    `ends` has, for each entry, the number of changes up to and including its own.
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
        self.change_count = len(changes)
        self.table_indexes = table_indexes

    @cached_property
    def span(self) -> Span:
        times = [*filter(None, map(attrgetter("at_ns"), self.entries))] or [0]
        tables = f" {' '.join(self._parts)} "
        return Span(self.first, self.last, min(times), max(times), tables)

    def part(self, table: str) -> Part:
        return self._parts[table][0]

    @cached_property
    def _parts(self) -> dict[str, tuple[Part, Sequence[Any]]]:
        if not self._changes:
            return {}
        tables, keys, befores, afters = zip(*self._changes, strict=True)
        counts = map(sub, self._ends, [0, *self._ends])
        of_entries = map(attrgetter("index"), self.entries)
        indexes = [*chain.from_iterable(map(repeat, of_entries, counts))]
        parts, changed = {}, set(tables)
        for table in filter(changed.__contains__, KINDS):
            columns: Sequence[Sequence[Any]] = keys, indexes, befores, afters
            if len(changed) > 1:
                is_own = [*map(eq, tables, repeat(table))]
                columns = [[*compress(column, is_own)] for column in columns]
            parts[table] = _part(KINDS[table], *columns)
        return parts

    def pack(self) -> Generator[None, None, tuple[Packed, list[int]]]:
        """Return the stored form and its keys' hashes; yields where the caller may pause."""
        frames: list[bytes] = []
        hashes: set[int] = set()
        parts = {}
        for table, (part, images) in self._parts.items():
            columns = _encode(part.columns())
            parts[table] = _PackedPart(_encode(part.keys), columns, len(frames))
            hashes.update(key_hashes(part.keys))
            for start in range(0, len(images), FRAME_RECORDS):
                some = images[start : start + FRAME_RECORDS]
                if any(some):
                    frames.append(_compress(_encode([*map(_encode, some)])))
                    yield
                else:
                    frames.append(b"")
        head = _compress(
            _encode(_Head(_encode(self.entries), parts, self.table_indexes))
        )
        return Packed(self.span, head, _encode(frames)), [*hashes]


def _part(
    kind: Kind,
    keys: Sequence[Any],
    indexes: Sequence[int],
    befores: Sequence[Any],
    afters: Sequence[Any],
) -> tuple[Part, Sequence[Any]]:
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
    )
    images = without_secrets(befores) if kind.has_secrets else befores
    if kind.table is None:
        images = [*zip(befores, afters, strict=True)]
    return Part(keys, lambda: columns, images.__getitem__), images


class _Unpacking(AbstractContextManager[None]):
    """Turns what damaged bytes raise into our own error."""

    @override
    def __exit__(self, kind: object, error: BaseException | None, _: object) -> None:
        faults = (msgspec.MsgspecError, zstandard.ZstdError, LookupError, ValueError)
        if isinstance(error, (*faults, TypeError, MemoryError)):
            raise DamagedHistoryError(f"a chunk cannot be read: {error}") from error


_unpacking: Final = _Unpacking()


class Stored:
    """A chunk from the file. Its methods raise `DamagedHistoryError`."""

    def __init__(self, packed: Packed) -> None:
        self.span = packed.span
        self._frames = packed.frames
        self._parts: dict[str, Part] = {}
        self._frame: tuple[int, list[bytes]] = -1, []
        with _unpacking:
            self._head = _HEAD.decode(_decompress(packed.head))
        self.table_indexes = self._head.table_indexes

    @cached_property
    def entries(self) -> list[Entry]:
        with _unpacking:
            return _ENTRIES.decode(self._head.entries)

    def hashes(self) -> list[int]:
        tables = filter(KINDS.__contains__, self._head.parts)
        return [*{one for name in tables for one in key_hashes(self.part(name).keys)}]

    def part(self, table: str) -> Part:
        if table not in self._parts:
            with _unpacking:
                self._parts[table] = self._unpack(KINDS[table], self._head.parts[table])
        return self._parts[table]

    def _unpack(self, kind: Kind, packed: _PackedPart) -> Part:
        decoded: list[Columns] = []

        def columns() -> Columns:
            if not decoded:
                with _unpacking:
                    decoded.append(_COLUMNS.decode(packed.columns))
            return decoded[0]

        def before(position: int) -> Any:
            if kind.table is not None and columns().is_created[position]:
                return None
            number, place = divmod(position, FRAME_RECORDS)
            number += packed.first_frame
            with _unpacking:
                if self._frame[0] != number:
                    frame = _BLOBS.decode(self._frames)[number]
                    self._frame = number, _BLOBS.decode(_decompress(frame))
                return kind.images.decode(self._frame[1][place])

        return Part(kind.keys.decode(packed.keys), columns, before)


Chunk = Batch | Stored
