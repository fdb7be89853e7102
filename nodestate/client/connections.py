"""One attempt at one server: addresses, the connection pool, and errors without a reply."""

import asyncio
import contextlib
import logging
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextvars import ContextVar
from functools import lru_cache, partial
from pathlib import Path
from types import SimpleNamespace, TracebackType
from typing import Any, BinaryIO, Final, override
from urllib.parse import quote, urlencode, urlsplit
from weakref import WeakSet

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.client_reqrep import ConnectionKey
from aiohttp.connector import Connection
from aiohttp.http import HttpProcessingError
from yarl import URL

from nodestate.client.chunks import failing_at_bad_chunks
from nodestate.client.messages import (
    ERROR_TEXT_BYTES_MAX,
    REASON_HEADER,
    WARNING_HEADER,
    Repeat,
    Reply,
    Request,
)
from nodestate.client_tls import reason_of, shared_context
from nodestate.errors import (
    ConfigError,
    NodestateError,
    OtherClusterError,
    OutcomeUnknownError,
    ResponseError,
    UnreachableError,
    system_reason,
)
from nodestate.system.portable import end_when_silent
from nodestate.wire.nodes import CLUSTER_HEADER, PROBE_HEADER

DEFAULT_ADDRESS: Final = "http://127.0.0.1:4646"
_ADDRESS_RULE: Final = f"must be like {DEFAULT_ADDRESS} or http://[::1]:4646"
KEEPALIVE_IDLE_S: Final = 10
KEEPALIVE_INTERVAL_S: Final = 2
KEEPALIVE_COUNT: Final = 5
CONNECT_TIMEOUT_S: Final = 5.0
CONNECTION_WAIT_S: Final = 10.0
"""Longest wait for a free connection in the pool."""
CONNECTIONS_MAX: Final = 100
SOCKET_CLOSE_S_MAX: Final = 0.5
_NO_REPLY: Final = (TimeoutError, aiohttp.ClientError, HttpProcessingError)
"""The errors that mean that no reply came.

aiohttp raises `HttpProcessingError` for a malformed chunk if it has no compiled parser.
"""
_NOT_SENT: Final = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)
_SENT_AGAIN: Final = frozenset({"DELETE", "PUT"})
"""aiohttp repeats these methods by itself when a keep-alive connection breaks."""
_MISDIRECTED: Final = 421
"""The status with which a server refuses a request that names another cluster."""
FILE_PIECE_BYTES: Final = 1 << 18
WARNINGS_KEPT_MAX: Final = 256
"""Distinct warnings that a client remembers, so that a loop of requests reports each once."""
PROBE_TIMEOUT_S: Final = 2.0
_PROBE: Final = Request(
    method="GET", path="/v1/agent/health", headers={PROBE_HEADER: "true"}
)
_REASON: Final = ContextVar("reason", default="")
# While this is set, requests leave out `Connections.joined_id`, so any cluster may answer.
IS_FOR_ANY_CLUSTER: Final = ContextVar("is_for_any_cluster", default=False)


@contextlib.contextmanager
def because(reason: str) -> Iterator[None]:
    """Record `reason` in the history with each write of this thread or task in the block."""
    token = _REASON.set(reason)
    try:
        yield
    finally:
        _REASON.reset(token)


def base_address(address: str) -> str:
    """Normalise to `http://host:port`, plus a proxy's path prefix if there is one.

    `https` is kept, and a missing scheme becomes `http`. No default port is added, and a final
    `/v1` is dropped. Raises `ConfigError` for an invalid address.
    """
    text = address if "://" in address else f"http://{address}"
    try:
        parts = urlsplit(text)
        port = parts.port
        (parts.hostname or "").encode("idna")  # fails here, not at the DNS lookup
    except ValueError as error:
        raise ConfigError(f"address {address!r}: {_ADDRESS_RULE} ({error})") from error
    if parts.scheme not in {"http", "https"} or not parts.hostname:
        raise ConfigError(f"address {address!r}: {_ADDRESS_RULE}")
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    path = parts.path.rstrip("/").removesuffix("/v1").rstrip("/")
    if port is not None:
        host = f"{host}:{port}"
    return f"{parts.scheme}://{host}{path}"


