"""Patches that put stock PySyncObj's faults with the log and votes back into our Raft engine.

Each function puts one fault back, for a test that must fail with it. `faults.py` pairs them with
the tests, and `docs/internals/raft.md` describes the faults by their numbers.
"""

import msgspec
import pytest

from nodestate.raft import rules
from nodestate.raft.core import Engine
from nodestate.raft.followers import Followers, Progress
from nodestate.raft.members import Configuration
from nodestate.raft.messages import AppendEntries, Outbox
from nodestate.raft.rules import ConflictHint
from nodestate.storage import journal as journals

CHUNK_BYTES = 65536


def after(kind, name, more):
    """Return a version of the method `kind.name` that also calls `more` afterwards."""
    ours = getattr(kind, name)

    def method(self, *arguments):
        result = ours(self, *arguments)
        more(self, *arguments)
        return result

    return method


# Entries and acknowledgements


def cut_what_matches(patch):
    """Truncate the log from an append's first entry on, even where the entries match (F1)."""

    def store(self, message):
        first = message.prev_index + 1
        if message.entries:
            if first <= self._journal.last_index():
                self._journal.truncate_from(first)
            for entry in message.entries:
                self._journal.append(entry)

    patch.setattr(Engine, "_store", store)


def send_again_what_is_on_its_way(patch):
    """Reset `next_index` at every acknowledgement, and so resend the entries in flight (F1)."""

    def turn_back(self, match_index):
        self.next_index = match_index + 1

    patch.setattr(Progress, "on_match", after(Progress, "on_match", turn_back))


def commit_own_tail_on_a_chunk(patch):
    """Let a follower commit its own unverified entries when a snapshot chunk arrives (F2)."""

    def commit(self, _, message):
        _commit(self, message.index)

    patch.setattr(
        Engine, "_on_snapshot_chunk", after(Engine, "_on_snapshot_chunk", commit)
    )


def commit_own_tail_on_a_sign_of_life(patch):
    """Let a follower commit its own unverified entries on an append with `prev_index` 0 (F2).

    A leader sends such appends as signs of life while it has no snapshot to send yet.
    """

    def commit(self, _, message):
        if message.prev_index == 0:
            _commit(self, message.commit_index)

    patch.setattr(
        Engine, "_on_append_entries", after(Engine, "_on_append_entries", commit)
    )


def _commit(engine, leader_commit_index):
    known = min(leader_commit_index, engine._journal.last_index())
    engine._commit_index = max(engine.commit_index(), known)


def count_acknowledgements_of_any_term(patch):
    """Count an acknowledgement even if it was sent to the leader of another term (F3)."""

    def take(self, peer_id, message):
        self._followers.on_reply(peer_id, message, self._clock.monotonic_s())

    patch.setattr(Engine, "_on_append_reply", take)


def step_forward_again(patch):
    """Keep sending while probing a follower's log, and let each rejection move `next_index` (F15).

    A follower that lacks the entries before a later message answers with the end of its own log.
    """

    def may_send(self, last_index):
        return bool(not self.is_installing and self.next_index <= last_index)

    def on_sent(self, _, *, last_sent_index, **__):
        self.next_index = last_sent_index + 1

    def on_rejection(self, _, hint, *__):
        self.next_index = hint.from_index

    def step_back_by_one(prev_index, *, last_index, **_):
        return ConflictHint(min(prev_index, last_index + 1), 0)

    patch.setattr(Progress, "may_send", may_send)
    patch.setattr(Progress, "on_sent", on_sent)
    patch.setattr(Progress, "on_rejection", on_rejection)
    patch.setattr(
        Progress, "lacks_commit", lambda self, commit_index, last_index: False
    )
    patch.setattr(rules, "conflict_hint", step_back_by_one)


def cut_entries_into_chunks(patch):
    """Split an entry into chunks, but find the last chunk by its length before encoding (F21)."""
    deliver = Engine.deliver

    def deliver_in_chunks(self, peer_id, message):
        entries = message.entries if isinstance(message, AppendEntries) else ()
        for entry in entries:
            encoded, received = msgspec.msgpack.encode(entry), b""
            for start in range(0, len(encoded), CHUNK_BYTES):
                received += encoded[start : start + CHUNK_BYTES]
                if start + CHUNK_BYTES >= len(entry.body) > CHUNK_BYTES:
                    msgspec.msgpack.decode(received)
                    received = b""
        deliver(self, peer_id, message)

    patch.setattr(Engine, "deliver", deliver_in_chunks)


# The disk


def acknowledge_at_once(patch):
    """Send acknowledgements and votes at once, before they are durable (F5, F6)."""

    def post(self, peer_id, message, *, position):
        self._send(peer_id, message)

    patch.setattr(Outbox, "post", post)


def count_what_is_not_synced(patch):
    """Let a leader count its own entries towards a majority before they are durable (F5)."""

    def advance(self):
        held = self._of_voters(
            self._journal.last_index(), lambda progress: progress.match_index
        )
        _commit(self, rules.majority_index([int(index) for index in held]))

    patch.setattr(Engine, "_advance_commit", advance)


def forget_the_vote(patch):
    """Start without the vote given in this term, as after an empty vote file (F6)."""

    def forget(self):
        self._voted_for = None

    patch.setattr(Engine, "_load_hard_state", after(Engine, "_load_hard_state", forget))


