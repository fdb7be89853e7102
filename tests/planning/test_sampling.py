"""Tests what the search for a node finds in a large fleet, and how its cost grows."""

from collections import Counter

import pytest
from hypothesis import given, settings, strategies as st

from nodestate.fsm.state import ALLOCATIONS, State
from nodestate.model.job import Affinity, Spread, SpreadTarget
from nodestate.model.node import NetworkResource, Port
from nodestate.planning import placement
from nodestate.planning.fleet import FleetCache
from nodestate.planning.placement import VISITS_MAX, NodeSearch
from nodestate.planning.randomness import SeededRandom, shuffled
from nodestate.planning.ranking import Conditions, SpreadScores
from tests.build import new_state
from tests.planning.fleets import (
    allocation,
    constraint,
    group,
    job,
    key,
    node,
    selection_of,
)
from tests.steps import finish

RACK, ZONE, NAME = "${meta.rack}", "${meta.zone}", "${node.unique.id}"
RACKS = 10
SIZES = (200, 800)
WHOLE_NODE = (4000, 64, 10)


def fleet_of(size, placed=()):
    state = new_state()
    for number in range(1, size + 1):
        meta = {"rack": f"r{number % RACKS}", "zone": f"z{number % 3}"}
        state.put_at(State.nodes, key(number), node(number, meta=meta, cidr="::1/128"))
    for one in placed:
        state.put(State.allocations, one)
    return state


def selector_of(state, wanted, fleet=None, seed=0):
    return selection_of(state, job(wanted), (seed,), fleet)


def place(state, wanted, fleet=None, seed=0):
    """The numbers of the nodes that the group's allocations get."""
    selector = selector_of(state, wanted, fleet, seed)
    choices = [finish(selector.choose(wanted)) for _ in range(wanted.count)]
    return [int(one.selected.key, 16) for one in choices]


def liking(target, value, weight=50):
    return (Affinity(l_target=target, operand="=", r_target=value, weight=weight),)


def spread(target, **percents):
    targets = tuple(SpreadTarget(value=v, percent=p) for v, p in percents.items())
    return (Spread(attribute=target, spread_target=targets or None),)


def filling(numbers, **fields):
    fields = {"job_id": "other"} | fields
    return [allocation(f"a{n}", n, takes=WHOLE_NODE, **fields) for n in numbers]


@given(st.integers(0, 60), st.text(max_size=5))
def test_a_shuffle_has_each_item_once(count, seed):
    assert sorted(shuffled(range(count), SeededRandom(seed))) == list(range(count))


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("spreads", [None, spread(RACK), spread(NAME)])
def test_the_one_node_that_an_affinity_asks_for_is_found(spreads, seed):
    wanted = group(affinities=liking(NAME, "node-77"), spreads=spreads)

    assert place(fleet_of(300), wanted, seed=seed) == [77]


def test_the_last_free_node_that_an_affinity_asks_for_is_found():
    state = fleet_of(450, filling(range(3, 450, 3)))

    assert place(state, group(affinities=liking(ZONE, "z0"))) == [450]


@pytest.mark.parametrize(
    ("asked", "count", "counts"),
    [
        (spread(RACK), 4, [1] * 4),
        (spread(RACK), 200, [20] * 10),
        (spread(RACK, r1=70, r2=30), 100, [30, 70]),
    ],
)
def test_a_spread_over_racks_is_kept(asked, count, counts):
    numbers = place(fleet_of(150), group(count=count, spreads=asked))

    assert sorted(Counter(number % RACKS for number in numbers).values()) == counts


def test_a_spread_over_nodes_uses_every_node():
    numbers = place(fleet_of(150), group(count=150, spreads=spread(NAME)))

    assert sorted(numbers) == list(range(1, 151))


def test_a_spread_over_400_values_still_finds_the_only_free_node():
    state = fleet_of(400, filling(range(2, 401)))

    assert place(state, group(spreads=spread(NAME))) == [1]


def test_small_jobs_do_not_all_begin_in_one_rack():
    state, fleet, wanted = fleet_of(150), FleetCache(), group(spreads=spread(RACK))

    racks = {place(state, wanted, fleet, seed)[0] % RACKS for seed in range(15)}

    assert len(racks) > 4


