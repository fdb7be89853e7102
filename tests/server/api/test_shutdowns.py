"""Tests the hold that an agent places on its own node for a shutdown, and
releases after the boot.
"""

import pytest

from nodestate.planning.drains import drain_commands, plan_drains
from tests.build import SECOND_NS, group_body
from tests.server.api.conftest import NODE_PATH, OTHER_ID, SECRET, UNKNOWN_ID
from tests.server.api.working import add_node, schedule, submit
from tests.steps import finish

CLOSINGS = {
    "eligibility": {"Eligibility": "ineligible"},
    "drain": {"DrainSpec": {}},
    "hold/oncall": {},
}


@pytest.fixture(autouse=True)
async def node(api):
    await api.register()


async def shut_down(api, deadline=60_000_000_000, path=NODE_PATH, **more):
    body = {"SecretID": SECRET, "Deadline": deadline, **more}
    return await api.put(f"{path}/shutdown", body)


async def set_status(api, status):
    await api.put(f"{NODE_PATH}/heartbeat", {"SecretID": SECRET, "Status": status})
    assert (await api.read())["Status"] == status


async def test_a_shutdown_drains_a_node_once_and_its_end_makes_the_node_eligible(api):
    assert (await shut_down(api)).json == {"ShouldWait": False}
    drained = await api.read()
    await shut_down(api)
    assert drained["Drain"]
    assert await api.read() == drained

    await shut_down(api, 0)
    assert (await api.read())["SchedulingEligibility"] == "eligible"


@pytest.mark.sweep
@pytest.mark.parametrize("is_before", [False, True])
@pytest.mark.parametrize("path", CLOSINGS)
async def test_ending_a_shutdown_does_not_reopen_a_node_that_an_operator_closed(
    api, path, is_before
):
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


async def test_a_nodes_secret_cannot_shut_down_another_node(api):
    await api.register(OTHER_ID, SecretID=UNKNOWN_ID)

    assert (await shut_down(api, path=f"/v1/node/{OTHER_ID}")).status == 403


async def test_an_operator_cannot_place_the_agents_shutdown_hold(api):
    assert (await api.put(f"{NODE_PATH}/hold/agent:shutdown", {})).status == 400


async def test_a_node_that_has_shut_down_can_be_purged(api):
    assert (await shut_down(api)).status == 200
    assert (await api.put(f"{NODE_PATH}/purge")).status == 200


@pytest.mark.parametrize(
    ("sent", "wait_s"), [({}, 600), ({"Wait": 0}, 0), ({"Wait": SECOND_NS}, 1)]
)
async def test_a_shutdown_without_a_wait_gets_the_default_wait(api, sent, wait_s):
    await shut_down(api, **sent)

    assert (await api.read())["Holds"][0].get("Wait", 0) == wait_s * SECOND_NS


async def test_a_shutdown_with_a_negative_wait_is_400(api):
    assert (await shut_down(api, Wait=-1)).status == 400


async def test_a_shutdown_with_a_wait_but_no_deadline_closes_the_node_without_a_drain(
    api,
):
    assert (await shut_down(api, 0, Wait=0)).json == {"ShouldWait": False}

    node = await api.read()
    assert (node["SchedulingEligibility"], node["Drain"]) == ("ineligible", False)


async def test_a_shutdown_right_after_a_boot_clears_the_expiry_of_its_hold(api):
    await shut_down(api)
    await set_status(api, "down")
    await set_status(api, "ready")
    assert (await api.read())["Holds"][0]["Until"]

    await shut_down(api)
    assert not (await api.read())["Holds"][0]["Until"]


async def test_a_repeated_shutdown_of_a_down_node_keeps_its_hold_unchanged(api):
    await shut_down(api)
    await set_status(api, "down")
    waiting = await api.read()

    await shut_down(api)

    assert (await api.read())["Holds"] == waiting["Holds"]


async def work(api, kind, *, spare, **group):
    await add_node(api)
    await submit(api, Type=kind, TaskGroups=[group_body(**group)])
    schedule(api)
    if spare == "full":
        await api.register(OTHER_ID)
    elif spare:
        await add_node(api, OTHER_ID)


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["service", "batch"])
@pytest.mark.parametrize(
    ("spare", "is_sticky", "should_wait"),
    [
        (True, False, True),
        (True, True, False),
        (False, False, False),
        ("full", False, False),
    ],
)
async def test_an_agent_is_told_to_wait_only_for_allocations_that_will_move(
    api, kind, spare, is_sticky, should_wait
):
    await work(api, kind, spare=spare, EphemeralDisk={"Sticky": is_sticky})

    assert (await shut_down(api)).json == {"ShouldWait": should_wait}


async def test_a_shutdown_tells_the_agent_to_wait_for_an_operators_drain_even_without_spare_capacity(
    api,
):
    await work(api, "batch", spare=False)
    await api.put(f"{NODE_PATH}/drain", {"DrainSpec": {}})

    assert (await shut_down(api)).json == {"ShouldWait": True}


async def test_an_agent_waits_for_an_allocation_whose_replacement_took_the_last_room(
    api,
):
    await work(api, "service", spare=True, EphemeralDisk={"SizeMB": 6000})
    await shut_down(api, 1)
    await api.clock.step(1)
    now_ns = api.clock.now_ns()
    plan = finish(plan_drains(api.replica.state(), now_ns))
    for command in drain_commands(plan, now_ns, api.ids.new_seed):
        api.replica.apply(command)
    schedule(api)

    assert (await shut_down(api)).json == {"ShouldWait": True}
