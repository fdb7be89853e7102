"""Tests the client's addresses, connections, failover and watches."""

import asyncio
import contextlib
import itertools
import socket
import sys

import aiohttp
import pytest
from msgspec.structs import replace

from nodestate.client import ONCE, Client, Query, Read, Retries
from nodestate.client.connections import base_address
from nodestate.client.messages import Repeat, Reply, Request, path_of
from nodestate.client.reads import Reading, Watch, nonempty_strings
from nodestate.client.transport import Fate, Transport, judge
from nodestate.client_tls import client_context
from nodestate.config.settings import ServerConfig
from nodestate.errors import (
    ConfigError,
    NodestateError,
    OutcomeUnknownError,
    ResponseError,
    UnreachableError,
)
from nodestate.model.allocation import AllocMetric, NodeScore
from nodestate.model.fields import with_empties
from nodestate.model.job import Job, Task
from nodestate.tls.contexts import http_context
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.fakes import FakeClock, SequentialIds
from tests.scripted_server import NODE_ID, Answer, raw_server, scripted_server
from tests.server.api.conftest import running_api

# Addresses, paths and answers, without a socket.


@pytest.mark.parametrize(
    ("address", "base"),
    [
        ("http://127.0.0.1:4646", "http://127.0.0.1:4646"),
        ("https://nodes.example/", "https://nodes.example"),
        ("http://[::1]:4646/v1", "http://[::1]:4646"),
        ("https://gate.example/nomad/v1/", "https://gate.example/nomad"),
        ("10.0.0.1:4646", "http://10.0.0.1:4646"),
    ],
)
def test_an_address_is_normalized_to_its_base_url(address, base):
    assert base_address(address) == base


@pytest.mark.parametrize(
    "address",
    [
        "",
        "ftp://x",
        "http://",
        "http://x:port",
        "http://x:65536",
        "http://[",
        "http://::1:80",
        "http://10.0.0..4:4646",
        f"http://{'a' * 64}.example",
    ],
)
def test_a_malformed_address_is_refused(address):
    with pytest.raises(ConfigError, match=r"address .*: must be like http://127"):
        base_address(address)


def test_path_segments_are_percent_encoded():
    assert path_of("node", "../a?b#c", "drain") == "/v1/node/..%2Fa%3Fb%23c/drain"


def test_a_record_in_the_place_of_its_id_is_refused():
    with pytest.raises(TypeError, match="expected an id or a name, found a Reply"):
        path_of("node", Reply(200, {}, b""))


def test_empty_zero_and_false_query_parameters_are_omitted():
    said = nonempty_strings(prefix="", per_page=0, reverse=False, os=True, index=7)

    assert said == {"os": "true", "index": "7"}


def test_an_answer_without_headers_has_index_0():
    assert (Reply(200, {}, b"").index(), Reply(200, {}, b"").is_replayed) == (0, False)


# The client as a whole: what goes with every request.


async def test_a_client_that_was_not_opened_raises_with_advice():
    with pytest.raises(RuntimeError, match="use the client as a context"):
        await Client().status.peers()


@pytest.mark.parametrize(
    "addresses",
    ["http://a:1, b:2", ["http://a:1", "b:2"], ("http://a:1/", "http://b:2/v1")],
)
def test_a_client_knows_all_the_servers_that_it_is_given(addresses):
    assert Client(addresses).addresses == ("http://a:1", "http://b:2")


@pytest.mark.parametrize("addresses", [[], "", "a:1,,b:2"])
def test_a_client_needs_addresses(addresses):
    with pytest.raises(ConfigError, match="address"):
        Client(addresses)


# What every call makes of an answer.


async def test_an_error_has_status_text_and_outcome(scripted, client):
    outcome = {"X-Nodestate-Outcome": "none"}
    scripted.on("/v1/nodes", Answer("missing node ID", 400, headers=outcome))

    with pytest.raises(ResponseError) as caught:
        await client.agents.register({})

    error = caught.value
    assert (error.status, error.text, error.outcome) == (400, "missing node ID", "none")
    assert str(error) == "Unexpected response code: 400 (missing node ID)"


