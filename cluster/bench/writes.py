"""The benchmark `writes`: the rate and the latency of writes from one client and from many.

Its timed loads are long enough to include the history's database transactions, which the short
rounds of the benchmark `loads` may miss. Besides, 64 clients send each kind of write to the same
3,072 nodes, from their registration to their purge. The number of these writes is fixed, so that
all compared systems begin the next kind with the same state. The nodes are empty at first. Then
the kinds are measured again on new nodes, which a system job gives one allocation each. As in real
use, the purge follows the drain.

A kind's figures end with its last answer. They leave out the work that the servers do later, such
as scheduling, and the next kind waits until that work is done.

With `--versus no-history`, the ratio of the p99 shows what the history costs.
"""

import asyncio
import json
from contextlib import closing
from functools import partial
from typing import Final, NamedTuple

from cluster.bench.bare_load import Prepared, prepare_http, send_bare
from cluster.bench.cluster import BenchCluster, eligibility_writes, node_path, put
from cluster.bench.load import Load, LoadPlan, Request
from cluster.bench.report import Report, clients_text
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from cluster.bench.scheduling import memory_at_rest_mib
from cluster.bench.steps import Run, has_placed, job

CLIENTS: Final = (1, 64, 256)
NODES_PER_LOAD: Final = 1024
"""The number of nodes that one load of writes changes. It is a multiple of each number in
`CLIENTS`, so each client has its own nodes, and each write is a change."""
LOAD_S: Final = 7.0
QUICK_LOAD_S: Final = 2.0
KIND_CLIENTS: Final = 64
EVALUATIONS_PER_NODE: Final = 200
"""How often each node of the small fleet is evaluated."""
PLACING_S_MAX: Final = 300.0
DRAIN_DEADLINE_NS: Final = 3600 * 10**9
HISTORY_PATH: Final = "/v1/history?per_page=1"
NODES_PATH: Final = "/v1/nodes"
SYSTEM_JOB: Final = "system"


class _Kind(NamedTuple):
    """The writes of one kind, and the path of the list that each of them must change, if any."""

    name: str
    writes: Prepared
    list_path: str = NODES_PATH


def measure_writes(report: Report, rounds: Rounds) -> None:
    load_s = min(QUICK_LOAD_S if rounds.is_quick else LOAD_S, rounds.limit_s)
    measure_in_rounds(report, rounds, partial(_play, load_s))


def _play(load_s: float, cluster: BenchCluster) -> Round:
    cluster.start()
    count = len(CLIENTS) * NODES_PER_LOAD
    few = range(2 * count, 2 * count + KIND_CLIENTS)
    found = _measure_small_fleet(cluster, few)
    found |= _measure_empty_nodes(cluster, range(count), load_s)
    found |= _measure_busy_nodes(cluster, range(count, 2 * count))
    check_history(cluster)
    return found


def _measure_small_fleet(cluster: BenchCluster, numbers: range) -> dict[str, Measured]:
    """Register a few nodes, measure requests to evaluate them, and purge the nodes again.

    Nomad counts its nodes for each answer, so a large fleet hides how cheap this request is there.
    """
    paths = [node_path(number) for number in numbers]
    cluster.register(numbers)
    evaluations = [Request("PUT", f"{one}/evaluate") for one in paths]
    writes = prepare_http(cluster.address(), evaluations * EVALUATIONS_PER_NODE)
    load = _run(cluster, _Kind("evaluate", writes, ""), KIND_CLIENTS)
    for path in paths:
        cluster.send(Request("PUT", f"{path}/purge"))
    title = f"kind evaluate, only {len(paths)} nodes, {clients_text(KIND_CLIENTS)}"
    return _figures("writes_evaluate_small", title, load)


def _measure_empty_nodes(
    cluster: BenchCluster, numbers: range, load_s: float
) -> dict[str, Measured]:
    found = _measure(cluster, _Kind("register", cluster.prepare_registrations(numbers)))
    found |= _measure_timed_loads(cluster, load_s)
    # The timed loads have left some nodes ineligible.
    reopening = eligibility_writes(0, len(numbers))[len(numbers) :]
    reopened = cluster.load(LoadPlan(reopening, KIND_CLIENTS))
    assert not reopened.failed, "not every node was made eligible"
    # For an empty node, Nomad answers `evaluate` without writing to its log.
    for kind in _node_writes(cluster.address(), numbers, evaluations_path=""):
        found |= _measure(cluster, kind)
    return found | _measure(cluster, _variable_writes(cluster.address(), numbers))


