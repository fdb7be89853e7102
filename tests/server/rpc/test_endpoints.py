"""Tests the RPC answers to Nomad's agents, above all that none makes an agent kill tasks or
retry in a loop.
"""

import asyncio
import json
from unittest.mock import AsyncMock

import pytest

from nodestate.errors import NoLeaderError, RpcError
from nodestate.interfaces import Recovery, ServerAddress
from nodestate.jobspec.agent_support import is_nomad_agent
from nodestate.local.processes import take_free_ports
from nodestate.model.command import MarkAllocations
from nodestate.model.settings import VERSION, StateVersion
from nodestate.model.start_first import META_KEY
from nodestate.model.text import Timestamp
from nodestate.model.versions import LATEST_VERSION
from nodestate.server.calls.caller import ITERATIONS_TO_READ_FIN
from nodestate.server.rpc.endpoints import ENDPOINTS
from nodestate.testing import running_cluster
from tests.build import SECOND_NS, group_body
from tests.fakes import settle
from tests.fsm.pooling import raise_version
from tests.fsm.test_restores import restoring
from tests.planning import test_devices as devices
from tests.server.api.conftest import (
    NODE_ID,
    OTHER_ID,
    SECRET,
    TTL_NS,
    UNKNOWN_ID,
    node_body,
)
from tests.server.api.guarding import KINDS, OTHER_SECRET, guard
from tests.server.api.working import ROOM, report, schedule, submit
from tests.server.rpc.scripted import scripted_agent
from tests.waiting import DEADLINE_S, until


async def blocked(served, agent):
    index = (await agent.call("Node.GetClientAllocs"))["Index"]
    assert index >= 1
    waiting = asyncio.create_task(
        agent.call("Node.GetClientAllocs", MinQueryIndex=index, AllowStale=True)
    )
    await served.api.until_waiting()
    return waiting


async def test_register_and_heartbeat_replies_have_the_ttl_and_server_addresses(served):
    agent = await served.join(Status="initializing")
    beat = await agent.call("Node.UpdateStatus", Status="ready")

    assert (await served.api.read())["Status"] == "ready"
    for reply in (agent.registered, beat):
        assert reply["HeartbeatTTL"] == TTL_NS
        assert [one["RPCAdvertiseAddr"] for one in reply["Servers"]] == [served.address]


async def test_the_heartbeat_of_an_agent_that_has_gone_reaches_no_later_leader(served):
    agent, api, asked = await served.join(), served.api, []

    async def refuse(question):
        asked.append(question)
        raise NoLeaderError("none")

    api.leader_calls.answer_with(refuse)
    beating = asyncio.create_task(agent.call("Node.UpdateStatus", Status="ready"))
    await api.until(lambda: asked)
    agent.client.close()
    await asyncio.gather(beating, return_exceptions=True)
    await settle()

    await api.clock.step(0.5)
    await settle()

    assert len(asked) == 1


async def test_a_heartbeat_with_a_fin_right_behind_it_is_no_sign_of_life(served):
    agent, api = await served.join(), served.api
    api.questions.clear()

    beating = asyncio.create_task(agent.call("Node.UpdateStatus", Status="ready"))
    await asyncio.sleep(0)  # the call is sent, and the server has yet to read it
    agent.client.close()
    await asyncio.gather(beating, return_exceptions=True)
    await settle()

    assert not api.questions


async def test_a_heartbeat_that_polls_for_a_leader_waits_for_a_fin_only_once(
    served, monkeypatch
):
    agent, api = await served.join(), served.api
    refuse = AsyncMock(side_effect=NoLeaderError("none"))
    api.leader_calls.answer_with(refuse)
    sleep = AsyncMock(wraps=api.clock.sleep)
    monkeypatch.setattr(api.clock, "sleep", sleep)

    with pytest.raises(RpcError):
        await api.within(60, agent.call("Node.UpdateStatus", Status="ready"))

    pauses_s = [one.args[0] for one in sleep.await_args_list]
    assert refuse.await_count > 1
    assert pauses_s.count(0) == ITERATIONS_TO_READ_FIN


