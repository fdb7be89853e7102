"""Tests HTTP connections: keep-alive, pipelining, limits, and bytes that are not
a valid request.
"""

import asyncio
from contextlib import suppress

import pytest

from nodestate.server.api import connections, middleware, request as api_request
from nodestate.server.api.connections import Connection
from nodestate.server.calls.sockets import counted_address
from tests.build import node_body
from tests.fakes import settle
from tests.server.api.conftest import (
    NODE_PATH,
    read_answer,
    request_bytes,
    reset_at_close,
)
from tests.waiting import DEADLINE_S

PUT = b"PUT %b HTTP/1.1\r\nHost: localhost\r\n%b\r\n"
CLOSED = b'{"Eligibility":"ineligible"}'


async def exchange(api, *parts):
    """Send bytes and return all that comes until the server hangs up."""
    async with api.connected() as (reader, writer):
        for part in parts:
            writer.write(part)
            await writer.drain()
        async with asyncio.timeout(10):
            return await reader.read()


async def test_pipelined_requests_are_answered_in_order(api):
    await api.register()
    paths = ["/v1/nodes", NODE_PATH, "/v1/bogus", "/v1/status/leader"] * 5

    async with api.connected() as (reader, writer):
        writer.write(b"".join(request_bytes("GET", path) for path in paths))
        answers = [await read_answer(reader) for _ in paths]

    assert [answer.status for answer in answers] == [200, 200, 404, 200] * 5


@pytest.mark.slow
async def test_many_pipelined_requests_do_not_block_the_event_loop(api):
    turns = 0

    def take_turn():
        nonlocal turns
        turns += 1
        asyncio.get_running_loop().call_soon(take_turn)

    async with api.connected() as (reader, writer):
        writer.write(request_bytes("GET", "/v1/regions") * 500)
        await read_answer(reader)
        take_turn()
        for _ in range(499):
            await read_answer(reader)

    assert turns >= 400


async def test_an_unread_body_is_not_parsed_as_the_next_request(api):
    await api.register()

    async with api.connected() as (reader, writer):
        evaluate = request_bytes(
            "PUT", f"{NODE_PATH}/evaluate?unknown=1", "GET / HTTP/1.1\r\n\r\n"
        )
        writer.write(evaluate + request_bytes("GET", "/v1/regions"))
        answers = [await read_answer(reader) for _ in range(2)]

    assert [answer.status for answer in answers] == [400, 200]
    assert answers[1].json == ["global"]


async def test_a_stopping_server_answers_requests_on_idle_and_new_connections(
    api, monkeypatch
):
    """Idle or new: a request that meets a closed connection is one of unknown outcome."""
    await api.register()
    async with api.connected() as idle, api.connected() as new:
        idle[1].write(request_bytes("GET", "/v1/regions"))
        assert (await read_answer(idle[0])).headers.get("connection") is None

        loop = asyncio.get_running_loop()
        now_s = loop.time()
        with monkeypatch.context() as patch:
            # The clock stands still, or a busy machine would use up `FAREWELL_S_MAX`.
            patch.setattr(loop, "time", lambda: now_s)
            ending = asyncio.create_task(api.server.shutdown(DEADLINE_S))
            await settle()
            for reader, writer in (idle, new):
                writer.write(request_bytes("PUT", f"{NODE_PATH}/evaluate"))
                answer = await read_answer(reader)
                assert (answer.status, answer.headers["connection"]) == (200, "close")
                assert await reader.read() == b""
        await ending


@pytest.mark.parametrize(
    ("error", "is_logged"),
    [(RuntimeError(), True), (TimeoutError(), True), (ConnectionResetError(), False)],
)
async def test_an_error_while_an_answer_is_written_is_logged_and_ends_the_answer(
    api, monkeypatch, error, is_logged
):
    async def send_a_part(request, reply, *, now_s):
        request.transport.write(b"HTTP/1.1 200")
        raise error

    monkeypatch.setattr(middleware, "send", send_a_part)

    came = await exchange(api, request_bytes("GET", "/v1/var/hush?token=hush"))

    logged = [line for line in api.logs if line["level"] == "error"]
    assert came == b"HTTP/1.1 200"
    assert [line["exc_info"] for line in logged] == [error] * is_logged
    assert "hush" not in str(api.logs)


