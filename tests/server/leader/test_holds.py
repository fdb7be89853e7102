"""The leader ends a hold when its time has come, and writes nothing before or after."""

import pytest

from nodestate.config.settings import ServerConfig
from nodestate.errors import OutcomeUnknownError
from nodestate.model.command import EndHolds, SetHold
from nodestate.model.holds import SHUTDOWN
from nodestate.model.node import NodeStatus
from nodestate.server.leader import holds
from nodestate.server.leader.term import IDLE_S_MAX
from tests.build import SECOND_NS
from tests.server.leader.worlds import Clients, World, key_of


@pytest.fixture
def world():
    return World(config=ServerConfig(gc_interval_s=1, gc_nodes_after_s=2))


def hold_for(world, seconds, status=NodeStatus.READY):
    world.register(1, status=status)
    until_ns = world.clock.now_ns() + seconds * SECOND_NS
    Clients(world).do(SetHold, key=key_of(1), owner="oncall", until_ns=until_ns)


async def test_a_hold_ends_on_time(world, services):
    hold_for(world, 5)

    await world.clock.step(4.9)
    assert world.node(1).holds
    await world.clock.step(0.2)
    assert world.node(1).scheduling_eligibility == "eligible"

    await world.clock.step(2 * IDLE_S_MAX)
    assert len(world.proposed(EndHolds)) == 1


async def test_many_holds_end_in_entries_of_a_bounded_size(
    world, services, monkeypatch
):
    monkeypatch.setattr(holds, "NODES_PER_COMMAND_MAX", 2)
    until_ns = world.clock.now_ns() + 5 * SECOND_NS
    for number in 1, 2, 3:
        world.register(number)
        Clients(world).do(SetHold, key=key_of(number), owner="x", until_ns=until_ns)

    await world.clock.step(5 + IDLE_S_MAX)

    assert [len(one.keys) for one in world.proposed(EndHolds)] == [2, 1]


async def test_a_hold_without_an_end_outlasts_one_that_ends(world, services):
    hold_for(world, 5)
    Clients(world).do(SetHold, key=key_of(1), owner="lasting")

    await world.clock.step(5 + IDLE_S_MAX)

    assert [one.owner for one in world.node(1).holds] == ["lasting"]
    assert len(world.proposed(EndHolds)) == 1


async def test_a_new_leader_ends_a_hold_that_expired_while_there_was_no_leader(
    world, services
):
    hold_for(world, 5)
    await world.clock.step(1)
    world.leadership.lose(None)
    await world.clock.step(9)
    assert world.node(1).holds

    world.leadership.gain()
    await world.clock.step(0.1)

    assert world.node(1).scheduling_eligibility == "eligible"


@pytest.mark.slow
@pytest.mark.parametrize(("wait_s", "grace_s"), [(600, 300), (20, 20)])
async def test_a_new_leader_gives_a_node_that_has_shut_down_time_to_return(
    world, services, wait_s, grace_s
):
    world.register(1)
    wait_ns = wait_s * SECOND_NS
    until_ns = world.clock.now_ns() + wait_ns
    Clients(world).do(
        SetHold, key=key_of(1), owner=SHUTDOWN, until_ns=until_ns, wait_ns=wait_ns
    )
    world.leadership.lose(None)
    await world.clock.step(3600)

    world.leadership.gain()
    await world.clock.step(grace_s - 1)
    assert world.node(1).holds

    await world.clock.step(2)
    assert not world.node(1).holds


async def test_a_lost_hold_expiry_is_proposed_again(world, services):
    hold_for(world, 5)
    await world.clock.step(4.9)
    world.proposer.errors.append(OutcomeUnknownError("lost"))

    await world.clock.step(2)

    assert (world.proposer.errors, bool(world.node(1).holds)) == ([], False)


@pytest.mark.parametrize("how", ["suspend", "set_ahead"])
async def test_a_hold_ends_by_a_step_of_the_time(world, services, how):
    hold_for(world, 3600)
    await world.clock.step(1)

    getattr(world.clock, how)(7200)
    await world.clock.step(2)

    assert not world.node(1).holds


async def test_a_hold_ends_on_time_after_a_clock_that_was_behind(world, services):
    world.clock.set_back(3600)
    await world.clock.step(2)
    world.clock.set_ahead(3600)
    hold_for(world, 5)

    await world.clock.step(4.9)
    assert world.node(1).holds
    await world.clock.step(0.2)
    assert not world.node(1).holds


async def test_a_node_that_is_down_is_collected_only_after_its_hold(world, services):
    hold_for(world, 10, NodeStatus.DOWN)

    await world.clock.step(9.9)
    assert world.node(1).holds
    await world.clock.step(4)
    assert world.replica.state().nodes == {}