async def test_a_restarted_agent_stays_ready_and_no_ttl_is_zero(served):
    await served.join()
    agent = await served.join(Status="initializing")

    assert (await served.api.read())["Status"] == "ready"
    assert (await agent.call("Node.UpdateStatus", Status="down"))["HeartbeatTTL"] > 0


async def test_wildcard_rpc_addresses_are_replaced_by_reachable_ones(served):
    peers = {
        "server1": "0.0.0.0",
        "far": "192.0.2.2",
        "near": "127.0.0.1",
        "old": "192.0.2.4",
    }
    served.api.leadership.addresses = [
        ServerAddress(name, f"{host}:9", "") for name, host in peers.items()
    ]
    served.router._rpc_addresses |= {
        "server1": "0.0.0.0:1",
        "far": "[::]:2",
        "near": "0.0.0.0:3",
        "removed": "a:5",
    }

    assert served.router.addresses("192.0.2.1") == {
        "server1": "192.0.2.1:1",
        "far": "192.0.2.2:2",
        "near": "192.0.2.1:3",
    }


async def test_work_is_listed_pulled_and_reported(served):
    agent = await served.join()
    waiting = await blocked(served, agent)
    id_ = await served.place()
    listed = (await waiting)["Allocs"]
    pulled = await agent.call(
        "Alloc.GetAllocs", AllocIDs=[id_], MinQueryIndex=listed[id_] - 1
    )
    state = {"StartedAt": Timestamp(10**9), "Events": [{"DriverError": "x" * 100_000}]}
    # Neither an endless message nor an entry without a status keeps the rest out.
    await agent.call(
        "Node.UpdateAlloc",
        NodeID="",
        Alloc=[
            {"ID": UNKNOWN_ID},
            {"ID": id_, "ClientStatus": "running", "TaskStates": {"app": state}},
        ],
    )

    assert pulled["Allocs"][0]["Job"]["ID"] == "web"
    shown = (await served.api.get(f"/v1/allocation/{id_}")).json
    assert shown["TaskStates"]["app"]["StartedAt"] == "1970-01-01T00:00:01Z"
    assert await agent.call("Node.GetClientAllocs") == await waiting


@pytest.mark.parametrize("starts_first", [True, False])
async def test_an_agent_waits_only_for_a_predecessor_that_is_stopped(
    served, starts_first
):
    api = served.api
    api.replica.apply(raise_version())
    await served.join()
    group = group_body(
        Meta={META_KEY: json.dumps(starts_first)}, Migrate={"MaxParallel": 2}
    )
    old_id = await served.place(TaskGroups=[group])
    report(api, "running")
    agent = await served.join(OTHER_ID, OTHER_SECRET)
    await api.put(f"/v1/node/{NODE_ID}/drain", {"DrainSpec": {}})
    now_ns, seed = api.clock.now_ns(), api.ids.new_seed()
    api.replica.apply(
        MarkAllocations(at_ns=now_ns, ids=(old_id,), seed=seed, is_drain=True)
    )
    schedule(api)

    (id_,) = (await agent.call("Node.GetClientAllocs"))["Allocs"]
    (pulled,) = (await agent.call("Alloc.GetAllocs", AllocIDs=[id_]))["Allocs"]

    assert pulled.get("PreviousAllocation", "") == ("" if starts_first else old_id)
    assert api.replica.state().allocations[id_].previous_allocation == old_id


async def test_an_agent_waits_for_a_single_writer_until_an_operator_frees_it(served):
    agent, api, single = await served.join(), served.api, {"Meta": {META_KEY: "false"}}
    old_id = await served.place(**single)
    await api.ask("DELETE", "/v1/job/web")
    schedule(api)
    await submit(api, **single)
    schedule(api)
    (id_,) = (await agent.call("Node.GetClientAllocs"))["Allocs"].keys() - {old_id}

    (pulled,) = (await agent.call("Alloc.GetAllocs", AllocIDs=[id_]))["Allocs"]
    before = await agent.call("Alloc.GetAlloc", AllocID=old_id)
    await api.put(f"/v1/allocation/{id_}/start")
    after = await agent.call("Alloc.GetAlloc", AllocID=old_id)

    assert "WaitsFor" not in pulled  # no news of it would follow
    assert pulled["PreviousAllocation"] == before["Alloc"]["ID"] == old_id
    assert (after["Alloc"], after["Index"] > before["Index"]) == (None, True)


