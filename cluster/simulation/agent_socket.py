"""The WebSocket between a real agent and a simulated server, in memory."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context
from http import HTTPStatus
from typing import Any, NamedTuple, Self, override

from nodestate.model.liveness import Ping
from nodestate.rpc import yamux


class Message(NamedTuple):
    """One WebSocket message; `data` is the handshake's status, a payload, or `None` for a close."""

    data: int | bytes | None


class End:
    """One end of an in-memory WebSocket, with the aiohttp methods that route and agent use."""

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
    """The agent's end of the WebSocket, which also watches the server's pings.

    A ping says whether the answer to the previous ping restarted the node's heartbeat TTL. If so,
    `on_counted` is called with the time at which that previous ping arrived.
    """

    def __init__(self, on_counted: Callable[[float], None]) -> None:
        super().__init__()
        self._on_counted = on_counted
        self._pinged_s: float | None = None
        self._unread = b""

    @override
    async def receive(self) -> Message:
        message = await super().receive()
        self._unread += message.data if isinstance(message.data, bytes) else b""
        while len(self._unread) >= yamux.HEADER.size:
            _, kind, flags, _, value = yamux.HEADER.unpack_from(self._unread)
            end = yamux.HEADER.size + (value if kind == yamux.DATA else 0)
            if len(self._unread) < end:
                break
            self._unread = self._unread[end:]
            if kind == yamux.PING and flags & yamux.SYN and value:
                if Ping.of(value).is_counted and self._pinged_s is not None:
                    self._on_counted(self._pinged_s)
                self._pinged_s = asyncio.get_running_loop().time()
        return message


class WebSocketResponse:
    """A stand-in for aiohttp's `WebSocketResponse`, for the route that accepts agents' sockets.

    It passes calls on to the server's `End`, which `prepare` takes from `request.socket`.
    """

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
    """Start a task that delivers the messages of `sender` to `receiver` in order, until a close.

    `travel` is awaited for each message. If it raises `ConnectionError`, both ends are closed.
    """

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

    # The event loop keeps a reference to the task. The empty context makes the task belong to
    # neither simulated process, so it outlives both.
    asyncio.get_running_loop().create_task(pass_on(), context=Context())
