"""Tests listing, reading, draining and otherwise changing nodes over HTTP."""

from urllib.parse import quote
from uuid import UUID

import pytest

from nodestate.fsm.state import State
from nodestate.model.node import Node, NodeKey
from tests.build import node_body
from tests.fakes import Uncopied
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET, UNKNOWN_ID
from tests.server.api.guarding import told
from tests.server.api.working import run_job

ZEROS = {"EvalCreateIndex": 0, "EvalIDs": None, "Index": 0, "NodeModifyIndex": 0}
LOOKUP = "node lookup failed: index error: "


async def ids(api, query):
    answer = await api.get(f"/v1/nodes?{query}")
    return answer.each("ID")


# List


async def test_the_node_list_is_sorted_by_the_bytes_of_the_id(api):
    for start in ("ffffffff", "0000000a", "AAAAAAAA", "99999999"):
        await api.register(start + NODE_ID[8:])

    starts = [id_[:8] for id_ in await ids(api, "")]

    assert starts == ["0000000a", "99999999", "AAAAAAAA", "ffffffff"]


async def test_a_prefix_selects_nodes_by_id_at_the_tables_index(api):
    await api.register("11110000" + NODE_ID[8:])
    await api.register("11220000" + NODE_ID[8:])
    index = (await api.register(OTHER_ID)).index

    assert len(await ids(api, "prefix=11")) == 2
    assert len(await ids(api, "prefix=1111")) == 1
    assert await ids(api, "prefix=12345678") == [OTHER_ID]
    assert await ids(api, "prefix=ff") == []
    assert (await api.get("/v1/nodes?prefix=1111")).index == index
    assert (await api.get("/v1/nodes?prefix=ff")).index == index


@pytest.mark.parametrize(
    ("prefix", "text"),
    [
        ("123", "Input (without hyphens) must be even length"),
        ("1234567-", "Input (without hyphens) must be even length"),
        ("zz", "Invalid UUID: encoding/hex: invalid byte: U+007A 'z'"),
        ("%C3%A9", "Invalid UUID: encoding/hex: invalid byte: U+00C3 'Ã'"),
        ("1" * 37, "Invalid UUID length. UUID have 36 characters; got 37"),
        ("------", 'UUID should have maximum of 4 "-"; got 6'),
    ],
)
async def test_a_malformed_prefix_is_refused(api, prefix, text):
    assert told(await api.get(f"/v1/nodes?prefix={prefix}")) == (400, LOOKUP + text)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "prefix",
    [
        "F7476465",
        "f747-6465",
        NODE_ID,
        NODE_ID.replace("-", ""),
        "----",
        "",
        "f7476465-",
    ],
)
async def test_a_prefix_ignores_hyphens_and_case(api, prefix):
    await api.register()

    assert await ids(api, f"prefix={prefix}") == [NODE_ID]


async def test_a_stub_shows_version_drain_and_drivers(api):
    await api.register(
        Attributes={"nomad.version": "1.2.3"}, Drivers={"docker": {"Detected": True}}
    )
    await api.put(f"{NODE_PATH}/drain", {"DrainSpec": {}, "Meta": {"a": "b"}})

    (stub,) = (await api.get("/v1/nodes")).json

    assert stub["Version"] == "1.2.3"
    assert stub["Drain"] is True
    assert stub["LastDrain"]["AccessorID"] == "token:acls-disabled"
    assert stub["LastDrain"]["Meta"] == {"a": "b"}
    assert stub["NodePool"] == "default"
    assert stub["Drivers"]["docker"] == {
        "Attributes": None,
        "Detected": True,
        "HealthDescription": "",
        "Healthy": False,
        "UpdateTime": None,
    }
    assert [*stub] == sorted(stub)


@pytest.fixture
async def six(api):
    """Register six nodes, half of them in another state each way."""
    registered = []
    for number in range(6):
        registered.append(f"0000000{number}{NODE_ID[8:]}")
        await api.register(
            registered[-1],
            Datacenter="dc3" if number % 2 else "dc1",
            Status="down" if number < 3 else "ready",
            Meta={"foo": "bar"} if number == 4 else None,
        )
    return registered


