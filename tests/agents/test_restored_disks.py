"""Tests sticky disks when a restore takes the servers back to an earlier allocation, or forward."""

import asyncio

import pytest

from nodestate.agents.host import cleaning
from tests.agents.assigned import ALLOCATION_ID
from tests.agents.virtual import task, virtual

FIRST, SECOND, THIRD, NEW, NEWER, OTHER, OTHER_SECOND, OTHER_NEW = (
    ALLOCATION_ID.replace("1", digit) for digit in "1976a0bc"
)


async def place(node, id_, previous="", *tasks, disk="Sticky", wait_s=6, **fields):
    """Place an allocation, and stop its predecessor. All allocations have the same name."""
    if previous:
        node.update(previous, desired_status="stop")
    fields |= {"PreviousAllocation": previous, "Name": "db.grp[0]"}
    group = {"EphemeralDisk": {disk: True}} if disk else {}
    node.add("service", *(tasks or [task()]), id_=id_, fields=fields, **group)
    await asyncio.sleep(wait_s)


def save(node):
    return dict(node.cluster.allocations[node.id])


def restore(node, snapshot):
    node.cluster.allocations[node.id] = dict(snapshot)
    node.cluster.change()


async def update_after_snapshot(node, *tasks, **options):
    await place(node, FIRST, "", *tasks, **options)
    snapshot = save(node)
    await place(node, SECOND, FIRST, *tasks, **options)
    return snapshot


async def erase(node, id_):
    """Leave no trace of an allocation, as agents of 0.6.0 do once it is garbage-collected."""
    del node.cluster.allocations[node.id][id_]
    node.machine.store.remove(f"records/{id_}")
    await node.machine.folders.remove(id_)
    node.start()
    await asyncio.sleep(3)


def writers(node, id_):
    """Return the allocations whose data this allocation's directory holds."""
    runs = node.machine.folders.written.get(id_, ())
    return list(dict.fromkeys(one.allocation_id for one in runs))


def interrupt(node, how):
    if how == "reboot":
        node.machine.reboot()
    if how:
        node.start()


@pytest.mark.sweep
@pytest.mark.parametrize("disk", ["Sticky", "Migrate"])
@pytest.mark.parametrize("how", ["", "restart", "reboot"])
@pytest.mark.parametrize("after_s", [0, 1, 10])
@virtual
async def test_a_restore_after_an_update_keeps_the_data(node, disk, how, after_s):
    restore(node, await update_after_snapshot(node, task("stop_s=3"), disk=disk))
    await asyncio.sleep(after_s)
    interrupt(node, how)
    await asyncio.sleep(20)
    assert node.status(FIRST) == "complete"
    await place(node, NEW, FIRST, disk=disk)

    assert writers(node, NEW) == [FIRST, SECOND, NEW]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["", "restart", "reboot", "no servers"])
@pytest.mark.parametrize(
    ("heir", "is_erased"), [(FIRST, True), (NEW, True), (NEW, False)]
)
@virtual
async def test_after_a_restore_a_sticky_disk_is_reused_only_once_its_last_user_ended(
    node, how, heir, is_erased
):
    snapshot = await update_after_snapshot(node, task("stop_s=4"))
    if is_erased:
        await erase(node, FIRST)
    restore(node, snapshot)
    await asyncio.sleep(0.5)
    if heir == NEW:
        await place(node, NEW, FIRST, wait_s=0.5)
    if how == "no servers":
        node.cut_off()
        node.machine.later(8, node.reconnect)
    interrupt(node, how)
    for _ in range(60):
        await asyncio.sleep(0.5)
        assert len(node.machine.alive()) <= 1

    assert node.status(heir) == "running"
    assert writers(node, heir)[:2] == [FIRST, SECOND]


@pytest.mark.sweep
@pytest.mark.parametrize("how", ["", "restart"])
@pytest.mark.parametrize("later_name", ["db.grp[0]", "other.grp[0]"])
@virtual
async def test_a_restored_allocation_waits_until_a_forgotten_one_has_left_its_volume(
    node, later_name, how
):
    async def run(id_, name):
        volumes = {"data": {"Type": "host", "Source": "data"}}
        fields = {"Name": name}
        node.add("service", task("stop_s=4"), id_=id_, fields=fields, Volumes=volumes)
        await asyncio.sleep(2)

    await run(FIRST, "db.grp[0]")
    snapshot = save(node)
    node.stop()
    await asyncio.sleep(6)
    await run(SECOND, later_name)
    await erase(node, FIRST)
    restore(node, snapshot)
    await asyncio.sleep(0.5)
    interrupt(node, how)
    for _ in range(20):
        await asyncio.sleep(0.5)
        assert len(node.machine.alive()) <= 1

    assert [one.allocation_id for one in node.machine.alive()] == [FIRST]


