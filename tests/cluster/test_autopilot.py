"""Tests the server health that a real cluster reports while it loses a server and gets it back."""

import pytest

from tests.cluster.running import QUICK
from tests.waiting import soon

pytestmark = pytest.mark.slow


async def health_without(cluster, *lost):
    """Return the servers by id, once each server has said that just these have failed."""

    async def says_so(files):
        answer = await cluster.get(files, "/v1/operator/autopilot/health")
        if answer.status in {503, 504}:
            return None
        servers = {one["ID"]: one for one in answer.json["Servers"]}
        unwell = {name for name, one in servers.items() if not one["Healthy"]}
        failed = {name for name in servers if servers[name]["SerfStatus"] == "failed"}
        assert answer.status == (429 if unwell else 200)
        assert answer.json["Healthy"] is (not unwell)
        assert answer.json["FailureTolerance"] == (0 if unwell else 1)
        ends = {
            (s["LastTerm"], s["LastIndex"]) for s in servers.values() if s["Healthy"]
        }
        return unwell == failed == set(lost) and len(ends) == 1 and servers

    for files in cluster.running:
        servers = await soon(lambda files=files: says_so(files))
    return servers


async def test_a_killed_server_is_unhealthy_and_recovers_after_its_restart(
    make_cluster,
):
    async with make_cluster(**QUICK) as cluster:
        await health_without(cluster)
        leader, lost, _ = await cluster.roles()

        cluster.processes[lost.name].kill()
        await cluster.register(leader, 400)
        then = (await health_without(cluster, lost.name))[lost.name]
        cluster.start_all()
        await cluster.wait_for_leader()
        now = (await health_without(cluster))[lost.name]

        assert now["SerfStatus"] == "alive"
        assert now["StableSince"] > then["StableSince"]
        assert now["LastIndex"] > then["LastIndex"]
