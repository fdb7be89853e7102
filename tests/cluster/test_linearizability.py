"""Tests that the linearizability checker finds a valid order of operations if and
only if one exists.
"""

import itertools
import random

import pytest
from hypothesis import given, settings, strategies as st
from msgspec.structs import replace

from cluster.checkers.everything import check_history
from cluster.checkers.linearizability import (
    SOME_ORDER,
    STEPS_MAX,
    Search,
    check_by_search,
)
from cluster.checkers.log import LINEARIZABLE
from cluster.checkers.node_model import STATES, STEPS
from cluster.checkers.verdicts import Result
from cluster.history import (
    ABSENT,
    NEVER,
    Answer,
    Change,
    Entry,
    History,
    Operation,
    Verb,
    Watch,
)
from cluster.imagined import Drawn, draw_history
from tests.cluster.told import told

pytestmark = pytest.mark.slow

seeds = st.integers(0, 1 << 32)
TINY = Drawn(6, node_count=1, clients_per_node=3, unknown_share=0.2)


def is_explained_by_brute_force(operations: list[Operation]) -> bool:
    """Try every order of every choice of what may have happened."""
    required = [one for one in operations if one.answer is not Answer.UNKNOWN]
    optional = [one for one in operations if one.answer is Answer.UNKNOWN]
    return any(
        _fits(order)
        for count in range(len(optional) + 1)
        for chosen in itertools.combinations(optional, count)
        for order in itertools.permutations([*required, *chosen])
    )


def _fits(order: tuple[Operation, ...]) -> bool:
    latest_call_ns, state = 0, ABSENT
    for one in order:
        if one.returned_ns < latest_call_ns:
            return False
        latest_call_ns = max(latest_call_ns, one.called_ns)
        if one.verb is Verb.READ:
            if one.answer is Answer.DONE and one.seen != state:
                return False
            continue
        after, answer, _ = STEPS[one.verb][state]
        if one.answer not in {Answer.UNKNOWN, answer}:
            return False
        state = after
    return True


def spoil(operations: list[Operation], seed: int) -> list[Operation]:
    """Give one operation another answer, which may be as good."""
    draw = random.Random(seed)
    at = draw.randrange(len(operations))
    one = operations[at]
    if one.verb is Verb.READ:
        spoilt = replace(one, seen=draw.choice(STATES), answer=Answer.DONE)
    else:
        answers = (Answer.DONE, Answer.ABSENT, Answer.DRAINING)
        spoilt = replace(one, answer=draw.choice(answers))
    if spoilt.returned_ns == NEVER:
        spoilt = replace(spoilt, returned_ns=spoilt.called_ns + 1)
    return [*operations[:at], spoilt, *operations[at + 1 :]]


@settings(max_examples=150)
@given(seeds, st.booleans())
def test_the_search_agrees_with_brute_force(seed, is_spoilt):
    operations = draw_history(seed, TINY).operations
    if is_spoilt:
        operations = spoil(operations, seed)

    assert Search(operations).is_explained() is is_explained_by_brute_force(operations)


@given(seeds, st.integers(1, 6))
def test_the_search_accepts_a_correct_history_with_or_without_its_log(seed, clients):
    drawn = Drawn(200, node_count=2, clients_per_node=clients, drain_end_share=0.3)
    history = draw_history(seed, drawn)
    assert check_by_search(history).result is Result.HELD

    history.entries.clear()

    assert check_by_search(history).result is Result.HELD


@settings(max_examples=20)
@given(seeds)
def test_a_read_of_a_state_that_never_existed_is_found_and_named(seed):
    history = draw_history(seed, Drawn(200, node_count=2))
    reads = [at for at, one in enumerate(history.operations) if one.seen and one.node]
    at = random.Random(seed).choice(reads)
    seen = "initializing ineligible"
    history.operations[at] = replace(history.operations[at], seen=seen)

    verdict = check_by_search(history)

    assert verdict.first is not None
    assert verdict.first.op == history.operations[at].op


def test_the_search_names_the_first_wrong_operation_and_those_it_contradicts():
    operations = [
        told(Verb.REGISTER, 1, 2),
        told(Verb.CLOSE, 3, 4),
        told(Verb.READ, 5, 6, seen="ready ineligible"),
        told(Verb.EVENT, 6, 7),
        told(Verb.READ, 8, 9, seen="ready eligible"),
        told(Verb.READ, 10, 11, seen=ABSENT),
    ]

    wrong = Search(operations).explain()

    assert wrong.op == "op8"
    assert wrong.contradicts == ("op3", "op5")


