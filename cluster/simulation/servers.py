"""Simulated servers and their cluster: real replicas in one process, each on its own fake disk.

A server can be started, paused, killed and restarted.
"""

import asyncio
import math
import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, override

from cluster.checkers.clocks import WRONG_NS_MIN
from cluster.checkers.keys import KeyJudge
from cluster.checkers.leaders import AnswerJudge
from cluster.checkers.raft import STATE_MACHINE_SAFETY, Judge, Seen
from cluster.checkers.true_time import TrueTime
from cluster.inside.applying import ApplyDelay
from cluster.simulation.aims import Aims, HeldProposer
from cluster.simulation.quiet import QuietLogger, UnreadMetrics
from cluster.stage import names_of
from nodestate.config.settings import ServerConfig, ServerEntry
from nodestate.errors import SnapshotError
from nodestate.fsm.state import NODES, State
from nodestate.history.file import HistoryFile
from nodestate.history.recorder import History
from nodestate.interfaces import Recovery
from nodestate.model.event import Event, NodeChanged
from nodestate.model.node import NodeKey
from nodestate.raft.core import Engine
from nodestate.raft.members import Configuration, ConfigurationLog
from nodestate.raft.messages import Message
from nodestate.replication.administration import Administration
from nodestate.replication.cluster_time import ClusterClock, Timekeeper
from nodestate.replication.proposer import LogProposer
from nodestate.replication.replica import Replica
from nodestate.server.api.call import HttpBackend
from nodestate.server.leader.services import LeaderServices
from nodestate.storage.journal import Journal
from nodestate.storage.records import Entry
from nodestate.storage.snapshot_format import parse_name, snapshot_name
from nodestate.storage.snapshots import DiskUpload, SnapshotInfo, SnapshotStore
from nodestate.system.logs import LogFeed
from nodestate.testing.simulated.disk import MemoryDisk
from nodestate.testing.simulated.loop import Process, VirtualTimeLoop
from nodestate.testing.simulated.network import SimulatedNetwork
from nodestate.testing.simulated.stand_ins import (
    Delay,
    SeededIds,
    SimulatedClock,
    SimulatedSpawner,
)
from nodestate.watches.watch import Watch

FIRST_PORT: Final = 4001
FIRST_HTTP_PORT: Final = 5001
HISTORY_LOSS_CHANCE: Final = 0.25
"""The chance that a power loss also destroys the server's history file."""


@dataclass(eq=False)
class Parked:
    """A blocking query that waits on a server, for the node `key`, or for all nodes if `None`.

    `due_s` is the time at which its answer became due.
    """

    key: NodeKey | None
    index: int
    due_s: float = math.inf


def table_index(state: State, key: NodeKey | None) -> int:
    """Return the index of a node's last change, or of the node table's if there is no such node.

    A blocking query compares its own index with this index.
    """
    node = None if key is None else state.node(key)
    return state.table_index(NODES) if node is None else node.modify_index


