"""The benchmark `fleet`: what connected agents cost at rest, and whether they survive disruptions.

The disruptions are a failover, a reconnect of all agents, and a restart of all agents. nodestate
and Nomad both have their default heartbeat TTLs, so a server that is too slow marks nodes down.

After each of the `STEPS` the nodes' missed heartbeats are counted; the count after `rest` includes
`join`. An allocation is lost if the leader no longer lists it as wanted and running. Processor time
is the sum over all living servers. Memory is their mean at the end of the step `rest`.

The benchmark needs Linux, and two open files for each agent. A round takes over ten minutes for
each compared system.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing, suppress
from functools import partial
from statistics import mean
from typing import Final, NamedTuple

import msgspec
import uvloop

from cluster.bench.agents import TASK, Allocation
from cluster.bench.cluster import BenchCluster, cpu_s_of, node_path
from cluster.bench.fleet_agents import FleetAgent
from cluster.bench.load import Connections, Request, in_parallel
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from cluster.bench.steps import CLIENTS, has_placed, job
from cluster.checkers.growth import memory_mib
from nodestate.local.ending import ClusterError
from nodestate.system.portable import allow_open_files

PER_NODE: Final = 5
PER_JOB: Final = 50
TASKS: Final = [
    {
        "Name": TASK,
        "Driver": "exec",
        "Config": {"command": "/bin/sleep"},
        # Six fit on a node, so that the schedulers cannot pack the work onto a few.
        "Resources": {"CPU": 6000, "MemoryMB": 1024},
    }
]
HEARTBEAT_MISSED: Final = "Node heartbeat missed"
JOINING_MAX: Final = 64
PLACING_MAX: Final = 4
SPARE_FILES: Final = 500
POLL_S: Final = 0.05
RETRY_S: Final = 2.0
ATTEMPTS_MAX: Final = 15
ERRORS_SHOWN_MAX: Final = 5
STEPS: Final = {
    "join": "joining, until all allocations run",
    "rest": "at rest",
    "failover": "leader killed, until the next has heard all",
    "reconnect": "all connect anew",
    "restart": "all restart",
}
FIGURES: Final = {
    "time": "time",
    "cpu": "processor time of the servers",
    "memory": "memory of a server",
    "errors": "failed calls",
    "down": "nodes marked down",
    "lost": "allocations lost",
}


class FleetSizes(NamedTuple):
    """The number of agents, and the durations of the step `rest`.

    The step pauses for `settle_s`, and then measures for `rest_s`.
    """

    nodes: int
    settle_s: float
    rest_s: float


FULL: Final = FleetSizes(nodes=5000, settle_s=5.0, rest_s=320.0)
"""The sizes of a full run. `rest_s` is long enough for each blocking query to time out once, and
for each TTL to pass at least once."""
QUICK: Final = FleetSizes(nodes=500, settle_s=2.0, rest_s=15.0)


def measure_fleet(report: Report, rounds: Rounds) -> None:
    sizes = QUICK if rounds.is_quick else FULL
    # An agent keeps its connection to a server that has refused a call.
    if allow_open_files() < (needed := 2 * sizes.nodes + SPARE_FILES):
        raise ClusterError(f"the part fleet needs {needed:,} open files (ulimit -n)")
    measure_in_rounds(report, rounds, partial(_play, sizes, rounds.limit_s))


def _play(sizes: FleetSizes, limit_s: float, cluster: BenchCluster) -> Round:
    cluster.open_rpc()
    cluster.use_default_ttls()
    cluster.use_patient_raft()
    cluster.start()
    fleet = Fleet(cluster, sizes, limit_s)
    uvloop.run(fleet.play())
    return fleet.figures


class _OverLimitError(Exception):
    pass


class Fleet:
    """Runs one round of the benchmark on a started cluster, and collects its `figures`."""

    def __init__(
        self, cluster: BenchCluster, sizes: FleetSizes, limit_s: float
    ) -> None:
        self.cluster = cluster
        self.sizes = sizes
        self.limit_s = limit_s
        self.figures: dict[str, Measured] = {}
        self.errors: Counter[str] = Counter()
        addresses = list(cluster.rpc.values())
        self.agents = [
            FleetAgent(n, addresses, self.errors) for n in range(sizes.nodes)
        ]
        self.placed: set[str] = set()
        """The ids of the allocations that were running when the step `rest` began."""
        self._group = asyncio.TaskGroup()
        self._runs: list[asyncio.Task[None]] = []
        self._harm = Harm(0, 0)

    async def play(self) -> None:
        """Run the steps in order, and stop after the first step that exceeds its time limit."""
        async with self._group:
            with suppress(_OverLimitError):
                await self.measure("join", self.join())
                await self.rest()
                await self.count_harm("rest")
                for name, step in (
                    ("failover", self.failover),
                    ("reconnect", partial(self.connect_anew, is_start=False)),
                    ("restart", partial(self.connect_anew, is_start=True)),
                ):
                    await self.measure(name, step())
                    await self.count_harm(name)
            await self.disconnect()

    def add(
        self, step: str, what: str, value: float, unit: str = "", bound: str = ""
    ) -> None:
        title = f"{self.sizes.nodes:,} agents, {STEPS[step]}: {FIGURES[what]}"
        self.figures[f"fleet_{step}_{what}"] = Measured(title, value, unit, bound)

    async def measure(self, name: str, step: Awaitable[None]) -> None:
        """Run a step, and record its duration and the processor time of the surviving servers."""
        # An agent might not call the new leader until its TTL is over, so allow for that time.
        waiting_s = max(one.ttl_s for one in self.agents) if name == "failover" else 0
        began_s, playing = time.monotonic(), asyncio.ensure_future(step)
        before_s = {one.pid: cpu_s_of(one.pid) for one in self.cluster.processes}
        await asyncio.wait([playing], timeout=self.limit_s + waiting_s)
        if bound := "over" if playing.cancel() else "":
            await asyncio.wait([playing])
        else:
            playing.result()
        cpu_s = sum(
            cpu_s_of(one.pid) - before_s[one.pid] for one in self.cluster.processes
        )
        self.add(name, "time", time.monotonic() - began_s, "s", bound)
        self.add(name, "cpu", cpu_s, "s", bound)
        self.add_errors(name)
        if bound:
            await self.count_harm(name)
            raise _OverLimitError

    def add_errors(self, step: str) -> None:
        self.add(step, "errors", self.errors.total())
        for text, count in self.errors.most_common(ERRORS_SHOWN_MAX):
            print(f"    {STEPS[step]}: {count:,} times {text}", flush=True)
        self.errors.clear()

    async def count_harm(self, step: str) -> None:
        """Record how many nodes went down and allocations were lost since the last count."""
        await self.cluster.find_leader()
        # If the limit has cut `join` short, the servers do not know the other nodes.
        joined = [number for number, one in enumerate(self.agents) if one.heard_at_s]
        harm = await self.insist(
            partial(find_harm, self.cluster.address(), joined, self.placed)
        )
        self.add(step, "down", harm.downs - self._harm.downs)
        self.add(step, "lost", harm.lost - self._harm.lost)
        self._harm = harm

    async def join(self) -> None:
        """Register all agents, place all jobs, and only then let the agents ask for work.

        Nomad answers the blocking queries of nodes without work after nearly every plan. If the
        agents asked earlier, this step would take many times as long on Nomad.
        """

        async def register(agent: FleetAgent) -> None:
            agent.may_watch.clear()
            self._runs.append(self._group.create_task(agent.run(is_start=True)))
            await _until(lambda: agent.heard_at_s > 0)

        async def place(first: int) -> None:
            name, size = f"job-{first}", min(PER_JOB, count - first)
            await self.insist(partial(leader.send, job(name, size, Tasks=TASKS)))
            while not await self.insist(partial(has_placed, leader, name, size)):  # noqa: ASYNC110  a blocking query wakes far more often
                await asyncio.sleep(POLL_S)

        async def watch(agent: FleetAgent) -> None:
            agent.may_watch.set()
            await _until(lambda: agent.is_level)

        count = PER_NODE * len(self.agents)
        await in_parallel(map(register, self.agents), JOINING_MAX)
        await self.cluster.find_leader()
        with closing(Connections(self.cluster.address())) as leader:
            await in_parallel(map(place, range(0, count, PER_JOB)), PLACING_MAX)
        await in_parallel(map(watch, self.agents), JOINING_MAX)
        await _until(
            lambda: (
                sum(len(one.running) for one in self.agents if one.is_level) >= count
            )
        )
        self.placed = {id_ for one in self.agents for id_ in one.running}

    async def insist[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Retry a request that fails, as requests do during an election."""
        for _ in range(ATTEMPTS_MAX - 1):
            try:
                return await request()
            except* OSError as failed:
                self.errors[f"{failed.exceptions[0]!r:.100}"] += 1
                await asyncio.sleep(RETRY_S)
        return await request()

    async def rest(self) -> None:
        await asyncio.sleep(self.sizes.settle_s)
        began_s, before_s = time.monotonic(), self.cluster.cpu_s()
        await asyncio.sleep(self.sizes.rest_s)
        share = (self.cluster.cpu_s() - before_s) / (time.monotonic() - began_s)
        self.add("rest", "cpu", 100 * share, "% of a core")
        # Mapped files are left out: Nomad maps its log.
        mibs = [memory_mib(one.pid, "Anonymous") for one in self.cluster.processes]
        self.add("rest", "memory", mean(mibs), "MB")
        self.add_errors("rest")

    async def failover(self) -> None:
        """Kill the leader, and wait until the new leader has had a heartbeat from each node."""
        self.cluster.lose_leader()
        await self.until_heard(time.monotonic())

    async def connect_anew(self, *, is_start: bool) -> None:
        """Close all connections, and let all agents connect at once."""
        await self.disconnect()
        since_s = time.monotonic()
        self._runs = [
            self._group.create_task(one.run(is_start=is_start)) for one in self.agents
        ]
        await self.until_heard(since_s)

    async def until_heard(self, since_s: float) -> None:
        await _until(
            lambda: all(
                one.heard_at_s >= since_s and one.is_level for one in self.agents
            )
        )

    async def disconnect(self) -> None:
        for run in self._runs:
            run.cancel()
        await asyncio.gather(*self._runs, return_exceptions=True)


