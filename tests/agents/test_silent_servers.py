"""Tests how the real agent leaves servers that hang, and how pings stand in for its heartbeats.

The tests run in virtual time.
"""

import asyncio
from collections import Counter
from contextvars import Context
from itertools import pairwise
from types import SimpleNamespace

import pytest

from nodestate.agents import fleet
from nodestate.agents.fleet import AgentFleet
from nodestate.agents.host import facts
from nodestate.agents.host.service import HostAgent
from nodestate.agents.identities import FleetSpec
from nodestate.agents.links import OPENINGS_AT_ONCE_MAX, HttpLink
from nodestate.agents.servers import RETURN_EVERY_S
from nodestate.client import NOW, Reading
from nodestate.errors import ConfigError, ResponseError, UnreachableError
from nodestate.model.liveness import SIGNS_OF_LIFE, Ping
from nodestate.rpc.yamux import Session
from nodestate.wire.nodes import ClusterListed
from nodestate.wire.services import FoundName, NamesFound
from tests.agents.assigned import SECOND
from tests.agents.cluster import TTL_S, FakeClient, unreachable
from tests.agents.virtual import task, virtual
from tests.fakes import SequentialIds

TIMEOUT_S = 10


def now_s():
    return asyncio.get_running_loop().time()


class Socket:
    """The agent's end of a WebSocket, with the server's end inside."""

    def __init__(self, server):
        self.server, self.session = server, Session(is_client=False)
        self.is_open, self.is_lost = True, False
        self.answers_s = []
        self._to_agent, self._to_server = asyncio.Queue(), asyncio.Queue()
        self._answered = asyncio.Event()
        self.session.on_pong = lambda _: self._answered.set()
        self._tasks = [asyncio.create_task(run()) for run in (self._read, self._ping)]

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        self.close()

    def close(self):
        self.is_open = False
        self._to_agent.put_nowait(None)
        for one in self._tasks:
            one.cancel()

    async def send_bytes(self, data):
        self._to_server.put_nowait(data)

    async def receive(self):
        return SimpleNamespace(data=await self._to_agent.get())

    def flush(self):
        if (output := self.session.take_output()) and not self.is_lost:
            self._to_agent.put_nowait(output)

    async def _read(self):
        while data := await self._to_server.get():
            await self.server.runs.wait()
            self.session.feed(data)
            self.flush()

    async def _ping(self):
        while interval_s := self.server.interval_s:
            await self.server.runs.wait()
            self._answered.clear()
            is_counted = self.server.counts and bool(self.answers_s)
            self.session.ping(Ping(interval_s, is_counted).value)
            self.flush()
            await self._answered.wait()
            self.answers_s.append(now_s())
            await asyncio.sleep(interval_s)


