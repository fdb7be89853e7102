"""Tests the OpenAPI document, and that the handlers behave as it says."""

import json
from collections import defaultdict
from functools import cache
from typing import Any, Literal

import jsonschema_rs
import msgspec
import pytest
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from nodestate.formats.secret import Secret
from nodestate.model.job import JobType
from nodestate.model.node import Record
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.server.api import middleware, request
from nodestate.server.api.call import HttpCall
from nodestate.server.api.openapi import JsonSchemas, describe, nullable, path_template
from nodestate.server.api.request import INVALID_KEY
from nodestate.server.api.route import BLOCKING, ID, LONG_ID, NEVER, PRETTY, READS
from nodestate.server.api.routes import ROUTES
from nodestate.server.calls import waiting
from tests.build import group_body
from tests.server.api.closed_document import closed_document
from tests.server.api.conftest import NODE_ID, OTHER_ID, UNKNOWN_ID
from tests.server.api.everything import (
    ROUTE,
    Asked,
    Told,
    acl_requests,
    ask_everything,
    assert_each_route_is_asked,
    fill,
    requests,
)
from tests.server.api.working import run_job

DOCUMENT = describe(ROUTES)
COMPONENTS = closed_document()["components"]
PATH = "/v1/openapi.json"


def operation_of(name, method):
    """Return what the document has for a method of a route."""
    route = next(route for route in ROUTES if route.name == name)
    path = path_template(route)
    return DOCUMENT["paths"][path][method.lower()]


def resolved(part):
    """Return what a part of the document says or refers to."""
    if "$ref" not in part:
        return part
    _, _, kind, name = part["$ref"].split("/")
    return COMPONENTS[kind][name]


@cache
def validator_of(schema):
    whole = {**json.loads(schema), "components": COMPONENTS}
    return jsonschema_rs.Draft202012Validator(whole, validate_formats=True)


def faults_of(schema, value):
    """Return what is wrong with a value, in words."""
    validator = validator_of(json.dumps(schema, sort_keys=True))
    return [
        f"{'/'.join(map(str, error.instance_path))}: {error.message}"
        for error in validator.iter_errors(value)
    ]


def judge(told):
    """Return in what an answer is not as the document says."""
    name, method, answer = told.asked.name, told.method, told.answer
    responses = operation_of(name, method)["responses"]
    if str(answer.status) not in responses:
        return [f"status {answer.status}: {answer.text}"]
    response = resolved(responses[str(answer.status)])
    return [*_header_faults(response, answer), *_body_faults(response, answer)]


def _header_faults(response, answer):
    faults = []
    headers = {
        name.lower(): resolved(header)
        for name, header in response.get("headers", {}).items()
    }
    for name, header in headers.items():
        if name in answer.headers:
            text = answer.headers[name]
            value = int(text) if header["schema"]["type"] == "integer" else text
            faults += [
                f"{name} {fault}" for fault in faults_of(header["schema"], value)
            ]
        elif header["required"]:
            faults.append(f"no {name}")
    for_browsers_and_proxies = {"x-content-type-options", "x-accel-buffering"}
    named = {name for name in answer.headers if name.startswith("x-")}
    unknown = named - headers.keys() - for_browsers_and_proxies
    return [*faults, *(f"unknown {name}" for name in sorted(unknown))]


def _body_faults(response, answer):
    content = response.get("content", {})
    if not answer.body:
        return [] if not content else [f"nothing in place of {list(content)}"]
    kind = answer.headers["content-type"].partition(";")[0]
    if kind not in content:
        return [f"{kind} in place of {list(content)}"]
    if kind != "application/json":
        return []
    return faults_of(content[kind]["schema"], answer.json)


def test_every_method_of_every_route_is_in_the_document():
    found = {
        (path, method.upper())
        for path, methods in DOCUMENT["paths"].items()
        for method in methods
    }

    assert found == {
        (path_template(route), method) for route in ROUTES for method in route.methods
    }


def test_the_document_is_valid_openapi():
    import schemathesis  # noqa: PLC0415  takes a second to load

    schemathesis.openapi.from_dict(DOCUMENT).validate()


