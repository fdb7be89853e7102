"""The benchmark `dispatch`: what one more dispatched job costs a real agent that has run many.

Each compared system has its own agent and three servers. The agent really runs every child job.

The bytes are those that the agent's connections receive, including headers and heartbeats.
Processor time is measured for the agent's own process, without its helper processes, and for all
servers. Both times include what the processes would have used at rest anyway. The benchmark needs
Linux and `ss`.
"""

import json
import re
import subprocess
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

from cluster.bench.cluster import BenchCluster, cpu_s_of, put
from cluster.bench.idle_tasks import running_agent, wait_for
from cluster.bench.nomad import NomadCluster
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds, ratio
from nodestate.local.ending import ClusterError


class Sizes(NamedTuple):
    """The numbers of child jobs that the benchmark runs.

    `sample_count` children are measured after `few` have finished, and again after `many`. Each
    measurement follows a pause of `settle_s`, in which the agent removes the earlier children's
    directories.
    """

    few: int
    many: int
    sample_count: int
    settle_s: float


FULL: Final = Sizes(few=300, many=3000, sample_count=40, settle_s=20.0)
QUICK: Final = Sizes(few=1, many=10, sample_count=1, settle_s=0.5)
AT_ONCE_MAX: Final = 20
"""The maximum number of unfinished child jobs between two measurements."""
QUIET_S: Final = 0.5
"""The pause after each measured child: long enough for the agent to read back its own report."""
JOB: Final = "child"
FIGURES: Final = {
    "bytes": ("sent to the agent", "kB"),
    "agent_cpu": ("processor time of the agent", "ms"),
    "servers_cpu": ("processor time of all servers", "ms"),
    "seconds": ("from dispatch until dead", "s"),
}
_CONNECTION: Final = re.compile(r":(\d+) +\S+:(\d+) *\n.*?bytes_received:(\d+)")


def measure_dispatch(report: Report, rounds: Rounds) -> None:
    sizes = QUICK if rounds.is_quick else FULL
    measure_in_rounds(report, rounds, partial(_play, sizes, rounds.limit_s))


def _play(sizes: Sizes, limit_s: float, cluster: BenchCluster) -> Round:
    cluster.open_rpc()
    cluster.start()
    is_nomad = isinstance(cluster, NomadCluster)
    with (
        tempfile.NamedTemporaryFile(prefix="nodestate-bench-runs-") as runs,
        running_agent(cluster, is_nomad=is_nomad) as agent,
    ):
        node = _Node(cluster, agent, Path(runs.name))
        figures: dict[str, Measured] = {}
        for count in (sizes.few, sizes.many):
            title, began_s = f"until {count:,} children have run", time.monotonic()
            try:
                node.run_until(count, AT_ONCE_MAX, began_s + limit_s)
                filled = Measured(title, time.monotonic() - began_s, "s")
                time.sleep(sizes.settle_s)  # the children's clean-up is not measured
                costs = node.costs(sizes.sample_count, time.monotonic() + limit_s)
            except TimeoutError:
                over = Measured(title, limit_s, "s", "over")
                return figures | {f"dispatch_fill_{count}": over}
            node.check()
            figures[f"dispatch_fill_{count}"] = filled
            for name, (what, unit) in FIGURES.items():
                title = f"a child after {count:,}: {what}"
                figures[f"dispatch_{name}_{count}"] = Measured(title, costs[name], unit)
    for name, (what, _) in FIGURES.items():
        few, many = (figures[f"dispatch_{name}_{n}"] for n in (sizes.few, sizes.many))
        title = f"a child after {sizes.many:,} / after {sizes.few:,}: {what}"
        if growth := ratio(title, many, few):
            figures[f"dispatch_{name}_growth"] = growth
    return figures


