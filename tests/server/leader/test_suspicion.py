"""Tests when the leader suspects that a node is unreachable, and when pings stand
in for heartbeats.
"""

from itertools import pairwise

import pytest

from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.model.command import ConditionReport, SetConditions, SuspectNodes
from nodestate.model.node import NodeStatus
from nodestate.server.leader.contacts import CountedAs, NodeContact, SilenceCounts
from nodestate.server.leader.periods import MOVE_S
from nodestate.server.leader.suspicion import NODES_PER_COMMAND_MAX
from nodestate.server.leader.timers import TICK_S
from tests.build import key
from tests.server.leader.living import living
from tests.server.leader.worlds import World

SIGNS_S = 4.5
DOWN_S = 25.0
SECOND_NS = 10**9


@pytest.fixture
async def fleet():
    """Three nodes give signs of life through the server `a`."""
    async with living() as fleet:
        await fleet.join(1, 2, 3)
        await fleet.run(1)
        yield fleet


async def after(fleet, seconds, what="suspected"):
    """Return the nodes that are so at that time, and were not a tick earlier."""
    await fleet.run(seconds - TICK_S)
    before = getattr(fleet, what)
    await fleet.run(TICK_S)
    return getattr(fleet, what) - before


async def test_signs_of_life_keep_nodes_up_and_write_nothing(fleet):
    await fleet.run(2 * DOWN_S)

    assert fleet.world.proposer.commands == []
    assert (await fleet.report("a", 1, 9)).counted == (key(1),)


async def test_a_frozen_node_is_suspected_in_seconds_and_down_after_its_ttl(fleet):
    answer = await fleet.beat(1, has_socket=True)
    fleet.freeze(1)

    assert await after(fleet, SIGNS_S) == {1}
    assert fleet.world.node(1).status is NodeStatus.READY
    assert await after(fleet, DOWN_S - SIGNS_S, "down") == {1}
    assert answer.ttl_ns == (DOWN_S - 10) * SECOND_NS
    assert (fleet.suspected, fleet.doubted) == ({1}, set())


async def test_a_sign_of_life_satisfies_a_wait_for_a_heartbeat(fleet):
    since_ns = fleet.world.clock.now_ns() + 1
    fleet.freeze(1)

    await fleet.run(1)

    awaits = fleet.services._heartbeats.awaits_heartbeat
    assert (awaits(key(1), since_ns), awaits(key(2), since_ns)) == (True, False)


def test_removing_a_node_from_the_silence_counts_drops_only_its_times():
    counts = SilenceCounts()
    contacts = [
        NodeContact(heard_s=at_s, late_since_s=at_s + 5, counted_as=CountedAs.UP)
        for at_s in (3.0, 1.0, 2.0)
    ]
    for contact in contacts:
        counts.add(contact)

    counts.remove(contacts[2])

    fleet = counts.as_fleet_silence(window_s=20, grace_s=10)
    assert (fleet.heard_s, fleet.silent_since_s) == ([1, 3], [6, 8])


async def test_a_sign_of_life_does_not_revive_a_down_node(fleet):
    fleet.freeze(1)
    await fleet.run(DOWN_S)

    assert (await fleet.report("a", 1)).counted == ()
    assert fleet.down == fleet.suspected == {1}


async def test_a_sign_of_life_does_not_count_while_its_node_is_being_marked_down(fleet):
    fleet.freeze(1)
    await fleet.run(DOWN_S - 1)
    fleet.world.proposer.gate.clear()
    await fleet.run(2)

    assert (await fleet.report("a", 1, 2)).counted == (key(2),)


@pytest.mark.parametrize("is_by_sign", [True, False])
async def test_the_first_sign_of_life_ends_a_suspicion(fleet, is_by_sign):
    fleet.freeze(1)
    await fleet.run(SIGNS_S)

    await (fleet.report("b", 1) if is_by_sign else fleet.beat(1))
    await fleet.run(TICK_S)

    assert fleet.suspected == set()
    notes = [one.note for one in fleet.world.proposed(SuspectNodes)]
    assert notes == [
        "no server hears the node's agent",
        "heard again",
    ]


async def test_a_new_leader_ends_the_suspicion_of_an_earlier_one(fleet):
    fleet.freeze(1)
    await fleet.run(SIGNS_S)
    await fleet.elect()
    await fleet.run(1)
    assert fleet.suspected == {1}

    await fleet.report("a", 1)
    await fleet.run(TICK_S)

    assert fleet.suspected == set()


async def test_a_node_heard_while_its_suspicion_is_being_written_is_cleared_by_the_next_write(
    fleet,
):
    fleet.world.proposer.gate.clear()
    fleet.freeze(1)
    await fleet.run(SIGNS_S)
    await fleet.report("a", 1)

    fleet.world.proposer.gate.set()
    await fleet.run(2 * TICK_S)

    written = fleet.world.proposed(SuspectNodes)
    assert [(x.keys, x.heard) for x in written] == [((key(1),), ()), ((), (key(1),))]


