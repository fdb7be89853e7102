"""Tests the service registry as Nomad's agents and their templates call it."""

import asyncio

import pytest
from msgspec.structs import replace

from nodestate.errors import RpcError
from nodestate.fsm.state import State
from nodestate.rpc.connection import Connection
from nodestate.server.calls.cutting import SERVICE_DROPPED
from tests.build import group_body, instance_body
from tests.fakes import settle
from tests.fsm.work import instance
from tests.server.api.conftest import OTHER_ID
from tests.server.api.guarding import IN_TEAM, OTHER_SECRET, guard
from tests.server.rpc.test_task_tokens import token_of
from tests.waiting import soon

UPSERT, DELETE = "ServiceRegistration.Upsert", "ServiceRegistration.DeleteByID"
GET, LIST = "ServiceRegistration.GetService", "ServiceRegistration.List"


@pytest.fixture
async def running(served):
    """An agent, and the id of its allocation."""
    return await served.join(), await served.place()


async def test_a_template_follows_what_an_agent_registers(served, running):
    agent, id_ = running
    token, sent = await token_of(agent, id_), instance_body(id_, Tags=None)
    reads = [
        asyncio.create_task(
            agent.call(method, AuthToken=token, ServiceName="http", MinQueryIndex=1)
        )
        for method in (GET, LIST)
    ]
    await served.api.until_waiting(2)

    await agent.call(UPSERT, Services=[sent])

    got, listed = await asyncio.gather(*reads)
    assert [(one["Address"], one["Port"]) for one in got["Services"]] == [
        ("10.0.0.1", 8080)
    ]
    assert listed["Services"] == [
        {"Namespace": "default", "Services": [{"ServiceName": "http", "Tags": []}]}
    ]
    chosen = await agent.call(GET, AuthToken=token, ServiceName="http", Choose="0|a")
    assert chosen["Services"] == []
    for _ in range(2):
        await agent.call(DELETE, ID=sent["ID"])
    assert not served.api.replica.state().services


async def test_upserts_that_overlap_make_nomads_agent_fetch_nothing_again(served):
    agent = await served.join()
    offering = group_body(Services=[{"Name": "http", "Provider": "nomad"}])
    id_ = await served.place(TaskGroups=[offering])
    index = served.api.replica.state().allocations[id_].alloc_modify_index
    entry_count = len(served.api.proposer.commands)
    gate = served.api.proposer.gate
    gate.clear()
    upserts = [
        asyncio.create_task(agent.call(UPSERT, Services=[instance_body(id_, name)]))
        for name in ("http", "admin")
    ]
    await soon(lambda: len(gate._waiters) >= 2)

    gate.set()
    await asyncio.gather(*upserts)

    state = served.api.replica.state()
    assert state.allocations[id_].alloc_modify_index == index
    assert len(state.services) == 2
    assert len(served.api.proposer.commands) - entry_count == 3


def service_calls(id_):
    sent = instance_body(id_)
    return {UPSERT: {"Services": [sent]}, DELETE: {"ID": sent["ID"]}}


@pytest.mark.parametrize(("late", "newer"), [(DELETE, UPSERT), (UPSERT, DELETE)])
@pytest.mark.parametrize("is_hang_up_seen", [True, False])
async def test_a_call_that_the_agent_has_given_up_does_not_undo_its_next_call(
    served, running, monkeypatch, late, newer, is_hang_up_seen
):
    (agent, id_), proposer = running, served.api.proposer
    calls = service_calls(id_)
    await agent.call(newer, **calls[newer])
    propose, held, ended = proposer.propose, asyncio.Queue(), asyncio.Event()

    async def cut_off(command, **options):
        monkeypatch.setattr(proposer, "propose", propose)
        healed = asyncio.Event()
        held.put_nowait(healed)
        await healed.wait()
        ended.set()
        return await propose(command, **options)

    monkeypatch.setattr(proposer, "propose", cut_off)
    transport = agent.client.connection.transport
    giving_up = asyncio.create_task(agent.call(late, **calls[late]))
    healed = await held.get()
    transport.pause_reading()
    if is_hang_up_seen:
        transport.abort()
    await (await served.join()).call(newer, **calls[newer])

    healed.set()
    await ended.wait()
    await settle()
    transport.abort()
    await asyncio.gather(giving_up, return_exceptions=True)
    await settle()

    assert bool(served.api.replica.state().services) == (newer == UPSERT)