class Server(FakeClient):
    """One that can freeze. Without an `interval_s` it sends no pings."""

    def __init__(self, cluster, number, interval_s=1):
        super().__init__(cluster, f"http://server{number}:4646")
        self.interval_s, self.counts, self.delay_s = interval_s, True, 0
        self.socket_error, self.hangs_sockets = None, False
        self.runs = asyncio.Event()
        self.runs.set()
        self.sockets, self.beats, self.calls, self.waiting = [], [], [], []

    @property
    def socket(self):
        return next((one for one in self.sockets if one.is_open), None)

    async def _call(self, kind, answer, wait_s=0):
        self.calls.append(kind)
        self.waiting.append(kind)
        try:
            async with asyncio.timeout(TIMEOUT_S + wait_s):
                await asyncio.sleep(self.delay_s)
                await self.runs.wait()
                self._ask()
                result = await answer()
                await self.runs.wait()
                return result
        except TimeoutError:
            raise UnreachableError("no answer") from None
        finally:
            self.waiting.remove(kind)

    async def connect(self, *_):
        async def answer():
            if self.hangs_sockets:
                await asyncio.Event().wait()
            if self.socket_error:
                raise self.socket_error
            self.sockets.append(Socket(self))
            return self.sockets[-1]

        return await self._call("connect", answer)

    def register(self, *sent, **options):
        register = super().register
        return self._call("register", lambda: register(*sent, **options))

    async def heartbeat(self, *sent, **options):
        heartbeat = super().heartbeat
        written = await self._call("heartbeat", lambda: heartbeat(*sent, **options))
        self.beats.append(SimpleNamespace(at_s=round(now_s(), 1), **options))
        return written

    def conditions(self, node_id, secret_id, query):
        read, kind = super().conditions, "conditions" if query.consistent else "probe"
        return self._call(kind, lambda: read(node_id, secret_id, query))

    def allocations(self, node_id, secret_id, kind, query=NOW, **_):
        ask = super().allocations(node_id, secret_id, kind).ask
        return Reading(lambda x: self._call("pull", lambda: ask(x), x.wait_s), query, 1)

    async def look_up_services(self, node_id, secret_id, names, wait_s):
        async def answer():
            await asyncio.sleep(wait_s if all(names.values()) else 0)
            return NamesFound(index=1, names=dict.fromkeys(names, FoundName()))

        return await self._call("names", answer, wait_s)


def start(node, count, interval_s=1, *, check_in_s=100):
    """Start an agent with so many servers; return them in the order that it tries them."""
    servers = [Server(node.cluster, n, interval_s) for n in range(count)]
    if interval_s:
        node.cluster.heartbeat_fields["check_in_ttl"] = check_in_s * SECOND
    machine, links = node.machine.for_agent(keeps_tasks=True), [*map(HttpLink, servers)]
    node.agent = HostAgent(
        links, machine, clock=node.machine.clock, ids=SequentialIds(), **node.options
    )
    node.running = node.machine.process.spawn(node.agent.run(node.told_to_stop))
    home = servers.pop(int(node.id[:8], 16) % count)
    return [home, *servers]


def calls_of(servers):
    return [kind for one in servers for kind in one.calls]


def forget_calls(servers):
    for one in servers:
        one.calls.clear()


# Signs of life


@virtual
async def test_pings_that_the_server_counts_replace_heartbeats_between_check_ins(node):
    (server,) = start(node, 1)
    await node.at(1)
    server.beats.clear()
    for second in range(2, 160):
        await node.at(second)
        assert node.agent._agent.overdue_s < 2.1 - TTL_S

    assert [(x.at_s, x.has_socket) for x in server.beats] == [(75, True), (150, True)]


def test_the_real_agent_lists_the_signs_of_life_feature():
    assert SIGNS_OF_LIFE in facts._FEATURES


@virtual
async def test_a_stalled_servers_late_ping_answer_does_not_extend_the_ttl(node):
    (server,) = start(node, 1)
    await node.at(3.5)
    server.runs.clear()
    await node.at(6)
    server.runs.set()
    await node.at(6.1)

    assert node.agent._agent.ttl_end_s == pytest.approx(3 + TTL_S, abs=0.01)


@virtual
async def test_pings_that_are_not_counted_replace_no_heartbeat(node):
    (server,) = start(node, 1)
    server.counts = False
    await node.at(40)

    assert max(b.at_s - a.at_s for a, b in pairwise(server.beats)) < 7.7
    assert server.beats[-1].at_s > 32


@virtual
async def test_without_a_socket_heartbeats_begin_after_two_seconds(node):
    (server,) = start(node, 1)
    await node.at(20)
    server.beats.clear()
    server.socket_error = ResponseError(400, "no WebSocket")
    server.socket.close()
    await node.at(38)

    said = [(x.at_s, x.has_socket) for x in server.beats]
    assert said == [(22, False), (29.5, False), (37, False)]


