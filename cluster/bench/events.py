"""What event consumers and watchers cost: a thousand of each on one server.

All of them see the same change. What is measured is how long after the write was sent
each of them has it, and how much memory the server takes while they are there.
"""

import itertools
import selectors
import socket
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Final

from cluster.bench.cluster import (
    BenchCluster,
    get,
    laid_out_cluster,
    register_in_batches,
)
from cluster.bench.load import Request
from cluster.bench.load_client import to_bytes
from cluster.bench.report import Figure
from cluster.checkers.growth import memory_mib
from cluster.fleet import node_id
from nodestate.processes import ServerFiles
from nodestate.settings import split_address

NODES: Final = 1000
CLIENTS: Final = 1000
"""Of each kind."""
ROUNDS: Final = 20
QUICK_ROUNDS: Final = 5
ANSWER_S_MAX: Final = 60.0
SETTLE_S: Final = 1.0
READ_BYTES: Final = 1 << 16
EVENT_BYTES_MIN: Final = 100
"""A heartbeat is shorter, and no event is."""
NODE_PATH: Final = f"/v1/node/{node_id(7)}"


class _Listener:
    """One connection; `is_told` says of what has arrived whether it is all of a change."""

    def __init__(self, files: ServerFiles, is_told: Callable[[bytes], bool]) -> None:
        self.socket = socket.create_connection(split_address(files.http))
        self._is_told = is_told
        self._received = b""

    def ask(self, path: str, host: str) -> None:
        """Send a request, and forget what came before."""
        self._received = b""
        self.socket.sendall(to_bytes(Request("GET", path), host))

    def take(self) -> bool:
        """Read what is there; say whether the change has arrived."""
        piece = self.socket.recv(READ_BYTES)
        assert piece, "a connection was closed"
        self._received += piece
        is_told = self._is_told(self._received)
        if is_told:
            self._received = b""
        return is_told


def _is_event(received: bytes) -> bool:
    return len(received) > EVENT_BYTES_MIN and received.endswith(b"]}\n\r\n")


def _is_answer(received: bytes) -> bool:
    _, found, body = received.partition(b"\r\n\r\n")
    return bool(found) and body.endswith(b"}")


class _Audience:
    """Consumers and watchers of one node, on one server."""

    def __init__(self, files: ServerFiles, opened: ExitStack) -> None:
        self._files = files
        self.consumers = [_Listener(files, _is_event) for _ in range(CLIENTS)]
        self.watchers = [_Listener(files, _is_answer) for _ in range(CLIENTS)]
        for one in (*self.consumers, *self.watchers):
            opened.enter_context(one.socket)

    def begin(self) -> None:
        """Have the consumers wait for what is next."""
        _, index = get(self._files, NODE_PATH)
        path = f"/v1/event/stream?topic=Node:{node_id(7)}&index={index + 1}"
        for consumer in self.consumers:
            consumer.ask(path, self._files.http)
        self._expect_first_lines()
        self.watch()

    def _expect_first_lines(self) -> None:
        for consumer in self.consumers:
            received = b""
            while not received.endswith(b"{}\n\r\n"):
                received += consumer.socket.recv(READ_BYTES)

    def watch(self) -> None:
        """Have the watchers wait for what is next."""
        _, index = get(self._files, NODE_PATH)
        for watcher in self.watchers:
            watcher.ask(f"{NODE_PATH}?index={index}&wait=120s", self._files.http)
        time.sleep(SETTLE_S)

    def hear(self, leader: ServerFiles, word: str) -> tuple[list[float], list[float]]:
        """Change the node; return after how many seconds each of both kinds had it."""
        waits: dict[_Listener, float] = {}
        body = f'{{"Eligibility":"{word}"}}'
        write = to_bytes(Request("PUT", f"{NODE_PATH}/eligibility", body), leader.http)
        with (
            selectors.DefaultSelector() as selector,
            socket.create_connection(split_address(leader.http)) as writer,
        ):
            for one in (*self.consumers, *self.watchers):
                selector.register(one.socket, selectors.EVENT_READ, one)
            start = time.monotonic()
            writer.sendall(write)
            while len(waits) < 2 * CLIENTS:
                ready = selector.select(ANSWER_S_MAX)
                assert ready, f"{2 * CLIENTS - len(waits)} clients were told nothing"
                for key, _ in ready:
                    if key.data.take():
                        waits[key.data] = time.monotonic() - start
            writer.recv(READ_BYTES)
        return (
            [waits[one] for one in self.consumers],
            [waits[one] for one in self.watchers],
        )


def measure_events(*, is_quick: bool) -> Iterator[Figure]:
    """Register nodes, and let everybody see one of them change, again and again."""
    rounds = QUICK_ROUNDS if is_quick else ROUNDS
    with laid_out_cluster() as cluster:
        cluster.start()
        register_in_batches(cluster.leader, range(NODES))
        # Each one changes something, whichever server is asked.
        words = itertools.cycle(("ineligible", "eligible"))
        for where, files in cluster.both():
            yield from _measure_server(
                cluster, files, where, list(itertools.islice(words, rounds))
            )


def _measure_server(
    cluster: BenchCluster, files: ServerFiles, where: str, words: list[str]
) -> Iterator[Figure]:
    pid = next(one.pid for one in cluster.processes if one.files.name == files.name)
    told: list[list[float]] = []
    woken: list[list[float]] = []
    before_mib = memory_mib(pid)
    with ExitStack() as opened:
        audience = _Audience(files, opened)
        audience.begin()
        for word in words:
            consumers, watchers = audience.hear(cluster.leader, word)
            told.append(consumers)
            woken.append(watchers)
            audience.watch()
        with_all_mib = memory_mib(pid)
    for name, title, waits in (
        ("event_consumers", "event consumers", told),
        ("event_watchers", "watchers beside them", woken),
    ):
        everybody = [seconds for one in waits for seconds in one]
        last = statistics.median(max(one) for one in waits)
        median = statistics.median(everybody)
        of_all = f"of {CLIENTS:,} {title}"
        yield _figure(f"{name}_p50", f"half {of_all} have a change", median, where)
        yield _figure(f"{name}_last", f"the last {of_all} has it", last, where)
    yield Figure(
        name="event_memory",
        title=f"memory that {CLIENTS:,} of each take, PSS",
        value=with_all_mib - before_mib,
        unit="MB",
        where=where,
    )


def _figure(name: str, title: str, seconds: float, where: str) -> Figure:
    return Figure(name=name, title=title, value=seconds * 1000, unit="ms", where=where)
