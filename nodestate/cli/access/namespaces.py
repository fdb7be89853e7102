"""`namespace`: list, status, apply, delete."""

from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from nodestate.cli.session import CommandError, Session, command
from nodestate.cli.specifications import known_keys, read_specification, text_of
from nodestate.cli.terminal import columns, pairs
from nodestate.errors import RequestError
from nodestate.hcl.tree import Array, Body, Item
from nodestate.model.namespace import NO_LIMITS, Namespace, NamespaceCapabilities

_NAMESPACE: Final = "<namespace>"
_FORM: Final = (
    'expected: name = "…" description = "…" meta { key = "value" } '
    'capabilities { enabled_task_drivers = ["…"] disabled_task_drivers = ["…"] }'
)


def _from_json(session: Session, sent: dict[str, Any]) -> Namespace:
    fields = known_keys(session, sent, Namespace)
    if fields.get("Quota") or fields.get("NodePoolConfiguration"):
        raise RequestError("'Quota' and 'NodePoolConfiguration' are not supported")
    return msgspec.convert(fields, Namespace)


def _from_hcl(body: Body) -> Namespace:
    namespace = Namespace(name="")
    for item in body.items:
        match item:
            case Item(key="name"):
                namespace = replace(namespace, name=text_of(item))
            case Item(key="description"):
                namespace = replace(namespace, description=text_of(item))
            case Item(key="meta", value=Body(items=items)):
                meta = {one.key: text_of(one) for one in items}
                namespace = replace(namespace, meta=(namespace.meta or {}) | meta)
            case Item(key="capabilities", value=Body(items=items)):
                drivers = {one.key: _drivers(one) for one in items}
                limits = replace(namespace.capabilities or NO_LIMITS, **drivers)
                namespace = replace(namespace, capabilities=limits)
            case _:
                raise _unsupported(item)
    return namespace


def _drivers(item: Item) -> tuple[str, ...]:
    is_known = item.key in NamespaceCapabilities.__struct_fields__
    if not is_known or not isinstance(item.value, Array):
        raise _unsupported(item)
    return tuple(text_of(replace(item, value=one)) for one in item.value.values)


def _unsupported(item: Item) -> RequestError:
    return RequestError(f"{item.key!r} at {item.place} is not supported; {_FORM}")


async def _starting_with(session: Session, prefix: str) -> list[Namespace]:
    listed = await session.asked(
        "Error retrieving namespaces",
        lambda client: client.namespaces.list(prefix=prefix).answer(),
    )
    return listed.value


async def _named(session: Session) -> Namespace:
    """Return the namespace that the argument names, or is the only prefix of."""
    name = session.one_argument("namespace")
    found = await _starting_with(session, name)
    if not found:
        raise CommandError(f'Namespace "{name}" matched no namespaces')
    if len(found) > 1 and found[0].name != name:
        raise CommandError(f"Prefix matched multiple namespaces\n\n{_table(found)}")
    return found[0]


def _table(namespaces: list[Namespace]) -> str:
    rows = [[one.name, one.description] for one in namespaces]
    return columns([["Name", "Description"], *rows])


@command(
    "namespace list",
    "List the namespaces in which your token may do anything.",
    "nodestate namespace list",
    shows_json=True,
)
async def _list(session: Session) -> None:
    read = await session.asked(
        "Error retrieving namespaces", lambda client: client.namespaces.list().answer()
    )
    if not session.wrote_json(read):
        session.console.output(
            _table(read.value) if read.value else "No namespaces found"
        )


@command(
    "namespace status",
    "Show a namespace.",
    "nodestate namespace status ops",
    arguments=_NAMESPACE,
    shows_json=True,
)
async def _status(session: Session) -> None:
    namespace = await _named(session)
    if session.wrote_json(namespace):
        return
    limits = namespace.capabilities or NO_LIMITS
    shown = [
        ("Name", namespace.name),
        ("Description", namespace.description),
        ("EnabledDrivers", ",".join(limits.enabled_task_drivers or ["*"])),
        ("DisabledDrivers", ",".join(limits.disabled_task_drivers or [])),
    ]
    session.console.output(pairs(shown))
    if namespace.meta:
        session.console.output("\nMetadata\n" + pairs(sorted(namespace.meta.items())))


@command(
    "namespace apply",
    "Create or update a namespace, by name or from an HCL or JSON file (- for standard input).",
    'nodestate namespace apply -description "For the night shift" ops',
    arguments="<name-or-path>",
    flags=lambda flags: flags.value(
        "description", "<text>", "what the namespace is for"
    ),
)
async def _apply(session: Session) -> None:
    named, description = session.one_argument("name-or-path"), session.args.description
    # No name has a dot or a slash, so a misspelt path does not become a namespace.
    if named == "-" or {".", "/"} & set(named) or Path(named).is_file():  # noqa: ASYNC240  nothing else runs
        namespace = read_specification(
            session, named, partial(_from_json, session), _from_hcl
        )
    else:
        known = (
            one for one in await _starting_with(session, named) if one.name == named
        )
        namespace = next(known, Namespace(name=named))
    limits = namespace.capabilities or NO_LIMITS
    await session.asked(
        "Error applying namespace",
        lambda client: client.namespaces.put(
            namespace.name,
            description=namespace.description if description is None else description,
            meta=namespace.meta,
            enabled_task_drivers=limits.enabled_task_drivers or (),
            disabled_task_drivers=limits.disabled_task_drivers or (),
        ),
    )
    session.console.output(f'Successfully applied namespace "{namespace.name}"!')


@command(
    "namespace delete",
    "Delete a namespace in which there are no live jobs.",
    "nodestate namespace delete ops",
    arguments=_NAMESPACE,
)
async def _delete(session: Session) -> None:
    name = session.one_argument("namespace")
    await session.asked(
        "Error deleting namespace", lambda client: client.namespaces.delete(name)
    )
    session.console.output(f'Successfully deleted namespace "{name}"!')
