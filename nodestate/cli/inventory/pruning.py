"""`node register -prune`: purges the external nodes that are no longer in the imported list."""

from collections.abc import Sequence
from http import HTTPStatus
from operator import itemgetter
from typing import Final

from nodestate.cli.inventory.register_plan import CONSISTENT, RegisterPlan
from nodestate.cli.node.node_lists import node_entries
from nodestate.cli.session import Session, error_prefix
from nodestate.cli.terminal import bar
from nodestate.client import Client
from nodestate.client.nodes import NodeChangedError
from nodestate.errors import ResponseError
from nodestate.inventory.exports import Entry
from nodestate.inventory.machines import NAME, MachineList
from nodestate.model.outcome import NODE_NOT_FOUND
from nodestate.model.text import quoted

NOT_PRUNED: Final = "Nothing is purged, because the list has a bad row"
_REASON: Final = "no longer in the list of machines"


async def find_unlisted(
    session: Session, client: Client, given: MachineList, plan: RegisterPlan
) -> list[Entry]:
    """Return the external nodes that match `-prune` and are not in the given list.

    A held node is left out, with a warning. If the list has a bad row, no node is returned.
    """
    names = {one.name for one in given.machines} | given.left_out
    ids = {one.known.id for one in plan.changes if one.known}  # JSON may rename a node
    fields = (NAME, "External", "Holds", "ModifyIndex")
    with error_prefix("Error finding the nodes of -prune"):
        unlisted = [
            node
            async for node in node_entries(
                client, fields, session.args.prune, CONSISTENT
            )
            if node["External"] and node[NAME] not in names and node["ID"] not in ids
        ]
    if plan.has_bad_row:
        return []  # that row may be any of these nodes
    unlisted.sort(key=itemgetter(NAME))
    for node in unlisted:
        if node["Holds"]:
            owners = ", ".join(hold["Owner"] for hold in node["Holds"])
            _skip(session, node, f"it is held by {owners}")
    return [node for node in unlisted if not node["Holds"]]


async def purge_unlisted(
    session: Session, client: Client, nodes: Sequence[Entry]
) -> None:
    console = session.console
    tell = console.error if session.args.json else console.output
    reason = session.args.history_reason or _REASON
    for done, node in enumerate(nodes):
        console.progress(f"Purging {bar(done, len(nodes))}")
        console.begin_changes()
        with error_prefix(
            f"Error purging node {quoted(node[NAME])} ({done} of {len(nodes)} done)"
        ):
            try:
                await client.nodes.purge(
                    node["ID"], reason=reason, cas=node["ModifyIndex"]
                )
            except NodeChangedError:
                _skip(session, node, "it has changed meanwhile")
            except ResponseError as error:
                if (
                    error.status != HTTPStatus.NOT_FOUND
                    and error.text != NODE_NOT_FOUND
                ):
                    raise
                _skip(session, node, "it is gone already")
            else:
                tell(f'Node "{node["ID"]}" purged: {node[NAME]}')


def _skip(session: Session, node: Entry, why: str) -> None:
    session.console.error(f"Warning: -prune skips {quoted(node[NAME])}: {why}")
