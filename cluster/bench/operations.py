"""The benchmarks `start`, `rolling` and `scale`, which measure starts, restarts and snapshots."""

import asyncio
import itertools
import json
import random
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from statistics import median
from typing import Any, Final, NamedTuple

import aiohttp

from cluster.bench.cluster import (
    BATCH_NODES,
    ROLES,
    SERVING_S,
    BenchCluster,
    answer_to,
    eligibility_writes,
    laid_out_cluster,
    running_python,
)
from cluster.bench.load import BUFFER_BYTES, Load, LoadPlan, Request
from cluster.bench.nomad import NOMAD, NomadCluster
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from cluster.checkers.growth import disk_mib, memory_mib
from nodestate.local.processes import ServerFiles, stop_all, take_free_ports

START_POLL_S: Final = 0.002
FOR_A_TEST: Final = """\
from nodestate.testing import running_cluster
with running_cluster():
    print(flush=True)
"""

WRITERS: Final = 8
WRITE_S_MAX: Final = 10.0
RETRY_S: Final = 0.01
CALM_S: Final = 2.0
ROLLING_NODES: Final = 500

SCALE_NODES: Final = 100_000
SCALE_POLL_S: Final = 0.02
REST_S: Final = 5.0
WATCHED_S: Final = 12.0
"""How long a server is watched for stalls. It sums up its metrics over intervals of ten seconds or
more."""
SNAPSHOT: Final = Request("GET", "/v1/operator/snapshot?stale")
LOOP_LAG: Final = "nodestate_process_loop_lag_seconds"
GC_PAUSE: Final = "nodestate_process_gc_pause_seconds"


def measure_start(report: Report, rounds: Rounds) -> None:
    """Time the start of a command, of `agent -dev`, and of a server for a test.

    Most of that time goes to Python's imports.
    """
    measure_in_rounds(report, rounds, partial(_play_start, 2 if rounds.is_quick else 5))


def _play_start(count: int, cluster: BenchCluster) -> Round:
    cluster.start()
    # Python imports from its directory first, whatever checkout `PYTHONPATH` names.
    options: dict[str, Any] = {"cwd": "/", "env": cluster.leader.environment}
    is_nomad = isinstance(cluster, NomadCluster)
    program = [str(NOMAD)] if is_nomad else [sys.executable, "-m", "nodestate"]
    status = [*program, "node", "status", f"-address=http://{cluster.address()}"]
    seconds: defaultdict[str, list[float]] = defaultdict(list)
    for _ in range(1 + count):
        began_s = time.monotonic()
        subprocess.check_output(status, **options)
        seconds["command"].append(time.monotonic() - began_s)
        if is_nomad:
            continue
        (port,) = take_free_ports(1)
        address, began_s = f"127.0.0.1:{port}", time.monotonic()
        agent = ("agent", "-dev", f"-port={port}", "-log-level=error")
        with running_python("-m", "nodestate", *agent, **options):
            answered_s = _answered_at(address, "/v1/nodes", START_POLL_S)
            seconds["start_dev"].append(answered_s - began_s)
        began_s = time.monotonic()
        with running_python("-c", FOR_A_TEST, **options) as (_, output):
            assert output.readline(), "the test's server did not start"
            seconds["start_for_test"].append(time.monotonic() - began_s)
            output.read()  # until it has cleaned up
    titles = {
        "command": "node status: start to end",
        "start_dev": "agent -dev: start to first answer",
        "start_for_test": "testing.running_cluster: start to ready",
    }
    # The first run compiles what is not compiled yet.
    return {
        name: Measured(titles[name], median(each[1:]) * 1e3, "ms")
        for name, each in seconds.items()
    }


def _answered_at(address: str, path: str, poll_s: float) -> float:
    """Poll a path until it answers 200, and return the time of that answer."""
    end_s = time.monotonic() + 2 * SERVING_S
    while time.monotonic() < end_s:
        with suppress(OSError), answer_to(Request("GET", path), address):
            return time.monotonic()
        time.sleep(poll_s)  # nothing tells when another process listens
    raise TimeoutError(f"{address} does not answer {path}")


