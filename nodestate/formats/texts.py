"""Decode users' files, standard input and request bodies.

A file is in UTF-8, or in UTF-16 if a byte-order mark says so. No encoding is guessed, since nearly
any bytes pass for a code page such as Windows-1252. Errors give line and column.
"""

import re
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec
lazy import webencodings

from nodestate.errors import TextError

FILE_BYTES_MAX: Final = 1 << 20
"""The default limit on the size of an input file; it equals a server's default for a request
body."""
BYTE_ORDER_MARK: Final = "\ufeff"
PIPE_READ_ONCE: Final = (
    "a pipe can be read only once, and that is not enough: save it to a file first"
)

_JSON_FAULT: Final = re.compile(r"JSON is malformed: (.*) \(byte ([0-9]+)\)")
_LAST_SURROGATE: Final = re.compile(rb"(?is)\\ud[89ab]..[^\\].{0,4}\Z")
"""Matches half of a surrogate pair that is too near the end for the other half to fit."""


def read_text(
    path: Path, *, bytes_max: int = FILE_BYTES_MAX, may_be_empty: bool = False
) -> str:
    """Return the text of a file; `TextError` names the file and what is wrong with it."""
    try:
        with path.open("rb") as file:
            content = file.read(bytes_max + 1)
    except OSError as error:
        raise TextError(f"{path}: cannot be read: {error.strerror}") from error
    return decode_text(
        content, str(path), bytes_max=bytes_max, may_be_empty=may_be_empty
    )


def is_pipe(path: Path) -> bool:
    """Say whether `path` is a pipe or a socket.

    The file is not opened, since opening a pipe would wait for a writer.
    """
    try:
        mode = path.stat().st_mode
    except OSError:
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def decode_text(
    content: bytes,
    name: str,
    *,
    bytes_max: int = FILE_BYTES_MAX,
    may_be_empty: bool = False,
) -> str:
    """Return `text_of(content)` if its size is right; `name` identifies the input in errors."""
    if len(content) > bytes_max:
        raise TextError(f"{name}: is larger than {bytes_max} bytes")
    try:
        text = text_of(content)
    except TextError as error:
        raise TextError(f"{name}: {error}") from None
    if not text.strip() and not may_be_empty:
        raise TextError(f"{name}: is empty")
    return text


def text_of(content: bytes, remedy: str = "save it as UTF-8") -> str:
    """Return a file's text without its byte-order mark, or raise a `TextError` with `remedy`."""
    text: str
    try:
        text, _ = webencodings.decode(content, "utf-8", errors="strict")
    except UnicodeDecodeError as error:
        before = error.object[: error.start].decode(error.encoding)
        where = place_of(before, len(before))
        raise TextError(f"{where}: is not {error.encoding.upper()}: {remedy}") from None
    # UTF-16 without a mark passes for UTF-8, with a zero beside each letter. So does the line that
    # PowerShell's `>>` adds to a file.
    if "\0" in text:
        where = place_of(text, text.index("\0"))
        raise TextError(f"{where}: has a zero byte, so it is not plain text: {remedy}")
    return text.lstrip(BYTE_ORDER_MARK)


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
    content = text.encode()
    try:
        return msgspec.json.decode(content)
    except (msgspec.DecodeError, RecursionError) as error:
        raise TextError(f"is not valid JSON: {json_fault(content, error)}") from None


def json_fault(content: bytes, error: Exception) -> str:
    """Return msgspec's error with line and column. It quotes nothing: JSON may have secrets."""
    reason = str(error).lower()
    if found := _JSON_FAULT.match(str(error)):
        before = content[: int(found[2])].decode(errors="replace")
        return f"{found[1]} near {place_of(before, len(before))}"
    if "truncated" in reason and _LAST_SURROGATE.search(content[-12:]):
        return "half of a utf-16 surrogate pair near the end"
    return reason


def place_of(text: str, position: int) -> str:
    """Return a position as line and column, counted from 1."""
    line = text.count("\n", 0, position) + 1
    column = position - text.rfind("\n", 0, position)
    return f"line {line}, column {column}"


def setting_in(environment: Mapping[str, str], name: str) -> str:
    """Return the environment variable `NODESTATE_<name>`, or else `NOMAD_<name>`, or else ""."""
    return environment.get(f"NODESTATE_{name}") or environment.get(f"NOMAD_{name}", "")


def common_length(text: str, other: str) -> int:
    """Return how many characters two texts share at their start."""
    for length, (one, two) in enumerate(zip(text, other, strict=False)):
        if one != two:
            return length
    return min(len(text), len(other))
