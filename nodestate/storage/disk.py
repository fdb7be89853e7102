"""The real disk: a data directory of one server.

Only this module writes there. Every `OSError` becomes a `JournalError` that names the
file and what was tried.
"""

import asyncio
import errno
import fcntl
import mmap
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import structlog

from nodestate.errors import JournalError, system_reason
from nodestate.portable import (
    boot_id,
    forget_cached,
    started_pool,
    sync_all,
    sync_data,
    sync_directory,
)
from nodestate.ports import DiskFile, FileStamp
from nodestate.storage.writer import WriterThread

log = structlog.get_logger(__name__)

T = TypeVar("T")

LOCK_NAME: Final = "lock"
UNFINISHED_SUFFIX: Final = ".tmp"
FILE_MODE: Final = 0o600
DIRECTORY_MODE: Final = 0o700
OTHERS_MASK: Final = 0o077
ZEROS_BYTES: Final = 1 << 20
"""Bytes of a new file written between syncs; one large sync would delay the journal's."""
STAGED_BYTES_UNSYNCED_MAX: Final = 4 << 20
"""Bytes of a snapshot written between syncs, for the same reason."""
NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT})

MakeRoom = Callable[[], None]


class SystemDisk:
    """The files in one directory, and the three threads that write them.

    One thread writes and syncs the journal, one makes and removes segments, and one reads
    and writes snapshots: so the journal never waits for either.

    A write that finds the disk full calls `make_room`, on its thread, and is tried once more.
    """

    def __init__(self, path: Path, make_room: MakeRoom = lambda: None) -> None:
        self._path = path
        self._absolute_path = path
        self._make_room = make_room
        self._lock: int | None = None
        self._writer = WriterThread()
        self._maker = started_pool(1, "journal-maker")
        self._snapshot_writer = started_pool(1, "snapshot-writer")
        self._staged_count = 0

    def lock(self) -> None:
        """Create the directory if there is none, and lock it against other servers."""
        if self._lock is not None:
            return
        with _as_journal_error("lock", self._path):
            self._path.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
            self._absolute_path = self._path.absolute()
            lock = os.open(
                self._path / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE
            )
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                os.close(lock)
                raise JournalError(
                    f"data directory {self._path} is in use by another server"
                ) from error
            self._lock = lock
            _close_to_others(self._path)
            with _as_journal_error("sync", self._path):
                sync_directory(self._path)
            for leftover in self._path.glob(f"*{UNFINISHED_SUFFIX}"):
                leftover.unlink()

    def reclaim(self) -> None:
        """Create and lock the directory again, if it was removed or replaced."""
        try:
            Path.cwd()
        except FileNotFoundError:
            # Nothing can be created below a working directory that was removed.
            self._path = self._absolute_path
        if self._lock is not None:
            with suppress(OSError):
                if os.path.samestat(
                    os.fstat(self._lock), (self._path / LOCK_NAME).stat()
                ):
                    return
            os.close(self._lock)
            self._lock = None
        self.lock()

    def lock_to_read(self) -> None:
        """Lock a directory against servers, to read it; changes nothing in it."""
        with _as_journal_error("lock", self._path):
            if not self._path.is_dir():
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
            try:
                lock = os.open(self._path / LOCK_NAME, os.O_RDONLY | os.O_CLOEXEC)
            except FileNotFoundError:
                # No server has ever run here: this is a copy.
                return
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError as error:
                os.close(lock)
                raise JournalError(
                    f"data directory {self._path} is in use by a server: stop it first"
                ) from error
            self._lock = lock

    def names(self) -> list[str]:
        """Return the names of the files, without the lock and unfinished ones."""
        with _as_journal_error("list", self._path):
            return sorted(
                file.name
                for file in self._path.iterdir()
                if file.name != LOCK_NAME and file.suffix != UNFINISHED_SUFFIX
            )

    async def stamp_of(self, name: str) -> FileStamp | None:
        """Look a name up without blocking the event loop."""
        path = self._path_of(name)
        with _as_journal_error("find", path):
            try:
                status = await asyncio.wrap_future(self._maker.submit(path.stat))
            except FileNotFoundError:
                return None
        return FileStamp(status.st_ino, status.st_size)

    def read_file(self, name: str) -> bytes | None:
        """Return the whole file, or `None` if there is none."""
        path = self._path_of(name)
        with _as_journal_error("read", path):
            try:
                return path.read_bytes()
            except FileNotFoundError:
                return None

    def replace_file(self, name: str, content: bytes) -> None:
        """Replace the whole file atomically and durably."""
        path = self._path_of(name)
        with _as_journal_error("write", path):
            _with_room(self._make_room, _replace, path, content)

    def remove_file(self, name: str) -> None:
        """Remove a file durably."""
        path = self._path_of(name)
        with _as_journal_error("remove", path):
            path.unlink(missing_ok=True)
            sync_directory(self._path)

    def move_files(self, names: Iterable[str], folder_name: str) -> None:
        """Move files durably into a folder inside the directory."""
        folder = self._path_of(folder_name)
        with _as_journal_error("move files to", folder):
            folder.mkdir(DIRECTORY_MODE, exist_ok=True)
            for name in names:
                self._path_of(name).replace(folder / name)
            sync_directory(folder)
            sync_directory(self._path)

    async def discard_file(self, name: str) -> None:
        """Remove a file without blocking the event loop: a whole segment takes long."""
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(self._maker, self.remove_file, name)

    def create_file(self, name: str, bytes_allocated: int) -> "SystemFile":
        """Create a file of this size, with its blocks allocated; blocks the event loop."""
        path = self._path_of(name)
        return self._file(path, self._allocated(path, bytes_allocated))

    async def prepare_file(self, name: str, bytes_allocated: int) -> "SystemFile":
        """Create a file of this size without blocking the event loop."""
        path = self._path_of(name)
        future = self._maker.submit(self._allocated, path, bytes_allocated)
        try:
            descriptor = await asyncio.wrap_future(future)
        except asyncio.CancelledError:
            # The thread goes on, and nobody else would close its file.
            future.add_done_callback(_close_unwanted)
            raise
        return self._file(path, descriptor)

    def open_file(self, name: str) -> "SystemFile":
        """Open a file for reading and writing."""
        path = self._path_of(name)
        with _as_journal_error("open", path):
            descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        return self._file(path, descriptor)

    def map_file(self, name: str) -> "MappedSystemFile":
        """Map a small file into memory."""
        path = self._path_of(name)
        with _as_journal_error("map", path), path.open("r+b") as file:
            return MappedSystemFile(mmap.mmap(file.fileno(), 0))

    def boot_id(self) -> bytes:
        """Return the id of this boot of the machine."""
        return boot_id()

    def stage_file(self, name: str) -> "StagedSystemFile":
        """Begin a file that gets its name when it is finished."""
        self._staged_count += 1
        return StagedSystemFile(
            self._path_of(name),
            self._path_of(f"{name}.{self._staged_count}{UNFINISHED_SUFFIX}"),
            self._snapshot_writer,
            self._make_room,
        )

    async def read_piece(self, name: str, offset: int, length: int) -> bytes:
        """Read a part of a file on the snapshots' thread."""
        path = self._path_of(name)
        return await self.compute(lambda: _read_piece(path, offset, length))

    async def compute(self, work: Callable[[], T]) -> T:
        """Run `work` on the snapshots' thread."""
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._snapshot_writer, work)

    def close(self) -> None:
        """Wait for the threads and unlock the directory; close the files first."""
        self._writer.shutdown()
        self._maker.shutdown()
        self._snapshot_writer.shutdown()
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def _file(self, path: Path, descriptor: int) -> "SystemFile":
        return SystemFile(path, descriptor, self._writer, self._make_room)

    def _allocated(self, path: Path, bytes_allocated: int) -> int:
        with _as_journal_error("create", path):
            return _with_room(self._make_room, _allocate, path, bytes_allocated)

    def _path_of(self, name: str) -> Path:
        assert name == Path(name).name, name
        assert name != LOCK_NAME
        return self._path / name


