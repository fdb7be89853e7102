"""Copies a disk with `migrate = true` from the node of an allocation's predecessor.

The replacement's agent asks a server for one page after another (`fetch_disk`). The server passes
each request on to the old node's agent (`lending`), so no node connects to another.
"""

import base64
import math
import zlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from nodestate.agents import tasks
from nodestate.agents.host.disk_pages import SLICE_BYTES_MAX, DiskWriter, reason_of
from nodestate.agents.host.handovers import HandedOverError
from nodestate.agents.host.lifecycle import inputs
from nodestate.agents.host.lineage import ANCESTORS_KEPT_MAX
from nodestate.agents.host.recorder import RETRY_S, Recorder
from nodestate.agents.host.threads import Threads
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.agents.servers import Servers
from nodestate.clock import Clock
from nodestate.errors import NodestateError, is_temporary
from nodestate.model.allocation import MAY_LACK_WRITES, STARTS_EMPTY
from nodestate.wire.disk_faults import (
    DELAYS,
    NO_DATA,
    SILENCE_S_MAX,
    DiskFault,
    fault_of,
)
from nodestate.wire.nodes import DiskPage

TRIES_MAX: Final = 3
"""How often a copy begins before its allocation fails."""
TRY_PAUSE_S: Final = 5.0
DELAY_S_MAX: Final = 120.0
"""How long one try waits for the next bytes from a node that is alive. Time without a server does
not count: no allocation would start then anyway."""
SLICE_BYTES_MIN: Final = 4 << 10
QUEUED_S: Final = 0.5
"""How much longer than the fastest answer an answer should take. That is how long a slow link's
queue gets, in which the signs of life of both agents wait too."""
ANSWER_S_MAX: Final = 1.5
"""The most time that an answer should take. Even the fastest may have waited behind other copies."""
EVENT: Final = "Disk Migration"
NOT_COPIED: Final = "The previous allocation's disk was not copied: "

# Not `WRITERS`: a drain's many copies must not hold up the agent's own work.
_RECEIVERS: Final = Threads("receive", 4)


class _NoDataError(Exception):
    """The data cannot come, so the allocation starts with an empty disk; the text says why."""


class _OnThisNodeError(Exception):
    """The disk needs no copy: the allocation `holder_id` has it on this node."""

    def __init__(self, holder_id: str) -> None:
        super().__init__(holder_id)
        self.holder_id = holder_id


class Pages:
    """Gets the pages of the disk that one allocation takes over, in slices that suit the link.

    Whole pages of many copies would fill a slow link for longer than a server waits. So the slices
    begin small, and grow only while the answers come quickly.
    """

    def __init__(
        self,
        servers: Servers[HttpLink],
        node: Identity,
        allocation_id: str,
        clock: Clock,
        copy_here: Callable[[str], str],
    ) -> None:
        self._copy_here = copy_here
        """Returns the allocation on this node, if any, that has the disk which a given one took."""
        self._servers = servers
        self._node = node
        self._allocation_id = allocation_id
        self._clock = clock
        self._limit = SLICE_BYTES_MIN
        self._fastest_s = math.inf
        self.earlier_ids: tuple[str, ...] = ()
        """The allocations that the disk comes from, once its last page is read."""
        self.unheard_id = ""

    async def read(self, number: int) -> bytes:
        """Return an encoded page. `ValueError` and `NodestateError` mean that this try has failed."""
        page = b""
        while True:
            answer = await self._next_slice(number, len(page))
            content = base64.b64decode(answer.page)
            page += content
            if not content or len(page) >= min(answer.size, SLICE_BYTES_MAX):
                break
        if zlib.crc32(page) != answer.checksum:
            raise ValueError("a page has changed during the copy")
        self.earlier_ids = answer.earlier_ids[:ANCESTORS_KEPT_MAX]
        return page

    async def _next_slice(self, number: int, offset: int) -> DiskPage:
        give_up_s = silence_ends_s = math.inf
        while True:
            try:
                answer = await self._servers.ask(
                    self._node.number, lambda link: self._ask(link, number, offset)
                )
            except NodestateError as error:
                if not is_temporary(error):
                    raise
                give_up_s = silence_ends_s = math.inf
                await self._clock.sleep(RETRY_S)
                continue
            fault, now_s = fault_of(answer), self._clock.monotonic_s()
            if fault in NO_DATA and not answer.may_pass:
                raise _NoDataError(answer.fault)
            if fault not in DELAYS:
                break
            give_up_s = min(give_up_s, now_s + DELAY_S_MAX)
            if fault is DiskFault.SILENT:
                silence_ends_s = min(silence_ends_s, now_s + SILENCE_S_MAX)
                if now_s >= silence_ends_s:
                    raise _NoDataError(answer.fault)
            elif now_s >= give_up_s:
                raise ValueError(answer.fault)
            else:
                silence_ends_s = math.inf
            await self._clock.sleep(RETRY_S)
        if fault is DiskFault.HANDED_OVER:
            if holder_id := self._copy_here(answer.taker_id):
                raise _OnThisNodeError(holder_id)
            raise HandedOverError(answer.fault, answer.taker_id)
        self.unheard_id = answer.unheard_id
        if answer.local_alloc_id:
            raise _OnThisNodeError(answer.local_alloc_id)
        if fault:
            raise ValueError(answer.fault)
        return answer

    async def _ask(self, link: HttpLink, number: int, offset: int) -> DiskPage:
        """Ask one server for a slice, and set the size of the next by the time that this took."""
        limit, asked_s = self._limit, self._clock.monotonic_s()
        self._limit = SLICE_BYTES_MIN  # unless the slice arrives
        answer = await link.previous_disk(
            self._node, self._allocation_id, number, offset, limit
        )
        if answer.fault:
            return answer
        took_s = self._clock.monotonic_s() - asked_s
        self._fastest_s = min(self._fastest_s, took_s)
        allowed_s = min(self._fastest_s + QUEUED_S, ANSWER_S_MAX)
        byte_count = len(answer.page) * 3 // 4
        fitting = int(byte_count * allowed_s / max(took_s, allowed_s / 2))
        # The short rest of a page says nothing against the present size, if it came in time.
        limit = fitting if took_s > allowed_s else max(limit, fitting)
        self._limit = min(max(limit, SLICE_BYTES_MIN), SLICE_BYTES_MAX)
        return answer


