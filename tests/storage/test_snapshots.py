"""Tests that a snapshot on disk is either durable and verified, or not there at all."""

import asyncio
import errno
import gc
import hashlib
import random

import msgspec
import pytest
from msgspec.structs import replace

from nodestate.errors import JournalError, RequestError, SnapshotError
from nodestate.formats.compressed import stated_size
from nodestate.fsm.snapshot import encode_pieces
from nodestate.fsm.state import State
from nodestate.interfaces import UploadedSnapshot
from nodestate.model.decoding import NESTING_MAX
from nodestate.model.job import Task, TaskGroup
from nodestate.model.node import NodeKey
from nodestate.storage import snapshots
from nodestate.storage.disk import SystemDisk
from nodestate.storage.snapshot_format import (
    FRAME_BYTES_MAX,
    SnapshotEncoder,
    SnapshotMeta,
    decode_frame,
    snapshot_name,
)
from nodestate.storage.snapshots import (
    VERSION_MAX,
    DiskUpload,
    SnapshotStore,
    find_misfit,
    release,
)
from nodestate.testing.simulated.disk import MemoryDisk
from tests.build import key, new_state, node
from tests.fakes import FakeClock
from tests.fsm.images import encode_state
from tests.fsm.states import full_state

SEGMENT = "journal-00000001.log"


@pytest.fixture(params=["real", "simulated"])
def disk(request, tmp_path):
    if request.param == "simulated":
        yield MemoryDisk()
        return
    disk = SystemDisk(tmp_path / "data")
    disk.lock()
    yield disk
    disk.close()


def store_on(disk):
    return SnapshotStore(disk, FakeClock())


def meta(index=10, term=2):
    return SnapshotMeta(
        index=index,
        term=term,
        configuration=b"members",
        configuration_index=4,
        cluster_id="c",
    )


def wide_state(node_count=300):
    """A state with no other records than nodes."""
    state = new_state(version=0)
    for number in range(node_count):
        state.put_at(
            State.nodes, key(number), node(key(number), meta={"serial": str(number)})
        )
    return state


def has_same_content(one, other):
    return encode_state(one) == encode_state(other)


async def send(store, content, *, index=10, term=2, size=100):
    """Let a store receive a file in slices."""
    receiving = store.receive(index, term, len(content))
    try:
        for offset in range(0, len(content), size):
            await receiving.add(offset, content[offset : offset + size])
        info, state = await receiving.finish()
        assert has_same_content(state, await store.load(info))
        return info
    finally:
        receiving.abandon()


# Written and loaded


async def test_a_state_is_loaded_as_it_was_written(disk):
    store = store_on(disk)
    state = full_state()
    disk.replace_file(SEGMENT, b"")
    assert store.newest() is None

    info = await store.write(meta(), state)

    assert store.newest() == info
    assert (info.index, info.term, info.configuration) == (10, 2, b"members")
    assert (info.configuration_index, info.cluster_id) == (4, "c")
    assert info.byte_count == len(disk.read_file(info.name) or b"")
    assert has_same_content(await store.load(info), state)
    assert has_same_content(store.load_now(info), state)


async def test_the_size_of_the_state_is_known_after_writing_and_after_loading(disk):
    store, state = store_on(disk), full_state()
    info = await store.write(meta(), state)
    again = store_on(disk)
    again.load_now(info)

    assert store.state_bytes == again.state_bytes == sum(map(len, encode_pieces(state)))
    assert (
        store.allocation_count == again.allocation_count == len(state.allocations) > 0
    )


@pytest.mark.slow
async def test_a_written_snapshot_is_loaded_after_a_restart(disk):
    info = await store_on(disk).write(meta(), full_state())

    again = store_on(disk)

    assert again.newest() == info
    assert has_same_content(again.load_now(info), full_state())


async def test_equal_states_give_identical_snapshot_files():
    disks = [MemoryDisk(), MemoryDisk()]

    for disk in disks:
        await store_on(disk).write(meta(), full_state())

    assert len({disk.read_file(snapshot_name(10, 2)) for disk in disks}) == 1


@pytest.mark.slow
async def test_a_state_of_many_frames_survives_the_round_trip(disk, monkeypatch):
    monkeypatch.setattr(snapshots, "FRAME_BYTES", 1000)
    monkeypatch.setattr(snapshots, "READ_BYTES", 777)
    store = store_on(disk)
    state = wide_state()

    info = await store.write(meta(), state)

    assert has_same_content(await store.load(info), state)
    assert has_same_content(store.load_now(info), state)


