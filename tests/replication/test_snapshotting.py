"""Tests that log compaction runs on time, one at a time, and drops no entry before its
snapshot is durable.
"""

import asyncio
from types import SimpleNamespace

import pytest

from nodestate.errors import JournalError, SnapshotError
from nodestate.replication.snapshotting import (
    BACKOFF_S_MAX,
    BACKOFF_S_MIN,
    KEPT,
    KEPT_IN_USE,
    TAIL_BYTES_MIN,
    Capture,
    Compactor,
    Limits,
    Snapshotting,
)
from tests.build import new_state
from tests.fakes import FakeClock, FakeMetrics, settle
from tests.replication.fakes import RecordingLogger
from tests.replication.stores import Interruptible, meta, snapshot

LIMITS = Limits(entries_max=10, bytes_max=1000, tail_entries=4)


class Server(Interruptible):
    """A compactor, and everything that it asks or tells, written down in order."""

    def __init__(self):
        self.steps = []
        self.index = 0
        self.is_ready = True
        self.oldest_in_use = None
        self.slowest_index = 1 << 60
        self.keep = 0
        self.state_bytes = 0
        self.entry_bytes = 1
        self.kept = []
        self.before = {}
        self.clock, self.metrics = FakeClock(began_s=-1e6), FakeMetrics()
        self.logger = RecordingLogger()
        self.tasks = []
        self.events_saved = []
        self.events_are_durable = asyncio.Event()
        self.events_are_durable.set()
        self.compactor = Compactor(
            LIMITS,
            capture=self._capture,
            oldest_in_use=lambda: self.oldest_in_use,
            slowest_index=lambda: self.slowest_index,
            store=self,
            journal=self,
            save_events=self.save_events,
            clock=self.clock,
            spawner=self,
            metrics=self.metrics,
            logger=self.logger,
        )

    def _capture(self):
        if not self.is_ready:
            return None
        self.steps.append(f"capture {self.index}")
        return Capture(meta(self.index), new_state())

    async def save_events(self, meta):
        self.events_saved.append(meta.index)
        await self.events_are_durable.wait()

    def spawn(self, coroutine, *, name):
        self.tasks.append(asyncio.create_task(coroutine, name=name))

    def newest(self):
        return self.kept[-1] if self.kept else None

    async def write(self, meta, state):
        await self._do(f"write {meta.index}")
        self.kept.append(snapshot(meta.index))
        return self.kept[-1]

    def first_within(self, indexes, bytes_max):
        return max(indexes.start, indexes.stop - bytes_max // self.entry_bytes)

    async def compact(self, keep_from):
        await self._do(f"compact {keep_from}")

    async def prune(self, keep):
        self.keep = keep
        await self._do("prune")

    async def _do(self, step):
        self.steps.append(step)
        action = step.split(maxsplit=1)[0]
        if action in self.before:
            await self.before[action]()

    def apply(self, count, entry_bytes=1):
        self.entry_bytes = entry_bytes
        for _ in range(count):
            self.index += 1
            self.compactor.note_applied(1, entry_bytes)
            self.compactor.start_if_due()

    async def apply_and_settle(self, count, entry_bytes=1):
        self.apply(count, entry_bytes)
        await settle()

    def entries_since(self):
        return self.metrics.gauges["nodestate_replication_snapshot_entries_since"]()


@pytest.fixture
def server():
    return Server()


def captures(server):
    return [one for one in server.steps if one.startswith("capture")]


async def test_a_snapshot_is_due_once_gc_has_removed_more_records_than_are_left(server):
    for count in (3, 2, 1):
        server.apply(2)
        assert captures(server) == []
        server.compactor.note_collected(count, left_count=5)
    await server.apply_and_settle(1)

    server.apply(LIMITS.tail_entries)
    server.compactor.note_collected(5, left_count=5)
    server.apply(1)

    assert captures(server) == ["capture 7"]


async def test_gc_triggers_no_snapshot_that_would_free_few_entries(server):
    server.apply(LIMITS.tail_entries - 1)
    server.compactor.note_collected(100, left_count=0)

    server.apply(LIMITS.tail_entries)

    assert captures(server) == []


async def test_gc_before_a_snapshot_install_triggers_no_snapshot(server):
    server.apply(LIMITS.tail_entries)
    server.compactor.note_collected(100, left_count=0)
    server.compactor.note_installed()

    server.apply(LIMITS.tail_entries)
    server.compactor.note_collected(1, left_count=5)
    server.apply(1)

    assert captures(server) == []


async def test_gc_during_a_snapshot_triggers_no_second_snapshot_at_once(server):
    written = server.hold("write")
    server.apply(LIMITS.entries_max)
    server.compactor.note_collected(100, left_count=0)
    written.set()
    await settle()

    server.apply(1)

    assert captures(server) == ["capture 10"]


async def test_a_snapshot_is_due_at_the_entry_limit(server):
    await server.apply_and_settle(9)
    assert server.steps == []

    await server.apply_and_settle(1)

    assert server.steps == ["capture 10", "write 10", "compact 7", "prune"]


async def test_a_snapshot_is_due_at_the_byte_limit(server):
    await server.apply_and_settle(2, entry_bytes=400)
    assert server.steps == []

    await server.apply_and_settle(1, entry_bytes=400)

    assert "write 3" in server.steps


async def test_a_large_state_waits_until_the_log_has_half_its_size(server):
    server.state_bytes = 6000
    await server.apply_and_settle(7, entry_bytes=400)
    assert server.steps == []

    await server.apply_and_settle(1, entry_bytes=400)

    assert "write 8" in server.steps


@pytest.mark.parametrize(
    ("state_bytes", "added_count", "due_bytes"),
    [(6000, 2, 5000), (6000, -2, 3000), (2000, 2, 1000)],
    ids=["grown", "shrunk", "small"],
)
async def test_new_allocations_count_for_the_size_of_a_large_state(
    server, state_bytes, added_count, due_bytes
):
    server.state_bytes, server.allocation_count, server.index = state_bytes, 5, 1
    state = SimpleNamespace(allocations=range(5 + added_count))
    snapshots = Snapshotting.__new__(Snapshotting)
    snapshots._store, snapshots._compactor = server, server.compactor
    snapshots._owner = SimpleNamespace(state=lambda: state)
    for byte_count, is_due in ((due_bytes - 1, False), (1, True)):
        snapshots.on_applied(1, byte_count)
        await settle()

        assert ("write 1" in server.steps) == is_due


async def test_new_allocations_do_not_raise_the_limit_on_entries(server):
    server.state_bytes, server.index = 6000, 1
    server.compactor.note_applied(LIMITS.entries_max, 1)

    server.compactor.start_if_due(added_count=1000)

    assert captures(server) == ["capture 1"]


async def test_compaction_keeps_fewer_entries_when_they_are_large(server):
    server.index = 9
    await server.apply_and_settle(1, entry_bytes=8 << 20)

    assert "compact 9" in server.steps


async def test_the_log_is_compacted_only_once_the_snapshot_is_durable(server):
    durable = server.hold("write")
    await server.apply_and_settle(10)
    assert server.steps == ["capture 10", "write 10"]

    durable.set()
    await settle()

    assert server.steps[2:] == ["compact 7", "prune"]


async def test_a_snapshot_is_written_only_after_its_events_are_durable(server):
    server.events_are_durable.clear()
    await server.apply_and_settle(10)
    assert server.events_saved == [10]
    assert server.steps == ["capture 10"]

    server.events_are_durable.set()
    await settle()

    assert server.steps[1] == "write 10"


async def test_no_snapshot_starts_during_another_snapshots_write_compaction_or_pruning(
    server,
):
    for action in ("write", "compact", "prune"):
        released = server.hold(action)
        await server.apply_and_settle(25)
        await server.apply_and_settle(25)

        held = [step for step in server.steps if step.startswith("capture")]
        assert len(held) == 1
        released.set()
        del server.before[action]
        server.compactor.start_if_due()
        await settle()
        server.compactor.note_installed()
        server.steps.clear()


async def test_entries_applied_during_a_snapshot_count_toward_the_next_snapshot(server):
    durable = server.hold("write")
    server.apply(10, entry_bytes=10)
    await server.apply_and_settle(7, entry_bytes=10)
    durable.set()
    await settle()

    assert server.entries_since() == 7
    await server.apply_and_settle(2)
    assert "write 19" not in server.steps
    await server.apply_and_settle(1)
    assert "write 20" in server.steps


async def test_a_due_snapshot_is_taken_once_the_state_can_be_captured(server):
    server.is_ready = False
    server.apply(12)
    server.is_ready = True
    await server.apply_and_settle(1)

    assert server.steps[0] == "capture 13"


async def test_entries_that_a_follower_will_ask_for_are_kept(server):
    server.oldest_in_use = 3
    await server.apply_and_settle(10)
    assert "compact 4" in server.steps

    server.oldest_in_use = 10
    await server.apply_and_settle(10)
    assert "compact 11" in server.steps

    server.oldest_in_use = 29
    await server.apply_and_settle(10)
    assert "compact 27" in server.steps


async def test_entries_stay_for_a_follower_that_keeps_answering(server):
    server.slowest_index = 2
    await server.apply_and_settle(10)
    assert "compact 3" in server.steps

    await server.apply_and_settle(1, entry_bytes=TAIL_BYTES_MIN // 6)
    assert server.steps[-3:] == ["write 11", "compact 6", "prune"]


async def test_more_snapshots_are_kept_while_a_transfer_runs(server):
    await server.apply_and_settle(10)
    assert server.keep == KEPT

    server.oldest_in_use = 10
    await server.apply_and_settle(10)

    assert server.keep == KEPT_IN_USE


@pytest.mark.parametrize("error", [JournalError("disk full"), SnapshotError("rotten")])
async def test_a_failed_snapshot_leaves_the_log_alone(server, error):
    server.fail("write", error)
    await server.apply_and_settle(10)

    assert server.steps == ["capture 10", "write 10"]
    assert server.entries_since() == 10
    assert server.metrics.count("nodestate_replication_snapshot_failures_total") == 1
    assert all(task.exception() is None for task in server.tasks)


async def test_a_failed_snapshot_is_retried_with_back_off_and_logged_once(server):
    server.fail("write", JournalError("disk full"))
    await server.apply_and_settle(10)
    tried_at_s, began_s = [], server.clock.monotonic_s()
    count = server.steps.count("write 10")
    for _ in range(400):
        await server.clock.step(BACKOFF_S_MIN / 2)
        server.compactor.start_if_due()
        await settle()
        if server.steps.count("write 10") > count:
            count = server.steps.count("write 10")
            tried_at_s.append(server.clock.monotonic_s())

    waits = [
        later - earlier
        for earlier, later in zip([began_s, *tried_at_s], tried_at_s, strict=False)
    ]
    assert waits[:6] == [1, 2, 4, 8, 16, 32]
    assert set(waits[6:]) == {BACKOFF_S_MAX}
    assert server.logger.lines == ["snapshot cannot be written"]

    server.before.clear()
    await server.clock.step(BACKOFF_S_MAX)
    server.compactor.start_if_due()
    await settle()
    assert server.steps[-3:] == ["write 10", "compact 7", "prune"]

    server.fail("write", JournalError("disk full again"))
    await server.apply_and_settle(10)
    await server.clock.step(BACKOFF_S_MIN)
    server.compactor.start_if_due()
    await settle()
    assert server.steps.count("write 20") == 2
    assert server.logger.lines.count("snapshot cannot be written") == 2


async def test_a_failed_log_compaction_stops_the_server(server):
    server.fail("compact", JournalError("cannot remove"))
    await server.apply_and_settle(10)

    (task,) = server.tasks
    assert isinstance(task.exception(), JournalError)


async def test_a_failure_to_remove_old_snapshots_is_only_logged(server):
    server.fail("prune", JournalError("cannot remove"))
    await server.apply_and_settle(20)
    await server.apply_and_settle(10)

    assert server.steps.count("prune") == 2
    assert server.logger.lines.count("old snapshots cannot be removed") == 2


async def test_a_requested_snapshot_is_written_before_it_is_due(server):
    server.apply(3)

    written = await server.compactor.write_now()

    assert written == snapshot(3)
    await settle()
    assert server.steps == ["capture 3", "write 3", "compact 0", "prune"]


async def test_snapshot_requests_share_the_snapshot_in_progress(server):
    durable = server.hold("write")
    server.apply(10)
    first = asyncio.create_task(server.compactor.write_now())
    second = asyncio.create_task(server.compactor.write_now())
    await settle()
    assert not first.done()

    durable.set()

    assert await first == await second == snapshot(10)
    await settle()
    assert server.steps.count("capture 10") == 1


async def test_a_cancelled_snapshot_request_does_not_cancel_the_snapshot(server):
    durable = server.hold("write")
    server.apply(1)
    waiting = asyncio.create_task(server.compactor.write_now())
    await settle()
    waiting.cancel()
    await settle()
    durable.set()
    await settle()

    assert server.steps[-1] == "prune"


async def test_a_requested_snapshot_that_fails_raises_the_reason(server):
    server.fail("write", JournalError("disk full"))
    with pytest.raises(SnapshotError, match="disk full"):
        await server.compactor.write_now()

    server.is_ready = False
    with pytest.raises(SnapshotError, match="no snapshot can be taken now"):
        await server.compactor.write_now()


async def test_a_requested_snapshot_ignores_the_back_off(server):
    server.fail("write", JournalError("disk full"))
    await server.apply_and_settle(10)
    server.before.clear()

    assert await server.compactor.write_now() == snapshot(10)


async def test_a_requested_snapshot_fails_when_the_server_stops(server):
    server.hold("write")
    server.apply(1)
    waiting = asyncio.create_task(server.compactor.write_now())
    await settle()
    server.tasks[0].cancel()

    with pytest.raises(SnapshotError, match="server stopped"):
        await waiting


async def test_an_installed_snapshot_resets_the_entry_count(server):
    server.apply(9)
    server.compactor.note_installed()
    await server.apply_and_settle(9)

    assert server.steps == []
    assert server.entries_since() == 9


async def test_a_snapshot_overtaken_by_an_install_does_not_change_the_entry_count(
    server,
):
    durable = server.hold("write")
    server.apply(10)
    await server.apply_and_settle(3)
    server.compactor.note_installed()
    server.apply(2)
    durable.set()
    await settle()

    assert server.entries_since() == 2


async def test_a_written_snapshot_updates_the_metrics(server):
    async def take_a_second():
        await server.clock.sleep(1.0)

    server.before["write"] = take_a_second
    server.apply(10)
    await server.clock.step(1.0)

    metrics = server.metrics
    prefix = "nodestate_replication_snapshot"
    assert metrics.count(f"{prefix}s_written_total") == 1
    assert metrics.count(f"{prefix}_written_bytes_total") == snapshot(10).byte_count
    assert metrics.gauges[f"{prefix}_index"]() == 10
    assert metrics.timings[f"{prefix}_write_seconds"].seconds == {"": [1.0]}
