"""Tests that damaged history files give either the true answer, or an error and then a new copy."""

import random
from contextlib import suppress
from functools import partial

import pytest

from nodestate.errors import HistoryError, RequestError, TrimmedHistoryError
from nodestate.history import copying
from nodestate.history.chunks import Packed, key_hashes
from nodestate.history.file import PAGE_BYTES
from nodestate.history.reading import Wanted, When, reading
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from tests.build import key
from tests.fsm.entries import purge, register, registration
from tests.history.keeping import SHOWN_TABLES
from tests.history.test_copying import Peers, refuse
from tests.history.test_file import overwrite, run_sql
from tests.runner import sweeps

KEYS = [key(number) for number in range(10, 16)]
ROUNDS = 80


@pytest.fixture
async def sound(start):
    """A server whose nodes came, changed and went, each in some of its chunks."""
    kept, rng = start("sound"), random.Random(1)
    for _ in range(8):
        for one in rng.sample(KEYS, 3):
            if one in kept.replica.state().nodes and rng.random() < 0.4:
                kept.apply(purge(one))
            else:
                meta = {"noise": rng.randbytes(200).hex()}
                kept.apply(register(registration(one, meta=meta)))
        await kept.history.save(kept.index)
    return kept


async def check_page(kept, truth, node_key):
    async with reading(kept.history, kept.replica) as timeline:
        tables = SHOWN_TABLES if node_key is None else ["nodes"]
        page, _ = await timeline.page(Wanted(tables=tables, key=node_key, count=100))
    lacking = [range(one.first_index, one.last_index + 1) for one in page.gaps]
    lacking.append(range(page.begins.index + 1))
    assert [*page.entries] == [
        entry
        for entry in truth.setdefault(node_key, page.entries)
        if not any(entry.index in one for one in lacking)
    ]
    return not page.gaps and not page.begins.index


async def check_past(kept, index):
    async with reading(kept.history, kept.replica) as timeline:
        await timeline.index_at(When(index))
        then = kept.nodes_at[index]
        for one in KEYS:
            found = await timeline.records_at("nodes", index, {one})
            assert found.get(one) == then.get(one)
        assert await timeline.records_at("nodes", index) == then
    return True


async def is_whole(kept, truth):
    """Check that no read lies, and say whether all were answered in full."""
    reads = [partial(check_page, kept, truth, one) for one in (*KEYS, None)]
    reads += [partial(check_past, kept, index) for index in range(0, kept.index, 6)]
    answered = []
    for read in reads:
        try:
            answered.append(await read())
        except HistoryError, TrimmedHistoryError, RequestError:
            answered.append(False)
    return all(answered)


async def check_true_and_mended(kept, sound, truth):
    if await is_whole(kept, truth):
        return
    peers = Peers(kept, sound=sound)
    for _ in range(6):
        await peers.rest(10.0)
        if await is_whole(kept, truth):
            return
    pytest.fail(f"no new copy: {kept.logs}")


def flip(path, rng):
    """Flip a bit of a byte that is in use; half of the time, of a page's head."""
    content = path.read_bytes()
    if rng.random() < 0.5:
        offset = rng.randrange(0, len(content), PAGE_BYTES) + rng.randrange(24)
    else:
        page = rng.randrange(0, len(content), PAGE_BYTES)
        used = [at for at in range(page, len(content))[:PAGE_BYTES] if content[at]]
        offset = rng.choice(used or [page])
    overwrite(path, offset, bytes([content[offset] ^ 1 << rng.randrange(8)]))


async def files_of(sound, truth):
    """Return what a crash would leave, and what a stop would."""
    assert await is_whole(sound, truth)
    crashed = {one.name: one.read_bytes() for one in sound.path.parent.iterdir()}
    await sound.history.file._run(
        sound.history.file._execute, "PRAGMA wal_checkpoint(TRUNCATE)"
    )
    return crashed, {sound.path.name: sound.path.read_bytes()}


def copy_to(directory, files):
    directory.mkdir()
    for name, content in files.items():
        (directory / name).write_bytes(content)
    return directory / max(files)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["stopped", "running", "-wal"])
