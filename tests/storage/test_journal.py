"""Tests the journal of a running server: when writes are durable, and which entries it may drop."""

import asyncio
import errno
import random
from dataclasses import dataclass, field

import pytest

from nodestate.errors import JournalError
from nodestate.storage.journal import ROUND_BYTES_MAX, Journal
from nodestate.storage.records import (
    ENTRY_OVERHEAD_BYTES,
    PAYLOAD_BYTES_MAX,
    VOTE_BYTES_MAX,
    Entry,
    LogBase,
)
from nodestate.testing.simulated.disk import MemoryDisk
from tests.fakes import FakeClock, FakeMetrics
from tests.replication.journals import (
    SEGMENT_BYTES,
    append,
    append_all,
    base_of,
    contents,
    entries,
    flush,
    open_journal,
    segment_names,
    writing,
)
from tests.runner import sweeps

CRASH_SEEDS = 150


def test_an_empty_disk_is_an_empty_journal(journal):

    assert contents(journal) == (0, None, ())
    assert (journal.first_index(), journal.last_index(), journal.last_term()) == (
        1,
        0,
        0,
    )
    assert base_of(journal) == (0, 0)
    assert journal.disk_bytes() == 0
    assert (journal.position(), journal.durable_position()) == (0, 0)
    assert journal.durable_index() == 0
    assert journal.entries_from(1, 100) == ()
    assert journal.term_at(0) == 0


async def test_changes_are_seen_at_once_and_durable_later(journal):

    journal.set_hard_state(3, "server1")
    append_all(journal, entries(1, 2, term=3))

    assert contents(journal) == (3, "server1", tuple(entries(1, 2, term=3)))
    assert (journal.position(), journal.durable_position()) == (3, 0)
    assert journal.durable_index() == 0
    assert journal.buffered_bytes() > 0
    async with writing(journal):
        await flush(journal)
    assert (journal.durable_position(), journal.durable_index()) == (3, 2)
    assert journal.buffered_bytes() == 0


async def test_a_restart_finds_everything_that_was_durable(disk, journal):
    async with writing(journal):
        journal.set_hard_state(2, "server3")
        await append(journal, 1, 100, term=2, body=b"x" * 100)
        journal.truncate_from(90)
        append_all(journal, entries(90, 3, term=2, body=b"other"))
        journal.set_hard_state(3, None)
        await flush(journal)
    disk.crash(random.Random(1))

    again = open_journal(disk)

    assert contents(again) == contents(journal)
    assert again.position() == again.durable_position() == journal.position()
    assert again.durable_index() == again.last_index() == 92
    assert len(segment_names(disk)) > 3


async def test_entries_appended_after_a_restart_continue_the_log(disk):
    for first in range(1, 60, 3):
        journal = open_journal(disk)
        assert journal.last_index() == first - 1
        async with writing(journal):
            await append(journal, first, 3, body=b"y" * 50)
        disk.crash(random.Random(first))

    assert contents(open_journal(disk))[2] == tuple(entries(1, 60, body=b"y" * 50))


async def test_pending_entries_share_one_sync(disk):
    journal = open_journal(disk, segment_bytes=1 << 16)
    async with writing(journal):
        for index in range(1, 51):
            append_all(journal, entries(index, 1))
        await flush(journal)

    assert disk.sync_count == 1


async def test_entries_appended_during_a_sync_go_into_the_next_sync(disk):
    gate = asyncio.Event()
    disk.delay = gate.wait
    journal = open_journal(disk, segment_bytes=1 << 16)
    async with writing(journal):
        gate.set()
        await append(journal, 1, 1)
        gate.clear()
        append_all(journal, entries(2, 1))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        append_all(journal, entries(3, 5))
        assert journal.durable_index() == 1
        gate.set()
        await flush(journal)

    assert disk.sync_count == 3


async def test_the_durability_callback_runs_after_each_sync(journal):
    seen = []
    task = asyncio.create_task(
        journal.run(lambda: seen.append(journal.durable_position()))
    )

    for index in (1, 2):
        await append(journal, index, 1)
    task.cancel()
    await asyncio.wait([task])

    assert seen == [1, 2]


