"""Tests that a verdict of the lab states its evidence, and that an untried promise does
not count as kept.
"""

import pytest

from cluster.checkers.verdicts import (
    SHOWN_MAX,
    Result,
    Wrong,
    held,
    inconclusive,
    judge,
    not_judged,
    overall,
    to_text,
    violated,
)

WRONG = Wrong(what="read 7 after 9", op="c1-4", contradicts=("c2-8",))


def test_a_promise_holds_with_enough_operations_and_no_violation():
    assert judge("p", [], 10, least=10).result is Result.HELD


def test_a_promise_with_too_few_operations_is_inconclusive():
    verdict = judge("p", [], 9, least=10)

    assert verdict.result is Result.INCONCLUSIVE
    assert "at least 10 operations" in verdict.reason


def test_a_violation_counts_even_among_too_few_operations():
    assert judge("p", [WRONG], 1, least=10).first == WRONG


def test_the_first_violations_are_kept_and_all_are_counted():
    verdict = violated("p", [WRONG] * 100, 200)

    assert (len(verdict.others), verdict.wrong_count) == (SHOWN_MAX, 100)


@pytest.mark.parametrize(
    ("verdicts", "result"),
    [
        ([], Result.INCONCLUSIVE),
        ([not_judged("a", "why")], Result.INCONCLUSIVE),
        ([held("a", 1)], Result.HELD),
        ([held("a", 1), inconclusive("b", "why")], Result.INCONCLUSIVE),
        ([violated("a", [WRONG], 1), inconclusive("b", "why")], Result.VIOLATED),
    ],
)
def test_a_run_is_as_good_as_its_worst_verdict(verdicts, result):
    assert overall(verdicts) is result


def test_the_verdict_text_lists_violations_first_with_the_operations_they_contradict():
    text = to_text([held("a", 1), violated("b", [WRONG], 1)])

    assert text.splitlines() == [
        "violated      b (1 of 1 operations)",
        "  first: read 7 after 9",
        "  contradicts: c2-8",
        "held          a (1 operations)",
        "in all: violated",
    ]


def test_the_last_line_counts_the_promises_that_were_not_judged():
    assert to_text([not_judged("a", "why"), held("b", 1)]).splitlines() == [
        "held          b (1 operations)",
        "not judged    a: why",
        "in all: held, except for 1 not judged",
    ]
