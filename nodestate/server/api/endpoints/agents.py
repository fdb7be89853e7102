"""Serves the requests that the agents of nodes send; the logic is in `calls.agents`."""

import asyncio
from contextlib import suppress
from typing import Final

from aiohttp import web

from nodestate.errors import RequestError
from nodestate.fsm.nodes import refuse_agent
from nodestate.model.decoding import list_at
from nodestate.server.api.call import HttpCall, begin_read, index_line
from nodestate.server.api.endpoints.nodes import check_same_node
from nodestate.server.api.replies import NO_STORE, Reply, UpgradeReply
from nodestate.server.api.request import check_region
from nodestate.server.api.route import (
    NEVER,
    READING,
    READS,
    WITH_BODY,
    WRITES,
    WRITING,
    Operation,
    Route,
    write_of,
)
from nodestate.server.calls import agents as agent_calls
from nodestate.server.calls.admissions import task_tokens
from nodestate.server.calls.audit import Audit
from nodestate.server.calls.permissions import NODE_SECRET, OWN_AGENT
from nodestate.server.calls.problems import refused, too_large
from nodestate.wire.agent_proxy import SOCKET_MESSAGE_BYTES_MAX
from nodestate.wire.nodes import (
    EventsEmitted,
    EventsSent,
    HeartbeatSent,
    NodeWritten,
    TaskTokens,
    TaskTokensAsked,
)
from nodestate.wire.problems import ProblemError
from nodestate.wire.work import AllocationsReported, ReportSent

CLOSE_S_MAX: Final = 0.5
EVENTS_PER_CALL_MAX: Final = 1000


async def heartbeat_node(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/heartbeat`."""
    sent = call.decoded(HeartbeatSent)
    check_same_node(call, sent.node_id)
    await call.prepare_write(catches_up=False)
    written = await agent_calls.heartbeat(call, sent)
    return call.json(written, headers=index_line(written.index))


async def emit_events(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/events`."""
    sent = call.decoded(EventsSent, _check_event_count)
    check_same_node(call, sent.node_id)
    await call.prepare_write(catches_up=False)
    answer = await agent_calls.emit_events(call, sent)
    return call.json(answer, headers=index_line(answer.index))


def _check_event_count(body: object) -> None:
    if len(list_at(body, "NodeEvents")) > EVENTS_PER_CALL_MAX:
        raise too_large(
            "the number of NodeEvents", "events per call", EVENTS_PER_CALL_MAX
        )


async def report_allocations(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/allocations`."""
    sent = call.decoded(
        ReportSent, lambda body: agent_calls.check_report_count(list_at(body, "Alloc"))
    )
    await call.prepare_write(catches_up=False)
    answer = await agent_calls.report(call, sent)
    return call.json(answer, headers=index_line(answer.index))


async def read_task_tokens(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/task-tokens`; needs the node's secret even if ACLs are off."""
    sent = call.decoded(TaskTokensAsked)
    check_region(call.query, call.backend.config)
    digest = agent_calls.claimed_secret_digest(call, sent.secret_id)
    try:
        tokens = await task_tokens(call, digest, sent.alloc_id)
    except ProblemError as error:
        if refuse_agent(call.backend.view.state(), call.node_key(), digest):
            raise await agent_calls.masked_error(call, error) from None
        raise
    return call.json(TaskTokens(tokens=tokens), headers=NO_STORE)


async def connect_agent(call: HttpCall) -> Reply:
    """Answer `GET /v1/node/:id/connect`: open a WebSocket over which servers call the agent."""
    backend, key = call.backend, call.node_key()
    await begin_read(call)
    digest = agent_calls.claimed_secret_digest(
        call, ""
    )  # required even if ACLs are off
    if refusal := refuse_agent(backend.view.state(), key, digest):
        raise refused(refusal)
    socket = web.WebSocketResponse(
        max_msg_size=SOCKET_MESSAGE_BYTES_MAX, timeout=CLOSE_S_MAX, compress=False
    )
    router = backend.agents
    if router is None or not socket.can_prepare(call.request):
        raise RequestError("connect needs a WebSocket: the request asks for none")

    async def stay_connected() -> None:
        await socket.prepare(call.request)
        if backend.is_stopping:
            return
        try:
            await router.attach(key, call.token(), socket)
        except Exception as error:  # must not affect the other agents' connections
            backend.logger.exception("agent connection failed", exc_info=error)
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S_MAX):
                await socket.close()

    return UpgradeReply(socket, stay_connected)


ROUTES: Final = (
    Route(
        WRITES,
        "/v1/node/:id/allocations",
        "node.report_allocations",
        report_allocations,
        NODE_SECRET,
        write_of("Report allocation status", AllocationsReported, body=ReportSent),
        # Without reports, finished batch work may run again, and healthy deployments revert.
        audit=Audit.HARMLESS,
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
        READS,
        "/v1/node/:id/connect",
        "node.connect",
        connect_agent,
        OWN_AGENT,
        Operation(
            summary="Open the WebSocket in which servers call nodestate's own agent",
            parameters=READING,
            answer=NEVER,
            errors=(404, 503),
        ),
        audit=Audit.ROUTINE,
    ),
    Route(
        WRITES,
        "/v1/node/:id/task-tokens",
        "node.task_tokens",
        read_task_tokens,
        NODE_SECRET,
        Operation(
            summary="Get the tokens of an allocation's tasks, as the agent of its node",
            parameters=WRITING,
            body=TaskTokensAsked,
            answer=TaskTokens,
            errors=(404, *WITH_BODY, 409, 503, 504),
        ),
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
