"""Reads the journal when a server starts, and finds where its next record goes.

A torn tail is cut, and damage is refused: `recover` says how the two are told apart. `journal`
describes the files, and writes them from then on.
"""

import zlib
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Never

import msgspec
import structlog

from nodestate.errors import CorruptRecordError
from nodestate.ports import Disk, DiskFile, FileStamp
from nodestate.storage.records import (
    DURABLE_FILE,
    RECORD_BYTES_MIN,
    SEGMENT_BYTES_MIN,
    Entry,
    HardState,
    JournalRecord,
    LogBase,
    RecordFault,
    RecordKind,
    Segment,
    SegmentScan,
    decode_durable,
    decode_entry,
    decode_hard_state,
    decode_record,
    decode_segment,
    decode_snapshot_mark,
    decode_truncation,
    encode_durable,
    encode_record,
    present_segments,
    scan_segment,
    segment_name,
)

log = structlog.get_logger(__name__)

FIRST_SEGMENT: Final = 1
_UNKNOWN: Final = -1
_ADVICE: Final = (
    "the journal is left as it is and must not be edited: "
    "if a majority of the servers is sound, "
    "replace this server (remove it, and add one with an empty data directory)"
)


class SegmentUse(msgspec.Struct, gc=False):
    """What the journal knows about one of its segment files.

    `stamp` is the file's inode and size. `highest_index` is the highest log index in the segment,
    or 0 if there is none; truncated entries and snapshot marks count too. `checksum` covers the
    file's first `written_bytes`, which end before the closing mark.
    """

    number: int
    stamp: FileStamp
    highest_index: int
    written_bytes: int = 0
    checksum: int = 0

    def note_written(self, data: bytes | memoryview) -> None:
        self.written_bytes += len(data)
        self.checksum = zlib.crc32(data, self.checksum)


class ShortJournalError(CorruptRecordError):
    """The journal is valid up to `last_index`, but the file `durable` says that it was longer."""

    def __init__(self, text: str, last_index: int) -> None:
        super().__init__(text)
        self.last_index = last_index


