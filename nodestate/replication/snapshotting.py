"""A replica's snapshots: when to write one, compacting the log, installing the leader's.

A snapshot is due after a set number of entries or bytes since the last snapshot; for a large
state the limit of bytes is higher. A task writes the snapshot from a copy of the state while
the server goes on. Only when the snapshot is durable and verified does the journal drop the
entries that it covers. A tail of those entries stays, so that a follower that is a little
behind can be sent entries instead of a snapshot.

The newest snapshot is checked for damage before an operator saves it, after a transfer has
failed, and at intervals. A damaged snapshot is replaced from memory, at the same index if need
be.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import msgspec
import structlog

from nodestate.clock import Backoff, Clock, wait_or_set
from nodestate.config.settings import ServerConfig
from nodestate.errors import JournalError, SnapshotError
from nodestate.fsm.state import State
from nodestate.interfaces import LogEnds, SavedSnapshot
from nodestate.ports import Metrics, Spawner
from nodestate.raft.core import Engine
from nodestate.raft.members import ClusterImage, decode_image, encode_image
from nodestate.raft.messages import Formation, Send, SnapshotChunk, SnapshotReply
from nodestate.replication.snapshot_transfer import SnapshotReceiver, SnapshotSender
from nodestate.storage.journal import Journal
from nodestate.storage.records import LogBase
from nodestate.storage.snapshot_format import SnapshotMeta
from nodestate.storage.snapshots import SnapshotInfo, SnapshotStore

BACKOFF_S_MIN: Final = 1.0
BACKOFF_S_MAX: Final = 60.0
CHECK_S_MIN: Final = 60.0
CHECK_BYTES_PER_S_MAX: Final = 256 << 10
"""A large snapshot is checked less often, so that checks read no more than this on average."""
KEPT: Final = 2
KEPT_IN_USE: Final = 6
"""How many snapshots are kept during a transfer, so that the file being sent is not removed."""
STATE_BYTES_PER_LOG_BYTE: Final = 2
"""A restart replays one byte of the log in about the time that it needs to load two bytes of a
snapshot."""
ALLOCATION_BYTES: Final = 2000
"""The approximate bytes that a new allocation adds to a snapshot."""
NOT_NOW: Final = "no snapshot can be taken now"
STOPPED: Final = "the server stopped before the snapshot was written"
TAIL_BYTES_PER_ENTRY: Final = 2 << 10
TAIL_BYTES_MIN: Final = 16 << 20
"""The tail is the entries that a compaction keeps for followers. These two constants also limit its
size in bytes, because it stays in memory and one entry may have megabytes."""


class Limits(NamedTuple):
    """How many entries or bytes make a snapshot due, and how many entries compaction keeps."""

    entries_max: int
    bytes_max: int
    tail_entries: int


class _AppliedAmount(msgspec.Struct, frozen=True, order=True, gc=False):
    """How much this server has applied since it started."""

    entry_count: int
    byte_count: int


class Capture(NamedTuple):
    """What a snapshot is written from: an index, and a copy of the state at it."""

    meta: SnapshotMeta
    state: State


class Compactor:
    """Writes snapshots when they are due, one at a time, and compacts the log after each."""

    def __init__(  # noqa: PLR0913  every one is a thing of its own
        self,
        limits: Limits,
        *,
        capture: Callable[[], Capture | None],
        oldest_in_use: Callable[[], int | None],
        slowest_index: Callable[[], int],
        store: SnapshotStore,
        journal: Journal,
        save_events: Callable[[SnapshotMeta], Awaitable[None]],
        clock: Clock,
        spawner: Spawner,
        metrics: Metrics,
        logger: structlog.stdlib.BoundLogger,
    ) -> None:
        """`capture` returns the state to write, or `None` if no snapshot can be taken now.

        `oldest_in_use` returns the index of the oldest snapshot that is being sent to a
        follower. The entries after that index are kept, since the follower will need them next.
        `slowest_index` returns the last entry that all answering followers have. `save_events`
        writes the event history up to a snapshot to disk.
        """
        self._limits = limits
        self._capture = capture
        self._oldest_in_use = oldest_in_use
        self._slowest_index = slowest_index
        self._store = store
        self._journal = journal
        self._save_events = save_events
        self._clock = clock
        self._spawner = spawner
        self._logger = logger
        self._applied = _AppliedAmount(0, 0)
        # The part of `_applied` that the newest snapshot covers.
        self._covered = _AppliedAmount(0, 0)
        self._collected_count = 0  # records collected since the last capture or install
        self._is_log_garbage = False
        # This future exists from the capture until the log is compacted. It gets its result
        # earlier, as soon as the snapshot is durable.
        self._under_way: asyncio.Future[SnapshotInfo] | None = None
        self._idle = asyncio.Event()
        self._idle.set()
        self._backoff = Backoff(BACKOFF_S_MIN, BACKOFF_S_MAX)
        self._declare(metrics)

    def note_applied(self, entry_count: int, byte_count: int) -> None:
        """Count entries that were applied."""
        applied = self._applied
        self._applied = _AppliedAmount(
            applied.entry_count + entry_count, applied.byte_count + byte_count
        )

    def note_collected(self, count: int, *, left_count: int) -> None:
        """Count records that garbage collection has removed; `left_count` records remain.

        A snapshot becomes due when more records were removed than remain: the log in memory is
        then mostly about removed records, and the small state is cheap to write. At least
        `tail_entries` entries must have been applied since the last snapshot, too.
        """
        self._collected_count += count
        self._is_log_garbage = (
            self._collected_count > left_count
            and self._entries_since() >= self._limits.tail_entries
        )

    def note_installed(self) -> None:
        """Restart the counts towards the next snapshot: the leader's snapshot was installed."""
        self._covered = self._applied
        self._collected_count = 0
        self._is_log_garbage = False

    async def drop_superseded(self) -> None:
        """Remove the journal's segments before the log's base, and old snapshots.

        Call this after an install, or the disk may fill up before the next snapshot is due.
        """
        await self._drop(self._journal.base_index())

    def start_if_due(self, added_count: int = 0) -> None:
        """Start writing a snapshot if one is due, and `start_if_possible` allows it.

        `added_count` is how many more allocations the state has than the newest snapshot.
        """
        if self._is_due(added_count):
            self.start_if_possible()

    def start_if_possible(self) -> None:
        """Start writing a snapshot, due or not.

        Does nothing while a snapshot or its compaction is under way, during the back-off after a
        failure, or if `capture` returns no state.
        """
        if self._under_way is not None:
            return
        if self._clock.monotonic_s() < self._backoff.due_s:
            return
        captured = self._capture()
        if captured is not None:
            self._start(captured)

    async def write_now(self) -> SnapshotInfo:
        """Write a snapshot and return it once it is durable.

        If a snapshot is being written already, that snapshot is returned. Raises `SnapshotError` if
        the snapshot cannot be written, or if `capture` returns no state. Cancelling this does not
        stop the writing.
        """
        if self._under_way is None:
            captured = self._capture()
            if captured is None:
                raise SnapshotError(NOT_NOW)
            self._start(captured)
        assert self._under_way is not None
        return await asyncio.shield(self._under_way)

    async def wait_for_current(self) -> None:
        """Wait until the snapshot under way, if any, and its compaction have ended."""
        await self._idle.wait()

    def _is_due(self, added_count: int) -> bool:
        if self._is_log_garbage or self._entries_since() >= self._limits.entries_max:
            return True
        bytes_since = self._applied.byte_count - self._covered.byte_count
        # The limit grows with a large state. With a fixed limit, building a state ten times as
        # large would write ten times as many snapshots, each ten times as large.
        state_bytes = self._store.state_bytes
        if state_bytes // STATE_BYTES_PER_LOG_BYTE <= self._limits.bytes_max:
            return bytes_since >= self._limits.bytes_max
        # Add the new allocations to the state's size, which puts the snapshot off. A restart would
        # load them from a new snapshot hardly faster than it replays their entries.
        state_bytes += max(0, added_count) * ALLOCATION_BYTES
        return bytes_since >= state_bytes // STATE_BYTES_PER_LOG_BYTE

    def _entries_since(self) -> int:
        return self._applied.entry_count - self._covered.entry_count

    def _start(self, captured: Capture) -> None:
        self._under_way = asyncio.get_running_loop().create_future()
        self._collected_count = 0
        self._is_log_garbage = False
        self._idle.clear()
        writing = self._write(captured, self._applied, self._under_way)
        self._spawner.spawn(writing, name="snapshot")

    async def _write(
        self,
        captured: Capture,
        applied: _AppliedAmount,
        result: asyncio.Future[SnapshotInfo],
    ) -> None:
        started_s = self._clock.monotonic_s()
        try:
            await self._save_events(captured.meta)
            info = await self._store.write(captured.meta, captured.state)
        except (JournalError, SnapshotError) as error:
            # The journal has not been compacted, so nothing is lost.
            _fail(result, f"snapshot not written: {error}")
            self._put_off(error)
        else:
            result.set_result(info)
            # A snapshot from the leader, which covers more, may have been installed meanwhile.
            self._covered = max(self._covered, applied)
            # A garbage collection during the write may have set this flag again, judging by the log
            # that this snapshot now replaces.
            self._is_log_garbage = False
            self._note_written(info, self._clock.monotonic_s() - started_s)
            await self._let_go(info.index)
        finally:
            _fail(result, STOPPED)
            self._under_way = None
            self._idle.set()

    async def _let_go(self, index: int) -> None:
        """Compact the log up to a new snapshot's `index`, but keep a tail for followers.

        The tail has `tail_entries` entries, or more if the slowest follower needs them. A limit in
        bytes can cut it shorter, even below `tail_entries`.
        """
        tail_entries = self._limits.tail_entries
        tail_start = min(index - tail_entries, self._slowest_index()) + 1
        tail = range(tail_start, index + 1)
        tail_bytes_max = max(TAIL_BYTES_MIN, tail_entries * TAIL_BYTES_PER_ENTRY)
        keep_from = self._journal.first_within(tail, tail_bytes_max)
        await self._drop(keep_from)

    async def _drop(self, keep_from: int) -> None:
        """Drop the entries before `keep_from` and old snapshots, except what a transfer needs."""
        oldest_in_use = self._oldest_in_use()
        if oldest_in_use is not None:
            keep_from = min(keep_from, oldest_in_use + 1)
        await self._journal.compact(keep_from)
        try:
            await self._store.prune(KEPT if oldest_in_use is None else KEPT_IN_USE)
        except (JournalError, SnapshotError) as error:
            self._logger.warning("old snapshots cannot be removed", error=str(error))

    def _put_off(self, error: Exception) -> None:
        """Count a failed write and lengthen the back-off; log only the first failure in a row."""
        self._failed.add()
        if self._backoff.pause_s == 0.0:
            self._logger.error("snapshot cannot be written", error=str(error))
        self._backoff.next_pause_s(self._clock.monotonic_s())

    def _note_written(self, info: SnapshotInfo, seconds: float) -> None:
        self._backoff.reset()
        self._written.add()
        self._written_bytes.add(info.byte_count)
        self._timing.observe(seconds)
        self._logger.info(
            "snapshot written",
            index=info.index,
            bytes=info.byte_count,
            seconds=round(seconds, 3),
        )

    def _declare(self, metrics: Metrics) -> None:
        self._written = metrics.counter(
            "nodestate_replication_snapshots_written_total",
            "Snapshots that this server wrote of its own state.",
        )
        self._failed = metrics.counter(
            "nodestate_replication_snapshot_failures_total",
            "Snapshots that could not be written.",
        )
        self._written_bytes = metrics.counter(
            "nodestate_replication_snapshot_written_bytes_total",
            "Bytes of the snapshots that were written.",
        )
        self._timing = metrics.timing(
            "nodestate_replication_snapshot_write_seconds",
            "How long it took, in the background, until a snapshot was durable.",
        )
        metrics.gauge(
            "nodestate_replication_snapshot_index",
            "The last log index in this server's newest snapshot; 0 without a snapshot.",
            self._newest_index,
        )
        metrics.gauge(
            "nodestate_replication_snapshot_entries_since",
            "Entries applied since the newest snapshot.",
            lambda: float(self._entries_since()),
        )

    def _newest_index(self) -> float:
        newest = self._store.newest()
        return float(newest.index) if newest is not None else 0.0


