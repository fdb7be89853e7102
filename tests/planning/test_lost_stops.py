"""An allocation that is both stopped and lost keeps the reason for its stop."""

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.allocation import StopReason
from nodestate.model.node import NodeStatus
from nodestate.planning.forecast import dry_run
from tests.planning.clusters import roomy
from tests.planning.doubting import (
    BATCH,
    PATIENT,
    STATELESS,
    STICKY,
    SYSTEM,
    job,
    running,
    scale,
    spread_over,
)
from tests.steps import finish


def fate(cluster, allocation):
    stored = cluster.state.allocations[allocation.id]
    return stored.client_status, stored.desired_description


@pytest.mark.parametrize("is_stop_planned", [False, True])
@pytest.mark.parametrize("fields", [STATELESS, BATCH, SYSTEM])
def test_lost_work_of_a_stopped_job_is_not_taken_back_after_the_job_is_run_again(
    fields, is_stop_planned
):
    cluster = running(job(**fields), 1)
    (stopped,) = cluster.live()
    cluster.deregister()
    if is_stop_planned:
        cluster.lead()
    cluster.lose(1).rest().register(job(**fields)).rest()
    assert fate(cluster, stopped) == ("lost", StopReason.NOT_NEEDED)

    cluster.set_status(1, NodeStatus.READY).hear(1).rest()

    assert stopped.id not in {one.id for one in cluster.live()}


def test_lost_work_of_a_job_stopped_just_after_the_loss_is_marked_not_needed():
    cluster = running(job(), 1)
    (stopped,) = cluster.live()

    cluster.lose(1).deregister().rest()

    assert fate(cluster, stopped) == ("lost", StopReason.NOT_NEEDED)


@pytest.mark.parametrize("fields", [STATELESS, PATIENT, BATCH])
def test_an_instance_lost_during_its_scale_down_is_marked_not_needed(fields):
    cluster = spread_over(1, 1, **fields)
    (surplus,) = cluster.on(2)

    scale(cluster.lose(2), 1)

    assert fate(cluster, surplus) == ("lost", StopReason.NOT_NEEDED)


def test_an_index_lost_during_its_scale_down_does_not_come_back():
    cluster = spread_over(1, 1, **STICKY)
    (staying,) = cluster.on(2)
    cluster.register(job(user="new", **STICKY)).lose(1).rest()

    cluster.drain(2, -1).rest().add(roomy(3)).rest()

    assert [one.previous_allocation for one in cluster.live()] == [staying.id]


@pytest.mark.parametrize(
    ("stored", "told"),
    [
        (StopReason.MIGRATING, StopReason.MIGRATING),
        ("a text of another scheduler", "a text of another scheduler"),
        ("", StopReason.NODE_DOWN),
    ],
)
def test_an_allocation_lost_while_stopping_keeps_its_stop_reason(stored, told):
    cluster = running(job(), 1)
    (one,) = cluster.live()
    stopping = replace(one, desired_status="stop", desired_description=str(stored))
    cluster.state.put(State.allocations, stopping)

    cluster.lose(1).lead()

    assert fate(cluster, one) == ("lost", told)


def test_a_lost_instance_that_is_still_wanted_has_node_down_as_its_reason():
    cluster = running(job(), 1)
    (one,) = cluster.live()

    cluster.lose(1).rest()

    assert fate(cluster, one) == ("lost", StopReason.NODE_DOWN)


def test_a_dry_run_counts_both_lost_and_surplus_instances_as_stopped():
    cluster = spread_over(2, 1).lose(1)
    cluster.register(job(Count=2))

    found = finish(dry_run(cluster.state, cluster.job, cluster.index, cluster.now_ns))

    assert found.changes["g"].stopped == 2


def test_a_scale_down_does_not_stop_a_stopped_instance_again():
    cluster = spread_over(1, 1, **STICKY)
    cluster.lose(2).rest().register(job(**STICKY))

    found = finish(dry_run(cluster.state, cluster.job, cluster.index, cluster.now_ns))

    assert found.changes["g"].stopped == 0


@pytest.mark.parametrize("fields", [STATELESS, BATCH])
def test_a_scale_down_does_not_stop_a_complete_instance(fields):
    cluster = spread_over(1, 1, **fields)
    (surplus,) = cluster.on(2)

    scale(cluster.report(surplus, client_status="complete"), 1)

    assert fate(cluster, surplus) == ("complete", "")
