"""The `var` commands that read and write variables: put, get, list and purge."""

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Final

from msgspec.structs import replace

from nodestate.cli.access.variable_files import (
    FORMATS,
    as_hcl,
    read_value,
    read_variable,
)
from nodestate.cli.flags import Flag, one_of, repeated, switch
from nodestate.cli.lookup import enter_variable_namespace
from nodestate.cli.session import (
    STANDARD_INPUT,
    CommandError,
    Session,
    as_json,
    command,
    error_prefix,
)
from nodestate.cli.terminal import columns, go_time, pairs
from nodestate.client import Client, Query
from nodestate.errors import NodestateError, ResponseError
from nodestate.model.encoding import encode_json
from nodestate.model.job import DEFAULT_NAMESPACE
from nodestate.model.outcome import LOCK_NOT_HELD, LOCKED
from nodestate.wire.variables import VariableShown

LOCK_ID: Final = "NODESTATE_LOCK_ID"
"""The environment variable in which `var lock` gives its command the lock's id."""
MERGES_MAX: Final = 32

_LOCKED_HINT: Final = (
    "under `var lock`, add -locked; `var unlock` takes a lock from its holder"
)
_EMPTY_HINT: Final = "-unset <key> removes an item; only a variable in HCL or JSON can have an empty value"
_OUTPUTS: Final = (*FORMATS, "table", "none")


_CONDITION_FLAGS: Final = [
    Flag(
        "check-index", "<index>", "only if the variable has this check index", kind=int
    ),
    switch("locked", f"as the holder of its lock, whose id is in {LOCK_ID}"),
]


def _lock_id(session: Session) -> str:
    if not session.args.locked:
        return ""
    if lock_id := session.environment.get(LOCK_ID):
        return lock_id
    raise session.refuse(f"-locked needs {LOCK_ID}, which `var lock` sets")


def _refusal(error: CommandError) -> str:
    """Return the server's error text if `error` was caused by a 409 Conflict; else ""."""
    cause = error.__cause__
    if isinstance(cause, ResponseError) and cause.status == 409:
        return cause.text
    return ""


def _items(session: Session, words: list[str]) -> dict[str, str]:
    """Return the items given as `key=value`, `key=@file` or `key=-`. No error quotes a value."""
    items = {}
    for number, word in enumerate(words, 1):
        key, is_pair, value = word.partition("=")
        if not key or not is_pair:
            raise session.refuse(f"Item {number} is not of the form <key>=<value>")
        if not value:  # mostly because a shell's variable is not set
            raise CommandError(f"The value of {key} is empty", hint=_EMPTY_HINT)
        if value == STANDARD_INPUT or value.startswith("@"):
            try:
                value = read_value(session, value.removeprefix("@"), _EMPTY_HINT)
            except CommandError as error:
                text = f"Error reading the value of {key}: {error}"
                raise CommandError(text, hint=error.hint) from None
        elif value.startswith("\\@"):
            value = value[1:]
        items[key] = value
    return items


def _to_put(session: Session, words: list[str]) -> VariableShown:
    """Return the variable that the arguments of `var put` describe.

    Its `modify_index`, for check-and-set, comes from the given file. It is 0 without a file, or if
    the variable goes to another path or namespace than the file names.
    """
    args = session.args
    is_path = words and words[0] != STANDARD_INPUT and not words[0].startswith("@")
    path = words.pop(0) if is_path else ""
    if not (words or (path and args.unset)):
        raise session.refuse(
            "This command takes a <path> and at least one <key>=<value>, or a @file"
        )
    is_file = words and (words[0] == STANDARD_INPUT or re.fullmatch("@[^=]*", words[0]))
    if is_path and not is_file:
        if args.unset and not args.merge:
            raise session.refuse("-unset needs -merge, or a @file")
        return VariableShown(path=path, items=_items(session, words))
    read = read_variable(session, words.pop(0).removeprefix("@"), getattr(args, "in"))
    if not (path or read.path):
        raise session.refuse("The file names no path: give one before the file")
    path, namespace = path or read.path, args.namespace or read.namespace
    is_copy = (path.strip("/"), namespace) != (read.path.strip("/"), read.namespace)
    return VariableShown(
        namespace=namespace,
        path=path,
        modify_index=0 if is_copy else read.modify_index,
        items={**(read.items or {}), **_items(session, words)},
    )


