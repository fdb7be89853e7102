"""`-config`: read a command's flags from a TOML file, whose keys are the flags' names.

A value may be a token, so no error here quotes a value.
"""

import difflib
import tomllib
from pathlib import Path
from typing import Final

from nodestate.cli.flags import Flag, Flags, UsageError
from nodestate.errors import TextError
from nodestate.formats.texts import read_text

KEY_SHOWN_MAX: Final = 32

_EXPECTED: Final[dict[object, str]] = {
    bool: "true or false",
    int: "an integer",
    float: "a number",
    list: "a list of quoted strings",
    dict: 'a table of quoted strings, such as { rack = "r1", "a.b" = "2" }',
}


def _read(flags: Flags, name: str) -> list[str]:
    """Return the command-line words that the TOML file `name` stands for; raises `UsageError`."""
    path = Path(name)
    try:
        table = tomllib.loads(read_text(path, may_be_empty=True))
    except TextError as error:
        raise UsageError(str(error)) from None
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{path}: not valid TOML: {error}") from None
    known = [flag for flag in flags.declared if flag != "config"]
    words: dict[str, list[str]] = {}
    for key, value in table.items():
        flag = key.replace("_", "-")
        if flag not in known:
            raise UsageError(f"{path}: {_unknown(key, known)}")
        if flag in words:
            raise UsageError(f"{path}: {key} is there twice, with _ and with -")
        kind = flags.declared[flag].kind
        texts = _texts(value, kind)
        if texts is None or any("\0" in text for text in texts):
            hint = _misplaced(value, known)
            expected = _EXPECTED.get(kind, "a quoted string")
            raise UsageError(f"{path}: {key} must be {expected}{hint}")
        words[flag] = [f"-{flag}={text}" for text in texts]
        try:
            flags.parse(words[flag])
        except UsageError as error:
            raise UsageError(f"{path}: {error}") from None
    return [word for each in words.values() for word in each]


FLAG_FILE: Final = Flag(
    "config", "<file>", "TOML file that holds any of these flags", expand=_read
)


def _texts(value: object, kind: object) -> list[str] | None:
    """Return a value as the command line would give it; `None` if its type is wrong."""
    if isinstance(value, dict):
        is_flat = all(
            isinstance(text, str) and "=" not in key for key, text in value.items()
        )
        pairs = [f"{key}={text}" for key, text in value.items()]
        return pairs if kind is dict and is_flat else None
    if isinstance(value, list):
        is_flat = all(isinstance(text, str) for text in value)
        return value if kind is list and is_flat else None
    expected = kind if kind in _EXPECTED else str
    fits = type(value) is expected or (kind is float and type(value) is int)
    return [str(value)] if fits else None


def _unknown(key: str, flags: list[str]) -> str:
    if key == "config":
        return "one file cannot name another"
    similar = difflib.get_close_matches(key.replace("_", "-"), flags, n=1)
    hint = f"; did you mean {similar[0].replace('-', '_')}?" if similar else ""
    return f"no flag is called {key[:KEY_SHOWN_MAX]!a}{hint}"


def _misplaced(value: object, flags: list[str]) -> str:
    """Return a hint if the table `value` has a key that is named like a flag, and otherwise "".

    In TOML, a key that is written below a `[heading]` belongs to that table, not to the top level.
    """
    for key in value if isinstance(value, dict) else ():
        if key.replace("_", "-") in flags:
            return f"; if {key} is the flag, move it above the first [heading]"
    return ""
