"""The driver `raw_exec`, which runs tasks as processes of the machine.

Runs that end with the agent are here too; those that outlive it are in `kept_process`.
"""

import asyncio
import json
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from secrets import token_hex
from typing import Final, override

import structlog

from nodestate.agents.host import supervisor
from nodestate.agents.host.directory import DataDirectory
from nodestate.agents.host.drivers import kept_process
from nodestate.agents.host.drivers.cgroups import Cgroups
from nodestate.agents.host.drivers.children import running_child
from nodestate.agents.host.drivers.interface import Exit, Fingerprint, Run, StartRequest
from nodestate.agents.host.drivers.kept_process import KeptProcess
from nodestate.agents.host.drivers.sessions import (
    SUPERVISOR,
    Confine,
    Member,
    Supervised,
    TaskKey,
    find_tasks,
    is_running,
    kill_session,
    kill_task,
    make_folders,
    marked_environment,
)
from nodestate.agents.host.launch import LaunchError
from nodestate.agents.host.templates.files import with_own_command
from nodestate.agents.host.threads import READERS, WRITERS
from nodestate.agents.host.tree import remove_tree
from nodestate.agents.host.usage import measure_task
from nodestate.clock import Clock
from nodestate.jobspec.features import MEMORY_LIMITS
from nodestate.system.portable import entries
from nodestate.wire.agent_proxy import ResourceUsage

LOCK_POLL_S: Final = 0.1
STOP_S_MAX: Final = 600.0
"""Longest wait for supervisors that stop their tasks by themselves; then they are killed."""

log = structlog.get_logger()


class Processes:
    """The driver `raw_exec`, which runs each task as a process under a supervisor.

    Even if the driver is not enabled, it takes up the runs that an earlier agent has kept.
    """

    def __init__(
        self,
        directory: DataDirectory,
        *,
        is_enabled: bool,
        cgroups: Cgroups | None = None,
    ) -> None:
        self._makes_cgroups = cgroups is not None
        self._cgroups = cgroups or Cgroups()  # an earlier agent may have made some
        self._directory = directory
        self._is_enabled = is_enabled
        self._found: dict[TaskKey, list[Member]] = {}
        """The result of the last search for tasks' processes, which is too slow to repeat for each
        task."""

    async def open(self) -> None:
        if self._makes_cgroups:
            self._cgroups.open()
        if not await READERS.finish(self._directory.lock_tasks):
            log.info("waiting for the tasks of an earlier agent to stop")
            with suppress(TimeoutError):
                async with asyncio.timeout(STOP_S_MAX):
                    while not await READERS.finish(self._directory.lock_tasks):  # noqa: ASYNC110  a lock wakes no loop
                        await asyncio.sleep(LOCK_POLL_S)
        await WRITERS.run(_kill_leftovers, self._directory)
        self._found = await READERS.run(find_tasks, self._directory)

    def fingerprint(self) -> Fingerprint | None:
        if not self._is_enabled:
            return None
        if "memory" in self._cgroups.controllers:
            return Fingerprint(features=frozenset({MEMORY_LIMITS}))
        return Fingerprint(warning="no memory limits" if self._makes_cgroups else "")

    async def watch(self) -> None:
        pass

    @asynccontextmanager
    async def running(self, start: StartRequest) -> AsyncIterator[Run]:
        async def confine(pid: int) -> None:
            if self._makes_cgroups:
                launch["cgroup"] = await self._cgroups.make(start, pid)

        if not (start.launch.get("work_dir") or "/").startswith("/"):
            raise LaunchError("work_dir must be an absolute path")
        launch = await WRITERS.run(with_own_command, start.launch.copy())
        await WRITERS.run(make_folders, self._directory.sessions)
        running = kept_process.running if self._directory.keeps_tasks else _running_tied
        key, own = (start.assignment.id, start.task.name), Path(launch["directory"])
        try:
            async with running(self._directory, key, launch, confine) as run:
                run.cgroup = launch.get("cgroup")
                yield run
        except LaunchError:
            await self._cgroups.remove(own)
            raise
        if run.has_ended or not self._directory.keeps_tasks:
            await self._cgroups.remove(own)

    @asynccontextmanager
    async def taken_up(self, start: StartRequest, /) -> AsyncIterator[Run | None]:
        own = Path(start.launch["directory"])
        process = self._kept((start.assignment.id, start.task.name))
        async with process.attached():
            if is_taken_up := await process.can_be_taken_up():
                if self._makes_cgroups:
                    process.cgroup = self._cgroups.find(own)
                yield process
        if process.has_ended:
            await self._cgroups.remove(own)
        if not is_taken_up:
            yield None

    async def allocation_ids(self) -> set[str] | None:
        try:
            self._found = await READERS.run(find_tasks, self._directory)
            kept_ids = await READERS.run(self._directory.kept_ids)
            return {*kept_ids, *(id_ for id_, _ in self._found)}
        except OSError:
            return None

    async def is_idle(self) -> bool:
        try:
            return not await READERS.run(find_tasks, self._directory)
        except OSError:
            return False

    async def release(
        self, allocation_id: str, /, *, keeps_exits: bool = False
    ) -> None:
        path = self._directory.kept / allocation_id
        try:
            names = {name for id_, name in self._found if id_ == allocation_id}
            folders = await READERS.run(entries, path)
            names |= {one.name for one in folders if not one.name.startswith(".")}
            for name in sorted(names):
                process = self._kept((allocation_id, name))
                async with process.attached():
                    process.keeps_files = keeps_exits and process.has_exit
                    await process.stop_within(STOP_S_MAX)
                own = self._directory.allocations / allocation_id / name
                await self._cgroups.remove(own)
            if not keeps_exits:
                await WRITERS.finish(remove_tree, path)
        except OSError as error:
            log.warning("directory not removed", path=str(path), error=str(error))

    def _kept(self, key: TaskKey) -> KeptProcess:
        members = [one for one in self._found.get(key, ()) if one.process.is_running()]
        return KeptProcess(self._directory, key, members)


