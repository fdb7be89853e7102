"""Accepts connections on the agents' RPC port: checks limits and the first byte, and starts TLS."""

import asyncio
import math
import socket
from collections import Counter
from collections.abc import Callable
from typing import Final, override

from nodestate.config.listening import listen_address
from nodestate.errors import ConfigError, FrameError, listening_reason
from nodestate.ports import Spawner
from nodestate.rpc.codec import STREAMING, TLS, YAMUX, decode
from nodestate.rpc.connection import Connection, MemoryBudget, Stream
from nodestate.server.calls.caller import Backend
from nodestate.server.calls.handshakes import (
    HANDSHAKES_PER_ITERATION_MAX,
    stop_watching,
    watch_for_hello,
)
from nodestate.server.calls.sockets import counted_address, is_for_client
from nodestate.server.rpc.server import RpcServer, refuse_streaming
from nodestate.system.portable import set_option
from nodestate.tls.contexts import certificate_expires_at_s, rpc_context

BACKLOG_MAX: Final = 4096
"""The length of the accept queue; this is Linux's default limit.

A whole fleet may connect at once, and an agent that finds the queue full waits for seconds.
"""
ACCEPT_RETRY_S: Final = 0.1
WARNING_INTERVAL_S: Final = 10.0
"""The minimum time between two warnings about dropped connections. Every drop is still counted."""
HEADER_BYTES_MAX: Final = 512
"""The maximum size of a streaming call's header, which holds only the method's name."""
NO_AGENT: Final = "it is no client agent"


class _AcceptedConnection(Connection):
    """An accepted connection, whose first byte (inside TLS, if that is on) selects the protocol.

    An agent sends its calls over yamux. But for a user's streaming call, such as the event stream,
    the agent opens a separate connection. That call is refused, and the agent shows the user the
    refusal. `opening` has the bytes that were already read from the socket.
    """

    def __init__(
        self, on_stream: Callable[[Stream], None], budget: MemoryBudget, opening: bytes
    ) -> None:
        super().__init__(on_stream, budget)
        self._opening = opening
        self._is_yamux = False

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if not self.ends.remote_host:
            # It was reset. Its calls can still be read, but no limit or audit line could name them.
            self.abort()

    @override
    def data_received(self, data: bytes) -> None:
        if self._is_yamux:
            super().data_received(data)
            return
        if self.transport.is_closing():
            return
        self._opening += data
        kind, rest = self._opening[:1], self._opening[1:]
        if kind == YAMUX:
            self._is_yamux = True
            self._opening = b""
            super().data_received(rest)
        elif kind == STREAMING:
            self._refuse_streaming(rest)
        else:
            self.abort(NO_AGENT)

    def _refuse_streaming(self, received: bytes) -> None:
        try:
            header, _ = decode(received[:HEADER_BYTES_MAX])
        except FrameError:
            if len(received) < HEADER_BYTES_MAX:
                return  # the keep-alive ends the connection if the rest does not come
            header = None
        try:
            self.transport.write(refuse_streaming(header))
        except FrameError as error:
            self.abort(str(error))
        else:
            self.transport.close()


async def _wait_for_hello(bare: socket.socket) -> None:
    """Wait until the ClientHello is there, or the connection has ended and its handshake fails."""
    is_over = asyncio.Event()
    watch_for_hello(bare, on_hello=is_over.set, on_reset=is_over.set)
    try:
        await is_over.wait()
    finally:
        stop_watching(bare)


