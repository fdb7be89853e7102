"""Tests that no byte of an erased job stays in any server's history, however the
server learns of it.
"""

import asyncio
import random
from contextlib import suppress

import msgspec
import pytest
from msgspec.structs import replace

from nodestate.history import file, recorder
from nodestate.history.kinds import KINDS
from nodestate.history.reading import reading
from nodestate.model.command import EraseJob
from nodestate.model.outcome import Accepted
from tests.build import job, job_body, new_state
from tests.frames import unpacked_frames
from tests.fsm.entries import START_NS
from tests.fsm.saving import restoring
from tests.fsm.work import WEB, register_job, stop_job
from tests.history.test_copying import Peers
from tests.history.test_file import run_sql
from tests.history.test_servers import ON, told_alike, write
from tests.real_server import running_server
from tests.replication.clusters import leader_of, servers, with_cluster
from tests.waiting import until

PASSWORD = "hunter2-hunter2"
ERASE = EraseJob(at_ns=START_NS, key=WEB)
WINDOW = 48


def unpacked(content):
    """Return bytes, and what each compressed frame that begins in them unpacks to."""
    return content + b"".join(unpacked_frames(content, 1 << 16))


def on_disk(directory):
    return b"".join(one.read_bytes() for one in directory.glob("history.*"))


def has_password(content):
    return PASSWORD.encode() in unpacked(content)


def leaks(count=3):
    """Return the commands of a job with a password, up to its purge. Some span pages."""
    noise = (random.Random(one).randbytes(one % 2 * 6000).hex() for one in range(count))
    versions = (job(meta={"a": PASSWORD, "b": f"{n}{x}"}) for n, x in enumerate(noise))
    return [*map(register_job, versions), stop_job(is_purge=True)]


async def leak(kept):
    for command in leaks():
        kept.apply(command)
        await kept.write(count=2)


async def erased(kept):
    for _ in range(20):
        await kept.rest()
    return kept.gauge("erased_index") > 0


async def pieces_of_leaks(kept):
    """Return parts of the frames with the password: a page may have one without its start."""
    stored = await kept.history.file.read(kept.history.spans)
    frames = [one for each in stored for one in msgspec.msgpack.decode(each.frames)]
    leaking = [one for one in frames if has_password(one) and len(one) > 4096]
    return [one[at : at + WINDOW] for one in leaking for at in range(2000, 4000, 500)]


async def check_erased(kept, nodes_from=0):
    assert await erased(kept), kept.logs
    assert not has_password(on_disk(kept.path.parent))
    page = await kept.page()
    kinds = {one.kind for entry in page.entries for one in entry.changes}
    assert kinds == {"node", "erasure"}
    assert (page.gaps, page.begins.index) == ((), nodes_from)
    async with reading(kept.history, kept.replica) as timeline:
        for index in range(nodes_from, kept.index):
            assert await timeline.records_at("nodes", index) == kept.nodes_at[index]


async def test_an_erased_job_leaves_no_bytes_in_the_history_file_or_its_wal(kept):
    await leak(kept)
    pieces = await pieces_of_leaks(kept)
    await kept.history._with_file(lambda: kept.history._drop_oldest(2))
    assert has_password(on_disk(kept.path.parent))
    assert any(one in on_disk(kept.path.parent) for one in pieces)
    kept.apply(*leaks())  # these are in memory

    kept.apply(ERASE)
    await kept.write()

    await check_erased(kept, nodes_from=6)
    assert not any(one in on_disk(kept.path.parent) for one in pieces)
    assert {one.stat().st_mode & 0o777 for one in kept.path.parent.iterdir()} == {0o600}
    assert kept.events() == ["history erased"]


async def test_history_reads_hide_an_erased_job_before_the_file_is_rewritten(kept):
    await leak(kept)

    async with kept.history._file_lock:
        kept.apply(ERASE)
        page = await kept.page()
        assert has_password(on_disk(kept.path.parent))

    kinds = {one.kind for entry in page.entries for one in entry.changes}
    assert kinds == {"node", "erasure"}


