"""Tests the simulated nodes of `nodestate test`: their addresses, their purge, and a whole roll."""

import os
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import ip_address, ip_network
from subprocess import PIPE, Popen

import pytest
from msgspec.structs import replace

from nodestate.agents.identities import FleetSpec, identities
from nodestate.errors import ResponseError
from nodestate.fsm.state import State
from nodestate.takeover.rehearsal import read_rehearsal, reserve_addresses
from nodestate.testing import simulated_cluster
from nodestate.testing.cluster import Cluster
from nodestate.testing.control import Control
from nodestate.testing.programs import Ran
from nodestate.testing.states import CONSISTENT, states_since
from nodestate.testing.testbed import running_testbed
from nodestate.wire.nodes import DrainSpec
from tests.build import group_body, job_body, new_state
from tests.local.fleets import OF_NOMAD, save_fleet
from tests.server.api.restoring import snapshot_of
from tests.waiting import until

SHORT_TTL = {"heartbeat_ttl_s_min": 10.0}


@pytest.fixture(scope="module")
def shared():
    with running_testbed(3, None, os.environ) as testbed:
        testbed.set_up(())
        group = group_body(Count=3)
        testbed.cluster.client.jobs.register(job_body("web", TaskGroups=[group]))
        testbed.states.at_rest()
        testbed.cluster.checkpoint()
        yield testbed


@pytest.fixture
def testbed(shared):
    shared.reset()
    return shared


def addresses(cluster):
    return {one.id: one.address for one in cluster.client.nodes.list()}


@pytest.mark.slow
def test_each_node_has_its_own_reserved_address_and_keeps_it(testbed):
    cluster, methods = testbed.cluster, Control(testbed).methods
    first = addresses(cluster)

    for _ in range(2):
        methods["add_node"]()
        methods["run_agents"](count=2)

    found = set(addresses(cluster).values())
    assert len(found) == 9
    assert all(ip_address(one) in ip_network("198.18.0.0/15") for one in found)
    assert '"10.' not in str(cluster.client.nodes.read(min(first))).replace("'", '"')
    cluster.client.nodes.purge(min(first))
    methods["reset"]()
    assert addresses(cluster) == first


@pytest.mark.slow
def test_starting_a_program_with_a_given_address_does_not_wait_for_the_proxies(
    testbed, monkeypatch
):
    """`-meanwhile` is started on their event loop, which would wait for itself."""
    monkeypatch.setattr(testbed.cluster, "leader", lambda: pytest.fail("a deadlock"))

    program = testbed.start(["sh", "-c", "echo $NOMAD_ADDR $NODESTATE_ADDR"], "other")

    assert program.finish(60).output == "other other"


@pytest.mark.slow
def test_the_testbed_places_jobs_on_the_same_node_each_time_so_that_replays_match(
    testbed,
):
    client, places = testbed.cluster.client, set()

    for number in range(6):
        name = f"one{number}"
        client.jobs.register(job_body(name, TaskGroups=[group_body(Count=1)]))
        placed = until(lambda name=name: client.jobs.allocations(name))
        places |= {one.node_name for one in placed}

    assert places == {"simulated-00000"}


@pytest.mark.slow
def test_closed_nodes_are_counted_from_the_end_of_the_reset(testbed, monkeypatch):
    """Each agent's start is an event, so a list of all nodes for each would be quadratic."""
    nodes, lengths = testbed.cluster.client.nodes, []

    async def measured(*arguments):
        states = await states_since(*arguments)
        lengths[:] = map(len, states)
        return states

    monkeypatch.setattr("nodestate.testing.testbed.states_since", measured)
    nodes.set_eligibility("simulated-00000", "ineligible")
    with monkeypatch.context() as patched:
        patched.setattr(testbed.cluster, "rewind", lambda **_: None)
        patched.setattr(testbed, "_add_nodes", lambda: None)
        testbed.reset()
    assert testbed.maintenance().closed == 1

    for eligibility in "ineligible", "eligible":
        nodes.set_eligibility("simulated-00001", eligibility)

    assert (testbed.maintenance().closed, lengths) == (2, [2, 2])


@pytest.mark.slow
def test_busy_purges_lists_only_applied_purges_of_nodes_with_work(testbed):
    client = testbed.cluster.client
    nodes = client.nodes
    client.jobs.register(job_body("logs", Type="system"))
    testbed.states.at_rest()
    first, second, _ = sorted({x.node_id for x in client.jobs.allocations("web")})
    nodes.set_eligibility(first, "ineligible")
    with pytest.raises(ResponseError):
        nodes.purge(first, cas=1)
    assert testbed.busy_purges() == []

    nodes.purge(first)
    client.jobs.stop("web")
    testbed.states.at_rest()
    nodes.purge(second)  # with only the system job

    assert [one.id for one in testbed.busy_purges()] == [first]


