"""How the leader judges the members, and since when."""

import pytest

from nodestate.model.text import NANOSECONDS
from nodestate.ports import Member
from nodestate.replication.administration import (
    DEAD_AFTER_S,
    HealthBook,
    Measure,
    find_dead,
    is_well,
)

COMMITTED = 1000
LAG_MAX = 250


def measure(*, term=3, commit_index=COMMITTED):
    return Measure(
        term=term,
        last_index=commit_index + 5,
        commit_index=commit_index,
        contact_s_max=1.0,
        lag_entries_max=LAG_MAX,
        term_at=lambda index: 2 if index < COMMITTED else 3,
    )


def member(
    name="server2",
    *,
    match_index=COMMITTED,
    contact_s=0.1,
    is_leader=False,
    is_voter=True,
):
    return Member(
        server_id=name,
        incarnation="",
        peer_address=f"{name}:4647",
        http_address=f"{name}:4646",
        is_voter=is_voter,
        is_leader=is_leader,
        match_index=None if is_leader else match_index,
        contact_s=None if is_leader else contact_s,
    )


LEADER = member("server1", is_leader=True)


def look(book, *members, at_s, term=3):
    """Look when both clocks show the same."""
    return book.look(members, measure(term=term), now_ns=at_s * NANOSECONDS, now_s=at_s)


def seconds(healths):
    return [one.since_ns // NANOSECONDS for one in healths]


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (LEADER, True),
        (member(), True),
        (member(contact_s=1.0), True),
        (member(contact_s=1.01), False),
        (member(contact_s=None), False),
        (member(match_index=COMMITTED - LAG_MAX), True),
        (member(match_index=COMMITTED - LAG_MAX - 1), False),
    ],
)
def test_who_is_heard_of_and_not_far_behind_is_well(given, expected):
    assert is_well(given, measure()) is expected


def test_who_has_nothing_is_not_well_however_short_the_log_is():
    assert not is_well(member(match_index=0), measure(commit_index=3))


def test_the_leader_is_described_by_its_own_log():
    leader, follower = look(HealthBook(), LEADER, member(match_index=990), at_s=77)

    assert (leader.last_index, leader.last_term, leader.contact_s) == (1005, 3, 0.0)
    assert (follower.last_index, follower.last_term) == (990, 2)
    assert (follower.contact_s, follower.since_ns) == (0.1, 77 * NANOSECONDS)
    assert leader.is_leader
    assert not follower.is_leader


def test_since_when_is_that_of_the_last_change():
    book = HealthBook()
    silent = member(contact_s=5.0)

    looks = [
        look(book, given, at_s=at_s)[0]
        for given, at_s in [
            (member(), 10),
            (member(contact_s=0.9), 20),
            (silent, 30),
            (silent, 40),
            (member(), 50),
        ]
    ]

    assert [one.is_healthy for one in looks] == [True, True, False, False, True]
    assert seconds(looks) == [10, 10, 30, 30, 50]


def test_another_term_and_another_membership_begin_anew():
    book = HealthBook()
    look(book, member(), member("server3"), at_s=10)
    look(book, member(), at_s=20)

    back = look(book, member(), member("server3"), at_s=30)
    later = look(book, member(), at_s=40, term=4)

    assert seconds(back) == [10, 30]
    assert seconds(later) == [40]


def test_how_long_a_member_has_been_well_is_not_told_by_the_wall_clock():
    book = HealthBook()
    members = member(), member("server3", contact_s=5.0)
    hour_ns = 3600 * NANOSECONDS

    book.look(members, measure(), now_ns=2 * hour_ns, now_s=10.0)
    book.look(members, measure(), now_ns=hour_ns, now_s=15.0)

    assert book.well_for_s("server2", 17.0) == 7.0
    assert book.well_for_s("server3", 17.0) == 0.0
    assert book.well_for_s("server4", 17.0) == 0.0


DEAD = member("server2", contact_s=DEAD_AFTER_S + 1)
OTHERS = tuple(member(f"server{number}") for number in (3, 4, 5))


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ((LEADER, DEAD, *OTHERS), "server2"),
        ((LEADER, DEAD, *OTHERS[:2]), "server2"),
        ((LEADER, DEAD, OTHERS[0]), None),
        ((LEADER, member(contact_s=DEAD_AFTER_S), *OTHERS), None),
        ((LEADER, member(contact_s=None), *OTHERS), None),
        ((LEADER, member(contact_s=DEAD_AFTER_S + 1, is_voter=False)), "server2"),
    ],
    ids=["of five", "of four", "of three", "not yet", "never heard", "a learner"],
)
def test_a_dead_member_goes_unless_its_vote_is_missed(members, expected):
    assert find_dead(members) == expected
