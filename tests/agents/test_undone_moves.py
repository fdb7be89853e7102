"""Tests in virtual time which copy of a `migrate` disk is used, when a restore has undone a move."""

import asyncio
import base64
import os
import shutil
import zlib

import msgspec
import pytest
from msgspec.structs import replace

from nodestate.agents.host import cleaning, disk_pages
from nodestate.agents.host.disk_pages import Page
from nodestate.agents.host.handovers import CONSENT_FILE, TAKER_FILE, Heirs
from nodestate.model.allocation import failure_text
from nodestate.wire.disk_faults import DiskFault
from nodestate.wire.nodes import DiskPage
from tests.agents.assigned import ALLOCATION_ID
from tests.agents.virtual import task, virtual

FIRST, SECOND, AWAY, FURTHER, BACK, NEW, NEWER = (
    ALLOCATION_ID.replace("1", digit) for digit in "1976a0b"
)
REFUSAL = replace(DiskFault.HANDED_OVER.page("it went away"), taker_id=AWAY)


@pytest.fixture(autouse=True)
def no_syncs(monkeypatch):
    monkeypatch.setattr(disk_pages, "sync_directory", lambda _: None)


async def place(node, id_, previous="", **fields):
    fields["PreviousAllocation"] = previous
    disk = {"Migrate": True}
    node.add("service", task("stop_s=1"), id_=id_, fields=fields, EphemeralDisk=disk)
    await asyncio.sleep(3)


async def stop(node, id_):
    node.update(id_, desired_status="stop")
    await asyncio.sleep(3)


def restore(node, snapshot):
    node.cluster.allocations[node.id] = dict(snapshot)
    node.cluster.change()


def write(node, id_, content):
    local = node.machine.folders.root / id_ / "web/local"
    local.mkdir(parents=True)
    (local / "f").write_bytes(content)


async def lend(node, id_, *heir_ids, limit=0):
    heirs = Heirs(heir_ids, "b")
    return await node.agent._collector.lend((id_,), ("web",), 0, 0, limit, heirs)


async def run_first(node, root):
    """Run `FIRST`, and return a snapshot from before its stop."""
    node.machine.folders.root = root
    node.start()
    node.cluster.needed_ids = []
    await place(node, FIRST)
    snapshot = dict(node.cluster.allocations[node.id])
    await stop(node, FIRST)
    return snapshot


async def move_away(node, root):
    snapshot = await run_first(node, root)
    write(node, FIRST, b"first")
    assert (await lend(node, FIRST, AWAY)).earlier_ids == (FIRST,)
    return snapshot


def answer_with(node, answer):
    async def previous_disk(*_, **__):
        return answer

    node.client.previous_disk = previous_disk


async def receive(node, id_, previous, earlier_ids):
    encoded = msgspec.msgpack.encode(Page([], 0, 0, is_last=True))
    content, checksum = base64.b64encode(encoded).decode(), zlib.crc32(encoded)
    page = DiskPage(page=content, size=len(encoded), checksum=checksum)
    answer_with(node, replace(page, earlier_ids=earlier_ids))
    await place(node, id_, previous)


def lose_record(node, id_):
    node.machine.reboot()
    node.machine.store.damage(f"records/{id_}", "empty")
    node.start()


def writers(node, id_):
    return [one.allocation_id for one in node.machine.folders.written.get(id_, ())]


def failure(node, id_):
    return failure_text(node.cluster.allocations[node.id][id_].task_states)


@pytest.mark.sweep
@pytest.mark.parametrize("meanwhile", ["reboot", "gc", "full disk", "record lost"])
@virtual
async def test_an_old_copy_is_neither_used_nor_lent(node, tmp_path, meanwhile):
    snapshot = await run_first(node, tmp_path)
    write(node, FIRST, b"first")
    node.machine.store.is_full = meanwhile == "full disk"
    assert (await lend(node, FIRST, AWAY)).page
    node.machine.store.is_full = False
    if meanwhile == "reboot":
        node.machine.reboot()
        node.start()
    elif meanwhile == "record lost":
        lose_record(node, FIRST)
    elif meanwhile == "gc":
        node.forget()
        await asyncio.sleep(2)
        await node.agent._collector.collect_all()
        assert node.machine.folders.ids() == []
    restore(node, snapshot)
    await asyncio.sleep(3)
    await place(node, NEW, FIRST)

    assert f"allocation {AWAY[:8]} on node b" in failure(node, NEW)
    assert (node.status(NEW), len(node.machine.runs)) == ("failed", 1)
    answer = await lend(node, FIRST, NEWER, NEW)
    assert (answer.code, answer.taker_id, answer.page) == ("handed_over", AWAY, "")


