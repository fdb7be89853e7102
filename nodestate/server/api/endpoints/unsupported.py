"""Serves endpoints of Nomad's features that nodestate lacks, such as volumes and the licence.

Lists of such things are empty rather than an error, so that Nomad's tools work.
"""

from typing import Final

from nodestate.server.api import call as api_call
from nodestate.server.api.call import HttpCall
from nodestate.server.api.replies import Body, Reply
from nodestate.server.api.route import (
    NO_CONTENT,
    READS,
    WRITES,
    Operation,
    Route,
    read_of,
    unsupported,
)
from nodestate.server.calls.permissions import (
    ANY_TOKEN,
    MANAGEMENT,
    NAMESPACE_READ_JOB,
    OPEN,
)
from nodestate.server.calls.waiting import wait_until_fresh, wait_until_past
from nodestate.watches.watch import table_key
from nodestate.wire.problems import Problem, ProblemError

INDEX: Final = 1
"""The index of an empty table; 0 would make a blocking client spin."""
_NOTHING: Final = table_key("absent")


async def list_nothing(call: HttpCall) -> Reply:
    """Answer with an empty list, for a kind of record that is not supported."""
    options = call.read_options()
    await wait_until_fresh(call, options)
    if options.index:
        await wait_until_past(call, options, _NOTHING, lambda _: INDEX)
    return call.encoded(b"[]", headers=api_call.read_headers(call, options, INDEX))


async def list_nothing_of_acls(call: HttpCall) -> Reply:
    api_call.check_enabled(call)
    return await list_nothing(call)


async def read_license(_: HttpCall) -> Reply:
    """Answer `GET /v1/operator/license` with 204, as Nomad's free edition does."""
    return Reply(204, b"", Body(b""))


async def write_license(_: HttpCall) -> Reply:
    raise ProblemError(Problem(501, "Nomad Enterprise only endpoint"))


async def list_job_statuses(_: HttpCall) -> Reply:
    raise ProblemError(Problem(501, "jobs/statuses is not supported: use /v1/jobs"))


_LISTS: Final = (
    ("/v1/volumes", "volumes.list", NAMESPACE_READ_JOB, "volumes"),
    ("/v1/plugins", "plugins.list", ANY_TOKEN, "plugins"),
    ("/v1/acl/auth-methods", "acl.auth_methods", OPEN, "auth methods"),
    ("/v1/acl/binding-rules", "acl.binding_rules", MANAGEMENT, "binding rules"),
)

_LIST_ROUTES: Final = tuple(
    Route(
        READS,
        path,
        name,
        list_nothing_of_acls if name.startswith("acl.") else list_nothing,
        need,
        read_of(f"List {what} (always empty)", list[None]),
    )
    for path, name, need, what in _LISTS
)
_STATUSES: Final = unsupported("List jobs with their allocations (unsupported)")

ROUTES: Final = (
    *_LIST_ROUTES,
    Route(
        READS,
        "/v1/operator/license",
        "operator.license",
        read_license,
        OPEN,
        Operation(summary="Read the licence (there is none)", answer=NO_CONTENT),
    ),
    Route(
        WRITES,
        "/v1/operator/license",
        "operator.set_license",
        write_license,
        OPEN,
        unsupported("Set the licence (unsupported)"),
    ),
    *(
        Route(methods, "/v1/jobs/statuses", name, list_job_statuses, OPEN, _STATUSES)
        for methods, name in ((READS, "jobs.statuses"), (WRITES, "jobs.statuses_of"))
    ),
)
