"""Defines `Route`: a path with its methods, handler, permission, and request and answer types.

Each endpoint module declares its `ROUTES` beside its handlers, `routes` collects them, and
`openapi` describes them. The parameters, headers and statuses that many routes share are here too.
"""

from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Any, Final

import msgspec

from nodestate.errors import RequestError
from nodestate.languages.query.paging import PER_PAGE_MAX
from nodestate.server.api.call import HttpCall
from nodestate.server.api.replies import Reply
from nodestate.server.api.request import NO_SWITCH
from nodestate.server.calls.audit import Audit
from nodestate.server.calls.permissions import NODE_SECRET, Need

Schema = dict[str, Any]
"""A JSON Schema."""

INTEGER_MAX: Final = (1 << 63) - 1
TEXT: Final[Schema] = {"type": "string"}
BOOLEAN: Final[Schema] = {"type": "boolean"}


def integer(minimum: int = -INTEGER_MAX - 1, maximum: int = INTEGER_MAX) -> Schema:
    """Return an integer schema, by default of 64 bits."""
    return {
        "type": "integer",
        "format": "int64",
        "minimum": minimum,
        "maximum": maximum,
    }


# Routes

ID: Final = ":id"
"""A path segment for an id without slashes."""
LONG_ID: Final = "*id"
"""An id that may contain slashes, escaped or not, up to the route's suffix."""
LAST_SEGMENTS: Final = {
    ":owner": "Who holds the node.",
    ":name": "The condition's name.",
}
"""Segments after an id that the handler reads from the path, and what each means."""
READS: Final = ("GET", "HEAD")
WRITES: Final = ("POST", "PUT")
PUTS: Final = ("PUT",)
"""The methods of the few write routes on which Nomad accepts PUT but not POST."""
DELETES: Final = ("DELETE",)
NO_BOOL: Final = 'Failed to parse value of "{name}" ({text}) as a bool'
BATCH_LIMIT: Final = "batch_body_bytes_max"


class Parameter(msgspec.Struct, frozen=True):
    """A query parameter of a route; `request_check` refuses those that a route does not declare."""

    name: str
    description: str
    schema: Schema = msgspec.field(default_factory=TEXT.copy)
    is_required: bool = False
    is_repeatable: bool = False
    is_true_if_bare: bool = False
    refusal: str = f"{NO_BOOL}: expected true or false"
    """The error for a flag that is neither true nor false. Nomad has several texts."""

    @property
    def needs_value(self) -> bool:
        """Say whether an empty value is refused. An empty text stands for the default."""
        return self.schema["type"] != "string" and not self.is_true_if_bare


class Header(msgspec.Struct, frozen=True):
    """A response header of a route; unless `is_certain`, an answer may lack it."""

    name: str
    description: str
    schema: Schema = msgspec.field(default_factory=TEXT.copy)
    is_certain: bool = True
    component: str = ""
    """The header's key in the OpenAPI document, needed if another header has the same name."""


class Operation(msgspec.Struct, frozen=True, kw_only=True):
    """A route's request and response, for OpenAPI.

    - `body`: the JSON type, `FILE` for bytes, or `None` if the route takes no body.
    - `body_limit`: the setting that limits the body's length.
    - `explain_bad_body`: returns the error to answer with, for a body that the check refuses.
    - `example`: a body that succeeds.
    - `answer`: the JSON type or a tuple of alternatives, `NOTHING` for an empty body,
      `FILE` for bytes, `NO_CONTENT` for a 204, `NEVER` if there is no 200.
    - `errors`: statuses besides `ANY_REQUEST`.
    - `errors_in_json`: error statuses whose body is an `answer`.
    - `conflict`: the JSON type that a 409 may have in place of a text.
    - `has_text`: the answer may also be plain text.
    - `ignores_index`: the answer has an index, yet the read never blocks.
    """

    summary: str
    parameters: tuple[Parameter, ...] = ()
    body: Any = None
    is_body_required: bool = True
    body_limit: str = "body_bytes_max"
    explain_bad_body: Callable[[HttpCall, RequestError], Exception] | None = None
    example: dict[str, Any] | None = None
    answer: Any
    answer_headers: tuple[Header, ...] = ()
    errors: tuple[int, ...] = ()
    errors_in_json: tuple[int, ...] = ()
    conflict: Any = None
    has_text: bool = False
    ignores_index: bool = False

    @property
    def takes_key(self) -> bool:
        """Say whether the route honours `Idempotency-Key`."""
        return HTTPStatus.UNPROCESSABLE_ENTITY in self.errors

    @property
    def takes_filter(self) -> bool:
        return any(one.name == "filter" for one in self.parameters)


