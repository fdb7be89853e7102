"""Applied node metadata: the rules that agents and servers share, and the servers' record."""

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from nodestate.errors import BAD_META_KEY
from nodestate.model.node import Record

METADATA_KEYS_MAX: Final = 1000
"""The most metadata keys, the same limit as for every map of a node (`wire.sizes.ENTRIES_MAX`)."""
METADATA_BYTES_MAX: Final = 256 << 10
"""Half of a node's size limit, because an agent whose node is too large could not start."""
SHOWN_MAX: Final = 128
TOO_LARGE: Final = (
    f"with the applied keys, Meta may have at most {METADATA_KEYS_MAX} keys "
    f"(ENTRIES_MAX) and {METADATA_BYTES_MAX} bytes (METADATA_BYTES_MAX)"
)


class AppliedMeta(Record, frozen=True, kw_only=True):
    """Which keys of a node's `meta` were applied on the servers. The node has their values."""

    hidden: dict[str, str | None]
    """For each applied key, sorted: the value in the node's registration, or `None`."""

    def dynamic(self, meta: Mapping[str, str] | None) -> dict[str, str]:
        """Return the applied part of the node's `meta`."""
        return {key: text for key, text in (meta or {}).items() if key in self.hidden}

    def static(self, meta: Mapping[str, str] | None) -> dict[str, str]:
        """Return what the node's `meta` would be without the applied keys."""
        return merged(meta, self.hidden)


NOTHING_APPLIED: Final = AppliedMeta(hidden={})


def merged(
    meta: Mapping[str, str] | None, changes: Mapping[str, str | None]
) -> dict[str, str]:
    """Return `meta` with the changes, where `None` removes a key; sorted like a decoded map."""
    both = {**(meta or {}), **changes}
    return {key: text for key, text in sorted(both.items()) if text is not None}


def is_too_large(meta: Mapping[str, str]) -> bool:
    if len(meta) > METADATA_KEYS_MAX:
        return True
    return len(msgspec.json.encode(meta)) > METADATA_BYTES_MAX


def why_bad_keys(keys: Iterable[str]) -> str:
    """Return the error for the first key that a constraint could not name, or `""`.

    Not for the state machine: which characters are letters depends on the version of Python.
    """
    for key in keys:
        if not all(map(_is_hcl_identifier, key.split("."))):
            return f'"{key[:SHOWN_MAX]}" is invalid; {BAD_META_KEY}'
    return ""


def _is_hcl_identifier(text: str) -> bool:
    return (text[:1] + text[1:].replace("-", "_")).isidentifier()
