"""Endpoints that list, read, write and delete node pools, and list a pool's nodes and jobs.

A permission on a pool depends on the pool's name. So the handlers check it, in addition to the
general permission in each route's row.
"""

import json
from functools import partial
from typing import Final

from nodestate.acl.policies import POOL_DELETE, POOL_READ, POOL_WRITE, Capability
from nodestate.errors import PermissionDeniedError, RequestError
from nodestate.fsm.state import NODE_POOLS, State
from nodestate.model.command import DeleteNodePools, UpsertNodePools
from nodestate.model.node import (
    ALL_POOLS,
    POOL_DESCRIPTION_MAX,
    NodePool,
    is_pool_name,
)
from nodestate.model.outcome import NODE_POOL_NOT_FOUND
from nodestate.model.text import excerpt
from nodestate.server.api import views
from nodestate.server.api.call import (
    NAME_CHARACTERS_MAX,
    HttpCall,
    begin_read,
    filter_of,
    list_by_name,
    read,
    text_reply,
    written,
)
from nodestate.server.api.endpoints.jobs.reads import list_jobs, load_jobs
from nodestate.server.api.endpoints.nodes import list_nodes, list_of_nodes, load_nodes
from nodestate.server.api.past import PastState
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import (
    DELETES,
    NAMESPACES,
    NOTHING,
    READS,
    WITH_META,
    WRITES,
    Route,
    list_of,
    read_of,
    write_of,
)
from nodestate.server.api.shapes import describe_pool, encode
from nodestate.server.calls.authorization import authorize_if
from nodestate.server.calls.permissions import (
    ANY_TOKEN,
    NAMESPACE_READ_JOB,
    NODE_POOL_DELETE,
    NODE_POOL_WRITE,
    NODE_READ,
)
from nodestate.watches.watch import record_key
from nodestate.wire.node_shapes import FilteredNode
from nodestate.wire.nodes import PoolSchedulerSent, PoolSent, PoolShown
from nodestate.wire.problems import Problem, ProblemError
from nodestate.wire.sizes import META_BYTES_MAX
from nodestate.wire.work import JobStub

OTHER_POOL: Final = "Node pool name does not match request path"
NAME_RULE: Final = "must be 1 to 128 letters, digits, '-' and '_'"
NO_SCHEDULER: Final = (
    "SchedulerConfiguration is not supported: all pools are scheduled alike"
)


# Reading a pool


async def read_pool(call: HttpCall) -> Reply:
    """Answer `GET /v1/node/pool/:name`."""
    name = call.id_text
    await _permit(call, name, POOL_READ)
    options = await begin_read(call)
    state, headers = await read(
        call,
        options,
        lambda state: state.record_index(NODE_POOLS, state.node_pool(name)),
        record_key(NODE_POOLS, name),
    )
    pool = state.node_pool(name)
    if pool is None:
        return text_reply(404, NODE_POOL_NOT_FOUND, headers)
    return call.json(describe_pool(pool), headers=headers)


# Listing a pool's nodes and jobs


async def list_pool_nodes(call: HttpCall) -> Reply:
    """Answer `GET /v1/node/pool/:name/nodes`: the node list, filtered to this pool."""
    await _require_readable_pool(call)
    if call.id_text != ALL_POOLS:
        asked = call.query.get("filter", "")
        # Parse the caller's filter alone first. An invalid one such as `a) or (b` would become
        # valid between the parentheses below, and escape the condition on the pool.
        filter_of(asked, FilteredNode)
        wanted = f"NodePool == {json.dumps(call.id_text)}"
        both = f"({asked}) and {wanted}" if asked else wanted
        call.query = {**call.query, "filter": both}
    return await list_nodes(call)


async def list_pool_jobs(call: HttpCall) -> Reply:
    """Answer `GET /v1/node/pool/:name/jobs`: the list of jobs that name this pool."""
    await _require_readable_pool(call)
    return await list_jobs(call, call.id_text)


async def _require_readable_pool(call: HttpCall) -> None:
    """Refuse unless the pool exists and the caller may read it."""
    await _permit(call, call.id_text, POOL_READ)
    await begin_read(call)
    if call.backend.view.state().node_pool(call.id_text) is None:
        raise ProblemError(Problem(404, NODE_POOL_NOT_FOUND))


# Writing


