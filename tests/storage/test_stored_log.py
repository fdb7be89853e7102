"""Tests repeated reads of one server's stored log, while it grows, is compacted or is damaged."""

import os
from contextlib import closing

import pytest

from nodestate.errors import JournalError
from nodestate.storage.journal_reader import JournalReader
from nodestate.storage.read_only import ReadOnlyDirectory
from nodestate.storage.records import FORMAT_VERSION, segment_name
from nodestate.storage.stored_log import READINGS_BETWEEN_CHECKS, Fate, StoredLog
from tests.replication.journals import SEGMENT_BYTES, entries
from tests.replication.written_logs import Server

LARGE = b"s" * 400
"""Four entries of this size fill a segment."""
FIRST = segment_name(1)


def read(log):
    log.read_mark()
    return [entry.index for entry in log.read_journal()]


async def test_entries_before_a_compacted_gap_are_forgotten():
    server = Server()
    await server.store(entries(1, 3, body=LARGE))
    await server.store(entries(3, 1, term=2, body=LARGE))
    log = StoredLog(server.disk)
    read(log)
    first = log.entries[0]
    await server.store(entries(4, 9, term=2, body=LARGE))
    await server.journal.compact(12)

    read(log)

    assert [entry.index for entry in log.entries] == [12]
    assert (log.first_index, log.dropped, first.fate) == (12, [], Fate.DISCARDED)


async def test_a_journal_without_entries_says_where_the_log_ends():
    server = Server()
    await server.store(entries(1, 4, body=b"s" * 440))
    server.journal.set_hard_state(2, "v" * 200)
    await server.sync()
    await server.journal.compact(5)
    log = StoredLog(server.disk)

    assert read(log) == []
    assert (log.first_index, log.last_index) == (5, 4)


async def test_a_torn_write_is_tolerated_but_damage_ends_the_reading():
    server = Server()
    await server.store(entries(1, 1))
    file = server.disk.open_file(FIRST)
    file.write_and_sync_now(100 + len(file.read(0, 500).rstrip(b"\0")), b"torn")
    log = StoredLog(server.disk)
    assert read(log) == [1]
    assert (log.fault.was_durable, log.damage) == (False, "")

    await server.store(entries(2, 1, body=LARGE))
    assert (read(log), log.fault) == ([2], None)

    await server.store(entries(3, 1, body=b"third"))
    bit = file.read(0, SEGMENT_BYTES).index(b"third") * 8
    server.disk.flip_bit(FIRST, bit)
    assert read(log) == []
    server.disk.flip_bit(FIRST, bit)
    assert read(log) == []
    assert log.damage.startswith(f"{FIRST}, byte ")


async def test_a_damaged_journal_that_grows_is_not_read_anew_each_time(monkeypatch):
    server = Server()
    await server.store(entries(1, 2, body=b"first"))
    server.disk.flip_bit(FIRST, server.disk.read_file(FIRST).index(b"first") * 8)
    log = StoredLog(server.disk)
    read(log)
    listings = []
    names = server.disk.names
    monkeypatch.setattr(server.disk, "names", lambda: listings.append(1) or names())

    counts = set()
    for index in range(3, 13):
        await server.store(entries(index, 1))
        listings.clear()
        assert read(log) == []
        counts.add((index, bool(listings)))

    assert {index for index, is_read in counts if is_read} == {3}
    assert log.damage


async def test_a_journal_of_a_newer_format_is_reported_with_its_format_version(
    monkeypatch,
):
    server = Server()
    with monkeypatch.context() as newer:
        newer.setattr("nodestate.storage.records.FORMAT_VERSION", FORMAT_VERSION + 1)
        await server.store(entries(1, 6, body=LARGE))
    server.disk.remove_file(FIRST)
    log = StoredLog(server.disk)

    read(log)

    assert log.damage.startswith(f"{segment_name(2)}, byte 0: journal format 3, this")


async def test_a_segment_that_cannot_be_opened_is_an_error(tmp_path):
    server = Server()
    await server.store(entries(1, 1))
    server.copy_to(tmp_path)
    (tmp_path / segment_name(2)).symlink_to(segment_name(2))

    with (
        closing(StoredLog(ReadOnlyDirectory(tmp_path))) as log,
        pytest.raises(JournalError, match="cannot read"),
    ):
        read(log)


async def test_no_file_is_left_open(tmp_path):
    server = Server()
    await server.store(entries(1, 9, body=LARGE))
    server.copy_to(tmp_path)
    (tmp_path / segment_name(4)).write_bytes(bytes(SEGMENT_BYTES))
    before = os.listdir("/dev/fd")  # noqa: PTH208

    with closing(StoredLog(ReadOnlyDirectory(tmp_path))) as log:
        assert len(read(log)) == 9

    assert len(os.listdir("/dev/fd")) <= len(before)  # noqa: PTH208


async def put_copy(path, count, *, is_damaged=False):
    """Replace the files at `path` by those of a server with `count` entries."""
    server = Server()
    for index in range(1, count + 1):
        await server.store(entries(index, 1, body=b"entry%d" % index))
    for name in server.disk.names():
        content = server.disk.read_file(name)
        (path / name).unlink(missing_ok=True)
        (path / name).write_bytes(
            content.replace(b"entry2", b"broken") if is_damaged else content
        )


@pytest.fixture
def followed(tmp_path):
    with closing(StoredLog(ReadOnlyDirectory(tmp_path))) as log:
        yield log


async def test_a_journal_replaced_by_a_copy_is_read_again_in_full(followed, tmp_path):
    for count in (3, 5, 2, 1):
        await put_copy(tmp_path, count)

        assert read(followed)[-count:] == list(range(1, count + 1))
        assert [one.index for one in followed.entries] == list(range(1, count + 1))


async def test_an_older_journal_copy_is_reported_as_damaged_only_once_it_has_grown(
    followed, tmp_path
):
    await put_copy(tmp_path, 5)
    read(followed)
    await put_copy(tmp_path, 3, is_damaged=True)
    assert (read(followed), read(followed), followed.damage) == ([], [], "")

    await put_copy(tmp_path, 4, is_damaged=True)

    assert read(followed) == []
    assert followed.damage.startswith(f"{FIRST}, byte ")


async def test_a_sound_copy_is_found_after_a_damaged_journal_has_grown(
    followed, tmp_path
):
    await put_copy(tmp_path, 3, is_damaged=True)
    assert read(followed) == [1]
    await put_copy(tmp_path, 4, is_damaged=True)
    assert read(followed) == []

    await put_copy(tmp_path, 5)

    readings = [read(followed) for _ in range(READINGS_BETWEEN_CHECKS + 1)]
    assert (readings[-1][-5:], followed.damage) == ([1, 2, 3, 4, 5], "")


async def test_an_incomplete_older_journal_copy_is_not_read_again_while_unchanged(
    followed, tmp_path, monkeypatch
):
    await put_copy(tmp_path, 5)
    read(followed)
    await put_copy(tmp_path, 3, is_damaged=True)
    read(followed)

    monkeypatch.setattr(JournalReader, "read", pytest.fail)

    assert read(followed) == []