def test_operation_ids_are_unique_and_include_every_route_name():
    ids = [
        operation["operationId"]
        for methods in DOCUMENT["paths"].values()
        for operation in methods.values()
    ]

    assert len(set(ids)) == len(ids)
    assert {route.name for route in ROUTES} <= set(ids)


def test_each_operation_says_what_it_needs_and_whether_its_path_has_an_id():
    for route in ROUTES:
        has_id = ID in route.path or LONG_ID in route.path
        for method in route.methods:
            operation = operation_of(route.name, method)
            parameters = map(resolved, operation["parameters"])
            in_path = [
                (one["name"], "slashes" in one["description"])
                for one in parameters
                if one["in"] == "path" and one["name"] not in {"owner", "name"}
            ]
            is_open = route.need.name == "open"

            assert operation["x-nodestate-need"] == route.need.name, route.name
            assert (operation["security"] == []) == is_open, route.name
            assert in_path == [("id", LONG_ID in route.path)] * has_id, route.name


@pytest.mark.slow
def test_every_component_is_referenced():
    text = json.dumps(DOCUMENT)

    for kind, parts in COMPONENTS.items():
        if kind == "securitySchemes":
            continue
        for name in parts:
            assert f'"#/components/{kind}/{name}"' in text, name


async def test_a_conflict_with_a_lock_is_as_the_document_says(api):
    await api.put("/v1/var/a?lock-acquire", {})
    response = operation_of("variable.write", "PUT")["responses"]["409"]

    for query in ("lock-acquire", "lock-acquire&cas=0"):
        answer = await api.put(f"/v1/var/a?{query}", {})

        assert answer.status == 409
        assert _header_faults(response, answer) + _body_faults(response, answer) == []


@pytest.mark.slow
async def test_the_document_is_served_as_json(api):
    answer = await api.get(PATH)

    assert answer.status == 200
    assert answer.headers["content-type"] == "application/json"
    assert answer.json == DOCUMENT
    assert (await api.get(f"{PATH}?pretty")).json == DOCUMENT


async def test_each_route_has_a_sample_request(make_api):
    """Only slow tests send the requests, so a quick run would not show that one is missing."""
    api, guarded = await make_api(), await make_api(acl_enabled=True)
    await fill(api)

    assert_each_route_is_asked(requests(api) + await acl_requests(guarded))


QUERIES = {
    "none": lambda _: {},
    "all": Asked.all_parameters,
    "wrong": lambda _: {"index": "x", "region": "y"},
}


@pytest.mark.slow
@pytest.mark.parametrize("query", QUERIES)
async def test_every_handlers_answer_matches_the_document(make_api, query):
    faults = defaultdict(list)
    succeeded = set()

    async for told in ask_everything(make_api, QUERIES[query]):
        faults[told.asked.name] += judge(told)
        if told.answer.status in {200, 204}:
            succeeded.add(told.asked.name)

    assert {name: found for name, found in faults.items() if found} == {}
    if query == "none":
        assert succeeded == {
            route.name for route in ROUTES if route.operation.answer is not NEVER
        }


@pytest.mark.slow
async def test_reads_of_unknown_ids_match_the_document(api):
    for route in ROUTES:
        if not ("id" in route.path and route.methods is READS):
            continue
        for method in route.methods:
            asked = Asked(route.name, UNKNOWN_ID)
            told = Told(asked, method, await api.ask(method, asked.path({})))
            assert judge(told) == []


async def test_prometheus_text_and_poor_health_are_in_the_document_too(api):
    text = await api.get("/v1/metrics?format=prometheus")
    assert judge(Told(Asked("metrics"), "GET", text)) == []

    poor = await api.get("/v1/agent/health?type=client")
    assert poor.status == 500
    assert judge(Told(Asked("agent.health"), "GET", poor)) == []


