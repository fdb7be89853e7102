"""The benchmark `names`: DNS latency beside a real Consul, and the cost of watching service names.

One real agent offers all services. The benchmark runs only in a network namespace of its own (see
`nomad.BOX`), without ACLs and TLS.

Consul is one process in `-dev` mode, which answers from its own memory. One client queries our
agent and Consul in turns, over UDP and one question at a time; the figure is the median.

Then many nodes without tasks run the real agent's code for heartbeats, for the query of
allocations, and for the catalog of services. The servers' processor time is measured before the
nodes ask for any name, and again afterwards. Last, one instance is removed, and the queries that
this wakes are counted.
"""

import asyncio
import json
import socket
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple, NoReturn, override

import dns.message
import uvloop

from cluster.bench.cluster import THIS, BenchCluster, laid_out_cluster, put
from cluster.bench.consul import running_consul
from cluster.bench.idle_tasks import (
    POLL_S,
    SERVER_SETTINGS,
    WAIT_S_MAX,
    running_agent,
    wait_for,
)
from cluster.bench.load import Request, in_parallel
from cluster.bench.report import Report
from nodestate.agents.agent import NodeAgent, Tally
from nodestate.agents.host.local import LocalStore
from nodestate.agents.host.names.catalog import Catalog
from nodestate.agents.identities import FleetSpec, Identity, identities
from nodestate.agents.links import HttpLink
from nodestate.agents.servers import Servers
from nodestate.client import Client
from nodestate.client.transport import ONCE
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.errors import NodestateError
from nodestate.local.ending import ClusterError
from nodestate.local.processes import take_free_ports
from nodestate.model.node import NodeStatus
from nodestate.wire.services import NamesFound


class Sizes(NamedTuple):
    """The numbers of nodes, services and turns of DNS questions, and the benchmark's durations.

    `settle_s` is the pause before each measurement at rest, and after the instance is removed.
    """

    node_count: int
    service_count: int
    turn_count: int
    settle_s: float
    rest_s: float


FULL: Final = Sizes(1000, 100, turn_count=100, settle_s=20.0, rest_s=120.0)
QUICK: Final = Sizes(6, 20, turn_count=2, settle_s=0.2, rest_s=0.2)
NAMES_PER_NODE: Final = 10
INSTANCES: Final = 3
"""The number of instances of each service: as many as Consul puts into an answer over UDP."""
QUESTIONS_PER_TURN: Final = 50
JOINS_AT_ONCE: Final = 16
KNOWN: Final = "service-0"


def measure_names(report: Report, *, is_quick: bool) -> None:
    sizes, (port,) = QUICK if is_quick else FULL, take_free_ports(1, for_udp=True)
    names = [f"service-{number}" for number in range(sizes.service_count)]
    with (
        tempfile.TemporaryDirectory(prefix="nodestate-bench-names-") as text,
        laid_out_cluster(1 if is_quick else 3, **SERVER_SETTINGS) as cluster,
    ):
        cluster.start()
        with running_agent(cluster, f"-dns=127.0.0.1:{port}", is_nomad=False) as agent:
            cluster.send(put("/v1/jobs", Job=_job(names)))
            wait_for(lambda: len(_instances(cluster)) == INSTANCES, agent, "instances")
            with running_consul(Path(text)) as consul:
                for one in _instances(cluster):
                    consul.register(KNOWN, one["Address"], one["Port"])
                for kind in ("A", "SRV"):
                    ports = {THIS: port, "consul": consul.dns_port}
                    _measure_dns(report, kind, ports, sizes)
            uvloop.run(_measure_fleet(report, cluster, names, sizes, Path(text)))


def _job(names: Sequence[str]) -> dict[str, object]:
    task = {
        "Name": "idle",
        "Driver": "raw_exec",
        "Config": {"command": "sleep", "args": ["86400"]},
        "Resources": {"CPU": 10, "MemoryMB": 10},
    }
    place = {"Address": "127.0.1.1${NOMAD_ALLOC_INDEX}", "PortLabel": "http"}
    group = {
        "Name": "names",
        "Count": INSTANCES,
        "Networks": [{"DynamicPorts": [{"Label": "http"}]}],
        "Services": [{"Name": name, **place} for name in names],
        "Update": {"MaxParallel": 0},
        "Tasks": [task],
    }
    return {"ID": "names", "Datacenters": ["dc1"], "TaskGroups": [group]}


def _instances(cluster: BenchCluster) -> Any:
    return json.loads(cluster.get(f"/v1/service/{KNOWN}?healthy=true"))