@virtual
async def test_the_takers_replacements_get_the_disk_on_any_node(node, tmp_path):
    await move_away(node, tmp_path)

    assert (await lend(node, FIRST, AWAY)).page
    assert (await lend(node, FIRST, FURTHER, AWAY)).page
    assert (await lend(node, FIRST, NEWER, AWAY)).taker_id == FURTHER

    async def previous_disk(*_, **__):
        answer = await lend(node, FIRST, BACK, FURTHER, AWAY, limit=1)
        return replace(answer, local_alloc_id=FIRST)

    node.client.previous_disk = previous_disk
    await place(node, BACK, FURTHER)
    assert writers(node, BACK) == [FIRST, BACK]


@virtual
async def test_a_disk_that_was_sent_only_in_part_is_not_handed_over(node, tmp_path):
    snapshot = await run_first(node, tmp_path)
    write(node, FIRST, b"first")
    await lend(node, FIRST, AWAY, limit=1)
    restore(node, snapshot)
    await place(node, NEW, FIRST)

    assert writers(node, NEW) == [FIRST, NEW]


@virtual
async def test_no_part_of_a_disk_is_lent_while_it_is_being_removed(node, tmp_path):
    await run_first(node, tmp_path)
    write(node, FIRST, b"first")

    async def remove_slowly(id_):
        (tmp_path / id_ / "web/local/f").unlink()
        await asyncio.sleep(2)
        shutil.rmtree(tmp_path / id_)

    node.machine.folders.remove = remove_slowly
    removal = asyncio.create_task(node.agent._collector.remove(FIRST))
    await asyncio.sleep(1)

    assert (await lend(node, FIRST, AWAY)).code == "removed"
    await removal


@pytest.mark.sweep
@pytest.mark.parametrize("is_local", [True, False])
@virtual
async def test_an_operators_consent_frees_the_old_copy_once(node, tmp_path, is_local):
    restore(node, await move_away(node, tmp_path))
    await place(node, NEW, FIRST)
    assert f"{tmp_path / FIRST} is out of date" in failure(node, NEW)
    (tmp_path / FIRST / CONSENT_FILE).touch()

    if is_local:
        await place(node, NEWER, NEW)
        assert writers(node, NEWER) == [FIRST, NEWER]
    else:
        assert (await lend(node, FIRST, NEWER, NEW)).page
        assert (await lend(node, FIRST, FURTHER)).taker_id == NEWER


@virtual
async def test_an_old_copy_without_a_record_yields_to_the_disk_that_has_come_back(
    node, tmp_path
):
    snapshot = await move_away(node, tmp_path)
    await receive(node, BACK, AWAY, (AWAY, FIRST))
    lose_record(node, FIRST)
    restore(node, snapshot)
    await asyncio.sleep(8)
    assert (node.status(FIRST), writers(node, FIRST)) == ("failed", [FIRST])

    await place(node, NEW, FIRST)
    assert writers(node, NEW) == [BACK, NEW]


@virtual
async def test_an_allocation_that_never_arrived_takes_the_disk_that_has_come_back(
    node, tmp_path
):
    await run_first(node, tmp_path)
    write(node, FIRST, b"first")
    fields, disk = {"PreviousAllocation": FIRST}, {"Migrate": True}
    node.add("service", task(), id_=SECOND, fields=fields, EphemeralDisk=disk)
    snapshot = dict(node.cluster.allocations[node.id])
    node.update(SECOND, desired_status="stop", client_status="lost")
    await asyncio.sleep(3)
    heirs = Heirs((AWAY,), "b")
    await node.agent._collector.lend((FIRST, SECOND), ("web",), 0, 0, 0, heirs)
    await receive(node, BACK, AWAY, (AWAY, SECOND, FIRST))
    restore(node, snapshot)
    await asyncio.sleep(8)

    assert writers(node, SECOND) == [BACK, SECOND]


