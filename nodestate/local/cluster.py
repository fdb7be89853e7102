"""Finds a local cluster's files and processes, and controls them from any terminal.

The "keeper" is the process of `nodestate up`, which starts the servers and holds the cluster's lock
file.

Servers are found by their command lines, so servers that were started by hand are found too. Only
processes in this network namespace count: in another namespace, the same address belongs to another
server.
"""

import asyncio
import fcntl
import os
import shutil
import time
import tomllib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGTERM
from typing import Final, NamedTuple

import msgspec
import psutil

from nodestate.clock import SystemClock
from nodestate.errors import TextError
from nodestate.formats.texts import read_text
from nodestate.local.ending import ClusterError, ignoring_closed_output
from nodestate.local.fault_list import FaultList, switches_of
from nodestate.local.faults import (
    FOLLOWER,
    ISOLATE,
    KILL,
    LEADER,
    PAUSE,
    ServerFault,
    possible_leaders,
    prefer_unharmed,
    taken_out,
)
from nodestate.local.members import MemberReport, ask_members
from nodestate.local.probe import (
    DOWN,
    LEADERLESS,
    NO_ANSWER,
    NO_MEMBER,
    POLL_S,
    ServerAnswer,
    Standing,
    ask_leader,
    ask_server,
    ask_standing,
    open_session,
)
from nodestate.local.processes import (
    STOP_S,
    ServerFiles,
    Setting,
    is_port_free,
    lay_out,
    program_to_type,
    read_server_files,
    take_free_ports,
)
from nodestate.local.stopping import is_saving, wait_for_stop
from nodestate.local.switches import FAULTS_NAME, LOCK_NAME
from nodestate.system.portable import exists

CONFIGS: Final = "server*.toml"
SECRET_NAME: Final = "rehearsal.token"  # noqa: S105  a file's name
"""The name of the file that holds `takeover.rehearsal.Rehearsal.secret`.

The file marks the directory of a rehearsal: a cluster that was started from a snapshot, with
simulated agents.
"""
TOKEN_NAME: Final = "management.token"  # noqa: S105  a file's name
"""The name of the file, beside the data directories, that holds the token of `up -acl`."""
PORT_STEP: Final = 1000
"""The distance between the ports of one server and the next: 4646, 5646, 6646."""
NODE_STOP_S: Final = 40.0
"""How long a node's agent may take to stop. A task has 30 s at most to stop, and the agent then
tells the servers."""
KEEPER_STOP_S: Final = NODE_STOP_S + STOP_S + 5.0
SERVING_S: Final = 60.0
ELECTION_S_MAX: Final = 10.0
_FAULT_OF_STATUS: Final[Mapping[str, str]] = {
    psutil.STATUS_STOPPED: PAUSE,
    psutil.STATUS_ZOMBIE: KILL,
}
_SHOWN_AS_ROLE: Final = (KILL, PAUSE, ISOLATE)
"""The faults that `local status` shows in place of a server's role."""
_KEEPER_WORDS: Final = frozenset({"up", "cluster.up"})
"""The command line of a keeper has one of these words."""


class Wording(NamedTuple):
    """The commands that messages tell the user to run, to start the cluster or to control it."""

    up: str = "nodestate up"
    control: str = "nodestate local"
    control_flags: str = ""
    other_ports: str = "choose other ports with -port"

    def command(self, words: str) -> str:
        return f"{self.control} {words} {self.control_flags}".rstrip()


INSTALLED: Final = Wording()


class _Holder(msgspec.Struct, frozen=True):
    """The content of the cluster's lock file, written by the process of `up` that holds it."""

    pid: int
    directory: str
    configs: list[str]
    namespaces: dict[str, str]


def write_configs(
    directory: Path,
    count: int,
    port: int,
    *,
    has_rpc: bool,
    settings: Mapping[str, Setting] | None = None,
) -> list[Path]:
    """Write the servers' configuration files; if `port` is 0, free ports are chosen.

    The first server has `port` for HTTP, and the next two ports for peers and for agents.
    """
    ports = [port + PORT_STEP * n + offset for n in range(count) for offset in range(3)]
    if port == 0:
        ports = take_free_ports(len(ports))
    pairs = [one for n, one in enumerate(ports) if n % 3 != 2]
    servers = lay_out(directory, count=count, settings=settings, ports=pairs[::-1])
    for files, rpc in zip(servers, ports[2::3] if has_rpc else (), strict=False):
        text = f'rpc = "127.0.0.1:{rpc}"\n{read_text(files.config_path)}'
        files.config_path.write_text(text, encoding="utf-8")
    return [files.config_path for files in servers]


