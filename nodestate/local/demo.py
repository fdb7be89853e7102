"""Runs `up -demo`: a simulated fleet with jobs, GPUs, a dead rack, and recurring incidents.

The demo's nodes and jobs are in a node pool of their own, so no real job is placed on a simulated
node, and no job of the demo on a real node.
"""

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple

import msgspec

from nodestate.agents.devices import DeviceSpec
from nodestate.agents.fleet import AgentFleet
from nodestate.agents.identities import FleetSpec, Identity, identities
from nodestate.client import Client
from nodestate.errors import NodestateError
from nodestate.local.cluster import LocalCluster
from nodestate.local.demo_jobs import (
    JOBS,
    POOL,
    REPORT,
    SEARCH,
    THUMBNAILS,
    WIKI,
    DemoJob,
    job_file,
)
from nodestate.local.keeper import Welcome
from nodestate.local.simulated import running_fleet
from nodestate.model.node_rule import Action, Budget, NodeRule, Relapses
from nodestate.model.text import NANOSECONDS
from nodestate.wire.nodes import DrainSpec
from nodestate.wire.work import SubmissionSent

DATACENTERS: Final = ("fra1", "iad1", "sin1")
RACK_NODES: Final = 4
DEAD_RACK: Final = "fra1-r02"
STEP_S: Final = 4.0
"""The pause between the first incidents, so that the web page shows them one by one."""
ROUND_S: Final = 120.0
"""The time between two rounds of drains and a deployment. One node is overheated for half of each
round."""
RULE: Final = NodeRule(
    name="hot-gpus",
    condition="temperature",
    for_=5 * NANOSECONDS,
    filter=f'NodePool == "{POOL}" and NodeClass == "gpu"',
    action=Action.DRAIN,
    budget=Budget(nodes=2),
    recover_after=10 * NANOSECONDS,
    relapses=Relapses(count=0),  # else a third overheating holds the node for good
)


class _Class(NamedTuple):
    name: str
    node_count: int
    cpu_mhz: int
    memory_mb: int
    devices: tuple[DeviceSpec, ...] = ()


_GPUS: Final = DeviceSpec("nvidia/gpu/A100", 4, {"memory": "80 GiB"})
_CLASSES: Final = (
    _Class("edge", 36, 4000, 8192),
    _Class("general", 198, 8000, 32_768),
    _Class("memory", 54, 8000, 131_072),
    _Class("gpu", 12, 16_000, 131_072, (_GPUS,)),
)


@asynccontextmanager
async def demo_fleet(cluster: LocalCluster) -> AsyncIterator[Welcome]:
    nodes = demo_nodes()
    spec = FleetSpec(node_count=len(nodes), seed=POOL, nodes=nodes)
    cluster.say(f"starting {len(nodes)} simulated nodes")
    async with running_fleet(cluster, spec) as (fleet, client):
        for job in JOBS:
            await run_job(client, job)
        await client.node_rules.put(RULE.name, RULE)
        playing = asyncio.create_task(_play(client, fleet))
        try:
            yield Welcome(
                f"{len(nodes)} simulated nodes and their jobs are in pool {POOL}",
                ("job status search", "job status wiki"),
            )
        finally:
            playing.cancel()
            with suppress(asyncio.CancelledError):
                await playing


def demo_nodes() -> tuple[Identity, ...]:
    """Return the demo's nodes, ordered by class; neighbours in a datacenter share a rack."""
    nodes: list[Identity] = []
    for one in _CLASSES:
        spec = FleetSpec(
            node_count=len(nodes) + one.node_count,
            seed=POOL,
            datacenters=DATACENTERS,
            classes=(one.name,),
            node_pool=POOL,
            cpu_mhz=one.cpu_mhz,
            memory_mb=one.memory_mb,
            devices=one.devices,
        )
        for identity in identities(spec)[len(nodes) :]:
            rack = identity.number // len(DATACENTERS) // RACK_NODES + 1
            meta = {"rack": f"{identity.node['Datacenter']}-r{rack:02d}"}
            name = f"{one.name}-{identity.number:03d}"
            attributes = identity.node["Attributes"] | {"unique.hostname": name}
            node = identity.node | {
                "Name": name,
                "Meta": meta,
                "Attributes": attributes,
            }
            nodes.append(msgspec.structs.replace(identity, name=name, node=node))
    return tuple(nodes)


