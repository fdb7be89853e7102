"""Write an artifact's files into an allocation's directory. Every function blocks.

As in Nomad, no link or device is ever made: such an entry of an archive becomes a plain file.
"""

import bz2
import gzip
import io
import lzma
import os
import tarfile
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from compression import zstd
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event
from typing import IO, Any, Final, NamedTuple, Self, override

from nodestate.agents.host.tree import Access, Tree, UnsafeEntryError, is_among_logs
from nodestate.errors import NodestateError
from nodestate.system.portable import sync_all

UNPACKED_BYTES_MAX: Final = 100 * 10**9
FILES_MAX: Final = 4096
"""The maximum number of files in one archive. `UNPACKED_BYTES_MAX` is per archive too, and both
limits are Nomad's defaults."""
HEADER_BYTES_MAX: Final = 16 << 20
"""Limit on all headers of an archive together, since Python reads them into memory."""
DEPTH_MAX: Final = 64
"""The maximum number of components in a path. Each directory on the way is opened and synced."""
WINDOW_BYTES_MAX: Final = 128 << 20
"""The memory that an xz or zstd stream may ask for: twice that of `xz -9`."""
XZ_STATE_BYTES: Final = 1 << 20
"""The memory that xz needs besides its window."""
PIECE_BYTES: Final = 1 << 18
SHOWN_MAX: Final = 128
FILE_MODE: Final = 0o644
DIRECTORY_MODE: Final = 0o755

_ZIP_UNIX: Final = 3
_ZIP_ENCRYPTED: Final = 0x1
_ZIP_UTF8: Final = 0x800
_DAMAGED: Final = (
    EOFError,
    IndexError,
    NotImplementedError,
    OverflowError,
    RecursionError,
    ValueError,
    lzma.LZMAError,
    tarfile.TarError,
    zipfile.BadZipFile,
    zlib.error,
    zstd.ZstdError,
)

Parts = tuple[str, ...]
"""A path below the allocation's directory, as its components."""


class ArtifactError(NodestateError):
    """An artifact could not be downloaded or unpacked; another attempt may succeed."""


class Folder(NamedTuple):
    """An allocation's directory, into which artifacts are written.

    `user` and `group` own what is created there; -1 stands for the agent's own.
    """

    root: Path
    user: int = -1
    group: int = -1

    @contextmanager
    def directory(self, parts: Parts, mode: int = DIRECTORY_MODE) -> Iterator[int]:
        """Open a directory, creating it if it is missing; an existing one keeps its mode."""
        if len(parts) > DEPTH_MAX:
            raise ArtifactError(f"a path has over {DEPTH_MAX} names (DEPTH_MAX)")
        if is_among_logs(parts):
            raise ArtifactError("the directory of the logs takes no artifact")
        tree = Tree(self.root)
        try:
            with (
                tree.directory(parts[:-1], self._access(DIRECTORY_MODE)),
                tree.directory(parts, self._access(mode | 0o700)) as descriptor,
            ):
                yield descriptor
        except UnsafeEntryError as error:
            reason = " is a symbolic link" if error.is_symlink else f": {error}"
            raise ArtifactError(f"{_shown(error.name)}{reason}") from None

    @contextmanager
    def file(self, parts: Parts, mode: int = FILE_MODE) -> Iterator[IO[bytes]]:
        """Write a file whole or not at all. Its name is durable only after `sync`."""
        if len(parts) < 2:  # the task's directory, or the shared one
            raise ArtifactError("the destination of a file is a directory")
        with (
            self.directory(parts[:-1]),
            Tree(self.root).replacing(parts, self._access(mode)) as file,
        ):
            yield file

    def sync(self, directories: Iterable[Parts], stop: Event) -> None:
        """Make the names in these directories, and in all above them, durable."""
        for parts in {one[:end] for one in directories for end in range(len(one) + 1)}:
            _check_wanted(stop)
            with self.directory(parts) as descriptor:
                sync_all(descriptor)

    def _access(self, mode: int) -> Access:
        return Access(mode & 0o777, self.user, self.group)


def parts_of(name: str) -> Parts:
    """Split a path into components, ignoring a leading slash; raise `ArtifactError` for `..`."""
    if ".." in name.replace("\\", "/").split("/"):
        raise ArtifactError(f"entry contains '..': {_shown(name)}")
    return tuple(one for one in name.split("/") if one not in ("", "."))


def _shown(name: str) -> str:
    return ascii(name[:SHOWN_MAX])


