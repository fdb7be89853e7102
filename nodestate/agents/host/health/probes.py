"""Makes one run of an `http` or `tcp` check, with the same output texts as Nomad's agent.

The other end is a task, and may do anything, so time, bytes and redirects are all bounded. A probe
shares nothing with the agent's own connections: no proxy, token, certificate or cookie. This module
implements HTTP itself, and behaves like Go's client, because aiohttp refuses many answers that
Consul accepts.
"""

import asyncio
import math
import os
import re
import socket
import ssl
import zlib
from base64 import b64encode
from contextlib import suppress
from http import HTTPStatus
from string import punctuation
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes, urljoin, urlsplit

from aiohappyeyeballs import start_connection
from multidict import CIMultiDict

from nodestate.agents.host.threads import Threads
from nodestate.client_tls import shared_context
from nodestate.model.text import host_and_port
from nodestate.system.resolving import NameResolver
from nodestate.system.transports import write_if_open

SUCCESS: Final = "success"
FAILURE: Final = "failure"

OUTPUT_BYTES_MAX: Final = 3 << 10
HEADER_BYTES_MAX: Final = 1 << 20
LINES_MAX: Final = 10_000
"""The maximum number of header lines in one HTTP answer. This limit and `HEADER_BYTES_MAX` also
count the lines of interim (1xx) answers and of chunk sizes."""
VALUE_BYTES_MAX: Final = 16 << 10
DROPPED_BYTES_MAX: Final = 4 << 20
"""How much of a body is read and dropped, so that the task can finish its answer."""
IDLE_S_MIN: Final = 0.25
"""The minimum gap between closing a check's connection and the check's next run. A task may be able
to serve only one connection at a time."""
REDIRECTS_MAX: Final = 10
NEXT_ADDRESS_S: Final = 0.3

_TOO_LONG: Final = f"headers of over {HEADER_BYTES_MAX} bytes or {LINES_MAX} lines"
_STATUS: Final = re.compile(rb"HTTP/\d\.\d +(\d{3})\s")
_TOKEN: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_RESOLVER: Final = NameResolver()
"""The DNS resolver for checks. It is separate from the event loop's resolver, so that checks cannot
crowd out the look-ups of the servers' names."""
_CA_READER: Final = Threads("check-ca", 1)
"""Loads the machine's CAs, once. Other threads may all wait for a slow disk."""
_DROPPING: Final[set[asyncio.Task[None]]] = set()
"""The tasks that read and discard a body after its probe has returned, each until a deadline. They
are kept here because the event loop holds tasks only weakly."""


class Probe(NamedTuple):
    """An HTTP check's target and request; without a `scheme`, a TCP check that only connects."""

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
    interval_s: float = math.inf
    """The pause before the next run."""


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
    """Run a probe within its timeout. Any error is returned as a failed `Finding`."""
    address = host_and_port(probe.host, probe.port)
    origin, path = f"{probe.scheme}://{address}", probe.path.removeprefix("/")
    end_s = asyncio.get_running_loop().time() + probe.timeout_s
    try:
        async with asyncio.timeout_at(end_s):
            if not probe.scheme:
                (await _connect(probe.host, probe.port)).close()
                return Finding(SUCCESS, "nomad: tcp ok")
            answer = await _follow(probe, urljoin(origin, f"/./{path}"), end_s)
        try:
            if answer.code == HTTPStatus.OK:
                return Finding(SUCCESS, "nomad: http ok", answer.code)
            status = SUCCESS if answer.code < HTTPStatus.BAD_REQUEST else FAILURE
            return Finding(status, await answer.read_output(), answer.code)
        finally:
            answer.close_after_body()
    except TimeoutError:
        dial = f"dial tcp {address}: i/o timeout"
        text = "context deadline exceeded" if probe.scheme else dial
    except ssl.SSLError as error:
        text = f"tls: {error}"
    except ConnectionError as error:
        text = str(error) or "EOF"
    except Exception as error:  # noqa: BLE001  a job's texts and a task's bytes must not end the agent
        text = f"{type(error).__name__}: {error}"
    if probe.scheme:
        text = f'nomad: {probe.method.capitalize()} "{origin}/{path}": {text}'
    return Finding(FAILURE, text[:OUTPUT_BYTES_MAX])


