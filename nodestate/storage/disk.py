"""Implements `ports.Disk` with the real files in one server's data directory.

Apart from the history, only this module writes to that directory. Every `OSError` becomes a
`JournalError` that names the file and the operation.
"""

import asyncio
import errno
import fcntl
import mmap
import os
import shutil
import stat
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, override

import structlog

from nodestate.errors import JournalError, UnsyncedNameError, system_reason
from nodestate.ports import DirectoryIdentity, DiskFile, FileStamp
from nodestate.storage.directory import DIRECTORY_MODE, Directory
from nodestate.storage.room import Room
from nodestate.storage.snapshot_events import EVENT_FILE_NAME
from nodestate.storage.writer import WriterThread
from nodestate.system.portable import (
    boot_id,
    forget_cached,
    is_dir,
    started_pool,
    sync_all,
    sync_data,
    sync_directory,
)

log = structlog.get_logger(__name__)


LOCK_NAME: Final = "lock"
UNFINISHED_SUFFIX: Final = ".tmp"
OTHERS_MASK: Final = 0o077
ZEROS_BYTES: Final = 1 << 20
"""How many bytes of a new file are written between syncs. One large sync would delay the journal's
syncs."""
STAGED_BYTES_UNSYNCED_MAX: Final = 4 << 20
"""How many bytes of a snapshot are written between syncs. One large sync would delay the journal's
syncs."""
NO_SYNC: Final = "the file system cannot sync: a power cut may lose the file's changes"
_ANEW: Final = os.O_RDWR | os.O_CREAT | os.O_TRUNC


