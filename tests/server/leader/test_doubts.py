"""Tests when the leader blames the network for silent nodes (a doubt), and when
such a doubt ends.
"""

import asyncio

import pytest
from msgspec.structs import replace

from nodestate.config.settings import ServerConfig
from nodestate.fsm import registry
from nodestate.fsm.state import State
from nodestate.model.command import EndDoubt, MissHeartbeats, RaiseVersion
from nodestate.model.holds import SHUTDOWN
from nodestate.model.node import Hold, NodeStatus
from nodestate.model.versions import LATEST_VERSION
from nodestate.server.leader.doubts import SETTLE_S
from tests.build import allocation, key
from tests.fakes import FakeReplica
from tests.fsm.saving import restoring
from tests.server.leader.living import Living, living
from tests.server.leader.worlds import World, started

DOWN_S = 25.0


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("count", "silent_count", "is_doubted"),
    [(1, 1, False), (2, 1, False), (2, 2, True), (3, 2, True), (4, 2, False), (4, 3, True)],
)  # fmt: skip
async def test_silence_of_over_half_the_nodes_and_at_least_two_raises_a_network_doubt(
    count, silent_count, is_doubted
):
    silent = set(range(1, silent_count + 1))
    async with living() as fleet:
        await fleet.join(*range(1, count + 1))
        fleet.freeze(*silent)

        await fleet.run(DOWN_S)

        assert fleet.down == silent
        (command,) = fleet.world.proposed(MissHeartbeats)
        assert command.keeps_work
        assert command.doubt_ns == (600 * 10**9 if is_doubted else 0)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("kind", "settings", "is_doubted"),
    [
        ("own", {}, True),
        ("own", {"network_doubt_s": 0.0}, False),
        ("nomad", {}, False),
        ("nomad", {"network_doubt_nomad_agents": True}, True),
        ("simulated", {"network_doubt_nomad_agents": True}, False),
        ("script", {"network_doubt_nomad_agents": True}, False),
    ],
)
async def test_a_network_doubt_covers_our_agents_by_default_and_nomad_agents_by_setting(
    kind, settings, is_doubted
):
    async with living(**settings) as fleet:
        await fleet.join(1, 2, kind=kind)

        await fleet.run(DOWN_S)

        assert fleet.down == {1, 2}
        assert fleet.doubted == ({1, 2} if is_doubted else set())


async def test_a_network_doubt_covers_no_node_that_shut_down_or_was_silenced_on_purpose():
    async with living() as fleet:
        await fleet.join(1, 2, 3, 4)
        held = replace(fleet.world.node(2), holds=(Hold(owner=SHUTDOWN),))
        fleet.world.replica.state().put_at(State.nodes, key(2), held)
        fleet.freeze(1, 2, 3, 4)
        await fleet.run(DOWN_S - 1)

        await fleet.beat(1, status=NodeStatus.DISCONNECTED)
        await fleet.run(1)

        assert (fleet.down, fleet.doubted) == ({1, 2, 3, 4}, {3, 4})


@pytest.mark.parametrize(("doubt_s", "is_protected"), [(600.0, True), (0.0, False)])
async def test_a_node_that_falls_silent_in_its_shutdown_returns_like_any_other(
    doubt_s, is_protected
):
    async with living(network_doubt_s=doubt_s) as fleet:
        await fleet.join(1)
        held = replace(fleet.world.node(1), holds=(Hold(owner=SHUTDOWN),))
        fleet.world.replica.state().put_at(State.nodes, key(1), held)
        fleet.freeze(1)

        await fleet.run(DOWN_S)

        assert fleet.down == {1}
        assert (key(1) in fleet.world.replica.state().silences) is is_protected


async def test_nodes_that_die_one_after_the_other_raise_no_network_doubt():
    async with living() as fleet:
        await fleet.join(1, 2, 3)
        for number in 1, 2, 3:
            fleet.freeze(number)
            await fleet.run(DOWN_S)

        assert (fleet.down, fleet.doubted) == ({1, 2, 3}, set())


async def test_a_long_grace_does_not_make_silences_25_s_apart_a_network_doubt():
    async with living(heartbeat_grace_s=40.0) as fleet:
        await fleet.join(1, 2, 3)
        await fleet.run(1)
        fleet.freeze(1)
        await fleet.run(25)
        fleet.freeze(2)

        await fleet.run(55)

        assert (fleet.down, fleet.doubted) == ({1, 2}, set())


async def test_a_node_still_silent_when_the_others_return_is_doubted():
    async with living() as fleet:
        await fleet.join(1, 2, 3)
        fleet.freeze(1, 2, 3)
        await fleet.run(DOWN_S - 1)
        await fleet.revive(2, 3)

        await fleet.run(1)

        assert fleet.doubted & fleet.down == {1}


