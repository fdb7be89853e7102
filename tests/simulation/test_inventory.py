"""Tests external and ordinary nodes together, through failovers, snapshots and restores."""

from collections import Counter

import pytest

from cluster.checkers import followers
from cluster.commands.run import play_seeds
from cluster.scenarios.generator import INVENTORY
from cluster.simulation.inventory import WEIGHTS

MUST_HAPPEN = (
    *(f"inventory {verb}" for verb in WEIGHTS),
    "tags of external nodes",
    "tags of ordinary nodes",
    "tags restored",
    "down external nodes at collections",
    "event allocation.placed",
    "observed kill",
    "snapshots installed",
    followers.MOVED_PARTIAL,
    followers.REMOVALS,
    followers.RESTORED,
)


@pytest.mark.slow
def test_tags_caches_and_external_nodes_keep_their_promises_under_faults():
    plays = play_seeds((5, 9), 3, INVENTORY)

    assert [(one.seed, one.violations) for one in plays if one.violations] == []
    counts = sum((Counter(one.counts) for one in plays), Counter())
    assert [what for what in MUST_HAPPEN if not counts[what]] == []
