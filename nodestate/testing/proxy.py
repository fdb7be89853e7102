"""An HTTP proxy that passes bytes on unchanged, except for requests that a fault hits.

It reads just enough of HTTP/1.1 to find where each request ends. Of answers it reads only
the status, so blocking queries and endless streams work as they do without it.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from hashlib import sha256
from http.client import responses
from typing import Final

from nodestate.config.settings import split_address
from nodestate.wire.nodes import PROBE_HEADER

PIECE_BYTES: Final = 64 << 10
HEAD_BYTES_MAX: Final = 2 << 20
HELD_BYTES_MAX: Final = 64 << 20
"""A request that a fault hits is kept in memory; a larger one ends its connection."""
ANSWER_S_MAX: Final = 10.0
"""How long the end of a fault waits for answers to the writes that it held back."""
PROBE_S: Final = 0.1
BACKLOG_MAX: Final = 1024

_HEAD_END: Final = b"\r\n\r\n"
_REQUEST_LINE: Final = re.compile(rb"\s*(\S+) ([^\s?]+)(\S*) HTTP/1\.[01]\r\n")
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] (?!100)(\d{3})")
_LENGTH: Final = re.compile(rb"(?im)^content-length:[ \t]*(\d+)")
_CHUNKED: Final = re.compile(rb"(?im)^transfer-encoding:.*chunked")
_EXPECT: Final = re.compile(rb"(?im)^expect:[ \t]*100-continue\r\n")
_UPGRADE: Final = re.compile(rb"(?im)^upgrade:[ \t]*websocket")
_KEY: Final = re.compile(rb"(?im)^idempotency-key:[ \t]*([!-~]{1,255})[ \t]*\r\n")
_BROKEN: Final = (OSError, EOFError, ValueError, asyncio.LimitOverrunError)


@dataclass(eq=False, kw_only=True)
class RequestFault:
    """A fault for some requests; `hits` lists those it hit, like `POST /v1/jobs`."""

    method: str | None = None
    path: str = "*"
    skip: int = 0
    times: int | None = None
    delay_s: float = 0.0
    is_forwarded: bool = True
    answer: bytes | None = None
    """Sent in place of the server's answer; then the connection is closed."""
    before_answer: Callable[[], Awaitable[None]] | None = None
    """Is awaited when the server has handled the request."""
    hits: list[str] = field(default_factory=list)
    ended: asyncio.Event = field(default_factory=asyncio.Event, repr=False)
    writes: list[asyncio.Event] = field(default_factory=list, repr=False)
    """One event for each write that was hit, set once the proxy has finished with it."""

    def takes(self, method: str, path: str) -> bool:
        """Say whether the fault hits this request, and count the request."""
        if self.method is not None and self.method.upper() != method:
            return False
        if not fnmatchcase(path, self.path) or len(self.hits) == self.times:
            return False
        if self.skip:
            self.skip -= 1
            return False
        self.hits.append(f"{method} {path}")
        return True

    async def end(self) -> None:
        """Release held requests, and await the writes: none may reach the next test."""
        self.ended.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(ANSWER_S_MAX):
                for write in self.writes:
                    await write.wait()


