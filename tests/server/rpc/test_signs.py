"""A server pings the sockets of its agents, and tells the leader who has answered."""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from nodestate.errors import NoLeaderError
from nodestate.fsm.state import State
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.liveness import Ping, ping_interval_s
from nodestate.model.outcome import NotAnswered, SignsAnswer, SignsOfLife
from nodestate.rpc import yamux
from nodestate.rpc.connection import Connection, MemoryBudget, Stream
from nodestate.server.rpc import signs
from nodestate.server.rpc.signs import ANSWER_S_MAX, TICK_S, Signs
from tests.build import key
from tests.fakes import FakeLeaderCalls
from tests.server.leader.worlds import SECRET, World


class Agent:
    """The other end of a connection, which answers when a test says so."""

    def __init__(self):
        self.session = yamux.Session(is_client=True)
        self.pings = []
        self.session.on_ping = lambda value: self.pings.append(Ping.of(value))
        self.connection = Connection(Stream.close, MemoryBudget(1 << 20))
        self.connection.connection_made(
            SimpleNamespace(
                get_extra_info={}.get,
                write=self.session.feed,
                is_closing=bool,
                get_write_buffer_size=int,
                abort=bool,
            )
        )

    def answer(self):
        self.connection.data_received(self.session.take_output())

    @property
    def counted(self):
        return [one.is_counted for one in self.pings]


class Server:
    def __init__(self):
        self.world = world = World()
        self.signs, self.agents, self.reports = Signs(), [], []
        self.step = world.clock.step
        self.leader = FakeLeaderCalls()
        self.leader.answer_with(self._answer)
        self.answer = SignsAnswer
        self.delay_s = 0
        self.backend = SimpleNamespace(
            config=world.config,
            clock=world.clock,
            view=world.replica,
            leadership=world.leadership,
            leader_calls=self.leader,
        )

    async def _answer(self, encoded):
        keys = msgpack_decoder(SignsOfLife).decode(encoded).keys
        self.reports.append(keys)
        await self.world.clock.sleep(self.delay_s)
        return MSGPACK.encode(self.answer(keys))

    def connect(self, number=1, secret=SECRET, *, shows_life=True):
        self.world.register(number)
        if shows_life:
            node = replace(self.world.node(number), shows_life=True)
            self.world.replica.state().put_at(State.nodes, key(number), node)
        self.agents.append(agent := Agent())
        self.signs.add(key(number), secret, agent.connection)
        return agent

    @property
    def heard(self):
        return [one for keys in self.reports for one in keys]


@pytest.fixture
async def server():
    server = Server()
    task = asyncio.create_task(server.signs.run(server.backend))
    yield server
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    for agent in server.agents:
        agent.connection.abort()
    assert task.cancelled()


async def test_each_ping_confirms_that_the_previous_pong_was_counted(server):
    agent = server.connect()
    await server.step(0)
    for _ in range(2):
        agent.answer()
        await server.step(1)

    assert agent.pings == [Ping(1.0, False), Ping(1.0, True), Ping(1.0, True)]
    assert server.heard == [key(1)] * 2


async def test_an_agent_that_does_not_answer_gets_no_second_ping(server):
    agent = server.connect()

    await server.step(4)

    assert (len(agent.pings), server.heard) == (1, [])


@pytest.mark.parametrize("why", ["no leader", "old leader", "down", "late"])
async def test_an_answer_that_the_leader_has_not_counted_in_time_is_not_confirmed(
    server, why
):
    agent = server.connect()
    await server.step(0)
    agent.answer()
    await server.step(1)
    if why == "no leader":
        server.leader.errors = [NoLeaderError("")] * 4
    elif why == "late":
        server.delay_s = 0.9
    else:
        answer = SignsAnswer(()) if why == "down" else NotAnswered("", False)
        server.answer = lambda _: answer

    agent.answer()
    await server.step(1)
    agent.answer()
    server.delay_s = 9
    await server.step(1)

    assert agent.counted == [False, True, False, False]


async def test_an_answer_that_may_have_waited_in_a_frozen_server_is_dropped(server):
    agent = server.connect()
    await server.step(0)

    server.world.clock.pause(ANSWER_S_MAX + 1)
    agent.answer()
    await server.step(1)

    assert (server.heard, agent.counted) == ([], [False, False])


async def test_unsolicited_and_repeated_pongs_are_not_counted(server):
    agent = server.connect()
    await server.step(0)
    pong = agent.session.take_output()

    agent.connection.data_received(yamux.HEADER.pack(0, yamux.PING, yamux.ACK, 0, 0))
    await server.step(TICK_S)
    assert server.heard == []
    agent.connection.data_received(pong * 3)
    await server.step(TICK_S)

    assert server.heard == [key(1)]


async def test_only_the_present_agent_of_a_node_that_shows_life_is_pinged(server):
    old, other = server.connect(1, shows_life=False), server.connect(2, b"other")
    purged = server.connect(3)
    server.world.purge(3)

    await server.step(2)

    assert old.pings == other.pings == purged.pings == []


async def test_reports_to_the_leader_begin_with_the_first_socket_and_go_on_without_one(
    server,
):
    await server.step(1)
    assert server.reports == []
    agent = server.connect()
    await server.step(0)
    agent.connection.abort()

    await server.step(2)

    assert server.reports == [()] * 8


async def test_a_new_socket_waits_for_the_next_tick(server):
    server.connect(1)
    await server.step(0)
    agent = server.connect(2)

    await server.step(TICK_S / 2)
    assert agent.pings == []
    await server.step(TICK_S / 2)

    assert len(agent.pings) == 1


async def test_a_socket_that_has_closed_delays_no_ping_of_another(server):
    closed, agent = server.connect(1), server.connect(2)
    await server.step(0)
    closed.connection.abort()
    agent.answer()

    await server.step(1 - TICK_S)
    assert len(agent.pings) == 1
    await server.step(TICK_S)

    assert len(agent.pings) == 2


async def test_a_server_that_is_cut_off_closes_a_socket_when_its_ping_is_due(server):
    agent = server.connect(shows_life=False)
    await server.step(1)
    assert not agent.connection.closed.is_set()

    server.world.leadership.last_contact_s = 60.0
    await server.step(1)

    assert agent.connection.closed.is_set()


async def test_a_moment_without_a_leader_closes_only_the_sockets_that_are_due(server):
    due = server.connect(1)
    await server.step(TICK_S)
    later = server.connect(2)
    await server.step(2 * TICK_S)

    server.world.leadership.last_contact_s = 60.0
    await server.step(TICK_S)
    server.world.leadership.last_contact_s = 0.0
    await server.step(2)

    assert due.connection.closed.is_set()
    assert not later.connection.closed.is_set()


async def test_pings_that_are_due_together_take_several_turns_of_one_tick(
    server, monkeypatch
):
    monkeypatch.setattr(signs, "PINGS_PER_TURN_MAX", 2)
    agents = [server.connect(number) for number in range(1, 6)]
    await server.step(0)
    for agent in agents:
        agent.answer()

    pinged_counts = set()
    stepping = asyncio.create_task(server.step(1))
    while not stepping.done():
        pinged_counts.add(sum(len(one.pings) == 2 for one in agents))
        await asyncio.sleep(0)

    assert pinged_counts == {0, 2, 4, 5}


@pytest.mark.parametrize(("count", "seconds"), [(0, 1), (4000, 2), (50_000, 2.5)])
def test_pings_slow_down_in_a_large_fleet(count, seconds):
    assert ping_interval_s(count) == seconds
    assert Ping.of(Ping(seconds, True).value) == (seconds, True)
