"""The benchmark `history`: the time to read a history of a million changes, and its size on disk.

A comparison of several systems uses fewer changes, so that it has time for several rounds.

The time for a page of one node's history is the median over nodes that are each read once. Every
entry of such a page lies in a different chunk of the history file, which is the worst case.
"""

import json
import time
from functools import partial
from statistics import median
from typing import Final, NamedTuple

from cluster.bench.cluster import BenchCluster, cpu_s_of, eligibility_writes, node_path
from cluster.bench.load import LoadPlan
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from cluster.bench.scheduling import memory_at_rest_mib
from cluster.checkers.growth import MIB


class HistorySizes(NamedTuple):
    """The size of the history: the number of nodes, and the changes of each node.

    `changes` must be even, and enough to fill a page of the node's history.
    """

    nodes: int
    changes: int


FULL: Final = HistorySizes(5000, 200)
COMPARED: Final = HistorySizes(5000, 30)
QUICK: Final = HistorySizes(1000, 22)
CLIENTS: Final = 64
PAGE_ENTRIES: Final = 20
PAGES: Final = 50
LISTS: Final = 3


def measure_history(report: Report, rounds: Rounds) -> None:
    """Toggle the eligibility of all nodes many times, and then read the leader's history."""
    sizes = COMPARED
    if len(rounds.sides) == 1:
        sizes, rounds = FULL, rounds._replace(starts=1)
    measure_in_rounds(
        report, rounds, partial(_play, QUICK if rounds.is_quick else sizes)
    )


def _play(sizes: HistorySizes, cluster: BenchCluster) -> Round:
    cluster.start()
    cluster.register(range(sizes.nodes))
    first_index = cluster.index()
    writes = eligibility_writes(0, sizes.nodes)
    # All nodes become ineligible before any becomes eligible, or a late write would change nothing.
    for half in [writes[: sizes.nodes], writes[sizes.nodes :]] * (sizes.changes // 2):
        assert not cluster.load(LoadPlan(half, CLIENTS)).failed, "a write failed"
    cluster.get("/v1/operator/snapshot")  # a snapshot writes the history first
    memory_at_rest_mib(cluster)

    title = f"{sizes.nodes * sizes.changes:,} changes of {sizes.nodes:,} nodes"
    files = cluster.leader.files.data_dir.glob("history.sqlite*")
    mib = sum(one.stat().st_size for one in files) / MIB
    found = {"history_disk": Measured(f"{title}: disk", mib, "MB")}
    page = json.loads(cluster.get(f"{node_path(1)}/history"))
    assert not page["Gaps"], "the history has gaps"
    assert len(page["Entries"]) == PAGE_ENTRIES, "a node's page is not full"

    middle = (first_index + cluster.index()) // 2
    nodes = [node_path(number * sizes.nodes // PAGES) for number in range(PAGES)]
    for name, what, paths in (
        ("page", "a page of one node's history", [f"{n}/history" for n in nodes]),
        ("all_page", "a page of all history", ["/v1/history"] * PAGES),
        (
            "node_then",
            "one node at the first index",
            [f"{one}?at_index={first_index}" for one in nodes],
        ),
        (
            "list_first",
            "all nodes at the first index",
            [f"/v1/nodes?at_index={first_index}"] * LISTS,
        ),
        (
            "list_middle",
            "all nodes at the middle index",
            [f"/v1/nodes?at_index={middle}"] * LISTS,
        ),
    ):
        before_s = cpu_s_of(cluster.leader.pid)
        took_ms = median(_took_ms(cluster, path) for path in paths)
        cpu_ms = (cpu_s_of(cluster.leader.pid) - before_s) * 1e3 / len(paths)
        found[f"history_{name}"] = Measured(f"{title}: {what}", took_ms, "ms")
        found[f"history_{name}_cpu"] = Measured(
            f"{title}: {what}, processor time", cpu_ms, "ms"
        )
    return found


def _took_ms(cluster: BenchCluster, path: str) -> float:
    began_s = time.monotonic()
    cluster.get(path)
    return (time.monotonic() - began_s) * 1e3
