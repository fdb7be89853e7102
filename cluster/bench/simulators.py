"""Runs simulated agents in processes of their own, and reads how the servers judge their nodes.

Against nodestate the agents keep a socket for signs of life, as the real agent does. Against Nomad
they speak Nomad's RPC, and send a heartbeat after three quarters of their TTL.
"""

import asyncio
import math
import ssl
import sys
import time
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager, closing
from datetime import datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec
import psutil

from cluster.bench.cluster import BenchCluster, cpu_s_of
from cluster.bench.fleet import HEARTBEAT_MISSED
from cluster.bench.load import Connections, Request, in_parallel
from cluster.bench.nomad import NomadCluster
from cluster.bench.steps import CLIENTS
from nodestate.agents.identities import FleetSpec, identities
from nodestate.config.settings import split_address
from nodestate.local.ending import ClusterError
from nodestate.local.processes import ServerProcess
from nodestate.model.conditions import UNREACHABLE

SIMULATE: Final = (sys.executable, "-m", "nodestate", "simulate-agents")
SHOW_LIFE: Final = "-show-life"
INSTANT: Final = ("-healthy-after=0s", "-start-time=0s", "-kill-time=0s")
HERE: Final = Path(__file__).parent
SIMULATE_FOR_NOMAD: Final = (
    sys.executable,
    "-P",
    f"{HERE}/nomad_agents.py",
    SIMULATE[-1],
)
SIMULATE_PACED: Final = (sys.executable, "-P", f"{HERE}/paced_agents.py", SIMULATE[-1])
NODES_PER_PROCESS_MAX: Final = 250
"""The maximum number of nodes that one process simulates. With more, one iteration of its event
loop can outlast the agents' probes, and all its agents reconnect."""
WEIGHT_MAX: Final = 4
"""The limit on a fleet's share of a fully loaded machine, as a number of ordinary processes. There
is a limit because real agents have machines of their own, and cannot starve the servers into an
election."""
NICE_STEP: Final = 1.25
"""The factor by which one step of `nice` lowers a process's weight on Linux."""
SUSPECTED: Final = f"Condition {UNREACHABLE} is unhealthy"
POLL_S: Final = 0.25
RETRY_S: Final = 0.1
WAIT_S: Final = 20


class Simulator(NamedTuple):
    """One `simulate-agents` process, and the ids of the nodes that it simulates."""

    process: ServerProcess
    node_ids: list[str]


class Simulators:
    """Starts, watches and ends the processes that simulate the agents of one cluster."""

    def __init__(
        self, cluster: BenchCluster, *, has_sockets: bool = True, is_paced: bool = False
    ) -> None:
        """Without `has_sockets`, the agents keep no socket for signs of life.

        With `is_paced`, each process opens only a few connections at a time; see `paced_agents`.
        """
        self._cluster = cluster
        self._is_nomad = isinstance(cluster, NomadCluster)
        # With `--against`, this names the other checkout.
        self._environment = cluster.leader.environment
        self._command = SIMULATE_PACED if is_paced else SIMULATE
        self._processes: list[ServerProcess] = []
        self._started_count = 0
        self.shows_life = has_sockets and not self._is_nomad

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Fail the block if a simulator process ends by itself; kill all of them afterwards."""

        async def check() -> None:
            while not (ended := [x for x in self._processes if not x.is_running]):  # noqa: ASYNC110  the loop is not told of exits
                await asyncio.sleep(POLL_S)
            raise ClusterError(f"{ended[0].files.name} ended: {ended[0].log_tail()}")

        try:
            async with asyncio.TaskGroup() as group:
                checking = group.create_task(check())
                yield
                checking.cancel()
        finally:
            for process in self._processes:
                process.kill()

    def end(self, simulator: Simulator) -> None:
        self._processes.remove(simulator.process)
        simulator.process.kill()

    def cpu_s(self) -> float:
        return sum(cpu_s_of(process.pid) for process in self._processes)

    def start(self, count: int, datacenter: str, first_server: int = 0) -> Simulator:
        """Start a process of `count` nodes; its first node contacts `first_server` first."""
        servers = self._cluster.servers
        servers = [*servers[first_server:], *servers[:first_server]]
        seed = f"simulator{self._started_count}"
        self._started_count += 1
        flags = [f"-nodes={count}", f"-seed={seed}", f"-name-prefix={seed}"]
        flags += [f"-datacenter={datacenter}", *INSTANT]
        if self._is_nomad:
            flags.append(f"-rpc={','.join(one.peer for one in servers)}")
        else:
            flags.append(f"-address={','.join(one.url for one in servers)}")
        if self.shows_life:
            flags.append(SHOW_LIFE)
        nodes = identities(FleetSpec(node_count=count, seed=seed))
        command = SIMULATE_FOR_NOMAD if self._is_nomad else self._command
        process = self._run(seed, [*command, *flags])
        return Simulator(process, [one.node_id for one in nodes])

    async def join(self, count: int, datacenter: str, limit_s: float) -> list[str]:
        """Start `count` nodes, process by process; return their ids once they are connected."""
        node_ids, weight = [], count / NODES_PER_PROCESS_MAX / WEIGHT_MAX
        nice = psutil.Process().nice() + round(math.log(max(1, weight), NICE_STEP))
        for first in range(0, count, NODES_PER_PROCESS_MAX):
            size = min(NODES_PER_PROCESS_MAX, count - first)
            process, started_ids = self.start(size, datacenter)
            psutil.Process(process.pid).nice(nice)
            node_ids += started_ids
            async with within(limit_s, f"the start of {process.files.name}"):
                await _until_connected(process, size * (1 + self.shows_life))
                while await self._status_of(node_ids[-1]) != "ready":  # noqa: ASYNC110  it may not exist yet
                    await asyncio.sleep(POLL_S)
        return node_ids

    def servers_of(self, process: ServerProcess) -> list[ServerProcess]:
        """Return the server at the other end of each of a process's connections."""
        by_port = {
            split_address(one.files.peer if self._is_nomad else one.files.http)[1]: one
            for one in self._cluster.processes
        }
        return [
            by_port[one.raddr.port]
            for one in psutil.Process(process.pid).net_connections("tcp4")
            if one.status == psutil.CONN_ESTABLISHED and one.raddr.port in by_port
        ]

    def _run(self, name: str, command: Sequence[str]) -> ServerProcess:
        files = self._cluster.leader.files
        files = msgspec.structs.replace(
            files, name=name, log_path=files.directory / f"{name}.log"
        )
        process = ServerProcess(files, self._environment)
        process.start(command=command)
        self._processes.append(process)
        return process

    async def _status_of(self, node_id: str) -> str:
        with closing(Connections(self._cluster.address(), self._cluster.tls)) as server:
            try:
                body = await server.send(Request("GET", f"/v1/node/{node_id}?stale"))
            except OSError:
                return ""
        return str(msgspec.json.decode(body)["Status"])


