"""Manages HTTP connections: limits their number and their headers, and decides when they end.

This is a thin layer over aiohttp's protocol, whose parser, keep-alive and pipelining are unchanged.
At most 32 pipelined requests wait in the parser; then reading pauses.
"""

import asyncio
import math
import socket
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Any, Final, cast, override

from aiohttp import StreamReader, web
from aiohttp.abc import AbstractStreamWriter
from aiohttp.hdrs import CONTENT_LENGTH
from aiohttp.http import RawRequestMessage
from aiohttp.web_protocol import RequestHandler

from nodestate.clock import Timer
from nodestate.config.settings import ServerConfig
from nodestate.errors import drop_tracebacks
from nodestate.server.api.overload.absence import Absence, RequestAge
from nodestate.server.api.overload.arrivals import Arrivals, RequestGates
from nodestate.server.api.overload.gates import WAITED_TOO_LONG
from nodestate.server.api.problems import HEADERS_MAX
from nodestate.server.api.replies import CLOSED, NO_SNIFFING, Reply, Sent, Unsent, send
from nodestate.server.calls.sockets import (
    counted_address,
    is_for_client,
    most_with_clients,
)
from nodestate.system.portable import acknowledge_now, set_option
from nodestate.system.transports import Ends, ends_of, write_if_open

JudgeMalformed = Callable[[BaseException | None], tuple[Reply, int]]
"""Returns the reply to a request that the parser refused, and the time in Unix seconds."""

LINGER_S_MAX: Final = 2.0
"""How long the rest of a refused body is read, so that the refusal gets through."""
REFUSAL_S_MAX: Final = 2.0
WRITE_S_MAX: Final = 30.0
"""How long a client may leave a slice of an answer unread before it is cut off."""
FAREWELL_S_MAX: Final = 0.1
"""How long a stopping server must see no connection begin or end before it stops answering. Until
then it answers with `Connection: close`, because a client that sends a request just after the
server has closed the connection cannot know whether the request was carried out."""
ITERATIONS_TO_FIRST_REQUEST: Final = 8
"""How many event loop iterations pass between a connection's set-up and its first request, with a
margin. On a slow server these iterations outlast any fixed time, and the connection would seem
idle."""
NEAR_LIMIT_PART: Final = 7 / 8
"""Above this fraction of a limit on connections, writes past their deadline stop waiting."""

_EMPTY_LINE: Final = b"\r\n\r\n"
_ANSWER: Final = (
    "HTTP/1.1 {status}\r\n"
    "{headers}"
    "Content-Type: text/plain; charset=utf-8\r\n"
    "Content-Length: {length}\r\n"
    "Connection: close\r\n"
    f"{NO_SNIFFING.decode()}"
    "\r\n{text}"
)


class Refusals:
    """Ready-made HTTP responses for connections that exceed a limit or have waited too long."""

    def __init__(self, headers: str = "") -> None:
        self._headers = headers
        self.connections = self._too_many("connections_max")
        self.address = self._too_many("connections_per_address_max")
        self.busy = self._answer(
            "503 Service Unavailable",
            WAITED_TOO_LONG,
            "Retry-After: 1\r\nX-Nodestate-Outcome: none\r\n",
        )
        self.slow_head = self._answer(
            "408 Request Timeout",
            "the headers of the request took longer than http_head_s_max",
        )
        self.large_head = self._answer(
            "431 Request Header Fields Too Large",
            "the headers of the request are over their limit (head_bytes_max)",
        )

    def _too_many(self, setting: str) -> bytes:
        text = f"too many connections: the limit is {setting}"
        return self._answer("429 Too Many Requests", text, "Retry-After: 1\r\n")

    def _answer(self, status: str, text: str, headers: str = "") -> bytes:
        return _ANSWER.format(
            status=status, headers=headers + self._headers, length=len(text), text=text
        ).encode("ascii")


