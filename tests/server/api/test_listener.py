"""Tests the HTTP listener on uvloop, as servers run it: TLS, reloads and file descriptors."""

import asyncio
import contextlib
import errno
import functools
import gc
import os
import resource
import select
import socket
import ssl
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest
import uvloop

from nodestate.client_tls import client_context
from nodestate.clock import SystemClock
from nodestate.config.settings import ServerConfig
from nodestate.errors import ConfigError
from nodestate.server.api.connections import ConnectionServer
from nodestate.server.api.overload.absence import Absence
from nodestate.server.api.overload.arrivals import HELLOS_IN_ORDER_MAX
from nodestate.server.api.replies import JSON_TYPE, Body, Reply, send
from nodestate.server.api.server import HttpListener
from nodestate.server.calls import sockets
from nodestate.server.calls.handshakes import HANDSHAKES_PER_ITERATION_MAX
from nodestate.server.calls.sockets import has_room_for_client, most_with_clients
from nodestate.system.portable import allow_open_files
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.fakes import settle
from tests.handshakes import answers_per_iteration, client_hello

LARGE = b"0123456789abcdef" * (512 << 10)  # 8 MiB
PLAIN = ServerConfig(http="127.0.0.1:0")
ENDED_S_MAX = 5.0
ANSWER_S_MAX = 10.0


async def answer(request):
    """Answer as the API does: `/large` in slices, everything else at once."""
    body = LARGE if request.path == "/large" else request.scheme.encode()
    return await send(request, Reply(200, JSON_TYPE, Body(body)), now_s=0)


async def nothing_left():
    """Have nothing to do once the last connection has ended."""


def make_server(*, connections_max=10, **settings):
    return ConnectionServer(
        answer,
        ServerConfig(connections_max=connections_max, **settings),
        absence=Absence(SystemClock(), lambda: False),
        gates=SimpleNamespace(is_overloaded=lambda: False, kind_of_start=bytes),
        judge=lambda error: (Reply(400, b"", Body(b"")), 0),
        on_defect=lambda request, error: None,
        on_stop=lambda: None,
        on_stopped=nothing_left,
    )


@contextlib.asynccontextmanager
async def listening(config, server=None):
    server = server or make_server()
    listener = HttpListener(server, config)
    address = await listener.start()
    try:
        yield listener, address
    finally:
        listener.close()
        await server.shutdown(ENDED_S_MAX)


def on_uvloop(test):
    @functools.wraps(test)
    def run(**arguments):
        uvloop.run(test(**arguments))

    return run


def endpoint(address):
    host, _, port = address.rpartition(":")
    return host, int(port)


def config(directory, authority, **others):
    certificate, key = write_pair(directory, "http", server_pair(authority))
    return ServerConfig(
        http="127.0.0.1:0", http_tls_cert=certificate, http_tls_key=key, **others
    )


def trusting(directory, authority, **others):
    path = write_authority(directory, authority, stem="trusted")
    return client_context(ca_cert=path, **others)


async def fetch(url, context=True):
    connector = aiohttp.TCPConnector(ssl=context, force_close=True)
    async with (
        aiohttp.ClientSession(
            connector=connector, timeout=aiohttp.ClientTimeout(ANSWER_S_MAX)
        ) as session,
        session.get(url) as response,
    ):
        return await response.read()


@on_uvloop
async def test_without_a_certificate_the_listener_serves_plain_http():
    async with listening(PLAIN) as (_, address):
        assert await fetch(f"http://{address}/") == b"http"


@on_uvloop
async def test_with_a_certificate_only_https_is_served(tmp_path):
    ca = make_authority()

    async with listening(config(tmp_path, ca)) as (_, address):
        url = f"https://{address}/"
        assert await fetch(url, trusting(tmp_path, ca)) == b"https"
        with pytest.raises(aiohttp.ClientConnectorCertificateError):
            await fetch(url)
        with pytest.raises(aiohttp.ClientError):
            await fetch(f"http://{address}/")