async def run_job(client: Client, job: DemoJob, release: int = 0) -> None:
    text = job_file(job, release)
    submission = SubmissionSent(source=text, format="hcl2")
    await client.jobs.register(await client.jobs.parse(text), submission=submission)


async def _play(client: Client, fleet: AgentFleet) -> None:
    """Play the demo's incidents until cancelled; a step that fails is skipped.

    A step fails, for example, while the cluster has no leader.
    """
    nodes = fleet.spec.nodes
    await asyncio.sleep(STEP_S)
    with suppress(NodestateError):
        await client.nodes.hold(
            nodes[2].node_id, "storage", reason="reallocated sectors on nvme1"
        )
    with suppress(NodestateError):
        await client.jobs.force_launch(REPORT.name)
        await client.jobs.dispatch(THUMBNAILS.name, meta={"album": "holidays"})
    # The write is also refused if an earlier demo has left the variable, which the user may have
    # changed.
    with suppress(NodestateError):
        items = {"database": "postgres://db.example/shop", "currency": "EUR"}
        await client.variables.put("nomad/jobs/checkout", items, cas=0)
    await asyncio.sleep(STEP_S)
    with suppress(NodestateError):
        for one in nodes[47::43]:
            await client.nodes.set_eligibility(
                one.node_id, "ineligible", reason="kernel 6.12 needs a reboot"
            )
    await asyncio.sleep(STEP_S)
    rack = [one.node_id for one in nodes if one.node["Meta"]["rack"] == DEAD_RACK]
    with suppress(NodestateError, TimeoutError):
        await fleet.silence(rack)
    drained: list[str] = []
    for release in itertools.count(1):
        await asyncio.sleep(STEP_S)
        with suppress(NodestateError):
            for node_id in drained:
                await client.nodes.drain(node_id, None, mark_eligible=True)
            drained = await _move_wiki(client)
            drained += await _drain_two(client, drained)
            await run_job(client, SEARCH, release)
        await overheat(client, nodes[-1].node_id)


async def overheat(client: Client, node_id: str) -> None:
    """Report a node as too hot for half of `ROUND_S`, and then as healthy for the other half."""
    for is_healthy, degrees in ((False, 97), (True, 61)):
        with suppress(NodestateError):
            await client.nodes.set_condition(
                node_id,
                RULE.condition,
                healthy=is_healthy,
                message=f"GPU 2 is at {degrees} °C",
                source="demo",
            )
        await asyncio.sleep(ROUND_S / 2)


async def _drain_two(client: Client, drained: list[str]) -> list[str]:
    """Drain the two nodes outside `drained` that run most of the job `api`; return their ids."""
    counts = Counter(
        one.node_id
        for one in await client.jobs.allocations("api")
        if one.desired_status == "run" and one.node_id not in drained
    )
    node_ids = [node_id for node_id, _ in counts.most_common(2)]
    for node_id in node_ids:
        spec = DrainSpec(deadline=600 * NANOSECONDS)
        await client.nodes.drain(node_id, spec, reason="replacing the power supply")
    return node_ids


async def _move_wiki(client: Client) -> list[str]:
    """Drain the node of the wiki's only instance, and return the node's id in a list.

    The drain starts the replacement first, so the old instance serves until the new one does.
    """
    found = await client.jobs.allocations(WIKI.name)
    node_ids = [one.node_id for one in found if one.desired_status == "run"][:1]
    for node_id in node_ids:
        spec = DrainSpec(deadline=600 * NANOSECONDS, start_first=True)
        await client.nodes.drain(node_id, spec, reason="new firmware, without a gap")
    return node_ids