class TiedProcess(Supervised):
    """A run that ends with the agent, to which its supervisor is connected by two pipes."""

    has_ended = False

    def __init__(
        self,
        supervisor_pid: int,
        orders: asyncio.WriteTransport,
        answers: asyncio.StreamReader,
    ) -> None:
        self.id = token_hex(8)
        self.session = supervisor_pid
        self._orders = orders
        self._answers = answers

    @override
    def send_signal(self, number: int) -> None:
        self._orders.write(bytes([number]))

    async def wait(self) -> Exit:
        code, _, rest = (await self._answers.readline()).partition(b" ")
        return Exit(int(code or -signal.SIGKILL), is_oom_killed=rest.startswith(b"1"))

    async def measure(self, core_mhz: int, clock: Clock) -> ResourceUsage:
        return await measure_task(self.session, core_mhz, clock, self.cgroup)


@asynccontextmanager
async def _running_tied(
    directory: DataDirectory, key: TaskKey, launch: supervisor.Launch, confine: Confine
) -> AsyncIterator[TiedProcess]:
    """Start a task; none of its processes is left once the `with` block ends.

    Raises `LaunchError` or `OSError` if it cannot be started.
    """
    environment = marked_environment(launch)
    async with running_child(SUPERVISOR, [directory.tasks_lock], environment) as child:
        pid = child.process.pid
        session = directory.sessions / str(pid)
        try:
            await WRITERS.finish(session.write_bytes, b"")
            await confine(pid)
            child.orders.write(json.dumps(launch).encode() + b"\n")
            answer = await child.answers.readline()
            if answer != b"\n":
                raise LaunchError(
                    answer.decode().strip() or "the task's supervisor ended"
                )
            yield TiedProcess(pid, child.orders, child.answers)
        finally:
            if await child.end() != 0:
                await READERS.run(kill_task, directory, key)
                await READERS.run(kill_session, pid, None)
            with suppress(OSError):
                await WRITERS.finish(session.unlink)


def _kill_leftovers(directory: DataDirectory) -> None:
    """Kill what was left when an agent and its supervisors were killed together."""
    for session in directory.sessions.glob("*"):
        if session.name.isdecimal() and not is_running(int(session.name)):
            kill_session(int(session.name), directory.allocations)
            with suppress(OSError):
                remove_tree(session)
