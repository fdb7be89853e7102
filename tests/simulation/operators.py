"""Plays the operators of a simulated cluster, who change it and wait until it has recovered."""

import asyncio
import random
from collections.abc import Awaitable, Callable

from cluster.simulation.sender import registration
from cluster.simulation.servers import SimulatedCluster, SimulatedServer
from cluster.simulation.storm import SETTINGS
from nodestate.config.settings import ServerConfig
from nodestate.errors import NodestateError
from nodestate.interfaces import ServerAddress
from nodestate.model.command import RaiseVersion
from nodestate.model.node import NodeKey
from nodestate.model.versions import LATEST_VERSION

Errand = Callable[[SimulatedServer], Awaitable[object]]

PATIENCE_S = 60.0


async def raise_version(leader: SimulatedServer) -> None:
    """Raise the state version, as the leader's services would; they do not run here."""
    if leader.replica.state().version < LATEST_VERSION:
        raising = RaiseVersion(at_ns=leader.clock.now_ns(), version=LATEST_VERSION)
        await leader.proposer.propose(raising, deadline_s=3)


class Operators:
    """A simulated cluster and its operators; `done` lists what they did to it, in order."""

    def __init__(self, seed: int, server_count: int) -> None:
        self.rng = random.Random(seed)
        self.cluster = SimulatedCluster(seed, server_count, SETTINGS)
        self.done: list[str] = []

    async def write(self, servers: list[SimulatedServer]) -> None:
        """Register a node through the leader, and wait until these servers have applied it."""
        key = NodeKey(f"n{len(self.done)}")
        await self.ask(raise_version)
        await self.ask(
            lambda leader: leader.proposer.propose(registration(key), deadline_s=3)
        )
        await self.until(
            lambda: all(one.replica.state().node(key) is not None for one in servers)
        )

    async def add(self, config: ServerConfig) -> None:
        """Ask the leader to add a server to the cluster."""
        server = ServerAddress(config.name, config.peer, config.http)
        await self.ask(
            lambda leader: leader.administration.add_server(server, deadline_s=3)
        )

    def is_voter(self, name: str) -> bool:
        leader = self.cluster.leader()
        members = () if leader is None else leader.administration.membership().members
        return any(one.server_id == name and one.is_voter for one in members)

    async def ask(self, errand: Errand) -> None:
        """Run `errand` on the current leader; retry each second until it succeeds."""
        for _ in range(round(PATIENCE_S)):
            leader = self.cluster.leader()
            if leader is not None:
                try:
                    await errand(leader)
                except NodestateError:
                    pass
                else:
                    return
            await asyncio.sleep(1)
        raise AssertionError(self.done)

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while not condition():  # noqa: ASYNC110  the clock is the simulation's
                await asyncio.sleep(0.05)
