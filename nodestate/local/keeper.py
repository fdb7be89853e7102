"""The keeper, which is the process of `nodestate up`: it starts, watches and stops a cluster.

Besides the servers it runs "guests": this machine's node, or simulated nodes.
"""

import asyncio
import os
import shlex
import signal
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from pathlib import Path
from typing import Final, NamedTuple

import aiohttp

from nodestate.clock import SystemClock
from nodestate.config.listening import CONTAINER_VARIABLE
from nodestate.config.settings import SWITCHES_VARIABLE, split_address
from nodestate.local.access import bootstrap, token_setup
from nodestate.local.alarms import LogAlarms, with_plain_advice
from nodestate.local.cluster import (
    SERVING_S,
    LocalCluster,
    rpc_address,
    start_request,
)
from nodestate.local.ending import ClusterError, call_at_end
from nodestate.local.fault_list import switches_of, switches_path
from nodestate.local.faults import KILL, WIPE
from nodestate.local.healing import end_overdue
from nodestate.local.probe import (
    POLL_S,
    open_session,
    wait_for_leader,
)
from nodestate.local.processes import (
    ServerFiles,
    ServerProcess,
    is_port_free,
    program_off_path,
    program_to_type,
)
from nodestate.local.reporter import Reporter, with_time
from nodestate.local.stopping import wait_for_stop
from nodestate.system.portable import may_exist

HTTP_VARIABLE: Final = "NODESTATE_HTTP"
ACL_VARIABLE: Final = "NODESTATE_ACL_ENABLED"


class Welcome(NamedTuple):
    """What a guest (something that runs beside the servers) adds to the greeting of `up`.

    `line` describes the guest. `commands` are commands to try, without the leading `nodestate`.
    """

    line: str
    commands: Sequence[str]


Guest = Callable[[LocalCluster], AbstractAsyncContextManager[Welcome]]
"""Something that runs beside the servers, as a context manager. It is entered once the servers
serve, and left before they stop."""

_WITHOUT_GUESTS: Final = ("node register -external -name first", "node status")
_WITH_ANY_CLUSTER: Final = (
    "local kill leader",
    "local log",
    "local heal",
    "local storm",
)