@pytest.mark.slow
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@on_uvloop
async def test_a_large_answer_arrives_whole_even_at_a_slow_reader(tmp_path, version):
    ca = make_authority()
    context = trusting(tmp_path, ca)
    context.minimum_version = context.maximum_version = version

    async with listening(config(tmp_path, ca)) as (_, address):
        # A small limit: what is not read is not taken from the socket either.
        reader, writer = await asyncio.open_connection(
            *endpoint(address), ssl=context, limit=1 << 14
        )
        for _ in range(2):
            writer.write(b"GET /large HTTP/1.1\r\nHost: x\r\n\r\n")
            head = await reader.readuntil(b"\r\n\r\n")
            assert f"Content-Length: {len(LARGE)}".encode() in head
            body = bytearray()
            while len(body) < len(LARGE):
                body += await reader.read(1 << 16)
                await asyncio.sleep(0)
            assert bytes(body) == LARGE
        writer.close()


@on_uvloop
async def test_a_partial_request_sent_before_the_accept_times_out_with_408():
    server = make_server(http_head_s_max=0.05, http_idle_s_max=60)
    async with listening(PLAIN, server) as (_, address):
        # Nothing is accepted meanwhile: the system takes both.
        client = socket.create_connection(endpoint(address))
        client.sendall(b"GET /v1/nodes HTTP/1.1\r\nHost: ")
        reader, writer = await asyncio.open_connection(sock=client)
        async with asyncio.timeout(ANSWER_S_MAX):
            assert b" 408 " in await reader.read()
        writer.close()


@on_uvloop
async def test_a_partial_tls_handshake_times_out(tmp_path, monkeypatch):
    monkeypatch.setattr("nodestate.server.api.server.TLS_HANDSHAKE_S_MAX", 0.05)

    async with listening(config(tmp_path, make_authority())) as (_, address):
        reader, writer = await asyncio.open_connection(*endpoint(address))
        writer.write(b"\x16\x03\x01\x02\x00\x01")
        async with asyncio.timeout(ANSWER_S_MAX):
            with contextlib.suppress(ConnectionResetError):
                assert await reader.read() == b""
        writer.close()


@on_uvloop
async def test_a_default_timeout_of_sockets_cannot_block_the_loop(
    tmp_path, monkeypatch
):
    timeouts = []

    def note(_, accepted, on_hello):
        timeouts.append(accepted.gettimeout())
        accepted.close()

    monkeypatch.setattr("nodestate.server.api.overload.hellos.Hellos.wait_for", note)

    async with listening(config(tmp_path, make_authority())) as (_, address):
        reader, writer = await asyncio.open_connection(*endpoint(address))
        await reader.read()
        writer.close()

    assert timeouts == [0]


async def connect_many(stack, address, count, first_bytes):
    """Connect clients that send these bytes, and let the server do all that it can about them."""
    clients = []
    for _ in range(count):
        clients.append(stack.enter_context(socket.create_connection(endpoint(address))))
        clients[-1].sendall(first_bytes)
    for _ in range(count):
        await asyncio.sleep(0)
    return clients


@pytest.mark.slow
@pytest.mark.parametrize(
    "early_count", [0, 3, 100], ids=["nothing", "3 bytes", "a part"]
)
@on_uvloop
async def test_a_burst_of_late_tls_hellos_is_answered_a_few_per_loop_iteration(
    tmp_path, early_count
):
    hello = client_hello()
    server = make_server(connections_max=1000)
    async with listening(config(tmp_path, make_authority()), server) as (_, address):
        with contextlib.ExitStack() as stack:
            clients = await connect_many(stack, address, 200, hello[:early_count])
            per_iteration = await answers_per_iteration(clients, hello[early_count:])

    # The test's own turn may come before the server's in one iteration, and after it in the next.
    assert max(per_iteration) <= 2 * HANDSHAKES_PER_ITERATION_MAX