class Malformed(Sent):
    """The answer to a malformed request, written when aiohttp asks for it."""

    __slots__ = ("_now_s", "_reply")

    def __init__(self, reply: Reply, now_s: int) -> None:
        super().__init__(keep_alive=False)
        self._reply = reply
        self._now_s = now_s

    @override
    async def prepare(self, request: web.BaseRequest) -> None:
        if request.transport is not None:
            await send(request, self._reply, now_s=self._now_s)


class _Request(web.BaseRequest):
    """aiohttp's request, with the commonly used fields as plain attributes, not lazy properties."""

    __slots__ = (
        "content",
        "headers",
        "keep_alive",
        "method",
        "protocol",
        "raw_path",
        "version",
    )
    content: Any
    headers: Any
    keep_alive: Any
    method: Any
    protocol: Any
    raw_path: Any
    version: Any

    def __init__(
        self,
        message: RawRequestMessage,
        payload: StreamReader,
        protocol: RequestHandler,
        writer: AbstractStreamWriter,
        task: asyncio.Task[None],
    ) -> None:
        web.BaseRequest.__init__(
            self, message, payload, protocol, writer, task, task.get_loop()
        )
        self.content = payload
        self.headers = message.headers
        self.keep_alive = not message.should_close
        self.method = message.method
        self.protocol = protocol
        self.raw_path = message.path
        self.version = message.version
        self.protocol.task = task
        self.protocol.body = payload


async def _in_turn(handling: Coroutine[Any, Any, Any]) -> Any:
    """Handle a request after one iteration of the event loop, so other connections can run."""
    await asyncio.sleep(0)
    return await handling


