"""Merges the logs of several allocations into one stream of JSON lines.

A browser opens at most six connections to a server, so a page cannot follow each log on a
connection of its own.
"""

import asyncio
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import Final

import msgspec

from nodestate.clock import Clock
from nodestate.errors import FrameError, NodestateError
from nodestate.server.calls.problems import problem_of
from nodestate.wire.agent_proxy import HEARTBEAT_S

MERGED_LOGS_MAX: Final = 50
WAITING_LINES_MAX: Final = 8
"""The maximum number of lines that are queued for the client. When the queue is full, each log
waits with one piece and reads no more, which slows its agent down."""
HEARTBEAT: Final = b"{}\n"
BROKEN: Final = "the stream to the node's agent broke"

Log = AsyncGenerator[bytes]


class MergedLogs:
    """Reads several logs concurrently, and hands out their pieces as lines of JSON.

    A log that fails or stalls does not hold up the others.
    """

    def __init__(
        self, clock: Clock, logs: Mapping[str, Log], failed: Mapping[str, str]
    ) -> None:
        """Start to read `logs`; `failed` has an error text for each log that cannot be read.

        The keys of both mappings are allocation ids.
        """
        self._lines: asyncio.Queue[bytes | None] = asyncio.Queue(WAITING_LINES_MAX)
        self._tasks = (
            asyncio.create_task(self._read_all(logs, failed)),
            asyncio.create_task(self._beat(clock)),
        )

    async def receive_payload(self) -> bytes | None:
        """Return the next line, or `None` when all logs have ended."""
        return await self._lines.get()

    def close(self) -> None:
        """End all logs, and wake the reader."""
        for task in self._tasks:
            task.cancel()
        if self._lines.empty():
            self._lines.put_nowait(None)

    async def _read_all(
        self, logs: Mapping[str, Log], failed: Mapping[str, str]
    ) -> None:
        for id_, reason in failed.items():
            await self._put(id_, Error=reason)
        await asyncio.gather(*(self._read(id_, log) for id_, log in logs.items()))
        await self._lines.put(None)

    async def _read(self, id_: str, log: Log) -> None:
        try:
            async with aclosing(log):
                async for data in log:
                    if data:
                        await self._put(id_, Data=data)
        except ConnectionError, FrameError:
            await self._put(id_, Error=BROKEN)
        except NodestateError as error:
            await self._put(id_, Error=problem_of(error).text)

    async def _beat(self, clock: Clock) -> None:
        while True:
            await clock.sleep(HEARTBEAT_S)
            await self._lines.put(HEARTBEAT)

    async def _put(self, id_: str, **fields: bytes | str) -> None:
        await self._lines.put(msgspec.json.encode({"AllocID": id_, **fields}) + b"\n")
