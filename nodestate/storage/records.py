"""Encodes and decodes the records of the journal, without any I/O.

A record consists of a magic number, a checksum, the payload's length, the record's kind, its
position (the sequence number of the change), the position up to which the journal was durable when
the record was written, and the payload.

A segment is one file of the journal. It has a header record, then one record for each change, and
last a closing mark: a `SYNCED` record, which the next write overwrites. `scan_segment` decides how
much of a damaged segment can be used.
"""

import re
import struct
import zlib
from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta

FORMAT_VERSION: Final = 2
"""The version that is written. Version 1 is still read; its segment headers lack the log's end."""
SEGMENT_BYTES_MIN: Final = 1024
"""The minimum size of a segment file. Any header fits into it; a shorter file has lost its end."""
PAYLOAD_BYTES_MAX: Final = 16 << 20
"""The maximum size of a record's payload.

It is twice what a network frame may carry, so that any entry from a peer can be stored.
"""
VOTE_BYTES_MAX: Final = 255
DURABLE_FILE: Final = "durable"

Natural = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]

_SEGMENT_NAME: Final = re.compile(r"^journal-(\d{8})\.log$")
_MAGIC: Final = b"\xf1nsR"
_HEADER: Final = struct.Struct("<4sIIBQQ")
_PLACE: Final = struct.Struct("<QQ")
_ENTRY: Final = struct.Struct("<QQ")
# The fields that the checksum covers, packed in one step: the record's segment number and offset
# (which are not stored), the header from the length on, and for an entry its index and term.
_CHECKED: Final = struct.Struct("<QQIBQQ")
_CHECKED_ENTRY: Final = struct.Struct("<QQIBQQQQ")
_CHECKED_FROM: Final = 8
_INDEX: Final = struct.Struct("<Q")
_SEGMENT: Final = struct.Struct("<IQQ")
_LOG_BASE: Final = struct.Struct("<QQ")
_HARD_STATE: Final = struct.Struct("<QB")
_ZEROS: Final = bytes(4096)

RECORD_BYTES_MIN: Final = _HEADER.size
ENTRY_OVERHEAD_BYTES: Final = _HEADER.size + _ENTRY.size


class RecordKind(IntEnum):
    """A record's type. The numbers are on disk and must never change."""

    SEGMENT = 1
    ENTRY = 2
    TRUNCATE = 3
    HARD_STATE = 4
    SYNCED = 5
    SNAPSHOT = 6


_KINDS: Final = frozenset(int(kind) for kind in RecordKind)
_ENTRY_KIND: Final = int(RecordKind.ENTRY)


