"""The step `fleet` of the benchmark `inventory`: what many external nodes with a TTL cost.

The servers have their default settings.

- One new cluster registers a tenth of the nodes, and another registers all of them. One client
  sends the batches to the leader, one after the other. Memory is the servers' median, once they are
  idle.
- A prober sends each node's heartbeat three times in a TTL, to the servers in turn. "At rest"
  includes these heartbeats.
- To force an election, the leader is killed and started again. Log entries are counted over the
  time at rest and all elections, less the one entry with which each leader begins.
- After the last election, the prober stops sending the heartbeats of one node.
- For comparison, Consul registers a tenth of the nodes, in the largest transactions that it
  accepts. It is one process in `-dev` mode, so it neither replicates nor writes to a disk.
"""

import asyncio
import itertools
import json
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from ipaddress import IPv4Address
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from cluster.bench.cluster import (
    BATCH_NODES,
    SERVING_S,
    THIS,
    BenchCluster,
    answer_to,
    laid_out_cluster,
    put,
)
from cluster.bench.consul import running_consul
from cluster.bench.handovers import SERVICES_STARTED
from cluster.bench.inventory_commands import GROWTH, last_index
from cluster.bench.load import Connections, Request
from cluster.bench.report import Report
from cluster.bench.scheduling import memory_at_rest_mib
from nodestate.planning.drains import in_batches

STEP: Final = "fleet"
HEARTBEATS_PER_TTL: Final = 3
HEARTBEAT_NODES: Final = 5000
"""The number of nodes in one heartbeat request, the same as in `node heartbeat -external`."""
CONSUL_BATCH_NODES: Final = 64
LISTS: Final = 5
POLL_S: Final = 0.1


class Sizes(NamedTuple):
    """The number of nodes, their heartbeat TTL, and the number of forced elections.

    `term_s` is the time between two elections, and the time at rest before the first.
    """

    nodes: int
    ttl_s: int
    elections: int
    term_s: float


FULL: Final = Sizes(nodes=100_000, ttl_s=60, elections=10, term_s=60.0)
QUICK: Final = Sizes(nodes=1000, ttl_s=9, elections=1, term_s=3.0)


def measure_inventory(report: Report, sizes: Sizes) -> None:
    few = sizes.nodes // GROWTH
    with laid_out_cluster() as cluster:
        small = _Trial(report, cluster, sizes._replace(nodes=few))
        asyncio.run(small.play(is_held=False))
        own = {"register": small.costs["register"]}
        own |= _list_times_s(cluster.address(), "/v1/nodes", few)
    _compare_with_consul(report, own, few)
    with laid_out_cluster() as cluster:
        large = _Trial(report, cluster, sizes)
        asyncio.run(large.play(is_held=True))
    for name, cost in large.costs.items():
        if small.costs[name] > 0:
            title = f"{name.replace('_', ' ')}: {sizes.nodes:,} nodes / {few:,}"
            report.add(f"inventory_{name}_growth", title, cost / small.costs[name], "x")


def _name(number: int) -> str:
    return f"machine-{number:06}.example.com"


def _machine(number: int) -> dict[str, Any]:
    """Return the fields of a machine that have the same names in nodestate and Consul."""
    meta = {"rack": f"r{number // 40}", "role": f"role{number % 7}"}
    return {"Address": str(IPv4Address("10.0.0.1") + number), "Meta": meta}


def _seconds_for(requests: Sequence[Request], address: str) -> float:
    began_s = time.monotonic()
    for request in requests:
        with answer_to(request, address) as answer:
            answer.read()
    return time.monotonic() - began_s


def _list_times_s(address: str, path: str, count: int) -> dict[str, float]:
    """Time the first read of a list separately from later reads, which a cache may answer."""
    read = Request("GET", path)
    first_s, *later_s = (_seconds_for([read], address) for _ in range(1 + LISTS))
    with answer_to(read, address) as answer:
        assert len(json.load(answer)) >= count, "not every node was registered"
    return {"first_list": first_s, "later_list": median(later_s)}


def _compare_with_consul(report: Report, own_s: dict[str, float], count: int) -> None:
    operations = (
        {"Node": {"Verb": "set", "Node": {"Node": _name(number), **_machine(number)}}}
        for number in range(count)
    )
    requests = [
        Request("PUT", "/v1/txn", json.dumps(batch))
        for batch in in_batches(operations, CONSUL_BATCH_NODES)
    ]
    with (
        tempfile.TemporaryDirectory() as folder,
        running_consul(Path(folder)) as consul,
    ):
        address = consul.url.removeprefix("http://")
        consul_s = {"register": _seconds_for(requests, address)}
        consul_s |= _list_times_s(address, "/v1/catalog/nodes", count)
    for step, took_s in own_s.items():
        name = f"inventory_{step}"
        title = f"{count:,} nodes: {step.replace('_', ' ')}"
        report.add(f"{name}_{THIS}", title, took_s * 1e3, "ms", THIS)
        report.add(f"{name}_consul", title, consul_s[step] * 1e3, "ms", "consul")
        report.add(
            f"{name}_ratio", title, took_s / consul_s[step], "x", f"{THIS} / consul"
        )


