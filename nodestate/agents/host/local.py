"""Builds the `Machine` for the real computer, from the real drivers and the real disk."""

import os
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

from nodestate.agents.host.directory import DataDirectory, boot_id, replace_file
from nodestate.agents.host.drivers.cgroups import Cgroups
from nodestate.agents.host.drivers.docker.driver import Docker
from nodestate.agents.host.drivers.interface import Driver
from nodestate.agents.host.drivers.process import Processes
from nodestate.agents.host.facts import Facts, HostSpec, has_address
from nodestate.agents.host.folders import LocalFolders
from nodestate.agents.host.launch import LaunchError, other_user
from nodestate.agents.host.machine import Machine
from nodestate.agents.host.threads import Threads
from nodestate.agents.host.tree import SHARED, Access, Tree, hand_over
from nodestate.clock import Clock
from nodestate.errors import ConfigError
from nodestate.system.portable import (
    allow_open_files,
    entries,
    is_dir,
    is_file,
    sync_data,
    sync_directory,
)

OPEN_FILES: Final = 65_536
"""The limit on open files that tasks inherit, if the hard limit allows it. Nomad's systemd unit
sets the same number."""
SYSTEMCTL_S_MAX: Final = 10.0

# Not `WRITERS`: records must not queue behind downloads and removals.
_SAVERS: Final = Threads("store", 4)


def local_machine(spec: HostSpec, directory: DataDirectory, clock: Clock) -> Machine:
    allow_open_files(OPEN_FILES)
    if spec.task_user or spec.allowed_users:
        _prepare_users(spec, directory)
    cgroups = Cgroups() if spec.has_task_cgroups else None
    drivers: dict[str, Driver] = {
        "raw_exec": Processes(directory, is_enabled=spec.has_raw_exec, cgroups=cgroups)
    }
    if spec.docker is not None:
        drivers["docker"] = Docker(spec.docker, directory, clock)
    return Machine(
        spec=spec,
        node_id=directory.node_id,
        secret_id=directory.secret_id,
        boot_id=boot_id(),
        keeps_tasks=directory.keeps_tasks,
        store=LocalStore(directory.path),
        folders=LocalFolders(directory.allocations),
        drivers=drivers,
        read_facts=Facts(spec, directory.path).read,
        has_address=has_address,
        is_going_down=is_going_down,
    )


def _prepare_users(spec: HostSpec, directory: DataDirectory) -> None:
    """Check `-task-user` and `-allow-user`; raise `ConfigError` for a user that cannot be used.

    An agent that runs as root also makes root the owner of the data directory, and lets other users
    traverse it.
    """
    if not spec.task_user:
        raise ConfigError("-allow-user needs -task-user")
    try:
        for name in (spec.task_user, *spec.allowed_users):
            other_user(name)
        if os.geteuid() == 0:
            _take_over(directory)
    except (LaunchError, OSError) as error:
        raise ConfigError(f"-task-user, -allow-user: {error}") from None


def _take_over(directory: DataDirectory) -> None:
    """Make root the owner of the agent's files.

    An earlier agent may have owned them as another user, and tasks may still run as that user.
    """
    tree, passable = Tree(directory.path), Access(0o711, 0, 0)
    for parts in ([], ["alloc"]):
        with tree.directory(parts) as opened:
            passable.give(opened)
    for path in directory.path.iterdir():  # an operator may keep volumes here too
        is_ours = is_file(path) or path.name in ("records", "kept", "sessions")
        if is_ours and (owner := path.lstat().st_uid):
            hand_over(path, owner, 0, 0)
    for path in directory.allocations.iterdir():
        for parts, access in (([], passable), ([SHARED], Access(0o1777, 0, 0))):
            with suppress(OSError), Tree(path).directory(parts) as opened:
                access.give(opened)


def is_going_down() -> bool:
    """Ask systemd whether the machine shuts down or reboots. Blocks."""
    if not Path("/run/systemd/system").is_dir():
        return False
    ask = ["systemctl", "is-system-running"]
    try:
        said = subprocess.check_output(ask, timeout=SYSTEMCTL_S_MAX)  # noqa: S603  fixed words
    except subprocess.CalledProcessError as error:  # for any state but `running`
        said = error.output
    except OSError, subprocess.TimeoutExpired:
        return False
    return said.strip() == b"stopping"


class LocalStore:
    """The agent's own files in a real data directory; implements `machine.Store`.

    A write is finished even if its caller is cancelled, so that the next agent finds it.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._synced_folders = {path}
        """The folders that have been synced. The sync makes a folder's own name durable, and also
        the names of the files that earlier agents left in it."""
        self._unsynced_names: set[str] = set()
        """The files that `replace` has renamed, and whose folder it then failed to sync."""

    def names(self, folder: str) -> list[str]:
        return [one.name for one in entries(self._path / folder)]

    def read(self, name: str) -> bytes | None:
        path = self._path / name
        return path.read_bytes() if is_file(path) else None

    async def replace(self, name: str, content: bytes) -> None:
        path = self._path / name

        def write() -> None:
            if not is_dir(path.parent):
                self._synced_folders.discard(path.parent)
                path.parent.mkdir(0o700, exist_ok=True)
            self._sync_once(path.parent)
            try:
                replace_file(path, content, is_synced=True)
            except OSError:
                # On a full disk the old file stays, and `overwrite` must still work.
                if self._may_have(name, content):
                    self._unsynced_names.add(name)
                raise
            self._unsynced_names.discard(name)

        await _SAVERS.finish(write)

    async def overwrite(self, name: str, offset: int, content: bytes) -> None:
        def write() -> None:
            if name in self._unsynced_names:
                raise OSError(f"the name of {name} is not durable")
            path = self._path / name
            self._sync_once(path.parent)
            with path.open("r+b") as file:
                file.seek(offset)
                file.write(content)
                file.flush()
                sync_data(file.fileno())

        await _SAVERS.finish(write)

    def remove(self, name: str) -> None:
        (self._path / name).unlink(missing_ok=True)
        self._unsynced_names.discard(name)

    def _sync_once(self, folder: Path) -> None:
        if folder not in self._synced_folders:
            sync_directory(folder)
            sync_directory(self._path)
            self._synced_folders.add(folder)

    def _may_have(self, name: str, content: bytes) -> bool:
        try:
            return self.read(name) == content
        except OSError:
            return True
