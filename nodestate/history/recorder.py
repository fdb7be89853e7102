"""Records the changes of applied log entries, and writes them to the history file later.

Changes are collected in batches in memory. Background tasks encode each batch as a chunk, store it,
and trim the file, so that applying an entry never waits for the file.
"""

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice, pairwise, takewhile
from operator import attrgetter
from typing import Final
from zlib import crc32

from structlog.typing import FilteringBoundLogger

from nodestate.clock import Clock, Pace, Wakeup, give_way, in_slices, wait_or_set
from nodestate.config.settings import ServerConfig
from nodestate.errors import (
    DamagedChunkError,
    DamagedHistoryError,
    DamagedPostingsError,
    HistoryError,
)
from nodestate.fsm.state import State
from nodestate.fsm.tables import Change
from nodestate.history.chunks import Batch, Entry, Indexed, Packed, Span, Stored
from nodestate.history.erasing import ERASED_DESCRIPTION, ERASED_GAUGE, Erasures
from nodestate.history.file import Bounds, HistoryFile, cost_of
from nodestate.history.kinds import MEMBERS, RESTORE
from nodestate.model.clock_steps import in_present
from nodestate.model.command import (
    SERVER,
    AskOfMember,
    Command,
    EraseJob,
    FinishRestore,
)
from nodestate.model.text import NANOSECONDS
from nodestate.ports import Metrics
from nodestate.watches.event_buffer import Attribution
from nodestate.watches.watch import WatchKey

HISTORY_KEY: Final[WatchKey] = ("history",)
"""The watch key that is touched whenever entries were applied."""


BYTES_PER_CHANGE: Final = 1024
"""How many bytes of log entries count as one more change, in the limits on numbers of changes."""
CHUNK_CHANGES: Final = 256
"""The number of changes at which a chunk is closed, and takes no further entry."""
WRITTEN_CHANGES_MIN: Final = 2048
"""How many changes must wait before a transaction is worth its cost."""
QUEUED_CHANGES_MAX: Final = 1 << 16
"""How many changes may wait behind the oldest queued batch. Beyond that, the oldest batch is
dropped and becomes a gap."""
WRITTEN_CHUNKS_MAX: Final = 64
REVISITED_CHUNKS_MAX: Final = 32
"""How many stored chunks are read again between two writes, to index them or to apply erasures."""
TRIMMED_CHUNKS_MAX: Final = 64
TRIMMED_PART: Final = 64
"""The divisor for trimming: each step removes about 1/`TRIMMED_PART` of an oversized file's
chunks."""
RETRY_S: Final = 5.0
UPKEEP_S: Final = 10.0
"""How often an idle server checks and trims its file."""
OPEN_S_MAX: Final = 3600.0
"""How long a batch may stay open on an idle server, before it is closed and written."""
SAVE_S_MAX: Final = 2.0
"""How long a snapshot waits for the history to be on disk."""

_FIRST: Final = attrgetter("first")
_UNUSUAL: Final = frozenset({AskOfMember, EraseJob, FinishRestore})


@dataclass(slots=True)
class _Queued:
    batch: Batch
    weight: int
    chunk: Indexed | None = None


