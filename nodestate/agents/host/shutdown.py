"""The hold of a shutdown, with or without a drain, which the agent places and releases.

The servers say in each heartbeat's answer whether the hold is there. So the agent keeps no
note that a power cut could lose, and also releases a hold that a restore brings back.
The hold prevents neither a purge nor garbage collection. Agents of 0.3.0 do not release it.
"""

import asyncio
from typing import Final

import structlog

from nodestate.agents.host.facts import HostSpec
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.agents.servers import Servers
from nodestate.clock import Clock
from nodestate.errors import NodestateError

ANSWER_S_MAX: Final = 10.0
"""Longest wait for the servers: enough for an election."""
ASK_EVERY_S: Final = 1.0

log = structlog.get_logger()


class ShutdownHold:
    """The node's own hold; set `is_seen` to have `keep_released` release the hold."""

    def __init__(
        self, servers: Servers[HttpLink], node: Identity, spec: HostSpec, clock: Clock
    ) -> None:
        self.is_seen = asyncio.Event()
        self._servers = servers.apart()
        self._node = node
        self._spec = spec
        self._clock = clock
        self._is_wanted = False

    async def place(self) -> bool:
        """Close the node, unless that is done; say whether waiting would move more work."""
        self._is_wanted = True
        try:
            return await self._ask(is_back=False)
        except (NodestateError, TimeoutError) as error:
            log.warning("shutdown not announced", error=repr(error))
            return False

    async def drain(self) -> None:
        """Return at the deadline, or as soon as waiting would move no more work."""
        log.info("draining the node", deadline_s=self._spec.drain_deadline_s)
        try:
            async with asyncio.timeout(self._spec.drain_deadline_s):
                while await self.place():
                    await self._clock.sleep(ASK_EVERY_S)
        except TimeoutError:
            log.warning("drain not finished", reason="out of time")

    async def keep_released(self) -> None:
        await self.is_seen.wait()
        while not self._is_wanted:
            try:
                await self._ask(is_back=True)
            except (NodestateError, TimeoutError) as error:
                log.warning("hold of the last shutdown stays", error=repr(error))
            self.is_seen.clear()
            await self.is_seen.wait()

    async def _ask(self, *, is_back: bool) -> bool:
        # Servers of 0.4.0 take every call without a deadline for the machine's return.
        spec = self._spec
        async with asyncio.timeout(ANSWER_S_MAX):
            return await self._servers.ask(
                self._node.number,
                lambda link: link.shutdown(
                    self._node,
                    0 if is_back else round(spec.drain_deadline_s * 1e9),
                    start_first=spec.drain_starts_first,
                    wait_ns=None if is_back else round(spec.reboot_wait_s * 1e9),
                ),
            )
