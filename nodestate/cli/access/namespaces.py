"""The `namespace` commands: list, inspect, status, apply and delete."""

from pathlib import Path
from typing import Any, Final

import msgspec

from nodestate.cli.flags import free_text
from nodestate.cli.session import CommandError, Session, command, error_prefix
from nodestate.cli.specifications import known_keys, read_block, read_specification
from nodestate.cli.terminal import columns, pairs
from nodestate.client import Client, Query
from nodestate.errors import RequestError
from nodestate.languages.hcl.tree import Body
from nodestate.model.namespace import NO_LIMITS, Namespace

_FORM: Final = (
    'expected: name = "…" description = "…" meta { key = "value" } '
    'capabilities { enabled_task_drivers = ["…"] disabled_task_drivers = ["…"] '
    'enabled_network_modes = ["…"] disabled_network_modes = ["…"] }'
)


_READING: Final = "Error retrieving namespaces"


def _from_json(sent: dict[str, Any]) -> Namespace:
    fields = known_keys(sent, Namespace)
    if fields.get("Quota") or fields.get("NodePoolConfiguration"):
        raise RequestError("'Quota' and 'NodePoolConfiguration' are not supported")
    return msgspec.convert(fields, Namespace)


def _from_hcl(body: Body) -> Namespace:
    sent = read_block(body, Namespace, {}, _FORM)
    return msgspec.convert({"Name": ""} | sent, Namespace)


def _table(namespaces: list[Namespace]) -> str:
    rows = [[one.name, one.description] for one in namespaces]
    return columns([["Name", "Description"], *rows])


@command("namespace list", does="read", template=True, error_prefix=_READING)
async def _list(session: Session, client: Client) -> None:
    """List the namespaces that your token has access to."""
    read = await client.namespaces.list().answer()
    if not session.wrote_json(read, "newest first"):
        session.console.output(
            _table(read.value) if read.value else "No namespaces found"
        )


@command("namespace inspect", "ops", does="read", template=True, error_prefix=_READING)
async def _inspect(session: Session, client: Client, namespace: str) -> None:
    """Print a namespace as JSON."""
    session.args.json = True
    await _status(session, client, namespace)


@command("namespace status", "ops", does="read", template=True, error_prefix=_READING)
async def _status(session: Session, client: Client, namespace: str) -> None:
    """Show a namespace."""
    listed = await client.namespaces.list(prefix=namespace)
    if not listed:
        raise CommandError(f'Namespace "{namespace}" matched no namespaces')
    found = listed[0]
    if len(listed) > 1 and found.name != namespace:
        raise CommandError(f"Prefix matched multiple namespaces\n\n{_table(listed)}")
    if session.wrote_json(found):
        return
    limits = found.capabilities or NO_LIMITS
    shown = [
        ("Name", found.name),
        ("Description", found.description),
        ("EnabledDrivers", ",".join(limits.enabled_task_drivers or ["*"])),
        ("DisabledDrivers", ",".join(limits.disabled_task_drivers or [])),
        ("EnabledNetworkModes", ",".join(limits.enabled_network_modes or ["*"])),
        ("DisabledNetworkModes", ",".join(limits.disabled_network_modes or [])),
    ]
    session.console.output(pairs(shown))
    if found.meta:
        session.console.output("\nMetadata\n" + pairs(sorted(found.meta.items())))


@command(
    "namespace apply",
    '-description "For the night shift" ops',
    does="write",
    flags=[free_text("description", "what the namespace is for")],
    error_prefix="Error applying namespace",
)
async def _apply(session: Session, client: Client, name_or_path: str) -> None:
    """Create or update a namespace, by name or from a file.

    The file is HCL or JSON; - reads standard input.
    """
    named, description = name_or_path, session.args.description
    # No name has a dot or a slash, so a misspelt path does not become a namespace.
    if named == "-" or {".", "/"} & set(named) or Path(named).is_file():  # noqa: ASYNC240  nothing else runs
        namespace = read_specification(session, named, _from_json, _from_hcl)
    else:
        with error_prefix(_READING):
            listed = await client.namespaces.list(prefix=named)
        known = (one for one in listed if one.name == named)
        namespace = next(known, Namespace(name=named))
    limits = namespace.capabilities or NO_LIMITS
    await client.namespaces.put(
        namespace.name,
        description=namespace.description if description is None else description,
        meta=namespace.meta,
        enabled_task_drivers=limits.enabled_task_drivers or (),
        disabled_task_drivers=limits.disabled_task_drivers or (),
        enabled_network_modes=limits.enabled_network_modes or (),
        disabled_network_modes=limits.disabled_network_modes or (),
    )
    session.console.output(f'Successfully applied namespace "{namespace.name}"!')


@command(
    "namespace delete", "ops", does="destroy", error_prefix="Error deleting namespace"
)
async def _delete(session: Session, client: Client, namespace: str) -> None:
    """Delete a namespace in which there are no live jobs."""
    # Deleting a missing namespace is no error to the servers, but reading it is.
    await client.namespaces.read(namespace, Query(consistent=True))
    await client.namespaces.delete(namespace)
    session.console.output(f'Successfully deleted namespace "{namespace}"!')
