"""Tests the check that one wrong clock moves no timestamp of the log."""

import pytest

from cluster.checkers.clocks import untimely
from nodestate.model.command import EndHolds
from nodestate.model.outcome import Origin
from nodestate.raft.entries import Envelope
from tests.build import SECOND_NS

HOUR_NS = 3600 * SECOND_NS


@pytest.mark.parametrize(
    ("hours", "is_wrong"), [(0, False), (1, True), (8, False), (9, True)]
)
def test_a_sleep_excuses_no_timestamp_that_lies_within_it(hours, is_wrong):
    command = EndHolds(at_ns=hours * HOUR_NS, keys=(), seed=b"")
    bodies = {1: Envelope(Origin("a", "boot", 1), command)}

    found = untimely(bodies, range(60 * SECOND_NS), [8 * HOUR_NS], ["a"], 3)

    assert any(found) == is_wrong
