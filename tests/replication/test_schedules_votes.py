"""Tests votes and elections under fixed orders of events.

Among them are the schedules c1, d1 (in memory), f1, r3, r4 and k1 of our audit of PySyncObj.
`SCHEDULES` in `faults.py` shortens their labels: c1.2 is c2 there, and k1.10 is k10.
"""

import pytest
from msgspec.structs import replace

from nodestate.errors import JournalError, NoLeaderError, RequestError
from nodestate.interfaces import Role
from nodestate.raft import entries
from nodestate.raft.messages import AppendEntries, AppendReply, RequestVote, VoteReply
from nodestate.storage.records import Entry
from tests.replication.fakes import TIMEOUTS, HandCluster


def granted(request):
    """Return the vote of a server that has never known a leader."""
    return VoteReply(
        request.term, True, incarnation=request.incarnation, reports_outage=True
    )


def test_one_vote_delivered_twice_elects_nobody():
    """c1.1: votes are counted by member."""
    cluster = HandCluster("ABCDE")
    a = cluster["A"]
    a.campaign()
    cluster.deliver("A", "B")
    (vote,) = cluster.waiting("B", "A")

    a.engine.deliver("B", vote)
    a.receive("B", vote)

    assert a.engine.role() is Role.CANDIDATE


def test_a_vote_of_a_stranger_counts_for_nothing(cluster):
    """c1.2."""
    a = cluster["A"]
    a.campaign()

    a.receive("0", VoteReply(a.engine.term(), True))

    assert a.engine.role() is Role.CANDIDATE


@pytest.mark.parametrize("is_pre_vote", [False, True])
def test_a_vote_for_another_incarnation_of_the_candidate_is_ignored(
    is_pre_vote, cluster
):
    """It was given while that one was connected, and sent once it was durable."""
    a, b = cluster["A"], cluster["B"]
    if is_pre_vote:
        a.engine._stand()
    else:
        a.engine.campaign_at_once()
    a.step()
    (request,) = cluster.waiting("A", "B")
    term = a.engine.term()

    b.receive("A", replace(request, incarnation="another"))
    cluster.deliver("B", "A")

    assert a.engine.role() is (Role.FOLLOWER if is_pre_vote else Role.CANDIDATE)
    assert a.engine.term() == term
    b.receive("A", request)
    cluster.deliver("B", "A")
    assert a.engine.role() is (Role.CANDIDATE if is_pre_vote else Role.LEADER)


def test_term_and_vote_are_durable_before_they_are_sent(cluster):
    """c1.3: neither the request nor the answer leaves before the sync."""
    a, b = cluster["A"], cluster["B"]
    a.engine.campaign_at_once()
    a.tick()
    assert cluster.waiting("A", "B") == []
    a.sync()
    (request,) = cluster.waiting("A", "B")

    b.engine.deliver("A", request)
    b.tick()
    assert cluster.waiting("B", "A") == []
    b.sync()
    assert cluster.waiting("B", "A") == [granted(request)]


def test_a_vote_survives_a_crash(cluster):
    """c1.4: after a restart nobody else gets the vote of that term."""
    a, c = cluster["A"], cluster["C"]
    a.campaign()
    cluster.deliver("A", "B")
    cluster.kill("B")
    b = cluster.restart("B", cluster.killed.journal.after_crash())

    end = c.journal
    request = RequestVote(
        a.engine.term(), end.last_index(), end.last_term(), is_transfer=True
    )
    b.receive("C", request)

    assert cluster.waiting("B", "C") == [VoteReply(a.engine.term(), False)]


def test_a_vote_that_was_not_synced_is_forgotten_after_a_crash(cluster):
    a, b = cluster["A"], cluster["B"]
    a.campaign()
    (request,) = cluster.waiting("A", "B")
    b.engine.deliver("A", request)
    b.tick()

    cluster.kill("B")
    b = cluster.restart("B", cluster.killed.journal.after_crash())

    assert b.engine.term() == 1
    assert b.journal.voted_for() is None


