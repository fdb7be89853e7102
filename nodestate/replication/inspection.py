"""Read a stopped server's journal, for `operator journal`.

Unlike a server's start, this module repairs nothing: it yields the entries up to the first
damage, and then reports the damage.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from nodestate.errors import JournalError
from nodestate.model.encoding import encode_json
from nodestate.model.secrets import redacted
from nodestate.model.text import nomad_name
from nodestate.raft import entries
from nodestate.raft.members import Configuration
from nodestate.raft.messages import Formation
from nodestate.storage.journal import DURABLE_FILE, present_segments, segment_name
from nodestate.storage.records import (
    RECORD_BYTES_MIN,
    Entry,
    JournalRecord,
    RecordFault,
    RecordKind,
    SegmentScan,
    decode_durable,
    decode_entry,
    decode_record,
    decode_segment,
    decode_snapshot_mark,
    decode_truncation,
    scan_segment,
)

_NAMES: Final = {
    entries.COMMAND: "command",
    entries.COMPRESSED_COMMAND: "command",
    entries.NOOP: "noop",
    entries.FORMATION: "formation",
    entries.CONFIGURATION: "configuration",
}


class JournalFiles(Protocol):
    """A data directory to read from."""

    def names(self) -> list[str]:
        """Return the names of the files."""

    def read_file(self, name: str) -> bytes | None:
        """Return the whole of a file, or `None` if there is none."""


class EntryFound(
    msgspec.Struct, frozen=True, kw_only=True, rename=nomad_name, omit_defaults=True
):
    """One journal entry, decoded for display.

    `position` is the number of the entry's record in the journal. `is_replaced` means that the
    entry was truncated later. `error` says why the body cannot be decoded.
    """

    index: int
    term: int
    position: int
    kind: str
    body_bytes: int
    is_replaced: bool = False
    body: Any = None
    error: str = ""


class FaultFound(msgspec.Struct, frozen=True, kw_only=True, rename=nomad_name):
    """Where and why reading stopped early.

    With `was_durable`, data that had been synced is damaged, and the server will not start.
    Otherwise the fault is a torn write at the journal's end, which the next start cuts off.
    """

    file: str
    offset: int
    reason: str
    was_durable: bool


def read_entries(files: JournalFiles) -> Iterator[EntryFound | FaultFound]:
    """Yield every entry in the journal's order, and then the fault that ended it, if any.

    Raises `JournalError` if there is no journal, or a file cannot be read. Reads the journal
    twice, because only later records tell which entries were replaced.
    """
    kept_positions = set(_positions_kept(files))
    for found in _read_records(files):
        if isinstance(found, FaultFound):
            yield found
        elif found.kind == RecordKind.ENTRY:
            yield _describe(
                decode_entry(found.payload),
                found.position,
                is_replaced=found.position not in kept_positions,
            )


class _KeptEntry(NamedTuple):
    entry_index: int
    position: int


def _positions_kept(files: JournalFiles) -> list[int]:
    """Return the positions of the entries that no later truncation or snapshot discarded.

    An entry that a snapshot covers counts as kept. Records after a fault are not read.
    """
    kept: list[_KeptEntry] = []
    for found in _read_records(files):
        if isinstance(found, FaultFound):
            break
        if found.kind == RecordKind.ENTRY:
            kept.append(_KeptEntry(decode_entry(found.payload).index, found.position))
        elif found.kind == RecordKind.TRUNCATE:
            first = decode_truncation(found.payload)
            while kept and kept[-1].entry_index >= first:
                kept.pop()
        elif found.kind == RecordKind.SNAPSHOT:
            # Entries up to the snapshot live on in it; later ones were discarded.
            covered_index = decode_snapshot_mark(found.payload).index
            while kept and kept[-1].entry_index > covered_index:
                kept.pop()
    return [entry.position for entry in kept]


def _read_records(files: JournalFiles) -> Iterator[JournalRecord | FaultFound]:
    """Yield the records of all segments, and then the fault that ended the reading, if any."""
    numbers = present_segments(files.names())
    if not numbers:
        raise JournalError("there is no journal")
    position: int | None = None
    end_file = segment_name(numbers[0])
    end_offset = 0
    fault: FaultFound | None = None
    for expected, number in enumerate(numbers, numbers[0]):
        name = segment_name(number)
        if number != expected:
            reason = f"missing, but {name} is there"
            yield _damage(segment_name(expected), 0, reason)
            return
        data = files.read_file(name) or b""
        scan = scan_segment(data, number, _position_before(data, number, position))
        if scan.is_blank:
            # Only the last segment may be blank: it was preallocated.
            if number != numbers[-1]:
                fault = _damage(name, 0, "blank, but not the last segment")
            break
        if fault is not None:
            # A segment is begun only when the previous one is durable. So the previous segment's
            # fault is damage, and not a torn write.
            yield msgspec.structs.replace(fault, was_durable=True)
            return
        yield from scan.records
        position = scan.position
        end_file = name
        end_offset = scan.end
        fault = _fault_of(name, data, scan)
        if fault is not None and fault.was_durable:
            break
        if _is_closing_mark_torn(scan) and number != numbers[-1]:
            fault = None
    if fault is None or not fault.was_durable:
        fault = _lost_end(files, position or 0, end_file, end_offset) or fault
    if fault is not None:
        yield fault


def _lost_end(
    files: JournalFiles, position: int, name: str, offset: int
) -> FaultFound | None:
    """Return a fault if the journal ends before its recorded durable position.

    `position` is the last one that was read, and `name` and `offset` say where the reading ended.
    Returns `None` if the file with the durable position is missing or damaged.
    """
    durable = decode_durable(files.read_file(DURABLE_FILE) or b"")
    if isinstance(durable, RecordFault) or durable <= position:
        return None
    reason = (
        f"the end is lost: position {position} is the last, but {durable} was durable"
    )
    return _damage(name, offset, reason)


def _position_before(data: bytes, number: int, position: int | None) -> int:
    """Return the position that segment `number` follows.

    That is `position`, where the previous segment ended. For the first segment it is `None`, and
    the result is read from the segment's header.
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


