"""The `Stage` of simulated servers: kills them, and breaks their links and disks."""

import asyncio
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from typing import Any, Final, override

from msgspec.structs import replace

from cluster.checkers.raft import MAJORITY_KEPT, NO_SURPRISE
from cluster.history import AnyRecord, History, ServerState
from cluster.inside.orders import SNAPSHOT, DiskOrder, Effect
from cluster.simulation.sender import DEADLINE_S, DirectSender
from cluster.simulation.servers import (
    FIRST_HTTP_PORT,
    SimulatedCluster,
    SimulatedServer,
)
from cluster.stage import (
    FOLLOWER,
    LEADER,
    Count,
    Engine,
    Errand,
    Harm,
    LogRange,
    Members,
    Stage,
)
from cluster.workload.clients import Clients, is_set
from cluster.workload.variables import VariableClients
from nodestate.config.settings import split_address
from nodestate.errors import (
    CorruptRecordError,
    FormationError,
    JournalError,
    NodestateError,
    SnapshotError,
)
from nodestate.interfaces import ServerAddress
from nodestate.ports import Connection
from nodestate.raft.messages import Message, SnapshotChunk
from nodestate.raft.rules import quorum_size
from nodestate.storage.encryption import KEYRING_FILE
from nodestate.testing.simulated.network import Hindrance

KILL_CALLBACKS_MAX: Final = 40
BYTES_LEFT: Final = 100
DIAL_S: Final = 1.0
REFUSALS: Final = (CorruptRecordError, FormationError, JournalError, SnapshotError)
"""The errors with which a server may refuse to start on a damaged disk."""


