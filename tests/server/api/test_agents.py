"""Tests the routes that agents call: registrations, heartbeats, node events and
allocation reports.
"""

import asyncio
import hashlib
import json

import msgspec
import pytest

from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.model.allocation import TASK_EVENTS_MAX
from nodestate.model.command import RegisterNodes
from nodestate.model.decoding import to_struct
from nodestate.model.encoding import MSGPACK
from nodestate.model.node_id import node_key
from nodestate.model.outcome import (
    Accepted,
    Heartbeat,
    HeartbeatAnswer,
    NotAnswered,
    StartTimers,
    TimersAnswer,
)
from nodestate.server.calls import agents as agent_calls
from nodestate.wire.nodes import NodeSent
from nodestate.wire.problems import SHORTEST_BODIES
from tests.build import node_body
from tests.server.api.conftest import (
    NODE_ID,
    NODE_PATH,
    OTHER_ID,
    SECRET,
    TTL_NS,
    UNKNOWN_ID,
)
from tests.server.api.guarding import READER, guard, told
from tests.server.api.working import (
    add_node,
    placed,
    submit,
)

# What agents send: the rows N and NE, as changed on purpose.

OTHER_SECRET = "6f8d9c11-0000-4000-8000-000000000002"
KEY = node_key(NODE_ID)
SHORTEST_NS = 10_000_000_000
WRITTEN = {
    "EvalCreateIndex": 0,
    "EvalIDs": None,
    "Features": 0,
    "NextToken": "",
    "SchedulingEligibility": "eligible",
    "HeartbeatTTL": TTL_NS,
    "Index": 0,
    "KnownLeader": False,
    "LastContact": 0,
    "LeaderRPCAddr": "127.0.0.1:4647",
    "NodeModifyIndex": 0,
    "NumNodes": 1,
    "Servers": [
        {
            "Datacenter": "dc1",
            "RPCAdvertiseAddr": "127.0.0.1:4647",
            "RPCMajorVersion": 1,
            "RPCMinorVersion": 1,
        }
    ],
}
"""What the only node is told when nothing has changed."""


async def test_a_registration_returns_its_indexes_and_starts_the_nodes_heartbeat_timer(
    api,
):
    answer = await api.register()

    indexes = {"Index": answer.index, "NodeModifyIndex": answer.index}
    assert answer.json == WRITTEN | indexes
    assert api.questions == [StartTimers((KEY,), api.replica.applied_index())]


@pytest.mark.parametrize("way", ["alone", "in a batch", "by a heartbeat"])
async def test_a_node_that_becomes_ready_is_told_its_evaluations(api, way):
    await submit(api, Type="system")
    await api.register(Status="initializing")

    if way == "by a heartbeat":
        body = {"SecretID": SECRET, "Status": "ready"}
        answer = await api.put(f"{NODE_PATH}/heartbeat", body)
    elif way == "alone":
        answer = await api.register()
    else:
        answer = await api.put("/v1/nodes", {"Nodes": [node_body()]})

    index = api.replica.applied_index()
    (made,) = (await api.get(f"/v1/evaluations?filter=CreateIndex=={index}")).json
    indexes = dict.fromkeys(("EvalCreateIndex", "Index", "NodeModifyIndex"), index)
    expected = WRITTEN | indexes | {"EvalIDs": [made["ID"]]}
    if way == "in a batch":
        own = {"ID": NODE_ID, "Error": "", "SchedulingEligibility": ""}
        expected = {"Index": index, "Results": [expected | own]}
    assert (answer.index, answer.json) == (index, expected)
    assert (made["NodeID"], made["CreateTime"]) == (NODE_ID, api.clock.now_ns())


async def test_registration_keeps_all_fields_that_an_agent_may_set(api):
    plain = {
        "Name": "beta",
        "NodeClass": "large",
        "NodePool": "gpu",
        "HTTPAddr": "10.0.0.7:4646",
        "TLSEnabled": True,
        "Meta": {"rack": "r1"},
        "Links": {"consul": "dc1.alpha"},
        "CgroupParent": "nomad.slice",
        "NodeMaxAllocs": 1,
        "StatusDescription": "fresh",
        "SchedulingEligibility": "ineligible",
    }
    await api.register(
        **plain,
        HostVolumes={"data": {"Path": "/srv"}},
        HostNetworks={"public": {"CIDR": "10.0.0.0/8"}},
        Resources={"CPU": 1},
        Reserved={"CPU": 2},
        NodeResources={"Cpu": {"CpuShares": 3}},
        ReservedResources={"Cpu": {"CpuShares": 4}},
    )

    node = await api.read()

    assert {key: node[key] for key in plain} == plain
    assert node["HostVolumes"]["data"]["Path"] == "/srv"
    assert node["HostNetworks"]["public"]["CIDR"] == "10.0.0.0/8"
    assert (node["Resources"]["CPU"], node["Reserved"]["CPU"]) == (1, 2)
    assert node["NodeResources"]["Cpu"]["CpuShares"] == 3
    assert node["ReservedResources"]["Cpu"]["CpuShares"] == 4


