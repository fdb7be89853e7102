"""The fields in which two records differ, by their names and values in JSON."""

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

import msgspec

from nodestate.model.encoding import JSON
from nodestate.wire.history import FieldChange

FIELDS_MAX: Final = 64
"""Changed fields that are shown of one record."""
_UNSHOWN: Final = frozenset(
    {"AllocModifyIndex", "Ciphertext", "CreateIndex", "Events", "Hash"}
    | {"JobModifyIndex", "ModifyIndex", "ModifyTime", "StatusUpdatedAt"}
)
"""Fields of records that only repeat that, or when, something changed."""
_SHOWN_IF_ALONE: Final = "Events"


def differences(before: Any, after: Any) -> tuple[FieldChange, ...]:
    """Compare two records, or two maps of fields.

    A record's own events mostly repeat its other fields, so they are shown only if nothing
    else changed: as the newest event before and after.
    """
    found = tuple(islice(_compare("", before, after), FIELDS_MAX))
    old, new = getattr(before, "events", None), getattr(after, "events", None)
    if found or old == new:
        return found
    return (_change(_SHOWN_IF_ALONE, old[-1] if old else None, new and new[-1]),)


def _compare(path: str, before: Any, after: Any) -> Iterator[FieldChange]:
    if before == after:
        return
    for step, old, new in _members(before, after) or [(None, before, after)]:
        if step is None:
            yield _change(path.removeprefix("."), old, new)
        elif old != new:
            yield from _compare(path + step, old, new)


def _members(before: Any, after: Any) -> list[tuple[Any, Any, Any]] | None:
    """Pair the fields or items of two values; `None` if they are compared as wholes."""
    if isinstance(before, msgspec.Struct) and type(before) is type(after):
        fields = before.__struct_encode_fields__
        pairs = zip(fields, *map(msgspec.structs.astuple, (before, after)), strict=True)
        return [(f".{one[0]}", *one[1:]) for one in pairs if one[0] not in _UNSHOWN]
    if isinstance(before or after, dict) and isinstance(after or before, dict):
        old, new = before or {}, after or {}
        return [(f".{key}", old.get(key), new.get(key)) for key in {**old, **new}]
    old_named, new_named = _by_name(before), _by_name(after)
    if old_named and new_named:
        names = {**old_named, **new_named}
        return [(f"[{one}]", old_named.get(one), new_named.get(one)) for one in names]
    return None


def _by_name(items: Any) -> dict[str, Any] | None:
    """Return a list of records by name, if each has its own: task groups, tasks."""
    if not isinstance(items, list | tuple):
        return None
    named = {getattr(item, "name", ""): item for item in items}
    return named if len(named) == len(items) and "" not in named else None


def _change(name: str, before: Any, after: Any) -> FieldChange:
    return FieldChange(name=name, before=_plain(before), after=_plain(after))


def _plain(value: Any) -> Any:
    return None if value is msgspec.UNSET else msgspec.json.decode(JSON.encode(value))
