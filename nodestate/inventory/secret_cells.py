"""Recognises a secret inside a cell, by the same words as in a heading."""

import re
from typing import Final

from nodestate.inventory.headings import looks_secret

# Each pattern is possessive or bounded, so that the cost grows only as the cell does.
_URL_WITH_PASSWORD: Final = re.compile(r"://[^\s/:@]*+:[^\s/@]++@")
_LABEL: Final = re.compile(
    r"""(?<![\w-])([\w-]++)["']?\s*+[=:\N{FULLWIDTH COLON}]\s*+(?=[^;&])"""
)
"""Matches a word that is given a value, up to where the value begins."""
_HARMLESS: Final = re.compile(
    r"""(?ix)
    # A switch, a count or a time: `PasswordAuthentication=no`, `max_token=5`.
      [\w-]++ ["']? \s*+ [=:] \s*+ ["']?
      (yes|no|true|false|on|off|none|\d\d?([.:]\d\d?){0,2}) ["']? ([,;]?(\s|$)|[,;&][\w ]{1,24}=)
    # Prose: `password: see the vault`.
    | [\w-]++ \s*+ : \s++ (?-i:[a-z]++) ([ ][^\W\d]++){2} (?![\w-]*+\s*+[=:])
    # A part of a URL, an image or an ARN: `https://secrets:8200`.
    | (?<=[/.@:]) [\w-]++ : \S
    # A tag, such as `Key=Name`. A real key has a digit.
    | key ["']? \s*+ [=:] \s*+ [^\d\s,;&]{1,24}+ ([\s,;&]|$)
    """
)
"""Matches, from the start of a word that looks secret, a text that gives away no secret."""


def holds_secret(cell: str) -> bool:
    """Say whether a cell has a URL with a password, or a text such as `pass=x` or `Token: x`."""
    return _URL_WITH_PASSWORD.search(cell) is not None or any(
        looks_secret(label[1]) and not _HARMLESS.match(cell, label.start())
        for label in _LABEL.finditer(cell)
    )
