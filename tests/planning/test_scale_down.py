"""Tests which instances a group has after its count has changed."""

import pytest

from nodestate.model.command import MarkAllocations, SetHold
from nodestate.model.holds import SHUTDOWN
from nodestate.model.node import DrainStrategy
from nodestate.planning import roster
from tests.planning.clusters import roomy
from tests.planning.doubting import (
    BATCH,
    FENCED,
    IN_PLACE,
    NEVER_TWO,
    PATIENT,
    STATELESS,
    STICKY,
    job,
    numbers,
    scale,
    spread_over,
)
from tests.planning.flaky import HOUR_NS

NO_ATTEMPTS = {"ReschedulePolicy": {"Attempts": 0, "Unlimited": False}}
CANARY = {"Update": {"Canary": 1, "MaxParallel": 1}}


@pytest.fixture(autouse=True, params=[0, 64], ids=["roster", "from scratch"])
def _with_and_without_a_roster(request, monkeypatch):
    monkeypatch.setattr(roster, "ROSTER_ALLOCATIONS_MIN", request.param)


def live_ids(cluster):
    return [one.id for one in cluster.live()]


@pytest.mark.sweep
@pytest.mark.parametrize(("silent", "drained"), [(1, 2), (2, 1)])
@pytest.mark.parametrize(
    ("fields", "has_spare"),
    [(STICKY, False), (STICKY, True), (NEVER_TWO, True), (STATELESS, False)],
)
def test_an_unknown_instance_outlasts_an_instance_on_a_draining_node(
    fields, has_spare, silent, drained
):
    cluster = spread_over(1, 1, **fields)
    (staying,) = cluster.on(silent)
    if has_spare:
        cluster.add(roomy(3))

    scale(cluster.cut(silent).rest().drain(drained).rest(), 1)
    cluster.set_eligibility(silent, "eligible").back(silent).after(60)

    assert live_ids(cluster) == [staying.id]


@pytest.mark.sweep
@pytest.mark.parametrize(("silent", "drained"), [(1, 2), (2, 1)])
@pytest.mark.parametrize("silent_s", [0, 60])
def test_a_disconnected_instance_outlasts_an_instance_on_a_draining_node(
    silent_s, silent, drained
):
    cluster = spread_over(1, 1, **STICKY, **PATIENT)
    (staying,) = cluster.on(silent)

    scale(cluster.lose(silent).rest().after(silent_s).drain(drained).rest(), 1)
    cluster.set_eligibility(silent, "eligible").back(silent).after(60)

    assert live_ids(cluster) == [staying.id]


@pytest.mark.sweep
@pytest.mark.parametrize("count", [0, 1])
def test_without_a_drain_a_disconnected_instance_is_scaled_away(count):
    cluster = spread_over(1, 1, **STICKY, **PATIENT).lose(2).rest()

    assert numbers(scale(cluster, count)) == list(range(count))


def test_the_drain_goes_on_if_the_disconnected_instance_never_returns():
    cluster = spread_over(1, 1, **STICKY, **PATIENT)
    scale(cluster.lose(2).rest().drain(1).rest(), 1)

    cluster.add(roomy(3)).after(3600).after(60)

    assert live_ids(cluster) == [one.id for one in cluster.on(3)] != []


def test_a_scale_down_keeps_a_sticky_instance_that_waits_for_its_nodes_reboot():
    cluster = spread_over(1, 1, **STICKY)
    drain = DrainStrategy(deadline=HOUR_NS)
    cluster.do(
        SetHold, key=cluster.key(1), owner=SHUTDOWN, drain=drain, wait_ns=HOUR_NS
    )

    cluster.register(job(Count=1, **STICKY)).settle()

    assert numbers(cluster) == [0]


def test_an_unknown_instance_outlasts_an_instance_that_a_user_has_stopped():
    cluster = spread_over(1, 1, **STICKY).cut(1).rest()
    (stopped,) = cluster.on(2)

    cluster.ask(MarkAllocations, ids=(stopped.id,))

    assert numbers(scale(cluster, 1)) == [0]


@pytest.mark.sweep
@pytest.mark.parametrize("user", ["", "new"])
def test_a_scale_down_stops_unmarked_instances_of_a_draining_node_before_higher_indexes(
    user,
):
    cluster = spread_over(4, 6, **STICKY).drain(1)

    cluster.register(job(user=user, Count=9, **STICKY)).settle()

    assert {3, 9} & set(numbers(cluster)) == {9}


