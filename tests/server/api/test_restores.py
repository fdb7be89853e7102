"""Tests that a snapshot sent over HTTP is restored completely or not at all."""

import asyncio
import errno

import pytest
from msgspec.structs import replace

from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm.snapshot import encode_pieces
from nodestate.model.command import (
    AbandonRestore,
    AddRestorePiece,
    BeginRestore,
    FinishRestore,
    Restoring,
)
from nodestate.server.api import request
from nodestate.server.api.endpoints import snapshots
from tests.fsm.entries import Log, register, registration
from tests.fsm.pooling import dispatch
from tests.fsm.test_children import PRINT, Family
from tests.server.api.conftest import (
    NODE_PATH,
    OTHER_ID,
    read_answer,
    request_bytes,
    reset_at_close,
)
from tests.server.api.guarding import told
from tests.server.api.restoring import (
    SNAPSHOT,
    digest_of,
    file_of,
    restore,
    snapshot_of,
)
from tests.waiting import soon


@pytest.fixture
async def saved(api):
    """A snapshot with one node; since then another one has come."""
    await api.register()
    content = snapshot_of(api.replica.state())
    await api.register(OTHER_ID)
    return content


def steps(api):
    """Return the entries of restores."""
    return [one for one in api.proposer.commands if isinstance(one, Restoring)]


async def node_count(api):
    return len((await api.get("/v1/nodes")).json)


@pytest.mark.parametrize("method", ["PUT", "POST"])
async def test_a_restore_replaces_the_state_with_the_snapshot(api, saved, method):
    before = await node_count(api)
    headers = {"Digest": digest_of(saved)}

    answer = await api.ask(method, SNAPSHOT, saved, headers)

    assert (answer.status, answer.body) == (200, b"")
    assert answer.index == api.replica.applied_index()
    assert (before, await node_count(api)) == (2, 1)
    kinds = [type(command) for command in steps(api)]
    pieces = len(kinds) - 2
    assert kinds == [BeginRestore, *[AddRestorePiece] * pieces, FinishRestore]
    assert api.disk.staged_bytes == 0


async def test_blocking_reads_from_before_a_restore_return_the_restored_state(
    api, saved
):
    closed = await api.put(f"{NODE_PATH}/eligibility", {"Eligibility": "ineligible"})
    wait = f"?index={closed.index}&wait=300s"
    reading = asyncio.gather(api.get(NODE_PATH + wait), api.get(f"/v1/nodes{wait}"))
    await api.until_waiting(2)

    await restore(api, saved)

    early, listed = await reading
    assert len(listed.json) == 1
    for answer in (early, await api.get(NODE_PATH + wait)):
        assert answer.index == api.replica.applied_index() > closed.index
        assert answer.json["SchedulingEligibility"] == "eligible"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("spoil", "headers", "part"),
    [
        (lambda content: b"", {}, "it ends too early, at byte 0"),
        (lambda content: content[:-1], {}, "it ends too early"),
        (lambda content: content + b"x", {}, "it goes on behind its end"),
        (lambda content: b"x" * 1000, {}, "does not begin as a snapshot does"),
        (lambda content: content, {"Digest": digest_of(b"x")}, snapshots.WRONG_DIGEST),
        (lambda content: content, {"Digest": "md5=x"}, snapshots.MALFORMED_DIGEST),
        (lambda content: content, {"Digest": "sha-256=!"}, snapshots.MALFORMED_DIGEST),
    ],
)
async def test_an_invalid_snapshot_is_refused_before_any_log_entry(
    api, saved, spoil, headers, part
):
    answer = await restore(api, spoil(saved), **headers)

    assert answer.status == 400
    assert part in answer.text
    assert answer.outcome == "none"
    assert steps(api) == []
    assert api.disk.staged_bytes == 0


async def test_a_body_over_the_limit_is_refused(api, saved, monkeypatch):
    monkeypatch.setattr(snapshots, "UPLOAD_BYTES_MAX", len(saved) - 1)

    answer = await restore(api, saved)

    assert answer.status == 413
    assert "UPLOAD_BYTES_MAX" in answer.text
    assert steps(api) == []


async def test_a_snapshot_with_valid_checksums_but_an_incomplete_state_changes_nothing(
    api,
):
    """Right in every checksum, and refused by the state machine: then it is forgotten."""
    await api.register()
    pieces = [piece for piece in encode_pieces(api.replica.state()) if piece]

    assert (await restore(api, file_of(pieces[:1]))).status == 400
    assert await node_count(api) == 1
    assert api.replica.state().restore is None


