"""Tests how a snapshot is sent to a peer: in chunks, at a limited pace, and with a time limit."""

import asyncio

import pytest
from hypothesis import given, settings, strategies as st

from nodestate.errors import JournalError, SnapshotError
from nodestate.raft.messages import CHUNK_BYTES_MAX, SnapshotChunk, SnapshotReply
from nodestate.replication.snapshot_transfer import (
    ATTEMPTS_MAX,
    BACKOFF_S_MAX,
    BACKOFF_S_MIN,
    IDLE_S_MAX,
    POLL_S,
    REPLY_S_MAX,
    SENDING_S_MAX,
    SnapshotReceiver,
    SnapshotSender,
)
from tests.fakes import FakeClock, FakeMetrics, settle
from tests.replication.fakes import RecordingLogger
from tests.replication.stores import BYTES_MAX, FakeStore, content
from tests.replication.tasks import RunningTasks

SIZE = 2 * CHUNK_BYTES_MAX + 1000
ENDS = [CHUNK_BYTES_MAX, 2 * CHUNK_BYTES_MAX, SIZE]
FAST = 1 << 40
TERM = 3


class Leader:
    """A sender, its store, and what it sent; a test plays the peers."""

    def __init__(self, bytes_per_s_max=FAST):
        self.store, self.tasks = FakeStore(), RunningTasks()
        self.clock = FakeClock(began_s=-1e6)
        self.metrics, self.logger = FakeMetrics(), RecordingLogger()
        self.chunks = []
        self.peers = []
        self.installed = []
        self.is_up = True
        self.sender = SnapshotSender(
            self.store,
            send=self._send,
            on_installed=lambda peer, index: self.installed.append((peer, index)),
            on_failed=lambda: None,
            bytes_per_s_max=bytes_per_s_max,
            clock=self.clock,
            spawner=self.tasks,
            metrics=self.metrics,
            logger=self.logger,
        )

    def _send(self, peer_id, message):
        if self.is_up:
            self.peers.append(peer_id)
            self.chunks.append(message)
        return self.is_up

    async def offer(self, peer_id="B", term=TERM):
        self.sender.offer(peer_id, term)
        await settle()

    async def answer(
        self, received_bytes, *, to=-1, peer_id="B", is_installed=False, reason=""
    ):
        chunk = self.chunks[to]
        self.sender.on_reply(
            peer_id,
            SnapshotReply(
                TERM, chunk.sequence, chunk.index, received_bytes, is_installed, reason
            ),
        )
        await settle()

    def offsets(self):
        return [chunk.offset for chunk in self.chunks]

    def is_sending(self):
        return self.tasks.running() > 0


@pytest.fixture
def leader():
    leader = Leader()
    leader.store.put(50, SIZE, term=2)
    return leader


async def test_the_next_chunk_follows_the_answer_to_the_last(leader):
    await leader.offer()
    assert leader.offsets() == [0]
    for end in ENDS[:2]:
        await leader.answer(end)
    assert leader.offsets() == [0, *ENDS[:2]]
    assert leader.installed == []

    await leader.answer(SIZE, is_installed=True)

    assert leader.installed == [("B", 50)]
    assert b"".join(chunk.data for chunk in leader.chunks) == content(50, SIZE)
    assert not leader.is_sending()
    assert leader.metrics.count("nodestate_replication_snapshots_sent_total") == 1
    name = "nodestate_replication_snapshot_sent_bytes_total"
    assert leader.metrics.count(name) == SIZE


async def test_a_chunk_carries_its_snapshots_index_term_and_size(leader):
    await leader.offer()

    (chunk,) = leader.chunks
    assert (chunk.term, chunk.index, chunk.last_term) == (TERM, 50, 2)
    assert (chunk.total_bytes, len(chunk.data)) == (SIZE, CHUNK_BYTES_MAX)


async def test_a_fully_received_snapshot_does_not_count_as_installed(leader):
    await leader.offer()
    for end in ENDS:
        await leader.answer(end)

    assert leader.installed == []
    assert leader.is_sending()