class Route(msgspec.Struct, frozen=True):
    """One row of the route table; `name` is its operation id and metrics label.

    `need` is the permission required with ACLs on. `missing_id` and `missing_status`
    override the error for a path without its id. A route with `load` can read the past:
    `load` fills a `past.PastState` with the tables that the handler reads.
    """

    methods: tuple[str, ...]
    path: str
    name: str
    handler: Callable[[HttpCall], Awaitable[Reply]]
    need: Need
    operation: Operation
    missing_id: str = ""
    missing_status: int = 400
    audit: Audit = Audit.WRITES
    load: Callable[[HttpCall, Any], Awaitable[object]] | None = None

    @property
    def is_write(self) -> bool:
        return self.methods is not READS

    @property
    def may_block(self) -> bool:
        """Say whether `index` has an effect; other routes at most validate it."""
        about = self.operation
        has_index = INDEX in about.answer_headers and about.answer is not FILE
        return has_index and not (self.is_write or about.ignores_index)

    @property
    def takes_audit_line(self) -> bool:
        """Say whether an enforced audit log must be writable for this route."""
        return self.is_write and self.audit is Audit.WRITES

    @property
    def awaits_audit_line(self) -> bool:
        """Say whether the answer waits until its line is on disk, if the audit log is enforced.

        There is no wait while that log cannot be written.
        """
        is_agents_write = self.audit is Audit.HARMLESS and self.need is NODE_SECRET
        return self.takes_audit_line or is_agents_write


class _Mark:
    """A marker for a body that is absent or not JSON."""


FILE: Final = _Mark()
NOTHING: Final = _Mark()
NO_CONTENT: Final = _Mark()
NEVER: Final = _Mark()


# Parameters

DURATION: Final = r"^[-+]?(0|(([0-9]+(\.[0-9]*)?|\.[0-9]+)(ns|us|µs|ms|s|m|h))+)$"


def flag(name: str, description: str, **more: Any) -> Parameter:
    """Declare a flag that needs a value, such as `?purge=true`."""
    return Parameter(name, description, BOOLEAN, **more)


def switch(name: str, description: str) -> Parameter:
    """Declare a flag that is also true without a value, such as `?stale`."""
    return flag(name, description, is_true_if_bare=True, refusal=NO_SWITCH)


PRETTY: Final = switch("pretty", "Indent the answer.")
REGION: Final = Parameter("region", "The region; must be the servers' own.")
BLOCKING: Final = (
    Parameter(
        "index",
        "Block until the data's index is greater than this.",
        integer(minimum=0),
    ),
    Parameter(
        "wait",
        "How long to block, such as `60s`; 0 or less means the server's default.",
        {**TEXT, "pattern": DURATION},
    ),
)
CONSISTENT: Final = switch(
    "consistent",
    "True by default. With false, the answer may briefly lack a write that another server "
    "acknowledged.",
)
READING: Final = (
    *BLOCKING,
    switch(
        "stale",
        "Answer without a leader, never from before what this server has served.",
    ),
    CONSISTENT,
    PRETTY,
    REGION,
)
WRITING: Final = (PRETTY, REGION)
NAMESPACE: Final = Parameter(
    "namespace",
    "The namespace, `default` if left out.",
    {**TEXT, "pattern": "^[a-zA-Z0-9-]{1,128}$"},
)
NAMESPACES: Final = Parameter(
    "namespace",
    "The namespace, `default` if left out; `*` is all of them.",
    {**TEXT, "pattern": r"^([a-zA-Z0-9-]{1,128}|\*)$"},
)
WITH_META: Final = flag("meta", "Add the `Meta` of jobs that the token may read.")
PREFIX: Final = Parameter("prefix", "Only records whose id has this prefix.")
FILTER: Final = Parameter("filter", "Only records that match this expression.")
LISTING: Final = (
    PREFIX,
    FILTER,
    Parameter(
        "per_page",
        "The most records on a page; 0 is no limit.",
        integer(minimum=0, maximum=PER_PAGE_MAX),
    ),
    Parameter("next_token", "The previous page's `X-Nomad-NextToken`."),
    switch("reverse", "List in reverse order."),
)