async def test_a_disk_error_fails_a_restore_with_500_and_changes_nothing(api, saved):
    api.disk.bytes_free = 10

    full = await restore(api, saved)
    api.disk.bytes_free = None
    api.disk.failing["read"] = errno.EIO
    unreadable = await restore(api, saved)

    assert (full.status, unreadable.status) == (500, 500)
    assert full.text.startswith("not restored: ")
    assert await node_count(api) == 2
    assert api.replica.state().restore is None


@pytest.mark.sweep
@pytest.mark.parametrize("step", [0, 1, 2])
@pytest.mark.parametrize(
    ("error", "text"),
    [
        (NoLeaderError("x"), "No cluster leader"),
        (OutcomeUnknownError("x"), snapshots.NOT_RESTORED),
    ],
)
async def test_a_restore_that_loses_an_entry_before_its_last_is_abandoned(
    api, saved, step, error, text
):
    fail_at(api, step, error)

    answer = await restore(api, saved)

    assert told(answer) == (503, text)
    assert answer.outcome == "none"
    assert await node_count(api) == 2
    assert isinstance(steps(api)[-1], AbandonRestore)
    assert api.replica.state().restore is None


async def test_a_restore_that_loses_its_last_entry_has_an_unknown_outcome(api, saved):
    pieces = sum(1 for piece in encode_pieces(api.replica.state()) if piece)
    fail_at(api, pieces + 1, OutcomeUnknownError("x"))

    answer = await restore(api, saved)

    assert told(answer) == (504, snapshots.FINISH_UNKNOWN)
    assert answer.outcome == "unknown"
    assert not isinstance(steps(api)[-1], AbandonRestore)


def fail_at(api, step, error):
    """Have the proposal of that number fail once."""
    propose = api.proposer.propose
    count = 0

    async def failing(command, **how):
        nonlocal count
        count += 1
        if count == step + 1:
            raise error
        return await propose(command, **how)

    api.proposer.propose = failing


async def begin_another(api):
    command = BeginRestore(
        restore_id="another", byte_count=1, sha256=b"s" * 32, at_ns=1
    )
    await api.proposer.propose(command, deadline_s=1.0)


async def test_a_second_restore_is_refused_unless_it_is_forced(api, saved):
    await begin_another(api)

    refused = await restore(api, saved)
    assert told(refused) == (409, "another restore is under way")
    assert api.replica.state().restore is not None
    forced = await restore(api, saved, "?force")

    assert forced.status == 200
    assert await node_count(api) == 1


async def test_a_server_accepts_one_restore_at_a_time(api, saved):
    api.proposer.gate.clear()
    first = asyncio.create_task(restore(api, saved))
    await api.until(lambda: api.disk.staged_bytes > 0)

    second = await restore(api, saved)
    api.proposer.gate.set()

    assert second.status == 429
    assert "RESTORES_MAX" in second.text
    assert (await first).status == 200
    assert (await restore(api, saved)).status == 200


async def test_a_replayed_restore_does_not_undo_later_writes(api, saved):
    first = await restore(api, saved, Idempotency_Key="k")
    await api.register(OTHER_ID)

    again = await restore(api, saved, Idempotency_Key="k")
    other = await restore(api, snapshot_of(api.replica.state()), Idempotency_Key="k")

    assert (again.status, again.index) == (200, first.index)
    assert again.headers["idempotency-replayed"] == "true"
    assert await node_count(api) == 2
    assert other.status == 422
    assert api.replica.state().restore is None


async def test_each_entry_of_a_long_restore_gets_a_full_deadline(api, saved):
    deadlines = []
    propose = api.proposer.propose

    async def slow(command, *, deadline_s, **how):
        deadlines.append(deadline_s)
        await api.clock.sleep(3.0)
        return await propose(command, deadline_s=deadline_s, **how)

    api.proposer.propose = slow
    restoring = asyncio.create_task(restore(api, saved))
    await api.until(lambda: len(deadlines) == 1)

    await api.pass_time(restoring, 60)

    assert (await restoring).status == 200
    assert set(deadlines) == {4.0}


async def send_chunk(writer, piece):
    writer.write(b"%x\r\n%b\r\n" % (len(piece), piece))
    await writer.drain()


HEAD = (
    f"PUT {SNAPSHOT} HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
).encode()