@pytest.mark.slow
@pytest.mark.parametrize("are_back_first", [False, True])
async def test_a_new_leader_doubts_a_node_still_silent_after_the_others_have_returned(
    are_back_first,
):
    async with living() as fleet:
        await fleet.join(1, 2, 3)
        fleet.freeze(1, 2, 3)
        await fleet.run(11)
        if are_back_first:
            await fleet.revive(2, 3)
            await fleet.run(1)
        await fleet.elect()
        await fleet.revive(2, 3)

        await fleet.run(DOWN_S + 1)

        assert fleet.doubted & fleet.down == {1}


async def test_a_new_leader_counts_no_ended_suspicion_towards_a_network_doubt():
    async with living() as fleet:
        await fleet.join(1, 2, 3)
        fleet.freeze(2, 3)
        await fleet.run(11)
        await fleet.revive(2, 3)
        fleet.freeze(1)
        await fleet.run(11)
        await fleet.elect()

        await fleet.run(DOWN_S + 1)

        assert (fleet.down, fleet.doubted) == ({1}, set())


async def test_a_node_that_dies_after_a_partition_has_healed_is_not_doubted():
    async with living() as fleet:
        await fleet.join(1, 2, 3)
        fleet.freeze(1, 2, 3)
        await fleet.run(11)
        await fleet.revive(1, 2, 3)
        fleet.freeze(1)

        await fleet.run(DOWN_S)

        assert (fleet.down, fleet.doubted) == ({1}, set())


async def test_the_first_node_to_miss_its_ttl_in_a_partition_waits_for_the_others():
    async with living() as fleet:
        await fleet.join(1, 2, 3, kind="own")
        await fleet.run(12)
        await fleet.beat(2)
        await fleet.beat(3)

        await fleet.run(DOWN_S - 12 + 4)
        assert fleet.down == set()
        await fleet.run(1)

        assert fleet.doubted == {1}


async def test_marking_a_silent_node_down_is_delayed_only_until_another_node_is_heard():
    async with living() as fleet:
        await fleet.join(1, 2, kind="own")
        await fleet.run(12)
        await fleet.beat(2)
        await fleet.run(DOWN_S - 12 + 1)
        assert fleet.down == set()

        await fleet.beat(2)
        await fleet.run(0.5)

        assert (fleet.down, fleet.doubted) == ({1}, set())


async def test_in_a_large_fleet_a_few_heartbeats_show_that_the_network_works():
    async with living() as fleet:
        await fleet.join(1)
        await fleet.join(*range(2, 12), kind="script", is_announced=False)
        fleet.freeze(1)
        fleet.world.ids.jitter_value = 0.99
        await fleet.run(9)
        for number in range(2, 12):
            await fleet.beat(number)
        fleet.beating = {2, 3, 4}

        await fleet.run(DOWN_S - 9)

        assert fleet.down == {1}


async def test_pings_that_are_not_heartbeats_do_not_delay_marking_a_node_down():
    async with living(short_heartbeat_ttls=False) as fleet:
        await fleet.join(1, 2, 3)
        fleet.beating = {2, 3}

        await fleet.run(DOWN_S + 0.5)

        assert (fleet.down, fleet.doubted) == ({1}, set())


async def test_a_partition_just_before_the_end_of_a_long_ttl_raises_a_network_doubt():
    async with living(short_heartbeat_ttls=False) as fleet:
        await fleet.join(1, 2, 3)
        await fleet.run(DOWN_S - 2)
        fleet.freeze(1, 2, 3)

        await fleet.run(5)

        assert fleet.doubted == {1, 2, 3}


async def test_silent_nodes_raise_a_network_doubt_even_with_a_ttl_shorter_than_the_ping_interval():
    async with living(heartbeat_ttl_s_min=0.2, heartbeat_grace_s=0.2) as fleet:
        await fleet.join(1, 2)
        fleet.freeze(1, 2)

        await fleet.run(2)

        assert fleet.doubted == {1, 2}


async def test_a_silent_node_goes_down_after_a_limited_wait_for_other_nodes_heartbeats():
    async with living() as fleet:
        await fleet.join(1, 2)
        fleet.freeze(1, 2)
        for _ in range(4):
            await fleet.beat(2, restarts=True)
            await fleet.run(1)
        fleet.services._heartbeats._contacts._down_timers.start(key(2), 1000)

        await fleet.run(35)
        assert fleet.down == set()
        await fleet.run(1.5)

        assert (fleet.down, fleet.doubted) == ({1}, set())


