"""Tests in virtual time how long a replacement waits for a disk, and the old node keeps one."""

import asyncio
import base64
import errno
import os
import zlib
from collections import Counter
from functools import partial

import msgspec
import pytest

from nodestate.agents.host import cleaning, disk_pages
from nodestate.agents.host.disk_pages import Page, Piece
from nodestate.agents.host.lending import LentDisks
from nodestate.errors import ResponseError, RpcError
from nodestate.model.allocation import (
    MAY_LACK_WRITES,
    DesiredTransition,
    failure_text,
)
from nodestate.wire.disk_faults import NO_DATA, DiskFault
from nodestate.wire.nodes import DiskPage
from tests.agents.assigned import ALLOCATION_ID
from tests.agents.cluster import unreachable
from tests.agents.virtual import OTHER_ID, task, virtual

MIGRATING = {"EphemeralDisk": {"Migrate": True}}
THIRD_ID = ALLOCATION_ID.replace("1", "7")


def fault(kind, *, may_pass=False):
    """Return an answer with a code and a new wording; for a text, one as 0.14.0 sends it."""
    code, text = (kind.value, "reworded") if kind in DiskFault else ("", kind)
    text = f"allocation 9 on node a: {text}"
    return DiskPage(fault=text, code=code, may_pass=may_pass)


SILENT = fault(DiskFault.SILENT, may_pass=True)
LATE = fault(DiskFault.LATE, may_pass=True)


@pytest.fixture(autouse=True)
def no_syncs(monkeypatch):
    monkeypatch.setattr(disk_pages, "sync_all", lambda _: None)
    monkeypatch.setattr(disk_pages, "sync_directory", lambda _: None)


def page(number):
    piece = Piece(b"web/local/%d" % number, "file", 0o600, size=1, content=b"x")
    encoded = msgspec.msgpack.encode(Page([piece], 0, 0, is_last=number == 1))
    return whole(encoded)


def whole(encoded):
    content = base64.b64encode(encoded).decode()
    return DiskPage(page=content, size=len(encoded), checksum=zlib.crc32(encoded))


def place(node, id_=ALLOCATION_ID, previous_id=OTHER_ID):
    tasks = task(), task("run_s=1", "last", "poststop")
    fields = {"PreviousAllocation": previous_id}
    node.add("service", *tasks, id_=id_, fields=fields, **MIGRATING)


def replace_from_elsewhere(node, root, second_page):
    """Place a replacement; `second_page` takes the time, and returns or raises the answer."""

    async def previous_disk(node_id, secret_id, allocation_id, number, **_):
        return second_page(node.machine.loop.time()) if number else page(0)

    node.machine.folders.root = root
    node.client.previous_disk = previous_disk
    place(node)


def last_word(node):
    events = node.stored.task_states["web"].events
    return [x.display_message for x in events if x.type == "Disk Migration"][-1]


def until(end_s, answer):
    """Return a `second_page` that gives this answer or error before `end_s`, and then the page."""

    def second_page(now_s):
        if now_s >= end_s:
            return page(1)
        if isinstance(answer, Exception):
            raise answer
        return answer

    return second_page


@pytest.mark.slow
@pytest.mark.parametrize(
    ("second_page", "start_s"),
    [
        (until(0, SILENT), 0),
        (until(110, SILENT), 110),
        (until(110, fault(DiskFault.SILENT.text, may_pass=True)), 110),
        (until(300, unreachable()), 300),
        (until(200, LATE), 200),
        (until(200, fault(DiskFault.NOT_STOPPED, may_pass=True)), 200),
        (until(200, fault(DiskFault.NOT_KNOWN, may_pass=True)), 200),
        (until(7, fault("Input/output error")), 10),
        (lambda s: page(1) if s > 200 else LATE if 90 < s < 95 else SILENT, 200),
    ],
)
@virtual
async def test_a_replacement_waits_for_the_whole_disk(
    node, tmp_path, second_page, start_s
):
    replace_from_elsewhere(node, tmp_path, second_page)
    await node.at(start_s + 30)

    (started_s,) = node.times("start")
    assert start_s <= started_s < start_s + 15
    assert last_word(node) == "Copied 2 bytes"
    assert sorted(x.name for x in tmp_path.glob("*/web/local/*")) == ["0", "1"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "start_s"),
    [
        (SILENT, 120),
        (fault(DiskFault.NODE_GONE.text), 0),
        *((fault(x), 0) for x in NO_DATA),
    ],
)
@virtual
async def test_a_replacement_starts_empty_if_the_data_cannot_come(
    node, tmp_path, answer, start_s
):
    replace_from_elsewhere(node, tmp_path, lambda _: answer)
    await node.at(start_s + 5)

    assert node.times("start") == [start_s]
    assert last_word(node) == f"Starting with an empty disk: {answer.fault}"
    assert not list(tmp_path.iterdir())


