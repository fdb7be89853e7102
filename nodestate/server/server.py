"""Builds a server from its parts, and runs it.

This module only wires the parts together. `run` covers the whole life of a server process: it
checks the settings, locks the data directory, replays the log, listens, and serves until it is told
to stop or a task fails.
"""

import asyncio
import errno
import gc
import os
import signal
import sys
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

import structlog
import uvloop

from nodestate import __version__, errors
from nodestate.clock import Clock, IdSource, SystemClock, SystemIdSource
from nodestate.config.backup_keys import BACKUP_PUBLIC_KEY, warnings_about_backup_keys
from nodestate.config.listening import warning_about_container, warnings_about_loopback
from nodestate.config.settings import ServerConfig
from nodestate.config.sources import check_access
from nodestate.errors import (
    ConfigError,
    CorruptRecordError,
    JournalError,
    NodestateError,
)
from nodestate.fsm.erasures import last_erasure_index
from nodestate.history.erasing import ERASED_DESCRIPTION, ERASED_GAUGE
from nodestate.history.file import HistoryFile
from nodestate.history.recorder import History
from nodestate.languages.hcl import parser
from nodestate.languages.query import expressions
from nodestate.model.encoding import encode_json
from nodestate.planning.randomness import NodeOrder, shuffled
from nodestate.ports import Disk, Network
from nodestate.replication.administration import Administration
from nodestate.replication.backups import Backups
from nodestate.replication.cluster_time import ClusterClock, Timekeeper
from nodestate.replication.leader_calls import CHECKUP, METRICS, TUNNELS
from nodestate.replication.network import SystemNetwork
from nodestate.replication.proposer import LogProposer
from nodestate.replication.replica import Replica
from nodestate.replication.rescue_advice import rescue_advice
from nodestate.replication.wipes import set_rescue_aside
from nodestate.rpc.connection import MemoryBudget
from nodestate.server.api import server as api_server
from nodestate.server.api.call import HttpBackend
from nodestate.server.api.server import HttpListener
from nodestate.server.calls import open_keys
from nodestate.server.calls.checkups import Checkups
from nodestate.server.calls.own_health import own_role
from nodestate.server.calls.sockets import most_with_clients
from nodestate.server.leader.services import LeaderServices
from nodestate.server.rpc.listener import RpcListener
from nodestate.server.rpc.router import Router
from nodestate.server.rpc.server import RpcServer
from nodestate.server.rpc.tunnels import Tunnels
from nodestate.storage.disk import SystemDisk
from nodestate.storage.identity import LostIdentityError
from nodestate.storage.snapshots import DiskUpload
from nodestate.system import metrics as nodestate_metrics, systemd
from nodestate.system.logs import LogFeed, configure_logging
from nodestate.system.portable import (
    GC_THRESHOLDS,
    allow_open_files,
    may_exist,
    started_pool,
)
from nodestate.tls.contexts import PeerTls
from nodestate.watches.watch import Watch
from nodestate.wire.doctor import (
    ACCESS_ADVICE,
    FaultShown,
    RecentFault,
    is_access_denied,
)

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
SHUTDOWN_S: Final = 2.0
REPLAY_POLL_S: Final = 0.25
NOT_RELOADED: Final = "certificates not reloaded"
PORT_IN_USE: Final = (
    "another program listens there, perhaps a server that you started earlier: stop it, "
    "or set another port (with -dev, -port 0 takes a free one)"
)
WORKER_THREADS: Final = 2
"""The number of worker threads. They run gzip, and the one-time builds of the parsers, the OpenAPI
document and the web page."""


class Parts(NamedTuple):
    """A server's replaceable dependencies. Tests and the lab replace them to inject faults."""

    clock: Clock = SystemClock()
    ids: IdSource = SystemIdSource()
    make_disk: Callable[[Path], Disk] = SystemDisk
    make_history_file: Callable[[Path], HistoryFile] = HistoryFile
    make_network: Callable[..., Network] = SystemNetwork
    """Builds the network; it is called with the arguments of `SystemNetwork`."""
    injected_faults: Callable[[], tuple[FaultShown, ...]] = tuple
    """Returns the faults that the servers of a local cluster have now."""
    recent_faults: Callable[[], tuple[RecentFault, ...]] = tuple
    """Returns the last faults of a local cluster, also those that have ended."""
    node_order: NodeOrder = shuffled
    has_key_file: bool = False
    """Whether a `backup.pub` is beside the settings, even if it has no usable key."""
    is_local: bool = False
    """Whether this server belongs to a local cluster that `nodestate up` runs."""
    is_thrown_away: Callable[[], bool] = lambda: False
    """Says whether both the data directory and the file of settings are gone."""


