"""Tests `nodestate test` on each kind of bug and its fix, and its stub programs, with real servers.

The tool under test reads from a file which bug it has. No bug shows without a fault, so one
search's runs without faults serve for all the bugs.
"""

import os
import re
import shutil
import sys
import time
from pathlib import Path

import pytest

from nodestate.testing.runs import Tool
from nodestate.testing.search import Search
from nodestate.testing.testbed import running_testbed
from nodestate.testing.trials import Trial

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not shutil.which("curl"), reason="needs curl"),
]
BUSY = "simulated-00000"
JOB = 'job "web" {\ndatacenters = ["dc1"]\ntask "t" { driver = "exec" }\n}'
TIMEOUT_S = 30
GRACE_S = 0.4
REPEATED = r"call of announce team is made \d+ times in place of 1(; namespace team is missing)?"
"""A lag misleads a daemon at every other read, however many it makes in that time. `Clock` may end
the run during the lag, just after the daemon has deleted the namespace again."""
MISSED = "call of announce team is missing; namespace team is missing"
SHELL = r"""
bug=$(cat "$BUG")
get() { curl -fsS "$NOMAD_ADDR/v1/$1"; }
put() { curl -fsS -X PUT "$NOMAD_ADDR/v1/$1" -d "$2"; }
mark() { put "node/$1/eligibility" "{\"Eligibility\": \"$2\"}"; }
"""
PATCH = r"""
put "node/$1/drain" '{"DrainSpec": {}}' || exit
polls=0
while [ $polls -lt 20 ]; do
  work=$(get "node/$1/allocations") || [ "$bug" = "takes an error for no work" ] || continue
  echo "$work" | grep -q '"ClientStatus": *"running"' || break
  if [ "$bug" = "stops waiting" ] && echo "$work" | grep -q '"DesiredStatus": *"stop"'; then
    polls=$((polls + 1))
  fi
  sleep 0.1
done
ssh "$1" poweroff
"""
ROLL = r"""
for node; do
  if [ "$bug" = "skips closed nodes" ] && get "node/$node" | grep -q ineligible; then
    continue
  fi
  mark "$node" ineligible || exit
  mark "$node" eligible && continue
  [ "$bug" = "reopens later" ] || exit
  later=$node
done
[ -z "$later" ] || mark "$later" eligible
"""
APPEND = r"""
until
  old=$(get var/list)
  words=$(echo "$old" | sed -n 's/.*"words": *"\([a-z]*\)".*/\1/p')
  index=$(echo "$old" | sed -n 's/.*"ModifyIndex": *\([0-9]*\).*/\1/p')
  [ "$bug" = "writes blindly" ] || cas="?cas=${index:-0}"
  put "var/list$cas" "{\"Items\": {\"words\": \"$words$1\"}}"
do :; done
"""


def shell(script, *arguments):
    return ["sh", "-c", SHELL + script, "sh", *arguments]


@pytest.fixture(scope="module")
def bug_file(tmp_path_factory):
    path = tmp_path_factory.mktemp("tool") / "bug"
    path.touch()
    return path


@pytest.fixture(scope="module")
def testbed(bug_file):
    """One node has an agent and work; `web1` and `web10` have neither."""
    with (
        running_testbed(1, None, os.environ | {"BUG": str(bug_file)}) as running,
        running.stubbing(["ssh", "announce"]),
    ):
        cluster = running.cluster
        for name in "web1", "web10":
            cluster.add_node(Name=name, Datacenter="dc2")
        running.set_up(())
        cluster.client.jobs.register(cluster.client.jobs.parse(JOB))
        running.states.at_rest()
        cluster.checkpoint()
        yield running


@pytest.fixture(scope="module")
def nodes(testbed):
    return {one.name: one for one in testbed.cluster.client.nodes.list()}


@pytest.fixture
def play(bug_file):
    def play(search, trial, bug=""):
        bug_file.write_text(bug)
        try:
            result = search.play(trial)
        finally:
            bug_file.write_text("")
        assert result.verdict == ("finding" if bug else "passed"), result
        return result.text

    return play


def learnt(testbed, command, **how):
    search = Search(testbed, Tool(command, **how))
    search.learn()
    return search


# Scripts


@pytest.fixture(scope="module")
def patch(testbed, nodes):
    return learnt(testbed, shell(PATCH, nodes[BUSY].id))


@pytest.mark.parametrize(
    ("trial", "bug"),
    [
        (Trial("slow_drain", 1), "stops waiting"),
        (Trial("fail_read", 1, 1, "/v1/node/*/allocations"), "takes an error for no work"),
    ],
)  # fmt: skip
def test_a_poweroff_while_work_still_runs_on_the_node_is_a_finding(
    patch, play, monkeypatch, trial, bug
):
    assert trial in patch.trials([trial.fault])
    monkeypatch.setattr("nodestate.testing.trials.SLOW_DRAIN_S", 0.5)
    play(patch, trial)
    # However busy the machine is, the tool is done before the drain.
    monkeypatch.setattr("nodestate.testing.trials.SLOW_DRAIN_S", 600)

    text = play(patch, trial, bug)

    assert text.endswith(f"`ssh {BUSY} poweroff` is called while work runs on {BUSY}")


