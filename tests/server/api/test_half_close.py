"""Tests how a server treats a caller who has closed only the sending half of its connection.

Such a caller is not gone. All these tests run on uvloop, as servers do.
"""

import asyncio
import functools
import socket
import ssl
from contextlib import ExitStack

import pytest
import uvloop

from nodestate.client import Client
from nodestate.client.transport import ONCE
from nodestate.client_tls import client_context
from nodestate.config.settings import ServerConfig, split_address
from nodestate.errors import NoLeaderError, UnreachableError
from nodestate.server.api.middleware import Middleware
from nodestate.server.api.overload import arrivals
from nodestate.server.api.replies import Body, Reply
from nodestate.server.api.request import is_from_our_client
from nodestate.server.api.server import HttpListener
from nodestate.wire.nodes import INDEX_CLUSTER_HEADER
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.fakes import settle
from tests.fsm.acls import uuid
from tests.server.api.conftest import (
    NODE_PATH,
    SECRET,
    node_body,
    request_bytes,
    reset_at_close,
    running_api,
)

HEALTH = request_bytes("GET", "/v1/agent/health")
REPORT = request_bytes("PUT", "/v1/nodes/heartbeat", {"Down": ["a"]})
OK = b"HTTP/1.1 200"
OUR_HEADERS = {INDEX_CLUSTER_HEADER: "*", "Accept": "*/*"}


def run(test, **settings):
    """Give the test an API with a real listener, and with the external node `a`."""

    async def serve():
        async with running_api() as api:
            await api.put("/v1/nodes", {"Node": {"Name": "a", "External": True}})
            await api.until(lambda: not api.server.connection_count)
            config = ServerConfig(http="127.0.0.1:0", **settings)
            listener = HttpListener(api.server, config)
            address = split_address(await listener.start())
            with ExitStack() as stack:
                stack.callback(listener.close)
                connect = functools.partial(socket.create_connection, address)
                api.connect = lambda: stack.enter_context(connect())
                await test(api)

    uvloop.run(serve())


def run_with_tls(tmp_path, test, hello_after_s=0):
    authority = make_authority()
    certificate, key = write_pair(tmp_path, "http", server_pair(authority))
    context = client_context(ca_cert=write_authority(tmp_path, authority))

    async def connect(api):
        bare = api.connect()
        if hello_after_s:
            await settle()
            await api.clock.step(hello_after_s)
        with await asyncio.to_thread(
            context.wrap_socket, bare, server_hostname="127.0.0.1"
        ) as client:
            await api.until(lambda: api.server.connection_count)
            await test(api, client)

    run(connect, http_tls_cert=certificate, http_tls_key=key)


def finish(client, content):
    client.sendall(content)
    client.shutdown(socket.SHUT_WR)
    return client


async def read_some(client):
    client.setblocking(False)
    return await asyncio.get_running_loop().sock_recv(client, 1 << 16)


async def read_all(client):
    content = bytearray()
    while piece := await read_some(client):
        content += piece
    return content


async def used_connection(api):
    client = api.connect()
    client.sendall(HEALTH)
    await read_some(client)
    return client


def status_of_node(api):
    (node,) = api.replica.state().nodes.values()
    return node.status


async def hold_report(api, send):
    """Let the report that `send` sends wait for the leader."""
    api.replica.read_gate.clear()
    api.replica.linearizable_deadlines_s.clear()
    client = send()
    await api.until(lambda: api.replica.linearizable_deadlines_s)
    await settle()
    return client


async def status_after_release(api):
    api.replica.read_gate.set()
    await api.until(lambda: not api.server.connection_count)
    await settle()
    return status_of_node(api)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("content", "count"),
    [
        (b"", 0),
        (HEALTH[:-1], 0),
        (REPORT[:-1], 0),
        (HEALTH, 1),
        (REPORT, 1),
        (HEALTH + REPORT + HEALTH, 3),
        (request_bytes("GET", "/v1/nodes?index=1"), 1),
        (request_bytes("GET", "/v1/nodes?filter=Name==a"), 1),
    ],
)
@pytest.mark.parametrize("is_used", [False, True])
def test_complete_requests_before_a_fin_are_answered_and_the_connection_closes(
    content, count, is_used
):
    async def test(api):
        client = await used_connection(api) if is_used else api.connect()
        await settle()
        await api.clock.step(2)

        assert (await read_all(finish(client, content))).count(OK) == count
        await api.until(lambda: not api.server.connection_count)

    run(test)


def test_a_status_report_is_applied_although_its_sender_closes_without_reading_the_answer():
    async def test(api):
        await hold_report(api, lambda: finish(api.connect(), REPORT).close())

        assert await status_after_release(api) == "down"

    run(test)


