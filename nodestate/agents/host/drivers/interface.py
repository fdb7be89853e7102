"""The interface between the agent and its task drivers.

`jobspec.drivers` has what the servers know of each driver.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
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


class StartRequest(NamedTuple):
    """What a driver needs to start or take up one run of a task, whose directories are ready."""

    assignment: Assignment
    task: Task
    node: Mapping[str, Any]
    launch: Launch
    note: Callable[[str], None]
    """Adds a message of the driver to the task's events."""
    until_stopped: Callable[[], Awaitable[None]]
    """Returns once the task is told to stop, so that a long start can be given up."""
    fail_run: Callable[[str], None]
    """Asks for an orderly stop of the run, with the given reason. The stop counts as a failure."""
    run_id: str = ""
    """The id of the run that the allocation's record shows as running in this boot, if any."""


class Exit(NamedTuple):
    """How a run has ended."""

    code: int
    """The exit code, or the negative number of the signal that ended the run."""
    is_oom_killed: bool = False
    at_ns: int = 0
    """When the run ended; 0 for just now."""
    is_before_signal: bool = False
    """Whether the run ended by itself after it was asked to stop, but before the stop signal got
    through. That happens while the driver does not answer."""


class Fingerprint(NamedTuple):
    """What a driver adds to its node's record."""

    fault: str = ""
    """Why the driver is unhealthy; empty if it is healthy."""
    attributes: Mapping[str, str] = {}
    features: frozenset[str] = frozenset()
    network_modes: tuple[str, ...] = ()
    warning: str = ""


class Command(Protocol):
    """A command that runs in a task. Every failure is an `RpcError`."""

    async def write(self, data: bytes, /) -> None: ...

    def close_input(self) -> None: ...

    async def resize(self, height: int, width: int) -> None: ...

    def output(self) -> AsyncIterator[tuple[int, bytes]]:
        """Yield the output as (1 for stdout or 2 for stderr, bytes), until the command ends."""

    def end(self) -> None:
        """Kill the command, so that `output` ends."""

    async def exit_code(self) -> int:
        """Return the exit code, or 128 + N after signal N; call when the output has ended."""


class Run(Protocol):
    """One execution of a task that has been started: a process or a container."""

    @property
    def id(self) -> str:
        """Return an id that differs from those of the task's other runs, and outlasts the agent."""

    @property
    def has_ended(self) -> bool:
        """Say whether a run that an earlier agent left had already ended when it was found."""

    def send_signal(self, number: int) -> None: ...

    def ask_to_stop(self, number: int | None) -> None:
        """Send the task's kill signal, or for `None` the driver's default.

        This never escalates: if the run does not end, the caller must call `kill`.
        """

    def withdraw_stop(self) -> bool:
        """Call off a stop signal that still waits for a silent driver; say whether there was one.

        If so, neither that signal nor a `kill` that has followed it reaches the run.
        """

    def kill(self) -> None:
        """End the run, so that `wait` returns."""

    async def wait(self) -> Exit:
        """Wait for the run's end, and return how it ended.

        An end is never assumed just because the driver does not answer, however long that lasts.
        """

    async def outwait_silence(self) -> bool:
        """Wait until the driver answers, and say whether it failed to answer at first."""

    async def network_variables(self) -> Mapping[str, str]:
        """Return variables about the task's own network, such as `INNER_ADDRESS`, if it has one."""

    async def measure(self, core_mhz: int, clock: Clock) -> ResourceUsage: ...

    def executing(
        self, words: Sequence[str], launch: Launch, /, *, has_tty: bool
    ) -> AbstractAsyncContextManager[Command]:
        """Start a command in the task; leaving the context ends the command."""


class Driver(Protocol):
    """Runs tasks of one kind, such as `raw_exec` or `docker`.

    `running` and `taken_up` yield a run as a context. After the run has ended, its exit code stays
    available to the next agent until that context is left without an error; then all of the run is
    removed. If tasks are kept, a run goes on when its context is cancelled.
    """

    async def open(self) -> None:
        """Take a first look at the machine; only `fingerprint` is called before this returns."""

    def fingerprint(self) -> Fingerprint | None:
        """Return what the driver adds to the node's record.

        A driver that is not enabled returns `None`, and only clears away old runs.
        """

    async def watch(self) -> None:
        """Do the driver's upkeep until cancelled; a driver that has none returns."""

    def running(self, start: StartRequest) -> AbstractAsyncContextManager[Run]:
        """Start a run; raises `LaunchError`, `TemporaryLaunchError` or `OSError`."""

    def taken_up(
        self, start: StartRequest, /
    ) -> AbstractAsyncContextManager[Run | None]:
        """Find the task's run that an earlier agent has left, ended or not, and yield it.

        If the context yields `None`, no process of the task is on the machine, even if the agent's
        files were lost.
        """

    async def allocation_ids(self) -> set[str] | None:
        """Return the ids of allocations that have a run here, or its remains; `None` if unknown."""

    async def is_idle(self) -> bool:
        """Say whether it is certain that no run is alive."""

    async def release(
        self, allocation_id: str, /, *, keeps_exits: bool = False
    ) -> None:
        """Stop what still runs of an allocation, and remove all that is left.

        With `keeps_exits`, the runs that had already ended stay for `taken_up`. A run that this
        call stops never stays: its exit code would pass for the task's own.
        """
