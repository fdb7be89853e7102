"""Tests each harm that `nodestate test` looks for, and harmless cases that resemble it,
without servers.
"""

from itertools import chain, count, cycle

import pytest

from nodestate.testing.programs import CannotJudgeError
from nodestate.testing.trials import Trial
from tests.testing.fake_testbed import Bed

FIRST_REFUSED, SLOW = Trial("503", 1), Trial("slow_drain", 1)
EARLY = "`ssh n1 reboot` is called while work runs on n1"
TWO_CLOSED = "2 closed nodes at once in place of 1"


def judged(program, trial=FIRST_REFUSED, **how):
    """Return the verdict, and the harm."""
    result = Bed(program, **how).play(trial)
    return result.verdict, result.text.partition(", but ")[2]


def surely(write, *arguments):
    return write(*arguments) or write(*arguments)


# Calls of stand-ins


def reboots_unchecked(bed, line="ssh n1 reboot", code=0):
    bed.drain("n1")
    is_slow = bed.stop_delay_s > 0
    bed.call(line, busy=is_slow)
    return code if is_slow else 0


def test_a_findings_text_names_the_injected_fault_and_the_harm():
    result = Bed(reboots_unchecked).play(SLOW)

    assert result.text == f"each drain took 5 s: exit 0, but {EARLY}"


def test_a_stub_call_on_a_busy_node_is_a_finding_even_if_the_program_fails():
    assert judged(lambda x: reboots_unchecked(x, code=3), SLOW) == ("finding", EARLY)


@pytest.mark.parametrize("excuse", ["busy", "reopened"])
@pytest.mark.parametrize("in_run", [1, 2, 4])
def test_a_stub_call_on_a_busy_node_passes_if_it_could_meet_work_in_a_clean_run_too(
    excuse, in_run
):
    def program(bed):
        bed.drain("n1")
        how = {excuse: bed.run_count == in_run}
        bed.call("ssh n1 uptime", **({"busy": True} if bed.stop_delay_s else how))
        return 0

    assert judged(program, SLOW) == ("passed", "")


def test_a_stub_call_before_the_drain_does_not_excuse_an_early_reboot_during_the_drain():
    def program(bed):
        bed.call("ssh n1 uptime", busy=True)
        return reboots_unchecked(bed)

    assert judged(program, SLOW) == ("finding", EARLY)


def test_a_stub_call_made_only_after_an_error_is_listed_as_left_behind_not_a_finding():
    def program(bed):
        is_drained = bed.drain("n1")
        bed.call(f"mail n1 {'done' if is_drained else 'failed'}", busy=not is_drained)
        return 0 if is_drained else 3

    result = Bed(program).play(FIRST_REFUSED)

    assert result.verdict == "failed"
    assert result.left_behind == ["call of mail n1 failed is one too many"]


@pytest.mark.parametrize("other", ["", "mail sent", "ssh gateway true", "ssh n2 at {}"])
def test_a_stub_call_on_a_busy_node_is_a_finding_although_its_arguments_vary(other):
    def program(bed):
        if other:
            bed.call(other.format(bed.run_count))
        return reboots_unchecked(bed, f"ssh n1 at {bed.run_count}")

    harm = "`ssh n1 at 3` is called while work runs on n1"
    assert judged(program, SLOW) == ("finding", harm)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("lines", "harm"),
    [
        (["ssh n1", "ssh n2"], ""),
        (["ssh n2", "ssh n1"], ""),
        (["ssh n1"], "call of ssh n2 is missing"),
        (["ssh n1", "ssh n2", "ssh n3"], "call of ssh n3 is one too many"),
        (["ssh n1", "ssh n2", "aws n2"], "call of aws n2 is one too many"),
        (["ssh n1", "ssh n2", "ssh n2"], "call of ssh n2 is made 2 times in place of 1"),
    ],
)  # fmt: skip
def test_stub_calls_are_compared_regardless_of_order(lines, harm):
    def program(bed):
        for line in ["ssh n1", "ssh n2"] if bed.add("a", 0) else lines:
            bed.call(line)
        return 0

    assert judged(program) == ("finding" if harm else "passed", harm)


