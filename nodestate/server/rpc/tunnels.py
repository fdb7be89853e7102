"""Relays streams to agents that are connected to another server.

A tunnel is a series of requests (open, read, write, close) over the authenticated
connection between two servers. Data moves only when a read asks for it, so a slow reader
slows the agent and fills no buffer, and Raft's messages wait for at most one piece per
tunnel.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, Literal

import msgspec

from nodestate.clock import Clock, IdSource, Timer
from nodestate.errors import NodestateError, TooBusyError
from nodestate.model.node import NodeKey
from nodestate.ports import Spawner
from nodestate.rpc.connection import Stream
from nodestate.rpc.values import READ_BYTES_MAX

TUNNELS_MAX: Final = 256
"""The maximum number of tunnels that one server keeps open for its peers."""
OPEN_S_MAX: Final = 4.0
POLL_S: Final = 20.0
"""How long a read waits for bytes, and a write for room."""
UNUSED_S_MAX: Final = 3 * POLL_S
"""A tunnel without a request for this long is closed: its peer is presumed gone."""
NO_TOKENS: Final = b"no tokens"
"""The data of the answer to `open` if the agent must not be sent users' ACL tokens."""


class Request(msgspec.Struct, frozen=True, array_like=True):
    """One operation on a tunnel, sent to the server that the agent is connected to.

    `data` is the bytes to write, or for `open` the key of the node.
    """

    action: Literal["open", "read", "write", "close"]
    tunnel_id: str
    data: bytes = b""


class Response(msgspec.Struct, frozen=True, array_like=True):
    """The answer to a `Request`.

    `quiet` means that a read timed out, and should be repeated. For a read, `done` without data is
    the end of the stream.
    """

    result: Literal["done", "quiet", "broken", "busy"]
    data: bytes = b""


class Tunnels:
    """Opens tunnels through peers, and serves the tunnels that peers open through this server."""

    def __init__(
        self,
        ask: Callable[[str, bytes, float], Awaitable[bytes]],
        *,
        clock: Clock,
        ids: IdSource,
        spawner: Spawner,
    ) -> None:
        """`ask(peer_id, request, deadline_s)` sends bytes to a peer, and returns the answer."""
        self.spawner = spawner
        self._ask = ask
        self._clock = clock
        self._ids = ids
        self._streams: dict[str, tuple[Stream, Timer]] = {}

    def serve(self, open_here: Callable[[NodeKey], Awaitable[Stream | None]]) -> None:
        self._open_here = open_here

    # The asking server

    async def open(self, key: NodeKey, peer_ids: Sequence[str]) -> Tunnel | None:
        """Return a tunnel through the first peer that reaches the node's agent, or else `None`.

        All peers are asked at once, so that a frozen peer delays nothing. Raises `TooBusyError` if
        no tunnel was opened and a peer answered `busy`.
        """
        tunnels = [Tunnel(self, peer_id, self._ids.new_id()) for peer_id in peer_ids]
        first: asyncio.Future[Tunnel | None] = (
            asyncio.get_running_loop().create_future()
        )
        results: list[str] = []

        async def try_one(tunnel: Tunnel) -> None:
            request = Request("open", tunnel.id, key.encode())
            response = await self.ask(tunnel.peer_id, request, OPEN_S_MAX)
            tunnel.takes_tokens = response.data != NO_TOKENS
            results.append(response.result)
            if first.done():
                tunnel.close()
            elif response.result == "done":
                first.set_result(tunnel)
            elif len(results) == len(tunnels):
                first.set_result(None)

        for tunnel in tunnels:
            self.spawner.spawn(try_one(tunnel), name="open tunnel")
        found = await first if tunnels else None
        if found is None and "busy" in results:
            raise TooBusyError(
                f"too many streams to agents of another server: at most {TUNNELS_MAX} (TUNNELS_MAX)"
            )
        return found

    async def ask(self, peer_id: str, request: Request, deadline_s: float) -> Response:
        try:
            answer = await self._ask(
                peer_id, msgspec.msgpack.encode(request), deadline_s
            )
        except NodestateError:
            return Response("broken")
        return msgspec.msgpack.decode(answer, type=Response)

    # The server that has the agent

    async def answer(self, question: bytes) -> bytes:
        request = msgspec.msgpack.decode(question, type=Request)
        try:
            async with asyncio.timeout(POLL_S):
                response = await self._carry_out(request)
        except TimeoutError:
            if request.action == "write" and request.tunnel_id in self._streams:
                # Close the tunnel after a write timeout; otherwise bytes are lost silently.
                self._close(request.tunnel_id)
            response = Response("quiet" if request.action == "read" else "broken")
        except ConnectionError:
            response = Response("broken")
        except TooBusyError:
            response = Response("busy")
        return msgspec.msgpack.encode(response)

    async def _carry_out(self, request: Request) -> Response:
        tunnel_id = request.tunnel_id
        stream = None
        if tunnel_id in self._streams:
            stream, timer = self._streams[tunnel_id]
            timer.cancel()
        elif request.action == "open":
            stream = await self._open_here(NodeKey(request.data.decode()))
            if stream is not None and len(self._streams) >= TUNNELS_MAX:
                stream.close()
                return Response("busy")
        if stream is None:
            return Response("broken")
        timer = self._clock.call_later(UNUSED_S_MAX, lambda: self._close(tunnel_id))
        self._streams[tunnel_id] = stream, timer
        if request.action == "open" and not stream.takes_tokens:
            return Response("done", NO_TOKENS)
        if request.action == "read":
            return Response("done", await stream.read(READ_BYTES_MAX))
        if request.action == "write":
            await stream.write(request.data)
        elif request.action == "close":
            self._close(tunnel_id)
        return Response("done")

    def _close(self, tunnel_id: str) -> None:
        stream, timer = self._streams.pop(tunnel_id)
        timer.cancel()
        stream.close()


class Tunnel:
    """A stream to an agent that a peer relays; implements `values.ByteStream`."""

    def __init__(self, tunnels: Tunnels, peer_id: str, tunnel_id: str) -> None:
        self.peer_id = peer_id
        self.id = tunnel_id
        self.takes_tokens = False
        self._tunnels = tunnels

    async def _ask(self, request: Request) -> Response:
        response = await self._tunnels.ask(self.peer_id, request, POLL_S + OPEN_S_MAX)
        if response.result == "broken":
            raise ConnectionResetError("the stream through another server broke")
        return response

    async def read(self, bytes_max: int) -> bytes:
        assert bytes_max >= READ_BYTES_MAX
        while True:
            response = await self._ask(Request("read", self.id))
            if response.result == "done":
                return response.data

    async def write(self, data: bytes) -> None:
        for start in range(0, len(data), READ_BYTES_MAX):
            await self._ask(
                Request("write", self.id, data[start : start + READ_BYTES_MAX])
            )

    def hold(self, byte_count: int) -> None:
        """Do nothing: `TUNNELS_MAX` and the size limit of a message bound tunnels' memory."""

    def close(self) -> None:
        async def tell_peer() -> None:
            with suppress(ConnectionError):
                await self._ask(Request("close", self.id))

        self._tunnels.spawner.spawn(tell_peer(), name="close tunnel")
