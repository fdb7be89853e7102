"""The OpenAPI 3.1 document, generated from the routes and the types of their bodies."""

import re
from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Any, Final

import msgspec
from msgspec import inspect
from msgspec.structs import replace

from nodestate import __version__
from nodestate.formats.secret import Secret
from nodestate.model.fields import types_in
from nodestate.model.job import Job, MigrateStrategy, ReschedulePolicy
from nodestate.model.text import Timestamp
from nodestate.server.api.field_texts import field_texts
from nodestate.server.api.fields import ALLOCATED
from nodestate.server.api.route import (
    BLOCKING,
    BOOLEAN,
    FILE,
    LAST_SEGMENTS,
    NEVER,
    NO_CONTENT,
    NOTHING,
    OF_READ,
    TEXT,
    WARNING,
    Header,
    Operation,
    Parameter,
    Route,
    Schema,
    integer,
)
from nodestate.wire import MAY_BE_ABSENT
from nodestate.wire.events import POSITION_HEADER
from nodestate.wire.nodes import (
    APPLIED_KEYS,
    CLUSTER_HEADER,
    INDEX_CLUSTER_HEADER,
    REASON_CHARACTERS_MAX,
    REQUIRE_LEADER_HEADER,
    Amounts,
    DrainSpec,
    FullNode,
    NodeStub,
)
from nodestate.wire.work import AllocationStub, FullAllocation, TaskStateShown

# JSON Schemas. A record has one schema for requests and another for responses. Responses have every
# field except opt-in ones, and may gain fields in a later release; `_allow_partial_entries` has the
# exceptions. Requests may omit any field or set it to `null`.

REFERENCE: Final = "#/components/schemas/"
RECEIVED: Final = "Sent"
"""The suffix of classes that are only request bodies."""
RECEIVED_RECORD: Final = "Input"
"""The suffix added to a record's name for its request schema."""

NULL: Final[Schema] = {"type": "null"}
ANYTHING: Final[Schema] = {}


class JsonSchemas:
    """Builds request or response schemas; records become named components."""

    def __init__(self, *, are_received: bool) -> None:
        self.components: dict[str, Schema] = {}
        self._are_received = are_received
        self._classes: dict[str, type] = {}

    def of(self, kind: object) -> Schema:
        """Return a type's schema, adding the records it uses to `components`."""
        return self._of(inspect.type_info(kind))

    def _of(self, info: inspect.Type) -> Schema:
        match info:
            case inspect.StructType(cls=cls):
                return self._reference(cls)
            case inspect.UnionType():
                return self._union(info)
            case inspect.DictType():
                values = self._part(info.value_type)
                if values == ANYTHING:
                    # With an explicit `additionalProperties`, openapi-generator wraps each nullable
                    # record beside this field in a type that Go cannot encode again.
                    return {"type": "object"}
                return {"type": "object", "additionalProperties": values}
            case inspect.ListType() | inspect.VarTupleType():
                return {"type": "array", "items": self._part(info.item_type)}
            case inspect.EnumType(cls=cls):
                return {**TEXT, "enum": [word.value for word in cls]}
            case inspect.LiteralType():
                return {**TEXT, "enum": list(info.values)}
            case inspect.Metadata(type=inspect.UnionType() as inner):
                # An omittable field is never sent as `null`.
                return self._union(inner, may_be_null=False)
            case inspect.Metadata(type=inner):
                return self._of(inner)
            case inspect.CustomType(cls=cls):
                return dict(_CUSTOM[cls])
            case _:
                return dict(_SCALARS[type(info)])

    def _part(self, info: inspect.Type) -> Schema:
        """Return the schema of a field, list item or map value."""
        schema = self._of(info)
        return nullable(schema) if self._are_received else schema

    def _union(self, info: inspect.UnionType, *, may_be_null: bool = True) -> Schema:
        parts = [part for part in info.types if not isinstance(part, inspect.NoneType)]
        schemas = [self._of(part) for part in parts]
        schema = schemas[0] if len(schemas) == 1 else {"anyOf": schemas}
        is_nullable = any(isinstance(part, inspect.NoneType) for part in info.types)
        return nullable(schema) if is_nullable and may_be_null else schema

    def _reference(self, cls: type[msgspec.Struct]) -> Schema:
        name = self.name_of(cls)
        known = self._classes.setdefault(name, cls)
        assert known is cls, f"two records called {name}: {known} and {cls}"
        if name not in self.components:
            self.components[name] = {}  # ends the recursion of a recursive record
            self.components[name] = self._object(cls)
        return {"$ref": REFERENCE + name}

    def name_of(self, cls: type[msgspec.Struct]) -> str:
        """Return a record's component name."""
        name = _SCHEMA_NAMES.get(cls, cls.__name__)
        if self._are_received and not name.endswith(RECEIVED):
            return name + RECEIVED_RECORD
        return name

    def _object(self, cls: type[msgspec.Struct]) -> Schema:
        fields = [
            one for one in msgspec.structs.fields(cls) if (cls, one.name) not in _HIDDEN
        ]
        texts = field_texts(cls)
        schema: Schema = {
            "type": "object",
            "description": _first_sentence(cls),
            "properties": {
                field.encode_name: _described(
                    self._part(inspect.type_info(field.type)), texts.get(field.name)
                )
                for field in fields
            },
        }
        if not self._are_received:
            schema["required"] = [
                field.encode_name
                for field in fields
                if not _may_be_absent(field.type) and not _is_omitted(cls, field)
            ]
            schema["additionalProperties"] = True
        return schema


