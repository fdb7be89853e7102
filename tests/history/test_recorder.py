"""Tests what the history keeps across restarts, that it stays in its bounds, and that
it has no secrets.
"""

import asyncio
import stat
import weakref
from hashlib import sha256
from itertools import pairwise

import pytest
from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.fsm import machine
from nodestate.fsm.state import State
from nodestate.history import chunks, recorder
from nodestate.history.kinds import KINDS
from nodestate.history.patches import WHOLE_EVERY, Undoing
from nodestate.history.reading import Wanted, When, reading
from nodestate.model.command import Rekeyed, RekeyVariables, RotateRootKey, StepClock
from nodestate.model.secrets import holds_secrets
from nodestate.watches.event_buffer import Attribution
from tests.build import key, new_state
from tests.fakes import settle
from tests.fsm.entries import START_NS, drain, eligibility, register, registration
from tests.fsm.pooling import put_variable
from tests.fsm.saving import restoring
from tests.fsm.states import full_state
from tests.history.keeping import SHOWN_TABLES, Kept

MIB = 1 << 20
DAY_S = 86_400


@pytest.mark.sweep
@pytest.mark.parametrize("covered", [0, 7, 10])
async def test_a_replay_after_a_crash_neither_duplicates_nor_loses_history(
    start, covered
):
    before = start()
    await before.write(2)
    before.change(3)
    await before.stop()

    kept = start(snapshot=before.commands[:covered])
    for command in before.commands[covered:]:
        kept.apply(command)
        await kept.rest()
        await kept.check_from(1)
    await kept.write()

    await kept.check_from(1)
    assert kept.logs == []


async def test_history_on_existing_data_begins_at_the_current_index(start):
    kept = start(snapshot=[register(), eligibility("ineligible")])
    began_ns = kept.clock.now_ns()
    await kept.rest(1.0)
    await kept.write()

    await kept.check_from(3)
    begins = (await kept.page()).begins
    assert (begins.index, begins.time.ns) == (2, began_ns)
    assert kept.events() == ["history begins anew"]


async def test_what_happened_while_the_history_was_off_is_a_gap(start):
    before = start()
    await before.write()
    await before.stop()
    before.change(4)

    kept = start(snapshot=before.commands)
    await kept.write()

    page = await kept.page()
    assert [(gap.first_index, gap.last_index) for gap in page.gaps] == [(6, 9)]
    assert (page.begins.index, page.travel_begins.index) == (0, 9)
    assert await kept.indexes() == [*range(1, 6), *range(10, 15)]


@pytest.mark.parametrize("covered", [2, 4])
async def test_the_formation_entry_before_a_snapshot_does_not_start_the_history(
    start, covered
):
    """A server that joins an imported cluster has that entry, and then a snapshot."""
    before = start()
    await before.history.save(1)
    await before.stop()
    before.change(covered)

    kept = start(snapshot=before.commands)
    await kept.write()

    page = await kept.page()
    assert (page.gaps, page.begins.index) == ((), covered)
    await kept.check_from(covered + 1)


async def test_a_node_change_before_a_restore_reads_the_same_from_memory_and_disk(kept):
    kept.apply(register(), drain(), *restoring(new_state()))

    in_memory = (await kept.page()).entries
    await kept.history.save(kept.index)

    assert in_memory == (await kept.page()).entries


async def test_a_restore_is_recorded_and_earlier_indexes_can_no_longer_be_read(kept):
    await kept.write()
    kept.apply(*restoring(new_state()))
    restored = kept.index
    await kept.write()

    page = await kept.page()
    assert await kept.indexes() == [*range(1, 6), *range(restored, restored + 6)]
    assert (page.travel_begins.index, page.gaps) == (restored, ())
    async with reading(kept.history, kept.replica) as timeline:
        assert await timeline.records_at("nodes", restored) == {}
        with pytest.raises(RequestError, match=f"index {restored}"):
            await timeline.index_at(When(restored - 1))


