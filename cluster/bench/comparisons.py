"""Compares clusters by sending them the same loads in turn: `--against`, `--versus` and `acls`.

All clusters run at the same time, and take turns to get a load first. Two clusters of the same code
differ by 5 to 10 percent for as long as they run, so all clusters are replaced every few rounds. A
reported ratio is the median of the rounds' ratios. A busy machine distorts processor time less than
it distorts rates.
"""

import asyncio
import itertools
import json
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from statistics import median
from typing import Final

from cluster.bench.cluster import (
    ROLES,
    THIS,
    BenchCluster,
    Sides,
    eligibility_writes,
    laid_out_cluster,
    node_path,
    put,
    registrations,
)
from cluster.bench.load import Load, LoadPlan, Request
from cluster.bench.report import Report, clients_text
from cluster.bench.requests import SETTLE_S, WATCHED_NODE, wake_watchers
from cluster.workload.fleet import secret_id

NOMAD: Final = "nomad"
CLIENTS: Final = 64
AGAINST_CLIENTS: Final = (1, 64, 256)
AGAINST_ROUNDS: Final = 2
AGAINST_LOAD_S: Final = 1.5
AGAINST_NODES_PER_LOAD: Final = 512
"""The number of nodes that one load of writes changes. It must be a multiple of each number of
clients. Otherwise two clients share a node, and some writes change nothing."""
REGISTRATIONS: Final = 1500
WATCHERS: Final = 1000
ACL_NODES: Final = 1000
ACL_NODES_PER_LOAD: Final = 128
ACL_ROUNDS: Final = 3
ACL_LOAD_S: Final = 1.0
ACL_STARTS_QUICK: Final = 2
POLICIES: Final = {
    "nodes": 'node { policy = "write" } agent { policy = "read" }',
    "jobs": 'namespace "default" { policy = "write" } namespace "prod-*" '
    '{ policy = "read" } namespace "*" { capabilities = ["list-jobs"] }',
}


class Trial:
    """One kind of load in a comparison: its plan for each round, and each cluster's results."""

    def __init__(self, name: str, title: str, role: str = "leader") -> None:
        self.name, self.title, self.role = name, title, role
        self.plans: list[LoadPlan] = []
        self.loads: defaultdict[str, list[Load]] = defaultdict(list)
        self.is_in_nomad = True
        """Whether Nomad's HTTP API has the request."""

    def ratios(self, side: str, other: str) -> tuple[list[float], list[float]]:
        """Return each round's ratio of rates, and of processor time per request."""
        pairs = list(zip(self.loads[side], self.loads[other], strict=True))
        return (
            [a.per_second / b.per_second for a, b in pairs],
            [a.cpu_ms_each / b.cpu_ms_each for a, b in pairs if b.cpu_s],
        )


def _take_turns(
    trials: Sequence[Trial],
    sides: Sides,
    *,
    starts: int,
    prepare: Callable[[str, BenchCluster], None],
) -> None:
    """Run the trials on the sides' clusters in turn, with new clusters for each of the `starts`.

    `prepare` is called with each cluster once it serves requests.
    """
    order = list(sides)
    for start in range(starts):
        print(f"  start {start + 1} of {starts}", flush=True)
        with ExitStack() as stack:
            clusters = {side: stack.enter_context(sides[side]()) for side in order}
            for side, cluster in clusters.items():
                cluster.start()
                prepare(side, cluster)
            for trial in trials:
                taking = [one for one in order if one != NOMAD or trial.is_in_nomad]
                for number, plan in enumerate(trial.plans):
                    for side in reversed(taking) if number % 2 else taking:
                        asyncio.run(clusters[side].find_leader())
                        trial.loads[side].append(clusters[side].load(plan, trial.role))
        order.reverse()


