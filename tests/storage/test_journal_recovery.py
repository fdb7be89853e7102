"""Tests how a starting server recovers a journal that is whole, torn, damaged or shortened."""

import errno
import random
import struct

import pytest
from structlog.testing import capture_logs

from nodestate.errors import CorruptRecordError, JournalError
from nodestate.storage.journal_recovery import recover
from nodestate.storage.records import (
    DURABLE_FILE,
    Entry,
    HardState,
    LogBase,
    RecordKind,
    Segment,
    encode_record,
    encode_segment,
    encode_truncation,
    segment_name,
)
from nodestate.testing.simulated.disk import MemoryDisk
from tests.replication.journals import (
    SEGMENT_BYTES,
    append,
    append_all,
    base_of,
    contents,
    encode_entry,
    entries,
    file_contents,
    flush,
    long_journal,
    old_journal,
    open_journal,
    refuses,
    segment_names,
    with_files,
    writing,
    written,
)

FIRST, SECOND, THIRD = (segment_name(number) for number in (1, 2, 3))


@pytest.mark.slow
async def test_no_flipped_bit_silently_loses_or_changes_a_durable_record(disk, journal):
    """Every bit of a journal whose every change was acknowledged, one at a time.

    Nothing is lost even in the last round, since the closing mark vouches for it.
    """
    async with writing(journal):
        journal.set_hard_state(1, "server1")
        await append(journal, 1, 2)
        journal.truncate_from(2)
        await append(journal, 2, 1, body=b"other")
    files = file_contents(disk)
    truth = contents(journal)
    used = len(files[FIRST].rstrip(b"\0"))
    refused_count = 0

    for bit in range((used + 40) * 8):
        damaged = with_files(files)
        damaged.flip_bit(FIRST, bit)
        before = file_contents(damaged)
        try:
            again = open_journal(damaged)
        except CorruptRecordError:
            refused_count += 1
            assert file_contents(damaged) == before, bit
        else:
            assert contents(again) == truth, bit

    assert refused_count > used * 7


@pytest.mark.slow
async def test_a_flipped_bit_in_any_segment_is_detected_or_harmless(disk):
    await written(disk, *([*entries(i, 1, body=b"s" * 200)] for i in range(1, 25)))
    files = file_contents(disk)
    truth = contents(open_journal(with_files(files)))
    assert len(truth[2]) == 24
    rng = random.Random(5)

    for name, data in files.items():
        for bit in rng.sample(range(len(data) * 8), 200):
            damaged = with_files(files)
            damaged.flip_bit(name, bit)
            try:
                again = open_journal(damaged)
            except CorruptRecordError:
                assert data is not None
            else:
                assert contents(again) == truth, (name, bit)


@pytest.mark.slow
async def test_a_file_cut_at_any_length_is_refused(disk):
    await written(disk, entries(1, 3), entries(4, 2))
    data = disk.read_file(FIRST)

    for length in range(len(data)):
        text = refuses(with_files({FIRST: data[:length]}))
        assert FIRST in text, length


async def test_a_tail_that_was_not_durable_is_cut_at_any_length(disk):
    await written(disk, entries(1, 3))
    durable = disk.read_file(FIRST).rstrip(b"\0")
    journal = open_journal(disk)
    append_all(journal, entries(4, 4, body=b"torn"))
    async with writing(journal):
        await flush(journal)
    data = disk.read_file(FIRST)
    written_bytes = len(data.rstrip(b"\0"))

    for length in range(len(durable) + 1, written_bytes):
        # What the second round would look like with only its start on disk.
        torn = data[:length] + bytes(len(data) - length)
        again = open_journal(with_files({FIRST: torn}))
        assert 3 <= again.last_index() <= 7, length
        assert contents(again)[2] == contents(journal)[2][: again.last_index()]


async def test_the_log_says_how_many_bytes_were_cut(disk):
    await written(disk, entries(1, 3))
    durable = disk.read_file(FIRST).rstrip(b"\0")
    torn = (durable + b"torn").ljust(SEGMENT_BYTES, b"\0")

    with capture_logs() as logs:
        open_journal(with_files({FIRST: torn}))

    (cut,) = (one for one in logs if one["event"] == "journal tail cut")
    assert cut["offset_bytes"] + cut["cut_bytes"] == len(durable + b"torn")


