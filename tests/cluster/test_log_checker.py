"""Tests that the lab's log checker accepts the answers of a correct server, and no others."""

import random

import pytest
from hypothesis import given, settings, strategies as st
from msgspec.structs import replace

from cluster.checkers.log import (
    LINEARIZABLE,
    NO_LOSS,
    NOT_SENT,
    OPERATIONS_MIN,
    TRUTH,
    check_bodies,
    check_by_log,
)
from cluster.checkers.verdicts import Result, overall
from cluster.history import (
    ABSENT,
    ALL_NODES,
    NEVER,
    Answer,
    Change,
    Entry,
    History,
    Verb,
    Watch,
    list_state,
    node_mark,
)
from cluster.imagined import Drawn, draw_history
from tests.cluster.told import told

pytestmark = pytest.mark.slow

DRAWN = Drawn(OPERATIONS_MIN, node_count=3, drain_end_share=0.3, unknown_share=0)
seeds = st.integers(0, 1 << 32)


def violated(history: History) -> dict[str, str]:
    """Return what is violated, and the operation that is wrong first."""
    verdicts = check_by_log(history)
    return {one.promise: one.first.op for one in verdicts if one.first is not None}


@given(seeds, st.integers(1, 6), st.sampled_from([0.0, 0.3]))
def test_a_correct_servers_history_holds(seed, clients, unknown_share):
    drawn = DRAWN._replace(clients_per_node=clients, unknown_share=unknown_share)

    verdicts = check_by_log(draw_history(seed, drawn))

    assert overall(verdicts) is Result.HELD, [str(one) for one in verdicts]


@given(seeds)
def test_a_write_that_the_log_has_lost_is_found(seed):
    history = draw_history(seed, DRAWN)
    acknowledged = [
        one for one in history.operations if one.index and one.verb != "read"
    ]
    lost = random.Random(seed).choice(acknowledged)
    entry = history.entries[lost.index - 1]
    history.entries[lost.index - 1] = replace(entry, op="", changes=())

    assert violated(history)[NO_LOSS] == lost.op


@given(seeds)
def test_a_read_of_a_state_that_never_existed_is_found(seed):
    history = draw_history(seed, DRAWN)
    reads = [at for at, one in enumerate(history.operations) if one.seen]
    at = random.Random(seed).choice(reads)
    read = history.operations[at]
    seen = "initializing ineligible draining"
    history.operations[at] = replace(read, seen=seen)

    assert violated(history) == {TRUTH: read.op}


@given(seeds)
def test_a_read_that_misses_an_acknowledged_write_is_found(seed):
    """Its answer was right once, and would be if it were stale."""
    history = draw_history(seed, DRAWN)
    writes = {one.node: one.index for one in history.operations if one.verb != "read"}
    old = [
        at
        for at, one in enumerate(history.operations)
        if one.node and one.seen != ABSENT and one.seen and one.index < writes[one.node]
    ]
    if not old:
        return
    late_ns = max(one.returned_ns for one in history.operations) + 1
    read = history.operations[old[0]]
    history.operations[old[0]] = replace(
        read, called_ns=late_ns, returned_ns=late_ns + 1
    )

    assert violated(history) == {LINEARIZABLE: read.op}


HISTORY = (
    told(Verb.REGISTER, 1, 2, index=2),
    told(Verb.CLOSE, 3, 4, index=3),
    told(Verb.READ, 5, 6, index=3, seen="ready ineligible"),
)
ENTRIES = (
    Entry(index=1),
    Entry(index=2, op="op1", changes=(Change(Verb.REGISTER, "n"),)),
    Entry(index=3, op="op3", changes=(Change(Verb.CLOSE, "n"),)),
)


def judged(*operations, entries=ENTRIES):
    return violated(History(operations=list(operations), entries=list(entries)))


def test_the_small_example_history_violates_no_promise():
    assert judged(*HISTORY) == {}


def test_an_empty_node_list_must_have_index_1():
    empty = told(Verb.READ, 1, 2, node=ALL_NODES, index=1)

    assert judged(empty, entries=ENTRIES[:1]) == {}
    assert judged(replace(empty, index=0), entries=ENTRIES[:1]) == {TRUTH: "op1"}


def test_a_list_shows_each_node_as_the_log_has_it():
    whole = list_state(node_mark("n", "ready ineligible", 3))
    listed = told(Verb.READ, 7, 8, node=ALL_NODES, index=3, seen=whole)

    assert judged(*HISTORY, listed) == {}
    for other in (
        0,
        node_mark("n", "ready ineligible", 2),
        node_mark("n", "ready eligible", 3),
        node_mark("m", "ready ineligible", 3),
    ):
        assert judged(*HISTORY, replace(listed, seen=list_state(other))) == {
            TRUTH: "op7"
        }