@virtual
async def test_a_node_that_registers_again_assumes_that_signs_of_life_are_expected(
    node,
):
    (server,) = start(node, 1, interval_s=0)
    server.socket_error = ResponseError(400, "no WebSocket")
    await node.at(5)
    node.cluster.heartbeat_fields["register_again"] = True
    await node.at(12)

    assert node.agent._agent._schedule.are_signs_expected


@virtual
async def test_a_registration_that_shortens_the_ttl_brings_the_heartbeat_forward(node):
    (server,) = start(node, 1, interval_s=0)
    await node.at(1)
    agent = node.agent._agent
    agent.on_answer = lambda _: setattr(agent._schedule, "ttl_s", 200)
    await node.at(20)
    agent.on_answer = lambda _: None
    server.beats.clear()
    assert await agent.update()
    await node.at(20 + TTL_S)

    assert [x.at_s for x in server.beats] == [27.5]


@virtual
async def test_a_closed_socket_that_is_replaced_at_once_causes_no_extra_heartbeat(node):
    (server,) = start(node, 1)
    await node.at(20)
    server.beats.clear()
    server.socket.close()
    await node.at(40)

    assert (len(server.sockets), server.beats) == (2, [])


@virtual
async def test_heartbeats_tell_of_the_socket_and_only_the_last_one_of_the_restart(node):
    (server,) = start(node, 1, check_in_s=20)
    await node.at(20)
    assert server.beats[-1].has_socket
    node.told_to_stop.set()
    await node.running

    assert (server.beats[-1].restarts, server.socket) == (True, None)
    assert not any(one.restarts for one in server.beats[:-1])


@virtual
async def test_stop_on_client_after_counts_from_the_last_counted_sign_of_life(node):
    (server,) = start(node, 1)
    node.add("service", task(), StopAfterClientDisconnect=40 * SECOND)
    await node.at(60.5)
    server.runs.clear()
    await node.at(130)

    assert node.times("stop") == [59 + TTL_S + 40]


# Leaving a server


@pytest.mark.slow
@pytest.mark.parametrize("interval_s", [0, 1])
@virtual
async def test_all_readers_leave_a_frozen_server_within_three_seconds(node, interval_s):
    home, other, _ = start(node, 3, interval_s)
    await node.agent.catalog.instances("db")
    await node.at(20)
    assert sorted(home.waiting) == ["names", "pull"]
    home.runs.clear()
    forget_calls([home])
    node.add("service", task())
    await node.at(23.1)
    assert not home.waiting
    assert "names" in other.waiting
    await node.at(24)

    assert (node.status(), bool(other.socket), home.socket) == ("running", True, None)
    forget_calls([home])
    await node.at(200)
    assert set(home.calls) == {"probe"}


@virtual
async def test_with_two_of_five_servers_hung_the_socket_moves_in_six_seconds(node):
    servers = start(node, 5, interval_s=2)
    await node.at(20)
    for one in servers[:2]:
        one.runs.clear()
    await node.at(26)

    assert servers[2].socket
    assert servers[2].waiting == ["pull"]
    assert node.agent._agent.overdue_s < 0


@virtual
async def test_an_agent_that_starts_among_hung_servers_waits_for_no_time_out(node):
    servers = start(node, 5)
    for one in servers[:2]:
        one.runs.clear()
    await node.at(4)

    assert node.cluster.statuses[node.id] == "ready"


@virtual
async def test_a_node_returns_to_its_server_once_that_answers_a_probe(node):
    home, other = start(node, 2)
    await node.at(5)
    home.runs.clear()
    await node.at(10)
    home.runs.set()
    await node.at(RETURN_EVERY_S + 2)

    assert (bool(home.socket), home.waiting) == (True, ["pull"])
    assert (other.socket, other.waiting) == (None, [])


