"""Parses parameters, headers and bodies, with Nomad's order of checks and error texts."""

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from hashlib import sha256
from typing import Any, Final
from urllib.parse import unquote_plus, unquote_to_bytes

import msgspec
from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from multidict import CIMultiDictProxy, istr

from nodestate.config.settings import CONSISTENT_READS, ServerConfig
from nodestate.errors import RequestError
from nodestate.formats.texts import BYTE_ORDER_MARK, json_fault
from nodestate.model.decoding import misfit_text
from nodestate.model.encoding import MSGPACK
from nodestate.model.job import DEFAULT_NAMESPACE
from nodestate.model.namespace import NAMESPACE_PATTERN
from nodestate.model.text import excerpt, parse_bool, parse_duration_ns
from nodestate.server.api.replies import waits_to_be_asked
from nodestate.server.calls.options import (
    ALL_NAMESPACES,
    CONSISTENT_READ,
    NO_SUCH_REGION,
    PLAIN_READ,
    STALE_READ,
    Query,
    ReadOptions,
)
from nodestate.server.calls.problems import too_large
from nodestate.wire.events import OLDEST, Position, parse_position
from nodestate.wire.nodes import INDEX_CLUSTER_HEADER, REASON_CHARACTERS_MAX
from nodestate.wire.problems import Problem, ProblemError

# Query parameters: split, decoded, and validated in the same order as in Nomad.

INVALID_WAIT: Final = "Invalid wait time"
INVALID_INDEX: Final = "Invalid index"
INVALID_CAS: Final = "Error parsing cas value: expected an index"
NO_SWITCH: Final = "Expect `true` or `false` for `{name}` query string parameter"
ONE_NAMESPACE: Final = "namespace must be one, only lists take *"
INDEX_MAX: Final = (1 << 64) - 1

DOUBLED_SLASHES: Final = re.compile("//+")
"""Matches repeated slashes in a path, which clients send if their base URL ends in a slash."""
_BROKEN_PERCENT: Final = re.compile("%(?![0-9A-Fa-f]{2})")
STALE_QUERIES: Final = frozenset({"stale", "stale=", "stale=true"})
"""Query strings that ask for a stale read and nothing else, as clients write them."""


def bare_read(config: ServerConfig) -> ReadOptions:
    """Return the `ReadOptions` of a read that has no parameters."""
    is_consistent = config.read_consistency == CONSISTENT_READS
    return CONSISTENT_READ if is_consistent else PLAIN_READ


def parse_query(text: str) -> Query:
    """Parse a query string; a repeated name keeps its first value.

    `request_check` refuses the pairs that are left out here.
    """
    found: dict[str, str] = {}
    for part in text.split("&"):
        if pair := pair_of(part):
            found.setdefault(*pair)
    return found


def values_of(query_text: str, name: str) -> tuple[str, ...]:
    """Return all values of a repeated parameter, in order."""
    pairs = filter(None, map(pair_of, query_text.split("&")))
    return tuple(value for key, value in pairs if key == name)


def pair_of(text: str) -> tuple[str, str] | None:
    """Decode `name=value`; `None` if it is empty, or has a `;` or a stray `%`, as in Go."""
    if not text or ";" in text or _BROKEN_PERCENT.search(text):
        return None
    name, _, value = text.partition("=")
    return _decoded(name), _decoded(value)


def _decoded(text: str) -> str:
    return unquote_plus(text, errors="surrogateescape")


def read_flag(query: Query, name: str) -> bool:
    """Say whether a flag is on; `request_check` has refused a bare flag that needs a value."""
    text = query.get(name)
    if text is None:
        return False
    value = True if text == "" else parse_bool(text)
    if value is None:
        raise RequestError(NO_SWITCH.format(name=name))
    return value


def parse_read_options(query: Query, config: ServerConfig) -> ReadOptions:
    """Parse `wait`, then `index`, then the consistency flags."""
    wait_s = _parse_wait(query.get("wait", ""), config)
    index = parse_index(query.get("index", ""))
    mode = read_mode(query, config)
    return ReadOptions(index, wait_s, mode.is_stale, mode.is_consistent)


