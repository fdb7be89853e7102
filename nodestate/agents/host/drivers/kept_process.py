"""One run of a task whose supervisor outlives the agent, and how an agent finds it again.

A run is a folder with the three files that `supervisor` describes. They are opened before the
supervisor is forked, so from its first instant it is the writer of `bell`. **A run is alive
exactly while that FIFO has a writer**, and orders go through the other FIFO: no pid is trusted,
and FIFOs, unlike Unix sockets, work under a path of any length. On Linux the files are
opened through the supervisor's own descriptors, so a run outlasts the loss of its folder.

The record begins with the line `boot ID`, which the agent writes.
"""

import asyncio
import json
import os
import re
import signal
import subprocess
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from typing_extensions import override

from nodestate.agents.host import supervisor
from nodestate.agents.host.directory import DataDirectory, boot_id
from nodestate.agents.host.drivers.interface import Exit
from nodestate.agents.host.drivers.sessions import (
    KEPT_SESSION,
    SUPERVISOR,
    Confine,
    Member,
    Supervised,
    TaskKey,
    kill_session,
    kill_task,
    make_folders,
    marked_environment,
)
from nodestate.agents.host.launch import LaunchError
from nodestate.agents.host.tree import remove_tree
from nodestate.agents.host.usage import measure_task
from nodestate.clock import Clock
from nodestate.wire.agent_proxy import ResourceUsage

RECORD_BYTES: Final = 2048
"""Written before the start, so that the exit code finds room on a full disk."""
LOOK_EVERY_S: Final = 5.0
"""macOS does not wake the reader of a FIFO when the last writer has gone."""
LOOK_AT_THE_END_S: Final = 0.02
START_S_MAX: Final = 10.0
"""Longest wait for a supervisor that an earlier agent has only just started."""

_SUMMED: Final = re.compile(
    rf"((?:{'|'.join(supervisor.SUMMED)})[-0-9 ]*) sum=([0-9]+)"
)


@asynccontextmanager
async def running(
    directory: DataDirectory, key: TaskKey, launch: supervisor.Launch, confine: Confine
) -> AsyncIterator["KeptProcess"]:
    folder = directory.kept.joinpath(*key)
    make_folders(directory.kept, folder.parent)
    folder.mkdir(0o700)  # refuses a second run beside one that was not taken up
    try:
        _make_files(folder)
        process = KeptProcess(directory, key)
    except OSError:
        remove_tree(folder)
        raise
    async with process.attached():
        await process.start(launch, confine)
        yield process


