"""The fleet of `up -demo`."""

from collections import Counter

import pytest

from nodestate.client import SyncClient
from nodestate.local.demo import DEAD_RACK, POOL, demo_nodes
from tests.cli.test_up import SLEEPER
from tests.local.running import running_up, wait_for


def test_nodes_are_distinct_and_spread_over_datacenters_and_racks():
    nodes = [one.node for one in demo_nodes()]

    assert (
        len({one["ID"] for one in nodes}) == len({one["Name"] for one in nodes}) == 300
    )
    assert set(Counter(one["Datacenter"] for one in nodes).values()) == {100}
    assert Counter(one["Meta"]["rack"] for one in nodes)[DEAD_RACK] == 4
    assert {one["NodePool"] for one in nodes} == {POOL}


@pytest.mark.story
def test_the_demo_lives_and_takes_no_real_work(tmp_path):
    with (
        running_up(tmp_path, "-servers=1", "-demo") as up,
        SyncClient(up.addresses) as client,
    ):
        client.jobs.register(SLEEPER)
        wait_for(lambda: any(one.drain for one in client.nodes.list()))

        assert Counter(one.status for one in client.nodes.list())["down"] == 4
        assert "running" in {
            one.client_status for one in client.jobs.allocations("api")
        }
        assert client.jobs.allocations("sleeper") == []
        assert client.services.read("proxy")
        assert [one.path for one in client.variables.list()] == ["nomad/jobs/checkout"]
        assert sum(bool(one.holds) for one in client.nodes.list()) >= 1
        assert any(one.parent_id == "report" for one in client.jobs.list())