async def test_an_upsert_without_instances_writes_no_entry(served, running):
    agent, _ = running
    index = served.api.replica.applied_index()

    assert (await agent.call(UPSERT, Services=[]))["Index"] == 0
    assert served.api.replica.applied_index() == index


async def test_instances_are_filtered_and_paged_as_over_http(served, running):
    agent, id_ = running
    sent = [
        instance_body(id_, f"n{port}", ServiceName="http", Port=port)
        for port in range(1, 5)
    ]
    await agent.call(UPSERT, Services=sent)
    asked = {"AuthToken": await token_of(agent, id_), "ServiceName": "http"}
    asked |= {"Filter": "Port != 2", "PerPage": 2}

    first = await agent.call(GET, **asked)
    second = await agent.call(GET, **asked, NextToken=first["NextToken"])

    assert [one["Port"] for one in first["Services"]] == [1, 3]
    assert [one["Port"] for one in second["Services"]] == [4]
    assert (first["NextToken"], second["NextToken"]) == (f"default.{sent[3]['ID']}", "")


async def test_only_a_task_reads_services_and_only_the_owning_node_writes_them(
    served, running
):
    agent, id_ = running
    await agent.call(UPSERT, Services=[instance_body(id_)])
    other = await served.join(OTHER_ID, OTHER_SECRET)

    for method, fields in (
        (GET, {"AuthToken": ""}),
        (LIST, {}),
        (UPSERT, {"Services": [instance_body(id_, Port=1)]}),
        (DELETE, {"ID": instance_body(id_)["ID"]}),
    ):
        with pytest.raises(RpcError, match="Permission denied"):
            await other.call(method, **fields)


async def test_with_acls_a_task_reads_the_services_of_any_namespace(serve):
    served = await serve(acl_enabled=True)
    guarded = await guard(served.api)
    agent = await served.connect(*guarded.busy_node())
    token = await token_of(agent, guarded.allocation_of("web"))
    served.api.replica.state().put(State.services, instance("a", namespace="team"))
    asked = {"Namespace": "team", "ServiceName": "http"}

    assert len((await agent.call(GET, AuthToken=token, **asked))["Services"]) == 1
    for path in "services", "service/http":
        assert len((await guarded.get(f"/v1/{path}?namespace=team", token)).json) == 1
    with pytest.raises(RpcError, match="Permission denied"):
        await agent.call(GET, AuthToken="", **asked)


async def test_a_user_reads_a_service_in_all_readable_namespaces(serve):
    served = await serve(acl_enabled=True)
    guarded = await guard(served.api)
    agent = await served.connect(*guarded.busy_node())
    for id_, namespace in ("a", "default"), ("b", "team"):
        served.api.replica.state().put(
            State.services, instance(id_, namespace=namespace)
        )
    asked = {"AuthToken": guarded.may(team=IN_TEAM), "Namespace": "*"}

    listed = await agent.call(LIST, **asked)
    read = await agent.call(GET, ServiceName="http", **asked)

    assert [one["Namespace"] for one in listed["Services"]] == ["team"]
    assert [one["Namespace"] for one in read["Services"]] == ["team"]


async def test_an_unusable_instance_fails_no_allocation(served, running):
    agent, id_ = running
    bad = [instance_body(id_, "any", Address="::"), instance_body(id_, Port="a"), None]

    await agent.call(UPSERT, Services=[*bad, instance_body(id_, "good")])

    assert (await served.api.get("/v1/job/web/services")).each("ServiceName") == [
        "good"
    ]
    assert (await served.api.read())["Events"][-1]["Message"] == SERVICE_DROPPED