async def test_only_the_digest_of_the_node_secret_is_proposed(api):
    await api.register()

    (command,) = api.proposer.commands

    assert isinstance(command, RegisterNodes)
    (registration,) = command.registrations
    assert registration.secret_sha256 == hashlib.sha256(SECRET.encode()).digest()
    assert SECRET.encode() not in MSGPACK.encode(command)
    assert SECRET not in (await api.get(NODE_PATH)).text


async def test_registering_a_known_node_with_another_secret_is_refused(api):
    await api.register()
    before = (await api.get(NODE_PATH)).body

    answer = await api.put("/v1/nodes", {"Node": node_body(SecretID=OTHER_SECRET)})

    assert answer.status == 403
    assert answer.text == "node secret ID does not match. Not registering node."
    assert answer.outcome == "none"
    assert (await api.get(NODE_PATH)).body == before


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"ID": ""}, "missing node ID for client registration"),
        ({"ID": None}, "missing node ID for client registration"),
        ({"Datacenter": ""}, "missing datacenter for client registration"),
        ({"Name": ""}, "missing node name for client registration"),
        ({"Attributes": {}}, "missing attributes for client registration"),
        ({"SecretID": ""}, "missing node secret ID for client registration"),
        ({"Name": "", "SecretID": ""}, "missing node name for client registration"),
        ({"Status": "bogus"}, "invalid status for node"),
        ({"Status": "disconnected"}, "invalid status for node"),
        ({"ID": "x"}, "node lookup failed: index error: UUID must be 36 characters"),
        ({"ID": "1" * 36}, "node ID must have 32 hex digits"),
        ({"SecretID": "secret"}, "SecretID must be a UUID"),
        ({"SecretID": "z" * 36}, "SecretID must be a UUID"),
        ({"NodePool": "a b"}, "invalid node pool: must be 1 to 128 letters, digits, '-' and '_'"),
        ({"NodePool": "all"}, 'node is not allowed to register in node pool "all"'),
    ],
)  # fmt: skip
async def test_a_registration_with_a_missing_or_invalid_field_is_refused(
    api, fields, text
):
    answer = await api.put("/v1/nodes", {"Node": node_body(**fields)})

    advice = f"; {SHORTEST_BODIES}" if text.startswith("missing") else ""
    assert told(answer) == (400, text + advice)
    assert answer.outcome == "none"
    assert api.proposer.commands == []


@pytest.mark.parametrize("body", [{}, {"Node": None}])
async def test_a_registration_without_a_node_is_refused(api, body):
    answer = await api.put("/v1/nodes", body)

    assert told(answer) == (
        400,
        f"missing node for client registration; {SHORTEST_BODIES}",
    )


async def test_status_eligibility_and_pool_have_defaults(api):
    await api.register(Status="", SchedulingEligibility="", NodePool="")

    node = await api.read()

    assert node["Status"] == "initializing"
    assert node["SchedulingEligibility"] == "eligible"
    assert node["NodePool"] == "default"
    assert (node["Drain"], node["DrainStrategy"]) == (False, None)
    assert api.replica.state().nodes[KEY].node_max_allocs is msgspec.UNSET


async def test_reregistration_ignores_fields_that_the_servers_own(api):
    await api.register()
    before = await api.read()

    await api.register(
        SchedulingEligibility="ineligible",
        Drain=True,
        DrainStrategy={"Deadline": 1},
        Events=[{"Message": "forged"}],
        CreateIndex=1,
        ModifyIndex=1,
        ComputedClass="v1:1",
        StatusUpdatedAt=1,
        LastDrain={"Status": "draining"},
        StatusDescription="said",
    )

    node = await api.read()
    assert node == {
        **before,
        "ModifyIndex": node["ModifyIndex"],
        "StatusDescription": "said",
    }


@pytest.mark.parametrize(
    ("fields", "deadline"),
    [
        ({"Drain": True}, -1_000_000_000),
        ({"DrainStrategy": {"Deadline": 5}}, 5),
        ({"Drain": True, "DrainStrategy": {"Deadline": 5}}, 5),
    ],
)
async def test_a_node_that_registers_as_draining_is_ineligible(api, fields, deadline):
    await api.register(**fields)

    node = await api.read()

    assert node["Drain"] is True
    assert node["DrainStrategy"]["Deadline"] == deadline
    assert node["SchedulingEligibility"] == "ineligible"
    logged = api.proposer.commands[-1].registrations[0].node
    assert (logged.drain, logged.scheduling_eligibility) == (True, "ineligible")


async def test_a_node_registered_as_down_is_announced_but_gets_no_ttl(api):
    assert (await api.register(Status="down")).json["HeartbeatTTL"] == 0
    assert api.questions == [StartTimers((KEY,), api.replica.applied_index())]