async def test_idle_connections_do_not_delay_shutdown(api):
    async with api.connected() as idle, api.connected() as new, asyncio.timeout(10):
        idle[1].write(request_bytes("GET", "/v1/regions"))
        await read_answer(idle[0])
        await api.until(lambda: api.server.connection_count == 2)

        await api.server.shutdown(timeout=3600)

        assert await idle[0].read() == await new[0].read() == b""


@pytest.mark.parametrize(
    ("version", "connection", "is_kept", "said"),
    [
        ("1.1", None, True, None),
        ("1.1", "close", False, "close"),
        ("1.0", None, False, "close"),
        ("1.0", "keep-alive", True, "keep-alive"),
    ],
)
async def test_keep_alive_follows_the_http_version_and_connection_header(
    api, version, connection, is_kept, said
):
    headers = {} if connection is None else {"Connection": connection}

    async with api.connected() as (reader, writer):
        writer.write(request_bytes("GET", "/v1/nodes", None, headers, version))
        answer = await read_answer(reader)
        assert (answer.status, answer.body) == (200, b"[]")
        assert answer.headers.get("connection") == said
        if is_kept:
            writer.write(request_bytes("GET", "/v1/nodes"))
            assert (await read_answer(reader)).status == 200
        else:
            assert await reader.read() == b""


async def test_a_chunked_body_is_accepted(api):
    await api.register()
    head = PUT % (
        f"{NODE_PATH}/eligibility".encode(),
        b"Transfer-Encoding: chunked\r\n",
    )
    chunks = b"5\r\n%b\r\n%x\r\n%b\r\n0\r\n\r\n" % (
        CLOSED[:5],
        len(CLOSED) - 5,
        CLOSED[5:],
    )

    async with api.connected() as (reader, writer):
        for part in (head, chunks[:7], chunks[7:]):
            writer.write(part)
            await writer.drain()
        assert (await read_answer(reader)).status == 200

    assert (await api.read())["SchedulingEligibility"] == "ineligible"


async def test_malformed_chunks_are_refused(api):
    await api.register()
    head = PUT % (
        f"{NODE_PATH}/eligibility".encode(),
        b"Transfer-Encoding: chunked\r\n",
    )

    received = await exchange(api, head, b"zz\r\nnope\r\n\r\n")

    assert received.startswith(b"HTTP/1.1 400 ")


async def test_expect_100_continue_gets_a_continue_response(api):
    await api.register()
    lines = b"Expect: 100-continue\r\nContent-Length: %d\r\n" % len(CLOSED)

    async with api.connected() as (reader, writer):
        writer.write(PUT % (f"{NODE_PATH}/eligibility".encode(), lines))
        assert await reader.readline() == b"HTTP/1.1 100 Continue\r\n"
        assert await reader.readline() == b"\r\n"
        writer.write(CLOSED)
        assert (await read_answer(reader)).status == 200


@pytest.mark.parametrize(
    ("path", "status"),
    [
        (f"{NODE_PATH}/evaluate?unknown=1", 400),
        (f"{NODE_PATH}/drain?enable=maybe", 400),
        ("/v1/none", 404),
    ],
)
async def test_an_answer_without_100_continue_closes_the_connection(api, path, status):
    """It may leave the body out: then its next request would be taken for it."""
    await api.register()
    lines = b"Expect: 100-continue\r\nContent-Length: 2\r\n"

    async with api.connected() as (reader, writer):
        writer.write(PUT % (path.encode(), lines))
        answer = await read_answer(reader)

    assert (answer.status, answer.headers.get("connection")) == (status, "close")


async def test_a_body_sent_without_waiting_for_100_continue_keeps_the_connection(api):
    await api.register()
    lines = b"Expect: 100-continue\r\nContent-Length: 2\r\n"

    async with api.connected() as (reader, writer):
        writer.write(PUT % (f"{NODE_PATH}/evaluate".encode(), lines) + b"{}")
        answer = await read_answer(reader)

    assert (answer.status, answer.headers.get("connection")) == (200, None)