async def test_a_new_leader_adds_a_newly_silent_node_to_an_existing_network_doubt():
    async with living() as fleet:
        await fleet.join(1, 2, 3)
        fleet.freeze(1, 2)
        await fleet.run(DOWN_S)
        fleet.freeze(3)
        await fleet.elect()

        await fleet.run(DOWN_S)

        assert fleet.doubted == {1, 2, 3}


async def test_a_network_doubt_ends_after_network_doubt_s():
    async with living(network_doubt_s=20.0) as fleet:
        await fleet.join(1, 2)
        fleet.freeze(1, 2)

        await fleet.run(DOWN_S + 19)
        assert fleet.doubted == {1, 2}
        await fleet.run(2)

        assert fleet.doubted == set()
        assert fleet.world.proposed(EndDoubt)[0].note == "the doubt's time is over"
        assert "most nodes" in fleet.world.proposed(MissHeartbeats)[0].note


async def test_a_new_leader_gives_nodes_time_to_return_before_it_ends_a_network_doubt():
    async with living(network_doubt_s=5.0) as fleet:
        await fleet.join(1, 2)
        fleet.freeze(1, 2)
        await fleet.run(DOWN_S)
        await fleet.elect()

        await fleet.run(SETTLE_S - 1)

        assert fleet.doubted == {1, 2}


async def test_retired_nodes_raise_no_network_doubt_and_hold_up_no_recovery():
    async with living() as fleet:
        await fleet.join(1, 2, 3, 4, 5)
        fleet.close(1, 2, 3)
        fleet.freeze(1, 2, 3, 4)

        await fleet.run(DOWN_S)

        assert (fleet.down, fleet.doubted) == ({1, 2, 3, 4}, set())


async def test_retired_nodes_neither_prevent_a_network_doubt_nor_are_doubted():
    async with living() as fleet:
        await fleet.join(1, 2, 3, 4, 5, 6)
        fleet.close(1, 2, 3, 4)
        fleet.freeze(4, 5, 6)

        await fleet.run(DOWN_S)

        assert (fleet.down, fleet.doubted) == ({4, 5, 6}, {5, 6})


async def test_doubted_nodes_that_are_retired_later_count_towards_no_new_network_doubt():
    async with living() as fleet:
        await fleet.join(1, 2, 3, 4, 5)
        fleet.freeze(1, 2, 3)
        await fleet.run(DOWN_S)
        fleet.close(1, 2, 3)
        fleet.freeze(4)

        await fleet.run(DOWN_S)

        assert fleet.down - fleet.doubted == {4}


@pytest.mark.parametrize(
    ("client_status", "doubted"), [("running", {1, 2}), ("complete", set())]
)
async def test_an_ineligible_node_counts_towards_a_network_doubt_until_its_work_has_ended(
    client_status, doubted
):
    async with living() as fleet:
        await fleet.join(1, 2, 3)
        state = fleet.world.replica.state()
        state.put(State.allocations, allocation(client_status="running"))
        fleet.close(1)
        await fleet.run(1)
        state.put(State.allocations, allocation(client_status=client_status))
        fleet.freeze(1, 2)

        await fleet.run(DOWN_S)

        assert fleet.doubted == doubted


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 5])
async def test_after_a_server_outage_even_a_single_unheard_node_is_doubted(count):
    async with living() as fleet:
        await fleet.join(*range(1, count + 1))
        fleet.freeze(1)
        await fleet.elect(longest_term_since_outage_s=0.0)

        await fleet.run(DOWN_S + SETTLE_S + 5)

        assert fleet.doubted & fleet.down == {1}


async def test_a_node_that_dies_after_being_heard_since_an_outage_is_not_doubted():
    async with living() as fleet:
        await fleet.join(1, 2, 3)
        await fleet.elect(longest_term_since_outage_s=0.0)
        await fleet.run(1)
        fleet.freeze(1)

        await fleet.run(DOWN_S)

        assert (fleet.down, fleet.doubted) == ({1}, set())


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("silent_s", "term_s", "is_doubted"),
    [(0, 12.0, True), (0, 24.0, False), (12, 27.0, True), (12, 40.0, False)],
)
async def test_an_unheard_node_is_doubted_if_no_term_since_an_outage_outlasted_its_ttl(
    silent_s, term_s, is_doubted
):
    async with living() as fleet:
        await fleet.join(1, 2, 3)
        fleet.freeze(1)
        await fleet.run(silent_s)
        await fleet.elect(longest_term_since_outage_s=term_s)

        await fleet.run(DOWN_S)

        assert fleet.down == {1}
        assert (1 in fleet.doubted) is is_doubted


