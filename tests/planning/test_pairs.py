"""Tests a draining allocation and its replacement that starts first: that the two count as one
instance, and what happens if starting first is no longer asked for.
"""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.model.command import ReleaseHold, SetDrain, SetHold
from nodestate.model.job import Constraint, Spread
from nodestate.model.node import DrainStrategy
from tests.build import new_state
from tests.planning.clusters import roomy
from tests.planning.doubting import Doubting, job
from tests.planning.flaky import Flaky
from tests.planning.rolling import home
from tests.planning.test_start_first import Moving, web

PLAIN, FIRST = DrainStrategy(), DrainStrategy(start_first=True)


def hold(cluster, drain, owner="me"):
    return cluster.do(SetHold, key=cluster.key(0), owner=owner, drain=drain).lead()


@pytest.mark.sweep
@pytest.mark.parametrize("others", [0, 1])
@pytest.mark.parametrize(
    ("wish", "again", "version", "waits"),
    [
        (UNSET, UNSET, 8, False),
        (UNSET, UNSET, 7, True),
        (UNSET, True, 8, True),
        (True, UNSET, 8, True),
    ],
)
def test_a_drain_that_no_longer_asks_to_start_first_stops_first(
    wish, again, version, waits, others
):
    cluster = Moving(web(wish=wish), others, version).begin()

    cluster.drain(0, start_first=again).lead()

    assert (cluster.old.is_outgoing, cluster.old.is_terminal) == (waits, not waits)
    assert len(cluster.unjudged()) == others


@pytest.mark.parametrize(("is_asked", "waits"), [(UNSET, False), (True, True)])
def test_a_job_that_no_longer_asks_to_start_first_stops_first(is_asked, waits):
    cluster = Moving(web(wish=True)).drain(0, start_first=is_asked).lead()

    cluster.register(web()).lead()

    assert (cluster.old.is_outgoing, cluster.old.is_terminal) == (waits, not waits)


def test_a_hold_that_no_longer_asks_to_start_first_stops_first():
    cluster = hold(Moving(others=0), FIRST)

    assert hold(cluster, PLAIN).old.is_terminal


def test_a_drain_update_with_keeps_start_first_keeps_the_old_allocation_running():
    cluster = Moving(others=0).begin()

    cluster.do(SetDrain, key=cluster.key(0), strategy=PLAIN, keeps_start_first=True)

    assert cluster.lead().old.is_outgoing


def test_starting_first_ends_with_the_last_hold_that_asks_for_it():
    cluster = hold(hold(Moving(others=0), FIRST), PLAIN, "other")
    assert cluster.old.is_outgoing

    cluster.do(ReleaseHold, key=cluster.key(0), owner="me").lead()

    assert cluster.old.is_terminal


def test_a_healthy_replacement_takes_over_though_the_drain_no_longer_starts_first():
    cluster = Moving().begin()

    cluster.judge(cluster.copy).drain(0).lead()

    assert cluster.old.is_terminal
    assert cluster.old.desired_transition.start_first


RACK = "${meta.rack}"


def per_rack(limit=1):
    one = Constraint(l_target=RACK, operand="distinct_property", r_target=str(limit))
    return {"constraints": (one,)}


def racked(wanted, homes, spares):
    """Run a job on nodes in the racks `homes`, and then add those in `spares`."""
    racks = enumerate(homes + spares)
    nodes = [roomy(number, 10_000, meta={"rack": rack}) for number, rack in racks]
    cluster = Flaky(new_state()).add(*nodes[: len(homes)]).register(wanted).rest()
    return cluster.add(*nodes[len(homes) :]).rest()


def begun(cluster):
    return cluster.drain(0, start_first=True).lead()


def new_homes(cluster):
    return sorted(map(home, cluster.unjudged()))


def test_a_replacement_may_share_the_distinct_property_of_its_original():
    cluster = begun(racked(web(count=2, **per_rack()), "ab", "ba"))

    assert new_homes(cluster) == [3]
    assert sorted(map(home, cluster.rest().live())) == [1, 3]


def test_distinct_property_counts_original_and_replacement_once_within_one_plan():
    cluster = begun(racked(web(count=2, at_once=2, **per_rack(2)), "a", "a"))

    assert new_homes(cluster) == [1, 1]


@pytest.mark.parametrize(("limit", "placed"), [(1, [1]), (2, [1, 1])])
def test_distinct_property_counts_original_and_replacement_of_an_earlier_plan_once(
    limit, placed
):
    cluster = begun(racked(web(**per_rack(limit)), "a", "a"))

    cluster.register(web(count=3, **per_rack(limit))).lead()

    assert new_homes(cluster) == placed


@pytest.mark.parametrize("spares", ["", "b"])
def test_a_draining_original_keeps_its_distinct_property_value_taken(spares):
    cluster = begun(racked(web(**per_rack()), "a", spares))
    cluster.add(roomy(7, meta={"rack": "a"})).register(web(count=2, **per_rack()))

    cluster.lead().stop_drain(0).lead()

    assert 7 not in map(home, cluster.live())


def test_the_replacement_of_a_failed_replacement_may_share_the_originals_distinct_property():
    cluster = begun(racked(web(**per_rack()), "a", "a"))

    cluster.fail(*cluster.unjudged()).lead().wait(120)
    cluster.rest()

    assert list(map(home, cluster.live())) == [1]


def test_a_spread_puts_the_replacement_in_the_rack_that_its_original_leaves():
    spreads = (Spread(attribute=RACK, weight=100),)
    wanted = replace(web(count=3), spreads=spreads)
    cluster = racked(wanted, "abc", "bcbcbcbca")

    assert new_homes(begun(cluster)) == [11]


def test_an_originals_distinct_property_stays_taken_if_its_replacement_goes_elsewhere():
    place = "${node.datacenter}"
    wanted = job(
        Count=2,
        Migrate={"StartFirst": True, "MaxParallel": 2},
        Constraints=[{"Operand": "distinct_property", "LTarget": place}],
        Affinities=[{"LTarget": place, "Operand": "=", "RTarget": "c", "Weight": 100}],
    )
    cluster = Doubting().add(roomy(0, datacenter="a")).register(wanted).rest()
    cluster.add(roomy(1, datacenter="b")).rest()
    cluster.add(roomy(2, datacenter="c"), roomy(3, datacenter="a")).rest()

    cluster.drain(0).drain(1).lead()

    assert sorted(map(home, cluster.live())) == [0, 1, 2]
