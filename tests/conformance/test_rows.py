"""Every row of the checklists is tested, or it says why it is not."""

import re
import tomllib
from functools import cache
from pathlib import Path

import pytest

FOLDER = Path(__file__).parent
CHECKLISTS = tomllib.loads((FOLDER / "rows.toml").read_text())


def shown_in(paths, whole, line):
    """Yield the rows that files show: all arguments of `whole`, the first of `line`."""
    for path in paths:
        text = path.read_text()
        for arguments in re.findall(rf"{re.escape(whole)}\(([^)]*)", text):
            yield from re.findall(r'"([^":]+)[^"]*"', arguments)
        yield from re.findall(rf'{line}\(\s*"([^":]+)', text)


@cache
def shown_rows(checklist):
    if named := CHECKLISTS[checklist].get("tests"):
        return {
            row for parts in named.values() for one in parts for row in expanded(one)
        }
    if checklist == "nodes_api":
        # The marks also carry the ids of deviations and of cases, which no list has.
        paths = FOLDER.parent.rglob("test_*.py")
        return {*shown_in(paths, "rows", "case")} & listed_rows(checklist)
    everywhere = FOLDER.parent.rglob("test_*.py")
    return {*shown_in(everywhere, "pytest.mark.row", "example_of")}


def listed_rows(checklist):
    """Return the ids of all rows: `["1-3", "5b"]` of RC is RC1, RC2, RC3 and RC5b."""
    return {
        f"{section}{number}"
        for section, parts in CHECKLISTS[checklist]["ids"].items()
        for part in parts
        for number in expanded(part)
    }


def expanded(part):
    first, dash, last = part.partition("-")
    return (
        [str(number) for number in range(int(first), int(last) + 1)] if dash else [part]
    )


each = pytest.mark.parametrize("checklist", CHECKLISTS)


@pytest.mark.slow
@each
def test_every_row_is_tested_or_excused(checklist):
    excused = CHECKLISTS[checklist]["not_here"].keys()

    assert shown_rows(checklist) | excused == listed_rows(checklist)


@each
def test_no_row_is_both(checklist):
    excused = CHECKLISTS[checklist]["not_here"].keys()

    assert shown_rows(checklist) & excused == set()


@each
def test_every_excuse_says_why(checklist):
    assert all(CHECKLISTS[checklist]["not_here"].values())


def test_every_named_test_exists():
    named = (one.split("::") for one in CHECKLISTS["today"]["tests"])

    missing = [
        name
        for path, name in named
        if f"def {name}(" not in (FOLDER.parent / path).read_text()
    ]

    assert missing == []
