"""Part `writes`: the rate and the latency of writes from one client and from many.

Its loads are long enough to contain the history's transactions, which the short rounds of
`loads` may miss.

With `--versus no-history`, the ratio of the p99 shows what the history costs.
"""

import asyncio
import json
from functools import partial
from typing import Final

from cluster.bench.cluster import BenchCluster, eligibility_writes
from cluster.bench.load import LoadPlan
from cluster.bench.report import Report, clients_text
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from cluster.bench.scheduling import memory_at_rest_mib

CLIENTS: Final = (1, 64, 256)
NODES_PER_LOAD: Final = 1024
"""A multiple of `CLIENTS`: each client then has its own nodes, and each write is a change."""
LOAD_S: Final = 12.0
QUICK_LOAD_S: Final = 3.0
HISTORY_PATH: Final = "/v1/history?per_page=1"


def measure_writes(report: Report, rounds: Rounds) -> None:
    load_s = min(QUICK_LOAD_S if rounds.is_quick else LOAD_S, rounds.limit_s)
    measure_in_rounds(report, rounds, partial(_play, load_s))


def _play(load_s: float, cluster: BenchCluster) -> Round:
    cluster.start()
    cluster.register(range(len(CLIENTS) * NODES_PER_LOAD))
    found = {}
    for number, clients in enumerate(CLIENTS):
        memory_at_rest_mib(cluster)
        writes = eligibility_writes(number * NODES_PER_LOAD, NODES_PER_LOAD)
        before_index, before_s = cluster.index(), cluster.cpu_s()
        # Not with wrk, whose connections take their requests from one list.
        plan = LoadPlan(writes, clients, load_s)
        load = asyncio.run(plan.run_sockets(cluster.address()))
        load.cpu_s = cluster.cpu_s() - before_s
        assert not load.failed, f"{load.failed} writes failed"
        # Nomad answers a write that changes nothing without its log.
        assert cluster.index() - before_index >= load.answers, "a write changed nothing"
        title = f"eligibility writes, {clients_text(clients)}"
        for name, what, value, unit in (
            ("rate", "rate", load.per_second, "/s"),
            ("p50", "p50", load.p50_ms, "ms"),
            ("p99", "p99", load.p99_ms, "ms"),
            ("cpu", "processor time each, on all servers", load.cpu_ms_each, "ms"),
        ):
            found[f"writes_{clients}_{name}"] = Measured(
                f"{title}: {what}", value, unit
            )
    check_history(cluster)
    return found


def check_history(cluster: BenchCluster) -> None:
    """Fail if the history has lost changes: that would pass for speed."""
    try:
        page = json.loads(cluster.get(HISTORY_PATH))
    except OSError as error:
        # Nomad has no such path, and a server whose history is off says so.
        if str(error).startswith((f"{HISTORY_PATH}: 404", f"{HISTORY_PATH}: 501")):
            return
        raise
    assert not page["Problem"], page["Problem"]
    assert not page["Gaps"], "the history has gaps"
