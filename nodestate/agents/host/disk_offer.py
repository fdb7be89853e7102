"""Computes the disk space that a node offers: what would be free without its allocations.

Servers subtract the space that each running allocation has booked, so its files must not count as
used too. Nor do the files of finished allocations, which are removed when space is needed.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import psutil

from nodestate.agents.host.tree import bytes_below
from nodestate.clock import SystemClock

COUNTING_S_MAX: Final = 2.0
"""Time limit for adding up the allocations' files, since a registration waits for the sum. Files
that are not reached in time count as used."""
STEP_BYTES: Final = 256 << 20


class DiskOffer:
    """The disk space that this node offers to allocations.

    The figure changes only in large steps, since each change makes the node register again, and
    each measurement walks all files of the allocations.
    """

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._offered = self._free = self.total_bytes = 0
        self._used: dict[Path, int] = {}

    def read(self, booked_mb: Mapping[str, int]) -> int:
        """Return the offer in bytes; `booked_mb` has unfinished allocations' bookings, by id."""
        disk = psutil.disk_usage(str(self._data_dir))
        step = max(self._offered // 20, min(disk.total // 50, STEP_BYTES))
        paths = sorted(self._data_dir.glob("alloc/*"))
        self._free += sum(map(self._used.pop, self._used.keys() - paths))
        is_first = not self.total_bytes
        if is_first or abs(disk.free - self._free) > step:
            now_s = SystemClock().monotonic_s
            end_s = now_s() + COUNTING_S_MAX
            self._used = {
                one: bytes_below(one, lambda: now_s() > end_s) for one in paths
            }
            self._free = disk.free
        room = self._free + sum(
            min(used, booked_mb[path.name] << 20) if path.name in booked_mb else used
            for path, used in self._used.items()
        )
        if is_first or abs(room - self._offered) > step:
            # On ZFS and APFS the total moves too, with what other volumes use.
            self._offered, self.total_bytes = room, disk.total
        # On an overbooked node the servers would refuse updates in place.
        return max(self._offered, sum(booked_mb.values()) << 20)
