"""Snapshot install: a leader sends its newest snapshot to a follower that is far behind.

The file is sent in chunks. The follower answers each chunk with the number of bytes that it
has, and the next chunk begins there, so either side may restart in the middle. The follower
answers "installed" only once the file is verified, durable and in use as its state (F7 in
docs/internals/raft.md).
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final

import structlog

from nodestate.clock import Backoff, Clock, Timer, wait_or_set
from nodestate.errors import JournalError, NodestateError, SnapshotError
from nodestate.fsm.state import State
from nodestate.ports import Metrics, Spawner
from nodestate.raft.messages import CHUNK_BYTES_MAX, Send, SnapshotChunk, SnapshotReply
from nodestate.storage.snapshots import Receiving, SnapshotInfo, SnapshotStore

REPLY_S_MAX: Final = 5.0
"""How long an answer is awaited before the same chunk is sent again."""
ATTEMPTS_MAX: Final = 5
"""After this many chunks in a row without an answer, sending backs off."""
POLL_S: Final = 1.0
"""How often a peer that has the whole file is asked whether it has installed the snapshot."""
PAUSE_S_MIN: Final = 0.001
"""A shorter pause between chunks is skipped, and its time is added to the next pause."""
SENDING_S_MAX: Final = 3600.0
"""A transfer is given up after this time, because its snapshot is too old by then."""
BACKOFF_S_MIN: Final = 1.0
BACKOFF_S_MAX: Final = 60.0


class _NotTakenError(NodestateError):
    """A transfer has failed: the peer is silent, too slow, or refuses the snapshot."""


class _Sending:
    """One snapshot that is being sent to one peer, and the peer's last answer."""

    def __init__(
        self, peer_id: str, term: int, *, deadline_s: float, info: SnapshotInfo
    ) -> None:
        self.peer_id = peer_id
        self.term = term
        self.deadline_s = deadline_s
        self.next_at_s = -math.inf
        self.silent_count = 0
        self.is_over = False
        self.woken = asyncio.Event()
        self.begin(info, 0)

    def begin(self, info: SnapshotInfo, sequence: int) -> None:
        """Start at byte 0 of a file; replies numbered up to `sequence` are for an earlier file."""
        self.info = info
        self.offset = 0
        self.sequence = sequence  # of the chunk sent most recently
        self.sequence_before = sequence
        self.answered_sequence = sequence
        self.reply: SnapshotReply | None = None

    def is_sent(self) -> bool:
        """Say whether the peer has all of the file."""
        return self.offset == self.info.byte_count

    def accepts(self, reply: SnapshotReply) -> bool:
        """Say whether a reply counts: it must be the first answer to the chunk sent most recently.

        A reply that says "installed", or refuses the snapshot, is final. So it also counts if it
        answers an earlier chunk of this file: the peer may need longer to verify a file than the
        leader waits for an answer.
        """
        if reply.index != self.info.index:
            return False
        if reply.is_installed or reply.reason:
            return self.sequence_before < reply.sequence <= self.sequence
        return self.answered_sequence < reply.sequence == self.sequence

    def take_reply(self) -> SnapshotReply | None:
        """Take the waiting reply, and mark its chunk as answered; `None` if no reply waits."""
        reply = self.reply
        self.reply = None
        if reply is not None:
            self.answered_sequence = reply.sequence
        return reply


