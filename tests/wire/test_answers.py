"""Tests that each answer's class is exact when a server writes it, and lenient when a
client reads it.
"""

import msgspec
import pytest

import nodestate.answers
from nodestate.model.encoding import from_json_value
from nodestate.server.api.shapes import encode
from nodestate.wire import ABSENT
from nodestate.wire.nodes import NodeStub
from nodestate.wire.work import JobWritten

PEER = {"From": {}, "To": {}}
NEEDED = {
    **{
        name: {"ID": "1"}
        for name in ("Allocation", "JobStub", "NodeStub", "RaftServer")
    },
    "LeadershipTransferred": PEER,
    "Health": {"server": {"ok": True, "message": "ok"}},
    "ServerHealth": {"ok": True, "message": "ok"},
}


@pytest.mark.parametrize(
    "name", sorted({*nodestate.answers.__all__} - {"SnapshotSent"})
)
def test_a_client_reads_answers_of_older_and_newer_servers(name):
    answer = msgspec.json.encode({**NEEDED.get(name, {}), "Unheard": [1]})

    kind = getattr(nodestate.answers, name)

    assert isinstance(
        msgspec.json.decode(answer, type=kind, dec_hook=from_json_value), kind
    )


def test_an_absent_field_is_left_out_and_read_as_its_default():
    sent = encode(NodeStub(id="1", attributes=ABSENT, node_resources=ABSENT))

    assert b"Attributes" not in sent
    assert b"NodeResources" not in sent
    assert b'"ReservedResources":null' in sent
    assert msgspec.json.decode(sent, type=NodeStub).attributes is None


def test_an_absent_warnings_field_is_read_as_empty():
    sent = encode(JobWritten(warnings=ABSENT))

    assert msgspec.json.decode(sent, type=JobWritten).warnings == ""
