"""Tests the proxy's faults for connections and watches, in front of a server that
the test scripts.
"""

import asyncio
import json
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import pytest

from nodestate.client import ONCE, SyncClient
from nodestate.errors import UnreachableError
from nodestate.testing import FaultProxy, proxy, simulated_cluster
from nodestate.testing.control import Control
from nodestate.testing.faults import HttpFaults
from nodestate.testing.proxy import Exchange
from tests.waiting import DEADLINE_S

WATCH = "/v1/nodes?index=7"
STREAM = "/v1/event/stream"
STALE = "/v1/nodes?stale"
STREAM_HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n\r\n"


class End:
    """The client's or the server's end of a connection."""

    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer
        self.head = self.body = b""

    async def receive(self):
        """Read a request or an answer; return its body."""
        self.head = await self.reader.readuntil(b"\r\n\r\n")
        _, has_length, rest = self.head.partition(b"Content-Length: ")
        size = int(rest.split()[0]) if has_length else None
        read = self.reader.read() if size is None else self.reader.readexactly(size)
        self.body = await read
        return self.body

    def send(self, line, body=b"", *headers):
        lines = [line, *headers, f"Content-Length: {len(body)}", "", ""]
        self.writer.write("\r\n".join(lines).encode() + body)

    def answer(self, body, *headers, status=200, kind="application/json"):
        self.send(f"HTTP/1.1 {status} X", body, f"Content-Type: {kind}", *headers)
        if b" HTTP/1.0\r\n" in self.head:
            self.writer.close()

    async def is_closed(self):
        """Wait for the close; false if a byte comes first."""
        with suppress(ConnectionResetError):
            return await self.reader.read(1) == b""
        return True


class Wire:
    def __init__(self):
        self.ends, self.requests, self.faults = [], asyncio.Queue(), None

    async def serve(self, reader, writer):
        self.ends.append(end := End(reader, writer))
        with suppress(EOFError, ConnectionError):
            while True:
                await end.receive()
                self.requests.put_nowait(end)

    async def connect(self):
        port = self.faults.url.rpartition(":")[2]
        self.ends.append(end := End(*await asyncio.open_connection("127.0.0.1", port)))
        return end

    async def ask(self, target, body=b"", *headers, client=None):
        """Return both ends, once the server has the request."""
        client = client or await self.connect()
        client.send(f"{'PUT' if body else 'GET'} {target} HTTP/1.1", body, *headers)
        return client, await self.requests.get()

    async def read(self, target, body, *headers, client=None, **how):
        """Have the server answer with `body`; return the client, which has its answer."""
        client, server = await self.ask(target, client=client)
        server.answer(body, *headers, **how)
        await client.receive()
        return client

    async def stream(self, target=STREAM):
        client, server = await self.ask(target)
        server.writer.write(STREAM_HEAD)
        await client.reader.readuntil(b"\r\n\r\n")
        return client, server

    async def settle(self):
        """Return when the proxy has seen all that was sent before."""
        await self.read("/other", b"{}")

    def heal(self):
        for fault in tuple(self.faults.request_faults):
            self.faults.run(self.faults.end_request_fault(fault))


@pytest.fixture
async def wire():
    wire = Wire()
    async with await asyncio.start_server(wire.serve, "127.0.0.1", 0) as server:
        with FaultProxy(f"127.0.0.1:{server.sockets[0].getsockname()[1]}") as faults:
            wire.faults = faults
            yield wire
        await proxy.close_listener(server)
        for end in wire.ends:
            end.writer.close()


@pytest.mark.parametrize(
    ("request_line", "is_watch", "is_stale"),
    [
        ("GET /v1/nodes ", False, False),
        ("GET /v1/nodes ?index=0&wait=1s", False, False),
        ("GET /v1/nodes ?index=10", True, False),
        ("GET /v1/nodes ?at_index=10&filter=stale", False, False),
        ("GET /v1/nodes ?since=5.ab", False, False),
        ("GET /v1/nodes ?since=0&wait=1s", False, False),
        ("GET /v1/nodes ?since=5.ab&wait=1s", True, False),
        ("GET /v1/event/stream ?stale=true", True, True),
        ("HEAD /v1/event/stream ", False, False),
        ("PUT /v1/var/a ?index=10&stale", False, False),
        ("GET /v1/nodes ?stale", False, True),
        ("GET /v1/nodes ?stale=false", False, False),
    ],
)
def test_the_proxy_recognizes_watches_and_stale_reads_by_their_request_line(
    request_line, is_watch, is_stale
):
    exchange = Exchange("server", *request_line.split(" "))

    assert (exchange.is_watch, exchange.is_stale) == (is_watch, is_stale)


