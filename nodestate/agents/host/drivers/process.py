"""The driver `raw_exec`, and its runs that end with the agent."""

import asyncio
import json
import signal
from collections.abc import AsyncIterator
from contextlib import (
    AbstractAsyncContextManager,
    asynccontextmanager,
    suppress,
)
from pathlib import Path
from secrets import token_hex
from typing import Final

import psutil
import structlog
from typing_extensions import override

from nodestate.agents.host import supervisor
from nodestate.agents.host.directory import DataDirectory
from nodestate.agents.host.drivers import kept_process
from nodestate.agents.host.drivers.interface import Exit, Fingerprint, Run, Start
from nodestate.agents.host.drivers.sessions import (
    KEPT_SESSION,
    SUPERVISOR,
    Supervised,
    kill_session,
)
from nodestate.agents.host.launch import LaunchError
from nodestate.agents.host.templates.files import with_own_command

LOCK_POLL_S: Final = 0.1

log = structlog.get_logger()


class Processes:
    """The driver `raw_exec`. It takes up kept runs even if it starts no new ones."""

    def __init__(self, directory: DataDirectory, *, is_enabled: bool) -> None:
        self._directory = directory
        self._is_enabled = is_enabled

    async def open(self) -> None:
        if not self._directory.lock_tasks():
            log.info("waiting for the tasks of an earlier agent to stop")
            while not self._directory.lock_tasks():  # noqa: ASYNC110  a lock wakes no loop
                await asyncio.sleep(LOCK_POLL_S)
        await asyncio.to_thread(kill_leftovers, self._directory)

    def fingerprint(self) -> Fingerprint | None:
        return Fingerprint() if self._is_enabled else None

    async def watch(self) -> None:
        pass

    def running(self, start: Start) -> AbstractAsyncContextManager[Run]:
        launch = with_own_command(start.launch)
        if self._directory.keeps_tasks:
            return kept_process.running(self._folder(start), launch, self._directory)
        return _running_tied(launch, self._directory)

    @asynccontextmanager
    async def taken_up(self, start: Start, /) -> AsyncIterator[Run | None]:
        async with kept_process.found(self._folder(start), self._directory) as process:
            if process is not None and await process.can_be_taken_up():
                yield process
                return
        yield None

    async def allocation_ids(self) -> set[str] | None:
        try:
            return set(self._directory.kept_ids())
        except OSError:
            return None

    async def release(self, allocation_id: str, /) -> None:
        await kept_process.clear(self._directory, allocation_id)

    def _folder(self, start: Start) -> Path:
        return self._directory.kept / start.assignment.id / start.task.name


class TiedProcess(Supervised):
    """A run whose supervisor is at the end of two pipes."""

    has_ended = False

    def __init__(
        self,
        supervisor_pid: int,
        orders: asyncio.StreamWriter,
        answers: asyncio.StreamReader,
    ) -> None:
        self.id = token_hex(8)
        self.session = supervisor_pid
        self._orders = orders
        self._answers = answers

    @property
    def is_stopping(self) -> bool:
        return self._orders.is_closing()

    @override
    def send_signal(self, number: int) -> None:
        self._orders.write(bytes([number]))

    def stop(self) -> None:
        """Have it sent its kill signal, and SIGKILL after its kill timeout."""
        self._orders.close()

    async def wait(self) -> Exit:
        return Exit(int(await self._answers.readline() or -signal.SIGKILL))


@asynccontextmanager
async def _running_tied(
    launch: supervisor.Launch, directory: DataDirectory
) -> AsyncIterator[TiedProcess]:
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
        yield TiedProcess(process.pid, process.stdin, process.stdout)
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