@virtual
async def test_an_operators_consent_outlasts_the_agent(node, tmp_path):
    snapshot = await move_away(node, tmp_path)
    lose_record(node, FIRST)
    (tmp_path / FIRST / CONSENT_FILE).touch()
    restore(node, snapshot)
    await asyncio.sleep(3)
    assert node.status(FIRST) == "running"
    assert [one.name for one in (tmp_path / FIRST).iterdir()] == ["web"]

    lose_record(node, FIRST)
    await asyncio.sleep(3)
    assert (node.status(FIRST), len(node.machine.runs)) == ("running", 3)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "spoil", [os.mkfifo, os.mkdir, lambda path: path.write_bytes(b'{"ID": "\xff')]
)
@virtual
async def test_the_record_stands_in_for_a_spoilt_file_of_the_taker(
    node, tmp_path, spoil
):
    await move_away(node, tmp_path)
    (tmp_path / FIRST / TAKER_FILE).unlink()
    spoil(tmp_path / FIRST / TAKER_FILE)
    node.machine.reboot()
    node.start()
    await asyncio.sleep(3)

    assert (await lend(node, FIRST, NEWER)).taker_id == AWAY


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("previous", "earlier_ids"), [(FURTHER, (FURTHER, AWAY, FIRST)), (AWAY, ())]
)
@virtual
async def test_the_work_goes_on_with_a_disk_that_has_come_back(
    node, tmp_path, previous, earlier_ids
):
    """An agent of 0.14.0 sends no `earlier_ids`."""
    snapshot = await move_away(node, tmp_path)
    await receive(node, BACK, previous, earlier_ids)
    restore(node, snapshot)
    await place(node, NEW, FIRST)

    assert writers(node, NEW) == [BACK, NEW]


@pytest.mark.parametrize("end", ["stopped", "collected", "moved on", "undone"])
@virtual
async def test_a_sibling_stands_in_for_a_copy_only_if_a_restore_has_undone_it(
    node, tmp_path, end
):
    """`SECOND` has replaced `AWAY` during a disconnect. `AWAY` went on, and moves here now."""
    node.machine.folders.root = tmp_path
    node.start()
    answer_with(node, DiskFault.LONG_SILENT.page())
    await place(node, SECOND, AWAY)
    assert writers(node, SECOND) == [SECOND]
    if end != "undone":
        await stop(node, SECOND)
    if end == "moved on":
        write(node, SECOND, b"second")
        await lend(node, SECOND, FURTHER)
    if end in ("collected", "undone"):
        node.forget()

    await receive(node, NEW, AWAY, (AWAY,))

    assert writers(node, NEW) == ([SECOND, NEW] if end == "undone" else [NEW])


@virtual
async def test_a_disk_is_lent_from_the_forgotten_successor_that_has_it(node, tmp_path):
    snapshot = await run_first(node, tmp_path)
    await place(node, SECOND, FIRST)
    write(node, SECOND, b"second")
    restore(node, snapshot)
    await asyncio.sleep(0.5)
    assert (await lend(node, FIRST, AWAY)).code == "not_stopped"
    await asyncio.sleep(3)

    assert b"second" in base64.b64decode((await lend(node, FIRST, AWAY)).page)
    assert (await lend(node, FIRST, FURTHER)).taker_id == AWAY


@pytest.mark.sweep
@pytest.mark.parametrize("job_id", ["job", "another"])
@virtual
async def test_a_refused_allocation_takes_its_jobs_newer_copy_here_or_fails_at_once(
    node, tmp_path, job_id
):
    node.machine.folders.root = tmp_path
    await receive(node, FURTHER, AWAY, (AWAY, FIRST))
    node.forget()
    answer_with(node, REFUSAL)
    await place(node, NEWER, NEW, JobID=job_id)

    if job_id == "job":
        assert writers(node, NEWER) == [FURTHER, NEWER]
    else:
        assert node.status(NEWER) == "failed"
        assert failure(node, NEWER).endswith("it went away")


@pytest.mark.sweep
@pytest.mark.parametrize("was_running", [True, False])
@virtual
async def test_a_disk_that_was_in_use_when_it_was_forgotten_is_kept_for_a_while(
    node, monkeypatch, was_running
):
    monkeypatch.setattr(cleaning, "UNDONE_KEPT_NS", 40 * 10**9)
    await place(node, FIRST)
    if not was_running:
        await stop(node, FIRST)
    node.forget()
    await asyncio.sleep(3)
    node.machine.reboot()
    node.start()
    node.machine.folders.room = 0
    await node.at(35)
    await node.agent._collector.collect_all()
    assert node.machine.folders.ids() == ([FIRST] if was_running else [])
    await node.at(55)

    assert node.machine.folders.ids() == []
