"""Tests drains of nodes that run nothing, and changes of eligibility, on a real server."""

from urllib.parse import quote

import pytest

from tests.conformance.agents import registered

SET = "Node drain strategy set"
COMPLETE = "Node drain complete"
CLOSED = "Node marked as ineligible for scheduling"
OPENED = "Node marked as eligible for scheduling"
ZEROS = {"EvalCreateIndex": 0, "EvalIDs": None, "Index": 0, "NodeModifyIndex": 0}


@pytest.mark.parametrize(
    "deadline", [10_000_000_000, 600_000_000_000, 0, -1, -5_000_000_000, 1, 10**9]
)
def test_an_empty_node_drains_at_once_and_stays_ineligible(server, deadline):
    agent = registered(server)

    answer = agent.drain({"Deadline": deadline})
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


def test_each_eligibility_change_adds_a_node_event_and_returns_the_new_index(server):
    """The new index in `NodeModifyIndex` is deviation V9 in `tests/compat/deviations.toml`."""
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


def test_a_down_node_can_be_marked_ineligible(server):
    agent = registered(server, Status="down")

    agent.set_eligibility("ineligible")

    expression = quote('Status == "down"')
    (stub,) = server.get(f"/v1/nodes?prefix={agent.id}&filter={expression}").json
    assert stub["SchedulingEligibility"] == "ineligible"
