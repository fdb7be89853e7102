"""Tests that a returning node takes back no allocation that would displace healthy work or
could not start.
"""

import pytest
from msgspec.structs import replace

from nodestate.model.allocation import TaskEvent, TaskState
from nodestate.model.node import NodeAddress, NodeNetwork, NodeStatus
from nodestate.model.versions import HARMLESS_RETURNS_VERSION
from nodestate.planning import roster
from tests.build import set_version
from tests.fsm.versions import around
from tests.planning.clusters import roomy
from tests.planning.doubting import (
    BATCH,
    FENCED,
    IN_PLACE,
    NEVER_TWO,
    PATIENT,
    STATELESS,
    STICKY,
    SYSTEM,
    Doubting,
    job,
    numbers,
    running,
    scale,
    spread_over,
)
from tests.planning.rolling import with_group

PORT = {"Networks": [{"DynamicPorts": [{"Label": "http"}]}]}
OLD = "10.0.0.1"
NEW = "10.0.0.2"


@around(HARMLESS_RETURNS_VERSION)
def test_a_service_at_its_count_takes_no_lost_allocation_back(version, is_new):
    cluster = spread_over(1, 1)
    set_version(cluster.state, version)
    scale(cluster.lose(1).rest(), 1)

    assert numbers(cluster.back(1).rest()) == ([1] if is_new else [0])


@pytest.mark.sweep
@pytest.mark.parametrize("silence", ["lose", "cut"])
@pytest.mark.parametrize(
    ("count", "left"), [(2, [3, 4]), (3, [0, 3, 4]), (4, [0, 1, 3, 4])]
)
def test_a_returning_node_takes_back_only_as_many_instances_as_the_service_lacks(
    silence, count, left
):
    cluster = spread_over(3, 2)
    scale(getattr(cluster, silence)(1).rest(), count)

    assert numbers(cluster.back(1).rest()) == left


@pytest.mark.sweep
@pytest.mark.parametrize("roster_min", [0, 64])
@pytest.mark.parametrize("fields", [STICKY, NEVER_TWO])
@pytest.mark.parametrize(("count", "left"), [(1, [2]), (2, [2, 3]), (3, [0, 2, 3])])
def test_a_scale_down_in_a_network_doubt_keeps_the_instances_that_serve(
    monkeypatch, roster_min, fields, count, left
):
    monkeypatch.setattr(roster, "ROSTER_ALLOCATIONS_MIN", roster_min)
    cluster = scale(spread_over(2, 2, **fields).cut(1).rest(), count)

    assert numbers(cluster) == left
    assert numbers(cluster.back(1).after(60)) == left


@pytest.mark.sweep
@pytest.mark.parametrize("fields", [STICKY, NEVER_TWO, IN_PLACE])
def test_scaling_down_and_up_starts_no_second_copy_of_an_unknown_instance(fields):
    cluster = scale(spread_over(1, 1, **fields).cut(1).rest(), 1).add(roomy(3))

    cluster.register(with_group(cluster.job, count=2)).lead()

    assert numbers(cluster) == [0, 1]
    assert [one.index for one in cluster.started() if not one.is_unknown] == [1]


def test_batch_work_in_a_network_doubt_is_scaled_down_by_index():
    cluster = scale(spread_over(1, 1, **BATCH).cut(1).rest(), 1)

    assert numbers(cluster) == [0]


@pytest.mark.parametrize(("first", "second"), [(1, 2), (2, 1)])
def test_after_a_scale_down_the_first_node_to_return_keeps_its_instance_whatever_the_index(
    first, second
):
    cluster = scale(spread_over(1, 1).lose(1, 2).rest(), 1)

    cluster.set_status(first, NodeStatus.INITIALIZING).lead()
    cluster.back(second).rest().back(first).rest()

    assert numbers(cluster) == [first - 1]


def test_an_instance_that_was_replaced_under_another_index_stays_lost():
    cluster = scale(spread_over(1, 1).lose(1, 2).rest(), 1)
    cluster.add(roomy(3)).rest()

    cluster.set_status(2, NodeStatus.INITIALIZING)

    assert numbers(cluster) == [0]


@pytest.mark.parametrize(("count", "left"), [(1, [0]), (2, [0, 1])])
def test_lost_batch_work_is_taken_back_only_if_its_index_is_within_the_count(
    count, left
):
    cluster = scale(spread_over(2, 1, **BATCH).lose(1).rest(), count)

    assert numbers(cluster.back(1).rest()) == left


