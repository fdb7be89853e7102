"""Tests how `nodestate test` searches for a program's bugs, with real servers and shell scripts."""

import json
import os
import re
import shlex
import shutil
import sys
from contextlib import nullcontext
from xml.etree import ElementTree

import psutil
import pytest

from nodestate.testing.programs import CannotJudgeError
from nodestate.testing.runs import Tool
from nodestate.testing.search import Search
from nodestate.testing.testbed import running_testbed
from nodestate.testing.trials import Trial
from tests.cli.conftest import run_command
from tests.local.running import is_alive
from tests.testing.fake_testbed import WRITE_FAULTS
from tests.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("curl"), reason="needs curl"),
]
NODESTATE = [sys.executable, "-m", "nodestate"]
JOBS = {
    "backup": 'type = "batch"\nparameterized {}\ntask "t" { driver = "exec" }',
    "web": 'group "g" {\ncount = 2\ntask "t" { driver = "exec" }\n}',
}
API = 'api() { path=$1; shift; curl -fsS -X PUT "$NOMAD_ADDR/v1/$path" "$@"; }; '
NODE = "node/$NODE"
DISPATCH = "api job/backup/dispatch -d {} --retry 2 --retry-delay 1"
CLOSE = f"""api {NODE}/eligibility -d '{{"Eligibility": "ineligible"}}'"""
OPEN = f"""api {NODE}/eligibility -d '{{"Eligibility": "eligible"}}'"""
DRAIN = f"""api {NODE}/drain -d '{{"DrainSpec": {{}}}}'"""


def put(value):
    return f"""api var/a -d '{{"Items": {{"word": "'{value}'"}}}}'"""


@pytest.fixture(scope="module")
def testbed():
    own = dict.fromkeys(("NOMAD_NAMESPACE", "NOMAD_TOKEN", "NODESTATE_TOKEN"), "mine")
    with running_testbed(3, None, os.environ | own | {"no_proxy": "here"}) as running:
        client = running.cluster.client
        for name, body in JOBS.items():
            client.jobs.register(client.jobs.parse(f'job "{name}" {{\n{body}\n}}'))
        running.set_up(["true"])
        first = min(client.nodes.list(), key=lambda node: node.name)
        running._environment["NODE"] = first.id
        yield running


@pytest.fixture
def search_by_cli(testbed, monkeypatch):
    """Run `nodestate test` on the module's cluster: one of its own takes seconds to start."""
    monkeypatch.setattr(testbed, "set_up", lambda *_: None)
    monkeypatch.setattr(
        "nodestate.testing.testbed.running_testbed", lambda *_: nullcontext(testbed)
    )
    return lambda *words: run_command(["test", *words])


def shell(script):
    return ["sh", "-c", API + script] if script else []


def learnt(testbed, script, check="", timeout_s=None):
    search = Search(testbed, Tool(shell(script), shell(check), timeout_s))
    search.learn()
    return search


def test_a_retried_dispatch_is_a_finding_unless_it_has_an_idempotency_key(testbed):
    trial = Trial("504", 1)

    found = learnt(testbed, DISPATCH).play(trial)
    keyed = learnt(testbed, f"{DISPATCH} -H 'Idempotency-Key: always'").play(trial)

    assert (found.verdict, keyed.verdict) == ("finding", "passed")
    assert found.text == (
        "request 1, PUT /v1/job/backup/dispatch, applied but answered 504: "
        "exit 0, but 2 children of backup in place of 1"
    )
    # The key of an earlier run has not swallowed this one's dispatch.
    assert ("child of backup", "") in testbed.states.at_rest()


def test_an_ignored_failure_of_a_drain_is_a_finding(testbed):
    result = learnt(testbed, f"{DRAIN}; true").play(Trial("lose_requests", 1))

    assert result.verdict == "finding"
    assert (
        'node simulated-00000 has SchedulingEligibility "eligible" in place'
        in result.text
    )