async def test_a_job_plan_is_retried_and_has_no_idempotency_key(scripted):
    scripted.on("/v1/job/a/plan", Answer("no leader", 503), Answer({"Index": 1}))
    async with Client(scripted.address) as client:
        await client.jobs.plan("a", {"ID": "a"})

    assert len(scripted.asked) == 2
    assert all("Idempotency-Key" not in asked.headers for asked in scripted.asked)


async def test_a_redirect_is_an_error_and_not_followed(scripted, client):
    to = {"Location": f"{scripted.address}/v1/status/peers"}
    scripted.on("/v1/nodes", Answer("", 307, headers=to))

    with pytest.raises(ResponseError, match="307"):
        await client.nodes.list().answer()

    assert len(scripted.asked) == 1


async def test_a_body_that_does_not_fit_is_an_error(scripted, client):
    scripted.on("/v1/status/peers", Answer({"not": "a list"}))

    with pytest.raises(ResponseError, match="unexpected body: Expected `array`"):
        await client.status.peers()


# One request to one server, and what it means if no answer comes.


async def test_a_write_that_cannot_connect_raises_unreachable():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]
        async with Client(f"http://127.0.0.1:{port}", retries=ONCE) as client:
            with pytest.raises(UnreachableError, match="no connection to http://127"):
                await client.nodes.purge(NODE_ID)


async def test_a_write_without_an_answer_is_unknown_and_sent_once(hanging_up):
    address, asked = hanging_up
    async with Client(address, retries=ONCE) as client:
        with pytest.raises(OutcomeUnknownError, match="it may have happened"):
            await client.nodes.purge(NODE_ID)

    assert asked == [b"POST"]


@pytest.mark.parametrize(
    ("key", "error"), [("", UnreachableError), ("key", OutcomeUnknownError)]
)
async def test_an_unanswered_registration_is_unknown_only_with_a_key(
    hanging_up, key, error
):
    """Without a key, an agent's write is safe to repeat, which `UnreachableError` says."""
    address, _ = hanging_up
    async with Client(address, retries=ONCE) as client:
        with pytest.raises(error):
            await client.agents.register({}, idempotency_key=key)


async def test_a_sent_delete_is_unknown_although_its_automatic_resend_could_not_connect():
    """aiohttp sends a DELETE again when a kept connection breaks."""
    asked = []

    async def end_with_a_write(reader, writer):
        for _ in range(2):
            asked.append((await reader.readuntil(b"\r\n\r\n")).split()[0])
            if asked[-1] == b"DELETE":
                server.close()
            else:
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n[]")
        writer.close()

    server = await asyncio.start_server(end_with_a_write, "127.0.0.1", 0)
    address = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with Client(address, retries=ONCE) as client:
        await client.status.peers()
        with pytest.raises(OutcomeUnknownError, match="it may have happened"):
            await client.jobs.stop("web")

    assert asked == [b"GET", b"DELETE"]


async def test_a_read_without_an_answer_is_unreachable(hanging_up):
    address, _ = hanging_up
    async with Client(address, retries=ONCE) as client:
        with pytest.raises(UnreachableError, match="GET http://127"):
            await client.status.peers()


async def test_a_command_without_an_answer_is_not_sent_again():
    async def hang_up(reader, writer):
        requests.append(await reader.readuntil(b"\r\n\r\n"))

    requests = []
    async with raw_server(hang_up) as address, Client(address) as client:
        with pytest.raises(OutcomeUnknownError):
            await anext(client.tasks.execute("id", "web", ["true"]))

    assert len(requests) == 1


