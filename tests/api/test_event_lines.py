"""Lines: one for an entry, encoded once for all who want the same, and bounded."""

import json

import pytest

from nodestate.acl.permissions import Permissions
from nodestate.acl.policies import parse_policy
from nodestate.api import event_lines
from nodestate.api.event_lines import NOTHING, EventLines, error_line, select
from nodestate.history import Recorded, decode_entry, encode_entry
from nodestate.model.allocation import Allocation
from nodestate.model.event import AllocationPlaced, NodePurged
from nodestate.model.node import Node, NodeKey

ENTRY = Recorded(
    7,
    (
        NodePurged(NodeKey("1"), Node(id="n1")),
        NodePurged(NodeKey("2"), Node(id="n2")),
        AllocationPlaced(Allocation(id="a1", namespace="default")),
        AllocationPlaced(Allocation(id="a2", namespace="team")),
    ),
)
NODES = select(("Node",), "default")
EVERYTHING = select((), "*")


def keys_of(line):
    return [event["Key"] for event in json.loads(line)["Events"]]


def test_all_events_of_an_entry_are_in_one_line_in_its_order():
    line = EventLines().line(ENTRY, EVERYTHING, None)

    assert line.endswith(b"}\n")
    assert line.count(b"\n") == 1
    assert json.loads(line)["Index"] == 7
    assert keys_of(line) == ["n1", "n2", "a1", "a2"]


def test_who_wants_the_same_is_sent_the_same_bytes():
    lines = EventLines()

    assert lines.line(ENTRY, NODES, None) is lines.line(ENTRY, NODES, None)
    assert keys_of(lines.line(ENTRY, NODES, None)) == ["n1", "n2"]
    assert lines.line(ENTRY, select(("Job",), "default"), None) is NOTHING


def test_what_is_in_namespaces_that_may_not_be_read_is_left_out():
    rules = 'namespace "team" { policy = "read" }'
    permissions = Permissions([parse_policy(rules)])

    line = EventLines().line(ENTRY, select(("Allocation",), "*"), permissions)

    assert keys_of(line) == ["a2"]


def test_what_came_from_the_disk_makes_the_same_line():
    back = decode_entry(encode_entry(ENTRY))

    assert EventLines().line(back, EVERYTHING, None) == EventLines().line(
        ENTRY, EVERYTHING, None
    )


@pytest.mark.parametrize("limit", ["LINES_KEPT_MAX", "LINE_BYTES_MAX"])
def test_lines_are_kept_up_to_a_limit(monkeypatch, limit):
    one = len(EventLines().line(ENTRY, NODES, None))
    monkeypatch.setattr(event_lines, limit, 2 if limit == "LINES_KEPT_MAX" else 2 * one)
    lines = EventLines()
    first = lines.line(ENTRY, NODES, None)

    for index in (8, 9):
        lines.line(Recorded(index, ENTRY.events), NODES, None)

    assert len(lines) == 2
    again = lines.line(ENTRY, NODES, None)
    assert again == first
    assert again is not first


def test_the_last_line_says_why_and_up_to_where_all_was_sent():
    line = json.loads(error_line(12, "why"))

    assert line == {"Index": 11, "Events": [], "Error": "why"}
