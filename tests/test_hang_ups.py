"""No connection ends a server or an agent, wherever the other side resets or closes it.

Each test puts a `Relay` between a real dialer and a real listener. Servers and simulated agents run
on uvloop, and a real agent runs on asyncio's own loop.
"""

import asyncio
import errno
import io
import json
import logging
import re
import select
import socket
import ssl
import sys
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock

import aiohttp
import pytest
import uvloop
from dns import message
from structlog.testing import capture_logs

from nodestate.agents.host import artifacts
from nodestate.agents.host.drivers.docker.engine import Attachment, Engine, EngineError
from nodestate.agents.host.health import probes
from nodestate.agents.host.names import dns, forwarding
from nodestate.agents.host.names.catalog import Known
from nodestate.agents.host.names.consul_api import HEALTH, ConsulApi
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.agents.rpc import RpcLink
from nodestate.cli.node import own_node
from nodestate.client import ONCE, Client
from nodestate.client.client import transport_of
from nodestate.client.messages import Request
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.config.settings import ServerConfig, split_address
from nodestate.errors import NodestateError
from nodestate.formats.secret import Secret, new_cluster_key
from nodestate.interfaces import ServerAddress
from nodestate.jobspec.sources import read_source
from nodestate.local.processes import take_free_ports
from nodestate.raft.messages import RequestVote
from nodestate.replication import transport
from nodestate.replication.network import SystemNetwork
from nodestate.rpc.connection import Connection, MemoryBudget
from nodestate.rpc.websocket import carry
from nodestate.server.api import connections
from nodestate.server.api.endpoints import snapshots
from nodestate.server.server import TaskSpawner
from nodestate.system.resolving import ResolvingLoop
from nodestate.tls.contexts import PeerTls
from nodestate.wire.services import FoundInstance
from tests.build import NODE_ID, SECRET_ID, job_body, node_body
from tests.fakes import FakeClock, FakeMetrics, settle
from tests.hang_ups import HOST, SET_UP_ITERATIONS, Relay
from tests.replication.networks import Greeter, Inbox
from tests.server.api.working import DRIVERS, ROOM
from tests.server.in_process import serving, tls_on_all_ports
from tests.server.rpc.scripted import ScriptedAgent, scripted_agent
from tests.waiting import DEADLINE_S, soon

pytestmark = pytest.mark.slow

LOOPS = {"uvloop": uvloop.run, "asyncio": ResolvingLoop.run, "macOS": uvloop.run}
with_and_without_tls = pytest.mark.parametrize("has_tls", [False, True])


def on(*loops):
    return pytest.mark.parametrize("run", loops, indirect=True)


def behave_as_macos(monkeypatch):
    """On macOS, a socket that was reset takes no option, and is accepted without an address."""
    set_option, accept = socket.socket.setsockopt, socket.socket.accept

    def is_reset(end):
        poll = select.poll()
        poll.register(end, select.POLLIN)
        both = select.POLLIN | select.POLLHUP
        return any(events & both == both for _, events in poll.poll(0))

    def set_option_unless_reset(end, *option):
        if is_reset(end):
            raise OSError(errno.EINVAL, "Invalid argument")
        set_option(end, *option)

    def accept_without_address(listening):
        accepted, address = accept(listening)
        return accepted, None if is_reset(accepted) else address

    monkeypatch.setattr(socket.socket, "setsockopt", set_option_unless_reset)
    monkeypatch.setattr(socket.socket, "accept", accept_without_address)


@pytest.fixture
def run(request, monkeypatch, caplog):
    """Return a function that runs a coroutine on a loop, and fails if a defect was reported."""
    if request.param == "macOS":
        behave_as_macos(monkeypatch)
    handle_error = connections.Connection.handle_error
    dropped = []

    def note_error(connection, request, status=500, exc=None, message=None):
        """The HTTP port logs no error that is raised while an answer is being written."""
        if not isinstance(exc, ConnectionError):
            dropped.append(repr(exc))
        return handle_error(connection, request, status, exc, message)

    monkeypatch.setattr(connections.Connection, "handle_error", note_error)

    def run_without_defects(main):
        with capture_logs() as lines:
            LOOPS[request.param](main)
        assert [x for x in lines if x["log_level"] == "error" or "exc_info" in x] == []
        assert [x for x in caplog.records if x.levelno >= logging.WARNING] == []
        assert dropped == []

    return run_without_defects


# Between servers


