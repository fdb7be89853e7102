"""Reads the nodes that `node register` is to register from its flags, from a file, or from both."""

import platform
from typing import Any

from msgspec.structs import replace

from nodestate.cli.session import STANDARD_INPUT, CommandError, Session, error_prefix
from nodestate.errors import TextError
from nodestate.formats.texts import decode_text
from nodestate.inventory.changes import Fields, change_for, keys_as_fields
from nodestate.inventory.headings import KNOWN, Chosen
from nodestate.inventory.machines import (
    ADDRESS,
    DATACENTER,
    LIST_BYTES_MAX,
    NAME,
    TTL,
    Machine,
    MachineList,
)
from nodestate.inventory.reading import (
    is_json,
    name_of,
    parse_nodes,
    read_machines,
    read_nodes,
)
from nodestate.model.decoding import value_at, with_keys
from nodestate.wire.external_nodes import DEFAULT_DATACENTER

_READING = "Error reading nodes"
_FLAGS = "the flags"


def given_machines(session: Session) -> MachineList:
    """Return the machines to register.

    External nodes in JSON already have the flags' values filled in. The rows of a table or list do
    not; see `flag_fields`.
    """
    args = session.args
    if (args.column or args.sheet) and not (args.external and args.file):
        raise session.refuse("-column and -sheet need -external and -file")
    if args.external:
        return _external_machines(session)
    if args.node_address or args.ttl or args.cas is not None:
        raise session.refuse("-node-address, -ttl and -cas need -external")
    if args.file is not None:
        return _read_json(session)
    node = _node_from_flags(session)
    machine = Machine(place=_FLAGS, name=name_of(node), whole=node)
    return MachineList(machines=[machine], is_single=True)


def _read_file(session: Session) -> tuple[bytes, str]:
    """Return the file's content, and its name for errors."""
    path = session.args.file
    try:
        content = session.read_bytes(path, LIST_BYTES_MAX + 1)
    except CommandError as error:
        raise CommandError(f"{_READING}: {error}") from None
    return content, "standard input" if path == STANDARD_INPUT else path


def _read_json(session: Session) -> MachineList:
    content, source = _read_file(session)
    given = MachineList()
    text = ""
    try:
        with error_prefix(_READING):
            text = decode_text(content, source, bytes_max=LIST_BYTES_MAX)
        with error_prefix(f"{_READING}: {session.args.file}"):
            read_nodes(parse_nodes(text), given)
    except CommandError as error:
        if not is_json(text):
            error.hint = "a table or a list of names needs -external"
        raise
    return given


def _external_machines(session: Session) -> MachineList:
    args = session.args
    if args.secret_id or args.secret_id_file:
        raise session.refuse(
            "An external node has no secret: leave out -secret-id and -secret-id-file"
        )
    if args.file is None and not args.name:
        raise session.refuse("-external needs -name or -file")
    if args.file is None:
        return _machine_from_flags(session)
    chosen = _chosen_columns(session)
    content, source = _read_file(session)
    session.console.progress("Reading the list …")
    try:
        given = read_machines(
            content, chosen, args.sheet or "", will_prune=bool(args.prune)
        )
    except TextError as error:
        raise CommandError(f"{_READING}: {source}: {error}") from None
    is_for_one = args.id or args.name or args.node_address or args.cas is not None
    if is_for_one and not given.is_single:
        raise session.refuse(
            "-id, -name, -node-address and -cas are for one node, but the file is a list"
        )
    if given.machines[0].whole is None:
        _check_flags(session)
        return given

    flags = _node_from_flags(session) | {
        "ID": args.id,
        "Name": args.name,
        "Address": args.node_address,
        "TTL": args.ttl,
        "Status": args.status,
        "Attributes": dict(args.attribute),
        "Resources": None,
    }
    if not (args.cpu or args.memory or args.disk):
        del flags["NodeResources"]
    flags = {key: value for key, value in flags.items() if value}
    for position, machine in enumerate(given.machines):
        node = with_keys(_filled_in(machine.whole or {}, flags), {"External": True})
        if value_at(node, "SecretID"):
            raise CommandError(
                f"{_READING}: {args.file}: an external node has no SecretID"
            )
        given.machines[position] = replace(machine, name=name_of(node), whole=node)
    return given


def _machine_from_flags(session: Session) -> MachineList:
    """Return the flags as one row, which changes only the fields that it has."""
    args = session.args
    # As a cell, the TTL also applies to a machine that nothing probes.
    cells = {"ID": args.id, NAME: args.name, ADDRESS: args.node_address, TTL: args.ttl}
    fields = {field: one for field, one in cells.items() if one}
    machine = Machine(place=_FLAGS, name=args.name, fields=fields)
    return MachineList(machines=[machine], is_single=True)


def _chosen_columns(session: Session) -> Chosen:
    chosen = {key.strip().capitalize(): one.strip() for key, one in session.args.column}
    if not chosen.keys() <= KNOWN.keys() or chosen.get(NAME) == "":
        raise session.refuse(
            "-column takes name=HEADING, address=HEADING or datacenter=HEADING"
        )
    return chosen


def flag_fields(session: Session) -> Fields:
    """Return the fields that the flags give to each row of a list."""
    args = session.args
    values = {
        DATACENTER: args.datacenter,
        "NodeClass": vars(args)["class"],
        "NodePool": args.node_pool,
        TTL: args.ttl,
        "Status": args.status,
        "HTTPAddr": args.http_addr,
        "CPU": args.cpu,
        "MemoryMB": args.memory,
        "DiskMB": args.disk,
    }
    fields = {field: str(value) for field, value in values.items() if value}
    fields |= keys_as_fields("Meta", dict(args.meta))
    return fields | keys_as_fields("Attributes", dict(args.attribute))


def _check_flags(session: Session) -> None:
    """Check the flags on a sample row, so that a wrong flag gives one error, not one per row."""
    sample = Machine(place="", name="a", fields={NAME: "a", ADDRESS: "a"})
    if error := change_for(sample, None, flag_fields(session)).error:
        raise session.refuse(f"A flag is wrong: {error}")


def _filled_in(node: dict[str, Any], given: dict[str, Any]) -> dict[str, Any]:
    """Return `node` with its missing keys from `given`, also within `Attributes` and `Meta`."""
    filled = with_keys(given, node)
    for name in ("Attributes", "Meta"):
        own = value_at(node, name)
        if name in given and isinstance(own, dict | None):
            filled = with_keys(filled, {name: given[name] | (own or {})})
    return filled


def _node_from_flags(session: Session) -> dict[str, Any]:
    args = session.args
    return {
        "ID": args.id or session.ids.new_id(),
        "Name": args.name or platform.node(),
        "Datacenter": DEFAULT_DATACENTER
        if args.datacenter is None
        else args.datacenter,
        "NodeClass": vars(args)["class"],
        "NodePool": args.node_pool,
        "Status": "ready" if args.status is None else args.status,
        "HTTPAddr": args.http_addr,
        "Attributes": dict(args.attribute) or _this_machine(),
        "Meta": dict(args.meta),
        "NodeResources": {
            "Cpu": {"CpuShares": args.cpu},
            "Memory": {"MemoryMB": args.memory},
            "Disk": {"DiskMB": args.disk},
        },
        "Resources": {
            "CPU": args.cpu,
            "MemoryMB": args.memory,
            "DiskMB": args.disk,
        },
    }


def _this_machine() -> dict[str, str]:
    return {
        "kernel.name": platform.system().lower(),
        "kernel.version": platform.release(),
        "cpu.arch": platform.machine(),
        "unique.hostname": platform.node(),
    }