@pytest.mark.parametrize("error", [NoLeaderError("x"), OutcomeUnknownError("x")])
async def test_a_registration_gets_the_shortest_ttl_if_the_leader_call_fails(
    api, error
):
    api.leader_calls.errors.append(error)

    assert (await api.register()).json["HeartbeatTTL"] == SHORTEST_NS


async def test_a_registrations_answer_has_no_eligibility_if_the_node_was_purged_meanwhile(
    api,
):
    async def answer(_):
        await api.put(f"{NODE_PATH}/purge")
        return MSGPACK.encode(TimersAnswer((0,)))

    api.leader_calls.answer_with(answer)

    assert (await api.register()).json["SchedulingEligibility"] == ""


async def test_each_node_of_a_batch_gets_its_own_ttl_or_else_the_shortest(api):
    async def answer(_):
        return MSGPACK.encode(TimersAnswer((0, TTL_NS)))

    api.leader_calls.answer_with(answer)
    nodes = [node_body(), node_body(OTHER_ID)]

    results = (await api.put("/v1/nodes", {"Nodes": nodes})).json["Results"]

    assert [one["HeartbeatTTL"] for one in results] == [SHORTEST_NS, TTL_NS]


async def test_a_registration_with_an_unknown_outcome_is_504(api):
    api.proposer.errors.append(OutcomeUnknownError("x"))

    answer = await api.put("/v1/nodes", {"Node": node_body()})

    assert answer.status == 504
    assert answer.text.startswith("outcome unknown: ")
    assert "read the node" in answer.text
    assert answer.outcome == "unknown"


async def test_a_batch_is_accepted_node_by_node(api):
    await api.register(OTHER_ID)
    nodes = [
        node_body(Status="down"),
        node_body(UNKNOWN_ID, Name=""),
        node_body(OTHER_ID, SecretID=OTHER_SECRET),
        node_body(UNKNOWN_ID),
    ]

    answer = await api.put("/v1/nodes", {"Nodes": nodes})

    results = answer.json["Results"]
    assert [result["ID"] for result in results] == [
        NODE_ID,
        UNKNOWN_ID,
        OTHER_ID,
        UNKNOWN_ID,
    ]
    assert [result["Error"] for result in results] == [
        "",
        "missing node name for client registration",
        "node secret ID does not match. Not registering node.",
        "",
    ]
    assert [result["HeartbeatTTL"] for result in results] == [0, 0, 0, TTL_NS]
    assert [result["Index"] for result in results] == [answer.index, 0, 0, answer.index]
    assert answer.json["Index"] == answer.index == (await api.read())["CreateIndex"]
    assert len(api.proposer.commands) == 2
    assert {(one["EvalCreateIndex"], one["EvalIDs"]) for one in results} == {(0, None)}
    assert api.questions[-1] == StartTimers((KEY, node_key(UNKNOWN_ID)), answer.index)


async def test_a_batch_without_a_valid_node_writes_nothing(api):
    answer = await api.put("/v1/nodes", {"Nodes": [node_body(Name="")]})

    assert (answer.status, answer.index, answer.json["Index"]) == (200, 0, 0)
    assert api.proposer.commands == []


async def test_a_registration_batch_over_batch_nodes_max_is_413(make_api):
    api = await make_api(batch_nodes_max=2)
    nodes = [node_body(f"{number:08x}{NODE_ID[8:]}") for number in range(3)]

    assert (await api.put("/v1/nodes", {"Nodes": nodes[:2]})).status == 200
    assert told(await api.put("/v1/nodes", {"Nodes": nodes})) == (
        413,
        "the number of Nodes is over its limit of 2 (batch_nodes_max)",
    )


@pytest.mark.parametrize(
    ("body", "limit", "setting"),
    [
        ({"Node": node_body()}, 2000, "body_bytes_max"),
        ({"Nodes": [node_body()]}, 3000, "batch_body_bytes_max"),
    ],
)
async def test_only_a_batch_registration_may_exceed_body_bytes_max(
    make_api, body, limit, setting
):
    api = await make_api(body_bytes_max=2000, batch_body_bytes_max=3000)

    within = await api.put("/v1/nodes", json.dumps(body).ljust(limit))
    beyond = await api.put("/v1/nodes", json.dumps(body).ljust(limit + 1))

    assert within.status == 200
    assert told(beyond) == (
        413,
        f"the length of the body in bytes is over its limit of {limit} ({setting})",
    )


@pytest.mark.parametrize(
    ("more", "text"),
    [
        ({"Node": node_body()}, "the body has both Node and Nodes"),
        ({"JoinSecret": "0" * 32}, "JoinSecret is for one Node, not for Nodes"),
    ],
)
async def test_a_batch_with_single_node_fields_is_refused(api, more, text):
    assert told(await api.put("/v1/nodes", {"Nodes": [], **more})) == (400, text)


# Heartbeat


