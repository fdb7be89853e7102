"""A client that sends at a fixed rate, hangs up on a slow answer, and tries again."""

import asyncio
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from cluster.bench.load import Request
from nodestate.config.settings import split_address

PATIENCE_S: Final = 2.0
CALLS_MAX: Final = 7000
TICK_S: Final = 0.01
ANSWER_BYTES_MAX: Final = 1 << 14
"""The answers of these loads are small, and arrive in one piece."""


class HastyTool:
    """With a `source` address, each request has a new connection. Times count from `run`."""

    def __init__(
        self,
        address: str,
        requests: Iterator[Request],
        *,
        tries: int = 1,
        source: str = "",
    ) -> None:
        self._address = address
        self._endpoint = split_address(address)
        self._requests = requests
        self._tries = tries
        self._source = source
        self._idle: list[socket.socket] = []
        self._began_s = 0.0
        self.beginnings: list[float] = []
        self.successes: list[tuple[float, float]] = []
        """When each successful call began and ended."""

    def _now_s(self) -> float:
        return time.monotonic() - self._began_s

    async def run(self, phases: Sequence[tuple[float, float]]) -> None:
        """Send at each rate for its seconds, and wait for the tries that are under way."""
        self._began_s = time.monotonic()
        calls: set[asyncio.Task[None]] = set()
        for rate, seconds in phases:
            start_s = self._now_s()
            count = 0
            while (passed_s := self._now_s() - start_s) < seconds:
                due_count = int(passed_s * rate)
                for _ in range(min(due_count - count, CALLS_MAX - len(calls))):
                    call = asyncio.create_task(self._call(next(self._requests)))
                    calls.add(call)
                    call.add_done_callback(calls.discard)
                count = due_count
                await asyncio.sleep(TICK_S)
        self._tries = 1
        await asyncio.gather(*calls)
        for connection in self._idle:
            connection.close()

    async def _call(self, request: Request) -> None:
        began_s = self._now_s()
        self.beginnings.append(began_s)
        tried_count = 0
        while tried_count < self._tries:
            tried_count += 1
            if await self._try(request.to_bytes(self._address)):
                self.successes.append((began_s, self._now_s()))
                return

    async def _try(self, request: bytes) -> bool:
        loop = asyncio.get_running_loop()
        is_new = not self._idle
        connection = socket.socket() if is_new else self._idle.pop()
        answer = b""
        with suppress(OSError):  # which includes the time-out
            async with asyncio.timeout(PATIENCE_S):
                if is_new:
                    connection.setblocking(False)
                    if self._source:
                        connection.bind((self._source, 0))
                    await loop.sock_connect(connection, self._endpoint)
                connection.sendall(request)
                answer = await loop.sock_recv(connection, ANSWER_BYTES_MAX)
        is_success = answer.startswith(b"HTTP/1.1 200")
        if is_success and not self._source:
            self._idle.append(connection)
        else:
            connection.close()
        return is_success
