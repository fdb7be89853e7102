"""Messages of agents: maps in their dialect of msgpack, one after another on a stream.

In that dialect texts, byte arrays and times are all msgpack strings, so a string need not be
UTF-8. Decoding gives the values that JSON would give, times as RFC 3339 text, so that
`calls.decoding` serves both protocols.
"""

import struct
from typing import Any, Final, NoReturn, Protocol

import msgpack
import msgspec

from nodestate.errors import FrameError, RpcError
from nodestate.model.text import NANOSECONDS, Timestamp, format_rfc3339

# The first byte of a connection or a stream says what follows.
CALLS: Final = b"\x01"
TLS: Final = b"\x04"
STREAMING: Final = b"\x05"
YAMUX: Final = b"\x06"

MESSAGE_BYTES_MAX: Final = 4 << 20
MESSAGE_VALUES_MAX: Final = 250_000
"""Room for a report on 800 allocations, each with a full history of its task."""
READ_BYTES_MAX: Final = 64 << 10
VALUE_BYTES: Final = 128
"""About how much memory a decoded value takes, though it may be one byte on the wire."""
SCANNER_BYTES: Final = 48 << 10
"""Memory of a `msgpack.Unpacker`; too much to keep one for each idle stream."""
FLAT_BYTES_MAX: Final = 512
"""Headers, heartbeats and reads are small flat maps, which msgspec reads faster."""

_FLAT: Final = msgspec.msgpack.Decoder(dict[str, str | int | bool | None])
_TIME: Final = struct.Struct(">BqIh")
"""Go's binary time: version 1, seconds since the year 1, nanoseconds, zone offset (-1 is UTC)."""
_UNIX_EPOCH_S: Final = 62_135_596_800

Message = dict[str, Any]


def _encode_time(value: Any) -> bytes:
    if not isinstance(value, Timestamp):
        raise TypeError(f"agents are sent no {type(value).__name__}")
    seconds, ns = divmod(value.ns, NANOSECONDS)
    return _TIME.pack(1, seconds + _UNIX_EPOCH_S if value.ns else 0, ns, -1)


encode: Final = msgspec.msgpack.Encoder(enc_hook=_encode_time).encode


def _text(raw: bytes) -> str | None:
    if len(raw) == _TIME.size and raw[0] == 1:
        _, seconds, ns, _ = _TIME.unpack(raw)
        unix_ns = (seconds - _UNIX_EPOCH_S) * NANOSECONDS + ns
        return format_rfc3339(unix_ns) if seconds else None
    return raw.decode("utf-8", "replace")


def _refuse_extension(*_: object) -> NoReturn:
    raise ValueError("an extension type")


def decode(data: bytes | bytearray, *, keeps_bytes: bool = False) -> tuple[Any, int]:
    """Return the decoded value and its number of values; `keeps_bytes` decodes only keys."""
    if len(data) <= FLAT_BYTES_MAX and not keeps_bytes:
        try:
            flat = _FLAT.decode(data)
        except (msgspec.DecodeError, UnicodeDecodeError):
            pass  # the message is nested, or contains a time
        else:
            return flat, len(flat)
    value_count = 0
    convert, empty = (bytes, b"") if keeps_bytes else (_text, "")

    def count(length: int) -> None:
        nonlocal value_count
        value_count += length + 1
        if value_count > MESSAGE_VALUES_MAX:
            raise FrameError(f"over {MESSAGE_VALUES_MAX} values (MESSAGE_VALUES_MAX)")

    def make_map(raw: dict[bytes, Any]) -> Message:
        count(len(raw))
        return {
            key.decode("utf-8", "replace"): (convert(one) if one else empty)
            if type(one) is bytes
            else one
            for key, one in raw.items()
        }

    def make_list(raw: list[Any]) -> list[Any]:
        count(len(raw))
        return [convert(one) if type(one) is bytes else one for one in raw]

    try:
        value = msgpack.unpackb(
            data,
            raw=True,
            object_hook=make_map,
            list_hook=make_list,
            ext_hook=_refuse_extension,
            max_ext_len=0,
            max_array_len=min(len(data), MESSAGE_VALUES_MAX),
            max_map_len=MESSAGE_VALUES_MAX,
        )
    except ValueError:
        # The library's error text may quote the message, which has a secret in it.
        raise FrameError("not msgpack as agents write it") from None
    return value, value_count


class ByteStream(Protocol):
    """A stream to an agent, direct or through a peer; `ConnectionError` if it breaks."""

    async def read(self, bytes_max: int) -> bytes:
        """Return some bytes, or `b""` at the end of the stream."""

    async def write(self, data: bytes) -> None: ...

    def hold(self, byte_count: int) -> None:
        """Set how much memory the reader holds, for the memory budget."""

    def close(self) -> None: ...


class MessageStream:
    """Reads and writes whole messages: one reader and one writer at a time."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._buffer = bytearray()

    def has_more(self) -> bool:
        return bool(self._buffer)

    async def receive(self, *, keeps_bytes: bool = False) -> Message | None:
        """Return the next message, `None` at the end; `FrameError` if it is malformed."""
        stream, buffer = self._stream, self._buffer
        if not buffer:
            stream.hold(0)
            buffer += await stream.read(READ_BYTES_MAX)
            if not buffer:
                return None
        length = await self._complete_message()
        message, value_count = decode(buffer[:length], keeps_bytes=keeps_bytes)
        stream.hold(len(buffer) + value_count * VALUE_BYTES)
        del buffer[:length]
        if not isinstance(message, dict | None):
            raise FrameError("a message is not a map")
        return message or {}

    async def _complete_message(self) -> int:
        """Read until the buffer begins with a whole value, and return its length.

        Nothing is built meanwhile: five bytes can announce a list of billions.
        """
        scanner = msgpack.Unpacker(read_size=1024)
        scanner.feed(self._buffer)
        while True:
            try:
                scanner.skip()
            except msgpack.OutOfData:
                pass
            except ValueError:
                raise FrameError("not msgpack") from None
            else:
                return int(scanner.tell())
            if len(self._buffer) >= MESSAGE_BYTES_MAX:
                raise FrameError(f"over {MESSAGE_BYTES_MAX} bytes (MESSAGE_BYTES_MAX)")
            self._stream.hold(SCANNER_BYTES + 2 * len(self._buffer))
            more = await self._stream.read(READ_BYTES_MAX)
            if not more:
                raise ConnectionResetError("the stream ended within a message")
            self._buffer += more
            scanner.feed(more)

    async def expect(self) -> Message:
        """Return the next message; the end of the stream is a `ConnectionError`."""
        message = await self.receive()
        if message is None:
            raise ConnectionResetError("the stream ended early")
        return message

    async def receive_payload(self) -> bytes | None:
        """Return the next piece of a streaming call, `None` at its end; or `RpcError`."""
        message = await self.receive(keeps_bytes=True)
        match message:
            case None:
                return None
            case {"Error": {"Message": bytes(text), **more}}:
                raise RpcError(text.decode(errors="replace"), more.get("Code"))
            case {"Payload": bytes(payload)}:
                return payload
            case _:
                return b""

    async def send(self, *messages: object) -> None:
        await self._stream.write(b"".join(map(encode, messages)))

    async def call(self, method: str, body: object) -> Message:
        """Make a call and return its reply; an error reply raises `RpcError`."""
        await self.send({"Seq": 1, "ServiceMethod": method}, body)
        header, reply = await self.expect(), await self.expect()
        if header.get("Error"):
            raise RpcError(str(header["Error"]))
        return reply

    def close(self) -> None:
        self._stream.close()