def log_warning(text: str) -> None:
    """Report a server's warning to the logger `nodestate.client`."""
    logging.getLogger("nodestate.client").warning("%s", text)


def _new_socket(address: aiohttp.AddrInfoType) -> socket.socket:
    """Return a socket with TCP keep-alive, which fails if the server's machine vanishes.

    Such a machine closes no connection, so a blocking query would wait out its whole time.
    Meanwhile an agent would stay ready, by heartbeats to another server, but start no work.
    """
    connection = socket.socket(*address[:3])
    end_when_silent(
        connection,
        idle_s=KEEPALIVE_IDLE_S,
        interval_s=KEEPALIVE_INTERVAL_S,
        count=KEEPALIVE_COUNT,
        unacked_ms_max=0,  # the system's default: a server may read an upload slowly
    )
    return connection


class _Connector(aiohttp.TCPConnector):
    """A connector that tracks idle connections, and aborts a TLS connection that is not reused.

    A graceful close waits for the server's `close_notify`, and aiohttp does not track the
    connection meanwhile. A client that is closed during that wait would leak the socket.
    """

    def __init__(self, idle: WeakSet[ResponseHandler], **options: Any) -> None:
        super().__init__(**options)
        self._idle = idle

    @override
    async def connect(self, *args: Any, **options: Any) -> Connection:
        connection = await super().connect(*args, **options)
        if connection.protocol is not None:
            self._idle.discard(connection.protocol)
        return connection

    @override
    def _release(
        self,
        key: ConnectionKey,
        protocol: ResponseHandler,
        *,
        should_close: bool = False,
    ) -> None:
        should_close = should_close or protocol.should_close
        if not should_close:
            self._idle.add(protocol)
        elif key.is_ssl:
            protocol.abort()
        super()._release(key, protocol, should_close=should_close)


