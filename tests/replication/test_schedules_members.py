"""Tests members that join, leave and return, and leadership transfers (F11 and
F22 in docs/internals/raft.md).
"""

import pytest

from nodestate.errors import JournalError, NoLeaderError, RequestError
from nodestate.raft.members import Configuration, MemberEntry, initial_configuration
from nodestate.raft.messages import (
    AppendEntries,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
)
from tests.replication.fakes import TIMEOUTS, HandCluster


def learner(name, incarnation=None):
    return MemberEntry(name, incarnation or "i" + name, "", "", False)


def voter(name):
    return MemberEntry(name, "i" + name, "", "", True)


def add_learner(cluster, leader, name):
    server = cluster.add(name)
    leader.engine.propose_members(
        leader.engine.configuration().with_member(learner(name))
    )
    return server


def promote(leader, name):
    leader.engine.propose_members(
        leader.engine.configuration().with_member(voter(name))
    )


# Learners


def test_learners_are_no_majority_however_many_they_are(cluster, a):
    for name in "DE":
        add_learner(cluster, a, name)
        cluster.settle()
    for name in "BC":
        cluster.disconnect("A", name)

    index = a.propose("with D and E")
    for _ in range(3):
        a.step()
        for name in "DE":
            cluster.exchange("A", name)

    assert a.match_index("D") == a.match_index("E") == index
    assert a.engine.commit_index() < index


def test_a_promoted_learner_counts_towards_the_quorum():
    cluster = HandCluster("AB")
    a = cluster.elect("A")
    add_learner(cluster, a, "C")
    cluster.settle()
    promote(a, "C")
    cluster.settle()
    cluster.disconnect("A", "B")

    index = a.propose("with C")
    cluster.settle(3)

    assert a.engine.commit_index() >= index
    assert cluster["C"].engine.has_vote()


def test_a_learner_never_starts_an_election(cluster, a):
    d = add_learner(cluster, a, "D")
    cluster.settle()
    for other in "ABC":
        cluster.disconnect("D", other)

    cluster.clock.now_s += 10 * TIMEOUTS.election_s_max
    d.step()

    assert d.engine._pre_votes is None
    assert not d.engine.is_leader()
    assert d.engine.term() == a.engine.term()


# One step at a time


def test_only_one_membership_change_is_in_progress_at_a_time(cluster, a):
    a.engine.propose_members(a.engine.configuration().with_member(learner("D")))

    with pytest.raises(RequestError, match="under way"):
        a.engine.propose_members(a.engine.configuration().with_member(learner("E")))

    cluster.settle()
    a.engine.propose_members(a.engine.configuration().with_member(learner("E")))


def test_no_membership_change_before_the_leader_commits_an_entry_of_its_term(cluster):
    """The flaw of single-server changes that was found after the thesis was written."""
    a = cluster["A"]
    a.campaign()
    cluster.exchange("A", "B")
    assert a.engine.is_leader()
    assert not a.engine.is_ready_to_lead()

    with pytest.raises(NoLeaderError):
        a.engine.propose_members(a.engine.configuration().with_member(learner("D")))


@pytest.mark.parametrize(
    "members",
    [
        [],
        [learner("A"), learner("B"), learner("C")],
        [voter("A")],
        [voter("A"), voter("B"), voter("C"), voter("D"), voter("E")],
        [voter("A"), voter("B"), MemberEntry("C", "another", "", "", True)],
    ],
)
def test_a_membership_change_of_more_than_one_voter_is_refused(members, cluster, a):
    last_index = a.journal.last_index()

    with pytest.raises(RequestError):
        a.engine.propose_members(Configuration(tuple(members)))
    assert a.journal.last_index() == last_index


def test_a_follower_does_not_change_the_members(cluster):
    cluster.elect("A")
    b = cluster["B"]

    with pytest.raises(NoLeaderError):
        b.engine.propose_members(b.engine.configuration().without("C"))


# In effect when appended, undone when cut off, read again at the start


def test_a_membership_change_applies_on_append_and_is_undone_on_truncation(cluster, a):
    before = a.engine.configuration()
    cluster.isolate("A")
    a.engine.propose_members(before.without("C"))
    a.step()
    assert a.engine.configuration().voters() == ("A", "B")

    cluster["B"].campaign()
    cluster.exchange("B", "C")
    cluster["B"].propose("instead")
    cluster.connect("A", "B")
    cluster.settle()

    assert a.engine.configuration() == before
    assert b"\x00instead" in a.bodies()


