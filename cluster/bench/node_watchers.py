"""The steps of the benchmark `watchers` that measure what watching a large list of nodes costs.

Each compared system gets a new cluster for each size, and the measured requests go to its leader.
The steps:

- `unwatched`: sends as many writes as a server keeps in its log of recent changes, and then
  measures the server's memory. Then nodes register again with a new kernel version, so that the
  replaced records share little with the new ones.
- `lookups`: the median time of one read, each after a write.
- `filters`: processor time while one node changes, without watchers and with watchers whose answer
  stays empty. A server that cannot keep up gives fewer answers, so its cost is capped.
- `followers`: here a follower is a client that follows the list, not a Raft follower. The step
  measures the time from sending a write until a follower has read a whole answer with that write's
  index or a later one. Writes do not wait for each other. A follower uses `since` if the server
  gives a cursor, and a blocking query otherwise. A change that has not arrived by the end is
  counted with its age at that time, which makes the percentiles lower bounds.

The load shares the cores with the servers, so watchers only count the bytes of a body.
"""

import asyncio
import itertools
import json
import math
import selectors
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import cache, partial
from http.client import HTTPConnection
from statistics import median
from typing import Final, NamedTuple
from urllib.parse import urlencode

from msgspec.structs import replace

from cluster.bench.cluster import (
    BATCH_NODES,
    THIS,
    BenchCluster,
    eligibility_writes,
    registrations,
)
from cluster.bench.comparisons import NOMAD
from cluster.bench.load import (
    ANSWER_S_MAX,
    BUFFER_BYTES,
    LOAD_S_MAX,
    Connections,
    Load,
    LoadPlan,
    Request,
    Watcher,
    header_of,
)
from cluster.bench.nomad import NomadCluster
from cluster.bench.report import Report, clients_text
from cluster.bench.rounds import Measured, Round, Rounds, measure_in_rounds
from cluster.bench.scheduling import memory_at_rest_mib
from cluster.bench.writes import check_history
from cluster.workload.fleet import make_node, node_id
from nodestate.local.ending import ClusterError
from nodestate.server.calls.changes import FLEET_NODES, WRITES_MAX

SMALL_FLEET_MAX: Final = 10_000
"""The largest fleet for Nomad, and for followers without a cursor. Whole lists of more nodes would
fill the memory."""
LARGE_ROUNDS_PART: Final = 3
"""The divisor of the number of rounds for a fleet above `SMALL_FLEET_MAX`, which takes long to
register."""
PATIENT_SETTINGS: Final = {
    "NODESTATE_ELECTION_TIMEOUT_S_MIN": "5",
    "NODESTATE_ELECTION_TIMEOUT_S_MAX": "7",
    "NODESTATE_PROPOSE_TIMEOUT_S": "60",
}
"""Longer timeouts for the servers. On a busy machine a batch of registrations can take seconds."""
KERNELS: Final = ("6.1.0-18-amd64", "6.1.0-21-amd64")
"""The kernel version that the fleet's nodes have, and a newer version."""
FILTER_CHANGES_PER_S: Final = 5
FOLLOWED_CHANGES_PER_S: Final = 50
WRITE_CLIENTS: Final = 64
LOOKED_UP_NODE: Final = 0
UNFILTERED_NODE: Final = 39
"""The node that changes in the step `filters`. It is in the last rack, which no filter asks for."""
FIRST_WRITTEN_NODE: Final = 40
LOOKUPS_MIN: Final = 3
WAIT: Final = "&wait=300s"
INDEX: Final = b"x-nomad-index"
CURSOR: Final = b"x-nodestate-cursor"
PARTIAL: Final = b"x-nodestate-partial"
WHOLE_LIST: Final = "/v1/nodes?since=0"
"""The path that reads the whole node list. Servers without cursors ignore `since`."""
GROWING: Final = ("repeated", "since", "new_name", "followers_p99")


