"""Parses the `NAME=value` lines that a template with `env = true` renders, as Nomad does.

A value may mix bare text, 'single quotes', "JSON strings" and a comment. Libraries for `.env` files
do not fit: they see no comment in `a#b`, and their escapes differ from JSON's.
"""

import json
import re
from typing import Final

from nodestate.errors import NodestateError

_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_./]*")
_PART: Final = re.compile(r"""[^"'#]+|'[^']*'|"(?:[^"\\]|\\.)*+\"""")
_CONTROL: Final = re.compile(r"[\x00-\x1f]")
_NO_CHARACTER: Final = re.compile(r"[\x00\ud800-\udfff]")


class EnvFileError(NodestateError):
    """A line cannot be parsed. The message does not quote the line, which may hold a secret."""


def parse_env_file(text: str) -> dict[str, str]:
    variables = {}
    for number, whole in enumerate(text.split("\n"), 1):
        line = whole.strip()
        if not line or line.startswith("#"):
            continue
        try:
            name, value = _name_and_value(line)
        except EnvFileError as error:
            raise EnvFileError(f"error on line {number}: {error}") from None
        variables[name] = value
    return variables


def _name_and_value(line: str) -> tuple[str, str]:
    name, equals, value = line.partition("=")
    name = name.strip().removeprefix("export ").strip()
    if not equals:
        raise EnvFileError('missing "="')
    if not _NAME.fullmatch(name):
        raise EnvFileError("a name has only letters, digits, _, . and /")
    return name, _unquoted(value.strip())


def _unquoted(value: str) -> str:
    parts, at, last = [], 0, ""
    while at < len(value) and value[at] != "#":
        found = _PART.match(value, at)
        if found is None:
            raise EnvFileError(f"unmatched {value[at]}")
        last, at = found[0], found.end()
        if _CONTROL.search(last):
            raise EnvFileError("a control character in a value")
        try:
            parts.append(
                json.loads(last)
                if last[0] == '"'
                else last.removeprefix("'").removesuffix("'")
            )
        except ValueError:
            raise EnvFileError("invalid escape sequence") from None
    if parts and last[0] not in "\"'":
        parts[-1] = last.rstrip(" ")  # before a comment
    if _NO_CHARACTER.search(text := "".join(parts)):
        raise EnvFileError("a value has a NUL, or is not UTF-8")
    return text
