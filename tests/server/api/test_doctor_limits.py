"""Tests what `doctor` says of nodes whose tasks get no memory limit."""

import pytest

from tests.server.api.conftest import NODE_ID, OTHER_ID


def drivers(name, description):
    return {name: {"Detected": True, "Healthy": True, "HealthDescription": description}}


async def findings(api):
    listed = (await api.get("/v1/status/doctor")).json["Findings"]
    return [one for one in listed if one["Check"] == "memory-limits"]


@pytest.mark.parametrize(
    ("driver", "description"),
    [
        ("raw_exec", "no memory limits"),
        ("docker", "containers get no memory limit: Docker lacks that cgroup"),
    ],
)
async def test_a_node_that_cannot_limit_memory_is_a_note(api, driver, description):
    await api.register(Name="web1", Drivers=drivers(driver, description))
    await api.register(OTHER_ID, Name="web2", Drivers=drivers(driver, "Healthy"))

    (found,) = await findings(api)

    assert found["Severity"] == "note"
    assert found["Title"] == f"Nodes whose {driver} tasks get no memory limit: web1"
    assert NODE_ID in found["Command"]


async def test_a_down_node_gets_no_note_about_memory_limits(api):
    await api.register(Status="down", Drivers=drivers("raw_exec", "no memory limits"))

    assert await findings(api) == []