def test_each_fault_hits_the_chosen_write_and_an_error_exit_is_no_finding(testbed):
    script = f'set -e; api search -d \'{{"Context": "all"}}\'; {CLOSE}; curl -s $NOMAD_ADDR/v1/nodes; {OPEN}'
    search = learnt(testbed, script)

    results = [search.play(Trial(name, 2)) for name in WRITE_FAULTS]

    assert search.write_count == 2
    assert {one.verdict for one in results} == {"failed"}
    assert all(one.text.startswith("request 4, PUT") for one in results)
    closed = [
        'node simulated-00000 has SchedulingEligibility "ineligible" in place of "eligible"'
    ]
    assert [one.left_behind for one in results] == [[], closed, closed, [], []]
    assert [one.requests[-1].rpartition(": ")[2] for one in results] == [
        *("no answer", "no answer", "503", "504", "no answer")
    ]
    assert search.play(Trial("503", 3)).verdict == "unreached"


def test_the_kill_fault_kills_the_server_that_the_command_talks_to(testbed):
    before = [one.pid for one in testbed.cluster.processes]
    script = f"{CLOSE} || curl -s $NOMAD_ADDR/v1/nodes"

    result = learnt(testbed, script).play(Trial("kill", 1))

    assert result.ran.exit_code == 7  # curl cannot connect
    assert len({one.pid for one in testbed.cluster.processes} - {*before}) == 1


def test_a_failing_check_is_a_finding_even_if_the_command_exited_with_an_error(testbed):
    check = 'echo "code $NODESTATE_TEST_EXIT_CODE"; ! curl -s $NOMAD_ADDR/v1/nodes | grep -q ineligible'

    result = learnt(testbed, f"{CLOSE} && {OPEN}", check).play(Trial("504", 1))

    assert result.verdict == "finding"
    assert result.text.endswith("exit 22, and the check fails (exit 1): code 22")


def test_a_hang_is_a_finding_and_leaves_no_process(testbed, tmp_path, monkeypatch):
    pids = tmp_path / "pids"
    # With job control, as under `timeout`, a child has a process group of its own.
    apart = f"bash -c 'set -m; sleep 300 & echo $! >>{pids}'"
    script = f"{CLOSE} || {{ {apart}; sleep 300 & echo $! >>{pids}; wait; }}"
    monkeypatch.setattr("nodestate.testing.baseline.HANG_S_MIN", 1.5)
    search = learnt(testbed, script)

    result = search.play(Trial("503", 1))

    assert (result.verdict, result.ran.exit_code) == ("finding", None)
    for pid in map(int, pids.read_text().split()):
        until(
            lambda pid=pid: (
                not (psutil.pid_exists(pid) and is_alive(psutil.Process(pid)))
            )
        )


def test_a_field_that_varies_only_in_a_third_clean_run_is_no_finding(testbed, tmp_path):
    runs = tmp_path / "runs"
    count = f"echo >>{runs}; n=$(( ($(wc -l <{runs}) + 1) / 2 ))"  # 1, 1, 2, 2
    search = learnt(testbed, f"{count}; {put('$n')}; true")
    assert search.expected.ignored == []

    assert search.play(Trial("lose_answers", 1)).verdict == "passed"
    assert search.expected.ignored == ["variable a has another Items.word"]


def test_a_finding_that_does_not_recur_gets_the_verdict_unrepeated(testbed, tmp_path):
    script = f"{CLOSE} || {{ mkdir {tmp_path}/once || {CLOSE}; }}"

    assert learnt(testbed, script).play(Trial("503", 1)).verdict == "unrepeated"


@pytest.mark.parametrize(
    ("script", "check", "said"),
    [
        ("echo why; exit 3", "", "the command fails without any fault: exit 3\nwhy"),
        (CLOSE, "false", "the check fails without any fault"),
    ],
)
def test_a_search_without_a_clean_run_raises_cannot_judge(testbed, script, check, said):
    with pytest.raises(CannotJudgeError, match=said):
        learnt(testbed, script, check)


