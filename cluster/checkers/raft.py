"""Checks Raft's invariants in a simulation, at every tick, entry and message.

The invariants are the safety properties of the Raft paper (figure 3), and section 5's rule that
state is durable before a message reveals it. Durability is read from the simulated disks, not asked
of the servers.
"""

import asyncio
import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from nodestate.fsm.state import State
from nodestate.model.event import Event
from nodestate.raft.core import Engine
from nodestate.raft.entries import Body, Envelope, decode_body
from nodestate.raft.messages import (
    AppendEntries,
    AppendReply,
    Message,
    RequestVote,
    SnapshotReply,
    VoteReply,
)
from nodestate.raft.rules import quorum_size
from nodestate.storage import records
from nodestate.storage.journal import Journal
from nodestate.storage.records import Entry, HardState, RecordFault, RecordKind

_SEGMENT: Final = re.compile(r"journal-(\d{8})\.log")


ELECTION_SAFETY: Final = "election safety"
LOG_MATCHING: Final = "log matching"
LEADER_COMPLETENESS: Final = "leader completeness"
STATE_MACHINE_SAFETY: Final = "state machine safety"
COMMIT: Final = "committed only on a majority's disks"
DURABLE: Final = "durable before it is told"
MEMORY: Final = "nothing told is forgotten"
EXACTLY_ONCE: Final = "exactly once"
FRESH: Final = "nothing is older than it is said to be"
NO_WAY_BACK: Final = "a server's index never goes back"
WATCHERS: Final = "watchers miss nothing"
ENDINGS: Final = "every waiter ends"
MAJORITY_KEPT: Final = "no removal of a server leaves a majority that needs a dead one"
NO_SURPRISE: Final = "servers stop for good reasons only"

OP: Final = "op"
"""The prefix of `asked_by` in commands that belong to an operation of the lab."""

Trace = list[tuple[float, str, str]]
"""Lines of a trace: time, server and text."""


class Violation(msgspec.Struct, frozen=True):
    """A broken promise, and a description of the violation."""

    promise: str
    text: str


class DurableLog:
    """The durable log and hard state of one disk, parsed after each sync.

    `terms` has the term of each durable entry, including compacted ones. `first_terms`
    has the term of the first entry that was ever durable at each index. `base_index` is
    the index of the last snapshot mark.
    """

    def __init__(self) -> None:
        self.terms: dict[int, int] = {}
        self.first_terms: dict[int, int] = {}
        self.last_index = 0
        self.base_index = 0
        self.hard_state = HardState(0, None)
        self._number = 0
        self._offset = 0

    def holds(self, index: int, term: int) -> bool:
        """Say whether the disk has that entry, in the log or under a snapshot."""
        return self.terms.get(index) == term or index <= self.base_index

    def on_sync(self, name: str, durable: bytearray) -> None:
        """Parse the newly durable records of a journal segment; ignore other files."""
        match = _SEGMENT.fullmatch(name)
        if match is None:
            return
        number = int(match[1])
        if number < self._number:
            return
        offset = self._offset if number == self._number else 0
        while True:
            record = records.decode_record(durable, offset, number)  # type: ignore[arg-type]  # a bytearray does, too
            if isinstance(record, RecordFault) or record.kind == RecordKind.SYNCED:
                return
            self._take(record.kind, bytes(record.payload))
            # Advance only on a valid record: a preallocated or blanked segment is not
            # in use yet.
            self._number, self._offset = number, record.end
            offset = record.end

    def _take(self, kind: int, payload: bytes) -> None:
        if kind == RecordKind.ENTRY:
            entry = records.decode_entry(payload)
            self.terms[entry.index] = entry.term
            self.first_terms.setdefault(entry.index, entry.term)
            self.last_index = entry.index
        elif kind == RecordKind.TRUNCATE:
            self._cut(records.decode_truncation(payload) - 1)
        elif kind == RecordKind.HARD_STATE:
            self.hard_state = records.decode_hard_state(payload)
        elif kind == RecordKind.SNAPSHOT:
            base = records.decode_snapshot_mark(payload)
            self._cut(base.index)
            self.terms[base.index] = base.term
            self.last_index = self.base_index = base.index

    def _cut(self, last_index: int) -> None:
        for index in range(last_index + 1, self.last_index + 1):
            self.terms.pop(index, None)
        self.last_index = min(self.last_index, last_index)


