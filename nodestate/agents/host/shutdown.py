"""The drain before a shutdown: a hold that the node's agent places and releases.

The servers say in each heartbeat's answer whether the hold is there. So the agent keeps no
note that a power cut could lose, and also releases a hold that a restore brings back.
The hold prevents neither a purge nor garbage collection. Agents of 0.3.0 do not release it.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

import structlog

from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.agents.servers import Servers
from nodestate.clock import Clock, IdSource
from nodestate.errors import NodestateError

ANSWER_S_MAX: Final = 10.0
"""Longest wait for the servers: enough for an election."""
ASK_EVERY_S: Final = 1.0

log = structlog.get_logger()


class ShutdownHold:
    """The node's own hold; set `is_seen` to have `keep_released` release the hold."""

    def __init__(
        self, links: Sequence[HttpLink], node: Identity, clock: Clock, ids: IdSource
    ) -> None:
        self.is_seen = asyncio.Event()
        self._servers = Servers(links, clock=clock, ids=ids)
        self._node = node
        self._clock = clock
        self._is_wanted = False

    async def drain(self, deadline_s: float, *, start_first: bool) -> None:
        """Return at the deadline, or as soon as waiting would move no more work."""
        self._is_wanted = True
        log.info("draining the node", deadline_s=deadline_s)
        try:
            async with asyncio.timeout(deadline_s):
                while await self._ask(round(deadline_s * 1e9), start_first=start_first):
                    await self._clock.sleep(ASK_EVERY_S)
        except (NodestateError, TimeoutError) as error:
            log.warning("drain not finished", reason=str(error) or "out of time")

    async def keep_released(self) -> None:
        await self.is_seen.wait()
        while not self._is_wanted:
            try:
                await self._ask(0)
            except (NodestateError, TimeoutError) as error:
                log.warning("hold of the last shutdown stays", error=repr(error))
            self.is_seen.clear()
            await self.is_seen.wait()

    async def _ask(self, deadline_ns: int, *, start_first: bool = False) -> bool:
        async with asyncio.timeout(ANSWER_S_MAX):
            return await self._servers.ask(
                self._node.number,
                lambda link: link.shutdown(
                    self._node, deadline_ns, start_first=start_first
                ),
            )
