"""Tests how a leader knows that the cluster has just been without any leader."""

import asyncio
import math

import pytest

from nodestate.interfaces import OUTAGE_S_MIN
from nodestate.replication.outages import LastOutage
from tests.replication.clusters import (
    all_know_the_leader,
    in_virtual_time,
    leader_of,
    on_leader,
    register,
    running,
    servers,
    until,
    with_cluster,
)

LONG_S = 2 * OUTAGE_S_MIN


async def longest_term_s(cluster):
    """Wait for a leader, and return what it knows of the last outage."""
    await until(lambda: all_know_the_leader(cluster))
    await asyncio.sleep(0.5)
    return cluster.leader().replica.longest_term_since_outage_s()


async def restart(cluster, *names):
    for name in names:
        cluster.kill(name, has_power_loss=True)
    for name in names:
        await cluster.start(name)


@with_cluster()
async def test_a_new_cluster_has_had_no_outage(cluster):
    assert await longest_term_s(cluster) == math.inf


@pytest.mark.parametrize("count", [1, 3])
@in_virtual_time
async def test_a_restart_of_all_servers_is_an_outage(count):
    async with running(count) as cluster:
        await register(await leader_of(cluster))

        await restart(cluster, *cluster.configs)

        assert await longest_term_s(cluster) == 0


@pytest.mark.slow
@pytest.mark.parametrize(("away_s", "expected_s"), [(3.0, math.inf), (LONG_S, 0)])
@with_cluster()
async def test_a_frozen_majority_is_an_outage_only_if_that_lasts(
    away_s, expected_s, cluster, leader
):
    await register(leader)
    followers = [one for one in servers(cluster) if one is not leader]

    for one in followers:
        one.process.pause()
    await asyncio.sleep(away_s)
    for one in followers:
        one.process.resume()

    assert await longest_term_s(cluster) == expected_s


@pytest.mark.slow
@with_cluster()
async def test_a_handover_and_a_rolling_restart_are_no_outage(cluster, leader):
    await register(leader)
    await on_leader(cluster).transfer_leadership(None, deadline_s=3.0)
    assert await longest_term_s(cluster) == math.inf

    for name in list(cluster.configs):
        await restart(cluster, name)

        assert await longest_term_s(cluster) == math.inf


@with_cluster()
async def test_a_leader_that_restarts_and_wins_again_sees_no_outage(cluster, leader):
    """It has known no leader since its start, but its voters have."""
    await register(leader)
    await restart(cluster, leader.server_id)
    restarted = cluster.servers[leader.server_id]
    await until(
        lambda: restarted.replica.peers.is_connected(other_than(cluster, leader))
    )

    restarted.replica.engine.campaign_at_once()

    assert await longest_term_s(cluster) == math.inf
    assert cluster.leader() is restarted


@with_cluster()
async def test_a_server_that_boots_late_learns_of_the_outage(cluster, leader):
    await register(leader)
    late = other_than(cluster, leader)
    cluster.kill(late, has_power_loss=True)
    await restart(cluster, *cluster.servers)
    await leader_of(cluster)
    await asyncio.sleep(5)
    await cluster.start(late)
    await until(lambda: all_know_the_leader(cluster))

    await on_leader(cluster).transfer_leadership(late, deadline_s=3.0)

    assert 5 < await longest_term_s(cluster) < 8
    assert 5 < cluster.leader().replica.since_outage_s() < 8
    assert cluster.leader().server_id == late


def other_than(cluster, server):
    return next(name for name in cluster.configs if name != server.server_id)


def test_the_longest_term_since_an_outage_is_kept_until_the_next_outage():
    outage = LastOutage()
    seen_s = []

    for at_s, ends_outage in (5, False), (9, True), (16, False), (18, False), (9, False), (99, True):  # fmt: skip
        outage.note_election(at_s * 10**9, ends_outage=ends_outage)
        seen_s.append(outage.longest_term_since_s)

    assert seen_s == [math.inf, 0, 7, 7, 9, 0]


def test_the_time_since_an_outage_spans_all_later_terms():
    outage = LastOutage()
    seen_s = []

    for at_s, ends_outage in (5, False), (9, True), (16, False), (18, False), (6, False), (99, True):  # fmt: skip
        outage.note_election(at_s * 10**9, ends_outage=ends_outage)
        seen_s.append(outage.since_s)

    assert seen_s == [math.inf, 0, 7, 9, 21, 0]
