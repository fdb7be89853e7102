"""Tests variables as the templates of Nomad's agents read them."""

import asyncio

import pytest

from nodestate.errors import RpcError
from tests.fsm.acls import delete_tokens, new_token, put_tokens, uuid
from tests.server.api.guarding import KINDS, guard, lagging
from tests.server.api.working import schedule
from tests.server.rpc.test_task_tokens import token_of

READ, LIST = "Variables.Read", "Variables.List"
BODY = {"Items": {"a": "b"}}


@pytest.fixture
async def template(served):
    """Return a function that calls as a task's template does, without ACLs."""
    agent = await served.join()
    token = await token_of(agent, await served.place())
    common = {"AuthToken": token, "AllowStale": True}
    return lambda method, **fields: agent.call(method, **common | fields)


async def test_a_template_waits_for_its_variable(served, template):
    missing = await template(READ, Path="app/db")
    assert (missing["Data"], missing["Index"]) == (None, 1)
    reads = [
        asyncio.create_task(template(one, Path="app/db", Prefix="app", MinQueryIndex=1))
        for one in (READ, LIST)
    ]
    await served.api.until_waiting(2)

    await served.api.put("/v1/var/other", BODY)
    written = (await served.api.put("/v1/var/app/db", BODY)).json

    read, listed = await asyncio.gather(*reads)
    assert (read["Data"], read["Index"]) == (written, written["ModifyIndex"])
    del written["Items"]
    assert listed["Data"] == [written]


async def test_a_list_is_filtered_and_paged_as_over_http(served, template):
    for path in "a", "b", "c/d", "e":
        await served.api.put(f"/v1/var/{path}", BODY)

    async def page(**fields):
        reply = await template(LIST, **fields)
        return [one["Path"] for one in reply["Data"]], reply["NextToken"]

    asked = {"Filter": 'Path != "b"', "PerPage": 1}
    assert await page(**asked) == (["a"], "default.c/d")
    assert await page(**asked, NextToken="default.c/d") == (["c/d"], "default.e")
    assert await page(NextToken="default.b", Reverse=True) == (["b", "a"], "")
    with pytest.raises(RpcError, match="Colour"):
        await page(Filter='Colour == "red"')


@pytest.mark.parametrize("method", [READ, LIST])
async def test_without_acls_a_read_takes_a_tasks_token(template, method):
    with pytest.raises(RpcError, match="Permission denied"):
        await template(method, AuthToken="", Path="a")


@pytest.mark.parametrize("acl_enabled", [False, True])
async def test_a_poststop_task_reads_until_its_allocation_ends(serve, acl_enabled):
    served = await serve(acl_enabled=acl_enabled)
    guarded = await guard(served.api)
    agent, id_ = (
        await served.connect(*guarded.busy_node()),
        guarded.allocation_of("web"),
    )
    asked = {"AuthToken": await token_of(agent, id_), "Path": "nomad/jobs/web"}

    await guarded.ask("DELETE", "/v1/job/web", KINDS["management"])
    schedule(served.api)
    assert (await agent.call(READ, **asked))["Data"] is None
    assert (await agent.call("ACL.WhoAmI", **asked))["Identity"]["Claims"]
    service = await agent.call(
        "ServiceRegistration.GetService", ServiceName="a", **asked
    )
    assert not service["Services"]

    await agent.call(
        "Node.UpdateAlloc", Alloc=[{"ID": id_, "ClientStatus": "complete"}]
    )
    with pytest.raises(RpcError, match=r"Permission denied|not found"):
        await agent.call(READ, **asked)


