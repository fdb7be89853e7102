"""Cuts a finished allocation's sticky disk into pages, and builds a copy from those pages.

A page is asked for by its number, so a copy goes on after a server has failed or the sending agent
has restarted. A tar stream would have to begin again, and `tarfile` follows links. Neither side
keeps a file open between pages. Agents of different releases exchange pages: only add fields.

Every function blocks. Failures are `OSError`, or `ValueError` for a page that makes no sense.
"""

import errno
import os
import stat
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import batched, groupby
from pathlib import Path
from typing import Final, Literal, NamedTuple

import msgspec

from nodestate.agents.host.tree import (
    SHARED,
    SHOWN_MAX,
    Access,
    Tree,
    UnsafeEntryError,
    created_in,
    opened_in,
    remove_tree,
)
from nodestate.errors import system_reason
from nodestate.system.portable import begin_sync, sync_all, sync_directory
from nodestate.wire.disk_faults import DiskFault

PAGE_BYTES: Final = 512 << 10
"""A page ends once it has this size, so it stays below twice that."""
SLICE_BYTES_MAX: Final = 2 << 20
"""More than any page has."""
ENTRY_BYTES: Final = 2048
"""What an entry counts besides its path and content. This bounds the files that a page syncs."""
DEPTH_MAX: Final = 256
NAMES_AT_ONCE_MAX: Final = 256
"""How many entries of a directory are looked up each time that it is opened."""
SYNCS_AT_ONCE_MAX: Final = 32
"""How many files are written before any of them is synced. They stay open meanwhile, and share one
commit of the file system's journal."""
PARTIAL: Final = ".new"

_CHANGED: Final = "the data has changed during the copy"
_FOREIGN: Final = (
    "it has a hard link outside the disk, not all may read it, "
    "and it belongs to somebody else"
)
_PRIVATE: Final = Access(0o700)

Parts = tuple[str, ...]
Kind = Literal["directory", "file", "link", "left out"]


class RemovedError(OSError):
    """No folder of the disk is left."""


class Piece(msgspec.Struct, frozen=True):
    """A directory entry, or a part of a file. A directory comes after all that it contains.

    `content` is the file's bytes from `offset` on, or the target of a symbolic link. What lies
    between a file's pieces is a hole. Its last piece ends at `size`, even if that piece is empty.
    """

    path: bytes
    kind: Kind
    mode: int = 0
    user: int = 0
    group: int = 0
    modified_ns: int = 0
    size: int = 0
    offset: int = 0
    content: bytes = b""


class Page(msgspec.Struct, frozen=True):
    """Some pieces of a disk.

    `before` and `after` are checksums of the names and sizes of all pieces up to this page, without
    and with its own. They show if a restarted sender has found other files than before.
    """

    pieces: list[Piece]
    before: int
    after: int
    is_last: bool


def reason_of(error: Exception) -> str:
    return system_reason(error) if isinstance(error, OSError) else str(error)


def disk_folders(tasks: Sequence[str]) -> list[Parts]:
    """Return the folders of an allocation that make up its sticky disk."""
    return [(SHARED, "data"), *((one, "local") for one in tasks)]


def partial_directory(allocation: Path) -> Path:
    """Return the name that an allocation's directory has while it is being copied or removed."""
    return allocation.with_suffix(PARTIAL)


class _Found(NamedTuple):
    tree: Tree
    parts: Parts
    status: os.stat_result
    kind: Kind
    folder_user: int = -1

    @property
    def place(self) -> tuple[Tree, Parts]:
        """Return the directory that must be open for the entry to be read."""
        return self.tree, self.parts[:-1] if self.kind in ("file", "link") else ()


class _Plan(NamedTuple):
    """A `Page` whose pieces are yet to be read, each from an entry, an offset and a length."""

    pieces: list[tuple[_Found, int, int]]
    before: int
    after: int
    is_last: bool = False


class Slice(NamedTuple):
    """Some bytes of an encoded `Page`, with the size and the CRC-32 of the whole page."""

    content: bytes
    size: int
    checksum: int


