"""The agent's data directory: the node's identity, two locks, and the allocations."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from uuid import UUID

import msgspec
import psutil

from nodestate.clock import IdSource
from nodestate.errors import ConfigError, system_reason
from nodestate.model.node import Record
from nodestate.system.portable import (
    entries,
    exists,
    is_dir,
    sync_directory,
    writing_whole,
)


class _Stored(Record, frozen=True, kw_only=True):
    id: UUID
    secret_id: UUID


class DataDirectory:
    """An open data directory.

    Supervisors, the processes that run tasks, inherit the descriptor `tasks_lock`. So the lock is
    held until the last task of an agent has ended, even if that agent was killed. Supervisors of
    kept tasks do not inherit it: the next agent finds them through the directory `kept`, which has
    a folder for each allocation.
    """

    def __init__(
        self, path: Path, identity: _Stored, tasks_lock: int, *, keeps_tasks: bool
    ) -> None:
        self.path = path
        self.allocations = path / "alloc"
        self.sessions = path / "sessions"
        self.kept = path / "kept"
        self.keeps_tasks = keeps_tasks
        self.node_id = str(identity.id)
        self.secret_id = str(identity.secret_id)
        self.tasks_lock = tasks_lock

    def kept_ids(self) -> list[str]:
        """Return the ids of the allocations that have a folder in `kept`."""
        return [one.name for one in entries(self.kept) if is_dir(one)]

    def lock_tasks(self) -> bool:
        """Try to take `tasks_lock`; return `False` while an earlier agent's tasks are stopping."""
        return _try_lock(self.tasks_lock)


@contextmanager
def open_directory(
    path: Path, ids: IdSource, *, keeps_tasks: bool = False
) -> Iterator[DataDirectory]:
    """Create or open the data directory, and lock it against other agents; raises `ConfigError`."""
    path = Path(os.path.realpath(path))  # `resolve` raises at a loop of links
    with ExitStack() as opened:
        try:
            make_passable(path)
            agent_lock, tasks_lock = (
                opened.enter_context(open(path / name, "ab", opener=_private)).fileno()
                for name in ("agent.lock", "tasks.lock")
            )
            if not _try_lock(agent_lock):
                raise ConfigError(
                    f"data directory {path}: another agent is using it; stop that agent first"
                )
            directory = DataDirectory(
                path,
                _identity(path / "node.json", ids),
                tasks_lock,
                keeps_tasks=keeps_tasks,
            )
            make_passable(directory.allocations)
        except OSError as error:
            raise ConfigError(
                f"data directory {path}: {system_reason(error)}"
            ) from error
        yield directory


@cache
def boot_id() -> str:
    """Return an id that changes with each boot of the machine."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
    except OSError:
        return str(round(psutil.boot_time()))


def make_passable(path: Path) -> None:
    """Create a directory if it is missing, traversable by all users whatever the umask."""
    if not is_dir(path):
        path.mkdir(0o711, parents=True)
        path.chmod(0o711)


def replace_file(path: Path, content: bytes, *, is_synced: bool = False) -> None:
    """Write a file whole or not at all, readable by its owner only."""
    # The temporary file has a fixed name, so that those of killed agents do not pile up.
    new = path.with_suffix(".new")
    new.unlink(missing_ok=True)
    with writing_whole(path, 0o600, unfinished=new, is_synced=is_synced) as file:
        file.write(content)


def _identity(path: Path, ids: IdSource) -> _Stored:
    if exists(path):
        # An earlier start may have failed at this sync. A power cut would then make a new node.
        sync_directory(path.parent)
    else:
        new = _Stored(id=UUID(ids.new_id()), secret_id=UUID(ids.new_id()))
        replace_file(path, msgspec.json.encode(new), is_synced=True)
    return read_identity(path)


def read_identity(path: Path) -> _Stored:
    try:
        return msgspec.json.decode(path.read_bytes(), type=_Stored)
    except msgspec.DecodeError, UnicodeError:
        raise ConfigError(
            f"{path} is damaged: restore it, or remove it to join as a new node"
        ) from None


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
