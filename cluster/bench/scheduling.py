"""The benchmark `scheduling`: times the `steps` at each scale and on each compared system.

It also reports how the times grow with the scale. A step that exceeds its time limit leaves its
cluster busy. So the next step gets a new cluster, on which the steps that it needs are run again.

A server's memory is the median of the three idle servers, without mapped files.
"""

import asyncio
import time
from collections.abc import Collection, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import uvloop

from cluster.bench import slices
from cluster.bench.cluster import (
    SERVING_S,
    THIS,
    BenchCluster,
    Sides,
    cpu_s_of,
    node_path,
)
from cluster.bench.load import Connections, Load, Request
from cluster.bench.report import Figure, Report
from cluster.bench.rounds import Measured, add_median
from cluster.bench.steps import STAGES, STEPS, Run
from cluster.checkers.growth import memory_mib
from nodestate.local.processes import ServerProcess, stop_all

NODES: Final = 1000
"""The number of nodes, N, at scale 1. The stage `million` has half as many."""
NODES_MIN: Final = 10
DEFAULT_STEPS: Final = tuple(
    name for name in STEPS if name not in {"start_first_drain", "million"}
)
LIMIT_S: Final = 150.0
WITHOUT_LEADER: Final = frozenset({"restart", "failover"})
PROBE: Final = Request("GET", node_path(1))
PROBE_PAUSE_S: Final = 0.01
REST_S: Final = 0.2
REST_S_MAX: Final = 10.0
REST_SHARE: Final = 0.25
"""The servers are at rest when together they use less than this share of a core."""
SLICE_MS_MAX: Final = 20
KIB: Final = 1024
CPU_USERS: Final = ("leader", "servers", "clients")
COMPARED: Final = (*STEPS, "_cpu_leader", "_cpu_servers", "_memory", "_read_p99")
"""The figures whose names have one of these endings are compared between scales and sides."""


class Plan(NamedTuple):
    """The scales and steps to measure, and the number of rounds; `limit_s` bounds each step."""

    scales: Sequence[float]
    steps: Collection[str]
    limit_s: float
    starts: int = 1
    has_slices: bool = False


def measure_scheduling(report: Report, sides: Sides, plan: Plan) -> None:
    """Run the plan's rounds, and report the median of each figure.

    Ratios and growth factors are computed within each round, and then treated like any other
    figure.
    """
    if plan.starts == 1:
        _measure_round(report, sides, plan)
        return
    rounds: list[Report] = []
    try:
        for start in range(plan.starts):
            print(f"  round {start + 1} of {plan.starts}", flush=True)
            rounds.append(Report())
            _measure_round(rounds[-1], sides, plan)
            sides = dict(reversed([*sides.items()]))
    finally:
        print("  medians", flush=True)
        _add_medians(report, rounds)


def _add_medians(report: Report, rounds: Sequence[Report]) -> None:
    alike: dict[tuple[str, str], list[Figure]] = {}
    for one in rounds:
        report.failures += one.failures
        for figure in one.figures:
            alike.setdefault((figure.name, figure.where), []).append(figure)
    for (name, where), found in alike.items():
        values = [Measured(one.title, one.value, one.unit, one.bound) for one in found]
        add_median(report, name, where, values)


def _measure_round(report: Report, sides: Sides, plan: Plan) -> None:
    wanted = {*plan.steps, *(one for name in plan.steps for one in STEPS[name].needs)}
    order = list(sides)
    rows: dict[tuple[str, str, str], dict[int, Figure]] = {}
    for stage, steps in STAGES.items():
        if not (names := [name for name in steps if name in wanted]):
            continue
        for scale in plan.scales:
            nodes = max(NODES_MIN, round(NODES * scale / (1 + (stage == "million"))))
            for side in order:
                played = _Stage(report, sides, side, nodes, plan)
                played.run(names)
                for (name, title), figure in played.compared.items():
                    rows.setdefault((name, title, side), {})[nodes] = figure
            order.reverse()
    for (name, title, side), by_nodes in rows.items():
        few, many = min(by_nodes), max(by_nodes)
        if few < many and by_nodes[few].unit in {"s", "ms"}:
            text = f"{title}: growth from {few:,} to {many:,} nodes"
            _add_ratio(report, f"{name}_growth", text, by_nodes[many], by_nodes[few])
        for size, other in by_nodes.items():
            if side != THIS and (own := rows.get((name, title, THIS), {}).get(size)):
                _add_ratio(report, f"{own.name}_ratio", own.title, own, other)
    figures = {(one.name, one.where): one for one in report.figures}
    for (name, side), first in figures.items():
        paced = figures.get((name.replace("start_first", "paced"), side))
        if paced and "start_first_drain_cpu_servers" in name:
            title = f"{first.title}, to that of a paced drain"
            _add_ratio(report, f"{name}_to_paced", title, first, paced)


