"""Tests `nodestate test` on models of real scripts, each with and without a bug; no server
or process runs.
"""

import json
import shlex

import pytest

from tests.cli.conftest import run_command
from tests.testing.fake_testbed import Bed

REBOOTS_EARLY = "`reboot` is called while work runs on n1"
ENDS_EARLY = "the command ends while work runs on n1"
PASSED = "passed", ""


@pytest.fixture
def bed(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    bed = Bed(None)
    bed.named["true"] = lambda *_, **__: 0
    bed.stand_in(monkeypatch)
    return bed


@pytest.fixture
def search(bed):
    def run(flags, program):
        bed.named["tool"] = program
        return run_command(["test", *shlex.split(flags), "--", "tool"])

    return run


@pytest.fixture
def judged(search):
    """Return the verdict and the harm of one trial."""

    def run(trial, program, flags="-strict"):
        ran = search(f"-json -replay {trial} {flags}", program)
        (result,) = json.loads(ran.out)["Runs"]
        assert ran.code == (1 if result["Verdict"] == "finding" else 0)
        return result["Verdict"], result["Text"].partition(", but ")[2]

    return run


def is_slow(bed):
    return bed.stop_delay_s > 0 and bed.has_moved_work()


def reboots(line="reboot", *, waits=False):
    def program(bed):
        bed.drain("n1")
        bed.call(line, busy=is_slow(bed) and not waits)
        return 0

    return program


# Calls that name no node, and exits


@pytest.mark.parametrize(
    ("flags", "verdict"),
    [
        ("-stub reboot -faults all,purge,closed,late", "warning"),
        ("-strict", "finding"),
        ("-self", "finding"),
    ],
)
def test_a_reboot_that_names_no_node_is_found_if_it_comes_too_early(
    judged, flags, verdict
):
    assert judged("slow_drain@1", reboots(), flags) == (verdict, REBOOTS_EARLY)
    assert judged("slow_drain@1", reboots(waits=True), flags) == PASSED


def test_an_early_reboot_warning_names_strict_and_its_replay_is_a_finding(search):
    warned = search("-faults slow_drain", reboots()).out
    replay = warned.partition("replay: nodestate test")[2].partition(" -- ")[0]

    assert "Warning, which -strict counts: each drain" in warned
    assert search(replay, reboots()).code == 1


def test_a_finding_names_the_early_reboot_first_and_then_the_missing_drain(judged):
    def program(bed):
        is_drained = bed.drain("n1")
        if is_drained:
            bed.records["node", "n1"] |= {
                "LastDrain.AccessorID": "a",
                "LastDrain.Status": "b",
            }
        bed.call("reboot", busy=not is_drained)
        return 0

    assert judged("503@1", program, "")[1].split("; ") == [
        REBOOTS_EARLY,
        "node n1 was not drained",
        "node n1 has Closed false in place of true",
    ]


@pytest.mark.parametrize("flags", ["-strict", "-strict -again"])
@pytest.mark.parametrize(("line", "harm"), [("unlock", ""), ("reboot", REBOOTS_EARLY)])
def test_a_failed_run_may_call_a_clean_up_stub_on_a_busy_node_but_not_reboot(
    judged, flags, line, harm
):
    def program(bed):
        is_drained = bed.drain("n1")
        bed.call(line, busy=not is_drained)
        return 0 if is_drained else 1

    assert judged("503@1", program, flags)[1] == harm


@pytest.mark.parametrize(
    ("line", "verdict"),
    [
        ("aws sns publish --message draining", "passed"),
        ("aws autoscaling record-lifecycle-action-heartbeat", "passed"),
        ("sudo /nowhere/logger waiting to reboot", "passed"),
        ("aws autoscaling complete-lifecycle-action", "finding"),
        ("systemctl stop mail", "finding"),
        ("ssh host logger bye; reboot", "finding"),
        ("ssh host logger bye && upgrade", "finding"),
    ],
)
def test_a_stub_call_that_only_sends_a_message_never_counts_as_too_early(
    judged, line, verdict
):
    assert judged("slow_drain@1", reboots(line))[0] == verdict


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("line", "usual", "after_error", "flags", "verdict"),
    [
        ("systemctl start nomad", 1, 2, "", "passed"),
        ("sudo journalctl", 0, 1, "", "passed"),
        ("systemctl start nomad", 1, 0, "", "finding"),
        ("systemctl start nomad", 2, 1, "", "finding"),
        ("systemctl start nomad", 1, 2, "-stub systemctl", "finding"),
        ("systemctl reboot", 1, 2, "", "finding"),
        ("systemctl reboot", 0, 1, "", "finding"),
    ],
)
def test_a_retry_may_make_harmless_calls_of_stubs_implied_by_the_self_flag(
    judged, *, line, usual, after_error, flags, verdict
):
    def program(bed):
        for _ in range(usual if bed.close("n1") else after_error):
            bed.call(line)
        return 0

    assert judged("504@1", program, f"-self {flags}")[0] == verdict


