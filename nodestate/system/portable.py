"""Hides the differences between Linux, macOS and Windows in clocks, files, sockets and limits.

It also has helpers to tell whether a file is missing, to replace a file atomically, and to start a
pool's threads in advance. Windows runs only the clients, so only the functions that clients use work
there. Every command loads this module.
"""

import errno
import hashlib
import math
import os
import socket
import stat
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from threading import Barrier
from typing import BinaryIO, Final

IS_WINDOWS: Final = sys.platform == "win32"

# Neither clock is `time.monotonic` itself, which freezegun replaces in every module that has it.
sleepless_s: Callable[[], float]
"""Read a monotonic clock that goes on while the machine sleeps."""
loop_time_s: Callable[[], float]
"""Read the clock that `time.monotonic` reads."""
if IS_WINDOWS:
    sleepless_s = partial(time.monotonic)  # noqa: TID251  the source of `SystemClock`
    loop_time_s = sleepless_s
else:
    import fcntl

    # Linux's CLOCK_MONOTONIC stands still during sleep; that of macOS does not.
    sleepless_s = partial(
        time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    )
    loop_time_s = partial(
        time.clock_gettime, getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
    )

NEEDS_WSL: Final = "On Windows, only nodestate's Python client works: run commands and fixtures in WSL."
CA_FOLDER: Final = "" if IS_WINDOWS else "/etc/ssl/certs"
"""The folder of the system's trusted certificates. It is not used on Windows, where any user could
create that folder."""
BLOCK_S_MAX: Final = 0.2 if IS_WINDOWS else None
"""How long a thread may block. On Windows, Ctrl-C interrupts neither a lock nor `select`."""
REFUSAL_S_MAX: Final = 2.5 if IS_WINDOWS else 0.0
"""How long the system may take to report a refused connection. Windows first retries for 2 s."""
LOOP_SOCKETS_MAX: Final = 500 if IS_WINDOWS else None
"""The limit on one selector loop's connections. On Windows, a 513th socket would end the loop."""

_WINSOCK_ERROR_MIN: Final = 10_000
# Each text has Winsock's error number, followed by the proactor loop's number if that differs.
_WINDOWS_ERRORS: Final = {
    "Permission denied": (10013,),
    "Address already in use": (10048, 52),
    "Cannot assign requested address": (10049, 1214),
    "Network is unreachable": (10051, 1231),
    "Software caused connection abort": (10053, 1236),
    "Connection reset by peer": (10054, 64),
    "Connection timed out": (10060, 121),
    "Connection refused": (10061, 1225),
    "No route to host": (10065, 1232),
    "Name or service not known": (11001,),
    "Temporary failure in name resolution": (11002,),
}

MACOS_OPEN_FILES_MAX: Final = 10_240
"""The highest limit on open files that macOS accepts, though it reports no hard limit."""
# The thresholds of Python's garbage collector. A request's objects are short-lived, and almost
# nothing long-lived is in a cycle, so the default of a collection every 700 objects costs more than
# it frees. A collection of 50,000 objects would hold the event loop for 20 to 60 ms.
#
# The middle generation must stay small too. An agent's connections are over 200 objects,
# which outlive the young generation. After a fleet has reconnected, one collection of a
# million objects would hold the event loop for long enough to cost an election.
#
# Full collections are rare, so a closed connection must not be left in a reference cycle.
GC_THRESHOLDS: Final = (10_000, 8, 100)


def windows_reason(error: OSError) -> str:
    """Return the text of a Windows error that `os.strerror` does not know, or else ""."""
    code = error.errno or 0
    if code < _WINSOCK_ERROR_MIN:
        winerror: int | None = getattr(error, "winerror", None)
        # Python gives EINVAL to each error of Windows that has no number on Unix.
        if code != errno.EINVAL or not winerror:
            return ""
        code = winerror
    for text, codes in _WINDOWS_ERRORS.items():
        if code in codes:
            return text
    return error.strerror or str(error)