async def test_a_sync_in_flight_does_not_make_replacement_entries_durable():
    gate = asyncio.Event()
    gate.set()
    disk = MemoryDisk(delay=gate.wait)
    journal = open_journal(disk, segment_bytes=1 << 16)
    seen = []

    def take_note():
        seen.append((journal.durable_position(), journal.durable_index()))

    writer = asyncio.create_task(journal.run(take_note))
    await append(journal, 1, 2)
    gate.clear()
    append_all(journal, entries(3, 2, term=1))
    for _ in range(5):
        await asyncio.sleep(0)
    journal.truncate_from(3)
    append_all(journal, entries(3, 2, term=2))
    gate.set()
    await flush(journal)
    writer.cancel()
    await asyncio.wait([writer])

    assert seen == [(2, 2), (4, 2), (7, 4)]


async def test_a_truncation_lowers_the_durable_index_at_once(journal):
    async with writing(journal):
        await append(journal, 1, 5)

    journal.truncate_from(3)

    assert journal.durable_index() == journal.last_index() == 2
    journal.truncate_from(1)
    assert journal.durable_index() == journal.last_index() == 0


def test_truncating_past_the_last_entry_changes_nothing(journal):
    append_all(journal, entries(1, 2))

    journal.truncate_from(3)

    assert journal.position() == 2


def test_the_same_hard_state_is_not_written_twice(journal):
    journal.set_hard_state(1, "server1")

    journal.set_hard_state(1, "server1")

    assert journal.position() == 1


def test_a_read_returns_entries_up_to_a_byte_limit_but_at_least_one(journal):
    append_all(journal, entries(1, 10, body=b"x" * 100))
    one = 100 + ENTRY_OVERHEAD_BYTES

    assert len(journal.entries_from(1, 0)) == 1
    assert len(journal.entries_from(1, 3 * one)) == 3
    assert len(journal.entries_from(1, 3 * one - 1)) == 2
    assert len(journal.entries_from(9, 1 << 20)) == 2
    assert journal.entries_from(11, 1 << 20) == ()


def test_entries_are_found_by_index(journal):
    append_all(journal, entries(1, 2, term=1))
    append_all(journal, entries(3, 1, term=4))

    assert journal.entry(3) == Entry(b"b", 3, 4)
    assert [journal.term_at(index) for index in range(4)] == [0, 1, 1, 4]
    assert (journal.first_index(), journal.last_term()) == (1, 4)


def test_reading_an_index_outside_the_log_fails_an_assertion(journal):
    append_all(journal, entries(1, 2))

    for index in (-1, 3):
        with pytest.raises(AssertionError):
            journal.entry(index)


@pytest.mark.parametrize(
    "wrong",
    [
        [Entry(b"", 2, 1)],
        [Entry(b"", 4, 1)],
        [Entry(b"", 3, 0)],
    ],
)
def test_an_out_of_order_append_fails_an_assertion_and_changes_nothing(wrong, journal):
    append_all(journal, entries(1, 2))

    with pytest.raises(AssertionError):
        append_all(journal, wrong)

    assert (journal.last_index(), journal.position()) == (2, 2)


def test_an_entry_that_is_too_large_is_refused_and_changes_nothing(journal):

    with pytest.raises(JournalError, match="too large"):
        journal.append(Entry(bytes(PAYLOAD_BYTES_MAX), 1, 1))

    assert (journal.last_index(), journal.position()) == (0, 0)


def test_a_vote_that_is_too_long_is_refused_and_changes_nothing(journal):

    with pytest.raises(JournalError, match="vote"):
        journal.set_hard_state(1, "x" * (VOTE_BYTES_MAX + 1))

    assert journal.term() == 0
    journal.set_hard_state(1, "x" * VOTE_BYTES_MAX)
    assert journal.term() == 1


async def test_a_record_larger_than_a_segment_gets_a_larger_segment(disk, journal):
    large = bytes(range(256)) * 64
    bodies = [b"a", large, b"b", large, large, b"c"]
    async with writing(journal):
        for index, body in enumerate(bodies, 1):
            journal.append(Entry(body, index, 1))
            await flush(journal)
    disk.crash(random.Random(0))

    again = open_journal(disk)

    assert [entry.body for entry in contents(again)[2]] == bodies
    assert max(disk.open_file(name).size() for name in segment_names(disk)) > len(large)


