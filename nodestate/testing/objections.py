"""Collects the servers' objections to a tool's requests in a run without faults, for the report.

An objection is a refusal or a warning header. Reports end up in the logs of CI, so an objection has
nothing that may be a secret: no query, no answer in JSON (the answer to a variable's conflict has
its items), and no value that an error quotes.
"""

import re
import zlib
from http import HTTPStatus
from typing import Final, NamedTuple

from nodestate.client.messages import WARNING_HEADER
from nodestate.errors import NodestateError
from nodestate.testing.proxy import Exchange
from nodestate.wire.problems import SHORTEST_BODIES

OBJECTIONS_MAX: Final = 50
ANSWER_BYTES_MAX: Final = 64 << 10
ERROR_CHARACTERS_MAX: Final = 200

_INVALID: Final = (400, 405)
_HEAD: Final = re.compile(rb"(?s)HTTP/1\.[01] (?!100)(\d{3}).*?\r\n\r\n")
_WARNING: Final = re.compile(rf"(?im)^{WARNING_HEADER}: *(.*)\r")
_NEED: Final = re.compile(r"(?im)^x-nodestate-need: *(.*)\r")
_LENGTH: Final = re.compile(r"(?im)^content-length: *(\d+)")
_PLAIN_TEXT: Final = re.compile(r"(?im)^content-type: *text/plain")
_GZIPPED: Final = re.compile(r"(?im)^content-encoding: *gzip")
_QUOTED: Final = re.compile(r"""(?:"|(?<!\w)')(?:.*["'](?!\w)|.*)""")
"""Matches from the first quote to the last, because not every error escapes quotes in a value."""
_UUID: Final = re.compile(r"(?i)[0-9a-f]{8}-[0-9a-f]{4}[0-9a-f-]*")
"""Matches a UUID, even one whose end an error message has cut off.

Every secret that the servers make is a UUID.
"""
_PATH_WITH_PUBLIC_ID: Final = re.compile(
    r"/v1/(node|allocation|evaluation|deployment)/[0-9a-f-]{36}"
)


class DeniedError(NodestateError):
    """The tool's token does not permit a request of a run without faults.

    This is no `CannotJudgeError`, after which the search may go on in a plainer scene: a
    capability that the tool needs only beside running work is missing all the same.
    """


class _Answer(NamedTuple):
    status: int
    warnings: list[str]
    error: str
    need: str
    """The capability that the token lacks, if the answer names one."""


class Objections:
    """Collects the refusals and warnings that the tool's requests get in one run.

    Requests that differ only in ids count once.
    """

    def __init__(self) -> None:
        self._mistakes: dict[str, str] = {}
        self._refused_writes: dict[str, str] = {}
        self._denials: dict[str, str] = {}
        self._has_written = False

    def follow(self, exchange: Exchange, *, is_write: bool) -> None:
        """Read the answer to a request while the answer passes the proxy."""
        start = bytearray()

        def read(piece: bytes) -> None:
            start.extend(piece)
            answer = _answer_in(bytes(start), has_body=exchange.method != "HEAD")
            if answer is not None:
                self._note(exchange, answer, is_write=is_write)
            if answer is not None or len(start) > 2 * ANSWER_BYTES_MAX:
                exchange.on_piece = None

        exchange.on_piece = read

    def sentences(self) -> list[str]:
        texts = sorted(self._mistakes.values())
        # If any write has succeeded, the tool may have expected the refusals, such as a 404 or 409.
        if not self._has_written:
            texts += self._refused_writes.values()
        if len(texts) > OBJECTIONS_MAX:
            texts[OBJECTIONS_MAX:] = ["the servers objected to further requests"]
        return texts

    def expect_no_denial(self) -> None:
        """Raise `DeniedError` if a request got 403, whatever the tool has made of that."""
        if self._denials:
            lines = "".join(f"\n  {one}" for one in self._denials.values())
            raise DeniedError(
                f"without any fault, the servers deny the command permission:{lines}"
            )

    def _note(self, exchange: Exchange, answer: _Answer, *, is_write: bool) -> None:
        for warning in answer.warnings:
            _keep(self._mistakes, exchange, f"got the warning: {warning}")
        refusal = f"got {answer.status}: {answer.error}".removesuffix(": ")
        if answer.status == HTTPStatus.FORBIDDEN:
            _keep(
                self._denials,
                exchange,
                f"needs {answer.need}" if answer.need else refusal,
            )
        if answer.status in _INVALID:
            _keep(self._mistakes, exchange, refusal)
        elif is_write and answer.status >= 400:
            _keep(self._refused_writes, exchange, refusal)
        elif is_write:
            self._has_written = True


def _keep(kept: dict[str, str], exchange: Exchange, predicate: str) -> None:
    if len(kept) > OBJECTIONS_MAX:
        return
    public = _PATH_WITH_PUBLIC_ID.match(exchange.path)
    shown = public[0] if public else ""
    rest = _UUID.sub("<id>", f"{exchange.path.removeprefix(shown)} {predicate}")
    text = "".join(filter(str.isprintable, f"{exchange.method} {shown}{rest}"))
    kept.setdefault(_UUID.sub("", text), text)


def _answer_in(start: bytes, *, has_body: bool) -> _Answer | None:
    """Return the answer that begins with these bytes, or `None` if more bytes are needed."""
    found = _HEAD.search(start)
    if found is None:
        return None
    head = found[0].decode("latin-1")
    answer = _Answer(
        int(found[1]), _WARNING.findall(head), "", "".join(_NEED.findall(head))
    )
    length = _LENGTH.search(head)
    if answer.status < 400 or not (has_body and length and _PLAIN_TEXT.search(head)):
        return answer
    byte_count = min(int(length[1]), ANSWER_BYTES_MAX)
    body = start[found.end() :][:byte_count]
    if len(body) < byte_count:
        return None
    if _GZIPPED.search(head):
        body = zlib.decompressobj(zlib.MAX_WBITS | 16).decompress(
            body, ANSWER_BYTES_MAX
        )
    line = " ".join(body.decode(errors="replace").split())
    error, examples, _ = line.partition(f"; {SHORTEST_BODIES}")
    masked = _QUOTED.sub('"…"', error)[:ERROR_CHARACTERS_MAX]
    return answer._replace(error=masked + examples)
