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
def test_shrinking_leaves_exactly_the_steps_that_the_failure_needs(needed):
    wanted = {100 * number for number in needed}
    plays = []

    def fails(scenario: Scenario) -> bool:
        plays.append(scenario)
        return wanted <= times_of(scenario)

    shortest = shrink(scenario_of(40), fails)

    assert times_of(shortest) == wanted
    assert shortest.duration_ms == max(wanted, default=0) + 100
    assert len(plays) < 400


def test_shrinking_returns_its_best_scenario_at_the_limit_of_plays():
    shortest = shrink(scenario_of(64), lambda one: len(times_of(one)) > 3, plays_max=3)

    assert 3 < len(times_of(shortest)) < 64


def test_shrinking_keeps_a_duration_that_the_failure_needs():
    shortest = shrink(scenario_of(4), lambda one: one.duration_ms == 60_000)

    assert times_of(shortest) == set()
    assert shortest.duration_ms == 60_000


def test_shrinking_resets_only_irrelevant_settings_to_their_defaults():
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


def test_a_random_workload_is_shrunk_to_listed_operations():
    scenario = Scenario(name="x", workload=Workload(operations_per_s=10, watchers=0))

    shortest = shrink(scenario, lambda one: len(one.operations) > 0)

    assert shortest.workload is None
    assert len(shortest.operations) == 1
