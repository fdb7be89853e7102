"""Tests that a rush of agents' calls leaves the servers enough time to elect a
leader and to keep it.
"""

import asyncio
from collections import Counter

import pytest

from nodestate.errors import RpcError
from nodestate.interfaces import Recovery
from nodestate.server.calls.caller import LEADER_POLL_S, POLLS_PER_SECOND_MAX
from nodestate.server.rpc.endpoints import ENDPOINTS
from nodestate.server.rpc.server import CALLS_PER_TURN_MAX
from tests.server.api.conftest import NODE_ID, SECRET, node_body

CROWD = 600
HEARTBEAT = "Node.UpdateStatus", {"Status": "ready"}
FIRST_READ = "Node.GetClientAllocs", {}
BLOCKING_READ = "Node.GetClientAllocs", {"MinQueryIndex": 1}
REGISTRATION = "Node.Register", {"Node": node_body(NODE_ID, SecretID=SECRET)}


async def held(served, agent, method, fields, count=1):
    """Lose the leader and make calls; return them once all wait for the next leader."""
    served.api.leadership.lose(None)
    calls = [asyncio.create_task(agent.call(method, **fields)) for _ in range(count)]
    async with asyncio.timeout(60):
        while served.api.services.polling_count < count:
            assert not any(one.done() for one in calls)
            await asyncio.sleep(0)
    return calls


@pytest.mark.parametrize(
    ("recovery", "text"),
    [(Recovery.DONE, "No cluster leader$"), (Recovery.BEHIND_MARK, "has restarted")],
)
async def test_a_blocking_read_is_refused_only_at_its_deadline(served, recovery, text):
    agent, api = await served.join(), served.api
    api.replica.recovery_stage = recovery
    (call,) = await held(served, agent, *BLOCKING_READ)

    await api.clock.step(api.services.config.propose_timeout_s - 0.1)
    assert api.services.polling_count == 1
    await api.clock.step(0.2)

    with pytest.raises(RpcError, match=text):
        await asyncio.wait_for(call, 60)
    assert api.services.polling_count == 0


async def test_the_leader_poll_rate_limit_holds_no_call_beyond_its_deadline(
    served, monkeypatch
):
    monkeypatch.setattr("nodestate.server.calls.caller.POLLS_PER_SECOND_MAX", 0.001)
    (call,) = await held(served, await served.join(), *BLOCKING_READ)

    await served.api.clock.step(served.api.services.config.propose_timeout_s)

    assert served.api.services.polling_count == 0
    with pytest.raises(RpcError, match="No cluster leader"):
        await asyncio.wait_for(call, 60)


async def test_a_held_read_goes_on_under_the_next_leader(served):
    agent = await served.join()
    index = (await agent.call("Node.GetClientAllocs"))["Index"]
    (call,) = await held(served, agent, FIRST_READ[0], {"MinQueryIndex": index})

    served.api.leadership.gain()
    await served.api.clock.step(LEADER_POLL_S)
    id_ = await served.place()

    assert list((await asyncio.wait_for(call, 60))["Allocs"]) == [id_]


async def test_allocations_that_were_listed_are_sent_without_a_leader(served):
    agent, id_ = await served.join(), await served.place()
    index = (await agent.call("Node.GetClientAllocs"))["Allocs"][id_]
    await agent.call("Alloc.GetAllocs", AllocIDs=[id_])
    served.api.leadership.lose(None)

    asking = agent.call("Alloc.GetAllocs", AllocIDs=[id_], MinQueryIndex=index - 1)

    assert [one["ID"] for one in (await asyncio.wait_for(asking, 60))["Allocs"]] == [
        id_
    ]


@pytest.mark.slow
@pytest.mark.parametrize("asked", [HEARTBEAT, FIRST_READ, BLOCKING_READ, REGISTRATION])
async def test_many_waiting_calls_poll_for_a_leader_at_a_bounded_rate(
    served, monkeypatch, asked
):
    agent, clock, pauses_s = await served.join(), served.api.clock, []
    served.api.leader_calls.answer_with(None)
    calls = await held(served, agent, *asked, count=CROWD)
    sleep = clock.sleep
    monkeypatch.setattr(clock, "sleep", lambda s: pauses_s.append(s) or sleep(s))

    await clock.step(1)

    assert CROWD <= len(pauses_s) < 1.5 * POLLS_PER_SECOND_MAX < CROWD / LEADER_POLL_S
    for call in calls:
        call.cancel()


async def test_a_rush_of_calls_begins_few_at_a_time_and_in_order(served, monkeypatch):
    agent, loop = await served.join(), asyncio.get_running_loop()
    turns_by_call, turn = {}, 0

    def count_turns():
        nonlocal turn, counting
        turn, counting = turn + 1, loop.call_soon(count_turns)

    async def note(call):
        turns_by_call[call.body["Number"]] = turn
        return {}

    methods = ["Status.Ping", "Node.UpdateAlloc"] * 100
    for method in methods:
        monkeypatch.setitem(ENDPOINTS, method, note)
    counting = loop.call_soon(count_turns)

    await asyncio.gather(*(agent.call(one, Number=n) for n, one in enumerate(methods)))

    counting.cancel()
    assert max(Counter(turns_by_call.values()).values()) <= CALLS_PER_TURN_MAX
    assert list(turns_by_call) == list(range(200))


async def test_a_heartbeat_bypasses_the_call_queue(serve, monkeypatch):
    monkeypatch.setattr("nodestate.server.rpc.server.CALLS_PER_TURN_MAX", 0)
    served = await serve()
    await served.api.register(SecretID=SECRET)
    agent = await served.connect()

    reply = await asyncio.wait_for(agent.call(HEARTBEAT[0], **HEARTBEAT[1]), 60)

    assert reply["HeartbeatTTL"] > 0


async def test_blocking_queries_do_not_hold_up_the_call_queue(served):
    agent, count = await served.join(), 2 * CALLS_PER_TURN_MAX
    index = (await agent.call(FIRST_READ[0]))["Index"]

    calls = [
        asyncio.create_task(agent.call(FIRST_READ[0], MinQueryIndex=index))
        for _ in range(count)
    ]

    await served.api.until_waiting(count)
    for call in calls:
        call.cancel()