def assert_failed(node, root, cause):
    text = failure_text(node.stored.task_states)
    assert cause in text
    assert "Removing `migrate` from the job starts the work with an empty disk" in text
    assert (node.status(), node.machine.runs, list(root.iterdir())) == (
        "failed",
        [],
        [],
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "end_s", "cause"),
    [
        (fault("'f': Permission denied", may_pass=True), 10, "'f': Permission denied"),
        (fault("x" * 2000), 10, "xxx"),
        (whole(b"xyz"), 10, "a page cannot be read"),
        (DiskPage(page="A"), 10, "base64"),
        (DiskPage(size=9, checksum=1), 10, "a page has changed"),
        (DiskPage(page=page(1).page, size=9, checksum=1), 10, "a page has changed"),
        (ResponseError(403, "Permission denied"), 10, "Permission denied"),
        (LATE, 370, "reworded"),
        (
            DiskFault.OTHER.page(f"'f': {DiskFault.REMOVED.text}"),
            10,
            "has been removed",
        ),
        (DiskPage(fault=DiskFault.REMOVED.text, code="later"), 10, "has been removed"),
    ],
)
@virtual
async def test_any_other_failure_fails_the_allocation_before_any_task(
    node, tmp_path, answer, end_s, cause
):
    replace_from_elsewhere(node, tmp_path, until(1000, answer))
    await node.at(end_s - 1)
    assert node.status() == "pending"
    await node.at(end_s + 2)

    assert_failed(node, tmp_path, cause)


@virtual
async def test_a_full_disk_fails_the_allocation(node, tmp_path, monkeypatch):
    def refuse(_):
        raise OSError(errno.ENOSPC, "")

    monkeypatch.setattr(disk_pages, "sync_all", refuse)
    replace_from_elsewhere(node, tmp_path, lambda _: page(1))
    await node.at(12)

    assert_failed(node, tmp_path, "No space left on device")


@pytest.mark.slow
@pytest.mark.parametrize("is_saved", [False, True])
@pytest.mark.parametrize("restart_s", [3, 10, 11])
@virtual
async def test_the_next_agent_runs_no_task_of_a_failed_copy(
    node, tmp_path, restart_s, is_saved
):
    replace_from_elsewhere(node, tmp_path, lambda _: fault("Input/output error"))
    await node.at(2)
    node.machine.store.is_full = not is_saved
    await node.at(restart_s)
    node.start()
    node.machine.store.is_full = False
    await node.at(40)

    assert_failed(node, tmp_path, "Input/output error")


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("end", [{"desired_status": "stop"}, {"client_status": "lost"}])
@virtual
async def test_a_stop_in_mid_copy_that_is_heard_late_runs_no_task(
    node, tmp_path, end, restarts
):
    answer = DiskFault.NOT_AWAITED.page(may_pass=True)
    replace_from_elsewhere(node, tmp_path, lambda _: answer)
    await node.at(30)
    node.update(**end)
    if restarts:
        node.start()
    await node.at(40)

    assert node.work.is_over
    assert not node.machine.runs


@pytest.mark.slow
@virtual
async def test_the_next_allocation_on_the_node_of_a_failed_one_copies_anew(
    node, tmp_path
):
    replace_from_elsewhere(node, tmp_path, until(15, fault("Input/output error")))
    await node.at(20)
    node.machine.folders.made.clear()
    place(node, THIRD_ID, previous_id=ALLOCATION_ID)
    await node.at(25)

    assert (node.status(), node.status(THIRD_ID)) == ("failed", "running")
    assert len(list(tmp_path.glob(f"{THIRD_ID}/web/local/*"))) == 2


