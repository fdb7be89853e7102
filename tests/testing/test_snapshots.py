"""Tests clusters that begin with a snapshot, whose nodes are adopted by simulated agents."""

import time

import pytest

from nodestate.client import SyncClient
from nodestate.errors import ResponseError, SnapshotError
from nodestate.testing import given_faults, simulated_cluster
from nodestate.wire.nodes import DrainSpec
from tests.local.fleets import NODES, OF_NOMAD, job_of, save_fleet

DC2 = 'Datacenter == "dc2"'
OVERDUE = {
    "heartbeat_ttl_s_min": 10.0,
    "failover_heartbeat_ttl_s": 30.0,
    "heartbeat_grace_s": 10.0,
}


@pytest.fixture
def ours(tmp_path):
    return save_fleet(tmp_path / "our.snap")


def statuses(client):
    return [client.nodes.read(one.node_id).status for one in NODES]


def running_on(client, job_id):
    """Return the numbers of the nodes on which the job runs."""
    allocations = client.jobs.allocations(job_id)
    ids = {one.node_id for one in allocations if one.client_status == "running"}
    return {one.number for one in NODES if one.node_id in ids}


def changed_since(cluster, index):
    """Return the names of the nodes, allocations and services that were written."""
    with SyncClient(cluster.urls, token=cluster.token, namespace="*") as client:
        records = [*client.nodes.list(), *client.allocations.list()]
        listed = client.services.list()
    names = [one.name for one in records if one.modify_index > index]
    for each in listed:
        with SyncClient(
            cluster.urls, token=cluster.token, namespace=each.namespace
        ) as own:
            for name in (one.service_name for one in each.services):
                names += [
                    name for one in own.services.read(name) if one.modify_index > index
                ]
    return sorted(names)


@pytest.mark.slow
def test_adopting_a_node_from_nomads_snapshot_changes_nothing_except_that_batch_work_ends():
    with simulated_cluster(1, snapshot=OF_NOMAD, settings=OVERDUE) as cluster:
        time.sleep(0.9)
        assert changed_since(cluster, 382) == []

        time.sleep(120)

        assert changed_since(cluster, 382) == [
            "cron/periodic-1798223684.g[0]",
            "param/dispatch-1798223684-45eed597.g[0]",
        ]
        assert cluster.every_state() == []
        assert cluster.client.jobs.read("cron/periodic-1798223684").status == "dead"
        with SyncClient(cluster.url, token=cluster.token, namespace="shop") as shop:
            assert [one.port for one in shop.services.read("db")] == [15432]
        with pytest.raises(ResponseError, match="403"):
            SyncClient(cluster.url).nodes.list()


@pytest.mark.slow
def test_a_snapshots_nodes_have_addresses_that_lead_to_no_real_machine():
    with simulated_cluster(1, snapshot=OF_NOMAD) as cluster:
        nodes = cluster.client.nodes
        attributes = [nodes.read(one.id).attributes for one in nodes.list()]

    assert {one["unique.network.ip-address"][:7] for one in attributes} == {"198.19."}


@pytest.mark.slow
def test_a_snapshots_nodes_keep_their_status_and_a_drain_completes(ours):
    with simulated_cluster(1, snapshot=ours, settings=OVERDUE) as cluster:
        client = cluster.client
        assert changed_since(cluster, 1000) == []
        assert client.nodes.read(NODES[5].node_id).drain

        time.sleep(120)

        assert statuses(client) == ["ready"] * 4 + ["down", "ready"]
        assert (
            client.nodes.read(NODES[3].node_id).scheduling_eligibility == "ineligible"
        )
        assert client.nodes.read(NODES[5].node_id).last_drain.status == "complete"
        assert changed_since(cluster, 1000) == ["report.grp[0]", NODES[5].name]


@pytest.mark.slow
def test_new_work_becomes_healthy_and_a_drain_moves_old_work(ours):
    with simulated_cluster(1, snapshot=ours) as cluster:
        client = cluster.client
        drained = min(running_on(client, "web"))
        client.jobs.register(job_of("new", 2))
        client.nodes.drain(NODES[drained].node_id, DrainSpec())

        time.sleep(20)

        assert client.jobs.deployment("new").status == "successful"
        for name in ("web", "new"):
            assert running_on(client, name) == {0, 1, 2} - {drained}
            assert len(client.services.read(name)) == 2


@pytest.mark.slow
def test_a_datacenter_is_lost_and_comes_back(ours):
    with simulated_cluster(snapshot=ours) as cluster:
        client = cluster.client

        with cluster.kill("server1"), cluster.silence(DC2) as lost_ids:
            assert lost_ids == sorted(NODES[number].node_id for number in (1, 3, 5))
            assert statuses(client)[1::2] == ["disconnected", "down", "down"]
            time.sleep(5)
            assert running_on(client, "web") == {0, 2}
            assert running_on(client, "patient") == set()

        assert statuses(client) == ["ready"] * 4 + ["down", "ready"]
        assert running_on(client, "patient") == {1}
        assert len(client.jobs.allocations("patient")) == 1