@pytest.mark.slow
@pytest.mark.parametrize(("is_cut_off", "limit_s"), [(False, 135), (True, 105)])
async def test_an_agent_waits_for_its_predecessor_until_the_limit(
    served, is_cut_off, limit_s
):
    api = served.api
    await served.join()
    group = group_body(StopAfterClientDisconnect=100 * SECOND_NS)
    old_id = await served.place(TaskGroups=[group])
    agent = await served.join(OTHER_ID, OTHER_SECRET)
    await api.put(f"/v1/node/{NODE_ID}/eligibility", {"Eligibility": "ineligible"})
    await api.put(f"/v1/allocation/{old_id}/stop")
    schedule(api)
    if is_cut_off:
        await api.put(f"/v1/node/{NODE_ID}/purge")
        schedule(api)

    await api.clock.step(limit_s - 2)
    before = await agent.call("Alloc.GetAlloc", AllocID=old_id)
    assert before["Alloc"]["ClientStatus"] == "running"
    waiting = asyncio.create_task(
        agent.call("Alloc.GetAlloc", AllocID=old_id, MinQueryIndex=before["Index"])
    )
    await api.until_waiting()
    await api.clock.step(3)

    assert (await asyncio.wait_for(waiting, DEADLINE_S))["Alloc"] is None


async def test_an_agent_brings_devices_and_is_told_their_ids(served):
    kind = {"Vendor": "nvidia", "Type": "gpu", "Name": "T4"}
    device = kind | {
        "Instances": [{"ID": "a", "Healthy": False}, {"ID": "b", "Healthy": True}],
        "Attributes": {"memory": {"Int": 16, "Float": None, "Unit": "GiB"}},
    }
    agent = await served.join(NodeResources=ROOM | {"Devices": [device]})
    wanted = devices.ask(needs="${device.attr.memory} > 16 GB")
    group = group_body()
    group["Tasks"][0]["Resources"] = {"Devices": [wanted]}

    id_ = await served.place(TaskGroups=[group])

    [pulled] = (await agent.call("Alloc.GetAllocs", AllocIDs=[id_]))["Allocs"]
    given = pulled["AllocatedResources"]["Tasks"]["app"]["Devices"]
    assert given == [kind | {"DeviceIDs": ["b"]}]


async def test_a_lagging_server_catches_up_before_it_lists_allocations(served):
    agent, replica = await served.join(), served.api.replica
    replica.read_gate.clear()
    asking = asyncio.create_task(agent.call("Node.GetClientAllocs", AllowStale=True))
    await served.api.until(lambda: replica.linearizable_deadlines_s)
    gate = replica.let_later_reads_pass()
    id_ = await served.place()
    gate.set()

    assert list((await asking)["Allocs"]) == [id_]


@pytest.mark.parametrize(
    "method", ["Node.GetClientAllocs", "Alloc.GetAllocs", "Alloc.GetAlloc"]
)
async def test_a_server_that_has_not_recovered_tells_of_no_allocations(served, method):
    agent = await served.join()
    served.api.replica.recovery_stage = Recovery.BEHIND_MARK
    served.api.leadership.lose(None)

    with pytest.raises(RpcError, match="No cluster leader: this server has restarted"):
        await agent.call(method, AllowStale=True, AllocID=UNKNOWN_ID)


async def test_a_server_that_loses_the_cluster_ends_waits_with_an_error(served):
    waiting = await blocked(served, await served.join())
    served.api.leadership.lose(None)
    await served.api.clock.step(1)

    with pytest.raises(RpcError, match="No cluster leader"):
        await asyncio.wait_for(waiting, 20)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("saved_version", [3, LATEST_VERSION])