class _Trial:
    """Measures one cluster: registers its external nodes, and keeps sending their heartbeats."""

    def __init__(self, report: Report, cluster: BenchCluster, sizes: Sizes) -> None:
        self._report = report
        self._cluster = cluster
        self._sizes = sizes
        self._living = [_name(number) for number in range(sizes.nodes)]
        self._servers = itertools.cycle(cluster.servers)
        self._probing = asyncio.Lock()
        self.costs: dict[str, float] = {}

    async def play(self, *, is_held: bool) -> None:
        self._cluster.use_default_ttls()
        self._cluster.start_processes()
        await self._cluster.find_leader()
        async with asyncio.TaskGroup() as group:
            prober = group.create_task(self._probe())
            await asyncio.to_thread(self._register)
            if is_held:
                await self._hold()
                await self._lose_node()
                await asyncio.to_thread(self._count_wronged)
            prober.cancel()

    def _add(self, name: str, title: str, value: float, unit: str = "") -> None:
        nodes = self._sizes.nodes
        self._report.add(
            f"inventory_{nodes}_{name}", f"{nodes:,} nodes: {title}", value, unit
        )

    def _register(self) -> None:
        common = {"External": True, "TTL": f"{self._sizes.ttl_s}s"}
        nodes = (
            {"Name": name, **common, **_machine(number)}
            for number, name in enumerate(self._living)
        )
        requests = [put("/v1/nodes", Nodes=x) for x in in_batches(nodes, BATCH_NODES)]
        empty_mib = memory_at_rest_mib(self._cluster)
        took_s = _seconds_for(requests, self._cluster.address())
        memory_mib = memory_at_rest_mib(self._cluster)
        self._add("register", "registering", took_s, "s")
        self._add("memory", "memory of a server", memory_mib, "MiB")
        self.costs = {
            "register": took_s,
            "memory": memory_mib,
            "added_memory": memory_mib - empty_mib,
        }

    async def _probe(self) -> None:
        for_each_s = self._sizes.ttl_s / HEARTBEATS_PER_TTL
        for due_s in itertools.count(time.monotonic() + for_each_s, for_each_s):
            await asyncio.sleep(due_s - time.monotonic())
            async with self._probing:
                for names in in_batches(self._living, HEARTBEAT_NODES):
                    await self._send(put("/v1/nodes/heartbeat", Ready=names))

    async def _send(self, request: Request) -> Any:
        """Try the servers in turn, until one answers."""
        async with asyncio.timeout(SERVING_S):
            while True:
                address = next(self._servers).http
                with suppress(OSError), closing(Connections(address)) as server:
                    return json.loads(await server.send(request))
                await asyncio.sleep(POLL_S)

    async def _hold(self) -> None:
        cluster, sizes = self._cluster, self._sizes
        first_index = await last_index(cluster)
        first_leaders = self._leader_count()
        before_s = cluster.cpu_s()
        await asyncio.sleep(sizes.term_s)
        cores = (cluster.cpu_s() - before_s) / sizes.term_s
        self._add("rest", "all three servers at rest", cores, "cores")
        for _ in range(sizes.elections):
            end_s = time.monotonic() + sizes.term_s
            await cluster.find_leader()
            cluster.leader.kill()
            cluster.start_process(cluster.leader)
            await cluster.find_leader()
            await asyncio.sleep(end_s - time.monotonic())
        leaders = self._leader_count() - first_leaders
        entries = await last_index(cluster) - first_index - leaders
        self._add("leaders", f"new leaders after {sizes.elections} kills", leaders)
        self._add("entries", "log entries besides each leader's first", entries)

    def _leader_count(self) -> int:
        logs = (one.log_text() for one in self._cluster.processes)
        return sum(log.count(SERVICES_STARTED) for log in logs)

    async def _lose_node(self) -> None:
        """Stop one node's heartbeats, and measure how long after its TTL the node is marked down.

        The current leader thus stays for longer than a TTL, so it would also mark any other node
        down whose heartbeats it had missed.
        """
        (node,) = await self._send(Request("GET", "/v1/nodes?per_page=1&consistent"))
        async with self._probing:
            self._living.remove(node["Name"])
        began_s = time.monotonic()
        await self._send(put("/v1/nodes/heartbeat", Ready=[node["Name"]]))
        read = Request("GET", f"/v1/node/{node['ID']}")
        async with asyncio.timeout(self._sizes.ttl_s + SERVING_S):
            while (await self._send(read))["Status"] != "down":  # noqa: ASYNC110  asks each server in turn
                await asyncio.sleep(POLL_S)
        late_s = time.monotonic() - began_s - self._sizes.ttl_s
        self._add("late", "a silent node is down after its TTL and", late_s, "s")

    def _count_wronged(self) -> None:
        """Report how many living nodes were ever marked down.

        These are the nodes written after their registration: here, only a change of status does
        that.
        """
        stubs = json.loads(self._cluster.get("/v1/nodes?consistent"))
        assert len(stubs) == self._sizes.nodes, "not every node is there"
        written = {x["Name"] for x in stubs if x["ModifyIndex"] != x["CreateIndex"]}
        self._add(
            "wronged", "living nodes that went down", len(written & {*self._living})
        )
