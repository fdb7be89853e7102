"""A pytest plugin for `--workers N`: collect once, then fork N workers that take file by file.

pytest-xdist has each worker import all test files again, which costs as much as thousands of
tests. A file stays with one worker, so that its servers start once.
"""

import atexit
import itertools
import multiprocessing.connection
import os
import warnings

import pytest


def pytest_addoption(parser):
    parser.addoption("--workers", type=int, default=1, help="run files side by side")


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session):
    config = session.config
    by_path = itertools.groupby(session.items, lambda item: item.path)
    files = [list(items) for _, items in by_path]
    count = min(config.option.workers, len(files))
    needs_terminal = config.option.usepdb or config.option.capture == "no"
    if config.option.workers < 2 or needs_terminal:
        return None
    if session.testsfailed or config.option.collectonly:
        return None
    config.pluginmanager.get_plugin("terminalreporter").showfspath = False
    forks = multiprocessing.get_context("fork")
    workers = {}
    try:
        for _ in range(count):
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


def _hand_out(session, files, workers):
    """Send each worker the number of its next file on request, and pass its reports to pytest."""
    hook = session.config.hook
    terminal = session.config.pluginmanager.get_plugin("terminalreporter")
    numbers = iter(range(len(files)))
    alive = set(workers)
    running = {}
    while alive:
        for connection in multiprocessing.connection.wait(alive):
            try:
                kind, content = connection.recv()
            except (EOFError, ConnectionError):
                alive.remove(connection)
                _judge_exit(session, workers[connection], running.get(connection))
                continue
            if kind == "next":
                running[connection] = None
                connection.send(None if session.shouldfail else next(numbers, None))
            elif kind == "start":
                running[connection] = content
                hook.pytest_runtest_logstart(**content)
            elif kind == "report":
                report = hook.pytest_report_from_serializable(
                    config=session.config, data=content
                )
                hook.pytest_runtest_logreport(report=report)
                if report.failed:
                    # The summary may be an hour away, and is lost if the run is killed.
                    failure = f"\nfailed: {report.nodeid}\n{report.longreprtext}\n"
                    terminal.write(failure, flush=True)
            else:
                hook.pytest_warning_recorded.call_historic(kwargs=content)


def _judge_exit(session, worker, test):
    """Stop the run if a worker died, and fail the test that the worker was running."""
    worker.join()
    text = f"a worker exited with {worker.exitcode}"
    if test:
        cause = f"{text}: the test crashed or hung; standard error has the stacks"
        report = pytest.TestReport(
            **test, keywords={}, outcome="failed", longrepr=cause, when="call"
        )
        session.config.hook.pytest_runtest_logreport(report=report)
        session.shouldfail = f"{text} at {test['nodeid']}"
    elif worker.exitcode:
        session.shouldfail = f"{text} at the end of the session"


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
            # With the session in place of a next test, only session fixtures outlive the file's
            # last test.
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