def wait_interruptibly(
    wait: Callable[..., bool], timeout_s: float | None = None
) -> bool:
    """Call a lock's `acquire` or an event's `wait` so that Ctrl-C interrupts it."""
    if BLOCK_S_MAX is None:
        return wait() if timeout_s is None else wait(timeout=timeout_s)
    left_s = math.inf if timeout_s is None else max(timeout_s, 0)
    ends_at_s = sleepless_s() + left_s
    while not wait(timeout=min(left_s, BLOCK_S_MAX)):
        left_s = ends_at_s - sleepless_s()
        if left_s <= 0:
            return False
    return True


def sync_data(descriptor: int) -> None:
    """Make a file's content durable."""
    if not _flush_disk(descriptor):
        getattr(os, "fdatasync", os.fsync)(descriptor)


def sync_all(descriptor: int) -> None:
    """Make a file with its metadata, or a directory's entries, durable."""
    if not _flush_disk(descriptor):
        os.fsync(descriptor)


def begin_sync(descriptor: int, offset: int) -> None:
    """Have Linux begin to write a file from `offset` on, so that a later sync waits less."""
    if sys.platform == "linux":
        with suppress(OSError):
            os.posix_fadvise(descriptor, offset, 0, os.POSIX_FADV_DONTNEED)


def sync_directory(path: Path) -> None:
    if IS_WINDOWS:
        return  # `os.open` opens no directory there
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync_all(descriptor)
    finally:
        os.close(descriptor)


def list_directory(descriptor: int) -> list[str]:
    """Return the current names in an open directory, or an empty list if it was removed.

    The directory is opened again, because a second listing of one descriptor lacks the newer names
    on btrfs, and is empty on sshfs.
    """
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
    try:
        fresh = os.open(".", flags, dir_fd=descriptor)
    except FileNotFoundError:
        return []
    try:
        return os.listdir(fresh)  # noqa: PTH208  no path
    finally:
        os.close(fresh)


def _flush_disk(descriptor: int) -> bool:
    """Use F_FULLFSYNC if possible: macOS's `fsync` leaves the disk cache unflushed."""
    flush: int | None = None if IS_WINDOWS else getattr(fcntl, "F_FULLFSYNC", None)
    if flush is None:
        return False
    try:
        fcntl.fcntl(descriptor, flush)
    except OSError as error:
        # Not every file system supports it. Any other error may mean lost data.
        if error.errno not in (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY):
            raise
        return False
    return True


def mode_of(path: Path, *, follow_symlinks: bool = True) -> int:
    """Return a file's type and permissions, or 0 if there is no such file.

    Any other error is raised. `Path.exists` and its siblings answer `False` after every error, so
    one failed call on a shaky disk would lead to a fresh start, or to a replaced file.
    """
    try:
        return path.stat(follow_symlinks=follow_symlinks).st_mode
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG):
            return 0
        raise


def exists(path: Path, *, follow_symlinks: bool = True) -> bool:
    return mode_of(path, follow_symlinks=follow_symlinks) != 0


def may_exist(path: Path) -> bool:
    """Like `exists`, but after an error the answer is yes."""
    with suppress(OSError):
        return exists(path)
    return True


def entries(folder: Path) -> list[Path]:
    """Return a folder's entries, sorted. Unlike `glob`, raise if it cannot be read."""
    return sorted(folder.iterdir()) if is_dir(folder) else []


def is_file(path: Path) -> bool:
    return stat.S_ISREG(mode_of(path))


def is_dir(path: Path) -> bool:
    return stat.S_ISDIR(mode_of(path))