async def test_a_cut_tail_never_comes_back(disk):
    await written(disk, entries(1, 2))
    journal = open_journal(disk)
    append_all(journal, entries(3, 6, body=b"old" * 30))
    async with writing(journal):
        await flush(journal)
    whole = disk.read_file(FIRST)
    second_round = whole.index(b"old" * 30)
    torn = whole[:second_round] + b"\0" + whole[second_round + 1 :]
    mark_start = len(whole.rstrip(b"\0")) - 29
    disk = with_files({FIRST: torn[:mark_start] + bytes(len(torn) - mark_start)})

    cut = open_journal(disk)
    async with writing(cut):
        await append(cut, 3, 1, term=2, body=b"new")
    disk.crash(random.Random(1))
    again = open_journal(disk)

    assert [entry.body for entry in contents(again)[2]] == [b"b", b"b", b"new"]
    assert b"old" not in (disk.read_file(FIRST))


async def test_a_corruption_error_names_the_file_the_offset_and_the_remedy(disk):
    await written(disk, entries(1, 1, body=b"one"), entries(2, 1, body=b"two"))
    data = disk.read_file(FIRST)
    disk.flip_bit(FIRST, data.index(b"one") * 8)
    offset = data.index(b"one") - 45

    text = refuses(disk)

    assert text.startswith(f"{FIRST}, byte {offset}: checksum ")
    assert "expected" in text
    assert "position 1 belongs here and was durable" in text
    assert "replace this server" in text


async def test_a_missing_first_or_middle_segment_is_refused():
    disk = await long_journal()
    files = file_contents(disk)
    assert len(files) > 3

    for name in (FIRST, SECOND):
        text = refuses(with_files({k: v for k, v in files.items() if k != name}))
        assert text.startswith(f"{name} is missing")


async def test_a_blank_segment_before_another_is_refused():
    disk = await long_journal()

    for name in (FIRST, SECOND):
        files = file_contents(disk)
        files[name] = bytes(SEGMENT_BYTES)
        refuses(with_files(files))


async def test_a_segment_that_lost_its_end_is_refused_once_the_next_was_begun():
    disk = await long_journal(7)
    files = file_contents(disk)
    data = files[FIRST]
    cut = data.rindex(b"s" * 400) - 45
    files[FIRST] = data[:cut] + bytes(len(data) - cut)

    text = refuses(with_files(files))

    assert "position" in text


async def test_a_segment_made_ahead_and_never_used_is_fine(disk):
    await written(disk, entries(1, 2))
    disk.put_file(SECOND, bytes(SEGMENT_BYTES))

    journal = open_journal(disk)
    async with writing(journal):
        await append(journal, 3, 30, body=b"s" * 100)
    disk.kill()

    assert contents(open_journal(disk)) == contents(journal)


def test_a_blank_first_segment_is_an_empty_journal(disk):
    disk.put_file(FIRST, bytes(SEGMENT_BYTES))

    assert open_journal(disk).position() == 0


async def test_a_torn_first_write_into_a_new_segment_is_wiped(disk):
    await written(disk, entries(1, 2))
    disk.put_file(SECOND, b"\0" * 600 + b"torn" * 9 + bytes(SEGMENT_BYTES - 636))

    journal = open_journal(disk)

    assert (journal.last_index(), journal.position()) == (2, 2)
    assert disk.read_file(SECOND) == bytes(SEGMENT_BYTES)


async def test_two_segments_made_ahead_are_refused(disk):
    await written(disk, entries(1, 2))
    disk.put_file(SECOND, bytes(SEGMENT_BYTES))
    disk.put_file(THIRD, bytes(SEGMENT_BYTES))

    assert "before it is blank" in refuses(disk)


async def test_a_torn_closing_mark_of_a_full_segment_is_no_damage():
    disk = await long_journal(7)
    files = file_contents(disk)
    data = files[FIRST]
    used = len(data.rstrip(b"\0"))
    mark_start = data.rindex(b"\xf1nsR")
    files[FIRST] = data[: mark_start + 9] + bytes(len(data) - mark_start - 9)
    assert used > mark_start + 9

    assert open_journal(with_files(files)).last_index() == 7