@pytest.mark.parametrize(
    ("method", "asked"),
    [
        ("PUT", Asked("node.purge", UNKNOWN_ID)),
        ("POST", Asked("operator.transfer_leadership")),
        ("GET", Asked("node.read", UNKNOWN_ID)),
        ("HEAD", Asked("jobs.list")),
    ],
    ids=str,
)
async def test_without_a_leader_errors_are_as_the_document_says(api, method, asked):
    api.leadership.leader_id, api.leadership.last_contact_s = None, None
    api.services.config = replace(api.services.config, propose_timeout_s=0.0)
    told = Told(asked, method, await api.ask(method, asked.path({})))

    assert told.answer.status == 503
    assert judge(told) == []


async def test_a_read_of_the_past_without_a_history_is_as_the_document_says(make_api):
    api = await make_api(history_enabled=False)

    answer = await api.get("/v1/nodes?at_index=1")

    assert answer.status == 501
    assert "501" in operation_of("nodes.list", "GET")["responses"]


EXPLAINED = (
    *("Node", "Stub", "NodeEvent", "DrainStrategy", "LastDrain", "Hold", "Condition"),
    *("Driver", "HostVolume", "HostNetwork", "NodeResources", "ReservedResources"),
    *("RegistrationSent", "NodeSent", "DrainSent", "DrainSpecSent", "EligibilitySent"),
    *("PurgeSent", "NodeUpdated", "NodeWritten", "NodesRegistered", "NodeRegistered"),
    *("ServerListed", "ClusterListed"),
)


def fields_of(name):
    return COMPONENTS["schemas"][name]["properties"]


@pytest.mark.parametrize("name", EXPLAINED)
def test_each_field_of_the_nodes_api_has_a_description(name):
    assert [
        key for key, one in fields_of(name).items() if not one.get("description")
    ] == []


def test_a_stub_field_inherits_a_description_only_if_it_has_none():
    node, stub = fields_of("Node"), fields_of("Stub")

    assert stub["Name"]["description"] == node["Name"]["description"]
    assert stub["Address"]["description"] != node["Address"]["description"]


def test_eligibility_names_its_values_and_stays_a_string_for_generated_clients():
    schema = dict(fields_of("EligibilitySent")["Eligibility"])

    assert {"eligible", "ineligible"} <= set(schema.pop("description").split("`"))
    assert schema == {"type": ["string", "null"]}


@pytest.mark.sweep
@pytest.mark.parametrize(
    "name", ["nodes.register", "node.drain", "node.eligibility", "node.purge"]
)
async def test_the_example_of_a_request_fits_its_schema_and_succeeds(api, name):
    await api.register(NODE_ID)
    content = operation_of(name, "PUT")["requestBody"]["content"]["application/json"]

    answer = await api.put(ROUTE[name].path.replace(ID, NODE_ID), content["example"])

    assert faults_of(content["schema"], content["example"]) == []
    assert answer.status == 200
    assert answer.json["NodeModifyIndex"] == answer.json["Index"] > 0
    assert "x-nodestate-warning" not in answer.headers


@pytest.mark.slow
async def test_index_and_wait_are_deprecated_where_a_request_does_not_block(
    make_api, monkeypatch
):
    offering = {
        route.name for route in ROUTES if BLOCKING[0] in route.operation.parameters
    }
    asked_names, blocked, deprecated = [], set(), set()

    async def note_wait(*_):
        blocked.add(asked_names[-1])

    def future_index(asked):
        asked_names.append(asked.name)
        return {"index": "999999"} if asked.name in offering else {}

    monkeypatch.setattr(waiting, "_wait_for_change", note_wait)
    async for told in ask_everything(make_api, future_index):
        name = told.asked.name
        parameters = map(resolved, operation_of(name, told.method)["parameters"])
        deprecated |= {(name, one["name"]) for one in parameters if "deprecated" in one}
        if told.asked.operation.ignores_index:
            assert "index" in told.answer.headers["x-nodestate-warning"], name

    # Asked only with `since=0`, which has news at once; its handler ends in `list_nodes`.
    blocked.add("node_pool.nodes")
    assert deprecated == {
        (name, one.name) for name in offering - blocked for one in BLOCKING
    }


# Schemas of shapes: what is sent is whole, what is received may leave things out.

NULL = {"type": "null"}
TEXT = {"type": "string"}


