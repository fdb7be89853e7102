"""Tests what a running server does when its files are damaged.

The files outside of the simulated disk have such tests in `test_backups.py` and in
`tests/history/test_damage.py`.
"""

import asyncio
import errno
import random

import pytest

from nodestate.errors import SnapshotError
from nodestate.model.command import AbandonRestore, BeginRestore
from nodestate.replication import keyring
from nodestate.storage.encryption import KEYRING_FILE, ciphers_in
from nodestate.storage.snapshot_format import SnapshotScanner, parse_name
from tests.replication.clusters import register, until, with_cluster
from tests.replication.test_root_keys import first_variable

SMALL = {"snapshot_tail_entries": 0, "segment_bytes": 4096}
SLOW = {"raft_heartbeat_s": 1, "election_timeout_s_min": 4, "election_timeout_s_max": 8}


def flip(disk, name, rng):
    disk.flip_bit(name, rng.randrange(8 * max(disk.used_bytes(name), 1)))


HARMS = {
    "flipped": flip,
    "cut": lambda disk, name, _: disk.put_file(name, disk.read_file(name)[:-1]),
    "emptied": lambda disk, name, _: disk.put_file(name, b""),
    "removed": lambda disk, name, _: disk.remove_file(name),
}


def save(server):
    return server.administration.save_snapshot(deadline_s=5)


def is_sound(content):
    scanner = SnapshotScanner()
    try:
        scanner.feed(content)
        scanner.finish()
    except SnapshotError:
        return False
    return True


def has_sound_snapshots(disk):
    names = list(filter(parse_name, disk.names()))
    return bool(names) and all(is_sound(disk.read_file(one)) for one in names)


async def download(server):
    saved = await save(server)
    return await server.administration.read_snapshot(saved, 0, saved.byte_count)


async def compact(leader):
    await asyncio.gather(*(register(leader, f"n{number}") for number in range(30)))
    saved = await save(leader)
    await until(lambda: leader.replica.log_range()[0] > 2)
    return saved


async def damage_snapshot(cluster, server):
    disk = cluster.disks[server.server_id]
    flip(disk, (await save(server)).name, random.Random(1))
    return disk


async def replace_disk(cluster, name):
    cluster.kill(name, has_power_loss=False)
    cluster.wipe(name)
    server = await cluster.start(name)
    await until(lambda: len(server.replica.state().nodes) == 30, 10)


@pytest.mark.parametrize("harm", HARMS)
@with_cluster(1)
async def test_a_save_writes_a_damaged_snapshot_again(cluster, leader, harm):
    await register(leader)
    name, sound = (await save(leader)).name, await download(leader)

    for seed in range(40 if harm == "flipped" else 2):
        HARMS[harm](cluster.disks[leader.server_id], name, random.Random(seed))
        assert await download(leader) == sound

    cluster.kill(leader.server_id, has_power_loss=True)
    assert (await cluster.start(leader.server_id)).replica.state().nodes


@with_cluster(1)
async def test_a_mended_snapshot_is_not_written_again(cluster, leader):
    disk = await damage_snapshot(cluster, leader)
    await asyncio.gather(save(leader), save(leader))
    await asyncio.sleep(1)
    sync_count = disk.sync_count

    assert is_sound(await download(leader))
    assert disk.sync_count == sync_count


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("harm", HARMS)
@with_cluster(**SMALL)
async def test_a_peer_joins_a_leader_whose_snapshot_is_damaged(
    cluster, leader, follower, harm
):
    disk = cluster.disks[leader.server_id]
    for seed in range(2):
        HARMS[harm](disk, (await compact(leader)).name, random.Random(seed))

        await replace_disk(cluster, follower.server_id)

        assert has_sound_snapshots(disk)


@pytest.mark.slow
@with_cluster(**SLOW)
async def test_a_snapshot_that_nobody_reads_is_mended_within_a_minute(
    cluster, follower
):
    await register(follower)
    for _ in range(2):
        disk = await damage_snapshot(cluster, follower)
        await asyncio.sleep(61)
        assert has_sound_snapshots(disk)


@with_cluster(1, **SLOW)
async def test_a_full_disk_fails_the_save_and_delays_the_snapshot_repair(
    cluster, leader
):
    disk = await damage_snapshot(cluster, leader)
    disk.failing["write"] = errno.ENOSPC
    with pytest.raises(SnapshotError, match="No space"):
        await save(leader)
    await asyncio.sleep(10)
    assert disk.failure_count < 15

    disk.failing.clear()
    await asyncio.sleep(20)

    assert has_sound_snapshots(disk)


@with_cluster(1, **SLOW)
async def test_a_restore_in_progress_delays_the_snapshot_repair(cluster, leader):
    disk = await damage_snapshot(cluster, leader)
    common = {"restore_id": "r", "at_ns": leader.clock.now_ns()}
    begin = BeginRestore(**common, byte_count=1, sha256=bytes(32))
    await leader.proposer.propose(begin, deadline_s=3)
    await asyncio.sleep(61)
    assert not has_sound_snapshots(disk)

    await leader.proposer.propose(AbandonRestore(**common), deadline_s=3)
    await asyncio.sleep(2)

    assert has_sound_snapshots(disk)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
@with_cluster(**SMALL)
async def test_flipped_bits_in_a_leaders_files_reach_no_peer_and_no_download(
    cluster, leader, follower, seed
):
    await first_variable(cluster)
    await compact(leader)
    disk, rng = cluster.disks[leader.server_id], random.Random(seed)
    disk.on_sync = lambda *_: None  # the judge would read the damaged journal
    (variable,) = leader.replica.state().variables.values()
    items = await leader.replica.keyring.decrypt(variable)
    for name in disk.names():
        flip(disk, name, rng)

    assert is_sound(await download(leader))
    await replace_disk(cluster, follower.server_id)
    await asyncio.sleep(keyring.CHECK_S)

    for name, server in cluster.servers.items():
        assert server.replica.state().nodes == leader.replica.state().nodes
        assert await server.replica.keyring.decrypt(variable) == items
        keys = ciphers_in(cluster.disks[name].read_file(KEYRING_FILE))
        assert variable.key_id in keys
    assert cluster.errors() == []
