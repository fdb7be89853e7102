"""What makes a purge one under running work."""

import pytest

from nodestate.model.node import DrainStrategy, LastDrain, Node, NodeStatus
from nodestate.model.text import Timestamp
from nodestate.testing.purges import cuts_drain_short, is_busy


@pytest.mark.parametrize(
    ("node", "allocation", "expected"),
    [
        ({}, {}, True),
        ({}, {"ClientStatus": "pending"}, True),
        ({"status": NodeStatus.DOWN}, {}, False),
        ({}, {"NodeID": "other"}, False),
        ({"drain": True}, {"ClientStatus": "complete"}, False),
        ({"drain": True}, {"ClientStatus": "lost"}, False),
        ({}, {"DesiredStatus": "stop"}, False),
        ({}, {"DesiredTransition": {"Migrate": True}}, False),
        ({"drain": True}, {"DesiredStatus": "stop"}, True),
    ],
)
def test_what_makes_a_node_busy(node, allocation, expected):
    running = {"NodeID": "n1", "ClientStatus": "running", "DesiredStatus": "run"}
    fields = {"id": "n1", "status": NodeStatus.READY} | node

    assert is_busy(Node(**fields), [running | allocation]) is expected


NOW_NS = 100
PATIENT = DrainStrategy(deadline=50, force_deadline=Timestamp(NOW_NS + 1))


@pytest.mark.parametrize(
    ("drain", "status", "node", "allocation", "expected"),
    [
        (PATIENT, "draining", {}, {}, True),
        (PATIENT, "canceled", {}, {}, True),
        (DrainStrategy(deadline=0), "draining", {}, {}, True),
        (PATIENT, "complete", {}, {}, False),
        (None, "canceled", {}, {}, False),
        (DrainStrategy(deadline=-1), "draining", {}, {}, False),
        (
            DrainStrategy(deadline=50, force_deadline=Timestamp(NOW_NS)),
            "draining",
            {},
            {},
            False,
        ),
        (PATIENT, "draining", {"status": NodeStatus.DOWN}, {}, False),
        (PATIENT, "draining", {"last_drain": None}, {}, False),
        (PATIENT, "draining", {}, {"ClientStatus": "complete"}, False),
        (PATIENT, "draining", {}, {"NodeID": "other"}, False),
    ],
)
def test_what_cuts_a_drain_short(drain, status, node, allocation, expected):
    stopping = {"NodeID": "n1", "ClientStatus": "running", "DesiredStatus": "stop"}
    fields = {
        "id": "n1",
        "status": NodeStatus.READY,
        "last_drain": LastDrain(status=status),
    }

    found = cuts_drain_short(
        Node(**fields | node), [stopping | allocation], drain, NOW_NS
    )

    assert found is expected