def _read_settings(path: Path, directory: Path) -> ServerFiles:
    try:
        return read_server_files(path, directory=directory)
    except TextError as error:
        fault = str(error)
    except KeyError as error:
        fault = f"{path}: {error} is missing"
    except StopIteration:
        fault = f"{path}: 'servers' has no entry with this server's name"
    except (OSError, ValueError) as error:
        fault = f"{path}: {error}"
    raise ClusterError(f"cannot read the servers' settings: {fault}")


class LocalCluster:
    """A cluster on this machine, given by its servers' configuration files.

    Its methods find, start and stop the servers, and say which faults they have, from any
    terminal. Relative paths in the configuration files start at `directory`.
    """

    def __init__(
        self,
        configs: Sequence[Path],
        directory: Path,
        say: Callable[[str], None],
        wording: Wording = INSTALLED,
    ) -> None:
        self.servers = [_read_settings(path, directory) for path in configs]
        self.names = [files.name for files in self.servers]
        self.injected = FaultList(self.servers)
        self.say = ignoring_closed_output(say)
        """Prints a progress message. If the output is closed, the message is dropped and the work
        goes on."""
        self.show = say
        """Prints output that the user asked for. Unlike `say`, it fails at a closed pipe."""
        self.wording = wording
        self._lock = self.servers[0].data_dir.with_name(LOCK_NAME)
        self.faults_path = self._lock.with_name(FAULTS_NAME)
        self.requests_path = self._lock.with_name("cluster.requests")
        """The directory for requests to simulated nodes. It exists while the keeper has such
        nodes."""
        self._require_namespace("net")

    @property
    def addresses(self) -> str:
        """Return all servers' URLs, as `-address` takes them."""
        return ",".join(files.url for files in self.servers)

    @property
    def has_acls(self) -> bool:
        """Say whether the servers' configuration files require tokens."""
        settings = tomllib.loads(read_text(self.servers[0].config_path))
        return settings.get("acl_enabled") is True

    @property
    def token_path(self) -> Path:
        """Return the file for the management token; a rehearsal's secret is that token too."""
        secret_path = self.servers[0].directory / SECRET_NAME
        return secret_path if exists(secret_path) else self._lock.with_name(TOKEN_NAME)

    @property
    def token(self) -> str:
        """Return the management token if `up` has bootstrapped the cluster's ACLs, else `""`."""
        if not (self.has_acls and exists(self.token_path)):
            return ""
        try:
            return read_text(self.token_path).strip()
        except TextError as error:
            raise ClusterError(f"cannot read the management token: {error}") from error

    def faults(self, pids: Mapping[str, int] | None = None) -> list[ServerFault]:
        """Return the faults that the servers have now, in the order of the servers.

        Whether a server is down or paused is read from its process, and not from the injected
        faults: a server may crash, and a user may send it signals by hand.
        """
        of_processes = self.process_faults(self.pids() if pids is None else pids)
        injected = self.injected.read()
        found = []
        for name in self.names:
            own = [one for one in injected if one.server == name]
            if kind := of_processes[name]:
                recorded = (one for one in own if one.kind == kind)
                found.append(next(recorded, ServerFault(kind, name)))
            found += [one for one in own if one.traits.hits != "process"]
        return found

    def process_faults(self, pids: Mapping[str, int]) -> dict[str, str]:
        """Return for each server `KILL` if its process is gone, `PAUSE` if it is frozen, or ""."""
        kinds = dict.fromkeys(self.names, KILL)
        for name, pid in pids.items():
            with suppress(psutil.Error):
                kinds[name] = _FAULT_OF_STATUS.get(psutil.Process(pid).status(), "")
        return kinds

    def describe(self, fault: ServerFault) -> str:
        """Return a sentence such as `server1 is paused, 8s left`."""
        return fault.shown(self.names, SystemClock().monotonic_s()).title

    def refusal(self, reason: str) -> ClusterError:
        """Return an error that gives `reason`, and then names all faults."""
        return ClusterError("; ".join([reason, *map(self.describe, self.faults())]))

    def _forget_faults(self) -> None:
        """Remove the files that record faults and requests to simulated nodes.

        This must not create any file: `up` may be removing the directory at the same time.
        """
        self.injected.forget()
        self.faults_path.unlink(missing_ok=True)
        shutil.rmtree(self.requests_path, ignore_errors=True)

    # For the keeper

    @contextmanager
    def kept(self, *, fresh: bool) -> Iterator[None]:
        """Hold the cluster's lock during the block, as the process that runs the servers.

        Before the block, this checks that the ports are free, and removes the faults and requests
        of an earlier run. With `fresh`, it also deletes the servers' data and logs.
        """
        self._lock.parent.mkdir(parents=True, exist_ok=True)
        with self._lock.open("ab") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                raise ClusterError(
                    "this cluster is already running, under process "
                    f"{self.keeper_pid()}; {self.how_to_stop()}"
                ) from error
            lock.truncate(0)
            configs = [str(files.config_path.resolve()) for files in self.servers]
            directory = str(self.servers[0].directory)
            namespaces = {kind: _namespace(kind) for kind in ("net", "pid")}
            holder = _Holder(os.getpid(), directory, configs, namespaces)
            lock.write(msgspec.json.encode(holder))
            lock.flush()
            self.check_ports()
            self._forget_faults()
            for files in self.servers:
                start_request(files).unlink(missing_ok=True)
                if fresh:
                    files.log_path.unlink(missing_ok=True)
                    with suppress(FileNotFoundError):
                        shutil.rmtree(files.data_dir)
            try:
                yield
            finally:
                self._forget_faults()

    def how_to_stop(self) -> str:
        """Return advice on how to stop this cluster.

        The advised command names the address, because without one it might stop another cluster.
        """
        down = f"{program_to_type()} local down -address {self.servers[0].http}"
        return f"stop it with Ctrl-C or `{down}`"

    def check_ports(self) -> None:
        taken = [
            f"{address} ({use} of {files.name})"
            for files in self.servers
            for use, address in (
                ("HTTP", files.http),
                ("peers", files.peer),
                ("agents", rpc_address(files)),
            )
            if address and not is_port_free(address)
        ]
        if not taken:
            return
        more = f", and {len(taken) - 1} more" if taken[1:] else ""
        advice = f"stop what listens there, or {self.wording.other_ports}"
        if other := find_running([files.http for files in self.servers], self.say):
            advice = (
                f"process {other.keeper_pid()} runs a cluster there: "
                f"{other.how_to_stop()}"
            )
        raise ClusterError(f"port in use: {taken[0]}{more}; {advice}")

    # For other terminals

    def down(self) -> None:
        """Stop the process of `up` with its servers, then any servers that were started by hand."""
        if keeper := self.keeper_pid():
            self._require_namespace("pid")  # else its pid names another process here
            os.kill(keeper, SIGTERM)
            if not wait_for_stop(
                lambda: not self.wake_keeper(),
                self._saving_pids,
                self.say,
                KEEPER_STOP_S,
            ):
                raise ClusterError(f"process {keeper} did not stop its servers in time")
        left_behind = self.pids()
        for name, pid in left_behind.items():
            self.say(f"stopping {name}, process {pid}, which is still running")
            self._stop(pid)
        self._forget_faults()
        self.say("stopped" if keeper or left_behind else "not running")

    def pid_of(self, name: str) -> int:
        if pid := self.pids().get(name):
            return pid
        raise ClusterError(f"{name} is not running")

    def require_keeper(self) -> None:
        """Raise `ClusterError` unless a process of `up` is there to start servers."""
        if not self.keeper_pid():
            raise ClusterError(
                f"these servers were not started by `{self.wording.up}`, so this "
                "command cannot restart them"
            )

    def wake_keeper(self) -> int:
        """Let the process of `up` go on if it is suspended, as by Ctrl-Z; return `keeper_pid`.

        Call this in each round of a wait for that process: it may be suspended at any time.
        """
        if pid := self._suspended_keeper_pid():
            with suppress(ProcessLookupError):
                os.kill(pid, SIGCONT)
            self.say(
                f"`{self.wording.up}` was suspended, and now runs in the background"
            )
        return self.keeper_pid()

    def _suspended_keeper_pid(self) -> int:
        holder = _read_holder(self._lock)
        # In another namespace, its pid names another process here.
        if holder and holder.namespaces["pid"] == _namespace("pid"):
            with suppress(psutil.Error):
                if psutil.Process(holder.pid).status() == psutil.STATUS_STOPPED:
                    return holder.pid
        return 0

    @contextmanager
    def changing_faults(self) -> Iterator[None]:
        """Hold the lock of the faults, with the process of `up` awake to report and end them."""
        self.wake_keeper()
        with self.injected.locked():
            yield

    def start(self, files: ServerFiles) -> None:
        """Ask the process of `up` to start a server, so that it is stopped with the others.

        A server that is running is stopped first.
        """
        old = self.pids().get(files.name)
        # A failed write was the old process's. The end of a fault would kill the new one for it.
        if switches := switches_of(files):
            switches.has_failed = False
        # Make the request before stopping the server, or `up` would report the stop as a crash.
        start_request(files).touch()
        if old is not None:
            self._stop(old)
        self.wait_for_start(files, old)

    def wait_for_start(self, files: ServerFiles, old: int | None) -> None:
        """Wait until a server has a process other than `old`."""

        def has_started() -> bool:
            self.wake_keeper()
            return self.pids().get(files.name, old) != old

        if not wait_until(has_started):
            raise ClusterError(f"{files.name} was not started within {STOP_S:g} s")
        # If `up` was already starting the server, the request is left, and would undo a later kill.
        start_request(files).unlink(missing_ok=True)
        self.say(f"started {files.name}, process {self.pids().get(files.name)}")

    def expect_running(self, servers: Sequence[ServerFiles]) -> None:
        """Raise `ClusterError` if one of these servers neither runs nor is about to be started."""
        unrequested = [one for one in servers if not start_request(one).exists()]
        running = self.pids()
        for files in unrequested:
            if files.name not in running:
                raise self.refusal(f"{files.name} has exited, see {files.log_path}")

    def pids(self) -> dict[str, int]:
        """Return the process id of each running server of this cluster, by server name."""
        names = {files.config_path.resolve(): files.name for files in self.servers}
        found = {}
        for process in _processes_of_this_network():
            with suppress(psutil.Error, OSError):
                arguments = process.cmdline()
                for argument in arguments if "agent" in arguments else ():
                    if name := names.get(Path(process.cwd(), argument).resolve()):
                        found[name] = process.pid
        return found

    def keeper_pid(self) -> int:
        """Return the id of the process that holds the cluster's lock, or 0 if none does."""
        holder = _read_holder(self._lock)
        return holder.pid if holder else 0

    def _require_namespace(self, kind: str) -> None:
        """Raise `ClusterError` if the process of `up` is in another Linux namespace of this kind.

        A container may share the cluster's files with us, but not our namespaces.
        """
        holder = _read_holder(self._lock)
        own = _namespace(kind)
        if own and holder and holder.namespaces[kind] != own:
            raise ClusterError(
                f"this cluster runs in another {kind} namespace; run the command there"
            )

    def find(self, name: str, *, but: str = "") -> ServerFiles:
        """Return the server called `name`, or one in the role `leader` or `follower`.

        The follower is not the server called `but`.
        """
        known = {files.name: files for files in self.servers}
        if name in known:
            return known[name]
        if name not in {LEADER, FOLLOWER}:
            names = ", ".join(known)
            raise ClusterError(f"no server is called {name!r}; the servers are {names}")
        leader = asyncio.run(self._wait_for_election())
        if name == LEADER and leader:
            return leader
        faults = self.faults()
        excluded = {*taken_out(faults), but, leader.name if leader else ""}
        followers = [one for one in self.names if one not in excluded]
        if name == LEADER or not followers:
            raise self.refusal(f"there is no {name} at the moment")
        # Choose the last follower, because clients and the web page ask the first server first.
        return known[prefer_unharmed(followers, faults)[-1]]

    def find_broken(self, name: str, kind: str = "") -> ServerFiles:
        """Like `find`, but a role means the faulty server that had this role when it got a fault.

        If `kind` is given, only servers with a fault of that kind count. If there is no such
        server, the result is that of `find`.
        """
        faults = [one for one in self.faults() if kind in {"", one.kind}]
        for injected in self.injected.read():
            ends = injected.server, injected.other
            for typed, server in zip(injected.typed, ends, strict=True):
                if typed == name and any(one.involves(server) for one in faults):
                    return self.find(server)
        return self.find(name)

    async def ask_leader(self) -> ServerFiles | None:
        """Return the leader, unless a fault will cost it its majority; this does not wait."""
        possible = possible_leaders(self.faults(), self.names)
        async with open_session() as session:
            return await ask_leader(
                session, [one for one in self.servers if one.name in possible]
            )

    async def _wait_for_election(self) -> ServerFiles | None:
        """Return the leader; wait for one only if the faults allow an election."""
        with suppress(TimeoutError):
            async with asyncio.timeout(ELECTION_S_MAX):
                while possible_leaders(self.faults(), self.names):
                    if leader := await self.ask_leader():
                        return leader
                    await asyncio.sleep(POLL_S)
        return None

    async def ask_members(self) -> dict[str, MemberReport]:
        """Return the members' reports by name, or nothing if there is no leader."""
        leader = await self._wait_for_election()
        async with open_session() as session:
            return await ask_members(session, [leader] if leader else [])

    async def ask_all(self) -> tuple[list[Standing], list[str]]:
        """Return each server's Raft status, and a line for each fault and each server in trouble."""
        faults = self.faults()

        async def ask(files: ServerFiles) -> tuple[Standing, str]:
            own = [one for one in faults if one.server == files.name]
            standing, answer = Standing(), ServerAnswer(problem=NO_ANSWER)
            # A paused server would only keep us waiting.
            if all(one.kind != PAUSE for one in own):
                standing, answer = await asyncio.gather(
                    ask_standing(session, files.url), ask_server(session, files)
                )
            states = [one.state for one in own if one.kind in _SHOWN_AS_ROLE]
            role = ",".join(states) or _role(files, standing, answer)
            problem = answer.problem and f"{files.name}: {answer.problem}"
            return msgspec.structs.replace(standing, role=role), problem

        async with open_session(self.token) as session:
            found = await asyncio.gather(*map(ask, self.servers))
        problems = [line for _, line in found if line]
        if self._suspended_keeper_pid():
            problems.append(
                f"`{self.wording.up}` is suspended, so no fault ends in time and no "
                "simulated node runs: type `bg` or `fg` in its terminal"
            )
        return [one for one, _ in found], [*map(self.describe, faults), *problems]

    def _stop(self, pid: int) -> None:
        with suppress(ProcessLookupError):
            os.kill(pid, SIGCONT)
            os.kill(pid, SIGTERM)
            if not wait_for_stop(
                lambda: pid not in self.pids().values(), self._saving_pids, self.say
            ):
                os.kill(pid, SIGKILL)

    def _saving_pids(self) -> dict[str, int]:
        pids = self.pids()
        return {
            files.name: pids[files.name]
            for files in self.servers
            if files.name in pids and is_saving(files, pids[files.name])
        }


