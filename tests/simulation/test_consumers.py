"""Tests the lab's check that event consumers get every event once and in order, or
are told of a gap.
"""

from collections.abc import Mapping, Sequence

import pytest

from cluster.simulation.consumers import Told, expected_lines, judge_told
from nodestate.model.event import Event, JobRegistered, NodePurged, StateRestored
from nodestate.model.job import Job
from nodestate.model.node import Node, NodeKey

PURGED = NodePurged(NodeKey("n1"), Node(id="n1"))
LOG: Mapping[int, Sequence[Event]] = {
    3: [PURGED],
    4: [],
    5: [JobRegistered(Job(id="web"))],
    8: [PURGED],
    9: [PURGED],
}
EXPECTED = expected_lines(LOG, ("Node",))


def line(index: int, text: bytes | None = None) -> Told:
    sent = EXPECTED.get(index, b"")[:-1] if text is None else text
    return Told("server1", sent, index, index + 1)


def gap(wanted: int, following: int) -> Told:
    return Told("server1", b"", wanted, following, is_gap=True)


def test_a_consumer_is_expected_to_get_only_the_events_it_subscribed_to():
    assert list(EXPECTED) == [3, 8, 9]
    assert list(expected_lines(LOG, ())) == [3, 5, 8, 9]
    assert expected_lines({3: [StateRestored("r")]}, ()) == {}


@pytest.mark.parametrize(
    ("told", "complaint"),
    [
        ([line(3), line(8), line(9)], ""),
        ([gap(1, 9), line(9)], ""),
        ([line(3), gap(4, 9), line(9)], ""),
        ([line(3), line(9)], "was not told of 8"),
        ([line(3), line(8)], "was never told of 9"),
        ([], "was never told of 3"),
        ([line(3), line(8), line(8)], "was told of 8 by server1, and had all"),
        ([line(8), line(3)], "was not told of 3"),
        ([line(3, b"{}")], "was told something else of 3"),
        ([line(3), line(4)], "was told something else of 4"),
        ([line(3), gap(9, 10)], "was not told of 8"),
        ([line(3), gap(4, 4)], "was told by server1 that there is no entry 4"),
    ],
)
def test_a_missed_repeated_or_reordered_event_is_a_violation(told, complaint):
    found = next(judge_told(told, EXPECTED), "")

    assert found.startswith(complaint) if complaint else found == ""
