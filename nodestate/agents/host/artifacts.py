"""Download a task's artifacts over HTTP(S), check them, and put them in place.

A source, its options and its headers may hold credentials. The HTTP library quotes them in its
errors, so no error text of that library is passed on. Proxies and `.netrc` are not used.
"""

import asyncio
import hashlib
import os
import zlib
from base64 import b64encode
from collections.abc import AsyncIterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from string import punctuation
from tempfile import TemporaryFile
from threading import Event
from typing import IO, Any, Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes

import aiohttp
import msgspec
from aiohttp.http import HttpProcessingError
from multidict import CIMultiDict
from yarl import URL

from nodestate.agents.assignments import Assignment
from nodestate.agents.environment import environment_of, interpolate, node_variables
from nodestate.agents.host.launch import folder_variables
from nodestate.agents.host.supervisor import Launch
from nodestate.agents.host.threads import WRITERS
from nodestate.agents.host.tree import IN_MEMORY, SECRETS, SHARED, Access, Tree
from nodestate.agents.host.unpacking import (
    PIECE_BYTES,
    ArtifactError,
    Folder,
    Parts,
    parts_of,
    unpack,
)
from nodestate.client.chunks import failing_at_bad_chunks
from nodestate.client_tls import reason_of, shared_context
from nodestate.errors import system_reason
from nodestate.jobspec.blocks import Artifact, blocks_of
from nodestate.jobspec.sources import Source, SourceError, read_source, shown_source
from nodestate.model.job import Task
from nodestate.system.portable import exists

DOWNLOAD_BYTES_MAX: Final = 100 * 10**9
ARTIFACT_S_MAX: Final = 1800.0
"""The time limit for downloading and unpacking one artifact. This limit and `DOWNLOAD_BYTES_MAX`
are Nomad's defaults."""
CONNECT_S_MAX: Final = 30.0
REDIRECTS_MAX: Final = 10
UNPACKINGS_MAX: Final = 2
"""How many archives are unpacked at once. Unpacking has its own threads, so that the agent's other
threads stay free to serve calls."""

_DONE: Final = ".artifacts"
"""A directory with an empty marker file for each artifact that is synced to disk. A restart does
not fetch a marked artifact again."""
_GZIP_BITS: Final = 16 + zlib.MAX_WBITS
_DIGESTS: Final = {16: "md5", 20: "sha1", 32: "sha256", 64: "sha512"}

_unpackers: Final = ThreadPoolExecutor(UNPACKINGS_MAX, "unpack")


class _Checksum(NamedTuple):
    kind: str
    digest: bytes


