"""Tests which of several allocations that ended without a replacement still counts as
a job's instance.
"""

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.command import PromoteDeployment
from nodestate.model.node import NodeStatus
from nodestate.planning import roster
from nodestate.planning.reconciled import ReconcilerInput, in_succession
from tests.planning.clusters import roomy
from tests.planning.doubting import (
    FENCED,
    PATIENT,
    STICKY,
    job,
    numbers,
    running,
    scale,
    spread_over,
)
from tests.steps import finish

CANARY = {"Update": {"Canary": 1, "MaxParallel": 1}}


@pytest.fixture(autouse=True, params=[0, 64], ids=["roster", "from scratch"])
def _with_and_without_a_roster(request, monkeypatch):
    monkeypatch.setattr(roster, "ROSTER_ALLOCATIONS_MIN", request.param)


def drained(cluster, number):
    return cluster.drain(number, -1).rest()


def lost(cluster, number):
    return cluster.lose(number).rest()


def returned(cluster, number):
    return cluster.set_status(number, NodeStatus.READY).hear(number).rest()


def scale_down_and_update(cluster, **fields):
    """No node has room, so the instance that is kept goes on in its old version."""
    return cluster.register(job(user="new", **STICKY, **fields)).rest()


def predecessors(cluster):
    return [one.previous_allocation for one in cluster.instances()]


@pytest.mark.sweep
@pytest.mark.parametrize("second", [drained, lost])
@pytest.mark.parametrize("first", [drained, lost])
def test_the_index_that_still_ran_at_a_scale_down_is_replaced_after_a_later_drain_or_loss(
    first, second
):
    cluster = spread_over(1, 1, **STICKY)
    (staying,) = cluster.on(2)
    scale_down_and_update(first(cluster, 1))

    second(cluster, 2).add(roomy(3)).rest()

    assert predecessors(cluster) == [staying.id]


@pytest.mark.parametrize("order", [(1, 2), (2, 1)])
def test_the_lowest_index_is_kept_if_all_ended_before_a_scale_down(order):
    cluster = spread_over(1, 1, **STICKY)
    cluster.register(job(Count=2, user="new", **STICKY))
    drained(cluster, order[0]).register(replace(cluster.job, priority=60)).rest()
    drained(cluster, order[1])

    scale(cluster, 1).add(roomy(3)).rest()

    assert numbers(cluster) == [0]


def test_the_index_with_the_later_version_is_kept_if_all_ended_before_a_scale_down():
    cluster = spread_over(1, 1, **STICKY)
    (updated,) = cluster.on(2)
    drained(cluster, 1).register(replace(cluster.job, priority=60)).rest()
    drained(cluster, 2)

    scale(cluster, 1).set_eligibility(2, "eligible").rest()

    assert predecessors(cluster) == [updated.id]


def test_an_index_lost_after_a_scale_down_is_replaced_when_its_node_returns():
    cluster = spread_over(1, 1, **STICKY)
    (staying,) = cluster.on(2)
    lost(scale_down_and_update(drained(cluster, 1)), 2)
    cluster.register(job(user="newer", **STICKY)).rest()

    returned(cluster, 2).set_eligibility(2, "eligible").rest()

    assert predecessors(cluster) == [staying.id]


def test_a_second_loss_of_its_node_does_not_revive_a_scaled_away_index():
    cluster = spread_over(1, 1, **STICKY)
    (staying,) = cluster.on(2)
    drained(scale_down_and_update(lost(cluster, 1)), 2)

    lost(returned(cluster, 1), 1).add(roomy(3)).rest()

    assert predecessors(cluster) == [staying.id]


def test_a_scaled_away_index_does_not_come_back_with_its_node():
    cluster = spread_over(1, 1, **STICKY)
    (staying,) = cluster.on(2)
    drained(scale_down_and_update(lost(cluster, 1)), 2)

    returned(cluster, 1).set_eligibility(1, "eligible").rest()

    assert predecessors(cluster) == [staying.id]


def test_with_lost_after_0_the_index_kept_by_a_scale_down_is_replaced_when_its_node_returns():
    cluster = spread_over(1, 1, **STICKY, Disconnect={"LostAfter": 0})
    (staying,) = cluster.on(2)
    scale_down_and_update(drained(cluster, 1), Disconnect={"LostAfter": 0})

    returned(lost(cluster, 2), 2).set_eligibility(2, "eligible").rest()

    assert predecessors(cluster) == [staying.id]


def test_the_index_kept_by_a_scale_down_is_replaced_after_a_drain_of_its_once_lost_node():
    cluster = returned(lost(spread_over(1, 1, **STICKY), 2), 2)
    (staying,) = cluster.on(2)
    scale_down_and_update(drained(cluster, 1))

    drained(cluster, 2).add(roomy(3)).rest()

    assert predecessors(cluster) == [staying.id]


