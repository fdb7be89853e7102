"""Serves the operators' endpoints for nodes: read, list, evaluate, purge, drain, eligibility."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final
from urllib.parse import unquote

from msgspec.structs import replace

from nodestate.errors import PermissionDeniedError, RequestError
from nodestate.fsm.drains import inherits_start_first
from nodestate.fsm.state import NODES, State
from nodestate.languages.query.paging import parse_token
from nodestate.model.command import (
    AGENT_PREFIX,
    ReleaseHold,
    SetDrain,
    SetEligibility,
    SetHold,
)
from nodestate.model.decoding import misfit_text
from nodestate.model.node import ELIGIBLE, INELIGIBLE, DrainStrategy, Node, NodeKey
from nodestate.model.node_id import node_key, node_key_prefix
from nodestate.model.outcome import NODE_CHANGED, NODE_NOT_FOUND
from nodestate.model.text import SHOWN_MAX, quoted
from nodestate.server.api import request, views
from nodestate.server.api.call import (
    HttpCall,
    begin_read,
    filter_of,
    index_line,
    read,
    read_headers,
    read_list,
    select_page,
    text_reply,
)
from nodestate.server.api.cursors import CURSOR, PARTIAL, read_since
from nodestate.server.api.endpoints import give_up
from nodestate.server.api.fields import FIELDS, NodeFields
from nodestate.server.api.lists import RecordCache, Selection
from nodestate.server.api.past import PastState
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import (
    NO_BOOL,
    READS,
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
from nodestate.server.api.shapes import (
    describe_update,
    encode,
    encode_node,
    encode_stub,
)
from nodestate.server.api.view import View
from nodestate.server.calls.agents import FORCED_DEADLINE_NS
from nodestate.server.calls.nodes import check_deadline, evaluate, purge
from nodestate.server.calls.permissions import (
    NODE_READ,
    NODE_READ_OR_AGENT,
    NODE_WRITE,
    NODE_WRITE_OR_OWN_AGENT,
)
from nodestate.watches.watch import record_key
from nodestate.wire.node_shapes import FilteredNode
from nodestate.wire.nodes import (
    APPLIED_KEYS,
    REASON_CHARACTERS_MAX,
    DrainSent,
    DrainSpec,
    EligibilitySent,
    FullNode,
    NodeStub,
    NodeUpdated,
    NodeWritten,
    PurgeSent,
)
from nodestate.wire.problems import ProblemError
from nodestate.wire.sizes import META_BYTES_MAX

INVALID_FIELDS: Final = f"Failed to parse node list fields: {NO_BOOL}"
INVALID_ENABLE: Final = "invalid enable value"
NODE_EVENT_SET: Final = "node event must not be set"
START_FIRST_KEPT: Final = (
    "StartFirst stays on, as in the drain under way:"
    " to stop the old allocations now, send false (-start-first=false)"
)
ENABLE_DISAGREES: Final = (
    "a body beside `enable` needs a DrainSpec that agrees with it: leave out `enable`"
)
ALL_FIELDS: Final = "*"

# Reading one node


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
    state = call.backend.view.state()
    node = state.nodes.get(key)
    headers = read_headers(call, options, state.record_index(NODES, node))
    if node is None:
        return text_reply(404, NODE_NOT_FOUND, headers)
    body = call.backend.nodes.body(key, lambda: encode_node(node), node)
    return call.encoded(body, headers=headers)


# Listing nodes


async def list_nodes(call: HttpCall) -> Reply:
    """Answer `GET /v1/nodes`."""
    options = await begin_read(call)
    query = call.query
    if call.asks_for_all():
        return await read_list(call, options, views.NODES, Selection())
    prefix = node_key_prefix(query.get("prefix", ""))
    wanted = filter_of(query.get("filter", ""), FilteredNode)
    selection = select_page(
        query,
        prefix=prefix,
        token=parse_token(query.get("next_token", "")),
        is_wanted=None if wanted is None else wanted.matches,
    )
    selection = replace(selection, filter=query.get("filter", ""))
    shows_resources = request.read_flag(query, "resources")
    shows_os = request.read_flag(query, "os")
    view: View[Any] = views.NODES
    encode: Callable[[Any], bytes] | None = None
    if query.get("fields", "") == ALL_FIELDS:
        encode = partial(_encode_in_full, call.backend.nodes)
    elif query.get("fields", ""):
        if shows_resources or shows_os:
            raise RequestError(
                "`fields` takes no `resources` or `os`: name those fields"
            )
        fields = NodeFields(query["fields"])
        is_of_now = not (options.index or query.keys() & {"since", "at", "at_index"})
        if fields.has_applied_keys and not is_of_now:
            # Applying a metadata key wakes no blocking read, and the history does not record it.
            raise RequestError(
                f"{APPLIED_KEYS} takes no `index`, `since`, `at` or `at_index`"
            )
        view, selection, encode = _with_fields(selection, fields)
    elif shows_resources or shows_os:
        encode = partial(
            encode_stub, shows_resources=shows_resources, shows_os=shows_os
        )
    if "since" in query:
        return await read_since(call, options, view, selection, encode)
    return await read_list(call, options, view, selection, encode=encode)


def _encode_in_full(cache: RecordCache[NodeKey], node: Node) -> bytes:
    return cache.body(node_key(node.id), lambda: encode_node(node), node).plain


def _with_fields(
    selection: Selection, fields: NodeFields
) -> tuple[View[Any], Selection, Callable[[Any], bytes]]:
    """Return the view, the selection and the row encoder for a list with `?fields=`.

    The encoder is also the selection's `look`, so a write counts as a change only if it changes
    one of the requested fields. `Allocated` needs the view that adds each node's usage.
    """
    if not (fields.has_allocated or fields.has_applied_keys):
        return views.NODES, replace(selection, look=fields.encode), fields.encode
    is_wanted = selection.is_wanted
    if is_wanted is not None:
        selection = replace(selection, is_wanted=lambda row: is_wanted(row.node))

    def encode(row: views.NodeRow) -> bytes:
        return fields.encode(*row)

    if fields.has_applied_keys:
        return views.NODES_WITH_APPLIED_KEYS, selection, encode
    return views.NODES_WITH_USAGE, replace(selection, look=encode), encode


# Writing


def last_segment(call: HttpCall) -> str:
    """Return the decoded last segment of the path: a hold's owner, or a condition's name."""
    path = call.request.raw_path.partition("?")[0]
    return unquote(path.rstrip("/").rpartition("/")[2])


def reason_for(call: HttpCall, reason: str) -> str:
    """Return `reason`, which came in the body; if that is empty, the reason in the header.

    Raises `RequestError` if `reason` is too long. Call this after `prepare_write`, which reads the
    header.
    """
    if len(reason) > REASON_CHARACTERS_MAX:
        expected = f"at most {REASON_CHARACTERS_MAX} (REASON_CHARACTERS_MAX)"
        raise RequestError(misfit_text("Reason", f"{len(reason)} characters", expected))
    return reason or call.reason


async def evaluate_node(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/evaluate`."""
    await call.prepare_write(catches_up=False)
    written = await evaluate(call)
    return call.json(written, headers=index_line(written.index))


