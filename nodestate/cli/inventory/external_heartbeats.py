"""`node heartbeat -external`: keep machines without an agent alive, or report them down."""

from collections.abc import Sequence
from typing import Final

from nodestate.cli.session import STANDARD_INPUT, CommandError, Session
from nodestate.client import Client
from nodestate.formats.texts import decode_text
from nodestate.model.text import quoted
from nodestate.wire.nodes import ExternalHeard

NAMES_BYTES_MAX: Final = 64 << 20
NODES_PER_REQUEST_MAX: Final = 5000
"""How many nodes one request names at most; few enough to fit in a request body, and to be answered
in time even if every node changes."""


async def heartbeat_external(
    session: Session, client: Client, arguments: Sequence[str]
) -> None:
    """Report the named external nodes as ready, or with `-down` as down.

    Only changes are printed, so that cron stays quiet. An unknown name fails the command, but only
    after all other nodes have been reported.
    """
    if not arguments:
        raise session.refuse(
            "-external takes names or ids, or - to read them from standard input"
        )
    is_down = session.args.down or session.args.status == "down"
    if session.args.status not in {"ready", "down"}:
        raise session.refuse("-status must be ready or down for an external node")
    names = [one for one in arguments if one != STANDARD_INPUT]
    if STANDARD_INPUT in arguments:
        content = session.read_bytes(STANDARD_INPUT, NAMES_BYTES_MAX + 1)
        text = decode_text(
            content,
            "standard input",
            bytes_max=NAMES_BYTES_MAX,
            may_be_empty=True,  # a prober may have found no machine
        )
        names += filter(None, map(str.strip, text.splitlines()))

    answers = []
    for start in range(0, len(names), NODES_PER_REQUEST_MAX):
        batch = names[start : start + NODES_PER_REQUEST_MAX]
        if is_down:
            answers.append(await client.nodes.heartbeat_external(down=batch))
        else:
            answers.append(await client.nodes.heartbeat_external(ready=batch))
    # `errors` is not merged: the servers refuse no entry if all are strings, and all are in the
    # same list (ready or down).
    heard = ExternalHeard(
        index=max((one.index for one in answers), default=0),
        changed=tuple(name for one in answers for name in one.changed),
        unknown=tuple(name for one in answers for name in one.unknown),
    )

    if not session.wrote_json(heard):
        status = "down" if is_down else "ready"
        for name in heard.changed:
            session.console.output(f"Node {quoted(name)} is now {status}")
    if heard.unknown:
        lines = (
            f"No external node has the name or id {quoted(x)}" for x in heard.unknown
        )
        raise CommandError("\n".join(lines))
