"""Rebuilds a server's log from its data directory, for commands that only read the directory.

The result says which entries are still in the log, and how far the server has applied them.
"""

from bisect import bisect_right
from contextlib import closing
from enum import Enum, auto
from typing import Final

import msgspec

from nodestate.ports import DirectoryIdentity
from nodestate.storage.applied import APPLIED_FILE, decode_mark
from nodestate.storage.identity import IDENTITY_FILE, LostIdentityError, decode_identity
from nodestate.storage.journal_reader import FaultFound, JournalReader
from nodestate.storage.read_only import ReadableDirectory
from nodestate.storage.records import (
    JournalRecord,
    LogBase,
    RecordFault,
    RecordKind,
    decode_entry,
    decode_segment,
    decode_snapshot_mark,
    decode_truncation,
)

MARK_READS_MAX: Final = 3
"""How many times the file `applied` is read before giving up. The server writes the file without a
lock, so a read can see half of an update."""
READINGS_BETWEEN_CHECKS: Final = 40
"""How many readings are skipped between two checks of a damaged journal.

A server may go on writing after the damaged place, and the whole journal should not be checked
again at every reading.
"""

EntryKey = tuple[int, int]
"""Index and term, which name one entry in the whole cluster."""


class Fate(Enum):
    """What the journal's later records did to an entry."""

    IN_LOG = auto()
    REPLACED = auto()
    DISCARDED = auto()
    """An installed snapshot replaced the log. The snapshot may cover another entry at this
    index."""


class StoredEntry(msgspec.Struct, gc=False):
    """A log entry as read from the journal; `position` is the sequence number of its record."""

    index: int
    term: int
    position: int
    body: bytes
    fate: Fate = Fate.IN_LOG

    @property
    def key(self) -> EntryKey:
        return self.index, self.term


