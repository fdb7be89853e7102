"""Tests that a faulty history file, or a bug in writing it, loses only history and is reported."""

import asyncio
import errno
import os
import sqlite3
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest

from nodestate.errors import (
    DamagedChunkError,
    HistoryError,
    RequestError,
    TrimmedHistoryError,
)
from nodestate.history import file as history_file, recorder
from nodestate.history.chunks import Batch, key_hashes
from nodestate.history.file import PAGE_BYTES
from nodestate.history.reading import Wanted, When, reading
from tests.build import key


def overwrite(path, offset, content):
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(content)


def run_sql(path, statement):
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute(statement)


async def restarted_after(start, harm, **options):
    """Write three chunks of five entries, stop, harm the file, and start again."""
    before = start()
    await before.write(3, byte_count=5000)
    await before.stop()
    harm(before.path)
    kept = start(snapshot=before.commands, **options)
    await kept.rest()
    return kept


HARMS = {
    "header": lambda path: overwrite(path, 0, b"not a database at all"),
    "schema": lambda path: overwrite(path, 100, b"\xff" * 200),
    "cut short": lambda path: path.write_bytes(path.read_bytes()[: 3 * PAGE_BYTES]),
    "format": lambda path: run_sql(path, "UPDATE owner SET format = 99"),
    "cluster": lambda path: run_sql(path, "UPDATE owner SET cluster_id = 'theirs'"),
    "span": lambda path: run_sql(path, "UPDATE spans SET tables = '' WHERE first = 1"),
    "schema format": lambda path: overwrite(path, 47, b"\x09"),
    "column": lambda path: path.write_bytes(
        path.read_bytes().replace(b"latest_ns", b"lbtest_ns")
    ),
    "no text": lambda path: run_sql(
        path, "UPDATE spans SET tables = CAST(x'ff' AS TEXT)"
    ),
    "types": lambda path: run_sql(path, "UPDATE spans SET last = 'x'"),
}


@pytest.mark.sweep
@pytest.mark.parametrize("harm", HARMS.values(), ids=HARMS)
async def test_a_file_that_cannot_be_trusted_is_replaced(start, harm):
    kept = await restarted_after(start, harm)
    await kept.write()

    await kept.check_from(16)
    assert kept.events() == ["history file discarded", "history begins anew"]
    assert (kept.count("damages"), kept.gauge("failing")) == (1, False)


async def test_a_file_with_the_format_number_2_keeps_its_changes(start):
    kept = await restarted_after(
        start, lambda path: run_sql(path, "UPDATE owner SET format = 2")
    )

    await kept.check_from(1)
    assert kept.events() == []


async def test_a_damaged_page_found_by_two_readers_is_repaired_once(start):
    def harm(path):
        middle = path.stat().st_size // PAGE_BYTES // 2 * PAGE_BYTES
        overwrite(path, middle, b"\xff" * 2 * PAGE_BYTES)

    kept = await restarted_after(start, harm)
    run = kept.history.file._run

    async def run_later(*arguments):
        """Let the second reader begin, however quickly the thread answers the first."""
        await asyncio.sleep(0)
        return await run(*arguments)

    kept.history.file._run = run_later

    found = await asyncio.gather(kept.page(), kept.page(), return_exceptions=True)
    await kept.write()

    assert all(isinstance(one, HistoryError) for one in found)
    assert kept.count("damages") == 1
    await kept.check_from(16)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "change",
    [
        "chunks SET head = x'00'",
        "chunks SET head = 'text'",
        "chunks SET head = (SELECT head FROM chunks WHERE first = 1)",
        "chunks SET frames = x'90'",
        "chunks SET frames = CAST(substr(frames, 1, 99) || 'oops' || substr(frames, 104) AS BLOB)",
        "chunks SET first = 7",
    ],
)
async def test_an_undecodable_chunk_is_discarded_and_the_other_chunks_stay(
    start, change
):
    statement = f"UPDATE {change} WHERE first = 6"
    kept = await restarted_after(start, lambda path: run_sql(path, statement))

    with pytest.raises(HistoryError, match="from index 6 are damaged"):
        await kept.page()

    assert await kept.indexes() == [*range(1, 6), *range(11, 16)]
    assert kept.history.gaps() == [(6, 10)]
    assert (kept.events(), kept.count("damages")) == (["history chunk discarded"], 1)


