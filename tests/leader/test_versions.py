"""The state's version follows the oldest server, and never goes back by itself."""

from nodestate.calls.caller import VERSION_S_MAX
from nodestate.errors import NoLeaderError
from nodestate.leader.housekeeping import LOOK_S_MAX, LOOK_S_MIN
from nodestate.model.command import SERVER, RaiseVersion
from nodestate.model.settings import LATEST_VERSION
from tests.leader.worlds import World


def entries(world: World) -> list[RaiseVersion]:
    return [one for one in world.proposer.commands if isinstance(one, RaiseVersion)]


async def test_nothing_is_raised_while_a_member_does_not_know_it(world, services):
    await world.clock.step(LOOK_S_MAX)

    assert entries(world) == []


async def test_a_write_waits_long_enough_for_a_member_that_came_late(world, services):
    for _ in range(20):
        await world.clock.step(VERSION_S_MAX)
    world.known_version = LATEST_VERSION

    await world.clock.step(VERSION_S_MAX / 2)

    assert world.replica.state().version == LATEST_VERSION


async def test_the_version_is_raised_once_all_know_it(world, services):
    world.known_version = LATEST_VERSION + 1  # all others are of a later release

    await world.clock.step(LOOK_S_MIN)
    await world.clock.step(2 * LOOK_S_MAX)

    (entry,) = entries(world)
    assert (entry.asked_by, entry.version) == (SERVER, LATEST_VERSION)
    assert world.replica.state().version == LATEST_VERSION


async def test_a_state_restored_from_an_older_one_is_raised_again(world, services):
    world.known_version = LATEST_VERSION
    await world.clock.step(LOOK_S_MAX)

    world.replica.state().settings.clear()
    world.replica.watch.wake_all()
    await world.clock.step(0)

    assert len(entries(world)) == 2
    assert world.replica.state().version == LATEST_VERSION


async def test_what_fails_is_tried_again(world, services):
    world.known_version = LATEST_VERSION
    world.proposer.errors.append(NoLeaderError("no leader"))
    await world.clock.step(LOOK_S_MIN)
    assert world.replica.state().version == 0

    await world.clock.step(2 * LOOK_S_MIN)

    assert world.replica.state().version == LATEST_VERSION
