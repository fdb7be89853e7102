"""Tests that the lab can judge a run again from the run's directory alone."""

from pathlib import Path

import pytest

from cluster.__main__ import main
from cluster.history import AnyRecord, write_history
from cluster.imagined import Drawn, draw_history


def write_run(directory: Path, *, is_lost: bool = False) -> None:
    history = draw_history(1, Drawn(200))
    entries = history.entries[:-20] if is_lost else history.entries
    records: list[AnyRecord] = [history.run, *history.operations, *entries]
    write_history(directory / "history.jsonl", records)


def test_the_report_of_a_run_that_held_exits_with_0(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    write_run(tmp_path)

    assert main(["report", str(tmp_path)]) == 0
    assert "in all: held" in capsys.readouterr().out
    assert "Every judged promise held" in (tmp_path / "report.html").read_text("utf-8")


def test_the_report_of_a_run_that_lost_writes_exits_with_1(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    write_run(tmp_path, is_lost=True)

    assert main(["report", str(tmp_path)]) == 1
    assert "violated      no acknowledged write lost" in capsys.readouterr().out


def test_a_directory_without_a_history_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    assert main(["report", str(tmp_path)]) == 2
    assert "has 0 histories" in capsys.readouterr().err
