"""Replays stored entries through the state machine, to show which events they had."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from nodestate.errors import JournalError, SnapshotError
from nodestate.fsm import machine
from nodestate.fsm.restores import StagedRestore
from nodestate.fsm.state import State
from nodestate.model.event import Event, NodeRegisteredEvent, StateRestored
from nodestate.model.outcome import RefusalCode, Refused
from nodestate.raft import entries
from nodestate.replication.subjects import Names
from nodestate.storage.snapshot_format import SnapshotMeta, parse_name
from nodestate.storage.snapshots import collector_off, load_content
from nodestate.storage.stored_log import StoredEntry, StoredLog

TOO_OLD: Final = "too old to replay"
REPEAT: Final = "a repeat"
NO_CHANGE: Final = "changed nothing"
REFUSED: Final = "refused"
_REFUSALS_OF_REQUESTS: Final = (RefusalCode.STALE_REQUEST, RefusalCode.KEY_REUSED)


class Replayed(NamedTuple):
    """The result of replaying an entry: its events, and a note for the user.

    The note says, for example, that the entry was refused, was a repeat or is too old to replay.
    For a restore, it gives the index at which the restored state was saved.
    """

    events: Sequence[Event] = ()
    note: str = ""


class _Snapshot(NamedTuple):
    at_index: int
    term: int
    name: str
    log: StoredLog


class Replay:
    """Rebuilds the state at a given index, from the snapshots and logs of one cluster's servers.

    Each applied entry is replayed once, from whichever log has it. `state` is the state at `index`.
    `on_damage` is called for each snapshot that cannot be used. The methods raise `JournalError` at
    an entry that cannot be decoded: every later state would be wrong without that entry.
    """

    def __init__(
        self, logs: Sequence[StoredLog], on_damage: Callable[[str], None]
    ) -> None:
        self._logs = logs
        self._on_damage = on_damage
        self._snapshots: list[_Snapshot] | None = None
        self._unusable: set[_Snapshot] = set()
        self.state = State()
        self.index = 0
        self.names = Names(self._search_names)

    def forget_snapshots(self) -> None:
        """Drop the cached list of snapshots; call after the logs have been read again."""
        self._snapshots = None

    def of(self, entry: StoredEntry, body: entries.Body | None = None) -> Replayed:
        """Replay an applied entry, and return its events.

        Pass `body` if the entry is decoded already. Calls are cheapest in the order of the log.
        """
        if not self.move_to(entry.index - 1):
            return Replayed(note=TOO_OLD)
        restore = self.state.restore  # the restore's last entry removes this record
        applied = self._apply(entry, body)
        if applied is None:
            return Replayed()
        if isinstance(restore, StagedRestore) and any(
            isinstance(event, StateRestored) for event in applied.events
        ):
            return Replayed(applied.events, f"as of index {restore.loader.saved_index}")
        return Replayed(applied.events, _note_on(applied))

    def move_to(self, index: int) -> bool:
        """Make `state` the state at `index`; say whether the kept files allow that."""
        if self.index == index:
            return True
        starts = range(self._oldest_start(index), index + 1)
        if self.index in starts:
            # Only a newer snapshot would save work.
            self._load_newest(range(self.index + 1, index + 1))
        elif not self._load_newest(starts):
            return False
        while self.index < index:
            self._apply(self._applied_entry(self.index + 1))
        return True

    def learn_names_from_entries(self) -> None:
        """Learn the names in all entries; call before freeing entries that were not replayed."""
        found = {
            one.key: one for log in self._logs for one in (*log.dropped, *log.entries)
        }
        for key in sorted(found, reverse=True):  # the first name that is learnt stays
            self.names.learn_from_entry(found[key].body)

    def _search_names(self) -> None:
        """Learn names from all snapshots and entries.

        A damaged snapshot is skipped and not reported, because no replay depends on it here.
        """
        snapshots = {one.at_index: one for one in self._usable(range(sys.maxsize))}
        for snapshot in snapshots.values():
            with suppress(JournalError, SnapshotError, FileNotFoundError):
                self.names.learn_from_state(_state_in(snapshot))
        self.learn_names_from_entries()

    def _oldest_start(self, index: int) -> int:
        """Return the oldest index from which applied entries lead to `index` without a gap."""
        spans = [log.applied_indexes for log in self._logs]
        for span in sorted(spans, key=lambda span: span.stop, reverse=True):
            if index in span:
                index = span.start - 1
        return index

    def _applied_entry(self, index: int) -> StoredEntry:
        log = next(log for log in self._logs if index in log.applied_indexes)
        return log.entries[index - log.first_index]

    def _apply(
        self, entry: StoredEntry, body: entries.Body | None = None
    ) -> machine.Applied | None:
        try:
            body = body or entries.decode_body(entry.body)
        except JournalError as error:
            raise JournalError(f"index {entry.index}: {error}") from error
        self.index = entry.index
        if not isinstance(body, entries.Envelope):
            return None
        applied = machine.apply(self.state, entry.index, body.command, body.request())
        for event in applied.events:
            if isinstance(event, NodeRegisteredEvent):
                self.names.learn_node(event.key, event.node.name)
            elif isinstance(event, StateRestored):
                self.names.learn_nodes(self.state)
        return applied

    def _load_newest(self, indexes: range) -> bool:
        """Load the newest snapshot at one of these indexes; say whether there was one."""
        while snapshot := next(self._usable(indexes), None):
            try:
                self.state = _state_in(snapshot)
            except (JournalError, SnapshotError) as error:
                self._on_damage(f"{_describe(snapshot)} cannot be used: {error}")
            except FileNotFoundError:
                self.forget_snapshots()  # newer ones have taken its place
            else:
                self.index = snapshot.at_index
                self.names.learn_nodes(self.state)
                return True
            self._unusable.add(snapshot)
        return False

    def _usable(self, indexes: range) -> Iterator[_Snapshot]:
        """Yield the snapshots at these indexes, the newest first."""
        if self._snapshots is None:
            found = [one for log in self._logs for one in _snapshots_of(log)]
            self._snapshots = sorted(found, key=lambda one: one.at_index, reverse=True)
        for snapshot in self._snapshots:
            if snapshot.at_index in indexes and snapshot not in self._unusable:
                yield snapshot


def _state_in(snapshot: _Snapshot) -> State:
    content = snapshot.log.directory.read_file(snapshot.name)
    if content is None:
        raise FileNotFoundError
    identity = snapshot.log.identity
    wanted = SnapshotMeta(
        index=snapshot.at_index,
        term=snapshot.term,
        cluster_id=identity.cluster_id if identity else "",
    )
    with collector_off():
        return load_content(content, wanted).finish()


def _snapshots_of(log: StoredLog) -> list[_Snapshot]:
    try:
        names = log.directory.names()
    except JournalError:
        return []  # a missing directory is reported when the journal is read
    return [_Snapshot(*key, name, log) for name in names if (key := parse_name(name))]


def _describe(snapshot: _Snapshot) -> str:
    identity = snapshot.log.identity
    return f"{snapshot.name} of {identity.server_id}" if identity else snapshot.name


def _note_on(applied: machine.Applied) -> str:
    outcome = applied.outcome
    if isinstance(outcome, Refused):
        refusal = f"{REFUSED}: {outcome.reason}"
        is_repeat = applied.is_repeat and outcome.code not in _REFUSALS_OF_REQUESTS
        return f"{REPEAT}, {refusal}" if is_repeat else refusal
    if applied.is_repeat:
        return f"{REPEAT} of index {outcome.index}" if outcome.index else REPEAT
    reasons = [one.refused.reason for one in outcome.registrations if one.refused]
    reasons += [one.refused.reason for one in outcome.refused_reports]
    if reasons and applied.events:
        return f"{len(reasons)} of the batch {REFUSED}: {reasons[0]}"
    if reasons:
        return f"{REFUSED}: {reasons[0]}"
    # Go by the outcome's index, not by the events: some entries, such as the steps of a restore,
    # change the state without any event.
    return "" if outcome.index else NO_CHANGE
