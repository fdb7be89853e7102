"""Tests the test cluster in virtual time, and behaviour of all test clusters that is
quicker to test here.
"""

import asyncio
import socket
import time
import urllib.request
from contextlib import suppress

import pytest

from nodestate.client import ONCE, Client, SyncClient
from nodestate.errors import UnreachableError
from nodestate.testing import simulated_cluster


@pytest.mark.slow
def test_the_same_seed_gives_the_same_run():
    def run(seed):
        with simulated_cluster(seed=seed) as cluster:
            node = cluster.add_node()
            with cluster.kill(), cluster.lose_answers(times=4):
                SyncClient(cluster.urls).nodes.set_eligibility(node.id, "ineligible")
            return time.time_ns(), cluster.every_state()

    assert run(1) == run(1) != run(2)


def test_every_state_returns_the_nodes_after_each_change_since_the_rewind():
    with simulated_cluster(1) as cluster:
        assert cluster.every_state() == []
        kept = cluster.add_node(Name="kept", ID="22222222-2222-4222-8222-222222222222")
        cluster.checkpoint()
        cluster.add_node(Name="gone")
        cluster.rewind()
        assert cluster.every_state() == []
        cluster.set_status(cluster.add_node(Name="new").name, "down")
        with cluster.kill(), pytest.raises(RuntimeError, match="no majority"):
            cluster.every_state()
        cluster.client.nodes.purge(kept.id)

        assert [
            {n.name: n.status for n in nodes} for nodes in cluster.every_state()
        ] == [
            {"kept": "ready", "new": "ready"},
            {"kept": "ready", "new": "down"},
            {"new": "down"},
        ]


def test_every_state_raises_if_the_event_history_is_incomplete():
    with simulated_cluster(1, settings={"event_history_max": 1}) as cluster:
        for _ in range(3):
            cluster.add_node()

        with pytest.raises(RuntimeError, match="event_history_max"):
            cluster.every_state()


@pytest.mark.slow
def test_a_server_is_back_when_the_last_of_its_faults_ends():
    with simulated_cluster() as cluster, SyncClient(cluster.url, retries=ONCE) as tool:
        with cluster.pause("server1"):
            with cluster.kill("server1"), cluster.isolate("leader"):
                pass
            with pytest.raises(UnreachableError):
                tool.nodes.list()

        assert tool.nodes.list() == []
        with pytest.raises(ValueError, match="no server 'boss'"), cluster.kill("boss"):
            pass


@pytest.mark.slow
def test_simulated_agents_run_an_asynchronous_tools_job_in_virtual_time():
    async def deploy(urls):
        group = {"Name": "app", "Count": 2, "Tasks": [{"Name": "a", "Driver": "exec"}]}
        async with Client(urls) as client:
            await client.jobs.register(
                {
                    "ID": "web",
                    "Type": "service",
                    "Datacenters": ["dc1"],
                    "TaskGroups": [group],
                }
            )
            async for _ in client.events.stream("Allocation"):
                if [one.client_status for one in await client.allocations.list()] == [
                    "running"
                ] * 2:
                    break
        return asyncio.create_task(asyncio.sleep(60))

    with simulated_cluster() as cluster:
        cluster.run_agents(2)
        with cluster.isolate():
            left_behind = asyncio.run(deploy([cluster.leader()]))

        assert left_behind.cancelled()


def retries_for_ever(cluster):
    while True:
        with suppress(Exception):
            time.sleep(1)


def opens_a_socket(cluster):
    with suppress(Exception):
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(cluster.url)


def blocks_the_loop(cluster):
    async def tool():
        cluster.add_node()

    asyncio.run(tool())


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("tool", "text"),
    [
        (retries_for_ever, "not ended after 9 virtual seconds"),
        (opens_a_socket, "real socket"),
        (blocks_the_loop, "blocking call"),
    ],
)
def test_a_tool_unfit_for_virtual_time_fails_and_real_time_is_restored(tool, text):
    real = time.sleep, time.time, asyncio.run

    with (
        pytest.raises(Exception, match=text),
        simulated_cluster(1, time_limit_s=9) as cluster,
    ):
        tool(cluster)

    assert (time.sleep, time.time, asyncio.run) == real


def test_loading_the_servers_code_leaves_the_socket_module_working():
    assert socket.inet_ntop(socket.AF_INET, bytes([127, 0, 0, 1])) == "127.0.0.1"


def test_a_simulated_cluster_records_node_history():
    with simulated_cluster(1) as cluster:
        cluster.add_node()
        time.sleep(1)

        page = cluster.client.history.list("node")

    assert (page.problem, len(page.entries)) == ("", 1)
