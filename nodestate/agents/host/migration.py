"""Copies a disk with `migrate = true` from the node of an allocation's predecessor.

The replacement's agent asks a server for one page after another (`fetch_disk`). The server passes
each request on to the old node's agent (`LentDisks`), so no node connects to another.
"""

import base64
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from nodestate.agents import tasks
from nodestate.agents.host.disk_pages import DiskReader, DiskWriter
from nodestate.agents.host.lifecycle import inputs
from nodestate.agents.host.recorder import RETRY_S, Recorder
from nodestate.agents.host.threads import Threads
from nodestate.clock import Clock
from nodestate.errors import NodestateError, is_temporary, system_reason
from nodestate.wire.nodes import DiskPage

SILENCE_S_MAX: Final = 120.0
"""How long the old node may fail to send the next page, as while it reboots after its drain. Time
without a server does not count: no allocation would start then anyway."""
KEPT_S: Final = 600.0
"""How long the old node keeps a disk after the allocation's end, and after each page."""
IDLE_S_MAX: Final = 20.0
"""How long an agent that is told to stop waits for the next request of a disk."""
LAST_PAGE_S: Final = 2.0
"""The time that such an agent allows for the last page to arrive."""
EVENT: Final = "Disk Migration"

# Neither `READERS` nor `WRITERS`: a drain's many copies must not hold up the agent's own work.
_SENDER: Final = Threads("send", 1)
_RECEIVERS: Final = Threads("receive", 4)


class NotCopiedError(Exception):
    """The disk cannot be had; the text says why."""


def reason_of(error: Exception) -> str:
    return system_reason(error) if isinstance(error, OSError) else str(error)


async def fetch_disk(
    recorder: Recorder,
    directory: Path,
    ask: Callable[[int], Awaitable[DiskPage]],
    clock: Clock,
) -> None:
    """Fill an allocation's empty directory with its predecessor's whole disk, or leave it empty.

    Task events say which of the two has happened. `ask` gets a page by its number from a server.
    """

    def note(text: str) -> None:
        now_ns = clock.now_ns()
        recorder.put(
            inputs.changed(
                recorder.record, lambda x: tasks.noted(x, now_ns, EVENT, text)
            )
        )

    writer = DiskWriter(directory, recorder.record.assignment.task_names)
    note("Copying the data of the previous allocation")
    try:
        is_whole = False
        while not is_whole:
            page = await _next_page(ask, writer.page_count, clock)
            is_whole = await _RECEIVERS.finish(writer.write, page)
    except (NotCopiedError, OSError, ValueError, OverflowError) as error:
        # Before the event: on a full disk, the record needs the room.
        with suppress(OSError):  # the allocation's end tries again
            await _RECEIVERS.finish(writer.discard)
        note(f"Starting with an empty disk: {reason_of(error)}")
        return
    text = f"Copied {writer.byte_count} bytes"
    if count := writer.left_out_count:
        text += (
            f"; left out {count} sockets, pipes, devices, mounts or hard links "
            f"to other places, first {writer.first_left_out}"
        )
    note(text)


async def _next_page(
    ask: Callable[[int], Awaitable[DiskPage]], number: int, clock: Clock
) -> bytes:
    give_up_s = math.inf
    while True:
        try:
            answer = await ask(number)
        except NodestateError as error:
            if not is_temporary(error):
                raise NotCopiedError(str(error)) from None
            give_up_s = math.inf
        else:
            if not answer.fault:
                return base64.b64decode(answer.page)
            give_up_s = min(give_up_s, clock.monotonic_s() + SILENCE_S_MAX)
            if not answer.may_pass or clock.monotonic_s() >= give_up_s:
                raise NotCopiedError(answer.fault)
        await clock.sleep(RETRY_S)


@dataclass
class _Loan:
    """What other nodes have asked of one finished allocation's disk."""

    active_s: float
    """When a page was last asked for; before that, when the allocation was found to have ended."""
    is_asked: bool = False
    reader: DiskReader | None = None


class LentDisks:
    """The disks of finished allocations, as far as other nodes may still copy them."""

    def __init__(self, root: Path, clock: Clock) -> None:
        self._root = root
        self._clock = clock
        self._loans: dict[str, _Loan] = {}

    def _loan(self, id_: str) -> _Loan:
        return self._loans.setdefault(id_, _Loan(self._clock.monotonic_s()))

    def is_kept(self, id_: str, *, was_moved: bool) -> bool:
        """Say whether a finished allocation's disk must stay; its time runs from the first call.

        If the allocation `was_moved`, as by a drain, the disk stays until it is asked for: the
        replacement may have to wait for room.
        """
        loan = self._loan(id_)
        is_recent = self._clock.monotonic_s() < loan.active_s + KEPT_S
        return is_recent or (was_moved and not loan.is_asked)

    def asked_ids(self) -> set[str]:
        return {id_ for id_, loan in self._loans.items() if loan.is_asked}

    def is_busy(self, id_: str, *, was_moved: bool) -> bool:
        """Say whether a copy of a finished allocation's disk is under way, or about to begin."""
        loan = self._loan(id_)
        idle_s = self._clock.monotonic_s() - loan.active_s
        if loan.reader and loan.reader.has_ended:
            return idle_s < LAST_PAGE_S
        return (loan.is_asked or was_moved) and idle_s < IDLE_S_MAX

    def note_asked(self, ids: Sequence[str]) -> None:
        for loan in map(self._loan, ids):
            loan.is_asked = True
            loan.active_s = self._clock.monotonic_s()

    def shorten(self, id_: str) -> None:
        """End the `KEPT_S` of a disk that is not being copied, since a user wants it removed."""
        if not self.is_busy(id_, was_moved=False):
            self._loan(id_).active_s = -math.inf

    def forget(self, id_: str) -> None:
        self._loans.pop(id_, None)

    async def page(
        self, ids: Sequence[str], task_names: Sequence[str], number: int
    ) -> str:
        """Return a page in base64. A call that is cancelled still prepares the page for the next."""
        directories = [self._root / one for one in ids]
        reader = self._loan(ids[-1]).reader
        if not (reader and reader.is_for(directories, task_names)):
            reader = DiskReader(directories, task_names)
        for id_ in ids:
            self._loan(id_).reader = reader
        return base64.b64encode(await _SENDER.run(reader.page, number)).decode()
