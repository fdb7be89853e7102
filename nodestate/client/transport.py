"""Requests, connections, retries and failover, shared by all parts of the client."""

import asyncio
import contextlib
import logging
import socket
import ssl
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterator,
    Mapping,
    Sequence,
)
from contextvars import ContextVar
from datetime import timedelta
from enum import Enum, StrEnum, auto
from functools import lru_cache, partial
from pathlib import Path
from types import SimpleNamespace, TracebackType
from typing import BinaryIO, Final, TypedDict, TypeVar
from urllib.parse import quote, urlencode, urlsplit
from weakref import WeakSet

import aiohttp
import msgspec
from aiohttp.client_proto import ResponseHandler
from aiohttp.client_reqrep import ConnectionKey
from aiohttp.http import HttpProcessingError
from msgspec.structs import replace
from typing_extensions import override
from yarl import URL

from nodestate.client.decoding import decode_answer
from nodestate.client.lookout import Lookout, ServerLeftError, differ
from nodestate.client.reads import NOW, Query, Read, Reading, Watch, written_out  # noqa: F401  importers of 0.4.0
from nodestate.client.times import in_seconds
from nodestate.client_tls import reason_of, shared_context
from nodestate.clock import Clock, IdSource
from nodestate.errors import (
    ConfigError,
    NodestateError,
    OtherClusterError,
    OutcomeUnknownError,
    ResponseError,
    UnreachableError,
    is_temporary,
    system_reason,
)
from nodestate.model.encoding import encode_json
from nodestate.portable import end_when_silent
from nodestate.wire.history import AT_INDEX_HEADER
from nodestate.wire.nodes import CLUSTER_HEADER, INDEX_CLUSTER_HEADER, PROBE_HEADER
from nodestate.wire.work import CURSOR_HEADER, PARTIAL_HEADER

# Requests and replies

DEFAULT_ADDRESS: Final = "http://127.0.0.1:4646"
REQUEST_TIMEOUT_S: Final = 10.0
"""Timeout without a blocking wait; longer than the servers' timeout for a write."""
KEEPALIVE_IDLE_S: Final = 10
KEEPALIVE_INTERVAL_S: Final = 2
KEEPALIVE_COUNT: Final = 5
ERROR_TEXT_BYTES_MAX: Final = 4096
_ADDRESS_RULE: Final = f"must be like {DEFAULT_ADDRESS} or http://[::1]:4646"
OK: Final = frozenset({200})

T = TypeVar("T")


NO_PAST: Final = "this server cannot read the past: it is of an earlier release"
WARNING_HEADER: Final = "X-Nodestate-Warning"
REASON_HEADER: Final = "X-Nodestate-Reason"
_REASON: Final = ContextVar("reason", default="")
IS_FOR_ANY_CLUSTER: Final = ContextVar("is_for_any_cluster", default=False)


@contextlib.contextmanager
def because(reason: str) -> Iterator[None]:
    """Give the history a reason for each write that this thread or task makes inside."""
    token = _REASON.set(reason)
    try:
        yield
    finally:
        _REASON.reset(token)


class ListOptions(TypedDict, total=False):
    """Options that every list accepts.

    `prefix` matches ids; `filter` is an expression such as `Status == "ready"`. With
    `per_page`, the answer's `next_token` starts the next page.
    """

    prefix: str
    filter: str
    per_page: int
    next_token: str
    reverse: bool


class Repeat(StrEnum):
    """Whether a request may be retried: always, with its idempotency key, or never."""

    HARMLESS = "harmless"
    KEYED = "keyed"
    NEVER = "never"


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """A request, not yet bound to a server.

    `answers` are the statuses that count as success; `wait_s` is how long the server
    may block. A `Path` body is read from its start on every attempt, and sent behind
    `before_file`.
    """

    method: str
    path: str
    parameters: Mapping[str, str | Sequence[str]] = msgspec.field(default_factory=dict)
    body: bytes | Path | None = None
    before_file: bytes = b""
    headers: Mapping[str, str] = msgspec.field(default_factory=dict)
    repeat: Repeat = Repeat.NEVER
    key: str = ""
    answers: frozenset[int] = OK
    timeout_s: float = REQUEST_TIMEOUT_S
    wait_s: float = 0.0


