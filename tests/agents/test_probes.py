"""Tests single runs of a service check, against good and faulty servers in this process."""

import asyncio
import gzip
import socket
import ssl
from contextlib import asynccontextmanager, suppress

import pytest

from nodestate.agents.host.health import probes
from nodestate.agents.host.health.probes import (
    HEADER_BYTES_MAX,
    LINES_MAX,
    OUTPUT_BYTES_MAX,
    REDIRECTS_MAX,
    Probe,
    run_probe,
)
from nodestate.config.settings import split_address
from tests.authorities import make_authority, server_pair, write_pair
from tests.scripted_server import raw_server

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"


@asynccontextmanager
async def serving(answer, *, then=b"", tls=None):
    """Yield a probe and the requests; `then` follows each answer for as long as it is read."""
    requests = []

    async def serve(reader, writer):
        with suppress(OSError, asyncio.IncompleteReadError):
            requests.append((await reader.readuntil(b"\r\n\r\n")).decode())
            if "Content-Length: 4" in requests[-1]:
                requests[-1] += (await reader.readexactly(4)).decode()
            writer.write(answer)
            while then and not writer.is_closing():
                writer.write(then * 1000)
                await writer.drain()
                await asyncio.sleep(0)
            await reader.read()

    async with raw_server(serve, ssl=tls) as address:
        yield Probe(*split_address(address), 30, "http"), requests


@pytest.mark.parametrize(
    ("code", "status", "output"),
    [
        (200, "success", "nomad: http ok"),
        (202, "success", "so\ufffd"),
        (302, "success", "so\ufffd"),
        (400, "failure", "so\ufffd"),
        (503, "failure", "so\ufffd"),
    ],
)
async def test_a_status_below_400_passes(code, status, output):
    answer = b"HTTP/1.1 %d X\r\nContent-Length: 3\r\n\r\nso\xff" % code
    async with serving(answer) as (probe, _):
        assert await run_probe(probe) == (status, output, code)


