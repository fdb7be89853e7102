"""Reads Nomad's snapshot file, a gzipped tar of `meta.json`, `state.bin` and `SHA256SUMS`.

`state.bin` is a msgpack header, then for each record a type byte and one msgpack value. The file is
read twice, so that no record is decoded before all checksums are verified.
"""

import gzip
import os
import posixpath
import tarfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from hashlib import sha256
from typing import BinaryIO, Final

import msgpack
import msgspec

from nodestate.errors import SnapshotError

META: Final = "meta.json"
STATE: Final = "state.bin"
SUMS: Final = "SHA256SUMS"

READ_BYTES: Final = 1 << 20
RECORD_BYTES_MAX: Final = 16 << 20
"""The size limit of one record.

Real records have a few KiB; an allocation with a very large job has a few MiB.
"""
OTHER_BYTES_MAX: Final = 4 << 20
"""The size limit of everything besides `state.bin`: headers, other files and padding."""
EXPANSION_MAX: Final = 400
"""How many times its size a file may unpack to.

Real snapshots reach 10 to 100 times, and a file of zeros reaches 1,000.
"""
DECODING_COST: Final = 15
"""How many times longer the second pass over the file takes than the first; scales the progress."""

FOREIGN: Final = "it is neither a snapshot of Nomad nor one of nodestate"
CUT_OFF: Final = "it ends too early: the file was cut off"

_GZIP: Final = b"\x1f\x8b"

Progress = Callable[[int, int], None]
"""A callback that gets the amount of work that is done, and the total."""


class _Meta(msgspec.Struct, frozen=True, rename="pascal"):
    version: int
    index: int
    size: int


class _Unpacked:
    """Reads the bytes of the tar from a file, which it unzips if the file is gzipped."""

    def __init__(self, file: BinaryIO) -> None:
        file.seek(0)
        is_zipped = file.read(len(_GZIP)) == _GZIP
        file.seek(0)
        self._file = file
        self._source = gzip.GzipFile(fileobj=file) if is_zipped else file
        self.position = 0

    def read(self, count: int) -> bytes:
        content = self._source.read(count)
        self.position += len(content)
        if self.position > OTHER_BYTES_MAX + EXPANSION_MAX * self._file.tell():
            raise SnapshotError(
                f"it unpacks to over {EXPANSION_MAX} times its size, as no snapshot does"
                " (to import it all the same, unzip it first)"
            )
        return content

    def pieces(self, count: int) -> Iterator[bytes]:
        """Yield exactly the next `count` bytes."""
        while count:
            piece = self.read(min(count, READ_BYTES))
            if not piece:
                raise SnapshotError(CUT_OFF)
            count -= len(piece)
            yield piece


@contextmanager
def _unzipping() -> Iterator[None]:
    try:
        yield
    except EOFError:
        raise SnapshotError(CUT_OFF) from None
    except gzip.BadGzipFile, zlib.error:
        raise SnapshotError("it is damaged: it cannot be unzipped") from None


