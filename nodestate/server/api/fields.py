"""Implements `?fields=`, which limits listed nodes and allocations to the requested keys."""

from collections.abc import Callable, Collection
from operator import attrgetter
from typing import Any, Final

import msgspec

from nodestate.errors import RequestError
from nodestate.fsm.capacity import NO_USAGE, Usage, claim_of
from nodestate.model.allocation import Allocation
from nodestate.model.node import Node
from nodestate.model.node_meta import NOTHING_APPLIED, AppliedMeta
from nodestate.model.text import excerpt
from nodestate.server.api.route import Parameter
from nodestate.server.api.shapes import (
    encode,
    encode_allocation_stub,
)
from nodestate.wire.node_shapes import FilteredNode, amounts
from nodestate.wire.nodes import APPLIED_KEYS
from nodestate.wire.work import AllocationStub

FIELDS_MAX: Final = 64
ALLOCATED: Final = "Allocated"
FIELDS: Final = Parameter(
    "fields", "Show only these keys of each entry, and `ID`; separated by commas."
)

_KEYS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


_NODE_GETTERS: Final[dict[str, Callable[[Node], Any]]] = {
    **{one.encode_name: attrgetter(one.name) for one in msgspec.structs.fields(Node)},
    **FilteredNode.readers,
    "Attributes": lambda node: node.attributes or {},
    "Conditions": lambda node: node.conditions or None,
    "DoubtedUntil": lambda node: node.doubted_until or None,
    "Drivers": lambda node: node.drivers or {},
    "Holds": lambda node: node.holds or None,
    "Meta": lambda node: node.meta or {},
}


def _parse(text: str, known: Collection[str], maps: tuple[str, ...] = ()) -> list[str]:
    """Parse the value of `fields`, and return each name once, with `ID` first.

    `maps` are prefixes such as `Meta.`, which any key may follow. Other names must be in `known`.
    """
    names = [name.strip() for name in text.split(",")]
    if len(names) > FIELDS_MAX:
        raise RequestError(f"`fields` has more than {FIELDS_MAX} names (FIELDS_MAX)")
    for name in names:
        if name not in known and not name.startswith(maps):
            allowed = sorted([*known, *(f"{prefix}<key>" for prefix in maps)])
            raise RequestError(
                f"unknown field {excerpt(name)}: expected one of {', '.join(allowed)}"
            )
    return list(dict.fromkeys(["ID", *names]))


class NodeFields:
    """Encodes nodes with only the keys that a request's `fields` parameter names."""

    def __init__(self, text: str) -> None:
        names = _parse(
            text, [*_NODE_GETTERS, ALLOCATED, APPLIED_KEYS], ("Attributes.", "Meta.")
        )
        self.has_allocated = ALLOCATED in names
        self.has_applied_keys = APPLIED_KEYS in names
        self._getters = {
            name: _NODE_GETTERS[name] for name in names if name in _NODE_GETTERS
        }
        self._map_keys: dict[str, list[str]] = {}
        for name in names:
            map_name, dot, key = name.partition(".")
            if dot and map_name not in self._getters:
                self._map_keys.setdefault(map_name, []).append(key)

    def encode(
        self,
        node: Node,
        usage: Usage = NO_USAGE,
        applied: AppliedMeta = NOTHING_APPLIED,
    ) -> bytes:
        """Return the node's entry in the list."""
        entry = {name: get(node) for name, get in self._getters.items()}
        for name, keys in self._map_keys.items():
            texts = _NODE_GETTERS[name](node)
            entry[name] = {key: texts[key] for key in keys if key in texts}
        if self.has_allocated:
            entry[ALLOCATED] = amounts(usage)
        if self.has_applied_keys:
            entry[APPLIED_KEYS] = None if node.has_real_agent else applied.hidden
        return encode(entry)


class AllocationFields:
    """Encodes allocations with only the keys that a request's `fields` parameter names."""

    def __init__(self, text: str) -> None:
        self._names = _parse(
            text, [*AllocationStub.__struct_encode_fields__, ALLOCATED]
        )

    def encode(self, allocation: Allocation) -> bytes:
        """Return the allocation's entry in the list."""
        stub = encode_allocation_stub(
            allocation,
            shows_resources="AllocatedResources" in self._names,
            shows_task_states="TaskStates" in self._names,
        )
        entry: dict[str, Any] = _KEYS.decode(stub)
        if ALLOCATED in self._names:
            entry[ALLOCATED] = amounts(claim_of(allocation.allocated_resources))
        return encode({name: entry.get(name) for name in self._names})