class Keeper:
    """Runs a local cluster's servers, and the guests beside them, until Ctrl-C.

    Once everything has started it prints `ready`, which scripts wait for. From then on the keeper
    stays even if no server is left, so that `heal` can start the servers again.
    """

    def __init__(
        self,
        cluster: LocalCluster,
        guests: Sequence[Guest],
        *,
        http_host: str | None = None,
    ) -> None:
        """Prepare the servers, without starting them.

        If `http_host` is given, the servers listen for HTTP on that host, but are still known by
        the addresses in their configuration files.
        """
        self.cluster = cluster
        self._guests = guests
        # Every line gets the time of day, also the guests' lines, except the greeting: scripts
        # wait for its `ready`, and users paste its commands.
        self._greet = say = cluster.say
        self._say = cluster.say = lambda text: say(with_time(text))
        self._processes = [
            ServerProcess(files, _environment(cluster, files, http_host))
            for files in cluster.servers
        ]
        self._alarms: dict[ServerProcess, LogAlarms] = {}
        self._fault_ends_s: dict[str, float] = {}
        """For each server that has had a fault, the latest end that was set with `-for`, or 0."""
        self._is_stopping = False

    def run(self, *, fresh: bool = False) -> None:
        with self.cluster.kept(fresh=fresh):
            asyncio.run(self._run())
            down = self.cluster.wording.command("down")
            for name in self.cluster.pids():
                self._say(f"{name} was started by hand; `{down}` stops it too")
            self._say("stopped")

    async def _run(self) -> None:
        keeping = asyncio.create_task(self._keep())
        # A task of its own: faults may come before `ready`, and watching can hang on a server.
        obeying = asyncio.create_task(self._obey_commands())

        def stop(*_: object) -> None:
            # Cancel only once: a second cancellation would interrupt the guests while they stop.
            if not self._is_stopping:
                keeping.cancel()

        call_at_end(stop)
        obeying.add_done_callback(stop)
        try:
            with suppress(asyncio.CancelledError):
                await keeping
        finally:
            self._begin_to_stop()
            self._stop_servers()
            self._tell_alarms()
            for alarms in self._alarms.values():
                alarms.close()
        await obeying

    async def _keep(self) -> None:
        """Start everything, and watch it until cancelled."""
        async with (
            open_session(self.cluster.token) as session,
            AsyncExitStack() as guests,
        ):
            for process in self._processes:
                files = process.files
                self._say(f"starting {files.name}, log {shown(files.log_path)}")
                self._start_and_follow(process)
            leader = await self._wait_until_serving(session)
            try:
                if self.cluster.token:
                    await bootstrap(self.cluster)
                welcomes = [
                    await guests.enter_async_context(guest(self.cluster))
                    for guest in self._guests
                ]
                self._greet(_greeting(self.cluster, leader, welcomes))
                await self._watch(session, Reporter(self.cluster, leader))
            finally:
                self._begin_to_stop()

    async def _wait_until_serving(self, session: aiohttp.ClientSession) -> ServerFiles:
        """Return the first leader. The servers get `SERVING_S` after the last timed fault."""
        while True:
            began_s = SystemClock().monotonic_s()
            try:
                return await wait_for_leader(
                    session,
                    self.cluster.servers,
                    within_s=SERVING_S,
                    check=self._check_alive,
                    pids=lambda: [one.pid for one in self._processes],
                    advise=self._say,
                )
            except TimeoutError as error:
                if all(end_s <= began_s for end_s in self._fault_ends_s.values()):
                    raise self.cluster.refusal(str(error)) from error

    def _start_and_follow(self, process: ServerProcess) -> None:
        """Start a server, and follow its log for alarms.

        The log is opened again at each start, because the earlier file may have been deleted.
        """
        self._tell_alarms()
        if earlier := self._alarms.pop(process, None):
            earlier.close()
        self._alarms[process] = LogAlarms(process.files)
        process.start()

    def _tell_alarms(self) -> None:
        for alarms in self._alarms.values():
            for line in alarms.take():
                self._say(line)

    def _begin_to_stop(self) -> None:
        if self._is_stopping:
            return
        self._is_stopping = True
        self._say("stopping")
        with suppress(
            OSError
        ):  # the guests need a working cluster for their last calls
            self.cluster.injected.set_switches([])
        for process in self._processes:
            if process.is_running:
                process.thaw()  # paused, it would miss guests' last calls and SIGTERM

    def _stop_servers(self) -> None:
        def has_stopped() -> bool:
            self._tell_alarms()
            return not any(process.is_running for process in self._processes)

        def saving_pids() -> dict[str, int]:
            return {
                process.files.name: process.pid
                for process, alarms in self._alarms.items()
                if process.is_running and alarms.is_saving()
            }

        for process in self._processes:
            process.terminate()
        wait_for_stop(has_stopped, saving_pids, self._say)
        for process in self._processes:
            if process.is_running:
                process.kill()

    def _check_alive(self) -> None:
        """Raise `ClusterError` if a server has ended, unless a command may have stopped it."""
        self._note_faults()
        for process in self._processes:
            if self._is_down(process) and process.files.name not in self._fault_ends_s:
                raise ClusterError(describe_exit(process))

    def _is_down(self, process: ServerProcess) -> bool:
        return not (process.is_running or may_exist(start_request(process.files)))

    def _note_faults(self) -> None:
        for fault in self.cluster.injected.read():
            end_s = self._fault_ends_s.get(fault.server, 0.0)
            self._fault_ends_s[fault.server] = max(end_s, fault.ends_at_s or 0.0)

    def _pids(self) -> dict[str, int]:
        return {one.files.name: one.pid for one in self._processes if one.is_running}

    async def _obey_commands(self) -> None:
        """End faults in time, and start servers when other terminals ask for it."""
        clock = SystemClock()
        while not self._is_stopping:
            self._note_faults()
            end_overdue(self.cluster, self._pids(), clock.monotonic_s())
            for process in self._processes:
                files = process.files
                is_wanted = not process.is_running and start_request(files).exists()
                if is_wanted and is_port_free(files.http):
                    self._say(f"starting {files.name} again")
                    self._start_and_follow(process)
                    # Only now: a command takes a server with neither for one that has exited.
                    start_request(files).unlink(missing_ok=True)
            await clock.sleep(POLL_S)

    async def _watch(self, session: aiohttp.ClientSession, reporter: Reporter) -> None:
        """Report what happens to the servers."""
        told_pids: dict[ServerProcess, int] = {}
        while True:
            self._tell_alarms()
            for process in filter(self._is_down, self._processes):
                if told_pids.get(process) != process.pid:
                    told_pids[process] = process.pid
                    self._tell_exit(process)
            await reporter.look(session, self._pids())

    def _tell_exit(self, process: ServerProcess) -> None:
        """Say why a server has ended and how to start it, unless it will start by itself."""
        files = process.files
        own = [one for one in self.cluster.injected.read() if one.server == files.name]
        if any(x.kind == WIPE or (x.kind == KILL and x.ends_at_s) for x in own):
            return  # the reporter names the fault
        switches = switches_of(files)
        if switches and switches.has_failed:
            self._say(f"{files.name} has stopped, because it cannot write its journal")
            return
        heal = f"{program_to_type()} local heal -address={files.url} {files.name}"
        how = describe_exit(process)
        gap = "\n" if "\n" in how else "; "
        self._say(f"{how}{gap}to start it again: {heal}")


