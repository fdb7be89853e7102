"""Safe access to directories that tasks can change; the agent uses no other way into them.

A task may replace any entry between two system calls, and the agent may be root. So a path is
opened one component at a time, relative to the directory before it. No link is followed, and no
mount is entered except the agent's own mounts for secrets. Nothing recurses, and a walk of any
depth holds three descriptors.

Every function blocks. Failures are `OSError`, or `ValueError` for an impossible name.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from secrets import token_hex
from typing import IO, Final, NamedTuple

from nodestate.agents.host.mounts import mount_id, mount_table
from nodestate.errors import system_reason
from nodestate.system.portable import sync_all

SHARED: Final = "alloc"
SECRETS: Final = "secrets"
LOGS: Final = (SHARED, "logs")
IN_MEMORY: Final = ".memory"
"""A tmpfs beside the tasks' directories, for those files of the agent that must vanish together
with the secrets."""
MADE_DEPTH_MAX: Final = 2048
"""The maximum number of components in a path that the agent creates; no system call would take a
longer path."""
SHOWN_MAX: Final = 512

_CAREFULLY: Final = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
_DIRECTORY: Final = os.O_RDONLY | os.O_DIRECTORY
_NEW_FILE: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL
_MOUNT_POINT: Final = "mount points are not crossed"


class UnsafeEntryError(OSError):
    """A directory entry is a link, a special file or a mount point, and so is not opened."""

    def __init__(self, name: str, reason: str, *, is_symlink: bool = False) -> None:
        super().__init__(reason)
        self.name, self.is_symlink = name, is_symlink
        self.is_mount = reason == _MOUNT_POINT


class Access(NamedTuple):
    """A file's permissions and owners; -1 stands for the agent's own."""

    mode: int
    user: int = -1
    group: int = -1

    def give(self, descriptor: int) -> None:
        os.fchown(descriptor, self.user, self.group)
        os.fchmod(descriptor, self.mode)


class Tree(NamedTuple):
    """An allocation's directory, in which files are opened without following links.

    The methods take a path as `parts`, its components below `root`.
    """

    root: Path

    @contextmanager
    def directory(
        self, parts: Sequence[str], make: Access | None = None
    ) -> Iterator[int]:
        """Open a directory, and yield its descriptor.

        With `make`, missing directories on the path are created with that access. Existing
        directories are not changed.
        """
        if make and len(parts) > MADE_DEPTH_MAX:
            raise OSError(f"a path has over {MADE_DEPTH_MAX} names (MADE_DEPTH_MAX)")
        descriptor = os.open(self.root, _DIRECTORY | _CAREFULLY)
        try:
            for depth, name in enumerate(parts):
                outer, access = descriptor, None
                if make:
                    with suppress(FileExistsError):
                        os.mkdir(name, 0o700, dir_fd=outer)
                        access = make
                may_be_own = (depth, name) in ((0, IN_MEMORY), (1, SECRETS))
                descriptor = _open(outer, name, _DIRECTORY, may_be_own=may_be_own)
                os.close(outer)
                if access:
                    access.give(descriptor)
            yield descriptor
        finally:
            os.close(descriptor)

    @contextmanager
    def opened(
        self, parts: Sequence[str], flags: int = os.O_RDONLY, *, links_max: int = 1
    ) -> Iterator[int]:
        """Open a directory, or a regular file with at most `links_max` names; yield a descriptor."""
        with self.directory(parts[:-1]) as outer:
            name = parts[-1] if parts else "."
            descriptor = _open(outer, name, flags, links_max=links_max)
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    @contextmanager
    def replacing(
        self,
        parts: Sequence[str],
        access: Access,
        make: Access | None = None,
        *,
        is_synced: bool = True,
    ) -> Iterator[IO[bytes]]:
        """Write a file whole or not at all. Its directory is never synced."""
        with self.directory(parts[:-1], make) as outer:
            new = f".{token_hex(8)}.new"
            descriptor = os.open(new, _NEW_FILE, 0o600, dir_fd=outer)
            try:
                with os.fdopen(descriptor, "wb") as file:
                    yield file
                    file.flush()
                    access.give(descriptor)
                    if is_synced:
                        sync_all(descriptor)
                os.rename(new, parts[-1], src_dir_fd=outer, dst_dir_fd=outer)
            finally:
                with suppress(OSError):
                    os.unlink(new, dir_fd=outer)

    def beside_secrets(self, *parts: str) -> tuple[str, ...]:
        """Return the path for a file of the agent that must vanish when the secrets do."""
        return (IN_MEMORY, *parts) if (self.root / IN_MEMORY).is_mount() else parts


@contextmanager
def opened_in(
    outer: int, name: str, flags: int = os.O_RDONLY, *, links_max: int = 1
) -> Iterator[int]:
    """Like `Tree.opened`, for an entry of a directory that `Tree.directory` has opened."""
    descriptor = _open(outer, name, flags, links_max=links_max)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def created_in(outer: int, name: str) -> Iterator[int]:
    """Create a file, and open it for writing. A new entry needs none of `opened_in`'s checks."""
    if "/" in name:
        raise ValueError("not a name in a directory")
    descriptor = os.open(name, _NEW_FILE, 0o600, dir_fd=outer)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def is_among_logs(parts: Sequence[str]) -> bool:
    # Some file systems ignore case.
    return tuple(one.casefold() for one in parts[:2]) == LOGS


