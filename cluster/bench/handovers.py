"""The benchmark `handovers`: whether a cluster with many nodes keeps its leader on a busy machine.

A handover is a transfer of leadership. The nodes register first, while the servers have long
timeouts, and each server writes a snapshot of the nodes. Then the servers are stopped, busy loops
begin, and the servers start again with default settings. After the restart, the nodes send
heartbeats in turn.

- The restart lasts until every server has answered a stale read of the last node. Its processor
  time is the mean of what each server had used when it answered, and depends less on the machine's
  other work than the duration does.
- The leader is then asked three times to hand over. A leader is counted once it has started its
  services, so a cluster that loses no leader by accident counts four. The number of terms also
  includes failed elections.
- Iterations of the event loop are timed in processor time (see `slices`), from the first handover
  on.

A cluster that finds no leader within a step's time limit is still measured.
"""

import asyncio
import itertools
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from statistics import mean
from typing import Final, NamedTuple

import aiohttp

from cluster.bench import slices
from cluster.bench.cluster import (
    BATCH_NODES,
    SERVING_S,
    BenchCluster,
    cpu_s_of,
    node_path,
    registrations,
    running_python,
)
from cluster.bench.liveness import BUSY_LOOP
from cluster.bench.load import Request
from cluster.bench.node_watchers import PATIENT_SETTINGS, register_through_followers
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from cluster.workload.fleet import secret_id
from nodestate.local.ending import ClusterError
from nodestate.local.probe import ask_leader, ask_standing, open_session
from nodestate.local.processes import ServerProcess, stop_all

HANDOVERS: Final = 3
HANDOVER_S_MAX: Final = 30.0
"""How long the request for a handover is retried, while there is no leader or the handover
fails."""
HEARTBEATS_PER_S: Final = 50
"""The rate of heartbeats that a large fleet sends with default settings."""
POLL_S: Final = 0.1
BATCHES_MIN: Final = 10
"""The minimum number of batches in which the nodes are registered. It equals the lowest
`snapshot_entries` that a server accepts."""
SERVICES_STARTED: Final = "leader services started"
_NO_ANSWER: Final = (aiohttp.ClientError, TimeoutError)


class Sizes(NamedTuple):
    """The fleet sizes to measure, the number of busy loops, and the time between handovers.

    `term_s` is how long each leader is left alone: enough for its services to run once.
    """

    nodes: Sequence[int]
    busy_loops: int
    term_s: float


FULL: Final = Sizes(nodes=(100_000,), busy_loops=2, term_s=15.0)
QUICK: Final = Sizes(nodes=(2000,), busy_loops=0, term_s=2.0)


