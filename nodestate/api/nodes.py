"""Nodes and node pools as operators see them."""

import json
from functools import partial
from typing import Final

from msgspec.structs import replace

from nodestate.acl.policies import POOL_DELETE, POOL_READ, POOL_WRITE, Capability
from nodestate.api import jobs, request, views
from nodestate.api.call import (
    NAME_CHARACTERS_MAX,
    HttpCall,
    begin_read,
    filter_of,
    index_line,
    list_by_name,
    read,
    read_headers,
    read_list,
    select_page,
    text_reply,
    written,
)
from nodestate.api.fields import FIELDS, NodeFields
from nodestate.api.lists import Selection
from nodestate.api.replies import Reply
from nodestate.api.route import (
    DELETES,
    NAMESPACES,
    NOTHING,
    READS,
    WITH_META,
    WRITES,
    Operation,
    Parameter,
    Route,
    flag,
    integer,
    list_of,
    read_of,
    write_of,
)
from nodestate.api.shapes import (
    describe_pool,
    describe_update,
    encode,
    encode_node,
    encode_stub,
)
from nodestate.calls.agents import eligibility_of
from nodestate.calls.authorization import authorize_if
from nodestate.calls.decoding import META_BYTES_MAX, misfit_text
from nodestate.calls.options import ReadOptions, parse_boolean
from nodestate.calls.permissions import (
    ANY_TOKEN,
    NAMESPACE_READ_JOB,
    NODE_POOL_DELETE,
    NODE_POOL_WRITE,
    NODE_READ,
    NODE_READ_OR_AGENT,
    NODE_WRITE,
    NODE_WRITE_OR_OWN_AGENT,
)
from nodestate.calls.problems import Problem, ProblemError
from nodestate.errors import PermissionDeniedError, RequestError
from nodestate.fsm.state import NODE_POOLS, NODES
from nodestate.model.command import (
    AGENT_PREFIX,
    DeleteNodePools,
    EvaluateNode,
    PurgeNodes,
    ReleaseHold,
    SetDrain,
    SetEligibility,
    SetHold,
    UpsertNodePools,
)
from nodestate.model.node import (
    ALL_POOLS,
    ELIGIBLE,
    INELIGIBLE,
    POOL_DESCRIPTION_MAX,
    DrainStrategy,
    Node,
    NodeKey,
    NodePool,
    is_pool_name,
)
from nodestate.model.node_id import node_key, node_key_prefix
from nodestate.model.outcome import NODE_CHANGED, NODE_NOT_FOUND, NODE_POOL_NOT_FOUND
from nodestate.query.paging import parse_token
from nodestate.watch import record_key
from nodestate.wire.nodes import (
    REASON_CHARACTERS_MAX,
    DrainSent,
    DrainSpec,
    EligibilitySent,
    FullNode,
    NodeStub,
    NodeUpdated,
    NodeWritten,
    PoolSchedulerSent,
    PoolSent,
    PoolShown,
    PurgeSent,
)
from nodestate.wire.work import JobStub

INVALID_ENABLE: Final = "invalid enable value"
NODE_EVENT_SET: Final = "node event must not be set"
FORCED_DEADLINE_NS: Final = -1_000_000_000
"""The deadline of `?enable=true`, the old form of a drain request: at once."""
WORD_SHOWN_MAX: Final = 64

# Reading one


async def read_node(call: HttpCall) -> Reply:
    """Answer `GET /v1/node/:id`."""
    options = await begin_read(call)
    key = call.node_key()
    if options.index:
        await read(
            call,
            options,
            lambda state: state.record_index(NODES, state.node(key)),
            record_key(NODES, key),
        )
    state = call.services.view.state()
    node = state.nodes.get(key)
    headers = read_headers(call, options, state.record_index(NODES, node))
    if node is None:
        return text_reply(404, NODE_NOT_FOUND, headers)
    body = call.services.nodes.body(key, lambda: encode_node(node), node)
    return call.encoded(body, headers=headers)


# Reading all


async def list_nodes(call: HttpCall) -> Reply:
    """Answer `GET /v1/nodes`."""
    options, query = await begin_read(call), call.query
    if call.asks_for_all():
        return await read_list(call, options, views.NODES, Selection())
    prefix = node_key_prefix(query.get("prefix", ""))
    wanted = filter_of(query.get("filter", ""), Node)
    selection = select_page(
        query,
        prefix=prefix,
        token=parse_token(query.get("next_token", "")),
        is_wanted=None if wanted is None else wanted.matches,
    )
    shows_resources = request.read_field_flag(query, "resources")
    shows_os = request.read_field_flag(query, "os")
    if query.get("fields", ""):
        return await _list_fields(call, options, selection, NodeFields(query["fields"]))
    encode = None
    if shows_resources or shows_os:
        encode = partial(
            encode_stub, shows_resources=shows_resources, shows_os=shows_os
        )
    return await read_list(call, options, views.NODES, selection, encode=encode)