def nullable(schema: Schema) -> Schema:
    """Extend a schema to allow `null`."""
    kind = schema.get("type")
    if NULL in schema.get("anyOf", ()):
        return schema
    if isinstance(kind, str) and kind != "null" and "enum" not in schema:
        return {**schema, "type": [kind, "null"]}
    if not schema or kind == "null" or (isinstance(kind, list) and "null" in kind):
        return schema
    return {"anyOf": [schema, NULL]}


def _described(schema: Schema, text: str | None) -> Schema:
    return {**schema, "description": text} if text else schema


def _first_sentence(cls: type) -> str:
    return f"{' '.join((cls.__doc__ or '').split()).partition('. ')[0].rstrip('.')}."


def _is_omitted(cls: type[msgspec.Struct], field: msgspec.structs.FieldInfo) -> bool:
    """Say whether a field is left out of answers while it has its default."""
    return field.default is msgspec.UNSET or (
        cls.__struct_config__.omit_defaults and field.default is not msgspec.NODEFAULT
    )


def _may_be_absent(kind: object) -> bool:
    # Read from the annotation, because msgspec's type info drops this.
    return any(
        one is msgspec.UnsetType or one is MAY_BE_ABSENT for one in types_in(kind)
    )


_HIDDEN: Final = frozenset({(Job, "strict")})
"""The stored fields that no answer shows, and that no request sets."""
_SCHEMA_NAMES: Final = {
    FullNode: "Node",
    TaskStateShown: "TaskState",
    NodeStub: "Stub",
    DrainSpec: "DrainSpecSent",
}
"""The names of schemas that differ from the class names: generated clients have them."""
_SCALARS: Final[dict[type[inspect.Type], Schema]] = {
    inspect.StrType: TEXT,
    inspect.BoolType: BOOLEAN,
    inspect.IntType: integer(),
    inspect.FloatType: {"type": "number", "format": "double"},
    inspect.BytesType: {**TEXT, "contentEncoding": "base64"},
    inspect.NoneType: NULL,
    inspect.AnyType: ANYTHING,
    inspect.RawType: ANYTHING,
}
_CUSTOM: Final[dict[type, Schema]] = {
    Timestamp: {"type": ["string", "null"], "format": "date-time"},
    Secret: TEXT,
}


# The OpenAPI document.

VERSION: Final = "3.1.0"
ABOUT: Final = (
    "Nomad's Nodes API and a scheduler, as a service of its own. Errors are plain text. A "
    "request that is not valid HTTP/1.1 is 400, one whose headers are over their limit 431, "
    "a method that a path does not have 405, and an unknown path 404."
)
JSON: Final = "application/json"
BYTES: Final = "application/octet-stream"
PLAIN_TEXT: Final = "text/plain"

ANY_REQUEST: Final = (400, 403, 429, 500)
"""The statuses that any request may get, whatever it asks for."""
OUTCOME: Final = Header(
    "X-Nodestate-Outcome",
    "`none` if nothing was changed, `unknown` if the write may still be applied.",
    {**TEXT, "enum": ["none", "unknown"]},
)
NEED: Final = Header(
    "X-Nodestate-Need",
    "The permission that the caller lacks.",
    TEXT,
    is_certain=False,
)
CLUSTER: Final = Header(
    CLUSTER_HEADER,
    f"The cluster's id, if the request had `{INDEX_CLUSTER_HEADER}`.",
    is_certain=False,
)
POSITION: Final = Header(
    POSITION_HEADER,
    f"The event stream's `after` for all later changes, if the request had `{INDEX_CLUSTER_HEADER}`.",
    is_certain=False,
)
OF_MISSING: Final = tuple(replace(header, is_certain=False) for header in OF_READ)
"""The headers of a read's 404. They are optional: the 404 for a missing record has them, but the
404 for an unknown path does not."""
RETRY: Final = Header(
    "Retry-After", "Seconds after which to ask again.", integer(minimum=0)
)