async def test_the_leader_polls_a_peer_that_is_verifying_the_snapshot(leader):
    await leader.offer()
    for end in ENDS:
        await leader.answer(end)
    leader.chunks.clear()

    for _ in range(20):
        await leader.clock.step(POLL_S)
        await leader.answer(SIZE)
        assert leader.chunks[-1].offset == SIZE
        assert leader.chunks[-1].data == b""
    assert len(leader.chunks) == 20

    await leader.answer(SIZE, is_installed=True)
    assert leader.installed == [("B", 50)]


async def test_repeated_offers_start_only_one_transfer(leader):
    for _ in range(3):
        await leader.offer()

    assert leader.offsets() == [0]


async def test_transfers_to_two_peers_advance_independently(leader):
    await leader.offer("B")
    await leader.offer("C")
    await leader.answer(ENDS[0], to=0, peer_id="B")

    assert list(zip(leader.peers, leader.offsets(), strict=True)) == [
        ("B", 0),
        ("C", 0),
        ("B", ENDS[0]),
    ]


async def test_without_a_snapshot_nothing_is_sent():
    leader = Leader()
    await leader.offer()

    assert leader.chunks == []
    assert leader.sender.oldest_in_use() is None


async def test_the_sender_reports_the_oldest_snapshot_in_transfer(leader):
    await leader.offer("B")
    leader.store.put(60, SIZE)
    await leader.offer("C")
    assert leader.sender.oldest_in_use() == 50

    await leader.answer(SIZE, to=0, is_installed=True)
    assert leader.sender.oldest_in_use() == 60

    leader.sender.stop()
    assert leader.sender.oldest_in_use() is None


async def test_without_an_answer_the_same_chunk_is_sent_again(leader):
    await leader.offer()
    await leader.answer(ENDS[0])
    await leader.clock.step(REPLY_S_MAX)

    assert leader.offsets() == [0, ENDS[0], ENDS[0]]
    assert leader.chunks[1].data == leader.chunks[2].data
    assert leader.chunks[1].sequence < leader.chunks[2].sequence


async def test_a_peer_that_never_answers_is_given_up(leader):
    await leader.offer()
    await leader.clock.step(ATTEMPTS_MAX * REPLY_S_MAX)

    assert leader.offsets() == [0] * ATTEMPTS_MAX
    assert not leader.is_sending()
    assert leader.sender.oldest_in_use() is None
    name = "nodestate_replication_snapshot_send_failures_total"
    assert leader.metrics.count(name) == 1


async def test_each_answer_resets_the_count_of_attempts(leader):
    await leader.offer()
    for end in ENDS[:2]:
        await leader.clock.step((ATTEMPTS_MAX - 1) * REPLY_S_MAX)
        await leader.answer(end)

    assert leader.is_sending()
    assert leader.offsets()[-1] == ENDS[1]


async def test_a_chunk_that_cannot_be_sent_counts_as_unanswered(leader):
    leader.is_up = False
    await leader.offer()
    await leader.clock.step((ATTEMPTS_MAX - 1) * REPLY_S_MAX)
    assert leader.is_sending()

    await leader.clock.step(REPLY_S_MAX)

    assert not leader.is_sending()


async def test_a_peer_that_refuses_snapshots_is_retried_with_exponential_back_off(
    leader,
):
    waits = []
    for _ in range(9):
        await leader.offer()
        await leader.answer(0, reason="disk full")
        refused_at_s = leader.clock.monotonic_s()
        count = len(leader.chunks)
        while len(leader.chunks) == count:
            await leader.clock.step(BACKOFF_S_MIN / 2)
            await leader.offer()
        waits.append(leader.clock.monotonic_s() - refused_at_s)

    assert waits == [1, 2, 4, 8, 16, 32, BACKOFF_S_MAX, BACKOFF_S_MAX, BACKOFF_S_MAX]
    assert leader.installed == []


async def test_success_ends_the_back_off(leader):
    await leader.offer()
    await leader.answer(0, reason="disk full")
    await leader.clock.step(BACKOFF_S_MIN)
    await leader.offer()
    await leader.answer(SIZE, is_installed=True)
    await leader.offer()
    await leader.answer(0, reason="disk full")

    await leader.clock.step(BACKOFF_S_MIN)
    await leader.offer()

    assert len(leader.chunks) == 4


async def test_a_peer_that_comes_back_is_served_at_once(leader):
    await leader.offer()
    await leader.answer(0, reason="disk full")
    leader.sender.on_disconnected("B")
    await leader.offer()

    assert leader.offsets() == [0, 0]