def test_a_fin_from_nodestates_own_client_drops_even_a_recent_status_report():
    report = request_bytes("PUT", "/v1/nodes/heartbeat", {"Down": ["a"]}, OUR_HEADERS)

    async def test(api):
        client = await hold_report(api, lambda: finish(api.connect(), report))

        assert await status_after_release(api) == "ready"
        assert await read_all(client) == b""

    run(test)


def test_a_status_report_is_applied_although_a_fin_truncates_the_next_request():
    async def test(api):
        content = REPORT + REPORT[:-1]
        client = await hold_report(api, lambda: finish(api.connect(), content))
        api.replica.read_gate.set()

        assert OK in await read_some(client)
        await api.clock.step(1)
        assert await status_after_release(api) == "down"

    run(test)


@pytest.mark.sweep
@pytest.mark.parametrize("fin_after_s", [0, 2])
@pytest.mark.parametrize("reads", [False, True])
def test_a_fin_lets_a_begun_answer_finish_but_drops_an_old_pipelined_request(
    monkeypatch, fin_after_s, reads
):
    large = bytes(8 << 20)

    async def answer_once(*_):
        monkeypatch.undo()
        return Reply(200, b"", Body(large))

    async def test(api):
        monkeypatch.setattr(Middleware, "_answer", answer_once)
        client = api.connect()
        client.sendall(HEALTH + REPORT)
        await api.until(lambda: api.server.unsent.byte_count)
        await api.clock.step(fin_after_s)
        finish(client, b"")
        await settle()
        await api.clock.step(2)

        if reads:
            content = await read_all(client)
            assert len(content.partition(b"\r\n\r\n")[2]) == len(large)
        client.close()
        assert await status_after_release(api) == "ready"

    run(test)


@pytest.mark.parametrize("path", ["/v1/nodes?index=99", "/v1/event/stream"])
@pytest.mark.parametrize("waits_first", [False, True])
def test_a_fin_ends_a_blocking_query_or_a_stream_at_once(path, waits_first):
    async def test(api):
        client = api.connect()
        client.sendall(request_bytes("GET", path))
        services = api.services
        if waits_first:
            await api.until(lambda: services.waiting_count or services.stream_count)

        await read_all(finish(client, b""))

        await api.until(lambda: not (services.waiting_count or services.stream_count))

    run(test)


def test_a_half_closed_request_is_answered_after_a_blocking_query_on_the_same_connection():
    async def test(api):
        client = api.connect()
        client.sendall(request_bytes("GET", f"{NODE_PATH}?index=99&wait=1s"))
        await api.until_waiting()
        await api.clock.step(2)
        await read_some(client)

        assert OK in await read_all(finish(client, REPORT))

    run(test)


@pytest.mark.parametrize(("age_s", "status"), [(0.9, "down"), (1.1, "ready")])
@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_fin_cancels_a_pending_request_once_it_is_a_second_old(
    age_s, status, is_frozen
):
    async def test(api):
        client = await hold_report(api, lambda: finish(api.connect(), REPORT))

        if is_frozen:
            api.clock.pause(age_s)
        else:
            await api.clock.step(age_s)
            assert api.server.connection_count == (status == "down")

        assert await status_after_release(api) == status
        assert bool(await read_all(client)) == (status == "down")

    run(test)


def test_a_tcp_reset_drops_a_pending_status_report_at_once():
    async def test(api):
        client = api.connect()
        await hold_report(api, lambda: client.sendall(REPORT))

        reset_at_close(client)
        client.close()
        await api.until(lambda: not api.server.connection_count)

        assert await status_after_release(api) == "ready"

    run(test)


@pytest.mark.sweep
@pytest.mark.parametrize("is_used", [False, True])
@pytest.mark.parametrize("ticks_first", [False, True])
@pytest.mark.parametrize(("frozen_s", "status"), [(0.8, "down"), (1.2, "ready")])
def test_a_server_freeze_counts_towards_the_age_of_a_half_closed_request(
    is_used, ticks_first, frozen_s, status
):
    async def test(api):
        client = await used_connection(api) if is_used else None
        api.clock.pause(frozen_s)
        if ticks_first:
            await api.clock.step(0)

        await read_all(finish(client or api.connect(), REPORT))

        assert await status_after_release(api) == status

    run(test)


