"""A restarted server answers stale reads only at or above the index that it had served."""

import asyncio

import pytest

from nodestate.interfaces import Recovery
from nodestate.storage.applied import APPLIED_FILE, AppliedFile
from tests.replication.clusters import KEY, isolate, register, until, with_cluster


async def served_by(server, leader, key=KEY):
    """Write a node, and return the index at which `server` shows it."""
    await register(leader, key)
    replica = server.replica
    await until(
        lambda: replica.recovery() is Recovery.DONE and replica.state().node(key)
    )
    return replica.applied_index()


async def restart_alone(cluster, server):
    """Start a server again without its peers, and return its replica a while later."""
    isolate(cluster, server)
    replica = (await cluster.start(server.server_id)).replica
    await asyncio.sleep(5)
    return replica


async def assert_recovers_with_its_peers(cluster, replica, index):
    cluster.network.heal()
    await until(lambda: replica.recovery() is Recovery.DONE)
    assert replica.applied_index() >= index
    assert not cluster.judge.violations


@with_cluster(3)
async def test_a_killed_server_recovers_its_applied_state_without_its_peers(
    cluster, leader, follower
):
    index = await served_by(follower, leader)
    await asyncio.sleep(1)
    cluster.kill(follower.server_id, has_power_loss=False)

    replica = await restart_alone(cluster, follower)

    assert replica.recovery() is Recovery.DONE
    assert replica.applied_index() == index
    assert replica.state().node(KEY) is not None
    assert not replica.is_caught_up()


@with_cluster(3)
async def test_a_restarted_leader_does_not_serve_its_uncommitted_entries(
    cluster, leader
):
    index = await served_by(leader, leader)
    isolate(cluster, leader)
    lost = asyncio.create_task(register(leader, "n2"))
    await asyncio.gather(lost, return_exceptions=True)
    cluster.kill(leader.server_id, has_power_loss=False)

    replica = await restart_alone(cluster, leader)

    assert replica.recovery() is Recovery.DONE
    assert replica.applied_index() == index < replica.log_range()[1]


@with_cluster(3)
async def test_a_stop_and_a_boot_lose_nothing(cluster, leader, follower):
    index = await served_by(follower, leader)
    await asyncio.sleep(1)
    await follower.replica.stop()
    cluster.kill(follower.server_id, has_power_loss=True)

    replica = await restart_alone(cluster, follower)

    assert (replica.recovery(), replica.applied_index()) == (Recovery.DONE, index)


@with_cluster(3)
async def test_an_entry_that_was_served_before_its_sync_is_waited_for(
    cluster, leader, follower
):
    disk = cluster.disks[follower.server_id]
    await served_by(follower, leader, "n0")
    delay, disk.delay = disk.delay, asyncio.Event().wait
    await served_by(
        follower, leader, "n2"
    )  # its write hangs, and the next is not begun
    index = await served_by(follower, leader)
    cluster.kill(follower.server_id, has_power_loss=False)
    disk.delay = delay

    replica = await restart_alone(cluster, follower)

    assert replica.recovery() is Recovery.BEHIND_MARK
    await assert_recovers_with_its_peers(cluster, replica, index)


@pytest.mark.slow
@with_cluster(3)
async def test_a_mark_does_not_commit_an_entry_of_another_term(cluster, leader):
    index = await served_by(leader, leader)
    isolate(cluster, leader)
    await asyncio.gather(register(leader, "n2"), return_exceptions=True)
    cluster.kill(leader.server_id, has_power_loss=False)
    # As if the next leader's entry had replaced it, and been applied but not synced.
    incarnation = leader.replica.engine._incarnation
    term = leader.replica.engine.term() + 1
    AppliedFile(cluster.disks[leader.server_id], incarnation).record(index + 1, term)

    replica = await restart_alone(cluster, leader)

    assert replica.log_range()[1] == index + 1
    assert replica.state().node("n2") is None
    assert replica.recovery() is Recovery.BEHIND_MARK


@with_cluster(1)
async def test_recovery_does_not_wait_for_an_applied_mark_that_the_cluster_has_lost(
    cluster, leader
):
    index = await served_by(leader, leader)
    engine = leader.replica.engine
    cluster.kill(leader.server_id, has_power_loss=False)
    # As if `tar` had read the file some writes later than the journal.
    file = AppliedFile(cluster.disks[leader.server_id], engine._incarnation)
    file.record(index + 100, engine.term())

    replica = await restart_alone(cluster, leader)

    await until(lambda: replica.recovery() is Recovery.DONE and replica.is_caught_up())
    assert replica.state().node(KEY)


@with_cluster(3)
async def test_recovery_waits_for_an_applied_mark_of_the_current_term(
    cluster, leader, follower
):
    index = await served_by(follower, leader)
    engine = follower.replica.engine
    cluster.kill(follower.server_id, has_power_loss=False)
    file = AppliedFile(cluster.disks[follower.server_id], engine._incarnation)
    file.record(index + 100, engine.term())

    replica = (await cluster.start(follower.server_id)).replica

    await until(lambda: replica.applied_index() >= index)
    assert replica.recovery() is Recovery.BEHIND_MARK


@pytest.mark.slow
@with_cluster(3)
async def test_after_a_power_cut_a_server_waits_for_a_leader_over_further_restarts(
    cluster, leader, follower
):
    index = await served_by(follower, leader)
    cluster.kill(follower.server_id, has_power_loss=True)

    replica = await restart_alone(cluster, follower)
    assert replica.recovery() is not Recovery.DONE
    await replica.stop()
    cluster.kill(follower.server_id, has_power_loss=False)
    replica = await restart_alone(cluster, follower)
    assert replica.recovery() is not Recovery.DONE

    await assert_recovers_with_its_peers(cluster, replica, index)


@with_cluster(3)
async def test_a_directory_of_an_earlier_release_waits_for_a_leader(
    cluster, leader, follower
):
    index = await served_by(follower, leader)
    cluster.kill(follower.server_id, has_power_loss=False)
    cluster.disks[follower.server_id].remove_file(APPLIED_FILE)

    replica = await restart_alone(cluster, follower)

    assert replica.recovery() is Recovery.NO_MARK
    await assert_recovers_with_its_peers(cluster, replica, index)


@with_cluster(3)
async def test_seeming_caught_up_ends_no_recovery_while_the_states_age_is_unknown(
    cluster, leader, follower
):
    """A deposed leader can make a follower seem caught up, but cannot tell it the age."""
    index = await served_by(follower, leader)
    cluster.kill(follower.server_id, has_power_loss=False)
    cluster.disks[follower.server_id].remove_file(APPLIED_FILE)
    replica = await restart_alone(cluster, follower)

    replica.engine.is_caught_up = lambda: True
    await until(replica.is_caught_up)

    assert replica.recovery() is Recovery.NO_MARK
    del replica.engine.is_caught_up
    await assert_recovers_with_its_peers(cluster, replica, index)


@with_cluster(3)
async def test_an_emptied_server_waits_for_a_leader(cluster, leader, follower):
    index = await served_by(follower, leader)
    cluster.kill(follower.server_id, has_power_loss=False)
    cluster.wipe(follower.server_id)

    replica = await restart_alone(cluster, follower)

    assert replica.recovery() is Recovery.NO_MARK
    await assert_recovers_with_its_peers(cluster, replica, index)
