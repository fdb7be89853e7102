"""Measures how a large fleet returns over TLS after all servers were killed and started again.

This is a step of the benchmark `overload`. The servers have their default settings, and record the
long iterations of their event loops. From their start until the fleet is back, a client sends a
write about once a second, and gives each 2 s. All else is read once the leader has had time to give
up on the nodes that have not returned.

The simulated agents are easier on the servers than real ones, in two ways. Each simulating process
runs up to 250 agents, and makes only eight handshakes at a time (`paced_agents`). And the agents
answer no pings, so they give no signs of life. With signs of life, each agent has a second
connection and gives a handshake only 2 s. On two cores the simulating processes are then too slow
for their own time limits, and no agent returns, whatever the servers do. The step needs Linux.
"""

import asyncio
import json
import time
from contextlib import closing
from datetime import UTC, datetime
from typing import Final

import uvloop

from cluster.bench import slices
from cluster.bench.cluster import BenchCluster
from cluster.bench.comparisons import NOMAD
from cluster.bench.fleet_probe import POLL_S, STEADY_S, FleetProbe
from cluster.bench.liveness import LIVING
from cluster.bench.load import Connections, Request
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from cluster.bench.simulators import Simulators, find_verdicts, within
from cluster.bench.steps import job
from nodestate.local.probe import open_session

NODES: Final = 5000
QUICK_NODES: Final = 35
NODES_PER_ALLOCATION: Final = 5
DOWN_S: Final = 15.0
WAITING_SHARE_MIN: Final = 0.99
"""The share of agents that must have a blocking query waiting for the fleet to count as back. It is
below 1 because, at any moment, a few agents are between two queries."""

_Figure = tuple[str, float, str]


def measure_tls_return(report: Report, rounds: Rounds) -> None:
    nodes = QUICK_NODES if rounds.is_quick else NODES
    sides = {name: side for name, side in rounds.sides.items() if name != NOMAD}
    measure_in_rounds(
        report,
        rounds._replace(sides=sides),
        lambda cluster: uvloop.run(_play(cluster, nodes, rounds.limit_s)),
    )


async def _play(cluster: BenchCluster, nodes: int, limit_s: float) -> Round:
    cluster.use_default_ttls()
    cluster.use_https()
    cluster.note_turns()
    cluster.start_processes()
    await cluster.find_leader()
    simulators = Simulators(cluster, has_sockets=False, is_paced=True)
    async with open_session() as session, simulators.running():
        living = await simulators.join(nodes, LIVING, limit_s)
        async with within(limit_s, "the start of the fleet"):
            await _run_tasks(cluster, nodes // NODES_PER_ALLOCATION)
            await FleetProbe(cluster, session, nodes).when_back(steady_s=0.0)
        probe = FleetProbe(cluster, session, nodes, WAITING_SHARE_MIN)
        first_term = await probe.term()
        first_starts = await _task_starts(cluster)

        for server in cluster.processes:
            server.kill()
        await asyncio.sleep(DOWN_S)
        started_at = datetime.now(UTC)
        started_s = time.monotonic()
        cluster.start_processes()

        bound = ""
        try:
            async with asyncio.timeout(limit_s + STEADY_S):
                back_s = await probe.when_back(STEADY_S) - started_s
        except TimeoutError:
            back_s = limit_s
            bound = "over"
        figures: dict[str, _Figure] = {
            "back": ("back after the start", back_s, "s"),
            "writes": ("writes sent meanwhile", probe.sent_count, ""),
            "written": ("writes that succeeded", probe.written_count, ""),
        }
        if not bound:
            await probe.outlast_leaders_wait(limit_s)
        # Before the reads below, which are large.
        figures |= _longest_turns(cluster, started_s)
        if bound:
            # The servers are still too busy to answer the reads below.
            return _titled(nodes, figures, bound)
        elections = await probe.term() - first_term
        leaders = await _leader_count(cluster, started_at)
        verdicts = await find_verdicts(
            cluster.address(), living, started_at, cluster.tls
        )
        restarted = first_starts - await _task_starts(cluster)
        figures |= {
            "elections": ("elections", elections, ""),
            "leaders": ("leaders", leaders, ""),
            "living_down": ("living nodes down or disconnected", verdicts.down, ""),
            "restarted": ("tasks stopped or started anew", len(restarted), ""),
        }
    return _titled(nodes, figures, bound)


def _titled(nodes: int, figures: dict[str, _Figure], bound: str) -> Round:
    title = f"{nodes:,} agents over TLS, all servers down for {DOWN_S:g} s"
    return {
        f"tls_return_{name}": Measured(f"{title}: {what}", value, unit, bound)
        for name, (what, value, unit) in figures.items()
    }


async def _send(cluster: BenchCluster, request: Request) -> bytes:
    with closing(Connections(cluster.address(), cluster.tls)) as server:
        return await server.send(request)


async def _run_tasks(cluster: BenchCluster, count: int) -> None:
    """Run a service, with at most one allocation on each node."""
    apart = [{"Operand": "distinct_hosts", "RTarget": "true"}]
    request = job("work", count, Constraints=apart)
    body = json.loads(request.body)
    body["Job"]["Datacenters"] = [LIVING]
    await _send(cluster, Request("PUT", request.path, json.dumps(body)))
    while len(await _task_starts(cluster)) < count:  # noqa: ASYNC110  a blocking query wakes far more often
        await asyncio.sleep(POLL_S)


async def _task_starts(cluster: BenchCluster) -> set[tuple[str, str]]:
    """Return the id and the start time of each allocation that runs, and is wanted."""
    listed = json.loads(await _send(cluster, Request("GET", "/v1/allocations")))
    return {
        (one["ID"], task["StartedAt"])
        for one in listed
        if (one["DesiredStatus"], one["ClientStatus"]) == ("run", "running")
        for task in one["TaskStates"].values()
    }


async def _leader_count(cluster: BenchCluster, since: datetime) -> int:
    path = f"/v1/history?kind=leader&since={since:%Y-%m-%dT%H:%M:%SZ}"
    return len(json.loads(await _send(cluster, Request("GET", path)))["Entries"])


def _longest_turns(cluster: BenchCluster, since_s: float) -> dict[str, _Figure]:
    """Return each server's longest iteration, by the clock and by its own processor time."""
    figures = {}
    for name, path in cluster.turn_paths.items():
        turns = slices.turns(path, since_s)
        lasted_ms = max((one.lasted_ms for one in turns), default=0.0)
        used_ms = max((one.used_ms for one in turns), default=0.0)
        title = f"longest iteration of {name}"
        figures[f"turn_{name}"] = (title, lasted_ms, "ms")
        figures[f"turn_cpu_{name}"] = (f"{title}, in processor time", used_ms, "ms")
    return figures
