"""Tests that the leader marks a node's condition as unknown when its TTL ends, and
is otherwise idle.
"""

import pytest

from nodestate.errors import OutcomeUnknownError
from nodestate.model.command import (
    ConditionReport,
    ExpireConditions,
    PurgeNodes,
    SetConditions,
)
from nodestate.server.leader.conditions import NODES_PER_COMMAND_MAX, REST_S
from nodestate.server.leader.term import IDLE_S_MAX
from tests.build import SECOND_NS
from tests.server.leader.worlds import Clients, key_of


def report(world, ttl_s, number=1, name="disk"):
    """Report a condition that ends in one and a half times `ttl_s`."""
    if world.replica.state().node(key_of(number)) is None:
        world.register(number)
    reports = (ConditionReport(name, healthy=False, ttl=ttl_s * SECOND_NS),)
    at_ns = world.clock.now_ns()
    world.replica.apply(SetConditions(at_ns=at_ns, key=key_of(number), reports=reports))


def statuses(world):
    return [one.status for one in world.node(1).conditions.values()]


async def test_each_condition_ends_on_time_and_once(world, services):
    report(world, 0, name="a")
    report(world, 6, name="b")
    await world.clock.step(1)
    report(world, 2, name="c")

    await world.clock.step(2.9)
    assert statuses(world) == ["unhealthy"] * 3
    await world.clock.step(0.1 + REST_S)
    assert statuses(world) == ["unhealthy", "unhealthy", "unknown"]
    await world.clock.step(5)
    assert statuses(world) == ["unhealthy", "unknown", "unknown"]

    await world.clock.step(2 * IDLE_S_MAX)
    assert len(world.proposed(ExpireConditions)) == 2
    assert world.replica.state().condition_ends == []


async def test_a_write_just_before_a_conditions_ttl_ends_does_not_delay_the_expiry(
    world, services
):
    report(world, 2)
    await world.clock.step(2.9)

    world.register(2)
    await world.clock.step(0.1 + REST_S)

    assert statuses(world) == ["unknown"]


async def test_no_expiry_is_proposed_for_a_renewed_condition_or_a_purged_node(
    world, services
):
    report(world, 2, number=2)
    Clients(world).do(PurgeNodes, keys=(key_of(2),))
    for _ in range(10):
        report(world, 2)
        await world.clock.step(1.9)

    assert (statuses(world), world.proposed(ExpireConditions)) == (["unhealthy"], [])


@pytest.mark.slow
async def test_a_new_leader_expires_conditions_in_batches_despite_a_lost_write(
    world, services
):
    world.leadership.lose(None)
    for number in range(1, NODES_PER_COMMAND_MAX + 3):
        report(world, 2, number)
    await world.clock.step(4)
    world.proposer.errors.append(OutcomeUnknownError("lost"))

    world.leadership.gain()
    await world.clock.step(1)

    assert world.replica.state().unhealthy_keys == {}
    counts = [len(one.keys) for one in world.proposed(ExpireConditions)]
    assert counts == [NODES_PER_COMMAND_MAX, 2]


async def test_a_condition_expires_by_a_step_of_the_time(world, services):
    report(world, 600)
    await world.clock.step(1)

    world.clock.suspend(7200)
    await world.clock.step(2)

    assert statuses(world) == ["unknown"]
