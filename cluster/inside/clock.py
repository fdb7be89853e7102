"""A wall clock that can be moved."""

import time

from typing_extensions import override

from cluster.inside.orders import OrderFile
from nodestate.clock import SystemClock

CLOCK_ORDER = "clock"


class LabClock(SystemClock):
    """The system's clock, but for what the orders say of the wall clock."""

    def __init__(self, orders: OrderFile) -> None:
        self._orders = orders
        self._offset_ms = 0

    @override
    def now_ns(self) -> int:
        """Return the time that this server takes it to be."""
        orders = self._orders.read()
        if orders.clock_offset_ms != self._offset_ms:
            self._offset_ms = orders.clock_offset_ms
            self._orders.note_effect(CLOCK_ORDER)
        moved_ns = orders.clock_offset_ms * 1_000_000
        return time.time_ns() + moved_ns
