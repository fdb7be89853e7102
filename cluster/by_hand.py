"""A cluster to break by hand: `up` keeps it running, other terminals act on it.

The process of `up` is called the keeper. Other terminals talk to it through files
beside the data directories: its lock, requests to start a server, and the links to cut.
Servers are found by their command lines, so those started by hand are found too.
"""

import argparse
import asyncio
import fcntl
import os
import shlex
import shutil
import signal
import sys
import time
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import aiohttp
import msgspec
import psutil

from cluster.checkers.growth import memory_mib
from cluster.inside.orders import LISTEN_VARIABLE, ORDERS_VARIABLE
from cluster.real.servers import CHECKOUT
from cluster.stage import FOLLOWER, LEADER
from nodestate.cli.terminal import columns
from nodestate.local.ending import EXIT_FAILED, EXIT_OK, ClusterError, call_at_end
from nodestate.local.probe import (
    DOWN,
    POLL_S,
    Standing,
    ask_server,
    ask_standing,
    open_session,
    wait_for_leader,
)
from nodestate.testing.processes import (
    STOP_S,
    ServerFiles,
    ServerProcess,
    is_port_free,
    read_server_files,
    stop_all,
    take_free_ports,
)
from nodestate.testing.relay import Links, Relay
from nodestate.texts import read_text

LOCAL: Final = Path(__file__).parent / "local"
"""The default directory of the servers' configuration files."""
SERVING_S: Final = 60.0
KEEPER_STOP_S: Final = STOP_S + 5.0
WATCH_S: Final = 0.25
LIVE_S: Final = 1.0
SIGNALS: Final = {
    "kill": (signal.SIGKILL, "end a server as a power cut would"),
    "pause": (signal.SIGSTOP, "stop a server in its tracks"),
    "resume": (signal.SIGCONT, "let it go on"),
}
HEADINGS: Final = "SERVER ROLE TERM COMMIT APPLIED LAG DIGEST MEMORY ADDRESS"
_CLEAR: Final = "\x1b[H\x1b[J"

_say = partial(print, flush=True)


def add_commands(add: Callable[..., argparse.ArgumentParser]) -> None:
    """Add a command for each method of `LocalCluster`; its flags are the arguments."""

    def command(
        name: str, method: Callable[..., int | None], meaning: str, *servers: str
    ) -> Callable[..., object]:
        def run(options: argparse.Namespace) -> int:
            flags = {key: value for key, value in vars(options).items() if key != "run"}
            return method(LocalCluster(flags.pop("config")), **flags) or EXIT_OK

        flag = add(name, run, meaning).add_argument
        for server in servers:
            flag(server, metavar=server.upper(), help="its name, or `leader`")
        flag(
            "--config",
            action="append",
            type=Path,
            metavar="FILE",
            help="settings of one server, once for each; default: cluster/local",
        )
        return partial(flag, action="store_true")

    local = LocalCluster
    switch = command("up", local.up, "start the servers and stay in the foreground")
    switch("--fresh", help="start from empty data")
    switch("--links", help="put relays between them, for `cut`")
    command("down", local.down, "stop them, from another terminal")
    switch = command("status", local.status, "say who leads, and how far each one is")
    switch("--live", help="again every second")
    for name, (_, meaning) in SIGNALS.items():
        command(name, partial(local.send_signal, verb=name), meaning, "server")
    command("restart", local.restart, "stop a server if it runs; start it", "server")
    command("cut", local.cut, "cut two servers off from each other", "server", "other")
    command("heal", local.heal, "end all cuts and pauses, and start killed servers")