def test_an_uncommitted_change_is_found_again_after_a_restart(cluster, a):
    """j2: stock ignores one that it finds in its log."""
    a.engine.propose_members(a.engine.configuration().with_member(learner("D")))
    a.sync()
    cluster.kill("A")

    again = cluster.restart("A", cluster.killed.journal.after_crash())

    assert again.engine.configuration().ids() == ("A", "B", "C", "D")


def test_a_new_incarnation_starts_at_match_index_zero(cluster, a):
    """What the old one had acknowledged must not be counted for the new one."""
    for number in range(5):
        a.propose(f"v{number}")
    cluster.settle()
    assert a.match_index("C") == a.journal.last_index()

    a.engine.propose_members(
        a.engine.configuration().with_member(learner("C", "another"))
    )

    assert a.match_index("C") == 0
    assert a.engine.configuration().voters() == ("A", "B")


# Going


def test_a_removed_server_learns_of_its_removal_and_starts_no_election(cluster, a):
    a.engine.propose_members(a.engine.configuration().without("C"))
    cluster.settle()
    c = cluster["C"]
    assert c.engine.configuration().ids() == ("A", "B")
    assert a.engine.follower("C") is None

    cluster.clock.now_s += 10 * TIMEOUTS.election_s_max
    c.step()

    assert not c.engine.is_leader()
    assert cluster.waiting("C", "A") == []


def test_a_removed_server_is_not_served_by_the_next_leader(cluster, a):
    a.engine.propose_members(a.engine.configuration().without("C"))
    cluster.settle()
    last_index = cluster["C"].journal.last_index()

    b = cluster.elect("B")
    b.propose("without C")
    cluster.settle()

    assert b.engine.follower("C") is None
    assert cluster["C"].journal.last_index() == last_index


def test_a_new_leader_replicates_an_uncommitted_removal_to_the_removed_server(
    cluster, a
):
    index, _ = a.engine.propose_members(a.engine.configuration().without("C"))
    a.step()
    cluster.deliver("A", "B")
    cluster.disconnect("A", "C")
    b, c = cluster["B"], cluster["C"]
    assert b.engine.commit_index() < index
    assert c.engine.configuration().ids() == ("A", "B", "C")

    b.campaign()
    cluster.exchange("B", "A")
    assert b.engine.is_leader()
    for _ in range(2):
        cluster.exchange("B", "C")

    assert c.engine.configuration().ids() == ("A", "B")
    cluster.settle()
    assert b.engine.follower("C") is None


def test_a_removed_leader_commits_its_removal_without_counting_itself_and_hands_over(
    cluster, a
):
    index, _ = a.engine.propose_members(a.engine.configuration().without("A"))
    a.step()
    # Its own disk does not count any more: one of two others is no majority of two.
    cluster.exchange("A", "B")
    assert a.engine.commit_index() < index

    moment = cluster.clock.now_s
    for _ in range(8):
        for sender, receiver in list(cluster.links):
            cluster.deliver(sender, receiver)

    assert cluster.clock.now_s == moment
    assert not a.engine.is_leader()
    leaders = [name for name in "BC" if cluster[name].engine.is_leader()]
    assert len(leaders) == 1
    assert cluster[leaders[0]].engine.commit_index() > index


def test_a_leader_of_two_that_is_deposed_amid_its_own_removal_finishes_it(cluster, a):
    """Only its log has the entry, so the other voter cannot get its vote."""
    a.engine.propose_members(a.engine.configuration().without("C"))
    cluster.settle()
    cluster.disconnect("A", "B")
    index, _ = a.engine.propose_members(a.engine.configuration().without("A"))
    cluster.clock.now_s += 2 * TIMEOUTS.election_s_max
    a.step()
    assert not a.engine.is_leader()

    cluster.connect("A", "B")
    for _ in range(3):
        cluster.clock.now_s += TIMEOUTS.election_s_max
        cluster.settle()

    assert cluster["B"].engine.is_leader()
    assert cluster["B"].engine.commit_index() > index


def test_a_server_that_knows_of_its_committed_removal_starts_no_election(cluster, a):
    a.engine.propose_members(a.engine.configuration().without("A"))
    cluster.settle()
    a.engine._was_asked_for_vote = True
    for other in "BC":
        cluster.disconnect("A", other)

    cluster.clock.now_s += 2 * TIMEOUTS.election_s_max
    a.step()

    assert a.engine._pre_votes is None