def measure_rolling(report: Report, *, is_quick: bool) -> None:
    """Measure what writers notice when the servers are restarted one by one."""
    with laid_out_cluster() as cluster:
        cluster.start()
        cluster.register(range(ROLLING_NODES))
        rolling = _RollingRestart(cluster)
        for _ in range(1 if is_quick else 2):
            asyncio.run(rolling.run())
    for role, gaps_s in rolling.gaps_s.items():
        title = f"rolling restart, longest pause of writes by {WRITERS} clients"
        report.add("rolling_restart_gap", title, max(gaps_s) * 1e3, "ms", role)
    for name, what in (
        ("refused", "connections refused"),
        ("failed", "writes that failed or were not answered"),
        ("acknowledged", "writes acknowledged"),
    ):
        count = len(rolling.moments_s[name])
        report.add(
            f"rolling_restart_{name}", f"rolling restart, {what}", count, "", "any"
        )


class _RollingRestart:
    """Restarts the servers one by one while clients write, and records what the clients notice.

    `moments_s` has the times at which writes ended, by outcome. `gaps_s` has the longest pause of
    writes during each restart, by the role of the restarted server.
    """

    def __init__(self, cluster: BenchCluster) -> None:
        self.cluster = cluster
        self.moments_s: defaultdict[str, list[float]] = defaultdict(list)
        self.gaps_s: defaultdict[str, list[float]] = defaultdict(list)

    async def run(self) -> None:
        cluster = self.cluster
        async with asyncio.TaskGroup() as group:
            writers = [group.create_task(self._write(one)) for one in range(WRITERS)]
            await asyncio.sleep(CALM_S)
            await cluster.find_leader()
            for process in (*cluster.followers, cluster.leader):
                await cluster.find_leader()
                role, began_s = cluster.role(process), time.monotonic()
                await asyncio.to_thread(process.stop)
                process.start()
                await cluster.find_leader()
                done_s = self.moments_s["acknowledged"]
                self.gaps_s[role].append(longest_gap(done_s, began_s, time.monotonic()))
                await asyncio.sleep(CALM_S)
            for writer in writers:
                writer.cancel()

    async def _write(self, node: int) -> None:
        """Toggle a node's eligibility through random servers; retry failures."""
        draw = random.Random(node)  # noqa: S311  no secrets
        write, next_write = eligibility_writes(node)
        timeout = aiohttp.ClientTimeout(total=WRITE_S_MAX)
        async with aiohttp.ClientSession(timeout=timeout) as session:
            while True:
                url = draw.choice(self.cluster.servers).url + write.path
                try:
                    # A POST: aiohttp would repeat a PUT by itself, uncounted.
                    async with session.post(url, data=write.body) as answer:
                        await answer.read()
                    outcome = "acknowledged" if answer.status == 200 else "failed"
                except aiohttp.ClientConnectorError:
                    outcome = "refused"
                except aiohttp.ClientError, TimeoutError:
                    outcome = "failed"
                self.moments_s[outcome].append(time.monotonic())
                if outcome == "acknowledged":
                    write, next_write = next_write, write
                else:
                    await asyncio.sleep(RETRY_S)


def longest_gap(moments: Sequence[float], began: float, ended: float) -> float:
    points = [began, *(one for one in moments if began < one < ended), ended]
    return max(later - earlier for earlier, later in itertools.pairwise(points))


def measure_scale(report: Report, *, is_quick: bool) -> None:
    """Measure what 100,000 nodes cost: memory, disk, snapshots and a restart."""
    count = SCALE_NODES // 10 if is_quick else SCALE_NODES
    with laid_out_cluster() as cluster:
        cluster.start()
        scale = _Scale(report, cluster, count)
        title = f"registered in batches of {BATCH_NODES}, 1 client"
        scale.add(
            "registrations", title, cluster.register(range(count)), "/s", "leader"
        )
        scale.sizes("before a restart")
        for role in ROLES:
            scale.snapshots(role)
        scale.restart()
        scale.sizes("after a restart")