class Reply(msgspec.Struct, frozen=True):
    """An undecoded HTTP response."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def outcome(self) -> str:
        """Return a failed write's outcome: `none`, `unknown`, or "" if not given."""
        return self.headers.get("X-Nodestate-Outcome", "")

    @property
    def is_replayed(self) -> bool:
        """Say whether this is the stored answer for the same idempotency key."""
        return self.headers.get("Idempotency-Replayed") == "true"

    @property
    def cluster_id(self) -> str:
        return self.headers.get(CLUSTER_HEADER, "")

    def index(self) -> int:
        return int(self.headers.get("X-Nomad-Index", "0"))

    def decoded(self, kind: type[T]) -> T:
        """Decode the body as `kind`, or raise `ResponseError`."""
        try:
            return decode_answer(self.body, kind)
        except (msgspec.DecodeError, msgspec.ValidationError) as error:
            raise ResponseError(self.status, f"unexpected body: {error}") from error

    def error(self) -> ResponseError:
        text = self.body[:ERROR_TEXT_BYTES_MAX].decode(errors="replace")
        return ResponseError(
            self.status,
            text,
            outcome=self.outcome,
            need=self.headers.get("X-Nodestate-Need", ""),
        )


def base_address(address: str) -> str:
    """Normalise to `http://host:port`, plus a proxy's path prefix if there is one.

    Raises `ConfigError` for an invalid address.
    """
    text = address if "://" in address else f"http://{address}"
    try:
        parts = urlsplit(text)
        port = parts.port
        (parts.hostname or "").encode("idna")  # as whoever looks it up will
    except ValueError as error:
        raise ConfigError(f"address {address!r}: {_ADDRESS_RULE} ({error})") from error
    if parts.scheme not in {"http", "https"} or not parts.hostname:
        raise ConfigError(f"address {address!r}: {_ADDRESS_RULE}")
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    path = parts.path.rstrip("/").removesuffix("/v1").rstrip("/")
    return f"{parts.scheme}://{host}{'' if port is None else f':{port}'}{path}"


def path_of(*parts: str) -> str:
    """Join the parts below `/v1`, percent-encoding each."""
    for part in parts:
        if not isinstance(part, str):
            # Usually a record was passed instead of its id.
            raise TypeError(f"expected an id or a name, found a {type(part).__name__}")
    return "/v1/" + "/".join(quote(part, safe="") for part in parts)


# One attempt at one server

CONNECT_TIMEOUT_S: Final = 5.0
CONNECTION_WAIT_S: Final = 10.0
"""Longest wait for a free connection in the pool."""
CONNECTIONS_MAX: Final = 100
SOCKET_CLOSE_S_MAX: Final = 0.5
_NOT_SENT: Final = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)
_SENT_AGAIN: Final = frozenset({"DELETE", "PUT"})
"""aiohttp repeats these by itself when a keep-alive connection breaks."""
FILE_PIECE_BYTES: Final = 1 << 18
_WITHOUT_HEALTH: Final = 'parameter "healthy" has no effect here'
"""A warning of 0.3.0, whose answer is right all the same: every instance counts as healthy."""
WARNINGS_KEPT_MAX: Final = 256
"""Distinct warnings that a client remembers, so that a loop of requests reports each once."""
PROBE_TIMEOUT_S: Final = 2.0
_PROBE: Final = Request(
    method="GET", path="/v1/agent/health", headers={PROBE_HEADER: "true"}
)


def log_warning(text: str) -> None:
    """Report a server's warning to the logger `nodestate.client`."""
    logging.getLogger("nodestate.client").warning("%s", text)


