"""Part `history`: reading a history of a million changes, and the disk that it takes."""

import json
import time
from statistics import median
from typing import Final

from cluster.bench.cluster import (
    BenchCluster,
    eligibility_writes,
    laid_out_cluster,
    node_path,
)
from cluster.bench.load import LoadPlan
from cluster.bench.report import Report
from cluster.checkers.growth import MIB

NODES: Final = 5000
CHANGES: Final = 1_000_000
QUICK_CHANGES: Final = 20_000
CLIENTS: Final = 64
PAGES: Final = 50
LISTS: Final = 3


def measure_history(report: Report, *, is_quick: bool) -> None:
    """Close and open all nodes again and again, and then read from the leader."""
    writes = eligibility_writes(0, NODES)
    # All are closed before any is opened, or a late write would change nothing.
    halves = [LoadPlan(one, CLIENTS) for one in (writes[:NODES], writes[NODES:])]
    rounds = (QUICK_CHANGES if is_quick else CHANGES) // len(writes)
    with laid_out_cluster() as cluster:
        cluster.start()
        cluster.register(range(NODES))
        first_index = cluster.index()
        for plan in halves * rounds:
            assert not cluster.load(plan).failed, "a write failed"
        cluster.get("/v1/operator/snapshot")  # the history is written first
        count = rounds * len(writes)
        title = f"{count:,} changes of {NODES:,} nodes"
        files = cluster.leader.files.data_dir.glob("history.sqlite*")
        byte_count = sum(one.stat().st_size for one in files)
        report.add("history_disk", f"{title}: disk", byte_count / MIB, "MB", "leader")
        if json.loads(cluster.get("/v1/history?per_page=1"))["Gaps"]:
            report.fail(f"{title}: the history has gaps")

        middle = (first_index + cluster.index()) // 2
        nodes = [node_path(number * NODES // PAGES) for number in range(PAGES)]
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
            took_ms = median(_took_ms(cluster, path) for path in paths)
            report.add(f"history_{name}", f"{title}: {what}", took_ms, "ms", "leader")


def _took_ms(cluster: BenchCluster, path: str) -> float:
    began_s = time.monotonic()
    cluster.get(path)
    return (time.monotonic() - began_s) * 1e3
