"""Raft: elections, replication, commit, reads, membership and leadership transfer.

`Engine` gathers the facts, asks `rules` for each decision and carries the decision out. It runs
on one event loop and does no I/O itself: incoming messages are queued until the next `tick`, and
the journal, connections and snapshots are handed to it. Section numbers are those of the Raft
paper. F1 to F23 are faults of the stock PySyncObj, which `docs/internals/raft.md` lists.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, Protocol

import structlog

from nodestate.clock import Clock, IdSource, Timer
from nodestate.errors import JournalError, NoLeaderError, RequestError, TooBusyError
from nodestate.interfaces import OUTAGE_S_MIN, Role
from nodestate.raft import entries, rules
from nodestate.raft.followers import Contact, Followers, LeaderState, Progress
from nodestate.raft.members import Configuration, ConfigurationLog, check_change
from nodestate.raft.messages import (
    TOO_MUCH_UNCOMMITTED,
    AppendEntries,
    AppendReply,
    EngineMessage,
    Outbox,
    RequestVote,
    Send,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from nodestate.raft.pysyncobj import (
    CANDIDATE,
    FIRST_COMMIT_INDEX,
    FOLLOWER,
    LEADER,
    SyncObjBase,
)
from nodestate.raft.rules import (
    ConflictHint,
    FirstElection,
    LogPosition,
    Voter,
    VoteRequest,
)
from nodestate.storage.journal import Journal
from nodestate.storage.records import Entry

NO_LEADER: Final = "No cluster leader"
ENTRIES_LOST: Final = "follower has lost entries that it had acknowledged"
UNCOMMITTED_BYTES_MAX: Final = 128 << 20
"""Proposals are refused while this many bytes are appended and not committed. Without a limit
the log would grow for as long as the disks of a majority hang."""
DISK_TIMEOUTS_MAX: Final = 5
"""A slow disk postpones an election by at most this many times the longest election timeout."""
APPLY_ENTRIES_MAX: Final = 256
APPLY_S_MAX: Final = 0.005
"""One tick applies at most `APPLY_ENTRIES_MAX` entries, for about `APPLY_S_MAX` seconds (F23)."""
COMMIT_HOLD_S_MAX: Final = 0.002
STREAK_COMMITS_MIN: Final = 8
"""A streak is a run of commits that were each followed by a new entry within
`COMMIT_HOLD_S_MAX`. Once a streak has this many commits, the leader holds the commit index back
for up to that time, to send it with the next entry. With one client that saves a third of the
messages; the commit of a single write is still sent at once."""
STREAK_ENTRIES_MAX: Final = 2
"""A commit of more entries than this ends a streak, so the commit index is sent at once. Followers
then apply the large batch while the leader answers its clients, rather than when they have the next
entries to store."""
_ROLES: Final = {
    FOLLOWER: Role.FOLLOWER,
    CANDIDATE: Role.CANDIDATE,
    LEADER: Role.LEADER,
}


OUTAGE_ELECTIONS: Final = 5
"""A time without a leader counts as an outage once it is longer than this many of the longest
election timeouts, and longer than `OUTAGE_S_MIN`."""


class Timeouts(NamedTuple):
    """Raft's heartbeat interval, and the range of its election timeout."""

    heartbeat_s: float
    election_s_min: float
    election_s_max: float


class EngineConfig(NamedTuple):
    """A server's identity, and what the server knows when it starts.

    `incarnation` is the random id of the server's data directory. `applied_index` is the last
    entry in the state that the server starts with. The log is known to be committed up to
    `commit_index`.
    """

    server_id: str
    incarnation: str
    configurations: ConfigurationLog
    timeouts: Timeouts
    applied_index: int = 0
    commit_index: int = 0


class Installs(Protocol):
    """Sends snapshots to followers, and installs the leader's snapshot. No method blocks."""

    def need_snapshot(self, peer_id: str) -> None:
        """Start sending a snapshot to a follower whose next entry is no longer in the log.

        Does nothing if a snapshot is being sent to that follower already.
        """

    def on_chunk(self, leader_id: str, chunk: SnapshotChunk) -> None:
        """Handle a chunk of a snapshot from the leader of the current term."""

    def on_snapshot_reply(self, peer_id: str, reply: SnapshotReply) -> None:
        """Handle a follower's reply to a chunk of a snapshot."""


class EnginePorts(NamedTuple):
    """The journal, callbacks and clock that the engine is given.

    `apply` is called with the index and body of each committed entry, once and in order. `wake`
    asks for a tick soon. `members_changed` is called when another configuration takes effect.

    Before a large entry is applied, `prepare` is called with the entry until it returns true. Each
    tick makes one such call, but a follower that is behind makes all the calls in one tick.
    """

    journal: Journal
    send: Send
    is_connected: Callable[[str], bool]
    apply: Callable[[int, bytes], None]
    wake: Callable[[], None]
    members_changed: Callable[[], None]
    installs: Installs
    clock: Clock
    ids: IdSource
    logger: structlog.stdlib.BoundLogger
    prepare: Callable[[Entry], bool] = lambda _: True


class _ReadRound(NamedTuple):
    """A ReadIndex round: heartbeats that confirm the leadership for all waiting reads.

    The round succeeds once a majority has answered the message `sequence`, or a later one.
    """

    commit_index: int
    sequence: int
    done: Callable[[int | None], None]


class _LeadershipTransfer(NamedTuple):
    """A leadership transfer that is under way; `is_asked` is set once TimeoutNow is sent."""

    peer_id: str
    give_up_at_s: float
    is_asked: bool = False


class _UnappliedCommit(NamedTuple):
    """A commit index that the leader had at `at_s`, and that is not applied here yet."""

    commit_index: int
    at_s: float


