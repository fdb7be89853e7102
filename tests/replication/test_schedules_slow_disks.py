"""Tests that disks which hang for longer than an election takes may delay writes, but
do no other harm.
"""

import asyncio

import pytest

from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.model.node import NodeKey
from nodestate.model.outcome import Accepted
from nodestate.raft import core
from nodestate.raft.core import DISK_TIMEOUTS_MAX
from nodestate.raft.messages import TOO_MUCH_UNCOMMITTED, RequestVote
from tests.replication.clusters import leader_of, register, until, with_cluster
from tests.replication.fakes import TIMEOUTS, HandCluster

HANG_S = 5.0


def beat_without_disks(cluster, leader, followers, count):
    """Deliver a leader's heartbeats, and the answers, while no follower can sync."""
    for _ in range(count):
        cluster.beat(leader)
        for name in followers:
            follower = cluster[name]
            while cluster.links[leader.name, name]:
                follower.engine.deliver(
                    leader.name, cluster.links[leader.name, name].popleft()
                )
            follower.tick()
            cluster.deliver(name, leader.name)


def test_a_leader_whose_followers_disks_hang_stays_leader_and_commits_nothing(
    cluster, a
):
    term, index = a.engine.term(), a.propose("v0")
    seconds = 3 * TIMEOUTS.election_s_max

    for number in range(1, 4):
        beat_without_disks(cluster, a, "BC", int(seconds / 3 / TIMEOUTS.heartbeat_s))
        a.propose(f"v{number}")

    assert a.engine.is_leader()
    assert a.engine.last_contact_s() == 0.0
    assert a.engine.commit_index() < index
    for name in "BC":
        assert cluster[name].engine.leader_id() == "A"
        assert cluster[name].engine.term() == term
        assert a.match_index(name) < index
    cluster.settle()
    assert [len(cluster[name].bodies()) for name in "ABC"] == [4, 4, 4]


def test_heartbeat_replies_do_not_pile_up_behind_a_disk_that_hangs(cluster, a):
    """But for those that acknowledge entries: each of these is sent once."""
    a.propose("v")

    beat_without_disks(cluster, a, "BC", 50)

    for name in "BC":
        assert len(cluster[name].engine._outbox._held) == 1


def test_reads_are_confirmed_while_disks_hang(cluster, a):
    committed = a.engine.commit_index()
    a.propose("v")
    beat_without_disks(cluster, a, "BC", 3)
    confirmed = []

    a.engine.begin_read(confirmed.append)
    a.step()
    beat_without_disks(cluster, a, "BC", 1)

    assert confirmed == [committed]


def test_a_follower_does_not_answer_until_its_new_term_is_durable(cluster):
    """Else a follower could confirm a leader and then forget that it had."""
    cluster.isolate("C")
    a = cluster.elect("A")
    cluster.connect("A", "C")

    beat_without_disks(cluster, a, "C", 5)

    assert cluster["C"].engine.term() == a.engine.term()
    _, silence_s = a.engine.follower("C") or (0, 0.0)
    assert silence_s > 4 * TIMEOUTS.heartbeat_s
    cluster["C"].sync()
    cluster.deliver("C", "A")
    assert a.engine.follower("C") == (a.match_index("C"), 0.0)


@pytest.mark.slow
@pytest.mark.parametrize("is_leader_among_them", [True, False])
@with_cluster()
async def test_only_writes_wait_when_two_of_three_disks_hang(
    is_leader_among_them, cluster, leader, follower
):
    others = {s.server_id for s in cluster.servers.values()}
    others.discard(leader.server_id)
    hanging = {leader.server_id, follower.server_id}
    if not is_leader_among_them:
        hanging = others
    written = await register(leader, "before", deadline_s=1.0)
    status, servers = leader.replica.status(), cluster.servers.values()

    for name in hanging:
        cluster.delays[name].extra_s = HANG_S
    began_s = cluster.loop.time()
    writing = [
        asyncio.create_task(
            register(server, f"of {server.server_id}", deadline_s=4 * HANG_S)
        )
        for server in servers
    ]
    with pytest.raises(OutcomeUnknownError):
        await register(leader, "impatient", deadline_s=HANG_S / 2)
    for server in servers:
        index = await server.replica.wait_until_linearizable(deadline_s=0.5)
        assert index >= written.index
        assert server.replica.state().node(NodeKey("before")) is not None
        assert server.replica.status().last_contact_s < 0.5
    assert not any(task.done() for task in writing)
    for name in hanging:
        cluster.delays[name].extra_s = 0.0

    outcomes = await asyncio.gather(*writing)
    assert all(isinstance(outcome, Accepted) for outcome in outcomes)
    assert cluster.loop.time() - began_s >= HANG_S
    assert leader.replica.status().term == status.term
    assert leader.replica.status().is_leader
    assert not cluster.judge.violations


