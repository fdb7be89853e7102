"""Tests how external nodes are registered, who may write to them, and a registration's warnings."""

import asyncio
import difflib
import json
import re
from unittest.mock import Mock

import msgspec
import pytest

from nodestate.agents.identities import FleetSpec, identities
from nodestate.server.api.call import HttpCall
from nodestate.server.api.warnings import WARNINGS_MAX
from nodestate.tls.contexts import Holder
from nodestate.wire.nodes import NodeSent
from tests.build import SECOND_NS, external_body, node_body
from tests.fsm.acls import delete_tokens, uuid
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET, UNKNOWN_ID
from tests.server.api.guarding import (
    DENIED,
    KINDS,
    NEW_NODE,
    WRITER,
    put_while,
    registration,
    told,
)
from tests.server.api.histories import entries

NODES = "/v1/nodes"


async def register(api, query="", **fields):
    return await api.put(NODES + query, {"Node": external_body(**fields)})


def warning(answer):
    return answer.headers.get("x-nodestate-warning", "")


def errors(answer):
    return [one["Error"] for one in answer.json["Results"]]


async def test_concurrent_registrations_of_one_name_make_one_external_node(api):
    one, other = await asyncio.gather(register(api), register(api))

    node = await api.read(one.json["ID"])
    assert (await api.get(NODES)).each("ID") == [other.json["ID"]]
    assert (node["External"], node["Status"], node["Datacenter"]) == (
        True,
        "ready",
        "dc1",
    )
    assert not api.replica.state().node_secrets


async def test_each_free_text_is_stored_or_refused(api):
    fields = msgspec.structs.fields(NodeSent)
    texts = {one.encode_name for one in fields if one.type is str}
    free_texts = texts - {"ID", "SecretID", "Status", "SchedulingEligibility"}

    for key in sorted(free_texts):
        for text in ("first", "second"):
            answer = await register(api, name=key, **{key: text})

            if answer.status == 200:
                assert (await api.read(answer.json["ID"]))[key] == text
            else:
                assert key in answer.text


async def test_an_external_update_keeps_the_fields_that_the_servers_own(api):
    await register(api, ID=NODE_ID, Status="down", Address="::1", Meta={"a": "1"})
    await api.put(f"{NODE_PATH}/hold/me", {})
    before = await api.read()

    answer = await register(
        api, Status="ready", TTL="5m", Address="db1.example", Meta={"a": "1"}
    )

    changed = {
        "TTL": 300 * SECOND_NS,
        "Address": "db1.example",
        "ModifyIndex": answer.index,
    }
    assert await api.read() == before | changed
    assert answer.json["HeartbeatTTL"] == changed["TTL"]
    assert "Node.Status" in warning(answer)


@pytest.mark.parametrize(
    "fields", [{}, {"TTL": "1m", "NodeResources": {"Cpu": {"CpuShares": 9}}}]
)
async def test_registering_an_external_node_as_it_was_read_changes_nothing(api, fields):
    first = await register(api, ID=NODE_ID, **fields)

    again = await api.put(NODES, {"Node": await api.read()})

    assert (again.json["Index"], again.json["NodeModifyIndex"]) == (0, first.index)
    assert (await api.get(NODES)).index == first.index
    assert not warning(again)


async def test_an_id_renames_a_node_but_cannot_take_another_nodes_name(api):
    await register(api, ID=NODE_ID)
    assert (await register(api, ID=OTHER_ID)).status == 409
    await register(api, ID=NODE_ID, Name="db2")
    assert (await register(api, ID=OTHER_ID)).status == 200
    assert (await register(api, ID=NODE_ID)).status == 409
    assert (await register(api, Name="db2")).json["ID"] == NODE_ID


async def test_cas_applies_to_an_external_registration(api):
    assert (await register(api, "?cas=7")).status == 409
    first = await register(api, "?cas=0")
    missed = await register(api, "?cas=0")
    assert (missed.status, missed.json["ModifyIndex"]) == (409, first.index)
    assert (await register(api, f"?cas={first.index}", TTL="1m")).index > first.index