async def test_a_batch_that_was_packed_before_the_erasure_is_erased(kept, monkeypatch):
    monkeypatch.setattr(recorder, "CHUNK_CHANGES", 1)
    await kept.write()
    kept.apply(*leaks())
    await kept.rest()
    assert all([one.chunk for one in kept.history._queue] or [None])

    kept.apply(ERASE)
    await kept.write()

    await check_erased(kept)


@pytest.mark.sweep
@pytest.mark.parametrize("step_count", [0, 1, 3])
async def test_an_erasure_that_a_crash_cut_short_is_finished(
    start, monkeypatch, step_count
):
    monkeypatch.setattr(recorder, "REVISITED_CHUNKS_MAX", 1)
    before = start()
    await leak(before)
    await before.stop()
    before.apply(ERASE)
    before.history._is_open = False
    for _ in range(step_count):
        await before.history._with_file(before.history._revisit)
    await before.stop()

    kept = start(snapshot=before.commands[:-1])
    kept.apply(ERASE)

    await check_erased(kept)


@pytest.mark.slow
@pytest.mark.parametrize("is_file_lost", [False, True])
async def test_a_replay_of_the_log_does_not_bring_the_job_back(start, is_file_lost):
    before = start()
    await leak(before)
    before.apply(ERASE)
    assert await erased(before)
    await before.stop()
    if is_file_lost:
        before.path.unlink()

    kept = start()
    for command in before.commands:
        kept.apply(command)
        await kept.history.save(kept.index)

    await check_erased(kept)


@pytest.mark.slow
async def test_an_erased_job_copied_back_from_a_lagging_peer_is_erased_again_on_replay(
    start,
):
    lagging, before = start("lagging"), start()
    await leak(lagging)
    await leak(before)
    before.apply(ERASE)
    assert await erased(before)
    await before.stop()
    run_sql(before.path, "DELETE FROM chunks WHERE first = 4")
    kept = start(snapshot=before.commands[:-1])
    with suppress(Exception):
        await kept.page()
    await Peers(kept, lagging=lagging).rest()
    assert has_password(on_disk(kept.path.parent))

    kept.apply(ERASE)

    await check_erased(kept)


async def test_a_lagging_peers_chunks_are_erased_before_they_are_stored(start):
    lagging = start("lagging")
    await leak(lagging)
    kept = start(snapshot=lagging.commands)
    kept.apply(ERASE)
    assert await erased(kept)

    await Peers(kept, lagging=lagging).rest()

    await check_erased(kept)
    assert kept.events().count("history erased") <= 1


async def test_erasure_covers_a_chunk_whose_span_row_is_missing(start):
    before = start()
    await leak(before)
    await before.stop()
    run_sql(before.path, "DELETE FROM spans WHERE first = 4")

    kept = start(snapshot=[*before.commands, ERASE])

    assert await erased(kept)
    assert not has_password(on_disk(kept.path.parent))


@pytest.mark.slow
async def test_erasure_on_a_nearly_full_disk_drops_the_oldest_history_to_make_room(
    kept, monkeypatch
):
    await leak(kept)
    await kept.write(10, byte_count=10_000)
    usage = file.shutil.disk_usage(kept.path)._replace(free=kept.gauge("bytes"))
    monkeypatch.setattr(file.shutil, "disk_usage", lambda _: usage)

    kept.apply(ERASE)

    assert await erased(kept)
    assert not has_password(on_disk(kept.path.parent))
    await kept.check_from((await kept.page()).begins.index + 1)
    assert len(kept.history.spans) > 2


async def test_a_failed_erasure_leaves_no_temporary_copy_on_disk(kept):
    await leak(kept)
    kept.history.file._empty_log = lambda: 1 / 0

    kept.apply(ERASE)

    assert not await erased(kept)
    assert kept.gauge("failing")
    assert not kept.path.with_name(file.COPY_NAME).exists()