async def test_the_newest_snapshot_has_the_highest_index_and_then_term(disk):
    store = store_on(disk)
    for index, term in ((9, 1), (100, 10), (100, 9), (20, 11)):
        await store.write(meta(index, term), new_state())

    for each in (store, store_on(disk)):
        newest = each.newest()
        assert (newest.index, newest.term) == (100, 10)


async def test_an_existing_snapshot_is_not_written_again(disk):
    store = store_on(disk)
    first = await store.write(meta(), full_state())
    content = disk.read_file(first.name)

    assert await store.write(meta(), new_state()) == first

    assert disk.read_file(first.name) == content


class CountingClock(FakeClock):
    """A clock on which every look takes a while."""

    def __init__(self, look_s):
        super().__init__()
        self.look_s = look_s
        self.now_s = 0.0
        self.sleeps = []

    def monotonic_s(self):
        self.now_s += self.look_s
        return self.now_s

    async def sleep(self, seconds):
        self.sleeps.append(seconds)
        await super().sleep(seconds)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("look_s", "count", "sorting_count"), [(0.0051, 79, 9), (0.0, 9, 2)]
)
async def test_writing_and_loading_yield_to_the_event_loop_by_time_and_by_count(
    look_s, count, sorting_count
):
    clock = CountingClock(look_s)
    store = SnapshotStore(MemoryDisk(), clock)
    state = wide_state(78 * 64)

    info = await store.write(meta(), state)
    assert clock.sleeps == [0, 0] * count
    clock.sleeps.clear()
    await store.load(info)

    assert clock.sleeps == [0, 0] * (count + sorting_count)


