"""Tests which files give way, and in which order, when a write finds the disk full."""

import asyncio
import errno
import os
import threading
from contextlib import closing, suppress
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from nodestate.errors import JournalError
from nodestate.storage.disk import SystemDisk
from nodestate.storage.snapshot_events import EVENT_FILE_NAME
from tests.waiting import DEADLINE_S

DISK_BYTES = 100
HISTORY = "history.sqlite"


class SmallDisk(SystemDisk):
    """A real directory whose files may have `DISK_BYTES` together."""

    def __init__(self, path, monkeypatch):
        super().__init__(path)
        self.path = path
        self.lock()
        self.system_write = os.pwrite
        self.written = set()
        monkeypatch.setattr(os, "pwrite", self.write)

    def write(self, descriptor, data, offset):
        self.written.add(descriptor)
        growth = max(offset + len(data) - os.fstat(descriptor).st_size, 0)
        if self.used_bytes() + growth > DISK_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return self.system_write(descriptor, data, offset)

    def used_bytes(self):
        """Count a removed file too, for as long as it is open."""
        files = [one.stat() for one in self.path.iterdir()]
        for descriptor in self.written:
            with suppress(OSError):
                files.append(os.fstat(descriptor))
        return sum({one.st_ino: one.st_size for one in files}.values())

    def put(self, name, byte_count):
        (self.path / name).write_bytes(bytes(byte_count))

    def files(self):
        return {one.name for one in self.path.iterdir()} - {"lock"}


@pytest.fixture
def small(tmp_path, monkeypatch):
    with closing(SmallDisk(tmp_path, monkeypatch)) as disk:
        yield disk


async def write_staged(disk, name, byte_count):
    staged = disk.stage_file(name)
    try:
        await staged.append(bytes(byte_count))
        await staged.finish()
    finally:
        staged.abandon()
        await disk.compute(lambda: None)


async def prepare(disk, name, byte_count):
    (await disk.prepare_file(name, byte_count)).close()


async def create(disk, name, byte_count):
    disk.create_file(name, byte_count).close()


async def extend(disk, name, byte_count):
    with closing(disk.create_file(name, 0)) as file:
        await file.write_and_sync(0, bytes(byte_count))


async def replace(disk, name, byte_count):
    disk.replace_file(name, bytes(byte_count))


each_write = pytest.mark.parametrize(
    "write", [write_staged, prepare, create, extend, replace]
)


@each_write
@pytest.mark.parametrize(
    ("byte_count", "left"),
    [(20, {EVENT_FILE_NAME, HISTORY}), (60, {HISTORY})],
)
async def test_the_events_give_way_to_a_write_that_needs_their_room(
    small, write, byte_count, left
):
    small.put(EVENT_FILE_NAME, 40)
    small.put(HISTORY, 40)

    await write(small, "needed", byte_count)

    assert small.files() == {"needed", *left}
    assert small.read_file("needed") == bytes(byte_count)


@each_write
async def test_the_history_gives_way_to_no_write(small, write):
    small.put(HISTORY, 40)

    with pytest.raises(JournalError, match="No space left"):
        await write(small, "needed", 100)

    assert HISTORY in small.files()


@each_write
async def test_a_half_written_event_file_gives_way(small, write):
    small.put(HISTORY, 40)
    events = small.stage_file(EVENT_FILE_NAME)
    await events.append(bytes(60))

    await write(small, "needed", 60)

    with pytest.raises(JournalError):
        await events.append(b"more")
    assert small.files() == {"needed", HISTORY}


async def test_the_removal_of_the_event_file_is_logged_once(small):
    small.put(EVENT_FILE_NAME, 60)

    with capture_logs() as lines:
        await prepare(small, "first", 60)
        with pytest.raises(JournalError):
            await prepare(small, "second", 60)

    assert [one["event"] for one in lines] == ["event history removed"]


async def test_the_event_file_is_abandoned_only_while_no_write_makes_room(
    small, monkeypatch
):
    """Both would close the file's descriptor."""
    events = small.stage_file(EVENT_FILE_NAME)
    was_locked = []
    monkeypatch.setattr(
        events, "_abandon", lambda: was_locked.append(small._room.lock.locked())
    )

    events.abandon()
    await small.compute(lambda: None)

    assert was_locked == [True]


async def test_the_event_file_takes_no_room_from_the_history(small):
    small.put(HISTORY, 60)

    with pytest.raises(JournalError, match="No space left"):
        await write_staged(small, EVENT_FILE_NAME, 60)

    assert small.files() == {HISTORY}


async def test_the_event_file_takes_no_room_that_was_freed_for_another_write(
    tmp_path, monkeypatch
):
    is_freed, may_retry = threading.Event(), threading.Event()

    class SlowToRetry(SmallDisk):
        def _remove_events(self):
            super()._remove_events()
            is_freed.set()
            may_retry.wait(DEADLINE_S)

    with closing(SlowToRetry(tmp_path, monkeypatch)) as disk:
        disk.put(EVENT_FILE_NAME, 60)
        segment = asyncio.ensure_future(prepare(disk, "segment", 60))
        await asyncio.to_thread(is_freed.wait, DEADLINE_S)
        events = asyncio.ensure_future(write_staged(disk, EVENT_FILE_NAME, 60))
        await asyncio.wait(
            [events], timeout=0.05
        )  # ends early only if the file is written
        may_retry.set()

        await segment

        with pytest.raises(JournalError, match="No space left"):
            await events
        assert disk.files() == {"segment"}


@pytest.mark.parametrize(
    ("codes", "left"),
    [([errno.EIO], {EVENT_FILE_NAME, HISTORY}), ([errno.ENOSPC, errno.EIO], {HISTORY})],
)
async def test_no_file_gives_way_to_another_error(small, monkeypatch, codes, left):
    small.put(EVENT_FILE_NAME, 1)
    small.put(HISTORY, 1)
    errors = [OSError(code, os.strerror(code)) for code in codes]
    monkeypatch.setattr(os, "pwrite", Mock(side_effect=errors))

    with pytest.raises(JournalError, match="Input/output error"):
        await prepare(small, "segment", 1)

    assert small.files() == left


async def test_a_write_that_fits_nowhere_fails_with_the_cause(small):
    with pytest.raises(JournalError, match=r"cannot create .*segment: No space left"):
        await prepare(small, "segment", DISK_BYTES + 1)

    assert small.files() == set()