@asynccontextmanager
async def two_peers(has_tls):
    """Yield two servers' transports, and a relay to the second, which nobody dials yet."""
    keys = Secret(new_cluster_key())

    async def start(name, peers):
        tls = PeerTls(ServerConfig(name=name, cluster_keys=keys)) if has_tls else None
        peer = SimpleNamespace(network=SystemNetwork(tls), inbox=Inbox())
        peer.transport = transport.PeerTransport(
            server_id=name,
            peers=peers,
            listen=(HOST, 0),
            network=peer.network,
            clock=SystemClock(),
            ids=SystemIdSource(),
            spawner=spawner,
            handshake=Greeter(name),
            receiver=peer.inbox,
            metrics=FakeMetrics(),
        )
        await peer.transport.start()
        stack.push_async_callback(peer.transport.close)
        return peer

    async with asyncio.TaskGroup() as group, AsyncExitStack() as stack:
        spawner = TaskSpawner(group)
        stack.push_async_callback(spawner.end_all)
        one = await start("server1", {})
        two = await start("server2", {"server1": (HOST, one.transport.port())})
        yield one, two, stack.enter_context(Relay((HOST, two.transport.port())))


@on("uvloop", "macOS")
@with_and_without_tls
def test_a_server_dials_its_peer_again(run, has_tls, monkeypatch):
    monkeypatch.setattr(transport, "BACKOFF_S_MIN", 0.0)
    terms = count()

    async def send_vote(one, two):
        vote, arrived = RequestVote(next(terms), 0, 0), asyncio.Event()
        one.inbox.then = lambda: one.transport.send("server2", vote)
        two.inbox.then = arrived.set
        while ("server1", vote) not in two.inbox.messages:
            arrived.clear()
            await arrived.wait()

    async def play():
        async with two_peers(has_tls) as (one, two, relay):
            one.transport.add_peer("server2", HOST, relay.port)
            await relay.hang_up_at_each_step(partial(send_vote, one, two))

    run(play())


@on("uvloop")
@with_and_without_tls
def test_a_trial_handshake_that_is_cut_off_is_no_objection(run, has_tls, monkeypatch):
    monkeypatch.setattr(transport, "why_too_old", lambda _: "")

    async def try_peer(network, relay):
        server = ServerAddress("server2", relay.address, "")
        hello = Greeter("server1").hello("server2")
        answer = await transport.try_handshake(
            server, hello, network=network, clock=SystemClock(), deadline_s=DEADLINE_S
        )
        assert answer.objection == ""
        return answer.incarnation

    async def play():
        async with two_peers(has_tls) as (one, _, relay):
            converse = partial(try_peer, one.network, relay)
            assert await relay.hang_up_at_each_step(converse) == "server2-1"

    run(play())


def test_a_defect_in_a_dial_still_stops_the_server(monkeypatch):
    monkeypatch.setattr(SystemNetwork, "connect", AsyncMock(side_effect=ValueError))

    async def play():
        async with two_peers(has_tls=False):
            await asyncio.sleep(DEADLINE_S)

    with pytest.RaisesGroup(ValueError):
        uvloop.run(play())


# Between a server and agents or users

OTHER_ID = "22222222-2222-4222-8222-222222222222"
NODE = Identity(
    number=0,
    node_id=OTHER_ID,
    secret_id=SECRET_ID,
    name="alpha",
    node=node_body(OTHER_ID, Drivers={}),
)
EXITED = b'{"exited":true,"result":{"exit_code":7}}'


class Site:
    """A server, with an allocation on the node of a scripted agent."""

    def __init__(self, config, tls, stack):
        self._config, self._tls, self._stack = config, tls, stack
        self._first_step = 0

    async def start(self):
        self.user = await self._client_at(self._config.http)
        connecting = scripted_agent(self._config.rpc, secret=SECRET_ID, tls=self._tls)
        self.agent = await self._stack.enter_async_context(connecting)
        node = node_body(Drivers=DRIVERS, NodeResources=ROOM)
        await self.agent.call("Node.Register", Node=node)
        await self.user.jobs.register(job_body())
        (allocation,) = await soon(self.user.allocations.list)
        self.allocation_id = allocation.id
        await HttpLink(self.user).register(NODE, "ready", 0)

    async def _client_at(self, address):
        url = f"{'https' if self._tls else 'http'}://{address}"
        client = Client(url, tls=self._tls, retries=ONCE)
        return await self._stack.enter_async_context(client)

    async def over_http(self, converse):
        with Relay(split_address(self._config.http)) as relay:
            client = await self._client_at(relay.address)

            async def on_new_connection():
                transport_of(client).connections.close_idle()
                return await converse(client)

            result = await relay.hang_up_at_each_step(
                on_new_connection, NodestateError, self._first_step
            )
        # The steps before the request are the same in each story, and with TLS they are costly.
        self._first_step = 3 if self._tls else 1
        return result

    async def over_rpc(self, converse):
        with Relay(split_address(self._config.rpc)) as relay:
            link = RpcLink(relay.address, tls=self._tls)
            self._stack.push_async_callback(link.close)
            converse = partial(converse, link)
            return await relay.hang_up_at_each_step(converse, NodestateError)


