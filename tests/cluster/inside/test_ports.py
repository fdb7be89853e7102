"""Tests the disk and clock faults that the lab injects into a server, including
simulated power cuts.
"""

import errno
import fcntl
import os
import random
import shutil
import time
from typing import override

import pytest

from cluster.inside import stand_ins as lab
from cluster.inside.orders import Action, DiskOrder, Effect, OrderFile, Orders
from cluster.inside.power_loss import PAGE_BYTES, Shadow, lose_power
from cluster.inside.stand_ins import CLOCK_ORDER, LabCalls, LabClock, LabPath
from nodestate.errors import JournalError
from nodestate.storage import directory, disk
from nodestate.storage.disk import SystemDisk
from nodestate.system import portable

ALWAYS, NEVER = 0.0, 0.9


class Coin(random.Random):
    """Falls on one side: everything that can be lost is, or nothing."""

    def __init__(self, side: float) -> None:
        super().__init__()
        self._side = side

    @override
    def random(self) -> float:
        return self._side


@pytest.fixture
def orders(tmp_path, monkeypatch):
    file = OrderFile(tmp_path / "orders")
    calls = LabCalls(OrderFile(tmp_path / "orders"), Shadow(tmp_path / "shadow"))
    # The lab's faults run only on Linux, and see only its syncs.
    monkeypatch.delattr(fcntl, "F_FULLFSYNC", raising=False)
    monkeypatch.setattr(os, "fdatasync", os.fsync, raising=False)
    monkeypatch.setattr(directory, "os", calls)
    monkeypatch.setattr(disk, "os", calls)
    monkeypatch.setattr(portable, "os", calls)
    monkeypatch.setattr(LabPath, "calls", calls, raising=False)
    return file


@pytest.fixture
def data(tmp_path, orders):
    opened = SystemDisk(tmp_path / "data")
    opened.lock()
    yield opened
    opened.close()


def order(action, effect, **more):
    return Orders(
        disk=(DiskOrder(order_id="one", action=action, effect=effect, **more),)
    )


@pytest.mark.parametrize("action", list(Action))
@pytest.mark.parametrize(
    ("code", "text"), [(errno.EROFS, "Read-only"), (errno.ENOSPC, "No space left")]
)
def test_a_disk_action_fails_with_the_errno_that_a_fault_order_names(
    orders, data, action, code, text
):
    data.replace_file("old", b"content")
    orders.write(order(action, Effect.FAIL, errno=code))

    with pytest.raises(JournalError, match=text):
        data.remove_file("old") if action is Action.REMOVE else data.replace_file(
            "new", b"content"
        )

    # A write to a full disk is tried again without the event file.
    is_repeated = code == errno.ENOSPC and action is not Action.REMOVE
    assert orders.effect_count("one") == (2 if is_repeated else 1)


def test_only_the_files_that_an_order_names_are_affected(orders, data):
    orders.write(order(Action.SYNC, Effect.FAIL, errno=5, file="jour"))

    data.replace_file("other", b"1")
    with pytest.raises(JournalError):
        data.replace_file("journal", b"2")


def test_a_tear_order_writes_half_of_the_bytes_and_kills_the_server(
    orders, data, monkeypatch
):
    class DeadError(Exception):
        pass

    def die():
        raise DeadError

    monkeypatch.setattr(lab, "die", die)
    file = data.create_file("journal", 100)
    orders.write(order(Action.WRITE, Effect.TEAR))

    with pytest.raises(DeadError):
        file.write_and_sync_now(0, b"x" * 10)

    assert file.read(0, 10) == b"x" * 5 + bytes(5)
    file.close()


def test_a_power_cut_loses_only_unsynced_writes(tmp_path, orders, data):
    file = data.create_file("journal", 3 * PAGE_BYTES)
    file.write_and_sync_now(0, b"a" * PAGE_BYTES)
    orders.write(order(Action.SYNC, Effect.FAIL, errno=5))
    with pytest.raises(JournalError):
        file.write_and_sync_now(PAGE_BYTES - 1, b"b" * PAGE_BYTES)
    file.close()
    journal = tmp_path / "data" / "journal"
    written = journal.read_bytes()

    notes = shutil.copytree(tmp_path / "shadow", tmp_path / "copy")  # they are used up
    lose_power(tmp_path / "data", notes, Coin(NEVER))
    assert journal.read_bytes() == written

    assert lose_power(tmp_path / "data", tmp_path / "shadow", Coin(ALWAYS)) == 2
    assert journal.read_bytes() == b"a" * PAGE_BYTES + bytes(2 * PAGE_BYTES)
    assert list((tmp_path / "shadow").iterdir()) == []


def test_a_power_cut_undoes_file_creation_and_removal_in_an_unsynced_directory(
    tmp_path, orders, data, monkeypatch
):
    data.replace_file("old", b"before")
    data.replace_file("gone", b"still here")
    monkeypatch.setattr(directory.Directory, "sync", lambda _: None)
    data.replace_file("old", b"after")
    data.replace_file("new", b"never was")
    data.remove_file("gone")

    lose_power(tmp_path / "data", tmp_path / "shadow", Coin(ALWAYS))

    assert data.names() == ["gone", "old"]
    assert data.read_file("old") == b"before"


def test_a_killed_servers_unsynced_writes_are_safe_after_the_next_sync(
    tmp_path, orders, data
):
    file = data.create_file("journal", PAGE_BYTES)
    orders.write(order(Action.SYNC, Effect.FAIL, errno=5))
    with pytest.raises(JournalError):
        file.write_and_sync_now(0, b"unsynced")
    file.close()

    Shadow(tmp_path / "shadow").after_sync("journal")

    assert lose_power(tmp_path / "data", tmp_path / "shadow", Coin(ALWAYS)) == 0


HOUR_NS = 3_600_000_000_000


def test_a_clock_offset_order_moves_the_servers_clock_until_it_is_withdrawn(tmp_path):
    orders = OrderFile(tmp_path / "server1.orders")
    clock = LabClock(OrderFile(tmp_path / "server1.orders"))
    assert abs(clock.now_ns() - time.time_ns()) < HOUR_NS

    orders.write(Orders(clock_offset_ms=-24 * 3_600_000))
    assert abs(clock.now_ns() - time.time_ns() + 24 * HOUR_NS) < HOUR_NS

    orders.write(Orders())
    assert abs(clock.now_ns() - time.time_ns()) < HOUR_NS
    assert orders.effect_count(CLOCK_ORDER) == 2


def test_a_changed_file_of_fault_orders_is_read_again(tmp_path):
    outside, inside = (OrderFile(tmp_path / "server1.orders") for _ in range(2))
    assert inside.read() == Orders()

    orders = Orders(
        clock_offset_ms=5,
        disk=(DiskOrder(order_id="1", action=Action.SYNC, effect=Effect.KILL),),
    )
    outside.write(orders)

    assert inside.read() == orders


def test_fault_effects_are_counted_per_order_id(tmp_path):
    outside, inside = (OrderFile(tmp_path / "server1.orders") for _ in range(2))
    assert outside.effect_count("1") == 0

    for order_id in ("1", "11", "1"):
        inside.note_effect(order_id)

    assert outside.effect_count("1") == 2