@contextmanager
def writing_whole(
    path: Path, mode: int, *, unfinished: Path | None = None, is_synced: bool = True
) -> Iterator[BinaryIO]:
    """Yield a new file that atomically replaces `path` when the block ends.

    After an error the new file is removed. It is created with `mode` at the path `unfinished`,
    which must not exist, and is by default a hidden name beside `path`. With `unfinished=path`, the
    file is written in place and nothing is replaced. No symlink is followed.
    """
    unfinished = unfinished or path.with_name(f".{path.name}.{os.urandom(4).hex()}")
    descriptor = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            if is_synced:
                sync_all(descriptor)
        if unfinished == path:
            return
        unfinished.replace(path)
    except BaseException:
        unfinished.unlink(missing_ok=True)
        raise
    if is_synced:
        sync_directory(path.parent)


def forget_cached(descriptor: int) -> None:
    """Drop a file from the page cache, where the system allows it."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


def boot_id() -> bytes:
    """Return 16 bytes that change whenever the machine boots, and perhaps more often."""
    try:
        text = Path("/proc/sys/kernel/random/boot_id").read_bytes()
    except OSError:
        if sys.platform != "darwin":
            return os.urandom(16)
        import psutil  # noqa: PLC0415  slow to import, and Linux does without

        text = repr(psutil.boot_time()).encode()
    return hashlib.sha256(text).digest()[:16]


@contextmanager
def readable_file(content: bytes) -> Iterator[str]:
    """Yield a path to `content`: a memory file, or else a private temporary file."""
    if hasattr(os, "memfd_create"):
        descriptor = os.memfd_create("nodestate", os.MFD_CLOEXEC)
        with open(descriptor, "wb") as file:  # noqa: PTH123  a descriptor has no path
            file.write(content)
            file.flush()
            yield f"/proc/self/fd/{descriptor}"
    else:
        with tempfile.NamedTemporaryFile(prefix="nodestate-") as named:
            named.write(content)
            named.flush()
            yield named.name


def set_option(connection: socket.socket, level: int, option: int, value: int) -> None:
    """Set an option of a connection, unless it was reset: macOS refuses every option then."""
    with suppress(OSError):
        connection.setsockopt(level, option, value)


def end_when_silent(
    connection: socket.socket,
    *,
    idle_s: int,
    interval_s: int,
    count: int,
    unacked_ms_max: int,
) -> None:
    """Enable TCP keep-alive and a timeout for unacknowledged data."""
    tcp = socket.IPPROTO_TCP
    set_option(connection, socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_KEEPIDLE", idle_s),
        ("TCP_KEEPALIVE", idle_s),  # the name that macOS has for it
        ("TCP_KEEPINTVL", interval_s),
        ("TCP_KEEPCNT", count),
        ("TCP_USER_TIMEOUT", unacked_ms_max),
    ):
        if hasattr(socket, name):
            set_option(connection, tcp, getattr(socket, name), value)


def allow_open_files(wanted: int = sys.maxsize) -> int:
    """Raise the open-file limit towards `wanted`, and return the new limit."""
    import resource  # noqa: PLC0415  Windows lacks it, and most commands do without

    limit, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit == resource.RLIM_INFINITY:
        return sys.maxsize
    most = MACOS_OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else hard
    if limit < min(wanted, most):
        limit = min(wanted, most)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    return limit


def started_pool(thread_count: int, name: str) -> futures.ThreadPoolExecutor:
    """Return a thread pool that never has to start a thread later.

    If a new thread runs out of memory, `Thread.start` waits for ever, and with it the event
    loop that submitted the work.
    """
    pool = futures.ThreadPoolExecutor(thread_count, name)
    barrier = Barrier(thread_count)
    try:
        futures.wait([pool.submit(barrier.wait) for _ in range(thread_count)])
    except BaseException:
        # Threads left at the barrier would keep the process from exiting.
        barrier.abort()
        pool.shutdown()
        raise
    return pool


def acknowledge_now(connection: socket.socket) -> None:
    """Send TCP's delayed acknowledgement now; this has an effect only on Linux."""
    if option := getattr(socket, "TCP_QUICKACK", None):
        set_option(connection, socket.IPPROTO_TCP, option, 1)
