"""Tests how new connections wait as bare sockets until a busy server sets them up.

`test_listener.py` tests this with TLS and on uvloop.
"""

import asyncio
import socket
from contextlib import ExitStack

import pytest

from nodestate.config.settings import ServerConfig, split_address
from nodestate.server.api import server
from nodestate.server.api.overload import arrivals
from nodestate.server.api.server import HttpListener
from tests.fakes import settle
from tests.server.api.conftest import NODE_PATH, request_bytes, reset_at_close
from tests.waiting import DEADLINE_S

WRITE = request_bytes("PUT", f"{NODE_PATH}/evaluate")


@pytest.fixture
async def api(make_api, request):
    """An API with a real listener, to which `connect` sends without a turn for the server."""
    api = await make_api(**getattr(request, "param", {}))
    api.listener = HttpListener(api.server, ServerConfig(http="127.0.0.1:0"))
    address = split_address(await api.listener.start())
    with ExitStack() as stack:
        stack.callback(api.listener.close)

        def connect(content=WRITE):
            client = stack.enter_context(socket.create_connection(address))
            client.sendall(content)
            client.setblocking(False)
            return client

        api.connect = connect
        yield api


@pytest.fixture
def set_pace(monkeypatch):
    """Set up no connection, until the test says how many in an iteration."""

    def set_to(count):
        monkeypatch.setattr(arrivals, "SET_UP_PER_ITERATION_MAX", count)
        monkeypatch.setattr(arrivals, "SET_UP_PER_BUSY_ITERATION_MAX", count)

    monkeypatch.setattr(arrivals, "SWEEPS_APART_S", 0)
    set_to(0)
    return set_to


async def answer_of(client):
    return await asyncio.get_running_loop().sock_recv(client, 4096)


async def until_waiting(api, count):
    await api.until(lambda: api.server.arrivals.count == count)


@pytest.mark.skipif(not arrivals.POLLRDHUP, reason="needs POLLRDHUP")
async def test_a_connection_whose_caller_has_left_is_never_set_up(api, set_pace):
    left, stayed = api.connect(), api.connect()
    await until_waiting(api, 2)

    reset_at_close(left)
    left.close()
    await until_waiting(api, 1)
    set_pace(1)

    assert b" 404 " in await answer_of(stayed)
    assert not api.server.arrivals.counts


async def test_without_pollrdhup_a_long_wait_ends_with_a_safe_refusal(
    api, set_pace, monkeypatch
):
    monkeypatch.setattr(arrivals, "POLLRDHUP", 0)
    client = api.connect()
    await until_waiting(api, 1)

    monkeypatch.setattr(arrivals, "BLIND_WAIT_S_MAX", -1)

    answer = await answer_of(client)
    assert (answer[9:12], b"X-Nodestate-Outcome: none" in answer) == (b"503", True)
    assert api.server.arrivals.is_empty


@pytest.mark.parametrize(("wait_s", "first"), [(0, 0), (arrivals.OVERDUE_S + 1, -1)])
async def test_the_newest_connection_is_set_up_first_once_any_has_waited_too_long(
    api, set_pace, monkeypatch, wait_s, first
):
    clients = [api.connect() for _ in range(3)]
    await until_waiting(api, 3)
    await settle()
    await api.clock.step(wait_s)
    peers = []
    begin = api.server.arrivals._begin

    def note_peer(arrival):
        peers.append(arrival.socket.getpeername())
        begin(arrival)

    monkeypatch.setattr(api.server.arrivals, "_begin", note_peer)
    set_pace(1)

    for client in clients:
        assert b" 404 " in await answer_of(client)
    assert peers[0] == clients[first].getsockname()


async def test_a_connection_without_an_address_is_closed(api, monkeypatch):
    accept = socket.socket.accept
    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "accept", lambda one: (accept(one)[0], None))
        assert await answer_of(api.connect(b"")) == b""

    assert b" 404 " in await answer_of(api.connect())


async def test_a_health_check_overtakes_queued_connections_of_its_proxy(api, set_pace):
    for _ in range(60):
        api.connect()
    check = api.connect(request_bytes("GET", "/v1/agent/health"))
    await until_waiting(api, 61)

    set_pace(1)

    assert await answer_of(check)
    assert api.server.arrivals.count > 30


