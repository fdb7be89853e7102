"""Runs a `Connection` in a WebSocket, since nodestate's own agent knows only HTTP addresses."""

import asyncio
import weakref
from contextlib import suppress
from typing import Any, Final, override

from nodestate.interfaces import AgentSocket
from nodestate.rpc.connection import Connection
from nodestate.wire.agent_proxy import SOCKET_MESSAGE_BYTES_MAX

UNSENT_BYTES_MAX: Final = 64 << 10
"""The connection's writers are paused while more than this many bytes wait to be sent."""


class _Transport(asyncio.Transport):
    """Turns a connection's bytes into binary messages and back, with flow control."""

    def __init__(self, socket: AgentSocket, connection: Connection) -> None:
        super().__init__()
        self._socket = socket
        # The connection keeps its transport, so a strong reference would make a cycle.
        self._connection: Connection = weakref.proxy(connection)
        self._unsent = bytearray()
        self._has_unsent = asyncio.Event()
        self._may_read = asyncio.Event()
        self._may_read.set()

    @override
    def write(self, data: Any) -> None:
        self._unsent += data
        self._has_unsent.set()
        if len(self._unsent) > UNSENT_BYTES_MAX and not self._connection.is_paused:
            self._connection.pause_writing()

    @override
    def get_write_buffer_size(self) -> int:
        return len(self._unsent)

    @override
    def pause_reading(self) -> None:
        self._may_read.clear()

    @override
    def resume_reading(self) -> None:
        self._may_read.set()

    @override
    def is_closing(self) -> bool:
        return self._connection.closed.is_set()

    @override
    def abort(self) -> None:
        self._unsent.clear()

    async def send(self) -> None:
        with suppress(OSError):
            while await self._has_unsent.wait():
                while self._unsent:
                    piece = bytes(self._unsent[: SOCKET_MESSAGE_BYTES_MAX // 2])
                    del self._unsent[: len(piece)]
                    await self._socket.send_bytes(piece)
                self._has_unsent.clear()
                if self._connection.is_paused:
                    self._connection.resume_writing()
        self._connection.abort()

    async def receive(self) -> None:
        with suppress(OSError):
            while isinstance(data := (await self._socket.receive()).data, bytes):
                self._connection.data_received(data)
                await asyncio.sleep(0)  # `receive` does not yield while it has messages
                await self._may_read.wait()
        self._connection.abort()


async def carry(socket: AgentSocket, connection: Connection) -> None:
    """Run the connection over the WebSocket until either ends; the caller closes the socket."""
    transport = _Transport(socket, connection)
    connection.connection_made(transport)
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(one()) for one in (transport.send, transport.receive)
            ]
            await connection.closed.wait()
            for task in tasks:
                task.cancel()
    finally:
        connection.abort()