def _new_socket(address: aiohttp.AddrInfoType) -> socket.socket:
    """Return a socket that notices a machine that has vanished.

    Such a machine closes nothing, and a blocking query would wait out its whole time: an
    agent would be ready, by its heartbeats to another server, and start no work.
    """
    connection = socket.socket(*address[:3])
    end_when_silent(
        connection,
        idle_s=KEEPALIVE_IDLE_S,
        interval_s=KEEPALIVE_INTERVAL_S,
        count=KEEPALIVE_COUNT,
        unacked_ms_max=0,  # the system's: a server may be slow to read an upload
    )
    return connection


class _Connector(aiohttp.TCPConnector):
    """Aborts a TLS connection that does not return to the pool.

    A graceful close waits for the server's `close_notify`, and aiohttp does not track the
    connection meanwhile. A client that is closed during that wait would leak the socket.
    """

    @override
    def _release(
        self,
        key: ConnectionKey,
        protocol: ResponseHandler,
        *,
        should_close: bool = False,
    ) -> None:
        should_close = should_close or protocol.should_close
        if key.is_ssl and should_close:
            protocol.abort()
        super()._release(key, protocol, should_close=should_close)

    @override
    def _get_ssl_context(self, req: aiohttp.ClientRequest) -> ssl.SSLContext | None:
        """Never use the context that aiohttp made at its import."""
        if req.is_ssl() and self._ssl is True:
            return shared_context()
        return super()._get_ssl_context(req)