async def test_history_starts_anew_if_its_file_is_deleted_but_its_wal_is_left(start):
    before = start()
    await before.write(3)
    left = before.path.with_name(f"{before.path.name}-wal")
    content = left.read_bytes()
    await before.stop()
    before.path.unlink()
    left.write_bytes(content)

    kept = start(snapshot=before.commands)
    await kept.write()

    await kept.check_from(16)
    assert kept.events() == ["history begins anew"]


@pytest.mark.parametrize("is_quiet", [True, False])
async def test_a_file_that_is_deleted_under_the_server_is_made_again(kept, is_quiet):
    await kept.write()
    kept.path.unlink()

    await (kept.rest(recorder.UPKEEP_S) if is_quiet else kept.write())
    await kept.rest()

    assert kept.path.exists()
    assert "deleted" in kept.logs[0]["error"]
    await kept.write()
    await kept.check_from(6)


async def test_a_reader_finds_that_the_file_was_deleted(kept):
    await kept.write()
    kept.path.unlink()

    with pytest.raises(HistoryError, match="deleted"):
        await kept.page()

    assert kept.path.exists()


async def test_a_file_that_was_replaced_under_the_server_is_not_written_to(kept):
    await kept.write()
    other = kept.path.with_name("other")
    other.write_bytes(kept.path.read_bytes())
    other.replace(kept.path)

    await kept.rest(recorder.UPKEEP_S)

    assert "replaced" in kept.logs[0]["error"]


async def test_damage_reported_for_a_chunk_that_no_longer_exists_is_not_counted(kept):
    await kept.write()

    await kept.history.report(DamagedChunkError(99, "lost"))

    assert (kept.events(), kept.count("damages")) == ([], 0)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "read",
    [
        lambda timeline: timeline.page(Wanted(tables=["nodes"], count=99)),
        lambda timeline: timeline.records_at("nodes", 0),
        lambda timeline: timeline.records_at("nodes", 7, [key(9)]),
    ],
    ids=["page", "table", "record"],
)
@pytest.mark.parametrize("is_mended", [False, True])
async def test_a_read_fails_if_a_chunk_is_dropped_while_it_runs(kept, read, is_mended):
    await kept.write(3)
    async with reading(kept.history, kept.replica) as timeline:
        if is_mended:
            await kept.history.report(DamagedChunkError(1, "lost"))
        else:
            await kept.history._drop_oldest(2)

        with pytest.raises(TrimmedHistoryError):
            await read(timeline)


def count_of(path, table):
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute(f"SELECT count(*) FROM {table}").fetchone()[0]


async def test_history_saved_for_a_snapshot_is_in_the_main_file_and_not_only_the_wal(
    kept,
):
    await kept.write(2)

    copy = kept.path.with_name("copy")
    copy.write_bytes(kept.path.read_bytes())

    assert count_of(copy, "chunks") == 2


async def test_discarding_the_history_index_empties_the_postings_table(kept):
    await kept.write()

    await kept.history.file.discard_index()
    await kept.stop()

    assert count_of(kept.path, "postings") == 0


async def check_failing(kept, reason):
    """Check that the fault is told once, and that no snapshot waits for the file."""
    await kept.write(2)
    await kept.rest(recorder.RETRY_S)
    assert reason in (await kept.page()).problem
    assert (kept.events(), kept.gauge("failing")) == (["history file not usable"], True)
    await kept.check_from(1)


