"""Tests which suspicions of other nodes a node ignores after it was itself cut off
from the servers.

In each test, the node's last answer before the cut had index 10.
"""

import pytest

from nodestate.agents.host.names.sparing import Sparing


def answer(index, now_s, asked=1, count=1, *, is_long_back=False, may_end=True):
    return {
        "index": index,
        "now_s": now_s,
        "asked_leave_count": asked,
        "leave_count": count,
        "is_long_back": is_long_back,
        "may_end": may_end,
    }


def after(answers):
    """Return the sparing, and whether the last answer has ended it."""
    sparing = Sparing()
    has_ended = sparing.note_answer(**answer(10, 0, 0, 0))
    for one in answers:
        has_ended = sparing.note_answer(**one)
    return sparing, has_ended


BACK = answer(12, 100)
CASES = {
    "no cut": ([answer(12, 100, 0, 0)], [], False),
    "back from a cut": ([BACK], [11, 12], False),
    "later news": ([BACK, answer(14, 129)], [11, 12], False),
    "the time is over": ([BACK, answer(14, 130)], [], True),
    "an answer that may not end it": ([BACK, answer(14, 130, may_end=False)], [11, 12], False),
    "a second cut": ([BACK, answer(13, 120, 2, 2), answer(14, 140, 2, 2)], [11, 12, 13], False),
    "a cut after the end": ([BACK, answer(13, 130), answer(14, 140, 2, 2)], [14], False),
    "a cut during the query": ([answer(12, 100, 0), answer(13, 101)], [11, 12, 13], False),
    "news long after a short cut": ([answer(12, 100, 0, is_long_back=True), answer(13, 101)], [], False),
    "a query after a long back-off": ([answer(12, 100, is_long_back=True)], [11, 12], False),
}  # fmt: skip


@pytest.mark.parametrize(("answers", "spared", "ends"), CASES.values(), ids=CASES)
def test_catalog_answers_around_an_outage_decide_which_suspected_instances_are_kept(
    answers, spared, ends
):
    sparing, has_ended = after(answers)

    assert list(filter(sparing.spares, range(20))) == spared
    assert has_ended is ends


@pytest.mark.parametrize(
    ("answers", "leave_count", "now_s", "wait_s"),
    [
        ([], 0, 100, 15),
        ([], 1, 100, 0),
        ([BACK], 1, 100, 15),
        ([BACK], 1, 125, 5),
        ([BACK], 1, 135, 0),
    ],
)
def test_a_blocking_query_returns_in_time_to_start_and_end_the_grace_period(
    answers, leave_count, now_s, wait_s
):
    sparing, _ = after(answers)

    assert sparing.wait_s(15, leave_count, now_s) == wait_s