async def _list_fields(
    call: HttpCall, options: ReadOptions, selection: Selection, fields: NodeFields
) -> Reply:
    if not fields.has_allocated:
        return await read_list(
            call, options, views.NODES, selection, encode=fields.encode
        )
    if (is_wanted := selection.is_wanted) is not None:
        selection = replace(selection, is_wanted=lambda row: is_wanted(row.node))
    return await read_list(
        call,
        options,
        views.NODES_WITH_USAGE,
        selection,
        encode=lambda row: fields.encode(*row),
    )


# Writing


def reason_for(call: HttpCall, reason: str) -> str:
    """Return the body's reason, or else the header's; call after `prepare_write`."""
    if len(reason) > REASON_CHARACTERS_MAX:
        expected = f"at most {REASON_CHARACTERS_MAX} (REASON_CHARACTERS_MAX)"
        raise RequestError(misfit_text("Reason", f"{len(reason)} characters", expected))
    return reason or call.reason


async def evaluate_node(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/evaluate`; whatever the body says."""
    await call.prepare_write()
    services = call.services
    command = EvaluateNode(
        key=call.node_key(),
        at_ns=services.clock.now_ns(),
        seed=services.ids.new_seed(),
    )
    accepted = await call.propose(command)
    written = NodeWritten(
        eval_create_index=accepted.eval_create_index,
        eval_ids=accepted.eval_ids or None,
        index=accepted.index,
        leader_rpc_addr=services.leader_address(),
        num_nodes=accepted.node_count,
        scheduling_eligibility=eligibility_of(services.view.state(), command.key),
        servers=services.servers_listed(),
    )
    return call.json(written, headers=index_line(accepted.index))


async def purge_node(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/purge`; as in Nomad, a body without a reason is ignored."""
    body = await call.body()
    has_reason = b'"reason"' in body.lower()
    reason = call.parsed(body, PurgeSent).reason if has_reason else ""
    # What is ignored does not make it another request under an idempotency key.
    call.stand_for(reason.encode())
    await call.prepare_write()
    command = PurgeNodes(
        keys=(call.node_key(),),
        reason=reason_for(call, reason),
        cas_index=request.read_cas(call.query),
        at_ns=call.services.clock.now_ns(),
        seed=call.services.ids.new_seed(),
    )
    try:
        accepted = await call.propose(command)
    except ProblemError as error:
        return _conflict(call, error)
    written = NodeWritten(
        eval_create_index=accepted.eval_create_index,
        eval_ids=accepted.eval_ids or None,
        index=accepted.index,
        node_modify_index=accepted.node_modify_index,
    )
    return call.json(written, headers=index_line(accepted.index))


async def drain_node(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/drain`."""
    sent = _drain_by_parameter(call.query.get("enable", ""))
    if sent is None:
        sent = await call.decoded(DrainSent)
    meta_byte_count = len(encode(sent.meta))
    if meta_byte_count > META_BYTES_MAX:
        expected = f"at most {META_BYTES_MAX} (META_BYTES_MAX)"
        raise RequestError(misfit_text("Meta", f"{meta_byte_count} bytes", expected))
    await call.prepare_write()
    key = call.node_key()
    if sent.node_id:
        _check_same_node(sent.node_id, key)
    spec = sent.drain_spec
    if spec is None and call.is_agents_change():
        # It takes its node out of service, and does not bring it back: the drain that it
        # would end may be an operator's.
        raise PermissionDeniedError(NODE_WRITE.name)
    # No warning for `MarkEligible` beside a drain: the command lines always send both.
    command = SetDrain(
        key=key,
        strategy=None
        if spec is None
        else DrainStrategy(
            deadline=spec.deadline, ignore_system_jobs=spec.ignore_system_jobs
        ),
        mark_eligible=sent.mark_eligible,
        accessor_id=_accessor_text(call),
        meta=sent.meta,
        reason=reason_for(call, sent.reason),
        cas_index=request.read_cas(call.query),
        at_ns=call.services.clock.now_ns(),
        seed=call.services.ids.new_seed(),
    )
    return await write_node(call, command)


def _accessor_text(call: HttpCall) -> str:
    """Return who drains, as `LastDrain` has it."""
    accessor_id = call.identity().token.accessor_id
    is_agent = accessor_id.startswith(AGENT_PREFIX)
    return accessor_id if is_agent else f"token:{accessor_id}"


def _drain_by_parameter(text: str) -> DrainSent | None:
    """Return the drain that `?enable=` asks for in place of a body; `None` without it."""
    if not text:
        return None
    is_enabled = parse_boolean(text)
    if is_enabled is None:
        raise RequestError(INVALID_ENABLE)
    if is_enabled:
        return DrainSent(drain_spec=DrainSpec(deadline=FORCED_DEADLINE_NS))
    return DrainSent(mark_eligible=True)


async def set_eligibility(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/eligibility`."""
    sent = await call.decoded(EligibilitySent)
    await call.prepare_write()
    call.check_id_given()
    if sent.node_event is not None:
        raise RequestError(NODE_EVENT_SET)
    if sent.eligibility not in {ELIGIBLE, INELIGIBLE}:
        word = json.dumps(sent.eligibility[:WORD_SHOWN_MAX], ensure_ascii=False)
        raise RequestError(f"invalid scheduling eligibility {word}")
    key = call.node_key()
    if sent.node_id:
        _check_same_node(sent.node_id, key)
    command = SetEligibility(
        key=key,
        eligibility=sent.eligibility,
        reason=reason_for(call, sent.reason),
        cas_index=request.read_cas(call.query),
        at_ns=call.services.clock.now_ns(),
        seed=call.services.ids.new_seed(),
    )
    return await write_node(call, command)


def _check_same_node(sent_id: str, key: NodeKey) -> None:
    """Refuse a body that names another node than the path: the path was permitted."""
    try:
        is_same = node_key(sent_id) == key
    except RequestError:
        is_same = False
    if not is_same:
        raise RequestError("NodeID in the body is not the node in the path")


async def write_node(
    call: HttpCall, command: SetDrain | SetEligibility | SetHold | ReleaseHold
) -> Reply:
    """Propose a change of the node in the path, and answer."""
    try:
        accepted = await call.propose(command)
    except ProblemError as error:
        return _conflict(call, error)
    return call.json(describe_update(accepted), headers=index_line(accepted.index))


def _conflict(call: HttpCall, error: ProblemError) -> Reply:
    """Answer a write whose `cas` failed with the node as it is now; raise any other error."""
    node = call.services.view.state().node(call.node_key())
    if error.problem.text != NODE_CHANGED or node is None:
        raise error
    headers = index_line(node.modify_index) + b"X-Nodestate-Outcome: none\r\n"
    return call.encoded(encode_node(node), headers=headers, status=409)


def unless_changed(operation: Operation) -> Operation:
    """Describe a write of a node that takes `cas`."""
    cas = Parameter(
        "cas",
        "Only if the node's `ModifyIndex` is this. Else 409 with the node as it is now.",
        integer(minimum=0),
    )
    return replace(
        operation, parameters=(*operation.parameters, cas), conflict=FullNode
    )


# Node pools: listed, read, written, deleted, and what is in one.
#
# Who may do what is a matter of each pool's name, so it is asked here and not by the need.

OTHER_POOL: Final = "Node pool name does not match request path"
NAME_RULE: Final = "must be 1 to 128 letters, digits, '-' and '_'"
NO_SCHEDULER: Final = (
    "SchedulerConfiguration is not supported: all pools are scheduled alike"
)


# Read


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


# What is in one


async def list_pool_nodes(call: HttpCall) -> Reply:
    """Answer `GET /v1/node/pool/:name/nodes`: the list of nodes, of this pool alone."""
    await _check_there(call)
    if call.id_text != ALL_POOLS:
        asked = call.query.get("filter", "")
        # What is no expression by itself must not become one between the brackets.
        filter_of(asked, Node)
        wanted = f"NodePool == {json.dumps(call.id_text)}"
        both = f"({asked}) and {wanted}" if asked else wanted
        call.query = {**call.query, "filter": both}
    return await list_nodes(call)


async def list_pool_jobs(call: HttpCall) -> Reply:
    """Answer `GET /v1/node/pool/:name/jobs`: the list of jobs that name this pool."""
    await _check_there(call)
    return await jobs.list_jobs_of_pool(call, call.id_text)


async def _check_there(call: HttpCall) -> None:
    """Refuse unless the pool exists and the caller may read it."""
    await _permit(call, call.id_text, POOL_READ)
    await begin_read(call)
    if call.services.view.state().node_pool(call.id_text) is None:
        raise ProblemError(Problem(404, NODE_POOL_NOT_FOUND))


# Written


async def write_pool(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/pools` and `PUT /v1/node/pool/:name`."""
    sent = await call.decoded(PoolSent)
    await call.prepare_write()
    if call.id_text and sent.name != call.id_text:
        raise RequestError(OTHER_POOL)
    await _permit(call, sent.name, POOL_WRITE)
    command = UpsertNodePools(
        at_ns=call.services.clock.now_ns(), pools=(_checked(sent),)
    )
    return written((await call.propose(command)).index)


def _checked(sent: PoolSent) -> NodePool:
    """Validate a pool that was sent, and return its record."""
    if not is_pool_name(sent.name):
        raise RequestError(f"invalid node pool {_quoted(sent.name)}: {NAME_RULE}")
    if len(sent.description) > POOL_DESCRIPTION_MAX:
        raise RequestError(
            f"invalid node pool {_quoted(sent.name)}: "
            f"description longer than {POOL_DESCRIPTION_MAX}"
        )
    if len(encode(sent.meta)) > META_BYTES_MAX:
        raise RequestError(
            f"invalid node pool {_quoted(sent.name)}: Meta of more than "
            f"{META_BYTES_MAX} bytes"
        )
    if sent.scheduler_configuration not in (None, PoolSchedulerSent()):
        raise ProblemError(Problem(501, NO_SCHEDULER))
    return NodePool(name=sent.name, description=sent.description, meta=sent.meta)


def _quoted(name: str) -> str:
    return json.dumps(name[:NAME_CHARACTERS_MAX])


async def delete_pool(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/node/pool/:name`."""
    await call.prepare_write()
    name = call.id_text
    await _permit(call, name, POOL_DELETE)
    if not is_pool_name(name):
        raise ProblemError(Problem(404, NODE_POOL_NOT_FOUND))
    command = DeleteNodePools(at_ns=call.services.clock.now_ns(), names=(name,))
    return written((await call.propose(command)).index)


async def _permit(call: HttpCall, name: str, capability: Capability) -> None:
    """Require a capability on the pool, now and whenever the request is checked again."""

    def check(asking: HttpCall) -> None:
        if not asking.identity().permissions.allows_node_pool(name, capability):
            raise PermissionDeniedError(f"node pool:{capability}")

    await authorize_if(call, check)


NODE_DETAILS: Final = (
    flag("resources", "Show the resources of each node too."),
    flag("os", "Show the operating system of each node too."),
    FIELDS,
)

ROUTES: Final = (
    Route(
        READS,
        "/v1/nodes",
        "nodes.list",
        list_nodes,
        NODE_READ,
        list_of("List nodes", list[NodeStub], *NODE_DETAILS),
    ),
    Route(
        READS,
        "/v1/node/:id",
        "node.read",
        read_node,
        NODE_READ_OR_AGENT,
        read_of("Read a node", FullNode),
    ),
    Route(
        WRITES,
        "/v1/node/:id/evaluate",
        "node.evaluate",
        evaluate_node,
        NODE_WRITE,
        write_of("Create evaluations for a node's jobs", NodeWritten),
    ),
    Route(
        WRITES,
        "/v1/node/:id/drain",
        "node.drain",
        drain_node,
        NODE_WRITE_OR_OWN_AGENT,
        unless_changed(
            write_of(
                "Start, change or stop a drain",
                NodeUpdated,
                flag(
                    "enable", "Legacy form: start or stop a drain, and ignore the body."
                ),
                body=DrainSent,
                is_body_required=False,
            )
        ),
    ),
    Route(
        WRITES,
        "/v1/node/:id/purge",
        "node.purge",
        purge_node,
        NODE_WRITE,
        unless_changed(
            write_of(
                "Purge a node", NodeWritten, body=PurgeSent, is_body_required=False
            )
        ),
    ),
    Route(
        WRITES,
        "/v1/node/:id/eligibility",
        "node.eligibility",
        set_eligibility,
        NODE_WRITE,
        unless_changed(
            write_of(
                "Open or close a node for placements", NodeUpdated, body=EligibilitySent
            )
        ),
    ),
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
        write_of("Write a node pool", NOTHING, body=PoolSent),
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
        write_of("Write this node pool", NOTHING, body=PoolSent),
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
        list_of(
            "List the nodes of a pool", list[NodeStub], *NODE_DETAILS, errors=(404,)
        ),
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
    ),
)
