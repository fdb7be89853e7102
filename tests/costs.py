"""`--costs N`: the processor time of the N costliest files, and of each mark.

Wall time hides who pays when workers run side by side. A process that a test starts counts
once it has been waited for: a server that a file's tests share counts for the last of them.
"""

import os
from collections import Counter

import pytest

MARKS = ("story", "sweep", "slow")
"""A test counts for the first of these marks that it has."""


def pytest_addoption(parser):
    parser.addoption("--costs", type=int, default=0, help="list the N costliest files")


def pytest_configure(config):
    if config.option.costs:
        config.pluginmanager.register(Costs())


def processor_s():
    return sum(os.times()[:4])


class Costs:
    def __init__(self):
        self.by_file, self.by_mark = Counter(), Counter()

    def pytest_collection_finish(self):
        self.by_mark["(collection)"] = processor_s()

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

    def pytest_terminal_summary(self, terminalreporter, config):
        terminalreporter.section(f"{self.by_mark.total():.0f} s of processor time")
        costliest = self.by_file.most_common(config.option.costs)
        for name, seconds in [*costliest, *self.by_mark.most_common()]:
            terminalreporter.line(f"{seconds:7.1f} s  {name}")
