"""Tests reads of the past in the simulation. `test_storm.py` tests them under random faults."""

from collections import Counter

import pytest
from msgspec.structs import replace

from cluster.commands.run import play_one
from cluster.flaws.museum import read_directed
from tests.runner import sweeps

pytestmark = pytest.mark.slow


@pytest.mark.sweep
def test_reads_of_the_past_stay_the_same_through_snapshot_installs_and_power_loss():
    scenario = read_directed()["hides_the_gap_of_an_installed_snapshot"]
    plays = [
        play_one(replace(scenario, seed=seed)) for seed in sweeps.sliced(range(2, 5))
    ]

    assert [one for one in plays if one.violations] == []
    counts = sum((Counter(one.counts) for one in plays), Counter())
    assert counts["snapshots installed"] >= len(plays)
    assert counts["reads of the past compared"] > 50 * len(plays)
