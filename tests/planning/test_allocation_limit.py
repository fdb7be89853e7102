"""Tests how the scheduler obeys `NodeMaxAllocs`, a node's limit on its number of allocations."""

import pytest

from nodestate.planning.scheduling import Scheduling
from tests.planning.test_cores import exhausted, job, machine, running

KINDS = ["service", "batch", "system", "sysbatch"]


def small(id_="job", **fields):
    return job(id_, cores=(0,), **fields)


def limited(count):
    return machine(node_max_allocs=count)


def test_a_node_at_its_limit_is_exhausted():
    cluster = running(small(count=3), node=limited(2))

    assert len(cluster.live()) == 2
    assert exhausted(cluster) == {"allocations": 1}


@pytest.mark.parametrize("kind", KINDS)
def test_every_kind_of_job_waits_until_the_limit_is_raised(kind):
    cluster = running(small("other"), node=limited(1))
    cluster.register(small(Type=kind))
    assert len(cluster.rest().state.allocations) == 1

    cluster.add(limited(2))

    assert len(cluster.rest().state.allocations) == 2


@pytest.mark.parametrize("kind", ["service", "system"])
def test_a_node_at_its_allocation_limit_takes_the_replacement_of_its_own_allocation(
    kind,
):
    cluster = running(small(Type=kind), node=limited(1))

    cluster.register(small(Type=kind, command="new"))

    assert [one.job_version for one in cluster.rest().live()] == [1]


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["service", "system"])
@pytest.mark.parametrize(
    ("change", "version"), [({}, 0), ({"Priority": 60}, 1), ({"command": "new"}, 0)]
)
def test_a_lowered_limit_stops_nothing(kind, change, version):
    cluster = running(small("other"), small(Type=kind), node=limited(2))
    (before,) = cluster.live()

    cluster.add(limited(1))
    cluster.register(small(Type=kind, **change))

    (after,) = cluster.rest().live()
    assert (after.id, after.job_version) == (before.id, version)


def test_a_stale_plan_is_rejected_if_the_node_has_since_reached_its_limit():
    cluster = running(node=limited(1)).register(small()).register(small("other"))
    first, second = cluster.pending()
    stale = cluster.plan(Scheduling(second), second)
    cluster.evaluate(first)

    [rejected] = cluster.accept(stale).plan.rejected

    assert rejected.reason == "allocations"
