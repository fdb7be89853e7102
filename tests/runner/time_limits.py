"""A pytest plugin that fails a hanging test by its name, and ends a process that still hangs.

pytest-timeout raises an exception in the test after `timeout` (pyproject.toml). That alone is
not enough: an event loop swallows the exception if it falls into a callback, a `with` block may
wait for its thread or process again, and after any failure the teardown has no limit. So a
watchdog prints all stacks and ends the process, a little later. pytest-xdist reports that as a
failure of the test.
"""

import faulthandler
import math
import os
from time import monotonic

import pytest
from pytest_timeout import is_debugging

from tests.waiting import DEADLINE_S, WORK_DEADLINE_S

LONG_MARKS = ("slow", "release")
LONG_TIMEOUT_S = WORK_DEADLINE_S + DEADLINE_S
"""The time limit of a long test.

It exceeds the deadlines of the test's waits, because a wait that expires reports what it saw.
"""


def pytest_addoption(parser):
    text = "seconds from a test's time limit until the watchdog ends its process"
    parser.addini("timeout_grace", text, type="float", default=60)


def pytest_configure(config):
    config.pluginmanager.register(Watchdog(config.getini("timeout_grace")))


def pytest_itemcollected(item):
    """Give a long test its limit, unless its own mark or `--timeout` names one."""
    if item.config.option.timeout is not None or item.get_closest_marker("timeout"):
        return
    if any(item.get_closest_marker(name) for name in LONG_MARKS):
        item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S))


class Watchdog:
    """A plugin that prints all stacks and ends the process, some time after a test's time limit.

    Its timer runs on after a test's end, because a leftover thread can hold up the exit too.
    """

    def __init__(self, grace_s):
        self._grace_s = grace_s
        self._timeout_s = 0
        self._deadline_s = math.inf
        self._terminal = os.dup(2)  # pytest captures descriptor 2 during a test

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self):
        """Forget the limit of the test before: this test may have none."""
        self._timeout_s = 0
        self._deadline_s = math.inf
        faulthandler.cancel_dump_traceback_later()
        return (yield)

    def pytest_timeout_set_timer(self, settings):
        self._timeout_s = settings.timeout
        self._deadline_s = monotonic() + settings.timeout
        self._start()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        """Fail a test that ran past its limit, but went on because the exception was swallowed."""
        report = yield
        if monotonic() >= self._deadline_s and not is_debugging():
            self._deadline_s = math.inf
            if not report.failed:
                report.outcome = "failed"
                report.longrepr = (
                    "Timeout: something swallowed the exception; see the log"
                )
        return report

    @pytest.hookimpl(trylast=True)
    def pytest_exception_interact(self):
        """Restart the timer: pytest stops all timers at a failure, for the sake of debuggers."""
        self._start()

    def pytest_sessionfinish(self, session):
        """Stop the timer of a worker: that process lives on until the last worker has finished.

        pytest-xdist itself kills a worker that does not end then.
        """
        if hasattr(session.config, "workerinput"):
            faulthandler.cancel_dump_traceback_later()

    def _start(self):
        if self._timeout_s and not is_debugging():
            faulthandler.dump_traceback_later(
                self._timeout_s + self._grace_s, file=self._terminal, exit=True
            )
