"""Serves `PUT /v1/nodes`, which registers one node, or a batch with a result for each node."""

from typing import Any, Final

from msgspec.structs import replace

from nodestate.clock import Pace
from nodestate.errors import RequestError
from nodestate.model.decoding import list_at, to_struct, value_at
from nodestate.model.node import NodeResources
from nodestate.model.node_id import node_key
from nodestate.model.outcome import NODE_CHANGED
from nodestate.server.api.call import HttpCall, index_line, no_effect
from nodestate.server.api.endpoints.nodes import changed_node_reply, unless_changed
from nodestate.server.api.problems import EMPTY_BODY
from nodestate.server.api.replies import Reply
from nodestate.server.api.request import read_cas
from nodestate.server.api.request_check import check_keys
from nodestate.server.api.route import BATCH_LIMIT, WRITES, Route, write_of
from nodestate.server.api.warnings import WARNINGS_MAX
from nodestate.server.calls import agents as agent_calls
from nodestate.server.calls.audit import Audit
from nodestate.server.calls.permissions import NODE_SECRET
from nodestate.server.calls.problems import problem_of, too_large
from nodestate.wire.nodes import (
    NodeRegistered,
    NodeSent,
    NodesRegistered,
    NodeWritten,
    RegistrationSent,
)
from nodestate.wire.problems import SHORTEST_BODIES, ProblemError
from nodestate.wire.sent_nodes import hint_for, read_node, unused_node_keys

_INCOMPLETE: Final = " for client registration"
"""The end of Nomad's texts for a missing part of a node."""


async def register_nodes(call: HttpCall) -> Reply:
    """Answer `PUT /v1/nodes`."""
    config = call.backend.config
    if not call.has_body():
        raise RequestError(EMPTY_BODY)
    value = call.sent
    batch = list_at(value, "Nodes")
    if len(batch) > config.batch_nodes_max:
        raise too_large(
            "the number of Nodes", "batch_nodes_max", config.batch_nodes_max
        )
    outline = to_struct(_with_nodes_emptied(value), RegistrationSent)
    if outline.nodes is None and len(call.content) > config.body_bytes_max:
        raise too_large(
            "the length of the body in bytes", "body_bytes_max", config.body_bytes_max
        )
    single = None if outline.node is None else value_at(value, "Node")
    sent = None if outline.node is None else _read_node(call, single, "Node")
    await call.prepare_write(catches_up=False)
    is_one_external = sent is not None and sent.external
    if "cas" in call.query and not is_one_external:
        raise RequestError("`cas` is only for one external Node")
    if outline.nodes is not None:
        if sent is not None:
            raise RequestError("the body has both Node and Nodes")
        if outline.join_secret:
            raise RequestError("JoinSecret is for one Node, not for Nodes")
        return await _register_batch(call, batch)
    try:
        reply = await _register_single(call, sent, outline.join_secret)
    except RequestError as error:
        if problem_of(error).status != 400:
            raise
        hints = _warn_of_keys(call, "Node", [single])
        parts = [problem_of(error).text]
        if sent is not None and not (sent.external or sent.id):
            # Put the hints into the error's text, since few callers see the warnings in headers. A
            # misspelt `External` may be why an ID is missing.
            parts += hints
        if sent is None or not sent.name or str(error).endswith(_INCOMPLETE):
            parts.append(SHORTEST_BODIES)
        raise RequestError("; ".join(parts)) from None
    _warn_of_keys(call, "Node", [single])
    return reply


def _explain_bad_body(call: HttpCall, error: RequestError) -> Exception:
    """Add examples to the error for a body that has neither `Node` nor `Nodes`."""
    if isinstance(error, ProblemError):
        return error
    if not call.has_body():  # it is malformed, as with one node on each line
        return RequestError(f'{error}; send several nodes as {{"Nodes": [...]}}')
    if value_at(call.sent, "Node") is None and value_at(call.sent, "Nodes") is None:
        return RequestError(f"{error}; {SHORTEST_BODIES}")
    return error


async def _register_single(
    call: HttpCall, sent: NodeSent | None, join_secret: str
) -> Reply:
    if sent is not None and sent.external:
        if join_secret:
            raise RequestError("JoinSecret is not for an external node")
        return await _register_external(call, sent)
    written = await agent_calls.register(call, sent, join_secret=join_secret)
    return call.json(written, headers=index_line(written.index))


