"""Tests reads of healthy service instances, and a node's lookup of services by name."""

import asyncio
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from nodestate.acl.tasks import Claims
from nodestate.client import Client
from nodestate.fsm.state import State
from nodestate.wire.services import NAMES_MAX
from tests.build import instance_body
from tests.fsm.work import instance
from tests.server.api.conftest import NODE_ID, SECRET
from tests.server.api.guarding import NEW_NODE, OTHER_SECRET, registration
from tests.server.api.restoring import restore, snapshot_of
from tests.server.api.working import register_services, run_job, still_waits
from tests.waiting import DEADLINE_S

STATUSES = ("critical", "passing", "pending", "", "warning", "passing")


async def offer(api, port, status="passing", name="http", **fields):
    if not api.replica.state().allocations:
        await run_job(api)
    (id_,) = api.replica.state().allocations
    fields |= {"ID": f"_nomad-task-{id_}-{port}", "Port": port, "CheckStatus": status}
    return await register_services(api, instance_body(id_, name, **fields))


async def look_up(api, names, secret=SECRET, node_id=NODE_ID):
    path = f"/v1/node/{node_id}/service-lookup?wait=1s"
    return await api.ask("PUT", path, {"Names": names}, {"X-Nomad-Token": secret})


async def watch(api, *names):
    first = await look_up(api, dict.fromkeys(names, 0))
    again = asyncio.create_task(look_up(api, dict.fromkeys(names, first.json["Index"])))
    await api.until_waiting()
    return again


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("is_set", "query", "ports"),
    [
        (False, "", [0, 1, 2, 3, 4, 5]),
        (False, "healthy=true", [1, 3, 5]),
        (False, "healthy", [1, 3, 5]),
        (False, "healthy=true&per_page=2", [1, 3]),
        (False, "healthy=true&choose=3|a", [1, 3, 5]),
        (False, "filter=Health+==+warning", [4]),
        (True, "", [1, 3, 5]),
        (True, "healthy=false", [0, 1, 2, 3, 4, 5]),
    ],
)
async def test_the_healthy_parameter_or_else_services_healthy_only_hides_unhealthy_instances(
    make_api, is_set, query, ports
):
    api = await make_api(services_healthy_only=is_set)
    for port, status in enumerate(STATUSES):
        await offer(api, port, status)

    assert sorted((await api.get(f"/v1/service/http?{query}")).each("Port")) == ports


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("query", "reader", "ports"),
    [
        ("", None, [0]),
        ("healthy=false", None, [0, 1]),
        ("", "another", [0]),
        ("", "own", [0, 1]),
    ],
)
async def test_a_withheld_instance_is_listed_only_for_its_own_allocation_or_with_healthy_false(
    api, query, reader, ports
):
    await offer(api, 0)
    await offer(api, 1, "pending")
    state = api.replica.state()
    copy = next(one for one in state.services.values() if one.port)
    state.put(State.services, replace(copy, withheld=True))
    id_ = copy.alloc_id if reader == "own" else reader
    claims = reader and Claims("default", "job", "g", "t", id_, frozenset())

    with patch(
        "nodestate.server.api.endpoints.services.claims_of", return_value=claims
    ):
        found = await api.get(f"/v1/service/http?{query}")

    assert sorted(found.each("Port")) == ports


async def test_choose_moves_to_another_healthy_instance_when_the_chosen_one_fails(api):
    for port in range(3):
        await offer(api, port)
    path, seen = "/v1/service/http?healthy=true&choose=1|a", []

    answer = await api.get(path)
    while answer.json:
        seen.extend(answer.each("Port"))
        async with asyncio.timeout(DEADLINE_S):
            answer = await api.read_during(
                f"{path}&index={answer.index}", lambda: offer(api, seen[-1], "critical")
            )

    assert sorted(seen) == [0, 1, 2]


async def test_the_client_registers_a_consul_service(api):
    await run_job(api)
    (id_,) = api.replica.state().allocations

    async with Client(f"http://127.0.0.1:{api.port}") as client:
        sent = [instance(id_, provider="consul")]
        await client.agents.update_services(NODE_ID, SECRET, sent)

    assert (await api.get("/v1/service/http")).each("Provider") == ["consul"]


async def test_an_unknown_check_status_is_refused(api):
    answer = await offer(api, 1, "stopping")

    assert (answer.status, "CheckStatus must be" in answer.text) == (400, True)


async def test_a_lookup_ignores_the_case_of_a_name_and_can_list_a_namespace(api):
    await offer(api, 1, "critical", "MyDB", Provider="consul", Meta={"a": "b"})
    await api.register(Attributes={"unique.network.ip-address": "10.0.0.5"})
    asked = ["default.mydb", "default.", "team.mydb", "*.", ""]

    names = (await look_up(api, dict.fromkeys(asked, 0))).json["Names"]

    (found,) = names.pop("default.mydb")["Instances"]
    assert (found["Health"], found["Meta"]) == ("critical", {"a": "b"})
    assert found["NodeName"] == (await api.read())["Name"]
    assert found["NodeAddress"] == "10.0.0.5"
    assert names.pop("default.")["Services"][0]["ServiceName"] == "MyDB"
    assert list(names.values()) == [{"Instances": [], "Services": []}] * 3


async def test_a_lookup_wakes_only_for_its_names_and_returns_only_changed_names(api):
    for port, name in enumerate(("a", "B", "c")):
        await offer(api, port, name=name)
    waiting = await watch(api, "default.a", "default.b", "default.")

    await offer(api, 2, "critical", "c")
    await still_waits(api)
    await offer(api, 1, "critical", "B")
    await api.until(waiting.done)

    assert list(waiting.result().json["Names"]) == ["default.b"]


async def test_a_lookup_in_an_empty_registry_times_out_with_no_names(api):
    await api.register()
    waiting = await watch(api, "default.a")

    await api.pass_time(waiting, 2)

    answer = (await waiting).json
    assert (answer["Names"], answer["NodeCount"]) == ({}, 1)


async def test_a_blocking_lookup_wakes_on_a_restore(api):
    await run_job(api)
    before = snapshot_of(api.replica.state())
    await offer(api, 1)
    waiting = await watch(api, "default.http")

    await restore(api, before)

    assert (await waiting).json["Names"]["default.http"]["Instances"] == []


@pytest.mark.parametrize("index", [0, 10**9])
async def test_a_service_lookup_at_index_0_or_a_future_index_waits_for_the_server_to_catch_up(
    api, index
):
    await offer(api, 1)
    api.replica.read_gate.clear()
    rounds = api.replica.linearizable_deadlines_s
    rounds.clear()

    asking = asyncio.create_task(look_up(api, {"default.http": index}))
    await api.until(lambda: rounds)
    await offer(api, 1, "critical")
    api.replica.read_gate.set()
    await api.until(asking.done)

    (found,) = (await asking).json["Names"]["default.http"]["Instances"]
    assert found["Health"] == "critical"


async def test_a_lookup_of_more_than_names_max_names_is_refused(api):
    await api.register()
    many = {f"default.s{number}": 0 for number in range(NAMES_MAX + 1)}

    assert "NAMES_MAX" in (await look_up(api, many)).text


async def test_a_token_that_may_only_add_nodes_finds_no_services(guarded):
    token = guarded.may(nodes='node { policy = "write" }')
    assert (await guarded.put("/v1/nodes", token, registration())).status == 200
    api, names = guarded.api, {"default.": 0}

    assert (await look_up(api, names)).status == 200
    assert (await look_up(api, names, OTHER_SECRET)).status == 403
    assert (await look_up(api, names, node_id=NEW_NODE)).status == 403
