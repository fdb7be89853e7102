"""Proposals that wait for their outcome, and the attempts to get each into the log.

A proposal keeps one id, its `Origin`, through all its attempts. An attempt is one entry, appended
at most once, by this server or by the leader that it was sent to. The attempt ends when the
proposal is applied here, when its entry certainly never will be, or when no answer will come.
Even in the last case the proposal may be tried again, because the state machine applies each id
only once.
"""

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

from nodestate.errors import JournalError, NoLeaderError, RequestError, TooBusyError
from nodestate.fsm.requests import OUTCOMES_MAX
from nodestate.model.command import Command
from nodestate.model.outcome import Origin, Outcome, RefusalCode, Refused
from nodestate.raft import entries
from nodestate.raft.core import NO_LEADER, Engine
from nodestate.raft.messages import Proposal, ProposalReply
from nodestate.replication.peers import Peers
from nodestate.replication.watched_time import WatchedTime
from nodestate.storage.journal import Journal


class Resolved(msgspec.Struct, frozen=True, gc=False):
    """The proposal is applied here, at `at_index`. A no-op has no `outcome`."""

    at_index: int
    outcome: Outcome | None

    @property
    def is_stale(self) -> bool:
        """Say whether the entry was refused as too old to be checked for being a repeat."""
        outcome = self.outcome
        if not isinstance(outcome, Refused):
            return False
        return outcome.code is RefusalCode.STALE_REQUEST


class NotAppended(NamedTuple):
    """The entry is not in the log, and never will be: it is safe to try again."""

    reason: str


class MaybeAppended(NamedTuple):
    """The entry may be in the log, or be lost: it is safe to try again with the same id."""

    reason: str


class Expired(NamedTuple):
    """The deadline passed, and the entry may still be applied."""


AttemptEnding = Resolved | NotAppended | MaybeAppended | Expired
REPLACED: Final = NotAppended("another entry took its place")
LEADER_CHANGED: Final = MaybeAppended("a leader was elected meanwhile")
DISCONNECTED: Final = MaybeAppended("connection to the leader lost")
PASSED_BY: Final = MaybeAppended("a snapshot took the place of its entry")


class Pending(msgspec.Struct, eq=False):
    """A proposal that waits for its outcome.

    `floor` is the lowest sequence that was waiting when this proposal began: the state machine
    may forget the outcomes of lower sequences. `attempt` is the open attempt, and
    `may_be_applied` says that an earlier attempt may be in the log. `resolved` is set once the
    proposal is applied here. A barrier has no `command`.
    """

    origin: Origin
    floor: int
    command: Command | None = None
    attempt: Attempt | None = None
    may_be_applied: bool = False
    resolved: Resolved | None = None


class Attempt(msgspec.Struct, eq=False):
    """One attempt to get a proposal into the log; open until the future `ending` is set.

    `is_only` says that the proposal will not be tried again. Such an attempt is not ended by a
    change of leader or a lost connection: it stays open until its entry is applied, replaced or
    covered by a snapshot, or `give_up_at_s` has passed.
    """

    attempt_id: int
    pending: Pending
    give_up_at_s: float
    is_only: bool
    ending: asyncio.Future[AttemptEnding]
    peer_id: str | None = None  # the leader that the attempt was sent to, if any
    index: int = 0  # the index of the attempt's entry, once known
    term: int = 0  # the term of that entry; until then, the term when it was sent

    def end(self, ending: AttemptEnding) -> None:
        """Set the ending, unless the attempt has ended already or its caller was cancelled."""
        if not self.ending.done():
            self.ending.set_result(ending)