class WatchedReplica(Replica):
    """A replica that reports every tick, entry and message to the checker of Raft's invariants."""

    judge: Judge
    keys: KeyJudge
    seen: Seen
    next_index: int
    snapshot_index: int
    """The index at which the state was last loaded from a snapshot."""
    apply_delay: ApplyDelay
    true_time: TrueTime

    def watch_with(
        self, judge: Judge, keys: KeyJudge, on_adopted: Callable[[State], None]
    ) -> None:
        """Attach the judges; `on_adopted` gets each state installed from a snapshot."""
        self.judge = judge
        self.keys = keys
        self._on_adopted = on_adopted
        self.seen = Seen()
        self.on_applied(judge.on_events)

    def started(self) -> None:
        """Have the judge check what was found on disk."""
        assert self._journal is not None
        self.seen.commit_index = max(1, self.applied_index())
        self.judge.on_start(self._server_id, self._journal)
        self._check_served()

    def _check_served(self) -> None:
        """Report the applied index to the judge, if the server would answer a stale read now."""
        if self.recovery() is Recovery.DONE:
            self.judge.on_serving(self._server_id, self.applied_index())

    def log_range(self) -> tuple[int, int]:
        assert self._journal is not None
        return self._journal.first_index(), self._journal.last_index()

    @override
    def _begin_from(self, snapshot: SnapshotInfo | None, journal: Journal) -> None:
        """Take the next expected index from the snapshot, not from the replica."""
        self.snapshot_index = 0 if snapshot is None else snapshot.index
        self.next_index = self.snapshot_index + 1
        super()._begin_from(snapshot, journal)

    @override
    def _take_part(self, known: ConfigurationLog, *, applied_index: int) -> None:
        send, journal = self.peers.send, self._journal
        assert journal is not None

        def watched_send(peer_id: str, message: Message) -> bool:
            self.judge.on_send(self._server_id, peer_id, message, journal)
            return send(peer_id, message)

        peers: Any = self.peers
        peers.send = watched_send
        super()._take_part(known, applied_index=applied_index)
        assert self.engine is not None
        self.judge.watch_commits(self._server_id, self.engine, journal)
        self._watch_members(self.engine)
        engine: Any = self.engine
        engine._apply_committed = partial(self.apply_delay.apply, engine)  # noqa: SLF001  the lab is inside

    def _watch_members(self, engine: Engine) -> None:
        propose = engine.propose_members

        def watched_propose(after: Configuration) -> tuple[int, int]:
            before, position = engine.configuration(), propose(after)
            self.keys.on_change(self._server_id, self._state.root_keys, before, after)
            return position

        instance: Any = engine
        instance.propose_members = watched_propose

    @override
    def _tick(self, engine: Engine) -> None:
        if engine.is_ready_to_lead():
            self.true_time.on_leading(engine.term())
        super()._tick(engine)
        assert self._journal is not None
        self.judge.on_tick(self._server_id, engine, self._journal, self.seen)
        self._check_served()
        if engine.applied_index() >= self.judge.commit_index:
            return
        age_s = engine.state_age_s()
        if age_s is not None:
            # An isolated leader may take one election timeout to notice.
            age_s += self._config.election_timeout_s_min
            self.judge.check_age(self._server_id, engine.applied_index(), age_s)

    @override
    def _apply(self, index: int, encoded: bytes) -> None:
        assert self._journal is not None
        entry = Entry(encoded, index, self._journal.term_at(index))
        if entry.index != self.next_index:
            self.judge.blame(
                STATE_MACHINE_SAFETY,
                f"{self._server_id} applied {entry.index}, not {self.next_index}",
            )
        self.next_index = entry.index + 1
        self.judge.on_entry_begins(self._server_id, entry)
        super()._apply(index, encoded)
        self.judge.on_entry(self._server_id, entry.index, self._state)

    @override
    def _adopt(self, state: State, index: int) -> None:
        if index < self.next_index:
            self.judge.blame(
                STATE_MACHINE_SAFETY,
                f"{self._server_id} goes back from {self.next_index - 1} to {index}",
            )
        super()._adopt(state, index)
        self.snapshot_index, self.next_index = index, index + 1
        self._check_served()
        self._on_adopted(state)
        self.judge.count("snapshots installed")
        self.judge.on_entry(self._server_id, index, state)


