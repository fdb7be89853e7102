"""Starts and ends the servers of a simulation, and knows which may be down, and why."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final

from cluster.checkers.raft import NO_SURPRISE
from cluster.simulation.servers import SimulatedCluster, SimulatedServer
from nodestate.errors import (
    CorruptRecordError,
    FormationError,
    JournalError,
    SnapshotError,
)
from nodestate.testing.simulated.disk import MemoryDisk

Harm = Callable[[MemoryDisk, str, int], None]
"""Changes one file somewhere; the number chooses where."""

KILL_CALLBACKS_MAX: Final = 40
REFUSALS: Final = (CorruptRecordError, FormationError, JournalError, SnapshotError)
"""How a server may say that it does not start on what it finds."""


class Supervisor:
    """Does to servers what a machine and its operator do.

    A server whose disk is in `harmed` may stop by itself. One in `refused` does not start
    on what is on its disk, as it should, and stays down. Those in `armed` die as soon as
    they lead, with their power or without.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.harmed: set[str] = set()
        self.refused: set[str] = set()
        self.armed: dict[str, bool] = {}
        self.is_calm = False
        self._judge = cluster.judge
        self._starting: list[asyncio.Task[None]] = []
        cluster.on_failure = self._on_failure
        cluster.judge.on_leading = self._on_leading

    # Starting

    async def start_all(self) -> None:
        """Start every server that is down and may come back."""
        await self.start_these(self.cluster.configs)

    async def start_these(self, names: Iterable[str]) -> None:
        """Start those of them that are down and may come back, one after the other."""
        for name in names:
            if name in self.cluster.servers or name in self.refused:
                continue
            try:
                await self._start(name)
            except REFUSALS as error:
                self.refused.add(name)
                self.drop(name)
                self._judge.blame(NO_SURPRISE, f"{name} does not start: {error}")

    def start_soon(self, names: Iterable[str]) -> None:
        """Do so while everything else goes on."""
        self._begin(self.start_these(list(names)))

    def _begin(self, starting: Coroutine[Any, Any, None]) -> None:
        self._starting.append(asyncio.get_running_loop().create_task(starting))

    async def settled(self) -> None:
        """Return when nothing is starting any more."""
        for task in self._starting:
            await task

    async def _start(self, name: str) -> None:
        disk = self.cluster.disks[name]
        disk.failing.clear()
        disk.bytes_free = None
        self.harmed.discard(name)
        await self.cluster.start(name)

    # Ending

    def kill(self, server: SimulatedServer, *, has_power_loss: bool) -> None:
        """End it, if it may end."""
        if self.may_end(server):
            self.cluster.kill_now(server.server_id, has_power_loss=has_power_loss)

    def may_end(self, server: SimulatedServer) -> bool:
        """Say whether it runs, and the storm is not over.

        What was armed before may come due only after it.
        """
        runs = self.cluster.servers.get(server.server_id) is server
        return runs and not self.is_calm

    def kill_after(
        self, callback_count: int, server: SimulatedServer, *, has_power_loss: bool
    ) -> None:
        """End it once so many callbacks have run."""
        self.cluster.loop.call_after(
            callback_count, lambda: self.kill(server, has_power_loss=has_power_loss)
        )

    def _on_leading(self, name: str) -> None:
        has_power_loss = self.armed.pop(name, None)
        if has_power_loss is not None:
            count = self.cluster.rng.randrange(KILL_CALLBACKS_MAX)
            server = self.cluster.servers[name]
            self.kill_after(count, server, has_power_loss=has_power_loss)

    def drop(self, name: str) -> None:
        """End whatever runs under that name."""
        if name in self.cluster.servers:
            self.kill(self.cluster.servers[name], has_power_loss=False)

    def _on_failure(self, server: SimulatedServer, error: BaseException) -> None:
        name = server.server_id
        if isinstance(error, JournalError) and name in self.harmed:
            self._judge.count("servers stopped by disks")
        else:
            self._judge.blame(NO_SURPRISE, f"{name} stopped: {error!r}")
        self.cluster.loop.call_soon(
            lambda: self._end_failed(server), context=self.cluster.context
        )

    def _end_failed(self, server: SimulatedServer) -> None:
        if self.cluster.servers.get(server.server_id) is server:
            self.cluster.kill_now(server.server_id, has_power_loss=False)

    async def calm_down(self) -> None:
        """Let everybody run, on disks that work, and end nobody from here on."""
        await self.settled()
        for server in list(self.cluster.servers.values()):
            server.process.resume()
            if server.server_id in self.harmed:
                # Its disk fails still, if nothing has come to it since.
                self.kill(server, has_power_loss=False)
        self.is_calm = True
        await self.start_all()

    # Disks that are not what they were

    def is_dispensable(self, name: str) -> bool:
        """Say whether others have heard of the cluster, which it may have formed alone."""
        logs = self._judge.durable.items()
        return any(log.last_index for other, log in logs if other != name)

    def wipe(self, name: str) -> bool:
        """Empty a server's directory; say no if nobody else could go on."""
        if not self.is_dispensable(name):
            return False
        self.drop(name)
        self.cluster.wipe(name)
        # Whatever was wrong with what was on it is so no more.
        self.refused.discard(name)
        return True

    def damage(self, name: str, harm: Harm, place: int) -> bool:
        """Stop a server, harm one of its files, and start it again soon.

        The judge compares what the server then has with what it had. `place` chooses the
        file, or the next one that can be harmed so, and what is left of it then says
        where. Says no if there is none.
        """
        if not self.is_dispensable(name):
            return False
        disk = self.cluster.disks[name]
        self.drop(name)
        names = [one for one in disk.names() if disk.used_bytes(one) > 0]
        if not names:
            return False
        first = place % len(names)
        is_harmed = False
        for chosen in names[first:] + names[:first]:
            before = disk.read_file(chosen)
            harm(disk, chosen, place // len(names))
            is_harmed = disk.read_file(chosen) != before
            if is_harmed:
                break
        self._begin(self._start_damaged(name))
        return is_harmed

    async def _start_damaged(self, name: str) -> None:
        try:
            await self._start(name)
        except REFUSALS:
            self.refused.add(name)
            self.drop(name)
            self._judge.count("damaged disks refused")
        else:
            self._judge.count("damaged disks harmless")
