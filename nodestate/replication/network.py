"""TCP and TLS between servers.

This module moves bytes; `transport` splits the bytes into messages. With TLS, a connection is
handed to its handler only after the peer is authenticated.
"""

import asyncio
import socket
import ssl
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Any, Final, cast, override

import structlog
from aiohappyeyeballs import start_connection

from nodestate.client_tls import reason_of
from nodestate.config.settings import is_loopback
from nodestate.errors import (
    ConfigError,
    PeerRefusedError,
    listening_reason,
)
from nodestate.ports import Connection, ConnectionHandler
from nodestate.system.portable import end_when_silent, set_option
from nodestate.system.resolving import NameResolver
from nodestate.system.transports import ends_of
from nodestate.tls.contexts import PeerTls

# Refused connections

log = structlog.get_logger(__name__)

ADDRESSES_MAX: Final = 256
"""Refusals are counted separately for this many addresses, and for the rest as "others"."""


class Complaints:
    """Counts refused connections by remote address; each refusal also calls `count`."""

    def __init__(self, count: Callable[[], None]) -> None:
        self._count = count
        self._counts: dict[str, int] = {}

    def note(self, host: str, reason: str) -> None:
        """Count a refusal, and log it if it is the address's 1st, 10th, 100th and so on."""
        self._count()
        if host not in self._counts and len(self._counts) >= ADDRESSES_MAX:
            host = "others"
        count = self._counts.get(host, 0) + 1
        self._counts[host] = count
        is_power_of_ten = str(count).strip("0") == "1"
        if is_power_of_ten:
            log.warning(
                "peer connection refused", remote=host, reason=reason, count=count
            )


# TLS over memory buffers. Altered, replayed, missing or truncated records, and failed
# authentication, raise `PeerRefusedError`; nothing is decrypted after that.

READ_BYTES: Final = 64 << 10


class TlsStream:
    """One end of a TLS connection; `peer_name` is empty until the handshake ends."""

    def __init__(self, tls: PeerTls, *, is_accepting: bool) -> None:
        self.peer_name = ""
        self.has_ended = False
        self._tls = tls
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        contexts = tls.contexts
        self._session = (
            contexts.accepting.wrap_bio(
                self._incoming, self._outgoing, server_side=True
            )
            if is_accepting
            else contexts.dialling.wrap_bio(self._incoming, self._outgoing)
        )

    def start(self) -> bytes:
        """Begin the handshake, and return the first bytes to send; the accepting end has none."""
        self._shake_hands()
        return self._outgoing.read()

    def feed(self, data: bytes) -> bytes:
        """Take received bytes and return the plaintext they complete.

        Raises `PeerRefusedError` if authentication or decryption fails, or `has_ended` was true
        already. Check `peer_name`, `has_ended` and `take_outgoing` afterwards. Send the outgoing
        bytes even after a `PeerRefusedError`: they hold the alert.
        """
        if self.has_ended:
            raise PeerRefusedError("bytes after the end")
        try:
            self._incoming.write(data)
            if not self.peer_name:
                self._shake_hands()
            return self._read() if self.peer_name else b""
        except ssl.SSLError as error:
            self.has_ended = True
            raise PeerRefusedError(f"TLS: {reason_of(error)}") from error
        except PeerRefusedError:
            self.has_ended = True
            raise

    def seal(self, data: bytes) -> bytes:
        """Return `data` encrypted, or empty bytes once the stream has ended."""
        assert self.peer_name, "nobody is there yet"
        if self.has_ended:
            return b""
        view = memoryview(data)
        while view:
            view = view[self._session.write(view) :]
        return self._outgoing.read()

    def take_outgoing(self) -> bytes:
        """Return pending handshake messages and alerts."""
        return self._outgoing.read()

    def _shake_hands(self) -> None:
        try:
            self._session.do_handshake()
        except ssl.SSLWantReadError:
            return
        self.peer_name = self._tls.peer_name(self._session)

    def _read(self) -> bytes:
        pieces: list[bytes] = []
        try:
            while piece := self._session.read(READ_BYTES):
                pieces.append(piece)
            self.has_ended = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self.has_ended = True
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)