async def test_a_heartbeat_that_changes_nothing_is_at_index_0(api):
    await api.register()
    before = (await api.get("/v1/nodes")).body

    answer = await api.put(f"{NODE_PATH}/heartbeat", {"SecretID": SECRET})

    assert (answer.index, answer.json) == (0, WRITTEN)
    assert (await api.get("/v1/nodes")).body == before
    asked = api.questions[-1]
    assert isinstance(asked, Heartbeat)
    assert (asked.key, asked.status, asked.receipt) == (KEY, None, None)


async def test_a_purge_is_announced_to_the_leader(api):
    await api.register()

    purged = await api.put(f"{NODE_PATH}/purge")

    assert api.questions[-1] == StartTimers((KEY,), purged.index)


async def test_a_purge_succeeds_although_no_leader_takes_its_announcement(api):
    await api.register()

    async def refuse(_):
        raise NoLeaderError("none")

    api.leader_calls.answer_with(refuse)

    assert (await api.put(f"{NODE_PATH}/purge")).status == 200


async def test_a_replayed_purge_restarts_no_timer_of_a_node_that_has_returned(api):
    await api.register()
    await api.ask("PUT", f"{NODE_PATH}/purge", None, {"Idempotency-Key": "k"})
    await api.register()
    api.questions.clear()

    await api.ask("PUT", f"{NODE_PATH}/purge", None, {"Idempotency-Key": "k"})

    assert api.questions == []


async def test_a_heartbeat_whose_entry_changed_no_node_is_at_index_0(api):
    index = (await api.register()).index

    async def answer(_):
        return MSGPACK.encode(HeartbeatAnswer(Accepted(index=index), TTL_NS))

    api.leader_calls.answer_with(answer)

    assert (
        await api.put(f"{NODE_PATH}/heartbeat", {"SecretID": SECRET})
    ).json == WRITTEN


async def test_the_leader_call_has_a_1_s_deadline_for_timers_and_4_s_for_a_heartbeat(
    api,
):
    ask_leader, deadlines_s = api.leader_calls.ask_leader, []

    async def ask(question, *, deadline_s):
        deadlines_s.append(deadline_s)
        return await ask_leader(question, deadline_s=deadline_s)

    api.leader_calls.ask_leader = ask

    await api.register()
    await api.put(f"{NODE_PATH}/heartbeat", {"SecretID": SECRET})

    assert deadlines_s == [1.0, 4.0]


async def test_a_heartbeat_is_answered_once_its_change_is_applied_on_this_server(api):
    await api.register()
    awaited = []

    async def wait_until_applied(index, *, deadline_s):
        awaited.append((index, deadline_s))

    api.replica.wait_until_applied = wait_until_applied
    body = {"SecretID": SECRET, "Status": "down"}

    changed = await api.put(f"{NODE_PATH}/heartbeat", body)
    await api.put(f"{NODE_PATH}/heartbeat", body)

    assert awaited == [(changed.index, 4.0)]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ({"Status": "bogus", "SecretID": SECRET}, 400, "invalid status for node"),
        ({}, 400, "missing node secret ID for client status update"),
        ({"SecretID": ""}, 400, "missing node secret ID for client status update"),
        ({"SecretID": None}, 400, "missing node secret ID for client status update"),
        ({"Status": 1, "SecretID": SECRET}, 400, "request body at Status: found an integer, expected a string"),
        ({"SecretID": "no uuid"}, 400, "SecretID must be a UUID"),
        ({"SecretID": OTHER_SECRET}, 403, "node secret ID does not match"),
    ],
)  # fmt: skip
async def test_a_heartbeat_without_a_valid_secret_or_body_is_refused(
    api, body, status, text
):
    await api.register()
    before = (await api.get(NODE_PATH)).body

    answer = await api.put(f"{NODE_PATH}/heartbeat", body)

    assert told(answer) == (status, text)
    assert answer.outcome == "none"
    assert (await api.get(NODE_PATH)).body == before


async def test_a_heartbeat_waits_for_a_leader_that_is_not_ready_yet(api):
    await api.register()
    api.leader_calls.errors += [NoLeaderError("x"), NoLeaderError("x")]
    answer = await api.within(
        1, api.put(f"{NODE_PATH}/heartbeat", {"SecretID": SECRET})
    )

    assert answer.status == 200


@pytest.mark.parametrize(
    ("may_apply", "status", "outcome", "text"),
    [
        (False, 503, "none", "No cluster leader"),
        (True, 504, "unknown", "outcome unknown: "),
    ],
)
async def test_a_heartbeat_that_the_leader_leaves_unanswered_is_an_error(
    api, may_apply, status, outcome, text
):
    await api.register()

    async def answer(_):
        return MSGPACK.encode(NotAnswered("x", may_apply=may_apply))

    api.leader_calls.answer_with(answer)
    timers = api.clock.timer_count()
    asking = asyncio.create_task(
        api.put(f"{NODE_PATH}/heartbeat", {"SecretID": SECRET})
    )
    if not may_apply:
        await api.until(lambda: api.clock.timer_count() > timers)
    await api.pass_time(asking, 5)

    refused = await asking
    assert (refused.status, refused.outcome) == (status, outcome)
    assert refused.text.startswith(text)


