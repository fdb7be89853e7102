"""What the agent asks of every driver. `jobspec.drivers` has what servers know of each."""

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
    fail_run: Callable[[str], None]
    """Has the run stopped in order, with this reason, and counted as a failure."""
    run_id: str = ""
    """The run that the record has as running in this boot, if any."""


class Exit(NamedTuple):
    """How a run has ended."""

    code: int
    """The exit code, or the negative number of the signal that ended the run."""
    is_oom_killed: bool = False
    at_ns: int = 0
    """When it ended; 0 for just now."""
    is_before_signal: bool = False
    """The run was asked to stop, but had ended before a silent driver took the signal."""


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
        """Yield each piece with its stream, 1 or 2, until the command has ended."""

    def end(self) -> None:
        """Kill the command, so that `output` ends."""

    async def exit_code(self) -> int:
        """Return the code as a shell gives it; call when the output has ended."""


class Run(Protocol):
    """A task that has been started."""

    @property
    def id(self) -> str:
        """Return a word that tells the run from the task's others, under every agent."""

    @property
    def has_ended(self) -> bool:
        """Say whether a run that was taken up had ended by then."""

    def send_signal(self, number: int) -> None: ...

    def ask_to_stop(self, number: int | None) -> None:
        """Send the task's kill signal, or for `None` the driver's default; never kill."""

    def kill(self) -> None:
        """End the run, so that `wait` returns."""

    async def wait(self) -> Exit:
        """Return only an end that was seen, however long the driver is silent."""

    async def outwait_silence(self) -> bool:
        """Return `False` if the driver answers, or else `True` once it does."""

    async def network_variables(self) -> Mapping[str, str]:
        """Return `INNER_ADDRESS` and the like, if the driver gives tasks networks."""

    async def measure(self, core_mhz: int, clock: Clock) -> ResourceUsage: ...

    def executing(
        self, words: Sequence[str], launch: Launch, /, *, has_tty: bool
    ) -> AbstractAsyncContextManager[Command]:
        """Start a command in the task; nothing of the command outlives the context."""


class Driver(Protocol):
    """Runs tasks of one kind.

    A run that has ended keeps its exit code for the next agent until its context is left
    without an error; then nothing of the run is left. If tasks are kept, a run goes on
    when its context is cancelled.
    """

    async def open(self) -> None:
        """Take a first look at the machine; only `fingerprint` is called before this returns."""

    def fingerprint(self) -> Fingerprint | None:
        """Return `None` if the driver is not enabled, and only clears away old runs."""

    async def watch(self) -> None:
        """Do the driver's upkeep until cancelled; a driver that has none returns."""

    def running(self, start: Start) -> AbstractAsyncContextManager[Run]:
        """Start a run; raises `LaunchError`, `TemporaryLaunchError` or `OSError`."""

    def taken_up(self, start: Start, /) -> AbstractAsyncContextManager[Run | None]:
        """Take up the run that an earlier agent has left, ended or not.

        After `None`, no process of the task is on the machine, whatever files were lost.
        """

    async def allocation_ids(self) -> set[str] | None:
        """Ask the machine which allocations have a run or its remains; `None` if unknown."""

    async def release(self, allocation_id: str, /) -> None:
        """Stop what still runs of an allocation, and remove all that is left."""
