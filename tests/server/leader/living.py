"""Simulates nodes with each kind of agent, and the servers that report their signs of life."""

import asyncio
import math
from contextlib import asynccontextmanager

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.config.settings import ServerConfig
from nodestate.model.command import RegisterNodes, Registration, SetEligibility
from nodestate.model.node import INELIGIBLE, Node, NodeStatus
from nodestate.model.outcome import SignsOfLife
from nodestate.server.leader.timers import TICK_S
from tests.build import key
from tests.fakes import settle
from tests.server.leader.worlds import (
    SECRET,
    World,
    ask,
    heartbeat_of,
    start_timers,
    started,
)

OWN = {"nomad.version": "1.6.3+nodestate", "nodestate.version": "0.5.0"}
KINDS = {
    "signs": OWN,
    "own": OWN,
    "nomad": {"nomad.revision": "abc"},
    "simulated": {"nodestate.version": "0.5.0", "nomad.advertise.address": "x"},
    "script": None,
}


class Living:
    """Plays nodes and servers for the leader's services, to test how silent nodes are noticed.

    `through` maps each node that gives signs of life to the server that hears them. Only the
    servers in `servers` report to the leader. The nodes in `beating` send heartbeats.
    """

    def __init__(self, world, services):
        self.world = world
        self.services = services
        self.servers = ["a", "b"]
        self.through = {}
        self.beating = set()

    async def join(self, *numbers, kind="signs", is_announced=True):
        node = Node(status=NodeStatus.READY, attributes=KINDS[kind])
        node = replace(node, shows_life=kind == "signs" or UNSET)
        each = (Registration(key(x), replace(node, id=key(x)), SECRET) for x in numbers)
        self.world.replica.apply(
            RegisterNodes(
                at_ns=self.world.clock.now_ns(),
                registrations=tuple(each),
                seed=bytes(16),
            )
        )
        if kind == "signs":
            self.through |= dict.fromkeys(numbers, "a")
        if is_announced:
            await start_timers(self.services, *numbers)

    async def beat(self, number, **fields):
        return await ask(self.services, replace(heartbeat_of(number), **fields))

    async def report(self, server, *numbers):
        return await ask(self.services, SignsOfLife(server, tuple(map(key, numbers))))

    async def run(self, seconds):
        """Let time pass; at each tick, the servers report and the `beating` nodes heartbeat."""
        for _ in range(round(seconds / TICK_S)):
            await self.world.clock.step(TICK_S)
            for server in self.servers:
                heard = (x for x, one in self.through.items() if one == server)
                await self.report(server, *heard)
            for number in self.beating:
                await self.beat(number)
        await settle()

    def freeze(self, *numbers):
        for number in numbers:
            self.through.pop(number, None)
            self.beating.discard(number)

    async def revive(self, *numbers):
        for number in numbers:
            await self.beat(number)
            self.through[number] = "a"

    def close(self, *numbers):
        for number in numbers:
            at_ns = self.world.clock.now_ns()
            self.world.replica.apply(
                SetEligibility(
                    at_ns=at_ns, key=key(number), eligibility=INELIGIBLE, seed=bytes(16)
                )
            )

    async def elect(
        self, *, longest_term_since_outage_s=math.inf, since_outage_s=math.inf
    ):
        self.world.leadership.outage_ago_s = since_outage_s
        self.world.leadership.longest_term_s = longest_term_since_outage_s
        self.world.leadership.lose()
        await settle()
        self.world.leadership.gain()
        await settle()

    def where(self, has):
        nodes = self.world.replica.state().nodes
        return {int(key, 16) for key, node in nodes.items() if has(node)}

    @property
    def suspected(self):
        return self.where(lambda node: node.is_unreachable)

    @property
    def doubted(self):
        return self.where(lambda node: node.doubted_until)

    @property
    def down(self):
        return self.world.down()


@asynccontextmanager
async def living(world=None, **settings):
    world = world or World(config=ServerConfig(**settings))
    services, task = await started(world)
    try:
        yield Living(world, services)
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    assert task.cancelled(), "the services failed"
    assert not any(world.metrics.counters["nodestate_leader_failures_total"].counts)