async def test_with_acls_a_task_reads_only_its_own_paths(serve):
    served = await serve(acl_enabled=True)
    guarded = await guard(served.api)
    agent = await served.connect(*guarded.busy_node())
    token = await token_of(agent, guarded.allocation_of("web"))
    for path in "nomad/jobs/web", "nomad/jobs/other", "nomad/jobs/web?namespace=team":
        await guarded.put(f"/v1/var/{path}", KINDS["management"], BODY)

    own = await agent.call(READ, AuthToken=token, Path="nomad/jobs/web")
    listed = await agent.call(LIST, AuthToken=token, Namespace="*")

    assert own["Data"]["Items"] == BODY["Items"]
    assert [one["CreateIndex"] for one in listed["Data"]] == [
        own["Data"]["CreateIndex"]
    ]
    for place in (
        {"Path": "nomad/jobs/other"},
        {"Path": "nomad/jobs/web", "Namespace": "team"},
    ):
        with pytest.raises(RpcError, match="Permission denied"):
            await agent.call(READ, AuthToken=token, **place)


async def test_the_first_token_limits_a_task_if_acl_enabled_is_unset(served, template):
    await served.api.put("/v1/var/other", BODY)
    assert (await template(READ, Path="other"))["Data"] is not None
    lagging(served.api.replica, put_tokens(new_token(1)))

    with pytest.raises(RpcError, match="No cluster leader"):
        await template(READ, Path="other", AllowStale=False)
    with pytest.raises(RpcError, match="Permission denied"):
        await template(READ, Path="other")


async def test_no_route_shows_a_variable_of_a_denied_namespace(serve):
    served = await serve(acl_enabled=True)
    guarded = await guard(served.api)
    agent = await served.connect(*guarded.busy_node())
    await guarded.put("/v1/var/hidden", KINDS["management"], BODY)
    token = guarded.may(
        everywhere='namespace "*" { variables { path "*" { capabilities = ["read"] } } }',
        but='namespace "default" { policy = "deny" }',
    )
    search = {"Context": "vars", "Prefix": "hid", "Text": "hid"}

    answers = [
        await guarded.get("/v1/vars?namespace=*", token),
        await guarded.get("/v1/history?kind=variable", token),
        await guarded.put("/v1/search?namespace=*", token, search | {"Text": ""}),
        await guarded.put(
            "/v1/search/fuzzy?namespace=*", token, search | {"Prefix": ""}
        ),
    ]

    assert [(one.status, "hidden" in one.text) for one in answers] == [(200, False)] * 4
    for path in "var/hidden", "event/stream?topic=Variable&namespace=*":
        assert (await guarded.get(f"/v1/{path}", token)).status == 403
    assert (await agent.call(LIST, AuthToken=token, Namespace="*"))["Data"] == []
    with pytest.raises(RpcError, match="Permission denied"):
        await agent.call(READ, AuthToken=token, Path="hidden")


async def test_template_reads_work_without_a_leader_but_never_go_back_in_index(
    served, template
):
    """An agent kills a running task whose template has failed for some minutes."""
    api = served.api
    index = (await api.put("/v1/var/a", BODY)).index
    api.leadership.lose(None)

    def waiting(method, index):
        fields = {"Path": "a", "MinQueryIndex": index, "MaxQueryTime": 10**9}
        return api.within(30, template(method, ServiceName="s", **fields))

    assert (await template("ACL.WhoAmI"))["Identity"]["Claims"]
    assert (await template(READ, Path="a"))["Data"]["Items"] == BODY["Items"]
    assert (await waiting(READ, index))["Index"] == index
    assert (await waiting("ServiceRegistration.GetService", 1))["Index"] == 1
    with pytest.raises(RpcError, match="No cluster leader"):
        await waiting(READ, index + 1)


@pytest.mark.parametrize(("allows_stale", "count"), [(True, 0), (False, 1)])
async def test_a_read_that_does_not_allow_stale_catches_up(
    served, template, allows_stale, count
):
    rounds = served.api.replica.linearizable_deadlines_s
    rounds.clear()

    await template(READ, Path="a", AllowStale=allows_stale)

    assert len(rounds) == count


async def test_a_token_deleted_elsewhere_reads_no_variable_through_an_agent(serve):
    served = await serve(acl_enabled=True)
    guarded = await guard(served.api)
    agent = await served.connect(*guarded.busy_node())
    lagging(served.api.replica, delete_tokens(uuid(6)))

    with pytest.raises(RpcError, match="not found"):
        await agent.call(READ, AuthToken=KINDS["management"], Path="a")