@pytest.mark.slow
async def test_a_page_longer_than_one_slice_omits_no_node(api):
    """Reading is cut into slices; the page must not show where."""
    everyone = [f"{number:08x}{NODE_ID[8:]}" for number in range(300)]
    for start in range(0, 300, 100):
        nodes = [node_body(node_id) for node_id in everyone[start : start + 100]]
        assert (await api.put("/v1/nodes", {"Nodes": nodes})).status == 200

    answer = await api.get("/v1/nodes?per_page=200")
    rest = await api.get(
        f"/v1/nodes?per_page=200&next_token={answer.headers['x-nomad-nexttoken']}"
    )

    assert answer.each("ID") == everyone[:200]
    assert rest.each("ID") == everyone[200:]
    assert await ids(api, "") == everyone
    assert await ids(api, "pretty") == everyone


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("expression", "found"),
    [
        ('Datacenter == "dc3"', [1, 3, 5]),
        ('Meta["foo"] == "bar"', [4]),
        ('Status != "ready"', [0, 1, 2]),
    ],
)
async def test_a_filter_is_evaluated_on_the_full_node(api, six, expression, found):
    assert await ids(api, f"filter={quote(expression)}") == [six[n] for n in found]


async def test_per_page_counts_only_nodes_that_match_the_filter(api, six):
    expression = quote('Status != "ready"')

    answer = await api.get(f"/v1/nodes?filter={expression}&per_page=2")

    assert answer.each("ID") == six[:2]
    assert answer.headers["x-nomad-nexttoken"] == six[2]


@pytest.mark.parametrize("word", ["true", "True", "TRUE", "t", "T", "1"])
async def test_the_os_and_resources_parameters_add_fields_to_stubs(api, word):
    await api.register(Attributes={"os.name": "debian", "x": "y"})

    (with_os,) = (await api.get(f"/v1/nodes?os={word}")).json
    (with_resources,) = (await api.get(f"/v1/nodes?resources={word}")).json

    assert with_os["Attributes"] == {"os.name": "debian"}
    assert "NodeResources" not in with_os
    assert with_resources["NodeResources"]["Cpu"]["CpuShares"] == 0
    assert with_resources["ReservedResources"]["Memory"] == {"MemoryMB": 0}
    assert "Attributes" not in with_resources


@pytest.mark.sweep
@pytest.mark.parametrize(
    "word",
    ["false", "False", "FALSE", "f", "F", "0"],
)
async def test_stubs_omit_os_and_resources_unless_requested(api, word):
    await api.register()

    (stub,) = (await api.get(f"/v1/nodes?os={word}&resources={word}")).json

    assert not {"Attributes", "NodeResources", "ReservedResources"} & stub.keys()
    assert (await api.get("/v1/nodes?os=1")).each("Attributes") == [{"os.name": ""}]


async def test_a_parameter_that_resembles_nothing_changes_nothing(api, six):
    assert await ids(api, "_=123") == six


async def test_changing_one_node_changes_only_its_list_entry(api, six):
    """The list shows the change, and the entries of the others are the same bytes."""
    before = (await api.get("/v1/nodes")).json

    await api.put(f"/v1/node/{six[2]}/eligibility", {"Eligibility": "ineligible"})
    after = (await api.get("/v1/nodes")).json

    assert [old == new for old, new in zip(before, after, strict=True)] == [
        number != 2 for number in range(6)
    ]
    assert after[2]["SchedulingEligibility"] == "ineligible"


# Read


async def test_a_node_is_read_as_registered(api):
    written = await api.register()

    answer = await api.get(NODE_PATH)

    node = answer.json
    assert node["ID"] == NODE_ID
    assert node["Events"][0]["Message"] == "Node registered"
    assert node["SecretID"] == ""
    assert node["ComputedClass"].startswith("v1:")
    assert node["StatusUpdatedAt"] == api.clock.now_ns() // 1_000_000_000
    assert node["CreateIndex"] == node["ModifyIndex"] == answer.index == written.index


@pytest.mark.parametrize(
    ("node_id", "text"),
    [
        ("12345678", "UUID must be 36 characters"),
        ("1" * 37, "UUID must be 36 characters"),
        ("allocations", "UUID must be 36 characters"),
        ("1234-5678-1234-5678-1234-56781234567", 'UUID should have maximum of 4 "-"; got 5'),
        ("z1111111-2222-3333-4444-555555555555", "Invalid UUID: encoding/hex: invalid byte: U+007A 'z'"),
    ],
)  # fmt: skip
async def test_a_malformed_id_is_refused(api, node_id, text):
    answer = await api.get(f"/v1/node/{node_id}")

    assert told(answer) == (400, LOOKUP + text)
    assert answer.nomad_headers() == set()