SYSTEM_PARTS: Final = Parts()
"""The parts of a server in production."""


class TaskSpawner:
    """Starts the long-lived tasks of a server in its task group, and ends them."""

    def __init__(self, group: asyncio.TaskGroup) -> None:
        self._group = group
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_ending = False

    def spawn(self, coroutine: Coroutine[Any, Any, None], *, name: str) -> None:
        """Start a task; if it raises, the server stops. During shutdown nothing is started."""
        if self._is_ending:
            coroutine.close()
            return
        try:
            task = self._group.create_task(coroutine, name=name)
        except RuntimeError:
            # The task group is shutting down and takes no more tasks, but messages still arrive.
            coroutine.close()
            return
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def end_all(self) -> None:
        """Cancel the tasks that are still running, and wait until they have ended."""
        self._is_ending = True
        tasks = tuple(self._tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)


class Server:
    """One server with all of its parts. The constructor wires them, and `start` starts them."""

    def __init__(
        self,
        config: ServerConfig,
        spawner: TaskSpawner,
        logs: LogFeed,
        parts: Parts = SYSTEM_PARTS,
    ) -> None:
        self._config = config
        self._has_retired = False
        self._is_thrown_away = parts.is_thrown_away
        self._spawner = spawner
        self._logger = structlog.get_logger().bind(server_id=config.name)
        self._clock = clock = ClusterClock(parts.clock)
        ids = parts.ids
        self._peer_tls = PeerTls(config) if config.has_peer_tls else None
        metrics = nodestate_metrics.MetricsRegistry()
        self._stop_watching_gc = nodestate_metrics.watch_gc(metrics)
        spawner.spawn(
            nodestate_metrics.watch_loop(
                metrics, sleep=clock.sleep, monotonic_s=clock.monotonic_s
            ),
            name="loop lag",
        )
        self._watch = Watch()
        self._history_file = parts.make_history_file(Path(config.data_dir))
        self._disk = parts.make_disk(Path(config.data_dir))
        self._history_file.is_path_foreign = self._disk.is_path_foreign
        history = None
        if config.history_enabled:
            history = History(
                config,
                self._history_file,
                clock=clock,
                metrics=metrics,
                logger=self._logger,
            )
        else:
            metrics.gauge(
                ERASED_GAUGE, ERASED_DESCRIPTION, self._erased_without_history
            )
        self.replica = Replica(
            config,
            disk=self._disk,
            network=self._network(parts, metrics),
            clock=clock,
            ids=ids,
            spawner=spawner,
            watch=self._watch,
            metrics=metrics,
            logger=self._logger,
            history=history,
        )
        self._timekeeper = Timekeeper(
            clock,
            self.replica,
            config=config,
            spawner=spawner,
            metrics=metrics,
            logger=self._logger,
        )
        watched_time = self.replica.appender.watched_time = self._timekeeper.watched
        if history is not None:
            history.watched_now_ns = watched_time.now_ns
        proposer = LogProposer(
            self.replica, config=config, clock=clock, ids=ids, metrics=metrics
        )
        self._services = LeaderServices(
            config=config,
            proposer=proposer,
            view=self.replica,
            leadership=self.replica,
            watch=self._watch,
            clock=clock,
            ids=ids,
            metrics=metrics,
            logger=self._logger,
            keyring=self.replica.keyring,
            watched_time=watched_time,
            known_version=self.replica.peers.known_version,
            read_file=self._disk.read_file,
            node_order=parts.node_order,
        )
        self.replica.peer_requests.answer_with(
            self._services.answer, at_once=self._services.answer_at_once
        )
        self.replica.peer_requests.plain_answers[METRICS] = lambda: encode_json(
            metrics.summary(clock.now_ns())
        )
        self._administration = Administration(
            self.replica, config=config, clock=clock, logger=self._logger
        )
        self._backups = Backups(
            self.replica,
            config=config,
            clock=clock,
            metrics=metrics,
            logger=self._logger,
        )
        self._checkups = self._offer_checkups()
        router = self._route_to_agents(ids)
        backend = HttpBackend(
            config=config,
            proposer=proposer,
            view=self.replica,
            leadership=self.replica,
            leader_calls=self.replica.peer_requests,
            admin=self._administration,
            is_in_dispute=self.replica.is_in_dispute,
            receive_snapshot=lambda: DiskUpload(self._disk),
            watch=self._watch,
            event_buffer=self.replica.event_buffer,
            history=history,
            keyring=self.replica.keyring,
            clock=clock,
            ids=ids,
            metrics=metrics,
            logs=logs,
            agents=router,
            clock_warning=self._timekeeper.warning,
            watched_now_ns=watched_time.now_ns,
            injected_faults=parts.injected_faults,
            recent_faults=parts.recent_faults,
            has_key_file=parts.has_key_file,
            is_local=parts.is_local,
            node_order=parts.node_order,
            checkups=self._checkups,
            logger=self._logger,
        )
        spawner.spawn(router.signs.run(backend), name="signs of life")
        self._http = api_server.build_server(backend)
        rpc = RpcServer(backend, router)
        spawner.spawn(rpc.watch_freshness(), name="freshness")
        self._rpc = RpcListener(rpc, backend, spawner)
        self._listener = HttpListener(self._http, config)
        self._backend = backend
        backend.http_authority = self._listener.authority
        metrics.gauge(
            "nodestate_api_certificate_expires_at_seconds",
            "Unix time at which the HTTP port's certificate expires; 0 without one.",
            self._listener.expires_at_s,
        )

    def _erased_without_history(self) -> int:
        is_left = self._history_file.is_there
        return -1 if is_left else last_erasure_index(self.replica.state())

    def _offer_checkups(self) -> Checkups:
        questions = self.replica.peer_requests
        checkups = Checkups(
            self._config,
            disk=self._disk,
            ask_peer=lambda peer_id, deadline_s: questions.ask(
                peer_id, b"", deadline_s=deadline_s, kind=CHECKUP
            ),
            backup_error=self._backups.error,
            journal_loss=self._journal_loss,
            role=lambda: own_role(self._backend),
        )
        questions.answer_with(checkups.answer, kind=CHECKUP)
        return checkups

    def _journal_loss(self) -> str:
        guard = self.replica.journal_guard
        return "" if guard is None else guard.loss

    def _route_to_agents(self, ids: IdSource) -> Router:
        replica, questions = self.replica, self.replica.peer_requests
        tunnels = Tunnels(
            lambda peer_id, body, deadline_s: questions.ask(
                peer_id, body, deadline_s=deadline_s, kind=TUNNELS
            ),
            clock=self._clock,
            ids=ids,
            spawner=self._spawner,
        )
        questions.answer_with(tunnels.answer, kind=TUNNELS)
        budget = MemoryBudget(self._config.rpc_buffered_bytes_max)
        return Router(replica, replica, tunnels, replica.peers.rpc_addresses, budget)

    async def start(self) -> str:
        """Replay the log, start Raft and the background tasks, listen; return the HTTP address."""
        if self._config.rpc:
            # Bind the RPC port first, since peers are told the port when they connect.
            bound = self._rpc.start()
            advertised = self._config.rpc_advertise or bound
            self.replica.peers.rpc_addresses[self._config.name] = advertised
            self._logger.info("listening for agents", rpc_address=advertised)
        await self.replica.start()
        self._spawner.spawn(self._timekeeper.run(), name="timekeeper")
        leading = self._clock.once_set(self._services.run)
        self._spawner.spawn(leading, name="leader services")
        self._spawner.spawn(self._administration.run(), name="administration")
        self._spawner.spawn(self._backups.run(), name="backups")
        self._spawner.spawn(open_keys.run(self._backend), name="open keys")
        self._spawner.spawn(self._freeze_what_was_loaded(), name="freeze")
        return await self._listener.start()

    def status(self) -> str:
        known = self.replica.status()
        if known.is_removed:
            return f"{systemd.REMOVED}: this server is no member of the cluster"
        if known.leader_id is None:
            return systemd.NO_LEADER
        return f"{systemd.HAS_LEADER}: {known.leader_id}"

    async def retire(self) -> None:
        """Hand leadership to another server; call this while all tasks still run."""
        if self.replica.journal_guard is not None:
            self.replica.journal_guard.is_stopping = True
        await self._administration.retire()
        self._has_retired = True

    async def stop(self) -> None:
        """Stop listening, end requests and tasks, and close the files."""
        self._listener.close()
        self._watch.wake_all()
        await self._http.shutdown(timeout=SHUTDOWN_S)
        # End the tasks before closing the disk: one may be writing a snapshot, and must abandon it.
        await self._spawner.end_all()
        # Check only after an orderly stop: a failure may have left the state wrong.
        if self._has_retired and self.replica.journal_guard is not None:
            await self.replica.journal_guard.check_at_stop(self._is_thrown_away)
        await self.replica.stop()
        self._history_file.close()
        self._disk.close()
        self._stop_watching_gc()

    async def reload_when(self, asked: asyncio.Event) -> None:
        """Read keys and certificates again whenever `asked` is set.

        If reloading fails for any reason, the server keeps its current keys and certificates.
        """
        while True:
            await asked.wait()
            asked.clear()
            try:
                await self._reload()
            except ConfigError as error:
                self._logger.warning(NOT_RELOADED, error=str(error))
            except Exception as error:  # a certificate can be wrong in many ways
                self._logger.warning(NOT_RELOADED, error=repr(error), exc_info=error)
            else:
                self._logger.info("certificates reloaded")

    async def _reload(self) -> None:
        """Reload all certificates, or none if one fails."""
        with ExitStack() as undoing:
            if self._peer_tls is not None:
                undoing.callback(self._peer_tls.reload())
            undoing.callback(self._rpc.reload())
            await self._listener.reload()
            undoing.pop_all()
        self._checkups.read_certificates()

    def _network(
        self, parts: Parts, metrics: nodestate_metrics.MetricsRegistry
    ) -> Network:
        refused = metrics.counter(
            "nodestate_replication_tls_refused_total",
            "Connections between servers whose TLS handshake failed.",
        )
        if self._peer_tls is not None:
            metrics.gauge(
                "nodestate_replication_certificate_expires_at_seconds",
                "Unix time at which the peer port's certificate expires.",
                self._peer_tls.expires_at_s,
            )
        return parts.make_network(self._peer_tls, count_refused=refused.add)

    async def _freeze_what_was_loaded(self) -> None:
        """Once the log is replayed, exempt the loaded objects from garbage collection."""
        while not self.replica.is_caught_up():
            await self._clock.sleep(REPLAY_POLL_S)
        if self._backend.has_acls and self._config.acl_enabled is None:
            self._logger.warning(
                "ACLs are on, because the cluster has tokens",
                advice="add acl_enabled = true, or acl_enabled = false to serve without tokens",
            )
        await asyncio.to_thread(self._prepare_parsers)
        gc.collect()
        gc.freeze()

    def _prepare_parsers(self) -> None:
        """Build the parsers in the background, before a request needs one."""
        expressions.prepare()
        if self._backend.has_acls:
            parser.prepare()


