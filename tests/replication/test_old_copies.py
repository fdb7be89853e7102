"""A follower whose disk was put back to an older copy, as by the rollback of a virtual machine."""

import pytest

from cluster.checkers.raft import MEMORY
from nodestate.fsm.snapshot import encode_pieces
from tests.replication.clusters import (
    in_virtual_time,
    leader_of,
    register,
    running,
    until,
)

COMPACTING = {"snapshot_entries": 4, "snapshot_tail_entries": 1}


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
