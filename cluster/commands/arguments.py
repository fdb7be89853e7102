"""Parsers for the values of the lab's command-line flags."""

import os
import sys
from argparse import ArgumentTypeError
from math import isfinite
from pathlib import Path
from typing import Final

CALLED_IN_VARIABLE: Final = "LAB_CALLED_IN"
"""The folder in which the user has called a script. The scripts run the lab in the checkout, so
that defaults such as `.data` stay there, and no module of the user's is imported by mistake."""


def caller_path(text: str) -> Path:
    """Return the path that `text` means in the caller's folder."""
    called_in = Path(os.environ.get(CALLED_IN_VARIABLE, "."))
    return Path(text) if called_in.resolve() == Path.cwd() else called_in / text


def input_path(text: str) -> Path:
    """Return the caller's path, or that in the checkout if it exists only there."""
    path, in_checkout = caller_path(text), Path(__file__).parents[2] / text
    # `Path.exists` would raise if the caller's folder may not be read, as after `sudo -u`.
    if os.path.exists(path) or not in_checkout.exists():  # noqa: PTH110  see above
        return path
    print(f"there is no {text} here: taking {in_checkout}", file=sys.stderr)
    return in_checkout


def above_zero(text: str) -> float:
    """Parse a finite number above 0, or raise `ArgumentTypeError`."""
    try:
        number = float(text)
    except ValueError:
        raise ArgumentTypeError(f"{text!r} is no number") from None
    if not number > 0 or not isfinite(number):
        raise ArgumentTypeError(f"{text}: must be above 0")
    return number


def count(text: str) -> int:
    """Parse an integer of at least 1."""
    if not text.isdecimal() or not int(text):
        raise ArgumentTypeError(f"{text!r}: must be an integer from 1")
    return int(text)


def server_counts(text: str) -> tuple[int, ...]:
    """Parse a comma-separated list of cluster sizes."""
    words = text.split(",")
    if not set(words) <= {"1", "3", "5"}:
        raise ArgumentTypeError(f"{text!r}: a cluster has 1, 3 or 5 servers")
    return tuple(map(int, words))
