"""Tests the cluster that a user's tests start themselves, with settings of their own."""

from contextlib import suppress
from datetime import timedelta

import pytest

from nodestate.client import SyncClient
from nodestate.errors import ResponseError
from nodestate.replication.replica import Replica
from nodestate.testing import running_cluster, simulated_cluster
from nodestate.testing.cluster import expect_fields

pytestmark = pytest.mark.slow


def test_settings_reach_the_servers_and_the_environment_does_not(monkeypatch):
    monkeypatch.setenv("NODESTATE_ACL_ENABLED", "false")
    with running_cluster(settings={"acl_enabled": True}) as cluster:
        manager = cluster.client.acl.bootstrap()
        with pytest.raises(ResponseError, match="403"):
            cluster.client.nodes.list()
        with SyncClient(cluster.url, token=manager.secret_id) as client:
            assert client.nodes.list() == []


def test_a_server_that_cannot_start_says_why():
    with (
        pytest.raises(RuntimeError, match="no_such_setting"),
        running_cluster(settings={"no_such_setting": 1}),
    ):
        pass


def test_a_misspelt_field_of_a_node_is_refused():
    with pytest.raises(TypeError, match="a node has no 'Nmae'; did you mean 'Name'"):
        expect_fields(["Datacenter", "Nmae"])


def test_nodes_of_a_checkpoint_stay_apart_from_those_added_after_a_rewind():
    with simulated_cluster(1) as cluster:
        with pytest.raises(RuntimeError, match="call checkpoint"):
            cluster.rewind()
        kept = cluster.add_node(Name="kept")
        cluster.checkpoint()
        cluster.add_node(ID="22222222-2222-4222-8222-222222222222")

        cluster.rewind()
        cluster.add_node(Name="new")
        cluster.set_status(kept.id, "down")
        assert cluster.set_meta("kept", {"rack": "r9"}).meta["rack"] == "r9"

        statuses = {node.name: node.status for node in cluster.client.nodes.list()}
        assert statuses == {"kept": "down", "new": "ready"}


def test_a_rewind_releases_all_variable_locks():
    with simulated_cluster(1) as cluster:
        client = cluster.client
        client.variables.acquire_lock("saved", ttl_s=3600)
        cluster.checkpoint()
        client.namespaces.put("other")
        client.asynchronous.namespace = "other"
        client.variables.acquire_lock("later", ttl_s=3600)

        cluster.rewind()

        client.namespaces.put("other")
        assert client.variables.acquire_lock("later").namespace == "other"
        client.asynchronous.namespace = "default"
        client.variables.acquire_lock("saved")


def test_fall_ill_clears_its_condition_however_the_block_ends():
    def reports(node_id):
        found = cluster.client.nodes.conditions(node_id)
        return {name: (one.status, one.message) for name, one in found.items()}

    with simulated_cluster(1) as cluster:
        (ill,) = cluster.run_agents(1).node_ids
        cluster.add_node(Name="web1")

        with suppress(KeyError), cluster.fall_ill(ill, "gpu", message="Xid 79"):
            during = reports(ill), reports("web1")
            raise KeyError
        with cluster.fall_ill("web1"):
            assert reports("web1") == {"disk": ("unhealthy", "")}
            cluster.client.nodes.purge("web1")

        assert during == ({"gpu": ("unhealthy", "Xid 79")}, {})
        assert reports(ill) == {"gpu": ("healthy", "")}


def test_one_device_of_simulated_agents_fails_and_recovers():
    def instances(node_id):
        (gpus,) = cluster.client.nodes.read(node_id).node_resources.devices
        return [(one.healthy, one.health_description) for one in gpus.instances]

    with simulated_cluster(1) as cluster:
        agents = cluster.run_agents(2, devices=["nvidia/gpu/T4,count=2"])
        ill, well = agents.node_ids

        agents.set_device_health(ill, "1", healthy=False, description="Xid 79")
        assert instances(ill) == [instances(well)[0], (False, "Xid 79")]

        agents.set_device_health(ill, "1", healthy=True)
        assert [healthy for healthy, _ in instances(ill)] == [True, True]


@pytest.mark.parametrize("seed", range(8))
def test_no_server_lags_after_a_rewind_or_when_the_leader_is_killed(seed, monkeypatch):
    replicas, start = {}, Replica.start

    async def start_and_remember(replica):
        await start(replica)
        replicas[replica.status().server_id] = replica

    monkeypatch.setattr(Replica, "start", start_and_remember)

    def node_counts():
        running = [one for one in cluster.processes if one.is_running]
        return {len(replicas[one.files.name].state().nodes) for one in running}

    with simulated_cluster(3, seed=seed) as cluster:
        cluster.checkpoint()
        cluster.add_node()

        cluster.kill_leader()
        assert node_counts() == {1}
        cluster.rewind()
        assert node_counts() == {0}


@pytest.mark.parametrize("turn", [1, 2])
def test_a_checkpoint_of_one_test_does_not_reach_the_next(nodestate_server, turn):
    assert nodestate_server.client.nodes.list() == []
    nodestate_server.add_node()
    nodestate_server.checkpoint()


@pytest.mark.parametrize("fault", ["kill", "lose_answers"])
def test_a_fault_without_a_with_statement_warns(nodestate_server, fault):
    with pytest.warns(RuntimeWarning, match="did nothing") as caught:
        getattr(nodestate_server, fault)()

    assert caught[0].filename == __file__


def test_an_external_node_is_added_once():
    with simulated_cluster(1) as cluster:
        node = cluster.add_node(Name="db1", External=True, TTL=timedelta(minutes=5))

        batch = cluster.client.nodes.register_external_batch(
            [{"Name": "db1", "TTL": "5m"}]
        )

        assert [(one.id, one.index) for one in batch.results] == [(node.id, 0)]


def test_an_external_node_is_set_down_and_ready():
    with simulated_cluster(3) as cluster:
        cluster.add_node(Name="db1", External=True)

        for status in "down", "ready":
            cluster.set_status("db1", status)
            assert cluster.client.nodes.read("db1").status == status
        with pytest.raises(ValueError, match="ready or down"):
            cluster.set_status("db1", "initializing")