def test_a_lost_surplus_index_does_not_shorten_the_wait_for_the_kept_index_to_stop():
    cluster = spread_over(1, 1, **STICKY, **FENCED)
    (staying,) = cluster.on(2)
    scale(cluster.lose(1), 1).after(60)

    lost(cluster, 2).add(roomy(3)).rest()

    assert cluster.live() == []
    assert predecessors(cluster.after(60)) == [staying.id]


def test_a_scale_down_still_counts_when_its_version_is_no_longer_kept():
    cluster = spread_over(1, 1, **STICKY)
    (staying,) = cluster.on(2)
    scale_down_and_update(drained(cluster, 1))
    for priority in range(51, 58):
        cluster.register(replace(cluster.job, priority=priority)).rest()

    drained(cluster, 2).add(roomy(3)).rest()

    assert predecessors(cluster) == [staying.id]


def original_and_copy(**fields):
    """The original is unknown on node 1, and its copy runs on node 2."""
    cluster = running(job(**STICKY, **PATIENT, **fields), 2)
    (original,) = cluster.live()
    (copy,) = lost(cluster, 1).after(60).on(2)
    return cluster, original, copy


@pytest.mark.parametrize("has_canary", [False, True])
def test_a_reconnected_original_that_outlived_its_replacement_is_the_next_predecessor(
    has_canary,
):
    fields = CANARY if has_canary else {}
    cluster, original, _ = original_and_copy(**fields)
    returned(drained(cluster, 2), 1).report(original, client_status="running")
    cluster.set_eligibility(1, "ineligible")
    if has_canary:
        cluster.register(job(user="new", **STICKY, **PATIENT, **fields)).rest()

    drained(cluster, 1).set_eligibility(1, "eligible").rest()

    assert predecessors(cluster) == [original.id]


def test_the_replacement_is_the_next_predecessor_if_the_unknown_original_never_returns():
    cluster, _, copy = original_and_copy()

    drained(cluster, 2).after(7200).set_eligibility(2, "eligible").rest()

    assert predecessors(cluster) == [copy.id]


def inputs_of(cluster):
    allocations = list(cluster.state.allocations.values())
    return ReconcilerInput(
        None, cluster.job, allocations, cluster.state, cluster.now_ns
    )


def lost_and_stored(*, has_returned, **fields):
    cluster = lost(spread_over(1, **STICKY, **fields), 1)
    if has_returned:
        returned(cluster.register(job(user="new", **STICKY, **fields)).rest(), 1)
    (one,) = cluster.state.allocations.values()
    return cluster, one


@pytest.mark.parametrize(
    ("has_returned", "fields"), [(False, {}), (True, {"Disconnect": {"LostAfter": 0}})]
)
def test_ran_until_of_a_lost_allocation_that_was_not_rewritten_is_its_alloc_modify_index(
    has_returned, fields
):
    cluster, one = lost_and_stored(has_returned=has_returned, **fields)

    assert inputs_of(cluster).ran_until(one).entry_index == one.alloc_modify_index


def test_ran_until_of_a_rewritten_lost_allocation_is_its_create_index_without_node_events():
    cluster, one = lost_and_stored(has_returned=True)
    node = cluster.state.nodes[one.node_key]

    cluster.state.put_at(State.nodes, one.node_key, replace(node, events=None))

    assert inputs_of(cluster).ran_until(one).entry_index == one.create_index


def test_an_unknown_original_is_ordered_before_its_copy_even_if_the_copy_ended():
    cluster, original, copy = original_and_copy()

    ordered = finish(in_succession(inputs_of(drained(cluster, 2))))

    assert [one.id for one in ordered] == [original.id, copy.id]


def test_allocations_of_a_name_without_a_disconnect_are_ordered_by_creation():
    cluster, original, copy = original_and_copy()
    older = replace(copy, id="older", name="other", create_index=1)
    newer = replace(older, id="newer", create_index=2, client_status="failed")
    unknown = cluster.state.allocations[original.id]
    inputs = inputs_of(cluster)._replace(allocations=[newer, older, unknown])

    assert finish(in_succession(inputs))[:2] == [older, newer]


def test_a_canary_does_not_take_the_index_of_a_gone_instance_of_its_own_version():
    new = job(Count=2, user="new", **CANARY)
    cluster = running(job(Count=2, **CANARY), 1).register(new).rest()
    cluster.set_eligibility(1, "ineligible").ask(PromoteDeployment, is_all=True)
    # [0] is promoted, and [1] waits for room. The next version needs a canary again.
    cluster.rest().register(replace(new, priority=60)).rest()

    drained(cluster, 1).add(roomy(2)).lead()

    assert [one.index for one in cluster.canaries()] == [1]
    assert sorted(one.index for one in cluster.instances()) == [0, 1]