class _Scale(NamedTuple):
    report: Report
    cluster: BenchCluster
    nodes: int

    def add(self, name: str, title: str, value: float, unit: str, where: str) -> None:
        title = f"{self.nodes:,} nodes, {title}"
        self.report.add(f"scale_{name}", title, value, unit, where)

    def sizes(self, when: str) -> None:
        time.sleep(REST_S)  # memory is measured at rest
        for process in self.cluster.processes:
            where = f"{self.cluster.role(process)} {process.files.name}"
            memory, disk = memory_mib(process.pid), disk_mib(process.files.data_dir)
            self.add("memory_pss", f"memory {when}, PSS", memory, "MB", where)
            self.add("disk", f"data directory {when}", disk, "MB", where)

    def snapshots(self, role: str) -> None:
        """Measure the longest stalls at rest, and while snapshots are written.

        The server samples the lag of its event loop only now and then. A client that sends requests
        all the time sees every stall, plus the delays that the machine adds. The measurement at
        rest shows those delays alone.
        """
        address = self.cluster.address(role)
        count, size, seconds = 0, 0, 0.0
        probe = LoadPlan([Request("GET", "/v1/status/leader")], seconds=WATCHED_S)
        self.cluster.get("/v1/metrics", role)  # begins a new interval
        self.stalls("rest", "at rest", asyncio.run(probe.run_sockets(address)), role)
        with ThreadPoolExecutor(1) as thread:
            asking = thread.submit(asyncio.run, probe.run_sockets(address))
            while not (count and asking.done()):
                began_s = time.monotonic()
                with answer_to(SNAPSHOT, address) as answer:
                    size = sum(map(len, iter(partial(answer.read, BUFFER_BYTES), b"")))
                count, seconds = count + 1, time.monotonic() - began_s
        when = f"while snapshots are written ({count})"
        self.stalls("snapshot", when, asking.result(), role)
        self.add("snapshot_size", "snapshot", size / 2**20, "MB", role)
        self.add("snapshot_time", "snapshot made and sent", seconds, "s", role)

    def stalls(self, name: str, when: str, probed: Load, role: str) -> None:
        samples = json.loads(self.cluster.get("/v1/metrics", role))["Samples"]
        longest_ms = {sample["Name"]: sample["Max"] * 1e3 for sample in samples}
        for what, title, value in (
            ("stall_seen", "longest answer to a client", probed.longest_ms),
            (
                "loop_lag",
                "longest lag of the event loop",
                longest_ms.get(LOOP_LAG, 0.0),
            ),
            ("gc_pause", "longest garbage collection", longest_ms.get(GC_PAUSE, 0.0)),
        ):
            self.add(f"{name}_{what}", f"{title} {when}", value, "ms", role)

    def restart(self) -> None:
        def wait(files: ServerFiles) -> list[float]:
            paths = (
                "/v1/nodes?per_page=1&consistent=false",
                "/v1/nodes?per_page=1&consistent",
            )
            return [_answered_at(files.http, path, SCALE_POLL_S) for path in paths]

        stop_all(self.cluster.processes, within_s=SERVING_S)
        began_s = time.monotonic()
        for process in self.cluster.processes:
            process.start()
        with ThreadPoolExecutor(len(self.cluster.servers)) as threads:
            read_s, level_s = zip(*threads.map(wait, self.cluster.servers), strict=True)
        asyncio.run(self.cluster.find_leader())
        for name, title, at_s in (
            ("first", "start until the first server reads", min(read_s)),
            ("all", "start until all servers read", max(read_s)),
            ("level", "start until all servers are level", max(level_s)),
        ):
            self.add(f"restart_{name}", title, at_s - began_s, "s", "all")
