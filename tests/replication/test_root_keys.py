"""Tests that the root keys of variables survive every membership change, and mishaps
with their file.
"""

import asyncio
import errno
from base64 import b64encode
from unittest.mock import AsyncMock

import pytest

from nodestate.errors import JournalError, NoLeaderError, RequestError
from nodestate.model.command import (
    DeleteVariable,
    PutVariable,
    RemoveRootKey,
    RotateRootKey,
)
from nodestate.model.outcome import Accepted
from nodestate.replication import administration
from nodestate.replication.keyring import Keyring
from nodestate.storage.encryption import KEYRING_FILE, Cipher, ciphers_in
from nodestate.wire.problems import ProblemError
from tests.replication.clusters import on_leader, register, until, with_cluster
from tests.replication.test_administration import add, all_vote, set_autopilot

ITEMS = {"password": "secret"}


async def write(server, cipher=None):
    cipher = cipher or await server.services.keyring.cipher_for_writing()
    variable = cipher.encrypt(("default", "p"), ITEMS)
    command = PutVariable(at_ns=server.clock.now_ns(), variable=variable)
    assert isinstance(await server.proposer.propose(command, deadline_s=3.0), Accepted)
    return variable


async def first_variable(cluster, cipher=None, **autopilot):
    await set_autopilot(cluster, server_stabilization_time=0, **autopilot)
    return await write(cluster.leader(), cipher)


def key_ids(cluster, name):
    return set(ciphers_in(cluster.disks[name].read_file(KEYRING_FILE) or b""))


def voters(cluster):
    leader = cluster.leader()
    return leader.replica.engine.configuration().voters() if leader else ()


def followers(cluster):
    return [name for name in voters(cluster) if name != cluster.leader().server_id]


def lose_and_block_keyring(cluster, name):
    """Remove the file and fail its writes, as on a full disk; return what ends that."""
    disk = cluster.disks[name]
    disk.remove_file(KEYRING_FILE)

    def replace_file(file_name, content):
        if file_name == KEYRING_FILE:
            raise JournalError("cannot write keyring: No space left on device")
        type(disk).replace_file(disk, file_name, content)

    disk.replace_file = replace_file
    return lambda: delattr(disk, "replace_file")


def cut_from_other_followers(cluster, server):
    others = [name for name in followers(cluster) if name != server.server_id]
    for name in others:
        cluster.network.cut(server.server_id, name)
        cluster.network.cut(name, server.server_id)
    return others


async def empty(cluster, name):
    cluster.kill(name, has_power_loss=False)
    cluster.wipe(name)
    before = cluster.leader() and on_leader(cluster).membership().index
    server = await cluster.start(name)
    await until(
        lambda: (
            cluster.leader()
            and on_leader(cluster).membership().index != before
            and server.replica.engine
            and server.replica.engine.has_vote()
        )
    )


@pytest.mark.slow
@with_cluster(3, founders=1)
async def test_a_lone_server_is_replaced_twice_and_the_variable_opens(cluster):
    variable = await first_variable(cluster)
    for number in range(300):
        await register(cluster.leader(), f"n{number}")

    for old, new in ("server1", "server2"), ("server2", "server3"):
        server = await cluster.start(new)
        await add(cluster, cluster.configs[new])
        await until(lambda new=new: new in voters(cluster))
        assert key_ids(cluster, new) == {variable.key_id}
        await asyncio.sleep(0.1)
        await on_leader(cluster).remove_server(old, deadline_s=3.0)
        cluster.kill(old, has_power_loss=False)
        await until(lambda server=server: cluster.leader() is server)

    assert await server.services.keyring.decrypt(variable) == ITEMS