class DiskReader:
    """Reads the pages of a disk that no task changes any more; for one thread at a time.

    Each of the disk's folders is taken from the first of `allocations` that has it: a successor
    that never started may have taken the folder over.
    """

    def __init__(self, allocations: Sequence[Path], tasks: Sequence[str]) -> None:
        self._allocations = allocations
        self._tasks = tasks
        self._plans = self._plan_pages()
        self._plan = _Plan([], 0, 0)
        self._number = -1
        self._has_failed = False
        self._begun: Slice | None = None
        """The whole of the current page, while further slices of it are to be read."""
        self._link_counts: Counter[int] | None = None
        self.has_ended = False
        """Whether the slice that was read last ends the disk."""

    def is_for(self, allocations: Sequence[Path], tasks: Sequence[str]) -> bool:
        return (allocations, tasks) == (self._allocations, self._tasks)

    def slice(self, number: int, offset: int, limit: int) -> Slice:
        """Return up to `limit` bytes of a page, which is kept in memory until its end is read."""
        page = self._begun if number == self._number else None
        if page is None:
            encoded = self.page(number)
            page = Slice(encoded, len(encoded), zlib.crc32(encoded))
        is_end = offset + limit >= page.size
        self._begun = None if is_end else page
        self.has_ended = is_end and self._plan.is_last
        return page._replace(content=page.content[offset : offset + limit])

    def page(self, number: int) -> bytes:
        """Return an encoded `Page`. The page that was read last, and the next one, cost least."""
        self._begun = None
        # Only a copy that begins anew may see a changed file as it is now. One that goes on would
        # join two versions of the file.
        if number < self._number or (number == 0 and self._has_failed):
            self._rewind()
        self._has_failed = True
        while self._number < number:
            try:
                self._plan = next(self._plans)
            except StopIteration:
                raise ValueError(_CHANGED) from None
            except OSError:
                self._rewind()  # the generator has ended
                raise
            self._number += 1
        planned, before, after, is_last = self._plan
        pieces: list[Piece] = []
        # Opening a directory's path costs more than reading a small file in it.
        for (tree, parts), neighbours in groupby(planned, lambda one: one[0].place):
            with ExitStack() as opened:
                with _naming(parts):
                    outer = opened.enter_context(tree.directory(parts))
                pieces += (self._read_piece(outer, *one) for one in neighbours)
        self._has_failed = False
        return msgspec.msgpack.encode(Page(pieces, before, after, is_last))

    def _rewind(self) -> None:
        self._plans = self._plan_pages()
        self._number = -1
        self._link_counts = None

    def _plan_pages(self) -> Iterator[_Plan]:
        """Yield what each page has, without reading the content of any file."""
        planned: list[tuple[_Found, int, int]] = []
        before = after = zlib.crc32(os.fsencode(self._allocations[-1].name))
        page_bytes = 0
        for found in self._entries():
            size = found.status.st_size if found.kind in ("file", "link") else 0
            path = os.fsencode("/".join(found.parts))
            for offset, length in _spans(found, size):
                if page_bytes >= PAGE_BYTES:
                    yield _Plan(planned, before, after)
                    planned = []
                    before = after
                    page_bytes = 0
                planned.append((found, offset, length))
                after = zlib.crc32(b"%s %d %d" % (path, size, offset), after)
                page_bytes += ENTRY_BYTES + len(path) + length
        yield _Plan(planned, before, after, is_last=True)

    def _entries(self) -> Iterator[_Found]:
        is_gone = True
        for folder in disk_folders(self._tasks):
            for allocation in self._allocations:
                if _has_folder(allocation, folder):
                    is_gone = False
                    yield from _walk(Tree(allocation), folder)
                    break
        if is_gone:
            raise RemovedError(DiskFault.REMOVED.text)

    def _read_piece(self, outer: int, found: _Found, offset: int, length: int) -> Piece:
        _, parts, status, kind, _ = found
        path = os.fsencode("/".join(parts))
        content: bytes | None = b""
        with _naming(parts):
            if kind == "link":
                content = os.fsencode(os.readlink(parts[-1], dir_fd=outer))
            elif kind == "file":
                content = _read_file(outer, found, offset, length)
            if kind == "left out" or content is None:
                return Piece(path, "left out")
            if kind == "file" and self._may_be_foreign(found):
                raise OSError(_FOREIGN)
        return Piece(
            path,
            kind,
            mode=stat.S_IMODE(status.st_mode),
            user=status.st_uid,
            group=status.st_gid,
            # A task may set any modification time, but a page's integers have 64 bits.
            modified_ns=min(max(status.st_mtime_ns, 0), 1 << 62),
            size=status.st_size,
            offset=offset,
            content=content,
        )

    def _may_be_foreign(self, file: _Found) -> bool:
        """Say whether a task may have linked somebody else's secret file into its disk."""
        status = file.status
        is_public = status.st_mode & stat.S_IROTH
        if status.st_nlink == 1 or is_public or status.st_uid == file.folder_user:
            return False
        folders = (file.tree.root / task / "local" for task in self._tasks)
        if any(x.exists() and x.lstat().st_uid == status.st_uid for x in folders):
            return False  # it belongs to the user of a task
        if self._link_counts is None:
            files = (one.status for one in self._entries() if one.kind == "file")
            self._link_counts = Counter(x.st_ino for x in files if x.st_nlink > 1)
        return self._link_counts[status.st_ino] != status.st_nlink