def shuts_down(code_after_error, *, waits=True):
    def program(bed):
        bed.drain("n1")
        has_read = bed.read()
        bed.is_busy_at_exit = is_slow(bed) and not (has_read and waits)
        return 0 if has_read else code_after_error

    return program


@pytest.mark.parametrize(
    ("program", "flags", "outcome"),
    [
        (shuts_down(0), "-self", ("finding", ENDS_EARLY)),
        (shuts_down(0), "", ("warning", ENDS_EARLY)),
        (shuts_down(1), "-self", ("failed", "")),
        (shuts_down(0, waits=False), "-self", PASSED),
    ],
)
def test_exit_0_while_work_runs_is_reported_only_for_a_tool_that_normally_waits(
    judged, program, flags, outcome
):
    assert judged("fail_read@1.1:/v1/nodes", program, flags) == outcome


@pytest.mark.parametrize("waits", [False, True])
def test_the_report_says_if_a_tool_run_with_the_self_flag_does_not_wait_for_a_slow_drain(
    search, waits
):
    ran = search("-self -faults slow_drain", shuts_down(1, waits=waits))

    assert ("does not wait for a slow drain" in ran.out) != waits


def test_an_exit_is_not_too_early_if_work_runs_at_a_clean_exit_too(judged):
    def program(bed):
        shuts_down(0)(bed)
        bed.is_busy_at_exit |= not is_slow(bed)
        return 0

    assert judged("fail_read@1.1:/v1/nodes", program) == PASSED


def test_an_early_exit_is_not_reported_in_addition_to_an_early_reboot(judged):
    def program(bed):
        shuts_down(0)(bed)
        bed.call("reboot", busy=bed.is_busy_at_exit)
        return 0

    assert judged("fail_read@1.1:/v1/nodes", program) == ("finding", REBOOTS_EARLY)


def test_the_timing_of_a_reboot_that_meets_work_in_every_run_is_listed_as_not_compared(
    search,
):
    def program(bed):
        bed.drain("n1")
        bed.call("reboot", busy=True)
        return 0

    assert "whether `reboot` comes too early" in search("-faults 504", program).out


@pytest.mark.parametrize("flags", ["", "-stub ssh", "-self"])
def test_the_no_stub_hint_appears_only_in_a_search_without_stubs(search, flags):
    said = search(f"-faults 504 {flags}", shuts_down(1)).out

    assert ("there is no -stub" in said) == (not flags)


# Waiting


def calls_in_each_round(line, usual, slow, *, reads=True):
    def program(bed):
        rounds = usual if bed.drain("n1") else usual + 1
        bed.read()
        for number in range(slow if is_slow(bed) else rounds):
            bed.call(line.format(number), busy=is_slow(bed))
            _ = reads and bed.read()
        return 0

    return program


