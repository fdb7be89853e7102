"""A leader's followers in one term: how much of the log each has, and what each is sent.

A follower is first probed, one small message at a time, until the leader finds the index up to
which their logs match. From then on entries are sent without waiting for replies, and no entry is
sent twice. An entry is in flight until it is durable on the follower. A follower whose next entry
is no longer in the log gets a snapshot instead.
"""

import math
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from nodestate.raft import rules
from nodestate.raft.messages import AppendEntries, AppendReply, Send
from nodestate.raft.rules import ConflictHint, TermAt, is_ack_within_bounds
from nodestate.storage.journal import Journal
from nodestate.storage.records import Entry

IN_FLIGHT_BYTES_MAX: Final = 8 << 20
IN_FLIGHT_MESSAGES_MAX: Final = 64
GATHERED_ENTRIES_MIN: Final = 128
SMALL_BYTES: Final = 64 << 10
"""While the bytes in flight to a follower are above 0 and below this number, new entries are held
back. They are sent when the follower replies, or once `GATHERED_ENTRIES_MIN` of them wait. Under
load that saves most of the messages. The next heartbeat carries the waiting entries too, since a
slow disk may delay the reply."""
BATCH_BYTES_MAX: Final = 1 << 20
PROBE_BYTES_MAX: Final = 64 << 10


class Contact:
    """Tracks `at_s`, the latest time at which another server was certainly alive.

    That is the time at which this server sent a message that the other server has since answered.
    The time at which the answer is read proves nothing: the answer may have waited in a socket's
    buffer while this process was frozen. One message at a time is timed.
    """

    __slots__ = ("_sent_at_s", "_timed_sequence", "at_s")

    def __init__(self, at_s: float = -math.inf) -> None:
        self.at_s = at_s
        self._timed_sequence: int | None = None
        self._sent_at_s = 0.0

    def on_sent(self, sequence: int, now_s: float) -> None:
        """Time a message, unless the answer to an earlier one is still awaited."""
        if self._timed_sequence is None:
            self._timed_sequence = sequence
            self._sent_at_s = now_s

    def on_answered(self, sequence: int) -> None:
        """Set `at_s` to when the timed message was sent, if `sequence` is that message or later."""
        if self._timed_sequence is not None and sequence >= self._timed_sequence:
            self.at_s = max(self.at_s, self._sent_at_s)
            self._timed_sequence = None

    def restart(self) -> None:
        """Forget the timed message: a new leader numbers its messages differently."""
        self._timed_sequence = None