def read_mode(query: Query, config: ServerConfig) -> ReadOptions:
    """Return the `ReadOptions` that `stale` and `consistent` ask for."""
    is_stale = read_flag(query, "stale")
    mode = bare_read(config)
    if "consistent" in query:
        mode = CONSISTENT_READ if read_flag(query, "consistent") else PLAIN_READ
        if is_stale and mode.is_consistent:
            raise RequestError("`stale` and `consistent` exclude each other")
    return STALE_READ if is_stale else mode


def check_region(query: Query, config: ServerConfig) -> None:
    """Refuse a request for another region."""
    if query.get("region", "") not in {"", config.region}:
        raise RequestError(NO_SUCH_REGION)


def read_namespace(query: Query, *, may_be_all: bool = False) -> str:
    """Return the request's namespace, by default `default`; lists may take `*`."""
    text = query.get("namespace", "") or DEFAULT_NAMESPACE
    if text == ALL_NAMESPACES:
        if may_be_all:
            return text
        raise RequestError(ONE_NAMESPACE)
    check_namespace(text)
    return text


def check_namespace(name: str) -> None:
    """Refuse an invalid namespace name."""
    if NAMESPACE_PATTERN.fullmatch(name) is None:
        shown = excerpt(name)
        raise RequestError(
            f"invalid namespace {shown}: a name has 1 to 128 of a-z, A-Z, 0-9 and -"
        )


def _parse_wait(text: str, config: ServerConfig) -> float:
    """Return the wait, capped at the limit; the default if it is missing or not positive."""
    if not text:
        return config.blocking_wait_s_default
    try:
        duration_ns = parse_duration_ns(text)
    except ValueError:
        raise RequestError(INVALID_WAIT) from None
    if duration_ns <= 0:
        return config.blocking_wait_s_default
    return min(duration_ns / 1e9, config.blocking_wait_s_max)


def read_cas(query: Query) -> int | None:
    """Parse `?cas`; `None` makes the write unconditional."""
    text = query.get("cas")
    if text is None:
        return None
    if not text:  # as from `?cas=$INDEX` in a shell, with the variable unset
        raise RequestError(INVALID_CAS)
    try:
        return parse_index(text)
    except RequestError:
        raise RequestError(INVALID_CAS) from None


def parse_index(text: str) -> int:
    """Parse a log index; an empty text gives 0."""
    if not text:
        return 0
    if not (text.isascii() and text.isdigit()):
        raise RequestError(INVALID_INDEX)
    # Check the length first: int() takes quadratic time.
    digits = text.lstrip("0") or "0"
    if len(digits) > len(str(INDEX_MAX)) or int(digits) > INDEX_MAX:
        raise RequestError(INVALID_INDEX)
    return int(digits)


def read_position(query: Query) -> Position | None:
    """Return the position in the parameter `after`, or `None` if there is no such parameter."""
    text = query.get("after")
    try:
        return None if text is None else parse_position(text or OLDEST)
    except ValueError as error:
        raise RequestError(str(error)) from None


# Request bodies: read within limits, and parsed as exactly one JSON value in valid Unicode.
#
# Of a key that is repeated exactly, the last value counts, since the decoder does not show the
# others. `model.decoding` turns the parsed value into a struct.

BODY_S_MAX: Final = 10.0
"""How long a body may take to arrive; for a streamed upload, each piece."""
BODY_LENGTH: Final = "the length of the body in bytes"

PARTS_MAX: Final = 250_000
"""About how many JSON values a body may have, since parsing blocks the event loop. In the largest
batch of registrations, this allows 500 values for each node."""

_CONTENT_ENCODING: Final = istr("Content-Encoding")
_READ_AHEAD: Final = web.RequestKey("read_ahead", bytes)
_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
_BEFORE_VALUE: Final = b",{["
_BYTE_ORDER_MARK: Final = BYTE_ORDER_MARK.encode()
_JSON: Final = msgspec.json.Decoder()


# Reading