class Connections:
    """A connection pool for any number of servers.

    `everywhere` holds parameters for every request. `limit` may change until `open`.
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
        self._tracing_session: aiohttp.ClientSession | None = None
        self._once_session: aiohttp.ClientSession | None = None
        self._socket_session: aiohttp.ClientSession | None = None
        self._probe_session: aiohttp.ClientSession | None = None
        self._sessions: list[aiohttp.ClientSession] = []

    def open(self) -> None:
        """Create the pool without connecting."""
        connector = _Connector(
            limit=self.limit, ssl=self._tls or True, socket_factory=_new_socket
        )
        self._session = self._new_session(connector)
        # Tracing adds a fifth to a request's cost, so only `_SENT_AGAIN` uses it.
        tracing = aiohttp.TraceConfig()
        tracing.on_request_headers_sent.append(_note_sent)
        self._tracing_session = self._new_session(connector, tracing)
        # `ws_connect` would follow a redirect, and show the token to whoever is named.
        refusing = aiohttp.TraceConfig()
        refusing.on_request_redirect.append(_refuse_redirect)
        refusing.on_request_end.append(_raise_refusal)
        self._socket_session = self._new_session(connector, refusing)
        self._once_session = self._new_session(connector)
        # aiohttp must repeat neither `Repeat.NEVER` nor a socket, which may run a command.
        for session in (self._once_session, self._socket_session):
            session._retry_connection = False  # noqa: SLF001  it has no public setting
        # A pool of their own, since waiting reads may hold all other connections.
        self._probe_session = self._new_session(_Connector(ssl=self._tls or True))

    def _new_session(
        self, connector: aiohttp.TCPConnector, *traces: aiohttp.TraceConfig
    ) -> aiohttp.ClientSession:
        session = aiohttp.ClientSession(
            connector=connector,
            headers=self._headers,
            skip_auto_headers=("Content-Type", "User-Agent"),
            trace_configs=list(traces),
        )
        self._sessions.append(session)
        return session

    async def close(self) -> None:
        """Close all connections; harmless if there are none."""
        while self._sessions:
            await self._sessions.pop().close()

    async def send(self, address: str, request: Request) -> Reply:
        """Send once and return the response, whatever its status.

        `timeout_s` limits each silence, not the total time. Without a response, raises
        `OutcomeUnknownError` if a write may have been applied, else `UnreachableError`.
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
        except (TimeoutError, aiohttp.ClientError) as error:
            raise _failure(request, url, error, silence_s) from error

    async def stream(
        self, address: str, request: Request, when_broken: Callable[[], None]
    ) -> "Stream":
        """Open a streaming response of any status, or raise `UnreachableError`.

        `timeout_s` limits the silence between chunks.
        """
        url = self._url(address, request)
        try:
            response = await self._ask(url, request, None, request.timeout_s)
        except (TimeoutError, aiohttp.ClientError) as error:
            raise _failure(request, url, error, request.timeout_s) from error
        return Stream(address, request, response, when_broken)

    async def probe(self, address: str) -> Reply | None:
        """Return a server's health check, or `None` if it gives none in time."""
        with contextlib.suppress(TimeoutError, NodestateError):
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                return await self.send(address, _PROBE)
        return None

    async def socket(
        self, address: str, request: Request
    ) -> aiohttp.ClientWebSocketResponse:
        """Open a WebSocket, which is pinged after `timeout_s` of silence.

        Raises `ResponseError` if the server refuses, or `UnreachableError`.
        """
        assert self._socket_session is not None, "the client is open"
        url = self._url(address, request)
        try:
            async with asyncio.timeout(request.timeout_s):
                return await self._socket_session.ws_connect(
                    url,
                    headers=request.headers,
                    heartbeat=request.timeout_s,
                    timeout=aiohttp.ClientWSTimeout(ws_close=SOCKET_CLOSE_S_MAX),
                    server_hostname=self._tls_server_name,
                )
        except aiohttp.WSServerHandshakeError as error:
            raise ResponseError(error.status, f"no WebSocket at {url}") from None
        except (TimeoutError, aiohttp.ClientError) as error:
            raise _failure(request, url, error, request.timeout_s) from error

    async def _ask(
        self,
        url: URL,
        request: Request,
        body: bytes | BinaryIO | AsyncIterator[bytes] | None,
        silence_s: float,
    ) -> aiohttp.ClientResponse:
        session = self._probe_session if request is _PROBE else self._session
        if request.method in _SENT_AGAIN:
            is_once = request.repeat is Repeat.NEVER
            session = self._once_session if is_once else self._tracing_session
        if session is None:
            raise RuntimeError(
                "use the client as a context: `async with Client() as …`"
            )
        sent: list[bool] = []
        headers = request.headers
        if reason := _REASON.get():
            headers = {**headers, REASON_HEADER: quote(reason, errors="replace")}
        if self.joined_id and not IS_FOR_ANY_CLUSTER.get():
            headers = {**headers, CLUSTER_HEADER: self.joined_id}
        try:
            response = await session.request(
                request.method,
                url,
                data=body,
                headers=headers,
                timeout=aiohttp.ClientTimeout(
                    connect=CONNECTION_WAIT_S,
                    sock_connect=CONNECT_TIMEOUT_S,
                    sock_read=silence_s,
                ),
                allow_redirects=False,
                server_hostname=self._tls_server_name,
                trace_request_ctx=sent,
            )
        except _NOT_SENT as error:
            if sent:
                # Only aiohttp's retry failed to connect; the first attempt may have
                # arrived.
                raise aiohttp.ServerDisconnectedError from error
            if (pool := session.connector) and 0 < pool.limit <= len(pool._acquired):  # noqa: SLF001  no public count
                text = f"no connection to {url.origin()}: all that the client may have are in use"
                raise UnreachableError(text) from error
            raise
        cluster_id = self._headers.get(CLUSTER_HEADER)
        if response.status == 421 and (named := cluster_id or self.joined_id):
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
            if warning != _WITHOUT_HEALTH:
                self.warn_once(warning)
        fail_at_bad_chunk(response)
        return response

    def _url(self, address: str, request: Request) -> URL:
        query = urlencode({**self.everywhere, **request.parameters}, doseq=True)
        text = f"{address}{request.path}?{query}".removesuffix("?")
        return URL(text, encoded=True)


