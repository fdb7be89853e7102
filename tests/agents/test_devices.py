"""Tests how devices that an operator describes are registered, by simulated nodes
and by our agent.
"""

import pytest

from nodestate.agents.devices import DeviceSpec, parse_device, registered_devices
from nodestate.agents.fleet import AgentFleet
from nodestate.agents.identities import FleetSpec
from nodestate.testing import running_cluster
from tests.agents.cluster import FakeClient, FakeCluster
from tests.agents.hosts import agent, script
from tests.fakes import FakeClock, SequentialIds
from tests.planning.test_devices import ask
from tests.waiting import until


def test_a_device_is_registered_with_typed_attributes():
    [device] = registered_devices(
        [parse_device("a/gpu/M 1/2, id=x,id=y, memory=2 GiB")]
    )

    assert (device["Vendor"], device["Type"], device["Name"]) == ("a", "gpu", "M 1/2")
    assert [(one["ID"], one["Healthy"]) for one in device["Instances"]] == [
        ("x", True),
        ("y", True),
    ]
    memory = device["Attributes"]["memory"]
    assert (memory["Int"], memory["Unit"]) == (2, "GiB")


def test_instances_are_numbered_by_type():
    texts = ["a/gpu/m,count=2", "a/fpga/m", "a/gpu/n"]
    devices = registered_devices(map(parse_device, texts))

    ids = [[one["ID"] for one in device["Instances"]] for device in devices]
    assert ids == [["0", "1"], ["0"], ["2"]]


def test_instances_with_equal_model_and_attributes_form_one_device():
    texts = ["a/gpu/m,id=x", "a/gpu/m,id=y,ecc=true", "a/gpu/m,id=z"]
    devices = registered_devices(map(parse_device, texts))

    ids = [[one["ID"] for one in device["Instances"]] for device in devices]
    assert ids == [["x", "z"], ["y"]]


@pytest.mark.parametrize(
    ("texts", "fault"),
    [
        ("gpu", "not vendor/type/model"),
        ("a//m", "not vendor/type/model"),
        ("a/gpu/m,4", "no NAME=VALUE"),
        ("a/gpu/m,x=1,x=2", "repeated"),
        ("a/gpu/m,count=0", "1 to 256"),
        ("a/gpu/m,count=257", "1 to 256"),
        ("a/gpu/m,count=two", "integer"),
        ("a/gpu/m,count=2,id=x", "an id for each"),
        ("a/gpu/m,id=", "an id for each"),
        ("a/gpu/m,id=x,id=x", 'have the id "x"'),
        ("a/gpu/m a/gpu/n,id=0", 'have the id "0"'),
    ],
)
def test_an_invalid_device_definition_is_refused(texts, fault):
    with pytest.raises(ValueError, match=fault):
        registered_devices(map(parse_device, texts.split()))


async def test_one_device_instance_of_a_simulated_node_can_be_marked_unhealthy():
    clock, sent = FakeClock(), []
    client = FakeClient(FakeCluster(clock))
    register = client.agents.register

    async def note(node, **options):
        sent.append(node)
        return await register(node, **options)

    client.agents.register = note
    spec = FleetSpec(node_count=2, devices=(DeviceSpec("a/gpu/m", 2),))

    def health(node):
        instances = node["NodeResources"]["Devices"][0]["Instances"]
        return [(one["Healthy"], one["HealthDescription"]) for one in instances]

    async with AgentFleet([client], spec, clock=clock, ids=SequentialIds()) as fleet:
        first, second = fleet.agents
        await fleet.set_device_health(
            first.node_id, "1", healthy=False, description="hot"
        )
        with pytest.raises(KeyError, match="no device"):
            await fleet.set_device_health(first.node_id, "2", healthy=False)
        second.fall_silent()
        with pytest.raises(ValueError, match="silent"):
            await fleet.set_device_health(second.node_id, "1", healthy=False)

    assert health(sent[-1]) == [(True, ""), (False, "hot")]
    assert health(second.identity.node) == [(True, ""), (True, "")]


@pytest.mark.slow
def test_our_agent_takes_devices_from_its_file_and_a_task_gets_one(tmp_path):
    settings = tmp_path / "agent.toml"
    settings.write_text('device = ["nvidia/gpu/T4,id=GPU-a,id=GPU-b,memory=16GiB"]')
    asked = ask(needs="${device.ids} set_contains GPU-b")
    task = script("test $CUDA_VISIBLE_DEVICES = GPU-b", Resources={"Devices": [asked]})
    with (
        running_cluster() as cluster,
        agent(tmp_path / "node", "-config", settings, NODESTATE_ADDR=cluster.url),
    ):
        jobs = cluster.client.jobs
        jobs.register(
            {"ID": "a", "Type": "batch", "TaskGroups": [{"Name": "g", "Tasks": [task]}]}
        )

        until(
            lambda: [one.client_status for one in jobs.allocations("a")] == ["complete"]
        )
