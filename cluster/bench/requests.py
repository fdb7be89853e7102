"""The benchmarks `loads` and `events`: request rates, and the delay until watchers see a change."""

import itertools
import json
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from statistics import median
from typing import Final

from cluster.bench.cluster import (
    BATCH_NODES,
    ROLES,
    BenchCluster,
    eligibility_writes,
    laid_out_cluster,
    node_path,
    registrations,
    running_python,
)
from cluster.bench.load import Load, LoadPlan, Request, Watcher, fan_out
from cluster.bench.report import Report, clients_text, median_rate
from cluster.checkers.growth import memory_mib
from cluster.workload.fleet import node_id
from nodestate.local.processes import stop_all

NODE_COUNT: Final = 5000
NODES_PER_LOAD: Final = 512
"""The number of nodes that one load of writes changes. Each load has nodes of its own, so that
every write changes something."""
READ_PATH: Final = node_path(NODE_COUNT - 1)
"""The path of the node that is read. No load writes to this node."""
WATCHED_NODE: Final = 7
WRITE_CLIENTS: Final = (1, 64, 256)
READ_CLIENTS: Final = 64
LIST_CLIENTS: Final = 8
REST_S: Final = 3.0
SETTLE_S: Final = 1.0
EVENT_NODES: Final = 1000
EVENT_CLIENTS: Final = 1000


def measure_loads(report: Report, *, is_quick: bool) -> None:
    """Measure writes, reads and watchers, and a bare aiohttp server in between as a baseline."""
    with laid_out_cluster() as cluster:
        report.add(
            "start_empty", "start to serving, empty", cluster.start(), "s", "all"
        )
        loads = _Loads(report, cluster, is_quick=is_quick)
        loads.register()
        loads.memory("memory", "memory at rest, all nodes registered")
        loads.yardstick()
        loads.write()
        loads.yardstick()
        loads.read("node_reads", "one node", READ_PATH, READ_CLIENTS)
        loads.read("list_reads", "the whole list", "/v1/nodes", LIST_CLIENTS)
        loads.compare_modes()
        loads.yardstick()
        loads.watch("list_fanout_100", "the list", "/v1/nodes", 100)
        loads.watch("node_fanout_1000", "one node", node_path(WATCHED_NODE), 1000)
        loads.memory("memory_loaded", "memory after all loads")
        title = f"start to serving, log of {cluster.index():,} entries"
        stop_all(cluster.processes)
        report.add("start_with_log", title, cluster.start(), "s", "all")
        report.list_bytes = len(cluster.get("/v1/nodes"))


class _Loads:
    def __init__(
        self, report: Report, cluster: BenchCluster, *, is_quick: bool
    ) -> None:
        self.report = report
        self.cluster = cluster
        self.load_s = 2.0 if is_quick else 8.0
        self.settle_s = SETTLE_S if is_quick else 2 * SETTLE_S
        self.rounds = 1 if is_quick else 3

    def register(self) -> None:
        report, cluster = self.report, self.cluster
        for name, clients, numbers in (
            ("single", 1, range(NODES_PER_LOAD)),
            ("64", 64, range(NODES_PER_LOAD, 3 * NODES_PER_LOAD)),
        ):
            load = cluster.load(LoadPlan(registrations(numbers), clients))
            title = f"registrations one by one, {clients_text(clients)}"
            report.add_loads(f"registrations_{name}", title, "leader", load)
        rate = cluster.register(range(3 * NODES_PER_LOAD, NODE_COUNT))
        title = f"registrations in batches of {BATCH_NODES}, 1 client"
        report.add("registrations_batch", title, rate, "/s", "leader")
        report.node_bytes = len(cluster.get(READ_PATH))
        report.node_count = len(json.loads(cluster.get("/v1/nodes")))
        assert report.node_count == NODE_COUNT, "not every node was registered"

    def memory(self, name: str, title: str) -> None:
        time.sleep(REST_S)  # memory is measured at rest
        for process, kind in itertools.product(self.cluster.processes, ("pss", "rss")):
            where = f"{self.cluster.role(process)} {process.files.name}"
            mib = memory_mib(process.pid, kind.title())
            self.report.add(
                f"{name}_{kind}", f"{title}, {kind.upper()}", mib, "MB", where
            )

    def yardstick(self) -> None:
        plan = LoadPlan([Request("GET", "/")], READ_CLIENTS, self.load_s / 2)
        size = str(self.report.node_bytes)
        with running_python("-m", "cluster.bench.yardstick", size) as (_, output):
            load = plan.run(output.readline().strip())
        title = f"bare aiohttp with such a body, {READ_CLIENTS} clients"
        self.report.add_loads("yardstick", title, "-", load)

    def write(self) -> None:
        firsts = itertools.count(0, NODES_PER_LOAD)
        for role, clients in itertools.product(ROLES, WRITE_CLIENTS):
            writes = eligibility_writes(next(firsts), NODES_PER_LOAD)
            load = self.cluster.load(LoadPlan(writes, clients, self.load_s), role)
            title = f"eligibility writes, {clients_text(clients)}"
            self.report.add_loads(f"eligibility_writes_{clients}", title, role, load)

    def read(self, name: str, what: str, path: str, clients: int) -> None:
        plan = LoadPlan([Request("GET", path)], clients, self.load_s)
        title = f"reads of {what}, {clients} clients"
        for role in ROLES:
            self.report.add_loads(name, title, role, self.cluster.load(plan, role))

    def compare_modes(self) -> None:
        """Compare the default read, which asks the leader, with local and stale reads."""
        queries = {"default": "", "stale": "?stale", "local": "?consistent=false"}
        for role in ROLES:
            loads: dict[str, list[Load]] = {mode: [] for mode in queries}
            for mode in list(queries) * self.rounds:
                read = Request("GET", READ_PATH + queries[mode])
                plan = LoadPlan([read], READ_CLIENTS, self.load_s / 2)
                loads[mode].append(self.cluster.load(plan, role))
            for mode in ("stale", "local"):
                title = f"reads of one node, {mode}, {READ_CLIENTS} clients"
                self.report.add_loads(f"{mode}_reads", title, role, *loads[mode])
            cost = median_rate(loads["local"]) / median_rate(loads["default"])
            title = f"what a default read costs, {READ_CLIENTS} clients"
            self.report.add("consistent_read_cost", title, cost, "local reads", role)

    def watch(self, name: str, what: str, path: str, count: int) -> None:
        for role in ROLES:
            last_s = [
                wake_watchers(self.cluster, path, count, role, self.settle_s)
                for _ in range(self.rounds)
            ]
            title = f"last of {count:,} watchers of {what} has its answer"
            self.report.add(name, title, median(last_s), "s", role)


