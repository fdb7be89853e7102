"""Watches a fleet of simulated agents return after an outage of the servers.

The fleet is *back* when all nodes are ready and reachable, nearly all agents have a blocking query
waiting, and a write takes under 2 s. The probe reads nodestate's gauges, so Nomad is not measured.
"""

import asyncio
import math
import time
from typing import Final

import aiohttp

from cluster.bench.cluster import BenchCluster
from cluster.bench.simulators import within
from nodestate.config.settings import ServerConfig
from nodestate.interfaces import OUTAGE_S_MIN
from nodestate.local.probe import ask_standing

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


class FleetProbe:
    """Polls the servers for the fleet's state, and sends writes to learn when an outage ended."""

    def __init__(
        self,
        cluster: BenchCluster,
        session: aiohttp.ClientSession,
        nodes: int,
        waiting_share_min: float = WAITING_SHARE_MIN,
    ) -> None:
        self.sent_count = 0
        self.written_count = 0
        self._waiting_count_min = waiting_share_min * nodes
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
        self.sent_count += 1
        try:
            async with self._session.put(url, json=body, timeout=TIMEOUT) as answer:
                answer.raise_for_status()
                await answer.read()
        except aiohttp.ClientError, TimeoutError:
            return False
        now_s = time.monotonic()
        if now_s - self._written_s >= OUTAGE_S_MIN:
            self._outage_ended_s = now_s
        self._written_s = now_s
        self.written_count += 1
        return True

    async def _are_agents_connected(self) -> bool:
        try:
            found = [await self._gauges(one.url) for one in self._cluster.servers]
        except aiohttp.ClientError, TimeoutError:
            return False
        waiting_count = sum(one[WAITING] for one in found)
        return waiting_count >= self._waiting_count_min and any(
            one.get(READY) == self._nodes and not one[UNREACHABLE] for one in found
        )

    async def _gauges(self, server_url: str) -> dict[str, float]:
        url = f"{server_url}/v1/metrics?format=prometheus"
        async with self._session.get(url, timeout=TIMEOUT) as answer:
            answer.raise_for_status()
            lines = (await answer.text()).splitlines()
        rows = (x.split() for x in lines if x.startswith((WAITING, READY, UNREACHABLE)))
        return {name: float(value) for name, value in rows}