def _environment(
    cluster: LocalCluster, files: ServerFiles, http_host: str | None
) -> dict[str, str]:
    environment = {**os.environ, SWITCHES_VARIABLE: str(switches_path(files))}
    # `up` itself warns once that a container's servers listen only on loopback. Each server's own
    # warning would advise `-http`, a flag that `up` does not take.
    environment.pop(CONTAINER_VARIABLE, None)
    if cluster.token:
        # The variable would override the files, and could open the cluster.
        environment.pop(ACL_VARIABLE, None)
    # Set the host here, not in the server's configuration file: if SIGKILL leaves the directory
    # behind, a later start from it must not open the port.
    if http_host:
        environment[HTTP_VARIABLE] = f"{http_host}:{split_address(files.http)[1]}"
    return environment


def describe_exit(process: ServerProcess) -> str:
    code = process.exit_code
    assert code is not None
    how = (
        f"was killed by {signal.Signals(-code).name}" if code < 0 else f"ended ({code})"
    )
    if code == -signal.SIGKILL:
        return f"{process.files.name} {how}"  # SIGKILL leaves no reason in the log
    log = shown(process.files.log_path)
    tail = with_plain_advice(process.log_tail())
    return f"{process.files.name} {how}; the last lines of {log}:\n{tail}"


def shown(path: Path) -> str:
    """Return a path relative to the working directory, if it is inside."""
    here = Path.cwd()
    return str(path.relative_to(here) if path.is_relative_to(here) else path)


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
    if program := program_off_path():
        lines.append(f"  export PATH={shlex.quote(str(program.parent))}:$PATH")
    lines.append(f"  export NODESTATE_ADDR={cluster.addresses}")
    if cluster.token_path.exists():
        lines += [f"  {line}" for line in token_setup(cluster)]
    of_guests = [one for welcome in welcomes for one in welcome.commands]
    sign_in = ["ui -authenticate"] if cluster.token else []
    commands = [*(of_guests or _WITHOUT_GUESTS), *sign_in, *_WITH_ANY_CLUSTER]
    lines += [f"  nodestate {command}" for command in commands]
    return "\n".join([*lines, "Ctrl-C stops all."])