class Artifacts:
    """Fetches the artifacts that a task still lacks.

    The task's directories must exist. The constructor reads the disk, and so blocks.
    """

    def __init__(
        self,
        assignment: Assignment,
        task: Task,
        node: Mapping[str, Any],
        launch: Launch,
    ) -> None:
        assert assignment.group is not None
        self._own = own = Path(launch["directory"])
        user, group = launch["user"], launch["group"]
        self._folder = Folder(
            own.parent, -1 if user is None else user, -1 if group is None else group
        )
        folders, secrets = folder_variables(own), launch.get("secrets", {})
        self._variables = environment_of(assignment, task, node, folders, secrets)
        self._variables |= node_variables(assignment, node, secrets)
        asked = blocks_of(assignment.as_job()).of(assignment.group, task).artifacts
        self.missing = [one for one in asked if not self._is_marked(one)]

    async def fetch(self) -> None:
        """Fetch the missing artifacts in order; `ArtifactError` says which one failed, and why.

        Once a cancelled call has ended, nothing more is written.
        """
        for artifact in self.missing:
            limit = asyncio.timeout(ARTIFACT_S_MAX)
            try:
                async with limit:
                    written = await self._fetch(artifact)
                    await WRITERS.finish(self._mark, artifact, written)
            except Exception as error:  # noqa: BLE001  another machine's bytes must not end the agent
                reason = _reason_of(error)
                if limit.expired():
                    reason = f"it took over {ARTIFACT_S_MAX:g} s (ARTIFACT_S_MAX)"
                shown = shown_source(artifact.getter_source)
                raise ArtifactError(
                    f'failed to download artifact "{shown}": {reason}'
                ) from None

    def _mark_of(self, artifact: Artifact) -> Parts:
        named = msgspec.json.encode([self._own.name, artifact], order="sorted")
        return _DONE, hashlib.sha256(named).hexdigest()

    def _is_marked(self, artifact: Artifact) -> bool:
        root, mark = self._folder.root, self._mark_of(artifact)
        return any(exists(one.joinpath(*mark)) for one in (root, root / IN_MEMORY))

    def _mark(self, artifact: Artifact, written: set[Parts]) -> None:
        tree, mark = Tree(self._folder.root), self._mark_of(artifact)
        if any(one[:2] == (self._own.name, SECRETS) for one in written):
            mark = tree.beside_secrets(*mark)
        with tree.directory(mark[:-1], Access(0o700)), tree.opened(mark, os.O_CREAT):
            pass

    async def _fetch(self, artifact: Artifact) -> set[Parts]:
        options, headers = (
            {key: interpolate(text, self._variables) for key, text in given.items()}
            for given in (artifact.getter_options or {}, artifact.getter_headers or {})
        )
        text = interpolate(artifact.getter_source, self._variables)
        source = read_source(text, options, artifact.getter_mode)
        destination = self._destination(artifact.relative_dest or "")
        if not source.archive:
            parts = destination + parts_of(source.filename)
            await self._fetch_file(source, headers, parts)
            return {parts[:-1]}
        async with WRITERS.exit_stack() as opened:
            packed = await WRITERS.finish(self._temporary_file, opened)
            await _download(source, headers, packed)
            await WRITERS.finish(packed.seek, 0)
            stop = Event()
            unpacking = _unpackers.submit(
                unpack,
                packed,
                source.archive,
                self._folder,
                destination,
                is_one_file=artifact.getter_mode == "file",
                stop=stop,
            )
            ended = asyncio.wrap_future(unpacking)
            try:
                return await asyncio.shield(ended)
            finally:
                stop.set()
                unpacking.cancel()  # if it still waits for a thread
                await asyncio.gather(ended, return_exceptions=True)

    def _temporary_file(self, opened: ExitStack) -> IO[bytes]:
        return opened.enter_context(TemporaryFile(dir=self._folder.root, prefix="."))

    async def _fetch_file(
        self, source: Source, headers: Mapping[str, str], parts: Parts
    ) -> None:
        async with WRITERS.exit_stack() as opened:
            file = await WRITERS.finish(opened.enter_context, self._folder.file(parts))
            await _download(source, headers, file)
        await WRITERS.finish(self._folder.sync, [parts[:-1]], Event())

    def _destination(self, text: str) -> Parts:
        """Return an artifact's destination as path components below the allocation's directory.

        As in Nomad, an absolute path outside the task's and the shared directory is taken as
        relative to the task's directory.
        """
        text = interpolate(text, self._variables)
        for joined in (text, f"{self._own}/{text}"):
            path = Path(os.path.normpath(joined))
            if any(map(path.is_relative_to, (self._own, self._folder.root / SHARED))):
                return path.relative_to(self._folder.root).parts
        raise ArtifactError("artifact destination path escapes alloc directory")