class LocalCluster:
    """The servers of some configuration files, controlled from any terminal."""

    def __init__(self, configs: Sequence[Path] | None) -> None:
        paths = configs or sorted(LOCAL.glob("server*.toml"))
        try:
            self.servers = [read_server_files(p, directory=Path.cwd()) for p in paths]
        except (OSError, ValueError, KeyError, StopIteration) as error:
            raise ClusterError(
                f"cannot read the servers' settings: {error!r}"
            ) from error
        self._lock = self.servers[0].data_dir.with_name("cluster.lock")
        self._cuts = self._lock.with_name("links.json")

    def up(self, *, fresh: bool, links: bool) -> None:
        with self._locked():
            self._check_ports()
            self._cuts.unlink(missing_ok=True)
            for files in self.servers:
                _start_request(files).unlink(missing_ok=True)
                if fresh:
                    files.log_path.unlink(missing_ok=True)
                    with suppress(FileNotFoundError):
                        shutil.rmtree(files.data_dir)
            if links:
                self._write_cuts([])
            try:
                asyncio.run(_Keeper(self, has_links=links).run())
            finally:
                self._cuts.unlink(missing_ok=True)
            for name in self.pids():
                _say(f"{name} was started by hand; `scripts/lab down` stops it too")
            _say("stopped")

    def down(self) -> None:
        """Stop the keeper with its servers, then those that were started by hand."""
        if keeper := self._keeper():
            os.kill(keeper, signal.SIGTERM)
            if not _wait_until(lambda: not self._keeper(), KEEPER_STOP_S):
                raise ClusterError(f"process {keeper} does not stop its servers")
        left_behind = self.pids()
        for name, pid in left_behind.items():
            print(f"stopping {name}, process {pid}, left behind")
            self._stop(pid)
        self._cuts.unlink(missing_ok=True)
        print("stopped" if keeper or left_behind else "not running")

    def status(self, *, live: bool) -> int:
        """Print a line for each server; the exit code says whether all of them serve."""
        with suppress(KeyboardInterrupt):
            while True:
                standings, problems = asyncio.run(self._ask_all())
                table = to_table(self.servers, standings, self.pids())
                clear = _CLEAR if live and sys.stdout.isatty() else ""
                _say(clear + table, *problems, sep="\n")
                if not live:
                    return EXIT_FAILED if problems else EXIT_OK
                time.sleep(LIVE_S)  # until the table is drawn again
        return EXIT_OK

    def send_signal(self, server: str, verb: str) -> None:
        name = self._find(server).name
        pid = self.pids().get(name)
        if pid is None:
            raise ClusterError(f"{name} does not run")
        os.kill(pid, SIGNALS[verb][0])
        print(f"{verb} {name}, process {pid}")

    def restart(self, server: str) -> None:
        """Have the keeper start a server, so that it is stopped with the others."""
        if not self._keeper():
            raise ClusterError(
                "these servers were not started by `scripts/run`, so it cannot restart them"
            )
        files = self._find(server)
        old = self.pids().get(files.name)
        # Request the start before the stop: a keeper with no server and no request
        # exits.
        _start_request(files).touch()
        if old is not None:
            self._stop(old)
        if not _wait_until(lambda: self.pids().get(files.name, old) != old):
            raise ClusterError(f"{files.name} was not started within {STOP_S:g} s")
        print(f"started {files.name}, process {self.pids().get(files.name)}")

    def cut(self, server: str, other: str) -> None:
        if not self._cuts.exists():
            raise ClusterError("nothing can be cut without `scripts/lab up --links`")
        server, other = self._find(server).name, self._find(other).name
        if server == other:
            raise ClusterError(f"{server} cannot be cut off from itself")
        self._write_cuts([*self.read_cuts(), (server, other), (other, server)])
        print(f"cut {server} and {other} off from each other; `heal` ends it")

    def heal(self) -> None:
        running = self.pids()
        if not running:
            raise ClusterError("no server runs; `scripts/run` starts all of them")
        for files in self.servers:
            if files.name not in running:
                self.restart(files.name)
        if self._cuts.exists():
            self._write_cuts([])
        for pid in running.values():
            os.kill(pid, signal.SIGCONT)
        print("healed")

    def pids(self) -> dict[str, int]:
        """Return the processes that run with these configuration files, by name."""
        names = {files.config_path.resolve(): files.name for files in self.servers}
        found = {}
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                arguments = process.cmdline()
                for argument in arguments if "agent" in arguments else ():
                    if name := names.get(Path(process.cwd(), argument).resolve()):
                        found[name] = process.pid
        return found

    def read_cuts(self) -> list[tuple[str, str]]:
        """Return sender and receiver of each link that is to be cut."""
        with suppress(FileNotFoundError):
            text = self._cuts.read_bytes()
            return msgspec.json.decode(text, type=list[tuple[str, str]])
        return []

    def _write_cuts(self, cuts: Sequence[tuple[str, str]]) -> None:
        unfinished = self._cuts.with_suffix(".new")
        unfinished.write_bytes(msgspec.json.encode(cuts))
        unfinished.replace(self._cuts)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        self._lock.parent.mkdir(parents=True, exist_ok=True)
        with self._lock.open("a", encoding="utf-8") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                raise ClusterError(
                    f"this cluster is already running, kept up by process {self._keeper()}; "
                    "`scripts/lab down` stops it"
                ) from error
            file.truncate(0)
            print(os.getpid(), file=file, flush=True)
            yield
            file.truncate(0)

    def _keeper(self) -> int:
        """Return the process that holds the lock, 0 if none does."""
        with suppress(FileNotFoundError), self._lock.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except OSError:
                return int(file.read() or 0)
        return 0

    def _check_ports(self) -> None:
        taken = [
            f"{address} ({use} of {files.name})"
            for files in self.servers
            for use, address in (
                ("HTTP", files.http),
                ("peers", files.peer),
                ("agents", _rpc_address(files)),
            )
            if address and not is_port_free(address)
        ]
        if taken:
            raise ClusterError(
                f"port in use: {', '.join(taken)}; stop what listens there, or, if these "
                "are servers of this checkout that were left behind, `scripts/lab down`"
            )

    def _stop(self, pid: int) -> None:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
            os.kill(pid, signal.SIGTERM)
            if not _wait_until(lambda: pid not in self.pids().values()):
                os.kill(pid, signal.SIGKILL)

    def _find(self, name: str) -> ServerFiles:
        known = {files.name: files for files in self.servers}
        if name in known:
            return known[name]
        if name != LEADER:
            names = ", ".join(known)
            raise ClusterError(f"no server is called {name!r}; there are {names}")
        standings, _ = asyncio.run(self._ask_all())
        leading = [one for one in standings if one.role == LEADER]
        if not leading:
            raise ClusterError("nobody leads at the moment")
        return self.servers[standings.index(max(leading, key=lambda one: one.term))]

    async def _ask_all(self) -> tuple[list[Standing], list[str]]:
        """Return each server's Raft status, and a line for each that does not serve."""
        async with open_session() as session:
            standings, answers = await asyncio.gather(
                asyncio.gather(*(ask_standing(session, s.url) for s in self.servers)),
                asyncio.gather(*(ask_server(session, s) for s in self.servers)),
            )
        return standings, [
            f"{files.name}: {answer.problem}"
            for files, answer in zip(self.servers, answers, strict=True)
            if answer.problem
        ]


