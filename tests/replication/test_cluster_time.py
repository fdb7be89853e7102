"""Tests that the cluster's time follows a majority of the servers' clocks, and no single clock."""

import asyncio
from unittest.mock import Mock

import msgspec
import pytest
from hypothesis import given, strategies as st

from cluster.simulation.sender import registration
from cluster.simulation.servers import SimulatedCluster
from cluster.simulation.storm import SETTINGS
from nodestate.errors import NoLeaderError
from nodestate.model.clock_steps import Sighting
from nodestate.model.text import NANOSECONDS
from nodestate.replication.cluster_time import (
    APART_NS_MAX,
    POLL_S,
    READING_S_MAX,
    TIME_CORRECTED,
    Span,
    majority_span,
)
from nodestate.replication.leader_calls import CLOCK
from nodestate.testing.simulated.stand_ins import SimulatedClock
from tests.replication.clusters import (
    KEY,
    in_virtual_time,
    isolate,
    leader_of,
    servers,
    until,
    with_cluster,
)

DAY_S = 86_400
SETTLE_S = READING_S_MAX + 2 * POLL_S

either_way = pytest.mark.parametrize("by_s", [DAY_S, -DAY_S])


def errors_s(cluster):
    """Return the different errors that the running servers' times have."""
    true_ns = SimulatedClock().now_ns()
    times = (server.clock.now_ns() for server in cluster.running_servers())
    return {round((time_ns - true_ns) / NANOSECONDS) for time_ns in times}


def move(cluster, by_s, *names):
    for name in names or cluster.configs:
        cluster.move_clock(name, by_s * NANOSECONDS)


async def write(server):
    command = registration(KEY, at_ns=server.clock.now_ns())
    return await server.proposer.propose(command, deadline_s=5.0)


async def restart(cluster, *names):
    """Stop all servers, and start these."""
    await cluster.stop()
    for name in names:
        await cluster.start(name)


@given(st.lists(st.integers(-9, 9), min_size=2, max_size=4), st.integers(), st.data())
def test_one_wrong_clock_cannot_move_cluster_time_outside_the_other_clocks(
    right, wrong, data
):
    heard = data.draw(st.permutations([*right, wrong]))[data.draw(st.integers(0, 1)) :]
    held = data.draw(st.integers(min(right), max(right)))

    allowed = majority_span([Span(one, one) for one in heard], len(right) + 1)

    assert min(right) <= allowed.nearest(held) <= max(right)


@pytest.mark.sweep
@either_way
@pytest.mark.parametrize("role", ["leader", "follower"])
@with_cluster()
async def test_one_clock_that_jumps_does_not_move_cluster_time(
    cluster, leader, follower, role, by_s
):
    wrong = leader if role == "leader" else follower
    await write(wrong)

    move(cluster, by_s, wrong.server_id)
    assert errors_s(cluster) == {0}
    await asyncio.sleep(SETTLE_S)

    assert errors_s(cluster) == {0}
    assert [one for one in servers(cluster) if one.timekeeper.warning()] == [wrong]


@pytest.mark.parametrize("sign", [1, -1])
@with_cluster()
async def test_a_clock_is_warned_of_only_beyond_the_limit(cluster, follower, sign):
    await until(follower.clock.is_set)
    ahead_ns = follower.own_clock.now_ns() - follower.clock.now_ns()

    cluster.move_clock(follower.server_id, sign * APART_NS_MAX - ahead_ns)
    assert follower.timekeeper.warning() == ""

    cluster.move_clock(follower.server_id, sign)
    assert follower.timekeeper.warning()


@either_way
@in_virtual_time
async def test_a_clock_that_is_wrong_when_the_cluster_forms_is_outvoted(by_s):
    cluster = SimulatedCluster(1, 3, SETTINGS)
    move(cluster, by_s, "server1")

    await restart(cluster, *cluster.configs)
    await until(lambda: all(one.clock.is_set() for one in servers(cluster)))

    assert errors_s(cluster) == {0}
    await cluster.stop()


@pytest.mark.slow
@either_way
@with_cluster()
async def test_a_majority_of_clocks_moves_the_time(cluster, by_s):
    move(cluster, by_s, "server1", "server2")
    await asyncio.sleep(POLL_S + 0.1)

    assert errors_s(cluster) == {by_s}


@pytest.mark.slow
@with_cluster()
async def test_once_the_time_is_set_each_peer_is_asked_once_per_poll(cluster, leader):
    await asyncio.sleep(SETTLE_S)
    answers = leader.replica.peer_requests.plain_answers
    answer = Mock(wraps=answers[CLOCK])
    answers[CLOCK] = answer
    peer_count = len(cluster.servers) - 1

    await asyncio.sleep(5 * POLL_S)

    assert answer.call_count == pytest.approx(5 * peer_count, abs=peer_count)


@pytest.mark.slow
@with_cluster()
async def test_the_time_under_a_leader_of_the_last_release_is_no_step(
    cluster, leader, follower
):
    def old_answer():
        now_ns = leader.clock.now_ns()
        return msgspec.msgpack.encode((now_ns, now_ns, 0))

    leader.replica.peer_requests.plain_answers[CLOCK] = old_answer
    watched = follower.timekeeper.watched
    watched.note(Sighting(0, follower.clock.now_ns()))

    await asyncio.sleep(35)

    assert watched.unlogged_ns() == 0


