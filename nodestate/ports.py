"""The ports through which a server uses its machine: metrics, tasks, the disk and the network.

`server.py` gives each package the real ones, and the simulation its own. `clock.py` has the ports
for time and ids.
"""

from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple, Protocol

import msgspec


class Counter(Protocol):
    """A counter metric: a number that only grows."""

    def add(self, amount: float = 1.0, label: str = "") -> None:
        """Add `amount`; `label` is the value of the metric's only label, from a closed set."""


class Timing(Protocol):
    """A metric of how long something takes."""

    def observe(self, seconds: float, label: str = "") -> None:
        """Record one duration."""


class Metrics(Protocol):
    """Lets a package declare its metrics; `system.metrics.MetricsRegistry` implements this.

    Names are `nodestate_<package>_<noun>_<unit>`; counters end in `_total`.
    """

    def counter(self, name: str, description: str, label: str = "") -> Counter:
        """Declare a counter, with at most one label."""

    def timing(self, name: str, description: str, label: str = "") -> Timing:
        """Declare a duration in seconds: count, sum and buckets."""

    def gauge(self, name: str, description: str, read: Callable[[], float]) -> None:
        """Declare a gauge, whose value comes from calling `read` whenever metrics are read."""


class Spawner(Protocol):
    """Starts background tasks that the server owns, and cancels and awaits when it stops."""

    def spawn(self, coroutine: Coroutine[Any, Any, None], *, name: str) -> None:
        """Run the coroutine as a task; if it raises, the server stops."""


class DirectoryIdentity(msgspec.Struct, frozen=True, omit_defaults=True):
    """Identifies a data directory by its server's name, its own id, and its cluster's id.

    `incarnation` is the random id of the data directory.
    """

    server_id: str
    incarnation: str
    cluster_id: str = ""


class FileStamp(NamedTuple):
    """A preallocated file's inode and size, which tell it from a copy or a truncated version."""

    inode: int
    byte_count: int


