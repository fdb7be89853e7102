"""The benchmarks `queue`, `children` and `metrics`, which dispatch many jobs that end at once.

In `queue` the jobs wait for room on the nodes. In the other two there is room for all, and the
benchmark measures what the jobs leave behind: memory, and series in `/v1/metrics`.

`queue` first dispatches and plans all jobs, while no task ends. Its rate is measured from the
agents' first report until all child jobs are dead, or until the time limit. A short queue is run
and garbage-collected before the long queue.

`children` forces a garbage collection after each wave of jobs. It measures the idle leader's memory
before any job, after the warm-up and at the end. `metrics` collects no garbage, and reports the
median time to read `/v1/metrics`.
"""

import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from functools import partial
from itertools import repeat, takewhile
from statistics import median
from typing import Any, Final, NamedTuple

import msgspec
import uvloop

from cluster.bench.agents import TASK, Agents, Allocation, connected_agents
from cluster.bench.cluster import BenchCluster, cpu_s_of, put
from cluster.bench.load import Request, in_parallel
from cluster.bench.nomad import NomadCluster
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds, ratio
from cluster.bench.scheduling import memory_at_rest_mib
from cluster.bench.steps import CLIENTS, Run
from cluster.checkers.growth import memory_mib


class Sizes(NamedTuple):
    """The numbers of jobs that the benchmarks dispatch.

    `wave` is how many jobs the benchmarks `children` and `metrics` dispatch at a time.
    """

    short_queue: int
    long_queue: int
    wave: int
    warm_up: int
    collected: int
    dead: int


FULL: Final = Sizes(
    2_000, 20_000, wave=250, warm_up=7500, collected=20_000, dead=10_000
)
QUICK: Final = Sizes(200, 2_000, wave=250, warm_up=250, collected=2_000, dead=1_000)
QUEUE_NODES: Final = 10
PLACES_PER_NODE: Final = 10
TASK_MEMORY_MB: Final = 6000
"""The memory of each task, chosen so that `PLACES_PER_NODE` tasks fit on a node of
`workload.fleet`."""
PARENT: Final = "queue"
DISPATCH: Final = put(f"/v1/job/{PARENT}/dispatch", JobID=PARENT)
METRICS_READS: Final = 9
METRICS_FORMATS: Final = {"prometheus": "?format=prometheus", "json": ""}


def measure_queue(report: Report, rounds: Rounds) -> None:
    sizes = QUICK if rounds.is_quick else FULL
    measure_in_rounds(report, rounds, partial(_play_queues, sizes, rounds.limit_s))


def measure_children(report: Report, rounds: Rounds) -> None:
    sizes = QUICK if rounds.is_quick else FULL
    measure_in_rounds(report, rounds, partial(_play_children, sizes, rounds.limit_s))


def measure_metrics(report: Report, rounds: Rounds) -> None:
    sizes = QUICK if rounds.is_quick else FULL
    measure_in_rounds(report, rounds, partial(_play_metrics, sizes, rounds.limit_s))


class _Dispatcher(Run):
    """Dispatches a parameterized job, and waits for its child jobs.

    Each step ends after `limit_s` at the latest.
    """

    def __init__(self, cluster: BenchCluster, nodes: int, limit_s: float) -> None:
        super().__init__(cluster, nodes)
        self._limit_s = limit_s
        self.dispatched_count = 0

    def begin_step(self) -> None:
        self.began_s = time.monotonic()

    def is_in_time(self) -> bool:
        return time.monotonic() - self.began_s < self._limit_s

    async def until_or_limit(self, is_so: Callable[[], Awaitable[bool]]) -> bool:
        """Wait for a condition, and return whether it held before the step's time limit."""
        has_come = False

        async def is_over() -> bool:
            nonlocal has_come
            has_come = await is_so()
            return has_come or not self.is_in_time()

        await self.until(is_over)
        return has_come

    async def dispatch(self, count: int) -> bool:
        """Dispatch `count` jobs; return whether all were dispatched and planned in time."""
        wanted_count = self.dispatched_count + count

        async def send(request: Request) -> None:
            await self.leader.send(request)
            self.dispatched_count += 1

        in_time = takewhile(lambda _: self.is_in_time(), repeat(DISPATCH, count))
        await in_parallel(map(send, in_time), CLIENTS)
        is_idle = await self.until_or_limit(self.is_idle)
        return is_idle and self.dispatched_count == wanted_count

    async def children(self, status: str) -> int:
        """Return how many child jobs have a status; garbage-collected ones count as dead."""
        return int((await self.get(f"/v1/job/{PARENT}/summary"))["Children"][status])

    async def are_all_dead(self) -> bool:
        return await self.children("Dead") == self.dispatched_count

    async def pending_allocations(self) -> list[Allocation]:
        path = "/v1/allocations?filter=ClientStatus+==+pending"
        listed = await self.leader.send(Request("GET", path))
        return msgspec.json.decode(listed, type=list[Allocation])

    async def collect(self) -> bool:
        """Force garbage collections until no record of a child job is left.

        Returns whether that happened within the time limit.
        """

        async def is_collected() -> bool:
            await self.leader.send(put("/v1/system/gc"))
            return not (
                (await self.get("/v1/jobs?per_page=2"))[1:]
                or await self.get("/v1/allocations?per_page=1")
                or await self.get("/v1/evaluations?per_page=1")
            )

        return await self.until_or_limit(is_collected)