@pytest.mark.parametrize("is_cut", [False, True])
async def test_a_restore_hides_the_diff_of_only_a_records_last_change(kept, is_cut):
    """Servers cut their chunks at different entries, and have to tell the same."""
    kept.apply(put_variable("db"))
    for key_id in "ab":
        (known,) = kept.replica.state().variables.values()
        new = Rekeyed(known.key, key_id.encode(), sha256(known.ciphertext).digest())
        kept.apply(
            RotateRootKey(at_ns=START_NS, key_id=key_id, is_full=True),
            RekeyVariables(at_ns=START_NS, key_id=key_id, variables=(new,)),
        )
    if is_cut:
        await kept.history.save(kept.index)
    kept.apply(*restoring(new_state()))
    await kept.history.save(kept.index)

    entries = (await kept.page()).entries

    assert [
        one.changes[0].fields for one in entries if one.operation == "variable.rekey"
    ] == [None, ()]


# Memory


async def test_a_full_write_queue_drops_the_oldest_entries_and_logs_one_gap(
    kept, monkeypatch
):
    monkeypatch.setattr(recorder, "CHUNK_CHANGES", 10)
    monkeypatch.setattr(recorder, "QUEUED_CHANGES_MAX", 30)
    await kept.write()

    kept.change(100)
    await kept.history.save(kept.index)

    (gap,) = (await kept.page()).gaps
    assert gap.first_index == 6
    assert 50 < kept.count("lost_entries") == gap.last_index - 5 < 100
    assert await kept.indexes() == [*range(1, 6), *range(gap.last_index + 1, 106)]
    assert kept.events() == ["history has a gap"]


async def test_a_single_entry_larger_than_the_queue_limit_is_kept(kept, monkeypatch):
    monkeypatch.setattr(recorder, "CHUNK_CHANGES", 10)
    monkeypatch.setattr(recorder, "QUEUED_CHANGES_MAX", 30)

    kept.apply(register(*(registration(key(one)) for one in range(10, 60))))
    kept.change(10)
    await kept.history.save(kept.index)

    await kept.check_from(1)


async def test_a_large_entry_is_written_without_waiting_for_a_full_batch(kept):
    await kept.rest()

    kept.history.record(1, register(), Attribution(1, "", "", ""), byte_count=8 * MIB)
    await kept.rest()

    assert kept.history.unwritten(1) == []


async def test_a_history_reader_caches_a_bounded_number_of_chunks(kept, monkeypatch):
    monkeypatch.setattr("nodestate.history.reading.CACHED_CHUNKS_MAX", 2)
    await kept.write(4)

    async with reading(kept.history, kept.replica) as timeline:
        page, _ = await timeline.page(Wanted(tables=SHOWN_TABLES, count=100))

    assert (len(page.entries), len(timeline._cached)) == (20, 2)


async def test_reading_a_nodes_history_frees_each_chunk_after_use(kept, monkeypatch):
    await kept.write(8, count=3)
    alive, counts = weakref.WeakSet(), []

    def unpack(packed):
        counts.append(len(alive))
        alive.add(stored := chunks.Stored(packed))
        return stored

    monkeypatch.setattr("nodestate.history.reading.Stored", unpack)
    async with reading(kept.history, kept.replica) as timeline:
        page, _ = await timeline.page(Wanted(tables=["nodes"], key=key(1), count=20))

    assert len(page.entries) == len(counts) == 8
    assert max(counts) <= 1


@pytest.mark.parametrize("count", [1, 3, 100])
async def test_a_nodes_history_pages_match_its_changes_in_the_full_history(kept, count):
    """Its changes are first, last, next to each other and twice in an entry of a chunk."""
    own = [registration(key(1), meta={"n": str(number)}) for number in range(9)]
    other = [registration(key(2), meta={"n": str(number)}) for number in range(9)]
    for one in (0, 4):
        kept.apply(register(own[one]), register(own[one + 1]), register(other[one]))
        kept.apply(register(own[one + 2], other[one + 1], own[one + 3]))
        await kept.history.save(kept.index)
    kept.apply(register(own[8]))
    told, next_index = [], None

    async with reading(kept.history, kept.replica) as timeline:
        while next_index != 0:
            wanted = Wanted(
                tables=["nodes"], key=key(1), count=count, last_index=next_index
            )
            page, next_index = await timeline.page(wanted)
            told += [(one.index, *one.changes) for one in page.entries]
        whole, _ = await timeline.page(Wanted(tables=SHOWN_TABLES, count=100))

    assert [index for index, _ in told] == [9, 8, 6, 5, 4, 2, 1]
    assert told == [
        (entry.index, one)
        for entry in whole.entries
        for one in entry.changes
        if one.id == own[0].node.id
    ]


