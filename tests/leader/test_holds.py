"""The leader ends a hold when its time has come, and writes nothing before or after."""

from nodestate.leader.holds import IDLE_S_MAX
from nodestate.model.command import EndHolds, RaiseVersion, SetHold
from tests.build import SECOND_NS
from tests.leader.worlds import Clients, key_of


async def test_a_hold_ends_on_time(world, services):
    world.register(1)
    world.replica.apply(RaiseVersion(at_ns=1, version=5))
    until_ns = world.clock.now_ns() + 5 * SECOND_NS
    Clients(world).do(SetHold, key=key_of(1), owner="oncall", until_ns=until_ns)

    await world.clock.step(4.9)
    assert world.node(1).holds
    await world.clock.step(0.2)
    assert world.node(1).scheduling_eligibility == "eligible"

    await world.clock.step(2 * IDLE_S_MAX)
    assert sum(type(one) is EndHolds for one in world.proposer.commands) == 1
