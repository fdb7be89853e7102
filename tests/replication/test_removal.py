"""A server that is removed finds out, whatever it was doing at that moment."""

import asyncio

from cluster.simulation.sender import registration
from nodestate.testing.simulated import loop
from tests.replication.test_administration import KEY, running, until


def test_a_server_that_still_owes_an_acknowledgement_is_sent_its_removal():
    async def main():
        async with running() as cluster:
            await asyncio.sleep(3.0)
            leader = cluster.leader()
            gone = next(one for one in cluster.servers.values() if one is not leader)
            gone.replica.engine.on_durable = lambda: None  # as with a slow disk
            leader.replica.engine._heartbeat_due_at_s += 0.2  # none comes in between
            await leader.proposer.propose(registration(KEY), deadline_s=3.0)

            await leader.administration.remove_server(gone.server_id, deadline_s=3.0)

            await until(lambda: len(gone.administration.membership().members) == 2)

    loop.run(main())


def test_a_server_that_missed_its_removal_knows_it_from_being_refused():
    async def main():
        async with running() as cluster:
            await asyncio.sleep(3.0)
            leader = cluster.leader()
            gone = next(one for one in cluster.servers.values() if one is not leader)
            assert not gone.replica.status().is_removed
            gone.replica.engine.deliver = lambda *_: None

            await leader.administration.remove_server(gone.server_id, deadline_s=3.0)

            await until(lambda: gone.replica.status().is_removed)
            assert len(gone.administration.membership().members) == 3

    loop.run(main())
