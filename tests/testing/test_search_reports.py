"""Tests the exit codes, warnings, hints and replay lines of `nodestate test`, without servers."""

import json
import os
import shlex
import subprocess
import threading
from xml.etree import ElementTree

import pytest

from nodestate.cli.cluster.fault_report import NO_WRITE
from tests.cli.conftest import run_command
from tests.testing.fake_testbed import Bed

WARNING = "Warning, which -strict counts: "


def closes_two(bed):
    """After a failure, has two nodes closed for a moment."""
    if not bed.close("n1"):
        for write, node in (bed.close, "n1"), (bed.close, "n2"), (bed.open, "n2"):
            write(node)
    return 0


def misreads(bed):
    if bed.read("/v1/node/0123abcd"):
        _ = bed.close("n1") or bed.close("n1")
    return 0


def prints(bed):
    bed.printed = "web1" if bed.read("/v1/nodes") else ""
    return 0


PROGRAMS = {
    "prints": prints,
    "closes_two": closes_two,
    "misreads": misreads,
    "ignores": lambda bed: bed.add("a") * 0,
    "reads": lambda bed: bed.read() * 0,
    "true": lambda *_, **__: 0,
}


@pytest.fixture
def bed(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    bed = Bed(None)
    bed.named |= PROGRAMS
    bed.stand_in(monkeypatch)
    return bed


@pytest.fixture
def search(bed):
    return lambda line, *words: run_command(["test", *shlex.split(line), *words])


def replay_line(ran):
    """Return the last one, which may have several lines."""
    return ran.out.rpartition("  replay: ")[2].rpartition("\n\n")[0].split("\n\nNot")[0]


@pytest.mark.sweep
@pytest.mark.parametrize(
    "line",
    [
        "-- closes_two",
        "-faults 503 -- closes_two",
        "-replay 503@1 -- closes_two",
        "-- misreads",
        "-replay fail_read@0.1:/v1/node/* -- misreads",
        "-- ignores",
    ],
)
def test_what_the_search_observes_is_a_finding_without_any_flag(search, line):
    ran = search(line)

    assert (ran.code, WARNING in ran.out) == (1, False), ran


def test_an_inferred_harm_is_a_warning_that_has_its_details_and_is_counted(search):
    ran = search("-faults fail_read -- prints")

    assert ran.code == 0
    assert ran.out.strip().splitlines() == [
        f"{WARNING}request 1, GET /v1/nodes, answered 503: exit 0, "
        'but the output lacks the line "web1"',
        "  output: first",
        "  output: last",
        "  usual mend: repeat a failed read, or exit with an error, as with curl's -f",
        "  replay: nodestate test -replay fail_read@0.1:/v1/nodes -strict -- prints",
        "",
        NO_WRITE,
        "",
        "0 findings in 1 run of 0 writes; the command exited with an error in 0 runs; "
        "2 warnings",
    ]


def test_json_and_junit_tell_a_warning_from_a_finding(search, tmp_path):
    ran = search("-json -junit out.xml -faults fail_read,closed -- prints")

    report = json.loads(ran.out)
    assert (report["Findings"], report["Warnings"]) == (0, 1)
    assert report["NotCompared"] == ["faults that had nothing to hit: closed"]
    (last,) = report["Runs"]
    assert (last["Fault"], last["Verdict"]) == ("fail_read", "warning")
    suite = ElementTree.parse(tmp_path / "out.xml").getroot()
    assert [suite.get(x) for x in ("tests", "failures", "skipped")] == ["1", "0", "1"]
    skipped = suite.find("testcase[@name='fail_read@0.1:/v1/nodes']/skipped")
    assert skipped.get("message") == f"warning: {last['Text']}"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("flags", "more"),
    [
        ("", []),
        ("-faults all", []),
        ("-again", ["crash", "new_cluster"]),
        ("-meanwhile true", ["meanwhile"]),
    ],
)
def test_the_flags_decide_which_faults_are_played(search, flags, more):
    runs = json.loads(search(f"-json {flags} -- misreads").out)["Runs"]

    of_writes = ["lose_answers", "lose_requests", "503", "504", "kill"]
    assert [one["Fault"] for one in runs] == [*of_writes, "fail_read", *more, "purge"]


def test_only_the_named_faults_are_played_and_each_once(search):
    ran = search("-json -again -faults 504,fail_read,504 -- misreads")

    assert [x["Fault"] for x in json.loads(ran.out)["Runs"]] == ["504", "fail_read"]


@pytest.mark.parametrize(("flags", "code"), [("", 0), ("-faults 503", 2)])
def test_a_read_only_command_exits_the_search_with_2_if_only_write_faults_are_chosen(
    search, flags, code
):
    ran = search(f"{flags} -- reads")

    assert (ran.code, "it makes no write" in ran.out) == (code, True), ran


