"""How much disk a node offers: what allocations could have if all others left.

Servers subtract each running allocation's booking, so its files must not count as used too.
Nor do those of finished allocations, which make way.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import psutil

from nodestate.agents.host.tree import bytes_below
from nodestate.clock import SystemClock

COUNTING_S_MAX: Final = 2.0
"""A registration waits for the count. Files that it does not reach count as used."""
STEP_BYTES: Final = 256 << 20


class DiskOffer:
    """Moves in steps, since each change is a registration and each count walks all files."""

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._offered = self._free = self.total_bytes = 0
        self._used: dict[Path, int] = {}

    def read(self, booked_mb: Mapping[str, int]) -> int:
        """Return bytes; `booked_mb` has the unfinished allocations, by id."""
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
