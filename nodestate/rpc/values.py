"""Splits a stream into encoded msgpack values, in bounded memory whatever their size.

An agent sends a refused call again for ever, so no call may be refused for its size. A value
that is too large is cut (shortened) while it is read, and a long list is handed over in parts.
Nothing is decoded here, because five bytes can announce a list of billions of entries.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Final, Literal, NamedTuple, Protocol

import msgpack

from nodestate.errors import FrameError

READ_BYTES_MAX: Final = 64 << 10
PART_BYTES: Final = 128 << 10
"""A list is handed over in parts of about this size: some 40 usual allocation reports."""
CUT_BYTES_MIN: Final = 2 << 10
"""The minimum room for shortening an oversized value. With less room, the value is dropped."""
CUT_ENTRIES_MAX: Final = 2000
"""The maximum number of entries that are kept of a map or list that has to be cut."""
SCANNER_BYTES: Final = 48 << 10
"""The memory of a `msgpack.Unpacker`, which is too much to keep one for each idle stream."""
SCAN_BYTES: Final = 16 << 10
SKIPS_PER_TURN: Final = 2000
"""Values that are skipped before other tasks get a turn: about 2 ms."""

_Kind = Literal["map", "list", "text", "scalar"]
_MARKERS: Final[dict[_Kind, bytes]] = {"map": b"\xdf", "list": b"\xdd", "text": b"\xdb"}
_WITH_LENGTH: Final[dict[int, tuple[_Kind, int]]] = {
    0xC4: ("text", 1), 0xC5: ("text", 2), 0xC6: ("text", 4),
    0xD9: ("text", 1), 0xDA: ("text", 2), 0xDB: ("text", 4),
    0xDC: ("list", 2), 0xDD: ("list", 4), 0xDE: ("map", 2), 0xDF: ("map", 4),
}  # fmt: skip
"""Maps a msgpack value's first byte to its kind, and to the width of the length that follows."""
_SCALAR_BYTES: Final = {
    0xC0: 0, 0xC2: 0, 0xC3: 0, 0xCA: 4, 0xCB: 8,
    0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8, 0xD0: 1, 0xD1: 2, 0xD2: 4, 0xD3: 8,
}  # fmt: skip


class ByteStream(Protocol):
    """A byte stream to an agent, direct or through a peer.

    Reads and writes raise `ConnectionError` if the stream breaks.
    """

    async def read(self, bytes_max: int) -> bytes:
        """Return some bytes, or `b""` at the end of the stream."""

    async def write(self, data: bytes) -> None: ...

    def hold(self, byte_count: int) -> None:
        """Set how much memory the reader holds, for the memory budget."""

    def close(self) -> None: ...


class Part(NamedTuple):
    """One part of a long message: an encoded map with some entries of the message's list.

    The last part also has the message's other fields.
    """

    encoded: bytes
    is_last: bool


def header(kind: _Kind, length: int) -> bytes:
    """Return the msgpack header of a map or list of `length` entries, or a text of that size."""
    return _MARKERS[kind] + length.to_bytes(4)


