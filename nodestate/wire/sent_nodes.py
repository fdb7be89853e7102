"""Reads the nodes of a registration from parsed JSON, and finds the keys that have no effect.

An agent's node is another program's record, which may have keys that nodestate does not know. An
external node is written for nodestate, and replaces the stored one: a misspelt key would erase a
field, and is refused.
"""

from collections.abc import Iterable, Iterator
from difflib import get_close_matches
from typing import Any, Final

from nodestate.errors import RequestError
from nodestate.model.decoding import (
    KEY_CHARACTERS_MAX,
    UNKNOWN_KEYS_MAX,
    keys_of,
    to_struct,
    value_at,
)
from nodestate.model.text import excerpt
from nodestate.wire.nodes import FullNode, NodeSent, NodeStub

_ONLY_EXTERNAL: Final = frozenset({"external", "address", "ttl"})
_ONLY_ORDINARY: Final = frozenset(
    {"httpaddr", "tlsenabled", "drivers", "hostvolumes", "hostnetworks", "cgroupparent"}
    | {"nodemaxallocs", "drain", "drainstrategy", "statusdescription"}
    | {"resources", "reserved", "reservedresources"}
)
_KNOWN: Final = frozenset(
    {*keys_of(FullNode), *keys_of(NodeStub), "allocated", "appliedkeys", "capacity"}
)
"""All keys that answers show of a node: clients send back records that they have read."""
_MEANT: Final = {
    **{lower: key.name for lower, key in keys_of(NodeSent).items()},
    # What other inventories call these keys.
    **dict.fromkeys(("labels", "tags", "metadata", "nodemeta"), "Meta"),
    **dict.fromkeys(("ip", "host"), "Address"),
    **dict.fromkeys(("node", "hostname"), "Name"),
    "dc": "Datacenter",
}


def _is_external(value: Any) -> bool:
    """Say whether a node is meant as external, even if its `External` has the wrong type."""
    if not isinstance(value, dict):
        return False
    return value_at(value, "External") not in (None, False)


def read_node(value: Any, where: str = "Node") -> NodeSent:
    """Convert a node of either kind, or raise `RequestError`."""
    if not _is_external(value):
        return read_ordinary_node(value, where)
    sent = to_struct(value, NodeSent, where)
    if not sent.name:
        return sent  # `check_external` refuses it, and the missing name says more than a key
    was_read = bool(value_at(value, "CreateIndex"))
    # `Holds` that somebody wrote by hand must not be dropped. A node that was read has its `ID`,
    # even if the read chose a few fields.
    known = _KNOWN if was_read or sent.id else keys_of(NodeSent)
    for key, part in value.items():
        lower = key.lower()
        is_unused = lower not in known or (lower in _ONLY_ORDINARY and not was_read)
        if part and is_unused:
            hint = hint_for(key) or "an external node has no such field"
            raise RequestError(f"request body at {where}: field {excerpt(key)}: {hint}")
    return sent


def read_ordinary_node(value: Any, where: str = "Node") -> NodeSent:
    """Convert a node without the keys of external nodes, or raise `RequestError`."""
    if isinstance(value, dict):
        value = {
            key: part
            for key, part in value.items()
            if key.lower() not in _ONLY_EXTERNAL
        }
    return to_struct(value, NodeSent, where)


def unused_node_keys(values: Iterable[Any]) -> Iterator[str]:
    """Yield each key of ordinary nodes that has a value but no effect, and each only once."""
    seen: set[str] = set()
    for value in values:
        if not isinstance(value, dict) or _is_external(value):
            continue
        for key, part in value.items():
            lower = key.lower()
            is_unused = lower in _ONLY_EXTERNAL or lower not in _KNOWN
            if part and is_unused and lower not in seen:
                yield key
                seen.add(lower)
                if len(seen) == UNKNOWN_KEYS_MAX:
                    return


def hint_for(key: str) -> str:
    """Return advice on an unused key, or "". The search for a similar key is costly."""
    lower = key.lower()
    if lower in _ONLY_EXTERNAL:
        return 'it needs "External": true, and no SecretID'
    if lower in _KNOWN:
        return "an external node does not store this field"
    similar = get_close_matches(lower[:KEY_CHARACTERS_MAX], _MEANT, n=1)
    return f'did you mean "{_MEANT[similar[0]]}"?' if similar else ""
