"""The process of `up`: starts servers and guests, watches them, and stops them all."""

import asyncio
import shlex
import shutil
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from pathlib import Path
from typing import Final, NamedTuple

import aiohttp

from nodestate.local.cluster import SERVING_S, LocalCluster, rpc_address, start_request
from nodestate.local.ending import ClusterError, call_at_end
from nodestate.local.probe import ask_server, open_session, wait_for_leader
from nodestate.local.processes import (
    ServerFiles,
    ServerProcess,
    is_port_free,
    stop_all,
)

WATCH_S: Final = 0.25


class Welcome(NamedTuple):
    """A guest's line in the greeting, and commands to try, without `nodestate`."""

    line: str
    commands: Sequence[str]
    setup: Sequence[str] = ()
    """What the shell needs first."""


Guest = Callable[[LocalCluster], AbstractAsyncContextManager[Welcome]]
"""Runs beside the servers: entered once they serve, and left before they stop."""

_WITHOUT_GUESTS: Final = ("node register -name first", "node status")


class Keeper:
    """Runs the cluster until Ctrl-C; prints `ready`, for scripts, once all is there."""

    def __init__(
        self, cluster: LocalCluster, guests: Sequence[Guest], *, outlives_servers: bool
    ) -> None:
        """With `outlives_servers`, wait for `heal` also when no server is left."""
        self._outlives_servers = outlives_servers
        self.cluster = cluster
        self._guests = guests
        self._say = cluster.say
        self._processes = [ServerProcess(files) for files in cluster.servers]
        self._is_stopping = False

    def run(self, *, fresh: bool = False) -> None:
        with self.cluster.kept(fresh=fresh):
            asyncio.run(self._run())
            down = self.cluster.wording.command("down")
            for name in self.cluster.pids():
                self._say(f"{name} was started by hand; `{down}` stops it too")
            self._say("stopped")

    async def _run(self) -> None:
        keeping = asyncio.create_task(self.keep())
        # Only once: a second cancellation would cut the guests' own stop short.
        call_at_end(lambda: self._is_stopping or keeping.cancel())
        try:
            with suppress(asyncio.CancelledError):
                await keeping
        finally:
            self._begin_to_stop()
            stop_all(self._processes)

    async def keep(self) -> None:
        """Start everything, and watch it until cancelled."""
        servers = self.cluster.servers
        async with open_session() as session, AsyncExitStack() as guests:
            for process in self._processes:
                files = process.files
                self._say(f"starting {files.name}, log {shown(files.log_path)}")
                self.start(process)
            try:
                leader = await wait_for_leader(
                    session,
                    servers,
                    within_s=SERVING_S,
                    check=self._check_alive,
                    pids=lambda: [one.pid for one in self._processes],
                )
            except TimeoutError as error:
                raise ClusterError(str(error)) from error
            try:
                welcomes = [
                    await guests.enter_async_context(guest(self.cluster))
                    for guest in self._guests
                ]
                self._say(_greeting(self.cluster, leader, welcomes))
                await self._watch(session)
            finally:
                self._begin_to_stop()

    def start(self, process: ServerProcess) -> None:
        """Start one server; the lab starts them behind relays."""
        process.start()

    def _begin_to_stop(self) -> None:
        if self._is_stopping:
            return
        self._is_stopping = True
        with suppress(OSError):  # the reader of our output may be gone
            self._say("stopping")
        for process in self._processes:
            if process.is_running:
                process.thaw()  # or it would get neither farewells nor SIGTERM

    def _check_alive(self) -> None:
        for process in self._processes:
            if not process.is_running:
                raise ClusterError(describe_exit(process))

    async def _watch(self, session: aiohttp.ClientSession) -> None:
        """Do what other terminals ask for, and report servers that end or come back."""
        running, missed = set(self._processes), set[ServerProcess]()
        while running or self._outlives_servers:
            await asyncio.sleep(WATCH_S)
            for process in self._processes:
                files = process.files
                if process in missed and (await ask_server(session, files)).is_serving:
                    missed.remove(process)
                    self._say(f"{files.name} serves again")
                if process.is_running:
                    continue
                if start_request(files).exists() and is_port_free(files.http):
                    self._say(f"starting {files.name} again")
                    start_request(files).unlink()
                    self.start(process)
                    running.add(process)
                elif process in running:
                    running.remove(process)
                    missed.add(process)
                    program = shlex.quote(str(_program_off_path() or "nodestate"))
                    heal = f"{program} local heal -address={files.url}"
                    self._say(f"{describe_exit(process)}\nto start it again: {heal}")
        raise ClusterError("no server is left")


def describe_exit(process: ServerProcess) -> str:
    code = process.exit_code
    assert code is not None
    how = (
        f"was killed by {signal.Signals(-code).name}" if code < 0 else f"ended ({code})"
    )
    if code == -signal.SIGKILL:
        return f"{process.files.name} {how}"  # SIGKILL leaves no reason in the log
    log = shown(process.files.log_path)
    return f"{process.files.name} {how}; the last lines of {log}:\n{process.log_tail()}"


def shown(path: Path) -> str:
    """Return a path relative to the working directory, if it is inside."""
    here = Path.cwd()
    return str(path.relative_to(here) if path.is_relative_to(here) else path)


def _program_off_path() -> Path | None:
    """Return our `nodestate` program, unless the shell finds it by that name."""
    program = Path(sys.executable).with_name("nodestate")
    found = shutil.which("nodestate")
    # pipx and uv put a link to the program on the path.
    is_found = found is not None and Path(found).resolve() == program.resolve()
    return program if program.exists() and not is_found else None


def _greeting(
    cluster: LocalCluster, leader: ServerFiles, welcomes: Sequence[Welcome]
) -> str:
    servers = cluster.servers
    lines = ["ready"]
    for files in servers:
        role = "leads" if files.name == leader.name else "follows"
        lines.append(f"  {files.url}  {files.name} {role}")
    lines += [f"  {welcome.line}" for welcome in welcomes]
    lines.append(f"the page: {servers[0].url}/ui/")
    if listening := list(filter(None, map(rpc_address, servers))):
        lines.append(f"Nomad's agents connect with -servers={','.join(listening)}")
    lines.append("try, in another terminal:")
    if program := _program_off_path():
        lines.append(f"  export PATH={shlex.quote(str(program.parent))}:$PATH")
    lines.append(f"  export NODESTATE_ADDR={cluster.addresses}")
    lines += [f"  {line}" for welcome in welcomes for line in welcome.setup]
    commands = [one for welcome in welcomes for one in welcome.commands]
    commands = [*(commands or _WITHOUT_GUESTS), "local kill leader", "local heal"]
    lines += [f"  nodestate {command}" for command in commands]
    return "\n".join([*lines, "Ctrl-C stops all."])
