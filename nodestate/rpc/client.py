"""An agent's side of the protocol, for simulated agents and tests."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Final, Self

from nodestate.config.settings import split_address
from nodestate.rpc.codec import CALLS, TLS, YAMUX, Message, MessageStream
from nodestate.rpc.connection import Connection, MemoryBudget, Stream
from nodestate.system.transports import write_if_open

BUFFERED_BYTES_MAX: Final = 256 << 20


class RpcClient:
    """A client that makes an agent's calls over one connection to a server.

    Calls may overlap. They have no deadline unless the caller sets one.
    """

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._idle: list[MessageStream] = []

    @classmethod
    async def connect(
        cls,
        address: str,
        *,
        tls: ssl.SSLContext | None = None,
        region: str = "global",
        on_stream: Callable[[Stream], None] = Stream.close,
    ) -> Self:
        """Connect to `host:port`; `on_stream` is given the server's calls to the agent."""
        loop = asyncio.get_running_loop()
        host, port = split_address(address)
        budget = MemoryBudget(BUFFERED_BYTES_MAX)
        connection = Connection(on_stream, budget, is_client=True)
        bare = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        try:
            bare.setblocking(False)
            bare.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await loop.sock_connect(bare, (host, port))
            if tls is not None:
                await loop.sock_sendall(bare, TLS)
        except BaseException:
            bare.close()
            raise
        with connection.being_made():
            transport, _ = await loop.create_connection(
                lambda: connection,
                sock=bare,
                ssl=tls,
                server_hostname=None if tls is None else f"server.{region}.nomad",
            )
        write_if_open(transport, YAMUX)
        return cls(connection)

    async def call(self, method: str, body: object, list_key: str = "") -> Message:
        """Call `method`, and return the reply.

        `list_key` names a list in the reply that may have any length, and is read in parts. Raises
        `RpcError` if the server answers with an error. After `ConnectionError` the outcome is
        unknown.
        """
        opened = None if self._idle else self.connection.open()
        messages = self._idle.pop() if opened is None else MessageStream(opened)
        try:
            if opened is not None:
                await opened.write(CALLS)
            if list_key:
                parts = [
                    one async for one in messages.call_in_parts(method, body, list_key)
                ]
                entries = [entry for one in parts for entry in one.get(list_key) or ()]
                reply = {**parts[-1], list_key: entries}
            else:
                reply = await messages.call(method, body)
        except BaseException:
            messages.close()
            raise
        self._idle.append(messages)
        return reply

    def close(self) -> None:
        self.connection.abort()
