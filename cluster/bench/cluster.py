"""Starts and controls the cluster that is measured, and builds requests that benchmarks share."""

import asyncio
import http.client
import json
import os
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Final

import msgspec
import psutil

from cluster.bench import slices
from cluster.bench.bare_load import Prepared, prepare_http
from cluster.bench.load import Load, LoadPlan, Request
from cluster.workload.fleet import make_fleet, node_id
from nodestate.local.probe import open_session, wait_for_leader
from nodestate.local.processes import (
    STOP_S,
    ServerProcess,
    lay_out,
    stop_all,
    take_free_ports,
    tied_group,
)
from nodestate.tls.certificates import Subject, new_authority, validity_of

THIS: Final = "this"
AGAINST: Final = "against"
BATCH_NODES: Final = 500
SERVING_S: Final = 60.0
ROLES: Final = ("leader", "follower")
TTLS: Final = ("heartbeat_ttl_s_min", "failover_heartbeat_ttl_s")
SETTINGS: Final = {
    **dict.fromkeys(TTLS, 86_400.0),
    "rpc_connections_per_address_max": 1_000_000,
}
"""The server settings that differ from the defaults: most nodes in the benchmarks send no
heartbeats, and all connect from one address."""


class BenchCluster:
    """The server processes that a benchmark measures, usually three, and ways to send them load.

    `leader` is the server that led at the last call of `find_leader`.
    """

    def __init__(self, processes: Sequence[ServerProcess]) -> None:
        self.processes = processes
        self.servers = [process.files for process in processes]
        self.leader = processes[0]
        self.token = ""
        self.tls: ssl.SSLContext | None = None
        """The TLS context for clients of the servers; set by `use_https`."""
        self.rpc: dict[str, str] = {}
        """Each server's RPC address for agents, by server name. Filled by `open_rpc`."""
        self.turn_paths: dict[str, Path] = {}
        """The file in which each server records the long iterations of its event loop, by server
        name. Filled by `note_turns`."""

    @property
    def followers(self) -> list[ServerProcess]:
        return [one for one in self.processes if one is not self.leader]

    def process(self, role: str) -> ServerProcess:
        return self.leader if role == "leader" else self.followers[0]

    def address(self, role: str = "leader") -> str:
        return self.process(role).files.http

    def role(self, process: ServerProcess) -> str:
        return "leader" if process is self.leader else "follower"

    def open_rpc(self) -> None:
        """Give each server an RPC address for agents, which it listens on from its next start."""
        self.rpc = {
            one.name: f"127.0.0.1:{take_free_ports(1)[0]}" for one in self.servers
        }

    def note_turns(self) -> None:
        """Make the servers record long iterations of their event loops, from their next start."""
        self.turn_paths = {
            one.name: one.directory / f"{one.name}.turns" for one in self.servers
        }

    def use_default_ttls(self) -> None:
        """Give the servers their default heartbeat TTLs, from their next start on.

        The TTL settings are removed from the files. Writing their default values would not do: a
        written `failover_heartbeat_ttl_s` turns `short_heartbeat_ttls` off.
        """
        for path in (one.config_path for one in self.servers):
            lines = path.read_text("utf-8").splitlines(keepends=True)
            path.write_text(
                "".join(x for x in lines if not x.startswith(TTLS)), "utf-8"
            )

    def use_https(self) -> None:
        """Give the servers a certificate, from their next start on, and let their clients trust it.

        Only `Connections` with `tls`, simulated agents and sessions of aiohttp can then reach them.
        """
        validity = validity_of(time.time_ns(), days=1)
        authority = new_authority(validity)
        subject = Subject(name="server", ip_addresses=["127.0.0.1"])
        pair = authority.issue(subject, validity)
        variables = {}
        for name, pem in (
            ("NODESTATE_CACERT", authority.pair.certificate_pem),
            ("NODESTATE_HTTP_TLS_CERT", pair.certificate_pem),
            ("NODESTATE_HTTP_TLS_KEY", pair.key_pem),
        ):
            path = self.leader.files.directory / f"{name.lower()}.pem"
            path.touch(0o600)
            path.write_bytes(pem)
            variables[name] = str(path)
        for process in self.processes:
            process.files = msgspec.structs.replace(process.files, scheme="https")
            process.environment = {**process.environment, **variables}
        self.servers = [process.files for process in self.processes]
        self.tls = ssl.create_default_context(cafile=variables["NODESTATE_CACERT"])

    def use_patient_raft(self) -> None:
        """Do nothing here; `NomadCluster` lengthens its Raft timeouts.

        Only Nomad needs that, to keep its leader while a large fleet joins and is given work.
        """

    def start_processes(self) -> None:
        for process in self.processes:
            self.start_process(process)

    def start_process(self, process: ServerProcess) -> None:
        rpc = self.rpc.get(process.files.name)
        path = self.turn_paths.get(process.files.name)
        command = slices.command_of(path, process.files.command) if path else ()
        process.start({"NODESTATE_RPC": rpc} if rpc else {}, command=command)

    def lose_leader(self) -> None:
        """Kill the leader, and go on with the other servers."""
        self.leader.kill()
        self.processes = self.followers
        self.servers = [process.files for process in self.processes]

    def start(self) -> float:
        """Start all servers, and return the seconds until all of them serve."""
        began_s = time.monotonic()
        self.start_processes()
        asyncio.run(self.find_leader())
        return time.monotonic() - began_s

    async def find_leader(self) -> None:
        """Wait until every server serves requests, and set `leader` to the current leader."""

        def check() -> None:
            assert all(one.is_running for one in self.processes), "a server has ended"

        async with open_session() as session:
            files = await wait_for_leader(
                session, self.servers, within_s=SERVING_S, check=check
            )
        self.leader = self.processes[self.servers.index(files)]

    def cpu_s(self) -> float:
        return sum(cpu_s_of(process.pid) for process in self.processes)

    def load(self, plan: LoadPlan, role: str = "leader") -> Load:
        before_s = self.cpu_s()
        load = plan.run(self.address(role), self.token)
        load.cpu_s = self.cpu_s() - before_s
        return load

    def register(self, numbers: range) -> float:
        """Register nodes in batches, and return the rate in nodes per second."""
        load = self.load(LoadPlan(registrations(numbers, BATCH_NODES)))
        assert not load.failed, "not every node was registered"
        self.index(role="follower")  # wait for the follower, which may be read next
        return len(numbers) / load.seconds

    def prepare_registrations(self, numbers: range) -> Prepared:
        """Return requests to the leader that each register one node."""
        return prepare_http(self.address(), registrations(numbers))

    def send(self, request: Request, role: str = "leader") -> bytes:
        with answer_to(request, self.address(role), self.token) as answer:
            return answer.read()

    def get(self, path: str, role: str = "leader") -> bytes:
        return self.send(Request("GET", path), role)

    def term(self) -> int:
        stats = json.loads(self.get("/v1/agent/self", "follower"))["stats"]
        return int(stats["raft"]["term"])

    def index(self, path: str = "/v1/nodes", role: str = "leader") -> int:
        """Return the `X-Nomad-Index` of a path, once the server has every acknowledged write."""
        read = Request("GET", f"{path}?consistent&per_page=1")
        with answer_to(read, self.address(role), self.token) as answer:
            answer.read()
            return int(answer.headers["X-Nomad-Index"])