def test_the_first_of_two_wrong_operations_is_named():
    wrong = told(Verb.READ, 7, 9, index=3, seen=ABSENT)
    earlier = told(Verb.READ, 6, 8, index=3, seen=ABSENT)

    assert judged(*HISTORY, wrong, earlier) == {TRUTH: "op6"}


def test_an_ordering_violation_names_the_operation_and_entry_it_contradicts():
    read = told(Verb.READ, 5, 6, index=2, seen="ready eligible")
    history = History(operations=[*HISTORY, read], entries=list(ENTRIES))

    (wrong,) = [one.first for one in check_by_log(history) if one.first]

    assert wrong.contradicts == ("op3", "entry 3")
    assert "but op3, at 3, had returned before it was called" in wrong.what


def test_a_stale_read_may_be_old_but_not_wrong():
    old = told(Verb.READ, 7, 8, index=2, seen="ready eligible", is_stale=True)

    assert judged(*HISTORY, old) == {}
    assert judged(*HISTORY, replace(old, index=3)) == {TRUTH: "op7"}


def test_a_failed_write_that_is_in_the_log_is_found():
    failed = replace(HISTORY[1], answer=Answer.FAILED, index=0)

    assert judged(HISTORY[0], failed) == {NOT_SENT: "op3"}


def test_a_write_with_an_unknown_outcome_may_be_in_the_log_or_not():
    unknown = replace(HISTORY[1], answer=Answer.UNKNOWN, index=0, returned_ns=NEVER)

    assert judged(HISTORY[0], unknown) == {}
    assert judged(HISTORY[0], unknown, entries=ENTRIES[:2]) == {}


def test_a_write_with_an_unknown_outcome_cannot_take_effect_before_its_call():
    late = replace(
        HISTORY[1], answer=Answer.UNKNOWN, index=0, called_ns=9, returned_ns=9
    )

    assert judged(HISTORY[0], HISTORY[2], late) == {LINEARIZABLE: "op3"}


@pytest.mark.parametrize(
    ("verb", "answer"),
    [
        (Verb.CLOSE, Answer.DONE),
        (Verb.PURGE, Answer.ABSENT),
        (Verb.OPEN, Answer.DRAINING),
    ],
)
def test_a_write_answered_without_an_index_must_still_be_in_the_log(verb, answer):
    """That something was so already, or cannot be, is decided by the log alone."""
    lost = told(verb, 7, 8, answer=answer)

    assert judged(*HISTORY, lost) == {NO_LOSS: "op7"}


def test_a_heartbeat_that_changes_nothing_need_not_be_in_the_log():
    assert judged(*HISTORY, told(Verb.READY, 7, 8)) == {}


def test_a_heartbeat_is_matched_to_its_log_entry_by_index_not_by_operation_id():
    beat = told(Verb.DOWN, 5, 6, index=4)
    entry = Entry(index=4, changes=(Change(Verb.DOWN, "n"),))

    assert judged(*HISTORY, beat, entries=(*ENTRIES, entry)) == {}
    other = replace(entry, changes=(Change(Verb.DOWN, "m"),))
    assert judged(*HISTORY, beat, entries=(*ENTRIES, other)) == {NO_LOSS: "op5"}


@pytest.mark.parametrize(
    ("entries", "reason"),
    [
        ((), "there is no log"),
        (ENTRIES[1:], "begins at 2"),
        ((ENTRIES[0], ENTRIES[2]), "has 2 of 3"),
    ],
)
def test_a_log_with_a_gap_proves_nothing(entries, reason):
    verdicts = check_by_log(History(operations=list(HISTORY), entries=list(entries)))

    assert {one.result for one in verdicts} == {Result.INCONCLUSIVE}
    assert reason in verdicts[0].reason


@settings(max_examples=3)
@given(seeds)
def test_a_run_with_hardly_any_operations_is_inconclusive(seed):
    drawn = DRAWN._replace(operation_count=OPERATIONS_MIN - 1)

    assert overall(check_by_log(draw_history(seed, drawn))) is Result.INCONCLUSIVE


# One index has one body


READ = told(Verb.READ, 1, 2, node=ALL_NODES, index=7, digest="a", server="server1")
WATCH = Watch(
    client="w1",
    node=ALL_NODES,
    server="server2",
    asked_index=6,
    wait_ms=9,
    called_ns=1,
    returned_ns=3,
    answer=Answer.DONE,
    index=7,
    digest="a",
)


def test_equal_response_bodies_at_one_index_are_no_violation():
    later = replace(READ, index=8, digest="b")

    assert check_bodies([READ, WATCH, later]).result is Result.HELD


def test_different_response_bodies_at_one_index_are_a_violation():
    verdict = check_bodies([replace(WATCH, digest="b"), READ])

    assert verdict.first is not None
    assert (verdict.first.op, verdict.first.contradicts) == ("w1", ("op1",))


def test_a_single_body_with_nothing_to_compare_is_inconclusive():
    assert check_bodies([READ]).result is Result.INCONCLUSIVE