@pytest.mark.slow
def test_a_purge_cuts_a_drain_short_unless_the_drain_is_forced(testbed):
    cluster = testbed.cluster
    nodes = cluster.client.nodes
    forced, patient, cancelled = sorted(addresses(cluster))

    with cluster.slow_drain(60):
        nodes.drain(forced, DrainSpec(deadline=-1))
        nodes.drain(patient, DrainSpec())
        nodes.drain(cancelled, DrainSpec())
        nodes.drain(cancelled, None)
        for node_id in forced, patient, cancelled:
            nodes.purge(node_id)

    early = [one.id for one in testbed.busy_purges() if one.cuts_drain_short]
    assert early == [patient, cancelled]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fates", "left"),
    [
        (["purged"], []),
        (["purged", "down", "disconnected", "ready"], ["down", "down", "ready"]),
    ],
)
def test_each_run_begins_with_the_nodes_that_the_set_up_left(fates, left, monkeypatch):
    def set_up(*_):
        spec = FleetSpec(node_count=len(fates), seed="agents 0")
        for node, fate in zip(identities(spec), fates, strict=True):
            if fate == "purged":
                client.nodes.purge(node.node_id)
            else:
                client.agents.heartbeat(node.node_id, node.secret_id, fate)
        down = partial(client.nodes.list, CONSISTENT, filter='Status == "down"')
        until(lambda: len(down()) == left.count("down"))
        return Ran(0, "", 0)

    with running_testbed(len(fates), None, os.environ) as testbed:
        client = testbed.cluster.client
        monkeypatch.setattr(testbed, "run", set_up)
        testbed.set_up(["set-up"])

        for _ in range(2):
            testbed.reset()
            listed = sorted(client.nodes.list(CONSISTENT), key=lambda one: one.name)
            assert [one.status for one in listed] == left


@pytest.mark.release
@pytest.mark.parametrize(
    ("steps", "left"),
    [
        ("restore", ["simulated-00000", "simulated-00001"]),
        ("purge restore", ["simulated-00001"]),
        ("save restore purge", ["simulated-00001"]),
        ("save purge restore", ["simulated-00000", "simulated-00001"]),
    ],
)
def test_a_set_up_that_restores_a_snapshot_keeps_the_nodes_that_it_has_not_purged(
    steps, left, monkeypatch, tmp_path
):
    def set_up(*_):
        for step in steps.split():
            if step == "save":
                with seed.open("wb") as file:
                    client.operator.save_snapshot(file.write)
            elif step == "purge":
                client.nodes.purge(testbed.simulated_ids[0])
            else:
                client.operator.restore_snapshot(seed)
        return Ran(0, "", 0)

    seed = tmp_path / "seed.snap"
    seed.write_bytes(snapshot_of(new_state()))
    with running_testbed(2, None, os.environ) as testbed:
        client = testbed.cluster.client
        monkeypatch.setattr(testbed, "run", set_up)
        testbed.set_up(["set-up"])

        for _ in range(2):
            testbed.reset()
            listed = {one.name: one.status for one in client.nodes.list(CONSISTENT)}
            assert listed == dict.fromkeys(left, "ready")


@pytest.mark.slow
def test_a_node_that_the_set_up_leaves_down_after_a_restore_stays_down(
    monkeypatch, tmp_path
):
    def set_up(*_):
        with seed.open("wb") as file:
            client.operator.save_snapshot(file.write)
        client.operator.restore_snapshot(seed)
        (node,) = identities(FleetSpec(node_count=1, seed="agents 0"))
        client.agents.heartbeat(node.node_id, node.secret_id, "down")
        return Ran(0, "", 0)

    seed = tmp_path / "seed.snap"
    with running_testbed(1, None, os.environ) as testbed:
        client = testbed.cluster.client
        monkeypatch.setattr(testbed, "run", set_up)
        testbed.set_up(["set-up"])
        testbed.reset()

        assert [one.status for one in client.nodes.list(CONSISTENT)] == ["down"]


def test_each_node_of_a_fixture_has_its_own_reserved_address():
    with simulated_cluster(1) as cluster:
        for _ in range(2):
            cluster.run_agents(2)
            cluster.add_node()

        found = set(addresses(cluster).values())

    assert found == {f"198.18.0.{number}" for number in range(1, 7)}