def measure_handovers(report: Report, rounds: Rounds, sizes: Sizes) -> None:
    for nodes in sizes.nodes:
        if nodes < BATCHES_MIN:
            raise ClusterError(f"the part handovers needs at least {BATCHES_MIN} nodes")
        batches = registrations(range(nodes), min(BATCH_NODES, nodes // BATCHES_MIN))
        play = partial(_play, sizes, nodes, batches, rounds.limit_s)
        measure_in_rounds(report, rounds, play)


def _play(
    sizes: Sizes,
    nodes: int,
    batches: Sequence[Request],
    limit_s: float,
    cluster: BenchCluster,
) -> Round:
    asyncio.run(_register(cluster, batches, limit_s))
    stop_all(cluster.processes, within_s=SERVING_S)
    print(f"    {nodes:,} nodes are registered", flush=True)
    cluster.use_default_ttls()
    cluster.note_turns()
    with ExitStack() as loops:
        for _ in range(sizes.busy_loops):
            loops.enter_context(running_python(*BUSY_LOOP))
        found = asyncio.run(_Trial(cluster, nodes, limit_s).play(sizes.term_s))
    setting = f"{nodes:,} nodes, {sizes.busy_loops} busy loops"
    return {
        f"handovers_{nodes}_{name}": one._replace(title=f"{setting}: {one.title}")
        for name, one in found.items()
    }


async def _register(
    cluster: BenchCluster, batches: Sequence[Request], limit_s: float
) -> None:
    """Start the servers, register the nodes, and wait until each server has a snapshot.

    The settings make each server write a single snapshot, during the last few batches. With default
    settings, the share of the nodes that a restart replays from the journal would differ from run
    to run. The journal would also keep all registrations, unlike the journal of a fleet at rest.
    """
    settings = PATIENT_SETTINGS | {
        "NODESTATE_SNAPSHOT_ENTRIES": str(len(batches)),
        "NODESTATE_SNAPSHOT_BYTES": str(1 << 40),
        "NODESTATE_SNAPSHOT_TAIL_ENTRIES": str(BATCHES_MIN),
    }
    for process in cluster.processes:
        process.start(settings)
    await cluster.find_leader()
    await register_through_followers(cluster, batches)
    async with asyncio.timeout(limit_s):
        for server in cluster.servers:
            while not any(server.data_dir.rglob("snapshot-*.snap")):  # noqa: ASYNC110  no event announces the file
                await asyncio.sleep(POLL_S)
    await cluster.find_leader()


class _Trial:
    """Measures a restart and the handovers, on a stopped cluster whose nodes are registered."""

    def __init__(self, cluster: BenchCluster, nodes: int, limit_s: float) -> None:
        self._cluster = cluster
        self._nodes = nodes
        self._limit_s = limit_s
        self._figures: dict[str, Measured] = {}

    async def play(self, term_s: float) -> Round:
        at_start = self._leader_counts()
        async with open_session() as session, asyncio.TaskGroup() as group:
            await self._restart(session)
            beating = group.create_task(self._send_heartbeats(session, group))
            await asyncio.sleep(term_s)
            first_term = await self._highest_term(session)
            before = self._leader_counts()
            since_s = time.monotonic()
            accepted_count = 0
            for _ in range(HANDOVERS):
                if await self._hand_over(session):
                    accepted_count += 1
                await asyncio.sleep(term_s)
            term_count = await self._highest_term(session) - first_term
            beating.cancel()
        after = self._leader_counts()
        leader_count = sum(after.values()) - sum(at_start.values())
        title = f"leaders after a start and {HANDOVERS} handovers"
        self._figures["leaders"] = Measured(title, leader_count, "")
        title = "handovers that were answered with success"
        self._figures["accepted"] = Measured(title, accepted_count, "")
        title = "terms that began from the first handover on"
        self._figures["terms"] = Measured(title, term_count, "")
        new_leaders = [name for name in after if after[name] > before[name]]
        self._add_longest_turn(new_leaders, since_s)
        return self._figures

    async def _restart(self, session: aiohttp.ClientSession) -> None:
        began_s = time.monotonic()
        end_s = began_s + self._limit_s

        async def cpu_s_until_read(process: ServerProcess) -> float:
            url = f"{process.files.url}{node_path(self._nodes - 1)}?stale"
            while time.monotonic() < end_s:
                with suppress(*_NO_ANSWER):
                    async with session.get(url) as answer:
                        if answer.status == 200:
                            break
                assert process.is_running, "a server has ended"
                await asyncio.sleep(POLL_S)
            return cpu_s_of(process.pid)

        self._cluster.start_processes()
        cpu_s = await asyncio.gather(*map(cpu_s_until_read, self._cluster.processes))
        took_s = time.monotonic() - began_s
        bound = "over" if took_s >= self._limit_s else ""
        title = "restart, until all servers read"
        self._figures["restart"] = Measured(title, took_s, "s", bound)
        title = "restart, processor time of a server"
        self._figures["restart_cpu"] = Measured(title, mean(cpu_s), "s", bound)

    async def _send_heartbeats(
        self, session: aiohttp.ClientSession, group: asyncio.TaskGroup
    ) -> None:
        """Send heartbeats to the servers in turn, without waiting for their answers."""

        async def send(number: int, server_url: str) -> None:
            url = f"{server_url}{node_path(number)}/heartbeat"
            with suppress(*_NO_ANSWER):
                async with session.put(
                    url, json={"SecretID": secret_id(number)}
                ) as answer:
                    await answer.read()

        servers = itertools.cycle(self._cluster.servers)
        for number in itertools.cycle(range(self._nodes)):
            group.create_task(send(number, next(servers).url))
            await asyncio.sleep(1 / HEARTBEATS_PER_S)

    async def _hand_over(self, session: aiohttp.ClientSession) -> bool:
        """Ask the leader to transfer leadership, with retries; return whether it did in time."""
        end_s = time.monotonic() + HANDOVER_S_MAX
        # A request that is given up and repeated would hand over twice.
        timeout = aiohttp.ClientTimeout(total=HANDOVER_S_MAX)
        while time.monotonic() < end_s:
            leader = await ask_leader(session, self._cluster.servers)
            if leader is not None:
                url = f"{leader.url}/v1/operator/raft/transfer-leadership"
                with suppress(*_NO_ANSWER):
                    async with session.put(url, timeout=timeout) as answer:
                        if answer.status == 200:
                            return True
            await asyncio.sleep(POLL_S)
        return False

    async def _highest_term(self, session: aiohttp.ClientSession) -> int:
        """Return the highest term that a server reports; ask again while none answers."""
        async with asyncio.timeout(self._limit_s):
            while True:
                asked = (
                    ask_standing(session, one.url) for one in self._cluster.servers
                )
                term = max(one.term for one in await asyncio.gather(*asked))
                if term:
                    return term
                await asyncio.sleep(POLL_S)

    def _leader_counts(self) -> dict[str, int]:
        """Return how often each server has started the leader's services, by server name."""
        return {
            one.files.name: one.log_text().count(SERVICES_STARTED)
            for one in self._cluster.processes
        }

    def _add_longest_turn(self, names: Sequence[str], since_s: float) -> None:
        paths = [self._cluster.turn_paths[name] for name in names]
        if not paths:
            return
        turns_ms = [ms for path in paths for ms in slices.turns_ms(path, since_s)]
        longest_ms = max(turns_ms, default=slices.NOTED_MS_MIN)
        bound = "" if turns_ms else "under"
        title = "longest turn of a server that became leader"
        self._figures["turn"] = Measured(title, longest_ms, "ms", bound)
