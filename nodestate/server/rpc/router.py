"""Routes calls from any server to a node's agent, over the agent's own connection."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import ExitStack, closing, suppress
from typing import Any, Final

from nodestate.config.settings import is_loopback
from nodestate.errors import NoPathError, RpcError
from nodestate.interfaces import AgentSocket, Leadership, StateView
from nodestate.model.acl import secret_digest
from nodestate.model.node import NodeKey
from nodestate.rpc.codec import CALLS, STREAMING, Message, MessageStream
from nodestate.rpc.connection import Connection, MemoryBudget, Stream
from nodestate.rpc.values import ByteStream
from nodestate.rpc.websocket import carry
from nodestate.server.rpc.signs import Signs
from nodestate.server.rpc.tunnels import Tunnels

ACKNOWLEDGE_S_MAX: Final = 3.0
"""How long an agent may take to accept a stream: its machine may be gone unnoticed."""
_WILDCARDS: Final = frozenset({"0.0.0.0", "[::]"})  # noqa: S104  compared, never bound


class Router:
    """Tracks the agents that are connected here, and calls any agent; an `interfaces.AgentRouter`.

    An agent that is connected to another server is reached through `tunnels`. `rpc_addresses` has
    each server's advertised address. `budget` limits the memory of all agents' connections, of
    Nomad's agents and of nodestate's own.
    """

    def __init__(
        self,
        view: StateView,
        leadership: Leadership,
        tunnels: Tunnels,
        rpc_addresses: dict[str, str],
        budget: MemoryBudget,
    ) -> None:
        self.budget = budget
        self.signs = Signs()
        self._attached: set[Connection] = set()
        self._view = view
        self._leadership = leadership
        self._tunnels = tunnels
        self._rpc_addresses = rpc_addresses
        self._nodes: dict[Connection, NodeKey] = {}
        # Each connection with the digest of its secret, the most recently used last.
        self._connections: dict[NodeKey, dict[Connection, bytes]] = {}
        tunnels.serve(self._open_here)

    def addresses(self, local_host: str) -> dict[str, str]:
        """Return each server's RPC address, for an agent that connected to `local_host`.

        A wildcard host is replaced by the host of that server's peer address. `local_host` is used
        instead for this server itself, and if the peer address is a loopback address.
        """
        own_id, found = self._leadership.status().server_id, {}
        peers = {one.server_id: one.peer_address for one in self._leadership.servers()}
        for server_id, peer_address in (peers | {own_id: ""}).items():
            host, _, port = self._rpc_addresses.get(server_id, "").rpartition(":")
            if host in _WILDCARDS:
                host = peer_address.rpartition(":")[0]
                if not host or is_loopback(host.strip("[]")):
                    host = f"[{local_host}]" if ":" in local_host else local_host
            if host:
                found[server_id] = f"{host}:{port}"
        return found

    def remember(self, connection: Connection, key: NodeKey, secret: str) -> None:
        self.forget(connection)
        if not connection.closed.is_set():
            self._nodes[connection] = key
            connection.proven_secret = secret
            self._connections.setdefault(key, {})[connection] = secret_digest(secret)

    def forget(self, connection: Connection) -> None:
        key = self._nodes.pop(connection, None)
        if key is not None:
            del self._connections[key][connection]
            if not self._connections[key]:
                del self._connections[key]

    async def attach(self, key: NodeKey, secret: str, socket: AgentSocket) -> None:
        connection = Connection(Stream.close, self.budget)
        self._attached.add(connection)
        self.remember(connection, key, secret)
        self.signs.add(key, secret_digest(secret), connection)
        try:
            await carry(socket, connection)
        finally:
            self._attached.remove(connection)
            self.forget(connection)

    def detach_all(self) -> None:
        for connection in self._attached:
            connection.abort()

    async def call(self, key: NodeKey, method: str, body: Message) -> Message:
        stream, body = await self._open(key, body)
        with closing(stream):
            await stream.write(CALLS)
            return await MessageStream(stream).call(method, body)

    async def call_for_list(
        self, key: NodeKey, method: str, body: Message, list_key: str
    ) -> AsyncGenerator[list[Any]]:
        stream, body = await self._open(key, body)
        with closing(stream):
            await stream.write(CALLS)
            async for part in MessageStream(stream).call_in_parts(
                method, body, list_key
            ):
                if isinstance(entries := part.get(list_key), list) and entries:
                    yield entries

    async def open(self, key: NodeKey, method: str, body: Message) -> MessageStream:
        stream, body = await self._open(key, body)
        with ExitStack() as undoing:
            undoing.callback(stream.close)
            messages = MessageStream(stream)
            await stream.write(STREAMING)
            await messages.send({"Method": method}, body)
            if error := (await messages.expect()).get("Error"):
                raise RpcError(str(error))
            undoing.pop_all()
        return messages

    async def _open(self, key: NodeKey, body: Message) -> tuple[ByteStream, Message]:
        """Open a stream to the agent; return it, and the body to send on it.

        The body loses its `AuthToken` if the agent's connection must not get users' tokens.
        """
        own_id = self._leadership.status().server_id
        peer_ids = [
            one.server_id
            for one in self._leadership.servers()
            if one.server_id != own_id
        ]
        stream = await self._open_here(key) or await self._tunnels.open(key, peer_ids)
        if stream is None:
            raise NoPathError("No path to node")
        if not stream.takes_tokens:
            body = {name: one for name, one in body.items() if name != "AuthToken"}
        return stream, body

    def _proven(self, key: NodeKey) -> list[Connection]:
        # A purged node's id may be another machine's by now, with another secret.
        digest = self._view.state().node_secrets.get(key)
        shown_by = self._connections.get(key, {})
        return [one for one, shown in shown_by.items() if shown == digest]

    async def _open_here(self, key: NodeKey) -> Stream | None:
        proven = self._proven(key)
        if proven:
            with suppress(ConnectionError, TimeoutError), ExitStack() as undoing:
                stream = proven[-1].open()
                undoing.callback(stream.close)
                async with asyncio.timeout(ACKNOWLEDGE_S_MAX):
                    await stream.wait_until_acknowledged()
                undoing.pop_all()
                return stream
        return None
