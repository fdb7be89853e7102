"""Tests how nodes are scored for a placement: bin packing, affinities and spreads."""

import math

import pytest
from hypothesis import given, strategies as st

from nodestate.model.allocation import (
    AllocatedResources,
    AllocatedShared,
    AllocatedTask,
)
from nodestate.model.job import (
    Affinity,
    EphemeralDisk,
    Resources,
    Spread,
    SpreadTarget,
    Task,
)
from nodestate.model.node import CpuResources, MemoryResources, NetworkResource
from nodestate.planning.occupancy import Tally
from nodestate.planning.ranking import (
    CANDIDATES_KEPT_MAX,
    Affinities,
    Candidate,
    Candidates,
    Needs,
    Spreads,
    anti_affinity,
    binpack,
    even_boost,
    extent_of,
)
from tests.planning.fleets import (
    allocation,
    group,
    job,
    key,
    node,
    occupancy_with,
    state_of,
)
from tests.steps import finish

RACK = "${meta.rack}"


def fit(total, reserved, ask):
    cpu, memory_mb = total[0] - reserved[0], total[1] - reserved[1]
    return binpack(cpu - ask[0], cpu, memory_mb - ask[1], memory_mb)


@pytest.mark.parametrize(
    ("total", "reserved", "ask", "score"),
    [
        pytest.param((2048, 2048), (1024, 1024), (1024, 1024), 1.0, id="full"),
        ((4096, 4096), (1024, 1024), (1024, 1024), 0.5954),
        ((4000, 8192), (100, 256), (3900, 7936), 1.0),
        ((4000, 8192), (100, 256), (500, 256), 0.1818),
        ((4000, 8192), (100, 256), (0, 0), 0.0),
        # What a node has nothing of is as full as can be.
        ((0, 8192), (0, 0), (0, 8192), 1.0),
        ((100, 100), (200, 100), (0, 0), 1.0),
    ],
)
def test_the_binpack_score_rises_with_a_nodes_utilisation(total, reserved, ask, score):
    assert fit(total, reserved, ask) == pytest.approx(score, abs=5e-5)


@given(st.integers(1, 100_000), st.data())
def test_the_binpack_score_matches_its_formula(whole, data):
    """Our power of ten is good to the last few digits."""
    free_cpu = data.draw(st.integers(0, whole))
    free_memory = data.draw(st.integers(0, whole))
    score = fit((whole, whole), (0, 0), (whole - free_cpu, whole - free_memory))
    total = math.pow(10, free_cpu / whole) + math.pow(10, free_memory / whole)

    assert score == pytest.approx(min(max(20 - total, 0), 18) / 18, abs=1e-14)
    assert 0.0 <= score <= 1.0


@pytest.mark.parametrize(
    ("neighbours", "count", "score"),
    [(2, 4, -0.75), (1, 3, -2 / 3), (1, 0, -2.0)],
)
def test_the_anti_affinity_penalty_grows_with_allocations_on_the_node(
    neighbours, count, score
):
    assert anti_affinity(neighbours, count) == score


@pytest.mark.parametrize(
    ("is_system", "has_spreads", "names"),
    [
        (True, False, {"binpack"}),
        (
            False, False,
            {"binpack", "job-anti-affinity", "node-reschedule-penalty", "node-affinity"},
        ),
        (
            False, True,
            {"binpack", "job-anti-affinity", "node-reschedule-penalty", "node-affinity",
             "allocation-spread"},
        ),
    ],
)  # fmt: skip
def test_the_score_parts_shown_depend_on_job_type_and_spreads(
    is_system, has_spreads, names
):
    score = Candidate(key(1), 0.0, 0.5, penalty=-1.0, spread=0.25)

    shown = score.shown(is_system=is_system, has_spreads=has_spreads)

    assert set(shown) == names
    assert shown["binpack"] == 0.5
    assert shown.get("node-affinity", 0.0) == 0.0
    assert shown.get("node-reschedule-penalty", -1.0) == -1.0
    assert shown.get("allocation-spread", 0.25) == 0.25


