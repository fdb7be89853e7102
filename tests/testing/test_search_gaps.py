"""Tests what `nodestate test` reports beside its verdict: doubts, untested cases, and a
result's details.
"""

import asyncio

import pytest

from nodestate.testing.trials import SLOW_DRAIN, SLOW_DRAIN_S, Injector, Trial
from tests.testing.fake_testbed import Bed

REFUSED = Trial("503", 1)


def drains(bed):
    return int(not bed.drain("n1"))


def adds(bed):
    return int(not bed.add("a"))


def gaps_of(bed):
    bed.search.learn()
    return "\n".join(bed.search.gaps())


def test_a_read_only_script_gets_no_notice_that_its_clean_runs_look_wrong():
    search = Bed(lambda bed: int(not bed.read())).search
    search.learn()

    assert [*search.doubts()] == []


@pytest.mark.parametrize(
    ("program", "seconds", "stubs", "remedy"),
    [
        (adds, 10, [], ""),
        (drains, SLOW_DRAIN_S, [], ""),
        (drains, 10, ["sleep"], "-stub sleep shortens only calls of the program `sleep`"),
    ],
)  # fmt: skip
def test_only_a_tool_that_outlasts_a_slow_drain_gets_a_hint_about_its_sleeps(
    program, seconds, stubs, remedy
):
    gaps = gaps_of(Bed(program, seconds=seconds, stubs=stubs))

    assert gaps.partition("longer than a slow drain (5 s); ")[2] == remedy


def test_a_tool_that_calls_an_implied_stub_gets_no_hint_to_add_a_stub():
    def program(bed):
        bed.call("reboot")
        return drains(bed)

    assert "there is no -stub" not in gaps_of(Bed(program))


def test_a_tool_that_is_not_on_a_node_gets_no_hint_about_the_shutdown_flag():
    def program(bed):
        bed.is_busy_at_exit = bed.stop_delay_s > 0
        return drains(bed)

    bed = Bed(program)
    bed.play(SLOW_DRAIN)

    assert not any("-shutdown" in one for one in bed.search.gaps())


@pytest.mark.parametrize("is_writer", [False, True])
def test_oversized_output_is_listed_as_not_compared_only_for_a_tool_without_writes(
    is_writer,
):
    def program(bed):
        bed.printed = None
        return adds(bed) if is_writer else int(not bed.read())

    assert ("it is over 8 MiB" in gaps_of(Bed(program))) is not is_writer


def test_a_hang_under_a_slow_drain_leaves_the_timing_of_stub_calls_and_purges_unchecked():
    def program(bed):
        bed.drain("n1")
        bed.call("ssh n1 reboot", busy=True)
        bed.purge("n1", busy=True, in_drain=True)
        return None if bed.stop_delay_s else 0

    bed = Bed(program, stubs=["ssh"])
    bed.play(SLOW_DRAIN)

    assert sum("comes too early" in one for one in bed.search.gaps()) == 2


def test_an_error_exit_after_a_purge_without_spare_capacity_still_gets_the_verdict_failed():
    def program(bed):
        bed.drain("n1")
        return int(("node", "n1") not in bed.records)

    bed = Bed(program)
    bed.lacks_room = True

    assert bed.play(Trial("purge", 1)).verdict == "failed"


def test_a_finding_of_a_wrong_state_does_not_mention_the_check():
    bed = Bed(lambda x: adds(x) * 0, check=lambda x, **_: int(x.value("a") != 1))

    result = bed.play(REFUSED)

    assert (result.verdict, "check" in result.text) == ("finding", False)


def test_a_finding_from_the_check_alone_lists_no_harms_and_nothing_left_behind():
    def program(bed):
        return adds(bed) or int(not bed.add("b")) or adds(bed)

    bed = Bed(program, check=lambda x, **_: int(not x.value("b")))

    result = bed.play(Trial("503", 2))

    assert (result.verdict, result.harms, result.left_behind) == ("finding", set(), [])


def test_an_early_purge_that_does_not_recur_is_no_finding():
    def program(bed):
        bed.drain("n1")
        return int(not bed.purge("n1", in_drain=bed.run_count == 3))

    result = Bed(program).play(SLOW_DRAIN)

    assert result.verdict == "unrepeated"


@pytest.mark.parametrize("has_work", [False, True])
def test_an_early_stub_call_is_a_finding_whoever_has_added_the_work(
    has_work,
):
    def program(bed):
        bed.drain("n1")
        bed.call("ssh n1 sync", busy=bed.stop_delay_s > 0)
        return 0

    bed = Bed(program, stubs=["ssh"], may_add_work=True)
    bed.has_work = has_work

    assert bed.play(SLOW_DRAIN).verdict == "finding"


@pytest.mark.parametrize("code", [None, 0])
def test_the_closed_node_fault_is_listed_as_not_compared_only_if_the_tool_hangs(code):
    def program(bed):
        was_closed = bed.records["node", "n1"]["Closed"]
        bed.close("n1")
        bed.open("n1")
        return code if was_closed else 0

    bed = Bed(program, named=["closed"])
    bed.client.nodes.set_eligibility = lambda node, _: bed.records["node", node].update(
        Closed=True
    )
    maintenance = bed.maintenance
    bed.maintenance = lambda: maintenance()._replace(reopened=("n1",))
    run = bed.run  # the fake is both the testbed and its cluster
    bed.run = lambda x, *rest: run(x, *rest) if rest else asyncio.run(x)

    bed.play(Trial("closed", 1))

    is_excused = any("a hang under closed" in one for one in bed.search.gaps())
    assert is_excused is (code is None)


def test_a_lack_of_capacity_excuses_no_finding_in_a_run_without_a_purge():
    bed = Bed(lambda bed: adds(bed) * 0)
    bed.lacks_room = True

    assert bed.play(REFUSED).verdict == "finding"


def test_a_lack_of_room_excuses_no_tool_that_keeps_asking_for_the_purged_node(
    monkeypatch,
):
    monkeypatch.setattr(Injector, "asks_for_missing", True)
    bed = Bed(
        lambda x: drains(x) or (0 if ("node", "n1") in x.records else None),
        named=["purge"],
    )
    bed.lacks_room = True

    assert bed.play(Trial("purge", 1)).verdict == "finding"


@pytest.mark.parametrize(
    ("trial", "text"),
    [
        (Trial("fail_read", 0, 1, "/v1/nodes"), "answered 503: exit 1"),
        (SLOW_DRAIN, "each drain took 5 s: exit 0"),
        (Trial("closed", 1), "exit 0, with nothing to hit"),
    ],
)
def test_a_trials_text_says_what_its_fault_hit_even_for_a_tool_that_never_drains(
    trial, text
):
    bed = Bed(lambda bed: int(not bed.read()) or adds(bed))

    assert bed.play(trial).text.endswith(text)