@pytest.mark.slow
async def test_the_bytes_written_per_sync_are_bounded():
    disk = MemoryDisk(page_bytes=1 << 20)
    journal = open_journal(disk, segment_bytes=5 * ROUND_BYTES_MAX)
    async with writing(journal):
        await append(journal, 1, 5, body=bytes(ROUND_BYTES_MAX // 2))

    assert disk.sync_count == 3


async def test_every_segment_starts_with_the_hard_state_before_it(disk, journal):
    async with writing(journal):
        for term in range(1, 60):
            journal.set_hard_state(term, f"server{term % 3}")
            await append(journal, term, 1, term=term, body=b"z" * 99)
    disk.kill()

    again = open_journal(disk)

    assert len(segment_names(disk)) >= 4
    assert (again.term(), again.voted_for()) == (59, "server2")


async def test_the_next_segment_is_made_before_it_is_needed(disk, journal):
    async with writing(journal):
        await append(journal, 1, 2, body=bytes(SEGMENT_BYTES // 4))
        assert journal.durable_index() == 2
        for _ in range(5):
            await asyncio.sleep(0)

    assert segment_names(disk) == ["journal-00000001.log", "journal-00000002.log"]


@pytest.mark.parametrize("action", ["write", "sync"])
async def test_after_a_failed_write_or_sync_the_journal_refuses_changes(
    action, disk, journal
):
    async with writing(journal):
        await append(journal, 1, 1)
    disk.kill()
    journal = open_journal(disk)
    disk.failing[action] = errno.EIO
    append_all(journal, entries(2, 1))

    with pytest.raises(JournalError, match="Input/output error"):
        await journal.run(lambda: pytest.fail("nothing became durable"))

    assert journal.durable_index() == 1
    with pytest.raises(JournalError, match="cannot be changed any more"):
        append_all(journal, entries(3, 1))
    with pytest.raises(JournalError):
        journal.set_hard_state(9, None)
    with pytest.raises(JournalError):
        journal.truncate_from(1)


async def test_a_full_disk_at_the_first_segment_fails_the_journal(disk):
    disk.bytes_free = SEGMENT_BYTES - 1
    journal = open_journal(disk)
    append_all(journal, entries(1, 1))

    with pytest.raises(JournalError, match="No space left"):
        await journal.run(lambda: pytest.fail("nothing became durable"))


async def test_a_full_disk_fails_the_journal_only_once_the_segment_is_full(disk):
    disk.bytes_free = SEGMENT_BYTES
    journal = open_journal(disk)
    async with writing(journal) as writer:
        index = 0
        while not writer.done():
            index += 1
            append_all(journal, entries(index, 1, body=b"f" * 100))
            for _ in range(10):
                await asyncio.sleep(0)
        assert isinstance(writer.exception(), JournalError)
    durable = journal.durable_index()
    assert durable > 5
    disk.crash(random.Random(3))

    assert open_journal(disk).last_index() == durable


async def test_the_journal_survives_a_full_disk_if_space_is_freed_in_time(disk):
    disk.bytes_free = SEGMENT_BYTES
    journal = open_journal(disk)
    async with writing(journal):
        await append(journal, 1, 2, body=bytes(SEGMENT_BYTES // 4))
        for _ in range(5):
            await asyncio.sleep(0)
        assert len(segment_names(disk)) == 1
        disk.bytes_free = None
        await append(journal, 3, 9, body=bytes(SEGMENT_BYTES // 4))

    assert journal.durable_index() == 11


async def test_a_closed_journal_refuses_appends(journal):

    journal.close()

    with pytest.raises(JournalError, match="closed"):
        append_all(journal, entries(1, 1))


@dataclass
class Story:
    """What a server did with its journal, change by change, to be told after a crash."""

    rng: random.Random
    states: list[tuple[int, str | None, tuple[Entry, ...]]] = field(
        default_factory=lambda: [(0, None, ())]
    )

    def change(self, journal):
        action = self.rng.random()
        term, vote, log = self.states[-1]
        if action < 0.15:
            term, vote = term + 1, self.rng.choice([None, "server1", "server2"])
            journal.set_hard_state(term, vote)
            self.states.append((term, vote, log))
        elif action < 0.3 and log:
            index = self.rng.randint(max(1, len(log) - 4), len(log))
            journal.truncate_from(index)
            self.states.append((term, vote, log[: index - 1]))
        else:
            for _ in range(self.rng.randint(1, 4)):
                body = self.rng.randbytes(self.rng.choice([0, 5, 60, 300, 3000]))
                entry = Entry(body, len(log) + 1, max(term, 1))
                log = (*log, entry)
                journal.append(entry)
                self.states.append((term, vote, log))

    def forget_after(self, position):
        del self.states[position + 1 :]


async def live(journal, story):
    """Change the journal for a while, with syncs at any time or none at all."""
    async with writing(journal):
        for _ in range(story.rng.randint(1, 25)):
            story.change(journal)
            for _ in range(story.rng.choice([0, 0, 1, 3, 10])):
                await asyncio.sleep(0)


@pytest.mark.slow
@pytest.mark.parametrize("page_bytes", [512, 4096])
async def test_power_loss_never_loses_a_durable_change(page_bytes):
    """Any page subset may survive; every change told durable does, and in order."""
    lost_count = 0
    for seed in sweeps.sliced(range(CRASH_SEEDS)):
        rng = random.Random(seed)
        disk = MemoryDisk(page_bytes=page_bytes)
        story = Story(rng)
        for _ in range(6):
            journal = open_journal(disk)
            await live(journal, story)
            durable = journal.durable_position()
            if rng.random() < 0.7:
                disk.crash(rng)
            else:
                disk.kill()
            again = open_journal(disk)
            found = again.position()
            assert durable <= found <= journal.position(), seed
            assert contents(again) == story.states[found], seed
            lost_count += journal.position() - found
            if rng.random() < 0.5:
                # Recovery itself made it durable: a second loss of power takes nothing.
                disk.crash(rng)
                assert contents(open_journal(disk)) == story.states[found], seed
            disk.kill()
            story.forget_after(found)
    assert lost_count > (100 if sweeps.is_whole else 0), (
        "the crashes did not tear anything"
    )


# The journal lets go of what a snapshot covers, and of what one replaces


async def shortened(disk):
    """Have ten segments or so, of forty entries, and let go of the first thirty."""
    journal = open_journal(disk)
    async with writing(journal):
        journal.set_hard_state(1, "server1")
        for index in range(1, 41):
            await append(journal, index, 1, body=b"c" * 400)
        await journal.compact(31)
    return journal


async def test_compaction_drops_entries_from_memory_at_once_and_segments_later(
    disk, journal
):
    async with writing(journal):
        await append(journal, 1, 20, term=2, body=b"c" * 400)
        before = segment_names(disk)
        compacting = asyncio.create_task(journal.compact(16))
        await asyncio.sleep(0)

        assert base_of(journal) == (15, 2)
        assert (journal.first_index(), journal.last_index()) == (16, 20)
        assert journal.term_at(15) == 2
        assert journal.entries_from(16, 1 << 20) == tuple(
            entries(16, 5, term=2, body=b"c" * 400)
        )
        assert segment_names(disk) == before
        await compacting

    assert segment_names(disk)[0] == "journal-00000004.log"


async def test_accessing_a_compacted_entry_fails_an_assertion():
    journal = await shortened(MemoryDisk())

    for index in (0, 29):
        with pytest.raises(AssertionError):
            journal.term_at(index)
    with pytest.raises(AssertionError):
        journal.entry(30)
    with pytest.raises(AssertionError):
        journal.entries_from(30, 100)
    with pytest.raises(AssertionError):
        journal.truncate_from(30)


async def test_a_compacted_journal_is_recovered_after_a_crash(disk):
    journal = await shortened(disk)
    disk.crash(random.Random(1))

    again = open_journal(disk, snapshot=LogBase(32, 1))

    assert "journal-00000001.log" not in segment_names(disk)
    assert (again.term(), again.voted_for()) == (1, "server1")
    assert again.position() == again.durable_position() == journal.position()
    # A segment also has entries before those that were to be kept.
    assert 25 < again.base_index() <= 30
    assert again.term_at(again.base_index()) == 1
    assert again.durable_index() == again.last_index() == 40
    assert again.entries_from(31, 1 << 20) == journal.entries_from(31, 1 << 20)


async def test_a_reopened_compacted_journal_can_be_truncated_appended_to_and_compacted(
    disk,
):
    await shortened(disk)
    disk.kill()
    journal = open_journal(disk, snapshot=LogBase(30, 1))
    async with writing(journal):
        journal.truncate_from(39)
        append_all(journal, entries(39, 20, term=2, body=b"d" * 400))
        await journal.compact(50)
        await flush(journal)
        await journal.compact(50)
    disk.crash(random.Random(1))

    again = open_journal(disk, snapshot=LogBase(49, 2))

    assert again.last_index() == 58
    assert 40 < again.base_index() < 50
    assert again.entries_from(50, 1 << 20) == tuple(
        entries(50, 9, term=2, body=b"d" * 400)
    )


async def test_compacting_twice_or_to_an_earlier_index_changes_nothing(disk):
    journal = await shortened(disk)
    before = segment_names(disk)

    await journal.compact(31)
    await journal.compact(1)

    assert journal.base_index() == 30
    assert segment_names(disk) == before


async def test_first_within_finds_the_newest_entries_that_fit_a_byte_limit(journal):
    append_all(journal, entries(1, 9, body=b"x" * 100))
    size = len(journal.entry(1).body)
    await journal.compact(3)

    assert journal.first_within(range(-5, 8), 2 * size) == 6
    assert journal.first_within(range(-5, 8), size - 1) == 8
    assert journal.first_within(range(5, 8), 99 * size) == 5
    assert journal.first_within(range(1, 2), 0) == 1  # gone already


async def test_a_fully_compacted_log_is_empty_and_keeps_its_last_index_and_term(
    disk, journal
):
    async with writing(journal):
        await append(journal, 1, 3, term=4)
        await journal.compact(10)

    assert (journal.base_index(), journal.last_index(), journal.last_term()) == (
        3,
        3,
        4,
    )
    assert (journal.first_index(), journal.durable_index()) == (4, 3)
    assert journal.entries_from(4, 100) == ()
    append_all(journal, entries(4, 1, term=4))
    assert journal.entry(4).index == 4


async def test_a_segment_stays_until_a_later_one_is_durable():
    """What tells where the log was must survive before what it stands for may go."""
    gate = asyncio.Event()
    gate.set()
    disk = MemoryDisk()
    journal = open_journal(disk)
    async with writing(journal):
        await append(journal, 1, 4, body=b"c" * 400)
        disk.delay = gate.wait
        for _ in range(5):
            await asyncio.sleep(0)
        gate.clear()
        append_all(journal, entries(5, 1, body=b"c" * 400))
        for _ in range(5):
            await asyncio.sleep(0)
        assert len(segment_names(disk)) == 2
        compacting = asyncio.create_task(journal.compact(6))
        for _ in range(5):
            await asyncio.sleep(0)
        assert compacting.done(), "nothing is being removed"
        assert segment_names(disk)[0] == "journal-00000001.log"
        gate.set()
        await flush(journal)
        await journal.compact(6)

    assert segment_names(disk)[0] == "journal-00000002.log"


async def test_a_segment_stays_until_compaction_passes_even_its_truncated_entries(
    disk, journal
):
    """Its index says how far a snapshot must reach before anyone can do without it."""
    async with writing(journal):
        await append(journal, 1, 4, body=b"c" * 400)
        journal.truncate_from(3)
        await append(journal, 3, 9, term=2, body=b"d" * 400)
        await journal.compact(4)
        assert segment_names(disk)[0] == "journal-00000001.log"
        await journal.compact(5)

    assert segment_names(disk)[0] == "journal-00000002.log"


async def test_a_segment_that_cannot_be_removed_is_an_error_and_left_for_later(
    disk, journal
):
    async with writing(journal):
        await append(journal, 1, 20, body=b"c" * 400)
        before = segment_names(disk)
        disk.failing["remove"] = errno.EIO
        with pytest.raises(JournalError, match="cannot remove journal-00000001"):
            await journal.compact(16)
        assert segment_names(disk) == before
        append_all(journal, entries(21, 1))
        disk.failing.clear()
        await journal.compact(16)
        await flush(journal)

    assert segment_names(disk)[0] == "journal-00000004.log"


async def test_two_compactions_at_a_time_leave_no_gap(disk, journal):
    async with writing(journal):
        await append(journal, 1, 30, body=b"c" * 400)
        compactions = [asyncio.create_task(journal.compact(i)) for i in (9, 25, 17)]
        for _ in range(3):
            await asyncio.sleep(0)
        compactions[0].cancel()
        await asyncio.wait(compactions)
        assert compactions[1].exception() is None

    disk.kill()
    again = open_journal(disk, snapshot=LogBase(24, 1))
    assert 20 < again.base_index() <= 24
    assert again.last_index() == 30


async def test_an_installed_snapshot_replaces_a_conflicting_log(disk, journal):
    async with writing(journal):
        await append(journal, 1, 5, term=1)
        journal.reset_to(LogBase(4, 2))

        assert base_of(journal) == (4, 2)
        assert (journal.last_index(), journal.last_term()) == (4, 2)
        assert journal.durable_index() == 4
        assert (journal.position(), journal.durable_position()) == (6, 5)
        append_all(journal, entries(5, 2, term=3))
        assert journal.durable_index() == 4
        await flush(journal)
    disk.crash(random.Random(1))

    again = open_journal(disk, snapshot=LogBase(4, 2))

    assert again.position() == 8
    assert again.base_index() == 4
    assert again.entries_from(5, 1 << 20) == tuple(entries(5, 2, term=3))


async def test_an_installed_snapshot_keeps_the_later_entries_of_a_matching_log(
    disk, journal
):
    async with writing(journal):
        await append(journal, 1, 5, term=1)
        journal.reset_to(LogBase(4, 1))
        journal.reset_to(LogBase(4, 1))

    assert base_of(journal) == (4, 1)
    assert journal.entries_from(5, 1 << 20) == tuple(entries(5, 1))
    assert journal.position() == 5
    disk.crash(random.Random(1))
    assert open_journal(disk, snapshot=LogBase(4, 1)).last_index() == 5


async def test_a_snapshot_installed_far_ahead_lets_compaction_remove_older_segments(
    disk, journal
):
    async with writing(journal):
        await append(journal, 1, 20, body=b"c" * 400)
        journal.reset_to(LogBase(1000, 7))
        await append(journal, 1001, 9, term=7, body=b"d" * 400)
        await journal.compact(1001)
    disk.crash(random.Random(1))

    again = open_journal(disk, snapshot=LogBase(1000, 7))

    assert len(segment_names(disk)) < 6
    assert again.base_index() == 1000
    assert (again.last_index(), again.last_term()) == (1009, 7)


async def test_a_segment_stays_until_compaction_passes_its_snapshot_mark_also_after_a_restart(
    disk,
):
    snapshot = LogBase(1000, 7)
    journal = open_journal(disk)
    async with writing(journal):
        journal.reset_to(snapshot)
        for term in range(7, 80):
            journal.set_hard_state(term, "server1")
        await flush(journal)
        await journal.compact(1000)
    disk.kill()
    again = open_journal(disk, snapshot=snapshot)
    await again.compact(1000)
    assert segment_names(disk)[0] == "journal-00000001.log"

    await again.compact(1001)

    assert segment_names(disk)[0] != "journal-00000001.log"
    disk.kill()
    found = open_journal(disk, snapshot=snapshot)
    assert (*base_of(found), found.term()) == (1000, 7, 79)


def test_a_snapshot_older_than_the_log_is_a_defect(journal):
    append_all(journal, entries(1, 9))
    journal.reset_to(LogBase(5, 1))

    with pytest.raises(AssertionError):
        journal.reset_to(LogBase(4, 1))


async def test_the_size_on_disk_is_measured(disk):
    metrics = FakeMetrics()
    journal = Journal.open(
        disk, segment_bytes=SEGMENT_BYTES, clock=FakeClock(), metrics=metrics
    )
    async with writing(journal):
        await append(journal, 1, 20, body=b"c" * 400)
        for _ in range(5):
            await asyncio.sleep(0)
        await journal.compact(12)

    files = [disk.read_file(name) or b"" for name in segment_names(disk)]
    assert journal.disk_bytes() == sum(map(len, files))
    gauge = metrics.gauges["nodestate_replication_journal_disk_bytes"]
    assert gauge() == journal.disk_bytes()
    journal.close()
    gauge()