class KeptProcess(Supervised):
    """The agent's end of a run's files. `members` are the task's processes on the machine."""

    def __init__(
        self, directory: DataDirectory, key: TaskKey, members: Sequence[Member] = ()
    ) -> None:
        self._directory = directory
        self._key = key
        self._folder = directory.kept.joinpath(*key)
        self._members = members
        self._child: subprocess.Popen[bytes] | None = None
        self._lines: dict[str, str] = {}
        self._is_alive = False
        supervisors = [one for one in members if one.files]
        if supervisors:
            newest = max(supervisors, key=lambda one: one.process.create_time())
            # It may have ended since the search.
            with suppress(FileNotFoundError, PermissionError, ProcessLookupError):
                self._open(*newest.files)
                self.session = newest.root
        if not self.session:
            self._open(*_usable_files(self._folder))

    def _open(self, orders: Path, record: Path, bell: Path) -> None:
        with ExitStack() as opened:
            self._record = _open(record, os.O_RDWR, opened)
            self._orders = _open(orders, os.O_RDWR, opened)
            self._bell = _open(bell, os.O_RDONLY, opened)
            self._look()
            self._opened = opened.pop_all()

    @asynccontextmanager
    async def attached(self) -> AsyncIterator[None]:
        """Afterwards a run that has ended is removed, and one that is alive goes on."""
        with self._opened:
            try:
                yield
            except asyncio.CancelledError:
                # It may have ended too, but only the next agent can still record how.
                if self._child is not None and self._child.poll() is None:
                    self._child.returncode = 0  # or `Popen` warns that it still runs
                raise
            except (LaunchError, OSError):
                if "started" not in self._lines:
                    await self._remove_if_ended()
                raise
            await self._remove_if_ended()

    async def start(self, launch: supervisor.Launch, confine: Confine) -> None:
        """Return once the task runs. A supervisor that gets half a launch starts nothing."""
        os.lseek(self._record, len(_first_line()), os.SEEK_SET)
        with ExitStack() as opened:
            ringing = _open(self._folder / "bell", os.O_RDWR, opened)
            given = (self._orders, self._record, ringing)
            self._child = child = subprocess.Popen(  # noqa: S603, ASYNC220  asyncio would kill it at exit
                [*SUPERVISOR, *map(str, given)],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd=Path(launch["directory"]).parent,
                env=marked_environment(launch),
                start_new_session=True,
                pass_fds=given,
            )
        self.session = child.pid
        try:
            await confine(child.pid)
            await asyncio.to_thread(self._send_launch, child, launch)
        except OSError:
            await self.wait()
            raise
        await self._until(lambda: "started" in self._lines)
        if "started" not in self._lines:
            raise LaunchError(self._lines.get("failed", "the task's supervisor ended"))

    async def can_be_taken_up(self) -> bool:
        """Say whether the task runs, or has come to an end of its own."""
        if self.session and any(one.root != self.session for one in self._members):
            # A double, which an agent of an earlier release has lost sight of.
            await asyncio.to_thread(kill_task, self._directory, self._key, self.session)
        with suppress(TimeoutError):  # a damaged record never says so
            async with asyncio.timeout(START_S_MAX):
                await self._until(
                    lambda: "started" in self._lines or len(self._members) > 1
                )
        # Whatever a task returns when the machine shuts down, its work is not done.
        is_shut_down = "terminated" in self._lines and not self._is_of_this_boot()
        return self._is_alive or ("exited" in self._lines and not is_shut_down)

    @property
    def id(self) -> str:
        return str(self._number("started") or self.session)

    @property
    def has_ended(self) -> bool:
        return not self._is_alive or "exited" in self._lines

    @override
    def send_signal(self, number: int) -> None:
        with suppress(BlockingIOError):  # the supervisor has thousands of unread orders
            os.write(self._orders, bytes([number]))

    async def stop_within(self, wait_s: float) -> None:
        """Have the supervisor stop the task by its kill signal and its kill timeout."""
        self.send_signal(supervisor.STOP)
        self.thaw()
        try:
            async with asyncio.timeout(wait_s):
                await self.wait()
        except TimeoutError:
            self._is_alive = False  # so all that is left gets killed

    async def wait(self) -> Exit:
        await self._until(lambda: False)
        try:
            code, at_ns = map(int, self._lines["exited"].split()[:2])
        except (KeyError, ValueError):
            return Exit(-signal.SIGKILL)
        is_oom_killed = self._lines["exited"].split()[2:3] == ["1"]
        return Exit(code, is_oom_killed, at_ns if 0 < at_ns < 1 << 63 else 0)

    async def measure(self, core_mhz: int, clock: Clock) -> ResourceUsage:
        return await measure_task(
            self.session or self._number("session"), core_mhz, clock, self.cgroup
        )

    def _send_launch(
        self, child: subprocess.Popen[bytes], launch: supervisor.Launch
    ) -> None:
        assert child.stdin is not None
        with child.stdin:
            (self._directory.sessions / str(child.pid)).write_bytes(KEPT_SESSION)
            child.stdin.write(json.dumps(launch).encode() + b"\n")

    def _look(self) -> None:
        # The bell first: the record of a supervisor that has ended is final.
        try:
            while os.read(self._bell, RECORD_BYTES):
                pass
            self._is_alive = False
        except BlockingIOError:
            self._is_alive = True
        self._lines |= read_lines(os.pread(self._record, RECORD_BYTES, 0))

    async def _until(self, is_so: Callable[[], bool]) -> None:
        """Wait for that, or for the end of the supervisor."""
        loop, rung = asyncio.get_running_loop(), asyncio.Event()
        self._look()
        while self._is_alive and not is_so():
            is_ending = "exited" in self._lines or "failed" in self._lines
            wait_s = LOOK_AT_THE_END_S if is_ending else LOOK_EVERY_S
            timer = loop.call_later(wait_s, rung.set)
            loop.add_reader(self._bell, rung.set)
            try:
                await rung.wait()
            finally:
                loop.remove_reader(self._bell)
                timer.cancel()
            rung.clear()
            self._look()
        if self._child is not None and not self._is_alive:
            self._child.wait()  # it has closed its files, so this does not block

    async def _remove_if_ended(self) -> None:
        if self._is_alive:
            return
        # The task's processes outlive a supervisor that was killed.
        is_killed = not self._lines.keys() & {"exited", "failed"}
        is_killed &= bool(self.session) or self._is_of_this_boot()
        if is_killed or any(one.root != self.session for one in self._members):
            await asyncio.to_thread(kill_task, self._directory, self._key)
        if is_killed and self.session:
            await asyncio.to_thread(kill_session, self.session, None)
        elif is_killed:
            own = self._directory.allocations / self._key[0]
            pipes = self._lines.get("pipes", "").split()
            await asyncio.to_thread(kill_session, self._number("session"), own, pipes)
        with suppress(OSError):
            (self._directory.sessions / str(self.session)).unlink()
        if os.path.lexists(self._folder):  # noqa: ASYNC240  quick
            remove_tree(self._folder)

    def _number(self, kind: str) -> int:
        text = self._lines.get(kind, "").partition(" ")[0]
        return int(text) if text.isdecimal() else 0

    def _is_of_this_boot(self) -> bool:
        return self._lines.get("boot") == boot_id()


def read_lines(record: bytes) -> dict[str, str]:
    """Return the words of each kind of line, without the lines whose checksum is wrong."""
    # A supervisor writes on at its offset, after zeros, if the file was cut.
    text = record.decode(errors="replace").replace("\0", "\n")
    lines = text.split("\n")[:-1]
    if summed := _SUMMED.findall(text):  # the first supervisors wrote no checksums
        lines = [one for one in lines if not one.startswith(supervisor.SUMMED)]
        lines += [one for one, sum_ in summed if supervisor.checksum(one) == int(sum_)]
    return {kind: rest for kind, _, rest in (one.partition(" ") for one in lines)}


def _usable_files(folder: Path) -> tuple[Path, Path, Path]:
    """Put the null device for what is lost: it reads as an empty record, and as a dead run."""
    orders, record, bell = (folder / name for name in ("orders", "record", "bell"))
    null = Path(os.devnull)
    if not (orders.is_fifo() and bell.is_fifo()):
        orders = bell = null
    return orders, record if record.is_file() else null, bell


def _make_files(folder: Path) -> None:
    os.mkfifo(folder / "orders", 0o600)
    os.mkfifo(folder / "bell", 0o600)
    (folder / "record").write_bytes(_first_line().ljust(RECORD_BYTES))


def _first_line() -> bytes:
    return f"boot {boot_id()}\n".encode()


def _open(path: Path, mode: int, opened: ExitStack) -> int:
    descriptor = os.open(path, mode | os.O_NONBLOCK)
    opened.callback(os.close, descriptor)
    return descriptor
