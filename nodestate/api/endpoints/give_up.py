"""Serves `PUT /v1/nodes/give-up`, which gives up nodes that are in doubt.

A down or disconnected node is in doubt while the servers still wait for it, and leave its work
alone. Giving the node up ends that wait, so its work is replaced. `ROUTES` is a part of
`nodes.ROUTES`.
"""

import re
from collections.abc import Collection
from typing import Final
from urllib.parse import parse_qsl

from nodestate.api import request
from nodestate.api.call import HttpCall, index_line, no_effect, text_reply
from nodestate.api.replies import Reply
from nodestate.api.route import WRITES, Parameter, Route, write_of
from nodestate.calls.permissions import NODE_WRITE
from nodestate.calls.problems import writing_batch
from nodestate.fsm.state import State
from nodestate.model.command import EndDoubt
from nodestate.model.node import NodeKey
from nodestate.model.node_id import node_key
from nodestate.model.outcome import NODE_NOT_FOUND
from nodestate.planning.drains import in_batches
from nodestate.wire.nodes import GivenUp, GiveUpSent

GIVEN_UP_PER_COMMAND_MAX: Final = 512
NOT_A_NODE: Final = 'a value of parameter "node_id" is not the whole id of a known node'
NONE_GIVEN_UP: Final = (
    'no node is given up: name nodes by their whole ids, in "NodeIDs" or "node_id"'
)
NULL_IS_ALL: Final = '"NodeIDs": null gives up all nodes in doubt; [] gives up none'

_SELECTOR: Final = re.compile(
    r"node|host|machine|filter|prefix|pool|class|datacenter|^(id|uuid|name|dc)s?\b",
    re.IGNORECASE,
)
"""Matches the name of a parameter or a key by which a caller may mean to choose nodes."""
_WHOLE_ID: Final = re.compile(r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")


async def give_up_nodes(call: HttpCall) -> Reply:
    """Answer `PUT /v1/nodes/give-up`.

    The nodes are chosen by a non-empty `NodeIDs`, else by `?node_id`. Without either, an empty
    list chooses none, and no list usually chooses all (see `_keys_without_list`). An unknown id
    in `NodeIDs` gets a 404, and no node is given up.

    Of the chosen nodes, only those that are in doubt and silent are given up. A repeated request
    finds nothing left to do, so its idempotency key is not stored.
    """
    backend = call.backend
    body = await call.body()
    listed = call.parsed(body, GiveUpSent).node_ids if body else None
    await call.prepare_write()
    state = backend.view.state()
    keys: Collection[NodeKey]
    if listed:
        keys = set(map(node_key, listed))
        if "node_id" in call.query:
            call.warn(f"{no_effect('parameter', 'node_id')} beside NodeIDs")
    elif "node_id" in call.query:
        keys = _keys_in_query(call, state)
    elif listed is None:
        keys = _keys_without_list(call, state, body)
    else:
        keys = ()
    if any(key not in state.nodes for key in keys):
        return text_reply(404, NODE_NOT_FOUND)
    nodes = {key: state.nodes[key] for key in sorted(keys)}
    ids = {
        key: node.id
        for key, node in nodes.items()
        if node.doubted_until and node.is_silent
    }
    index = 0
    for batch in in_batches(ids, GIVEN_UP_PER_COMMAND_MAX):
        command = EndDoubt(
            keys=batch, at_ns=backend.clock.now_ns(), seed=backend.ids.new_seed()
        )
        with writing_batch(is_partly_written=index > 0):
            accepted = await call.propose_without_key(command)
        index = max(index, accepted.index)
    answer = GivenUp(node_ids=tuple(ids.values()), index=index)
    return call.json(answer, headers=index_line(index))


def _query_text(call: HttpCall) -> str:
    return call.request.raw_path.partition("?")[2]


def _keys_in_query(call: HttpCall, state: State) -> set[NodeKey]:
    """Return the keys of the known nodes whose whole ids are in the parameter `node_id`.

    Any other value gets a warning and no error, because earlier releases accepted every value.
    """
    keys = set()
    values = request.values_of(_query_text(call), "node_id")
    for part in ",".join(values).split(","):
        text = part.strip()
        if _WHOLE_ID.fullmatch(text) and node_key(text) in state.nodes:
            keys.add(node_key(text))
        else:
            call.warn(NOT_A_NODE)
    return keys


def _keys_without_list(call: HttpCall, state: State, body: bytes) -> list[NodeKey]:
    """Return the nodes to give up for a request without `node_id` or a list in `NodeIDs`.

    These are all nodes in doubt, unless the name of a parameter or of another key in the body
    matches `_SELECTOR`, or the query or the body contains a known node's whole id. Then the result
    is empty, and the caller gets a warning.

    Giving up replaces work that may still run, so `?node=…` must not be taken for "all". Nor is
    it taken for that one node: under an unknown name such as `except`, an id may mean the
    opposite.
    """
    sent = (request.parse_body(body) if body else None) or {}
    other_keys = [key for key in sent if key.lower() != "nodeids"]
    query_text = _query_text(call)
    # Unlike `call.query`, this keeps the pairs that have `;` or a stray `%`.
    parameters = dict(parse_qsl(query_text, keep_blank_values=True))
    has_selector = any(map(_SELECTOR.search, [*parameters, *other_keys]))
    ids = _WHOLE_ID.findall(f"{query_text} {body.decode(errors='replace')}")
    if has_selector or any(node_key(one) in state.nodes for one in ids):
        call.warn(NONE_GIVEN_UP)
        return []
    has_null_list = len(other_keys) < len(sent)
    if has_null_list:
        # Go sends null for a list to which nothing was added. But the Python client and the
        # command line of 0.5.0 send it for "all".
        call.warn(NULL_IS_ALL)
    return list(state.doubted_keys)


ROUTES: Final = (
    Route(
        WRITES,
        "/v1/nodes/give-up",
        "nodes.give_up",
        give_up_nodes,
        NODE_WRITE,
        write_of(
            "Stop waiting for nodes",
            GivenUp,
            Parameter(
                "node_id",
                "Only these nodes, in place of `NodeIDs`: whole ids, separated by commas.",
                is_repeatable=True,
            ),
            body=GiveUpSent,
            is_body_required=False,
        ),
    ),
)