async def test_a_node_id_ignores_case_and_the_position_of_hyphens(api):
    await api.register()

    for other in (NODE_ID.upper(), f"{NODE_ID.replace('-', '')}----"):
        assert (await api.read(other))["ID"] == NODE_ID


async def test_fields_omitted_at_registration_are_empty_null_or_zero(api):
    await api.register()

    node = await api.read()

    assert (node["Drivers"], node["Meta"]) == ({}, {})
    for key in ("Links", "HostVolumes", "LastDrain"):
        assert node[key] is None
    assert (node["Resources"]["CPU"], node["Reserved"]["CPU"]) == (0, 0)
    assert node["NodeResources"]["Disk"] == {"DiskMB": 0}
    assert node["ReservedResources"]["Networks"] == {"ReservedHostPorts": ""}


async def test_an_empty_meta_is_a_map_and_other_empty_maps_are_null(api):
    await api.register(Meta={}, Links={}, Drivers={"java": {"Attributes": {}}})

    node, (stub,) = await api.read(), (await api.get("/v1/nodes")).json

    assert (node["Meta"], node["Links"]) == ({}, None)
    assert node["Drivers"]["java"]["Attributes"] is None
    assert stub["Drivers"] == node["Drivers"]


async def test_device_attributes_have_all_five_keys(api):
    device = {"Vendor": "v", "Attributes": {"mem": {"Int": 4, "Unit": "MiB"}}}
    await api.register(NodeResources={"Devices": [device]})

    (shown,) = (await api.read())["NodeResources"]["Devices"]

    unset = dict.fromkeys(("Float", "Int", "String", "Bool"))
    assert shown["Attributes"] == {"mem": {**unset, "Int": 4, "Unit": "MiB"}}


# Evaluate and purge


BODIES = {
    "evaluate": {},
    "drain": {"DrainSpec": {}},
    "purge": {},
    "eligibility": {"Eligibility": "ineligible"},
    "heartbeat": {"SecretID": SECRET},
}


@pytest.mark.parametrize("tail", BODIES)
async def test_a_write_to_a_missing_node_is_404(api, tail):
    answer = await api.put(f"/v1/node/{UNKNOWN_ID}/{tail}", BODIES[tail])

    assert told(answer) == (404, "node not found")
    assert answer.outcome == "none"


@pytest.mark.parametrize("tail", BODIES)
async def test_a_write_to_a_malformed_id_is_400(api, tail):
    answer = await api.put(f"/v1/node/12345678/{tail}", BODIES[tail])

    assert told(answer) == (400, f"{LOOKUP}UUID must be 36 characters")
    assert api.proposer.commands == []


@pytest.mark.parametrize("body", [None, "null", {}])
async def test_evaluating_a_node_without_jobs_writes_nothing(api, body):
    await api.register()

    answer = await api.put(f"{NODE_PATH}/evaluate", body)

    assert answer.json == {
        **ZEROS,
        "Features": 0,
        "NextToken": "",
        "SchedulingEligibility": "eligible",
        "HeartbeatTTL": 0,
        "KnownLeader": False,
        "LastContact": 0,
        "LeaderRPCAddr": "127.0.0.1:4647",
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
    assert answer.index == 0


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("tail", "body", "changes_node"),
    [
        ("evaluate", None, False),
        ("purge", None, True),
        ("drain", {"MarkEligible": True}, True),
        ("eligibility", {"Eligibility": "eligible"}, True),
    ],
)
async def test_a_write_names_the_evaluations_that_it_makes(
    api, tail, body, changes_node
):
    await run_job(api, Type="system")
    await api.put(f"{NODE_PATH}/eligibility", {"Eligibility": "ineligible"})

    answer = await api.put(f"{NODE_PATH}/{tail}", body)

    index = api.replica.applied_index()
    (made,) = (await api.get(f"/v1/evaluations?filter=CreateIndex=={index}")).json
    assert {key: answer.json[key] for key in ZEROS} == {
        "EvalCreateIndex": index,
        "EvalIDs": [made["ID"]],
        "Index": index,
        "NodeModifyIndex": index if changes_node else 0,
    }
    assert (answer.index, made["CreateTime"]) == (index, api.clock.now_ns())


@pytest.mark.parametrize("tail", ["drain", "eligibility", "purge"])
async def test_the_reason_in_the_body_overrides_the_header_and_has_a_limit(api, tail):
    body = BODIES[tail]

    async def write(**reason):
        await api.register()
        headers = {"X-Nodestate-Reason": "header"}
        return await api.ask("PUT", f"{NODE_PATH}/{tail}", body | reason, headers)

    for sent, kept in ({}, "header"), ({"Reason": "r" * 512}, "r" * 512):
        await write(**sent)
        assert api.proposer.commands[-1].reason == kept
    assert told(await write(Reason="r" * 513)) == (
        400,
        "request body at Reason: found 513 characters, "
        "expected at most 512 (REASON_CHARACTERS_MAX)",
    )