class SystemDisk:
    """A server's data directory, and the three threads that write its files.

    One thread writes and syncs the journal, one creates and removes the journal's segments, and one
    reads and writes snapshots. So the journal's writes never queue behind the other work.

    A write that finds the disk full removes the event file, and is retried.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._absolute_path = path
        self._room = Room(self._remove_events)
        self._lock: int | None = None
        # The last directory is in use. Earlier ones stay open, since a thread may still use them.
        self._directories: list[Directory] = []
        self._writer = WriterThread()
        self._maker = started_pool(1, "journal-maker")
        self._snapshot_writer = started_pool(1, "snapshot-writer")
        self._staged_count = 0
        self._staged_events: StagedEventFile | None = None

    def lock(self) -> None:
        """Create the directory if there is none, and lock it against other servers."""
        if self._lock is not None:
            return
        with _as_journal_error("lock", self._path):
            self._absolute_path = self._path.absolute()
            self._take_path(owner=None)
            for name in self._directory.names():
                if name.endswith(UNFINISHED_SUFFIX):
                    self._directory.remove(name)

    def set_owner(self, owner: DirectoryIdentity) -> None:
        self._directory.owner = owner

    async def is_in_place(self) -> bool:
        def look() -> bool:
            return self._holds_path() and not self._directory.is_foreign()

        return await asyncio.wrap_future(self._maker.submit(look))

    def is_path_foreign(self) -> bool:
        owner = self._directory.owner
        with (
            suppress(OSError),
            closing(Directory(self._current_path(), owner)) as found,
        ):
            return found.is_foreign()
        return False

    def reclaim(self) -> None:
        """Open and lock the path again, if the directory or its lock was removed or replaced.

        A missing directory is created. A directory with another server's data is left alone.
        """
        self._path = self._current_path()
        if not (self._holds_path() or self.is_path_foreign()):
            with _as_journal_error("lock", self._path):
                self._take_path(self._directory.owner)

    def _holds_path(self) -> bool:
        with suppress(OSError):
            lock = (self._path / LOCK_NAME).stat()
            return self._directory.is_at(self._path) and self._holds(lock)
        return False

    def _current_path(self) -> Path:
        try:
            Path.cwd()
        except FileNotFoundError:
            # Nothing can be found or created below a working directory that was removed.
            return self._absolute_path
        return self._path

    def _take_path(self, owner: DirectoryIdentity | None) -> None:
        if not is_dir(self._path):
            # If the path is a link whose target is gone, a running server (`owner` is set) creates
            # the target again, to rescue its data. A starting server does not: the target may be on
            # a volume that is not mounted.
            target = Path(os.path.realpath(self._path)) if owner else self._path
            target.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
        directory = Directory(self._path, owner)
        try:
            self._move_lock_to(directory)
        except BaseException:
            directory.close()
            raise
        self._directories.append(directory)
        _close_to_others(self._path)
        with _as_journal_error("sync", self._path):
            directory.sync()

    def _move_lock_to(self, directory: Directory) -> None:
        lock = directory.open(LOCK_NAME, os.O_RDWR | os.O_CREAT)
        if self._holds(os.fstat(lock)):  # our lock file was moved there with the others
            os.close(lock)
            return
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            os.close(lock)
            raise JournalError(
                f"data directory {self._path} is in use by another server: stop it first"
            ) from error
        self._unlock()
        self._lock = lock

    def _holds(self, lock: os.stat_result) -> bool:
        return self._lock is not None and os.path.samestat(os.fstat(self._lock), lock)

    def _unlock(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    @property
    def _directory(self) -> Directory:
        assert self._directories, "the directory is not locked"
        return self._directories[-1]

    def lock_to_read(self) -> None:
        """Lock the directory for reading, so that no server starts in it; changes no file."""
        with _as_journal_error("lock", self._path):
            if not is_dir(self._path):
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
            self._directories.append(Directory(self._path))
            try:
                lock = self._directory.open(LOCK_NAME, os.O_RDONLY)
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
        """Return the sorted names of the files, except the lock file and temporary files."""
        with _as_journal_error("list", self._path):
            return sorted(
                name
                for name in self._directory.names()
                if name != LOCK_NAME and not name.endswith(UNFINISHED_SUFFIX)
            )

    async def stamp_of(self, name: str) -> FileStamp | None:
        """Return a file's inode and size, or `None` if it is missing; does not block the loop.

        The file is looked up by its path, not through the open directory.
        """
        path = self._path_of(name)
        with _as_journal_error("find", path):
            try:
                status = await asyncio.wrap_future(self._maker.submit(path.stat))
            except FileNotFoundError:
                return None
        return FileStamp(status.st_ino, status.st_size)

    def read_file(self, name: str) -> bytes | None:
        """Return the whole file, or `None` if there is none."""
        with _as_journal_error("read", self._path_of(name)):
            return self._directory.read(name)

    def replace_file(self, name: str, content: bytes) -> None:
        """Replace the whole file atomically and durably."""
        directory = self._directory
        is_renamed = False

        def replace() -> None:
            nonlocal is_renamed
            _write_and_rename(directory, name, content)
            is_renamed = True
            directory.sync()

        try:
            with _as_journal_error("write", self._path_of(name)):
                self._room.write(replace)
        except JournalError as error:
            if is_renamed:
                raise UnsyncedNameError(str(error)) from error.__cause__
            raise

    def sync_file(self, name: str) -> None:
        path = self._path_of(name)
        with _as_journal_error("sync", path):
            descriptor = self._directory.open(name, os.O_RDONLY)
            try:
                sync_all(descriptor)
            except OSError as error:
                if error.errno != errno.EINVAL:
                    raise
                # The file system has no sync. A read-only one, such as squashfs, needs none.
                if not _is_read_only(descriptor):
                    log.warning(NO_SYNC, path=str(path))
            finally:
                os.close(descriptor)
            self._directory.sync()

    def remove_file(self, name: str) -> None:
        """Remove a file durably."""
        directory = self._directory
        with _as_journal_error("remove", self._path_of(name)):
            directory.remove(name)
            directory.sync()

    def move_files(self, names: Iterable[str], folder_name: str) -> None:
        """Move files durably into a folder inside the directory; call right after `lock`."""
        folder = self._path_of(folder_name)
        with _as_journal_error("move files to", folder):
            folder.mkdir(DIRECTORY_MODE, exist_ok=True)
            for name in names:
                self._directory.rename(name, f"{folder_name}/{name}")
            sync_directory(folder)
            self._directory.sync()

    async def discard_file(self, name: str) -> None:
        """Remove a file on a thread: removing a whole segment would block the event loop."""
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(self._maker, self.remove_file, name)

    def create_file(self, name: str, bytes_allocated: int) -> SystemFile:
        """Create a file of this size, with its blocks allocated; blocks the event loop."""
        path = self._path_of(name)
        return self._file(path, self._allocated(path, bytes_allocated))

    async def prepare_file(self, name: str, bytes_allocated: int) -> SystemFile:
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

    def open_file(self, name: str) -> SystemFile:
        """Open a file for reading and writing."""
        path = self._path_of(name)
        with _as_journal_error("open", path):
            descriptor = self._directory.open(name, os.O_RDWR)
        return self._file(path, descriptor)

    def map_file(self, name: str) -> MappedSystemFile:
        """Map a small file into memory."""
        with _as_journal_error("map", self._path_of(name)):
            descriptor = self._directory.open(name, os.O_RDWR)
            try:
                return MappedSystemFile(mmap.mmap(descriptor, 0))
            finally:
                os.close(descriptor)

    def free_bytes(self) -> int | None:
        try:
            return shutil.disk_usage(self._path).free
        except OSError:
            return None

    def boot_id(self) -> bytes:
        """Return the id of this boot of the machine."""
        return boot_id()

    def stage_file(self, name: str) -> StagedSystemFile:
        """Begin a file under a temporary name; it is renamed to `name` when it is finished."""
        self._staged_count += 1
        unfinished = f"{name}.{self._staged_count}{UNFINISHED_SUFFIX}"
        writer = self._snapshot_writer
        if name != EVENT_FILE_NAME:
            return StagedSystemFile(
                self._directory, name, unfinished, writer, self._room
            )
        self._staged_events = StagedEventFile(
            self._directory, unfinished, writer, self._room.lock
        )
        return self._staged_events

    def _remove_events(self) -> None:
        """Remove the event file, also a half-written one: only resuming a stream needs the file."""
        if self._staged_events is not None:
            self._staged_events.give_way()
        with suppress(OSError):  # the write fails again, and tells its own error
            if EVENT_FILE_NAME in self._directory.names():
                self._directory.remove(EVENT_FILE_NAME)
                log.warning("event history removed", reason="the disk is full")

    async def read_piece(self, name: str, offset: int, length: int) -> bytes:
        """Read a part of a file on the snapshots' thread."""
        read = partial(_read_piece, self._directory, name, offset, length)
        with _as_journal_error("read", self._path_of(name)):
            return await self.compute(read)

    async def compute[T](self, work: Callable[[], T]) -> T:
        """Run `work` on the snapshots' thread."""
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._snapshot_writer, work)

    def close(self) -> None:
        """Wait for the threads and unlock the directory. The caller must close its files first."""
        self._writer.shutdown()
        self._maker.shutdown()
        self._snapshot_writer.shutdown()
        self._unlock()
        while self._directories:
            self._directories.pop().close()

    def _file(self, path: Path, descriptor: int) -> SystemFile:
        return SystemFile(path, descriptor, self._writer, self._room)

    def _allocated(self, path: Path, bytes_allocated: int) -> int:
        with _as_journal_error("create", path):
            return self._room.write(
                _allocate, self._directory, path.name, bytes_allocated
            )

    def _path_of(self, name: str) -> Path:
        assert name == Path(name).name, name
        assert name != LOCK_NAME
        return self._path / name