class StoredLog:
    """One server's log, rebuilt from the files in its data directory.

    Call `read_mark` and then `read_journal`; repeat both to follow a running server.

    `entries` is the log, without a gap up to `last_index`. `dropped` has the entries that have left
    the log. `mark` is the last entry that the server has applied. `fault` is what ended the last
    reading early, if anything did.
    """

    def __init__(self, directory: ReadableDirectory) -> None:
        self.directory = directory
        self._reader = JournalReader(directory)
        self.identity: DirectoryIdentity | None = None
        self.mark: LogBase | None = None
        self.fault: FaultFound | None = None
        self.entries: list[StoredEntry] = []
        self.dropped: list[StoredEntry] = []
        self.last_index = 0
        self.applied_index = 0
        self._position = 0
        self._changed: list[StoredEntry] = []
        self._durable = 0
        self._is_outdated = False
        self._readings_to_skip = 0

    def close(self) -> None:
        self._reader.close()

    @property
    def first_index(self) -> int:
        return self.last_index + 1 - len(self.entries)

    @property
    def applied_indexes(self) -> range:
        return range(self.first_index, self.applied_index + 1)

    @property
    def damage(self) -> str:
        fault = self.fault
        return fault.as_damage() if fault is not None and fault.was_durable else ""

    def entry_at(self, index: int) -> StoredEntry | None:
        later_count = self.last_index - index
        if 0 <= later_count < len(self.entries):
            return self.entries[-1 - later_count]
        return None

    def is_applied(self, entry: StoredEntry) -> bool:
        return entry.fate is Fate.IN_LOG and entry.index <= self.applied_index

    def read_mark(self) -> None:
        """Set `mark` to the last entry that the server has applied, as the file `applied` says.

        `mark` is not updated if that file is missing or invalid. Raises `FormationError` if a newer
        release has written the directory's identity.
        """
        try:
            identity = decode_identity(self.directory.read_file(IDENTITY_FILE) or b"")
        except LostIdentityError:
            return
        if self.identity and self.identity.incarnation != identity.incarnation:
            # The directory was emptied, and the server has begun another journal.
            self._start_over()
            self.mark = None
            self._durable = 0
        self.identity = identity
        for _ in range(MARK_READS_MAX):
            content = self.directory.read_file(APPLIED_FILE) or b""
            if mark := decode_mark(content, identity.incarnation):
                self.mark = LogBase(mark.at_index, mark.term)
                return

    def read_journal(self) -> list[StoredEntry]:
        """Read the new records, and return the entries that were added, dropped or applied.

        Records after a damaged place are never read. If a copy has replaced the files, all entries
        of the copy are returned. Raises `JournalError` as `JournalReader.read` does.
        """
        if not self._may_read_on():
            return []
        was_read_before = self._position > 0
        self._read_records()
        if self.damage and was_read_before:
            # A copy may have replaced the open segment: check the files that are there now.
            self.fault = self._find_damage()
            if self.fault is None:
                self._start_over()
                self._read_records()
        if self.mark is not None:
            self.apply_up_to(self._last_index_towards(self.mark))
        changed, self._changed = self._changed, []
        return changed

    def apply_up_to(self, index: int) -> None:
        """Count the log's entries up to `index` as applied."""
        start = max(self.applied_index + 1 - self.first_index, 0)
        stop = max(index + 1 - self.first_index, 0)
        self.applied_index = max(self.applied_index, index)
        self._changed += self.entries[start:stop]

    def forget_up_to(self, index: int) -> None:
        """Free the applied entries up to `index`, so that memory does not grow with the log."""
        del self.entries[
            : max(min(index, self.applied_index) + 1 - self.first_index, 0)
        ]

    def _may_read_on(self) -> bool:
        """Say whether reading may continue, which it may not while the files are damaged.

        Once an undamaged copy has replaced the files, this resets the log, to be read from its
        start.
        """
        durable = self._reader.durable_position()
        if durable is None or durable == self._durable:
            return not (self.damage or self._is_outdated)
        has_gone_back = durable < self._durable
        if not (self.damage or self._is_outdated or has_gone_back):
            self._durable = durable
            return True
        if self._readings_to_skip:
            self._readings_to_skip -= 1
            return False
        self._is_outdated = True
        damage = self._find_damage()
        self._durable = durable
        if damage is None:
            self._start_over()
            return True
        if self.damage:
            self._readings_to_skip = READINGS_BETWEEN_CHECKS
        elif not has_gone_back:  # else the copying may still be under way
            self.fault = damage
        return False

    def _find_damage(self) -> FaultFound | None:
        """Read the whole journal from newly opened files, and return the first damage, if any."""
        with closing(JournalReader(self.directory)) as reader:
            for found in reader.read():
                if isinstance(found, FaultFound) and found.was_durable:
                    return found
        return None

    def _start_over(self) -> None:
        self._reader.close()
        self._begin_anew()
        self.fault = None
        self._is_outdated = False
        self._readings_to_skip = 0

    def _read_records(self) -> None:
        self.fault = None
        for found in self._reader.read():
            if isinstance(found, FaultFound):
                self.fault = found
            else:
                self._take(found)

    def _last_index_towards(self, mark: LogBase) -> int:
        """Return the last index up to which this log certainly agrees with the applied entries.

        `mark` is the last applied entry. The result is 0 if no such index is known.

        A server may apply an entry before its journal has that entry. The journal then ends
        earlier, or still has a deposed leader's entries, so the index alone proves nothing. But an
        entry of the mark's term, at or before the mark, does agree: one leader wrote both, in one
        sequence.
        """
        count = bisect_right(self.entries, mark.term, key=lambda entry: entry.term)
        count = min(count, mark.index + 1 - self.first_index)
        if count <= 0 or self.entries[count - 1].term != mark.term:
            return 0
        return self.entries[count - 1].index

    def _take(self, record: JournalRecord) -> None:
        """Apply one record of the journal to the log."""
        if record.kind == RecordKind.ENTRY:
            entry = decode_entry(record.payload)
            stored = StoredEntry(entry.index, entry.term, record.position, entry.body)
            self.entries.append(stored)
            self._changed.append(stored)
            self.last_index = entry.index
        elif record.kind == RecordKind.TRUNCATE:
            index = decode_truncation(record.payload)
            self._drop_from(index, Fate.REPLACED)
            self.last_index = index - 1
        elif record.kind == RecordKind.SNAPSHOT:
            index = decode_snapshot_mark(record.payload).index
            self._drop_from(index + 1, Fate.REPLACED)
            self._drop_from(0, Fate.DISCARDED)
            self.last_index = index
        elif record.kind == RecordKind.SEGMENT and record.position != self._position:
            # The segments before this one were compacted before they were read.
            self._begin_anew()
            header = decode_segment(record.payload)
            if not isinstance(header, RecordFault) and header.log_end is not None:
                self.last_index = header.log_end.index
        self._position = record.position

    def _begin_anew(self) -> None:
        """Forget the entries read so far: no later record will tell what became of them."""
        self._drop_from(0, Fate.DISCARDED)
        self.dropped = []
        self.last_index = 0
        self.applied_index = 0
        self._position = 0

    def _drop_from(self, index: int, fate: Fate) -> None:
        while self.entries and self.entries[-1].index >= index:
            entry = self.entries.pop()
            entry.fate = fate
            self.dropped.append(entry)
            self._changed.append(entry)