async def test_swapped_segments_are_refused():
    disk = await long_journal()
    files = file_contents(disk)
    files[FIRST], files[SECOND] = files[SECOND], files[FIRST]

    refuses(with_files(files))


async def test_recovery_rewrites_records_that_a_failed_sync_left_in_the_page_cache(
    disk,
):
    """The system calls such pages clean: only writing them again makes them durable."""
    await written(disk, entries(1, 1))
    journal = open_journal(disk)
    disk.failing["sync"] = errno.EIO
    append_all(journal, entries(2, 1, body=b"dropped"))
    with pytest.raises(JournalError):
        await journal.run(lambda: None)
    disk.failing.clear()
    disk.kill()

    again = open_journal(disk)
    assert again.last_index() == again.durable_index() == 2
    disk.crash(random.Random(1))

    assert open_journal(disk).last_index() == 2


async def test_a_disk_that_cannot_be_read_or_repaired_stops_the_start(disk):
    await written(disk, entries(1, 1))
    data = disk.read_file(FIRST)
    disk.failing["read"] = errno.EIO

    with pytest.raises(JournalError, match="Input/output error"):
        recover(disk)

    disk.failing = {"sync": errno.EIO}
    used = len(data.rstrip(b"\0"))
    disk.put_file(
        FIRST, data[:used] + bytes(9) + b"junk" + bytes(len(data) - used - 13)
    )
    with pytest.raises(JournalError, match="Input/output error"):
        recover(disk)


def test_other_files_are_left_alone(disk):
    disk.put_file("identity", b"me")
    disk.put_file("journal-1.log", b"not ours")

    assert open_journal(disk).position() == 0
    assert disk.names() == [DURABLE_FILE, "identity", "journal-1.log"]


async def two_moments():
    """Return the files of a journal in its second segment, and those of a server killed later."""
    disk = MemoryDisk()
    journal = open_journal(disk, segment_bytes=8192)
    async with writing(journal):
        for index in range(1, 66):
            if index == 45:
                older = file_contents(disk)
            await append(journal, index, 1, body=b"%03d" % index * 50)
    disk.kill()
    return older, file_contents(disk)


@pytest.mark.sweep
@pytest.mark.parametrize("lost_bytes", [200, 1024, 4096, 8192])
@pytest.mark.parametrize("how", ["zeroed", "cut off", "as it was"])
async def test_a_lost_durable_tail_is_refused_even_if_the_segment_looks_intact(
    how, lost_bytes
):
    older, files = await two_moments()
    data, old = files[SECOND], older[SECOND]
    start = max(len(data.rstrip(b"\0")) - lost_bytes, 0)
    left = {
        "zeroed": bytes(len(data) - start),
        "cut off": b"",
        "as it was": old[start:],
    }

    text = refuses(with_files({**files, SECOND: data[:start] + left[how]}))

    assert "replace this server" in text


@pytest.mark.parametrize("kept", [(FIRST,), ()])
async def test_a_journal_without_its_last_segments_is_damaged(kept):
    _, files = await two_moments()

    text = refuses(with_files({n: files[n] for n in (*kept, DURABLE_FILE)}))

    assert "'durable'" in text


async def test_a_stale_damaged_or_missing_durable_position_file_is_tolerated():
    """As after a power cut; or the file is damaged, or an older version removed it."""
    older, files = await two_moments()
    truth = contents(open_journal(with_files(files)))

    for content in (older[DURABLE_FILE], b"", bytes(29), b"garbage" * 9):
        disk = with_files({**files, DURABLE_FILE: content})
        assert contents(open_journal(disk)) == truth
        assert disk.read_file(DURABLE_FILE) == files[DURABLE_FILE]
    del files[DURABLE_FILE]
    assert contents(open_journal(with_files(files))) == truth


# A journal whose oldest segments are gone, and one that a snapshot takes the place of