@contextmanager
def laid_out_cluster(count: int = 3, /, **environment: str) -> Iterator[BenchCluster]:
    """Yield a cluster that is configured in a temporary directory, but not started yet."""
    with tempfile.TemporaryDirectory(prefix="nodestate-bench-") as directory:
        servers = lay_out(Path(directory), count=count, settings=SETTINGS)
        processes = [ServerProcess(one, os.environ | environment) for one in servers]
        with stopped_at_end(processes):
            yield BenchCluster(processes)


@contextmanager
def stopped_at_end(processes: Sequence[ServerProcess]) -> Iterator[None]:
    """Kill the servers after the block; if the block raises, print the end of their logs first."""
    try:
        yield
    except Exception:
        for process in processes:
            print(f"{process.files.name}:\n{process.log_tail()}", file=sys.stderr)
        raise
    finally:
        stop_all(processes, within_s=0)


Sides = Mapping[str, Callable[..., AbstractContextManager[BenchCluster]]]
"""The systems that are compared, by name. Each value makes a cluster that is not started yet."""


@contextmanager
def running_python(*arguments: str, **options: Any) -> Iterator[tuple[int, IO[str]]]:
    """Run a Python subprocess during the block; yield its process id and its standard output.

    `options` go to `Popen`.
    """
    with subprocess.Popen(
        [sys.executable, *arguments],
        stdout=subprocess.PIPE,
        text=True,
        process_group=tied_group(),
        **options,
    ) as process:
        assert process.stdout is not None
        try:
            yield process.pid, process.stdout
            assert not process.poll(), f"{arguments} ended with {process.returncode}"
        finally:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(STOP_S)
            process.kill()


@contextmanager
def answer_to(
    request: Request, address: str, token: str = ""
) -> Iterator[http.client.HTTPResponse]:
    """Send a request, and yield the response with its body unread.

    Raises `OSError` unless the status is 200.
    """
    with closing(http.client.HTTPConnection(address, timeout=SERVING_S)) as connection:
        headers = {"X-Nomad-Token": token} if token else {}
        connection.request(request.method, request.path, request.body or None, headers)
        answer = connection.getresponse()
        if answer.status != 200:
            raise OSError(f"{request.path}: {answer.status} {answer.read()!r}")
        yield answer


def cpu_s_of(pid: int) -> float:
    times = psutil.Process(pid).cpu_times()
    return times.user + times.system


def put(path: str, **body: object) -> Request:
    return Request("PUT", path, json.dumps(body, separators=(",", ":")))


def node_path(number: int) -> str:
    return f"/v1/node/{node_id(number)}"


def registrations(numbers: range, batch: int = 1) -> list[Request]:
    fleet = make_fleet(numbers)
    if batch == 1:
        return [put("/v1/nodes", Node=node) for node in fleet]
    starts = range(0, len(fleet), batch)
    return [put("/v1/nodes", Nodes=fleet[at : at + batch]) for at in starts]


def eligibility_writes(first: int, count: int = 1) -> list[Request]:
    """Return writes that make nodes ineligible, then eligible, so that each changes its node."""
    return [
        put(f"{node_path(number)}/eligibility", Eligibility=word)
        for word in ("ineligible", "eligible")
        for number in range(first, first + count)
    ]
