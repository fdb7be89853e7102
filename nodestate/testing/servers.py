"""Starts the servers of a test's cluster, finds their leader, and injects server faults.

Faults may overlap, and a server is subject to all of its faults at once. The coroutines here,
except `Servers.read`, run on the event loop of the proxies.
"""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from typing import Any, Final
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from nodestate.client import ONCE, Client, SyncClient
from nodestate.client.messages import Repeat, Request
from nodestate.config.settings import split_address
from nodestate.errors import NodestateError
from nodestate.local.faults import (
    FOLLOWER,
    HIDDEN_BY_MAJORITY,
    KILL,
    LEADER,
    PAUSE,
    SKEW_CLOCK,
    WIPE,
    ServerFault,
    check_size,
    keeping_up_with,
    positions_of,
    possible_leaders,
    prefer_unharmed,
    taken_out,
)
from nodestate.local.members import (
    add_member,
    ask_members,
    objection_to_wipe,
    until_agreed,
    until_time_follows,
)
from nodestate.local.probe import open_session, wait_for_leader
from nodestate.local.processes import ServerProcess, StartDeadline
from nodestate.testing.forks import without_fork
from nodestate.testing.proxy import ChooseFault, Proxy
from nodestate.testing.states import CONSISTENT
from nodestate.testing.switches import SwitchedProcess

READY_S_MAX: Final = 30.0
CATCH_UP_S_MAX: Final = 10.0
POLL_S: Final = 0.01


class UnsafeWipeError(RuntimeError):
    """A wipe was refused, because it could lose an acknowledged write."""


