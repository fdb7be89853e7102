"""Tests how times are read across steps of the cluster's time. All numbers here are seconds."""

import pytest

from nodestate.model.clock_steps import (
    STEPS_KEPT_MAX,
    ClockStep,
    certain_now_ns,
    format_step,
    in_present,
    step_after,
)
from tests.build import SECOND_NS

HOUR = 3600
YEAR = 8760 * HOUR
T = 50 * YEAR


def steps_of(*pairs):
    """Return steps from pairs of times, each as an offset from `T`."""
    return [
        ClockStep(
            index=10 * number,
            before_index=10 * number - 3,
            before_ns=ns(before),
            after_ns=ns(after),
        )
        for number, (before, after) in enumerate(pairs, 1)
    ]


def ns(offset):
    return (T + offset) * SECOND_NS


SLEPT = steps_of((0, 8 * HOUR))
AHEAD_AND_HEALED = steps_of((0, YEAR), (YEAR + 100, 100))
BEHIND_AND_HEALED = steps_of((0, -HOUR), (-HOUR + 100, 100))
RESTORED_TWICE = steps_of((0, HOUR), (0, 2 * HOUR))


def test_an_age_has_only_the_watched_time():
    for steps, at, now, age in [
        ([], -50, 10, 60),
        ([], YEAR, 10, 0),
        (SLEPT, -50, 8 * HOUR + 10, 60),
        (SLEPT, 8 * HOUR + 4, 8 * HOUR + 10, 6),
        (SLEPT, 8 * HOUR - 15, 8 * HOUR + 10, 25),  # written before the step was logged
        (SLEPT, 8 * HOUR - 16, 8 * HOUR + 10, 10),
        (SLEPT, 15, 8 * HOUR + 10, -5),  # by a server that had yet to follow
        (SLEPT, HOUR, 8 * HOUR + 10, 10),
        (AHEAD_AND_HEALED, -50, 110, 160),
        (AHEAD_AND_HEALED, YEAR + 40, 110, 70),
        (AHEAD_AND_HEALED, 30, 110, 110),  # by an agent, whose clock was right
        (AHEAD_AND_HEALED, 70, 110, 10),
        (BEHIND_AND_HEALED, -50, 110, 160),
        (BEHIND_AND_HEALED, -HOUR + 40, 110, 70),  # the later of two
        (RESTORED_TWICE, -50, 2 * HOUR + 10, 60),
    ]:
        assert ns(now) - in_present(steps, ns(at), ns(now)) == age * SECOND_NS, (
            at,
            now,
        )


def test_a_correction_that_outlasts_its_step_makes_nothing_older():
    later = [
        (1000 * number, 1000 * number + 100) for number in range(1, STEPS_KEPT_MAX)
    ]
    steps = steps_of((YEAR + 100, 100), *later)

    assert in_present(steps, ns(-50), ns(1000 * STEPS_KEPT_MAX)) == ns(-50)


def test_a_step_forward_is_certain_after_an_hour_of_watched_time():
    twice = steps_of((0, YEAR), (YEAR + 600, 2 * YEAR))
    for steps, now, certain in [
        ([], 5, 5),
        (SLEPT, 9 * HOUR - 1, 0),
        (SLEPT, 9 * HOUR, 9 * HOUR),
        (twice, 2 * YEAR + 2999, 0),
        (twice, 2 * YEAR + 3000, YEAR + 600),
        (steps_of((0, -HOUR)), -HOUR + 5, -HOUR + 5),
    ]:
        assert certain_now_ns(steps, ns(now)) == ns(certain), now


def test_a_past_time_belongs_to_its_last_stretch_or_to_the_nearest_right_one_before():
    night = (0, 8 * HOUR)
    dip = (8 * HOUR + 100, 7 * HOUR + 100), (7 * HOUR + 110, 8 * HOUR + 111)
    two_dips = (0, -60), (-50, 10), (100, 40), (50, 110)
    for steps, at, ending_index in [
        ([], 0, None),
        (SLEPT, -5, 10),
        (SLEPT, HOUR, 10),
        (SLEPT, 8 * HOUR, None),
        (AHEAD_AND_HEALED, 50, 10),
        (AHEAD_AND_HEALED, 100, None),
        (BEHIND_AND_HEALED, -5, 10),
        (BEHIND_AND_HEALED, 0, 10),
        (BEHIND_AND_HEALED, 50, 10),
        (BEHIND_AND_HEALED, -HOUR, 20),
        (BEHIND_AND_HEALED, -HOUR + 100, 20),
        (steps_of(night, *dip), 7 * HOUR + 1800, 10),
        (steps_of((0, HOUR), (HOUR + 9, 9), (600, 8 * HOUR)), 2 * HOUR, 30),
        (steps_of(*two_dips), 105, 30),
    ]:
        found = step_after(steps, ns(at))
        assert (found and found.index) == ending_index, (steps, at)


@pytest.mark.parametrize("by", [HOUR, -HOUR])
def test_only_an_entry_just_before_a_step_is_placed_by_its_time(by):
    (step,) = steps_of((0, by))
    early = by - 15 if by > 0 else by + 15

    assert [step.precedes(index, ns(by)) for index in (7, 8, 9, 10)] == [0, 1, 1, 1]
    assert [step.precedes(index, ns(0)) for index in (7, 8, 9, 10)] == [0, 0, 0, 1]
    assert step.precedes(8, ns(early))
    assert not step.precedes(8, ns(early - by // HOUR))


def test_a_step_is_shown_in_whole_seconds_with_its_sign():
    lengths = [8 * HOUR * SECOND_NS + 600_000_000, -60 * SECOND_NS]

    assert [*map(format_step, lengths)] == ["+8h0m1s", "-1m0s"]