class History:
    """One server's history of changes. The replica calls `begin`, then `record` for each entry.

    From old to new, the history consists of the chunks in the file (listed in `spans`), the closed
    batches that wait to be written, and the open batch. `problem` says why the file cannot be used,
    and is empty if it can.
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
        self._age_s_max = config.history_age_s_max
        self._bounds = Bounds(config.history_bytes_max, config.history_free_bytes_min)
        self._server_id = config.name
        self.file = file
        self.clock = clock
        self.logger = logger
        self.state = State()
        self.spans: list[Span] = []
        self.problem = ""
        self.began_index = 0
        self.began_ns = 0
        self.changed_index = 0
        """The last entry that changed something, or else `began_index`."""
        self.cluster_id = ""
        self.revision = 0
        """Increases when the file is opened or repaired. Spans that a reader took under an earlier
        revision may no longer match the file."""
        self.gap_found = asyncio.Event()
        self.watched_now_ns: Callable[[], int | None] = lambda: None
        """`WatchedTime.now_ns`; nothing is removed for its age while this returns `None`."""
        self.peer_ids: Callable[[], Sequence[str]] = tuple
        self.awaits_copy = False
        """Whether damage may have left gaps, and the attempts to fill them from peers are not yet
        over."""
        self.asked_index = 0
        """The index up to which the attempts to fill gaps from peers are over."""
        # The open batch
        self._first = 1
        self._table_indexes: dict[str, int] = {}  # before entry `_first`
        self._entries: list[Entry] = []
        self._ends: list[int] = []
        self._changes: list[Change] = []
        self._byte_count = 0
        self._opened_s = clock.monotonic_s()
        self._queue: deque[_Queued] = deque()
        self._queued_weight = 0
        self._node_change_counts: dict[str, int] = {}
        self._is_open = False
        self._was_short = False
        self._revisited: list[int] = []  # chunks to index or erase, taken from the end
        self._erasing_index = 0  # the erasure that `_revisited` was filled for
        self._is_losing = False
        self._has_new_gap = False
        self._trimmed_index = 0
        self._file_lock = asyncio.Lock()
        self._woken = Wakeup()
        self._batch_closed = asyncio.Event()
        self._saves: list[asyncio.Event] = []
        self._declare(metrics)

    def _declare(self, metrics: Metrics) -> None:
        self._lost = metrics.counter(
            "nodestate_history_lost_entries_total",
            "Entries that were dropped before they could be written to the history.",
        )
        self._damages = metrics.counter(
            "nodestate_history_damages_total",
            "Times that the history file, its index or a chunk was discarded as damaged.",
        )
        metrics.gauge(
            "nodestate_history_bytes",
            "Bytes of the history file in use.",
            lambda: self.file.byte_count,
        )
        metrics.gauge(
            "nodestate_history_failing",
            "1 if the history file cannot be used.",
            lambda: bool(self.problem),
        )
        metrics.gauge(
            "nodestate_history_disk_short",
            "1 if the history file has stopped growing because its disk is nearly full.",
            lambda: self.file.is_disk_short,
        )
        metrics.gauge(ERASED_GAUGE, ERASED_DESCRIPTION, lambda: self.file.erased_index)

    # Called by the replica

    def begin(self, state: State, index: int) -> None:
        """Start recording the changes of `state`, which is at log index `index`.

        Call this at the server's start, and after a snapshot install.
        """
        if self._entries:
            self._close_batch(self.changed_index)
        self.state = state
        state.on_change.append(self._changes.append)
        self._first, self._table_indexes = index + 1, state.indexes.copy()
        self.began_index = self.changed_index = index
        self.began_ns = self.clock.now_ns()
        self._has_new_gap = True
        self._woken.set()

    def record(
        self, index: int, command: Command, who: Attribution, byte_count: int = 0
    ) -> None:
        """Record the changes since the last call as those of the log entry at `index`.

        `byte_count` is the entry's size, which counts towards the limits on batches.
        """
        if type(command) in _UNUSUAL:
            self._note_unusual(command)
        self._byte_count += byte_count
        operation = command.__struct_config__.tag
        self._add(
            Entry(index, who.at_ns, operation, who.asked_by, who.token_name, who.reason)  # type: ignore[arg-type]  # tags are texts
        )

    def _note_unusual(self, command: Command) -> None:
        if type(command) is FinishRestore:
            self._changes.append(Change(RESTORE, command.restore_id, None, {}))
        elif type(command) is AskOfMember:
            asked = {"Asked": command.asked}
            self._changes.append(Change(MEMBERS, command.server_id, {}, asked))
        else:
            self._woken.set()

    def pass_over(self) -> None:
        """Discard the changes of an entry without events, which are only idempotency keys."""
        del self._changes[self._ends[-1] if self._ends else 0 :]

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
        if count + self._byte_count // BYTES_PER_CHANGE >= CHUNK_CHANGES:
            self._close_batch(entry.index)

    async def save(self, index: int) -> None:
        """Make the history durable up to an applied index, which the log will no longer replay.

        Gives up after `SAVE_S_MAX`, and at once if the file is known to be unusable.
        """
        if self._first <= index:
            self._close_batch(max(index, self.changed_index))
        if self.problem:
            return
        done = asyncio.Event()
        self._saves.append(done)
        self._woken.set()
        try:
            await wait_or_set(done, self.clock, SAVE_S_MAX)
        finally:
            self._saves.remove(done)

    def _open_batch(self, last: int) -> Batch:
        changes = self._changes[: self._ends[-1]] if self._ends else []
        entries, ends = self._entries[:], self._ends[:]
        return Batch(self._first, last, entries, ends, changes, self._table_indexes)

    def _close_batch(self, last: int) -> None:
        weight = len(self._changes) + self._byte_count // BYTES_PER_CHANGE + 1
        self._queue.append(_Queued(self._open_batch(last), weight))
        self._queued_weight += weight
        self._first, self._table_indexes = last + 1, self.state.indexes.copy()
        self._byte_count, self._opened_s = 0, self.clock.monotonic_s()
        for column in (self._entries, self._ends, self._changes):
            column.clear()
        # Neither the oldest nor the newest batch counts: a single entry may outweigh the limit.
        while self._queued_weight - self._queue[0].weight - weight > QUEUED_CHANGES_MAX:
            self._lose(self._dequeue(), "changes came faster than they were written")
        # Wait for up to twice the minimum, by an amount that differs by server and from time to
        # time. If all servers wrote at the same index, no majority would be left undisturbed.
        jitter = crc32(f"{self._server_id} {self._queue[0].batch.first}".encode())
        if self._queued_weight >= WRITTEN_CHANGES_MIN + jitter % WRITTEN_CHANGES_MIN:
            self._woken.set()
        else:
            self._batch_closed.set()

    def _dequeue(self) -> Batch:
        oldest = self._queue.popleft()
        self._queued_weight -= oldest.weight
        return oldest.batch

    def _lose(self, batch: Batch, reason: str, defect: Exception | None = None) -> None:
        if batch.last <= self._written_index():
            return  # the file has these entries already: the log is being replayed
        self._lost.add(len(batch.entries))
        self._has_new_gap = True
        if not self._is_losing:
            self._is_losing = True
            self.logger.warning(
                "history has a gap",
                first_index=batch.first,
                reason=self.problem or reason,
                exc_info=defect,
            )

    def _written_index(self) -> int:
        return self.spans[-1].last if self.spans else 0

    # For readers and peers

    async def prepare(self) -> None:
        """Open the file, unless all history is in memory."""
        if not self._is_open and not self.problem and self.unwritten_index() > 1:
            await self._with_file(self.file.check)

    def unwritten_index(self) -> int:
        """Return the index of the first entry whose history is still in memory."""
        return self._queue[0].batch.first if self._queue else self._first

    def first_index(self) -> int:
        """Return the index of the first entry in the history, be it in the file or in memory."""
        return self.spans[0].first if self.spans else self.unwritten_index()

    def unwritten(self, applied_index: int) -> list[Batch]:
        """Return the batches that are not yet in the file, up to the last applied entry."""
        batches = [one.batch for one in self._queue]
        if self._first <= applied_index:
            batches.append(self._open_batch(applied_index))
        return batches

    async def report(self, error: HistoryError) -> None:
        """Handle an error that a reader met: discard what is damaged, or else set `problem`."""
        revision = self.revision

        async def fail() -> None:
            # If several readers met the same damage, only the first report leads to a repair.
            if self.revision == revision:
                raise error

        await self._with_file(fail)
        self._woken.set()

    def gaps(self) -> list[tuple[int, int]]:
        """Return the ranges of entries that the file lacks, in order, as first and last index.

        Entries that were trimmed, or are still in memory, do not count as missing.
        """
        if self.problem or not self._is_open:
            return []
        end = self.unwritten_index()
        known = [(one.first, one.last) for one in self.spans if one.first < end]
        ends = [(0, self._trimmed_index), *known, (end, end)]
        return [(a + 1, b - 1) for (_, a), (b, _) in pairwise(ends) if a + 1 < b]

    def may_get_copy(self, first: int, last: int) -> bool:
        """Say whether a peer may soon supply any of these entries, which this server lacks.

        Only entries from before the start or a snapshot install count. Later entries are lacking
        because this server is overloaded, which may go on for any time.
        """
        first = max(first, self.asked_index + 1, self._trimmed_index + 1)
        can_copy = bool(self.peer_ids()) and not self.problem
        return can_copy and first <= min(last, self.began_index)

    async def add_copies(self, chunks: Sequence[Indexed]) -> int:
        """Store the parts of a peer's chunks that lie in gaps; return how many were stored."""
        missing: list[Indexed] = []

        async def add() -> None:
            newest_first = sorted(chunks, key=lambda one: -one.packed.span.last)
            for first, last in self.gaps():
                end = last
                for chunk in filter(self._fits, newest_first):
                    span = chunk.packed.span.within(first, end)
                    if span.first <= span.last:
                        missing.append(chunk.within(first, end))
                        end = span.first - 1
            await self._store(missing)

        return len(missing) if await self._with_file(add) else 0

    # The file

    async def pack_ahead(self) -> None:
        """Encode each batch as soon as it is closed. Runs as a task, and never raises.

        If all batches of a transaction were encoded when it begins, the cluster's writes at that
        moment would have to wait for all of that encoding.
        """
        while True:
            await self._batch_closed.wait()
            async with self._file_lock:
                self._batch_closed.clear()
                if not self.problem:
                    with suppress(Exception):  # `_pack` retries, and logs the error
                        await self._pack_queued()

    async def _pack_queued(self) -> None:
        known, pace = self._written_index(), Pace(self.clock)
        for one in [one for one in self._queue if one.chunk is None]:
            if one.batch.last > known:
                await self._chunk_of(one)
                await pace.pause_if_due()

    async def _chunk_of(self, queued: _Queued) -> Indexed:
        if queued.chunk is None:
            # Let other work run before the newest batch is packed: applying the entry that closed
            # it may have taken long. Older batches do not pause, or steady writes would close
            # batches faster than they are packed.
            if queued is self._queue[-1]:
                await give_way(self.clock)
            packing = queued.batch.pack(self._node_change_counts)
            queued.chunk = await in_slices(packing, self.clock)
        return queued.chunk

    async def write_behind(self) -> None:
        """Write the queued batches, and trim the file. Runs as a task, and never raises."""
        while True:
            if not self._woken.is_set:
                timer = self.clock.call_later(UPKEEP_S, self._woken.set)
                try:
                    await self._woken.next()
                finally:
                    timer.cancel()
            self._woken.is_set = False
            open_s = self.clock.monotonic_s() - self._opened_s
            if self._entries and open_s >= min(OPEN_S_MAX, self._age_s_max):
                self._close_batch(self.changed_index)
            saves = [*self._saves]
            write = partial(self._write, is_synced=bool(saves))
            is_written = await self._with_file(write)
            for done in saves if is_written else self._saves:
                done.set()
            if not is_written:
                await self.clock.sleep(RETRY_S)
                self._woken.set()
            elif self._has_new_gap:
                self._has_new_gap = False
                self.gap_found.set()

    async def _with_file(self, work: Callable[[], Awaitable[None]]) -> bool:
        """Run `work` under the file's lock, and say whether the file can still be used.

        A damaged chunk, index or file is discarded. Any other error is stored in `problem`.
        """
        async with self._file_lock:
            try:
                await self._mending(work)
            except Exception as error:  # a defect, too, costs only history
                is_foreseen = isinstance(error, HistoryError)
                reason = str(error) if is_foreseen else type(error).__name__
                if not self.problem:
                    self.logger.warning(
                        "history file not usable",
                        error=reason,
                        exc_info=None if is_foreseen else error,
                    )
                self.problem = f"the history file cannot be used: {reason}"
                # Open the file again next time: that also shows what the failed connection has or
                # has not written.
                self._is_open = False
                return False
            return True

    async def _mending(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await self._open()
            try:
                await work()
            except DamagedChunkError as error:
                await self._discard_chunk(error)
            except DamagedPostingsError as error:
                await self.file.discard_index()
                self._revisit_anew()
                self._note_damage("history index discarded", error)
        except DamagedHistoryError as error:
            await self._discard_file()
            self._note_damage("history file discarded", error)
            await self._open()
            self._woken.set()

    def _note_damage(self, event: str, error: HistoryError) -> None:
        self.revision += 1
        self.awaits_copy = self._has_new_gap = True
        self._damages.add()
        self.logger.warning(event, error=str(error))

    async def _discard_file(self) -> None:
        self.spans, self._is_open, self._trimmed_index = [], False, 0
        await self.file.discard()

    async def _discard_chunk(self, error: DamagedChunkError) -> None:
        first = error.first_index
        kept = [span for span in self.spans if span.first != first]
        if len(kept) < len(self.spans):
            self.spans, self._has_new_gap = kept, True
            self._note_damage("history chunk discarded", error)
            await self.file.remove([first])

    async def _open(self) -> None:
        if self._is_open:
            return
        try:
            self.spans = await self.file.open(self.cluster_id, self._bounds)
        except HistoryError:
            self.spans = []
            raise
        self._is_open = self._has_new_gap = True
        self.revision += 1
        self._revisit_anew()
        if self.file.was_seal_broken:
            fault = "a row is damaged or lost, or release 0.2.0 has written since"
            self._note_damage("history index discarded", HistoryError(fault))
        if self.file.is_new:
            await self.file.set_erased_index(Erasures(self.state).index)
        if self.file.is_new and self.unwritten_index() > 1:
            self.logger.info("history begins anew", index=self.unwritten_index())

    async def _write(self, *, is_synced: bool) -> None:
        """Write the batches that are queued now; those queued meanwhile wait for the next call."""
        last = self._first - 1
        await self.file.check()
        await self._trim()
        while self._queue and self._queue[0].batch.last <= last:
            # After a failure, one batch is enough to learn whether the file still fails.
            count = 1 if self.problem else WRITTEN_CHUNKS_MAX
            some = [*islice(self._queue, count)]
            await self._store(await self._pack(some))
            while self._queue and self._queue[0].batch.last <= some[-1].batch.last:
                if self._dequeue().last + 1 < self.unwritten_index():
                    self._has_new_gap = True  # `gaps` did not see past this batch
        if is_synced:
            await self.file.sync()
        await self._revisit()
        if self._queued_weight < WRITTEN_CHANGES_MIN:
            self._is_losing = False
        if self.problem:
            self.problem, self._has_new_gap = "", True
            self.logger.info("history file usable again")

    async def _pack(self, some: list[_Queued]) -> list[Indexed]:
        """Encode these batches as chunks, leaving out the entries that the file has already.

        The file has entries already when the log replays them after a restart.
        """
        chunks, known, pace = [], self._written_index(), Pace(self.clock)
        for queued in some:
            batch = queued.batch
            if batch.last <= known:
                self._has_new_gap = True  # the replay moves on, so `gaps` sees further
                continue
            try:
                chunk = await self._chunk_of(queued)
            except Exception as error:  # noqa: BLE001  one bad batch must not block the rest
                self._lose(batch, "a defect", error)
                continue
            if self._fits(chunk):
                chunks.append(chunk.within(known + 1, batch.last))
            else:
                self._lose(
                    batch, "an entry is too large for history_bytes_max or the disk"
                )
            await pace.pause_if_due()
        return chunks

    def _fits(self, chunk: Indexed) -> bool:
        limit = min(self._bounds.transaction_bytes, self.file.kept_bytes)
        return cost_of(chunk) <= limit

    def _revisit_anew(self) -> None:
        self._revisited, self._erasing_index = sorted(self.file.unindexed), 0

    async def _revisit(self) -> None:
        """Index a few more stored chunks, or apply the erasures to them, the newest first."""
        erasures = Erasures(self.state)
        is_erasing = self.file.erased_index < erasures.index
        if is_erasing and self._erasing_index != erasures.index:
            self._revisited = [*map(_FIRST, self.spans)]
            self._erasing_index = erasures.index
        if not self._revisited:
            if is_erasing:
                await self._finish_erasing(erasures.index)
            return
        self._woken.set()
        firsts = self._revisited[-REVISITED_CHUNKS_MAX:]
        spans = [one for first in firsts for one in self.spans[self._place_of(first)]]
        unindexed, pace = [], Pace(self.clock)
        for packed in await self.file.read(spans):
            if erased := await self._erased(packed, erasures):
                await self.file.add([erased])
            elif packed.span.first in self.file.unindexed:
                unindexed.append(await in_slices(Stored(packed).verify(), self.clock))
            await pace.pause_if_due()
        if unindexed:
            await self.file.index(unindexed)
        del self._revisited[-REVISITED_CHUNKS_MAX:]

    async def _erased(self, packed: Packed, erasures: Erasures) -> Indexed | None:
        """Return a chunk without the changes that `erasures` cover, or `None` if it has none."""
        if not erasures.index:
            return None
        rest = await in_slices(Stored(packed).without(erasures), self.clock)
        return await in_slices(Stored(rest).verify(), self.clock) if rest else None

    async def _finish_erasing(self, index: int) -> None:
        """Rewrite the file once its chunks are erased, so that no erased byte remains in it.

        If the disk has no room for the copy, the oldest chunks are dropped first.
        """
        trimmed_index = self._trimmed_index
        while self.spans and not self.file.has_room_for_copy:
            await self._drop_oldest(self._step_count())
            await self._trim()
        self._trimmed_index, self._has_new_gap = trimmed_index, True
        spans = await self.file.rewrite(self.cluster_id)
        if spans != self.spans or self.file.unindexed:  # the copy has shown damage
            self.spans = spans
            self.revision += 1
            self._revisit_anew()
            self._woken.set()
            return
        await self.file.set_erased_index(index)
        self._erasing_index = 0
        self.logger.info("history erased", index=index)

    def _place_of(self, first: int) -> slice:
        """Return the slice of `spans` where the chunk with this first index is, or would go."""
        start = bisect_left(self.spans, first, key=_FIRST)
        return slice(start, bisect_left(self.spans, first + 1, start, key=_FIRST))

    async def _store(self, chunks: list[Indexed]) -> None:
        """Apply the erasures to chunks and store them, trimming the file after each transaction.

        The caller must have checked each chunk with `_fits`.
        """
        erasures = Erasures(self.state)
        rest = deque(
            [await self._erased(one.packed, erasures) or one for one in chunks]
        )
        if rest and self.file.erased_index > erasures.index:
            # The log is being replayed: these chunks may hold data that a later entry erases.
            await self.file.set_erased_index(erasures.index)
        while rest:
            some = [rest.popleft()]
            room = self.file.transaction_bytes - cost_of(some[0])
            while rest and (room := room - cost_of(rest[0])) >= 0:
                some.append(rest.popleft())
            await self.file.add(some)
            for packed, _ in some:
                self.spans[self._place_of(packed.span.first)] = [packed.span]
            await self._trim()

    async def _trim(self) -> None:
        if self.file.is_disk_short != self._was_short:
            self._was_short = self.file.is_disk_short
            if self._was_short:
                self.logger.warning(
                    "history stops growing",
                    advice="less than history_free_bytes_min is free on its disk",
                )
            else:
                # Peers may still have the chunks that were trimmed for lack of room.
                self._trimmed_index, self._has_new_gap = 0, True
        while count := self._excess_count():
            await self._drop_oldest(count)
        while self.file.can_shrink:
            await self.file.shrink()

    async def _drop_oldest(self, count: int) -> None:
        trimmed = self.spans[:count]
        self._trimmed_index = max(self._trimmed_index, trimmed[-1].last)
        del self.spans[:count]
        await self.file.remove([*map(_FIRST, trimmed)])

    def _step_count(self) -> int:
        return min(len(self.spans) // TRIMMED_PART + 1, TRIMMED_CHUNKS_MAX)

    def _excess_count(self) -> int:
        """Return how many of the oldest chunks to remove next."""
        if not self.spans:
            return 0
        if self.file.byte_count > self.file.kept_bytes:
            return self._step_count()
        now_ns = self.watched_now_ns()
        if now_ns is None:
            return 0
        oldest_ns = now_ns - int(self._age_s_max * NANOSECONDS)
        steps = self.state.logged_steps

        def is_old(span: Span) -> bool:
            latest_ns = span.latest_ns and in_present(steps, span.latest_ns, now_ns)
            return latest_ns < oldest_ns

        old = [*takewhile(is_old, self.spans)]
        # Chunks without a time are removed only together with a dated chunk that is too old.
        is_dated = any(span.latest_ns for span in old)
        return min(len(old), TRIMMED_CHUNKS_MAX) if is_dated else 0
