"""The benchmark `growth`: the leader's processor time for each request, with 3, 5 and 7 servers.

A server uses one core, so when each server has its own machine, that time limits what a cluster can
serve. Here all servers share the cores, which makes batches larger than on separate machines.

A figure includes what the leader spends meanwhile on its own work, such as Raft's heartbeats. Only
this checkout is measured with more than three servers.
"""

import asyncio
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final

from cluster.bench.cluster import (
    THIS,
    BenchCluster,
    cpu_s_of,
    eligibility_writes,
    node_path,
)
from cluster.bench.load import Connections, LoadPlan, Request
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from nodestate.client import Client
from nodestate.local.probe import until_all_vote

MORE_SERVERS: Final = (5, 7)
FOUNDERS: Final = 3
"""How many servers form the cluster. Seven cannot form one at once, so the others join later."""
NODES: Final = 1024
CLIENTS: Final = 64
MANY_CLIENTS: Final = 256
READS_PER_NODE: Final = 10
WATCHERS: Final = 1000
WATCHED_CHANGES: Final = 4
SETTLE_S: Final = 0.5
"""The time allowed for the watchers' blocking queries to arrive. nodestate and Nomad have no common
metric that shows when the queries are waiting."""


def measure_growth(report: Report, rounds: Rounds) -> None:
    measure_in_rounds(report, rounds, _play)
    for count in () if rounds.is_quick else MORE_SERVERS:
        sides = {THIS: partial(rounds.sides[THIS], count)}
        measure_in_rounds(report, rounds._replace(sides=sides), _play)


async def start_by_joining(cluster: BenchCluster) -> None:
    """Form a cluster of the first `FOUNDERS` servers, and add the others as voters, one by one."""
    joining = cluster.servers[FOUNDERS:]
    for server in cluster.servers:
        own, *entries = server.config_path.read_text("utf-8").split("[[servers]]")
        if server in joining:
            text = f'{own}join = true\nhttp = "{server.http}"\npeer = "{server.peer}"\n'
        else:
            text = "[[servers]]".join([own, *entries[:FOUNDERS]])
        server.config_path.write_text(text, "utf-8")
    cluster.start_processes()
    founders = BenchCluster(cluster.processes[:FOUNDERS])
    await founders.find_leader()
    async with Client(founders.address()) as client:
        for server in joining:
            await client.operator.add_peer(
                server.name, address=server.peer, http=server.http
            )
            await until_all_vote(client)
    await cluster.find_leader()


def _play(cluster: BenchCluster) -> Round:
    size = len(cluster.processes)
    if size > FOUNDERS:
        asyncio.run(start_by_joining(cluster))
    else:
        cluster.start()
    cluster.register(range(NODES))
    reads = [Request("GET", node_path(number)) for number in range(NODES)]
    writes = eligibility_writes(0, NODES)

    def send(requests: list[Request], clients: int, role: str = "leader") -> int:
        load = cluster.load(LoadPlan(requests, clients), role)
        assert not load.failed, f"{load.failed} requests failed"
        return load.answers

    for role in "leader", "follower":
        send(reads, CLIENTS, role)  # fills the caches
    reading = partial(send, reads * READS_PER_NODE, CLIENTS)
    loads: dict[str, tuple[str, Callable[[], int]]] = {
        "read": ("a read", reading),
        "follower_read": ("a default read at a follower", partial(reading, "follower")),
        "write": (f"a write of {CLIENTS} clients", partial(send, writes, CLIENTS)),
        "busy_write": (
            f"a write of {MANY_CLIENTS} clients",
            partial(send, writes * 2, MANY_CLIENTS),
        ),
        "watched": (
            f"a change for {WATCHERS:,} watchers at a follower",
            lambda: asyncio.run(_wake_watchers(cluster)),
        ),
    }
    found = {}
    for name, (what, run) in loads.items():
        before_s = cpu_s_of(cluster.leader.pid)
        count = run()
        each_ms = (cpu_s_of(cluster.leader.pid) - before_s) * 1e3 / count
        title = f"{size} servers, the leader's processor time for {what}"
        found[f"growth_{size}_{name}"] = Measured(title, each_ms, "ms")
    return found


async def _wake_watchers(cluster: BenchCluster) -> int:
    path = node_path(0)
    with closing(Connections(cluster.address("follower"))) as follower:
        for write in eligibility_writes(0, 1) * (WATCHED_CHANGES // 2):
            query = Request("GET", f"{path}?index={cluster.index(path, 'follower')}")
            async with asyncio.TaskGroup() as group:
                for _ in range(WATCHERS):
                    group.create_task(follower.send(query))
                await asyncio.sleep(SETTLE_S)
                await asyncio.to_thread(cluster.send, write)
    return WATCHED_CHANGES
