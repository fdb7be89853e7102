"""Tests which directories and records of finished allocations the agent removes,
and which it keeps.
"""

import asyncio

import pytest

from nodestate.agents.host import calls, cleaning
from tests.agents.assigned import ALLOCATION_ID
from tests.agents.virtual import OTHER_ID, task, virtual

IDS = [ALLOCATION_ID.replace("1", digit) for digit in "5678"]
STICKY = {"EphemeralDisk": {"Sticky": True}}


def add_finishing(node):
    for id_, time in zip(IDS, (3, 1, 4, 2), strict=True):
        node.add("batch", task("run_s=1"), id_=id_, fields={"ModifyTime": time})


@virtual
async def test_cleanup_keeps_the_most_recently_finished_allocations(node, monkeypatch):
    monkeypatch.setattr(cleaning, "FINISHED_KEPT_MAX", 2)
    add_finishing(node)
    await node.at(10)

    machine = node.machine
    assert machine.folders.ids() == machine.store.names("records") == [IDS[0], IDS[2]]
    assert len(node.agent.allocations) == 2


@virtual
async def test_the_oldest_finished_allocation_is_removed_to_make_room_for_a_new_one(
    node,
):
    add_finishing(node)
    await node.at(6)
    node.machine.folders.room = 2
    node.add("service", task())
    await node.at(7)

    assert node.machine.folders.ids() == [ALLOCATION_ID, IDS[0], IDS[2]]


@virtual
async def test_a_small_finished_directory_is_kept_even_on_a_full_disk(node):
    node.machine.folders.room, node.machine.folders.small = 0, {IDS[1]}
    add_finishing(node)
    await node.at(120)

    assert node.machine.folders.ids() == [IDS[1]]


@pytest.mark.slow
@virtual
async def test_a_record_outlives_its_directory_while_its_completion_is_unreported(
    node, monkeypatch
):
    monkeypatch.setattr(cleaning, "FINISHED_KEPT_MAX", 1)
    add_finishing(node)
    node.add("service", task())
    await node.at(0.5)
    node.cut_off()
    node.machine.folders.room = 0
    await node.at(20)

    assert node.machine.folders.ids() == [ALLOCATION_ID]
    assert node.machine.store.names("records") == [ALLOCATION_ID, *IDS]


@virtual
async def test_a_directory_without_a_record_stays_while_no_server_answers(node):
    node.add("service", task())
    await node.at(2)
    node.machine.store.files.clear()
    node.machine.folders.room = 0
    node.cut_off()
    node.start()
    await node.at(60)

    assert node.machine.folders.ids() == [ALLOCATION_ID]


@virtual
async def test_a_directory_that_cannot_be_removed_holds_up_no_other(node):
    remove = node.machine.folders.remove

    async def remove_others(id_):
        if id_ == IDS[0]:
            raise RecursionError
        await remove(id_)

    node.machine.folders.remove = remove_others
    add_finishing(node)
    await node.at(3)
    node.forget()
    await node.at(10)

    assert node.machine.folders.ids() == [IDS[0]]


@pytest.mark.sweep
@pytest.mark.parametrize("disk", [{}, STICKY])
@pytest.mark.parametrize("successors", [[OTHER_ID], [IDS[0], OTHER_ID]])
@virtual
async def test_a_sticky_disk_reaches_the_running_successor_though_the_disk_is_full(
    node, disk, successors
):
    node.add("service", task("stop_s=4"), **disk)
    node.machine.folders.room, previous = 0, ALLOCATION_ID
    for second, id_ in enumerate(successors, 2):
        await node.at(second)
        node.update(previous, desired_status="stop")
        node.add(
            "service", task(), id_=id_, fields={"PreviousAllocation": previous}, **disk
        )
        previous = id_
    await node.at(20)

    assert node.machine.folders.inherited == ({OTHER_ID: ALLOCATION_ID} if disk else {})
    assert (node.machine.folders.ids(), node.times("start")) == ([OTHER_ID], [0, 6])


