"""Builds the registration for a machine of a list, and finds what it would change in the node.

A registration replaces a whole node, but a row should change only the fields that it has. So the
row's fields are merged into the node's current fields. For merging and comparing, a node is
represented as a flat map from field to text.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Self

import msgspec
from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.inventory.exports import SHEET_FIELDS, Entry, ttl_text
from nodestate.inventory.headings import looks_secret
from nodestate.inventory.machines import (
    ADDRESS,
    DATACENTER,
    NAME,
    TTL,
    Machine,
    some_of,
)
from nodestate.inventory.targets import PORT_KEY, probe_target
from nodestate.model.node import (
    DEFAULT_POOL,
    DiskResources,
    NodeResources,
)
from nodestate.model.node_meta import AppliedMeta
from nodestate.model.text import quoted
from nodestate.wire.external_nodes import (
    DEFAULT_DATACENTER,
    check_external,
    hardware_of,
    ttl_ns_of,
)
from nodestate.wire.nodes import APPLIED_KEYS, NodeSent
from nodestate.wire.sent_nodes import read_node, read_ordinary_node

Fields = Mapping[str, str]
"""A node as a flat map from field to text, without the fields that are unset or have their
default."""

KNOWN_FIELDS: Final = (
    *SHEET_FIELDS, "External", "ModifyIndex", "Meta", "Attributes", "Links", "NodeResources",
    "HTTPAddr", "Drivers", "HostVolumes",
)  # fmt: skip
"""The fields of a node that `KnownNode.of` needs."""
VALUE_SHOWN_MAX: Final = 80

_PORTS: Final = f"Meta.{PORT_KEY}"
_DEFAULTS: Final = {DATACENTER: DEFAULT_DATACENTER, "NodePool": DEFAULT_POOL}
_AMOUNTS: Final = {
    "CPU": ("Cpu", "CpuShares"),
    "MemoryMB": ("Memory", "MemoryMB"),
    "DiskMB": ("Disk", "DiskMB"),
}
"""The resources that have a command-line flag, with their paths in `NodeResources`. The field
`NodeResources` holds all other resources, as JSON."""


class KnownNode(msgspec.Struct, frozen=True, kw_only=True):
    """A node that is already registered, as the servers have it."""

    id: str
    modify_index: int
    is_external: bool
    registered: Fields
    applied: Fields = {}
    """The metadata that `node meta apply` has set. Until `with_meta` is called, those keys are
    counted in `registered`."""
    applied_keys: AppliedMeta | None = None
    """Which keys `node meta apply` has set. `None` if the node has a real agent, which keeps those
    keys itself."""

    @classmethod
    def of(cls, entry: Entry) -> Self:
        is_external = bool(entry.get("External"))
        sent = (
            msgspec.convert(entry, NodeSent)
            if is_external
            else read_ordinary_node(entry)
        )
        keys = entry.get(APPLIED_KEYS)
        return cls(
            id=sent.id,
            modify_index=entry.get("ModifyIndex", 0),
            is_external=is_external,
            registered=_fields_of(sent),
            applied_keys=None if keys is None else AppliedMeta(hidden=keys),
        )

    @property
    def name(self) -> str:
        return self.registered.get(NAME, "")

    @property
    def meta(self) -> dict[str, str]:
        fields = self.registered.items()
        return {k.removeprefix("Meta."): v for k, v in fields if k.startswith("Meta.")}

    def with_meta(
        self, static: Mapping[str, str], dynamic: Mapping[str, str | None]
    ) -> Self:
        others = {k: v for k, v in self.registered.items() if not k.startswith("Meta.")}
        registered = others | keys_as_fields("Meta", static)
        return replace(
            self, registered=registered, applied=keys_as_fields("Meta", dynamic)
        )


class MachineChange(msgspec.Struct, frozen=True, kw_only=True):
    """The registration of one machine. With an `error`, the servers would refuse it."""

    machine: Machine
    known: KnownNode | None
    body: dict[str, Any] = {}
    wanted: Fields = {}
    overridden: tuple[str, ...] = ()
    """The fields that were given, but keep the value of `node meta apply`."""
    error: str = ""

    @property
    def is_needless(self) -> bool:
        return self.known is not None and self.wanted == self.known.registered

    def differences(self) -> Iterator[tuple[str, str | None, str | None]]:
        """Yield each field whose visible value will change, with its old and its new value.

        A key that `node meta apply` has set is skipped: the applied value stays in force.
        """
        before = self.known.registered if self.known else {}
        applied = self.known.applied if self.known else {}
        for field in {**before, **self.wanted}:
            if field not in applied and before.get(field) != self.wanted.get(field):
                yield field, before.get(field), self.wanted.get(field)


def change_for(
    machine: Machine, known: KnownNode | None, flags: Fields
) -> MachineChange:
    """Return a machine's registration. `flags` fill in the fields that a row lacks."""
    if machine.error:
        return MachineChange(machine=machine, known=known, error=machine.error)
    body = machine.whole
    applied = known.applied if known else {}
    given: dict[str, str | None] = {}
    if body is None:
        if known and not known.is_external:
            error = "the node with this id is not external"
            return MachineChange(machine=machine, known=known, error=error)
        before = known.registered if known else {}
        cells = {field: one for field, one in machine.fields.items() if one is not None}
        given = {**machine.fields, **flags, **cells}
        after = {**before, **given, **applied}
        address = after.get(ADDRESS)
        if TTL in flags and not probe_target(address, after.get(_PORTS)):
            # With a TTL, a node that nothing probes would go down, and stay down, so the flag's TTL
            # is not applied. But if probers already skipped the node before this change, another
            # tool renews its TTL, so the old TTL is kept.
            old_ports = applied.get(_PORTS, before.get(_PORTS))
            was_skipped = address and not probe_target(address, old_ports)
            given[TTL] = cells.get(TTL, before.get(TTL) if was_skipped else None)
        if known:
            given.pop("Status", None)  # only a new node takes a status
        body = _body_of({**before, **given})
    try:
        sent = (
            msgspec.convert(body, NodeSent)
            if machine.whole is None
            else read_node(body)
        )
        if sent.external:
            check_external(sent)
    except RequestError as error:
        why = str(error).removeprefix("request body at Node.")
        return MachineChange(machine=machine, known=known, body=body, error=why)
    wanted = _fields_of(sent)
    asked = given if machine.whole is None else wanted
    overridden = tuple(
        field for field, one in applied.items() if asked.get(field, one) != one
    )
    return MachineChange(
        machine=machine, known=known, body=body, wanted=wanted, overridden=overridden
    )


