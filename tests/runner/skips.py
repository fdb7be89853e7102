"""A pytest plugin that prints one line per reason for skipping; `-rs` lists each place instead."""

from collections import Counter


def pytest_terminal_summary(terminalreporter):
    skipped = terminalreporter.stats.get("skipped")
    if not skipped or terminalreporter.hasopt("s"):
        return
    terminalreporter.section("skipped")
    reasons = Counter(one.longrepr[2].removeprefix("Skipped: ") for one in skipped)
    for reason, count in reasons.most_common():
        terminalreporter.line(f"{count:5}  {reason}")
