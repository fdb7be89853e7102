"""Tests the fair queue of a busy server, on a model in virtual time that does one
piece of work a tick.
"""

from collections import Counter, deque
from itertools import count

import pytest

from nodestate.server.api.overload.queues import NEWEST_FIRST_S, FairQueue

TICK_S = 0.04
PATIENCE_TICKS = 50
WORK_TICKS = 5
"""From the start of work to its answer."""
TICKS = 600


def play(arrivals):
    """Return each client's answers that came in time in the second half; callers try thrice."""
    tick = 0
    queue = FairQueue(lambda: tick * TICK_S)
    numbers = count()
    tries = deque()
    answered = set()
    useful = Counter()

    def send(client, tries_left):
        tries.append((tick, client, tries_left, next(numbers)))
        queue.add(tries[-1], client)

    for tick in range(TICKS):
        for client in arrivals(tick):
            send(client, 2)
        while tries and tries[0][0] + PATIENCE_TICKS <= tick:
            _, client, tries_left, _ = work = tries.popleft()
            if work in queue.waiting:
                queue.give_up(work)
            if tries_left and work not in answered:
                send(client, tries_left - 1)
        if queue.waiting:
            sent_tick, client, *_ = work = queue.take()
            if tick + WORK_TICKS < sent_tick + PATIENCE_TICKS:
                answered.add(work)
                useful[client] += tick >= TICKS / 2
    return useful, queue


@pytest.mark.parametrize("times", [2, 5])
def test_a_greedy_client_neither_wastes_capacity_nor_starves_another_client(
    times,
):
    useful, _ = play(lambda tick: ["tool"] * times + ["other"] * (tick % 10 == 0))

    assert (useful.total(), useful["other"]) == (TICKS / 2, TICKS / 20)


def test_many_single_callers_are_served_at_full_capacity():
    useful, _ = play(lambda tick: [(tick, 0), (tick, 1)])

    assert useful.total() == TICKS / 2


def test_a_plain_fifo_queue_would_answer_no_overloading_caller_in_time(monkeypatch):
    monkeypatch.setattr(FairQueue, "give_up", FairQueue.remove)

    assert play(lambda _: ["tool"] * 2)[0].total() == 0


def test_the_queue_empties_after_a_burst():
    useful, queue = play(lambda tick: ["tool"] * (3 if tick < 100 else tick % 5 < 3))

    assert useful.total() >= 0.6 * TICKS / 2
    assert not queue.waiting


def test_giving_up_makes_only_that_clients_queue_newest_first_and_only_for_a_while():
    now_s = 0
    queue = FairQueue(lambda: now_s)
    for work in ("h1", "h2", "h3", "h4", "h5", "h6", "p1", "p2", "p3"):
        queue.add(work, work[0])
    assert [queue.take(), queue.take()] == ["h1", "p1"]

    queue.give_up("h2")
    queue.add("n1", "n")

    assert [queue.take(), queue.take(), queue.take()] == ["h6", "p2", "n1"]
    now_s = NEWEST_FIRST_S
    assert (queue.take(), queue.is_too_long) == ("h3", False)


def test_a_caller_who_leaves_a_short_queue_does_not_make_it_newest_first():
    queue = FairQueue(lambda: 0)
    for work in "abcde":
        queue.add(work, "tool")
    assert [queue.take(), queue.take()] == ["a", "b"]

    queue.give_up("e")

    assert (queue.take(), queue.is_too_long) == ("c", False)


def test_a_new_client_overtakes_clients_whose_work_is_overdue():
    queue = FairQueue(lambda: 0)
    for work in "abc":
        queue.add(work, work)

    queue.note_overdue("a")
    queue.add("new", "new")

    assert [queue.take(), queue.take()] == ["new", "a"]