@asynccontextmanager
async def _dispatching(
    cluster: BenchCluster, nodes: int, limit_s: float
) -> AsyncIterator[tuple[_Dispatcher, Agents]]:
    run = _Dispatcher(cluster, nodes, limit_s)
    with closing(run.leader):
        addresses = cluster.rpc.values()
        async with connected_agents(addresses, nodes, do_tasks_end=True) as agents:
            yield run, agents


def _prepare(cluster: BenchCluster, nodes: int) -> None:
    task = {
        "Name": TASK,
        "Driver": "exec",
        "Config": {"command": "/bin/true"},
        "Resources": {"CPU": 100, "MemoryMB": TASK_MEMORY_MB},
    }
    job: dict[str, Any] = {
        "ID": PARENT,
        "Name": PARENT,
        "Type": "batch",
        "Datacenters": ["dc1", "dc2", "dc3"],
        "ParameterizedJob": {"Payload": "optional"},
        "TaskGroups": [{"Name": "app", "Count": 1, "Tasks": [task]}],
    }
    cluster.open_rpc()
    cluster.start()
    cluster.register(range(nodes))
    cluster.send(put("/v1/jobs", Job=job))


# The part `queue`


def _play_queues(sizes: Sizes, limit_s: float, cluster: BenchCluster) -> Round:
    _prepare(cluster, QUEUE_NODES)
    found: dict[str, Measured] = {}

    async def play() -> None:
        async with _dispatching(cluster, QUEUE_NODES, limit_s) as (run, agents):
            for length in sizes.short_queue, sizes.long_queue:
                figures = await _play_queue(run, agents, length)
                for name, (what, value, unit, bound) in figures.items():
                    title = f"a queue of {length:,}: {what}"
                    found[f"queue_{length}_{name}"] = Measured(
                        title, value, unit, bound
                    )
                run.begin_step()
                if figures["seconds"].bound or not await run.collect():
                    return

    uvloop.run(play())
    short, long = sizes.short_queue, sizes.long_queue
    for name, what in ("cpu", "placing and ending"), ("dispatch_cpu", "dispatching"):
        title = f"processor time for {what} a job: growth from {short:,} to {long:,}"
        costs = [found.get(f"queue_{length}_{name}") for length in (long, short)]
        if costs[0] and costs[1] and (growth := ratio(title, costs[0], costs[1])):
            found[f"queue_{name}_growth"] = growth
    return found


async def _play_queue(run: _Dispatcher, agents: Agents, length: int) -> Round:
    """Fill the queue while no task ends, and then let each task end as soon as it is placed.

    If the time limit cuts the filling short, the jobs dispatched so far are still run and measured.
    """
    cluster, earlier_count = run.cluster, run.dispatched_count
    before_s = cluster.cpu_s()
    run.begin_step()
    is_full = await run.dispatch(length)
    count, places = run.dispatched_count - earlier_count, QUEUE_NODES * PLACES_PER_NODE
    found = {
        "dispatched": Measured("jobs dispatched", count, ""),
        "dispatch_rate": Measured(
            "dispatching", count / (run.ended_s - run.began_s), "/s"
        ),
        "dispatch_cpu": _cpu_each("dispatching", cluster.cpu_s() - before_s, count),
    }
    index = cluster.index("/v1/allocations")
    placed = await run.pending_allocations()
    if is_full and len(placed) != min(places, length):
        raise ValueError(f"{len(placed)} jobs were placed on {places} places")
    async with agents.following(cluster.address("follower"), index):
        before_s = cluster.cpu_s()
        run.begin_step()
        await agents.report(placed)
        is_whole = await run.until_or_limit(run.are_all_dead)
        seconds, cpu_s = run.ended_s - run.began_s, cluster.cpu_s() - before_s
        count = await run.children("Dead") - earlier_count
    if is_whole and agents.reported_count != run.dispatched_count:
        raise ValueError(
            f"{run.dispatched_count} jobs ran {agents.reported_count} times"
        )
    return found | {
        "seconds": Measured("first to last", seconds, "s", "" if is_whole else "over"),
        "rate": Measured("jobs, until the last or the limit", count / seconds, "/s"),
        "cpu": _cpu_each("placing and ending", cpu_s, count),
    }


