"""The lightest load generator: one loop over bare sockets, with requests that are encoded before.

The generator shares the cores with the servers, so its own cost draws every ratio of two rates
toward 1. The asyncio streams of `load` cost enough to hide a factor of two on cheap writes.
"""

import itertools
import math
import selectors
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from typing import Final, NamedTuple

import msgpack

from cluster.bench.load import (
    ANSWER_S_MAX,
    CHUNKED,
    LAST_CHUNK,
    Load,
    Request,
    content_length,
)
from nodestate.config.settings import split_address
from nodestate.rpc.codec import CALLS, encode

RECEIVE_BYTES_MAX: Final = 1 << 16


class Prepared(NamedTuple):
    """Encoded requests for one server, and the function that reads their answers."""

    address: str
    requests: Sequence[bytes]
    has_succeeded: Callable[[bytes], bool | None]
    """Say whether the received bytes are a success; `None` if the answer is not complete yet."""
    opening: bytes = b""
    """The bytes with which each connection begins."""


def prepare_http(address: str, requests: Iterable[Request]) -> Prepared:
    encoded = [request.to_bytes(address) for request in requests]
    return Prepared(address, encoded, _has_http_succeeded)


def _has_http_succeeded(received: bytes) -> bool | None:
    head, found, body = received.partition(b"\r\n\r\n")
    if not found:
        return None
    if CHUNKED in head.lower():
        is_complete = received.endswith(LAST_CHUNK)
    else:
        is_complete = len(body) >= content_length(head)
    return head.startswith(b"HTTP/1.1 200") if is_complete else None


def prepare_rpc(address: str, method: str, bodies: Iterable[object]) -> Prepared:
    """Prepare calls of Nomad's RPC without yamux: each connection has one call at a time."""
    header = encode({"Seq": 1, "ServiceMethod": method})
    encoded = [header + encode(body) for body in bodies]
    return Prepared(address, encoded, _has_rpc_succeeded, opening=CALLS)


def _has_rpc_succeeded(received: bytes) -> bool | None:
    unpacker = msgpack.Unpacker(raw=True, read_size=len(received))
    unpacker.feed(received)
    try:
        header = unpacker.unpack()
        unpacker.skip()
    except msgpack.OutOfData:
        return None
    return not header[b"Error"]


class _Client:
    """One connection, which sends its next request when it has the answer to the last one."""

    def __init__(self, connection: socket.socket, requests: Iterator[bytes]) -> None:
        self.connection = connection
        self.received = b""
        self.asked_s = 0.0
        self._requests = requests

    def ask(self) -> bool:
        """Send the next request, and say whether there was one."""
        request = next(self._requests, None)
        if request is None:
            return False
        self.received = b""
        self.asked_s = time.monotonic()
        self.connection.sendall(request)
        return True

    def receive(self) -> None:
        data = self.connection.recv(RECEIVE_BYTES_MAX)
        if not data:
            raise ConnectionError("the server closed a connection of the load")
        self.received += data


def send_bare(prepared: Prepared, connections: int, seconds: float = 0.0) -> Load:
    """Send the requests for `seconds` or, if that is 0, each of them once.

    Each of n connections sends every n-th request. Raises `OSError` if a connection breaks, or if
    no answer arrives for `ANSWER_S_MAX`.
    """
    with ExitStack() as stack:
        clients = []
        for number in range(min(connections, len(prepared.requests))):
            connection = stack.enter_context(_connect(prepared.address))
            connection.sendall(prepared.opening)
            share = prepared.requests[number::connections]
            requests = itertools.cycle(share) if seconds else iter(share)
            clients.append(_Client(connection, requests))
        return _run(clients, prepared.has_succeeded, seconds or math.inf)


def _connect(address: str) -> socket.socket:
    connection = socket.create_connection(split_address(address), ANSWER_S_MAX)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    # With a timeout, Python would poll the socket before each send and each receive.
    connection.settimeout(None)
    return connection


def _run(
    clients: Iterable[_Client],
    has_succeeded: Callable[[bytes], bool | None],
    seconds: float,
) -> Load:
    load = Load()
    took_s = []
    began_s = time.monotonic()
    began_cpu_s = time.thread_time()
    with selectors.DefaultSelector() as selector:
        for client in clients:
            selector.register(client.connection, selectors.EVENT_READ, client)
            client.ask()
        while selector.get_map():
            ready = selector.select(ANSWER_S_MAX)
            if not ready:
                raise TimeoutError(f"no answer for {ANSWER_S_MAX:.0f} s")
            for key, _ in ready:
                client = key.data
                client.receive()
                is_success = has_succeeded(client.received)
                if is_success is None:
                    continue
                now_s = time.monotonic()
                took_s.append(now_s - client.asked_s)
                if not is_success:
                    load.refused += 1
                if now_s - began_s > seconds or not client.ask():
                    selector.unregister(client.connection)
    load.generator_cpu_s = time.thread_time() - began_cpu_s
    load.seconds = time.monotonic() - began_s
    load.answers = len(took_s)
    load.set_latencies(took_s)
    return load