async def test_a_bad_chunk_ends_an_answer(monkeypatch):
    async def send(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
        await is_reading.wait()
        writer.write(b"no size\r\n")

    async def read(response):
        is_reading.set()
        return await response.content.read()

    is_reading = asyncio.Event()
    monkeypatch.setattr(aiohttp.ClientResponse, "read", read)
    async with raw_server(send) as address, Client(address, retries=ONCE) as client:
        with pytest.raises(UnreachableError, match="GET http://127"):
            await asyncio.wait_for(client.status.peers(), 30)


@pytest.fixture
async def slow(skip):
    """Serve ten bytes, with eight seconds before each."""

    async def send(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\n")
        for digit in b'"01234567"':
            await skip(8)
            writer.write(bytes([digit]))

    async with raw_server(send) as address:
        yield address


async def test_an_answer_may_take_its_time_to_arrive(slow):
    async with Client(slow, retries=ONCE) as client:
        assert await client.status.leader() == "01234567"


async def test_a_write_that_gets_no_pooled_connection_raises_unreachable(skip):
    has_come = asyncio.Event()

    async def hang(reader, writer):
        has_come.set()
        await reader.read()

    async with (
        raw_server(hang) as address,
        Client(address, retries=ONCE, connections_max=1) as client,
    ):
        watching = asyncio.create_task(client.nodes.list(Query(index=1)))
        await has_come.wait()
        writing = asyncio.create_task(client.nodes.purge(NODE_ID))
        while not writing.done():
            await skip(1)
        watching.cancel()

        with pytest.raises(UnreachableError, match="client may have are in use"):
            await writing


async def test_a_dead_machine_is_not_blamed_on_the_clients_pool(monkeypatch):
    async def time_out(*_, **__):
        raise TimeoutError

    monkeypatch.setattr("aiohappyeyeballs.start_connection", time_out)

    async with Client("http://127.0.0.1:1", retries=ONCE) as client:
        with pytest.raises(UnreachableError, match=r":1: timed out$"):
            await client.nodes.list()


@pytest.mark.slow
async def test_the_client_verifies_the_servers_certificate_and_name(tmp_path):
    authority = make_authority()
    certificate, key = write_pair(tmp_path, "http", server_pair(authority))
    settings = ServerConfig(http_tls_cert=certificate, http_tls_key=key)
    trusting = client_context(ca_cert=write_authority(tmp_path, authority))
    async with scripted_server(http_context(settings)) as script:
        script.on("/v1/status/leader", Answer(b'"10.0.0.1:4647"'))
        for name in ("", "localhost"):
            async with Client(
                script.address, tls=trusting, tls_server_name=name, retries=ONCE
            ) as client:
                assert await client.status.leader() == "10.0.0.1:4647"

        async with Client(
            script.address, tls=trusting, tls_server_name="other", retries=ONCE
        ) as client:
            with pytest.raises(UnreachableError, match=r"TLS: Hostname mismatch"):
                await client.status.leader()
        async with Client(script.address, retries=ONCE) as client:
            with pytest.raises(
                UnreachableError, match="TLS: unable to get local issuer"
            ):
                await client.nodes.evaluate(NODE_ID)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("is_answered", [True, False])
async def test_a_closed_client_leaves_no_socket_waiting_for_a_servers_tls_shutdown(
    tmp_path, monkeypatch, is_answered
):
    async def answer_and_freeze(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.transport._ssl_protocol._transport.pause_reading()
        if is_answered:
            writer.write(
                b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n[]"
            )
        else:
            asking.cancel()
        await asyncio.Event().wait()

    def new_socket(address):
        sockets.append(socket.socket(*address[:3]))
        return sockets[-1]

    sockets = []
    monkeypatch.setattr("nodestate.client.connections._new_socket", new_socket)
    certificate, key = write_pair(tmp_path, "http", server_pair(make_authority()))
    context = http_context(ServerConfig(http_tls_cert=certificate, http_tls_key=key))
    async with raw_server(answer_and_freeze, ssl=context) as address:
        tls = client_context(skip_verify=True)
        async with Client(f"https://{address}", tls=tls, retries=ONCE) as client:
            asking = asyncio.ensure_future(client.status.peers())
            await asyncio.wait([asking])
            assert asking.result() == [] if is_answered else asking.cancelled()
        await asyncio.sleep(0)

        assert [one.fileno() for one in sockets] == [-1]


@pytest.mark.slow
async def test_https_to_a_plain_http_server_is_a_readable_tls_error(scripted):
    address = scripted.address.replace("http", "https")
    async with Client(
        address, tls=client_context(skip_verify=True), retries=ONCE
    ) as client:
        with pytest.raises(UnreachableError, match="TLS: wrong version number"):
            await client.nodes.purge(NODE_ID)


# Whom to ask again, and what is said of a write of which nobody knows what became.

NONE = {"X-Nodestate-Outcome": "none"}
UNKNOWN = {"X-Nodestate-Outcome": "unknown"}
REPLAYED = {"Idempotency-Replayed": "true"}

DONE = Reply(200, {}, b"done")
BUSY = Reply(503, NONE, b"No cluster leader")
REFUSED = Reply(409, NONE, b"node is draining")
REMEMBERED = Reply(409, NONE | REPLAYED, b"node is draining")
LOST = Reply(504, UNKNOWN, b"outcome unknown")
PROXY = Reply(502, {}, b"bad gateway")
SILENCE = OutcomeUnknownError("no answer")
GONE = UnreachableError("no connection")

READ = Request(method="GET", path="/v1/nodes", repeat=Repeat.HARMLESS)
WRITE = Request(method="POST", path="/v1/nodes", repeat=Repeat.KEYED)
ONLY_ONCE = Request(method="POST", path="/v1/operator/raft/peer")


@pytest.mark.parametrize(
    ("request_", "result", "fate", "fate_in_doubt"),
    [
        (READ, DONE, Fate.ANSWERED, None),
        (READ, BUSY, Fate.NOT_DONE, None),
        (READ, PROXY, Fate.NOT_DONE, None),
        (READ, Reply(404, {}, b"node not found"), Fate.ANSWERED, None),
        (READ, GONE, Fate.NOT_DONE, None),
        (WRITE, DONE, Fate.ANSWERED, Fate.ANSWERED),
        (WRITE, GONE, Fate.NOT_DONE, Fate.NOT_DONE),
        (WRITE, BUSY, Fate.NOT_DONE, Fate.NOT_DONE),
        # That this attempt was refused says nothing of the one before.
        (WRITE, REFUSED, Fate.ANSWERED, Fate.NOT_DONE),
        (WRITE, REMEMBERED, Fate.ANSWERED, Fate.ANSWERED),
        (WRITE, LOST, Fate.IN_DOUBT, Fate.IN_DOUBT),
        (WRITE, PROXY, Fate.IN_DOUBT, Fate.IN_DOUBT),
        (WRITE, SILENCE, Fate.IN_DOUBT, Fate.IN_DOUBT),
    ],
)
def test_judge_decides_a_requests_fate_from_its_result(
    request_, result, fate, fate_in_doubt
):
    assert judge(request_, result, in_doubt=False) is fate
    if fate_in_doubt is not None:
        assert judge(request_, result, in_doubt=True) is fate_in_doubt


class FakeConnections:
    """Answers in order; the last answer stays."""

    def __init__(self, clock, *results):
        self.clock = clock
        self.results = list(results)
        self.asked = []
        self.at_s = []

    async def send(self, address, request):
        self.asked.append((address, request.headers.get("Idempotency-Key", "")))
        self.at_s.append(self.clock.monotonic_s())
        result = self.results.pop(0) if len(self.results) > 1 else self.results[0]
        if isinstance(result, NodestateError):
            raise result
        return result


class World:
    """A sender with servers `a`, `b` and so on, whose time passes by itself."""

    def __init__(self, *results, servers="ab", **retries):
        self.clock = FakeClock()
        self.connections = FakeConnections(self.clock, *results)
        self.calls = Transport(
            self.connections,
            servers,
            Retries(**retries),
            clock=self.clock,
            ids=SequentialIds(),
        )

    async def send(self, request):
        """Return the answer, or the error."""
        task = asyncio.create_task(self.calls.send(request))
        while not task.done():
            await self.clock.step(0.05)
        with contextlib.suppress(NodestateError):
            return task.result()
        return task.exception()

    @property
    def servers_asked(self):
        return "".join(address for address, _ in self.connections.asked)

    @property
    def keys(self):
        return {key for _, key in self.connections.asked}


async def test_a_read_goes_to_the_next_server_at_once_and_stays_there():
    world = World(GONE, DONE)

    assert await world.send(READ) is DONE
    assert await world.send(READ) is DONE

    assert world.servers_asked == "abb"
    assert world.connections.at_s[0] == world.connections.at_s[1]


async def test_a_write_that_was_not_done_is_tried_elsewhere():
    world = World(BUSY, GONE, DONE)

    assert await world.send(WRITE) is DONE

    assert world.servers_asked == "aba"


async def test_a_write_in_doubt_is_asked_for_again_under_its_key():
    world = World(SILENCE, DONE)

    assert await world.send(WRITE) is DONE

    assert world.servers_asked == "ab"
    assert len(world.keys) == 1
    assert "" not in world.keys


async def test_after_an_unknown_outcome_only_a_replayed_refusal_is_final():
    world = World(SILENCE, REFUSED, REMEMBERED)

    refused = await world.send(WRITE)

    assert isinstance(refused, ResponseError)
    assert refused.status == 409
    assert world.servers_asked == "aba"


async def test_a_write_still_unknown_after_all_retries_raises_with_its_idempotency_key():
    world = World(LOST, BUSY, rounds=3)

    unknown = await world.send(WRITE)

    assert isinstance(unknown, OutcomeUnknownError)
    assert "504" in str(unknown)
    assert world.keys == {unknown.idempotency_key}
    assert world.servers_asked == "ababab"


async def test_a_write_that_has_no_key_is_not_repeated_in_doubt():
    world = World(SILENCE, DONE)

    assert isinstance(await world.send(ONLY_ONCE), OutcomeUnknownError)

    assert world.servers_asked == "a"


async def test_an_unknown_write_without_retries_also_raises_with_its_idempotency_key():
    world = World(SILENCE, servers="a", rounds=1)

    unknown = await world.send(WRITE)

    assert isinstance(unknown, OutcomeUnknownError)
    assert unknown.idempotency_key
    assert world.keys == {unknown.idempotency_key}


async def test_retry_pauses_grow_and_retries_end_at_the_deadline():
    world = World(BUSY, servers="a", rounds=100, deadline_s=10.0)

    assert isinstance(await world.send(READ), ResponseError)

    times = world.connections.at_s
    pauses = [after - before for before, after in itertools.pairwise(times)]
    assert pauses == sorted(pauses)
    assert 5 <= len(times) <= 12
    assert times[-1] - times[0] <= 10.0


async def test_a_download_moves_to_the_next_server_after_a_503():
    async with scripted_server() as without, scripted_server() as having:
        without.on("/v1/operator/snapshot", Answer("No cluster leader", 503))
        having.on("/v1/operator/snapshot", Answer(b"x"))
        async with Client([without.address, having.address]) as client:
            pieces = []
            with pytest.raises(ResponseError, match="no digest"):
                await client.operator.save_snapshot(pieces.append)

    assert pieces == [b"x"]


async def test_a_write_refused_with_404_is_not_retried():
    async with scripted_server() as script:
        script.on(f"/v1/node/{NODE_ID}/drain", Answer("node not found", 404))
        async with Client([script.address] * 2) as client:
            with pytest.raises(ResponseError, match="node not found"):
                await client.nodes.drain(NODE_ID, None)

    assert len(script.asked) == 1


# Reads as values, as answers, and as watches that neither lose nor repeat.


def read(index, value=""):
    return Read(
        value=value or f"at {index}",
        body=b"",
        index=index,
        known_leader=True,
        last_contact_ms=0,
    )


class Server:
    """Answers in order, and keeps which index was waited for."""

    def __init__(self, *results):
        self.results = list(results)
        self.waited_for = []
        self.queries = []

    async def ask(self, query):
        self.waited_for.append(query.index)
        self.queries.append(query)
        if not self.results:
            await asyncio.Event().wait()
        result = self.results.pop(0)
        if isinstance(result, Exception):
            raise result
        return result


async def test_each_await_of_a_reading_or_its_answer_sends_a_new_request():
    server = Server(read(3), read(4))
    reading = Reading(server.ask, Query(index=2), 1)

    assert await reading == "at 3"
    assert (await reading.answer()).index == 4
    assert server.waited_for == [2, 2]


async def test_a_task_can_be_made_of_a_reading():
    server = Server(read(3), read(4))

    async with asyncio.TaskGroup() as group:
        first = group.create_task(Reading(server.ask, Query(), 1))
        second = group.create_task(Reading(server.ask, Query(), 1))

    assert {first.result(), second.result()} == {"at 3", "at 4"}


async def test_a_task_of_a_reading_can_be_cancelled():
    task = asyncio.create_task(Reading(Server().ask, Query(), 1))
    await asyncio.sleep(0)

    task.cancel()

    with pytest.raises(asyncio.CancelledError):
        await task
    Reading(Server().ask, Query(), 1).close()


async def take(watch, count):
    seen = []
    async for value in watch:
        seen.append(value)
        if len(seen) == count:
            return seen
    return seen


async def test_a_watch_yields_the_current_value_and_then_only_newer_values():
    server = Server(read(3), read(3), read(5), read(9))

    assert await take(Watch(server.ask), 3) == ["at 3", "at 5", "at 9"]

    assert server.waited_for == [0, 3, 3, 5]


async def test_a_watch_waits_on_index_1_after_an_answer_with_index_0():
    server = Server(read(0), read(0), read(2))

    assert await take(Watch(server.ask), 2) == ["at 0", "at 2"]

    assert server.waited_for == [0, 1, 0]


async def test_a_watch_skips_a_lagging_servers_answer_if_there_are_other_servers():
    server = Server(read(9), read(7), read(10), read(8), read(11))

    assert await take(Watch(server.ask, servers=2), 3) == ["at 9", "at 10", "at 11"]

    assert server.waited_for == [0, 9, 9, 10, 10]


async def test_a_watch_restarts_once_all_servers_answer_with_a_lower_index():
    server = Server(read(9), read(2), read(2), read(2))

    assert await take(Watch(server.ask, servers=2), 2) == ["at 9", "at 2"]

    assert server.waited_for == [0, 9, 9, 0]


async def test_a_watch_goes_back_only_to_a_consistent_answer():
    server = Server(read(9), read(2), read(10), read(11))

    assert await take(Watch(server.ask, Query(stale=True)), 3) == [
        "at 9",
        "at 10",
        "at 11",
    ]

    modes = [(one.stale, one.consistent) for one in server.queries]
    assert modes == [(True, None), (True, None), (False, True), (True, None)]


async def test_a_server_without_a_leader_never_makes_a_watch_begin_again():
    lagging = replace(read(2), known_leader=False)
    server = Server(read(9), lagging, lagging, read(10))

    assert await take(Watch(server.ask), 2) == ["at 9", "at 10"]

    assert server.waited_for == [0, 9, 9, 9]


@pytest.mark.parametrize(("first", "second"), [("a", ""), ("", "a"), ("a", "a")])
async def test_an_answer_without_a_cluster_id_is_of_no_other_cluster(first, second):
    answers = [(9, first), (9, second), (10, second)]
    server = Server(*(replace(read(index), cluster_id=id_) for index, id_ in answers))

    assert await take(Watch(server.ask), 2) == ["at 9", "at 10"]


async def test_a_watch_resumes_at_its_index_after_an_error():
    server = Server(read(3), UnreachableError("gone"), read(4))
    watch = Watch(server.ask)

    with pytest.raises(UnreachableError):
        await take(watch, 2)

    assert await take(watch, 1) == ["at 4"]
    assert server.waited_for == [0, 3, 3]


async def test_a_cancelled_watch_can_be_resumed():
    server = Server(read(3))
    watch = Watch(server.ask)
    await take(watch, 1)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await take(watch, 1)

    server.results.append(read(4))

    assert await take(watch, 1) == ["at 4"]


@pytest.mark.parametrize(
    ("kind", "body", "value"),
    [
        (list[Job], "null", []),
        (Job, '{"Datacenters": null, "TaskGroups": null}', Job()),
        (AllocMetric, '{"ResourcesExhausted": null}', AllocMetric()),
        (
            AllocMetric,
            '{"ScoreMetaData": [{"Scores": null}]}',
            AllocMetric(score_meta_data=(NodeScore(),)),
        ),
        (Task, '{"Config": {"a": null}, "Resources": null}', Task(config={"a": None})),
        (dict[str, tuple[str, ...]], '{"a": null}', {"a": ()}),
    ],
)
def test_a_null_from_nomad_decodes_as_an_empty_value(kind, body, value):
    assert Reply(200, {}, body.encode()).decoded(kind) == with_empties(value)


@pytest.mark.parametrize("body", ["null", '{"Datacenters": null, "Priority": "high"}'])
def test_a_missing_record_or_a_wrong_type_is_a_decoding_error(body):
    with pytest.raises(ResponseError, match="unexpected body"):
        Reply(200, {}, body.encode()).decoded(Job)


@pytest.mark.skipif(sys.platform != "linux", reason="the options have Linux's names")
async def test_the_kernel_probes_a_connection_on_which_an_answer_is_awaited():
    """A machine that loses its power closes nothing: tests/server/rpc/test_real_production.py."""
    async with (
        running_api() as api,
        Client(f"http://127.0.0.1:{api.port}") as client,
        await client.operator._calls.stream(
            Request(method="GET", path="/v1/event/stream")
        ) as response,
    ):
        option = response.connection.transport.get_extra_info("socket").getsockopt
        idle_s, interval_s, count = (
            option(socket.IPPROTO_TCP, one)
            for one in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
        )

        assert option(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert idle_s + interval_s * count <= 20


async def test_a_read_has_its_headers_when_a_proxy_writes_them_in_lower_case():
    headers = {
        "x-nodestate-warning": "careful",
        "x-nodestate-cursor": "7.0",
        "x-nomad-nexttoken": "next",
    }
    async with scripted_server() as server, Client(server.address) as client:
        server.on("/v1/nodes", Answer([], headers=headers))

        read = await client.nodes.list().answer()

    assert (read.warnings, read.cursor, read.next_token) == (
        ("careful",),
        "7.0",
        "next",
    )


@pytest.fixture
def patient(monkeypatch):
    monkeypatch.setattr("nodestate.client.transport.RATE_LIMIT_PAUSE_S", 1e-6)
    return Retries(rounds=1, rate_limit_wait_s=2e-6)


def of_proxy(status):
    return Answer("no", status, headers={"X-Nodestate-Outcome": ""})


async def test_a_write_waits_out_a_proxys_429_under_one_key(scripted, patient):
    scripted.on("/v1/job/a/evaluate", *2 * [of_proxy(429)], Answer({}))

    async with Client(scripted.address, retries=patient) as client:
        await client.jobs.evaluate("a")

    keys = [asked.headers["Idempotency-Key"] for asked in scripted.asked]
    assert keys == 3 * keys[:1]


async def test_a_write_without_a_key_is_not_repeated_after_a_429(scripted, patient):
    scripted.on("/v1/client/allocation/a/restart", of_proxy(429), Answer({}))

    async with Client(scripted.address, retries=patient) as client:
        with pytest.raises(OutcomeUnknownError):
            await client.tasks.restart("a")

    assert len(scripted.asked) == 1


@pytest.mark.parametrize("statuses", [[429, 429, 429], [429, 502]])
async def test_a_write_stays_in_doubt_when_the_wait_ends(scripted, patient, statuses):
    scripted.on("/v1/job/a/evaluate", *map(of_proxy, statuses))

    async with Client(scripted.address, retries=patient) as client:
        with pytest.raises(OutcomeUnknownError):
            await client.jobs.evaluate("a")

    assert len(scripted.asked) == len(statuses)


async def test_another_servers_failure_does_not_hide_a_429(scripted, patient):
    scripted.on("/v1/job/a/plan", *(Answer("no", x) for x in (429, 503, 503, 503)))
    addresses = 2 * [scripted.address]

    async with Client(addresses, retries=patient) as client:
        with pytest.raises(ResponseError, match="503"):
            await client.jobs.plan("a", {"ID": "a"})

    assert len(scripted.asked) == 4
