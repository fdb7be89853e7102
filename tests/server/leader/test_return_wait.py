"""Tests the time that a fleet gets to return after an outage of the servers."""

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.node import NodeStatus
from tests.build import key
from tests.server.leader.living import living

RATE = 0.075
WAIT_S = 40.0
"""The wait for three nodes at `RATE`."""


async def end_outage(fleet, ago_s=0.0):
    await fleet.elect(longest_term_since_outage_s=ago_s, since_outage_s=ago_s)


async def assert_judged_after(fleet, seconds):
    await fleet.run(seconds - 1)
    assert (fleet.suspected, fleet.down) == (set(), set())
    await fleet.run(2)
    assert fleet.down == {1}


async def test_no_node_is_marked_down_until_the_fleet_has_had_time_to_return():
    async with living(heartbeats_per_second_max=RATE) as fleet:
        await fleet.join(1, 2, 3)
        fleet.freeze(1)
        await end_outage(fleet)

        await assert_judged_after(fleet, WAIT_S)
        assert fleet.doubted == {1}


async def test_the_return_wait_covers_a_node_heard_once_since_the_outage():
    async with living(heartbeats_per_second_max=RATE) as fleet:
        await fleet.join(1, 2, 3)
        await end_outage(fleet)
        await fleet.run(1)
        fleet.freeze(1)

        await assert_judged_after(fleet, WAIT_S - 1)
        assert fleet.doubted == set()


async def test_a_node_that_stays_silent_after_a_partition_in_the_wait_is_doubted():
    async with living(heartbeats_per_second_max=RATE) as fleet:
        await fleet.join(1, 2, 3)
        await end_outage(fleet)
        await fleet.run(1)
        fleet.freeze(1, 2, 3)
        await fleet.run(11)
        await fleet.revive(2, 3)

        await assert_judged_after(fleet, WAIT_S - 12)
        assert fleet.doubted == {1}


async def test_a_later_leader_finishes_the_return_wait_and_doubts_an_unheard_node():
    async with living(heartbeats_per_second_max=RATE / 2) as fleet:
        await fleet.join(1, 2, 3)
        fleet.freeze(1)
        await end_outage(fleet, ago_s=50.0)

        await assert_judged_after(fleet, 2 * WAIT_S - 50)
        assert fleet.doubted == {1}


async def test_the_wait_for_nodes_to_return_ends_five_minutes_after_a_server_outage():
    async with living(heartbeats_per_second_max=0.01) as fleet:
        await fleet.join(1, 2, 3, 4)
        fleet.freeze(1)
        await end_outage(fleet, ago_s=270.0)

        await assert_judged_after(fleet, 30)


async def test_a_long_leader_pause_begins_the_wait_for_nodes_to_return():
    async with living(heartbeats_per_second_max=RATE) as fleet:
        await fleet.join(1, 2, 3)
        fleet.freeze(1)
        fleet.world.clock.pause(20)

        await assert_judged_after(fleet, WAIT_S)


async def test_no_network_doubt_ends_during_the_wait_for_nodes_to_return():
    async with living(heartbeats_per_second_max=RATE, network_doubt_s=5.0) as fleet:
        await fleet.join(1, 2, 3)
        fleet.freeze(1, 2, 3)
        await fleet.run(25)
        await end_outage(fleet)

        await fleet.run(WAIT_S - 1)
        assert fleet.doubted == {1, 2, 3}
        await fleet.run(2)

        assert fleet.doubted == set()


async def test_an_election_without_an_outage_begins_no_wait_for_nodes_to_return():
    async with living(heartbeats_per_second_max=RATE) as fleet:
        await fleet.join(1, 2, 3)
        fleet.freeze(1)
        await fleet.elect()

        await fleet.run(11.5)

        assert fleet.suspected == {1}


@pytest.mark.parametrize("fields", [{"external": True}, {"status": NodeStatus.DOWN}])
async def test_external_and_down_nodes_do_not_lengthen_the_wait_for_nodes_to_return(
    fields,
):
    async with living(heartbeats_per_second_max=RATE) as fleet:
        await fleet.join(1)
        other = replace(fleet.world.node(1), id=key(2), **fields)
        fleet.world.replica.state().put_at(State.nodes, key(2), other)
        fleet.freeze(1)
        await end_outage(fleet)

        await fleet.run(WAIT_S / 3 + 1)

        assert fleet.suspected == {1}


async def test_a_node_silenced_on_purpose_goes_down_despite_the_wait_for_nodes_to_return():
    async with living(heartbeats_per_second_max=RATE) as fleet:
        await fleet.join(1, 2, 3)
        await end_outage(fleet)

        await fleet.beat(1, status=NodeStatus.DISCONNECTED)
        await fleet.run(1)

        assert fleet.down == {1}
