"""Tests clusters that have grown, or moved to other addresses, since they were formed."""

import asyncio

import pytest
from msgspec.structs import replace

from nodestate.config.settings import ServerConfig, ServerEntry
from nodestate.interfaces import ServerAddress
from tests.replication.clusters import (
    KEY,
    leader_of,
    on_leader,
    register,
    until,
    with_cluster,
)


def has_node(server):
    return server.replica.state().node(KEY) is not None


async def join(cluster, name):
    """Start a server as the pages say, add it, and return once it votes."""
    config = cluster.configs[name] = replace(
        cluster.configs[name], servers=(), join=True
    )
    server = await cluster.start(name)
    await take_in(cluster, server, config)
    return server


async def take_in(cluster, server, config):
    await leader_of(cluster)
    address = ServerAddress(config.name, config.peer, config.http)
    await on_leader(cluster).add_server(address, deadline_s=3.0)
    await until(lambda: server.replica.engine is not None)
    await until(server.replica.engine.has_vote)


async def restart(cluster, *names):
    for name in names:
        cluster.kill(name, has_power_loss=False)
    for name in names:
        await cluster.start(name)


def lose_disks(cluster, *names):
    for name in names:
        cluster.kill(name, has_power_loss=True)
        cluster.wipe(name)
        config = cluster.configs[name]
        usual = ServerConfig().formation_wait_s
        cluster.configs[name] = replace(config, formation_wait_s=usual)


@pytest.mark.parametrize("joined", [("server2", "server3"), ("server2",)])
@with_cluster(3, founders=1)
async def test_a_sole_founder_that_lost_its_disk_forms_no_second_cluster(
    joined, cluster
):
    for name in joined:
        await join(cluster, name)
    await register(cluster.leader())
    await until(lambda: all(map(has_node, cluster.servers.values())))
    lose_disks(cluster, "server1")

    first = await cluster.start("server1")

    await asyncio.sleep(20)
    leaders = [
        one for one in cluster.servers.values() if one.replica.is_ready_to_lead()
    ]
    assert first not in leaders
    # Two that are left of three go on, and take it in; one of two cannot.
    assert has_node(first) == bool(leaders) == (len(joined) > 1)


@pytest.mark.slow
@with_cluster(5, founders=3)
async def test_founders_that_lost_their_disks_form_no_second_cluster_after_others_joined(
    cluster,
):
    for name in ("server4", "server5"):
        await join(cluster, name)
    founders = ("server1", "server2", "server3")
    lose_disks(cluster, *founders)

    for name in founders:
        await cluster.start(name)

    await asyncio.sleep(20)
    assert cluster.leader() is None


@pytest.mark.slow
@with_cluster(4, founders=3)
async def test_a_member_that_joined_and_lost_its_disk_needs_no_setting_to_come_back(
    cluster,
):
    await join(cluster, "server4")
    await register(cluster.leader())
    lose_disks(cluster, "server4")
    config = cluster.configs["server4"]
    cluster.configs["server4"] = replace(config, join=False)

    last = await cluster.start("server4")

    await until(lambda: has_node(last))


def move(cluster, *names):
    """Have these listen elsewhere, as everyone's settings say from then on."""
    entries = tuple(
        ServerEntry(
            name=name,
            peer=config.peer.replace(":40", ":47") if name in names else config.peer,
            http=config.http,
        )
        for name, config in cluster.configs.items()
    )
    for entry in entries:
        config = cluster.configs[entry.name]
        cluster.configs[entry.name] = replace(config, peer=entry.peer, servers=entries)


@with_cluster()
async def test_servers_that_have_all_moved_find_each_other_by_their_settings(cluster):
    names = list(cluster.configs)
    move(cluster, *names)

    await restart(cluster, *names)

    await leader_of(cluster)
    await register(cluster.leader())
    await until(lambda: all(map(has_node, cluster.servers.values())))


@with_cluster()
async def test_a_moved_server_announces_its_new_address(cluster):
    moved = next(name for name in cluster.servers if name != cluster.leader().server_id)
    move(cluster, moved)

    # The others have heard of it from nobody.
    await restart(cluster, moved)

    await register(cluster.leader())
    await until(lambda: has_node(cluster.servers[moved]))


@pytest.mark.slow
@pytest.mark.parametrize("has_everyone_moved", [True, False])
@with_cluster()
async def test_a_moved_server_rejoins_at_its_new_address_after_losing_its_disk(
    has_everyone_moved, cluster
):
    gone = next(name for name in cluster.servers if name != cluster.leader().server_id)
    names = list(cluster.configs) if has_everyone_moved else [gone]
    move(cluster, *names)
    await restart(cluster, *names)
    await leader_of(cluster)
    await register(cluster.leader())
    await until(lambda: has_node(cluster.servers[gone]))
    lose_disks(cluster, gone)

    back = await cluster.start(gone)

    await until(lambda: has_node(back))


