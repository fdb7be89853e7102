"""The replica: one server's log and state, and the task that applies committed entries.

Until the server belongs to a cluster it has no `engine`, and so no elections, votes or
entries. Everything runs on the event loop. An error after which the server cannot go on is
raised by `run`: a failed disk, an entry that cannot be applied, a state that differs from
the majority's.
"""

import asyncio
import heapq
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import structlog

from nodestate.clock import Clock, IdSource, Timer, Wakeup, give_way
from nodestate.config.settings import ServerConfig
from nodestate.errors import JournalError, NodestateError, NoLeaderError
from nodestate.fsm import machine, requests
from nodestate.fsm.digests import Digester
from nodestate.fsm.state import State
from nodestate.history import copying
from nodestate.history.recorder import HISTORY_KEY, History
from nodestate.interfaces import LeadershipStatus, Recovery, Role, ServerAddress
from nodestate.model.clock_steps import Sighting
from nodestate.model.command import AskOfMember, CollectGarbage, FinishRestore
from nodestate.model.event import Event
from nodestate.model.outcome import Origin
from nodestate.ports import Disk, Metrics, Network, Spawner
from nodestate.raft import entries
from nodestate.raft.core import Engine, EngineConfig, EnginePorts, Timeouts
from nodestate.raft.entries import Envelope, Noop
from nodestate.raft.members import (
    Configuration,
    ConfigurationLog,
    decode_image,
    initial_configuration,
)
from nodestate.raft.messages import (
    AppendReply,
    DigestVerdict,
    EngineMessage,
    Formation,
    Message,
    PeerReply,
    PeerRequest,
    Proposal,
    ProposalReply,
    SnapshotReply,
    StateDigest,
    VoteReply,
)
from nodestate.replication.agreement import Agreement, Electorate
from nodestate.replication.attempts import Appender, PendingProposals, Resolved
from nodestate.replication.cluster_changes import leader_change, member_changes
from nodestate.replication.formation import (
    NOT_MEMBER,
    FormationState,
    check_first_entry,
    first_entry,
    read_first_entry,
)
from nodestate.replication.keyring import Keyring, Members
from nodestate.replication.leader_calls import (
    HISTORY,
    KEYRING,
    KEYRING_BY_LEADER,
    READ_INDEX,
    PeerRequests,
    Reads,
)
from nodestate.replication.outages import LastOutage
from nodestate.replication.peers import Peers
from nodestate.replication.preparation import Preparation
from nodestate.replication.recovery import RecoveryTracker
from nodestate.replication.rescue import JournalGuard
from nodestate.replication.snapshotting import SnapshotOwner, Snapshotting
from nodestate.storage.applied import AppliedFile
from nodestate.storage.identity import (
    check_cluster,
    load_identity,
    read_identity,
    record_cluster,
)
from nodestate.storage.journal import Journal
from nodestate.storage.records import LogBase
from nodestate.storage.snapshot_events import EventFile
from nodestate.storage.snapshot_format import SnapshotMeta
from nodestate.storage.snapshots import SnapshotInfo, SnapshotStore, release
from nodestate.watches.event_buffer import EventBuffer, attribution_of
from nodestate.watches.observers import Observer, Observers
from nodestate.watches.watch import Watch, WatchKey
from nodestate.wire.doctor import EMPTY_ADVICE

STATUS_S_MAX: Final = 0.01
"""How long a computed status is reused."""


class StatusCache:
    """The server's status, computed at most once in `STATUS_S_MAX`: every read asks for it."""

    def __init__(
        self,
        server_id: str,
        clock: Clock,
        engine: Callable[[], Engine | None],
        is_refused: Callable[[], bool] = lambda: False,
    ) -> None:
        self._server_id = server_id
        self._engine = engine
        self._is_refused = is_refused
        self._clock = clock
        self._status: LeadershipStatus | None = None
        self._until_s = 0.0

    def status(self) -> LeadershipStatus:
        """Return role, term, leader and indexes, as of up to `STATUS_S_MAX` ago.

        A server without a cluster is a follower in term 0. A leader names no leader unless it has
        committed in its term, and a majority has answered it lately.
        """
        now_s = self._clock.monotonic_s()
        if self._status is None or now_s >= self._until_s:
            self._status = self._compute(self._engine())
            self._until_s = now_s + STATUS_S_MAX
        return self._status

    def forget(self) -> None:
        """Drop the cached status, because role, term or leader may have changed."""
        self._status = None

    def _compute(self, engine: Engine | None) -> LeadershipStatus:
        if engine is None:
            return LeadershipStatus(
                server_id=self._server_id,
                role=Role.FOLLOWER,
                term=0,
                leader_id=None,
                last_contact_s=None,
                commit_index=0,
                applied_index=0,
            )
        is_leader_known = not engine.is_leader() or engine.surely_leads()
        return LeadershipStatus(
            server_id=self._server_id,
            role=engine.role(),
            term=engine.term(),
            leader_id=engine.leader_id() if is_leader_known else None,
            last_contact_s=engine.state_age_s(),
            commit_index=engine.commit_index(),
            applied_index=engine.applied_index(),
            is_removed=engine.leader_id() is None and self._is_refused(),
        )