async def check_recovered(kept):
    await kept.rest(recorder.RETRY_S)
    assert ((await kept.page()).problem, kept.gauge("failing")) == ("", False)
    assert kept.events()[-1] == "history file usable again"
    assert kept.history.spans[-1].last == kept.index
    await kept.check_from(1)


async def test_a_directory_in_the_files_place_is_left_alone(start, tmp_path):
    (tmp_path / "a" / "history.sqlite").mkdir(parents=True)
    kept = start()

    await check_failing(kept, "directory")
    kept.path.rmdir()

    await check_recovered(kept)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pragma", "reason"), [("query_only", "readonly"), ("max_page_count", "full")]
)
async def test_history_loses_nothing_while_the_disk_is_briefly_full_or_read_only(
    kept, pragma, reason
):
    await kept.write()
    file = kept.history.file
    add = file._add

    def refusing(some):
        file._execute(f"PRAGMA {pragma} = 1")
        add(some)

    file._add = refusing
    kept.change(5, byte_count=5000)
    await check_failing(kept, reason)
    del file._add

    await check_recovered(kept)


def of_sqlite(name):
    error = sqlite3.DatabaseError(name)
    error.sqlite_errorcode = getattr(sqlite3, name)
    return error


def raising(error):
    def fail(*_):
        raise error

    return fail


ERRORS = [
    *map(of_sqlite, ["SQLITE_ERROR", "SQLITE_PROTOCOL", "SQLITE_TOOBIG"]),
    # SQLite gives these for a read that the disk has failed, too.
    *map(of_sqlite, ["SQLITE_CORRUPT", "SQLITE_NOTADB"]),
    *map(of_sqlite, ["SQLITE_FULL", "SQLITE_IOERR_READ", "SQLITE_CANTOPEN"]),
    *map(of_sqlite, ["SQLITE_BUSY", "SQLITE_READONLY", "SQLITE_NOMEM"]),
    sqlite3.ProgrammingError("a bug"),
    TypeError("a bug"),
    OSError(errno.EMFILE, os.strerror(errno.EMFILE)),
]


@pytest.mark.sweep
@pytest.mark.parametrize("error", ERRORS, ids=repr)
@pytest.mark.parametrize("method", ["_read", "_add", "_open_index"])
async def test_no_error_deletes_a_sound_file(kept, method, error):
    await kept.write(2)
    setattr(kept.history.file, method, raising(error))
    kept.history._is_open = method != "_open_index"

    await kept.write()
    with suppress(HistoryError):
        await kept.page()

    assert kept.events() == ["history file not usable"]
    delattr(kept.history.file, method)
    await check_recovered(kept)


@pytest.mark.parametrize("failing", ["_read_through", "_definitions"])
async def test_a_file_that_cannot_be_examined_is_kept(kept, monkeypatch, failing):
    error = OSError(errno.EIO, "") if failing == "_read_through" else ERRORS[0]
    await kept.write(2)
    with monkeypatch.context() as patch:
        patch.setattr(kept.history.file, "_read", raising(of_sqlite("SQLITE_CORRUPT")))
        patch.setattr(history_file, failing, raising(error))
        with pytest.raises(HistoryError):
            await kept.page()

    await check_recovered(kept)


async def test_a_file_whose_examination_meets_a_fault_of_the_disk_is_kept(
    kept, monkeypatch
):
    def connect(path, real=history_file._connect):
        if path is not None and not failed:
            failed.append(path)
            raise of_sqlite("SQLITE_IOERR")
        return real(path)

    failed = []
    await kept.write(2)
    with monkeypatch.context() as patch:
        patch.setattr(kept.history.file, "_read", raising(of_sqlite("SQLITE_CORRUPT")))
        patch.setattr(history_file, "_connect", connect)
        with pytest.raises(HistoryError):
            await kept.page()

    assert failed == [kept.path]
    await check_recovered(kept)