def keep_the_commit_index(patch):
    """Trust the commit index from before a restart, whatever the log now holds (F19)."""
    kept = {}

    def keep(self, *_):
        kept[self._server_id] = self.commit_index()

    def believe(self):
        _commit(self, 0)
        commit_index = kept.get(self._server_id, 1)
        self._commit_index = max(self.commit_index(), commit_index)

    def apply(self):
        last_index = min(self.commit_index(), self._journal.last_index())
        for index in range(self.applied_index() + 1, last_index + 1):
            self._apply(index, self._journal.entry(index).body)
            self._applied_index = index

    patch.setattr(
        Engine, "_on_append_entries", after(Engine, "_on_append_entries", keep)
    )
    patch.setattr(Engine, "_apply_committed", apply)
    patch.setattr(
        Engine, "_read_configurations", after(Engine, "_read_configurations", believe)
    )


def believe_any_mark(patch):
    """Take a stored index as committed, whatever entry the log has there (F19)."""
    patch.setattr(journals.Journal, "holds", lambda self, entry: True)


def clear_a_log_that_is_longer(patch):
    """Discard the log, as PySyncObj does unless the log begins at the snapshot's end (F4)."""
    patch.setattr(journals.Journal, "holds", lambda self, entry: False)


def apply_twice_behind_the_unknown(patch):
    """Skip an entry of an unknown kind without advancing the applied index (F9)."""

    def apply(self):
        for index in range(self.applied_index() + 1, self.commit_index() + 1):
            entry = self._journal.entry(index)
            if entry.body[0] > 3:
                continue
            self._apply(self._applied_index + 1, entry.body)
            self._applied_index += 1

    patch.setattr(Engine, "_apply_committed", apply)


def apply_all_at_once(patch):
    """Give the apply loop everything that is committed (F23)."""
    patch.setattr("nodestate.raft.pysyncobj.APPLY_STEP_ENTRIES", 1 << 62)


# Leading


def call_every_leader_ready(patch):
    """Call a leader ready before it has applied an entry of its own term (F11)."""
    patch.setattr(Engine, "is_ready_to_lead", Engine.is_leader)
    patch.setattr(Engine, "is_caught_up", lambda self: True)


def lead_for_ever(patch):
    """Keep leading for 30 s without hearing from a majority (F11)."""

    def has_lost(now_s, heard_at_s, *, timeout_s):
        return now_s - rules.majority_heard_at_s(heard_at_s) > 30.0

    patch.setattr(rules, "has_lost_majority", has_lost)


def read_without_asking(patch):
    """Confirm every read without asking the followers (F11)."""
    patch.setattr(rules, "has_confirmed", lambda sequences, sequence: True)


def count_votes_by_number(patch):
    """Count each vote that arrives, even a repeated one or a stranger's (F12)."""

    def take(self, peer_id, message):
        self._votes.add(f"{peer_id}, vote {len(self._votes)}")
        self._count_votes()

    def has_majority(self, votes):
        voters = self.configuration().voters()
        return len(votes) >= rules.quorum_size(len(voters))

    patch.setattr(Engine, "_on_vote_reply", take)
    patch.setattr(Engine, "_has_majority", has_majority)


def believe_every_acknowledgement(patch):
    """Accept any match index that a follower reports, without checking its bounds (F12)."""

    def take(self, peer_id, reply, now_s):
        progress = self.get(peer_id)
        progress.on_answer(reply.sequence, now_s)
        if reply.is_success:
            progress.on_match(reply.match_index)
        else:
            hint = ConflictHint(reply.conflict_index, reply.conflict_term)
            progress.on_rejection(reply.sequence, hint, self._journal.term_at)
        return True

    patch.setattr(Followers, "on_reply", take)


def stand_without_asking(patch):
    """Start a new term at the election timeout, without a pre-vote (F18)."""
    patch.setattr(Engine, "_stand", lambda self: self._campaign(is_transfer=False))


def hear_every_candidate(patch):
    """Take up a candidate's higher term, even while a healthy leader is heard (F18)."""
    patch.setattr(rules, "is_disruptive", lambda request, voter: False)


def tell_old_leaders_nothing(patch):
    """Drop a message of an old term without an answer (F18)."""
    ours = Engine._on_append_entries

    def hear(self, leader, message):
        if message.term >= self.term():
            ours(self, leader, message)

    patch.setattr(Engine, "_on_append_entries", hear)


def take_who_installs_for_dead(patch):
    """Do not count a follower's snapshot replies as contact with that follower (F20)."""

    def take(self, peer_id, message):
        self._installs.on_snapshot_reply(peer_id, message)

    patch.setattr(Engine, "_on_snapshot_reply", take)


def send_without_bounds(patch):
    """Send all entries, however many are still in flight (F20)."""

    def may_send(self, last_index):
        return bool(self.next_index <= last_index)

    patch.setattr(Progress, "may_send", may_send)


# Members


def count_whoever_is_added(patch):
    """Make every member a voter at once, so that there are no learners (F22)."""
    patch.setattr(Configuration, "voters", Configuration.ids)


def ignore_changes_in_the_log(patch):
    """Ignore the log's membership changes at the start, and use the committed members (F22)."""
    patch.setattr(Engine, "_read_configurations", lambda self: None)


def remember_what_was_cut(patch):
    """Keep a membership change even when a new leader truncates its entry (F22)."""
    store = Engine._store

    def keep(self, message):
        with pytest.MonkeyPatch.context() as within:
            kind = type(self._configurations)
            within.setattr(kind, "truncate_from", lambda self, index: False)
            store(self, message)

    patch.setattr(Engine, "_store", keep)


def never_resign(patch):
    """Let a leader keep leading after it was removed from the cluster (F22)."""
    patch.setattr(Engine, "_resign", lambda self: None)