def _measure_dns(
    report: Report, kind: str, ports: Mapping[str, int], sizes: Sizes
) -> None:
    times_ms: dict[str, list[float]] = {side: [] for side in ports}
    end_s = time.monotonic() + WAIT_S_MAX
    while any(_time_questions(kind, port) is None for port in ports.values()):
        if time.monotonic() > end_s:
            raise ClusterError(f"waited {WAIT_S_MAX:g} s for the instances in DNS")
    for _ in range(sizes.turn_count):
        for side, port in ports.items():
            if (of_turn := _time_questions(kind, port)) is None:
                raise ClusterError(f"{side}: an answer lacks an instance")
            times_ms[side] += of_turn
    name, title = f"names_{kind.lower()}", f"{kind} records of a known name"
    for side, ms in times_ms.items():
        p99_ms = sorted(ms)[len(ms) * 99 // 100]
        report.add(f"{name}_{side}", title, median(ms), "ms", side, median(ms), p99_ms)
    ratio = median(times_ms[THIS]) / median(times_ms["consul"])
    report.add(f"{name}_ratio", title, ratio, "x", f"{THIS} / consul")


def _time_questions(kind: str, port: int) -> list[float] | None:
    """Send DNS questions, and return their latencies in ms; `None` if an instance is missing."""
    questions = [
        dns.message.make_query(f"{KNOWN}.service.consul", kind).to_wire()
        for _ in range(QUESTIONS_PER_TURN)
    ]
    times_ms, answers = [], []
    with socket.socket(type=socket.SOCK_DGRAM) as asker:
        asker.settimeout(WAIT_S_MAX)
        asker.connect(("127.0.0.1", port))
        for question in questions:
            began_s = time.perf_counter()
            asker.send(question)
            answers.append(asker.recv(4096))
            times_ms.append((time.perf_counter() - began_s) * 1000)
    counts = {sum(map(len, dns.message.from_wire(one).answer)) for one in answers}
    return times_ms if counts == {INSTANCES} else None


class _CountingLink(HttpLink):
    """An agent's link to a server, extended to count failed and woken service lookups.

    A lookup was woken if it returns changed names, or ends before its wait is over.
    """

    woken_count = failed_count = 0

    @override
    async def look_up(
        self, node: Identity, names: Mapping[str, int], wait_s: float
    ) -> NamesFound:
        due_s = time.monotonic() + wait_s - POLL_S
        try:
            found = await super().look_up(node, names, wait_s)
        except NodestateError:
            self.failed_count += 1
            raise
        self.woken_count += bool(found.names) or time.monotonic() < due_s
        return found


class _Node:
    """An agent without tasks, which has its own connections and a real catalog of services."""

    def __init__(
        self, node: Identity, client: Client, names: Sequence[str], directory: Path
    ) -> None:
        def start_work(*_: object) -> NoReturn:
            raise ClusterError("a node that only watches was given work")

        clock, ids = SystemClock(), SystemIdSource()
        first = node.number * NAMES_PER_NODE
        self.names = [names[(first + at) % len(names)] for at in range(NAMES_PER_NODE)]
        self.link = _CountingLink(client)
        servers = Servers([self.link], clock=clock, ids=ids)
        self.agent = NodeAgent(node, servers, start_work, Tally(), clock=clock, ids=ids)
        store = LocalStore(Path(tempfile.mkdtemp(dir=directory)))
        self.catalog = Catalog(servers, node, store, clock=clock)

    async def until_known(self, names: Sequence[str], count: int) -> None:
        async with asyncio.timeout(WAIT_S_MAX):
            while True:
                known = [self.catalog.known_instances(name) for name in names]
                if all(one and len(one.value) == count for one in known):
                    return
                await self.catalog.until_changed()


async def _measure_fleet(
    report: Report,
    cluster: BenchCluster,
    names: Sequence[str],
    sizes: Sizes,
    directory: Path,
) -> None:
    async def join(node: _Node) -> None:
        await node.agent.register(NodeStatus.READY)
        tasks.extend(map(group.create_task, (node.agent.run(), node.catalog.run())))

    tasks: list[asyncio.Task[None]] = []
    nodes = []
    spec = FleetSpec(node_count=sizes.node_count, datacenters=("watchers",))
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        for identity in identities(spec):
            url = cluster.servers[identity.number % len(cluster.servers)].url
            client = await stack.enter_async_context(Client(url, retries=ONCE))
            nodes.append(_Node(identity, client, names, directory))
        await in_parallel(map(join, nodes), JOINS_AT_ONCE)
        without = await _percent_at_rest(cluster, sizes)
        # Spread out, as in a real fleet: queries that end together are cheaper.
        for node in nodes:
            await node.until_known(node.names, INSTANCES)
            await asyncio.sleep(sizes.settle_s / len(nodes))
        in_all = await _percent_at_rest(cluster, sizes)
        for name, what, percent in (
            ("without", "no name watched", without),
            ("in_all", f"{NAMES_PER_NODE} names each", in_all),
            ("net", "the names alone", in_all - without),
        ):
            title = f"servers of {len(nodes):,} nodes at rest: {what}"
            report.add(f"names_rest_{name}", title, percent, "% of a core")
        await _measure_change(report, cluster, nodes, sizes)
        for task in tasks:
            task.cancel()
    if failed_count := sum(one.link.failed_count for one in nodes):
        report.add("names_failed", "lookups that failed", failed_count, "")


async def _percent_at_rest(cluster: BenchCluster, sizes: Sizes) -> float:
    await asyncio.sleep(sizes.settle_s)
    began_s, before_s = time.monotonic(), cluster.cpu_s()
    await asyncio.sleep(sizes.rest_s)
    return 100 * (cluster.cpu_s() - before_s) / (time.monotonic() - began_s)


async def _measure_change(
    report: Report, cluster: BenchCluster, nodes: Sequence[_Node], sizes: Sizes
) -> None:
    watchers = [one for one in nodes if KNOWN in one.names]
    removal = Request("DELETE", f"/v1/service/{KNOWN}/{_instances(cluster)[0]['ID']}")
    for node in nodes:
        node.link.woken_count = 0
    began_s = time.monotonic()
    await asyncio.to_thread(cluster.send, removal)
    for node in watchers:
        await node.until_known([KNOWN], INSTANCES - 1)
    heard_ms = (time.monotonic() - began_s) * 1000
    await asyncio.sleep(sizes.settle_s)
    for name, what, value, unit in (
        ("watchers", "nodes that watch its name", len(watchers), ""),
        ("woken", "queries woken", sum(one.link.woken_count for one in nodes), ""),
        ("heard", "until the last watcher knows", heard_ms, "ms"),
    ):
        report.add(f"names_{name}", f"an instance leaves: {what}", value, unit)
