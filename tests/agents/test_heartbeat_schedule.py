"""Tests when an agent's next heartbeat is due, and when its TTL ends.

The TTL is 20 s from second 0, so a heartbeat is planned for second 15.
"""

import pytest

from nodestate.agents.heartbeat_schedule import TTL_S_MIN, HeartbeatSchedule
from nodestate.model.liveness import WITHOUT_SOCKET_S

SIGNS = ("note_check_in", 40)
OPEN = ("note_socket_open",)


def after(*steps):
    schedule = HeartbeatSchedule(0)
    schedule.note_answer(20, 0)
    schedule.note_socket_opening(0)
    for name, *arguments in steps:
        getattr(schedule, name)(*arguments)
    return schedule


CASES = {
    "no socket is needed unless signs are expected": ([], 15),
    "a socket that does not open": ([SIGNS], 2),
    "an open socket": ([SIGNS, OPEN], 15),
    "a ping puts it off": ([SIGNS, OPEN, ("note_counted_ping", 10)], 25),
    "but only until the check-in": ([SIGNS, OPEN, ("note_counted_ping", 20)], 30),
    "a ping without a check-in": ([OPEN, ("note_counted_ping", 10)], 15),
    "a ping from before the answer": ([SIGNS, OPEN, ("note_counted_ping", -1)], 15),
    "a lost socket": ([SIGNS, OPEN, ("note_socket_closed", 5)], 7),
    "a second failure": ([SIGNS, ("note_socket_closed", 1)], 2),
    "sent without a socket": (
        [SIGNS, ("note_heartbeat_sent", 2)],
        2 + WITHOUT_SOCKET_S,
    ),
    "sent with a socket": ([SIGNS, OPEN, ("note_heartbeat_sent", 2)], 15),
    "a shorter TTL": ([("note_answer", 4, 1)], 4),
    "a longer TTL": ([("note_answer", 100, 1)], 15),
    "signs that may be expected": ([("expect_signs",)], 2),
    "signs that are expected no more": ([SIGNS, ("note_check_in", None)], 15),
}


@pytest.mark.parametrize(("steps", "due_s"), CASES.values(), ids=CASES)
def test_the_next_heartbeats_due_time_follows_from_earlier_events(steps, due_s):
    schedule = after(*steps)

    assert schedule.due_s(schedule.replanned_s(15, 0)) == due_s


@pytest.mark.parametrize(
    ("steps", "end_s"),
    [
        ([], 20),
        ([("note_counted_ping", 5)], 25),
        ([("assume_ttl", 10, 5)], 15),
        ([("note_answer", 0, 5)], 5 + TTL_S_MIN),
    ],
)
def test_the_end_of_the_ttl_follows_from_earlier_events(steps, end_s):
    assert after(*steps).ttl_end_s == end_s


@pytest.mark.parametrize(
    ("steps", "has_socket"),
    [([], False), ([OPEN], True), ([OPEN, ("note_socket_closed", 1)], False)],
)
def test_the_agent_has_a_socket_from_its_opening_until_it_closes(steps, has_socket):
    assert after(*steps).has_socket is has_socket
