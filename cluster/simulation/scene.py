"""What faults of a simulation act on, and what each of them leaves behind."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, NamedTuple

from cluster.faults.catalogue import FOLLOWER, LEADER
from cluster.simulation.servers import SimulatedCluster, SimulatedServer
from cluster.simulation.supervisor import Supervisor
from cluster.simulation.workload import Workload


def _leave_it() -> None:
    """Take nothing back: it is over, or for good."""


def _at_once() -> bool:
    return True


class Effect(NamedTuple):
    """A fault that was done: how to take it back, and whether anybody noticed so far."""

    undo: Callable[[], None] = _leave_it
    is_observed: Callable[[], bool] = _at_once


@dataclass(frozen=True)
class Scene:
    """The cluster, who starts and ends its servers, and its clients."""

    cluster: SimulatedCluster
    supervisor: Supervisor
    workload: Workload

    @property
    def rng(self) -> random.Random:
        """Return what decides where a scenario says nothing."""
        return self.cluster.rng

    @property
    def names(self) -> list[str]:
        """Return every server's name, whether it runs or not."""
        return list(self.cluster.configs)

    def targets(self, target: str) -> list[SimulatedServer]:
        """Return the running servers that a step means."""
        servers = self.cluster.servers
        running = [servers[one] for one in self.names if one in servers]
        running = [server for server in running if server.is_running]
        if target in {"", "all"}:
            return running
        if target in {"minority", "majority"}:
            return [s for s in running if s.server_id in self._side(target)]
        found = self.workload.find(target)
        return [] if found is None else [found]

    def _side(self, side: str) -> list[str]:
        """Return half of the cluster: the leader is on the smaller one."""
        leader = self.workload.find(LEADER)
        first = self.names[0] if leader is None else leader.server_id
        names = [first, *(name for name in self.names if name != first)]
        small = (len(names) - 1) // 2
        return names[:small] if side == "minority" else names[small:]

    def others(self, name: str) -> list[str]:
        """Return everybody else."""
        return [other for other in self.names if other != name]

    def named(self, other: str, but: str) -> list[str]:
        """Return whom the other end of a link is at: one server, or every other."""
        if not other:
            return self.others(but)
        if other in {LEADER, FOLLOWER}:
            return [one.server_id for one in self.targets(other)]
        return [other] if other != but else []

    def repeat(
        self, doing: Coroutine[Any, Any, None], stop: Callable[[], None] = _leave_it
    ) -> Callable[[], None]:
        """Go on with something until it is taken back; return what does that."""
        task = asyncio.get_running_loop().create_task(doing)

        def end() -> None:
            task.cancel()
            stop()

        return end
