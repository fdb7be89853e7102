"""Tests the benchmark `fleet`: its agents, what it counts as harm, and a tiny run."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest

from cluster.bench import cluster, fleet, fleet_agents, nomad
from cluster.bench.fleet import Fleet, FleetSizes, Harm, find_harm
from cluster.bench.fleet_agents import FleetAgent
from cluster.bench.steps import job
from cluster.workload.fleet import node_id
from nodestate.local.processes import take_free_ports
from nodestate.model.command import SERVER, MissHeartbeats
from nodestate.model.node_id import node_key
from nodestate.rpc.client import RpcClient
from tests.cluster.test_bench import measure  # noqa: F401  a fixture
from tests.fakes import settle
from tests.server.api.working import schedule
from tests.server.rpc.conftest import serve  # noqa: F401  a fixture


@pytest.mark.release
async def test_a_node_that_was_down_counts_as_harm_although_it_is_back(serve):  # noqa: F811  the fixture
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
    assert await find_harm(address, [0], placed) == Harm(downs=0, lost=0)

    key, now_ns = node_key(node_id(0)), api.clock.now_ns()
    api.replica.apply(
        MissHeartbeats(
            keys=(key,), at_ns=now_ns, asked_by=SERVER, seed=api.ids.new_seed()
        )
    )
    schedule(api)
    await api.until(lambda: api.replica.state().nodes[key].status == "ready")

    assert await find_harm(address, [0], placed) == Harm(downs=1, lost=2)


async def test_an_agent_goes_on_to_the_next_server(serve, monkeypatch):  # noqa: F811  the fixture
    monkeypatch.setitem(fleet_agents.RETRY_S, "Node.Register", 0)
    served, errors = await serve(), Counter()
    closed = f"127.0.0.1:{take_free_ports(1)[0]}"
    agent = FleetAgent(0, [closed, served.address], errors)
    served.stack.callback(asyncio.create_task(agent.run(is_start=True)).cancel)

    await served.api.until(lambda: agent.heard_at_s and agent.is_level)

    assert errors.total() == 1
    assert served.api.gauge("nodestate_rpc_connections") == 1


@pytest.fixture
async def two_agents(serve, monkeypatch):  # noqa: F811  the fixture
    """A server, and a fleet of two that has not joined it yet and makes no pauses."""
    monkeypatch.setattr(fleet, "POLL_S", 0)
    monkeypatch.setattr(fleet, "RETRY_S", 0)
    served = await serve()
    one_server = SimpleNamespace(
        rpc={"server1": served.address},
        address=lambda: f"127.0.0.1:{served.api.port}",
        find_leader=settle,
    )
    return served, Fleet(one_server, FleetSizes(2, 0, 0), limit_s=60)


@pytest.mark.slow
async def test_bench_agents_ask_for_allocations_only_once_all_are_placed(
    two_agents, monkeypatch
):
    (served, two), methods, call = two_agents, set(), RpcClient.call
    api = served.api

    def note(self, method, body):
        methods.add(method)
        return call(self, method, body)

    monkeypatch.setattr(RpcClient, "call", note)
    async with two._group as group:
        joining = group.create_task(two.join())
        await api.until(lambda: api.replica.state().jobs)
        await settle()
        before_placing = set(methods)
        schedule(api)
        await api.until(joining.done)
        await two.disconnect()

    assert before_placing == {"Node.Register", "Node.UpdateStatus"}
    assert two.placed == set(api.replica.state().allocations)
    assert len(two.placed) == 2 * fleet.PER_NODE


def failing(errors):
    """Return a request that takes each error out of the list and raises it, then succeeds."""

    async def request():
        if errors:
            raise errors.pop(0)
        return "answer"

    return request


async def test_a_failed_request_is_repeated_and_counted(two_agents):
    _, two = two_agents
    # Requests that are sent in parallel fail as a group.
    errors = [OSError("no leader"), ExceptionGroup("", [OSError("no leader")])]

    assert await two.insist(failing(errors)) == "answer"
    assert two.errors == {"OSError('no leader')": 2}


@pytest.mark.parametrize(
    ("kind", "attempts"), [(OSError, fleet.ATTEMPTS_MAX), (ValueError, 1)]
)
async def test_a_request_that_keeps_failing_is_given_up(two_agents, kind, attempts):
    _, two = two_agents
    errors = [kind(f"attempt {number}") for number in range(1, 100)]

    with pytest.raises(kind, match=f"^attempt {attempts}$"):
        await two.insist(failing(errors))


async def test_the_fleet_bench_counts_down_nodes_though_not_all_nodes_have_registered(
    two_agents,
):
    served, two = two_agents
    agent = two.agents[1]
    served.stack.callback(asyncio.create_task(agent.run(is_start=True)).cancel)
    await served.api.until(lambda: agent.heard_at_s and agent.is_level)

    await two.count_harm("join")

    assert two.figures["fleet_join_down"].value == 0
    assert not two.errors


@pytest.mark.parametrize("lay_out", [cluster.laid_out_cluster, nomad.laid_out_nomad])
def test_both_systems_get_their_default_ttls(lay_out):
    with lay_out() as laid_out:
        paths = [one.config_path for one in laid_out.servers]
        assert all("heartbeat_ttl" in path.read_text() for path in paths)

        laid_out.use_default_ttls()

        for text in (path.read_text() for path in paths):
            assert "heartbeat_ttl" not in text
            assert "raft_multiplier" not in text
            assert "data_dir" in text


def test_the_bench_can_give_nomad_a_raft_multiplier_of_5():
    with nomad.laid_out_nomad() as theirs:
        theirs.use_patient_raft()

        text = theirs.servers[0].config_path.read_text()
    assert text.count("raft_multiplier") == 1
    assert "server {\n  raft_multiplier = 5" in text


@pytest.mark.release
def test_a_fleet_is_measured(measure, monkeypatch):  # noqa: F811  the fixture
    quick = {"heartbeat_ttl_s_min": 0.2, "heartbeat_grace_s": 600.0}
    monkeypatch.setattr(cluster, "SETTINGS", cluster.SETTINGS | quick)
    monkeypatch.setattr(cluster, "TTLS", ())
    monkeypatch.setattr(
        fleet_agents, "RETRY_S", dict.fromkeys(fleet_agents.RETRY_S, 0.1)
    )

    found = measure("fleet", fleet, QUICK=FleetSizes(6, 0, 0.1))

    for step in ("rest", "failover", "reconnect", "restart"):
        assert found[f"fleet_{step}_down_this"] == found[f"fleet_{step}_lost_this"] == 0
    assert found["fleet_failover_errors_this"] > 0
    assert found["fleet_rest_memory_this"] > 10
