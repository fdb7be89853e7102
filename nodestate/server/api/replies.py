"""Defines the replies that handlers return, and writes them to the connection.

Head and body go out in one write, except that large bodies are written in slices. Many answers may
share one body, which is gzipped once for all of them. A large body is gzipped on a thread, because
zlib releases the interpreter lock.
"""

import asyncio
import zlib
from collections import OrderedDict
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Final

from aiohttp import HttpVersion10, web
from aiohttp.hdrs import ACCEPT_ENCODING, EXPECT

from nodestate.errors import drop_tracebacks
from nodestate.system.transports import write_if_open

WRITE_SLICE_BYTES: Final = 256 << 10
"""Large bodies are written in slices of this size, so a slow reader holds no whole copy."""
COPIED_BYTES_MAX: Final = 16 << 10
"""The largest chunk that is joined with its framing and sent in one write. Up to this size, the
copy costs less than three writes."""
STALLED_S_MAX: Final = 20.0
"""How long the reader of an endless stream may leave a slice unread.

This is less than the connection's `WRITE_S_MAX`, so that the reader can still be told why the
stream ends.
"""
GZIP_LEVEL: Final = 3
GZIP_INLINE_BYTES_MAX: Final = 8 << 10
"""The largest body that is compressed on the event loop. Up to this size, compressing takes less
time than handing the body to a thread."""
_GZIP_FRAME: Final = 31  # zlib's wbits for a gzip header and trailer

JSON_TYPE: Final = b"Content-Type: application/json\r\n"
TEXT_TYPE: Final = b"Content-Type: text/plain; charset=utf-8\r\n"
NO_STORE: Final = b"Cache-Control: no-store\r\n"
BYTES_TYPE: Final = b"Content-Type: application/octet-stream\r\n"
VARY: Final = b"Vary: Accept-Encoding\r\n"
_GZIPPED: Final = b"Content-Encoding: gzip\r\n"
NO_SNIFFING: Final = b"X-Content-Type-Options: nosniff\r\n"
"""Keeps browsers from taking users' text for a page or a script."""
_HEAD: Final = b"%b%b%b%bContent-Length: %d\r\n%b%b" + NO_SNIFFING + b"\r\n"
_NO_BUFFERING: Final = b"X-Accel-Buffering: no\r\n"
"""The header that turns off nginx's buffering. Without it, nginx holds back the headers and the
newest lines until its buffer is full."""
_ENDLESS_HEAD: Final = (
    b"%b%b%b%bConnection: close\r\n" + _NO_BUFFERING + NO_SNIFFING + b"\r\n"
)
_CHUNKED: Final = b"Transfer-Encoding: chunked\r\n"
_LAST_CHUNK: Final = b"0\r\n\r\n"
_STATUS_LINES: Final = {
    status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n".encode("ascii")
    for status in HTTPStatus
}


class Body:
    """An encoded body, which many answers may share, and its gzipped form."""

    __slots__ = ("_gzipped", "plain")

    def __init__(self, plain: bytes) -> None:
        self.plain = plain
        self._gzipped: bytes | asyncio.Future[bytes] | None = None

    @classmethod
    def precompressed(cls, plain: bytes) -> Body:
        """Return a body that is gzipped at once and more tightly; call this on a thread."""
        body = cls(plain)
        body._gzipped = zlib.compress(plain, wbits=_GZIP_FRAME)
        return body

    def byte_count(self) -> int:
        """Return the size of the plain body plus that of the gzipped body, if it exists yet."""
        gzipped = self._gzipped if isinstance(self._gzipped, bytes) else b""
        return len(self.plain) + len(gzipped)

    async def gzipped(self) -> bytes:
        """Return the gzipped bytes; concurrent callers share one compression."""
        if self._gzipped is None:
            if len(self.plain) <= GZIP_INLINE_BYTES_MAX:
                self._gzipped = _gzip(self.plain)
            else:
                loop = asyncio.get_running_loop()
                self._gzipped = loop.run_in_executor(None, _gzip, self.plain)
        if isinstance(self._gzipped, bytes):
            return self._gzipped
        # Shielded: a cancelled request must not cancel the compression for the others.
        self._gzipped = await asyncio.shield(self._gzipped)
        return self._gzipped


def _gzip(plain: bytes) -> bytes:
    return zlib.compress(plain, GZIP_LEVEL, _GZIP_FRAME)


MADE_WHILE_SENT: Final = Body(b"")
"""The placeholder body of replies that produce their content while they are sent."""


class Reply:
    """A handler's answer: a status, encoded header lines, and a body."""

    __slots__ = ("body", "closes", "headers", "status")

    def __init__(
        self, status: int, headers: bytes, body: Body, *, closes: bool = False
    ) -> None:
        self.status = status
        self.headers = headers
        self.body = body
        self.closes = closes


class StreamReply(Reply):
    """An answer of known length whose body is produced while it is sent, never gzipped."""

    __slots__ = ("length", "pieces")

    def __init__(
        self, status: int, headers: bytes, length: int, pieces: AsyncIterator[bytes]
    ) -> None:
        super().__init__(status, headers, MADE_WHILE_SENT)
        self.length = length
        self.pieces = pieces


