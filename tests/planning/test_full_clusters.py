"""Tests updates in a full cluster, where a new allocation can use only the room of the
one it replaces.
"""

import pytest
from msgspec.structs import replace

from nodestate.jobspec.defaults import complete_job
from nodestate.model.command import MarkAllocations
from nodestate.planning.scheduling import Scheduling
from tests.planning.clusters import roomy
from tests.planning.doubting import NEVER_TWO, Doubting
from tests.planning.rolling import home

BATCH = {"kind": "batch"}
THREE_AT_ONCE = {"Update": {"MaxParallel": 3}}
ONE_PER_NODE = {"Constraints": [{"Operand": "distinct_hosts", "RTarget": "true"}]}


def job(user, cpu_mhz=100, kind="service", **fields):
    task = {
        "Name": "app",
        "Driver": "exec",
        "User": user,
        "Resources": {"CPU": cpu_mhz},
    }
    group = {"Name": "g", "Count": 3, "Tasks": [task], **fields}
    return complete_job({"ID": "job", "Type": kind, "TaskGroups": [group]})


def filled(*rooms_mhz, **fields):
    """The instance `[n]` runs on node n, and node 0 is ineligible."""
    cluster = Doubting().register(job("old", **fields))
    for number, room_mhz in enumerate(rooms_mhz):
        cluster.add(roomy(number, room_mhz)).rest()
    return cluster.set_eligibility(0, "ineligible")


def versions_by_node(cluster):
    return [one.job_version for one in sorted(cluster.live(), key=home)]


@pytest.mark.parametrize("fields", [BATCH, THREE_AT_ONCE])
def test_an_update_that_fits_its_node_does_not_wait_for_another_allocation_without_room(
    fields,
):
    cluster = filled(100, 100, 100, **fields)

    cluster.register(job("new", **fields)).rest()

    assert versions_by_node(cluster) == [0, 1, 1]


def test_an_update_is_not_kept_from_its_node_by_distinct_hosts():
    cluster = filled(900, 900, 900, **BATCH, **ONE_PER_NODE)

    cluster.register(job("new", **BATCH, **ONE_PER_NODE)).rest()

    assert versions_by_node(cluster) == [0, 1, 1]


def test_an_update_without_room_uses_its_slot_of_max_parallel():
    one_at_once = {"Update": {"MaxParallel": 1}}
    cluster = filled(100, 100, 100, **one_at_once)

    cluster.register(job("new", **one_at_once)).rest()

    assert versions_by_node(cluster) == [0, 0, 0]


def test_a_closed_node_gets_no_update():
    cluster = filled(100, 100, 100, **BATCH).set_eligibility(1, "ineligible")

    cluster.register(job("new", **BATCH)).rest()

    assert versions_by_node(cluster) == [0, 0, 1]


def test_an_update_that_has_outgrown_its_node_waits_and_is_counted():
    cluster = filled(100, 100, 150, **BATCH).register(job("new", 150, **BATCH))

    cluster.rest()

    assert versions_by_node(cluster) == [0, 0, 1]
    (blocked,) = cluster.evaluations("blocked")
    assert blocked.failed_tg_allocs["g"].coalesced_failures == 1


def test_a_blocked_update_does_not_give_its_allocations_room_to_another_update():
    cluster = Doubting().add(roomy(0, 100)).register(job("old", **BATCH)).rest()
    cluster.add(roomy(1, 200)).rest().set_eligibility(0, "ineligible")

    cluster.register(job("new", 150, **BATCH)).rest()

    assert versions_by_node(cluster) == [0, 0, 0]
    assert not cluster.evaluations("failed")


def first_failure(cluster):
    """Return the group's failure in the first plan, which is all that its evaluation needs."""
    (evaluation,) = cluster.pending()
    scheduling = Scheduling(evaluation)
    cluster.propose(scheduling, cluster.plan(scheduling, evaluation))
    assert not scheduling.is_open
    return scheduling._computed.failed["g"]


@pytest.mark.parametrize(("closed", "count", "more"), [(0, 3, 0), (1, 3, 1), (0, 4, 1)])
def test_coalesced_failures_count_only_unplaced_allocations(closed, count, more):
    cluster = filled(100, 100, 100, **BATCH).set_eligibility(closed, "ineligible")

    cluster.register(job("new", Count=count, **BATCH))

    assert first_failure(cluster).coalesced_failures == more


def test_a_migration_that_cannot_be_placed_still_frees_its_old_room_for_the_next_group():
    cluster = Doubting().add(roomy(0, 200)).register(job("old", Count=2, **NEVER_TWO))
    grown = job("new", 300, Count=2, **NEVER_TWO)
    other = replace(job("new", 200, Count=1).task_groups[0], name="h")
    cluster.rest().do(MarkAllocations, ids=tuple(one.id for one in cluster.live()))

    cluster.register(replace(grown, task_groups=(*grown.task_groups, other)))
    cluster.evaluate(cluster.pending()[0])

    assert [one.task_group for one in cluster.live()] == ["h"]