def entries(count):
    return {f"key{number}": "" for number in range(count)}


def padded(byte_count):
    """Return fields of a node that has so many bytes of JSON."""
    texts = {f"{number:02}": "a" * 16_000 for number in range(32)}
    measured = msgspec.json.encode(
        to_struct(node_body(Meta={**texts, "last": ""}), NodeSent)
    )
    return {"Meta": {**texts, "last": "a" * (byte_count - len(measured))}}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("make", "where", "limit"),
    [
        (lambda size: {"Name": "a" * size}, ".Name", 256),
        (lambda size: {"Datacenter": "a" * size}, ".Datacenter", 256),
        (lambda size: {"NodeClass": "a" * size}, ".NodeClass", 256),
        (lambda size: {"HTTPAddr": "a" * size}, ".HTTPAddr", 256),
        *(
            (
                lambda size, key=key: {key: {"Networks": [{}, {"Device": "a" * size}]}},
                f".{key}.Networks[1].Device",
                256,
            )
            for key in ("NodeResources", "Resources")
        ),
        (lambda size: {"Attributes": {"a": "b" * size}}, ".Attributes.a", 16_384),
        (lambda size: {"Attributes": {"b" * size: "a"}}, ".Attributes", 16_384),
        (lambda size: {"StatusDescription": "a" * size}, ".StatusDescription", 16_384),
        (
            lambda size: {"Drivers": {"exec": {"HealthDescription": "a" * size}}},
            ".Drivers.exec.HealthDescription",
            16_384,
        ),
        (
            lambda size: {"HostVolumes": {"data": {"Path": "a" * size}}},
            ".HostVolumes.data.Path",
            16_384,
        ),
        (lambda size: {"Meta": entries(size)}, ".Meta", 1000),
        (lambda size: {"Links": entries(size)}, ".Links", 1000),
        (padded, "", 524_288),
    ],
)
async def test_the_fields_of_a_registration_have_size_limits(api, make, where, limit):
    """Answers repeat it: a node's name for each allocation that is on it."""
    within = await api.put("/v1/nodes", {"Node": node_body(**make(limit))})
    beyond = await api.put("/v1/nodes", {"Node": node_body(**make(limit + 1))})

    assert (within.status, beyond.status) == (200, 400)
    assert f"request body at Node{where}: found {limit + 1} " in beyond.text
    assert beyond.text.endswith("_MAX)")
    assert len(api.proposer.commands) == 1


async def test_an_oversized_node_does_not_fail_the_rest_of_its_batch(api):
    nodes = [node_body(), node_body(OTHER_ID, Name="a" * 257)]

    answer = await api.put("/v1/nodes", {"Nodes": nodes})

    assert [len(result["Error"]) > 0 for result in answer.json["Results"]] == [
        False,
        True,
    ]


# Events


async def test_a_node_event_is_stored_as_sent_except_for_its_create_index(api):
    await api.register()
    event = {
        "Message": "disk is slow",
        "Subsystem": "Driver",
        "Details": {"device": "sda"},
        "Timestamp": None,
    }

    answer = await api.put(
        f"{NODE_PATH}/events",
        {"SecretID": SECRET, "NodeEvents": [{**event, "CreateIndex": 99}]},
    )

    assert answer.json == {"Index": answer.index}
    node = await api.read()
    assert node["Events"][1] == {**event, "CreateIndex": answer.index}
    assert api.proposer.commands[-1].at_ns == api.clock.now_ns()
    assert node["ModifyIndex"] == answer.index


@pytest.mark.parametrize(
    ("events", "text"),
    [
        (None, "no node events given"),
        ([], f'no node events given for node "{NODE_ID}"'),
        (
            [1],
            "request body at NodeEvents[0]: found an integer, expected an object",
        ),
    ],
)
async def test_missing_or_malformed_node_events_are_refused(api, events, text):
    await api.register()

    answer = await api.put(
        f"{NODE_PATH}/events", {"SecretID": SECRET, "NodeEvents": events}
    )

    assert told(answer) == (400, text)


async def test_a_request_has_at_most_1000_node_events(api):
    await api.register()

    within, beyond = [
        await api.put(
            f"{NODE_PATH}/events", {"SecretID": SECRET, "NodeEvents": [{}] * count}
        )
        for count in (1000, 1001)
    ]

    assert within.status == 200
    assert told(beyond) == (
        413,
        "the number of NodeEvents is over its limit of 1000 (events per call)",
    )


@pytest.mark.parametrize(
    ("make", "where", "limit"),
    [
        (lambda size: {"Message": "a" * size}, ".Message", 16_384),
        (lambda size: {"Subsystem": "a" * size}, ".Subsystem", 16_384),
        (lambda size: {"Details": {"a": "a" * size}}, ".Details.a", 16_384),
        (lambda size: {"Details": entries(size)}, ".Details", 1000),
    ],
)
async def test_the_fields_of_a_node_event_have_size_limits(api, make, where, limit):
    await api.register()

    within, beyond = [
        await api.put(
            f"{NODE_PATH}/events", {"SecretID": SECRET, "NodeEvents": [{}, make(size)]}
        )
        for size in (limit, limit + 1)
    ]

    assert (within.status, beyond.status) == (200, 400)
    assert f"NodeEvents[1]{where}: found {limit + 1} " in beyond.text


