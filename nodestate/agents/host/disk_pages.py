"""Cuts a finished allocation's sticky disk into pages, and builds a copy from those pages.

A page is asked for by its number, so a copy goes on after a server has failed or the sending agent
has restarted. A tar stream would have to begin again, and `tarfile` follows links. Neither side
keeps a file open between pages. Agents of different releases exchange pages: only add fields.

Every function blocks. Failures are `OSError`, or `ValueError` for a page that makes no sense.
"""

import os
import stat
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import Final, Literal, NamedTuple

import msgspec

from nodestate.agents.host.tree import (
    SHARED,
    Access,
    Tree,
    UnsafeEntryError,
    remove_tree,
)
from nodestate.system.portable import sync_all, sync_directory

PAGE_BYTES: Final = 512 << 10
"""A page ends once it has this size, so it stays below twice that."""
ENTRY_BYTES: Final = 2048
"""What an entry counts besides its path and content. This bounds the files that a page syncs."""
DEPTH_MAX: Final = 256
PARTIAL: Final = ".new"

_CHANGED: Final = "the data has changed during the copy"
_PRIVATE: Final = Access(0o700)

Parts = tuple[str, ...]
Kind = Literal["directory", "file", "link", "left out"]


class Piece(msgspec.Struct, frozen=True):
    """A directory entry, or a part of a file. A directory comes after all that it contains.

    `content` is the file's bytes from `offset` on, or the target of a symbolic link.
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


class _Plan(NamedTuple):
    """A `Page` whose pieces are yet to be read, each from an entry and an offset."""

    pieces: list[tuple[_Found, int]]
    before: int
    after: int
    is_last: bool = False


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
        self.has_ended = False
        """Whether the page that was read last is the disk's last."""

    def is_for(self, allocations: Sequence[Path], tasks: Sequence[str]) -> bool:
        return (allocations, tasks) == (self._allocations, self._tasks)

    def page(self, number: int) -> bytes:
        """Return an encoded `Page`. The page that was read last, and the next one, cost least."""
        if number < self._number:
            self._rewind()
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
        pieces = [_read_piece(*one) for one in planned]
        self.has_ended = is_last
        return msgspec.msgpack.encode(Page(pieces, before, after, is_last))

    def _rewind(self) -> None:
        self._plans = self._plan_pages()
        self._number = -1

    def _plan_pages(self) -> Iterator[_Plan]:
        """Yield what each page has, without reading the content of any file."""
        planned: list[tuple[_Found, int]] = []
        before = after = zlib.crc32(os.fsencode(self._allocations[-1].name))
        page_bytes = 0
        for found in map(self._without_outside_links, self._entries()):
            size = found.status.st_size if found.kind in ("file", "link") else 0
            path = os.fsencode("/".join(found.parts))
            for offset in range(0, size or 1, PAGE_BYTES):
                if page_bytes >= PAGE_BYTES:
                    yield _Plan(planned, before, after)
                    planned = []
                    before = after
                    page_bytes = 0
                planned.append((found, offset))
                after = zlib.crc32(b"%s %d %d" % (path, size, offset), after)
                page_bytes += ENTRY_BYTES + len(path) + min(size - offset, PAGE_BYTES)
        yield _Plan(planned, before, after, is_last=True)

    def _entries(self) -> Iterator[_Found]:
        trees = [Tree(one) for one in self._allocations if one.is_dir()]
        is_gone = True
        for folder in disk_folders(self._tasks):
            for tree in trees:
                if os.path.lexists(tree.root.joinpath(*folder)):
                    is_gone = False
                    yield from _walk(tree, folder)
                    break
        if is_gone:
            raise OSError("its data has been removed")

    def _without_outside_links(self, found: _Found) -> _Found:
        """Leave out a file that has a hard link outside the disk: it may be anybody's file."""
        status = found.status
        if found.kind != "file" or status.st_nlink == 1:
            return found
        is_inside = self._link_counts[status.st_ino] == status.st_nlink
        return found if is_inside else found._replace(kind="left out")

    @cached_property
    def _link_counts(self) -> Counter[int]:
        files = (one.status for one in self._entries() if one.kind == "file")
        return Counter(one.st_ino for one in files if one.st_nlink > 1)


