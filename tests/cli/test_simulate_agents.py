"""Tests the command `simulate-agents`: its flags, its output and how it ends."""

import asyncio
import io
import json
import os
import re
import shlex
import signal
import sys
from unittest import mock

import msgspec
import pytest
from aiohttp import web

from nodestate.agents.devices import DeviceSpec
from nodestate.agents.fates import Behaviour, Span
from nodestate.agents.identities import FleetSpec, identities
from nodestate.cli.main import all_commands
from nodestate.cli.node import simulate_agents
from nodestate.cli.session import CommandError, Session
from nodestate.cli.terminal import Console
from nodestate.clock import SystemClock, SystemIdSource
from tests.cli.conftest import run_command
from tests.fakes import FakeClock

SECOND = 1_000_000_000


class Cluster:
    """Answers as a server without work does, and keeps what it was asked."""

    def __init__(self):
        self.address = ""
        self.registered = []
        self.purged = []
        self.purges_max = None
        self.others = []
        self.watched = asyncio.Event()
        self.refuses = False
        self.is_without_leader = False

    async def handle(self, request):
        if request.path == "/v1/nodes" and request.method == "GET":
            if self.others is None:
                return web.Response(status=403, text="Permission denied")
            return web.json_response(self.others)
        if request.path == "/v1/nodes":
            return await self._register(request)
        if request.path.endswith("/purge"):
            if len(self.purged) == self.purges_max:
                return web.Response(status=409, text="node is held by me")
            self.purged.append(request.path.split("/")[3])
            return web.json_response({})
        if request.method == "GET":
            self.watched.set()
            if "index" in request.query:
                await asyncio.sleep(60)
            return web.json_response([], headers={"X-Nomad-Index": "5"})
        return web.json_response({"HeartbeatTTL": 60 * SECOND})

    async def _register(self, request):
        if self.is_without_leader:
            self.is_without_leader = False
            return web.Response(status=503, text="No cluster leader")
        nodes = (await request.json())["Nodes"]
        self.registered.append(nodes)
        error = "no" if self.refuses else ""
        results = [
            {"ID": node["ID"], "Error": error, "HeartbeatTTL": 60 * SECOND}
            for node in nodes
        ]
        return web.json_response({"Index": 3, "Results": results})