def _without_unset(
    session: Session, words: Sequence[str], items: dict[str, str]
) -> dict[str, str]:
    """Return the items but those that `-unset` names; `words` are the arguments of `var put`.

    A name of no item is an error, since a typo must not leave a leaked secret in place.
    """
    keys = []
    for typed in session.args.unset:
        parts = [*filter(None, typed.split(","))]
        keys += parts if parts and typed not in items else [typed]
    for key in keys:
        if key not in items:
            shown = re.sub("(?s)=.*", "=…", key)  # no error quotes a value
            raise CommandError(
                f'-unset: there is no item "{shown}", so nothing was written',
                hint=f"the items are {_listed(items)}" if items else "check the path",
            )
        if any(word.startswith(f"{key}=") for word in words):
            raise session.refuse(f"{key} has a value, and -unset too")
    return {key: value for key, value in items.items() if key not in keys}


def _listed(keys: Iterable[str]) -> str:
    return ", ".join(f'"{key}"' for key in sorted(keys))


async def _merge(
    client: Client,
    sent: VariableShown,
    without_unset: Callable[[dict[str, str]], dict[str, str]],
    lock_id: str,
) -> VariableShown:
    for _ in range(MERGES_MAX):
        items, cas = sent.items or {}, 0
        try:
            stored = await client.variables.read(sent.path, Query(consistent=True))
            items, cas = (stored.items or {}) | items, stored.modify_index
        except ResponseError as error:
            if error.status != 404:
                raise CommandError(
                    f"-merge could not read the variable: {error}"
                ) from error
        kept = without_unset(items)
        try:
            return await client.variables.put(sent.path, kept, cas=cas, lock_id=lock_id)
        except ResponseError as error:
            if not error.text.startswith("cas conflict"):
                raise
    raise CommandError(
        f"Nothing was written: other writers changed the variable during each of {MERGES_MAX} tries. Try again"
    )


def _write(session: Session, variable: VariableShown, form: str) -> None:
    console = session.console
    if form == "json":
        console.output(as_json(encode_json(variable)))
    elif form == "hcl":
        console.output(as_hcl(variable))
    elif form == "table":
        rows = [
            ("Namespace", variable.namespace),
            ("Path", variable.path),
            ("Create Time", go_time(variable.create_time)),
            ("Modify Time", go_time(variable.modify_time)),
            ("Check Index", str(variable.modify_index)),
        ]
        if lock := variable.lock:
            times = f"TTL {lock.ttl}, delay {lock.lock_delay}"
            rows.append(("Lock", f"held with the index {lock.index} ({times})"))
        console.output(pairs(rows))
        console.heading("Items")
        console.output(pairs(sorted((variable.items or {}).items())))


@command(
    "var put",
    "nomad/jobs/web user=admin password=@password.txt\n  nodestate var put app/new @old.nv.hcl",
    does="write",
    json=True,
    flags=[
        *_CONDITION_FLAGS,
        switch("force", "replace the variable if it exists"),
        switch("merge", "keep its other items"),
        repeated(
            "unset", "items to remove, with commas between; needs -merge or a @file"
        ),
        one_of("in", FORMATS, "the file's format; else its name or content tells"),
        one_of("out", _OUTPUTS, "write the stored variable, with its items"),
    ],
)
async def _put(
    session: Session,
    client: Client,
    *words: Annotated[str, "[<path>] [@<file>|-] [<key>=<value>...]"],
) -> None:
    """Create a variable, or replace all of its items.

    @file reads a file, and - reads standard input: as a value, or as a whole
    variable in HCL or JSON.
    """
    args = session.args
    if args.force + args.merge + (args.check_index is not None) > 1:
        raise session.refuse("-force, -merge and -check-index can't be combined")
    lock_id, sent = _lock_id(session), _to_put(session, [*words])
    cas = sent.modify_index if args.check_index is None else args.check_index
    # A locked variable always exists, so the lock's holder may replace it without -force.
    is_forced = args.force or (lock_id and not cas and args.check_index is None)
    if sent.namespace:
        client.namespace = sent.namespace
    without_unset = partial(_without_unset, session, words)
    items, dropped = {} if args.merge else without_unset(sent.items or {}), ""
    if not args.merge and (is_forced or not cas):
        with suppress(NodestateError):  # the variable may not exist, or not be readable
            stored = (await client.variables.read(sent.path)).items or {}
            dropped = _listed(stored.keys() - items)
    try:
        with error_prefix("Error writing variable"):
            if args.merge:
                variable = await _merge(client, sent, without_unset, lock_id)
            else:
                variable = await client.variables.put(
                    sent.path, items, cas=None if is_forced else cas, lock_id=lock_id
                )
    except CommandError as error:
        is_conflict = _refusal(error) not in {"", LOCK_NOT_HELD}
        if _refusal(error) == LOCKED:
            error.hint = _LOCKED_HINT
        elif is_conflict and cas == 0:
            error.hint = f"-merge keeps other items; -force drops {dropped or 'them'}"
        elif is_conflict and args.check_index is None:
            error.hint = (
                f"the file was read at index {cas}; -force writes it all the same"
            )
        raise
    if dropped and is_forced:
        session.console.error(f"Warning: dropped {dropped}; -merge keeps other items")
    if variable.lock:  # its id is a secret, and output ends up in logs
        variable = replace(variable, lock=replace(variable.lock, id=""))
    if session.wrote_json(variable):
        return
    if args.out in {None, "none"}:
        session.console.output(
            f'Successfully wrote variable "{sent.path}" with check index {variable.modify_index}!'
        )
    else:
        _write(session, variable, args.out)