async def test_indexes_rise_over_a_restore_into_a_shorter_log(serve, saved_version):
    old, new = await serve(), await serve()
    for _ in range(30):
        await old.api.register()
    agent, id_ = await old.join(), await old.place()
    before = await agent.call("Node.GetClientAllocs")
    saved = old.api.replica.state()
    saved.settings[VERSION] = StateVersion(number=saved_version)
    for command in (*restoring(saved), raise_version(LATEST_VERSION)):
        new.api.replica.apply(command)

    agent = await new.connect()
    after = await agent.call("Node.GetClientAllocs")
    listed = after["Allocs"][id_]
    assert after["Index"] > before["Index"]
    assert listed > before["Allocs"][id_]
    pulled = await agent.call(
        "Alloc.GetAllocs", AllocIDs=[id_], MinQueryIndex=listed - 1
    )
    assert pulled["Allocs"][0]["AllocModifyIndex"] == listed


async def test_a_blocking_query_ends_when_its_call_is_cancelled(served):
    (await blocked(served, await served.join())).cancel()
    await served.api.until_waiting(0)


async def test_an_unknown_node_gets_no_empty_list_and_is_told_to_register(served):
    agent = await served.connect()

    with pytest.raises(RpcError, match="Permission denied"):
        await agent.call("Node.GetClientAllocs")
    with pytest.raises(RpcError, match="node not found"):
        await agent.call("Node.UpdateStatus", Status="ready")


@pytest.mark.parametrize(
    "method",
    [
        "Node.GetClientAllocs",
        "Node.UpdateStatus",
        "Node.UpdateAlloc",
        "Node.UpdateDrain",
        "Node.EmitEvents",
    ],
)
async def test_an_agent_speaks_for_no_other_node(served, method):
    await served.join()
    other = await served.join(OTHER_ID, OTHER_SECRET)

    with pytest.raises(RpcError, match=r"denied|does not match"):
        await other.call(method, NodeID=NODE_ID, DrainStrategy={"Deadline": 1})
    assert (await served.api.get(f"/v1/client/stats?node_id={NODE_ID}")).status == 200
    assert other.asked == []


async def test_a_predecessor_is_read_by_any_node_and_is_nil_once_gone(served):
    await served.join()
    id_ = await served.place()
    other = await served.join(OTHER_ID, OTHER_SECRET)

    assert (await other.call("Alloc.GetAlloc", AllocID=id_))["Alloc"]["ID"] == id_
    assert (await other.call("Alloc.GetAlloc", AllocID=UNKNOWN_ID))["Alloc"] is None
    assert (await other.call("Alloc.GetAllocs", AllocIDs=[id_]))["Allocs"] == []
    with pytest.raises(RpcError, match="denied"):
        await other.call("Alloc.GetAlloc", AllocID=id_, AuthToken="")


async def test_an_agent_may_start_its_own_drain_but_not_cancel_it(served):
    agent = await served.join()
    await agent.call("Node.UpdateDrain", DrainStrategy={"Deadline": 5})

    with pytest.raises(RpcError, match="denied"):
        await agent.call("Node.UpdateDrain", MarkEligible=True)
    assert (await agent.call("Node.GetNode"))["Node"]["DrainStrategy"]["Deadline"] == 5


@pytest.mark.parametrize("is_asked", [True, False])
async def test_a_drain_over_rpc_keeps_its_start_first_flag(served, is_asked):
    agent = await served.join()
    await agent.call("Node.UpdateDrain", DrainStrategy={"StartFirst": is_asked})

    assert ("StartFirst" in (await served.api.read())["DrainStrategy"]) is is_asked


@pytest.mark.parametrize(("deadline", "is_kept"), [(5, True), (-1, False)])
async def test_a_drain_that_is_changed_over_rpc_keeps_starting_first(
    served, deadline, is_kept
):
    agent = await served.join()
    await agent.call("Node.UpdateDrain", DrainStrategy={"StartFirst": True})

    await agent.call("Node.UpdateDrain", DrainStrategy={"Deadline": deadline})

    assert ("StartFirst" in (await served.api.read())["DrainStrategy"]) is is_kept


