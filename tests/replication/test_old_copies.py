"""Tests a follower whose disk was reset to an older copy, as by the rollback of a
virtual machine.
"""

import pytest

from cluster.checkers.raft import MEMORY
from nodestate.fsm.snapshot import encode_pieces
from nodestate.raft.core import ENTRIES_LOST
from tests.replication.clusters import (
    in_virtual_time,
    leader_of,
    register,
    running,
    until,
)
from tests.replication.fakes import HandCluster

COMPACTING = {"snapshot_entries": 4, "snapshot_tail_entries": 1}


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, COMPACTING], ids=["log", "snapshot"])
@in_virtual_time
async def test_the_follower_catches_up_under_the_same_leader(settings):
    async with running(**settings) as cluster:
        leader = await leader_of(cluster)
        engine = leader.replica.engine
        term = engine.term()
        name, other = (one for one in cluster.configs if one != leader.server_id)
        disk = cluster.disks[name]
        cluster.kill(name, has_power_loss=False)
        copy = {file: disk.read_file(file) for file in disk.names()}
        await cluster.start(name)
        for number in range(20):
            await register(leader, f"n{number}")
        committed = engine.commit_index()
        await until(lambda: engine.follower(name)[0] == committed)
        cluster.kill(name, has_power_loss=False)
        cluster.wipe(name)
        for file, content in copy.items():
            disk.put_file(file, content)
        cluster.judge.counts.clear()

        follower = await cluster.start(name)
        await until(lambda: follower.replica.applied_index() == committed)
        cluster.kill(other, has_power_loss=False)
        await register(leader, "last")
        await until(lambda: follower.replica.applied_index() == committed + 1)

        assert (engine.term(), engine.is_leader()) == (term, True)
        assert list(encode_pieces(follower.replica.state())) == list(
            encode_pieces(leader.replica.state())
        )
        assert bool(cluster.judge.counts["snapshots installed"]) == bool(settings)
        forgotten = [x.text for x in cluster.judge.violations if x.promise == MEMORY]
        assert forgotten == [f"{name} had acknowledged {committed}, and lacks it"]


def put_back_until_noticed(cluster, copy):
    """Give B an old journal, with no disconnect. The leader A notices, and B still lags."""
    cluster.restart("B", copy)
    cluster.beat(cluster["A"])
    cluster.exchange("A", "B")  # B rejects the heartbeat
    cluster.exchange("A", "B")  # B rejects the probe
    assert cluster["A"].match_index("B") == 0


def test_the_commit_index_stays_though_no_majority_has_the_entry_any_more(cluster):
    a = cluster.elect("A")
    copy = cluster["B"].journal.after_crash()
    cluster.isolate("C")
    committed = a.propose("first")
    cluster.settle()

    put_back_until_noticed(cluster, copy)
    last = a.propose("second")
    a.step()
    assert a.engine.commit_index() == committed

    cluster.settle()
    assert a.engine.commit_index() == last
    assert cluster["B"].bodies() == a.bodies()
    assert a.logger.lines.count(ENTRIES_LOST) == 1


def test_an_entry_that_is_known_to_be_lost_does_not_count_towards_a_majority():
    cluster = HandCluster("ABCDE")
    a = cluster.elect("A")
    copy = cluster["B"].journal.after_crash()
    index = a.propose("first")
    a.step()
    cluster.exchange("A", "B")
    assert a.match_index("B") == index

    put_back_until_noticed(cluster, copy)
    cluster.exchange("A", "C")
    assert (a.match_index("C"), a.engine.commit_index()) == (index, index - 1)

    cluster.exchange("A", "B")
    assert a.engine.commit_index() == index
