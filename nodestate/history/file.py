"""Stores one server's history in an SQLite file; only this module talks to SQLite.

Each row of `chunks` is a chunk: the changes of consecutive log entries. `postings` is the index. A
posting pairs the hash of a record's key with a chunk that has changes of that record. The postings
are divided into generations, and new ones go into the newest generation, so that insertions touch
only a few hot pages however large the file is.

SQLite has no checksums, and a lost posting looks like a record that did not change. So the table
`seal` has a sum of the postings for each range of hashes, and a lookup adds up the range that it
reads and compares the sums. A chunk whose postings the seal does not cover is `unindexed`: readers
must assume that it may have any record. Chunks are unindexed after damage, and in a file that
release 0.2.0 has written.

The `sqlite3` module gives up the interpreter lock at every row, and getting the lock back from a
busy event loop takes milliseconds. Therefore many values are passed in and out as one JSON text.

Every statement must work with SQLite 3.26, which RHEL 8 has; `tests/history/test_old_sqlite.py`
guards that.
"""

import asyncio
import os
import shutil
import sqlite3
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from itertools import pairwise
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgspec
from msgspec.structs import astuple, replace

from nodestate.errors import (
    DamagedHistoryError,
    DamagedPostingsError,
    HistoryError,
    system_reason,
)
from nodestate.history.chunks import Indexed, Packed, Span
from nodestate.model.encoding import MSGPACK
from nodestate.system.portable import exists, is_file, started_pool, sync_all

FILE_NAME: Final = "history.sqlite"
LOG_NAME: Final = f"{FILE_NAME}-wal"
COPY_NAME: Final = f"{FILE_NAME}.tmp"
"""The name of the copy that `rewrite` makes. A server's start removes files with this suffix."""
FORMAT: Final = 1
READABLE_FORMATS: Final = (FORMAT, 2)
"""Releases up to 0.12.0 gave the number 2 to a file with unindexed chunks. Its layout is the same."""
FOREIGN: Final = "its path leads to another server's data"
FILE_MODE: Final = 0o600
PAGE_BYTES: Final = 4096
POSTING_BYTES: Final = 24
"""The maximum number of bytes that one posting takes in the file."""
GENERATION_POSTINGS_MAX: Final = 1 << 14
TRANSACTION_BYTES_MAX: Final = 16 << 20
UNSYNCED_BYTES_MAX: Final = 4 << 20
"""The maximum number of bytes written between two checkpoints; one large sync would delay the
journal's syncs."""
KEPT_BYTES_MIN: Final = 2 << 20
"""The size that the history may always grow to, however full the disk is."""
SHORT_TRANSACTION_BYTES: Final = 256 << 10
"""How many bytes are added or freed at once while the disk is nearly full, unless one chunk is
larger."""
VALUES_MAX: Final = 999
"""How many values one statement takes in SQLite before 3.32."""
READ_BYTES: Final = 1 << 20
BUCKET_BITS: Final = 22
"""Hashes that differ only in this many low bits share one sum in the seal."""
MODULUS: Final = 65521
_TERM: Final = f"(hash % {MODULUS} + 1) * (first % {MODULUS} + 1)"
"""The SQL for what a posting adds to its sum in the seal; any flipped bit changes the value."""
_FORMAT_VERSIONS: Final = slice(18, 20)
"""Where SQLite's header has its two format versions. With a version above 2, SQLite treats the file
as read-only."""