class SimulatedStage(Stage):
    """A simulated cluster with its clients, and the means to inject faults into the servers.

    A server whose disk fails may stop by itself; the disk works again at the server's next start. A
    server that refuses to start on a damaged disk stays down until its disk is wiped.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.engine = Engine.SIM
        self.cluster = cluster
        self.names = list(cluster.configs)
        self.rng = cluster.rng
        self.history = History()
        cluster.judge.now_ns = self.now
        self.sender = DirectSender(cluster)
        self.clients = Clients(self.sender, self.names, note=self.note, now=self.now)
        self.variables = VariableClients(
            self.sender.send_variable, note=self.note, now=self.now
        )
        self.destroying = asyncio.Lock()
        self.moves_servers = False
        """Whether a server that is wiped and joins again gets another HTTP address."""
        self._judge = cluster.judge
        self._now_ns = 0
        self._is_calm = False
        self._refused: set[str] = set()
        self._damaged: set[str] = set()
        self._armed: dict[str, bool] = {}
        self._pieces_left: dict[str, int] = {}
        self._starting: list[asyncio.Task[None]] = []
        cluster.on_failure = self._on_failure
        cluster.judge.on_role = self._on_role
        cluster.judge.on_message = self._on_message

    @override
    def now(self) -> int:
        # Strictly increasing, so that events at the same virtual time have an order.
        self._now_ns = max(self._now_ns + 1, int(self.cluster.loop.time() * 1e9))
        return self._now_ns

    @override
    def note(self, record: AnyRecord) -> None:
        self.history.add(record)

    async def calm_down(self) -> None:
        """Start all servers, and ignore kills from now on."""
        self._is_calm = True
        await self.start_all()
        # Wait for syncs and messages that a slow disk or link still delays.
        cluster = self.cluster
        busy_s = [delay.busy_until_s for delay in cluster.delays.values()]
        end_s = max(cluster.network.settles_at_s(), *busy_s)
        await asyncio.sleep(end_s - cluster.loop.time())

    # Inspection

    @override
    def leader(self) -> str | None:
        leading = [
            (server.replica.status().term, name)
            for name, server in self.cluster.servers.items()
            if server.is_running and server.replica.status().is_leader
        ]
        return max(leading)[1] if leading else None

    @override
    def is_running(self, name: str) -> bool:
        return self.cluster.running(name) is not None

    def members(self) -> list[SimulatedServer]:
        """Return the live servers in the leader's configuration; none without a leader."""
        leader = self.cluster.leader()
        if leader is None or leader.replica.engine is None:
            return []
        names = leader.replica.engine.configuration().ids()
        return [one for name, one in self.cluster.servers.items() if name in names]

    @override
    def is_whole(self) -> bool:
        leader = self.cluster.leader()
        return leader is not None and all(
            one.replica.applied_index() == leader.replica.applied_index()
            and one.replica.is_caught_up()
            and one.clock.is_set()
            # A wiped server follows the log before the leader counts its replies again.
            and (
                one is leader
                or leader.replica.peers.has_member_incarnation(one.server_id)
            )
            for one in self.members()
        )

    @override
    def configuration(self) -> Members | None:
        leader = self.cluster.leader()
        if leader is None:
            return None
        known = leader.administration.membership()
        votes = {one.server_id: one.is_voter for one in known.members}
        return self._if_applied(Members(known.index, votes))

    @override
    def log_range(self, name: str) -> LogRange:
        server = self.cluster.running(name)
        if server is None:
            return LogRange()
        return LogRange(*server.replica.log_range(), server.replica.applied_index())

    @override
    async def waiter_count(self, name: str) -> int:
        server = self.cluster.running(name)
        return 0 if server is None else server.services.waiting_count

    # Processes

    @override
    @contextmanager
    def excused(self, name: str) -> Iterator[None]:
        yield
        self.start(name)

    @override
    def start(self, name: str, *, boot_ms: int = 0) -> None:
        self.cluster.boot_offsets_s[name] += boot_ms / 1000
        self._starting.append(asyncio.create_task(self._start(name)))

    async def start_all(self) -> None:
        for task in self._starting:
            await task
        for name in self.names:
            await self._start(name)

    async def _start(self, name: str) -> None:
        if name in self.cluster.servers or name in self._refused:
            return
        disk = self.cluster.disks[name]
        disk.failing.clear()
        disk.bytes_free = None
        try:
            server = await self.cluster.start(name)
        except REFUSALS as error:
            self._refused.add(name)
            self._end(self.cluster.servers.get(name))
            if name in self._damaged:
                self._judge.count("damaged disks refused")
            else:
                self._judge.blame(NO_SURPRISE, f"{name} does not start: {error}")
            return
        if server.is_running and name in self._damaged:
            self._damaged.remove(name)
            self._judge.count("damaged disks harmless")

    def _end(
        self, server: SimulatedServer | None, has_power_loss: bool = False
    ) -> None:
        if server is not None and not server.process.is_dead:
            self.cluster.kill(server.server_id, has_power_loss=has_power_loss)

    def _on_failure(self, server: SimulatedServer, error: BaseException) -> None:
        if isinstance(error, JournalError) and self._is_failing(server.server_id):
            self._judge.count("servers stopped by disks")
        else:
            self._judge.blame(NO_SURPRISE, f"{server.server_id} stopped: {error!r}")
        self.cluster.loop.call_soon(self._end, server, context=self.cluster.context)

    def _is_failing(self, name: str) -> bool:
        disk = self.cluster.disks[name]
        return bool(disk.failing) or disk.bytes_free is not None

    @override
    async def stop(self, name: str) -> bool:
        return bool(self.kill(name))

    @override
    def kill(
        self, name: str, *, has_power_loss: bool = False, callbacks: int = 0
    ) -> str:
        server = self.cluster.servers.get(name)

        def end() -> None:
            if not self._is_calm:
                self._end(server, has_power_loss)

        if callbacks > 0:
            self.cluster.loop.call_after(callbacks, end)
        else:
            end()
        return "" if server is None else f"{name} was killed"

    @override
    @asynccontextmanager
    async def killing_as_leader(
        self, name: str, *, has_power_loss: bool
    ) -> AsyncIterator[Count]:
        self._armed[name] = has_power_loss
        yield lambda: name not in self._armed
        self._armed.pop(name, None)

    def _on_role(self, name: str, is_leader: bool, term: int) -> None:
        role, life = LEADER if is_leader else FOLLOWER, self._judge.life(name)
        self.note(
            ServerState(server=name, at_ns=self.now(), role=role, term=term, life=life)
        )
        if is_leader and name in self._armed:
            count = self.rng.randint(1, KILL_CALLBACKS_MAX)
            self.kill(name, has_power_loss=self._armed.pop(name), callbacks=count)

    @override
    @contextmanager
    def paused(self, name: str) -> Iterator[Count]:
        server = self.cluster.running(name)
        if server is None:
            yield lambda: 0
            return
        process, before = server.process, server.process.held_count
        process.pause()
        try:
            yield lambda: process.held_count > before
        finally:
            process.resume()

    @override
    @contextmanager
    def applying_late(self, name: str, by_ms: int) -> Iterator[Count]:
        cluster = self.cluster
        before = cluster.apply_delay_counts[name]
        cluster.apply_delays_ms[name] += by_ms
        yield lambda: cluster.apply_delay_counts[name] - before
        cluster.apply_delays_ms[name] -= by_ms

    @override
    def move_clock(self, name: str, by_ms: int) -> Count:
        self.cluster.move_clock(name, by_ms * 1_000_000)
        return lambda: 1

    @override
    def sleep(self, by_ms: int, *, callbacks: int = 0) -> Count:
        def sleep() -> None:
            if not self._is_calm:
                self.cluster.sleep(by_ms * 1_000_000)

        self.cluster.loop.call_after(callbacks, sleep)
        return lambda: 1

    @override
    async def administer(self, name: str, errand: Errand, member: str = "") -> bool:
        server = self.cluster.running(name)
        if server is None:
            return False
        admin = server.administration
        asked: Coroutine[Any, Any, object]
        match errand:
            case "transfer":
                asked = admin.transfer_leadership(member or None, deadline_s=DEADLINE_S)
            case "save_snapshot":
                asked = admin.save_snapshot(deadline_s=DEADLINE_S)
            case "remove":
                asked = admin.remove_server(member, deadline_s=DEADLINE_S)
            case "add":
                config = self.cluster.configs[member]
                address = ServerAddress(config.name, config.peer, config.http)
                asked = admin.add_server(address, deadline_s=DEADLINE_S)
        try:
            with self._judging_removal(member) if errand == "remove" else nullcontext():
                await self.sender.ask_once(errand, server, asked)
        except NodestateError:
            return False
        self._judge.count(f"{errand} done")
        return True

    @contextmanager
    def _judging_removal(self, member: str) -> Iterator[None]:
        """Check that a removal of `member` in the `with` block leaves a majority of voters alive.

        The check reads the leader's own configuration, since a removal that leaves no living
        majority is never committed or answered.
        """
        cluster = self.cluster
        leader = cluster.leader()
        engine = None if leader is None else leader.replica.engine
        if engine is None or member not in engine.configuration().voters():
            yield
            return
        term = engine.term()
        were_dead = cluster.configs.keys() - cluster.servers.keys()
        starts_before = cluster.start_counts.copy()
        try:
            yield
        finally:
            dead = were_dead - set(cluster.start_counts - starts_before)
            after = engine.configuration()
            voters = set(after.voters())
            is_removed = engine.term() == term and after.member(member) is None
            if is_removed and len(voters - dead) < quorum_size(len(voters)):
                text = f"{member} was removed while {', '.join(sorted(dead))} was dead"
                self.remark(MAJORITY_KEPT, text)

    @override
    async def download_snapshot(self, name: str) -> bytes | None:
        server = self.cluster.running(name)
        if server is None:
            return None
        flip_count = len(self.cluster.flipped)

        async def save() -> bytes | None:
            saved = await server.administration.save_snapshot(deadline_s=DEADLINE_S)
            # The server cannot notice damage that comes after its own check; finding such damage is
            # the client's job.
            is_judged = len(self.cluster.flipped) == flip_count
            return self.cluster.disks[name].read_file(saved.name) if is_judged else None

        try:
            return await self.sender.ask_once("download", server, save())
        except NodestateError:
            return None

    # Links

    @override
    @contextmanager
    def hindered(self, hindrance: Hindrance) -> Iterator[Count]:
        self.cluster.network.hinder(hindrance)
        try:
            yield lambda: hindrance.count
        finally:
            self.cluster.network.relieve(hindrance)

    @override
    def heal_links(self) -> None:
        self.cluster.network.heal()

    @override
    def reset(self, one: str, other: str) -> int:
        return self.cluster.network.break_connections(one, other)

    @override
    async def linger(self, sender: str, receiver: str, lag_s: float) -> int:
        return self.cluster.network.linger(sender, receiver, lag_s)

    @override
    @contextmanager
    def cutting_snapshot(self, name: str, pieces: int) -> Iterator[Count]:
        self._pieces_left[name] = pieces
        yield lambda: self._pieces_left.get(name) == 0
        self._pieces_left.pop(name, None)

    def _on_message(self, sender: str, receiver: str, message: Message) -> None:
        if isinstance(message, SnapshotChunk) and self._pieces_left.get(receiver):
            self._pieces_left[receiver] -= 1
            if not self._pieces_left[receiver]:
                loop, context = self.cluster.loop, self.cluster.context
                loop.call_soon(self.reset, sender, receiver, context=context)

    @override
    async def dial(self, name: str, sent: bytes) -> bool:
        host, port = split_address(self.cluster.configs[name].peer)
        view, stranger = self.cluster.network.view("stranger"), _Stranger(sent)
        try:
            await view.connect(host, port, stranger, deadline_s=DIAL_S)
        except OSError:
            return False
        return await is_set(stranger.lost, DIAL_S)

    # Disks

    @override
    @contextmanager
    def ordered(self, name: str, order: DiskOrder) -> Iterator[Count]:
        disk, delay = self.cluster.disks[name], self.cluster.delays[name]
        if order.effect is Effect.DELAY:
            before = delay.slow_count
            delay.extra_s += order.delay_ms / 1000
            yield lambda: delay.slow_count - before
            delay.extra_s = round(delay.extra_s - order.delay_ms / 1000, 3)
        elif order.effect is Effect.FAIL:
            before = disk.failure_count
            if order.only_growth:
                disk.bytes_free = BYTES_LEFT
            else:
                disk.failing[order.action] = order.errno
            yield lambda: disk.failure_count - before
            if self._is_failing(name):
                self.kill(name)
        else:
            yield self._kill_within_sync(name, order)
            delay.on_wait = None

    def _kill_within_sync(self, name: str, order: DiskOrder) -> Count:
        """Kill a server at a random point of its next disk sync."""
        cluster, deaths = self.cluster, 0
        disk, delay = cluster.disks[name], cluster.delays[name]

        def end() -> None:
            nonlocal deaths
            if self._is_calm or not self.is_running(name):
                return
            deaths += 1
            is_torn = order.effect is Effect.TEAR
            if is_torn:
                disk.tear(order.place)
            self.kill(name, has_power_loss=is_torn or order.has_power_loss)

        def end_within(wait_s: float) -> None:
            if order.file != SNAPSHOT or disk.staged_bytes:
                delay.on_wait = None
                after_s = wait_s * self.rng.random()
                cluster.loop.call_later(after_s, end, context=cluster.context)

        delay.on_wait = end_within
        return lambda: deaths

    def _is_dispensable(self, name: str) -> bool:
        """Say whether another server has log entries, so this disk is not the only copy."""
        logs = self._judge.durable.items()
        return any(log.last_index for other, log in logs if other != name)

    @override
    async def wipe(self, name: str, *, joins: bool = False) -> bool:
        if not self._is_dispensable(name):
            return False
        self.kill(name)
        self.cluster.wipe(name)
        self._refused.discard(name)
        self._damaged.discard(name)
        if joins:
            configs = self.cluster.configs
            configs[name] = replace(configs[name], servers=(), join=True)
            if self.moves_servers:
                host = f"127.0.{self._judge.life(name)}.{self.names.index(name) + 1}"
                configs[name] = replace(configs[name], http=f"{host}:{FIRST_HTTP_PORT}")
        return True

    @override
    def read_keyring(self, name: str) -> bytes:
        return self.cluster.disks[name].read_file(KEYRING_FILE) or b""

    @override
    def put_keyring(self, name: str, content: bytes | None) -> None:
        self.cluster.keys.before_harm(name)
        if content is None:
            self.cluster.disks[name].remove_file(KEYRING_FILE)
        else:
            self.cluster.disks[name].put_file(KEYRING_FILE, content)

    @override
    def flip_in_snapshot(self, name: str, bit: int) -> bool:
        disk = self.cluster.disks[name]
        files = [one for one in disk.durable_names() if one.startswith(SNAPSHOT)]
        if not (files and self.is_running(name) and self._is_dispensable(name)):
            return False
        disk.flip_bit(files[-1], bit % (8 * disk.used_bytes(files[-1])))
        self.cluster.flipped.append((name, files[-1]))
        self._damaged.add(name)  # the server may be killed before it mends the file
        return True

    @override
    async def damage(self, name: str, harm: Harm) -> str:
        if not self._is_dispensable(name):
            return ""
        disk = self.cluster.disks[name]
        with self.excused(name):
            self.kill(name)
            harmed = harm({one: disk.read_file(one) or b"" for one in disk.names()})
            if harmed is None:
                return ""
            file, left = harmed
            self.cluster.keys.before_harm(name)
            if left is None:
                disk.remove_file(file)
            else:
                disk.put_file(file, left)
            self._damaged.add(name)
        return f"{file} of {name} was damaged"


class _Stranger:
    """A client of the peer port that is not a peer: it sends some bytes, and notes the hang-up."""

    def __init__(self, sent: bytes) -> None:
        self.lost = asyncio.Event()
        self._sent = sent

    def on_made(self, connection: Connection) -> None:
        connection.write(self._sent)

    def on_bytes(self, data: bytes) -> None:
        pass

    def on_lost(self) -> None:
        self.lost.set()
