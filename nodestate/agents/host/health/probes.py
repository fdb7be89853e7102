"""One run of an `http` or `tcp` check. The outputs are in the words of Nomad's agent.

The other end is a task, and may do anything: time, bytes and redirects are all bounded.
A probe has nothing of the agent's own connections: no proxy, token, certificate or cookie.
"""

import asyncio
import os
import re
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from ipaddress import ip_address
from typing import Final, NamedTuple

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.client_proto import ResponseHandler
from multidict import CIMultiDict
from typing_extensions import override

from nodestate.model.text import host_and_port

SUCCESS: Final = "success"
FAILURE: Final = "failure"

OUTPUT_BYTES_MAX: Final = 3 << 10
ANSWER_BYTES_MAX: Final = 64 << 10
"""What is read of one connection, headers included."""
REDIRECTS_MAX: Final = 10
LOOKUPS_AT_ONCE_MAX: Final = 2

_END_OF_HEADERS: Final = re.compile(rb"\n\r?\n")
# A lookup cannot be cancelled. On the loop's own threads, a name server that hangs would
# hold up the heartbeats.
_LOOKUPS: Final = ThreadPoolExecutor(LOOKUPS_AT_ONCE_MAX, "check-lookup")


class Probe(NamedTuple):
    """What to ask, and where. Without a `scheme` it is enough to connect."""

    host: str
    port: int
    timeout_s: float
    scheme: str = ""
    method: str = "GET"
    path: str = "/"
    headers: tuple[tuple[str, str], ...] = ()
    body: str = ""
    tls_server_name: str = ""
    is_verified: bool = True


class Script(NamedTuple):
    """A command to run in a task; its variables are not filled in yet."""

    words: tuple[str, ...]
    timeout_s: float


class Finding(NamedTuple):
    """How a run of a check ended."""

    status: str
    output: str
    status_code: int = 0


async def run_probe(probe: Probe) -> Finding:
    """Return within the probe's timeout; whatever goes wrong is a failure."""
    address = host_and_port(probe.host, probe.port)
    url = f"{probe.scheme}://{address}/{probe.path.removeprefix('/')}"
    try:
        async with asyncio.timeout(probe.timeout_s):
            return await (_request(probe, url) if probe.scheme else _connect(probe))
    except Exception as error:  # noqa: BLE001  a job's texts and a task's bytes must not end the agent
        text = _reason(error, address, is_http=bool(probe.scheme))
    if probe.scheme:
        text = f'nomad: {probe.method.capitalize()} "{url}": {text}'
    return Finding(FAILURE, text[:OUTPUT_BYTES_MAX])


async def _connect(probe: Probe) -> Finding:
    loop = asyncio.get_running_loop()
    *others, last = await _addresses(probe.host)
    for host in others:
        with suppress(OSError):
            transport, _ = await loop.create_connection(
                asyncio.Protocol, host, probe.port
            )
            break
    else:
        transport, _ = await loop.create_connection(asyncio.Protocol, last, probe.port)
    transport.close()
    return Finding(SUCCESS, "nomad: tcp ok")


async def _request(probe: Probe, url: str) -> Finding:
    headers = CIMultiDict(probe.headers)
    headers.setdefault("User-Agent", "nodestate")
    async with (
        aiohttp.ClientSession(
            connector=_Connector(),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(),
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type"),
            auto_decompress=False,
            trust_env=False,
        ) as session,
        session.request(
            probe.method,
            url,
            headers=headers,
            data=probe.body.encode() or None,
            max_redirects=REDIRECTS_MAX,
            ssl=probe.is_verified,
            server_hostname=probe.tls_server_name or None,
        ) as response,
    ):
        code = response.status
        if code == HTTPStatus.OK:
            return Finding(SUCCESS, "nomad: http ok", code)
        try:
            body = await response.content.readexactly(OUTPUT_BYTES_MAX)
        except asyncio.IncompleteReadError as shorter:
            body = shorter.partial
    status = SUCCESS if code < HTTPStatus.BAD_REQUEST else FAILURE
    return Finding(status, body.decode(errors="replace"), code)


def _reason(error: Exception, address: str, *, is_http: bool) -> str:
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return f"tls: {error.certificate_error}"
    if isinstance(error, aiohttp.ClientConnectorError):
        address, error = host_and_port(error.host, error.port or 0), error.os_error
    match error:
        case TimeoutError() if is_http:
            return "context deadline exceeded"
        case TimeoutError():
            return f"dial tcp {address}: i/o timeout"
        case aiohttp.TooManyRedirects():
            return f"stopped after {REDIRECTS_MAX} redirects"
        case aiohttp.ServerDisconnectedError():
            return "EOF"
        case aiohttp.ClientResponseError():
            return f"malformed HTTP response: {' '.join(error.message.split())}"
        case socket.gaierror():
            return f"dial tcp {address}: lookup: {error.strerror}"
        case aiohttp.ClientError() | ssl.SSLError():
            pass
        case OSError(errno=int(number)):
            return f"dial tcp {address}: connect: {os.strerror(number).lower()}"
        case _:
            pass
    return f"{type(error).__name__}: {error}"


async def _addresses(host: str) -> list[str]:
    with suppress(ValueError):
        return [str(ip_address(host))]
    lookup = partial(socket.getaddrinfo, host, None, type=socket.SOCK_STREAM)
    found = await asyncio.get_running_loop().run_in_executor(_LOOKUPS, lookup)
    return [str(address[0]) for *_, address in found]


class _Resolver(AbstractResolver):
    @override
    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        return [
            ResolveResult(
                hostname=host,
                host=address,
                port=port,
                family=socket.AF_INET6 if ":" in address else socket.AF_INET,
                proto=0,
                flags=socket.AI_NUMERICHOST,
            )
            for address in await _addresses(host)
        ]

    @override
    async def close(self) -> None:
        pass


class _BoundedAnswer(ResponseHandler):
    """Stops reading after `ANSWER_BYTES_MAX`.

    aiohttp bounds headers and buffers, but would skip `102 Processing` or empty lines for as
    long as they come, at the full speed of the agent's one core.
    """

    _left_bytes = ANSWER_BYTES_MAX

    @override
    def data_received(self, data: bytes) -> None:
        data = data[: self._left_bytes]
        self._left_bytes -= len(data)
        # The headers alone first: aiohttp drops them if a fault follows in the same piece,
        # such as a body after HEAD. Nomad's agent passes such an answer.
        end = found.end() if (found := _END_OF_HEADERS.search(data)) else len(data)
        super().data_received(data[:end])
        if rest := data[end:]:
            super().data_received(rest)
        if not self._left_bytes and self.transport is not None:
            self.transport.pause_reading()

    @override
    def close(self) -> None:
        self.abort()  # closing TLS in order would read on, and wait for the task


class _Connector(aiohttp.TCPConnector):
    """A new connection for each request: a server that accepts none is not healthy."""

    def __init__(self) -> None:
        super().__init__(force_close=True, use_dns_cache=False, resolver=_Resolver())
        handler: type[ResponseHandler] = _BoundedAnswer
        self._factory = partial(handler, loop=self._loop)
