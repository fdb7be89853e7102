"""The benchmark `reads`: reads of one node that name no mode, from one client and from many.

Such a read sees every acknowledged write. Nomad's followers pass the read on to their leader, which
answers without asking the others. The servers take no writes meanwhile.
"""

from functools import partial
from itertools import product
from typing import Final

from cluster.bench.cluster import ROLES, BenchCluster, node_path
from cluster.bench.load import LoadPlan, Request
from cluster.bench.report import Report, clients_text
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds

NODES: Final = 1024
CLIENTS: Final = (1, 64)
WARM_UP_S: Final = 0.5
LOAD_S: Final = 2.0


def measure_reads(report: Report, rounds: Rounds) -> None:
    measure_in_rounds(report, rounds, partial(_play, min(LOAD_S, rounds.limit_s)))


def _play(load_s: float, cluster: BenchCluster) -> Round:
    cluster.start()
    cluster.register(range(NODES))
    reads = [Request("GET", node_path(0))]
    found = {}
    for role, clients in product(ROLES, CLIENTS):
        cluster.load(LoadPlan(reads, clients, min(WARM_UP_S, load_s)), role)
        load = cluster.load(LoadPlan(reads, clients, load_s), role)
        assert not load.failed, f"{load.failed} requests failed"
        title = f"reads of one node at a {role}, {clients_text(clients)}"
        found[f"reads_{role}_{clients}"] = Measured(title, load.per_second, "/s")
    return found
