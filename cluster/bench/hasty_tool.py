"""An impatient client that sends at a fixed rate, hangs up on a slow answer, and tries again.

It uses a bare selector, because an asyncio task for each call would take a whole core from the
servers.
"""

import selectors
import socket
import time
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from cluster.bench.load import Request
from nodestate.config.settings import split_address

PATIENCE_S: Final = 2.0
TICK_S: Final = 0.005
ANSWER_BYTES_MAX: Final = 1 << 14
"""The size of the one read that takes an answer. The answers are small, and arrive in one piece."""


class _Try(NamedTuple):
    request: bytes
    call_began_s: float
    number: int
    ends_s: float


class HastyTool:
    """Sends requests at given rates, gives up on slow answers, and records the successful calls.

    With a `source` address, each request has a new connection from that address. Recorded times are
    seconds since `run` began.
    """

    def __init__(
        self,
        address: str,
        requests: Iterator[Request],
        *,
        calls_max: int,
        tries: int = 1,
        source: str = "",
    ) -> None:
        self._address = address
        self._endpoint = split_address(address)
        self._requests = requests
        self._calls_max = calls_max
        self._tries = tries
        self._source = source
        self._selector = selectors.DefaultSelector()
        self._idle: list[socket.socket] = []
        self._under_way: OrderedDict[socket.socket, _Try] = OrderedDict()
        self._began_s = 0.0
        self.beginnings: list[float] = []
        self.successes: list[tuple[float, float]] = []
        """When each successful call began and ended."""

    def _now_s(self) -> float:
        return time.monotonic() - self._began_s

    def run(self, phases: Sequence[tuple[float, float]]) -> None:
        """Send the `phases`, each a rate and its seconds; then wait for the requests in flight."""
        self._began_s = time.monotonic()
        for rate, seconds in phases:
            start_s = self._now_s()
            count = 0
            while (passed_s := self._now_s() - start_s) < seconds:
                due_count = int(passed_s * rate)
                for _ in range(
                    min(due_count - count, self._calls_max - len(self._under_way))
                ):
                    self.beginnings.append(self._now_s())
                    self._send(
                        next(self._requests).to_bytes(self._address), self._now_s(), 1
                    )
                count = due_count
                self._take_answers()
        self._tries = 1
        while self._under_way:
            self._take_answers()
        for connection in self._idle:
            connection.close()
        self._selector.close()

    def _send(self, request: bytes, call_began_s: float, number: int) -> None:
        connection = self._idle.pop() if self._idle else self._connect()
        self._under_way[connection] = _Try(
            request, call_began_s, number, self._now_s() + PATIENCE_S
        )
        try:
            connection.send(request)
        except (
            OSError
        ):  # mostly: the server's backlog is full, so the connection is not made yet
            self._selector.register(connection, selectors.EVENT_WRITE, connection)
        else:
            self._selector.register(connection, selectors.EVENT_READ, connection)

    def _connect(self) -> socket.socket:
        connection = socket.socket()
        connection.setblocking(False)
        if self._source:
            connection.bind((self._source, 0))
        connection.connect_ex(self._endpoint)
        return connection

    def _take_answers(self) -> None:
        time.sleep(TICK_S)
        for key, events in self._selector.select(0):
            connection = key.data
            answer = b""
            with suppress(OSError):
                if events & selectors.EVENT_WRITE:
                    connection.send(self._under_way[connection].request)
                    self._selector.modify(connection, selectors.EVENT_READ, connection)
                    continue
                answer = connection.recv(ANSWER_BYTES_MAX)
            self._end(connection, is_success=answer.startswith(b"HTTP/1.1 200"))
        now_s = self._now_s()
        while self._under_way:
            connection, oldest = next(iter(self._under_way.items()))
            if oldest.ends_s > now_s:
                break
            self._end(connection, is_success=False)

    def _end(self, connection: socket.socket, *, is_success: bool) -> None:
        ended = self._under_way.pop(connection)
        self._selector.unregister(connection)
        if is_success and not self._source:
            self._idle.append(connection)
        else:
            connection.close()
        if is_success:
            self.successes.append((ended.call_began_s, self._now_s()))
        elif ended.number < self._tries:
            self._send(ended.request, ended.call_began_s, ended.number + 1)
