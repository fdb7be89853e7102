"""Implements asyncio's servers and connections on top of the simulated network.

This lets aiohttp run unchanged in virtual time, as a client and as a server.
"""

import asyncio
import errno
import socket
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from typing import Any, Final, override

from nodestate.ports import Connection
from nodestate.testing.simulated.loop import VirtualTimeLoop
from nodestate.testing.simulated.network import NetworkView, SimulatedNetwork

HOST: Final = "127.0.0.1"
CONNECT_S_MAX: Final = 60.0
MACHINE: Final = ContextVar("machine", default="")
"""The name of the server whose code is running; empty for the test and its tool."""


class SocketLoop(VirtualTimeLoop):
    """A virtual-time loop that supports `create_server` and `create_connection`."""

    def __init__(self, network: SimulatedNetwork) -> None:
        super().__init__()
        self.network = network
        self._connected: dict[socket.socket, _Transport] = {}

    def view(self) -> NetworkView:
        return NetworkView(self.network, MACHINE.get(), copy_context())

    @override
    async def create_server(  # type: ignore[override]  # by host and port alone
        self, factory: Callable[[], asyncio.Protocol], host: str, port: int, **_: Any
    ) -> _Listening:
        listener = await self.view().listen(host, port, lambda: _Transport(factory()))
        return _Listening(port, lambda: self.network.remove_listener(port, listener))

    @override
    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        """Connect for aiohttp; the real socket that it has created is never used."""
        self._connected[sock] = await self._dial(*address[:2])

    @override
    async def create_connection(  # type: ignore[override]  # without TLS
        self,
        factory: Callable[[], asyncio.Protocol],
        host: str = HOST,
        port: int = 0,
        *,
        sock: socket.socket | None = None,
        **_: Any,
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        if sock is None:
            transport = await self._dial(host, port)
        else:
            sock.close()
            transport = self._connected.pop(sock)
        protocol = factory()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        return transport, protocol

    @override
    async def getaddrinfo(self, host: Any, port: Any, **_: Any) -> Any:
        raise socket.gaierror(
            socket.EAI_NONAME, "there are no host names in virtual time"
        )

    async def _dial(self, host: str, port: int) -> _Transport:
        if host != HOST:
            raise OSError(errno.ENETUNREACH, f"there is no {host} in virtual time")
        transport = _Transport(asyncio.Protocol())
        await self.view().connect(host, port, transport, deadline_s=CONNECT_S_MAX)
        return transport


class _Socket:
    """A fake socket, with only what aiohttp and the server use of a transport's socket."""

    family = socket.AF_INET

    def __init__(self, port: int = 0) -> None:
        self._port = port

    def getsockname(self) -> tuple[str, int]:
        return HOST, self._port

    def fileno(self) -> int:
        return 0

    def setsockopt(self, *_: object) -> None:
        pass


class _Listening:
    def __init__(self, port: int, close: Callable[[], None]) -> None:
        self.sockets = [_Socket(port)]
        self.close = close


class _Transport(asyncio.Transport):
    """One end of a simulated connection. Its buffers never fill up."""

    _connection: Connection

    def __init__(self, protocol: asyncio.Protocol) -> None:
        super().__init__(
            {"socket": _Socket(), "peername": (HOST, 0), "sockname": (HOST, 0)}
        )
        self._protocol = protocol
        self._is_closing = False
        self._loop = asyncio.get_running_loop()

    def on_made(self, connection: Connection) -> None:
        self._connection = connection
        self._protocol.connection_made(self)

    def on_bytes(self, data: bytes) -> None:
        self._protocol.data_received(data)

    def on_lost(self) -> None:
        self._is_closing = True
        self._protocol.connection_lost(None)

    @override
    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    @override
    def write(self, data: bytes | bytearray | memoryview) -> None:
        if data:
            self._connection.write(bytes(data))

    @override
    def is_closing(self) -> bool:
        return self._is_closing

    @override
    def close(self) -> None:
        # The garbage collector closes what is left, also when the loop does not run.
        if not self._is_closing and asyncio._get_running_loop() is self._loop:  # noqa: SLF001
            self._connection.close()
        self._is_closing = True

    abort = write_eof = close

    @override
    def get_write_buffer_size(self) -> int:
        return 0

    @override
    def pause_reading(self) -> None:
        pass

    @override
    def resume_reading(self) -> None:
        pass