@virtual
async def test_an_agent_returns_to_its_home_server_only_after_a_users_stream_has_ended(
    node,
):
    home, other = start(node, 2)
    await node.at(5)
    home.runs.clear()
    await node.at(10)
    home.runs.set()
    stream = other.socket.session.open()
    other.socket.flush()
    await node.at(RETURN_EVERY_S + 5)
    other.socket.session.close(stream)
    other.socket.flush()
    await node.at(RETURN_EVERY_S + 8)

    assert (bool(home.socket), other.socket) == (True, None)


@pytest.mark.parametrize("count", [1, 3])
@virtual
async def test_an_agent_whose_servers_all_stall_only_probes_and_moves_no_call(
    node, count
):
    servers = start(node, count)
    await node.at(5)
    forget_calls(servers)
    for one in servers:
        one.runs.clear()
    await node.at(9.7)
    for one in servers:
        one.runs.set()
    await node.at(20)

    assert set(calls_of(servers)) == {"probe"}


@virtual
async def test_an_agent_does_not_leave_a_hung_server_for_one_that_answers_slowly(node):
    home, other = start(node, 2)
    await node.at(5)
    other.delay_s = 3
    home.runs.clear()
    await node.at(14)

    assert home.socket
    assert "pull" in home.waiting


@virtual
async def test_an_agents_own_stall_is_not_mistaken_for_a_silent_server(node):
    servers = start(node, 3, interval_s=0)
    await node.at(5)
    forget_calls(servers)
    send, process = servers[0].socket.send_bytes, node.machine.process

    async def stall_and_send(data):
        servers[0].socket.send_bytes = send
        node.machine.loop.call_later(5, process.resume, context=Context())
        process.pause()
        await asyncio.sleep(0.01)
        await send(data)

    servers[0].socket.send_bytes = stall_and_send
    await node.at(20)

    assert set(calls_of(servers)) == {"heartbeat"}


@virtual
async def test_a_lost_connection_is_replaced_if_its_server_answers(node):
    (server,) = start(node, 1)
    await node.at(5)
    server.socket.is_lost = True
    await node.at(9.5)

    assert [one.is_open for one in server.sockets] == [False, True]


@virtual
async def test_reads_stay_at_the_home_server_when_only_its_socket_is_lost(node):
    home, other = start(node, 2)
    await node.at(5)
    other.runs.clear()
    home.socket.is_lost = True
    forget_calls([home])
    await node.at(20)

    assert [one.is_open for one in home.sockets] == [False, True]
    assert (home.calls.count("pull"), home.idle_close_count) == (0, 0)


@virtual
async def test_blocking_reads_restart_at_the_same_server_after_the_socket_goes_silent(
    node,
):
    (server,) = start(node, 1)
    await node.agent.catalog.instances("db")
    await node.at(5)
    server.socket.is_lost = True
    forget_calls([server])
    await node.at(9.5)
    assert {"pull", "names"} <= set(server.calls)
    assert server.idle_close_count == 1
    # A balancer may choose the frozen server again, but not for long.
    await node.at(35)
    assert server.calls.count("pull") == 5
    await node.at(55)
    assert server.calls.count("pull") == 5
    assert node.agent._view._limit_s(node.agent._view.home) is None


@virtual
async def test_each_address_of_a_name_is_a_server_and_new_ones_are_found(
    node, monkeypatch
):
    *named, new = (Server(node.cluster, n) for n in (1, 2, 3))
    links = [HttpLink(one) for one in named]

    async def split(_):
        return list(links)

    monkeypatch.setattr(HttpLink, "split", split)
    (name,) = start(node, 1)
    await node.at(5)
    other, home = sorted(named, key=lambda one: bool(one.socket))
    home.runs.clear()
    await node.at(9.5)
    assert (bool(other.socket), other.waiting) == (True, ["pull"])
    links[:] = [HttpLink(new)]
    await node.at(14)

    assert (bool(new.socket), new.waiting) == (True, ["pull"])
    assert (other.socket, name.calls) == (None, [])


