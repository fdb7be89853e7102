"""Snapshots that are sent here: checked as they come, and again when they are used."""

import errno
import hashlib

import msgspec
import pytest
from msgspec.structs import replace

from nodestate.errors import RequestError, SnapshotError
from nodestate.fsm.snapshot import encode_pieces
from nodestate.model.job import TaskGroup
from nodestate.model.node import NodeKey
from nodestate.ports import UploadedSnapshot
from nodestate.storage.snapshots import (
    VERSION_MAX,
    DiskUpload,
    SnapshotEncoder,
    SnapshotMeta,
    _find_misfit,
)
from nodestate.testing.simulated.disk import MemoryDisk
from tests.fsm.states import full_state

META = SnapshotMeta(index=70, term=3)
PIECES = [piece for piece in encode_pieces(full_state()) if piece]


def file_of(pieces):
    encoder = SnapshotEncoder()
    opening = encoder.opening(META)
    frames = [encoder.frame(pieces[n : n + 2]) for n in range(0, len(pieces), 2)]
    return b"".join([opening, *frames, encoder.footer()])


FILE = file_of(PIECES)


async def upload_of(content, disk, size=100):
    upload = DiskUpload(disk)
    for offset in range(0, len(content), size):
        await upload.add(content[offset : offset + size])
    return upload


@pytest.mark.parametrize("size", [1, 100, len(FILE)])
async def test_what_comes_in_slices_is_summed_up_and_read_back(size):
    upload = await upload_of(FILE, MemoryDisk(), size)

    uploaded = await upload.finish()

    joined = b"".join(PIECES)
    digest = hashlib.sha256(joined).digest()
    assert uploaded == UploadedSnapshot(
        index=70, term=3, byte_count=len(joined), sha256=digest
    )
    assert [piece async for piece in upload.pieces()] == PIECES


async def test_a_file_without_its_end_is_none():
    for length in range(0, len(FILE), 61):
        upload = await upload_of(FILE[:length], MemoryDisk(), 1000)
        with pytest.raises(RequestError, match="cannot be restored: it ends too early"):
            await upload.finish()


async def test_what_only_a_server_at_rest_could_read_is_refused():
    """How deep it may nest hangs on what else is being done, and all have to agree."""
    head = msgspec.msgpack.decode(PIECES[0])

    def nested(depth):
        lists = msgspec.Raw(b"\x91" * depth + b"\xc0")
        return file_of(
            [msgspec.msgpack.encode({**head, "unknown": lists}), *PIECES[1:]]
        )

    await (await upload_of(nested(100), MemoryDisk(), 1000)).finish()
    with pytest.raises(RequestError, match="nested too deeply"):
        await upload_of(nested(700), MemoryDisk(), 1000)


def with_job(**fields):
    state = full_state()
    state.put_job(replace(next(iter(state.jobs.values())), **fields))
    return state


@pytest.mark.parametrize(
    ("state", "misfit"),
    [
        (with_job(version=VERSION_MAX), "has version"),
        (with_job(task_groups=(TaskGroup(name="g", count=50_001),)), "more than 50000"),
    ],
)
async def test_a_state_that_no_server_could_go_on_from_is_refused(state, misfit):
    file = file_of([piece for piece in encode_pieces(state) if piece])
    upload = await upload_of(file, MemoryDisk(), 1000)

    with pytest.raises(RequestError, match=misfit):
        await upload.finish()


def test_a_secret_without_its_node_is_noticed():
    """No server writes such a file, and none could read what it would make of it."""
    state = full_state()
    assert _find_misfit(state) == ""

    state.node_secrets[NodeKey("f" * 32)] = bytes(32)

    assert "the secret of a node" in _find_misfit(state)


async def test_damage_is_found_wherever_it_is():
    for position in range(0, len(FILE), 61):
        spoilt = bytearray(FILE)
        spoilt[position] ^= 1
        with pytest.raises(RequestError, match="cannot be restored"):
            await (await upload_of(bytes(spoilt), MemoryDisk(), 1000)).finish()


async def test_a_disk_that_is_full_is_not_the_callers_fault():
    disk = MemoryDisk()
    disk.bytes_free = 150

    with pytest.raises(SnapshotError):
        await upload_of(FILE, disk)


async def test_a_disk_that_cannot_be_read_is_not_either():
    disk = MemoryDisk()
    upload = await upload_of(FILE, disk)
    await upload.finish()
    disk.failing["read"] = errno.EIO

    with pytest.raises(SnapshotError):
        _ = [piece async for piece in upload.pieces()]


async def test_nothing_is_left_of_it():
    disk = MemoryDisk()
    upload = await upload_of(FILE, disk)
    await upload.finish()

    upload.close()
    upload.close()

    assert disk.staged_bytes == 0
    assert disk.names() == []


async def test_what_the_disk_has_lost_since_is_missed():
    class Disk(MemoryDisk):
        def stage_file(self, name):
            self.staged = super().stage_file(name)
            return self.staged

    disk = Disk()
    upload = await upload_of(FILE, disk)
    await upload.finish()
    del disk.staged._data[-1:]

    with pytest.raises(RequestError, match="ends too early"):
        _ = [piece async for piece in upload.pieces()]