@with_cluster()
async def test_keys_that_no_variable_uses_outlive_emptied_servers(cluster, leader):
    variable = await first_variable(cluster)
    command = DeleteVariable(at_ns=leader.clock.now_ns(), key=variable.key)
    await leader.proposer.propose(command, deadline_s=3.0)
    of_old_backup = Cipher(bytes(32))
    await leader.services.keyring.store_on_majority([of_old_backup], 0.0)
    await asyncio.sleep(1.0)

    for name in cluster.configs:
        await empty(cluster, name)

    for name in cluster.configs:
        assert key_ids(cluster, name) == {variable.key_id, of_old_backup.key_id}


@pytest.mark.slow
@with_cluster(5, founders=3)
async def test_a_learner_that_cannot_store_the_key_waits_and_holds_up_no_other(cluster):
    await first_variable(cluster)
    unblock = lose_and_block_keyring(cluster, "server4")
    for name in "server4", "server5":
        await cluster.start(name)
        await add(cluster, cluster.configs[name])
        await asyncio.sleep(3.0)

    assert voters(cluster) == ("server1", "server2", "server3", "server5")
    unblock()
    await until(lambda: all_vote(cluster))


@with_cluster()
async def test_no_removal_leaves_a_key_without_a_majority(cluster, leader):
    holder, full = followers(cluster)
    unblock = lose_and_block_keyring(cluster, full)
    await first_variable(cluster)

    for name in holder, leader.server_id:
        with pytest.raises(RequestError, match=f"{full}: .*No space left"):
            await leader.administration.remove_server(name, deadline_s=3.0)

    assert len(voters(cluster)) == 3
    unblock()
    await leader.administration.remove_server(holder, deadline_s=3.0)


@pytest.mark.slow
@with_cluster(4)
async def test_a_dead_server_is_not_removed_until_enough_others_have_the_root_key(
    cluster, monkeypatch
):
    monkeypatch.setattr(administration, "DEAD_AFTER_S", 2.0)
    await first_variable(cluster, cleanup_dead_servers=True)
    dead, *full = followers(cluster)
    unblock, _ = (lose_and_block_keyring(cluster, name) for name in full)

    cluster.kill(dead, has_power_loss=False)
    await asyncio.sleep(6.0)

    assert dead in voters(cluster)
    unblock()
    await until(lambda: dead not in voters(cluster))


@pytest.mark.slow
@with_cluster(4, founders=3)
async def test_a_root_key_that_no_server_has_blocks_no_membership_change(cluster):
    await first_variable(cluster, Cipher(bytes(32)))
    emptied, dead = followers(cluster)

    await empty(cluster, emptied)
    cluster.kill(dead, has_power_loss=False)
    await cluster.start("server4")
    await add(cluster, cluster.configs["server4"])
    await until(lambda: "server4" in voters(cluster))
    await asyncio.sleep(0.5)
    await on_leader(cluster).remove_server(dead, deadline_s=3.0)


@with_cluster()
async def test_a_removal_first_fetches_the_key_that_only_the_leaver_has(cluster):
    cipher = Cipher(bytes(32))
    await first_variable(cluster, cipher)
    leaver, _ = followers(cluster)
    await asyncio.sleep(0.2)
    cluster.disks[leaver].replace_file(KEYRING_FILE, cipher.line)

    await on_leader(cluster).remove_server(leaver, deadline_s=3.0)

    assert [key_ids(cluster, one) for one in voters(cluster)] == [{cipher.key_id}] * 2


@pytest.mark.sweep
@pytest.mark.parametrize(
    "damage",
    [
        lambda _: None,
        lambda _: b"",
        lambda line: line[:20],
        lambda line: line.swapcase(),
        lambda _: b64encode(bytes(32)),
        lambda _: b"\xff\0" * 50,
    ],
    ids=["deleted", "emptied", "cut", "changed", "replaced", "no text"],
)
@pytest.mark.parametrize("count", [1, 3])
def test_a_damaged_keyring_is_rewritten_before_a_write_and_periodically(count, damage):
    @with_cluster(count)
    async def play(cluster, leader):
        variable = await first_variable(cluster)
        line = cluster.disks[leader.server_id].read_file(KEYRING_FILE)

        def damage_all():
            for disk in cluster.disks.values():
                disk.remove_file(KEYRING_FILE)
                if damage(line) is not None:
                    disk.replace_file(KEYRING_FILE, damage(line))

        def holder_count():
            return sum(variable.key_id in key_ids(cluster, n) for n in cluster.disks)

        await asyncio.sleep(0.3)
        damage_all()
        await leader.services.keyring.cipher_for_writing()
        assert 2 * holder_count() > count

        await asyncio.sleep(0.3)
        damage_all()
        await until(lambda: holder_count() == count, 2.0)

    play()


