"""The write-ahead journal, which keeps a server's Raft log, term and vote on its disk.

Changes are made in memory at once, and buffered in order. Each has a position: its sequence number
in the journal. One task writes and syncs the buffer in rounds: what arrives during a sync goes into
the next round (group commit). Only what `durable_position` and `durable_index` cover may be
promised to other servers.

The journal is a sequence of files of fixed size, called segments. They are preallocated, so that a
sync does not have to write a new file size. After each round, a closing mark is written behind the
last record, to say up to which position the journal is durable. The next round overwrites the mark,
and its records say the same; nothing else is ever overwritten. The file `durable` has that position
too, in case the disk loses the end of the journal together with the mark.

Entries that a snapshot covers are dropped, from memory at once and from disk a whole segment
at a time. The log then begins after its base, the last entry that was dropped.
"""

import asyncio
import zlib
from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple, Self

import msgspec

from nodestate.clock import Clock, Timer, Wakeup
from nodestate.errors import JournalError
from nodestate.ports import Disk, DiskFile, FileStamp, Metrics
from nodestate.storage.journal_recovery import Recovered, SegmentUse, recover
from nodestate.storage.records import (
    DURABLE_FILE,
    ENTRY_OVERHEAD_BYTES,
    PAYLOAD_BYTES_MAX,
    RECORD_BYTES_MIN,
    SEGMENT_BYTES_MIN,
    VOTE_BYTES_MAX,
    Entry,
    HardState,
    LogBase,
    RecordKind,
    Segment,
    decode_durable,
    decode_hard_state,
    encode_durable,
    encode_entry_head,
    encode_hard_state,
    encode_record,
    encode_segment,
    encode_snapshot_mark,
    encode_truncation,
    present_segments,
    segment_name,
)

ROUND_BYTES_MAX: Final = 16 << 20
"""The maximum size of one write to the journal, unless a single record is larger."""
COMPARED_BYTES: Final = 4 << 20
"""How much of a segment is read at once, to compare it with what was written."""
DURABLE_SYNC_S: Final = 1.0
"""How long after a change the file `durable` is synced.

The file is written before anything is acknowledged, so only a power cut can make it lag behind.
Syncing it in each round would double the time that a write waits for the disk.
"""


class _Change(NamedTuple):
    """A buffered change that is not an entry: a truncation, a hard state or a snapshot mark.

    `log_end` is the log's last entry after the change.
    """

    kind: RecordKind
    payload: bytes
    log_end: LogBase


class _Round(msgspec.Struct, frozen=True, gc=False):
    """One group commit: the records of one write, and the closing mark written after the sync."""

    data: bytes
    mark: bytes
    last_position: int


