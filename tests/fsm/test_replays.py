"""`.ci/replays` fails for a difference between two state machines, and only for that.

A copy of this tree's package stands in for the release, with one rule changed where needed.
"""

import shutil
import subprocess
from functools import partial

import pytest

from nodestate.fsm import machine, requests, restores
from nodestate.model.command import RaiseVersion, ReportExternalNodes, SetDrain
from nodestate.model.outcome import Origin, Request
from nodestate.model.versions import (
    EXTERNAL_NODES_VERSION,
    LATEST_VERSION,
    LOCKS_VERSION,
)
from tests.build import new_state, set_version
from tests.fsm import replays
from tests.fsm.entries import Log, drain, eligibility, purge, register
from tests.fsm.noted_logs import LogWriter, read_tests
from tests.fsm.saving import abandon, add, adding, begin, finish, pieces_of, restoring
from tests.fsm.states import full_state
from tests.releases import RELEASES, ROOT, Release, unpack
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.release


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


def test_a_record_that_a_test_puts_into_the_state_is_copied_to_the_release(judge):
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


def test_the_report_asks_for_a_guard_if_the_release_cannot_load_the_snapshot(judge):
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
        log = Log(register())
        log.apply(ReportExternalNodes(at_ns=1, keys=(), is_down=True))
        log.put_allocation()
        log.apply(RaiseVersion(at_ns=0, version=LATEST_VERSION))
        log.apply(drain())

    changes = refusing("SetDrain", f"state.version > {version}")
    is_same, report = judge(story, changes=changes, version=version)

    assert is_same, report
    assert "commands left out: 1.\n  1 newer than the state version" in report


# Restores

OLDER_VERSION = LATEST_VERSION - 1
# Only the loader is older: with a lower version everywhere, the copy would digest newer fields.
OLDER_RELEASE = {"fsm/snapshot.py": f"LATEST_VERSION = {OLDER_VERSION}"}
KEEPS_NO_NODES = {
    "fsm/restores.py": "keep_removals = lambda _, restored: restored.nodes.clear()"
}


def apply_all(*commands, version=LATEST_VERSION):
    """Apply the commands to a new state, whether or not they are refused."""
    log = Log(version=version)
    for command in commands:
        log.apply(command)
    return log


def saved_pieces():
    return pieces_of(Log(register()).state)


def one_restore():
    apply_all(*restoring(Log(register()).state))


def restore_of_every_table():
    apply_all(*restoring(full_state()))


def two_restores_in_a_row():
    apply_all(*restoring(new_state()), *restoring(Log(register()).state))


def restore_in_two_logs():
    first, second, *rest = restoring(Log(register()).state)
    log = apply_all(first, second)
    log.put_allocation()
    for command in rest:
        log.accept(command)


def restore_after_an_abandoned_restore():
    abandoned = restoring(new_state())[:2]
    apply_all(*abandoned, abandon(), *restoring(Log(register()).state))


def restore_in_two_logs_of_one_session():
    state = new_state()
    for number, command in enumerate(restoring(Log(register()).state), 1):
        state.indexes["nodes"] = number  # a write by hand
        machine.apply(state, 1 + number, command, Request(Origin("A", "b", number), 1))


def restore_among_refused_steps():
    pieces = saved_pieces()
    head, *rest = adding(pieces)
    refused = (head, begin(pieces), begin(pieces, "other"), rest[-1], finish())
    apply_all(begin(pieces), head, *refused, *rest, finish())


def restore_into_a_state_that_checks_no_piece():
    apply_all(*restoring(Log(register()).state), version=2)


WHOLE_RESTORES = (
    one_restore,
    restore_of_every_table,
    two_restores_in_a_row,
    restore_in_two_logs,
    restore_in_two_logs_of_one_session,
    restore_after_an_abandoned_restore,
    restore_among_refused_steps,
    restore_into_a_state_that_checks_no_piece,
)


def wrong_checksum():
    pieces = saved_pieces()
    apply_all(begin(pieces, sha256=bytes(32)), *adding(pieces), finish())


def damaged_piece():
    pieces = [*saved_pieces()[:-1], b"junk"]
    apply_all(begin(pieces), *adding(pieces), finish())


def missing_piece():
    pieces = saved_pieces()
    apply_all(begin(pieces), *adding(pieces)[:-1], finish())


def abandoned_restore():
    pieces = saved_pieces()
    apply_all(begin(pieces), *adding(pieces), abandon(), add(0, pieces[0]), finish())


def snapshot_of_a_future_version(version=LATEST_VERSION):
    saved = Log(register()).state
    set_version(saved, LATEST_VERSION + 1)
    apply_all(*restoring(saved), version=version)


def future_snapshot_in_a_state_that_checks_no_piece():
    snapshot_of_a_future_version(version=2)


FAILING_RESTORES = (
    wrong_checksum,
    damaged_piece,
    missing_piece,
    abandoned_restore,
    snapshot_of_a_future_version,
    future_snapshot_in_a_state_that_checks_no_piece,
)


@pytest.mark.parametrize("story", WHOLE_RESTORES)
def test_a_changed_restore_fails_although_the_snapshot_is_newer(judge, story):
    is_same, report = judge(
        story, changes=OLDER_RELEASE | KEEPS_NO_NODES, version=OLDER_VERSION
    )

    assert not is_same
    assert "FinishRestore, at state version" in report


@pytest.mark.parametrize("story", WHOLE_RESTORES)
def test_an_unchanged_restore_of_a_newer_snapshot_passes(judge, story):
    is_same, report = judge(story, changes=OLDER_RELEASE, version=OLDER_VERSION)

    assert is_same, report