@pytest.fixture(scope="module")
def roll(testbed, nodes):
    return learnt(testbed, shell(ROLL, nodes["web1"].id, nodes["web10"].id), again=True)


@pytest.mark.parametrize(
    ("trial", "bug", "harm"),
    [
        (Trial("503", 2), "reopens later", "2 closed nodes at once in place of 1"),
        (Trial("crash", 1), "skips closed nodes", 'node web1 has SchedulingEligibility "ineligible"'),
    ],
)  # fmt: skip
def test_a_roll_that_reopens_a_node_late_or_never_is_a_finding(
    roll, play, trial, bug, harm
):
    assert "then run again: exit 0" in play(roll, trial)
    assert harm in play(roll, trial, bug)


def test_a_tool_that_reopens_a_node_closed_by_somebody_else_gets_a_warning(
    roll, bug_file
):
    (trial,) = roll.trials(["closed"])

    careless = roll.play(trial)
    bug_file.write_text("skips closed nodes")
    careful = roll.play(trial)
    bug_file.write_text("")

    assert (careless.verdict, careful.verdict) == ("warning", "passed")
    assert careless.text.endswith("exit 0, but the command has opened that node")


def test_an_error_exit_after_the_commands_target_node_is_purged_is_no_finding(roll):
    result = roll.play(Trial("purge", 2))

    assert (result.verdict, result.left_behind) == ("failed", [])
    assert "node web1 purged just before" in result.text


def test_the_late_fault_delays_even_a_tool_that_retries_with_a_shorter_timeout(
    testbed, monkeypatch
):
    monkeypatch.setattr("nodestate.testing.trials.LATE_S", 1.0)
    script = 'until curl -fsm 0.3 "$NOMAD_ADDR/v1/nodes?index=1"; do :; done'
    search = learnt(testbed, shell(script))

    result = search.play(*search.trials(["late"]))

    assert (result.verdict, result.ran.seconds >= 1) == ("passed", True)


def test_a_tool_that_overwrites_a_concurrent_write_is_found(testbed, play):
    search = learnt(testbed, shell(APPEND, "a"), meanwhile=shell(APPEND, "b"))
    (trial,) = search.trials(["meanwhile"])

    play(search, trial)
    text = play(search, trial, "writes blindly")

    assert text.endswith("ran: exit 0, but variable list has another Items.words")


# A daemon


class Clock:
    """The search's clock. Once `is_vain` has held for a moment, it skips a whole wait."""

    def __init__(self):
        self.is_vain, self._skipped_s, self._since_s = lambda: False, 0, 0

    def __call__(self):
        now_s = time.monotonic()
        if not self.is_vain():
            self._since_s = now_s
        elif now_s > self._since_s + GRACE_S:
            self._since_s, self._skipped_s = now_s, self._skipped_s + TIMEOUT_S
        return now_s + self._skipped_s


@pytest.fixture(scope="module")
def clock():
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("nodestate.testing.daemons.now_s", clock := Clock())
        patched.setattr("nodestate.testing.trouble_trials.now_s", clock)
        patched.setattr("nodestate.testing.daemons.WATCHING_S", 0.1)
        yield clock


@pytest.fixture(scope="module")
def mirror(testbed, bug_file, clock):
    script = Path(__file__).with_name("mirror_daemon.py")
    adds = """put var/team '{"Items": {"a": "b"}}'"""
    clock.is_vain = lambda: bool(testbed.stubs.calls)
    return learnt(
        testbed,
        [sys.executable, "-IS", str(script), str(bug_file)],
        timeout_s=TIMEOUT_S,
        meanwhile=shell(adds),
        daemon=True,
        again=True,
    )


@pytest.mark.parametrize(
    ("fault", "bug"),
    [
        ("503", "forgets a failure"),
        ("cut", "reconnects at the present"),
        ("stall", "waits for ever"),
        ("new_index", "ignores a lower index"),
        ("down", "begins at the present"),
        ("stale", "trusts a stale read"),
    ],
)  # fmt: skip
def test_each_daemon_bug_in_following_changes_is_found_by_its_fault(
    testbed, mirror, clock, play, fault, bug
):
    (trial,) = mirror.trials([fault])
    cluster = testbed.cluster

    def has_erred():
        """Never in a run without faults, which must get all its time."""
        if fault == "stall":
            return bool(cluster.request_faults)
        if fault == "new_index":
            return any(re.search(r"index=\d{7}", x.query) for x in [*cluster.exchanges])
        if fault == "stale":
            return len(testbed.stubs.calls) > 1
        return sum("index=0&" in one.query for one in [*cluster.exchanges]) > 1

    clock.is_vain = lambda: False
    play(mirror, trial)
    clock.is_vain = has_erred

    harm = REPEATED if fault == "stale" else MISSED
    assert re.search(f", but {harm}$", play(mirror, trial, bug))


