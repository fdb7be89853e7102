"""Tests how a running server saves its state when its journal's files are deleted,
replaced or truncated.
"""

import asyncio
import errno
import shutil

import pytest
from structlog.testing import CapturingLogger

from nodestate.errors import CorruptRecordError, JournalError
from nodestate.ports import DirectoryIdentity
from nodestate.replication.rescue import CHECK_S, NOT_SAVED
from nodestate.replication.wipes import mark_if_wiped, set_rescue_aside
from nodestate.storage.disk import SystemDisk
from nodestate.storage.identity import encode_identity
from nodestate.storage.records import segment_name
from nodestate.storage.snapshot_format import parse_name
from nodestate.testing.simulated.disk import MemoryDisk
from tests.replication.clusters import register, servers, with_cluster
from tests.replication.journals import append_all, entries, flush, open_journal, writing

FIRST = segment_name(1)
SLOW = {"raft_heartbeat_s": 1, "election_timeout_s_min": 4, "election_timeout_s_max": 8}


def saved_indexes(disk):
    return [index for index, _ in filter(None, map(parse_name, disk.names()))]


@with_cluster(**SLOW)
async def test_a_server_that_lost_its_journal_saves_its_state_at_once_and_at_the_stop(
    cluster, leader
):
    disk = cluster.disks[leader.server_id]
    disk.remove_file(FIRST)
    await asyncio.sleep(CHECK_S + 1)
    at_once = leader.replica.applied_index()
    assert [one for one in servers(cluster) if one.replica.journal_guard.loss] == [
        leader
    ]

    await register(leader)
    await asyncio.sleep(CHECK_S)
    assert saved_indexes(disk) == [at_once]

    await leader.replica.journal_guard.check_at_stop()
    assert saved_indexes(disk) == [at_once, leader.replica.applied_index()]


@with_cluster(1, **SLOW)
async def test_the_guard_makes_blocking_disk_calls_only_for_a_displaced_directory(
    cluster, leader
):
    disk = cluster.disks[leader.server_id]
    calls = []
    disk.is_path_foreign = lambda: calls.append("is_path_foreign")
    disk.reclaim = lambda: calls.append("reclaim")
    await asyncio.sleep(CHECK_S + 1)
    assert calls == []

    disk.is_in_place = lambda: asyncio.sleep(0, result=False)
    await asyncio.sleep(CHECK_S)
    assert calls == ["is_path_foreign", "reclaim"]


@with_cluster(1, **SLOW)
async def test_the_state_is_saved_once_a_full_disk_has_room(cluster, leader):
    disk = cluster.disks[leader.server_id]
    disk.remove_file(FIRST)
    disk.bytes_free = 0
    await asyncio.sleep(CHECK_S + 1)
    await register(leader)
    assert not saved_indexes(disk)

    disk.bytes_free = None
    await asyncio.sleep(CHECK_S)
    assert saved_indexes(disk) == [leader.replica.applied_index()]


@with_cluster(1, **SLOW)
async def test_the_stop_writes_a_deleted_snapshot_again(cluster, leader):
    disk = cluster.disks[leader.server_id]
    disk.remove_file(FIRST)
    await asyncio.sleep(CHECK_S + 1)
    (name,) = filter(parse_name, disk.names())
    disk.remove_file(name)

    await leader.replica.journal_guard.check_at_stop()

    assert name in disk.names()


@with_cluster(1, **SLOW)
async def test_a_second_loss_saves_the_state_again(cluster, leader):
    disk = cluster.disks[leader.server_id]
    disk.remove_file(FIRST)
    await asyncio.sleep(CHECK_S + 1)
    await register(leader)

    disk.replace_file(FIRST, b"")
    await asyncio.sleep(CHECK_S)

    assert leader.replica.applied_index() in saved_indexes(disk)


@with_cluster(1, **SLOW)
async def test_a_stop_says_why_the_state_is_not_saved(cluster, leader):
    disk = cluster.disks[leader.server_id]
    disk.remove_file(FIRST)
    disk.bytes_free = 0

    guard = leader.replica.journal_guard
    logger = guard._logger = CapturingLogger()

    await guard.check_at_stop()

    assert logger.calls[-1].args == (NOT_SAVED,)
    assert "No space left" in logger.calls[-1].kwargs["error"]