@pytest.fixture
def packed(monkeypatch):
    """The first index of each batch that was packed; four of `change` close a batch."""
    monkeypatch.setattr(recorder, "CHUNK_CHANGES", 8)
    firsts, pack = [], chunks.Batch.pack

    def counted(batch, counts):
        firsts.append(batch.first)
        return pack(batch, counts)

    monkeypatch.setattr(chunks.Batch, "pack", counted)
    return firsts


async def test_a_batch_is_packed_when_it_closes_and_not_again(kept, packed):
    await kept.rest()
    for firsts in ([1], [1, 5], [1, 5, 9]):
        kept.change(4)
        await kept.rest()
        assert (packed, kept.history.spans) == (firsts, [])

    await kept.write(count=1)

    assert packed == [1, 5, 9, 13]
    await kept.check_from(1)


async def test_only_the_newest_batch_yields_to_the_event_loop_before_packing(
    kept, packed, monkeypatch
):
    packed_counts = []

    async def give_way(_):
        packed_counts.append(len(packed))

    monkeypatch.setattr(recorder, "give_way", give_way)
    await kept.rest()

    kept.change(12)
    await kept.rest()

    assert (packed, packed_counts) == ([1, 5, 9], [2])


async def test_a_steady_stream_of_batches_does_not_postpone_the_write(kept, packed):
    await kept.rest()
    for _ in range(3):
        kept.change(4)
        await kept.rest(recorder.UPKEEP_S / 3 + 0.1)

    assert [one.first for one in kept.history.spans] == packed == [1, 5, 9]


@pytest.mark.slow
async def test_servers_stagger_their_history_writes_across_indexes(tmp_path):
    """Each entry closes a batch."""
    byte_count = recorder.CHUNK_CHANGES * recorder.BYTES_PER_CHANGE
    fewest, written = recorder.WRITTEN_CHANGES_MIN // recorder.CHUNK_CHANGES, []
    for name in ("server1", "server2", "server3"):
        kept, ends = Kept(tmp_path / name, name=name), {0}
        kept.start()
        await kept.rest()
        for index in range(1, 100):
            who = Attribution(kept.clock.now_ns(), "", "", "")
            kept.history.record(index, register(), who, byte_count)
            await kept.rest()
            ends.add(kept.history.unwritten_index() - 1)
        await kept.stop()
        assert all(fewest <= b - a <= 2 * fewest for a, b in pairwise(sorted(ends)))
        written += ends - {0}

    assert len({*written}) > 0.7 * len(written) > 12


@pytest.mark.parametrize("is_open", [False, True])
async def test_a_replay_does_not_repack_entries_already_in_the_file(
    start, packed, is_open
):
    before = start()
    await before.write(2, count=4)
    await before.stop()
    packed.clear()
    kept = start()
    if is_open:
        await kept.rest()

    kept.apply(*before.commands)
    kept.change(4)
    await kept.rest()

    assert packed == [9]


async def test_a_full_copy_of_a_node_is_stored_periodically_across_chunks(
    kept, monkeypatch
):
    monkeypatch.setattr(recorder, "CHUNK_CHANGES", 1)
    kept.apply(register(registration(key(1))))
    for word in ("ineligible", "eligible") * WHOLE_EVERY:
        kept.apply(eligibility(word, key(1)))
    await kept.history.save(kept.index)

    stored = map(chunks.Stored, await kept.history.file.read(kept.history.spans[1:]))

    assert sum(one.part("nodes").before(0).before is not None for one in stored) == 2


async def test_no_batch_is_packed_ahead_while_the_history_file_is_failing(
    start, packed
):
    kept = start()
    kept.history.file.check = lambda: 1 / 0
    await kept.rest()

    kept.change(4)
    await kept.rest()

    assert (packed, kept.gauge("failing")) == ([], True)


async def test_an_exception_in_packing_ahead_does_not_stop_the_recorder(
    kept, packed, monkeypatch
):
    await kept.rest()
    with monkeypatch.context() as patch:
        patch.setattr(chunks.Batch, "pack", lambda *_: 1 / 0)
        kept.change(4)
        await kept.rest()

    kept.change(4)
    await kept.rest()

    assert packed == [1, 5]