async def serve(
    config: ServerConfig,
    stop: asyncio.Event,
    announce: Callable[[str], None],
    *,
    logs: LogFeed,
    reload: asyncio.Event | None = None,
    parts: Parts = SYSTEM_PARTS,
) -> None:
    """Run one server until `stop` is set; an error of any of its tasks is raised.

    Whenever `reload` is set, keys and certificates are read again.
    """
    logger = structlog.get_logger().bind(server_id=config.name)
    set_rescue_aside(Path(config.data_dir), logger)
    async with asyncio.TaskGroup() as group:
        spawner = TaskSpawner(group)
        server = Server(config, spawner, logs, parts)
        try:
            announce(await server.start())
            systemd.ready(server.status)
            if reload is not None:
                spawner.spawn(server.reload_when(reload), name="reload")
            await stop.wait()
            systemd.stopping()
            await server.retire()
        finally:
            await server.stop()


def run(
    config: ServerConfig,
    greet: Callable[[str], None] | None = None,
    settings: Path | None = None,
    parts: Parts = SYSTEM_PARTS,
) -> int:
    """Run one server until SIGINT or SIGTERM, and return the process's exit code.

    `greet` is called with the server's URL once it listens. `settings` is the file that
    `config` was read from, if any.
    """
    if not __debug__:
        raise ConfigError("python -O: assertions guard the log and must be on")
    check_access(config, settings)
    logs = LogFeed()
    configure_logging(config.log_level, config.log_format, sys.stderr, logs)
    logger = structlog.get_logger().bind(server_id=config.name)
    _raise_open_files_limit(config, logger)
    for warning in warnings_about_loopback(config):
        logger.warning("name resolves to loopback", advice=warning)
    if warning := warning_about_container(config, os.environ):
        logger.warning("out of reach in its container", advice=warning)
    for warning in warnings_about_backup_keys(config, settings):
        logger.warning("check the keys for backups", advice=warning)
    if settings is not None:
        paths = (settings, Path(config.data_dir))
        parts = parts._replace(
            is_thrown_away=lambda: not any(map(may_exist, paths)),
            has_key_file=may_exist(settings.with_name(BACKUP_PUBLIC_KEY)),
        )
    gc.set_threshold(*GC_THRESHOLDS)
    try:
        uvloop.run(_serve_until_signalled(config, logger, logs, greet, parts))
    except Exception as error:  # noqa: BLE001  the process's top: report, then end
        _report(
            error,
            logger,
            lambda one: rescue_advice(one, _data_dirs(config, parts), settings),
        )
        return EXIT_FAILED
    return EXIT_OK