@pytest.mark.parametrize(
    ("method", "answer"),
    [
        ("HEAD", b"HTTP/1.0 200 OK\r\n\r\nup"),
        ("GET", b"HTTP/1.0 204 No Content\r\n\r\nup"),
        ("GET", b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nup and more"),
        ("GET", b"HTTP/1.1 200 OK\nContent-Length: 2\n\nup and more"),
        ("GET", b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nup\r\n"),
    ],
)
async def test_bytes_that_should_not_follow_the_headers_fail_no_check(method, answer):
    async with serving(answer) as (probe, _):
        assert (await run_probe(probe._replace(method=method))).status == "success"


async def test_a_request_has_the_jobs_headers_and_not_the_agents_proxy_or_credentials(
    monkeypatch, tmp_path
):
    (tmp_path / "netrc").write_text("default login agent password hidden\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    monkeypatch.setenv("NODESTATE_TOKEN", "hidden")
    headers = (("Host", "shop.example"), ("X-A", "1"), ("X-A", "2"))
    async with serving(OK) as (proxy, proxied), serving(OK) as (probe, requests):
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.port}")
        monkeypatch.setenv("no_proxy", "")
        await run_probe(
            probe._replace(method="POST", path="up?a=b", headers=headers, body="ping")
        )

    first, *lines, _, body = requests[0].split("\r\n")
    assert (first, body, proxied) == ("POST /up?a=b HTTP/1.1", "ping", [])
    assert sorted(lines) == [
        "Accept-Encoding: gzip",
        "Connection: close",
        "Content-Length: 4",
        "Host: shop.example",
        "User-Agent: nodestate",
        "X-A: 1",
        "X-A: 2",
    ]


async def test_a_tcp_check_passes_by_connecting_also_to_a_name():
    async with serving(b"") as (probe, _):
        for host in ("127.0.0.1", "localhost"):
            found = await run_probe(probe._replace(scheme="", host=host))
            assert found == ("success", "nomad: tcp ok", 0)


async def test_a_closed_port_fails_with_nomads_error_text():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        probe = Probe(*closed.getsockname(), 30)
        tcp, http = (
            await run_probe(probe),
            await run_probe(probe._replace(scheme="http")),
        )

    refused = f"dial tcp 127.0.0.1:{probe.port}: connect: connection refused"
    assert tcp == ("failure", refused, 0)
    assert http.output == f'nomad: Get "http://127.0.0.1:{probe.port}/": {refused}'


@pytest.mark.parametrize(
    "head",
    [
        pytest.param(b"HTTP/1.1 200 OK\r\nX: " + b"a" * 900_000, id="a long header"),
        pytest.param(b"HTTP/1.1 200 OK" + b"\r\nX: a" * 5000, id="many headers"),
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\ncontent-length: 2",
        b"HTTP/1.1 200 OK\r\nContent-Length:",
        b"HTTP/1.1 200 OK\r\nContent-Length: x\r\nTransfer-Encoding: chunked",
        b"HTTP/1.1 200 OK\r\nX Y : a\0\r\xff\r\n: b\r\n\xc3\xa9: c\r\n folded",
        b"HTTP/1.2  200",
        b"\r\nHTTP/1.1 103 X\r\nContent-Length: x\r\n\r\nHTTP/1.1 200 OK",
    ],
)
async def test_unusual_response_headers_pass_an_http_check_as_in_consul(head):
    async with serving(head + b"\r\n\r\n") as (probe, _):
        assert await run_probe(probe) == ("success", "nomad: http ok", 200)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("answer", "then", "said"),
    [
        (b"HTTP/1.1 200 OK\r\n", b"", "context deadline exceeded"),
        (b"", b"HTTP/1.1 102 Processing\r\n\r\n", f"{LINES_MAX} lines"),
        (b"", b"\r\n", f"{LINES_MAX} lines"),
        (b"HTTP/1.1 200 OK\r\n", b"X-A: b\r\n", f"{LINES_MAX} lines"),
        (b"HTTP/1.1 200 OK\r\n", b"x" * 99, f"{HEADER_BYTES_MAX} bytes"),
        (b"HTTP/1.1 200 OK\r\n", b"X:%0200d\n" % 0, f"{HEADER_BYTES_MAX} bytes"),
        (b"not http at all\r\n\r\n", b"", "malformed"),
        (b"HTTP/1.1 2000 OK\r\n\r\n", b"", "malformed"),
        (b"HTTP/1.1 200 OK\r\nno colon\r\n\r\n", b"", "malformed"),
        (OK.replace(b"OK", b"OK\r\nContent-Length: 1"), b"", "bad Content-Length"),
        (b"HTTP/1.1 302 X\r\nLocation: ftp://127.0.0.1/\r\n\r\n", b"", "no HTTP URL"),
    ],
    ids=lambda one: repr(one[:24]),
)
async def test_a_broken_or_endless_head_fails(answer, then, said):
    async with serving(answer, then=then) as (probe, _):
        found = await run_probe(
            probe._replace(timeout_s=0.05 if "deadline" in said else 30)
        )

    assert (found.status, found.status_code) == ("failure", 0)
    assert said in found.output


CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"
ZIPPED = gzip.compress(b"busy", mtime=0)


@pytest.mark.parametrize(
    ("rest", "output"),
    [
        (CHUNKED + b"2;a\r\nbu\r\n2\r\nsy\r\n0\r\n\r\n", "busy"),
        (CHUNKED + b"2\r\nbu\r\nno size\r\n", "bu"),
        (CHUNKED + b"ffff\r\n" + b"x" * 4000, "x" * OUTPUT_BYTES_MAX),
        (b"Content-Encoding: gzip\r\nContent-Length: 24\r\n\r\n" + ZIPPED, "busy"),
    ],
    ids=range(4),
)
async def test_the_body_is_shown_but_decides_nothing(rest, output):
    async with serving(b"HTTP/1.1 202 X\r\n" + rest) as (probe, _):
        assert await run_probe(probe) == ("success", output, 202)


async def test_a_late_body_is_shown_as_far_as_it_came(monkeypatch):
    loop = asyncio.get_running_loop()
    real_time, read_output = loop.time, probes._Answer.read_output

    def read_when_time_is_up(answer):
        monkeypatch.setattr(loop, "time", lambda: real_time() + probe.timeout_s)
        return read_output(answer)

    monkeypatch.setattr(probes._Answer, "read_output", read_when_time_is_up)
    half = b"HTTP/1.1 202 X\r\nContent-Length: 9\r\n\r\nhalf"
    async with serving(half) as (probe, _):
        assert await run_probe(probe) == ("success", "half", 202)


async def test_a_negative_content_length_does_not_hang_the_probe():
    head = b"HTTP/1.1 500 X\r\nTransfer-Encoding: x\r\nContent-Length: -1\r\n\r\nmore"
    async with serving(head) as (probe, _), asyncio.timeout(5):
        assert await run_probe(probe) == ("failure", "", 500)


async def test_an_ipv6_address_is_dialled_with_its_zone(monkeypatch):
    dialled = []

    async def connect(found, **_):
        dialled.extend(address[:2] for *_, address in found)
        raise ConnectionRefusedError

    monkeypatch.setattr(probes, "start_connection", connect)
    await run_probe(Probe("fe80::1%1", 80, 30))

    assert dialled == [("fe80::1%1", 80)]


@pytest.mark.parametrize(("scheme", "port"), [("http", 80), ("https", 443)])
def test_a_redirect_without_a_port_goes_to_the_usual_one(scheme, port):
    assert probes._origin(f"{scheme}://shop.test/") == (scheme, "shop.test", port)


async def test_a_non_ascii_host_name_is_sent_as_punycode(monkeypatch):
    connect = probes._connect
    monkeypatch.setattr(probes, "_connect", lambda _, port: connect("127.0.0.1", port))
    async with serving(OK) as (probe, requests):
        await run_probe(probe._replace(host="bücher.test"))

    assert "Host: xn--bcher-kva.test:" in requests[0]


@pytest.mark.parametrize(
    ("method", "code"), [("HEAD", 202), ("GET", 204), ("GET", 101)]
)
async def test_an_answer_that_has_no_body_is_not_waited_for(method, code):
    async with serving(b"HTTP/1.1 %d X\r\n\r\nup" % code) as (probe, _):
        assert await run_probe(probe._replace(method=method)) == ("success", "", code)


@pytest.mark.parametrize(
    ("path", "sent"),
    [
        ("/%7Ea%2f[1];b?x=%2F%3a&y=[]|", "/%7Ea%2f[1];b?x=%2F%3a&y=[]|"),
        ("/a b|é?c d#e", "/a%20b%7C%C3%A9?c%20d"),
        ("//a/b/../c", "//a/c"),
        ("/5%/%4z%41?x=5%", "/5%25/%254z%41?x=5%"),
        ("", "/"),
    ],
)
async def test_a_path_keeps_its_escapes(path, sent):
    async with serving(OK) as (probe, requests):
        await run_probe(probe._replace(path=path))
    assert requests[0].split()[1] == sent


@pytest.mark.parametrize(
    ("code", "method", "then"),
    [(302, "PUT", "GET"), (303, "HEAD", "HEAD"), (307, "PUT", "PUT")],
)
async def test_a_redirect_keeps_method_headers_and_body_as_gos_client_does(
    code, method, then
):
    moved = b"HTTP/1.1 %d X\r\nLocation: /%%7E \xc3\xa9\r\n\r\n" % code
    headers = (("Host", "shop.example"), ("Cookie", "a=b"))
    async with serving(moved) as (probe, requests):
        await run_probe(probe._replace(method=method, headers=headers, body="ping"))

    assert requests[1].startswith(
        f"{then} /%7E%20%C3%A9 HTTP/1.1\r\nHost: shop.example\r\nCookie: a=b\r\n"
    )
    assert requests[1].endswith("ping") is (then != "GET")


@pytest.mark.parametrize(("code", "size"), [(200, 14), (500, OUTPUT_BYTES_MAX)])
async def test_an_endless_body_is_not_waited_for(code, size):
    async with serving(b"HTTP/1.1 %d X\r\n\r\n" % code, then=b"x" * 99) as (probe, _):
        found = await run_probe(probe)

    assert (found.status_code, len(found.output)) == (code, size)


async def test_redirects_are_followed_but_not_for_ever():
    moved = b"HTTP/1.1 302 X\r\nContent-Length: 0\r\nLocation: %b\r\n\r\n"
    async with serving(moved % b"/again") as (probe, requests):
        found = await run_probe(probe)
    assert found.output.endswith("stopped after 10 redirects")
    assert (found.status, len(requests)) == ("failure", REDIRECTS_MAX)

    secret = (("Authorization", "Bearer hidden"), ("Host", "hidden.example"))
    async with (
        serving(OK) as (other, requests),
        serving(moved % (b"http://a:b@127.0.0.1:%d/" % other.port)) as (probe, _),
    ):
        assert (await run_probe(probe._replace(headers=secret))).status == "success"
    assert "hidden" not in requests[0]
    assert "Authorization: Basic YTpi" in requests[0]


@pytest.mark.slow
async def test_an_unknown_certificate_fails_unless_the_job_accepts_any(tmp_path):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*write_pair(tmp_path, "task", server_pair(make_authority())))
    async with serving(OK, tls=tls) as (plain, _):
        probe = plain._replace(scheme="https")
        assert "certificate verify failed" in (await run_probe(probe)).output
        assert (await run_probe(probe._replace(is_verified=False))).status == "success"