def _with_nodes_emptied(value: Any) -> Any:
    """Return a copy of the body in which each top-level object or list is empty.

    The body's other fields can then be decoded without the nodes, which are decoded one by one.
    """
    if not isinstance(value, dict):
        return value
    return {
        key: type(part)() if isinstance(part, dict | list) else part
        for key, part in value.items()
    }


async def _register_external(call: HttpCall, sent: NodeSent) -> Reply:
    try:
        written = await agent_calls.register_external(call, sent, read_cas(call.query))
    except ProblemError as error:
        if error.problem.text != NODE_CHANGED:
            raise
        state = call.backend.view.state()
        key = (
            node_key(sent.id) if sent.id else state.external_keys_by_name.get(sent.name)
        )
        if key is None or key not in state.nodes:
            raise
        return changed_node_reply(call, state.nodes[key])
    _warn_of_kept_fields(call, "Node", [sent])
    return call.json(written, headers=index_line(written.index))


async def _register_batch(call: HttpCall, batch: list[Any]) -> Reply:
    entries = []
    pace = Pace(call.backend.clock)
    for number, value in enumerate(batch):
        entries.append(_read_entry(call, value, number))
        await pace.pause_if_due()
    answer = await agent_calls.register_many(call, entries)
    _warn_of_keys(call, "Nodes", batch)
    accepted = [
        entry
        for entry, result in zip(entries, answer.results, strict=True)
        if isinstance(entry, NodeSent) and entry.external and not result.error
    ]
    _warn_of_kept_fields(call, "Nodes", accepted)
    return call.json(answer, headers=index_line(answer.index))


def _read_node(call: HttpCall, value: Any, where: str) -> NodeSent:
    sent = read_node(value, where)
    if sent.external:
        resources = value_at(value, "NodeResources")
        check_keys(call, resources, NodeResources, f"{where}.NodeResources")
    return sent


def _read_entry(call: HttpCall, value: Any, number: int) -> NodeSent | NodeRegistered:
    """Return one decoded node of a batch, or a `NodeRegistered` with the error if it is refused."""
    try:
        return _read_node(call, value, f"Nodes[{number}]")
    except RequestError as error:
        node_id = value_at(value, "ID") if isinstance(value, dict) else ""
        return NodeRegistered(
            id=node_id if isinstance(node_id, str) else "", error=str(error)
        )


def _warn_of_keys(call: HttpCall, where: str, values: list[Any]) -> list[str]:
    """Warn of the unused keys of nodes with agents, and return the warnings that have a hint.

    Hints are costly, and anybody may send a registration. So call this only for an answer that
    shows the warnings.
    """
    hinted = []
    for number, key in enumerate(unused_node_keys(values)):
        warning = no_effect("field", f"{where}.{key}")
        if number < WARNINGS_MAX and (hint := hint_for(key)):
            warning += f": {hint}"
            hinted.append(warning)
        call.warn(warning)
    return hinted


def _warn_of_kept_fields(call: HttpCall, where: str, accepted: list[NodeSent]) -> None:
    """Warn if an external node has kept another status or eligibility than was sent."""
    state = call.backend.view.state()
    kept = set()
    for sent in accepted:
        if key := state.external_keys_by_name.get(sent.name):
            node = state.nodes[key]
            if sent.status not in {"", node.status}:
                kept.add("Status")
            if sent.scheduling_eligibility not in {"", node.scheduling_eligibility}:
                kept.add("SchedulingEligibility")
    for name in sorted(kept):
        call.warn(f"{no_effect('field', f'{where}.{name}')}: it is only for a new node")


ROUTES: Final = (
    Route(
        WRITES,
        "/v1/nodes",
        "nodes.register",
        register_nodes,
        NODE_SECRET,
        replace(
            unless_changed(
                write_of(
                    "Register a node or a batch; an external node needs node:write",
                    (NodeWritten, NodesRegistered),
                    body=RegistrationSent,
                    body_limit=BATCH_LIMIT,
                    example={
                        "Node": {
                            "External": True,
                            "Name": "web1",
                            "Address": "192.0.2.10",
                            "Meta": {"rack": "r1"},
                        }
                    },
                )
            ),
            explain_bad_body=_explain_bad_body,
        ),
        # While the audit log fails, only known nodes register: `calls.agents` refuses the others.
        audit=Audit.HARMLESS,
    ),
)