class Archive:
    """A snapshot file of Nomad, whose checksums the constructor verifies.

    Whatever is wrong with the file's content raises `SnapshotError`.
    """

    def __init__(self, file: BinaryIO, progress: Progress) -> None:
        self._file = file
        self._progress = progress
        self._file_bytes = file.seek(0, os.SEEK_END)
        self._state_offset = self._state_bytes = 0
        self._digests: dict[str, str] = {}
        self._small_files: dict[str, bytes] = {}
        with _unzipping():
            self._scan()
        self.index = self._verify()
        """The index of the last entry of Nomad's log that the snapshot covers."""

    def records(self) -> Iterator[tuple[int, bytes]]:
        """Yield the type and the encoded value of each record."""
        unpacked = _Unpacked(self._file)
        with _unzipping():
            for _ in unpacked.pieces(self._state_offset):
                pass
            values = _values(self._with_progress(unpacked))
            next(values, None)  # the header, an empty map
            for value in values:
                yield value[0], value[1:]

    def _with_progress(self, unpacked: _Unpacked) -> Iterator[bytes]:
        digest = sha256()
        for piece in unpacked.pieces(self._state_bytes):
            done = self._file_bytes + DECODING_COST * self._file.tell()
            self._progress(done, (1 + DECODING_COST) * self._file_bytes)
            digest.update(piece)
            yield piece
        if digest.hexdigest() != self._digests[STATE]:
            raise SnapshotError("it changed while it was read")

    def _scan(self) -> None:
        # Not `tarfile.open`: that reads an extended header of any claimed size into memory.
        unpacked = _Unpacked(self._file)
        while member := _next_member(unpacked):
            name = posixpath.basename(member.name) if member.isfile() else ""
            if name in self._digests:
                raise SnapshotError(f"it has {name} twice")
            if name == STATE:
                self._state_offset, self._state_bytes = unpacked.position, member.size
            elif unpacked.position + member.size > self._state_bytes + OTHER_BYTES_MAX:
                raise SnapshotError(f"{FOREIGN}: it has large files besides {STATE}")
            digest = sha256()
            for piece in unpacked.pieces(member.size):
                self._progress(
                    self._file.tell(), (1 + DECODING_COST) * self._file_bytes
                )
                digest.update(piece)
                if name in (META, SUMS):
                    self._small_files[name] = self._small_files.get(name, b"") + piece
            if name in (META, STATE, SUMS):
                self._digests[name] = digest.hexdigest()
            unpacked.read(-member.size % tarfile.BLOCKSIZE)
        # Reading to the end makes gzip check its own sum.
        if len(unpacked.read(OTHER_BYTES_MAX)) == OTHER_BYTES_MAX:
            raise SnapshotError("it goes on behind the end of its archive")

    def _verify(self) -> int:
        for name in (STATE, META, SUMS):
            if name not in self._digests:
                raise SnapshotError(f"{FOREIGN}: the archive has no {name}")
        listed = self._small_files.get(SUMS, b"").decode(errors="replace").split()
        names = (posixpath.basename(one.lstrip("*")) for one in listed[1::2])
        sums = dict(zip(names, listed[::2], strict=False))
        for name in (META, STATE):
            if sums.get(name) != self._digests[name]:
                raise SnapshotError(
                    f"it is damaged: {name} does not have the checksum in {SUMS}"
                )
        try:
            meta = msgspec.json.decode(self._small_files.get(META, b""), type=_Meta)
        except msgspec.MsgspecError, ValueError, RecursionError:
            raise SnapshotError(f"{FOREIGN}: its {META} cannot be read") from None
        if meta.version != 1:
            raise SnapshotError(f"it has format {meta.version}; only format 1 is known")
        if meta.size != self._state_bytes:
            raise SnapshotError(
                f"{STATE} has {self._state_bytes} bytes, but {META} says {meta.size}"
            )
        return meta.index


def _next_member(unpacked: _Unpacked) -> tarfile.TarInfo | None:
    """Read a header of the tar; `None` at the archive's end."""
    is_first = unpacked.position == 0
    block = unpacked.read(tarfile.BLOCKSIZE)
    if len(block) < tarfile.BLOCKSIZE:
        raise SnapshotError(FOREIGN if is_first else CUT_OFF)
    if not any(block):
        return None
    try:
        member = tarfile.TarInfo.frombuf(block, "utf-8", "replace")
    except tarfile.HeaderError:
        member = None
    if member is None or member.size < 0:
        raise SnapshotError(FOREIGN if is_first else "it is damaged: a header is wrong")
    return member


def _values(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Split `state.bin`: yield its header, and then each encoded record with its type byte.

    Values are skipped over and not decoded, so a huge length in a record's header costs no memory.
    """
    scanner = msgpack.Unpacker(max_buffer_size=RECORD_BYTES_MAX + 2 * READ_BYTES)
    pending = bytearray()
    start, needs_type = 0, False
    for piece in pieces:
        scanner.feed(piece)
        pending += piece
        try:
            # A type byte above 127 is no msgpack value, so it is read as a byte.
            while not needs_type or scanner.read_bytes(1):
                needs_type = False
                scanner.skip()
                length = scanner.tell() - start
                yield bytes(pending[:length])
                del pending[:length]
                start, needs_type = start + length, True
        except msgpack.OutOfData:
            pass
        except msgpack.StackError:
            raise SnapshotError(f"{_place(start)} is nested too deeply") from None
        except ValueError:
            raise SnapshotError(f"{_place(start)} is not msgpack") from None
        if len(pending) > RECORD_BYTES_MAX:
            raise SnapshotError(f"{_place(start)} has over {RECORD_BYTES_MAX} bytes")
    if pending or not start:
        raise SnapshotError(f"{_place(start)} claims more bytes than there are")


def _place(offset: int) -> str:
    return f"the record at byte {offset} of {STATE}"