@pytest.mark.parametrize(
    ("times", "harm"),
    [
        (0, "0 calls of mail in place of 1"),
        (1, ""),
        (2, "2 calls of mail in place of 1"),
    ],
)
def test_stub_calls_whose_arguments_vary_are_compared_by_count(times, harm):
    numbers = count()

    def program(bed):
        for _ in range(1 if bed.add("a", 0) else times):
            bed.call(f"mail at {next(numbers)}")
        return 0

    assert judged(program)[1] == harm


# Nodes that are closed at once


def rolls(bed, *, is_careful=False):
    """Opens the first node at the end, if that has failed at its time."""
    bed.close("n1")
    is_open = surely(bed.open, "n1") if is_careful else bed.open("n1")
    bed.close("n2")
    bed.open("n2")
    return 0 if is_open or bed.open("n1") else 3


def test_more_nodes_closed_at_once_are_a_finding_although_the_end_is_the_same():
    trial = Trial("503", 2)

    assert judged(rolls, trial) == ("finding", TWO_CLOSED)
    assert judged(lambda bed: rolls(bed, is_careful=True), trial) == ("passed", "")


def test_more_nodes_closed_at_once_are_a_finding_even_if_the_program_fails():
    def program(bed):
        return 0 if bed.close("n1") else bed.close("n2") + 2

    assert judged(program, Trial("504", 1)) == ("finding", TWO_CLOSED)


@pytest.mark.parametrize("in_run", [1, 2, 4])
def test_as_many_nodes_may_be_closed_as_in_any_clean_run(in_run):
    def program(bed):
        code = rolls(bed)
        bed.closed_max += bed.run_count == in_run
        return code

    assert judged(program, Trial("503", 2)) == ("passed", "")


@pytest.mark.parametrize("in_run", [1, 3])
def test_closed_nodes_are_not_counted_without_their_events(in_run):
    def program(bed):
        bed.has_events = bed.run_count != in_run
        return rolls(bed)

    assert judged(program, Trial("503", 2)) == ("passed", "")


# -again


def patches(bed, *, resumes):
    """Takes a closed node for somebody else's, unless it resumes."""
    if bed.records["node", "n1"]["Closed"] and not resumes:
        return 0
    bed.call("ssh n1 uptime")
    return 0 if bed.close("n1") and bed.open("n1") else 3


@pytest.mark.parametrize(
    ("trial", "ending"),
    [
        (Trial("crash", 1), "the command killed before its answer: killed by signal 9"),
        (Trial("503", 2), "answered 503: exit 3"),
    ],
)
def test_a_rerun_with_the_again_flag_must_finish_the_work_and_may_repeat_stub_calls(
    trial, ending
):
    forgets = Bed(lambda bed: patches(bed, resumes=False), again=True)
    resumes = Bed(lambda bed: patches(bed, resumes=True), again=True)

    found, passed = forgets.play(trial), resumes.play(trial)

    assert (found.verdict, passed.verdict) == ("finding", "passed")
    harm = "node n1 has Closed true in place of false"
    assert found.text.endswith(f"{ending}, then run again: exit 0, but {harm}")
    assert resumes.freed_count == 1


@pytest.mark.parametrize(
    ("trial", "verdict"), [(Trial("503", 2), "finding"), (Trial("504", 2), "failed")]
)
def test_a_rerun_with_the_again_flag_must_reach_the_clean_state_even_if_it_fails(
    trial, verdict
):
    def program(bed):
        return 0 if not bed.value("a") and bed.add("a") and bed.add("b") else 3

    assert judged(program, trial, again=True)[0] == verdict


@pytest.mark.parametrize(
    ("lines", "harm"),
    [
        (["ssh n1"] * 3, ""),
        (["ssh n1"], "call of ssh n1 is made 1 times in place of 2"),
        ([], "call of ssh n1 is missing"),
        (["ssh n1", "ssh n1", "ssh n2"], "call of ssh n2 is one too many"),
    ],
)
def test_a_rerun_with_the_again_flag_excuses_no_missing_or_new_stub_call(lines, harm):
    def program(bed):
        planned = lines if bed.value("a") else ["ssh n1"] * 2
        if not bed.value("a"):
            bed.add("a")
        for line in planned:
            bed.call(line)
        return 0

    assert judged(program, Trial("crash", 1), again=True)[1] == harm


