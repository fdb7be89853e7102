"""One run of a task whose supervisor outlives the agent, and how an agent finds it again.

A run is a folder with the three files that `supervisor` describes. They are opened before the
supervisor is forked, so from its first instant it is the writer of `bell`. **A run is alive
exactly while that FIFO has a writer**, and orders go through the other FIFO: no pid is trusted,
and FIFOs, unlike Unix sockets, work under a path of any length.

The record begins with the line `boot ID`, which the agent writes.
"""

import asyncio
import json
import os
import signal
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import psutil
import structlog
from typing_extensions import override

from nodestate.agents.host import supervisor
from nodestate.agents.host.directory import DataDirectory, boot_id, remove_tree
from nodestate.agents.host.drivers.interface import Driver, Exit, Run
from nodestate.agents.host.drivers.sessions import (
    KEPT_SESSION,
    SUPERVISOR,
    Supervised,
    kill_session,
)
from nodestate.agents.host.launch import LaunchError

RECORD_BYTES: Final = 2048
"""Written before the start, so that the exit code finds room on a full disk."""
LOOK_EVERY_S: Final = 5.0
"""macOS does not wake the reader of a FIFO when the last writer has gone."""
LOOK_AT_THE_END_S: Final = 0.02

log = structlog.get_logger()


def KeptProcesses(directory: DataDirectory) -> Driver:  # noqa: N802  stands for a class
    from nodestate.agents.host.drivers.process import Processes  # noqa: PLC0415  a circle

    return Processes(directory, is_enabled=True)


@asynccontextmanager
async def running(
    folder: Path, launch: supervisor.Launch, directory: DataDirectory
) -> AsyncIterator[Run]:
    folder.parent.mkdir(0o700, exist_ok=True)
    # This refuses a second run beside one that was not taken up.
    folder.mkdir(0o700)  # noqa: ASYNC240  quick
    try:
        _make_files(folder)
        process = KeptProcess(folder, directory)
    except OSError:
        remove_tree(folder)
        raise
    async with process.attached():
        await process.start(launch)
        yield process


async def clear(directory: DataDirectory, allocation_id: str) -> None:
    """Stop what is left of an allocation's kept processes, and forget the allocation."""
    path = directory.kept / allocation_id
    if not path.is_dir():
        return
    try:
        for folder in [one for one in path.iterdir() if one.is_dir()]:
            async with found(folder, directory) as process:
                if process is not None:
                    process.stop()
                    await process.wait()
        remove_tree(path)
    except OSError as error:
        log.warning("directory not removed", path=str(path), error=str(error))


class KeptProcess(Supervised):
    """The agent's end of a run's files."""

    def __init__(self, folder: Path, directory: DataDirectory) -> None:
        self.is_stopping = False
        self._folder = folder
        self._directory = directory
        self._child: subprocess.Popen[bytes] | None = None
        self._lines: dict[str, str] = {}
        self._is_alive = self._was_seen_alive = False
        with ExitStack() as opened:
            self._record = _open(folder / "record", os.O_RDWR, opened)
            self._orders = _open(folder / "orders", os.O_RDWR, opened)
            self._bell = _open(folder / "bell", os.O_RDONLY, opened)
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

    async def start(self, launch: supervisor.Launch) -> None:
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
                start_new_session=True,
                pass_fds=given,
            )
        try:
            await asyncio.to_thread(self._send_launch, child, launch)
        except OSError:
            await self.wait()
            raise
        await self._until(lambda: "started" in self._lines)
        if "started" not in self._lines:
            raise LaunchError(self._lines.get("failed", "the task's supervisor ended"))

    async def can_be_taken_up(self) -> bool:
        """Say whether the task runs, or has come to an end of its own."""
        await self._until(lambda: "started" in self._lines)
        # Whatever a task returns when the machine shuts down, its work is not done.
        is_shut_down = "terminated" in self._lines and not self._is_of_this_boot()
        return self._is_alive or ("exited" in self._lines and not is_shut_down)

    @property
    def id(self) -> str:
        return self._lines.get("started", "").partition(" ")[0]

    @property
    def has_ended(self) -> bool:
        return not self._is_alive or "exited" in self._lines

    @override
    def send_signal(self, number: int) -> None:
        with suppress(BlockingIOError):  # the supervisor has thousands of unread orders
            os.write(self._orders, bytes([number]))

    def stop(self) -> None:
        self.is_stopping = True
        self.send_signal(supervisor.STOP)

    async def wait(self) -> Exit:
        await self._until(lambda: False)
        try:
            code, at_ns = map(int, self._lines["exited"].split()[:2])
        except (KeyError, ValueError):
            return Exit(-signal.SIGKILL)
        return Exit(code, at_ns=at_ns)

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
            self._is_alive = self._was_seen_alive = True
        text = os.pread(self._record, RECORD_BYTES, 0).decode(errors="replace")
        lines = (line.partition(" ") for line in text.split("\n")[:-1])
        self._lines = {kind: rest for kind, _, rest in lines}
        session = self._lines.get("session", "").partition(" ")[0]
        self.session = int(session) if session.isdecimal() else 0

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
        await self._kill_leftovers()
        with suppress(OSError):
            if self._child is not None or self._was_seen_alive:
                pid = self._child.pid if self._child else self.session
                (self._directory.sessions / str(pid)).unlink()
        with suppress(FileNotFoundError):
            remove_tree(self._folder)

    async def _kill_leftovers(self) -> None:
        """Kill the processes of a task whose supervisor was killed."""
        session = self.session
        if not session or self._lines.keys() & {"exited", "failed"}:
            return
        if self._was_seen_alive:
            await asyncio.to_thread(kill_session, session, Path("/"))
        elif self._is_of_this_boot() and not _is_running(session):
            # The session id may have been reused, so check the working directory too.
            own = self._directory.allocations / self._folder.parent.name
            await asyncio.to_thread(kill_session, session, own)

    def _is_of_this_boot(self) -> bool:
        return self._lines.get("boot") == boot_id()


@asynccontextmanager
async def found(
    folder: Path, directory: DataDirectory
) -> AsyncIterator[KeptProcess | None]:
    try:
        process = KeptProcess(folder, directory)
    except FileNotFoundError:  # no supervisor is started before all files are there
        process = None
    if process is None:
        with suppress(FileNotFoundError):
            remove_tree(folder)
        yield None
    else:
        async with process.attached():
            yield process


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


def _is_running(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.Error:
        return False