class SystemFile:
    """A file whose writes and syncs happen on the writer thread, one after another."""

    def __init__(
        self, path: Path, descriptor: int, writer: WriterThread, make_room: MakeRoom
    ) -> None:
        self._make_room = make_room
        self._path = path
        self._descriptor = descriptor
        self._writer = writer
        self._has_failed = False
        self._is_closed = False

    def size(self) -> int:
        return self.stamp().byte_count

    def stamp(self) -> FileStamp:
        with _as_journal_error("measure", self._path):
            status = os.fstat(self._descriptor)
        return FileStamp(status.st_ino, status.st_size)

    def read(self, offset: int, length: int) -> bytes:
        """Return as many of these bytes as there are."""
        with _as_journal_error("read", self._path):
            return _read_all(self._descriptor, offset, length)

    async def write_and_sync(
        self,
        offset: int,
        data: bytes,
        *,
        trailer: bytes = b"",
        note: tuple[DiskFile, bytes] | None = None,
    ) -> None:
        """Write `data`, sync, then write `trailer` after it and `note` to another file.

        All on the writer thread, in one call. After an error the file cannot be written any
        more: what is on disk is unknown.
        """
        await self._writer.run(partial(self._write, offset, data, trailer, note))

    def write_and_sync_now(
        self, offset: int, data: bytes, *, trailer: bytes = b""
    ) -> None:
        """Like `write_and_sync`, but blocking the event loop."""
        self._writer.run_now(partial(self._write, offset, data, trailer))

    def overwrite_start(self, data: bytes) -> None:
        """Overwrite the first bytes, on the calling thread."""
        try:
            self._write_at(0, data)
        except OSError as error:
            raise _journal_error("write", self._path, error) from error

    def close(self) -> None:
        """Close the file once the writer thread is done with it."""
        if not self._is_closed:
            self._is_closed = True
            self._writer.run_now(partial(os.close, self._descriptor))

    def _write(
        self,
        offset: int,
        data: bytes,
        trailer: bytes,
        note: tuple[DiskFile, bytes] | None = None,
    ) -> None:
        if self._has_failed:
            raise JournalError(f"{self._path} has failed before and is not tried again")
        # Any exception below leaves this set.
        self._has_failed = True
        try:
            self._write_at(offset, data)
            sync_data(self._descriptor)
            self._write_at(offset + len(data), trailer)
        except OSError as error:
            raise _journal_error("write", self._path, error) from error
        if note is not None:
            file, content = note
            file.overwrite_start(content)
        self._has_failed = False

    def _write_at(self, offset: int, data: bytes) -> None:
        # A file system that copies on write needs room to overwrite, too.
        _with_room(self._make_room, _write_all, self._descriptor, data, offset)


