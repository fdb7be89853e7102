"""Storms: no promise is broken, whatever is cut, killed, paused, filled and healed."""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from cluster.checkers.raft import Trace
from cluster.generator import SCENARIOS, WORK, draw_scenario
from cluster.run import be_quiet, play_seeds
from cluster.scenario import decode_scenario, encode_scenario, read_scenario
from cluster.simulation import storm

SCENARIO_FILES = Path(__file__).parent / "scenarios"
PRINT_TRACE = """
from hashlib import sha256
from cluster.run import be_quiet
from cluster.simulation import storm
from cluster.generator import draw_scenario
be_quiet()
for seed in range(20, 26):
    trace = []
    scenario = "work" if seed == 20 else "all"
    storm.play(draw_scenario(seed, 3, scenario), trace)
    print(seed, len(trace), sha256(repr(trace).encode()).hexdigest())
"""


@pytest.fixture(autouse=True)
def _silence(quiet_logs):
    """A storm logs a thousand lines; what they cost is not what is tested."""


@pytest.mark.slow
@pytest.mark.parametrize("kinds", sorted(set(SCENARIOS) - {"all", WORK}))
def test_each_kind_of_fault_alone(kinds):
    verdicts = play_seeds(range(500, 505), 3, kinds=kinds)

    assert [verdict for verdict in verdicts if verdict.violations] == []


@pytest.mark.slow
def test_promises_are_kept_whatever_happens():
    """A sample: `scripts/lab run` plays thousands, and shortens one that fails."""
    verdicts = play_seeds(range(1, 101), 0, kinds="all")
    counts = sum((Counter(verdict.counts) for verdict in verdicts), Counter())

    assert [verdict for verdict in verdicts if verdict.violations] == []
    assert counts["writes done"] > 10 * len(verdicts)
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
    ):
        assert counts[what] > 0, what


def test_a_scenario_always_tells_the_same_story():
    scenario = draw_scenario(5)
    one: Trace = []
    other: Trace = []

    verdict = storm.play(scenario, one)

    assert storm.play(decode_scenario(encode_scenario(scenario)), other) == verdict
    assert len(one) > 200
    assert one == other


@pytest.mark.slow
def test_nothing_hangs_on_the_order_of_hashes():
    """The same seeds in processes that hash differently: every message is the same."""
    prints = []
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        prints.append(
            subprocess.run(
                [sys.executable, "-c", PRINT_TRACE],
                env=environment,
                capture_output=True,
                check=True,
                timeout=60,
            ).stdout
        )

    assert len(set(prints)) == 1
    assert prints[0].count(b"\n") == 6


def test_a_scenario_without_faults_is_kept_too():
    be_quiet()
    scenario = draw_scenario(7, 3, "calm")

    verdict = storm.play(scenario)

    assert verdict.violations == ()
    assert verdict.counts["writes done"] > 0


@pytest.mark.parametrize(
    "path", sorted(SCENARIO_FILES.glob("*.toml")), ids=lambda p: p.stem
)
def test_what_once_failed_does_not_fail_again(path):
    """The shortest scenarios of faults that were found; each file's name says which."""
    assert storm.play(read_scenario(path)).violations == ()
