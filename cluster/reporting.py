"""`scripts/lab report`: judge a run again, and write its page."""

import argparse
from pathlib import Path
from typing import Final

from cluster.checkers.everything import check_history
from cluster.history import History, HistoryError, read_history
from cluster.page import to_page
from cluster.up import EXIT_FAILED, ClusterError
from cluster.verdicts import Result, Verdict, overall, to_text

PAGE_NAME: Final = "report.html"


def add_report_arguments(report: argparse.ArgumentParser) -> None:
    """Say what the command takes."""
    report.add_argument(
        "directory",
        type=Path,
        metavar="DIR",
        help="where a run left its history (*.jsonl)",
    )


def run_report(options: argparse.Namespace) -> int:
    """Judge the history of a run, and return the exit code: 1 if anything is violated."""
    path = _find_history(options.directory)
    try:
        history = read_history(path)
    except (OSError, HistoryError) as error:
        raise ClusterError(f"cannot read the history: {error}") from error
    verdicts = report(history, path.parent)
    return EXIT_FAILED if overall(verdicts) is Result.VIOLATED else 0


def _find_history(path: Path) -> Path:
    if not path.is_dir():
        return path
    found = sorted(path.glob("*.jsonl"))
    if len(found) != 1:
        raise ClusterError(f"{path} has {len(found)} histories (*.jsonl), expected one")
    return found[0]


def report(history: History, directory: Path) -> list[Verdict]:
    """Judge a history, print the verdicts, and write the page into a directory."""
    verdicts = check_history(history)
    page = directory / PAGE_NAME
    page.write_text(to_page(history, verdicts), "utf-8")
    print(to_text(verdicts))
    print(f"report: {page}")
    return verdicts