@pytest.mark.parametrize("encoding", ["gzip", "deflate", "br"])
async def test_an_encoded_body_is_refused(api, encoding):
    answer = await api.ask(
        "PUT", "/v1/nodes", {"Node": node_body()}, {"Content-Encoding": encoding}
    )

    assert answer.status == 415
    assert answer.headers["connection"] == "close"


async def test_content_encoding_identity_is_accepted(api):
    body = {"Node": node_body()}

    answer = await api.ask("PUT", "/v1/nodes", body, {"Content-Encoding": "identity"})

    assert answer.status == 200


@pytest.mark.parametrize(("extra", "status"), [(0, 200), (1, 413)])
async def test_a_body_over_body_bytes_max_is_413_and_closes_the_connection(
    make_api, extra, status
):
    api = await make_api(body_bytes_max=1024)
    await api.register()
    body = CLOSED.ljust(1024 + extra)

    answer = await api.put(f"{NODE_PATH}/eligibility", body)

    assert answer.status == status
    if status == 413:
        assert "1024 (body_bytes_max)" in answer.text
        assert answer.headers["connection"] == "close"


async def test_a_chunked_body_over_body_bytes_max_is_413(make_api, monkeypatch):
    monkeypatch.setattr(connections, "LINGER_S_MAX", 0.02)
    api = await make_api(body_bytes_max=1024)
    head = PUT % (
        f"{NODE_PATH}/eligibility".encode(),
        b"Transfer-Encoding: chunked\r\n",
    )
    chunk = b"400\r\n" + b" " * 1024 + b"\r\n"

    received = await exchange(api, head, chunk, chunk)

    assert received.startswith(b"HTTP/1.1 413 ")


async def test_an_unfinished_body_times_out_with_408(make_api, monkeypatch):
    monkeypatch.setattr(api_request, "BODY_S_MAX", 0.02)
    monkeypatch.setattr(connections, "LINGER_S_MAX", 0.02)
    api = await make_api()
    head = PUT % (f"{NODE_PATH}/eligibility".encode(), b"Content-Length: 30\r\n")

    received = await exchange(api, head, b"{")

    assert received.startswith(b"HTTP/1.1 408 ")


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"\x00\x01\r\n\r\n", 400),
        (b"GET\r\n\r\n", 400),
        (b"\x16\x03\x01\x02\x00", 400),
        (b"GET / HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\n: x\r\n\r\n", 400),
        (b"GET /" + b"a" * 2000 + b" HTTP/1.1\r\n\r\n", 431),
        (b"GET / HTTP/1.1\r\nA: " + b"a" * 2000 + b"\r\n\r\n", 431),
    ],
)
async def test_a_malformed_request_gets_an_error_and_a_closed_connection(
    make_api, sent, status
):
    api = await make_api(header_bytes_max=1024)

    received = await exchange(api, sent)

    assert received.startswith(b"HTTP/1.1 %d " % status)
    assert b"Connection: close\r\n" in received
    assert b"aaaa" not in received
    assert [line for line in api.logs if line["level"] == "error"] == []


@pytest.mark.parametrize(
    "sent",
    [
        request_bytes("GET", "/v1/nodes", None, {"Connection": "close"}),
        request_bytes("GET", "/<script>", None, {"Connection": "close"}),
        request_bytes("GET", "/v1/nodes?wait=<", None, {"Connection": "close"}),
        b"GET /<b>\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: ",
    ],
    ids=["list", "no path", "bad request", "no request", "half a request"],
)
async def test_every_answer_has_the_nosniff_header_exactly_once(make_api, sent):
    """Once, also where operators had set it themselves."""
    headers = {"x-content-type-options": "nosniff", "foo": "bar"}
    api = await make_api(http_head_s_max=0.05, http_response_headers=headers)

    received = await exchange(api, sent)

    assert received.lower().count(b"x-content-type-options: nosniff\r\n") == 1


