"""Tests the fault proxy in front of a server that is not nodestate."""

import asyncio
import socket
from contextlib import suppress
from datetime import timedelta

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from nodestate.local.processes import take_free_ports
from nodestate.testing import FaultProxy
from nodestate.testing.proxy import Proxy

LIKE_A_REQUEST = b"\r\n\r\nPOST /hit HTTP/1.1\r\n\r\n" * 5000


@pytest.fixture
async def proxy():
    async def echo(request):
        if "Expect" in request.headers:
            request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        return web.Response(body=await request.read())

    async with RawTestServer(echo) as server:
        with FaultProxy(f"127.0.0.1:{server.port}") as proxy:
            yield proxy


@pytest.fixture
async def session(proxy):
    async with aiohttp.ClientSession(proxy.url) as session:
        yield session


@pytest.mark.parametrize("framing", [{}, {"chunked": True}, {"expect100": True}])
async def test_bodies_pass_whole_and_are_not_taken_for_requests(
    proxy, session, framing
):
    with proxy.slow(timedelta(milliseconds=1), path="/hit") as fault:
        for path in ("/pass", "/hit", "/pass", "/hit"):
            async with session.post(path, data=LIKE_A_REQUEST, **framing) as answer:
                assert await answer.read() == LIKE_A_REQUEST

    assert fault.hits == ["POST /hit"] * 2


async def test_method_path_skip_and_times_select_the_requests_that_a_fault_hits(
    proxy, session
):
    asked = ["GET /a/1", "PUT /b", "PUT /a/1", "PUT /a/2?x=y", "PUT /a/3", "PUT /a/4"]
    which = {"method": "put", "path": "/a/?", "skip": 1, "times": 2}
    answers = []

    with proxy.answer_with(429, headers={"Retry-After": "7"}, **which):
        for request in asked:
            async with session.request(*request.split()) as answer:
                answers.append((answer.status, answer.headers.get("Retry-After")))

    assert answers == [(200, None)] * 3 + [(429, "7")] * 2 + [(200, None)]


async def test_a_fault_that_hits_nothing_fails_and_lists_the_requests_seen(
    proxy, session
):
    with (
        pytest.raises(AssertionError, match=r"hit no request.*PUT /a$"),
        proxy.lose_answers(method="POST"),
    ):
        await session.put("/a?token=secret")
    with proxy.lose_answers(required=False):
        pass


async def test_a_malformed_request_is_passed_on_for_the_server_to_refuse(proxy):
    reader, writer = await asyncio.open_connection("127.0.0.1", proxy.url.split(":")[2])
    writer.write(b"hello\r\n\r\n")

    assert b" 400 " in await reader.readline()
    writer.close()


@pytest.mark.parametrize(
    ("fault", "text"),
    [
        (lambda p: p.lose_answers(time=1), "no option 'time'"),
        (lambda p: p.lose_answers(times=0), "times=0"),
        (lambda p: p.lose_answers(method=["PUT"]), "must be a string"),
        (lambda p: p.slow(float("nan")), "above 0"),
        (lambda p: p.answer_with(99), "from 200 to 599"),
        (lambda p: p.answer_with(503, headers={"a": "b\r\n"}), "line end"),
        (lambda p: FaultProxy(p.url.replace("http", "https")), "without TLS"),
    ],
)
async def test_the_proxy_refuses_bad_fault_arguments_and_an_https_address(
    proxy, fault, text
):
    with pytest.raises((TypeError, ValueError), match=text), fault(proxy):
        pass

    assert proxy.request_faults == []


@pytest.mark.parametrize("turns", range(6))
@pytest.mark.parametrize("is_refusing", [False, True])
async def test_a_connection_that_is_being_accepted_is_not_leaked(turns, is_refusing):
    """A leak is a `ResourceWarning`, which fails whichever test runs then."""
    front, back = take_free_ports(2)
    proxy = Proxy(f"127.0.0.1:{front}", f"127.0.0.1:{back}", None)
    await proxy.listen()

    with socket.create_connection(("127.0.0.1", front), 10) as client:
        for _ in range(turns):
            await asyncio.sleep(0)
        if is_refusing:
            await proxy.refuse_until_back()
        await proxy.close()

        await asyncio.to_thread(assert_ended, client)


def test_a_proxy_that_stops_while_clients_connect_leaks_nothing():
    (back,) = take_free_ports(1)
    for _ in range(30):
        with FaultProxy(f"127.0.0.1:{back}") as proxy:
            port = proxy.url.split(":")[2]
            client = socket.create_connection(("127.0.0.1", port), 10)
        with client:
            assert_ended(client)


def assert_ended(client):
    with suppress(ConnectionResetError):
        assert client.recv(1) == b""


@pytest.mark.parametrize("size", [2, 1000, 1 << 20])
async def test_half_answer_ends_the_connection_in_the_body_of_the_chosen_answer(
    proxy, session, size
):
    body = b"x" * size
    with proxy.half_answer(skip=1, times=1) as fault:
        async with session.put("/passed", data=body) as answer:
            assert await answer.read() == body
        async with session.put("/torn", data=body) as answer:
            assert answer.status == 200
            with pytest.raises(aiohttp.ClientPayloadError):
                await answer.read()

    assert fault.hits == ["PUT /torn"]


async def test_half_answer_tears_the_next_event_of_an_open_stream_but_no_heartbeat():
    lines = asyncio.Queue()

    async def stream(request):
        answer = web.StreamResponse()
        await answer.prepare(request)
        while True:
            await answer.write(await lines.get())

    async with RawTestServer(stream) as server:
        with FaultProxy(f"127.0.0.1:{server.port}") as proxy:
            port = int(proxy.url.rpartition(":")[2])
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET /v1/event/stream HTTP/1.1\r\nHost: x\r\n\r\n")
            await reader.readuntil(b"\r\n\r\n")
            with proxy.half_answer():
                lines.put_nowait(b"{}\n")
                await reader.readuntil(b"{}\n\r\n")
                lines.put_nowait(b'{"Index":7,"Events":[]}\n')
                rest = await reader.read()
            writer.close()

    assert rest == b'18\r\n{"Index":7,'


@pytest.mark.parametrize(
    ("request_line", "status"),
    [
        ("PUT /v1/jobs?stale", 503),
        ("GET /v1/nodes", 503),
        ("GET /v1/nodes?stale=false", 503),
        ("GET /v1/status/leader", 503),
        ("GET /v1/agent/health", 503),
        ("GET /v1/nodes?stale", 200),
        ("GET /v1/nodes?consistent=false", 200),
        ("GET /v1/status/peers", 200),
        ("GET /v1/agent/self", 200),
    ],
)
async def test_no_leader_refuses_only_what_needs_a_leader(
    proxy, session, request_line, status
):
    with proxy.no_leader(required=False):
        async with session.request(*request_line.split()) as answer:
            assert answer.status == status
