"""Tests that lists and maps which servers leave out are read as empty by the
client, and only by it.
"""

import json

import pytest
from msgspec import UNSET

from nodestate.agents import links
from nodestate.client import Client
from nodestate.client.decoding import decode_answer
from nodestate.model.allocation import AllocMetric
from nodestate.model.encoding import encode_json
from nodestate.model.fields import without_empties
from nodestate.model.job import Task
from nodestate.model.namespace import NamespaceCapabilities
from nodestate.model.node import Condition, Node
from nodestate.model.service import ServiceInstance
from nodestate.wire.events import StreamedEvent
from nodestate.wire.nodes import DrainShown
from tests.server.api.conftest import (
    NODE_ID,
    SECRET,
    api,  # noqa: F401  a fixture
    make_api,  # noqa: F401  a fixture
)
from tests.server.api.working import submit


@pytest.fixture
async def real(api):  # noqa: F811  the fixture
    await api.register()
    async with Client(f"http://127.0.0.1:{api.port}") as client:
        yield client


@pytest.mark.parametrize(
    ("kind", "name", "empty"),
    [
        (Node, "holds", ()),
        (Node, "conditions", {}),
        (Condition, "alerts", {}),
        (Condition, "alert_groups", {}),
        (Condition, "alerts_heard_until", {}),
        (ServiceInstance, "meta", {}),
        (AllocMetric, "resources_exhausted", {}),
        (NamespaceCapabilities, "enabled_network_modes", ()),
        (Task, "actions", ()),
        (Task, "secrets", ()),
        (Node, "node_max_allocs", UNSET),
        (Node, "meta", None),
    ],
)
def test_only_a_list_or_map_that_was_left_out_is_empty(kind, name, empty):
    assert getattr(decode_answer(b"{}", kind), name) == empty


def test_an_absent_missing_field_of_a_drain_view_stays_unset():
    assert decode_answer(b'{"NodeID":"n"}', DrainShown).missing is UNSET


async def test_reading_and_listing_a_node_give_the_same_holds(real):
    assert [*(await real.nodes.read(NODE_ID)).holds] == []

    await real.nodes.hold(NODE_ID, "ops")

    (listed,) = await real.nodes.list()
    assert (await real.nodes.read(NODE_ID)).holds == listed.holds != ()


def test_an_events_record_gets_empty_lists_and_maps_at_every_depth():
    payload = {"Node": {"Conditions": {"disk": {}}}}
    sent = {"Topic": "Node", "Type": "", "Key": "", "Payload": payload}
    event = decode_answer(json.dumps(sent).encode(), StreamedEvent)

    node = event.record(Node)

    assert (node.holds, node.conditions["disk"].alerts) == ((), {})
    assert event.record(dict) == payload["Node"]
    assert without_empties(node) == Node(conditions={"disk": Condition()})


async def test_a_node_or_job_that_was_read_can_be_registered_again(api, real):  # noqa: F811  the fixture
    await submit(api)
    node, job = await real.nodes.read(NODE_ID), await real.jobs.read("web")

    await real.agents.register(json.loads(encode_json(node)) | {"SecretID": SECRET})
    await real.jobs.register(json.loads(encode_json(job)))

    assert (await real.jobs.read("web")).version == job.version
    assert "Holds" not in await api.read()


def test_an_agent_keeps_a_task_as_it_was_sent():
    sent = {"ID": "a", "Job": {"TaskGroups": [{"Tasks": [{}]}]}}

    kept = encode_json(links._decoded(json.dumps(sent).encode()))

    assert b'"Tasks":[{' in kept
    assert b"Actions" not in kept