async def test_an_agent_that_drains_itself_and_restarts_keeps_the_nodes_holds(served):
    agent = await served.join(Status="ready")
    await served.api.put(f"/v1/node/{NODE_ID}/hold/oncall")

    async def ready_indexes():
        holds = (await served.api.read())["Holds"]
        return {one["Owner"]: one["ReadyIndex"] for one in holds}

    await agent.call("Node.UpdateDrain", DrainStrategy={"Deadline": 5})
    await served.join(Status="ready", Meta={"new": "fingerprint"})
    assert await ready_indexes() == {"agent": 0, "oncall": 0}

    agent = await served.join(Status="initializing", SchedulingEligibility="eligible")
    assert (await ready_indexes())["oncall"] == agent.registered["NodeModifyIndex"]
    shown = (await agent.call("Node.GetNode"))["Node"]
    assert (shown["Status"], shown["SchedulingEligibility"]) == ("ready", "ineligible")


async def test_a_registration_neither_sets_nor_clears_conditions(served):
    forged = {"gpu": {"Status": "unhealthy"}}
    agent = await served.join(Conditions=forged)
    assert "Conditions" not in (await agent.call("Node.GetNode"))["Node"]
    await served.api.put(f"/v1/node/{NODE_ID}/condition/disk", {"Healthy": False})

    agent = await served.join(Conditions=forged, Meta={"new": "fingerprint"})

    assert list((await agent.call("Node.GetNode"))["Node"]["Conditions"]) == ["disk"]


async def test_a_crash_an_unknown_method_and_a_wrong_region_each_get_an_error_reply(
    served, monkeypatch
):
    monkeypatch.setitem(ENDPOINTS, "Node.GetNode", lambda _: 1 / 0)
    agent = await served.join()

    for method, region, said in (
        ("Node.GetNode", "", "internal error"),
        ("Job.List", "", "Unknown rpc method"),
        ("Status.Ping", "mars", "No path to region"),
    ):
        with pytest.raises(RpcError, match=said):
            await agent.call(method, Region=region)
    assert await agent.call("Status.Ping") == {}


async def test_with_acls_no_stranger_joins_and_a_token_shows_its_own_policies(serve):
    served = await serve(acl_enabled=True)
    with pytest.raises(RpcError, match="Permission denied"):
        await served.join()
    await guard(served.api)
    agent = await served.join()

    who = await agent.call("ACL.WhoAmI", AuthToken=KINDS["read"])
    found = await agent.call(
        "ACL.GetPolicies", AuthToken=KINDS["read"], Names=["reading", "writing"]
    )

    assert (
        who["Identity"]["ACLToken"]["Policies"]
        == list(found["Policies"])
        == ["reading"]
    )


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["deleted", "expired", "malformed", "own agent"])
async def test_a_void_token_gets_an_empty_identity_and_no_policies_instead_of_an_error(
    serve, tmp_path, kind
):
    served = await serve(acl_enabled=True, audit_file=str(tmp_path / "audit"))
    await guard(served.api)
    agent = await served.connect()

    who = await agent.call("ACL.WhoAmI", AuthToken=KINDS[kind])
    found = await agent.call(
        "ACL.GetPolicies", AuthToken=KINDS[kind], Names=["writing"]
    )

    assert (who, found) == ({"Identity": {"ACLToken": None}}, {"Policies": {}})
    await served.api.services.audit.wait_until_written()
    last = json.loads((tmp_path / "audit").read_text().splitlines()[-1])
    assert (last["route"], last["status"]) == ("ACL.GetPolicies", 403)


async def test_policies_are_sent_without_rules_that_nomads_agent_does_not_know(serve):
    served = await serve(acl_enabled=True)
    token = (await guard(served.api)).may(
        later="""
        namespace "*" { capabilities = ["read-logs", "register-job"] }
        namespace "closed" { capabilities = ["host-volume-read"] }
        host_volume "under_score" { policy = "read" }
        operator { capabilities = ["snapshot-save"] }
        plugin { policy = "write" }
        node { policy = "deny" }
        """
    )
    agent = await served.connect()

    who = await agent.call("ACL.WhoAmI", AuthToken=token)
    names = who["Identity"]["ACLToken"]["Policies"]
    found = await agent.call("ACL.GetPolicies", AuthToken=token, Names=names)

    assert found["Policies"][names[0]]["Rules"].splitlines() == [
        'namespace "*" { capabilities = ["read-logs"] }',
        'namespace "closed" { capabilities = [] }',
        'node { policy = "deny" }',
    ]


