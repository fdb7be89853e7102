"""Tests how `nodestate test` judges a program, on a testbed that has no servers and
starts no process.
"""

import json
import os
import re
from xml.etree import ElementTree

import pytest

from nodestate.testing import testbed
from nodestate.testing.programs import CannotJudgeError, Ran
from nodestate.testing.search import Result
from nodestate.testing.trials import Trial
from tests.cli.conftest import run_command
from tests.testing.fake_testbed import SECOND_REFUSED, WRITE_FAULTS, Bed

HIT = "request 2, PUT /v1/var/b, answered 503"
HUNG = "no end after 1 s; its last request is PUT /v1/var/b (no answer)"


def gives_up(bed):
    return 0 if bed.add("a") and bed.add("b") else 3


def retries(bed):
    return 0 if all(bed.add(name) or bed.add(name) for name in "ab") else 3


def ignores(bed, names="b"):
    bed.add("a")
    bed.add(names)
    return 0


def careless(bed):
    """Ignores a failure of its first write, and stops half done at its second."""
    bed.add("ac")
    bed.records["variable", "e"]["N"] = bed.run_count
    return 0 if bed.add("a", -1) else 3


def hangs(bed):
    return None if gives_up(bed) else 0


def test_a_failed_run_reports_the_state_that_it_left_behind():
    def closes_and_opens(bed):
        return 0 if bed.add("ac") and bed.add("b") and bed.add("a", -1) else 3

    assert Bed(closes_and_opens).play() == Result(
        trial=SECOND_REFUSED,
        verdict="failed",
        text=f"{HIT}: exit 3",
        ran=Ran(3, "first\nlast", 1.0),
        requests=["PUT /v1/var/ac to s: 200", "PUT /v1/var/b to s: no answer"],
        left_behind=["variable a has N 1 in place of 0"],
    )


@pytest.mark.parametrize(
    ("program", "trial", "verdict", "text"),
    [
        (retries, SECOND_REFUSED, "passed", f"{HIT}: exit 0"),
        (retries, Trial("503", 3), "unreached", "503@3: exit 0, after only 2 writes"),
        (hangs, SECOND_REFUSED, "finding", f"{HIT}: {HUNG}"),
        (
            ignores,
            SECOND_REFUSED,
            "finding",
            f"{HIT}: exit 0, but variable b has N 0 in place of 1",
        ),
        (
            retries,
            Trial("lose_answers", 1),
            "finding",
            "request 1, PUT /v1/var/a, answer lost: "
            "exit 0, but variable a has N 2 in place of 1",
        ),
    ],
)
def test_a_hang_or_a_success_with_another_state_is_a_finding(
    program, trial, verdict, text
):
    result = Bed(program).play(trial)

    assert (result.verdict, result.text, result.left_behind) == (verdict, text, [])


@pytest.mark.parametrize(("names", "end"), [("bcd", ""), ("bcde", "; and 1 more")])
def test_a_finding_lists_three_state_differences_and_counts_the_rest(names, end):
    result = Bed(lambda bed: ignores(bed, names)).play()

    told = "; ".join(f"variable {name} has N 0 in place of 1" for name in "bcd")
    assert result.text.partition(", but ")[2] == told + end


@pytest.mark.parametrize(
    ("program", "verdict", "end", "codes"),
    [
        (retries, "passed", "exit 0", "000"),
        (gives_up, "finding", "exit 3, and the check fails (exit 1): last", "0033"),
        (hangs, "finding", HUNG, "00"),
    ],
)
def test_the_check_follows_each_run_that_ends_and_gets_its_exit_code(
    program, verdict, end, codes
):
    seen = []

    def check(bed, **variables):
        seen.append(variables["NODESTATE_TEST_EXIT_CODE"])
        return 0 if bed.records["variable", "b"]["N"] else 1

    result = Bed(program, check).play()

    assert (result.verdict, result.text) == (verdict, f"{HIT}: {end}")
    assert "".join(seen) == codes


def test_a_hang_that_does_not_recur_gets_the_verdict_unrepeated():
    result = Bed(lambda bed: hangs(bed) if bed.run_count == 3 else retries(bed)).play()

    assert (result.verdict, result.text) == ("unrepeated", f"{HIT}: {HUNG}")