@with_cluster(1, **SLOW)
async def test_a_server_that_is_thrown_away_in_its_stop_saves_nothing(cluster, leader):
    disk = cluster.disks[leader.server_id]
    guard = leader.replica.journal_guard
    guard.is_stopping = True
    disk.remove_file(FIRST)

    await asyncio.sleep(CHECK_S + 1)
    await guard.check_at_stop(is_thrown_away=lambda: True)

    assert not saved_indexes(disk)


@with_cluster(1, **SLOW)
async def test_a_stop_writes_a_lost_identity_again_unless_wiped(cluster, leader):
    disk = cluster.disks[leader.server_id]
    guard = leader.replica.journal_guard
    identity = disk.read_file("identity")
    disk.remove_file("identity")

    await guard.check_at_stop()
    assert disk.read_file("identity") == identity
    assert not saved_indexes(disk)

    disk.remove_file("identity")
    disk.replace_file("wiped", b"")
    await guard.check_at_stop()
    assert "identity" not in disk.names()
    assert saved_indexes(disk)


@with_cluster(1, **SLOW)
async def test_a_stop_rewrites_only_lost_files(cluster, leader):
    disk = cluster.disks[leader.server_id]
    guard = leader.replica.journal_guard
    saved = await leader.replica.snapshots.save(deadline_s=9)
    disk.failing["create"] = errno.ENOSPC
    await guard.check_at_stop()
    assert not guard.loss

    disk.failing.clear()
    disk.remove_file(saved.name)
    await guard.check_at_stop()
    assert saved.name in disk.names()


@pytest.mark.parametrize("left", ["identity", FIRST])
def test_a_directory_that_has_lost_only_some_files_is_not_wiped(left):
    disk = MemoryDisk()
    disk.replace_file(left, b"")
    mark_if_wiped(disk)
    assert disk.names() == [left]


def test_data_that_was_put_back_after_a_wipe_stays(tmp_path):
    for name in ("wiped", "identity", FIRST):
        (tmp_path / name).touch()

    set_rescue_aside(tmp_path, CapturingLogger())

    assert {one.name for one in tmp_path.iterdir()} == {"identity", FIRST, "lock"}


async def write(journal, count):
    append_all(journal, entries(journal.last_index() + 1, count, body=bytes(200)))
    await flush(journal)


async def test_a_compaction_raises_no_alarm():
    disk = MemoryDisk()
    journal = open_journal(disk)
    async with writing(journal):
        await write(journal, 30)
        compaction = asyncio.create_task(journal.compact(30))
        while not compaction.done():
            assert await journal.find_loss() == ""
            await asyncio.sleep(0)
    assert FIRST not in disk.names()


async def test_a_segment_that_is_deleted_before_its_use_is_made_again():
    disk = MemoryDisk()
    journal = open_journal(disk)
    async with writing(journal):
        while segment_name(2) not in disk.names():
            await write(journal, 1)
        disk.remove_file(segment_name(2))
        await write(journal, 10)
    assert open_journal(disk).last_index() == journal.last_index()


@pytest.fixture
async def on_files(tmp_path):
    """A disk, its journal of several segments, and a function that writes more."""
    disk = SystemDisk(tmp_path / "data")
    journal = open_journal(disk)
    synced = asyncio.Event()
    task = asyncio.create_task(journal.run(synced.set))

    async def write_one(byte_count):
        synced.clear()
        append_all(
            journal, entries(journal.last_index() + 1, 1, body=bytes(byte_count))
        )
        await synced.wait()

    # The second segment stays under half full, so no third is made in the background.
    for byte_count in (800, 800, 400):
        await write_one(byte_count)
    yield disk, journal, write_one
    task.cancel()
    await asyncio.wait([task])
    journal.close()
    disk.close()


@pytest.mark.sweep
@pytest.mark.parametrize("number", [1, 2])
@pytest.mark.parametrize(
    ("harm", "told"),
    [
        (lambda path: path.unlink(), "is gone"),
        (lambda path: path.rename(f"{path}.1"), "is gone"),
        (lambda path: path.write_bytes(b""), "no longer has"),
    ],
)
async def test_each_needed_segment_is_checked(on_files, tmp_path, number, harm, told):
    _, journal, _ = on_files
    assert await journal.find_loss() == ""

    harm(tmp_path / "data" / segment_name(number))

    assert f"{segment_name(number)} {told}" in await journal.find_loss()


@pytest.mark.parametrize(("number", "is_told"), [(1, False), (2, True)])
async def test_only_the_open_segment_must_keep_its_inode(
    on_files, tmp_path, number, is_told
):
    _, journal, _ = on_files
    path = tmp_path / "data" / segment_name(number)

    shutil.copy(path.rename(f"{path}.1"), path)

    assert ("was replaced" in await journal.find_loss()) == is_told
    assert await journal.find_change() == ""


