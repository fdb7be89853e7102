"""Starts the servers of a test's cluster, finds their leader, and injects server faults.

Faults may overlap, and a server is subject to all of its faults at once. The coroutines here,
except `Servers.read`, run on the event loop of the proxies.
"""

import asyncio
from collections.abc import Mapping, Sequence, Sized
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import quote

import msgspec

from nodestate.client import ONCE, Client, SyncClient
from nodestate.client.messages import Repeat, Request
from nodestate.errors import NodestateError
from nodestate.local.processes import ServerProcess, StartDeadline
from nodestate.testing.forks import without_fork
from nodestate.testing.proxy import ChooseFault, Proxy
from nodestate.testing.states import CONSISTENT
from nodestate.testing.switches import SwitchedProcess

READY_S_MAX: Final = 30.0
CATCH_UP_S_MAX: Final = 10.0
POLL_S: Final = 0.01
SKEW_S_MAX: Final = 10 * 365 * 86_400


@dataclass(eq=False)
class ServerFault:
    """A fault of one server; `kind` is `kill`, `pause`, `isolate` or `skew_clock`."""

    kind: str
    skew_s: float = 0.0

    def __post_init__(self) -> None:
        if not abs(self.skew_s) <= SKEW_S_MAX:
            raise ValueError(f"a skew of {self.skew_s} seconds: at most ten years")