@pytest.mark.parametrize(
    ("node_id", "secret", "status"),
    [
        (UNKNOWN_ID, SECRET, 404),
        (NODE_ID, OTHER_SECRET, 403),
        (NODE_ID, "", 400),
    ],
)
async def test_node_events_without_the_nodes_secret_are_refused(
    api, node_id, secret, status
):
    await api.register()
    body = {"SecretID": secret, "NodeEvents": [{"Message": "x"}]}

    assert (await api.put(f"/v1/node/{node_id}/events", body)).status == status


# What agents report of their allocations: the rules of who may say what.

PATH = f"{NODE_PATH}/allocations"


def said(id_, status="running", **fields):
    return {"ID": id_, "ClientStatus": status, **fields}


async def send(api, *allocations, **fields):
    body = {"SecretID": SECRET, "Alloc": list(allocations), **fields}
    return await api.put(PATH, body)


async def reported(api, *allocations):
    answer = await send(api, *allocations)
    assert answer.status == 200, answer.text
    return answer


async def shown(api, id_):
    return (await api.get(f"/v1/allocation/{id_}")).json


async def test_an_allocation_report_is_stored_and_moves_only_the_modify_index(working):
    id_, other = placed(working)
    before = await shown(working, id_)
    state = {"State": "running", "StartedAt": "2026-01-02T03:04:05Z", "Restarts": 2}

    answer = await reported(
        working,
        said(
            id_,
            ClientDescription="Tasks are running",
            TaskStates={"app": state},
            NetworkStatus={"Address": "172.26.64.2"},
        ),
    )

    after = await shown(working, id_)
    assert answer.json == {"Index": answer.index}
    assert answer.index == after["ModifyIndex"] > before["ModifyIndex"]
    assert after["AllocModifyIndex"] == before["AllocModifyIndex"]
    assert after["ClientStatus"] == "running"
    assert after["ClientDescription"] == "Tasks are running"
    assert after["NetworkStatus"]["Address"] == "172.26.64.2"
    assert after["TaskStates"]["app"]["Restarts"] == 2
    assert after["TaskStates"]["app"]["StartedAt"] == "2026-01-02T03:04:05Z"
    assert (await shown(working, other))["ClientStatus"] == "pending"


async def test_an_allocation_report_cannot_change_fields_that_the_servers_own(working):
    id_, _ = placed(working)
    before = await shown(working, id_)

    await reported(
        working,
        said(
            id_,
            NodeID=OTHER_ID,
            DesiredStatus="stop",
            Job={"ID": "other"},
            ModifyTime=1,
            CreateIndex=99,
        ),
    )

    after = await shown(working, id_)
    changed = {key for key in after if after[key] != before[key]}
    assert changed == {"ClientStatus", "ModifyIndex"} | (changed & {"ModifyTime"})


async def test_a_report_of_several_allocations_is_one_log_entry(working):
    before = working.replica.applied_index()

    answer = await reported(working, *(said(id_) for id_ in placed(working)))

    assert working.replica.applied_index() == before + 1 == answer.index
    assert {(await shown(working, id_))["ModifyIndex"] for id_ in placed(working)} == {
        answer.index
    }


async def test_deployment_health_keeps_the_index_at_which_it_changed(working):
    id_, _ = placed(working)
    healthy = {"Healthy": True, "Timestamp": "2026-01-02T03:04:05Z", "ModifyIndex": 77}

    first = await reported(working, said(id_, DeploymentStatus=healthy))
    again = await reported(
        working, said(id_, ClientDescription="on", DeploymentStatus=healthy)
    )
    silent = await reported(working, said(id_, ClientDescription="still on"))

    after = await shown(working, id_)
    assert first.index < again.index < silent.index == after["ModifyIndex"]
    assert after["DeploymentStatus"] == {
        "Healthy": True,
        "Timestamp": "2026-01-02T03:04:05Z",
        "Canary": False,
        "ModifyIndex": first.index,
    }


async def test_a_report_skips_an_unknown_allocation(working):
    id_, _ = placed(working)

    assert (await send(working, said(UNKNOWN_ID), said(id_.upper()))).status == 200
    assert (await shown(working, id_))["ClientStatus"] == "running"


async def test_a_report_skips_an_allocation_of_another_node(working):
    await add_node(working, OTHER_ID)
    id_, _ = placed(working)
    body = {"SecretID": SECRET, "Alloc": [said(id_)]}

    answer = await working.put(f"/v1/node/{OTHER_ID}/allocations", body)

    assert answer.json == {"Index": 0}
    assert (await shown(working, id_))["ClientStatus"] == "pending"