async def test_a_nomad_agent_without_a_revision_is_distinguished_from_a_simulated_node(
    served,
):
    await served.join(CreateIndex=0)
    await served.join(OTHER_ID, OTHER_SECRET)

    nodes = served.api.replica.state().nodes.values()
    assert [one.id for one in nodes if is_nomad_agent(one)] == [NODE_ID]


async def test_two_agents_with_one_secret_each_speak_for_their_own_node(served):
    agents = [await served.join(id_) for id_ in (NODE_ID, OTHER_ID)]
    await submit(served.api, Type="system")
    schedule(served.api)

    for agent in agents:
        (id_,) = (await agent.call("Node.GetClientAllocs"))["Allocs"]
        pulled = await agent.call("Alloc.GetAllocs", NodeID="", AllocIDs=[id_])
        report = {"ID": id_, "NodeID": agent.node_id, "ClientStatus": "running"}
        await agent.call("Node.UpdateAlloc", NodeID="", Alloc=[report])
        events = {agent.node_id: [{"Message": "mine"}]}
        await agent.call("Node.EmitEvents", NodeID="", NodeEvents=events)
        await agent.call("Alloc.GetAlloc", NodeID="", AllocID=id_)

        assert [one["ID"] for one in pulled["Allocs"]] == [id_]
        assert served.api.replica.state().allocations[id_].client_status == "running"
        assert (await served.api.read(agent.node_id))["Events"][-1]["Message"] == "mine"
    for agent in agents:
        await served.api.get(f"/v1/client/stats?node_id={agent.node_id}")
        assert len(agent.asked) == 1


async def test_writes_and_refusals_are_audited_without_secrets(serve, tmp_path):
    path = tmp_path / "audit"
    served = await serve(audit_file=str(path))
    agent = await served.join()
    await agent.call("Node.UpdateStatus", Status="ready")
    with pytest.raises(RpcError):
        await agent.call("Node.GetClientAllocs", NodeID=SECRET)
    await served.api.services.audit.wait_until_written()

    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert [(line["route"], line["who"], line["status"]) for line in lines] == [
        ("Node.Register", f"client:{NODE_ID}", 200),
        ("Node.GetClientAllocs", "anonymous", 403),
    ]
    assert SECRET not in path.read_text()


async def test_a_stopping_server_answers_no_cluster_leader(served):
    agent = await served.join()
    served.api.services.stop()

    with pytest.raises(RpcError, match="No cluster leader"):
        await agent.call("Node.GetClientAllocs", MinQueryIndex=1)


@pytest.mark.slow
async def test_an_idle_agents_heartbeats_and_reads_write_no_log_entry():
    address = f"127.0.0.1:{take_free_ports(1)[0]}"
    with running_cluster(settings={"rpc": address}) as cluster:
        until(lambda: "state version raised" in cluster.processes[0].log_text())
        before = cluster.add_node(ID=NODE_ID, SecretID=SECRET).create_index
        async with scripted_agent(address) as agent:
            for _ in range(20):
                beat = await agent.call("Node.UpdateStatus", Status="ready")
                await agent.call("Node.GetClientAllocs")

        assert beat["Index"] == 0
        assert cluster.add_node().create_index == before + 1


async def test_the_topology_of_a_newer_agent_is_kept(served):
    topology = {"Cores": [{"ID": 3, "SocketID": 1}], "Distances": [b"\x0a"]}
    node = node_body(NodeResources={"Processors": {"Topology": topology}})
    await (await served.connect()).call("Node.Register", Node=node)

    resources = (await served.api.read())["NodeResources"]
    (core,) = resources["Processors"]["Topology"]["Cores"]
    assert (core["ID"], core["SocketID"]) == (3, 1)