def _role(files: ServerFiles, standing: Standing, answer: ServerAnswer) -> str:
    """Return a server's role. Its health comes before Raft's word, as on the web page."""
    role = standing.role
    # With ACLs the Raft status needs a token. Without one, infer the role from the probe.
    if role == DOWN and not answer.problem.startswith(NO_ANSWER):
        role = LEADER if answer.leader == files.peer else FOLLOWER
    if NO_MEMBER in answer.problem:
        return "removed"
    if LEADERLESS in answer.problem:
        return LEADERLESS
    return role


def hosts_in(address: str) -> list[str]:
    """Return the `host:port` of each URL in a comma-separated list, for `find_running`."""
    return [
        one.strip().rpartition("//")[2].partition("/")[0]
        for one in address.replace("localhost", "127.0.0.1").split(",")
    ]


def find_running(
    addresses: Collection[str], say: Callable[[str], None]
) -> LocalCluster | None:
    """Return the cluster of this user's `up` that has a server at one of these `host:port`s.

    Servers that run without `up` are never returned: they may be somebody's production cluster.
    """
    for process in _processes_of_this_network():
        with suppress(psutil.Error, OSError, ClusterError):
            if process.uids().real != os.getuid() or process.pid == os.getpid():
                continue
            if _KEEPER_WORDS.isdisjoint(process.cmdline()):
                continue
            for path in (Path(file.path) for file in process.open_files()):
                if path.name == LOCK_NAME and (holder := _read_holder(path)):
                    configs = [Path(one) for one in holder.configs]
                    cluster = LocalCluster(configs, Path(holder.directory), say)
                    if any(files.http in addresses for files in cluster.servers):
                        return cluster
    return None


def _processes_of_this_network() -> Iterator[psutil.Process]:
    own = _namespace("net")
    return (one for one in psutil.process_iter() if _namespace("net", one.pid) == own)


def _namespace(kind: str, pid: int | str = "self") -> str:
    """Return the id of a process's Linux namespace; "" if it cannot be read, as on macOS."""
    try:
        return str(Path(f"/proc/{pid}/ns/{kind}").readlink())
    except OSError:
        return ""


def _read_holder(lock: Path) -> _Holder | None:
    # The lock is empty for a moment after it is taken.
    with suppress(FileNotFoundError, msgspec.DecodeError), lock.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:
            return msgspec.json.decode(file.read(), type=_Holder)
    return None


def start_request(files: ServerFiles) -> Path:
    return files.data_dir.with_suffix(".start")


def rpc_address(files: ServerFiles) -> str:
    return str(tomllib.loads(read_text(files.config_path)).get("rpc", ""))


def wait_until(is_done: Callable[[], bool], within_s: float = STOP_S) -> bool:
    clock = SystemClock()
    end_s = clock.monotonic_s() + within_s
    while not is_done():
        if clock.monotonic_s() > end_s:
            return False
        time.sleep(POLL_S)  # poll: the processes are not our children
    return True