@pytest.mark.parametrize(
    "fields",
    [
        {"method": "NO GOOD"},
        {"headers": (("X-A", "b\r\nX-B: c"),)},
        {"headers": (("X: A", "b"),)},
    ],
)
async def test_a_request_that_cannot_be_written_fails(fields):
    async with serving(OK) as (probe, requests):
        assert (await run_probe(probe._replace(**fields))).status == "failure"
    assert not requests


@asynccontextmanager
async def answering_late(head):
    """Yield a probe, and a queue with the server's ends of connections that got `head`."""
    connections = asyncio.Queue()

    async def serve(reader, writer):
        request = await reader.readuntil(b"\r\n\r\n")
        if request.startswith(b"GET /moved"):
            writer.write(OK)
            return
        writer.write(head)
        connections.put_nowait((reader, writer))
        await asyncio.Event().wait()

    async with raw_server(serve) as address, asyncio.timeout(10):
        yield Probe(*split_address(address), 30, "http"), connections


async def hangs_up_at_once(reader):
    with suppress(TimeoutError):
        await asyncio.wait_for(reader.read(), 0.02)
    return reader.at_eof()


@pytest.mark.parametrize(
    ("head", "rest"),
    [
        (b"200 X\r\nContent-Length: 2\r\n\r\n", b"up"),
        (b"200 X\r\n" + CHUNKED + b"2\r\nup\r\n", b"1\r\n!\r\n0\r\n\r\n"),
        (b"200 X\r\n" + CHUNKED + b"0\r\n", b"Trailer: 1\r\n\r\n"),
        (b"302 X\r\nLocation: /moved\r\nContent-Length: 2\r\n\r\n", b"go"),
        (b"503 X\r\nContent-Length: 4002\r\n\r\n" + b"x" * 4000, b"no"),
        (b"503 X\r\n" + CHUNKED + b"fa2\r\n" + b"x" * 4000, b"no\r\n0\r\n\r\n"),
    ],
    ids=["sized", "chunked", "trailer", "redirect", "failure", "chunked failure"],
)
async def test_a_probe_returns_at_the_headers_and_hangs_up_only_after_the_body(
    head, rest
):
    async with answering_late(b"HTTP/1.1 " + head) as (probe, connections):
        assert (await run_probe(probe)).status_code in (200, 503)
        reader, writer = await connections.get()
        assert not await hangs_up_at_once(reader)

        writer.write(rest)
        assert await reader.read() == b""


