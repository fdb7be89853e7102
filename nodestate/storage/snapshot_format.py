"""Encodes and decodes snapshot files, which have this layout.

    magic, format, length of the header, its CRC-32, the header
    length of the frame, its CRC-32, the frame: pieces of the state, compressed together
    ... more frames ...
    zero instead of a length, number of frames, length of the file, SHA-256 of all before

The header can be read alone. The frames may be trusted only once the footer has been checked.
Clients check the last SHA-256 without knowing the format, so every format must end with it.
"""

import hashlib
import re
import struct
from collections.abc import Sequence
from typing import Final
from zlib import crc32

import msgspec
from msgspec.structs import replace

from nodestate.errors import SnapshotError
from nodestate.formats.compressed import decompress_frame, frame_compressor
from nodestate.model.encoding import MSGPACK, msgpack_decoder

FORMAT: Final = 1
FORMAT_MAX: Final = 0xFFFF
"""No release will have a higher format, so a higher number is damage. `curl -d` does such damage:
it drops a file's zero bytes."""
FRAME_BYTES_MAX: Final = 256 << 20
"""The largest size of one frame, both compressed and uncompressed."""
OWN_FRAME_BYTES_MAX: Final = 2 << 30
"""The largest uncompressed frame in the cluster's own snapshots. It is higher because a stored
snapshot may be older than `FRAME_BYTES_MAX`, and a server that cannot read its snapshot does not
start."""
FRAME_BYTES: Final = 256 << 10
"""How much of a state is compressed at once."""
HEADER_BYTES_MAX: Final = 1 << 20

MAGIC: Final = b"nodesnap"
_PREAMBLE: Final = struct.Struct("<8sIII")
_FRAME: Final = struct.Struct("<II")
_END: Final = struct.Struct("<IQQ")
_SHA_BYTES: Final = hashlib.sha256().digest_size
_FOOTER_BYTES: Final = _END.size + _SHA_BYTES
_NAME: Final = re.compile(r"snapshot-(\d{20})-(\d+)\.snap", re.ASCII)
# The fastest level: snapshots are written while requests need the processor.
_LEVEL: Final = 1

PREAMBLE_BYTES: Final = _PREAMBLE.size
OPENING_BYTES_MAX: Final = PREAMBLE_BYTES + HEADER_BYTES_MAX
"""The maximum size of a snapshot file's preamble and header together."""

NEWER: Final = "it was written by a newer version of nodestate"


