"""Copies a disk with `migrate = true` from the node of an allocation's predecessor.

The replacement's agent asks a server for one page after another (`fetch_disk`). The server passes
each request on to the old node's agent (`LentDisks`), so no node connects to another.
"""

import asyncio
import base64
import math
import zlib
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from nodestate.agents import tasks
from nodestate.agents.host.disk_pages import DiskReader, DiskWriter
from nodestate.agents.host.lifecycle import inputs
from nodestate.agents.host.recorder import RETRY_S, Recorder
from nodestate.agents.host.threads import Threads
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.agents.servers import Servers
from nodestate.clock import Clock
from nodestate.errors import NodestateError, is_temporary, system_reason
from nodestate.model.allocation import STARTS_EMPTY
from nodestate.wire import disk_faults
from nodestate.wire.disk_faults import SILENCE_S_MAX, is_among
from nodestate.wire.nodes import DiskPage

TRIES_MAX: Final = 3
"""How often a copy begins before its allocation fails."""
TRY_PAUSE_S: Final = 5.0
DELAY_S_MAX: Final = 120.0
"""How long one try waits for the next bytes from a node that is alive. Time without a server does
not count: no allocation would start then anyway."""
SLICE_BYTES_MIN: Final = 4 << 10
SLICE_BYTES_MAX: Final = 2 << 20
"""More than any page has."""
QUEUED_S: Final = 0.5
"""How much longer than the fastest answer an answer should take. That is how long a slow link's
queue gets, in which the signs of life of both agents wait too."""
ANSWER_S_MAX: Final = 1.5
"""The most time that an answer should take. Even the fastest may have waited behind other copies."""
NEEDED_S_MAX: Final = 3.0
"""How long the old node's agent waits to be told which disks it must keep."""
IDLE_S_MAX: Final = 20.0
"""How long an agent that is told to stop waits for the next request of a disk."""
LAST_PAGE_S: Final = 2.0
"""The time that such an agent allows for the last page to arrive."""
EVENT: Final = "Disk Migration"

# Neither `READERS` nor `WRITERS`: a drain's many copies must not hold up the agent's own work.
_SENDER: Final = Threads("send", 1)
_RECEIVERS: Final = Threads("receive", 4)


class _NoDataError(Exception):
    """The data cannot come, so the allocation starts with an empty disk; the text says why."""


class _OnThisNodeError(Exception):
    """The disk needs no copy: the allocation `holder_id` has it on this node."""

    def __init__(self, holder_id: str) -> None:
        super().__init__(holder_id)
        self.holder_id = holder_id


def reason_of(error: Exception) -> str:
    return system_reason(error) if isinstance(error, OSError) else str(error)


class Pages:
    """Gets the pages of the disk that one allocation takes over, in slices that suit the link.

    Whole pages of many copies would fill a slow link for longer than a server waits. So the slices
    begin small, and grow only while the answers come quickly. Only whole pages come from a server
    or an agent of 0.13.0.
    """

    def __init__(
        self,
        servers: Servers[HttpLink],
        node: Identity,
        allocation_id: str,
        clock: Clock,
    ) -> None:
        self._servers = servers
        self._node = node
        self._allocation_id = allocation_id
        self._clock = clock
        self._limit = SLICE_BYTES_MIN
        self._fastest_s = math.inf

    async def read(self, number: int) -> bytes:
        """Return an encoded page. `ValueError` and `NodestateError` mean that this try has failed."""
        page = b""
        while True:
            answer = await self._next_slice(number, len(page))
            content = base64.b64decode(answer.page)
            if not answer.size:
                return content
            page += content
            if not content or len(page) >= min(answer.size, SLICE_BYTES_MAX):
                break
        if zlib.crc32(page) != answer.checksum:
            raise ValueError("a page has changed during the copy")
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
            fault, now_s = answer.fault, self._clock.monotonic_s()
            if is_among(fault, *disk_faults.NO_DATA) and not answer.may_pass:
                raise _NoDataError(fault)
            if not is_among(fault, *disk_faults.DELAYS):
                break
            give_up_s = min(give_up_s, now_s + DELAY_S_MAX)
            if is_among(fault, disk_faults.SILENT):
                silence_ends_s = min(silence_ends_s, now_s + SILENCE_S_MAX)
                if now_s >= silence_ends_s:
                    raise _NoDataError(fault)
            elif now_s >= give_up_s:
                raise ValueError(fault)
            else:
                silence_ends_s = math.inf
            await self._clock.sleep(RETRY_S)
        if answer.local_alloc_id:
            raise _OnThisNodeError(answer.local_alloc_id)
        if fault:
            raise ValueError(fault)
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
    of an allocation on this node into the directory.
    """

    def note(text: str, *, fails: bool = False) -> None:
        now_ns = clock.now_ns()
        recorder.put(
            inputs.changed(
                recorder.record,
                lambda x: tasks.noted(x, now_ns, EVENT, text, fails=fails),
            )
        )

    note("Copying the data of the previous allocation")
    for count in range(1, TRIES_MAX + 1):
        writer = DiskWriter(directory, recorder.record.assignment.task_names)
        try:
            note(await _try_once(writer, pages, take_over))
        except _NoDataError as error:
            note(f"{STARTS_EMPTY}{error}")
        except (NodestateError, OSError, ValueError, OverflowError) as error:
            # Leave room in the event for the advice.
            reason = reason_of(error)[: tasks.MESSAGE_CHARACTERS_MAX * 3 // 4]
            if count < TRIES_MAX:
                note(f"Copying again, from the start: {reason}")
                await clock.sleep(TRY_PAUSE_S)
                continue
            note(
                f"The previous allocation's disk was not copied: {reason}. Removing "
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
        with suppress(NodestateError, TimeoutError):  # servers of 0.13.0 answer 404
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
        if not limit:
            whole = await _SENDER.run(reader.slice, number, 0, SLICE_BYTES_MAX)
            return DiskPage(page=base64.b64encode(whole.content).decode())
        content, size, checksum = await _SENDER.run(reader.slice, number, offset, limit)
        encoded = base64.b64encode(content).decode()
        return DiskPage(page=encoded, size=size, checksum=checksum)
