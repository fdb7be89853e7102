"""Builds the HTTP server, and listens with or without TLS."""

import asyncio
import errno
import os
import socket
import ssl
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Final

import uvloop
from aiohttp import web
from typing_extensions import override

from nodestate.api.call import Services
from nodestate.api.connections import ConnectionServer
from nodestate.api.middleware import Middleware
from nodestate.calls.sockets import has_room_for_client
from nodestate.config.listening import listen_address
from nodestate.config.settings import ServerConfig
from nodestate.errors import ConfigError, listening_reason, system_reason
from nodestate.tls.contexts import (
    certificate_expires_at_s,
    http_authority,
    http_context,
)


def build_server(services: Services) -> ConnectionServer:
    """Return the server that a listener is given; needs the running loop.

    Not a `web.Application`: its router, signals and middlewares cost more than a read.
    """
    middleware = Middleware(services)
    server = ConnectionServer(
        middleware.handle,
        services.config,
        judge=middleware.judge_malformed,
        on_stop=services.stop,
        on_stopped=middleware.close,
    )
    services.metrics.gauge(
        "nodestate_api_connections",
        "Open connections of clients.",
        lambda: server.connection_count,
    )
    services.metrics.gauge(
        "nodestate_api_unsent_bytes",
        "Bytes of answers that readers have not taken yet.",
        lambda: server.unsent.byte_count,
    )
    return server


# Where clients are listened for: plain HTTP, or HTTPS if there is a certificate.

BACKLOG_MAX: Final = 1024
ACCEPTS_MAX: Final = 32
"""Waiting connections that are taken along when the event loop accepts one."""
TLS_HANDSHAKE_S_MAX: Final = 10.0
TLS_FAREWELL_S_MAX: Final = 2.0
"""How long a client has to answer TLS's close_notify."""


class _Session(ssl.SSLObject):
    """Refuses a TLS handshake when file descriptors run low: unfinished ones hold one, too."""

    @override
    def do_handshake(self) -> None:
        if not has_room_for_client():
            raise ssl.SSLError(errno.EMFILE, "too many connections")
        super().do_handshake()


class HttpListener:
    """Accepts connections for a server of aiohttp's."""

    def __init__(self, server: web.Server, config: ServerConfig) -> None:
        """Read the certificate, if there is one; `ConfigError` if it cannot be used."""
        self._server = server
        self._config = config
        # Read here, so that what is wrong with it is known before a log is replayed.
        self._settings_at_start = _tls_arguments(config)
        self._expires_at_s = certificate_expires_at_s(config, "http_tls_cert")
        self._authority = http_authority(config)
        self._listeners: list[asyncio.Server] = []
        self._backlogs: list[socket.socket] = []
        self._connecting: set[asyncio.Task[None]] = set()

    def expires_at_s(self) -> float:
        """Return the Unix time at which the certificate ends; 0 if there is none."""
        return self._expires_at_s

    def authority(self) -> str:
        """Return the root CA of the certificate in use, in PEM; "" if it is not known."""
        return self._authority

    async def start(self) -> str:
        """Listen, and return the address: with the port that was bound."""
        host, port = listen_address(self._config, "http")
        try:
            listener = await self._listen(self._settings_at_start, host=host, port=port)
        except OSError as error:
            raise ConfigError(
                f"http: cannot listen on {self._config.http}: {listening_reason(error)}"
            ) from error
        self._listeners = [listener]
        if isinstance(asyncio.get_running_loop(), uvloop.Loop):  # see `_on_accepted`
            self._backlogs = [self._duplicate(each) for each in listener.sockets]
        for backlog in self._backlogs:
            backlog.setblocking(False)
        bound = listener.sockets[0].getsockname()
        return f"{self._config.http.rpartition(':')[0]}:{bound[1]}"

    async def reload(self) -> None:
        """Read the certificate again, for new connections; an error changes nothing.

        The sockets stay, so that nobody who connects meanwhile is turned away.
        """
        settings = _tls_arguments(self._config)
        expires_at_s = certificate_expires_at_s(self._config, "http_tls_cert")
        authority = http_authority(self._config)
        older = self._listeners
        newer: list[asyncio.Server] = []
        with ExitStack() as undoing:
            for each in [each for listener in older for each in listener.sockets]:
                newer.append(await self._listen(settings, sock=self._duplicate(each)))
                undoing.callback(newer[-1].close)
            undoing.pop_all()
        self._listeners, self._expires_at_s = newer, expires_at_s
        self._authority = authority
        for listener in older:
            listener.close()

    def close(self) -> None:
        """Stop accepting; harmless before `start`."""
        for listener in self._listeners:
            listener.close()
        for backlog in self._backlogs:
            backlog.close()

    async def _listen(self, settings: dict[str, Any], **where: Any) -> asyncio.Server:
        loop = asyncio.get_running_loop()
        return await loop.create_server(
            partial(self._on_accepted, settings),
            backlog=BACKLOG_MAX,
            **where,
            **settings,
        )

    def _on_accepted(self, settings: dict[str, Any]) -> Any:
        """Return a connection's protocol, and accept the connections that wait behind it.

        libuv accepts one in each turn of the loop. Under load a turn takes 10 ms and more,
        so the last of 200 new clients would wait for seconds.
        """
        for backlog in self._backlogs:
            with suppress(OSError):  # mostly: nobody else is waiting
                for _ in range(ACCEPTS_MAX):
                    task = asyncio.create_task(
                        self._connect(backlog.accept()[0], settings)
                    )
                    self._connecting.add(task)
                    task.add_done_callback(self._connecting.discard)
        return self._server()

    async def _connect(self, accepted: socket.socket, settings: dict[str, Any]) -> None:
        loop = asyncio.get_running_loop()
        # The client may have gone or fail its TLS handshake; the transport closes the socket.
        with suppress(OSError):
            await loop.connect_accepted_socket(self._server, accepted, **settings)

    def _duplicate(self, listening: socket.socket) -> socket.socket:
        try:
            return socket.socket(fileno=os.dup(listening.fileno()))
        except OSError as error:
            raise ConfigError(
                f"http: cannot listen anew on {self._config.http}: "
                f"{system_reason(error)}"
            ) from error


def _tls_arguments(config: ServerConfig) -> dict[str, Any]:
    context = http_context(config)
    if context is None:
        return {}
    context.sslobject_class = _Session
    return {
        "ssl": context,
        "ssl_handshake_timeout": TLS_HANDSHAKE_S_MAX,
        "ssl_shutdown_timeout": TLS_FAREWELL_S_MAX,
    }