async def test_a_purged_node_is_gone(api):
    await api.register()

    answer = await api.put(f"{NODE_PATH}/purge")

    assert answer.json == {
        **ZEROS,
        "Index": answer.index,
        "NodeModifyIndex": answer.index,
        "Features": 0,
        "NextToken": "",
        "SchedulingEligibility": "",
        "HeartbeatTTL": 0,
        "KnownLeader": False,
        "LastContact": 0,
        "LeaderRPCAddr": "",
        "NumNodes": 0,
        "Servers": None,
    }
    gone = await api.get(NODE_PATH)
    assert (gone.status, gone.index) == (404, answer.index)
    assert await ids(api, "") == []


# Drain


@pytest.mark.parametrize("deadline", [10_000_000_000, 0, -1])
async def test_starting_a_drain_sets_the_strategy_and_makes_the_node_ineligible(
    api, deadline
):
    await api.register()

    answer = await api.put(
        f"{NODE_PATH}/drain",
        {"DrainSpec": {"Deadline": deadline, "IgnoreSystemJobs": True}},
    )

    node = await api.read()
    assert answer.json == {
        **ZEROS,
        "Index": answer.index,
        "NodeModifyIndex": answer.index,
    }
    assert node["ModifyIndex"] == answer.index
    assert (node["Drain"], node["SchedulingEligibility"]) == (True, "ineligible")
    strategy = node["DrainStrategy"]
    assert (strategy["Deadline"], strategy["IgnoreSystemJobs"]) == (deadline, True)
    assert strategy["StartedAt"] == "2023-11-14T22:13:20Z"
    forced_at = "2023-11-14T22:13:30Z" if deadline > 0 else None
    assert strategy["ForceDeadline"] == forced_at
    assert node["Events"][1]["Message"] == "Node drain strategy set"


@pytest.mark.parametrize(("length", "status"), [(65_528, 200), (65_529, 400)])
async def test_drain_meta_has_a_size_limit(api, length, status):
    await api.register()
    body = {"DrainSpec": {}, "Meta": {"a": "x" * length}}

    answer = await api.put(f"{NODE_PATH}/drain", body)

    assert answer.status == status
    if status == 400:
        assert answer.text == (
            "request body at Meta: found 65537 bytes, "
            "expected at most 65536 (META_BYTES_MAX)"
        )


@pytest.mark.parametrize("body", ['{"DrainSpec":null}', "null", "{}"])
async def test_a_canceled_drain_leaves_the_node_ineligible(api, body):
    await api.register()
    await api.put(f"{NODE_PATH}/drain", {"DrainSpec": {}})

    await api.put(f"{NODE_PATH}/drain", body)

    node = await api.read()
    assert (node["Drain"], node["DrainStrategy"]) == (False, None)
    assert node["SchedulingEligibility"] == "ineligible"


async def test_mark_eligible_applies_only_when_a_drain_is_canceled(api):
    await api.register()

    await api.put(f"{NODE_PATH}/drain", {"DrainSpec": {}, "MarkEligible": True})
    assert (await api.read())["SchedulingEligibility"] == "ineligible"
    await api.put(f"{NODE_PATH}/drain", {"MarkEligible": True})
    assert (await api.read())["SchedulingEligibility"] == "eligible"


async def test_a_misspelt_drain_spec_key_is_refused_and_does_not_end_the_drain(api):
    await api.register()
    await api.put(f"{NODE_PATH}/drain", {"DrainSpec": {}})

    answer = await api.put(f"{NODE_PATH}/drain", {"DrianSpec": {"Deadline": 1}})

    assert answer.status == 400
    assert (await api.read())["Drain"]


@pytest.mark.parametrize("tail", ["drain", "eligibility"])
@pytest.mark.parametrize("other", [OTHER_ID, "short"])
async def test_a_body_for_another_node_is_refused(api, tail, other):
    await api.register()
    before = (await api.get(NODE_PATH)).body
    body = BODIES[tail] | {"NodeID": other}

    answer = await api.put(f"{NODE_PATH}/{tail}", body)

    assert told(answer) == (400, "NodeID in the body is not the node in the path")
    assert (await api.get(NODE_PATH)).body == before