class PendingProposals:
    """The waiting proposals of one server, and their open attempts."""

    def __init__(self, server_id: str, boot_id: str) -> None:
        self._server_id = server_id
        self._boot_id = boot_id
        # Whether the state machine has a session for this boot id. Until then, proposals carry the
        # floor 1. With a higher floor, the state machine would conclude that it had dropped the
        # session, and refuse the proposal as stale.
        self._has_session = False
        self._last_sequence = 0
        self._last_attempt_id = 0
        self._floor = 1
        self._pending: dict[int, Pending] = {}
        self._by_id: dict[int, Attempt] = {}
        self._by_index: dict[int, list[Attempt]] = {}

    def has_room(self) -> bool:
        """Say whether another proposal may begin.

        The state machine keeps `OUTCOMES_MAX` outcomes for each session. A proposal that is too far
        ahead of the oldest waiting proposal could make the state machine forget the oldest one's
        outcome.
        """
        ahead_max = OUTCOMES_MAX - 2
        # `_floor` may be too low, but is cheaper than finding the lowest waiting sequence.
        if self._last_sequence - self._floor <= ahead_max:
            return True
        return self._last_sequence - self._lowest_pending() <= ahead_max

    def begin(self) -> Pending:
        """Begin a proposal under the next sequence number; `finish` must follow."""
        self._last_sequence += 1
        origin = Origin(self._server_id, self._boot_id, self._last_sequence)
        pending = Pending(origin, floor=1)
        self._pending[origin.sequence] = pending
        if self._has_session:
            pending.floor = self._lowest_pending()
        return pending

    def finish(self, pending: Pending) -> None:
        """End a proposal: the state machine may forget its outcome."""
        del self._pending[pending.origin.sequence]

    def renew(self, refused: Origin, boot_id: str) -> None:
        """Switch to a new boot id, because the proposal `refused` was refused as stale.

        Does nothing if the boot id has been replaced since that proposal began.
        """
        if refused.boot_id == self._boot_id:
            self._boot_id = boot_id
            self._has_session = False

    def _lowest_pending(self) -> int:
        """Return the lowest waiting sequence, or the next unused sequence if no proposal waits."""
        floor = self._floor
        pending = self._pending
        while floor not in pending and floor <= self._last_sequence:
            floor += 1
        self._floor = floor
        return floor

    def open(
        self, pending: Pending, give_up_at_s: float, *, is_only: bool = False
    ) -> Attempt:
        """Begin an attempt; `close` must follow before the proposal's next attempt."""
        assert pending.attempt is None, "one attempt at a time"
        self._last_attempt_id += 1
        ending: asyncio.Future[AttemptEnding] = asyncio.Future()
        attempt = Attempt(self._last_attempt_id, pending, give_up_at_s, is_only, ending)
        pending.attempt = attempt
        self._by_id[attempt.attempt_id] = attempt
        return attempt

    def close(self, attempt: Attempt) -> None:
        """Forget an attempt, however it ended."""
        attempt.pending.attempt = None
        del self._by_id[attempt.attempt_id]
        at_same_index = self._by_index.get(attempt.index)
        if at_same_index is not None and attempt in at_same_index:
            at_same_index.remove(attempt)
            if not at_same_index:
                del self._by_index[attempt.index]

    def expire(self, now_s: float) -> float | None:
        """End overdue attempts as `Expired`; return the next deadline, if any."""
        next_s: float | None = None
        for attempt in self._by_id.values():
            if attempt.give_up_at_s <= now_s:
                attempt.end(Expired())
            elif next_s is None or attempt.give_up_at_s < next_s:
                next_s = attempt.give_up_at_s
        return next_s

    def place(self, attempt: Attempt, index: int, term: int) -> None:
        """Record the index and term at which an attempt's entry was appended."""
        attempt.index = index
        attempt.term = term
        self._by_index.setdefault(index, []).append(attempt)

    def on_reply(
        self, peer_id: str, reply: ProposalReply, *, applied_term: int | None
    ) -> None:
        """Handle the leader's reply: record where it appended an attempt, or end the attempt.

        The attempt ends as `NotAppended` if the leader refused it. A reply is ignored if the
        attempt is closed, or was sent to another peer.

        `applied_term` is the term of the entry that this server has applied at the reply's index:

        - `None` (not applied yet): the reply's index and term are recorded.
        - The reply's term: nothing is left to do.
        - Another term, or 0 (compacted): the attempt ends as `REPLACED`. Had the applied entry been
          the attempt's own, `resolve` would have ended the attempt already.
        """
        attempt = self._by_id.get(reply.proposal_id)
        if attempt is None or attempt.peer_id != peer_id:
            return
        if reply.reason:
            attempt.end(NotAppended(reply.reason))
        elif applied_term is None:
            self.place(attempt, reply.index, reply.term)
        elif applied_term != reply.term:
            attempt.end(REPLACED)

    def on_applied(self, indexes: range, term_at: Callable[[int], int]) -> None:
        """End each attempt at a newly applied index that holds an entry of another term."""
        if not self._by_index:
            return
        for index in indexes:
            for attempt in self._by_index.pop(index, ()):
                if not attempt.ending.done() and attempt.term != term_at(index):
                    attempt.end(REPLACED)

    def resolve(self, origin: Origin, resolved: Resolved) -> None:
        """Give the waiting proposal `origin` its outcome, and end its open attempt.

        A proposal that has an outcome already keeps the first one. Other servers' proposals are
        ignored.
        """
        if origin.server_id != self._server_id:
            return
        # Only a command that was not refused as stale shows that the session exists.
        if not self._has_session and origin.boot_id == self._boot_id:
            self._has_session = resolved.outcome is not None and not resolved.is_stale
        pending = self._pending.get(origin.sequence)
        if pending is None or pending.origin != origin:
            return
        if pending.resolved is None:
            pending.resolved = resolved
        if pending.attempt is not None:
            pending.attempt.end(pending.resolved)

    def on_leader_known(self, term: int) -> None:
        """End the attempts from before the leader's `term`, so that they are tried again.

        Terms are compared, not the leaders' ids: a leader that restarts may be elected again, and
        has then forgotten the proposals that it was sent. The attempts end as `MaybeAppended`. An
        attempt with `is_only` stays open.
        """
        for attempt in self._repeatable():
            if attempt.term < term:
                attempt.end(LEADER_CHANGED)

    def on_disconnected(self, peer_id: str) -> None:
        """End the attempts that were sent to a peer, because its reply may be lost.

        They end as `MaybeAppended`. An attempt with `is_only` stays open.
        """
        for attempt in self._repeatable():
            if attempt.peer_id == peer_id:
                attempt.end(DISCONNECTED)

    def _repeatable(self) -> list[Attempt]:
        return [attempt for attempt in self._by_id.values() if not attempt.is_only]

    def on_installed(
        self, index: int, find: Callable[[Origin], Resolved | None]
    ) -> None:
        """Resolve the proposals that an installed snapshot covers, up to entry `index`.

        `find` returns a proposal's outcome if the snapshot's state remembers it. An attempt at a
        covered index without such an outcome ends as `MaybeAppended`.
        """
        for pending in self._pending.values():
            resolved = find(pending.origin)
            if resolved is not None:
                self.resolve(pending.origin, resolved)
            elif pending.attempt is not None and 0 < pending.attempt.index <= index:
                # Either the entry was replaced or its outcome was forgotten. Only another attempt
                # can tell which.
                pending.attempt.end(PASSED_BY)