async def test_a_chunked_snapshot_upload_is_accepted(api, saved):
    async with api.connected() as (reader, writer):
        writer.write(HEAD)
        for start in range(0, len(saved), 100):
            await send_chunk(writer, saved[start : start + 100])
        writer.write(b"0\r\n\r\n")

        assert (await read_answer(reader)).status == 200


async def test_a_chunked_snapshot_over_the_upload_limit_is_413(api, saved, monkeypatch):
    monkeypatch.setattr(snapshots, "UPLOAD_BYTES_MAX", len(saved) - 1)
    async with api.connected() as (reader, writer):
        writer.write(HEAD)
        await send_chunk(writer, saved[:100])
        await soon(lambda: api.disk.staged_bytes)
        await send_chunk(writer, saved[100:])

        assert (await read_answer(reader)).status == 413
    assert api.disk.staged_bytes == 0


async def test_a_stalled_snapshot_upload_times_out_with_408(api, saved, monkeypatch):
    monkeypatch.setattr(request, "BODY_S_MAX", 0.05)
    async with api.connected() as (reader, writer):
        writer.write(HEAD)
        await send_chunk(writer, saved[:100])

        assert (await read_answer(reader)).status == 408
    assert api.disk.staged_bytes == 0
    assert (await restore(api, saved)).status == 200


async def test_a_snapshot_upload_with_a_content_encoding_is_415(api, saved):
    assert (await restore(api, saved, Content_Encoding="gzip")).status == 415


async def test_answers_about_a_restored_job_have_no_index_of_the_source_cluster(api):
    family = Family(index=5000).begin(PRINT)
    family.accept(replace(dispatch(PRINT), idempotency_token="once"))
    await restore(api, snapshot_of(family.state))

    answers = [
        await api.get("/v1/job/job/allocations"),
        await api.put("/v1/job/job/dispatch?idempotency_token=once", {}),
    ]

    assert all(0 < one.index <= api.replica.applied_index() for one in answers)


async def test_an_unchanged_write_of_a_restored_job_returns_an_index_of_this_cluster(
    api,
):
    await restore(api, snapshot_of(Family().begin(PRINT).state))
    sent = {"Job": (await api.get("/v1/job/job")).json}
    await api.put("/v1/jobs", sent)
    stored = api.replica.state().jobs[PRINT.key]
    family = Family(index=5000).begin(replace(stored, priority=1)).register(stored)
    family.register(replace(stored, priority=1)).register(stored)
    await restore(api, snapshot_of(family.state))

    answers = [
        await api.put("/v1/jobs", sent),
        await api.put("/v1/job/job/revert", {"JobID": "job", "JobVersion": 1}),
    ]

    assert all(one.json["JobModifyIndex"] > 5000 for one in answers)
    assert all(0 < one.index <= api.replica.applied_index() for one in answers)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "count", ["", "-1", "x", "1" * 30, str(2 << 20), "7", "900000"]
)
async def test_a_restore_with_a_wrong_keyring_bytes_parameter_is_400_and_restores_nothing(
    api, saved, count
):
    answer = await restore(api, saved, f"?keyring_bytes={count}")

    assert (answer.status, steps(api)) == (400, [])


async def test_shutdown_ends_a_restore_whose_client_has_left(api, saved):
    """It would go on with the disk closed, whose threads take no more work."""
    tasks = []

    async def never_answer(*_, **__):
        tasks.append(asyncio.current_task())
        await asyncio.Event().wait()

    api.proposer.propose = never_answer
    async with api.connected() as (_, writer):
        writer.write(request_bytes("PUT", SNAPSHOT, saved))
        await api.until(lambda: tasks)
        reset_at_close(writer.get_extra_info("socket"))
    await api.until(lambda: api.server.connection_count == 0)

    await api.server.shutdown(timeout=0.01)

    assert (tasks[0].done(), api.disk.staged_bytes) == (True, 0)


@pytest.mark.parametrize(("ahead", "is_lowered"), [(1, False), (2, True)])
async def test_a_restore_that_lowers_indexes_warns(api, ahead, is_lowered):
    """The restore begins at the next index, which is the cap."""
    other = Log()
    other.index = api.replica.applied_index() + ahead - 1
    saved_index = other.accept(register(registration())).index

    answer = await restore(api, snapshot_of(other.state))

    (node,) = api.replica.state().nodes.values()
    assert (node.modify_index < saved_index) is is_lowered
    warning = answer.headers.get("x-nodestate-warning", "")
    assert ("'operator import'" in warning) is is_lowered
