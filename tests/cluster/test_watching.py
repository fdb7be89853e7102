"""Tests that a watch on one server sees writes made through another, also when the
leader is killed.
"""

import asyncio

import pytest

from tests.cluster.running import QUICK, served

pytestmark = pytest.mark.slow

DRAIN = {"DrainSpec": {"Deadline": 3_600_000_000_000}}


async def watch_until_drained(cluster, files, node):
    """Follow a node by blocking queries on one server until a drain of it is over."""
    seen = []
    index = 0
    while True:
        answer = await cluster.read(files, f"/v1/node/{node}?index={index}&wait=10m")
        assert answer.index >= index
        index = answer.index
        seen.append(answer.json)
        last_drain = answer.json["LastDrain"]
        if last_drain is not None and last_drain["Status"] == "complete":
            return seen


async def test_drains_and_watches_go_on_when_the_leader_is_killed(make_cluster):
    async with make_cluster(**QUICK) as cluster:
        leader, watched, asked = await cluster.roles()
        nodes = await cluster.register(leader, 100)
        await cluster.settle()
        drained, last = nodes[:50], nodes[99]
        acknowledged = []
        async with asyncio.TaskGroup() as group:
            watch = group.create_task(watch_until_drained(cluster, watched, last))
            for number, node in enumerate(drained):
                if number == len(drained) // 2:
                    cluster.processes[leader.name].kill()
                answer = await cluster.put(asked, f"/v1/node/{node}/drain", DRAIN)
                if answer.status == 200:
                    acknowledged.append((node, answer.index))
            await cluster.wait_for_leader(cluster.running)
            await served(lambda: cluster.put(asked, f"/v1/node/{last}/drain", DRAIN))

        await cluster.settle()

        seen = watch.result()[-1]
        assert (seen["SchedulingEligibility"], seen["Drain"]) == ("ineligible", False)
        messages = [event["Message"] for event in seen["Events"]]
        assert messages[:2] == ["Node registered", "Node drain strategy set"]
        assert len(acknowledged) >= len(drained) // 2
        for files in (watched, asked):
            for node, index in acknowledged:
                record = (await cluster.read(files, f"/v1/node/{node}")).json
                assert index in [event["CreateIndex"] for event in record["Events"]]