# Stand-ins


def calls_of(testbed, script, *arguments):
    known = len(testbed.stubs.calls)
    testbed.run(shell(script, *arguments), 60).expect_success("the script")
    return testbed.stubs.calls[known:]


def test_a_stub_call_is_matched_to_a_node_by_a_name_id_or_address_in_its_arguments(
    testbed, nodes
):
    testbed.reset()
    node = nodes[BUSY]
    words = BUSY, node.id, node.id[:8], node.address

    calls = calls_of(testbed, 'for word; do ssh "root@$word:22" "a b"; done', *words)

    call = "ssh", f"root@{BUSY}:22 'a b'", "ssh root@NODE:22 'a b'", [BUSY], True
    assert [one[: len(call)] for one in calls] == [call] * 4


def test_a_node_name_or_address_inside_a_longer_word_of_a_stub_call_matches_no_node(
    testbed, nodes
):
    testbed.reset()
    longer = f"web100 xweb1 {BUSY}0 {nodes[BUSY].address}9"

    (call,) = calls_of(testbed, f"ssh web10 web1.example.com {longer}")

    assert (call.shape, call.busy_nodes) == (f"ssh NODE NODE.example.com {longer}", [])


def test_a_stub_succeeds_prints_nothing_and_leaves_stdin_alone(testbed):
    ran = testbed.run(shell("echo next | { ssh ''; echo $?; cat; }"), 60)

    assert ran.output == "0\nnext"


def test_a_node_purged_while_work_runs_still_counts_as_busy_for_a_stub_call(
    testbed, nodes
):
    testbed.reset()

    (call,) = calls_of(
        testbed, 'put "node/$1/purge" "" && ssh "$1" reboot', nodes[BUSY].id
    )

    assert (call.text, call.busy_nodes) == (f"{BUSY} reboot", [BUSY])


def test_a_node_with_only_a_system_job_does_not_count_as_busy_for_a_stub_call(
    testbed, nodes
):
    testbed.reset()
    client, job = testbed.cluster.client, 'job "logs" {\ntype = "system"\n%s\n}'
    client.jobs.register(client.jobs.parse(job % 'task "t" { driver = "exec" }'))
    testbed.states.at_rest()
    spec = """'{"DrainSpec": {"IgnoreSystemJobs": true}}'"""
    calls_of(testbed, f'put "node/$1/drain" {spec}', nodes[BUSY].id)
    state = testbed.states.at_rest()

    (call,) = calls_of(testbed, f"ssh {BUSY} reboot")

    assert (state["job", "logs"]["running allocations"], call.busy_nodes) == (1, [])


def test_a_stub_call_may_meet_work_on_a_reopened_node_or_on_an_open_node_after_any_drain(
    testbed, nodes
):
    testbed.reset()
    script = """
        ssh web1; mark $1 ineligible; ssh web1; mark $1 eligible; ssh web1; ssh web10
        put node/$1/drain '{"DrainSpec": {}}'; ssh web1; ssh web10
    """

    calls = calls_of(testbed, script, nodes["web1"].id)

    assert [one.may_meet_work for one in calls] == [0, 0, 1, 0, 0, 1]


@pytest.mark.parametrize(
    ("words", "restarts"),
    [("sudo reboot", True), ("shutdown -r now", True), ("uptime", False)],
)
def test_a_stub_call_that_reboots_a_node_restarts_its_simulated_agent(
    testbed, words, restarts
):
    testbed.reset()
    known = len(testbed.cluster.every_state())

    calls_of(testbed, f"ssh {BUSY} web1 {words}")

    states = testbed.cluster.every_state()[known:]
    assert any(x.status == "initializing" for one in states for x in one) is restarts
    assert {one.status for one in testbed.cluster.client.nodes.list()} == {"ready"}


def test_any_stub_call_for_a_held_node_restarts_its_agent_once_the_node_is_empty(
    testbed, nodes
):
    testbed.reset()
    cluster, node_id = testbed.cluster, nodes[BUSY].id
    cluster.client.nodes.hold(node_id, "patch")
    known = len(cluster.every_state())

    def has_restarted():
        calls_of(testbed, f"ssh {BUSY} upgrade")
        states = cluster.every_state()[known:]
        return any(x.status == "initializing" for one in states for x in one)

    assert not has_restarted()
    cluster.client.jobs.stop("web")
    testbed.states.at_rest()
    assert has_restarted()
