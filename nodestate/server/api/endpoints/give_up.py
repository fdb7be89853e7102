"""Serves `PUT /v1/nodes/give-up`, which gives up nodes that are in doubt.

A down or disconnected node is in doubt while the servers still wait for it, and leave its work
alone. Giving the node up ends that wait, so its work is replaced. `ROUTES` is a part of
`nodes.ROUTES`.
"""

from typing import Final

from nodestate.errors import RequestError
from nodestate.model.command import EndDoubt
from nodestate.model.node import NodeKey
from nodestate.model.node_id import node_key
from nodestate.model.outcome import NODE_NOT_FOUND
from nodestate.planning.drains import in_batches
from nodestate.server.api import request
from nodestate.server.api.call import HttpCall, index_line, text_reply
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import WRITES, Parameter, Route, write_of
from nodestate.server.calls.permissions import NODE_WRITE
from nodestate.server.calls.problems import writing_batch
from nodestate.wire.nodes import GivenUp, GiveUpSent

GIVEN_UP_PER_COMMAND_MAX: Final = 512
NO_LIST: Final = "NodeIDs must be a list; to give up all nodes in doubt, send no body"


async def give_up_nodes(call: HttpCall) -> Reply:
    """Answer `PUT /v1/nodes/give-up`.

    An unknown id gets a 404, and no node is given up.

    Of the chosen nodes, only those that are in doubt and silent are given up. A repeated request
    finds nothing left to do, so its idempotency key is not stored.
    """
    backend = call.backend
    named = _named_keys(call)
    await call.prepare_write()
    state = backend.view.state()
    keys = state.doubted_keys if named is None else named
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


def _named_keys(call: HttpCall) -> set[NodeKey] | None:
    """Return the nodes in `NodeIDs` or in `?node_id`, or `None` if the request is for all nodes.

    Giving up replaces work that may still run. So no attempt to choose nodes may end as "all", not
    even the `null` that Go sends for an empty list.
    """
    ids = call.optional_body(GiveUpSent).node_ids
    if "node_id" in call.query:
        if ids:
            raise RequestError("NodeIDs and `node_id` exclude each other")
        values = request.values_of(call.query_text, "node_id")
        ids = tuple(one.strip() for one in ",".join(values).split(","))
    elif ids is None and call.has_body() and call.sent:
        raise RequestError(NO_LIST)
    return None if ids is None else set(map(node_key, ids))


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