@with_cluster(1)
async def test_the_last_command_of_earlier_terms_is_none_of_this_term(cluster, leader):
    index, term = (await write(leader)).index, leader.replica.status().term

    assert leader.replica.last_command(before_term=term) is None
    assert leader.replica.last_command(before_term=term + 1).applied_index == index


@either_way
@with_cluster(1)
async def test_a_single_server_goes_by_its_own_clock(cluster, leader, by_s):
    move(cluster, by_s)

    assert errors_s(cluster) == {by_s}
    assert (await write(leader)).index


@pytest.mark.slow
@either_way
@with_cluster()
async def test_two_servers_whose_clocks_disagree_keep_the_previous_cluster_time(
    cluster, leader, follower, by_s
):
    cluster.kill(follower.server_id, has_power_loss=False)
    move(cluster, by_s, leader.server_id)
    await asyncio.sleep(SETTLE_S)

    assert errors_s(cluster) == {0}


@pytest.mark.slow
@either_way
@with_cluster()
async def test_a_starting_server_takes_the_time_of_a_running_one(cluster, by_s):
    await asyncio.sleep(POLL_S)
    for name in ("server2", "server3"):
        cluster.kill(name, has_power_loss=False)
    move(cluster, by_s, "server2")

    started = await cluster.start("server2")
    await until(started.clock.is_set)

    assert errors_s(cluster) == {0}


@pytest.mark.slow
@either_way
@with_cluster()
async def test_the_log_decides_the_time_when_two_starting_servers_disagree(
    cluster, leader, by_s
):
    await write(leader)
    await asyncio.sleep(POLL_S)
    move(cluster, by_s, "server2")

    await restart(cluster, "server1", "server2")
    await asyncio.sleep(SETTLE_S)

    assert errors_s(cluster) == {0}
    assert (await write(await leader_of(cluster))).index


@pytest.mark.slow
@either_way
@with_cluster()
async def test_a_command_stamped_by_a_starting_servers_wrong_clock_is_not_proposed(
    cluster, follower, by_s
):
    before_ns = follower.replica.last_stamp_ns()
    cluster.kill(follower.server_id, has_power_loss=False)
    move(cluster, by_s, follower.server_id)
    started = await cluster.start(follower.server_id)

    with pytest.raises(NoLeaderError, match=TIME_CORRECTED):
        await write(started)

    assert started.replica.last_stamp_ns() == before_ns
    assert (await write(started)).index


@with_cluster()
async def test_a_write_waits_for_the_time_of_a_starting_server(cluster, follower):
    cluster.kill(follower.server_id, has_power_loss=False)

    assert (await write(await cluster.start(follower.server_id))).index


@with_cluster()
async def test_an_isolated_server_keeps_the_time(cluster, follower):
    await write(follower)
    isolate(cluster, follower)
    move(cluster, DAY_S, follower.server_id)
    await asyncio.sleep(SETTLE_S)

    assert errors_s(cluster) == {0}


@pytest.mark.sweep
@pytest.mark.parametrize("pause_s", [4, 60])
@with_cluster()
async def test_clock_replies_delayed_by_a_freeze_do_not_move_cluster_time(
    cluster, follower, pause_s
):
    await asyncio.sleep(POLL_S)
    for _ in range(2000):
        if follower.replica.peer_requests._open:
            break
        await asyncio.sleep(POLL_S / 1000)
    assert follower.replica.peer_requests._open
    follower.process.pause()
    await asyncio.sleep(pause_s)
    follower.process.resume()

    for _ in range(100):
        await asyncio.sleep(0.01)
        assert errors_s(cluster) == {0}


@with_cluster()
async def test_a_suspended_machine_catches_up(cluster, follower):
    await write(follower)
    follower.own_clock.boot_s -= DAY_S  # its clocks stood still
    move(cluster, -DAY_S, follower.server_id)
    await asyncio.sleep(POLL_S + 0.1)

    assert errors_s(cluster) == {0}


@with_cluster()
async def test_a_starting_server_takes_the_reported_time_though_no_clock_shows_it(
    cluster,
):
    await asyncio.sleep(SETTLE_S)
    cluster.kill("server2", has_power_loss=False)
    cluster.kill("server3", has_power_loss=False)
    move(cluster, DAY_S, "server1")
    move(cluster, -DAY_S, "server2")

    await cluster.start("server2")
    await asyncio.sleep(SETTLE_S)

    assert errors_s(cluster) == {0}


@with_cluster()
async def test_a_wrong_clock_is_logged_once_and_so_is_its_correction(cluster, follower):
    follower.timekeeper._logger = logger = Mock()

    for by_s in DAY_S, -DAY_S:
        move(cluster, by_s, follower.server_id)
        await asyncio.sleep(SETTLE_S)

    logged = [one.args[0] for one in logger.method_calls]
    assert logged == ["clock is off", "clock is right again"]
