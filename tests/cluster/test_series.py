"""Tests the lab's `storm --count`, with a short program in place of each storm."""

import sys

import pytest

from cluster.__main__ import main
from cluster.checkers.verdicts import (
    Wrong,
    held,
    inconclusive,
    not_judged,
    to_text,
    violated,
)
from cluster.commands import series

ENDINGS = {
    "1": (0, to_text([held("a", 1), not_judged("d", "off")])),
    "2": (2, to_text([held("a", 1), inconclusive("b", "too few")])),
    "3": (1, "ImportError: no lab"),
    "4": (1, to_text([inconclusive("b", ""), violated("c", [Wrong(what="w")], 1)])),
}
STORM = f"""
import sys
flags = dict(one.split("=", 1) for one in sys.argv[1:])
assert flags["--servers"] == "5"
code, text = {ENDINGS!r}[flags["--seed"]]
print(text)
sys.exit(code)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "code", "summary"),
    [
        (1, 0, "1 of 1 storms: 1 held, 0 inconclusive, 0 violated"),
        (3, 2, "3 of 3 storms: 1 held, 2 inconclusive, 0 violated"),
        (4, 1, "4 of 4 storms: 1 held, 2 inconclusive, 1 violated"),
    ],
)
def test_each_storm_gets_a_summary_line_and_its_output_is_kept_unless_it_passed(
    count, code, summary, tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(series, "STORM", (sys.executable, "-c", STORM))
    flags = [f"--count={count}", "--seed=1", "--servers=5", f"--out={tmp_path}"]

    assert main(["storm", *flags]) == code

    *lines, last = capsys.readouterr().out.splitlines()
    assert lines[count:] == [summary, "not judged    d: off"]
    assert last != "in all: held"
    kept = [
        (one / "output.txt").read_text("utf-8") for one in sorted(tmp_path.iterdir())
    ]
    assert kept == [f"{text}\n" for _, text in ENDINGS.values()][1:count]


def test_a_series_of_storms_refuses_a_scenario_file(capsys):
    assert main(["storm", "--count=2", "--scenario=mine.toml"]) == 2
    assert "leave out --scenario" in capsys.readouterr().err
