"""The followers of a leader in one term: what each of them has, and what it is sent.

A follower is probed, one small message at a time, until the place is found from which its
log matches the leader's. From then on entries are sent without waiting for answers, and
none twice. Entries are in flight until they are durable on the follower. One whose next
entry is no longer in the log gets a snapshot instead.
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
"""While some bytes, but fewer than this, are in flight, new entries wait for the answer or until
`GATHERED_ENTRIES_MIN` of them have gathered: under load that saves most of the messages. The
next heartbeat takes them along, since a slow disk may delay the answer."""
BATCH_BYTES_MAX: Final = 1 << 20
PROBE_BYTES_MAX: Final = 64 << 10


class Contact:
    """When another server was certainly alive: when we sent the message that it answered.

    The time at which its answer is read proves nothing: the answer may have waited in a
    socket's buffer while this process was frozen. One message at a time is timed.
    """

    __slots__ = ("_sent_at_s", "_timed_sequence", "at_s")

    def __init__(self, at_s: float = -math.inf) -> None:
        self.at_s = at_s
        self._timed_sequence: int | None = None
        self._sent_at_s = 0.0

    def on_sent(self, sequence: int, now_s: float) -> None:
        """Time a message, unless the answer to an earlier one is still awaited."""
        if self._timed_sequence is None:
            self._timed_sequence, self._sent_at_s = sequence, now_s

    def on_answered(self, sequence: int) -> None:
        """Take note that a message was answered, and with it those before."""
        if self._timed_sequence is not None and sequence >= self._timed_sequence:
            self.at_s = max(self.at_s, self._sent_at_s)
            self._timed_sequence = None

    def restart(self) -> None:
        """Begin anew with the sequence of another leader."""
        self._timed_sequence = None


class Progress:
    """One follower, as a leader in one term sees it."""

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
        """The last entry that this follower proposed: a client waits there for its commit."""
        self._floor_sequence: int | None = None
        self._is_answer_due = False
        self._in_flight: deque[tuple[int, int]] = deque()
        self._in_flight_bytes = 0

    def may_send(self, last_index: int) -> bool:
        """Say whether to send entries now."""
        waiting_count = last_index - self.next_index + 1
        if (
            waiting_count < GATHERED_ENTRIES_MIN
            and 0 < self._in_flight_bytes < SMALL_BYTES
        ):
            return False
        if self.is_probing or self.is_installing:
            return self.has_room()
        if waiting_count <= 0:
            return False
        return len(self._in_flight) < IN_FLIGHT_MESSAGES_MAX and self.has_room()

    def has_room(self) -> bool:
        """Say whether a message that is sent anyway may carry entries."""
        if self.is_installing:
            return False
        if self.is_probing:
            return not self._is_answer_due
        return self._in_flight_bytes < IN_FLIGHT_BYTES_MAX

    def has_all(self, last_index: int, commit_index: int, is_commit_held: bool) -> bool:
        """Say whether it was sent the whole log, and the commit index unless that may wait."""
        if self.is_probing or self.is_installing or self.next_index <= last_index:
            return False
        sent = self.sent_commit_index
        return sent >= commit_index or (is_commit_held and sent >= self.awaited_index)

    def lacks_commit(self, commit_index: int, last_index: int) -> bool:
        """Say whether it has to be sent the commit index now.

        Entries that wait to be sent will take it along: under load that halves the number
        of messages.
        """
        if self.is_probing or self.is_installing:
            return False
        if self._in_flight and self.next_index <= last_index:
            return False
        return self.sent_commit_index < commit_index

    def awaits_disk(self) -> bool:
        """Say whether it may have been sent entries that are not durable there yet."""
        return self.is_probing or self.match_index < self.next_index - 1

    def batch_bytes_max(self) -> int:
        """Return how much may go into the next message."""
        return PROBE_BYTES_MAX if self.is_probing else BATCH_BYTES_MAX

    def on_sent(
        self, sequence: int, *, last_sent_index: int, commit_index: int, byte_count: int
    ) -> None:
        """Record a message that was sent."""
        self.sent_commit_index = commit_index
        if self.is_probing:
            # Answers to messages before this one are about another place in the log.
            if self._floor_sequence is None:
                self._floor_sequence = sequence
            self._is_answer_due = True
            return
        self.next_index = last_sent_index + 1
        if byte_count > 0:
            self._in_flight.append((last_sent_index, byte_count))
            self._in_flight_bytes += byte_count

    def on_answer(self, sequence: int, now_s: float) -> None:
        """Take note of any answer in the leader's term, a rejection too."""
        self.heard_at_s = now_s
        self.contact.on_answered(sequence)
        self.acked_sequence = max(self.acked_sequence, sequence)

    def on_match(self, match_index: int) -> None:
        """Take note of what the follower has durably.

        The next index never goes back here: what follows may be in flight already.
        """
        self.match_index = max(self.match_index, match_index)
        while self._in_flight and self._in_flight[0][0] <= match_index:
            self._in_flight_bytes -= self._in_flight.popleft()[1]
        if self.is_probing and match_index >= self.next_index - 1:
            self.is_probing = False
        self.next_index = max(self.next_index, self.match_index + 1)

    def on_rejection(
        self, sequence: int, hint: ConflictHint, term_at: TermAt, base_index: int = 0
    ) -> None:
        """Probe further back, unless the answer is about an earlier probe."""
        if self._floor_sequence is None or sequence < self._floor_sequence:
            return
        if self.is_probing:
            self.next_index = rules.next_probe_index(
                hint,
                prev_index=self.next_index - 1,
                match_index=self.match_index,
                term_at=term_at,
                base_index=base_index,
            )
        self.probe()

    def install(self) -> None:
        """Send no entries until it has installed a snapshot."""
        self.probe()
        self.is_installing = True

    def on_installed(self, index: int) -> None:
        """Go on after the snapshot, which the follower has durably."""
        self.match_index = max(self.match_index, index)
        self.next_index = self.match_index + 1
        self.probe()
        self.is_installing = False

    def probe(self) -> None:
        """Begin again from what is known to match: what was in flight may be lost."""
        if not self.is_probing:
            self.next_index = self.match_index + 1
        self.is_probing = True
        self._is_answer_due = False
        self._floor_sequence = None
        self.sent_commit_index = 0
        self._in_flight.clear()
        self._in_flight_bytes = 0