@pytest.mark.parametrize(
    "script", ["curl $NOMAD_ADDR/v1/nodes", "api job/web/plan -d {}; true"]
)
def test_a_command_without_a_write_gets_only_failed_reads(testbed, script):
    search = learnt(testbed, script)

    assert [one.fault for one in search.trials([*WRITE_FAULTS, "fail_read"])] == [
        "fail_read"
    ]


def test_the_users_token_is_not_passed_on_and_no_proxy_is_asked(testbed):
    ran = testbed.run(shell("echo $NOMAD_TOKEN $NODESTATE_TOKEN $no_proxy"), 60)

    assert ran.output == "here,127.0.0.1"


def test_a_finding_is_reported_with_a_replay_line_that_reproduces_it(
    search_by_cli, tmp_path
):
    script = shell("""printf '\\1<'; api namespace/team -d '{"Name": "team"}'; true""")
    kept = ["-setup", "true", "-check", "echo 'a b'", "--", *script]
    flags = f"-json -junit {tmp_path}/out.xml -faults lose_answers,503,504 -runs 2"

    ran = search_by_cli(*flags.split(), *kept)

    report = json.loads(ran.out)
    assert (ran.code, report["Findings"], report["Untried"]) == (1, 1, 1), ran
    assert [one["Verdict"] for one in report["Runs"]] == ["passed", "finding"]
    text = "request 1, PUT /v1/namespace/team, answered 503: exit 0, but namespace team is missing"
    assert f"2/2 finding: {text}" in ran.err
    suite = ElementTree.parse(tmp_path / "out.xml").getroot()
    assert [int(suite.get(x)) for x in ("tests", "failures", "errors")] == [2, 1, 0]
    assert suite.find("testcase[@name='503@1']/failure").get("message") == text
    line = shlex.split(report["Runs"][1]["Replay"])
    assert line == ["nodestate", "test", "-replay", "503@1", *kept]

    again = search_by_cli(*line[2:])

    assert (again.code, text in again.out) == (1, True), again
    assert re.search(r"request 1: PUT /v1/namespace/team to \S+ 503", again.out)


def test_a_search_in_which_no_fault_hits_exits_with_2(search_by_cli):
    ran = search_by_cli("-replay", "503@2", "--", *shell(CLOSE))

    assert (ran.code, "nothing was tested" in ran.err) == (2, True), ran


def test_a_command_that_cannot_be_started_is_named(testbed):
    with pytest.raises(CannotJudgeError, match=r"cannot start \./none: No such file"):
        testbed.run(["./none"], 60)


@pytest.mark.release
def test_a_command_that_talks_to_another_cluster_runs_only_once(testbed, tmp_path):
    with pytest.raises(CannotJudgeError, match="sent no request"):
        learnt(testbed, f"echo ran >>{tmp_path}/runs")

    assert (tmp_path / "runs").read_text() == "ran\n"


@pytest.mark.release
@pytest.mark.parametrize("attempt", range(int(os.environ.get("SEARCH_TRIES", "1"))))
def test_a_correct_script_has_no_finding(testbed, attempt):
    scale = """api job/web/scale -d '{"Count": 3, "Target": {"Group": "g"}}'"""
    writes = [put("$$"), scale, DRAIN, "api job/backup/dispatch -d {}"]
    again = (
        "for n in $(seq 200); do {} -H 'Idempotency-Key: {}' && break; sleep 0.1; done"
    )
    search = learnt(
        testbed, "; ".join(again.format(x, n) for n, x in enumerate(writes))
    )
    # Each write gets another fault in each attempt.
    names = [*WRITE_FAULTS] * 2
    trials = [Trial(names[attempt % len(WRITE_FAULTS) + n], n) for n in range(1, 5)]

    results = [search.play(one) for one in trials]

    assert [one.text for one in results if one.verdict != "passed"] == []


@pytest.mark.release
def test_nodestate_job_dispatch_has_no_finding_under_the_basic_faults(testbed):
    search = Search(testbed, Tool([*NODESTATE, "job", "dispatch", "backup"]))
    search.learn()

    results = [search.play(one) for one in search.trials(WRITE_FAULTS)]

    assert [x.text for x in results if x.verdict not in ("passed", "failed")] == []