class MappedSystemFile:
    """A file in shared memory, which the system writes to the disk when it likes."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory

    def write(self, content: bytes) -> None:
        self._memory[:] = content

    def close(self) -> None:
        self._memory.close()


class StagedSystemFile:
    """A file written under a temporary name on the snapshot thread, then renamed."""

    def __init__(
        self,
        path: Path,
        unfinished: Path,
        writer: ThreadPoolExecutor,
        make_room: MakeRoom,
    ) -> None:
        self._make_room = make_room
        self._path = path
        self._unfinished = unfinished
        self._writer = writer
        self._descriptor: int | None = None
        self._size = 0
        self._bytes_unsynced = 0
        self._is_over = False

    async def append(self, data: bytes) -> None:
        """Write, and sync every few megabytes: one large sync would delay the journal's."""
        await self._run(self._append, data)

    async def sync(self) -> None:
        """Sync, and drop the file from the page cache, so that it is read from the disk."""
        await self._run(self._sync)

    async def read(self, offset: int, length: int) -> bytes:
        """Read a part of the unfinished file."""
        return await self._run(self._read, offset, length)

    async def finish(self) -> None:
        """Sync the file and give it its name."""
        await self._run(self._finish)

    def abandon(self) -> None:
        """Remove the file, once the thread is done with it; does not wait."""
        self._writer.submit(self._abandon)

    # The methods below run on the snapshots' thread.

    async def _run(self, work: Callable[..., T], *arguments: object) -> T:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._writer, work, *arguments)

    def _append(self, data: bytes) -> None:
        with self._working() as descriptor:
            _with_room(self._make_room, _write_all, descriptor, data, self._size)
            self._size += len(data)
            self._bytes_unsynced += len(data)
            if self._bytes_unsynced > STAGED_BYTES_UNSYNCED_MAX:
                sync_data(descriptor)
                self._bytes_unsynced = 0

    def _sync(self) -> None:
        with self._working() as descriptor:
            sync_data(descriptor)
            self._bytes_unsynced = 0
            forget_cached(descriptor)

    def _read(self, offset: int, length: int) -> bytes:
        with self._working() as descriptor:
            return _read_all(descriptor, offset, length)

    def _finish(self) -> None:
        with self._working() as descriptor:
            sync_all(descriptor)
            self._unfinished.replace(self._path)
            sync_directory(self._path.parent)
        self._close()

    def _abandon(self) -> None:
        if self._descriptor is None:
            self._is_over = True
            return
        self._close()
        # If this fails, the next start removes it.
        with suppress(OSError):
            self._unfinished.unlink(missing_ok=True)

    @contextmanager
    def _working(self) -> Iterator[int]:
        """Yield the descriptor; after an error the file cannot be used any more."""
        if self._is_over:
            raise JournalError(f"{self._unfinished} is over and not tried again")
        with _as_journal_error("write", self._unfinished):
            if self._descriptor is None:
                self._descriptor = _with_room(
                    self._make_room, _create_unfinished, self._unfinished
                )
            self._is_over = True
            yield self._descriptor
            self._is_over = False

    def _close(self) -> None:
        self._is_over = True
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