class Sizes(NamedTuple):
    """The fleet sizes, and the numbers of requests and clients in each step.

    `write_share` scales the writes of the step `unwatched`: 1 fills a server's log of recent
    changes.
    """

    nodes: Sequence[int] = (10_000, 100_000)
    written_nodes: int = 1024
    """The number of nodes that the step `unwatched` writes to. It is a multiple of `WRITE_CLIENTS`,
    so that each write is a change."""
    write_share: float = 1.0
    lookups: int = 200
    lookups_s_max: float = 2.0
    filters: int = 20
    filter_changes: int = 40
    followers: int = 100
    followed_changes: int = 500
    catch_up_s_max: float = 30.0

    @property
    def nodes_min(self) -> int:
        return FIRST_WRITTEN_NODE + max(self.written_nodes, self.followed_changes)


FULL: Final = Sizes()
QUICK: Final = Sizes(
    nodes=(1000,),
    written_nodes=256,
    write_share=0.1,
    lookups=20,
    filter_changes=10,
    followed_changes=100,
)

Figures = Iterator[tuple[str, Measured]]


def measure_node_watchers(
    report: Report, rounds: Rounds, steps: Collection[str], sizes: Sizes
) -> None:
    least, most = min(sizes.nodes), max(sizes.nodes)
    if least < sizes.nodes_min:
        raise ClusterError(f"the part watchers needs at least {sizes.nodes_min} nodes")
    for nodes in sizes.nodes:
        its_rounds = rounds
        if nodes > SMALL_FLEET_MAX:
            its_rounds = rounds._replace(
                sides={side: x for side, x in rounds.sides.items() if side != NOMAD},
                starts=math.ceil(rounds.starts / LARGE_ROUNDS_PART),
            )
        measure_in_rounds(report, its_rounds, partial(_play, steps, sizes, nodes))
        _batches.cache_clear()
    if most > least:
        report_growth(report, least, most)


def report_growth(report: Report, least: int, most: int) -> None:
    """Report how many times slower this checkout was with `most` nodes than with `least`."""
    found = {one.name: one for one in report.figures}
    for name in GROWING:
        small, large = (found.get(f"watchers_{n}_{name}_{THIS}") for n in (least, most))
        if small and large and not small.bound:
            what = large.title.partition(": ")[2].partition(" (")[0]
            title = f"{most:,} nodes against {least:,}: {what}"
            growth = large.value / small.value
            name_of_growth = f"watchers_{name}_growth"
            report.add(name_of_growth, title, growth, "x", THIS, bound=large.bound)


def _play(
    steps: Collection[str], sizes: Sizes, nodes: int, cluster: BenchCluster
) -> Round:
    if isinstance(cluster, NomadCluster):
        cluster.use_patient_raft()
        cluster.start()
        cluster.register(range(nodes))
    else:
        for process in cluster.processes:
            process.environment = {**process.environment, **PATIENT_SETTINGS}
        cluster.start()
        asyncio.run(register_through_followers(cluster, _batches(nodes)))
    found = {}
    for step in (one for one in STEPS if one in steps):
        print(f"    {nodes:,} nodes: {step}", flush=True)
        _until_at_rest(cluster)
        asyncio.run(cluster.find_leader())
        for name, one in STEPS[step](cluster, sizes, nodes):
            title = f"{nodes:,} nodes: {one.title}"
            found[f"watchers_{nodes}_{name}"] = one._replace(title=title)
    if json.loads(cluster.get(_filtered('Status != "ready"') + "&per_page=1")):
        raise ValueError("a node has gone down")
    return found


@cache
def _batches(nodes: int) -> list[Request]:
    return registrations(range(nodes), BATCH_NODES)


async def register_through_followers(
    cluster: BenchCluster, batches: Sequence[Request]
) -> None:
    """Send the batches through both followers, which share the parsing and so spare the leader."""
    left = iter(batches)

    async def send_to(address: str) -> None:
        with closing(Connections(address)) as server:
            for batch in left:
                await server.send(batch)

    async with asyncio.timeout(LOAD_S_MAX):
        await asyncio.gather(*(send_to(one.files.http) for one in cluster.followers))


def _until_at_rest(cluster: BenchCluster) -> None:
    memory_at_rest_mib(cluster)


def _filtered(expression: str) -> str:
    return "/v1/nodes?" + urlencode({"filter": expression})


# Watchers and writes in one loop