class _Entry(NamedTuple):
    name: str
    mode: int
    content: IO[bytes] | None
    """`None` for a directory."""
    modified_s: float = 0


def unpack(
    packed: IO[bytes],
    archive: str,
    folder: Folder,
    destination: Parts,
    *,
    is_one_file: bool,
    stop: Event,
) -> set[Parts]:
    """Unpack into a directory, or to one file; return the directories that were written.

    Raises `ArtifactError` or `OSError` on a failure, and `ArtifactError` soon after `stop` is set.
    Files that are already unpacked then stay.
    """
    if not (is_one_file or archive.startswith(("tar", "zip"))):
        raise ArtifactError(f'a .{archive} file needs mode = "file"')
    count = size = 0
    directories: set[Parts] = set()
    try:
        for entry in _entries(packed, archive, stop):
            count += 1
            if count > FILES_MAX:
                raise ArtifactError(f"archive has over {FILES_MAX} files (FILES_MAX)")
            if is_one_file and (count > 1 or entry.content is None):
                raise ArtifactError('mode = "file" expects a single file in an archive')
            parts = destination if is_one_file else destination + parts_of(entry.name)
            directories.add(parts if entry.content is None else parts[:-1])
            if entry.content is None:
                with folder.directory(parts, entry.mode):
                    continue
            with folder.file(parts, entry.mode) as file:
                size = _copy(entry.content, file, size, stop)
                if entry.modified_s > 0:
                    os.utime(file.fileno(), (entry.modified_s, entry.modified_s))
    except (*_DAMAGED, OSError) as error:
        if isinstance(error, OSError) and error.errno:  # gzip's and bzip2's have none
            raise
        # Neither library has a class for this error.
        if (
            isinstance(error, lzma.LZMAError | zstd.ZstdError)
            and "memory" in str(error).lower()
        ):
            raise ArtifactError(
                f"archive needs over {WINDOW_BYTES_MAX} bytes of memory (WINDOW_BYTES_MAX)"
            ) from None
        raise ArtifactError(f"not a whole {archive} archive") from None
    if not count:
        raise ArtifactError("empty archive")
    folder.sync(directories, stop)
    return directories


def _copy(content: IO[bytes], file: IO[bytes], size: int, stop: Event) -> int:
    while piece := content.read(PIECE_BYTES):
        size += len(piece)
        if size > UNPACKED_BYTES_MAX:
            raise ArtifactError(
                f"archive holds over {UNPACKED_BYTES_MAX} bytes (UNPACKED_BYTES_MAX)"
            )
        _check_wanted(stop)
        file.write(piece)
    file.flush()
    return size


def _check_wanted(stop: Event) -> None:
    if stop.is_set():
        raise ArtifactError("stopped")


def _entries(packed: IO[bytes], archive: str, stop: Event) -> Iterator[_Entry]:
    if archive == "zip":
        yield from _zip_entries(_Watched(packed, stop))
        return
    plain = _DECOMPRESSORS[archive.rpartition(".")[2]](_Watched(packed, stop, False))
    if archive.startswith("tar"):
        yield from _tar_entries(_Watched(plain, stop))
        if isinstance(plain, _Zstd):
            plain.finish_frame()
    else:
        yield _Entry("", FILE_MODE, plain)


def _tar_entries(plain: Any) -> Iterator[_Entry]:
    with tarfile.open(fileobj=plain, mode="r|", tarinfo=_StrictHeader) as archive:
        while (member := archive.next()) is not None:
            archive.members.clear()  # type: ignore[attr-defined]  # it would keep them all
            content = archive.extractfile(member) if member.isreg() else io.BytesIO()
            plain.is_in_header = False
            yield _Entry(
                member.name,
                member.mode,
                None if member.isdir() else content,
                member.mtime,
            )
            plain.is_in_header = True


def _zip_entries(packed: Any) -> Iterator[_Entry]:
    with zipfile.ZipFile(packed) as archive:
        packed.is_in_header = False
        for member in archive.infolist():
            name = member.filename
            if not member.flag_bits & _ZIP_UTF8:  # as a rule it is UTF-8 all the same
                with suppress(UnicodeEncodeError):
                    name = os.fsdecode(name.encode("cp437"))
            mode = (
                member.external_attr >> 16 if member.create_system == _ZIP_UNIX else 0
            )
            if name.endswith("/"):
                yield _Entry(name, mode or DIRECTORY_MODE, None)
                continue
            # Python decompresses other methods without a bound, and Nomad does not support them.
            is_usual = member.compress_type in (
                zipfile.ZIP_STORED,
                zipfile.ZIP_DEFLATED,
            )
            if member.flag_bits & _ZIP_ENCRYPTED or not is_usual:
                raise ArtifactError(f"{_shown(name)} is encrypted, or not deflated")
            with archive.open(member) as content:
                yield _Entry(name, mode or FILE_MODE, content)


