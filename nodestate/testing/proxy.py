"""An HTTP proxy that passes bytes on unchanged, except for requests that a fault hits.

The proxy parses just enough of HTTP/1.1 to find where each request ends. In answers it parses only
the status, so blocking queries and endless streams work as they do without a proxy. The exceptions
are the faults `new_index` and `half_answer`.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from hashlib import sha256
from http.client import responses
from typing import ClassVar, Final, override
from urllib.parse import parse_qsl

from nodestate.config.settings import split_address
from nodestate.testing.indexes import IN_JSON, real_request, shifted_body, shifted_head
from nodestate.wire.nodes import PROBE_HEADER

PIECE_BYTES: Final = 64 << 10
HEAD_BYTES_MAX: Final = 2 << 20
HELD_BYTES_MAX: Final = 64 << 20
"""The maximum size of a request's body if a fault hits the request.

The proxy keeps such a body in memory, and closes the connection if the body is larger.
"""
ANSWER_S_MAX: Final = 10.0
"""How long a fault that is ending waits for the answers to the writes that it delayed."""
PROBE_S: Final = 0.1
BACKLOG_MAX: Final = 1024
HEAD_END: Final = b"\r\n\r\n"
EVENTS: Final = b'"Events"'
"""What a line of an event stream contains, unless it is a heartbeat."""

_REQUEST_LINE: Final = re.compile(rb"\s*(\S+) ([^\s?]+)(\S*) HTTP/1\.[01]\r\n")
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] (?!100)(\d{3})")
_LENGTH: Final = re.compile(rb"(?im)^content-length:[ \t]*(\d+)")
_CHUNKED: Final = re.compile(rb"(?im)^transfer-encoding:.*chunked")
_EXPECT: Final = re.compile(rb"(?im)^expect:[ \t]*100-continue\r\n")
_UPGRADE: Final = re.compile(rb"(?im)^upgrade:[ \t]*websocket")
_KEY: Final = re.compile(rb"(?im)^idempotency-key:[ \t]*([!-~]{1,255})[ \t]*\r\n")
_JSON: Final = re.compile(rb"(?im)^content-type:.*json")
_TOKEN_IN_QUERY: Final = re.compile(r"(?i)([?&](?:x-nomad-)?token=)[^&]+")
_BROKEN: Final = (OSError, EOFError, ValueError, asyncio.LimitOverrunError)


@dataclass(eq=False, kw_only=True)
class ProxyFault:
    """The base class of the faults that the proxies inject.

    `hits` lists the requests that the fault has hit, such as `POST /v1/jobs`. The methods are
    hooks, which are called on the proxies' event loop. A subclass overrides those it needs.
    """

    name: ClassVar[str] = ""
    """The name of the `HttpFaults` method that injects this fault, for messages."""
    shifts_indexes: ClassVar[bool] = False
    """Whether the proxies make the cluster look like another one during the fault; see `indexes`.
    """
    hits: list[str] = field(default_factory=list)
    ended: asyncio.Event = field(default_factory=asyncio.Event, repr=False)

    def strike(self, passage: Passage) -> None:
        """Act on an open connection; called for each when the fault begins, or becomes due."""

    def on_connection(self, passage: Passage) -> None:
        """Act on a new connection."""

    def on_request(self, passage: Passage) -> None:
        """Act on a connection's new request or health check, before the server gets it."""

    async def on_leave(self, passage: Passage) -> None:
        """Note that a connection's client has stopped sending."""

    def tear(self, exchange: Exchange, piece: bytes) -> bytes | None:  # noqa: ARG002  a hook
        """Return the start of this piece of an answer, if the connection is to end behind it."""
        return None

    def on_answer(self, exchange: Exchange, piece: bytes) -> None:
        """Note a piece of an answer that was sent to the client."""

    async def end(self) -> None:
        self.ended.set()


