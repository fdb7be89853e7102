"""Reads a journal's records, also while its server runs, and follows the records added later.

Unlike a server's start, the reader repairs nothing: it yields the records up to the first
fault, and then the fault.
"""

from collections.abc import Generator, Iterator
from contextlib import ExitStack
from typing import Final

import msgspec

from nodestate.errors import JournalError
from nodestate.model.text import nomad_name
from nodestate.storage.read_only import NoJournalError, OpenFile, ReadableDirectory
from nodestate.storage.records import (
    DURABLE_FILE,
    RECORD_BYTES_MIN,
    JournalRecord,
    RecordFault,
    RecordKind,
    SegmentScan,
    decode_durable,
    decode_record,
    decode_segment,
    present_segments,
    record_bytes,
    scan_segment,
    segment_name,
)

PIECE_BYTES: Final = 16 << 10
"""How much is read at once in search of new records. A longer record is read whole."""


class FaultFound(msgspec.Struct, frozen=True, kw_only=True, rename=nomad_name):
    """A fault that stopped the reading of a journal: where it is, and what is wrong.

    If `was_durable`, data that had been synced is damaged, and the server will not start. Otherwise
    the fault is a write that is under way, or a torn write that the next start cuts off.
    """

    file: str
    offset: int
    reason: str
    was_durable: bool

    def as_damage(self) -> str:
        return (
            f"{self.file}, byte {self.offset}: {self.reason}; "
            "what is here and further on was durable and is damaged or missing"
        )


class _Place(msgspec.Struct):
    """The reader's progress in one segment.

    The segment's file is kept open, because a compaction may remove it.
    """

    number: int
    file: OpenFile
    position_before: int
    offset: int
    position: int


class JournalReader:
    """Reads one journal from its oldest segment on; each `read` resumes after the previous one.

    If a compaction removes segments before they are read, the reader goes on with the oldest
    segment that is left. The position in that segment's header then shows the gap.
    """

    def __init__(self, directory: ReadableDirectory) -> None:
        self._directory = directory
        self._place: _Place | None = None

    def close(self) -> None:
        """Close the open segment. The next `read` begins with the oldest one."""
        if self._place is not None:
            self._place.file.close()
            self._place = None

    def read(self) -> Iterator[JournalRecord | FaultFound]:
        """Yield the records that no earlier call has yielded, and then the fault, if any.

        Raises `JournalError` if there is no journal, or a file cannot be read.
        """
        # Read the durable position before the segments: a running server advances it meanwhile.
        durable = self.durable_position()
        if self._place is not None:
            yield from _added_records(self._place)
            if durable is not None and durable <= self._place.position:
                return
        suspected = None
        while fault := (yield from self._scan_segments(durable)):
            # While the server writes, a scan can miss a record, and then meet a later record which
            # says that the missed one was durable. The next scan finds the missed record. So only a
            # fault that is found twice is real damage.
            if not fault.was_durable or (fault.file, fault.offset) == suspected:
                yield fault
                return
            suspected = fault.file, fault.offset

    def durable_position(self) -> int | None:
        """Return the position in the file `durable`, or `None` if it is missing or damaged."""
        durable = decode_durable(self._directory.read_file(DURABLE_FILE) or b"")
        return None if isinstance(durable, RecordFault) else durable

    def _scan_segments(
        self, durable: int | None
    ) -> Generator[JournalRecord, None, FaultFound | None]:
        """Check the open segment and all later ones, and yield their new records."""
        numbers = self._numbers_left()
        position = None if self._place is None else self._place.position_before
        end_file = segment_name(numbers[0])
        end_offset = 0
        fault: FaultFound | None = None
        for expected, number in enumerate(numbers, numbers[0]):
            name = segment_name(number)
            if number != expected:
                reason = f"missing, but {name} is there"
                return _damage(segment_name(expected), 0, reason)
            with ExitStack() as unless_kept:
                file = self._open(number, unless_kept)
                if file is None:
                    return _damage(name, 0, "missing")
                data = file.read(0, file.size())
                position_before = _position_before(data, number, position)
                scan = scan_segment(data, number, position_before)
                if scan.is_blank:
                    # Only the last segment may be blank: it was preallocated.
                    if number != numbers[-1]:
                        fault = _damage(name, 0, "blank, but not the last segment")
                    break
                if fault is not None:
                    # A segment is begun only when the previous one is durable. So the previous
                    # segment's fault is damage, and not a torn write.
                    return msgspec.structs.replace(fault, was_durable=True)
                if scan.records:
                    unless_kept.pop_all()
                    yield from self._move_to(number, file, position_before, scan)
            position = scan.position
            end_file = name
            end_offset = scan.end
            fault = _fault_of(name, data, scan)
            if fault is not None and fault.was_durable:
                break
            if _is_closing_mark_torn(scan) and number != numbers[-1]:
                fault = None
        if fault is not None and fault.was_durable:
            return fault
        return _lost_end(durable, position or 0, end_file, end_offset) or fault

    def _numbers_left(self) -> list[int]:
        """Return the numbers of the open segment and of the later ones."""
        numbers = present_segments(self._directory.names())
        if not numbers:
            raise NoJournalError("there is no journal")
        if self._place is None or numbers[0] > self._place.number + 1:
            self.close()
            return numbers
        open_number = self._place.number
        return [open_number, *(one for one in numbers if one > open_number)]

    def _open(self, number: int, closing: ExitStack) -> OpenFile | None:
        """Return a segment's file, or `None` if the segment was removed after the listing."""
        if self._place is not None and self._place.number == number:
            return self._place.file
        name = segment_name(number)
        try:
            file = self._directory.open_file(name)
        except JournalError:
            if self._directory.read_file(name) is not None:
                raise
            return None
        closing.callback(file.close)
        return file

    def _move_to(
        self, number: int, file: OpenFile, position_before: int, scan: SegmentScan
    ) -> list[JournalRecord]:
        """Move to the end of a scanned segment, and return the records that were passed."""
        if self._place is None or self._place.number != number:
            self.close()
            self._place = _Place(number, file, position_before, 0, position_before)
        place = self._place
        passed = [one for one in scan.records if one.end > place.offset]
        if passed:
            place.offset = scan.end
            place.position = scan.position
        return passed


