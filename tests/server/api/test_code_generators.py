"""Tests that the OpenAPI document suits code generators. `tests/go` runs a real generator."""

import re
from collections import Counter

import pytest

from nodestate.server.api.openapi import describe
from nodestate.server.api.routes import ROUTES
from tests.server.api.closed_document import closed_document

DOCUMENT = describe(ROUTES)
SCHEMAS = DOCUMENT["components"]["schemas"]
OPERATIONS = [one for methods in DOCUMENT["paths"].values() for one in methods.values()]


def clashes(names):
    """Return the names that differ from another only by case and punctuation."""
    counts = Counter(re.sub("[^a-z0-9]", "", name.lower()) for name in names)
    return [name for name, count in counts.items() if count > 1]


def parts(name, schema):
    """Yield a schema and those within it, each with the name that a generator gives it."""
    name = schema.get("title", name)
    yield name, schema
    inner = schema.get("properties", {}) | {
        "inner": schema.get("items"),
        "value": schema.get("additionalProperties"),
    }
    for key, part in inner.items():
        if isinstance(part, dict):
            yield from parts(f"{name}_{key}", part)


PARTS = [part for name, schema in SCHEMAS.items() for part in parts(name, schema)]


def test_no_two_generated_types_have_one_name():
    unions = [name for name, schema in PARTS if "anyOf" in schema]

    assert clashes([*SCHEMAS, *unions]) == []


def test_no_two_fields_of_a_record_differ_only_by_spelling():
    found = {name: clashes(schema["properties"]) for name, schema in SCHEMAS.items()}

    assert {name: keys for name, keys in found.items() if keys} == {}


def test_no_two_operations_or_parameters_differ_only_by_spelling():
    shared = DOCUMENT["components"]["parameters"]

    assert clashes(one["operationId"] for one in OPERATIONS) == []
    for operation in OPERATIONS:
        names = [
            one.get("name") or shared[one["$ref"].rpartition("/")[2]]["name"]
            for one in operation["parameters"]
        ]
        assert clashes(names) == [], operation["operationId"]


@pytest.mark.slow
def test_every_answer_schema_allows_additional_properties():
    answers = {name: one for name, one in SCHEMAS.items() if "required" in one}
    closed = closed_document()["components"]["schemas"]

    assert "Node" in answers
    for name, schema in answers.items():
        assert schema["additionalProperties"] is True, name
        assert closed[name]["additionalProperties"] is False, name


def test_no_schema_has_an_empty_additional_properties_schema():
    assert [name for name, one in PARTS if one.get("additionalProperties") == {}] == []


@pytest.mark.parametrize("method", ["get", "put"])
def test_the_snapshot_route_has_a_binary_string_schema(method):
    operation = DOCUMENT["paths"]["/v1/operator/snapshot"][method]
    content = operation.get("requestBody", operation["responses"]["200"])["content"]

    assert content == {
        "application/octet-stream": {"schema": {"type": "string", "format": "binary"}}
    }