class Bounds(NamedTuple):
    """The limits on the history's use of the disk.

    `bytes_max` is for the file and its write-ahead log together. The file stops growing when less
    than `free_bytes_min` is free on its disk.
    """

    bytes_max: int
    free_bytes_min: int

    @property
    def transaction_bytes(self) -> int:
        """Return how many bytes one transaction may add; a larger chunk cannot be stored."""
        return min(self.bytes_max // 12, TRANSACTION_BYTES_MAX)

    @property
    def working_bytes(self) -> int:
        """Return the room for one more transaction, and for the write-ahead log."""
        return 4 * self.transaction_bytes

    @property
    def kept_bytes(self) -> int:
        """Return the size that the file is trimmed to."""
        return self.bytes_max - self.working_bytes


def cost_of(chunk: Indexed) -> int:
    """Return the bytes that a chunk takes in the file, at most."""
    return chunk.packed.byte_count + POSTING_BYTES * len(chunk.hashes) + PAGE_BYTES


class _Seal(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The sums that the file's index must add up to, by which damage to the index is found.

    The seal is written in the same transaction that changes the index.
    """

    sums: tuple[int, ...] = (0,) * (1 << 32 - BUCKET_BITS)
    chunk_sum: int = 0
    """The sum of one checksum per indexed chunk.

    Each covers a chunk's first index and generation.
    """
    erased_index: int = 0


class Found(NamedTuple):
    """The result of a lookup in the file's index; each chunk is named by its first log index.

    `firsts` has the chunks for each hash. The chunks in `unindexed` may have any hash.
    """

    firsts: dict[int, list[int]]
    unindexed: frozenset[int]


_SCHEMA: Final = """
BEGIN;
CREATE TABLE IF NOT EXISTS owner (cluster_id TEXT NOT NULL, format INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS spans (
    first INTEGER PRIMARY KEY, last INTEGER NOT NULL, earliest_ns INTEGER NOT NULL,
    latest_ns INTEGER NOT NULL, tables TEXT NOT NULL, checksum INTEGER NOT NULL,
    generation INTEGER NOT NULL);
CREATE INDEX IF NOT EXISTS spans_by_generation ON spans (generation);
CREATE TABLE IF NOT EXISTS chunks (
    first INTEGER PRIMARY KEY, head BLOB NOT NULL, frames BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS generations (generation INTEGER PRIMARY KEY);
CREATE TABLE IF NOT EXISTS postings (
    generation INTEGER, hash INTEGER, first INTEGER,
    PRIMARY KEY (generation, hash, first)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS seal (
    id INTEGER PRIMARY KEY, content BLOB NOT NULL, checksum INTEGER NOT NULL);
COMMIT;
"""
_TABLES: Final = ("owner", "spans", "chunks", "generations", "postings", "seal")
_OF_MACHINE: Final = frozenset(
    {
        sqlite3.SQLITE_BUSY,
        sqlite3.SQLITE_CANTOPEN,
        sqlite3.SQLITE_FULL,
        sqlite3.SQLITE_INTERRUPT,
        sqlite3.SQLITE_IOERR,
        sqlite3.SQLITE_LOCKED,
        sqlite3.SQLITE_NOMEM,
        sqlite3.SQLITE_PERM,
        sqlite3.SQLITE_READONLY,
    }
)
"""SQLite's errors that are about the disk, the memory or a lock, and not the file's content."""
_OF_CONTENT: Final = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB})
_SUMS: Final = msgspec.json.Decoder(dict[int, int])
_LOOKED_UP: Final = msgspec.json.Decoder(dict[int, tuple[int, list[int]]])
_SUSPICIOUS: Final = (
    sqlite3.Error,
    msgspec.MsgspecError,
    LookupError,
    OverflowError,
    TypeError,
    ValueError,
)
"""The exceptions that damage can cause; a damaged row may have values of any type."""


class HistoryFile:
    """The SQLite file that stores one server's history as chunks of changes.

    The file is used on a thread of its own, which starts at the first call. If `directory` is
    `None`, the database is in memory and is used on the event loop, as simulations need.

    Calls raise `HistoryError`, or `DamagedHistoryError` if only `discard` can help.
    """

    def __init__(self, directory: Path | None) -> None:
        self._path = None if directory is None else directory / FILE_NAME
        self._thread: ThreadPoolExecutor | None = None
        self._connection: sqlite3.Connection | None = None
        self._bounds = Bounds(0, 0)
        self._inode = 0
        self._examined_error = ""  # the last error after which the file was found sound
        self._is_shrinkable = True
        self._seal = _Seal()
        self._generations: dict[int, int] = {}  # by each indexed chunk's first index
        self._chunk_counts: Counter[int] = Counter()  # by generation
        self._generation = 0
        self._posted: set[int] = set()  # chunks ever posted in this generation
        self._posting_room = 0  # how many more postings this generation takes
        self._unused_bytes = 0
        self._free_bytes = 0
        self._frozen_bytes = 0  # the size limit while the disk is nearly full; else 0
        self.is_path_foreign: Callable[[], bool] = lambda: False
        """Says whether the path now leads to another server's data. SQLite finds its files by path,
        so the file is not used while that is so."""
        self.unindexed: frozenset[int] = frozenset()
        """The chunks that the method `index` has yet to index, each named by its first log
        index."""
        self.byte_count = 0
        """The bytes in use, as of the last write."""
        self.is_new = False
        """Whether the last `open` created the file."""
        self.was_seal_broken = False
        """Whether the last `open` found a seal that was damaged or did not match the chunks."""

    @property
    def is_disk_short(self) -> bool:
        """Say whether the disk is nearly full: the file stops growing, to spare the journal."""
        return self._frozen_bytes > 0

    @property
    def transaction_bytes(self) -> int:
        """Return how many bytes are added in one transaction, unless one chunk is larger."""
        usual = self._bounds.transaction_bytes
        return min(usual, SHORT_TRANSACTION_BYTES) if self.is_disk_short else usual

    @property
    def kept_bytes(self) -> int:
        """Return the size that the file is trimmed to.

        On a nearly full disk the file does not grow, but does not shrink either: no backup has the
        history, and whatever has filled the disk would soon take the freed space too.
        """
        usual = self._bounds.kept_bytes
        return min(usual, self._frozen_bytes) if self.is_disk_short else usual

    @property
    def erased_index(self) -> int:
        """Return the index of the last erasure whose data is gone from every byte of the file."""
        return self._seal.erased_index

    @property
    def has_room_for_copy(self) -> bool:
        return self._path is None or self._free_bytes >= 2 * self.byte_count

    @property
    def is_there(self) -> bool:
        """Say whether the file or its write-ahead log may exist, whether or not it is open."""
        with suppress(OSError):
            return any(map(is_file, self._paths()))
        return True

    @property
    def can_shrink(self) -> bool:
        return self._is_shrinkable and self._unused_bytes > self.transaction_bytes

    async def open(self, cluster_id: str, bounds: Bounds) -> list[Span]:
        """Open or create the file, and return the spans of its chunks in order."""
        self._bounds = bounds
        return await self._run(self._open, cluster_id)

    async def check(self) -> None:
        """Measure the disk; raise if the file was deleted, which SQLite would not notice."""
        await self._run(self._check)

    async def add(self, chunks: Sequence[Indexed]) -> None:
        """Store chunks in one transaction; each replaces any chunk with the same first index."""
        await self._run(self._add, chunks)

    async def index(self, chunks: Sequence[Indexed]) -> None:
        """Store the postings of chunks that are `unindexed`."""
        await self._run(self._index, chunks)

    async def discard_index(self) -> None:
        """Make all chunks `unindexed`."""
        await self._run(self._discard_index)

    async def read(self, spans: Sequence[Span]) -> list[Packed]:
        """Return the chunks of these spans, leaving out any chunk that was removed meanwhile."""
        return await self._run(self._read, spans)

    async def find(self, hashes: Sequence[int]) -> Found:
        """Return the chunks that may have these hashes, or raise `DamagedPostingsError`."""
        return await self._run(self._find, hashes)

    async def remove(self, firsts: Sequence[int]) -> None:
        """Remove the chunks that begin at these indexes."""
        await self._run(self._remove, firsts)

    async def shrink(self) -> None:
        """Give some of the unused pages back to the file system."""
        await self._run(self._shrink)

    async def rewrite(self, cluster_id: str) -> list[Span]:
        """Replace the file by a copy of its rows, and return the spans as `open` does.

        Only a copy is sure to keep nothing of deleted rows. Their bytes may otherwise remain in
        free pages, in the unused parts of other pages, or in the write-ahead log.
        """
        return await self._run(self._rewrite, cluster_id)

    async def set_erased_index(self, index: int) -> None:
        await self._run(self._set_erased_index, index)

    async def sync(self) -> None:
        """Make all stored chunks durable."""
        await self._run(self._execute, "PRAGMA wal_checkpoint")

    async def discard(self) -> None:
        """Delete the file; `open` makes a new one."""
        await self._run(self._discard)

    def close(self) -> None:
        """Wait for the thread, and close the file. A database in memory keeps its contents."""
        if self._thread is not None:
            self._thread.submit(self._disconnect)
            self._thread.shutdown()
            self._thread = None

    async def _run[T](self, work: Callable[..., T], *arguments: Any) -> T:
        try:
            if self._path is None:
                return self._try(work, *arguments)
            self._thread = self._thread or started_pool(1, "history")
            loop = asyncio.get_running_loop()
            return await loop.run_in_executor(self._thread, self._try, work, *arguments)
        except sqlite3.Error as error:  # the examination for damage has failed too
            raise HistoryError(str(error)) from error
        except OSError as error:
            raise HistoryError(system_reason(error)) from error
        except (MemoryError, RuntimeError) as error:  # no thread can be started
            raise HistoryError(repr(error)) from error

    # The methods below run on the file's thread.

    def _try[T](self, work: Callable[..., T], *arguments: Any) -> T:
        try:
            return work(*arguments)
        except _SUSPICIOUS as error:
            if _code_of(error) == sqlite3.SQLITE_FULL:
                with suppress(sqlite3.Error):
                    self._empty_log()
            if damage := self._find_damage(error):
                raise DamagedHistoryError(f"{error}: {damage}") from error
            if isinstance(error, sqlite3.IntegrityError):
                # Only a stray posting can be in the way of a new row.
                raise DamagedPostingsError(str(error)) from error
            raise HistoryError(f"{error} (SQLite {sqlite3.sqlite_version})") from error

    def _find_damage(self, error: Exception) -> str:
        """Examine the file after an error, and describe its damage, or return "" if it has none.

        No error proves damage. SQLite reports a read that failed with EIO as "malformed", and gives
        one code to a bad row and to a statement that it does not know.
        """
        code = _code_of(error)
        if self._path is None or code in _OF_MACHINE - {sqlite3.SQLITE_FULL}:
            return ""
        # A damaged number of a page can make SQLite report a full disk, too. But if the disk is
        # full indeed, that explains the error.
        if code == sqlite3.SQLITE_FULL:
            free_bytes = shutil.disk_usage(self._path.parent).free
            if free_bytes < self._bounds.working_bytes:
                return ""
        # The examination reads the whole file, so do not repeat it with each retry of a failing
        # statement.
        if code not in _OF_CONTENT and str(error) == self._examined_error:
            return ""
        self._check_in_place()
        self._disconnect()
        for path in filter(exists, self._paths()):
            _read_through(path)
        damage = _damage_in(self._path)
        if not damage:
            self._examined_error = str(error)
            self._connection = _connect(self._path)
        return damage

    def _empty_log(self) -> None:
        self._execute("PRAGMA wal_checkpoint(TRUNCATE)")

    def _execute(self, statement: str, *values: object) -> Any:
        """Return the first column of a statement's first row."""
        row = self._connected().execute(statement, values).fetchone()
        return None if row is None else row[0]

    def _connected(self) -> sqlite3.Connection:
        if self._connection is None:
            raise HistoryError("the file is not open")
        return self._connection

    def _check_path(self) -> None:
        if self.is_path_foreign():
            raise HistoryError(FOREIGN)

    def _check_in_place(self) -> None:
        self._check_path()
        with suppress(FileNotFoundError):
            if self._path is None or self._path.stat().st_ino == self._inode:
                return
        raise DamagedHistoryError("the file was deleted or replaced")

    def _check(self) -> None:
        self._check_in_place()
        self._measure()

    def _open(self, cluster_id: str) -> list[Span]:
        self._check_path()
        if self._path is not None:
            self._disconnect()
            # Create the file here, because SQLite would let everybody read it. SQLite gives the
            # write-ahead log the same mode.
            descriptor = os.open(self._path, os.O_CREAT | os.O_RDWR, FILE_MODE)
            with open(descriptor, "rb") as file:  # noqa: PTH123  no path
                header = file.read(_FORMAT_VERSIONS.stop)
            if not {*header[_FORMAT_VERSIONS]} <= {1, 2}:
                raise DamagedHistoryError("the file's header is damaged")
            self._inode = self._path.stat().st_ino
        if self._connection is None:
            self._connection = _connect(self._path)
            if self._path is None:  # `close` leaves it open
                weakref.finalize(self, self._connection.close)
        unsynced_bytes = min(self._bounds.transaction_bytes // 2, UNSYNCED_BYTES_MAX)
        self.is_new = not self._execute("SELECT count(*) FROM sqlite_master")
        if self.is_new:
            self._execute("PRAGMA auto_vacuum = INCREMENTAL")
        self._connection.executescript(
            "PRAGMA journal_mode = WAL;"
            f"PRAGMA wal_autocheckpoint = {unsynced_bytes // PAGE_BYTES};"
            f"PRAGMA journal_size_limit = {2 * unsynced_bytes};{_SCHEMA}"
        )
        owner = self._connection.execute("SELECT * FROM owner").fetchone()
        if owner is None:
            self._execute("INSERT INTO owner VALUES (?, ?)", cluster_id, FORMAT)
        elif owner not in {(cluster_id, number) for number in READABLE_FORMATS}:
            raise DamagedHistoryError("the file is of another cluster or format")
        listed, checksums, generations = self._connection.execute(
            "SELECT json_group_array(json_array(first, last, earliest_ns, latest_ns,"
            " tables)), json_group_array(checksum), json_group_array(generation)"
            " FROM spans"
        ).fetchone()
        spans = msgspec.json.decode(listed, type=list[Span])
        in_order = sorted(spans, key=attrgetter("first"))
        # Check the spans now: readers skip chunks by their spans, without reading the chunks.
        if [*map(_checksum, spans)] != msgspec.json.decode(checksums) or any(
            one.last >= later.first for one, later in pairwise(in_order)
        ):
            raise DamagedHistoryError("the list of its chunks is damaged")
        firsts = map(attrgetter("first"), spans)
        self._is_shrinkable = True
        self._open_index(dict(zip(firsts, _integers(generations), strict=True)))
        self._measure()
        return in_order

    def _open_index(self, generations: dict[int, int]) -> None:
        """Keep the file's index if the seal matches the stored chunks, and else discard the index.

        `generations` has each chunk's generation, by the chunk's first index.
        """
        listed = self._execute("SELECT json_group_array(generation) FROM generations")
        kept = {*_integers(listed)}
        self._generation = max([0, *kept, *generations.values()])
        self._posting_room = 0
        self._generations = {k: one for k, one in generations.items() if one in kept}
        self._chunk_counts = Counter(self._generations.values())
        self.unindexed = frozenset(generations.keys() - self._generations.keys())
        row = self._connected().execute("SELECT content, checksum FROM seal").fetchone()
        if row is not None and type(row[0]) is bytes and crc32(row[0]) == row[1]:
            self._seal = msgspec.msgpack.decode(row[0], type=_Seal)
            if self._seal.chunk_sum == _chunk_sum(self._generations):
                self.was_seal_broken = False
                return
        self.was_seal_broken = row is not None
        self._discard_index()

    def _discard_index(self) -> None:
        unindexed = self.unindexed.union(self._generations)
        with self._transaction():
            self._execute("DELETE FROM postings")
            self._execute("DELETE FROM generations")
            self._write_seal(_Seal())
        self._seal, self.unindexed = _Seal(), unindexed
        self._generations, self._chunk_counts, self._posting_room = {}, Counter(), 0
        self._measure()

    def _transaction(self) -> sqlite3.Connection:
        """Begin a transaction, and return the connection.

        Leaving the connection's `with` block commits, or rolls back after an exception.
        """
        self._execute("BEGIN")
        return self._connected()

    def _write_seal(self, seal: _Seal) -> None:
        content = MSGPACK.encode(seal)
        self._insert("seal", [(1, content, crc32(content))])

    def _add(self, chunks: Sequence[Indexed]) -> None:
        rows = [(one.span.first, one.head, one.frames) for one, _ in chunks]
        self._index(chunks, rows)

    def _index(
        self, chunks: Sequence[Indexed], rows: Sequence[tuple[Any, ...]] = ()
    ) -> None:
        """Write the spans and postings of chunks, and in the same transaction any `rows`.

        `rows` are the chunks' contents; there are none if stored chunks are only being indexed.
        """
        self._check()
        needed_bytes = sum(map(cost_of, chunks))
        # The chunks need room twice: in the write-ahead log, and in the file.
        if self.is_disk_short and self._free_bytes < 2 * needed_bytes:
            raise HistoryError("its disk is full")
        hashes = {one.span.first: own for one, own in chunks}
        if self._posting_room <= 0 or not self._posted.isdisjoint(hashes):
            # Begin a new generation, and limit its size: a transaction rewrites all pages of its
            # generation.
            fitting = self._bounds.transaction_bytes // 4 // POSTING_BYTES
            self._posting_room = min(fitting, GENERATION_POSTINGS_MAX)
            self._generation, self._posted = self._generation + 1, set()
        generation = self._generation
        spans = [
            (*astuple(one.span), _checksum(one.span), generation) for one, _ in chunks
        ]
        sums = [*self._seal.sums]
        for first, own in hashes.items():
            weight = first % MODULUS + 1
            for one in own:
                sums[one >> BUCKET_BITS] += (one % MODULUS + 1) * weight
        with self._transaction():
            self._execute("INSERT OR IGNORE INTO generations VALUES (?)", generation)
            self._insert("spans", spans)
            if rows:
                self._insert("chunks", rows)
            self._execute(
                "INSERT INTO postings SELECT ?, hash.value, CAST(chunk.key AS"
                " INTEGER) FROM json_each(?) AS chunk, json_each(chunk.value) AS hash",
                generation,
                _json(hashes),
            )
            self._commit({*hashes}, dict.fromkeys(hashes, generation), sums)
        self._examined_error = ""
        self._posted.update(hashes)
        self._posting_room -= sum(map(len, hashes.values()))
        self._measure()

    def _commit(self, left: set[int], entered: dict[int, int], sums: list[int]) -> None:
        """Update the seal, and commit a transaction that added, replaced or removed chunks.

        Chunks are named by their first index. Those in `left` leave their old generation, if they
        had one, and `entered` maps chunks to their new generation. A generation that is left
        without chunks loses its postings. `sums` are the seal's sums, with any new postings added
        already.
        """
        before = {k: self._generations[k] for k in left if k in self._generations}
        changes = Counter(entered.values())
        changes.subtract(before.values())
        emptied = [k for k, one in changes.items() if not self._chunk_counts[k] + one]
        for generation in emptied:
            listed = self._execute(
                "SELECT json_group_object(bucket || '', total) FROM (SELECT hash >>"  # noqa: S608  constants
                f" {BUCKET_BITS} AS bucket, sum({_TERM}) AS total FROM postings"
                " WHERE generation = ? GROUP BY bucket)",
                generation,
            )
            for bucket, total in _SUMS.decode(listed).items():
                sums[bucket % len(sums)] -= total
            self._execute("DELETE FROM postings WHERE generation = ?", generation)
            self._execute("DELETE FROM generations WHERE generation = ?", generation)
        chunk_sum = self._seal.chunk_sum - _chunk_sum(before) + _chunk_sum(entered)
        seal = replace(self._seal, sums=tuple(sums), chunk_sum=chunk_sum)
        unindexed = self.unindexed - left
        self._write_seal(seal)
        self._execute("COMMIT")
        self._seal, self.unindexed = seal, unindexed
        for first in before:
            del self._generations[first]
        self._generations.update(entered)
        self._chunk_counts.update(changes)
        for generation in emptied:
            del self._chunk_counts[generation]

    def _insert(self, table: str, rows: Sequence[tuple[Any, ...]]) -> None:
        row_marks = f"({', '.join('?' * len(rows[0]))})"
        count = VALUES_MAX // len(rows[0])
        for start in range(0, len(rows), count):
            some = rows[start : start + count]
            marks = ", ".join([row_marks] * len(some))
            values = [value for row in some for value in row]
            self._execute(f"INSERT OR REPLACE INTO {table} VALUES {marks}", *values)  # noqa: S608  constants

    def _read(self, spans: Sequence[Span]) -> list[Packed]:
        self._check_in_place()
        rows = self._connected().execute(
            "SELECT first, head, frames FROM chunks"
            " WHERE first IN (SELECT value FROM json_each(?))",
            (_json([span.first for span in spans]),),
        )
        found = {row[0]: row[1:] for row in rows}
        return [
            # A chunk whose row is lost gets empty blobs, so that decoding reports it as damaged.
            Packed(span, *found.get(span.first, (b"", b"")))
            for span in spans
            if span.first in self._generations or span.first in self.unindexed
        ]

    def _find(self, hashes: Sequence[int]) -> Found:
        self._check_in_place()
        low_bits = (1 << BUCKET_BITS) - 1
        matches = "group_concat(CASE WHEN hash = wanted.value THEN first END)"
        listed = self._execute(
            "SELECT json_group_object(wanted.value || '', json((SELECT json_array("  # noqa: S608  constants
            f"ifnull(sum({_TERM}), 0), json('[' || ifnull({matches}, '') || ']'))"
            " FROM postings WHERE generation IN (SELECT generation FROM generations)"
            f" AND hash BETWEEN wanted.value & ~{low_bits} AND"
            f" wanted.value | {low_bits}))) FROM json_each(?) AS wanted",
            _json(hashes),
        )
        found, sums = _LOOKED_UP.decode(listed), self._seal.sums
        if any(total != sums[one >> BUCKET_BITS] for one, (total, _) in found.items()):
            raise DamagedPostingsError("the file's index is damaged")
        firsts = {one: sorted({*own}) for one, (_, own) in found.items()}
        return Found(firsts, self.unindexed)

    def _remove(self, firsts: Sequence[int]) -> None:
        with self._transaction():
            for table in ("spans", "chunks"):
                self._execute(
                    f"DELETE FROM {table} WHERE first IN (SELECT value FROM json_each(?))",  # noqa: S608  constants
                    _json(firsts),
                )
            self._commit({*firsts}, {}, [*self._seal.sums])
        self._measure()

    def _shrink(self) -> None:
        count = min(self.transaction_bytes // 2, UNSYNCED_BYTES_MAX) // PAGE_BYTES
        unused_bytes = self._unused_bytes
        self._connected().executescript(
            f"PRAGMA incremental_vacuum({count}); PRAGMA wal_checkpoint"
        )
        self._measure()
        # A file without `auto_vacuum` gives no page back, but uses its free pages again.
        self._is_shrinkable = self._unused_bytes < unused_bytes

    def _rewrite(self, cluster_id: str) -> list[Span]:
        self._check_in_place()
        # Damage may have left a chunk without its span. No erasure has looked at such a chunk.
        self._execute(
            "DELETE FROM chunks WHERE first NOT IN (SELECT value FROM json_each(?))",
            _json([*self._generations, *self.unindexed]),
        )
        if self._path is None:
            self._execute("VACUUM")
            return self._open(cluster_id)
        copy = self._path.with_name(COPY_NAME)
        try:
            _touch_and_sync(copy, os.O_CREAT | os.O_TRUNC | os.O_RDWR)
            self._copy_rows(copy)
            self._check_path()  # the copy may have taken long
            _touch_and_sync(copy, os.O_RDWR)
            self._empty_log()
            self._disconnect()
            self._paths()[0].unlink(missing_ok=True)
            copy.replace(self._path)
        finally:
            copy.unlink(missing_ok=True)
        _touch_and_sync(self._path.parent, os.O_RDONLY)
        return self._open(cluster_id)

    def _copy_rows(self, copy: Path) -> None:
        """Fill the empty file `copy`, as `VACUUM INTO` would from SQLite 3.27 on."""
        with closing(_connect(copy)) as connection:
            connection.executescript(
                f"PRAGMA journal_mode = OFF; PRAGMA auto_vacuum = INCREMENTAL;{_SCHEMA}"
            )
        self._execute("ATTACH ? AS copy", str(copy.absolute()))
        try:
            # The caller syncs the copy, or deletes it after an error.
            self._execute("PRAGMA copy.journal_mode = OFF")
            self._execute("PRAGMA copy.synchronous = OFF")
            for table in _TABLES:
                self._execute(f"INSERT INTO copy.{table} SELECT * FROM main.{table}")  # noqa: S608  constants
        finally:
            self._execute("DETACH copy")

    def _set_erased_index(self, index: int) -> None:
        seal = replace(self._seal, erased_index=index)
        with self._transaction():
            self._write_seal(seal)
        self._seal = seal

    def _measure(self) -> None:
        self._unused_bytes = self._execute("PRAGMA freelist_count") * PAGE_BYTES
        all_bytes = self._execute("PRAGMA page_count") * PAGE_BYTES
        self.byte_count = all_bytes - self._unused_bytes
        if self._path is None:
            return
        if self.is_disk_short:
            self._empty_log()
        self._free_bytes = shutil.disk_usage(self._path.parent).free
        working_bytes = self._bounds.working_bytes
        if self._free_bytes >= max(self._bounds.free_bytes_min, working_bytes):
            self._frozen_bytes = 0
        elif not self._frozen_bytes:
            self._frozen_bytes = max(self.byte_count, KEPT_BYTES_MIN)

    def _discard(self) -> None:
        self._check_path()
        self._disconnect()
        self.byte_count = self._unused_bytes = self._frozen_bytes = 0
        for path in self._paths():
            path.unlink(missing_ok=True)

    def _paths(self) -> list[Path]:
        """Return the write-ahead log and the file, in the order in which they are deleted."""
        return [Path(self._path.parent, LOG_NAME), self._path] if self._path else []

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(sqlite3.Error):
                connection.close()


def _connect(path: Path | None) -> sqlite3.Connection:
    """Connect to a file, or to a new database in memory."""
    connection = sqlite3.connect(
        path or ":memory:", timeout=0, isolation_level=None, check_same_thread=False
    )
    # Checksums find a damaged text. An error of decoding would not say where it came from.
    connection.text_factory = partial(str, encoding="utf-8", errors="replace")
    try:
        connection.executescript(
            # Lock exclusively. Shared use needs a memory-mapped file, whose I/O errors would kill
            # the process with SIGBUS; and another reader would keep the write-ahead log from being
            # reused.
            "PRAGMA locking_mode = EXCLUSIVE;"
            f"PRAGMA page_size = {PAGE_BYTES};"
            "PRAGMA secure_delete = OFF;"
            "PRAGMA synchronous = NORMAL;"
        )
    except BaseException:
        connection.close()
        raise
    return connection


def _code_of(error: Exception) -> int:
    """Return SQLite's primary code of an error, or 0 if it is not SQLite's."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def _read_through(path: Path) -> None:
    """Raise `OSError` unless the disk can deliver every byte of a file."""
    with path.open("rb") as file:
        while file.read(READ_BYTES):
            pass


def _damage_in(path: Path) -> str:
    """Describe the damage of a file that nobody has open, or return "" if none is found."""
    # Examine a new database first. A statement that fails there says nothing about the file.
    with closing(_connect(None)) as sound:
        sound.executescript(_SCHEMA)
        definitions = _definitions(sound)
        _examine(sound, definitions)
    try:
        with closing(_connect(path)) as connection:
            return _examine(connection, definitions)
    except UnicodeDecodeError:  # SQLite's error quotes bytes of the schema
        return "its schema is no text"
    except sqlite3.Error as error:
        if _code_of(error) in _OF_MACHINE:
            raise
        return "it cannot be examined"


def _definitions(connection: sqlite3.Connection) -> dict[str, str]:
    """Return the statement that made each table and index, by name."""
    return dict(connection.execute("SELECT name, sql FROM sqlite_master"))


def _examine(connection: sqlite3.Connection, definitions: dict[str, str]) -> str:
    """Check a database's schema, pages and types of values; describe the first fault."""
    found = _definitions(connection)
    for name in definitions.keys() & found.keys():
        if found[name] != definitions[name]:
            return f"the definition of {name} is damaged"
    if connection.execute("PRAGMA integrity_check(1)").fetchone() != ("ok",):
        return "it fails SQLite's integrity check"
    for table in found.keys() & _TABLES:
        columns = connection.execute(f"PRAGMA table_info({table})").fetchall()
        for _, column, kind, *_ in columns:
            misfits = (
                f"SELECT 1 FROM {table} WHERE typeof({column}) != lower(?) LIMIT 1"  # noqa: S608  as in `_SCHEMA`
            )
            if connection.execute(misfits, (kind,)).fetchone():
                return f"{table}.{column} has a value of another type"
    return ""


def _checksum(span: Span) -> int:
    return crc32(msgspec.msgpack.encode(span))


def _touch_and_sync(path: Path, flags: int) -> None:
    descriptor = os.open(path, flags, FILE_MODE)
    try:
        sync_all(descriptor)
    finally:
        os.close(descriptor)


def _chunk_sum(generations: dict[int, int]) -> int:
    return sum(map(crc32, map(MSGPACK.encode, generations.items())))


def _integers(listed: str) -> list[int]:
    return msgspec.json.decode(listed, type=list[int])


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()