def _added_records(place: _Place) -> Iterator[JournalRecord]:
    """Yield the complete records after `place`, and advance `place` past them.

    Unlike a scan of the segment, this reads little more than the new records.
    """
    piece = b""
    piece_offset = place.offset
    while True:
        start = place.offset - piece_offset
        if len(piece) - start < record_bytes(piece, start):
            head = place.file.read(place.offset, RECORD_BYTES_MIN)
            piece = place.file.read(
                place.offset, max(record_bytes(head, 0), PIECE_BYTES)
            )
            piece_offset = place.offset
            start = 0
        record = decode_record(piece, start, place.number, data_offset=piece_offset)
        if isinstance(record, RecordFault) or record.kind == RecordKind.SYNCED:
            return
        if record.position != place.position + 1:
            return
        place.offset = piece_offset + record.end
        place.position = record.position
        yield record


def _lost_end(
    durable: int | None, position: int, name: str, offset: int
) -> FaultFound | None:
    """Return a fault if the journal ends before its recorded `durable` position.

    `position` is the last one that was read, and `name` and `offset` say where the reading ended.
    """
    if durable is None or durable <= position:
        return None
    reason = (
        f"the end is lost: position {position} is the last, but {durable} was durable"
    )
    return _damage(name, offset, reason)


def _position_before(data: bytes, number: int, position: int | None) -> int:
    """Return the position of the last change before segment `number`.

    That is `position`, where the previous segment ended. For the first segment `position` is
    `None`, and the result is read from the segment's header.
    """
    if position is not None:
        return position
    record = decode_record(data, 0, number)
    return 0 if isinstance(record, RecordFault) else record.position


def _fault_of(name: str, data: bytes, scan: SegmentScan) -> FaultFound | None:
    """Return the damage or torn write in a segment, `None` if the segment is sound."""
    if scan.records:
        header = decode_segment(scan.records[0].payload)
        if isinstance(header, RecordFault):
            return _damage(name, 0, header.reason)
        if header.segment_bytes != len(data):
            reason = f"{len(data)} bytes long, expected {header.segment_bytes}"
            return _damage(name, min(len(data), header.segment_bytes), reason)
    # A record says that more was durable than can be read: that is damage, not a torn write.
    if scan.synced > scan.position:
        return _damage(name, scan.end, scan.fault or "no record")
    if not scan.fault:
        return None
    return FaultFound(file=name, offset=scan.end, reason=scan.fault, was_durable=False)


def _is_closing_mark_torn(scan: SegmentScan) -> bool:
    """Say whether the bytes after a segment's last valid record fit into its closing mark.

    The closing mark is never synced, so it may be torn. That is no fault once the next segment is
    begun, because nothing needs the mark any more.
    """
    return scan.used - scan.end <= RECORD_BYTES_MIN


def _damage(name: str, offset: int, reason: str) -> FaultFound:
    return FaultFound(file=name, offset=offset, reason=reason, was_durable=True)