class Recovered:
    """The result of `recover`: what a journal holds, and where its next record goes.

    `file` is the segment in use, or `None` if nothing was ever written. `ahead` is the next
    segment, if it was preallocated and is still blank. `durable_file` is set once `recover`
    returns. `is_old_format` says that the segment in use has format 1, whose header does not say
    where the log ends.
    """

    def __init__(self) -> None:
        self.base = LogBase(0, 0)
        self.entries: list[Entry] = []
        self.positions: list[int] = []
        self.hard_state = HardState(0, None)
        self.position = 0
        self.segments: list[SegmentUse] = []
        self.number = FIRST_SEGMENT - 1
        self.file: DiskFile | None = None
        self.offset = 0
        self.is_old_format = False
        self.ahead: DiskFile | None = None
        self.durable_file: DiskFile | None = None
        # Entries up to here cannot be read any more: a snapshot must cover them.
        self._index_to_cover = 0
        self._marked_index = 0

    def close(self) -> None:
        for file in (self.file, self.ahead, self.durable_file):
            if file is not None:
                file.close()

    def begin_late(self, header: Segment, position: int) -> None:
        """Start from the header of the oldest segment left, after earlier ones were removed."""
        self.position = position
        self.hard_state = header.hard_state
        self._rebase(header.log_end or LogBase(_UNKNOWN, _UNKNOWN))

    def agrees_on_log_end(self, log_end: LogBase | None) -> bool:
        """Say whether `log_end`, from a segment's header, matches the records replayed so far.

        If the end of the log was not known yet, `log_end` is adopted.
        """
        if log_end is None or log_end == self._log_end():
            return True
        index, term = self._log_end()
        if self.entries or term != _UNKNOWN or index not in (_UNKNOWN, log_end.index):
            return False
        self._rebase(log_end)
        return True

    def replay(
        self, number: int, stamp: FileStamp, records: Sequence[JournalRecord]
    ) -> None:
        """Replay one segment's records in order."""
        highest_index = 0
        for record in records:
            highest_index = max(highest_index, self._replay_record(record))
        self.number = number
        self.segments.append(SegmentUse(number, stamp, highest_index))

    def settle_base(self, snapshot: LogBase | None) -> str:
        """Determine the log's base; return "" on success, or else describe the gap before the log.

        The base is the entry just before the log's first. There is a gap if `snapshot` does not
        cover all entries that the log lacks, or if the journal does not say where the log begins.
        No entry after the snapshot is lost.
        """
        covered = snapshot or LogBase(0, 0)
        if self.base.index == _UNKNOWN:
            return "nothing in it says where the log was"
        if self._index_to_cover > covered.index:
            return f"what follows needs a snapshot up to index {self._index_to_cover}"
        if self.base.term != _UNKNOWN:
            return ""
        if self.base.index == 0:
            self.base = LogBase(0, 0)
        elif self.base.index == covered.index:
            self.base = covered
        elif self.entries:
            first = self.entries.pop(0)
            self.positions.pop(0)
            self.base = LogBase(first.index, first.term)
        else:
            # The log ends before the snapshot does, and will be replaced by it.
            self.base = LogBase(self.base.index, 0)
        return ""

    def _replay_record(self, record: JournalRecord) -> int:
        """Replay a record, and return its index if it is an entry or a snapshot mark, else 0."""
        index = 0
        if record.kind == RecordKind.ENTRY:
            entry = decode_entry(record.payload)
            index = entry.index
            if self.base.index == _UNKNOWN:
                self._rebase(LogBase(index - 1, _UNKNOWN))
            assert index == self._log_end().index + 1, index
            self.entries.append(entry)
            self.positions.append(record.position)
        elif record.kind == RecordKind.TRUNCATE:
            self._truncate(decode_truncation(record.payload))
        elif record.kind == RecordKind.SNAPSHOT:
            base = decode_snapshot_mark(record.payload)
            index = self._marked_index = base.index
            self._rebase(base)
        elif record.kind == RecordKind.HARD_STATE:
            self.hard_state = decode_hard_state(record.payload)
        self.position = record.position
        return index

    def _log_end(self) -> LogBase:
        if not self.entries:
            return self.base
        return LogBase(self.entries[-1].index, self.entries[-1].term)

    def _truncate(self, index: int) -> None:
        assert index > self._marked_index, index
        if index <= self.base.index or self.base.index == _UNKNOWN:
            # The entries were in segments that were removed; their replacements follow.
            self._rebase(LogBase(index - 1, _UNKNOWN))
            return
        kept_count = index - 1 - self.base.index
        del self.entries[kept_count:]
        del self.positions[kept_count:]

    def _rebase(self, base: LogBase) -> None:
        self.base = base
        self._index_to_cover = max(self._index_to_cover, base.index)
        self.entries.clear()
        self.positions.clear()


class _SegmentRead(NamedTuple):
    """One segment as it was read."""

    name: str
    file: DiskFile
    data: bytes
    scan: SegmentScan


def recover(
    disk: Disk,
    snapshot: LogBase | None = None,
    check_first: Callable[[Entry], None] = lambda _: None,
) -> Recovered:
    """Read every segment, cut a torn tail, and make what was kept durable.

    A bad record after everything that is known to have been durable is a torn tail: it was never
    acknowledged, and is cut. A bad record is damage if a later record, a segment's header or the
    file `durable` says that the record was durable. Damage raises `CorruptRecordError`, and nothing
    on disk is changed: a server must not go on without data that it has acknowledged.

    `snapshot` is the last entry of the newest durable and verified snapshot. The recovered log
    begins at or before that entry. If installing the snapshot was interrupted, the log may end
    before that entry or hold other entries: the snapshot then replaces the log.

    `check_first` gets entry 1, if the log still has it, and may raise before anything is changed.
    """
    recovered = Recovered()
    last: _SegmentRead | None = None
    torn_at_start: _SegmentRead | None = None
    numbers = _segment_numbers(disk.names(), snapshot)
    try:
        for number in numbers:
            segment = _read_segment(disk, number, recovered, last)
            if segment.scan.end > 0:
                last = segment
            elif not segment.scan.is_blank:
                torn_at_start = segment
        if recovered.entries and recovered.entries[0].index == 1:
            check_first(recovered.entries[0])
        _check_base(recovered, numbers, snapshot)
        _check_durable(disk, recovered)
        # Nothing is written before all of it has been read and found to be in order.
        if last is not None:
            _settle(last, recovered)
        if torn_at_start is not None:
            # The very first write to this segment was torn: wipe it.
            _log_cut(torn_at_start)
            torn_bytes = torn_at_start.scan.used
            torn_at_start.file.write_and_sync_now(0, bytes(torn_bytes))
        disk.replace_file(DURABLE_FILE, encode_durable(recovered.position))
        recovered.durable_file = disk.open_file(DURABLE_FILE)
    except BaseException:
        recovered.close()
        raise
    return recovered


