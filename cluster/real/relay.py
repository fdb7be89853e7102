"""TCP relays that inject network faults between servers, and from clients.

A relay listens at a server's advertised address, and forwards to its real one. Each
direction between two parties is a `Link`, whose traffic can be held, delayed, throttled
or cut off in the middle of a message.

TCP's guarantee holds: bytes arrive unchanged and in order, or the connection ends.
"""

import asyncio
import random
import socket
import struct
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple, cast, override

import msgspec

from nodestate.config.settings import split_address
from nodestate.testing.proxy import close_listener

KEPT_BYTES_MAX: Final = 1 << 20
"""How much a link buffers for one connection before it stops reading."""
UNACKED_S_MAX: Final = 5.0
"""How long data may be held before the connection is reset, like a TCP timeout."""
THROTTLED_S: Final = 0.05
"""A throttled link forwards pieces that each take this long."""
HELLO_BYTES_MAX: Final = 16 << 10
LENGTH_BYTES: Final = 4
CLIENTS: Final = "clients"
"""The name for all clients together, as the sender or receiver of a link."""
SNAPSHOT_CHUNK: Final = 18
"""The wire tag of snapshot chunk messages."""
_TLS_HANDSHAKE: Final = 0x16
_RESET: Final = struct.pack("ii", 1, 0)


class Link:
    """The traffic from one party to another, with its current faults and their counters.

    A party is a server, or all clients together.
    """

    def __init__(self, sender: str, receiver: str, draw: random.Random) -> None:
        self.sender = sender
        self.receiver = receiver
        self.is_held = False
        self.is_refused = False
        self.delay_s = 0.0
        self.jitter_s = 0.0
        self.bytes_per_s = 0
        self.cut_at_chunk = 0
        """If this is n > 0, the connection breaks in the middle of the n-th next snapshot chunk."""
        self.chunk_count = 0
        """How many snapshot chunks were sent over the link."""
        self.affected_count = 0
        """How often a fault affected traffic."""
        self._draw = draw
        self._free_at_s = 0.0
        self._streams: set[_Stream] = set()

    @property
    def is_plain(self) -> bool:
        """Say whether traffic passes without any delay."""
        return not (self.is_held or self.delay_s or self.jitter_s or self.bytes_per_s)

    @property
    def is_used(self) -> bool:
        """Say whether a connection uses the link."""
        return bool(self._streams)

    def hold(self) -> None:
        """Block traffic; it is buffered for up to `UNACKED_S_MAX`."""
        self.is_held = True

    def heal(self) -> None:
        """Remove all faults, and deliver held traffic first."""
        self.is_held = self.is_refused = False
        self.delay_s = self.jitter_s = 0.0
        self.bytes_per_s = self.cut_at_chunk = 0
        for stream in tuple(self._streams):
            stream.pump()

    def break_connections(self) -> None:
        """Reset the open connections, at both ends."""
        for stream in tuple(self._streams):
            self.affected_count += 1
            stream.reset()

    def hang_up_on_sender(self) -> None:
        """Reset only the sender's ends; bytes in flight still arrive."""
        for stream in tuple(self._streams):
            self.affected_count += 1
            stream.hang_up_on_source()

    def due_s(self, now_s: float, byte_count: int) -> float:
        """Return the arrival time of bytes that are sent now."""
        due_s = now_s + self.delay_s
        if self.jitter_s:
            due_s += self._draw.uniform(0, self.jitter_s)
        if self.bytes_per_s:
            start_s = max(now_s, self._free_at_s)
            self._free_at_s = start_s + byte_count / self.bytes_per_s
            due_s += self._free_at_s - now_s
        return due_s

    def add(self, stream: _Stream) -> None:
        self._streams.add(stream)

    def remove(self, stream: _Stream) -> None:
        self._streams.discard(stream)


class Links:
    """All links of a cluster, by sender and receiver."""

    def __init__(self, seed: int = 0) -> None:
        self._seed = seed
        self._links: dict[tuple[str, str], Link] = {}

    def link(self, sender: str, receiver: str) -> Link:
        """Return the link from one party to another, creating it on first use."""
        known = self._links.get((sender, receiver))
        if known is None:
            draw = random.Random(f"{self._seed}/{sender}/{receiver}")  # noqa: S311  no secrets
            known = self._links[sender, receiver] = Link(sender, receiver, draw)
        return known

    def heal(self) -> None:
        for link in tuple(self._links.values()):
            link.heal()


class _Piece(NamedTuple):
    """Bytes in flight; empty `data` stands for the end of the connection."""

    sent_s: float
    due_s: float
    data: bytes


