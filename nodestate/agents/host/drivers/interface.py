"""What an allocation asks of a driver: to start a run of a task, or take one up."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, NamedTuple, Protocol

from nodestate.agents.assignments import Assignment
from nodestate.agents.host.supervisor import Launch
from nodestate.clock import Clock
from nodestate.errors import NodestateError
from nodestate.model.job import Task
from nodestate.wire.agent_proxy import ResourceUsage


class TemporaryLaunchError(NodestateError):
    """A task cannot be started now; its restart policy says whether to try again."""


class Start(NamedTuple):
    """One run of a task, whose directories are ready."""

    assignment: Assignment
    task: Task
    node: Mapping[str, Any]
    launch: Launch
    note: Callable[[str], None]
    """Adds a message of the driver to the task's events."""
    until_stopped: Callable[[], Awaitable[None]]
    """Returns once the task is told to stop, so that a long start can be given up."""


class Exit(NamedTuple):
    """How a run has ended."""

    code: int
    """The exit code, or the negative number of the signal that ended the run."""
    is_oom_killed: bool = False
    at_ns: int = 0
    """When it ended; 0 for just now."""


class Run(Protocol):
    """A task that has been started."""

    @property
    def is_stopping(self) -> bool: ...

    def send_signal(self, number: int) -> None: ...

    def stop(self) -> None:
        """Have it sent its kill signal, and SIGKILL after its kill timeout."""

    async def wait(self) -> Exit: ...

    async def measure(self, core_mhz: int, clock: Clock) -> ResourceUsage: ...


class Driver(Protocol):
    """Runs tasks of one kind. Nothing of a run is left once it has ended in its context.

    If the data directory `keeps_tasks`, a run goes on when its context is cancelled.
    """

    def running(self, start: Start) -> AbstractAsyncContextManager[Run]:
        """Start a run; raises `LaunchError`, `TemporaryLaunchError` or `OSError`."""

    def taken_up(self, start: Start, /) -> AbstractAsyncContextManager[Run | None]:
        """Take up the run that an earlier agent has left, ended or not; `None` if none."""

    async def release(self, allocation_id: str, /) -> None:
        """Remove what is left of an allocation whose runs have all ended."""
