"""Nodes on a real server: listed, classified, drained and closed."""

import time
import uuid
from urllib.parse import quote

import pytest

from tests.compat.comparison import parse_time_ns
from tests.conformance.agents import HOUR_NS, registered
from tests.conformance.rows import rows

# Section 12.2: the list of nodes.


@rows("L1", "R7", "A4")
def test_a_fresh_cluster_is_empty_and_never_at_index_0(empty_server):
    """V10."""
    nodes = empty_server.get("/v1/nodes")
    node = empty_server.get(f"/v1/node/{uuid.uuid4()}")
    allocations = empty_server.get(f"/v1/node/{uuid.uuid4()}/allocations")

    assert (nodes.status, nodes.body, nodes.index >= 1) == (200, b"[]", True)
    assert (node.status, node.text, node.index >= 1) == (404, "node not found", True)
    assert (allocations.status, allocations.body, allocations.index) == (200, b"[]", 1)


# Sections 12.3 and 12.13: one node, read and classified.

DEVICE = {
    "Vendor": "v",
    "Type": "gpu",
    "Name": "m",
    "Attributes": {
        "mem": {"Int": 4, "Unit": "MiB"},
        "b": {"Bool": True},
        "s": {"String": "x"},
        "f": {"Float": 1.5, "Unit": "GHz"},
    },
}
CLASSED = {
    "Datacenter": "dc1",
    "NodeClass": "linux-medium-pci",
    "Attributes": {
        "kernel.name": "linux",
        "arch": "x86",
        "nomad.version": "0.5.0",
        "driver.exec": "1",
        "driver.mock_driver": "1",
    },
    "Meta": {"unique.x": "1"},
    "NodeResources": {"Devices": [DEVICE]},
    "ComputedClass": "v1:1",
}


def test_the_computed_class_is_nomads_bit_for_bit(server):
    node = registered(server, **CLASSED).read()

    assert node["ComputedClass"] == "v1:3952190679390530442"


# Sections 12.6 and 12.8: drains of nodes that run nothing, and eligibility.

SET = "Node drain strategy set"
COMPLETE = "Node drain complete"
CLOSED = "Node marked as ineligible for scheduling"
OPENED = "Node marked as eligible for scheduling"
ZEROS = {"EvalCreateIndex": 0, "EvalIDs": None, "Index": 0, "NodeModifyIndex": 0}


def started_drain(server, spec):
    """Return a new node's agent, and the answer to the drain that it has begun."""
    agent = registered(server)
    return agent, agent.drain(spec)


@pytest.mark.row("EV11", "DR52")
@rows("D1", "D2", "D3", "D21", "D22")
@pytest.mark.parametrize(
    "deadline", [10_000_000_000, 600_000_000_000, 0, -1, -5_000_000_000, 1, 1000]
)
def test_an_empty_node_drains_at_once_and_stays_closed(server, deadline):
    agent, answer = started_drain(server, {"Deadline": deadline})

    node = agent.settled()

    assert answer.json["Index"] == answer.json["NodeModifyIndex"] == answer.index > 0
    assert (answer.json["EvalIDs"], answer.json["EvalCreateIndex"]) == (None, 0)
    assert (node["Drain"], node["DrainStrategy"]) == (False, None)
    assert node["SchedulingEligibility"] == "ineligible"
    set_event, complete_event = node["Events"][1:]
    assert (set_event["Message"], set_event["Subsystem"]) == (SET, "Drain")
    assert set_event["CreateIndex"] == answer.index
    assert (complete_event["Message"], complete_event["Details"]) == (COMPLETE, None)
    assert complete_event["CreateIndex"] == node["ModifyIndex"] > answer.index


@rows("D23")
def test_a_forced_drain_completes_once(server):
    """V39: also when the deadline is over as soon as the drain begins."""
    agent, _ = started_drain(server, {"Deadline": -1})
    index = agent.settled()["ModifyIndex"]

    waited = server.get(f"{agent.path}?index={index}&wait=1500ms")

    assert waited.index == index
    assert agent.messages().count(COMPLETE) == 1


@rows("D4", "D13", "D33")
def test_a_drain_leaves_a_trace(server):
    """LastDrain, as later versions keep it; the strategy is gone by then."""
    before = int(time.time())
    agent = registered(server)

    agent.drain({"Deadline": HOUR_NS}, Meta={"why": "disk"})

    last = agent.settled()["LastDrain"]
    assert last["Status"] == "complete"
    assert last["AccessorID"] == "token:acls-disabled"
    assert last["Meta"] == {"why": "disk"}
    started_s, updated_s = (
        parse_time_ns(last[key]) / 1e9 for key in ("StartedAt", "UpdatedAt")
    )
    assert before <= started_s <= updated_s <= time.time()
    assert agent.stub()["LastDrain"] == last


@rows("D30")
def test_a_node_that_is_down_can_be_drained(server):
    agent = registered(server, Status="down")

    agent.drain({"Deadline": HOUR_NS})

    assert agent.settled()["Status"] == "down"
    assert agent.messages()[1:] == [SET, COMPLETE]


@rows("G1", "G2", "G7")
def test_a_node_is_closed_and_opened(server):
    """V9: the answer has the node's new index."""
    agent = registered(server)

    answers = [agent.set_eligibility(word) for word in ("ineligible", "eligible")]

    node = agent.read()
    assert [event["Message"] for event in node["Events"][1:]] == [CLOSED, OPENED]
    assert {event["Subsystem"] for event in node["Events"]} == {"Cluster"}
    assert [event["CreateIndex"] for event in node["Events"][1:]] == [
        answer.json["NodeModifyIndex"] for answer in answers
    ]
    for answer in answers:
        assert answer.json == {
            **ZEROS,
            "Index": answer.index,
            "NodeModifyIndex": answer.index,
        }
    assert node["ModifyIndex"] == answers[1].index > answers[0].index


@rows("G1")
def test_a_node_that_is_down_can_be_closed(server):
    agent = registered(server, Status="down")

    agent.set_eligibility("ineligible")

    expression = quote('Status == "down"')
    (stub,) = server.get(f"/v1/nodes?prefix={agent.id}&filter={expression}").json
    assert stub["SchedulingEligibility"] == "ineligible"