@pytest.mark.slow
async def test_packing_a_large_entry_gives_way_to_other_tasks(kept):
    nodes = register(*(registration(key(one)) for one in range(1000)))
    kept.apply(nodes)
    await kept.history.save(kept.index)
    changed = [
        replace(one, node=replace(one.node, name="x")) for one in nodes.registrations
    ]
    kept.apply(replace(nodes, registrations=tuple(changed)))

    (batch,) = kept.history.unwritten(kept.index)

    assert len([*batch.pack({})]) >= 1000 / KINDS["nodes"].frame_records


async def test_a_quiet_server_writes_within_the_hour(kept):
    for count in (0, 1):
        kept.change(1)
        kept.clock.pause(recorder.OPEN_S_MAX * 0.9)
        await kept.rest()
        assert len(kept.history.spans) == count

        kept.clock.pause(recorder.OPEN_S_MAX)
        await kept.rest()

        assert len(kept.history.spans) == count + 1


async def test_a_snapshot_does_not_wait_for_a_disk_that_hangs(kept):
    await kept.rest()
    kept.history.file.add = lambda _: asyncio.Event().wait()
    saving = asyncio.create_task(kept.write())
    await settle()
    assert not saving.done()

    await kept.clock.step(recorder.SAVE_S_MAX)

    assert saving.done()
    await kept.check_from(1)


# Bounds


@pytest.mark.slow
@pytest.mark.parametrize("byte_count", [5_000, 50_000])
async def test_the_files_stay_within_their_size(start, byte_count):
    kept = start(history_bytes_max=4 * MIB)
    add, sizes = kept.history.file.add, []

    async def measured(some):
        await add(some)
        sizes.append(kept.disk_bytes())

    kept.history.file.add = measured
    count = 150_000 // byte_count
    await kept.write(30, count=count, byte_count=byte_count)

    assert 2 * MIB < sizes[-1] <= max(sizes) <= 4 * MIB
    begins = (await kept.page()).begins.index
    assert 0 < begins <= kept.index - 6 * count
    await kept.check_from(begins + 1)
    assert (kept.logs, kept.history.gaps()) == ([], [])


@pytest.mark.slow
async def test_a_lower_bound_shrinks_the_file(start):
    before = start()
    await before.write(30, byte_count=30_000)
    await before.stop()
    assert before.disk_bytes() > 6 * MIB

    kept = start(snapshot=before.commands, history_bytes_max=4 * MIB)
    await kept.rest()

    assert 2 * MIB < kept.disk_bytes() <= 4 * MIB
    await kept.check_from((await kept.page()).begins.index + 1)


@pytest.mark.slow
async def test_an_oversized_entry_does_not_evict_the_existing_history(start):
    kept = start(history_bytes_max=4 * MIB)
    await kept.write()

    await kept.write(count=4, byte_count=MIB)

    assert await kept.indexes() == [1, 2, 3, 4, 5]
    assert "history_bytes_max" in kept.logs[0]["reason"]


@pytest.mark.slow
async def test_the_history_stops_growing_on_a_disk_that_is_nearly_full(start):
    before = start()
    await before.write(14, byte_count=30_000)
    await before.stop()
    kept = start(snapshot=before.commands, history_free_bytes_min=1 << 50)

    await kept.write(14, byte_count=30_000)

    assert kept.gauge("bytes") == pytest.approx(before.gauge("bytes"), rel=0.1)
    assert kept.gauge("disk_short")
    assert kept.events() == ["history stops growing"]
    await kept.check_from((await kept.page()).begins.index + 1)


async def test_old_history_expires_even_without_new_writes(start):
    kept = start(history_age_s_max=2 * DAY_S)
    for _ in range(2):
        await kept.write(2)
        kept.clock.pause(1.5 * DAY_S)
        await kept.rest()
    await kept.check_from(11)

    kept.clock.pause(DAY_S)
    await kept.rest()

    assert await kept.indexes() == []
    assert kept.history.gaps() == []


async def test_by_default_a_whole_quarter_is_kept(start):
    kept = start()
    await kept.write(2)
    written = await kept.indexes()

    kept.clock.pause(99 * DAY_S)
    await kept.rest()

    assert await kept.indexes() == written


