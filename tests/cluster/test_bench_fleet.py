"""The part `fleet`: its agents, what it counts as harm, and a tiny run."""

import asyncio
from collections import Counter

import pytest

from cluster.bench import cluster, fleet, fleet_agents, nomad
from cluster.bench.fleet import Harm, find_harm
from cluster.bench.fleet_agents import FleetAgent
from cluster.bench.steps import job
from cluster.fleet import node_id
from nodestate.local.processes import ServerProcess, take_free_ports
from nodestate.model.command import SERVER, MissHeartbeats
from nodestate.model.node_id import node_key
from tests.api.working import schedule
from tests.cluster.test_bench import measure  # noqa: F401  a fixture
from tests.rpc.conftest import serve  # noqa: F401  a fixture


async def test_a_node_that_was_down_counts_although_it_is_back(serve):  # noqa: F811  the fixture
    served = await serve()
    api, agent = served.api, FleetAgent(0, [served.address], Counter())
    address = f"127.0.0.1:{api.port}"
    running = asyncio.create_task(agent.run(is_start=True))
    served.stack.callback(running.cancel)
    await api.until(lambda: agent.heard_at_s and agent.is_level)
    await api.put("/v1/jobs", job("web", 2).body.encode())
    schedule(api)
    await api.until(lambda: len(agent.running) == 2 and agent.is_level)
    placed = set(agent.running)
    assert await find_harm(address, 1, placed) == Harm(downs=0, lost=0)

    key, now_ns = node_key(node_id(0)), api.clock.now_ns()
    api.replica.apply(
        MissHeartbeats(
            keys=(key,), at_ns=now_ns, asked_by=SERVER, seed=api.ids.new_seed()
        )
    )
    schedule(api)
    await api.until(lambda: api.replica.state().nodes[key].status == "ready")

    assert await find_harm(address, 1, placed) == Harm(downs=1, lost=2)


async def test_an_agent_goes_on_to_the_next_server(serve, monkeypatch):  # noqa: F811  the fixture
    monkeypatch.setitem(fleet_agents.RETRY_S, "Node.Register", 0)
    served, errors = await serve(), Counter()
    closed = f"127.0.0.1:{take_free_ports(1)[0]}"
    agent = FleetAgent(0, [closed, served.address], errors)
    served.stack.callback(asyncio.create_task(agent.run(is_start=True)).cancel)

    await served.api.until(lambda: agent.heard_at_s and agent.is_level)

    assert errors.total() == 1
    assert served.api.gauge("nodestate_rpc_connections") == 1


def test_both_systems_get_their_default_ttls(monkeypatch):
    started = []
    monkeypatch.setattr(
        ServerProcess, "start", lambda _, env, **__: started.append(env)
    )
    with cluster.laid_out_cluster(1) as ours, nomad.laid_out_nomad() as theirs:
        assert "heartbeat_ttl" in theirs.servers[0].config_path.read_text()
        ours.use_default_ttls()
        theirs.use_default_ttls()
        ours.start_processes()

        assert not any(
            "ttl" in one.config_path.read_text().split("server {")[1]
            for one in theirs.servers
        )
    assert started == [
        {
            "NODESTATE_HEARTBEAT_TTL_S_MIN": "10.0",
            "NODESTATE_FAILOVER_HEARTBEAT_TTL_S": "300.0",
        }
    ]


@pytest.mark.slow
@pytest.mark.story
def test_a_fleet_is_measured(measure, monkeypatch):  # noqa: F811  the fixture
    quick = {"heartbeat_ttl_s_min": 0.2, "heartbeat_grace_s": 600.0}
    monkeypatch.setattr(cluster, "SETTINGS", cluster.SETTINGS | quick)
    monkeypatch.setattr(cluster, "TTLS", ())
    monkeypatch.setattr(
        fleet_agents, "RETRY_S", dict.fromkeys(fleet_agents.RETRY_S, 0.1)
    )

    found = measure("fleet", fleet, QUICK=fleet.FleetSizes(6, 0, 0.1))

    for step in ("rest", "failover", "reconnect", "restart"):
        assert found[f"fleet_{step}_down_this"] == found[f"fleet_{step}_lost_this"] == 0
    assert found["fleet_failover_errors_this"] > 0
    assert found["fleet_rest_memory_this"] > 10