@pytest.mark.parametrize(("first", "method"), [(DELETE, UPSERT), (UPSERT, DELETE)])
async def test_a_service_call_outlasts_an_election(served, running, first, method):
    (agent, id_), api = running, served.api
    calls = service_calls(id_)
    await agent.call(first, **calls[first])
    leader_id, api.leadership.leader_id = api.leadership.leader_id, None
    timer_count = api.clock.timer_count()
    calling = asyncio.create_task(agent.call(method, **calls[method]))
    await api.until(lambda: api.clock.timer_count() > timer_count)
    await api.pass_time(calling, 10)
    assert not calling.done()

    api.leadership.leader_id = leader_id
    await api.pass_time(calling, 1)

    assert (await calling)["Index"] == api.replica.applied_index()


async def test_a_template_finds_no_service_of_provider_consul(served, running):
    agent, id_ = running
    token = await token_of(agent, id_)
    sent = [instance_body(id_, "a", Provider="consul"), instance_body(id_, "b")]
    await agent.call(UPSERT, Services=sent)

    listings = [
        (await agent.call(LIST, AuthToken=token))["Services"],
        (await served.api.get("/v1/services", {"X-Nomad-Token": token})).json,
        (await served.api.get("/v1/services")).json,
    ]

    names = [[one["ServiceName"] for one in each[0]["Services"]] for each in listings]
    assert names == [["b"], ["b"], ["a", "b"]]
    found = [
        (await agent.call(GET, AuthToken=token, ServiceName="a"))["Services"],
        (await served.api.get("/v1/service/a", {"X-Nomad-Token": token})).json,
        (await served.api.get("/v1/service/a")).json,
    ]
    assert list(map(len, found)) == [0, 0, 1]


async def test_services_healthy_only_hides_unhealthy_instances_from_a_template(serve):
    served = await serve(acl_enabled=True, services_healthy_only=True)
    guarded = await guard(served.api)
    agent = await served.connect(*guarded.busy_node())
    token = await token_of(agent, guarded.allocation_of("web"))
    for health in "passing", "critical":
        served.api.replica.state().put(State.services, instance(health, health=health))

    got = await agent.call(GET, AuthToken=token, ServiceName="http")

    assert [one["AllocID"] for one in got["Services"]] == ["passing"]


@pytest.mark.parametrize(
    ("mode", "asked", "ids"),
    [
        ("restart", {}, ["heard", "own"]),
        ("noop", {}, ["heard"]),
        ("noop", {"Filter": "primary in Tags"}, ["own"]),
    ],
)
async def test_a_suspected_instance_stays_listed_to_avoid_a_restart_or_an_empty_answer(
    serve, mode, asked, ids
):
    served = await serve(services_healthy_only=True)
    agent = await served.join()
    text = '{{ nomadService "http" }}'
    (task,) = group_body()["Tasks"]
    task["Templates"] = [{"DestPath": "a", "EmbeddedTmpl": text, "ChangeMode": mode}]
    id_ = await served.place(TaskGroups=[group_body(Tasks=[task])])
    token = await token_of(agent, id_)
    own = replace(instance(id_, health="unreachable"), id="own", tags=("primary",))
    for one in own, replace(instance("other"), id="heard"):
        served.api.replica.state().put(State.services, one)

    got = await agent.call(GET, AuthToken=token, ServiceName="http", **asked)

    assert [one["ID"] for one in got["Services"]] == ids


async def test_a_template_gets_no_withheld_instance_but_its_own(serve):
    served = await serve(acl_enabled=True)
    guarded = await guard(served.api)
    agent = await served.connect(*guarded.busy_node())
    own_id = guarded.allocation_of("web")
    token = await token_of(agent, own_id)
    for id_ in own_id, "another":
        served.api.replica.state().put(State.services, instance(id_, withheld=True))

    got = await agent.call(GET, AuthToken=token, ServiceName="http")

    assert [one["AllocID"] for one in got["Services"]] == [own_id]


async def test_a_service_call_leaves_no_ping_behind(served, running, monkeypatch):
    agent, id_ = running
    ping, connections = Connection.ping, []

    def noted(connection, on_answer):
        connections.append(connection)
        return ping(connection, on_answer)

    monkeypatch.setattr(Connection, "ping", noted)

    await agent.call(UPSERT, **service_calls(id_)[UPSERT])

    assert [one._pinging for one in connections] == [{}]
