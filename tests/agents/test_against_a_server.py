"""Tests a simulated fleet on a real server: work is placed, runs, moves and is taken up again."""

import asyncio
from collections import Counter
from functools import partial

import pytest

from nodestate.agents.devices import DeviceSpec
from nodestate.agents.environment import exclusive_parts
from nodestate.agents.fates import Behaviour
from nodestate.agents.fleet import AgentFleet
from nodestate.agents.identities import FleetSpec
from nodestate.agents.rpc import RpcLink
from nodestate.client import ONCE, Client
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.local.processes import take_free_ports
from tests.build import group_body, job_body
from tests.real_server import running_server
from tests.waiting import read_soon, soon

COUNT = 6

MIGRATE = {"MaxParallel": 3, "MinHealthyTime": 10**9, "HealthyDeadline": 60 * 10**9}
TASK = {
    "Name": "web",
    "Driver": "exec",
    "Resources": {"CPU": 1000, "MemoryMB": 100},
    "Services": [{"Name": "web", "Provider": "nomad", "PortLabel": "80"}],
}
JOB = job_body(TaskGroups=[group_body(Count=COUNT, Migrate=MIGRATE, Tasks=[TASK])])


def fleet_for(server, rpc, spec=None):
    return AgentFleet(
        [Client(f"http://{server.address}", retries=ONCE)],
        spec or FleetSpec(node_count=4),
        Behaviour(speed=20.0),
        clock=SystemClock(),
        ids=SystemIdSource(),
        rpc=[RpcLink(rpc)] if rpc else [],
    )


async def allocations_at(server):
    answer = await asyncio.to_thread(server.get, "/v1/job/web/allocations")
    return answer.json


def healthy(listed):
    return [
        one
        for one in listed
        if (one["DesiredStatus"], one["ClientStatus"]) == ("run", "running")
        and (one["DeploymentStatus"] or {}).get("Healthy")
    ]


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["http", "rpc"])
async def test_allocations_migrate_off_a_drained_node_and_survive_a_fleet_restart(
    tmp_path, protocol
):
    address = f"127.0.0.1:{take_free_ports(1)[0]}"
    rpc = address if protocol == "rpc" else ""
    with running_server(tmp_path, rpc=address) as server:
        # Until then a new cluster tells an agent that registers over RPC to try again.
        await soon(lambda: "state version raised" in server.log())
        allocations = partial(allocations_at, server)
        async with fleet_for(server, rpc) as fleet:
            await asyncio.to_thread(server.put, "/v1/jobs", {"Job": JOB})
            listed = await read_soon(
                allocations, lambda all_: len(healthy(all_)) == COUNT
            )
            ((node_id, moving_count),) = Counter(
                one["NodeID"] for one in listed
            ).most_common(1)
            drain = {"DrainSpec": {"Deadline": 60_000_000_000}}
            await asyncio.to_thread(server.put, f"/v1/node/{node_id}/drain", drain)

            listed = await read_soon(
                allocations,
                lambda all_: (
                    len(healthy(all_)) == COUNT
                    and Counter(one["ClientStatus"] for one in all_)["complete"]
                    == moving_count
                ),
            )
            assert {one["NodeID"] for one in healthy(listed)}.isdisjoint({node_id})
            instances = await asyncio.to_thread(server.get, "/v1/service/web")
            assert [one["AllocID"] for one in instances.json] == sorted(
                one["ID"] for one in healthy(listed)
            )
            assert fleet.counts().errors == 0

        # The same nodes, from nothing but the seed and what the server knows.
        async with fleet_for(server, rpc) as fleet:
            await soon(lambda: fleet.counts().allocations["running"] == COUNT)

            counts = fleet.counts()
            assert counts.allocations["running"] == COUNT
            assert counts.allocations_reported == 0
            assert await allocations() == listed

            await fleet.leave()
            nodes = await asyncio.to_thread(server.get, "/v1/nodes")
            assert {node["Status"] for node in nodes.json} == {"down"}


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["http", "rpc"])
async def test_a_job_waits_for_a_healthy_device_and_its_agent_learns_the_id(
    tmp_path, protocol
):
    address = f"127.0.0.1:{take_free_ports(1)[0]}"
    rpc = address if protocol == "rpc" else ""
    task = TASK | {"Resources": {"Devices": [{"Name": "gpu"}]}}
    job = job_body(TaskGroups=[group_body(Count=2, Tasks=[task])])
    spec = FleetSpec(node_count=1, devices=(DeviceSpec("nvidia/gpu/T4", 2),))
    with running_server(tmp_path, rpc=address) as server:
        await soon(lambda: "state version raised" in server.log())
        async with fleet_for(server, rpc, spec) as fleet:
            (agent,) = fleet.agents
            await fleet.set_device_health(agent.node_id, "0", healthy=False)
            await asyncio.to_thread(server.put, "/v1/jobs", {"Job": job})
            await soon(lambda: len(agent.machines) == 1)
            (first,) = agent.machines.values()
            assert exclusive_parts(first.assignment) == {("gpu", "1")}

            await fleet.set_device_health(agent.node_id, "0", healthy=True)

            await soon(lambda: len(agent.machines) == 2)