def received_by(agent: psutil.Process) -> dict[tuple[int, int], int]:
    """Return the bytes received on each of the agent's connections, by local and remote port.

    Both ports are needed because other connections may share the local port. The counts come from
    the kernel, since Nomad's agent would bypass a counting relay.
    """
    connections = agent.net_connections("tcp")
    own = {
        (one.laddr[1], one.raddr[1])
        for one in connections
        if one.status == psutil.CONN_ESTABLISHED
    }
    shown = subprocess.check_output(["/usr/bin/env", "ss", "-tinH"], text=True)
    counts = {
        (int(local), int(remote)): int(count)
        for local, remote, count in _CONNECTION.findall(shown)
    }
    return {ports: counts[ports] for ports in own & counts.keys()}


class _Node:
    """Runs child jobs on the node of one real agent, and measures their cost.

    The constructor waits until the node is ready, and registers the parameterized job. Each child
    appends one byte to the file `runs`.
    """

    def __init__(
        self, cluster: BenchCluster, agent: psutil.Process, runs: Path
    ) -> None:
        self._cluster = cluster
        self._agent = agent
        self._runs = runs
        self._count = 0
        self._received: dict[tuple[int, int], int] = {}
        wait_for(self._is_ready, agent, "a ready node")
        task = {
            "Name": JOB,
            "Driver": "raw_exec",
            "Config": {"command": "/bin/sh", "args": ["-c", f"echo >>{runs}"]},
            "Resources": {"CPU": 10, "MemoryMB": 10},
            "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1},
        }
        group = {"Name": JOB, "EphemeralDisk": {"SizeMB": 10}, "Tasks": [task]}
        job = {"ID": JOB, "Type": "batch", "TaskGroups": [group]}
        cluster.send(put("/v1/jobs", Job=job | {"ParameterizedJob": {}}))

    def run_until(self, count: int, at_once: int, deadline_s: float) -> None:
        """Dispatch jobs until a total of `count` are dead; raise `TimeoutError` at the deadline."""
        index = 0
        while time.monotonic() < deadline_s:
            summary = self._read(f"/v1/job/{JOB}/summary?index={index}&wait=1s")
            index = summary["ModifyIndex"]
            dead_count = (summary["Children"] or {}).get("Dead", 0)
            if dead_count >= count:
                return
            while self._count < min(count, dead_count + at_once):
                self._cluster.send(put(f"/v1/job/{JOB}/dispatch"))
                self._count += 1
        raise TimeoutError

    def costs(self, count: int, deadline_s: float) -> dict[str, float]:
        """Run `count` more children, one at a time, and return the mean costs of a child."""
        before, seconds = self._totals(), 0.0
        after = before
        for _ in range(count):
            began_s = time.monotonic()
            self.run_until(self._count + 1, 1, deadline_s)
            seconds += time.monotonic() - began_s
            time.sleep(QUIET_S)  # the agent reads its own last report
            # Read after every child: a connection's byte count is lost when it closes.
            after = self._totals()
        spent = {name: after[name] - before[name] for name in after}
        return {name: x / count for name, x in (spent | {"seconds": seconds}).items()}

    def check(self) -> None:
        """Raise unless each child has run once, and the servers still have them all."""
        listed = self._read("/v1/allocations?task_states=false")
        complete = sum(one["ClientStatus"] == "complete" for one in listed)
        run_count = self._runs.stat().st_size
        if not complete == run_count == self._count:
            raise ClusterError(
                f"of {self._count} children {run_count} ran, and {complete} are complete"
            )

    def _totals(self) -> dict[str, float]:
        self._received |= received_by(self._agent)
        return {
            "bytes": sum(self._received.values()) / 1e3,
            "agent_cpu": cpu_s_of(self._agent.pid) * 1e3,
            "servers_cpu": self._cluster.cpu_s() * 1e3,
        }

    def _is_ready(self) -> bool:
        return any(one["Status"] == "ready" for one in self._read("/v1/nodes"))

    def _read(self, path: str) -> Any:
        return json.loads(self._cluster.get(path))
