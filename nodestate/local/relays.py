"""The relays through which a storm's command reaches the servers, so that the storm sees its requests.

A relay passes bytes on unchanged, and reads only the heads of answers. Under TLS it can read
nothing, and so takes a whole connection for one request that is never answered.
"""

import asyncio
import re
import socket
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from nodestate.config.settings import split_address
from nodestate.local.probe import POLL_S
from nodestate.local.processes import ServerFiles, release_ports, take_free_ports
from nodestate.wire.nodes import PROBE_HEADER

HOST: Final = "127.0.0.1"
PIECE_BYTES: Final = 64 << 10
BACKLOG_MAX: Final = 1024
_HEAD: Final = re.compile(rb"(?s)HTTP/1\.[01] (?!100)(\d{3}).*?\r\n\r\n")
_WHOLE: Final = re.compile(rb"(?im)\AHTTP/1\.[01] [23]04|^content-length:")
"""Matches the head of an answer that is no stream."""
_LAST_CHUNK: Final = b"\r\n0\r\n\r\n"


def _now_s() -> float:
    return asyncio.get_running_loop().time()


@dataclass(eq=False)
class Request:
    """A request of the command. It is open until it is answered, or its stream or connection ends.

    `events` has what became of it, each with its time, in words that follow "the command".
    """

    server: str
    sent_s: float = field(default_factory=_now_s)
    events: list[tuple[float, str]] = field(default_factory=list)
    is_held: bool = True
    is_open: bool = True
    is_answered: bool = False
    _tail: bytes | None = None
    """The last bytes of the answer; `None` before its head."""

    def note_answer(self, piece: bytes) -> None:
        if self._tail is None:
            if not (head := _HEAD.match(piece)):
                return
            self._tail = b""
            self.events.append((_now_s(), f"got {head[1].decode()}"))
            if _WHOLE.search(head[0]):
                self.is_open, self.is_answered = False, True
        self._tail = (self._tail + piece)[-len(_LAST_CHUNK) :]
        if self.is_open and self._tail == _LAST_CHUNK:
            self.is_answered = True
            self.end("saw its stream end")

    def end(self, how: str) -> None:
        if self.is_open:
            self.is_open = False
            self.events.append((_now_s(), how))


class Relays:
    """One relay for each server, at `urls`; `relaying` opens them."""

    def __init__(self, servers: Sequence[ServerFiles], ports: Sequence[int]) -> None:
        self.urls = [
            f"{files.scheme}://{HOST}:{port}"
            for files, port in zip(servers, ports, strict=True)
        ]
        self.passing = asyncio.Event()
        """While this is clear, new requests wait in the relays."""
        self.passing.set()
        self.firsts: dict[str, Request] = {}
        """The first request to each server since the caller has cleared this."""
        self._latest: dict[socket.socket, Request] = {}
        """The latest request on each of the command's connections."""
        self._backs = {files.name: split_address(files.http) for files in servers}
        self._ports = dict(zip(self._backs, ports, strict=True))
        self._listeners: dict[str, socket.socket] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def open_requests(self) -> list[Request]:
        """Return the requests on which the command waits, the oldest first."""
        waiting = (one for one in self._latest.values() if one.is_open)
        return sorted(waiting, key=lambda one: one.sent_s)

    def listen(self, name: str) -> None:
        address = HOST, self._ports[name]
        listener = socket.create_server(address, backlog=BACKLOG_MAX)
        listener.setblocking(False)
        self._listeners[name] = listener
        asyncio.get_running_loop().add_reader(listener, self._accept, name)

    def refuse_until_back(self, name: str) -> None:
        """Refuse connections as a server that is down does: a client knows then that it may retry."""
        if name in self._listeners:
            self._stop_listening(name)
            self._own(self._listen_once_back(name))

    async def close(self) -> None:
        for name in [*self._listeners]:
            self._stop_listening(name)
        await asyncio.sleep(0)  # a task that has not begun would not close its socket
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _stop_listening(self, name: str) -> None:
        with self._listeners.pop(name) as listener:
            asyncio.get_running_loop().remove_reader(listener)

    def _own(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _listen_once_back(self, name: str) -> None:
        while name not in self._listeners:
            await asyncio.sleep(POLL_S)
            with suppress(OSError), await self._connect(name):
                self.listen(name)

    async def _connect(self, name: str) -> socket.socket:
        host, port = self._backs[name]
        server = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        try:
            await asyncio.get_running_loop().sock_connect(_tuned(server), (host, port))
        except BaseException:
            server.close()
            raise
        return server

    def _accept(self, name: str) -> None:
        with suppress(OSError):  # the client may have gone already
            client, _ = self._listeners[name].accept()
            self._own(self._serve(name, client))

    async def _serve(self, name: str, client: socket.socket) -> None:
        try:
            with client, suppress(OSError):
                # Connect only after the first request has been let through: its server may be
                # killed meanwhile.
                if first := await self._receive(name, _tuned(client)):
                    try:
                        server = await self._connect(name)
                    except ConnectionRefusedError:
                        self.refuse_until_back(name)
                        return
                    with server:
                        await self._relay(name, client, server, first)
        finally:
            if request := self._latest.pop(client, None):
                request.end("lost its connection")

    async def _receive(self, name: str, client: socket.socket) -> bytes:
        """Return the client's next bytes, or none at its end; a new request waits for `passing`."""
        piece = b""
        with suppress(OSError):
            piece = await asyncio.get_running_loop().sock_recv(client, PIECE_BYTES)
        latest = self._latest.get(client)
        if latest and latest.is_open:
            if not piece:
                latest.end("closed its connection")
        # Our client's health checks also go to the servers that it does not use.
        elif piece and PROBE_HEADER.encode() not in piece:
            self._latest[client] = request = Request(name)
            self.firsts.setdefault(name, request)
            await self.passing.wait()
            request.is_held = False
        return piece

    async def _relay(
        self, name: str, client: socket.socket, server: socket.socket, first: bytes
    ) -> None:
        loop = asyncio.get_running_loop()

        async def pass_requests(piece: bytes) -> None:
            with suppress(OSError):
                while piece:
                    await loop.sock_sendall(server, piece)
                    piece = await self._receive(name, client)
                # The client may have closed only its own direction, and still be reading.
                server.shutdown(socket.SHUT_WR)

        requests = asyncio.create_task(pass_requests(first))
        try:
            while piece := await loop.sock_recv(server, PIECE_BYTES):
                if (request := self._latest.get(client)) and request.is_open:
                    request.note_answer(piece)
                await loop.sock_sendall(client, piece)
        finally:
            requests.cancel()
            await asyncio.wait([requests])


def _tuned(connection: socket.socket) -> socket.socket:
    connection.setblocking(False)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


@asynccontextmanager
async def relaying(servers: Sequence[ServerFiles]) -> AsyncIterator[Relays]:
    """Yield relays that listen on free ports; leaving the block ends their connections."""
    ports = take_free_ports(len(servers))
    relays = Relays(servers, ports)
    try:
        for files in servers:
            relays.listen(files.name)
        yield relays
    finally:
        await relays.close()
        release_ports(ports)