def test_a_leader_refuses_proposals_over_the_limit_of_uncommitted_bytes(
    monkeypatch,
):
    """Callers give up, and ask again: what they have asked before is in the log still."""
    monkeypatch.setattr(core, "UNCOMMITTED_BYTES_MAX", 10_000)
    cluster = HandCluster()
    a = cluster.elect("A")

    def propose_until_refused():
        for number in range(1000):
            try:
                a.propose(f"v{number}", size=1000)
            except NoLeaderError:
                return number
            beat_without_disks(cluster, a, "BC", 1)
        raise AssertionError("it takes whatever comes")

    assert propose_until_refused() == 10
    with pytest.raises(NoLeaderError, match=TOO_MUCH_UNCOMMITTED):
        a.propose("more")
    cluster.settle()
    assert propose_until_refused() == 10
    cluster.settle()
    for number in range(50):
        a.propose(f"w{number}", size=1000)
        cluster.settle(rounds=2)
    assert len(a.bodies()) == 70


@pytest.mark.slow
@with_cluster()
async def test_writes_over_the_uncommitted_limit_wait_and_are_applied_once(
    monkeypatch, cluster, follower
):
    monkeypatch.setattr(core, "UNCOMMITTED_BYTES_MAX", 1)

    for delay in cluster.delays.values():
        delay.extra_s = 1.0
    outcomes = await asyncio.gather(
        *(
            register(server, deadline_s=60.0)
            for server in (cluster.leader(), follower) * 3
        )
    )
    assert all(isinstance(outcome, Accepted) for outcome in outcomes)
    assert len({outcome.index for outcome in outcomes}) == 6
    assert not cluster.judge.violations


@pytest.mark.slow
@pytest.mark.parametrize("sync_s", [0.6, 2.0])
@with_cluster()
async def test_a_leader_is_elected_with_disks_slower_than_the_election_timeout(
    sync_s, cluster
):
    dead = await leader_of(cluster)
    term = dead.replica.status().term
    for delay in cluster.delays.values():
        delay.extra_s = sync_s
    cluster.kill(dead.server_id, has_power_loss=False)

    # A vote, an answer and an entry, and the time to miss the leader.
    await until(lambda: cluster.leader() is not None, 4 * sync_s + 2.0)

    assert cluster.leader().replica.status().term == term + 1
    assert not cluster.judge.violations


def test_a_server_whose_disk_hangs_starts_no_election_and_knows_no_leader(cluster):
    a, b = cluster.elect("A"), cluster["B"]
    cluster.disconnect("A", "B")
    b.engine.deliver("C", RequestVote(a.engine.term() + 1, 99, 9, is_transfer=True))
    b.tick()
    term = b.engine.term()

    for _ in range(10):
        cluster.clock.now_s += TIMEOUTS.election_s_max
        b.tick()
    assert (b.engine.term(), b.engine.leader_id()) == (term, None)
    assert cluster.waiting("B", "C") == []

    b.sync()
    b.tick()
    (vote,) = cluster.waiting("B", "C")
    assert vote.is_granted
    # It hung for 20 s, and may be fast now: not as long again is waited.
    cluster.clock.now_s += (DISK_TIMEOUTS_MAX + 1) * TIMEOUTS.election_s_max
    b.tick()
    assert len(cluster.waiting("B", "C")) == 2  # it asks whether it could win


@pytest.mark.slow
@with_cluster()
async def test_one_hanging_disk_of_three_delays_no_write(cluster, leader):
    """Not even if it is the leader's: the others are a majority."""

    for hanging in cluster.servers:
        cluster.delays[hanging].extra_s = HANG_S
        began_s = cluster.loop.time()
        for server in cluster.servers.values():
            outcome = await register(server, deadline_s=1.0)
            assert isinstance(outcome, Accepted)
        assert cluster.loop.time() - began_s < HANG_S / 5
        cluster.delays[hanging].extra_s = 0.0
        # What it has begun to sync takes as long as it takes.
        await asyncio.sleep(2 * HANG_S)
    assert cluster.leader() is leader