@pytest.mark.slow
def test_after_a_rewind_nodes_keep_their_addresses_and_new_nodes_get_others():
    with simulated_cluster(1) as cluster:
        cluster.run_agents(2)
        cluster.add_node()
        before = addresses(cluster)
        cluster.checkpoint()
        cluster.add_node()
        cluster.rewind()

        added = cluster.add_node()
        cluster.run_agents(2)

        assert addresses(cluster) == before | {added.id: "198.18.0.4"}


@pytest.mark.slow
@pytest.mark.parametrize("rejoins", [True, False])
@pytest.mark.parametrize("is_adopted", [True, False])
def test_a_purged_node_rejoins_unless_told_not_to(
    tmp_path, monkeypatch, rejoins, is_adopted
):
    make = partial(Cluster, purged_nodes_rejoin=rejoins)
    monkeypatch.setattr("nodestate.testing.simulated.cluster.Cluster", make)
    snapshot = save_fleet(tmp_path / "our.snap") if is_adopted else None
    with simulated_cluster(1, snapshot=snapshot, settings=SHORT_TTL) as cluster:
        nodes = cluster.client.nodes
        if not is_adopted:
            cluster.run_agents()
        node_id = nodes.list(filter='Status == "ready"')[0].id

        nodes.purge(node_id)

        time.sleep(30)
        assert (node_id in addresses(cluster)) is rejoins


@pytest.mark.slow
def test_a_roll_goes_on_after_each_reboot_and_waits_for_slow_drains(testbed):
    cluster, methods = testbed.cluster, Control(testbed).methods
    nodes, rebooted = cluster.client.nodes, []
    words = [sys.executable, "-m", "nodestate", "node", "roll", "-yes"]
    words += ["-address", cluster.url, "-filter", "Datacenter == dc1"]
    words += ["-ready-timeout", "20s", "--", "echo", "reboot {}"]
    methods["slow_drain"](seconds=0.5)

    with Popen(words, stdout=PIPE, text=True) as roll:
        for line in roll.stdout:
            if name := line.strip().partition("| reboot ")[2]:
                work = nodes.allocations(nodes.read(name).id)
                rebooted.append({one.client_status for one in work})
                methods["reboot"](node_id=name)

    assert roll.returncode == 0
    assert rebooted == [{"complete"}] * 3
    assert {one.scheduling_eligibility for one in nodes.list()} == {"eligible"}


@pytest.mark.slow
def test_nodes_reboot_at_once_from_several_threads(testbed):
    cluster = testbed.cluster
    node_ids = list(addresses(cluster))

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(cluster.reboot, node_ids * 2))

    assert {one.status for one in cluster.client.nodes.list()} == {"ready"}


def test_no_real_address_of_a_snapshot_stays_in_nodes_allocations_or_services():
    def found(state):
        tables = state.nodes, state.allocations, state.services
        text = repr([list(table.values()) for table in tables])
        return set(re.findall(r"\b\d{1,3}(?:\.\d{1,3}){3}\b", text))

    state = read_rehearsal(OF_NOMAD).imported.state
    key, node = next(iter(state.nodes.items()))
    meta = {"bmc": "10.9.8.7:623", "same": "10.9.8.7", "v6": "fd00::7", "word": "abc"}
    meta |= {"version": "1.2.3.4", "url": "http://[fd00::7]:80/", "list": "[abc] a::b"}
    state.put_at(State.nodes, key, replace(node, meta=meta))
    count = len(found(state)) + 1  # less the version, and plus two of IPv6

    reserve_addresses(state)

    reserved = {x for x in found(state) if ip_address(x) in ip_network("198.19.0.0/16")}
    assert (found(state) - reserved, len(reserved)) == ({"1.2.3.4"}, count)
    meta = state.nodes[key].meta
    assert (meta["bmc"], meta["word"]) == (f"{meta['same']}:623", "abc")
    assert meta["v6"] in reserved - {meta["same"]}
    assert (meta["url"], meta["list"]) == (f"http://{meta['v6']}:80/", "[abc] a::b")


@pytest.mark.release
def test_the_nodes_of_a_snapshot_have_reserved_addresses():
    with running_testbed(0, OF_NOMAD, os.environ) as testbed:
        nodes = testbed.cluster.client.nodes
        attributes = [nodes.read(one.id).attributes for one in nodes.list()]

    assert {one["unique.network.ip-address"][:7] for one in attributes} == {"198.19."}