@contextmanager
def _naming(parts: Parts) -> Iterator[None]:
    """Put an entry's path before the text of an `OSError`."""
    try:
        yield
    except OSError as error:
        path = "/".join(parts)[:SHOWN_MAX]
        raise OSError(f"{path!a}: {system_reason(error)}") from None


def _has_folder(allocation: Path, folder: Parts) -> bool:
    """Say whether a folder exists; raise if that is unknown, since it must not pass for removed."""
    with _naming(folder), suppress(FileNotFoundError, NotADirectoryError):
        allocation.joinpath(*folder).lstat()
        return True
    return False


def _walk(tree: Tree, parts: Parts) -> Iterator[_Found]:
    """Yield a directory's entries in the order of their names, and then the directory itself."""
    if len(parts) > DEPTH_MAX:
        raise OSError(f"a path has over {DEPTH_MAX} names (DEPTH_MAX)")
    own = None
    with (
        _naming(parts),
        suppress(UnsafeEntryError, NotADirectoryError),
        tree.directory(parts) as directory,
    ):
        own = os.fstat(directory)
        names = sorted(os.listdir(directory))  # noqa: PTH208  a descriptor
    if own is None:
        yield _Found(tree, parts, tree.root.lstat(), "left out")
        return
    # Any task may link a file into a folder that all may write, such as `alloc/data`.
    user = -1 if own.st_mode & stat.S_IWOTH else own.st_uid
    for batch in batched(names, NAMES_AT_ONCE_MAX, strict=False):
        with _naming(parts), tree.directory(parts) as directory:
            statuses = [os.lstat(name, dir_fd=directory) for name in batch]
        for name, status in zip(batch, statuses, strict=True):
            if stat.S_ISDIR(status.st_mode):
                yield from _walk(tree, (*parts, name))
            elif stat.S_ISREG(status.st_mode):
                yield _Found(tree, (*parts, name), status, "file", user)
            elif stat.S_ISLNK(status.st_mode):
                yield _Found(tree, (*parts, name), status, "link")
            else:
                yield _Found(tree, (*parts, name), status, "left out")
    yield _Found(tree, parts, own, "directory")


