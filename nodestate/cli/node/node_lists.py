"""`node status -fields` and `-out`: export the nodes as a table, CSV or an Ansible inventory."""

from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Final

import msgspec

from nodestate.cli.session import CommandError, Session, as_json
from nodestate.cli.terminal import columns, counted
from nodestate.client import Client, Query
from nodestate.client.reads import NOW
from nodestate.errors import TextError
from nodestate.inventory import ansible
from nodestate.inventory.exports import (
    SHEET_FIELDS,
    Entry,
    csv_of,
    sheet_fields,
    value_of,
)
from nodestate.inventory.machines import ADDRESS, DATACENTER, NAME

PAGE_NODES: Final = 5000
"""Nodes per page: few enough for a busy server to answer within a request's time limit."""
_TABLE_FIELDS: Final = (NAME, ADDRESS, DATACENTER, "SchedulingEligibility", "Status")
_OF_OTHER_LISTS: Final = (
    "json",
    "quiet",
    "verbose",
    "allocs",
    "os",
    "per-page",
    "page-token",
)


async def node_entries(
    client: Client, fields: Iterable[str], wanted: str = "", query: Query = NOW
) -> AsyncIterator[Entry]:
    """Yield these fields of each node that matches the filter `wanted`."""
    names = [*dict.fromkeys(fields)]
    token = ""
    while True:
        page = await client.nodes.list_fields(
            *names, query=query, filter=wanted, per_page=PAGE_NODES, next_token=token
        ).answer()
        for entry in page.value:
            yield entry
        token = page.next_token
        if not token:
            return


async def export_nodes(session: Session, client: Client) -> None:
    args = session.args
    for flag in _OF_OTHER_LISTS:
        if vars(args)[flag.replace("-", "_")]:
            typed = "t" if session.has_template else flag
            raise session.refuse(f"-{typed} cannot be used with -fields or -out")
    if args.group_by and args.out != "ansible":
        raise session.refuse("-group-by needs -out ansible")
    fields = _split([args.fields or ""])
    if args.fields is not None and not fields:
        raise session.refuse("-fields takes names such as Name,Address,Meta.rack")

    if args.out == "ansible":
        if fields:
            raise session.refuse("-fields cannot be used with -out ansible")
        await _write_inventory(session, client)
    elif args.out == "csv":
        await _write_csv(session, client, fields)
    else:
        shown = fields or _TABLE_FIELDS
        nodes = await _sorted_nodes(session, client, shown)
        rows = [[value_of(node, field) or "" for field in shown] for node in nodes]
        session.console.output(columns([shown, *rows]))


def _split(lists: Sequence[str]) -> list[str]:
    return [*filter(None, map(str.strip, ",".join(lists).split(",")))]


async def _sorted_nodes(
    session: Session, client: Client, fields: Sequence[str]
) -> list[Entry]:
    entries = node_entries(client, [NAME, *fields], session.args.filter or "")
    return sorted(
        [one async for one in entries], key=lambda one: (one[NAME], one["ID"])
    )


async def _write_csv(session: Session, client: Client, fields: Sequence[str]) -> None:
    nodes = await _sorted_nodes(
        session, client, fields or [*SHEET_FIELDS, "Meta", "External"]
    )
    if not fields:
        # Registering an agent's node again would make a second, external node of its name.
        nodes = [node for node in nodes if node["External"]]
        try:
            fields = sheet_fields(nodes)
        except TextError as error:
            raise CommandError(f"The sheet {error}: give -fields or -filter") from None
    rows = ([value_of(node, field) for field in fields] for node in nodes)
    session.console.exactly(csv_of(fields, rows), end="\n")


async def _write_inventory(session: Session, client: Client) -> None:
    group_by = [*map(_grouping_field, _split(session.args.group_by))]
    nodes = await _sorted_nodes(
        session, client, [ADDRESS, "Meta", "External", *group_by]
    )
    hosts = [node for node in nodes if node[ADDRESS]]
    inventory = ansible.inventory_of(hosts, group_by)
    session.console.exactly(as_json(msgspec.json.encode(inventory)), end="\n")
    # Ansible shows whatever an inventory script writes to standard error as an error.
    if len(hosts) < len(nodes) and session.console.is_terminal:
        left_out = counted(len(nodes) - len(hosts), "node")
        session.console.error(f"Left out: {left_out} without an address")


def _grouping_field(key: str) -> str:
    is_field = key in ansible.GROUPING_FIELDS or key.startswith(
        ("Meta.", "Attributes.")
    )
    return key if is_field else f"Meta.{key}"
