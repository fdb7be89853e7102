"""Tests that a leader whose process was paused for a while marks no node as down."""

import asyncio
from contextlib import suppress

import pytest

from tests.cluster.running import QUICK, served
from tests.waiting import soon

pytestmark = pytest.mark.slow

SHORT_TTL = {
    "heartbeat_ttl_s_min": 0.1,
    "heartbeat_grace_s": 2.5,
    "heartbeats_per_second_max": 1000.0,
}
PAST_EVERY_TTL_S = 3.2


@pytest.mark.parametrize("count", [1, 3])
async def test_a_frozen_leader_marks_no_node_down(count, make_cluster):
    """After a pause or an election every node gets the failover TTL, here an hour."""
    async with make_cluster(count=count, **QUICK, **SHORT_TTL) as cluster:
        leader = await cluster.wait_for_leader()
        nodes = await cluster.register(leader, 10)
        cluster.processes[leader.name].freeze()
        # The timers of another process run by real time.
        await asyncio.sleep(PAST_EVERY_TTL_S)
        cluster.processes[leader.name].thaw()
        await cluster.wait_for_leader()

        async def down():
            listed = (await cluster.read(leader, "/v1/nodes")).json
            return [one["ID"] for one in listed if one["Status"] != "ready"]

        async def down_after_one_heartbeat():
            await served(lambda: cluster.heartbeat(leader, 0))
            with suppress(TimeoutError):  # another election: another hour
                return await soon(down, deadline_s=2 * PAST_EVERY_TTL_S)

        # Timers do run: a node that is heard of once more goes down, and no other.
        assert await soon(down_after_one_heartbeat) == nodes[:1]