def test_a_read_of_a_state_that_never_existed_contradicts_no_operation():
    operations = [
        told(Verb.REGISTER, 1, 2),
        told(Verb.READ, 3, 4, seen="initializing eligible"),
    ]

    assert Search(operations).explain().contradicts == ()


def test_without_a_log_the_checker_accepts_a_history_that_needs_an_unseen_drain_end():
    operations = [
        told(Verb.REGISTER, 1, 2),
        told(Verb.DRAIN, 3, 4),
        told(Verb.OPEN, 5, 6),
    ]

    assert check_by_search(History(operations=operations)).first is None
    assert Search(operations).is_explained() is False


def test_without_a_log_a_node_may_go_down_and_return_unrecorded():
    operations = [
        told(Verb.REGISTER, 1, 2),
        told(Verb.READ, 3, 4, seen="ready eligible"),
        told(Verb.READ, 5, 6, seen="down eligible"),
        told(Verb.READ, 7, 8, seen="ready eligible"),
    ]
    history = History(operations=operations)

    assert check_by_search(history).first is None
    history.entries = [
        Entry(index=1, changes=(Change(Verb.REGISTER, "n"),)),
        Entry(index=2, changes=(Change(Verb.MISS, "n"),)),
    ]
    assert check_by_search(history).first is not None


def test_the_search_is_inconclusive_at_its_step_limit():
    history = draw_history(1, Drawn(400, node_count=1, clients_per_node=20))

    verdict = check_by_search(history, steps_max=1000)

    assert verdict.result is Result.INCONCLUSIVE
    assert "1 of 1 nodes are undecided: the search gave up" in verdict.reason
    assert "more `nodes`" in verdict.reason


@pytest.mark.parametrize(
    ("steps_max", "result"), [(10, Result.INCONCLUSIVE), (STEPS_MAX, Result.HELD)]
)
def test_linearizability_does_not_count_as_held_if_the_search_gave_up(
    steps_max, result
):
    verdicts = check_history(draw_history(1, Drawn(400)), steps_max=steps_max)

    results = {one.promise: one.result for one in verdicts}
    assert (results[LINEARIZABLE], results[SOME_ORDER]) == (result, result)


@pytest.mark.parametrize("answer", [Answer.FAILED, Answer.UNKNOWN])
def test_a_read_without_an_answer_is_no_violation(answer):
    read = told(Verb.READ, 1, 2, seen="down eligible", answer=answer)

    assert check_by_search(History(operations=[read])).first is None


@pytest.mark.parametrize(("index", "is_explained"), [(0, True), (9, False)])
def test_only_a_heartbeat_without_an_entry_may_be_answered_from_before_a_purge(
    index, is_explained
):
    operations = [
        told(Verb.REGISTER, 1, 2),
        told(Verb.PURGE, 3, 8),
        told(Verb.READ, 4, 5, seen=ABSENT),
        told(Verb.READY, 6, 7, index=index),
    ]

    verdict = check_by_search(History(operations=operations))

    assert (verdict.first is None) == is_explained


def test_a_heartbeat_that_changes_nothing_explains_no_read():
    operations = [
        told(Verb.REGISTER, 1, 2),
        told(Verb.DOWN, 3, 4),
        told(Verb.READ, 5, 6, seen="down eligible"),
    ]
    entries = [Entry(index=1, changes=(Change(Verb.REGISTER, "n"),))]

    verdict = check_by_search(History(operations=operations, entries=entries))

    assert verdict.first.op == "op5"


@pytest.mark.parametrize("is_stale", [False, True])
def test_a_blocking_read_that_misses_a_write_fails_both_checks_unless_it_is_stale(
    is_stale,
):
    asked = {"client": "w", "node": "n", "server": "s", "asked_index": 1, "wait_ms": 0}
    shown = {"answer": Answer.DONE, "index": 1, "seen": ABSENT}
    history = History(
        operations=[told(Verb.REGISTER, 1, 2, index=2)],
        watches=[
            Watch(**asked, **shown, called_ns=3, returned_ns=4, is_stale=is_stale)
        ],
        entries=[
            Entry(index=1),
            Entry(index=2, op="op1", changes=(Change(Verb.REGISTER, "n"),)),
        ],
    )

    violated = {one.promise for one in check_history(history) if one.first}

    assert violated == (set() if is_stale else {LINEARIZABLE, SOME_ORDER})