async def agent_registers(site):
    async def register(link):
        return await link.register(NODE, "ready", 0)

    assert await site.over_rpc(register)
    assert await site.over_http(lambda client: register(HttpLink(client)))


async def agent_is_called_in_its_websocket(site):
    agent = ScriptedAgent(NODE.node_id, NODE.secret_id)
    agent.replies["ClientStats.Stats"] = {"HostStats": {"Uptime": 7}}

    async def be_called(client):
        connection = Connection(agent.on_stream, MemoryBudget(1 << 20), is_client=True)
        async with HttpLink(client).connect(NODE, DEADLINE_S) as websocket:
            carrying = asyncio.create_task(carry(websocket, connection))
            try:
                return await site.user.tasks.node_stats(NODE.node_id)
            finally:
                connection.connection_lost(None)
                await asyncio.gather(carrying, *agent.tasks)

    assert (await site.over_http(be_called)).uptime == 7


async def user_follows_events(site):
    async def read_first_entry(client):
        request = Request(method="GET", path="/v1/event/stream")
        async with await transport_of(client).stream(request) as answer:
            return await answer.content.readline()

    assert await site.over_http(read_first_entry)


async def user_saves_a_snapshot(site):
    request = Request(method="GET", path="/v1/operator/snapshot")

    async def save(client):
        async with await transport_of(client).stream(request) as answer:
            return await answer.read()

    assert await site.over_http(save)


async def user_reads_logs(site):
    site.agent.streams["FileSystem.Logs"] = [{"Payload": b"line"}, None]

    async def read(client):
        return [one async for one in client.tasks.logs(site.allocation_id, "app")]

    assert await site.over_http(read) == [b"line"]


async def user_runs_a_command(site):
    site.agent.streams["Allocations.Exec"] = [{"Payload": EXITED}, None]

    async def execute(client):
        outputs = client.tasks.execute(site.allocation_id, "app", ["ls"])
        return [one.result.exit_code async for one in outputs]

    assert await site.over_http(execute) == [7]


OF_AGENTS = (agent_registers, agent_is_called_in_its_websocket)
OF_USERS = (
    user_follows_events,
    user_saves_a_snapshot,
    user_reads_logs,
    user_runs_a_command,
)


@with_and_without_tls
@pytest.mark.parametrize(
    ("run", "stories"),
    [
        pytest.param("uvloop", OF_AGENTS + OF_USERS, id="uvloop"),
        pytest.param("asyncio", OF_AGENTS, id="asyncio"),
        pytest.param("macOS", [agent_registers], id="macOS"),
    ],
    indirect=["run"],
)
def test_a_server_and_its_callers_go_on_and_the_audit_log_names_each_caller(
    run, stories, has_tls, tmp_path, monkeypatch
):
    # The snapshots of callers that were cut off may still be in the making.
    monkeypatch.setattr(snapshots, "SNAPSHOTS_MAX", 1000)
    settings, tls = tls_on_all_ports(tmp_path) if has_tls else ({}, None)
    audit = tmp_path / "audit.log"
    settings |= {"audit_file": str(audit), "audit_requests": "all"}

    async def play():
        async with serving(tmp_path, settings) as config, AsyncExitStack() as stack:
            site = Site(config, tls, stack)
            await site.start()
            for story in stories:
                await story(site)

    run(play())

    lines = map(json.loads, audit.read_text().splitlines())
    assert {line["source"] for line in lines} == {HOST}


# What an agent listens for


class OneService:
    """A catalog whose instances never change."""

    async def instances(self, _name):
        return Known(1, (FoundInstance(address="10.0.0.1", port=80),))


@on(*LOOPS)
def test_the_consul_api_goes_on(run):
    async def ask(relay):
        url = f"http://{relay.address}{HEALTH}web"
        async with aiohttp.request("GET", url) as answer:
            return await answer.json()

    async def play():
        api = ConsulApi(OneService(), "dc1", FakeClock())
        async with api.listening(HOST, 0) as port:
            with Relay((HOST, port)) as relay:
                converse = partial(ask, relay)
                (found,) = await relay.hang_up_at_each_step(
                    converse, aiohttp.ClientError
                )
            await soon(lambda: not api.connections)
        assert found["Service"]["Address"] == "10.0.0.1"

    run(play())