def _fail(result: asyncio.Future[SnapshotInfo], reason: str) -> None:
    if not result.done():
        result.set_exception(SnapshotError(reason))
        # Usually nobody awaits the future. Retrieve the exception, or asyncio logs it.
        result.exception()


NOT_IN_TIME: Final = "the snapshot was not written in time"


class SnapshotOwner(NamedTuple):
    """The parts of the replica that `Snapshotting` uses.

    `adopt` replaces the replica's state with an installed snapshot's state and index.
    """

    formation: Formation
    engine: Engine
    state: Callable[[], State]
    adopt: Callable[[State, int], None]


class Snapshotting:
    """Writes, checks, sends and installs one server's snapshots; call `attach` first."""

    def __init__(  # noqa: PLR0913  every one is a thing of its own
        self,
        config: ServerConfig,
        store: SnapshotStore,
        journal: Journal,
        *,
        save_events: Callable[[SnapshotMeta], Awaitable[None]],
        send: Send,
        clock: Clock,
        spawner: Spawner,
        metrics: Metrics,
        logger: structlog.stdlib.BoundLogger,
    ) -> None:
        self._store = store
        self._journal = journal
        self._spawner = spawner
        self._clock = clock
        self._logger = logger
        self._check_due = asyncio.Event()
        self._damages = metrics.counter(
            "nodestate_replication_snapshot_damages_total",
            "Times that this server found its newest snapshot damaged or unreadable.",
        )
        self._sender = SnapshotSender(
            store,
            send=send,
            on_installed=self._on_peer_installed,
            on_failed=self._check_due.set,
            bytes_per_s_max=config.snapshot_bytes_per_second_max,
            clock=clock,
            spawner=spawner,
            metrics=metrics,
            logger=logger,
        )
        self._receiver = SnapshotReceiver(
            store,
            reply=self._reply,
            is_needed=self._is_needed,
            install=self._install,
            term=self._term,
            clock=clock,
            spawner=spawner,
            metrics=metrics,
            logger=logger,
        )
        self._compactor = Compactor(
            Limits(
                config.snapshot_entries,
                config.snapshot_bytes,
                config.snapshot_tail_entries,
            ),
            capture=self._capture,
            oldest_in_use=self._sender.oldest_in_use,
            slowest_index=self._slowest_index,
            store=store,
            journal=journal,
            save_events=save_events,
            clock=clock,
            spawner=spawner,
            metrics=metrics,
            logger=logger,
        )

    def attach(self, owner: SnapshotOwner) -> None:
        self._owner = owner
        # The last run may have ended after an install, before it removed the superseded files.
        self._spawner.spawn(self._compactor.drop_superseded(), name="compaction")
        self._spawner.spawn(self._check_and_mend(), name="snapshot check")

    async def _check_and_mend(self) -> None:
        """Check the newest snapshot at intervals and on request, and rewrite it if it is damaged.

        The snapshot can be rewritten now, because the state is still in memory. A restart would
        depend on the damaged file.
        """
        while True:
            newest = self._store.newest()
            byte_count = 0 if newest is None else newest.byte_count
            wait_s = max(CHECK_S_MIN, byte_count / CHECK_BYTES_PER_S_MAX)
            await wait_or_set(self._check_due, self._clock, wait_s)
            self._check_due.clear()
            await self._check()
            while self._store.is_newest_damaged():
                self._compactor.start_if_possible()
                await self._clock.sleep(BACKOFF_S_MIN)

    async def _check(self) -> None:
        damage = await self._store.find_damage()
        if damage:
            self._damages.add()
            self._logger.error("snapshot is damaged, and is replaced", error=damage)
            # Wake `_check_and_mend`: if `save` found the damage, its own write may fail.
            self._check_due.set()

    # Called by the replica

    def on_applied(self, entry_count: int, byte_count: int) -> None:
        """Count what was applied, and begin to write a snapshot if it is time."""
        self._compactor.note_applied(entry_count, byte_count)
        count = len(self._owner.state().allocations)
        self._compactor.start_if_due(count - self._store.allocation_count)

    def on_collected(self, count: int) -> None:
        """Count the records that one garbage collection entry has removed."""
        state = self._owner.state()
        left_count = sum(table.count(state) for table in state.tables)
        self._compactor.note_collected(count, left_count=left_count)

    def on_elected(self) -> None:
        """Discard a partly received snapshot: no server sends snapshots to a leader."""
        self._receiver.abandon()

    def on_deposed(self) -> None:
        """Stop sending snapshots, because this server is no longer the leader."""
        self._sender.stop()

    def on_disconnected(self, peer_id: str) -> None:
        """End the transfer to a disconnected peer, if there is one."""
        self._sender.on_disconnected(peer_id)

    # For operators

    async def save(self, *, deadline_s: float) -> SavedSnapshot:
        """Return a verified snapshot that covers every entry applied so far.

        A new snapshot is written unless the newest one will do. Raises `SnapshotError` if none can
        be written, as during a restore, or after `deadline_s` seconds.
        """
        wanted_index = self._owner.engine.applied_index()
        try:
            async with asyncio.timeout(deadline_s):
                if self._covering(wanted_index) is not None:
                    await self._check()
                # `write_now` would return a snapshot that is being written, and that
                # snapshot may lack writes acknowledged before this call. Let it end first.
                await self._compactor.wait_for_current()
                info = self._covering(wanted_index) or await self._compactor.write_now()
        except TimeoutError as error:
            raise SnapshotError(NOT_IN_TIME) from error
        return SavedSnapshot(
            index=info.index, term=info.term, name=info.name, byte_count=info.byte_count
        )

    async def is_newest_sound(self) -> bool:
        """Check the newest snapshot now; true also if there is none."""
        await self._check()
        return not self._store.is_newest_damaged()

    async def save_at_stop(self) -> str:
        """Like `save`, but after the server's tasks have ended; return the file's name."""
        await self._check()
        if captured := self._capture():
            await self._store.write(captured.meta, captured.state)
        info = self._covering(self._owner.engine.applied_index())
        if info is None:
            raise SnapshotError(NOT_NOW)
        return info.name

    def _covering(self, index: int) -> SnapshotInfo | None:
        """Return the newest snapshot if it covers `index` and is not known to be damaged."""
        newest = self._store.newest()
        if newest is None or newest.index < index or self._store.is_newest_damaged():
            return None
        return newest

    async def read(self, snapshot: SavedSnapshot, offset: int, length: int) -> bytes:
        """Return bytes of a saved snapshot; `SnapshotError` if its file has been removed."""
        return await self._store.read_piece(snapshot, offset, length)

    def log_ends(self) -> LogEnds:
        """Return the ends of the log, and the index and term of the newest snapshot."""
        snapshot = self._store.newest()
        return LogEnds(
            first_index=self._journal.first_index(),
            last_index=self._journal.last_index(),
            last_term=self._journal.last_term(),
            snapshot_index=0 if snapshot is None else snapshot.index,
            snapshot_term=0 if snapshot is None else snapshot.term,
        )

    def term_at(self, index: int) -> int:
        """Return the term of an entry, 0 if it is not in the log (any more)."""
        journal = self._journal
        if not journal.base_index() <= index <= journal.last_index():
            return 0
        return journal.term_at(index)

    # Called by the engine

    def need_snapshot(self, peer_id: str) -> None:
        """Send a snapshot to a follower whose next entry is no longer in the log.

        Does nothing while the newest snapshot is known to be damaged, or where
        `SnapshotSender.offer` does nothing.
        """
        if not self._store.is_newest_damaged():
            self._sender.offer(peer_id, self._owner.engine.term())

    def on_chunk(self, leader_id: str, chunk: SnapshotChunk) -> None:
        self._receiver.on_chunk(leader_id, chunk)

    def on_snapshot_reply(self, peer_id: str, reply: SnapshotReply) -> None:
        self._sender.on_reply(peer_id, reply)

    # Callbacks of the sender, receiver and compactor, which are built before `attach`

    def _on_peer_installed(self, peer_id: str, index: int) -> None:
        self._owner.engine.on_installed(peer_id, index)

    def _reply(self, peer_id: str, reply: SnapshotReply) -> None:
        self._owner.engine.post(peer_id, reply)

    def _term(self) -> int:
        return self._owner.engine.term()

    def _slowest_index(self) -> int:
        return self._owner.engine.slowest_index()

    def _is_needed(self, index: int) -> bool:
        return index > self._owner.engine.commit_index()

    def _capture(self) -> Capture | None:
        """Return a copy of the state with its index, or `None` if no snapshot is to be written.

        Returns `None` in three cases: a restore is under way; the newest snapshot is beyond the
        applied index; or it is at that index and not known to be damaged.
        """
        engine = self._owner.engine
        state = self._owner.state()
        index = engine.applied_index()
        newest = self._store.newest()
        if self._covering(index) or (newest is not None and index < newest.index):
            return None
        if state.is_restoring:
            # A snapshot cannot hold a half-finished restore; only the log records its progress.
            return None
        configuration_index, configuration = engine.configuration_as_of(index)
        engine.forget_configurations_before(self._journal.base_index())
        formation = self._owner.formation
        meta = SnapshotMeta(
            index=index,
            term=self._journal.term_at(index),
            configuration=encode_image(ClusterImage(formation, configuration)),
            configuration_index=configuration_index,
            cluster_id=formation.cluster_id,
        )
        return Capture(meta, state.shallow_copy())

    def _install(self, info: SnapshotInfo, state: State) -> None:
        """Replace the log and the state with the leader's snapshot, which is already on disk.

        Raises `JournalError`, and replaces neither, if the snapshot is of another cluster.
        """
        owner = self._owner
        image = decode_image(info.configuration)
        if image.formation != owner.formation:
            raise JournalError(f"{info.name} is of another cluster: {info.cluster_id}")
        self._journal.reset_to(LogBase(info.index, info.term))
        owner.engine.adopt_snapshot(
            info.index, info.configuration_index, image.configuration
        )
        self._compactor.note_installed()
        owner.adopt(state, info.index)
        self._spawner.spawn(self._compactor.drop_superseded(), name="compaction")