async def test_only_the_newest_task_events_of_a_report_are_kept_and_logged(working):
    id_, _ = placed(working)
    events = [{"Type": "Started", "Time": number} for number in range(50)]

    await reported(
        working, said(id_, TaskStates={"app": {"State": "running", "Events": events}})
    )

    kept = (await shown(working, id_))["TaskStates"]["app"]["Events"]
    assert [one["Time"] for one in kept] == list(range(50 - TASK_EVENTS_MAX, 50))
    command = working.proposer.commands[-1]
    assert len(command.reports[0].allocations[0].task_states["app"].events) == 10


# Refused


@pytest.mark.parametrize("body", [{}, {"Alloc": []}, {"Alloc": None}])
async def test_a_report_without_allocations_is_refused(working, body):
    answer = await working.put(PATH, {"SecretID": SECRET, **body})

    assert told(answer) == (400, "must update at least one allocation")


async def test_a_report_with_evaluations_is_refused(working):
    answer = await send(working, said(placed(working)[0]), Evals=[{"ID": "x"}])

    assert told(answer) == (400, "evals field must not be set")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("allocation", "text"),
    [
        ({"ClientStatus": "running"}, "missing allocation ID"),
        (None, "missing allocation ID"),
        ({"ID": "x", "ClientStatus": "lost"}, 'invalid client status "lost" of alloc'),
        (
            {"ID": "x" * 65},
            f'invalid client status "" of allocation "{"x" * 64}": expected one of '
            "pending, running, complete, failed",
        ),
        ({"ID": 1}, "request body at Alloc[1].ID: found a"),
        (
            {"ID": "x", "TaskStates": {"t": {"Events": [{"Time": "x"}]}}},
            "request body at Alloc[1].TaskStates.t.Events[0].Time: found a string",
        ),
    ],
)
async def test_one_malformed_allocation_fails_the_whole_report(
    working, allocation, text
):
    id_, _ = placed(working)

    answer = await send(working, said(id_), allocation)

    assert answer.status == 400
    assert answer.text.startswith(text)
    assert (await shown(working, id_))["ClientStatus"] == "pending"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("node_id", "secret", "status", "text"),
    [
        (NODE_ID, "", 400, "missing node secret ID for client status update"),
        (NODE_ID, "secret", 400, "SecretID must be a UUID"),
        (NODE_ID, UNKNOWN_ID, 403, "node secret ID does not match"),
        (UNKNOWN_ID, SECRET, 404, "node not found"),
        ("f747", SECRET, 400, "node lookup failed: index error: UUID must be 36 char"),
    ],
)
async def test_an_allocation_report_needs_a_known_node_and_its_secret(
    working, node_id, secret, status, text
):
    id_, _ = placed(working)

    answer = await working.put(
        f"/v1/node/{node_id}/allocations", {"SecretID": secret, "Alloc": [said(id_)]}
    )

    assert (answer.status, answer.text[: len(text)]) == (status, text)
    assert answer.outcome == "none"
    assert SECRET not in answer.text
    assert (await shown(working, id_))["ClientStatus"] == "pending"


async def test_a_report_may_send_the_node_secret_as_its_token(working):
    id_, _ = placed(working)

    answer = await working.ask(
        "POST", PATH, {"Alloc": [said(id_)]}, {"X-Nomad-Token": SECRET}
    )

    assert answer.status == 200
    assert SECRET.encode() not in repr(working.proposer.commands).encode()


async def test_the_number_of_allocations_in_a_report_has_a_limit(working, monkeypatch):
    monkeypatch.setattr(agent_calls, "ALLOCATIONS_PER_REPORT_MAX", 1)

    within = await send(working, said(placed(working)[0]))
    # Counted before it is decoded: the second is no allocation.
    beyond = await send(working, said(placed(working)[0]), 1)

    assert within.status == 200
    assert told(beyond) == (
        413,
        "the number of Alloc is over its limit of 1 (allocations per report)",
    )


def in_event(**fields):
    return {"TaskStates": {"web": {"Events": [fields]}}}


async def cuts(api):
    events = (await api.read())["Events"]
    return [one["Details"] for one in events if one["Message"].endswith("was cut")]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("make", "limit"),
    [
        (lambda text: {"ClientDescription": text}, 16_384),
        (lambda text: {"TaskStates": {text: {}}}, 16_384),
        (lambda text: in_event(DisplayMessage=text), 16_384),
        (
            lambda text: in_event(
                Details=dict.fromkeys(map(str, range(len(text))), "")
            ),
            1000,
        ),
    ],
    ids=["description", "task", "message", "entries"],
)
async def test_an_oversized_allocation_report_is_truncated_and_adds_a_node_event(
    working, make, limit
):
    id_, other = placed(working)
    await reported(working, said(id_, **make("a" * limit)))
    assert await cuts(working) == []

    await reported(working, said(id_, "failed", **make("a" * (limit + 1))), said(other))

    stored = working.replica.state().allocations
    assert [stored[one].client_status for one in (id_, other)] == ["failed", "running"]
    (details,) = await cuts(working)
    assert details["allocation_id"] == id_
    assert details["reason"].startswith(f"found {limit + 1} ")