async def test_a_connection_over_connections_max_gets_429(make_api):
    api = await make_api(connections_max=2)
    async with api.connected() as (reader, writer):
        writer.write(request_bytes("GET", "/v1/nodes"))
        await read_answer(reader)
        async with api.connected():
            await api.until(lambda: api.gauge("nodestate_api_connections") == 2)

            refused = await api.get("/v1/nodes")

            assert (refused.status, refused.headers["retry-after"]) == (429, "1")
            assert "connections_max" in refused.text
        await api.until(lambda: api.gauge("nodestate_api_connections") == 1)

        assert (await api.get("/v1/nodes")).status == 200


async def test_a_silent_connection_over_the_limit_is_closed(make_api, monkeypatch):
    monkeypatch.setattr(connections, "REFUSAL_S_MAX", 0.02)
    api = await make_api(connections_max=1)
    async with api.connected():
        await api.until(lambda: api.gauge("nodestate_api_connections") == 1)
        async with api.connected() as (reader, _):
            with suppress(ConnectionResetError):
                assert await reader.read() == b""


async def test_a_write_whose_client_goes_away_is_still_done(api):
    await api.register()
    api.proposer.gate.clear()
    async with api.connected() as (_, writer):
        writer.write(request_bytes("PUT", f"{NODE_PATH}/eligibility", CLOSED))
        await api.until(lambda: len(api.proposer.gate._waiters) == 1)
        reset_at_close(writer.get_extra_info("socket"))
    await api.until(lambda: api.gauge("nodestate_api_connections") == 0)

    api.proposer.gate.set()

    await api.until(lambda: len(api.proposer.commands) == 2)
    assert (await api.read())["SchedulingEligibility"] == "ineligible"


async def test_a_request_may_arrive_byte_by_byte(api):
    request = request_bytes("GET", "/v1/nodes")

    async with api.connected() as (reader, writer):
        for _ in range(2):
            for byte in request:
                writer.write(bytes([byte]))
                await settle()
            assert (await read_answer(reader)).status == 200


async def test_trickling_headers_time_out_with_408(make_api, skip):
    api = await make_api(http_head_s_max=20)

    async with api.connected() as (reader, writer):
        writer.write(request_bytes("GET", "/v1/nodes"))
        assert (await read_answer(reader)).status == 200
        writer.write(b"GET /v1/nodes HTTP/1.1\r\n")
        await api.until(lambda: timers_of(api) == 1)
        await skip(10)
        writer.write(b"X-A: b\r\n")
        await skip(11)
        assert timers_of(api) == 0
        received = await reader.read()

    assert received.startswith(b"HTTP/1.1 408 ")
    assert b"http_head_s_max" in received
    assert timers_of(api) == 0


GET = request_bytes("GET", "/v1/nodes")


@pytest.mark.parametrize(
    "before", [b"", GET, GET * 40], ids=["first", "second", "last"]
)
async def test_a_partial_request_head_times_out_after_http_head_s_max(make_api, before):
    """Also one that comes at once, with the connection or with the request before it."""
    api = await make_api(http_head_s_max=0.05, http_idle_s_max=60)

    received = await exchange(api, before + GET[:20])

    assert received.count(b"HTTP/1.1 200 ") == before.count(b"GET")
    assert b"HTTP/1.1 408 " in received
    assert b"http_head_s_max" in received


@pytest.mark.parametrize("turns", range(6))
async def test_a_partial_pipelined_head_starts_its_timer_whenever_it_arrives(
    api, turns
):
    async with api.connected() as (reader, writer):
        writer.write(GET)
        await read_answer(reader)
        await settle()
        writer.write(GET)
        for _ in range(turns):
            await asyncio.sleep(0)
        writer.write(GET[:20])
        await read_answer(reader)

        await api.until(lambda: timers_of(api) == 1)


async def test_the_rest_of_a_body_does_not_count_towards_head_bytes_max(make_api):
    api = await make_api(head_bytes_max=1024)
    whole = request_bytes("PUT", "/v1/nodes", b" " * 2048)

    async with api.connected() as (reader, writer):
        writer.write(whole[:-2000])
        await api.until(lambda: api.server.requests_count == 1)
        writer.write(whole[-2000:])

        assert (await read_answer(reader)).status == 400


