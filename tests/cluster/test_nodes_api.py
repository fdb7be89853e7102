"""Tests the seven endpoints of the Nodes API on three real servers, whose leader is killed.

This test shows what nodestate is for, so it stays in `scripts/test` although it takes seconds.
"""

from nodestate.client import Client, Query, Retries
from nodestate.wire.nodes import DrainSpec
from tests.build import NODE_ID, external_body, job_body, node_body
from tests.cluster.running import QUICK
from tests.server.api.working import DRIVERS, ROOM
from tests.waiting import DEADLINE_S, soon

THROUGH_ELECTIONS = Retries(rounds=1000, deadline_s=DEADLINE_S)
CONSISTENT = Query(consistent=True)


async def test_the_seven_endpoints_work_and_lose_no_write_when_the_leader_is_killed(
    make_cluster,
):
    cluster = make_cluster(**QUICK)
    urls = [server.url for server in cluster.servers]
    async with cluster, Client(urls, retries=THROUGH_ELECTIONS) as client:
        nodes = client.nodes
        await client.agents.register(external_body("db1"))
        await client.agents.register(node_body(NodeResources=ROOM, Drivers=DRIVERS))
        await client.jobs.register(job_body("web"))
        (placed,) = await soon(lambda: nodes.allocations(NODE_ID))
        closed = await nodes.set_eligibility(NODE_ID, "ineligible")

        leader = await cluster.wait_for_leader()
        cluster.processes[leader.name].kill()

        # The other two servers have every acknowledged write, at its index in the log.
        assert {one.name for one in await nodes.list(CONSISTENT)} == {"alpha", "db1"}
        node = await nodes.read(NODE_ID, CONSISTENT)
        assert node.scheduling_eligibility == "ineligible"
        assert node.modify_index == closed.index
        (kept,) = await nodes.allocations(NODE_ID, CONSISTENT)
        assert (kept.id, kept.desired_status) == (placed.id, "run")

        # The two are a majority, so they elect a leader and take new writes.
        (evaluation_id,) = (await nodes.evaluate(NODE_ID)).eval_ids
        evaluation = await client.evaluations.read(evaluation_id, CONSISTENT)
        assert evaluation.job_id == "web"

        async def is_told_to_stop():
            (allocation,) = await nodes.allocations(NODE_ID)
            return allocation.desired_status == "stop"

        await nodes.drain(NODE_ID, DrainSpec(deadline=-1))  # without waiting
        await soon(is_told_to_stop)
        await nodes.purge(NODE_ID)
        await nodes.set_eligibility("db1", "ineligible")

        # The killed server returns, and all three give the same list, byte for byte.
        cluster.start_all()
        await cluster.wait_for_leader()
        (left,) = (await cluster.agreed_nodes()).json
        assert (left["Name"], left["SchedulingEligibility"]) == ("db1", "ineligible")
