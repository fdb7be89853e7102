"""The errors that only HTTP requests can have: a wrong path, a wrong method, or bad syntax."""

import re
from typing import Final

from aiohttp.http_exceptions import (
    BadHttpMessage,
    BadHttpMethod,
    BadStatusLine,
    InvalidHeader,
    InvalidURLError,
    LineTooLong,
    TransferEncodingError,
)

from nodestate.model.text import LONG_SHOWN_MAX
from nodestate.wire.problems import Problem

INVALID_METHOD: Final = "Invalid method"
EMPTY_BODY: Final = "Request body is empty"
TOO_MANY_HEADERS: Final = "Too many headers"
"""The message of aiohttp's parser for too many headers."""
HEADERS_MAX: Final = 128

_SINGLE_HEADERS: Final = (
    "Content-Length", "Content-Location", "Content-Range", "Content-Type", "ETag", "Host",
    "Max-Forwards", "Server", "Transfer-Encoding", "User-Agent",
)  # fmt: skip
_BAD_CHUNK: Final = "a chunk of the body has a wrong size, extension or line end"
_BAD_LENGTH: Final = "the header Content-Length is not a valid number"
_BAD_METHOD: Final = "the request line does not begin with a known method and a URL"
_BAD_URL: Final = "the URL is invalid: percent-encode what is not visible ASCII"
_CAUSES: Final[tuple[tuple[type[BadHttpMessage], str, str], ...]] = (
    (InvalidURLError, "", _BAD_URL),
    (TransferEncodingError, "", _BAD_CHUNK),
    (BadHttpMethod, "Received HTTPS", "this is TLS, but the port speaks plain HTTP"),
    (BadHttpMethod, "", _BAD_METHOD),
    (BadStatusLine, r"Bad status line:\s+Invalid method", _BAD_METHOD),
    (
        BadStatusLine,
        "",
        "the request line has a space in its URL, or does not end in the version"
        " HTTP/1.1 and CRLF",
    ),
    (InvalidHeader, "[^:]*: 'Content-Length'", _BAD_LENGTH),
    (
        InvalidHeader,
        "[^:]*: 'Sec-WebSocket-Key1'",
        "the header Sec-WebSocket-Key1 is obsolete",
    ),
    (InvalidHeader, "", "a header has an invalid name or value, or no colon"),
    (
        BadHttpMessage,
        "Pause on PRI",
        "the version is HTTP/2, but the port speaks HTTP/1.1",
    ),
    (BadHttpMessage, "Missing 'Host'", "the header Host is missing"),
    *(
        (BadHttpMessage, f"Duplicate '?{name}", f"the header {name} is repeated")
        for name in _SINGLE_HEADERS
    ),
    (
        BadHttpMessage,
        "[^:]* can't be present with",
        "the headers Content-Length and Transfer-Encoding cannot be used together",
    ),
    (BadHttpMessage, "[^:]*Content-Length", _BAD_LENGTH),
    (
        BadHttpMessage,
        "[^:]*Transfer-Encoding",
        "the header Transfer-Encoding must be chunked",
    ),
    (BadHttpMessage, "[^:]*chunk", _BAD_CHUNK),
    (
        BadHttpMessage,
        "Data after",
        "more data follows a request with Connection: close",
    ),
    (
        BadHttpMessage,
        "Invalid header value",
        "a header's value has a control character",
    ),
    (BadHttpMessage, "Invalid header", "a header has an invalid name, or no colon"),
    (
        BadHttpMessage,
        "Unexpected (white)?space",
        "a header's line begins with white space",
    ),
    (
        BadHttpMessage,
        r"[^:]*\b(CR|LF|CRLF)\b",
        "the request line or a header does not end in CRLF",
    ),
)
"""Maps the errors of aiohttp's C and Python parsers to our own texts.

Each row has an exception class, a pattern for the start of its message, and our text. The first
match counts. The rest of a message quotes the request, which may hold a token. So no text is taken
from the message, and no pattern reads past the colon that ends the parser's own words.
"""


def no_such_path(path: str) -> Problem:
    """Return the 404 for an unknown path."""
    return Problem(404, f"no such path: {path[:LONG_SHOWN_MAX]}")


def wrong_method(allowed: bytes) -> Problem:
    """Return the answer for a method that the path does not have."""
    return Problem(405, INVALID_METHOD, b"Allow: %b\r\n" % allowed)


def malformed(error: BaseException | None) -> Problem:
    """Return the answer to a malformed request, without echoing any of it."""
    if isinstance(error, LineTooLong):
        text = "the request line or a header is too long (header_bytes_max)"
        return Problem(431, text, closes=True)
    if type(error) is BadHttpMessage and error.message.startswith(TOO_MANY_HEADERS):
        return Problem(431, f"more than {HEADERS_MAX} headers", closes=True)
    return Problem(400, f"malformed request: {_cause_of(error)}", closes=True)


def _cause_of(error: BaseException | None) -> str:
    for kind, start, text in _CAUSES:
        if isinstance(error, kind) and re.match(start, error.message, re.IGNORECASE):
            return text
    return "this is not HTTP/1.1"