# Bodies whose `Job` is typed as raw JSON.
_JOB: Final = "JobInput"
_JOB_HOLDERS: Final = ("JobSent", "PlanSent")


def path_template(route: Route) -> str:
    """Return a route's path as the document writes it: `/v1/node/{id}`."""
    return re.sub(r"[:*](\w+)", r"{\1}", route.path)


def describe(routes: Iterable[Route]) -> dict[str, Any]:
    sent, received = JsonSchemas(are_received=False), JsonSchemas(are_received=True)
    shared = _Shared()
    writer = _Writer(sent, received, shared)
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        methods = paths.setdefault(path_template(route), {})
        for method in route.methods:
            methods[method.lower()] = writer.operation(route, method)
    _complete(sent, received)
    _allow_partial_entries(sent)
    schemas = {**sent.components, **received.components}
    _avoid_name_clashes(schemas)
    return {
        "openapi": VERSION,
        "info": {
            "title": "nodestate",
            "version": __version__,
            "description": ABOUT,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "paths": paths,
        "components": {
            "schemas": schemas,
            **shared.parts,
            "securitySchemes": _SECURITY_SCHEMES,
        },
    }


def _complete(sent: JsonSchemas, received: JsonSchemas) -> None:
    """Fill in the schemas of fields that are typed as raw JSON."""
    job = received.of(Job)
    properties = received.components[_JOB]["properties"]
    properties["Migrate"] = nullable(received.of(MigrateStrategy))
    properties["Reschedule"] = nullable(received.of(ReschedulePolicy))
    for name in _JOB_HOLDERS:
        if name in received.components:
            received.components[name]["properties"]["Job"] = nullable(job)
    if "FullAllocation" in sent.components:
        properties = sent.components["FullAllocation"]["properties"]
        properties["Job"] = nullable(sent.of(Job))


def _allow_partial_entries(sent: JsonSchemas) -> None:
    """Allow partial and extra keys in the entries of lists that take `fields` or `since`.

    A generated client has one type for all answers of a route, and refuses an entry that
    lacks a required key. A union of a whole and a partial record would change that type, and
    so break every program that reads the list.
    """

    def widen(cls: type[msgspec.Struct], more: Schema, *may_be_null: str) -> None:
        sent.of(cls)
        schema = sent.components[sent.name_of(cls)]
        schema["required"] = ["ID"]
        properties = schema["properties"]
        for key, part in more.items():
            properties.setdefault(key, dict(part))
        for key in may_be_null:  # `fields` sends null where other answers omit the key
            properties[key] = nullable(properties[key])

    sent.of(FullNode)
    of_node = sent.components[sent.name_of(FullNode)]["properties"]
    removed = {"Removed": _described(BOOLEAN, "With `since`: it has left the list.")}
    allocated = {
        ALLOCATED: _described(
            sent.of(Amounts), "With `fields`: the resources that are allocated."
        )
    }
    capacity = {
        "Capacity": _described(
            sent.of(Amounts), "With `fields`: the resources less the reserved ones."
        )
    }
    applied = {
        APPLIED_KEYS: _described(
            sent.of(dict[str, str | None] | None),
            "With `fields`: the keys that `node meta apply` has set, with their registered "
            "values. Null for a node whose agent keeps those keys.",
        )
    }
    widen(
        NodeStub,
        of_node | allocated | capacity | removed | applied,
        "Attributes",
        "Conditions",
        "Holds",
    )
    widen(AllocationStub, allocated, "WaitsFor")
    widen(FullAllocation, removed)


def _avoid_name_clashes(schemas: dict[str, Schema]) -> None:
    """Keep code generators from giving two fields or two types the same name."""
    if "DispatchSent" in schemas:
        # A second spelling of `IdempotencyToken`, which servers still accept.
        del schemas["DispatchSent"]["properties"]["idempotency_token"]
    for name, schema in schemas.items():
        for key, part in schema["properties"].items():
            # Without a title, the union `Node.Resources` would replace `NodeResources`.
            if "anyOf" in part and name + key in schemas:
                part["title"] = f"{name}{key}OrNull"


class _Shared:
    """Responses, parameters and headers that operations share by `$ref`."""

    def __init__(self) -> None:
        self.parts: dict[str, dict[str, Any]] = {
            "responses": {},
            "parameters": {},
            "headers": {},
        }

    def refer(self, kind: str, name: str, written: Schema) -> Schema:
        """Return a `$ref` to `written`, or `written` itself if another part has that name."""
        if self.parts[kind].setdefault(name, written) != written:
            return written
        return {"$ref": f"#/components/{kind}/{name}"}


class _Writer:
    """Builds OpenAPI operations from routes."""

    def __init__(
        self, sent: JsonSchemas, received: JsonSchemas, shared: _Shared
    ) -> None:
        self._sent = sent
        self._received = received
        self._shared = shared

    def operation(self, route: Route, method: str) -> dict[str, Any]:
        about = route.operation
        is_head = method == "HEAD"
        written: dict[str, Any] = {
            "operationId": _operation_id(route.name, method),
            "summary": about.summary,
            "description": f"Where ACLs are on, it needs: {route.need.name}.",
            "tags": [route.name.partition(".")[0]],
            "x-nodestate-need": route.need.name,
            "parameters": [
                self._shared.refer("parameters", parameter["name"], parameter)
                for parameter in _parameters(route, about)
            ],
            "responses": self._responses(route, about, is_head=is_head),
            "security": _security(route),
        }
        if about.body is not None:
            written["requestBody"] = {
                "required": about.is_body_required,
                "content": _content(about.body, self._received.of),
            }
        if about.example is not None:
            written["requestBody"]["content"][JSON]["example"] = about.example
        return written

    def _responses(
        self, route: Route, about: Operation, *, is_head: bool
    ) -> dict[str, Any]:
        done = None if about.answer is NEVER else self._done(about, is_head=is_head)
        if done is not None and _may_watch(route):
            done["headers"] |= self._headers([CLUSTER, POSITION])
        success = "204" if about.answer is NO_CONTENT else "200"
        found = {} if done is None else {success: done}
        for status in sorted({*ANY_REQUEST, *about.errors}):
            found[str(status)] = self._error(status, route, is_head=is_head)
        for status in about.errors_in_json:
            found[str(status)] = {**(done or {}), "description": _phrase(status)}
        if about.conflict is not None:
            content = _content(about.conflict, self._answer)
            found["409"] = {
                "description": _phrase(409),
                "headers": self._headers(
                    [
                        replace(one, is_certain=False)
                        for one in (OUTCOME, *about.answer_headers)
                    ]
                ),
                "content": content | {PLAIN_TEXT: {"schema": TEXT}},
            }
        return found

    def _done(self, about: Operation, *, is_head: bool) -> Schema:
        answer: dict[str, Any] = {"description": "Done."}
        answer["headers"] = self._headers((*about.answer_headers, WARNING))
        if about.answer not in (NOTHING, NO_CONTENT) and not is_head:
            answer["content"] = _content(about.answer, self._answer)
            if about.has_text:
                answer["content"][PLAIN_TEXT] = {"schema": TEXT}
        return answer

    def _answer(self, kind: Any) -> Schema:
        if isinstance(kind, tuple):
            return {"anyOf": [self._sent.of(one) for one in kind]}
        return self._sent.of(kind)

    def _error(self, status: int, route: Route, *, is_head: bool) -> Schema:
        headers = [OUTCOME] if route.is_write else []
        if status == 404 and not route.is_write:
            headers += OF_MISSING
        if status == 400:
            headers.append(WARNING)
        if status == 403:
            headers.append(NEED)
        if status in {429, 503}:
            headers.append(RETRY)
        written: dict[str, Any] = {"description": _phrase(status)}
        if headers:
            written["headers"] = self._headers(headers)
        if not is_head:
            written["content"] = {PLAIN_TEXT: {"schema": TEXT}}
        kind = "Write" if route.is_write else "Head" if is_head else "Read"
        return self._shared.refer("responses", f"{kind}Error{status}", written)

    def _headers(self, headers: Iterable[Header]) -> dict[str, Any]:
        return {
            header.name: self._shared.refer(
                "headers",
                header.component or header.name,
                {
                    "description": header.description,
                    "required": header.is_certain,
                    "schema": header.schema,
                },
            )
            for header in headers
        }


def _content(kind: Any, schema_of: Callable[[Any], Schema]) -> dict[str, Any]:
    if kind is FILE:
        return {BYTES: {"schema": {**TEXT, "format": "binary"}}}
    return {JSON: {"schema": schema_of(kind)}}


def _operation_id(name: str, method: str) -> str:
    """Return the route's name, suffixed for the aliases HEAD and POST."""
    return f"{name}.{method.lower()}" if method in {"HEAD", "POST"} else name


def _phrase(status: int) -> str:
    return f"{HTTPStatus(status).phrase}."


# Parameters, headers, tokens


def _parameters(route: Route, about: Operation) -> Iterable[Schema]:
    if ":id" in route.path or "*id" in route.path:
        may_have = " It may have slashes in it." if "*id" in route.path else ""
        yield {
            "name": "id",
            "in": "path",
            "required": True,
            "description": f"The id.{may_have}",
            "schema": {**TEXT, "minLength": 1},
        }
    if (last := route.path.rpartition("/")[2]) in LAST_SEGMENTS:
        yield {
            "name": last.removeprefix(":"),
            "in": "path",
            "required": True,
            "description": LAST_SEGMENTS[last],
            "schema": {**TEXT, "minLength": 1},
        }
    # A route that takes `wait` without `index` waits for something else.
    has_both = all(one in about.parameters for one in BLOCKING)
    for parameter in about.parameters:
        is_useless = has_both and parameter in BLOCKING and not route.may_block
        yield _query_parameter(parameter) | (_CANNOT_BLOCK if is_useless else {})
    yield _REQUEST_ID
    if about.takes_key:
        yield _IDEMPOTENCY_KEY
        yield _REASON
    if _may_watch(route):
        yield _REQUIRE_LEADER
        yield _INDEX_CLUSTER


def _may_watch(route: Route) -> bool:
    return route.may_block or route.name == "events"


def _query_parameter(parameter: Parameter) -> Schema:
    written: Schema = {
        "name": parameter.name,
        "in": "query",
        "description": parameter.description,
        "schema": parameter.schema,
    }
    if parameter.is_required:
        written["required"] = True
    if parameter.schema["type"] == "boolean":
        written["allowEmptyValue"] = True
    return written


def _security(route: Route) -> list[dict[str, list[str]]]:
    """Return the security schemes; all are optional, since ACLs may be off."""
    if route.need.name == "open":
        return []
    ways: list[dict[str, list[str]]] = [{name: []} for name in _SECURITY_SCHEMES]
    return [{}, *ways]


_CANNOT_BLOCK: Final = {
    "description": "Deprecated where a request cannot block: leave it out.",
    "deprecated": True,
}
"""Marks `index` and `wait` as deprecated on routes that cannot block. They stay in the document,
because generated clients have arguments for them."""
_REQUEST_ID: Final = {
    "name": "X-Request-Id",
    "in": "header",
    "description": "The caller's id for the request; the answer echoes it.",
    "schema": {**TEXT, "pattern": "^[ -~]*$", "maxLength": 128},
}
_IDEMPOTENCY_KEY: Final = {
    "name": "Idempotency-Key",
    "in": "header",
    "description": "A unique key: a write that is repeated with it is applied once.",
    "schema": {**TEXT, "pattern": "^[!-~]{1,255}$"},
}
_REASON: Final = {
    "name": "X-Nodestate-Reason",
    "in": "header",
    "description": "Why the write is made, for the history; it may be percent-encoded.",
    "schema": {**TEXT, "pattern": "^[ -~]*$", "maxLength": REASON_CHARACTERS_MAX},
}
_REQUIRE_LEADER: Final = {
    "name": REQUIRE_LEADER_HEADER,
    "in": "header",
    "description": "With `true`, a wait ends with an error once the server has lost its leader.",
    "schema": {**TEXT, "pattern": "^[ -~]*$"},
}
_INDEX_CLUSTER: Final = {
    "name": INDEX_CLUSTER_HEADER,
    "in": "header",
    "description": (
        f"`*` at first, then the last answer's `{CLUSTER_HEADER}`: another cluster ignores `index`."
    ),
    "schema": {**TEXT, "pattern": "^[ -~]*$"},
}
_SECURITY_SCHEMES: Final = {
    "token": {
        "type": "apiKey",
        "in": "header",
        "name": "X-Nomad-Token",
        "description": "A token's SecretID; for an agent's calls, its node's SecretID.",
    },
    "bearer": {"type": "http", "scheme": "bearer"},
}