@on(*LOOPS)
def test_the_name_server_and_its_forwarding_over_tcp_go_on(run, tmp_path, monkeypatch):
    query = message.make_query("web.service.consul", "A").to_wire()
    directory = SimpleNamespace(path=tmp_path, keeps_tasks=True)
    (port,) = take_free_ports(1, for_udp=True)

    async def play():
        server = dns.NameServer(OneService(), directory, FakeClock(), SystemIdSource())
        async with server.serving(HOST, port, {}):
            with Relay((HOST, port)) as relay:
                monkeypatch.setattr(forwarding, "PORT", relay.port)
                ask = partial(forwarding._ask, query, HOST, is_tcp=True)
                answer = await relay.hang_up_at_each_step(ask)
        assert str(message.from_wire(answer).answer[0][0]) == "10.0.0.1"

    run(play())


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has abstract sockets")
@on("asyncio")  # uvloop cannot listen on an abstract socket
def test_an_agent_goes_on_telling_its_card(run, tmp_path):
    name = SystemIdSource().new_id()
    session = SimpleNamespace(
        args=SimpleNamespace(data_dir=tmp_path),
        ids=SimpleNamespace(new_id=lambda: name),
        setting=lambda *_: "",
    )

    async def play():
        async with AsyncExitStack() as opened:
            await own_node.announce(session, NODE_ID, [], opened)
            at = f"\0{own_node.PREFIX}{name}"
            for delay in range(SET_UP_ITERATIONS):
                with socket.socket(socket.AF_UNIX) as asker:
                    asker.connect(at)
                    for _ in range(delay):
                        await asyncio.sleep(0)
            reader, writer = await asyncio.open_unix_connection(at)
            with closing(writer):
                assert NODE_ID.encode() in await reader.read()

    run(play())


# What an agent dials, besides servers

PAGE = b'{"Version": "1"}'


@asynccontextmanager
async def relay_to_web(tls=None, address=(HOST, 0)):
    """Yield a relay to a web server that answers with `PAGE`, in two pieces."""

    async def answer(reader, writer):
        with closing(writer), suppress(OSError, EOFError):
            is_upgrade = b"Upgrade" in await reader.readuntil(b"\r\n\r\n")
            status = 101 if is_upgrade else 200
            for piece in (
                b"HTTP/1.1 %d X\r\nContent-Length: 16\r\n\r\n" % status,
                PAGE,
            ):
                if not writer.is_closing():
                    writer.write(piece)
                await settle()

    async with await asyncio.start_server(answer, HOST, 0, ssl=tls) as web:
        with Relay(web.sockets[0].getsockname(), address) as relay:
            yield relay


@pytest.fixture
def web_tls(has_tls, tmp_path, monkeypatch):
    """The context of a web server whose certificate checks and downloads accept, or `None`."""
    if not has_tls:
        return None
    settings, trusting = tls_on_all_ports(tmp_path)
    for module in (probes, artifacts):
        monkeypatch.setattr(module, "shared_context", lambda **_: trusting)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(settings["http_tls_cert"], settings["http_tls_key"])
    return context


@on("uvloop", "asyncio")
@with_and_without_tls
def test_a_check_that_is_cut_off_names_no_defect(run, web_tls):
    async def check(relay):
        http = probes.Probe(
            HOST, relay.port, DEADLINE_S, "https" if web_tls else "http"
        )
        finding = await probes.run_probe(http)
        # A probe reports any other error by the name of its class.
        assert not re.search(r"\wError: ", finding.output)
        return finding.status

    async def play():
        async with relay_to_web(web_tls) as relay:
            status = await relay.hang_up_at_each_step(partial(check, relay))
        assert status == probes.SUCCESS

    run(play())


@on("uvloop", "asyncio")
@with_and_without_tls
def test_a_download_that_is_cut_off_fails_as_such(run, web_tls):
    async def download(relay):
        url = f"{'https' if web_tls else 'http'}://{relay.address}/page"
        file = io.BytesIO()
        await artifacts._download(read_source(url, {}, "file"), {}, file)
        assert file.getvalue() == PAGE

    async def play():
        async with relay_to_web(web_tls) as relay:
            errors = (aiohttp.ClientError, OSError)
            await relay.hang_up_at_each_step(partial(download, relay), errors)

    run(play())


@on("uvloop", "asyncio")
@pytest.mark.parametrize("is_unix", [False, True])
def test_a_call_to_docker_that_is_cut_off_fails_as_such(
    run, is_unix, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short

    async def attach(engine):
        with closing(Attachment(has_tty=True)) as streams:
            await engine.attach("/exec/1/start", streams)
            return b"".join([text async for _, text in streams.output()])

    async def play():
        async with relay_to_web(address="docker" if is_unix else (HOST, 0)) as relay:
            engine = Engine("unix://docker" if is_unix else f"tcp://{relay.address}")
            ask = partial(engine.version, DEADLINE_S)
            assert await relay.hang_up_at_each_step(ask, EngineError) == "1"
            converse = partial(attach, engine)
            assert await relay.hang_up_at_each_step(converse, EngineError) == PAGE

    run(play())