def test_a_leader_steps_down_on_a_reply_with_a_higher_term(cluster, a):
    """c1.5: a message of a lower term is answered with the higher one."""
    b = cluster["B"]
    b.journal.set_hard_state(9, None)
    b.engine._follow(9, None)
    b.step()

    cluster.beat(a)
    cluster.exchange("A", "B")

    assert a.engine.role() is Role.FOLLOWER
    assert a.engine.term() == 9


def test_a_vote_is_granted_again_to_the_same_candidate(cluster):
    """c1.6: the first answer may have been lost."""
    a = cluster["A"]
    a.campaign()
    (request,) = cluster.waiting("A", "B")
    cluster.deliver("A", "B")
    cluster.drop("B", "A")

    cluster["B"].receive("A", request)

    assert cluster.waiting("B", "A") == [granted(request)]


def test_a_server_that_was_cut_off_deposes_nobody_on_its_return(cluster, a):
    """f1: it asks first, and the others hear their leader."""
    cluster.isolate("C")
    c, term = cluster["C"], a.engine.term()
    for _ in range(40):
        cluster.clock.now_s += TIMEOUTS.heartbeat_s
        for server in (a, cluster["B"], c):
            server.step()
        cluster.exchange("A", "B")
    assert c.engine.leader_id() is None

    cluster.connect("B", "C")
    cluster.clock.now_s += 0.01
    c.engine._stand()
    c.step()
    cluster.settle()
    cluster.connect("A", "C")
    cluster.settle()

    assert a.engine.is_leader()
    assert a.engine.term() == term
    assert c.engine.leader_id() == "A"


def test_a_vote_request_is_ignored_while_a_leader_is_heard(cluster, a):
    b, term = cluster["B"], a.engine.term()

    for server in (a, b):
        server.receive("C", RequestVote(term + 5, 99, term))

    assert a.engine.is_leader()
    assert b.engine.term() == term


def test_a_leader_without_a_majority_steps_down(cluster, a):
    """f1.2: within an election timeout, and takes no proposals any more."""
    cluster.isolate("A")

    cluster.clock.now_s += TIMEOUTS.election_s_min
    a.step()
    assert a.engine.is_leader()
    cluster.clock.now_s += TIMEOUTS.heartbeat_s / 4
    a.step()

    assert a.engine.role() is Role.FOLLOWER
    assert a.engine.leader_id() is None
    with pytest.raises(NoLeaderError, match=r"^No cluster leader$"):
        a.propose("late")


def test_a_leader_says_how_long_it_has_not_heard_of_a_majority(cluster, a):
    assert a.engine.last_contact_s() == 0.0
    assert cluster["B"].engine.last_contact_s() is not None

    cluster.clock.now_s += 0.5
    assert a.engine.last_contact_s() == pytest.approx(0.5, abs=0.2)


def test_a_leader_that_stepped_down_still_knows_when_it_heard_of_a_majority(cluster, a):

    for _ in range(2):
        cluster.clock.now_s += TIMEOUTS.election_s_min
        a.step()

    assert a.engine.role() is not Role.LEADER
    silence_s = 2 * TIMEOUTS.election_s_min
    assert a.engine.last_contact_s() == pytest.approx(silence_s, abs=0.2)


# How old what a server has may be. Messages wait in a link while their receiver stands still.


def test_a_frozen_leader_does_not_count_delayed_replies_as_fresh_contact(cluster, a):
    cluster.beat(a)
    for follower in "BC":
        cluster.deliver("A", follower)
    assert a.engine.surely_leads()

    cluster.clock.now_s += 16
    for follower in "BC":
        assert cluster.waiting(follower, "A")
        cluster.deliver(follower, "A")

    assert not a.engine.surely_leads()
    assert a.engine.state_age_s() >= 16


@pytest.mark.parametrize("frozen", ["A", "C"], ids=["led", "followed"])
def test_a_frozen_server_does_not_count_delayed_heartbeats_as_fresh_contact(
    frozen, cluster
):
    cluster.elect("A")
    leader = cluster["B"]
    leader.campaign()
    running = "AC".replace(frozen, "")
    for _ in range(160):
        cluster.exchange("B", running)
        cluster.beat(leader)
    server = cluster[frozen]
    assert cluster.waiting("B", frozen)

    cluster.deliver("B", frozen)
    assert server.engine.leader_id() == "B"
    assert server.engine.state_age_s() >= 16
    assert server.engine.last_contact_s() >= 16

    cluster.settle()
    assert server.engine.state_age_s() <= 3 * TIMEOUTS.heartbeat_s