@virtual
async def test_a_sticky_disk_is_inherited_across_a_lost_successor(node):
    node.add("service", task(), **STICKY)
    await node.at(2)
    node.update(desired_status="stop")
    lost = {"PreviousAllocation": ALLOCATION_ID, "ClientStatus": "lost"}
    node.add("service", task(), id_=IDS[0], fields=lost, **STICKY)
    last = {"PreviousAllocation": IDS[0]}
    node.add("service", task(), id_=OTHER_ID, fields=last, **STICKY)
    await node.at(5)

    assert node.machine.folders.inherited == {OTHER_ID: ALLOCATION_ID}


@virtual
async def test_an_allocation_that_has_only_just_finished_is_kept_as_the_latest(
    node, monkeypatch
):
    monkeypatch.setattr(cleaning, "FINISHED_KEPT_MAX", 2)
    node.add("batch", task("run_s=9.9"))
    add_finishing(node)
    await node.at(11)

    assert node.machine.folders.ids() == [ALLOCATION_ID, IDS[2]]


@virtual
async def test_making_room_removes_nothing_if_a_concurrent_removal_frees_enough(node):
    add_finishing(node)
    await node.at(6)
    node.machine.folders.room, node.machine.store.delay_s_max = len(IDS) - 1, 0.1

    collector = node.agent._collector
    await asyncio.gather(collector.remove(IDS[0]), collector.make_room())

    assert node.machine.folders.ids() == IDS[1:]


@virtual
async def test_finished_directories_are_removed_until_a_new_ephemeral_disk_fits(node):
    folders = node.machine.folders
    folders.is_short_of_room = lambda needed_mb=0: (
        needed_mb > 100 - 20 * len(folders.made)
    )
    add_finishing(node)
    await node.at(6)
    node.add("service", task(), EphemeralDisk={"SizeMB": 50})
    await node.at(7)

    assert folders.ids() == [ALLOCATION_ID, IDS[0], IDS[2]]


@virtual
async def test_a_removed_node_keeps_every_record_until_it_joins_again(
    node, monkeypatch
):
    monkeypatch.setattr(cleaning, "FINISHED_KEPT_MAX", 1)
    add_finishing(node)
    await node.at(0.5)
    node.cluster.secrets.clear()
    node.cluster.join_secret = "another"
    await node.at(60)
    assert node.machine.store.names("records") == IDS

    node.cluster.join_secret = None
    await node.at(120)
    assert ({*map(node.status, IDS)}, len(node.machine.runs)) == ({"complete"}, 4)
    assert len(node.machine.store.names("records")) == 1


async def force_gc(node):
    """Do what `/v1/client/gc` asks for; return the directories and records that are left."""
    await node.agent._calls._reply("Allocations.GarbageCollectAll", calls._Asked())
    return node.machine.folders.ids(), node.machine.store.names("records")


@pytest.mark.parametrize("disk", [{}, STICKY])
@virtual
async def test_forced_gc_removes_a_purged_jobs_records_before_it_answers(node, disk):
    await replace_allocation(node, **disk)
    node.forget()
    await node.at(8)

    assert await force_gc(node) == ([], [])


async def replace_allocation(node, **disk):
    node.add("service", task(), **disk)
    await node.at(2)
    node.update(desired_status="stop")
    fields = {"PreviousAllocation": ALLOCATION_ID}
    node.add("service", task(), id_=OTHER_ID, fields=fields, **disk)
    await node.at(6)


@virtual
async def test_forced_gc_keeps_the_record_of_a_sticky_disks_forgotten_predecessor(node):
    await replace_allocation(node, **STICKY)
    del node.cluster.allocations[node.id][ALLOCATION_ID]
    node.cluster.change()
    await node.at(8)

    assert await force_gc(node) == ([OTHER_ID], [ALLOCATION_ID, OTHER_ID])


@virtual
async def test_finished_batch_work_does_not_run_again_after_forced_gc_and_a_restore(
    node,
):
    node.add("batch", task("run_s=1"))
    snapshot = dict(node.cluster.allocations[node.id])
    await node.at(6)
    assert await force_gc(node) == ([], [ALLOCATION_ID])

    node.cluster.allocations[node.id] = snapshot
    node.cluster.change()
    node.start()
    await node.at(30)

    assert (node.status(), node.times("start")) == ("complete", [0])