KEEPALIVE_IDLE_S: Final = 5
KEEPALIVE_INTERVAL_S: Final = 2
KEEPALIVE_COUNT: Final = 3
"""TCP's keep-alive probes. After a power cut, a server can move to another address only once these
probes have ended its old connections."""
UNACKED_MS_MAX: Final = 5000
"""A connection is closed as dead when sent bytes stay unacknowledged for this long."""
LOOK_UP_S_MAX: Final = 120.0
"""The timeout of a name's look-up, which is longer than the resolver's own timeouts. With one name
server down, each look-up takes 5 s or more."""
SLOW_LOOK_UP_S: Final = 2.0
SLOW_HOSTS_MAX: Final = 64
"""How many host names are remembered as slow to look up. A remembered name is not logged again
until one of its look-ups has been quick."""
NEXT_ADDRESS_S: Final = 0.25
"""How long one address of a name may be silent before the next is tried too."""
BACKLOG_MAX: Final = 128
TLS_HANDSHAKE_S_MAX: Final = 3.0
TLS_HANDSHAKES_MAX: Final = 64
"""The limit on incoming handshakes in progress, from all addresses together."""
_UNKNOWN_HOST: Final = "unknown"


class SystemNetwork:
    """Real TCP; with `tls`, only authenticated peers get through.

    `count_refused` is called for each connection that TLS refuses.
    """

    def __init__(
        self,
        tls: PeerTls | None = None,
        *,
        count_refused: Callable[[], None] = lambda: None,
    ) -> None:
        self._tls = tls
        self._complaints = Complaints(count_refused)
        self._resolver = NameResolver()
        self._slow_hosts: deque[str] = deque(maxlen=SLOW_HOSTS_MAX)

    async def listen(
        self, host: str, port: int, accept: Callable[[], ConnectionHandler]
    ) -> SystemListener:
        """Listen on an address, and call `accept` to get a handler for each new connection.

        Raises `ConfigError` if the address cannot be bound, or if there is no TLS and the
        address is not a loopback address.
        """
        loop = asyncio.get_running_loop()
        tls = self._tls
        if tls is None:
            _check_loopback(host)
        handshakes = _Handshakes(self._complaints)

        def protocol() -> asyncio.Protocol:
            if tls is None:
                return _Protocol(accept())
            return _AcceptedSocket(
                TlsStream(tls, is_accepting=True), accept, handshakes
            )

        try:
            server = await loop.create_server(protocol, host, port, backlog=BACKLOG_MAX)
        except OSError as error:
            raise ConfigError(
                f"peer: cannot listen on {host}:{port}: {listening_reason(error)}"
            ) from error
        return SystemListener(server, handshakes)

    async def connect(
        self, host: str, port: int, handler: ConnectionHandler, *, deadline_s: float
    ) -> Connection:
        """Connect to a peer, or raise `OSError`.

        The error is a `TimeoutError` if time runs out, and a `PeerRefusedError` if authentication
        fails. `deadline_s` begins after the look-up of the name. Otherwise a slow name server would
        make every attempt fail.
        """
        try:
            return await self._connect(host, port, handler, deadline_s)
        except UnicodeError as error:
            # A look-up raises this, not `OSError`, for a malformed host name.
            raise OSError(f"{host!r} is no host name: {error}") from error

    async def _connect(
        self, host: str, port: int, handler: ConnectionHandler, deadline_s: float
    ) -> Connection:
        loop = asyncio.get_running_loop()
        found = await self._look_up(host, port)
        async with asyncio.timeout(deadline_s):
            connected = await start_connection(
                found, happy_eyeballs_delay=NEXT_ADDRESS_S
            )
            if self._tls is None:
                plain = _Protocol(handler)
                await loop.create_connection(lambda: plain, sock=connected)
                return plain.connection
            stream = TlsStream(self._tls, is_accepting=False)
            dialled = _Dialled(stream, handler, self._complaints)
            await loop.create_connection(lambda: dialled, sock=connected)
            return await dialled.made()

    async def _look_up(self, host: str, port: int) -> Sequence[Any]:
        """Resolve a name anew, since a server may have moved; raises `OSError`."""
        loop = asyncio.get_running_loop()
        slow_at_s = loop.time() + SLOW_LOOK_UP_S
        timer = loop.call_at(slow_at_s, self._warn_of_slow_look_up, host)
        try:
            async with asyncio.timeout(LOOK_UP_S_MAX):
                return await self._resolver.look_up(host, port, type=socket.SOCK_STREAM)
        except TimeoutError:
            raise TimeoutError(f"no name server answers for {host}") from None
        except socket.gaierror as error:
            raise OSError(
                f"cannot look up the name {host}: {error.strerror}"
            ) from error
        finally:
            timer.cancel()
            if loop.time() < slow_at_s and host in self._slow_hosts:
                self._slow_hosts.remove(host)

    def _warn_of_slow_look_up(self, host: str) -> None:
        if host not in self._slow_hosts:
            self._slow_hosts.append(host)
            log.warning("name server is slow", host=host, waited_s=SLOW_LOOK_UP_S)


