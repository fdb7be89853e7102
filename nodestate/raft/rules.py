"""Raft's decisions as functions of small values: no socket, file, clock or library.

Sections are those of the Raft paper.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from nodestate.storage.records import Entry

TermAt = Callable[[int], int]

QUIET_HEARTBEATS: Final = 2
"""How many heartbeat intervals each voter's turn lasts in `FirstElection`."""


class LogPosition(NamedTuple):
    """The end of a log; compared by term first, as voters do (section 5.4.1)."""

    term: int
    last_index: int


class Voter(NamedTuple):
    """What a server knows when it is asked for its vote."""

    term: int
    voted_for: str | None
    log_end: LogPosition
    hears_a_leader: bool


class VoteRequest(NamedTuple):
    """What a candidate claims, and what kind of vote it asks for."""

    candidate_id: str
    term: int
    log_end: LogPosition
    is_pre_vote: bool = False
    is_transfer: bool = False


def quorum_size(member_count: int) -> int:
    """Return how many members are a majority."""
    return member_count // 2 + 1


def is_disruptive(request: VoteRequest, voter: Voter) -> bool:
    """Say whether a vote request is to be ignored because a leader is heard.

    Without this, a server that was cut off deposes a healthy leader when it returns
    (section 6). A leadership transfer is exempt.
    """
    return voter.hears_a_leader and not request.is_transfer


def may_grant_vote(request: VoteRequest, voter: Voter) -> bool:
    """Say whether a voter, already in the request's term, grants its vote (5.2, 5.4.1).

    It does if the terms are equal, it has voted for no other server, and the candidate's log is
    at least as new as its own. The same candidate may get the vote again, because the first reply
    may have been lost.
    """
    if request.term != voter.term:
        return False
    if voter.voted_for not in (None, request.candidate_id):
        return False
    return request.log_end >= voter.log_end


def may_grant_pre_vote(request: VoteRequest, voter: Voter) -> bool:
    """Say whether a voter would vote for the candidate in a later term (thesis, 9.6).

    The request's term must be above the voter's, and the candidate's log at least as new. A voter
    that hears a leader grants no pre-vote. A vote that it has cast does not matter.
    """
    if voter.hears_a_leader:
        return False
    return request.term > voter.term and request.log_end >= voter.log_end


def is_well_formed(prev_index: int, term: int, entries: Sequence[Entry]) -> bool:
    """Say whether a message's entries have consecutive indexes after `prev_index`.

    Their terms must also never fall, and never exceed the leader's `term`.
    """
    index = prev_index
    newest_term = 0
    for entry in entries:
        index += 1
        if entry.index != index:
            return False
        if not newest_term <= entry.term <= term:
            return False
        newest_term = entry.term
    return prev_index >= 0


def does_log_match(
    prev_index: int,
    prev_term: int,
    *,
    last_index: int,
    term_at: TermAt,
    base_index: int = 0,
) -> bool:
    """Say whether the log has the entry (`prev_index`, `prev_term`) that new entries follow (5.3).

    An entry before `base_index` always matches: it is in a snapshot, so it is committed and the
    same on every server.
    """
    if prev_index < base_index:
        return True
    return prev_index <= last_index and term_at(prev_index) == prev_term


def first_new_entry(
    entries: Sequence[Entry], *, last_index: int, term_at: TermAt, base_index: int = 0
) -> int:
    """Return the position in `entries` of the first one that the log lacks or has in another term.

    Returns `len(entries)` if the log has them all. The caller must not truncate the matching
    entries before that position: the message may be an old one, and they may be acknowledged
    already.
    """
    for position, entry in enumerate(entries):
        if entry.index < base_index:
            continue
        if entry.index > last_index:
            return position
        if term_at(entry.index) != entry.term:
            return position
    return len(entries)


class ConflictHint(NamedTuple):
    """Where a follower's log differs from the leader's, as the follower sees it.

    If the follower's log is only too short, `term` is 0 and `from_index` is the first entry that
    it lacks. Otherwise `from_index` is the follower's first uncommitted entry of the conflicting
    `term`.
    """

    from_index: int
    term: int


def conflict_hint(
    prev_index: int, *, last_index: int, commit_index: int, term_at: TermAt
) -> ConflictHint:
    """Return the hint for a rejection, which lets the leader skip a conflicting term (5.3).

    If the log ends before `prev_index`, the hint has the index after its end, and term 0.
    Otherwise it has the term at `prev_index`, and that term's first uncommitted index.
    """
    if prev_index > last_index:
        return ConflictHint(last_index + 1, 0)
    term = term_at(prev_index)
    index = prev_index
    # Committed entries match every leader's log, so the search stops at the commit index.
    while index - 1 > commit_index and term_at(index - 1) == term:
        index -= 1
    return ConflictHint(index, term)