def _add_ratio(report: Report, name: str, title: str, a: Figure, b: Figure) -> None:
    if b.value and not (a.bound and b.bound):
        where = a.where if a.where == b.where else f"{a.where} / {b.where}"
        bound = "under" if b.bound else a.bound
        report.add(name, title, a.value / b.value, "x", where, bound=bound)


class _Stage:
    """Runs and measures the steps of one of the `STAGES`, on one compared system at one scale."""

    def __init__(
        self, report: Report, sides: Sides, side: str, nodes: int, plan: Plan
    ) -> None:
        self.report = report
        self.lay_out = sides[side]
        self.side = side
        self.nodes = nodes
        self.limit_s = plan.limit_s
        self.has_slices = plan.has_slices
        self.compared: dict[tuple[str, str], Figure] = {}
        """The figures that are used in ratios, by their name and title without the number of
        nodes."""
        self._added: set[str] = set()
        self._playing = ""
        self._other_steps: set[str] = set()

    def run(self, names: Sequence[str]) -> None:
        left, self._other_steps = list(names), STEPS.keys() - names
        while left:
            self._playing = left[0]
            try:
                with self.lay_out() as cluster:
                    self._run_on(cluster, left)
            except Exception as error:  # noqa: BLE001  the other figures are still wanted
                self.report.fail(self._note(self._playing, f"failed: {error!r:.400}"))
            for name in list(left):
                if self._playing in {name, *STEPS[name].needs}:
                    left.remove(name)
                    if name != self._playing:
                        print(f"  {self._note(name, 'not run')}", flush=True)

    def _note(self, name: str, text: str) -> str:
        return f"{self._title(STEPS[name].title)} [{self.side}]: {text}"

    def _run_on(self, cluster: BenchCluster, left: list[str]) -> None:
        """Run steps on a cluster and remove them from `left`, until a step exceeds its limit."""
        cluster.open_rpc()
        if self.has_slices:
            cluster.note_turns()
        cluster.start()
        empty_mib = memory_at_rest_mib(cluster)
        cluster.register(range(self.nodes))
        fleet_mib, played = memory_at_rest_mib(cluster), set[str]()
        while left:
            name = next((n for n in STEPS[left[0]].needs if n not in played), left[0])
            self._playing = name
            if name == "restart":
                stop_all(cluster.processes, within_s=SERVING_S)
            if not uvloop.run(self._play(cluster, name)):
                return
            played.add(name)
            if name == left[0]:
                del left[0]
            if name == "failover":  # the last of its stage
                return
            mib = memory_at_rest_mib(cluster)
            if name == "one_job":
                each = (fleet_mib - empty_mib) * KIB / self.nodes
                self._add("memory_node", "memory for a node", each, "KB")
                each = (mib - fleet_mib) * KIB / (5 * self.nodes)
                self._add("memory_allocation", "memory for an allocation", each, "KB")
            if name in {"system_job", "restart", "million"}:
                title = f"memory of a server after {STEPS[name].title}"
                self._add(f"{name}_memory", title, mib, "MB")

    async def _play(self, cluster: BenchCluster, name: str) -> bool:
        """Run a step and report its figures; return whether it finished within the time limit."""
        step, reads_s = STEPS[name], list[float]()
        before_s: Sequence[float] = ()
        with ExitStack() as stack:
            if name not in WITHOUT_LEADER:
                await cluster.find_leader()
                before_s = _cpu_s(cluster)
                probing = asyncio.create_task(_probe(cluster.address(), reads_s))
                stack.callback(probing.cancel)
            run = Run(cluster, self.nodes)
            stack.callback(run.leader.close)
            playing = asyncio.ensure_future(step.play(run))
            await asyncio.wait([playing], timeout=self.limit_s)
            if playing.cancel():
                bound, seconds = "over", self.limit_s
            else:
                playing.result()
                bound, seconds = "", run.ended_s - run.began_s
        self._add(name, step.title, seconds, "s", bound=bound)
        if before_s:
            self._add_costs(name, before_s, _cpu_s(cluster), reads_s, bound)
            if cluster.turn_paths:
                self._add_slices(name, cluster, run.began_s)
        if name == "million":
            for role, processes in _by_role(cluster).items():
                peak_mib = max(_peak_memory_mib(one.pid) for one in processes)
                title = f"{step.title}: peak RSS of the {role}"
                self._add(f"million_peak_{role}", title, peak_mib, "MB")
        return not bound

    def _add_slices(self, name: str, cluster: BenchCluster, since_s: float) -> None:
        for role, processes in _by_role(cluster).items():
            paths = (cluster.turn_paths[one.files.name] for one in processes)
            turns_ms = [ms for path in paths for ms in slices.turns_ms(path, since_s)]
            stem = f"{name}_turns_{role}"
            title = f"{STEPS[name].title}: turns of the event loop of the {role}"
            longest_ms = max(turns_ms, default=slices.NOTED_MS_MIN)
            bound = "" if turns_ms else "under"
            self._add(
                f"{stem}_longest", f"{title}, longest", longest_ms, "ms", bound=bound
            )
            count = sum(ms > SLICE_MS_MAX for ms in turns_ms)
            self._add(f"{stem}_over", f"{title} over {SLICE_MS_MAX} ms", count, "")

    def _add_costs(
        self,
        name: str,
        before_s: Sequence[float],
        after_s: Sequence[float],
        reads_s: Sequence[float],
        bound: str,
    ) -> None:
        step = STEPS[name]
        for whose, then, now in zip(CPU_USERS, before_s, after_s, strict=True):
            title = f"{step.title}: processor time of the {whose}"
            self._add(f"{name}_cpu_{whose}", title, now - then, "s", bound=bound)
        reads = Load()
        reads.set_latencies(reads_s)
        for what, ms in (("p99", reads.p99_ms), ("longest", reads.longest_ms)):
            title = f"{step.title}: reading one node meanwhile, {what}"
            self._add(f"{name}_read_{what}", title, ms, "ms")

    def _title(self, title: str) -> str:
        return f"N = {self.nodes:,}, {title}"

    def _add(
        self,
        name: str,
        title: str,
        value: float,
        unit: str,
        *,
        bound: str = "",
    ) -> None:
        """Report a figure, unless its step is only being repeated to prepare for another step."""
        if name not in self._added and self._playing not in self._other_steps:
            self._added.add(name)
            sized = f"scheduling_{name}_{self.nodes}", self._title(title)
            self.report.add(*sized, value, unit, self.side, bound=bound)
            if name.endswith(COMPARED):
                self.compared[f"scheduling_{name}", title] = self.report.figures[-1]


