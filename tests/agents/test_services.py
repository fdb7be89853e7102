"""Tests the service instances that our agents, real and simulated, register."""

import asyncio

import pytest
from msgspec.structs import replace

from nodestate.agents.fleet import AgentFleet
from nodestate.agents.identities import Adoption, FleetSpec, identities
from nodestate.agents.services import offered_by
from nodestate.errors import ResponseError
from nodestate.model.node import NodeStatus
from tests.agents.assigned import ALLOCATION_ID, assigned
from tests.agents.cluster import unreachable
from tests.agents.test_agent import World
from tests.fakes import SequentialIds

(NODE,) = identities(FleetSpec(node_count=1))
PORTS = {"Shared": {"Ports": [{"Label": "http", "Value": 2000, "HostIP": "10.9.9.9"}]}}


def service(name="web", **fields):
    return {"Name": name, "Provider": "nomad", "PortLabel": "http", **fields}


def offering(*services, **fields):
    return assigned(group={"Services": services}, AllocatedResources=PORTS, **fields)


@pytest.mark.parametrize(
    ("fields", "place"),
    [
        ({}, ("10.9.9.9", 2000)),
        ({"Address": "${node.unique.name}"}, ("simulated-00000", 2000)),
        ({"Address": "10.1.1.1", "PortLabel": "9999"}, ("10.1.1.1", 9999)),
        ({"PortLabel": ""}, ("198.18.0.1", 0)),
    ],
)
def test_an_instance_has_the_address_of_its_port_or_its_own(fields, place):
    (one,), _ = offered_by(offering(service(**fields)), ["web"], NODE.node, {})

    assert (one.address, one.port) == place


def test_instances_have_nomads_ids_and_only_running_tasks_offer_services():
    tasks = [
        {"Name": name, "Env": {"A": "b"}, "Services": [service("${TASK}-${A}")]}
        for name in ("up", "down")
    ]
    group = {"Services": [service(), service("c", Provider="")], "Tasks": tasks}

    instances, _ = offered_by(
        assigned(group=group, AllocatedResources=PORTS), ["up"], NODE.node, {}
    )

    assert [one.id for one in instances] == [
        f"_nomad-task-{ALLOCATION_ID}-group-grp-web-http",
        f"_nomad-task-{ALLOCATION_ID}-up-up-b-http",
    ]


@pytest.mark.parametrize(("is_canary", "tag"), [(False, "on-2000"), (True, "canary")])
def test_a_canary_has_its_own_tags(is_canary, tag):
    tagged = service(Tags=["on-${NOMAD_PORT_http}"], CanaryTags=["canary"])
    assignment = offering(tagged, DeploymentStatus={"Canary": is_canary})

    (one,), _ = offered_by(assignment, ["web"], NODE.node, {})

    assert one.tags == (tag,)


class Offering(World):
    async def place(self, *services, **fields):
        self.cluster.put(self.node_id, offering(*services, ID="a", **fields))
        await self.clock.step(3)

    async def change(self, **fields):
        self.cluster.update(self.node_id, **fields)
        await self.clock.step(1)

    def names(self):
        return [one.service_name for one in self.cluster.instances.values()]

    def notes(self):
        events = self.cluster.last_report("a").task_states["web"].events
        return [one.message for one in events if one.type == "Service"]


@pytest.fixture
async def world():
    made = Offering()
    async with made.running():
        yield made


async def test_instances_follow_job_updates_and_are_deregistered_before_tasks_stop(
    world,
):
    await world.place(service("old"))
    await world.clock.step(60)
    assert (world.names(), world.cluster.service_call_count) == (["old"], 1)

    await world.change(job=offering(service("new")).job, alloc_modify_index=9)
    assert world.names() == ["new"]

    await world.change(desired_status="stop", alloc_modify_index=10)
    assert (world.names(), world.status()) == ([], "running")