def _cpu_each(what: str, cpu_s: float, count: int) -> Measured:
    title = f"processor time of all servers for {what} a job"
    return Measured(title, cpu_s * 1e3 / max(1, count), "ms", "" if count else "over")


# The parts `children` and `metrics`


def _play_children(sizes: Sizes, limit_s: float, cluster: BenchCluster) -> Round:
    nodes = -(-sizes.wave // PLACES_PER_NODE)
    _prepare(cluster, nodes)

    def leader_mib() -> float:
        memory_at_rest_mib(cluster)
        return memory_mib(cluster.leader.pid, "Anonymous")

    async def play() -> Round:
        async with _dispatching(cluster, nodes, limit_s) as (run, agents):
            waves = partial(_run_in_waves, run, agents, sizes.wave)
            empty_mib = leader_mib()
            if not await waves(sizes.warm_up, is_collected=True):
                return _over("warm_up", sizes.warm_up, limit_s)
            before_mib = leader_mib()
            if not await waves(sizes.collected, is_collected=True):
                return _over("collected", sizes.collected, limit_s)
            return _memory_figures(sizes, empty_mib, before_mib, leader_mib())

    return uvloop.run(play())


def _play_metrics(sizes: Sizes, limit_s: float, cluster: BenchCluster) -> Round:
    if isinstance(cluster, NomadCluster):
        return {}  # Nomad counts on a timer, so a read shows little of the cost
    nodes = -(-sizes.wave // PLACES_PER_NODE)
    _prepare(cluster, nodes)

    async def play() -> bool:
        async with _dispatching(cluster, nodes, limit_s) as (run, agents):
            return await _run_in_waves(
                run, agents, sizes.wave, sizes.dead, is_collected=False
            )

    if not uvloop.run(play()):
        return _over("dead", sizes.dead, limit_s)
    memory_at_rest_mib(cluster)
    return _metrics_figures(cluster, sizes.dead)


async def _run_in_waves(
    run: _Dispatcher, agents: Agents, wave: int, count: int, *, is_collected: bool
) -> bool:
    """Run `count` child jobs, `wave` at a time; return whether they ended within the time limit.

    Each allocation is read over HTTP before it ends.
    """

    async def end_placed() -> bool:
        # Called repeatedly: after plan conflicts, a job may be placed only once others end.
        placed = await run.pending_allocations()
        reads = (Request("GET", f"/v1/allocation/{one.id}") for one in placed)
        await in_parallel(map(run.leader.send, reads), CLIENTS)
        await agents.report(placed)
        return await run.are_all_dead()

    run.begin_step()
    for first in range(0, count, wave):
        if not await run.dispatch(min(wave, count - first)):
            return False
        if not await run.until_or_limit(end_placed):
            return False
        if is_collected and not await run.collect():
            return False
    return True


def _over(name: str, count: int, limit_s: float) -> dict[str, Measured]:
    title = f"running {count:,} children"
    return {f"children_{name}": Measured(title, limit_s, "s", "over")}


def _memory_figures(
    sizes: Sizes, empty_mib: float, before_mib: float, after_mib: float
) -> dict[str, Measured]:
    before = f"after {sizes.warm_up:,} collected dispatches"
    after = f"after {sizes.collected:,} more"
    return {
        f"children_memory_{name}": Measured(f"the leader's memory {when}", value, unit)
        for name, when, value, unit in (
            ("empty", "before any dispatch", empty_mib, "MB"),
            ("before", before, before_mib, "MB"),
            ("after", after, after_mib, "MB"),
            ("growth", f"{after}: growth", after_mib / before_mib, "x"),
        )
    }


def _metrics_figures(cluster: BenchCluster, dead_count: int) -> dict[str, Measured]:
    if len(json.loads(cluster.get("/v1/jobs"))) != dead_count + 1:
        raise ValueError("not every dead child is there")
    found: dict[str, Measured] = {}
    for name, query in METRICS_FORMATS.items():
        took_s, body, before_s = [], b"", cpu_s_of(cluster.leader.pid)
        for _ in range(METRICS_READS):
            began_s = time.monotonic()
            body = cluster.get(f"/v1/metrics{query}")
            took_s.append(time.monotonic() - began_s)
        cpu_s = (cpu_s_of(cluster.leader.pid) - before_s) / METRICS_READS
        # Only the leader has these series: after an election, this would time a follower.
        if body.count(f"{PARENT}/dispatch-".encode()) < dead_count:
            raise ValueError(f"/v1/metrics ({name}) lacks dead children")
        title = f"/v1/metrics ({name}) with {dead_count:,} dead children"
        found |= {
            f"metrics_{name}": Measured(title, median(took_s) * 1e3, "ms"),
            f"metrics_{name}_cpu": Measured(
                f"{title}: processor time", cpu_s * 1e3, "ms"
            ),
            f"metrics_{name}_size": Measured(f"{title}: size", len(body) / 1e6, "MB"),
        }
    return found
