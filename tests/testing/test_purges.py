"""What makes a purge one under running work."""

import pytest

from nodestate.model.node import Node, NodeStatus
from nodestate.testing.purges import is_busy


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