@pytest.mark.parametrize(
    ("status", "headers", "counts"),
    [
        ("", OUR_HEADERS, False),
        ("ready", OUR_HEADERS, False),
        ("down", OUR_HEADERS, True),
        ("ready", {}, True),
    ],
)
def test_a_heartbeat_that_its_agent_has_given_up_is_no_sign_of_life(
    status, headers, counts
):
    body = {"SecretID": SECRET, "Status": status}
    beat = request_bytes("PUT", f"{NODE_PATH}/heartbeat", body, headers)

    async def test(api):
        await api.register()
        api.questions.clear()

        await read_all(finish(api.connect(), beat))

        await api.until(lambda: not api.server.connection_count)
        await settle()
        assert bool(api.questions) == counts

    run(test)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (f"{NODE_PATH}/heartbeat", {"SecretID": SECRET}),
        ("/v1/nodes/heartbeat", {"Ready": ["a"]}),
    ],
)
def test_a_heartbeat_is_not_sent_to_the_next_leader_once_it_was_given_up(path, body):
    async def test(api):
        await api.register()
        asked = []

        async def refuse(question):
            asked.append(question)
            raise NoLeaderError("none")

        api.leader_calls.answer_with(refuse)
        client = api.connect()
        client.sendall(request_bytes("PUT", path, body, OUR_HEADERS))
        await api.until(lambda: asked)
        finish(client, b"")
        await settle()

        await api.clock.step(0.5)
        await settle()

        assert len(asked) == 1

    run(test)


AGENT_REPORTS = {
    "services": {"Deregister": ["a"]},
    "allocations": {"Alloc": [{"ID": uuid(1), "ClientStatus": "running"}]},
    "condition/disk": {"Healthy": False},
}


@pytest.mark.parametrize("kind", AGENT_REPORTS)
@pytest.mark.parametrize("has_left", [False, True])
def test_an_agents_report_delayed_by_a_server_freeze_is_written_only_if_the_agent_still_waits(
    kind, has_left
):
    body = {"SecretID": SECRET, **AGENT_REPORTS[kind]}
    report = request_bytes("PUT", f"{NODE_PATH}/{kind}", body, OUR_HEADERS)

    async def test(api):
        await api.register()
        client = await used_connection(api)
        index = api.replica.applied_index()
        api.clock.pause(5)

        if has_left:
            await read_all(finish(client, report))
        else:
            client.sendall(report)
            answer = await read_some(client)
            assert OK in answer, answer
        await settle()

        assert (api.replica.applied_index() == index) == has_left

    run(test)


async def test_a_request_of_nodestates_own_client_is_recognized_by_its_headers():
    heads = asyncio.Queue()

    async def note(reader, writer):
        heads.put_nowait(await reader.readuntil(b"\r\n\r\n"))
        writer.close()

    async with await asyncio.start_server(note, "127.0.0.1", 0) as server:
        address = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with Client(address, retries=ONCE) as client:
            with pytest.raises(UnreachableError):
                await client.nodes.set_condition(uuid(1), "disk", healthy=False)

    _, *lines = heads.get_nowait().decode().strip().splitlines()
    assert is_from_our_client(dict(line.split(": ", 1) for line in lines))


@pytest.mark.parametrize("kind", AGENT_REPORTS)
@pytest.mark.parametrize("ending", ["a reset", "a FIN after an earlier standstill"])
def test_an_agent_report_from_a_third_party_client_is_written_although_the_client_hangs_up(
    kind, ending
):
    """A program that never reads its answers ends with a reset."""
    body = {"SecretID": SECRET, **AGENT_REPORTS[kind]}

    async def test(api):
        await api.register()
        client = await used_connection(api)
        index = api.replica.applied_index()
        if ending == "a reset":
            reset_at_close(client)
        else:
            api.clock.pause(5)
            await api.clock.step(2)

        client.sendall(request_bytes("PUT", f"{NODE_PATH}/{kind}", body))
        client.close()
        await settle()

        assert api.replica.applied_index() > index

    run(test)


@pytest.mark.parametrize("is_external", [False, True])
def test_a_registration_delayed_by_a_server_freeze_outlasts_a_fin_only_if_external(
    is_external,
):
    node = {"Name": "b", "External": True} if is_external else node_body()
    body = {"Node": node}
    registration = request_bytes("PUT", "/v1/nodes", body, OUR_HEADERS)

    async def test(api):
        client = await used_connection(api)
        api.clock.pause(5)

        await read_all(finish(client, registration))
        await settle()

        assert len(api.replica.state().nodes) == (2 if is_external else 1)

    run(test)


@pytest.mark.parametrize("cut", [5, -5], ids=["in the head", "in the body"])
def test_a_half_closed_report_begun_during_a_server_freeze_and_finished_later_is_dropped(
    cut,
):
    async def test(api):
        client = await used_connection(api)
        api.clock.pause(5)
        client.sendall(REPORT[:cut])
        await api.clock.step(0.3)

        await read_all(finish(client, REPORT[cut:]))

        assert await status_after_release(api) == "ready"

    run(test)


def test_a_half_closed_report_is_dropped_if_a_server_freeze_delayed_its_connections_set_up():
    async def test(api):
        client = api.connect()
        api.clock.pause(5)
        await api.until(lambda: api.server.connection_count)
        await settle()

        await read_all(finish(client, REPORT))

        assert await status_after_release(api) == "ready"

    run(test)


