"""A simulated run is a history like any other, and the same run as without."""

import pytest

from cluster.checkers.everything import check_history
from cluster.checkers.log import ONE_BODY, PROMISES, TRUTH
from cluster.checkers.watches import SHOWN
from cluster.history import LAB_WORKS
from cluster.scenario import Scenario, Step, Workload
from cluster.simulation import sender
from cluster.simulation.stage import SimulatedStage
from cluster.simulation.storm import play
from cluster.verdicts import Result

SCENARIO = Scenario(
    name="a leader dies",
    duration_ms=3000,
    workload=Workload(operations_per_s=60, clients=6),
    steps=(Step(at_ms=1000, fault="kill", target="server1", for_ms=500),),
)


@pytest.mark.slow
def test_what_is_recorded_is_the_same_run_and_holds():
    kept = []

    verdict = play(SCENARIO, keep=kept.append)

    assert verdict == play(SCENARIO)
    (history,) = kept
    (fault,) = history.faults
    assert (fault.kind, fault.targets) == ("kill", ("server1",))
    assert fault.ended_ns - fault.began_ns == pytest.approx(5e8, abs=100)
    assert {state.role for state in history.servers} == {"leader", "follower"}
    results = {one.promise: one.result for one in check_history(history)}
    assert {results[promise] for promise in PROMISES} == {Result.HELD}


def broken_promises() -> set[str]:
    return {one.promise for one in play(SCENARIO).violations}


def test_what_readers_and_watchers_are_shown_is_held_against_the_log(monkeypatch):
    monkeypatch.setattr(sender, "state_of", lambda _: "ready eligible")

    assert broken_promises() >= {TRUTH, SHOWN}


def test_a_node_that_differs_in_anything_at_one_index_is_found(monkeypatch):
    sums = iter(range(10_000))
    monkeypatch.setattr(sender, "crc32", lambda _: next(sums))

    assert broken_promises() == {ONE_BODY}


def test_a_fault_that_the_lab_fails_to_do_fails_the_scenario(monkeypatch):
    monkeypatch.setattr(SimulatedStage, "kill", None)

    assert broken_promises() == {LAB_WORKS}
