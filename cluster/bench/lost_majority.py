"""Measures how soon a large fleet is back after two of three servers were frozen.

This step of the benchmark `overload` also counts the living nodes that were wrongly suspected or
marked down.

The servers have their default settings. The fleet is *back* when all nodes are ready and reachable,
nine in ten agents have a blocking query waiting, and a write takes under 2 s. Nomad is not
measured, because the step reads nodestate's gauges. The step needs Linux.
"""

import asyncio
import time
from datetime import UTC, datetime
from typing import Final

import uvloop

from cluster.bench.cluster import BenchCluster
from cluster.bench.comparisons import NOMAD
from cluster.bench.fleet_probe import STEADY_S, FleetProbe
from cluster.bench.liveness import LIVING
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from cluster.bench.simulators import Simulators, find_verdicts, within
from nodestate.local.probe import open_session

NODES: Final = 5000
QUICK_NODES: Final = 36
FROZEN_S: Final = 20.0


def measure_lost_majority(report: Report, rounds: Rounds) -> None:
    nodes = QUICK_NODES if rounds.is_quick else NODES
    sides = {name: side for name, side in rounds.sides.items() if name != NOMAD}
    measure_in_rounds(
        report,
        rounds._replace(sides=sides),
        lambda cluster: uvloop.run(_play(cluster, nodes, rounds.limit_s)),
    )


async def _play(cluster: BenchCluster, nodes: int, limit_s: float) -> Round:
    cluster.use_default_ttls()
    cluster.start_processes()
    await cluster.find_leader()
    simulators = Simulators(cluster)
    async with open_session() as session, simulators.running():
        living = await simulators.join(nodes, LIVING, limit_s)
        probe = FleetProbe(cluster, session, nodes)
        async with within(limit_s, "the start of the fleet"):
            await probe.when_back(steady_s=0.0)
        first_term = await probe.term()
        frozen_at = datetime.now(UTC)

        for server in cluster.followers:
            server.freeze()
        await asyncio.sleep(FROZEN_S)
        for server in cluster.followers:
            server.thaw()
        thawed_s = time.monotonic()

        try:
            async with asyncio.timeout(limit_s + STEADY_S):
                back_s = await probe.when_back(STEADY_S) - thawed_s
        except TimeoutError:
            back_s, bound = limit_s, "over"
        else:
            bound = ""
            await probe.outlast_leaders_wait(limit_s)
        elections = await probe.term() - first_term
        verdicts = await find_verdicts(cluster.address(), living, frozen_at)

    title = f"{nodes:,} agents, two servers frozen for {FROZEN_S:g} s"
    return {
        f"lost_majority_{name}": Measured(f"{title}: {what}", value, unit, bound)
        for name, what, value, unit in (
            ("back", "back after the thaw", back_s, "s"),
            ("living_down", "living nodes down or disconnected", verdicts.down, ""),
            ("living_suspected", "living nodes suspected", verdicts.suspected, ""),
            ("elections", "elections", elections, ""),
        )
    }