class Harm(NamedTuple):
    """The damage to a fleet: how often nodes were marked down, and how many allocations it lost."""

    downs: int
    lost: int


class _NodeEvent(msgspec.Struct, rename="pascal"):
    message: str


class _Node(msgspec.Struct, rename="pascal"):
    events: list[_NodeEvent]


async def find_harm(
    address: str, numbers: Iterable[int], placed: Iterable[str]
) -> Harm:
    """Count the missed heartbeats of these nodes, and the `placed` allocations that no longer run.

    Missed heartbeats are read from the node events, so they count even if the node is ready again.
    """
    downs = 0

    async def count(number: int) -> None:
        nonlocal downs
        body = await server.send(Request("GET", node_path(number)))
        events = msgspec.json.decode(body, type=_Node).events
        downs += sum(one.message == HEARTBEAT_MISSED for one in events)

    with closing(Connections(address)) as server:
        await in_parallel(map(count, numbers), CLIENTS)
        body = await server.send(Request("GET", "/v1/allocations?task_states=false"))
    running = {
        one.id
        for one in msgspec.json.decode(body, type=list[Allocation])
        if (one.desired_status, one.client_status) == ("run", "running")
    }
    return Harm(downs, len(set(placed) - running))


async def _until(is_so: Callable[[], bool]) -> None:
    while not is_so():  # noqa: ASYNC110  an event for each agent would cost more
        await asyncio.sleep(POLL_S)
