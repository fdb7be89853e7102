"""Serves the conditions of nodes: what tools, operators and agents report on a node's health."""

from typing import Final

from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.fsm.conditions import decide_set_conditions, is_overruled
from nodestate.fsm.state import NODES
from nodestate.model.command import ConditionReport, SetConditions
from nodestate.model.conditions import (
    MESSAGE_CHARACTERS_MAX,
    NAME_RULE,
    OVERRULED,
    RESERVED_NAME,
    SERVERS_SOURCE,
    SOURCE_CHARACTERS_MAX,
    TTL_NS_MAX,
    TTL_NS_MIN,
    UNREACHABLE,
    is_condition_name,
)
from nodestate.model.decoding import misfit_text
from nodestate.model.node import Condition
from nodestate.model.outcome import NODE_NOT_FOUND, Accepted, Refused
from nodestate.model.text import excerpt, format_duration
from nodestate.server.api.call import HttpCall, begin_read, index_line, read, text_reply
from nodestate.server.api.endpoints.nodes import last_segment, load_node
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import DELETES, READS, WRITES, Route, read_of, write_of
from nodestate.server.api.shapes import describe_update
from nodestate.server.calls.agents import claimed_secret_digest
from nodestate.server.calls.authorization import make_fresh
from nodestate.server.calls.permissions import (
    NODE_READ_OR_OWN_AGENT,
    NODE_WRITE_OR_OWN_AGENT,
)
from nodestate.server.calls.problems import refused
from nodestate.watches.watch import record_key
from nodestate.wire.nodes import ConditionSent, NodeUpdated
from nodestate.wire.problems import Problem, ProblemError

RESERVED_SOURCE: Final = f'only the servers may have the Source "{SERVERS_SOURCE}"'


async def read_conditions(call: HttpCall) -> Reply:
    """Answer `GET /v1/node/:id/conditions`."""
    options = await begin_read(call)
    key = call.node_key()
    state, headers = await read(
        call,
        options,
        lambda now: now.record_index(NODES, now.node(key)),
        record_key(NODES, key),
    )
    node = state.node(key)
    if node is None:
        return text_reply(404, NODE_NOT_FOUND, headers)
    return call.json(node.conditions or {}, headers=headers)


async def set_condition(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/condition/:name`."""
    sent = call.decoded(ConditionSent)
    _check(sent)
    name = _name(call)
    if name == UNREACHABLE:
        call.warn(RESERVED_NAME)
    report = ConditionReport(name, sent.healthy, sent.message, sent.source, sent.ttl)
    return await _write(call, report)


async def clear_condition(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/node/:id/condition/:name`."""
    return await _write(call, ConditionReport(_name(call)))


def _name(call: HttpCall) -> str:
    """Return the condition's name from the path; `RequestError` if the name is invalid."""
    name = last_segment(call)
    if not is_condition_name(name):
        raise RequestError(f"invalid condition {excerpt(name)}: must be {NAME_RULE}")
    return name


def _check(sent: ConditionSent) -> None:
    if sent.healthy is None:
        raise RequestError(misfit_text("Healthy", "nothing", "true or false"))
    if sent.source.strip().casefold() == SERVERS_SOURCE:
        raise RequestError(RESERVED_SOURCE)
    for key, text, limit in (
        ("Message", sent.message, MESSAGE_CHARACTERS_MAX),
        ("Source", sent.source, SOURCE_CHARACTERS_MAX),
    ):
        if len(text) > limit:
            expected = f"at most {limit} ({key.upper()}_CHARACTERS_MAX)"
            raise RequestError(misfit_text(key, f"{len(text)} characters", expected))
    if sent.ttl and not TTL_NS_MIN <= sent.ttl <= TTL_NS_MAX:
        expected = (
            f"0, or nanoseconds from {format_duration(TTL_NS_MIN)} (TTL_NS_MIN) "
            f"to {format_duration(TTL_NS_MAX)} (TTL_NS_MAX)"
        )
        raise RequestError(misfit_text("TTL", str(sent.ttl), expected))


async def _write(call: HttpCall, report: ConditionReport) -> Reply:
    """Set or clear a condition, and return the reply.

    A report that changes nothing gets no log entry, unless the request has an idempotency key.
    The reply's index is then 0.
    """
    await call.prepare_write(catches_up=False)
    backend = call.backend
    if backend.has_acls and not call.is_agents_change():
        report = replace(report, is_by_token=True)
    command = SetConditions(
        key=call.node_key(),
        reports=(report,),
        secret_sha256=claimed_secret_digest(call, "")
        if call.is_agents_change()
        else None,
        at_ns=backend.clock.now_ns(),
    )
    # Only the log can remember an idempotency key.
    needs_entry = call.idempotency() is not None or await _is_change(call, command)
    accepted = await call.propose(command) if needs_entry else Accepted()
    state = backend.view.state()
    node = state.node(command.key)
    if node is not None and is_overruled(state, node, report.name):
        raise ProblemError(Problem(409, OVERRULED))
    return call.json(describe_update(accepted), headers=index_line(accepted.index))


async def _is_change(call: HttpCall, command: SetConditions) -> bool:
    """Say whether the command would change the state, and so needs a log entry.

    If the state machine would refuse the command, raise that refusal without a log entry. Before a
    refusal or `False`, this server catches up with the leader and checks the caller's permission
    again; either step may raise.
    """
    view = call.backend.view
    decided = decide_set_conditions(view.state(), command, 0)
    if isinstance(decided, Refused) or not decided:
        # This replica may lag. A report that repeats what is stored here may still change the
        # leader's state, so catch up and decide again.
        await make_fresh(call)
        call.permit_again()
        decided = decide_set_conditions(view.state(), command, 0)
    if isinstance(decided, Refused):
        raise refused(decided)
    return bool(decided)


ROUTES: Final = (
    Route(
        READS,
        "/v1/node/:id/conditions",
        "node.conditions",
        read_conditions,
        NODE_READ_OR_OWN_AGENT,
        read_of("Read a node's conditions, by name", dict[str, Condition]),
        load=load_node,
    ),
    Route(
        WRITES,
        "/v1/node/:id/condition/:name",
        "node.set_condition",
        set_condition,
        NODE_WRITE_OR_OWN_AGENT,
        write_of("Report a condition of a node", NodeUpdated, body=ConditionSent),
    ),
    Route(
        DELETES,
        "/v1/node/:id/condition/:name",
        "node.clear_condition",
        clear_condition,
        NODE_WRITE_OR_OWN_AGENT,
        write_of("Remove a condition of a node", NodeUpdated),
    ),
)
