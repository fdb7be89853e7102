"""A server frees a closed connection by reference counts alone; see `GC_THRESHOLDS`.

The server runs in this process, on uvloop. Its clients are bare sockets on a thread, which make
no cycles of their own.
"""

import asyncio
import gc
import json
import socket
from collections import Counter
from contextlib import asynccontextmanager, suppress

import pytest
import uvloop

from nodestate.rpc import yamux
from nodestate.rpc.codec import CALLS, TLS, YAMUX, encode
from nodestate.server.api.overload import gates
from tests.build import NODE_ID, SECRET_ID, node_body
from tests.hang_ups import hang_up_on
from tests.server.in_process import serving, tls_on_all_ports
from tests.waiting import DEADLINE_S, soon

pytestmark = pytest.mark.slow

NODE = f"/v1/node/{NODE_ID}"
UPGRADE = (
    "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
)
PING = bytes([0, yamux.PING, 0, yamux.SYN])
PINGED = {"nodestate.features": "signs_of_life"}
CLOSE_FRAME = b"\x88\x80\0\0\0\0"


def request(line, headers="", body=""):
    return (
        f"{line} HTTP/1.1\r\nHost: localhost\r\nX-Nomad-Token: {SECRET_ID}\r\n"
        f"Content-Length: {len(body)}\r\n{headers}\r\n{body}"
    ).encode()


def rpc_call(stream_id, method, **fields):
    fields |= {"NodeID": NODE_ID, "SecretID": SECRET_ID, "AuthToken": SECRET_ID}
    data = CALLS + encode({"Seq": 1, "ServiceMethod": method}) + encode(fields)
    return yamux.HEADER.pack(0, yamux.DATA, yamux.SYN, stream_id, len(data)) + data


READ = request("GET /v1/nodes")
REGISTER = request(
    "PUT /v1/nodes", body=json.dumps({"Node": node_body(Attributes=PINGED)})
)
CONNECT = request(f"GET {NODE}/connect", UPGRADE)
OK = b" 200 OK"
# The port, what the client sends, and the bytes after which the client hangs up.
VISITS = {
    "write": ("http", REGISTER, OK),
    "read": ("http", READ, OK),
    "no request": ("http", b"", b""),
    "last request": ("http", request("GET /v1/nodes", "Connection: close\r\n"), OK),
    "unknown job": ("http", request("GET /v1/job/none"), b" 404 "),
    "bad body": ("http", request("PUT /v1/jobs", body="{"), b" 400 "),
    "malformed": ("http", b"\0\r\n\r\n", b" 400 "),
    "half a head": ("http", READ + READ[:20], OK),
    "half a body": ("http", READ + REGISTER[:-1], OK),
    "no body": (
        "http",
        request("PUT /v1/nodes", "Expect: 100-continue\r\n", "{}")[:-2],
        b" 100 ",
    ),
    "blocking list": ("http", READ + request("GET /v1/nodes?index=9999"), OK),
    "blocking query": (
        "http",
        READ + request(f"GET {NODE}/allocations?index=9999"),
        OK,
    ),
    "pipeline": ("http", READ + request("GET /v1/nodes?index=9999") + REGISTER, OK),
    "event stream": ("http", request("GET /v1/event/stream"), OK),
    "log stream": ("http", request("GET /v1/agent/monitor"), OK),
    "WebSocket": ("http", CONNECT, PING),
    "early hang-up": ("http", CONNECT, b""),
    "bad frame": ("http", CONNECT + b"\xff" * 20, b"\x88"),
    "timeout": ("http", request("GET /v1/nodes?index=9999&wait=1ms"), OK),
    "closed WebSocket": ("http", CONNECT + CLOSE_FRAME, b"\x88"),
    "RPC": (
        "rpc",
        YAMUX
        + rpc_call(1, "Node.GetClientAllocs", MinQueryIndex=9999)
        + rpc_call(3, "Node.GetNode"),
        b"alpha",
    ),
    "no RPC": ("rpc", b"", b""),
    "bad RPC": ("rpc", YAMUX + b"\xff" * 20, b""),
    "no peer": ("peer", b"", b""),
}


def visit(config, tls, port, sent, awaited, *, resets):
    client = socket.create_connection(getattr(config, port).split(":"), DEADLINE_S)
    if tls:
        client.sendall(TLS if port == "rpc" else b"")
        client = tls.wrap_socket(client, server_hostname="localhost")
    with client:
        client.sendall(sent)
        received = b""
        while awaited not in received:
            piece = client.recv(1 << 16)
            assert piece, received
            received += piece
        hang_up_on(client, is_reset=resets)


@asynccontextmanager
async def server_without_collector(directory, settings):
    async with serving(directory, settings) as config:
        gc.disable()
        try:
            yield config
        finally:
            gc.enable()


def count_protocols():
    return sum(issubclass(type(one), asyncio.Protocol) for one in gc.get_objects())


def collect_garbage():
    """Count the objects in cycles by class, except what msgspec leaves when it meets a type."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    kinds = [type(one) for one in gc.garbage]
    gc.garbage.clear()
    packages = ("nodestate", "aiohttp", "asyncio", "_asyncio", "uvloop", "ssl")
    return Counter(one for one in kinds if one.__module__.startswith(packages))


@pytest.mark.parametrize("has_tls", [False, True])
def test_a_closed_connection_leaves_no_cycles(tmp_path, monkeypatch, has_tls):
    monkeypatch.setattr(gates, "ITERATION_S_MAX", -1)  # each request waits in a queue
    settings, tls = tls_on_all_ports(tmp_path) if has_tls else ({}, None)

    async def visit_in_all_ways():
        async with server_without_collector(tmp_path, settings) as config:
            for way in VISITS.values():
                for resets in (False, True):
                    await asyncio.to_thread(visit, config, tls, *way, resets=resets)
            with suppress(TimeoutError):  # the assertions say more
                await soon(lambda: not count_protocols())
            assert collect_garbage() == {}
            assert count_protocols() == 0

    uvloop.run(visit_in_all_ways())