@pytest.mark.slow
@pytest.mark.parametrize(
    "sent_count", [0, 100, None], ids=["nothing", "a part", "a hello"]
)
@on_uvloop
async def test_a_thousand_clients_that_stall_keep_no_other_waiting(
    tmp_path, monkeypatch, sent_count
):
    if allow_open_files() < 4096:
        pytest.skip("needs 4,096 open files")
    monkeypatch.setattr("nodestate.server.api.server.TLS_HANDSHAKE_S_MAX", 3600.0)
    ca = make_authority()
    server = make_server(connections_max=2000)
    async with listening(config(tmp_path, ca), server) as (_, address):
        with contextlib.ExitStack() as stack:
            await connect_many(stack, address, 1000, client_hello()[:sent_count])

            assert (
                await fetch(f"https://{address}/", trusting(tmp_path, ca)) == b"https"
            )


@pytest.mark.parametrize("sent_count", [0, 100], ids=["nothing", "a part"])
@on_uvloop
async def test_clients_that_stall_give_way_when_descriptors_run_low(
    tmp_path, monkeypatch, sent_count
):
    monkeypatch.setattr("nodestate.server.api.server.TLS_HANDSHAKE_S_MAX", 3600.0)
    ca = make_authority()
    async with listening(config(tmp_path, ca)) as (_, address):
        with contextlib.ExitStack() as stack:
            clients = [stack.enter_context(socket.socket()) for _ in range(100)]
            # The server's ends get the lowest free numbers, between those of other tests' files.
            with contextlib.ExitStack() as probes:
                free = [probes.enter_context(socket.socket()) for _ in range(50)]
                most = free[-1].fileno()
            monkeypatch.setattr(sockets, "most_with_clients", lambda: most)
            for client in clients:
                client.connect(endpoint(address))
                client.sendall(client_hello()[:sent_count])
            await settle()

            answer = await fetch(f"https://{address}/", trusting(tmp_path, ca))

            assert answer == b"https"
            assert has_ended(clients[0])
            assert not has_ended(clients[-1])


def has_ended(client):
    readable = select.poll()
    readable.register(client, select.POLLIN)
    return bool(readable.poll(0))


@pytest.mark.slow
@on_uvloop
async def test_a_new_client_overtakes_a_long_queue_of_tls_hellos(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "nodestate.server.api.overload.arrivals.HELLOS_IN_ORDER_MAX", 10
    )
    monkeypatch.setattr("nodestate.server.api.overload.arrivals.SWEEPS_APART_S", 0.0)
    ca = make_authority()
    server = make_server(connections_max=1000)
    async with listening(config(tmp_path, ca), server) as (_, address):
        with contextlib.ExitStack() as stack:
            hello = client_hello()
            for _ in range(300):
                client = stack.enter_context(
                    socket.create_connection(endpoint(address))
                )
                client.sendall(hello)

            assert (
                await fetch(f"https://{address}/", trusting(tmp_path, ca)) == b"https"
            )

            assert server.arrivals.count > 0


@on_uvloop
async def test_a_client_whose_hello_arrives_in_two_pieces_is_served(tmp_path):
    ca = make_authority()

    async def relay(reader, writer):
        while data := await reader.read(1 << 16):
            writer.write(data)
        writer.close()

    async with listening(config(tmp_path, ca)) as (_, address):

        async def split_hello(reader, writer):
            upstream = await asyncio.open_connection(*endpoint(address))
            upstream[1].write(await reader.readexactly(100))
            await settle()
            await asyncio.gather(relay(reader, upstream[1]), relay(upstream[0], writer))
            ended.set()

        ended = asyncio.Event()
        async with await asyncio.start_server(split_hello, "127.0.0.1", 0) as proxy:
            url = f"https://127.0.0.1:{proxy.sockets[0].getsockname()[1]}/"
            async with asyncio.timeout(ANSWER_S_MAX):
                assert await fetch(url, trusting(tmp_path, ca)) == b"https"
                await ended.wait()


