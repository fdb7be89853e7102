"""Tests how agents choose a server for each call, and fail over to the others."""

import asyncio

import pytest

from nodestate.agents.servers import ATTEMPTS_S_MAX, Servers
from nodestate.errors import OutcomeUnknownError, ResponseError, UnreachableError
from tests.agents.cluster import FakeClient, FakeCluster, unreachable
from tests.fakes import FakeClock, SequentialIds


class World:
    """Three servers, and a question for them."""

    def __init__(self, latency_s=0.0):
        self.clock = FakeClock()
        cluster = FakeCluster(self.clock)
        cluster.secrets["n"] = "s"
        self.clients = [FakeClient(cluster) for _ in range(3)]
        self.servers = Servers(
            self.clients, clock=self.clock, ids=SequentialIds(), latency_s=latency_s
        )

    def ask(self, number=0):
        return asyncio.create_task(
            self.servers.ask(number, lambda client: client.agents.heartbeat("n", "s"))
        )

    def asked(self):
        return [client.asked_count for client in self.clients]


async def test_nodes_are_spread_over_the_servers():
    world = World()

    for number in range(9):
        await world.ask(number)

    assert world.asked() == [3, 3, 3]


@pytest.mark.parametrize(
    "error",
    [
        unreachable(),
        OutcomeUnknownError("no answer"),
        ResponseError(503, "No cluster leader"),
        ResponseError(429, "too many"),
    ],
)
async def test_a_call_fails_over_at_once_and_the_failed_server_is_backed_off(error):
    world = World()
    world.clients[0].error = error

    await world.ask(0)
    await world.ask(0)

    assert world.asked() == [1, 2, 0]
    assert world.servers.error_count == 1
    assert world.servers.last_error


async def test_the_nodes_of_a_server_that_is_gone_are_spread_over_the_others():
    world = World()
    world.clients[0].error = unreachable()

    for number in range(0, 24, 3):
        await world.ask(number)

    assert world.asked() == [1, 4, 4]


async def test_a_failed_server_is_asked_again_after_its_back_off():
    world = World()
    world.clients[0].error = unreachable()
    await world.ask(0)
    world.clients[0].error = None

    await world.clock.step(1)
    await world.ask(0)

    assert world.asked() == [2, 1, 0]


async def test_a_404_is_raised_without_trying_another_server():
    world = World()
    world.clients[0].error = ResponseError(404, "node not found")

    with pytest.raises(ResponseError, match="node not found"):
        await world.ask(0)

    assert world.asked() == [1, 0, 0]


async def test_a_call_is_retried_until_a_server_is_back():
    world = World()
    for client in world.clients:
        client.error = unreachable()
    asked = world.ask(1)
    await world.clock.step(5)
    assert not asked.done()

    world.clients[2].error = None
    await world.clock.step(10)

    assert asked.done()
    assert sum(world.asked()) < 20


async def test_a_call_fails_as_unreachable_after_the_retry_limit():
    world = World()
    for client in world.clients:
        client.error = unreachable()
    asked = world.ask()

    await world.clock.step(ATTEMPTS_S_MAX + 15)

    with pytest.raises(UnreachableError):
        await asked


async def test_simulated_latency_delays_a_call():
    world = World(latency_s=2.0)
    asked = world.ask()

    await world.clock.step(1.9)
    assert world.asked() == [0, 0, 0]
    await world.clock.step(0.2)

    assert asked.done()