def wake_watchers(
    cluster: BenchCluster, path: str, count: int, role: str, settle_s: float
) -> float:
    """Change `WATCHED_NODE`; return the seconds until the last watcher has its answer."""
    wake, prepare = eligibility_writes(WATCHED_NODE)
    cluster.send(prepare, role)
    with ExitStack() as stack:
        watchers = _connect(stack, cluster.address(role), count)
        _park(watchers, path, cluster.index(path, role), settle_s)
        return max(fan_out(watchers, cluster.address(), wake))


def measure_events(report: Report, *, is_quick: bool) -> None:
    """Measure how soon 1,000 event consumers and 1,000 blocking queries see one node change."""
    path, count = node_path(WATCHED_NODE), EVENT_CLIENTS
    stream = f"/v1/event/stream?topic=Node:{node_id(WATCHED_NODE)}"
    writes = itertools.cycle(eligibility_writes(WATCHED_NODE))
    with laid_out_cluster() as cluster:
        cluster.start()
        cluster.register(range(EVENT_NODES))
        for role in ROLES:
            pid, rounds = cluster.process(role).pid, []
            before_mib, index = memory_mib(pid), cluster.index(path, role)
            with ExitStack() as stack:
                clients = _connect(stack, cluster.address(role), 2 * count)
                for consumer in clients[:count]:
                    consumer.subscribe(f"{stream}&index={index + 1}")
                _park(clients[count:], path, index, SETTLE_S)
                for write in itertools.islice(writes, 5 if is_quick else 20):
                    rounds.append(fan_out(clients, cluster.address(), write))
                    _park(clients[count:], path, cluster.index(path, role), SETTLE_S)
                added_mib = memory_mib(pid) - before_mib
            for name, who, part in (
                ("event_consumers", f"{count:,} event consumers", slice(count)),
                (
                    "event_watchers",
                    f"{count:,} watchers beside them",
                    slice(count, None),
                ),
            ):
                half = median(took for one in rounds for took in one[part]) * 1e3
                last = median(max(one[part]) for one in rounds) * 1e3
                report.add(
                    f"{name}_p50", f"half of {who} have a change", half, "ms", role
                )
                report.add(
                    f"{name}_last", f"the last of {who} has it", last, "ms", role
                )
            title = f"memory that {count:,} of each take, PSS"
            report.add("event_memory", title, added_mib, "MB", role)


def _connect(stack: ExitStack, address: str, count: int) -> list[Watcher]:
    return [stack.enter_context(closing(Watcher(address))) for _ in range(count)]


def _park(watchers: Sequence[Watcher], path: str, index: int, settle_s: float) -> None:
    for watcher in watchers:
        watcher.ask(Request("GET", f"{path}?index={index}&wait=120s"))
    time.sleep(settle_s)  # so that the arrival of the queries is not timed
