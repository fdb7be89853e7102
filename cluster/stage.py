"""`Stage`: the interface through which faults act on simulated and real servers.

Servers are known by name. Faults overlap, so every method must be harmless for a server
that another fault has killed meanwhile.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from enum import StrEnum
from random import Random
from typing import Any, Final, Literal, NamedTuple

from cluster.history import LAB_WORKS, AnyRecord, Remark
from cluster.inside.orders import DiskOrder
from cluster.workload.clients import Clients
from cluster.workload.operations import Operation
from cluster.workload.variables import VariableClients
from nodestate.testing.simulated.network import Hindrance

LEADER: Final = "leader"
FOLLOWER: Final = "follower"
TARGETS: Final = (LEADER, FOLLOWER, "all", "minority", "majority")
"""The targets that a step may give in place of a name; `minority` includes the leader."""
LOOK_S: Final = 0.02
WHOLE_S: Final = 40.0
"""How long real servers may take to elect a leader and catch up."""
NOBODY: Final = "no such server runs"
NO_MACHINE: Final = "no such machine runs"
NO_TASK: Final = "no task runs there that it could hit"

Count = Callable[[], int]
"""Returns how often a fault has had an effect so far."""
Errand = Literal["add", "remove", "transfer", "save_snapshot"]
Harm = Callable[[Mapping[str, bytes]], tuple[str, bytes | None] | None]
"""Chooses one of a server's files to damage, and returns its name and its new content. A content of
`None` removes the file."""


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


class Members(NamedTuple):
    """A committed configuration: its entry's index, and whether each member votes."""

    at_index: int
    votes: Mapping[str, bool]