@pytest.mark.sweep
@pytest.mark.parametrize("flags", ["", "-json", "-stub ssh", "-check true"])
@pytest.mark.parametrize(
    ("program", "is_warned"), [("reads", True), ("misreads", False)]
)
def test_a_command_without_a_write_is_warned_of_maybe_using_another_cluster(
    search, tmp_path, flags, program, is_warned
):
    ran = search(f"{flags} -junit report.xml -- {program}")

    for text in (ran.err, ran.out, (tmp_path / "report.xml").read_text()):
        assert ("may be talking to another cluster" in text) is is_warned


@pytest.mark.slow
@pytest.mark.parametrize(("flags", "is_warned"), [("", True), ("-check true", False)])
def test_a_daemon_with_a_check_may_only_read(search, flags, is_warned):
    ran = search(f"-daemon -timeout 1s -faults new_cluster {flags} -- reads")

    assert [NO_WRITE in text for text in (ran.err, ran.out)] == [is_warned] * 2, ran


def test_the_no_write_warning_comes_before_the_commands_second_run():
    bed = Bed(PROGRAMS["reads"])
    run_counts = []

    bed.search.learn(on_no_write=lambda: run_counts.append(bed.run_count))

    assert run_counts == [1]


@pytest.mark.sweep
@pytest.mark.parametrize("program", ["closes_two", "misreads", "ignores"])
def test_a_replay_line_gives_a_finding_even_if_the_search_only_warned(search, program):
    found = search(f"-- {program}")

    again = search(replay_line(found).removeprefix("nodestate test"))

    assert again.code == 1, again
    assert again.out.strip().splitlines()[0] in found.out


def test_a_replay_line_has_each_flag_that_shapes_a_run(search):
    kept = "-setup 'true a' -check 'true b' -nodes 0 -timeout 9s -meanwhile 'true c' -again"
    others = "-stub ssh -stub aws,gcloud -faults 503 -runs 5 -junit out.xml"

    ran = search(f"{kept} {others} -- ignores -x")

    assert replay_line(ran) == (
        f"nodestate test -replay 503@1 {kept} -stub ssh,aws,gcloud -- ignores -x"
    )


@pytest.mark.parametrize(
    "script",
    ["cat <<END\n$HOME 'a'\nEND\n", "if x:\n\ty()\n\n  z('ä')", "a \\\n  b"],
)
def test_a_shell_gets_a_command_of_several_lines_back_unchanged(search, script):
    setup = shlex.join(["sh", "-c", script])
    ran = search("-faults 503 -setup", setup, "--", "ignores", script)
    echo = "nodestate() { printf '%s\\0' \"$@\"; }\n"

    words = subprocess.check_output(["sh", "-c", echo + replay_line(ran)])

    assert os.fsdecode(words).split("\0")[3:-1] == [
        *("-setup", setup, "--", "ignores", script)
    ]


@pytest.mark.parametrize(
    ("trial", "code"),
    [
        ("lose_answers@1", 0),
        ("lose_requests@1", 1),
        ("503@1", 1),
        ("504@1", 0),
        ("kill@1", 0),
    ],
)
def test_released_replay_lines_keep_their_exit_codes(search, trial, code):
    ran = search(f"-replay {trial} -setup true -check true -nodes 1 -- ignores")

    assert (ran.code, "1/1 " in ran.err) == (code, True), ran


@pytest.mark.parametrize(("after_s", "flags"), [(0, ""), (600, "-timeout 1ms")])
def test_a_long_first_run_gets_the_hint_to_add_the_daemon_flag(
    bed, search, monkeypatch, after_s, flags
):
    def loops(bed):
        for thread in threading.enumerate():
            if isinstance(thread, threading.Timer):
                thread.join(5)

    monkeypatch.setattr("nodestate.testing.runs.HINT_AFTER_S", after_s)
    bed.named["loops"] = loops

    ran = search(f"{flags} -- loops")

    assert (ran.code, "not meant to end, add -daemon" in ran.err) == (2, True), ran


def test_a_short_first_run_gets_no_hint_even_if_the_cluster_is_slow(bed, search):
    timers, heal = [], bed.heal

    def slow_heal():
        timers.extend(
            x for x in threading.enumerate() if isinstance(x, threading.Timer)
        )
        assert all(one.finished.is_set() for one in timers)
        heal()

    bed.heal = slow_heal

    assert "-daemon" not in search("-faults 503 -- ignores").err


def test_a_command_that_fails_without_a_request_gets_a_hint_about_another_cluster(
    bed, search
):
    bed.named["fails"] = lambda _: 1

    ran = search("-- fails")

    assert ran.code == 2
    assert "exit 1" in ran.err
    assert "another cluster" in ran.err