def _segment_numbers(names: Sequence[str], snapshot: LogBase | None) -> list[int]:
    numbers = present_segments(names)
    first = numbers[0] if numbers and snapshot is not None else FIRST_SEGMENT
    for expected, number in enumerate(numbers, first):
        if number != expected:
            missing = segment_name(expected)
            raise CorruptRecordError(
                f"{missing} is missing, but {segment_name(number)} is there; {_ADVICE}"
            )
    return numbers


def _check_base(
    recovered: Recovered, numbers: Sequence[int], snapshot: LogBase | None
) -> None:
    """Refuse a journal with a gap between the snapshot and its first entry."""
    if recovered.file is None:
        if snapshot is not None:
            # Every snapshot is written from a log, so the journal with the vote is lost.
            raise CorruptRecordError(
                f"a snapshot up to index {snapshot.index} is there, but "
                f"{segment_name(numbers[0] if numbers else FIRST_SEGMENT)} is missing "
                f"or blank; {_ADVICE}"
            )
        return
    uncovered = recovered.settle_base(snapshot)
    if uncovered:
        covered = (
            f"the newest ends at {snapshot.index}" if snapshot else "there is none"
        )
        _refuse(segment_name(numbers[0]), 0, f"{uncovered}, but {covered}")


def _check_durable(disk: Disk, recovered: Recovered) -> None:
    """Refuse a journal that ends before what is known to have been durable."""
    content = disk.read_file(DURABLE_FILE)
    if content is None:
        # The directory is new, or was last used by a version without this file.
        return
    durable = decode_durable(content)
    if isinstance(durable, RecordFault):
        # The journal itself is valid, and a damaged `durable` is no evidence that it has lost data.
        log.warning("file cannot be read", file=DURABLE_FILE, reason=durable.reason)
    elif recovered.position < durable:
        text = _refusal(
            segment_name(max(recovered.number, FIRST_SEGMENT)),
            recovered.offset,
            f"the journal ends with position {recovered.position}, but was durable up"
            f" to {durable}, says file {DURABLE_FILE!r}",
        )
        raise ShortJournalError(text, recovered.base.index + len(recovered.entries))


def _read_segment(
    disk: Disk, number: int, recovered: Recovered, previous: _SegmentRead | None
) -> _SegmentRead:
    """Read and check one segment, and replay its records."""
    name = segment_name(number)
    file = disk.open_file(name)
    try:
        data = file.read(0, file.size())
        if number != FIRST_SEGMENT and not recovered.segments:
            _begin_late(name, data, number, recovered)
        scan = scan_segment(data, number, recovered.position)
        segment = _SegmentRead(name, file, data, scan)
        _check_follows(segment, recovered, previous)
        _check_segment(segment, number, recovered)
    except BaseException:
        file.close()
        raise
    if scan.end == 0:
        recovered.ahead = file
        return segment
    if recovered.file is not None:
        recovered.file.close()
    recovered.file, recovered.offset = file, scan.end
    recovered.replay(number, file.stamp(), scan.records)
    recovered.segments[-1].note_written(memoryview(data)[: scan.end])
    return segment


def _begin_late(name: str, data: bytes, number: int, recovered: Recovered) -> None:
    """Start from the oldest segment that is left, after others were removed."""
    record = decode_record(data, 0, number)
    if isinstance(record, RecordFault):
        _refuse(name, 0, f"{record.reason}; the segments before it are gone")
    if record.kind != RecordKind.SEGMENT:
        _refuse(name, 0, f"kind {record.kind} in the wrong place")
    header = decode_segment(record.payload)
    if isinstance(header, RecordFault):
        _refuse(name, 0, header.reason)
    recovered.begin_late(header, record.position)