REASON_LENGTH_MAX: Final = 1000


class Appender:
    """Appends proposals to the log, or sends them to the leader; call `attach` first.

    If it has `watched_time`, a leader takes only the commands that `WatchedTime.admits`.
    """

    def __init__(self, proposals: PendingProposals, peers: Peers) -> None:
        self._proposals = proposals
        self._peers = peers
        self._engine: Engine | None = None
        self.watched_time: WatchedTime | None = None

    def attach(self, engine: Engine, journal: Journal) -> None:
        """Set engine and journal, once this server belongs to a cluster."""
        self._engine = engine
        self._journal = journal

    def submit(self, attempt: Attempt, body: bytes) -> bool:
        """Append an attempt's entry here if this server leads, else send it to the leader.

        Returns whether the entry was appended or sent. The result is false if no leader is known,
        if the leader is not connected in both directions, if this server is transferring its
        leadership or does not admit the command's time, or if its journal fails. Raises RequestError
        if the body is too large, and TooBusyError if this server leads and has too much uncommitted.
        """
        engine = self._engine
        if engine is None:
            return False
        if engine.is_leader():
            return self._append(engine, attempt, body)
        leader_id = engine.leader_id()
        if leader_id is None or not self._peers.is_heard(leader_id):
            return False
        if len(body) > entries.BODY_BYTES_MAX:
            raise RequestError(f"entry of {len(body)} bytes is too large")
        attempt.peer_id = leader_id
        attempt.term = engine.term()
        return self._peers.send(leader_id, Proposal(attempt.attempt_id, body))

    def append_as_leader(self, attempt: Attempt, body: bytes, *, term: int) -> None:
        """Append the entry here; raises NoLeaderError unless this server leads in `term`.

        Also raises it whenever `submit` would return false on a leader. Raises RequestError and
        TooBusyError as `submit` does.
        """
        engine = self._engine
        if engine is None or not engine.is_leader() or engine.term() != term:
            raise NoLeaderError(NO_LEADER)
        if not self._append(engine, attempt, body):
            raise NoLeaderError(NO_LEADER)

    def _append(self, engine: Engine, attempt: Attempt, body: bytes) -> bool:
        """Append here; return false if the journal fails, or this server takes no proposals now.

        Raises RequestError and TooBusyError as `Engine.propose` does.
        """
        watched, command = self.watched_time, attempt.pending.command
        if (
            watched is not None
            and command is not None
            and command.at_ns not in watched.admitted_ns
            and not watched.admits(command)
        ):
            return False
        try:
            index, term = engine.propose(body)
            self._proposals.place(attempt, index, term)
        except TooBusyError:
            # TooBusyError is a kind of NoLeaderError. Let it pass, so that the caller can report
            # the overload.
            raise
        except JournalError, NoLeaderError:
            return False
        return True

    def on_proposal(self, peer_id: str, proposal: Proposal) -> None:
        """Append a peer's proposal, and reply with its index and term, or why it was refused."""
        index = term = 0
        reason = NO_LEADER
        if self._engine is not None:
            try:
                body = entries.check_proposed(proposal.body)
                watched = self.watched_time
                if (
                    watched is None
                    or type(body) is not entries.Envelope
                    or body.command.at_ns in watched.admitted_ns
                    or (self._engine.is_leader() and watched.admits(body.command))
                ):
                    index, term = self._engine.propose(proposal.body)
                    self._engine.await_commit(peer_id, index)
                    reason = ""
            except (JournalError, NoLeaderError, RequestError) as error:
                reason = str(error)[:REASON_LENGTH_MAX]
        self._peers.send(
            peer_id, ProposalReply(proposal.proposal_id, index, term, reason)
        )

    def on_reply(self, peer_id: str, reply: ProposalReply) -> None:
        """Handle the leader's answer to an attempt."""
        engine = self._engine
        if engine is None:
            return
        applied_term: int | None = None
        if 0 < reply.index <= engine.applied_index():
            is_kept = reply.index >= self._journal.base_index()
            applied_term = self._journal.term_at(reply.index) if is_kept else 0
        self._proposals.on_reply(peer_id, reply, applied_term=applied_term)
