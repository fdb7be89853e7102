"""The table of `local log`: the logs of a cluster's servers, with a row per index and term."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import StrEnum
from itertools import pairwise
from typing import Final, NamedTuple

import msgspec

from nodestate.errors import JournalError
from nodestate.model.event import Event
from nodestate.raft import entries
from nodestate.replication.inspection import is_formation
from nodestate.replication.replay import TOO_OLD, Replay, Replayed
from nodestate.storage.read_only import NoJournalError, ReadableDirectory
from nodestate.storage.stored_log import EntryKey, Fate, StoredEntry, StoredLog

SETTLING_S: Final = 0.4
"""How long a new row waits for all servers to apply it. Most rows are then shown only once."""
UNKNOWN_FATE: Final = "too old to tell whether it was kept"


class Word(StrEnum):
    """The status of an entry on one server, as shown in that server's column."""

    APPLIED = "applied"
    COMPACTED = "compacted"
    REPLACED = "replaced"
    STORED = "stored"
    ABSENT = "-"


_BY_WEIGHT: Final = (Word.APPLIED, Word.COMPACTED, Word.REPLACED, Word.STORED)
"""The statuses by precedence. A row's outcome is the first of them that any server has."""


class LeftOut(NamedTuple):
    """A run of rows that is not shown, between two of the newest rows that are shown."""

    row_count: int
    first_index: int


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """One log entry, with its status on each server.

    `body` is `None` if the entry cannot be decoded. `subjects` are the names of the nodes, jobs or
    other records that the entry is about.
    """

    index: int
    term: int
    servers: dict[str, Word]
    body: entries.Body | None
    subjects: Sequence[str]
    events: Sequence[Event] = ()
    note: str = ""
    left_out_before: LeftOut | None = None


class _Committed:
    """Which entries are known to be committed: for each term, the lowest and highest index."""

    def __init__(self) -> None:
        self._spans: dict[int, tuple[int, int]] = {}

    def add(self, index: int, term: int) -> None:
        lowest, highest = self._spans.get(term, (index, index))
        self._spans[term] = min(lowest, index), max(highest, index)

    def has(self, index: int, term: int) -> bool:
        """Say whether an entry is known to be committed.

        One leader wrote all entries of a term, so a committed entry implies that the term's earlier
        entries are committed too.
        """
        return term in self._spans and index <= self._spans[term][1]

    def excludes(self, index: int, term: int) -> bool:
        """Say whether an entry can never be committed.

        Terms never fall along the committed log. So an entry is lost if a later term is committed
        at or before its index, or an earlier term at or after its index.
        """
        return not self.has(index, term) and any(
            (other > term and lowest <= index) or (other < term and highest >= index)
            for other, (lowest, highest) in self._spans.items()
        )