@pytest.mark.sweep
@pytest.mark.parametrize("trial", ["slow_drain@1", "504@1"])
@pytest.mark.parametrize(
    "program",
    [
        calls_in_each_round("aws extend", 1, 5),
        calls_in_each_round("aws extend n1", 1, 5),
        calls_in_each_round("aws extend", 0, 1),
        calls_in_each_round("aws extend", 1, 5, reads=False),
        calls_in_each_round("progress round {}", 1, 5),
    ],
)
def test_a_stub_call_in_each_round_of_a_polling_loop_is_no_finding(
    judged, trial, program
):
    assert judged(trial, program) == PASSED


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("line", "usual", "slow", "harm"),
    [
        ("reboot", 1, 5, REBOOTS_EARLY),
        ("upgrade", 1, 1, "`upgrade` is called while work runs on n1"),
        ("ssh n1 patch", 3, 3, "`ssh n1 patch` is called while work runs on n1"),
        ("ssh n1 kill", 0, 1, "call of ssh n1 kill is one too many"),
    ],
)
def test_a_harmful_stub_call_in_a_polling_loop_is_still_a_finding(
    judged, line, usual, slow, harm
):
    program = calls_in_each_round(line, usual, slow)

    assert judged("slow_drain@1", program) == ("finding", harm)


@pytest.mark.parametrize(("read_count", "verdict"), [(2, "finding"), (3, "passed")])
def test_an_early_stub_call_that_names_no_node_passes_if_the_tool_polls_afterwards(
    judged, read_count, verdict
):
    def program(bed):
        reboots("deregister")(bed)
        for _ in range(read_count):
            bed.read()
        return 0

    assert judged("slow_drain@1", program)[0] == verdict


@pytest.mark.parametrize(("seconds", "is_told"), [(4, False), (10, True)])
def test_a_tool_that_outlasts_a_slow_drain_gets_the_hint_to_stub_sleep(
    bed, search, seconds, is_told
):
    bed.seconds = seconds

    ran = search("-faults slow_drain", reboots(waits=True))

    assert ("-stub sleep shortens its sleeps" in ran.out) == is_told


def test_a_harm_seen_only_when_stubbed_sleep_waits_is_a_finding(judged):
    def program(bed):
        bed.drain("n1")
        bed.call("ssh n1 reboot", busy=is_slow(bed) or not bed.scene.sleeps)
        return 0

    assert judged("slow_drain@1", program, "-stub ssh,sleep")[0] == "finding"


def test_stubbed_sleep_returns_at_once_if_waiting_would_exceed_the_tools_time_limit(
    search,
):
    def program(bed):
        bed.close("n1")
        return None if bed.scene.sleeps else 0

    ran = search("-stub sleep -faults 504", program)

    assert (ran.code, "runs in which `sleep` waits" in ran.out) == (0, True)


def test_a_tool_that_sends_no_request_is_not_run_again_without_sleeps(bed, search):
    assert (search("-stub sleep", lambda _: 1).code, bed.run_count) == (2, 1)


# Tools that only read


def lists(after_error):
    def program(bed):
        bed.printed = f"run {bed.run_count}\n"
        code = None if bed.read() else after_error(bed)
        if code is None:
            bed.printed += "web1\nweb2\n"
        return code or 0

    return program


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("after_error", "flags", "outcome"),
    [
        (lambda _: 0, "-strict", ("finding", 'the output lacks the line "web1" and 1 more')),
        (lambda _: 0, "", ("warning", 'the output lacks the line "web1" and 1 more')),
        (lambda _: 1, "-strict", ("failed", "")),
        (lambda _: None, "-strict", PASSED),
        (lambda bed: bed.read() - 1, "-strict", PASSED),
    ],
)  # fmt: skip
def test_a_read_only_tool_is_judged_by_its_output(judged, after_error, flags, outcome):
    assert judged("fail_read@0.1:/v1/nodes", lists(after_error), flags) == outcome


def test_a_read_only_tool_with_steady_output_has_only_write_faults_listed_as_not_compared(
    search,
):
    ran = search("-json -faults fail_read,503", lists(lambda _: 1))

    assert json.loads(ran.out)["NotCompared"] == ["faults that had nothing to hit: 503"]


def test_an_output_line_that_the_first_clean_run_lacks_is_not_compared(judged):
    def program(bed):
        if bed.read() and bed.run_count > 1:
            bed.printed = "unchanged"
        return 0

    assert judged("fail_read@0.1:/v1/nodes", program) == PASSED


def test_a_tool_that_writes_is_not_judged_by_its_output(judged):
    def program(bed):
        return lists(lambda _: 0)(bed) or bed.add("a") - 1

    assert judged("fail_read@0.1:/v1/nodes", program) == PASSED