class LeaderState(NamedTuple):
    """What a leader puts into its messages, and when it sends them.

    `is_sure` says that no other server can lead yet (`Engine.surely_leads`). Only then do
    followers take a message as proof of how new their state is. `is_commit_held` says that
    the commit index may wait for the next entries.
    """

    term: int
    commit_index: int
    is_sure: bool
    now_s: float
    is_commit_held: bool = False


class Followers:
    """All followers of this server; none while it does not lead."""

    def __init__(
        self,
        journal: Journal,
        send: Send,
        is_connected: Callable[[str], bool],
        need_snapshot: Callable[[str], None],
    ) -> None:
        self._journal = journal
        self._send = send
        self._is_connected = is_connected
        self._need_snapshot = need_snapshot
        self._progress: dict[str, Progress] = {}
        self._incarnations: dict[str, str] = {}
        self._last_sequence = 0

    def clear(self) -> None:
        """Forget all followers."""
        self._progress.clear()
        self._incarnations.clear()

    def set_members(self, incarnations: Mapping[str, str], now_s: float) -> None:
        """Replicate to exactly these servers, given as id and incarnation.

        A server with another incarnation has another data directory: it is probed anew.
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
        """Return the number that the next message will have."""
        return self._last_sequence + 1

    def slowest_index(self, since_s: float) -> int:
        """Return the lowest `match_index` of the followers that were heard since `since_s`.

        A follower that is probed, or gets a snapshot, does not count.
        """
        indexes = (
            one.match_index
            for one in self._progress.values()
            if one.heard_at_s >= since_s and not (one.is_probing or one.is_installing)
        )
        return min(indexes, default=self._journal.last_index())

    def has_any_beyond(self, index: int) -> bool:
        """Say whether any follower has an entry after this one durably."""
        for progress in self._progress.values():  # noqa: SIM110  `any` costs more
            if progress.match_index > index:
                return True
        return False

    # Sending

    def may_send(self, last_index: int) -> bool:
        """Say whether any follower should be sent entries now."""
        for progress in self._progress.values():
            if progress.may_send(last_index):
                return True
        return False

    def have_all(self, commit_index: int, is_commit_held: bool) -> bool:
        """Say whether no follower has to be sent entries or this commit index."""
        last_index = self._journal.last_index()
        for progress in self._progress.values():
            if not progress.has_all(last_index, commit_index, is_commit_held):
                return False
        return True

    def send(
        self, leader: LeaderState, *, is_heartbeat_due: bool, is_round: bool
    ) -> None:
        """Send each follower what it lacks.

        If a heartbeat or a round of reads is due, every follower is sent a message.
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
            if is_round or (is_heartbeat_due and progress.awaits_disk()):
                self._send_empty(peer_id, progress, leader)
            is_due = is_heartbeat_due or progress.lacks_commit(
                leader.commit_index, last_index
            )
            if is_due and not is_heartbeat_due and progress.next_index > last_index:
                self._send_commit(peer_id, progress, leader)
                continue
            while is_due or progress.may_send(last_index):
                if not self._send_entries(peer_id, progress, leader):
                    break
                is_due = False

    def _send_entries(
        self, peer_id: str, progress: Progress, leader: LeaderState
    ) -> bool:
        first, last_index = progress.next_index, self._journal.last_index()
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
        """Send a heartbeat that matches every log: it is answered whatever the disk does."""
        self._send_message(peer_id, progress, leader, 0, 0, ())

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
            progress.acked_sequence if leader.is_sure else 0,
        )
        if not self._send(peer_id, message):
            return False
        progress.contact.on_sent(self._last_sequence, leader.now_s)
        return True

    # Answers

    def on_reply(self, peer_id: str, reply: AppendReply, now_s: float) -> bool:
        """Handle a reply of this term; `False` if its index is out of bounds (F12)."""
        progress = self._progress.get(peer_id)
        if progress is None:
            return True
        last_index = self._journal.last_index()
        if reply.sequence > self._last_sequence or not is_ack_within_bounds(
            reply.match_index, last_index=last_index
        ):
            return False
        progress.on_answer(reply.sequence, now_s)
        if reply.is_success:
            progress.on_match(reply.match_index)
        else:
            hint = ConflictHint(reply.conflict_index, reply.conflict_term)
            progress.on_rejection(
                reply.sequence,
                hint,
                self._journal.term_at,
                self._journal.base_index(),
            )
        return True
