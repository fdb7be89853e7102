"""Tests the route that lists nodes as scrape targets for Prometheus."""

import pytest

from nodestate.client import Client
from nodestate.errors import ResponseError
from tests.build import id_of

PATH = "/v1/nodes/prometheus"
PREFIX = "__meta_nodestate_"


async def add_external(api, name="switch", **fields):
    node = {"External": True, "Name": name, **fields}
    answer = await api.put("/v1/nodes", {"Node": node})
    assert answer.status == 200, answer.text


async def test_the_target_list_is_empty_without_nodes(api):
    assert (await api.get(f"{PATH}?port=9100")).json == []


async def test_a_node_is_one_target_group_with_its_fields_and_meta_as_labels(api):
    meta = {"name": 'a "b"\n{{ c }} $1'}
    await add_external(
        api, ID=id_of(1), Address="192.0.2.1", NodeClass="net", Meta=meta
    )
    labels = {
        "id": id_of(1),
        "name": "switch",
        "address": "192.0.2.1",
        "datacenter": "dc1",
        "class": "net",
        "pool": "default",
        "status": "ready",
        "eligibility": "eligible",
        "external": "true",
        "meta_name": meta["name"],
    }

    assert (await api.get(f"{PATH}?port=9100")).json == [
        {
            "targets": ["192.0.2.1:9100"],
            "labels": {PREFIX + name: value for name, value in labels.items()},
        }
    ]


@pytest.mark.parametrize(("query", "end"), [("?port=65535", ":65535"), ("", "")])
async def test_a_nodes_target_is_its_address_or_empty_without_one(api, query, end):
    await api.register(id_of(1), Name="ours", HTTPAddr="192.0.2.1:0")
    await api.register(id_of(2), Name="nomads", HTTPAddr="[2001:db8::2]:4646")
    await api.register(id_of(3), Name="script", HTTPAddr="")
    await add_external(api, "six", Address="2001:db8::4")
    await add_external(api, "named", Address="db.example.com")
    await add_external(api, "bare")

    groups = (await api.get(PATH + query)).json

    assert {one["labels"][f"{PREFIX}name"]: one["targets"] for one in groups} == {
        "ours": [f"192.0.2.1{end}"],
        "nomads": [f"[2001:db8::2]{end}"],
        "script": [],
        "six": [f"[2001:db8::4]{end}"],
        "named": [f"db.example.com{end}"],
        "bare": [],
    }


async def test_meta_keys_become_label_names_and_collisions_resolve_deterministically(
    api,
):
    keys = ["a-b", "a_b", "a~b", "c.d", "c-d", "机房", "机柜"]
    await api.register(Meta={key: key for key in keys})

    (group,) = (await api.get(PATH)).json

    start = f"{PREFIX}meta_"
    assert {
        name.removeprefix(start): value
        for name, value in group["labels"].items()
        if name.startswith(start)
    } == {"a_b": "a_b", "c_d": "c-d", "___3c8bfb23": "机房", "___b16c1cdf": "机柜"}


async def test_a_bad_port_or_filter_is_named(api):
    for port in ("0", "65536", "-1", "http", "80/x", "80%0A", "%D9%A1", "9" * 5000):
        answer = await api.get(f"{PATH}?port={port}")
        assert (answer.status, answer.text[:9]) == (400, "`port` is"), port

    answer = await api.get(f"{PATH}?filter=Rack==1")
    assert answer.status == 400
    assert "Rack" in answer.text


async def test_the_client_sends_port_and_filter(api):
    await api.register(HTTPAddr="192.0.2.1:4646")
    await add_external(api, Address="192.0.2.2")

    async with Client(f"127.0.0.1:{api.port}") as client:
        read = client.nodes.prometheus_targets
        (group,) = await read(port=1, filter="External != true")
        with pytest.raises(ResponseError, match="`port`"):
            await read(port=0)

    assert group.targets == ("192.0.2.1:1",)
    assert group.labels[f"{PREFIX}external"] == "false"