@pytest.mark.slow
@pytest.mark.parametrize("load", [SnapshotStore.load, SnapshotStore.load_now])
async def test_an_oversized_frame_from_an_older_release_is_loaded(monkeypatch, load):
    store = store_on(MemoryDisk())
    info = await store.write(meta(), full_state())

    def as_if_larger(payload, *, bytes_max=FRAME_BYTES_MAX):
        """Have the frame be twice as large as one that is written today may be."""
        scale = 2 * FRAME_BYTES_MAX // stated_size(payload)
        return decode_frame(payload, bytes_max=bytes_max // scale)

    monkeypatch.setattr(snapshots, "decode_frame", as_if_larger)

    loaded = load(store, info)
    state = await loaded if asyncio.iscoroutine(loaded) else loaded

    assert state.nodes == full_state().nodes


async def test_a_snapshot_that_could_not_be_read_back_is_not_kept(monkeypatch):
    """The log would be cut behind it, and no server would start again."""
    monkeypatch.setattr(
        snapshots, "decode_frame", lambda payload: decode_frame(payload, bytes_max=99)
    )
    disk = MemoryDisk()

    with pytest.raises(SnapshotError, match="unfolds to"):
        await store_on(disk).write(meta(), full_state())

    assert disk.names() == []


def test_python_gc_is_disabled_while_loading_and_enabled_afterwards(monkeypatch):
    disk = MemoryDisk()
    store = store_on(disk)
    info = asyncio.run(store.write(meta(), full_state()))
    seen = []

    def noting(payload, **limits):
        seen.append(gc.isenabled())
        return decode_frame(payload, **limits)

    monkeypatch.setattr(snapshots, "decode_frame", noting)

    store.load_now(info)
    disk.flip_bit(info.name, 2000)
    with pytest.raises(SnapshotError):
        store.load_now(info)

    assert seen
    assert not any(seen)
    assert gc.isenabled()


@pytest.mark.parametrize("node_count", [9, 10])
async def test_a_large_loaded_state_is_frozen_out_of_python_gc(monkeypatch, node_count):
    monkeypatch.setattr(snapshots, "FROZEN_NODES_MIN", 10)
    seen = []
    monkeypatch.setattr(gc, "freeze", lambda: seen.append(gc.isenabled()))
    store = store_on(MemoryDisk())
    info = await store.write(meta(), wide_state(node_count))

    await store.load(info)

    assert seen == ([False] if node_count == 10 else [])
    assert gc.isenabled()


async def test_releasing_a_state_yields_to_the_event_loop():
    clock = CountingClock(0.01)
    state = full_state()
    for number in range(1000):
        state.put_at(State.nodes, key(number), node(key(number)))
    kept = state.nodes[key(5)]

    await release(state, clock)

    assert clock.sleeps == [0, 0] * 7
    assert (state.nodes, state.allocations, state.evaluations) == ({}, {}, {})
    assert kept.id


# Refused


LOADS = [
    lambda store, info: store.load(info),
    lambda store, info: asyncio.to_thread(store.load_now, info),
]


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("load", LOADS, ids=["sliced", "at once"])
async def test_a_damaged_file_is_refused_with_its_name_and_what_to_do(load):
    disk = MemoryDisk()
    store = store_on(disk)
    info = await store.write(meta(), full_state())
    whole = disk.read_file(info.name)
    assert whole is not None
    damaged = [whole[:length] for length in (0, 5, 50, len(whole) - 1)]
    damaged.append(whole + b"\0")
    for position in range(0, len(whole), 40):
        flipped = bytearray(whole)
        flipped[position] ^= 4
        damaged.append(bytes(flipped))

    for content in damaged:
        disk.put_file(info.name, content)
        with pytest.raises(SnapshotError, match="replace this server") as error:
            await load(store, info)
        assert info.name in str(error.value)


@pytest.mark.parametrize("content", [b"", b"something else, and long enough", b"nodesnap\x02" + bytes(20)])  # fmt: skip
def test_an_unreadable_header_is_an_error_and_not_taken_for_a_missing_snapshot(content):
    disk = MemoryDisk()
    disk.put_file(snapshot_name(5, 1), content)

    with pytest.raises(
        SnapshotError, match=f"{snapshot_name(5, 1)} cannot be used.*repl"
    ):
        store_on(disk).newest()


async def test_a_snapshot_whose_header_contradicts_its_file_name_is_refused():
    disk = MemoryDisk()
    store = store_on(disk)
    info = await store.write(meta(), new_state())
    disk.put_file(snapshot_name(11, 2), disk.read_file(info.name) or b"")

    with pytest.raises(SnapshotError, match="it is the one of entry 10, term 2"):
        store_on(disk).newest()
    other = await store.write(meta(12), new_state())
    disk.put_file(other.name, disk.read_file(snapshot_name(11, 2)))
    with pytest.raises(SnapshotError, match="it is the one of entry 10, term 2"):
        store.load_now(other)


@pytest.mark.parametrize("load", LOADS, ids=["sliced", "at once"])
async def test_a_file_that_is_gone_is_an_error(load):
    disk = MemoryDisk()
    store = store_on(disk)
    info = await store.write(meta(), new_state())
    disk.remove_file(info.name)

    with pytest.raises((SnapshotError, JournalError)):
        await load(store, info)


# Written in vain


@pytest.mark.sweep
@pytest.mark.parametrize("action", ["write", "sync", "read"])
async def test_a_disk_error_keeps_the_previous_snapshot(action):
    disk = MemoryDisk()
    disk.bytes_free = 1 << 20
    store = store_on(disk)
    old = await store.write(meta(), full_state())
    free = disk.bytes_free
    disk.failing[action] = errno.EIO

    with pytest.raises(JournalError, match="Input/output error"):
        await store.write(meta(20), full_state())

    assert store.newest() == old
    assert disk.names() == [old.name]
    assert disk.bytes_free == free
    disk.failing.clear()
    assert (await store.write(meta(20), full_state())).index == 20


async def test_a_full_disk_keeps_the_previous_snapshot():
    disk = MemoryDisk()
    store = store_on(disk)
    old = await store.write(meta(), full_state())
    disk.bytes_free = old.byte_count - 1

    with pytest.raises(JournalError, match="No space left"):
        await store.write(meta(20), full_state())

    assert disk.bytes_free == old.byte_count - 1
    assert store.newest() == old
    disk.bytes_free += 1
    await store.write(meta(20), full_state())


async def test_a_snapshot_corrupted_while_being_written_is_not_kept(monkeypatch):
    disk = MemoryDisk()
    store = store_on(disk)
    stage_file = disk.stage_file

    def rotting(name):
        file = stage_file(name)
        real = file.append

        async def append(data):
            await real(data)
            file._data[20] ^= 1

        monkeypatch.setattr(file, "append", append)
        return file

    monkeypatch.setattr(disk, "stage_file", rotting)

    with pytest.raises(SnapshotError, match="it is not kept"):
        await store.write(meta(), full_state())
    assert disk.names() == []
    assert store.newest() is None


@pytest.mark.slow
async def test_a_crash_anywhere_leaves_whole_snapshots_only():
    """With power loss at every await: what has a name can be loaded."""
    found, state = set(), full_state()
    for turns in range(60):
        disk = MemoryDisk()
        store = store_on(disk)
        await store.write(meta(), new_state())
        writing = asyncio.ensure_future(store.write(meta(20), state))
        for _ in range(turns):
            await asyncio.sleep(0)
        disk.crash(random.Random(turns))
        is_done = writing.done()
        writing.cancel()
        await asyncio.wait([writing])
        disk.lock()
        again = store_on(disk)
        newest = again.newest()
        assert newest is not None
        again.load_now(newest)
        assert newest.index == 20 or not is_done
        found.add((newest.index, is_done))

    assert {(10, False), (20, True)} <= found


async def test_a_cancelled_snapshot_write_leaves_no_file():
    disk = MemoryDisk()
    store = store_on(disk)
    writing = asyncio.ensure_future(store.write(meta(), wide_state()))
    for _ in range(5):
        await asyncio.sleep(0)
    writing.cancel()
    await asyncio.wait([writing])

    assert disk.names() == []
    assert store.newest() is None
    await store.write(meta(), wide_state())


# Received


async def written(state):
    disk = MemoryDisk()
    info = await store_on(disk).write(meta(), state)
    return disk.read_file(info.name) or b""


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("size", [50, 100_000])
async def test_a_received_snapshot_equals_the_sent_file(disk, size):
    store = store_on(disk)
    content = await written(full_state())

    info = await send(store, content, size=size)

    assert disk.read_file(info.name) == content
    assert store.newest() == info == store_on(disk).newest()
    assert has_same_content(await store.load(info), full_state())


async def test_a_received_snapshot_is_not_visible_before_it_is_verified(disk):
    store = store_on(disk)
    content = await written(full_state())
    receiving = store.receive(10, 2, len(content))

    await receiving.add(0, content)

    assert disk.names() == []
    assert store.newest() is None
    receiving.abandon()
    await disk.compute(lambda: None)
    assert disk.names() == []


async def test_a_chunk_at_the_wrong_offset_or_beyond_the_size_is_refused():
    store = store_on(MemoryDisk())
    receiving = store.receive(10, 2, 100)
    await receiving.add(0, bytes(60))

    for offset in (0, 59, 61):
        with pytest.raises(
            SnapshotError, match=f"bytes from {offset} on, where 60 comes"
        ):
            await receiving.add(offset, b"x")
    with pytest.raises(SnapshotError, match="101 bytes of 100"):
        await receiving.add(60, bytes(41))
    with pytest.raises(SnapshotError, match="60 bytes of 100"):
        await receiving.finish()


async def test_a_damaged_or_mislabelled_received_snapshot_is_not_kept():
    content = await written(full_state())
    flipped = bytearray(content)
    flipped[len(content) // 2] ^= 1

    for sent, index in (
        (bytes(flipped), 10),
        (content[:-1], 10),
        (content, 11),
        (b"", 10),
    ):
        disk = MemoryDisk()
        store = store_on(disk)
        with pytest.raises(SnapshotError, match="it is not kept"):
            await send(store, sent, index=index)
        assert disk.names() == []
        assert store.newest() is None


async def test_a_received_snapshot_with_undecodable_records_is_not_kept():
    encoder = SnapshotEncoder()
    content = encoder.opening(meta()) + encoder.frame([b"\xc1"]) + encoder.footer()
    disk = MemoryDisk()

    with pytest.raises(SnapshotError, match="it is not kept"):
        await send(store_on(disk), content)

    assert disk.names() == []


def test_an_oversized_snapshot_is_refused_before_the_first_chunk(monkeypatch):
    monkeypatch.setattr(snapshots, "SNAPSHOT_BYTES_MAX", 10)

    with pytest.raises(SnapshotError, match="11 bytes, at most 10 are taken"):
        store_on(MemoryDisk()).receive(1, 1, 11)


# Sent, and removed


async def test_a_file_is_read_in_pieces(disk):
    store = store_on(disk)
    info = await store.write(meta(), full_state())

    first = await store.read_piece(info, 0, 100)
    rest = await store.read_piece(info, 100, info.byte_count)

    assert first + rest == disk.read_file(info.name)


async def test_older_snapshots_are_removed_and_the_newest_never(disk):
    store = store_on(disk)
    infos = [await store.write(meta(index), new_state()) for index in (1, 2, 3, 4)]
    disk.replace_file(SEGMENT, b"")

    await store.prune()
    assert disk.names() == [SEGMENT, infos[2].name, infos[3].name]
    await store.prune(0)

    assert disk.names() == [SEGMENT, infos[3].name]
    assert store.newest() == infos[3]
    with pytest.raises(SnapshotError, match="is gone"):
        await store.read_piece(infos[0], 0, 1)


async def test_reading_a_chunk_of_a_removed_snapshot_is_an_error():
    disk = MemoryDisk()
    store = store_on(disk)
    info = await store.write(meta(), new_state())
    disk.remove_file(info.name)

    with pytest.raises(SnapshotError, match="No such file"):
        await store.read_piece(info, 0, 1)


# Snapshots that are sent here: checked as they come, and again when they are used


META = SnapshotMeta(index=70, term=3, cluster_id="c")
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


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 100, len(FILE)])
async def test_an_upload_in_chunks_is_checksummed_and_read_back(size):
    upload = await upload_of(FILE, MemoryDisk(), size)

    uploaded = await upload.finish()

    joined = b"".join(PIECES)
    digest = hashlib.sha256(joined).digest()
    assert uploaded == UploadedSnapshot(
        index=70,
        term=3,
        byte_count=len(joined),
        sha256=digest,
        cluster_id="c",
        state=uploaded.state,
    )
    assert [piece async for piece in upload.pieces()] == PIECES


