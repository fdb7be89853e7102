"""Reads the nodes of a registration from parsed JSON, and finds the keys that have no effect.

Nomad ignores `External`, `Address` and `TTL`. So a node that has all the fields which an agent must
send is an ordinary node, whatever these three keys hold.
"""

from collections.abc import Iterable, Iterator
from difflib import get_close_matches
from typing import Any, Final

from nodestate.model.decoding import (
    KEY_CHARACTERS_MAX,
    UNKNOWN_KEYS_MAX,
    keys_of,
    to_struct,
)
from nodestate.wire.nodes import FullNode, NodeSent, NodeStub

_REQUIRED_OF_ORDINARY: Final = ("id", "secretid", "name", "datacenter", "attributes")
_ONLY_EXTERNAL: Final = frozenset({"external", "address", "ttl"})
_ONLY_ORDINARY: Final = frozenset(
    {"httpaddr", "tlsenabled", "drivers", "hostvolumes", "hostnetworks", "cgroupparent"}
    | {"nodemaxallocs", "drain", "drainstrategy", "statusdescription"}
)
_FILLED_BY_READS: Final = frozenset({"resources", "reserved", "reservedresources"})
"""More keys that an external node does not store. A read fills them in, so they are not reported as
unused in a record that was read and sent back."""
_KNOWN: Final = frozenset({*keys_of(FullNode), *keys_of(NodeStub)})
"""All keys of a node, including those that servers set: clients send back records that they have
read."""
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
    given = {key.lower(): part for key, part in value.items() if part is not None}
    is_whole = all(map(given.get, _REQUIRED_OF_ORDINARY))
    return given.get("external", False) is not False and not is_whole


def read_node(value: Any, where: str = "Node") -> NodeSent:
    """Convert a node of either kind, or raise `RequestError`."""
    if _is_external(value):
        return to_struct(value, NodeSent, where)
    return read_ordinary_node(value, where)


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
    """Yield each key that has a value but no effect, only once even if several nodes have it."""
    seen: set[str] = set()
    for value in values:
        if not isinstance(value, dict):
            continue
        if not _is_external(value):
            of_other_kind = _ONLY_EXTERNAL
        elif "CreateIndex" in value:
            of_other_kind = _ONLY_ORDINARY
        else:
            of_other_kind = _ONLY_ORDINARY | _FILLED_BY_READS
        for key, part in value.items():
            lower = key.lower()
            is_unused = lower in of_other_kind or lower not in _KNOWN
            if part and is_unused and lower not in seen:
                yield key
                seen.add(lower)
                if len(seen) == UNKNOWN_KEYS_MAX:
                    return


def hint_for(key: str) -> str:
    """Return advice on an unused key, or "". The search for a similar key is costly."""
    lower = key.lower()
    if lower == "external":
        return "a node with a SecretID is not external"
    if lower in _ONLY_EXTERNAL:
        return 'it needs "External": true, and no SecretID'
    if lower in _KNOWN:
        return "an external node does not store this field"
    similar = get_close_matches(lower[:KEY_CHARACTERS_MAX], _MEANT, n=1)
    return f'did you mean "{_MEANT[similar[0]]}"?' if similar else ""