@dataclass(eq=False)
class Exchange:
    """A request to the `server` at `host:port`, and the status that its client got."""

    server: str
    method: str
    path: str
    query: str
    status: str = ""
    key_salt: str = ""
    """If set, the server gets another `Idempotency-Key`, which is made of both."""

    def note_answer(self, piece: bytes) -> None:
        if not self.status and (line := _STATUS_LINE.match(piece)):
            self.status = line[1].decode()

    def text(self) -> str:
        answer = self.status or "no answer"
        return f"{self.method} {self.path}{self.query} to {self.server}: {answer}"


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
    return "\r\n".join(lines).encode() + _HEAD_END + content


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
    """Listens at `front` for the server at `back`; both are `host:port`."""

    def __init__(self, front: str, back: str, choose: ChooseFault) -> None:
        self._name = front
        self._front = split_address(front)
        self._back = split_address(back)
        self._choose = choose
        self._listener: asyncio.Server | None = None
        self._opening = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()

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
        """Close before the loop's tasks are cancelled, or their new sockets leak."""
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
                _, writer = await asyncio.open_connection(*self._back)
                writer.close()
                await self.listen()

    def _accept(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        passage = _Passage(reader, writer, self._name, self._back, self._choose)
        task = asyncio.create_task(passage.serve())
        # `close` waits for the client to read the rest, and a stopping loop cannot.
        task.add_done_callback(
            lambda _: writer.transport.abort() if task.cancelled() else writer.close()
        )
        self._own(task)

    def _own(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


class _Passage:
    """A client's connection, and the proxy's matching connection to the server."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        front: str,
        back: tuple[str, int],
        choose: ChooseFault,
    ) -> None:
        self._exchange = Exchange(front, "", "", "")
        self._reader = reader
        self._writer = writer
        self._back = back
        self._choose = choose
        self._server: asyncio.StreamWriter | None = None
        self._answers: asyncio.Task[None] | None = None

    async def serve(self) -> None:
        try:
            with suppress(*_BROKEN):
                while await self._pass_request():
                    pass
            # The client may have closed only its own direction, and still be reading.
            if self._server is not None and self._answers is not None:
                with suppress(OSError):
                    if not self._server.is_closing():
                        self._server.write_eof()
                    await self._answers
        finally:
            self._hang_up_on_server()

    async def _pass_request(self) -> bool:
        """Handle one request, and say whether another can follow."""
        head = await self._reader.readuntil(_HEAD_END)
        line = _REQUEST_LINE.match(head)
        # When a probe is sent depends on time, so it would shift the count of requests.
        if line is not None and PROBE_HEADER.encode() not in head:
            method, path, query = (part.decode("latin-1") for part in line.groups())
            self._exchange = Exchange(self._exchange.server, method, path, query)
            fault = await self._choose(self._exchange)
            if salt := self._exchange.key_salt.encode():
                head = _KEY.sub(lambda key: _salted(key[1], salt), head)
            if fault:
                done = asyncio.Event()
                if method not in {"GET", "HEAD"}:
                    fault.writes.append(done)
                try:
                    return await self._break_request(head, fault)
                finally:
                    done.set()
        if self._server is None:
            answers, self._server = await asyncio.open_connection(*self._back)
            self._answers = asyncio.create_task(self._pass_answers(answers))
        self._server.write(head)
        if line is None or _UPGRADE.search(head):
            await _copy(self._reader, self._server)
            return False
        async with aclosing(self._body(head)) as pieces:
            async for piece in pieces:
                self._server.write(piece)
                await self._server.drain()
        return True

    async def _break_request(self, head: bytes, fault: RequestFault) -> bool:
        # On a new connection, the first bytes that come are the answer to this request.
        self._hang_up_on_server()
        if _EXPECT.search(head):
            self._writer.write(b"HTTP/1.1 100 Continue" + _HEAD_END)
        request = bytearray(_EXPECT.sub(b"", head))
        async with aclosing(self._body(head)) as pieces:
            async for piece in pieces:
                request += piece
                if len(request) > HELD_BYTES_MAX:
                    return False
        if fault.delay_s:
            with suppress(TimeoutError):
                async with asyncio.timeout(fault.delay_s):
                    await fault.ended.wait()
        if fault.is_forwarded:
            answers, self._server = await asyncio.open_connection(*self._back)
            self._server.write(request)
            first = await answers.read(PIECE_BYTES)
            if fault.before_answer is not None:
                await fault.before_answer()
            if fault.answer is None:
                self._exchange.note_answer(first)
                self._writer.write(first)
                self._answers = asyncio.create_task(self._pass_answers(answers))
                return True
        answer = fault.answer or b""
        if head.startswith(b"HEAD "):
            answer = b"".join(answer.partition(_HEAD_END)[:2])
        self._exchange.note_answer(answer)
        self._writer.write(answer)
        return False

    async def _body(self, head: bytes) -> AsyncGenerator[bytes, None]:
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

    async def _pass_answers(self, answers: asyncio.StreamReader) -> None:
        with suppress(OSError):
            while piece := await answers.read(PIECE_BYTES):
                self._exchange.note_answer(piece)
                self._writer.write(piece)
                await self._writer.drain()
        self._writer.close()

    def _hang_up_on_server(self) -> None:
        if self._answers is not None:
            self._answers.cancel()
        if self._server is not None:
            self._server.close()
        self._answers = self._server = None


def _salted(key: bytes, salt: bytes) -> bytes:
    return b"Idempotency-Key: %s\r\n" % sha256(salt + b" " + key).hexdigest().encode()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while piece := await reader.read(PIECE_BYTES):
        writer.write(piece)
        await writer.drain()