class Judge:
    """Checks Raft's invariants on every server of one simulated cluster, across restarts.

    It also collects the violations and counts of the simulation's other checkers.
    """

    def __init__(self, server_ids: Sequence[str]) -> None:
        self.violations: list[Violation] = []
        self.blamed_at_ns: dict[Violation, int] = {}
        self.now_ns: Callable[[], int] = lambda: 0
        self.durable = {server_id: DurableLog() for server_id in server_ids}
        self.entries: dict[int, Entry] = {}
        self.bodies: dict[int, Body] = {}
        self._appended_s: dict[tuple[int, int], float] = {}
        self.effects: dict[str, int] = {}
        self.leaders: dict[int, str] = {}
        self.counts: Counter[str] = Counter()
        self.unjudged: dict[str, str] = {}
        """By promise, why its check was off. Code that switches a check off has to say so here."""
        self.trace: Trace | None = None
        self.on_role: Callable[[str, bool, int], None] = lambda *_: None
        self.on_message: Callable[[str, str, Message], None] = lambda *_: None
        self.on_state: Callable[[int, State], None] = lambda *_: None
        self.on_change: Callable[[int, Sequence[Event]], None] = lambda *_: None
        self.has_snapshot: Callable[[str, int], bool] = lambda *_: False
        self._log: dict[tuple[int, int], tuple[int, bytes]] = {}
        self._committed: dict[int, int] = {1: 1}
        self.commit_index = 1
        self._commits: list[tuple[float, int]] = [(0.0, 1)]
        self._commit_by_term: dict[int, int] = {}
        self._tables: dict[int, tuple[int, ...]] = {}
        self._wiped: dict[str, list[DurableLog]] = {}
        self._told_terms = dict.fromkeys(server_ids, 0)
        self._votes: dict[tuple[str, int], str] = {}
        self._served: dict[str, int] = {}

    def blame(self, promise: str, text: str) -> None:
        violation = Violation(promise, text)
        self.violations.append(violation)
        self.blamed_at_ns.setdefault(violation, self.now_ns())

    def _trace(self, server_id: str, template: str, *values: object) -> None:
        if self.trace is not None:
            now_s = asyncio.get_running_loop().time()
            self.trace.append((now_s, server_id, template.format(*values)))

    def count(self, what: str) -> None:
        self.counts[what] += 1

    def life(self, server_id: str) -> int:
        """Return how many data directories a server has had."""
        return len(self._logs_of(server_id))

    def forget(self, server_id: str) -> None:
        """Forget the terms and votes of a server whose data directory was wiped."""
        self._wiped.setdefault(server_id, []).append(self.durable[server_id])
        self.durable[server_id] = DurableLog()
        self._told_terms[server_id] = 0
        for voter, term in list(self._votes):
            if voter == server_id:
                del self._votes[voter, term]

    # One server starts

    def on_start(self, server_id: str, journal: Journal) -> None:
        """Check a recovered journal against the server's earlier messages and syncs."""
        self._trace(server_id, "starts")
        durable = self.durable[server_id]
        term, voted_for = journal.term(), journal.voted_for()
        if max(term, journal.last_term()) < self._told_terms[server_id]:
            told = self._told_terms[server_id]
            self.blame(MEMORY, f"{server_id} is back in term {term}, was in {told}")
        told_vote = self._votes.get((server_id, term), voted_for)
        if told_vote != voted_for:
            self.blame(
                MEMORY, f"{server_id} voted {told_vote} in {term}, has {voted_for}"
            )
        if journal.last_index() < durable.last_index:
            self.blame(
                MEMORY,
                f"{server_id} has {journal.last_index()} entries of"
                f" {durable.last_index} that its disk had",
            )
        self._watch_journal(server_id, journal)

    def _watch_journal(self, server_id: str, journal: Journal) -> None:
        """Check the journal's entries, and hook its appends and truncations."""
        append, truncate = journal.append, journal.truncate_from

        def watched_append(entry: Entry) -> None:
            previous_term = journal.last_term()
            append(entry)
            self._check_matching(server_id, (entry,), previous_term)

        def watched_truncate(index: int) -> None:
            if index <= journal.last_index():
                self.count("truncations")
                if self._committed.get(index) == journal.term_at(index):
                    self.blame(LOG_MATCHING, f"{server_id} cuts committed {index}")
            truncate(index)

        first = journal.first_index()
        found = [journal.entry(at) for at in range(first, journal.last_index() + 1)]
        self._check_matching(server_id, found, journal.term_at(first - 1))
        instance: Any = journal
        instance.append, instance.truncate_from = watched_append, watched_truncate

    def _check_matching(
        self, server_id: str, entries: Sequence[Entry], previous_term: int
    ) -> None:
        now_s = asyncio.get_running_loop().time()
        for entry in entries:
            index, term, mine = entry.index, entry.term, (previous_term, entry.body)
            previous_term = term
            self._appended_s.setdefault((index, term), now_s)
            if self._log.setdefault((index, term), mine) == mine:
                continue
            logs = (log for one in self.durable for log in self._logs_of(one))
            if index == 1 and all(log.last_index == 0 for log in logs):
                # The founding server lost power before entry 1 was durable, so no peer
                # saw it.
                self._log[index, term] = mine
            else:
                text = f"{server_id} holds another entry {index} of term {term}"
                self.blame(LOG_MATCHING, text)

    # After each tick

    def on_tick(
        self, server_id: str, engine: Engine, journal: Journal, seen: Seen
    ) -> None:
        """Check a new leader, and an advanced commit index."""
        is_leader, term = engine.is_leader(), engine.term()
        if seen.role != (is_leader, term):
            seen.role = is_leader, term
            if is_leader:
                self._on_leader(server_id, term, journal)
            self.on_role(server_id, is_leader, term)
        commit_index = engine.commit_index()
        if commit_index > seen.commit_index:
            seen.commit_index = commit_index
            expected = self._committed.get(commit_index)
            if expected is None or not _holds(journal, commit_index, expected):
                text = f"{server_id} takes {commit_index} for committed, and it is not"
                self.blame(STATE_MACHINE_SAFETY, text)

    def on_serving(self, server_id: str, index: int) -> None:
        """Check the index at which a server would answer a stale read now.

        The index must not be below any that the server has served before, even before a restart or
        a wipe of its disk.
        """
        served = self._served.get(server_id, 0)
        if index < served:
            self.blame(
                NO_WAY_BACK, f"{server_id} serves {index}, and had served {served}"
            )
        self._served[server_id] = index

    def check_age(self, server_id: str, applied_index: int, age_s: float) -> None:
        """Check that a server has applied all that was committed `age_s` ago."""
        at_s = asyncio.get_running_loop().time() - age_s
        known = bisect_right(self._commits, at_s, key=lambda commit: commit[0]) - 1
        if known >= 0 and applied_index < self._commits[known][1]:
            self.blame(
                FRESH,
                f"{server_id} shows {applied_index}, and {self._commits[known][1]} was"
                f" committed {age_s:.3f} s before",
            )

    def _on_leader(self, server_id: str, term: int, journal: Journal) -> None:
        self.count("elections")
        known = self.leaders.setdefault(term, server_id)
        if known != server_id:
            self.blame(
                ELECTION_SAFETY, f"{known} and {server_id} both lead in term {term}"
            )
        earlier = [i for t, i in self._commit_by_term.items() if t < term]
        index = max(earlier, default=1)
        if not _holds(journal, index, self._committed[index]):
            self.blame(
                LEADER_COMPLETENESS,
                f"{server_id} leads in term {term} without committed entry {index}",
            )

    def watch_commits(self, server_id: str, engine: Engine, journal: Journal) -> None:
        """Check each commit as it happens: a leader may step down before the tick ends."""
        advance = engine._advance_commit  # noqa: SLF001  the judge looks inside

        def watched_advance() -> None:
            before = engine.commit_index()
            advance()
            if engine.commit_index() > before:
                self._on_leader_commit(server_id, engine, journal)

        instance: Any = engine
        instance._advance_commit = watched_advance  # noqa: SLF001

    def _on_leader_commit(
        self, server_id: str, engine: Engine, journal: Journal
    ) -> None:
        """Check that a committed entry is durable on a majority of the voters.

        A disk counts even if it was wiped while its acknowledgement was in flight.
        """
        commit_index = engine.commit_index()
        entry_term, term = journal.term_at(commit_index), engine.term()
        voters = engine.configuration().voters()
        count = sum(
            any(log.holds(commit_index, entry_term) for log in self._logs_of(voter))
            for voter in voters
        )
        if count < quorum_size(len(voters)):
            self.blame(
                COMMIT,
                f"{server_id} commits {commit_index} in term {term},"
                f" durable on {count} of {len(voters)}",
            )
        first = max(self.commit_index + 1, journal.first_index())
        for index in range(first, commit_index + 1):
            self._committed.setdefault(index, journal.term_at(index))
        if commit_index > self.commit_index:
            self.commit_index = commit_index
            self._commits.append((asyncio.get_running_loop().time(), commit_index))
        self._commit_by_term[term] = commit_index

    def _logs_of(self, server_id: str) -> list[DurableLog]:
        return [self.durable[server_id], *self._wiped.get(server_id, ())]

    # After each entry

    def on_entry_begins(self, server_id: str, entry: Entry) -> None:
        """Compare an entry that is about to be applied with what others applied."""
        self._trace(server_id, "applies {!r}", entry)
        known = self.entries.setdefault(entry.index, entry)
        if known != entry:
            self.blame(
                STATE_MACHINE_SAFETY, f"{server_id} applies another entry {entry.index}"
            )

    def on_entry(self, server_id: str, index: int, state: State) -> None:
        """Compare table indexes and node count after an entry with other servers'."""
        self.on_state(index, state)
        tables = (*state.indexes.values(), len(state.nodes))
        if self._tables.setdefault(index, tables) != tables:
            self.blame(
                STATE_MACHINE_SAFETY, f"{server_id} is in another state after {index}"
            )

    def on_events(self, index: int, events: Sequence[Event]) -> None:
        """Check that an operation changes the state in only one entry."""
        if not events:
            return
        self.on_change(index, events)
        op = self.op_at(index)
        if op and self.effects.setdefault(op, index) != index:
            self.blame(
                EXACTLY_ONCE,
                f"{op} changed something at {self.effects[op]} and {index}",
            )

    def op_at(self, index: int) -> str:
        """Return the operation that an applied entry belongs to, "" if to none."""
        body = self.body_at(index)
        if isinstance(body, Envelope) and body.command.asked_by.startswith(OP):
            return body.command.asked_by
        return ""

    def logged_s(self, index: int) -> float:
        """Return when a leader appended the entry that was applied at `index`."""
        return self._appended_s[index, self.entries[index].term]

    def body_at(self, index: int) -> Body:
        """Return an applied entry's body, decoded once for all servers."""
        body = self.bodies.get(index)
        if body is None:
            body = self.bodies[index] = decode_body(self.entries[index].body)
        return body

    # Before each message

    def on_send(
        self, server_id: str, peer_id: str, message: Message, journal: Journal
    ) -> None:
        """Check that what a message reveals is durable, and that a server votes once per term."""
        self._trace(server_id, "to {}: {!r}", peer_id, message)
        self.on_message(server_id, peer_id, message)
        match message:
            case AppendReply(is_success=True):
                self._check_ack(server_id, message, journal)
            case SnapshotReply(is_installed=True):
                self._check_installed(server_id, message.index, journal)
            case RequestVote(is_pre_vote=False):
                self._check_vote(server_id, message.term, server_id)
            case VoteReply(is_pre_vote=False, is_granted=True):
                self._check_vote(server_id, message.term, peer_id)
            case _:
                pass
        term = _told_term(message)
        if term > self._told_terms[server_id]:
            self._told_terms[server_id] = term
            log = self.durable[server_id]
            if max(log.hard_state.term, log.terms.get(log.last_index, 0)) < term:
                self.blame(
                    DURABLE, f"{server_id} tells term {term} before it is durable"
                )

    def _check_ack(
        self, server_id: str, message: AppendReply, journal: Journal
    ) -> None:
        match_index = message.match_index
        if match_index < journal.first_index():
            return
        if message.term < journal.term():
            # A late reply: its entry was durable, but a newer leader may have replaced
            # it.
            term = self.durable[server_id].first_terms.get(match_index)
            if term is not None and term <= message.term:
                return
        if match_index > journal.last_index():
            self.blame(DURABLE, f"{server_id} acknowledges {match_index}, lacks it")
            return
        term = journal.term_at(match_index)
        if not self.durable[server_id].holds(match_index, term):
            self.blame(
                DURABLE, f"{server_id} acknowledges {match_index} before it is durable"
            )

    def _check_installed(self, server_id: str, index: int, journal: Journal) -> None:
        """Check that an installed snapshot is on disk, unless the log covers it.

        If the log covers the snapshot, its entries need not be durable here: they were committed
        without this server.
        """
        if _holds(journal, index, self._committed.get(index, 0)):
            return
        if not self.has_snapshot(server_id, index):
            self.blame(
                DURABLE,
                f"{server_id} says that it has the snapshot {index}, and its disk"
                " has none that can be read",
            )

    def _check_vote(self, server_id: str, term: int, candidate: str) -> None:
        known = self._votes.setdefault((server_id, term), candidate)
        if known != candidate:
            self.blame(
                ELECTION_SAFETY,
                f"{server_id} votes for {known} and for {candidate} in term {term}",
            )
        durable_term, durable_vote = self.durable[server_id].hard_state
        is_durable = durable_term > term or (
            durable_term == term and durable_vote == candidate
        )
        if not is_durable:
            self.blame(
                DURABLE, f"{server_id} votes in term {term} before it is durable"
            )


class Seen(msgspec.Struct):
    """What was last seen of a server since its start; `role` is (is leader, term)."""

    commit_index: int = 1
    role: tuple[bool, int] = (False, 0)


def _told_term(message: Message) -> int:
    """Return the term that a message shows its sender to be in; 0 if it shows none."""
    match message:
        case AppendReply() | AppendEntries() | SnapshotReply():
            return message.term
        case RequestVote(is_pre_vote=False) | VoteReply(is_pre_vote=False):
            return message.term
        case _:
            return 0


def _holds(journal: Journal, index: int, term: int) -> bool:
    """Say whether a log has that entry, or has been compacted past its index."""
    if index < journal.first_index() - 1:
        return True
    return index <= journal.last_index() and journal.term_at(index) == term