class DiskFile(Protocol):
    """One preallocated file that is written in place and synced."""

    def size(self) -> int:
        """Return how long the file is."""

    def stamp(self) -> FileStamp:
        """Return the stamp of this open file, even if another file now has its name."""

    def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes from `offset` on, or fewer at the end of the file."""

    async def write_and_sync(
        self,
        offset: int,
        data: bytes,
        *,
        trailer: bytes = b"",
        note: tuple[DiskFile, bytes] | None = None,
    ) -> None:
        """Write `data` at `offset` and sync, then write `trailer` after it without a sync.

        `note` is another file, and the bytes to write at that file's start afterwards, also without
        a sync.

        Raises `JournalError` if any step fails, and from then on for every call: a failed sync may
        have dropped pages, so the same file is never tried again.
        """

    def write_and_sync_now(
        self, offset: int, data: bytes, *, trailer: bytes = b""
    ) -> None:
        """Like `write_and_sync`, but block the event loop; use this only during start-up."""

    def overwrite_start(self, data: bytes) -> None:
        """Write `data` at the file's start, on the calling thread and without a sync.

        `write_and_sync` uses this to write its `note`.
        """

    def close(self) -> None:
        """Close the file once a write in flight has ended."""


class MappedFile(Protocol):
    """A small memory-mapped file: a write needs no system call, but a power cut may undo it."""

    def write(self, content: bytes) -> None:
        """Replace the content with bytes of the same length; they survive a process crash."""

    def close(self) -> None:
        """Unmap the file, without a sync."""


class StagedFile(Protocol):
    """A file that is written under a temporary name, and renamed once it is whole and durable.

    Make only one call at a time. After a `JournalError`, only `abandon` may be called.
    """

    async def append(self, data: bytes) -> None:
        """Append `data` to the file."""

    async def sync(self) -> None:
        """Sync everything appended so far, so that later reads come from the disk."""

    async def read(self, offset: int, length: int) -> bytes:
        """Return `length` appended bytes from `offset` on, or fewer at the end of the file."""

    async def finish(self) -> None:
        """Sync the file, rename it over any file with its final name, and sync the directory."""

    def abandon(self) -> None:
        """Remove the unfinished file soon; harmless after `finish`, or if called again."""


class Disk(Protocol):
    """A server's data directory. Every failure is raised as a `JournalError`.

    File names refer to the directory that was locked, even if it has since been moved. Only
    `is_in_place`, `is_path_foreign`, `reclaim` and `stamp_of` look at the configured path, as the
    next start will. A directory is "foreign" if it has a valid identity whose incarnation or
    cluster differs from the one given to `set_owner`.
    """

    def lock(self) -> None:
        """Keep every other server out of the directory; harmless if already done."""

    def set_owner(self, owner: DirectoryIdentity) -> None:
        """Set this server's identity, which protects other servers' directories.

        From now on, no file is added or removed while the directory holds a different identity.
        """

    async def is_in_place(self) -> bool:
        """Say whether the path still leads to this directory, with our lock and no other owner."""

    def is_path_foreign(self) -> bool:
        """Say whether the directory at the path has another identity; safe on any thread."""

    def reclaim(self) -> None:
        """Switch to the directory that is now at the path, unless it has another identity.

        The directory is created and locked if necessary.
        """

    async def stamp_of(self, name: str) -> FileStamp | None:
        """Return the stamp of the file of this name at the path, or `None` if there is none."""

    def names(self) -> list[str]:
        """Return the sorted names of the files, without unfinished temporary files."""

    def read_file(self, name: str) -> bytes | None:
        """Return the whole of a small file, or `None` if there is none."""

    def replace_file(self, name: str, content: bytes) -> None:
        """Replace the file's content atomically and durably.

        After any `JournalError` other than `UnsyncedNameError`, the file is unchanged.
        """

    def sync_file(self, name: str) -> None:
        """Make a file and its name durable; this needs neither free space nor write permission."""

    def remove_file(self, name: str) -> None:
        """Remove the file, durably; harmless if there is none."""

    async def discard_file(self, name: str) -> None:
        """Like `remove_file`, but block neither the event loop nor writes to other files."""

    def create_file(self, name: str, bytes_allocated: int) -> DiskFile:
        """Create a file of zeros, which gets its name only once all of it is on disk.

        It replaces any file of that name.
        """

    async def prepare_file(self, name: str, bytes_allocated: int) -> DiskFile:
        """Like `create_file`, but block neither the event loop nor writes to other files."""

    def open_file(self, name: str) -> DiskFile:
        """Open an existing file."""

    def map_file(self, name: str) -> MappedFile:
        """Map an existing file into memory."""

    def free_bytes(self) -> int | None:
        """Return the room on the directory's disk, or `None` if unknown; call it in `compute`."""

    def boot_id(self) -> bytes:
        """Return 16 bytes that change whenever unsynced writes may have been lost."""

    def stage_file(self, name: str) -> StagedFile:
        """Begin a `StagedFile`, whose writes block neither the event loop nor the journal.

        Several staged files may be open at a time, even for the same name.
        """

    async def read_piece(self, name: str, offset: int, length: int) -> bytes:
        """Read `length` bytes from `offset` on, or fewer at the end, without blocking the loop."""

    async def compute[T](self, work: Callable[[], T]) -> T:
        """Run `work` on another thread, and return its result.

        Use this for work that releases the interpreter lock, such as compression, checksums or
        `replace_file`. Calls run one at a time, in order. `work` must not touch anything that other
        code changes.
        """

    def close(self) -> None:
        """Release the directory when the server stops."""


class Connection(Protocol):
    """One end of an open connection between servers; none of its methods blocks."""

    def write(self, data: bytes) -> None:
        """Send `data`, buffering what cannot go out yet; ignored if the connection is closing."""

    def buffered_bytes(self) -> int:
        """Return how many written bytes are still waiting to be sent."""

    def remote_host(self) -> str:
        """Return the other side's address without its port, for logs and limits."""

    def peer_name(self) -> str | None:
        """Return the server that the other side's certificate names; `None` without TLS."""

    def close(self) -> None:
        """Hang up when everything is sent."""

    def abort(self) -> None:
        """Hang up now."""


class ConnectionHandler(Protocol):
    """Receives a connection's events on the loop: `on_made`, then `on_bytes`, then `on_lost`."""

    def on_made(self, connection: Connection) -> None:
        """Start to use the connection."""

    def on_bytes(self, data: bytes) -> None:
        """Handle received bytes, which arrive in order."""

    def on_lost(self) -> None:
        """Clean up; this is called once, however the connection ended."""


class Listener(Protocol):
    """A listening socket that accepts connections."""

    def port(self) -> int:
        """Return the bound port, which the system chose if port 0 was requested."""

    async def close(self) -> None:
        """Stop accepting connections."""


class Network(Protocol):
    """The network over which servers connect to each other."""

    async def listen(
        self, host: str, port: int, accept: Callable[[], ConnectionHandler]
    ) -> Listener:
        """Listen, and call `accept` for each connection's handler; `ConfigError` on failure."""

    async def connect(
        self, host: str, port: int, handler: ConnectionHandler, *, deadline_s: float
    ) -> Connection:
        """Open a connection for `handler`; `OSError` if it fails or takes too long."""
