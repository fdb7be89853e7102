"""Encodes and decodes agents' messages: msgpack maps, one after another on a stream.

In the agents' dialect of msgpack, texts, byte arrays and times are all strings, so a string need
not be UTF-8. Decoding gives the values that JSON would give, with times as RFC 3339 text, so that
`model.decoding` serves both RPC and HTTP.
"""

from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Any, Final, NamedTuple, NoReturn

import msgpack
import msgspec

from nodestate.errors import FrameError, MessageTooLargeError, RpcError
from nodestate.model.encoding import GO_TIME, decode_go_time, encode_go_time
from nodestate.model.text import Timestamp, format_rfc3339
from nodestate.rpc.values import READ_BYTES_MAX, ByteStream, Part, ValueReader, header

# The first byte of a connection or a stream says what follows.
CALLS: Final = b"\x01"
TLS: Final = b"\x04"
STREAMING: Final = b"\x05"
YAMUX: Final = b"\x06"

CALL_BYTES_MAX: Final = 1 << 20
"""The maximum size of an agent's call, or of one allocation in an agent's status update.

Anything larger is shortened to this size while it is read.
"""
MESSAGE_BYTES_MAX: Final = 4 << 20
"""The size limit of any other message, such as an agent's reply; a larger one is an error."""
MESSAGE_VALUES_MAX: Final = 250_000
"""The maximum number of values in a message, which bounds the memory of the decoded message.

Real messages have 10 bytes or more per value.
"""
VALUE_BYTES: Final = 128
"""About how much memory a decoded value takes, though it may be one byte on the wire."""
FLAT_BYTES_MAX: Final = 512
"""The maximum size of a message that is first tried as a flat map, which msgspec decodes faster.

Headers, heartbeats and reads are such small flat maps.
"""

_FLAT: Final = msgspec.msgpack.Decoder(dict[str, str | int | bool | None])

Message = dict[str, Any]


def _encode_time(value: Any) -> bytes:
    if not isinstance(value, Timestamp):
        raise TypeError(f"agents are sent no {type(value).__name__}")
    return encode_go_time(value.ns)


encode: Final = msgspec.msgpack.Encoder(enc_hook=_encode_time).encode


class LongList(NamedTuple):
    """A list in a reply whose entries are made only while the reply is being sent."""

    length: int
    entries: Iterable[object]


def encode_in_pieces(message: Message, list_key: str) -> Iterator[bytes]:
    """Yield a message in pieces of about 64 KiB; `list_key` names its `LongList`."""
    length, entries = message[list_key]
    piece = bytearray(header("map", len(message)))
    for key, value in message.items():
        if key != list_key:
            piece += encode(key) + encode(value)
    piece += encode(list_key) + header("list", length)
    for entry in entries:
        piece += encode(entry)
        if len(piece) >= READ_BYTES_MAX:
            yield bytes(piece)
            piece.clear()
    yield bytes(piece)


def _text(raw: bytes) -> str | None:
    if len(raw) == GO_TIME.size and raw[0] == 1:
        unix_ns = decode_go_time(raw)
        return None if unix_ns is None else format_rfc3339(unix_ns)
    return raw.decode("utf-8", "replace")


def _refuse_extension(*_: object) -> NoReturn:
    raise ValueError("an extension type")


def decode(data: bytes, *, keeps_bytes: bool = False) -> tuple[Any, int]:
    """Decode one msgpack value; return it, and how many values it contains.

    With `keeps_bytes`, strings stay `bytes`, except for the keys of maps.
    """
    if len(data) <= FLAT_BYTES_MAX and not keeps_bytes:
        try:
            flat = _FLAT.decode(data)
        except msgspec.DecodeError, UnicodeDecodeError:
            pass  # the message is nested, or contains a time
        else:
            return flat, len(flat)
    value_count = 0
    convert, empty = (bytes, b"") if keeps_bytes else (_text, "")

    def count(length: int) -> None:
        nonlocal value_count
        value_count += length + 1
        if value_count > MESSAGE_VALUES_MAX:
            raise MessageTooLargeError(
                f"over {MESSAGE_VALUES_MAX} values (MESSAGE_VALUES_MAX)"
            )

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


class MessageStream:
    """Reads and writes messages on a byte stream, for one reader and one writer at a time."""

    def __init__(self, stream: ByteStream) -> None:
        self.reader = ValueReader(stream)
        self._stream = stream

    async def receive(self, *, keeps_bytes: bool = False) -> Message | None:
        """Return the next message, `None` at the end; `FrameError` if it is malformed."""
        if not await self.reader.begin():
            return None
        encoded = await self.reader.whole(MESSAGE_BYTES_MAX)
        if encoded is None:
            raise MessageTooLargeError(
                f"over {MESSAGE_BYTES_MAX} bytes (MESSAGE_BYTES_MAX)"
            )
        return self.decoded(encoded, keeps_bytes=keeps_bytes)

    def decoded(self, encoded: bytes, *, keeps_bytes: bool = False) -> Message:
        """Decode a message or a part of one, and charge it to the budget until the next read."""
        message, value_count = decode(encoded, keeps_bytes=keeps_bytes)
        held = self.reader.kept_bytes + len(self.reader.buffer) + len(encoded)
        self._stream.hold(held + value_count * VALUE_BYTES)
        if not isinstance(message, dict | None):
            raise FrameError("a message is not a map")
        return message or {}

    async def expect_cut(self) -> Message:
        """Return the next message, shortened to `CALL_BYTES_MAX` if it is larger."""
        await self.reader.begin()
        encoded = await self.reader.cut(CALL_BYTES_MAX)
        assert encoded is not None, "with this much room a value is cut, not dropped"
        return self.decoded(encoded)

    async def expect_parts(self, list_key: str, bytes_max: int) -> AsyncIterator[Part]:
        """Yield the next message in parts; see `ValueReader.parts`."""
        await self.reader.begin()
        async for part in self.reader.parts(list_key, bytes_max):
            yield part

    async def expect(self) -> Message:
        """Return the next message; the end of the stream is a `ConnectionError`."""
        message = await self.receive()
        if message is None:
            raise ConnectionResetError("the stream ended early")
        return message

    async def receive_payload(self) -> bytes | None:
        """Return the next payload of a streaming call, or `None` at the end of the stream.

        Raises `RpcError` if the other side sends an error instead.
        """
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
        await self._begin_call(method, body)
        return await self.expect()

    async def call_in_parts(
        self, method: str, body: object, list_key: str
    ) -> AsyncIterator[Message]:
        """Make a call whose reply has a list of any length, and yield the reply's parts."""
        await self._begin_call(method, body)
        async for part in self.expect_parts(list_key, MESSAGE_BYTES_MAX):
            yield self.decoded(part.encoded)

    async def _begin_call(self, method: str, body: object) -> None:
        await self.send({"Seq": 1, "ServiceMethod": method}, body)
        if error := (await self.expect()).get("Error"):
            await self.expect()
            raise RpcError(str(error))

    def close(self) -> None:
        self._stream.close()