@pytest.mark.slow
@with_cluster()
async def test_each_machine_is_replaced_by_a_new_one_somewhere_else(cluster):
    """The last of them begins with a log that knows none of those that are there now."""

    for number, name in enumerate(cluster.configs):
        lose_disks(cluster, name)
        elsewhere = f"127.0.0.1:{4801 + number}"
        cluster.configs[name] = replace(cluster.configs[name], peer=elsewhere)
        await join(cluster, name)
    await register(cluster.leader())
    await until(lambda: all(map(has_node, cluster.servers.values())))


async def replace_machine(cluster, name, place):
    """Stop a machine, and have another one take its name."""
    cluster.kill(name, has_power_loss=False)
    cluster.judge.forget(name)
    config = replace(cluster.configs[place], name=name, servers=(), join=True)
    cluster.configs[place] = config
    await take_in(cluster, await cluster.start(place), config)


@pytest.mark.slow
@with_cluster(5, founders=3)
async def test_a_machine_is_replaced_though_an_earlier_replaced_machine_answers_again(
    cluster,
):
    """The new one begins with a log that knows only that one under the leader's name."""

    await replace_machine(cluster, "server1", "server4")
    await on_leader(cluster).transfer_leadership("server1", deadline_s=3.0)
    await cluster.start("server1")
    await replace_machine(cluster, "server2", "server5")


@pytest.mark.slow
@pytest.mark.parametrize("first", [["server1", "server2"], ["server2", "server1"]])
@with_cluster(5, founders=3)
async def test_a_cluster_elects_a_leader_though_replaced_machines_answer_first(
    first, cluster
):
    await replace_machine(cluster, "server2", "server4")
    await replace_machine(cluster, "server3", "server5")
    for place in list(cluster.servers):
        cluster.kill(place, has_power_loss=False)
    for place in (*first, "server4", "server3", "server5"):
        await cluster.start(place)
        await asyncio.sleep(0.3)
    await leader_of(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("has_restarted", [False, True])
@with_cluster(4, founders=3)
async def test_a_replacement_server_can_be_added_before_it_starts(
    has_restarted, cluster
):
    leader = cluster.leader().server_id
    gone = next(name for name in cluster.servers if name != leader)
    config = replace(cluster.configs["server4"], name=gone, servers=())
    cluster.configs["server4"] = replace(config, join=True)
    address = ServerAddress(gone, config.peer, config.http)
    await on_leader(cluster).add_server(address, deadline_s=3.0)
    if has_restarted:
        await restart(cluster, *cluster.servers)
    await asyncio.sleep(5)

    cluster.kill(gone, has_power_loss=False)
    cluster.judge.forget(gone)
    new = await cluster.start("server4")

    await until(lambda: new.replica.engine is not None)
    await until(new.replica.engine.has_vote)


@pytest.mark.slow
@with_cluster(4, founders=3)
async def test_peers_switch_to_a_replacement_server_though_the_old_server_still_answers(
    cluster, leader
):
    names = (name for name in cluster.servers if name != leader.server_id)
    gone, other = names
    config = replace(cluster.configs["server4"], name=gone, servers=())
    cluster.configs["server4"] = replace(config, join=True)
    address = ServerAddress(gone, config.peer, config.http)
    await on_leader(cluster).add_server(address, deadline_s=3.0)
    # Nobody is there yet, so they go on with the old one.
    await asyncio.sleep(5)
    new = await cluster.start("server4")

    cluster.network.cut(leader.server_id, gone)
    cluster.network.break_connections(leader.server_id, gone)
    await until(lambda: new.replica.engine is not None)
    await until(new.replica.engine.has_vote)
    cluster.network.heal()

    own = new.replica.engine.configuration().member(gone).incarnation
    peers = cluster.servers[other].replica.peers
    await until(lambda: peers.reached_incarnation(gone) == own)


@with_cluster(2, founders=1)
async def test_a_single_server_that_began_at_an_unreachable_address_can_add_members(
    cluster,
):
    await register(cluster.leader())
    config = cluster.configs["server1"]
    cluster.configs["server1"] = replace(config, servers=(), peer="127.0.0.1:4701")
    await restart(cluster, "server1")
    await leader_of(cluster)

    joined = await join(cluster, "server2")

    assert has_node(joined)
