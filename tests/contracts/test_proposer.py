"""Tests that the fake proposer and state view, which other tests rely on, behave
like the real ones.
"""

import asyncio

import pytest
from msgspec.structs import replace

from nodestate.errors import NoLeaderError
from nodestate.model.command import EvaluateNode, SetEligibility
from nodestate.model.node import ELIGIBLE, INELIGIBLE, NodeKey
from nodestate.model.outcome import (
    KEY_REUSED,
    Accepted,
    IdempotencyKey,
    RefusalCode,
    Refused,
)
from nodestate.replication.replica import STATUS_S_MAX
from nodestate.watches.watch import record_key
from tests.contracts.servers import DEADLINE_S, on_both

KEY = NodeKey("n1")

SEED = b"0" * 16


def records(state):
    """Return what a command may change, and not what is remembered of requests."""
    return dict(state.nodes), dict(state.evaluations), dict(state.indexes)


def eligibility(word):
    return SetEligibility(key=KEY, eligibility=word, at_ns=1, seed=SEED)


@on_both
async def test_an_accepted_command_is_in_the_state_at_its_index(server):
    before = server.view.applied_index()

    outcome = await server.proposer.propose(
        eligibility(INELIGIBLE), deadline_s=DEADLINE_S
    )

    node = server.view.state().node(KEY)
    assert isinstance(outcome, Accepted)
    assert node.scheduling_eligibility == INELIGIBLE
    assert before < outcome.index == node.modify_index
    assert outcome.index <= server.view.applied_index()


@on_both
async def test_a_refusal_is_a_value_and_changes_nothing(server):
    before = records(server.view.state())
    command = EvaluateNode(key=NodeKey("nobody"), at_ns=1, seed=SEED)

    outcome = await server.proposer.propose(command, deadline_s=DEADLINE_S)

    assert isinstance(outcome, Refused)
    assert records(server.view.state()) == before


@on_both
async def test_a_command_that_changes_nothing_has_index_0(server):
    outcome = await server.proposer.propose(
        eligibility(ELIGIBLE), deadline_s=DEADLINE_S
    )

    assert isinstance(outcome, Accepted)
    assert outcome.index == 0


@on_both
async def test_an_idempotency_key_replays_its_outcome_and_refuses_another_request(
    server,
):
    def propose(word, fingerprint):
        key = IdempotencyKey("k", fingerprint)
        return server.proposer.propose(
            eligibility(word), deadline_s=DEADLINE_S, idempotency=key
        )

    first = await propose(INELIGIBLE, b"one")
    await server.proposer.propose(eligibility(ELIGIBLE), deadline_s=DEADLINE_S)
    before = records(server.view.state())

    assert await propose(INELIGIBLE, b"one") == replace(first, is_replayed=True)
    assert await propose(INELIGIBLE, b"two") == Refused(
        RefusalCode.KEY_REUSED, KEY_REUSED
    )
    assert not first.is_replayed
    assert records(server.view.state()) == before


@on_both
async def test_a_proposal_wakes_the_waiters_of_its_record(server):
    with server.watch.waiter(record_key("nodes", KEY)) as waiter:
        await server.proposer.propose(eligibility(INELIGIBLE), deadline_s=DEADLINE_S)

        await asyncio.wait_for(waiter.wait_until_woken(), DEADLINE_S)


@on_both
async def test_propose_as_leader_is_refused_for_another_term(server):
    before = records(server.view.state())
    term = server.leadership.status().term

    with pytest.raises(NoLeaderError):
        await server.proposer.propose_as_leader(
            eligibility(INELIGIBLE), term=term + 1, deadline_s=DEADLINE_S
        )

    assert records(server.view.state()) == before


@on_both
async def test_propose_as_leader_succeeds_in_the_current_term(server):
    outcome = await server.proposer.propose_as_leader(
        eligibility(INELIGIBLE),
        term=server.leadership.status().term,
        deadline_s=DEADLINE_S,
    )

    assert isinstance(outcome, Accepted)
    assert outcome.index > 0


@on_both
async def test_wait_until_applied_is_true_for_an_applied_index_and_false_on_timeout(
    server,
):
    index = server.view.applied_index()

    assert server.view.is_caught_up()
    assert await server.view.wait_until_applied(index, deadline_s=DEADLINE_S)
    assert not await server.view.wait_until_applied(index + 99, deadline_s=0.1)


@on_both
async def test_a_leaders_status_has_zero_last_contact_and_the_applied_index(server):
    await asyncio.sleep(2 * STATUS_S_MAX)  # it is cached for so long
    status = server.leadership.status()

    assert status.is_leader
    assert status.leader_id == status.server_id
    assert status.last_contact_s == 0.0
    assert status.applied_index == server.view.applied_index()
    assert server.leadership.is_ready_to_lead()