async def _serve_until_signalled(
    config: ServerConfig,
    logger: structlog.stdlib.BoundLogger,
    logs: LogFeed,
    greet: Callable[[str], None] | None,
    parts: Parts,
) -> None:
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, stop.set)
    reload = asyncio.Event()
    # Without TLS, SIGHUP has nothing to reload, but should not end the server either. The exception
    # is a server without TLS on a terminal, where SIGHUP means that the terminal has closed.
    has_tls = config.has_peer_tls or config.has_http_tls or bool(config.rpc_tls_cert)
    systemd.on_reload(reload.set, on_terminal_too=has_tls)
    loop.set_default_executor(started_pool(WORKER_THREADS, "worker"))
    scheme = "https" if config.has_http_tls else "http"

    def announce(address: str) -> None:
        url = f"{scheme}://{address}"
        logger.info(
            "server started", http_address=address, url=url, version=__version__
        )
        if greet is not None:
            greet(url)

    try:
        await serve(config, stop, announce, logs=logs, reload=reload, parts=parts)
    finally:
        # Closing the loop would start one more thread to end the pool, and a server that
        # is out of memory would hang there. Python ends the pool when it exits.
        loop.set_default_executor(None)  # type: ignore[arg-type]  # uvloop takes it
    logger.info("server stopped")