@pytest.mark.parametrize("error", [NoLeaderError("gone"), OutcomeUnknownError("lost")])
async def test_a_suspicion_that_was_not_written_is_written_again(fleet, error):
    fleet.world.proposer.errors = [error]
    fleet.freeze(1)

    await fleet.run(SIGNS_S + 1)

    assert fleet.suspected == {1}


async def test_nodes_of_a_silent_server_get_time_to_move_to_another_before_being_suspected(
    fleet,
):
    fleet.servers.remove("a")
    await fleet.run(MOVE_S - 1)
    fleet.through |= {2: "b", 3: "b"}

    assert await after(fleet, 1) == {1}
    assert fleet.suspected == {1}


async def test_a_stalled_relaying_server_gets_no_live_node_suspected(fleet):
    fleet.servers.remove("a")
    await fleet.run(SIGNS_S - 0.5)
    fleet.servers.append("a")
    fleet.freeze(1)

    assert await after(fleet, MOVE_S - SIGNS_S + 0.5) == {1}


async def test_a_silent_node_is_suspected_on_time_even_if_its_server_stalled_earlier(
    fleet,
):
    fleet.servers.remove("a")
    await fleet.run(2)
    fleet.servers.append("a")
    await fleet.run(1)
    fleet.freeze(1)

    assert await after(fleet, SIGNS_S) == {1}


async def test_a_stalled_leader_suspects_no_node_early_and_restarts_its_timers(fleet):
    await fleet.join(4, kind="nomad")
    fleet.freeze(1)
    fleet.world.clock.pause(60)
    await fleet.report("a")

    assert await after(fleet, MOVE_S) == {1, 4}
    assert await after(fleet, DOWN_S - MOVE_S, "down") == {1}
    assert fleet.down == {1}


async def test_a_node_whose_agent_announced_a_restart_goes_down_without_being_suspected(
    fleet,
):
    fleet.freeze(1)
    await fleet.beat(1, restarts=True)
    await fleet.report("a", 1)  # it was under way

    await fleet.run(DOWN_S + TICK_S)

    assert (fleet.down, fleet.suspected) == ({1}, set())


async def test_a_node_can_be_suspected_again_once_its_restarted_agent_sends_signs_of_life(
    fleet,
):
    await fleet.beat(1, restarts=True)
    await fleet.run(3)
    fleet.freeze(1)

    assert await after(fleet, SIGNS_S) == {1}


async def test_a_node_whose_agent_lost_its_socket_is_suspected_when_its_next_heartbeat_is_due(
    fleet,
):
    fleet.freeze(1)
    await fleet.beat(1)

    assert await after(fleet, 10) == {1}


async def test_an_election_does_not_lengthen_the_time_to_mark_a_node_down(fleet):
    await fleet.join(4, kind="nomad")
    fleet.freeze(1)
    await fleet.elect()

    assert await after(fleet, MOVE_S) == {1}
    assert await after(fleet, 22.5 - MOVE_S) == {4}
    assert await after(fleet, DOWN_S - 22.5, "down") == {1}
    assert fleet.down == {1}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("settings", "down_s"),
    [
        ({"heartbeat_ttl_s_min": 1.0, "heartbeat_grace_s": 1.0}, 25),
        ({"heartbeat_ttl_s_min": 20.0}, 40),
        ({"failover_heartbeat_ttl_s": 1.0, "heartbeat_ttl_s_min": 2.0}, 14),
        ({"failover_heartbeat_ttl_s": 30.0, "short_heartbeat_ttls": False}, 40),
    ],
)
async def test_a_new_leader_keeps_the_ttl_but_gives_agents_time_to_reconnect(
    settings, down_s
):
    async with living(**settings) as fleet:
        await fleet.join(1)
        fleet.freeze(1)
        await fleet.elect()

        assert await after(fleet, down_s, "down") == {1}


