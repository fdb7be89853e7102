"""Decode users' files, standard input and request bodies.

A byte-order mark is skipped. Only UTF-8 is accepted, except in key files. Errors give line and
column.
"""

import json
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

import msgspec

from nodestate.errors import TextError

FILE_BYTES_MAX: Final = 1 << 20
"""The default limit on the size of an input file; it equals a server's default for a request
body."""
BYTE_ORDER_MARK: Final = "\ufeff"
SAVED_AS_UTF16: Final = "is in UTF-16: save it as UTF-8"
PIPE_READ_ONCE: Final = (
    "a pipe can be read only once, and that is not enough: save it to a file first"
)
NO_COMMENTS: Final = "a comment, which JSON does not have"

_WHITE_SPACE: Final = " \t\n\r"
_EXPECTED: Final = {
    "Expecting value": "a JSON value",
    "Expecting property name enclosed in double quotes": "a key in double quotes",
    "Expecting ':' delimiter": "a colon",
    "Expecting ',' delimiter": "a comma or the end of the list or object",
    "Extra data": "the end",
    "Illegal trailing comma before end of object": "a key in double quotes",
    "Illegal trailing comma before end of array": "a JSON value",
    "Unterminated string starting at": "a string with a closing quote",
}


class Misfit(NamedTuple):
    """A syntax error: where, what was found, and what was expected."""

    place: str
    found: str
    expected: str


def read_text(
    path: Path, *, bytes_max: int = FILE_BYTES_MAX, may_be_empty: bool = False
) -> str:
    """Return the text of a file; `TextError` names the file and what is wrong with it."""
    try:
        with path.open("rb") as file:
            content = file.read(bytes_max + 1)
    except OSError as error:
        raise TextError(f"{path}: cannot be read: {error.strerror}") from error
    if may_be_empty and not content.removeprefix(BYTE_ORDER_MARK.encode()).strip():
        return ""
    return decode_text(content, str(path), bytes_max=bytes_max)


def is_pipe(path: Path) -> bool:
    """Say whether `path` is a pipe or a socket.

    The file is not opened, since opening a pipe would wait for a writer.
    """
    try:
        mode = path.stat().st_mode
    except OSError:
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def decode_text(content: bytes, name: str, *, bytes_max: int = FILE_BYTES_MAX) -> str:
    """Decode non-empty UTF-8; `name` identifies the input in errors."""
    if len(content) > bytes_max:
        raise TextError(f"{name}: is larger than {bytes_max} bytes")
    if is_utf16(content):
        raise TextError(f"{name}: {SAVED_AS_UTF16}")
    try:
        text = content.decode("utf-8").removeprefix(BYTE_ORDER_MARK)
    except UnicodeDecodeError as error:
        before = content[: error.start].decode("utf-8").removeprefix(BYTE_ORDER_MARK)
        where = place_of(before, len(before))
        raise TextError(f"{name}: {where}: is not UTF-8: save it as that") from error
    if not text.strip():
        raise TextError(f"{name}: is empty")
    return text


def is_utf16(content: bytes) -> bool:
    """Detect UTF-16 by its byte-order mark, or a zero in the first two bytes."""
    first = content[:2]
    return first in {b"\xff\xfe", b"\xfe\xff"} or (len(first) == 2 and 0 in first)


def ascii_of(content: bytes) -> bytes:
    """Return ASCII text without byte-order marks, and without the zero bytes of UTF-16.

    This is for key files. A copy that was saved by an editor, or appended to another file, must not
    be refused or misread.
    """
    return content.translate(None, b"\0\xef\xbb\xbf\xfe\xff")


def key_words(content: bytes) -> list[bytes]:
    """Split a keyring file into words; a base64 key ends at `=`, even if no line end follows."""
    return ascii_of(content).replace(b"=", b"= ").split()


def decode_json(text: str, name: str) -> Any:
    """Parse JSON; `name` identifies the input in errors."""
    try:
        return parse_json(text)
    except TextError as error:
        raise TextError(f"{name}: {error}") from None


def parse_json(text: str) -> Any:
    """Parse JSON, or raise a `TextError` that says where and why."""
    try:
        return msgspec.json.decode(text)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        try:
            _STRICT.decode(text)
        except json.JSONDecodeError as fault:
            where, found, expected = json_misfit(fault)
            raise TextError(f"{where}: found {found}, expected {expected}") from None
        except (RecursionError, ValueError):
            pass
        reason, _, position = str(error).partition(" (byte ")
        if position:
            before = text.encode()[: int(position.removesuffix(")"))].decode()
            reason = f"{place_of(text, len(before))}: {reason}"
        raise TextError(reason) from error


def json_misfit(error: json.JSONDecodeError) -> Misfit:
    """Translate a JSON syntax error into plain words."""
    text, position = error.doc, error.pos
    if error.msg == "Unterminated string starting at":
        position = len(text)
    elif error.msg.startswith("Illegal trailing comma"):
        position = _next_word(text, position + 1)
    else:
        position = _next_word(text, position)
    found = repr(text[position]) if position < len(text) else "the end"
    if text.startswith(("//", "/*", "#"), position):
        found = NO_COMMENTS
    return Misfit(
        place_of(text, position), found, _EXPECTED.get(error.msg, "valid JSON")
    )


def _next_word(text: str, position: int) -> int:
    while position < len(text) and text[position] in _WHITE_SPACE:
        position += 1
    return position


def place_of(text: str, position: int) -> str:
    """Return a position as line and column, counted from 1."""
    line = text.count("\n", 0, position) + 1
    column = position - text.rfind("\n", 0, position)
    return f"line {line}, column {column}"


def _refuse_constant(word: str) -> NoReturn:
    raise ValueError(word)


_STRICT: Final = json.JSONDecoder(parse_constant=_refuse_constant)


def setting_in(environment: Mapping[str, str], name: str) -> str:
    """Return the environment variable `NODESTATE_<name>`, or else `NOMAD_<name>`, or else ""."""
    return environment.get(f"NODESTATE_{name}") or environment.get(f"NOMAD_{name}", "")


def common_length(text: str, other: str) -> int:
    """Return how many characters two texts share at their start."""
    for length, (one, two) in enumerate(zip(text, other, strict=False)):
        if one != two:
            return length
    return min(len(text), len(other))