async def test_old_segments_may_be_gone_if_the_snapshot_covers_them():
    disk = await long_journal()
    disk.remove_file(FIRST)
    disk.remove_file(SECOND)

    again = open_journal(with_files(file_contents(disk)), snapshot=LogBase(8, 1))

    assert (*base_of(again), again.last_index()) == (8, 1, 19)
    assert (again.position(), again.durable_position()) == (19, 19)
    text = refuses(disk, LogBase(7, 1))
    assert text.startswith(
        f"{THIRD}, byte 0: what follows needs a snapshot up to index 8, "
        "but the newest ends at 7; the journal is left as it is"
    )


async def test_a_gap_in_the_middle_is_refused_whatever_the_snapshot_covers():
    disk = await long_journal()
    disk.remove_file(SECOND)

    assert refuses(disk, LogBase(19, 1)).startswith(f"{SECOND} is missing, but {THIRD}")


async def test_a_damaged_header_in_the_first_remaining_segment_is_refused():
    disk = await long_journal()
    disk.remove_file(FIRST)
    files = file_contents(disk)
    data = files[SECOND]

    for bit in range(70 * 8):
        damaged = with_files(files)
        damaged.flip_bit(SECOND, bit)
        text = refuses(damaged, LogBase(19, 1))
        assert text.startswith(f"{SECOND}, byte 0: ")
    assert "the segments before it are gone" in refuses(
        with_files({**files, SECOND: bytes(len(data))}), LogBase(19, 1)
    )


async def test_a_segment_whose_header_contradicts_the_preceding_log_is_refused():
    files = file_contents(await long_journal())
    other = await long_journal(term=2)

    text = refuses(with_files({**files, SECOND: other.read_file(SECOND)}))

    assert "LogBase(index=4, term=2) is not where the log was before it" in text


@pytest.mark.parametrize(
    ("changes", "fault"),
    [
        ({"number": 3}, "segment 3, expected 2"),
        ({"hard_state": HardState(1, "server2")}, "expected HardState(term=0"),
        ({"log_end": LogBase(0, 3)}, "is not where the log was before it"),
    ],
)
def test_an_intact_header_that_does_not_continue_the_journal_is_refused(changes, fault):
    def segment(number, /, **changes):
        header = Segment(number, SEGMENT_BYTES, HardState(0, None), LogBase(0, 0))
        payload = encode_segment(header._replace(**changes))
        record = encode_record(
            RecordKind.SEGMENT, payload, position=0, synced=0, number=number, offset=0
        )
        return record.ljust(SEGMENT_BYTES, b"\0")

    assert open_journal(with_files({FIRST: segment(1), SECOND: segment(2)}))
    text = refuses(with_files({FIRST: segment(1), SECOND: segment(2, **changes)}))

    assert text.startswith(f"{SECOND}, byte 0: ")
    assert fault in text


def test_a_snapshot_without_a_journal_is_refused():
    """Term and vote are lost with the journal, so this server could vote twice."""
    snapshot = LogBase(5, 1)
    blank = MemoryDisk()
    blank.put_file(FIRST, bytes(SEGMENT_BYTES))

    for disk in (MemoryDisk(), blank):
        text = refuses(disk, snapshot)
        assert text.startswith(f"a snapshot up to index 5 is there, but {FIRST} is")
        assert "replace this server" in text


async def test_a_journal_with_a_snapshot_mark_is_refused_without_that_snapshot(
    disk, journal
):
    async with writing(journal):
        append_all(journal, entries(1, 2))
        journal.reset_to(LogBase(9, 1))
        await append(journal, 10, 2)
    disk.kill()

    assert "needs a snapshot up to index 9, but there is none" in refuses(disk)
    assert "the newest ends at 8" in refuses(disk, LogBase(8, 1))
    assert open_journal(disk, snapshot=LogBase(9, 1)).last_index() == 11