async def test_a_second_erasure_also_covers_chunks_that_the_first_has_already_scanned(
    kept, monkeypatch
):
    monkeypatch.setattr(recorder, "REVISITED_CHUNKS_MAX", 1)
    await kept.write(3)
    await leak(kept)
    await kept.stop()
    kept.history._is_open = False
    kept.apply(replace(ERASE, key=("default", "other")))
    for _ in range(5):
        await kept.history._with_file(kept.history._revisit)

    kept.apply(ERASE)
    kept.spawn(kept.history.write_behind())

    await check_erased(kept)


async def test_damage_found_during_an_erasure_is_repaired_before_it_completes(kept):
    await kept.write()
    await leak(kept)
    stored = kept.history.file
    await stored._run(stored._execute, "DELETE FROM spans WHERE first = 1")

    kept.apply(ERASE)

    await check_erased(kept, nodes_from=5)


async def test_erasure_also_removes_the_reason_of_the_jobs_entries(kept):
    kept.apply(replace(register_job(job()), note=PASSWORD), stop_job(is_purge=True))
    await kept.write()
    assert has_password(on_disk(kept.path.parent))

    kept.apply(ERASE)

    await check_erased(kept)


async def test_a_restore_does_not_lift_an_erasure(start):
    lagging = start("lagging")
    await leak(lagging)
    kept = start(snapshot=[*lagging.commands, ERASE, *restoring(new_state())])

    await Peers(kept, lagging=lagging).rest()

    assert kept.history.spans
    assert not has_password(on_disk(kept.path.parent))


def test_every_recorded_table_with_a_jobs_records_is_erased():
    def is_of_job(kind):
        record = kind.table.types[1] if kind.table else None
        return hasattr(record, "job_id") or hasattr(record, "task_groups")

    of_jobs = {name for name, kind in KINDS.items() if is_of_job(kind)}
    assert of_jobs - {"erasures"} == {n for n in KINDS if KINDS[n].job_id_of}


@pytest.mark.slow
@pytest.mark.parametrize("absence", ["brief", "snapshot", "wiped"])
@with_cluster(**ON)
async def test_a_server_that_was_down_during_an_erasure_erases_the_job_on_return(
    cluster, follower, absence
):
    async def propose(*commands):
        for command in commands:
            leader = await leader_of(cluster)
            outcome = await leader.proposer.propose(command, deadline_s=3.0)
            assert isinstance(outcome, Accepted), outcome

    def content(server):
        return server.services.history.file._connection.serialize()

    await propose(*leaks())
    await write(cluster, range(25))
    await asyncio.sleep(1.0)
    assert has_password(content(follower))
    cluster.kill(follower.server_id, has_power_loss=False)
    if absence == "wiped":
        cluster.wipe(follower.server_id)
    await propose(replace(ERASE, note="leaked"))
    await write(cluster, range(25, 25 if absence == "brief" else 60))

    await cluster.start(follower.server_id)

    told = await told_alike(cluster)
    assert (told.count("job.erase"), told.count("job.register")) == (1, 0)
    for server in servers(cluster):
        assert server.services.history.file.erased_index
        assert not has_password(content(server))


@pytest.mark.slow
def test_a_server_with_history_off_reports_an_erasure_as_unfinished(tmp_path):
    def unfinished(server):
        return server.get("/v1/history/erasures").json["Unfinished"]

    with running_server(tmp_path) as server:
        server.put("/v1/jobs", {"Job": job_body(Meta={"a": PASSWORD})})
        server.ask("DELETE", "/v1/job/web?purge=true")
        server.get("/v1/operator/snapshot")
    assert has_password(on_disk(tmp_path / "data"))

    with running_server(tmp_path, history_enabled=False) as server:
        assert server.put("/v1/history/erasures", {"JobID": "web"}).status == 200
        assert "delete the file" in unfinished(server)["server1"]

    with running_server(tmp_path) as server:
        until(lambda: not unfinished(server))
        assert not has_password(on_disk(tmp_path / "data"))