async def _probe(address: str, took_s: list[float]) -> None:
    """Read one node again and again, and append each latency to `took_s`.

    The time spent on failed reads is added to the latency of the next successful read.
    """
    with closing(Connections(address)) as server:
        asked_s = time.monotonic()
        while True:
            with suppress(OSError):
                await server.send(PROBE)
                took_s.append(time.monotonic() - asked_s)
                asked_s = time.monotonic() + PROBE_PAUSE_S
            await asyncio.sleep(PROBE_PAUSE_S)


def _by_role(cluster: BenchCluster) -> dict[str, list[ServerProcess]]:
    return {"leader": [cluster.leader], "followers": cluster.followers}


def _cpu_s(cluster: BenchCluster) -> tuple[float, float, float]:
    return cpu_s_of(cluster.leader.pid), cluster.cpu_s(), time.process_time()


def memory_at_rest_mib(cluster: BenchCluster) -> float:
    """Wait until the servers are idle, at most `REST_S_MAX`, and return their median memory.

    Mapped files are left out, because Nomad maps its log.
    """
    end_s = time.monotonic() + REST_S_MAX
    while time.monotonic() < end_s:
        before_s = cluster.cpu_s()
        time.sleep(REST_S)
        if cluster.cpu_s() - before_s <= REST_SHARE * REST_S:
            break
    return median(memory_mib(one.pid, "Anonymous") for one in cluster.processes)


def _peak_memory_mib(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text(encoding="ascii")
    return int(status.partition("VmHWM:")[2].split()[0]) / KIB
