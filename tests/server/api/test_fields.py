"""Tests the parameter `fields`, which selects the keys that the entries of a list have."""

import pytest

from tests.server.api.conftest import NODE_ID, OTHER_ID
from tests.server.api.working import ROOM, report, run_job


@pytest.fixture
async def busy(api):
    await run_job(api)
    return api


async def test_each_selected_field_has_the_same_value_as_in_the_full_record(busy):
    node = (await busy.get("/v1/nodes")).json[0] | await busy.read()
    (allocation,) = (await busy.get("/v1/allocations?resources=true")).json

    for table, whole in (("nodes", node), ("allocations", allocation)):
        for key, value in whole.items():
            answer = await busy.get(f"/v1/{table}?fields={key}")
            assert answer.json == [{"ID": whole["ID"], key: value}]


async def test_fields_can_select_capacity_and_single_map_keys(api):
    await api.register(
        Meta={"rack": "r1", "row": "2"},
        NodeResources=ROOM,
        ReservedResources={"Cpu": {"CpuShares": 500}},
    )

    fields = "Capacity,Meta.rack,Meta.none,Attributes.kernel.name"
    assert (await api.get(f"/v1/nodes?fields={fields}")).json == [
        {
            "ID": NODE_ID,
            "Capacity": {"CPU": 3500, "MemoryMB": 4000, "DiskMB": 10_000},
            "Meta": {"rack": "r1"},
            "Attributes": {"kernel.name": "linux"},
        }
    ]


async def test_a_blocking_list_of_allocated_wakes_when_an_allocation_ends(busy):
    path = "/v1/nodes?fields=Allocated"
    before = await busy.get(path)
    (allocation,) = (await busy.get("/v1/allocations?fields=Allocated")).json

    after = await busy.read_during(
        f"{path}&index={before.index}", lambda: report(busy, "complete")
    )

    assert before.json[0]["Allocated"] == allocation["Allocated"]
    assert allocation["Allocated"]["CPU"] == 100
    assert after.json[0]["Allocated"] == {"CPU": 0, "MemoryMB": 0, "DiskMB": 0}
    assert after.index > before.index


@pytest.mark.parametrize("field", ["Name", "Allocated"])
async def test_filters_and_pages_work_with_the_fields_parameter(busy, field):
    await busy.register(OTHER_ID, Name="beta")
    path = f"/v1/nodes?fields={field}"

    first = await busy.get(f"{path}&per_page=1")
    rest = await busy.get(f"{path}&next_token={first.headers['x-nomad-nexttoken']}")

    assert [one["ID"] for one in first.json + rest.json] == [OTHER_ID, NODE_ID]
    assert (await busy.get(f"{path}&filter=Name==alpha")).json == rest.json


@pytest.mark.parametrize("table", ["nodes", "allocations"])
async def test_unknown_fields_and_too_many_are_refused(api, table):
    unknown = await api.get(f"/v1/{table}?fields=Nmae")
    many = await api.get(f"/v1/{table}?fields={'ID,' * 64}ID")

    assert (unknown.status, many.status) == (400, 400)
    assert unknown.text.startswith('unknown field "Nmae": expected one of ')
    assert "FIELDS_MAX" in many.text