class Connections:
    """A connection pool for any number of servers.

    `everywhere` holds query parameters for every request. `limit`, the most connections,
    may change until `open`. If `joined_id` is set, requests name that cluster, and the
    servers of other clusters refuse them.
    """

    def __init__(
        self,
        *,
        headers: Mapping[str, str],
        everywhere: Mapping[str, str],
        limit: int,
        tls: ssl.SSLContext | None,
        tls_server_name: str,
        on_warning: Callable[[str], None] = log_warning,
    ) -> None:
        self.limit = limit
        self.joined_id = ""
        self.warn_once = lru_cache(WARNINGS_KEPT_MAX)(on_warning)
        self._headers = headers
        self.everywhere = dict(everywhere)
        self._tls = tls
        self._tls_server_name = tls_server_name or None
        self._session: aiohttp.ClientSession | None = None
        self._socket_session: aiohttp.ClientSession | None = None
        self._probe_session: aiohttp.ClientSession | None = None
        self._sessions = contextlib.AsyncExitStack()
        self._idle: WeakSet[ResponseHandler] = WeakSet()

    def open(self) -> None:
        """Create the pool without connecting."""
        connector = _Connector(self._idle, limit=self.limit, socket_factory=_new_socket)
        self._session = self._new_session(connector)
        # `ws_connect` would follow a redirect, and send the token to its target.
        refusing = aiohttp.TraceConfig()
        refusing.on_request_redirect.append(_refuse_redirect)
        refusing.on_request_end.append(_raise_refusal)
        # The opening of a WebSocket may run a command, so aiohttp must not repeat it.
        self._socket_session = self._new_session(
            connector, trace_configs=[refusing], middlewares=[_send_once]
        )
        # Probes have their own pool, since blocking reads may hold all other connections.
        self._probe_session = self._new_session(_Connector(self._idle))

    def _new_session(
        self, connector: aiohttp.TCPConnector, **options: Any
    ) -> aiohttp.ClientSession:
        session = aiohttp.ClientSession(
            connector=failing_at_bad_chunks(connector),
            headers=self._headers,
            skip_auto_headers=("Content-Type", "User-Agent"),
            **options,
        )
        self._sessions.push_async_callback(session.close)
        return session

    async def close(self) -> None:
        """Close all connections, even if cancelled meanwhile; harmless if there are none."""
        await self._sessions.aclose()

    def close_idle(self) -> None:
        """Make the next requests open new connections.

        Behind a load balancer, any idle connection may lead to the server that was just silent.
        """
        while self._idle:
            self._idle.pop().abort()

    async def send(self, address: str, request: Request) -> Reply:
        """Send once and return the response, whatever its status.

        `timeout_s` limits each silence, not the total time. Without a response, raises
        `OutcomeUnknownError` if the request may have been sent and is not `Repeat.HARMLESS`,
        else `UnreachableError`. A response from the wrong cluster raises as in `_ask`.
        """
        url = self._url(address, request)
        silence_s = request.timeout_s + request.wait_s
        try:
            with _body_of(request) as body:
                # aiohttp's timeouts do not cover a server that stops reading the body.
                async with asyncio.timeout(CONNECTION_WAIT_S + silence_s):
                    response = await self._ask(url, request, body, silence_s)
                async with response:
                    content = await response.read()
                    return Reply(response.status, response.headers, content)
        except _NO_REPLY as error:
            self._note_failure(error)
            raise _failure(request, url, error, silence_s) from error

    async def stream(
        self, address: str, request: Request, when_broken: Callable[[], None]
    ) -> Stream:
        """Open a streaming response of any status; errors are those of `send`.

        `timeout_s` limits the silence between chunks. `when_broken` is called if the
        connection breaks later.
        """
        url = self._url(address, request)
        try:
            response = await self._ask(url, request, None, request.timeout_s)
        except _NO_REPLY as error:
            self._note_failure(error)
            raise _failure(request, url, error, request.timeout_s) from error

        def note_break(error: Exception) -> None:
            self._note_failure(error)
            when_broken()

        return Stream(address, request, response, note_break)

    def _note_failure(self, error: Exception) -> None:
        if isinstance(error, TimeoutError):
            self.close_idle()

    async def probe(self, address: str) -> Reply | None:
        """Return a server's reply to a health check, or `None` if none comes in time.

        The reply may have any status. It is `None` too if the connection fails, or if the server
        is not of the cluster that this client names.
        """
        with contextlib.suppress(TimeoutError, NodestateError):
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                return await self.send(address, _PROBE)
        return None

    async def socket(
        self, address: str, request: Request
    ) -> aiohttp.ClientWebSocketResponse:
        """Open a WebSocket, which is pinged after `timeout_s` of silence.

        Raises `ResponseError` if the server refuses. Without a response, raises
        `OutcomeUnknownError` if the request may have been sent and is not `Repeat.HARMLESS`,
        else `UnreachableError`.
        """
        assert self._socket_session is not None, "the client is open"
        url = self._url(address, request)
        target, headers, tls_name = self._aimed(url, request.headers)
        try:
            async with asyncio.timeout(request.timeout_s):
                return await self._socket_session.ws_connect(
                    target,
                    headers=headers,
                    heartbeat=request.timeout_s,
                    timeout=aiohttp.ClientWSTimeout(ws_close=SOCKET_CLOSE_S_MAX),
                    server_hostname=tls_name,
                    ssl=self._tls_for(url),
                )
        except aiohttp.WSServerHandshakeError as error:
            raise ResponseError(error.status, f"no WebSocket at {url}") from None
        except _NO_REPLY as error:
            self._note_failure(error)
            raise _failure(request, url, error, request.timeout_s) from error

    async def _ask(
        self,
        url: URL,
        request: Request,
        body: bytes | BinaryIO | AsyncIterator[bytes] | None,
        silence_s: float,
    ) -> aiohttp.ClientResponse:
        """Send a request, check which cluster answers, and report the server's warnings.

        Returns the response, of any status, with its body unread. Raises `OtherClusterError` if
        the server refuses the request as meant for another cluster. Raises `UnreachableError` if
        the client has a `cluster_id` that the response does not confirm, or if no connection of
        the pool became free. Other failures are raised as aiohttp's errors.
        """
        session = self._probe_session if request is _PROBE else self._session
        if session is None:
            raise RuntimeError(
                "use the client as a context: `async with Client() as …`"
            )
        attempts: list[URL] = []
        middlewares: list[aiohttp.ClientMiddlewareType] = []
        if request.method in _SENT_AGAIN:
            is_once = request.repeat is Repeat.NEVER
            middlewares = [_send_once if is_once else partial(_note_attempt, attempts)]
        target, headers, tls_name = self._aimed(url, request.headers)
        if reason := _REASON.get():
            headers = {**headers, REASON_HEADER: quote(reason, errors="replace")}
        if self.joined_id and not IS_FOR_ANY_CLUSTER.get():
            headers = {**headers, CLUSTER_HEADER: self.joined_id}
        try:
            response = await session.request(
                request.method,
                target,
                data=body,
                headers=headers,
                timeout=aiohttp.ClientTimeout(
                    connect=CONNECTION_WAIT_S,
                    sock_connect=CONNECT_TIMEOUT_S,
                    sock_read=silence_s,
                ),
                allow_redirects=False,
                server_hostname=tls_name,
                ssl=self._tls_for(url),
                middlewares=middlewares,
            )
        except _NOT_SENT as error:
            if len(attempts) > 1:
                # Only aiohttp's retry failed to connect; the first attempt may have
                # arrived.
                raise aiohttp.ServerDisconnectedError from error
            pool = session.connector
            if pool and 0 < pool.limit <= len(pool._acquired):  # noqa: SLF001  no public count
                text = f"no connection to {url.origin()}: all that the client may have are in use"
                raise UnreachableError(text) from error
            raise
        cluster_id = self._headers.get(CLUSTER_HEADER)
        named = cluster_id or self.joined_id
        if response.status == _MISDIRECTED and named:
            response.close()
            raise OtherClusterError(
                f"{url.origin()} is of another cluster than {named}"
            )
        if cluster_id and response.headers.get(CLUSTER_HEADER) != cluster_id:
            response.close()
            raise UnreachableError(
                f"{url.origin()} does not answer as a server of cluster {cluster_id}"
            )
        for warning in response.headers.getall(WARNING_HEADER, ()):
            self.warn_once(warning)
        return response

    def _tls_for(self, url: URL) -> ssl.SSLContext | bool:
        """Return the TLS context for a URL: by default our shared one, not aiohttp's own.

        The context that aiohttp would use is the one that it made at import.
        """
        if url.scheme != "https":
            return True  # loading the system's CAs would slow the start of each command
        return self._tls or shared_context()

    def _url(self, address: str, request: Request) -> URL:
        parameters = {**self.everywhere, **request.parameters}
        is_consistent = request.parameters.get("consistent", "false") != "false"
        if is_consistent and "stale" not in request.parameters:
            parameters.pop("stale", None)  # a server refuses the two together
        query = urlencode(parameters, doseq=True)
        given, mark, ip = address.partition("#")
        text = f"{given}{request.path}?{query}".removesuffix("?")
        return URL(f"{text}{mark}{ip}", encoded=True)

    def _aimed(
        self, url: URL, headers: Mapping[str, str]
    ) -> tuple[URL, Mapping[str, str], str | None]:
        """Return the URL to connect to, the headers, and the name that a certificate must have.

        If the URL has a fragment, that is one of the host's IP addresses (`client/servers.py`). The
        connection goes to that address, but proxies and TLS still see the host's name.
        """
        if not url.raw_fragment:
            return url, headers, self._tls_server_name
        return (
            url.with_host(url.raw_fragment).with_fragment(None),
            {**headers, "Host": url.host_port_subcomponent or ""},
            self._tls_server_name or url.raw_host,
        )