async def test_a_node_switches_between_external_and_ordinary_only_after_a_purge(api):
    await api.register()
    assert (await register(api, ID=NODE_ID)).status == 409
    await api.put(f"{NODE_PATH}/purge")
    assert (await register(api, ID=NODE_ID)).status == 200
    assert (await api.put(NODES, {"Node": node_body()})).status == 409
    await api.put(f"{NODE_PATH}/purge")
    await api.register()


WRONG = {
    "Name": ["", 5, "a\nb", "a\x1b", "a\u202e", " a", "a" * 257],
    "Address": ["a:22", "-oX", "a b", "a\n", "10.0.0.256", "::1%$(x)", "[::1]", 5],
    "TTL": [60, -1, "60", "soon", True, 1.5, [], 1 << 70, "9000h"],
    "External": ["true", 1],
    "ID": ["db1", "a" * 36],
    "SecretID": [SECRET],
    "Status": ["initializing"],
    "SchedulingEligibility": ["no"],
    "NodePool": ["all", "a b"],
    "Datacenter": ["a\0"],
    "NodeClass": ["a\r"],
    "Meta": [{"a": 1}, []],
}


async def test_an_invalid_external_node_field_is_named_and_fails_no_other_node_of_a_batch(
    api,
):
    wrong = [(key, external_body(**{key: one})) for key in WRONG for one in WRONG[key]]
    for key, node in wrong:
        answer = await api.put(NODES, {"Node": node})
        assert (answer.status, f"Node.{key}" in answer.text) == (400, True), node
    assert not api.replica.state().nodes

    nodes = [external_body("good"), node_body(), 5, None, *(node for _, node in wrong)]
    found = errors(await api.put(NODES, {"Nodes": nodes}))

    assert found[:2] == ["", ""]
    assert all(found[2:])
    assert sorted((await api.get(NODES)).each("Name")) == ["alpha", "good"]


async def test_a_batch_says_which_nodes_have_changed(api):
    await api.put(NODES, {"Nodes": [external_body()]})

    again = await api.put(NODES, {"Nodes": [external_body(), external_body("db2")]})
    assert [one["Index"] for one in again.json["Results"]] == [0, again.index]


async def test_filters_and_fields_work_for_external_and_ordinary_nodes(api):
    await api.register(HTTPAddr="192.0.2.1:4646")
    await register(api, Address="192.0.2.2", TTL="1s")

    for name, filters in {
        "alpha": (
            "External==false",
            "External!=true",
            'Address=="192.0.2.1"',
            "TTL==0",
        ),
        "db1": ("External==true", "External!=false", 'Address=="192.0.2.2"', "TTL!=0"),
    }.items():
        for text in filters:
            assert (await api.get(f"{NODES}?filter={text}")).each("Name") == [name], (
                text
            )
    listed = (await api.get(f"{NODES}?fields=External,Address,TTL")).json
    assert {(one["External"], one["Address"], one["TTL"]) for one in listed} == {
        (False, "192.0.2.1", 0),
        (True, "192.0.2.2", SECOND_NS),
    }


# Warnings


@pytest.mark.parametrize("key", ["Address", "TTL"])
async def test_external_only_fields_on_an_ordinary_node_are_dropped_with_a_warning(
    api, key
):
    for value in (True, "x" * 20_000, 1.5, [1], {"a": 1}):
        assert f"Node.{key}" in warning(await api.register(**{key: value}))
        assert key not in await api.read()
    assert not warning(await api.register(**await api.read() | {"SecretID": SECRET}))


async def test_a_node_with_a_secret_is_told_why_it_is_not_external(api):
    assert 'it needs "External": true' in warning(await api.register(TTL="5m"))


async def test_an_unknown_key_gets_a_spelling_suggestion(api):
    for key, meant in {"Mtea": "Meta", "Tags": "Meta", "Class": "NodeClass"}.items():
        assert warning(await api.register(**{key: "x"})).endswith(f'mean "{meant}"?')
    misspelt = await api.put(NODES, {"Node": {"Name": "a", "Extrenal": True}})
    assert 'did you mean "External"?' in misspelt.text


