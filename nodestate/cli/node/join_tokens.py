"""`node join-token`: create, list, delete."""

import re
import shlex
from typing import Final

from nodestate.cli.flags import Flag, duration, switch
from nodestate.cli.session import Session, command
from nodestate.cli.terminal import columns, pairs, point_in_time
from nodestate.client import Client
from nodestate.model.join_token import ID_BYTES
from nodestate.wire.join_tokens import JoinTokenShown

NO_FINGERPRINT: Final = (
    "Warning: the token has no fingerprint, as the server has no HTTPS or does not know "
    "the CA of its certificate. With HTTPS, the agent trusts -ca-cert or the system's CAs; "
    "without, it sends the token unencrypted."
)


@command(
    "node join-token create",
    "-ttl 2h -uses 10",
    does="write",
    flags=[
        duration("ttl", "how long nodes can join with it", default="1h"),
        Flag("uses", "<count>", "how many nodes can join", default=1, kind=int),
        Flag("node-pool", "<name>", "the pool of its nodes; else any", default=""),
        switch("quiet", "print only the token"),
    ],
    error_prefix="Error creating join token",
)
async def _create(session: Session, client: Client) -> None:
    """Create a token with which new agents join."""
    args, console = session.args, session.console
    text, token = await client.join_tokens.create(
        ttl=args.ttl, uses=args.uses, node_pool=args.node_pool
    )
    if not text.fingerprint:
        console.error(NO_FINGERPRINT)
    if args.quiet:
        console.output(text.reveal())
        return
    console.output(pairs(_described(session, token)))
    flags = ["-address", ",".join(client.addresses), "-join", text.reveal()]
    if token.node_pool:
        flags = ["-node-pool", token.node_pool, *flags]
    console.output(
        "\nThe token is shown only now. On the new machine, run as root:\n\n"
        f"  nodestate node install -raw-exec {shlex.join(flags)}\n\n"
        "-raw-exec lets jobs run commands there, and -docker containers.\n"
        "Without systemd, give these flags and -data-dir to 'nodestate node agent'."
    )


def _described(session: Session, token: JoinTokenShown) -> list[tuple[str, str]]:
    status = "used up" if token.used >= token.uses else "valid"
    if token.expiration_time.ns <= session.clock.now_ns():
        status = "expired"
    return [
        ("ID", token.id),
        ("Node Pool", token.node_pool or "<any>"),
        ("Used", f"{token.used} of {token.uses}"),
        ("Expires", point_in_time(token.expiration_time.ns)),
        ("Status", status),
    ]


@command(
    "node join-token list",
    does="read",
    json=True,
    error_prefix="Error listing join tokens",
    lists="node join-token",
)
async def _list(session: Session, client: Client) -> None:
    """List the join tokens, without their secrets."""
    read = await client.join_tokens.list().answer()
    if session.wrote_json(read):
        return
    rows = [dict(_described(session, one)) for one in read.value]
    session.console.output(
        columns([list(rows[0]), *(list(row.values()) for row in rows)])
        if rows
        else "No join tokens"
    )


@command(
    "node join-token delete",
    "5f1c0e7a9b3d2c48",
    does="destroy",
    error_prefix="Error deleting join token",
)
async def _delete(session: Session, client: Client, id_: str) -> None:
    """Delete a join token; its nodes stay."""
    if not re.fullmatch(f"[0-9a-f]{{{2 * ID_BYTES}}}", id_):
        # The argument may be the secret token itself, which must not appear in a URL or an error.
        raise session.refuse(
            "This is not the ID of a join token: 'nodestate node join-token list' shows the IDs"
        )
    await client.join_tokens.delete(id_)
    session.console.output(f"Deleted join token {id_}")
