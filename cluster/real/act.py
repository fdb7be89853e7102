"""A fault under way on real servers: whom it is done to, and what showed its effect.

Each kind is one function, listed by name in the modules `faults_…`. It does the fault,
yields for as long as that lasts, and takes it back: what it says with `see` is the only
thing that counts as an effect.
"""

import asyncio
import random
import subprocess
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final

import aiohttp

from cluster.faults.catalogue import FOLLOWER, LEADER
from cluster.real.site import Member, Site
from cluster.real.watcher import Standing, Watcher
from cluster.scenario import Step
from nodestate.testing.relay import CLIENTS, Link

SERVING_S: Final = 40.0
"""How long servers may take to be whole again before a fault gives up on them."""


class Scene:
    """Everything that a fault can reach."""

    def __init__(
        self, site: Site, watcher: Watcher, session: aiohttp.ClientSession, seed: int
    ) -> None:
        self.site = site
        self.watcher = watcher
        self.session = session
        self.draw = random.Random(f"{seed}/acts")  # noqa: S311  no secrets
        self.act_count = 0

    def find(self, target: str) -> tuple[Member, ...]:
        """Return whom a step means now; whoever led last, where nobody leads."""
        members = self.site.members
        leader = self.watcher.leader() or members[0]
        others = [member for member in members if member is not leader]
        half = (len(members) - 1) // 2
        match target:
            case "" | "all":
                return tuple(members)
            case "minority":
                return (leader, *others[: half - 1]) if half else ()
            case "majority":
                return tuple(others[max(0, half - 1) :])
            case _ if target == LEADER:
                return (leader,)
            case _ if target == FOLLOWER:
                return (self.draw.choice(others or members),)
            case _:
                return (self.site.member(target),)


class Act:
    """One fault that is done once."""

    def __init__(self, scene: Scene, step: Step) -> None:
        scene.act_count += 1
        self.name = f"{step.fault}-{scene.act_count}"
        self.scene = scene
        self.site = scene.site
        self.watcher = scene.watcher
        self.step = step
        self.targets = scene.find(step.target)
        self.leader = scene.watcher.leader()
        """Who led when it began."""
        self.observed: list[str] = []

    @property
    def target(self) -> Member:
        """Return the one that it is done to, the first of several."""
        return self.targets[0]

    @property
    def seconds(self) -> float:
        """Return how long it is to last."""
        return self.step.for_ms / 1000

    def see(self, what: str) -> None:
        """Take note of something that would not be so without the fault."""
        self.observed.append(what)

    def evidence(self) -> str:
        """Return all that was seen, each thing once and how often."""
        counts = Counter(self.observed)
        return "; ".join(
            what if count == 1 else f"{what}, {count} times"
            for what, count in counts.items()
        )

    def standing(self, member: Member) -> Standing:
        """Return what a server said of itself last."""
        return self.watcher.standings[member.name]

    def others(self, member: Member) -> Sequence[Member]:
        """Return the other servers, or the one that the step names."""
        named = self.step.parameters.get("other", "")
        if named:
            return [self.site.member(str(named))]
        return [other for other in self.site.members if other is not member]

    def links_from(self, member: Member) -> Iterator[Link]:
        """Yield the links over which a server sends to the others."""
        for other in self.others(member):
            yield self.site.links.link(member.name, other.name)

    def links_to(self, member: Member) -> Iterator[Link]:
        """Yield the links over which the others send to a server."""
        for other in self.others(member):
            yield self.site.links.link(other.name, member.name)

    def client_links(self, member: Member) -> tuple[Link, Link]:
        """Return the links from clients to a server and back."""
        links = self.site.links
        return links.link(CLIENTS, member.name), links.link(member.name, CLIENTS)

    def excuse(self, member: Member) -> None:
        """Let a server be down, or end by itself, until it is revived."""
        member.excuses.add(self.name)

    def revive(self, member: Member) -> None:
        """Start a server, unless it runs; from now on it has to."""
        if not member.process.is_running:
            member.start()
        member.excuses.discard(self.name)

    async def wait_until_whole(self) -> bool:
        """Return whether all servers run, vote and are level, after waiting for it."""
        return await self.watcher.wait_until(self.watcher.is_whole, within_s=SERVING_S)


Doing = Callable[[Act], AbstractAsyncContextManager[None]]


@asynccontextmanager
async def bad_links(
    act: Act, links: Sequence[Link], make_bad: Callable[[Link], None]
) -> AsyncIterator[None]:
    """Let links be bad for a while, and say how much suffered by it."""
    before = sum(link.affected_count for link in links)
    for link in links:
        make_bad(link)
    try:
        yield
    finally:
        for link in links:
            link.heal()
        count = sum(link.affected_count for link in links) - before
        if count:
            act.see(f"{count} times something on its way was affected")


async def wait_for_end(member: Member, *, within_s: float) -> bool:
    """Return whether a server's process ended in time."""
    try:
        await asyncio.to_thread(member.process.wait, within_s=within_s)
    except subprocess.TimeoutExpired:
        return False
    return True
