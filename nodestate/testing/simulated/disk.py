"""An in-memory disk that loses unsynced writes in a power cut, as a real one does.

Every unsynced version of every page is kept, so that a crash can leave any mixture of
old and new. The disk can also be made to fail, fill up and flip bits.
"""

import asyncio
import errno
import itertools
import os
import random  # noqa: TID251  seeded
from collections.abc import Awaitable, Callable
from typing import Final

from nodestate.errors import JournalError
from nodestate.ports import DirectoryIdentity, DiskFile, FileStamp

PAGE_BYTES: Final = 512
MAPPED_VERSIONS_MAX: Final = 8
_INODES: Final = itertools.count(1)


async def _no_delay() -> None:
    await asyncio.sleep(0)


class MemoryDisk:
    """One server's data directory, in memory; it outlives the server that uses it.

    `delay` is awaited between a write and its sync, and wherever a real disk works on a thread.
    `failing` maps an action ("read", "write", "sync", "create", "remove") to the `errno` that it
    fails with. `bytes_free` is the space that is left for new files. `on_sync` gets the name and
    the durable bytes after each sync of a file that is written in place.
    """

    def __init__(
        self,
        *,
        page_bytes: int = PAGE_BYTES,
        delay: Callable[[], Awaitable[None]] = _no_delay,
    ) -> None:
        self.page_bytes = page_bytes
        self.delay = delay
        self.on_sync: Callable[[str, bytearray], None] = lambda *_: None
        self.failing: dict[str, int] = {}
        self.bytes_free: int | None = None
        self.sync_count = 0
        self.failure_count = 0
        self.power_cycle = 0
        self._boot_count = 1
        self.staged_bytes = 0
        self._contents: dict[str, _Content] = {}
        # Each name's previous content, kept until its rename or removal is durable.
        self._replaced: dict[str, _Content | None] = {}

    def close(self) -> None:
        """Do nothing: the files stay in memory for the server's next start."""

    def lock(self) -> None:
        """Discard unfinished staged files, and sync the directory."""
        self.free(self.staged_bytes)
        self.staged_bytes = 0
        self._replaced.clear()

    def set_owner(self, owner: DirectoryIdentity) -> None:
        """Do nothing: no other directory can take this one's place."""

    async def is_in_place(self) -> bool:
        return True

    def is_path_foreign(self) -> bool:
        return False

    def reclaim(self) -> None:
        """Do nothing: only files can be removed here, not the directory."""

    async def stamp_of(self, name: str) -> FileStamp | None:
        """Return the file's inode and size, or `None` if there is no such file.

        There is no delay, as when the operating system answers from its cache of names.
        """
        return self.open_file(name).stamp() if name in self._contents else None

    def names(self) -> list[str]:
        return sorted(self._contents)

    def read_file(self, name: str) -> bytes | None:
        """Return the whole file, including unsynced writes."""
        self.check("read", name)
        content = self._contents.get(name)
        return None if content is None else bytes(content.seen)

    def replace_file(self, name: str, content: bytes) -> None:
        """Replace a file atomically and durably."""
        self.check("create", name)
        self._contents[name] = _Content(bytearray(content))

    def sync_file(self, name: str) -> None:
        self.open_file(name).write_and_sync_now(0, b"")
        self.sync_name(name)

    def remove_file(self, name: str) -> None:
        """Remove a file durably, without a delay."""
        content = self._contents.pop(name, None)
        self._replaced.pop(name, None)
        if content is not None:
            self.free(len(content.seen))

    async def discard_file(self, name: str) -> None:
        """Remove a file after a delay; a crash before the directory sync may undo it."""
        await self._wait()
        self.check("remove", name)
        content = self._contents.pop(name, None)
        if content is not None:
            self._replaced.setdefault(name, content)
        await self._wait()
        self.sync_name(name)

    def create_file(self, name: str, bytes_allocated: int) -> MemoryFile:
        self.check("create", name)
        self.take("create", name, bytes_allocated)
        self._contents[name] = _Content(bytearray(bytes_allocated))
        return self.open_file(name)

    async def prepare_file(self, name: str, bytes_allocated: int) -> MemoryFile:
        """Create a file after a delay; a crash during the delay leaves no file."""
        await self._wait()
        return self.create_file(name, bytes_allocated)

    def open_file(self, name: str) -> MemoryFile:
        if name not in self._contents:
            raise JournalError(f"cannot open {name}: {os.strerror(errno.ENOENT)}")
        return MemoryFile(self, name, self._contents[name])

    def map_file(self, name: str) -> MappedMemoryFile:
        """Open a file as if it were mapped into memory: its writes are not synced."""
        return MappedMemoryFile(self, self._contents[name])

    def free_bytes(self) -> int | None:
        return self.bytes_free

    def boot_id(self) -> bytes:
        """Return an id that changes with each power cut."""
        return self._boot_count.to_bytes(16, "big")

    def stage_file(self, name: str) -> StagedMemoryFile:
        """Begin a file that gets its name only when it is finished."""
        return StagedMemoryFile(self, name)

    async def read_piece(self, name: str, offset: int, length: int) -> bytes:
        await self._wait()
        return self.open_file(name).read(offset, length)

    async def compute[T](self, work: Callable[[], T]) -> T:
        """Run `work` after a delay, as a real disk runs it on a thread."""
        await self._wait()
        return work()

    async def _wait(self) -> None:
        """Wait for the delay; fail if the calling server is killed meanwhile."""
        power_cycle = self.power_cycle
        await self.delay()
        self.check_power(power_cycle)

    def rename_over(self, name: str, data: bytes) -> None:
        """Rename a synced file to `name`; a power cut before `sync_name` may undo it."""
        self._replaced.setdefault(name, self._contents.get(name))
        self._contents[name] = _Content(bytearray(data))

    def sync_name(self, name: str) -> None:
        """Make a rename or removal durable, which frees the old file's space."""
        replaced = self._replaced.pop(name, None)
        if replaced is not None:
            self.free(len(replaced.seen))

    def kill(self) -> None:
        """Invalidate a killed process's handles; its unsynced writes stay cached."""
        self.power_cycle += 1

    def crash(self, rng: random.Random) -> None:
        """Cut the power: any subset of the unsynced pages survives, in any version."""
        self.power_cycle += 1
        self._boot_count += 1
        for name, replaced in sorted(self._replaced.items()):
            if rng.random() < 0.5:
                self._contents.pop(name, None)
                if replaced is not None:
                    self._contents[name] = replaced
        self._replaced.clear()
        for content in self._contents.values():
            content.crash(rng, self.page_bytes)

    def tear(self, place: int) -> None:
        """Imitate a torn write: make only the first bytes of each file's unsynced range durable.

        The number of those bytes is `place`, modulo the length of the range.
        """
        for content in self._contents.values():
            content.tear(place, self.page_bytes)

    def used_bytes(self, name: str) -> int:
        """Return a file's length without its trailing zeros."""
        return len(self._contents[name].seen.rstrip(b"\0"))

    def durable_names(self) -> list[str]:
        """Return the names that a power cut cannot undo."""
        return [name for name in self.names() if name not in self._replaced]

    def flip_bit(self, name: str, bit: int) -> None:
        content = self._contents[name]
        for data in (content.seen, content.durable):
            data[bit // 8] ^= 1 << (bit % 8)

    def put_file(self, name: str, data: bytes) -> None:
        """Set a file's content directly, for tests that damage it."""
        self._contents[name] = _Content(bytearray(data))

    def take(self, action: str, name: str, byte_count: int) -> None:
        """Allocate space, or fail with ENOSPC."""
        if self.bytes_free is not None:
            if self.bytes_free < byte_count:
                self.failure_count += 1
                text = os.strerror(errno.ENOSPC)
                raise JournalError(f"cannot {action} {name}: {text}")
            self.bytes_free -= byte_count

    def free(self, byte_count: int) -> None:
        if self.bytes_free is not None:
            self.bytes_free += byte_count

    def check(self, action: str, name: str) -> None:
        """Raise `JournalError` if the action is in `failing`."""
        if action in self.failing:
            self.failure_count += 1
            text = os.strerror(self.failing[action])
            raise JournalError(f"cannot {action} {name}: {text}")

    def check_power(self, power_cycle: int) -> None:
        """Raise `JournalError` if there was a kill or a crash since `power_cycle` was read."""
        if power_cycle != self.power_cycle:
            raise JournalError("the server that opened this file is gone")


class MemoryFile:
    """One server's handle of a file; invalid after a kill or a crash."""

    def __init__(self, disk: MemoryDisk, name: str, content: _Content) -> None:
        self._disk = disk
        self._name = name
        self._content = content
        self._power_cycle = disk.power_cycle
        self._has_failed = False

    def size(self) -> int:
        return len(self._content.seen)

    def stamp(self) -> FileStamp:
        return FileStamp(self._content.inode, self.size())

    def read(self, offset: int, length: int) -> bytes:
        """Return a range of the file, including unsynced writes."""
        self._disk.check("read", self._name)
        return bytes(self._content.seen[offset : offset + length])

    async def write_and_sync(
        self,
        offset: int,
        data: bytes,
        *,
        trailer: bytes = b"",
        note: tuple[DiskFile, bytes] | None = None,
    ) -> None:
        """Write `data`, wait for the disk's delay, and sync.

        Then write `trailer` after the data, and the bytes of `note` at the start of its file, both
        without a sync.
        """
        self._write(offset, data)
        await self._disk.delay()
        self._sync()
        self._write(offset + len(data), trailer)
        if note is not None:
            file, content = note
            file.overwrite_start(content)

    def write_and_sync_now(
        self, offset: int, data: bytes, *, trailer: bytes = b""
    ) -> None:
        """Write and sync without a delay; then write the trailer unsynced."""
        self._write(offset, data)
        self._sync()
        self._write(offset + len(data), trailer)

    def overwrite_start(self, data: bytes) -> None:
        """Write at offset 0, without a sync."""
        self._write(0, data)

    def close(self) -> None:
        """Do nothing: memory needs no closing."""

    def _write(self, offset: int, data: bytes) -> None:
        self._check("write")
        self._content.write(offset, data, self._disk.page_bytes)

    def _sync(self) -> None:
        try:
            self._check("sync")
        except JournalError:
            # As in Linux: a failed sync drops the dirty pages, and reports that only
            # once.
            self._content.unsynced.clear()
            raise
        self._disk.sync_count += 1
        self._content.sync(self._disk.page_bytes)
        self._disk.on_sync(self._name, self._content.durable)

    def _check(self, action: str) -> None:
        self._disk.check_power(self._power_cycle)
        if self._has_failed:
            raise JournalError(f"{self._name} has failed before and is not tried again")
        try:
            self._disk.check(action, self._name)
        except JournalError:
            self._has_failed = True
            raise


class MappedMemoryFile:
    """A memory-mapped file of one page; a power cut leaves its synced content or a recent write."""

    def __init__(self, disk: MemoryDisk, content: _Content) -> None:
        self._disk = disk
        self._content = content
        self._power_cycle = disk.power_cycle

    def write(self, content: bytes) -> None:
        """Replace the file's content in memory; this succeeds even while the disk is failing."""
        if self._power_cycle == self._disk.power_cycle:
            self._content.seen[:] = content
            versions = self._content.unsynced.setdefault(0, [])
            versions.append(content)
            del versions[:-MAPPED_VERSIONS_MAX]

    def close(self) -> None:
        """Do nothing: memory needs no closing."""


class StagedMemoryFile:
    """A file under construction; a kill or a power cut before `finish` discards it."""

    def __init__(self, disk: MemoryDisk, name: str) -> None:
        self._disk = disk
        self._name = name
        self._data = bytearray()
        self._power_cycle = disk.power_cycle
        self._is_over = False

    async def append(self, data: bytes) -> None:
        await self._work("write")
        self._disk.take("write", self._name, len(data))
        self._disk.staged_bytes += len(data)
        self._data += data
        self._is_over = False

    async def sync(self) -> None:
        await self._work("sync")
        self._disk.sync_count += 1
        self._is_over = False

    async def read(self, offset: int, length: int) -> bytes:
        await self._work("read")
        self._is_over = False
        return bytes(self._data[offset : offset + length])

    async def finish(self) -> None:
        """Sync the file, rename it, and sync the directory; a power cut may come at each step."""
        await self.sync()
        await self._work("sync")
        self._disk.rename_over(self._name, bytes(self._data))
        self._disk.staged_bytes -= len(self._data)
        self._data.clear()
        await self._work_on("sync")
        self._disk.sync_name(self._name)

    def abandon(self) -> None:
        if self._power_cycle == self._disk.power_cycle:
            self._disk.free(len(self._data))
            self._disk.staged_bytes -= len(self._data)
        self._data.clear()
        self._is_over = True

    async def _work(self, action: str) -> None:
        """Wait for the disk to do `action`; raises `JournalError` if the file is no longer usable.

        This sets `_is_over`, and the caller clears it on success. So a failure ends the file's use.
        """
        if self._is_over:
            raise JournalError(f"{self._name} was given up after an error")
        self._is_over = True
        await self._work_on(action)

    async def _work_on(self, action: str) -> None:
        await self._disk.delay()
        self._disk.check_power(self._power_cycle)
        self._disk.check(action, self._name)


class _Content:
    """The bytes of one file: as reads see them (`seen`), and as they are on disk (`durable`).

    `unsynced` has the versions of each page that were written since the last sync.
    """

    def __init__(self, durable: bytearray) -> None:
        self.inode = next(_INODES)
        self.durable = durable
        self.seen = bytearray(durable)
        self.unsynced: dict[int, list[bytes]] = {}

    def write(self, offset: int, data: bytes, page_bytes: int) -> None:
        if not data:
            return
        end = offset + len(data)
        assert end <= len(self.seen), "journal files never grow"
        self.seen[offset:end] = data
        for page in range(offset // page_bytes, (end - 1) // page_bytes + 1):
            start = page * page_bytes
            version = bytes(self.seen[start : start + page_bytes])
            self.unsynced.setdefault(page, []).append(version)

    def sync(self, page_bytes: int) -> None:
        for page, versions in self.unsynced.items():
            start = page * page_bytes
            self.durable[start : start + page_bytes] = versions[-1]
        self.unsynced.clear()

    def tear(self, place: int, page_bytes: int) -> None:
        if not self.unsynced:
            return
        start = min(self.unsynced) * page_bytes
        end = min((max(self.unsynced) + 1) * page_bytes, len(self.seen))
        torn_at = start + place % (end - start)
        self.durable[start:torn_at] = self.seen[start:torn_at]
        self.unsynced.clear()

    def crash(self, rng: random.Random, page_bytes: int) -> None:
        for page, versions in sorted(self.unsynced.items()):
            survivor = rng.randrange(len(versions) + 1)
            if survivor > 0:
                start = page * page_bytes
                self.durable[start : start + page_bytes] = versions[survivor - 1]
        self.unsynced.clear()
        self.seen = bytearray(self.durable)
