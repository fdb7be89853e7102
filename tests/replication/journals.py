"""Helpers that open, write and inspect a real journal on a disk in memory."""

import asyncio
import base64
import struct
import zlib
from contextlib import asynccontextmanager

import pytest

from nodestate.errors import CorruptRecordError
from nodestate.storage.journal import Journal
from nodestate.storage.journal_recovery import recover
from nodestate.storage.records import DURABLE_FILE, Entry
from nodestate.testing.simulated.disk import MemoryDisk
from tests.fakes import FakeClock, FakeMetrics

SEGMENT_BYTES = 2048
# What version 1 of the format wrote, compressed: see `old_journal`.
OLD_JOURNAL = {
    "journal-00000001.log": (
        "c-s4zR~*z?A*CtHz`(%BfCd<m1a(=^BtHUmeh}z>A^>EwplfA<nNXZsRF+y~2vYp&z#aAqkQ@^"
        "hYmhbN=cE|w(E)%QwQ4<+GT2efXpUgQbd(Xj9JNCI#eA@%U}4UTMk6`Om|l+Z3N{x2JBk%*ISU"
        "$%<R}w*IqLF0VJEPo*r1lPqR~i>GNqTJ=3Sat4|Wtg)N(d78p%;+^m0`7H1j*)fPp!Roq=Qk0B"
        "f(Gwg"
    ),
    "journal-00000002.log": (
        "c-s4zR~&RBeeo_81_lO3b_NK5(TqUM1Z7WUfzU8MV{vLxS!$8tN1y>QXOD1IfaEyP41m!vP5C("
        "~=6ZAhAV*m_dR_oKiW6!%2O5p!C<}TyO6U%^1IT`6E~w?`jsq$3es=M*Fvx-2I218M>Aci(kov"
        "_ZS=7MldC=5zVpq>1eew@jJujL%F6`>R-)2}2Qo_QA!(6bdA9bC4)d4b<A1Vk_&5foyH@_%#AT"
        "Y?0ieZU8U`Gm|Ig)1(Ir5?w`wXxn1<@SIJBS?l=(pMgkQ-QGj)c)v003@h{!R"
    ),
    "journal-00000003.log": (
        "c-s4zR~+=SM#Ef|fq{WhkO2Z<G$Rl*L)lANAT*56@DZqUh5OCu4j`LJ2u&v+1FGuW{G!x>z#vC"
        "DG%uS1asw;OkuZ7`jDk@x1ONb0RY5W"
    ),
}


def encode_entry(entry):
    """Return the payload of an entry's record."""
    return struct.pack("<QQ", entry.index, entry.term) + entry.body


def append_all(journal, entries):
    for entry in entries:
        journal.append(entry)


def open_journal(disk, segment_bytes=SEGMENT_BYTES, snapshot=None):
    return Journal.open(
        disk,
        snapshot=snapshot,
        segment_bytes=segment_bytes,
        clock=FakeClock(),
        metrics=FakeMetrics(),
    )


def old_journal():
    """Return a disk with three segments as the first release left them.

    The first has term 2 with a vote for server1, and entries 1 to 6 of term 2. The second has entry
    7, an entry 8 that was replaced, entries 8 to 13 of term 3, and term 3 without a vote. The third
    has entry 14.
    """
    disk = MemoryDisk()
    for name, packed in OLD_JOURNAL.items():
        disk.put_file(name, zlib.decompress(base64.b85decode(packed)))
    return disk


def entries(first, count, *, term=1, body=b"b"):
    return [Entry(body, index, term) for index in range(first, first + count)]


def contents(journal):
    """Return a journal's term, vote and entries."""
    kept = journal.entries_from(journal.first_index(), 1 << 40)
    return journal.term(), journal.voted_for(), kept


@asynccontextmanager
async def writing(journal):
    """Run the journal's writer, and yield its task, which keeps any exception of the writer."""
    task = asyncio.create_task(journal.run(lambda: None))
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.wait([task])


TURNS_MAX = 1000


async def flush(journal, position=None):
    """Wait until the journal is durable up to `position`, by default up to its last change."""
    wanted = journal.position() if position is None else position
    for _ in range(TURNS_MAX):
        if journal.durable_position() >= wanted:
            return
        await asyncio.sleep(0)
    raise AssertionError(f"position {wanted} did not become durable")


async def written(disk, *rounds):
    """Write a journal to the disk, with one sync per round of entries; then kill the server."""
    journal = open_journal(disk)
    async with writing(journal):
        for entries_of_round in rounds:
            append_all(journal, entries_of_round)
            await flush(journal)
    journal.close()
    disk.kill()


def base_of(journal):
    return journal.base_index(), journal.term_at(journal.base_index())


def segment_names(disk):
    return [name for name in disk.names() if name != DURABLE_FILE]


def file_contents(disk):
    return {name: disk.read_file(name) for name in disk.names()}


def with_files(files):
    disk = MemoryDisk()
    for name, data in files.items():
        disk.put_file(name, data or b"")
    return disk


def refuses(disk, snapshot=None):
    """Assert that recovery raises `CorruptRecordError` and changes no file; return the message."""
    before = file_contents(disk)
    with pytest.raises(CorruptRecordError) as error:
        recover(disk, snapshot)
    assert file_contents(disk) == before
    return str(error.value)


async def long_journal(count=19, term=1):
    """Return a disk with a journal of `count` entries, four to a segment."""
    disk = MemoryDisk()
    await written(
        disk, *([one] for one in entries(1, count, term=term, body=b"s" * 400))
    )
    return disk


async def append(journal, first, count, **how):
    """Append entries, and return when they are durable."""
    append_all(journal, entries(first, count, **how))
    await flush(journal)
