"""Tests when followers learn of a commit: at once, or with the next entry if
writes follow closely.
"""

import pytest

from nodestate.raft.core import (
    COMMIT_HOLD_S_MAX,
    STREAK_COMMITS_MIN,
    STREAK_ENTRIES_MAX,
)


def write(cluster, a, *, proposed_by=None):
    """Commit one entry, and return who was then sent the commit index by itself."""
    index = a.propose("v")
    if proposed_by is not None:
        a.engine.await_commit(proposed_by, index)
    a.step()
    for name in "BC":
        cluster.exchange("A", name)
    assert a.engine.commit_index() == index
    cluster.deliver("A", "B")
    cluster.deliver("A", "C")
    return informed(cluster, a)


def informed(cluster, a):
    index = a.engine.commit_index()
    return {name for name in "BC" if cluster[name].engine.applied_index() == index}


@pytest.fixture
def streak(cluster, a):
    cluster.beat(a)
    cluster.settle()
    for _ in range(STREAK_COMMITS_MIN):
        assert write(cluster, a) == {"B", "C"}


def test_writes_with_pauses_between_them_are_announced_at_once(cluster, a):
    for _ in range(2 * STREAK_COMMITS_MIN):
        cluster.clock.advance(COMMIT_HOLD_S_MAX)
        assert write(cluster, a) == {"B", "C"}


def test_in_a_streak_the_commit_index_travels_with_the_next_entry(cluster, a, streak):
    for _ in range(3):
        assert write(cluster, a) == set()
        assert cluster["B"].engine.applied_index() == a.engine.commit_index() - 1


def test_the_last_commit_of_a_streak_is_sent_after_a_short_wait(cluster, a, streak):
    assert write(cluster, a) == set()

    cluster.clock.advance(COMMIT_HOLD_S_MAX)

    assert a.is_woken
    a.tick()
    cluster.deliver("A", "B")
    cluster.deliver("A", "C")
    assert informed(cluster, a) == {"B", "C"}
    assert write(cluster, a) == {"B", "C"}


def test_a_commit_of_many_entries_is_announced_at_once(cluster, a, streak):
    for _ in range(STREAK_ENTRIES_MAX):
        a.propose("more")

    assert write(cluster, a) == {"B", "C"}


def test_a_commit_is_announced_at_once_to_the_follower_that_proposed_it(
    cluster, a, streak
):
    assert write(cluster, a, proposed_by="C") == {"C"}
    assert write(cluster, a) == set()


def test_a_consistent_read_announces_a_held_back_commit_at_once(cluster, a, streak):
    assert write(cluster, a) == set()
    confirmed = []

    a.engine.begin_read(confirmed.append)
    a.tick()
    cluster.exchange("A", "B")

    assert confirmed == [cluster["B"].engine.applied_index()]


def test_a_followers_read_gets_a_held_back_commit_at_once(cluster, a, streak):
    assert write(cluster, a) == set()
    a.is_woken = False

    index = a.engine.read_index_for("B", a.engine.term())

    assert a.is_woken
    a.tick()
    cluster.deliver("A", "B")
    assert cluster["B"].engine.applied_index() == index


def test_a_proposal_that_a_follower_can_be_sent_asks_for_a_tick(cluster, a):
    cluster.settle()
    a.tick()
    assert not a.is_woken

    a.propose("v")

    assert a.is_woken


def test_the_leaders_own_sync_asks_for_a_tick_only_if_it_can_commit(cluster, a):
    a.propose("first")
    a.tick()
    a.sync()
    assert not a.is_woken
    cluster.settle()

    index = a.propose("second")
    a.tick()
    cluster.deliver("A", "B")
    for reply in cluster.waiting("B", "A"):
        a.engine.deliver("B", reply)
    a.tick()
    assert a.engine.commit_index() < index
    a.sync()
    assert a.is_woken
