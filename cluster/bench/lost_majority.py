"""Measures how soon a large fleet is back after two of three servers were frozen.

This step of the benchmark `overload` also counts the living nodes that were wrongly suspected or
marked down.

The servers have their default settings. The fleet is *back* when all nodes are ready and reachable,
nine in ten agents have a blocking query waiting, and a write takes under 2 s. Nomad is not
measured, because the step reads nodestate's gauges. The step needs Linux.
"""

import asyncio
import math
import time
from datetime import UTC, datetime
from typing import Final

import aiohttp
import uvloop

from cluster.bench.cluster import BenchCluster
from cluster.bench.comparisons import NOMAD
from cluster.bench.liveness import LIVING
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from cluster.bench.simulators import Simulators, find_verdicts, within
from nodestate.config.settings import ServerConfig
from nodestate.local.probe import ask_standing, open_session
from nodestate.ports import OUTAGE_S_MIN

NODES: Final = 5000
QUICK_NODES: Final = 36
FROZEN_S: Final = 20.0
WAITING_SHARE_MIN: Final = 0.9
TIMEOUT: Final = aiohttp.ClientTimeout(total=2.0)
POLL_S: Final = 1.0
STEADY_S: Final = 5.0
"""How long the fleet must stay back: a thawed server still counts queries whose agents have left."""
FRESH_PERIOD_S: Final = 25.0
"""How long a new leader waits for a node whose agent answers pings."""
VERDICTS_S: Final = 5.0
"""The time that the leader gets to mark overdue nodes as suspected or down."""
WAITING: Final = "nodestate_api_waiters"
READY: Final = 'nodestate_nodes{status="ready"}'
UNREACHABLE: Final = 'nodestate_nodes_unreachable{status="ready"}'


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
        probe = _FleetProbe(cluster, session, nodes)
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


class _FleetProbe:
    """Polls the servers for the fleet's state, and sends writes to learn when an outage ended."""

    def __init__(
        self, cluster: BenchCluster, session: aiohttp.ClientSession, nodes: int
    ) -> None:
        self._cluster = cluster
        self._session = session
        self._nodes = nodes
        self._written_s = -math.inf
        self._outage_ended_s = -math.inf

    async def term(self) -> int:
        await self._cluster.find_leader()
        asked = (ask_standing(self._session, one.url) for one in self._cluster.servers)
        return max(one.term for one in await asyncio.gather(*asked))

    async def when_back(self, steady_s: float) -> float:
        """Wait until the fleet has been back for `steady_s`, and return when it came back.

        The result is a time of `time.monotonic`.
        """
        since_s = math.inf
        while True:
            is_back = await self._write() and await self._are_agents_connected()
            now_s = time.monotonic()
            since_s = min(since_s, now_s) if is_back else math.inf
            if now_s - since_s >= steady_s:
                return since_s
            await asyncio.sleep(POLL_S)

    async def outlast_leaders_wait(self, limit_s: float) -> None:
        """Wait until the leader has had time to give up on each node that has not returned."""
        wait_s = self._nodes / ServerConfig().heartbeats_per_second_max
        # An election just before the fleet was back gave each node a fresh period.
        fresh_until_s = time.monotonic() - STEADY_S + FRESH_PERIOD_S
        async with within(max(wait_s, FRESH_PERIOD_S) + limit_s, "the leader's wait"):
            while self._written_s < max(self._outage_ended_s + wait_s, fresh_until_s):
                await asyncio.sleep(POLL_S)
                await self._write()
        await asyncio.sleep(VERDICTS_S)

    async def _write(self) -> bool:
        url = f"{self._cluster.leader.files.url}/v1/var/probe"
        body = {"Items": {"at": str(time.monotonic())}}
        try:
            async with self._session.put(url, json=body, timeout=TIMEOUT) as answer:
                answer.raise_for_status()
                await answer.read()
        except (aiohttp.ClientError, TimeoutError):
            return False
        now_s = time.monotonic()
        if now_s - self._written_s >= OUTAGE_S_MIN:
            self._outage_ended_s = now_s
        self._written_s = now_s
        return True

    async def _are_agents_connected(self) -> bool:
        try:
            found = [await self._gauges(one.url) for one in self._cluster.servers]
        except (aiohttp.ClientError, TimeoutError):
            return False
        waiting_count = sum(one[WAITING] for one in found)
        return waiting_count >= WAITING_SHARE_MIN * self._nodes and any(
            one.get(READY) == self._nodes and not one[UNREACHABLE] for one in found
        )

    async def _gauges(self, server_url: str) -> dict[str, float]:
        url = f"{server_url}/v1/metrics?format=prometheus"
        async with self._session.get(url, timeout=TIMEOUT) as answer:
            answer.raise_for_status()
            lines = (await answer.text()).splitlines()
        rows = (x.split() for x in lines if x.startswith((WAITING, READY, UNREACHABLE)))
        return {name: float(value) for name, value in rows}