@pytest.mark.parametrize("is_disconnected", [True, False])
async def test_a_stopped_or_disconnected_transfer_sends_no_more_chunks(
    leader, is_disconnected
):
    await leader.offer()
    if is_disconnected:
        leader.sender.on_disconnected("B")
    else:
        leader.sender.stop()
    await leader.answer(ENDS[0])
    await leader.answer(SIZE, is_installed=True)
    await leader.clock.step(10 * REPLY_S_MAX)

    assert leader.offsets() == [0]
    assert leader.installed == []
    assert not leader.is_sending()
    assert leader.logger.lines == ["snapshot offered"]


async def test_a_sender_stopped_during_a_read_sends_nothing(leader):
    reading = leader.store.hold("read")
    await leader.offer()
    leader.sender.stop()
    reading.set()
    await settle()

    assert leader.chunks == []
    assert not leader.is_sending()


async def test_a_read_that_fails_after_the_sender_stopped_causes_no_back_off(leader):
    reading = asyncio.Event()

    async def fail():
        await reading.wait()
        raise JournalError("the disk is gone")

    leader.store.before["read"] = fail
    await leader.offer()
    leader.sender.stop()
    reading.set()
    await settle()
    leader.store.before.clear()
    await leader.offer()

    assert leader.offsets() == [0]
    assert "snapshot not installed by peer" not in leader.logger.lines


async def test_stopping_the_sender_clears_the_back_off(leader):
    await leader.offer()
    await leader.answer(0, reason="disk full")
    leader.sender.stop()
    await leader.offer()

    assert leader.offsets() == [0, 0]


async def test_a_new_term_restarts_the_transfer(leader):
    await leader.offer()
    await leader.answer(ENDS[0])
    await leader.offer(term=TERM + 1)

    assert leader.offsets() == [0, ENDS[0], 0]
    assert leader.chunks[-1].term == TERM + 1
    await leader.clock.step(0)
    assert leader.tasks.running() == 1
    await leader.answer(SIZE, is_installed=True)
    assert leader.installed == [("B", 50)]


@pytest.mark.parametrize("received_bytes", [0, 17, ENDS[0]])
async def test_the_transfer_resumes_at_the_offset_that_the_peer_reports(
    leader, received_bytes
):
    await leader.offer()
    await leader.answer(ENDS[0])
    await leader.answer(received_bytes)

    assert leader.chunks[-1].offset == received_bytes
    expected = content(50, SIZE)[received_bytes : received_bytes + CHUNK_BYTES_MAX]
    assert leader.chunks[-1].data == expected


async def test_a_reported_offset_beyond_the_file_ends_the_transfer(leader):
    await leader.offer()
    await leader.answer(SIZE + 1)

    assert not leader.is_sending()
    assert leader.installed == []


async def test_answers_to_earlier_chunks_do_not_advance_the_transfer(leader):
    await leader.offer()
    await leader.clock.step(REPLY_S_MAX)
    await leader.answer(ENDS[1], to=0)
    assert leader.offsets() == [0, 0]

    await leader.answer(ENDS[0], to=1)

    assert leader.offsets() == [0, 0, ENDS[0]]


async def test_an_installed_reply_to_an_earlier_chunk_still_counts(leader):
    await leader.offer()
    for end in ENDS[:2]:
        await leader.answer(end)
    await leader.clock.step(REPLY_S_MAX)
    await leader.answer(SIZE, to=-2, is_installed=True)

    assert leader.installed == [("B", 50)]


async def test_an_answer_about_another_snapshot_or_peer_counts_for_nothing(leader):
    await leader.offer()
    sequence = leader.chunks[-1].sequence
    for peer_id, reply in (
        ("B", SnapshotReply(TERM, sequence, 49, SIZE, is_installed=True)),
        ("B", SnapshotReply(TERM, sequence + 1, 50, SIZE, is_installed=True)),
        ("B", SnapshotReply(TERM, sequence - 1, 50, SIZE, is_installed=True)),
        ("C", SnapshotReply(TERM, sequence, 50, SIZE, is_installed=True)),
    ):
        leader.sender.on_reply(peer_id, reply)
    await settle()

    assert leader.installed == []
    assert leader.offsets() == [0]