async def write_pool(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/pools` and `PUT /v1/node/pool/:name`."""
    sent = call.decoded(PoolSent)
    await call.prepare_write()
    if call.id_text and sent.name != call.id_text:
        raise RequestError(OTHER_POOL)
    await _permit(call, sent.name, POOL_WRITE)
    command = UpsertNodePools(
        at_ns=call.backend.clock.now_ns(), pools=(_checked(sent),)
    )
    return written((await call.propose(command)).index)


def _checked(sent: PoolSent) -> NodePool:
    """Return the record of a pool that was sent; `RequestError` if the pool is invalid.

    A scheduler configuration that sets anything raises `ProblemError` with status 501.
    """
    invalid = f"invalid node pool {excerpt(sent.name, NAME_CHARACTERS_MAX)}"
    if not is_pool_name(sent.name):
        raise RequestError(f"{invalid}: {NAME_RULE}")
    if len(sent.description) > POOL_DESCRIPTION_MAX:
        raise RequestError(f"{invalid}: description longer than {POOL_DESCRIPTION_MAX}")
    if len(encode(sent.meta)) > META_BYTES_MAX:
        raise RequestError(f"{invalid}: Meta of more than {META_BYTES_MAX} bytes")
    if sent.scheduler_configuration not in (None, PoolSchedulerSent()):
        raise ProblemError(Problem(501, NO_SCHEDULER))
    return NodePool(name=sent.name, description=sent.description, meta=sent.meta)


async def delete_pool(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/node/pool/:name`."""
    await call.prepare_write()
    name = call.id_text
    await _permit(call, name, POOL_DELETE)
    if not is_pool_name(name):
        raise ProblemError(Problem(404, NODE_POOL_NOT_FOUND))
    command = DeleteNodePools(at_ns=call.backend.clock.now_ns(), names=(name,))
    return written((await call.propose(command)).index)


async def _permit(call: HttpCall, name: str, capability: Capability) -> None:
    """Require a capability on the pool, now and whenever the request is checked again."""

    def check(asking: HttpCall) -> None:
        if not asking.identity().permissions.allows_node_pool(name, capability):
            raise PermissionDeniedError(f"node pool:{capability}")

    await authorize_if(call, check)


# What a read of the past loads


async def _load_pool_nodes(call: HttpCall, past: PastState) -> None:
    await past.load(State.node_pools)
    await load_nodes(call, past)


async def _load_pool_jobs(call: HttpCall, past: PastState) -> None:
    await past.load(State.node_pools)
    await load_jobs(call, past)


ROUTES: Final = (
    Route(
        READS,
        "/v1/node/pools",
        "node_pools.list",
        partial(list_by_name, views.NODE_POOLS),
        ANY_TOKEN,
        list_of("List node pools", list[PoolShown]),
    ),
    Route(
        WRITES,
        "/v1/node/pools",
        "node_pools.write",
        write_pool,
        NODE_POOL_WRITE,
        write_of("Write a node pool", NOTHING, body=PoolSent, errors=(501,)),
    ),
    Route(
        READS,
        "/v1/node/pool/:id",
        "node_pool.read",
        read_pool,
        ANY_TOKEN,
        read_of("Read a node pool", PoolShown),
        missing_id=NODE_POOL_NOT_FOUND,
        missing_status=404,
    ),
    Route(
        WRITES,
        "/v1/node/pool/:id",
        "node_pool.write",
        write_pool,
        NODE_POOL_WRITE,
        write_of("Write this node pool", NOTHING, body=PoolSent, errors=(501,)),
    ),
    Route(
        DELETES,
        "/v1/node/pool/:id",
        "node_pool.delete",
        delete_pool,
        NODE_POOL_DELETE,
        write_of("Delete a node pool", NOTHING),
    ),
    Route(
        READS,
        "/v1/node/pool/:id/nodes",
        "node_pool.nodes",
        list_pool_nodes,
        NODE_READ,
        list_of_nodes("List the nodes of a pool", errors=(404,)),
        load=_load_pool_nodes,
    ),
    Route(
        READS,
        "/v1/node/pool/:id/jobs",
        "node_pool.jobs",
        list_pool_jobs,
        NAMESPACE_READ_JOB,
        list_of(
            "List the jobs of a pool",
            list[JobStub],
            NAMESPACES,
            WITH_META,
            errors=(404,),
        ),
        load=_load_pool_jobs,
    ),
)