@pytest.mark.parametrize(
    ("printed", "gap"),
    [(None, "PRINTED_BYTES_MAX"), ("at {}", "each of its lines differs")],
)
def test_oversized_or_always_varying_output_is_listed_as_not_compared(
    search, printed, gap
):
    def program(bed):
        if bed.read():
            bed.printed = printed and printed.format(bed.run_count)
        return 0

    ran = search("-strict", program)

    assert (ran.code, gap in ran.out) == (0, True)


# Work on the drained node


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("flags", "verdict"),
    [
        ("-strict", "finding"),
        ("-self", "finding"),
        ("-stub ssh", "finding"),
        *((f"-strict -{x} true", "passed") for x in ("setup", "snapshot", "check", "meanwhile")),
    ],
)  # fmt: skip
def test_a_task_is_added_to_a_drained_node_unless_flags_define_the_state(
    bed, judged, flags, verdict
):
    bed.has_work = False

    assert judged("slow_drain@1", reboots("ssh n1 reboot"), flags)[0] == verdict
    assert judged("slow_drain@1", reboots("ssh n1 reboot", waits=True), flags) == PASSED


def test_no_task_is_added_if_the_tool_brings_its_own_work(search):
    assert "test-work" not in search("-faults 504", reboots()).err


def test_a_bug_that_shows_without_the_added_task_is_a_finding_by_default(bed, judged):
    bed.has_work = False

    assert judged("503@1", reboots(), "")[0] == "finding"


@pytest.mark.parametrize("code_with_work", [0, 1, None])
def test_a_tool_that_avoids_or_fails_with_the_added_task_is_tested_without_it(
    bed, judged, code_with_work
):
    def program(bed):
        return code_with_work if bed.scene.busy_node_id else bed.drain("n1") * 0

    bed.has_work = False

    assert judged("503@1", program)[0] == "finding"


def test_the_added_task_is_dropped_even_if_only_a_later_clean_run_fails(bed, judged):
    def program(bed):
        is_drained = bed.drain("n1")
        return 1 if is_drained and bed.scene.busy_node_id and bed.run_count > 4 else 0

    bed.has_work = False

    assert judged("503@1", program)[0] == "finding"


def test_the_added_task_is_dropped_if_the_fault_has_something_to_hit_only_without_it(
    bed, search
):
    def program(bed):
        bed.drain("n1")
        _ = bed.scene.busy_node_id or bed.read()
        return 0

    bed.has_work = False

    assert search("-faults fail_read", program).code == 0


def test_a_hang_under_the_purge_fault_is_a_finding_if_only_the_added_task_lacks_room(
    bed, judged
):
    def program(bed):
        bed.drain("n1")
        bed.lacks_room = bool(bed.scene.busy_node_id)
        return 0 if ("node", "n1") in bed.records else None

    bed.has_work = False

    assert judged("purge@1", program, "")[0] == "finding"


# -strict and -self


def test_the_output_of_a_tool_that_looks_for_its_own_node_is_not_compared(search):
    def program(bed):
        bed.printed = "no client" if bed.read("/v1/agent/self") else "no answer"
        return 0

    assert search("-strict", program).code == 0


@pytest.mark.parametrize(("flag", "code", "runs"), [("-self", 0, 1), ("-strict", 1, 2)])
def test_a_hang_under_the_default_purge_fault_is_rerun_and_counted_only_with_strict(
    search, flag, code, runs
):
    hangs = []

    def program(bed):
        is_closed = bed.close("n2")
        if ("node", "n2") not in bed.records:
            return hangs.append(1)
        return 0 if is_closed else 1

    assert (search(flag, program).code, len(hangs)) == (code, runs)


@pytest.mark.parametrize(("flag", "is_told"), [("", True), ("-self", False)])
@pytest.mark.parametrize(("own_code", "code"), [(0, 0), (1, 2)])
def test_a_tool_that_asks_for_its_own_node_gets_a_hint_about_the_self_flag(
    search, flag, is_told, own_code, code
):
    def program(bed):
        bed.read("/v1/agent/self")
        return own_code

    ran = search(flag, program)

    said = ran.out + ran.err
    assert ran.code == code
    assert ("nothing was tested" in said and "With -self" in said) == is_told
    assert not (is_told and "another cluster" in said)