class Stage(ABC):
    """The interface through which faults act on one run's servers, clients and history.

    A fault holds the lock `destroying` while it destroys root keys, or the disks of more than a
    fixed minority: no product survives two such faults at once.
    """

    engine: Engine
    names: Sequence[str]
    rng: Random
    clients: Clients
    variables: VariableClients
    destroying: asyncio.Lock
    on_skip: Callable[[Operation, str], None] = staticmethod(lambda *_: None)
    """Called with an operation that could not be played, and the reason."""
    on_strike: Callable[[Operation, Operation], None] = staticmethod(lambda *_: None)
    """Called with an `Aim` when it acts, and with the operation that makes the aim's change."""

    @abstractmethod
    def now(self) -> int:
        """Return the nanoseconds since the run began."""

    @abstractmethod
    def note(self, record: AnyRecord) -> None:
        """Add a record to the history."""

    def remark(self, promise: str, text: str) -> None:
        self.note(Remark(at_ns=self.now(), promise=promise, text=text))

    def begin(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task of the lab; if it fails, the exception is recorded in the history."""

        def check(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and task.exception() is not None:
                self.remark(LAB_WORKS, repr(task.exception()))

        task = asyncio.create_task(work)
        task.add_done_callback(check)
        return task

    # Inspection

    @abstractmethod
    def leader(self) -> str | None: ...

    @abstractmethod
    def is_running(self, name: str) -> bool: ...

    @abstractmethod
    def is_whole(self) -> bool:
        """Say whether there is a leader, and all members have caught up with it."""

    @abstractmethod
    def configuration(self) -> Members | None:
        """Return the leader's configuration, once every voter has applied it."""

    @abstractmethod
    def log_range(self, name: str) -> LogRange: ...

    @abstractmethod
    async def waiter_count(self, name: str) -> int:
        """Return how many blocking reads are waiting on a server."""

    def find(self, target: str) -> list[str]:
        """Return the servers that a name or one of `TARGETS` stands for right now."""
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

    def _if_applied(self, members: Members) -> Members | None:
        voters = (name for name, votes in members.votes.items() if votes)
        applied = min(self.log_range(name).applied for name in voters)
        return members if applied >= members.at_index else None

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
        """Wait for a condition on real servers, and return whether it holds.

        A fault on real servers takes too much time to waste, so it waits until it can have an
        effect. In the simulation this checks once and never waits.
        """
        is_real = self.engine is Engine.REAL
        return await self.wait_until(condition, within_s if is_real else 0)

    # Processes

    @abstractmethod
    def excused(self, name: str) -> AbstractContextManager[None]:
        """Allow a server to be down or to exit in this block, and start it afterwards."""

    @abstractmethod
    def start(self, name: str, *, boot_ms: int = 0) -> None:
        """Start a server that is down; `boot_ms` shifts its monotonic clock."""

    @abstractmethod
    async def stop(self, name: str) -> bool:
        """Stop a server as an operator does; return whether it shut down that way."""

    @abstractmethod
    def kill(
        self, name: str, *, has_power_loss: bool = False, callbacks: int = 0
    ) -> str:
        """Kill a server, and return a description of the effect.

        A simulated server is killed only after the event loop has run `callbacks` more callbacks.
        """

    @abstractmethod
    def killing_as_leader(
        self, name: str, *, has_power_loss: bool
    ) -> AbstractAsyncContextManager[Count]:
        """Kill a server as soon as it becomes leader."""

    @abstractmethod
    def paused(self, name: str) -> AbstractContextManager[Count]: ...

    @abstractmethod
    def applying_late(self, name: str, by_ms: int) -> AbstractContextManager[Count]:
        """Delay the applying of committed entries, whenever a server leads."""

    @abstractmethod
    def move_clock(self, name: str, by_ms: int) -> Count: ...

    @abstractmethod
    def sleep(self, by_ms: int, *, callbacks: int = 0) -> Count:
        """Advance the wall clock and the monotonic clock of all servers, and none of their timers.

        `callbacks` is as for `kill`.
        """

    @abstractmethod
    async def administer(self, name: str, errand: Errand, member: str = "") -> bool:
        """Send a server an operator's request, and return whether it succeeded."""

    @abstractmethod
    async def download_snapshot(self, name: str) -> bytes | None:
        """Return the snapshot that a server hands to an operator, `None` after an error."""

    # Links

    @abstractmethod
    def hindered(self, hindrance: Hindrance) -> AbstractContextManager[Count]: ...

    @abstractmethod
    def heal_links(self) -> None:
        """End every fault of the links between the servers."""

    @abstractmethod
    def reset(self, one: str, other: str) -> int:
        """Reset the connections between two servers, and return their number."""

    @abstractmethod
    async def linger(self, sender: str, receiver: str, lag_s: float) -> int:
        """Reset connections only at the sender's end; bytes in flight still arrive, but late."""

    @abstractmethod
    def cutting_snapshot(self, name: str, pieces: int) -> AbstractContextManager[Count]:
        """Reset the connection that brings a server a snapshot, after `pieces` chunks."""

    @abstractmethod
    async def dial(self, name: str, sent: bytes) -> bool:
        """Send bytes to a server's peer port, and say whether it hung up."""

    # Disks

    @abstractmethod
    def ordered(self, name: str, order: DiskOrder) -> AbstractContextManager[Count]: ...

    @abstractmethod
    async def wipe(self, name: str, *, joins: bool = False) -> bool:
        """Stop a server and empty its data directory; return whether that was done.

        The simulation spares a server that has the only log. With `joins`, the server is from now
        on configured to wait until it is added to the cluster.
        """

    @abstractmethod
    def read_keyring(self, name: str) -> bytes:
        """Return a server's file of root keys; empty if there is none."""

    @abstractmethod
    def put_keyring(self, name: str, content: bytes | None) -> None:
        """Replace a server's file of root keys, or remove it, whether the server runs or not."""

    @abstractmethod
    def flip_in_snapshot(self, name: str, bit: int) -> bool:
        """Flip a bit of a running server's newest snapshot; say whether there is one."""

    @abstractmethod
    async def damage(self, name: str, harm: Harm) -> str:
        """Stop a server, damage a file, start the server; describe the damage.

        The server must refuse to start, or have lost nothing.
        """