class Servers:
    """A cluster's server processes, their proxies, and a client that bypasses the proxies.

    A server is called healthy if it runs, and no fault keeps it from following the leader at once.
    """

    def __init__(
        self,
        processes: Sequence[ServerProcess],
        choose: ChooseFault,
        poll_s: float,
        token: str,
    ) -> None:
        self.faults: list[ServerFault] = []
        self.processes = {process.files.name: process for process in processes}
        self._names = list(self.processes)
        self._poll_s = poll_s
        self._leader = self._names[0]
        self._direct = {name: one.files for name, one in self.processes.items()}
        """Each server's files, with the HTTP address that is behind its proxy."""
        self.proxies: dict[ServerProcess, Proxy] = {}
        for name, process in self.processes.items():
            if isinstance(process, SwitchedProcess):
                self._direct[name] = replace(process.files, http=process.back)
                self.proxies[process] = Proxy(process.files.http, process.back, choose)
        urls = tuple(files.url for files in self._direct.values())
        self.client = SyncClient(urls, token=token)
        self._calls = self.client.asynchronous.nodes._calls  # noqa: SLF001  the client has no public raw request
        self._token = token

    async def start(self) -> None:
        """Start stopped servers that have no `kill` fault; wait until they serve."""
        for name in self._names:
            self._start_unless_killed(name)
        await self._until_serving(self._names)

    async def bootstrap(self) -> None:
        """Make the client's token the first management token."""
        # Servers refuse a token that they do not know yet, so use a client without one.
        async with Client(self.healthy_urls()) as anonymous:
            await anonymous.acl.bootstrap(self._token)
        await self.catch_up()

    def _start_unless_killed(self, name: str) -> None:
        if not (self.processes[name].is_running or self._has(name, KILL)):
            with without_fork:
                self.processes[name].start()

    async def close(self) -> None:
        for proxy in self.proxies.values():
            await proxy.close()

    @contextmanager
    def forwarding_to(self, address: str) -> Iterator[None]:
        """In the block, let all proxies pass new connections to the server at `host:port`."""
        before = {proxy: proxy.back for proxy in self.proxies.values()}
        for proxy in before:
            proxy.back = split_address(address)
        try:
            yield
        finally:
            for proxy, back in before.items():
                proxy.back = back

    async def find(self, which: str, *, but: str = "") -> ServerProcess:
        """Return the server that `which` names: `"leader"`, `"follower"`, a name or a URL.

        If the faults allow no leader, `"leader"` means the last known leader. The follower is not
        the server that `but` names.
        """
        if which not in {LEADER, FOLLOWER}:
            return self._named(which)
        await self._until_serving(self._present())
        if which == LEADER:
            return self.processes[self._leader]
        followers = [
            name
            for name in self._present()
            if name != self._leader
            and but not in {name, self.processes[name].files.url}
        ]
        if not followers:
            raise ValueError("there is no follower that runs and is reachable")
        return self.processes[prefer_unharmed(followers, self.faults)[0]]

    def _named(self, which: str) -> ServerProcess:
        for name, process in self.processes.items():
            if which in {name, process.files.url}:
                return process
        names = ", ".join(self._names)
        raise ValueError(
            f"no server {which!r}: say leader, follower, {names}, or a URL"
        )

    async def kill(self, process: ServerProcess) -> None:
        if process.is_running:
            process.kill()
        if isinstance(process, SwitchedProcess):
            process.switches.has_failed = False
            await self.proxies[process].refuse_until_back()

    async def kill_all(self) -> None:
        """Kill every server, and forget its faults."""
        self.faults.clear()
        self._set_switches()
        for process in self.processes.values():
            await self.kill(process)

    async def spread(self, wanted: ServerFault) -> list[ServerFault]:
        """Return the faults to `begin` for a fault that may name no server.

        Such a fault hits a majority, the leader first, if the majority would hide a single one.
        """
        if wanted.server or wanted.kind not in HIDDEN_BY_MAJORITY:
            return [wanted]
        leader = (await self.find(LEADER)).files.name
        # The clock of a server that is down or cut off does not count towards the cluster's time.
        names = list(dict.fromkeys([leader, *self._present(), *self._names]))
        return [replace(wanted, server=one) for one in names[: len(names) // 2 + 1]]

    async def begin(self, wanted: ServerFault) -> ServerFault:
        """Begin a fault, whose servers may be given as for `find`; return it, for `end`.

        After a wipe, call `until_agreed` before `end`.
        """
        fault = await self._aimed(wanted)
        process = self.processes[fault.server]
        if fault.kind == WIPE:
            await self._refuse_unsafe_wipe(fault.server)
        self.faults.append(fault)
        if fault.kind in {KILL, WIPE}:
            await self.kill(process)
        if fault.kind == WIPE:
            process.wipe()
            self._start_unless_killed(fault.server)
        self._obey(fault.server)
        await self._follow_clocks(fault)
        return fault

    async def _follow_clocks(self, changed: ServerFault) -> None:
        if changed.kind == SKEW_CLOCK:
            await until_time_follows(list(self._direct.values()), self._faults_now())

    async def _aimed(self, wanted: ServerFault) -> ServerFault:
        check_size(wanted.kind, len(self._names))
        if wanted.traits.hits not in {"process", "data"} and not self.proxies:
            raise ValueError(
                f"{wanted.kind}: not with the settings http or http_tls_cert"
            )
        server = (await self.find(wanted.server, but=wanted.other)).files.name
        other = wanted.other and (await self.find(wanted.other, but=server)).files.name
        if server == other:
            raise ValueError(f"{server} is at both ends: a link needs two servers")
        return replace(wanted, server=server, other=other)

    async def _refuse_unsafe_wipe(self, name: str) -> None:
        members = {}
        if not self.faults:
            # An election, or a server that is just starting, is no reason to refuse.
            with suppress(TimeoutError):
                async with asyncio.timeout(CATCH_UP_S_MAX):
                    await self.until_agreed()
            async with open_session() as session:
                members = await ask_members(session, list(self._direct.values()))
        if objection := objection_to_wipe(name, self._names, self.faults, members):
            raise UnsafeWipeError(objection)

    async def end(self, fault: ServerFault) -> None:
        """Undo a fault that `begin` has returned; safe to call twice.

        This waits for no server, but for the cluster's time to follow a clock.
        """
        # Compare by identity: two nested blocks may have equal faults, and each ends only its own.
        if not any(one is fault for one in self.faults):
            return
        self.faults = [one for one in self.faults if one is not fault]
        # End the fault first: a server that starts on a failing disk would stop again.
        self._set_switches()
        process = self.processes[fault.server]
        has_recovered = (
            isinstance(process, SwitchedProcess) and process.switches.needs_restart
        )
        try:
            if has_recovered:
                await self.kill(process)  # the server may still be stopping
        finally:
            # Also if this is cancelled: a second call would no longer find the fault.
            if has_recovered or fault.kind == KILL:
                self._start_unless_killed(fault.server)
        self._obey(fault.server)
        await self._follow_clocks(fault)

    async def heal(self) -> None:
        """End all faults, start all servers, and add those that were removed from the cluster."""
        for fault in tuple(self.faults):
            await self.end(fault)
        for name in self._names:
            self._start_unless_killed(name)
        async with open_session() as session:
            leader = await wait_for_leader(
                session,
                list(self._direct.values()),
                awaited=(),
                within_s=READY_S_MAX,
                check=lambda: self._expect_running(self._names),
                pids=self._pids,
            )
            members = await ask_members(session, [leader]) or self._names
        removed = [name for name in self._names if name not in members]
        for name in removed:
            await add_member(self.processes[name].files, leader, self._token)
        if removed:
            await self.until_agreed()
        await self._until_serving(self._names)

    async def until_agreed(self) -> None:
        """Wait until all servers vote, and have caught up."""
        async with open_session() as session:
            await until_agreed(session, list(self._direct.values()))

    async def settle(self) -> None:
        """Wait until the healthy servers have a leader, and have caught up with it."""
        await self._until_serving(self._present())
        await self.catch_up()
        self.turn_client()

    async def catch_up(self) -> None:
        """Wait until the healthy servers show every write that was acknowledged."""
        healthy = self._healthy()
        if len(healthy) == 1 or not self._possible_leaders():
            return
        for name in healthy:
            # With ACLs the read may be refused, and a test may have frozen a process by hand.
            with suppress(NodestateError, TimeoutError):
                async with (
                    Client(self._direct[name].url, token=self._token) as client,
                    asyncio.timeout(CATCH_UP_S_MAX),
                ):
                    await client.nodes.list(CONSISTENT, per_page=1)

    def healthy_urls(self) -> list[str]:
        if not self._possible_leaders():
            raise RuntimeError("no majority of the servers is up: end a fault first")
        return [self._direct[name].url for name in self._healthy()]

    async def read(self, path: str, parameters: Mapping[str, str]) -> tuple[Any, int]:
        """Make a consistent read of `/v1/<path>`, and return the decoded answer and its index.

        Await this on the client's event loop, not on that of the proxies.
        """
        reply = await self._calls.send(
            Request(
                method="GET",
                path=f"/v1/{quote(path)}",
                parameters={"consistent": "true", **parameters},
                repeat=Repeat.HARMLESS,
            )
        )
        return msgspec.json.decode(reply.body), reply.index()

    def turn_client(self) -> None:
        """Point the client at the first healthy server, unless a write would stop that server.

        Most tools under test use the first server, so it is the first to show their writes.
        """
        doomed = {one.server for one in self.faults if one.traits.disk_errno}
        usable = [name for name in self._healthy() if name not in doomed]
        while usable and self._calls.address != self._direct[usable[0]].url:
            self._calls.move_on(self._calls.address)

    def is_paused(self, process: ServerProcess) -> bool:
        return self._has(process.files.name, PAUSE)

    def _has(self, name: str, kind: str) -> bool:
        return any((one.server, one.kind) == (name, kind) for one in self.faults)

    def _has_failed(self, name: str) -> bool:
        process = self.processes[name]
        return isinstance(process, SwitchedProcess) and process.switches.has_failed

    def _faults_now(self) -> list[ServerFault]:
        """Return the injected faults, and a `kill` for each server that has stopped or soon will."""
        stopped = [
            ServerFault(KILL, name)
            for name, process in self.processes.items()
            if not process.is_running or self._has_failed(name)
        ]
        return [*self.faults, *stopped]

    def _present(self) -> list[str]:
        out = taken_out(self._faults_now())
        return [name for name in self._names if name not in out]

    def _possible_leaders(self) -> list[str]:
        return possible_leaders(self._faults_now(), self._names)

    def _healthy(self) -> list[str]:
        """Return the servers that keep up with the leader; all present ones while there is none."""
        if self._leader not in self._possible_leaders():
            return self._present()
        return keeping_up_with(self._leader, self._faults_now(), self._names)

    def _set_switches(self) -> None:
        servers = list(self._direct.values())
        for name, process in self.processes.items():
            if isinstance(process, SwitchedProcess):
                positions = positions_of(name, self.faults, self._names)
                process.switches.set(positions, servers)

    def _obey(self, name: str) -> None:
        """Bring the switches, a server's process and the client into line with the faults."""
        self._set_switches()
        process = self.processes[name]
        if process.is_running:
            (process.freeze if self._has(name, PAUSE) else process.thaw)()
        if self.faults:
            self.turn_client()

    def _pids(self) -> list[int]:
        return [one.pid for one in self.processes.values() if one.has_pid]

    def _expect_running(self, expected: Sequence[str]) -> None:
        out = taken_out(self.faults)
        for name in expected:
            process = self.processes[name]
            if not (process.is_running or name in out or self._has_failed(name)):
                raise RuntimeError(f"a server has ended:\n{process.log_tail()}")

    async def _until_serving(self, expected: Sequence[str]) -> None:
        """Wait until a server leads and all that can keep up follow it, if the faults allow that.

        Raises `RuntimeError` if one of the `expected` servers exits by itself.
        """
        deadline = StartDeadline(READY_S_MAX, self._pids)
        async with AsyncExitStack() as opened:
            clients = {
                name: await opened.enter_async_context(Client(files.url, retries=ONCE))
                for name, files in self._direct.items()
            }
            while True:
                self._expect_running(expected)
                # Look again in each round: a fault may end meanwhile, and its server be elected.
                if not self._possible_leaders():
                    return
                if leader := await self._ask_for_leader(clients):
                    break
                if deadline.is_over():
                    raise TimeoutError(
                        f"the servers have no leader after {READY_S_MAX:g} s"
                    )
                await asyncio.sleep(self._poll_s)
        self._leader = leader
        for name in self._healthy():
            if proxy := self.proxies.get(self.processes[name]):
                await proxy.listen()

    async def _ask_for_leader(self, clients: Mapping[str, Client]) -> str:
        """Return the server that leads, if all that can keep up with it follow it; or else ""."""
        faults = self._faults_now()
        said: dict[tuple[str, ...], str] = {}
        for name in possible_leaders(faults, self._names):
            # Only faults of links and disks make this group differ from one server to the next.
            group = tuple(keeping_up_with(name, faults, self._names))
            if group not in said:
                said[group] = await _common_leader([clients[one] for one in group])
            if said[group] == self._direct[name].peer:
                return name
        return ""


async def _common_leader(clients: Sequence[Client]) -> str:
    """Return the leader's peer address if all servers serve and agree on it, or else `""`."""
    leaders = set()
    try:
        for client in clients:
            if not (await client.status.health()).ok:
                return ""
            leaders.add(await client.status.leader())
    except NodestateError:
        return ""
    return leaders.pop() if len(leaders) == 1 else ""