def fail_at_bad_chunk(response: aiohttp.ClientResponse) -> None:
    """Make reading the body raise `ClientPayloadError` if a chunk is malformed.

    aiohttp then closes the connection and ends its timeout, but leaves the reader waiting.
    """
    protocol = response.connection.protocol if response.connection else None
    if protocol is None or "Transfer-Encoding" not in response.headers:
        return
    content, closed = response.content, protocol.closed

    def check(_: object) -> None:
        if isinstance(protocol.exception(), HttpProcessingError):
            content.set_exception(aiohttp.ClientPayloadError("a chunk is malformed"))

    if closed is None:
        check(None)
        return
    # Once for each connection: asyncio logs an error that nobody has retrieved.
    closed.remove_done_callback(_retrieve)
    closed.add_done_callback(_retrieve)
    closed.add_done_callback(check)

    def forget() -> None:
        closed.remove_done_callback(check)

    content.on_eof(forget)


def _retrieve(closed: asyncio.Future[None]) -> None:
    if not closed.cancelled():
        closed.exception()


@contextlib.contextmanager
def _body_of(
    request: Request,
) -> Iterator[bytes | BinaryIO | AsyncIterator[bytes] | None]:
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


async def _note_sent(
    _: aiohttp.ClientSession,
    context: SimpleNamespace,
    __: aiohttp.TraceRequestHeadersSentParams,
) -> None:
    context.trace_request_ctx.append(True)