def to_table(
    servers: Sequence[ServerFiles],
    standings: Sequence[Standing],
    pids: Mapping[str, int],
) -> str:
    commit_index = max(one.commit_index for one in standings)
    rows = [HEADINGS.split()]
    for files, one in zip(servers, standings, strict=True):
        role = {LEADER: "leads", FOLLOWER: "follows"}.get(one.role, one.role)
        lag = commit_index - one.applied_index
        digest = f"{one.digest}@{one.digest_index}" if one.digest else "-"
        progress = [one.term, one.commit_index, one.applied_index, lag, digest]
        cells = ["-" if role == DOWN else str(cell) for cell in progress]
        memory = "-"
        with suppress(KeyError, OSError, StopIteration):  # it may have just ended
            memory = f"{memory_mib(pids[files.name]):.0f} MiB"
        rows.append([files.name, role, *cells, memory, files.url])
    return columns(rows)


class _Keeper:
    """Runs the servers until Ctrl-C; prints `ready`, for scripts, once all serve."""

    def __init__(self, cluster: LocalCluster, *, has_links: bool) -> None:
        self._cluster = cluster
        self._servers = cluster.servers
        self._processes = [ServerProcess(files) for files in self._servers]
        self._links = Links()
        self._behind_relay = {
            files: f"127.0.0.1:{take_free_ports(1)[0]}"
            for files in self._servers
            if has_links
        }

    async def run(self) -> None:
        keeping = asyncio.create_task(self._keep())
        call_at_end(keeping.cancel)
        try:
            with suppress(asyncio.CancelledError):
                await keeping
        finally:
            with suppress(OSError):  # the reader of our output may be gone
                _say("stopping")
            for process in self._processes:
                if process.is_running:
                    process.thaw()  # or it would not get SIGTERM
            stop_all(self._processes)

    async def _keep(self) -> None:
        async with open_session() as session, AsyncExitStack() as relays:
            for relay in map(self._relay_to, self._behind_relay):
                await relay.start()
                relays.push_async_callback(relay.close)
            for process in self._processes:
                files = process.files
                _say(f"starting {files.name}, log {files.shown(files.log_path)}")
                self._start(process)
            try:
                leader = await wait_for_leader(
                    session, self._servers, within_s=SERVING_S, check=self._check_alive
                )
            except TimeoutError as error:
                raise ClusterError(str(error)) from error
            _say(_greeting(self._servers, leader))
            await self._watch(session)

    def _relay_to(self, files: ServerFiles) -> Relay:
        way = (self._behind_relay[files], None)
        return Relay(
            self._links,
            files.name,
            front=files.peer,
            via=lambda _: way,
            has_messages=True,
        )

    def _start(self, process: ServerProcess) -> None:
        files = process.files
        if files not in self._behind_relay:
            process.start()
            return
        python, _, _, *arguments = files.command
        environment = {
            "PYTHONPATH": str(CHECKOUT),
            LISTEN_VARIABLE: self._behind_relay[files],
            ORDERS_VARIABLE: str(files.data_dir.with_suffix(".orders")),
        }
        process.start(environment, command=(python, "-m", "cluster.inside", *arguments))

    def _check_alive(self) -> None:
        for process in self._processes:
            if not process.is_running:
                raise ClusterError(_describe_exit(process))

    async def _watch(self, session: aiohttp.ClientSession) -> None:
        """Do what other terminals ask for, and report servers that end or come back."""
        running, missed = set(self._processes), set[ServerProcess]()
        while running:
            await asyncio.sleep(WATCH_S)
            cuts = {self._links.link(*pair) for pair in self._cluster.read_cuts()}
            for link in set(self._links.held()) - cuts:
                link.heal()
            for link in cuts:
                link.hold()
            for process in self._processes:
                files = process.files
                if process in missed and (await ask_server(session, files)).is_serving:
                    missed.remove(process)
                    _say(f"{files.name} serves again")
                if process.is_running:
                    continue
                if _start_request(files).exists() and is_port_free(files.http):
                    _say(f"starting {files.name} again")
                    _start_request(files).unlink()
                    self._start(process)
                    running.add(process)
                elif process in running:
                    running.remove(process)
                    missed.add(process)
                    _say(_describe_exit(process))
                    _say(f"to start it again: {self._restart_command(files)}")
        raise ClusterError("no server is left")

    def _restart_command(self, files: ServerFiles) -> str:
        words = ["scripts/lab", "restart", files.name]
        if files.config_path.parent.resolve() != LOCAL.resolve():
            words += [f"--config={one.shown(one.config_path)}" for one in self._servers]
        return shlex.join(words)