@pytest.mark.parametrize("left", [["new"], []])
async def test_the_agent_corrects_outdated_service_instances_after_a_registry_restore(
    world, left
):
    await world.place(service("old"))
    saved = dict(world.cluster.instances)
    await world.change(job=offering(*map(service, left)).job, alloc_modify_index=9)

    world.cluster.instances = saved
    await world.change(alloc_modify_index=20)

    assert world.names() == left


@pytest.mark.parametrize("services", [[], [service(Provider="consul")]])
async def test_an_allocation_with_nothing_to_register_makes_no_service_call(
    world, services
):
    await world.place(*services)
    await world.change(desired_status="stop")

    assert world.cluster.service_call_count == 0


async def test_a_404_for_services_is_no_fault_and_the_next_change_sends_them_again(
    world,
):
    world.cluster.service_error = ResponseError(404, "node not found")
    await world.place(service())
    await world.clock.step(60)
    assert (world.status(), world.cluster.service_call_count) == ("running", 1)
    assert (world.notes(), world.fleet.counts().errors) == ([], 0)

    world.cluster.service_error = None
    await world.change(alloc_modify_index=9)

    assert world.names() == ["web"]


async def test_a_registration_is_repeated_until_a_server_takes_it(world):
    world.cluster.service_error = ResponseError(503, "No cluster leader")
    await world.place(service())
    await world.clock.step(70)

    world.cluster.service_error = None
    await world.clock.step(30)

    assert (world.names(), world.status()) == (["web"], "running")


async def test_a_service_that_cannot_be_registered_is_named_in_one_task_event(world):
    await world.place(service("bad", PortLabel="nope"), service())
    await world.change(alloc_modify_index=9)

    assert (world.names(), world.status()) == (["web"], "running")
    assert world.notes() == [
        'Service "bad" is not registered: invalid port "nope": port label not found'
    ]


async def test_services_that_cannot_be_read_are_named_in_a_task_event(world):
    await world.place(service(Tags="a"))

    assert (world.names(), world.status()) == ([], "running")
    (note,) = world.notes()
    assert note.startswith("Services are not registered: Services: Expected `array")


@pytest.mark.parametrize("left", [["web"], ["renamed"], []])
async def test_the_next_agent_deregisters_services_removed_from_the_job_meanwhile(left):
    world = Offering()
    async with world.running():
        await world.place(service("web"), service("admin"))
    job = offering(*map(service, left)).job
    world.cluster.update(world.node_id, job=job, alloc_modify_index=9)

    world.fleet = world.make_fleet()
    async with world.running():
        await world.clock.step(60)

    assert (world.names(), world.cluster.service_call_count) == (left, 2)


async def test_an_adopted_node_makes_no_call_for_work_without_services():
    world = Offering()
    async with world.running():
        await world.place()
    adoption = Adoption(status=NodeStatus.READY, instance_ids={})
    spec = FleetSpec(node_count=1, nodes=(replace(NODE, adoption=adoption),))

    async with AgentFleet([world.client], spec, clock=world.clock, ids=SequentialIds()):
        await world.clock.step(60)

    assert world.cluster.service_call_count == 0


@pytest.mark.parametrize("hindrance", ["hung report", "back-off"])
async def test_a_deregistration_is_sent_promptly_despite_a_hung_report_or_a_back_off(
    hindrance,
):
    world = World()
    async with world.running():
        world.cluster.put(world.node_id, offering(service(), ID="a"))
        await world.clock.step(5)
        assert world.cluster.instances
        if hindrance == "hung report":
            vars(world.client)["report"] = lambda *_: asyncio.Event().wait()
        else:
            world.client.error = unreachable()
        await world.clock.step(25)
        world.client.error = None
        world.cluster.update(world.node_id, desired_status="stop")
        await world.clock.step(2.5)

        assert not world.cluster.instances


async def test_services_that_cannot_be_encoded_hold_up_no_report():
    world = World()
    world.cluster.service_error = OverflowError()
    async with world.running():
        world.cluster.put(world.node_id, offering(service(), ID="a"))
        await world.clock.step(5)

        assert world.status() == "running"
        assert "not registered" in str(world.cluster.last_report("a"))
