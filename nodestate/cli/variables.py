"""`var`: put, get, list, purge."""

from typing import Final

from nodestate.cli.lookup import enter_variable_namespace
from nodestate.cli.session import (
    STANDARD_INPUT,
    CommandError,
    Flags,
    Session,
    command,
    failing,
)
from nodestate.cli.terminal import columns, go_time, pairs
from nodestate.errors import ResponseError
from nodestate.wire.variables import VariableShown

_PATH: Final = "<path>"


def _declare_check_index(flags: Flags) -> None:
    flags.value(
        "check-index", "<index>", "only if the variable has this check index", kind=int
    )


def _declare_put(flags: Flags) -> None:
    _declare_check_index(flags)
    flags.switch("force", "replace the variable if it exists")


def _items(session: Session, words: list[str]) -> dict[str, str]:
    """Read `key=value`, `key=@file` and `key=-`; an error quotes no value."""
    items = {}
    for number, word in enumerate(words, 1):
        key, is_pair, value = word.partition("=")
        if not key or not is_pair:
            raise session.refuse(f"Item {number} is not of the form <key>=<value>")
        if value == STANDARD_INPUT or value.startswith("@"):
            with failing(f"Error reading the value of {key}"):
                value = session.read_text(value.removeprefix("@"))
        elif value.startswith("\\@"):
            value = value[1:]
        items[key] = value
    return items


def _metadata(variable: VariableShown) -> str:
    return pairs(
        [
            ("Namespace", variable.namespace),
            ("Path", variable.path),
            ("Create Time", go_time(variable.create_time)),
            ("Modify Time", go_time(variable.modify_time)),
            ("Check Index", str(variable.modify_index)),
        ]
    )


@command(
    "var put",
    "Create a variable, or replace all of its items. A value @file is read from that file, "
    "and - from standard input.",
    "nodestate var put nomad/jobs/web user=admin password=@password.txt",
    arguments="<path> <key>=<value>...",
    flags=_declare_put,
    shows_json=True,
)
async def _put(session: Session) -> None:
    args = session.args
    if len(args.arguments) < 2:
        raise session.refuse(
            "This command takes a <path> and at least one <key>=<value>"
        )
    if args.force and args.check_index is not None:
        raise session.refuse("-force can't be combined with -check-index")
    path, *words = args.arguments
    items, cas = _items(session, words), None if args.force else args.check_index or 0
    try:
        variable = await session.asked(
            "Error writing variable",
            lambda client: client.variables.put(path, items, cas=cas),
        )
    except CommandError as error:
        cause = error.__cause__
        if cas == 0 and isinstance(cause, ResponseError) and cause.status == 409:
            error.hint = "-force replaces a variable that exists"
        raise
    if not session.wrote_json(variable):
        session.console.output(
            f'Successfully wrote variable "{path}" with check index {variable.modify_index}!'
        )


@command(
    "var get",
    "Show a variable with its items.",
    "nodestate var get -item password nomad/jobs/web",
    arguments=_PATH,
    flags=lambda flags: flags.value("item", "<key>", "write only this item's value"),
    shows_json=True,
)
async def _get(session: Session) -> None:
    path, key = session.one_argument("path"), session.args.item
    async with session.client() as client:
        with failing("Error retrieving variable"):
            await enter_variable_namespace(client, path)
            read = await client.variables.read(path).answer()
    items, console = read.value.items or {}, session.console
    if key is not None:
        if key not in items:
            raise CommandError(f'Variable does not contain "{key}" item')
        console.exactly(items[key])
    elif not session.wrote_json(read):
        console.output(_metadata(read.value))
        console.heading("Items")
        console.output(pairs(sorted(items.items())))


@command(
    "var list",
    "List the variables that your token may list, without their items.",
    "nodestate var list nomad/jobs/",
    arguments="[<prefix>]",
    shows_json=True,
)
async def _list(session: Session) -> None:
    prefix, *others = session.args.arguments or [""]
    if others:
        raise session.refuse("This command takes at most one argument: <prefix>")
    read = await session.asked(
        "Error retrieving variables",
        lambda client: client.variables.list(prefix=prefix).answer(),
    )
    if session.wrote_json(read):
        return
    rows = [[one.namespace, one.path, go_time(one.modify_time)] for one in read.value]
    session.console.output(
        columns([["Namespace", "Path", "Last Updated"], *rows])
        if rows
        else "No variables found"
    )


@command(
    "var purge",
    "Delete a variable for good.",
    "nodestate var purge nomad/jobs/web",
    arguments=_PATH,
    flags=_declare_check_index,
)
async def _purge(session: Session) -> None:
    path, cas = session.one_argument("path"), session.args.check_index
    await session.asked(
        "Error purging variable", lambda client: client.variables.delete(path, cas=cas)
    )
    session.console.output(f'Successfully purged variable "{path}"!')