def test_the_state_age_of_a_lagging_follower_grows_despite_heartbeats(cluster):
    """It hears its leader, but is sent no entries: they are in a snapshot only."""
    a, b = cluster.elect("A"), cluster["B"]
    cluster.disconnect("A", "B")
    a.propose("missed")
    a.propose("kept")
    cluster.settle()
    a.journal.shorten(a.journal.last_index())
    cluster.connect("A", "B")

    for _ in range(5):
        cluster.settle()

    assert b.engine.last_contact_s() <= 3 * TIMEOUTS.heartbeat_s
    assert b.engine.state_age_s() >= 5


def test_a_new_leader_keeps_its_state_age_until_an_entry_of_its_term_is_applied(
    cluster,
):
    """What the last one had acknowledged may be in its log, and not be applied yet."""
    cluster.elect("A")
    b = cluster["B"]
    cluster.clock.now_s += 1.5
    b.campaign()
    cluster.exchange("B", "C")

    assert b.engine.is_leader()
    assert not b.engine.surely_leads()
    assert b.engine.state_age_s() >= 1.5
    cluster.settle()
    assert b.engine.surely_leads()
    assert b.engine.state_age_s() == 0.0


def test_a_followers_state_age_grows_under_a_leader_without_a_quorum():
    cluster = HandCluster("ABCDE")
    a, b = cluster.elect("A"), cluster["B"]
    for other in "CDE":
        cluster.disconnect("A", other)
        cluster.disconnect("B", other)
    ages_s = []
    for _ in range(30):
        cluster.beat(a)
        cluster.exchange("A", "B")
        ages_s.append(b.engine.state_age_s())

    assert not a.engine.is_leader()
    assert ages_s[-1] >= 30 * TIMEOUTS.heartbeat_s - TIMEOUTS.election_s_min


def test_followers_elect_a_new_leader_when_the_leader_dies(cluster, a):
    a.propose("kept")
    cluster.settle()
    cluster.kill("A")

    for _ in range(60):
        cluster.clock.now_s += 0.05
        cluster.settle(rounds=1)

    leaders = [s for s in cluster.servers.values() if s.engine.is_leader()]
    assert len(leaders) == 1
    assert all(s.bodies() == [b"\x00kept"] for s in cluster.servers.values())


def test_one_server_alone_leads_once_its_vote_is_durable():
    cluster = HandCluster("A")
    a = cluster["A"]
    cluster.clock.now_s += TIMEOUTS.election_s_max
    a.tick()
    assert not a.engine.is_leader()
    a.step()
    a.step()

    assert a.engine.is_ready_to_lead()
    index = a.propose("v")
    a.tick()
    assert a.engine.commit_index() < index  # it is not on disk yet
    a.sync()
    a.tick()
    assert a.bodies() == [b"\x00v"]


def test_a_new_leader_is_not_ready_before_its_own_entry_is_applied(cluster, a):
    """r3: after a restart of all, a leader is behind what was acknowledged."""
    for number in range(5):
        a.propose(f"v{number}")
    cluster.settle()
    journals = {}
    for name in "ABC":
        cluster.kill(name)
        journals[name] = cluster.killed.journal.after_crash()
    for name in "ABC":
        cluster.restart(name, journals[name])
    a, b = cluster["A"], cluster["B"]

    a.campaign()
    cluster.exchange("A", "B")

    assert a.engine.is_leader()
    assert not a.engine.is_ready_to_lead()
    assert not a.engine.is_caught_up()
    cluster.deliver("A", "B")
    assert not b.engine.is_caught_up()
    cluster.settle()
    assert a.engine.is_ready_to_lead()
    assert all(s.engine.is_caught_up() for s in cluster.servers.values())
    assert all(len(s.bodies()) == 5 for s in cluster.servers.values())


