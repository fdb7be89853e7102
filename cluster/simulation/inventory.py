"""Simulated tools that share one inventory of external nodes, through the servers' real routes."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from itertools import count
from random import Random
from typing import Any, Final

import msgspec

from cluster.checkers.inventory import APPLIED, Tag
from cluster.scenario import Scenario
from cluster.simulation.agent_http import HttpPorts
from cluster.simulation.sender import DATACENTER
from cluster.simulation.servers import SimulatedServer
from cluster.simulation.stage import SimulatedStage
from nodestate.client.messages import Request
from nodestate.errors import NoLeaderError, OutcomeUnknownError

NAMES: Final = ("switch1", "switch2", "switch3", "n1")
"""The names of the external nodes. They are few, so that the tools' requests conflict. An ordinary
node is also called `n1`."""
PAUSE_S_MAX: Final = 0.6
ROOM: Final = {
    "Cpu": {"CpuShares": 10**5},
    "Memory": {"MemoryMB": 10**5},
    "Disk": {"DiskMB": 10**6},
}
WEIGHTS: Final = {"register": 8, "tag": 8, "probe": 4, "drain": 1, "purge": 1}
WAITS_MAX: Final = 3
"""How often one request may wait for a leader: to catch up, to query the leader, and to write."""


class InventoryTools:
    """The inventory tools of one run.

    Each tool registers external nodes, sends their heartbeats, and drains and purges them. It also
    tags nodes: it sets a metadata key that is named after the tool.
    """

    def __init__(self, stage: SimulatedStage, scenario: Scenario) -> None:
        self.acknowledged: list[Tag] = []
        self._stage = stage
        self._ports = HttpPorts(stage.cluster)
        self._rng = Random(f"{scenario.seed}/inventory")  # noqa: S311  it has to be repeatable
        self.names = [
            f"tool{one}" for one in range(scenario.environment.inventory_tools)
        ]
        self._numbers = count()

    @contextmanager
    def working(self) -> Iterator[None]:
        tasks = [self._stage.begin(self._work(tool)) for tool in self.names]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()

    async def _work(self, tool: str) -> None:
        rng = self._rng
        while True:
            await asyncio.sleep(rng.uniform(0, PAUSE_S_MAX))
            server = self._stage.cluster.running(rng.choice(self._stage.names))
            (verb,) = rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
            if server is not None and await self._act(server, tool, verb):
                self._stage.cluster.judge.count(f"inventory {verb}")

    async def _act(self, server: SimulatedServer, tool: str, verb: str) -> bool:
        """Send one request; say whether it succeeded."""
        rng = self._rng
        if verb == "register":
            return await self._put(server, "/v1/nodes", {"Node": self._draw_node()})
        if verb == "probe":
            down, *ready = rng.sample(NAMES, 3)
            return await self._put(
                server, "/v1/nodes/heartbeat", {"Ready": ready, "Down": [down]}
            )
        ids = sorted(
            one.id
            for one in server.replica.state().nodes.values()
            if one.external or (verb == "tag" and not one.has_real_agent)
        )
        if not ids:
            return False
        node_id = rng.choice(ids)
        if verb != "tag":
            body: Any = {"DrainSpec": {}} if verb == "drain" else {}
            return await self._put(server, f"/v1/node/{node_id}/{verb}", body)
        tag = Tag(node_id, tool, f"{APPLIED}{next(self._numbers)}")
        sent = {"NodeID": node_id, "Meta": {tag.key: tag.value}}
        is_done = await self._put(server, "/v1/client/metadata", sent)
        if is_done:
            self.acknowledged.append(tag)
        return is_done

    def _draw_node(self) -> dict[str, Any]:
        """Return an external node that every job would fit on, with one tool's metadata key set."""
        rng = self._rng
        return {
            "External": True,
            "Name": rng.choice(NAMES),
            "Datacenter": DATACENTER,
            "TTL": rng.choice((0, "1s", "3s")),
            "Meta": {rng.choice(self.names): "registered"},
            "Attributes": {"driver.raw_exec": "1", "driver.exec": "1"},
            "NodeResources": ROOM,
        }

    async def _put(self, server: SimulatedServer, path: str, body: object) -> bool:
        request = Request(method="PUT", path=path, body=msgspec.json.encode(body))
        asking = self._ports.answer(server, request, is_gone=lambda: False)
        limit_s = WAITS_MAX * server.config.propose_timeout_s
        try:
            reply = await self._stage.sender.ask_once(path, server, asking, limit_s)
        except NoLeaderError, OutcomeUnknownError:
            return False
        return reply.status == HTTPStatus.OK
