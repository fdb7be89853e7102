"""Tests which allocations the reconciler places and stops for system jobs."""

import pytest
from msgspec.structs import replace

from nodestate.model.job import JobType
from nodestate.model.node import NodeStatus
from nodestate.planning.fleet import is_ready
from nodestate.planning.system_reconcile import reconcile_system
from tests.planning.works import (
    MARK,
    Found,
    Work,
    changed,
    draining,
    failed,
    group,
    job,
    key_of,
    node,
    with_command,
)
from tests.steps import finish

SYSTEM = job(group(count=1), kind=JobType.SYSTEM)


def running(numbers, of=SYSTEM, wanted=SYSTEM):
    """A system job that runs once on each of some nodes."""
    work = Work(wanted)
    for number in numbers:
        work.runs([number], of, name="job.web[0]")
    return work


def reconcile(work):
    keys = sorted(
        key
        for key, one in work.nodes.items()
        if is_ready(one) and one.datacenter == "dc1"
    )
    return Found(work, finish(reconcile_system(work.inputs(), keys, {})))


def placed_on(found):
    return [int(one.node_key, 16) for one in found.found.placements if one.node_key]


def test_a_new_node_gets_a_system_allocation():
    work = running(range(10))
    work.nodes[key_of(10)] = node(10)

    found = reconcile(work)

    assert (placed_on(found), found.stopped_ids) == ([10], [])


@pytest.mark.parametrize(
    "closed",
    [
        node(0, scheduling_eligibility="ineligible"),
        node(0, status=NodeStatus.INITIALIZING),
        node(0, status=NodeStatus.DOWN),
        node(0, datacenter="dc2"),
        draining(0),
    ],
)
def test_an_unready_ineligible_or_foreign_node_gets_no_system_allocation(closed):
    work = Work(SYSTEM)
    work.nodes = {key_of(0): closed}

    assert reconcile(work).is_nothing()


@pytest.mark.parametrize("is_purged", [False, True])
def test_an_allocation_on_a_down_or_purged_node_is_lost_and_not_replaced(is_purged):
    work = running([0, 1]).set_down(0)
    if is_purged:
        del work.nodes[key_of(0)]

    found = reconcile(work)

    assert [(stop.id, stop.is_lost) for stop in found.found.stops] == [("a000", True)]
    assert not found.placed


def test_an_allocation_marked_to_migrate_is_stopped():
    """On an eligible node, the work is placed again."""
    work = running([0, 1]).change(0, desired_transition=MARK)
    work.nodes[key_of(0)] = draining(0)

    found = reconcile(work)

    assert found.stopped_ids == ["a000", "a001"]
    assert found.texts == {"alloc not needed as node is tainted"}
    (wanted,) = found.found.placements
    assert (wanted.node_key, wanted.previous) == (key_of(1), work.allocations[1])


@pytest.mark.parametrize("wanted", [SYSTEM, changed(SYSTEM), with_command(SYSTEM)])
def test_an_allocation_on_a_draining_node_runs_until_it_is_marked(wanted):
    work = running([0], wanted=wanted)
    work.nodes[key_of(0)] = draining(0)

    assert reconcile(work).is_nothing()


@pytest.mark.parametrize(
    "closed",
    [
        node(0, scheduling_eligibility="ineligible"),
        node(0, status=NodeStatus.INITIALIZING),
        draining(0, ignore_system_jobs=True),
    ],
)
@pytest.mark.parametrize(
    "wanted",
    [
        SYSTEM,
        changed(SYSTEM),
        with_command(SYSTEM),
        changed(SYSTEM, datacenters=("dc2",)),
    ],
)
def test_an_allocation_on_a_closed_node_ignores_job_updates(closed, wanted):
    work = running([0], wanted=wanted)
    work.nodes[key_of(0)] = closed

    assert reconcile(work).is_nothing()


def test_an_allocation_on_a_closed_node_stops_when_the_job_changes_its_pool():
    work = running([0], wanted=changed(SYSTEM, node_pool="gpu"))
    work.set_nodes(0, scheduling_eligibility="ineligible")

    assert reconcile(work).stopped_ids == ["a000"]


def test_an_allocation_stops_when_its_node_leaves_the_jobs_datacenters():
    found = reconcile(running([0]).set_nodes(0, datacenter="dc2"))

    assert found.stopped_ids == ["a000"]
    assert not found.placed


@pytest.mark.parametrize("is_purged", [False, True])
def test_a_stopped_or_purged_job_has_all_its_allocations_stopped(is_purged):
    work = running(range(3)).set_down(2)
    work.job = None if is_purged else replace(SYSTEM, stop=True)

    found = reconcile(work)

    assert found.stopped_ids == ["a000", "a001", "a002"]
    assert [stop.id for stop in found.found.stops if stop.is_lost] == ["a002"]


def test_a_failed_allocation_is_replaced_on_the_same_node():
    work = running([0]).change(0, **failed())

    (wanted,) = reconcile(work).found.placements

    assert wanted.previous == work.allocations[0]
    assert wanted.node_key == key_of(0)
    assert not wanted.is_rescheduling


def test_the_last_ended_allocation_is_the_predecessor():
    work = running([0, 0, 0]).change(0, **failed())
    first, second, third = work.allocations
    work.allocations = [replace(third, next_allocation="gone"), second, first]

    (wanted,) = reconcile(work).found.placements

    assert wanted.previous == second


def test_each_group_is_placed_with_its_count_on_every_node():
    wanted = job(group("a", 1), group("b", 2), kind=JobType.SYSTEM)
    work = Work(wanted)
    work.nodes = {key_of(number): node(number) for number in range(2)}

    found = reconcile(work)

    assert finish(found.found.queued()) == {"a": 2, "b": 4}


def test_a_duplicate_allocation_on_one_node_is_stopped():
    found = reconcile(running([0, 0]))

    assert found.stopped_ids == ["a001"]
    assert not found.placed


def test_an_allocation_with_an_index_beyond_the_count_is_stopped():
    work = running([0]).change(0, name="job.web[1]")

    found = reconcile(work)

    assert (found.stopped_ids, placed_on(found)) == (["a000"], [0])