@contextlib.contextmanager
def _body_of(
    request: Request,
) -> Iterator[bytes | BinaryIO | AsyncIterator[bytes] | None]:
    """Yield the body in a form that aiohttp sends; a file is open during the block."""
    if not isinstance(request.body, Path):
        yield request.body
        return
    with request.body.open("rb") as file:
        yield _joined(request.before_file, file) if request.before_file else file


async def _joined(beginning: bytes, file: BinaryIO) -> AsyncIterator[bytes]:
    yield beginning
    while piece := file.read(FILE_PIECE_BYTES):
        yield piece


async def _refuse_redirect(
    _: aiohttp.ClientSession,
    __: SimpleNamespace,
    redirect: aiohttp.TraceRequestRedirectParams,
) -> None:
    redirect.response.close()
    raise ResponseError(redirect.response.status, "redirects are not followed")


async def _raise_refusal(
    _: aiohttp.ClientSession, __: SimpleNamespace, end: aiohttp.TraceRequestEndParams
) -> None:
    """Raise the server's reason for refusing a WebSocket, which `ws_connect` would drop."""
    response = end.response
    if not response.ok:
        async with response:
            body = await response.content.read(ERROR_TEXT_BYTES_MAX)
        raise Reply(response.status, response.headers, body).error()


async def _send_once(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Send the request; if the connection breaks, raise an error that aiohttp does not retry."""
    try:
        return await send(request)
    except _NOT_SENT:
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise aiohttp.ClientConnectionError(str(error)) from error


async def _note_attempt(
    attempts: list[URL], request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    attempts.append(request.url)
    return await send(request)


class Stream:
    """A context around a streaming response.

    If the connection breaks, it calls `when_broken` and raises `UnreachableError`.

    This is no `asynccontextmanager`: a closing event loop finalises all generators at once,
    which would close the response while another generator still reads it.
    """

    def __init__(
        self,
        address: str,
        request: Request,
        response: aiohttp.ClientResponse,
        when_broken: Callable[[Exception], None],
    ) -> None:
        self.address = address
        self.response = response
        self._request = request
        self._when_broken = when_broken

    async def __aenter__(self) -> aiohttp.ClientResponse:
        return self.response

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Release the connection; it is closed unless the body was fully read."""
        self.response.release()
        if isinstance(error, _NO_REPLY):
            self._when_broken(error)
            request = self._request
            url = self.response.url
            raise _failure(request, url, error, request.timeout_s) from error


def _failure(
    request: Request, url: URL, error: Exception, silence_s: float
) -> NodestateError:
    """Return the error for a request that got no response.

    It is `UnreachableError` if the request was not sent or is harmless to repeat, else
    `OutcomeUnknownError`.
    """
    if isinstance(error, _NOT_SENT):
        return UnreachableError(f"no connection to {url.origin()}: {_reason(error)}")
    reason = "" if isinstance(error, TimeoutError) else str(error)
    text = f"{request.method} {url}: {reason or f'no answer within {silence_s:g} s'}"
    if request.repeat is Repeat.HARMLESS:
        return UnreachableError(text)
    return OutcomeUnknownError(f"{text}; it may have happened all the same")


def _reason(error: Exception) -> str:
    """Return in a few words why a connection could not be opened."""
    if not isinstance(error, aiohttp.ClientConnectorError):
        return "timed out"
    cause = error.os_error
    if isinstance(cause, ssl.SSLError):
        return f"TLS: {reason_of(cause)}"
    return system_reason(cause)
