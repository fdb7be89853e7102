"""Planted bugs in Raft: in elections, log replication, commitment and linearizable reads."""

from typing import Any

from msgspec.structs import replace

from cluster.checkers.log import LINEARIZABLE
from cluster.checkers.raft import (
    COMMIT,
    DURABLE,
    ELECTION_SAFETY,
    FRESH,
    LEADER_COMPLETENESS,
    LOG_MATCHING,
    MAJORITY_KEPT,
    MEMORY,
    STATE_MACHINE_SAFETY,
)
from cluster.checkers.servers import PROGRESS
from cluster.flaws.catalogue import Patches, flaw, instead_of
from nodestate.raft import rules
from nodestate.raft.core import Engine
from nodestate.raft.followers import Progress
from nodestate.raft.messages import (
    AppendEntries,
    AppendReply,
    Outbox,
    RequestVote,
    VoteReply,
)
from nodestate.replication.administration import Administration
from nodestate.replication.leader_calls import SharedRounds
from nodestate.replication.replica import Replica
from nodestate.replication.snapshotting import Snapshotting
from nodestate.storage.journal import Journal
from nodestate.storage.records import HardState


def _send_at_once(patch: Patches, *kinds: type) -> None:
    post = Outbox.post

    def mutant(self: Any, peer_id: str, message: Any, *, position: int) -> None:
        post(self, peer_id, message, position=0 if type(message) in kinds else position)

    patch.put(Outbox, "post", mutant)


@flaw(DURABLE, "crashes", 10)
def acknowledges_before_sync(patch: Patches) -> None:
    """A follower acknowledges entries before they are durable."""
    _send_at_once(patch, AppendReply)


@flaw(DURABLE, "crashes", 10)
@instead_of(Outbox, "post")
def acknowledges_before_the_last_sync(
    real: Any, self: Any, peer_id: str, message: Any, *, position: int
) -> None:
    """An acknowledgement waits for all changes but the last to be synced."""
    real(self, peer_id, message, position=position - isinstance(message, AppendReply))


@flaw(DURABLE, "crashes", 10)
def votes_before_sync(patch: Patches) -> None:
    """Vote requests and votes are sent before term and vote are durable."""
    _send_at_once(patch, RequestVote, VoteReply)


@flaw(COMMIT, "disks", 20)
@instead_of(Engine, "_of_voters")
def counts_itself_before_sync(real: Any, self: Any, own: float, others: Any) -> Any:
    """The leader counts its own entries towards a majority before they are synced."""
    if own == self._journal.durable_index():
        own = self._journal.last_index()
    return real(self, own, others)


@flaw(MEMORY, "crashes")
@instead_of(Journal, "open")
def forgets_votes_at_a_restart(real: Any, *arguments: Any, **more: Any) -> Any:
    """A restart loses the vote, and any term above that of the last entry."""
    journal: Any = real(*arguments, **more)
    journal._hard_state = HardState(journal.last_term(), None)
    return journal


@flaw(ELECTION_SAFETY, "links")
@instead_of(rules, "may_grant_vote")
def votes_for_everybody(real: Any, request: Any, voter: Any) -> Any:
    """A server votes for several candidates in one term."""
    return real(request, voter._replace(voted_for=None))


@flaw(FRESH, "links")
@instead_of(Engine, "_note_contact")
def takes_what_it_reads_for_news(real: Any, self: Any, message: AppendEntries) -> None:
    """A follower that was paused takes buffered messages as proof of fresh contact."""
    self._contact.at_s = self._clock.monotonic_s()
    real(self, message)


@flaw(FRESH, seeds=0)
@instead_of(Progress, "on_answer")
def takes_an_old_answer_for_news(
    real: Any, self: Any, sequence: int, now_s: float
) -> None:
    """A leader that was paused takes buffered replies as proof of fresh contact."""
    real(self, sequence, now_s)
    self.contact.at_s = now_s


@flaw(LEADER_COMPLETENESS, "all", 500)
def votes_for_shorter_logs(patch: Patches) -> None:
    """A server votes for a candidate whose log is behind its own."""
    shortest = rules.LogPosition(0, 0)
    for name in ("may_grant_vote", "may_grant_pre_vote"):
        may_grant = getattr(rules, name)

        def mutant(request: Any, voter: Any, may_grant: Any = may_grant) -> bool:
            return bool(may_grant(request, voter._replace(log_end=shortest)))

        patch.put(rules, name, mutant)


