"""`node meta`: read, apply."""

from collections.abc import Mapping
from typing import Annotated, Final

from nodestate.cli.flags import Flag, repeated
from nodestate.cli.lookup import find_node
from nodestate.cli.session import Session, command, failing
from nodestate.cli.terminal import pairs
from nodestate.client import Client

_NODE_FLAG: Final = Flag(
    "node-id", "<node>", "the node's id, the start of it, or its name"
)


async def _node_id(session: Session, client: Client) -> str:
    if not session.args.node_id:
        raise session.refuse("-node-id is required: it names the node to ask")
    with failing("Error querying node"):
        return (await find_node(client, session.args.node_id)).value.id


@command(
    "node meta read",
    "-node-id web1",
    does="read",
    asks="server",
    template=True,
    flags=[_NODE_FLAG],
    failing="Error reading dynamic node metadata",
)
async def _read(session: Session, client: Client) -> None:
    """Ask a node's agent for its metadata."""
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
    flags=[_NODE_FLAG, repeated("unset", "keys to remove, with commas between")],
    failing="Error applying dynamic node metadata",
)
async def _apply(
    session: Session, client: Client, *words: Annotated[str, "[<key>=<value>...]"]
) -> None:
    """Set or remove metadata of a node, without restarting its agent."""
    parts = (word.partition("=") for word in words)
    meta: dict[str, str | None] = {key: text for key, _, text in parts}
    meta |= dict.fromkeys(filter(None, ",".join(session.args.unset).split(",")))
    if not meta:
        raise session.refuse("Must specify -unset or at least 1 key=value pair")
    node_id = await _node_id(session, client)
    await client.tasks.apply_node_meta(node_id, meta)