@pytest.mark.parametrize("changes_in_run", [2, 3])
def test_what_differs_between_runs_without_faults_is_no_finding(changes_in_run):
    def program(bed):
        bed.add("e", int(bed.run_count >= changes_in_run))
        return retries(bed)

    bed = Bed(program)

    assert bed.play().verdict == "passed"
    assert bed.search.expected.ignored == ["variable e has N 1 in place of 0"]


def test_a_difference_is_checked_against_one_more_clean_run_only_once():
    bed = Bed(lambda bed: ignores(bed, "b") or ignores(bed, "c"))
    bed.search.learn()

    for write in 2, 4, 2:
        assert bed.search.play(Trial("503", write)).verdict == "finding"

    assert bed.run_count == 2 + 3 + 3 + 1


def test_each_write_gets_each_fault_and_reads_and_plans_get_none():
    def program(bed):
        bed.send("GET", "/v1/nodes")
        bed.send("HEAD", "/v1/nodes")
        bed.send("POST", "/v1/job/web/plan")
        if bed.run_count == 2:
            bed.add("e", 0)
        return 0 if bed.add("a") else 3

    bed = Bed(program)
    bed.search.learn()
    texts = [bed.search.play(Trial(name, 1)).text for name in WRITE_FAULTS]

    names = [one.name for one in bed.search.trials(["kill", "503"])]
    assert names == ["kill@1", "kill@2", "503@1", "503@2"]
    assert {text.partition(", PUT")[0] for text in texts} == {"request 4"}
    assert [
        (one.times, one.is_forwarded, one.answer[:12], bool(one.before_answer))
        for one in bed.faults_met
    ] == [
        (1, True, b"", False),
        (1, False, b"", False),
        (1, False, b"HTTP/1.1 503", False),
        (1, True, b"HTTP/1.1 504", False),
        (1, True, b"", True),
    ]


@pytest.mark.parametrize(
    ("timeout_s", "clean_s", "limits_s"),
    [
        (None, 1, [600, 600, 600, 600, 30, 600]),
        (None, 7, [600, 600, 600, 600, 35, 600]),
        (9, 7, [9] * 6),
    ],
)
def test_a_faulted_runs_time_limit_is_five_times_the_clean_runs_and_at_least_30_s(
    timeout_s, clean_s, limits_s
):
    bed = Bed(retries, lambda _bed, **_: 0, timeout_s, clean_s)

    bed.play()

    assert bed.limits_s == limits_s


@pytest.mark.parametrize(
    ("program", "check", "reason"),
    [
        (
            lambda _: 0,
            None,
            "the command sent no request to NOMAD_ADDR or NODESTATE_ADDR. It may have spoken to another cluster",
        ),
        (lambda _: 2, None, "the command fails without any fault: exit 2\nfirst\nlast"),
        (retries, lambda _bed, **_: -9, "the check fails .*: killed by signal 9"),
    ],
)
def test_a_program_that_fails_or_sends_nothing_is_not_run_again(program, check, reason):
    bed = Bed(program, check)

    with pytest.raises(CannotJudgeError, match=f"^{reason}"):
        bed.search.learn()

    assert bed.run_count == 1


# The report of `nodestate test`

FOUND = (
    "request 1, PUT /v1/var/ac, answered 503: exit 0, "
    "but variable a has N -1 in place of 0; variable c has N 0 in place of 1"
)
FAILED = "request 2, PUT /v1/var/a, answered 503: exit 3"
REPLAY = "nodestate test -replay 503@{} -nodes 1 -- careless 'a b'"
MEND = "check each write's answer, and repeat a write only with an Idempotency-Key"
LEFT = "variable a has N 1 in place of 0"
IGNORED = "variable e has N 2 in place of 1"


@pytest.fixture
def report(monkeypatch):
    bed = Bed(None)
    bed.named["careless"] = careless
    bed.stand_in(monkeypatch)
    return lambda *flags, **options: run_command(
        ["test", *flags, "-nodes=1", "--", "careless", "a b"], **options
    )


