"""Generates HTTP load on one server: clients that send in a loop, or that all wait for one change.

Loads of a fixed duration use `wrk` where it is installed. Everything else uses plain sockets: with
an HTTP library, the client would be the slowest part.
"""

import asyncio
import itertools
import math
import selectors
import shutil
import socket
import ssl
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec

from nodestate.config.settings import split_address
from nodestate.local.ending import ClusterError
from nodestate.local.processes import tied_group

WRK: Final = shutil.which("wrk")
GENERATOR: Final = "wrk" if WRK else "sockets"
ANSWER_S_MAX: Final = 120.0
LOAD_S_MAX: Final = 2000.0
BUFFER_BYTES: Final = 1 << 20
EVENT_END: Final = b"]}\n\r\n"
HEARTBEAT_END: Final = b"{}\n\r\n"
CHUNKED: Final = b"\r\ntransfer-encoding: chunked"
LAST_CHUNK: Final = b"\r\n0\r\n\r\n"

# Methods, paths and bodies hold no tabs: bodies are compact JSON.
_LUA: Final = """
function init(args)
  requests, position = {}, 0
  for line in io.lines(args[1]) do
    local method, path, body = line:match("^(%S+)\\t(%S+)\\t(.*)$")
    if body == "" then body = nil end
    requests[#requests + 1] = wrk.format(method, path, nil, body)
  end
end
function request()
  position = position % #requests + 1
  return requests[position]
end
function done(summary, latency, _)
  local bad = summary.errors.connect + summary.errors.read + summary.errors.write
    + summary.errors.timeout
  io.write(string.format('\\n{"answers":%d,"refused":%d,"broken":%d,"seconds":%f,' ..
    '"p50_ms":%f,"p99_ms":%f}\\n', summary.requests, summary.errors.status, bad,
    summary.duration / 1e6, latency:percentile(50) / 1e3, latency:percentile(99) / 1e3))
end
"""


class Request(msgspec.Struct, frozen=True, gc=False):
    """An HTTP request to send; if `body` is empty, the request has no body."""

    method: str
    path: str
    body: str = ""

    def to_bytes(self, host: str, token: str = "") -> bytes:
        body = self.body.encode()
        head = f"{self.method} {self.path} HTTP/1.1\r\nHost: {host}\r\n"
        if token:
            head += f"X-Nomad-Token: {token}\r\n"
        if body:
            head += f"Content-Length: {len(body)}\r\n"
        return head.encode() + b"\r\n" + body


