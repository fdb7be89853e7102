"""Tests the calls that Nomad's agent forwards to the servers for the users of its own HTTP port."""

import asyncio
import json

import pytest

from nodestate.errors import RpcError
from tests.fsm.acls import delete_tokens, uuid
from tests.server.api.conftest import NODE_ID, OTHER_ID, SECRET, node_body
from tests.server.api.guarding import IN_TEAM, KINDS, NODE_WRITER, OTHER_SECRET, guard

ASKED = {"DrainStrategy": {"Deadline": 10**9}, "Eligibility": "ineligible"}
OVER_HTTP = {
    "Node.List": ("GET", "/v1/nodes", None),
    "Node.GetNode": ("GET", f"/v1/node/{NODE_ID}", None),
    "Node.GetAllocs": ("GET", f"/v1/node/{NODE_ID}/allocations", None),
    "Node.UpdateDrain": ("PUT", f"/v1/node/{NODE_ID}/drain", {"DrainSpec": {}}),
    "Node.UpdateEligibility": (
        "PUT",
        f"/v1/node/{NODE_ID}/eligibility",
        {"Eligibility": "ineligible"},
    ),
    "Node.Evaluate": ("PUT", f"/v1/node/{NODE_ID}/evaluate", None),
    "Node.Deregister": ("PUT", f"/v1/node/{NODE_ID}/purge", None),
}
STATUS = {"Status.Leader": "/v1/status/leader", "Status.Peers": "/v1/status/peers"}


@pytest.mark.parametrize("acl_enabled", [False, True])
@pytest.mark.parametrize("method", STATUS)
async def test_status_calls_need_no_token_and_answer_as_over_http(
    serve, method, acl_enabled
):
    served = await serve(acl_enabled=acl_enabled)
    stranger = await served.connect()
    expected = (await served.api.get(STATUS[method])).json

    for token in ("", uuid(99)):
        assert await stranger.call_for_value(method, AuthToken=token) == expected
    assert expected


async def test_without_a_leader_status_leader_answers_only_a_stale_call(served):
    agent = await served.connect()
    served.api.leadership.leader_id = None

    assert await agent.call_for_value("Status.Leader", AllowStale=True) == ""
    calling = asyncio.create_task(agent.call_for_value("Status.Leader"))
    await served.api.until(lambda: served.api.services.polling_count)
    await served.api.clock.step(served.api.services.config.propose_timeout_s)
    with pytest.raises(RpcError, match="No cluster leader"):
        await calling


async def test_a_user_evaluates_and_purges_another_node(served):
    await served.join()
    await served.place()
    agent = await served.join(OTHER_ID, OTHER_SECRET)

    for method in ("Node.Evaluate", "Node.Deregister"):
        reply = await agent.call(method, NodeID=NODE_ID, AuthToken="")
        (id_,) = reply["EvalIDs"]
        assert served.api.replica.state().evaluations[id_].node_id == NODE_ID
        assert reply["Index"] == served.api.replica.applied_index()

    for method in ("Node.Evaluate", "Node.Deregister"):
        with pytest.raises(RpcError, match="node not found"):
            await agent.call(method, NodeID=NODE_ID, AuthToken="")


@pytest.mark.sweep
@pytest.mark.parametrize("method", ["Node.Evaluate", "Node.Deregister"])
@pytest.mark.parametrize("token", ["", SECRET])
async def test_a_user_on_an_agents_connection_gets_no_rights_to_its_node(
    serve, method, token
):
    served = await serve(acl_enabled=True)
    await guard(served.api)
    agent = await served.join()
    before = served.api.replica.applied_index()

    with pytest.raises(RpcError, match=r"Permission denied|token not found"):
        await agent.call(method, AuthToken=token)

    assert served.api.replica.applied_index() == before


async def test_a_user_ends_a_drain_and_closes_the_node(served):
    agent = await served.join()
    await agent.call("Node.UpdateDrain", AuthToken="", **ASKED)

    await agent.call("Node.UpdateDrain", AuthToken="", MarkEligible=True)
    assert (await served.api.read())["SchedulingEligibility"] == "eligible"
    await agent.call("Node.UpdateEligibility", AuthToken="", **ASKED)
    assert (await served.api.read())["SchedulingEligibility"] == "ineligible"
    with pytest.raises(RpcError, match="invalid scheduling eligibility"):
        await agent.call("Node.UpdateEligibility", AuthToken="", Eligibility="open")


async def test_a_deadline_in_milliseconds_is_refused_unless_it_is_the_agents_own(
    served,
):
    agent = await served.join()
    strategy = {"Deadline": 3_600_000}

    with pytest.raises(RpcError, match="under a second"):
        await agent.call("Node.UpdateDrain", AuthToken="", DrainStrategy=strategy)
    await agent.call("Node.UpdateDrain", DrainStrategy=strategy)