@pytest.mark.slow
@pytest.mark.usefixtures("set_pace")
@pytest.mark.parametrize("path", [f"{NODE_PATH}/heartbeat", "/v1/var/a?lock-renew"])
async def test_a_busy_server_sets_up_heartbeat_connections_without_pacing(api, path):
    api.connect()
    heartbeat = api.connect(request_bytes("PUT", path, {}))
    await api.until(lambda: api.server.arrivals.count)
    await settle()

    assert api.server.arrivals.count == 1
    assert await answer_of(heartbeat)
    await api.server.arrivals.close()


async def test_with_few_descriptors_a_burst_waits_in_the_backlog(
    api, set_pace, monkeypatch
):
    monkeypatch.setattr(server, "most_with_clients", lambda: 4)
    clients = [api.connect() for _ in range(5)]
    await api.until(lambda: api.server.arrivals.count)
    assert api.server.arrivals.count == 2

    set_pace(1)

    for client in clients:
        assert b" 404 " in await answer_of(client)


@pytest.mark.parametrize(
    "api", [{"connections_max": 1}, {"connections_per_address_max": 1}], indirect=True
)
async def test_waiting_connections_count_towards_the_limits(api, set_pace, monkeypatch):
    monkeypatch.setattr(arrivals, "OVER_LIMIT_MAX", 1)
    within, over, far_over = api.connect(), api.connect(), api.connect(b"")

    assert await answer_of(far_over) == b""
    assert api.gauge("nodestate_api_connections") == 1
    set_pace(1)

    assert b" 404 " in await answer_of(within)
    assert b" 429 " in await answer_of(over)


@pytest.mark.parametrize(
    "api", [{"connections_max": 1}, {"connections_per_address_max": 1}], indirect=True
)
async def test_a_new_connection_does_not_displace_one_that_was_waiting(api, set_pace):
    waited = api.connect()
    await until_waiting(api, 1)
    set_pace(1)
    while api.server.arrivals.count:  # noqa: ASYNC110  the very turn matters
        await asyncio.sleep(0)
    set_pace(0)
    near, far = socket.socketpair()

    with far:
        api.server.take(near, "127.0.0.1", {}, 0)
        answer = await answer_of(waited)
        set_pace(1)

    assert b" 404 " in answer


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pace", "limit_s", "status"), [(1, DEADLINE_S, b" 404 "), (0, 0.01, b" 503 ")]
)
async def test_shutdown_answers_connections_in_the_backlog(
    api, set_pace, pace, limit_s, status
):
    clients = [api.connect() for _ in range(20)]
    set_pace(pace)

    api.listener.close()
    await api.server.shutdown(limit_s)

    for client in clients:
        assert status in await answer_of(client)


@pytest.mark.sweep
@pytest.mark.parametrize("iterations", range(1, 8))
async def test_a_shutdown_that_times_out_answers_connections_being_set_up(
    api, set_pace, monkeypatch, iterations
):
    """The server is so slow that the stop's time lasts for only a few iterations."""
    loop = asyncio.get_running_loop()
    now_s = loop.time()

    async def pass_time():
        nonlocal now_s
        while True:
            now_s += 1
            await asyncio.sleep(0)

    clients = [api.connect() for _ in range(20)]
    set_pace(2)
    api.listener.close()
    with monkeypatch.context() as patch:
        patch.setattr(loop, "time", lambda: now_s)
        passing = asyncio.create_task(pass_time())
        await api.server.shutdown(iterations)
        passing.cancel()

    for client in clients:
        assert (await answer_of(client))[9:12] in {b"404", b"503"}


@pytest.mark.parametrize("limit", ["connections_max", "connections_per_address_max"])
async def test_connections_awaiting_set_up_count_towards_is_near_limit(
    api, set_pace, limit
):
    api.server.config = ServerConfig(**{limit: 16})
    set_pace(0)
    for _ in range(14):
        api.connect()
    await api.until(lambda: api.server.arrivals.count == 14)
    assert not api.server.is_near_limit("127.0.0.1")

    api.connect()
    await api.until(lambda: api.server.arrivals.count == 15)

    assert api.server.is_near_limit("127.0.0.1")
    api.server.arrivals.turn_all_away()
