"""Tests that there is still one cluster when a replaced server returns, whose name
another has taken over.
"""

import asyncio

import pytest
from msgspec.structs import replace

from nodestate.testing.simulated import loop
from tests.simulation.operators import Operators

pytestmark = pytest.mark.slow

STEPS = 8
PAUSES_S = (0, 1, 5)


class Replacers(Operators):
    """They replace servers by new machines, and start the old ones again."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, 3 + STEPS)
        places = list(self.cluster.configs)
        self.places = {name: name for name in places[:3]}
        """Where the member of each name runs now."""
        self.free = places[3:]
        self.replaced: list[str] = []

    async def form(self) -> None:
        """Have three servers form a cluster."""
        for name in self.places:
            config = self.cluster.configs[name]
            self.cluster.configs[name] = replace(config, servers=config.servers[:3])
            await self.cluster.start(name)
        await self.write(list(self.cluster.servers.values()))

    async def step(self) -> None:
        """Do one thing, and wait until the members agree again."""
        name = self.rng.choice(list(self.places))
        action = self.rng.choice(
            [self.replace, self.replace, self.restart, self.restart_all, self.hand_over]
        )
        self.done.append(f"{action.__name__} {name}")
        await action(name)
        await self.write([self.cluster.servers[one] for one in self.places.values()])
        await self.until(lambda: all(map(self.has_vote, self.places)))
        await asyncio.sleep(1.5)

    async def replace(self, name: str) -> None:
        """Have a new machine take a name over, and perhaps start the old one again."""
        old, new = self.places[name], self.free.pop(0)
        self.cluster.kill(old, has_power_loss=False)
        self.cluster.judge.forget(name)
        await self.pause()
        config = replace(self.cluster.configs[new], name=name, servers=(), join=True)
        self.cluster.configs[new] = config
        self.places[name] = new
        await self.cluster.start(new)
        await self.add(config)
        if self.rng.random() < 2 / 3:
            await self.until(lambda: self.has_vote(name))
            await self.pause()
            await self.cluster.start(old)
            self.replaced.append(old)

    async def restart(self, name: str) -> None:
        self.cluster.kill(self.places[name], has_power_loss=False)
        await self.pause()
        await self.cluster.start(self.places[name])

    async def restart_all(self, _: str) -> None:
        """Stop all machines at once, the replaced ones too, and start them in any order."""
        places = [*self.places.values(), *self.replaced]
        for place in places:
            self.cluster.kill(place, has_power_loss=False)
        for place in self.rng.sample(places, len(places)):
            await self.cluster.start(place)
            await asyncio.sleep(self.rng.random() / 2)

    async def hand_over(self, name: str) -> None:
        await self.ask(
            lambda leader: leader.administration.transfer_leadership(name, deadline_s=3)
        )

    def has_vote(self, name: str) -> bool:
        engine = self.cluster.servers[self.places[name]].replica.engine
        return engine is not None and engine.has_vote()

    async def pause(self) -> None:
        await asyncio.sleep(self.rng.choice(PAUSES_S))


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(12))
def test_a_replaced_server_that_returns_does_not_disturb_the_cluster(seed):
    async def main():
        operators = Replacers(seed)
        try:
            await operators.form()
            for _ in range(STEPS):
                await operators.step()
        finally:
            await operators.cluster.stop()

    loop.run(main())