class SnapshotMeta(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot's header: the last entry that it covers, and the members at that entry.

    `configuration` encodes the cluster's membership, and is opaque to this package; the entry at
    `configuration_index` set it. Only a backup has `sealed_keys`, the root keys encrypted for an
    operator, or else `open_keys`, which are in the format of a keyring.
    """

    index: int
    term: int
    configuration: bytes = b""
    configuration_index: int = 0
    cluster_id: str = ""
    sealed_keys: bytes | msgspec.UnsetType = msgspec.UNSET
    open_keys: bytes | msgspec.UnsetType = msgspec.UNSET


_META: Final = msgpack_decoder(SnapshotMeta)
_PIECES: Final = msgpack_decoder(list[bytes])


def snapshot_name(index: int, term: int) -> str:
    """Return the file name of a snapshot; the names sort in the order of their indexes."""
    return f"snapshot-{index:020d}-{term}.snap"


def parse_name(name: str) -> tuple[int, int] | None:
    """Return the index and term in a snapshot's file name, or `None` for any other name."""
    match = _NAME.fullmatch(name)
    return None if match is None else (int(match[1]), int(match[2]))


def encode_opening(meta: SnapshotMeta) -> bytes:
    """Return the preamble and the header."""
    header = MSGPACK.encode(meta)
    assert len(header) <= HEADER_BYTES_MAX
    return _PREAMBLE.pack(MAGIC, FORMAT, len(header), crc32(header)) + header


def decode_opening(content: bytes) -> SnapshotMeta:
    """Decode the header, given a file's first `OPENING_BYTES_MAX` bytes or the whole file."""
    if len(content) < PREAMBLE_BYTES:
        raise SnapshotError(f"it ends at byte {len(content)}, in its preamble")
    length = _check_preamble(content)
    header = content[PREAMBLE_BYTES : PREAMBLE_BYTES + length]
    if len(header) < length:
        raise SnapshotError(f"it ends at byte {len(content)}, in its header")
    return _decode_header(header, content)


class SnapshotEncoder:
    """Encodes one snapshot file: call `opening`, then `frame` for each frame, then `footer`.

    The calls must be made in order, but each may run on a different thread.
    """

    def __init__(self) -> None:
        self.byte_count = 0
        self._sha256 = hashlib.sha256()
        self._frame_count = 0
        self._compress = frame_compressor(_LEVEL)

    def opening(self, meta: SnapshotMeta) -> bytes:
        """Return the beginning of the file."""
        return self._counted(encode_opening(meta))

    def frame(self, pieces: Sequence[bytes]) -> bytes:
        """Return the next frame."""
        return self.frame_of(self._compress(MSGPACK.encode(pieces)))

    def frame_of(self, payload: bytes) -> bytes:
        """Return the next frame, given a payload that is compressed already, as in another file."""
        self._frame_count += 1
        return self._counted(_FRAME.pack(len(payload), crc32(payload)) + payload)

    def footer(self) -> bytes:
        """Return the end of the file."""
        total = self.byte_count + _FOOTER_BYTES
        end = self._counted(_END.pack(0, self._frame_count, total))
        self.byte_count = total
        return end + self._sha256.digest()

    def _counted(self, data: bytes) -> bytes:
        self._sha256.update(data)
        self.byte_count += len(data)
        return data


class SnapshotScanner:
    """Parses a snapshot file that is fed to it in slices of any size, and checks every byte.

    After a `SnapshotError` nothing of the file may be used.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._sha256 = hashlib.sha256()
        self._position = 0
        self._frame_count = 0
        self.meta: SnapshotMeta | None = None
        self._is_over = False

    def feed(self, data: bytes) -> list[bytes]:
        """Take the next bytes, and return the payloads that they complete, for `decode_frame`."""
        self._buffer += data
        if self.meta is None and not self._take_opening():
            return []
        payloads: list[bytes] = []
        if not self._is_over:
            while (payload := self._take_frame()) is not None:
                payloads.append(payload)
        if self._is_over and self._buffer:
            raise SnapshotError(f"it goes on behind its end, at byte {self._position}")
        return payloads

    def finish(self) -> SnapshotMeta:
        """Return the header; `SnapshotError` if the end of the file is missing."""
        if self.meta is None or not self._is_over:
            end = self._position + len(self._buffer)
            raise SnapshotError(f"it ends too early, at byte {end}")
        return self.meta

    def _take_opening(self) -> bool:
        if len(self._buffer) < PREAMBLE_BYTES:
            return False
        length = _check_preamble(self._buffer)
        if len(self._buffer) < PREAMBLE_BYTES + length:
            return False
        opening = self._take(PREAMBLE_BYTES + length)
        self.meta = _decode_header(opening[PREAMBLE_BYTES:], opening)
        return True

    def _take_frame(self) -> bytes | None:
        """Return a frame's payload, `None` if there is none yet or the end is reached."""
        if len(self._buffer) < _FRAME.size:
            return None
        length, checksum = _FRAME.unpack_from(self._buffer)
        if length == 0:
            self._take_footer()
            return None
        if length > FRAME_BYTES_MAX:
            raise SnapshotError(f"a frame of {length} bytes at byte {self._position}")
        if len(self._buffer) < _FRAME.size + length:
            return None
        position = self._position
        payload = self._take(_FRAME.size + length)[_FRAME.size :]
        _check_sum(payload, checksum, f"the frame at byte {position}")
        self._frame_count += 1
        return payload

    def _take_footer(self) -> None:
        if len(self._buffer) < _FOOTER_BYTES:
            return
        _, frame_count, byte_count = _END.unpack(self._take(_END.size))
        expected = self._sha256.digest()
        found = self._take(_SHA_BYTES)
        if (frame_count, byte_count) != (self._frame_count, self._position):
            raise SnapshotError(
                f"it has {self._frame_count} frames and {self._position} bytes,"
                f" expected {frame_count} and {byte_count}"
            )
        if found != expected:
            raise SnapshotError(
                f"its SHA-256 is {expected.hex()}, expected {found.hex()}"
            )
        self._is_over = True

    def _take(self, length: int) -> bytes:
        data = bytes(memoryview(self._buffer)[:length])
        del self._buffer[:length]
        self._sha256.update(data)
        self._position += length
        return data


class KeyInserter:
    """Copies a snapshot file that is fed to it in slices, and puts these keys into its header.

    A damaged or incomplete file raises `SnapshotError` before the copy gets its footer.
    """

    def __init__(self, sealed_keys: bytes, open_keys: bytes = b"") -> None:
        self._sealed_keys = sealed_keys or msgspec.UNSET
        self._open_keys = open_keys or msgspec.UNSET
        self._scanner = SnapshotScanner()
        self._encoder = SnapshotEncoder()

    def feed(self, data: bytes) -> bytes:
        """Take the next bytes of the file, and return the next bytes of the copy, if any."""
        payloads, meta = self._scanner.feed(data), self._scanner.meta
        opening = b""
        if meta is not None and self._encoder.byte_count == 0:
            meta = replace(
                meta, sealed_keys=self._sealed_keys, open_keys=self._open_keys
            )
            opening = self._encoder.opening(meta)
        return opening + b"".join(map(self._encoder.frame_of, payloads))

    def finish(self) -> bytes:
        """Return the end of the copy."""
        self._scanner.finish()
        return self._encoder.footer()


def decode_frame(payload: bytes, *, bytes_max: int = FRAME_BYTES_MAX) -> list[bytes]:
    """Return the pieces of the state that a frame holds."""
    try:
        return _PIECES.decode(decompress_frame(payload, bytes_max))
    except (ValueError, msgspec.MsgspecError) as error:
        raise SnapshotError(f"a frame cannot be read: {error}") from error


def _check_preamble(content: bytes | bytearray) -> int:
    """Check the start of a snapshot file, and return the length of its header."""
    magic, version, length, _ = _PREAMBLE.unpack_from(content)
    if magic != MAGIC:
        raise SnapshotError("it does not begin as a snapshot does")
    if FORMAT < version <= FORMAT_MAX:
        raise SnapshotError(f"{NEWER}: it has format {version}, known is {FORMAT}")
    if not 1 <= version <= FORMAT or length > HEADER_BYTES_MAX:
        raise SnapshotError(
            f"it is damaged: format {version} with a header of {length} bytes"
        )
    return int(length)


def _decode_header(header: bytes, opening: bytes) -> SnapshotMeta:
    *_, checksum = _PREAMBLE.unpack_from(opening)
    _check_sum(header, checksum, "its header")
    try:
        return _META.decode(header)
    except (msgspec.MsgspecError, ValueError) as error:
        raise SnapshotError(f"its header cannot be read: {error}") from error


def _check_sum(content: bytes, expected: int, what: str) -> None:
    found = crc32(content)
    if found != expected:
        raise SnapshotError(f"{what} has checksum {found:08x}, expected {expected:08x}")
