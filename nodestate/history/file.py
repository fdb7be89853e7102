"""The SQLite file of one server's history; only this module talks to SQLite.

A row is a chunk. `postings` says which chunks have changes of a record. It is divided into
generations, so that insertions touch a few hot pages however large the file is.

The `sqlite3` module gives up the interpreter lock at every row, and getting it back from a
busy event loop takes milliseconds. So many values go in and out as one JSON text.
"""

import asyncio
import os
import shutil
import sqlite3
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar
from zlib import crc32

import msgspec
from msgspec.structs import astuple

from nodestate.errors import DamagedHistoryError, HistoryError, system_reason
from nodestate.history.chunks import Indexed, Packed, Span
from nodestate.portable import started_pool

T = TypeVar("T")

FILE_NAME: Final = "history.sqlite"
FORMAT: Final = 1
FILE_MODE: Final = 0o600
PAGE_BYTES: Final = 4096
POSTING_BYTES: Final = 24
"""What a posting takes in the file, at most."""
GENERATION_POSTINGS_MAX: Final = 1 << 14
TRANSACTION_BYTES_MAX: Final = 16 << 20
UNSYNCED_BYTES_MAX: Final = 4 << 20
"""Bytes between checkpoints; one large sync would delay the journal's."""
KEPT_BYTES_MIN: Final = 2 << 20
"""What the history may grow to however full the disk is."""