async def test_a_proxied_request_counts_as_open_only_while_its_client_waits(wire):
    await wire.ask(WATCH)
    await wire.stream()
    await wire.read(WATCH, b"[]")
    await wire.read(STREAM, b"", status=500)
    (await wire.ask(WATCH))[0].writer.close()
    client, server = await wire.stream()
    server.writer.close()
    assert await client.is_closed()

    assert [one.is_open for one in wire.faults.exchanges] == [True] * 2 + [False] * 4


async def test_a_watch_delayed_by_a_fault_stops_counting_as_open_once_its_client_has_gone(
    wire,
):
    with wire.faults.slow(60, path="/v1/nodes"):
        client = await wire.connect()
        client.send(f"GET {WATCH} HTTP/1.1")
        await wire.settle()
        (held,) = (one for one in wire.faults.exchanges if one.is_watch)
        assert held.is_open
        client.writer.close()
        await wire.settle()
        assert not held.is_open


async def test_the_cut_fault_closes_every_connection_and_lets_no_request_through(wire):
    clients = [await wire.connect(), await wire.read("/a", b"{}")]
    clients += [(await wire.ask(WATCH))[0], (await wire.stream())[0]]

    with wire.faults.cut():
        clients.append(await wire.connect())
        clients[-1].send("GET /health HTTP/1.1", b"", "X-Nodestate-Probe: 1")
        assert [await client.is_closed() for client in clients] == [True] * 5

    assert wire.requests.empty()
    assert (await wire.read("/a", b"{}")).body == b"{}"


@pytest.mark.parametrize("beside", [None, "new_index", "lose_answers"])
async def test_the_stall_fault_silences_open_watches_and_closes_them_at_its_end(
    wire, beside
):
    idle = await wire.read("/a", b"{}")
    plain, plain_server = await wire.ask("/a")
    with ExitStack() as other:
        if beside:
            other.enter_context(getattr(wire.faults, beside)())
        watch, watch_server = await wire.ask(WATCH)
    stream, stream_server = await wire.stream()

    with wire.faults.stall():
        assert not any(one.is_watch and one.is_open for one in wire.faults.exchanges)
        watch_server.answer(b"[]")
        stream_server.writer.write(b"{}\n")
        stream_server.writer.close()
        plain_server.answer(b"1")
        assert await plain.receive() == b"1"
        assert (await wire.read(WATCH, b"2", client=idle)).body == b"2"
        await wire.settle()
        assert not watch.reader.at_eof()
        assert not stream.reader.at_eof()

    assert await watch.is_closed()
    assert await stream.is_closed()
    assert (await wire.read("/a", b"3", client=idle)).body == b"3"


async def test_the_new_index_fault_raises_raft_indexes_in_answers_and_no_other_numbers(
    wire,
):
    others = {"JobModifyIndex": 0, "ShardIndex": 3, "Meta": {"Index": "4"}}
    others |= {"Text": '{"Index": 5}', "ForeignIndex": 6}
    real = json.dumps({"Index": 1, "ModifyIndex": 20, "NextIndex": 3} | others).encode()
    headers = "X-Nomad-Index: 9", "X-Nodestate-At-Index: 8", "X-Nodestate-Cluster: c"

    with wire.faults.new_index():
        client = await wire.read("/a", real, *headers)
        text = await wire.read("/a", real, "X-Nomad-Index: 0", kind="text/plain")

    raised = {"Index": 1_000_001, "ModifyIndex": 1_000_020, "NextIndex": 1_000_003}
    assert json.loads(client.body) == raised | others
    assert client.head.split(b"\r\n")[2:5] == [
        b"X-Nomad-Index: 1000009",
        b"X-Nodestate-At-Index: 1000008",
        b"X-Nodestate-Cluster: other-c",
    ]
    assert text.body == real
    assert b"X-Nomad-Index: 0\r" in text.head


