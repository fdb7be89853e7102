"""Tests that each fault of unmodified PySyncObj has tests that fail with it, and that
README.md names them. Also tests the report of the faults, and the manual's page on them.
"""

import contextlib
import gc
import io
import os
import re
import string
import subprocess
import sys
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.replication.faults import FAULTS, SCHEDULES, STOCK
from tests.replication.stock_report import LINES, line_of
from tests.waiting import WORK_DEADLINE_S

ROOT = Path(__file__).parents[2]
FOLDER = Path(__file__).parent
TABLE = FOLDER / "README.md"
PAGE = ROOT / "docs/internals/raft.md"
OPTIONS = [
    "--rootdir",
    str(ROOT),
    "-c",
    os.devnull,
    "-o",
    "asyncio_default_fixture_loop_scope=function",
    "--asyncio-mode=auto",
    "--import-mode=importlib",
    "--capture=no",
    "--tb=native",
    "-q",
    *("-p", "no:cacheprovider"),
    *("-p", "no:faulthandler"),
    *("-p", "no:tests.runner.sweeps"),
    *("-p", "no:tests.runner.time_limits"),
    *("-p", "no:unraisableexception"),
    *("-p", "no:warnings"),
]

REPORT_WITH_SYNCS = """
import os
from pysyncobj.journal import FileJournal
from tests.replication.stock_schedules import main

def add_and_sync(journal, *entry, add=FileJournal.add):
    add(journal, *entry)
    os.fsync(journal._FileJournal__journalFile._ResizableFile__f.fileno())

FileJournal.add = add_and_sync
main(["F5"])
"""

_SKIPPED = pytest.skip.Exception
_FAILED = pytest.fail.Exception


class Trial:
    """A plugin that has each test fail as the stock package would, and sees how it ends."""

    def __init__(self, fault, *, is_put_back=True):
        self._fault = fault
        self._is_put_back = is_put_back
        self.names = set()
        self.wrong = []
        self.failed = set()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        evidence = _evidence_of(self._fault, item.nodeid)
        self.names.add(evidence.test)
        if evidence.test in self.failed:
            item.add_marker(pytest.mark.skip("one of its cases has failed already"))
        with pytest.MonkeyPatch.context() as patch:
            if self._is_put_back:
                evidence.stock(patch)
            return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item, call):
        if call.excinfo is not None and not call.excinfo.errisinstance(_SKIPPED):
            evidence = _evidence_of(self._fault, item.nodeid)
            is_wanted = call.excinfo.errisinstance(
                (AssertionError, _FAILED, *evidence.ends_with)
            )
            if call.when == "call" and is_wanted:
                self.failed.add(evidence.test)
            else:
                self.wrong.append(f"{item.nodeid}: {call.when}: {call.excinfo.value!r}")
        return (yield)


def _evidence_of(fault, node_id):
    path, function = node_id.split("::", 1)
    test = f"{Path(path).stem}::{function.split('[')[0]}"
    found = FAULTS[fault][test]
    stock, *errors = found if isinstance(found, tuple) else (found,)
    return SimpleNamespace(test=test, stock=stock, ends_with=errors)


def _path(test):
    module, function = test.split("::")
    return f"{_file(module)}::{function}"


def _file(module):
    rooms = (FOLDER.parent / room for room in ("raft", "storage", "replication"))
    (path,) = (file for room in rooms if (file := room / f"{module}.py").exists())
    return path


@pytest.mark.sweep
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_each_schedule_of_the_audit_is_played(schedule):
    module, function = SCHEDULES[schedule].split("::")

    source = _file(module).read_text()
    assert re.search(rf"^(async )?def {function}\(", source, re.MULTILINE)


def tried(trial, fault):
    """Run the tests of a fault within this one, and return what was seen."""
    output = io.StringIO()
    paths = [_path(one) for one in FAULTS[fault]]
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        pytest.main([*OPTIONS, *paths], [trial])
        gc.collect()  # what tasks that failed have to say belongs to it
    assert trial.names == set(FAULTS[fault]), output.getvalue()
    assert trial.wrong == []
    return trial


def test_each_fault_has_its_tests():
    assert list(FAULTS) == [f"F{number}" for number in range(1, 24)]
    assert all(FAULTS.values())
    assert STOCK.keys() == LINES.keys() == FAULTS.keys()


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_a_faults_tests_fail_when_the_stock_behaviour_is_put_back(fault):
    trial = tried(Trial(fault), fault)

    assert trial.names - trial.failed == set()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["F1", "F7", "F12"])
def test_a_faults_tests_pass_in_a_trial_without_the_stock_behaviour(fault):
    """As all of them show that pass by themselves; this shows that a trial lets them."""
    trial = tried(Trial(fault, is_put_back=False), fault)

    assert trial.failed == set()


def run_python(*arguments):
    """Run Python in a process of its own, where our code has not disarmed the stock package."""
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
        timeout=WORK_DEADLINE_S,
    )


@cache
def stock_report():
    """Play all schedules on the stock package, and return the printed line of each fault."""
    played = run_python("-m", "tests.replication.stock_schedules")
    assert played.returncode == 0, played.stderr
    _heading, *lines = played.stdout.splitlines()
    return dict(zip(FAULTS, lines, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_the_stock_package_has_the_fault(fault):
    assert stock_report()[fault] == line_of(fault, STOCK[fault])


def test_the_fault_report_shows_every_measured_value_and_no_hard_coded_number():
    for fault, cases in LINES.items():
        texts, fields, *_ = zip(*string.Formatter().parse(" ".join(cases)), strict=True)

        assert set(fields) - {None} == STOCK[fault].keys(), fault
        assert re.findall(r"\d+", " ".join(texts)) == [], fault


@pytest.mark.slow
def test_the_report_changes_when_the_package_is_mended():
    played = run_python("-c", REPORT_WITH_SYNCS)

    assert "50 writes acknowledged after 0 syncs" in stock_report()["F5"]
    # The log's first entry and the entries of two elections are synced too.
    assert "50 writes acknowledged after 53 syncs" in played.stdout


@pytest.mark.slow
def test_the_report_refuses_an_unknown_fault():
    played = run_python("-m", "tests.replication.stock_schedules", "F1", "F24")

    assert (played.returncode, played.stdout) == (1, "")
    assert played.stderr == "there is no fault 'F24'; the faults are F1 to F23\n"


def test_the_documented_fault_table_names_each_faults_tests():
    rows = re.findall(r"(?m)^\| (F\d+) \|(.*)\|(.*)\|$", TABLE.read_text())

    named = {fault: re.findall(r"`(\w+::\w+)`", tests) for fault, _, tests in rows}
    assert all(remedy.strip() for _, remedy, _ in rows)
    assert len(rows) == len(named)
    assert list(named.items()) == [
        (fault, list(evidence)) for fault, evidence in FAULTS.items()
    ]


def test_the_fault_page_has_a_complete_row_for_each_fault():
    rows = re.findall(r"(?m)^\| (F\d+) \| \w.* \| \w.* \|$", PAGE.read_text())

    assert sorted(rows) == sorted(FAULTS)


def test_the_page_quotes_the_report():
    quoted = re.findall(r"(?m)^(F\d+)( .* -> .*)", PAGE.read_text())

    assert quoted
    for fault, rest in quoted:
        assert fault + rest == line_of(fault, STOCK[fault])