def _open(
    outer: int, name: str, flags: int, *, may_be_own: bool = False, links_max: int = 1
) -> int:
    if name == ".." or "/" in name:
        raise ValueError("not a name in a directory")
    # Checked first, since opening a FIFO or a device has effects; and again afterwards,
    # since the task may have swapped the name meanwhile.
    with suppress(FileNotFoundError):
        _check_kind(name, os.lstat(name, dir_fd=outer), links_max)
    descriptor = os.open(name, flags | _CAREFULLY, 0o600, dir_fd=outer)
    try:
        _check_kind(name, os.fstat(descriptor), links_max)
        if (id_ := mount_id(descriptor)) != mount_id(outer):
            mount = mount_table(id_).get(id_) if may_be_own else None
            if not (mount and mount.is_own):
                raise UnsafeEntryError(name, _MOUNT_POINT)  # noqa: TRY301  closed below
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def _check_kind(name: str, status: os.stat_result, links_max: int) -> None:
    if stat.S_ISDIR(status.st_mode):
        return
    if stat.S_ISLNK(status.st_mode):
        raise UnsafeEntryError(name, "symbolic links are not followed", is_symlink=True)
    if not stat.S_ISREG(status.st_mode):
        raise UnsafeEntryError(name, "neither a regular file nor a directory")
    if status.st_nlink > links_max:  # its other name may be anywhere on the file system
        raise UnsafeEntryError(name, "files with hard links are not read")


def remove_tree(path: Path) -> None:
    """Remove as much of a tree as possible, even read-only parts.

    If anything is left, `OSError` names the first such entry.
    """
    _walk(path, _remove_entry, lambda outer, name: os.rmdir(name, dir_fd=outer))


def hand_over(path: Path, old_user: int, user: int, group: int) -> None:
    """Give the files that `old_user` owns in a tree to `user` and `group`, the top directory last.

    Symbolic links, and files with hard links, keep their owner.
    """

    def give(outer: int, name: str) -> None:
        descriptor = _open(outer, name, os.O_RDONLY)
        with suppress(OSError):
            if os.fstat(descriptor).st_uid == old_user:
                os.fchown(descriptor, user, group)
        os.close(descriptor)

    def visit(outer: int, name: str) -> bool:
        if not (is_directory := stat.S_ISDIR(os.lstat(name, dir_fd=outer).st_mode)):
            give(outer, name)
        return is_directory

    with suppress(OSError):
        _walk(path, visit, give)


def bytes_below(path: Path, is_late: Callable[[], bool] = bool) -> int:
    """Return the disk space that a tree takes, without other mounts inside it.

    Counting ends once `is_late()` is true, and skips what cannot be read.
    """
    total = 0

    def count(outer: int, name: str) -> bool:
        nonlocal total
        if is_late():
            return False
        status = os.lstat(name, dir_fd=outer)
        is_directory = stat.S_ISDIR(status.st_mode)
        total += status.st_blocks * 512 // (1 if is_directory else status.st_nlink or 1)
        return is_directory

    with suppress(OSError):
        _walk(path, count, lambda *_: None)
    return total


class _Level(NamedTuple):
    """A directory of a walk, and the names in it that are still to be visited."""

    name: str
    status: os.stat_result
    names: list[str]


def _walk(
    path: Path, visit: Callable[[int, str], bool], leave: Callable[[int, str], None]
) -> None:
    """Walk a tree depth first, without recursion.

    `visit` gets each entry, as its parent's descriptor and its name, and says whether to enter it.
    `leave` gets each entered directory afterwards. The walk goes on if an entry fails, and the
    first failure is raised at the end.
    """
    try:
        here = os.open(path.parent, _DIRECTORY)
    except FileNotFoundError:
        return
    levels, fault = [_Level(str(path.parent), os.fstat(here), [path.name])], ""
    try:
        while levels[-1].names or len(levels) > 1:
            is_done = not levels[-1].names
            name = levels.pop().name if is_done else levels[-1].names.pop()
            if is_done:
                here, inner = os.open("..", _DIRECTORY, dir_fd=here), here
                os.close(inner)
                if not os.path.samestat(os.fstat(here), levels[-1].status):
                    raise OSError(f"{path} was changed during the walk")
            try:
                if is_done:
                    leave(here, name)
                elif visit(here, name):
                    here, outer = _open(here, name, _DIRECTORY), here
                    os.close(outer)
                    levels.append(_Level(name, os.fstat(here), []))
                    levels[-1].names.extend(os.listdir(here))  # noqa: PTH208  a descriptor
            except OSError as error:
                if not fault and error.errno != errno.ENOENT:
                    rest = "/".join([*(one.name for one in levels), name])
                    is_mount = error.errno == errno.EBUSY
                    reason = _MOUNT_POINT if is_mount else system_reason(error)
                    fault = f"{rest[:SHOWN_MAX]!a} is left: {reason}"
    finally:
        os.close(here)
    if fault:
        raise OSError(fault)


def _remove_entry(outer: int, name: str) -> bool:
    """Remove a file or an empty directory; return `True` for a directory to be emptied first.

    A mount point fails in `rmdir`, before any `stat`, which would hang on a dead network share.
    """
    try:
        os.rmdir(name, dir_fd=outer)
    except NotADirectoryError:
        os.unlink(name, dir_fd=outer)
    except OSError as error:
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
            raise
        if os.geteuid() != 0 and os.lstat(name, dir_fd=outer).st_mode & 0o700 != 0o700:
            _make_writable(outer, name)
        return True
    return False


def _make_writable(outer: int, name: str) -> None:
    try:
        os.chmod(name, 0o700, dir_fd=outer, follow_symlinks=False)
    except ValueError, NotImplementedError:  # glibc before 2.32 cannot
        descriptor = _open(outer, name, _DIRECTORY)
        with suppress(OSError):
            os.fchmod(descriptor, 0o700)
        os.close(descriptor)