def test_a_single_server_grows_to_three():
    cluster = HandCluster("A")
    a = cluster["A"]
    a.step()
    a.step()
    assert a.engine.is_leader()

    for name in "BC":
        add_learner(cluster, a, name)
        cluster.settle()
        promote(a, name)
        cluster.settle()

    assert a.engine.configuration().voters() == ("A", "B", "C")
    index = a.propose("x")
    cluster.settle()
    assert all(s.engine.commit_index() >= index for s in cluster.servers.values())


# Handing over


def test_a_leadership_transfer_waits_for_no_timeout(cluster, a):
    a.propose("before")
    a.engine.begin_transfer("B")
    moment = cluster.clock.now_s
    with pytest.raises(NoLeaderError):
        a.propose("meanwhile")

    for _ in range(6):
        a.step()
        for sender, receiver in list(cluster.links):
            cluster.deliver(sender, receiver)

    assert cluster.clock.now_s == moment
    assert cluster["B"].engine.is_leader()
    assert cluster["B"].engine.is_ready_to_lead()
    assert b"\x00before" in cluster["B"].bodies()


def test_timeout_now_is_sent_only_once_the_successor_has_the_whole_log(cluster, a):
    a.propose("late")
    a.engine.begin_transfer("B")
    a.step()
    assert not any(isinstance(m, TimeoutNow) for m in cluster.waiting("A", "B"))

    cluster.exchange("A", "B")
    assert any(isinstance(m, TimeoutNow) for m in cluster.waiting("A", "B"))


def test_a_leader_takes_proposals_again_after_a_failed_transfer(cluster, a):
    cluster.disconnect("A", "B")
    a.propose("missing at B")
    a.engine.begin_transfer("B")

    for _ in range(25):
        cluster.settle(1)

    assert a.engine.is_leader()
    assert not a.engine.is_transferring()
    a.propose("again")


def test_timeout_now_is_ignored_unless_from_the_current_leader(cluster, a):
    b = cluster["B"]

    b.engine.deliver("C", TimeoutNow(a.engine.term()))
    b.receive("A", TimeoutNow(a.engine.term() - 1))

    assert b.engine.term() == a.engine.term()


def test_a_learner_does_not_take_over(cluster, a):
    d = add_learner(cluster, a, "D")
    cluster.settle()

    d.receive("A", TimeoutNow(a.engine.term()))

    assert d.engine.term() == a.engine.term()


@pytest.mark.parametrize("name", ["A", "D", "L"])
def test_leadership_goes_to_another_voter_only(name, cluster, a):
    add_learner(cluster, a, "L")
    cluster.settle()

    with pytest.raises(RequestError):
        a.engine.begin_transfer(name)


def test_the_best_successor_is_the_reachable_voter_with_the_longest_log(cluster, a):
    cluster.disconnect("A", "B")
    a.propose("C has it")
    cluster.settle(2)
    assert a.engine.best_successor() == "C"


@pytest.mark.parametrize(("gone", "left"), [("B", "C"), ("C", "B")])
def test_a_voter_that_has_just_exited_is_no_successor(cluster, a, gone, left):
    cluster.kill(gone)
    assert a.engine.best_successor() == left

    cluster.kill(left)
    assert a.engine.best_successor() is None


@pytest.mark.parametrize(("gone", "goes_on"), [("B", False), ("C", True)])
def test_a_transfer_ends_at_once_if_its_target_exits(cluster, a, gone, goes_on):
    a.engine.begin_transfer("B")
    a.step()

    cluster.kill(gone)

    assert a.engine.is_transferring() is goes_on


# Linearizable reads


def begin_read(server):
    found = []
    server.engine.begin_read(found.append)
    return found


def test_a_read_is_confirmed_by_a_majority_that_answers_after_it(cluster, a):
    index = a.propose("acknowledged")
    cluster.settle()

    found = begin_read(a)
    a.step()
    assert found == []
    cluster.exchange("A", "B")

    assert found
    assert found[0] >= index


def test_a_reply_to_an_earlier_heartbeat_confirms_no_read(cluster, a):
    """r1: whoever answered before the read may have voted for another since."""
    cluster.beat(a)
    cluster.deliver("A", "B")
    cluster.deliver("A", "C")

    found = begin_read(a)
    cluster.deliver("B", "A")
    cluster.deliver("C", "A")

    assert found == []


def test_a_leader_that_is_cut_off_confirms_no_read(cluster, a):
    cluster.isolate("A")

    found = begin_read(a)
    for _ in range(15):
        cluster.beat(a)

    assert found == [None]
    assert not a.engine.is_leader()