@pytest.mark.sweep
@pytest.mark.parametrize("fields", [STICKY, STATELESS])
def test_a_scale_down_stops_the_unknown_instance_on_a_draining_node_first(fields):
    cluster = spread_over(1, 1, **fields).cut(1, 2).rest().drain(1)

    cluster.register(job(Count=1, **fields)).settle()

    assert numbers(cluster) == [1]


@pytest.mark.parametrize("fields", [IN_PLACE, BATCH])
def test_batch_work_and_groups_with_replace_false_are_scaled_down_by_index(fields):
    cluster = spread_over(1, 1, **fields).cut(1).rest().drain(1)

    cluster.register(job(Count=1, **fields)).settle()

    assert numbers(cluster) == [0]


def test_a_disconnected_canary_with_an_index_beyond_the_count_is_waited_for():
    fields = {"Update": {"Canary": 1, "MaxParallel": 1}, **STICKY, **PATIENT}
    cluster = scale(spread_over(1, 1, **fields).lose(1).rest(), 1).add(roomy(3))
    cluster.register(job(user="new", **fields)).rest()
    (canary,) = cluster.on(3)
    assert canary.index == 1

    cluster.lose(3).rest()

    assert canary.id in live_ids(cluster)


@pytest.mark.sweep
@pytest.mark.parametrize("fields", [STICKY, STATELESS])
def test_an_outdated_allocation_that_survives_a_scale_down_passes_its_index_to_its_successor(
    fields,
):
    cluster = spread_over(1, 1, **fields)
    (staying,) = cluster.on(2)
    cluster.drain(1).register(job(user="new", **fields)).rest()
    assert live_ids(cluster) == [staying.id]

    cluster.drain(2, -1).rest().set_eligibility(2, "eligible").rest()

    (successor,) = cluster.live()
    assert successor.index == 1
    assert successor.previous_allocation == staying.id


@pytest.mark.sweep
@pytest.mark.parametrize("count", [0, 1])
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_scale_up_brings_back_no_index_beyond_the_count(is_lost, count):
    cluster = spread_over(2, 1, **STICKY)
    (cluster.lose(2) if is_lost else cluster.drain(2, -1)).rest()
    scale(cluster, count).add(roomy(3)).rest()

    assert numbers(scale(cluster, count + 1)) == list(range(count + 1))


def test_a_higher_index_kept_by_a_scale_down_keeps_its_disk_at_a_scale_up():
    cluster = spread_over(2, 1, **STICKY)
    (staying,) = cluster.on(2)
    cluster.drain(1).register(job(user="new", **STICKY)).rest()

    scale(cluster.drain(2, -1).rest(), 2).set_eligibility(2, "eligible").rest()

    assert staying.id in {one.previous_allocation for one in cluster.live()}


@pytest.mark.sweep
@pytest.mark.parametrize("count", [0, 1])
def test_a_scale_up_brings_back_no_disconnected_index_beyond_the_count(count):
    cluster = spread_over(2, 1, **STICKY, **PATIENT).lose(2).rest()
    scale(cluster, count).after(20).add(roomy(3)).rest()

    assert numbers(scale(cluster, count + 1)) == list(range(count + 1))


def test_restarting_a_stopped_job_brings_back_no_index_beyond_the_count():
    cluster = scale(spread_over(2, 1, **STICKY).drain(2, -1).rest(), 2)

    cluster.deregister().rest().add(roomy(3)).register(job(Count=2, **STICKY)).rest()

    assert numbers(cluster) == [0, 1]


def test_an_index_lost_during_a_scale_down_does_not_return_at_a_scale_up():
    cluster = scale(spread_over(2, 1, **STICKY).lose(2), 1).add(roomy(3))

    assert numbers(scale(cluster, 2)) == [0, 1]


@pytest.mark.sweep
@pytest.mark.parametrize("is_lost_first", [False, True])
@pytest.mark.parametrize("fields", [NO_ATTEMPTS, STATELESS])
def test_a_failed_instance_that_was_scaled_away_does_not_count_towards_the_count(
    fields, is_lost_first
):
    cluster = spread_over(1, 1, **fields)
    cluster.fail(*cluster.on(2)).rest()
    if is_lost_first:
        cluster.lose(1).rest()

    scale(cluster, 1).add(roomy(3)).lose(1).rest()

    assert numbers(cluster) == [0]