def test_an_instance_with_a_disconnect_block_displaces_no_healthy_one():
    cluster = scale(spread_over(1, 1, **PATIENT).lose(1).rest().after(60), 1)

    assert numbers(cluster.back(1).rest()) == [1]


def without_the_first(count, **fields):
    """Instance 0 was lost with node 1, and scaled away. That node is back, and has room."""
    cluster = spread_over(*[1] * (count + 1), **fields).lose(1).rest().after(60)
    scale(cluster, count).back(1).after(60)
    return cluster.set_eligibility(1, "eligible").set_eligibility(2, "eligible")


@pytest.mark.slow
@pytest.mark.parametrize("roster_min", [0, 64])
@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize(
    ("block", "user"), [({}, ""), ({}, "new"), (FENCED, ""), (PATIENT, "")]
)
def test_a_sticky_instance_that_outlasted_a_lower_index_keeps_its_node_after_being_down(
    monkeypatch, roster_min, count, block, user
):
    monkeypatch.setattr(roster, "ROSTER_ALLOCATIONS_MIN", roster_min)
    cluster = without_the_first(count, **STICKY, **block)
    (old,) = cluster.on(2)
    cluster.lose(1, 2).rest()
    cluster.register(job(user=user, Count=count, **STICKY, **block)).after(60)

    cluster.back(1).after(5).back(2).after(60)

    new = min(cluster.live(), key=lambda one: one.index)
    assert new.node_key == old.node_key
    assert old.id in (new.id, new.previous_allocation)


def test_a_single_writer_with_an_index_above_the_count_is_waited_for():
    cluster = without_the_first(1, **FENCED)

    assert not cluster.lose(2).lead().live()
    assert numbers(cluster.after(60)) == [1]


def test_a_lost_instance_is_taken_back_if_the_other_instance_has_failed():
    cluster = scale(spread_over(1, 1).lose(1).rest(), 1)
    cluster.fail(*cluster.live()).lead()

    assert numbers(cluster.back(1).rest()) == [0]


def test_a_lost_instance_is_taken_back_whatever_other_groups_run():
    cluster = spread_over(2)
    (group,) = cluster.job.task_groups
    other = replace(group, name="other")
    cluster.add(roomy(2)).register(replace(cluster.job, task_groups=(group, other)))
    cluster.rest().set_eligibility(2, "ineligible").lose(1).rest()
    fewer = replace(cluster.job, task_groups=(replace(group, count=1), other))

    cluster.register(fewer).rest().back(1).rest()

    assert [one.name for one in cluster.on(1) if not one.is_terminal] == ["job.g[0]"]


def test_an_unknown_replacement_does_not_make_another_instance_surplus():
    cluster = spread_over(1, 1).add(roomy(3)).cut(1).rest()
    cluster.cut(2, 3).rest().back(1).rest()

    assert [one.is_unknown for one in cluster.on(2)] == [True]


def test_a_second_unknown_instance_is_replaced_like_the_first():
    cluster = spread_over(1, 1).add(roomy(3)).cut(1).rest()

    (second,) = cluster.cut(2).rest().on(2)

    assert second.next_allocation in {one.id for one in cluster.on(3)}


def test_a_lost_instance_is_taken_back_while_another_is_on_a_silent_node():
    cluster = spread_over(1, 1, 1, **PATIENT).lose(1).rest().after(60)
    scale(cluster.lose(2).rest(), 2)

    cluster.back(1).rest()

    assert cluster.original.client_status == "running"
    assert numbers(cluster) == [0, 2]


def test_an_unknown_instance_never_replaced_is_replaced_before_one_whose_replacement_was_lost():
    cluster = spread_over(1, 1, 1).add(roomy(4)).cut(1).rest()
    scale(cluster.lose(4).cut(2).rest(), 2)

    (new,) = cluster.add(roomy(5)).rest().on(5)

    assert [one.next_allocation for one in cluster.on(2)] == [new.id]


def machine(*addresses, status=NodeStatus.INITIALIZING, number=1):
    node = roomy(number, status=status)
    offered = [NodeAddress(alias="default", address=one) for one in addresses]
    networks = [NodeNetwork(mode="host", addresses=offered)]
    return replace(
        node, node_resources=replace(node.node_resources, node_networks=networks)
    )


def listening(**fields):
    cluster = Doubting().add(machine(OLD, status=NodeStatus.READY))
    return cluster.register(job(**PORT, **fields)).rest()