class SimulatedServer:
    """One simulated server process, from its start until it is killed.

    `parked` holds the blocking queries that are waiting on the server.
    """

    def __init__(
        self, cluster: SimulatedCluster, name: str, rng: random.Random
    ) -> None:
        config = cluster.configs[name]
        self.config = config
        self.server_id = name
        self.process = Process(cluster.loop, name)
        self.own_clock = SimulatedClock(
            offset_ns=cluster.true_time.offsets_ns[name],
            boot_s=cluster.boot_offsets_s[name],
        )
        self.clock = ClusterClock(self.own_clock)
        self.spawner = SimulatedSpawner(
            self.process, lambda error: cluster.on_failure(self, error)
        )
        self.watch = Watch()
        self.is_running = False
        self.ids = SeededIds(rng)
        metrics: Any = UnreadMetrics()
        logger: Any = QuietLogger(cluster.judge)
        history = None
        if config.history_enabled:
            file = cluster.history_files[name]
            history = History(
                config, file, clock=self.clock, metrics=metrics, logger=logger
            )
        self.replica = WatchedReplica(
            config,
            disk=cluster.disks[name],
            network=cluster.network.view(name, self.process),
            clock=self.clock,
            ids=self.ids,
            spawner=self.spawner,
            watch=self.watch,
            metrics=metrics,
            logger=logger,
            history=history,
        )
        self.replica.watch_with(cluster.judge, cluster.keys, self._on_adopted)
        self.replica.true_time = cluster.true_time
        self.replica.apply_delay = ApplyDelay(
            Engine._apply_committed,  # noqa: SLF001  the lab uses internals
            lambda: cluster.apply_delays_ms[name],
            lambda: cluster.apply_delay_counts.update([name]),
        )
        self.replica.on_applied(self._on_applied)
        self.parked: list[Parked] = []
        self.timekeeper = Timekeeper(
            self.clock,
            self.replica,
            config=config,
            spawner=self.spawner,
            metrics=metrics,
            logger=logger,
        )
        if history is not None:
            history.watched_now_ns = self.timekeeper.watched.now_ns
        self.proposer = LogProposer(
            self.replica,
            config=config,
            clock=self.clock,
            ids=self.ids,
            metrics=metrics,
        )
        self.administration = Administration(
            self.replica, config=config, clock=self.clock, logger=logger
        )
        self.services = HttpBackend(
            config=config,
            proposer=self.proposer,
            view=self.replica,
            leadership=self.replica,
            leader_calls=self.replica.peer_requests,
            admin=self.administration,
            is_in_dispute=self.replica.is_in_dispute,
            receive_snapshot=lambda: DiskUpload(cluster.disks[name]),
            watch=self.watch,
            event_buffer=self.replica.event_buffer,
            history=history,
            keyring=self.replica.keyring,
            clock=self.clock,
            ids=self.ids,
            metrics=metrics,
            logs=LogFeed(),
            watched_now_ns=self.timekeeper.watched.now_ns,
            logger=logger,
        )
        self.leader_services: LeaderServices | None = None
        if cluster.has_work:
            self.replica.appender.watched_time = self.timekeeper.watched
            self.leader_services = LeaderServices(
                config=config,
                proposer=HeldProposer(self.proposer, self.replica, cluster.aims),
                view=self.replica,
                leadership=self.replica,
                watch=self.watch,
                clock=self.clock,
                ids=self.ids,
                metrics=metrics,
                logger=logger,
                keyring=self.replica.keyring,
                watched_time=self.timekeeper.watched,
                known_version=self.replica.peers.known_version,
            )
            services = AnswerJudge(
                cluster.judge,
                self.leader_services,
                self.replica,
                config.propose_timeout_s,
            )
            self.replica.peer_requests.answer_with(
                services.answer, at_once=services.answer_at_once
            )

    def _on_applied(self, index: int, events: Sequence[Event]) -> None:
        keys = {event.key for event in events if isinstance(event, NodeChanged)}
        for read in self.parked if keys else ():
            if index > read.index and (read.key is None or read.key in keys):
                read.due_s = min(read.due_s, self.process.active_s())

    def _on_adopted(self, state: State) -> None:
        for read in self.parked:
            if table_index(state, read.key) > read.index:
                read.due_s = min(read.due_s, self.process.active_s())

    async def wait_for(self, task: asyncio.Task[Any], within_s: float | None) -> None:
        """Wait until the task is done, the server is killed, or `within_s` has passed.

        This is `asyncio.wait` at a fraction of its cost: every request comes through here.
        """
        loop, gone = task.get_loop(), self.process.gone
        ended = loop.create_future()

        def end(_: object = None) -> None:
            if not ended.done():
                ended.set_result(None)

        task.add_done_callback(end)
        gone.add_done_callback(end)
        timer = None if within_s is None else loop.call_later(within_s, end)
        await ended
        gone.remove_done_callback(end)
        if timer is not None:
            timer.cancel()

    async def start(self) -> None:
        await self.replica.start()
        self.replica.started()
        self.spawner.spawn(self.timekeeper.run(), name="timekeeper")
        self.spawner.spawn(self.administration.run(), name="administration")
        if self.leader_services is not None:
            leading = self.clock.once_set(self.leader_services.run)
            self.spawner.spawn(leading, name="leader services")
        self.is_running = True