class Stream:
    """A context around a streaming response.

    If the connection breaks, it calls `when_broken` and raises `UnreachableError`.

    Not an `asynccontextmanager`: a closing loop finalises all generators at once, which
    would close the response under the generator that reads it.
    """

    def __init__(
        self,
        address: str,
        request: Request,
        response: aiohttp.ClientResponse,
        when_broken: Callable[[], None],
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
        if isinstance(error, (TimeoutError, aiohttp.ClientError)):
            self._when_broken()
            request, url = self._request, self.response.url
            raise _failure(request, url, error, request.timeout_s) from error


def _failure(
    request: Request, url: URL, error: Exception, silence_s: float
) -> NodestateError:
    """Return the error for a request that got no response."""
    if isinstance(error, _NOT_SENT):
        return UnreachableError(f"no connection to {url.origin()}: {_reason(error)}")
    reason = "" if isinstance(error, TimeoutError) else str(error)
    text = f"{request.method} {url}: {reason or f'no answer within {silence_s:g} s'}"
    if request.repeat is Repeat.HARMLESS:
        return UnreachableError(text)
    return OutcomeUnknownError(f"{text}; it may have happened all the same")


def _reason(error: Exception) -> str:
    if not isinstance(error, aiohttp.ClientConnectorError):
        return "timed out"
    cause = error.os_error
    if isinstance(cause, ssl.SSLError):
        return f"TLS: {reason_of(cause)}"
    return system_reason(cause)


# Retries: the pure function `judge` decides, `Transport` acts.

PAUSE_S_MIN: Final = 0.1
PAUSE_S_MAX: Final = 2.0
MOVES_PER_SERVER_MAX: Final = 2
"""Then a read stays: a large answer may keep each server from answering its probes."""
_TEMPORARY_STATUSES: Final = frozenset({429, 502, 503, 504})
OnAttempt = Callable[[str, NodestateError | None], None]
_Waiting = Callable[[str], contextlib.AbstractAsyncContextManager[object]]


class Retries(msgspec.Struct, frozen=True, kw_only=True):
    """Retry limits: rounds over all servers, and a deadline for starting an attempt.

    Rounds are separated by exponential back-off with jitter. With `watch_forever`, watches
    and event streams log such a failure and begin again; a refusal still ends them.
    """

    rounds: int = 8
    deadline_s: float | timedelta = 20.0
    watch_forever: bool = False


ONCE: Final = Retries(rounds=1)
"""Try each server at most once."""


class Fate(Enum):
    """The outcome of an attempt, as far as the client can tell."""

    ANSWERED = auto()
    NOT_DONE = auto()
    IN_DOUBT = auto()


def judge(request: Request, result: Reply | NodestateError, *, in_doubt: bool) -> Fate:
    """Classify one attempt.

    `in_doubt` means that an earlier attempt may have been applied, or may still be.
    Then only a success or a replayed refusal settles the request.
    """
    if isinstance(result, OutcomeUnknownError):
        return Fate.IN_DOUBT
    if isinstance(result, NodestateError):
        return Fate.NOT_DONE
    if result.status in request.answers:
        return Fate.ANSWERED
    if request.repeat is Repeat.HARMLESS:
        return Fate.NOT_DONE if result.status in _TEMPORARY_STATUSES else Fate.ANSWERED
    if result.is_replayed:
        return Fate.ANSWERED
    if result.outcome == "unknown":
        return Fate.IN_DOUBT
    if result.status in _TEMPORARY_STATUSES:
        # Without the header the answer came from a proxy, which may have forwarded it.
        return Fate.NOT_DONE if result.outcome == "none" else Fate.IN_DOUBT
    return Fate.NOT_DONE if in_doubt else Fate.ANSWERED


class Transport:
    """Sends requests to the server that last answered, failing over to the next.

    `read`, `question`, `write` and `change` build requests; `send` and `stream` choose
    the server and retry. `past` is the moment of each read that names none.
    """

    def __init__(
        self,
        connections: Connections,
        addresses: Sequence[str],
        retries: Retries,
        *,
        clock: Clock,
        ids: IdSource,
        past: Query = NOW,
        on_attempt: OnAttempt | None = None,
    ) -> None:
        self.connections = connections
        self._past = past
        self._on_attempt = on_attempt or (lambda _address, _error: None)
        self.addresses = tuple(addresses)
        self._retries = retries
        self.clock = clock
        self._ids = ids
        self._turn = 0
        self.lookout = Lookout(self)
        self.tasks: WeakSet[asyncio.Task[object]] = WeakSet()
        """Those that end with the client."""

    @property
    def address(self) -> str:
        """Return the server that gets the next request."""
        return self.addresses[self._turn % len(self.addresses)]

    def move_on(self, from_address: str) -> None:
        """Switch to the next server, unless a concurrent request already has."""
        if from_address == self.address:
            self._turn += 1

    async def close(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)

    def turn_to(self, address: str) -> None:
        self._turn = self.addresses.index(address)

    async def turn_back(self, reply: Reply, cluster_id: str, left: str = "") -> bool:
        """If another cluster has replied, turn to a server of the given one, not `left`."""
        if not differ(reply.cluster_id, cluster_id):
            return False
        return await self.lookout.find(self.address, cluster_id) not in {None, left}

    async def outlasting(self, ask: Callable[..., Awaitable[T]], *args: object) -> T:
        """Take one step of a watch or stream; with `watch_forever`, through any outage."""
        while True:
            try:
                return await ask(*args)
            except NodestateError as error:
                if not (self._retries.watch_forever and is_temporary(error)):
                    raise
                log_warning(f"{error}; asking again")
            await self.clock.sleep(PAUSE_S_MAX * (0.5 + self._ids.jitter()))

    async def send(self, request: Request) -> Reply:
        """Send with retries, and return a successful reply.

        Raises `ResponseError` for an error status, `UnreachableError` if no server
        answered and nothing was applied, `OutcomeUnknownError` if a write may have been
        applied or may still be. A read starts over when the lookout leaves its server.
        """
        if request.repeat is Repeat.HARMLESS and request.method in {"GET", "HEAD"}:
            for _ in range(MOVES_PER_SERVER_MAX * (len(self.addresses) - 1)):
                with contextlib.suppress(ServerLeftError):
                    return await self._send(request, self.lookout.waiting_at)
        return await self._send(request, contextlib.nullcontext)

    async def _send(self, request: Request, waiting_at: _Waiting) -> Reply:
        if request.repeat is Repeat.KEYED and not request.key:
            # Even a single attempt needs a key: aiohttp repeats some methods by itself,
            # and the caller can use the key to resolve an unknown outcome.
            key = self._ids.new_id()
            headers = {**request.headers, "Idempotency-Key": key}
            request = replace(request, key=key, headers=headers)
        last: NodestateError = UnreachableError("no server was asked")
        doubt: NodestateError | None = None
        async with contextlib.aclosing(self._attempts(request)) as attempts:
            async for address in attempts:
                result: Reply | NodestateError
                try:
                    async with waiting_at(address):
                        result = await self.connections.send(address, request)
                except (UnreachableError, OutcomeUnknownError) as error:
                    result = error
                if isinstance(result, Reply) and result.status in request.answers:
                    self._on_attempt(address, None)
                    return result
                last = result.error() if isinstance(result, Reply) else result
                last.address = address
                self._on_attempt(address, last)
                fate = judge(request, result, in_doubt=doubt is not None)
                if fate is Fate.ANSWERED:
                    raise last
                if fate is Fate.IN_DOUBT:
                    doubt = doubt or last
                    if not request.key:
                        break
        if doubt is None:
            raise last
        raise OutcomeUnknownError(str(doubt), idempotency_key=request.key) from doubt

    async def stream(
        self, request: Request, waiting_at: _Waiting = contextlib.nullcontext
    ) -> Stream:
        """Open a streaming response at the first server that answers.

        Only opening is retried. A later break raises `UnreachableError`, and the next
        request goes to the next server.
        """
        last: NodestateError = UnreachableError("no server was asked")
        async with contextlib.aclosing(self._attempts(request)) as attempts:
            async for address in attempts:
                move_on = partial(self.move_on, address)
                try:
                    async with waiting_at(address):
                        stream = await self.connections.stream(
                            address, request, move_on
                        )
                    if stream.response.status in request.answers:
                        return stream
                    async with stream as response:
                        body = await response.read()
                except UnreachableError as error:
                    last = error
                else:
                    reply = Reply(response.status, response.headers, body)
                    last = reply.error()
                    if judge(request, reply, in_doubt=False) is Fate.ANSWERED:
                        break
        raise last

    async def socket(self, request: Request) -> aiohttp.ClientWebSocketResponse:
        """Open a WebSocket at the first server that can be reached; the caller closes it."""
        last = UnreachableError("no server was asked")
        async with contextlib.aclosing(self._attempts(request)) as attempts:
            async for address in attempts:
                try:
                    return await self.connections.socket(address, request)
                except UnreachableError as error:
                    last = error
        raise last

    async def _attempts(self, request: Request) -> AsyncGenerator[str, None]:
        """Yield the server for each attempt while there is time; back off after a round."""
        ends_at_s = self.clock.monotonic_s() + in_seconds(self._retries.deadline_s)
        ends_at_s += request.wait_s
        attempts_max = self._retries.rounds * len(self.addresses)
        for attempt in range(1, attempts_max + 1):
            address = self.address
            yield address
            self.move_on(address)
            rounds, position = divmod(attempt, len(self.addresses))
            pause_s = 0.0
            if position == 0 and attempt < attempts_max:
                pause_s = min(PAUSE_S_MIN * 2 ** (rounds - 1), PAUSE_S_MAX)
                pause_s *= 0.5 + self._ids.jitter()
            if self.clock.monotonic_s() + pause_s >= ends_at_s:
                return
            if pause_s > 0:
                await self.clock.sleep(pause_s)

    def read(
        self,
        path: str,
        kind: type[T],
        query: Query = NOW,
        parameters: Mapping[str, str] | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        slack_s: float = 0.0,
    ) -> Reading[T]:
        """Return an unsent read of `path` as `kind`; `slack_s` adds to its timeout."""

        async def ask(query: Query) -> Read[T]:
            if self._past.is_past and not query.is_past:
                query = replace(query, at=self._past.at, at_index=self._past.at_index)
            index_of = written_out(**{INDEX_CLUSTER_HEADER: query.cluster_id})
            send = partial(
                self.ask,
                path,
                {**query.parameters(), **(parameters or {})},
                headers={**index_of, **(headers or {})},
                wait_s=query.longest_wait_s() + slack_s,
            )
            reply = await send()
            if await self.turn_back(reply, query.cluster_id):
                reply = await send()
            at_index = reply.headers.get(AT_INDEX_HEADER)
            if query.is_past and at_index is None:  # the answer is today's
                raise ResponseError(501, NO_PAST)
            return Read(
                value=reply.decoded(kind),
                body=reply.body,
                index=reply.index(),
                known_leader=reply.headers.get("X-Nomad-KnownLeader") == "true",
                last_contact_ms=int(reply.headers.get("X-Nomad-LastContact", "0")),
                next_token=reply.headers.get("X-Nomad-NextToken", ""),
                at_index=None if at_index is None else int(at_index),
                warnings=tuple(
                    text
                    for name, text in reply.headers.items()
                    if name.lower() == WARNING_HEADER.lower()
                ),
                cursor=reply.headers.get(CURSOR_HEADER, ""),
                is_partial=PARTIAL_HEADER in reply.headers,
                cluster_id=reply.cluster_id,
            )

        return Reading(ask, query, len(self.addresses), partial(self.outlasting, ask))

    def read_later(
        self, prepare: Callable[[], Awaitable[Reading[T]]], query: Query
    ) -> Reading[T]:
        """Return a read that needs another request first; a watch makes that one only once."""
        reading: Reading[T] | None = None

        async def ask(query: Query) -> Read[T]:
            nonlocal reading
            reading = reading or await prepare()
            return await reading.ask(query)

        return Reading(ask, query, len(self.addresses), partial(self.outlasting, ask))

    async def ask(
        self,
        path: str,
        parameters: Mapping[str, str] | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        answers: frozenset[int] = OK,
        wait_s: float = 0.0,
    ) -> Reply:
        """GET a raw reply; `answers` are the statuses that count as success."""
        request = Request(
            method="GET",
            path=path,
            parameters=parameters or {},
            headers=headers or {},
            repeat=Repeat.HARMLESS,
            answers=answers,
            wait_s=wait_s,
        )
        return await self.send(request)

    async def question(
        self,
        path: str,
        body: object,
        kind: type[T],
        parameters: Mapping[str, str] | None = None,
    ) -> T:
        """POST a request that is safe to repeat."""
        reply = await self.change(
            path, body, parameters=parameters, repeat=Repeat.HARMLESS
        )
        return reply.decoded(kind)

    async def write(self, path: str, body: object, kind: type[T], key: str = "") -> T:
        """POST a write, generating an idempotency key if none is given."""
        return (await self.change(path, body, key=key)).decoded(kind)

    async def change(  # noqa: PLR0913  all but the path are options
        self,
        path: str,
        body: object = None,
        *,
        method: str = "POST",
        parameters: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        repeat: Repeat = Repeat.KEYED,
        key: str = "",
        answers: frozenset[int] = OK,
        timeout_s: float = REQUEST_TIMEOUT_S,
    ) -> Reply:
        """Send a write and return the raw reply."""
        request = Request(
            method=method,
            path=path,
            parameters=parameters or {},
            body=None if body is None else encode_json(body),
            headers={**(headers or {}), **({"Idempotency-Key": key} if key else {})},
            repeat=repeat,
            key=key,
            answers=answers,
            timeout_s=timeout_s,
        )
        return await self.send(request)


class Part:
    """A part of the API, such as the nodes."""

    def __init__(self, calls: Transport) -> None:
        self._calls = calls