@virtual
async def test_after_a_restore_a_sticky_disks_data_is_passed_on_despite_a_poststop_task(
    node,
):
    tasks = task("stop_s=2"), task("run_s=1", "last", "poststop")
    snapshot = await update_after_snapshot(node, *tasks)
    await erase(node, FIRST)
    restore(node, snapshot)
    await place(node, NEW, FIRST, wait_s=1)
    node.start()
    await asyncio.sleep(15)

    assert writers(node, NEW) == [FIRST, SECOND, NEW]


@pytest.mark.sweep
@pytest.mark.parametrize("middle", ["pending", "lost"])
@pytest.mark.parametrize("room", [0, 9])
@virtual
async def test_a_restore_finds_the_sticky_disk_despite_collected_allocations_and_gc(
    node, monkeypatch, middle, room
):
    monkeypatch.setattr(cleaning, "FINISHED_KEPT_MAX", 1)
    await place(node, FIRST)
    snapshot = save(node)
    await place(node, SECOND, FIRST, ClientStatus=middle)
    await place(node, THIRD, SECOND)
    restore(node, {THIRD: save(node)[THIRD]})
    node.machine.folders.room = 0
    await asyncio.sleep(10)
    assert node.machine.folders.ids() == [THIRD]
    node.machine.folders.room = room
    node.start()
    restore(node, snapshot)
    node.add("batch", task("run_s=2"), id_=OTHER)
    await asyncio.sleep(10)
    node.start()
    await asyncio.sleep(10)
    await place(node, NEW, FIRST)

    assert {FIRST, THIRD, NEW} <= set(writers(node, NEW))


@pytest.mark.slow
@pytest.mark.parametrize("is_erased", [False, True])
@virtual
async def test_the_disk_follows_a_restore_back_and_a_restore_forward(node, is_erased):
    earlier = await update_after_snapshot(node, task("stop_s=3"))
    later = save(node)
    if is_erased:
        await erase(node, FIRST)
    restore(node, earlier)
    await asyncio.sleep(10)
    if not is_erased:
        await place(node, NEW, FIRST, task("stop_s=3"))
    restore(node, later)
    await place(node, NEWER, SECOND)

    assert len(node.machine.folders.written[NEWER]) == 4


@virtual
async def test_an_allocation_that_still_has_its_own_disk_passes_it_on_after_a_restore(
    node,
):
    await place(node, FIRST)
    snapshot = save(node)
    await place(node, SECOND, FIRST, disk="")
    await place(node, THIRD, SECOND)
    restore(node, snapshot)
    await place(node, NEW, FIRST, wait_s=20)

    assert writers(node, NEW) == [FIRST, NEW]
    assert writers(node, THIRD) == [SECOND, THIRD]


@virtual
async def test_after_a_restore_each_successor_gets_only_its_own_predecessors_disk(node):
    await place(node, OTHER)
    snapshot = await update_after_snapshot(node)
    await place(node, OTHER_SECOND, OTHER)
    restore(node, snapshot)
    await place(node, NEWER)
    await place(node, NEW, FIRST)
    await place(node, OTHER_NEW, OTHER)

    assert writers(node, NEWER) == [NEWER]
    assert writers(node, NEW) == [FIRST, SECOND, NEW]
    assert writers(node, OTHER_NEW) == [OTHER, OTHER_SECOND, OTHER_NEW]


@virtual
async def test_a_sticky_disk_unknown_to_the_servers_goes_with_its_records_once_enough_others_finish(
    node, monkeypatch
):
    monkeypatch.setattr(cleaning, "FINISHED_KEPT_MAX", 1)
    await update_after_snapshot(node)
    node.forget()
    await asyncio.sleep(20)
    assert node.machine.folders.ids() == [SECOND]

    fields = {"ModifyTime": node.machine.clock.now_ns()}
    node.add("batch", task("run_s=1"), id_=OTHER, fields=fields)
    await asyncio.sleep(20)
    assert node.machine.folders.ids() == node.machine.store.names("records") == [OTHER]


@virtual
async def test_old_directories_can_be_removed_once_the_sticky_disks_successor_runs(
    node,
):
    restore(node, await update_after_snapshot(node))
    await place(node, NEW, FIRST)

    node.machine.folders.room = 0
    await asyncio.sleep(20)

    assert node.machine.folders.ids() == [NEW]
    assert writers(node, NEW) == [FIRST, SECOND, NEW]
