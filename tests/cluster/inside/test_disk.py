"""The service's own disk, on system calls that obey the lab, and what a power cut leaves."""

import errno
import random

import pytest
from typing_extensions import override

from cluster.inside import ports as lab
from cluster.inside.orders import Action, DiskOrder, Effect, OrderFile, Orders
from cluster.inside.ports import LabCalls, LabPath
from cluster.inside.power_loss import PAGE_BYTES, Shadow, lose_power
from nodestate import portable
from nodestate.errors import JournalError
from nodestate.storage import disk
from nodestate.storage.disk import SystemDisk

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
    monkeypatch.setattr(disk, "os", calls)
    monkeypatch.setattr(portable, "os", calls)
    monkeypatch.setattr(LabPath, "calls", calls, raising=False)
    return file


@pytest.fixture
def data(tmp_path, orders):
    opened = SystemDisk(LabPath(tmp_path / "data"))
    opened.lock()
    yield opened
    opened.close()


def order(action, effect, **more):
    return Orders(
        disk=(DiskOrder(order_id="one", action=action, effect=effect, **more),)
    )


@pytest.mark.parametrize("action", list(Action))
def test_an_action_fails_when_it_is_told_to(orders, data, action):
    data.replace_file("old", b"content")
    orders.write(order(action, Effect.FAIL, errno=errno.ENOSPC))

    with pytest.raises(JournalError, match="No space left"):
        data.remove_file("old") if action is Action.REMOVE else data.replace_file(
            "new", b"content"
        )

    assert orders.effect_count("one") == 1


def test_only_some_files_and_some_times_are_affected(orders, data):
    orders.write(order(Action.SYNC, Effect.FAIL, errno=5, file="jour", skip=1, times=1))
    data.replace_file("other", b"1")
    journal = data.create_file("journal", 0)

    with pytest.raises(JournalError):
        journal.write_and_sync_now(0, b"2")
    data.replace_file("journal", b"3")

    journal.close()


def test_a_write_is_torn(orders, data, monkeypatch):
    class Dead(BaseException):
        pass

    def die():
        raise Dead

    monkeypatch.setattr(lab, "die", die)
    file = data.create_file("journal", 100)
    orders.write(order(Action.WRITE, Effect.TEAR))

    with pytest.raises(Dead):
        file.write_and_sync_now(0, b"x" * 10)

    assert file.read(0, 10) == b"x" * 5 + bytes(5)
    file.close()


def test_a_power_cut_takes_what_was_not_synced_and_nothing_else(tmp_path, orders, data):
    file = data.create_file("journal", 3 * PAGE_BYTES)
    file.write_and_sync_now(0, b"a" * PAGE_BYTES)
    orders.write(order(Action.SYNC, Effect.FAIL, errno=5))
    with pytest.raises(JournalError):
        file.write_and_sync_now(PAGE_BYTES - 1, b"b" * PAGE_BYTES)
    file.close()
    journal = tmp_path / "data" / "journal"
    written = journal.read_bytes()

    lose_power(tmp_path / "data", copy(tmp_path / "shadow"), Coin(NEVER))
    assert journal.read_bytes() == written

    assert lose_power(tmp_path / "data", tmp_path / "shadow", Coin(ALWAYS)) == 2
    assert journal.read_bytes() == b"a" * PAGE_BYTES + bytes(2 * PAGE_BYTES)
    assert list((tmp_path / "shadow").iterdir()) == []


def copy(directory):
    """Return a copy of the notes, which are used up when the power goes."""
    copied = directory.with_name("copied")
    copied.mkdir()
    for path in directory.iterdir():
        (copied / path.name).write_bytes(path.read_bytes())
    return copied


def test_a_power_cut_undoes_names_until_the_directory_is_synced(
    tmp_path, orders, data, monkeypatch
):
    data.replace_file("old", b"before")
    data.replace_file("gone", b"still here")
    monkeypatch.setattr(disk, "_sync_directory", lambda _: None)
    data.replace_file("old", b"after")
    data.replace_file("new", b"never was")
    data.remove_file("gone")

    lose_power(tmp_path / "data", tmp_path / "shadow", Coin(ALWAYS))

    assert data.names() == ["gone", "old"]
    assert data.read_file("old") == b"before"


def test_what_a_killed_server_left_unsynced_is_safe_once_the_next_one_syncs(
    tmp_path, orders, data
):
    file = data.create_file("journal", PAGE_BYTES)
    orders.write(order(Action.SYNC, Effect.FAIL, errno=5))
    with pytest.raises(JournalError):
        file.write_and_sync_now(0, b"unsynced")
    file.close()

    Shadow(tmp_path / "shadow").after_sync("journal")

    assert lose_power(tmp_path / "data", tmp_path / "shadow", Coin(ALWAYS)) == 0