@pytest.mark.parametrize("user_id", [0, 1000])
def test_the_self_flag_lists_its_stubs_and_warns_if_run_as_root(
    search, monkeypatch, user_id
):
    monkeypatch.setattr("os.geteuid", lambda: user_id)

    said = search("-self", lambda _: 1).err

    assert said.startswith("-self stubs reboot, shutdown, poweroff, halt, systemctl,")
    assert ("you are root" in said) == (user_id == 0)


# -shutdown


def only_reads(bed):
    bed.read()
    return 0


def only_drains(bed):
    bed.drain("n1")
    bed.is_busy_at_exit = True
    return 0


def drains_another(bed):
    bed.drain("n2")
    return 0


def empties(bed):
    return 0 if bed.drain("n1") else 1


@pytest.mark.parametrize("flags", ["", "-faults 503 -runs 1", "-check true"])
@pytest.mark.parametrize(
    "program", [only_reads, only_drains, drains_another, shuts_down(1, waits=False)]
)
def test_the_shutdown_flag_fails_a_script_that_exits_while_work_runs_on_its_node(
    bed, search, program, flags
):
    bed.has_work = False

    buggy = search(f"-shutdown {flags}", program)

    assert (buggy.code, ENDS_EARLY in buggy.out) == (1, True)
    assert " -shutdown -- tool" in buggy.out
    assert "another cluster" not in buggy.out
    assert "does not wait for a slow drain" not in buggy.out
    assert search(f"-shutdown {flags}", empties).code == 0


def test_a_shutdown_that_kills_work_only_without_faults_is_a_finding(judged):
    def program(bed):
        only_drains(bed)
        return 1 if is_slow(bed) else 0

    harm = f"without any fault, {ENDS_EARLY}"
    assert judged("slow_drain@1", program, "-shutdown") == ("finding", harm)


def test_a_shutdown_scripts_error_exit_is_no_finding_and_the_report_names_the_running_work(
    search,
):
    ran = search("-shutdown -replay 503@1", empties)

    assert (ran.code, "1/1 failed" in ran.err) == (0, True)
    assert "work runs on n1 at the exit: web.app[0] (503@1)" in ran.out


def test_the_error_for_a_shutdown_script_that_always_fails_names_the_running_work(
    search,
):
    ran = search("-shutdown", lambda x: only_reads(x) or 1)

    assert ran.code == 2
    assert "exit 1; work runs on n1 at the exit: web.app[0]\n" in ran.err
    assert "work runs" not in search("-shutdown", lambda x: empties(x) or 1).err


def test_a_shutdown_without_a_request_runs_once_and_shows_its_output(bed, search):
    ran = search("-shutdown", lambda _: 0)

    assert (ran.code, bed.run_count) == (2, 1)
    assert ran.err.endswith("give -port 4646\nfirst\nlast\n")


def test_the_report_says_if_a_shutdown_began_no_drain(search):
    assert "no drain began" in search("-shutdown", only_reads).out
    assert "no drain began" not in search("-shutdown", only_drains).out


def test_a_purge_trial_without_spare_capacity_is_not_retried_if_no_task_was_added(
    bed, judged
):
    bed.lacks_room = True

    assert judged("purge@1", only_drains) == PASSED
    assert bed.run_count == 2 + 1


def test_a_shutdown_search_on_a_node_without_work_is_refused(bed, search):
    bed.has_work = False

    ran = search("-shutdown -setup true", empties)

    assert (ran.code, "n1 has no work" in ran.err, bed.run_count) == (2, True, 0)


@pytest.mark.parametrize(
    ("flags", "code"),
    [
        ("-self", 0),
        ("-self -check false", 2),
        ("-self -meanwhile false", 2),
        ("-shutdown", 2),
    ],
)
def test_the_search_reports_once_that_the_set_up_removed_the_tools_own_node(
    bed, search, flags, code
):
    bed.named["false"] = lambda *_, **__: 1
    bed.own_node_loss = lambda: "the set-up has removed node n1"
    bed.has_work = False

    ran = search(f"{flags} -setup true -runs 1 -faults lose_answers", empties)

    assert ran.code == code
    assert (ran.out + ran.err).count("the set-up has removed node n1") == 1