@pytest.mark.slow
@on_uvloop
async def test_a_short_queue_of_hellos_keeps_its_order(tmp_path, monkeypatch):
    monkeypatch.setattr("nodestate.server.api.overload.arrivals.SWEEPS_APART_S", 0.0)
    monkeypatch.setattr("nodestate.server.api.overload.arrivals.OVERDUE_S", 3600.0)
    ca = make_authority()
    server = make_server(connections_max=1000)
    async with listening(config(tmp_path, ca), server) as (_, address):
        with contextlib.ExitStack() as stack:
            hello = client_hello()
            for _ in range(HELLOS_IN_ORDER_MAX - 1):
                client = socket.create_connection(endpoint(address))
                stack.enter_context(client).sendall(hello)

            await fetch(f"https://{address}/", trusting(tmp_path, ca))

            assert server.arrivals.count == 0


@on_uvloop
async def test_a_closing_listener_passes_a_client_without_a_tls_hello_on_to_the_server(
    tmp_path,
):
    server = make_server()
    async with listening(config(tmp_path, make_authority()), server) as opened:
        listener, address = opened
        with socket.create_connection(endpoint(address)):
            listener.close()

            assert server.arrivals.count == 1


@pytest.mark.parametrize("sent_count", [0, 3, 100])
@on_uvloop
async def test_a_client_that_leaves_before_its_whole_hello_is_let_go_at_once(
    tmp_path, monkeypatch, sent_count
):
    monkeypatch.setattr("nodestate.server.api.server.TLS_HANDSHAKE_S_MAX", 3600.0)

    async with listening(config(tmp_path, make_authority())) as (_, address):
        reader, writer = await asyncio.open_connection(*endpoint(address))
        writer.write(client_hello()[:sent_count])
        writer.write_eof()
        async with asyncio.timeout(ANSWER_S_MAX):
            with contextlib.suppress(ConnectionResetError):
                assert await reader.read() == b""
        writer.close()


@pytest.mark.parametrize("limit", ["connections_max", "connections_per_address_max"])
@on_uvloop
async def test_a_connection_over_the_limit_gets_429_over_tls_too(tmp_path, limit):
    ca, server = make_authority(), make_server(**{limit: 1})
    context, writers = trusting(tmp_path, ca), []
    async with listening(config(tmp_path, ca), server) as (_, address):
        for expected in (b" 200 ", b" 429 "):
            reader, writer = await asyncio.open_connection(
                *endpoint(address), ssl=context
            )
            writers.append(writer)
            writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            assert expected in await reader.readline()

        assert limit.encode() in await reader.read()
        assert server.connection_count == 1
        for each in writers:
            each.close()


@on_uvloop
async def test_a_burst_of_connections_is_accepted_in_few_loop_iterations():
    server = make_server(connections_max=100)
    async with listening(PLAIN, server) as (_, address):
        with contextlib.ExitStack() as stack:
            for _ in range(100):
                stack.enter_context(socket.create_connection(endpoint(address)))

            for _ in range(20):
                await asyncio.sleep(0)

            assert server.connection_count == 100


@pytest.mark.slow
@on_uvloop
async def test_in_a_mixed_burst_tls_clients_are_served_and_plain_clients_fail(tmp_path):
    ca = make_authority()
    server = make_server(connections_max=100)
    async with listening(config(tmp_path, ca), server) as (_, address):
        secure = [
            fetch(f"https://{address}/", trusting(tmp_path, ca)) for _ in range(5)
        ]
        plain = [fetch(f"http://{address}/") for _ in range(5)]

        answers = await asyncio.gather(*secure, *plain, return_exceptions=True)

    assert answers[:5] == [b"https"] * 5
    assert all(isinstance(one, aiohttp.ClientError) for one in answers[5:])


