"""Tests the file of recent events: it survives a restart, is bounded, and never
prevents a start.
"""

import errno

import pytest

from nodestate.model.event import NodePurged
from nodestate.model.node import Node, NodeKey
from nodestate.storage import snapshot_events
from nodestate.storage.snapshot_events import EVENT_FILE_NAME, EventFile
from nodestate.storage.snapshot_format import SnapshotMeta
from nodestate.watches.event_buffer import EventBuffer
from tests.fakes import FakeClock
from tests.replication.fakes import RecordingLogger


class Start:
    """One start of a server: a history and its file."""

    def __init__(self, disk, *indexes):
        self.history = EventBuffer(1000, bytes_max=1 << 20)
        self.logger = RecordingLogger()
        self.file = EventFile(disk, FakeClock(), self.history, self.logger)
        for index in indexes:
            self.add(index)

    def add(self, index):
        node = Node(name=f"node-{index}", attributes={"text": "x" * 100})
        purged = NodePurged(NodeKey(f"{index:032x}"), node)
        self.history.add(index, (purged,), 100)

    def indexes(self):
        return [entry.index for entry in self.history.up_to(1 << 60)]


def at(index, cluster_id="c"):
    return SnapshotMeta(index=index, term=1, cluster_id=cluster_id)


def restarted(disk, snapshot):
    start = Start(disk)
    start.file.load_now(snapshot)
    return start


async def test_events_up_to_the_snapshot_survive_a_restart(disk):
    before = Start(disk, 2, 3, 7)
    await before.file.save(at(8))

    after = restarted(disk, at(8))

    assert after.indexes() == [2, 3, 7]
    assert after.history.missing_index == 0
    assert [one.decoded() for one in after.history.up_to(8)] == [
        one.events for one in before.history.up_to(8)
    ]


async def test_restored_events_are_saved_again_together_with_newer_events(disk):
    await Start(disk, 2, 3).file.save(at(4))
    second = restarted(disk, at(4))
    second.add(6)
    await second.file.save(at(6))

    assert restarted(disk, at(6)).indexes() == [2, 3, 6]


async def test_saved_events_after_the_snapshot_index_are_not_restored(disk):
    """The snapshot that the file belongs to never came to be: the one before counts."""
    await Start(disk, 2, 3, 7).file.save(at(8))

    after = restarted(disk, at(3))

    assert after.indexes() == [2, 3]


@pytest.mark.parametrize("snapshot", [at(9), at(8, "another cluster")])
async def test_a_stale_or_foreign_event_file_leaves_a_gap_in_the_history(
    disk, snapshot
):
    await Start(disk, 2, 7).file.save(at(8))

    after = restarted(disk, snapshot)

    assert after.indexes() == []
    assert after.history.missing_index == snapshot.index


async def test_a_missing_event_file_leaves_a_gap_in_the_history(disk):
    assert restarted(disk, at(8)).history.missing_index == 8


async def test_the_event_file_is_bounded_and_records_the_last_dropped_index(
    disk, monkeypatch
):
    monkeypatch.setattr(snapshot_events, "FILE_BYTES_MAX", 4000)
    monkeypatch.setattr(snapshot_events, "FRAME_BYTES", 1500)
    await Start(disk, *range(1, 101)).file.save(at(100))

    after = restarted(disk, at(100))

    kept = after.indexes()
    assert 1 < len(kept) < 10
    assert kept[-1] == 100
    assert after.history.missing_index == kept[0] - 1


async def test_a_damaged_event_file_only_leaves_a_gap_in_the_history(disk):
    await Start(disk, 2, 7).file.save(at(8))
    whole = disk.read_file(EVENT_FILE_NAME)

    for place in range(len(whole)):
        damaged = bytearray(whole)
        damaged[place] ^= 0x10
        for content in (bytes(damaged), whole[:place]):
            disk.replace_file(EVENT_FILE_NAME, content)
            after = restarted(disk, at(8))
            assert after.history.missing_index == 8
            assert after.indexes() == []
            assert after.logger.lines == ["event history lost"]


async def test_a_failed_write_of_the_event_file_is_logged_and_leaves_a_gap(disk):
    start = Start(disk, 2)
    disk.failing["write"] = errno.ENOSPC

    await start.file.save(at(3))

    assert start.logger.lines == ["event history not written"]
    disk.failing.clear()
    assert restarted(disk, at(3)).history.missing_index == 3
