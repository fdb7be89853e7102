"""A small client for Docker's Engine API. Every failed call raises `EngineError`."""

import asyncio
import json
import socket
import struct
from base64 import urlsafe_b64encode
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import urlsplit

import aiohttp
import msgspec

from nodestate.client.chunks import failing_at_bad_chunks
from nodestate.errors import ConfigError, NodestateError
from nodestate.jobspec.docker_config import Auth

DEFAULT_HOST: Final = "unix:///var/run/docker.sock"
CALL_S_MAX: Final = 120.0
"""The default time limit of a call. It is long, since creating a container may copy its whole
image."""
ANSWER_BYTES_MAX: Final = 32 << 20
FRAME_BYTES_MAX: Final = 1 << 20
"""The largest frame of output that is accepted. Docker itself cuts lines of output at 16 KiB."""
PIECE_BYTES_MAX: Final = 32 << 10
HEAD_BYTES_MAX: Final = 16 << 10

_HEADER: Final = struct.Struct(">BxxxL")


class _Refusal(msgspec.Struct):
    message: str = ""


class EngineError(NodestateError):
    """A call to Docker has failed. `status` is the HTTP status, or 0 without a complete answer."""

    def __init__(self, text: str, status: int = 0) -> None:
        super().__init__(text)
        self.status = status

    @property
    def is_missing(self) -> bool:
        return self.status == HTTPStatus.NOT_FOUND


def host_of(environment: Mapping[str, str]) -> str:
    """Return the daemon's address; `ConfigError` if it cannot be used."""
    host = environment.get("DOCKER_HOST") or DEFAULT_HOST
    is_plain = host.startswith("tcp://") and not environment.get("DOCKER_TLS_VERIFY")
    if not (is_plain or host.startswith("unix:///")):
        raise ConfigError(
            "DOCKER_HOST must name a daemon of this machine, as unix:///PATH, "
            "or as tcp://HOST:PORT without DOCKER_TLS_VERIFY"
        )
    return host


class Attachment:
    """The input and output of a command in a container, on a connection upgraded from HTTP.

    This uses a bare socket, because after a failed write asyncio's streams drop output that is
    still unread.
    """

    def __init__(self, *, has_tty: bool) -> None:
        self.has_tty = has_tty
        self._socket: socket.socket | None = None
        self._rest = b""

    async def open(self, connected: socket.socket, head: bytes) -> None:
        """Take over a socket, and send the request that turns it into the streams."""
        self._socket = connected
        connected.setblocking(False)
        await self.write(head)
        while b"\r\n\r\n" not in self._rest:
            if len(self._rest) > HEAD_BYTES_MAX or not await self._read():
                raise EngineError("Docker gave no whole answer")
        answer, _, self._rest = self._rest.partition(b"\r\n\r\n")
        status = answer.partition(b"\r\n")[0].partition(b" ")[2]
        if not status.startswith(b"101"):
            raise EngineError(f"API error ({status.decode(errors='replace')})")

    async def output(self) -> AsyncIterator[tuple[int, bytes]]:
        """Yield (1 for stdout or 2 for stderr, bytes); a terminal has only stdout."""
        while True:
            if self.has_tty:
                frames, self._rest = [(1, self._rest)], b""
            else:
                frames, self._rest = _frames(self._rest)
            for stream, text in frames:
                if text:
                    yield stream, text
            if not await self._read():
                return

    async def write(self, data: bytes) -> None:
        assert self._socket is not None
        with suppress(OSError):  # the command reads no more
            await asyncio.get_running_loop().sock_sendall(self._socket, data)

    def close_input(self) -> None:
        self._shut(socket.SHUT_WR)

    def end(self) -> None:
        """Shut the connection down, so that `output` ends after the bytes that have arrived."""
        self._shut(socket.SHUT_RDWR)

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()

    def _shut(self, how: int) -> None:
        assert self._socket is not None
        with suppress(OSError):
            self._socket.shutdown(how)

    async def _read(self) -> bool:
        assert self._socket is not None
        await asyncio.sleep(0)  # so that endless output cannot starve the loop
        loop = asyncio.get_running_loop()
        try:
            piece = await loop.sock_recv(self._socket, PIECE_BYTES_MAX)
        except OSError:  # Docker has closed it with input unread
            return False
        self._rest += piece
        return bool(piece)


