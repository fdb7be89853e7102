"""Guards the history against SQL that SQLite 3.26, the lowest supported version, does not know.

Few machines have that version, so this test knows the words that were tried on it. To add a word,
first run `tests/history` with `--all` on a Python that loads SQLite 3.26.
"""

import re
import sqlite3
from functools import partial

import pytest

from nodestate.errors import HistoryError
from nodestate.history.chunks import key_hashes
from tests.build import key

TRIED = """
    and as attach begin between by case cast commit create delete detach end exists from group if
    ignore in index insert into key limit not null on or primary replace rowid select table then
    values when where without blob integer text
    count group_concat ifnull lower sum typeof sqlite_master name sql value
    json json_array json_each json_group_array json_group_object
    pragma auto_vacuum exclusive freelist_count incremental incremental_vacuum integrity_check
    journal_mode journal_size_limit locking_mode normal off page_count page_size secure_delete
    synchronous table_info truncate wal wal_autocheckpoint wal_checkpoint
    ( ) , ; . * + % & | || ~ = != >> ?
"""
OUR_NAMES = """
    bucket checksum chunk chunks cluster_id content copy earliest_ns first format frames generation
    generations hash head id last latest_ns main owner postings seal spans spans_by_generation
    tables total wanted
"""
VALUES_MAX = 999


@pytest.fixture
def statements(monkeypatch):
    """All SQL that reaches SQLite, through connections that take as few values as 3.26 does."""
    statements = []

    class Noting(sqlite3.Connection):
        def execute(self, statement, *values):
            self.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, VALUES_MAX)
            statements.append(statement)
            return super().execute(statement, *values)

        def executescript(self, script):
            statements.append(script)
            return super().executescript(script)

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Noting))
    return statements


async def test_the_history_uses_only_sql_that_was_tried_on_the_lowest_version(
    statements, kept
):
    file = kept.history.file
    await kept.write(2)
    await file.find([*key_hashes([key(0)])])
    await kept.check_from(1)
    await file.rewrite("ours")
    await file.remove([1, 6])
    await file.shrink()
    await file.discard_index()
    await file._run(file._empty_log)
    await file._run(file._insert, "generations", [(1,)] * (VALUES_MAX + 1))
    with pytest.raises(HistoryError):
        await file._run(int, "makes the file be examined")

    without_texts = re.sub(r"'[^']*'", " ", " ".join(statements).lower())
    words = set(re.findall(r"[a-z_]\w*|[-<>|!=]+|[^\s\d]", without_texts))
    assert words == {*TRIED.split(), *OUR_NAMES.split()}
