"""Measures a burst of writers that wait for their answers, on servers with slow disks.

These steps of the benchmark `overload` count the writers that are served, and the living nodes that
are wrongly suspected or marked down.

All writers begin at once, at the leader, and each registers one external node. A raw writer has a
connection of its own, and never retries. The other writers use this checkout's `Client` with its
defaults and all servers' addresses: one `Client` each, or one for all. The servers have their
default settings. Nomad is not measured, because it has no external nodes. The steps need Linux.
"""

import asyncio
import gc
import itertools
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AsyncExitStack, closing
from datetime import UTC, datetime
from enum import Enum
from functools import partial
from typing import Final, NamedTuple

import uvloop

from cluster.bench import slow_disk
from cluster.bench.cluster import BenchCluster, put
from cluster.bench.comparisons import NOMAD
from cluster.bench.liveness import LIVING
from cluster.bench.load import header_of, read_body
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from cluster.bench.simulators import Simulators, find_verdicts, within
from nodestate.client import Client
from nodestate.config.settings import split_address
from nodestate.errors import NodestateError, OutcomeUnknownError

WRITERS: Final = 3000
AGENTS: Final = 100
AFTERMATH_S: Final = 30.0
"""The pause after the burst. If a node's agent lost the servers during the burst, the node is
marked down within this time."""
STARTS_PER_ITERATION: Final = 500
"""How many writers begin in one iteration of the event loop. If all began together, that iteration
could outlast their connect timeout. Real writers have processors of their own."""
QUICK_SCALE: Final = 0.05

_Machine = Mapping[str, object]


class _WriteResult(Enum):
    SERVED = "served"
    REFUSED = "refused"
    UNKNOWN = "outcome unknown"


_Writer = Callable[[_Machine], Coroutine[None, None, _WriteResult]]


async def _write_raw(address: str, machine: _Machine) -> _WriteResult:
    try:
        reader, writer = await asyncio.open_connection(*split_address(address))
    except OSError:
        return _WriteResult.REFUSED
    with closing(writer):
        writer.write(put("/v1/nodes", Node=machine).to_bytes(address))
        try:
            head = await reader.readuntil(b"\r\n\r\n")
            await read_body(reader, head)
        except OSError, asyncio.IncompleteReadError:
            return _WriteResult.UNKNOWN
    if head.startswith(b"HTTP/1.1 200"):
        return _WriteResult.SERVED
    if header_of(head, b"x-nodestate-outcome") == "unknown":
        return _WriteResult.UNKNOWN
    return _WriteResult.REFUSED


async def _write_through(client: Client, machine: _Machine) -> _WriteResult:
    try:
        await client.nodes.register_external(machine)
    except OutcomeUnknownError:
        return _WriteResult.UNKNOWN
    except NodestateError:
        return _WriteResult.REFUSED
    return _WriteResult.SERVED


class _Burst(NamedTuple):
    """One variant of the burst, in which the writers share `client_count` instances of `Client`.

    With a count of 0, each writer sends its request on a raw connection.
    """

    title: str
    client_count: int


BURSTS: Final = {
    "patient-raw": _Burst("raw", 0),
    "patient-clients": _Burst("a Client each", WRITERS),
    "patient-shared": _Burst("one Client", 1),
}


async def _send(writers: Sequence[_Writer], count: int) -> Counter[_WriteResult]:
    tasks = []
    async with asyncio.TaskGroup() as group:
        for number, write in zip(range(count), itertools.cycle(writers)):
            machine = {"Name": f"machine{number}", "External": True}
            tasks.append(group.create_task(write(machine)))
            if number % STARTS_PER_ITERATION == 0:
                await asyncio.sleep(0)
    return Counter(task.result() for task in tasks)


def measure_burst(name: str, report: Report, rounds: Rounds) -> None:
    scale = QUICK_SCALE if rounds.is_quick else 1
    sides = {one: side for one, side in rounds.sides.items() if one != NOMAD}
    measure_in_rounds(
        report,
        rounds._replace(sides=sides),
        lambda cluster: uvloop.run(_play(name, cluster, scale, rounds.limit_s)),
    )


async def _play(
    name: str, cluster: BenchCluster, scale: float, limit_s: float
) -> Round:
    burst = BURSTS[name]
    count = round(WRITERS * scale)
    cluster.use_default_ttls()
    for server in cluster.processes:
        server.start(command=slow_disk.command_of(server.files.command))
    await cluster.find_leader()
    simulators = Simulators(cluster)
    async with simulators.running(), AsyncExitStack() as stack:
        living = await simulators.join(round(AGENTS * scale), LIVING, limit_s)
        await cluster.find_leader()
        urls = [one.files.url for one in (cluster.leader, *cluster.followers)]
        writers: list[_Writer] = [
            partial(_write_through, await stack.enter_async_context(Client(urls)))
            for _ in range(min(count, burst.client_count))
        ] or [partial(_write_raw, cluster.address())]
        gc.disable()  # a garbage collection of 3,000 clients would stall all writers
        stack.callback(gc.enable)
        first_term = cluster.term()
        began_at = datetime.now(UTC)
        began_s = time.monotonic()
        async with within(limit_s, "the burst"):
            counts = await _send(writers, count)
        took_s = time.monotonic() - began_s
        await asyncio.sleep(AFTERMATH_S * scale)
        verdicts = await find_verdicts(cluster.address(), living, began_at)

    title = f"{count:,} writers on slow disks, {burst.title}"
    return {
        f"overload_{name}_{key}": Measured(f"{title}: {what}", value, unit)
        for key, what, value, unit in (
            *((one.name.lower(), one.value, counts[one], "") for one in _WriteResult),
            ("took", "until the last answer", took_s, "s"),
            ("living_down", "living nodes down or disconnected", verdicts.down, ""),
            ("living_suspected", "living nodes suspected", verdicts.suspected, ""),
            ("elections", "elections", cluster.term() - first_term, ""),
        )
    }