class AppliedWaiters:
    """The requests that wait until this server has applied an index, in a heap by index."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._count = 0
        self._heap: list[tuple[int, int, asyncio.Future[bool]]] = []
        self._ended_count = 0

    async def wait(self, index: int, timeout_s: float) -> bool:
        """Wait until `wake` reports `index` or a later one; return `False` after `timeout_s`.

        The caller must check first whether `index` is applied already.
        """
        future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._count += 1
        item = (index, self._count, future)
        heapq.heappush(self._heap, item)
        timer = self._clock.call_later(timeout_s, lambda: _set(future, value=False))
        try:
            return await future
        finally:
            timer.cancel()
            is_woken = future.done() and not future.cancelled() and future.result()
            if not is_woken:
                self._note_ended()

    def _note_ended(self) -> None:
        """Count a wait that timed out or was cancelled.

        Such waits are removed from the heap all at once, when they may be half of it. Thousands
        may time out together, and removing them one by one would take seconds.
        """
        self._ended_count += 1
        if 2 * self._ended_count > len(self._heap):
            self._heap = [
                (index, number, future)
                for index, number, future in self._heap
                if not future.done()
            ]
            heapq.heapify(self._heap)
            self._ended_count = 0

    def wake(self, applied_index: int) -> None:
        """End the waits for all indexes up to `applied_index`."""
        while self._heap and self._heap[0][0] <= applied_index:
            _, _, future = heapq.heappop(self._heap)
            _set(future, value=True)


class ChangeWaiters:
    """The requests that wait for a change of leadership or members, or for a new connection."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._futures: dict[asyncio.Future[bool], None] = {}

    async def wait(self, timeout_s: float) -> None:
        """Return at the next change, or after `timeout_s` seconds."""
        future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._futures[future] = None
        timer = self._clock.call_later(timeout_s, lambda: _set(future, value=False))
        try:
            await future
        finally:
            timer.cancel()
            del self._futures[future]

    def wake(self) -> None:
        """End all waits."""
        for future in self._futures:
            _set(future, value=True)


def _set(future: asyncio.Future[bool], *, value: bool) -> None:
    if not future.done():
        future.set_result(value)


TICKS_PER_HEARTBEAT: Final = 4
HISTORY_ANSWER_S_MAX: Final = 10.0
STAMP_SEARCH_ENTRIES_MAX: Final = 64
ENTRIES_PER_TIMING: Final = 16
"""One entry in this many is timed: timing each would cost a tenth of applying it."""


AppliedCallback = Callable[[int, Sequence[Event]], None]
OtherMessage = (
    Proposal | ProposalReply | PeerRequest | PeerReply | StateDigest | DigestVerdict
)
_COUNTED: Final = (AppendReply, VoteReply, SnapshotReply, StateDigest)
"""Votes, acknowledgements and digests: they count only if they come from a member."""