@command(
    "var get",
    "-item password nomad/jobs/web",
    does="read",
    json=True,
    flags=[
        Flag("item", "<key>", "write only this item's value"),
        one_of("out", _OUTPUTS, "a table by default; `var put` reads hcl and json"),
    ],
    error_prefix="Error retrieving variable",
    lists="var",
)
async def _get(session: Session, client: Client, path: str) -> None:
    """Show a variable with its items."""
    key = session.args.item
    await enter_variable_namespace(client, path)
    read = await client.variables.read(path).answer()
    items = read.value.items or {}
    if key is not None:
        if key not in items:
            raise CommandError(f'Variable does not contain "{key}" item')
        session.console.exactly(items[key])
    elif not session.wrote_json(read):
        _write(session, read.value, session.args.out or "table")


@command(
    "var list",
    "nomad/jobs/",
    does="read",
    json=True,
    flags=[
        one_of(
            "out",
            ("json", "table", "terse"),
            "a table by default; terse is a path per line",
        )
    ],
    error_prefix="Error retrieving variables",
    takes="at most one argument: <prefix>",
)
async def _list(session: Session, client: Client, prefix: str = "") -> None:
    """List the variables that your token may list, without their items."""
    read = await client.variables.list(prefix=prefix).answer()
    session.args.json |= session.args.out == "json"
    if session.wrote_json(read):
        return
    if session.args.out == "terse":
        for one in read.value:
            namespace = f"{one.namespace}|" * session.is_in_all_namespaces
            session.console.output(namespace + one.path)
        return
    rows = [[one.namespace, one.path, go_time(one.modify_time)] for one in read.value]
    session.console.output(
        columns([["Namespace", "Path", "Last Updated"], *rows])
        if rows
        else "No variables found"
    )


async def _require_variable(client: Client, path: str) -> None:
    """Raise `CommandError` if the variable is missing; needs only the permission to delete it.

    Deleting a missing variable is no error to the servers. With the index 0 it changes nothing, and
    is a conflict only if the variable exists.
    """
    try:
        await client.variables.delete(path, cas=0)
    except ResponseError as error:
        if error.status != 409:
            raise
        return
    namespace = client.namespace or DEFAULT_NAMESPACE
    raise CommandError(
        f'Nothing was purged: namespace "{namespace}" has no variable "{path}"'
    )


@command("var purge", "nomad/jobs/web", does="destroy", flags=_CONDITION_FLAGS)
async def _purge(session: Session, client: Client, path: str) -> None:
    """Delete a variable permanently."""
    cas, lock_id = session.args.check_index, _lock_id(session)
    try:
        with error_prefix("Error purging variable"):
            await _require_variable(client, path)
            await client.variables.delete(path, cas=cas, lock_id=lock_id)
    except CommandError as error:
        if _refusal(error) == LOCKED:
            error.hint = _LOCKED_HINT
        raise
    session.console.output(f'Successfully purged variable "{path}"!')