def _start_request(files: ServerFiles) -> Path:
    return files.data_dir.with_suffix(".start")


def _rpc_address(files: ServerFiles) -> str:
    return str(tomllib.loads(read_text(files.config_path)).get("rpc", ""))


def _wait_until(is_done: Callable[[], bool], within_s: float = STOP_S) -> bool:
    end_s = time.monotonic() + within_s
    while not is_done():
        if time.monotonic() > end_s:
            return False
        time.sleep(POLL_S)  # they are not our children: nothing to wait on
    return True


def _describe_exit(process: ServerProcess) -> str:
    code = process.exit_code
    assert code is not None
    how = (
        f"was killed by {signal.Signals(-code).name}" if code < 0 else f"ended ({code})"
    )
    if code == -signal.SIGKILL:
        return f"{process.files.name} {how}"  # SIGKILL leaves no reason in the log
    log = process.files.shown(process.files.log_path)
    return f"{process.files.name} {how}; the last lines of {log}:\n{process.log_tail()}"


def _greeting(servers: Sequence[ServerFiles], leader: ServerFiles) -> str:
    first, last = servers[0], servers[-1]
    middle = servers[len(servers) // 2]
    program = first.shown(Path(sys.executable).with_name("nodestate"))
    lines = ["ready"]
    for files in servers:
        role = "leads" if files.name == leader.name else "follows"
        lines.append(f"  {files.url}  {files.name} {role}")
    lines.append(f"the page: {first.url}/ui/")
    if listening := list(filter(None, map(_rpc_address, servers))):
        lines.append(f"Nomad's agents connect with -servers={','.join(listening)}")
    lines += [
        "try, in another terminal:",
        f"  {program} node register -name first -address {first.url}",
        f"  curl '{middle.url}/v1/nodes?pretty'",
        f"  {program} node status -address {last.url}",
        "Ctrl-C stops all.",
    ]
    return "\n".join(lines)
