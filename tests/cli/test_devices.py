"""Tests how `node status` and `alloc status` show devices."""

from nodestate.agents.devices import parse_device, registered_devices, set_health
from tests.agents.assigned import given_devices
from tests.cli.conftest import cells
from tests.scripted_server import NODE_ID, Answer, node
from tests.scripted_work import ALLOC_ID, allocation, full_allocation


def holder(*ids, **fields):
    return full_allocation(
        AllocatedResources=given_devices(*ids, task="redis"), **fields
    )


async def test_node_status_shows_each_device_with_its_health_and_allocation(
    scripted, run
):
    devices = registered_devices(
        [parse_device("nvidia/gpu/T4,count=2,memory=16GiB,ecc=true")]
    )
    sent = node(NodeResources={"Devices": devices})
    set_health(sent, "1", healthy=False, description="too hot")
    scripted.add_nodes(sent)
    held = [holder("0", DesiredStatus="stop"), holder("1", ClientStatus="complete")]
    scripted.on(f"/v1/node/{NODE_ID}/allocations", Answer(held))

    lines = cells((await run(f"node status -verbose {NODE_ID}")).out)

    assert lines[lines.index("Devices") + 1 :][:7] == [
        "Device|ID|Healthy|Allocation|Description",
        f"nvidia/gpu/T4|0|true|{ALLOC_ID}|<none>",
        "nvidia/gpu/T4|1|false|<none>|too hot",
        "",
        "Device Attributes",
        "nvidia/gpu/T4 ecc = true",
        "nvidia/gpu/T4 memory = 16 GiB",
    ]


async def test_alloc_status_shows_the_devices_of_a_task(scripted, run):
    scripted.on("/v1/allocations", Answer([allocation()]))
    scripted.on(f"/v1/allocation/{ALLOC_ID}", Answer(holder("0", "2")))

    lines = cells((await run(f"alloc status {ALLOC_ID}")).out)

    assert lines[lines.index("Task Devices") + 1 :][:2] == [
        "Device|IDs",
        "nvidia/gpu/T4|0,2",
    ]


async def test_a_renamed_device_still_shows_the_allocation_that_uses_it(scripted, run):
    devices = registered_devices([parse_device("nvidia/gpu/T4-16GB")])
    scripted.add_nodes(node(NodeResources={"Devices": devices}))
    scripted.on(f"/v1/node/{NODE_ID}/allocations", Answer([holder("0")]))

    lines = cells((await run(f"node status -verbose {NODE_ID}")).out)

    assert f"nvidia/gpu/T4-16GB|0|true|{ALLOC_ID}|<none>" in lines
