"""Endpoints for the agents of nodes; their logic is in `calls.agents`."""

from typing import Final

from nodestate.api.call import HttpCall, index_line
from nodestate.api.replies import Reply
from nodestate.api.route import WRITES, Route, write_of
from nodestate.calls import agents as agent_calls
from nodestate.calls.audit import Audit
from nodestate.calls.permissions import NODE_SECRET
from nodestate.calls.problems import too_large
from nodestate.errors import RequestError
from nodestate.tls.contexts import Holder
from nodestate.wire.nodes import (
    EventsEmitted,
    EventsSent,
    HeartbeatSent,
    NodesRegistered,
    NodeWritten,
    RegistrationSent,
)
from nodestate.wire.work import AllocationsReported, ReportSent


async def register_nodes(call: HttpCall) -> Reply:
    """Answer `PUT /v1/nodes`: one node, or many of which each is judged on its own."""
    config = call.services.config
    body = await call.body_within("batch_body_bytes_max", config.batch_body_bytes_max)
    sent = call.parsed(body, RegistrationSent)
    if sent.nodes is None and len(body) > config.body_bytes_max:
        raise too_large(
            "the length of the body in bytes", "body_bytes_max", config.body_bytes_max
        )
    await call.prepare_write()
    if config.acl_enabled and call.certificate_holder() is Holder.UNNAMED:
        call.services.logger.warning(
            "a certificate without an agent's name may register nodes",
            source=call.address(),
            expected=f"client.{config.region}.nodestate",
        )
    if sent.nodes is None:
        written = await agent_calls.register(call, sent.node)
        return call.json(written, headers=index_line(written.index))
    if sent.node is not None:
        raise RequestError("the body has both Node and Nodes")
    if len(sent.nodes) > config.batch_nodes_max:
        raise too_large(
            "the number of Nodes", "batch_nodes_max", config.batch_nodes_max
        )
    answer = await agent_calls.register_many(call, sent.nodes)
    return call.json(answer, headers=index_line(answer.index))


async def heartbeat_node(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/heartbeat`."""
    sent = await call.decoded(HeartbeatSent)
    await call.prepare_write()
    written = await agent_calls.heartbeat(call, sent)
    return call.json(written, headers=index_line(written.index))


async def emit_events(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/events`."""
    sent = await call.decoded(EventsSent)
    await call.prepare_write()
    answer = await agent_calls.emit_events(call, sent)
    return call.json(answer, headers=index_line(answer.index))


async def report_allocations(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/allocations`."""
    sent = await call.decoded(ReportSent)
    await call.prepare_write()
    answer = await agent_calls.report(call, sent)
    return call.json(answer, headers=index_line(answer.index))


ROUTES: Final = (
    Route(
        WRITES,
        "/v1/nodes",
        "nodes.register",
        register_nodes,
        NODE_SECRET,
        write_of(
            "Register a node, or a batch with a result for each node",
            (NodeWritten, NodesRegistered),
            body=RegistrationSent,
        ),
    ),
    Route(
        WRITES,
        "/v1/node/:id/allocations",
        "node.report_allocations",
        report_allocations,
        NODE_SECRET,
        write_of("Report allocation status", AllocationsReported, body=ReportSent),
    ),
    Route(
        WRITES,
        "/v1/node/:id/heartbeat",
        "node.heartbeat",
        heartbeat_node,
        NODE_SECRET,
        write_of("Send a node's heartbeat", NodeWritten, body=HeartbeatSent),
        audit=Audit.ROUTINE,
    ),
    Route(
        WRITES,
        "/v1/node/:id/events",
        "node.events",
        emit_events,
        NODE_SECRET,
        write_of("Add node events", EventsEmitted, body=EventsSent),
    ),
)