class Engine:
    """A client of one Docker daemon. Paths name no API version, so the daemon uses its own."""

    def __init__(self, host: str) -> None:
        scheme, _, place = host.partition("://")
        self._socket = place if scheme == "unix" else ""
        self._url = "http://docker" if self._socket else f"http://{place}"

    async def call(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        wait_s_max: float | None = CALL_S_MAX,
        **query: str,
    ) -> Any:
        """Make a call, and return the answer's decoded JSON, or `None` if its body is empty."""
        async with self._answer(
            method, path, wait_s_max, json=body, params=query
        ) as answer:
            return json.loads(await _whole(answer) or b"null")

    async def call_if_there(self, method: str, path: str) -> Any:
        """Make a call like `call`, but return `None` if Docker answers 404."""
        try:
            return await self.call(method, path)
        except EngineError as error:
            if error.is_missing:
                return None
            raise

    async def version(self, wait_s_max: float) -> str:
        match await self.call("GET", "/version", wait_s_max=wait_s_max):
            case {"Version": str(version)} if version:
                return version
        raise EngineError("what answers at DOCKER_HOST is not Docker")

    async def lack(self, wait_s_max: float) -> str:
        """Return a warning about the daemon's known shortcomings, or `""` if none is known."""
        ask = partial(self.call, "GET", wait_s_max=wait_s_max)
        lacks = []
        with suppress(EngineError, AttributeError):  # the answer may be no object
            if "Podman" in str((await ask("/version")).get("Components")):
                lacks.append("Podman is not supported: it loses output of tasks")
            if (await ask("/info")).get("MemoryLimit") is False:
                lacks.append("containers get no memory limit: Docker lacks that cgroup")
        return "; ".join(lacks)

    async def start_id(self) -> str:
        """Return a text that changes whenever the daemon starts; empty if there is none.

        The API has no such field, but each start makes the default bridge network anew.
        """
        bridge = await self.call_if_there("GET", "/networks/bridge")
        return str(bridge["Id"]) if bridge else ""

    async def pull(
        self, name: str, tag: str, auth: Auth | None, wait_s_max: float
    ) -> None:
        headers = {}
        if auth is not None:
            login = {
                "username": auth.username,
                "password": auth.password,
                "serveraddress": auth.server_address,
            }
            encoded = urlsafe_b64encode(json.dumps(login).encode())
            headers["X-Registry-Auth"] = encoded.decode()
        query = {"fromImage": name, "tag": tag}
        async with self._answer(
            "POST", "/images/create", wait_s_max, params=query, headers=headers
        ) as answer:
            # The status is sent before the download, which may still fail.
            async for line in answer.content:
                said = json.loads(line.strip() or b"{}")
                detail = said.get("errorDetail") or {}
                if text := detail.get("message") or said.get("error") or detail:
                    raise EngineError(str(text), HTTPStatus.INTERNAL_SERVER_ERROR)

    async def output(
        self, container: str, since_s: int, *, follow: bool
    ) -> AsyncIterator[list[tuple[int, bytes]]]:
        """Yield a container's log in batches of (1 for stdout or 2 for stderr, stamped line)."""
        query = {"stdout": 1, "stderr": 1, "timestamps": 1, "follow": int(follow)}
        query["since"] = since_s
        path, rest = f"/containers/{container}/logs", b""
        async with self._answer("GET", path, None, params=query) as answer:
            async for chunk in answer.content.iter_any():
                frames, rest = _frames(rest + chunk)
                yield frames

    async def attach(self, path: str, streams: Attachment) -> None:
        """Start a command in a container, and connect `streams` to it.

        The request is written by hand, because aiohttp cannot close only the sending side of a
        connection.
        """
        body = json.dumps({"Tty": streams.has_tty})
        head = (
            f"POST {path} HTTP/1.1\r\nHost: docker\r\n"
            "Connection: Upgrade\r\nUpgrade: tcp\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        try:
            async with asyncio.timeout(CALL_S_MAX):
                connected = await asyncio.to_thread(self._connect)
                await streams.open(connected, (head + body).encode())
        except OSError as error:
            reason = error.strerror or type(error).__name__
            raise EngineError(f"Docker does not answer: {reason}") from None

    def _connect(self) -> socket.socket:
        if not self._socket:
            place = urlsplit(self._url)
            address = (place.hostname, place.port or 80)
            return socket.create_connection(address, CALL_S_MAX)
        with socket.socket(socket.AF_UNIX) as connected:
            connected.settimeout(CALL_S_MAX)
            connected.connect(self._socket)
            return connected.dup()

    @asynccontextmanager
    async def _answer(
        self, method: str, path: str, wait_s_max: float | None, **more: Any
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Make a call, and yield the response.

        Each call has a new connection, since a restart of Docker would break a pooled one.
        """
        connector = (
            aiohttp.UnixConnector(self._socket)
            if self._socket
            else aiohttp.TCPConnector()
        )
        try:
            async with (
                aiohttp.ClientSession(
                    connector=failing_at_bad_chunks(connector),
                    timeout=aiohttp.ClientTimeout(),
                ) as session,
                asyncio.timeout(wait_s_max),
                session.request(
                    method, self._url + path, allow_redirects=False, **more
                ) as answer,
            ):
                if answer.status >= HTTPStatus.BAD_REQUEST:
                    text = msgspec.json.decode(
                        await _whole(answer), type=_Refusal
                    ).message
                    raise EngineError(
                        f"API error ({answer.status}): {text}", answer.status
                    )
                yield answer
        except TimeoutError:
            raise EngineError(f"Docker did not finish in {wait_s_max:g} s") from None
        except OSError as error:
            reason = error.strerror or type(error).__name__
            raise EngineError(f"Docker does not answer: {reason}") from None
        except (
            aiohttp.ClientError,
            aiohttp.http.HttpProcessingError,
            msgspec.DecodeError,
            ValueError,
        ) as error:
            # Only the kind: the text of such an error may quote the request's headers.
            kind = type(error).__name__
            raise EngineError(f"Docker gave no whole answer: {kind}") from None


def _frames(content: bytes) -> tuple[list[tuple[int, bytes]], bytes]:
    """Return the whole frames of multiplexed output, and the rest."""
    frames, at = [], 0
    while len(content) - at >= _HEADER.size:
        stream, size = _HEADER.unpack_from(content, at)
        if size > FRAME_BYTES_MAX:
            raise EngineError("Docker sent output in an unknown format")
        if (end := at + _HEADER.size + size) > len(content):
            break
        frames.append((stream, content[end - size : end]))
        at = end
    return frames, content[at:]


async def _whole(answer: aiohttp.ClientResponse) -> bytes:
    content = bytearray()
    async for chunk in answer.content.iter_any():
        content += chunk
        if len(content) > ANSWER_BYTES_MAX:
            raise EngineError(f"Docker's answer has over {ANSWER_BYTES_MAX} bytes")
    return bytes(content)