def _measure_busy_nodes(cluster: BenchCluster, numbers: range) -> dict[str, Measured]:
    cluster.send(job(SYSTEM_JOB, 0, kind="system"))
    registering = _Kind("register", cluster.prepare_registrations(numbers))
    found = _measure(cluster, registering, is_busy=True)
    asyncio.run(_wait_until_idle(cluster, placed=len(numbers)))
    for kind in _node_writes(cluster.address(), numbers, "/v1/evaluations"):
        found |= _measure(cluster, kind, is_busy=True)
    return found


def _measure_timed_loads(cluster: BenchCluster, load_s: float) -> dict[str, Measured]:
    found: dict[str, Measured] = {}
    for number, clients in enumerate(CLIENTS):
        writes = eligibility_writes(number * NODES_PER_LOAD, NODES_PER_LOAD)
        kind = _Kind("eligibility", prepare_http(cluster.address(), writes))
        load = _run(cluster, kind, clients, load_s)
        title = f"eligibility writes, {clients_text(clients)}"
        found |= _figures(f"writes_{clients}", title, load)
    return found


def _node_writes(address: str, numbers: range, evaluations_path: str) -> list[_Kind]:
    """Return the kinds of write to registered nodes, in the order in which they are measured."""
    paths = [node_path(number) for number in numbers]
    changes = eligibility_writes(numbers.start, len(numbers))
    evaluations = [Request("PUT", f"{one}/evaluate") for one in paths] * 2
    spec = {"Deadline": DRAIN_DEADLINE_NS}
    drains = [put(f"{one}/drain", DrainSpec=spec) for one in paths]
    purges = [Request("PUT", f"{one}/purge") for one in paths]
    return [
        _Kind("eligibility", prepare_http(address, changes)),
        _Kind("evaluate", prepare_http(address, evaluations), evaluations_path),
        _Kind("drain", prepare_http(address, drains)),
        _Kind("purge", prepare_http(address, purges)),
    ]


def _variable_writes(address: str, numbers: range) -> _Kind:
    writes = [
        put(f"/v1/var/bench/{number}", Items={"value": value})
        for value in ("first", "second")
        for number in numbers
    ]
    return _Kind("variable", prepare_http(address, writes), "/v1/vars")


def _measure(
    cluster: BenchCluster, kind: _Kind, *, is_busy: bool = False
) -> dict[str, Measured]:
    load = _run(cluster, kind, KIND_CLIENTS)
    name = f"writes_{kind.name}"
    title = f"kind {kind.name}"
    if is_busy:
        name += "_busy"
        title += ", with a system job"
    return _figures(name, f"{title}, {clients_text(KIND_CLIENTS)}", load)


def _run(cluster: BenchCluster, kind: _Kind, clients: int, seconds: float = 0) -> Load:
    """Wait until the servers are idle, and then send the writes and measure them."""
    asyncio.run(_wait_until_idle(cluster))
    memory_at_rest_mib(cluster)
    before_index = cluster.index()
    before_s = cluster.cpu_s()
    # Not with wrk, whose connections take their requests from one list.
    load = send_bare(kind.writes, clients, seconds)
    load.cpu_s = cluster.cpu_s() - before_s
    assert not load.failed, f"{load.failed} writes of the kind {kind.name} failed"
    if kind.list_path:
        # If a write changes nothing, Nomad answers it without writing to its log.
        entry_count = cluster.index(kind.list_path) - before_index
        assert entry_count >= load.answers, "a write changed nothing"
    return load


async def _wait_until_idle(cluster: BenchCluster, placed: int = 0) -> None:
    """Wait until no drain or evaluation is left, and the system job has `placed` allocations."""

    async def is_drained() -> bool:
        return not any(node["Drain"] for node in await run.get(NODES_PATH))

    run = Run(cluster, placed)
    with closing(run.leader):
        async with asyncio.timeout(PLACING_S_MAX):
            await run.until(is_drained)
            await run.until(run.is_idle)
            if placed:
                await run.until(partial(has_placed, run.leader, SYSTEM_JOB, placed))


def _figures(prefix: str, title: str, load: Load) -> dict[str, Measured]:
    generator_ms = load.generator_cpu_s * 1e3 / load.answers
    return {
        f"{prefix}_{name}": Measured(f"{title}: {what}", value, unit)
        for name, what, value, unit in (
            ("rate", "rate", load.per_second, "/s"),
            ("p50", "p50", load.p50_ms, "ms"),
            ("p99", "p99", load.p99_ms, "ms"),
            ("cpu", "processor time each, on all servers", load.cpu_ms_each, "ms"),
            ("generator", "processor time each, in the generator", generator_ms, "ms"),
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
