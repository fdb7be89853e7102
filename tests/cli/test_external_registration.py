"""Tests `node register -external`, and how `node status` shows an external node."""

import json
from functools import partial

import pytest

from nodestate.client import Client
from tests.build import node_body
from tests.cli.conftest import cells, run_at

REGISTER = "node register -external"


@pytest.fixture
def run(api):
    return partial(run_at, f"http://127.0.0.1:{api.port}")


async def test_registering_an_external_node_twice_leaves_one_unchanged_node(run):
    line = f"{REGISTER} -name db1 -node-address 192.0.2.1 -ttl 5m -meta rack=r1"
    first = await run(line, "-cas=0")
    again = await run(line, environment={"NODESTATE_SECRET_ID": "of another node"})

    assert (first.code, first.err, again.err) == (0, "", "")
    assert again.out == first.out.replace("registered", "unchanged")
    assert "cas conflict" in (await run(line, "-cas=0")).err
    shown = cells((await run("node status db1")).out)
    assert {"External = true", "Address = 192.0.2.1", "TTL = 5m0s", "rack = r1"} <= {
        *shown
    }
    assert "Allocated Resources" not in shown
    assert cells((await run("node status")).out)[1].endswith("|ready|true")


async def test_a_second_node_of_one_name_gets_a_warning(run):
    assert (await run("node register -name db1")).err == ""

    ran = await run("node register -name db1 -id f7476465-4d6e-c0de-26d0-e383c49be941")

    assert ran.code == 0
    assert '2 nodes are named "db1"' in ran.err


@pytest.mark.sweep
@pytest.mark.parametrize(
    "text",
    [
        '\ufeff[{"Name": "a"},\r\n{"Name": "b", "TTL": "2s"}]\r\n',
        '{"nodes": [{"name": "a"}, {"name": "b", "ttl": "2s"}]}',
        '{"Name": "a"}\n\n{\n  "Name": "b", "TTL": "2s"\n}\n',
    ],
)
async def test_flags_are_defaults_for_the_nodes_of_a_file(api, run, text, monkeypatch):
    monkeypatch.setattr("nodestate.cli.inventory.register_requests._BATCH_NODES", 1)

    ran = await run(f"{REGISTER} -ttl 1s -json -file -", typed=text)

    nodes = [await api.read(one["ID"]) for one in json.loads(ran.out)]
    assert [(one["Name"], one["TTL"] / 1e9) for one in nodes] == [("a", 1), ("b", 2)]
    assert (ran.code, ran.err) == (0, "")


async def test_a_file_in_lower_case_gives_no_field_in_two_spellings(api, run):
    external = {"name": "a", "external": True, "datacenter": "dc2"}
    ordinary = {key.lower(): value for key, value in node_body(SecretID="").items()}

    for flags, node in ("-external -datacenter dc3", external), ("", ordinary):
        ran = await run(f"node register {flags} -file -", typed=json.dumps(node))
        assert ran.code == 0, ran.err

    async with Client(f"127.0.0.1:{api.port}") as client:
        await client.nodes.register_external(external)


async def test_a_refused_node_of_a_file_is_named(run):
    nodes = [{"Name": "a", "External": True, "TTL": 5}, {"Name": "b", "External": True}]

    ran = await run("node register -file -", typed=json.dumps(nodes))

    assert (ran.code, ran.out[-14:]) == (1, "registered: b\n")
    assert 'Node "a" refused: request body at Node.TTL' in ran.err


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("flags", "typed", "why"),
    [
        ("-ttl 1m", "", "need -external"),
        ("-external", "", "needs -name or -file"),
        ("-external -name a -secret-id x", "", "no secret"),
        ("-external -name a -file -", "[{}]", "for one node"),
        ("-external -file -", '{"SecretID": "x"}', "no SecretID"),
        ("-external -file -", '[{"Name": "a"},\n{]', "line 2"),
        ("-external -file -", '{"Name": "a"}\n{"Name": "b"', "line 2"),
    ],
)
async def test_wrong_input_registers_nothing(api, run, flags, typed, why):
    ran = await run(f"node register {flags}", typed=typed)

    assert (ran.code, why in ran.err) == (1, True), ran.err
    assert not api.replica.state().nodes


@pytest.mark.sweep
@pytest.mark.parametrize("spelt", [str, str.lower])
@pytest.mark.parametrize(
    ("flag", "key"), [("meta", "Meta"), ("attribute", "Attributes")]
)
async def test_meta_and_attribute_flags_are_defaults_for_keys_that_a_file_lacks(
    api, run, flag, key, spelt
):
    nodes = [{"Name": "a", spelt(key): {"rack": "r1"}}, {"Name": "b", spelt(key): None}]
    line = f"{REGISTER} -{flag} rack=r2 -{flag} os=bsd -json -file -"

    ran = await run(line, typed=json.dumps(nodes))

    maps = [(await api.read(one["ID"]))[key] for one in json.loads(ran.out)]
    assert maps == [{"os": "bsd", "rack": "r1"}, {"os": "bsd", "rack": "r2"}]