class SystemListener:
    """A bound socket."""

    def __init__(self, server: asyncio.Server, handshakes: _Handshakes) -> None:
        self._server = server
        self._handshakes = handshakes
        self._port = int(server.sockets[0].getsockname()[1])

    def port(self) -> int:
        return self._port

    async def close(self) -> None:
        """Stop accepting, and abort unfinished TLS handshakes; other connections stay open."""
        self._server.close()
        self._handshakes.end_all()


class SystemConnection:
    """One end of a TCP connection, encrypted if it has a `stream`."""

    def __init__(
        self,
        transport: asyncio.Transport,
        remote_host: str,
        stream: TlsStream | None = None,
    ) -> None:
        self._transport = transport
        self._stream = stream
        self._remote_host = remote_host

    def write(self, data: bytes) -> None:
        """Send what the socket takes at once, and buffer the rest; do nothing once closing."""
        if self._transport.is_closing():
            return
        if self._stream is not None:
            data = self._stream.seal(data)
        self._transport.write(data)

    def buffered_bytes(self) -> int:
        """Return how many bytes wait to be sent; the TLS layer buffers none of its own."""
        return self._transport.get_write_buffer_size()

    def remote_host(self) -> str:
        return self._remote_host

    def peer_name(self) -> str | None:
        """Return the server name in the peer's certificate; `None` without TLS."""
        return None if self._stream is None else self._stream.peer_name

    def close(self) -> None:
        """Close after flushing the write buffer."""
        # No close_notify: frames carry their length, so truncation is detected.
        self._transport.close()

    def abort(self) -> None:
        self._transport.abort()


class _Protocol(asyncio.Protocol):
    """Forwards a plain connection's events to its handler."""

    connection: SystemConnection

    def __init__(self, handler: ConnectionHandler) -> None:
        self._handler = handler

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports keep the protocol without inheriting from asyncio's.
        stream = cast(asyncio.Transport, transport)
        _set_options(stream.get_extra_info("socket"))
        self.connection = SystemConnection(
            stream, ends_of(stream).remote_host or _UNKNOWN_HOST
        )
        self._handler.on_made(self.connection)

    @override
    def data_received(self, data: bytes) -> None:
        self._handler.on_bytes(data)

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._handler.on_lost()


class _TlsProtocol(asyncio.Protocol):
    """A TLS connection, which is given to a handler only after the handshake."""

    def __init__(self, stream: TlsStream) -> None:
        self.remote_host = _UNKNOWN_HOST
        self._stream = stream
        self._transport: asyncio.Transport | None = None
        self._handler: ConnectionHandler | None = None

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.remote_host = ends_of(transport).remote_host or _UNKNOWN_HOST
        _set_options(self._transport.get_extra_info("socket"))
        self._transport.write(self._stream.start())

    @override
    def data_received(self, data: bytes) -> None:
        transport = self._transport
        assert transport is not None
        if self._stream.has_ended or transport.is_closing():
            return
        try:
            plain = self._stream.feed(data)
        except PeerRefusedError as error:
            self._refuse(str(error))
            # Close instead of aborting, so that the alert is delivered.
            transport.write(self._stream.take_outgoing())
            transport.close()
            return
        transport.write(self._stream.take_outgoing())
        if self._handler is None and self._stream.peer_name:
            connection = SystemConnection(transport, self.remote_host, self._stream)
            self._handler = self._introduce(connection)
        if plain and self._handler is not None:
            self._handler.on_bytes(plain)
        if self._stream.has_ended:
            transport.close()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        if self._handler is not None:
            self._handler.on_lost()

    def _introduce(self, connection: SystemConnection) -> ConnectionHandler:
        """Hand the authenticated connection to a handler, and return the handler."""
        raise NotImplementedError

    def _refuse(self, reason: str) -> None:
        """Record why TLS failed with the peer; the caller closes the connection."""
        raise NotImplementedError