class SystemFile:
    """A file whose writes and syncs happen on the writer thread, one after another."""

    def __init__(
        self, path: Path, descriptor: int, writer: WriterThread, room: Room
    ) -> None:
        self._room = room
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
        """Return `length` bytes from `offset` on, or fewer if the file ends earlier."""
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
        """Write and sync `data`; then write `trailer` and `note`, which are not synced.

        `trailer` goes right after `data`. `note` is another file, and the bytes to write at its
        start. All of this happens in one call on the writer thread. After an error the file cannot
        be written any more, because what is on disk is unknown.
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
        self._room.write(_write_all, self._descriptor, data, offset)


class MappedSystemFile:
    """A memory-mapped file. The kernel decides when its changes are written to the disk."""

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
        directory: Directory,
        name: str,
        unfinished: str,
        writer: ThreadPoolExecutor,
        room: Room,
    ) -> None:
        self._room = room
        self._directory = directory
        self._name = name
        self._unfinished = unfinished
        self._writer = writer
        self._descriptor: int | None = None
        self._size = 0
        self._bytes_unsynced = 0
        self._is_over = False

    async def append(self, data: bytes) -> None:
        """Append `data`. Syncs every few megabytes, as one large sync would delay the journal."""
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
        """Have the thread remove the unfinished file after its queued work; does not wait."""
        self._writer.submit(self._abandon)

    # The methods below run on the snapshots' thread.

    async def _run[T](self, work: Callable[..., T], *arguments: object) -> T:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._writer, work, *arguments)

    def _append(self, data: bytes) -> None:
        with self._working() as descriptor:
            self._room.write(_write_all, descriptor, data, self._size)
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
            self._directory.rename(self._unfinished, self._name)
            self._directory.sync()
        self._close()

    def _abandon(self) -> None:
        if self._descriptor is None:
            self._is_over = True
            return
        self._close()
        # If this fails, the server's next start removes the file.
        with suppress(OSError):
            self._directory.remove(self._unfinished)

    @contextmanager
    def _working(self) -> Iterator[int]:
        """Yield the descriptor; after an error the file cannot be used any more."""
        path = self._directory.path / self._unfinished
        if self._is_over:
            raise JournalError(f"{path} was given up, after an error or on a full disk")
        with _as_journal_error("write", path):
            if self._descriptor is None:
                self._descriptor = self._room.write(
                    self._directory.open, self._unfinished, _ANEW
                )
            self._is_over = True
            yield self._descriptor
            self._is_over = False

    def _close(self) -> None:
        self._is_over = True
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


class StagedEventFile(StagedSystemFile):
    """The staged event file, which removes no other file for room, and gives its own room up."""

    def __init__(
        self,
        directory: Directory,
        unfinished: str,
        writer: ThreadPoolExecutor,
        room_lock: threading.Lock,
    ) -> None:
        super().__init__(directory, EVENT_FILE_NAME, unfinished, writer, Room())
        self._room_lock = room_lock

    def give_way(self) -> None:
        """Remove the unfinished file at once; call on any thread that holds the room's lock."""
        self._abandon()

    @override
    def abandon(self) -> None:
        self._writer.submit(self._locked, self._abandon)

    @override
    async def _run[T](self, work: Callable[..., T], *arguments: object) -> T:
        return await super()._run(self._locked, work, *arguments)

    def _locked[T](self, work: Callable[..., T], *arguments: object) -> T:
        with self._room_lock:
            return work(*arguments)


