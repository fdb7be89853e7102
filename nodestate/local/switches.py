"""The file through which a test or a terminal injects faults into a running server.

The faults happen in the server (`switched`), not in a relay: if Raft's heartbeats went through the
test's process, a busy test or a debugger would cause elections.
"""

import mmap
import os
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from nodestate.config.settings import split_address
from nodestate.errors import ConfigError
from nodestate.local.faults import Positions, ServerFault
from nodestate.local.processes import ServerFiles

FAULTS_NAME: Final = "faults.json"
"""A file beside the switches, in which `up` tells the servers of all faults: see `FaultsSeen`."""
LOCK_NAME: Final = "cluster.lock"
"""The lock file beside the switches, which `up` holds. The clusters of tests have no such file."""
IN_ORDER_NAME: Final = "in-order"
"""The name of a marker file beside the file of fault switches.

While the marker exists, the scheduler tries nodes by id, not at random.
"""
SERVERS_MAX: Final = 32

# The file is an array of floats. First come the switches that a server has once. Then there is a
# place for each server of the cluster in two lists: its `link_key`, and the delay of the link to it.
_ISOLATED, _SKEW, _SYNC_DELAY, _DISK_ERRNO, _HAS_FAILED, _KEYS = range(6)
_DELAYS: Final = _KEYS + SERVERS_MAX
_BYTES: Final = 8 * (_DELAYS + SERVERS_MAX)


class FaultSpan(msgspec.Struct, frozen=True):
    """When `up` saw a fault begin and end, in Unix time; `ended_ns` is 0 while the fault lasts."""

    server: str
    state: str
    began_ns: int
    ended_ns: int = 0


class FaultsSeen(msgspec.Struct, frozen=True):
    """The servers' names, and their present and recent faults, which `doctor` and the web page show."""

    names: Sequence[str]
    faults: Sequence[ServerFault]
    recent: Sequence[FaultSpan] = ()


def link_key(host: str, port: int) -> int:
    """Return the number that stands for a peer's address among the switches."""
    return zlib.crc32(f"{host}:{port}".encode())


class Switches:
    """The fault switches of one server.

    They are numbers in a file. The server maps the same file into its memory, so a change applies
    at once.
    """

    def __init__(self, path: Path) -> None:
        """Open or create the file; raises `ConfigError` if it is some other file."""
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o666)
        try:
            size = os.fstat(descriptor).st_size
            if size == 0:
                # Write the zeros: on a full disk, a write to a hole in a mapped file gives SIGBUS.
                os.write(descriptor, bytes(_BYTES))
            elif size != _BYTES:
                raise ConfigError(f"{path} is no file of this release's fault switches")
            self._numbers = memoryview(mmap.mmap(descriptor, _BYTES)).cast("d")
        finally:
            os.close(descriptor)

    def set(self, positions: Positions, servers: Sequence[ServerFiles]) -> None:
        """Set all switches; `servers` are those of the cluster, always in the same order."""
        assert len(servers) <= SERVERS_MAX
        numbers = self._numbers
        numbers[_ISOLATED] = positions.is_isolated
        numbers[_SKEW] = positions.skew_s
        numbers[_SYNC_DELAY] = positions.sync_delay_s
        numbers[_DISK_ERRNO] = positions.disk_errno
        for place, files in enumerate(servers):
            numbers[_KEYS + place] = link_key(*split_address(files.peer))
            numbers[_DELAYS + place] = positions.link_delays_s.get(files.name, 0.0)

    @property
    def is_isolated(self) -> bool:
        return bool(self._numbers[_ISOLATED])

    @property
    def skew_ns(self) -> int:
        return round(self._numbers[_SKEW] * 1e9)

    @property
    def sync_delay_s(self) -> float:
        return self._numbers[_SYNC_DELAY]

    @property
    def disk_errno(self) -> int:
        return int(self._numbers[_DISK_ERRNO])

    def link_delay_s(self, key: int) -> float:
        keys = self._numbers[_KEYS:_DELAYS].tolist()
        return self._numbers[_DELAYS + keys.index(key)] if key in keys else 0.0

    @property
    def has_failed(self) -> bool:
        """Say whether a write has failed under `disk_errno`. The server sets this switch.

        The server then stops, but may take seconds to do so. Without the switch, the end of the
        fault would find the server running, leave it alone, and nobody would start it again.
        """
        return bool(self._numbers[_HAS_FAILED])

    @has_failed.setter
    def has_failed(self, has_failed: bool) -> None:
        self._numbers[_HAS_FAILED] = has_failed

    @property
    def needs_restart(self) -> bool:
        """Say whether the server has failed on a disk that works again."""
        return self.has_failed and not self.disk_errno
