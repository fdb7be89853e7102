"""Tests a new cluster that loses a server before its state version is raised for the first time."""

import pytest

from nodestate.errors import NodestateError
from nodestate.leader.housekeeping import VersionRaiser
from nodestate.testing.simulated.cluster import simulated_cluster
from tests.build import job_body

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("remedy", ["start", "remove"])
def test_newer_fields_are_refused_until_the_lost_server_is_started_or_removed(
    monkeypatch, remedy
):
    async def never_raise(_):
        return 0.2

    monkeypatch.setattr(VersionRaiser, "look", never_raise)
    with simulated_cluster() as cluster:
        client = cluster.client
        lost_url = cluster.kill_leader()
        monkeypatch.undo()
        cluster.leader()

        node = cluster.add_node()
        client.nodes.set_eligibility(node.id, "ineligible")
        client.jobs.register(job_body())
        with pytest.raises(
            NodestateError, match="start the missing servers, or remove"
        ):
            cluster.add_node(NodeMaxAllocs=7)

        if remedy == "start":
            cluster.start()
        else:
            lost = cluster.processes[cluster.urls.index(lost_url)]
            client.operator.remove_peer(server_id=lost.files.name)
        node = cluster.add_node(NodeMaxAllocs=7)

        assert node.node_max_allocs == 7