async def test_nodes_are_listed_by_prefix_filter_and_page(served):
    await served.join(OTHER_ID, OTHER_SECRET, Name="other")
    agent = await served.join()
    first, second = sorted([NODE_ID, OTHER_ID])

    async def listed(**asked):
        reply = await agent.call("Node.List", AuthToken="", **asked)
        return [one["ID"] for one in reply["Nodes"]], reply["NextToken"]

    assert await listed(Prefix=NODE_ID) == ([NODE_ID], "")
    assert await listed(Filter='Name == "other"') == ([OTHER_ID], "")
    assert await listed(PerPage=1) == ([first], second)
    assert await listed(NextToken=second) == ([second], "")


@pytest.mark.sweep
@pytest.mark.parametrize("method", OVER_HTTP)
async def test_without_acls_user_calls_are_denied_on_a_connection_of_no_node(
    served, method, monkeypatch
):
    monkeypatch.setattr("nodestate.server.rpc.call.PROOF_S_MAX", 0)
    await served.join()
    stranger = await served.connect()

    with pytest.raises(RpcError, match="denied"):
        await stranger.call(method, AuthToken="", **ASKED)


async def test_a_call_on_a_new_connection_waits_for_the_agents_heartbeat(served):
    await served.join()
    agent = await served.connect()
    calling = asyncio.create_task(agent.call("Node.List", AuthToken=""))
    await agent.call("Status.Ping")

    await agent.call("Node.UpdateStatus", Status="ready")

    await served.api.pass_time(calling, 1)
    assert (await calling)["Nodes"]


@pytest.mark.sweep
@pytest.mark.parametrize("method", OVER_HTTP)
async def test_each_kind_of_token_is_judged_as_over_http(serve, method):
    served = await serve(acl_enabled=True)
    guarded, agent = await guard(served.api), await served.join()
    verb, path, body = OVER_HTTP[method]

    async def undo_purge():
        if method == "Node.Deregister":
            await agent.call(
                "Node.Register", Node=node_body(), AuthToken=KINDS["write"]
            )

    for kind, token in KINDS.items():
        answer = await guarded.ask(verb, path, token, body)
        await undo_purge()
        calling = agent.call(method, AuthToken=token, **ASKED)
        if answer.status == 200:
            assert SECRET not in str(await calling), kind
            await undo_purge()
        else:
            with pytest.raises(RpcError, match=f"{answer.text}|Permission denied"):
                await calling


async def test_a_user_gets_only_readable_allocations_and_no_tasks_token(serve):
    served = await serve(acl_enabled=True)
    guarded, agent = await guard(served.api), await served.connect()
    token, found = guarded.may(nodes=NODE_WRITER, team=IN_TEAM), []

    for id_ in (NODE_ID, OTHER_ID):
        reply = await agent.call("Node.GetAllocs", NodeID=id_, AuthToken=token)
        found += reply["Allocs"]

    assert {one["Namespace"] for one in found} == {"team"}
    assert not any("SignedIdentities" in one for one in found)


@pytest.mark.sweep
@pytest.mark.parametrize("method", ["Node.List", "Node.GetNode", "Node.GetAllocs"])
async def test_a_wait_ends_when_its_token_is_deleted(serve, method):
    served = await serve(acl_enabled=True)
    guarded = await guard(served.api)
    user = await served.connect(secret=KINDS["read"])
    index = (await user.call(method))["Index"]
    waiting = asyncio.create_task(user.call(method, MinQueryIndex=index))
    await served.api.until_waiting()

    guarded.apply(delete_tokens(uuid(4)))

    with pytest.raises(RpcError, match="not found"):
        await waiting


async def test_a_users_drain_is_recorded_under_the_users_token(serve, tmp_path):
    path = tmp_path / "audit"
    served = await serve(acl_enabled=True, audit_file=str(path))
    await guard(served.api)
    user = await served.connect(secret=KINDS["write"])

    await user.call("Node.UpdateDrain", **ASKED)
    await served.api.services.audit.wait_until_written()

    line = json.loads(path.read_text().splitlines()[-1])
    assert (line["who"], line["id"]) == (uuid(5), NODE_ID)
    node = (await user.call("Node.GetNode"))["Node"]
    assert node["LastDrain"]["AccessorID"] == f"token:{uuid(5)}"


@pytest.mark.parametrize("method", ["Node.Evaluate", "Node.Deregister"])
async def test_a_users_write_is_not_recorded_as_the_agents(serve, tmp_path, method):
    path = tmp_path / "audit"
    served = await serve(acl_enabled=True, audit_file=str(path))
    await guard(served.api)
    idle_id, agent = uuid(98), await served.connect()
    idle = node_body(idle_id, SecretID=uuid(99), Datacenter="empty")
    await agent.call("Node.Register", Node=idle, AuthToken=KINDS["write"])

    await agent.call(method, NodeID=idle_id, AuthToken=KINDS["write"])
    await served.api.services.audit.wait_until_written()

    line = json.loads(path.read_text().splitlines()[-1])
    assert (line["route"], line["who"], line["id"]) == (method, uuid(5), idle_id)
    assert served.api.proposer.commands[-1].asked_by == uuid(5)