@pytest.mark.parametrize("snapshot", [LogBase(5, 1), LogBase(2, 9)])
async def test_a_snapshot_takes_the_place_of_a_log_that_lacks_its_last_entry(
    snapshot, disk
):
    """The server stopped between the snapshot of an installation and its mark."""
    await written(disk, entries(1, 3))

    journal = open_journal(disk, snapshot=snapshot)

    assert journal.base_index() == journal.last_index() == snapshot.index
    assert journal.term_at(journal.base_index()) == journal.last_term() == snapshot.term
    assert journal.position() == journal.durable_position() == 4
    disk.crash(random.Random(1))
    again = open_journal(disk, snapshot=snapshot)
    assert again.position() == 4
    async with writing(again):
        await append(again, snapshot.index + 1, 1, term=9)
    disk.crash(random.Random(1))
    assert open_journal(disk, snapshot=snapshot).last_index() == snapshot.index + 1


@pytest.mark.slow
async def test_recovery_starts_a_new_segment_if_the_snapshot_mark_does_not_fit():
    file_counts = set()
    for body_bytes in range(820, 960):
        disk = MemoryDisk()
        await written(disk, entries(1, 2, body=bytes(body_bytes)))

        open_journal(disk, snapshot=LogBase(7, 1))
        disk.crash(random.Random(1))

        again = open_journal(disk, snapshot=LogBase(7, 1))
        assert (again.position(), again.base_index()) == (3, 7)
        file_counts.add(len(segment_names(disk)))
    assert file_counts == {1, 2}


async def test_a_log_truncated_into_removed_segments_starts_at_its_first_readable_entry(
    disk, journal
):
    async with writing(journal):
        append_all(journal, entries(1, 7, body=b"o" * 400))
        # So large that the truncation does not fit behind it.
        await append(journal, 8, 1, body=b"o" * 540)
        journal.truncate_from(6)
        await append(journal, 6, 12, term=2, body=b"n" * 400)
    disk.kill()
    disk.remove_file(FIRST)
    disk.remove_file(SECOND)
    files = file_contents(disk)

    again = open_journal(with_files(files), snapshot=LogBase(8, 2))

    assert (*base_of(again), again.last_index()) == (6, 2, 17)
    assert again.entry(7) == Entry(b"n" * 400, 7, 2)
    assert again.durable_index() == 17
    assert "up to index 8" in refuses(with_files(files), LogBase(7, 2))
    # The same, with all that follows the truncation lost before it was durable.
    data = files[THIRD]
    kept = data[: data.index(b"n" * 400) - 45]
    torn = with_files({THIRD: kept + bytes(len(data) - len(kept))})
    empty = open_journal(torn, snapshot=LogBase(8, 2))
    assert (*base_of(empty), empty.last_index()) == (8, 2, 8)


async def test_a_snapshot_replaces_a_log_whose_last_entry_is_in_a_removed_segment():
    """Also where its mark begins a segment, whose header says where that end was."""
    numbers_used = set()
    for vote_count in range(30, 50):
        disk = MemoryDisk()
        journal = open_journal(disk)
        async with writing(journal):
            append_all(journal, entries(1, 7, body=b"o" * 400))
            await append(journal, 8, 1, body=b"o" * 540)
            journal.truncate_from(6)
            for term in range(2, vote_count):
                journal.set_hard_state(term, "server1")
            await flush(journal)
        disk.kill()
        disk.remove_file(FIRST)
        disk.remove_file(SECOND)

        open_journal(disk, snapshot=LogBase(8, 2))
        disk.crash(random.Random(1))
        again = open_journal(disk, snapshot=LogBase(8, 2))

        assert (again.base_index(), again.last_index(), again.last_term()) == (8, 8, 2)
        assert again.term() == vote_count - 1
        numbers_used.add(segment_names(disk)[-1])
    assert numbers_used == {THIRD, segment_name(4)}


def test_a_journal_of_the_first_version_is_read():
    disk = old_journal()

    journal = open_journal(disk)

    assert (journal.term(), journal.voted_for(), journal.position()) == (3, None, 18)
    assert [journal.term_at(index) for index in (7, 8, 14)] == [2, 3, 3]
    assert journal.entry(7).body == b"old7" + b"." * 100
    assert journal.entry(14).body == b"more" * 30


