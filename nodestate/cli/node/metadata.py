"""`node meta`: read, apply."""

from collections.abc import Mapping
from http import HTTPStatus
from typing import Annotated, Final

from nodestate.cli.flags import Flag, free_text, repeated
from nodestate.cli.lookup import find_node, own_node_ids
from nodestate.cli.node.own_node import use_cards
from nodestate.cli.session import CommandError, Session, command, error_prefix
from nodestate.cli.terminal import pairs
from nodestate.client import Client
from nodestate.errors import ResponseError

_NODE_FLAG: Final = Flag(
    "node-id",
    "<node>",
    "the node's id, the start of it, or its name; this machine's node if not given",
)


def _use_own_server(session: Session) -> None:
    """Without `-node-id`, find this machine's node, and its servers if no address is given.

    Unlike `-self`, this does not use the node's secret as the token: it gives no access to
    metadata.
    """
    if session.args.node_id is None:
        use_cards(session)


async def _node_id(session: Session, client: Client) -> str:
    named = session.args.node_id
    if named:
        with error_prefix("Error querying node"):
            return (await find_node(session, client, named)).value.id
    try:
        ids = await own_node_ids(session, client)
    except CommandError as error:
        cause = error.__cause__
        if isinstance(cause, ResponseError) and cause.status == HTTPStatus.FORBIDDEN:
            text = (
                "-node-id is required: asking for this machine's node takes agent:read"
            )
            raise session.refuse(text) from None
        raise
    if not ids:
        raise session.refuse("-node-id is required: no agent was found on this machine")
    if len(ids) > 1:
        raise session.refuse("-node-id is required: several agents run on this machine")
    return ids[0]


@command(
    "node meta read",
    "-node-id web1",
    does="read",
    asks="server",
    before_client=_use_own_server,
    template=True,
    flags=[_NODE_FLAG],
    error_prefix="Error reading dynamic node metadata",
)
async def _read(session: Session, client: Client) -> None:
    """Show a node's metadata, and where each key came from.

    Lists all keys, the keys set by 'node meta apply', and the registered keys.
    """
    node_id = await _node_id(session, client)
    read = await client.tasks.node_meta(node_id)
    if session.wrote_json(read):
        return
    parts = {"All": read.meta, "Dynamic": read.dynamic, "Static": read.static}
    session.console.output(
        "\n\n".join(f"{name} Meta\n{_rows(meta)}" for name, meta in parts.items())
    )


def _rows(meta: Mapping[str, str | None] | None) -> str:
    rows = sorted((meta or {}).items())
    shown = [(key, "<unset>" if text is None else text) for key, text in rows]
    return pairs(shown) if shown else "<none>"


@command(
    "node meta apply",
    "-node-id web1 -unset spare rack=r2",
    does="write",
    asks="server",
    before_client=_use_own_server,
    flags=[
        _NODE_FLAG,
        repeated("unset", "keys to remove, with commas between"),
        free_text("m", "why, kept in the history; not for a node with a real agent"),
        Flag(
            "cas",
            "<index>",
            "only if the node has this ModifyIndex; not for a node with a real agent",
            kind=int,
        ),
    ],
    error_prefix="Error applying dynamic node metadata",
)
async def _apply(
    session: Session, client: Client, *words: Annotated[str, "[<key>=<value>...]"]
) -> None:
    """Set or remove metadata keys; the other keys stay."""
    parts = (word.partition("=") for word in words)
    meta: dict[str, str | None] = {key: text for key, _, text in parts}
    meta |= dict.fromkeys(filter(None, ",".join(session.args.unset).split(",")))
    if not meta:
        raise session.refuse("Must specify -unset or at least 1 key=value pair")
    node_id = await _node_id(session, client)
    await client.tasks.apply_node_meta(
        node_id, meta, reason=session.args.m or "", cas=session.args.cas
    )