class Journal:
    """The Raft log and the hard state (term and vote) of one server, as kept on its disk.

    After a failed write or sync, every change raises `JournalError`: what is on disk is unknown
    until a restart reads it again.
    """

    def __init__(
        self,
        disk: Disk,
        recovered: Recovered,
        *,
        segment_bytes: int,
        clock: Clock,
        metrics: Metrics,
    ) -> None:
        assert segment_bytes >= SEGMENT_BYTES_MIN
        self._disk = disk
        self._segment_bytes = segment_bytes
        self._clock = clock
        self._base = recovered.base
        self._entries = recovered.entries
        # The position of the change that appended each entry; parallel to `_entries`.
        self._positions = recovered.positions
        self._hard_state = recovered.hard_state
        self._position = recovered.position
        self._written_hard_state = recovered.hard_state
        self._written_log_end: Entry | LogBase = self._log_end()
        self._durable_position = recovered.position
        self._buffer: deque[Entry | _Change] = deque()
        self._buffered_bytes = 0
        self._arrived = Wakeup()
        self._segments = deque(recovered.segments)
        # The newest segment whose header is durable and has the log's end. Only older segments may
        # be deleted.
        self._sparing_number = 0 if recovered.is_old_format else recovered.number
        self._discarding = asyncio.Lock()
        self._discarded_number = 0  # of the last segment whose removal has begun
        self._number = recovered.number
        self._file = recovered.file
        self._file_bytes = recovered.file.size() if recovered.file else 0
        self._offset = recovered.offset
        self._ahead = recovered.ahead
        self._making_ahead: asyncio.Task[DiskFile] | None = None
        assert recovered.durable_file is not None
        self._durable_file = recovered.durable_file
        self._durable_timer: Timer | None = None
        self._is_durable_file_due = False
        self._is_running = False
        self._failure = ""
        self._declare(metrics)

    @classmethod
    def open(
        cls,
        disk: Disk,
        *,
        snapshot: LogBase | None = None,
        check_first: Callable[[Entry], None] = lambda _: None,
        segment_bytes: int,
        clock: Clock,
        metrics: Metrics,
    ) -> Self:
        """Recover the journal from the disk; all of it is durable when this returns.

        `snapshot` is the last entry of the newest durable and verified snapshot. The log begins
        right after that entry, or earlier if the log still holds the entry.

        Raises `CorruptRecordError` if data that was once durable is damaged or missing, and
        `JournalError` if the disk cannot be used.
        """
        disk.lock()
        recovered = recover(disk, snapshot, check_first)
        journal = cls(
            disk, recovered, segment_bytes=segment_bytes, clock=clock, metrics=metrics
        )
        try:
            if snapshot is not None and not journal.holds(snapshot):
                journal.reset_to(snapshot)
                journal._write_now()
        except BaseException:
            journal.close()
            raise
        return journal

    def term(self) -> int:
        return self._hard_state.term

    def voted_for(self) -> str | None:
        """Return whom this server voted for in the current term."""
        return self._hard_state.voted_for

    def base_index(self) -> int:
        """Return the index just before the log's first entry; 0 if no entry was ever dropped."""
        return self._base.index

    def first_index(self) -> int:
        """Return the first entry's index, or the next entry's if the log is empty."""
        return self._base.index + 1

    def last_index(self) -> int:
        """Return the last entry's index, or `base_index` if the log is empty."""
        return self._base.index + len(self._entries)

    def last_term(self) -> int:
        """Return the last entry's term, or the term at `base_index` if the log is empty."""
        return self._entries[-1].term if self._entries else self._base.term

    def entry(self, index: int) -> Entry:
        """Return the entry at `index`, which must be there."""
        return self._entries[self._offset_of(index)]

    def entries_between(self, first: int, last: int) -> list[Entry]:
        """Return the entries from `first` to `last` inclusive, which must all be in the log."""
        base_index = self._base.index
        assert base_index < first <= last <= base_index + len(self._entries), (
            first,
            last,
        )
        return self._entries[first - base_index - 1 : last - base_index]

    def term_at(self, index: int) -> int:
        """Return the term at `index`, which must be in the log or be `base_index`."""
        offset = index - self._base.index
        assert 0 <= offset <= len(self._entries), index
        return self._entries[offset - 1].term if offset else self._base.term

    def holds(self, entry: LogBase) -> bool:
        """Say whether the log has an entry of this index and term, or begins right after it."""
        if not self._base.index <= entry.index <= self.last_index():
            return False
        return self.term_at(entry.index) == entry.term

    def entries_from(self, index: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return as many entries from `index` on as fit `bytes_max`, but at least one, if any.

        An entry counts with the size of its record in the journal, which is more than its body.
        `index` must be greater than `base_index`.
        """
        if index > self.last_index():
            return ()
        entries = self._entries
        start = self._offset_of(index)
        for end in range(start, len(entries)):
            bytes_max -= len(entries[end].body) + ENTRY_OVERHEAD_BYTES
            if bytes_max < 0 and end > start:
                return tuple(entries[start:end])
        return tuple(entries[start:])

    def append(self, entry: Entry) -> None:
        """Add the entry that follows the last one."""
        if self._failure:
            self._check_usable()
        last = self._entries[-1] if self._entries else self._base
        assert entry.index == last.index + 1, (entry.index, last.index)
        assert entry.term >= last.term, (entry.term, last.term)
        record_bytes = ENTRY_OVERHEAD_BYTES + len(entry.body)
        if record_bytes > PAYLOAD_BYTES_MAX:
            raise JournalError(f"entry of {len(entry.body)} bytes is too large")
        self._position += 1
        self._entries.append(entry)
        self._positions.append(self._position)
        if not self._buffer:
            # The writer waits only while the buffer is empty.
            self._arrived.set()
        self._buffer.append(entry)
        self._buffered_bytes += record_bytes

    def truncate_from(self, index: int) -> None:
        """Remove the entry at `index` and every later one."""
        self._check_usable()
        if index > self.last_index():
            return
        offset = self._offset_of(index)
        del self._entries[offset:]
        del self._positions[offset:]
        self._buffer_change(RecordKind.TRUNCATE, encode_truncation(index))

    def reset_to(self, base: LogBase) -> None:
        """Begin the log after a durable snapshot, whose last entry is `base`.

        If the log holds that entry, the entries after it are kept; otherwise all are dropped.
        """
        self._check_usable()
        assert base.index >= self._base.index, (base, self._base)
        if self.holds(base):
            self._let_go_to(base.index)
            return
        self._base = base
        self._entries.clear()
        self._positions.clear()
        self._buffer_change(RecordKind.SNAPSHOT, encode_snapshot_mark(base))

    def first_within(self, indexes: range, bytes_max: int) -> int:
        """Return the first index of the longest tail of `indexes` that fits into `bytes_max`.

        Only the entries' bodies count towards the size.
        """
        first = self.first_index()
        start, stop = max(indexes.start - first, 0), max(indexes.stop - first, 0)
        for entry in reversed(self._entries[start:stop]):
            bytes_max -= len(entry.body)
            if bytes_max < 0:
                return entry.index + 1
        return indexes.start

    async def compact(self, keep_from: int) -> None:
        """Drop the entries before `keep_from`, which a durable snapshot covers.

        The entries leave memory at once. Segments that hold no later entry are removed, oldest
        first, before this returns. A segment whose removal fails is left for the next compaction.
        """
        self._check_usable()
        self._let_go_to(min(keep_from - 1, self.last_index()))
        async with self._discarding:
            while self._can_spare_first(keep_from):
                self._check_usable()
                self._discarded_number = self._segments[0].number
                await self._disk.discard_file(segment_name(self._discarded_number))
                self._segments.popleft()

    async def find_loss(self) -> str:
        """Describe the first needed segment that is missing, replaced or resized, or return ""."""
        for segment in tuple(self._segments):
            # On sshfs and overlayfs, only an open file keeps its inode number.
            is_open = segment.number == self._number
            name = segment_name(segment.number)
            loss = await self._loss_of(name, segment.stamp, is_open=is_open)
            # Check after the `await`: meanwhile a compaction may have begun to remove this segment.
            if loss and segment.number > self._discarded_number:
                return loss
        return ""

    async def find_change(self) -> str:
        """Describe the first segment whose content this journal did not write, or return "".

        `cp` over a file can keep its inode and size, so `find_loss` would not notice. This method
        reads all segments: call it only after `run` has ended.
        """
        known = {one.number: one for one in self._segments}
        for number in present_segments(self._disk.names()):
            name = segment_name(number)
            if number in known:
                is_ours = await self._has_what_was_written(known[number])
            else:
                start = await self._disk.read_piece(name, 0, SEGMENT_BYTES_MIN)
                is_blank = start == bytes(SEGMENT_BYTES_MIN)
                is_ours = is_blank and number == self._number + 1
            if not is_ours:
                return f"{name} is not as this server left it"
        return ""

    async def _has_what_was_written(self, segment: SegmentUse) -> bool:
        name = segment_name(segment.number)
        checksum = 0
        for offset in range(0, segment.written_bytes, COMPARED_BYTES):
            length = min(COMPARED_BYTES, segment.written_bytes - offset)
            piece = await self._disk.read_piece(name, offset, length)
            checksum = zlib.crc32(piece, checksum)
        return checksum == segment.checksum

    async def mend_durable_file(self) -> None:
        """Rewrite the file `durable` if it is missing, was replaced, or has a wrong position.

        If the whole directory was replaced by a copy, the copy's journal and `durable` agree.
        Without this rewrite, the next start would succeed although later entries and votes are
        lost.
        """
        displaced = self._durable_file
        loss = await self._loss_of(DURABLE_FILE, displaced.stamp())
        content = encode_durable(self._durable_position)
        found = decode_durable(displaced.read(0, len(content)))
        # A write that was in flight when `run` stopped may have left a later position.
        if loss or found not in range(self._durable_position, self._position + 1):
            self._disk.replace_file(DURABLE_FILE, content)
            self._durable_file = self._disk.open_file(DURABLE_FILE)
            displaced.close()

    async def _loss_of(
        self, name: str, expected: FileStamp, *, is_open: bool = True
    ) -> str:
        try:
            found = await self._disk.stamp_of(name)
        except JournalError as error:
            return str(error)
        if found is None:
            return f"{name} is gone"
        if is_open and found.inode != expected.inode:
            return f"{name} was replaced by another file"
        if found.byte_count != expected.byte_count:
            return f"{name} no longer has {expected.byte_count} bytes"
        return ""

    def set_hard_state(self, term: int, voted_for: str | None) -> None:
        """Change term and vote together."""
        self._check_usable()
        assert term >= self.term(), term
        hard_state = HardState(term, voted_for)
        if hard_state == self._hard_state:
            return
        if len((voted_for or "").encode()) > VOTE_BYTES_MAX:
            raise JournalError(f"vote of more than {VOTE_BYTES_MAX} bytes")
        self._hard_state = hard_state
        self._buffer_change(RecordKind.HARD_STATE, encode_hard_state(hard_state))

    def position(self) -> int:
        """Return the sequence number of the last change, whether or not it is durable yet."""
        return self._position

    def durable_position(self) -> int:
        """Return the position of the last change that has been synced."""
        return self._durable_position

    def durable_index(self) -> int:
        """Return the highest index whose current entry is durable.

        A sync that began before a truncation does not count for the entries that replaced the
        truncated ones, because the new entries have later positions.
        """
        positions = self._positions
        if not positions or positions[-1] <= self._durable_position:
            return self.last_index()
        return self._base.index + bisect_right(positions, self._durable_position)

    def buffered_bytes(self) -> int:
        """Return how many bytes wait to be written."""
        return self._buffered_bytes

    def disk_bytes(self) -> int:
        """Return the total size of the segment files, including a preallocated one."""
        total_bytes = sum(segment.stamp.byte_count for segment in self._segments)
        return total_bytes + self._ahead_bytes()

    async def run(self, on_durable: Callable[[], None]) -> None:
        """Write and sync buffered changes for ever, and call `on_durable` after each round.

        Call this only once: after a cancelled write, what is on disk is unknown. Raises
        `JournalError` when a write or sync fails.
        """
        assert not self._is_running
        self._is_running = True
        try:
            while True:
                if self._is_durable_file_due:
                    self._is_durable_file_due = False
                    await self._durable_file.write_and_sync(0, b"")
                if self._buffer:
                    await self._write_round()
                    on_durable()
                else:
                    await self._arrived.next()
        except JournalError as error:
            self._failure = str(error)
            raise
        finally:
            if self._making_ahead is not None:
                self._making_ahead.cancel()
            if self._durable_timer is not None:
                self._durable_timer.cancel()

    def close(self) -> None:
        """Close the files. What is still buffered is lost, and was never acknowledged."""
        self._failure = self._failure or "closed"
        making = self._making_ahead
        if making is not None and _has_result(making):
            making.result().close()
        for file in (self._file, self._ahead, self._durable_file):
            if file is not None:
                file.close()
        self._ahead = None

    def _declare(self, metrics: Metrics) -> None:
        self._sync_timing = metrics.timing(
            "nodestate_replication_journal_sync_seconds",
            "How long it took to write and sync one round of the journal.",
        )
        self._written_bytes = metrics.counter(
            "nodestate_replication_journal_written_bytes_total",
            "Bytes written to the journal.",
        )
        metrics.gauge(
            "nodestate_replication_journal_buffered_bytes",
            "Bytes that wait to be written to the journal.",
            lambda: float(self._buffered_bytes),
        )
        metrics.gauge(
            "nodestate_replication_journal_disk_bytes",
            "Bytes that the files of the journal take.",
            lambda: float(self.disk_bytes()),
        )

    def _ahead_bytes(self) -> int:
        making = self._making_ahead
        if making is not None and _has_result(making):
            return self._segment_bytes
        return self._ahead.size() if self._ahead is not None else 0

    def _log_end(self) -> LogBase:
        if not self._entries:
            return self._base
        return LogBase(self._entries[-1].index, self._entries[-1].term)

    def _let_go_to(self, index: int) -> None:
        """Drop the entries up to `index` from memory; the log then begins after `index`."""
        if index <= self._base.index:
            return
        base = LogBase(index, self.term_at(index))
        count = index - self._base.index
        del self._entries[:count]
        del self._positions[:count]
        self._base = base

    def _can_spare_first(self, keep_from: int) -> bool:
        """Say whether recovery can do without the oldest segment.

        It can under two conditions. A later segment's header, which has the log's end and the hard
        state, is durable. And the snapshot covers every entry that was ever in the oldest segment.
        """
        first = self._segments[0] if self._segments else None
        return (
            first is not None
            and first.number < self._sparing_number
            and first.highest_index < keep_from
        )

    def _offset_of(self, index: int) -> int:
        offset = index - self._base.index - 1
        assert 0 <= offset < len(self._entries), index
        return offset

    def _check_usable(self) -> None:
        if self._failure:
            raise JournalError(
                f"the journal cannot be changed any more: {self._failure}"
            )

    def _buffer_change(self, kind: RecordKind, payload: bytes) -> None:
        self._position += 1
        self._buffer.append(_Change(kind, payload, self._log_end()))
        self._buffered_bytes += RECORD_BYTES_MIN + len(payload)
        self._arrived.set()

    async def _write_round(self) -> None:
        """Write and sync the buffered changes that fit into one segment; the rest stay buffered."""
        needed_bytes = self._next_bytes()
        if self._file is None or not self._fits(self._offset + needed_bytes):
            await self._begin_segment(needed_bytes)
        file = self._file
        assert file is not None
        offset = self._offset
        writing = self._take_round()
        started_s = self._clock.monotonic_s()
        note = self._durable_file, encode_durable(writing.last_position)
        await file.write_and_sync(offset, writing.data, trailer=writing.mark, note=note)
        self._sync_timing.observe(self._clock.monotonic_s() - started_s)
        self._written_bytes.add(len(writing.data))
        self._segments[-1].note_written(writing.data)
        self._durable_position = writing.last_position
        if offset == 0:
            self._sparing_number = self._number
        self._make_segment_ahead()
        if self._durable_timer is None:
            self._durable_timer = self._clock.call_later(
                DURABLE_SYNC_S, self._on_durable_file_due
            )

    def _on_durable_file_due(self) -> None:
        self._durable_timer = None
        self._is_durable_file_due = True
        self._arrived.set()

    def _write_now(self) -> None:
        """Write and sync the single buffered change, blocking the event loop; for start-up."""
        needed_bytes = self._next_bytes()
        if not self._fits(self._offset + needed_bytes):
            self._begin_segment_now(needed_bytes)
        assert self._file is not None
        offset = self._offset
        writing = self._take_round()
        assert not self._buffer
        self._file.write_and_sync_now(offset, writing.data, trailer=writing.mark)
        self._segments[-1].note_written(writing.data)
        self._durable_position = writing.last_position
        if offset == 0:
            self._sparing_number = self._number

    def _next_bytes(self) -> int:
        """Return the size of the next record."""
        change = self._buffer[0]
        if isinstance(change, Entry):
            return ENTRY_OVERHEAD_BYTES + len(change.body)
        return RECORD_BYTES_MIN + len(change.payload)

    def _take_round(self) -> _Round:
        """Take the changes for one write from the buffer, and encode them.

        The offset in the segment advances as if they were written already.
        """
        parts: list[bytes] = []
        # Every earlier round is durable, since there is one in flight at a time.
        synced = position = self._durable_position
        start = self._offset
        highest_index = self._segments[-1].highest_index
        if start == 0:
            parts.append(self._encode_header(synced))
            self._offset += len(parts[0])
        buffer, number = self._buffer, self._number
        first_offset = offset = self._offset
        round_end = start + ROUND_BYTES_MAX
        file_end = self._file_bytes - RECORD_BYTES_MIN  # room for the closing mark
        while buffer and offset < round_end:
            change = buffer[0]
            if isinstance(change, Entry):
                end = offset + ENTRY_OVERHEAD_BYTES + len(change.body)
                if end > file_end:
                    break
                position += 1
                parts.append(
                    encode_entry_head(change, position, synced, number, offset)
                )
                parts.append(change.body)
                self._written_log_end = change
                if change.index > highest_index:
                    highest_index = change.index
            else:
                end = offset + RECORD_BYTES_MIN + len(change.payload)
                if end > file_end:
                    break
                position += 1
                kind, payload, self._written_log_end = change
                parts.append(self._encode(kind, payload, position, synced))
                if kind is RecordKind.HARD_STATE:
                    self._written_hard_state = decode_hard_state(payload)
                elif kind is RecordKind.SNAPSHOT:
                    highest_index = max(highest_index, change.log_end.index)
            buffer.popleft()
            self._offset = offset = end
        self._buffered_bytes -= offset - first_offset
        assert position > synced
        self._segments[-1].highest_index = highest_index
        mark = self._encode(RecordKind.SYNCED, b"", position, position)
        return _Round(b"".join(parts), mark, position)

    def _encode(
        self, kind: RecordKind, payload: bytes, position: int, synced: int
    ) -> bytes:
        return encode_record(
            kind,
            payload,
            position=position,
            synced=synced,
            number=self._number,
            offset=self._offset,
        )

    def _encode_header(self, position: int) -> bytes:
        log_end = self._written_log_end
        header = Segment(
            self._number,
            self._file_bytes,
            self._written_hard_state,
            LogBase(log_end.index, log_end.term),
        )
        return self._encode(
            RecordKind.SEGMENT, encode_segment(header), position, position
        )

    def _fits(self, end: int) -> bool:
        """Say whether a record may end at offset `end`: the closing mark must fit after it."""
        return end + RECORD_BYTES_MIN <= self._file_bytes

    async def _begin_segment(self, needed_bytes: int) -> None:
        """Switch to the next segment, which is made larger if the next record needs more room."""
        bytes_min = SEGMENT_BYTES_MIN + needed_bytes
        if self._making_ahead is not None:
            # Usually ready by now. If it failed, a new file is made below.
            await asyncio.wait([self._making_ahead])
            if _has_result(self._making_ahead):
                self._ahead = self._making_ahead.result()
            self._making_ahead = None
        name = segment_name(self._number + 1)
        if self._ahead is not None and await self._loss_of(name, self._ahead.stamp()):
            # The file is still blank, so nothing is lost with it.
            self._ahead.close()
            self._ahead = None
        file = self._take_ahead(bytes_min)
        if file is None:
            bytes_allocated = max(self._segment_bytes, bytes_min)
            file = await self._disk.prepare_file(name, bytes_allocated)
        self._use_segment(file)

    def _begin_segment_now(self, needed_bytes: int) -> None:
        bytes_min = SEGMENT_BYTES_MIN + needed_bytes
        file = self._take_ahead(bytes_min)
        if file is None:
            bytes_allocated = max(self._segment_bytes, bytes_min)
            name = segment_name(self._number + 1)
            file = self._disk.create_file(name, bytes_allocated)
        self._use_segment(file)

    def _take_ahead(self, bytes_min: int) -> DiskFile | None:
        """Return the preallocated segment, unless it is too small."""
        ahead, self._ahead = self._ahead, None
        if ahead is not None and ahead.size() < bytes_min:
            ahead.close()
            return None
        return ahead

    def _use_segment(self, file: DiskFile) -> None:
        if self._file is not None:
            self._file.close()
        self._file, self._file_bytes, self._offset = file, file.size(), 0
        self._number += 1
        self._segments.append(SegmentUse(self._number, file.stamp(), 0))

    def _make_segment_ahead(self) -> None:
        """Preallocate the next segment once the current segment is half full."""
        if self._ahead is not None or self._making_ahead is not None:
            return
        if self._offset < self._file_bytes // 2:
            return
        name = segment_name(self._number + 1)
        self._making_ahead = asyncio.get_running_loop().create_task(
            self._disk.prepare_file(name, self._segment_bytes),
            name="journal segment ahead",
        )


def _has_result(task: asyncio.Task[DiskFile]) -> bool:
    """Say whether the task has succeeded; this also marks its exception, if any, as retrieved."""
    return task.done() and not task.cancelled() and task.exception() is None