class Servers:
    """A cluster's server processes, their proxies, and a client that bypasses the proxies.

    A server is called healthy if it runs, and has no fault other than a skewed clock.
    """

    def __init__(
        self,
        processes: Sequence[ServerProcess],
        choose: ChooseFault,
        poll_s: float,
        token: str,
    ) -> None:
        self.faults: dict[ServerFault, ServerProcess] = {}
        self._processes = processes
        self._poll_s = poll_s
        self._leader = processes[0]
        self._urls = {process: process.files.url for process in processes}
        self.proxies: dict[ServerProcess, Proxy] = {}
        for process in processes:
            if isinstance(process, SwitchedProcess):
                self._urls[process] = f"http://{process.back}"
                self.proxies[process] = Proxy(process.files.http, process.back, choose)
        self.client = SyncClient(tuple(self._urls.values()), token=token)
        self._calls = self.client.asynchronous.nodes._calls  # noqa: SLF001  the client has no public raw request
        self._token = token

    async def start(self) -> None:
        """Start stopped servers that have no `kill` fault; wait until they serve."""
        for process in self._processes:
            if not process.is_running and "kill" not in self._kinds(process):
                with without_fork:
                    process.start()
        await self._until_serving(
            [one for one in self._processes if self._is_spared(one)]
        )

    async def close(self) -> None:
        for proxy in self.proxies.values():
            await proxy.close()

    async def find(self, which: str) -> ServerProcess:
        """Return the server that `which` names: `"leader"`, `"follower"`, a name or a URL.

        If no majority of the servers is healthy, `"leader"` means the last known leader.
        """
        if which in {"leader", "follower"}:
            await self._until_serving(self._healthy())
            if which == "leader":
                return self._leader
            for process in self._healthy():
                if process is not self._leader:
                    return process
            raise ValueError("there is no follower that runs and is reachable")
        for process in self._processes:
            if which in {process.files.name, process.files.url}:
                return process
        names = ", ".join(process.files.name for process in self._processes)
        raise ValueError(
            f"no server {which!r}: say leader, follower, {names}, or a URL"
        )

    async def kill(self, process: ServerProcess) -> None:
        if process.is_running:
            process.kill()
        if process in self.proxies:
            await self.proxies[process].refuse_until_back()

    async def kill_all(self) -> None:
        """Kill every server, and forget its faults."""
        self.faults.clear()
        for process in self._processes:
            await self.kill(process)
            self._switch(process)

    async def begin(self, fault: ServerFault, process: ServerProcess) -> None:
        if fault.kind == "isolate" and len(self._processes) == 1:
            raise ValueError("a single server has no peers to be isolated from")
        if fault.kind in {"isolate", "skew_clock"} and process not in self.proxies:
            raise ValueError(
                f"{fault.kind}: not with the settings http or http_tls_cert"
            )
        self.faults[fault] = process
        if fault.kind == "kill":
            await self.kill(process)
        self._switch(process)

    async def end(self, fault: ServerFault) -> None:
        """Undo a fault, without waiting for the server; safe to call twice."""
        process = self.faults.pop(fault, None)
        if process is None:
            return
        is_last_kill = fault.kind == "kill" and "kill" not in self._kinds(process)
        if is_last_kill and not process.is_running:
            with without_fork:
                process.start()
        self._switch(process)

    async def settle(self) -> None:
        """Wait until the healthy servers have a leader, and have caught up with it."""
        await self._until_serving(self._healthy())
        await self.catch_up()
        self.turn_client()

    async def catch_up(self) -> None:
        """Wait until the healthy servers show every write that was acknowledged."""
        healthy = self._healthy()
        if len(healthy) == 1 or not self._is_majority(healthy):
            return
        for process in healthy:
            # With ACLs the read may be refused, and a test may have frozen a process by hand.
            with suppress(NodestateError, TimeoutError):
                async with (
                    Client(self._urls[process], token=self._token) as client,
                    asyncio.timeout(CATCH_UP_S_MAX),
                ):
                    await client.nodes.list(CONSISTENT, per_page=1)

    def healthy_urls(self) -> list[str]:
        if not self._is_majority(self._healthy()):
            raise RuntimeError("no majority of the servers is up: end a fault first")
        return [self._urls[process] for process in self._healthy()]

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
        """Point the client at the first healthy server.

        Most tools under test use that server, so it is the first to show their writes.
        """
        calls, healthy = self._calls, self._healthy()
        while healthy and calls.address != self._urls[healthy[0]]:
            calls.move_on(calls.address)

    def _kinds(self, process: ServerProcess) -> set[str]:
        return {fault.kind for fault, hit in self.faults.items() if hit is process}

    def _is_spared(self, process: ServerProcess) -> bool:
        return self._kinds(process) <= {"skew_clock"}

    def _healthy(self) -> list[ServerProcess]:
        return [
            one for one in self._processes if one.is_running and self._is_spared(one)
        ]

    def _is_majority(self, processes: Sized) -> bool:
        return 2 * len(processes) > len(self._processes)

    def _switch(self, process: ServerProcess) -> None:
        kinds = self._kinds(process)
        if isinstance(process, SwitchedProcess):
            skew_s = sum(
                one.skew_s for one, hit in self.faults.items() if hit is process
            )
            process.switches.set(
                is_isolated="isolate" in kinds, skew_ns=round(skew_s * 1e9)
            )
        if process.is_running:
            (process.freeze if "pause" in kinds else process.thaw)()
        if not self._is_spared(process):
            self.turn_client()

    async def _until_serving(self, expected: Sequence[ServerProcess]) -> None:
        """Wait until the healthy servers agree on a leader, if they are a majority.

        Raises `RuntimeError` if one of the `expected` servers exits by itself.
        """
        deadline = StartDeadline(
            READY_S_MAX, lambda: [one.pid for one in self._processes if one.has_pid]
        )
        async with AsyncExitStack() as opened:
            clients = {
                process: await opened.enter_async_context(Client(url, retries=ONCE))
                for process, url in self._urls.items()
            }
            while True:
                # Recompute in each round: a fault may end meanwhile, and its server be
                # elected.
                healthy = {one.files.peer: one for one in self._healthy()}
                for process in expected:
                    if self._is_spared(process) and not process.is_running:
                        raise RuntimeError(f"a server has ended:\n{process.log_tail()}")
                if not self._is_majority(healthy):
                    return
                leader = await _common_leader(
                    [clients[one] for one in healthy.values()]
                )
                if leader in healthy:
                    break
                if deadline.is_over():
                    raise TimeoutError(
                        f"the servers have no leader after {READY_S_MAX:g} s"
                    )
                await asyncio.sleep(self._poll_s)
            self._leader = healthy[leader]
            for process in healthy.values():
                if process in self.proxies:
                    await self.proxies[process].listen()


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