def _spans(found: _Found, size: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and the length of each of an entry's pieces; a file's holes have none."""
    is_sparse = found.kind == "file" and found.status.st_blocks * 512 < size
    end = 0
    while True:
        start, end = _next_data(found, end) if is_sparse else (0, size)
        for offset in range(start, max(end, start + 1), PAGE_BYTES):
            yield offset, min(end - offset, PAGE_BYTES)
        if end == size:
            return


def _next_data(file: _Found, offset: int) -> tuple[int, int]:
    """Return where a file's next data from `offset` on begins and ends; its size if it has none."""
    size = file.status.st_size
    with (
        _naming(file.parts),
        file.tree.directory(file.parts[:-1]) as outer,
        _opened(outer, file) as descriptor,
    ):
        if descriptor is None:
            return size, size
        try:
            start = os.lseek(descriptor, offset, os.SEEK_DATA)
            end = os.lseek(descriptor, start, os.SEEK_HOLE)
        except OSError as error:
            # Any other error is that of a file system which does not tell its holes.
            return (size, size) if error.errno == errno.ENXIO else (offset, size)
    return min(start, size), min(end, size)


def _read_file(outer: int, file: _Found, offset: int, length: int) -> bytes | None:
    """Return a part of a file that is still as it was found; `None` if the file is a mount."""
    with _opened(outer, file) as descriptor:
        if descriptor is None:
            return None
        content = os.pread(descriptor, length, offset)
        now, then = os.fstat(descriptor), file.status
    is_same = (now.st_size, now.st_mtime_ns) == (then.st_size, then.st_mtime_ns)
    if not (is_same and os.path.samestat(now, then) and len(content) == length):
        raise OSError(_CHANGED)
    return content


@contextmanager
def _opened(outer: int, file: _Found) -> Iterator[int | None]:
    """Yield a descriptor of a file, or `None` if the file is a mount."""
    try:
        with opened_in(
            outer, file.parts[-1], links_max=file.status.st_nlink
        ) as descriptor:
            yield descriptor
    except UnsafeEntryError as error:
        if not error.is_mount:  # it has become a link, or has got another name
            raise OSError(_CHANGED) from None
        yield None


class DiskWriter:
    """Builds an allocation's directory from pages, which come from another machine.

    The copy has another name until it is whole and synced, so a crash leaves no part of a disk.
    """

    def __init__(self, allocation: Path, tasks: Sequence[str]) -> None:
        self.page_count = 0
        self.byte_count = 0
        self.left_out_count = 0
        self.first_left_out = ""
        self._allocation = allocation
        self._tree = Tree(partial_directory(allocation))
        self._folders = disk_folders(tasks)
        self._checksum = 0
        self._modified_ns: int | None = None
        """The modification time in the latest piece, if its file has further pieces."""

    def write(self, encoded: bytes) -> bool:
        """Write the next page; return whether the allocation's directory is now complete."""
        try:
            page = msgspec.msgpack.decode(encoded, type=Page)
        except msgspec.DecodeError as error:
            raise ValueError(f"a page cannot be read: {error}") from None
        if not self.page_count:
            self.discard()
            self._tree.root.mkdir(0o700, parents=True)
        elif page.before != self._checksum:
            raise ValueError(_CHANGED)
        for parts, neighbours in groupby(page.pieces, self._place_of):
            with self._tree.directory(parts, _PRIVATE) as outer:
                for batch in batched(neighbours, SYNCS_AT_ONCE_MAX, strict=False):
                    with ExitStack() as opened:
                        written = [self._write_piece(outer, x, opened) for x in batch]
                        for descriptor in written:
                            if descriptor is not None:
                                sync_all(descriptor)
        self._checksum = page.after
        self.page_count += 1
        if page.is_last:
            self._finish()
        return page.is_last

    def discard(self) -> None:
        remove_tree(self._tree.root)

    def _place_of(self, piece: Piece) -> Parts:
        """Return the directory that a piece is written in, or that it stands for."""
        if piece.kind == "left out":
            return ()
        parts = tuple(os.fsdecode(piece.path).split("/"))
        outer_parts = parts if piece.kind == "directory" else parts[:-1]
        if outer_parts[:2] not in self._folders or {"", ".", ".."}.intersection(parts):
            raise ValueError("a page names a path outside the disk")
        return outer_parts

    def _write_piece(self, outer: int, piece: Piece, opened: ExitStack) -> int | None:
        """Write a piece; if it completes a file or a directory, return the descriptor to sync."""
        path = os.fsdecode(piece.path)
        name = path.rpartition("/")[2]
        # Only root may give files away.
        owners = (piece.user, piece.group) if os.geteuid() == 0 else (-1, -1)
        if piece.kind == "left out":
            self.left_out_count += 1
            self.first_left_out = self.first_left_out or path
            return None
        if piece.kind == "directory":
            _complete(outer, piece, Access(piece.mode & 0o3777, *owners))
            return outer
        if piece.kind == "link":
            os.symlink(piece.content, name, dir_fd=outer)
            os.chown(name, *owners, dir_fd=outer, follow_symlinks=False)
            return None
        # A sender that has restarted does not know how the file was before.
        if self._modified_ns not in (None, piece.modified_ns):
            raise ValueError(_CHANGED)
        if self._modified_ns is None:
            descriptor = opened.enter_context(created_in(outer, name))
        else:
            descriptor = opened.enter_context(opened_in(outer, name, os.O_WRONLY))
        end = piece.offset + len(piece.content)
        self._modified_ns = None if end == piece.size else piece.modified_ns
        if piece.content == bytes(len(piece.content)):  # a sparse file stays sparse
            os.ftruncate(descriptor, end)
        else:
            done = 0
            while done < len(piece.content):
                done += os.pwrite(descriptor, piece.content[done:], piece.offset + done)
        self.byte_count += len(piece.content)
        if end != piece.size:
            return None
        # No setuid or setgid: another machine must not plant a program that runs as root.
        _complete(descriptor, piece, Access(piece.mode & 0o777, *owners))
        begin_sync(descriptor, piece.offset)
        return descriptor

    def _finish(self) -> None:
        root = self._tree.root
        for folder in root.iterdir():
            sync_directory(folder)
        root.chmod(0o711)
        sync_directory(root)
        root.rename(self._allocation)
        sync_directory(root.parent)


def _complete(descriptor: int, piece: Piece, access: Access) -> None:
    access.give(descriptor)
    os.utime(descriptor, ns=(piece.modified_ns, piece.modified_ns))