@pytest.mark.slow
async def test_truncating_a_report_drops_old_task_events_before_any_task(working):
    events = [{"Time": number} for number in range(10)]
    states = {f"t{number}": {"Events": events} for number in range(257)}
    id_ = placed(working)[0]

    await reported(working, said(id_, TaskStates=states))

    kept = working.replica.state().allocations[id_].task_states
    assert len(kept) == 257
    assert [one.time for one in kept["t256"].events] == [7, 8, 9]


async def test_truncating_a_report_keeps_the_failed_task(working):
    states = {f"t{number}": {"State": "dead"} for number in range(1000)}
    states["worst"] = {"State": "dead", "Failed": True}
    id_ = placed(working)[0]

    await reported(working, said(id_, "failed", TaskStates=states))

    assert not working.replica.state().allocations[id_].is_successful


async def test_truncated_reports_add_one_node_event_an_hour(working):
    long = said(placed(working)[0], ClientDescription="x" * 20_000)

    for _ in range(3):
        await reported(working, long)
    assert len(await cuts(working)) == 1
    await working.clock.step(3600)
    await reported(working, long)
    assert len(await cuts(working)) == 2


async def test_an_allocation_report_over_body_bytes_max_is_413(make_api):
    api = await make_api(body_bytes_max=2000)
    await add_node(api)

    answer = await send(api, said(UNKNOWN_ID, ClientDescription="x" * 3000))

    assert answer.status == 413


# Rehearsals

OF_NOMAD = {"nomad.revision": "ca1fb85"}
OF_OURS = {"nomad.version": "1.6.3+nodestate"}
IS_ADOPTED = {"unique.nodestate.adopted": "true"}


@pytest.mark.parametrize("attributes", [OF_NOMAD, OF_OURS])
async def test_a_rehearsal_registers_no_real_agent(make_api, attributes):
    api = await make_api(real_agents_refused=True)
    real = node_body(Attributes=attributes)

    alone = await api.put("/v1/nodes", {"Node": real})
    batch = await api.put("/v1/nodes", {"Nodes": [real]})

    assert told(alone) == (400, agent_calls.NO_REAL_AGENTS)
    assert batch.json["Results"][0]["Error"] == agent_calls.NO_REAL_AGENTS
    assert (await api.get("/v1/nodes")).json == []
    await api.register(Attributes=attributes | IS_ADOPTED)


async def test_a_rehearsal_cluster_refuses_to_list_allocations_for_a_nodes_former_agent(
    make_api,
):
    api = await make_api(real_agents_refused=True)
    await api.register(Attributes=OF_OURS | IS_ADOPTED)
    path = f"{NODE_PATH}/allocations"

    former = await api.get(path, {"X-Nomad-Token": OTHER_SECRET})

    assert told(former) == (
        400,
        f"{agent_calls.NO_REAL_AGENTS}; a tool must send no token",
    )
    assert (await api.get(path, {"X-Nomad-Token": SECRET})).status == 200
    assert (await api.get(path)).status == 200


@pytest.mark.parametrize(
    ("is_rehearsal", "attributes", "node_id"),
    [(False, OF_OURS, NODE_ID), (True, OF_NOMAD, NODE_ID), (True, OF_OURS, UNKNOWN_ID)],
    ids=["no rehearsal", "Nomad's agent", "no node"],
)
async def test_without_acls_any_token_lists_a_nodes_allocations_unless_a_rehearsal_adopted_it(
    make_api, is_rehearsal, attributes, node_id
):
    api = await make_api(real_agents_refused=is_rehearsal)
    await api.register(Attributes=attributes | IS_ADOPTED)
    path = f"/v1/node/{node_id}/allocations"

    assert told(await api.get(path, {"X-Nomad-Token": OTHER_SECRET})) == (200, "[]")


async def test_a_rehearsal_cluster_with_acls_lists_an_adopted_nodes_allocations_for_an_acl_token(
    make_api,
):
    guarded = await guard(await make_api(real_agents_refused=True, acl_enabled=True))
    node = node_body(Attributes=OF_OURS | IS_ADOPTED)
    assert (await guarded.put("/v1/nodes", "", {"Node": node})).status == 200

    assert (await guarded.get(f"{NODE_PATH}/allocations", READER)).status == 200


async def test_only_a_simulated_node_may_heartbeat_with_the_status_disconnected(api):
    body = {"SecretID": SECRET, "Status": "disconnected"}
    unknown = await api.put(f"{NODE_PATH}/heartbeat", body)
    await api.register(Attributes=OF_NOMAD)
    refused = await api.put(f"{NODE_PATH}/heartbeat", body)
    await api.register(Attributes=OF_NOMAD | IS_ADOPTED)

    await api.put(f"{NODE_PATH}/heartbeat", body)

    assert told(unknown) == told(refused) == (400, "invalid status for node")
    assert api.questions[-1].status == "disconnected"
