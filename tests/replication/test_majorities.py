"""Tests that no membership change leaves the leader unable to reach a majority of the voters."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from nodestate.errors import OutcomeUnknownError, RequestError
from nodestate.interfaces import ServerAddress
from tests.replication.clusters import isolate, register, with_cluster

NOWHERE = "127.0.0.1:4999"


def followers(cluster):
    return sorted(set(cluster.configs) - {cluster.leader().server_id})


def move(leader, name):
    address = ServerAddress(name, NOWHERE, "127.0.0.1:4998")
    return leader.administration.add_server(address, deadline_s=3.0)


def remove(leader, name):
    return leader.administration.remove_server(name, deadline_s=3.0)


@pytest.mark.sweep
@pytest.mark.parametrize("dead_s", [0, 5])
@pytest.mark.parametrize("is_leader", [False, True])
@pytest.mark.parametrize("change", [remove, move])
@with_cluster()
async def test_with_one_of_three_servers_dead_only_the_dead_member_may_be_changed(
    change, is_leader, dead_s, cluster, leader
):
    dead, living = followers(cluster)
    cluster.kill(dead, has_power_loss=False)
    await asyncio.sleep(dead_s)
    index = leader.administration.membership().index

    with pytest.raises(RequestError, match=f"does not reach '{dead}';"):
        await change(leader, leader.server_id if is_leader else living)

    assert leader.administration.membership().index == index
    assert await change(leader, dead) > index
    await register(leader)


@pytest.mark.slow
@with_cluster(5)
async def test_living_servers_are_removed_for_as_long_as_a_majority_remains(
    cluster, leader
):
    dead, first, second, third = followers(cluster)
    cluster.kill(dead, has_power_loss=False)

    await remove(leader, first)
    await remove(leader, second)

    with pytest.raises(RequestError, match=dead):
        await remove(leader, third)


@with_cluster()
async def test_one_of_two_voters_is_not_moved_to_where_nothing_answers(cluster, leader):
    gone, other = followers(cluster)
    await remove(leader, gone)

    with pytest.raises(RequestError, match="no answer from that server at that"):
        await move(leader, other)

    same_peer = ServerAddress(other, cluster.configs[other].peer, NOWHERE)
    await leader.administration.add_server(same_peer, deadline_s=3.0)


@with_cluster()
async def test_a_needed_voter_is_moved_to_an_address_at_which_it_answers(
    cluster, leader
):
    dead, living = followers(cluster)
    cluster.kill(dead, has_power_loss=False)
    config = cluster.configs[living]
    by_name = config.peer.replace("127.0.0.1", "localhost")

    address = ServerAddress(living, by_name, config.http)
    await leader.administration.add_server(address, deadline_s=3.0)

    await register(leader)


@with_cluster(1)
async def test_the_only_server_may_be_given_any_address(leader):
    await move(leader, leader.server_id)

    await register(leader)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("moved", "is_there"), [("asked", True), ("leader", True), ("leader", False)]
)
@with_cluster()
async def test_a_follower_confirms_a_move_that_breaks_its_connection_to_the_leader(
    moved, is_there, cluster, leader, follower
):
    config = cluster.configs[(follower if moved == "asked" else leader).server_id]
    peer = config.peer.replace("127.0.0.1", "localhost") if is_there else NOWHERE
    address = ServerAddress(config.name, peer, config.http)

    index = await follower.administration.add_server(address, deadline_s=3.0)

    engine = cluster.leader().replica.engine
    assert engine.configuration().member(config.name).peer_address == peer
    assert engine.configuration_index() == index <= engine.commit_index()


@with_cluster()
async def test_a_follower_confirms_its_own_removal(leader, follower):
    index = await remove(follower, follower.server_id)

    assert leader.administration.membership().index == index


@with_cluster()
async def test_a_move_that_never_reached_the_leader_stays_unknown(
    cluster, leader, follower
):
    cluster.network.cut(follower.server_id, leader.server_id)
    moving = asyncio.create_task(move(follower, follower.server_id))
    await asyncio.sleep(0.01)

    cluster.network.break_connections(follower.server_id, leader.server_id)
    cluster.network.heal()

    with pytest.raises(OutcomeUnknownError):
        await moving


@with_cluster()
async def test_a_follower_cut_off_by_its_own_move_reports_an_unknown_outcome(
    leader, follower
):
    with pytest.raises(OutcomeUnknownError):
        await move(follower, follower.server_id)

    members = leader.replica.engine.configuration()
    assert members.member(follower.server_id).peer_address == NOWHERE


@with_cluster()
async def test_a_lagging_follower_confirms_no_address_that_the_server_has_left(
    cluster, leader, follower
):
    member = follower.replica.engine.configuration().member(leader.server_id)
    old = ServerAddress(member.server_id, member.peer_address, member.http_address)
    new = ServerAddress(member.server_id, member.peer_address, NOWHERE)
    isolate(cluster, follower)
    await leader.administration.add_server(new, deadline_s=3.0)
    moving_back = asyncio.create_task(
        follower.administration.add_server(old, deadline_s=3.0)
    )
    await asyncio.sleep(0.01)

    cluster.network.break_connections(follower.server_id, leader.server_id)

    with pytest.raises(OutcomeUnknownError):
        await moving_back


@with_cluster(propose_timeout_s=1.0)
async def test_a_member_that_is_not_committed_is_not_confirmed(cluster, leader):
    # A majority may confirm a read before it has stored the new members.
    leader.replica.wait_until_linearizable = AsyncMock()
    isolate(cluster, leader)

    with pytest.raises(OutcomeUnknownError):
        await move(leader, "newcomer")

    assert leader.replica.engine.configuration().member("newcomer")