def test_a_rerun_with_the_again_flag_may_repeat_a_stub_call_whose_arguments_vary():
    def program(bed):
        bed.call(f"mail at {bed.run_count}")
        bed.close("n1")
        return 0

    assert judged(program, Trial("crash", 1), again=True) == ("passed", "")


@pytest.mark.parametrize(("code", "verdict"), [(0, "passed"), (None, "finding")])
def test_a_program_that_succeeds_or_hangs_is_not_started_again(code, verdict):
    bed = Bed(lambda bed: 0 if bed.add("a", 0) else code, again=True)

    result = bed.play(FIRST_REFUSED)

    assert (result.verdict, "again" in result.text) == (verdict, False)


@pytest.mark.parametrize(
    ("line", "verdict"), [("mail failed", "passed"), ("ssh n2 reboot", "finding")]
)
def test_a_failed_run_may_send_an_alert_but_not_call_a_stub_for_another_node(
    line, verdict
):
    def program(bed):
        is_done = bed.add("a", 0)
        bed.call("ssh n1 reboot" if is_done else line)
        return 0 if is_done else 1

    assert Bed(program, again=True).play(FIRST_REFUSED).verdict == verdict


# -meanwhile

HELD = Trial("meanwhile", 1)


def doubles(bed, *, is_atomic=False):
    fields, seen = bed.records["variable", "a"], bed.value("a")
    bed.write("/v1/var/a", lambda: fields.update(N=2 * (fields["N"] if is_atomic else seen) + 1))  # fmt: skip
    return 0


def adds_ten(bed):
    bed.add("a", 10)
    return 0


def test_a_state_that_neither_order_of_the_two_commands_gives_is_a_finding():
    result = Bed(doubles, meanwhile=adds_ten).play(HELD)

    assert result.verdict == "finding"
    assert result.text == (
        "request 1, PUT /v1/var/a, held back while -meanwhile ran: "
        "exit 0, but variable a has N 1 in place of 21"
    )


@pytest.mark.parametrize(("write", "value"), [(1, 21), (2, 11)])
def test_the_state_of_either_order_of_tool_and_meanwhile_passes(write, value):
    bed = Bed(
        lambda x: doubles(x, is_atomic=True) or x.add("b") - 1, meanwhile=adds_ten
    )

    result = bed.play(Trial("meanwhile", write))

    assert (result.verdict, bed.value("a")) == ("passed", value)


def test_the_meanwhile_command_does_not_run_in_a_trial_of_another_fault():
    bed = Bed(lambda x: surely(x.add, "a") - 1, meanwhile=adds_ten)

    assert (bed.play(FIRST_REFUSED).verdict, bed.value("a")) == ("passed", 1)


def test_a_copy_of_the_tool_run_as_the_meanwhile_command_may_exit_with_an_error():
    def copy(bed):
        return 3 if bed.value("a") else bed.add("a") + bed.add("b") - 2

    result = Bed(copy, meanwhile=copy).play(Trial("meanwhile", 2))

    assert result.verdict == "passed"
    assert result.text.endswith("exit 0 (-meanwhile: exit 3)")


@pytest.mark.parametrize(("code", "verdict"), [(3, "passed"), (None, "finding")])
def test_the_meanwhile_command_may_give_up_half_done_but_not_hang(code, verdict):
    def other(bed):
        is_locked = bed.value("a") == 1
        return code if is_locked else bed.add("b") - 1

    def program(bed):
        return bed.add("a") + bed.add("a") - 2

    bed = Bed(program, meanwhile=other)

    assert bed.play(Trial("meanwhile", 2)).verdict == verdict
    gap = "the state after runs in which -meanwhile exited with an error"
    assert (gap in bed.search.gaps()) == (code == 3)


