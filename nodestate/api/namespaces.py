"""Namespaces are implicit: `default`, and every one that a job is in.

They cannot be created, changed or deleted.
"""

from typing import Final

from nodestate.api.call import (
    HttpCall,
    begin_read,
    read,
    text_reply,
)
from nodestate.api.jobs import jobs_index, namespaces_of
from nodestate.api.replies import Reply
from nodestate.api.route import (
    DELETES,
    READS,
    WRITES,
    Parameter,
    Route,
    read_of,
    unsupported,
)
from nodestate.calls.permissions import (
    ANY_TOKEN,
    MANAGEMENT,
)
from nodestate.calls.problems import Problem, ProblemError
from nodestate.errors import PermissionDeniedError
from nodestate.fsm.state import JOBS
from nodestate.model.job import (
    DEFAULT_NAMESPACE,
)
from nodestate.watch import table_key
from nodestate.wire.work import (
    Namespace,
)

NAMESPACE_NOT_FOUND: Final = "Namespace not found"
ANYTHING: Final = "anything in the namespace"
DESCRIPTION: Final = "Default shared namespace"
CANNOT_WRITE: Final = (
    "namespaces are not written: one is there as soon as a job names it, and gone with "
    "the last job in it"
)


async def list_namespaces(call: HttpCall) -> Reply:
    """Answer `GET /v1/namespaces`: those in which the caller may do anything."""
    options = await begin_read(call)
    state, headers = await read(call, options, jobs_index, table_key(JOBS))
    prefix = call.query.get("prefix", "")
    permissions = call.identity().permissions
    listed = [
        _describe(name, index)
        for name, index in namespaces_of(state).items()
        if name.startswith(prefix) and permissions.allows_any_in_namespace(name)
    ]
    return call.json(listed, headers=headers)


async def read_namespace(call: HttpCall) -> Reply:
    """Answer `GET /v1/namespace/:name`."""
    options = await begin_read(call)
    state, headers = await read(call, options, jobs_index, table_key(JOBS))
    name = call.id_text
    if not call.identity().permissions.allows_any_in_namespace(name):
        raise PermissionDeniedError(ANYTHING)
    index = namespaces_of(state).get(name)
    if index is None:
        return text_reply(404, NAMESPACE_NOT_FOUND, headers)
    return call.json(_describe(name, index), headers=headers)


async def refuse_write(_: HttpCall) -> Reply:
    """Answer every write of a namespace."""
    raise ProblemError(Problem(501, CANNOT_WRITE))


def _describe(name: str, index: int) -> Namespace:
    return Namespace(
        name=name,
        description=DESCRIPTION if name == DEFAULT_NAMESPACE else "",
        create_index=index,
        modify_index=index,
    )


NAME_PREFIX: Final = Parameter("prefix", "Only names with this prefix.")

ROUTES: Final = (
    Route(
        READS,
        "/v1/namespaces",
        "namespaces.list",
        list_namespaces,
        ANY_TOKEN,
        read_of("List namespaces", list[Namespace], NAME_PREFIX),
    ),
    Route(
        WRITES,
        "/v1/namespace",
        "namespace.create",
        refuse_write,
        MANAGEMENT,
        unsupported("Create a namespace (unsupported)"),
    ),
    Route(
        READS,
        "/v1/namespace/:id",
        "namespace.read",
        read_namespace,
        ANY_TOKEN,
        read_of("Read a namespace", Namespace),
        missing_id="missing namespace name",
    ),
    Route(
        WRITES,
        "/v1/namespace/:id",
        "namespace.write",
        refuse_write,
        MANAGEMENT,
        unsupported("Update a namespace (unsupported)"),
    ),
    Route(
        DELETES,
        "/v1/namespace/:id",
        "namespace.delete",
        refuse_write,
        MANAGEMENT,
        unsupported("Delete a namespace (unsupported)"),
    ),
)
