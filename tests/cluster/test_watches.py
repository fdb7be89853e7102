"""Tests the lab's checker of watches, which demands answers that are true, timely
and never go back.
"""

import pytest
from msgspec.structs import replace

from cluster.checkers.verdicts import Result
from cluster.checkers.watches import (
    ALONE_NS,
    CUT_OFF,
    FORWARD,
    IN_VAIN,
    LATE_NS,
    SHOWN,
    WATCHES_MIN,
    WOKEN,
    check_watches,
)
from cluster.history import (
    ABSENT,
    ALL_NODES,
    Answer,
    Fault,
    History,
    ServerState,
    Watch,
    list_state,
    node_mark,
)
from tests.cluster.watched import ALONE, ENTRIES, FIRST, GONE, PARKED, SECOND, S


def violated(*watches: Watch, **fields) -> set[str]:
    history = History(watches=list(watches), entries=ENTRIES, **fields)
    verdicts = check_watches(history)
    return {one.promise for one in verdicts if one.result is Result.VIOLATED}


def test_a_watch_that_sees_a_node_come_and_go_violates_nothing():
    assert violated(FIRST, SECOND, GONE) == set()


def test_a_list_that_lacks_a_node_is_found():
    shown = list_state(node_mark("n", "ready eligible", 2))
    listed = replace(FIRST, node=ALL_NODES, seen=shown)

    assert violated(listed) == set()
    assert violated(replace(listed, seen=list_state(0))) == {SHOWN}


def test_too_few_watch_answers_are_inconclusive():
    history = History(watches=[FIRST] * (WATCHES_MIN - 1), entries=ENTRIES)

    results = {one.result for one in check_watches(history)}

    assert results == {Result.INCONCLUSIVE}


def test_an_answer_that_is_older_than_the_last_one_is_found():
    back = replace(FIRST, called_ns=2 * S, returned_ns=3 * S)

    assert violated(FIRST, SECOND, back) == {FORWARD}
    assert violated(FIRST, SECOND, replace(back, epoch=1)) == set()


def test_a_watch_may_go_back_on_another_server_only_if_that_server_reports_lag():
    back = replace(FIRST, asked_index=3, server="b", called_ns=2 * S, returned_ns=4 * S)

    assert violated(FIRST, SECOND, back) == {FORWARD}
    assert violated(FIRST, SECOND, replace(back, last_contact_ms=5)) == set()


@pytest.mark.parametrize(
    "wrong",
    [
        replace(FIRST, seen="down eligible"),
        replace(FIRST, seen="ready ineligible"),
        replace(GONE, seen="ready ineligible"),
        replace(FIRST, index=4),
    ],
)
def test_an_answer_that_differs_from_the_state_at_its_index_is_found(wrong):
    assert violated(wrong) == {SHOWN}


def test_an_answer_with_index_0_is_a_violation():
    assert FORWARD in violated(replace(FIRST, index=0, seen=ABSENT))


def test_a_watch_answered_without_a_change_before_its_wait_ends_is_a_violation():
    early = replace(SECOND, index=2, seen="ready eligible")

    assert violated(early) == {IN_VAIN}
    assert violated(replace(early, returned_ns=3 * S)) == set()


def test_a_watch_answered_long_after_its_server_applied_the_change_is_a_violation():
    slow = replace(FIRST, wait_ms=60_000, returned_ns=LATE_NS + 2 * S)
    knows = ServerState(server="a", at_ns=1 * S, role="follower", applied_index=2)

    assert violated(slow, servers=[knows]) == {WOKEN}
    assert violated(slow, servers=[replace(knows, applied_index=1)]) == set()
    assert violated(slow, servers=[replace(knows, server="b")]) == set()
    paused = Fault(kind="pause", targets=("a",), began_ns=0, ended_ns=3 * S)
    assert violated(slow, servers=[knows], faults=[paused]) == set()


def test_a_watch_left_unanswered_beyond_its_wait_is_a_violation():
    endless = replace(GONE, asked_index=4, returned_ns=9 * S, answer=Answer.UNKNOWN)

    assert violated(endless) == {WOKEN}


def test_a_late_answer_is_excused_shortly_after_a_played_fault():
    endless = replace(GONE, asked_index=4, returned_ns=9 * S, answer=Answer.UNKNOWN)
    fault = Fault(kind="cut", began_ns=0, ended_ns=1 * S)

    assert violated(endless, faults=[fault]) == set()
    assert violated(endless, faults=[replace(fault, ended_ns=S // 2)]) == {WOKEN}
    assert violated(endless, faults=[replace(fault, skipped="no")]) == {WOKEN}


def test_a_late_answer_is_excused_while_the_lab_heard_nothing_of_its_server():
    """Nobody heard of the server for a while: the watch may have begun that much later."""
    late = replace(GONE, asked_index=4, called_ns=0, returned_ns=4 * S)
    looks = [ServerState(server="a", at_ns=at, role="leader") for at in (0, S, 2 * S)]

    assert violated(late, servers=looks[:1]) == {WOKEN}
    assert violated(late, servers=looks) == set()


def test_a_cut_off_server_must_fail_a_watch_or_report_no_known_leader():
    unaware = replace(PARKED, returned_ns=1 * S + ALONE_NS + 1)

    assert violated(unaware, faults=[ALONE]) == {CUT_OFF}
    assert violated(replace(unaware, knows_leader=False), faults=[ALONE]) == set()
    assert violated(replace(unaware, answer=Answer.FAILED), faults=[ALONE]) == set()


def test_a_watch_left_hanging_on_a_cut_off_server_is_found():
    endless = replace(PARKED, returned_ns=12 * S, answer=Answer.UNKNOWN)

    assert violated(endless, faults=[ALONE]) == {CUT_OFF}


@pytest.mark.parametrize(
    "faults",
    [
        [replace(ALONE, targets=("b",))],
        [replace(ALONE, targets=("a", "b", "c"))],
        [replace(ALONE, observed="")],
        [replace(ALONE, ended_ns=3 * S)],
        [replace(ALONE, details="is_one_way=True")],
        [replace(ALONE, skipped="no")],
        [ALONE, Fault(kind="pause", targets=("a",), began_ns=2 * S, ended_ns=3 * S)],
        [ALONE, Fault(kind="slow", targets=("b",), began_ns=2 * S, ended_ns=3 * S)],
    ],
)
def test_a_server_that_may_have_had_contact_need_not_report_being_cut_off(faults):
    assert violated(PARKED, faults=faults) == set()
