"""Tests how a fleet of simulated nodes registers, loses nodes, changes servers and shuts down."""

import asyncio
import contextlib

import pytest
from msgspec.structs import replace

from nodestate.agents.fates import Behaviour, Span
from nodestate.agents.fleet import (
    REGISTRATIONS_PER_CALL_MAX,
    AgentFleet,
    connections_needed,
)
from nodestate.agents.identities import Adoption, FleetSpec, identities
from nodestate.agents.servers import ADOPTIONS_AT_ONCE_MAX, ATTEMPTS_S_MAX
from nodestate.errors import ResponseError, UnreachableError
from nodestate.model.node import NodeStatus
from tests.agents.cluster import FakeClient, FakeCluster, unreachable
from tests.fakes import FakeClock, SequentialIds, settle

SECOND = 1_000_000_000
QUICK = Behaviour(start=Span(SECOND, SECOND), run=Span(SECOND, SECOND))


class World:
    """A fleet, and the cluster it talks to."""

    def __init__(self, node_count=4, server_count=1):
        self.clock = FakeClock()
        self.cluster = FakeCluster(self.clock)
        self.clients = [FakeClient(self.cluster) for _ in range(server_count)]
        self.spec = FleetSpec(node_count=node_count)
        self.fleet = AgentFleet(
            self.clients, self.spec, QUICK, clock=self.clock, ids=SequentialIds()
        )

    @contextlib.asynccontextmanager
    async def running(self):
        async with self.fleet:
            await settle()
            yield self.fleet


async def test_all_nodes_register_in_few_calls_and_are_ready():
    world = World(node_count=REGISTRATIONS_PER_CALL_MAX + 3)

    async with world.running():
        assert world.cluster.batches == [REGISTRATIONS_PER_CALL_MAX, 3]
        assert set(world.cluster.statuses.values()) == {"ready"}


async def test_a_fleet_opens_its_api_clients_on_entry_and_closes_them_on_exit():
    world = World(server_count=2)

    async with world.running():
        assert all(client.is_open for client in world.clients)

    assert not any(client.is_open for client in world.clients)


async def test_a_closed_fleet_leaves_no_asyncio_task():
    world = World()
    before = asyncio.all_tasks()

    async with world.running():
        assert len(asyncio.all_tasks()) > len(before)

    assert asyncio.all_tasks() == before


async def test_an_exception_inside_the_fleets_block_propagates_unwrapped():
    with pytest.raises(ResponseError, match="ours"):
        async with World().running():
            raise ResponseError(400, "ours")


async def test_counts_cover_nodes_allocations_reports_and_errors():
    world = World()
    node_ids = [agent.node_id for agent in world.fleet.agents]
    world.cluster.add(node_ids[0], "a", "service")
    world.cluster.add(node_ids[1], "b", "batch")

    async with world.running() as fleet:
        await world.clock.step(5)
        fleet.lose(1)
        counts = fleet.counts()

    assert (counts.nodes_up, counts.nodes_silent, counts.nodes_refused) == (3, 1, 0)
    assert counts.allocations == {
        "pending": 0,
        "running": 1,
        "complete": 1,
        "failed": 0,
        "lost": 0,
    }
    assert counts.allocations_reported == sum(map(len, world.cluster.reports))
    assert counts.errors == 0


async def test_the_same_seed_picks_the_same_nodes_to_lose():
    lost = []
    for _ in range(2):
        world = World(node_count=12)
        async with world.running() as fleet:
            lost.append([agent.node_id for agent in fleet.lose(3) + fleet.lose(3)])

    assert lost[0] == lost[1]
    assert len(set(lost[0])) == 6


async def test_lose_and_bring_back_affect_at_most_the_nodes_available():
    async with World(node_count=3).running() as fleet:
        assert len(fleet.lose(2)) == 2
        assert len(fleet.lose(2)) == 1
        assert fleet.bring_back([]) == 0
        assert fleet.bring_back() == 3
        assert fleet.bring_back() == 0


async def test_a_fleet_that_leaves_marks_all_its_nodes_down():
    world = World()

    async with world.running() as fleet:
        await fleet.leave()
        await world.clock.step(30)

    assert set(world.cluster.statuses.values()) == {"down"}
    assert world.cluster.heartbeats == []


async def test_purging_removes_all_nodes():
    world = World()

    async with world.running() as fleet:
        world.cluster.secrets.popitem()
        assert await fleet.purge() == 4
        await world.clock.step(30)

    assert world.cluster.secrets == {}


async def test_a_node_that_is_refused_is_counted_and_the_others_run():
    world = World()
    world.cluster.secrets[identities(world.spec)[0].node_id] = "another"

    async with world.running() as fleet:
        await world.clock.step(30)
        counts = fleet.counts()

    assert (counts.nodes_up, counts.nodes_refused) == (3, 1)
    assert "node secret ID does not match" in counts.last_error
    assert len({node_id for _, node_id, _ in world.cluster.heartbeats}) == 3


async def test_a_fleet_of_which_no_node_is_accepted_does_not_start():
    world = World(node_count=1)
    world.cluster.secrets[identities(world.spec)[0].node_id] = "another"

    with pytest.raises(ResponseError, match="does not match"):
        async with world.running():
            raise AssertionError("it must not start")

    assert not world.clients[0].is_open


async def test_a_fleet_that_reaches_no_server_says_so():
    world = World()
    world.clients[0].error = unreachable()
    starting = asyncio.create_task(world.fleet.__aenter__())

    await world.clock.step(ATTEMPTS_S_MAX + 15)

    with pytest.raises(UnreachableError):
        await starting
    assert not world.clients[0].is_open


async def test_nodes_go_on_with_another_server_when_theirs_is_gone():
    world = World(node_count=6, server_count=3)

    async with world.running() as fleet:
        world.clients[0].error = unreachable()
        await world.clock.step(60)
        counts = fleet.counts()

    beats = [node_id for _, node_id, _ in world.cluster.heartbeats]
    assert all(beats.count(agent.node_id) >= 7 for agent in world.fleet.agents)
    assert counts.heartbeats_late == 0
    assert counts.errors > 0


async def test_latency_set_on_a_running_fleet_makes_heartbeats_late():
    world = World()
    async with world.running() as fleet:
        fleet.set_latency(4.0)
        await world.clock.step(30)

        assert fleet.counts().heartbeats_late > 0


async def test_the_clients_pool_has_more_connections_than_the_fleet_has_nodes():
    world = World(node_count=101)

    async with world.running():
        assert world.clients[0].connection_count == connections_needed(world.spec) > 101


async def test_adopted_nodes_limit_their_concurrent_first_requests():
    world = World()
    spec = FleetSpec(node_count=3 * ADOPTIONS_AT_ONCE_MAX)
    adoption = Adoption(status=NodeStatus.READY, instance_ids={})
    nodes = tuple(replace(one, adoption=adoption) for one in identities(spec))
    (client,) = world.clients
    client.error = ResponseError(400, "not yet")
    fleet = AgentFleet(
        [client], replace(spec, nodes=nodes), clock=world.clock, ids=SequentialIds()
    )

    async with fleet:
        await settle()

        assert client.asked_count == ADOPTIONS_AT_ONCE_MAX