def test_nothing_is_acknowledged_before_it_is_durable(cluster, a):
    """d1: a follower's word, and the leader's own count."""
    b = cluster["B"]
    index = a.propose("v")
    a.tick()
    (message,) = cluster.waiting("A", "B")
    b.engine.deliver("A", message)
    b.tick()

    assert cluster.waiting("B", "A") == []
    b.sync()
    cluster.deliver("B", "A")  # the leader syncs here, too
    assert a.engine.commit_index() == index


def test_a_leader_does_not_count_its_own_unsynced_entries_toward_a_commit(cluster, a):
    index = a.propose("v")
    a.tick()
    cluster.deliver("A", "B")
    for message in cluster.waiting("B", "A"):
        a.engine.deliver("B", message)
    a.tick()
    assert a.match_index("B") == index
    assert a.engine.commit_index() < index

    a.sync()
    a.tick()
    assert a.engine.commit_index() == index


def test_a_delayed_append_does_not_truncate_the_log(cluster, a):
    """r4."""
    a.propose("first")
    a.step()
    (old,) = [m for m in cluster.waiting("A", "B") if m.entries]
    for number in range(5):
        a.propose(f"v{number}")
    cluster.settle()
    b = cluster["B"]
    terms = b.terms()

    b.receive("A", old)

    assert b.terms() == terms


@pytest.mark.parametrize(
    "reply",
    [
        AppendReply(2, 1, True, 999_999_999, 0, 0),
        AppendReply(2, 999_999, True, 2, 0, 0),
        AppendReply(2, 1, False, 0, 999_999_999, 999_999_999),
        AppendReply(2, 1, False, 0, 0, 0),
    ],
)
def test_a_forged_reply_moves_no_index_out_of_bounds(reply, cluster, a):
    """k1.11."""
    commit_index = a.engine.commit_index()

    a.receive("B", reply)

    assert a.match_index("B") <= a.journal.last_index()
    assert a.engine.commit_index() == commit_index
    cluster.settle()
    assert a.engine.is_leader()


@pytest.mark.parametrize(
    "message",
    [
        AppendEntries(2, 2, 2, 0, 1, (Entry(b"\x01", 5, 2),)),
        AppendEntries(2, 2, 2, 0, 1, (Entry(b"\x01", 3, 9),)),
        AppendEntries(2, 2, 2, 0, 1, (Entry(b"\x01", 3, 2), Entry(b"\x01", 4, 1))),
    ],
)
def test_malformed_entries_are_dropped(message, cluster):
    """k1.10."""
    cluster.elect("A")
    b = cluster["B"]
    terms = b.terms()

    b.receive("A", message)

    assert b.terms() == terms
    assert "message from leader malformed" in b.logger.lines


def test_two_leaders_in_one_term_stop_the_server(cluster, a):
    a.engine.deliver("B", AppendEntries(a.engine.term(), 1, 1, 0, 1, ()))

    with pytest.raises(JournalError, match="B leads in term 2, as we do"):
        a.tick()


def test_a_committed_entry_is_never_truncated(cluster):
    cluster.elect("A")
    b = cluster["B"]
    b.engine.deliver("C", AppendEntries(7, 1, 1, 0, 1, (Entry(b"\x01", 2, 7),)))

    with pytest.raises(JournalError, match="holds another entry 2"):
        b.tick()


def test_an_entry_over_the_size_limit_is_refused(cluster, a):
    last_index = a.journal.last_index()
    a.engine.propose(bytes(entries.BODY_BYTES_MAX))

    with pytest.raises(RequestError, match="limit is"):
        a.engine.propose(bytes(entries.BODY_BYTES_MAX + 1))
    assert a.journal.last_index() == last_index + 1


def test_servers_that_start_together_wait_for_no_election_timeout(cluster):
    cluster.settle()

    cluster.clock.now_s += 2 * TIMEOUTS.heartbeat_s
    cluster.settle()

    assert [cluster[name].engine.role() for name in "ABC"] == [
        Role.LEADER,
        Role.FOLLOWER,
        Role.FOLLOWER,
    ]


def test_no_early_election_starts_while_a_voter_is_missing(cluster):
    cluster.kill("C")
    cluster.settle()

    cluster.clock.now_s += TIMEOUTS.election_s_min - TIMEOUTS.heartbeat_s
    cluster.settle()

    assert [cluster[name].engine.term() for name in "AB"] == [1, 1]
