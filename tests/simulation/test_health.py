"""Tests node rules and devices while leaders die, snapshots are restored and clocks are wrong."""

from collections import Counter

import pytest

from cluster.commands.run import play_seeds
from cluster.scenarios.generator import HEALTH
from tests.runner import sweeps

pytestmark = pytest.mark.slow


@pytest.mark.sweep
def test_node_rules_keep_their_budgets_and_no_device_is_assigned_twice():
    """Each failure names its seed; `scripts/lab run` finds its shortest form."""
    verdicts = play_seeds(sweeps.sliced(range(1, 7)), 3, kinds=HEALTH)

    assert [verdict for verdict in verdicts if verdict.violations] == []
    if not sweeps.is_whole:
        return
    counts = sum((Counter(verdict.counts) for verdict in verdicts), Counter())
    assert counts["elections"] > len(verdicts)
    for what in (
        "nodes closed by rules",
        "nodes opened by rules",
        "holds of rules restored",
        "repairs dispatched",
        "devices given",
        "fault jump_clock",
    ):
        assert counts[what] > 0, what