def _close_to_others(directory: Path) -> None:
    """Remove other users' permissions from a data directory and its files, and log the change.

    What this server creates is private already. This function is for a directory that systemd or a
    person made, and for files out of a backup. A directory that belongs to another user, or has
    anything but plain files in it (`data_dir = "/tmp"`), is left as it is.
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
    closed_count = 0
    for each in wide:
        try:
            each.chmod(stat.S_IMODE(each.stat().st_mode) & ~OTHERS_MASK)
        except OSError as error:
            if each == directory:
                raise
            # A mounted file may be read-only, or another user's. The directory's own permissions
            # keep other users away from it.
            reason = system_reason(error)
            log.warning("file is open to others", path=str(each), error=reason)
        else:
            closed_count += 1
    if closed_count:
        log.warning(
            "data directory was open to others and is not any more",
            path=str(directory),
            mode=f"{stat.S_IMODE(status.st_mode):04o}",
            entry_count=closed_count,
        )


def _is_read_only(descriptor: int) -> bool:
    """Say whether a file's file system is known to be read-only."""
    with suppress(OSError):
        return bool(os.fstatvfs(descriptor).f_flag & os.ST_RDONLY)
    return False


@contextmanager
def _as_journal_error(action: str, path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise _journal_error(action, path, error) from error


def _journal_error(action: str, path: Path, error: OSError) -> JournalError:
    return JournalError(f"cannot {action} {path}: {system_reason(error)}")


def _write_and_rename(directory: Directory, name: str, content: bytes) -> None:
    unfinished = name + UNFINISHED_SUFFIX
    descriptor = directory.open(unfinished, _ANEW)
    try:
        _write_all(descriptor, content, 0)
        sync_all(descriptor)
    finally:
        os.close(descriptor)
    directory.rename(unfinished, name)


def _allocate(directory: Directory, name: str, bytes_allocated: int) -> int:
    """Create a file that is filled with zeros, and return its descriptor.

    The zeros are really written, because syncs are slower on blocks that were never written.
    """
    unfinished = name + UNFINISHED_SUFFIX
    descriptor = directory.open(unfinished, _ANEW)
    try:
        for offset in range(0, bytes_allocated, ZEROS_BYTES):
            length = min(ZEROS_BYTES, bytes_allocated - offset)
            _write_all(descriptor, bytes(length), offset)
            sync_data(descriptor)
        sync_all(descriptor)
        directory.rename(unfinished, name)
        directory.sync()
    except BaseException:
        os.close(descriptor)
        directory.remove(unfinished)
        raise
    return descriptor


def _close_unwanted(future: Future[int]) -> None:
    if not future.cancelled() and future.exception() is None:
        os.close(future.result())


def _read_piece(directory: Directory, name: str, offset: int, length: int) -> bytes:
    descriptor = directory.open(name, os.O_RDONLY)
    try:
        return _read_all(descriptor, offset, length)
    finally:
        os.close(descriptor)


def _read_all(descriptor: int, offset: int, length: int) -> bytes:
    """Read `length` bytes, or up to the file's end; one system call returns 2 GiB at most."""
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