async def test_nothing_expires_until_a_leader_has_seen_the_time(start):
    kept = start()
    await kept.write(2)
    kept.history.watched_now_ns = lambda: None

    kept.clock.set_ahead(1000 * DAY_S)
    await kept.rest()

    await kept.check_from(1)


async def test_a_step_of_the_time_adds_nothing_to_the_historys_age(start):
    kept = start(history_age_s_max=DAY_S)
    await kept.write(2)
    before = {"before_index": kept.index, "before_ns": kept.clock.now_ns()}
    kept.clock.suspend(1000 * DAY_S)
    kept.apply(StepClock(at_ns=kept.clock.now_ns(), **before))

    kept.clock.pause(0.9 * DAY_S)
    await kept.rest()
    assert (await kept.page()).begins.index == 0

    kept.clock.pause(0.2 * DAY_S)
    await kept.rest()
    assert (await kept.page()).begins.index >= before["before_index"]


async def test_a_backup_from_a_clock_that_was_ahead_adds_nothing_to_the_historys_age(
    start,
):
    kept = start(history_age_s_max=DAY_S)
    await kept.write(2)
    now_ns = kept.clock.now_ns()
    saved = new_state()
    machine.apply(saved, 1, register(at_ns=now_ns + 9 * DAY_S * 10**9))

    for command in restoring(saved):
        kept.apply(replace(command, at_ns=now_ns))
    await kept.rest()

    assert kept.history.state.clock_steps
    assert (await kept.page()).begins.index == 0


async def test_the_history_shows_the_length_of_each_step(start):
    kept = start()
    await kept.write(1)
    for by_s in 3600, -60:
        before = {"before_index": kept.index, "before_ns": kept.clock.now_ns()}
        kept.clock.set_ahead(by_s)
        kept.apply(StepClock(at_ns=kept.clock.now_ns(), **before))

    changes = [entry.changes[0] for entry in (await kept.page()).entries[:2]]

    shown = [[(x.name, x.before, x.after) for x in one.fields] for one in changes]
    assert shown == [[("Step", None, "-1m0s")], [("Step", None, "+1h0m0s")]]


# Secrets


async def test_only_the_owner_may_read_the_files(kept):
    await kept.write()

    modes = {
        one.name: stat.S_IMODE(one.stat().st_mode) for one in kept.path.parent.iterdir()
    }

    assert modes == {"history.sqlite": 0o600, "history.sqlite-wal": 0o600}


def test_tables_of_bare_secrets_are_not_recorded():
    with_secrets = {
        table.name for table in State.tables if "Secret" in repr(table.types[1])
    }
    assert {"node_secrets", "acl_secrets"} <= with_secrets
    assert not {*with_secrets, "job_sources", "root_keys"} & KINDS.keys()
    for table in State.job_sources, State.node_secrets, State.acl_secrets:
        assert holds_secrets(table.types[1])


def test_every_table_round_trips_through_a_chunk_except_for_its_secrets():
    state, changes = full_state(), []
    state.on_change.append(changes.append)
    for table in State.tables:
        for record_key in [*getattr(state, table.name)] if table.name in KINDS else ():
            record = getattr(state, table.name)[record_key]
            state.put_at(table, record_key, record)
    entry = chunks.Entry(1, 1, "all", "test")
    packing = chunks.Batch(1, 1, [entry], [len(changes)], changes, {}).pack({})
    with pytest.raises(StopIteration) as end:  # noqa: PT012  a generator's result
        while True:
            next(packing)

    stored = chunks.Stored(end.value.value.packed)

    assert stored.span.tables.split() == [n for n in KINDS if KINDS[n].table]
    assert stored.part("allocations").columns().job_ids
    assert not stored.part("evaluations").columns().job_ids, "its names are those"
    for table in stored.span.tables.split():
        part = stored.part(table)
        found = {one: part.before(at) for at, one in enumerate(part.keys)}
        expected = getattr(state, table)
        if table == "nodes":
            found = {
                k: one.before or Undoing(one).undo(expected[k])
                for k, one in found.items()
            }
        if table == "variables":
            assert all(one.ciphertext for one in expected.values())
            expected = {k: replace(v, ciphertext=b"") for k, v in expected.items()}
        if table == "join_tokens":
            expected = {k: replace(v, secret_sha256=b"") for k, v in expected.items()}
        assert found == expected
