"""Serves `/v1/client/metadata`, which reads and changes a node's metadata.

If the node has a real agent, that agent keeps the metadata, and the request is forwarded to it. The
servers keep the metadata of all other nodes.
"""

from typing import Final

from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.fsm.state import State
from nodestate.model.command import ApplyNodeMeta
from nodestate.model.node import Node, NodeKey
from nodestate.model.node_meta import (
    METADATA_KEYS_MAX,
    NOTHING_APPLIED,
    merged,
    why_bad_keys,
)
from nodestate.model.text import excerpt
from nodestate.server.api.call import HttpCall, index_line
from nodestate.server.api.endpoints.agent_proxy.handlers import (
    NODE_ID,
    ask_agent,
    named_node,
    of_agent,
)
from nodestate.server.api.endpoints.nodes import conflict, reason_for, unless_changed
from nodestate.server.api.replies import Reply
from nodestate.server.api.request import read_cas
from nodestate.server.api.route import INDEX, READS, REPLAYED, WRITES, Route
from nodestate.server.calls.permissions import NODE_READ, NODE_WRITE
from nodestate.wire.agent_proxy import MetadataSent, NodeMetadata
from nodestate.wire.problems import ProblemError
from nodestate.wire.sizes import check_sizes

CHANGES_MAX: Final = 2 * METADATA_KEYS_MAX
"""The maximum number of keys in one request: enough to remove all keys of a node, and to set as
many others."""
BY_AGENT: Final = "the node's agent keeps its metadata"


async def read_metadata(call: HttpCall) -> Reply:
    """Answer `GET /v1/client/metadata`."""
    key = await named_node(call)
    state = call.backend.view.state()
    if state.nodes[key].has_real_agent:
        return call.json(await ask_agent(call, key, "NodeMeta.Read"))
    headers = index_line(state.nodes[key].modify_index)
    return call.json(_stored(state, key), headers=headers)


async def apply_metadata(call: HttpCall) -> Reply:
    """Answer `PUT /v1/client/metadata`."""
    sent = call.decoded(MetadataSent)
    if not sent.meta or not isinstance(sent.meta, dict):
        raise RequestError("missing required Meta object")
    for name, value in sent.meta.items():
        if not isinstance(value, str | None):
            raise RequestError(
                f"{excerpt(name)}: a value of Meta is a string, or null to remove its key"
            )
    key = await named_node(call, sent.node_id, catches_up=True)
    if call.backend.view.state().nodes[key].has_real_agent:
        return await _apply_on_agent(call, key, sent)
    return await _apply_on_servers(call, key, sent)


async def _apply_on_agent(call: HttpCall, key: NodeKey, sent: MetadataSent) -> Reply:
    if "cas" in call.query:
        raise RequestError(f"`cas` cannot be used: {BY_AGENT}")
    if sent.reason:
        raise RequestError(f"Reason cannot be recorded: {BY_AGENT}")
    if any(value is not None for value in sent.meta.values()):
        # Refuse metadata so large that the node's later registrations would be cut to fit. The
        # present metadata is read from the agent, because the node's record lags some seconds
        # behind earlier changes.
        before = (await ask_agent(call, key, "NodeMeta.Read")).get("Meta")
        meta = merged(before if isinstance(before, dict) else None, sent.meta)
        node = call.backend.view.state().node(key) or Node()
        check_sizes(replace(node, meta=meta, events=(), last_drain=None), "Node")
    return call.json(await ask_agent(call, key, "NodeMeta.Apply", Meta=sent.meta))


async def _apply_on_servers(call: HttpCall, key: NodeKey, sent: MetadataSent) -> Reply:
    await call.prepare_write()
    if len(sent.meta) > CHANGES_MAX:
        raise RequestError(f"Meta has more than {CHANGES_MAX} keys (CHANGES_MAX)")
    to_set = merged(None, sent.meta)
    check_sizes(Node(meta=to_set), "Node")
    # Only the keys to set are checked. A registration may bring any key, so any key may be removed.
    if why := why_bad_keys(to_set):
        raise RequestError(why)
    command = ApplyNodeMeta(
        key=key,
        meta=sent.meta,
        reason=reason_for(call, sent.reason),
        cas_index=read_cas(call.query),
        at_ns=call.backend.clock.now_ns(),
        seed=call.backend.ids.new_seed(),
    )
    try:
        accepted = await call.propose(command)
    except ProblemError as error:
        return conflict(call, error, key)
    stored = _stored(call.backend.view.state(), key)
    return call.json(stored, headers=index_line(accepted.node_modify_index))


def _stored(state: State, key: NodeKey) -> NodeMetadata:
    """Return the node's metadata as the servers have it now; empty if the node was just purged."""
    meta = (state.node(key) or Node()).meta or {}
    applied = state.applied_meta.get(key, NOTHING_APPLIED)
    return NodeMetadata(
        meta=meta, dynamic={**applied.dynamic(meta)}, static=applied.static(meta)
    )


_NODE_INDEX: Final = replace(
    INDEX,
    description="Only if the servers keep the metadata: the node's `ModifyIndex`, "
    "or 0 for a write that changed no value.",
    is_certain=False,
    component="MetadataIndex",
)
_READ: Final = of_agent("Read a node's metadata", NODE_ID)
_APPLY: Final = of_agent(
    "Set or remove keys of a node's metadata",
    replace(NODE_ID, is_required=False),
    body=MetadataSent,
)

ROUTES: Final = (
    Route(
        READS,
        "/v1/client/metadata",
        "client.metadata",
        read_metadata,
        NODE_READ,
        replace(_READ, answer_headers=(_NODE_INDEX,)),
    ),
    Route(
        WRITES,
        "/v1/client/metadata",
        "client.metadata_apply",
        apply_metadata,
        NODE_WRITE,
        unless_changed(
            replace(
                _APPLY,
                errors=(*_APPLY.errors, 409, 422),
                answer_headers=(_NODE_INDEX, REPLAYED),
            )
        ),
    ),
)