@on_uvloop
async def test_a_burst_beyond_connections_max_gets_429():
    server = make_server(connections_max=1)
    async with listening(PLAIN, server) as (_, address):
        # Without a turn for the server between them.
        clients = [socket.create_connection(endpoint(address)) for _ in range(3)]
        streams = [await asyncio.open_connection(sock=each) for each in clients]
        for (reader, writer), status in zip(streams, (200, 429, 429), strict=True):
            writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            assert b" %d " % status in await reader.readline()
        for _, writer in streams:
            writer.close()


@on_uvloop
async def test_a_burst_keeps_only_as_many_connections_as_descriptors_allow(monkeypatch):
    gc.collect()  # or a file that is collected meanwhile makes room
    server = make_server(connections_max=100)
    async with listening(PLAIN, server) as (_, address):
        clients = [socket.create_connection(endpoint(address)) for _ in range(20)]
        # The server's ends get the lowest free numbers, between those of other tests' files.
        with contextlib.ExitStack() as stack:
            most = max(stack.enter_context(socket.socket()).fileno() for _ in range(6))
        monkeypatch.setattr(sockets, "most_with_clients", lambda: most)
        streams = [await asyncio.open_connection(sock=each) for each in clients]
        ended = [asyncio.create_task(reader.read()) for reader, _ in streams]
        async with asyncio.timeout(ENDED_S_MAX):
            while sum(each.done() for each in ended) < len(clients) - 5:
                await asyncio.wait(
                    [each for each in ended if not each.done()],
                    return_when=asyncio.FIRST_COMPLETED,
                )
        assert server.connection_count == 5
        for _, writer in streams:
            writer.close()
        await asyncio.gather(*ended, return_exceptions=True)


@pytest.mark.parametrize("has_tls", [False, True])
@on_uvloop
async def test_without_free_descriptors_a_new_client_is_closed_and_others_stay(
    tmp_path, monkeypatch, has_tls
):
    """It does not even begin to shake hands."""
    ca = make_authority()
    settings = config(tmp_path, ca) if has_tls else PLAIN
    context = trusting(tmp_path, ca) if has_tls else None

    async def is_served(reader, writer):
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        head = await reader.readuntil(b"\r\n\r\n")
        await reader.readexactly(len(b"https" if has_tls else b"http"))
        return b" 200 " in head

    async with listening(settings) as (_, address):
        early = await asyncio.open_connection(*endpoint(address), ssl=context)
        assert await is_served(*early)
        monkeypatch.setattr(sockets, "most_with_clients", lambda: 0)

        late = await asyncio.open_connection(*endpoint(address))
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.wait_for(late[0].read(), ENDED_S_MAX) == b""

        assert await is_served(*early)
        for _, writer in (early, late):
            writer.close()


@pytest.mark.slow
@on_uvloop
async def test_verify_client_refuses_a_client_without_a_trusted_certificate(tmp_path):
    ca, other = make_authority(), make_authority()
    settings = config(
        tmp_path,
        ca,
        http_tls_client_ca=write_authority(tmp_path, ca),
        http_tls_verify_client=True,
    )

    def client(authority):
        pair = server_pair(authority, is_server=False, dns_names=("client.global",))
        certificate, key = write_pair(tmp_path, "client", pair)
        return trusting(tmp_path, ca, client_cert=certificate, client_key=key)

    async with listening(settings) as (_, address):
        url = f"https://{address}/"
        assert await fetch(url, client(ca)) == b"https"
        for context in (client(other), trusting(tmp_path, ca)):
            with pytest.raises(aiohttp.ClientError):
                await fetch(url, context)