class Follower:
    """A client that follows a list: builds each next request, and records when answers arrive.

    `head` is the status line and headers of the answer to continue from.
    """

    def __init__(self, path: str, head: bytes) -> None:
        self.arrivals: list[tuple[int, float]] = []
        """The index of each answer, and when its last byte was read."""
        self._path = path
        self._head = head

    @property
    def index(self) -> int:
        return int(header_of(self._head, INDEX))

    def next_request(self) -> Request:
        cursor = header_of(self._head, CURSOR)
        place = f"since={cursor}" if cursor else f"index={self.index}"
        return Request("GET", f"{self._path}{place}{WAIT}")

    def note(self, head: bytes) -> None:
        if header_of(head, CURSOR) and not header_of(head, PARTIAL):
            raise ValueError("a follower with a cursor was given the whole list")
        self._head = head
        self.arrivals.append((self.index, time.monotonic()))


class Change(NamedTuple):
    """A write that was sent; its `log_index` is infinite until the write is acknowledged."""

    sent_s: float
    log_index: float = math.inf


class Traffic:
    """Drives the followers of a list and the writes to one server, in a single selector loop.

    Each follower, and each write in flight, has a connection of its own.
    """

    def __init__(self, address: str, followers: Sequence[Follower]) -> None:
        self.changes: list[Change] = []
        self._address = address
        self._followers = followers
        self._stack = ExitStack()
        self._selector = self._stack.enter_context(selectors.DefaultSelector())
        self._buffer = memoryview(bytearray(BUFFER_BYTES))
        self._idle: deque[Watcher] = deque()
        self._when_answered: dict[Watcher, Callable[[], None]] = {}

    def close(self) -> None:
        self._stack.close()

    def park(self) -> None:
        for follower in self._followers:
            watcher = self._connect()
            self._when_answered[watcher] = partial(self._ask_again, watcher, follower)
            watcher.ask(follower.next_request())

    def write(self, writes: Sequence[Request], per_s: float) -> None:
        """Send the writes at a fixed rate, and return when the next one would be due."""
        began_s = time.monotonic()
        for number, write in enumerate(writes):
            writer = self._idle.popleft() if self._idle else self._connect()
            place = len(self.changes)
            self._when_answered[writer] = partial(self._acknowledge, writer, place)
            self.changes.append(Change(time.monotonic()))
            writer.ask(write)
            while (left_s := began_s + (number + 1) / per_s - time.monotonic()) > 0:
                self._read(left_s)

    def catch_up(self, within_s: float) -> None:
        """Read answers until every follower has seen every change, or `within_s` has passed."""
        end_s = time.monotonic() + within_s
        while (left_s := end_s - time.monotonic()) > 0:
            last_index = max(one.log_index for one in self.changes)
            if all(one.index >= last_index for one in self._followers):
                return
            self._read(left_s)

    def _connect(self) -> Watcher:
        watcher = self._stack.enter_context(closing(Watcher(self._address)))
        self._selector.register(watcher.socket, selectors.EVENT_READ, watcher)
        return watcher

    def _read(self, within_s: float) -> None:
        for key, _ in self._selector.select(within_s):
            if key.data.take(self._buffer):
                self._when_answered[key.data]()

    def _ask_again(self, watcher: Watcher, follower: Follower) -> None:
        follower.note(watcher.head)
        watcher.ask(follower.next_request())

    def _acknowledge(self, writer: Watcher, place: int) -> None:
        index = int(header_of(writer.head, INDEX))
        self.changes[place] = self.changes[place]._replace(log_index=index)
        self._idle.append(writer)


def delays_of(
    changes: Sequence[Change], followers: Sequence[Follower], end_s: float
) -> tuple[list[float], int]:
    """Return the delay in seconds of each change at each follower, and how many never arrived."""
    delays_s, missed_count = [], 0
    for follower, change in itertools.product(followers, changes):
        at = bisect_left(follower.arrivals, (change.log_index,))
        is_missed = at == len(follower.arrivals)
        missed_count += is_missed
        arrived_s = end_s if is_missed else follower.arrivals[at][1]
        delays_s.append(arrived_s - change.sent_s)
    return delays_s, missed_count