async def test_a_first_version_journal_can_be_appended_to_and_compacted():
    """Only once a segment that tells where the log was is there for those before it."""
    disk = old_journal()
    journal = open_journal(disk)
    async with writing(journal):
        await journal.compact(15)
        await append(journal, 15, 1, term=3, body=b"s" * 400)
        await journal.compact(15)
        assert segment_names(disk)[0] == FIRST
        await append(journal, 16, 4, term=3, body=b"s" * 400)
        await journal.compact(16)
    disk.crash(random.Random(1))

    again = open_journal(disk, snapshot=LogBase(15, 3))

    assert segment_names(disk)[0] == THIRD
    assert (again.term(), again.base_index(), again.last_index()) == (3, 14, 19)


@pytest.mark.parametrize(
    ("gone", "snapshot", "base"),
    [
        # The second begins with entry 7, which is given up for its term.
        ([FIRST], LogBase(9, 3), LogBase(7, 2)),
        ([FIRST], LogBase(6, 2), LogBase(6, 2)),
        ([FIRST, SECOND], LogBase(14, 3), LogBase(14, 3)),
        ([FIRST, SECOND], LogBase(13, 3), LogBase(13, 3)),
        ([FIRST, SECOND], LogBase(20, 4), LogBase(20, 4)),
    ],
)
def test_a_journal_may_begin_with_a_segment_of_the_first_version(gone, snapshot, base):
    """The server stopped in the middle of dropping them."""
    disk = old_journal()
    for name in gone:
        disk.remove_file(name)

    journal = open_journal(disk, snapshot=snapshot)

    assert base_of(journal) == base
    assert journal.last_index() == max(14, base.index)
    assert (journal.term(), journal.voted_for()) == (3, None)


def test_a_first_version_segment_that_begins_above_the_snapshot_is_refused():
    disk = old_journal()
    disk.remove_file(FIRST)
    disk.remove_file(SECOND)

    assert "needs a snapshot up to index 13" in refuses(disk, LogBase(12, 3))


def first_version_segment(number, *changes):
    """Have one segment of the first version, whose changes follow position 50."""
    header = struct.pack("<IQQQB", 1, number, SEGMENT_BYTES, 7, 1) + b"server2"
    data = b""
    position = 50
    for kind, payload in ((RecordKind.SEGMENT, header), *changes):
        position += kind is not RecordKind.SEGMENT
        data += encode_record(
            kind, payload, position=position, synced=50, number=number, offset=len(data)
        )
    disk = MemoryDisk()
    disk.put_file(segment_name(number), data.ljust(SEGMENT_BYTES, b"\0"))
    return disk


@pytest.mark.parametrize(
    ("first_index", "base"), [(10, LogBase(10, 6)), (1, LogBase(0, 0))]
)
def test_a_first_version_segment_may_begin_with_a_truncation(first_index, base):
    disk = first_version_segment(
        4,
        (RecordKind.TRUNCATE, encode_truncation(first_index)),
        *(
            (RecordKind.ENTRY, encode_entry(Entry(b"", index, 6)))
            for index in range(first_index, 14)
        ),
    )

    journal = open_journal(disk, snapshot=LogBase(12, 6))

    assert base_of(journal) == base
    assert journal.last_index() == 13
    assert (journal.term(), journal.voted_for()) == (7, "server2")
    assert journal.position() == 65 - first_index


def test_a_first_version_segment_that_gives_no_log_index_is_refused():
    disk = first_version_segment(4)

    text = refuses(disk, LogBase(12, 6))

    assert text.startswith(f"{segment_name(4)}, byte 0: nothing in it says where")


async def test_a_current_segment_header_gives_the_log_base_that_an_old_segment_lacks():
    """Also when the first one that is left, an older one, does not."""
    disk = first_version_segment(4)
    header = encode_segment(
        Segment(5, SEGMENT_BYTES, HardState(7, "server2"), LogBase(9, 6))
    )
    data = encode_record(
        RecordKind.SEGMENT, header, position=50, synced=50, number=5, offset=0
    )
    disk.put_file(segment_name(5), data.ljust(SEGMENT_BYTES, b"\0"))

    journal = open_journal(disk, snapshot=LogBase(9, 6))

    assert base_of(journal) == (9, 6)
    assert journal.position() == 50