@pytest.mark.slow
@on_uvloop
async def test_a_reloaded_certificate_serves_new_connections_and_old_ones_stay(
    tmp_path,
):
    old, new = make_authority(), make_authority()

    async with listening(config(tmp_path, old)) as (listener, address):
        url = f"https://{address}/"
        connector = aiohttp.TCPConnector(ssl=trusting(tmp_path, old))
        async with aiohttp.ClientSession(connector=connector) as early:
            async with early.get(url) as response:
                assert await response.read() == b"https"
            with Path(config(tmp_path, new).http_tls_cert).open("ab") as chain:  # noqa: ASYNC230  a few bytes
                chain.write(new.pair.certificate_pem)
            assert listener.authority() == ""

            await listener.reload()

            assert listener.authority().encode() == new.pair.certificate_pem
            asked = [fetch(url, trusting(tmp_path, new)) for _ in range(5)]
            assert await asyncio.gather(*asked) == [b"https"] * 5
            with pytest.raises(aiohttp.ClientConnectorCertificateError):
                await fetch(url, trusting(tmp_path, old))
            async with early.get(url) as response:
                assert await response.read() == b"https"
        await listener.reload()
        assert await fetch(url, trusting(tmp_path, new)) == b"https"


@on_uvloop
async def test_reloading_an_unusable_certificate_keeps_the_old_certificate(tmp_path):
    ca = make_authority()
    settings = config(tmp_path, ca)

    def spoil():
        Path(settings.http_tls_cert).write_bytes(b"nonsense")

    async with listening(settings) as (listener, address):
        spoil()
        with pytest.raises(ConfigError, match="http_tls_cert"):
            await listener.reload()
        url = f"https://{address}/"
        assert await fetch(url, trusting(tmp_path, ca)) == b"https"


@on_uvloop
async def test_a_reload_without_a_descriptor_to_spare_changes_nothing(
    tmp_path, monkeypatch
):
    old, new = make_authority(), make_authority()

    def fail(_):
        raise ConfigError(os.strerror(errno.EMFILE))

    async with listening(config(tmp_path, old)) as (listener, address):
        ended = listener.expires_at_s()
        config(tmp_path, new)
        with monkeypatch.context() as patched:
            patched.setattr("nodestate.server.api.server.http_authority", fail)
            with pytest.raises(ConfigError, match="Too many open files"):
                await listener.reload()
        assert listener.expires_at_s() == ended
        url = f"https://{address}/"
        assert await fetch(url, trusting(tmp_path, old)) == b"https"


@on_uvloop
async def test_a_reloaded_listener_accepts_no_connection_after_it_is_closed():
    async with listening(PLAIN) as (listener, address):
        await listener.reload()
        assert await fetch(f"http://{address}/") == b"http"
        listener.close()
        with pytest.raises(aiohttp.ClientConnectorError):
            await fetch(f"http://{address}/")


@on_uvloop
async def test_a_port_in_use_is_an_error_with_the_address():
    async with listening(PLAIN) as (_, address):
        second = HttpListener(make_server(), ServerConfig(http=address))
        with pytest.raises(ConfigError, match=f"{address}: Address already in use"):
            await second.start()
        second.close()


# How many descriptors clients may take of those that a process has.


@pytest.mark.parametrize(
    ("limit", "most"), [(65_536, 64_256), (4096, 2816), (1024, 512)]
)
def test_part_of_the_open_file_limit_is_reserved_from_clients(monkeypatch, limit, most):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, limit))

    assert most_with_clients() == most


def test_there_is_room_for_a_client_until_the_descriptor_limit_is_reached(monkeypatch):
    lowest_free = os.open("/", os.O_RDONLY)
    os.close(lowest_free)
    monkeypatch.setattr(sockets, "most_with_clients", lambda: lowest_free + 1)
    assert has_room_for_client()

    taken = os.open("/", os.O_RDONLY)

    assert not has_room_for_client()
    os.close(taken)
    assert has_room_for_client()


def test_there_is_no_room_for_a_client_when_open_fails_with_emfile(monkeypatch):
    def fail(path, flags):
        raise OSError(errno.EMFILE, "too many")

    with monkeypatch.context() as patched:
        patched.setattr(os, "open", fail)
        has_room = has_room_for_client()

    assert not has_room