class EndlessReply(Reply):
    """An answer that streams until the client or the server ends it.

    A stalled reader is sent `last_words` and cut off. `release` is called at the end,
    whatever the cause.
    """

    __slots__ = ("last_words", "pieces", "release")

    def __init__(
        self,
        headers: bytes,
        pieces: AsyncGenerator[bytes],
        *,
        last_words: Callable[[], bytes],
        release: Callable[[], None],
    ) -> None:
        super().__init__(200, headers, MADE_WHILE_SENT)
        self.pieces = pieces
        self.last_words = last_words
        self.release = release


class UpgradeReply(Reply):
    """Hands the connection to a WebSocket; `run` also writes the 101 response."""

    __slots__ = ("run", "socket")

    def __init__(
        self, socket: web.WebSocketResponse, run: Callable[[], Awaitable[None]]
    ) -> None:
        super().__init__(101, b"", MADE_WHILE_SENT)
        self.socket = socket
        self.run = run


class _Buffer:
    """A buffer's size, and the connections that it is still being sent to."""

    __slots__ = ("byte_count", "readers")

    def __init__(self) -> None:
        self.byte_count = 0
        self.readers: set[asyncio.Transport] = set()


class Unsent:
    """Counts the bytes that slow readers hold in memory; a shared body counts once.

    Over `bytes_max`, the readers of the oldest buffers are disconnected.
    """

    def __init__(self, bytes_max: int) -> None:
        self.byte_count = 0
        self._bytes_max = bytes_max
        self._kept: OrderedDict[object, _Buffer] = OrderedDict()

    def add(self, thing: object, byte_count: int, reader: asyncio.Transport) -> None:
        """Count a buffer for a reader; that reader is never disconnected by this call."""
        kept = self._kept.setdefault(thing, _Buffer())
        self._kept.move_to_end(thing)
        kept.readers.add(reader)
        self.byte_count += byte_count - kept.byte_count
        kept.byte_count = byte_count
        if self.byte_count <= self._bytes_max:
            return
        for other, older in list(self._kept.items()):
            if self.byte_count > self._bytes_max and reader not in older.readers:
                self.forget(other)
                for slow in older.readers:
                    slow.abort()

    def remove(self, thing: object, reader: asyncio.Transport) -> None:
        """Remove a reader of a buffer; a buffer without readers is no longer counted."""
        kept = self._kept.get(thing)
        if kept is not None:
            kept.readers.discard(reader)
            if not kept.readers:
                self.forget(thing)

    def forget(self, thing: object) -> None:
        """Stop counting a buffer, even if it still has readers."""
        kept = self._kept.pop(thing, None)
        if kept is not None:
            self.byte_count -= kept.byte_count


class Sent:
    """A stand-in for aiohttp's response object, for an answer that is already written.

    aiohttp uses only `keep_alive`, `prepare` and `write_eof` of a response.
    """

    __slots__ = ("keep_alive",)

    def __init__(self, *, keep_alive: bool) -> None:
        self.keep_alive = keep_alive

    async def prepare(self, request: web.BaseRequest) -> None:
        pass

    async def write_eof(self) -> None:
        pass


KEPT_ALIVE: Final = Sent(keep_alive=True)
CLOSED: Final = Sent(keep_alive=False)


@lru_cache(maxsize=2)
def _date_line(now_s: int) -> bytes:
    return f"Date: {formatdate(now_s, usegmt=True)}\r\n".encode("ascii")


@lru_cache(maxsize=256)
def accepts_gzip(accept_encoding: str) -> bool:
    """Say whether `Accept-Encoding` names gzip with a weight above zero; `*` does not count."""
    for part in accept_encoding.split(","):
        name, _, parameters = part.partition(";")
        if name.strip().lower() != "gzip":
            continue
        key, _, weight = parameters.partition("=")
        if key.strip().lower() != "q":
            return True
        try:
            return float(weight) > 0
        except ValueError:
            return False
    return False