@with_cluster(1)
async def test_a_stopping_server_rewrites_its_deleted_keyring(cluster, leader):
    variable = await first_variable(cluster)
    cluster.disks["server1"].remove_file(KEYRING_FILE)

    await leader.replica.stop()

    assert key_ids(cluster, "server1") == {variable.key_id}


@with_cluster()
async def test_a_server_with_a_full_disk_reads_and_writes_variables(cluster, follower):
    lose_and_block_keyring(cluster, follower.server_id)
    variable = await first_variable(cluster)

    assert await follower.services.keyring.decrypt(variable) == ITEMS
    assert (await write(follower)).key_id == variable.key_id


@with_cluster()
async def test_a_write_fails_with_the_disk_error_if_no_majority_can_store_the_key(
    cluster, leader
):
    await first_variable(cluster)
    for name in followers(cluster):
        lose_and_block_keyring(cluster, name)

    with pytest.raises(ProblemError, match="No space left") as raised:
        await write(leader)

    assert raised.value.problem.status == 503


@with_cluster(1)
async def test_an_unreadable_keyring_is_not_overwritten(cluster, leader):
    variable = await first_variable(cluster)
    disk = cluster.disks["server1"]
    disk.replace_file(KEYRING_FILE, b"another key")
    disk.failing["read"] = errno.EACCES

    with pytest.raises(ProblemError, match="Permission denied"):
        await write(leader)

    assert await leader.services.keyring.decrypt(variable) == ITEMS
    disk.failing.clear()
    assert disk.read_file(KEYRING_FILE) == b"another key"


@with_cluster()
async def test_a_frozen_server_does_not_slow_a_write(cluster, leader, follower):
    follower.process.pause()
    started_s = leader.clock.monotonic_s()

    await first_variable(cluster)
    await write(leader)

    assert leader.clock.monotonic_s() - started_s < 0.5


@with_cluster()
async def test_an_emptied_voter_counts_for_no_majority(cluster, leader):
    await first_variable(cluster)
    emptied, down = followers(cluster)
    await asyncio.sleep(0.3)
    for name in emptied, down:
        cluster.kill(name, has_power_loss=False)
    cluster.wipe(emptied)
    await cluster.start(emptied)
    await until(lambda: leader.replica.peers.is_connected(emptied))

    with pytest.raises(NoLeaderError):
        await leader.services.keyring.cipher_for_writing()


@pytest.mark.slow
@with_cluster()
async def test_a_server_that_was_away_fetches_a_key_that_nothing_uses(cluster, leader):
    away, _ = followers(cluster)
    cluster.kill(away, has_power_loss=False)
    variable = await first_variable(cluster)
    command = DeleteVariable(at_ns=leader.clock.now_ns(), key=variable.key)
    await leader.proposer.propose(command, deadline_s=3.0)
    for number in range(300):  # so that it gets a snapshot, and never sees the variable
        await register(leader, f"n{number}")

    await cluster.start(away)

    await until(lambda: key_ids(cluster, away) == {variable.key_id})


@pytest.mark.slow
@with_cluster(5)
async def test_a_removal_that_waited_for_keys_does_not_undo_a_concurrent_removal(
    cluster, leader
):
    await first_variable(cluster)
    first, second, *_ = followers(cluster)
    keyring, remove = leader.services.keyring, leader.administration.remove_server
    hand_on = keyring.hand_on

    async def slowly(holders):
        await asyncio.sleep(0.5 if first in holders else 0)
        await hand_on(holders)

    keyring.hand_on = slowly
    _, late = await asyncio.gather(
        remove(first, deadline_s=3.0),
        remove(second, deadline_s=3.0),
        return_exceptions=True,
    )

    assert isinstance(late, NoLeaderError)
    assert first not in voters(cluster)