@pytest.mark.sweep
@pytest.mark.parametrize(("lost", "failing"), [(1, 2), (2, 1)])
def test_an_instance_that_fails_before_its_update_keeps_its_place(lost, failing):
    cluster = spread_over(1, 1, **STICKY, **CANARY).lose(lost).rest()
    (staying,) = cluster.register(job(user="new", **STICKY, **CANARY)).rest().live()

    cluster.fail(staying).rest().set_eligibility(failing, "eligible").after(60)

    assert [one.previous_allocation for one in cluster.instances()] == [staying.id]


def test_a_batch_scale_down_reruns_a_failed_index_and_stops_the_surplus_one():
    cluster = spread_over(1, 1, **BATCH).add(roomy(3))

    assert numbers(scale(cluster.fail(*cluster.on(1)).rest(), 1)) == [0]


def test_surplus_batch_work_stays_only_if_a_lower_index_finished_this_version():
    cluster = spread_over(1, 1, **BATCH).add(roomy(3))
    cluster.report(*cluster.on(1), client_status="complete").rest()
    assert numbers(scale(cluster, 1)) == [1]

    assert numbers(cluster.register(job(user="new", **BATCH)).rest()) == [0]


def test_a_finished_batch_index_is_not_rerun_while_an_index_beyond_the_count_runs_instead():
    cluster = spread_over(1, 1, 1, **BATCH).add(roomy(4))
    cluster.report(*cluster.on(1), client_status="complete").fail(*cluster.on(2))

    assert numbers(scale(cluster.rest(), 2)) == [1, 2]


def test_a_finished_batch_index_is_rerun_if_the_index_running_beyond_the_count_is_lost():
    cluster = spread_over(1, 1, **BATCH).add(roomy(3))
    scale(cluster.report(*cluster.on(1), client_status="complete").rest(), 1)

    assert numbers(cluster.lose(2).rest()) == [0]


def test_a_scale_down_that_stops_a_replacement_also_stops_its_unknown_original():
    cluster = spread_over(1, 1, **PATIENT).add(roomy(3)).lose(1).rest().after(60)
    assert numbers(cluster) == [0, 0, 1]

    cluster.drain(3).register(job(Count=1, **PATIENT))
    cluster.evaluate(cluster.pending()[0])

    assert numbers(cluster) == [1]


def test_a_replaced_unknown_original_does_not_keep_its_index_in_a_scale_down():
    cluster = spread_over(1, 1, **PATIENT).add(roomy(3)).lose(1).rest().after(60)
    cluster.drain(3, -1).rest().drain(2)

    assert numbers(cluster.register(job(Count=1, **PATIENT)).settle()) == [1]


@pytest.mark.parametrize("kind", ["service", "batch"])
def test_scaling_down_and_up_replaces_a_lost_index_only_once_it_must_have_stopped(kind):
    cluster = spread_over(1, 2, kind=kind, **FENCED).lose(2).rest()

    scale(scale(cluster, 1).add(roomy(3)), 2)

    assert numbers(cluster) == [0]
    assert numbers(cluster.after(3600)) == [0, 1]


def test_a_scale_down_keeps_a_lost_index_rather_than_a_failed_one():
    cluster = spread_over(1, 1, **NO_ATTEMPTS).add(roomy(3))
    cluster.register(job(Count=1, **NO_ATTEMPTS))

    assert numbers(cluster.fail(*cluster.on(1)).lose(2).rest()) == [1]


def test_versions_of_a_purged_job_do_not_affect_which_index_a_scale_down_keeps():
    cluster = spread_over(1)
    cluster.register(job(Name="other")).add(roomy(2)).rest()
    cluster.deregister(is_purge=True).rest().register(job(Count=2)).rest()
    cluster.set_eligibility(2, "ineligible")
    cluster.fail(cluster.instances()[0]).rest().lose(2).rest()

    assert numbers(scale(cluster, 1).add(roomy(3)).rest()) == [1]


def test_restarting_a_job_waits_until_a_lost_higher_index_must_have_stopped():
    cluster = scale(spread_over(1, 1, **FENCED).drain(1, -1).rest(), 1)
    cluster.lose(2).rest().deregister().rest().add(roomy(3))

    assert numbers(cluster.register(job(**FENCED)).rest()) == []
    assert numbers(cluster.after(120)) == [0]


def test_an_unknown_original_of_a_finished_index_does_not_come_back():
    cluster = spread_over(1, 1, **BATCH, **PATIENT).add(roomy(3))
    cluster.lose(1).rest().after(60).report(*cluster.on(3), client_status="complete")

    assert numbers(scale(cluster, 1).back(1).rest()) == [1]