class _StrictHeader(tarfile.TarInfo):
    """A tar header that raises if it is damaged; `tarfile` would take it for the archive's end."""

    @classmethod
    @override
    def fromtarfile(cls, tarfile_: tarfile.TarFile, /) -> Self:
        try:
            return super().fromtarfile(tarfile_)
        except tarfile.HeaderError as error:
            if type(error).__name__ in ("EOFHeaderError", "EmptyHeaderError"):
                raise
            raise tarfile.ReadError from None


class _Watched:
    """Wraps a file so that reads fail once `stop` is set, or headers exceed `HEADER_BYTES_MAX`."""

    def __init__(self, file: IO[bytes], stop: Event, is_in_header: bool = True) -> None:
        self._file = file
        self._stop = stop
        self._header_bytes = 0
        self.is_in_header = is_in_header

    def read(self, size: int = -1) -> bytes:
        _check_wanted(self._stop)
        if not self.is_in_header:
            return self._file.read(size)
        left = HEADER_BYTES_MAX - self._header_bytes + 1
        piece = self._file.read(left if size < 0 else min(size, left))
        self._header_bytes += len(piece)
        if self._header_bytes > HEADER_BYTES_MAX:
            raise ArtifactError(
                f"archive has over {HEADER_BYTES_MAX} bytes of headers (HEADER_BYTES_MAX)"
            )
        return piece

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)


class _Zstd:
    """A zstd reader with a memory limit, which can stop at the end of a frame.

    `ZstdFile` cannot. It either leaves the checksum behind a tar archive unread, or goes on to the
    zeros with which some programs pad their output, and refuses them.
    """

    def __init__(self, packed: IO[bytes]) -> None:
        self._packed = packed
        self._begin_frame()

    def _begin_frame(self) -> None:
        window_log = WINDOW_BYTES_MAX.bit_length() - 1
        self._frame = zstd.ZstdDecompressor(
            options={zstd.DecompressionParameter.window_log_max: window_log}
        )

    def read(self, size: int) -> bytes:
        while True:
            piece = b""
            if self._frame.eof:
                piece = self._frame.unused_data or self._packed.read(PIECE_BYTES)
                if not piece:
                    return b""
                self._begin_frame()
            elif self._frame.needs_input and not (
                piece := self._packed.read(PIECE_BYTES)
            ):
                raise EOFError
            if plain := self._frame.decompress(piece, size):
                return plain

    def finish_frame(self) -> None:
        """Read a little further, so that the frame's checksum is checked if it follows."""
        for _ in range(HEADER_BYTES_MAX // PIECE_BYTES):
            if self._frame.eof:
                return
            piece = b""
            if self._frame.needs_input and not (
                piece := self._packed.read(PIECE_BYTES)
            ):
                return
            self._frame.decompress(piece, PIECE_BYTES)


class _Xz:
    """An xz reader with a memory limit; Python's own takes what a stream asks for, up to 4 GiB."""

    def __init__(self, packed: IO[bytes]) -> None:
        self._packed = packed
        self._begin_stream()

    def _begin_stream(self) -> None:
        self._stream = lzma.LZMADecompressor(memlimit=WINDOW_BYTES_MAX + XZ_STATE_BYTES)

    def read(self, size: int) -> bytes:
        while True:
            piece = b""
            if self._stream.eof:
                piece = self._stream.unused_data
                while not (piece := piece.lstrip(b"\0")):  # padding between streams
                    if not (piece := self._packed.read(PIECE_BYTES)):
                        return b""
                self._begin_stream()
            elif self._stream.needs_input and not (
                piece := self._packed.read(PIECE_BYTES)
            ):
                raise EOFError
            if plain := self._stream.decompress(piece, size):
                return plain


_DECOMPRESSORS: Final[dict[str, Callable[[Any], Any]]] = {
    "tar": lambda packed: packed,
    "gz": lambda packed: gzip.GzipFile(fileobj=packed, mode="rb"),
    "bz2": bz2.BZ2File,
    "xz": _Xz,
    "zst": _Zstd,
}
