"""One run of a task as the agent sees it: a supervisor at the end of two pipes."""

import asyncio
import json
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import (
    AbstractAsyncContextManager,
    asynccontextmanager,
    nullcontext,
    suppress,
)
from pathlib import Path
from typing import Final

import psutil

from nodestate.agents.host import supervisor
from nodestate.agents.host.directory import DataDirectory
from nodestate.agents.host.drivers.interface import Exit, Run, Start
from nodestate.agents.host.launch import LaunchError
from nodestate.agents.host.usage import measure_task
from nodestate.clock import Clock
from nodestate.wire.agent_proxy import ResourceUsage

SUPERVISOR: Final = (sys.executable, "-P", "-S", supervisor.__file__)
KEPT_SESSION: Final = b"kept"
"""Marks a kept supervisor in `sessions`. Releases that keep no tasks kill it all the same,
and so start no double of its task."""
KILL_ROUNDS_MAX: Final = 100
KILL_ROUND_S: Final = 0.05


class Processes:
    """The driver `raw_exec`."""

    def __init__(self, directory: DataDirectory) -> None:
        self._directory = directory

    def running(self, start: Start) -> AbstractAsyncContextManager[Run]:
        return running(start.launch, self._directory)

    def taken_up(self, _: Start, /) -> AbstractAsyncContextManager[Run | None]:
        return nullcontext()  # a supervisor stops its task when the agent ends

    async def release(self, _: str, /) -> None:
        pass  # processes share nothing but their directory


class TaskProcess:
    """A task that has been started."""

    def __init__(
        self,
        supervisor_pid: int,
        orders: asyncio.StreamWriter,
        answers: asyncio.StreamReader,
    ) -> None:
        self.supervisor_pid = supervisor_pid
        self._orders = orders
        self._answers = answers

    @property
    def is_stopping(self) -> bool:
        return self._orders.is_closing()

    def send_signal(self, number: int) -> None:
        self._orders.write(bytes([number]))

    def stop(self) -> None:
        """Have it sent its kill signal, and SIGKILL after its kill timeout."""
        self._orders.close()

    async def wait(self) -> Exit:
        return Exit(int(await self._answers.readline() or -signal.SIGKILL))

    async def measure(self, core_mhz: int, clock: Clock) -> ResourceUsage:
        return await measure_task(self.supervisor_pid, core_mhz, clock)


@asynccontextmanager
async def running(
    launch: supervisor.Launch, directory: DataDirectory
) -> AsyncIterator[TaskProcess]:
    """Start a task; no process of it is left after the context.

    Raises `LaunchError` or `OSError` if it cannot be started.
    """
    process = await asyncio.create_subprocess_exec(
        *SUPERVISOR,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,
        pass_fds=(directory.tasks_lock,),
    )
    assert process.stdin is not None
    assert process.stdout is not None
    session = directory.sessions / str(process.pid)
    try:
        session.write_bytes(b"")
        process.stdin.write(json.dumps(launch).encode() + b"\n")
        answer = await process.stdout.readline()
        if answer != b"\n":
            raise LaunchError(answer.decode().strip() or "the task's supervisor ended")
        yield TaskProcess(process.pid, process.stdin, process.stdout)
    finally:
        process.stdin.close()
        if await process.wait() != 0:
            await asyncio.to_thread(kill_session, process.pid, Path("/"))
        with suppress(OSError):
            session.unlink()


def kill_leftovers(directory: DataDirectory) -> None:
    """Kill what was left when an agent and its supervisors were killed together."""
    for session in directory.sessions.iterdir():
        if not session.name.isdecimal():
            continue
        if session.read_bytes() != KEPT_SESSION:
            # The session id may have been reused, so check the working directory too.
            kill_session(int(session.name), directory.allocations)
            session.unlink()
        elif not psutil.pid_exists(int(session.name)):
            session.unlink()


def kill_session(session_id: int, working_in: Path) -> None:
    """Kill repeatedly until none is left, since a process may fork meanwhile."""

    def members() -> list[psutil.Process]:
        found = []
        for pid in psutil.pids():
            with suppress(OSError, psutil.Error):
                if os.getsid(pid) == session_id:
                    process = psutil.Process(pid)
                    if Path(process.cwd()).is_relative_to(working_in):
                        found.append(process)
        return found

    for _ in range(KILL_ROUNDS_MAX):
        if not (found := members()):
            return
        for process in found:
            with suppress(psutil.Error):
                process.kill()
        psutil.wait_procs(found, timeout=KILL_ROUND_S)