def _data_dirs(config: ServerConfig, parts: Parts) -> list[Path]:
    """Return the cluster's data directories, as far as this server can see them."""
    own = Path(config.data_dir)
    peers = config.servers if parts.is_local else ()
    return [own, *(own.with_name(one.name) for one in peers)]


def _report(
    error: BaseException,
    logger: structlog.stdlib.BoundLogger,
    rescue: Callable[[Exception], str],
) -> None:
    """Log the error that ended the server: one line if it is ours, or else with a traceback."""
    if isinstance(error, BaseExceptionGroup):
        for part in error.exceptions:
            _report(part, logger, rescue)
    elif isinstance(error, NodestateError):
        if getattr(error.__cause__, "errno", None) == errno.EADDRINUSE:
            logger = logger.bind(advice=PORT_IN_USE)
        elif isinstance(error, CorruptRecordError | LostIdentityError):
            logger = logger.bind(advice=rescue(error))
        elif isinstance(error, JournalError) and is_access_denied(str(error)):
            logger = logger.bind(advice=ACCESS_ADVICE)
        # Programs may match `kind`, so it is always a class of the public module.
        kind = next(
            one for one in type(error).__mro__ if one.__module__ == errors.__name__
        )
        logger.error("server failed", kind=kind.__name__, error=str(error))
        systemd.failed(str(error))
    else:
        logger.error("server failed", exc_info=error)
        systemd.failed(type(error).__name__)


def _raise_open_files_limit(
    config: ServerConfig, logger: structlog.stdlib.BoundLogger
) -> None:
    """Raise the limit on open files, and warn if it allows fewer than `connections_max`."""
    limit = allow_open_files()
    most = most_with_clients()
    if most < config.connections_max:
        logger.warning(
            "fewer connections than connections_max",
            connections_max=config.connections_max,
            possible=most,
            advice=f"allow this process more open files than {limit} (LimitNOFILE)",
        )
