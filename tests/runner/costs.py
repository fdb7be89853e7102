"""A pytest plugin for `--costs N`, which reports the processor time that tests take.

It lists the N costliest files, each mark, and each test that takes over `QUICK_S_MAX` in a run
without `--all`. Wall time would hide which test is costly when workers run side by side.

A process that a test starts counts once it has been waited for: a server that a file's tests share
counts for the last of them. The last line has the whole machine's time, and so shows idle cores,
the collection of tests, and the processes that no test waited for.
"""

import os
from collections import Counter

import psutil
import pytest

from tests.runner import sweeps

MARKS = ("release", "slow", "sweep")
"""The marks by which costs are grouped. A test with several of them counts for the first."""
QUICK_S_MAX = 0.1
"""The processor time above which a quick test is listed, for all its cases together."""


def pytest_addoption(parser):
    parser.addoption("--costs", type=int, default=0, help="list the N costliest files")


def pytest_configure(config):
    if config.option.costs:
        config.pluginmanager.register(Costs())


def processor_s():
    return sum(os.times()[:4])


def machine_s():
    """Return how long the cores were busy, idle, and taken away by a hypervisor."""
    times = psutil.cpu_times()._asdict()
    idle_s, stolen_s = times["idle"] + times.get("iowait", 0), times.get("steal", 0)
    return Counter(
        busy=sum(times.values()) - idle_s - stolen_s, idle=idle_s, stolen=stolen_s
    )


class Costs:
    def __init__(self):
        self.by_file, self.by_mark, self.by_test = Counter(), Counter(), Counter()
        self.machine_before = machine_s()

    def pytest_runtest_logstart(self):
        self.began_s = processor_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item):
        report = yield
        if report.when == "teardown":
            mark = next(filter(item.get_closest_marker, MARKS), "(no mark)")
            report.cost = (mark, processor_s() - self.began_s)
        return report

    def pytest_runtest_logreport(self, report):
        if report.when == "teardown":
            mark, seconds = report.cost
            self.by_file[report.fspath] += seconds
            self.by_mark[mark] += seconds
            # With `--all`, the quick tests have more inputs than usual, so they are not judged.
            if mark not in {"release", "slow"} and not sweeps.is_whole:
                self.by_test[report.nodeid.partition("[")[0]] += seconds

    def pytest_terminal_summary(self, terminalreporter, config):
        def show(title, rows):
            terminalreporter.section(title)
            for name, seconds in rows:
                terminalreporter.line(f"{seconds:7.1f} s  {name}")

        show("the costliest files", self.by_file.most_common(config.option.costs))
        if over := [row for row in self.by_test.most_common() if row[1] > QUICK_S_MAX]:
            total_s = sum(seconds for _, seconds in over)
            show(f"{total_s:.0f} s in tests over {QUICK_S_MAX} s without --all", over)
        show(
            f"{self.by_mark.total():.0f} s of processor time",
            self.by_mark.most_common(),
        )
        spent = machine_s() - self.machine_before
        parts = (f"{seconds:.0f} s {name}" for name, seconds in spent.items())
        terminalreporter.line(f"The machine's cores: {', '.join(parts)}")
