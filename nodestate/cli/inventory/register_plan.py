"""Works out what `node register` would change, by comparing the given nodes with the cluster's."""

import asyncio
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from http import HTTPStatus
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from nodestate.cli.inventory.node_files import flag_fields
from nodestate.cli.node.node_lists import node_entries
from nodestate.cli.session import Session
from nodestate.cli.terminal import bar
from nodestate.client import Client, Query
from nodestate.errors import ResponseError
from nodestate.inventory.changes import (
    KNOWN_FIELDS,
    KnownNode,
    MachineChange,
    change_for,
    names_in_other_case,
    shown_value,
)
from nodestate.inventory.machines import NAME, Machine, MachineList, some_of
from nodestate.model.decoding import value_at
from nodestate.model.text import quoted
from nodestate.wire.nodes import APPLIED_KEYS

READS_AT_ONCE: Final = 16
CONSISTENT: Final = Query(consistent=True)
"""The query for reading the cluster's nodes. With the answer of a follower that lags, an import
would undo the latest changes, or skip a needed change."""


class RegisterPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What `node register` will do: one change for each given machine, in the input's order."""

    changes: list[MachineChange]
    repeats: dict[int, int]
    """Of equal entries for an external node, only the first is sent. This maps the position in
    `changes` of each later entry to the position of the first."""
    warnings: list[str]

    @property
    def counting(self) -> list[MachineChange]:
        """Return the changes that are valid, and that repeat no other."""
        numbered = enumerate(self.changes)
        return [one for n, one in numbered if n not in self.repeats and not one.error]

    @property
    def has_bad_row(self) -> bool:
        return any(one.error for one in self.changes)

    def lines(self) -> tuple[list[str], list[str]]:
        """Return a line for each node that is added, and for each that is changed."""
        added = []
        changed = []
        for change in self.counting:
            name = quoted(change.machine.name)
            if change.known is None:
                given = [
                    f"{field} {shown_value(field, value)}"
                    for field, value in change.wanted.items()
                    if field != NAME
                ]
                added.append(f"+ add {name}: {', '.join(given)}".removesuffix(": "))
            elif differences := [
                f"{field} {shown_value(field, old)} => {shown_value(field, new)}"
                for field, old, new in change.differences()
            ]:
                changed.append(f"~ change {name}: {', '.join(differences)}")
        return added, changed


def is_external(node: dict[str, Any]) -> bool:
    return value_at(node, "External") is True and not value_at(node, "SecretID")


def _id_of(machine: Machine) -> str:
    return str(value_at(machine.whole or machine.fields, "ID") or "").lower()


def _values(change: MachineChange) -> dict[str, Any]:
    return change.machine.whole or change.machine.fields


async def make_plan(
    session: Session, client: Client, given: MachineList
) -> RegisterPlan:
    args = session.args
    warnings = []
    may_read = True
    try:
        known = await _known_nodes(session, client, given)
        changes = _compare(session, given, known)
        await _read_applied_meta(session, client, changes)
    except ResponseError as error:
        if given.machines[0].whole is None or args.plan or args.prune:
            raise
        # A node that is sent whole can be registered without a read, even by a caller who may not
        # read nodes.
        if error.status != HTTPStatus.FORBIDDEN:
            warnings.append(f"cannot tell what this removes from a node: {error}")
        may_read = False
        known = []
        changes = _compare(session, given, known)

    repeats = _settle_repeats(changes)
    names = [x.machine.name for x in changes if not x.error and is_external(x.body)]
    known_names = [one.name for one in known if one.is_external]
    if given.is_single and names and names[0] not in known_names and may_read:
        known_names = await _names_in_any_case(client, names[0])
    warnings += names_in_other_case(names, known_names)
    plan = RegisterPlan(changes=changes, repeats=repeats, warnings=warnings)
    plan.warnings.extend(_overridden_cells(plan.counting))
    return plan