class Inner(Record, frozen=True, kw_only=True):
    """What is in it. Of which only the first sentence counts."""

    id: str = ""


class Whole(Record, frozen=True, kw_only=True):
    id: str
    inner: Inner | None = None
    parts: tuple[Inner, ...] = ()
    by_name: dict[str, Inner] | None = None
    at: Timestamp = NO_TIME
    extra: str | UnsetType = UNSET
    anything: Any = None


class Nested(Record, frozen=True, kw_only=True):
    parts: tuple[Nested, ...] | None = None


class AskedSent(Record, frozen=True, kw_only=True):
    inner: Inner | None = None


def sent(kind):
    schemas = JsonSchemas(are_received=False)
    return schemas.of(kind), schemas.components


def received(kind):
    schemas = JsonSchemas(are_received=True)
    return schemas.of(kind), schemas.components


@pytest.mark.parametrize(
    ("kind", "schema"),
    [
        (str, TEXT),
        (bool, {"type": "boolean"}),
        (Secret, TEXT),
        (Timestamp, {"type": ["string", "null"], "format": "date-time"}),
        (bytes, {"type": "string", "contentEncoding": "base64"}),
        (Any, {}),
        (msgspec.Raw, {}),
        (None, NULL),
        (list[str], {"type": "array", "items": TEXT}),
        (dict[str, bool], {"type": "object", "additionalProperties": {"type": "boolean"}}),
        (dict[str, Any], {"type": "object"}),
        (JobType, {"type": "string", "enum": ["service", "batch", "system", "sysbatch"]}),
        (Literal["a", "b"], {"type": "string", "enum": ["a", "b"]}),
        (str | None, {"type": ["string", "null"]}),
    ],
)  # fmt: skip
def test_each_python_type_maps_to_its_json_schema(kind, schema):
    assert sent(kind) == (schema, {})


def test_whole_numbers_are_of_64_bits():
    schema, _ = sent(int)

    assert (schema["minimum"], schema["maximum"]) == (-(2**63), 2**63 - 1)


def test_a_response_schema_requires_all_fields_but_the_optional_ones():
    schema, components = sent(Whole)

    assert schema == {"$ref": "#/components/schemas/Whole"}
    whole = components["Whole"]
    assert set(whole["properties"]) - set(whole["required"]) == {"Extra"}
    assert whole["additionalProperties"] is True
    assert whole["properties"]["Inner"] == {
        "anyOf": [{"$ref": "#/components/schemas/Inner"}, NULL]
    }
    assert whole["properties"]["ByName"]["type"] == ["object", "null"]


def test_a_request_schema_makes_every_field_optional_and_nullable():
    schema, components = received(Whole)

    assert schema == {"$ref": "#/components/schemas/WholeInput"}
    whole = components["WholeInput"]
    assert "required" not in whole
    assert "additionalProperties" not in whole
    assert whole["properties"]["ID"] == {"type": ["string", "null"]}
    reference = {"$ref": "#/components/schemas/InnerInput"}
    assert whole["properties"]["Parts"]["items"] == {"anyOf": [reference, NULL]}


def test_a_request_only_type_keeps_its_schema_name_without_the_input_suffix():
    schema, components = received(AskedSent)

    assert schema == {"$ref": "#/components/schemas/AskedSent"}
    assert set(components) == {"AskedSent", "InnerInput"}


def test_a_recursive_record_refers_to_its_own_schema():
    _, components = sent(Nested)

    parts = components["Nested"]["properties"]["Parts"]
    assert parts["items"] == {"$ref": "#/components/schemas/Nested"}


def test_a_records_schema_has_a_one_sentence_description():
    _, components = sent(Inner)

    assert components["Inner"]["description"] == "What is in it."


def test_two_records_with_the_same_name_raise_an_assertion_error():
    schemas = JsonSchemas(are_received=False)
    schemas.of(Inner)

    with pytest.raises(AssertionError, match="two records called Inner"):
        schemas.of(msgspec.defstruct("Inner", [("id", str)]))


