"""Tests how `nodestate test` judges a purge, and what it doubts in runs without
faults; no server runs.
"""

import json

import pytest

from nodestate.testing.testbed import Maintenance
from nodestate.testing.trials import Trial
from tests.cli.conftest import run_command
from tests.testing.fake_testbed import NODES, Bed


def closes_two(reaction):
    """Return a program that closes two nodes, and has this reaction to a missing one."""

    def program(bed):
        wanted = [*NODES[:2]]
        while wanted:
            node = wanted.pop(0)
            bed.close(node)
            if ("node", node) in bed.records:
                bed.call(f"ssh {node} one of {len(bed.records)}")
            elif reaction == "replaces":
                wanted.append("n3")
            elif reaction == "skips":
                bed.call("mail only n2 is left")
            else:
                for _ in range(3):
                    bed.read("/v1/var/lock")
                return {"fails": 3, "gives up": 0, "hangs": None}[reaction]
        return 0

    return program


@pytest.fixture
def bed(monkeypatch):
    bed = Bed(None)
    bed.stand_in(monkeypatch)
    return bed


def search(line):
    return run_command(["test", *line.split()])


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("reaction", "line", "verdict", "end"),
    [
        ("skips", "-- tool", "passed", "node n1 purged just before: exit 0"),
        ("replaces", "-- tool", "passed", "exit 0"),
        ("fails", "-- tool", "failed", "exit 3"),
        ("fails", "-again -- tool n1 n2", "failed", "run again: exit 3"),
        ("fails", "-again -- tool", "finding", "no change of Closed"),
        ("gives up", "-- tool", "finding", "n2 gets no call of ssh and no change of Closed"),
        ("hangs", "-- tool", "finding", "it repeats GET /v1/var/lock (200)"),
    ],
)  # fmt: skip
def test_a_purge_fault_is_judged_by_what_the_tool_does_to_the_other_nodes(
    bed, reaction, line, verdict, end
):
    bed.named["tool"] = closes_two(reaction)

    (run,) = json.loads(search(f"-json -replay purge@1 {line}").out)["Runs"]

    assert (run["Verdict"], run["LeftBehind"]) == (verdict, [])
    assert run["Text"].endswith(end)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("faults", "verdict"),
    [("all", "warning"), ("all,closed", "warning"), ("all,purge", "finding")],
)
def test_the_purge_fault_only_warns_unless_it_is_named_in_faults(bed, faults, verdict):
    bed.named["tool"] = closes_two("gives up")

    runs = json.loads(search(f"-json -faults {faults} -- tool").out)["Runs"]

    verdicts = [x["Verdict"] for x in runs if x["Fault"] == "purge"]
    assert verdicts == ([verdict] if verdict == "warning" else [verdict, "passed"])


def test_a_fault_that_can_only_warn_is_played_only_until_its_first_warning(bed):
    codes = []

    def tool(bed):
        codes.append(closes_two("hangs")(bed))
        return codes[-1]

    bed.named["tool"] = tool

    report = json.loads(search("-json -faults all -- tool").out)

    assert (codes.count(None), report["Untried"]) == (1, 0)
    assert "purge after its first warning" in str(report["NotCompared"])


def test_a_check_that_expects_the_purged_node_is_skipped_in_a_purge_trial(bed):
    bed.named["tool"] = closes_two("skips")
    bed.named["check"] = lambda bed, **_: int(("node", "n1") not in bed.records)

    assert search("-check check -faults purge -- tool").code == 0


def test_a_purge_that_leaves_work_without_room_is_not_judged():
    bed = Bed(closes_two("hangs"))
    bed.lacks_room = True

    assert bed.play(Trial("purge", 1)).verdict == "passed"
    assert any("no room" in one for one in bed.search.gaps())


def test_a_node_is_also_purged_while_the_program_waits_for_it():
    def program(bed):
        bed.add("a")
        bed.drain("n1")
        bed.read()
        return 0 if ("node", "n1") in bed.records else None

    bed = Bed(program)
    bed.search.learn()
    trials = bed.search.trials(["purge", "closed", "late"])

    assert [one.name for one in trials] == ["purge@2", "purge@2.1:/v1/nodes"]
    assert bed.search.play(trials[1]).text.startswith(
        "request 3, GET /v1/nodes, node n1"
    )