@pytest.mark.parametrize(
    ("distinct", "expected"),
    [(None, 11), ((constraint(RACK, "distinct_property"),), 1)],
    ids=["full", "ruled out"],
)
def test_a_planned_stop_makes_a_rejected_node_a_candidate_again(distinct, expected):
    [old] = filling([11], job_id="web")
    liked = liking(NAME, f"node-{expected}")
    wanted = group(count=2, constraints=distinct, affinities=liked)
    selector = selector_of(fleet_of(150, [old]), wanted)

    assert finish(selector.choose(wanted)).selected.key != key(expected)
    selector.stop(old)
    assert finish(selector.choose(wanted)).selected.key == key(expected)


def test_a_penalised_node_is_not_chosen_just_for_being_found_first():
    state, wanted = fleet_of(300, filling(range(3, 301))), group()

    for seed in range(5):
        choosing = selector_of(state, wanted, seed=seed).choose(
            wanted, penalised={key(1)}
        )
        assert finish(choosing).selected.key == key(2)


@pytest.mark.parametrize("spreads", [None, spread(RACK)])
def test_a_placement_failure_counts_every_node_as_filtered_or_exhausted(spreads):
    in_rack = (constraint(RACK, "=", "r1"),)
    wanted = group(ask=WHOLE_NODE, constraints=in_rack, spreads=spreads)
    selector = selector_of(fleet_of(200), wanted)

    *placed, failed = (finish(selector.choose(wanted)) for _ in range(21))

    assert all(one.selected for one in placed)
    assert failed.metrics.nodes_evaluated == 200
    assert failed.metrics.constraint_filtered == {f"{RACK} = r1": 180}
    assert failed.metrics.dimension_exhausted == {"cpu": 20}


@pytest.mark.sweep
@settings(max_examples=15)
@given(
    st.lists(
        st.sampled_from((*spread(RACK), *spread(ZONE), *spread(RACK, r1=10, r2=0))),
        max_size=2,
    ),
    st.sampled_from((None, liking(RACK, "r1"), liking(ZONE, "z1", -50))),
    st.sampled_from((None, (constraint("", "distinct_hosts"),))),
    st.randoms(use_true_random=True),
)
def test_a_search_begins_with_the_most_favoured_node_that_fits(
    spreads, affinities, constraints, rng
):
    """The kept order of cohorts, against the scores of all nodes from scratch."""
    size = 110
    old = filling(rng.sample(range(1, size + 1), 60), job_id="web")
    state = fleet_of(size, old)
    wanted = group(
        count=40,
        ask=(1500, 64, 10),
        spreads=tuple(spreads),
        affinities=affinities or (None if spreads else liking(NAME, "node-1")),
        constraints=constraints,
    )
    selector = selector_of(state, wanted)
    conditions = Conditions(job(wanted), wanted)
    checks = {k: finish(conditions.check(one)) for k, one in state.nodes.items()}
    real_visit, begun = NodeSearch.visit, []

    def visit(search, visited, check):
        occupancy = search._context.occupancy
        is_first = not search.candidates.found
        real_visit(search, visited, check)
        if is_first and search.candidates.found:
            scores = finish(conditions.spreads.scores(occupancy))
            favour = {
                each: (one.affinity or 0.0) + scores[one.values]
                for each, one in checks.items()
                if occupancy.usage(each).cpu <= 2500
                and not (constraints and occupancy.count_on(each))
            }
            begun.append(favour[visited] == max(favour.values()))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(NodeSearch, "visit", visit)
        for _ in range(wanted.count):
            if rng.random() < 0.3:
                selector.stop(old.pop())
            assert finish(selector.choose(wanted)).selected

    assert begun == [True] * wanted.count


# Work, counted at two sizes