@pytest.mark.parametrize(
    "body", [{"Name": "x"}, {"Node": {"Name": "x"}}, {"Node": {"External": True}}]
)
async def test_the_error_of_an_incomplete_registration_shows_two_valid_example_bodies(
    api, body
):
    text = (await api.put(NODES, body)).text.replace("<uuid>", SECRET)

    shown = re.findall(r'\{"Node".*?\}\}', text)
    assert [(await api.put(NODES, json.loads(x))).status for x in shown] == [200, 200]


async def test_a_simulated_agent_gets_no_warning(api):
    (identity,) = identities(FleetSpec(node_count=1, seed="a"))

    answer = await api.put(NODES, {"Node": identity.registration("ready", 1)})

    assert (answer.status, warning(answer)) == (200, "")


async def test_the_warnings_of_a_batch_are_limited(api):
    nodes = [node_body() | {"Tags": ["a"], f"k{n}": 1} for n in range(100)]

    assert warning(await api.put(NODES, {"Nodes": nodes})) == "54 more warnings"


# Permission


@pytest.mark.sweep
@pytest.mark.parametrize("holder", list(Holder))
async def test_only_node_write_registers_and_strangers_learn_no_name(
    guarded, monkeypatch, holder
):
    await guarded.put(NODES, WRITER, {"Node": external_body()})
    monkeypatch.setattr(HttpCall, "certificate_holder", lambda _: holder)
    before = dict(guarded.api.replica.state().nodes)
    nodes = [external_body(TTL="1m"), external_body("new")]

    for kind in KINDS.keys() - {"write", "management"}:
        known, new = [
            await guarded.put(f"{NODES}?cas=0", KINDS[kind], {"Node": node})
            for node in nodes
        ]
        assert told(known) == told(new) == (403, new.text)
        assert (
            errors(await guarded.put(NODES, KINDS[kind], {"Nodes": nodes}))
            == [DENIED[1]] * 2
        )
    assert guarded.api.replica.state().nodes == before


@pytest.mark.parametrize(
    "body", [{"Node": external_body()}, {"Nodes": [external_body()]}]
)
async def test_a_token_that_was_revoked_elsewhere_registers_nothing(
    guarded, monkeypatch, body
):
    monkeypatch.setattr(HttpCall, "certificate_holder", lambda _: Holder.AGENT)

    answer = await put_while(
        guarded, WRITER, delete_tokens(uuid(5)), path=NODES, body=body
    )

    assert answer.status == 403
    assert not guarded.api.replica.state().external_keys_by_name


def agent_calls(node_id, secret):
    path, shown = f"/v1/node/{node_id}", {"SecretID": secret}
    report = {"ID": UNKNOWN_ID, "ClientStatus": "running"}
    return [
        ("PUT", NODES, registration(node_id, secret)),
        ("PUT", NODES, registration(node_id, secret) | {"JoinSecret": SECRET}),
        ("PUT", f"{path}/heartbeat", shown | {"Status": "down"}),
        ("PUT", f"{path}/events", shown | {"NodeEvents": [{"Message": "x"}]}),
        ("PUT", f"{path}/allocations", shown | {"Alloc": [report]}),
        ("PUT", f"{path}/task-tokens", shown | {"AllocID": UNKNOWN_ID}),
        ("PUT", f"{path}/needed-disks", shown),
        ("PUT", f"{path}/previous-disk", shown | {"AllocID": UNKNOWN_ID}),
        ("PUT", f"{path}/shutdown", shown | {"Deadline": SECOND_NS}),
        ("GET", f"{path}/connect", None),
    ]


@pytest.mark.parametrize("secret", ["", SECRET])
async def test_agent_routes_refuse_an_external_node_even_without_acls(api, secret):
    await register(api, ID=NODE_ID)
    before = await api.read()

    for method, path, body in agent_calls(NODE_ID, secret):
        answer = await api.ask(method, path, body, {"X-Nomad-Token": secret})
        assert answer.status in {400, 403, 409}, path
    assert await api.read() == before