async def test_the_new_index_fault_lowers_the_raised_indexes_in_a_clients_request(wire):
    target = "/a?index=1000007&cas=1000008&at_index=9&per_page=1000001"
    headers = "Accept-Encoding: gzip", "X-Nodestate-Index-Cluster: other-c"

    with wire.faults.new_index():
        _, server = await wire.ask(target, b'{"ModifyIndex":1000008}', *headers)

    assert server.head.split(b"\r\n")[:2] == [
        b"PUT /a?index=7&cas=8&at_index=9&per_page=1000001 HTTP/1.0",
        b"X-Nodestate-Index-Cluster: c",
    ]
    assert json.loads(server.body) == {"ModifyIndex": 8}


async def test_the_new_index_fault_makes_positions_those_of_the_other_cluster(wire):
    with wire.faults.new_index():
        client = await wire.read(
            "/a", b'{"Position":"3@c"}', "X-Nodestate-Position: 9@c"
        )
        _, later = await wire.ask("/a?after=1000007@other-c", b"{}")
        _, earlier = await wire.ask("/a?after=7%40c", b"{}")

    assert b"X-Nodestate-Position: 1000009@other-c\r" in client.head
    assert client.body == b'{"Position":"1000003@other-c"}'
    assert later.head.startswith(b"PUT /a?after=7@c ")
    assert earlier.head.startswith(b"PUT /a?after=7@other-c ")


@pytest.mark.parametrize("name", ["c", "other-c"])
async def test_the_new_index_fault_answers_with_the_cluster_id_that_the_client_demands(
    wire, name
):
    with wire.faults.new_index():
        client, server = await wire.ask("/a", b"", f"X-Nodestate-Cluster: {name}")
        server.answer(b"{}", "X-Nodestate-Cluster: c")
        await client.receive()

    assert b"X-Nodestate-Cluster: c\r" in server.head
    assert f"X-Nodestate-Cluster: {name}\r".encode() in client.head


async def test_the_new_index_fault_closes_older_watches_and_stops_rewriting_answers_at_its_end(
    wire,
):
    older, _ = await wire.stream()
    with wire.faults.new_index():
        assert await older.is_closed()
        watch, watch_server = await wire.ask(WATCH)
        stream, stream_server = await wire.stream()
        stream_server.writer.write(b'{"Index":1}\n')
        assert await stream.reader.readline() == b'{"Index":1000001}\n'
        stream_server.writer.write(b'{"Ind')
        await wire.settle()
        stream_server.writer.write(b'ex":2}\n')
        assert await stream.reader.readline() == b'{"Index":1000002}\n'

    stream_server.writer.write(b"{}\n")
    assert await stream.reader.readline() == b"{}\n"
    stream_server.writer.write(b'{"Index":3,')
    assert await stream.reader.readexactly(11) == b'{"Index":3,'
    stream_server.writer.write(b'"ModifyIndex":3}\n')
    watch_server.answer(b'{"Index":3}', "X-Nomad-Index: 3")

    assert await stream.reader.readline() == b'"ModifyIndex":3}\n'
    # A new cluster never goes on with an old stream, and tools check at a reconnect.
    assert await asyncio.wait_for(stream.is_closed(), DEADLINE_S)
    assert await watch.receive() == b'{"Index":3}'
    assert b"X-Nomad-Index: 3\r" in watch.head


async def test_the_new_index_fault_passes_on_log_frames_without_a_line_end(wire):
    with wire.faults.new_index():
        client, server = await wire.stream("/v1/client/fs/logs/a")
        server.writer.write(b'{"Offset":1}')

        assert (
            await asyncio.wait_for(client.reader.read(99), DEADLINE_S)
            == b'{"Offset":1}'
        )


async def test_without_the_new_index_fault_a_delayed_request_and_its_answer_are_not_rewritten(
    wire,
):
    body = b'{"ModifyIndex": 1000007}'
    with wire.faults.slow(0.001):
        client, server = await wire.ask("/a?cas=1000007", body, "Accept-Encoding: gzip")
        server.answer(body)
        assert await client.receive() == body

    assert server.head.startswith(b"PUT /a?cas=1000007 HTTP/1.1\r\nAccept-Encoding")
    assert server.body == body