def _close_to_others(directory: Path) -> None:
    """Take the permissions of other users from a data directory and its files, and log it.

    What this server creates has none. This is for a directory that systemd or a person
    made, and for files out of a backup. A directory of another user, or with anything but
    plain files in it (`data_dir = "/tmp"`), is left as it is.
    """
    status = directory.stat()
    is_open = bool(stat.S_IMODE(status.st_mode) & OTHERS_MASK)
    entries = list(directory.iterdir())
    is_ours = status.st_uid == os.geteuid() and all(
        entry.is_file() and not entry.is_symlink() for entry in entries
    )
    if not is_ours:
        if is_open:
            log.warning("data directory is open to others", path=str(directory))
        return
    wide = [each for each in (directory, *entries) if each.stat().st_mode & OTHERS_MASK]
    for each in wide:
        each.chmod(stat.S_IMODE(each.stat().st_mode) & ~OTHERS_MASK)
    if wide:
        log.warning(
            "data directory was open to others and is not any more",
            path=str(directory),
            mode=f"{stat.S_IMODE(status.st_mode):04o}",
            entry_count=len(wide),
        )


@contextmanager
def _as_journal_error(action: str, path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise _journal_error(action, path, error) from error


def _journal_error(action: str, path: Path, error: OSError) -> JournalError:
    return JournalError(f"cannot {action} {path}: {system_reason(error)}")


def _unfinished(path: Path) -> Path:
    return path.with_name(path.name + UNFINISHED_SUFFIX)


def _create_unfinished(unfinished: Path) -> int:
    flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
    return os.open(unfinished, flags, FILE_MODE)


def _finish(path: Path) -> None:
    _unfinished(path).replace(path)
    sync_directory(path.parent)


def _with_room(make_room: MakeRoom, work: Callable[..., T], *arguments: object) -> T:
    """Do work that may be repeated. Not a bare sync: after a failed one the data may be gone."""
    try:
        return work(*arguments)
    except OSError as error:
        if error.errno not in NO_ROOM:
            raise
    make_room()
    return work(*arguments)


def _replace(path: Path, content: bytes) -> None:
    descriptor = _create_unfinished(_unfinished(path))
    try:
        _write_all(descriptor, content, 0)
        sync_all(descriptor)
    finally:
        os.close(descriptor)
    _finish(path)


def _allocate(path: Path, bytes_allocated: int) -> int:
    """Create a file of zeros: syncs are slower on blocks that were never written."""
    descriptor = _create_unfinished(_unfinished(path))
    try:
        for offset in range(0, bytes_allocated, ZEROS_BYTES):
            length = min(ZEROS_BYTES, bytes_allocated - offset)
            _write_all(descriptor, bytes(length), offset)
            sync_data(descriptor)
        sync_all(descriptor)
        _finish(path)
    except BaseException:
        os.close(descriptor)
        _unfinished(path).unlink(missing_ok=True)
        raise
    return descriptor


def _close_unwanted(future: Future[int]) -> None:
    if not future.cancelled() and future.exception() is None:
        os.close(future.result())


def _read_piece(path: Path, offset: int, length: int) -> bytes:
    with _as_journal_error("read", path):
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            return _read_all(descriptor, offset, length)
        finally:
            os.close(descriptor)


def _read_all(descriptor: int, offset: int, length: int) -> bytes:
    """Read until the end; one system call returns 2 GiB at most."""
    pieces: list[bytes] = []
    while length > 0:
        piece = os.pread(descriptor, length, offset)
        if not piece:
            break
        pieces.append(piece)
        offset += len(piece)
        length -= len(piece)
    return pieces[0] if len(pieces) == 1 else b"".join(pieces)


def _write_all(descriptor: int, data: bytes, offset: int) -> None:
    view = memoryview(data)
    while view:
        written = os.pwrite(descriptor, view, offset)
        view = view[written:]
        offset += written
