"""System calls that differ between Linux and macOS, whole files, and threads that start in time."""

import errno
import fcntl
import hashlib
import os
import resource
import socket
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Barrier
from typing import BinaryIO, Final

MACOS_OPEN_FILES_MAX: Final = 10_240
"""The highest limit macOS accepts, though it reports the hard limit as infinite."""
# Young objects of a request die young; a collection every 700 of them costs more than
# it frees when almost nothing that lives long is in a cycle. One of 50,000 would hold
# the event loop for 20 to 60 ms.
#
# The middle generation must stay small too. An agent's connections are over 200 objects,
# which outlive the young generation. After a fleet has reconnected, one collection of a
# million objects would hold the event loop for long enough to cost an election.
#
# Full collections are rare, so a closed connection must not be left in a reference cycle.
GC_THRESHOLDS: Final = (10_000, 8, 100)


def sync_data(descriptor: int) -> None:
    """Make a file's content durable."""
    if not _flush_disk(descriptor):
        getattr(os, "fdatasync", os.fsync)(descriptor)


def sync_all(descriptor: int) -> None:
    """Make a file with its metadata, or a directory's entries, durable."""
    if not _flush_disk(descriptor):
        os.fsync(descriptor)


def sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync_all(descriptor)
    finally:
        os.close(descriptor)


def _flush_disk(descriptor: int) -> bool:
    """Use F_FULLFSYNC if possible: macOS's `fsync` leaves the disk cache unflushed."""
    flush: int | None = getattr(fcntl, "F_FULLFSYNC", None)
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


@contextmanager
def writing_whole(
    path: Path, mode: int, *, unfinished: Path | None = None, is_synced: bool = True
) -> Iterator[BinaryIO]:
    """Yield a new file that replaces `path` when the block ends; an error removes the file.

    The file is created with `mode` as `unfinished`, which must not exist: by default a hidden
    name beside `path`. With `unfinished=path` nothing is replaced. No symlink is followed.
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
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_KEEPIDLE", idle_s),
        ("TCP_KEEPALIVE", idle_s),  # the name that macOS has for it
        ("TCP_KEEPINTVL", interval_s),
        ("TCP_KEEPCNT", count),
        ("TCP_USER_TIMEOUT", unacked_ms_max),
    ):
        if hasattr(socket, name):
            connection.setsockopt(tcp, getattr(socket, name), value)


def allow_open_files(wanted: int = sys.maxsize) -> int:
    """Raise the open-file limit towards `wanted`, and return the new limit."""
    limit, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit == resource.RLIM_INFINITY:
        return sys.maxsize
    most = MACOS_OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else hard
    if limit < min(wanted, most):
        limit = min(wanted, most)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    return limit


def started_pool(thread_count: int, name: str) -> ThreadPoolExecutor:
    """Return a thread pool that never has to start a thread later.

    If a new thread runs out of memory, `Thread.start` waits for ever, and with it the event
    loop that submitted the work.
    """
    pool, barrier = ThreadPoolExecutor(thread_count, name), Barrier(thread_count)
    try:
        wait([pool.submit(barrier.wait) for _ in range(thread_count)])
    except BaseException:
        # Threads left at the barrier would keep the process from exiting.
        barrier.abort()
        pool.shutdown()
        raise
    return pool


def acknowledge_now(connection: socket.socket) -> None:
    """Send the acknowledgement that TCP is delaying. Only Linux can."""
    if option := getattr(socket, "TCP_QUICKACK", None):
        with suppress(OSError):  # the connection has ended
            connection.setsockopt(socket.IPPROTO_TCP, option, 1)
