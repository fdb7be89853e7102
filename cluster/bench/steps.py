"""The steps of the benchmark `scheduling`: each gives N nodes work, and waits until it is done.

The default steps use only what nodestate and Nomad have in common. Only the stages `agents` and
`start_first` have agents; elsewhere allocations stay pending, and jobs have no deployments.

Each stage begins on an empty fleet. A node has 16 cores and 64 GB. An allocation of a service asks
for 120 MHz, 128 MB and no ports. Jobs and drains are sent by `CLIENTS` clients.

- `restart` lasts until each of the three servers has all the work of the steps before it.
- A drain lasts until the nodes' work is placed elsewhere. In `paced_drain`, a node counts as
  drained once its tasks have ended, because Nomad may leave such a node draining.
"""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from cluster.bench.agents import TASK, Allocation, connected_agents
from cluster.bench.cluster import BenchCluster, eligibility_writes, node_path, put
from cluster.bench.load import Connections, Request, in_parallel
from nodestate.model.text import NANOSECONDS

CLIENTS: Final = 16
PAUSE_S_MIN: Final = 0.01
PAUSE_SHARE: Final = 0.02
"""The pause between two polls, as a share of the time that the step has taken so far. It bounds
both the error of a figure and the number of polls."""
ATTEMPT_S_MAX: Final = 0.25
HOUR_NS: Final = 3600 * NANOSECONDS
UPDATE_PARALLEL: Final = 200
MIGRATE_PARALLEL: Final = 50
HEALTH: Final = {
    "HealthCheck": "task_states",
    "MinHealthyTime": 0,
    "HealthyDeadline": HOUR_NS,
}


class Run:
    """One execution of a step on a cluster, with the requests and waits that steps share.

    The step's measured time is from `began_s` to `ended_s`.
    """

    def __init__(self, cluster: BenchCluster, nodes: int) -> None:
        self.cluster = cluster
        self.nodes = nodes
        self.leader = Connections(cluster.address())
        self.began_s = self.ended_s = time.monotonic()

    async def get(self, path: str) -> Any:
        return msgspec.json.decode(await self.leader.send(Request("GET", path)))

    async def until(self, is_so: Callable[[], Awaitable[bool]]) -> None:
        """Poll until a condition holds, and set `ended_s` to that moment."""
        while not await is_so():  # a blocking query would wake far more often
            pause_s = PAUSE_SHARE * (time.monotonic() - self.began_s)
            await asyncio.sleep(max(PAUSE_S_MIN, pause_s))
        self.ended_s = time.monotonic()

    async def is_idle(self) -> bool:
        return not await self.get("/v1/evaluations?status=pending&per_page=1")

    async def place(self, jobs: Mapping[str, int], **more: Any) -> None:
        """Register jobs, given as counts by name, and wait until all allocations are placed."""

        async def check(name: str, count: int) -> None:
            # Not part of the step's time, unless something is still missing.
            if not await has_placed(self.leader, name, count):
                await self.until(partial(has_placed, self.leader, name, count))

        writes = (job(name, count, **more) for name, count in jobs.items())
        await in_parallel(map(self.leader.send, writes), CLIENTS)
        await self.until(self.is_idle)
        await in_parallel(map(check, jobs, jobs.values(), strict=True), CLIENTS)

    async def drain(self, deadline_ns: int, **more: object) -> None:
        """Drain every tenth node, and wait until its work is placed elsewhere."""
        paths = [node_path(number) for number in range(0, self.nodes, 10)]
        spec = {"Deadline": deadline_ns, **more}
        writes = (put(f"{path}/drain", DrainSpec=spec) for path in paths)
        await in_parallel(map(self.leader.send, writes), CLIENTS)

        async def is_drained(path: str) -> bool:
            if (await self.get(path))["DrainStrategy"] is None:
                return True
            # Nomad overlooks tasks that end while it batches the next moves, and may
            # leave their node draining until the deadline.
            return deadline_ns > 0 and all(
                one["ClientStatus"] == "complete"
                for one in await self.get(f"{path}/allocations")
            )

        for path in paths:
            await self.until(partial(is_drained, path))
        await self.until(self.is_idle)
        await self.check_stopped(paths[-1])

    async def check_stopped(self, node: str, job_id: str = "") -> None:
        for one in await self.get(f"{node}/allocations"):
            if one["DesiredStatus"] == "run" and job_id in {"", one["JobID"]}:
                raise ValueError(f"{one['Name']} was not stopped")

    async def until_deployed(self, name: str, version: int) -> None:
        async def is_deployed() -> bool:
            found = await self.get(f"/v1/job/{name}/deployment") or {}
            wanted = {"JobVersion": version, "Status": "successful"}
            return wanted.items() <= found.items()

        await self.until(is_deployed)

    @asynccontextmanager
    async def with_agents(self) -> AsyncIterator[None]:
        """Let simulated agents report during the block; the step's time starts at its beginning."""
        index = self.cluster.index("/v1/allocations")
        async with (
            connected_agents(self.cluster.rpc.values(), self.nodes) as agents,
            agents.following(self.cluster.address("follower"), index),
        ):
            self.began_s = time.monotonic()
            yield


async def has_placed(
    server: Connections, name: str, count: int, query: str = ""
) -> bool:
    read = Request("GET", f"/v1/job/{name}/summary{query}")
    (group,) = json.loads(await server.send(read))["Summary"].values()
    return bool(group["Starting"] + group["Running"] >= count)