async def test_flipped_bits_never_give_a_wrong_answer_and_the_history_is_repaired(
    start, sound, tmp_path, place
):
    truth = {}
    crashed, stopped = await files_of(sound, truth)
    for seed in sweeps.sliced(range(ROUNDS // (1 if place == "stopped" else 4))):
        path = copy_to(tmp_path / str(seed), crashed if place == "-wal" else stopped)
        kept = start(str(seed), snapshot=sound.commands)
        if place == "running":
            await kept.rest()
            file = kept.history.file
            await file._run(file._execute, "PRAGMA shrink_memory")
        rng = random.Random(seed)
        for _ in range(1 + seed % 3):
            flip(path, rng)

        await check_true_and_mended(kept, sound, truth)
        await kept.stop()


(HASH,) = key_hashes(KEYS[:1])
HARMS = [
    f"UPDATE postings SET hash = hash + 1 WHERE hash = {HASH}",
    f"UPDATE postings SET first = first + 1 WHERE hash = {HASH}",
    f"UPDATE postings SET generation = 9 WHERE hash = {HASH}",
    f"DELETE FROM postings WHERE hash = {HASH}",
    "DROP TABLE postings",
    "DELETE FROM generations",
    "UPDATE spans SET generation = 9",
    "DELETE FROM spans WHERE first = 1",
    "DELETE FROM spans WHERE first = 7",
    "DELETE FROM spans WHERE last = 24",
    "DELETE FROM chunks WHERE first = 7",
    "UPDATE chunks SET frames = (SELECT frames FROM chunks WHERE first = 10)",
    "DELETE FROM owner",
]


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("statement", HARMS)
async def test_a_changed_or_lost_row_never_gives_a_wrong_answer_and_is_repaired(
    start, sound, tmp_path, statement
):
    truth = {}
    _, stopped = await files_of(sound, truth)
    run_sql(copy_to(tmp_path / "a", stopped), statement)

    await check_true_and_mended(start(snapshot=sound.commands), sound, truth)


async def test_a_missing_span_row_is_logged_and_counted_as_damage(
    start, sound, tmp_path
):
    _, stopped = await files_of(sound, {})
    run_sql(copy_to(tmp_path / "a", stopped), "DELETE FROM spans WHERE first = 1")

    kept = start(snapshot=sound.commands)
    await kept.rest()

    assert (kept.events(), kept.count("damages")) == (["history index discarded"], 1)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("first", [1, 7])
@pytest.mark.parametrize("table", ["spans", "chunks"])
async def test_damaged_history_is_unavailable_until_copying_from_peers_has_failed(
    start, sound, tmp_path, table, first
):
    truth = {}
    _, stopped = await files_of(sound, truth)
    statement = f"DELETE FROM {table} WHERE first = {first}"
    run_sql(copy_to(tmp_path / "a", stopped), statement)
    kept = start(snapshot=sound.commands)
    peers = Peers(kept, away=refuse)
    with suppress(HistoryError, TrimmedHistoryError):
        await kept.page()
    await peers.rest()

    for read in (partial(check_past, kept, 0), kept.page):
        with pytest.raises(TrimmedHistoryError, match="copied"):
            await read()
    assert await check_past(kept, 12)

    for _ in range(4):
        await peers.rest(10.0)
    with pytest.raises(RequestError, match="before the history's beginning"):
        await check_past(kept, 0)
    assert not await check_page(kept, truth, None)


async def test_a_header_that_forbids_writing_is_damage(start):
    before = start()
    await before.write()
    await before.stop()
    overwrite(before.path, 18, b"\x06")

    kept = start(snapshot=before.commands)
    await kept.write()

    assert (kept.gauge("failing"), kept.count("damages")) == (False, 1)


@pytest.mark.slow
async def test_a_file_header_damaged_while_the_server_runs_is_repaired_from_peers(
    start, sound, tmp_path
):
    truth = {}
    _, stopped = await files_of(sound, truth)
    path = copy_to(tmp_path / "a", stopped)
    run_sql(path, "DELETE FROM chunks WHERE first = 4")
    kept = start(snapshot=sound.commands)
    await kept.rest()
    file = kept.history.file
    await file._run(file._execute, "PRAGMA shrink_memory")
    overwrite(path, 18, b"\x06")

    await check_true_and_mended(kept, sound, truth)


@pytest.mark.slow
async def test_a_damaged_history_index_is_rebuilt_without_peers(start, sound, tmp_path):
    truth = {}
    _, stopped = await files_of(sound, truth)
    run_sql(copy_to(tmp_path / "a", stopped), HARMS[0])
    kept = start(snapshot=sound.commands)

    with pytest.raises(HistoryError, match="index"):
        await check_page(kept, truth, KEYS[0])

    assert await is_whole(kept, truth)
    await kept.rest()
    assert await is_whole(kept, truth)
    assert not kept.history.file.unindexed
    assert (kept.events(), kept.count("damages")) == (["history index discarded"], 1)


async def test_trimming_is_not_taken_for_damage(start):
    before = start()
    await before.write()
    await before.stop()
    kept = start(snapshot=before.commands)  # with a new generation of postings
    await kept.write()

    await kept.history._with_file(partial(kept.history._drop_oldest, 1))

    assert (await kept.history.file.find([*key_hashes([key(0)])])).firsts
    assert kept.count("damages") == 0


@pytest.mark.slow
async def test_the_index_of_an_earlier_release_is_not_trusted(start, sound, tmp_path):
    truth = {}
    _, stopped = await files_of(sound, truth)
    path = copy_to(tmp_path / "a", stopped)
    run_sql(path, "DROP TABLE seal")
    run_sql(path, HARMS[0])

    kept = start(snapshot=sound.commands)

    assert await is_whole(kept, truth)
    await kept.rest()
    await kept.stop()
    assert kept.logs == []


@pytest.mark.slow
async def test_a_damaged_chunk_is_not_handed_to_a_peer(start, sound, tmp_path):
    _, stopped = await files_of(sound, {})
    swap = "SET frames = (SELECT frames FROM chunks WHERE first = 10) WHERE first = 7"
    run_sql(copy_to(tmp_path / "a", stopped), f"UPDATE chunks {swap}")
    kept = start(snapshot=sound.commands)
    await kept.rest()

    given = await copying.answer(
        kept.history, kept.replica.applied_index, MSGPACK.encode((1, 24))
    )

    firsts = {one.span.first for one in msgpack_decoder(list[Packed]).decode(given)}
    assert firsts == {1, 4, 10, 13, 16, 19, 22}
    assert kept.history.gaps() == [(7, 9)]