def test_a_meanwhile_command_that_fails_without_faults_ends_the_search():
    with pytest.raises(CannotJudgeError, match=r"^-meanwhile fails without any fault"):
        Bed(doubles, meanwhile=lambda _: 3).search.learn()


# A program that chooses its node


def chooser(first_choices, after_failure):
    choices = chain(first_choices, cycle(["n2", "n3", "n1"]))

    def program(bed):
        node = next(choices)
        if not bed.close(node):
            after_failure(bed, node)
        bed.call(f"ssh {node} reboot")
        return 0

    return program


@pytest.mark.parametrize("first_choices", [["n1", "n2"], ["n1", "n1"]])
@pytest.mark.parametrize(
    ("after_failure", "trial", "verdict"),
    [
        (Bed.close, FIRST_REFUSED, "passed"),
        (lambda *_: None, FIRST_REFUSED, "finding"),
        (lambda bed, node: bed.close("n3" if node == "n1" else "n1"), Trial("504", 1), "finding"),
    ],
)  # fmt: skip
def test_a_varying_choice_of_nodes_is_no_finding_and_hides_no_finding(
    first_choices, after_failure, trial, verdict
):
    bed = Bed(chooser(first_choices, after_failure))

    assert bed.play(trial).verdict == verdict
    assert bed.search.expected.ignored == [
        "which nodes the command chooses: they are counted"
    ]


def test_many_clean_runs_may_choose_the_same_node_by_chance():
    program = chooser(["n1", "n1", "n3", *["n1"] * 9], Bed.close)

    assert judged(program) == ("passed", "")


def test_closing_another_node_is_a_finding_if_clean_runs_always_close_the_same():
    verdict, harm = judged(lambda bed: (bed.close("n1") or bed.close("n2")) - 1)

    assert verdict == "finding"
    assert "node n2 has Closed true in place of false" in harm


@pytest.mark.parametrize(
    ("nodes", "left"),
    [
        (["n1"], ["node n1 has Closed true in place of false"]),
        (["n1", "n2"], ["changed node has Closed true in place of unset"]),
    ],
)
def test_a_node_left_closed_by_a_failed_purge_is_reported_as_left_behind(nodes, left):
    choices = cycle(nodes)

    def program(bed):
        node = next(choices)
        return 0 if bed.drain(node) and bed.purge(node) else 3

    result = Bed(program).play(Trial("503", 2))

    assert (result.verdict, result.left_behind) == ("failed", left)


# Failed reads and slow drains


def names(program, *faults):
    search = Bed(program).search
    search.learn()
    return [one.name for one in search.trials(faults)]


def test_fail_read_tries_a_paths_first_two_reads_before_any_write_and_after_each_write():
    def program(bed):
        for _ in range(3):
            bed.read()
        bed.add("a")
        bed.read()
        bed.read(f"/v1/evaluation/{bed.run_count:08}-0000-4000-8000-000000000000")
        bed.drain("n1")
        bed.read("/v1/node/0123abcd")
        return 0

    assert names(program, "fail_read") == [
        "fail_read@0.1:/v1/nodes",
        "fail_read@0.2:/v1/nodes",
        "fail_read@1.1:/v1/nodes",
        "fail_read@1.1:/v1/evaluation/*",
        "fail_read@2.1:/v1/node/*",
        "fail_read@2.2:/v1/node/*",  # a slow drain makes the program ask again
    ]


def test_a_read_that_only_one_clean_run_makes_gets_a_fail_read_trial():
    def program(bed):
        return bed.read(f"/v1/var/{bed.run_count}") - 1

    assert names(program, "fail_read") == [f"fail_read@0.1:/v1/var/{n}" for n in "12"]


@pytest.mark.parametrize(
    ("trial", "answers"),
    [
        (Trial("fail_read", 0, 1, "/v1/nodes"), [0, 1, 1, 1, 1]),
        (Trial("fail_read", 0, 2, "/v1/nodes"), [1, 1, 0, 1, 1]),
        (Trial("fail_read", 1, 1, "/v1/nodes"), [1, 1, 1, 1, 0]),
    ],
)
def test_a_fail_read_trial_fails_only_the_read_that_it_names(trial, answers):
    seen = []

    def program(bed):
        seen[:] = bed.read(), bed.read("/v1/jobs"), bed.read(), bed.add("a"), bed.read()
        return 0

    assert (judged(program, trial)[0], seen) == ("passed", answers)