class Engine(SyncObjBase):
    """One server's part in Raft.

    The base class, from PySyncObj, keeps the role, term, vote, leader, commit index and applied
    index, and has the methods that read and change them: `pysyncobj` lists their names. This
    class must have no properties, because the base's constructor reads every attribute before
    `Engine.__init__` has finished.
    """

    def __init__(self, config: EngineConfig, ports: EnginePorts) -> None:
        self._server_id = config.server_id
        self._incarnation = config.incarnation
        self._configurations = config.configurations
        self._timeouts = config.timeouts
        self._outbox = Outbox(ports.journal, ports.send)
        self._is_connected = ports.is_connected
        self._wake = ports.wake
        self._members_changed = ports.members_changed
        self._installs = ports.installs
        self._clock = ports.clock
        self._ids = ports.ids
        self._logger = ports.logger
        self._inbox: deque[tuple[str, EngineMessage]] = deque()

        # Elections
        self._was_asked_for_vote = False
        self._pre_votes: set[str] | None = None
        self._votes: set[str] = set()
        self._do_all_votes_report_outage = False
        self._own_vote_position = 0
        self._disk_awaited_since_s: float | None = None
        self._first_election = FirstElection(
            self._server_id,
            ports.is_connected,
            heartbeat_s=self._timeouts.heartbeat_s,
        )

        # As a leader
        self._followers = Followers(
            ports.journal,
            ports.send,
            ports.is_connected,
            ports.installs.need_snapshot,
            self._on_entries_lost,
        )
        self._heartbeat_due_at_s = 0.0
        self._majority_check_due_at_s = -math.inf
        # The bytes appended after the entry at `_uncommitted_mark`. When that entry is committed,
        # the mark moves to the end of the log and the count restarts at 0. So at most twice
        # `UNCOMMITTED_BYTES_MAX` is ever uncommitted.
        self._uncommitted_bytes = 0
        self._uncommitted_mark = 0
        self._read: _ReadRound | None = None
        self._is_round_due = False
        self._streak_count = 0
        self._streak_timer: Timer | None = None
        self._transfer: _LeadershipTransfer | None = None

        # As a follower
        self._leader_heard_at_s: float | None = None
        self._contact = Contact()
        self._contact_term = 0
        # The index that `is_caught_up` waits for: the commit index in the first message from a
        # leader, or the first entry of this server's own term if it was elected before that.
        self._catch_up_index: int | None = None
        # The local state has every entry that the leader had committed at this time.
        self._current_at_s = -math.inf
        self._awaited: _UnappliedCommit | None = None
        # The commits that this server made as leader and has not applied yet, oldest first.
        self._own_commits: deque[_UnappliedCommit] = deque()

        super().__init__(
            self._server_id,
            ports.journal,
            apply=ports.apply,
            on_role_changed=self._on_role_changed,
            prepare=ports.prepare,
        )
        self._load_hard_state()
        assert self._journal.last_index() >= FIRST_COMMIT_INDEX, "no first entry"
        self._commit_index = max(
            FIRST_COMMIT_INDEX, config.applied_index, config.commit_index
        )
        self._applied_index = config.applied_index
        self._read_configurations()

    def _load_hard_state(self) -> None:
        """Load the term and vote from the journal, and set the first election deadline.

        If the log's last entry has a later term, that term is taken, without a vote. For the only
        voter, the election is due at once.
        """
        stored_term = self._log.getCurrentTerm()
        self._term = max(stored_term, self._last_term())
        is_vote_current = stored_term == self._term
        self._voted_for = self._log.getVotedForNodeId() if is_vote_current else None
        self._put_off_election()
        if self.configuration().voters() == (self._server_id,):
            # There is no other leader that an election could disturb.
            self._election_due_at_s = self._clock.monotonic_s()

    # The tick. All work happens in a tick, or begins with a call from the replica.

    def tick(self) -> None:
        """Handle the queued messages, lead or hold an election, and apply committed entries."""
        while self._inbox:
            self._on_message(*self._inbox.popleft())
        if self._state == LEADER:
            self._lead()
        else:
            self._count_votes()
            self._stand_if_due()
        self._apply_committed()
        commits = self._own_commits
        while commits and commits[0].commit_index <= self._applied_index:
            commits.popleft()

    def next_due_at_s(self) -> float:
        """Return when the next heartbeat is due if this server leads, else the next election."""
        if self.is_leader():
            return self._heartbeat_due_at_s
        return self._election_due_at_s

    def deliver(self, peer_id: str, message: EngineMessage) -> None:
        """Queue a peer's message for the next tick."""
        self._inbox.append((peer_id, message))
        self._wake()

    def _on_message(self, peer_id: str, message: EngineMessage) -> None:
        match message:
            case AppendEntries():
                self._on_append_entries(peer_id, message)
            case AppendReply():
                self._on_append_reply(peer_id, message)
            case RequestVote():
                self._on_request_vote(peer_id, message)
            case VoteReply():
                self._on_vote_reply(peer_id, message)
            case SnapshotChunk():
                self._on_snapshot_chunk(peer_id, message)
            case SnapshotReply():
                self._on_snapshot_reply(peer_id, message)
            case TimeoutNow():
                self._on_timeout_now(peer_id, message)

    def on_connected(self, _: str) -> None:
        """Ask for a tick: there may be entries to send to the peer."""
        self._wake()

    def on_disconnected(self, peer_id: str) -> None:
        """Treat the messages in flight to a peer as lost, and give up a transfer to that peer."""
        progress = self._followers.get(peer_id)
        if progress is not None:
            progress.probe()
        if self._transfer is not None and self._transfer.peer_id == peer_id:
            self._give_up_transfer(peer_id)
        self._wake()

    def on_durable(self) -> None:
        """Handle a sync of the journal: send the messages that waited for it.

        Also asks for a tick if the sync may commit an entry or move an election on.
        """
        self._outbox.release()
        if self._state == LEADER:
            # With other voters, the leader's sync commits nothing until a follower has the entry
            # too. If no follower has it yet, the follower's reply will cause the tick.
            is_alone = len(self._configurations.voters()) == 1
            if is_alone or self._followers.has_any_beyond(self._commit_index):
                self._wake()
        elif self._state == CANDIDATE or self._disk_awaited_since_s is not None:
            self._wake()

    def post(self, peer_id: str, message: EngineMessage) -> None:
        """Send a message once this server's current term and vote are durable (F6)."""
        position = self._log.hard_state_position
        self._outbox.post(peer_id, message, position=position)

    # Elections (section 5.2)

    def _put_off_election(self) -> None:
        """Restart the election timer with a new random timeout."""
        low, high = self._timeouts.election_s_min, self._timeouts.election_s_max
        timeout_s = low + (high - low) * self._ids.jitter()
        self._election_due_at_s = self._clock.monotonic_s() + timeout_s

    def _stand_if_due(self) -> None:
        """Start a pre-vote if an election is due, unless the term or vote is not durable yet.

        If the disk took longer than a heartbeat to store them, the election deadline is put off
        by twice that time, but at most by `DISK_TIMEOUTS_MAX` of the longest election timeouts.
        """
        now = self._clock.monotonic_s()
        voters = self._configurations.voters()
        has_timed_out = now >= self._election_due_at_s
        is_due = has_timed_out or self._first_election.is_due(now, voters)
        if self._journal.durable_position() < self._log.hard_state_position:
            # No vote request leaves before the term and vote are durable, so another election
            # before then would be useless.
            if self._disk_awaited_since_s is None:
                self._disk_awaited_since_s = now
            if is_due:
                self._leader_id = None
        elif self._disk_awaited_since_s is not None:
            waited_s = now - self._disk_awaited_since_s
            self._disk_awaited_since_s = None
            if waited_s > self._timeouts.heartbeat_s:
                # Extend the election by twice the wait: once for this server's disk, and once for
                # the voters' disks. Otherwise, with disks slower than an election timeout, no
                # candidate would ever win. The extension has a limit, because a disk that hung
                # for long may be fast again.
                longest_s = DISK_TIMEOUTS_MAX * self._timeouts.election_s_max
                self._election_due_at_s += min(2 * waited_s, longest_s)
        elif is_due:
            self._stand()

    def _stand(self) -> None:
        """Start a pre-vote: ask whether the voters would elect this server in the next term.

        A pre-vote raises no term, so a server that cannot win deposes no leader (Raft thesis,
        section 9.6; F18). A server without a vote only forgets its leader, except in the case
        that `_is_leaving` describes.
        """
        self._put_off_election()
        self._first_election.end()
        self._leader_id = None
        self._set_role(FOLLOWER)
        was_asked = self._was_asked_for_vote
        self._was_asked_for_vote = False
        may_campaign = self.has_vote() or (was_asked and self._is_leaving())
        if not may_campaign:
            return
        self._pre_votes = {self._server_id}
        self._ask_for_votes(self._term + 1, is_pre_vote=True, is_transfer=False)
        self._count_pre_votes()

    def _is_leaving(self) -> bool:
        """Say whether this server still has a vote in the last committed configuration.

        Call only if the server has no vote in the latest configuration. True then means that the
        server's removal is in its log, but is not known to be committed.

        Such a server still campaigns after a candidate has asked for its vote, and does not count
        its own vote (Raft thesis, 4.2.2). Otherwise a cluster of two voters could be stuck: if only
        the leaving voter has the removal entry, it refuses for ever to elect the other voter, whose
        log is shorter.
        """
        _, committed = self._configurations.as_of(self._commit_index)
        return committed.has_vote(self._server_id, self._incarnation)

    def campaign_at_once(self) -> None:
        """Campaign without a pre-vote, as TimeoutNow asks; do nothing if this server leads."""
        if not self.is_leader():
            self._campaign(is_transfer=True)

    def _campaign(self, *, is_transfer: bool) -> None:
        """Begin a new term as a candidate, and ask the voters for their votes."""
        self._put_off_election()
        self._pre_votes = None
        self._leader_id = None
        self._set_role(CANDIDATE)
        self._set_term(self._term + 1, self._server_id)
        # Our own vote counts once it is durable.
        self._votes = set()
        self._do_all_votes_report_outage = self._sees_outage()
        self._own_vote_position = self._journal.position()
        self._ask_for_votes(self._term, is_pre_vote=False, is_transfer=is_transfer)
        self._wake()

    def _ask_for_votes(
        self, term: int, *, is_pre_vote: bool, is_transfer: bool
    ) -> None:
        end = self._log_end()
        request = RequestVote(
            term, end.last_index, end.term, is_pre_vote, is_transfer, self._incarnation
        )
        for peer_id in self.configuration().voters():
            if peer_id != self._server_id:
                self.post(peer_id, request)

    def _on_request_vote(self, peer_id: str, message: RequestVote) -> None:
        """Answer a request for a vote or a pre-vote, even from a server that is no known member.

        A vote request of a later term gets no answer while a leader is heard, unless it is part
        of a leadership transfer.
        """
        request = VoteRequest(
            peer_id,
            message.term,
            LogPosition(message.last_term, message.last_index),
            message.is_pre_vote,
            message.is_transfer,
        )
        self._was_asked_for_vote = True
        voter = self._as_voter()
        if request.is_pre_vote:
            is_granted = rules.may_grant_pre_vote(request, voter)
            term = request.term if is_granted else voter.term
            reply = VoteReply(
                term, is_granted, is_pre_vote=True, incarnation=message.incarnation
            )
            self.post(peer_id, reply)
            return
        if request.term > voter.term:
            if rules.is_disruptive(request, voter):
                return
            self._follow(request.term, None)
            voter = self._as_voter()
        is_granted = rules.may_grant_vote(request, voter)
        if is_granted:
            self._set_term(voter.term, peer_id)
            self._put_off_election()
            self._first_election.end()
        reply = VoteReply(
            voter.term,
            is_granted,
            is_pre_vote=False,
            incarnation=message.incarnation,
            reports_outage=is_granted and self._sees_outage(),
        )
        self.post(peer_id, reply)

    def _sees_outage(self) -> bool:
        """Say whether this server has had no leader since its start, or for very long.

        `OUTAGE_ELECTIONS` sets how long. One server's answer proves no outage: that server may only
        have been restarted or cut off. But a working leader is in contact with a majority, so if a
        whole majority answers true, there was no leader.
        """
        outage_s = max(OUTAGE_S_MIN, OUTAGE_ELECTIONS * self._timeouts.election_s_max)
        return self._clock.monotonic_s() - self._contact.at_s > outage_s

    def _as_voter(self) -> Voter:
        return Voter(
            self._term, self._voted_for, self._log_end(), self.hears_a_leader()
        )

    def _log_end(self) -> LogPosition:
        return LogPosition(self._last_term(), self._last_index())

    def _on_vote_reply(self, peer_id: str, message: VoteReply) -> None:
        """Count a granted vote or pre-vote, or become a follower if the reply has a later term.

        A granted pre-vote carries the term that was asked about, not the voter's, so it never
        makes this server a follower. Votes for an earlier election, or for another incarnation of
        this server, are ignored.
        """
        if message.is_granted and message.incarnation != self._incarnation:
            # The vote was for a candidate with this server's id, but another data directory.
            return
        if message.is_pre_vote and message.is_granted:
            if self._pre_votes is not None and message.term == self._term + 1:
                self._pre_votes.add(peer_id)
                self._count_pre_votes()
            return
        if message.term > self._term:
            self._follow(message.term, None)
            return
        is_candidate = self._state == CANDIDATE
        if message.is_granted and message.term == self._term and is_candidate:
            self._votes.add(peer_id)
            if not message.reports_outage:
                self._do_all_votes_report_outage = False
            self._count_votes()

    def _count_pre_votes(self) -> None:
        if self._pre_votes is not None and self._has_majority(self._pre_votes):
            self._campaign(is_transfer=False)

    def _count_votes(self) -> None:
        if self._state != CANDIDATE:
            return
        if self._journal.durable_position() >= self._own_vote_position:
            self._votes.add(self._server_id)
        if self._has_majority(self._votes):
            self._become_leader()

    def _has_majority(self, votes: Iterable[str]) -> bool:
        """Say whether the servers in `votes` include a majority of the voters (F12)."""
        voters = set(self.configuration().voters())
        return len(voters.intersection(votes)) >= rules.quorum_size(len(voters))

    def _follow(self, term: int, leader_id: str | None) -> None:
        """Become a follower in `term`, which may be new. `leader_id` is `None` if unknown."""
        if self._state != FOLLOWER:
            self._set_role(FOLLOWER)
        if term > self._term:
            self._set_term(term, None)
        self._pre_votes = None
        self._leader_id = leader_id

    def _on_role_changed(self, old_role: int, _: int) -> None:
        if old_role == LEADER:
            self._put_off_election()
            self._stop_leading()
            self._logger.info("leadership lost", term=self._term)

    def _follow_leader(self, leader_id: str, term: int) -> None:
        """Follow the leader that a message came from, and restart the election timer.

        Raises JournalError if this server leads in the same term.
        """
        if self.is_leader() and term == self._term:
            raise JournalError(f"{leader_id} leads in term {term}, as we do")
        self._follow(term, leader_id)
        self._first_election.end()
        self._was_asked_for_vote = False
        self._leader_heard_at_s = self._clock.monotonic_s()
        self._put_off_election()

    # The leader: append, send, count, commit (sections 5.3 and 5.4)

    def _become_leader(self) -> None:
        """Take the lead: probe every follower, and append the term's first entry (F1, F11)."""
        self._set_role(LEADER)
        self._leader_id = self._server_id
        self._disk_awaited_since_s = None
        self._followers.clear()
        # Replicate to a removed member only while its removal is uncommitted. After that the
        # member is gone, and sending to it would bring it back.
        is_change_open = self.configuration_index() > self._commit_index
        self._update_followers(are_leaving_kept=is_change_open)
        self._transfer = None
        self._uncommitted_bytes = 0
        election = entries.encode_election(
            self._server_id,
            self._clock.now_ns(),
            ends_outage=self._do_all_votes_report_outage,
        )
        self._noop_index, _ = self._append(election)
        self._uncommitted_mark = self._noop_index
        if self._catch_up_index is None:
            self._catch_up_index = self._noop_index
        self._heartbeat_due_at_s = self._clock.monotonic_s()
        self._logger.info("leadership gained", term=self._term, index=self._noop_index)
        self._lead()

    def _stop_leading(self) -> None:
        """Drop the followers and any transfer, and fail the ReadIndex round that is open."""
        # From here on the state is as old as the last contact with a majority.
        contact_at_s = self._majority_contact_at_s(self._clock.monotonic_s())
        self._contact.at_s = max(self._contact.at_s, contact_at_s)
        if self._applied_index >= self._noop_index:
            current_at_s = min(contact_at_s, self._lagging_since_s())
            self._current_at_s = max(self._current_at_s, current_at_s)
        self._followers.clear()
        self._end_streak()
        self._transfer = None
        read = self._read
        self._read = None
        if read is not None:
            read.done(None)

    def _lead(self) -> None:
        """Do a leader's work for one tick: commit, send, confirm reads, and move a transfer on.

        Steps down instead if no majority answered within the shortest election timeout
        (check-quorum).
        """
        now = self._clock.monotonic_s()
        if now >= self._majority_check_due_at_s:
            self._majority_check_due_at_s = now + self._timeouts.heartbeat_s / 4
            heard_at_s = self._of_voters(now, lambda progress: progress.heard_at_s)
            timeout_s = self._timeouts.election_s_min
            if rules.has_lost_majority(now, heard_at_s, timeout_s=timeout_s):
                self._logger.warning("majority lost", term=self._term)
                self._follow(self._term, None)
                return
        self._advance_commit()
        if not self.is_leader():
            return
        self._send_entries()
        self._settle_read()
        self._advance_transfer(now)

    def propose(self, body: bytes) -> tuple[int, int]:
        """Append a body to the log, and return its index and term.

        Raises NoLeaderError if this server does not lead or is transferring its leadership,
        TooBusyError if too many bytes are uncommitted, and RequestError if the body is too large.
        After any of these errors, nothing was appended. Raises JournalError if the journal fails.
        """
        if self._state != LEADER or self._transfer is not None:
            raise NoLeaderError(NO_LEADER)
        if self._uncommitted_bytes >= UNCOMMITTED_BYTES_MAX:
            raise TooBusyError(TOO_MUCH_UNCOMMITTED)
        if len(body) > entries.BODY_BYTES_MAX:
            raise RequestError(
                f"entry of {len(body)} bytes, limit is {entries.BODY_BYTES_MAX}"
            )
        return self._append(body)

    def _append(self, body: bytes) -> tuple[int, int]:
        index = self._journal.last_index() + 1
        term = self._term
        self._log.add(body, index, term)
        self._uncommitted_bytes += len(body)
        if self._streak_timer is not None:
            # The entry follows a commit within `COMMIT_HOLD_S_MAX`, so the streak grows.
            self._streak_timer.cancel()
            self._streak_timer = None
            self._streak_count += 1
        # If no follower may be sent entries now, a reply or a sync will cause the next tick.
        if self._followers.may_send(index):
            self._wake()
        return index, term

    def await_commit(self, peer_id: str, index: int) -> None:
        """Record that a follower waits for entry `index`, so its commit is sent without delay.

        During a streak of writes, the leader holds the commit index back until the next entry
        (`STREAK_COMMITS_MIN`). It must not do so here, because a client is waiting on that
        follower. Does nothing if the peer is no follower of this server.
        """
        progress = self._followers.get(peer_id)
        if progress is not None:
            progress.awaited_index = max(progress.awaited_index, index)

    def _end_streak(self) -> None:
        """End the streak of writes, so that the next tick sends any commit index held back.

        A streak is a run of commits that were each followed at once by a new entry. From
        `STREAK_COMMITS_MIN` such commits on, the leader saves messages by sending the commit index
        with the next entry. The count of commits starts again at 0.
        """
        if self._streak_timer is not None:
            self._streak_timer.cancel()
            self._streak_timer = None
        if self._streak_count >= STREAK_COMMITS_MIN:
            self._wake()
        self._streak_count = 0

    def _send_entries(self) -> None:
        """Send followers the entries and commit index that they lack (F1, F15, F20, F21).

        Every connected follower gets a message if a heartbeat or a ReadIndex round is due.
        """
        now = self._clock.monotonic_s()
        is_heartbeat_due = now >= self._heartbeat_due_at_s
        if is_heartbeat_due:
            self._heartbeat_due_at_s = now + self._timeouts.heartbeat_s
        is_round = self._is_round_due
        self._is_round_due = False
        is_for_all = is_heartbeat_due or is_round
        is_held = self._streak_count >= STREAK_COMMITS_MIN
        if not is_for_all and self._followers.have_all(self._commit_index, is_held):
            return
        leader = LeaderState(
            self._term, self._commit_index, self.surely_leads(), now, is_held
        )
        self._followers.send(
            leader, is_heartbeat_due=is_heartbeat_due, is_round=is_round
        )

    def _on_append_reply(self, peer_id: str, message: AppendReply) -> None:
        if message.term > self._term:
            self._follow(message.term, None)
        elif message.term == self._term:
            now = self._clock.monotonic_s()
            if not self._followers.on_reply(peer_id, message, now):
                self._logger.error("acknowledgement out of bounds", peer=peer_id)

    def _on_entries_lost(self, peer_id: str, acknowledged_index: int) -> None:
        self._logger.error(
            ENTRIES_LOST,
            peer=peer_id,
            index=acknowledged_index,
            hint="the entries are sent again; never put back an old copy of a server's data",
        )

    def _advance_commit(self) -> None:
        """Commit up to the last entry that a majority has durably, if it is of this term (F3).

        A leader that commits its own removal steps down.
        """
        if self._commit_index == self._journal.last_index():
            return
        before = self._commit_index
        own_index = self._journal.durable_index()
        if own_index <= before and not self._followers.has_any_beyond(before):
            return
        durable = self._of_voters(own_index, lambda progress: progress.match_index)
        self._commit_index = rules.advanced_commit_index(
            [int(index) for index in durable],
            commit_index=before,
            term=self._term,
            term_at=self._journal.term_at,
        )
        if self._commit_index == before:
            return
        self._own_commits.append(
            _UnappliedCommit(self._commit_index, self._clock.monotonic_s())
        )
        if self._commit_index - before > STREAK_ENTRIES_MAX:
            self._end_streak()
        elif self._streak_timer is None:
            # A lone voter begins no streak. But a streak that began while there were other voters
            # still needs the timer to end it.
            has_other_voters = len(durable) > 1
            if has_other_voters or self._streak_count > 0:
                self._streak_timer = self._clock.call_later(
                    COMMIT_HOLD_S_MAX, self._end_streak
                )
        if self._commit_index >= self._uncommitted_mark:
            self._uncommitted_mark = self._journal.last_index()
            self._uncommitted_bytes = 0
        has_committed_members = (
            before < self.configuration_index() <= self._commit_index
        )
        if has_committed_members:
            self._update_followers(are_leaving_kept=False)
            if not self.has_vote():
                self._resign()

    def _of_voters(
        self, own: float, others: Callable[[Progress], float]
    ) -> list[float]:
        """Return one value for each voter: `own` for this server, `others(progress)` for a peer.

        A peer that this server does not replicate to has the value 0.
        """
        values: list[float] = []
        for voter in self._configurations.voters():
            if voter == self._server_id:
                values.append(own)
            else:
                progress = self._followers.get(voter)
                values.append(others(progress) if progress is not None else 0)
        return values

    def _majority_contact_at_s(self, now: float) -> float:
        """Return the latest time at which a majority was certainly in contact; see `Contact`."""
        return rules.majority_heard_at_s(
            self._of_voters(now, lambda progress: progress.contact.at_s)
        )

    def _on_snapshot_reply(self, peer_id: str, message: SnapshotReply) -> None:
        """Count the follower as alive (F20), and pass its reply on to `Installs`.

        A reply of a later term makes this server a follower instead. A reply of an earlier term,
        or from a server that is no follower, is ignored.
        """
        if message.term > self._term:
            self._follow(message.term, None)
            return
        progress = self._followers.get(peer_id)
        if progress is None or message.term < self._term:
            return
        progress.heard_at_s = self._clock.monotonic_s()
        self._installs.on_snapshot_reply(peer_id, message)

    def on_installed(self, peer_id: str, index: int) -> None:
        """Resume replication to a follower that has installed a snapshot up to entry `index`.

        Does nothing if the peer is no follower of this server, or `index` is beyond the log.
        """
        progress = self._followers.get(peer_id)
        if progress is not None and index <= self._journal.last_index():
            progress.on_installed(index)
            self._wake()

    # The follower: store what the leader sends (section 5.3)

    def _on_append_entries(self, leader_id: str, message: AppendEntries) -> None:
        """Store a leader's entries, take over its commit index, and reply.

        Rejects the message if its term is old, or the log lacks the entry that the new ones
        follow. A malformed message gets no reply, nor does an accepted one with `is_commit_only`.
        """
        if message.term < self._term:
            # The leader of an old term learns the new term from the rejection (F18).
            self._reply(leader_id, message, verified_index=None)
            return
        if not rules.is_well_formed(message.prev_index, message.term, message.entries):
            self._logger.error("message from leader malformed", peer=leader_id)
            return
        self._follow_leader(leader_id, message.term)
        if not message.is_commit_only:
            self._note_contact(message)
        if self._catch_up_index is None:
            self._catch_up_index = message.commit_index
        journal = self._journal
        if not rules.does_log_match(
            message.prev_index,
            message.prev_term,
            last_index=journal.last_index(),
            term_at=journal.term_at,
            base_index=journal.base_index(),
        ):
            hint = rules.conflict_hint(
                message.prev_index,
                last_index=journal.last_index(),
                commit_index=self._commit_index,
                term_at=journal.term_at,
            )
            self._reply(leader_id, message, verified_index=None, hint=hint)
            return
        if message.entries:
            self._store(message)
        verified_index = message.prev_index + len(message.entries)
        self._commit_index = rules.follower_commit_index(
            message.commit_index,
            verified_index=verified_index,
            commit_index=self._commit_index,
        )
        if not message.is_commit_only:
            self._reply(leader_id, message, verified_index=verified_index)

    def _store(self, message: AppendEntries) -> None:
        """Append the message's entries that the log lacks, and put their members into effect.

        The log is truncated only from an entry whose term differs from the leader's (F1). Raises
        JournalError if that entry is committed.
        """
        last_index = self._journal.last_index()
        position = rules.first_new_entry(
            message.entries,
            last_index=last_index,
            term_at=self._journal.term_at,
            base_index=self._journal.base_index(),
        )
        new_entries = message.entries[position:]
        if not new_entries:
            return
        first = new_entries[0].index
        have_members_changed = False
        if first <= last_index:
            if first <= self._commit_index:
                raise JournalError(
                    f"a leader in term {message.term} holds another entry {first},"
                    f" which is committed here (up to {self._commit_index})"
                )
            self._truncate_from(first)
            have_members_changed = self._configurations.truncate_from(first)
        for entry in new_entries:
            self._log.add(entry.body, entry.index, entry.term)
            if entry.body[:1] == entries.CONFIGURATION_MARK:
                self._note_configuration(entry)
                have_members_changed = True
        if have_members_changed:
            self._members_changed()

    def _reply(
        self,
        leader_id: str,
        message: AppendEntries,
        *,
        verified_index: int | None,
        hint: ConflictHint = ConflictHint(0, 0),  # noqa: B008  immutable
    ) -> None:
        """Answer AppendEntries with this server's term and the message's sequence (F3).

        `verified_index` is how far the log matches the leader's, or `None` to reject the message.
        Entries are acknowledged once they are durable (F5). A message without entries is a
        heartbeat: its reply does not wait for earlier entries to be synced, and acknowledges only
        those that are durable already.
        """
        position = self._log.hard_state_position
        if verified_index is not None:
            durable_index = self._journal.durable_index()
            if not message.entries:
                verified_index = min(verified_index, durable_index)
            elif durable_index < verified_index:
                position = self._journal.position()
        reply = AppendReply(
            self._term,
            message.sequence,
            is_success=verified_index is not None,
            match_index=verified_index or 0,
            conflict_index=hint.from_index,
            conflict_term=hint.term,
        )
        self._outbox.post(leader_id, reply, position=position)

    def _note_contact(self, message: AppendEntries) -> None:
        """Use a leader's message to update the time of the last contact and the state's age.

        The time at which the message is read proves nothing: the message may have waited in a
        buffer while this process was frozen. But the leader sent it after receiving this server's
        reply to the message `heard_sequence`, so the leader was alive when that reply was sent.
        """
        now = self._clock.monotonic_s()
        contact = self._contact
        if message.term != self._contact_term:
            self._contact_term = message.term
            contact.restart()
        contact.on_answered(message.heard_sequence)
        contact.on_sent(message.sequence, now)
        # The leader is not sure that it still leads, or has had no reply from here yet. Its
        # commit index then proves nothing about the age of the state.
        if message.heard_sequence == 0:
            return
        # Once a message's commit index is applied, the state is as new as the leader's was at
        # that contact. `_awaited` keeps one commit index that is not applied yet, for later.
        applied = self._applied_index
        awaited = self._awaited
        if awaited is not None and applied >= awaited.commit_index:
            self._current_at_s = max(self._current_at_s, awaited.at_s)
            self._awaited = None
        if applied >= message.commit_index:
            self._current_at_s = max(self._current_at_s, contact.at_s)
        elif self._awaited is None:
            self._awaited = _UnappliedCommit(message.commit_index, contact.at_s)

    def _on_snapshot_chunk(self, leader_id: str, message: SnapshotChunk) -> None:
        """Pass a snapshot's chunk on to `Installs`, or reject it if its term is old.

        A chunk moves neither the commit index nor the applied index (F2).
        """
        if message.term < self._term:
            reply = SnapshotReply(
                self._term,
                message.sequence,
                message.index,
                received_bytes=0,
                is_installed=False,
            )
            self.post(leader_id, reply)
            return
        self._follow_leader(leader_id, message.term)
        self._installs.on_chunk(leader_id, message)

    def adopt_snapshot(
        self, index: int, configuration_index: int, configuration: Configuration
    ) -> None:
        """Take the applied index, commit index and members from an installed snapshot.

        Call once the snapshot is durable, and the log has been reset to it.
        """
        assert index > self._applied_index, (index, self._applied_index)
        self._applied_index = index
        self._commit_index = max(self._commit_index, index)
        self._configurations = ConfigurationLog(configuration_index, configuration)
        self._read_configurations()
        self._members_changed()
        self._wake()

    # Apply what is committed, on every server

    def _apply_committed(self) -> None:
        """Apply committed entries, and ask for another tick if some are left.

        Stops after about `APPLY_ENTRIES_MAX` entries or `APPLY_S_MAX` seconds, or at a large
        entry that is not prepared yet. An error in applying stops the server (F9, F14).
        """
        if self._applied_index == self._commit_index:
            return
        give_up_at_s = self._clock.monotonic_s() + APPLY_S_MAX
        up_to = self._applied_index + APPLY_ENTRIES_MAX
        while True:
            before = self._applied_index
            self._apply_step()
            if self._applied_index == self._commit_index:
                return
            # No progress means that a large entry is still being prepared.
            has_progressed = self._applied_index > before
            is_slice_full = self._applied_index >= up_to
            if (
                not has_progressed
                or is_slice_full
                or self._clock.monotonic_s() > give_up_at_s
            ):
                self._wake()
                return

    # Linearizable reads (section 8, ReadIndex)

    def begin_read(self, done: Callable[[int | None], None]) -> None:
        """Start a ReadIndex round: call `done` once a majority confirms that this server leads.

        `done` gets the commit index as of this call, which covers every write acknowledged before
        the call. It gets `None` at once unless `is_ready_to_lead`, and later if this server stops
        leading before the confirmation. Only one round may be open at a time.
        """
        assert self._read is None, "one round at a time"
        if not self.is_ready_to_lead():
            done(None)
            return
        self._read = _ReadRound(
            self._commit_index, self._followers.next_sequence(), done
        )
        self._is_round_due = True
        self._wake()

    def read_index_for(self, peer_id: str, term: int) -> int | None:
        """Return the commit index for a peer's read, if that needs no round; otherwise `None`.

        The peer was in `term` after the read began, and this server leads in that term now. If
        the two are a majority of the voters, no later leader was elected before the read began:
        one of the two would have voted for it, and left this term.

        The caller must check that the peer has the member's incarnation. A server that has lost its
        disk has forgotten its votes.
        """
        if term != self._term or not self.is_ready_to_lead():
            return None
        if not self._has_majority((self._server_id, peer_id)):
            return None
        # The read waits for this index, so a commit index that is held back is sent now.
        self.await_commit(peer_id, self._commit_index)
        if self._streak_count >= STREAK_COMMITS_MIN:
            self._wake()
        return self._commit_index

    def _settle_read(self) -> None:
        """Finish the open ReadIndex round if a majority has answered it."""
        read = self._read
        if read is None:
            return
        acked = self._of_voters(read.sequence, lambda progress: progress.acked_sequence)
        if rules.has_confirmed([int(one) for one in acked], read.sequence):
            self._read = None
            read.done(read.commit_index)

    # Members (section 6, and 4.1 of the thesis: one vote at a time)

    def propose_members(self, configuration: Configuration) -> tuple[int, int]:
        """Append a new configuration, and return its index and term.

        The configuration takes effect at once, before it is committed (F22). Raises NoLeaderError
        unless this server leads, has applied an entry of its own term, and is not transferring
        its leadership. Raises RequestError if the previous change is uncommitted, or
        `check_change` refuses this one. Raises JournalError if the journal fails.
        """
        if not self.is_ready_to_lead() or self._transfer is not None:
            raise NoLeaderError(NO_LEADER)
        if self.configuration_index() > self._commit_index:
            raise RequestError("another change of the members is under way")
        check_change(self.configuration(), configuration)
        body = entries.encode_configuration(configuration, self._clock.now_ns())
        index, term = self._append(body)
        self._configurations.append(index, configuration)
        self._update_followers(are_leaving_kept=True)
        # Send the entry to all followers now. Otherwise a follower with entries in flight would
        # get it only with its next batch, and a follower that is being removed gets no next batch
        # once the others have committed the removal.
        self._heartbeat_due_at_s = self._clock.monotonic_s()
        self._wake()
        self._members_changed()
        return index, term

    def _update_followers(self, *, are_leaving_kept: bool) -> None:
        """Set the followers to the members of the latest configuration.

        With `are_leaving_kept`, members that this configuration removes stay followers too. They
        need entries until their removal is committed, so that they learn of it.
        """
        members = list(self.configuration().members)
        if are_leaving_kept:
            _, before = self._configurations.as_of(self.configuration_index() - 1)
            ids = self.configuration().ids()
            members += [one for one in before.members if one.server_id not in ids]
        incarnations = {
            member.server_id: member.incarnation
            for member in members
            if member.server_id != self._server_id
        }
        self._followers.set_members(incarnations, self._clock.monotonic_s())

    def _resign(self) -> None:
        """Step down after this leader's removal, and send TimeoutNow to the best successor."""
        successor = self.best_successor()
        term = self._term
        self._logger.info("leader removed from the cluster", successor=successor)
        # Send the commit index first: the followers must learn that the removal is committed.
        self._end_streak()
        self._send_entries()
        if successor is not None:
            self.post(successor, TimeoutNow(term))
        self._follow(term, None)

    def _read_configurations(self) -> None:
        """Put into effect the log's configuration entries that follow the latest known one."""
        first = max(self.configuration_index(), self._journal.base_index()) + 1
        for index in range(first, self._journal.last_index() + 1):
            self._note_configuration(self._journal.entry(index))

    def _note_configuration(self, entry: Entry) -> None:
        """Put the entry's configuration into effect, if the entry holds one."""
        if entry.body[:1] != entries.CONFIGURATION_MARK:
            return
        body = entries.decode_body(entry.body)
        assert isinstance(body, Configuration)
        self._configurations.append(entry.index, body)

    def configuration(self) -> Configuration:
        """Return the configuration in effect: the last one in the log, committed or not."""
        return self._configurations.latest()

    def configuration_index(self) -> int:
        """Return the index of the entry that set the members in effect."""
        return self._configurations.latest_index()

    def configuration_as_of(self, index: int) -> tuple[int, Configuration]:
        """Return the entry index and content of the configuration in effect at entry `index`."""
        return self._configurations.as_of(index)

    def forget_configurations_before(self, index: int) -> None:
        """Forget the configurations that are older than the one in effect at entry `index`."""
        self._configurations.drop_before(index)

    def has_vote(self) -> bool:
        """Say whether this server, with its present incarnation, is a voter."""
        return self.configuration().has_vote(self._server_id, self._incarnation)

    # Leadership transfer (thesis, section 3.10)

    def begin_transfer(self, peer_id: str) -> None:
        """Start a leadership transfer to a voter: send it the whole log, then TimeoutNow.

        Proposals are refused meanwhile. The transfer succeeds or is given up within the longest
        election timeout. Raises NoLeaderError if this server does not lead, and RequestError if
        the peer is not another voter.
        """
        if not self.is_leader():
            raise NoLeaderError(NO_LEADER)
        if peer_id == self._server_id or peer_id not in self.configuration().voters():
            raise RequestError(f"{peer_id!r} is no other server with a vote")
        give_up_at_s = self._clock.monotonic_s() + self._timeouts.election_s_max
        self._transfer = _LeadershipTransfer(peer_id, give_up_at_s)
        self._logger.info("leadership transfer begun", to=peer_id, term=self._term)
        self._wake()

    def is_transferring(self) -> bool:
        """Say whether leadership is being handed over."""
        return self._transfer is not None

    def _advance_transfer(self, now: float) -> None:
        """Send TimeoutNow once the transfer's target has the whole log; give up at the deadline."""
        transfer = self._transfer
        if transfer is None:
            return
        if now >= transfer.give_up_at_s:
            self._give_up_transfer(transfer.peer_id)
            return
        progress = self._followers.get(transfer.peer_id)
        if progress is None or progress.match_index < self._journal.last_index():
            return
        if not transfer.is_asked:
            self._transfer = transfer._replace(is_asked=True)
            self.post(transfer.peer_id, TimeoutNow(self._term))

    def _give_up_transfer(self, peer_id: str) -> None:
        self._transfer = None
        self._logger.warning("leadership transfer failed", to=peer_id)

    def _on_timeout_now(self, peer_id: str, message: TimeoutNow) -> None:
        is_from_leader = message.term == self._term and peer_id == self._leader_id
        if is_from_leader and self.has_vote():
            self._logger.info("asked to take over", leader=peer_id, term=self._term)
            self.campaign_at_once()

    def best_successor(self) -> str | None:
        """Return the other voter with the longest matching log, or `None` if none qualifies.

        A voter qualifies if it is connected, answered within the shortest election timeout, and
        is not installing a snapshot. The result is always `None` on a server that does not lead.
        """
        now = self._clock.monotonic_s()
        best_id: str | None = None
        best_match_index = -1
        for peer_id in self.configuration().voters():
            progress = self._followers.get(peer_id)
            if progress is None or progress.is_installing:
                continue
            if not self._is_connected(peer_id):
                continue
            if now - progress.heard_at_s > self._timeouts.election_s_min:
                continue
            if progress.match_index > best_match_index:
                best_id = peer_id
                best_match_index = progress.match_index
        return best_id

    # Queries that the replica makes

    def leadership(self) -> tuple[int, int, str | None, bool]:
        """Return the role, term, leader and readiness to lead, for detecting a change of any."""
        return self._state, self._term, self._leader_id, self.is_ready_to_lead()

    def role(self) -> Role:
        return _ROLES[self._state]

    def is_ready_to_lead(self) -> bool:
        """Say whether this server leads and has applied an entry of its own term (F11)."""
        return self._state == LEADER and self._applied_index >= self._noop_index

    def surely_leads(self) -> bool:
        """Say whether this server leads, has committed in its term, and has a recent majority.

        A voter that has answered the leader votes for no other server for the shortest election
        timeout. So normally no other leader is elected within that time of a majority's last
        contact. A leadership transfer skips that wait, and a voter that restarts forgets it. So
        this is no lease: a linearizable read needs `begin_read`.
        """
        if not self.is_leader() or self._commit_index < self._noop_index:
            return False
        now = self._clock.monotonic_s()
        return now - self._majority_contact_at_s(now) < self._timeouts.election_s_min

    def hears_a_leader(self) -> bool:
        """Say whether this server leads, or heard its leader within the shortest election timeout.

        The time counts from when the leader's message was read, although the message may have
        waited in a buffer. `state_age_s`, in contrast, allows for that wait.
        """
        if self.is_leader():
            return True
        if self._leader_id is None or self._leader_heard_at_s is None:
            return False
        silence_s = self._clock.monotonic_s() - self._leader_heard_at_s
        return silence_s < self._timeouts.election_s_min

    def is_caught_up(self) -> bool:
        """Say whether this server has applied all that was committed when it first had a leader.

        False until the server has had a leader. The last applied entry must also be of the
        current term, because a new leader knows the true commit index only once an entry of its
        own term is committed (F11). So the answer is false again for a while in each new term.
        """
        applied = self._applied_index
        if self._catch_up_index is None or applied < self._catch_up_index:
            return False
        return self._journal.term_at(applied) == self._term

    def last_contact_s(self) -> float | None:
        """Return the seconds since the last contact with the leader; `None` if there was none.

        On a leader, this is the contact with a majority, and a result of up to two heartbeats is
        returned as 0.0. A contact dates from when this server sent the message that was answered;
        see `Contact`.
        """
        now = self._clock.monotonic_s()
        if self.is_leader():
            silence_s = now - self._majority_contact_at_s(now)
            return silence_s if silence_s > 2 * self._timeouts.heartbeat_s else 0.0
        return None if self._contact.at_s == -math.inf else now - self._contact.at_s

    def state_age_s(self) -> float | None:
        """Return how many seconds old this server's state may be, `None` if that is not known.

        The state has every entry that was committed that long ago. If the server leads or hears its
        leader, but lags in applying, the result is the age of the first unapplied entry. A leader
        that is ready to lead rounds an age of up to two heartbeats down to 0.0.
        """
        if self.is_ready_to_lead():
            lag_s = self._clock.monotonic_s() - self._lagging_since_s()
            # A leader reports an age of 0, as in Nomad, unless it lags by over two heartbeats.
            if lag_s <= 2 * self._timeouts.heartbeat_s:
                lag_s = 0.0
            return max(self.last_contact_s() or 0.0, lag_s)
        if self._current_at_s == -math.inf:
            return None
        return self._clock.monotonic_s() - self._current_at_s

    def _lagging_since_s(self) -> float:
        """Return when this leader committed its first unapplied entry; infinity without any."""
        return self._own_commits[0].at_s if self._own_commits else math.inf

    def slowest_index(self) -> int:
        """Return the lowest match index of the followers; the log's last index if none counts.

        A follower counts only if it answered within the shortest election timeout, and is neither
        being probed nor installing a snapshot.
        """
        since_s = self._clock.monotonic_s() - self._timeouts.election_s_min
        return self._followers.slowest_index(since_s)

    def has_answered_since(self, peer_id: str, since_s: float) -> bool:
        """Say whether a follower has answered a message that this leader sent after `since_s`."""
        progress = self._followers.get(peer_id)
        return progress is not None and progress.contact.at_s > since_s

    def follower(self, peer_id: str) -> tuple[int, float] | None:
        """Return a follower's match index, and the seconds since its last reply.

        Returns `None` unless this server leads and replicates to the peer.
        """
        progress = self._followers.get(peer_id)
        if progress is None:
            return None
        return progress.match_index, self._clock.monotonic_s() - progress.heard_at_s
