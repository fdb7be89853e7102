from collections import Counter

import pytest
from hypothesis import given, strategies as st

from nodestate.model.job import JobKey
from nodestate.planning.occupancy import Occupancy, SeededRandom, Walk
from tests.planning.fleets import allocation, key, node, state_of
from tests.steps import finish

WEB = JobKey(("default", "web"))
RACK = "${meta.rack}"


def occupancy_of(*placed):
    nodes = [node(1, meta={"rack": "a"}), node(2, meta={"rack": "b"}), node(3)]
    occupancy = Occupancy(state_of(nodes, placed), WEB)
    finish(occupancy.prepare())
    return occupancy


ONE = allocation("a1", takes=(1000, 100, 10))


@pytest.mark.parametrize(
    ("fields", "free_cpu", "count"),
    [
        ({}, 3000, 1),
        ({"job_id": "other"}, 3000, 0),
        ({"client_status": "complete"}, 4000, 0),
        # What is told to stop takes room until its agent reports it over.
        ({"desired_status": "stop"}, 3000, 0),
    ],
)
def test_what_takes_room_and_what_is_to_stay(fields, free_cpu, count):
    occupancy = occupancy_of(allocation("a1", takes=(1000, 100, 10), **fields))

    assert occupancy.room(key(1)).free_cpu == free_cpu
    assert occupancy.count_on(key(1)) == count
    assert occupancy.count_on(key(1), "g") == count
    assert occupancy.count_on(key(1), "other") == 0


@pytest.mark.row("RK21")
@pytest.mark.parametrize("is_measured_before", [True, False])
@pytest.mark.parametrize(
    ("then", "left"), [(Occupancy.stop, (4000, 0)), (Occupancy.keep, (3000, 1))]
)
def test_a_planned_stop_frees_room_once_and_can_be_undone(
    is_measured_before, then, left
):
    occupancy = occupancy_of(ONE)
    if is_measured_before:
        occupancy.room(key(1))

    occupancy.stop(ONE)
    then(occupancy, ONE)

    assert (occupancy.room(key(1)).free_cpu, occupancy.count_on(key(1))) == left


def test_stopping_what_is_over_frees_nothing():
    over = allocation("a1", client_status="failed")
    occupancy = occupancy_of(over)
    occupancy.room(key(1))

    occupancy.stop(over)

    assert occupancy.room(key(1)).free_cpu == 4000
    assert occupancy.count_on(key(1)) == 0


def test_what_was_on_a_node_that_is_gone_can_be_stopped():
    lost = allocation("a1", 9)
    occupancy = occupancy_of(lost)

    occupancy.stop(lost)

    assert occupancy.count_on(key(9)) == 0


def test_a_tally_follows_the_plan():
    two = allocation("a2", 2, task_group="other")
    occupancy = occupancy_of(ONE, two, allocation("a3", 3), allocation("a4", 9))

    assert occupancy.tally(RACK, None) == {"a": 1, "b": 1}
    assert occupancy.tally(RACK, "g") == {"a": 1}
    occupancy.stop(ONE)
    occupancy.place(key(2), "g", ONE.allocated_resources)
    occupancy.place(key(2), "other", ONE.allocated_resources)
    assert occupancy.tally(RACK, None) == {"b": 3}
    assert occupancy.tally(RACK, "g") == {"b": 1}


def test_what_was_remembered_of_a_node_is_forgotten_when_it_changes():
    occupancy = occupancy_of(ONE)
    cache = {key(number): "known" for number in (1, 2, 3)}
    occupancy.forgets_in(cache)

    occupancy.stop(ONE)
    occupancy.place(key(2), "g", ONE.allocated_resources)

    assert cache == {key(3): "known"}


@given(
    st.lists(st.tuples(st.integers(1, 3), st.booleans()), max_size=6),
    st.sets(st.integers(0, 5)),
    st.sets(st.integers(0, 5)),
)
def test_it_makes_no_difference_when_a_node_is_measured(placed, stopped, kept):
    allocations = [
        allocation(f"a{number}", on, client_status="lost" if is_lost else "running")
        for number, (on, is_lost) in enumerate(placed)
    ]
    early, late = occupancy_of(*allocations), occupancy_of(*allocations)
    for number in (1, 2, 3):
        early.room(key(number))
    for occupancy in (early, late):
        for number, each in enumerate(allocations):
            if number in stopped:
                occupancy.stop(each)
                if number in kept:
                    occupancy.keep(each)

    for number in (1, 2, 3):
        one, other = early.room(key(number)), late.room(key(number))
        assert (one.free_cpu, one.free_disk_mb) == (other.free_cpu, other.free_disk_mb)
    assert early.tally(RACK, None) == late.tally(RACK, None)


# Seeded randomness


def test_the_numbers_are_the_same_for_ever():
    """A run has to be the same on another machine and in another year."""
    rng = SeededRandom("4d1a", 17)

    assert [rng.below(1000) for _ in range(6)] == [930, 532, 670, 470, 258, 665]


@given(st.text(max_size=5), st.integers(1, 2**32))
def test_a_number_is_below_its_bound(seed, bound):
    rng = SeededRandom(seed)

    assert all(0 <= rng.below(bound) < bound for _ in range(20))


def test_no_number_is_favoured():
    rng = SeededRandom("even")
    counts = Counter(rng.below(10) for _ in range(10_000))

    assert set(counts) == set(range(10))
    assert all(850 < count < 1150 for count in counts.values())


@given(st.integers(1, 50), st.text(max_size=5))
def test_a_walk_passes_everything_once_before_it_begins_again(count, seed):
    walk = Walk(count, SeededRandom(seed))
    first_round = [walk.step() for _ in range(count)]

    assert sorted(first_round) == list(range(count))
    assert [walk.step() for _ in range(count)] == first_round