@dataclass(eq=False, kw_only=True)
class AimedFault(ProxyFault):
    """The base class of the faults that hit only some requests; `Which` explains the fields."""

    method: str | None = None
    path: str = "*"
    skip: int = 0
    times: int | None = None
    fits: Callable[[Exchange], bool] = field(default=lambda _: True, repr=False)
    """Says whether the fault can hit a request at all."""

    def takes(self, exchange: Exchange) -> bool:
        """Say whether the fault hits this request, and count the request."""
        if self.method is not None and self.method.upper() != exchange.method:
            return False
        if not fnmatchcase(exchange.path, self.path) or len(self.hits) == self.times:
            return False
        if not self.fits(exchange):
            return False
        if self.skip:
            self.skip -= 1
            return False
        self.hits.append(f"{exchange.method} {exchange.path}")
        return True


@dataclass(eq=False, kw_only=True)
class RequestFault(AimedFault):
    """A fault that delays or drops the requests that match, or replaces their answers."""

    delay_s: float = 0.0
    is_forwarded: bool = True
    answer: bytes | None = None
    """If set, this is sent in place of the server's answer, and the connection is then closed."""
    keeps_denial: bool = False
    """Whether a 403 of the server is sent in place of `answer`."""
    before_answer: Callable[[], Awaitable[None]] | None = None
    """A hook that is awaited once the server has handled the request."""
    before_head: Callable[[bytes], Awaitable[None]] | None = None
    """A hook that gets the head of the server's answer, and is awaited before the client gets that
    answer."""
    writes: list[asyncio.Event] = field(default_factory=list, repr=False)
    """One event for each write that was hit, set once the proxy has finished with it."""

    @override
    async def end(self) -> None:
        """Release the delayed requests, and wait for the writes among them to finish.

        Otherwise a write could reach the server during the next test.
        """
        await super().end()
        with suppress(TimeoutError):
            async with asyncio.timeout(ANSWER_S_MAX):
                for write in self.writes:
                    await write.wait()


@dataclass(eq=False)
class Exchange:
    """One request that passes a proxy, and the status of the answer that its client got.

    `server` is the `host:port` at which the server's proxy listens. A *watch* is a blocking query
    or an event stream. Requests that differ only in `index` and `wait` have the same `subject`.
    """

    server: str
    method: str
    path: str
    query: str
    status: str = ""
    has_content: bool = False
    """Whether the answer has begun; for an event stream, whether an event has come."""
    is_torn: bool = False
    """Whether a fault has ended the connection in the middle of the answer."""
    detour: tuple[str, int] | None = None
    """If set, the request goes to this host and port, in place of the proxy's server."""
    key_salt: str = ""
    """If set, the request's `Idempotency-Key` is replaced by a hash of this salt and the key."""
    is_connected: Callable[[], bool] = field(default=lambda: False, repr=False)
    kept: bytearray = field(default_factory=bytearray, repr=False)
    change_head: Callable[[bytes, bytes], bytes] | None = field(
        default=None, repr=False
    )
    """A hook that takes the request's head and body, and returns the head to send to the server."""
    on_piece: Callable[[bytes], None] | None = field(default=None, repr=False)
    """A hook that is called with each piece of the answer."""

    def __post_init__(self) -> None:
        asked = dict(parse_qsl(self.query[1:], keep_blank_values=True))
        index, wait = asked.pop("index", "").strip("0"), asked.pop("wait", "")
        is_blocking = bool(index or (wait and asked.get("since", "").strip("0")))
        is_read = self.method == "GET"
        self.is_stream = is_read and self.path.endswith("/v1/event/stream")
        self.is_watch = self.is_stream or (is_read and is_blocking)
        self.is_stale = is_read and asked.get("stale", "0") not in {"0", "false"}
        self.skips_leader = self.is_stale or asked.get("consistent") in {"0", "false"}
        self.subject = f"{self.method} {self.path} {sorted(asked.items())}"

    @property
    def is_open(self) -> bool:
        """Say whether the client waits for the answer, or for more of a stream."""
        is_streaming = self.is_stream and self.status == "200"
        return (is_streaming or not self.status) and self.is_connected()

    @property
    def is_open_watch(self) -> bool:
        return self.is_watch and self.is_open

    def note_answer(self, piece: bytes) -> None:
        if not self.status and (line := _STATUS_LINE.match(piece)):
            self.status = line[1].decode()
        self.has_content = self.has_content or not self.is_stream or EVENTS in piece
        if self.on_piece is not None:
            self.on_piece(piece)

    @property
    def outcome(self) -> str:
        return f"half of {self.status}" if self.is_torn else self.status or "no answer"

    def text(self) -> str:
        query = _TOKEN_IN_QUERY.sub(r"\1<token>", self.query)
        return f"{self.method} {self.path}{query} to {self.server}: {self.outcome}"