@pytest.mark.slow
async def test_a_truncated_upload_is_refused():
    for length in range(0, len(FILE), 61):
        upload = await upload_of(FILE[:length], MemoryDisk(), 1000)
        with pytest.raises(RequestError, match="cannot be restored: it ends too early"):
            await upload.finish()


async def test_a_too_deeply_nested_upload_is_refused():
    """How deep Python lets it nest depends on its version and the stack; all have to agree."""
    head = msgspec.msgpack.decode(PIECES[0])

    def nested(depth):
        lists = msgspec.Raw(b"\x91" * depth + b"\xc0")
        return file_of(
            [msgspec.msgpack.encode({**head, "unknown": lists}), *PIECES[1:]]
        )

    await (await upload_of(nested(100), MemoryDisk(), 1000)).finish()
    for depth in (700, 3000):
        with pytest.raises(RequestError, match="nested too deeply"):
            await upload_of(nested(depth), MemoryDisk(), 1000)


async def test_the_deepest_config_that_a_job_may_have_can_be_restored():
    config = {}
    for _ in range(NESTING_MAX):
        config = {"inner": config}
    deep = TaskGroup(name="g", tasks=(Task(name="t", config=config),))
    file = file_of([one for one in encode_pieces(with_job(task_groups=(deep,))) if one])

    uploaded = await (await upload_of(file, MemoryDisk(), 1000)).finish()

    assert (deep,) in [one.task_groups for one in uploaded.state.jobs.values()]