@asynccontextmanager
async def within(limit_s: float, what: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(limit_s):
            yield
    except TimeoutError:
        raise ClusterError(f"{what} took over {limit_s:g} s") from None


async def _until_connected(process: ServerProcess, count: int) -> None:
    """Wait until the process has over `count` open descriptors and is idle.

    The descriptors stand for its connections.
    """
    known = psutil.Process(process.pid)
    while known.num_fds() <= count or known.status() != psutil.STATUS_SLEEPING:  # noqa: ASYNC110  no event tells it
        await asyncio.sleep(POLL_S)


async def answers(
    session: aiohttp.ClientSession, url: str, **query: str
) -> AsyncIterator[Any]:
    """Yield each answer of a repeated blocking query, retrying while the server is unavailable.

    The query is `stale`, like those of DNS and templates, so only the server at `url` is involved.
    """
    index, timeout = "0", aiohttp.ClientTimeout(total=2 * WAIT_S)
    while True:
        asked = query | {"stale": "true", "index": index, "wait": f"{WAIT_S}s"}
        try:
            async with session.get(url, params=asked, timeout=timeout) as answer:
                answer.raise_for_status()
                found, index = await answer.json(), answer.headers["X-Nomad-Index"]
        except aiohttp.ClientError, TimeoutError:
            await asyncio.sleep(RETRY_S)
        else:
            yield found


async def when_all_say(
    session: aiohttp.ClientSession,
    servers: Sequence[ServerProcess],
    path: str,
    is_so: Callable[[Any], bool],
    **query: str,
) -> float:
    """Wait until each server has given an answer that satisfies `is_so`.

    Returns the monotonic time at which the last server did.
    """

    async def wait(server: ServerProcess) -> None:
        async for found in answers(session, server.files.url + path, **query):
            if is_so(found):
                return

    await asyncio.gather(*map(wait, servers))
    return time.monotonic()


class Verdicts(NamedTuple):
    """The numbers of nodes that were suspected (`unreachable`), and marked down, at least once."""

    suspected: int
    down: int


class _NodeEvent(msgspec.Struct, rename="pascal"):
    message: str
    timestamp: datetime


class _Node(msgspec.Struct, rename="pascal"):
    events: list[_NodeEvent]


async def find_verdicts(
    address: str,
    node_ids: Collection[str],
    since: datetime,
    tls: ssl.SSLContext | None = None,
) -> Verdicts:
    """Count the nodes that were suspected or marked down at any time from `since` on.

    The counts come from the node events, read afterwards. Unlike polling, that costs nothing during
    the measurement, and misses no short-lived status.
    """
    said: list[set[str]] = []

    async def read(node_id: str) -> None:
        body = await server.send(Request("GET", f"/v1/node/{node_id}?stale"))
        events = msgspec.json.decode(body, type=_Node).events
        said.append({one.message for one in events if one.timestamp >= since})

    with closing(Connections(address, tls)) as server:
        await in_parallel(map(read, node_ids), CLIENTS)
    return Verdicts(
        suspected=sum(SUSPECTED in one for one in said),
        down=sum(HEARTBEAT_MISSED in one for one in said),
    )
