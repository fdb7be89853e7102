"""Simulated agents that run in the background of a test."""

import asyncio
from collections.abc import Collection, Mapping

from nodestate.agents.fates import Behaviour
from nodestate.agents.fleet import AgentFleet
from nodestate.agents.identities import FleetSpec, identities
from nodestate.client import ONCE, Client, SyncClient
from nodestate.clock import Clock, SystemClock, SystemIdSource


class Agents:
    """A group of simulated agents, which send heartbeats and pretend to run their allocations."""

    def __init__(
        self,
        client: SyncClient,
        spec: FleetSpec,
        behaviour: Behaviour,
        token: str = "",
        clock: Clock | None = None,
    ) -> None:
        self.secrets = {one.node_id: one.secret_id for one in identities(spec)}
        self.node_ids = tuple(self.secrets)
        self._client = client
        addresses = client.asynchronous.addresses
        self._fleet = AgentFleet(
            [Client(url, token=token, retries=ONCE) for url in addresses],
            spec,
            behaviour,
            clock=clock or SystemClock(),
            ids=SystemIdSource(),
        )
        self._told_to_end = asyncio.Event()
        self._work: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Register or adopt the nodes, and run their agents in the background."""
        self._client.run(self._begin())

    def stop(self) -> None:
        """Stop the agents, which marks their nodes down; safe to call twice."""
        work, self._work = self._work, None
        # Closing the client has cancelled the agents with all other tasks of its loop.
        if work is not None and not work.cancelled():
            self._client.run(self._finish(work))
        self.secrets = {}

    def silence(self, node_ids: Collection[str]) -> list[str]:
        """Cut off these nodes' agents, and wait until the nodes are down or disconnected.

        Returns the ids of the nodes that belong to this group and were not silent before.
        """
        return self._client.run(self._fleet.silence(node_ids))

    def revive(self, node_ids: Collection[str]) -> None:
        self._client.run(self._fleet.revive(node_ids))

    def set_device_health(
        self, node_id: str, instance_id: str, *, healthy: bool, description: str = ""
    ) -> None:
        """Have a node report one instance of a device as unhealthy, or as healthy again."""
        self._client.run(
            self._fleet.set_device_health(
                node_id, instance_id, healthy=healthy, description=description
            )
        )

    def restart(self, node_id: str, attributes: Mapping[str, str]) -> None:
        self._client.run(self._fleet.restart(node_id, attributes))

    async def _begin(self) -> None:
        is_up = asyncio.Event()
        # One task must both enter and leave the fleet, which holds a task group.
        self._work = work = asyncio.create_task(self._live(is_up))
        waiting = asyncio.create_task(is_up.wait())
        await asyncio.wait([work, waiting], return_when=asyncio.FIRST_COMPLETED)
        waiting.cancel()
        if work.done():
            self._work = None
            await work

    async def _live(self, is_up: asyncio.Event) -> None:
        async with self._fleet as fleet:
            if fleet.is_adopted:
                await fleet.until_read()
            is_up.set()
            await self._told_to_end.wait()
            if not fleet.is_adopted:
                await fleet.leave()

    async def _finish(self, work: asyncio.Task[None]) -> None:
        self._told_to_end.set()
        await work
