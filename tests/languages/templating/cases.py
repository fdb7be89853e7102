"""Reads the template cases in `cases.txt`, for `record.py` and the tests that replay them."""

from pathlib import Path
from typing import NamedTuple

RECORDED = Path(__file__).with_name("recorded.json")
ENVIRONMENT = {"WORD": "héllo", "NUMBER": "41", "EMPTY": "", "dotted.name": "dots"}


class Case(NamedTuple):
    line: str
    text: str
    should_fail: bool
    is_strict: bool
    left: str
    right: str


def read_cases():
    cases = []
    for marked in RECORDED.with_name("cases.txt").read_text("utf-8").splitlines():
        if marked and not marked.startswith("#"):
            line = marked.removeprefix("! ")
            text = (
                line.removeprefix("strict ").removeprefix("square ").replace("⏎", "\n")
            )
            left, right = ("[[", "]]") if line.startswith("square ") else ("{{", "}}")
            cases.append(
                Case(
                    line, text, line != marked, line.startswith("strict "), left, right
                )
            )
    return cases