def note(recorder: Recorder, text: str, *, fails: bool = False) -> None:
    """Add an event about the allocation's disk to each task."""
    now_ns = recorder.now().wall_ns
    recorder.put(
        inputs.changed(
            recorder.record,
            lambda x: tasks.noted(x, now_ns, EVENT, text, fails=fails),
        )
    )


async def fetch_disk(
    recorder: Recorder,
    directory: Path,
    pages: Pages,
    take_over: Callable[[str], Awaitable[None]],
    clock: Clock,
) -> None:
    """Fill an allocation's empty directory with its predecessor's whole disk.

    If the data cannot come, the directory stays empty. If it could but does not, the allocation
    fails before any task has begun. Task events say what has happened. `take_over` moves the disk
    of an allocation on this node into the directory. `HandedOverError` is left to the caller, since
    another try would not help.
    """
    note(recorder, "Copying the data of the previous allocation")
    for count in range(1, TRIES_MAX + 1):
        writer = DiskWriter(directory, recorder.record.assignment.task_names)
        try:
            note(recorder, await _try_once(writer, pages, take_over))
            recorder.put(replace(recorder.record, earlier_ids=pages.earlier_ids))
            if pages.unheard_id:
                lost = (
                    f"allocation {pages.unheard_id[:8]} was lost, and may have started"
                )
                note(recorder, f"{MAY_LACK_WRITES}{lost}")
        except _NoDataError as error:
            note(recorder, f"{STARTS_EMPTY}{error}")
        except (NodestateError, OSError, ValueError, OverflowError) as error:
            # Leave room in the event for the advice.
            reason = reason_of(error)[: tasks.MESSAGE_CHARACTERS_MAX * 3 // 4]
            if count < TRIES_MAX:
                note(recorder, f"Copying again, from the start: {reason}")
                await clock.sleep(TRY_PAUSE_S)
                continue
            note(
                recorder,
                f"{NOT_COPIED}{reason}. Removing "
                "`migrate` from the job starts the work with an empty disk",
                fails=True,
            )
        return


async def _try_once(
    writer: DiskWriter, pages: Pages, take_over: Callable[[str], Awaitable[None]]
) -> str:
    """Get the whole disk, and return the text of the event; or raise, and leave no part of a copy."""
    try:
        is_whole = False
        while not is_whole:
            page = await pages.read(writer.page_count)
            is_whole = await _RECEIVERS.finish(writer.write, page)
    except Exception as error:
        # Before any event: on a full disk, the record needs the room.
        with suppress(OSError):  # the allocation's end tries again
            await _RECEIVERS.finish(writer.discard)
        if not isinstance(error, _OnThisNodeError):
            raise
        await take_over(error.holder_id)
        return f"Took over the data of allocation {error.holder_id[:8]} on this node"
    text = f"Copied {writer.byte_count} bytes"
    if count := writer.left_out_count:
        text += (
            f"; left out {count} sockets, pipes, devices or mounts, "
            f"first {writer.first_left_out}"
        )
    return text