class Entry(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """One entry of the log, with its fields in PySyncObj's order."""

    body: bytes
    index: Natural
    term: Natural


class LogBase(NamedTuple):
    """The index and term of the entry just before a log or a segment; (0, 0) if there is none.

    The same type also names the last entry that a snapshot covers.
    """

    index: Natural  # type: ignore[assignment]  # hides tuple.index, which nobody needs
    term: Natural


class HardState(NamedTuple):
    """The term and vote, which must survive a crash."""

    term: int
    voted_for: str | None


class Segment(NamedTuple):
    """The header of a segment, which is one file of the journal.

    `hard_state` and `log_end` are the term and vote, and the log's last entry, as they were before
    the segment's first change. `log_end` is `None` in a segment of format version 1.
    """

    number: int
    segment_bytes: int
    hard_state: HardState
    log_end: LogBase | None


class JournalRecord(NamedTuple):
    """A record whose checksum is right; `end` is the offset after it."""

    kind: int
    position: int
    synced: int
    payload: bytes
    end: int


class RecordFault(NamedTuple):
    """Why the bytes at an offset are not a valid record."""

    reason: str


class SegmentScan(NamedTuple):
    """The result of scanning one segment.

    `records` are the valid records, without the closing mark. `position` is the position of the
    last valid record, and `end` is the offset after that record. `fault` says what is wrong at
    `end`, or is "". `used` is the segment's length without trailing zeros. `synced` is the highest
    position that any valid record says was durable, including records after the fault.
    """

    records: list[JournalRecord]
    position: int
    end: int
    used: int
    synced: int
    fault: str

    @property
    def is_blank(self) -> bool:
        """Say whether nothing was ever written to the segment."""
        return self.used == 0


def segment_name(number: int) -> str:
    return f"journal-{number:08d}.log"


def present_segments(names: Sequence[str]) -> list[int]:
    """Return the numbers of the segments among the files, in order."""
    return sorted(int(match[1]) for match in map(_SEGMENT_NAME.match, names) if match)


def encode_record(
    kind: int, payload: bytes, *, position: int, synced: int, number: int, offset: int
) -> bytes:
    """Encode a record, whose checksum is valid only at `offset` of segment `number`."""
    checked = _CHECKED.pack(number, offset, len(payload), kind, position, synced)
    checksum = zlib.crc32(payload, zlib.crc32(checked)).to_bytes(4, "little")
    return b"".join((_MAGIC, checksum, checked[_PLACE.size :], payload))


def encode_entry_head(
    entry: Entry, position: int, synced: int, number: int, offset: int
) -> bytes:
    """Encode an entry's record without the entry's body, which the caller appends unchanged.

    Together they are the same bytes as from `encode_record`. This way takes fewer steps, and nearly
    all records are entries.
    """
    length = _ENTRY.size + len(entry.body)
    checked = _CHECKED_ENTRY.pack(
        number, offset, length, _ENTRY_KIND, position, synced, entry.index, entry.term
    )
    checksum = zlib.crc32(entry.body, zlib.crc32(checked)).to_bytes(4, "little")
    return _MAGIC + checksum + checked[_PLACE.size :]


def encode_durable(position: int) -> bytes:
    """Return the content of the file `durable`, which records the journal's durable position."""
    return encode_record(
        RecordKind.SYNCED, b"", position=position, synced=position, number=0, offset=0
    )


def decode_durable(data: bytes) -> int | RecordFault:
    """Return the position stored in the file `durable`, or why it cannot be read."""
    record = decode_record(data, 0, 0)
    return record if isinstance(record, RecordFault) else record.position


def record_bytes(data: bytes, offset: int) -> int:
    """Return how many bytes `decode_record` needs for the record at `offset`.

    If `data` ends before the record's header does, this is only the size of a header.
    """
    if offset + _HEADER.size > len(data):
        return _HEADER.size
    length: int = _HEADER.unpack_from(data, offset)[2]
    return _HEADER.size + min(length, PAYLOAD_BYTES_MAX)


def decode_record(
    data: bytes, offset: int, number: int, *, data_offset: int = 0
) -> JournalRecord | RecordFault:
    """Read the record at `offset` of `data`, or say what is wrong with it.

    `data` is segment `number`, from `data_offset` on.
    """
    start = offset + _HEADER.size
    if start > len(data):
        return RecordFault(f"the file ends at {len(data)}, inside a record's header")
    magic, checksum, length, kind, position, synced = _HEADER.unpack_from(data, offset)
    if magic != _MAGIC:
        return RecordFault(
            f"expected a record's mark {_MAGIC.hex()}, found {magic.hex()}"
        )
    if length > PAYLOAD_BYTES_MAX:
        return RecordFault(f"length {length}, at most {PAYLOAD_BYTES_MAX} expected")
    end = start + length
    if end > len(data):
        return RecordFault(f"length {length}, but the file ends at {len(data)}")
    view = memoryview(data)[offset + _CHECKED_FROM : end]
    found = zlib.crc32(view, zlib.crc32(_PLACE.pack(number, data_offset + offset)))
    if found != checksum:
        return RecordFault(f"checksum {found:08x}, expected {checksum:08x}")
    if kind not in _KINDS:
        return RecordFault(f"kind {kind} is unknown to this version")
    return JournalRecord(kind, position, synced, data[start:end], end)


def scan_segment(data: bytes, number: int, position: int) -> SegmentScan:
    """Decode and check a whole segment, whose first change follows the change at `position`.

    A record's checksum covers its segment number and offset. So a copy of a record inside an
    entry's body is never taken for a valid record, and neither is a record that the disk wrote to
    the wrong place.
    """
    used = _used_bytes(data)
    records: list[JournalRecord] = []
    offset, synced, fault = 0, 0, ""
    while offset < used and not fault:
        found = decode_record(data, offset, number)
        if isinstance(found, RecordFault):
            fault = found.reason
            break
        synced = max(synced, found.synced)
        fault = _order_fault(found, position, is_first=not records)
        if fault:
            break
        if found.kind == RecordKind.SYNCED:
            # The next write overwrites this closing mark, so no valid record can follow it.
            if found.end < used:
                fault = "bytes behind the closing mark"
            break
        records.append(found)
        position, offset = found.position, found.end
    if fault:
        synced = max(synced, _furthest_synced(data, offset, number, position))
    return SegmentScan(records, position, offset, used, synced, fault)


def decode_entry(payload: bytes) -> Entry:
    index, term = _ENTRY.unpack_from(payload)
    return Entry(payload[_ENTRY.size :], index, term)


def encode_truncation(index: int) -> bytes:
    """Return the payload that removes the entries from `index` on."""
    return _INDEX.pack(index)


def decode_truncation(payload: bytes) -> int:
    """Return the index of the first entry that a truncation removes."""
    (index,) = _INDEX.unpack(payload)
    return int(index)


def encode_snapshot_mark(base: LogBase) -> bytes:
    """Return the payload that replaces all entries by a snapshot up to `base`."""
    return _LOG_BASE.pack(*base)


def decode_snapshot_mark(payload: bytes) -> LogBase:
    """Return the last entry of the snapshot that replaced all entries."""
    return LogBase(*_LOG_BASE.unpack(payload))


def encode_hard_state(hard_state: HardState) -> bytes:
    """Return the payload of a term and a vote."""
    term, voted_for = hard_state
    has_voted = voted_for is not None
    return _HARD_STATE.pack(term, has_voted) + (voted_for or "").encode()


def decode_hard_state(payload: bytes) -> HardState:
    """Read a term and a vote."""
    term, has_voted = _HARD_STATE.unpack_from(payload)
    voted_for = payload[_HARD_STATE.size :].decode() if has_voted else None
    return HardState(term, voted_for)


def encode_segment(segment: Segment) -> bytes:
    """Return the payload that every segment starts with."""
    assert segment.log_end is not None
    return b"".join(
        (
            _SEGMENT.pack(FORMAT_VERSION, segment.number, segment.segment_bytes),
            _LOG_BASE.pack(*segment.log_end),
            encode_hard_state(segment.hard_state),
        )
    )


def decode_segment(payload: bytes) -> Segment | RecordFault:
    """Decode a segment header; a `RecordFault` if its format is unknown."""
    version, number, segment_bytes = _SEGMENT.unpack_from(payload)
    start, log_end = _SEGMENT.size, None
    if version not in (1, FORMAT_VERSION):
        return RecordFault(
            f"journal format {version}, this version reads 1 to {FORMAT_VERSION}"
        )
    if version > 1:
        log_end = LogBase(*_LOG_BASE.unpack_from(payload, start))
        start += _LOG_BASE.size
    hard_state = decode_hard_state(payload[start:])
    return Segment(number, segment_bytes, hard_state, log_end)


def _used_bytes(data: bytes) -> int:
    """Return the length without trailing zeros.

    A plain `rstrip` would take 0.1 s for a new segment.
    """
    end = len(data)
    while data.endswith(_ZEROS, 0, end):
        end -= len(_ZEROS)
    start = max(end - len(_ZEROS), 0)
    return start + len(data[start:end].rstrip(b"\0"))


def _order_fault(record: JournalRecord, position: int, *, is_first: bool) -> str:
    """Return why a valid record cannot come next after `position`, or "" if it can."""
    if is_first != (record.kind == RecordKind.SEGMENT):
        return f"kind {record.kind} in the wrong place"
    # The header and the closing mark are no changes: they repeat the last position.
    is_change = record.kind not in (RecordKind.SEGMENT, RecordKind.SYNCED)
    expected = position + is_change
    if record.position != expected:
        return f"position {record.position}, expected {expected}"
    return ""


def _furthest_synced(data: bytes, start: int, number: int, position: int) -> int:
    """Return the highest `synced` of any valid record from `start` on.

    Only plausible positions are decoded, which keeps the search cheap when a body is
    full of magic numbers. `data` is the whole segment: a record may end in zeros.
    """
    highest = position + (len(data) - start) // _HEADER.size + 1
    furthest = 0
    offset = data.find(_MAGIC, start)
    while offset >= 0:
        if offset + _HEADER.size > len(data):
            break
        if position <= _HEADER.unpack_from(data, offset)[4] <= highest:
            found = decode_record(data, offset, number)
            if isinstance(found, JournalRecord):
                furthest = max(furthest, found.synced)
        offset = data.find(_MAGIC, offset + 1)
    return furthest
