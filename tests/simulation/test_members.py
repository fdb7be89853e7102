"""Tests that there is exactly one cluster after each step in a random series of
membership changes.
"""

import asyncio
import random
from functools import partial

import pytest
from msgspec.structs import replace

from cluster.simulation.servers import SimulatedServer
from nodestate.config.settings import ServerEntry
from nodestate.testing.simulated import loop
from tests.simulation.operators import Errand, Operators

pytestmark = pytest.mark.slow

STEPS = 10
STEP_S = 1.5
"""How long an operator waits between two steps."""


class Movers(Operators):
    """They move, empty and replace the servers of one cluster, and stop all at once."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, random.Random(seed).choice([3, 4, 5]))
        self.names = list(self.cluster.configs)
        self.ports = iter(range(4700, 5000))

    async def form(self) -> None:
        """Have some servers form a cluster, and the others join it."""
        configs = self.cluster.configs
        founders = self.names[: self.rng.choice([1, 3])]
        for name in founders:
            servers = configs[name].servers[: len(founders)]
            configs[name] = replace(configs[name], servers=servers)
            await self.cluster.start(name)
        for name in self.names[len(founders) :]:
            configs[name] = replace(configs[name], servers=(), join=True)
            await self.cluster.start(name)
            await self.add(configs[name])
            await self.until(partial(self.is_voter, name))
        for name in self.names:
            configs[name] = replace(configs[name], formation_wait_s=3.0)

    async def step(self) -> None:
        """Do one thing to one server, and wait until all is well again."""
        name = self.rng.choice(self.names)
        action = self.rng.choice(
            [self.restart, self.empty, self.move, self.replace, self.lose_power]
        )
        self.done.append(f"{action.__name__} {name}")
        await asyncio.sleep(STEP_S)
        await action(name)
        await self.write(list(self.cluster.servers.values()))
        await self.until(lambda: all(map(self.is_voter, self.names)))
        ready = [
            s for s in self.cluster.servers.values() if s.replica.is_ready_to_lead()
        ]
        assert len(ready) == 1, self.done

    async def restart(self, name: str) -> None:
        self.cluster.kill(name, has_power_loss=False)
        await self.start_later(name)

    async def empty(self, name: str) -> None:
        self.cluster.kill(name, has_power_loss=False)
        self.cluster.wipe(name)
        await self.start_later(name)

    async def move(self, name: str) -> None:
        """Start it at another address, and write that into everyone's settings."""
        self.cluster.kill(name, has_power_loss=False)
        configs = self.cluster.configs
        configs[name] = replace(configs[name], peer=f"127.0.0.1:{next(self.ports)}")
        servers = tuple(
            ServerEntry(name=one.name, peer=one.peer, http=one.http)
            for one in configs.values()
        )
        for one in self.names:
            configs[one] = replace(configs[one], servers=servers, join=False)
        await self.start_later(name)
        await self.until(lambda: self.is_voter(name))
        # Of itself no leader can say whether the others still reach it where it was.
        await self.ask(self.hand_over_from(name))

    async def replace(self, name: str) -> None:
        """Have another machine take its name."""
        self.cluster.kill(name, has_power_loss=True)
        self.cluster.wipe(name)
        config = self.cluster.configs[name]
        self.cluster.configs[name] = replace(
            config, peer=f"127.0.0.1:{next(self.ports)}", servers=(), join=True
        )
        await self.start_later(name)
        await self.add(self.cluster.configs[name])

    async def lose_power(self, name: str) -> None:
        """Have all stop at once, and one come back without its disk."""
        for one in self.names:
            self.cluster.kill(one, has_power_loss=True)
        self.cluster.wipe(name)
        for one in self.rng.sample(self.names, len(self.names)):
            await self.cluster.start(one)
            await asyncio.sleep(self.rng.random() / 2)

    def hand_over_from(self, name: str) -> Errand:
        async def hand_over(leader: SimulatedServer) -> None:
            if leader.server_id == name:
                await leader.administration.transfer_leadership(None, deadline_s=3)

        return hand_over

    async def start_later(self, name: str) -> None:
        await asyncio.sleep(self.rng.choice([0, 0.5, 5]))
        await self.cluster.start(name)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(12))
def test_exactly_one_cluster_exists_after_each_membership_change(seed):
    async def main():
        operators = Movers(seed)
        try:
            await operators.form()
            for _ in range(STEPS):
                await operators.step()
            assert operators.cluster.errors() == []
        finally:
            await operators.cluster.stop()

    loop.run(main())