@pytest.mark.parametrize("answer", [page(0), fault("'f': Permission denied")])
@virtual
async def test_a_disk_that_is_on_the_node_already_is_moved_and_not_copied(
    node, tmp_path, answer
):
    async def previous_disk(*_, **__):
        return msgspec.structs.replace(answer, local_alloc_id=THIRD_ID)

    node.machine.folders.root = tmp_path
    node.client.previous_disk = previous_disk
    node.add("service", task(), id_=THIRD_ID, **MIGRATING)
    await node.at(1)
    node.update(THIRD_ID, desired_status="stop")
    await node.at(2)
    place(node)  # its predecessor has failed on another node
    await node.at(4)

    assert node.machine.folders.inherited == {ALLOCATION_ID: THIRD_ID}
    assert node.status() == "running"
    assert last_word(node).startswith(
        f"Took over the data of allocation {THIRD_ID[:8]}"
    )


@pytest.mark.parametrize("local_id", ["", THIRD_ID], ids=["copied", "moved"])
@virtual
async def test_an_event_names_a_lost_predecessor_that_may_have_run(
    node, tmp_path, local_id
):
    async def previous_disk(node_id, secret_id, allocation_id, number, **_):
        return msgspec.structs.replace(
            page(number), local_alloc_id=local_id, unheard_id=OTHER_ID
        )

    node.machine.folders.root = tmp_path
    node.client.previous_disk = previous_disk
    node.add("service", task(), id_=THIRD_ID, **MIGRATING)
    await node.at(1)
    node.update(THIRD_ID, desired_status="stop")
    await node.at(2)
    place(node)
    await node.at(4)

    assert node.status() == "running"
    assert last_word(node).startswith(f"{MAY_LACK_WRITES}allocation {OTHER_ID[:8]}")


@pytest.mark.slow
@virtual
async def test_a_disk_on_the_node_that_is_not_moved_fails_the_allocation(
    node, tmp_path
):
    answer = DiskPage(fault="out of order", local_alloc_id=THIRD_ID)
    replace_from_elsewhere(node, tmp_path, lambda _: answer)
    await node.at(12)

    assert_failed(node, tmp_path, "was not moved")


class SlowLink:
    """The old node behind a link that sends one answer after another, and a server that relays."""

    def __init__(self, node, root, bits_per_s, delay_s):
        self.queued_s_max = 0.0
        self.request_count = 0
        self._lent = LentDisks(root, None, node.machine.clock)
        self._now_s = node.machine.loop.time
        self._bits_per_s = bits_per_s
        self._delay_s = delay_s
        self._free_s = 0.0

    async def previous_disk(self, node_id, secret_id, id_, number, offset=0, limit=0):
        answer = await self._lent.page([id_], ["web"], number, offset, limit)
        sending_s = len(answer.page) * 8 / self._bits_per_s
        self._free_s = max(self._free_s, self._now_s()) + sending_s
        queued_s = self._free_s - self._now_s()
        self.queued_s_max = max(self.queued_s_max, queued_s)
        self.request_count += 1
        await asyncio.sleep(min(queued_s + self._delay_s, 7))
        return answer if queued_s + self._delay_s < 7 else LATE


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "bits_per_s", "delay_s", "request_count_max"),
    [(12, 5e6, 0.01, 900), (1, 2e5, 0.01, 120), (1, 1e9, 0.01, 11), (1, 1e9, 1.0, 25)],
)
@virtual
async def test_copies_fill_a_link_but_keep_its_queue_short(
    node, tmp_path, count, bits_per_s, delay_s, request_count_max
):
    ids = [f"{number:08}{ALLOCATION_ID[8:]}" for number in range(count)]
    content = os.urandom(1 << 20)
    link = SlowLink(node, tmp_path / "old", bits_per_s, delay_s)
    node.client.previous_disk = link.previous_disk
    node.machine.folders.root = tmp_path / "new"
    for id_ in ids:
        (tmp_path / "old" / id_ / "web/local").mkdir(parents=True)
        (tmp_path / "old" / id_ / "web/local/f").write_bytes(content)
        place(node, id_)
    needed_s = count * len(content) * 8 * 4 / 3 / bits_per_s
    await node.at(1.1 * needed_s + 25 * delay_s + 2)

    assert Counter(map(node.status, ids)) == {"running": count}
    copies = (one.read_bytes() for one in tmp_path.glob("new/*/web/local/f"))
    assert [*map(zlib.crc32, copies)] == [zlib.crc32(content)] * count
    assert link.queued_s_max < 2
    assert link.request_count <= request_count_max