async def _connect(host: str, port: int) -> socket.socket:
    dial = f"dial tcp {host_and_port(host, port)}"
    try:
        try:
            *kind, _ = socket.getaddrinfo(
                host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
            )[0]
            found: list[Any] = [(*kind, (host, port))]  # uvloop drops a parsed zone
        except socket.gaierror:
            found = await _RESOLVER.look_up(host, port, type=socket.SOCK_STREAM)
        return await start_connection(found, happy_eyeballs_delay=NEXT_ADDRESS_S)
    except socket.gaierror as error:
        raise ConnectionError(f"{dial}: lookup: {error.strerror}") from error
    except OSError as error:
        reason = os.strerror(error.errno).lower() if error.errno else error
        raise ConnectionError(f"{dial}: connect: {reason}") from error


async def _follow(probe: Probe, url: str, end_s: float) -> _Answer:
    """Return the first answer that is no redirect. Each request has a new connection."""
    headers = CIMultiDict(probe.headers)
    for _ in range(REDIRECTS_MAX):
        scheme, host, port = origin = _origin(url)
        request, tls, name = _request(probe, url, headers.copy()), None, None
        if scheme == "https":
            tls = await _CA_READER.run(
                shared_context, skip_verify=not probe.is_verified, is_lax=True
            )
            name = (probe.tls_server_name or host).removesuffix(".")
        connected = await _connect(host, port)
        reader, writer = await asyncio.open_connection(
            sock=connected, ssl=tls, server_hostname=name, limit=HEADER_BYTES_MAX
        )
        answer = _Answer(probe, reader, writer, end_s)
        try:
            write_if_open(writer.transport, request)
            await answer.read_head()
        except BaseException:
            answer.close()
            raise
        location = quote(answer.headers.get(b"location", b""), safe=punctuation)
        if answer.code not in (301, 302, 303, 307, 308) or not location:
            return answer
        answer.close_after_body()
        if answer.code < HTTPStatus.TEMPORARY_REDIRECT and probe.method != "HEAD":
            probe = probe._replace(method="GET", body="")
        if urlsplit(location).scheme:
            headers.popall("Host", None)
        if _origin(url := urljoin(url, location)) != origin:
            for name in ("Authorization", "Cookie", "Proxy-Authorization"):
                headers.popall(name, None)
    raise ConnectionError(f"stopped after {REDIRECTS_MAX} redirects")


def _origin(url: str) -> tuple[str, str, int]:
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ConnectionError("redirected to something that is no HTTP URL")
    usual_port = 443 if parts.scheme == "https" else 80
    return parts.scheme, parts.hostname, parts.port or usual_port


def _request(probe: Probe, url: str, headers: CIMultiDict[str]) -> bytes:
    """Return the bytes of a probe's HTTP request.

    Percent-escapes in the URL stay as they are. No error quotes a header's value.
    """
    parts, body = urlsplit(url), probe.body.encode()
    login, _, host = parts.netloc.rpartition("@")
    host = headers.pop("Host", "") or host.encode("idna").decode()
    for name in ("Host", "Content-Length", "Transfer-Encoding"):
        headers.popall(name, None)
    headers.setdefault("User-Agent", "nodestate")
    headers.setdefault("Connection", "close")
    if login:
        pair = b64encode(unquote_to_bytes(login)).decode()
        headers.setdefault("Authorization", f"Basic {pair}")
    if probe.method != "HEAD" and "Range" not in headers:
        headers.setdefault("Accept-Encoding", "gzip")
    if body or probe.method in ("POST", "PUT", "PATCH"):
        headers["Content-Length"] = str(len(body))
    if not _TOKEN.fullmatch(probe.method):
        raise ConnectionError("invalid method")
    path = re.sub("%(?![0-9A-Fa-f]{2})", "%25", parts.path)
    path = quote(path, safe="/%:@!$&'()*+,;=[]") or "/"
    query = parts.query and f"?{quote(parts.query, safe=punctuation)}"
    lines = [f"{probe.method} {path}{query} HTTP/1.1"]
    for name, value in (("Host", host), *headers.items()):
        if not _TOKEN.fullmatch(name) or _CONTROL.search(value):
            raise ConnectionError(f"invalid header field {name!r}")
        lines.append(f"{name}: {value.strip()}")
    return "\r\n".join((*lines, "", "")).encode() + body


