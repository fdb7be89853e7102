"""The faults that `nodestate local` has injected into a cluster, in a file beside the data.

Commands in any terminal change the list, and so does `up` when a fault's time is over.
"""

import fcntl
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from nodestate.clock import SystemClock
from nodestate.local.ending import ClusterError
from nodestate.local.faults import Positions, ServerFault, positions_of
from nodestate.local.probe import POLL_S
from nodestate.local.processes import ServerFiles
from nodestate.local.switches import Switches
from nodestate.system.portable import writing_whole

LIST_NAME: Final = "injected.json"
LOCK_S_MAX: Final = 30.0


class FaultList:
    """A cluster's injected faults, and the servers' switches, which follow from them."""

    def __init__(self, servers: Sequence[ServerFiles]) -> None:
        self._servers = servers
        self._path = servers[0].data_dir.with_name(LIST_NAME)

    def read(self) -> list[ServerFault]:
        with suppress(FileNotFoundError):
            return msgspec.json.decode(self._path.read_bytes(), type=list[ServerFault])
        return []

    @contextmanager
    def locked(self, wait_s_max: float = LOCK_S_MAX) -> Iterator[None]:
        """Keep other processes from changing the faults; `ClusterError` if the wait is too long."""
        # Lock the directory, and not a file, which could not be created on a full disk.
        directory = os.open(self._path.parent, os.O_RDONLY)
        try:
            clock = SystemClock()
            end_s = clock.monotonic_s() + wait_s_max
            while not try_to_lock(directory):
                if clock.monotonic_s() >= end_s:
                    raise ClusterError(
                        "another command, such as `wipe`, is changing the faults: "
                        "try again when it has ended"
                    )
                time.sleep(POLL_S)
            yield
        finally:
            os.close(directory)

    def put(self, faults: Sequence[ServerFault]) -> None:
        """Replace the list, and set every server's switches; call this only under `locked`."""
        if faults:
            put_json(self._path, faults)
        else:
            self._path.unlink(missing_ok=True)  # so `heal` works on a full disk
        self.set_switches(faults)

    def set_switches(self, faults: Sequence[ServerFault]) -> None:
        names = [files.name for files in self._servers]
        for files in self._servers:
            positions = positions_of(files.name, faults, names)
            # A server that honcho has started has no switches, and needs none to be killed.
            if positions != Positions() or switches_path(files).exists():
                Switches(switches_path(files)).set(positions, self._servers)

    def forget(self) -> None:
        """Remove the list and the switches; for when no server runs."""
        for path in (self._path, *map(switches_path, self._servers)):
            path.unlink(missing_ok=True)


def try_to_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def switches_path(files: ServerFiles) -> Path:
    return files.data_dir.with_suffix(".switches")


def switches_of(files: ServerFiles) -> Switches | None:
    """Return a server's switches if it has any; unlike `Switches`, this creates no file."""
    path = switches_path(files)
    return Switches(path) if path.exists() else None


def put_json(path: Path, value: object) -> None:
    with writing_whole(path, 0o666, is_synced=False) as file:
        file.write(msgspec.json.encode(value))
