"""`status`: find out what an id belongs to, and run the status command of that noun."""

from collections.abc import Coroutine
from typing import Final

from msgspec.structs import replace

from nodestate.cli.main import find
from nodestate.cli.session import CommandError, Flags, Session, command

_NOUNS: Final = {
    "jobs": "job",
    "allocs": "alloc",
    "nodes": "node",
    "deployment": "deployment",
    "evals": "eval",
    "namespaces": "namespace",
}
"""The contexts of a search whose records have a status command, and its noun."""


@command(
    "status",
    "List the jobs, or show whatever has this id or id prefix.",
    "nodestate status 0af996ed",
    arguments="[<id>]",
    shows_json=True,
    flags=lambda flags: flags.switch("verbose", "full ids, and more detail"),
)
async def _status(session: Session) -> int | None:
    arguments = session.args.arguments
    if len(arguments) > 1:
        raise session.refuse("This command takes either no arguments or one: <id>")
    noun = "job"
    if arguments:
        noun, id_ = await _identify(session, arguments[0].strip())
        arguments = [id_]
    shown, _ = find([noun, "status"])
    assert shown is not None
    flags = Flags(shown.words, shown.synopsis, shown.example)
    shown.declare(flags)
    args = flags.parse([])
    vars(args).update(vars(session.args), arguments=arguments)
    showing = shown.run(replace(session, command=shown.words, args=args))
    return await showing if isinstance(showing, Coroutine) else showing


async def _identify(session: Session, text: str) -> tuple[str, str]:
    """Return the noun and id of the one record that has this id, or else this prefix."""
    if not text:
        raise CommandError("The id is empty")
    found = await session.asked(
        "Error querying search with id", lambda client: client.search.by_prefix(text)
    )
    # Servers match ids by whole bytes, so they pass over an odd last digit.
    matches = [
        (noun, id_)
        for context, noun in _NOUNS.items()
        for id_ in dict.fromkeys(found.matches.get(context) or ())
        if id_.startswith(text)
    ]
    matches = [one for one in matches if one[1] == text] or matches
    if not matches:
        raise CommandError(
            f'Unable to resolve ID: "{text}"',
            hint="'nodestate node status' also takes the name of a node; "
            "-namespace '*' looks in all namespaces",
        )
    if len(matches) > 1:
        lines = "\n".join(f"  {noun} {id_}" for noun, id_ in matches)
        raise CommandError(
            f'Multiple matches found for id "{text}"\n{lines}',
            hint=f"give more of the id, or its kind: 'nodestate {matches[0][0]} status'",
        )
    return matches[0]
