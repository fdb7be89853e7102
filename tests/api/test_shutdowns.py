"""The hold that a node's secret places for a shutdown, and releases after the boot."""

import pytest

from tests.api.conftest import NODE_PATH, OTHER_ID, SECRET, UNKNOWN_ID

CLOSINGS = {
    "eligibility": {"Eligibility": "ineligible"},
    "drain": {"DrainSpec": {}},
    "hold/oncall": {},
}


@pytest.fixture(autouse=True)
async def node(api):
    await api.register()


async def shut_down(api, deadline=60_000_000_000, path=NODE_PATH):
    return await api.put(f"{path}/shutdown", {"SecretID": SECRET, "Deadline": deadline})


async def test_a_node_drains_once_and_opens_after_the_boot(api):
    assert (await shut_down(api)).json == {"ShouldWait": False}
    drained = await api.read()
    await shut_down(api)
    assert drained["Drain"]
    assert await api.read() == drained

    await shut_down(api, 0)
    assert (await api.read())["SchedulingEligibility"] == "eligible"


@pytest.mark.parametrize("is_before", [False, True])
@pytest.mark.parametrize("path", CLOSINGS)
async def test_a_secret_does_not_open_what_another_has_closed(api, path, is_before):
    if not is_before:
        await shut_down(api)
    await api.put(f"{NODE_PATH}/{path}", CLOSINGS[path])
    await shut_down(api)

    assert (await shut_down(api, 0)).status == 200
    node = await api.read()
    assert (node["SchedulingEligibility"], node["Drain"]) == (
        "ineligible",
        path == "drain",
    )


async def test_a_secret_drains_no_other_node(api):
    await api.register(OTHER_ID, SecretID=UNKNOWN_ID)

    assert (await shut_down(api, path=f"/v1/node/{OTHER_ID}")).status == 403


async def test_an_operator_cannot_hold_as_the_agent(api):
    assert (await api.put(f"{NODE_PATH}/hold/agent:shutdown", {})).status == 400


async def test_a_node_that_has_shut_down_can_be_purged(api):
    assert (await shut_down(api)).status == 200
    assert (await api.put(f"{NODE_PATH}/purge")).status == 200
