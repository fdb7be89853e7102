"""Builds the HTTP server, and listens with or without TLS."""

import asyncio
import errno
import os
import select
import socket
import ssl
from contextlib import closing
from functools import partial
from typing import Any, Final, override

import uvloop

from nodestate.config.listening import listen_address
from nodestate.config.settings import ServerConfig
from nodestate.errors import ConfigError, listening_reason
from nodestate.server.api.call import HttpBackend
from nodestate.server.api.connections import ConnectionServer
from nodestate.server.api.middleware import Middleware
from nodestate.server.api.overload.absence import Absence
from nodestate.server.api.overload.hellos import Hellos
from nodestate.server.calls.sockets import (
    has_room_for_client,
    is_for_client,
    most_with_clients,
)
from nodestate.tls.contexts import (
    certificate_expires_at_s,
    http_authority,
    http_context,
)


def build_server(backend: HttpBackend) -> ConnectionServer:
    """Return the HTTP server to pass to `HttpListener`; call this on the running loop.

    This is not a `web.Application`, whose router, signals and middlewares take more time than
    answering a read.
    """

    def is_cut_off() -> bool:
        contact_s = backend.leadership.status().last_contact_s
        return contact_s is None or contact_s > backend.config.election_timeout_s_min

    middleware = Middleware(backend)
    server = ConnectionServer(
        middleware.handle,
        backend.config,
        absence=Absence(backend.clock, is_cut_off),
        gates=middleware,
        judge=middleware.judge_malformed,
        on_defect=middleware.log_defect,
        on_stop=middleware.stop,
        on_stopped=middleware.close,
    )
    backend.metrics.gauge(
        "nodestate_api_connections",
        "Open connections of clients.",
        lambda: server.connection_count + server.arrivals.count,
    )
    backend.metrics.gauge(
        "nodestate_api_unsent_bytes",
        "Bytes of answers that readers have not taken yet.",
        lambda: server.unsent.byte_count,
    )
    return server


# The listener: plain HTTP, or HTTPS if there is a certificate.

BACKLOG_MAX: Final = 4096
ACCEPTS_PER_ITERATION_MAX: Final = 512
ACCEPT_RETRY_S: Final = 0.1
TLS_HANDSHAKE_S_MAX: Final = 10.0
TLS_FAREWELL_S_MAX: Final = 2.0
"""How long a client has to answer TLS's close_notify."""


class _Session(ssl.SSLObject):
    """A TLS session that refuses the handshake when file descriptors run low.

    A connection holds a descriptor even while its handshake is unfinished.
    """

    @override
    def do_handshake(self) -> None:
        if not has_room_for_client():
            raise ssl.SSLError(errno.EMFILE, "too many connections")
        super().do_handshake()