async def read_body(request: web.BaseRequest, *, setting: str, limit: int) -> bytes:
    """Return the whole body; refuse one that is encoded, too large or too slow."""
    _check_encoding(request)
    content = request.content
    try:
        if content.is_eof():
            # Usually the whole body has arrived: read it without a task switch.
            body = content.read_nowait() or request.get(_READ_AHEAD, b"")
        else:
            _check_length(request, setting, limit)
            _say_continue(request)
            body = await _read_slowly(request, limit)
    except _FAULTS as error:
        raise _fault(error) from None
    if len(body) > limit:
        raise too_large(BODY_LENGTH, setting, limit)
    return body


@asynccontextmanager
async def read_ahead(
    request: web.BaseRequest,
    check: Callable[[bytearray], None],
    *,
    setting: str,
    limit: int,
) -> AsyncIterator[None]:
    """Read the body, which `read_body` then returns inside the block.

    After each piece, `check` gets all that has arrived, and may refuse the body by raising.
    """
    arrived = bytearray()
    try:
        async with asyncio.timeout(BODY_S_MAX):
            async for piece in read_pieces(request, setting=setting, limit=limit):
                arrived += piece
                check(arrived)
        request[_READ_AHEAD] = bytes(arrived)
    except TimeoutError as error:
        raise _fault(error) from None
    finally:
        arrived.clear()
    try:
        yield
    finally:
        # Free the body, because an idle connection may keep its last request alive.
        del request[_READ_AHEAD]


async def read_pieces(
    request: web.BaseRequest, *, setting: str, limit: int
) -> AsyncIterator[bytes]:
    """Yield a body in pieces as it arrives, with the checks of `read_body`."""
    _check_encoding(request)
    _check_length(request, setting, limit)
    _say_continue(request)
    byte_count = 0
    while not request.content.at_eof():
        try:
            async with asyncio.timeout(BODY_S_MAX):
                piece = await _read_piece(request)
        except _FAULTS as error:
            raise _fault(error) from None
        byte_count += len(piece)
        if byte_count > limit:
            raise too_large(BODY_LENGTH, setting, limit)
        if piece:
            yield piece


def _check_encoding(request: web.BaseRequest) -> None:
    encoding = request.headers.get(_CONTENT_ENCODING)
    if encoding and encoding.strip().lower() not in {"", "identity"}:
        text = "Content-Encoding of a request must be identity"
        raise ProblemError(Problem(415, text, closes=True))


def _check_length(request: web.BaseRequest, setting: str, limit: int) -> None:
    if (request.content_length or 0) > limit:
        raise too_large(BODY_LENGTH, setting, limit)


_FAULTS: Final = (TimeoutError, web.RequestPayloadError, HttpProcessingError)


def _fault(error: Exception) -> ProblemError:
    """Return the error for a body that timed out or is malformed."""
    if isinstance(error, TimeoutError):
        text = f"the body did not arrive within {BODY_S_MAX:.0f} s"
        return ProblemError(Problem(408, text, closes=True))
    text = "the body's transfer encoding is malformed"
    return ProblemError(Problem(400, text, closes=True))


def _say_continue(request: web.BaseRequest) -> None:
    """Send `100 Continue` if the client expects it."""
    if waits_to_be_asked(request) and request.transport is not None:
        request.transport.write(_CONTINUE)


async def _read_slowly(request: web.BaseRequest, limit: int) -> bytes:
    """Read until the body ends or is over the limit."""
    pieces = bytearray()
    async with asyncio.timeout(BODY_S_MAX):
        while not request.content.at_eof() and len(pieces) <= limit:
            pieces += await _read_piece(request)
    return bytes(pieces)


async def _read_piece(request: web.BaseRequest) -> bytes:
    # If the client left before its request's turn, aiohttp would raise a `RuntimeError`.
    if request.transport is None and not request.content.is_eof():
        raise ConnectionResetError("the client left before the end of the body")
    return await request.content.readany()


# Parsing


def parse_body(body: bytes) -> Any:
    """Parse a JSON body, which may begin with a byte-order mark; `RequestError` if it is bad."""
    if len(body) > PARTS_MAX and _has_too_many_values(body):
        raise too_large("the number of values in the body", "PARTS_MAX", PARTS_MAX)
    body = body.removeprefix(_BYTE_ORDER_MARK)
    try:
        return _JSON.decode(body)
    except (msgspec.DecodeError, RecursionError, UnicodeError) as error:
        raise RequestError(_why_malformed(body, error)) from None


