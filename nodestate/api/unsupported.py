"""Unsupported endpoints of Nomad, answered so that its tools go on.

Lists of what is not here, such as deployments and services, are empty. Servers reach no
agent of a node: to what only an agent knows the answer is Nomad's for one that is not
connected.
"""

from typing import Final

from nodestate.acl.policies import READ_JOB
from nodestate.api import call as api_call
from nodestate.api.call import Call, text_reply
from nodestate.api.openapi import (
    NEVER,
    READS,
    WRITES,
    Operation,
    Parameter,
    Route,
    ask_agent,
    read_of,
)
from nodestate.api.problems import no_such_path
from nodestate.api.replies import Reply
from nodestate.calls.permissions import (
    ALLOCATION_READ,
    ANY_TOKEN,
    DEPLOYMENT_CHANGE,
    NAMESPACE_READ_JOB,
    NODE_READ,
    NODE_WRITE,
)
from nodestate.calls.problems import Problem, ProblemError
from nodestate.calls.waiting import wait_until_fresh, wait_until_past
from nodestate.errors import RequestError
from nodestate.model.node_id import KEY_LENGTH, hyphenated, record_id, typed_digits
from nodestate.watch import table_key

DEPLOYMENT: Final = "deployment"
ITS_ALLOCATIONS: Final = "allocations"
DEPLOYMENT_NOT_FOUND: Final = "deployment not found"
INDEX: Final = 1
"""That of a table in which nothing was ever written; 0 would make a waiting client spin."""
_NOTHING: Final = table_key("absent")


async def list_nothing(call: Call) -> Reply:
    """Answer a list of something that is not supported: it is empty."""
    return call.encoded(b"[]", headers=await _wait_for_nothing(call))


async def read_deployment(call: Call) -> Reply:
    """Answer `GET /v1/deployment/:id`, and what is asked about one."""
    what, slash, id_text = call.id_text.rpartition("/")
    record_id(id_text, DEPLOYMENT)
    if slash and what != ITS_ALLOCATIONS:
        raise ProblemError(no_such_path(call.request.path))
    headers = await _wait_for_nothing(call)
    if slash:
        return call.encoded(b"[]", headers=headers)
    return text_reply(404, DEPLOYMENT_NOT_FOUND, headers)


async def change_deployment(call: Call) -> Reply:
    """Answer whatever would change a deployment: its id comes last."""
    record_id(call.id_text.rpartition("/")[2], DEPLOYMENT)
    raise ProblemError(Problem(404, DEPLOYMENT_NOT_FOUND))


async def _wait_for_nothing(call: Call) -> bytes:
    """Return the headers of an answer; a read that waits for a change waits in full."""
    options = call.read_options()
    await wait_until_fresh(call, options)
    if options.index:
        await wait_until_past(call, options, _NOTHING, lambda _: INDEX)
    return api_call.read_headers(call, options, INDEX)


# What only the agent of a node could answer

SHOWN_MAX: Final = 128
NO_PATH: Final = "No path to node"
NO_NODE_NAMED: Final = "No local Node and node_id not provided"
MISSING_ID: Final = "missing allocation ID"
ABOUT_ALLOCATIONS: Final = frozenset(
    {"checks", "exec", "gc", "pause", "restart", "signal", "snapshot", "stats"}
)
ABOUT_FILES: Final = frozenset({"cat", "logs", "ls", "readat", "stat", "stream"})


async def ask_node(call: Call) -> Reply:
    """Answer what is asked about a node, which a parameter names."""
    options = call.read_options()
    named = call.query.get("node_id", "")
    if not named:
        raise RequestError(NO_NODE_NAMED)
    await wait_until_fresh(call, options)
    state = call.services.view.state()
    is_known = _key(named) in state.nodes
    text = NO_PATH if is_known else f'Unknown node "{named[:SHOWN_MAX]}"'
    raise ProblemError(Problem(404, text))


async def ask_allocation(call: Call) -> Reply:
    """Answer what is asked about an allocation: its id comes first, then what."""
    id_text, _, what = call.id_text.partition("/")
    return await _ask(call, id_text, what, ABOUT_ALLOCATIONS)


