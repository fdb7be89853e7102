"""Tests which work waits for its node while that node takes no new work, and
which work does not.
"""

import pytest
from msgspec.structs import replace

from nodestate.model.command import ConditionReport, MarkAllocations, SetConditions
from nodestate.model.node import NodeStatus
from tests.planning.clusters import roomy
from tests.planning.doubting import (
    BATCH,
    FENCED,
    IN_PLACE,
    PATIENT,
    STATELESS,
    STICKY,
    SYSTEM,
    job,
    running,
)


def places(cluster):
    """Return the node's number and the job's version of each live allocation."""
    nodes = cluster.state.nodes
    return sorted(
        (int(nodes[one.node_key].name[-1]), one.job_version) for one in cluster.live()
    )


def reasons(cluster):
    failed = [one for one in cluster.evaluations() if one.failed_tg_allocs]
    latest = max(failed, key=lambda one: one.modify_index)
    return set(latest.failed_tg_allocs["g"].constraint_filtered)


def initialize(cluster, number):
    """Return as an agent does, which reports before its node is ready."""
    cluster.set_status(number, NodeStatus.INITIALIZING)
    unknown = [one for one in cluster.on(number) if one.is_unknown]
    return cluster.report(*unknown, client_status="running").lead()


def tell_of_disk(cluster, number, *, healthy):
    reports = (ConditionReport("read-only", healthy),)
    key = cluster.key(number)
    cluster.accept(SetConditions(at_ns=cluster.now_ns, key=key, reports=reports))
    return cluster


# A node that is on its way back


@pytest.mark.parametrize("block", [{}, IN_PLACE])
def test_an_update_of_sticky_work_waits_while_its_node_is_initializing(block):
    cluster = running(job(**STICKY, **block), 2).cut(1, 2).rest()
    cluster.register(job(user="new", **STICKY, **block)).rest().back(2).after(60)

    initialize(cluster, 1)

    assert places(cluster) == [(1, 0)]
    assert reasons(cluster) == {"node is initializing"}
    assert places(cluster.back(1).rest()) == [(1, 1)]


def test_an_update_in_place_does_not_wait_for_an_initializing_node():
    cluster = initialize(running(job(**STICKY), 2), 1)

    cluster.register(job(Count=2, **STICKY)).lead()

    assert places(cluster) == [(1, 1), (2, 1)]
    assert not cluster.stopped()


def test_stateless_work_does_not_wait_for_an_initializing_node():
    cluster = initialize(running(job(), 2), 1)

    assert places(cluster.register(job(user="new")).rest()) == [(2, 1)]


def test_sticky_work_does_not_wait_for_an_ineligible_node():
    cluster = initialize(running(job(**STICKY), 2), 1).set_eligibility(1, "ineligible")

    assert places(cluster.register(job(user="new", **STICKY)).rest()) == [(2, 1)]


@pytest.mark.sweep
@pytest.mark.parametrize("silence", ["lose", "cut"])
@pytest.mark.parametrize(
    ("block", "user"), [({}, "new"), (FENCED, ""), (PATIENT, ""), (FENCED, "new")]
)
def test_sticky_work_stays_if_its_node_returns_soon_after_another_node(
    silence, block, user
):
    cluster = running(job(**STICKY, **block), 2)
    getattr(cluster, silence)(1, 2).rest()
    cluster.register(job(user=user, **STICKY, **block)).after(60)

    initialize(cluster.back(2).after(5), 1).after(40).back(1).rest()

    assert not cluster.on(2)
    assert len(cluster.live()) == 1


@pytest.mark.parametrize("silence", ["lose", "cut"])
def test_manually_stopped_sticky_work_is_replaced_on_its_own_returning_node(silence):
    cluster = running(job(**STICKY), 2).suspect(1, 2)
    cluster.do(MarkAllocations, ids=(cluster.original.id,)).lead()
    getattr(cluster, silence)(1, 2).after(60)

    cluster.back(2).after(5).back(1).rest()

    assert places(cluster) == [(1, 0)]


def test_work_with_stop_after_disconnect_avoids_a_once_suspected_node_for_30_s_in_a_partition():
    cluster = running(job(**STICKY, **FENCED), 2).suspect(1, 2).hear(2)

    assert not cluster.cut(1).rest().after(20).on(2)
    assert cluster.after(10).on(2)


def test_lost_work_waits_for_its_own_node_to_return_even_if_the_node_is_ineligible():
    cluster = running(job(), 2).set_eligibility(1, "ineligible").lose(1, 2).rest()

    assert not cluster.back(2).after(29).on(2)


def test_the_work_of_a_purged_node_goes_to_a_returned_node_at_once():
    cluster = running(job(), 2).lose(2).back(2)

    assert places(cluster.purge(1).rest()) == [(2, 0)]


# A node whose disk cannot be written


@pytest.mark.parametrize("fields", [STATELESS, STICKY, BATCH])
def test_new_work_passes_over_a_read_only_node_and_old_work_stays(fields):
    cluster = running(job(), 1).add(roomy(2, 90_000))
    tell_of_disk(cluster, 1, healthy=False)

    cluster.register(replace(job(**fields), id="other")).lead()

    assert [one.job_id for one in cluster.on(2)] == ["other"]
    assert not cluster.stopped()


@pytest.mark.parametrize(
    ("fields", "nodes"), [(STATELESS, 1), (STICKY, 2), (SYSTEM, 1)]
)
def test_an_update_that_needs_a_read_only_node_waits_for_the_disk(fields, nodes):
    cluster = tell_of_disk(running(job(**fields), nodes), 1, healthy=False)

    cluster.register(job(user="new", **fields)).rest()

    assert places(cluster) == [(1, 0)]
    assert reasons(cluster) == {"node is read-only"}
    assert places(tell_of_disk(cluster, 1, healthy=True).rest()) == [(1, 1)]


def test_an_instance_that_waits_for_its_disk_holds_up_no_other_instance():
    cluster = tell_of_disk(running(job(**STICKY), 2), 1, healthy=False)
    cluster.report(cluster.original, client_status="failed").lead().after(60)

    cluster.register(job(Count=2, **STICKY)).rest()

    assert [one.name for one in cluster.live()] == ["job.g[1]"]
