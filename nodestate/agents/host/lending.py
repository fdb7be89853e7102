"""Sends the disks of finished allocations to other nodes, and knows for how long they are needed.

`migration` is the other side: the replacement's agent, which asks for the pages.
"""

import asyncio
import base64
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from nodestate.agents.host.disk_pages import SLICE_BYTES_MAX, DiskReader
from nodestate.agents.host.threads import Threads
from nodestate.clock import Clock
from nodestate.errors import NodestateError
from nodestate.wire.nodes import DiskPage

NEEDED_S_MAX: Final = 3.0
"""How long the old node's agent waits to be told which disks it must keep."""
IDLE_S_MAX: Final = 20.0
"""How long an agent that is told to stop waits for the next request of a disk."""
LAST_PAGE_S: Final = 2.0
"""The time that such an agent allows for the last page to arrive."""

# Not `READERS`: a drain's many copies must not hold up the agent's own work.
_SENDER: Final = Threads("send", 1)


@dataclass
class _Loan:
    """What other nodes have asked of one finished allocation's disk."""

    active_s: float
    """When a page was last asked for; before that, when the allocation was found to have ended."""
    is_asked: bool = False
    is_needed: bool = True
    reader: DiskReader | None = None


class LentDisks:
    """The disks of finished allocations, as far as other nodes may still copy them.

    A disk is needed until the servers say otherwise. This node cannot tell: even after the last
    page, the replacement may fail before its start, and the next one may come an hour later.
    """

    def __init__(
        self,
        root: Path,
        ask_needed: Callable[[], Awaitable[Collection[str]]],
        clock: Clock,
    ) -> None:
        self._root = root
        self._ask_needed = ask_needed
        self._clock = clock
        self._loans: dict[str, _Loan] = {}

    def _loan(self, id_: str) -> _Loan:
        return self._loans.setdefault(id_, _Loan(self._clock.monotonic_s()))

    def is_needed(self, id_: str) -> bool:
        return self._loan(id_).is_needed

    async def review(self, ids: Collection[str]) -> None:
        """Ask the servers which of these finished allocations' disks are still needed."""
        if not any(map(self.is_needed, ids)):
            return
        with suppress(NodestateError, TimeoutError):
            async with asyncio.timeout(NEEDED_S_MAX):
                needed_ids = set(await self._ask_needed())
            for id_ in self._loans.keys() & ids:
                self._loans[id_].is_needed = id_ in needed_ids

    def asked_ids(self) -> set[str]:
        return {id_ for id_, loan in self._loans.items() if loan.is_asked}

    def is_busy(self, id_: str, *, was_moved: bool) -> bool:
        """Say whether a copy of a finished allocation's disk is under way, or about to begin."""
        loan = self._loan(id_)
        idle_s = self._clock.monotonic_s() - loan.active_s
        if loan.reader and loan.reader.has_ended:
            return idle_s < LAST_PAGE_S
        return (loan.is_asked or was_moved) and idle_s < IDLE_S_MAX

    def is_sent(self, id_: str) -> bool:
        """Say whether the slice that was read last ends the disk."""
        reader = self._loan(id_).reader
        return reader is not None and reader.has_ended

    def note_asked(self, ids: Sequence[str]) -> None:
        for loan in map(self._loan, ids):
            loan.is_asked = loan.is_needed = True
            loan.active_s = self._clock.monotonic_s()

    def forget(self, id_: str) -> None:
        self._loans.pop(id_, None)

    async def page(
        self,
        ids: Sequence[str],
        task_names: Sequence[str],
        number: int,
        offset: int,
        limit: int,
    ) -> DiskPage:
        """Return a slice of a page; the whole page if `limit` is 0.

        A call that is cancelled still prepares the page for the next.
        """
        directories = [self._root / one for one in ids]
        reader = self._loan(ids[-1]).reader
        if not (reader and reader.is_for(directories, task_names)):
            reader = DiskReader(directories, task_names)
        for id_ in ids:
            self._loan(id_).reader = reader
        content, size, checksum = await _SENDER.run(
            reader.slice, number, offset, limit or SLICE_BYTES_MAX
        )
        encoded = base64.b64encode(content).decode()
        return DiskPage(page=encoded, size=size, checksum=checksum)
