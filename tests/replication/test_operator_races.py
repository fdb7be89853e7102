"""Operators' requests that overlap with a snapshot or an election."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from cluster.simulation.sender import registration
from cluster.simulation.servers import SimulatedCluster
from cluster.simulation.storm import SETTINGS
from nodestate.errors import OutcomeUnknownError
from nodestate.model.node import NodeKey
from nodestate.testing.simulated import loop


@asynccontextmanager
async def running():
    cluster = SimulatedCluster(1, 3, {**SETTINGS, "propose_timeout_s": 30.0})
    try:
        for name in cluster.configs:
            await cluster.start(name)
        await asyncio.sleep(10.0)
        yield cluster
    finally:
        await cluster.stop()


@pytest.mark.parametrize("slow_step", ["write", "prune"])
def test_a_backup_has_a_write_that_an_unfinished_snapshot_lacks(monkeypatch, slow_step):
    async def main():
        async with running() as cluster:
            leader = cluster.leader()
            step = getattr(leader.replica._store, slow_step)

            async def slowly(*arguments):
                await asyncio.sleep(2.0)
                return await step(*arguments)

            monkeypatch.setattr(leader.replica._store, slow_step, slowly)
            save = leader.administration.save_snapshot
            earlier = asyncio.create_task(save(deadline_s=10.0))
            command = registration(NodeKey("n1"))
            written = await leader.proposer.propose(command, deadline_s=1.0)

            backup = await save(deadline_s=10.0)

            assert (await earlier).index < written.index <= backup.index

    loop.run(main())


def test_a_removal_that_the_next_leader_overwrites_is_not_reported_as_done():
    async def main():
        async with running() as cluster:
            deposed = cluster.leader()
            others = sorted(set(cluster.configs) - {deposed.server_id})
            for other in others:
                cluster.network.cut(deposed.server_id, other)
                cluster.network.cut(other, deposed.server_id)
            removal = asyncio.create_task(
                deposed.administration.remove_server(others[0], deadline_s=30.0)
            )
            await asyncio.sleep(5.0)

            cluster.network.heal()

            with pytest.raises(OutcomeUnknownError):
                await removal
            assert len(cluster.leader().administration.membership().members) == 3

    loop.run(main())
