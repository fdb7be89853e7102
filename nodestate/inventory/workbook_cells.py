"""Formats the value of a workbook's cell as the text that a spreadsheet shows."""

import re
from datetime import datetime
from decimal import ROUND_HALF_UP, Decimal, localcontext
from typing import Final

_ESCAPE: Final = re.compile("_x(00[0-9A-Fa-f]{2})_")
"""Matches an escaped character, such as `_x000D_`, but only up to U+00FF: some libraries do not
escape a name such as `ibm_x3650_01`, which must stay as it is."""
_DIGITS: Final = re.compile(r'(?:"([^\W\d][^"]*)")?(0+)(?:\.(0+))?(%?)')
"""The formats of numbers that are understood, such as `00000`, `0.0%` and `"srv"000`."""
_LAYOUT: Final = re.compile(r"[_*].|\[\w+\]|\\? ")
"""The parts of a format that only pad or colour a value."""


def shown_text(value: object, number_format: str) -> str:
    match value:
        case None:
            return ""
        case str():
            return _ESCAPE.sub(lambda escape: chr(int(escape[1], 16)), value)
        case bool():
            return str(value).upper()
        case int() | float():
            return _shown_number(value, number_format)
        case datetime():
            return value.isoformat(" ", "seconds").removesuffix(" 00:00:00")
        case _:
            return str(value)


def is_understood(value: object, number_format: str) -> bool:
    """Say whether `shown_text` can apply the cell's number format.

    The result is true for a date, whose format is ignored on purpose.
    """
    if isinstance(value, str):
        for_text = number_format.rpartition(";")[2]
        return "@" not in for_text or _LAYOUT.sub("", for_text) == "@"
    if type(value) not in (int, float) or number_format.lower() in ("", "general", "@"):
        return True
    return _DIGITS.fullmatch(number_format) is not None


def _shown_number(value: float, number_format: str) -> str:
    """Format a number as its cell's format says.

    That keeps the zeros that only the format has, as in the asset tag 00042 or the version 22.10.
    """
    text = str(value) if isinstance(value, int) else f"{value:.15g}"
    digits = _DIGITS.fullmatch(number_format)
    if digits is None:
        return text
    prefix, whole, decimals, percent = digits.groups("")
    width = len(f"{whole}.{decimals}".removesuffix(".") + percent)
    sign = "-" if value < 0 else ""
    with localcontext(rounding=ROUND_HALF_UP):
        return (
            sign
            + prefix
            + format(
                Decimal(text).copy_abs(), f"0{width}.{len(decimals)}{percent or 'f'}"
            )
        )
