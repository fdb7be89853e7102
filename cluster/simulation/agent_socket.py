"""The WebSocket between a real agent and a simulated server, in memory."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context
from http import HTTPStatus
from typing import Any, NamedTuple, Self

from typing_extensions import override

from nodestate.model.liveness import Ping
from nodestate.rpc import yamux


class Message(NamedTuple):
    """`data` is the status of the handshake, or bytes, or `None` for the end."""

    data: int | bytes | None


class End:
    """One end, as the route and the agent use those of aiohttp."""

    def __init__(self) -> None:
        self.arrived: asyncio.Queue[Message] = asyncio.Queue()
        self.leaving: asyncio.Queue[Message] = asyncio.Queue()
        self.is_closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.hang_up()

    async def send_bytes(self, data: bytes) -> None:
        if self.is_closed:
            raise ConnectionResetError
        self.leaving.put_nowait(Message(data))

    async def receive(self) -> Message:
        return await self.arrived.get()

    async def close(self) -> None:
        self.hang_up()

    def hang_up(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self.leaving.put_nowait(Message(None))
            self.arrived.put_nowait(Message(None))


class AgentEnd(End):
    """Tells `on_counted` of each moment at which, by a server's ping, a new TTL has begun."""

    def __init__(self, on_counted: Callable[[float], None]) -> None:
        super().__init__()
        self._on_counted = on_counted
        self._pinged_s: float | None = None

    @override
    async def receive(self) -> Message:
        message = await super().receive()
        # Nobody calls an agent here, so all frames are bare headers.
        frames = message.data if isinstance(message.data, bytes) else b""
        for _, kind, flags, _, value in yamux.HEADER.iter_unpack(frames):
            if kind == yamux.PING and flags & yamux.SYN and value:
                if Ping.of(value).is_counted and self._pinged_s is not None:
                    self._on_counted(self._pinged_s)
                self._pinged_s = asyncio.get_running_loop().time()
        return message


class WebSocketResponse:
    """Stands in for aiohttp's class in the route; the request has the server's `End`."""

    def __init__(self, **_: object) -> None:
        self._end = End()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._end, name)

    def can_prepare(self, request: Any) -> bool:
        return hasattr(request, "socket")

    async def prepare(self, request: Any) -> None:
        self._end = request.socket
        self._end.leaving.put_nowait(Message(HTTPStatus.SWITCHING_PROTOCOLS))


def carry(sender: End, receiver: End, travel: Callable[[], Awaitable[None]]) -> None:
    """Pass messages on in order until the end; if `travel` raises, both ends are reset."""

    async def pass_on() -> None:
        try:
            while True:
                message = await sender.leaving.get()
                await travel()
                if message.data is None:
                    break
                receiver.arrived.put_nowait(message)
        except ConnectionError:
            sender.hang_up()
        receiver.hang_up()

    # The loop keeps its tasks. This one belongs to neither process, and outlives both.
    asyncio.get_running_loop().create_task(pass_on(), context=Context())