@pytest.mark.parametrize(
    ("schema", "expected"),
    [
        ({}, {}),
        (NULL, NULL),
        (TEXT, {"type": ["string", "null"]}),
        ({"type": ["string", "null"]}, {"type": ["string", "null"]}),
        ({"$ref": "x"}, {"anyOf": [{"$ref": "x"}, NULL]}),
        ({"anyOf": [TEXT, NULL]}, {"anyOf": [TEXT, NULL]}),
        (
            {"type": "string", "enum": ["a"]},
            {"anyOf": [{"type": "string", "enum": ["a"]}, NULL]},
        ),
    ],
)
def test_nullable_adds_null_once(schema, expected):
    assert nullable(schema) == expected


# What is said of each route is what its handler looks at, and there is none of which nothing is said.


class SpiedQuery(dict[str, str]):
    """A query that remembers which parameters somebody looked at."""

    def __init__(self, pairs, looked_at):
        super().__init__(pairs)
        self._looked_at = looked_at

    def get(self, name, default=None):
        self._looked_at.add(name)
        return super().get(name, default)

    def __getitem__(self, name):
        self._looked_at.add(name)
        return super().__getitem__(name)

    def __contains__(self, name):
        self._looked_at.add(str(name))
        return super().__contains__(name)


@pytest.fixture
def looked_at(monkeypatch):
    """The parameters that handlers have looked at since it was last cleared."""
    names = set()
    parse = request.parse_query
    for module in (request, middleware):
        monkeypatch.setattr(
            module, "parse_query", lambda text: SpiedQuery(parse(text), names)
        )
    # Otherwise the middleware looks at `index` itself, to decide what it keeps.
    monkeypatch.setattr(middleware, "KEPT_TARGET_LENGTH_MAX", 0)
    # And at `filter`, to decide whether the request waits for a turn.
    monkeypatch.setattr(HttpCall, "has_long_filter", lambda _: False)
    return names


@pytest.mark.slow
async def test_handlers_read_exactly_their_declared_parameters(make_api, looked_at):
    found = defaultdict(set)

    def every_parameter(asked):
        looked_at.clear()
        return asked.all_parameters()

    async for told in ask_everything(make_api, every_parameter):
        assert told.answer.status < 500 or told.asked.operation.answer is NEVER, told
        found[told.asked.name] |= looked_at
        if PRETTY in told.asked.operation.parameters:
            found[told.asked.name].add("pretty")  # only an answer in JSON reads it

    said = {
        route.name: {one.name for one in route.operation.parameters} for route in ROUTES
    }
    said["jobs.parse"].remove(
        "namespace"
    )  # only the check of its permission reads that
    said["events"] -= {"topic", "index"}  # these are read from the query's text
    said["nodes.outage_summary"] |= {"index", "wait"}  # read only to refuse blocking
    found["nodes.give_up"].discard("prefix")  # read only to refuse it
    assert found == said


@pytest.mark.slow
async def test_exactly_the_routes_that_declare_an_idempotency_key_check_it(make_api):
    found = {}

    async for told in ask_everything(make_api, Idempotency_Key="no key"):
        found[told.asked.name] = told.answer.body == INVALID_KEY.encode()

    assert found == {route.name: route.operation.takes_key for route in ROUTES}


# Nobody reads a null where Nomad sends an object: `nomad node status ID` crashes on one.
# The recorded answers of Nomad 1.6.3 are the judge: in all of them these are objects.

