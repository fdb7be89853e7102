"""Health checks of the servers at which reads are waiting, shared by one client's reads.

To a blocking query, a frozen or isolated server looks like a server at which nothing changes.
Shorter queries would show the difference, but each returns the whole answer, which may be huge.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final
from weakref import WeakSet

from nodestate.client.connections import Connections
from nodestate.client.messages import differ
from nodestate.client.servers import ServerList
from nodestate.clock import Clock

PROBE_EVERY_S: Final = 1.0
SEARCH_PAUSE_S: Final = 0.5
SEARCH_ROUNDS_MAX: Final = 7
"""Rounds of probes in `Lookout.find`; with their pauses, they take longer than an election."""


class ServerLeftError(Exception):
    """A read was interrupted because the client has switched servers; send it again."""


class Lookout:
    """Interrupts the reads at a server that is silent or has no leader, if another is healthy.

    If no server is healthy, the reads keep waiting: a blocking query that has begun survives
    a loss of the majority, but a new one would fail. The probing tasks are added to `tasks`.
    """

    def __init__(
        self,
        connections: Connections,
        servers: ServerList,
        clock: Clock,
        *,
        tasks: WeakSet[asyncio.Task[object]],
    ) -> None:
        self._connections = connections
        self._servers = servers
        self._clock = clock
        self._client_tasks = tasks
        self._waits: defaultdict[str, set[asyncio.Timeout]] = defaultdict(set)
        self._tasks: dict[str, asyncio.Task[None]] = {}

    @asynccontextmanager
    async def waiting_at(self, address: str) -> AsyncIterator[None]:
        """Probe the server while the block runs, if the client has other servers too.

        If the probes make the client switch servers, the block is cancelled and
        `ServerLeftError` is raised.
        """
        task = self._tasks.get(address)
        if len(self._servers.all) > 1 and (task is None or task.done()):
            self._tasks[address] = asyncio.create_task(self._keep_probing(address))
            self._client_tasks.add(self._tasks[address])
        # A timeout without a deadline: `_keep_probing` sets one to interrupt the block.
        wait = asyncio.timeout(None)
        try:
            async with wait:
                self._waits[address].add(wait)
                yield
        except TimeoutError:
            if wait.expired():
                raise ServerLeftError from None
            raise
        finally:
            self._waits[address].discard(wait)

    async def _keep_probing(self, address: str) -> None:
        """Probe a server while reads wait there; interrupt them if the client switches.

        If the server is silent or answers with a 5xx status, `find` looks for a healthy one. The
        reads are interrupted only if it finds another server than this one.
        """
        waits = self._waits[address]
        cluster_id = ""
        await self._clock.sleep(PROBE_EVERY_S)
        while waits:
            reply = await self._connections.probe(address)
            if reply is not None:
                cluster_id = reply.cluster_id
            if reply is None or reply.status >= 500:
                found = await self.find(address, cluster_id)
                if found is not None and found != address:
                    while waits:
                        waits.pop().reschedule(0)
            await self._clock.sleep(PROBE_EVERY_S)

    async def find(self, address: str, cluster_id: str) -> str | None:
        """Switch the client to a healthy server of the cluster, preferring `address`.

        Return that server's address, or `None` if there is none. While a server of the
        cluster answers with a 5xx status, as during an election, probe a few times more.
        """
        await self._servers.refresh()
        servers = dict.fromkeys((address, *self._servers.all))
        for _ in range(SEARCH_ROUNDS_MAX):
            replies = await asyncio.gather(*map(self._connections.probe, servers))
            statuses = {
                server: reply.status
                for server, reply in zip(servers, replies, strict=True)
                if reply and not differ(reply.cluster_id, cluster_id)
            }
            healthy = [server for server, status in statuses.items() if status == 200]
            if healthy:
                self._servers.turn_to(healthy[0])
                return healthy[0]
            if all(status < 500 for status in statuses.values()):
                break
            await self._clock.sleep(SEARCH_PAUSE_S)
        return None
