"""Implements yamux, version 0, without I/O: many flow-controlled streams in one connection.

Bytes go in by `Session.feed`, and what is to be sent comes out of `Session.take_output`.
"""

import struct
from collections.abc import Callable
from typing import Final

from nodestate.errors import FrameError

HEADER: Final = struct.Struct(">BBHII")
"""Version, type, flags, stream id, length."""
DATA, WINDOW_UPDATE, PING, GO_AWAY = range(4)
SYN, ACK, FIN, RST = 1, 2, 4, 8

WINDOW_BYTES: Final = 256 << 10
"""Unread bytes that a stream may have in flight, and so also the largest frame."""
SENT_FRAME_BYTES_MAX: Final = 64 << 10
STREAMS_MAX: Final = 1024
"""The maximum number of streams on one connection.

An agent needs three, and one more for each earlier allocation whose end it is waiting for.
"""


class Stream:
    """The state of one yamux stream: its unread bytes, its windows and its flags.

    `on_change` is called when data, a window update or a flag arrives.
    """

    def __init__(self, stream_id: int) -> None:
        self.id = stream_id
        self.unread = bytearray()
        self.send_window = WINDOW_BYTES
        self.receive_window = WINDOW_BYTES
        self.is_acknowledged = False
        self.has_ended = False
        """Nothing more will arrive."""
        self.is_reset = False
        """The stream has ended in both directions, perhaps with data lost."""
        self.on_change: Callable[[], None] = lambda: None

    def reset(self) -> None:
        self.has_ended = self.is_reset = True
        self.on_change()


class Session:
    """One side of a yamux connection: it parses and writes frames, and keeps the streams.

    A stream counts towards `STREAMS_MAX` until this side has closed it.
    """

    def __init__(self, *, is_client: bool) -> None:
        self.streams: dict[int, Stream] = {}
        self.on_ping: Callable[[int], None] = lambda _: None
        """Called with the value of a ping, once its answer is in the output."""
        self.on_pong: Callable[[int], None] = lambda _: None
        """Called with the value of a ping's answer; the other side may send one without a ping."""
        self._next_id = 1 if is_client else 2
        self._input = bytearray()
        self._output = bytearray()
        self._unread_bytes = 0

    def buffered_bytes(self) -> int:
        return len(self._input) + self._unread_bytes

    def take_output(self) -> bytes:
        output = bytes(self._output)
        self._output.clear()
        return output

    def feed(self, data: bytes) -> list[Stream]:
        """Process received bytes, and return the streams that the other side has opened with them.

        After a `FrameError` the session must be ended.
        """
        buffer = self._input
        buffer += data
        opened: list[Stream] = []
        while len(buffer) >= HEADER.size:
            version, kind, flags, stream_id, length = HEADER.unpack_from(buffer)
            if version != 0 or kind > GO_AWAY:
                raise FrameError("not a yamux frame")
            if kind == DATA and length > WINDOW_BYTES:
                raise FrameError(f"a frame of over {WINDOW_BYTES} bytes (WINDOW_BYTES)")
            end = HEADER.size + (length if kind == DATA else 0)
            if len(buffer) < end:
                break
            payload = buffer[HEADER.size : end]
            del buffer[:end]
            if kind == PING:
                if flags & SYN:
                    self._send(PING, ACK, 0, length)
                    self.on_ping(length)
                elif flags & ACK:
                    self.on_pong(length)
            elif kind == GO_AWAY:
                # GO_AWAY with code 0 only announces that new streams will be reset.
                if length:
                    raise FrameError(f"the other side reports yamux error {length}")
            else:
                if flags & SYN and (stream := self._accept(stream_id)):
                    opened.append(stream)
                self._receive(stream_id, flags, payload, 0 if kind == DATA else length)
        return opened

    def _accept(self, stream_id: int) -> Stream | None:
        is_theirs = stream_id > 0 and stream_id % 2 != self._next_id % 2
        if not is_theirs or stream_id in self.streams:
            raise FrameError(f"stream {stream_id} cannot be opened")
        if len(self.streams) >= STREAMS_MAX:
            self._send(WINDOW_UPDATE, RST, stream_id, 0)
            return None
        self._send(WINDOW_UPDATE, ACK, stream_id, 0)
        stream = self.streams[stream_id] = Stream(stream_id)
        return stream

    def _receive(
        self, stream_id: int, flags: int, payload: bytearray, window: int
    ) -> None:
        stream = self.streams.get(stream_id)
        if stream is None:
            if payload:
                # We closed this stream: reset it, or the sender waits for a window for ever.
                self._send(WINDOW_UPDATE, RST, stream_id, 0)
            return
        if len(payload) > stream.receive_window:
            raise FrameError(f"stream {stream_id} was sent more than its window")
        stream.receive_window -= len(payload)
        stream.unread += payload
        self._unread_bytes += len(payload)
        stream.send_window += window
        if flags:
            stream.is_acknowledged |= bool(flags & ACK)
            stream.is_reset |= bool(flags & RST)
            stream.has_ended |= bool(flags & (FIN | RST))
        stream.on_change()

    def open(self) -> Stream | None:
        """Open and return a new stream; `None` if `STREAMS_MAX` streams are open already."""
        if len(self.streams) >= STREAMS_MAX:
            return None
        stream = self.streams[self._next_id] = Stream(self._next_id)
        self._next_id += 2
        self._send(WINDOW_UPDATE, SYN, stream.id, 0)
        return stream

    def read(self, stream: Stream, bytes_max: int) -> bytes:
        """Take received bytes; send a window update once half the window is free."""
        data = bytes(stream.unread[:bytes_max])
        del stream.unread[:bytes_max]
        self._unread_bytes -= len(data)
        room = WINDOW_BYTES - stream.receive_window - len(stream.unread)
        if room >= WINDOW_BYTES // 2 and not stream.has_ended:
            stream.receive_window += room
            self._send(WINDOW_UPDATE, 0, stream.id, room)
        return data

    def write(self, stream: Stream, data: memoryview) -> int:
        """Send one frame, as far as the window allows; return how many bytes it took."""
        length = min(len(data), stream.send_window, SENT_FRAME_BYTES_MAX)
        stream.send_window -= length
        self._send(DATA, 0, stream.id, length)
        self._output += data[:length]
        return length

    def close(self, stream: Stream) -> None:
        """Send FIN and drop unread bytes; closing twice is harmless."""
        if self.streams.get(stream.id) is not stream:
            return
        del self.streams[stream.id]
        if not stream.is_reset:
            self._send(WINDOW_UPDATE, FIN, stream.id, 0)
        self._unread_bytes -= len(stream.unread)
        stream.unread.clear()
        stream.reset()
        # The callback's owner refers to the stream, which would be left in a cycle.
        stream.on_change = lambda: None

    def ping(self, value: int = 0) -> None:
        self._send(PING, SYN, 0, value)

    def _send(self, kind: int, flags: int, stream_id: int, length: int) -> None:
        self._output += HEADER.pack(0, kind, flags, stream_id, length)