@virtual
async def test_an_election_does_not_move_the_socket_to_another_server(node):
    home, other = start(node, 2, check_in_s=10)
    await node.at(5)
    heartbeat = home.heartbeat

    async def without_leader(*_, **__):
        home.heartbeat = heartbeat
        raise ResponseError(503, "No cluster leader")

    home.heartbeat = without_leader
    await node.at(25)

    assert (other.calls, len(home.sockets)) == (["heartbeat"], 1)
    assert home.calls.count("pull") == 2


@virtual
async def test_a_server_without_a_majority_is_left_for_good(node):
    home, other = start(node, 2)
    await node.at(5)
    home.error = ResponseError(503, "No cluster leader")
    home.socket.close()
    await node.at(7)
    forget_calls([home])
    await node.at(100)

    assert set(home.calls) == {"probe"}
    assert "pull" in other.calls


@virtual
async def test_a_read_that_was_refused_once_returns_to_the_home_server(node):
    home, other = start(node, 2)
    await node.at(5)
    allocations = home.allocations

    def refuse(*_, **__):
        home.allocations = allocations
        raise ResponseError(429, "too many blocking queries")

    home.allocations = refuse
    node.cluster.change()
    await node.at(6)
    assert other.waiting == ["pull"]
    await node.at(18)

    assert (home.waiting, other.waiting) == (["pull"], [])


@virtual
async def test_a_read_that_began_in_a_stall_returns_to_the_home_server(node):
    home, other = start(node, 2)
    await node.at(5)
    home.runs.clear()
    other.runs.clear()
    await node.at(8.2)
    await asyncio.wait([asyncio.create_task(node.agent.catalog.services())], timeout=1)
    home.runs.set()
    await node.at(9.5)
    other.runs.set()
    await node.at(23)

    assert (sorted(home.waiting), other.waiting) == (["names", "pull"], [])


@pytest.mark.parametrize("refusal", [400, 502, None])
@virtual
async def test_refused_or_hung_websockets_move_no_call_to_another_server(node, refusal):
    servers = start(node, 2)
    for one in servers:
        one.hangs_sockets = refusal is None
        one.socket_error = ResponseError(refusal or 0, "no WebSocket")
    await node.at(55)

    assert servers[0].calls.count("pull") == 4  # the first, and one every 25 s
    assert not {"pull", "heartbeat"} & set(servers[1].calls)


@virtual
async def test_without_a_socket_two_hung_servers_delay_a_heartbeat_by_just_one_timeout(
    node,
):
    servers = start(node, 5, interval_s=0)
    for one in servers:
        one.socket_error = ResponseError(400, "no WebSocket")
    await node.at(20)
    for one in servers[:2]:
        one.runs.clear()
    await node.at(100)

    times_s = [at_s for at_s, *_ in node.cluster.heartbeats]
    assert max(b - a for a, b in pairwise(times_s)) < 7.5 + TIMEOUT_S + 1
    assert not servers[0].waiting + servers[1].waiting


@virtual
async def test_an_agent_keeps_trying_every_server_when_all_are_unreachable(node):
    servers = start(node, 3)
    await node.at(5)
    for one in servers:
        one.error = unreachable()
    servers[0].socket.close()
    node.cluster.change()
    await node.at(40)
    forget_calls(servers)
    await node.at(70)

    assert all(set(one.calls) - {"probe", "connect"} for one in servers)


@virtual
async def test_learnt_addresses_that_hang_delay_no_return_to_the_given_server(node):
    learnt = {f"http://server{n}:4646": Server(node.cluster, n) for n in (1, 2, 3)}

    async def connect(address, _):
        learnt[address].runs.clear()
        return HttpLink(learnt[address])

    listed = ClusterListed(id="ours", addresses=tuple(learnt))
    node.cluster.heartbeat_fields["cluster"] = listed
    node.options["connect"] = connect
    (given,) = start(node, 1)
    await node.at(5)
    assert not calls_of(learnt.values())
    given.error = unreachable()
    given.socket.close()
    node.cluster.change()
    await node.at(6)
    given.error = None
    await node.at(10)

    assert (bool(given.socket), given.waiting) == (True, ["pull"])