def _check_follows(
    segment: _SegmentRead, recovered: Recovered, previous: _SegmentRead | None
) -> None:
    """Raise `CorruptRecordError` if `segment` proves that the previous segment lost records.

    A segment is first written only when the whole previous segment is durable, and is preallocated
    only when the previous segment is in use.
    """
    if recovered.ahead is not None:
        _refuse(segment.name, 0, "the segment before it is blank")
    if previous is None or not previous.scan.fault:
        return
    # A closing mark is never synced and may be torn; every other record is longer. If more than the
    # mark is lost, the next segment's header or the size of the file reveals it.
    if previous.scan.used - previous.scan.end <= RECORD_BYTES_MIN:
        return
    if not segment.scan.is_blank:
        reason = f"{previous.scan.fault}, but {segment.name} has been begun"
        _refuse(previous.name, previous.scan.end, reason)


def _check_segment(segment: _SegmentRead, number: int, recovered: Recovered) -> None:
    name, _, data, scan = segment
    if len(data) < SEGMENT_BYTES_MIN:
        _refuse(name, len(data), f"expected {SEGMENT_BYTES_MIN} bytes at least")
    if scan.synced > scan.position:
        reason = scan.fault or "no record"
        _refuse(
            name,
            scan.end,
            f"{reason}; position {scan.position + 1} belongs here and was durable, "
            f"as was every one up to {scan.synced}",
        )
    if scan.end == 0:
        return
    header = decode_segment(scan.records[0].payload)
    if isinstance(header, RecordFault):
        _refuse(name, 0, header.reason)
    if header.number != number:
        _refuse(name, 0, f"segment {header.number}, expected {number}")
    if header.segment_bytes != len(data):
        reason = f"the file has {len(data)} bytes, expected {header.segment_bytes}"
        _refuse(name, min(len(data), header.segment_bytes), reason)
    if header.hard_state != recovered.hard_state:
        reason = f"{header.hard_state}, expected {recovered.hard_state}"
        _refuse(name, 0, reason)
    if not recovered.agrees_on_log_end(header.log_end):
        _refuse(name, 0, f"{header.log_end} is not where the log was before it")
    recovered.is_old_format = header.log_end is None


def _settle(segment: _SegmentRead, recovered: Recovered) -> None:
    """Make the last segment's valid records durable, and overwrite its torn tail with zeros.

    Records that are not proven durable may be only in the page cache, and an earlier failed sync
    may have marked their pages clean. So they are written again, the same bytes in the same place.
    The torn tail is overwritten because parts of it could otherwise be taken for records later.
    """
    scan = segment.scan
    start = _unproven_offset(scan)
    kept = segment.data[start : scan.end]
    if not kept and not scan.fault:
        return
    if scan.fault:
        _log_cut(segment)
    wiped_bytes = scan.used - scan.end if scan.fault else 0
    segment.file.write_and_sync_now(start, kept + bytes(max(wiped_bytes, 0)))
    mark = encode_record(
        RecordKind.SYNCED,
        b"",
        position=recovered.position,
        synced=recovered.position,
        number=recovered.number,
        offset=scan.end,
    )
    segment.file.write_and_sync_now(scan.end, b"", trailer=mark)


def _unproven_offset(scan: SegmentScan) -> int:
    """Return the offset of the first record that no later record proves durable."""
    offset = 0
    for record in scan.records[1:]:
        if record.position > scan.synced:
            break
        offset = record.end
    return offset


def _log_cut(segment: _SegmentRead) -> None:
    log.warning(
        "journal tail cut",
        file=segment.name,
        offset_bytes=segment.scan.end,
        cut_bytes=segment.scan.used - segment.scan.end,
        reason=segment.scan.fault,
        last_position=segment.scan.position,
    )


def _refuse(name: str, offset: int, reason: str) -> Never:
    raise CorruptRecordError(_refusal(name, offset, reason))


def _refusal(name: str, offset: int, reason: str) -> str:
    return f"{name}, byte {offset}: {reason}; {_ADVICE}"