class Connection(RequestHandler):
    """The aiohttp protocol of one client's connection, with our limits and handling of hang-ups.

    A client may send a TCP FIN and still wait for its answers. So after a FIN, the connection lasts
    until its requests are answered, or are older than `absence.YOUNG_S`.

    - `on_lost` is called once the connection has ended.
    - `ends` outlasts the connection, and `address` is the key of per-address limits.
    - `task` runs the connection's requests, and `body` is the body of the latest request. The first
      request sets both.
    - `is_long_wait` is true from `begin_long_wait` until the next request.
    - `is_answering` is true from the start of a finite answer until the next request.
    - `next_request_s` is used by `RequestRates`, `permitted` by `HttpCall.repeats_permitted`, and
      `unsent` by `replies.send`.
    """

    __slots__ = (
        "_age",
        "_fin_timer",
        "_head_byte_count",
        "_head_tail",
        "_head_timer",
        "_is_loss_put_off",
        "_server",
        "_write_timer",
        "address",
        "body",
        "ends",
        "is_answering",
        "is_long_wait",
        "next_request_s",
        "on_lost",
        "permitted",
        "task",
        "unsent",
    )
    ends: Ends

    def __init__(
        self, server: ConnectionServer, connected_s: float, **settings: Any
    ) -> None:
        super().__init__(server, **settings)
        self._server = server
        self._age = RequestAge(server.absence, connected_s)
        self._fin_timer: Timer | None = None
        self._is_loss_put_off = False
        self.is_answering = False
        self.is_long_wait = False
        self._head_byte_count = 0
        self._head_tail = b""
        self._head_timer: asyncio.TimerHandle | None = None
        self._write_timer: asyncio.TimerHandle | None = None
        self.address = ""
        self.body: StreamReader | None = None
        self.next_request_s = -math.inf
        self.permitted: Any = None
        self.task: asyncio.Task[None] | None = None
        self.unsent = server.unsent
        self.on_lost: Callable[[], None] | None = None

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept the connection, unless it is over a limit or was reset."""
        self.ends = ends_of(transport)
        self.address = counted_address(self.ends.remote_host)
        accepted = transport.get_extra_info("socket")
        set_option(accepted, socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if transport.get_extra_info("sslcontext"):
            # No session ticket acknowledges the handshake's last message, so a client without
            # TCP_NODELAY would hold its request back for 40 ms.
            acknowledge_now(accepted)
        refusal = self._server.refusal_of(self.address, accepted.fileno())
        if refusal is not None:
            # Refuse before aiohttp registers the connection. Only its parser needs cleaning up,
            # which refers back to this object.
            self._parser = None
            cast(asyncio.Transport, transport).set_protocol(refusal)
            refusal.connection_made(transport)
            return
        super().connection_made(transport)

    @override
    async def start(self) -> None:
        """Serve the requests, then drop the references that would form a reference cycle."""
        try:
            await super().start()
        finally:
            self.body = None
            self.task = None
            self._messages.clear()

    @override
    def _handle_request(
        self, request: web.BaseRequest, start_time: float | None, request_handler: Any
    ) -> Coroutine[Any, Any, Any]:
        """Handle one request; yield to the event loop first if more are pipelined."""
        self.is_answering = False
        self.is_long_wait = False
        if self._fin_timer is not None:
            self._close_after_last_request()
        handling = RequestHandler._handle_request(  # noqa: SLF001  `super()` is slow
            self, request, start_time, request_handler
        )
        return _in_turn(handling) if self._messages else handling

    @override
    def data_received(self, data: bytes) -> None:
        """Parse the data. If headers arrive in pieces, limit their size and how long they take."""
        is_idle = self._waiter is not None and not self._messages
        was_in_body = not is_idle and self._is_in_body()
        if data:
            is_next = is_idle and self.body is not None and not self._head_byte_count
            self._age.note_bytes(of_next_request=is_next)
        RequestHandler.data_received(self, data)
        # The common case: the data ends with the empty line of a complete request head. The empty
        # line may have begun in the previous piece.
        is_whole = self._messages and (self._head_tail + data).endswith(_EMPTY_LINE)
        if not (is_whole or was_in_body) and self._has_half_a_head():
            # Each read of a body makes aiohttp call this method without data.
            if data:
                self._count_head(data)
        elif self._head_timer is not None:
            self._end_head()

    def is_near_limit(self) -> bool:
        return self._server.is_near_limit(self.address)

    def _is_in_body(self) -> bool:
        """Say whether the next bytes belong to a request body or to a WebSocket."""
        if self._payload_parser is not None:
            return True
        if self._messages:
            return not self._messages[-1][1].is_eof()
        return self.body is not None and not self.body.is_eof()

    def _has_half_a_head(self) -> bool:
        """Say whether the last bytes received are part of the next request's headers."""
        if self._messages:
            message, content = self._messages[-1]
            has_length = CONTENT_LENGTH in getattr(message, "headers", ())
            return not has_length and content.is_eof()
        if self._waiter is not None:
            return not self._waiter.done()
        # On a new connection, data can arrive before aiohttp has set `_waiter`.
        return self.body is None or self.body.is_eof()

    def _count_head(self, data: bytes) -> None:
        config = self._server.config
        self._head_byte_count += len(data)
        self._head_tail = (self._head_tail + data)[-len(_EMPTY_LINE) :]
        if self._head_byte_count > config.head_bytes_max:
            self._refuse(self._server.refusals.large_head)
        elif self._head_timer is None:
            self._start_head_timer()

    def _start_head_timer(self) -> None:
        self._head_timer = asyncio.get_running_loop().call_later(
            self._server.config.http_head_s_max, self._give_up_head
        )

    def _give_up_head(self) -> None:
        """Refuse incomplete headers, once the requests before them are answered."""
        if self._request_in_progress or self._messages:
            self._start_head_timer()
        else:
            self._refuse(self._server.refusals.slow_head)

    def _end_head(self) -> None:
        self._head_byte_count = 0
        self._head_tail = b""
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None

    def _refuse(self, answer: bytes) -> None:
        """Write a refusal of incomplete headers, and close the connection."""
        self._end_head()
        if self.transport is not None:
            write_if_open(self.transport, answer)
        self.force_close()

    @override
    def pause_writing(self) -> None:
        """Pause for a slow reader, and abort the connection if that lasts `WRITE_S_MAX`."""
        super().pause_writing()
        transport = self.transport
        if transport is not None:
            loop = asyncio.get_running_loop()
            self._write_timer = loop.call_later(WRITE_S_MAX, transport.abort)
            self.unsent.add(self, transport.get_write_buffer_size(), transport)

    @override
    def resume_writing(self) -> None:
        self._stop_write_timer()
        super().resume_writing()

    def _stop_write_timer(self) -> None:
        if self._write_timer is not None:
            self._write_timer.cancel()
            self._write_timer = None
            self.unsent.forget(self)

    @override
    def eof_received(self) -> bool:  # type: ignore[override]  # asyncio takes a bool
        """Handle the client's FIN, and return whether the transport stays open for the answers.

        A TLS transport cannot stay open after a FIN.
        """
        self._note_fin()
        return self.transport is not None and self.ssl_context is None

    def _note_fin(self) -> None:
        """Handle a FIN: keep serving recent, complete requests, or else close the connection."""
        if self._fin_timer is not None or self.transport is None:
            return
        is_handling = self._waiter is None and self.task and not self.task.done()
        request_count = len(self._messages) + (1 if is_handling else 0)
        cut_short_count = 1 if self._is_in_body() else 0
        if request_count <= cut_short_count:
            self.force_close()
            return
        young_for_s = self._age.young_for_s()
        clock = self._server.absence.clock
        self._fin_timer = clock.call_later(max(young_for_s, 0), self.drop_work)
        self._close_after_last_request()
        if young_for_s <= 0 or (is_handling and self.is_long_wait):
            self.drop_work()

    def _close_after_last_request(self) -> None:
        if not self._messages:
            self.close()
        if self.task is not None:
            self.task.add_done_callback(lambda _: self._end_after_fin())

    def drop_work(self) -> None:
        """Treat the client's FIN as a hang-up, but finish an answer that has begun.

        A slow reader may need over a second for a large answer. If the caller has really left, its
        side resets the connection.
        """
        if self.is_answering and self._waiter is None and self.ssl_context is None:
            self.close()
        else:
            self._end_after_fin()

    def _end_after_fin(self) -> None:
        self.force_close()
        if self._is_loss_put_off:
            self.connection_lost(None)

    def begin_long_wait(self) -> None:
        """Note that the request is a blocking query or a stream, which a FIN ends at once."""
        self.is_long_wait = True
        if self._fin_timer is not None:
            self._end_after_fin()

    @property
    def has_fin(self) -> bool:
        return self._fin_timer is not None

    def is_gone(self) -> bool:
        # After a standstill, the request may go on before the timer runs.
        if self._fin_timer is not None and self._age.young_for_s() <= 0:
            self.drop_work()
        return self.transport is None

    @override
    def connection_lost(self, exc: BaseException | None) -> None:
        """Clean up after the connection, and call `on_lost`, which wakes a blocking read.

        TLS closes the transport at a FIN, and aiohttp would then drop the pending requests. So in
        that case aiohttp is told of the loss only after those requests.
        """
        is_tls = self.transport is not None and self.ssl_context is not None
        if is_tls and exc is None:
            self._note_fin()  # without a close_notify, `eof_received` is not called
        self._is_loss_put_off = is_tls and self.has_fin and self.transport is not None
        if self._is_loss_put_off:
            return
        if self._fin_timer is not None:
            self._fin_timer.cancel()
            self._fin_timer = None
        self._stop_write_timer()
        self._end_head()
        super().connection_lost(exc)
        if self.on_lost is not None:
            self.on_lost()

    @override
    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> Any:
        """Answer a parser error. After any other error, close the connection without an answer.

        The middleware answers the errors of handlers. What is left comes from writing an answer,
        of which a part may be sent, for a request that may have been carried out.
        """
        if status == HTTPStatus.BAD_REQUEST:
            drop_tracebacks(exc)
            return Malformed(*self._server.judge(exc))
        error = exc or sys.exception()  # aiohttp does not pass a `TimeoutError` on
        if not isinstance(error, ConnectionError):
            self._server.on_defect(request, error)
        drop_tracebacks(error)
        self.force_close()
        return CLOSED


