"""Log entries as JSON with field names, and with secrets redacted: for `operator journal`."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from itertools import pairwise
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from nodestate.errors import JournalError
from nodestate.model.event import Event
from nodestate.model.secrets import redacted
from nodestate.model.text import nomad_name
from nodestate.raft import entries
from nodestate.raft.members import Configuration
from nodestate.raft.messages import Formation
from nodestate.replication.replay import Replay
from nodestate.storage.journal_reader import FaultFound
from nodestate.storage.read_only import ReadableDirectory
from nodestate.storage.stored_log import Fate, StoredEntry, StoredLog

DISCARDED: Final = "discarded for an installed snapshot, and perhaps lost"
_NAMES: Final = {
    entries.COMMAND: "command",
    entries.COMPRESSED_COMMAND: "command",
    entries.NOOP: "noop",
    entries.FORMATION: "formation",
    entries.CONFIGURATION: "configuration",
}
_NAMES_OF_BODIES: Final[dict[type, str]] = {
    entries.Noop: _NAMES[entries.NOOP],
    Formation: _NAMES[entries.FORMATION],
    Configuration: _NAMES[entries.CONFIGURATION],
}


class EntryFound(
    msgspec.Struct, frozen=True, kw_only=True, rename=nomad_name, omit_defaults=True
):
    """One journal entry, decoded for display.

    `position` is the number of the entry's record in the journal. `is_replaced` means that the
    entry was truncated later. `error` says why the body cannot be decoded. Only an entry that
    was replayed has `events`.
    """

    index: int
    term: int
    position: int
    kind: str
    body_bytes: int
    is_replaced: bool = False
    body: Any = None
    error: str = ""
    events: Sequence[Event] | None = None
    note: str = ""


def read_entries(
    directory: ReadableDirectory,
    *,
    first_index: int | None = None,
    has_events: bool = False,
    warn: Callable[[str], None] = lambda _: None,
    on_damage: Callable[[str], None] = lambda _: None,
) -> Iterator[EntryFound | FaultFound]:
    """Yield the entries in the journal's order, and then the fault that ended it, if any.

    Raises `JournalError` if there is no journal, a file cannot be read, or an entry cannot be
    replayed. `on_damage` is told of each snapshot that cannot be used.
    """
    with closing(StoredLog(directory)) as log:
        if has_events:
            log.read_mark()
        log.read_journal()
    found = sorted([*log.dropped, *log.entries], key=lambda entry: entry.position)
    replay = Replay([log], on_damage)
    start = max(first_index or 0, 1)
    if has_events:
        _settle_applied(log, warn)
        start = _first_to_replay(log, replay, start, warn)
    shown = [entry for entry in found if entry.index >= start]
    if has_events or first_index is not None:
        _tell_gaps([entry.index for entry in shown] or [log.first_index], start, warn)
    for entry in shown:
        line = _describe(entry)
        if has_events and log.is_applied(entry):
            events, note = replay.of(entry)
            line = replace(line, events=redacted(events), note=note)
        elif has_events and entry.fate is Fate.DISCARDED and not is_formation(entry):
            line = replace(line, note=DISCARDED)
        yield line
    if log.fault is not None:
        yield log.fault


def _first_to_replay(
    log: StoredLog, replay: Replay, start: int, warn: Callable[[str], None]
) -> int:
    """Return the first index from `start` on that can be replayed, and warn of skipped entries.

    The result is `start` itself unless applied entries had to be skipped as too old to replay.
    """
    applied = range(max(start, log.first_index), log.applied_index + 1)
    index = applied.start
    while index in applied and not replay.move_to(index - 1):
        index += 1
    if index == applied.start:
        return start
    warn(f"beginning at index {index}: the entries before it are too old to replay")
    return index


def _tell_gaps(indexes: list[int], start: int, warn: Callable[[str], None]) -> None:
    if indexes[0] > start:
        warn(f"beginning at index {indexes[0]}: the entries before it were compacted")
    for index, next_index in pairwise(indexes):
        if next_index > index + 1:
            warn(
                f"the entries {index + 1} to {next_index - 1} are missing: "
                "the server has installed a snapshot in their place"
            )


def _settle_applied(log: StoredLog, warn: Callable[[str], None]) -> None:
    """Warn if the file `applied` is missing or invalid, or does not fit the journal.

    Without a valid file, every kept entry is counted as applied.
    """
    mark = log.mark
    first_unapplied = max(log.applied_index + 1, log.first_index)
    if mark is None:
        log.apply_up_to(log.last_index)
        warn(
            "there is no valid file 'applied', so every kept entry is replayed: "
            "the last ones may not be committed"
        )
    elif first_unapplied <= min(mark.index, log.last_index):
        warn(
            f"the journal does not lead to the last applied entry (index {mark.index}, "
            f"term {mark.term}), so no entry from index {first_unapplied} on gets events; "
            "to replay those too, read a copy of the directory without the file 'applied'"
        )


def is_formation(entry: StoredEntry) -> bool:
    """Say whether the entry founds the cluster; such an entry is never lost, and has no events."""
    return entry.body[:1] == bytes([entries.FORMATION])


def command_type(body: entries.Body) -> str:
    """Return a command's tag, such as `node.drain`, or the kind of an entry without a command."""
    if isinstance(body, entries.Envelope):
        return str(body.command.__struct_config__.tag)
    return _NAMES_OF_BODIES[type(body)]


def readable_command(body: entries.Body) -> Any:
    """Return an entry's command, redacted; for any other entry, a dict of its type and fields."""
    if isinstance(body, entries.Envelope):
        return redacted(body.command)
    return {"type": command_type(body), **(_readable(body) or {})}


def _describe(entry: StoredEntry) -> EntryFound:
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
        position=entry.position,
        kind="empty" if kind is None else _NAMES.get(kind, f"unknown ({kind})"),
        body_bytes=len(entry.body),
        is_replaced=entry.fate is Fate.REPLACED,
        body=body,
        error=error,
    )


def _readable(body: entries.Body) -> Any:
    """Return a body with field names, and secrets redacted."""
    if isinstance(body, entries.Envelope):
        shown = {
            "Origin": _origin(body),
            "Floor": body.floor,
            "Command": redacted(body.command),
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