class Progress:
    """A leader's record of one follower, for one term.

    `heard_at_s` is when the follower's last reply was read, and `acked_sequence` the highest
    message that the follower has answered.
    """

    __slots__ = (
        "_floor_sequence",
        "_in_flight",
        "_in_flight_bytes",
        "_is_answer_due",
        "acked_sequence",
        "awaited_index",
        "contact",
        "heard_at_s",
        "is_installing",
        "is_probing",
        "match_index",
        "next_index",
        "reset_sequence",
        "sent_commit_index",
    )

    def __init__(self, *, last_index: int, now_s: float) -> None:
        self.is_probing = True
        self.is_installing = False
        self.match_index = 0
        self.next_index = last_index + 1
        self.heard_at_s = now_s
        self.contact = Contact(now_s)
        self.acked_sequence = 0
        self.sent_commit_index = 0
        self.awaited_index = 0
        """The last entry whose commit a client on this follower waits for, to write or to read."""
        self.reset_sequence = 0
        """The last message that was sent before the follower was found to have lost entries.
        Replies to messages up to this sequence may acknowledge the lost entries."""
        # The first message since the latest `probe`. Rejections of earlier messages are ignored.
        self._floor_sequence: int | None = None
        self._is_answer_due = False
        # The last index and the bytes of each batch in flight, oldest first.
        self._in_flight: deque[tuple[int, int]] = deque()
        self._in_flight_bytes = 0

    def may_send(self, last_index: int) -> bool:
        """Say whether to send the follower entries or a probe now; the log ends at `last_index`.

        False while a probe is unanswered, a snapshot is being installed, or too much is in
        flight. Also false while new entries are gathered into one message; see `SMALL_BYTES`. A
        probe is sent even if there is no new entry.
        """
        waiting_count = last_index - self.next_index + 1
        is_little_in_flight = 0 < self._in_flight_bytes < SMALL_BYTES
        if is_little_in_flight and waiting_count < GATHERED_ENTRIES_MIN:
            return False
        if self.is_probing or self.is_installing:
            return self.has_room()
        if waiting_count <= 0:
            return False
        return len(self._in_flight) < IN_FLIGHT_MESSAGES_MAX and self.has_room()

    def has_room(self) -> bool:
        """Say whether the next message, such as a heartbeat, may carry entries.

        False while a snapshot is being installed, a probe is unanswered, or `IN_FLIGHT_BYTES_MAX`
        bytes are in flight.
        """
        if self.is_installing:
            return False
        if self.is_probing:
            return not self._is_answer_due
        return self._in_flight_bytes < IN_FLIGHT_BYTES_MAX

    def has_all(self, last_index: int, commit_index: int, is_commit_held: bool) -> bool:
        """Say whether the follower was sent the whole log and the commit index.

        Always false while the follower is being probed or installs a snapshot. With
        `is_commit_held`, an older commit index is enough if it covers `awaited_index`.
        """
        if self.is_probing or self.is_installing or self.next_index <= last_index:
            return False
        if self.sent_commit_index >= commit_index:
            return True
        return is_commit_held and self.sent_commit_index >= self.awaited_index

    def lacks_commit(self, commit_index: int, last_index: int) -> bool:
        """Say whether the follower needs a message now to learn the commit index.

        False while the follower is being probed or installs a snapshot. Also false while entries
        are in flight and more wait to be sent, because those will carry the commit index. Under
        load that halves the number of messages.
        """
        if self.is_probing or self.is_installing:
            return False
        if self._in_flight and self.next_index <= last_index:
            return False
        return self.sent_commit_index < commit_index

    def awaits_disk(self) -> bool:
        """Say whether the follower may have been sent entries that are not durable there yet."""
        return self.is_probing or self.match_index < self.next_index - 1

    def batch_bytes_max(self) -> int:
        """Return how many bytes of entries the next message may carry, as a probe or a batch."""
        return PROBE_BYTES_MAX if self.is_probing else BATCH_BYTES_MAX

    def on_sent(
        self, sequence: int, *, last_sent_index: int, commit_index: int, byte_count: int
    ) -> None:
        """Record a message that was sent: its entries are in flight, and `next_index` follows them.

        A probe leaves `next_index` as it is, and no more entries are sent until it is answered.
        """
        self.sent_commit_index = commit_index
        # Rejections of earlier messages are about another place in the log, so this message becomes
        # the floor. It need not be a probe: a late reply can end the probing before a probe is
        # sent.
        if self._floor_sequence is None:
            self._floor_sequence = sequence
        if self.is_probing:
            self._is_answer_due = True
            return
        self.next_index = last_sent_index + 1
        if byte_count > 0:
            self._in_flight.append((last_sent_index, byte_count))
            self._in_flight_bytes += byte_count

    def on_answer(self, sequence: int, now_s: float) -> None:
        """Record that the follower answered message `sequence`, even with a rejection."""
        self.heard_at_s = now_s
        self.contact.on_answered(sequence)
        self.acked_sequence = max(self.acked_sequence, sequence)

    def on_match(self, match_index: int) -> None:
        """Record that the follower has the log durably up to `match_index`.

        Probing ends if that reaches the entry before `next_index`. `next_index` never goes back
        here, because later entries may be in flight already.
        """
        self.match_index = max(self.match_index, match_index)
        while self._in_flight:
            batch_last_index, byte_count = self._in_flight[0]
            if batch_last_index > match_index:
                break
            self._in_flight.popleft()
            self._in_flight_bytes -= byte_count
        if self.is_probing and match_index >= self.next_index - 1:
            self.is_probing = False
        self.next_index = max(self.next_index, self.match_index + 1)

    def on_rejection(
        self, sequence: int, hint: ConflictHint, term_at: TermAt, base_index: int = 0
    ) -> None:
        """Start a new probe after a rejection, unless the message predates the latest probe.

        A follower that is being probed goes back as `next_probe_index` says. Any other goes back
        to the entry after `match_index`, whatever the hint.

        A follower that rejects a probe at `match_index` has lost entries that it had acknowledged,
        as when its disk is restored from an older copy. `match_index` is then reset to 0, the value
        that a new leader starts with too. Otherwise the same probe would be rejected for ever.
        """
        if self._floor_sequence is None or sequence < self._floor_sequence:
            return
        if self.is_probing:
            prev_index = self.next_index - 1
            if prev_index == self.match_index:
                self.match_index = 0
            self.next_index = rules.next_probe_index(
                hint,
                prev_index=prev_index,
                match_index=self.match_index,
                term_at=term_at,
                base_index=base_index,
            )
        self.probe()

    def install(self) -> None:
        """Stop sending entries until the follower has installed a snapshot."""
        self.probe()
        self.is_installing = True

    def on_installed(self, index: int) -> None:
        """Resume replication with a probe after entry `index`, where the follower's snapshot ends.

        Only the probe's reply raises `match_index`. The reason is that a follower also answers
        "installed" if its log has the snapshot's entries already, and those entries may not be
        durable there yet.
        """
        self.probe()
        self.next_index = max(self.match_index, index) + 1
        self.is_installing = False

    def probe(self) -> None:
        """Start a new probe, and treat all messages in flight as lost.

        A follower that was not being probed goes back to the entry after `match_index`.
        """
        if not self.is_probing:
            self.next_index = self.match_index + 1
        self.is_probing = True
        self._is_answer_due = False
        self._floor_sequence = None
        self.sent_commit_index = 0
        self._in_flight.clear()
        self._in_flight_bytes = 0