@pytest.fixture
async def cluster():
    """Serve a cluster of one on a free port."""
    cluster = Cluster()
    runner = web.ServerRunner(web.Server(cluster.handle), shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    host, port = runner.addresses[0][:2]
    cluster.address = f"http://{host}:{port}"
    yield cluster
    await runner.cleanup()


def run_here(*words, **options):
    return run_command(
        ["simulate-agents", *words],
        clock=SystemClock(),
        ids=SystemIdSource(),
        **options,
    )


async def run(cluster, *words):
    environment = {"NOMAD_ADDR": cluster.address}
    return await asyncio.to_thread(run_here, *words, environment=environment)


async def test_nodes_are_registered_and_their_number_shown(cluster):
    ran = await run(cluster, "-nodes", "3", "--seed=7", "-for", "100ms")

    (nodes,) = cluster.registered
    ids = [one.node_id for one in identities(FleetSpec(node_count=3, seed="7"))]
    assert [node["ID"] for node in nodes] == ids
    assert ran.code == 0
    assert "nodes 3 up, allocations 0 pending, 0 running" in ran.out
    assert ran.err.startswith("The nodes stay registered.")


async def test_a_latency_may_be_a_part_of_a_second(cluster, monkeypatch):
    fleet = mock.Mock(wraps=simulate_agents.AgentFleet)
    monkeypatch.setattr(simulate_agents, "AgentFleet", fleet)

    await run(cluster, "-nodes=1", "-latency=5ms", "-for=0s")

    assert fleet.call_args.kwargs["latency_s"] == 0.005


async def test_the_command_that_is_printed_at_the_end_purges_the_nodes(cluster):
    ran = await run(cluster, "-nodes=2", "-seed=a b", "-node-pool=p", "-for=0s")

    again = await run(cluster, *shlex.split(ran.err.partition("simulate-agents")[2]))

    assert sorted(cluster.purged) == sorted(one["ID"] for one in cluster.registered[0])
    assert (again.code, again.err, len(cluster.registered)) == (0, "", 1)


@pytest.fixture
def mixed(cluster):
    """The cluster, with real, external and simulated nodes in the default pool."""
    (simulated,) = identities(FleetSpec(node_count=1))
    cluster.others = [
        {"ID": "0", "Name": "a switch", "Status": "ready", "External": True},
        {"ID": "1", "Name": "one", "NodePool": "default", "Status": "ready"},
        {"ID": "2", "Name": "two", "NodePool": "default", "Status": "down"},
        {"ID": "3", "Status": "ready", "Attributes": simulated.node["Attributes"]},
    ]
    return cluster


@pytest.mark.parametrize("ending", ["-for=0s", "-for=1ms -purge", "-for=0s -leave"])
async def test_a_pool_with_real_nodes_is_refused(mixed, ending):
    ran = await run(mixed, *ending.split())

    assert (ran.code, mixed.registered) == (1, [])
    assert 'pool "default" has real nodes (one and 1 more)' in ran.err


async def test_real_nodes_of_another_pool_are_no_obstacle(mixed):
    ran = await run(mixed, "-for=0s", "-node-pool=simulated")

    assert (ran.code, len(mixed.registered)) == (0, 1)


async def test_simulated_nodes_are_purged_beside_real_ones_and_get_no_work(mixed):
    ran = await run(mixed, "-nodes=2", "-for=0s", "-purge")

    assert (ran.code, len(mixed.purged), mixed.registered) == (0, 2, [])


async def test_a_pool_that_cannot_be_read_is_refused(cluster):
    cluster.others = None

    ran = await run(cluster, "-for=0s")

    assert (ran.code, cluster.registered) == (1, [])
    assert "Permission denied" in ran.err


async def test_rpc_without_an_address_is_refused_since_the_pool_cannot_be_read():
    session = msgspec.structs.replace(parsed("-rpc=127.0.0.1:1"), environment={})

    with pytest.raises(CommandError, match="-rpc needs -address"):
        await simulate_agents.refuse_real_nodes(session, None)


async def test_a_summary_is_json_and_nothing_else(cluster):
    ran = await run(
        cluster, "-nodes=3", "-lose=1", "-lose-after=0s", "-for=200ms", "-json"
    )

    summary = json.loads(ran.out)
    assert summary["NodesUp"] == 2
    assert summary["NodesSilent"] == 1
    assert summary["Allocations"]["running"] == 0
    assert summary["Errors"] == 0
    assert summary["Seconds"] >= 0.2
    assert "1 nodes have fallen silent" in ran.err


async def test_progress_lines_follow_the_every_flag_and_show_lost_nodes_returning(
    cluster, monkeypatch
):
    clock = FakeClock()
    monkeypatch.setattr(
        simulate_agents, "_until_told_to_stop", lambda ns: clock.step(ns / SECOND)
    )
    line = f"simulate-agents -address={cluster.address} -nodes=3 -for=390ms -every=40ms"
    line += " -lose=2 -lose-after=50ms -lose-for=100ms"

    ran = await asyncio.to_thread(run_command, line.split(), clock=clock)

    assert re.findall(r"nodes (\d) up", ran.out) == [*"3113333333"]
    assert "nodes 1 up, 2 silent" in ran.out
    assert "2 nodes are back" in ran.out


async def test_nodes_are_marked_down_at_the_end_if_asked(cluster):
    await run(cluster, "-nodes=2", "-for=50ms", "-leave")

    first, last = cluster.registered
    assert {node["Status"] for node in first} == {"ready"}
    assert {node["Status"] for node in last} == {"down"}


async def test_nodes_are_removed_at_the_end_if_asked(cluster):
    await run(cluster, "-nodes=2", "-for=50ms", "-purge")

    assert sorted(cluster.purged) == sorted(
        node["ID"] for node in cluster.registered[0]
    )


async def test_a_refused_purge_fails_the_command_with_its_reason(cluster):
    cluster.purges_max = 1

    ran = await run(cluster, "-nodes=2", "-for=50ms", "-purge")

    assert ran.code == 1
    assert "Purged only 1 of 2 nodes" in ran.err
    assert "node is held by me" in ran.err


async def test_a_refused_registration_fails_simulate_agents_with_a_message(cluster):
    cluster.refuses = True

    ran = await run(cluster, "-nodes=2", "-for=50ms")

    assert ran.code == 1
    assert "Error simulating agents" in ran.err


@pytest.mark.slow
async def test_the_reason_for_delayed_registration_is_printed_once(
    cluster, monkeypatch
):
    monkeypatch.setattr(simulate_agents, "PATIENCE_S", 0.02)
    cluster.is_without_leader = True

    ran = await run(cluster, "-nodes=2", "-for=50ms")

    assert ran.err.count("Nodes not registered yet:") == 1
    assert "No cluster leader" in ran.err
    assert "nodes 2 up" in ran.out


@pytest.mark.slow
async def test_simulate_agents_exits_with_0_and_a_summary_on_sigterm(cluster):
    """By the signal that a supervisor sends, to a process of its own."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "nodestate", "simulate-agents", "-nodes=2", "-json"),
        env={**os.environ, "NODESTATE_ADDR": cluster.address},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    await asyncio.wait_for(cluster.watched.wait(), 30)
    process.send_signal(signal.SIGTERM)
    out, _ = await asyncio.wait_for(process.communicate(), 30)

    assert process.returncode == 0
    assert json.loads(out)["NodesUp"] == 2


def parsed(*words):
    flags = all_commands()["simulate-agents"].parser()
    return Session(
        console=Console(io.StringIO(), io.StringIO(), io.StringIO()),
        environment={"NODESTATE_ADDR": "http://a:1, http://b:2,"},
        clock=SystemClock(),
        ids=SystemIdSource(),
        args=flags.parse(words),
    )


def test_without_flags_the_fleet_and_task_behaviour_are_the_defaults():
    assert simulate_agents._behaviour(parsed()) == Behaviour()
    assert simulate_agents._spec(parsed()) == FleetSpec(node_count=10)


def test_flags_set_the_simulated_nodes_and_task_behaviour():
    session = parsed(
        *("-nodes=7", "-datacenter=dc1,dc2", "-class=a,b", "-cpu=1", "-memory=2"),
        *("-disk=3", "-driver=exec", "-attribute=x=y", "-meta=k=v", "-node-pool=p"),
        *("-name-prefix=n", "-run-time=1s..2s", "-kill-time=3s", "-exit-code=2,137"),
        *("-failure-rate=0.25", "-crash-rate=0.5", "-speed=2", "-healthy-after=4s"),
        "-device=a/gpu/m,count=2,memory=1GiB",
    )

    assert simulate_agents._spec(session) == FleetSpec(
        node_count=7,
        datacenters=("dc1", "dc2"),
        classes=("a", "b"),
        cpu_mhz=1,
        memory_mb=2,
        disk_mb=3,
        drivers=("exec",),
        attributes={"x": "y"},
        meta={"k": "v"},
        node_pool="p",
        name_prefix="n",
        devices=(DeviceSpec("a/gpu/m", 2, {"memory": "1GiB"}),),
    )
    assert simulate_agents._behaviour(session) == Behaviour(
        run=Span(SECOND, 2 * SECOND),
        kill=Span(3 * SECOND, 3 * SECOND),
        exit_codes=(2, 137),
        failure_rate=0.25,
        crash_rate=0.5,
        speed=2.0,
        healthy_after_ns=4 * SECOND,
    )


def test_an_address_may_be_a_list_of_servers():
    by_variable = simulate_agents.client_for_each_server(parsed())
    by_flag = simulate_agents.client_for_each_server(parsed("-address=http://c:3"))

    assert [one.addresses for one in by_variable] == [("http://a:1",), ("http://b:2",)]
    assert [one.addresses for one in by_flag] == [("http://c:3",)]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["-nodes=0"], "-nodes must be"),
        (["-failure-rate=0.6", "-crash-rate=0.6"], "-failure-rate and -crash-rate"),
        (["-failure-rate=nan"], "-failure-rate and -crash-rate"),
        (["-speed=0"], "-speed must be"),
        (["-lose=11"], "-lose must be"),
        (["-lose-for=1s"], "need -lose"),
        (["-leave", "-purge"], "not both"),
        (["-exit-code=0"], "-exit-code must be"),
        (["-exit-code=x"], "-exit-code must be"),
        (["-cpu=-1"], "-cpu"),
        (["-device=gpu"], "-device: the device"),
        (["-datacenter="], "-datacenter must"),
    ],
)
def test_invalid_flag_values_are_refused_before_any_request(words, text):
    session = parsed(*words)

    with pytest.raises(CommandError, match=text):
        simulate_agents._simulate(session)


@pytest.mark.parametrize(
    ("word", "text"),
    [
        ("-for=soon", "invalid duration"),
        ("-for=-1s", "negative duration"),
        ("-run-time=5s..2s", "2s is less than 5s"),
        ("-run-time=..2s", "invalid duration"),
    ],
)
def test_an_invalid_duration_is_a_usage_error(word, text):
    ran = run_here(word)

    assert ran.code == 2
    assert text in ran.err


def test_rpc_takes_a_list_of_ports():
    session = parsed("-rpc", "127.0.0.1:1, 127.0.0.1:2")

    links = simulate_agents._rpc_links(session)

    assert [link._address for link in links] == ["127.0.0.1:1", "127.0.0.1:2"]