def liking(value, weight):
    return Affinity(l_target=RACK, operand="=", r_target=value, weight=weight)


@pytest.mark.parametrize(
    ("rack", "score"), [("a", 0.25), ("b", -0.75), ("c", 0.0), (None, 0.0)]
)
def test_affinities_of_all_levels_add_up(rack, score):
    task = Task(name="app", affinities=(liking("b", -60),))
    wanted = group(tasks=(task,), affinities=(liking("b", -15),))
    affinities = Affinities(job(wanted, affinities=(liking("a", 25),)), wanted)

    on = node(meta={"rack": rack} if rack else None)

    assert affinities.is_asked
    assert finish(affinities.score(on)) == score


def spread_scores(*spreads, racks="aabc", placed=(), count=10, of_job=()):
    """The scores of nodes in these racks; `placed` are the numbers of those in use."""
    nodes = [
        node(number, meta={"rack": rack} if rack != " " else None)
        for number, rack in enumerate(racks, 1)
    ]
    wanted = group(count=count, spreads=spreads)
    of = job(wanted, spreads=of_job)
    allocations = [allocation(f"a{n}", on) for n, on in enumerate(placed)]
    state = state_of(nodes, allocations)
    occupancy = occupancy_with(state, (RACK, wanted.name))
    asked = Spreads(of, wanted)
    scores = finish(asked.scores(occupancy))
    return [scores[asked.values_of(each)] for each in nodes]


def over_racks(weight=50, **percents):
    targets = tuple(SpreadTarget(value=v, percent=p) for v, p in percents.items())
    return Spread(attribute=RACK, weight=weight, spread_target=targets or None)


@pytest.mark.parametrize(
    ("percents", "racks", "placed", "scores"),
    [
        ({"a": 80, "b": 20}, "aabc", [1, 2, 3], [5 / 8, 5 / 8, 0, -1]),
        ({"a": 60}, "ac ", [], [5 / 6, 3 / 4, -1]),  # the others share what is left
        ({"a": 60}, "abc", [2, 3], [5 / 6, 1 / 4, 1 / 4]),
        ({"a": 100, "b": 0}, "ab", [], [9 / 10, -1]),
        # No share is never better than one that is exceeded.
        ({"a": 10, "b": 0}, "ab", [1, 1, 1], [-3, -3]),
        ({}, "ab ", [1], [-1, 1, -1]),  # evenly
    ],
)
def test_a_spread_favours_values_below_their_target_share(
    percents, racks, placed, scores
):
    found = spread_scores(over_racks(**percents), racks=racks, placed=placed)

    assert found == pytest.approx(scores)


def test_spreads_count_by_their_weights():
    scores = spread_scores(
        over_racks(weight=30, a=100), of_job=(over_racks(weight=10, a=50, b=50),),
        racks="a", placed=[],
    )  # fmt: skip

    assert scores == pytest.approx([(10 - 1) / 10 * 0.75 + (5 - 1) / 5 * 0.25])


@pytest.mark.parametrize(
    ("tally", "boosts"),
    [
        ({}, {"a": 0.0}),
        ({"a": 1}, {"a": -1.0, "b": 1.0}),
        ({"a": 1, "b": 1}, {"a": -1.0, "b": -1.0, "c": 1.0}),
        ({"a": 3, "b": 1}, {"a": -2.0, "b": 2.0, "c": 1.0}),
        ({"a": 4, "b": 2}, {"a": -1.0, "b": 1.0}),
    ],
)
def test_an_even_spread_favours_the_least_used_value(tally, boosts):
    extent = extent_of(Tally(tally))

    found = {value: even_boost(tally.get(value, 0), extent) for value in boosts}
    assert found == boosts


def test_an_even_spread_scans_its_tally_once_for_all_values(monkeypatch):
    counted = []

    def count(tally):
        counted.append(tally)
        return extent_of(tally)

    monkeypatch.setattr("nodestate.planning.ranking.extent_of", count)

    spread_scores(over_racks(), racks="abcdef", placed=[1])

    assert len(counted) == 1


# Which candidates count


