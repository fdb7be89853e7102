"""Tests that the leader logs each step of the cluster's time, before anything acts on the step."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from cluster.simulation.sender import registration
from cluster.simulation.servers import SimulatedCluster
from cluster.simulation.storm import SETTINGS
from nodestate.config.settings import ServerConfig
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm.state import State
from nodestate.model.clock_steps import ClockStep, Sighting
from nodestate.model.command import EndHolds, RaiseVersion, StepClock
from nodestate.model.settings import ClockSteps
from nodestate.model.versions import CLOCK_STEPS_VERSION
from nodestate.replication.watched_time import WatchedTime
from tests.build import SECOND_NS, set_version
from tests.fakes import FakeClock, FakeReplica, settle
from tests.planning import doubting
from tests.planning.clusters import roomy
from tests.planning.rolling import service
from tests.replication.clusters import KEY, in_virtual_time, leader_of, until
from tests.server.leader.worlds import Clients, World

NIGHT_S = 8 * 3600


@pytest.fixture
def world():
    return World(
        ServerConfig(heartbeat_ttl_s_min=86_400, failover_heartbeat_ttl_s=86_400)
    )


async def running(world, wanted):
    cluster = Clients(world)
    cluster.add(roomy(1)).register(wanted)
    await cluster.step(1)
    await cluster.obey().step(1)
    return cluster


def logged_s(world):
    return [one.length_ns // SECOND_NS for one in world.replica.state().clock_steps]


@pytest.mark.usefixtures("services")
@pytest.mark.parametrize("how", ["suspend", "set_ahead", "pause"])
@pytest.mark.parametrize("error", [None, NoLeaderError(""), OutcomeUnknownError("")])
async def test_a_sleep_forces_no_drain_and_fails_no_deployment(world, how, error):
    cluster = await running(world, service())
    cluster.register(service("new", auto_revert=True)).drain(1, deadline_s=600)
    await cluster.step(1)

    getattr(world.clock, how)(NIGHT_S)
    world.proposer.errors += [error] * 3 if error else []
    cluster.add(roomy(2))  # wakes the services before the next reading of the time
    await cluster.step(3)

    assert [length_s // 10 for length_s in logged_s(world)] == [NIGHT_S // 10]
    assert cluster.state.nodes[cluster.key(1)].is_draining
    assert (cluster.deployment.status, cluster.job.version) == ("running", 1)


@pytest.mark.usefixtures("services")
@pytest.mark.parametrize("by_s", [NIGHT_S, -NIGHT_S])
async def test_a_delayed_evaluation_waits_for_the_time_that_it_had_left(world, by_s):
    cluster = await running(world, doubting.job())
    await cluster.step(11)
    await cluster.fail(*cluster.live()).step(10)

    world.clock.set_ahead(by_s)
    cluster.register(replace(doubting.job("batch"), id="other"))
    await cluster.step(18)
    assert not cluster.live()
    await cluster.step(4)
    assert cluster.live()


@pytest.mark.usefixtures("services")
@pytest.mark.parametrize(
    ("by_s", "logged"), [(29, []), (-31, []), (30, [31]), (-32, [-31])]
)
async def test_two_readings_are_a_step_if_they_are_over_30_s_apart(world, by_s, logged):
    world.clock.set_ahead(by_s)
    await world.clock.step(1)

    assert logged_s(world) == logged


@pytest.mark.usefixtures("services")
async def test_a_decision_that_fails_after_a_step_is_tried_again_only_after_a_pause(
    world,
):
    cluster = await running(world, service())
    await cluster.drain(1, deadline_s=10).step(5)
    world.clock.suspend(NIGHT_S)
    await world.clock.step(3)

    world.proposer.errors += [NoLeaderError("")] * 50
    await world.clock.step(4)

    assert 0 < len(world.proposer.errors) < 50


@pytest.mark.usefixtures("services")
async def test_a_time_without_a_leader_is_a_step(world):
    world.leadership.lose(None)
    await world.clock.step(40)

    world.leadership.gain()
    await settle()

    assert logged_s(world) == [40]


@pytest.mark.usefixtures("services")
@pytest.mark.parametrize("wait_s", [0, 5])
async def test_a_step_is_logged_once_all_servers_know_steps(world, wait_s):
    set_version(world.replica.state(), CLOCK_STEPS_VERSION - 1)
    world.clock.suspend(NIGHT_S)
    await world.clock.step(wait_s)
    assert world.proposer.commands == []

    world.known_version = CLOCK_STEPS_VERSION
    await world.clock.step(1)

    assert [*map(type, world.proposer.commands)][:2] == [RaiseVersion, StepClock]


# Writes around a step


@asynccontextmanager
async def three_servers():
    cluster = SimulatedCluster(1, 3, SETTINGS, has_work=True)
    for name in cluster.configs:
        await cluster.start(name)
    try:
        await leader_of(cluster)
        await asyncio.sleep(2)
        yield cluster
    finally:
        await cluster.stop()


def server_of(cluster, role):
    is_leader = role == "leader"
    servers = cluster.running_servers()
    return next(one for one in servers if (one is cluster.leader()) == is_leader)


async def write(server, at_ns):
    command = registration(KEY, at_ns=at_ns)
    return await server.proposer.propose(command, deadline_s=5.0)


@pytest.mark.parametrize("role", ["leader", "follower"])
@in_virtual_time
async def test_a_write_with_the_new_time_follows_the_step(role):
    """A restart of all servers takes the last write for the last watched time."""
    async with three_servers() as cluster:
        server = server_of(cluster, role)
        cluster.sleep(NIGHT_S * SECOND_NS)

        written = await write(server, server.clock.now_ns())

        (step,) = server.replica.state().clock_steps
        assert step.index < written.index


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("by_s", [NIGHT_S, -NIGHT_S])
@in_virtual_time
async def test_a_write_with_a_time_that_no_leader_watches_is_refused(role, by_s):
    async with three_servers() as cluster:
        server = server_of(cluster, role)

        with pytest.raises(NoLeaderError):
            await write(server, server.clock.now_ns() + by_s * SECOND_NS)


@in_virtual_time
async def test_a_server_that_leads_again_refuses_the_time_of_its_earlier_term():
    async with three_servers() as cluster:
        first, other = server_of(cluster, "leader"), server_of(cluster, "follower")
        old_ns = first.clock.now_ns()
        await first.administration.transfer_leadership(other.server_id, deadline_s=5)
        cluster.sleep(NIGHT_S * SECOND_NS)
        await until(lambda: first.replica.state().clock_steps)
        writes = []

        def write_once_elected():
            if first.replica.engine.is_leader() and not writes:
                writes.append(asyncio.ensure_future(write(first, old_ns)))

        first.replica.on_change(write_once_elected)
        await other.administration.transfer_leadership(first.server_id, deadline_s=5)
        await until(lambda: writes)

        with pytest.raises(NoLeaderError):
            await writes[0]


@in_virtual_time
async def test_a_decision_from_under_a_clock_that_was_mended_since_is_refused():
    """The time was wrong too briefly for a step, which would have made the decision void."""
    async with three_servers() as cluster:
        leader = cluster.leader()

        async def set_clocks(by_s):
            before_ns = leader.clock.now_ns()
            for name in cluster.configs:
                cluster.move_clock(name, by_s * SECOND_NS)
            await until(lambda: abs(leader.clock.now_ns() - before_ns) > 60 * SECOND_NS)

        await set_clocks(NIGHT_S)
        decision = EndHolds(
            at_ns=leader.clock.now_ns(), keys=(), seed=bytes(16), decided_index=1 << 20
        )
        await set_clocks(-NIGHT_S)

        term = leader.replica.status().term
        with pytest.raises(NoLeaderError):
            await leader.proposer.propose_as_leader(decision, term=term, deadline_s=1.0)


# What a server knows


def watching(last_command=None, of_peers=None):
    async def ask_majority():
        watched.note(of_peers)

    clock, replica = FakeClock(now_ns=1000 * SECOND_NS), FakeReplica()
    watched = WatchedTime(
        clock, replica, ask_majority=ask_majority, last_command=lambda: last_command
    )
    return watched, clock


def seen(index, at_s):
    return Sighting(index, at_s * SECOND_NS)


@pytest.mark.parametrize(
    ("last_command", "of_peers", "before"),
    [
        (None, None, None),
        (seen(5, 100), None, seen(5, 100)),
        (seen(5, 100), seen(5, 999), None),
        (seen(6, 999), seen(5, 100), seen(5, 100)),
    ],
)
async def test_a_new_leader_trusts_its_log_only_if_nobody_has_a_sighting(
    last_command, of_peers, before
):
    watched, _ = watching(last_command, of_peers)

    assert await watched.before_step() == before


async def test_after_a_restart_the_last_command_counts_and_not_an_older_step():
    watched, _ = watching(last_command=seen(9, 100))
    step = ClockStep(index=5, after_ns=50 * SECOND_NS)
    watched._view.state().put(State.settings, ClockSteps(logged=(step,)))

    assert not watched.advance()
    assert await watched.before_step() == seen(9, 100)


def test_the_watched_time_stands_still_at_a_step_and_is_unknown_to_a_lagging_state():
    watched, clock = watching()
    assert (watched.now_ns(), watched.unlogged_ns()) == (None, 0)

    watched.note(seen(9, 970))
    assert (watched.now_ns(), watched.unlogged_ns()) == (1000 * SECOND_NS, 0)
    clock.set_ahead(1)
    assert (watched.now_ns(), watched.unlogged_ns()) == (
        970 * SECOND_NS,
        31 * SECOND_NS,
    )

    watched.note(seen(10, 1000))
    assert watched.now_ns() is None
