"""Tests `node roll` over simulated nodes on three real servers, and judges it by
the event stream.
"""

import asyncio
import sys
from collections import Counter

import pytest

from nodestate.agents.fates import Behaviour
from nodestate.agents.fleet import AgentFleet
from nodestate.agents.identities import FleetSpec
from nodestate.client import ONCE, Client
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.model.node import NodeStatus
from nodestate.wire.work import Allocation
from tests.build import group_body, job_body
from tests.cluster.running import RunningCluster

NODE_COUNT = 50
COUNTS = {"wide": 30, "pair": 2}
REBOOT_S = 0.3
ELECTIONS = {"election_timeout_s_min": 2.0, "election_timeout_s_max": 3.0}


def is_serving(one):
    is_healthy = one.deployment_status is not None and one.deployment_status.healthy
    return is_healthy and (one.desired_status, one.client_status) == ("run", "running")


class Judge:
    """`fewest` is the least that each job has had serving, once it had all."""

    def __init__(self):
        self.allocations = {}
        self.fewest = {}
        self.is_whole = asyncio.Event()

    async def follow(self, client):
        async for line in client.events.stream("Allocation"):
            assert line.gap is None
            for one in (event.record(Allocation) for event in line.events):
                self.allocations[one.id] = one
            serving = Counter(
                one.job_id for one in self.allocations.values() if is_serving(one)
            )
            if serving == COUNTS:
                self.is_whole.set()
            if self.is_whole.is_set():
                self.fewest = {
                    job: min(serving[job], self.fewest.get(job, count))
                    for job, count in COUNTS.items()
                }


async def reboot(agent):
    """Restart a moment after the command has returned."""
    assert all(one.is_over for one in agent.machines.values())
    await asyncio.sleep(REBOOT_S)
    await agent.register(NodeStatus.INITIALIZING)
    await agent.register(NodeStatus.READY)


@pytest.fixture
def servers(tmp_path):
    cluster = RunningCluster(tmp_path, count=3, settings=ELECTIONS)
    yield cluster
    cluster.destroy()


@pytest.mark.release
async def test_a_roll_finishes_though_its_process_and_the_leader_are_killed(servers):
    urls = [f"http://{one.http}" for one in servers.servers]
    fleet = AgentFleet(
        [Client(url, retries=ONCE) for url in urls],
        FleetSpec(node_count=NODE_COUNT, drivers=("raw_exec",)),
        Behaviour(speed=100.0),
        clock=SystemClock(),
        ids=SystemIdSource(),
    )
    agents = {one.identity.name: one for one in fleet.agents}
    judge, rebooted, reboots = Judge(), [], []

    async def roll(group, count_max):
        """Run the roll until it ends, or kill it at so many reboots; return its exit code."""
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "nodestate", "node", "roll", "-yes", "-parallel=5"),
            *("-address", ",".join(urls), "-filter", "Datacenter == dc1"),
            *("--", "echo", "reboot {}"),
            stdout=asyncio.subprocess.PIPE,
        )
        try:
            async for line in process.stdout:
                if name := line.decode().strip().partition("| reboot ")[2]:
                    rebooted.append(name)
                    reboots.append(group.create_task(reboot(agents[name])))
                    if len(rebooted) == NODE_COUNT // 5:
                        leader = await servers.wait_for_leader()
                        servers.processes[leader.name].kill()
                    if len(rebooted) == count_max:
                        return None
            return await process.wait()
        finally:
            if process.returncode is None:
                process.kill()
            await process.communicate()

    async with servers, fleet, Client(urls) as client, asyncio.TaskGroup() as group:
        judging = group.create_task(judge.follow(client))
        for job, count in COUNTS.items():
            one_at_a_time = group_body(Count=count, Migrate={"MaxParallel": 1})
            one_at_a_time["Tasks"][0]["Resources"] = {"CPU": 2500}
            await client.jobs.register(job_body(job, TaskGroups=[one_at_a_time]))
        await judge.is_whole.wait()

        assert await roll(group, NODE_COUNT // 2) is None
        # A roll stops rather than repeat its command on a node that is still starting.
        await asyncio.gather(*reboots)
        assert await roll(group, 0) == 0

        nodes = await client.nodes.list()
        judging.cancel()

    assert judge.fewest == {job: count - 1 for job, count in COUNTS.items()}
    assert {one.scheduling_eligibility for one in nodes} == {"eligible"}
    assert set(rebooted) == agents.keys()
    assert len(rebooted) <= NODE_COUNT + 5