async def _download(source: Source, given: Mapping[str, str], file: IO[bytes]) -> None:
    checksum = _read_checksum(source.checksum)
    summed = checksum and hashlib.new(checksum.kind, usedforsecurity=False)
    credentials, _, host = source.url.netloc.rpartition("@")
    path = quote(source.url.path, safe="/%:@!$&'()*+,;=[]")
    origin = URL(f"{source.url.scheme}://{host}")
    url = URL(f"{origin}{path}?{source.url.query}", encoded=True)
    headers = CIMultiDict(given)
    # Like Go's client, decode gzip only if we asked for it, and not if the job's headers did.
    is_decoded = "Accept-Encoding" not in headers
    public = {"Accept-Encoding": headers.get("Accept-Encoding", "gzip")}
    if credentials:
        pair = unquote_to_bytes(
            credentials if ":" in credentials else f"{credentials}:"
        )
        headers.setdefault("Authorization", f"Basic {b64encode(pair).decode()}")

    def write(piece: bytes) -> None:
        file.write(piece)
        file.flush()
        if summed:
            summed.update(piece)

    async def with_headers(
        request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        """Send the job's headers only to the source's host, and never from HTTPS to HTTP.

        Any header may hold a credential. After a redirect, aiohttp alone would send most headers to
        any host, and would drop `Authorization` and `Cookie` even for another port of the same host.
        """
        if request.url.host == url.host and request.url.scheme in (url.scheme, "https"):
            request.headers.update(headers)
        return await send(request)

    context = await asyncio.to_thread(shared_context, is_lax=True)
    async with (
        aiohttp.ClientSession(
            connector=failing_at_bad_chunks(aiohttp.TCPConnector(ssl=context)),
            timeout=aiohttp.ClientTimeout(connect=CONNECT_S_MAX),
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            middlewares=[_with_quoted_url, with_headers],
            requote_redirect_url=False,
        ) as session,
        session.get(url, headers=public, max_redirects=REDIRECTS_MAX) as answer,
    ):
        if answer.status not in (200, 206):
            raise ArtifactError(f"bad response code: {answer.status}")
        size = 0
        pieces: AsyncIterator[bytes] = answer.content.iter_any()
        if is_decoded and answer.headers.get("Content-Encoding", "").lower() == "gzip":
            pieces = _gunzipped(pieces)
        async for piece in pieces:
            size += len(piece)
            if max(size, answer.content_length or 0) > DOWNLOAD_BYTES_MAX:
                raise ArtifactError(
                    f"it has over {DOWNLOAD_BYTES_MAX} bytes (DOWNLOAD_BYTES_MAX)"
                )
            await WRITERS.finish(write, piece)
    if checksum and summed and summed.digest() != checksum.digest:
        raise ArtifactError(
            f"Checksums did not match: expected {checksum.digest.hex()}, "
            f"got {summed.hexdigest()} ({checksum.kind})"
        )


async def _with_quoted_url(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Send a request with spaces and other illegal characters in its URL percent-encoded.

    A redirect's URL may have such characters. Nothing else is changed, since the URL may be signed.
    """
    text = quote(str(request.url), safe=punctuation, errors="surrogateescape")
    request.url = URL(text, encoded=True)
    return await send(request)


async def _gunzipped(pieces: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Decompress a gzip stream, and raise if it is truncated, which aiohttp would not notice."""
    stream = None
    async for piece in pieces:
        rest = piece
        while rest:
            if stream is None or stream.eof:
                stream = zlib.decompressobj(_GZIP_BITS)
            yield stream.decompress(rest, PIECE_BYTES)
            rest = stream.unused_data or stream.unconsumed_tail
    if stream is not None and not stream.eof:
        raise zlib.error


def _read_checksum(text: str) -> _Checksum | None:
    """Parse a checksum: `TYPE:HEX`, or only the hex digits, whose length then tells the type."""
    if not text:
        return None
    named, _, digits = text.rpartition(":")
    try:
        digest = bytes.fromhex(digits)
    except ValueError:
        digest = b""
    kind = _DIGESTS.get(len(digest))
    if kind is None or named.lower() not in ("", kind):
        kinds = ", ".join(_DIGESTS.values())
        raise ArtifactError(
            f"invalid checksum: expected TYPE:HEX, of a type in {kinds}"
        )
    return _Checksum(kind, digest)


def _reason_of(error: Exception) -> str:
    match error:
        case ArtifactError():
            return str(error)
        case SourceError():
            return f"this agent cannot fetch it: {error}"
        case aiohttp.ClientConnectorCertificateError():
            return f"certificate not accepted: {reason_of(error.certificate_error)}"
        case aiohttp.ClientSSLError():
            return f"TLS failed: {reason_of(error.os_error)}"
        case aiohttp.ClientConnectorDNSError():
            return "the name of its host cannot be resolved"
        case aiohttp.TooManyRedirects():
            return f"stopped after {REDIRECTS_MAX} redirects (REDIRECTS_MAX)"
        case aiohttp.ConnectionTimeoutError():
            return f"no connection within {CONNECT_S_MAX:g} s (CONNECT_S_MAX)"
        case OSError(errno=int()):
            return system_reason(error)
        case aiohttp.RedirectClientError():
            return "the server redirects to something that is no HTTP URL"
        case ValueError():
            return "its URL, a header or its destination is not valid"
        case aiohttp.ClientError() | HttpProcessingError() | OSError() | zlib.error():
            return "the server's answer is cut off, or is not HTTP"
        case _:
            return f"unexpected {type(error).__name__}"
