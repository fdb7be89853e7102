"""`.ci/replays` fails for a difference between two state machines, and only for that.

A copy of this tree's package stands in for the release, with one rule changed where needed.
"""

import shutil
import subprocess
from functools import partial

import pytest

from nodestate.fsm import machine
from nodestate.model.command import RaiseVersion, SetDrain
from nodestate.model.versions import EXTERNAL_NODES_VERSION, LATEST_VERSION
from tests.build import external_node, register_external
from tests.fsm import replays
from tests.fsm.entries import Log, drain, eligibility, purge, register
from tests.fsm.noted_logs import LogWriter, read_tests
from tests.releases import RELEASES, ROOT, Release, unpack
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.slow


@pytest.fixture
def judge(tmp_path, monkeypatch):
    """Return a function that notes what a story applies, and compares it with the copy."""
    code = tmp_path / "release"
    shutil.copytree(ROOT / "nodestate", code / "nodestate")

    def judge(story, *, changes=(), version=LATEST_VERSION):
        for name, text in dict(changes).items():
            with (code / "nodestate" / name).open("a") as file:
                file.write(text)
        notes = tmp_path / "notes"
        notes.mkdir()
        writer = LogWriter(notes)
        with monkeypatch.context() as patch, writer.noting("test_story"):
            patch.setattr(machine, "apply", partial(writer.apply, machine.apply))
            story()
        release = Release("abc1234", "9.9.9", version)
        return replays.judge(read_tests(notes), release, code)

    return judge


def refusing(command, condition):
    """Return a change that makes the release refuse a kind of command under a condition."""
    text = f"""
from nodestate.model.command import {command}
def _refusing(state, command, index, rule=DECIDE[{command}]):
    return nodes.UNKNOWN_NODE if {condition} else rule(state, command, index)
DECIDE[{command}] = _refusing
"""
    return {"fsm/machine.py": text}


def test_equal_trees_pass_and_the_report_counts_their_logs(judge):
    is_same, report = judge(lambda: (Log(register(), drain()), Log(register())))

    assert is_same
    assert report == (
        "Compared with 9.9.9 (abc1234). Logs: 2, entries: 3, commands left out: 0."
    )


def test_a_difference_fails_although_a_later_entry_hides_it(judge):
    is_same, report = judge(
        lambda: Log(register(), eligibility("ineligible"), purge()),
        changes={"fsm/nodes.py": "MARKED_INELIGIBLE = 'closed'"},
    )

    assert not is_same
    assert report.splitlines()[:3] == [
        "DIFFERS test_story",
        f"  entry 1001, SetEligibility, at state version {LATEST_VERSION}",
        "  the table `nodes` differs",
    ]
    assert "needs a guard" in report


def test_a_record_that_was_put_in_by_hand_reaches_the_release(judge):
    def story():
        log = Log(register())
        log.put_allocation()
        log.apply(drain())

    is_same, report = judge(story, changes=refusing("SetDrain", "state.allocations"))

    assert not is_same
    assert "9.9.9 answers" in report


def test_a_test_of_an_older_version_is_also_compared_at_that_version(judge):
    is_same, report = judge(
        lambda: Log(register(), drain(), version=7),
        changes=refusing("SetDrain", "state.version == 7"),
    )

    assert not is_same
    assert "SetDrain, at state version 7" in report


def test_an_exception_in_the_release_alone_is_a_difference(judge):
    is_same, report = judge(
        lambda: Log(register(), drain()), changes=refusing("SetDrain", "1 / 0")
    )

    assert not is_same
    assert "9.9.9 raises ZeroDivisionError" in report


def test_an_exception_in_this_tree_at_the_releases_version_is_a_difference(
    judge, monkeypatch
):
    def decide(state, *arguments, rule=machine.DECIDE[SetDrain]):
        assert state.version == LATEST_VERSION
        return rule(state, *arguments)

    monkeypatch.setitem(machine.DECIDE, SetDrain, decide)

    is_same, report = judge(
        lambda: Log(register(), drain()), version=LATEST_VERSION - 1
    )

    assert not is_same
    assert "this tree raises AssertionError" in report


def test_a_release_that_loads_no_snapshot_asks_for_a_guard(judge):
    changes = {"fsm/snapshot.py": "StateLoader.finish = lambda _: 1 / 0"}

    is_same, report = judge(
        lambda: Log(register()), changes=changes, version=LATEST_VERSION - 1
    )

    assert not is_same
    assert "9.9.9 raises ZeroDivisionError" in report
    assert "needs a guard" in report


def test_a_guarded_rule_passes_and_a_newer_command_is_left_out(judge):
    version = EXTERNAL_NODES_VERSION - 1

    def story():
        log = Log(register(), register_external(external_node(2)))
        log.put_allocation()
        log.apply(RaiseVersion(at_ns=0, version=LATEST_VERSION))
        log.apply(drain())

    changes = refusing("SetDrain", f"state.version > {version}")
    is_same, report = judge(story, changes=changes, version=version)

    assert is_same, report
    assert "commands left out: 1.\n  1 newer than the state version" in report


def test_without_a_log_the_comparison_fails(judge):
    is_same, report = judge(Log)

    assert not is_same
    assert "no log was compared" in report


def test_without_the_commit_the_comparison_fails(tmp_path, monkeypatch):
    monkeypatch.setattr(replays, "RELEASES", [Release("0000000", "9.9.9", 11)])

    is_same, report = replays.check([], tmp_path)

    assert not is_same
    assert "lacks the commit 0000000" in report


IMPORTS = "import os\nfrom tests.fsm.entries import Log, register\n"


@pytest.mark.parametrize(
    ("source", "code", "told"),
    [
        ("def test_it(): Log(register())", 0, "Logs: 1,"),
        ("LOG = Log(register())\ndef test_it(): pass", 0, "Logs: 1,"),
        ("def test_it(): Log(register())\ndef test_end(): os._exit(3)", 1, "is lost"),
        (None, 1, "no log"),
    ],
    ids=["in a test", "at import", "a crashed test", "a missing file"],
)
def test_the_command_runs_the_named_tests(tmp_path, source, code, told):
    if not unpack(RELEASES[-1].commit, tmp_path / "release"):
        pytest.skip("needs a clone that has the last release")
    path = tmp_path / "test_named.py"
    options = []
    if source is not None:
        path.write_text(IMPORTS + source)
        options = ["-c", ROOT / "pyproject.toml", "-p", "tests.conftest"]

    ran = subprocess.run(
        [ROOT / ".ci/replays", *options, path],
        capture_output=True,
        text=True,
        check=False,
        timeout=DEADLINE_S,
    )

    assert (ran.returncode, told in ran.stdout) == (code, True), ran.stdout + ran.stderr