def keys_as_fields(name: str, texts: Mapping[str, str | None] | None) -> dict[str, str]:
    return {
        f"{name}.{key}": one for key, one in (texts or {}).items() if one is not None
    }


def _fields_of(sent: NodeSent) -> Fields:
    texts = {
        NAME: sent.name,
        ADDRESS: sent.address,
        DATACENTER: sent.datacenter,
        "NodeClass": sent.node_class,
        "NodePool": sent.node_pool,
        TTL: ttl_text(ttl_ns_of(sent.ttl)),
    }
    if not sent.external:
        texts["HTTPAddr"] = sent.http_addr
        texts |= {f"Drivers.{name}": name for name in sent.drivers or ()}
        texts |= {
            f"HostVolumes.{k}": v.path for k, v in (sent.host_volumes or {}).items()
        }
    if hardware := hardware_of(sent.node_resources):
        texts |= _hardware_fields(hardware)
    fields = {
        field: one
        for field, one in texts.items()
        if one and one != _DEFAULTS.get(field)
    }
    fields |= keys_as_fields("Meta", sent.meta)
    fields |= keys_as_fields("Attributes", sent.attributes)
    return fields | keys_as_fields("Links", sent.links)


def _hardware_fields(hardware: NodeResources) -> Fields:
    rest = replace(
        hardware,
        cpu=replace(hardware.cpu, cpu_shares=0),
        memory=replace(hardware.memory, memory_mb=0),
        disk=DiskResources(),
    )
    as_json = msgspec.json.encode(rest, order="deterministic").decode()
    return {
        "CPU": str(hardware.cpu.cpu_shares or ""),
        "MemoryMB": str(hardware.memory.memory_mb or ""),
        "DiskMB": str(hardware.disk.disk_mb or ""),
        "NodeResources": "" if rest == NodeResources() else as_json,
    }


def _body_of(fields: Mapping[str, str | None]) -> dict[str, Any]:
    body: dict[str, Any] = {"External": True}
    hardware = msgspec.json.decode(fields.get("NodeResources") or "{}")
    for field, text in fields.items():
        name, is_of_map, key = field.partition(".")
        if text is None:
            continue
        if is_of_map:
            body.setdefault(name, {})[key] = text
        elif field in _AMOUNTS:
            part, amount = _AMOUNTS[field]
            hardware.setdefault(part, {})[amount] = int(text)
        else:
            body[field] = text
    if hardware:
        body["NodeResources"] = hardware
    return body


def shown_value(field: str, value: str | None) -> str:
    value = _DEFAULTS.get(field) if value is None else value
    if value is None:
        return "<none>"
    if "." in field and looks_secret(field):
        return "<hidden>"
    return quoted(
        value if len(value) <= VALUE_SHOWN_MAX else f"{value[:VALUE_SHOWN_MAX]}…"
    )


def names_in_other_case(names: Sequence[str], known: Iterable[str]) -> Iterator[str]:
    """Yield a warning for each name that the list or the cluster also has in another case."""
    spellings: defaultdict[str, dict[str, None]] = defaultdict(dict)
    for name in names:
        spellings[name.casefold()][name] = None
    for name in known:
        if name.casefold() in spellings:
            spellings[name.casefold()][name] = None
    for alike in spellings.values():
        if len(alike) > 1:
            yield f"{some_of([*map(quoted, alike)])} differ only in case, and are different nodes"
