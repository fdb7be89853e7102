"""Tests the timer wheel that holds the nodes' timers."""

import pytest
from hypothesis import given, strategies

from nodestate.server.leader.timers import TICK_S, NodeTimers
from tests.server.leader.worlds import key_of

A, B, C = key_of(1), key_of(2), key_of(3)
ALL = 100


@pytest.fixture
def timers():
    return NodeTimers(now_s=100.0)


def test_a_timer_fires_once_and_never_early(timers):
    timers.start(A, 103.1)

    assert timers.take_due(103.09, ALL) == []
    assert timers.take_due(103.1, ALL) == []  # its tick ends at 103.25
    assert timers.take_due(103.25, ALL) == [A]
    assert timers.take_due(200.0, ALL) == []
    assert len(timers) == 0


def test_timers_of_neighbouring_ticks_each_fire_at_their_own_tick():
    timers = NodeTimers(now_s=0.0)
    for tick in range(1, 9):
        timers.start(key_of(tick), tick * TICK_S)

    for tick in range(1, 9):
        assert timers.take_due(tick * TICK_S, ALL) == [key_of(tick)]


def test_a_timer_for_the_past_fires_with_the_next_tick(timers):
    timers.start(B, 200.0)
    timers.start(A, 70.0)
    assert timers.take_due(100.0, ALL) == []
    assert timers.take_due(100.0 + TICK_S, ALL) == [A]

    timers.take_due(150.0, ALL)
    timers.start(A, 120.0)
    assert timers.take_due(150.0, ALL) == []
    assert timers.take_due(150.0 + TICK_S, ALL) == [A]


def test_due_timers_come_in_the_order_of_their_time(timers):
    timers.start(A, 130.0)
    timers.start(B, 120.0)
    timers.start(C, 125.0)

    assert timers.take_due(10_000.0, ALL) == [B, C, A]


def test_postponing_a_timer_never_moves_it_earlier(timers):
    timers.start(A, 101.0)
    timers.start(B, 105.0)
    timers.start(C, 120.0)

    for key in A, B, C:
        timers.put_off(key, 110.0)

    assert timers.take_due(109.9, ALL) == []
    assert timers.take_due(110.0, ALL) == [A, B]
    assert timers.take_due(120.0, ALL) == [C]


def test_postponing_a_missing_timer_starts_it(timers):
    timers.put_off(A, 110.0)

    assert timers.take_due(110.0, ALL) == [A]


def test_timers_of_one_tick_are_taken_in_parts(timers):
    for key in A, B, C:
        timers.start(key, 110.0)

    assert timers.take_due(120.0, 2) == [A, B]
    timers.start(A, 105.0)
    assert timers.take_due(120.0, 1) == [C]
    assert timers.take_due(120.0, 2) == [A]
    assert timers._buckets == {}


def test_a_clock_that_goes_back_fires_no_timer_twice(timers):
    timers.start(A, 110.0)
    timers.take_due(115.0, ALL)
    timers.start(B, 116.0)

    assert timers.take_due(105.0, ALL) == []
    assert timers.take_due(116.0, ALL) == [B]


@pytest.mark.slow
@given(
    strategies.lists(
        strategies.tuples(
            strategies.sampled_from(["start", "stop", "put_off", "take"]),
            strategies.integers(1, 5),
            strategies.floats(0, 30),
        ),
        max_size=60,
    )
)
def test_the_timer_wheel_matches_a_dictionary_of_due_times(steps):
    timers, plain, now_s = NodeTimers(0.0), dict[str, float](), 0.0
    for what, number, seconds in steps:
        key, due_s = key_of(number), now_s + seconds
        if what == "start":
            timers.start(key, due_s)
            plain[key] = due_s
        elif what == "stop":
            timers.stop(key)
            plain.pop(key, None)
        elif what == "put_off":
            timers.put_off(key, due_s)
            plain[key] = max(plain.get(key, due_s), due_s)
        else:
            now_s = due_s
            taken = set(timers.take_due(now_s, ALL))
            early = {known for known in taken if plain[known] > now_s}
            late = {
                known
                for known, due in plain.items()
                if due + 2 * TICK_S <= now_s and known not in taken
            }
            assert (early, late) == (set(), set())
            plain = {known: due for known, due in plain.items() if known not in taken}
        assert len(timers) == len(plain)
        assert all(known in timers for known in plain)