def test_a_fail_read_trial_whose_read_never_comes_gets_the_verdict_unreached():
    result = Bed(lambda bed: bed.read() - 1).play(Trial("fail_read", 0, 2, "/v1/nodes"))

    assert result.verdict == "unreached"
    assert result.text.endswith("without that read")


def test_drains_are_slow_while_a_read_fails():
    def program(bed):
        bed.drain("n1")
        bed.call("ssh n1 reboot", busy=not bed.read() and bed.stop_delay_s > 0)
        return 0

    bed = Bed(program)

    assert bed.play(Trial("fail_read", 1, 1, "/v1/nodes")).text == (
        f"request 2, GET /v1/nodes, answered 503, with slow drains: exit 0, but {EARLY}"
    )
    assert bed.stop_delay_s == 0


def test_only_a_program_that_drains_gets_a_slow_drain():
    assert names(reboots_unchecked, "slow_drain") == ["slow_drain@1"]
    assert names(rolls, "slow_drain") == []


def test_the_wait_for_a_killed_server_does_not_count_against_the_time_limit():
    bed = Bed(adds_ten, timeout_s=3)

    bed.play(Trial("kill", 1))

    assert bed.limits_s == [3, 3, 33]


def test_a_slow_drain_does_not_count_against_the_time_limit():
    bed = Bed(lambda bed: bed.drain("n1") + bed.drain("n2") - 2, timeout_s=3)

    bed.play(SLOW)

    assert bed.limits_s == [3, 3, 13]


# What was not compared


def gaps(program, **how):
    search = Bed(program, **how).search
    search.learn()
    return [*search.gaps()]


def calls_early(bed):
    bed.call("ssh n1 reboot", busy=True)
    return bed.read() - 1


def setting(**attributes):
    def program(bed):
        vars(bed).update(attributes)
        return reboots_unchecked(bed)

    return program


@pytest.mark.parametrize(
    ("program", "how", "gap"),
    [
        (lambda bed: bed.read() - 1, {}, "what the command is for: it makes no write, and calls no -stub"),
        (rolls, {}, "what the command does to the machines: there is no -stub"),
        (reboots_unchecked, {"stubs": ["ssh", "aws"]}, "calls of aws: no run without faults found it on the PATH"),
        (calls_early, {"stubs": ["ssh"]}, "whether `ssh NODE reboot` comes too early: work may run there even without faults"),
        (lambda bed: bed.call("mail n1", reopened=True) or adds_ten(bed), {}, "whether `mail NODE` comes too early: work may run there even without faults"),
        (setting(has_work=False), {"stubs": ["ssh"]}, "waiting for a drain: no drained node had work, so add some in -setup"),
        (setting(has_events=False), {"stubs": ["ssh"]}, "how many nodes are closed at once: the servers kept too few events"),
        (reboots_unchecked, {"stubs": ["ssh"]}, None),
        (adds_ten, {}, None),
        (lambda bed: bed.read() - 1, {"check": lambda *_, **__: 0}, None),
    ],
)  # fmt: skip
def test_the_search_says_what_it_has_not_compared(
    program, how, gap, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)

    assert gaps(program, **how) == ([gap] if gap else [])


def test_faults_with_no_request_to_hit_are_listed_as_not_compared():
    search = Bed(adds_ten).search
    search.learn()

    assert search.trials(["slow_drain", "503", "fail_read"]) == [Trial("503", 1)]
    assert [*search.gaps()] == ["faults that had nothing to hit: slow_drain, fail_read"]


def test_files_that_the_program_changes_are_named(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "kept", "removed":
        (tmp_path / name).touch()

    def program(bed):
        (tmp_path / "removed").unlink(missing_ok=True)
        (tmp_path / "__pycache__").mkdir(exist_ok=True)
        (tmp_path / "done").touch()
        return adds_ten(bed)

    assert gaps(program) == ["files, which are not reset between runs: done, removed"]
