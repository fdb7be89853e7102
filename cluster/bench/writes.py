"""The benchmark `writes`: the rate and the latency of writes from one client and from many.

Its timed loads are long enough to include the history's database transactions, which the short
rounds of the benchmark `loads` may miss. Then 64 clients send each kind of write to the same 3,072
empty nodes. The number of these writes is fixed, so that all compared systems begin the next kind
with the same state. Last, the clients evaluate new nodes that have work: only for such nodes does
Nomad write an evaluation to its log.

With `--versus no-history`, the ratio of the p99 shows what the history costs.
"""

import asyncio
import json
from contextlib import closing
from functools import partial
from typing import Final

from cluster.bench.cluster import BenchCluster, eligibility_writes, node_path, put
from cluster.bench.load import Load, LoadPlan, Request, in_parallel
from cluster.bench.report import Report, clients_text
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from cluster.bench.scheduling import memory_at_rest_mib
from cluster.bench.steps import Run
from cluster.workload.fleet import node_id

CLIENTS: Final = (1, 64, 256)
NODES_PER_LOAD: Final = 1024
"""The number of nodes that one load of writes changes. It is a multiple of each number in
`CLIENTS`, so each client has its own nodes, and each write is a change."""
LOAD_S: Final = 7.0
QUICK_LOAD_S: Final = 2.0
KIND_CLIENTS: Final = 64
BUSY_NODES: Final = 512
EVALUATIONS_PER_BUSY_NODE: Final = 12
PLACING_S_MAX: Final = 300.0
DRAIN_DEADLINE_NS: Final = 3600 * 10**9
HISTORY_PATH: Final = "/v1/history?per_page=1"


def measure_writes(report: Report, rounds: Rounds) -> None:
    load_s = min(QUICK_LOAD_S if rounds.is_quick else LOAD_S, rounds.limit_s)
    measure_in_rounds(report, rounds, partial(_play, load_s))


def _play(load_s: float, cluster: BenchCluster) -> Round:
    cluster.start()
    node_count = len(CLIENTS) * NODES_PER_LOAD
    cluster.register(range(node_count))
    found: dict[str, Measured] = {}
    for number, clients in enumerate(CLIENTS):
        writes = eligibility_writes(number * NODES_PER_LOAD, NODES_PER_LOAD)
        load = _run(cluster, LoadPlan(writes, clients, load_s), "/v1/nodes")
        title = f"eligibility writes, {clients_text(clients)}"
        found |= _figures(f"writes_{clients}", title, load)
    # The timed loads have left some nodes ineligible.
    reopening = eligibility_writes(0, node_count)[node_count:]
    reopened = cluster.load(LoadPlan(reopening, KIND_CLIENTS))
    assert not reopened.failed, "not every node was made eligible"
    for kind, (writes, list_path) in writes_by_kind(node_count).items():
        load = _run(cluster, LoadPlan(writes, KIND_CLIENTS), list_path)
        title = f"kind {kind}, {clients_text(KIND_CLIENTS)}"
        found |= _figures(f"writes_{kind}", title, load)
    load = _evaluate_busy_nodes(cluster, range(node_count, node_count + BUSY_NODES))
    title = f"kind evaluate, nodes with work, {clients_text(KIND_CLIENTS)}"
    found |= _figures("writes_evaluate_busy", title, load)
    check_history(cluster)
    return found


def _evaluate_busy_nodes(cluster: BenchCluster, numbers: range) -> Load:
    """Register new nodes, place work on them, and measure requests to evaluate them.

    Each node gets a job of its own, so that each request creates one evaluation.
    """

    async def place(run: Run, number: int) -> None:
        pin = {
            "LTarget": "${node.unique.id}",
            "Operand": "=",
            "RTarget": node_id(number),
        }
        await run.place({f"on-{number}": 1}, Constraints=[pin])

    async def place_all() -> None:
        run = Run(cluster, len(numbers))
        with closing(run.leader):
            async with asyncio.timeout(PLACING_S_MAX):
                await in_parallel((place(run, one) for one in numbers), KIND_CLIENTS)

    cluster.register(numbers)
    asyncio.run(place_all())
    writes = [Request("PUT", f"{node_path(one)}/evaluate") for one in numbers]
    plan = LoadPlan(writes * EVALUATIONS_PER_BUSY_NODE, KIND_CLIENTS)
    return _run(cluster, plan, "/v1/evaluations")


def writes_by_kind(node_count: int) -> dict[str, tuple[list[Request], str]]:
    """Return the writes of each kind, with the path of the list that they change.

    The kinds are in the order in which they are measured. Evaluating an empty node changes no list,
    and Nomad answers such a request without writing to its log.
    """
    paths = [node_path(number) for number in range(node_count)]
    variables = [
        put(f"/v1/var/bench/{number}", Items={"value": value})
        for value in ("first", "second")
        for number in range(node_count)
    ]
    spec = {"Deadline": DRAIN_DEADLINE_NS}
    return {
        "eligibility": (eligibility_writes(0, node_count), "/v1/nodes"),
        "evaluate": ([Request("PUT", f"{one}/evaluate") for one in paths] * 2, ""),
        "variable": (variables, "/v1/vars"),
        "drain": ([put(f"{one}/drain", DrainSpec=spec) for one in paths], "/v1/nodes"),
        "purge": ([Request("PUT", f"{one}/purge") for one in paths], "/v1/nodes"),
    }


def _run(cluster: BenchCluster, plan: LoadPlan, list_path: str) -> Load:
    """Wait until the servers are idle, and then send the plan's writes and measure them.

    If `list_path` is given, each write must raise the index of that list.
    """
    memory_at_rest_mib(cluster)
    before_index = cluster.index()
    before_s = cluster.cpu_s()
    # Not with wrk, whose connections take their requests from one list.
    load = asyncio.run(plan.run_sockets(cluster.address()))
    load.cpu_s = cluster.cpu_s() - before_s
    assert not load.failed, f"{load.failed} writes failed"
    if list_path:
        # If a write changes nothing, Nomad answers it without writing to its log.
        entry_count = cluster.index(list_path) - before_index
        assert entry_count >= load.answers, "a write changed nothing"
    return load


def _figures(prefix: str, title: str, load: Load) -> dict[str, Measured]:
    return {
        f"{prefix}_{name}": Measured(f"{title}: {what}", value, unit)
        for name, what, value, unit in (
            ("rate", "rate", load.per_second, "/s"),
            ("p50", "p50", load.p50_ms, "ms"),
            ("p99", "p99", load.p99_ms, "ms"),
            ("cpu", "processor time each, on all servers", load.cpu_ms_each, "ms"),
        )
    }


def check_history(cluster: BenchCluster) -> None:
    """Fail if the history has lost changes: a server that drops them would merely look faster."""
    try:
        page = json.loads(cluster.get(HISTORY_PATH))
    except OSError as error:
        # Nomad has no such path, and a server whose history is off says so.
        if str(error).startswith((f"{HISTORY_PATH}: 404", f"{HISTORY_PATH}: 501")):
            return
        raise
    assert not page["Problem"], page["Problem"]
    assert not page["Gaps"], "the history has gaps"