class LeaderState(NamedTuple):
    """What a leader puts into the messages that it sends at `now_s`.

    `is_sure` is the result of `Engine.surely_leads`. Only if it is true do followers take a
    message as proof of how new their state is. `is_commit_held` says that the commit index may
    wait for the next entries.
    """

    term: int
    commit_index: int
    is_sure: bool
    now_s: float
    is_commit_held: bool = False


class Followers:
    """Replicates the log to this server's followers; empty while the server does not lead."""

    def __init__(
        self,
        journal: Journal,
        send: Send,
        is_connected: Callable[[str], bool],
        need_snapshot: Callable[[str], None],
        on_entries_lost: Callable[[str, int], None] = lambda *_: None,
    ) -> None:
        """`on_entries_lost` is called when a follower has lost entries that it had acknowledged.

        Its arguments are the follower's id and the last index that the follower had acknowledged.
        """
        self._journal = journal
        self._send = send
        self._is_connected = is_connected
        self._need_snapshot = need_snapshot
        self._on_entries_lost = on_entries_lost
        self._progress: dict[str, Progress] = {}
        self._incarnations: dict[str, str] = {}
        self._last_sequence = 0

    def clear(self) -> None:
        """Forget all followers."""
        self._progress.clear()
        self._incarnations.clear()

    def set_members(self, incarnations: Mapping[str, str], now_s: float) -> None:
        """Replicate to exactly the servers in `incarnations`, which maps id to incarnation.

        A server whose incarnation has changed has another data directory, and is probed anew.
        """
        for peer_id in list(self._progress):
            if self._incarnations[peer_id] != incarnations.get(peer_id):
                del self._progress[peer_id], self._incarnations[peer_id]
        last_index = self._journal.last_index()
        for peer_id, incarnation in incarnations.items():
            if peer_id not in self._progress:
                progress = Progress(last_index=last_index, now_s=now_s)
                self._progress[peer_id] = progress
                self._incarnations[peer_id] = incarnation

    def get(self, peer_id: str) -> Progress | None:
        """Return a follower's progress, `None` if the leader does not replicate to it."""
        return self._progress.get(peer_id)

    def next_sequence(self) -> int:
        """Return the sequence number that the next message, to any follower, will have."""
        return self._last_sequence + 1

    def slowest_index(self, since_s: float) -> int:
        """Return the lowest `match_index` of the followers that were heard since `since_s`.

        A follower that is being probed, or gets a snapshot, does not count. If no follower
        counts, returns the last index of the log.
        """
        indexes = (
            one.match_index
            for one in self._progress.values()
            if one.heard_at_s >= since_s and not (one.is_probing or one.is_installing)
        )
        return min(indexes, default=self._journal.last_index())

    def has_any_beyond(self, index: int) -> bool:
        """Say whether any follower has an entry after `index` durably."""
        for progress in self._progress.values():  # noqa: SIM110  `any` costs more
            if progress.match_index > index:
                return True
        return False

    # Sending

    def may_send(self, last_index: int) -> bool:
        """Say whether any follower should be sent entries or a probe now."""
        for progress in self._progress.values():
            if progress.may_send(last_index):
                return True
        return False

    def have_all(self, commit_index: int, is_commit_held: bool) -> bool:
        """Say whether every follower was sent the log and commit index; see `Progress.has_all`."""
        last_index = self._journal.last_index()
        for progress in self._progress.values():
            if not progress.has_all(last_index, commit_index, is_commit_held):
                return False
        return True

    def send(
        self, leader: LeaderState, *, is_heartbeat_due: bool, is_round: bool
    ) -> None:
        """Send each connected follower the entries, commit index or snapshot that it lacks.

        If a heartbeat is due, or a ReadIndex round (`is_round`), each of them gets a message. A
        snapshot is started only when a heartbeat is due.
        """
        last_index = self._journal.last_index()
        is_for_all = is_heartbeat_due or is_round
        for peer_id, progress in self._progress.items():
            if not is_for_all and progress.has_all(
                last_index, leader.commit_index, leader.is_commit_held
            ):
                continue
            if not self._is_connected(peer_id):
                continue
            if progress.next_index <= self._journal.base_index():
                progress.install()
            if progress.is_installing:
                if is_for_all:
                    self._send_empty(peer_id, progress, leader)
                if is_heartbeat_due:
                    self._need_snapshot(peer_id)
                continue
            # The reply to entries waits for the follower's disk, which may be slow. An empty
            # message gets the prompt reply that a heartbeat or a ReadIndex round needs.
            if is_round or (is_heartbeat_due and progress.awaits_disk()):
                self._send_empty(peer_id, progress, leader)
            is_commit_due = not is_heartbeat_due and progress.lacks_commit(
                leader.commit_index, last_index
            )
            if is_commit_due and progress.next_index > last_index:
                self._send_commit(peer_id, progress, leader)
                continue
            must_send = is_heartbeat_due or is_commit_due
            while must_send or progress.may_send(last_index):
                if not self._send_entries(peer_id, progress, leader):
                    break
                must_send = False

    def _send_entries(
        self, peer_id: str, progress: Progress, leader: LeaderState
    ) -> bool:
        """Send the follower its next batch, which may be empty; return whether it was sent."""
        first = progress.next_index
        last_index = self._journal.last_index()
        batch: tuple[Entry, ...] = ()
        if first <= last_index and progress.has_room():
            batch = self._journal.entries_from(first, progress.batch_bytes_max())
        prev_term = self._journal.term_at(first - 1)
        if not self._send_message(
            peer_id, progress, leader, first - 1, prev_term, batch
        ):
            return False
        progress.on_sent(
            self._last_sequence,
            last_sent_index=first - 1 + len(batch),
            commit_index=leader.commit_index,
            byte_count=sum([len(entry.body) for entry in batch]),
        )
        return True

    def _send_commit(
        self, peer_id: str, progress: Progress, leader: LeaderState
    ) -> None:
        """Send the commit index to a follower that was sent the whole log."""
        self._last_sequence += 1
        message = AppendEntries(
            leader.term,
            self._journal.last_index(),
            self._journal.last_term(),
            leader.commit_index,
            self._last_sequence,
            entries=(),
            heard_sequence=0,
            is_commit_only=True,
        )
        if self._send(peer_id, message):
            progress.sent_commit_index = leader.commit_index

    def _send_empty(
        self, peer_id: str, progress: Progress, leader: LeaderState
    ) -> None:
        """Send a heartbeat that matches every log, so that the reply need not wait for the disk."""
        self._send_message(
            peer_id, progress, leader, prev_index=0, prev_term=0, batch=()
        )

    def _send_message(
        self,
        peer_id: str,
        progress: Progress,
        leader: LeaderState,
        prev_index: int,
        prev_term: int,
        batch: tuple[Entry, ...],
    ) -> bool:
        self._last_sequence += 1
        message = AppendEntries(
            leader.term,
            prev_index,
            prev_term,
            leader.commit_index,
            self._last_sequence,
            batch,
            heard_sequence=progress.acked_sequence if leader.is_sure else 0,
        )
        if not self._send(peer_id, message):
            return False
        progress.contact.on_sent(self._last_sequence, leader.now_s)
        return True

    # Answers

    def on_reply(self, peer_id: str, reply: AppendReply, now_s: float) -> bool:
        """Update a follower's progress from a reply of this term.

        Returns false, and changes nothing, if the reply names a message that was never sent or an
        entry beyond the log (F12). Otherwise returns true, also for a reply from a server that is
        no follower, which is ignored.
        """
        progress = self._progress.get(peer_id)
        if progress is None:
            return True
        last_index = self._journal.last_index()
        if reply.sequence > self._last_sequence:
            return False
        if not is_ack_within_bounds(reply.match_index, last_index=last_index):
            return False
        progress.on_answer(reply.sequence, now_s)
        if not reply.is_success:
            self._on_rejection(peer_id, progress, reply)
        elif reply.sequence > progress.reset_sequence:
            progress.on_match(reply.match_index)
        return True

    def _on_rejection(
        self, peer_id: str, progress: Progress, reply: AppendReply
    ) -> None:
        acknowledged_index = progress.match_index
        hint = ConflictHint(reply.conflict_index, reply.conflict_term)
        progress.on_rejection(
            reply.sequence, hint, self._journal.term_at, self._journal.base_index()
        )
        if progress.match_index < acknowledged_index:
            progress.reset_sequence = self._last_sequence
            self._on_entries_lost(peer_id, acknowledged_index)