class _Answer:
    """An HTTP response that is being read, at most until `end_s` on the event loop's clock."""

    def __init__(
        self,
        probe: Probe,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        end_s: float,
    ) -> None:
        self.code = 0
        self.headers: dict[bytes, bytes] = {}
        self._probe = probe
        self._reader = reader
        self._writer = writer
        self._end_s = end_s
        self._unread_bytes: float = 0
        """The bytes left of the body, or of its current chunk; infinite if the body ends with the
        connection."""
        self._is_chunked = False
        self._has_more_chunks = False
        self._line_count = self._byte_count = 0

    async def read_head(self) -> None:
        """Read up to the body, past interim answers such as `103 Early Hints`."""
        while True:
            if (line := await self._read_line()).isspace():
                continue
            if not (found := _STATUS.match(line)):
                raise ConnectionError(f"malformed HTTP response: {line.strip()!r}")
            self.code, self.headers, sizes = int(found[1]), {}, set()
            while line := (await self._read_line()).rstrip(b"\r\n"):
                name, colon, value = line.partition(b":")
                if not (colon or line.startswith((b" ", b"\t"))):
                    raise ConnectionError(f"malformed HTTP response: {line!r}")
                self.headers.setdefault(name.lower(), value.strip()[:VALUE_BYTES_MAX])
                if name.lower() == b"content-length":
                    sizes.add(value.strip())
            if self.code // 100 != 1 or self.code == HTTPStatus.SWITCHING_PROTOCOLS:
                break
        is_sized = re.fullmatch(rb"\+?\d*", b",".join(sizes))
        if not (is_sized or b"transfer-encoding" in self.headers):
            raise ConnectionError("malformed HTTP response: bad Content-Length")
        if self._probe.method == "HEAD" or self.code in (101, 204, 304):
            return
        if self.headers.get(b"transfer-encoding", b"").lower() == b"chunked":
            self._is_chunked = True
            self._has_more_chunks = True
        elif size := self.headers.get(b"content-length"):
            with suppress(ValueError):
                self._unread_bytes = int(size)
        else:
            self._unread_bytes = math.inf

    async def read_output(self) -> str:
        """Return as much of the body's start as arrives in time.

        A late or broken body is no error, since the status code alone decides a check.
        """
        body = b""
        with suppress(OSError, ValueError):
            async with asyncio.timeout_at(self._end_s):
                while piece := await self._read_body(OUTPUT_BYTES_MAX - len(body)):
                    body += piece
        with suppress(zlib.error):  # most bodies are not gzip
            body = zlib.decompressobj(wbits=31).decompress(body, OUTPUT_BYTES_MAX)
        return body[:OUTPUT_BYTES_MAX].decode(errors="replace")

    def close_after_body(self) -> None:
        """Drop the rest of the body in the background, so that the verdict need not wait.

        The connection is closed only afterwards: a task whose connection is closed while it still
        writes may log an error for each check.
        """
        if self._unread_bytes <= 0 and not self._is_chunked:
            self.close()
            return
        dropping = asyncio.create_task(self._drop_body())
        _DROPPING.add(dropping)
        dropping.add_done_callback(_DROPPING.discard)
        dropping.add_done_callback(lambda _: self.close())

    def close(self) -> None:
        # Abort, because an orderly TLS shutdown would read on, and wait for the task.
        self._writer.transport.abort()
        self._writer.close()

    async def _drop_body(self) -> None:
        next_run_s = asyncio.get_running_loop().time() + self._probe.interval_s
        allowed_bytes = DROPPED_BYTES_MAX
        with suppress(OSError, ValueError):
            async with asyncio.timeout_at(min(self._end_s, next_run_s - IDLE_S_MIN)):
                while piece := await self._read_body(allowed_bytes):
                    allowed_bytes -= len(piece)
                if self._is_chunked and not self._has_more_chunks:
                    while (await self._read_line()).strip():
                        pass  # trailers, up to the empty line that ends the answer

    async def _read_body(self, bytes_max: int) -> bytes:
        """Return the next piece of the body; nothing at its end, or if `bytes_max` is 0."""
        if bytes_max and self._unread_bytes <= 0 and self._has_more_chunks:
            # An empty line ends the chunk before.
            line = (await self._read_line()).strip() or await self._read_line()
            self._unread_bytes = int(line.split(b";")[0], 16)
            self._has_more_chunks = self._unread_bytes > 0
        piece = await self._reader.read(int(max(min(self._unread_bytes, bytes_max), 0)))
        self._unread_bytes -= len(piece)
        return piece

    async def _read_line(self) -> bytes:
        try:
            line = await self._reader.readuntil()
        except asyncio.IncompleteReadError:
            raise ConnectionError("EOF") from None
        except asyncio.LimitOverrunError:
            raise ConnectionError(_TOO_LONG) from None
        self._line_count += 1
        self._byte_count += len(line)
        if self._line_count > LINES_MAX or self._byte_count > HEADER_BYTES_MAX:
            raise ConnectionError(_TOO_LONG)
        return line