@pytest.mark.parametrize("story", FAILING_RESTORES)
def test_a_restore_that_fails_in_the_test_fails_in_both_trees(judge, story):
    # A restore that was finished would show the changed rule.
    is_same, report = judge(
        story, changes=OLDER_RELEASE | KEEPS_NO_NODES, version=OLDER_VERSION
    )

    assert is_same, report


def test_a_restore_is_finished_without_the_pieces_of_newer_tables(judge):
    version = LOCKS_VERSION - 1
    # The release raises if the restore has brought no nodes.
    changes = refusing("SetEligibility", "not state.nodes and 1 / 0")

    def story():
        apply_all(*restoring(full_state()), eligibility("ineligible"))

    is_same, report = judge(story, changes=changes, version=version)

    assert is_same, report


def test_a_changed_answer_to_a_wrong_checksum_fails(judge):
    text = """
def _decide_finish(state, command, rule=_decide_finish):
    refused = rule(state, command)
    return None if refused and "SHA-256" in refused.reason else refused
"""
    changes = OLDER_RELEASE | {"fsm/restores.py": text}

    is_same, report = judge(wrong_checksum, changes=changes, version=OLDER_VERSION)

    assert not is_same
    assert "FinishRestore" in report


@pytest.mark.parametrize("saved_version", [LATEST_VERSION, OLDER_VERSION])
def test_only_a_newer_snapshot_may_have_a_value_that_the_release_cannot_read(
    judge, saved_version
):
    def story():
        apply_all(*restoring(Log(register(), version=saved_version).state))

    text = "NodeUnpacker.decode = lambda *_: int('a newer value')"
    changes = OLDER_RELEASE | {"fsm/packing.py": text}
    is_same, report = judge(story, changes=changes, version=OLDER_VERSION)

    assert is_same == (saved_version == LATEST_VERSION), report


# Patched limits

OUTCOMES_MAX = requests.OUTCOMES_MAX


def fill_a_session():
    """Apply 20 requests, of which the last 10 are under a limit of 16 outcomes."""
    state = new_state()
    with pytest.MonkeyPatch.context() as patch:
        for number in range(1, 21):
            if number == 11:
                patch.setattr(requests, "OUTCOMES_MAX", 16)
            request = Request(Origin("A", "boot", number), 1)
            machine.apply(state, 1 + number, drain(), request)


def test_a_changed_rule_is_detected_in_a_test_that_patches_a_limit(judge):
    text = """
def _forget_below(session, floor, rule=_forget_below):
    rule(session, floor + (len(session.outcomes) > OUTCOMES_MAX))
"""
    is_same, report = judge(fill_a_session, changes={"fsm/requests.py": text})

    assert not is_same
    assert "entry 18, SetDrain" in report
    assert f"the test patches OUTCOMES_MAX from {OUTCOMES_MAX} to 16" in report


def test_a_patched_limit_holds_in_both_trees_and_only_for_its_log(judge):
    def story():
        fill_a_session()
        Log(register(), eligibility("ineligible"))

    changes = refusing("SetEligibility", "requests.OUTCOMES_MAX == 16")
    is_same, report = judge(story, changes=changes)

    assert is_same, report
    assert requests.OUTCOMES_MAX == OUTCOMES_MAX


def test_a_limit_is_also_set_where_the_release_imports_it_by_name(judge):
    changes = refusing("SetDrain", "OUTCOMES_MAX != requests.OUTCOMES_MAX")
    changes["fsm/machine.py"] += "from nodestate.fsm.requests import OUTCOMES_MAX"

    is_same, report = judge(fill_a_session, changes=changes)

    assert is_same, report


@pytest.mark.parametrize("module", ["model.join_token", "fsm.join_tokens"])
def test_a_patched_limit_is_noted_where_it_is_defined_or_imported(judge, module):
    def story():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(f"nodestate.{module}.JOIN_TOKENS_MAX", 3)
            Log(register(), drain())

    changes = refusing("SetDrain", "join_tokens.JOIN_TOKENS_MAX == 3")
    changes["fsm/machine.py"] += "from nodestate.fsm import join_tokens"
    is_same, report = judge(story, changes=changes)

    assert not is_same
    assert "9.9.9 answers" in report


def test_a_patch_does_not_hide_that_the_real_limit_has_changed(judge):
    changes = {"fsm/requests.py": "OUTCOMES_MAX *= 2"}

    is_same, _ = judge(fill_a_session, changes=changes)

    assert not is_same


def test_a_renamed_limit_passes_once_it_is_listed(judge, tmp_path, monkeypatch):
    path = tmp_path / "release/nodestate/fsm/requests.py"
    path.write_text(path.read_text().replace("OUTCOMES_MAX", "ANSWERS_MAX"))
    monkeypatch.setattr(replays, "LIMITS_NOT_SET", {"9.9.9": {"OUTCOMES_MAX"}})

    is_same, report = judge(fill_a_session)

    assert is_same, report


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("RESTORE_ENTRIES_MAX", float("inf")),
        ("RESTORE_ENTRIES_MAX", 10**30),
        ("LATEST_VERSION", 0),
    ],
)
def test_a_patch_that_is_no_integer_limit_is_not_noted(judge, name, value):
    def story():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(restores, name, value)
            Log(register(), drain())

    changes = refusing("SetDrain", f"restores.{name} == float('{value}')")
    is_same, report = judge(story, changes=changes)

    assert is_same, report


# The command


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