def _walk(tree: Tree, parts: Parts) -> Iterator[_Found]:
    """Yield a directory's entries in the order of their names, and then the directory itself."""
    if len(parts) > DEPTH_MAX:
        raise OSError(f"a path has over {DEPTH_MAX} names (DEPTH_MAX)")
    try:
        with tree.directory(parts) as directory:
            own = os.fstat(directory)
            names = sorted(os.listdir(directory))  # noqa: PTH208  a descriptor
    except UnsafeEntryError, NotADirectoryError:
        yield _Found(tree, parts, tree.root.lstat(), "left out")
        return
    for name in names:
        with tree.directory(parts) as directory:
            status = os.lstat(name, dir_fd=directory)
        if stat.S_ISDIR(status.st_mode):
            yield from _walk(tree, (*parts, name))
        elif stat.S_ISREG(status.st_mode):
            yield _Found(tree, (*parts, name), status, "file")
        elif stat.S_ISLNK(status.st_mode):
            yield _Found(tree, (*parts, name), status, "link")
        else:
            yield _Found(tree, (*parts, name), status, "left out")
    yield _Found(tree, parts, own, "directory")


def _read_piece(found: _Found, offset: int) -> Piece:
    tree, parts, status, kind = found
    path = os.fsencode("/".join(parts))
    content = b""
    if kind == "left out":
        return Piece(path, kind)
    if kind == "link":
        with tree.directory(parts[:-1]) as outer:
            content = os.fsencode(os.readlink(parts[-1], dir_fd=outer))
    elif kind == "file":
        length = min(status.st_size - offset, PAGE_BYTES)
        try:
            with tree.opened(parts, links_max=status.st_nlink) as file:
                is_same = os.path.samestat(status, os.fstat(file))
                content = os.pread(file, length, offset)
        except UnsafeEntryError:  # such as a file that is mounted here
            return Piece(path, "left out")
        if not is_same or len(content) != length:
            raise ValueError(_CHANGED)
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
        for piece in page.pieces:
            self._write_piece(piece)
        self._checksum = page.after
        self.page_count += 1
        if page.is_last:
            self._finish()
        return page.is_last

    def discard(self) -> None:
        remove_tree(self._tree.root)

    def _write_piece(self, piece: Piece) -> None:
        parts = tuple(os.fsdecode(piece.path).split("/"))
        if piece.kind == "left out":
            self.left_out_count += 1
            self.first_left_out = self.first_left_out or "/".join(parts)
            return
        outer_parts = parts if piece.kind == "directory" else parts[:-1]
        if outer_parts[:2] not in self._folders or {"", ".", ".."}.intersection(parts):
            raise ValueError("a page names a path outside the disk")
        # Only root may give files away.
        owners = (piece.user, piece.group) if os.geteuid() == 0 else (-1, -1)
        with self._tree.directory(outer_parts, _PRIVATE) as outer:
            if piece.kind == "directory":
                _complete(outer, piece, Access(piece.mode & 0o3777, *owners))
                return
            if piece.kind == "link":
                os.symlink(piece.content, parts[-1], dir_fd=outer)
                os.chown(parts[-1], *owners, dir_fd=outer, follow_symlinks=False)
                return
        with self._tree.opened(parts, os.O_WRONLY | os.O_CREAT) as descriptor:
            end = piece.offset + len(piece.content)
            os.ftruncate(descriptor, end)
            if piece.content != bytes(len(piece.content)):  # a sparse file stays sparse
                with open(descriptor, "wb", closefd=False) as file:
                    file.seek(piece.offset)
                    file.write(piece.content)
            self.byte_count += len(piece.content)
            if end == piece.size:
                # No setuid or setgid: another machine must not plant a program that runs as root.
                _complete(descriptor, piece, Access(piece.mode & 0o777, *owners))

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
    sync_all(descriptor)
