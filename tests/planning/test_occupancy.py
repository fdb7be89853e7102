"""Tests how a plan's stops and placements change node usage and allocation counts, and
seeded random numbers.
"""

from collections import Counter

import pytest
from hypothesis import given, strategies as st

from nodestate.planning.occupancy import Occupancy, Tally
from nodestate.planning.randomness import SeededRandom
from tests.planning.fleets import allocation, key, node, occupancy_with, state_of

RACK = "${meta.rack}"


def cpu_left(occupancy):
    room = occupancy.room(key(1))
    return room.totals.cpu - room._usage.cpu


def occupancy_of(*placed):
    nodes = [node(1, meta={"rack": "a"}), node(2, meta={"rack": "b"}), node(3)]
    return occupancy_with(state_of(nodes, placed), (RACK, None), (RACK, "g"))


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
def test_a_stopping_allocation_takes_room_but_is_not_counted_for_its_job(
    fields, free_cpu, count
):
    occupancy = occupancy_of(allocation("a1", takes=(1000, 100, 10), **fields))

    assert cpu_left(occupancy) == free_cpu
    assert occupancy.count_on(key(1)) == count
    assert occupancy.count_on(key(1), "g") == count
    assert occupancy.count_on(key(1), "other") == 0


@pytest.mark.parametrize(
    ("then", "left"), [(Occupancy.stop, (4000, 0)), (Occupancy.keep, (3000, 1))]
)
def test_a_planned_stop_frees_room_once_and_can_be_undone(then, left):
    occupancy = occupancy_of(ONE)

    occupancy.stop(ONE)
    then(occupancy, ONE)

    assert (cpu_left(occupancy), occupancy.count_on(key(1))) == left


def test_stopping_a_terminal_allocation_frees_no_room():
    over = allocation("a1", client_status="failed")
    occupancy = occupancy_of(over)

    occupancy.stop(over)

    assert cpu_left(occupancy) == 4000
    assert occupancy.count_on(key(1)) == 0


def test_an_allocation_on_a_purged_node_can_be_stopped():
    lost = allocation("a1", 9)
    occupancy = occupancy_of(lost)

    occupancy.stop(lost)

    assert occupancy.count_on(key(9)) == 0


def test_a_property_tally_sums_allocations_over_nodes_with_the_same_value():
    nodes = [node(number, meta={"rack": "a"}) for number in (1, 2)]
    state = state_of(nodes, [ONE, allocation("a2", 2), allocation("a3", 2)])

    assert occupancy_with(state, (RACK, None)).tally(RACK, None) == {"a": 3}


def test_a_property_tally_follows_the_plans_stops_and_placements():
    two = allocation("a2", 2, task_group="other")
    occupancy = occupancy_of(ONE, two, allocation("a3", 3), allocation("a4", 9))

    assert occupancy.tally(RACK, None) == {"a": 1, "b": 1}
    assert occupancy.tally(RACK, "g") == {"a": 1}
    occupancy.stop(ONE)
    occupancy.place(key(2), "g", ONE.allocated_resources)
    occupancy.place(key(2), "other", ONE.allocated_resources)
    assert occupancy.tally(RACK, None) == {"b": 3}
    assert occupancy.tally(RACK, "g") == {"b": 1}


@given(st.lists(st.tuples(st.sampled_from("abc"), st.booleans()), max_size=20))
def test_a_tally_that_was_changed_equals_one_counted_anew(changes):
    tally, counts = Tally({}), Counter()
    for value, is_stop in changes:
        change = -1 if is_stop and counts[value] else 1
        tally.add(value, change)
        counts[value] += change

    anew = Tally(+counts)
    assert (tally, tally.total) == (anew, anew.total)
    assert tally.frequencies == anew.frequencies


# Seeded randomness


def test_seeded_random_numbers_match_their_recorded_values():
    """A run has to be the same on another machine and in another year."""
    rng = SeededRandom("4d1a", 17)

    assert [rng.below(1000) for _ in range(6)] == [930, 532, 670, 470, 258, 665]


@given(st.text(max_size=5), st.integers(1, 2**32))
def test_a_seeded_random_number_is_below_its_bound(seed, bound):
    rng = SeededRandom(seed)

    assert all(0 <= rng.below(bound) < bound for _ in range(20))


def test_seeded_random_numbers_are_evenly_distributed():
    rng = SeededRandom("even")
    counts = Counter(rng.below(10) for _ in range(10_000))

    assert set(counts) == set(range(10))
    assert all(850 < count < 1150 for count in counts.values())