class Load(msgspec.Struct, kw_only=True):
    """The result of a load: its counts of answers, its duration and its latencies.

    `refused` counts the answers that were not 2xx, and `broken` the requests that got no answer.
    """

    answers: int = 0
    refused: int = 0
    broken: int = 0
    seconds: float = 0.0
    p50_ms: float = 0.0
    p99_ms: float = 0.0
    longest_ms: float = 0.0
    """The longest latency. It stays 0 if `wrk` sent the load."""
    cpu_s: float = 0.0
    """The processor time of all servers, filled in by `BenchCluster.load`."""
    generator_cpu_s: float = 0.0
    """The processor time of the load generator. Only `send_bare` measures it."""

    @property
    def per_second(self) -> float:
        return (self.answers - self.refused) / self.seconds

    @property
    def cpu_ms_each(self) -> float:
        return self.cpu_s * 1e3 / max(1, self.answers - self.refused)

    @property
    def failed(self) -> int:
        return self.refused + self.broken

    def set_latencies(self, took_s: Iterable[float]) -> None:
        ordered = sorted(took_s) or [0.0]
        self.p50_ms = ordered[len(ordered) // 2] * 1e3
        self.p99_ms = ordered[len(ordered) * 99 // 100] * 1e3
        self.longest_ms = ordered[-1] * 1e3


class LoadPlan(msgspec.Struct, frozen=True):
    """A load to send: the requests repeat for `seconds` or, if that is 0, are each sent once."""

    requests: Sequence[Request]
    connections: int = 1
    seconds: float = 0.0

    def run(self, address: str, token: str = "") -> Load:
        if WRK and self.seconds:
            load = self._run_wrk(WRK, address, token)
        else:
            load = asyncio.run(self.run_sockets(address, token))
        if not load.answers:
            raise ClusterError(f"{address} answered no request")
        return load

    async def run_sockets(self, address: str, token: str = "") -> Load:
        """Send the load over plain sockets, where each of n connections sends every n-th request.

        A connection that breaks is not replaced.
        """
        prepared = [request.to_bytes(address, token) for request in self.requests]
        took_s: list[float] = []
        load, began_s = Load(), time.monotonic()
        end_s = began_s + (self.seconds or math.inf)

        async def ask(requests: Iterable[bytes]) -> None:
            try:
                reader, writer = await asyncio.open_connection(*split_address(address))
                with closing(writer):
                    for request in requests:
                        if (asked_s := time.monotonic()) > end_s and took_s:
                            break
                        writer.write(request)
                        head = await reader.readuntil(b"\r\n\r\n")
                        await read_body(reader, head)
                        took_s.append(time.monotonic() - asked_s)
                        load.refused += not 200 <= int(head[9:12]) < 300
            except OSError, asyncio.IncompleteReadError, ValueError:
                load.broken += 1

        within_s = self.seconds + ANSWER_S_MAX if self.seconds else LOAD_S_MAX
        async with asyncio.timeout(within_s), asyncio.TaskGroup() as group:
            for number in range(self.connections):
                share = prepared[number :: self.connections]
                group.create_task(
                    ask(itertools.cycle(share or prepared) if self.seconds else share)
                )
        load.answers, load.seconds = len(took_s), time.monotonic() - began_s
        load.set_latencies(took_s)
        return load

    def _run_wrk(self, wrk: str, address: str, token: str) -> Load:
        flags = ["--threads=1", f"--connections={self.connections}", "--timeout=30s"]
        flags.append(f"--duration={max(1, round(self.seconds))}s")
        if token:
            flags.append(f"--header=X-Nomad-Token: {token}")
        lines = (f"{one.method}\t{one.path}\t{one.body}\n" for one in self.requests)
        with tempfile.TemporaryDirectory() as directory:
            script, requests = Path(directory, "load.lua"), Path(directory, "requests")
            script.write_text(_LUA, "utf-8")
            requests.write_text("".join(lines), "utf-8")
            output = subprocess.check_output(
                [wrk, *flags, "--script", script, f"http://{address}/", "--", requests],
                timeout=self.seconds + ANSWER_S_MAX,
                process_group=tied_group(),
            )
        return msgspec.json.decode(output.splitlines()[-1], type=Load)


def header_of(head: bytes, name: bytes) -> str:
    """Return the value of a response header, or "" if it is absent; `name` is in lower case."""
    at = head.lower().find(b"\r\n%b:" % name)
    if at < 0:
        return ""
    return head[at + len(name) + 3 :].partition(b"\r\n")[0].strip().decode()


def content_length(head: bytes) -> int:
    """Return the length that an answer's head announces."""
    if length := header_of(head, b"content-length"):
        return int(length)
    raise ValueError(f"an answer without a length: {head!r}")


async def read_body(reader: asyncio.StreamReader, head: bytes) -> bytes:
    if CHUNKED in head.lower():
        return b"".join([chunk async for chunk in read_chunks(reader)])
    return await reader.readexactly(content_length(head))


async def read_chunks(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    while size := int(await reader.readuntil(b"\r\n"), 16):
        yield (await reader.readexactly(size + 2))[:-2]
    await reader.readexactly(2)


class Connections:
    """A pool of HTTP connections to one server, which grows to one for each concurrent request."""

    def __init__(self, address: str, tls: ssl.SSLContext | None = None) -> None:
        self._address = address
        self._tls = tls
        self._idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    async def send(self, request: Request) -> bytes:
        """Send a request, and return the response body; raises `OSError` unless it is a 200."""
        while self._idle and self._idle[-1][0].at_eof():  # it was idle for too long
            self._idle.pop()[1].close()
        reader, writer = (
            self._idle.pop()
            if self._idle
            else await asyncio.open_connection(
                *split_address(self._address), ssl=self._tls
            )
        )
        try:
            writer.write(request.to_bytes(self._address))
            head = await reader.readuntil(b"\r\n\r\n")
            body = await read_body(reader, head)
        except asyncio.IncompleteReadError:
            writer.close()
            raise ConnectionResetError(f"{request.path}: no answer") from None
        except BaseException:
            writer.close()
            raise
        self._idle.append((reader, writer))
        if head[9:12] != b"200":
            raise OSError(f"{request.path}: {head[9:12].decode()} {body[:200]!r}")
        return body

    def close(self) -> None:
        while self._idle:
            self._idle.pop()[1].close()


async def in_parallel(calls: Iterator[Awaitable[object]], count: int) -> None:
    """Await all calls, `count` at a time."""

    async def client() -> None:
        for call in calls:
            await call

    async with asyncio.TaskGroup() as group:
        for _ in range(count):
            group.create_task(client())


class Watcher:
    """A connection that waits for the answer to a blocking query, or for an event."""

    def __init__(self, address: str) -> None:
        self.socket = socket.create_connection(split_address(address), ANSWER_S_MAX)
        self.head = b""
        """The status line and headers of the last response."""
        self._address = address
        self._is_stream = False
        self._received = b""
        self._missing_bytes = 0

    def close(self) -> None:
        self.socket.close()

    def ask(self, request: Request) -> None:
        self.socket.sendall(request.to_bytes(self._address))

    def subscribe(self, path: str) -> None:
        """Open an event stream, and read its first heartbeat."""
        self._is_stream = True
        self.ask(Request("GET", path))
        buffer = memoryview(bytearray(1024))
        while not self._received.endswith(HEARTBEAT_END):
            self.take(buffer)

    def take(self, buffer: memoryview) -> bool:
        """Read available bytes, and say whether the answer or event is complete."""
        count = self.socket.recv_into(buffer)
        if count == 0:
            raise ConnectionError("a watcher's connection was closed")
        if self._missing_bytes:  # a body is only counted: it may have megabytes
            self._missing_bytes -= count
            return not self._missing_bytes
        self._received += buffer[:count]
        if self._is_stream:
            has_event = EVENT_END in self._received
            self._received = b"" if has_event else self._received
            return has_event
        head, found, body = self._received.partition(b"\r\n\r\n")
        if not found:
            return False
        self.head = head
        if head[9:12] != b"200":
            raise ConnectionError(f"a watcher was answered {head[:80]!r}")
        if CHUNKED in head.lower():  # Nomad sends bodies over 2 KB in chunks
            is_whole, end = body.endswith(LAST_CHUNK), body[-len(LAST_CHUNK) :]
            self._received = b"" if is_whole else head + found + end
            return is_whole
        self._received, self._missing_bytes = b"", content_length(head) - len(body)
        return not self._missing_bytes


def fan_out(watchers: Sequence[Watcher], address: str, write: Request) -> list[float]:
    """Send a write, and return the seconds until each watcher had its complete answer."""
    buffer = memoryview(bytearray(BUFFER_BYTES))
    took_s: dict[Watcher, float] = {}
    with selectors.DefaultSelector() as selector, closing(Watcher(address)) as writer:
        for one in (*watchers, writer):
            selector.register(one.socket, selectors.EVENT_READ, one)
        while ready := selector.select(0):
            if any(key.data.take(buffer) for key, _ in ready):
                raise ConnectionError("a watcher was answered before the write")
        began_s = time.monotonic()
        writer.ask(write)
        while len(took_s) <= len(watchers):
            if not (ready := selector.select(ANSWER_S_MAX)):
                raise TimeoutError(f"only {len(took_s)} watchers were answered")
            for key, _ in ready:
                if key.data.take(buffer):
                    took_s[key.data] = time.monotonic() - began_s
    return [took_s[one] for one in watchers]