@pytest.mark.parametrize("tail", ["drain", "eligibility"])
async def test_a_body_for_the_same_node_is_fine(api, tail):
    await api.register()
    body = BODIES[tail] | {"NodeID": NODE_ID.upper()}

    assert (await api.put(f"{NODE_PATH}/{tail}", body)).status == 200


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("word", "drains"),
    [
        *((word, True) for word in ("true", "True", "1", "t")),
        *((word, False) for word in ("false", "False", "0", "f")),
    ],
)
async def test_the_legacy_enable_parameter_needs_no_body(api, word, drains):
    await api.register()
    await api.put(f"{NODE_PATH}/eligibility", {"Eligibility": "ineligible"})

    answer = await api.put(f"{NODE_PATH}/drain?enable={word}")

    node = await api.read()
    assert (answer.status, node["Drain"]) == (200, drains)
    if drains:
        assert node["DrainStrategy"]["Deadline"] == -1_000_000_000
    else:
        assert node["SchedulingEligibility"] == "eligible"


@pytest.mark.parametrize(
    ("word", "text"),
    [
        ("maybe", "invalid enable value"),
        ("", 'parameter "enable" needs a value'),
    ],
)
async def test_a_legacy_enable_parameter_that_is_not_boolean_is_refused(
    api, word, text
):
    await api.register()

    assert told(await api.put(f"{NODE_PATH}/drain?enable={word}")) == (400, text)


# Eligibility


@pytest.mark.parametrize(
    ("body", "word"),
    [
        ('{"Eligibility":"foo"}', '"foo"'),
        ('{"Eligibility":"a\\"b"}', '"a\\"b"'),
        ('{"Eligibility":"ELIGIBLE"}', '"ELIGIBLE"'),
        ('{"Eligibility":null}', '""'),
        ("{}", '""'),
        ("null", '""'),
    ],
)
async def test_an_invalid_eligibility_is_refused(api, body, word):
    await api.register()

    answer = await api.put(f"{NODE_PATH}/eligibility", body)

    assert answer.status == 400
    assert answer.text == f"invalid scheduling eligibility {word}"


async def test_a_draining_node_stays_closed(api):
    await api.register()
    await api.put(f"{NODE_PATH}/drain", {"DrainSpec": {}})

    answer = await api.put(f"{NODE_PATH}/eligibility", {"Eligibility": "eligible"})

    assert answer.status == 409
    assert answer.text == (
        "can not set node's scheduling eligibility to eligible while it is draining"
    )
    assert answer.outcome == "none"


async def test_unchanged_eligibility_writes_nothing(api):
    await api.register()
    before = (await api.get(NODE_PATH)).body

    answer = await api.put(f"{NODE_PATH}/eligibility", {"Eligibility": "eligible"})

    assert (answer.status, answer.json, answer.index) == (200, ZEROS, 0)
    assert (await api.get(NODE_PATH)).body == before


async def test_a_node_event_in_the_body_is_refused(api):
    await api.register()
    body = {"Eligibility": "ineligible", "NodeEvent": {}}

    answer = await api.put(f"{NODE_PATH}/eligibility", body)

    assert told(answer) == (400, "node event must not be set")


async def test_a_short_page_does_not_copy_the_node_table(api):
    state = api.replica.state()
    for number in range(300):
        key = NodeKey(f"{number:032x}")
        state.put_at(State.nodes, key, Node(id=str(UUID(key))))
    state.nodes = Uncopied(state.nodes)

    first = await api.get("/v1/nodes?per_page=100")
    token = first.headers["x-nomad-nexttoken"]
    second = await api.get(f"/v1/nodes?per_page=100&next_token={token}")

    assert [len(page.json) for page in (first, second)] == [100, 100]
    assert first.json[-1]["ID"] < token == second.json[0]["ID"]


@pytest.mark.parametrize(
    ("sent", "shown"),
    [
        (None, (20000, 32000)),
        ({"MinDynamicPort": 25000}, (25000, 32000)),
        ({"MinDynamicPort": 1000, "MaxDynamicPort": 2000}, (1000, 2000)),
    ],
)
async def test_a_node_shows_the_dynamic_ports_that_it_is_given(api, sent, shown):
    await api.register(NodeResources=sent)

    (listed,) = (await api.get("/v1/nodes?resources=true")).json
    for node in (await api.read(), listed):
        resources = node["NodeResources"]
        assert (resources["MinDynamicPort"], resources["MaxDynamicPort"]) == shown
