"""Idempotency keys expire after a day on the leader's monotonic clock."""

from nodestate.fsm import requests
from nodestate.model.command import RaiseVersion
from nodestate.model.outcome import Accepted, IdempotencyKey

UPGRADE = RaiseVersion(at_ns=0, version=4)
KEY = IdempotencyKey("k", b"")


async def pass_hours(world, count):
    for _ in range(count):
        world.clock.pause(3600)
        await world.clock.step(0.1)


async def test_a_key_lasts_a_day_whatever_the_wall_clock_says(world, services):
    state, index = world.replica.state(), world.replica.apply(UPGRADE).index
    requests.evolve_key_used(state, KEY, UPGRADE, Accepted(), index)

    world.clock.suspend(10 * 86_400)
    await pass_hours(world, 24)
    assert requests.decide_key(state, KEY, UPGRADE).is_replayed

    await pass_hours(world, 4)
    assert requests.decide_key(state, KEY, UPGRADE) is None
    assert len(world.proposer.commands) == 1


async def test_nothing_is_proposed_before_every_server_is_upgraded(world, services):
    requests.evolve_key_used(world.replica.state(), KEY, UPGRADE, Accepted(), 1)

    await pass_hours(world, 28)

    assert not world.proposer.commands
