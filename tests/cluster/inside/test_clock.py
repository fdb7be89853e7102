"""A wall clock that the lab moves: by as much as it says, and no further."""

import time

from cluster.inside.orders import OrderFile, Orders
from cluster.inside.ports import CLOCK_ORDER, LabClock

HOUR_NS = 3_600_000_000_000


def test_a_clock_is_moved_and_moved_back(tmp_path):
    orders = OrderFile(tmp_path / "server1.orders")
    clock = LabClock(OrderFile(tmp_path / "server1.orders"))
    assert abs(clock.now_ns() - time.time_ns()) < HOUR_NS

    orders.write(Orders(clock_offset_ms=-24 * 3_600_000))
    assert abs(clock.now_ns() - time.time_ns() + 24 * HOUR_NS) < HOUR_NS

    orders.write(Orders())
    assert abs(clock.now_ns() - time.time_ns()) < HOUR_NS
    assert orders.effect_count(CLOCK_ORDER) == 2
