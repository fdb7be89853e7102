"""Tests slow drains and reboots of simulated nodes, in virtual time."""

import time

import pytest

from nodestate.testing import simulated_cluster
from nodestate.wire.nodes import DrainSpec
from tests.build import group_body, job_body
from tests.local.fleets import NODES, save_fleet

SECOND = 1_000_000_000


def start_work(cluster, count=1):
    group = group_body(Count=count, Migrate={"MaxParallel": 1})
    cluster.client.jobs.register(job_body("web", TaskGroups=[group]))
    time.sleep(2)


def running_on(cluster, node_id):
    allocations = cluster.client.nodes.allocations(node_id)
    return sum(one.client_status == "running" for one in allocations)


def drain_s(cluster, node_id):
    """Drain a node, and return how long that took."""
    nodes, began_s = cluster.client.nodes, time.monotonic()
    nodes.drain(node_id, DrainSpec(deadline=3600 * SECOND))
    next(one for one in nodes.read.watch(node_id) if not one.drain)
    assert running_on(cluster, node_id) == 0
    return time.monotonic() - began_s


@pytest.fixture
def cluster():
    with simulated_cluster(1) as cluster:
        yield cluster


@pytest.fixture
def busy(cluster):
    """The id of the only node, which has one allocation."""
    (node_id,) = cluster.run_agents(speed=100).node_ids
    start_work(cluster)
    return node_id


@pytest.mark.slow
def test_slow_drain_delays_drains_only_inside_each_with_block(cluster, busy):
    def with_work_again():
        cluster.client.nodes.set_eligibility(busy, "eligible")
        time.sleep(2)
        return drain_s(cluster, busy)

    with cluster.slow_drain():
        assert 5 < drain_s(cluster, busy) < 6.5
    assert with_work_again() < 1.5
    with cluster.slow_drain():
        assert 5 < with_work_again() < 6.5


@pytest.mark.slow
def test_a_slow_drain_delays_a_nodes_allocations_once_and_not_each_in_turn(cluster):
    (first,) = cluster.run_agents(speed=100).node_ids
    start_work(cluster, count=4)
    cluster.run_agents(2, speed=100, name_prefix="spare")

    with cluster.slow_drain(20):
        assert 20 < drain_s(cluster, first) < 30


def test_delay_stops_keeps_work_running_after_a_forced_drain_until_heal(cluster, busy):
    cluster.delay_stops(60)
    cluster.client.nodes.drain(busy, DrainSpec(deadline=-1))
    time.sleep(3)
    assert not cluster.client.nodes.read(busy).drain
    assert running_on(cluster, busy) == 1

    cluster.heal()

    time.sleep(0.4)
    assert running_on(cluster, busy) == 0


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(("between", "left"), [(5, 0), (0, 1)])
def test_only_delay_stops_of_zero_resets_a_running_delay(cluster, between, left):
    (node_id,) = cluster.run_agents(speed=100).node_ids
    start_work(cluster)
    cluster.delay_stops(5)
    cluster.client.nodes.drain(node_id, DrainSpec())
    time.sleep(3)

    cluster.delay_stops(between)
    cluster.delay_stops(5)

    time.sleep(4)
    assert running_on(cluster, node_id) == left


@pytest.mark.slow
def test_slow_drain_does_not_delay_the_stop_of_a_job(cluster, busy):
    with cluster.slow_drain():
        cluster.client.jobs.stop("web")
        time.sleep(1)
        assert running_on(cluster, busy) == 0


@pytest.mark.slow
def test_a_rewind_ends_the_delay_set_by_delay_stops(cluster, busy):
    cluster.checkpoint()
    cluster.delay_stops(5)

    cluster.rewind()

    cluster.run_agents(speed=100)
    assert drain_s(cluster, busy) < 1.5


def test_slow_drain_refuses_a_duration_of_zero(cluster):
    with pytest.raises(ValueError, match="above 0"), cluster.slow_drain(0):
        pass


@pytest.mark.slow
def test_a_reboot_raises_a_holds_ready_index_and_keeps_status_eligibility_and_drain(
    cluster, busy
):
    nodes = cluster.client.nodes
    with cluster.slow_drain():
        nodes.hold(busy, "me", drain=DrainSpec())
        before = nodes.read(busy)

        cluster.reboot(before.name)

        after = nodes.read(busy)
    assert (after.status, after.scheduling_eligibility) == ("ready", "ineligible")
    assert after.drain_strategy == before.drain_strategy is not None
    assert after.holds[0].ready_index > before.holds[0].ready_index


@pytest.mark.slow
def test_a_node_returns_from_a_reboot_with_new_attributes(cluster):
    nodes = cluster.client.nodes
    old = {"kernel.version": "6.1", "rack": "r1"}
    patched, other = cluster.run_agents(2, attributes=old).node_ids
    start_work(cluster, 2)
    work = running_on(cluster, patched)
    cluster.set_meta(patched, {"owner": "me"})
    nodes.hold(patched, "me")

    cluster.reboot(patched, attributes={"kernel.version": "6.12"})
    after = nodes.read(patched)
    with cluster.silence(f'ID == "{other}"'), pytest.raises(ValueError, match="silent"):
        cluster.reboot(other, attributes={"kernel.version": "6.12"})

    assert (after.attributes["kernel.version"], after.attributes["rack"]) == (
        "6.12",
        "r1",
    )
    assert (after.status, after.scheduling_eligibility) == ("ready", "ineligible")
    assert (after.meta["owner"], running_on(cluster, patched)) == ("me", work)
    assert after.holds[0].ready_index
    assert nodes.read(other).attributes["kernel.version"] == "6.1"


@pytest.mark.slow
def test_only_a_node_with_a_simulated_agent_can_be_rebooted(cluster, busy):
    bare = cluster.add_node(Name="bare")
    stopped = cluster.run_agents(name_prefix="stopped")
    stopped.stop()
    cluster.client.nodes.purge(busy)

    for node in (bare.name, "unknown", busy, *stopped.node_ids):
        with pytest.raises(KeyError, match="no node with a simulated agent"):
            cluster.reboot(node)

    assert busy not in {one.id for one in cluster.client.nodes.list()}


@pytest.mark.slow
def test_a_silenced_node_stays_down_after_a_reboot(cluster, busy):
    with cluster.silence(f'ID == "{busy}"'):
        cluster.reboot(busy)
        assert cluster.client.nodes.read(busy).status == "down"


@pytest.mark.slow
def test_adopted_nodes_drain_slowly_and_reboot(tmp_path):
    with simulated_cluster(1, snapshot=save_fleet(tmp_path / "our.snap")) as cluster:
        web = cluster.client.jobs.allocations("web")
        node_id = next(one.node_id for one in web if one.client_status == "running")
        cluster.client.nodes.hold(NODES[3].node_id, "me")

        cluster.reboot(NODES[3].name)

        assert cluster.client.nodes.read(NODES[3].node_id).holds[0].ready_index
        with cluster.slow_drain(30):
            assert drain_s(cluster, node_id) > 30
