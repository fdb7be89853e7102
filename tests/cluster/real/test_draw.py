"""Storms: the same for the same seed, and without what is to be skipped."""

import pytest

from cluster.faults.catalogue import CATALOGUE
from cluster.generator import draw_storm
from cluster.scenario import Workload, decode_scenario, encode_scenario
from cluster.stage import Engine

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
def test_a_long_storm_has_every_kind_and_is_a_scenario(seed):
    drawn = storm(seed, servers=5)

    assert {step.fault for step in drawn.steps} == REAL
    assert decode_scenario(encode_scenario(drawn)) == drawn
    assert storm(seed, servers=5) == drawn


def test_what_cannot_be_done_is_not_drawn():
    drawn = storm(1, skipped=NOT_REAL | {"kill", "lose"})

    assert {step.fault for step in drawn.steps} == REAL - {"kill", "lose", "ring"}


def test_a_server_alone_keeps_the_only_copy_of_its_data():
    drawn = storm(1, servers=1)

    kinds = {step.fault for step in drawn.steps}
    assert kinds == {name for name in REAL if CATALOGUE[name].servers_min == 1}
    assert len(kinds) > drawn.fault_kinds_min == 10
    assert kinds.isdisjoint({"wipe", "flip_bit", "remove"})


def test_a_short_storm_ends_in_time():
    drawn = storm(1, seconds=10)

    assert drawn.duration_ms == 10_000
    assert all(step.at_ms < 10_000 for step in drawn.steps)
