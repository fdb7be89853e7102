"""Tests that the leader removes expired ACL tokens, and writes nothing if none has expired."""

import asyncio

import pytest
from structlog.testing import capture_logs

from nodestate.acl.rules import EXPIRED_PER_ENTRY_MAX
from nodestate.config.settings import ServerConfig
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.model import clock_steps
from nodestate.model.acl import ACLPolicy, JobACL, OneTimeToken
from nodestate.model.command import (
    SERVER,
    CreateOneTimeToken,
    ExpireTokens,
    UpsertPolicies,
)
from nodestate.model.text import NANOSECONDS, Timestamp
from tests.fsm.acls import new_token, put_tokens, uuid
from tests.server.leader.worlds import World

EXPIRED = "nodestate_leader_tokens_expired_total"
PASSES_S = 10.0


@pytest.fixture
def world():
    return World(config=ServerConfig(gc_interval_s=PASSES_S))


def add_tokens(world, *numbers, after_s):
    """Make tokens that end after so many seconds."""
    ends = Timestamp(world.clock.now_ns() + int(after_s * NANOSECONDS))
    tokens = [new_token(number, expiration_time=ends) for number in numbers]
    world.replica.apply(put_tokens(*tokens))


async def test_an_expired_token_is_removed(world, services):
    add_tokens(world, 1, after_s=PASSES_S / 2)
    add_tokens(world, 2, after_s=PASSES_S * 1.5)

    await world.clock.step(PASSES_S + 0.1)
    assert set(world.replica.state().acl_tokens) == {uuid(2)}
    (entry,) = world.proposed(ExpireTokens)
    assert (entry.asked_by, entry.accessor_ids) == (SERVER, (uuid(1),))

    await world.clock.step(PASSES_S + 0.1)
    assert not world.replica.state().acl_tokens
    assert world.metrics.count(EXPIRED) == 2


async def test_an_expired_one_time_token_is_removed_but_not_its_acl_token(
    world, services
):
    add_tokens(world, 1, 2, after_s=1000 * PASSES_S)
    for number in 1, 2:
        ends_ns = world.clock.now_ns() + int((number - 0.5) * PASSES_S * NANOSECONDS)
        token = OneTimeToken(
            accessor_id=uuid(number),
            secret_sha256=bytes(number),
            expires_at=Timestamp(ends_ns),
        )
        world.replica.apply(CreateOneTimeToken(at_ns=1, token=token))

    await world.clock.step(PASSES_S + 0.1)

    state = world.replica.state()
    assert (len(state.acl_tokens), list(state.one_time_tokens)) == (2, [uuid(2)])
    assert world.metrics.count(EXPIRED) == 0


async def test_nothing_is_written_if_no_token_has_expired(world, services):
    add_tokens(world, 1, after_s=1000 * PASSES_S)
    world.replica.apply(put_tokens(new_token(2)))

    await world.clock.step(5 * PASSES_S)

    assert world.proposed(ExpireTokens) == []


async def test_many_expired_tokens_are_removed_in_bounded_entries(world, services):
    count = EXPIRED_PER_ENTRY_MAX + 1
    add_tokens(world, *range(count), after_s=1)

    await world.clock.step(PASSES_S + 0.1)

    assert [len(one.accessor_ids) for one in world.proposed(ExpireTokens)] == [
        count - 1,
        1,
    ]
    assert not world.replica.state().acl_tokens


@pytest.mark.parametrize(
    "error", [NoLeaderError("no leader"), OutcomeUnknownError("unknown")]
)
async def test_a_failed_token_removal_is_retried_in_the_next_pass(
    world, services, error
):
    add_tokens(world, 1, after_s=1)
    world.proposer.errors.append(error)

    await world.clock.step(PASSES_S + 0.1)
    assert world.replica.state().acl_tokens

    await world.clock.step(PASSES_S + 0.1)
    assert not world.replica.state().acl_tokens


async def test_a_token_that_a_step_has_expired_is_deleted_after_an_hour_of_watched_time(
    world, services, monkeypatch
):
    monkeypatch.setattr(clock_steps, "UNDONE_WITHIN_NS", 100 * NANOSECONDS)
    add_tokens(world, 1, after_s=20 * 3600)
    for _ in range(2):  # further steps do not put the deletion off
        world.clock.suspend(86_400)
        await world.clock.step(45)
    assert world.replica.state().acl_tokens

    await world.clock.step(15 + PASSES_S)
    assert not world.replica.state().acl_tokens


async def test_a_policy_whose_job_acl_has_no_job_id_is_logged(world):
    policies = tuple(
        ACLPolicy(name=name, job_acl=JobACL(namespace="default", job_id=job_id))
        for name, job_id in (("old", ""), ("meant", "*"))
    )
    world.replica.apply(UpsertPolicies(at_ns=1, policies=policies))

    with capture_logs() as logs:
        running = asyncio.create_task(world.services().run())
        await world.clock.step(1)
    running.cancel()

    assert [one["policies"] for one in logs if "policies" in one] == [["old"]]
