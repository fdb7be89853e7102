"""Tests the ways to ask over HTTP for a drain that starts each replacement before the stop."""

import pytest

from nodestate.model.start_first import META_KEY
from tests.build import job_body
from tests.server.api.conftest import NODE_ID, NODE_PATH, SECRET
from tests.server.api.ruling import act, put_rule, tell
from tests.server.api.working import add_node, schedule, submit

DRAIN = f"{NODE_PATH}/drain"
FIRST = {"StartFirst": True}
WARNING = "x-nodestate-warning"
YES = {META_KEY: "true"}
WAYS = [("drain", "DrainSpec"), ("hold/oncall", "Drain")]


@pytest.mark.parametrize(("path", "key"), WAYS)
async def test_drain_strategy_shows_start_first_only_while_it_is_on(api, path, key):
    await api.register()

    await api.put(f"{NODE_PATH}/{path}", {key: {"StartFirst": True}})
    assert (await api.read())["DrainStrategy"]["StartFirst"] is True

    await api.put(f"{NODE_PATH}/{path}", {key: {"StartFirst": False}})
    assert "StartFirst" not in (await api.read())["DrainStrategy"]


@pytest.mark.parametrize(
    ("is_running", "query", "is_shown"),
    [
        (False, "", False),
        (False, "?start_first", True),
        (True, "", True),
        (True, "?deadline=1h", True),
        (True, "?start_first=false", False),
    ],
)
async def test_the_drain_view_takes_start_first_from_the_query_or_else_the_drain(
    api, is_running, query, is_shown
):
    await api.register()
    await api.put(DRAIN, {"DrainSpec": {"StartFirst": is_running}})

    assert (await api.get(DRAIN + query)).json["StartFirst"] is is_shown


@pytest.mark.parametrize(("path", "key"), WAYS)
async def test_the_drains_node_event_records_start_first(api, path, key):
    await api.register()
    await api.put(f"{NODE_PATH}/{path}", {key: FIRST})

    [event] = [x for x in (await api.read())["Events"] if x["Subsystem"] == "Drain"]
    assert event["Details"]["start_first"] == "true"


async def test_one_of_several_holds_is_enough_to_start_first(api):
    await api.register()
    await api.put(f"{NODE_PATH}/hold/patient", {"Drain": FIRST})
    await api.put(f"{NODE_PATH}/hold/urgent", {"Drain": {"Deadline": 10**12}})

    assert (await api.read())["DrainStrategy"]["StartFirst"] is True


async def test_a_shutdown_can_drain_with_start_first(api):
    await api.register()
    await api.put(f"{NODE_PATH}/shutdown", {"SecretID": SECRET, "Deadline": 9} | FIRST)

    assert (await api.read())["DrainStrategy"]["StartFirst"] is True


@pytest.mark.parametrize("is_asked", [True, False])
async def test_a_node_rule_passes_start_first_to_its_drain(api, is_asked):
    await api.register()
    await put_rule(api, Action="drain", For=0, Drain={"StartFirst": is_asked})
    tell(api, NODE_ID)
    act(api)

    rule = (await api.get("/v1/node-rule/disk")).json
    for drain in rule["Drain"], (await api.read())["DrainStrategy"]:
        assert drain.get("StartFirst") is (is_asked or None)


async def test_a_rule_cannot_both_force_and_start_first(api):
    rule = {"Condition": "disk", "Drain": FIRST | {"Deadline": -1}}

    assert "at once" in (await api.put("/v1/node-rule/disk", rule)).text


@pytest.mark.parametrize("block", [FIRST, {}])
async def test_only_a_write_with_start_first_needs_all_servers_upgraded(api, block):
    await api.register()
    await api.put(DRAIN, {"DrainSpec": block})
    await put_rule(api, Drain=block)
    await submit(api, Migrate=block)

    assert {x.version_needed == 7 for x in api.proposer.commands[-3:]} == {bool(block)}


@pytest.mark.parametrize(
    ("fields", "name"), [({"Migrate": FIRST}, "StartFirst"), ({"Meta": YES}, META_KEY)]
)
async def test_adding_start_first_to_a_job_replaces_no_allocation(api, fields, name):
    await add_node(api)
    await submit(api)
    schedule(api)
    ids = set(api.replica.state().allocations)
    assert "StartFirst" not in (await api.get("/v1/job/web")).text

    body = {"Job": job_body("web", **fields), "Diff": True}
    plan = await api.put("/v1/job/web/plan", body)
    await submit(api, **fields)
    schedule(api)
    shown = await api.get("/v1/job/web")
    await api.put("/v1/jobs", {"Job": shown.json})

    assert name in str(plan.json["Diff"])
    assert "destroy" not in plan.text
    assert "UNSET" not in plan.text
    assert name in shown.text
    assert set(api.replica.state().allocations) == ids
    assert (await api.get("/v1/job/web")).json["Version"] == 1


# A drain that is sent again

HOUR_NS = 3600 * 10**9


async def starts_first(api):
    return (await api.read())["DrainStrategy"].get("StartFirst", False)


@pytest.mark.sweep
@pytest.mark.parametrize(("path", "key"), WAYS)
@pytest.mark.parametrize("is_held_by_another", [False, True])
@pytest.mark.parametrize(
    ("again", "is_kept"),
    [
        ({"Deadline": 2 * HOUR_NS}, True),
        ({"Deadline": HOUR_NS, "IgnoreSystemJobs": True}, True),
        ({"StartFirst": None}, True),
        ({"Deadline": HOUR_NS, "StartFirst": False}, False),
        ({"Deadline": -1}, False),
    ],
)
async def test_a_repeated_drain_that_omits_start_first_keeps_it_with_a_warning(
    api, path, key, is_held_by_another, again, is_kept
):
    await api.register()
    await api.put(f"{NODE_PATH}/{path}", {key: FIRST | {"Deadline": HOUR_NS}})
    if is_held_by_another:
        await api.put(f"{NODE_PATH}/hold/other", {})

    answer = await api.put(f"{NODE_PATH}/{path}", {key: again})

    assert await starts_first(api) is is_kept
    assert ("StartFirst stays on" in answer.headers.get(WARNING, "")) is is_kept


@pytest.mark.parametrize(("path", "key"), WAYS)
async def test_a_drain_does_not_inherit_start_first_from_another_owners_hold(
    api, path, key
):
    await api.register()
    await api.put(f"{NODE_PATH}/hold/asker", {"Drain": FIRST})

    answer = await api.put(f"{NODE_PATH}/{path}", {key: {"Deadline": HOUR_NS}})
    assert WARNING not in answer.headers
    assert await starts_first(api)

    await api.ask("DELETE", f"{NODE_PATH}/hold/asker")
    assert not await starts_first(api)


@pytest.mark.parametrize(("path", "key"), WAYS)
async def test_a_new_drain_does_not_inherit_start_first_from_an_ended_drain(
    api, path, key
):
    await api.register()
    await api.put(f"{NODE_PATH}/{path}", {key: FIRST})
    await api.put(DRAIN, {"DrainSpec": None})

    answer = await api.put(f"{NODE_PATH}/{path}", {key: {}})

    assert WARNING not in answer.headers
    assert not await starts_first(api)
