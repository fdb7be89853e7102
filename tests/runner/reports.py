"""A pytest plugin that shows each failure at once, and one line per reason for skipping.

`-rs` lists each place of a skip instead.
"""

from collections import Counter


def pytest_sessionstart(session):
    if session.config.pluginmanager.has_plugin("dsession"):  # it hands tests to workers
        session.config.pluginmanager.register(EarlyFailures(session.config))


class EarlyFailures:
    """Prints a failure as it comes: the summary may be far away, and is lost if the run is killed."""

    def __init__(self, config):
        self._terminal = config.pluginmanager.get_plugin("terminalreporter")

    def pytest_runtest_logreport(self, report):
        if report.failed:
            failure = f"\nfailed: {report.nodeid}\n{report.longreprtext}\n"
            self._terminal.write(failure, flush=True)


def pytest_terminal_summary(terminalreporter):
    skipped = terminalreporter.stats.get("skipped")
    if not skipped or terminalreporter.hasopt("s"):
        return
    terminalreporter.section("skipped")
    reasons = Counter(one.longrepr[2].removeprefix("Skipped: ") for one in skipped)
    for reason, count in reasons.most_common():
        terminalreporter.line(f"{count:5}  {reason}")