# Simulated agents


@pytest.mark.parametrize("shows_life", [False, True])
@virtual
async def test_simulated_agents_send_signs_of_life_only_if_enabled_and_not_silenced(
    node, shows_life
):
    server, spec = (
        Server(node.cluster, 1),
        FleetSpec(node_count=1, shows_life=shows_life),
    )
    clock, ids = node.cluster.clock, SequentialIds()
    async with AgentFleet([server], spec, clock=clock, ids=ids) as fleet:
        features = fleet.agents[0].identity.node["Attributes"]["nodestate.features"]
        await node.at(5)
        assert (SIGNS_OF_LIFE in features) == bool(server.socket) == shows_life
        fleet.lose(1)
        forget_calls([server])
        await node.at(50)
        assert (server.socket, server.calls) == (None, [])
        fleet.bring_back()
        await node.at(51)
        assert bool(server.socket) == shows_life


def test_simulated_nodes_that_use_rpc_cannot_send_signs_of_life():
    spec = FleetSpec(node_count=1, shows_life=True)
    with pytest.raises(ConfigError, match="cannot show life"):
        AgentFleet([], spec, clock=None, ids=None, rpc=[object()])


@pytest.mark.slow
@virtual
async def test_a_fleet_limits_concurrent_socket_openings_and_probes(node):
    """All at once, they would make the simulator so slow that each ran into its limit."""
    servers = [Server(node.cluster, n) for n in range(2)]
    spec, most = FleetSpec(node_count=100, shows_life=True), Counter()

    async def count(kind, answer, wait_s=0, call=servers[1]._call):
        most[kind] = max(most[kind], servers[1].waiting.count(kind))
        return await call(kind, answer, wait_s)

    servers[1]._call, servers[1].delay_s = count, 0.01
    async with AgentFleet(servers, spec, clock=node.cluster.clock, ids=SequentialIds()):
        await node.at(1)
        servers[0].error = unreachable()
        for one in servers[0].sockets:
            one.close()
        await node.at(3)

    assert len(servers[1].sockets) == 100
    assert max(most["connect"], most["probe"]) < OPENINGS_AT_ONCE_MAX


@pytest.mark.slow
@virtual
async def test_a_fleet_with_signs_of_life_starts_in_batches_and_limits_heartbeats(
    node, monkeypatch
):
    """A simulator that lags behind its own nodes has them suspected, and never catches up."""
    monkeypatch.setattr(fleet, "REGISTRATIONS_PER_CALL_MAX", 50)
    server, spec = Server(node.cluster, 0), FleetSpec(node_count=150, shows_life=True)
    register, opened, most = server.register_batch, [], Counter()

    def note_sockets(*sent):
        opened.append(len(server.sockets))
        return register(*sent)

    async def count(kind, answer, wait_s=0, call=server._call):
        most[kind] = max(most[kind], server.waiting.count(kind))
        return await call(kind, answer, wait_s)

    server.register_batch, server._call = note_sockets, count
    async with AgentFleet(
        [server], spec, clock=node.cluster.clock, ids=SequentialIds()
    ):
        server.delay_s = 1
        await node.at(10)

    assert opened == [0, 50, 100]
    assert most["heartbeat"] == fleet.CONNECTIONS_SPARE - 1


@virtual
async def test_the_first_heartbeat_after_counted_pings_says_that_the_node_has_a_socket(
    node,
):
    """Else a machine that freezes just then is suspected five seconds late."""
    server, spec = Server(node.cluster, 0), FleetSpec(node_count=1, shows_life=True)

    async with AgentFleet(
        [server], spec, clock=node.cluster.clock, ids=SequentialIds()
    ):
        await node.at(TTL_S)

    assert server.beats[0].has_socket