class HttpListener:
    """Listens on the HTTP port, and passes accepted sockets to a `ConnectionServer`."""

    def __init__(self, server: ConnectionServer, config: ServerConfig) -> None:
        """Read the certificate, if there is one; `ConfigError` if it cannot be used."""
        self._server = server
        self._config = config
        # Load the certificate now, so that a bad one is reported before the log is replayed.
        self._tls = _tls_arguments(config)
        self._expires_at_s = certificate_expires_at_s(config, "http_tls_cert")
        self._authority = http_authority(config)
        self._hellos = Hellos(server.absence.clock, TLS_HANDSHAKE_S_MAX)
        self._sockets: list[socket.socket] = []
        self._backlog_since_s: dict[socket.socket, float] = {}
        """For each listening socket with a backlog, the earliest time at which a client in that
        backlog may have connected."""
        self._of_loop: asyncio.Server | None = None

    def expires_at_s(self) -> float:
        """Return the Unix time at which the certificate expires; 0 if there is none."""
        return self._expires_at_s

    def authority(self) -> str:
        """Return the root CA of the certificate in use, in PEM; "" if it is not known."""
        return self._authority

    async def start(self) -> str:
        """Start listening, and return the address with the port that was actually bound."""
        host, port = listen_address(self._config, "http")
        loop = asyncio.get_running_loop()
        try:
            self._of_loop = await loop.create_server(
                self._server, host, port, start_serving=False
            )
            _, port, *_ = self._of_loop.sockets[0].getsockname()
            # The loop of virtual time has no real sockets, and accepts connections by itself.
            if isinstance(loop, uvloop.Loop | asyncio.SelectorEventLoop):
                self._take_over(self._of_loop)
        except OSError as error:
            raise ConfigError(
                f"http: cannot listen on {self._config.http}: {listening_reason(error)}"
            ) from error
        return f"{self._config.http.rpartition(':')[0]}:{port}"

    async def reload(self) -> None:
        """Read the certificate again, for new connections; an error changes nothing."""
        tls = _tls_arguments(self._config)
        expires_at_s = certificate_expires_at_s(self._config, "http_tls_cert")
        self._authority = http_authority(self._config)
        self._expires_at_s = expires_at_s
        self._tls = tls

    def close(self) -> None:
        """Stop accepting; harmless before `start`."""
        if self._of_loop is not None:
            self._of_loop.close()
        while self._sockets:
            listening = self._sockets.pop()
            # Accept the backlog first. Closing would reset those connections, and their clients
            # could not know what became of their writes.
            self._accept(listening, 2 * BACKLOG_MAX)
            asyncio.get_running_loop().remove_reader(listening.fileno())
            listening.close()
        self._hellos.hand_all_over()
        self._server.absence.stop()

    def _take_over(self, bound: asyncio.Server) -> None:
        """Take the bound sockets away from the event loop, and accept connections on them here.

        The loop would set each connection up at once, without the queue of `Arrivals`.
        """
        with closing(bound):
            self._sockets = [
                socket.socket(fileno=os.dup(one.fileno())) for one in bound.sockets
            ]
        self._server.absence.start()
        for listening in self._sockets:
            listening.setblocking(False)
            listening.listen(BACKLOG_MAX)
            self._watch(listening)

    def _watch(self, listening: socket.socket) -> None:
        if listening in self._sockets:
            loop = asyncio.get_running_loop()
            loop.add_reader(listening.fileno(), self._accept_some, listening)

    def _accept_some(self, listening: socket.socket) -> None:
        # Queued connections may use half of the file descriptors. With a low limit on open files, a
        # burst would otherwise take them all, and cut off clients that could have waited in the
        # kernel's backlog.
        room = most_with_clients() // 2 - self._server.arrivals.count
        self._accept(listening, min(room, ACCEPTS_PER_ITERATION_MAX))

    def _accept(self, listening: socket.socket, count_max: int) -> None:
        absence = self._server.absence
        now_s = absence.clock.monotonic_s()
        connected_s = self._backlog_since_s.setdefault(
            listening, now_s - absence.recent_standstill_s(now_s)
        )
        for _ in range(count_max):
            try:
                accepted, peer = listening.accept()
            except BlockingIOError:
                break
            except ConnectionAbortedError:
                continue
            except OSError:
                # No descriptor is free. The socket stays readable, which would keep the loop busy.
                loop = asyncio.get_running_loop()
                loop.remove_reader(listening.fileno())
                loop.call_later(ACCEPT_RETRY_S, self._watch, listening)
                return
            if peer:
                self._take(accepted, peer[0], connected_s)
            else:  # macOS gives no address for a connection that was reset in the backlog
                accepted.close()
        backlog = select.poll()
        backlog.register(listening, select.POLLIN)
        if not backlog.poll(0):
            del self._backlog_since_s[listening]

    def _take(self, accepted: socket.socket, host: str, connected_s: float) -> None:
        # With `socket.setdefaulttimeout`, a peek would wait in spite of `MSG_DONTWAIT`.
        accepted.setblocking(False)
        take = partial(self._server.take, accepted, host, self._tls, connected_s)
        # The server closes a socket at once if its descriptor is needed for other things.
        if self._tls and is_for_client(accepted.fileno()):
            self._hellos.wait_for(accepted, take)
        else:
            take()


def _tls_arguments(config: ServerConfig) -> dict[str, Any]:
    context = http_context(config)
    if context is None:
        return {}
    context.sslobject_class = _Session
    # TLS 1.3 sends session tickets after the handshake. A client that only writes would close with
    # the tickets unread, which resets the connection and ends its request.
    context.num_tickets = 0
    return {
        "ssl": context,
        "ssl_handshake_timeout": TLS_HANDSHAKE_S_MAX,
        "ssl_shutdown_timeout": TLS_FAREWELL_S_MAX,
    }