def _describe(entry: Entry, position: int, *, is_replaced: bool) -> EntryFound:
    kind = entry.body[0] if entry.body else None
    body = None
    error = ""
    if kind in _NAMES:
        try:
            body = _readable(entries.decode_body(entry.body))
        except JournalError as cannot_read:
            error = str(cannot_read)
    return EntryFound(
        index=entry.index,
        term=entry.term,
        position=position,
        kind="empty" if kind is None else _NAMES.get(kind, f"unknown ({kind})"),
        body_bytes=len(entry.body),
        is_replaced=is_replaced,
        body=body,
        error=error,
    )


def _readable(body: entries.Body) -> Any:
    """Return a body as JSON with field names, and secrets redacted."""
    if isinstance(body, entries.Envelope):
        shown = {
            "Origin": _origin(body),
            "Floor": body.floor,
            "Command": msgspec.json.decode(encode_json(redacted(body.command))),
        }
        if body.idempotency is not None:
            shown["IdempotencyKey"] = body.idempotency.key
        return shown
    if isinstance(body, entries.Noop):
        return {"Origin": _origin(body)} if body.origin is not None else None
    if isinstance(body, Configuration):
        return {"Members": [_named(member) for member in body.members]}
    return _formation(body)


def _origin(body: entries.Envelope | entries.Noop) -> dict[str, Any]:
    assert body.origin is not None
    return _named(body.origin)


def _formation(formation: Formation) -> dict[str, Any]:
    addresses = {server_id: rest for server_id, *rest in formation.addresses}
    return {
        "ClusterID": formation.cluster_id,
        "Members": [
            {
                "ServerID": server_id,
                "Incarnation": incarnation,
                "Addresses": addresses.get(server_id, []),
            }
            for server_id, incarnation in formation.members
        ],
    }


def _named(record: msgspec.Struct) -> dict[str, Any]:
    """Return a record's fields by their Nomad names; the log stores them as a bare list."""
    return {
        nomad_name(name): getattr(record, name) for name in record.__struct_fields__
    }