class SnapshotSender:
    """The leader's side: sends at most one snapshot to each peer at a time.

    After a failed transfer, `offer` is ignored for that peer during a growing back-off.
    """

    def __init__(  # noqa: PLR0913  every one is a thing of its own
        self,
        store: SnapshotStore,
        *,
        send: Send,
        on_installed: Callable[[str, int], None],
        on_failed: Callable[[], None],
        bytes_per_s_max: int,
        clock: Clock,
        spawner: Spawner,
        metrics: Metrics,
        logger: structlog.stdlib.BoundLogger,
    ) -> None:
        """`on_installed` is called with the peer's id and the index of the installed snapshot.

        `on_failed` is called when a transfer has failed, perhaps because the file is damaged.
        `bytes_per_s_max` limits the rate to each peer.
        """
        assert bytes_per_s_max > 0
        self._store = store
        self._send = send
        self._on_installed = on_installed
        self._on_failed = on_failed
        self._bytes_per_s_max = bytes_per_s_max
        self._clock = clock
        self._spawner = spawner
        self._logger = logger
        self._sequence = 0
        self._sendings: dict[str, _Sending] = {}
        self._backoffs: dict[str, Backoff] = {}
        self._declare(metrics)

    def offer(self, peer_id: str, term: int) -> None:
        """Start sending the newest snapshot to a peer.

        Does nothing if a transfer to the peer is running in this term, if the peer's back-off
        has not ended, or if there is no snapshot.
        """
        sending = self._sendings.get(peer_id)
        if sending is not None and sending.term == term:
            return
        now_s = self._clock.monotonic_s()
        backoff = self._backoffs.get(peer_id)
        if backoff is not None and now_s < backoff.due_s:
            return
        newest = self._store.newest()
        if newest is None:
            return
        self._end(peer_id)
        sending = _Sending(peer_id, term, deadline_s=now_s + SENDING_S_MAX, info=newest)
        sending.begin(newest, self._sequence)
        self._sendings[peer_id] = sending
        self._spawner.spawn(self._run(sending), name="snapshot to peer")

    def oldest_in_use(self) -> int | None:
        """Return the index of the oldest snapshot that is being sent, if any."""
        return min((s.info.index for s in self._sendings.values()), default=None)

    def on_reply(self, peer_id: str, reply: SnapshotReply) -> None:
        """Pass a peer's reply to its transfer; the reply's term must not be newer than ours."""
        sending = self._sendings.get(peer_id)
        if sending is not None and sending.accepts(reply):
            sending.reply = reply
            sending.woken.set()

    def on_disconnected(self, peer_id: str) -> None:
        """End the transfer to a peer, and clear its back-off so that a retry can start at once."""
        self._backoffs.pop(peer_id, None)
        self._end(peer_id)

    def stop(self) -> None:
        """End all transfers, because this server is no longer the leader."""
        self._backoffs.clear()
        for peer_id in tuple(self._sendings):
            self._end(peer_id)

    def _end(self, peer_id: str) -> None:
        sending = self._sendings.pop(peer_id, None)
        if sending is not None:
            sending.is_over = True
            sending.woken.set()

    async def _run(self, sending: _Sending) -> None:
        self._logger.info(
            "snapshot offered", peer=sending.peer_id, index=sending.info.index
        )
        try:
            while not await self._step(sending):
                pass
        except (_NotTakenError, JournalError, SnapshotError) as error:
            if not sending.is_over:
                self._back_off(sending.peer_id, error)
                self._on_failed()
        finally:
            if self._sendings.get(sending.peer_id) is sending:
                del self._sendings[sending.peer_id]

    async def _step(self, sending: _Sending) -> bool:
        """Send a chunk and handle its answer; return whether the transfer is over.

        It is over once the peer has installed the snapshot, or `_end` was called. Raises
        `_NotTakenError` if the peer stays silent for `ATTEMPTS_MAX` chunks in a row, or the whole
        transfer has taken `SENDING_S_MAX`. Also raises the errors of `_read` and `_handle_reply`.
        """
        data = await self._read(sending)
        if data is None:
            return False
        await self._pause(sending, self._pause_s(sending))
        if sending.reply is None and not sending.is_over:
            self._send_chunk(sending, data)
            await self._pause(sending, REPLY_S_MAX)
        reply = sending.take_reply()
        if sending.is_over:
            return True
        if self._clock.monotonic_s() >= sending.deadline_s:
            raise _NotTakenError(f"not installed within {SENDING_S_MAX:.0f} s")
        if reply is None:
            sending.silent_count += 1
            if sending.silent_count >= ATTEMPTS_MAX:
                raise _NotTakenError("no answer")
            return False
        sending.silent_count = 0
        return self._handle_reply(sending, reply)

    async def _read(self, sending: _Sending) -> bytes | None:
        """Return the next chunk's bytes; empty once the peer has the whole file.

        If the file cannot be read and a newer snapshot exists, restart the transfer with the newer
        snapshot and return `None`. Without a newer snapshot, or if the file is too short, raise
        `SnapshotError` or `JournalError`.
        """
        info = sending.info
        offset = sending.offset
        length = min(CHUNK_BYTES_MAX, info.byte_count - offset)
        if length == 0:
            return b""
        try:
            data = await self._store.read_piece(info, offset, length)
        except JournalError, SnapshotError:
            newest = self._store.newest()
            if newest is None or newest.name == info.name:
                raise
            sending.begin(newest, self._sequence)
            return None
        if len(data) != length:
            raise SnapshotError(f"{info.name} ends before byte {offset + length}")
        return data

    def _pause_s(self, sending: _Sending) -> float:
        """Return the rate limit's pause before the next chunk; `POLL_S` once the file is sent."""
        if sending.is_sent():
            # The peer is verifying and installing the snapshot.
            return POLL_S
        pause_s = sending.next_at_s - self._clock.monotonic_s()
        return pause_s if pause_s >= PAUSE_S_MIN else 0.0

    async def _pause(self, sending: _Sending, seconds: float) -> None:
        """Wait for `seconds`, or until a reply arrives or the transfer is ended."""
        if seconds <= 0 or sending.reply is not None or sending.is_over:
            return
        sending.woken.clear()
        await wait_or_set(sending.woken, self._clock, seconds)

    def _send_chunk(self, sending: _Sending, data: bytes) -> None:
        """Send a chunk, and set the earliest time for the next chunk by the rate limit."""
        self._sequence += 1
        sending.sequence = self._sequence
        chunk = SnapshotChunk(
            sending.term,
            sending.sequence,
            sending.info.index,
            sending.info.term,
            sending.info.byte_count,
            sending.offset,
            data,
        )
        earliest_s = max(self._clock.monotonic_s(), sending.next_at_s)
        sending.next_at_s = earliest_s + len(data) / self._bytes_per_s_max
        if self._send(sending.peer_id, chunk):
            self._sent_bytes.add(len(data))

    def _handle_reply(self, sending: _Sending, reply: SnapshotReply) -> bool:
        """Handle a reply, and say whether the peer has installed the snapshot.

        Otherwise the next chunk starts at the peer's byte count. Raises `_NotTakenError` if the
        peer refuses the snapshot, or claims more bytes than the file has.
        """
        if reply.reason:
            raise _NotTakenError(reply.reason)
        if reply.is_installed:
            self._backoffs.pop(sending.peer_id, None)
            self._sent.add()
            self._logger.info(
                "snapshot installed by peer", peer=sending.peer_id, index=reply.index
            )
            self._on_installed(sending.peer_id, sending.info.index)
            return True
        if reply.received_bytes > sending.info.byte_count:
            raise _NotTakenError(
                f"{reply.received_bytes} bytes received of {sending.info.byte_count}"
            )
        # This may differ from the end of our last chunk: either side may have restarted.
        sending.offset = reply.received_bytes
        return False

    def _back_off(self, peer_id: str, error: Exception) -> None:
        """Count and log a failed transfer, and lengthen the peer's back-off."""
        backoff = self._backoffs.setdefault(
            peer_id, Backoff(BACKOFF_S_MIN, BACKOFF_S_MAX)
        )
        backoff.next_pause_s(self._clock.monotonic_s())
        self._failed.add()
        self._logger.warning(
            "snapshot not installed by peer",
            peer=peer_id,
            reason=str(error),
            retry_s=backoff.pause_s,
        )

    def _declare(self, metrics: Metrics) -> None:
        self._sent = metrics.counter(
            "nodestate_replication_snapshots_sent_total",
            "Snapshots that a peer has installed.",
        )
        self._failed = metrics.counter(
            "nodestate_replication_snapshot_send_failures_total",
            "Snapshots that a peer did not install.",
        )
        self._sent_bytes = metrics.counter(
            "nodestate_replication_snapshot_sent_bytes_total",
            "Bytes of snapshots sent to peers.",
        )