@pytest.mark.slow
def test_a_nested_silence_brings_back_only_the_agents_that_it_silenced(ours):
    with simulated_cluster(1, snapshot=ours) as cluster:
        added = cluster.run_agents(1).node_ids

        with cluster.silence(f'Name == "{NODES[2].name}"'):
            with cluster.silence('Datacenter == "dc1"') as lost_ids:
                assert set(lost_ids) == {NODES[0].node_id, *added}
            assert statuses(cluster.client)[::2] == ["ready", "down", "down"]

        with (
            pytest.raises(ValueError, match="no node"),
            cluster.silence("Name == none"),
        ):
            pass


@pytest.mark.slow
def test_a_purged_node_registers_again_as_it_was():
    with simulated_cluster(1, snapshot=OF_NOMAD, settings=OVERDUE) as cluster:
        nodes = cluster.client.nodes
        before = nodes.read(nodes.list()[0].id)

        nodes.purge(before.id)
        time.sleep(20)

        after = nodes.read(before.id)
        assert after.status == "ready"
        for name in ("computed_class", "attributes", "node_resources", "http_addr"):
            assert getattr(after, name) == getattr(before, name)


@pytest.mark.slow
def test_a_rewind_goes_back_to_the_snapshot_with_its_agents(ours):
    with simulated_cluster(1, snapshot=ours) as cluster:
        client = cluster.client
        before = client.nodes.list(), client.allocations.list()
        with cluster.silence(DC2):
            cluster.rewind()
        time.sleep(0.9)

        assert (client.nodes.list(), client.allocations.list()) == before
        client.jobs.register(job_of("new", 3))
        time.sleep(5)
        assert running_on(client, "new") == {0, 1, 2}


def test_an_adopted_allocation_has_simulated_stats_and_refuses_a_restart():
    with simulated_cluster(1, snapshot=OF_NOMAD) as cluster:
        client = cluster.client
        allocation = client.jobs.allocations("sys")[0]

        assert (
            client.tasks.stats(allocation.id).tasks["t"].resource_usage.memory_stats.rss
        )
        with pytest.raises(ResponseError, match="the node is simulated"):
            client.tasks.restart(allocation.id)


@pytest.mark.slow
def test_schedules_of_faults_begin_with_the_snapshot():
    seen = []

    @given_faults(
        "lose_answers", virtual_time=True, servers=1, schedules=1, snapshot=OF_NOMAD
    )
    def close(cluster, faults):
        with faults, SyncClient(cluster.urls, token=cluster.token) as tool:
            (node,) = tool.nodes.list()
            seen.append(node.scheduling_eligibility)
            tool.nodes.set_eligibility(node.id, "ineligible")

    close()

    assert seen == ["eligible"] * 2


@pytest.mark.slow
def test_a_snapshot_without_nodes_loads_and_a_missing_file_is_named(tmp_path):
    path = tmp_path / "empty.snap"
    with simulated_cluster(1) as cluster, path.open("wb") as file:
        cluster.client.operator.save_snapshot(file.write)

    with simulated_cluster(1, snapshot=path) as cluster:
        assert (cluster.client.nodes.list(), cluster.token) == ([], "")
    with pytest.raises(SnapshotError, match=r"none\.snap: No such file"):
        simulated_cluster(snapshot=tmp_path / "none.snap").__enter__()


@pytest.mark.slow
def test_nodes_are_added_beside_those_that_another_test_has_added(tmp_path):
    path = tmp_path / "added.snap"
    with simulated_cluster(1) as cluster, path.open("wb") as file:
        for _ in range(2):
            cluster.add_node()
            cluster.run_agents()
        cluster.client.operator.save_snapshot(file.write)

    with simulated_cluster(1, snapshot=path) as cluster:
        cluster.add_node()
        cluster.run_agents()

        assert len(cluster.client.nodes.list()) == 6


@pytest.mark.slow
def test_a_restore_of_tokens_does_not_lock_a_test_out(tmp_path):
    path = tmp_path / "guarded.snap"
    with simulated_cluster(1, settings={"acl_enabled": True}) as cluster:
        secret = cluster.client.acl.bootstrap().secret_id
        with SyncClient(cluster.urls, token=secret) as manager, path.open("wb") as file:
            manager.operator.save_snapshot(file.write)

    with simulated_cluster(1) as cluster:
        cluster.client.operator.restore_snapshot(path)

        assert cluster.client.nodes.list() == []
