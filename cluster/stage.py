"""What faults can do to servers, simulated or real: the one interface of both engines.

Servers are known by name. Faults overlap, so every method is harmless for a server that
another fault has ended meanwhile.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from enum import StrEnum
from random import Random
from typing import Any, Final, Literal, NamedTuple

from cluster.clients import Clients
from cluster.history import LAB_WORKS, AnyRecord, Remark
from cluster.inside.orders import DiskOrder
from nodestate.testing.simulated.network import Hindrance

LEADER: Final = "leader"
FOLLOWER: Final = "follower"
TARGETS: Final = (LEADER, FOLLOWER, "all", "minority", "majority")
"""What a step may say in place of a server's name; the leader is in the minority."""
LOOK_S: Final = 0.02
WHOLE_S: Final = 40.0
"""How long servers may take to be whole again."""

Count = Callable[[], int]
"""How often something has had an effect so far."""
Errand = Literal["add", "remove", "transfer", "save_snapshot"]
Harm = Callable[[Mapping[str, bytes]], tuple[str, bytes | None] | None]
"""Chooses one of a server's files, and returns its name and what is left of it."""


def names_of(server_count: int) -> list[str]:
    return [f"server{number + 1}" for number in range(server_count)]


class Engine(StrEnum):
    """Where a scenario is played."""

    SIM = "sim"
    REAL = "real"


class LogRange(NamedTuple):
    """The indexes of a server's log; all 0 for a server that is down."""

    first: int = 0
    last: int = 0
    applied: int = 0


class Stage(ABC):
    """The servers of one run, their clients, and the history."""

    engine: Engine
    names: Sequence[str]
    rng: Random
    clients: Clients

    @abstractmethod
    def now(self) -> int:
        """Return the nanoseconds since the run began."""

    @abstractmethod
    def note(self, record: AnyRecord) -> None:
        """Add to the history."""

    def remark(self, promise: str, text: str) -> None:
        self.note(Remark(at_ns=self.now(), promise=promise, text=text))

    def begin(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task of the lab; if it fails, that is remarked."""

        def check(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and task.exception() is not None:
                self.remark(LAB_WORKS, repr(task.exception()))

        task = asyncio.create_task(work)
        task.add_done_callback(check)
        return task

    # Looking

    @abstractmethod
    def leader(self) -> str | None: ...

    @abstractmethod
    def is_running(self, name: str) -> bool: ...

    @abstractmethod
    def is_whole(self) -> bool:
        """Say whether there is a leader, and all members have caught up with it."""

    @abstractmethod
    def log_range(self, name: str) -> LogRange: ...

    @abstractmethod
    async def waiter_count(self, name: str) -> int:
        """Return how many blocking reads a server has parked."""

    def find(self, target: str) -> list[str]:
        """Return whom a scenario means by a name or one of `TARGETS`, right now."""
        if target in self.names:
            return [target]
        leader = self.leader()
        ranked = sorted(self.names, key=lambda name: name != leader)
        minority = (len(ranked) - 1) // 2
        if target == FOLLOWER:
            found = [one for one in ranked if one != leader and self.is_running(one)]
            return [self.rng.choice(found)] if found else []
        return {
            "": list(self.names),
            "all": list(self.names),
            LEADER: [leader] if leader else [],
            "minority": ranked[:minority],
            "majority": ranked[minority:],
        }.get(target, [])

    def needs_snapshot(self, name: str) -> bool:
        """Say whether the leader has dropped entries that a server lacks."""
        leader, last = self.leader(), self.log_range(name).last
        return leader is not None and self.log_range(leader).first > last + 1

    async def wait_until(
        self, condition: Callable[[], object], within_s: float
    ) -> bool:
        loop = asyncio.get_running_loop()
        end_s = loop.time() + within_s
        while not condition():
            if loop.time() >= end_s:
                return False
            await asyncio.sleep(LOOK_S)
        return True

    async def allow(
        self, condition: Callable[[], object], within_s: float = WHOLE_S
    ) -> bool:
        """Give real servers the time for something, and say whether it is so.

        A real fault is too expensive to waste. A simulated one is not: there nothing waits.
        """
        is_real = self.engine is Engine.REAL
        return await self.wait_until(condition, within_s if is_real else 0)

    # Processes

    @abstractmethod
    def excused(self, name: str) -> AbstractContextManager[None]:
        """Let a server be down or end by itself meanwhile, and start it afterwards."""

    @abstractmethod
    def start(self, name: str, *, boot_ms: int = 0) -> None:
        """Start a server that is down; `boot_ms` shifts its monotonic clock."""

    @abstractmethod
    async def stop(self, name: str) -> bool:
        """Stop a server as an operator does; say whether that is how it ended."""

    @abstractmethod
    def kill(
        self, name: str, *, has_power_loss: bool = False, callbacks: int = 0
    ) -> str:
        """End a server, a simulated one after so many callbacks; return the evidence."""

    @abstractmethod
    def killing_as_leader(
        self, name: str, *, has_power_loss: bool
    ) -> AbstractAsyncContextManager[Count]:
        """End a server as soon as it begins to lead."""

    @abstractmethod
    def paused(self, name: str) -> AbstractContextManager[Count]: ...

    @abstractmethod
    def move_clock(self, name: str, by_ms: int) -> Count: ...

    @abstractmethod
    async def administer(self, name: str, errand: Errand, member: str = "") -> bool:
        """Ask a server as an operator, and say whether it was done."""

    # Links

    @abstractmethod
    def hindered(self, hindrance: Hindrance) -> AbstractContextManager[Count]: ...

    @abstractmethod
    def heal_links(self) -> None:
        """End every hindrance."""

    @abstractmethod
    def reset(self, one: str, other: str) -> int:
        """Reset the connections between two, and return how many there were."""

    @abstractmethod
    async def linger(self, sender: str, receiver: str, lag_s: float) -> int:
        """Reset the sender's ends only: what it has sent arrives late."""

    @abstractmethod
    def cutting_snapshot(self, name: str, pieces: int) -> AbstractContextManager[Count]:
        """Reset the connection over which a server gets that piece of a snapshot."""

    @abstractmethod
    async def dial(self, name: str, sent: bytes) -> bool:
        """Send bytes to a server's peer port, and say whether it hung up."""

    # Disks

    @abstractmethod
    def ordered(self, name: str, order: DiskOrder) -> AbstractContextManager[Count]: ...

    @abstractmethod
    async def wipe(self, name: str) -> bool:
        """Stop a server and empty its directory, unless nobody else has the log."""

    @abstractmethod
    async def damage(self, name: str, harm: Harm) -> str:
        """Stop a server, harm a file, start it; return the evidence.

        It has to refuse to start, or to have lost nothing.
        """