def _settle_repeats(changes: list[MachineChange]) -> dict[int, int]:
    """Return `RegisterPlan.repeats`, and refuse, in place, the entries of one name that differ.

    Such entries may be two machines, and nothing says which of them the node is.
    """
    by_name: defaultdict[tuple[str, str], list[int]] = defaultdict(list)
    for position, change in enumerate(changes):
        if change.machine.name and is_external(change.body):
            by_name[change.machine.name, _id_of(change.machine)].append(position)
    repeats: dict[int, int] = {}
    for first, *later in by_name.values():
        if all(_values(changes[n]) == _values(changes[first]) for n in later):
            repeats |= dict.fromkeys(later, first)
            continue
        places = some_of([changes[n].machine.place for n in (first, *later)])
        error = f"this name has different values in {places}: keep one, or rename the others"
        for position in first, *later:
            change = changes[position]
            machine = replace(change.machine, error=error)
            changes[position] = replace(change, machine=machine, error=error)
    return repeats


async def _known_nodes(
    session: Session, client: Client, given: MachineList
) -> list[KnownNode]:
    """Read the cluster's nodes that the given machines may replace, and possibly others too."""
    args = session.args
    if not (args.id or args.file or args.external):
        return []  # the node's id is new
    wanted = "External == true" if args.external else ""
    if given.is_single:
        (machine,) = given.machines
        wanted = f"Name == {quoted(machine.name)}"
        if node_id := _id_of(machine):
            wanted = f"ID == {quoted(node_id)} or ID == {quoted(node_id.upper())}"
    else:
        session.console.progress("Comparing with the cluster …")
    entries = node_entries(client, (*KNOWN_FIELDS, APPLIED_KEYS), wanted, CONSISTENT)
    return [KnownNode.of(entry) async for entry in entries]


async def _names_in_any_case(client: Client, name: str) -> list[str]:
    wanted = f"External == true and Name matches {quoted(f'(?i)^{re.escape(name)}$')}"
    try:
        return [one[NAME] async for one in node_entries(client, [NAME], wanted)]
    except ResponseError:
        return []  # the names are needed only for a warning


def _compare(
    session: Session, given: MachineList, known: Sequence[KnownNode]
) -> list[MachineChange]:
    by_id = {one.id.lower(): one for one in known}
    by_name = {one.name: one for one in known if one.is_external}
    flags = flag_fields(session)
    changes = []
    for machine in given.machines:
        node_id = _id_of(machine)
        node = by_id.get(node_id) if node_id else by_name.get(machine.name)
        changes.append(change_for(machine, node, flags))
    return changes


async def _read_applied_meta(
    session: Session, client: Client, changes: list[MachineChange]
) -> None:
    """Correct `changes` in place, to allow for the metadata that `node meta apply` has set.

    A node's metadata is requested separately only if the list of nodes did not say which keys were
    set that way.
    """
    flags = flag_fields(session)

    async def correct(position: int, known: KnownNode) -> None:
        try:
            meta = await client.tasks.node_meta(known.id)
        except ResponseError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            return  # the node has just been purged, or its agent is away
        known = known.with_meta(meta.static or {}, meta.dynamic or {})
        changes[position] = change_for(changes[position].machine, known, flags)

    in_doubt = []
    for position, change in enumerate(changes):
        known = change.known
        if known is None or change.error or change.is_needless or not known.meta:
            continue
        keys = known.applied_keys
        if keys is None:
            in_doubt.append((position, known))
        elif keys.hidden:
            known = known.with_meta(keys.static(known.meta), keys.dynamic(known.meta))
            changes[position] = change_for(change.machine, known, flags)
    for start in range(0, len(in_doubt), READS_AT_ONCE):
        session.console.progress(f"Comparing {bar(start, len(in_doubt))}")
        some = in_doubt[start : start + READS_AT_ONCE]
        await asyncio.gather(*(correct(*one) for one in some))


def _overridden_cells(changes: Sequence[MachineChange]) -> Iterator[str]:
    for change in changes:
        applied = change.known.applied if change.known else {}
        for field in change.overridden:
            yield (
                f"{change.machine.place}: {field} of {quoted(change.machine.name)} stays "
                f"{shown_value(field, applied[field])}, which 'node meta apply' has set; "
                "that command's -unset ends this"
            )