def candidates_of(scores, *, limit, set_aside_max):
    """Return the scores that were looked at, and of those that count, the best first."""
    candidates = Candidates(limit, set_aside_max=set_aside_max)
    looked_at = []
    for number, total in enumerate(scores):
        looked_at.append(total)
        candidates.add(Candidate(key(number), total))
        if len(candidates.found) == limit:
            break
    best = candidates.best_first()
    return looked_at, [(int(each.key, 16), each.total) for each in best]


@pytest.mark.parametrize(
    ("scores", "limit", "set_aside_max", "looked_at", "best"),
    [
        ([-1, 2, 3], 2, 2, 3, [(2, 3), (1, 2)]),
        ([-1, -3, -2], 2, 2, 3, [(0, -1), (2, -2)]),
        pytest.param([-1, -2], 2, 2, 2, [(0, -1), (1, -2)], id="all"),
        ([-1, -2, 1], 2, 3, 3, [(2, 1), (0, -1)]),
        ([-1, -2, -3, -4, 1], 2, 3, 5, [(4, 1), (3, -4)]),
        ([1, 2, 3], 2, 3, 2, [(1, 2), (0, 1)]),
        ([0, 1, 1], 2, 1, 3, [(1, 1), (2, 1)]),
        ([], 2, 2, 0, []),
        ([5, 5, 5], 3, 0, 3, [(0, 5), (1, 5), (2, 5)]),
    ],
)
def test_the_candidate_search_skips_a_few_poor_scores_and_ranks_the_rest(
    scores, limit, set_aside_max, looked_at, best
):
    found = candidates_of(scores, limit=limit, set_aside_max=set_aside_max)

    assert found == (scores[:looked_at], best)


@given(st.lists(st.integers(-3, 3), max_size=20))
def test_only_the_best_few_candidates_are_kept(scores):
    _, best = candidates_of(scores, limit=len(scores), set_aside_max=0)

    expected = sorted(enumerate(scores), key=lambda item: (-item[1], item[0]))
    assert best == expected[:CANDIDATES_KEPT_MAX]


# A group's needs


FIRST, SECOND, OWN = (NetworkResource(mbits=number) for number in (1, 2, 3))
PAIR = group(
    networks=[FIRST, SECOND],
    tasks=(
        Task(name="app", resources=Resources(cpu=500, memory_mb=256)),
        Task(
            name="log", resources=Resources(cpu=20, memory_mb=10, networks=[OWN, FIRST])
        ),
    ),
    ephemeral_disk=EphemeralDisk(size_mb=150),
)


def test_a_groups_resources_are_the_sum_of_its_tasks():
    needs = Needs(job(PAIR), PAIR)

    assert (needs.cpu, needs.memory_mb, needs.disk_mb) == (520, 266, 150)


def test_only_the_first_network_of_a_group_or_task_counts():
    assert list(Needs(job(PAIR), PAIR).networks.items()) == [
        (None, FIRST),
        ("log", OWN),
    ]


def test_allocated_resources_list_each_task_and_the_shared_network_and_disk():
    needs = Needs(job(PAIR), PAIR)

    assert needs.resources({None: [FIRST], "log": [OWN]}) == AllocatedResources(
        tasks={
            "app": AllocatedTask(
                cpu=CpuResources(cpu_shares=500), memory=MemoryResources(memory_mb=256)
            ),
            "log": AllocatedTask(
                cpu=CpuResources(cpu_shares=20),
                memory=MemoryResources(memory_mb=10),
                networks=[OWN],
            ),
        },
        shared=AllocatedShared(networks=[FIRST], disk_mb=150),
    )


@pytest.mark.parametrize(
    ("fields", "is_choosy"),
    [
        ({}, False),
        ({"affinities": (Affinity(),)}, True),
        ({"spreads": (Spread(),)}, True),
    ],
)
def test_affinities_and_spreads_mark_a_group_as_having_preferences(fields, is_choosy):
    by_group, plain = group(**fields), group()

    assert Needs(job(by_group), by_group).conditions.is_choosy is is_choosy
    assert Needs(job(plain, **fields), plain).conditions.is_choosy is is_choosy
