"""Tests that a shrunk scenario still fails, and has no step that could be left out."""

from hypothesis import given, strategies as st

from cluster.commands.shrink import shrink
from cluster.scenario import Environment, Scenario, Step
from cluster.workload.operations import Read, Workload


def scenario_of(count: int) -> Scenario:
    """Return one with as many parts, every other an operation."""
    times = [100 * number for number in range(count)]
    return Scenario(
        name="x",
        duration_ms=60_000,
        steps=tuple(Step(at_ms=at_ms, fault="heal") for at_ms in times[::2]),
        operations=tuple(
            Read(at_ms=at_ms, op=at_ms, server="leader", node="n0")
            for at_ms in times[1::2]
        ),
    )


def times_of(scenario: Scenario) -> set[int]:
    return {one.at_ms for one in (*scenario.steps, *scenario.operations)}


@given(st.sets(st.integers(0, 39), max_size=5))
def test_exactly_what_is_needed_is_left(needed):
    wanted = {100 * number for number in needed}
    plays = []

    def fails(scenario: Scenario) -> bool:
        plays.append(scenario)
        return wanted <= times_of(scenario)

    shortest = shrink(scenario_of(40), fails)

    assert times_of(shortest) == wanted
    assert shortest.duration_ms == max(wanted, default=0) + 100
    assert len(plays) < 400


def test_it_ends_with_what_it_has_when_it_may_play_no_more():
    shortest = shrink(scenario_of(64), lambda one: len(times_of(one)) > 3, plays_max=3)

    assert 3 < len(times_of(shortest)) < 64


def test_a_failure_that_needs_the_whole_time_keeps_it():
    shortest = shrink(scenario_of(4), lambda one: one.duration_ms == 60_000)

    assert times_of(shortest) == set()
    assert shortest.duration_ms == 60_000


def test_what_does_not_matter_becomes_usual_and_what_does_stays():
    scenario = Scenario(
        name="x",
        settings={"segment_bytes": 4096, "digest_entries": 4},
        environment=Environment(delay_ms_max=60.0, sync_ms_max=40.0),
    )

    shortest = shrink(
        scenario,
        lambda one: (
            one.environment.delay_ms_max > 50 and "digest_entries" in one.settings
        ),
    )

    assert shortest.settings == {"digest_entries": 4}
    assert shortest.environment == Environment(delay_ms_max=60.0)


def test_what_clients_drew_is_shrunk_like_what_was_listed():
    scenario = Scenario(name="x", workload=Workload(operations_per_s=10, watchers=0))

    shortest = shrink(scenario, lambda one: len(one.operations) > 0)

    assert shortest.workload is None
    assert len(shortest.operations) == 1
