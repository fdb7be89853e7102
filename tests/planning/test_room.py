"""Tests that a node rule begins a drain only if all its work finds room, counting drains
already under way.
"""

import pytest

from nodestate.model.job import Constraint, JobType
from nodestate.planning import room
from nodestate.planning.room import GIVEN_UP, TAKEN, Room, find_room
from tests.planning.clusters import roomy
from tests.planning.doubting import IN_PLACE, STICKY, job, running
from tests.planning.test_preview import ENDLESS, HOUR, cluster_of, sized
from tests.steps import finish

ON_NODE_1 = (
    Constraint(l_target="${node.unique.name}", operand="=", r_target="node-1"),
)


def found(cluster, number=1, strategy=HOUR):
    at = cluster.state, cluster.index, cluster.now_ns
    return finish(find_room(*at, [cluster.key(number)], strategy))


def batch(id_="b"):
    return sized(id_, 1, kind=JobType.BATCH, migrate=None)


@pytest.mark.parametrize(
    ("wanted", "cpu", "strategy", "lack", "moves"),
    [
        (sized("web", 3), 300, HOUR, "", True),
        (sized("web", 3), 100, HOUR, "no room for 2 of its allocations", False),
        (
            sized("web", 1, constraints=ON_NODE_1),
            300,
            HOUR,
            "no node fits 1 of its allocations",
            False,
        ),
        (sized("logs", 1, kind=JobType.SYSTEM), 1, HOUR, "", False),
        (batch(), 1, ENDLESS, "", False),
        (batch(), 1, HOUR, "no room for 1 of its allocations", False),
    ],
)
def test_a_drain_needs_room_for_every_allocation_that_it_would_move(
    wanted, cpu, strategy, lack, moves
):
    cluster = cluster_of(300).register(wanted).rest().add(roomy(2, cpu)).rest()

    targets = {cluster.key(2)} if moves else set()
    assert found(cluster, strategy=strategy) == Room(lack, targets)


@pytest.mark.parametrize(
    ("needed", "cpu", "lack"), [(100, 100, TAKEN), (100, 200, ""), (300, 100, "")]
)
def test_a_drain_takes_no_room_that_an_earlier_one_would_get(needed, cpu, lack):
    earlier = sized("b", 1, needed, JobType.BATCH, migrate=None)
    cluster = cluster_of(needed).register(earlier).rest()
    cluster.add(roomy(2, 100)).register(sized("web", 1)).rest()
    cluster.add(roomy(3, cpu)).rest().drain(1).rest()

    assert found(cluster, 2) == Room(lack, set() if lack else {cluster.key(3)})


def test_a_drain_preview_that_reaches_its_work_limit_finds_no_room(monkeypatch):
    monkeypatch.setattr(room, "WORK_MAX", 1)
    cluster = cluster_of(100).register(sized("web", 1)).rest().add(roomy(2))

    assert found(cluster) == Room(GIVEN_UP)


@pytest.mark.parametrize("is_marked_lost", [True, False])
@pytest.mark.parametrize("kind", ["service", "batch", "system"])
def test_a_drain_needs_room_for_work_that_a_down_node_may_get_back(
    kind, is_marked_lost
):
    cluster = running(job(kind), 1).lose(1)
    if is_marked_lost:
        cluster.rest()

    assert bool(found(cluster).lack) is (kind != "system")


@pytest.mark.parametrize("strategy", [HOUR, ENDLESS])
@pytest.mark.parametrize("fields", [STICKY, IN_PLACE])
def test_a_drain_needs_room_for_a_service_that_waits_for_its_node(fields, strategy):
    cluster = running(job(**fields), 1).cut(1).rest()

    assert found(cluster, strategy=strategy).lack


def test_a_drain_needs_no_room_for_work_that_is_lost_for_good():
    assert found(running(job(), 1).miss(1).rest()) == Room()


def test_a_running_service_that_waits_for_its_turn_to_move_lacks_no_room():
    cluster = running(job(**STICKY), 2).set_eligibility(1, "ineligible")
    cluster.register(job(Count=2, **STICKY)).rest().add(roomy(3)).cut(2).rest()

    assert found(cluster, strategy=ENDLESS) == Room()