@pytest.fixture
def work(monkeypatch):
    counts = Counter()

    def count(owner, name):
        real = getattr(owner, name)

        def counted(*args):
            counts[name] += 1
            return real(*args)

        monkeypatch.setattr(owner, name, counted)

    count(NodeSearch, "visit")
    count(Conditions, "check")
    count(SpreadScores, "__missing__")
    count(placement, "assign_networks")
    return counts


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"spreads": spread(RACK)},
        {"spreads": spread(NAME)},
        {"affinities": liking(ZONE, "z1"), "ask": WHOLE_NODE},
        {"constraints": (constraint("", "distinct_hosts"),)},
        {"constraints": (constraint(NAME, "distinct_property"),)},
        {"constraints": (constraint(NAME, "=", "node-7"),), "ask": (1, 1, 1)},
        {"ask": WHOLE_NODE},
    ],
)
def test_four_times_the_fleet_and_the_job_is_about_four_times_the_work(work, fields):
    totals = []
    for size in SIZES:
        place(fleet_of(size), group(count=size, **fields))
        totals.append(work.total())
        work.clear()

    assert totals[1] < 4 * 1.5 * totals[0]


@pytest.mark.slow
def test_a_search_with_a_spread_visits_no_more_nodes_than_one_without(work):
    state = fleet_of(200)
    place(state, group(count=400))
    plain = work.pop("visit")

    place(state, group(count=400, spreads=spread(RACK)))

    assert work["visit"] <= plain


@pytest.mark.slow
@pytest.mark.parametrize("size", SIZES)
def test_a_plan_visits_each_full_node_only_once(work, size):
    state = fleet_of(size, filling(range(3, size + 1)))

    place(state, group(count=50))

    assert work["visit"] <= size + 2 * 50


@pytest.mark.sweep
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize(
    "fields",
    [
        {"spreads": spread(RACK)},
        {"spreads": spread(NAME)},
        {"affinities": liking(NAME, "node-7")},
        {"constraints": (constraint(NAME, "=", "node-7"),)},
    ],
)
def test_a_further_small_job_costs_the_same_in_any_fleet(work, size, fields):
    state, fleet, wanted = fleet_of(size), FleetCache(), group(count=4, **fields)
    for seed in (1, 2):
        place(state, wanted, fleet, seed)
    work.clear()

    place(state, wanted, fleet, seed=3)

    assert work["check"] == 0
    assert work["visit"] <= 3 * VISITS_MAX
    assert work["__missing__"] <= 4 * VISITS_MAX


def test_a_small_job_checks_only_the_nodes_that_it_visits(work):
    place(fleet_of(600), group(constraints=(constraint(RACK, "!=", "none"),)))

    assert work["check"] == work["visit"] == 10


@pytest.mark.parametrize("size", SIZES)
def test_jobs_of_one_size_search_a_full_fleet_once(work, size):
    state, fleet = fleet_of(size, filling(range(1, size + 1))), FleetCache()

    for seed in range(5):
        choice = finish(selector_of(state, group(), fleet, seed).choose(group()))
        assert choice.metrics.nodes_exhausted == size

    assert work["visit"] == size


@pytest.mark.slow
@pytest.mark.sweep
@settings(max_examples=20)
@given(st.randoms(use_true_random=True))
def test_the_fleet_cache_changes_no_placement_choice(rng):
    size = rng.choice((5, 105))
    state, fleet = fleet_of(size, filling(range(3, size + 1))), FleetCache()
    asked = [
        {},
        {"spreads": spread(RACK)},
        {"constraints": (constraint(RACK, "=", "r1"),)},
        {"constraints": (constraint("", "distinct_hosts"),)},
        {"network": NetworkResource(mbits=1001)},
    ]
    for seed in range(12):
        groups = [
            group(name, ask=(rng.choice((2500, 5000)), 1, 1), **rng.choice(asked))
            for name in "ab"
        ]
        calls, stopped = rng.choices(groups, k=4), state.allocations.get("a4")
        stopped = stopped if rng.random() < 0.3 else None
        found = []
        for known in (fleet, None):
            selector = selection_of(state, job(*groups), (seed,), known)
            if stopped is not None:
                selector.stop(stopped)
            found.append([finish(selector.choose(one)) for one in calls])
        assert found[0] == found[1]
        if rng.random() < 0.4:
            [one] = filling([rng.randint(1, 4)], job_id="web")
            if one.id in state.allocations:
                state.remove(State.allocations, one.id)
            else:
                state.put(State.allocations, one)
            state.indexes[ALLOCATIONS] += 1


def test_ports_are_assigned_only_on_the_chosen_node(work):
    ask = NetworkResource(dynamic_ports=[Port(label="http")])

    place(fleet_of(150), group(count=20, network=ask))

    assert work["assign_networks"] == 20