ChooseFault = Callable[[Exchange], Awaitable[RequestFault | None]]
"""Returns the fault, if any, for a request."""


def plain_answer(status: int, body: str, headers: dict[str, str]) -> bytes:
    content = body.encode()
    fields = {
        "Content-Type": "text/plain; charset=utf-8",
        **{name.title(): value for name, value in headers.items()},
        "Content-Length": len(content),
        "Connection": "close",
    }
    lines = [f"HTTP/1.1 {status} {responses.get(status, '')}"]
    lines += [f"{name}: {value}" for name, value in fields.items()]
    if not all(line.isprintable() for line in lines):
        raise ValueError("headers: one has a line end or another control character")
    return "\r\n".join(lines).encode() + HEAD_END + content


async def close_listener(listener: asyncio.AbstractServer) -> None:
    """Close a listener, after handing accepted sockets to their protocols.

    asyncio leaks a socket that it accepted in the last turns before a plain `close`.
    """
    if isinstance(listener, asyncio.Server):
        for listening in listener.sockets:
            asyncio.get_running_loop().remove_reader(listening.fileno())
        for _ in range(4):
            await asyncio.sleep(0)
    listener.close()


class Proxy:
    """The proxy of one server: it listens at `front`, and forwards requests to `back`.

    Both addresses are `host:port`. `choose` is asked which fault, if any, hits a request.
    """

    def __init__(self, front: str, back: str, choose: ChooseFault) -> None:
        self.faults: list[ProxyFault] = []
        self.passages: dict[asyncio.Task[None], Passage] = {}
        self.name = front
        self._front = split_address(front)
        self.back = split_address(back)
        self.choose = choose
        self._listener: asyncio.Server | None = None
        self._opening = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def shifts_indexes(self) -> bool:
        return any(fault.shifts_indexes for fault in self.faults)

    async def listen(self) -> None:
        """Accept connections; safe to call twice."""
        async with self._opening:
            if self._listener is None:
                self._listener = await asyncio.start_server(
                    self._accept,
                    *self._front,
                    limit=HEAD_BYTES_MAX,
                    backlog=BACKLOG_MAX,
                )

    async def refuse_until_back(self) -> None:
        """Refuse connections, like a server that is down, until the server is back."""
        async with self._opening:
            if self._listener is not None:
                await close_listener(self._listener)
                self._listener = None
                self._own(asyncio.create_task(self._probe()))

    async def close(self) -> None:
        """Stop listening, and end all connections.

        Call this before the event loop's tasks are cancelled, or sockets that they have just opened
        leak.
        """
        async with self._opening:
            if self._listener is not None:
                await close_listener(self._listener)
                self._listener = None
            for task in self._tasks:
                task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _probe(self) -> None:
        while self._listener is None:
            await asyncio.sleep(PROBE_S)
            with suppress(OSError):
                _, writer = await asyncio.open_connection(*self.back)
                writer.close()
                await self.listen()

    def _accept(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        passage = Passage(reader, writer, self)
        for fault in self.faults:
            fault.on_connection(passage)
        task = asyncio.create_task(passage.serve())
        self.passages[task] = passage
        task.add_done_callback(self.passages.pop)
        # A cancelled task aborts its connection: `close` would wait for the client to read the
        # rest, and a loop that is stopping cannot wait.
        task.add_done_callback(
            lambda _: writer.transport.abort() if task.cancelled() else writer.close()
        )
        self._own(task)

    def _own(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


class Passage:
    """A client's connection, and the proxy's matching connection to the server."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, proxy: Proxy
    ) -> None:
        self.exchange = Exchange(proxy.name, "", "", "")
        self._reader = reader
        self.client = writer
        self._proxy = proxy
        self.is_stalled = False
        self._server: asyncio.StreamWriter | None = None
        self._answers: asyncio.Task[None] | None = None

    async def serve(self) -> None:
        try:
            with suppress(*_BROKEN):
                while await self._pass_request():
                    pass
            with suppress(OSError):
                while self.is_stalled and await self._reader.read(PIECE_BYTES):
                    pass
            for fault in tuple(self._proxy.faults):  # the hook may end a fault
                await fault.on_leave(self)
            # The client may have closed only its own direction, and still be reading.
            if self._server is not None and self._answers is not None:
                with suppress(OSError):
                    if not self._server.is_closing():
                        self._server.write_eof()
                    await self._answers
        finally:
            self._hang_up_on_server()

    def _is_connected(self) -> bool:
        is_gone = self._reader.at_eof() or self.client.is_closing()
        return not (is_gone or self.is_stalled)

    def send(self, piece: bytes) -> None:
        """Send a piece of an answer to the client, unless the connection is stalled or closing."""
        if self.is_stalled or self.client.is_closing():
            return
        for fault in self._proxy.faults:
            if (start := fault.tear(self.exchange, piece)) is not None:
                self.exchange.is_torn = True
                piece = start
                break
        self.exchange.note_answer(piece)
        self.client.write(piece)
        if self.exchange.is_torn:
            self.client.close()
            return
        for fault in self._proxy.faults:
            fault.on_answer(self.exchange, piece)

    async def _pass_request(self) -> bool:
        """Handle one request, and say whether another can follow."""
        head = await self._reader.readuntil(HEAD_END)
        if self.exchange.detour is not None:
            self._hang_up_on_server()
        line = _REQUEST_LINE.match(head)
        exchange = self.exchange = Exchange(self._proxy.name, "", "", "")
        fault = None
        # The client's own health checks bypass the request faults. Their timing varies, so they
        # would shift the count of requests.
        if line is not None and PROBE_HEADER.encode() not in head:
            method, path, query = (part.decode("latin-1") for part in line.groups())
            exchange = self.exchange = Exchange(self._proxy.name, method, path, query)
            exchange.is_connected = self._is_connected
            fault = await self._proxy.choose(exchange)
            is_shifted = self._proxy.shifts_indexes and not _UPGRADE.search(head)
            if is_shifted or exchange.change_head or exchange.detour:
                # Only a request that is held whole can be rewritten.
                fault = fault or RequestFault()
            if salt := exchange.key_salt.encode():
                head = _KEY.sub(lambda key: _salted(key[1], salt), head)
        for one in self._proxy.faults:
            one.on_request(self)
        if self.is_stalled:
            return False
        if fault:
            done = asyncio.Event()
            if exchange.method not in {"GET", "HEAD"}:
                fault.writes.append(done)
            try:
                return await self._break_request(head, fault)
            finally:
                done.set()
        if self._server is None:
            answers, self._server = await asyncio.open_connection(*self._proxy.back)
            self._answers = asyncio.create_task(self._pass_answers(answers, False))
        self._server.write(head)
        if line is None or _UPGRADE.search(head):
            while piece := await self._reader.read(PIECE_BYTES):
                self._server.write(piece)
                await self._server.drain()
            return False
        async with aclosing(self._body(head)) as pieces:
            async for piece in pieces:
                self._server.write(piece)
                await self._server.drain()
        return True

    async def _break_request(self, head: bytes, fault: RequestFault) -> bool:
        # Use a new connection to the server, so that the first bytes that come from it are the
        # answer to this request.
        self._hang_up_on_server()
        if _EXPECT.search(head):
            self.client.write(b"HTTP/1.1 100 Continue" + HEAD_END)
        head, body = _EXPECT.sub(b"", head), bytearray()
        async with aclosing(self._body(head)) as pieces:
            async for piece in pieces:
                body += piece
                if len(body) > HELD_BYTES_MAX:
                    return False
        if self.exchange.change_head is not None:
            head = self.exchange.change_head(head, bytes(body))
        if fault.delay_s:
            with suppress(TimeoutError):
                async with asyncio.timeout(fault.delay_s):
                    await fault.ended.wait()
        if fault.is_forwarded:
            back = self.exchange.detour or self._proxy.back
            answers, self._server = await asyncio.open_connection(*back)
            is_shifted = self._proxy.shifts_indexes
            self._server.write(real_request(head, body) if is_shifted else head + body)
            first = await answers.readline()
            if fault.before_answer is not None:
                await fault.before_answer()
            if fault.answer is None or (fault.keeps_denial and b" 403 " in first):
                # The fault may have ended while the server waited.
                is_shifted = is_shifted and self._proxy.shifts_indexes
                if is_shifted or fault.before_head:
                    first += await answers.readuntil(HEAD_END)
                if fault.before_head is not None:
                    await fault.before_head(first)
                self.send(shifted_head(first, head) if is_shifted else first)
                shifts = is_shifted and bool(_JSON.search(first))
                self._answers = asyncio.create_task(self._pass_answers(answers, shifts))
                return True
        answer = fault.answer or b""
        if head.startswith(b"HEAD "):
            answer = b"".join(answer.partition(HEAD_END)[:2])
        self.send(answer)
        return False

    async def _body(self, head: bytes) -> AsyncGenerator[bytes]:
        """Yield a request's body as it was sent, with the framing of its chunks."""
        reader = self._reader
        is_chunked = _CHUNKED.search(head) is not None
        length = _LENGTH.search(head)
        left = int(length[1]) if length and not is_chunked else 0
        while left > 0 or is_chunked:
            if left > 0:
                piece = await reader.read(min(left, PIECE_BYTES))
                if not piece:
                    raise EOFError
                left -= len(piece)
                yield piece
                continue
            yield (line := await reader.readuntil(b"\r\n"))
            if size := int(line.partition(b";")[0], 16):
                left = size + len(b"\r\n")
                continue
            while line != b"\r\n":  # trailers
                yield (line := await reader.readuntil(b"\r\n"))
            return

    async def _pass_answers(self, answers: asyncio.StreamReader, shifts: bool) -> None:
        with suppress(OSError):
            while piece := await answers.read(PIECE_BYTES):
                while shifts and piece[-1] not in b",]}\n" and not answers.at_eof():
                    piece += await answers.read(PIECE_BYTES)  # the rest of an index
                is_shifted = shifts and self._proxy.shifts_indexes
                self.send(shifted_body(piece) if is_shifted else piece)
                await self.client.drain()
                # The fault has ended, so the indexes have fallen. Close the stream, as a real
                # change of cluster would: tools check the cluster when they reconnect.
                has_fallen = shifts and not is_shifted and IN_JSON.search(piece)
                if has_fallen and self.exchange.is_stream and piece.endswith(b"\n"):
                    break
        if not self.is_stalled:
            self.client.close()

    def _hang_up_on_server(self) -> None:
        if self._answers is not None:
            self._answers.cancel()
        if self._server is not None:
            self._server.close()
        self._answers = self._server = None


def _salted(key: bytes, salt: bytes) -> bytes:
    return b"Idempotency-Key: %s\r\n" % sha256(salt + b" " + key).hexdigest().encode()
