"""Tests that the leader frees a lock after two TTLs and the lock's delay, whatever the
wall clock says.
"""

import pytest

from nodestate.config.settings import ServerConfig
from nodestate.errors import OutcomeUnknownError
from nodestate.model.command import ExpireLocks
from tests.fsm.test_locks import KEY, acquire, renew
from tests.server.leader.worlds import World


@pytest.fixture
async def world():
    return World(config=ServerConfig())


async def expect_end_after(world, seconds):
    await world.clock.step(seconds - 0.1)
    assert KEY in world.replica.state().leases
    await world.clock.step(0.7)
    assert KEY not in world.replica.state().leases


async def test_a_lock_ends_after_twice_its_ttl_and_its_delay(world, services):
    await world.clock.step(1)
    world.replica.apply(acquire(ttl_s=10, delay_s=5))
    world.replica.apply(acquire(path="other", ttl_s=100))

    await expect_end_after(world, 25)

    assert (len(world.proposed(ExpireLocks)), len(world.replica.state().leases)) == (
        1,
        1,
    )


@pytest.mark.parametrize(("ttl_s", "delay_s", "free_s"), [(30, 15, 75), (1, 0, 2)])
async def test_a_lock_outlasts_the_retries_of_nomads_go_package(
    world, services, ttl_s, delay_s, free_s
):
    world.replica.apply(acquire(ttl_s=ttl_s, delay_s=delay_s))

    await expect_end_after(world, free_s)


async def test_a_renewal_restarts_a_locks_ttl(world, services):
    world.replica.apply(acquire())
    await world.clock.step(24)

    world.replica.apply(renew())

    await expect_end_after(world, 25)


async def test_a_new_term_restarts_a_locks_ttl(world, services):
    world.replica.apply(acquire())
    await world.clock.step(24)
    world.leadership.lose(None)
    await world.clock.step(5)

    world.leadership.gain()

    await expect_end_after(world, 25)


async def test_a_wall_clock_that_jumps_ends_no_lock(world, services):
    world.replica.apply(acquire())
    await world.clock.step(1)

    world.clock.set_ahead(7200)

    await expect_end_after(world, 24)


async def test_an_expiry_that_was_lost_is_proposed_again(world, services):
    world.replica.apply(acquire())
    await world.clock.step(24.9)
    world.proposer.errors.append(OutcomeUnknownError("lost"))

    await world.clock.step(2)

    assert (world.proposer.errors, world.replica.state().leases) == ([], {})
