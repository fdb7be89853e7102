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


def test_a_new_node_gets_one():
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
def test_a_node_that_takes_nothing_gets_nothing(closed):
    work = Work(SYSTEM)
    work.nodes = {key_of(0): closed}

    assert reconcile(work).is_nothing()


@pytest.mark.parametrize("is_purged", [False, True])
def test_what_is_on_a_lost_node_is_lost(is_purged):
    work = running([0, 1]).set_down(0)
    if is_purged:
        del work.nodes[key_of(0)]

    found = reconcile(work)

    assert [(stop.id, stop.is_lost) for stop in found.found.stops] == [("a000", True)]
    assert not found.placed


def test_what_is_marked_stops():
    """On an eligible node, the work is placed again."""
    work = running([0, 1]).change(0, desired_transition=MARK)
    work.nodes[key_of(0)] = draining(0)

    found = reconcile(work)

    assert found.stopped_ids == ["a000", "a001"]
    assert found.texts == {"alloc not needed as node is tainted"}
    (wanted,) = found.found.placements
    assert (wanted.node_key, wanted.previous) == (key_of(1), work.allocations[1])


@pytest.mark.parametrize("wanted", [SYSTEM, changed(SYSTEM), with_command(SYSTEM)])
def test_what_is_on_a_draining_node_is_left_until_it_is_marked(wanted):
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
def test_on_a_closed_node_it_runs_on_whatever_has_changed(closed, wanted):
    work = running([0], wanted=wanted)
    work.nodes[key_of(0)] = closed

    assert reconcile(work).is_nothing()


def test_a_closed_node_is_left_when_the_job_moves_to_another_pool():
    work = running([0], wanted=changed(SYSTEM, node_pool="gpu"))
    work.set_nodes(0, scheduling_eligibility="ineligible")

    assert reconcile(work).stopped_ids == ["a000"]


def test_a_node_that_the_job_does_not_want_any_more_is_left():
    found = reconcile(running([0]).set_nodes(0, datacenter="dc2"))

    assert found.stopped_ids == ["a000"]
    assert not found.placed


@pytest.mark.parametrize("is_purged", [False, True])
def test_a_job_that_is_not_wanted_stops(is_purged):
    work = running(range(3)).set_down(2)
    work.job = None if is_purged else replace(SYSTEM, stop=True)

    found = reconcile(work)

    assert found.stopped_ids == ["a000", "a001", "a002"]
    assert [stop.id for stop in found.found.stops if stop.is_lost] == ["a002"]


def test_what_failed_is_placed_again_where_it_was():
    work = running([0]).change(0, **failed())

    (wanted,) = reconcile(work).found.placements

    assert wanted.previous == work.allocations[0]
    assert wanted.node_key == key_of(0)
    assert not wanted.is_rescheduling


def test_the_last_one_that_ended_is_the_previous_one():
    work = running([0, 0, 0]).change(0, **failed())
    first, second, third = work.allocations
    work.allocations = [replace(third, next_allocation="gone"), second, first]

    (wanted,) = reconcile(work).found.placements

    assert wanted.previous == second


def test_every_group_has_its_own():
    wanted = job(group("a", 1), group("b", 2), kind=JobType.SYSTEM)
    work = Work(wanted)
    work.nodes = {key_of(number): node(number) for number in range(2)}

    found = reconcile(work)

    assert finish(found.found.queued()) == {"a": 2, "b": 4}


def test_two_of_one_name_on_one_node_are_one_too_many():
    found = reconcile(running([0, 0]))

    assert found.stopped_ids == ["a001"]
    assert not found.placed


def test_a_name_that_is_not_wanted_stops():
    work = running([0]).change(0, name="job.web[1]")

    found = reconcile(work)

    assert (found.stopped_ids, placed_on(found)) == (["a000"], [0])