def test_time_without_leader_contact_is_not_counted_after_the_absence_tracker_stops():
    async def test(api):
        api.server.absence.stop()
        api.leadership.last_contact_s = None

        await api.clock.step(1)

        assert api.server.absence.total_s(api.clock.monotonic_s()) == 0

    run(test)


def test_a_half_closed_report_that_sat_in_the_backlog_during_a_server_freeze_is_dropped(
    monkeypatch,
):
    monkeypatch.setattr("nodestate.server.api.server.ACCEPTS_PER_ITERATION_MAX", 0)

    async def test(api):
        client = finish(api.connect(), REPORT)
        api.clock.pause(5)
        await api.clock.step(0.3)
        monkeypatch.undo()

        await read_all(client)

        assert await status_after_release(api) == "ready"

    run(test)


@pytest.mark.parametrize("is_used", [False, True])
def test_a_half_closed_request_sent_after_a_server_freeze_is_answered(is_used):
    async def test(api):
        api.clock.pause(5)
        client = await used_connection(api)
        await api.clock.step(0.3)

        assert OK in await read_all(
            finish(client if is_used else api.connect(), REPORT)
        )

    run(test)


@pytest.mark.parametrize("contact_s", [None, 2])
def test_a_server_that_was_cut_off_drops_a_report_that_tcp_delivers_late(contact_s):
    async def test(api):
        client = await used_connection(api)
        api.leadership.last_contact_s = contact_s
        await api.clock.step(2)
        stale_read = request_bytes("GET", "/v1/nodes?stale")
        assert OK in await read_all(finish(api.connect(), stale_read))
        api.leadership.last_contact_s = 0
        await api.clock.step(1)

        await read_all(finish(client, REPORT))

        assert await status_after_release(api) == "ready"

    run(test)


@pytest.mark.skipif(not arrivals.POLLRDHUP, reason="needs POLLRDHUP")
def test_a_half_closed_connection_is_dropped_after_waiting_a_second_for_its_set_up(
    monkeypatch,
):
    monkeypatch.setattr(arrivals, "SET_UP_PER_ITERATION_MAX", 0)
    monkeypatch.setattr(arrivals, "SET_UP_PER_BUSY_ITERATION_MAX", 0)
    monkeypatch.setattr(arrivals, "SWEEPS_APART_S", 0)

    async def test(api):
        finish(api.connect(), HEALTH)
        await api.clock.step(0.6)
        young = finish(api.connect(), HEALTH)
        await api.clock.step(0.6)

        assert api.server.arrivals.count == 1
        monkeypatch.undo()
        assert OK in await read_all(young)

    run(test)


@pytest.mark.sweep
@pytest.mark.parametrize("ending", ["close", "shutdown", "close_notify"])
@pytest.mark.parametrize(("age_s", "status"), [(0.9, "down"), (1.1, "ready")])
@pytest.mark.parametrize("is_frozen", [False, True])
def test_with_tls_a_close_drops_a_pending_status_report_only_once_it_is_a_second_old(
    tmp_path, ending, is_frozen, age_s, status
):
    def send(client):
        client.sendall(REPORT)
        if ending == "close":
            client.close()  # with unread session tickets, this would be a reset
            return
        if ending == "close_notify":
            client.setblocking(False)
            with pytest.raises(ssl.SSLWantReadError):
                client.unwrap()
        client.shutdown(socket.SHUT_WR)

    async def test(api, client):
        if is_frozen:
            api.clock.pause(age_s + 0.1)
            send(client)
        else:
            await hold_report(api, lambda: send(client))
            await api.clock.step(age_s)

        assert await status_after_release(api) == status

    run_with_tls(tmp_path, test)


def test_the_wait_for_a_tls_hello_does_not_count_towards_a_half_closed_requests_age(
    tmp_path,
):
    async def test(api, client):
        await hold_report(api, lambda: finish(client, REPORT))

        assert await status_after_release(api) == "down"

    run_with_tls(tmp_path, test, hello_after_s=2)


def test_with_tls_a_tcp_reset_drops_a_pending_report_at_once(tmp_path):
    async def test(api, client):
        await hold_report(api, lambda: client.sendall(REPORT))

        reset_at_close(client)
        client.close()
        await settle()

        assert await status_after_release(api) == "ready"

    run_with_tls(tmp_path, test)


@pytest.mark.skipif(not hasattr(socket, "TCP_QUICKACK"), reason="needs TCP_QUICKACK")
def test_tcp_quickack_is_set_after_a_tls_handshake_without_session_tickets(tmp_path):
    async def test(api, _client):
        (connection,) = api.server.connections
        accepted = connection.transport.get_extra_info("socket")

        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK)

    run_with_tls(tmp_path, test)
