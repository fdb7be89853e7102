"""Answers to `fields` and `since` fit the OpenAPI document, though their entries lack keys."""

import jsonschema_rs
import pytest

from nodestate.model.command import CollectGarbage
from nodestate.server.api.cursors import PARTIAL
from nodestate.server.api.fields import FIELDS
from nodestate.server.api.openapi import path_template
from nodestate.server.api.routes import ROUTES
from tests.server.api.closed_document import closed_document
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET
from tests.server.api.working import placed, report, schedule

DOCUMENT = closed_document()
WITH_FIELDS = [one for one in ROUTES if FIELDS in one.operation.parameters]
WITH_SINCE = [one for one in ROUTES if PARTIAL in one.operation.answer_headers]


def path_of(route):
    return route.path.replace(":id", "default" if "pool" in route.path else NODE_ID)


def faults_of(route, answer):
    assert answer.status == 200, answer.text
    assert answer.json
    done = DOCUMENT["paths"][path_template(route)]["get"]["responses"]["200"]
    schema = done["content"]["application/json"]["schema"]
    whole = {**schema, "components": DOCUMENT["components"]}
    validator = jsonschema_rs.Draft202012Validator(whole, validate_formats=True)
    return [
        f"{error.instance_path}: {error.message}"
        for error in validator.iter_errors(answer.json)
    ]


async def fields_of(api, route):
    """Return every name that `fields` takes: a refusal lists them."""
    refused = await api.get(f"{path_of(route)}?fields=none")
    return refused.text.partition("expected one of ")[2].split(", ")


async def failing_fields(api, route, names):
    path = f"{path_of(route)}?fields="
    return [name for name in names if (await api.get(path + name)).status != 200]


@pytest.fixture
async def varied(working):
    """A node with work, a hold and a condition, and a node that has nothing."""
    bare = {"ID": OTHER_ID, "SecretID": SECRET, "Name": "bare", "Datacenter": "dc1"}
    bare["Attributes"] = {"kernel.name": "linux"}
    writes = {
        "/v1/nodes": {"Node": bare},
        f"{NODE_PATH}/hold/ops": {"Reason": "disks"},
        f"{NODE_PATH}/condition/disk": {"Healthy": False},
    }
    for path, body in writes.items():
        answer = await working.put(path, body)
        assert answer.status == 200, answer.text
    return working


@pytest.mark.sweep
@pytest.mark.parametrize("route", WITH_FIELDS, ids=lambda one: one.name)
async def test_each_selectable_field_matches_the_openapi_document(varied, route):
    names = await fields_of(varied, route)
    whole = [name for name in names if "<key>" not in name]
    keys_of_maps = [name for name in names if "<key>" in name]

    for asked in (["Name"], whole, ["ID", *keys_of_maps]):
        query = ",".join(asked).replace("<key>", "rack")
        answer = await varied.get(f"{path_of(route)}?fields={query}")

        assert answer.status == 200, (
            f"?fields= fails for {await failing_fields(varied, route, whole)}. If a node's "
            "field may be UNSET, add it to FilteredNode.readers in nodestate/wire/node_shapes.py."
        )
        assert faults_of(route, answer) == []


@pytest.mark.parametrize(
    "route", [one for one in WITH_FIELDS if one in WITH_SINCE], ids=lambda one: one.name
)
async def test_whole_nodes_match_the_openapi_document(varied, route):
    assert faults_of(route, await varied.get(f"{path_of(route)}?fields=*")) == []


@pytest.mark.sweep
@pytest.mark.parametrize("route", WITH_SINCE, ids=lambda one: one.name)
async def test_removal_entries_match_the_openapi_document(varied, route):
    as_agent = {"X-Nomad-Token": SECRET}
    first = await varied.get(f"{path_of(route)}?since=0", as_agent)
    await varied.put(f"/v1/node/{OTHER_ID}/purge")
    await varied.ask("DELETE", "/v1/job/web?purge=true")
    schedule(varied)
    report(varied, "complete")
    varied.replica.apply(CollectGarbage(at_ns=1, allocation_ids=tuple(placed(varied))))

    cursor = first.headers["x-nodestate-cursor"]
    changes = await varied.get(f"{path_of(route)}?since={cursor}", as_agent)

    assert any(one.get("Removed") for one in changes.json)
    assert faults_of(route, first) == []
    assert faults_of(route, changes) == []