@virtual
async def test_a_stop_does_not_wait_for_the_copy(node, tmp_path):
    replace_from_elsewhere(node, tmp_path, lambda _: SILENT)
    await node.at(3)
    node.stop()
    await node.at(5)

    assert (node.status(), node.times("start")) == ("complete", [])


async def leave(node, *, is_moved):
    node.add("service", task(), **MIGRATING)
    await node.at(2)
    transition = DesiredTransition(migrate=is_moved)
    node.update(desired_status="stop", desired_transition=transition)


@pytest.mark.slow
@pytest.mark.parametrize("pressure", ["no room", "too many", "gc"])
@pytest.mark.parametrize("needed_ids", [[ALLOCATION_ID], None])
@virtual
async def test_a_disk_is_kept_for_as_long_as_the_servers_may_need_it(
    node, monkeypatch, pressure, needed_ids
):
    """With `None`, the servers do not say what they need, and can only forget the allocation."""

    async def kept_at(second):
        await node.at(second)
        if pressure == "gc":
            await node.agent._collector.collect_all()
        return ALLOCATION_ID in node.machine.folders.ids()

    node.cluster.needed_ids = needed_ids
    await leave(node, is_moved=False)
    await node.at(4)
    await node.agent._collector.lend((ALLOCATION_ID,), ("web",), 0)
    if pressure == "no room":
        node.machine.folders.room = 0
    elif pressure == "too many":
        monkeypatch.setattr(cleaning, "FINISHED_KEPT_MAX", 1)
        node.add("service", task(), id_=OTHER_ID, **MIGRATING)
        await node.at(6)
        node.update(OTHER_ID, desired_status="stop", modify_time=1)

    assert await kept_at(700)
    node.start()
    assert await kept_at(720)
    if needed_ids:
        node.cluster.needed_ids = []
    else:
        node.forget()
    assert not await kept_at(740)


@virtual
async def test_a_user_cannot_remove_a_disk_that_is_needed(node):
    node.cluster.needed_ids = [ALLOCATION_ID]
    await leave(node, is_moved=False)
    await node.at(4)

    with pytest.raises(RpcError, match="not eligible for GC"):
        await node.agent._collector.remove(ALLOCATION_ID)
    node.cluster.needed_ids = []
    await node.agent._collector.remove(ALLOCATION_ID)

    assert node.machine.folders.ids() == []


@virtual
async def test_only_data_that_is_gone_is_a_final_fault_of_the_sender(node, monkeypatch):
    await leave(node, is_moved=True)
    await node.at(4)
    lend = partial(node.agent._collector.lend, (ALLOCATION_ID,), ("web",), 0)

    assert await lend() == DiskFault.REMOVED.page()
    monkeypatch.setattr(disk_pages, "_has_folder", lambda *_: True)
    assert (await lend()).may_pass


@pytest.mark.parametrize(("asked_until_s", "end_s"), [(0, 23), (30, 50)])
@virtual
async def test_an_ending_agent_stays_while_its_disk_is_asked_for(
    node, asked_until_s, end_s
):
    node.start(keeps_tasks=False)
    await leave(node, is_moved=True)
    await node.at(3)
    node.told_to_stop.set()
    for second in range(10, asked_until_s + 1, 10):
        await node.at(second)
        await node.agent._collector.lend((ALLOCATION_ID,), ("web",), 0)
    await asyncio.wait([node.running])

    assert end_s - 2 <= node.machine.loop.time() <= end_s + 2


@virtual
async def test_no_page_is_sent_while_a_task_may_still_write(node):
    node.add("service", task("stop_s=4"), **MIGRATING)
    await node.at(2)
    node.stop()
    await node.at(3)

    assert await node.agent._collector.lend((ALLOCATION_ID,), ("web",), 0) == DiskPage(
        fault="it has not stopped", code="not_stopped", may_pass=True
    )
