"""Faults for agents that speak RPC, and the check that they lose no task by them.

An agent kills what a server's list leaves out. Nothing in the lab removes a live allocation,
so each such kill is a server that answered from an old state.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, suppress
from typing import Final

from typing_extensions import override

from nodestate.agents.agent import NodeAgent
from nodestate.agents.assignments import Assignment
from nodestate.agents.identities import Identity
from nodestate.agents.rpc import RpcLink
from nodestate.errors import ResponseError
from nodestate.settings import split_address

NO_TASK_DROPPED: Final = "no running task is dropped wrongly"
CUT_AFTER_BYTES_MAX: Final = 24 << 10
CUT_AFTER_S: Final = (0.5, 4.0)
RESTART_SHARE: Final = 0.5


class Cutter:
    """Cuts each connection at a drawn byte of either direction, or at a drawn time.

    `cut_count` counts the former, `leaderless_count` the reads that a server refused.
    """

    def __init__(self, seed: int, is_calm: asyncio.Event) -> None:
        self.draw = random.Random(f"{seed}/cuts")  # noqa: S311  no secrets
        self.cut_count = 0
        self.leaderless_count = 0
        self._is_calm = is_calm

    @asynccontextmanager
    async def link_to(self, address: str) -> AsyncIterator[RpcLink]:
        """Give a link whose connections go through the cutter."""
        relays: set[asyncio.Task[None]] = set()

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            relay = asyncio.create_task(self._relay(address, reader, writer))
            relays.add(relay)
            relay.add_done_callback(relays.discard)
            relay.add_done_callback(lambda _: writer.close())

        server = await asyncio.start_server(accept, "127.0.0.1", 0)
        try:
            yield _RestartingLink(
                f"127.0.0.1:{server.sockets[0].getsockname()[1]}", self
            )
        finally:
            server.close()
            for relay in relays:
                relay.cancel()
            await asyncio.gather(*relays, return_exceptions=True)

    async def _relay(
        self, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        life_s = None if self._is_calm.is_set() else self.draw.uniform(*CUT_AFTER_S)
        with suppress(OSError):
            replies, calls = await asyncio.open_connection(*split_address(address))
            with closing(calls):
                async with asyncio.timeout(life_s):
                    await asyncio.gather(
                        self._copy(reader, calls), self._copy(replies, writer)
                    )

    async def _copy(
        self, source: asyncio.StreamReader, sink: asyncio.StreamWriter
    ) -> None:
        left = self.draw.randrange(CUT_AFTER_BYTES_MAX)
        with closing(sink), suppress(OSError):
            while data := await source.read(CUT_AFTER_BYTES_MAX):
                if len(data) > left and not self._is_calm.is_set():
                    sink.write(data[:left])
                    self.cut_count += 1
                    return
                left -= len(data)
                sink.write(data)
                await sink.drain()


class _RestartingLink(RpcLink):
    """Often asks without an index, as Nomad's agent does after a restart with its tasks.

    With an index, a server that is behind would only wait.
    """

    def __init__(self, address: str, cutter: Cutter) -> None:
        super().__init__(address)
        self._cutter = cutter

    @override
    async def assignments(
        self, node: Identity, index: int, known: Mapping[str, Assignment]
    ) -> tuple[int, list[Assignment]]:
        is_restarted = self._cutter.draw.random() < RESTART_SHARE
        try:
            return await super().assignments(node, 0 if is_restarted else index, known)
        except ResponseError as error:
            self._cutter.leaderless_count += "No cluster leader" in error.text
            raise


def dropped_tasks(agents: Sequence[NodeAgent]) -> Iterator[str]:
    """Say what agents have killed because a list left it out."""
    for agent in agents:
        for one in agent.dropped:
            yield f"{agent.identity.name} was sent a list without {one.name} ({one.id})"
