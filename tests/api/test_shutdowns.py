"""Tests the hold that an agent places on its own node for a shutdown, and
releases after the boot.
"""

import pytest

from nodestate.planning.drains import drain_commands, plan_drains
from tests.api.conftest import NODE_PATH, OTHER_ID, SECRET, UNKNOWN_ID
from tests.api.working import add_node, schedule, submit
from tests.build import SECOND_NS, group_body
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


async def test_a_node_drains_once_and_opens_after_the_boot(api):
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


@pytest.mark.parametrize(("sent", "wait_s"), [({}, 600), ({"Wait": 0}, 0)])
async def test_an_agent_that_names_no_wait_gets_the_usual_one(api, sent, wait_s):
    await shut_down(api, **sent)

    assert (await api.read())["Holds"][0]["Wait"] == wait_s * SECOND_NS


async def test_a_wait_is_not_negative(api):
    assert (await shut_down(api, Wait=-1)).status == 400


async def test_without_a_deadline_a_wait_only_closes_the_node(api):
    assert (await shut_down(api, 0, Wait=0)).json == {"ShouldWait": False}

    node = await api.read()
    assert (node["SchedulingEligibility"], node["Drain"]) == ("ineligible", False)


async def test_a_shutdown_right_after_the_boot_begins_anew(api):
    await shut_down(api)
    await set_status(api, "down")
    await set_status(api, "ready")
    assert (await api.read())["Holds"][0]["Until"]

    await shut_down(api)
    assert not (await api.read())["Holds"][0]["Until"]


async def test_a_shutdown_of_a_node_that_is_still_down_keeps_the_wait(api):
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
async def test_an_agent_waits_only_for_what_will_move(
    api, kind, spare, is_sticky, should_wait
):
    await work(api, kind, spare=spare, EphemeralDisk={"Sticky": is_sticky})

    assert (await shut_down(api)).json == {"ShouldWait": should_wait}


async def test_an_agent_waits_for_an_operators_drain_without_room(api):
    await work(api, "batch", spare=False)
    await api.put(f"{NODE_PATH}/drain", {"DrainSpec": {}})

    assert (await shut_down(api)).json == {"ShouldWait": True}


async def test_an_agent_waits_for_the_end_of_what_has_taken_the_last_room(api):
    await work(api, "service", spare=True, EphemeralDisk={"SizeMB": 6000})
    await shut_down(api, 1)
    await api.clock.step(1)
    now_ns = api.clock.now_ns()
    plan = finish(plan_drains(api.replica.state(), now_ns))
    for command in drain_commands(plan, now_ns, api.ids.new_seed):
        api.replica.apply(command)
    schedule(api)

    assert (await shut_down(api)).json == {"ShouldWait": True}