@pytest.mark.parametrize("size", [100, 600_000], ids=["small", "pauses reading"])
async def test_reading_a_body_starts_no_time_limit_for_a_head(api, size):
    """That limit would end an idle connection with a 408 that answers no request."""
    async with api.connected() as (reader, writer):
        writer.write(request_bytes("PUT", "/v1/nodes", b" " * size))
        await read_answer(reader)

        assert timers_of(api) == 0


async def test_a_partial_head_times_out_only_after_the_previous_answer(make_api, skip):
    api = await make_api(http_head_s_max=20)
    await api.register()
    api.proposer.gate.clear()

    async with api.connected() as (reader, writer):
        writer.write(request_bytes("PUT", f"{NODE_PATH}/eligibility", CLOSED))
        await api.until(lambda: len(api.proposer.gate._waiters) == 1)
        writer.write(GET[:20])
        await api.until(lambda: timers_of(api) == 1)
        await skip(21)
        api.proposer.gate.set()
        assert (await read_answer(reader)).status == 200
        await skip(21)
        assert (await read_answer(reader)).status == 408


async def test_the_header_timeout_does_not_run_between_requests(make_api, skip):
    api = await make_api(http_head_s_max=20)
    request = request_bytes("GET", "/v1/nodes")

    async with api.connected() as (reader, writer):
        writer.write(request[:20])
        await api.until(lambda: timers_of(api) == 1)
        writer.write(request[20:])
        assert (await read_answer(reader)).status == 200
        assert timers_of(api) == 0
        await skip(21)
        writer.write(request)
        assert (await read_answer(reader)).status == 200


@pytest.mark.parametrize("cut", [-1, -2, -4])
async def test_the_limits_of_a_head_count_anew_for_each_request(make_api, cut):
    api = await make_api(head_bytes_max=4096)
    request = request_bytes("GET", "/v1/jobs?prefix=" + "x" * 1500)

    async with api.connected() as (reader, writer):
        for _ in range(4):
            writer.write(request[:cut])
            await api.until(lambda: timers_of(api) == 1)
            writer.write(request[cut:])
            assert (await read_answer(reader)).status == 200
            assert timers_of(api) == 0


def timers_of(api):
    """Return how many connections wait for the rest of headers."""
    return sum(
        isinstance(one, Connection) and one._head_timer is not None
        for one in api.server.connections
    )


@pytest.mark.parametrize("is_first", [True, False])
async def test_a_connection_without_requests_is_ended(make_api, skip, is_first):
    api = await make_api(http_idle_s_max=20)

    async with api.connected() as (reader, writer), asyncio.timeout(30):
        await api.until(lambda: api.server.connection_count == 1)
        if not is_first:
            writer.write(request_bytes("GET", "/v1/nodes"))
            assert (await read_answer(reader)).status == 200
        await skip(22)
        assert await reader.read() == b""


async def test_headers_that_together_exceed_head_bytes_max_are_431(make_api):
    api = await make_api(head_bytes_max=4096)
    line = b"X-%d: " + b"a" * 1000 + b"\r\n"

    async with api.connected() as (reader, writer):
        writer.write(b"GET /v1/nodes HTTP/1.1\r\n")
        for number in range(5):
            writer.write(line % number)
            await settle()
        received = await reader.read()

    assert received.startswith(b"HTTP/1.1 431 ")
    assert b"head_bytes_max" in received


@pytest.mark.parametrize(("count", "status"), [(127, 200), (128, 431), (5000, 431)])
async def test_more_than_128_headers_are_refused(api, count, status):
    lines = b"".join(b"X-%d: a\r\n" % number for number in range(count))

    async with api.connected() as (reader, writer):
        writer.write(b"GET /v1/nodes HTTP/1.1\r\nHost: localhost\r\n" + lines + b"\r\n")
        answer = await read_answer(reader)
        assert answer.status == status
        assert status == 200 or answer.text == "more than 128 headers"


@pytest.mark.slow
async def test_hundreds_of_pipelined_requests_are_answered_with_a_bounded_queue(api):
    count = 500

    async with api.connected() as (reader, writer):
        writer.write(request_bytes("GET", "/v1/regions") * count)
        (connection,) = api.server.connections
        longest = 0
        for _ in range(count):
            assert (await read_answer(reader)).status == 200
            longest = max(longest, len(connection._messages))

    assert 0 < longest <= 32