class SideBySide:
    """Reads the logs of several servers, and yields one `Row` for each entry.

    Call `begin` for the first reading, and `read_on` for each later one. After a reading, call
    `take_rows`.

    An entry becomes *due* when a server adds, drops or applies it. Due entries are taken in the
    log's order. A row that is taken as applied or compacted is *done*, and its entries are freed.
    Any other row stays *open*, and is taken again when its outcome changes.

    `on_damage` is called once for each file that cannot be used, and the rows are made without that
    file. The methods raise `JournalError` if the logs are of two clusters, or cannot be replayed.
    """

    def __init__(
        self,
        directories: Mapping[str, ReadableDirectory],
        on_damage: Callable[[str], None],
    ) -> None:
        self._logs = {name: StoredLog(one) for name, one in directories.items()}
        self._on_damage = on_damage
        self._told: set[str] = set()
        self.replay = Replay(list(self._logs.values()), self._tell)
        self._cluster_id = ""
        self._committed = _Committed()
        self._dropped: dict[tuple[str, EntryKey], Fate] = {}
        self._first_index = 0
        self._is_following = False
        self._due: dict[EntryKey, StoredEntry] = {}
        self._due_at_s: dict[EntryKey, float] = {}
        self._open: dict[EntryKey, Row] = {}
        self._left_out_before: dict[EntryKey, LeftOut] = {}
        # The committed entries up to this index have been taken as rows, or are not wanted.
        self._done_index = 0

    def close(self) -> None:
        for log in self._logs.values():
            log.close()

    @property
    def last_index(self) -> int:
        return max(log.last_index for log in self._logs.values())

    def begin(self, first_index: int | None, newest_count: int) -> None:
        """Read the logs, and choose the rows from `first_index` on, or else the newest ones."""
        found = self._read_logs()
        if first_index is None:
            self._choose_newest({one.key: one for one in found}, newest_count)
        else:
            self._first_index = first_index
            self._due = {one.key: one for one in found if one.index >= first_index}

    def read_on(self, now_s: float) -> None:
        """Read what the servers have written and applied since the last reading."""
        if not self._is_following:
            self._is_following = True
            self.replay.learn_names_from_entries()
        self._forget_done()
        changed = self._read_logs()
        if self.last_index < self._done_index:
            self._go_back()
        for entry in changed:
            if self._is_news(entry):
                self._due[entry.key] = entry
                self._due_at_s.setdefault(entry.key, now_s + SETTLING_S)

    def take_rows(self, now_s: float = math.inf) -> Iterator[Row]:
        """Yield the rows that are new, or have another outcome than when they were last taken."""
        for key in sorted(self._due):
            words = self._words(key)
            if self._due_at_s.get(key, now_s) > now_s and not _is_settled(words):
                return  # the later rows wait too, to stay in the log's order
            entry = self._due.pop(key)
            self._due_at_s.pop(key, None)
            outcome = _outcome(words)
            shown = self._open.pop(key, None)
            row = self._row(entry, words, outcome, shown)
            if outcome in {Word.APPLIED, Word.COMPACTED}:
                self._done_index = max(self._done_index, entry.index)
            else:
                self._open[key] = row
            if shown is None or _outcome(shown.servers) != outcome:
                yield row

    def _choose_newest(self, found: dict[EntryKey, StoredEntry], count: int) -> None:
        """Make `count` rows due: the newest applied rows, and the last rows of each term's tail.

        A term's tail is the entries that its leader wrote and no server has applied. Choosing the
        highest indexes would not do: the tail of a leader that is cut off may end thousands of
        entries beyond the committed log.
        """
        keys = sorted(found)
        applied_index = self._applied_index()
        stored = {
            entry.key
            for log in self._logs.values()
            for entry in log.entries
            if not log.is_applied(entry)
            and _outcome(self._words(entry.key)) is Word.STORED
        }
        applied = range(0)
        tails: dict[int, range] = {}
        for place, (index, term) in enumerate(keys):
            if index > applied_index or (index, term) in stored:
                first_place = tails[term].start if term in tails else place
                tails[term] = range(first_place, place + 1)
            else:
                applied = range(place + 1)
        # Pick one row from each span in turn, starting at the spans' ends. A short span thus leaves
        # its share to the others.
        spans = [applied, *reversed(tails.values())]
        turns = (one[-n] for n in range(1, count + 1) for one in spans if n <= len(one))
        places = sorted(list(dict.fromkeys(turns))[:count])
        self._due = {keys[place]: found[keys[place]] for place in places}
        for place, next_place in pairwise(places):
            if row_count := next_place - place - 1:
                first_index, _ = keys[place + 1]
                self._left_out_before[keys[next_place]] = LeftOut(
                    row_count, first_index
                )

    def _go_back(self) -> None:
        """Start the replay again, and forget the rows that are due or open.

        Call when older copies have replaced the files of all servers.
        """
        self.replay = Replay(list(self._logs.values()), self._tell)
        self._is_following = False
        self._done_index = self._applied_index()
        self._due.clear()
        self._open.clear()
        self._committed = _Committed()
        for log in self._logs.values():
            if log.mark is not None:
                self._committed.add(*log.mark)

    def _forget_done(self) -> None:
        """Free the applied entries before the first row that is still due."""
        due_index, _ = min(self._due, default=(self.last_index + 1, 0))
        self._done_index = max(
            self._done_index, min(due_index - 1, self._applied_index())
        )
        self._replay_up_to(self._done_index)
        for log in self._logs.values():
            log.forget_up_to(self._done_index)

    def _replay_up_to(self, index: int) -> None:
        if self.replay.index < index:
            self.replay.move_to(
                max(self.replay.index, min(index, self._applied_index()))
            )

    def _read_logs(self) -> list[StoredEntry]:
        """Return the entries that any server has added, dropped or applied."""
        changed: list[StoredEntry] = []
        for name, log in self._logs.items():
            try:
                log.read_mark()
                found = log.read_journal()
            except NoJournalError:
                continue
            except JournalError as error:
                self._tell(f"{name}: {error}")
                continue
            # If a copy has replaced the files, the journal is read from its start, and again
            # reports the entries that were dropped long ago. Skip those.
            changed += [
                one
                for one in found
                if one.fate is Fate.IN_LOG
                or one.key in self._open
                or (name, one.key) not in self._dropped
            ]
            self._learn_from(name, log, found)
        self.replay.forget_snapshots()
        return changed

    def _learn_from(
        self, name: str, log: StoredLog, changed: list[StoredEntry]
    ) -> None:
        if log.damage:
            self._tell(f"{name}: {log.damage}")
        cluster_id = log.identity.cluster_id if log.identity else ""
        self._cluster_id = self._cluster_id or cluster_id
        if cluster_id not in {"", self._cluster_id}:
            raise JournalError(
                f"{name} has the log of cluster {cluster_id}, "
                f"but the logs that were read before are of cluster {self._cluster_id}"
            )
        if log.mark is not None:
            self._committed.add(*log.mark)
        for entry in changed:
            if log.is_applied(entry):
                self._committed.add(entry.index, entry.term)
            elif entry.fate is not Fate.IN_LOG:
                self._dropped[name, entry.key] = entry.fate

    def _tell(self, damage: str) -> None:
        if damage not in self._told:
            self._told.add(damage)
            self._on_damage(damage)

    def _is_news(self, entry: StoredEntry) -> bool:
        """Say whether an entry's change may need a row; a follower's catching up needs none."""
        if entry.index < self._first_index:
            return False
        if entry.index > self._done_index or entry.key in self._open:
            return True
        return self._committed.excludes(*entry.key)

    def _applied_index(self) -> int:
        return max(log.applied_index for log in self._logs.values())

    def _words(self, key: EntryKey) -> dict[str, Word]:
        return {name: self._word(name, *key) for name in self._logs}

    def _word(self, name: str, index: int, term: int) -> Word:
        log = self._logs[name]
        entry = log.entry_at(index)
        if entry is not None and entry.term == term:
            return Word.APPLIED if log.is_applied(entry) else Word.STORED
        fate = self._dropped.get((name, (index, term)))
        if self._committed.excludes(index, term):
            return Word.ABSENT if fate is None else Word.REPLACED
        # A truncation is not final: another server may have the entry, and commit it later.
        if fate is Fate.REPLACED and not self._committed.has(index, term):
            return Word.REPLACED
        return Word.COMPACTED if index < log.first_index else Word.ABSENT

    def _row(
        self,
        entry: StoredEntry,
        words: dict[str, Word],
        outcome: Word,
        shown: Row | None,
    ) -> Row:
        replayed = Replayed()
        try:
            body = entries.decode_body(entry.body)
        except JournalError as error:
            body = None
            replayed = Replayed(note=str(error))
        # Take the names from the state before the entry, because the entry may purge its node.
        self._replay_up_to(entry.index - 1)
        if shown is None:
            subjects: Sequence[str] = self.replay.names.subjects_of(
                body, self.replay.state
            )
        else:
            subjects = shown.subjects
        if outcome is Word.APPLIED:
            replayed = self.replay.of(entry, body)
        elif outcome is Word.COMPACTED and not is_formation(entry):
            is_kept = self._committed.has(*entry.key)
            replayed = Replayed(note=TOO_OLD if is_kept else UNKNOWN_FATE)
        return Row(
            index=entry.index,
            term=entry.term,
            servers=words,
            body=body,
            subjects=subjects,
            events=replayed.events,
            note=replayed.note,
            left_out_before=self._left_out_before.pop(entry.key, None),
        )


def _outcome(words: Mapping[str, Word]) -> Word:
    for word in _BY_WEIGHT:
        if word in words.values():
            return word
    return Word.ABSENT


def _is_settled(words: Mapping[str, Word]) -> bool:
    """Say whether every server has done all that it will do to the entry."""
    if Word.STORED in words.values():
        return False
    return Word.REPLACED in words.values() or Word.ABSENT not in words.values()
