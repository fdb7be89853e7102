"""Tests a follower's linearizable read: when the leader needs no round, and slow or lost leaders."""

import asyncio

import pytest

from nodestate.raft.messages import PeerRequest
from nodestate.replication.leader_calls import ANSWER_S_MIN, READ_INDEX
from tests.replication.clusters import isolate, register, with_cluster
from tests.replication.fakes import HandCluster


def test_a_voter_in_the_leaders_term_gets_the_commit_index_without_a_round(cluster, a):
    index = a.propose("acknowledged")
    cluster.settle()

    assert a.engine.read_index_for("B", a.engine.term()) == index


@pytest.mark.parametrize("step", [-1, 1])
def test_an_asker_in_another_term_confirms_no_leader(a, step):
    assert a.engine.read_index_for("B", a.engine.term() + step) is None


def test_a_follower_gives_no_read_index(cluster, a):
    assert cluster["B"].engine.read_index_for("C", a.engine.term()) is None


def test_a_new_leader_gives_no_read_index_before_its_own_entry_is_applied(cluster):
    a = cluster["A"]
    a.campaign()
    cluster.exchange("A", "B")
    assert a.engine.is_leader()

    assert a.engine.read_index_for("B", a.engine.term()) is None


def test_an_asker_without_a_vote_confirms_no_leader(a):
    assert a.engine.read_index_for("D", a.engine.term()) is None


def test_a_leader_that_is_removing_itself_does_not_count_itself(a):
    a.engine.propose_members(a.engine.configuration().without("A"))

    assert a.engine.read_index_for("B", a.engine.term()) is None


def test_two_of_five_voters_are_no_majority():
    a = HandCluster("ABCDE").elect("A")

    assert a.engine.read_index_for("B", a.engine.term()) is None


def count_rounds(leader):
    rounds, begin_read = [], leader.replica.engine.begin_read

    def counting(done):
        rounds.append(done)
        begin_read(done)

    leader.replica.engine.begin_read = counting
    return rounds


@with_cluster()
async def test_a_followers_read_takes_no_round_and_shows_the_last_write(
    leader, follower
):
    rounds = count_rounds(leader)
    written = await register(leader)

    await follower.replica.wait_until_linearizable(deadline_s=1.0)

    assert follower.replica.applied_index() >= written.index
    assert rounds == []


@with_cluster()
async def test_an_asker_with_another_data_directory_gets_a_round(leader, follower):
    rounds = count_rounds(leader)
    leader.replica.peers._callers[follower.server_id] = "another incarnation"
    term = leader.replica.status().term.to_bytes(8, "big")

    leader.replica.on_message(follower.server_id, PeerRequest(1, term, READ_INDEX))
    await asyncio.sleep(0.1)

    assert len(rounds) == 1


@with_cluster()
async def test_a_read_that_joins_a_round_is_sent_with_the_term_as_of_its_joining(
    follower,
):
    replica, sent = follower.replica, []

    async def note(body, **_):
        sent.append(int.from_bytes(body, "big"))
        return bytes(8)

    replica.peer_requests.ask_leader = note
    first = asyncio.create_task(replica.wait_until_linearizable(deadline_s=1.0))
    await asyncio.sleep(0)  # the round is due, and has not begun
    term = replica.engine.term() + 1
    replica.engine._follow(term, None)

    await asyncio.gather(first, replica.wait_until_linearizable(deadline_s=1.0))

    assert set(sent) == {term}


@with_cluster(election_timeout_s_min=0.3, election_timeout_s_max=0.4)
async def test_a_read_does_not_wait_for_a_leader_that_has_been_replaced(
    cluster, leader, follower
):
    isolate(cluster, leader)
    began_s = follower.clock.monotonic_s()

    await follower.replica.wait_until_linearizable(deadline_s=4.0)

    assert follower.clock.monotonic_s() - began_s < ANSWER_S_MIN


@with_cluster(election_timeout_s_min=3.0, election_timeout_s_max=4.0)
async def test_a_follower_behind_a_slow_network_still_reads(cluster, leader, follower):
    cluster.network.slow(leader.server_id, follower.server_id, 1.2 * ANSWER_S_MIN)
    await asyncio.sleep(2)
    written = await register(leader)

    assert (
        await follower.replica.wait_until_linearizable(deadline_s=4.0) >= written.index
    )