def job(
    name: str, count: int, *, kind: str = "service", version: int = 0, **more: object
) -> Request:
    """Return the request that registers a job; `more` are further fields of its one task group."""
    task = {
        "Name": TASK,
        "Driver": "exec",
        "Config": {"command": "/bin/sleep", "args": [str(version)]},
        # A node is full with 315 service tasks, and then still has room for the system job.
        "Resources": {"CPU": 120 if kind == "service" else 100, "MemoryMB": 128},
    }
    group: dict[str, object] = {"Name": "app", "Tasks": [task]}
    if kind == "service":
        group |= {"Count": count, "Update": {"MaxParallel": 0}}
    whole = {"ID": name, "Name": name, "Type": kind, "TaskGroups": [group | more]}
    return put("/v1/jobs", Job=whole | {"Datacenters": ["dc1", "dc2", "dc3"]})


async def one_job(run: Run) -> None:
    await run.place({"large": 5 * run.nodes})


async def small_jobs(run: Run) -> None:
    await run.place({f"small-{number}": 4 for number in range(run.nodes // 2)})


async def system_job(run: Run) -> None:
    await run.place({"system": run.nodes}, kind="system")


async def restart(run: Run) -> None:
    """Start the stopped servers, and wait until each has the last job's allocations."""
    run.cluster.start_processes()

    async def is_level(server: Connections) -> bool:
        try:
            return await has_placed(server, "system", run.nodes, "?stale")
        except OSError:
            return False

    for files in run.cluster.servers:
        with closing(Connections(files.http)) as server:
            await run.until(partial(is_level, server))
    await run.cluster.find_leader()
    run.ended_s = time.monotonic()


async def forced_drain(run: Run) -> None:
    await run.drain(-1)


async def stop_job(run: Run) -> None:
    await run.leader.send(Request("DELETE", "/v1/job/large"))
    await run.until(run.is_idle)
    await run.check_stopped(node_path(1), "large")


async def spread_job(run: Run) -> None:
    spread = {"Attribute": "${meta.rack}", "Weight": 100}
    await run.place({"spread": 5 * run.nodes}, Spreads=[spread])


async def failover(run: Run) -> None:
    """Kill the leader, and write through a follower until a write is acknowledged."""

    async def is_written() -> bool:
        try:
            async with asyncio.timeout(ATTEMPT_S_MAX):
                await follower.send(eligibility_writes(0)[0])
        except OSError:
            return False
        return True

    with closing(Connections(run.cluster.address("follower"))) as follower:
        run.cluster.leader.kill()
        await run.until(is_written)


def _rolled(version: int) -> dict[str, Any]:
    update = {"MaxParallel": UPDATE_PARALLEL, "ProgressDeadline": 2 * HOUR_NS}
    return {
        "version": version,
        "Update": HEALTH | update,
        "Migrate": HEALTH | {"MaxParallel": MIGRATE_PARALLEL},
    }


async def deployment(run: Run) -> None:
    await run.place({"rolled": 2 * run.nodes}, **_rolled(0))
    listed = await run.leader.send(Request("GET", "/v1/job/rolled/allocations"))
    async with connected_agents(run.cluster.rpc.values(), run.nodes) as agents:
        await agents.report(msgspec.json.decode(listed, type=list[Allocation]))
    await run.until_deployed("rolled", 0)


async def rolling_update(run: Run) -> None:
    async with run.with_agents():
        await run.leader.send(job("rolled", 2 * run.nodes, **_rolled(1)))
        await run.until_deployed("rolled", 1)


async def paced_drain(run: Run) -> None:
    async with run.with_agents():
        await run.drain(HOUR_NS)


async def start_first_drain(run: Run) -> None:
    async with run.with_agents():
        await run.drain(HOUR_NS, StartFirst=True)


async def million(run: Run) -> None:
    await run.place({f"job-{number}": 1000 for number in range(run.nodes // 5)})


class Step(NamedTuple):
    """One timed step of the benchmark: its title, and the coroutine function that runs it.

    `needs` names the steps that must have run on the same cluster before.
    """

    title: str
    play: Callable[[Run], Awaitable[None]]
    needs: tuple[str, ...] = ()


PLACED: Final = ("one_job", "small_jobs", "system_job")
STAGES: Final[dict[str, dict[str, Step]]] = {
    "placing": {
        "one_job": Step("one job of 5 N", one_job),
        "small_jobs": Step("N/2 jobs of 4", small_jobs, PLACED[:1]),
        "system_job": Step("a system job", system_job, PLACED[:2]),
        "restart": Step("restart of all three servers", restart, PLACED),
        "forced_drain": Step("forced drain of N/10 nodes", forced_drain, PLACED),
        "stop_job": Step("stopping the job of 5 N", stop_job, PLACED[:1]),
    },
    "spread": {
        "spread_job": Step("one job of 5 N with a spread", spread_job),
    },
    "agents": {
        "deployment": Step("first deployment of a job of 2 N", deployment),
        "rolling_update": Step("its rolling update", rolling_update, ("deployment",)),
        "paced_drain": Step("paced drain of N/10 nodes", paced_drain, ("deployment",)),
        "failover": Step("failover, until a write is acknowledged", failover),
    },
    "start_first": {
        "start_first_drain": Step(
            "start-first drain of N/10 nodes", start_first_drain, ("deployment",)
        ),
    },
    "million": {
        "million": Step("N/5 jobs of 1,000", million),
    },
}
"""The steps, grouped into stages. Each stage runs on a new cluster."""
STEPS: Final = {name: step for one in STAGES.values() for name, step in one.items()}
