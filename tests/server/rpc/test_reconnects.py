"""Tests agents whose view differs from the servers' after a silence, a restore or a move to
another cluster.
"""

import asyncio

import pytest

from nodestate.errors import RpcError
from nodestate.fsm.foreign_agents import HELD_OFF, RELEASED
from nodestate.model.command import MissHeartbeats
from tests.build import group_body
from tests.fsm.test_restores import restoring
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET
from tests.server.api.guarding import KEY, OTHER_SECRET
from tests.server.api.working import schedule, submit
from tests.server.rpc.test_endpoints import blocked

AS_NOMAD = {"CreateIndex": 0}
FOREIGN = 50


async def say(agent, id_, status):
    await agent.call("Node.UpdateAlloc", Alloc=[{"ID": id_, "ClientStatus": status}])


async def fetched(agent):
    """Return the status and the index of the node's one allocation, as its agent gets it."""
    ((id_, index),) = (await agent.call("Node.GetClientAllocs"))["Allocs"].items()
    (whole,) = (await agent.call("Alloc.GetAllocs", AllocIDs=[id_]))["Allocs"]
    assert whole["AllocModifyIndex"] == index
    return whole["ClientStatus"], index


async def running(served, **group):
    agent = await served.join(**AS_NOMAD)
    await submit(served.api, TaskGroups=[group_body(**group)])
    schedule(served.api)
    (id_,) = served.api.replica.state().allocations
    await say(agent, id_, "running")
    return agent, id_


def restore(served):
    for command in restoring(served.api.replica.state()):
        served.api.replica.apply(command)


@pytest.mark.sweep
@pytest.mark.parametrize("status", ["running", "failed"])
async def test_an_agent_fetches_an_allocation_again_after_a_reconnect(served, status):
    agent, id_ = await running(served, MaxClientDisconnect=10**12)
    served.api.replica.apply(MissHeartbeats(at_ns=1, keys=(KEY,), seed=b"s"))
    await agent.call("Node.UpdateStatus", Status="ready")
    was, before = await fetched(agent)

    await say(agent, id_, status)

    now, after = await fetched(agent)
    assert (was, now) == ("unknown", status)
    assert after > before


async def test_an_agent_sees_a_lost_allocation_that_it_may_keep_as_unknown(served):
    agent, id_ = await running(served)
    missed = MissHeartbeats(at_ns=1, keys=(KEY,), seed=b"s", keeps_work=True)
    served.api.replica.apply(missed)
    schedule(served.api)

    async def read_over_http(headers):
        (one,) = (await served.api.get(f"{NODE_PATH}/allocations", headers)).json
        return one["DesiredStatus"], one["ClientStatus"]

    assert await read_over_http({"X-Nomad-Token": SECRET}) == ("run", "unknown")
    assert await read_over_http({}) == ("stop", "lost")
    status, while_down = await fetched(agent)
    assert status == "unknown"

    await say(agent, id_, "running")  # ignored, so the agent has to be asked again
    await agent.call("Node.UpdateStatus", Status="ready")

    status, when_back = await fetched(agent)
    assert (status, when_back > while_down) == ("unknown", True)


@pytest.mark.parametrize("status", ["running", "complete"])
async def test_after_a_restore_an_agent_is_made_to_report_and_to_fetch_again(
    served, status
):
    agent, id_ = await running(served)
    _, saved = await fetched(agent)
    restore(served)
    was, restored = await fetched(agent)
    predecessor = (await agent.call("Alloc.GetAlloc", AllocID=id_))["Alloc"]
    waiting = await blocked(served, agent)

    await say(agent, id_, status)

    now, reported = await fetched(agent)
    assert (was, predecessor["ClientStatus"], now) == ("unknown", "running", status)
    assert saved < restored < reported == (await waiting)["Allocs"][id_]
    await say(agent, id_, status)
    assert await fetched(agent) == (status, reported)


