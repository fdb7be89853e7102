"""Whoever keeps an eye on the servers: who leads, how far each is, and who is gone."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import aiohttp
import msgspec

from cluster.checkers.growth import memory_mib
from cluster.history import ServerState
from cluster.real.site import Member, Site

LOOK_S: Final = 0.2
ASK_S: Final = 1.0
DOWN: Final = "down"
LEADER: Final = "leader"
LAG_MAX: Final = 50
"""How many entries a server may be behind and still be called level."""


class Standing(msgspec.Struct, frozen=True, kw_only=True):
    """What a server said of itself last."""

    role: str = DOWN
    term: int = 0
    commit_index: int = 0
    applied_index: int = 0
    first_index: int = 0
    last_index: int = 0
    snapshot_index: int = 0
    members: str = ""
    digest_index: int = 0
    digest: str = ""


class Watcher:
    """Asks every server over and over, past all relays, and writes down what they say."""

    def __init__(
        self, site: Site, *, note: Callable[[ServerState], None], now: Callable[[], int]
    ) -> None:
        self._site = site
        self._note = note
        self._now = now
        self.standings = {member.name: Standing() for member in site.members}
        self._looked = asyncio.Condition()

    async def run(self, session: aiohttp.ClientSession) -> None:
        """Ask until cancelled."""
        while True:
            async with asyncio.TaskGroup() as group:
                for member in self._site.members:
                    group.create_task(self._look(session, member))
                group.create_task(asyncio.sleep(LOOK_S))
            async with self._looked:
                self._looked.notify_all()

    async def wait_until(
        self, condition: Callable[[], bool], *, within_s: float
    ) -> bool:
        """Return whether the condition, on what servers say, became true in time."""
        try:
            async with asyncio.timeout(within_s), self._looked:
                await self._looked.wait_for(condition)
        except TimeoutError:
            return condition()
        return True

    def leader(self) -> Member | None:
        """Return who leads, by the latest term."""
        leading = [
            (standing.term, name)
            for name, standing in self.standings.items()
            if standing.role == LEADER
        ]
        return self._site.member(max(leading)[1]) if leading else None

    def commit_index(self) -> int:
        """Return the highest index that any server knows to be committed."""
        return max(standing.commit_index for standing in self.standings.values())

    def is_whole(self) -> bool:
        """Say whether every server runs, votes, and is all but level with the leader."""
        leader = self.leader()
        if leader is None:
            return False
        floor = self.commit_index() - LAG_MAX
        voters = self.standings[leader.name].members.count("Suffrage:Voter")
        return voters == len(self.standings) and all(
            standing.role != DOWN and standing.applied_index >= floor
            for standing in self.standings.values()
        )

    async def _look(self, session: aiohttp.ClientSession, member: Member) -> None:
        standing = await ask_standing(session, member.url)
        self.standings[member.name] = standing
        memory = 0.0
        if standing.role != DOWN:
            # It may have ended just now.
            with suppress(OSError, StopIteration):
                memory = memory_mib(member.process.pid)
        self._note(
            ServerState(
                server=member.name,
                at_ns=self._now(),
                role=standing.role,
                term=standing.term,
                commit_index=standing.commit_index,
                applied_index=standing.applied_index,
                digest_index=standing.digest_index,
                digest=standing.digest,
                memory_mib=round(memory, 1),
                life=member.life,
            )
        )


async def ask_standing(session: aiohttp.ClientSession, url: str) -> Standing:
    """Ask a server how it stands; one that does not answer is down."""
    timeout = aiohttp.ClientTimeout(total=ASK_S)
    try:
        async with session.get(f"{url}/v1/agent/self", timeout=timeout) as answer:
            if answer.status != 200:
                return Standing()
            raft: dict[str, Any] = (await answer.json())["stats"]["raft"]
    except (aiohttp.ClientError, TimeoutError, KeyError, ValueError):
        return Standing()
    return Standing(
        role=raft["state"].lower(),
        term=int(raft["term"]),
        commit_index=int(raft["commit_index"]),
        applied_index=int(raft["applied_index"]),
        first_index=int(raft.get("first_log_index", 0)),
        last_index=int(raft["last_log_index"]),
        snapshot_index=int(raft["last_snapshot_index"]),
        members=raft.get("latest_configuration", ""),
        digest_index=int(raft.get("digest_index", 0)),
        digest=raft.get("digest", ""),
    )
