"""Tests what happens to allocations when their machine loses its IP address.

It also tests that the node's facts count the disk that allocations have booked.
"""

import pytest

from tests.agents.assigned import ALLOCATION_ID
from tests.agents.test_membership import conditions_of
from tests.agents.virtual import OTHER_ID, task, virtual

OLD, NEW = "10.77.0.5", "10.77.0.9"
SHARED = {
    "DiskMB": 30,
    "Networks": [{"DynamicPorts": [{"Label": "p", "HostNetwork": "vpn"}]}],
    "Ports": [{"Label": "p", "Value": 20_000, "HostIP": OLD}],
}


class Network:
    """Starts an agent with the host network `vpn`, and an allocation there."""

    def __init__(self, node, kind="service", *more):
        self.node, self.addresses = node, [OLD]
        self.start()
        node.add(kind, task(), *more, fields={"AllocatedResources": {"Shared": SHARED}})

    def start(self):
        def read_facts(drivers, booked_mb):
            self.booked_mb = booked_mb
            listed = [{"Alias": "vpn", "Address": one} for one in self.addresses]
            resources = {"NodeNetworks": [{"Addresses": listed}]}
            return usual(drivers) | {"NodeResources": resources}

        usual = self.node.machine.for_agent().read_facts
        self.node.start(
            read_facts=read_facts, has_address=lambda one: one in self.addresses
        )

    async def change(self, second, *addresses, by_reboot=False):
        await self.node.at(second)
        self.addresses = addresses
        if by_reboot:
            self.node.machine.reboot()
            self.start()


def reason(node):
    return node.stored.task_states["web"].failure.display_message


@virtual
async def test_a_task_is_not_started_with_an_address_that_is_gone(node):
    network = Network(node, "service", task("run_s=1", "last", "poststop"))
    await network.change(5, NEW, by_reboot=True)
    await node.at(40)

    assert (node.status(), node.times("start")) == ("failed", [0])
    assert f"no longer has the address {OLD}" in reason(node)
    assert node.times("start", "last")


@virtual
async def test_a_start_waits_for_an_address_that_comes_late(node):
    network = Network(node)
    await network.change(5, by_reboot=True)
    await network.change(20.5, OLD)
    await node.at(200)

    assert (node.status(), node.times("start")) == ("running", [0, 21])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "meanwhile", "for_s"),
    [("service", [], 200), ("service", [NEW], 50), ("batch", [NEW], 200)],
)
@virtual
async def test_a_running_task_outlasts_a_loss_of_its_address(
    node, kind, meanwhile, for_s
):
    network = Network(node, kind)
    for second in (5, 250):
        await network.change(second, *meanwhile)
        await network.change(second + for_s, OLD)

    assert (node.status(), node.events()) == ("running", ["Started"])


@virtual
async def test_a_service_allocation_fails_once_its_nodes_address_has_changed_for_good(
    node,
):
    await Network(node).change(5, NEW)
    await node.at(100)

    assert (node.status(), node.times("stop")) == ("failed", [75])
    assert f"no longer has the address {OLD}" in reason(node)


@virtual
async def test_node_attributes_change_after_a_system_job_fails_for_a_lost_address(node):
    def attributes():
        return node.agent._registered.node["Attributes"]

    network = Network(node, "system")
    node.add(
        "batch", task(), id_=OTHER_ID, fields={"AllocatedResources": {"Shared": SHARED}}
    )
    await network.change(5, NEW)
    await node.at(30)
    before = attributes()
    await node.at(100)

    assert node.status() == "failed"
    assert attributes() != before


@virtual
async def test_booked_disk_is_counted_right_after_a_reboot_and_freed_by_a_stop(node):
    network = Network(node)
    await network.change(5, OLD, by_reboot=True)
    await node.at(6)
    assert network.booked_mb == {ALLOCATION_ID: 30}

    node.stop()
    await node.at(30)
    assert network.booked_mb == {}


@pytest.mark.parametrize("has_twin", [False, True])
@virtual
async def test_a_missing_address_fails_no_allocation_while_the_node_has_a_twin(
    node, has_twin
):
    node.start(has_address=lambda _: False)
    conditions_of(node)
    fields = {"AllocatedResources": {"Shared": SHARED}, "ClientStatus": "running"}
    node.add("service", task(), fields=fields)
    await node.at(40)
    node.cluster.heartbeat_fields["has_twin"] = has_twin
    await node.at(200)

    assert node.status() == ("running" if has_twin else "failed")
    assert bool(node.cluster.reports) != has_twin


@virtual
async def test_an_exiting_agent_whose_node_has_a_twin_does_not_mark_the_node_down(node):
    node.start(keeps_tasks=False)
    conditions_of(node)
    node.cluster.heartbeat_fields["has_twin"] = True
    await node.at(10)
    node.told_to_stop.set()
    await node.running

    assert node.cluster.statuses[node.id] == "ready"