@pytest.mark.parametrize("is_stopped_in_snapshot", [True, False])
async def test_after_a_restore_a_stop_is_sent_once_the_agent_has_reported(
    served, is_stopped_in_snapshot
):
    """Nomad's agent takes no stopped allocation for a reconnect, and may have ended it."""

    async def sent():
        (whole,) = (await agent.call("Alloc.GetAllocs", AllocIDs=[id_]))["Allocs"]
        return whole["DesiredStatus"], whole["ClientStatus"]

    agent, id_ = await running(served)
    if not is_stopped_in_snapshot:
        restore(served)
    await submit(served.api, TaskGroups=[group_body(Count=0)])
    schedule(served.api)
    if is_stopped_in_snapshot:
        restore(served)
    assert await sent() == ("run", "unknown")
    _, before = await fetched(agent)

    await say(agent, id_, "running")

    assert await sent() == ("stop", "running")
    assert (await fetched(agent))[1] > before


async def test_a_second_restore_at_the_same_time_asks_for_a_new_report(served):
    agent, id_ = await running(served)
    restore(served)
    await say(agent, id_, "running")
    _, before = await fetched(agent)

    restore(served)

    status, after = await fetched(agent)
    assert (status, after > before) == ("unknown", True)


async def test_an_allocation_stays_unknown_after_a_restore_despite_an_in_place_update(
    served,
):
    agent, id_ = await running(served)
    restore(served)
    await submit(served.api, TaskGroups=[group_body(Count=1)], Priority=60)
    schedule(served.api)

    assert served.api.replica.state().allocations[id_].job_version == 1
    assert (await fetched(agent))[0] == "unknown"


async def test_an_allocation_placed_after_a_restore_is_sent_as_pending(served):
    agent = await served.join()
    restore(served)
    await served.place()

    assert (await fetched(agent))[0] == "pending"


async def refused(agent):
    with pytest.raises(RpcError, match=r"another cluster.*restart the agent"):
        await agent.call("Node.GetClientAllocs", MinQueryIndex=FOREIGN)


@pytest.mark.slow
async def test_a_foreign_agent_is_held_off_until_it_is_restarted(served):
    agent, api = await served.join(**AS_NOMAD), served.api
    id_ = await served.place()
    await served.join(OTHER_ID, OTHER_SECRET)

    await refused(agent)

    schedule(api)
    placed = {one.node_id: one for one in api.replica.state().allocations.values()}
    assert (placed[NODE_ID].id, placed[NODE_ID].client_status) == (id_, "lost")
    assert placed[NODE_ID].alloc_modify_index > placed[NODE_ID].create_index
    assert placed[OTHER_ID].client_status == "pending"
    # Also when our log has passed its index, and it has registered again.
    while api.replica.applied_index() <= FOREIGN:
        await served.join(**AS_NOMAD)
    await refused(agent)
    node = await api.read()
    assert (node["SchedulingEligibility"], node["ForeignIndex"]) == (
        "ineligible",
        FOREIGN,
    )

    query = "/v1/nodes?fields=ForeignIndex&filter=ForeignIndex!=7"
    assert {one["ForeignIndex"] for one in (await api.get(query)).json} == {0, FOREIGN}

    assert id_ in (await agent.call("Node.GetClientAllocs"))["Allocs"]
    node = await api.read()
    assert "ForeignIndex" not in node
    assert [one["Message"] for one in node["Events"]][1:] == [HELD_OFF, RELEASED]


async def test_an_agent_is_not_held_off_by_a_server_that_is_only_behind(served):
    agent, replica = await served.join(**AS_NOMAD), served.api.replica
    replica.read_gate.clear()
    asking = asyncio.create_task(
        agent.call("Node.GetClientAllocs", MinQueryIndex=replica.applied_index() + 1)
    )
    await served.api.until(lambda: replica.linearizable_deadlines_s)
    gate = replica.let_later_reads_pass()
    id_ = await served.place()
    gate.set()

    assert list((await asking)["Allocs"]) == [id_]
