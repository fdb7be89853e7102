"""`History`: takes the changes of applied entries, and keeps the file behind the replica."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Generator, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice, takewhile
from typing import Final

import msgspec
from msgspec.structs import replace
from structlog.typing import FilteringBoundLogger

from nodestate.clock import Clock, Wakeup, in_slices, take_turn
from nodestate.config.settings import ServerConfig
from nodestate.errors import DamagedHistoryError, HistoryError, NodestateError
from nodestate.event_buffer import Attribution
from nodestate.fsm.state import State
from nodestate.fsm.tables import Change
from nodestate.history.chunks import Batch, Entry, Packed, Span, Stored
from nodestate.history.file import HistoryFile
from nodestate.history.kinds import RESTORE
from nodestate.model.command import SERVER, Command, FinishRestore
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.text import NANOSECONDS
from nodestate.ports import Metrics
from nodestate.watch import WatchKey

HISTORY_KEY: Final[WatchKey] = ("history",)
"""Touched whenever entries were applied."""

CHUNK_CHANGES: Final = 256
"""A chunk is closed by the entry that brings it to this many changes."""
QUEUED_CHANGES_MAX: Final = 1 << 16
"""Changes that wait to be written; beyond that the oldest become a gap."""
WRITTEN_CHUNKS_MIN: Final = 8
"""Chunks that wait before a transaction is worth its cost."""
WRITTEN_CHUNKS_MAX: Final = 64
TRIMMED_PART: Final = 32
"""A file that is too large loses one chunk in this many at a time."""
COPIED_CHUNKS_MAX: Final = 16
COPIED_BYTES_MAX: Final = 4 << 20
"""In one answer to a peer; a chunk that is larger by itself is not copied."""
COPIED_FULLNESS_MAX: Final = 0.9
"""A fuller file asks for nothing old: it would be trimmed again."""
RETRY_S: Final = 5.0
PEER_TRIES_MAX: Final = 3
UPKEEP_S: Final = 3600.0
SAVE_S_MAX: Final = 2.0
"""How long a snapshot waits for the history to be on disk."""

AskPeer = Callable[[str, bytes], Awaitable[bytes]]

_RANGE: Final = msgpack_decoder(tuple[int, int])
_CHUNKS: Final = msgpack_decoder(list[Packed])


class History:
    """One server's history. The replica calls `begin`, and then `record` for each entry.

    What is known is, from old to new: `spans` in the file, batches that wait, and the changes
    since. `problem` says why the file cannot be used, and is empty if it can.
    """

    def __init__(
        self,
        config: ServerConfig,
        file: HistoryFile,
        *,
        clock: Clock,
        metrics: Metrics,
        logger: FilteringBoundLogger,
    ) -> None:
        self._config = config
        self.file = file
        self.clock = clock
        self._logger = logger
        self.state = State()
        self.spans: list[Span] = []
        self.problem = ""
        self.began_index = 0
        self.began_ns = 0
        self.changed_index = 0
        """The last entry that changed something, or else `began_index`."""
        self.cluster_id = ""
        self._first = 1
        self._table_indexes: dict[str, int] = {}  # before entry `_first`
        self._entries: list[Entry] = []
        self._ends: list[int] = []
        self._changes: list[Change] = []
        self._queue: deque[Batch] = deque()
        self._queued_count = 0
        self._is_open = False
        self._is_losing = False
        self._file_lock = asyncio.Lock()
        self._woken = Wakeup()
        self._saves: list[asyncio.Event] = []
        self._written = asyncio.Event()
        self._tries: dict[int, int] = {}  # by the last index of a gap
        self._lost = metrics.counter(
            "nodestate_history_lost_changes_total",
            "Changes that were dropped before they could be written to the history.",
        )
        for name, description, read in (
            ("bytes", "Bytes of the history file in use.", lambda: file.byte_count),
            ("failing", "1 if the file cannot be used.", lambda: bool(self.problem)),
        ):
            metrics.gauge(f"nodestate_history_{name}", description, read)

    # Called by the replica

    def begin(self, state: State, index: int) -> None:
        """Follow a state that is at an index: at the start, and after a snapshot install."""
        if self._entries:
            self._close_batch(self.changed_index)
        self.state = state
        state.observers.append(self._changes.append)
        self._first, self._table_indexes = index + 1, state.indexes.copy()
        self.began_index = self.changed_index = index
        self.began_ns = self.clock.now_ns()
        if index:
            self._woken.set()

    def record(self, index: int, command: Command, who: Attribution) -> None:
        """Take the changes since the last call for those of this entry."""
        if type(command) is FinishRestore:
            self._changes.append(Change(RESTORE, command.restore_id, None, {}))
        operation = command.__struct_config__.tag
        self._add(
            Entry(index, who.at_ns, operation, who.asked_by, who.token_name, who.reason)  # type: ignore[arg-type]  # tags are texts
        )

    def record_of_cluster(
        self, index: int, at_ns: int, operation: str, changes: Sequence[Change]
    ) -> None:
        """Record an entry that changed the leader or the members."""
        self._changes += changes
        self._add(Entry(index, at_ns, operation, SERVER))

    def _add(self, entry: Entry) -> None:
        self.changed_index = entry.index
        self._entries.append(entry)
        self._ends.append(count := len(self._changes))
        if count >= CHUNK_CHANGES:
            self._close_batch(entry.index)

    async def save(self, index: int) -> None:
        """Write the history up to an applied index, which the log will no longer replay."""
        if self._first <= index:
            self._close_batch(max(index, self.changed_index))
        done = asyncio.Event()
        self._saves.append(done)
        self._woken.set()
        timer = self.clock.call_later(SAVE_S_MAX, done.set)
        try:
            await done.wait()
        finally:
            timer.cancel()

    def _open_batch(self, last: int) -> Batch:
        # Entries without events may have written tables that are not recorded.
        changes = self._changes[: self._ends[-1]] if self._ends else []
        entries, ends = self._entries[:], self._ends[:]
        return Batch(self._first, last, entries, ends, changes, self._table_indexes)

    def _close_batch(self, last: int) -> None:
        batch = self._open_batch(last)
        self._first, self._table_indexes = last + 1, self.state.indexes.copy()
        for column in (self._entries, self._ends, self._changes):
            column.clear()
        self._queue.append(batch)
        self._queued_count += batch.change_count + 1
        while self._queued_count > QUEUED_CHANGES_MAX and len(self._queue) > 1:
            lost = self._dequeue()
            self._lost.add(lost.change_count)
            if not self._is_losing:
                self._is_losing = True
                self._logger.warning("history has a gap", first_index=lost.first)
        if self._queued_count >= WRITTEN_CHUNKS_MIN * CHUNK_CHANGES:
            self._woken.set()

    def _dequeue(self) -> Batch:
        batch = self._queue.popleft()
        self._queued_count -= batch.change_count + 1
        return batch

    # For readers

    async def prepare(self) -> None:
        """Open the file, unless all history is in memory."""
        first = self._queue[0].first if self._queue else self._first
        if first > 1 and not self._is_open and not self.problem:
            with suppress(HistoryError):
                await self._with_file(self._nothing)

    def unwritten(self, applied_index: int) -> list[Batch]:
        """Return what is not yet in the file, up to the last applied entry."""
        if self._first > applied_index:
            return [*self._queue]
        return [*self._queue, self._open_batch(applied_index)]

    async def report(self, error: HistoryError) -> None:
        """Take note of what went wrong for a reader."""

        async def fail() -> None:
            raise error

        with suppress(HistoryError):
            await self._with_file(fail)
        self._woken.set()

    # The file

    async def _nothing(self) -> None:
        pass

    async def _with_file(self, work: Callable[[], Awaitable[None]]) -> None:
        """Do work that changes the file; a damaged file is replaced by an empty one."""
        async with self._file_lock:
            try:
                try:
                    await self._open()
                    await work()
                except DamagedHistoryError as error:
                    self._logger.warning("history file discarded", error=str(error))
                    self.spans, self._is_open = [], False
                    self._tries.clear()
                    self._woken.set()
                    await self.file.discard()
                    await self._open()
            except HistoryError as error:
                if not self.problem:
                    self._logger.warning("history file not usable", error=str(error))
                self.problem = f"the history file cannot be used: {error}"
                raise

    async def _open(self) -> None:
        if not self._is_open:
            self.spans = await self.file.open(self.cluster_id)
            self._is_open = True

    async def write_behind(self) -> None:
        """Write what waits, and trim the file; a task."""
        while True:
            if not self._woken.is_set:
                await self._woken.next()
            self._woken.is_set = False
            saves, self._saves = self._saves, []
            try:
                await self._with_file(partial(self._write, is_synced=bool(saves)))
            except HistoryError:
                self._woken.set()
            else:
                if self.problem:
                    self.problem = ""
                    self._logger.info("history file usable again")
                self._written.set()
            for done in saves:
                done.set()
            if self.problem:
                await self.clock.sleep(RETRY_S)

    async def keep_up(self) -> None:
        """See that a quiet server's file is written and trimmed, too; a task."""
        while True:
            await self.clock.sleep(UPKEEP_S)
            self._tries.clear()
            await self.save(self.changed_index)

    async def _write(self, *, is_synced: bool) -> None:
        # After a restart the log replays entries that the file has.
        known = self.spans[-1].last if self.spans else 0
        batches = [*islice(self._queue, WRITTEN_CHUNKS_MAX)]
        chunks = await in_slices(_pack(batches, known), self.clock)
        if chunks:
            await self.file.add(chunks)
            self.spans += [packed.span for packed, _ in chunks]
        while batches and self._queue and self._queue[0].last <= batches[-1].last:
            self._dequeue()
        await self._trim()
        if self._queued_count >= WRITTEN_CHUNKS_MIN * CHUNK_CHANGES:
            self._woken.set()
        else:
            self._is_losing = False
        if is_synced and len(batches) == WRITTEN_CHUNKS_MAX:
            await self._write(is_synced=True)
        elif is_synced:
            await self.file.sync()

    async def _trim(self) -> None:
        oldest_ns = self._oldest_ns()
        while self.spans:
            count = sum(1 for _ in takewhile(_ends_before(oldest_ns), self.spans))
            if self.file.byte_count > self._config.history_bytes_max:
                count = max(count, len(self.spans) // TRIMMED_PART, 1)
            # Chunks without a time go only with a later one that is too old.
            elif not any(span.latest_ns for span in self.spans[:count]):
                return
            last_first = self.spans[count - 1].first
            del self.spans[:count]
            await self.file.trim(last_first)

    def _oldest_ns(self) -> int:
        return self.clock.now_ns() - int(self._config.history_age_s_max * NANOSECONDS)

    # Filling gaps from peers

    async def answer(self, question: bytes) -> bytes:
        """Give a peer the newest chunks that have entries of the range that it asks for."""
        first, last = _RANGE.decode(question)
        await self.save(min(last, self.changed_index))
        spans = [one for one in self.spans if one.first <= last and one.last >= first]
        chunks, byte_count = [], 0
        with suppress(HistoryError):
            for packed in reversed(await self.file.read(spans[-COPIED_CHUNKS_MAX:])):
                size = len(packed.head) + len(packed.frames)
                if byte_count + size <= COPIED_BYTES_MAX:
                    chunks.append(packed)
                    byte_count += size
        return MSGPACK.encode(chunks)

    async def fill_gaps(
        self, peer_ids: Callable[[], Sequence[str]], ask: AskPeer
    ) -> None:
        """Copy what peers have and this server lacks, the newest first; a task."""
        while True:
            await self._written.wait()
            self._written.clear()
            while (gap := self._next_gap()) is not None:
                for peer_id in peer_ids():
                    with suppress(NodestateError, msgspec.MsgspecError):
                        answer = await ask(peer_id, MSGPACK.encode(gap))
                        await self._copy(_CHUNKS.decode(answer))
                    if self._next_gap() != gap:
                        break
                else:
                    self._tries[gap[1]] = self._tries.get(gap[1], 0) + 1
                    await self.clock.sleep(RETRY_S)

    def _gaps(self) -> Iterator[tuple[int, int]]:
        """Yield the first and last index of each gap, the newest first."""
        following = self._queue[0].first if self._queue else self._first
        for span in reversed(self.spans):
            if span.last + 1 < following:
                yield span.last + 1, following - 1
            following = span.first
        if following > 1:
            yield 1, following - 1

    def _next_gap(self) -> tuple[int, int] | None:
        room = COPIED_FULLNESS_MAX * self._config.history_bytes_max
        for first, last in () if self.problem else self._gaps():
            is_wanted = first > 1 or self.file.byte_count < room
            if is_wanted and self._tries.get(last, 0) < PEER_TRIES_MAX:
                return first, last
        return None

    async def _copy(self, chunks: list[Packed]) -> None:
        """Store the parts of a peer's chunks that lie in gaps."""
        hashes = []
        for packed in chunks:
            hashes.append(Stored(packed).hashes())
            await take_turn(self.clock)

        async def add() -> None:
            missing = [
                (replace(one, span=one.span.within(first, last)), found)
                for first, last in self._gaps()
                for one, found in zip(chunks, hashes, strict=True)
                if one.span.first <= last and one.span.last >= first
                if not 0 < one.span.latest_ns < self._oldest_ns()
            ]
            if missing:
                await self.file.add(missing)
                spans = [*self.spans, *(packed.span for packed, _ in missing)]
                self.spans = sorted(spans, key=lambda span: span.first)

        await self._with_file(add)


def _ends_before(oldest_ns: int) -> Callable[[Span], bool]:
    return lambda span: span.latest_ns < oldest_ns


def _pack(
    batches: list[Batch], known: int
) -> Generator[None, None, list[tuple[Packed, list[int]]]]:
    """Pack what the batches have after index `known`."""
    chunks = []
    for batch in batches:
        if batch.last > known:
            packed, hashes = yield from batch.pack()
            span = packed.span.within(known + 1, batch.last)
            chunks.append((replace(packed, span=span), hashes))
            yield
    return chunks
