"""Parsers and checks for the values of the lab's command-line flags."""

import os
from argparse import ArgumentTypeError
from math import isfinite
from pathlib import Path
from typing import Final

from nodestate.local.ending import ClusterError

CALLED_IN_VARIABLE: Final = "LAB_CALLED_IN"
"""The folder in which the user has called a script. The scripts run the lab in the checkout, so
that defaults such as `.data` stay there, and no module of the user's is imported by mistake."""


def caller_path(text: str) -> Path:
    """Return the path that `text` means in the caller's folder."""
    if text == "-":
        raise ArgumentTypeError("cannot be a standard stream: for that name, write ./-")
    called_in = Path(os.environ.get(CALLED_IN_VARIABLE, "."))
    return Path(text) if called_in.resolve() == Path.cwd() else called_in / text


def make_empty_directory(directory: Path) -> None:
    """Make a directory for a run; raises `ClusterError` if it has files, such as another run's."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ClusterError(f"cannot make {directory}: {error.strerror}") from error
    if any(directory.iterdir()):
        raise ClusterError(f"{directory} is not empty")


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