def next_probe_index(
    hint: ConflictHint,
    *,
    prev_index: int,
    match_index: int,
    term_at: TermAt,
    base_index: int = 0,
) -> int:
    """Return a follower's new `next_index` after it rejected the entries after `prev_index`.

    The result is at most `prev_index`, but never below `match_index + 1`. So every rejection
    brings the leader nearer to the match, whatever the hint says. A result up to `base_index`
    means that the leader's log does not go back far enough, and the follower needs a snapshot.
    """
    index = hint.from_index
    if hint.term > 0:
        # If the leader has entries of the conflicting term too, go on after the last of them.
        own_index = prev_index
        lowest = max(match_index, base_index)
        while own_index > lowest and term_at(own_index) > hint.term:
            own_index -= 1
        if own_index > lowest and term_at(own_index) == hint.term:
            index = own_index + 1
    return max(match_index + 1, min(index, prev_index))


def is_ack_within_bounds(match_index: int, *, last_index: int) -> bool:
    """Say whether a follower's `match_index` lies within the leader's log."""
    return 0 <= match_index <= last_index


def majority_index(durable_indexes: Collection[int]) -> int:
    """Return the highest index that a majority has durably, given each voter's durable index."""
    ordered = sorted(durable_indexes, reverse=True)
    return ordered[quorum_size(len(ordered)) - 1]


def advanced_commit_index(
    durable_indexes: Collection[int], *, commit_index: int, term: int, term_at: TermAt
) -> int:
    """Return the leader's new commit index, given each voter's durable index.

    Only an entry of the leader's own term is committed by counting its copies. Entries of older
    terms are committed along with it (5.4.2 and figure 8).
    """
    index = majority_index(durable_indexes)
    if index <= commit_index or term_at(index) != term:
        return commit_index
    return index


def follower_commit_index(
    leader_commit_index: int, *, verified_index: int, commit_index: int
) -> int:
    """Return a follower's commit index after an AppendEntries message.

    The index rises to the leader's, and never falls. It does not rise beyond the entries that
    this message verified, because the rest of the follower's log may differ from the leader's.
    """
    return max(commit_index, min(leader_commit_index, verified_index))


def majority_heard_at_s(heard_at_s: Collection[float]) -> float:
    """Return when a majority of the voters, this server included, was last heard."""
    ordered = sorted(heard_at_s, reverse=True)
    return ordered[quorum_size(len(ordered)) - 1]


def has_lost_majority(
    now_s: float, heard_at_s: Collection[float], *, timeout_s: float
) -> bool:
    """Say whether a leader must step down: no majority answered within `timeout_s`."""
    return now_s - majority_heard_at_s(heard_at_s) > timeout_s


def has_confirmed(acked_sequences: Collection[int], sequence: int) -> bool:
    """Say whether a majority answered message `sequence` of this term, or a later message.

    If so, this server still led when the message was sent, and a read that waited for the answers
    misses no entry that was committed before the read (thesis, 6.4).
    """
    ordered = sorted(acked_sequences, reverse=True)
    return ordered[quorum_size(len(ordered)) - 1] >= sequence


class FirstElection:
    """Decides when a server that has just started campaigns ahead of its election timeout.

    The first voter, by id, campaigns once it has been connected to all other voters for two
    heartbeats without hearing a leader. Each further voter waits two heartbeats longer than the
    one before it, whose log may be too short to win. Taking turns keeps them from splitting the
    votes. If anything goes wrong, election timeouts work as always.
    """

    def __init__(
        self, server_id: str, is_connected: Callable[[str], bool], *, heartbeat_s: float
    ) -> None:
        self._server_id = server_id
        self._is_connected = is_connected
        self._quiet_s = QUIET_HEARTBEATS * heartbeat_s
        self._all_connected_since_s: float | None = None
        self._is_over = False

    def end(self) -> None:
        """Make `is_due` false from now on: a leader is known, or an election has begun."""
        self._is_over = True

    def is_due(self, now_s: float, voters: Sequence[str]) -> bool:
        """Say whether it is this voter's turn to campaign ahead of its election timeout.

        Call at every tick.
        """
        if self._is_over or self._server_id not in voters:
            return False
        others = (voter for voter in voters if voter != self._server_id)
        if not all(map(self._is_connected, others)):
            self._all_connected_since_s = None
            return False
        if self._all_connected_since_s is None:
            self._all_connected_since_s = now_s
        turn = 1 + sorted(voters).index(self._server_id)
        return now_s - self._all_connected_since_s >= turn * self._quiet_s