@pytest.mark.parametrize(
    ("number", "content", "is_told"),
    [
        (1, bytes(1024), True),
        (2, b"x", True),
        (3, bytes(1024), False),
        (3, b"", True),
        (3, b"x" * 1024, True),
        (4, bytes(1024), True),
    ],
    ids=range(6),
)
async def test_a_changed_segment_is_reported_unless_it_is_the_blank_next_segment(
    on_files, tmp_path, number, content, is_told
):
    _, journal, _ = on_files

    (tmp_path / "data" / segment_name(number)).write_bytes(content)

    assert (segment_name(number) in await journal.find_change()) == is_told


async def test_a_journal_knows_its_content_after_a_restart(monkeypatch):
    monkeypatch.setattr("nodestate.storage.journal.COMPARED_BYTES", 700)
    disk = MemoryDisk()
    for _ in range(2):
        journal = open_journal(disk)
        async with writing(journal):
            await write(journal, 12)
        assert await journal.find_change() == ""


async def test_files_that_were_moved_to_a_new_directory_are_followed(
    on_files, tmp_path
):
    disk, _, _ = on_files
    old = (tmp_path / "data").rename(tmp_path / "old")
    shutil.copytree(old, tmp_path / "data", copy_function=shutil.move)
    assert not await disk.is_in_place()

    disk.reclaim()
    disk.replace_file("new", b"")

    assert (tmp_path / "data/new").exists()
    assert await disk.is_in_place()


async def test_a_directory_without_its_lock_is_not_in_place(on_files, tmp_path):
    disk, _, _ = on_files
    lock = tmp_path / "data/lock"

    lock.unlink()
    assert not await disk.is_in_place()
    lock.touch()
    assert not await disk.is_in_place()


@pytest.mark.parametrize(
    ("found", "is_foreign"),
    [(("i", "c"), False), (("i", ""), False), (("i", "d"), True), (("j", "c"), True)],
)
async def test_no_foreign_directory_is_reclaimed(on_files, tmp_path, found, is_foreign):
    disk, _, _ = on_files
    disk.set_owner(DirectoryIdentity("a", "i", "c"))
    data = tmp_path / "data"
    data.rename(tmp_path / "moved")
    data.mkdir()
    (data / "identity").write_bytes(encode_identity(DirectoryIdentity("a", *found)))

    disk.reclaim()
    disk.replace_file("new", b"")

    assert disk.is_path_foreign() == is_foreign
    assert (tmp_path / "moved/new").exists() == is_foreign
    assert (data / "lock").exists() != is_foreign


async def test_no_file_is_added_or_removed_in_a_directory_with_a_foreign_identity(
    on_files, tmp_path
):
    disk, _, _ = on_files
    disk.set_owner(DirectoryIdentity("a", "i"))
    staged = disk.stage_file("new")
    await staged.append(b"x")
    foreign = encode_identity(DirectoryIdentity("a", "j"))
    (tmp_path / "data/identity").write_bytes(foreign)

    assert not await disk.is_in_place()
    with pytest.raises(JournalError, match="another server's data"):
        await staged.finish()
    staged.abandon()
    with pytest.raises(JournalError, match="another server's data"):
        disk.remove_file(FIRST)


async def test_a_copy_that_took_the_directorys_place_does_not_start(on_files, tmp_path):
    disk, journal, write_one = on_files
    shutil.copytree((tmp_path / "data").rename(tmp_path / "moved"), tmp_path / "data")
    disk.reclaim()
    await journal.mend_durable_file()
    await write_one(1)

    with pytest.raises(CorruptRecordError, match="but was durable"):
        open_journal(disk)


@with_cluster(1, **SLOW)
async def test_a_loss_ends_when_the_journal_is_back(cluster, leader):
    disk = cluster.disks[leader.server_id]
    stamp_of = disk.stamp_of
    disk.stamp_of = lambda _: asyncio.sleep(0)
    await asyncio.sleep(CHECK_S + 1)
    assert leader.replica.journal_guard.loss

    disk.stamp_of = stamp_of
    await asyncio.sleep(CHECK_S)
    assert not leader.replica.journal_guard.loss


async def test_reclaiming_a_directory_in_its_place_opens_nothing(on_files):
    disk, _, _ = on_files

    disk.reclaim()

    assert len(disk._directories) == 1