def test_restarting_a_job_waits_for_no_lost_index_that_was_scaled_away():
    cluster = scale(spread_over(1, 1, **FENCED).lose(2).rest(), 1).add(roomy(3))

    assert numbers(cluster.deregister().rest().register(job(**FENCED)).rest()) == [0]


@pytest.mark.parametrize(("disk", "count"), [({}, 0), ({}, 1), (STICKY, 1)])
def test_a_scale_up_waits_for_no_lost_index_beyond_the_count(disk, count):
    cluster = scale(spread_over(2, 1, **FENCED, **disk).lose(2).rest(), count)

    assert numbers(scale(cluster.add(roomy(3)), 2)) == [0, 1]


def test_scaling_down_and_up_does_not_end_the_wait_for_a_lost_higher_index():
    cluster = scale(spread_over(1, 2, **FENCED).drain(1, -1).rest(), 2)
    scale(cluster.lose(2).rest(), 1).add(roomy(3))

    assert numbers(scale(cluster, 2)) == []
    assert numbers(cluster.after(120)) == [0, 1]


def test_a_running_higher_index_survives_a_job_stop_undone_before_planning():
    cluster = scale(spread_over(1, 1).drain(1, -1).rest(), 1).add(roomy(3))
    wanted = cluster.job

    assert numbers(cluster.deregister().register(wanted).rest()) == [1]


def test_a_scale_up_from_zero_waits_until_a_lost_higher_index_must_have_stopped():
    cluster = scale(spread_over(1, 1, **FENCED).drain(1, -1).rest(), 1)
    scale(cluster.lose(2).rest(), 0).add(roomy(3))

    assert numbers(scale(cluster, 1)) == []
    assert numbers(cluster.after(120)) == [0]


def test_restarting_a_job_waits_for_a_lost_sticky_index_that_missed_its_update():
    changed = job(user="new", **FENCED, **STICKY)
    cluster = spread_over(1, 1, **FENCED, **STICKY).drain(1).register(changed).rest()
    cluster.lose(2).rest().deregister().rest().add(roomy(3))

    assert numbers(cluster.register(changed).rest()) == []


def test_scaling_to_0_and_up_waits_for_a_lost_sticky_index_that_missed_its_update():
    changed = job(user="new", **FENCED, **STICKY)
    cluster = spread_over(1, 1, **FENCED, **STICKY).drain(1).register(changed).rest()
    scale(cluster.lose(2).rest(), 0).add(roomy(3))

    assert numbers(scale(cluster, 1)) == []
    assert numbers(cluster.after(120)) == [0]


def test_restarting_a_job_does_not_wait_for_a_higher_index_that_was_drained():
    cluster = scale(spread_over(1, 1, **FENCED).drain(1, -1).rest(), 1)
    cluster.drain(2, -1).rest().deregister().rest().add(roomy(3))

    assert numbers(cluster.register(job(**FENCED)).rest()) == [0]


def test_a_removed_group_comes_back_without_its_higher_index():
    cluster = scale(spread_over(1, 1).drain(1, -1).rest(), 1).lose(2).rest()
    cluster.register(job(Name="other")).rest().register(job())

    assert numbers(cluster.add(roomy(3)).rest()) == [0]


def test_a_job_stop_from_before_a_lost_instance_began_does_not_discard_the_instances_index():
    cluster = spread_over(1).deregister().rest().add(roomy(2)).register(job()).rest()
    cluster.set_eligibility(2, "ineligible")
    scale(cluster.add(roomy(3)), 2).set_eligibility(3, "ineligible")
    scale(cluster.drain(2, -1).rest(), 1).lose(3).rest()

    assert numbers(cluster.add(roomy(4)).rest()) == [1]


def test_the_wait_for_a_lost_higher_index_ends_exactly_at_its_wait_until():
    cluster = scale(spread_over(1, 1, **FENCED).drain(1, -1).rest(), 1)
    scale(scale(cluster.lose(2).rest(), 0).add(roomy(3)), 1)
    waits = [one.wait_until.ns for one in cluster.state.evaluations.values()]
    cluster.now_ns = max(waits)

    assert numbers(cluster.rest()) == [0]


def test_a_draining_higher_index_with_a_failed_copy_survives_an_undone_job_stop():
    cluster = scale(spread_over(1, 1).drain(1, -1).rest(), 1).add(roomy(3))
    cluster.drain(2, start_first=True).move()
    cluster.settle().fail(*cluster.on(3))
    cluster.deregister().register(job()).add(roomy(4))

    assert numbers(cluster.rest()) == [1]