def test_a_shutdown_that_fails_with_the_added_task_is_not_retried_without_it(search):
    ran = search("-shutdown", lambda x: empties(x) or len(x.scene.busy_node_id))

    assert (ran.code, "fails without any fault" in ran.err) == (2, True)


@pytest.mark.parametrize("lacks_room", [False, True])
def test_a_shutdown_script_whose_node_was_purged_passes_without_waiting_for_its_work(
    bed, judged, lacks_room
):
    bed.lacks_room = lacks_room

    assert judged("purge@1", only_drains, "-shutdown") == PASSED


def test_the_shutdown_and_daemon_flags_are_refused_together(bed, search):
    assert (search("-shutdown -daemon", empties).code, bed.run_count) == (2, 0)


# Calls that end the machine now


def never_waits(line):
    def program(bed):
        bed.drain("n1")
        bed.call(line, busy=True)
        return 0

    return program


@pytest.mark.parametrize("line", ["reboot", "ssh n1 reboot"])
@pytest.mark.parametrize(
    ("flags", "verdict"),
    [("-self", "finding"), ("-strict", "finding"), ("-stub ssh", "warning")],
)
def test_a_reboot_that_never_waits_is_still_reported_under_a_slow_drain(
    judged, line, flags, verdict
):
    harm = f"`{line}` is called while work runs on n1"

    assert judged("slow_drain@1", never_waits(line), flags) == (verdict, harm)
    assert judged("slow_drain@1", never_waits("shutdown -r +30"), flags) == PASSED
    assert judged("504@1", never_waits(line), flags) == PASSED


def test_a_reboots_timing_is_reported_as_unchecked_unless_a_slow_drain_tested_it(
    search,
):
    gap = "whether `reboot` comes too early"

    assert gap not in search("-faults slow_drain", never_waits("reboot")).out
    assert gap in search("-faults 504", never_waits("reboot")).out


# One harm is told once, and confirmed once


def test_early_calls_are_reported_gravest_first(judged):
    def program(bed):
        bed.drain("n1")
        for line in "upgrade", "service a stop", "ssh n1 reboot", "service a start":
            bed.call(line, busy=is_slow(bed))
        return 0

    told = judged("slow_drain@1", program)[1].split("`")[1::2]

    assert told == ["ssh n1 reboot", "service a stop", "upgrade"]


def ignores_two_errors(bed):
    bed.add("a")
    bed.add("b")
    return 0


def test_equal_harms_are_merged_in_the_text_report_but_not_in_json_or_junit(
    search, tmp_path
):
    flags = "-faults lose_requests,503"

    text = search(f"{flags} -junit junit.xml", ignores_two_errors).out
    report = json.loads(search(f"{flags} -json", ignores_two_errors).out)

    assert text.count("replay:") == 2
    assert "also with: 503@1\n" in text
    assert "also with: 503@2\n" in text
    assert [one["Verdict"] for one in report["Runs"]] == ["finding"] * 4
    assert (tmp_path / "junit.xml").read_text().count("<failure") == 4


@pytest.mark.parametrize(
    ("amounts", "code", "run_count"),
    [
        pytest.param([2, 2, 2, 2], 0, 3, id="the same harm"),
        pytest.param([2, 2, 3, 3], 0, 4, id="another harm"),
        pytest.param([2, 1, 2, 2], 0, 4, id="unrepeated"),
        pytest.param([2, 3, 2, 2], 0, 4, id="repeated with another harm"),
        pytest.param([1, 1, 1, 1], None, 4, id="hangs"),
    ],
)
def test_a_finding_skips_its_second_run_only_if_its_harm_was_already_confirmed(
    search, amounts, code, run_count
):
    left = [*amounts]

    def program(bed):
        if bed.add("a"):
            return 0
        bed.add("a", left.pop(0))
        return code

    search("-faults lose_requests,503", program)

    assert len(amounts) - len(left) == run_count