IDLE_S_MAX: Final = 60.0
"""An unfinished file is removed when no chunk has arrived for this long."""
REASON_LENGTH: Final = 1000


class _Received:
    """A file that is being received, and the leader and snapshot that it comes from."""

    def __init__(self, leader_id: str, first: SnapshotChunk, file: Receiving) -> None:
        self.file = file
        self.received_bytes = 0
        self.is_finishing = False
        self._source = _source_of(leader_id, first)

    def is_continued_by(self, leader_id: str, chunk: SnapshotChunk) -> bool:
        """Say whether this is a chunk of the same file from the same leader."""
        return self._source == _source_of(leader_id, chunk)


def _source_of(leader_id: str, chunk: SnapshotChunk) -> tuple[str, int, int, int]:
    return leader_id, chunk.index, chunk.last_term, chunk.total_bytes


class SnapshotReceiver:
    """The follower's side: receives one file at a time, with at most one chunk waiting."""

    def __init__(  # noqa: PLR0913  every one is a thing of its own
        self,
        store: SnapshotStore,
        *,
        reply: Callable[[str, SnapshotReply], object],
        is_needed: Callable[[int], bool],
        install: Callable[[SnapshotInfo, State], None],
        term: Callable[[], int],
        clock: Clock,
        spawner: Spawner,
        metrics: Metrics,
        logger: structlog.stdlib.BoundLogger,
    ) -> None:
        """`reply` sends an answer once the answer's term is durable.

        `is_needed` says whether a snapshot's index is beyond the commit index. `install`
        replaces the state and the log with a durable snapshot. An error in `install` stops the
        server, and the next start recovers from the snapshot.
        """
        self._store = store
        self._reply = reply
        self._is_needed = is_needed
        self._install = install
        self._term = term
        self._clock = clock
        self._spawner = spawner
        self._logger = logger
        self._received: _Received | None = None
        self._waiting: tuple[str, SnapshotChunk] | None = None
        self._is_working = False
        self._is_unwanted = False
        self._idle_timer: Timer | None = None
        self._has_failed = False
        self._declare(metrics)

    def on_chunk(self, leader_id: str, chunk: SnapshotChunk) -> None:
        """Queue a chunk from the current leader; a task writes the chunk and then answers it.

        The chunk replaces any chunk that is still queued. If its file is complete and is being
        verified, the chunk is answered at once instead of being queued.
        """
        if self._is_finishing(leader_id, chunk):
            # Verifying may take minutes. Answer at once, or the leader gives the transfer up.
            self._answer(leader_id, chunk, chunk.total_bytes)
            return
        # A leader sends one chunk at a time, so a chunk that still waits is outdated.
        self._waiting = leader_id, chunk
        if not self._is_working:
            self._is_working = True
            self._cancel_idle_timer()
            self._spawner.spawn(self._work(), name="snapshot from leader")

    def abandon(self) -> None:
        """Discard the partly received file, because no leader will send the rest."""
        self._waiting = None
        if self._is_working:
            self._is_unwanted = True
        else:
            self._drop()

    def _is_finishing(self, leader_id: str, chunk: SnapshotChunk) -> bool:
        """Say whether the chunk belongs to a file that is complete and is being verified."""
        received = self._received
        if received is None or not received.is_finishing:
            return False
        return received.is_continued_by(leader_id, chunk)

    async def _work(self) -> None:
        try:
            while self._waiting is not None:
                leader_id, chunk = self._waiting
                self._waiting = None
                await self._take(leader_id, chunk)
                if self._is_unwanted:
                    self._is_unwanted = False
                    self._drop()
        finally:
            self._is_working = False
        self._cancel_idle_timer()
        if self._received is not None:
            self._idle_timer = self._clock.call_later(IDLE_S_MAX, self.abandon)

    async def _take(self, leader_id: str, chunk: SnapshotChunk) -> None:
        """Write and answer one chunk; after the last chunk, verify and install the snapshot.

        A snapshot that the commit index has reached already is answered as "installed", without
        installing it. If writing or verifying fails, the file is discarded and the answer has the
        reason. If `abandon` is called during the last chunk, nothing is installed or answered.
        """
        if not self._is_needed(chunk.index):
            self._drop()
            self._answer_installed(leader_id, chunk)
            return
        try:
            received = await self._add(leader_id, chunk)
            if received is None:
                return
            info, state = await self._finish(received)
        except (JournalError, SnapshotError) as error:
            self._drop()
            self._note_failure(leader_id, chunk, error)
            self._answer(leader_id, chunk, 0, reason=str(error)[:REASON_LENGTH])
            return
        if self._is_unwanted:
            return
        # Entries may have arrived meanwhile. If the commit index has passed the snapshot,
        # installing the snapshot would undo committed entries.
        if self._is_needed(info.index):
            self._install(info, state)
            self._has_failed = False
            self._installed.add()
            self._logger.info("snapshot installed", index=info.index, leader=leader_id)
        self._answer_installed(leader_id, chunk)

    async def _add(self, leader_id: str, chunk: SnapshotChunk) -> _Received | None:
        """Append a chunk to its file, and return the file if it is now complete.

        Otherwise answer with the number of bytes received so far, and return `None`. A chunk
        that does not start at the file's end is not written.
        """
        received = self._received_so_far(leader_id, chunk)
        if received is None or chunk.offset != received.received_bytes:
            count = 0 if received is None else received.received_bytes
            self._answer(leader_id, chunk, count)
            return None
        end = chunk.offset + len(chunk.data)
        if end > chunk.total_bytes:
            raise SnapshotError(f"{end} bytes received of {chunk.total_bytes}")
        await received.file.add(chunk.offset, chunk.data)
        received.received_bytes = end
        if end < chunk.total_bytes:
            self._answer(leader_id, chunk, end)
            return None
        return received

    def _received_so_far(
        self, leader_id: str, chunk: SnapshotChunk
    ) -> _Received | None:
        """Return the file that the chunk belongs to, and discard any other unfinished file.

        For a chunk of an unknown file, starts a new file if its offset is 0, and otherwise returns
        `None`.
        """
        received = self._received
        if received is not None and received.is_continued_by(leader_id, chunk):
            return received
        self._drop()
        if chunk.offset > 0:
            return None
        file = self._store.receive(chunk.index, chunk.last_term, chunk.total_bytes)
        self._received = _Received(leader_id, chunk, file)
        return self._received

    async def _finish(self, received: _Received) -> tuple[SnapshotInfo, State]:
        """Verify and load the complete file, and make it durable; the caller answers (F7)."""
        received.is_finishing = True
        started_s = self._clock.monotonic_s()
        info, state = await received.file.finish()
        self._received = None
        self._timing.observe(self._clock.monotonic_s() - started_s)
        return info, state

    def _answer_installed(self, leader_id: str, chunk: SnapshotChunk) -> None:
        self._answer(leader_id, chunk, chunk.total_bytes, is_installed=True)

    def _answer(
        self,
        leader_id: str,
        chunk: SnapshotChunk,
        received_bytes: int,
        *,
        is_installed: bool = False,
        reason: str = "",
    ) -> None:
        self._reply(
            leader_id,
            SnapshotReply(
                self._term(),
                chunk.sequence,
                chunk.index,
                received_bytes,
                is_installed,
                reason,
            ),
        )

    def _drop(self) -> None:
        received = self._received
        self._received = None
        if received is not None:
            received.file.abandon()

    def _cancel_idle_timer(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None

    def _note_failure(
        self, leader_id: str, chunk: SnapshotChunk, error: Exception
    ) -> None:
        self._failed.add()
        log = self._logger.debug if self._has_failed else self._logger.error
        self._has_failed = True
        log(
            "snapshot cannot be installed",
            index=chunk.index,
            leader=leader_id,
            error=str(error),
        )

    def _declare(self, metrics: Metrics) -> None:
        self._installed = metrics.counter(
            "nodestate_replication_snapshots_installed_total",
            "Snapshots from a leader that this server installed.",
        )
        self._failed = metrics.counter(
            "nodestate_replication_snapshot_install_failures_total",
            "Snapshots from a leader that could not be installed.",
        )
        self._timing = metrics.timing(
            "nodestate_replication_snapshot_install_seconds",
            "How long it took to verify and load a snapshot from a leader.",
        )