@pytest.mark.parametrize(("pause_s", "is_doubted"), [(5.0, False), (60.0, True)])
async def test_a_long_leader_pause_counts_as_an_outage_so_a_silent_node_is_doubted(
    pause_s, is_doubted
):
    async with living() as fleet:
        await fleet.join(1, 2, 3)
        fleet.freeze(1)
        fleet.world.clock.pause(pause_s)

        await fleet.run(DOWN_S + 1)

        assert fleet.down == {1}
        assert (1 in fleet.doubted) is is_doubted


async def test_a_jump_of_the_wall_clock_is_no_outage():
    async with living() as fleet:
        await fleet.join(1, 2, 3)
        fleet.freeze(1)
        fleet.world.clock.set_ahead(60.0)

        await fleet.run(DOWN_S + 1)

        assert (fleet.down, fleet.doubted) == ({1}, set())


async def test_a_long_grace_prevents_no_network_doubt_if_most_agents_send_no_signs_of_life():
    async with living(heartbeat_grace_s=60.0) as fleet:
        await fleet.join(1)
        await fleet.join(2, 3, kind="own")
        fleet.freeze(1)
        await fleet.run(30)
        fleet.beating = {2, 3}

        await fleet.run(46)

        assert fleet.doubted & fleet.down == {1}


@pytest.mark.slow
async def test_script_nodes_silent_within_their_grace_raise_no_network_doubt():
    async with living(heartbeat_grace_s=60.0) as fleet:
        await fleet.join(1, 2)
        fleet.freeze(1)
        await fleet.join(3, 4, 5, kind="script")
        await fleet.run(30)
        fleet.beating = {3, 4, 5}

        await fleet.run(46)

        assert (fleet.down, fleet.doubted) == ({1}, set())


async def test_a_down_command_sets_keeps_work_only_for_nodes_that_a_network_doubt_can_cover():
    async with living() as fleet:
        await fleet.join(*range(1, 10))
        await fleet.join(10, kind="nomad")
        fleet.close(3)
        fleet.freeze(1, 2, 3)
        await fleet.beat(2, status=NodeStatus.DISCONNECTED)

        await fleet.run(DOWN_S)

        commands = fleet.world.proposed(MissHeartbeats)
        keeps = {int(x, 16): one.keeps_work for one in commands for x in one.keys}
        assert keeps == {1: True, 2: False, 3: True, 10: False}
        assert fleet.doubted == set()


async def test_after_a_restore_doubted_nodes_get_the_settling_time_to_return():
    async with living(network_doubt_s=10.0) as fleet:
        await fleet.join(1, 2)
        fleet.freeze(1, 2)
        await fleet.run(DOWN_S + 8)
        for step in restoring(fleet.world.replica.state()):
            fleet.world.replica.apply(step)

        await fleet.run(SETTLE_S - 1)
        assert fleet.doubted == {1, 2}
        await fleet.run(3)

        assert fleet.doubted == set()


async def test_an_error_in_ending_one_nodes_network_doubt_delays_no_other_node(
    monkeypatch,
):
    real, tries = registry.DECIDE[EndDoubt], []

    def decide(state, command, index):
        if key(1) in command.keys:
            tries.append(command.keys)
            raise ZeroDivisionError
        return real(state, command, index)

    monkeypatch.setitem(registry.DECIDE, EndDoubt, decide)
    world = World(config=ServerConfig(network_doubt_s=10.0))
    services, task = await started(world)
    fleet = Living(world, services)
    await fleet.join(1, 2)
    fleet.freeze(1, 2)

    await fleet.run(DOWN_S + 20)

    assert fleet.doubted == {1}
    assert len(tries) < 8, "it is set aside, and not tried at each pass"
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@pytest.mark.parametrize("status", [NodeStatus.READY, NodeStatus.INITIALIZING])
async def test_a_stored_node_that_returned_in_doubt_leaves_it_after_the_settling_time(
    status,
):
    world = World(
        replica=FakeReplica(version=8)
    )  # a node then kept its mark when it returned
    keys = tuple(world.register(1, 2))
    at_ns = world.clock.now_ns()
    world.replica.apply(
        MissHeartbeats(at_ns=at_ns, keys=keys, seed=bytes(16), doubt_ns=10**12)
    )
    world.set_status(1, status)
    world.replica.apply(RaiseVersion(at_ns=at_ns, version=LATEST_VERSION))
    world.config = ServerConfig(heartbeat_grace_s=3600)

    async with living(world) as fleet:
        await fleet.run(SETTLE_S - 2)
        assert fleet.doubted == {1, 2}
        await fleet.run(4)

        assert fleet.doubted == {2}
        assert world.proposed(EndDoubt)[-1].note == "the node is back"