@pytest.mark.parametrize(
    ("name", "count"), [("SQLITE_IOERR", 0), ("SQLITE_ERROR", 1), ("SQLITE_CORRUPT", 2)]
)
async def test_a_repeated_error_has_the_file_examined_again_only_if_it_tells_of_damage(
    kept, monkeypatch, name, count
):
    await kept.write()
    examined = []
    monkeypatch.setattr(history_file, "_damage_in", examined.append)

    for _ in range(2):
        with pytest.raises(HistoryError, match=name):
            await kept.history.file._run(raising(of_sqlite(name)))

    assert len(examined) == count


async def test_a_statement_that_always_fails_has_the_file_examined_once(
    kept, monkeypatch
):
    await kept.write()
    examined = []
    monkeypatch.setattr(history_file, "_damage_in", examined.append)

    for _ in range(2):
        with pytest.raises(HistoryError, match=r"syntax error \(SQLite 3"):
            await kept.history.file._run(kept.history.file._execute, "SELECT )")

    assert examined == [kept.path]


@pytest.mark.parametrize(("free_bytes", "is_examined"), [(0, False), (1 << 40, True)])
async def test_a_full_disk_has_the_file_examined_only_if_the_disk_has_room(
    kept, monkeypatch, free_bytes, is_examined
):
    await kept.write()
    examined, usage = [], SimpleNamespace(free=free_bytes)
    monkeypatch.setattr(history_file, "_damage_in", examined.append)
    monkeypatch.setattr(history_file.shutil, "disk_usage", lambda _: usage)

    with pytest.raises(HistoryError, match="SQLITE_FULL"):
        await kept.history.file._run(raising(of_sqlite("SQLITE_FULL")))

    assert bool(examined) is is_examined


async def test_a_read_of_the_past_names_the_file_that_cannot_be_opened(start):
    def put_directory(path):
        path.unlink()
        path.mkdir()

    kept = await restarted_after(start, put_directory)

    with pytest.raises(RequestError, match=r"index 15; .* cannot be used: Is a dir"):
        async with reading(kept.history, kept.replica) as timeline:
            await timeline.index_at(When(3))


async def test_a_file_that_cannot_shrink_is_kept(start):
    def stop_shrinking(path):
        with closing(sqlite3.connect(path)) as connection:
            connection.executescript(
                "PRAGMA auto_vacuum = NONE; VACUUM;"
                "CREATE TABLE filler AS SELECT zeroblob(1000000); DROP TABLE filler"
            )

    kept = await restarted_after(start, stop_shrinking, history_bytes_max=4 << 20)
    await kept.write()

    assert kept.events() == []
    await kept.check_from(1)


async def test_a_stray_posting_costs_only_the_index(start):
    stray = f"INSERT INTO postings VALUES (2, {min(key_hashes([key(0)]))}, 16)"
    kept = await restarted_after(start, lambda path: run_sql(path, stray))

    await kept.write()
    await kept.rest(recorder.UPKEEP_S)

    assert kept.events() == ["history index discarded"]
    await kept.check_from(1)


async def test_a_file_that_another_program_holds_is_waited_for(start):
    before = start()
    await before.rest()
    await before.stop()
    with closing(sqlite3.connect(before.path, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        kept = start()
        await check_failing(kept, "locked")

    await check_recovered(kept)


async def test_an_unexpected_exception_in_a_history_write_is_reported_and_retried(kept):
    kept.history.file.add = lambda _: 1 / 0

    await check_failing(kept, "ZeroDivisionError")
    del kept.history.file.add

    await check_recovered(kept)


async def test_a_batch_that_cannot_be_packed_does_not_hold_up_the_next(
    kept, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.setattr(Batch, "pack", lambda *_: 1 / 0)
        await kept.write()
    await kept.write()

    await kept.check_from(6)
    assert (kept.events(), kept.count("lost_entries")) == (["history has a gap"], 5)
