"""Tests in virtual time how long a replacement waits for a disk, and the old node keeps one."""

import asyncio
import base64
import errno

import msgspec
import pytest

from nodestate.agents.host import disk_pages
from nodestate.agents.host.disk_pages import Page, Piece
from nodestate.errors import ResponseError
from nodestate.model.allocation import DesiredTransition
from nodestate.wire.nodes import DiskPage
from tests.agents.assigned import ALLOCATION_ID
from tests.agents.cluster import unreachable
from tests.agents.virtual import OTHER_ID, task, virtual

MIGRATING = {"EphemeralDisk": {"Migrate": True}}
SILENT = DiskPage(fault="no answer", may_pass=True)


def page(number):
    piece = Piece(b"web/local/%d" % number, "file", 0o600, size=1, content=b"x")
    encoded = msgspec.msgpack.encode(Page([piece], 0, 0, is_last=number == 1))
    return DiskPage(page=base64.b64encode(encoded).decode())


def replace_from_elsewhere(node, root, second_page):
    """Place a replacement; `second_page` takes the time, and returns or raises the answer."""

    async def previous_disk(node_id, secret_id, allocation_id, number):
        return second_page(node.machine.loop.time()) if number else page(0)

    node.machine.folders.root = root
    node.client.previous_disk = previous_disk
    node.add("service", task(), fields={"PreviousAllocation": OTHER_ID}, **MIGRATING)


def last_word(node):
    events = node.stored.task_states["web"].events
    return [x.display_message for x in events if x.type == "Disk Migration"][-1]


def no_server_for_300_s(now_s):
    if now_s < 300:
        raise unreachable()
    return page(1)


def unknown_route(_):
    raise ResponseError(404, "not found")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("second_page", "start_s", "word"),
    [
        (lambda _: page(1), 0, "Copied 2 bytes"),
        (lambda now_s: SILENT if now_s < 100 else page(1), 100, "Copied 2 bytes"),
        (no_server_for_300_s, 300, "Copied 2 bytes"),
        (lambda _: SILENT, 120, "Starting with an empty disk: no answer"),
        (lambda _: DiskPage(fault="gone"), 0, "Starting with an empty disk: gone"),
        (lambda _: DiskPage(page="AAAA"), 0, "Starting with an empty disk: a page"),
        (unknown_route, 0, "Starting with an empty disk: "),
    ],
)
@virtual
async def test_a_replacement_starts_with_the_whole_disk_or_an_empty_one(
    node, tmp_path, second_page, start_s, word
):
    replace_from_elsewhere(node, tmp_path, second_page)
    await node.at(start_s + 30)

    (started_s,) = node.times("start")
    assert start_s <= started_s < start_s + 15
    assert last_word(node).startswith(word)
    files = sorted(x.name for x in tmp_path.glob("*/web/local/*"))
    assert files == (["0", "1"] if word.startswith("Copied") else [])


@virtual
async def test_a_full_disk_leaves_no_part_of_the_copy(node, tmp_path, monkeypatch):
    def refuse(_):
        raise OSError(errno.ENOSPC, "")

    monkeypatch.setattr(disk_pages, "sync_all", refuse)
    replace_from_elsewhere(node, tmp_path, lambda _: page(1))
    await node.at(3)

    assert last_word(node) == "Starting with an empty disk: No space left on device"
    assert (node.times("start"), list(tmp_path.iterdir())) == ([0], [])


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
@pytest.mark.parametrize(("is_moved", "kept_s"), [(False, 600), (True, 900)])
@virtual
async def test_a_full_node_keeps_a_disk_that_another_may_ask_for(
    node, is_moved, kept_s
):
    node.machine.folders.room = 0
    await leave(node, is_moved=is_moved)
    await node.at(kept_s)
    assert node.machine.folders.ids() == [ALLOCATION_ID]
    if is_moved:
        node.forget()
    await node.at(kept_s + 20)

    assert node.machine.folders.ids() == []


@pytest.mark.parametrize("is_moved", [False, True])
@virtual
async def test_a_users_gc_spares_only_a_disk_that_is_to_move(node, is_moved):
    await leave(node, is_moved=is_moved)
    await node.at(4)
    await node.agent._collector.collect_all()

    assert node.machine.folders.ids() == ([ALLOCATION_ID] if is_moved else [])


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
        fault="it has not stopped", may_pass=True
    )