def test_the_report_has_findings_with_their_replay_and_what_was_left_or_ignored(report):
    ran = report("-faults=503")

    assert ran.code == 1
    assert ran.out.strip().splitlines() == [
        FOUND,
        "  output: first",
        "  output: last",
        f"  usual mend: {MEND}",
        f"  replay: {REPLAY.format(1)}",
        "",
        "Left behind by runs in which the command exited with an error:",
        f"  {LEFT} (503@2)",
        "",
        "Ignored, since runs without faults differ in it:",
        f"  {IGNORED}",
        "",
        "1 finding in 2 runs of 2 writes; the command exited with an error in 1 run; 0 warnings",
    ]
    estimate, *progress = ran.err.splitlines()
    assert re.fullmatch(r"2 runs with faults, in about [1-9]\d* s", estimate)
    assert progress == [
        f"1/2 finding: {FOUND}",
        f"2/2 failed: {FAILED}",
    ]


def test_a_limit_of_runs_is_spread_over_the_faults(report):
    ran = report("-json", "-faults=503,504,lose_requests", "-runs=4")

    found = json.loads(ran.out)
    names = [f"{one['Fault']}@{one['Write']}" for one in found["Runs"]]
    assert names == ["503@1", "503@2", "504@1", "lose_requests@1"]
    assert (found["Untried"], found["NotCompared"]) == (2, [])


def test_the_report_names_the_faults_that_a_limit_of_runs_left_out(report):
    ran = report("-faults=503,504,lose_requests", "-runs=1")

    assert "  faults that -runs left out: 504, lose_requests\n" in ran.out
    assert ran.out.endswith("; -runs left 5 untried\n")


def test_a_replay_shows_the_requests_and_fails_if_it_hits_nothing(report):
    ran, beyond = report("-replay=503@2"), report("-replay=503@3")

    assert (ran.code, beyond.code) == (0, 2)
    assert ran.out.strip().splitlines()[:3] == [
        FAILED,
        "  request 1: PUT /v1/var/ac to s: 200",
        "  request 2: PUT /v1/var/a to s: no answer",
    ]
    assert "No fault hit a write, so nothing was tested" in beyond.err


@pytest.mark.parametrize(
    ("flag", "told"),
    [
        ("-faults=503", "1 finding in 2 runs"),
        ("-json", '"Findings"'),
        ("-replay=503@3", "nothing was tested"),
    ],
)
def test_a_junit_file_that_is_standard_output_gets_only_the_xml(
    report, tmp_path, flag, told
):
    path = tmp_path / "out"
    with path.open("w+") as out:
        out.getvalue = path.read_text
        ran = report(flag, "-runs=2", f"-junit={path}", out=out)

    assert ElementTree.fromstring(ran.out).get("errors") == "0"
    assert told in ran.err


@pytest.mark.parametrize("has_verdict", [True, False])
def test_a_junit_file_that_is_a_pipe_gets_one_document(
    report, monkeypatch, has_verdict
):
    def no_cluster(*_):
        raise RuntimeError("no cluster")

    if not has_verdict:
        monkeypatch.setattr(testbed, "running_testbed", no_cluster)
    reading, writing = os.pipe()
    with open(reading) as received:  # noqa: PTH123  a descriptor has no path
        report("-faults=503", f"-junit=/dev/fd/{writing}")
        os.close(writing)
        suite = ElementTree.fromstring(received.read())

    assert suite.get("errors") == ("0" if has_verdict else "1")


def test_the_report_as_json_and_as_junit_has_every_run(report, tmp_path):
    ran = report("-faults=503", "-json", f"-junit={tmp_path / 'out.xml'}")

    runs = [(1, "finding", FOUND, 0, [], MEND), (2, "failed", FAILED, 3, [LEFT], "")]
    keys = "Write", "Verdict", "Text", "ExitCode", "LeftBehind", "Mend"
    assert json.loads(ran.out) == {
        "Findings": 1,
        "Warnings": 0,
        "NotCompared": [],
        "Writes": 2,
        "Untried": 0,
        "Ignored": [IGNORED],
        "Runs": [
            dict(zip(keys, one, strict=True))
            | {"Fault": "503", "Output": "first\nlast", "Replay": REPLAY.format(one[0])}
            for one in runs
        ],
    }
    name, suite = "careless 'a b'", ElementTree.parse(tmp_path / "out.xml")
    counts = {"tests": "2", "failures": "1", "errors": "0", "skipped": "0"}
    assert [(one.tag, one.attrib) for one in suite.iter()] == [
        ("testsuite", {"name": name, **counts}),
        ("testcase", {"classname": name, "name": "503@1", "time": "1.000"}),
        ("failure", {"message": FOUND}),
        ("testcase", {"classname": name, "name": "503@2", "time": "1.000"}),
    ]
