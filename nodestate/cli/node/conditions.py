"""`node condition set`, `clear` and `list`: what is reported about the health of nodes."""

from collections.abc import Mapping
from http import HTTPStatus
from typing import Final

from nodestate.cli.flags import Flag, duration, free_text, switch
from nodestate.cli.lookup import find_node
from nodestate.cli.session import CommandError, Session, command, duration_flag
from nodestate.cli.terminal import columns, point_in_time, short_id
from nodestate.client import Client
from nodestate.errors import ResponseError
from nodestate.model.node import Condition, ConditionStatus, Node
from nodestate.model.node_id import ID_LENGTH, KEY_LENGTH, typed_digits
from nodestate.model.text import format_duration
from nodestate.wire.nodes import NodeStub

_HEADER: Final = ("Condition", "Status", "Since", "TTL", "Source", "Message")


def condition_table(conditions: Mapping[str, Condition]) -> str:
    return columns([_HEADER, *map(_row, conditions.values())])


def _row(condition: Condition) -> list[str]:
    return [
        condition.name,
        condition.status,
        point_in_time(condition.since.ns),
        format_duration(condition.ttl) if condition.ttl else "",
        condition.source,
        condition.message,
    ]


def troubles_of(stub: NodeStub) -> str:
    """Return the names of the conditions that are not healthy."""
    return ",".join(
        name if one.status is ConditionStatus.UNHEALTHY else f"{name} (unknown)"
        for name, one in (stub.conditions or {}).items()
        if one.status is not ConditionStatus.HEALTHY
    )


@command(
    "node condition set",
    "-unhealthy -m 'fan 2 has stopped' web1 fan",
    does="write",
    json=True,
    flags=[
        switch("healthy", "the node is well in this respect"),
        switch("unhealthy", "it is not; a node rule may then close it"),
        free_text("m", "what was found", default=""),
        Flag("source", "<name>", "who found it; else USER", may_be_empty=True),
        duration("ttl", "count it as unknown unless it is set again by then"),
    ],
    error_prefix="Error setting condition",
)
async def _set(session: Session, client: Client, node: str, condition: str) -> None:
    """Report a node's condition as healthy or unhealthy."""
    args = session.args
    if args.healthy == args.unhealthy:
        raise session.refuse("Either -healthy or -unhealthy must be given")
    ttl_ns = duration_flag(session, "ttl")
    found = await _find(session, client, node)
    written = await client.nodes.set_condition(
        found.id,
        condition,
        healthy=args.healthy,
        message=args.m,
        source=args.source or session.environment.get("USER", ""),
        ttl=ttl_ns,
    )
    if not session.wrote_json(written):
        health = "healthy" if args.healthy else "unhealthy"
        session.console.output(
            f'Condition {condition} of node "{found.id}" is {health}'
        )


@command(
    "node condition clear",
    "web1 fan",
    does="write",
    json=True,
    error_prefix="Error clearing condition",
)
async def _clear(session: Session, client: Client, node: str, condition: str) -> None:
    """Remove a condition from a node."""
    found = await _find(session, client, node)
    written = await client.nodes.clear_condition(found.id, condition)
    # Clearing a condition that is already gone succeeds, so that a script can repeat the command.
    # But if the node has other conditions, the name is probably mistyped: "cleared" would then
    # hide that the node may still be unhealthy.
    if not written.index and found.conditions and found.condition(condition) is None:
        known = ", ".join(found.conditions)
        raise CommandError(
            f'Node "{found.id}" has no condition {condition}; it has {known}'
        )
    if not session.wrote_json(written):
        session.console.output(f'Condition {condition} of node "{found.id}" is cleared')


async def _find(session: Session, client: Client, named: str) -> Node:
    """Find the node that the user named.

    A full id is read directly, because a node's own secret is not allowed to list nodes.
    """
    if len(named) == ID_LENGTH and len(typed_digits(named) or "") == KEY_LENGTH:
        try:
            return await client.nodes.read(named)
        except ResponseError as error:
            if error.status != HTTPStatus.NOT_FOUND:  # after a 404, try it as a name
                raise
    return (await find_node(session, client, named)).value


@command(
    "node condition list",
    "-unhealthy",
    does="read",
    json=True,
    past=True,
    flags=[
        Flag("name", "<condition>", "only conditions of this name"),
        switch("unhealthy", "only those that are unhealthy or unknown"),
        Flag("filter", "<expression>", "only of nodes that match", default=""),
    ],
    error_prefix="Error listing conditions",
    takes="either one or no arguments",
)
async def _list(session: Session, client: Client, node: str | None = None) -> None:
    """List the conditions of all nodes, or of one."""
    args = session.args
    node_id = "" if node is None else (await find_node(session, client, node)).value.id
    stubs = await client.nodes.list(prefix=node_id, filter=args.filter)
    found = [
        (stub, one)
        for stub in sorted(stubs, key=lambda stub: stub.name)
        for one in (stub.conditions or {}).values()
        if args.name in {None, one.name}
        and not (args.unhealthy and one.status is ConditionStatus.HEALTHY)
    ]
    if session.wrote_json([*{stub.id: stub for stub, _ in found}.values()]):
        return
    rows = [
        [short_id(stub.id, verbose=False), stub.name, *_row(one)] for stub, one in found
    ]
    session.console.output(
        columns([("ID", "Name", *_HEADER), *rows]) if rows else "No conditions found"
    )
