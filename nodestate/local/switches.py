"""Lets a test or a terminal isolate a running server, or skew its clock, through a shared file.

Isolation happens in the server, not in a relay: if Raft's heartbeats went through the
test's process, a busy test or a debugger would cause elections.
"""

import mmap
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

SWITCHES_VARIABLE: Final = "NODESTATE_FAULT_SWITCHES"
"""The environment variable that tells a server where its switches are."""
FAULTS_NAME: Final = "faults.json"
"""A file beside the switches, in which `up` lists the faults that each server has."""
LOCK_NAME: Final = "cluster.lock"
"""The lock file beside the switches, which `up` holds. The clusters of tests have no such file."""
IN_ORDER_NAME: Final = "in-order"
"""The name of a marker file beside the file of fault switches.

While the marker exists, the scheduler tries nodes by id, not at random.
"""
_NUMBER_BYTES: Final = 8
_BYTES: Final = 2 * _NUMBER_BYTES
_ISOLATED: Final = 0
_SKEW: Final = 1


class Switches:
    """The fault switches of one server: whether it is isolated, and its clock's skew.

    They are two numbers in a file. The server maps the same file into its memory, so a change
    applies at once.
    """

    def __init__(self, path: Path) -> None:
        with path.open("a+b") as file:
            # Write the zeros: on a full disk, a write to a hole in a mapped file gives SIGBUS.
            os.write(file.fileno(), bytes(max(0, _BYTES - file.tell())))
            self._numbers = memoryview(mmap.mmap(file.fileno(), _BYTES)).cast("q")

    def set(self, *, is_isolated: bool, skew_ns: int = 0) -> None:
        self._numbers[_ISOLATED] = is_isolated
        self._numbers[_SKEW] = skew_ns

    @property
    def is_isolated(self) -> bool:
        return bool(self._numbers[_ISOLATED])

    @property
    def skew_ns(self) -> int:
        return self._numbers[_SKEW]


def is_isolated(path: Path) -> bool:
    """Say whether the switches at `path` isolate their server; false if there is no such file.

    Unlike `Switches`, this does not create the file.
    """
    with suppress(FileNotFoundError):
        return any(path.read_bytes()[:_NUMBER_BYTES])
    return False