async def test_an_answer_that_comes_while_the_next_try_is_prepared_counts(leader):
    await leader.offer()
    reading = leader.store.hold("read")
    await leader.clock.step(REPLY_S_MAX)
    await leader.answer(ENDS[0])
    reading.set()
    leader.store.before.clear()
    await settle()

    assert leader.offsets() == [0, ENDS[0]]


async def test_the_transfer_keeps_to_its_rate_limit():
    leader = Leader(bytes_per_s_max=CHUNK_BYTES_MAX // 2)
    leader.store.put(50, 6 * CHUNK_BYTES_MAX)
    began_s = leader.clock.monotonic_s()
    await leader.offer()
    for _ in range(40):
        await leader.answer(leader.chunks[-1].offset + CHUNK_BYTES_MAX)
        await leader.clock.step(0.25)

    # At once, after 2 s, 4 s, 6 s and 8 s; the fifth is answered, the next is due at 10.
    assert leader.clock.monotonic_s() == began_s + 10.0
    assert leader.offsets() == [n * CHUNK_BYTES_MAX for n in range(6)]


async def test_the_transfer_restarts_with_the_newest_snapshot_if_its_file_is_removed(
    leader,
):
    await leader.offer()
    (old,) = leader.store.files
    leader.store.put(90, SIZE)
    leader.store.remove(old)
    await leader.answer(ENDS[0])

    assert [(chunk.index, chunk.offset) for chunk in leader.chunks] == [
        (50, 0),
        (90, 0),
    ]
    await leader.answer(SIZE, to=0, is_installed=True)
    assert leader.installed == []
    await leader.answer(SIZE, is_installed=True)
    assert leader.installed == [("B", 90)]


async def test_a_newer_snapshot_does_not_restart_a_running_transfer(leader):
    await leader.offer()
    leader.store.put(90, SIZE)
    await leader.answer(ENDS[0])

    assert [chunk.index for chunk in leader.chunks] == [50, 50]


@pytest.mark.parametrize("damage", ["unreadable", "short"])
async def test_a_file_that_cannot_be_read_is_not_sent(leader, damage):
    if damage == "unreadable":
        leader.store.fail("read", JournalError("I/O error"))
    else:
        (info,) = leader.store.files
        leader.store.files[info] = leader.store.files[info][:10]
    await leader.offer()

    assert leader.chunks == []
    assert not leader.is_sending()
    assert leader.tasks.error() is None
    assert leader.logger.lines[-1] == "snapshot not installed by peer"


@pytest.mark.slow
async def test_no_transfer_lasts_for_ever(leader):
    await leader.offer()
    for _ in range(round(SENDING_S_MAX / REPLY_S_MAX) + 10):
        await leader.clock.step(REPLY_S_MAX)
        if leader.is_sending():
            await leader.answer(0)

    assert not leader.is_sending()


# Snapshots from a leader: whole or not at all, and "installed" is said last of all


def said(reply):
    return reply.received_bytes, reply.is_installed, reply.reason


class Follower:
    """A receiver, its store, and what it answered; a test plays the leaders."""

    def __init__(self):
        self.store, self.clock, self.tasks = FakeStore(), FakeClock(), RunningTasks()
        self.metrics, self.logger = FakeMetrics(), RecordingLogger()
        self.replies = []
        self.commit_index = 10
        self.term = TERM
        self.installed = []
        self.install_error = None
        self.sequence = 0
        self.receiver = SnapshotReceiver(
            self.store,
            reply=self._reply,
            is_needed=lambda index: index > self.commit_index,
            install=self._install,
            term=lambda: self.term,
            clock=self.clock,
            spawner=self.tasks,
            metrics=self.metrics,
            logger=self.logger,
        )

    def _reply(self, peer_id, reply):
        if reply.is_installed:
            assert self.commit_index >= reply.index, "acknowledged before installed"
        self.store.steps.append("installed!" if reply.is_installed else "reply")
        self.replies.append((peer_id, reply))

    def _install(self, info, state):
        self.store.steps.append("install")
        if self.install_error is not None:
            raise self.install_error
        assert info in self.store.files, "installed before durable"
        assert state.indexes["nodes"] == info.index
        self.commit_index = info.index
        self.installed.append(info.index)

    def put(self, offset, *, leader_id="A", index=50, data=None, total_bytes=SIZE):
        """Have a chunk arrive, by default the right one for its place."""
        self.sequence += 1
        if data is None:
            data = content(index, total_bytes)[offset : offset + CHUNK_BYTES_MAX]
        chunk = SnapshotChunk(TERM, self.sequence, index, 2, total_bytes, offset, data)
        self.receiver.on_chunk(leader_id, chunk)

    async def take(self, offset, **chunk):
        """Have a chunk arrive, and return the last answer."""
        self.put(offset, **chunk)
        await settle()
        return self.last()

    async def take_all(self, **chunk):
        for offset in (0, *ENDS[:2]):
            await self.take(offset, **chunk)
        return self.last()

    async def take_all_until(self, step):
        """Hold the last chunk up at a step; return the event that lets it go on."""
        for offset in (0, ENDS[0]):
            await self.take(offset)
        reached = self.store.hold(step)
        await self.take(ENDS[1])
        return reached

    def last(self):
        return self.replies[-1][1]


@pytest.fixture
def follower():
    return Follower()


async def test_a_snapshot_is_installed_before_it_is_acknowledged(follower):
    for offset, end in zip((0, *ENDS[:2]), ENDS[:2], strict=False):
        reply = await follower.take(offset)
        assert said(reply) == (
            end,
            False,
            "",
        )
        assert reply.sequence == follower.sequence
    follower.store.steps.clear()

    reply = await follower.take(ENDS[1])

    assert said(reply) == (SIZE, True, "")
    assert follower.store.steps == [
        "add",
        "verify",
        "load",
        "keep",
        "install",
        "installed!",
    ]
    assert follower.installed == [50]
    assert follower.replies[-1][0] == "A"
    assert follower.store.staged == []
    name = "nodestate_replication_snapshots_installed_total"
    assert follower.metrics.count(name) == 1


async def test_chunks_of_an_installed_snapshot_are_answered_as_installed(follower):
    await follower.take_all()

    for offset in (ENDS[1], SIZE, 0):
        reply = await follower.take(offset, data=b"" if offset == SIZE else None)
        assert (reply.sequence, reply.is_installed) == (follower.sequence, True)
    assert follower.installed == [50]


@pytest.mark.parametrize("step", ["add", "verify", "load", "keep"])
async def test_the_last_chunk_is_not_acknowledged_while_an_install_step_runs(
    follower, step
):
    """Whatever still runs, nothing is acknowledged of what hangs on it (F7)."""
    for offset in (0, ENDS[0]):
        await follower.take(offset)
    reached = follower.store.hold(step)
    count = len(follower.replies)
    follower.put(ENDS[1])
    await settle()
    await follower.clock.step(10)

    assert len(follower.replies) == count
    assert follower.installed == []

    reached.set()
    await settle()
    assert follower.last().is_installed
    assert follower.installed == [50]


async def test_an_install_cancelled_at_any_step_installs_and_acknowledges_nothing():
    for step in ("add", "verify", "load", "keep"):
        follower = Follower()
        await follower.take_all_until(step)
        follower.tasks.tasks[-1].cancel()
        await settle()

        assert follower.installed == []
        assert not any(reply.is_installed for _, reply in follower.replies)


@pytest.mark.sweep
@settings(max_examples=25)
@given(st.integers(0, SIZE * 8 - 1))
def test_a_flipped_bit_is_found_and_nothing_is_touched(bit):
    asyncio.run(_flip(bit))


async def _flip(bit):
    follower = Follower()
    data = bytearray(content(50, SIZE))
    data[bit // 8] ^= 1 << (bit % 8)
    for offset in (0, *ENDS[:2]):
        piece = bytes(data[offset : offset + CHUNK_BYTES_MAX])
        await follower.take(offset, data=piece)

    reply = follower.last()
    assert (reply.received_bytes, reply.is_installed) == (0, False)
    assert reply.reason
    assert follower.installed == []
    assert follower.store.staged == []
    assert follower.store.files == {}
    # The next try, of the same file, begins at the beginning and succeeds.
    assert (await follower.take_all()).is_installed


async def test_a_truncated_snapshot_is_refused(follower):
    await follower.take(0, total_bytes=1000, data=content(50, SIZE)[:1000])

    assert follower.last().reason
    assert follower.installed == []


async def test_a_file_that_cannot_be_loaded_is_not_installed(follower):
    follower.store.fail("load", SnapshotError("format 9, this server reads 1"))

    reply = await follower.take_all()

    assert not reply.is_installed
    assert "format 9" in reply.reason
    assert follower.installed == []
    assert follower.tasks.error() is None


@pytest.mark.parametrize("offset", [1, ENDS[0] - 1, ENDS[1], SIZE])
async def test_a_chunk_at_a_wrong_offset_is_answered_with_the_received_byte_count(
    follower, offset
):
    await follower.take(0)

    reply = await follower.take(offset, data=b"x" * 7 if offset < SIZE else b"")

    assert said(reply) == (
        ENDS[0],
        False,
        "",
    )
    assert reply.sequence == follower.sequence
    assert follower.tasks.error() is None
    assert (await follower.take(ENDS[0])).received_bytes == ENDS[1]
    assert (await follower.take(ENDS[1])).is_installed


async def test_a_chunk_twice_is_taken_once(follower):
    await follower.take(0)
    assert (await follower.take(0)).received_bytes == ENDS[0]

    await follower.take(ENDS[0])
    assert (await follower.take(ENDS[1])).is_installed


async def test_a_middle_chunk_of_an_unknown_snapshot_is_answered_with_offset_0(
    follower,
):
    reply = await follower.take(ENDS[0])

    assert (reply.received_bytes, reply.reason) == (0, "")
    assert follower.store.staged == []


@pytest.mark.parametrize(
    "other", [{"leader_id": "C"}, {"index": 60}, {"total_bytes": SIZE + 1}]
)
async def test_the_first_chunk_of_another_snapshot_replaces_the_partial_file(
    follower, other
):
    await follower.take(0)
    reply = await follower.take(0, **other)

    assert reply.received_bytes == ENDS[0]
    assert len(follower.store.staged) == 1
    reply = await follower.take(ENDS[0])
    assert reply.received_bytes == 0


async def test_a_snapshot_at_the_commit_index_is_acknowledged_without_an_install(
    follower,
):
    follower.commit_index = 50

    reply = await follower.take(0)

    assert (reply.received_bytes, reply.is_installed) == (SIZE, True)
    assert follower.installed == []
    assert follower.store.steps == ["installed!"]


@pytest.mark.parametrize("step", ["verify", "load", "keep"])
async def test_an_install_is_skipped_if_the_commit_index_overtakes_the_snapshot(
    follower, step
):
    reached = await follower.take_all_until(step)
    follower.commit_index = 55
    reached.set()
    await settle()

    assert follower.installed == []
    assert follower.last().is_installed


async def test_a_partial_file_is_dropped_once_the_commit_index_reaches_the_snapshot(
    follower,
):
    await follower.take(0)
    follower.commit_index = 50

    assert (await follower.take(ENDS[0])).is_installed
    assert follower.store.staged == []


async def test_a_full_disk_is_reported_to_the_leader_and_does_not_stop_the_server(
    follower,
):
    for _ in range(3):
        follower.store.fail("add", JournalError("cannot write: no space left"))
        reply = await follower.take(0)
        assert "no space left" in reply.reason
        assert not reply.is_installed
        assert follower.store.staged == []
    assert follower.tasks.error() is None
    assert follower.logger.lines.count("snapshot cannot be installed") == 3

    follower.store.before.clear()
    assert (await follower.take_all()).is_installed


async def test_a_repeated_install_failure_is_logged_as_an_error_only_once(follower):
    loud = []
    follower.logger.error = lambda event, **_: loud.append(event)
    follower.store.fail("add", JournalError("cannot write: no space left"))
    for _ in range(3):
        await follower.take(0)

    assert loud == ["snapshot cannot be installed"]
    name = "nodestate_replication_snapshot_install_failures_total"
    assert follower.metrics.count(name) == 3


async def test_a_journal_error_during_the_install_stops_the_server(follower):
    follower.install_error = JournalError("the log cannot be reset")

    await follower.take_all()

    assert isinstance(follower.tasks.error(), JournalError)
    assert not any(reply.is_installed for _, reply in follower.replies)


async def test_a_file_that_is_too_large_is_refused_before_it_is_begun(follower):
    reply = await follower.take(0, total_bytes=BYTES_MAX + 1, data=b"x")

    assert "too large" in reply.reason
    assert follower.store.staged == []


async def test_a_file_cannot_grow_over_its_size(follower):
    reply = await follower.take(0, total_bytes=100, data=b"x" * 101)

    assert "101 bytes received of 100" in reply.reason
    assert follower.store.staged == []


async def test_an_empty_file_is_no_snapshot(follower):
    reply = await follower.take(0, total_bytes=0, data=b"")

    assert reply.reason
    assert not reply.is_installed


@pytest.mark.slow
async def test_a_busy_receiver_queues_at_most_one_chunk(follower):
    adding = follower.store.hold("add")
    follower.put(0)
    await settle()
    for _ in range(100):
        follower.put(ENDS[0])
    adding.set()
    await settle()

    assert [reply.sequence for _, reply in follower.replies] == [1, 101]
    assert follower.tasks.running() == 0


@pytest.mark.parametrize("step", ["verify", "load", "keep"])
async def test_a_follower_keeps_answering_while_it_verifies_a_snapshot(follower, step):
    reached = await follower.take_all_until(step)
    for chunk in (ENDS[1], SIZE):
        reply = await follower.take(chunk)
        assert (reply.received_bytes, reply.is_installed) == (SIZE, False)
        assert reply.sequence == follower.sequence

    reached.set()
    await settle()
    assert follower.last().is_installed
    assert follower.installed == [50]


async def test_another_leader_waits_for_the_end_of_an_install(follower):
    loading = await follower.take_all_until("load")
    follower.put(0, leader_id="C", index=60)
    await settle()
    loading.set()
    await settle()

    (installed, begun) = follower.replies[-2:]
    assert installed[0] == "A"
    assert installed[1].is_installed
    assert begun[0] == "C"
    assert begun[1].received_bytes == ENDS[0]


async def test_a_reply_carries_the_term_at_the_time_it_is_sent(follower):
    adding = follower.store.hold("add")
    follower.put(0)
    await settle()
    follower.term = TERM + 4
    adding.set()
    await settle()

    assert follower.last().term == TERM + 4


async def test_an_unfinished_file_is_not_kept_for_ever(follower):
    await follower.take(0)
    await follower.clock.step(IDLE_S_MAX - 1)
    await follower.take(ENDS[0])
    await follower.clock.step(IDLE_S_MAX - 1)
    assert len(follower.store.staged) == 1

    await follower.clock.step(1)

    assert follower.store.staged == []
    assert (await follower.take(ENDS[1])).received_bytes == 0


async def test_a_slow_disk_write_does_not_trigger_the_idle_timeout(follower):
    await follower.take(0)
    adding = follower.store.hold("add")
    follower.put(ENDS[0])
    await follower.clock.step(2 * IDLE_S_MAX)
    adding.set()
    await settle()

    assert follower.last().received_bytes == ENDS[1]
    assert (await follower.take(ENDS[1])).is_installed


@pytest.mark.sweep
@pytest.mark.parametrize("step", ["add", "verify", "load", "keep"])
async def test_an_abandoned_install_installs_nothing_and_leaves_no_file(follower, step):
    reached = await follower.take_all_until(step)
    follower.receiver.abandon()
    reached.set()
    await settle()

    assert follower.installed == []
    assert follower.store.staged == []
    assert not any(reply.is_installed for _, reply in follower.replies)
    follower.store.before.clear()
    assert (await follower.take_all(leader_id="C", index=60)).is_installed


async def test_a_transfer_abandoned_during_a_write_leaves_no_file(follower):
    await follower.take(0)
    adding = follower.store.hold("add")
    follower.put(ENDS[0])
    await settle()
    follower.receiver.abandon()
    adding.set()
    await settle()

    assert follower.store.staged == []
    assert (await follower.take(ENDS[1])).received_bytes == 0


async def test_abandoning_an_idle_transfer_removes_its_file_at_once(follower):
    await follower.take(0)
    follower.receiver.abandon()

    assert follower.store.staged == []
    assert (await follower.take(ENDS[0])).received_bytes == 0