JOB = (
    "Update",
    "TaskGroups[].EphemeralDisk",
    "TaskGroups[].RestartPolicy",
    "TaskGroups[].Tasks[].LogConfig",
    "TaskGroups[].Tasks[].Resources",
)
ROOM = ("Cpu", "Disk", "Memory")
ALLOCATED = (
    "AllocatedResources",
    "AllocatedResources.Shared",
    "AllocatedResources.Tasks.*.Cpu",
    "AllocatedResources.Tasks.*.Memory",
)
ALLOCATION = (
    *("Job", "Metrics", "Resources", "SharedResources", *ALLOCATED),
    *(f"Job.{path}" for path in JOB),
)
NODE_ROOM = (
    *("NodeResources", *(f"NodeResources.{what}" for what in ROOM)),
    *("ReservedResources", *(f"ReservedResources.{what}" for what in ROOM)),
    "ReservedResources.Networks",
)
OBJECTS = {
    "acl.policy_read": ("RulesJSON",),
    "allocation.read": ALLOCATION,
    "allocations.list": ("[].DesiredTransition",),
    "evaluation.allocations": ("[].DesiredTransition",),
    "job.allocations": ("[].DesiredTransition",),
    "job.plan": ("Annotations",),
    "job.read": JOB,
    "job.summary": ("Children", "Summary"),
    "job.versions": tuple(f"Versions[].{path}" for path in JOB),
    "jobs.list": ("[].JobSummary", "[].JobSummary.Summary"),
    "node.allocations": tuple(f"[].{path}" for path in ALLOCATION),
    "node.read": ("Reserved", "Resources", *NODE_ROOM),
    "node_pool.jobs": ("[].JobSummary",),
}
"""Where the answers of each route have an object, whatever else they have."""
WITH_RESOURCES = {
    "allocations.list": tuple(f"[].{path}" for path in ALLOCATED),
    "nodes.list": tuple(f"[].{path}" for path in NODE_ROOM),
}
"""Where they have one more with `resources=true`."""


def found_at(value, path):
    """Yield what stands at a path: `[]` is each of a list, `*` each of a map."""
    step, _, rest = path.replace("[]", ".[]").lstrip(".").partition(".")
    if not step:
        yield value
    elif value is None:
        return  # which is told of by itself
    else:
        match step:
            case "[]":
                inner = value
            case "*":
                inner = value.values()
            case _:
                inner = [value.get(step)]
        for one in inner:
            yield from found_at(one, rest)


def nulls(answer, paths):
    """Return the paths at which something else than an object stands."""
    return {
        path
        for path in paths
        if any(not isinstance(one, dict) for one in found_at(answer, path))
    }


@pytest.mark.slow
async def test_no_record_has_a_null_where_nomad_sends_an_object(make_api):
    found = {
        (told.asked.name, path)
        async for told in ask_everything(make_api)
        if told.method == "GET" and told.asked.id != "self"
        if told.asked.name in OBJECTS
        for path in nulls(told.answer.json, OBJECTS[told.asked.name])
    }

    assert found == set()


@pytest.mark.sweep
@pytest.mark.parametrize("type_", ["service", "batch", "system", "sysbatch"])
async def test_minimal_records_have_no_null_where_nomad_sends_an_object(api, type_):
    await run_job(api, Type=type_, TaskGroups=[group_body()])
    await api.register(OTHER_ID)
    (allocation,) = api.replica.state().allocations
    of_node = [Asked("node.read", OTHER_ID), Asked("node.read", NODE_ID)]
    of_job = [Asked(f"job.{part}", "web") for part in ("read", "versions", "summary")]
    of_work = [Asked("node.allocations", NODE_ID), Asked("allocation.read", allocation)]

    for one in (*of_node, *of_job, *of_work, Asked("jobs.list")):
        answer = await api.get(one.path({}))
        assert nulls(answer.json, OBJECTS[one.name]) == set(), one
    for name, paths in WITH_RESOURCES.items():
        answer = await api.get(f"{ROUTE[name].path}?resources=true")
        assert nulls(answer.json, paths) == set(), name


@pytest.mark.parametrize(
    ("name", "method", "is_watch"),
    [
        ("nodes.list", "GET", True),
        ("events", "GET", True),
        ("node.drain", "PUT", False),
    ],
)
def test_only_blocking_reads_and_streams_declare_the_require_leader_and_cluster_headers(
    name, method, is_watch
):
    operation = operation_of(name, method)
    names = {resolved(one)["name"] for one in operation["parameters"]}

    assert ("X-Nodestate-Require-Leader" in names) == is_watch
    assert ("X-Nodestate-Index-Cluster" in names) == is_watch
    assert (
        "X-Nodestate-Cluster" in operation["responses"]["200"]["headers"]
    ) == is_watch