class ValueReader:
    """Reads encoded msgpack values from a byte stream, one after another.

    Its methods raise `FrameError` if the bytes are not msgpack. `was_cut` says whether anything was
    dropped from the message or part that was read last. The caller adds to `kept_bytes` the size of
    the earlier parts that it keeps, so that they count for the memory budget.
    """

    def __init__(self, stream: ByteStream) -> None:
        self.buffer = bytearray()
        self.was_cut = False
        self.kept_bytes = 0
        self._stream = stream
        self._taken_bytes = 0

    async def begin(self) -> bool:
        """Wait for the next message; return false at the end of the stream."""
        self.was_cut, self.kept_bytes, self._taken_bytes = False, 0, 0
        if not self.buffer:
            self._stream.hold(0)
            self.buffer += await self._stream.read(READ_BYTES_MAX)
        return bool(self.buffer)

    async def whole(self, bytes_max: int) -> bytes | None:
        """Return the next encoded value; if it is over `bytes_max`, return `None` and leave it."""
        scanner, scanned = msgpack.Unpacker(read_size=1024), 0
        while scanned < bytes_max:
            if scanned == len(self.buffer):
                await self._read_more()
            piece = self.buffer[scanned : min(scanned + SCAN_BYTES, bytes_max)]
            scanner.feed(piece)
            scanned += len(piece)
            try:
                scanner.skip()
            except msgpack.OutOfData:
                continue
            except ValueError:
                raise FrameError("not msgpack") from None
            return self._take(scanner.tell())
        return None

    async def cut(self, bytes_max: int) -> bytes | None:
        """Return the next encoded value, shortened to `bytes_max`; `None` if it was dropped.

        Each entry of a map or list may take half of the room that is left. So the small fields
        after a huge field are kept, such as a node's `SecretID` after its `Meta`.
        """
        if (value := await self.whole(bytes_max)) is not None:
            return value
        self.was_cut = True
        if bytes_max < CUT_BYTES_MIN:
            await self._skip(1)
            return None
        kind, length = await self._header()
        room = bytes_max - len(header(kind, 0))
        if kind == "text":
            kept = min(length, room // 2)
            text = self._take(kept)  # `whole` has buffered more than this
            await self._discard(length - kept)
            return header(kind, kept) + text
        entries: list[bytes] = []
        for _ in range(min(length, CUT_ENTRIES_MAX)):
            key = await self.cut(room // 4) if kind == "map" else b""
            value = await self.cut(room // 2)
            if key is not None and value is not None:
                entries.append(key + value)
                room -= len(entries[-1])
            await asyncio.sleep(0)
        left_count = max(length - CUT_ENTRIES_MAX, 0)
        await self._skip(2 * left_count if kind == "map" else left_count)
        return header(kind, len(entries)) + b"".join(entries)

    async def parts(self, list_key: str, bytes_max: int) -> AsyncIterator[Part]:
        """Yield the next value in parts; it is a map whose list `list_key` may have any length.

        Each entry of that list is shortened to `bytes_max`, and so are the other fields together.
        """
        if (value := await self.whole(PART_BYTES)) is not None:
            yield Part(value, is_last=True)
            return
        kind, field_count = await self._header()
        if kind != "map" or field_count > CUT_ENTRIES_MAX:
            raise FrameError("a message is not a map of fields")
        wanted, room = msgpack.packb(list_key), bytes_max
        fields: list[bytes] = []
        entries: list[bytes] = []
        entry_bytes = 0
        for _ in range(field_count):
            key = await self.cut(room // 4)
            if key == wanted and await self._is_list():
                _, length = await self._header()
                for number in range(length):
                    if entry_bytes >= PART_BYTES:
                        yield Part(_with_list([], wanted, entries), is_last=False)
                        entries, entry_bytes = [], 0
                        self.was_cut, self._taken_bytes = False, bytes_max - room
                    if entry := await self.cut(bytes_max):
                        entries.append(entry)
                        entry_bytes += len(entry)
                    if number % SKIPS_PER_TURN == 0:
                        await asyncio.sleep(0)
            elif (value := await self.cut(room // 2)) and key:
                fields.append(key + value)
                room -= len(fields[-1])
        yield Part(_with_list(fields, wanted, entries), is_last=True)

    async def _read_more(self) -> None:
        held = self.kept_bytes + self._taken_bytes + 2 * len(self.buffer)
        self._stream.hold(SCANNER_BYTES + held)
        more = await self._stream.read(READ_BYTES_MAX)
        if not more:
            raise ConnectionResetError("the stream ended within a message")
        self.buffer += more

    def _take(self, length: int) -> bytes:
        taken = bytes(self.buffer[:length])
        del self.buffer[:length]
        self._taken_bytes += length
        return taken

    async def _is_list(self) -> bool:
        if not self.buffer:
            await self._read_more()
        return 0x90 <= self.buffer[0] <= 0x9F or self.buffer[0] in (0xDC, 0xDD)

    async def _header(self) -> tuple[_Kind, int]:
        """Consume a value's header; return how many entries or bytes follow."""
        if not self.buffer:
            await self._read_more()
        first = self.buffer[0]
        del self.buffer[0]
        if first < 0x80 or first >= 0xE0:
            return "scalar", 0
        if first < 0xA0:
            return "map" if first < 0x90 else "list", first & 0x0F
        if first < 0xC0:
            return "text", first & 0x1F
        if first in _SCALAR_BYTES:
            return "scalar", _SCALAR_BYTES[first]
        if first not in _WITH_LENGTH:
            raise FrameError("not msgpack as agents write it")
        kind, width = _WITH_LENGTH[first]
        while len(self.buffer) < width:
            await self._read_more()
        length = int.from_bytes(self.buffer[:width])
        del self.buffer[:width]
        return kind, length

    async def _skip(self, value_count: int) -> None:
        """Discard the next `value_count` values as their bytes arrive.

        `msgpack.Unpacker` will not do, because it would buffer a whole text.
        """
        skipped = 0
        while skipped < value_count:
            kind, length = await self._header()
            if kind in ("map", "list"):
                value_count += 2 * length if kind == "map" else length
            else:
                await self._discard(length)
            skipped += 1
            if skipped % SKIPS_PER_TURN == 0:
                await asyncio.sleep(0)

    async def _discard(self, byte_count: int) -> None:
        while byte_count > len(self.buffer):
            byte_count -= len(self.buffer)
            self.buffer.clear()
            await self._read_more()
        del self.buffer[:byte_count]


def _with_list(fields: list[bytes], key: bytes, entries: list[bytes]) -> bytes:
    start = header("map", len(fields) + 1), key, header("list", len(entries))
    return b"".join((*start, *entries, *fields))