def compare_loads(report: Report, sides: Sides, *, starts: int) -> None:
    """Compare writes, reads and watchers with those of another checkout, or of Nomad."""
    trials, nodes = [], 0
    for clients in AGAINST_CLIENTS:
        title = f"eligibility writes, {clients_text(clients)}"
        trials.append(Trial(f"eligibility_writes_{clients}", title))
        for _ in range(AGAINST_ROUNDS):
            writes = eligibility_writes(nodes, AGAINST_NODES_PER_LOAD)
            trials[-1].plans.append(LoadPlan(writes, clients, AGAINST_LOAD_S))
            nodes += AGAINST_NODES_PER_LOAD
    for name, title, request in (
        ("node_reads", "reads of one node", Request("GET", node_path(0))),
        ("page_reads", "pages of 100 nodes", Request("GET", "/v1/nodes?per_page=100")),
        (
            "heartbeats",
            "heartbeats",
            put(f"{node_path(0)}/heartbeat", SecretID=secret_id(0)),
        ),
    ):
        trials.append(Trial(f"{name}_{CLIENTS}", f"{title}, {CLIENTS} clients"))
        trials[-1].is_in_nomad = request.method == "GET"
        trials[-1].plans += [
            LoadPlan([request], CLIENTS, AGAINST_LOAD_S)
        ] * AGAINST_ROUNDS
    trials.append(
        Trial(f"registrations_{CLIENTS}", f"registrations, {CLIENTS} clients")
    )
    trials[-1].is_in_nomad = False
    for first in range(nodes, nodes + AGAINST_ROUNDS * REGISTRATIONS, REGISTRATIONS):
        writes = registrations(range(first, first + REGISTRATIONS))
        trials[-1].plans.append(LoadPlan(writes, CLIENTS))
    woken_s = defaultdict(list)

    def prepare(side: str, cluster: BenchCluster) -> None:
        cluster.register(range(nodes))
        path = node_path(WATCHED_NODE)
        woken_s[side].append(wake_watchers(cluster, path, WATCHERS, "leader", SETTLE_S))

    _take_turns(trials, sides, starts=starts, prepare=prepare)
    for trial in trials:
        report_against(report, trial)
    for side, seconds in woken_s.items():
        title = f"last of {WATCHERS:,} watchers of one node has its answer"
        report.add(f"node_fanout_{side}", title, median(seconds) * 1e3, "ms", side)


def report_against(report: Report, trial: Trial) -> None:
    for side, loads in trial.loads.items():
        report.add_loads(f"{trial.name}_{side}", trial.title, side, *loads)
        title = f"{trial.title}: processor time each, on all servers"
        each_ms = median(load.cpu_ms_each for load in loads)
        report.add(f"{trial.name}_{side}_cpu", title, each_ms, "ms", side)
    for other in sorted(trial.loads.keys() - {THIS}):
        rates, costs = trial.ratios(THIS, other)
        for name, what, ratios in (
            ("ratio", "rate", rates),
            ("cpu_ratio", "processor time", costs),
        ):
            spread = f"{len(ratios)} rounds, {min(ratios):.2f} to {max(ratios):.2f}"
            title, where = f"{trial.title}: {what} ({spread})", f"{THIS} / {other}"
            report.add(f"{trial.name}_{name}", title, median(ratios), "x", where)


def measure_acls(report: Report, *, is_quick: bool) -> None:
    """Compare reads and writes with ACLs and without."""
    step, trials = ACL_NODES_PER_LOAD, []
    firsts = itertools.cycle(range(0, ACL_NODES - step, step))
    read = Request("GET", node_path(ACL_NODES - 1))
    for role in ROLES:
        reads = Trial("acl_reads", f"reads of one node, {CLIENTS} clients", role)
        writes = Trial("acl_writes", f"eligibility writes, {CLIENTS} clients", role)
        for first in itertools.islice(firsts, ACL_ROUNDS):
            reads.plans.append(LoadPlan([read], CLIENTS, ACL_LOAD_S))
            writes.plans.append(
                LoadPlan(eligibility_writes(first, step), CLIENTS, ACL_LOAD_S)
            )
        trials += [reads, writes]

    def prepare(side: str, cluster: BenchCluster) -> None:
        if side == "on":
            _use_client_token(cluster)
        cluster.register(range(ACL_NODES))

    with_acls = partial(laid_out_cluster, NODESTATE_ACL_ENABLED="true")
    sides: Sides = {"off": laid_out_cluster, "on": with_acls}
    starts = ACL_STARTS_QUICK if is_quick else 5
    _take_turns(trials, sides, starts=starts, prepare=prepare)
    for trial in trials:
        for side, loads in trial.loads.items():
            title = f"{trial.title}, ACLs {side}"
            report.add_loads(f"{trial.name}_{side}", title, trial.role, *loads)
        for name, what, ratios in (
            ("cost", "by the rate", trial.ratios("off", "on")[0]),
            (
                "cpu_cost",
                "in processor time of all servers",
                trial.ratios("on", "off")[1],
            ),
        ):
            title = f"{trial.title}: what ACLs cost, {what}"
            report.add(f"{trial.name}_{name}", title, median(ratios), "x", trial.role)


def _use_client_token(cluster: BenchCluster) -> None:
    """Give `cluster` a client token with policies of a usual size.

    A management token would need no policies, and so would hide their cost.
    """
    cluster.token = json.loads(cluster.send(put("/v1/acl/bootstrap")))["SecretID"]
    for name, rules in POLICIES.items():
        cluster.send(put(f"/v1/acl/policy/{name}", Name=name, Rules=rules))
    token = put("/v1/acl/token", Name="bench", Type="client", Policies=list(POLICIES))
    cluster.token = json.loads(cluster.send(token))["SecretID"]
