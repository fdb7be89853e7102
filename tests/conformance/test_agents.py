"""Tests node registration, heartbeats, status and events on real servers."""

import pytest

from tests.conformance.agents import Agent, registered
from tests.real_server import running_server

TTL_NS_MIN = 10_000_000_000
TTL_NS_MAX = 20_000_000_000


def has_ttl(answer):
    return bool(TTL_NS_MIN <= answer.json["HeartbeatTTL"] <= TTL_NS_MAX)


def test_registration_and_heartbeat_return_a_ttl_and_the_servers(server):
    agent = Agent(server)

    for answer in (agent.register(), agent.heartbeat(), agent.heartbeat(None)):
        assert has_ttl(answer)
        assert answer.json["NumNodes"] == len(server.get("/v1/nodes").json)
        (entry,) = answer.json["Servers"]
        assert entry["Datacenter"] == "dc1"
        assert entry["RPCAdvertiseAddr"] == answer.json["LeaderRPCAddr"] != ""


@pytest.mark.slow
def test_a_silent_node_goes_down_and_comes_back(restless_server):
    agent = registered(restless_server)

    node = agent.read_until(lambda node: node["Status"] == "down")

    missed = node["Events"][1]
    assert missed["Message"] == "Node heartbeat missed"
    assert missed["Subsystem"] == "Cluster"
    assert missed["CreateIndex"] == node["ModifyIndex"]
    agent.register()
    assert agent.read()["Events"][2]["Message"] == "Node re-registered"


@pytest.mark.slow
def test_a_new_leader_starts_a_timer_for_every_node(tmp_path):
    """A node that never speaks again after a restart goes down all the same."""
    with running_server(tmp_path) as server:
        agent = registered(server)
    settings = {
        "heartbeat_ttl_s_min": 0.2,
        "heartbeat_grace_s": 0.2,
        "failover_heartbeat_ttl_s": 0.5,
    }

    with running_server(tmp_path, **settings) as server:
        agent.server = server
        node = agent.read_until(lambda node: node["Status"] == "down")

    assert node["Events"][-1]["Message"] == "Node heartbeat missed"