@pytest.mark.sweep
@pytest.mark.parametrize("silence", ["lose", "cut"])
@pytest.mark.parametrize("fields", [STATELESS, STICKY, BATCH, SYSTEM])
def test_work_on_an_address_that_is_gone_is_replaced_at_once(silence, fields):
    cluster = listening(**fields)
    getattr(cluster, silence)(1).rest()

    cluster.add(machine(NEW)).lead().back(1).lead()

    if fields is SYSTEM:
        cluster.rest()
    (new,) = cluster.live()
    assert new.allocated_resources.shared.ports[0].host_ip == NEW
    assert new.reschedule_tracker is None


@around(HARMLESS_RETURNS_VERSION)
def test_work_on_a_vanished_address_stays_lost_from_the_new_state_version_on(
    version, is_new
):
    cluster = listening()
    set_version(cluster.state, version)

    cluster.lose(1).rest().add(machine(NEW))

    assert cluster.statuses() == ["lost" if is_new else "unknown"]


@around(HARMLESS_RETURNS_VERSION)
def test_doubted_work_migrates_off_an_old_address_from_the_new_state_version_on(
    version, is_new
):
    cluster = listening()
    set_version(cluster.state, version)

    cluster.cut(1).rest().add(machine(NEW))

    assert cluster.original.is_migrating is is_new


@pytest.mark.parametrize("silence", ["lose", "cut"])
def test_work_runs_on_if_the_node_still_has_its_address(silence):
    cluster = getattr(listening(), silence)(1).rest()

    assert cluster.add(machine(NEW, OLD)).back(1).rest().statuses() == ["running"]


def test_work_without_ports_is_taken_back_on_any_address():
    cluster = Doubting().add(machine(OLD, status=NodeStatus.READY))
    cluster.register(job(Networks=[{"Mode": "host"}])).rest().lose(1).rest()

    assert cluster.add(machine(NEW)).statuses() == ["unknown"]


@pytest.mark.parametrize("silence", ["lose", "cut"])
def test_finished_batch_work_on_an_address_that_is_gone_does_not_run_again(silence):
    cluster = listening(**BATCH)
    cluster.add(machine("10.0.0.9", status=NodeStatus.READY, number=2))
    getattr(cluster, silence)(1, 2).rest().back(2).rest()
    done = TaskState(state="dead", events=(TaskEvent(type="Terminated"),))

    cluster.add(machine(NEW)).add(roomy(3, cpu=1)).lead()
    assert not [one for one in cluster.started() if one.id != cluster.original.id]
    cluster.report(
        cluster.original, client_status="complete", task_states={"app": done}
    )

    assert not cluster.started()
    assert not cluster.back(1).after(60).live()


def replaced_before_its_report(new_number):
    """Batch work was lost with its address, and its agent has not yet said how it ended."""
    cluster = listening(**BATCH).lose(1).rest().after(60).add(machine(NEW))
    if new_number == 1:
        cluster.back(1)  # by a heartbeat that the cut has held up
    else:
        cluster.add(machine("10.0.0.9", status=NodeStatus.READY, number=2))
    return cluster.lead()


@pytest.mark.parametrize("new_number", [1, 2])
@pytest.mark.parametrize(("end", "started_count"), [("complete", 0), ("failed", 1)])
def test_lost_batch_work_is_repeated_only_after_its_returned_agent_reports(
    new_number, end, started_count
):
    cluster = replaced_before_its_report(new_number)
    assert [one.node_key for one in cluster.live()] == [cluster.key(new_number)]
    assert not cluster.started()
    dead = TaskState(state="dead", events=(TaskEvent(type="Terminated"),))

    cluster.report(cluster.original, client_status=end, task_states={"app": dead})

    assert len(cluster.lead().started()) == len(cluster.live()) == started_count


@around(HARMLESS_RETURNS_VERSION)
def test_the_wait_for_a_report_of_lost_batch_work_has_a_limit(version, is_new):
    cluster = listening(**BATCH)
    set_version(cluster.state, version)
    cluster.cut(1).rest().end_doubt(1).rest()

    (new,) = cluster.back(1).lead().live()

    limit_ns = new.waits_for.limit if new.waits_for else 0
    assert limit_ns / 1e9 == pytest.approx(35 if is_new else 0, abs=1)


def test_lost_batch_work_is_repeated_at_once_while_its_node_stays_down():
    cluster = running(job(**BATCH), 2).lose(1).lead()

    assert [one.node_key for one in cluster.started()] == [cluster.key(2)]