class RpcListener:
    """Accepts agents' connections, and hands their streams to the server."""

    def __init__(self, server: RpcServer, backend: Backend, spawner: Spawner) -> None:
        """Read the certificate, if there is one; `ConfigError` if it cannot be used."""
        self._server = server
        self._backend = backend
        self._config = config = backend.config
        self._spawner = spawner
        self._tls = rpc_context(config)
        self._expires_at_s = certificate_expires_at_s(config, "rpc_tls_cert")
        self._budget = server.router.budget
        self._connection_count = 0
        self._counts: Counter[str] = Counter()
        self._handshake_turns = asyncio.Semaphore(HANDSHAKES_PER_ITERATION_MAX)
        self._warned_at_s = -math.inf
        metrics = backend.metrics
        self._dropped = metrics.counter(
            "nodestate_rpc_connections_dropped_total",
            "Connections to the agents' port that broke the protocol or a limit.",
        )
        metrics.gauge(
            "nodestate_rpc_connections",
            "Open connections of agents.",
            lambda: self._connection_count,
        )
        metrics.gauge(
            "nodestate_rpc_buffered_bytes",
            "Memory that connections of agents hold.",
            lambda: self._budget.byte_count,
        )
        metrics.gauge(
            "nodestate_rpc_certificate_expires_at_seconds",
            "Unix time at which the rpc port's certificate expires; 0 without one.",
            lambda: self._expires_at_s,
        )

    def start(self) -> str:
        """Listen until the spawner's tasks end; return the address with the bound port."""
        address = self._config.rpc
        host, port = listen_address(self._config, "rpc")
        is_dual = not host and socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if ":" in host or is_dual else socket.AF_INET
        try:
            listening = socket.create_server(
                (host, port), family=family, backlog=BACKLOG_MAX, dualstack_ipv6=is_dual
            )
        except OSError as error:
            raise ConfigError(
                f"rpc: cannot listen on {address}: {listening_reason(error)}"
            ) from error
        listening.setblocking(False)
        self._spawner.spawn(self._accept(listening), name="rpc listener")
        return f"{address.rpartition(':')[0]}:{listening.getsockname()[1]}"

    def reload(self) -> Callable[[], None]:
        """Read the certificate again, for new connections; return an undo function."""
        before = self._tls, self._expires_at_s
        self._tls, self._expires_at_s = (
            rpc_context(self._config),
            certificate_expires_at_s(self._config, "rpc_tls_cert"),
        )

        def go_back() -> None:
            self._tls, self._expires_at_s = before

        return go_back

    async def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        with listening:
            while True:
                try:
                    bare, peer = await loop.sock_accept(listening)
                except OSError:  # out of descriptors, or the client has gone already
                    await asyncio.sleep(ACCEPT_RETRY_S)
                    continue
                if peer:
                    self._spawner.spawn(
                        self._serve(bare, peer[0]), name="rpc connection"
                    )
                else:  # macOS gives no address for a connection that was reset in the backlog
                    bare.close()
                await asyncio.sleep(0)

    async def _serve(self, bare: socket.socket, host: str) -> None:
        address = counted_address(host)
        self._connection_count += 1
        self._counts[address] += 1
        try:
            async with asyncio.timeout(self._config.rpc_handshake_s_max) as limit:
                connection = await self._shake_hands(bare, address, limit)
            try:
                await connection.closed.wait()
            finally:
                connection.abort()
                self._server.router.forget(connection)
            if connection.fault:
                self._note_dropped(host, connection.fault)
        except TimeoutError:
            self._note_dropped(host, "no handshake in time (rpc_handshake_s_max)")
        except EOFError:
            pass  # a health check: it connected, and left
        except (OSError, FrameError) as error:
            self._note_dropped(host, str(error) or type(error).__name__)
        finally:
            self._connection_count -= 1
            self._counts[address] -= 1
            if not self._counts[address]:
                del self._counts[address]

    async def _shake_hands(
        self, bare: socket.socket, address: str, limit: asyncio.Timeout
    ) -> Connection:
        loop, config, tls = asyncio.get_running_loop(), self._config, self._tls
        with bare:
            if not is_for_client(bare.fileno()):
                raise FrameError("too many open files")
            if self._connection_count > config.rpc_connections_max:
                raise FrameError("too many connections (rpc_connections_max)")
            if self._counts[address] > config.rpc_connections_per_address_max:
                raise FrameError(
                    "too many connections (rpc_connections_per_address_max)"
                )
            set_option(bare, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # Read from the bare socket: a transport would also consume the TLS ClientHello.
            first = await loop.sock_recv(bare, 1)
            if not first:
                raise EOFError
            if first not in (STREAMING, TLS, YAMUX):
                raise FrameError(NO_AGENT)
            if (first == TLS) != (tls is not None):
                raise FrameError(
                    "only one side has TLS (rpc_tls_cert; the agent's tls.rpc)"
                )
            if tls is not None:
                await _wait_for_hello(bare)
                await self._wait_for_turn(limit)
            accepted = bare.dup()  # the transport closes the duplicate
        opening = first if tls is None else b""
        connection = _AcceptedConnection(self._on_stream, self._budget, opening)
        with connection.being_made():
            await loop.connect_accepted_socket(lambda: connection, accepted, ssl=tls)
        return connection

    async def _wait_for_turn(self, limit: asyncio.Timeout) -> None:
        """Wait until this iteration of the event loop has room for another TLS handshake.

        `limit` stands still meanwhile. Otherwise each handshake of a long queue would begin just as
        its time is up, and none would finish. `rpc_connections_max` bounds the queue.
        """
        loop, deadline_s = asyncio.get_running_loop(), limit.when()
        assert deadline_s is not None
        left_s = deadline_s - loop.time()
        limit.reschedule(None)
        async with self._handshake_turns:
            await asyncio.sleep(0)  # a turn lasts one iteration
        limit.reschedule(loop.time() + left_s)

    def _on_stream(self, stream: Stream) -> None:
        self._spawner.spawn(self._server.serve(stream), name="rpc stream")

    def _note_dropped(self, host: str, reason: str) -> None:
        self._dropped.add()
        now_s = self._backend.clock.monotonic_s()
        if now_s - self._warned_at_s >= WARNING_INTERVAL_S:
            self._warned_at_s = now_s
            self._backend.logger.warning(
                "agent connection dropped", source=host, reason=reason
            )