async def test_a_connection_over_the_per_address_limit_gets_429(make_api):
    api = await make_api(
        connections_per_address_max=1, http_response_headers={"foo": "bar"}
    )
    async with api.connected() as (reader, writer):
        writer.write(request_bytes("GET", "/v1/nodes"))
        assert (await read_answer(reader)).status == 200

        refused = await api.get("/v1/nodes")

        assert (refused.status, refused.headers["retry-after"]) == (429, "1")
        assert "connections_per_address_max" in refused.text
        assert refused.headers["foo"] == "bar"
        assert api.gauge("nodestate_api_connections") == 1
    await api.until(lambda: api.gauge("nodestate_api_connections") == 0)

    assert (await api.get("/v1/nodes")).status == 200


@pytest.mark.parametrize(
    ("host", "address"),
    [
        ("10.0.0.1", "10.0.0.1"),
        ("::1", "0000:0000:0000:0000"),
        ("2001:db8:1:2:3::4", "2001:0db8:0001:0002"),
        ("fe80::1%eth0", "fe80:0000:0000:0000"),
        ("::ffff:10.0.0.1", "10.0.0.1"),
        ("", ""),
    ],
)
def test_a_host_is_counted_by_its_address_or_its_ipv6_network(host, address):
    assert counted_address(host) == address


SMUGGLED = b"GET /v1/regions HTTP/1.1\r\nHost: localhost\r\n\r\n"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("lines", "body"),
    [
        (b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n", b"0\r\n\r\n"),
        (b"Transfer-Encoding: chunked\r\nContent-Length: 5\r\n", b"0\r\n\r\n"),
        (b"Content-Length: 0\r\nContent-Length: 5\r\n", b"abcde"),
        (b"Content-Length: 0, 5\r\n", b"abcde"),
        (b"Content-Length: +0\r\n", b""),
        (b"Content-Length: -1\r\n", b""),
        (b"Content-Length: 99999999999999999999999\r\n", b""),
        (b"Transfer-Encoding: xchunked\r\n", b"0\r\n\r\n"),
        (b"Transfer-Encoding: chunked, identity\r\n", b"0\r\n\r\n"),
        (b"Transfer-Encoding : chunked\r\n", b"0\r\n\r\n"),
        (b"Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n", b"0\r\n\r\n"),
        (b"X: a\r\n Transfer-Encoding: chunked\r\n", b""),
        (b"X: a\rb\r\n", b""),
        (b"X: a\x00b\r\n", b""),
        (b"Host: other\r\n", b""),
        (b"Transfer-Encoding: chunked\r\n", b"fffffffffffffffff\r\n"),
        (b"Transfer-Encoding: chunked\r\n", b"-1\r\n"),
        (b"Transfer-Encoding: chunked\r\n", b"0x1\r\na\r\n0\r\n\r\n"),
        (b"Transfer-Encoding: chunked\r\n", b"1\na\n0\n\n"),
        (b"Transfer-Encoding: chunked\r\n", b"1\r\naX0\r\n\r\n"),
    ],
)
async def test_ambiguous_framing_is_refused_so_that_no_request_is_smuggled(
    api, lines, body
):
    """What two programs may read in two ways is refused, and ends the connection."""
    head = PUT % (f"{NODE_PATH}/eligibility".encode(), lines)

    received = await exchange(api, head + body + SMUGGLED)

    assert received.startswith(b"HTTP/1.1 400 ")
    assert received.count(b"HTTP/1.1 ") == 1
    assert api.proposer.commands == []


async def test_an_h2c_upgrade_offer_is_ignored_and_the_connection_stays_usable(api):
    """Some clients offer HTTP/2 in the first request of every connection."""
    headers = {
        "Connection": "Upgrade, HTTP2-Settings",
        "Upgrade": "h2c",
        "HTTP2-Settings": "AAMAAABkAARAAAAAAAIAAAAA",
    }

    async with api.connected() as (reader, writer):
        for _ in range(2):
            writer.write(request_bytes("GET", "/v1/regions", None, headers))
            assert (await read_answer(reader)).status == 200
