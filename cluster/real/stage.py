"""The `Stage` for real servers: injects faults into server processes on this machine.

The servers run behind relays (TCP proxies), with a clock and a disk that the lab controls.
"""

import asyncio
import io
import math
import re
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import (
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from functools import partial
from pathlib import Path
from random import Random
from typing import Final, override

import aiohttp
import msgspec
from msgspec.structs import replace

from cluster.history import LAB_WORKS, AnyRecord, Remark, ServerState
from cluster.inside.orders import APPLY_ORDER, CLOCK_ORDER, SNAPSHOT, DiskOrder, Orders
from cluster.inside.power_loss import lose_power
from cluster.real.doctor import BOOT_CLOCK
from cluster.real.packets import Loss, Packets
from cluster.real.relay import Links, Relay
from cluster.real.sender import HttpSender
from cluster.real.servers import Member
from cluster.stage import (
    LEADER,
    WHOLE_S,
    Count,
    Engine,
    Errand,
    Harm,
    LogRange,
    Members,
    Stage,
)
from cluster.workload.clients import Clients
from cluster.workload.variables import VariableClients
from nodestate.local.probe import ASK_S, DOWN, Standing, open_session
from nodestate.local.processes import Setting, lay_out, stop_all
from nodestate.storage.encryption import KEYRING_FILE
from nodestate.testing.simulated.network import Direction, Hindrance
from nodestate.wire.doctor import JOURNAL_LOST

NO_END: Final = "servers go on"
NO_SILENT_LOSS: Final = "a damaged disk is refused, or has lost nothing"
NO_LOGGED_LOSS: Final = "no running server loses entries or its journal"
LOSSES: Final = ("follower has lost entries that it had acknowledged", JOURNAL_LOST)
"""Log messages that report a loss of data. Each is a violation, since no fault puts an old disk
back, or takes the journal from a running server."""
NO_EXCEPTION: Final = "no leader service raises an exception"
RAISED: Final = re.compile('leader service failed|"set_aside"')
CAUSED_BY_FAULT: Final = re.compile("JournalError|variables not encrypted again")
"""Matches the exceptions of leader services that a fault may cause. A disk error may reach a
service before it stops the server, and a fault may take a root key away. The services handle a lost
leader and an unknown outcome themselves."""
START_S_MAX: Final = 180.0
"""How long a damaged server may take to answer or to end, on a very busy machine."""
ANSWER_LENGTH_MAX: Final = 200
LOOK_S: Final = 0.2
STOP_S: Final = 10.0
ENDING_S: Final = 10.0
"""How long after a fault has ended a process may still die of it."""
LAG_MAX: Final = 50
"""How many entries a server may lag and still count as caught up."""
BOOT_CLOCK_S: Final = 1_000_000
"""The offset that is added to every shift of a monotonic clock, since that clock cannot be below
zero."""
ERRAND_TRIES: Final = {"add": 40, "save_snapshot": 5}
MEMBER: Final = re.compile(r"Suffrage:(\w+) ID:(\S+)")
WAITERS: Final = "nodestate_api_waiters"


class RealStage(Stage):
    """A cluster of real server processes, with the means to inject faults into them.

    The servers keep their files under `directory`. `record` receives each record of the history.
    With `packets`, traffic between servers also passes the TUN device, where packets can be lost.
    """

    def __init__(
        self,
        directory: Path,
        *,
        count: int,
        settings: Mapping[str, Setting],
        seed: int = 0,
        packets: Packets | None = None,
    ) -> None:
        self.engine = Engine.REAL
        self.directory = directory
        self.rng = Random(f"{seed}/acts")  # noqa: S311  no secrets
        self.members = {one.name: one for one in self._lay_out(count, settings)}
        self.names = list(self.members)
        self.urls = {name: one.files.url for name, one in self.members.items()}
        self.record: Callable[[AnyRecord], None] = lambda _: None
        self.began_ns = time.monotonic_ns()
        self.destroying = asyncio.Lock()
        self.errand_answers: dict[tuple[Errand, str], str] = {}
        """The last answer to each administrative request, by its kind and the member concerned."""
        self._links = Links(seed)
        self._packets = packets
        self._hindrances: list[Hindrance] = []

    def _lay_out(self, count: int, settings: Mapping[str, Setting]) -> Sequence[Member]:
        laid_out = enumerate(lay_out(self.directory, count=count, settings=settings), 1)
        return [Member(files, number, self.directory) for number, files in laid_out]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the relays and servers during the `with` block; servers may not be ready at first."""
        async with AsyncExitStack() as stack:
            if self._packets is not None:
                self._packets.start()
                stack.callback(self._packets.close)
            for member in self.members.values():
                for relay in self._relays_of(member):
                    await relay.start()
                    stack.push_async_callback(relay.close)
            # Stop the servers from a thread: while they shut down, they still talk through the
            # relays, which run on this event loop.
            processes = [member.process for member in self.members.values()]
            stack.push_async_callback(asyncio.to_thread, stop_all, processes)
            self.heal()
            self._session = await stack.enter_async_context(open_session())
            self.sender = sender = HttpSender(self._session, self.urls)
            self.clients = Clients(sender, self.names, note=self.note, now=self.now)
            self.variables = VariableClients(
                sender.send_variable, note=self.note, now=self.now
            )
            watching = asyncio.create_task(self._watch())
            stack.push_async_callback(asyncio.wait, [watching])
            stack.callback(watching.cancel)
            yield

    def _route(self, member: Member, sender: str) -> tuple[str, str | None]:
        """Return the address of a member's peer port, and the source address for a relay to use."""
        known = self.members.get(sender)
        if self._packets is None or known is None:
            return f"{member.host}:{member.peer_port}", None
        return f"{self._packets.beyond(member.host)}:{member.peer_port}", known.host

    def _relays_of(self, member: Member) -> Iterator[Relay]:
        to_peer = partial(self._route, member)
        relay = partial(Relay, self._links, member.name)
        yield relay(front=member.files.peer, via=to_peer, has_messages=True)
        to_http = (member.direct_http, None)
        yield relay(front=member.files.http, via=lambda _: to_http, has_messages=False)
        to_rpc = (member.direct_rpc, None)
        yield relay(front=member.rpc, via=lambda _: to_rpc, has_messages=False)

    def heal(self) -> None:
        """Remove all remaining faults, and start the servers that are down."""
        self.heal_links()
        for name, member in self.members.items():
            # The time that has passed in a sleep is no fault, and no monotonic clock goes back.
            slept_ms = member.orders.slept_ms
            member.order(Orders(clock_offset_ms=slept_ms, slept_ms=slept_ms))
            self.start(name)

    @override
    def now(self) -> int:
        return time.monotonic_ns() - self.began_ns

    @override
    def note(self, record: AnyRecord) -> None:
        self.record(record)

    def remark_late(self, promise: str, text: str, since_ns: int) -> None:
        """Record a timed-out wait as a violation, which a busy machine may excuse."""
        now_ns = self.now()
        waited = (since_ns, now_ns)
        self.note(Remark(at_ns=now_ns, promise=promise, text=text, waited=waited))

    def remark_logs(self) -> None:
        """Record a violation for each data loss or defect that was logged since the last call."""
        for name, member in self.members.items():
            for line in member.new_log_lines():
                if any(loss in line for loss in LOSSES):
                    self.remark(NO_LOGGED_LOSS, f"{name} logged {line}")
                elif RAISED.search(line) and not CAUSED_BY_FAULT.search(line):
                    self.remark(NO_EXCEPTION, f"{name} logged {line}")

    # Inspection

    async def _watch(self) -> None:
        """Record the servers' status regularly, and restart those that exit."""
        while True:
            try:
                await asyncio.gather(self._look_at_all(), asyncio.sleep(LOOK_S))
                for name, member in self.members.items():
                    if member.excuse_count or member.process.is_running:
                        continue
                    if time.monotonic() > member.excused_until_s:
                        code, log = member.process.exit_code, member.process.log_tail()
                        self.remark(NO_END, f"{name} ended with {code}:\n{log}")
                    self.start(name)
            except Exception as error:  # noqa: BLE001  an error makes the run inconclusive
                self.remark(LAB_WORKS, repr(error))
                await asyncio.sleep(LOOK_S)

    async def _look_at_all(self) -> None:
        await asyncio.gather(*map(self._look, self.members.values()))

    async def _look(self, member: Member) -> None:
        pid = member.process.pid
        standing = await member.ask_standing(self._session)
        if member.process.pid != pid or not member.process.is_running:
            standing = Standing()
        member.standing = standing
        self.note(
            ServerState(
                server=member.name,
                at_ns=self.now(),
                role=standing.role,
                term=standing.term,
                commit_index=standing.commit_index,
                applied_index=standing.applied_index,
                digest_index=standing.digest_index,
                digest=standing.digest,
                memory_mib=member.memory_mib(),
                life=member.life,
                starved_ns=member.starved_ns(),
            )
        )

    async def request(
        self,
        name: str,
        method: str,
        path: str,
        body: bytes | None = None,
        *,
        within_s: float = ASK_S,
    ) -> bytes | None:
        """Send a request that bypasses the relays; return the body if the status is 200."""
        status, content = await self._exchange(name, method, path, body, within_s)
        return content if status == 200 else None

    async def _exchange(
        self, name: str, method: str, path: str, body: bytes | None, within_s: float
    ) -> tuple[int | None, bytes]:
        """Return an answer's status and body, or `None` and why there was no answer."""
        url, data = self.members[name].url + path, body and io.BytesIO(body)
        timeout = aiohttp.ClientTimeout(total=within_s)
        try:
            async with (
                open_session() as session,
                session.request(method, url, data=data, timeout=timeout) as answer,
            ):
                return answer.status, await answer.read()
        except TimeoutError:
            return None, f"within {within_s:g} s".encode()
        except aiohttp.ClientError as error:
            return None, f"({error})".encode()

    @override
    def leader(self) -> str | None:
        leading = [
            (member.standing.term, name)
            for name, member in self.members.items()
            if member.standing.role == LEADER
        ]
        return max(leading)[1] if leading else None

    @override
    def is_running(self, name: str) -> bool:
        return self.members[name].process.is_running

    @override
    def is_whole(self) -> bool:
        leader = self.leader()
        if leader is None:
            return False
        standings = [member.standing for member in self.members.values()]
        floor = max(max(one.commit_index for one in standings) - LAG_MAX, 1)
        voters = self.members[leader].standing.members.count("Suffrage:Voter")
        return voters == len(standings) and all(
            one.role != DOWN and one.applied_index >= floor for one in standings
        )

    @override
    def configuration(self) -> Members | None:
        leader = self.leader()
        if leader is None:
            return None
        known = self.members[leader].standing
        votes = {name: word == "Voter" for word, name in MEMBER.findall(known.members)}
        return self._if_applied(Members(known.members_index, votes))

    @override
    def log_range(self, name: str) -> LogRange:
        said = self.members[name].standing
        return LogRange(said.first_index, said.last_index, said.applied_index)

    @override
    async def waiter_count(self, name: str) -> int:
        body = await self.request(name, "GET", "/v1/metrics")
        if body is None:
            return 0
        gauges = msgspec.json.decode(body)["Gauges"]
        (count,) = (one["Value"] for one in gauges if one["Name"] == WAITERS)
        return int(count)

    # Processes

    @override
    @contextmanager
    def excused(self, name: str) -> Iterator[None]:
        member = self.members[name]
        member.excuse_count += 1
        try:
            yield
        finally:
            member.excuse_count -= 1
            member.excused_until_s = time.monotonic() + ENDING_S
            self.start(name)

    @override
    def start(self, name: str, *, boot_ms: int = 0) -> None:
        prefix = (*BOOT_CLOCK, str(max(BOOT_CLOCK_S + boot_ms // 1000, 0)))
        if not self.is_running(name):
            self.members[name].start(prefix if boot_ms else ())

    @override
    async def stop(self, name: str) -> bool:
        process = self.members[name].process
        pid, was_running = process.pid, process.is_running
        process.terminate()
        if not await self.wait_until(
            lambda: process.pid != pid or not process.is_running, STOP_S
        ):
            process.kill()
        return was_running and process.exit_code == 0

    @override
    def kill(
        self, name: str, *, has_power_loss: bool = False, callbacks: int = 0
    ) -> str:
        member, was_running = self.members[name], self.is_running(name)
        member.process.kill()
        member.standing = Standing()
        if has_power_loss:
            undone = lose_power(member.files.data_dir, member.shadow, self.rng)
            return f"{name} lost {undone} unsynced writes" if undone else ""
        return f"{name} was killed" if was_running else ""

    @override
    @asynccontextmanager
    async def killing_as_leader(
        self, name: str, *, has_power_loss: bool
    ) -> AsyncIterator[Count]:
        logged = self.members[name].follow_log()
        asking = asyncio.create_task(self.administer(name, "transfer", name))
        leads = await self.wait_until(lambda: "leadership gained" in logged(), STOP_S)
        if leads:
            self.kill(name, has_power_loss=has_power_loss)
        await asking
        yield lambda: leads

    @override
    @contextmanager
    def paused(self, name: str) -> Iterator[Count]:
        member = self.members[name]
        if member.process.is_running:
            member.process.freeze()
        try:
            yield member.is_frozen
        finally:
            if member.process.is_running:
                member.process.thaw()

    @override
    @contextmanager
    def applying_late(self, name: str, by_ms: int) -> Iterator[Count]:
        member = self.members[name]
        before = member.effect_count(APPLY_ORDER)
        member.order(replace(member.orders, apply_delay_ms=by_ms))
        try:
            yield lambda: member.effect_count(APPLY_ORDER) - before
        finally:
            member.order(replace(member.orders, apply_delay_ms=0))

    @override
    def move_clock(self, name: str, by_ms: int) -> Count:
        member = self.members[name]
        before = member.effect_count(CLOCK_ORDER)
        offset_ms = member.orders.clock_offset_ms + by_ms
        member.order(replace(member.orders, clock_offset_ms=offset_ms))
        return lambda: member.effect_count(CLOCK_ORDER) > before

    @override
    def sleep(self, by_ms: int, *, callbacks: int = 0) -> Count:
        with ExitStack() as pauses:
            for name in self.names:
                pauses.enter_context(self.paused(name))
            reads = [self.move_clock(name, by_ms) for name in self.names]
            for member in self.members.values():
                slept_ms = member.orders.slept_ms + by_ms
                member.order(replace(member.orders, slept_ms=slept_ms))
        return lambda: any(count() for count in reads)

    @override
    async def administer(self, name: str, errand: Errand, member: str = "") -> bool:
        files = self.members[member or name].files
        whom = f"?id={member}" if member else ""
        method, path = {
            "add": ("PUT", f"raft/peer{whom}&address={files.peer}&http={files.http}"),
            "remove": ("DELETE", f"raft/peer{whom}"),
            "transfer": ("PUT", f"raft/transfer-leadership{whom}"),
            "save_snapshot": ("GET", "snapshot?stale&all_keys=false"),
        }[errand]
        for attempt in range(ERRAND_TRIES.get(errand, 1)):
            await asyncio.sleep(min(attempt, 1))
            # A server that was removed cannot pass the request on.
            asked = (self.leader() or name) if errand == "add" else name
            route = f"/v1/operator/{path}"
            status, content = await self._exchange(asked, method, route, None, ASK_S)
            text = content[:ANSWER_LENGTH_MAX].decode(errors="replace")
            answer = f"{asked} answered {status or 'nothing'} {text}"
            self.errand_answers[errand, member] = answer.strip()
            if status == 200:
                await self._look_at_all()
                return True
        return False

    @override
    async def download_snapshot(self, name: str) -> bytes | None:
        path = "/v1/operator/snapshot?stale"
        return await self.request(name, "GET", path, within_s=WHOLE_S)

    # Links

    @override
    @contextmanager
    def hindered(self, hindrance: Hindrance) -> Iterator[Count]:
        directions = hindrance.directions
        if hindrance.loss:
            with self.lossy(directions, Loss(lost=hindrance.loss)) as count:
                yield count
            return
        self._hindrances.append(hindrance)
        self._set_links(directions)
        try:
            yield self._affected(directions)
        finally:
            self._hindrances = [one for one in self._hindrances if one is not hindrance]
            self._set_links(directions)

    def _set_links(self, directions: Sequence[Direction]) -> None:
        """Apply all active link faults together, so that ending one fault keeps the others."""
        for direction in directions:
            link = self._links.link(*direction)
            mine = [one for one in self._hindrances if direction in one.directions]
            if any(one.is_cut for one in mine):
                link.hold()
            else:
                link.heal()
            link.is_refused = any(one.is_refusing for one in mine)
            link.delay_s = sum(one.extra_s for one in mine)
            link.jitter_s = sum(one.jitter_s for one in mine)
            rates = (one.bytes_per_s for one in mine if one.bytes_per_s < math.inf)
            link.bytes_per_s = int(min(rates, default=0))

    def _affected(self, directions: Sequence[Direction]) -> Count:
        links = [self._links.link(*direction) for direction in directions]
        before = sum(link.affected_count for link in links)
        return lambda: sum(link.affected_count for link in links) - before

    @contextmanager
    def lossy(self, directions: Sequence[Direction], loss: Loss) -> Iterator[Count]:
        packets = self._packets
        assert packets is not None, "faults of packets are skipped without them"
        hosts = [(self.members[a].host, self.members[b].host) for a, b in directions]
        before = packets.affected_count
        for pair in hosts:
            packets.harm(*pair, loss)
        yield lambda: packets.affected_count - before
        for pair in hosts:
            packets.harm(*pair, Loss())

    @override
    def heal_links(self) -> None:
        self._hindrances.clear()
        self._links.heal()
        if self._packets is not None:
            self._packets.heal()

    @override
    def reset(self, one: str, other: str) -> int:
        count = self._affected([(one, other)])
        self._links.link(one, other).break_connections()
        self._links.link(other, one).break_connections()
        return count()

    @override
    async def linger(self, sender: str, receiver: str, lag_s: float) -> int:
        with self.hindered(Hindrance([(sender, receiver)], extra_s=lag_s)) as count:
            await asyncio.sleep(lag_s)
            self._links.link(sender, receiver).hang_up_on_sender()
            return count()

    @override
    @contextmanager
    def cutting_snapshot(self, name: str, pieces: int) -> Iterator[Count]:
        links = [self._links.link(other, name) for other in self.names if other != name]
        goals = [(link, link.chunk_count + pieces) for link in links]
        for link in links:
            link.cut_at_chunk = pieces
        yield lambda: any(link.chunk_count >= goal for link, goal in goals)
        for link in links:
            link.cut_at_chunk = 0

    @override
    async def dial(self, name: str, sent: bytes) -> bool:
        member = self.members[name]
        with suppress(OSError):
            reader, writer = await asyncio.open_connection(
                member.host, member.peer_port
            )
            try:
                writer.write(sent)
                with suppress(ConnectionError):
                    await asyncio.wait_for(reader.read(), STOP_S)
                return True
            finally:
                writer.close()
        return False

    # Disks

    @override
    @contextmanager
    def ordered(self, name: str, order: DiskOrder) -> Iterator[Count]:
        member = self.members[name]
        count = partial(member.effect_count, order.order_id)
        member.order(replace(member.orders, disk=(*member.orders.disk, order)))
        try:
            yield count
        finally:
            kept = tuple(one for one in member.orders.disk if one is not order)
            member.order(replace(member.orders, disk=kept))
        if order.has_power_loss and count():
            self.kill(name, has_power_loss=True)

    @override
    async def wipe(self, name: str, *, joins: bool = False) -> bool:
        await self.stop(name)
        self.members[name].keep_log()
        self.members[name].forget_everything()
        if joins:
            self.members[name].wait_to_be_added()
        return True

    @override
    def read_keyring(self, name: str) -> bytes:
        with suppress(FileNotFoundError):
            return (self.members[name].files.data_dir / KEYRING_FILE).read_bytes()
        return b""

    @override
    def put_keyring(self, name: str, content: bytes | None) -> None:
        path = self.members[name].files.data_dir / KEYRING_FILE
        if content is None:
            path.unlink(missing_ok=True)
        else:
            staged = self.directory / KEYRING_FILE
            staged.write_bytes(content)
            staged.replace(path)

    @override
    def flip_in_snapshot(self, name: str, bit: int) -> bool:
        paths = list(self.members[name].files.data_dir.glob(f"{SNAPSHOT}*.snap"))
        if not paths or not self.is_running(name):
            return False
        with max(paths).open("r+b") as file:
            content = file.read()
            at = file.seek(bit // 8 % len(content))
            file.write(bytes([content[at] ^ 1 << bit % 8]))
        return True

    @override
    async def damage(self, name: str, harm: Harm) -> str:
        member = self.members[name]
        # Isolate the server, so that it cannot fetch from peers what its disk has lost.
        cut = [way for one in self.names for way in ((name, one), (one, name))]
        with self.excused(name), self.hindered(Hindrance(cut, is_cut=True)):
            await self._look(member)
            had = member.standing.last_index
            await asyncio.sleep(LOOK_S)
            was_clean = await self.stop(name)
            member.keep_log()
            file = member.harm(harm)
            if not file:
                return ""
            self.start(name)
            if not await self.wait_until(
                lambda: member.standing.role != DOWN or not self.is_running(name),
                START_S_MAX,
            ):
                text = f"{name} neither answered nor ended within {START_S_MAX:g} s"
                self.remark(LAB_WORKS, f"{text} after damage to {file}")
                # Otherwise a later, rightful refusal of the disk would look like a crash.
                self.kill(name)
                member.forget_everything()
                return ""
            await self.wait_until(
                lambda: member.standing.last_index or not self.is_running(name), WHOLE_S
            )
            has = member.standing.last_index
            if was_clean and 0 < has < had:
                text = f"{name} had {had} entries, and started with {has}"
                self.remark(NO_SILENT_LOSS, f"{text} after damage to {file}")
            if self.is_running(name):
                return f"{name} started with {file} damaged"
            # An operator would now give the server an empty disk.
            member.forget_everything()
            return f"{name} refused to start with {file} damaged"