def test_a_new_leader_confirms_no_read_before_its_own_entry_is_applied(cluster):
    """r3: it does not know yet what was committed before it."""
    a = cluster["A"]
    a.campaign()
    cluster.exchange("A", "B")
    assert a.engine.is_leader()

    assert begin_read(a) == [None]


def test_a_single_server_confirms_a_read_at_once():
    cluster = HandCluster("A")
    a = cluster["A"]
    a.step()
    a.step()

    found = begin_read(a)
    a.step()

    assert found == [a.engine.commit_index()]


def test_a_read_index_round_does_not_wait_for_a_followers_sync(cluster, a):
    """Entries that are not durable at a follower yet do not hold up its answer."""
    b = cluster["B"]
    a.propose("not synced at B")
    a.step()
    b.engine.deliver("A", cluster.links["A", "B"].popleft())
    b.tick()
    assert cluster.waiting("B", "A") == []

    begin_read(a)
    a.step()
    message = cluster.links["A", "B"].popleft()
    b.engine.deliver("A", message)
    b.tick()

    assert isinstance(message, AppendEntries)
    assert message.entries == ()
    assert len(cluster.waiting("B", "A")) == 1


# Followers that the log cannot help


def test_a_follower_behind_the_compacted_log_needs_a_snapshot_and_gets_heartbeats(
    cluster, a
):
    cluster.isolate("C")
    for number in range(10):
        a.propose(f"v{number}")
    cluster.settle(3)
    a.journal.shorten(a.engine.commit_index())
    cluster.connect("A", "C")
    cluster.settle(3)

    assert "C" in a.needed_snapshots
    c = cluster["C"]
    assert c.journal.last_index() < a.journal.base_index()
    assert c.engine.leader_id() == "A"
    follower = a.engine.follower("C")
    assert follower[1] < TIMEOUTS.election_s_min


def test_replication_resumes_after_a_snapshot_install(cluster, a):
    cluster.disconnect("A", "C")
    for number in range(10):
        a.propose(f"v{number}")
    cluster.settle(3)
    snapshot_index = a.engine.commit_index()
    a.journal.shorten(snapshot_index + 1)
    cluster.connect("A", "C")
    cluster.settle(2)

    c = cluster["C"]
    c.journal.reset_to(
        type(a.journal._base)(snapshot_index, a.journal.term_at(snapshot_index))
    )
    c.engine.adopt_snapshot(snapshot_index, 1, initial_configuration(cluster.formation))
    a.engine.on_installed("C", snapshot_index)
    index = a.propose("behind")
    cluster.settle()

    assert c.engine.commit_index() >= index
    assert [entry.index for entry in c.applied if entry.index > snapshot_index]
    assert b"\x00behind" in c.bodies()


def chunk_of(leader, term=None):
    return SnapshotChunk(term or leader.engine.term(), 1, 9, 1, 100, 0, b"x")


def test_a_snapshot_reply_counts_as_contact_with_the_follower(cluster, a):
    """g4: stock takes a follower that installs one for dead."""
    cluster.clock.now_s += 0.5

    a.engine.deliver("B", SnapshotReply(a.engine.term(), 1, 9, 1, False))
    a.tick()

    follower = a.engine.follower("B")
    assert follower[1] == 0.0
    assert a.snapshot_replies


def test_a_snapshot_chunk_counts_as_leader_contact_unless_its_term_is_stale(cluster, a):
    b = cluster["B"]
    cluster.clock.now_s += 0.9
    b.receive("A", chunk_of(a))
    assert b.chunks
    cluster.clock.now_s += 0.9
    assert b.engine.hears_a_leader()

    b.chunks.clear()
    b.receive("C", chunk_of(a, term=a.engine.term() - 1))
    assert b.chunks == []
    assert cluster.waiting("B", "C")[-1].term == b.engine.term()


def test_a_snapshot_message_moves_no_index(cluster, a):
    """s1: stock commits the follower's own tail with it (F2)."""
    cluster.isolate("A")
    a.propose("own tail")
    a.step()
    commit_before, last_before = a.engine.commit_index(), a.journal.last_index()

    newer = SnapshotChunk(a.engine.term() + 1, 1, 99, 1, 100, 0, b"x")
    a.receive("B", newer)

    assert a.engine.commit_index() == commit_before
    assert a.journal.last_index() == last_before
    assert b"\x00own tail" not in a.bodies()


def test_two_leaders_in_one_term_stop_a_server_that_is_sent_a_snapshot(cluster, a):
    a.engine.deliver("B", chunk_of(a))

    with pytest.raises(JournalError, match="as we do"):
        a.tick()