@pytest.mark.parametrize("looks_first", [False, True])
def test_undoing_another_writers_ineligible_is_reported_as_a_race_only_if_the_tool_read_first(
    bed, looks_first
):
    def mark(word):
        node = bed.records["node", "n1"]
        bed.write(
            "/v1/node/n1/eligibility", lambda: node.update(SchedulingEligibility=word)
        )
        return 0

    def tool(bed):
        if looks_first and "ineligible" in bed.records["node", "n1"].values():
            return 0
        return mark("ineligible") or mark("eligible")

    bed.named |= {"tool": tool, "other": lambda _: mark("ineligible")}
    bed.maintenance = lambda: Maintenance(1, 0, False, ("n1",))

    out = search("-meanwhile other -faults meanwhile -- tool").out

    assert ("only a hold mends this race" in out) is looks_first
    assert ("opens node n1, which -meanwhile had closed" in out) is not looks_first


def test_a_failure_after_the_meanwhile_command_is_reported_without_the_node_that_it_purged(
    bed,
):
    bed.named["tool"] = closes_two("fails")
    bed.named["other"] = lambda bed: bed.purge("n1") * 0

    ran = search("-again -meanwhile other -faults meanwhile -runs 1 -- tool")

    assert ran.code == 0
    assert "the command fails after -meanwhile (exit 3: last)" in ran.out
    assert "node n1 is missing" not in ran.out


def test_no_purge_trial_targets_a_node_on_which_the_program_has_a_hold():
    def program(bed):
        bed.send("PUT", "/v1/node/n1/hold/me")
        bed.close("n1")
        bed.close("n2")
        bed.send("DELETE", "/v1/node/n1/hold/me")
        bed.close("n1")
        return 0

    bed = Bed(program)
    bed.search.learn()

    assert [one.write for one in bed.search.trials(["purge"])] == [1, 3, 5]


def test_the_purge_fault_comes_before_a_read_only_if_the_program_has_no_hold_on_the_node():
    def program(bed):
        bed.send("PUT", "/v1/node/n1/hold/me")
        bed.read()
        bed.close("n2")
        bed.read()
        return 0

    bed = Bed(program)
    bed.search.learn()

    names = [one.name for one in bed.search.trials(["purge"])]
    assert names == ["purge@1", "purge@2", "purge@2.1:/v1/nodes"]


def test_the_purge_fault_comes_before_a_read_only_after_the_first_drain():
    def program(bed):
        for node in ("n1", "n2"):
            bed.drain(node)
            bed.read()
        return 0

    bed = Bed(program)
    bed.search.learn()

    names = [one.name for one in bed.search.trials(["purge"])]
    assert names == ["purge@1", "purge@2", "purge@1.1:/v1/nodes"]


def test_a_job_changed_by_the_purge_fault_is_not_blamed_on_the_program():
    def program(bed):
        bed.close("n1")
        if ("node", "n1") in bed.records:
            return 0
        bed.records["job", "web"]["Running"] = 0
        return 3

    class WithJob(Bed):
        def reset(self, scene):
            super().reset(scene)
            self.records["job", "web"] = {"Running": 1}

    bed = WithJob("tool")
    bed.named["tool"] = program
    result = bed.play(Trial("purge", 1))

    assert (result.verdict, result.left_behind) == ("failed", [])


def test_a_read_only_program_with_a_check_is_not_reported_as_having_an_untested_purpose():
    bed = Bed(lambda bed: int(not bed.read()), check=lambda bed, **_: 0)
    bed.search.learn()

    assert not any("what the command is for" in one for one in bed.search.gaps())


def test_the_report_lists_a_trial_that_passes_only_when_the_command_is_run_again(bed):
    def program(bed):
        is_listed = ("node", "n1") in bed.records
        bed.close("n1")
        return int(is_listed and ("node", "n1") not in bed.records)

    bed.named["tool"] = program

    out = search("-again -faults crash,purge -- tool").out

    assert "\nPassed only at a second start: purge@1\n" in out
