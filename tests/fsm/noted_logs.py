"""Notes the commands that tests apply, as logs that another process can apply again.

Each log begins with a snapshot, because a test may load its state, copy it, or put records into it
by hand. A write by hand between two commands ends one log, and the next command begins another.
So does a patch of a limit. No snapshot has a restore that is under way, so a log that begins during
a restore first repeats the restore's steps.
"""

from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path

import msgspec
import pytest

from nodestate.model.command import Restoring
from nodestate.model.outcome import Accepted
from tests.fsm.player import Limit, patched_limits
from tests.fsm.recordings import ApplyPlugin, body_of, pieces_of

TEST_RECORDS_MAX = 200_000
"""The limit for recording one test's commands: the sum of their states' sizes, in records.

Each entry costs a pass over its state, so a test of a large fleet would take minutes.
"""
TEST_LOGS_MAX = 100
"""The maximum number of logs that are recorded for one test.

A test that searches may copy its state for each of thousands of steps.
"""


class NotedLog(msgspec.Struct, array_like=True):
    """A snapshot, and the entries that a test applied to that state: their indexes and bodies."""

    pieces: list[bytes]
    entries: list[tuple[int, bytes]]
    limits: list[Limit]


class NotedTest(msgspec.Struct, array_like=True):
    """The logs of one test, and how many of its commands are in none of them."""

    name: str
    logs: list[NotedLog] = []
    over_limit: int = 0
    unwritable: int = 0
    has_ended: bool = False


def pytest_addoption(parser):
    parser.addoption("--notes", help="the folder into which to write the tests' logs")


def pytest_configure(config):
    """Note logs in each process that loads this module with `-p`, as xdist's workers do."""
    config.pluginmanager.register(LogWriter(Path(config.option.notes)))


class LogWriter(ApplyPlugin):
    """A plugin of pytest that writes a `NotedTest` into a folder for each test.

    Files carry the logs, since the tests may run in the processes of `-n`.
    """

    def __init__(self, folder):
        self._folder = folder
        self._begin("before any test")

    def _begin(self, name):
        self._test = NotedTest(name)
        self._record_count = 0
        # For each state: its open log, and the state's contents after that log's last entry.
        self._open = {}
        # For each state: the indexes and commands that have staged its restore so far.
        self._staged = {}

    def apply(self, apply, state, index, command, request=None, decided=None):
        log = self._note(state, index, command, request)
        applied = apply(state, index, command, request, decided)
        if log is not None:
            self._open[state] = (log, [part.copy() for part in _contents(state)])
        is_accepted = isinstance(applied.outcome, Accepted) and not applied.is_repeat
        if not state.is_restoring:
            self._staged.pop(state, None)
        elif is_accepted and isinstance(command, Restoring):
            self._staged.setdefault(state, []).append((index, command))
        return applied

    def _note(self, state, index, command, request):
        """Append the entry to the state's log, and return that log; `None` if it is left out."""
        log, contents_before = self._open.pop(state, (None, None))
        contents = _contents(state)
        if any(type(part) is not dict for part in contents):
            self._test.unwritable += 1  # the test watches who reads this table
            return None
        limits = patched_limits()
        is_new = contents != contents_before or limits != log.limits
        self._record_count += sum(map(len, contents))
        has_no_room = is_new and len(self._test.logs) == TEST_LOGS_MAX
        if has_no_room or self._record_count > TEST_RECORDS_MAX:
            self._test.over_limit += 1
            return None
        try:
            body = body_of(command, request)
            if is_new:
                log = NotedLog(pieces_of(state), self._staged_entries(state), limits)
        except Exception:  # noqa: BLE001  tests make broken states and commands on purpose
            body = None
        if body is None:
            self._test.unwritable += 1
            return None
        if is_new:
            self._test.logs.append(log)
        log.entries.append((index, body))
        return log

    def _staged_entries(self, state):
        # Without their requests: the snapshot's sessions would answer those as repeats.
        steps = self._staged.get(state, ())
        entries = [(index, body_of(command, None)) for index, command in steps]
        return [(index, body) for index, body in entries if body is not None]

    @contextmanager
    def noting(self, name):
        """Note the commands applied within the block, and write them to a file as test `name`."""
        self._begin(name)
        path = self._folder / sha256(name.encode()).hexdigest()
        path.write_bytes(
            msgspec.msgpack.encode(self._test)
        )  # stays if the process crashes
        yield
        self._test.has_ended = True
        path.write_bytes(msgspec.msgpack.encode(self._test))

    @pytest.hookimpl(wrapper=True)
    def pytest_collection(self):
        with self.noting("the import of the tests"):
            return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        with self.noting(item.nodeid):
            return (yield)


def read_tests(folder):
    """Return what a `LogWriter` wrote, sorted by the tests' names."""
    decoder = msgspec.msgpack.Decoder(NotedTest)
    tests = [decoder.decode(path.read_bytes()) for path in folder.iterdir()]
    return sorted(tests, key=lambda test: test.name)


def _contents(state):
    return [state.indexes, *(getattr(state, table.name) for table in state.tables)]
