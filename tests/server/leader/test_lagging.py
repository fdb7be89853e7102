"""Tests the leader's services when a follower acknowledges a write before the
leader has applied it.
"""

import asyncio

import pytest

from nodestate.errors import NoLeaderError
from nodestate.model.encoding import MSGPACK
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import (
    Accepted,
    CollectNow,
    NotAnswered,
    RefusalCode,
    StartTimers,
    TimersAnswer,
)
from tests.build import key
from tests.fakes import settle
from tests.server.leader.worlds import ask, heartbeat_of

TTL_NS = 15_000_000_000
OWN_S = 25.0  # that TTL, and the grace


@pytest.fixture
async def lag(world, monkeypatch):
    """Return the event that ends the waits for what the leader has yet to apply."""
    gate = world.replica.read_gate

    async def wait_until_applied(index, *, deadline_s):
        assert deadline_s == world.config.propose_timeout_s
        await gate.wait()
        return world.replica.applied_index() >= index

    monkeypatch.setattr(world.replica, "wait_until_applied", wait_until_applied)
    gate.clear()
    return gate


async def begin(services, question):
    asking = asyncio.create_task(ask(services, question))
    await settle()
    return asking


def announcement(world):
    return StartTimers((key(1),), index=world.replica.applied_index() + 1)


async def test_a_first_heartbeat_waits_until_the_leader_applies_the_registration(
    world, services, lag
):
    beating = await begin(services, heartbeat_of(1))
    world.register(1)
    lag.set()

    answer = await beating
    assert (answer.outcome, answer.ttl_ns) == (Accepted(node_count=1), TTL_NS)
    assert world.proposer.commands == []


async def test_a_new_nodes_ttl_starts_once_the_leader_has_applied_its_registration(
    world, services, lag
):
    starting = await begin(services, announcement(world))
    world.register(1)
    lag.set()

    assert await starting == TimersAnswer((TTL_NS,))
    await world.clock.step(OWN_S + 1)
    assert world.down() == {1}


async def test_heartbeats_are_answered_at_once_after_the_registration_is_applied(
    world, services, lag
):
    announced = announcement(world)
    starting = await begin(services, announced)
    world.register(1)

    for question in announced, heartbeat_of(1):
        assert services.answer_at_once(MSGPACK.encode(question)) is not None
    lag.set()
    await starting


async def test_a_ready_heartbeat_takes_effect_after_a_lagging_reregistration(
    world, services, lag
):
    world.register(1)
    starting = await begin(services, announcement(world))
    beating = await begin(services, heartbeat_of(1))
    world.register(1, status=NodeStatus.INITIALIZING)
    lag.set()
    await asyncio.gather(starting, beating)

    assert world.node(1).status is NodeStatus.READY
    read_count = len(world.replica.linearizable_deadlines_s)
    await ask(services, heartbeat_of(1))
    assert len(world.replica.linearizable_deadlines_s) == read_count


@pytest.mark.parametrize("aheads", [(2, 1), (1, 2)], ids=["out of order", "in order"])
async def test_a_heartbeat_waits_for_the_later_of_two_registrations(
    world, services, monkeypatch, aheads
):
    async def give_up(index, *, deadline_s):
        return False

    world.register(1)
    monkeypatch.setattr(world.replica, "wait_until_applied", give_up)
    world.replica.read_gate.clear()
    index = world.replica.applied_index()
    for ahead in aheads:
        await ask(services, StartTimers((key(1),), index=index + ahead))
    world.register(1)
    await world.clock.step(0.5)
    assert world.replica.applied_index() == index + 1

    beating = await begin(services, heartbeat_of(1))
    world.register(1, status=NodeStatus.INITIALIZING)
    world.replica.read_gate.set()
    await beating

    assert world.node(1).status is NodeStatus.READY
    await world.clock.step(0.5)
    assert not services._heartbeats._announced


async def test_a_heartbeat_is_refused_after_a_purge_that_the_leader_lacks(
    world, services, lag
):
    world.register(1)
    announcing = await begin(services, announcement(world))
    beating = await begin(services, heartbeat_of(1))
    world.purge(1)
    lag.set()

    assert (await beating).outcome.code is RefusalCode.NOT_FOUND
    assert await announcing == TimersAnswer((0,))


async def test_the_old_timer_of_a_restarted_agent_does_not_fire(world, services, lag):
    world.register(1)
    await ask(services, heartbeat_of(1))
    await world.clock.step(OWN_S - 1)
    starting = await begin(services, announcement(world))
    await world.clock.step(2)

    assert world.down() == set()
    lag.set()
    await starting


async def test_the_heartbeats_of_other_nodes_do_not_wait(world, services, lag):
    world.register(2)
    starting = await begin(services, announcement(world))

    assert (await begin(services, heartbeat_of(2))).done()
    lag.set()
    await starting


async def test_a_forced_collection_sees_the_last_write(world, services, lag):
    world.register(1)
    collecting = await begin(services, CollectNow(asked_by="anonymous"))
    world.set_status(1, NodeStatus.DOWN)
    lag.set()
    await world.clock.step(1)

    assert collecting.done()
    assert not world.replica.state().nodes


@pytest.mark.parametrize("question", [heartbeat_of(1), CollectNow(asked_by="me")])
async def test_a_leader_that_cannot_catch_up_answers_no_heartbeat_or_forced_gc(
    world, services, question
):
    world.replica.read_errors.append(NoLeaderError("No cluster leader"))

    answer = await ask(services, question)

    assert isinstance(answer, NotAnswered)
    assert not answer.may_apply
    # Else the asker gives up first, and has to say "outcome unknown".
    assert world.replica.linearizable_deadlines_s[0] < world.config.propose_timeout_s


@pytest.mark.parametrize("question", [heartbeat_of(1), CollectNow(asked_by="me")])
@pytest.mark.parametrize("leads_again", [False, True])
async def test_a_waiting_request_fails_if_the_term_ends(
    world, services, lag, question, leads_again
):
    asking = await begin(services, question)
    world.leadership.lose()
    await settle()
    if leads_again:
        world.leadership.gain()
        await settle()
    world.register(1)
    lag.set()
    await world.clock.step(3)

    answer = await asking
    assert isinstance(answer, NotAnswered)
    assert not answer.may_apply


async def test_a_heartbeat_that_waits_keeps_its_node_up(world, services, lag):
    world.register(1)
    starting = await begin(services, announcement(world))
    await world.clock.step(OWN_S - 1)
    beating = await begin(services, heartbeat_of(1))
    await world.clock.step(2)

    assert world.down() == set()
    lag.set()
    await asyncio.gather(starting, beating)


async def test_a_heartbeat_with_a_wrong_secret_waits_like_one_of_an_unknown_node(
    world, services, lag
):
    """Else the time of the refusal would tell whether the node exists."""
    world.register(1)
    await ask(services, heartbeat_of(1))
    await world.clock.step(OWN_S - 1)
    beating = await begin(services, heartbeat_of(1, secret_sha256=bytes(32)))
    await world.clock.step(2)

    assert not beating.done()
    assert world.down() == {1}
    lag.set()
    await beating