async def purge_node(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/purge`."""
    sent = call.optional_body(PurgeSent)
    await call.prepare_write(catches_up=False)
    reason = reason_for(call, sent.reason)
    cas_index = request.read_cas(call.query)
    try:
        written = await purge(call, reason=reason, cas_index=cas_index)
    except ProblemError as error:
        return conflict(call, error, call.node_key())
    return call.json(written, headers=index_line(written.index))


async def drain_node(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/drain`."""
    if "enable" in call.query:
        sent = _drain_with_parameter(call)
    else:
        sent = call.decoded(DrainSent)
    _check_meta_size(sent)
    await call.prepare_write(catches_up=False)
    key = call.node_key()
    check_same_node(call, sent.node_id)
    spec = sent.drain_spec
    if spec is None and call.is_agents_change():
        # An agent may start a drain of its own node, but may not stop one: an operator may
        # have started that drain.
        raise PermissionDeniedError(NODE_WRITE.name)
    # `MarkEligible` beside a drain is no contradiction: the command lines always send both.
    command = SetDrain(
        key=key,
        strategy=strategy_of(spec),
        keeps_start_first=spec is not None and spec.keeps_start_first,
        mark_eligible=sent.mark_eligible,
        accessor_id=_accessor_text(call),
        meta=sent.meta,
        reason=reason_for(call, sent.reason),
        cas_index=request.read_cas(call.query),
        at_ns=call.backend.clock.now_ns(),
        seed=call.backend.ids.new_seed(),
    )
    return await write_node(call, command)


def strategy_of(spec: DrainSpec | None) -> DrainStrategy | None:
    """Return the strategy of a drain spec, if any; `RequestError` if it is surely a mistake."""
    if spec is None:
        return None
    if spec.start_first and spec.deadline < 0:
        raise RequestError(
            "StartFirst needs time: a negative Deadline stops all at once"
        )
    check_deadline(spec.deadline)
    return spec.strategy()


def _accessor_text(call: HttpCall) -> str:
    """Return the caller's name for `LastDrain`: `token:ACCESSOR`, or an agent's own accessor."""
    accessor_id = call.identity().token.accessor_id
    is_agent = accessor_id.startswith(AGENT_PREFIX)
    return accessor_id if is_agent else f"token:{accessor_id}"


def _check_meta_size(sent: DrainSent) -> None:
    byte_count = len(encode(sent.meta))
    if byte_count > META_BYTES_MAX:
        expected = f"at most {META_BYTES_MAX} (META_BYTES_MAX)"
        raise RequestError(misfit_text("Meta", f"{byte_count} bytes", expected))


def _drain_with_parameter(call: HttpCall) -> DrainSent:
    """Return the drain that a request with `?enable=` asks for.

    Without a body, true forces a drain at once, and false stops the drain and marks the node
    eligible. A body must say the same with its `DrainSpec`, and then gives the details.
    """
    is_enabled = request.read_flag(call.query, "enable")
    if not call.has_body() or call.sent in (None, {}):
        if is_enabled:
            return DrainSent(drain_spec=DrainSpec(deadline=FORCED_DEADLINE_NS))
        return DrainSent(mark_eligible=True)
    sent = call.decoded(DrainSent)
    starts_drain = sent.drain_spec is not None
    if "drainspec" not in map(str.lower, call.sent) or starts_drain != is_enabled:
        raise RequestError(ENABLE_DISAGREES)
    return sent


async def set_eligibility(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/eligibility`."""
    sent = call.decoded(EligibilitySent)
    await call.prepare_write(catches_up=False)
    call.check_id_given()
    if sent.node_event is not None:
        raise RequestError(NODE_EVENT_SET)
    if sent.eligibility not in {ELIGIBLE, INELIGIBLE}:
        word = quoted(sent.eligibility[:SHOWN_MAX])
        raise RequestError(f"invalid scheduling eligibility {word}")
    key = call.node_key()
    check_same_node(call, sent.node_id)
    command = SetEligibility(
        key=key,
        eligibility=sent.eligibility,
        reason=reason_for(call, sent.reason),
        cas_index=request.read_cas(call.query),
        at_ns=call.backend.clock.now_ns(),
        seed=call.backend.ids.new_seed(),
    )
    return await write_node(call, command)


def check_same_node(call: HttpCall, sent_id: str) -> None:
    """Refuse a body with a `NodeID` that is not the node in the path.

    The caller's permission was checked only for the node in the path.
    """
    if sent_id in {"", call.id_text}:
        return
    key = call.node_key()
    try:
        is_same = node_key(sent_id) == key
    except RequestError:
        is_same = False
    if not is_same:
        raise RequestError("NodeID in the body is not the node in the path")


async def write_node(
    call: HttpCall, command: SetDrain | SetEligibility | SetHold | ReleaseHold
) -> Reply:
    """Propose a change of the node in the path, and return the reply.

    If `cas` fails, the reply is a 409 with the node as it is now. Any other error of
    `Caller.propose` is raised.
    """
    try:
        accepted = await call.propose(command)
    except ProblemError as error:
        return conflict(call, error, call.node_key())
    if isinstance(command, SetDrain | SetHold):
        _warn_of_inherited_start_first(call, command)
    return call.json(describe_update(accepted), headers=index_line(accepted.index))


def _warn_of_inherited_start_first(call: HttpCall, command: SetDrain | SetHold) -> None:
    """Warn if the new drain has `StartFirst` only because the drain that it replaced had it."""
    node = call.backend.view.state().node(command.key)
    if node is not None and inherits_start_first(node, command):
        call.warn(START_FIRST_KEPT)


def conflict(call: HttpCall, error: ProblemError, key: NodeKey) -> Reply:
    """Return a 409 with the node as it is now, if `error` says that a write's `cas` failed.

    Any other error is raised again. So is the `cas` error if the node no longer exists.
    """
    node = call.backend.view.state().node(key)
    if error.problem.text != NODE_CHANGED or node is None:
        raise error
    return changed_node_reply(call, node)


def changed_node_reply(call: HttpCall, node: Node) -> Reply:
    """Return the 409 for a write whose `cas` is not the `ModifyIndex` of this node."""
    headers = index_line(node.modify_index) + b"X-Nodestate-Outcome: none\r\n"
    return call.encoded(encode_node(node), headers=headers, status=409)


def unless_changed(operation: Operation) -> Operation:
    """Add the parameter `cas` and its 409 answer to the description of a node's write."""
    cas = Parameter(
        "cas",
        "Only if the node's `ModifyIndex` is this. Else 409 with the node as it is now.",
        integer(minimum=0),
    )
    return replace(
        operation, parameters=(*operation.parameters, cas), conflict=FullNode
    )


# What a read of the past loads


async def load_nodes(call: HttpCall, past: PastState) -> None:
    """Load all nodes as of a past moment, and their allocations if `Allocated` is asked for."""
    await past.load(State.nodes, is_listed=True)
    if "allocated" in call.query.get("fields", "").lower():
        await past.load(
            State.allocations,
            only=lambda one: not one.is_client_terminal,
            is_only_summed=True,
        )


async def load_node(call: HttpCall, past: PastState) -> None:
    await past.load(State.nodes, {call.node_key()})


def list_of_nodes(summary: str, errors: tuple[int, ...] = ()) -> Operation:
    """Return the OpenAPI description of a route that lists nodes."""
    operation = list_of(
        summary,
        list[NodeStub],
        flag(
            "resources", "Show the resources of each node too.", refusal=INVALID_FIELDS
        ),
        flag(
            "os", "Show the operating system of each node too.", refusal=INVALID_FIELDS
        ),
        FIELDS,
        Parameter("since", "`0`, or the last answer's cursor to get only changes."),
        errors=errors,
    )
    headers = (*operation.answer_headers, CURSOR, PARTIAL)
    return replace(operation, answer_headers=headers)


ROUTES: Final = (
    Route(
        READS,
        "/v1/nodes",
        "nodes.list",
        list_nodes,
        NODE_READ,
        list_of_nodes("List nodes"),
        load=load_nodes,
    ),
    Route(
        READS,
        "/v1/node/:id",
        "node.read",
        read_node,
        NODE_READ_OR_AGENT,
        read_of("Read a node", FullNode),
        load=load_node,
    ),
    Route(
        WRITES,
        "/v1/node/:id/evaluate",
        "node.evaluate",
        evaluate_node,
        NODE_WRITE,
        write_of("Create evaluations for a node's jobs", NodeWritten),
    ),
    *give_up.ROUTES,  # here, to keep their place in the generated documents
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
                    "enable",
                    "Legacy form: force or stop a drain. A body must agree with it.",
                    refusal=INVALID_ENABLE,
                ),
                body=DrainSent,
                is_body_required=False,
                example={
                    "DrainSpec": {"Deadline": 3_600_000_000_000},
                    "Reason": "kernel upgrade",
                },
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
                "Purge a node",
                NodeWritten,
                body=PurgeSent,
                is_body_required=False,
                example={"Reason": "scrapped"},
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
                "Open or close a node for placements",
                NodeUpdated,
                body=EligibilitySent,
                example={"Eligibility": INELIGIBLE, "Reason": "new disks"},
            )
        ),
    ),
)