class Bounds(NamedTuple):
    """How large the file and its write-ahead log may be together, and what stays free."""

    bytes_max: int
    free_bytes_min: int

    @property
    def transaction_bytes(self) -> int:
        """Return how much may be added at once; a larger chunk cannot be kept."""
        return min(self.bytes_max // 12, TRANSACTION_BYTES_MAX)

    @property
    def kept_bytes(self) -> int:
        """Return what the file is trimmed to.

        The rest is for one transaction in the file, and for the write-ahead log.
        """
        return self.bytes_max - 4 * self.transaction_bytes


def cost_of(chunk: Indexed) -> int:
    """Return the bytes that a chunk takes in the file, at most."""
    return chunk.packed.byte_count + POSTING_BYTES * len(chunk.hashes) + PAGE_BYTES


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
COMMIT;
"""
_PASSING: Final = frozenset(
    {
        sqlite3.SQLITE_BUSY,
        sqlite3.SQLITE_CANTOPEN,
        sqlite3.SQLITE_FULL,
        sqlite3.SQLITE_IOERR,
        sqlite3.SQLITE_LOCKED,
        sqlite3.SQLITE_NOMEM,
        sqlite3.SQLITE_PERM,
        sqlite3.SQLITE_READONLY,
    }
)
"""Errors that say nothing against what the file holds."""


class HistoryFile:
    """The file in a directory, used on a thread of its own, which starts at the first call.

    Without a directory it is in memory and used on the event loop, as simulations need it.
    Calls raise `HistoryError`, or `DamagedHistoryError` if only `discard` can help.
    """

    def __init__(self, directory: Path | None) -> None:
        self._path = None if directory is None else directory / FILE_NAME
        self._thread: ThreadPoolExecutor | None = None
        self._connection: sqlite3.Connection | None = None
        self._bounds = Bounds(0, 0)
        self._inode = 0
        self._generation = 0
        self._posting_room = 0  # in this generation
        self._unused_bytes = 0
        self._frozen_bytes = 0  # what is kept while the disk is short; else 0
        self.byte_count = 0
        """The bytes in use, as of the last write."""
        self.is_new = False
        """Whether the last `open` has made the file."""

    @property
    def is_disk_short(self) -> bool:
        """Say whether the file has stopped growing, so as to leave the disk to the journal."""
        return self._frozen_bytes > 0

    @property
    def is_too_large(self) -> bool:
        kept_bytes = self._bounds.kept_bytes
        return self.byte_count > min(kept_bytes, self._frozen_bytes or kept_bytes)

    @property
    def can_shrink(self) -> bool:
        return self._unused_bytes > self._bounds.transaction_bytes

    async def open(self, cluster_id: str, bounds: Bounds) -> list[Span]:
        """Open or create the file, and return the spans of its chunks in order."""
        self._bounds = bounds
        return await self._run(self._open, cluster_id)

    async def check(self) -> None:
        """Raise if the file was deleted, which SQLite would not notice."""
        await self._run(self._check_in_place)

    async def add(self, chunks: Sequence[Indexed]) -> None:
        """Store chunks, all or none."""
        await self._run(self._add, chunks)

    async def read(self, spans: Sequence[Span]) -> list[Packed]:
        """Return the chunks of these spans, without those that were removed meanwhile."""
        return await self._run(self._read, spans)

    async def find(self, hashes: Sequence[int]) -> dict[int, list[int]]:
        """Return, for each hash, the first indexes of the chunks that have it, in order."""
        return await self._run(self._find, hashes)

    async def remove(self, first: int, last: int) -> None:
        """Remove the chunks that begin within these indexes."""
        await self._run(self._remove, first, last)

    async def shrink(self) -> None:
        """Give some of the unused pages back to the file system."""
        await self._run(self._shrink)

    async def sync(self) -> None:
        """Have all chunks on the disk."""
        await self._run(self._execute, "PRAGMA wal_checkpoint")

    async def discard(self) -> None:
        """Delete the file; `open` makes a new one."""
        await self._run(self._discard)

    def close(self) -> None:
        """Wait for the thread, and close the file; one in memory keeps what it has."""
        if self._thread is not None:
            self._thread.submit(self._disconnect)
            self._thread.shutdown()
            self._thread = None

    async def _run(self, work: Callable[..., T], *arguments: Any) -> T:
        try:
            if self._path is None:
                return work(*arguments)
            self._thread = self._thread or started_pool(1, "history")
            loop = asyncio.get_running_loop()
            return await loop.run_in_executor(self._thread, work, *arguments)
        except (sqlite3.Error, msgspec.MsgspecError, UnicodeError) as error:
            code = getattr(error, "sqlite_errorcode", 0) & 0xFF
            kind = HistoryError if code in _PASSING else DamagedHistoryError
            raise kind(str(error)) from error
        except OSError as error:
            raise HistoryError(system_reason(error)) from error
        except (MemoryError, RuntimeError) as error:  # no thread can be started
            raise HistoryError(repr(error)) from error

    # These run on the thread.

    def _execute(self, statement: str, *values: object) -> Any:
        """Return the first column of a statement's first row."""
        row = self._connected().execute(statement, values).fetchone()
        return None if row is None else row[0]

    def _connected(self) -> sqlite3.Connection:
        if self._connection is None:
            raise HistoryError("the file is not open")
        return self._connection

    def _check_in_place(self) -> None:
        with suppress(FileNotFoundError):
            if self._path is None or self._path.stat().st_ino == self._inode:
                return
        raise DamagedHistoryError("the file was deleted or replaced")

    def _open(self, cluster_id: str) -> list[Span]:
        if self._path is not None:
            self._disconnect()
            # SQLite would let everybody read it. It gives its other file this one's mode.
            os.close(os.open(self._path, os.O_CREAT | os.O_RDWR, FILE_MODE))
            self._inode = self._path.stat().st_ino
        if self._connection is None:
            self._connection = sqlite3.connect(
                self._path or ":memory:", timeout=0, isolation_level=None
            )
        unsynced_bytes = min(self._bounds.transaction_bytes // 2, UNSYNCED_BYTES_MAX)
        self._connection.executescript(
            # Shared use needs a mapped file, whose faults would kill the process with
            # SIGBUS; and another reader would keep the write-ahead log from being reused.
            "PRAGMA locking_mode = EXCLUSIVE;"
            f"PRAGMA page_size = {PAGE_BYTES};"
            "PRAGMA secure_delete = OFF;"
            "PRAGMA synchronous = NORMAL;"
        )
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
        elif owner != (cluster_id, FORMAT):
            raise DamagedHistoryError("the file is of another cluster or format")
        self._posting_room = 0
        self._generation = self._execute("SELECT max(generation) FROM generations") or 0
        self._measure()
        listed, checksums = self._connection.execute(
            "SELECT json_group_array(json_array(first, last, earliest_ns, latest_ns,"
            " tables)), json_group_array(checksum) FROM spans"
        ).fetchone()
        spans = msgspec.json.decode(listed, type=list[Span])
        # SQLite has no checksums, and a reader passes over chunks by their spans.
        if [*map(_checksum, spans)] != msgspec.json.decode(checksums):
            raise DamagedHistoryError("the list of its chunks is damaged")
        return sorted(spans, key=attrgetter("first"))

    def _add(self, chunks: Sequence[Indexed]) -> None:
        self._check_in_place()
        if self._path is not None:
            if shutil.disk_usage(self._path).free >= self._bounds.free_bytes_min:
                self._frozen_bytes = 0
            elif not self._frozen_bytes:
                self._frozen_bytes = max(self.byte_count, KEPT_BYTES_MIN)
        if self._posting_room <= 0:
            # A transaction rewrites all pages of its generation.
            fitting = self._bounds.transaction_bytes // 4 // POSTING_BYTES
            self._posting_room = min(fitting, GENERATION_POSTINGS_MAX)
            self._generation += 1
        spans = [
            (*astuple(one.span), _checksum(one.span), self._generation)
            for one, _ in chunks
        ]
        with self._connected() as connection:
            connection.execute("BEGIN")
            self._execute(
                "INSERT OR IGNORE INTO generations VALUES (?)", self._generation
            )
            self._insert("spans", spans)
            self._insert(
                "chunks", [(one.span.first, one.head, one.frames) for one, _ in chunks]
            )
            self._execute(
                "INSERT OR IGNORE INTO postings SELECT ?, hash.value, CAST(chunk.key AS"
                " INTEGER) FROM json_each(?) AS chunk, json_each(chunk.value) AS hash",
                self._generation,
                _json({one.span.first: hashes for one, hashes in chunks}),
            )
        self._posting_room -= sum(len(hashes) for _, hashes in chunks)
        self._measure()

    def _insert(self, table: str, rows: list[tuple[Any, ...]]) -> None:
        marks = ", ".join([f"({', '.join('?' * len(rows[0]))})"] * len(rows))
        values = [value for row in rows for value in row]
        self._execute(f"INSERT OR REPLACE INTO {table} VALUES {marks}", *values)  # noqa: S608  constants

    def _read(self, spans: Sequence[Span]) -> list[Packed]:
        self._check_in_place()
        by_first = {span.first: span for span in spans}
        rows = self._connected().execute(
            # A chunk that is lost has empty blobs, and so is found to be damaged.
            "SELECT first, ifnull(head, x''), ifnull(frames, x'') FROM spans LEFT JOIN"
            " chunks USING (first) WHERE first IN (SELECT value FROM json_each(?))",
            (_json([*by_first]),),
        )
        return [Packed(by_first[first], head, frames) for first, head, frames in rows]

    def _find(self, hashes: Sequence[int]) -> dict[int, list[int]]:
        self._check_in_place()
        listed = self._execute(
            "SELECT json_group_object(wanted.value || '', json((SELECT"
            " json_group_array(first) FROM postings WHERE hash = wanted.value AND"
            " generation IN (SELECT generation FROM generations))))"
            " FROM json_each(?) AS wanted",
            _json(hashes),
        )
        found = msgspec.json.decode(listed, type=dict[int, list[int]])
        return {hash_: sorted(set(firsts)) for hash_, firsts in found.items()}

    def _remove(self, first: int, last: int) -> None:
        unused = (
            "SELECT generation FROM generations WHERE NOT EXISTS (SELECT 1 FROM spans"
            " WHERE spans.generation = generations.generation)"
        )
        with self._connected() as connection:
            connection.execute("BEGIN")
            self._execute("DELETE FROM spans WHERE first BETWEEN ? AND ?", first, last)
            self._execute("DELETE FROM chunks WHERE first BETWEEN ? AND ?", first, last)
            for table in ("postings", "generations"):
                self._execute(f"DELETE FROM {table} WHERE generation IN ({unused})")  # noqa: S608  constants
        self._measure()

    def _shrink(self) -> None:
        count = (
            min(self._bounds.transaction_bytes // 2, UNSYNCED_BYTES_MAX) // PAGE_BYTES
        )
        unused_bytes = self._unused_bytes
        self._connected().executescript(
            f"PRAGMA incremental_vacuum({count}); PRAGMA wal_checkpoint"
        )
        self._measure()
        if self._unused_bytes >= unused_bytes:
            raise DamagedHistoryError("its unused pages cannot be given back")

    def _measure(self) -> None:
        self._unused_bytes = self._execute("PRAGMA freelist_count") * PAGE_BYTES
        all_bytes = self._execute("PRAGMA page_count") * PAGE_BYTES
        self.byte_count = all_bytes - self._unused_bytes

    def _discard(self) -> None:
        self._disconnect()
        self.byte_count = self._unused_bytes = self._frozen_bytes = 0
        for suffix in ("-wal", "") if self._path else ():
            Path(f"{self._path}{suffix}").unlink(missing_ok=True)

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(sqlite3.Error):
                connection.close()


def _checksum(span: Span) -> int:
    return crc32(msgspec.msgpack.encode(span))


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()
