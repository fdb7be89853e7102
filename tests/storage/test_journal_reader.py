"""Tests reading a journal while its server writes and compacts it."""

from contextlib import closing

import pytest

from nodestate.errors import JournalError
from nodestate.storage.journal_reader import PIECE_BYTES, FaultFound, JournalReader
from nodestate.storage.read_only import ReadOnlyDirectory
from nodestate.storage.records import (
    DURABLE_FILE,
    RecordKind,
    decode_entry,
    segment_name,
)
from nodestate.testing.simulated.disk import MemoryDisk, MemoryFile
from tests.replication.journals import (
    SEGMENT_BYTES,
    append,
    file_contents,
    long_journal,
    open_journal,
    with_files,
    writing,
)

FIRST, SECOND = segment_name(1), segment_name(2)
LARGE = b"s" * 400
"""Four entries of this size fill a segment."""


def indexes(reader):
    """Return the index of each new entry, and the fault if there is one."""
    return [
        one if isinstance(one, FaultFound) else decode_entry(one.payload).index
        for one in reader.read()
        if isinstance(one, FaultFound) or one.kind == RecordKind.ENTRY
    ]


async def test_each_read_yields_only_new_entries_even_across_segments():
    disk = MemoryDisk()
    journal = open_journal(disk)
    reader = JournalReader(disk)
    async with writing(journal):
        for first, count in ((1, 1), (2, 2), (4, 1), (5, 1), (6, 11), (17, 1)):
            await append(journal, first, count, body=LARGE)

            assert indexes(reader) == list(range(first, first + count))
            assert indexes(reader) == []


@pytest.mark.parametrize("body_bytes", [10, 5000, 3 * PIECE_BYTES])
async def test_a_later_read_does_not_read_old_bytes_again(monkeypatch, body_bytes):
    disk = MemoryDisk()
    journal = open_journal(disk, segment_bytes=1 << 20)
    reader = JournalReader(disk)
    lengths = []
    read = MemoryFile.read

    def counting(file, offset, length):
        lengths.append(length)
        return read(file, offset, length)

    async with writing(journal):
        await append(journal, 1, 200, body=LARGE)
        indexes(reader)
        await append(journal, 201, 5, body=bytes(body_bytes))
        monkeypatch.setattr(MemoryFile, "read", counting)

        assert indexes(reader) == [201, 202, 203, 204, 205]
    assert sum(lengths) < 5 * body_bytes + 3 * PIECE_BYTES


async def test_later_segments_are_found_without_the_durable_position_file():
    disk = MemoryDisk()
    journal = open_journal(disk)
    reader = JournalReader(disk)
    disk.remove_file(DURABLE_FILE)
    async with writing(journal):
        await append(journal, 1, 4, body=LARGE)
        indexes(reader)
        await append(journal, 5, 1, body=LARGE)

    assert indexes(reader) == [5]


async def test_the_end_of_a_segment_is_read_after_its_compaction():
    disk = MemoryDisk()
    journal = open_journal(disk)
    reader = JournalReader(disk)
    async with writing(journal):
        await append(journal, 1, 2, body=LARGE)
        indexes(reader)
        await append(journal, 3, 4, body=LARGE)
        await journal.compact(7)

    assert FIRST not in disk.names()
    assert indexes(reader) == [3, 4, 5, 6]


async def test_a_reader_overtaken_by_compaction_continues_with_the_remaining_entries():
    disk = MemoryDisk()
    journal = open_journal(disk)
    reader = JournalReader(disk)
    async with writing(journal):
        await append(journal, 1, 4, body=LARGE)
        indexes(reader)
        await append(journal, 5, 6, body=LARGE)
        await journal.compact(9)

    assert indexes(reader) == [9, 10]


class Changing:
    """A directory with the files `before`, until a read of the file `name` is done."""

    def __init__(self, before, after, name):
        self._disk = with_files(before)
        self._after = after
        self._name = name
        self.names = self._disk.names
        self.read_file = self._disk.read_file

    def open_file(self, name):
        if name == self._name:
            self._name = None
            for gone in set(self._disk.names()) - set(self._after):
                self._disk.remove_file(gone)
            for known in set(self._disk.names()):
                self._disk.open_file(known).write_and_sync_now(0, self._after[known])
        return self._disk.open_file(name)


async def test_a_segment_that_is_filled_after_it_was_read_is_no_damage():
    before = file_contents(await long_journal(3)) | {SECOND: bytes(SEGMENT_BYTES)}
    after = file_contents(await long_journal(5))

    assert indexes(JournalReader(Changing(before, after, SECOND))) == [1, 2, 3, 4, 5]


async def test_a_write_concurrent_with_a_read_is_not_reported_as_a_lost_tail():
    before = file_contents(await long_journal(3)) | {SECOND: bytes(SEGMENT_BYTES)}
    after = file_contents(await long_journal(4)) | {SECOND: bytes(SEGMENT_BYTES)}

    assert indexes(JournalReader(Changing(before, after, SECOND))) == [1, 2, 3]


async def test_a_segment_that_is_removed_after_the_listing_is_no_damage():
    before = file_contents(await long_journal(6))
    after = {name: content for name, content in before.items() if name != FIRST}

    assert indexes(JournalReader(Changing(before, after, FIRST))) == [5, 6]


async def test_damage_in_new_records_is_found():
    disk = MemoryDisk()
    journal = open_journal(disk)
    reader = JournalReader(disk)
    async with writing(journal):
        await append(journal, 1, 1)
        indexes(reader)
        await append(journal, 2, 1, body=LARGE)
    disk.flip_bit(FIRST, disk.read_file(FIRST).index(LARGE) * 8)

    (fault,) = indexes(reader)

    assert (fault.file, fault.was_durable) == (FIRST, True)


def test_a_read_only_directory_names_an_unreadable_file_in_its_error(tmp_path):
    (tmp_path / "file").write_bytes(b"content")
    (tmp_path / "folder").mkdir()
    directory = ReadOnlyDirectory(tmp_path)

    with closing(directory.open_file("file")) as file:
        (tmp_path / "file").unlink()
        assert (file.size(), file.read(3, 100)) == (7, b"tent")
    assert directory.read_file("file") is None
    with pytest.raises(JournalError, match=r"cannot read .*file: No such file"):
        directory.open_file("file")
    with pytest.raises(JournalError, match=r"cannot read .*folder: Is a directory"):
        directory.read_file("folder")
