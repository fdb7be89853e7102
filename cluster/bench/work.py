"""The benchmarks `work` and `agents`: what jobs, drains and connected agents cost the servers.

The agents are simulated, and share the machine with the servers.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from statistics import median
from typing import Any, Final, NamedTuple

import msgspec
import uvloop

from cluster.bench.cluster import (
    BenchCluster,
    cpu_s_of,
    laid_out_cluster,
    running_python,
)
from cluster.bench.load import in_parallel
from cluster.bench.report import Report
from cluster.checkers.growth import memory_mib
from nodestate.agents.fates import Behaviour
from nodestate.agents.fleet import AgentFleet
from nodestate.agents.identities import FleetSpec
from nodestate.agents.rpc import RpcLink
from nodestate.client import ONCE, Client, Query
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.wire.nodes import DrainSpec

DRAIN: Final = DrainSpec(deadline=3_600_000_000_000)
CLIENTS: Final = 16
REST_S: Final = 3.0
POLL_S: Final = 0.02
STEP_S_MAX: Final = 300.0
INSTANT_AGENTS: Final = (
    "-m nodestate simulate-agents -every 60s -cpu 16000 -memory 32768 "
    "-healthy-after 0s -start-time 0s..0s -kill-time 0s..0s"
)

AGENT_COUNT: Final = 500
SYSTEM_JOBS: Final = ("first", "second")
AGENTS_REST_S: Final = 65.0
"""How long the agents are measured at rest: long enough for each blocking query to end once, and
for each connection to be pinged twice."""
AGENTS_REST_S_QUICK: Final = 15.0
AGENTS_SETTLE_S: Final = 1.0
AGENTS_POLL_S: Final = 0.2
AGENT_COSTS: Final = {
    "join": ("processor time to join", "s"),
    "work": ("processor time to start their work", "s"),
    "rest": ("processor time at rest", "s"),
    "total": ("processor time in all", "s"),
    "memory": ("memory added", "MB"),
}


class WorkSizes(NamedTuple):
    """The numbers of nodes, jobs and rounds in the benchmark `work`.

    Each of the `jobs` has `per_job` allocations, and each of the `small_jobs` has one.
    """

    nodes: int
    jobs: int
    per_job: int
    small_jobs: int
    rounds: int


FULL: Final = WorkSizes(nodes=1000, jobs=10, per_job=1000, small_jobs=1000, rounds=3)
QUICK: Final = WorkSizes(nodes=100, jobs=5, per_job=200, small_jobs=100, rounds=1)


def measure_work(report: Report, *, is_quick: bool) -> None:
    """Fill a cluster with work; then place a large job and many small ones, and drain."""
    sizes = QUICK if is_quick else FULL
    with laid_out_cluster() as cluster:
        cluster.start()
        addresses = ",".join(files.url for files in cluster.servers)
        flags = (f"-nodes={sizes.nodes}", f"-address={addresses}")
        with running_python(*INSTANT_AGENTS.split(), *flags) as (pid, _):
            asyncio.run(_Work(report, cluster, sizes, pid).run())


class _Cost(msgspec.Struct):
    """How long a step took, and the processor time of leader, followers and agents."""

    seconds: float = 0.0
    cpu_s: list[float] = []


class _Work:
    def __init__(
        self, report: Report, cluster: BenchCluster, sizes: WorkSizes, agents_pid: int
    ) -> None:
        self.report = report
        self.cluster = cluster
        self.sizes = sizes
        self.agents_pid = agents_pid
        self.client = Client(cluster.leader.files.url)

    async def run(self) -> None:
        async with self.client:
            await _poll(
                self.client.nodes.list,
                lambda nodes: (
                    sum(n.status == "ready" for n in nodes) == self.sizes.nodes
                ),
            )
            await self.fill()
            await self.rest()
            await self.place()
            await self.evaluate()
            await self.drain()
            mib = memory_mib(self.cluster.leader.pid)
            self.add(
                "memory_after", "memory of the leader after all that, PSS", mib, "MB"
            )

    async def fill(self) -> None:
        count = self.sizes.per_job
        names = [f"base-{number}" for number in range(self.sizes.jobs)]
        async with self.timed() as cost:
            for name in names:
                await self.client.jobs.register(_service(name, count))
            for name in names:
                await self.until_placed(name, count, is_running=True)
        title = "placed and reported running by agents"
        self.add("fill", title, len(names) * count / cost.seconds, "/s")
        self.add_cpu("fill", title, cost)

    async def rest(self) -> None:
        await asyncio.sleep(REST_S)
        async with self.timed() as cost:
            await asyncio.sleep(REST_S)
        percent = 100 * cost.cpu_s[0] / cost.seconds
        self.add("rest_cpu", "CPU of the leader at rest", percent, "%")
        mib = memory_mib(self.cluster.leader.pid)
        self.add("memory", "memory of the leader, PSS", mib, "MB")

    async def place(self) -> None:
        jobs, count, costs = self.client.jobs, self.sizes.per_job, []
        over = {"complete", "failed", "lost"}
        for number in range(self.sizes.rounds):
            name = f"large-{number}"
            async with self.timed() as cost:
                await jobs.register(_service(name, count))
                await self.until_placed(name, count)
            costs.append(cost)
            await self.until_placed(name, count, is_running=True)
            await jobs.stop(name, purge=True)
            await _poll(
                partial(jobs.allocations, name),
                lambda found: all(one.client_status in over for one in found),
            )
            await asyncio.sleep(REST_S)
        cost = sorted(costs, key=lambda one: one.seconds)[len(costs) // 2]
        title = f"a job of {count:,} more"
        self.add("place", f"{title}: from PUT to all placed", cost.seconds, "s")
        self.add("place_rate", f"{title}: placements", count / cost.seconds, "/s")
        self.add_cpu("place", title, cost)

    async def evaluate(self) -> None:
        jobs, count = self.client.jobs, self.sizes.small_jobs
        names = [f"small-{number}" for number in range(count)]
        async with self.timed() as cost:
            await in_parallel(
                (jobs.register(_service(name, 1)) for name in names), CLIENTS
            )
            await in_parallel((self.until_placed(name, 1) for name in names), CLIENTS)
        title, rate = f"{count:,} jobs of one, {CLIENTS} clients", count / cost.seconds
        self.add(
            "evaluations", f"{title}: registered, evaluated and placed", rate, "/s"
        )
        self.add_cpu("evaluations", title, cost)

    async def drain(self) -> None:
        nodes = self.client.nodes
        drained = (await nodes.list())[::10]
        found = [one for node in drained for one in await nodes.allocations(node.id)]
        moved = sum(one.client_status == "running" for one in found)
        async with self.timed() as cost:
            await in_parallel(
                (nodes.drain(node.id, DRAIN) for node in drained), CLIENTS
            )
            await _poll(nodes.list, lambda listed: not any(one.drain for one in listed))
        title = f"{len(drained):,} nodes with {moved:,} allocations drained"
        self.add("drain", title, cost.seconds, "s")
        self.add("drain_rate", f"{title}: moved", moved / cost.seconds, "/s")
        self.add_cpu("drain", title, cost)

    def add(self, name: str, title: str, value: float, unit: str) -> None:
        sizes = self.sizes
        size = f"{sizes.nodes:,} nodes, {sizes.jobs * sizes.per_job:,} allocations"
        self.report.add(f"work_{name}", f"{size}, {title}", value, unit, "leader")

    def add_cpu(self, name: str, title: str, cost: _Cost) -> None:
        leader_s, *followers_s, agents_s = cost.cpu_s
        title = f"{title}: CPU of the"
        self.add(f"{name}_cpu", f"{title} leader", leader_s, "s")
        self.add(f"{name}_followers_cpu", f"{title} followers", sum(followers_s), "s")
        self.add(f"{name}_agents_cpu", f"{title} agents", agents_s, "s")

    @asynccontextmanager
    async def timed(self) -> AsyncIterator[_Cost]:
        """Measure the block; the yielded `_Cost` is filled in when the block ends."""
        await self.cluster.find_leader()
        pids = [one.pid for one in (self.cluster.leader, *self.cluster.followers)]
        before = {pid: cpu_s_of(pid) for pid in (*pids, self.agents_pid)}
        cost, began_s = _Cost(), time.monotonic()
        async with asyncio.timeout(STEP_S_MAX):
            yield cost
        cost.seconds = time.monotonic() - began_s
        cost.cpu_s = [cpu_s_of(pid) - used_s for pid, used_s in before.items()]

    async def until_placed(
        self, job: str, count: int, *, is_running: bool = False
    ) -> None:
        """Wait until `count` allocations of a job are placed or, with `is_running`, are running.

        It uses blocking queries, which cost the servers nothing while they wait.
        """
        index = placed = 0
        async with asyncio.timeout(STEP_S_MAX):
            while placed < count:
                query = Query(index=index, wait_s=60.0)
                read = await self.client.jobs.summary(job, query).answer()
                (group,) = read.value.summary.values()
                placed = group.running + (0 if is_running else group.starting)
                index = read.index


def _service(name: str, count: int) -> dict[str, Any]:
    task = {
        "Name": "app",
        "Driver": "exec",
        "Config": {"command": "/bin/sleep"},
        "Resources": {"CPU": 20, "MemoryMB": 20},
    }
    group = {
        "Name": "app",
        "Count": count,
        "EphemeralDisk": {"SizeMB": 300},
        "Migrate": {
            "MaxParallel": 100,
            "HealthCheck": "task_states",
            "MinHealthyTime": 0,
            "HealthyDeadline": 300_000_000_000,
        },
        "Tasks": [task],
    }
    return _job(name, "service", group)


def _job(name: str, kind: str, group: object) -> dict[str, Any]:
    return {"ID": name, "Type": kind, "Datacenters": ["dc1"], "TaskGroups": [group]}


async def _poll(
    ask: Callable[[], Awaitable[Any]], is_done: Callable[[Any], bool]
) -> None:
    async with asyncio.timeout(STEP_S_MAX):
        while not is_done(await ask()):  # noqa: ASYNC110  a watch would cost more
            await asyncio.sleep(POLL_S)


def measure_agents(report: Report, *, is_quick: bool) -> None:
    """Let 500 agents join, start work and rest: over HTTP and over RPC, in turn."""
    rest_s = AGENTS_REST_S_QUICK if is_quick else AGENTS_REST_S
    runs: dict[str, list[dict[str, float]]] = {"HTTP": [], "RPC": []}
    for protocol in list(runs) * (1 if is_quick else 3):
        with laid_out_cluster(NODESTATE_HEARTBEAT_TTL_S_MIN="10") as cluster:
            runs[protocol].append(uvloop.run(_agent_costs(cluster, protocol, rest_s)))
    for name, (what, unit) in AGENT_COSTS.items():
        http, rpc = (median(run[name] for run in each) for each in runs.values())
        stem, title = f"agents_{name}", f"{AGENT_COUNT} agents, {what}"
        report.add(f"{stem}_http", f"{title}, HTTP", http, unit, "all")
        report.add(f"{stem}_rpc", f"{title}, RPC", rpc, unit, "all")
        report.add(f"{stem}_ratio", f"{title}, RPC to HTTP", rpc / http, "times", "all")


async def _agent_costs(
    cluster: BenchCluster, protocol: str, rest_s: float
) -> dict[str, float]:
    cluster.open_rpc()
    cluster.start_processes()
    await cluster.find_leader()
    clients = [Client(one.url, retries=ONCE) for one in cluster.servers]
    fleet = AgentFleet(
        clients,
        FleetSpec(node_count=AGENT_COUNT),
        Behaviour(),
        clock=SystemClock(),
        ids=SystemIdSource(),
        rpc=[RpcLink(one) for one in cluster.rpc.values() if protocol == "RPC"],
        is_batched=False,  # machines register one by one
    )
    await asyncio.sleep(AGENTS_SETTLE_S)
    empty_mib, began_s = _memory_mib(cluster), cluster.cpu_s()
    async with asyncio.timeout(STEP_S_MAX), fleet:
        await _until(lambda: all(agent.has_read for agent in fleet.agents))
        joined_s = cluster.cpu_s()
        task = {"Name": "task", "Driver": "exec", "Config": {"command": "/bin/true"}}
        group = {"Name": "group", "Tasks": [task]}
        for name in SYSTEM_JOBS:
            await clients[0].jobs.register(_job(name, "system", group))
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
    while not is_so():  # noqa: ASYNC110  a fleet has no event to wait for
        await asyncio.sleep(AGENTS_POLL_S)
    await asyncio.sleep(AGENTS_SETTLE_S)


def _is_all_running(fleet: AgentFleet) -> bool:
    assert not fleet.counts().errors, fleet.counts().last_error
    return AGENT_COUNT * len(SYSTEM_JOBS) == sum(
        work.client_status == "running" and not work.is_unreported
        for agent in fleet.agents
        for work in agent.machines.values()
    )


def _memory_mib(cluster: BenchCluster) -> float:
    return sum(memory_mib(process.pid, "Rss") for process in cluster.processes)
