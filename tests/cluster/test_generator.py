"""Tests that a seed always draws the same lab scenario, and that a scenario stays
within its limits.
"""

import pytest
from hypothesis import given, strategies as st

from cluster.faults.catalogue import CATALOGUE
from cluster.history import Part
from cluster.scenario import Scenario, decode_scenario, encode_scenario
from cluster.scenarios.generator import (
    CLOCKS,
    SCENARIOS,
    VARIABLES,
    draw_scenario,
    draw_storm,
    operations_of,
)
from cluster.stage import Engine
from cluster.workload.operations import Workload, Write

pytestmark = pytest.mark.slow

SEEDS = st.integers(0, 1_000_000)


@given(SEEDS, st.sampled_from(sorted(SCENARIOS)))
def test_a_seed_always_draws_the_same_scenario(seed, scenario):
    assert draw_scenario(seed, 3, scenario) == draw_scenario(seed, 3, scenario)


@pytest.mark.sweep
@given(SEEDS, st.sampled_from([None, 1, 3, 5]))
def test_a_drawn_scenario_survives_encoding_and_decoding(seed, server_count):
    scenario = draw_scenario(seed, server_count)

    assert decode_scenario(encode_scenario(scenario)) == scenario


@given(SEEDS, st.sampled_from([1, 3, 5]))
def test_lasting_damage_is_kept_to_a_minority(seed, server_count):
    scenario = draw_scenario(seed, server_count)

    lasting = {"flip_bit", "misdirect", "cut_file", "lose_file", "lose_sectors", "wipe"}
    damaged = {step.target for step in scenario.steps if step.fault in lasting}
    damaged |= {
        step.parameters["member"] for step in scenario.steps if step.fault == "remove"
    }
    assert len(damaged) <= (server_count - 1) // 2


@given(SEEDS)
def test_drawn_steps_are_sorted_by_time_and_drawn_writes_have_unique_numbers(seed):
    scenario = draw_scenario(seed)

    times = [step.at_ms for step in scenario.steps]
    assert times == sorted(times)
    numbers = [step.op for step in scenario.operations if isinstance(step, Write)]
    assert len(numbers) == len(set(numbers))


def test_the_drawn_faults_are_those_of_the_simulation_except_heal_and_strand():
    scenarios = [draw_scenario(seed) for seed in range(300)]
    scenarios += [draw_scenario(seed, 3, VARIABLES) for seed in range(10)]
    scenarios += [draw_scenario(seed, 3, CLOCKS) for seed in range(10)]
    drawn = {step.fault for one in scenarios for step in one.steps}

    simulated = {name for name, one in CATALOGUE.items() if Engine.SIM in one.engines()}
    assert drawn == simulated - {"heal", "strand"}


def test_a_workloads_drawn_operations_are_added_to_the_listed_ones():
    listed = Write(at_ms=1, op=1, server="server1", verb="register", node="n0")
    workload = Workload(operations_per_s=20, watchers=3)
    scenario = Scenario(
        name="x", duration_ms=2000, workload=workload, operations=(listed,)
    )

    operations = operations_of(scenario)

    assert operations[0] == listed
    assert len(operations) == 1 + 40 + 3
    assert operations == operations_of(scenario)
    assert len({one.op for one in operations if isinstance(one, Write)}) > 1


# Storms for real servers


REAL = {
    name
    for name, fault in CATALOGUE.items()
    if fault.number and Engine.REAL in fault.engines()
}
NOT_REAL = CATALOGUE.keys() - REAL


def storm(seed: int, *, seconds: float = 600, servers: int = 3, skipped=NOT_REAL):
    return draw_storm(
        seed, seconds=seconds, servers=servers, workload=Workload(), skipped=skipped
    )


@pytest.mark.parametrize("seed", range(5))
def test_a_long_storm_has_every_real_fault_and_is_reproducible(seed):
    drawn = storm(seed, servers=5)

    assert {step.fault for step in drawn.steps} == REAL
    assert decode_scenario(encode_scenario(drawn)) == drawn
    assert storm(seed, servers=5) == drawn


@pytest.mark.parametrize("seed", range(5))
def test_a_long_storm_has_every_part_and_replaces_members_early(seed):
    drawn = storm(seed)

    early = [one for one in drawn.steps[:20] if one.fault == "replace"]
    assert {one.parameters["how"] for one in early} == {"emptied", "removed", "alone"}
    assert (drawn.parts, drawn.replacements_min) == (tuple(Part), 9)
    assert storm(seed, servers=1).replacements_min == 0
    assert storm(seed, seconds=60).replacements_min == 0


def test_skipped_faults_are_not_drawn():
    drawn = storm(1, skipped=NOT_REAL | {"kill", "lose"})

    assert {step.fault for step in drawn.steps} == REAL - {"kill", "lose", "ring"}


def test_a_single_servers_storm_has_no_fault_that_destroys_its_data():
    drawn = storm(1, servers=1)

    kinds = {step.fault for step in drawn.steps}
    assert kinds == {name for name in REAL if CATALOGUE[name].servers_min == 1}
    assert len(kinds) > drawn.fault_kinds_min == 10
    assert kinds.isdisjoint({"wipe", "flip_bit", "remove"})


def test_a_short_storm_ends_in_time():
    drawn = storm(1, seconds=10)

    assert drawn.duration_ms == 10_000
    assert all(step.at_ms < 10_000 for step in drawn.steps)