class SimulatedCluster:
    """A simulated cluster: its servers, their disks and network, and the checker `judge`.

    `on_failure` is called when a server's task fails, which would stop a real server. With
    `has_work` the servers run the leader's services, such as the scheduler. The servers keep a
    history only if the settings have `history_enabled`.
    """

    def __init__(
        self,
        seed: int,
        server_count: int,
        settings: Mapping[str, Any],
        *,
        has_work: bool = False,
    ) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualTimeLoop)
        self.loop = loop
        self.has_work = has_work
        self.rng = _generator(seed)
        self.network = SimulatedNetwork(_generator(self.rng.random()))
        names = names_of(server_count)
        self.judge = Judge(names)
        entries = tuple(
            ServerEntry(
                name=name,
                peer=f"127.0.0.1:{FIRST_PORT + number}",
                http=f"127.0.0.1:{FIRST_HTTP_PORT + number}",
            )
            for number, name in enumerate(names)
        )
        self.configs = {
            entry.name: ServerConfig(
                name=entry.name,
                peer=entry.peer,
                servers=entries,
                **{"formation_wait_s": 0.0, "history_enabled": False, **settings},
            )
            for entry in entries
        }
        self.delays = {name: Delay(_generator(self.rng.random())) for name in names}
        self.disks = {name: MemoryDisk(delay=self.delays[name]) for name in names}
        self.keys = KeyJudge(self.judge, self.disks)
        self.has_history = bool(settings.get("history_enabled"))
        self.history_files = {name: HistoryFile(None) for name in names}
        for name, disk in self.disks.items():
            disk.on_sync = self.judge.durable[name].on_sync
        self.judge.has_snapshot = self._has_snapshot
        self.servers: dict[str, SimulatedServer] = {}
        self.start_counts: Counter[str] = Counter()
        self.true_time = TrueTime(names, loop.time)
        self.sleeps_ns: list[int] = []
        self.on_sleep: Callable[[int], None] = lambda _: None
        self.apply_delays_ms = dict.fromkeys(names, 0)
        self.apply_delay_counts: Counter[str] = Counter()
        self.flipped: list[tuple[str, str]] = []
        """The server and the file of each snapshot that was damaged under a running server."""
        self.wrong_clocks: set[str] = set()
        self.boot_offsets_s = dict.fromkeys(names, 0.0)
        self.on_failure: Callable[[SimulatedServer, BaseException], None] = lambda *_: (
            None
        )
        # The lab's callbacks run in this context, so they outlive a server that they
        # kill.
        self.context = copy_context()
        self.aims = Aims()
        self._crash_rng = _generator(self.rng.random())

    def move_clock(self, name: str, by_ns: int) -> None:
        """Move a machine's wall clock, whether its server runs or not."""
        self.true_time.on_move(name, by_ns)
        if name in self.servers:
            self.servers[name].own_clock.offset_ns += by_ns
        if abs(self.true_time.offsets_ns[name] - sum(self.sleeps_ns)) >= WRONG_NS_MIN:
            self.wrong_clocks.add(name)

    def sleep(self, by_ns: int) -> None:
        """Let all machines sleep: both of their clocks go on, and no callback runs.

        The loop's time stands still, so each timer keeps the time that it had left.
        """
        self.sleeps_ns.append(by_ns)
        for name in self.configs:
            self.move_clock(name, by_ns)
            self.boot_offsets_s[name] += by_ns / 1e9
            if name in self.servers:
                self.servers[name].own_clock.boot_s += by_ns / 1e9
        self.on_sleep(by_ns)

    def running_servers(self) -> list[SimulatedServer]:
        return [one for one in self.servers.values() if one.is_running]

    def running(self, name: str) -> SimulatedServer | None:
        server = self.servers.get(name)
        return server if server is not None and server.is_running else None

    async def start(self, name: str) -> SimulatedServer:
        """Start a server, and raise its startup error; return early if it is killed."""
        rng = _generator(self.rng.random())
        server = SimulatedServer(self, name, rng)
        self.servers[name] = server
        self.start_counts[name] += 1
        self.true_time.on_start(name)
        starting = server.process.spawn(server.start())
        await server.wait_for(starting, None)
        if starting.done():
            starting.result()
        return server

    def kill(self, name: str, *, has_power_loss: bool) -> None:
        """Kill a server between two callbacks; a power loss may drop unsynced writes."""
        server = self.servers.pop(name)
        server.is_running = False
        server.process.kill()
        self.network.kill(name, has_power_loss=has_power_loss)
        if has_power_loss:
            self.disks[name].crash(self._crash_rng)
            if self.has_history and self._crash_rng.random() < HISTORY_LOSS_CHANCE:
                self.history_files[name] = HistoryFile(None)
        else:
            self.disks[name].kill()

    def wipe(self, name: str) -> None:
        """Empty the disk of a server that is down, and have the judge forget its votes."""
        disk = self.disks[name]
        self.keys.before_harm(name)
        for file_name in disk.names():
            disk.remove_file(file_name)
        self.history_files[name] = HistoryFile(None)
        self.judge.forget(name)
        disk.on_sync = self.judge.durable[name].on_sync

    async def stop(self) -> None:
        for name in list(self.servers):
            self.kill(name, has_power_loss=False)

    def leader(self) -> SimulatedServer | None:
        """Return the server that is ready to lead; if several are, the one with the latest term."""
        ready = [s for s in self.servers.values() if s.replica.is_ready_to_lead()]
        return max(ready, key=lambda s: s.replica.status().term, default=None)

    def _has_snapshot(self, name: str, index: int) -> bool:
        """Say whether a disk has a durable, loadable snapshot that covers `index`."""
        disk = self.disks[name]
        newest = max(filter(parse_name, disk.names()), default="")
        if (name, newest) in self.flipped:
            return newest >= snapshot_name(index, 0)  # it was durable before the damage
        store = SnapshotStore(disk, SimulatedClock())
        try:
            info = store.newest()
            if info is None or info.index < index:
                return False
            store.load_now(info)
        except SnapshotError:
            return False
        return info.name in disk.durable_names()

    def errors(self) -> list[str]:
        """Return the task errors of the servers that have not been killed."""
        return [
            f"{name}: {server.spawner.error!r}"
            for name, server in self.servers.items()
            if server.spawner.error is not None
        ]


def _generator(seed: float) -> random.Random:
    return random.Random(seed)  # noqa: S311  it has to be repeatable
