"""`scripts/lab bench --against PATH`: this checkout beside another, in one run.

Machines differ from hour to hour, so both clusters are up at once and take the same
loads in turn, the first one in one round being the second in the next. Two clusters of
the same code differ by 5 to 10 percent for as long as they run, so every few rounds are
with new ones. Figures are medians over all rounds, the ratio that of the rounds' ratios:
only it means something.
"""

import contextlib
import itertools
import statistics
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from cluster.bench.cluster import (
    BenchCluster,
    Sizes,
    clients_text,
    eligibility_writes,
    finish,
    laid_out_cluster,
    register_in_batches,
    registration,
    shown,
)
from cluster.bench.load import (
    LoadFigures,
    LoadPlan,
    Request,
    run_client,
    run_for_a_time,
)
from cluster.bench.report import Figure
from cluster.ending import ClusterError
from cluster.fleet import make_fleet

THIS: Final = "this"
OTHER: Final = "against"
CLIENTS: Final = (1, 64, 256)
NODES_PER_RUN: Final = 300
REGISTRATIONS: Final = 1500
ROUNDS: Final = 2
FULL_STARTS: Final = 6
QUICK_STARTS: Final = 1
LOAD_S: Final = 1.5


def run_against(path: Path, *, json_path: Path | None, is_quick: bool) -> int:
    """Compare write throughput with another checkout's; return the exit code."""
    if not (path / "nodestate" / "__main__.py").is_file():
        raise ClusterError(f"{path} is no checkout of nodestate")
    figures = [shown(figure) for figure in _compare(path.resolve(), is_quick=is_quick)]
    return finish(figures, Sizes(), json_path)


def _compare(path: Path, *, is_quick: bool) -> Iterator[Figure]:
    environments = {THIS: None, OTHER: {"PYTHONPATH": str(path)}}
    found: dict[tuple[str, str], dict[str, list[Turn]]] = {}
    for start in range(QUICK_STARTS if is_quick else FULL_STARTS):
        order = list(environments.items())[:: 1 if start % 2 == 0 else -1]
        with contextlib.ExitStack() as stack:
            sides = {
                side: stack.enter_context(laid_out_cluster(environment=environment))
                for side, environment in order
            }
            for names, turns in _take_all_turns(sides):
                of_sides = found.setdefault(names, {THIS: [], OTHER: []})
                for side, more in turns.items():
                    of_sides[side] += more
    for (name, title), of_sides in found.items():
        yield from figures_of(name, title, of_sides)


def _take_all_turns(
    sides: dict[str, BenchCluster],
) -> Iterator[tuple[tuple[str, str], dict[str, list["Turn"]]]]:
    """Start both clusters; yield each kind of load, by name and title, and its turns."""
    nodes = ROUNDS * len(CLIENTS) * NODES_PER_RUN
    for cluster in sides.values():
        cluster.start()
        register_in_batches(cluster.leader, range(nodes))
    shares = itertools.count()
    for clients in CLIENTS:
        title = f"eligibility writes, {clients_text(clients)}"
        names = (f"eligibility_writes_{clients}", title)
        yield names, _take_turns(sides, _Flips(clients, shares))
    names = ("registrations_64", "registrations, 64 clients")
    yield names, _take_turns(sides, _Registrations(nodes))


class _Flips:
    """Loads that close and open nodes, each its own ones."""

    def __init__(self, clients: int, shares: Iterator[int]) -> None:
        self._clients = clients
        self._shares = shares
        self._requests: Sequence[Request] = ()

    def next_round(self) -> None:
        """Go on to nodes that were not written to yet; both sides write to the same."""
        first = next(self._shares) * NODES_PER_RUN
        self._requests = eligibility_writes(range(first, first + NODES_PER_RUN))

    def run(self, cluster: BenchCluster) -> LoadFigures:
        """Load the leader."""
        return run_for_a_time(
            LoadPlan(
                address=cluster.leader.http,
                connections=self._clients,
                requests=self._requests,
                seconds=LOAD_S,
            )
        )


class _Registrations:
    """Loads that register new nodes one by one."""

    def __init__(self, first: int) -> None:
        self._next = first
        self._requests: Sequence[Request] = ()

    def next_round(self) -> None:
        """Go on to nodes that are not registered yet."""
        fleet = make_fleet(range(self._next, self._next + REGISTRATIONS))
        self._next += REGISTRATIONS
        self._requests = [registration([node]) for node in fleet]

    def run(self, cluster: BenchCluster) -> LoadFigures:
        """Load the leader."""
        plan = LoadPlan(
            address=cluster.leader.http, connections=64, requests=self._requests
        )
        return run_client(plan)


class Turn(msgspec.Struct, frozen=True):
    """One load on one side, and the processor time that all servers took for it."""

    load: LoadFigures
    cpu_s: float

    @property
    def cpu_ms_each(self) -> float:
        """Return the processor time of one write on all servers."""
        return self.cpu_s * 1e3 / max(1, self.load.answers - self.load.refused)


def _take_turns(
    sides: dict[str, BenchCluster], load: _Flips | _Registrations
) -> dict[str, list[Turn]]:
    turns: dict[str, list[Turn]] = {side: [] for side in sides}
    for count in range(ROUNDS):
        load.next_round()
        order = list(sides)[:: 1 if count % 2 == 0 else -1]
        for side in order:
            # An election since the last load moves it to the new leader.
            sides[side].find_leader()
            before_s = sides[side].cpu_s()
            figures = load.run(sides[side])
            turns[side].append(Turn(figures, sides[side].cpu_s() - before_s))
    return turns


def figures_of(name: str, title: str, turns: dict[str, list[Turn]]) -> Iterator[Figure]:
    """Yield both sides' medians and their ratios, and failures if there were any.

    Processor time says the same as the rate where that is what a write waits for, and
    does not mind what else the machine does.
    """
    for side in (THIS, OTHER):
        yield from _side_figures(f"{name}_{side}", title, turns[side], side)
    pairs = list(zip(turns[THIS], turns[OTHER], strict=True))
    rates = [a.load.per_second / b.load.per_second for a, b in pairs]
    costs = [a.cpu_ms_each / b.cpu_ms_each for a, b in pairs if b.cpu_s]
    for what, title_end, ratios in (
        ("ratio", "this by the other", rates),
        ("cpu_ratio", "processor time, this by the other", costs),
    ):
        if ratios:
            yield Figure(
                name=f"{name}_{what}",
                title=f"{title}: {title_end}",
                value=statistics.median(ratios),
                unit="x",
                where="both",
            )


def _side_figures(
    name: str, title: str, turns: Sequence[Turn], side: str
) -> Iterator[Figure]:
    loads = [turn.load for turn in turns]
    yield Figure(
        name=name,
        title=title,
        value=statistics.median(load.per_second for load in loads),
        unit="/s",
        where=side,
        p50_ms=statistics.median(load.p50_ms for load in loads),
        p99_ms=statistics.median(load.p99_ms for load in loads),
    )
    yield Figure(
        name=f"{name}_cpu",
        title=f"{title}: processor time each, on all servers",
        value=statistics.median(turn.cpu_ms_each for turn in turns),
        unit="ms",
        where=side,
    )
    failed = sum(load.refused + load.broken for load in loads)
    if failed:
        yield Figure(
            name=f"{name}_failed",
            title=f"{title}: failed",
            value=failed,
            unit="",
            where=side,
        )