def _head_of(cluster: BenchCluster, path: str) -> bytes:
    """Read an answer to its end, and keep only its head."""
    buffer = memoryview(bytearray(BUFFER_BYTES))
    with closing(Watcher(cluster.address())) as watcher:
        watcher.ask(Request("GET", path))
        while not watcher.take(buffer):
            pass
        return watcher.head


# The steps


def _unwatched(cluster: BenchCluster, sizes: Sizes, nodes: int) -> Figures:
    one_pass = eligibility_writes(FIRST_WRITTEN_NODE, sizes.written_nodes)
    write_count = sizes.write_share * (WRITES_MAX + WRITES_MAX * nodes // FLEET_NODES)
    pass_count = math.ceil(write_count / len(one_pass))
    for clients, passes in ((WRITE_CLIENTS, pass_count), (1, 1)):
        before_s = cluster.cpu_s()
        load = cluster.load(LoadPlan(one_pass * passes, clients))
        assert not load.failed, f"{load.failed} writes failed"
        # The history and the followers do a part of the work after the last answer.
        _until_at_rest(cluster)
        load.cpu_s = cluster.cpu_s() - before_s
        name, title = f"write_{clients}", f"a write, {clients_text(clients)}"
        yield f"{name}_p50", Measured(f"{title}: p50", load.p50_ms, "ms")
        title += ": processor time of the servers"
        yield f"{name}_cpu", Measured(title, load.cpu_ms_each, "ms")
    check_history(cluster)
    memory_mib = memory_at_rest_mib(cluster)
    yield "memory", Measured("a server's memory after the writes", memory_mib, "MB")
    if isinstance(cluster, NomadCluster):
        return
    batches = _batches(nodes)[: math.ceil(write_count / BATCH_NODES)]
    again = [replace(one, body=one.body.replace(*KERNELS)) for one in batches]
    assert again != batches, "the registrations would change nothing"
    asyncio.run(register_through_followers(cluster, again))
    title = "a server's memory after nodes have registered again"
    yield "memory_again", Measured(title, memory_at_rest_mib(cluster), "MB")


def _lookups(cluster: BenchCluster, sizes: Sizes, nodes: int) -> Figures:
    with closing(_Lookups(cluster, sizes)) as lookups:
        took_ms = lookups.median_ms(lambda: lookups.by_name(LOOKED_UP_NODE))
        yield "repeated", Measured("a repeated filter after a write", took_ms, "ms")
        numbers = itertools.count(nodes - 1, -1)
        took_ms = lookups.median_ms(lambda: lookups.by_name(next(numbers)))
        yield "new_name", Measured("a node by a new name after a write", took_ms, "ms")
        lookups.cursor = header_of(_head_of(cluster, WHOLE_LIST), CURSOR)
        if lookups.cursor:
            took_ms = lookups.median_ms(lookups.since)
            yield "since", Measured("a since answer of one node", took_ms, "ms")


class _Lookups:
    """Times reads that return a single node, all on one connection.

    `by_name` and `since` each make one read, and return its duration in seconds.
    """

    def __init__(self, cluster: BenchCluster, sizes: Sizes) -> None:
        self.cursor = ""
        self._cluster = cluster
        self._sizes = sizes
        self._writes = itertools.cycle(eligibility_writes(LOOKED_UP_NODE))
        self._connection = HTTPConnection(cluster.address(), timeout=ANSWER_S_MAX)

    def close(self) -> None:
        self._connection.close()

    def median_ms(self, look_up: Callable[[], float]) -> float:
        """Write and call `look_up` in turn, and return the median time of the reads.

        The first read may fill a cache, and is left out.
        """
        took_s: list[float] = []
        end_s = time.monotonic() + self._sizes.lookups_s_max
        while len(took_s) <= LOOKUPS_MIN or (
            len(took_s) <= self._sizes.lookups and time.monotonic() < end_s
        ):
            self._cluster.send(next(self._writes))
            took_s.append(look_up())
        return median(took_s[1:]) * 1e3

    def by_name(self, number: int) -> float:
        return self._read(_filtered(f'Name == "{make_node(number)["Name"]}"'), number)

    def since(self) -> float:
        return self._read(f"/v1/nodes?since={self.cursor}", LOOKED_UP_NODE)

    def _read(self, path: str, number: int) -> float:
        began_s = time.monotonic()
        self._connection.request("GET", path)
        answer = self._connection.getresponse()
        body = answer.read()
        took_s = time.monotonic() - began_s
        if answer.status != 200:
            raise OSError(f"{path}: {answer.status} {body!r}")
        if [one["ID"] for one in json.loads(body)] != [node_id(number)]:
            raise ValueError(f"{path} is not answered with its one node")
        self.cursor = answer.headers.get(CURSOR.decode(), "")
        return took_s


def _filters(cluster: BenchCluster, sizes: Sizes, _: int) -> Figures:
    writes = eligibility_writes(UNFILTERED_NODE) * (sizes.filter_changes // 2)

    def cores_with(watchers: Sequence[Follower]) -> float:
        with closing(Traffic(cluster.address(), watchers)) as traffic:
            traffic.park()
            _until_at_rest(cluster)
            began_s, before_s = time.monotonic(), cluster.cpu_s()
            traffic.write(writes, FILTER_CHANGES_PER_S)
            return (cluster.cpu_s() - before_s) / (time.monotonic() - began_s)

    without = cores_with([])
    watchers = []
    for rack in range(sizes.filters):
        path = _filtered(f'Meta.rack == "r{rack:02d}" and Status == "down"')
        watchers.append(Follower(f"{path}&", _head_of(cluster, path)))
    cores = cores_with(watchers)
    title = f"{len(watchers)} filtered watchers"
    for name, what, value, unit in (
        ("cpu", "the servers use", cores, "cores"),
        ("cpu_without", "the servers use without them", without, "cores"),
        ("cpu_added", "they add", cores - without, "cores"),
        ("answers", "answers", sum(len(one.arrivals) for one in watchers), ""),
    ):
        yield f"filters_{name}", Measured(f"{title}: {what}", value, unit)


def _followers(cluster: BenchCluster, sizes: Sizes, nodes: int) -> Figures:
    head = _head_of(cluster, WHOLE_LIST)
    if nodes > SMALL_FLEET_MAX and not header_of(head, CURSOR):
        return
    followers = [Follower("/v1/nodes?", head) for _ in range(sizes.followers)]
    # Each write makes a different node ineligible, because writes may overtake each other.
    count = sizes.followed_changes
    writes = eligibility_writes(FIRST_WRITTEN_NODE, count)[:count]
    with closing(Traffic(cluster.address(), followers)) as traffic:
        traffic.park()
        _until_at_rest(cluster)
        began_s, before_s, own_s = time.monotonic(), cluster.cpu_s(), time.thread_time()
        traffic.write(writes, FOLLOWED_CHANGES_PER_S)
        traffic.catch_up(sizes.catch_up_s_max)
        end_s = time.monotonic()
        cores = (cluster.cpu_s() - before_s) / (end_s - began_s)
        own_cores = (time.thread_time() - own_s) / (end_s - began_s)
    if min(one.log_index for one in traffic.changes) <= int(header_of(head, INDEX)):
        raise ValueError("a write changed nothing")
    delays_s, missed_count = delays_of(traffic.changes, followers, end_s)
    load, bound = Load(), "over" if missed_count else ""
    load.set_latencies(delays_s)
    title = f"{len(followers)} followers"
    missed = f"{title}: missed, of {len(delays_s):,} changes in all"
    yield "followers_p50", Measured(f"{title}: p50", load.p50_ms, "ms", bound)
    yield "followers_p99", Measured(f"{title}: p99", load.p99_ms, "ms", bound)
    yield "followers_missed", Measured(missed, missed_count, "")
    yield "followers_cpu", Measured(f"{title}: the servers use", cores, "cores")
    yield "followers_own_cpu", Measured(f"{title}: the load uses", own_cores, "cores")


STEPS: Final[Mapping[str, Callable[[BenchCluster, Sizes, int], Figures]]] = {
    "unwatched": _unwatched,
    "lookups": _lookups,
    "filters": _filters,
    "followers": _followers,
}
"""The steps by name, in the order in which they run. The order matters: memory must be measured
before any list is cached, and `followers` leaves nodes ineligible."""
