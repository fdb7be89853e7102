"""Announces the agent's shutdown to the servers with a hold, and releases the hold on return.

The hold closes the node to new work, and may also drain it. The servers say in each heartbeat's
answer whether the hold is there. So the agent keeps no note that a power cut could lose, and also
releases a hold that a snapshot restore brings back. The hold prevents neither a purge nor garbage
collection.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import structlog

from nodestate.agents.host.facts import HostSpec
from nodestate.agents.host.lifecycle.record import AllocationRecord
from nodestate.agents.host.lifecycle.steps import is_ending
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.agents.servers import Servers
from nodestate.clock import Clock
from nodestate.errors import NodestateError, is_temporary
from nodestate.model.job import JobType
from nodestate.model.start_first import why_stateful
from nodestate.model.text import format_duration
from nodestate.system import systemd

ANSWER_S_MAX: Final = 10.0
"""Longest wait for the servers: enough for an election."""
ASK_EVERY_S: Final = 1.0
AFTER_DRAIN_S: Final = 100.0
HANDOVER_DEADLINE_S: Final = 60.0
"""The deadline of a drain that an agent begins only to hand its disks over."""
LENDING_S_MAX: Final = 600.0
"""How long an ending agent stays for the copies of its disks."""

log = structlog.get_logger()


class ShutdownHold:
    """The hold that closes this node to new work while its agent is shut down.

    Set `is_seen` when the servers report the hold; `keep_released` then releases it.
    """

    def __init__(
        self, servers: Servers[HttpLink], node: Identity, spec: HostSpec, clock: Clock
    ) -> None:
        self.is_seen = asyncio.Event()
        self.hands_over = False
        self._servers = servers.apart()
        self._node = node
        self._spec = spec
        self._clock = clock
        self._is_wanted = False
        self._is_placed = False
        self._deadline_s = spec.drain_deadline_s

    async def place(self) -> bool:
        """Place the hold if it is missing; say whether waiting would move more work away."""
        self._is_wanted = True
        try:
            should_wait = await self._ask(is_back=False)
        except (NodestateError, TimeoutError) as error:
            log.warning("shutdown not announced", error=repr(error))
            # A disk that has begun to leave is worth waiting for the servers' return.
            is_outage = isinstance(error, TimeoutError) or is_temporary(error)
            return self.is_handing_over and is_outage
        self._is_placed = True
        return should_wait

    def plan_handover(
        self, running: Iterable[AllocationRecord], *, is_leaving: bool
    ) -> None:
        """Decide to hand disks over, if the node goes for good and has a `migrate` disk in use."""
        is_for_good = is_leaving or not self._spec.reboot_wait_s
        self.hands_over = is_for_good and any(one.migrates for one in running)

    @property
    def is_handing_over(self) -> bool:
        """Say whether the servers know of the handover, and so say for how long to stay."""
        return self.hands_over and self._is_placed

    async def drain(self) -> None:
        """Drain the node; return at the deadline, or as soon as waiting would move no more work.

        A node that hands disks over waits longer, since their copies may begin only at the deadline.
        """
        wait_s = self._deadline_s = self._deadline_s or HANDOVER_DEADLINE_S
        if self.hands_over:
            wait_s += LENDING_S_MAX
        log.info("draining the node", deadline_s=self._deadline_s)
        systemd.extend_timeout(wait_s + AFTER_DRAIN_S)
        try:
            async with asyncio.timeout(wait_s):
                while await self.place():
                    await self._clock.sleep(ASK_EVERY_S)
        except TimeoutError:
            log.warning("drain not finished", reason="out of time")

    async def log_lost_disks(self, records: Iterable[AllocationRecord]) -> None:
        """Log a warning about the `migrate` disks that no other node has, after a handover."""
        names = {x.assignment.id: x.assignment.name for x in records if x.migrates}
        ids: Iterable[str] = names
        with suppress(NodestateError, TimeoutError):
            async with asyncio.timeout(ANSWER_S_MAX):
                ids = await self._servers.ask(
                    self._node.number, lambda link: link.needed_disks(self._node)
                )
        if lost := sorted({names[id_] for id_ in ids if id_ in names}):
            log.warning(
                "disks not handed over: their only copy is in this node's data directory",
                allocations=", ".join(lost),
            )

    def log_waiting(self, records: Iterable[AllocationRecord]) -> None:
        """Log a warning about any stateful allocations that stay down until the node is back."""
        wait_ns = round(self._spec.reboot_wait_s * 1e9)
        waiting = sorted(filter(None, map(_describe_if_waiting, records)))
        if self._is_placed and wait_ns and waiting and not self.hands_over:
            log.warning(
                "work with state stays down, and waits for this node to return",
                allocations=", ".join(waiting),
                wait=format_duration(wait_ns),
                to_move_without_data=f"nodestate node drain -enable -yes {self._node.node_id}",
            )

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
        spec = self._spec
        wait_ns = 0 if self.hands_over else round(spec.reboot_wait_s * 1e9)
        async with asyncio.timeout(ANSWER_S_MAX):
            return await self._servers.ask(
                self._node.number,
                lambda link: link.shutdown(
                    self._node,
                    0 if is_back else round(self._deadline_s * 1e9),
                    start_first=spec.drain_starts_first,
                    wait_ns=None if is_back else wait_ns,
                ),
            )


def _describe_if_waiting(record: AllocationRecord) -> str:
    """Return an allocation's name and its kind of state, if the state keeps it from moving."""
    job, group = record.assignment.job, record.assignment.group
    if job is None or group is None or record.is_over or is_ending(record):
        return ""
    if job.type in (JobType.SYSTEM, JobType.SYSBATCH):
        return ""  # it would not move anyway
    state = why_stateful(group)
    return f"{record.assignment.name} ({state})" if state else ""