async def send(request: web.BaseRequest, reply: Reply, *, now_s: int) -> Sent:
    """Write the answer; raise `ConnectionResetError` if the client has gone."""
    if reply.body is MADE_WHILE_SENT:
        if isinstance(reply, EndlessReply):
            return await _send_endless(request, reply, now_s=now_s)
        if isinstance(reply, UpgradeReply):
            await reply.run()
            drop_tracebacks(reply.socket.exception())
            return CLOSED
        assert isinstance(reply, StreamReply)
        return await _send_stream(request, reply, now_s=now_s)
    content = reply.body.plain
    encoding = b""
    accepted = request.headers.get(ACCEPT_ENCODING)
    if accepted is not None and content and accepts_gzip(accepted):
        content = await reply.body.gzipped()
        encoding = _GZIPPED
    keeps_alive = (
        request.keep_alive
        and not reply.closes
        # We answered without `100 Continue`, so the body may or may not follow, and the
        # start of the next request is unknown: close the connection.
        and (request.content.is_eof() or not waits_to_be_asked(request))
    )
    connection = b"" if keeps_alive else b"Connection: close\r\n"
    if keeps_alive and request.version == HttpVersion10:
        connection = b"Connection: keep-alive\r\n"
    head = _HEAD % (
        _STATUS_LINES[reply.status],
        reply.headers,
        encoding,
        VARY,
        len(content),
        _date_line(now_s),
        connection,
    )
    transport = request.protocol.transport
    if transport is None or transport.is_closing():
        raise ConnectionResetError("the client has gone")
    if request.method == "HEAD":
        transport.write(head)
    elif len(content) <= WRITE_SLICE_BYTES:
        transport.write(head + content)
    else:
        transport.write(head)
        unsent: Unsent = request.protocol.unsent  # type: ignore[attr-defined]  # every connection is one of ours
        unsent.add(reply.body, reply.body.byte_count(), transport)
        try:
            await _write_slices(request, transport, content)
        finally:
            unsent.remove(reply.body, transport)
    if request.protocol.writing_paused:
        await request.writer.drain()
    return KEPT_ALIVE if keeps_alive else CLOSED


def waits_to_be_asked(request: web.BaseRequest) -> bool:
    """Say whether the request has `Expect: 100-continue`."""
    return request.headers.get(EXPECT, "").strip().lower() == "100-continue"


async def _send_stream(
    request: web.BaseRequest, reply: StreamReply, *, now_s: int
) -> Sent:
    """Write the answer while its body is produced, then close the connection.

    `Content-Length` is sent, so that the client can detect a truncated body.
    """
    transport = _open_transport(request)
    transport.write(
        _HEAD
        % (
            _STATUS_LINES[reply.status],
            reply.headers,
            b"",
            VARY,
            reply.length,
            _date_line(now_s),
            b"Connection: close\r\n",
        )
    )
    if request.method == "HEAD":
        return CLOSED
    sent_bytes = 0
    try:
        async for piece in reply.pieces:
            if transport.is_closing():
                raise ConnectionResetError("the client has gone")
            transport.write(piece)
            sent_bytes += len(piece)
            await request.writer.drain()
    finally:
        if sent_bytes != reply.length:
            transport.abort()
    return CLOSED


async def _send_endless(
    request: web.BaseRequest, reply: EndlessReply, *, now_s: int
) -> Sent:
    """Write pieces as they come, with chunked encoding unless the client is HTTP/1.0."""
    is_chunked = request.version != HttpVersion10
    try:
        transport = _open_transport(request)
        transport.write(
            _ENDLESS_HEAD
            % (
                _STATUS_LINES[reply.status],
                reply.headers,
                _CHUNKED if is_chunked else b"",
                _date_line(now_s),
            )
        )
        if request.method == "HEAD":
            return CLOSED
        write = _write_chunk if is_chunked else _write_plain
        async for piece in reply.pieces:
            if not await _write_piece(request, piece, write):
                write(_open_transport(request), reply.last_words())
                break
        if is_chunked:
            write_if_open(transport, _LAST_CHUNK)
    finally:
        await reply.pieces.aclose()
        reply.release()
    return CLOSED


async def _write_piece(
    request: web.BaseRequest,
    piece: bytes,
    write: Callable[[asyncio.Transport, bytes | memoryview], None],
) -> bool:
    """Write a piece in slices; false if the reader stalled for `STALLED_S_MAX`."""
    rest = memoryview(piece)
    while rest:
        part, rest = rest[:WRITE_SLICE_BYTES], rest[WRITE_SLICE_BYTES:]
        write(_open_transport(request), part)
        if request.protocol.writing_paused:
            try:
                async with asyncio.timeout(STALLED_S_MAX):
                    await request.writer.drain()
            except TimeoutError:
                # Finish the piece, so that `last_words` begin on a line of their own.
                if rest:
                    write(_open_transport(request), rest)
                return False
    return True


def _write_plain(transport: asyncio.Transport, part: bytes | memoryview) -> None:
    transport.write(part)


def _write_chunk(transport: asyncio.Transport, part: bytes | memoryview) -> None:
    if len(part) <= COPIED_BYTES_MAX:
        transport.write(b"".join((b"%x\r\n" % len(part), part, b"\r\n")))
        return
    # Three writes avoid a copy: all streams that send this part share its bytes.
    transport.write(b"%x\r\n" % len(part))
    transport.write(part)
    transport.write(b"\r\n")


def _open_transport(request: web.BaseRequest) -> asyncio.Transport:
    transport = request.transport
    if transport is None or transport.is_closing():
        raise ConnectionResetError("the client has gone")
    return transport


async def _write_slices(
    request: web.BaseRequest, transport: asyncio.Transport, content: bytes
) -> None:
    view = memoryview(content)
    for start in range(0, len(content), WRITE_SLICE_BYTES):
        if transport.is_closing():
            raise ConnectionResetError("the client has gone")
        transport.write(view[start : start + WRITE_SLICE_BYTES])
        await request.writer.drain()
        # `drain` does not yield while the reader keeps up: let other requests run.
        await asyncio.sleep(0)
