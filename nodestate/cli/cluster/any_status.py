"""`status`: find out what an id belongs to, and run the status command of that noun."""

from collections.abc import Coroutine
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from nodestate.cli.catalog import find
from nodestate.cli.flags import switch
from nodestate.cli.lookup import nodes_called
from nodestate.cli.session import CommandError, Session, command
from nodestate.client import Client
from nodestate.errors import ResponseError

_NOUNS: Final = {
    "jobs": "job",
    "allocs": "alloc",
    "nodes": "node",
    "deployment": "deployment",
    "evals": "eval",
    "namespaces": "namespace",
}
"""Maps each search context to the noun of its status command, as `allocs` to `alloc status`."""


@command(
    "status",
    "0af996ed",
    does="read",
    json=True,
    flags=[switch("verbose", "full ids, and more detail")],
    error_prefix="Error querying search with id",
)
async def _status(
    session: Session, client: Client, id_: str | None = None
) -> int | None:
    """List the jobs, or show the record that has this id or id prefix.

    A node's name works too, unless the id of another kind of record begins so.
    """
    noun, ids = "job", []
    if id_ is not None:
        noun, id_ = await _identify(client, id_.strip())
        ids = [id_]
    shown, _ = find([noun, "status"])
    assert shown is not None
    args = shown.parser().parse([])
    vars(args).update(vars(session.args), arguments=ids)
    showing = shown.run(replace(session, command=shown.words, args=args))
    return await showing if isinstance(showing, Coroutine) else showing


async def _identify(client: Client, text: str) -> tuple[str, str]:
    """Return the noun and id of the only record whose id is `text`, or else begins with `text`.

    If `text` names a node, and no other kind of record matches, `text` itself is returned as the
    id.
    """
    found = await client.search.by_prefix(text)
    # Servers match ids by whole bytes and ignore an odd last digit, so check the prefix again.
    in_any_case = [
        (noun, id_)
        for context, noun in _NOUNS.items()
        for id_ in dict.fromkeys(found.matches.get(context) or ())
        if id_.lower().startswith(text.lower())
    ]
    matches = [one for one in in_any_case if one[1].startswith(text)]
    matches = [one for one in matches if one[1] == text] or matches
    if all(noun == "node" for noun, _ in matches):
        with suppress(ResponseError):  # the token may not list nodes
            if await nodes_called(client, text):
                return "node", text
    # Matches that ignore case come last: a node's name such as DB1 may also begin an id (db1…).
    matches = matches or in_any_case
    if not matches:
        raise CommandError(
            f'Unable to resolve ID: "{text}"',
            hint="-namespace '*' looks in all namespaces",
        )
    if len(matches) > 1:
        lines = "\n".join(f"  {noun} {id_}" for noun, id_ in matches)
        raise CommandError(
            f'Multiple matches found for id "{text}"\n{lines}',
            hint=f"give more of the id, or its kind: 'nodestate {matches[0][0]} status'",
        )
    return matches[0]