class Replica:
    """One server's part in the cluster, and its copy of the state."""

    def __init__(  # noqa: PLR0913  every one is a thing of its own
        self,
        config: ServerConfig,
        *,
        disk: Disk,
        network: Network,
        clock: Clock,
        ids: IdSource,
        spawner: Spawner,
        watch: Watch,
        metrics: Metrics,
        logger: structlog.stdlib.BoundLogger,
        history: History | None = None,
    ) -> None:
        self._config = config
        self._history = history
        self._disk = disk
        self._clock = clock
        self._ids = ids
        self._spawner = spawner
        self._watch = watch
        self._metrics = metrics
        self._logger = logger
        self._server_id = config.name
        self._state = State()
        self._observers = Observers(self._state, watch, logger)
        self._journal: Journal | None = None
        self._forming: Formation | None = None
        self.engine: Engine | None = None
        self.journal_guard: JournalGuard | None = None
        self.cluster_id = ""
        self.peers = Peers(
            config,
            disk=disk,
            network=network,
            clock=clock,
            ids=ids,
            spawner=spawner,
            receiver=self,
            form=self._write_first_entry,
            metrics=metrics,
            logger=logger,
        )
        self.proposals = PendingProposals(self._server_id, ids.new_id())
        self.appender = Appender(self.proposals, self.peers)
        self.peer_requests = PeerRequests(
            send=self.peers.send,
            is_heard=self.peers.is_heard,
            clock=clock,
            spawner=spawner,
        )
        self._reads = Reads(self, clock=clock, spawner=spawner)
        self.keyring = Keyring(
            config.name,
            disk=disk,
            view=self,
            members=self._members,
            ask_peer=self._offer_keys,
            ask_leader=partial(self.peer_requests.ask_leader, kind=KEYRING_BY_LEADER),
            clock=clock,
            logger=logger,
        )
        self.peer_requests.answer_with(self.keyring.answer, kind=KEYRING)
        self.peer_requests.answer_with(
            self.keyring.exchange_for_peer, kind=KEYRING_BY_LEADER
        )
        self._applied_waiters = AppliedWaiters(clock)
        self._change_waiters = ChangeWaiters(clock)
        self._touched: list[WatchKey] = []
        self._on_change: list[Callable[[], None]] = []
        self.event_buffer = EventBuffer(
            config.event_history_max, config.event_history_bytes_max
        )
        self._event_file = EventFile(disk, clock, self.event_buffer, logger)
        self._on_applied: list[AppliedCallback] = []
        self._status = StatusCache(
            config.name, clock, lambda: self.engine, self.peers.is_refused_as_no_member
        )
        self.status = self._status.status
        self._leadership: object = None
        self._leader_id: str | None = ""  # as last logged
        self._is_caught_up = False
        self._last_outage = LastOutage()
        self._recovery: RecoveryTracker | None = None
        self._preparation = Preparation(self.state)
        self._applied_bytes = 0  # since the last tick
        self._woken = Wakeup()
        self._timer: Timer | None = None
        self._failure: NodestateError | None = None
        self._declare(metrics)

    async def start(self) -> None:
        """Recover state and log, and rejoin the cluster or begin to form one."""
        self._disk.lock()
        self._store = SnapshotStore(self._disk, self._clock)
        snapshot = self._store.newest()
        own = read_identity(self._disk, self._server_id)
        if snapshot is not None:
            check_cluster(own, snapshot.name, snapshot.cluster_id)
        self._journal = Journal.open(
            self._disk,
            snapshot=None
            if snapshot is None
            else LogBase(snapshot.index, snapshot.term),
            check_first=partial(check_first_entry, own),
            segment_bytes=self._config.segment_bytes,
            clock=self._clock,
            metrics=self._metrics,
        )
        self._begin_from(snapshot, self._journal)
        self._spawner.spawn(self._journal.run(self._on_durable), name="journal")
        self._spawner.spawn(self.run(), name="replica")
        self._spawner.spawn(self.keyring.run(self._watch), name="keyring")
        await self.peers.start(self._formation_state)

    def _begin_from(self, snapshot: SnapshotInfo | None, journal: Journal) -> None:
        """Load the snapshot if there is one, and rejoin the cluster that snapshot or log names."""
        has_log = journal.last_index() > 0
        own = load_identity(self._disk, self._server_id, self._ids, has_log=has_log)
        servers = self.peers.servers
        if snapshot is not None:
            self._state = self._store.load_now(snapshot)
            self._observers.reset(self._state)
            self._event_file.load_now(snapshot)
            image = decode_image(snapshot.configuration)
            self._formation_state = FormationState(own, servers, image.formation)
            known = ConfigurationLog(snapshot.configuration_index, image.configuration)
            self._take_part(known, applied_index=snapshot.index)
            return
        formation = read_first_entry(journal.entry(1)) if has_log else None
        self._formation_state = FormationState(
            own, servers, formation, is_joining=self._config.join
        )
        if formation is not None:
            self._take_part(self._founders(formation), applied_index=0)
        elif self._config.join:
            self._logger.info(
                "waiting to be added to a cluster",
                advice="on one of its servers: nodestate operator raft add-peer"
                f" -peer-id {self._server_id}"
                f" -peer-address {_for_others(self._config.peer)}"
                f" -peer-http {_for_others(self._config.http)}",
            )

    @staticmethod
    def _founders(formation: Formation) -> ConfigurationLog:
        return ConfigurationLog(1, initial_configuration(formation))

    async def stop(self) -> None:
        """Close connections and files; every acknowledged entry is on disk already."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        await self.peers.close()
        if self._recovery is not None:
            # A tick that failed may have applied entries without writing the applied index.
            self._advance_recovery()
            self._recovery.close()
            await self.keyring.mend_file()
        if self._journal is not None:
            self._journal.close()

    async def run(self) -> None:
        """Tick the Raft engine whenever something has happened, and at least once per heartbeat.

        This never returns. It raises the error after which the server cannot go on.
        """
        self._set_timer()
        while True:
            if not self._woken.is_set:
                await self._woken.next()
            self._woken.is_set = False
            if self._failure is not None:
                raise self._failure
            if self.engine is not None:
                self._tick(self.engine)
            if self._woken.is_set:
                # Let other tasks run between ticks, however many entries are left to apply.
                await give_way(self._clock)

    def _set_timer(self) -> None:
        """Ask for a tick now, and set the timer for the next one.

        Ticks before the engine's next deadline are skipped, for up to one heartbeat interval:
        waking up is most of what an idle server costs.
        """
        self._woken.set()
        interval_s = self._config.raft_heartbeat_s / TICKS_PER_HEARTBEAT
        count = 1
        if self.engine is not None:
            left_s = self.engine.next_due_at_s() - self._clock.monotonic_s()
            count = min(max(math.ceil(left_s / interval_s), 1), TICKS_PER_HEARTBEAT)
        self._timer = self._clock.call_later(count * interval_s, self._set_timer)

    def _fail(self, error: NodestateError) -> None:
        self._failure = self._failure or error
        self._woken.set()

    def _tick(self, engine: Engine) -> None:
        applied_before = engine.applied_index()
        engine.tick()
        leadership = engine.leadership()
        has_changed = leadership != self._leadership
        if has_changed:
            self._leadership = leadership
            self._status.forget()
        applied_index = engine.applied_index()
        if applied_index > applied_before:
            assert self._journal is not None
            indexes = range(applied_before + 1, applied_index + 1)
            self.proposals.on_applied(indexes, self._journal.term_at)
            self._tell_applied(engine)
            byte_count = self._applied_bytes
            self._applied_bytes = 0
            self.snapshots.on_applied(len(indexes), byte_count)
        recovery = self._recovery
        assert recovery is not None
        if not self._is_caught_up and applied_index >= recovery.marked_index:
            # Checked even if this tick applied nothing: after a snapshot there may be no entry
            # left to apply.
            self._is_caught_up = engine.is_caught_up()
        if applied_index > applied_before or not recovery.is_done:
            recovery.advance(engine, applied_index, is_caught_up=self._is_caught_up)
        if has_changed:
            self._on_leadership_changed(engine)

    def _advance_recovery(self) -> None:
        engine = self.engine
        index = self.applied_index()
        if self._recovery is not None and engine is not None:
            self._recovery.advance(engine, index, is_caught_up=self._is_caught_up)

    def _tell_applied(self, engine: Engine) -> None:
        """Wake the reads whose keys were touched, and the waits for the applied indexes."""
        self._touched.append(HISTORY_KEY)
        self._watch.wake(dict.fromkeys(self._touched))
        self._touched.clear()
        self._applied_waiters.wake(engine.applied_index())

    def _on_leadership_changed(self, engine: Engine) -> None:
        if engine.is_leader():
            self.snapshots.on_elected()
        else:
            self.snapshots.on_deposed()
        if engine.leader_id() != self._leader_id:
            self._leader_id = engine.leader_id()
            self._leader_changes.add()
            self.peer_requests.on_leader_changed()
            self._logger.info(
                "leader changed", leader=self._leader_id, term=engine.term()
            )
        # While there is no leader, no server could take a retry.
        if self._leader_id is not None:
            self.proposals.on_leader_known(engine.term())
        self._change_waiters.wake()
        for callback in self._on_change:
            callback()

    def _on_durable(self) -> None:
        assert self._journal is not None
        if self.engine is not None:
            self.engine.on_durable()
        elif self._forming is not None and self._journal.durable_index() > 0:
            self._become_member(self._forming)

    # Applying

    def _apply(self, index: int, encoded: bytes) -> None:
        """Apply one committed entry; whatever goes wrong stops the server."""
        try:
            ready = self._preparation.ready
            if ready is None:
                body = entries.decode_body(encoded)
                decided = None
            else:
                body, decided = ready
                self._preparation.forget()
            byte_count = len(encoded)
            if encoded[0] == entries.COMPRESSED_COMMAND:
                byte_count = entries.plain_size(encoded)
            if isinstance(body, Envelope):
                self._apply_command(index, body, byte_count, decided)
            elif isinstance(body, Noop) and body.origin is not None:
                self.proposals.resolve(body.origin, Resolved(index, None))
                if body.origin.boot_id == entries.ELECTION_BOOT_ID:
                    self._record_election(index, body.origin.server_id, encoded)
            elif isinstance(body, Configuration):
                self._record_members(index, body, encoded)
            self._applied_bytes += byte_count
            if index % self._config.digest_entries == 0 and self._is_caught_up:
                self._agreement.on_applied_index(index, self._state)
        except BaseException as error:
            assert self._journal is not None
            term = self._journal.term_at(index)
            event = "entry could not be applied"  # the manual calls this one a bug
            if entries.FROM_NEWER_RELEASE in str(error):
                event = "entry was written by a newer version"
            self._logger.critical(event, index=index, term=term)
            raise

    def _apply_command(
        self,
        index: int,
        envelope: Envelope,
        byte_count: int,
        decided: machine.Decided | None,
    ) -> None:
        state = self._state
        command = envelope.command
        request = envelope.request()
        is_timed = index % ENTRIES_PER_TIMING == 0
        if not is_timed:
            applied = machine.apply(state, index, command, request, decided)
        else:
            started_s = self._clock.monotonic_s()
            applied = machine.apply(state, index, command, request, decided)
            self._apply_timing.observe(self._clock.monotonic_s() - started_s)
        self._touched += applied.keys
        if applied.events:
            attribution = attribution_of(state, command)
            self.event_buffer.add(index, applied.events, byte_count, attribution)
            if self._history is not None:
                self._history.record(index, command, attribution, byte_count)
            for callback in self._on_applied:
                callback(index, applied.events)
            if type(command) is CollectGarbage:
                self.snapshots.on_collected(len(applied.events))
            elif type(command) is FinishRestore:
                # Reset now, not at the end of the tick: the caches would otherwise lose the
                # writes of the entries that follow in the same tick.
                self._observers.reset(state)
        elif self._history is not None:
            self._history.pass_over()
            # This command has no events: its only purpose is the record in the history.
            if type(command) is AskOfMember and not applied.is_repeat:
                self._history.record(index, command, attribution_of(state, command))
        if envelope.origin.server_id == self._server_id:
            self.proposals.resolve(envelope.origin, Resolved(index, applied.outcome))

    def _record_election(self, index: int, leader_id: str, encoded: bytes) -> None:
        at_ns = entries.time_of(encoded)
        # A new cluster's first election also reports an outage. It counts only if there are
        # ordinary nodes, which could have missed a leader.
        ends_outage = entries.has_ended_outage(encoded) and bool(
            self._state.ordinary_nodes
        )
        self._last_outage.note_election(at_ns, ends_outage=ends_outage)
        if self._history is not None and self._journal is not None:
            changes = leader_change(leader_id, self._journal.term_at(index))
            self._history.record_of_cluster(index, at_ns, "leader.elect", changes)

    def _record_members(self, index: int, after: Configuration, encoded: bytes) -> None:
        if self._history is not None and self.engine is not None:
            _, before = self.engine.configuration_as_of(index - 1)
            changes = member_changes(before, after)
            at_ns = entries.time_of(encoded)
            self._history.record_of_cluster(index, at_ns, "member.change", changes)

    def _begin_history(self, history: History, index: int, cluster_id: str) -> None:
        def peer_ids() -> list[str]:
            ids = (one.server_id for one in self.servers())
            return [one for one in ids if one != self._server_id]

        ask = partial(
            self.peer_requests.ask, deadline_s=HISTORY_ANSWER_S_MAX, kind=HISTORY
        )
        history.cluster_id = cluster_id
        history.begin(self._state, index)
        answer = partial(copying.answer, history, self.applied_index)
        self.peer_requests.answer_with(answer, kind=HISTORY)
        self._spawner.spawn(history.write_behind(), name="history")
        self._spawner.spawn(history.pack_ahead(), name="history packing")
        self._spawner.spawn(
            copying.fill_gaps(history, peer_ids, ask), name="history gaps"
        )

    async def _save_before_snapshot(self, meta: SnapshotMeta) -> None:
        """Save the event buffer and the history up to a snapshot's index.

        A start from that snapshot replays only later entries, and so could rebuild neither.
        """
        await self._event_file.save(meta)
        if self._history is not None:
            await self._history.save(meta.index)

    def observe(self, observer: Observer) -> None:
        self._observers.add(observer)

    def on_applied(self, callback: AppliedCallback) -> None:
        """Register a callback for the index and the events of each applied entry with events.

        The callback is not called for the entries that an installed snapshot covers.
        """
        self._on_applied.append(callback)

    def _adopt(self, state: State, index: int) -> None:
        """Replace the state by the one of an installed snapshot."""
        assert self.engine is not None
        # `release` frees the old records in slices, by emptying the state that it is given. So give
        # it a copy: a read may still be using the old state.
        old = self._state.shallow_copy()
        self._state = state
        self._preparation.forget()
        self._spawner.spawn(release(old, self._clock), name="release old state")
        self.event_buffer.skip_to(index)
        if self._history is not None:
            self._history.begin(state, index)
        self._status.forget()
        self.proposals.on_installed(index, self._find_remembered)
        self._touched.clear()
        self._advance_recovery()
        self._observers.reset(state)
        self._tell_applied(self.engine)

    def _find_remembered(self, origin: Origin) -> Resolved | None:
        remembered = requests.find_remembered(self._state, origin)
        if remembered is None:
            return None
        return Resolved(remembered.index, remembered.outcome)

    async def wait_for_change(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for a change of leadership or members, or a new connection."""
        await self._change_waiters.wait(timeout_s)

    # The keyring's view of the cluster

    def _members(self) -> Members:
        if self.engine is None:
            return Members()
        members = self.engine.configuration()
        return Members(
            self.engine.configuration_index(), members.ids(), members.voters()
        )

    async def _offer_keys(
        self, peer_id: str, keys: bytes, *, deadline_s: float
    ) -> bytes:
        """Send a peer a keyring request with `keys`, and return the keys that it answers with.

        Raises the errors of `PeerRequests.ask`. If `keys` is not empty, also raises `NoLeaderError`
        if the peer that answered does not have the incarnation that the log records for it. The
        peer has received the keys in that case too.
        """
        theirs = await self.peer_requests.ask(
            peer_id, keys, deadline_s=deadline_s, kind=KEYRING
        )
        # A server that lost its data directory is still a voter in the log, but must not count
        # towards the majority that holds the keys.
        if keys and not self.peers.has_member_incarnation(peer_id):
            raise NoLeaderError(NOT_MEMBER)
        return theirs

    # `interfaces.StateView`

    def state(self) -> State:
        """Return the state as of the last applied entry; treat it as read-only."""
        return self._state

    def applied_index(self) -> int:
        """Return the index of the last applied entry."""
        return self.engine.applied_index() if self.engine is not None else 0

    def is_caught_up(self) -> bool:
        """Say whether this replica has ever caught up with the commit index since its start.

        Once true, the answer stays true, even if the replica falls behind or loses its leader.
        """
        return self._is_caught_up

    def recovery(self) -> Recovery:
        """Return the stage of recovery: `DONE` once the replica is as new as all it has served."""
        return Recovery.NO_MARK if self._recovery is None else self._recovery.stage

    async def wait_until_applied(self, index: int, *, deadline_s: float) -> bool:
        """Wait until entry `index` is applied; return `False` after `deadline_s` seconds."""
        if index <= self.applied_index():
            return True
        return await self._applied_waiters.wait(index, deadline_s)

    async def wait_until_linearizable(self, *, deadline_s: float) -> int:
        """Wait until this replica shows every write acknowledged before the call.

        Returns the index that it had to reach. Raises `NoLeaderError` after `deadline_s` seconds.
        """
        return await self._reads.wait_until_fresh(deadline_s=deadline_s)

    # `interfaces.Leadership`

    def servers(self) -> Sequence[ServerAddress]:
        """Return the servers of the cluster, sorted by id, as far as they are known."""
        return self.peers.servers

    def is_ready_to_lead(self) -> bool:
        """Say whether this server leads and has applied an entry of its own term."""
        return self.engine is not None and self.engine.is_ready_to_lead()

    def longest_term_since_outage_s(self) -> float:
        return self._last_outage.longest_term_since_s

    def since_outage_s(self) -> float:
        return self._last_outage.since_s

    def is_in_dispute(self) -> bool:
        """Say whether the last digest check found no majority of voters with the same state."""
        return self.engine is not None and self._agreement.is_in_dispute()

    def latest_digest(self) -> tuple[int, str]:
        """Return the index and the digest of the last digested state; (0, "") before any.

        Call this only once the server has an `engine`.
        """
        return self._agreement.latest()

    def last_stamp_ns(self) -> int:
        """Return the timestamp of the last command in the log here, committed or not; else 0."""
        last = self.last_command(before_term=math.inf)
        return 0 if last is None else last.at_ns

    def last_command(self, *, before_term: float) -> Sighting | None:
        """Return the index and the timestamp of the last command of an earlier term.

        Only the last `STAMP_SEARCH_ENTRIES_MAX` entries are searched.
        """
        journal = self._journal
        if journal is None:
            return None
        indexes = range(journal.last_index(), journal.base_index(), -1)
        for index in indexes[:STAMP_SEARCH_ENTRIES_MAX]:
            # An entry that cannot be decoded stops the server only once it is committed.
            with suppress(JournalError):
                entry = journal.entry(index)
                body = entries.decode_body(entry.body)
                if isinstance(body, Envelope) and entry.term < before_term:
                    return Sighting(index, body.command.at_ns)
        return None

    def on_change(self, callback: Callable[[], None]) -> None:
        """Register a callback for each change of role, term, leader or readiness to lead."""
        self._on_change.append(callback)

    # Called by the transport

    def on_message(self, peer_id: str, message: Message) -> None:
        """Handle a message from a peer.

        Digests, and replies to vote requests, appends and snapshot chunks, are dropped unless the
        peer has the incarnation that the log records for it. While this server is in no cluster,
        all of Raft's messages are dropped. So are all messages of a peer that is too old.
        """
        if peer_id in self.peers.too_old:
            return
        if isinstance(message, _COUNTED) and not self.peers.has_member_incarnation(
            peer_id
        ):
            return
        if not isinstance(message, EngineMessage):
            self._act_on(peer_id, message)
        elif self.engine is not None:
            self.engine.deliver(peer_id, message)

    def _act_on(self, peer_id: str, message: OtherMessage) -> None:
        """Handle a message that is not for the engine."""
        match message:
            case Proposal():
                self.appender.on_proposal(peer_id, message)
            case ProposalReply():
                self.appender.on_reply(peer_id, message)
            case PeerRequest():
                self._on_request(peer_id, message)
            case PeerReply():
                self.peer_requests.on_answer(peer_id, message)
            case StateDigest():
                self._agreement.on_digest(peer_id, message)
            case DigestVerdict():
                if self.engine is not None and peer_id == self.engine.leader_id():
                    self._agreement.on_verdict(message)

    def _on_request(self, peer_id: str, request: PeerRequest) -> None:
        reply = None
        if request.kind == READ_INDEX and self.peers.has_member_incarnation(peer_id):
            reply = self._reads.reply_at_once(peer_id, request)
        if reply is None:
            self.peer_requests.on_request(peer_id, request)
        else:
            self.peers.send(peer_id, reply)

    def on_connected(self, peer_id: str) -> None:
        """Take note that a peer can be sent messages."""
        self.peers.on_connected(peer_id)
        self._change_waiters.wake()
        if self.engine is not None:
            self.engine.on_connected(peer_id)

    def on_disconnected(self, peer_id: str) -> None:
        """Treat the messages that were in flight to or from this peer as lost."""
        self.peers.on_disconnected(peer_id)
        self.peer_requests.on_disconnected(peer_id)
        self.proposals.on_disconnected(peer_id)
        if self.engine is not None:
            self.snapshots.on_disconnected(peer_id)
            self._agreement.on_disconnected(peer_id)
            self.engine.on_disconnected(peer_id)

    # Joining a cluster

    def _write_first_entry(self, formation: Formation) -> None:
        """Append the log's first entry, which names the cluster, unless that was done already.

        A server does so when it founds a cluster, and also when it joins an existing one. It takes
        part once the entry is durable.
        """
        assert self._journal is not None
        if self._forming is None:
            self._forming = formation
            self._journal.append(first_entry(formation))

    def _become_member(self, formation: Formation) -> None:
        self._formation_state.adopt(formation)
        own = self._formation_state.own
        is_founder = (own.server_id, own.incarnation) in formation.members
        event = "cluster formed" if is_founder else "cluster found"
        self._logger.info(event, cluster_id=formation.cluster_id)
        self._take_part(self._founders(formation), applied_index=0)
        # The peers learn from a new handshake that this server is in the cluster now.
        self.peers.greet_again()

    def _take_part(self, known: ConfigurationLog, *, applied_index: int) -> None:
        """Start to act as a member: build snapshotting, the Raft engine and the digest check."""
        assert self._journal is not None
        formation = self._formation_state.formation
        assert formation is not None
        own = record_cluster(
            self._disk, self._formation_state.own, formation.cluster_id
        )
        config = self._config
        send = self.peers.send
        clock = self._clock
        spawner = self._spawner
        metrics = self._metrics
        logger = self._logger
        self.snapshots = Snapshotting(
            config,
            self._store,
            self._journal,
            save_events=self._save_before_snapshot,
            send=send,
            clock=clock,
            spawner=spawner,
            metrics=metrics,
            logger=logger,
        )
        applied_file = AppliedFile(self._disk, own.incarnation)
        self._recovery = RecoveryTracker(applied_file, self._journal)
        engine = Engine(
            EngineConfig(
                own.server_id,
                own.incarnation,
                known,
                Timeouts(
                    config.raft_heartbeat_s,
                    config.election_timeout_s_min,
                    config.election_timeout_s_max,
                ),
                applied_index,
                self._recovery.commit_index,
            ),
            EnginePorts(
                journal=self._journal,
                send=send,
                is_connected=self.peers.is_connected,
                apply=self._apply,
                prepare=self._preparation.advance,
                wake=self._woken.set,
                members_changed=self._on_members_changed,
                installs=self.snapshots,
                clock=clock,
                ids=self._ids,
                logger=logger,
            ),
        )
        self.snapshots.attach(
            SnapshotOwner(formation, engine, lambda: self._state, self._adopt)
        )
        self.journal_guard = JournalGuard(
            self._journal,
            self.snapshots,
            own,
            disk=self._disk,
            metrics=metrics,
            logger=logger,
        )
        spawner.spawn(self.journal_guard.run(clock), name="journal check")
        self._agreement = Agreement(
            Electorate(
                own.server_id,
                engine.leader_id,
                lambda: engine.configuration().voters(),
                lambda: engine.configuration().ids(),
            ),
            digest_steps=Digester().steps,
            send=send,
            disagree=self._fail,
            clock=clock,
            spawner=spawner,
            metrics=metrics,
            logger=logger,
        )
        self.engine = engine
        self.cluster_id = formation.cluster_id
        if self._history is not None:
            self._begin_history(self._history, applied_index, formation.cluster_id)
        self._advance_recovery()
        self.appender.attach(engine, self._journal)
        self.peer_requests.attach(engine)
        self._status.forget()
        self.peers.take_part(engine, self.is_caught_up)
        if not engine.has_vote():
            logger.warning(
                "no vote in the cluster",
                cluster_id=formation.cluster_id,
                advice=f"{EMPTY_ADVICE} If there is no leader, 'nodestate doctor' names the"
                " servers that have the data. A server that is no member has to be added.",
            )
        self._woken.set()

    def _on_members_changed(self) -> None:
        if self.engine is not None:
            self.peers.on_members_changed()
            self._change_waiters.wake()

    def _declare(self, metrics: Metrics) -> None:
        self._apply_timing = metrics.timing(
            "nodestate_replication_apply_seconds",
            f"Time to apply an entry to the state; one entry in {ENTRIES_PER_TIMING} is timed.",
        )
        self._leader_changes = metrics.counter(
            "nodestate_replication_leader_changes_total",
            "Times that this server saw the leader change, or lost its leader.",
        )
        metrics.gauge(
            "nodestate_keyring_missing_keys",
            "Root keys that variables are encrypted with, and that this server lacks.",
            lambda: len(self.keyring.missing_key_ids()),
        )
        for name, description, read in (
            (
                "has_leader",
                "1 if a leader is known.",
                lambda: self.status().leader_id is not None,
            ),
            ("is_leader", "1 if this server leads.", lambda: self.status().is_leader),
            (
                "has_vote",
                "1 if this server is a voter, with its present data directory.",
                lambda: self.engine is not None and self.engine.has_vote(),
            ),
            ("term", "The current Raft term.", lambda: self.status().term),
            (
                "commit_index",
                "The last committed log entry.",
                lambda: self.status().commit_index,
            ),
            (
                "applied_index",
                "The last log entry applied to the state.",
                self.applied_index,
            ),
            ("log_entries", "Entries in the log.", self._entry_count),
            (
                "entry_count",
                "The same as nodestate_replication_log_entries.",
                self._entry_count,
            ),
        ):
            metrics.gauge(f"nodestate_replication_{name}", description, read)

    def _entry_count(self) -> float:
        if self._journal is None or self._journal.last_index() == 0:
            return 0.0
        return float(self._journal.last_index() + 1 - self._journal.first_index())


def _for_others(address: str) -> str:
    """Return a listening address for advice, with `HOST` in place of `0.0.0.0` or `[::]`."""
    host, _, port = address.rpartition(":")
    return f"HOST:{port}" if host in {"0.0.0.0", "[::]"} else address  # noqa: S104
