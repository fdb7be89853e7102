"""Tests three real servers in situations in which other clusters are publicly
known to have failed.
"""

import pytest

from tests.build import NODE_ID, SECOND_NS
from tests.cluster.running import QUICK
from tests.real_server import HttpClient
from tests.waiting import soon

pytestmark = pytest.mark.slow


async def test_a_server_without_a_majority_says_so_and_answers_stale_reads(
    make_cluster,
):
    """What the server says of writes is true when the others are back."""
    impatient = {"propose_timeout_s": 1.0, "read_staleness_max_s": 1.0}
    async with make_cluster(**QUICK, **impatient) as cluster:
        files, *others = cluster.servers
        survivor = HttpClient(files.http)
        (node,) = await cluster.register(files, 1)
        body = (await cluster.agreed_nodes()).body
        for other in others:
            cluster.processes[other.name].kill()

        drain = {"DrainSpec": {"Deadline": 3600 * SECOND_NS}}
        writes = [survivor.put(f"/v1/node/{node}/drain", drain) for _ in range(3)]
        outcomes = [answer.headers["x-nodestate-outcome"] for answer in writes]
        assert {answer.status for answer in writes} <= {503, 504}
        assert {*outcomes} <= {"none", "unknown"}

        await soon(lambda: survivor.get("/v1/nodes").status == 503)
        for query in ("?stale=false", "?consistent"):
            answer = survivor.get(f"/v1/nodes{query}")
            assert (answer.status, answer.text) == (503, "No cluster leader")
        contacts = []
        for query in ("stale", "stale=", "stale=true"):
            answer = survivor.get(f"/v1/nodes?{query}")
            assert (answer.status, answer.body) == (200, body)
            assert answer.headers["x-nomad-knownleader"] == "false"
            contacts.append(int(answer.headers["x-nomad-lastcontact"]))
        assert 1000 <= contacts[0] <= contacts[1] <= contacts[2] < 120_000
        assert survivor.get("/v1/nodes?stale=maybe").status == 400

        cluster.start_all()
        await cluster.wait_for_leader()
        record = (await cluster.read(files, f"/v1/node/{node}?consistent")).json
        messages = [event["Message"] for event in record["Events"]]
        assert messages.count("Node drain strategy set") <= outcomes.count("unknown")


async def test_writes_go_on_without_a_killed_follower_which_catches_up_on_its_return(
    make_cluster,
):
    """When the follower is back, it has what the others have."""
    async with make_cluster() as cluster:
        leader, follower, other = await cluster.roles()
        nodes = await cluster.register(other, 15)
        cluster.processes[follower.name].kill()

        for node in nodes:
            body = {"Eligibility": "ineligible"}
            written = await cluster.put(other, f"/v1/node/{node}/eligibility", body)
            assert written.status == 200
        cluster.start_all()

        assert await cluster.wait_for_leader() == leader
        assert (await cluster.agreed_nodes()).index == written.index


async def test_reads_agree_by_index_across_all_servers(make_cluster):
    """One index is one body, and a read that asks for a write sees it."""
    async with make_cluster() as cluster:
        (node,) = await cluster.register(cluster.servers[0], 1)
        await cluster.settle()
        seen = {}

        for query in ("stale", "stale&index={}&wait=10m", "consistent"):
            for number, writer in enumerate(cluster.servers * 6):
                word = "eligible" if number % 2 else "ineligible"
                index = (await cluster.set_eligibility(writer, node, word)).index
                for files in cluster.servers:
                    path = f"/v1/node/{node}?{query.format(index - 1)}"
                    answer = await cluster.get(files, path)
                    assert seen.setdefault(answer.index, answer.body) == answer.body
                    if query != "stale":
                        assert answer.index == answer.json["ModifyIndex"] == index
                        assert answer.json["SchedulingEligibility"] == word

        bodies = {
            "evaluate": {},
            "purge": {},
            "drain": {"DrainSpec": None},
            "eligibility": {"Eligibility": "eligible"},
        }
        for files in cluster.servers:
            for tail, body in bodies.items():
                answer = await cluster.put(files, f"/v1/node/{NODE_ID}/{tail}", body)
                assert (answer.status, answer.body) == (404, b"node not found")
