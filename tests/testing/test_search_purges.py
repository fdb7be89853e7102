"""Tests how `nodestate test` reports a purge under running work, and `-strict`,
without real servers.
"""

import json

import pytest

from nodestate.testing.proxy import Exchange
from nodestate.testing.purges import BusyPurge
from nodestate.testing.trials import Injector
from tests.cli.conftest import run_command
from tests.testing.fake_testbed import Bed

PURGED = "node n1 is purged while work runs on it"


def retires(code_after_error=0):
    """Return a program that takes a failed read for the end of its drain."""

    def program(bed):
        if not bed.drain("n1"):
            return 1
        has_waited = bed.read("/v1/node/n1")
        _ = bed.purge("n1", busy=not has_waited) or bed.purge("n1")
        return 0 if has_waited else code_after_error

    return program


@pytest.fixture
def bed(monkeypatch):
    bed = Bed(None)
    bed.stand_in(monkeypatch)
    return bed


@pytest.fixture
def search(bed):
    def run(program, line=""):
        bed.named["tool"] = program
        return run_command(["test", *line.split(), "--", "tool"])

    return run


@pytest.mark.parametrize("code", [0, 1, None])
def test_a_purge_under_work_is_a_finding_however_the_tool_ends(search, code):
    ran = search(retires(code), "-faults fail_read")

    assert (ran.code, f"but {PURGED}" in ran.out) == (1, True), ran


@pytest.mark.slow
@pytest.mark.parametrize("has_work", [True, False])
def test_purging_a_busy_node_is_a_finding_by_default_even_if_the_search_added_the_work(
    bed, search, has_work
):
    bed.has_work = has_work

    report = json.loads(search(retires(), "-json").out)

    (found,) = (one for one in report["Runs"] if one["Verdict"] == "finding")
    assert found["Text"].endswith(PURGED)
    assert found["Replay"] == "nodestate test -replay fail_read@1.1:/v1/node/n1 -- tool"


def test_a_tool_that_purges_under_work_without_faults_too_has_no_finding(search):
    ran = search(lambda bed: int(not bed.purge("n1", busy=True)), "-faults 504")

    assert (ran.code, "whether a purge comes too early" in ran.out) == (0, True), ran


def purges_at_once(bed):
    return int(not (bed.drain("n1") and bed.purge("n1", busy=True, in_drain=True)))


def purges_after_a_cancel(bed):
    return int(not (bed.drain("n1") and bed.purge("n1", in_drain=True)))


@pytest.mark.parametrize("program", [purges_at_once, purges_after_a_cancel])
@pytest.mark.parametrize("has_work", [True, False])
def test_a_purge_that_never_waits_is_a_finding(bed, search, program, has_work):
    bed.has_work = has_work

    ran = search(program, "-faults slow_drain")

    assert (ran.code, ran.out.count(PURGED)) == (1, 1), ran
    assert "whether a purge comes too early" not in ran.out


def test_a_tool_that_purges_without_waiting_is_no_finding_without_the_slow_drain_fault(
    search,
):
    ran = search(purges_at_once, "-faults 504 -strict")

    assert (ran.code, PURGED in ran.out) == (0, False), ran
    assert "whether a purge comes too early" in ran.out


def test_a_purge_of_a_node_whose_drain_was_forced_is_not_judged(search):
    def forces(bed):
        return int(not (bed.drain("n1") and bed.purge("n1", busy=True)))

    ran = search(forces, "-faults slow_drain -strict")

    assert (ran.code, "whether a purge comes too early" in ran.out) == (0, True), ran


def test_a_purge_that_comes_too_early_only_under_a_slow_drain_is_a_finding_by_default(
    search,
):
    def waits_briefly(bed):
        bed.drain("n1")
        is_early = bed.stop_delay_s > 0
        return int(not bed.purge("n1", busy=is_early, in_drain=is_early))

    ran = search(waits_briefly, "-faults slow_drain")

    assert (ran.code, ran.out.count(PURGED)) == (1, 1), ran


def test_the_search_keeps_its_added_task_for_a_tool_that_purges_before_the_task_moves(
    bed, search, monkeypatch
):
    bed.has_work = False
    monkeypatch.setattr(bed, "has_moved_work", lambda: False)

    ran = search(purges_at_once, "-faults slow_drain -strict")

    assert (ran.code, PURGED in ran.out) == (1, True), ran
    assert "no drained node had work" not in ran.out


def test_an_early_purge_is_no_finding_if_one_more_clean_run_has_it_too(bed, search):
    def by_chance(bed):
        return int(not bed.purge("n1", busy=bed.run_count > 2))

    assert search(by_chance, "-faults 504").code == 0


def test_a_purge_is_not_judged_if_events_are_missing(bed, search):
    bed.has_events = False

    ran = search(retires(), "-faults fail_read")

    assert (ran.code, "whether a purge meets work" in ran.out) == (0, True), ran


def test_a_purge_by_another_client_is_not_blamed_on_the_tool(bed, search):
    def beside_another(bed):
        if not bed.purge("n1"):
            bed.purged_busy.append(BusyPurge("n2", "n2", True, True))
            return 1
        return 0

    assert search(beside_another, "-faults 504").code == 0


@pytest.mark.parametrize(
    ("name", "status", "may_have"),
    [
        ("0ddf91ca-ffef", "200", True),
        ("0DDF", "504", True),
        ("web%201", "", True),
        ("web", "200", False),
        ("0ddf", "409", False),
        ("0ddf", "500", False),
        ("0ddf", "503", False),
    ],
)
def test_only_an_unrefused_purge_request_for_a_node_counts_as_its_possible_purge(
    name, status, may_have
):
    seen = Injector(None, None)
    seen.purges.append(Exchange("s", "PUT", f"/v1/node/{name}/purge", "", status))

    assert seen.may_have_purged("0ddf91ca-ffef", "web 1") is may_have


@pytest.mark.slow
@pytest.mark.parametrize(("line", "code"), [("", 0), ("-faults purge", 1)])
def test_an_early_purge_under_an_opt_in_fault_only_warns_by_default(
    bed, search, line, code
):
    def careful(bed):
        for write in (lambda: bed.close("n1")), (lambda: bed.add("a")):
            if not write():
                return 1
        return int(not bed.purge("n2", busy=("node", "n1") not in bed.records))

    ran = search(careful, line)

    assert (ran.code, "n2 is purged while work" in ran.out) == (code, True), ran
    assert ("Warning, which -strict counts" in ran.out) is not bool(code)


def test_a_search_without_warnings_does_not_speak_of_strict(search):
    assert "-strict" not in search(retires(), "-faults fail_read").out