class _Stream:
    """One direction of a relayed connection."""

    def __init__(
        self,
        source: asyncio.Transport,
        sink: asyncio.Transport,
        link: Link,
        *,
        has_messages: bool,
    ) -> None:
        self._source = source
        self._sink = sink
        self._link = link
        self._messages = _Messages() if has_messages else None
        self._pieces: deque[_Piece] = deque()
        self._kept_bytes = 0
        self._last_due_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()
        link.add(self)

    def take(self, data: bytes) -> None:
        """Forward bytes from the source, subject to the link's faults."""
        link = self._link
        if self._messages is not None:
            chunk_count = self._messages.feed(data)
            link.chunk_count += chunk_count
            if chunk_count and link.cut_at_chunk:
                link.cut_at_chunk = max(0, link.cut_at_chunk - chunk_count)
                if not link.cut_at_chunk:
                    self._cut_short(data)
                    return
        if self._sink.is_closing():
            return
        if link.is_plain and not self._pieces:
            self._sink.write(data)
            return
        link.affected_count += 1
        step = max(1, int(link.bytes_per_s * THROTTLED_S))
        size = step if link.bytes_per_s else len(data)
        for start in range(0, len(data), size):
            self._keep(data[start : start + size])
        if self._kept_bytes > KEPT_BYTES_MAX and not self._source.is_closing():
            self._source.pause_reading()
        self.pump()

    def end(self) -> None:
        """Close the sink, after delivering all bytes in flight."""
        self._keep(b"")
        self.pump()

    def pump(self) -> None:
        """Deliver the pieces that are due, and set a timer for the rest."""
        link = self._link
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._pieces:
            piece = self._pieces[0]
            due_s = piece.due_s
            if link.is_held:
                due_s = piece.sent_s + UNACKED_S_MAX
            if due_s > self._loop.time():
                self._timer = self._loop.call_at(due_s, self.pump)
                return
            if link.is_held:
                self.reset()
                return
            self._pieces.popleft()
            self._kept_bytes -= len(piece.data)
            self._deliver(piece.data)
        if not self._source.is_closing():
            self._source.resume_reading()

    def pause(self, *, is_full: bool) -> None:
        """Apply back-pressure: stop reading the source while the sink is full."""
        if self._source.is_closing():
            return
        if is_full:
            self._source.pause_reading()
        elif self._kept_bytes <= KEPT_BYTES_MAX:
            self._source.resume_reading()

    def reset(self) -> None:
        """Reset both ends, dropping the bytes in flight."""
        self._pieces.clear()
        if self._timer is not None:
            self._timer.cancel()
        self._link.remove(self)
        _reset(self._source)
        _reset(self._sink)

    def hang_up_on_source(self) -> None:
        """Reset the source; the sink is closed after the bytes in flight."""
        _reset(self._source)

    def _keep(self, data: bytes) -> None:
        now_s = self._loop.time()
        due_s = self._link.due_s(now_s, len(data))
        self._last_due_s = max(self._last_due_s, due_s)
        self._pieces.append(_Piece(now_s, self._last_due_s, data))
        self._kept_bytes += len(data)

    def _deliver(self, data: bytes) -> None:
        if self._sink.is_closing():
            self._link.remove(self)
        elif data:
            self._sink.write(data)
        else:
            self._link.remove(self)
            self._sink.close()

    def _cut_short(self, data: bytes) -> None:
        """Deliver half of `data`, then end the connection."""
        self._link.affected_count += 1
        self._sink.write(data[: len(data) // 2])
        self._link.remove(self)
        self._sink.close()
        _reset(self._source)


class _Messages:
    """Parses the framing of peer messages, to count snapshot chunks."""

    def __init__(self) -> None:
        self._head = b""
        self._rest = 0

    def feed(self, data: bytes) -> int:
        """Return how many snapshot chunk messages begin in `data`."""
        count = 0
        while data:
            if self._rest:
                skipped = min(self._rest, len(data))
                self._rest -= skipped
                data = data[skipped:]
                continue
            # A frame begins with its length, a one-byte msgpack array header, and the
            # tag.
            needed = LENGTH_BYTES + 2 - len(self._head)
            self._head += data[:needed]
            data = data[needed:]
            if len(self._head) == LENGTH_BYTES + 2:
                length = int.from_bytes(self._head[:LENGTH_BYTES], "big")
                count += self._head[-1] == SNAPSHOT_CHUNK
                self._rest = max(0, length - 2)
                self._head = b""
        return count


class _End(asyncio.Protocol):
    """The relay's socket to one of the two parties of a connection.

    `incoming` is the stream of bytes from that party, and `outgoing` the stream to it.
    """

    def __init__(
        self, on_data: Callable[[bytes], None], on_lost: Callable[[_End], None]
    ) -> None:
        self.transport: asyncio.Transport | None = None
        self.incoming: _Stream | None = None
        self.outgoing: _Stream | None = None
        self._on_data = on_data
        self._on_lost = on_lost

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        end = self.transport.get_extra_info("socket")
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    @override
    def data_received(self, data: bytes) -> None:
        if self.incoming is None:
            self._on_data(data)
        else:
            self.incoming.take(data)

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._on_lost(self)
        if self.incoming is not None:
            self.incoming.end()

    @override
    def pause_writing(self) -> None:
        if self.outgoing is not None:
            self.outgoing.pause(is_full=True)

    @override
    def resume_writing(self) -> None:
        if self.outgoing is not None:
            self.outgoing.pause(is_full=False)


class Relay:
    """A TCP relay that listens at a server's advertised address, and forwards to the server.

    The relay must know who has connected, to apply the faults of the right `Link`. With
    `has_messages`, it reads the sender from the peer protocol's first message. Otherwise
    `sender_at` derives the sender from the remote address.
    """

    def __init__(
        self,
        links: Links,
        receiver: str,
        *,
        front: str,
        via: Callable[[str], tuple[str, str | None]],
        has_messages: bool,
        sender_at: Callable[[tuple[str, int]], str] = lambda _: CLIENTS,
    ) -> None:
        """Prepare a relay at the address `front`, for the server named `receiver`.

        `via` takes a sender's name, and returns the address to dial and the local host to dial
        from, or `None` for any.
        """
        self._sender_at = sender_at
        self._links = links
        self._receiver = receiver
        self._front = front
        self._via = via
        self._has_messages = has_messages
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._ends: set[_End] = set()

    async def start(self) -> None:
        host, port = split_address(self._front)
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(self._accept, host, port, backlog=512)

    async def close(self) -> None:
        """Stop listening, and abort all connections."""
        if self._server is not None:
            await close_listener(self._server)
        for task in tuple(self._tasks):
            task.cancel()
        for end in tuple(self._ends):
            if end.transport is not None:
                end.transport.abort()

    def _accept(self) -> _End:
        first = bytearray()

        def on_data(data: bytes) -> None:
            first.extend(data)
            assert near.transport is not None
            address = near.transport.get_extra_info("peername")
            sender = _sender(first) if self._has_messages else self._sender_at(address)
            if sender is None or near.incoming is not None:
                return
            near.transport.pause_reading()
            task = asyncio.create_task(self._connect(near, sender, bytes(first)))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        near = _End(on_data, self._ends.discard)
        self._ends.add(near)
        return near

    async def _connect(self, near: _End, sender: str, first: bytes) -> None:
        """Connect to the server, once the sender is known."""
        assert near.transport is not None
        there = self._links.link(sender, self._receiver)
        back = self._links.link(self._receiver, sender)
        if there.is_refused:
            there.affected_count += 1
            _reset(near.transport)
            return
        address, source = self._via(sender)
        far = _End(lambda _: None, self._ends.discard)
        try:
            await asyncio.get_running_loop().create_connection(
                lambda: far,
                *split_address(address),
                local_addr=None if source is None else (source, 0),
            )
        except OSError:
            # The server is down: reset the client, as the kernel would without a relay.
            _reset(near.transport)
            return
        assert far.transport is not None
        self._ends.add(far)
        outward = _Stream(
            near.transport, far.transport, there, has_messages=self._has_messages
        )
        inward = _Stream(far.transport, near.transport, back, has_messages=False)
        near.incoming = far.outgoing = outward
        far.incoming = near.outgoing = inward
        near.transport.resume_reading()
        outward.take(first)
        if near.transport.is_closing():
            outward.end()


def _sender(first: bytearray) -> str | None:
    """Return the server id in the hello message with which a peer connection begins.

    Returns `None` if more bytes are needed, and `""` if the bytes are no hello.
    """
    if first[0] == _TLS_HANDSHAKE:
        return ""
    if len(first) < LENGTH_BYTES:
        return None
    length = int.from_bytes(first[:LENGTH_BYTES], "big")
    if length > HELLO_BYTES_MAX:
        return ""
    if len(first) < LENGTH_BYTES + length:
        return None
    try:
        _, _, server_id, *_ = msgspec.msgpack.decode(first[LENGTH_BYTES:][:length])
    except msgspec.MsgspecError, TypeError, ValueError:
        return ""
    return server_id if isinstance(server_id, str) else ""


def _reset(transport: asyncio.Transport) -> None:
    """Close with a TCP RST instead of a FIN."""
    if not transport.is_closing():
        end = transport.get_extra_info("socket")
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
    transport.abort()