async def ask_files(call: Call) -> Reply:
    """Answer what is asked about the files of an allocation: here its id comes last."""
    what, _, id_text = call.id_text.partition("/")
    return await _ask(call, id_text, what, ABOUT_FILES)


async def _ask(call: Call, id_text: str, what: str, words: frozenset[str]) -> Reply:
    """Say that nobody can tell; one that the caller may not see is as if not there."""
    if what not in words:
        raise ProblemError(no_such_path(call.request.path))
    if not id_text:
        raise RequestError(MISSING_ID)
    options = call.read_options()
    await wait_until_fresh(call, options)
    state = call.services.view.state()
    known = state.allocations.get(hyphenated(_key(id_text)))
    is_seen = known is not None and call.may(READ_JOB, known.namespace)
    text = NO_PATH if is_seen else f'Unknown allocation "{id_text[:SHOWN_MAX]}"'
    raise ProblemError(Problem(404, text))


def _key(text: str) -> str:
    """Return the digits of a whole id, nothing of what is none."""
    digits = typed_digits(text) or ""
    return digits if len(digits) == KEY_LENGTH else ""


NODE_ID: Final = Parameter("node_id", "The node that is meant.", is_required=True)

_LISTS: Final = (
    ("/v1/deployments", "deployments.list", NAMESPACE_READ_JOB, "deployments"),
    ("/v1/job/*id/services", "job.services", NAMESPACE_READ_JOB, "services of a job"),
    (
        "/v1/allocation/:id/services",
        "allocation.services",
        ALLOCATION_READ,
        "services of an allocation",
    ),
    ("/v1/volumes", "volumes.list", NAMESPACE_READ_JOB, "volumes"),
    ("/v1/plugins", "plugins.list", ANY_TOKEN, "plugins"),
    ("/v1/services", "services.list", ANY_TOKEN, "services"),
    ("/v1/vars", "variables.list", ANY_TOKEN, "variables"),
    ("/v1/scaling/policies", "scaling_policies.list", ANY_TOKEN, "scaling policies"),
)

ROUTES: Final = (
    *(
        Route(
            READS,
            path,
            name,
            list_nothing,
            need,
            read_of(f"List no {what}", list[None]),
        )
        for path, name, need, what in _LISTS
    ),
    Route(
        READS,
        "/v1/service/:id",
        "service.read",
        list_nothing,
        NAMESPACE_READ_JOB,
        read_of("List no instances of a service", list[None]),
        missing_id="missing service name",
    ),
    Route(
        READS,
        "/v1/deployment/*id",
        "deployment.read",
        read_deployment,
        NAMESPACE_READ_JOB,
        read_of("Find no deployment, and none of its allocations", list[None]),
    ),
    Route(
        WRITES,
        "/v1/deployment/*id",
        "deployment.write",
        change_deployment,
        DEPLOYMENT_CHANGE,
        Operation(summary="Find no deployment to change", answer=NEVER, errors=(404,)),
    ),
    Route(
        READS,
        "/v1/client/stats",
        "client.stats",
        ask_node,
        NODE_READ,
        ask_agent("Reach no node for its use of resources", NODE_ID),
    ),
    Route(
        READS,
        "/v1/client/gc",
        "client.gc",
        ask_node,
        NODE_WRITE,
        ask_agent("Reach no node to collect its garbage", NODE_ID),
    ),
    Route(
        READS,
        "/v1/client/metadata",
        "client.metadata",
        ask_node,
        NODE_READ,
        ask_agent("Reach no node for its metadata", NODE_ID),
    ),
    Route(
        READS,
        "/v1/client/allocation/*id",
        "client.allocation_read",
        ask_allocation,
        ALLOCATION_READ,
        ask_agent("Reach no allocation"),
    ),
    Route(
        WRITES,
        "/v1/client/allocation/*id",
        "client.allocation_write",
        ask_allocation,
        ALLOCATION_READ,
        ask_agent("Reach no allocation to change it"),
    ),
    Route(
        READS,
        "/v1/client/fs/*id",
        "client.fs",
        ask_files,
        ALLOCATION_READ,
        ask_agent("Reach no allocation for its files"),
        missing_id="missing allocation ID",
    ),
)
