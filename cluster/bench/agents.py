"""What 500 agents cost three servers over RPC, beside what they cost over HTTP.

The same simulated nodes join, start 1,000 allocations, and rest. The protocols take turns,
each on a new cluster, and the medians are compared.
"""

import asyncio
import statistics
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import uvloop

from cluster.bench.cluster import BenchCluster, laid_out_cluster
from cluster.bench.report import Figure
from cluster.checkers.growth import memory_mib
from nodestate.agents.fates import Behaviour
from nodestate.agents.fleet import AgentFleet
from nodestate.agents.identities import FleetSpec
from nodestate.agents.rpc import RpcLink
from nodestate.client import ONCE, Client
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.portable import allow_open_files
from nodestate.processes import take_free_ports

NODE_COUNT: Final = 500
JOBS: Final = ("first", "second")
"""System jobs: every node gets one allocation of each."""
ROUNDS: Final = 3
REST_S: Final = 65.0
"""Long enough for each watch to end once, and each connection to be pinged twice."""
REST_S_QUICK: Final = 15.0
SETTLE_S: Final = 1.0
POLL_S: Final = 0.2
RUN_S_MAX: Final = 300.0
COSTS: Final = {
    "join": ("processor time to join", "s"),
    "work": ("processor time to start their work", "s"),
    "rest": ("processor time at rest", "s"),
    "total": ("processor time in all", "s"),
    "memory": ("memory added", "MB"),
}


def measure_agents(*, is_quick: bool) -> Iterator[Figure]:
    """Yield each cost for both protocols, and their ratio."""
    allow_open_files()
    runs: dict[str, list[dict[str, float]]] = {"HTTP": [], "RPC": []}
    for _ in range(1 if is_quick else ROUNDS):
        for protocol, costs in runs.items():
            costs.append(_run(protocol, REST_S_QUICK if is_quick else REST_S))
    for name, (title, unit) in COSTS.items():
        http, rpc = (
            statistics.median(run[name] for run in each) for each in runs.values()
        )
        for kind, text, value, shown_unit in (
            ("http", "HTTP", http, unit),
            ("rpc", "RPC", rpc, unit),
            ("ratio", "RPC to HTTP", rpc / http, "times"),
        ):
            yield Figure(
                name=f"agents_{name}_{kind}",
                title=f"{NODE_COUNT} agents, {title}, {text}",
                value=value,
                unit=shown_unit,
                where="all",
            )


def _run(protocol: str, rest_s: float) -> dict[str, float]:
    with laid_out_cluster() as cluster:
        ports = take_free_ports(len(cluster.processes))
        addresses = [f"127.0.0.1:{port}" for port in ports]
        for process, address in zip(cluster.processes, addresses, strict=True):
            process.start(
                {"NODESTATE_RPC": address, "NODESTATE_HEARTBEAT_TTL_S_MIN": "10"}
            )
        cluster.find_leader()
        links = [RpcLink(one) for one in addresses if protocol == "RPC"]
        return uvloop.run(_costs(cluster, links, rest_s))


async def _costs(
    cluster: BenchCluster, links: Sequence[RpcLink], rest_s: float
) -> dict[str, float]:
    clients = [Client(one.url, retries=ONCE) for one in cluster.servers]
    fleet = AgentFleet(
        clients,
        FleetSpec(node_count=NODE_COUNT),
        Behaviour(),
        clock=SystemClock(),
        ids=SystemIdSource(),
        rpc=links,
        is_batched=False,  # machines register one by one
    )
    await asyncio.sleep(SETTLE_S)
    empty_mib, began_s = _memory_mib(cluster), cluster.cpu_s()
    async with asyncio.timeout(RUN_S_MAX), fleet:
        await _until(lambda: all(agent.has_read for agent in fleet.agents))
        joined_s = cluster.cpu_s()
        task = {"Name": "task", "Driver": "exec", "Config": {"command": "/bin/true"}}
        groups = [{"Name": "group", "Tasks": [task]}]
        for name in JOBS:
            await clients[0].jobs.register(
                {
                    "ID": name,
                    "Type": "system",
                    "Datacenters": ["dc1"],
                    "TaskGroups": groups,
                }
            )
        await _until(lambda: _is_all_running(fleet))
        started_s = cluster.cpu_s()
        await asyncio.sleep(rest_s)
        rested_s = cluster.cpu_s()
        assert not fleet.counts().errors, fleet.counts().last_error
        return {
            "join": joined_s - began_s,
            "work": started_s - joined_s,
            "rest": rested_s - started_s,
            "total": rested_s - began_s,
            "memory": _memory_mib(cluster) - empty_mib,
        }


async def _until(is_so: Callable[[], bool]) -> None:
    while not is_so():  # noqa: ASYNC110  a fleet announces nothing
        await asyncio.sleep(POLL_S)
    await asyncio.sleep(SETTLE_S)


def _is_all_running(fleet: AgentFleet) -> bool:
    return NODE_COUNT * len(JOBS) == sum(
        work.client_status == "running" and not work.is_unreported
        for agent in fleet.agents
        for work in agent.machines.values()
    )


def _memory_mib(cluster: BenchCluster) -> float:
    return sum(memory_mib(process.pid, "Rss") for process in cluster.processes)