# Headers of answers

INDEX: Final = Header(
    "X-Nomad-Index",
    "The index of what is shown, or of the entry that was written.",
    integer(minimum=0),
)
CONTACT: Final = (
    Header(
        "X-Nomad-KnownLeader",
        "Whether the server knows a leader.",
        {**TEXT, "enum": ["true", "false"]},
    ),
    Header(
        "X-Nomad-LastContact",
        "Milliseconds since the server heard from the leader.",
        integer(minimum=0),
    ),
)
NEXT_TOKEN: Final = Header(
    "X-Nomad-NextToken", "Where the next page begins.", is_certain=False
)
REPLAYED: Final = Header(
    "Idempotency-Replayed",
    "`true` if the answer is that of an earlier request with the key.",
    is_certain=False,
)
WARNING: Final = Header(
    "X-Nodestate-Warning",
    "A part of the request that had no effect, or a paused scheduler; one header for each.",
    is_certain=False,
)
OF_READ: Final = (INDEX, *CONTACT)
OF_WRITE: Final = (INDEX, REPLAYED)


# Statuses of errors

WITH_BODY: Final = (408, 413, 415)
"""The errors of a request whose body is read."""
PROPOSING: Final = (409, 422, 503, 504)
"""The errors of a write that goes through the log."""


# Common operations; `errors` adds to their usual statuses.


def read_of(summary: str, answer: Any, *parameters: Parameter) -> Operation:
    """Describe a read without paging."""
    return Operation(
        summary=summary,
        parameters=(*READING, *parameters),
        answer=answer,
        answer_headers=OF_READ,
        errors=(404, 503),
    )


def list_of(
    summary: str, answer: Any, *parameters: Parameter, errors: tuple[int, ...] = ()
) -> Operation:
    """Describe a paged list."""
    return Operation(
        summary=summary,
        parameters=(*READING, *LISTING, *parameters),
        answer=answer,
        answer_headers=(*OF_READ, NEXT_TOKEN),
        errors=(503, *errors),
    )


def write_of(
    summary: str,
    answer: Any,
    *parameters: Parameter,
    body: Any = None,
    is_body_required: bool = True,
    body_limit: str = "body_bytes_max",
    example: dict[str, Any] | None = None,
    errors: tuple[int, ...] = (),
) -> Operation:
    """Describe a write that goes through the log."""
    with_body = () if body is None else WITH_BODY
    return Operation(
        summary=summary,
        parameters=(*WRITING, *parameters),
        body=body,
        is_body_required=is_body_required,
        body_limit=body_limit,
        example=example,
        answer=answer,
        answer_headers=OF_WRITE,
        errors=(404, *with_body, *PROPOSING, *errors),
    )


def indexless_read(summary: str, answer: Any, *parameters: Parameter) -> Operation:
    """Describe a read whose answer has no index."""
    return Operation(
        summary=summary, parameters=parameters, answer=answer, errors=(503,)
    )


def unsupported(summary: str, *parameters: Parameter) -> Operation:
    """Describe a route that always answers 501."""
    return Operation(
        summary=summary, parameters=parameters, answer=NEVER, errors=(501,)
    )
