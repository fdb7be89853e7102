"""`--workers N`: collect once, then fork N workers, which take one file at a time.

pytest-xdist has each worker import all test files again, which costs as much as thousands of
tests. A file stays with one worker, so that its servers start once.

`--spare-worker` adds one that takes files from the end, where the quick ones are, and only while
the others leave a core idle. An ordinary worker more would raise the highest load, too.
"""

import atexit
import itertools
import multiprocessing.connection
import os
import time
import warnings
from collections import deque

import psutil
import pytest

LOOK_S = 0.5
IDLE_CORES_MIN = 0.25


def pytest_addoption(parser):
    parser.addoption("--workers", type=int, default=1, help="run files side by side")
    parser.addoption("--spare-worker", action="store_true", help="use idle cores")


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session):
    config = session.config
    by_path = itertools.groupby(session.items, lambda item: item.path)
    files = [list(items) for _, items in by_path]
    count = min(config.option.workers, len(files))
    if count < 2 or session.testsfailed or config.option.collectonly:
        return None
    config.pluginmanager.get_plugin("terminalreporter").showfspath = False
    forks, workers = multiprocessing.get_context("fork"), {}
    try:
        for _ in range(count + config.option.spare_worker):
            ours, theirs = forks.Pipe()
            directory = config._tmp_path_factory.mktemp("w")
            arguments = (session, files, directory, theirs, [*workers, ours])
            workers[ours] = forks.Process(target=_work, args=arguments)
            workers[ours].start()
            theirs.close()
        _hand_out(session, files, workers)
    finally:
        for connection, worker in workers.items():
            connection.close()
            worker.join()
    if session.shouldfail:
        raise session.Failed(session.shouldfail)
    return True


class Queue:
    """The numbers of the files that are left, and the workers that ask for one."""

    def __init__(self, file_count, spare):
        self.numbers = deque(range(file_count))
        self.asking = set()
        self._spare = spare
        self._looked_s = time.monotonic()
        self._is_idle = False

    def answer(self):
        """Send a number to each worker that may have one, or `None` if there are no more."""
        if time.monotonic() - self._looked_s >= LOOK_S:
            self._looked_s = time.monotonic()
            idle_cores = sum(1 - one / 100 for one in psutil.cpu_percent(percpu=True))
            self._is_idle = idle_cores >= IDLE_CORES_MIN
        for connection in [*self.asking]:
            if not self.numbers:
                number = None
            elif connection is not self._spare:
                number = self.numbers.popleft()
            elif self._is_idle:
                number = self.numbers.pop()
            else:
                continue
            self.asking.remove(connection)
            connection.send(number)


def _hand_out(session, files, workers):
    """Give each worker that asks a file's number, and pass its reports to pytest."""
    hook = session.config.hook
    spare = [*workers][-1] if session.config.option.spare_worker else None
    queue, alive, latest = Queue(len(files), spare), set(workers), {}
    while alive:
        if session.shouldfail:
            queue.numbers.clear()
        queue.answer()
        for connection in multiprocessing.connection.wait(alive, LOOK_S):
            try:
                kind, content = connection.recv()
            except (EOFError, ConnectionError):
                alive.remove(connection)
                queue.asking.discard(connection)
                workers[connection].join()
                if (code := workers[connection].exitcode) or latest.get(connection):
                    place = latest.get(connection) or "the end of the session"
                    session.shouldfail = f"a worker exited with {code} at {place}"
                continue
            if kind == "next":
                latest[connection] = None
                queue.asking.add(connection)
            elif kind == "start":
                latest[connection] = content["nodeid"]
                hook.pytest_runtest_logstart(**content)
            elif kind == "report":
                report = hook.pytest_report_from_serializable(
                    config=session.config, data=content
                )
                hook.pytest_runtest_logreport(report=report)
            else:
                hook.pytest_warning_recorded.call_historic(kwargs=content)


def _work(session, files, directory, connection, foreign_connections):
    # With the parent's ends closed here, a worker notices when the parent has gone.
    for foreign in foreign_connections:
        foreign.close()
    config = session.config
    config._tmp_path_factory._basetemp = directory
    # The inherited capture files are shared with all other workers, and so is the terminal.
    capture = config.pluginmanager.get_plugin("capturemanager")
    capture.stop_global_capturing()
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    capture.start_global_capturing()
    capture.suspend_global_capture()
    config.pluginmanager.register(Forwarder(config, connection))
    try:
        connection.send(("next", None))
        while (number := connection.recv()) is not None:
            # With the session in place of a next test, only the session's fixtures stay.
            for item, following in itertools.pairwise([*files[number], session]):
                if not session.shouldfail:
                    config.hook.pytest_runtest_protocol(item=item, nextitem=following)
            connection.send(("next", None))
    except (KeyboardInterrupt, EOFError, BrokenPipeError):
        pass
    finally:
        session._setupstate.teardown_exact(None)
        atexit._run_exitfuncs()


class Forwarder:
    """A worker's plugin that sends to the parent what the terminal has to show."""

    def __init__(self, config, connection):
        self.config, self.send = config, connection.send

    def pytest_runtest_logstart(self, nodeid, location):
        self.send(("start", {"nodeid": nodeid, "location": location}))

    def pytest_runtest_logreport(self, report):
        hook = self.config.hook
        content = hook.pytest_report_to_serializable(config=self.config, report=report)
        self.send(("report", content))

    def pytest_warning_recorded(self, warning_message, when, nodeid, location):
        if when == "runtest":
            one = warning_message
            text = f"{one.category.__name__}: {one.message}"
            plain = warnings.WarningMessage(text, Warning, one.filename, one.lineno)
            content = {"when": when, "nodeid": nodeid, "location": location}
            self.send(("warning", {"warning_message": plain, **content}))