class _Refusal(asyncio.Protocol):
    """Answers the first request of a connection over the limit with 429, and closes it."""

    def __init__(self, answer: bytes) -> None:
        self._answer = answer
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Wait for the request: closing with unread data would discard the answer."""
        # A cast, not `isinstance`: uvloop's TLS transport does not inherit from asyncio's.
        self._transport = cast(asyncio.Transport, transport)
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(REFUSAL_S_MAX, self._transport.abort)

    @override
    def data_received(self, data: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(self._answer)
            self._transport.close()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        if self._timer is not None:
            self._timer.cancel()


class _Abort(asyncio.Protocol):
    """Aborts a connection at once, because it was reset or file descriptors are running out."""

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).abort()


class ConnectionServer(web.Server):
    """aiohttp's low-level server, extended with limits on connections and a graceful shutdown.

    It makes a `Connection` for each client. `judge` answers malformed requests, and `on_defect`
    gets the exceptions that `handler` raises. `on_stop` is called when shutdown begins, and
    `on_stopped` is awaited after the last connection has closed.
    """

    def __init__(
        self,
        handler: Callable[[web.BaseRequest], Awaitable[Any]],
        config: ServerConfig,
        *,
        absence: Absence,
        gates: RequestGates,
        judge: JudgeMalformed,
        on_defect: Callable[[web.BaseRequest, BaseException | None], None],
        on_stop: Callable[[], None],
        on_stopped: Callable[[], Awaitable[None]],
    ) -> None:
        settings: dict[str, Any] = {
            "access_log": None,
            "auto_decompress": False,
            "keepalive_timeout": config.http_idle_s_max,
            "lingering_time": LINGER_S_MAX,
            "max_line_size": config.header_bytes_max,
            "max_field_size": config.header_bytes_max,
            "max_headers": HEADERS_MAX,
            "tcp_keepalive": False,  # aiohttp would raise where `set_option` does not
        }
        super().__init__(handler, request_factory=_Request, **settings)
        self._settings = settings
        self._on_stop = on_stop
        self._on_stopped = on_stopped
        self._counts: Counter[str] = Counter()
        self.unsent = Unsent(config.unsent_bytes_max)
        self.config = config
        self.absence = absence
        self.judge = judge
        self.on_defect = on_defect
        self.refusals = Refusals(header_lines(config.http_response_headers))
        self.connection_count = 0
        self.arrivals = Arrivals(absence.clock, gates, self.refusals.busy)
        self._has_changed = asyncio.Event()
        """Set when a connection has begun or ended."""

    @override
    def __call__(self) -> Any:
        return self._new_connection(self.absence.clock.monotonic_s())

    def _new_connection(self, connected_s: float) -> Connection:
        loop = asyncio.get_running_loop()
        return Connection(self, connected_s, loop=loop, **self._settings)

    def take(
        self,
        accepted: socket.socket,
        host: str,
        tls: dict[str, Any],
        connected_s: float,
    ) -> None:
        """Put an accepted socket, whose client connected at `connected_s`, into the queue."""
        # With TLS no request can wait before the set-up, because the handshake comes first. So a
        # request's age counts from the set-up, which is the time that `__call__` takes.
        serve = self.__call__ if tls else partial(self._new_connection, connected_s)
        address = counted_address(host)
        judge = partial(self.refusal_of, address, accepted.fileno(), is_newcomer=True)
        refusal = judge()
        if refusal is None:
            self.arrivals.add(accepted, address, tls, serve, connected_s)
        elif isinstance(refusal, _Abort):
            accepted.close()
        else:  # over a limit now, but there may be room when its turn comes
            self.arrivals.add(
                accepted, None, tls, lambda: judge() or serve(), connected_s
            )

    def refusal_of(
        self, address: str, descriptor: int, *, is_newcomer: bool = False
    ) -> asyncio.Protocol | None:
        """Return the protocol that refuses a new connection, `None` if there is room.

        Queued connections count towards the limits only if `is_newcomer`, that is, for a socket
        that was just accepted. In a flood, newcomers refill the queue while a connection is being
        set up, so every connection would otherwise be refused after its wait.
        """
        # A connection without an address was reset. Its request can still be read, but no limit or
        # audit line could name the client.
        if not (address and is_for_client(descriptor)):
            return _Abort()
        count, own_count = self.connection_count, self._counts[address]
        if is_newcomer:
            count += self.arrivals.count
            own_count += self.arrivals.counts[address]
        if count >= self.config.connections_max:
            return _Refusal(self.refusals.connections)
        if own_count < self.config.connections_per_address_max:
            return None
        return _Refusal(self.refusals.address)

    def is_near_limit(self, address: str) -> bool:
        """Say whether only a few more connections from this address would be accepted."""
        count = self.connection_count + self.arrivals.count
        count_max = min(self.config.connections_max, most_with_clients())
        own_count = self._counts[address] + self.arrivals.counts[address]
        own_count_max = self.config.connections_per_address_max
        return max(count / count_max, own_count / own_count_max) > NEAR_LIMIT_PART

    @override
    def connection_made(
        self, handler: RequestHandler, transport: asyncio.Transport
    ) -> None:
        assert isinstance(handler, Connection)
        self.connection_count += 1
        self._counts[handler.address] += 1
        self._has_changed.set()
        super().connection_made(handler, transport)

    @override
    def connection_lost(
        self, handler: RequestHandler, exc: BaseException | None = None
    ) -> None:
        assert isinstance(handler, Connection)
        self.connection_count -= 1
        self._counts[handler.address] -= 1
        if not self._counts[handler.address]:
            del self._counts[handler.address]
        self._has_changed.set()
        super().connection_lost(handler, exc)

    @override
    async def shutdown(self, timeout: float | None = None) -> None:
        """Wake blocking reads, let running requests finish, and close every connection."""
        self._on_stop()
        self.arrivals.is_stopping = True
        farewell_s = math.inf if timeout is None else timeout
        if not await self._say_farewell(farewell_s / 2):
            # Connections that are already being set up cannot be turned away, so wait again.
            self.arrivals.turn_all_away()
            await self._say_farewell(farewell_s)
        await self.arrivals.close()
        # Close idle connections now; otherwise `shutdown` waits its timeout for them.
        self.pre_shutdown()
        tasks = [cast(Connection, one).task for one in self.connections]
        await super().shutdown(timeout)
        # aiohttp forgets the task of a client that has left, and awaits none that it cancels. Such
        # a request, for example a restore, would go on after the disk is closed.
        if running := [task for task in tasks if task is not None and task.cancel()]:
            await asyncio.wait(running, timeout=timeout)
        await self._on_stopped()

    async def _say_farewell(self, limit_s: float) -> bool:
        """Wait until all connections are closed or idle; return `False` if `limit_s` runs out."""
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + limit_s
        while self.connection_count or not self.arrivals.is_empty:
            self._has_changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(FAREWELL_S_MAX):
                    await self._has_changed.wait()
            for _ in range(ITERATIONS_TO_FIRST_REQUEST):
                await asyncio.sleep(0)
            if not self._has_changed.is_set() and self.arrivals.is_empty:
                break
            if loop.time() >= ends_s:
                return False
        return True


def header_lines(headers: Mapping[str, str]) -> str:
    """Return the configured response headers as lines, without `X-Content-Type-Options`."""
    known = NO_SNIFFING.decode().partition(":")[0].lower()
    return "".join(
        f"{name}: {text}\r\n" for name, text in headers.items() if name.lower() != known
    )
