"""Tests a new cluster that loses a server before its state version is raised for the first time."""

import pytest

from nodestate.server.leader.housekeeping import VersionRaiser
from nodestate.testing.simulated.cluster import simulated_cluster

pytestmark = pytest.mark.slow


def test_the_next_leader_raises_the_state_without_the_lost_server(monkeypatch):
    async def never_raise(_):
        return 0.2

    monkeypatch.setattr(VersionRaiser, "look", never_raise)
    with simulated_cluster() as cluster:
        cluster.kill_leader()
        monkeypatch.undo()
        cluster.leader()

        node = cluster.add_node(NodeMaxAllocs=7)

        assert node.node_max_allocs == 7