@flaw(COMMIT, "links")
def takes_half_for_a_majority(patch: Patches) -> None:
    """One server of three is enough to win an election, and to commit."""
    patch.put(rules, "quorum_size", lambda count: max(count // 2, 1))


@flaw(LEADER_COMPLETENESS, seeds=0)
@instead_of(Replica, "on_message")
def counts_votes_of_emptied_servers(
    real: Any, self: Any, peer_id: str, message: Any
) -> None:
    """A server whose directory was emptied votes as if it had forgotten nothing."""
    if isinstance(message, VoteReply) and self.engine is not None:
        self.engine.deliver(peer_id, message)
    else:
        real(self, peer_id, message)


@flaw(LOG_MATCHING, seeds=0)
@instead_of(Engine, "_on_append_reply")
def takes_acks_of_any_term(
    real: Any, self: Any, peer_id: str, message: AppendReply
) -> None:
    """An acknowledgement of an earlier term counts like one of this term."""
    if message.term < self.term():
        message = replace(message, term=self.term())
    real(self, peer_id, message)


@flaw(LEADER_COMPLETENESS, seeds=0)
def commits_old_terms_by_count(patch: Patches) -> None:
    """An entry of an earlier term is committed by counting replicas (Raft paper, figure 8)."""

    def mutant(
        durable_indexes: Any, *, commit_index: int, term: int, term_at: Any
    ) -> int:
        del term, term_at
        return max(commit_index, rules.majority_index(durable_indexes))

    patch.put(rules, "advanced_commit_index", mutant)


@flaw(LOG_MATCHING, "links", 120)
def cuts_what_matches(patch: Patches) -> None:
    """A follower truncates and rewrites matching entries that a message repeats."""

    def mutant(entries: Any, *, base_index: int, **_: Any) -> int:
        for position, entry in enumerate(entries):
            if entry.index > base_index:
                return position
        return len(entries)

    patch.put(rules, "first_new_entry", mutant)


@flaw(STATE_MACHINE_SAFETY, "links", 600)
@instead_of(Engine, "_on_append_entries")
def commits_its_own_tail(real: Any, self: Any, leader: Any, message: Any) -> None:
    """A follower commits up to the leader's commit index, even unverified entries."""
    real(self, leader, message)
    known = min(message.commit_index, self._journal.last_index())
    if message.term == self.term():
        self._commit_index = max(self._commit_index, known)


@flaw(LOG_MATCHING, "links", 0)
def appends_behind_anything(patch: Patches) -> None:
    """A follower appends entries without checking the term of the previous entry."""

    def mutant(prev_index: int, _: int, *, last_index: int, **__: Any) -> bool:
        return prev_index <= last_index

    patch.put(rules, "does_log_match", mutant)


@flaw(STATE_MACHINE_SAFETY, "crashes")
@instead_of(Engine, "__init__")
def believes_its_log_at_a_start(
    real: Any, self: Any, *arguments: Any, **more: Any
) -> None:
    """A server that starts takes its whole log for committed."""
    real(self, *arguments, **more)
    self._commit_index = self._journal.last_index()


@flaw(PROGRESS, "members")
def sends_no_snapshot(patch: Patches) -> None:
    """A follower that needs compacted entries is sent no snapshot."""
    patch.put(Snapshotting, "need_snapshot", lambda *_: None)


@flaw(PROGRESS, "links")
def never_looks_further_back(patch: Patches) -> None:
    """After a rejection, the leader probes the same index again."""

    def mutant(_: Any, *, prev_index: int, **__: Any) -> int:
        return prev_index + 1

    patch.put(rules, "next_probe_index", mutant)


# Linearizable reads (ReadIndex)


@flaw(LINEARIZABLE, "crashes", 100)
@instead_of(Engine, "begin_read")
def reads_before_its_own_entry(real: Any, self: Any, done: Any) -> None:
    """A new leader answers reads before an entry of its own term is committed."""
    is_ready = self.is_ready_to_lead
    self.is_ready_to_lead = self.is_leader
    try:
        real(self, done)
    finally:
        self.is_ready_to_lead = is_ready


@flaw(LINEARIZABLE, "links", 200)
def reads_without_asking_anybody(patch: Patches) -> None:
    """A leader answers reads without a quorum, and never steps down for lack of one."""
    patch.put(rules, "has_confirmed", lambda *_: True)
    patch.put(rules, "has_lost_majority", lambda *_, **__: False)


@flaw(LINEARIZABLE, "all", 200)
@instead_of(SharedRounds, "join")
async def shares_a_round_that_has_begun(real: Any, self: Any, *arguments: Any) -> Any:
    """A read reuses a ReadIndex round that began before the read."""
    last: int | None = getattr(self, "last_index", None)
    if self._is_running and last is not None:
        return last
    index = await real(self, *arguments)
    self.last_index = index
    return index


@flaw(LINEARIZABLE, "all", 400)
@instead_of(Replica, "wait_until_applied")
async def answers_a_consistent_read_late(
    real: Any, self: Any, index: int, *, deadline_s: float
) -> Any:
    """A server that does not catch up in time answers from its old state."""
    await real(self, index, deadline_s=deadline_s)
    return True


@flaw(MAJORITY_KEPT, seeds=0)
@instead_of(Administration, "_require_majority")
async def removes_a_server_that_the_majority_needs(*_: Any, **__: Any) -> None:
    """A member is removed whether the remaining voters answer or not."""