@with_cluster()
async def test_a_rotated_key_is_on_a_majority_before_it_is_active(cluster, leader):
    await first_variable(cluster)
    for name in followers(cluster):
        lose_and_block_keyring(cluster, name)

    with pytest.raises(ProblemError, match="No space left"):
        await leader.services.keyring.cipher_for_rotation(1.0)


@with_cluster()
async def test_a_rotation_without_a_majority_makes_no_key(cluster, leader):
    for name in followers(cluster):
        cluster.kill(name, has_power_loss=False)

    with pytest.raises(NoLeaderError):
        await leader.services.keyring.cipher_for_rotation(0.0)

    assert key_ids(cluster, leader.server_id) == set()


@with_cluster()
async def test_a_server_that_was_down_deletes_a_removed_key_and_does_not_spread_it(
    cluster, leader
):
    old = (await first_variable(cluster)).key_id
    down, other = followers(cluster)
    await until(lambda: old in key_ids(cluster, down))
    cluster.kill(down, has_power_loss=False)
    new = (await leader.services.keyring.cipher_for_rotation(3.0)).key_id
    await leader.proposer.propose(RotateRootKey(at_ns=1, key_id=new), deadline_s=3.0)
    await write(leader)
    await leader.proposer.propose(RemoveRootKey(at_ns=1, key_id=old), deadline_s=3.0)
    stayed = leader.server_id, other
    await until(lambda: all(key_ids(cluster, name) == {new} for name in stayed))

    await cluster.start(down)
    while old in key_ids(cluster, down):
        await leader.services.keyring.fetch(["asks every peer"])
        assert all(key_ids(cluster, name) == {new} for name in stayed)
        await asyncio.sleep(0.01)

    await until(lambda: key_ids(cluster, down) == {new})


@pytest.mark.slow
@pytest.mark.parametrize("how", ["cipher_for_writing", "cipher_for_rotation"])
@with_cluster(5)
async def test_a_follower_that_reaches_only_the_leader_puts_a_key_on_a_majority(
    cluster, follower, how
):
    cut_from_other_followers(cluster, follower)

    cipher = await getattr(follower.services.keyring, how)(5.0)

    assert sum(cipher.key_id in key_ids(cluster, one) for one in voters(cluster)) >= 3
    assert await register(follower)


@pytest.mark.slow
@with_cluster(5)
async def test_the_leader_vouches_for_a_key_in_use_only_if_a_majority_has_it_now(
    cluster, leader, follower
):
    await write(leader)
    others = cut_from_other_followers(cluster, follower)
    mend, *_ = [lose_and_block_keyring(cluster, name) for name in others]
    keyring = follower.services.keyring

    with pytest.raises(ProblemError, match="No space left"):
        await keyring.cipher_for_writing(5.0)

    mend()
    cipher = await keyring.cipher_for_writing(5.0)
    assert key_ids(cluster, others[0]) == {cipher.key_id}


@pytest.mark.slow
@with_cluster(5)
async def test_a_follower_that_reaches_only_the_leader_replaces_no_key_that_others_have(
    cluster, leader, follower, monkeypatch
):
    others = cut_from_other_followers(cluster, follower)
    cipher = Cipher(bytes(32))
    cluster.disks[others[0]].put_file(KEYRING_FILE, cipher.line)
    # Only the write is to fetch the key.
    monkeypatch.setattr(Keyring, "fetch", AsyncMock())
    await write(leader, cipher)
    await asyncio.sleep(0.5)

    used = await follower.services.keyring.cipher_for_writing(5.0)

    assert used.key_id == cipher.key_id
