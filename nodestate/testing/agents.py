"""Simulated agents that run in the background of a test."""

import asyncio

from nodestate.agents.fates import Behaviour
from nodestate.agents.fleet import AgentFleet
from nodestate.agents.identities import FleetSpec, identities
from nodestate.client import ONCE, Client, SyncClient
from nodestate.clock import SystemClock, SystemIdSource


class Agents:
    """Simulated agents: their nodes send heartbeats, and run what they are given."""

    def __init__(
        self, client: SyncClient, spec: FleetSpec, behaviour: Behaviour
    ) -> None:
        self.node_ids = tuple(one.node_id for one in identities(spec))
        self._client = client
        self._spec = spec
        self._behaviour = behaviour
        self._told_to_end = asyncio.Event()
        self._work: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Register the nodes, and run their agents in the background."""
        self._client.run(self._begin())

    def stop(self) -> None:
        """Stop the agents, which marks their nodes down; safe to call twice."""
        if self._work is not None:
            self._client.run(self._finish(self._work))
            self._work = None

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
        fleet = AgentFleet(
            [Client(url, retries=ONCE) for url in self._client.asynchronous.addresses],
            self._spec,
            self._behaviour,
            clock=SystemClock(),
            ids=SystemIdSource(),
        )
        async with fleet:
            is_up.set()
            await self._told_to_end.wait()
            await fleet.leave()

    async def _finish(self, work: "asyncio.Task[None]") -> None:
        self._told_to_end.set()
        await work