@pytest.mark.parametrize("is_short", [True, False])
async def test_only_a_node_with_signs_of_life_has_a_short_ttl_in_a_large_fleet(
    is_short,
):
    settings = {"heartbeats_per_second_max": 0.02, "short_heartbeat_ttls": is_short}
    async with living(**settings) as fleet:
        await fleet.join(1)
        await fleet.join(2, kind="own")

        answers = [await fleet.beat(1), await fleet.beat(2)]

        told = [(x.ttl_ns // SECOND_NS, x.check_in_ns // SECOND_NS) for x in answers]
        assert told == [(15 if is_short else 150, 150), (150, 0)]
        assert (await fleet.report("a", 1, 2)).counted == (key(1),) * is_short
        fleet.freeze(1)
        assert 1 in await after(fleet, SIGNS_S)


@pytest.mark.parametrize(("grace_s", "overdue_s"), [(10.0, 17.5), (2.0, 16.0)])
async def test_an_agent_without_signs_of_life_is_suspected_when_its_heartbeat_is_overdue(
    grace_s, overdue_s
):
    async with living(heartbeat_grace_s=grace_s) as fleet:
        await fleet.join(1, kind="script")

        assert await after(fleet, overdue_s) == {1}


@pytest.mark.parametrize(("is_beat", "overdue_s"), [(False, 17.5), (True, 12.5)])
async def test_a_heartbeat_but_not_a_registration_can_bring_the_suspicion_deadline_forward(
    is_beat, overdue_s
):
    """Nomad's agent registers anew for any change of its facts, and keeps its pace."""
    async with living() as fleet:
        await fleet.join(1, kind="nomad")
        fleet.world.ids.jitter_value = 0.0
        await (fleet.beat(1) if is_beat else fleet.join(1, kind="nomad"))

        assert await after(fleet, overdue_s) == {1}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["script", "nomad"])
async def test_a_long_grace_delays_the_suspicion_of_agents_without_signs_of_life(kind):
    async with living(heartbeat_grace_s=40.0) as fleet:
        await fleet.join(1, kind=kind)
        await fleet.join(2)
        fleet.freeze(2)
        await fleet.run(20)
        assert fleet.suspected == {2}
        await fleet.beat(1)

        assert await after(fleet, 15 + 40 - 7.5) == {1}
        assert await after(fleet, 7.5, "down") == {1}


async def test_a_long_grace_delays_suspicion_under_a_new_leader_too():
    async with living(heartbeat_grace_s=40.0) as fleet:
        await fleet.join(1, kind="nomad")
        await fleet.elect()

        assert await after(fleet, 20 + 40 - 7.5) == {1}


async def test_a_raised_failover_ttl_delays_suspecting_a_script_node_but_not_a_nomad_agent():
    async with living(failover_heartbeat_ttl_s=3600.0) as fleet:
        await fleet.join(1, kind="script")
        await fleet.join(2, kind="nomad")
        await fleet.elect()

        await fleet.run(30)

        assert fleet.suspected == {2}


async def test_a_node_whose_signs_of_life_resume_gets_time_to_send_its_overdue_heartbeat():
    async with living(short_heartbeat_ttls=False) as fleet:
        await fleet.join(1, 2, 3)
        fleet.beating = {2, 3}
        answer = await fleet.beat(1, has_socket=True)
        fleet.freeze(1)
        await fleet.run(answer.ttl_ns / SECOND_NS + 9)

        fleet.through[1] = "a"

        await fleet.run(12)
        assert (fleet.down, fleet.suspected) == (set(), set())
        await fleet.run(2)
        assert fleet.down == {1}


async def test_a_leader_that_stalls_again_and_again_still_notices_a_silent_node(fleet):
    fleet.freeze(1)

    for _ in range(3):
        fleet.world.clock.pause(1.5)
        await fleet.run(6.5)
        assert (fleet.suspected, fleet.down) == ({1}, set())
    fleet.world.clock.pause(1.5)
    await fleet.run(6.5)

    assert (fleet.suspected, fleet.down) == ({1}, {1})


async def test_a_node_that_is_silenced_on_purpose_goes_down_unsuspected(fleet):
    await fleet.beat(1, status=NodeStatus.DISCONNECTED)
    assert (await fleet.report("a", 1)).counted == ()

    await fleet.run(1)

    assert (fleet.down, fleet.suspected) == ({1}, set())
    await fleet.beat(1)
    assert (await fleet.report("a", 1)).counted == (key(1),)


@pytest.mark.slow
async def test_suspicions_reach_the_log_in_batches_at_a_bounded_rate():
    async with living(heartbeats_per_second_max=1000.0) as fleet:
        await fleet.join(*range(1, 2 * NODES_PER_COMMAND_MAX + 1), kind="script")
        fleet.servers = []

        await fleet.run(20)

        written = fleet.world.proposed(SuspectNodes)
        assert max(len(one.keys) for one in written) == NODES_PER_COMMAND_MAX
        gaps_ns = {later.at_ns - one.at_ns for one, later in pairwise(written)}
        assert gaps_ns == {TICK_S * SECOND_NS}
        assert len(fleet.suspected) == 2 * NODES_PER_COMMAND_MAX


async def test_another_sources_condition_prevents_no_suspicion():
    world = World()
    async with living(world) as fleet:
        await fleet.join(1, 2, 3)
        await fleet.run(1)
        report = ConditionReport("unreachable", True, "", "probe")
        world.replica.apply(SetConditions(at_ns=1, key=key(1), reports=(report,)))
        fleet.freeze(1)

        await fleet.run(SIGNS_S + 1)

        assert world.replica.state().nodes[key(1)].is_unreachable
        assert len(world.proposed(SuspectNodes)) == 1


@pytest.mark.parametrize(
    ("kind", "down_s"), [("own", 29), ("nomad", 29), ("script", 20)]
)
async def test_an_agent_keeps_its_ttl_if_the_answer_with_a_shorter_one_is_lost(
    fleet, kind, down_s
):
    await fleet.join(4, kind=kind)
    for jitter in 0.9, 0.0:
        fleet.world.ids.jitter_value = jitter
        await fleet.beat(4)

    assert await after(fleet, down_s, "down") == {4}
