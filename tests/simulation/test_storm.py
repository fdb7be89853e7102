"""Tests that no promise breaks in simulated storms of cuts, kills, pauses, full
disks and healing.
"""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster.checkers.everything import check_history
from cluster.checkers.log import ONE_BODY, PROMISES, TRUTH
from cluster.checkers.raft import Trace
from cluster.checkers.verdicts import Result
from cluster.checkers.watches import SHOWN
from cluster.commands.run import play_seeds
from cluster.history import LAB_WORKS
from cluster.scenario import (
    Scenario,
    Step,
    decode_scenario,
    encode_scenario,
    read_scenario,
)
from cluster.scenarios import generator
from cluster.scenarios.generator import (
    AGENTS,
    FOLLOWERS,
    GAPS,
    HEALTH,
    HEALTH_LOCKS,
    INVENTORY,
    LOCKS,
    SCENARIOS,
    SILENCE,
    VARIABLES,
    WORK,
    draw_scenario,
)
from cluster.simulation import sender, storm
from cluster.simulation.stage import SimulatedStage
from cluster.simulation.storm import play
from cluster.workload.operations import Workload
from nodestate.model.versions import LATEST_VERSION, OLDEST_LIVE_VERSION
from tests.runner import sweeps
from tests.waiting import WORK_DEADLINE_S

SCENARIO_FILES = Path(__file__).parent / "scenarios"
PRINT_TRACE = """
import sys
from hashlib import sha256
from cluster.commands.run import be_quiet
from cluster.simulation import storm
from cluster.scenarios.generator import draw_scenario
be_quiet()
for seed in map(int, sys.argv[1:]):
    trace = []
    scenario = "work" if seed == 20 else "all"
    storm.play(draw_scenario(seed, 3, scenario), trace)
    print(seed, len(trace), sha256(repr(trace).encode()).hexdigest())
"""


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    "kinds",
    sorted(
        set(SCENARIOS)
        - {"all", AGENTS, SILENCE, FOLLOWERS, WORK, HEALTH, LOCKS, HEALTH_LOCKS}
        - {INVENTORY, GAPS}
    ),
)
def test_no_promise_breaks_under_one_kind_of_fault_at_a_time(kinds):
    verdicts = play_seeds(range(500, 505), 3, kinds=kinds)

    assert [verdict for verdict in verdicts if verdict.violations] == []


@pytest.mark.sweep
def test_no_promise_breaks_under_all_kinds_of_faults_together():
    """A sample: `scripts/lab run` plays thousands, and shortens one that fails."""
    verdicts = play_seeds(sweeps.sliced(range(1, 101)), 0, kinds="all")
    counts = sum((Counter(verdict.counts) for verdict in verdicts), Counter())

    assert [verdict for verdict in verdicts if verdict.violations] == []
    assert counts["writes done"] > 10 * len(verdicts)
    assert counts["reads of the past compared"] > 10 * len(verdicts)
    for what in ("elections", "consistent reads done", "watchers answered"):
        assert counts[what] > len(verdicts), what
    for what in (
        "writes unknown",
        "truncations",
        "damaged disks refused",
        "servers stopped by disks",
        "snapshots installed",
        "retries",
        "transfer done",
        "add done",
        "remove done",
        "save_snapshot done",
        "variables put done",
    ):
        assert counts[what] > 0 or not sweeps.is_whole, what


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(("seed", "kinds"), [(5, "all"), (3, WORK), (3, VARIABLES)])
def test_a_scenario_replays_with_the_same_trace_and_verdict(seed, kinds):
    scenario = draw_scenario(seed, 3, kinds)
    one: Trace = []
    other: Trace = []

    verdict = storm.play(scenario, one)

    assert storm.play(decode_scenario(encode_scenario(scenario)), other) == verdict
    assert len(one) > 200
    assert one == other


@pytest.mark.release
@pytest.mark.sweep
def test_the_trace_does_not_depend_on_the_hash_seed():
    """The same seeds in processes that hash differently: every message is the same."""
    prints, seeds = [], sweeps.sliced(range(25, 19, -1))
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        prints.append(
            subprocess.run(
                [sys.executable, "-c", PRINT_TRACE, *map(str, seeds)],
                env=environment,
                capture_output=True,
                check=True,
                timeout=WORK_DEADLINE_S,
            ).stdout
        )

    assert len(set(prints)) == 1
    assert prints[0].count(b"\n") == len(seeds)


def test_no_promise_breaks_in_a_scenario_without_faults():
    verdict = storm.play(draw_scenario(7, 3, "calm"))

    assert verdict.violations == ()
    assert verdict.counts["writes done"] > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "path", sorted(SCENARIO_FILES.glob("*.toml")), ids=lambda p: p.stem
)
def test_a_regression_scenario_breaks_no_promise(path):
    """The shortest scenarios of faults that were found; each file's name says which."""
    assert storm.play(read_scenario(path)).violations == ()


# A simulated run is a history like any other


SCENARIO = Scenario(
    name="a leader dies",
    duration_ms=3000,
    workload=Workload(operations_per_s=60, clients=6, nodes=6),
    steps=(Step(at_ms=1000, fault="kill", target="server1", for_ms=500),),
)


@pytest.mark.slow
def test_recording_a_history_changes_no_verdict_and_the_history_passes_its_checks():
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


@pytest.mark.slow
def test_a_read_or_watch_that_contradicts_the_log_is_a_violation(monkeypatch):
    monkeypatch.setattr(sender, "state_of", lambda _: "ready eligible")

    assert broken_promises() >= {TRUTH, SHOWN}


@pytest.mark.slow
def test_two_different_bodies_of_a_node_at_one_index_are_a_violation(monkeypatch):
    sums = iter(range(10_000))
    monkeypatch.setattr(sender, "crc32", lambda _: next(sums))

    assert broken_promises() == {ONE_BODY}


@pytest.mark.slow
def test_a_fault_that_cannot_be_injected_fails_the_scenario(monkeypatch):
    monkeypatch.setattr(SimulatedStage, "kill", None)

    assert broken_promises() == {LAB_WORKS}


def test_each_fifth_seed_stays_at_an_older_live_state_version(monkeypatch):
    def versions():
        drawn = (draw_scenario(seed, 3, "crashes") for seed in (4, 5))
        return [one.environment.state_version for one in drawn]

    monkeypatch.setattr(generator, "OLDEST_LIVE_VERSION", LATEST_VERSION)
    assert versions() == [LATEST_VERSION, LATEST_VERSION]
    monkeypatch.setattr(generator, "OLDEST_LIVE_VERSION", LATEST_VERSION - 1)
    assert versions() == [LATEST_VERSION, LATEST_VERSION - 1]


@pytest.mark.slow
@pytest.mark.parametrize("version", range(OLDEST_LIVE_VERSION, LATEST_VERSION + 1))
def test_a_scenario_ends_at_its_state_version(version):
    scenario = draw_scenario(5, 3, "crashes")
    environment = replace(scenario.environment, state_version=version)

    played = play(replace(scenario, environment=environment))

    assert played.violations == ()
    assert played.counts[f"ended at state version {version}"] == 1