def _has_too_many_values(body: bytes) -> bool:
    """Say whether a body has over `PARTS_MAX` commas and opening brackets outside its strings."""
    if sum(map(body.count, _BEFORE_VALUE)) <= PARTS_MAX:
        return False  # as most large bodies, which are spared the slower count
    without_escapes = body.replace(b"\\\\", b"").replace(b'\\"', b"")
    # A value and its key have at most four quotes, so a body with more is over the limit anyway.
    pieces = without_escapes.split(b'"', 4 * PARTS_MAX)
    outside_strings = b"".join(pieces[::2])
    return sum(map(outside_strings.count, _BEFORE_VALUE)) > PARTS_MAX


def _why_malformed(body: bytes, error: Exception) -> str:
    """Return the text for the decoder's error. It quotes nothing: the body may have secrets."""
    if isinstance(error, UnicodeError) or b"\0" in body:  # as UTF-16 has
        return misfit_text("", "bytes that are not text in UTF-8", "JSON in UTF-8")
    if isinstance(error, RecursionError):
        return misfit_text("", "lists and objects nested too deeply", "fewer")
    return f"request body is not one JSON value: {json_fault(body, error)}"


# Idempotency keys: a write that is repeated with the same key is applied once.
#
# A fingerprint ties a key to one request. It covers the path, the parameters, the body and
# the token, which may be the node's secret that the body omits. It leaves out parameters
# that only affect the answer (`_IGNORED`).

IDEMPOTENCY_KEY: Final = istr("Idempotency-Key")
REASON: Final = istr("X-Nodestate-Reason")
INVALID_KEY: Final = "Idempotency-Key must be 1 to 255 visible ASCII characters, once"
REPLAYED: Final = b"Idempotency-Replayed: true\r\n"

_METHOD: Final = b"PUT"  # and POST, which means the same everywhere
_IGNORED: Final = frozenset(
    {"consistent", "index", "pretty", "region", "stale", "wait"}
)
_KEY: Final = re.compile("[!-~]{1,255}")


def read_reason(headers: CIMultiDictProxy[str]) -> str:
    """Return the `X-Nodestate-Reason` header, decoded as UTF-8.

    Percent escapes are decoded too, because a browser has no other way to send UTF-8 in a header.
    """
    sent = _bytes(headers[REASON])
    try:
        reason = unquote_to_bytes(sent).decode()
    except UnicodeDecodeError:  # not meant as escapes, as in `90%full`
        reason = sent.decode(errors="replace")
    if len(reason) > REASON_CHARACTERS_MAX:
        raise RequestError(
            f"{REASON} has {len(reason)} characters, at most {REASON_CHARACTERS_MAX} are"
            " allowed"
        )
    return reason


def is_from_our_client(headers: Mapping[str, str]) -> bool:
    """Say whether the headers are those of `nodestate.client`.

    That client sends no `User-Agent` that names it, so other headers have to identify it.
    """
    return "Accept" in headers and headers.get(INDEX_CLUSTER_HEADER) == "*"


def read_key(headers: CIMultiDictProxy[str]) -> str:
    """Return the `Idempotency-Key`, "" if there is none."""
    if IDEMPOTENCY_KEY not in headers:
        return ""
    values = headers.getall(IDEMPOTENCY_KEY)
    if len(values) != 1:
        raise RequestError(INVALID_KEY)
    return checked_key(values[0])


def checked_key(key: str) -> str:
    if not _KEY.fullmatch(key):
        raise RequestError(INVALID_KEY)
    return key


def fingerprint(
    path: str, query: Mapping[str, str], *, token: str, content: bytes
) -> bytes:
    """Return the SHA-256 of what a request asks for."""
    asked = [
        _METHOD,
        _bytes(DOUBLED_SLASHES.sub("/", path).removesuffix("/")),
        [
            (_bytes(name), _bytes(value))
            for name, value in sorted(query.items())
            if name not in _IGNORED
        ],
        _bytes(token),
    ]
    # MessagePack is self-delimiting, so the body cannot be mistaken for part of `asked`.
    digest = sha256(MSGPACK.encode(asked))
    digest.update(content)
    return digest.digest()


def _bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")