async def test_to_a_stranger_an_external_node_is_like_an_unknown_one(guarded):
    await guarded.put(NODES, WRITER, {"Node": external_body(ID=NEW_NODE)})

    async def answers(node_id):
        calls = agent_calls(node_id, SECRET)
        return [
            told(await guarded.ask(method, path, "", body))
            for method, path, body in calls
        ]

    assert await answers(NEW_NODE) == await answers(UNKNOWN_ID)
    for part, body in (
        ("condition/disk", {"Healthy": False}),
        ("drain", {"DrainSpec": {}}),
    ):
        for secret in ("", SECRET):
            assert (
                await guarded.put(f"/v1/node/{NEW_NODE}/{part}", secret, body)
            ).status == 403


async def test_the_history_credits_an_external_registration_to_its_caller(api, guarded):
    await register(api)
    await guarded.put(
        NODES, WRITER, {"Node": external_body()}, X_Nodestate_Reason="new"
    )

    for one, expected in ((api, ("anonymous", "")), (guarded.api, (uuid(5), "new"))):
        newest, *_ = await entries(one, secret=KINDS["management"])
        assert (newest["Actor"], newest["Reason"]) == expected


@pytest.mark.parametrize(
    ("second", "key"),
    [
        (external_body("db1", Address="b"), "Name"),
        (external_body("db3", ID=NODE_ID.upper(), Address="b"), "ID"),
        (node_body(), "ID"),
    ],
)
async def test_an_entry_that_would_replace_an_earlier_one_of_its_batch_gets_an_error(
    api, second, key
):
    nodes = [
        external_body("db1", ID=NODE_ID, Address="a"),
        second,
        external_body("db2"),
    ]

    answer = await api.put(NODES, {"Nodes": nodes})

    assert errors(answer) == ["", f"an earlier entry of the batch has this {key}", ""]
    assert (await api.read())["Address"] == "a"


@pytest.mark.parametrize(
    ("fields", "advice"),
    [
        ({"Metadata": {"a": "2"}}, 'did you mean "Meta"?'),
        ({"HTTPAddr": "a:1"}, "an external node does not store this field"),
        ({"Resources": {"CPU": 1}}, "an external node does not store this field"),
        ({"zzz": 1}, "an external node has no such field"),
    ],
)
async def test_an_unknown_key_is_refused_and_erases_nothing_of_an_external_node(
    api, fields, advice
):
    await register(api, ID=NODE_ID, Meta={"a": "1"})
    before = await api.read()

    alone = await register(api, **fields)
    (in_batch,) = errors(await api.put(NODES, {"Nodes": [external_body(**fields)]}))

    (key,) = fields
    assert alone.status == 400
    assert alone.text.endswith(f'"{key}": {advice}')
    assert in_batch.endswith(f'"{key}": {advice}')
    assert await api.read() == before


async def test_a_draining_external_node_can_be_sent_back_as_each_answer_shows_it(api):
    await register(api, ID=NODE_ID)
    await api.put(f"{NODE_PATH}/drain", {"DrainSpec": {}})
    some = f"{NODES}?fields=Name,External,Capacity,Allocated,AppliedKeys"

    for shown in (
        await api.read(),
        *(await api.get(NODES)).json,
        *(await api.get(some)).json,
    ):
        answer = await api.put(NODES, {"Node": shown})

        assert (answer.status, answer.index) == (200, 0)


async def test_a_refused_registration_costs_no_spelling_hints(guarded, monkeypatch):
    unknown = {f"unknown{number}": 1 for number in range(64)}
    node = registration(UNKNOWN_ID, SECRET)["Node"]
    node |= {"Mtea": 1, **unknown, "DrainStrategy": {"Deadline": 1, **unknown}}
    monkeypatch.delattr("difflib.SequenceMatcher")

    answer = await guarded.put(NODES, "", {"Node": node})

    assert answer.status == 403


async def test_only_the_warnings_that_are_shown_cost_a_spelling_hint(api, monkeypatch):
    matcher = Mock(wraps=difflib.SequenceMatcher)
    monkeypatch.setattr(difflib, "SequenceMatcher", matcher)
    misspelt = {f"Datacenter{number}": 1 for number in range(64)}

    answer = await api.put(NODES, {"Nodes": [misspelt]})

    assert answer.json["Results"][0]["Error"]
    assert matcher.call_count == WARNINGS_MAX
