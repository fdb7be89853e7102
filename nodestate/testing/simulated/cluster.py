"""Runs a test's `Cluster` in virtual time: the real server code, HTTP included, in this process."""

import functools
import random  # noqa: TID251  always seeded
import signal
import tempfile
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, override

import structlog

from nodestate.client.times import in_seconds
from nodestate.config.sources import load_config
from nodestate.errors import JournalError
from nodestate.history.file import HistoryFile
from nodestate.local.processes import (
    LOG_TAIL_LINES,
    ServerFiles,
    Setting,
    take_free_ports,
)
from nodestate.local.switched import switched_parts
from nodestate.server import server
from nodestate.system.logs import LogFeed
from nodestate.system.tool_environment import bypassing_proxies, leading_to
from nodestate.testing.cluster import Cluster
from nodestate.testing.faults import check_count, check_seconds
from nodestate.testing.simulated.disk import MemoryDisk
from nodestate.testing.simulated.driver import Driver
from nodestate.testing.simulated.loop import Process
from nodestate.testing.simulated.network import SimulatedNetwork
from nodestate.testing.simulated.sockets import HOST, MACHINE, SocketLoop
from nodestate.testing.simulated.stand_ins import (
    Delay,
    SeededIds,
    SimulatedClock,
    SimulatedSpawner,
)
from nodestate.testing.snapshots import Snapshot, lay_out_from
from nodestate.testing.switches import SwitchedProcess

TIME_LIMIT_S: Final = 600.0
POLL_S: Final = 0.25
SETTINGS: Final[Mapping[str, Setting]] = {
    "segment_bytes": 256 << 10,
    "heartbeat_ttl_s_min": 3600.0,
    "failover_heartbeat_ttl_s": 3600.0,
}
"""The default settings of the simulated servers.

Election timeouts keep their production values, since waiting is cheap in virtual time.
"""

# Nothing listens on these ports. They are reserved so that a program which is given a
# simulated server's URL by mistake cannot reach a real server.
_ports = functools.cache(take_free_ports)


@contextmanager
def simulated_cluster(
    count: int = 3,
    *,
    settings: Mapping[str, Setting] | None = None,
    snapshot: Snapshot = None,
    acl: bool = False,
    seed: int = 0,
    time_limit_s: float | timedelta = TIME_LIMIT_S,
) -> Iterator[Cluster]:
    """Run `count` servers and the `with` block in virtual time, and yield the `Cluster`.

    The same seed gives the same run. The block fails with an `AssertionError` once `time_limit_s`
    virtual seconds are over.
    """
    __tracebackhide__ = True
    check_count("count", count, 1)
    time_limit_s = in_seconds(time_limit_s)
    check_seconds(time_limit_s, "time_limit_s")
    rng = random.Random(seed)  # noqa: S311  no secrets
    loop = SocketLoop(SimulatedNetwork(rng))  # type: ignore[abstract]  # no pipes, no UDP
    ports = _ports(3 * count)
    with bypassing_proxies(), tempfile.TemporaryDirectory(prefix="nodestate-") as name:
        laid_out, rehearsal = lay_out_from(
            snapshot,
            Path(name),
            count,
            {**SETTINGS, **(settings or {})},
            ports[count:],
            acl=acl,
        )
        processes = [
            SimulatedProcess(files, f"{HOST}:{port}", loop, rng)
            for files, port in zip(laid_out, ports[:count], strict=True)
        ]
        with _logging_to(processes), Driver(loop, ports, time_limit_s).installed(seed):
            cluster = Cluster(
                processes, Path(name), poll_s=POLL_S, rehearsal=rehearsal, acl=acl
            )
            cluster.start()
            with leading_to(cluster.urls, cluster.token):
                yield cluster
            if loop.errors:
                raise loop.errors[0]


class _GuestServer(server.Server):
    """A server that leaves the garbage collector of the test's process alone."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._stop_watching_gc()

    @override
    async def _freeze_what_was_loaded(self) -> None:
        pass


class SimulatedProcess(SwitchedProcess):
    """A server that runs on the simulation's event loop, in place of a real process.

    Killing it is a power cut for its disk, so unsynced writes may be lost.
    """

    def __init__(
        self, files: ServerFiles, back: str, loop: SocketLoop, rng: random.Random
    ) -> None:
        super().__init__(files, back, {})
        self._config = load_config(files.config_path, {}, {"http": back})
        if self._config.has_http_tls or self._config.has_peer_tls:
            raise ValueError("settings: there is no TLS in virtual time")
        self._loop = loop
        self._rng = rng
        self._disk = MemoryDisk(delay=Delay(rng))
        for path in sorted(files.data_dir.glob("*")):  # seeded from a snapshot
            self._disk.replace_file(path.name, path.read_bytes())
        self._life: Process | None = None
        self._lines: deque[str] = deque(maxlen=LOG_TAIL_LINES)

    @property
    @override
    def is_running(self) -> bool:
        return self._life is not None

    @override
    def start(
        self,
        environment: Mapping[str, str] | None = None,
        *,
        command: Sequence[str] = (),
    ) -> None:
        self._life = life = Process(self._loop, self.files.name)
        life.context.run(MACHINE.set, self.files.name)
        spawner = SimulatedSpawner(life, self._fail)
        spawner.spawn(self._serve(spawner), name="start")

    async def _serve(self, spawner: SimulatedSpawner) -> None:
        network = self._loop.view()
        parts = server.Parts(
            clock=SimulatedClock(),
            ids=SeededIds(self._rng),
            make_disk=lambda _: self._disk,
            make_history_file=lambda _: HistoryFile(None),
            make_network=lambda *_, **__: network,
        )
        parts = switched_parts(parts, self.switches)
        await _GuestServer(self._config, spawner, LogFeed(), parts).start()

    def _fail(self, error: BaseException) -> None:
        self.log(f"server failed: {error!r}")
        is_injected = self.switches.has_failed and isinstance(error, JournalError)
        if not is_injected:
            self._loop.errors.append(error)
        self.kill()

    @override
    def kill(self) -> int:
        if self._life is not None:
            self._life.kill()
            self._life = None
            with self._loop.as_running():
                self._loop.network.kill(self.files.name)
            self._disk.crash(self._rng)
        return -signal.SIGKILL

    @override
    def terminate(self) -> None:
        self.kill()

    @override
    def wipe(self) -> None:
        self._disk = MemoryDisk(delay=Delay(self._rng))

    @override
    def freeze(self) -> None:
        if self._life is not None:
            self._life.pause()

    @override
    def thaw(self) -> None:
        if self._life is not None:
            self._life.resume()

    def log(self, line: str) -> None:
        self._lines.append(f"{self._loop.time():.3f} {line}")

    @override
    def log_tail(self) -> str:
        return "\n".join(self._lines)


@contextmanager
def _logging_to(processes: Sequence[SimulatedProcess]) -> Iterator[None]:
    """Divert the servers' log lines to their `log_tail`; leave the tested tool's lines alone."""
    by_name = {process.files.name: process for process in processes}

    def divert(_: object, level: str, fields: Any) -> Any:
        if MACHINE.get() not in by_name:
            return fields
        if level != "debug":
            by_name[MACHINE.get()].log(f"{level} {fields.pop('event', '')} {fields}")
        raise structlog.DropEvent

    # Change the list in place, since existing loggers hold a reference to it.
    processors = structlog.get_config()["processors"]
    if not isinstance(processors, list):
        structlog.configure(processors=(processors := list(processors)))
    processors.insert(0, divert)
    try:
        yield
    finally:
        processors.remove(divert)