async def test_request_faults_still_hit_during_the_new_index_fault(wire):
    with wire.faults.slow(0.001) as slow, wire.faults.new_index():
        client = await wire.read("/a", b'{"Index":1}')

    assert (client.body, slow.hits) == (b'{"Index":1000001}', ["GET /a"])


async def test_the_stale_fault_replays_the_first_good_answer_to_one_waiting_stale_read(
    wire,
):
    with wire.faults.stale() as fault:
        await wire.read(STALE, b"error", status=500)
        for body in (b"first" * 50_000, b"second"):
            await wire.read(f"{STALE}&wait=1s", body)
        await wire.read(WATCH, b"first")
        await wire.stream(f"{STREAM}?stale")
        targets = WATCH, f"{STALE}&prefix=a", f"{WATCH}&stale", f"{WATCH}&stale"
        waiting = [await wire.ask(target) for target in targets]

    for _, server in waiting:
        server.answer(b"new")

    bodies = [await client.receive() for client, _ in waiting]
    assert bodies == [b"new", b"new", b"first" * 50_000, b"new"]
    assert fault.hits == ["GET /v1/nodes"]


async def test_the_stale_fault_waits_for_the_next_read_and_may_end_in_another_thread(
    wire,
):
    block = wire.faults.stale()
    fault = block.__enter__()
    await wire.read(STALE, b"first")
    leaving = asyncio.create_task(asyncio.to_thread(block.__exit__, None, None, None))
    while not fault.is_due:
        await wire.settle()

    assert (await wire.read(STALE, b"second")).body == b"first"
    await leaving
    assert (await wire.read(STALE, b"third")).body == b"third"


async def test_the_stale_fault_raises_if_no_read_comes_for_the_old_answer(wire):
    with pytest.raises(AssertionError, match="hit no request"), wire.faults.stale(0.01):
        await wire.read(STALE, b"first")
    with wire.faults.stale(0.01, required=False):
        pass
    with pytest.raises(ValueError, match="above 0"), wire.faults.stale(0):
        pass


@pytest.mark.parametrize("why", ["exception", "heal", "no room"])
async def test_the_stale_fault_does_nothing_after_an_exception_a_heal_or_a_full_buffer(
    wire, why
):
    seconds, required = (0.01, False) if why == "no room" else (60, True)
    with suppress(KeyError), wire.faults.stale(seconds, required=required) as fault:
        fault.room_bytes = 10 if why == "no room" else fault.room_bytes
        await wire.read(STALE, b"first")
        client, server = await wire.ask(f"{WATCH}&stale")
        if why == "exception":
            raise KeyError
        if why == "heal":
            wire.heal()

    server.answer(b"new")

    assert await client.receive() == b"new"


def test_servers_without_proxies_refuse_the_faults():
    faults = HttpFaults(asyncio.run)

    with pytest.raises(ValueError, match="cut: not with"), faults.cut():
        pass

    assert faults.request_faults == []


def test_a_cas_write_works_during_the_new_index_fault_and_a_watch_outlives_the_fault():
    with simulated_cluster(1) as cluster, SyncClient(cluster.urls) as tool:
        with cluster.new_index():
            watch = tool.variables.list.watch()
            assert next(watch) == []
            first = tool.variables.put("a", {"k": "1"}, cas=0)
            second = tool.variables.put("a", {"k": "2"}, cas=first.modify_index)
            assert next(watch)[0].modify_index == second.modify_index

        assert next(watch)[0].modify_index == second.modify_index - 1_000_000


def test_rewind_and_the_control_port_end_the_faults():
    with (
        simulated_cluster(1) as cluster,
        SyncClient(cluster.urls, retries=ONCE) as tool,
    ):
        cluster.checkpoint()
        control = Control(SimpleNamespace(cluster=cluster))
        for end in (cluster.rewind, control.end_all):
            for name in ("cut", "stall", "new_index"):
                control.methods[name]()
            control.methods["stale"](seconds=10_000)  # longer than the test may take
            with pytest.raises(UnreachableError):
                tool.nodes.list()

            end()

            assert tool.nodes.list.answer().index < 1_000_000