class _AcceptedSocket(_TlsProtocol):
    """An incoming TLS connection."""

    def __init__(
        self,
        stream: TlsStream,
        accept: Callable[[], ConnectionHandler],
        handshakes: _Handshakes,
    ) -> None:
        super().__init__(stream)
        self._accept = accept
        self._handshakes = handshakes

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._handshakes.begin(self)

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._handshakes.end(self)
        super().connection_lost(exc)

    @override
    def _introduce(self, connection: SystemConnection) -> ConnectionHandler:
        self._handshakes.end(self)
        handler = self._accept()
        handler.on_made(connection)
        return handler

    @override
    def _refuse(self, reason: str) -> None:
        self._handshakes.complain(self, reason)


class _Dialled(_TlsProtocol):
    """An outgoing TLS connection."""

    def __init__(
        self, stream: TlsStream, handler: ConnectionHandler, complaints: Complaints
    ) -> None:
        super().__init__(stream)
        self._waiting_handler = handler
        self._complaints = complaints
        self._made: asyncio.Future[SystemConnection] = (
            asyncio.get_running_loop().create_future()
        )

    async def made(self) -> SystemConnection:
        """Wait for the TLS handshake and return the connection, or raise `ConnectionError`."""
        try:
            return await self._made
        except BaseException:
            self.abort()
            raise

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._fail(ConnectionError("hung up during the TLS handshake"))
        super().connection_lost(exc)

    @override
    def _introduce(self, connection: SystemConnection) -> ConnectionHandler:
        if not self._made.done():
            self._made.set_result(connection)
        self._waiting_handler.on_made(connection)
        return self._waiting_handler

    @override
    def _refuse(self, reason: str) -> None:
        if self._made.done():
            # In TLS 1.3 the dialling end finishes its handshake before the peer has checked
            # our certificate. A refusal then arrives too late for `made` to raise it.
            self._complaints.note(self.remote_host, reason)
        self._fail(PeerRefusedError(reason))

    def _fail(self, error: ConnectionError) -> None:
        if not self._made.done():
            self._made.set_exception(error)
            # Retrieve the exception, or asyncio logs it if the caller has stopped waiting.
            self._made.exception()


class _Handshakes:
    """A listener's unfinished TLS handshakes, oldest first.

    At the limit, the oldest handshake of the address with the most handshakes is aborted. A
    flood from one address therefore cannot crowd out other addresses.
    """

    def __init__(self, complaints: Complaints) -> None:
        self._complaints = complaints
        self._timers: dict[_AcceptedSocket, asyncio.TimerHandle] = {}

    def begin(self, connection: _AcceptedSocket) -> None:
        """Track a handshake and start its timeout; at the limit, abort an older one first."""
        if len(self._timers) >= TLS_HANDSHAKES_MAX:
            self._make_room()
        self._timers[connection] = asyncio.get_running_loop().call_later(
            TLS_HANDSHAKE_S_MAX, self._expire, connection
        )

    def end(self, connection: _AcceptedSocket) -> None:
        """Stop tracking a handshake; idempotent."""
        timer = self._timers.pop(connection, None)
        if timer is not None:
            timer.cancel()

    def end_all(self) -> None:
        """Abort every connection whose handshake is unfinished."""
        for connection in list(self._timers):
            self.end(connection)
            connection.abort()

    def complain(self, connection: _AcceptedSocket, reason: str) -> None:
        """Stop tracking a handshake, and record why the peer was refused."""
        self.end(connection)
        self._complaints.note(connection.remote_host, reason)

    def _make_room(self) -> None:
        """Close the oldest connection of the address that has the most pending handshakes."""
        hosts = Counter(connection.remote_host for connection in self._timers)
        busiest, _ = hosts.most_common(1)[0]
        oldest = next(each for each in self._timers if each.remote_host == busiest)
        self.complain(oldest, f"more than {TLS_HANDSHAKES_MAX} TLS handshakes at once")
        oldest.abort()

    def _expire(self, connection: _AcceptedSocket) -> None:
        self.complain(connection, f"no TLS within {TLS_HANDSHAKE_S_MAX} s")
        connection.abort()


def _set_options(connection: socket.socket) -> None:
    set_option(connection, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    end_when_silent(
        connection,
        idle_s=KEEPALIVE_IDLE_S,
        interval_s=KEEPALIVE_INTERVAL_S,
        count=KEEPALIVE_COUNT,
        unacked_ms_max=UNACKED_MS_MAX,
    )


def _check_loopback(host: str) -> None:
    """Raise `ConfigError` unless the host is loopback: without TLS no peer is authenticated."""
    if not is_loopback(host):
        raise ConfigError(
            f"peer {host!r}: without a cluster key or certificates the address must be "
            "a loopback address such as 127.0.0.1"
        )