@pytest.mark.parametrize("limit", ["timeout_s", "interval_s"])
async def test_a_probe_whose_body_never_comes_hangs_up_at_its_timeout_or_interval(
    limit,
):
    async with answering_late(b"HTTP/1.1 200 X\r\n\r\n") as (probe, connections):
        assert (await run_probe(probe._replace(**{limit: 0.3}))).status == "success"
        reader, _ = await connections.get()
        assert await reader.read() == b""


async def test_a_probe_hangs_up_early_enough_to_leave_an_idle_gap_before_the_next(
    monkeypatch,
):
    monkeypatch.setattr(probes, "IDLE_S_MIN", 20)
    async with answering_late(b"HTTP/1.1 200 X\r\n\r\n") as (probe, connections):
        assert (await run_probe(probe._replace(interval_s=20))).status == "success"
        reader, _ = await connections.get()
        assert await reader.read() == b""


async def test_an_endless_body_is_given_up_at_the_limit_of_bytes(monkeypatch):
    monkeypatch.setattr(probes, "DROPPED_BYTES_MAX", 10)
    async with answering_late(b"HTTP/1.1 200 X\r\n\r\n") as (probe, connections):
        assert (await run_probe(probe)).status == "success"
        reader, writer = await connections.get()
        writer.write(b"x" * 10)
        assert await reader.read() == b""