def with_job(**fields):
    state = full_state()
    state.put(State.jobs, replace(next(iter(state.jobs.values())), **fields))
    return state


@pytest.mark.parametrize(
    ("state", "misfit"),
    [
        (with_job(version=VERSION_MAX), "has version"),
        (with_job(task_groups=(TaskGroup(name="g", count=50_001),)), "more than 50000"),
    ],
)
async def test_an_uploaded_job_beyond_the_version_or_count_limit_is_refused(
    state, misfit
):
    file = file_of([piece for piece in encode_pieces(state) if piece])
    upload = await upload_of(file, MemoryDisk(), 1000)

    with pytest.raises(RequestError, match=misfit):
        await upload.finish()


def test_state_validation_finds_a_node_secret_without_its_node():
    """No server writes such a file, and none could read what it would make of it."""
    state = full_state()
    assert find_misfit(state) == ""

    state.node_secrets[NodeKey("f" * 32)] = bytes(32)

    assert "the secret of a node" in find_misfit(state)


@pytest.mark.slow
async def test_an_upload_with_a_flipped_bit_is_refused():
    for position in range(0, len(FILE), 61):
        spoilt = bytearray(FILE)
        spoilt[position] ^= 1
        with pytest.raises(RequestError, match="cannot be restored"):
            await (await upload_of(bytes(spoilt), MemoryDisk(), 1000)).finish()


async def test_a_full_disk_during_an_upload_is_a_snapshot_error_not_a_bad_request():
    disk = MemoryDisk()
    disk.bytes_free = 150

    with pytest.raises(SnapshotError):
        await upload_of(FILE, disk)


async def test_a_read_error_on_an_upload_is_a_snapshot_error_not_a_bad_request():
    disk = MemoryDisk()
    upload = await upload_of(FILE, disk)
    await upload.finish()
    disk.failing["read"] = errno.EIO

    with pytest.raises(SnapshotError):
        _ = [piece async for piece in upload.pieces()]


async def test_closing_an_upload_leaves_no_file():
    disk = MemoryDisk()
    upload = await upload_of(FILE, disk)
    await upload.finish()

    upload.close()
    upload.close()

    assert disk.staged_bytes == 0
    assert disk.names() == []


async def test_an_upload_truncated_on_disk_after_verification_fails_on_reading():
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
