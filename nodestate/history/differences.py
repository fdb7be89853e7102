"""Finds the fields in which two records differ, with the names and values that JSON has.

The result is for people to read: indexes, timestamps and bookkeeping are left out, and long values
are cut.
"""

from collections.abc import Iterator
from functools import cache
from itertools import islice
from typing import Any, Final

import msgspec

from nodestate.formats.texts import common_length
from nodestate.model.allocation import (
    FAILED,
    PENDING,
    RUN,
    Allocation,
    TaskEvent,
    TaskState,
    failure_text,
)
from nodestate.model.clock_steps import format_step
from nodestate.model.encoding import JSON
from nodestate.model.evaluation import Evaluation
from nodestate.model.node import Condition, Node, NodeEvent
from nodestate.model.secrets import holds_secrets
from nodestate.model.settings import ClockSteps, Setting
from nodestate.model.text import NO_TIME
from nodestate.wire.history import FieldChange

FIELDS_MAX: Final = 64
"""The maximum number of changed fields that are shown for one record."""
VALUE_LENGTH_MAX: Final = 1024
"""The maximum number of characters that are shown of a text.

Any other value is shown as JSON, and limited to this many bytes.
"""
CONTEXT_LENGTH: Final = 40
"""How many characters of two long texts are shown before their first difference."""

_STAMPS: Final = frozenset(
    {"CreateTime", "FinishedAt", "LastRestart", "ModifyTime", "RequireProgressBy"}
    | {"Since", "StartedAt", "StatusUpdatedAt", "SubmitTime", "Timestamp"}
    | {"UpdatedAt", "UpdateTime"}
)
_BOOKKEEPING: Final = frozenset(
    {"AccessorID", "Actor", "AllocStates", "ClassEligibility"}
    | {"ComputedClass", "ConfirmedRestore", "Events", "ExplicitUpdate", "Hash"}
    | {"ExplicitPace", "HasReportedHealth", "KeyID", "Metrics", "Strict", "WasHealthy"}
)
_OF_ONE_TYPE: Final = frozenset({(Condition, "Name"), (Condition, "Until")})
"""Fields that are hidden only in one type. A condition's name is in the field's path already, and
its `Until` changes with each renewal."""
_SIGNALS: Final = ".Attributes.os.signals"
"""The path of a node's list of signals. Nomad's agent lists them in another order after each start,
which is not shown as a change."""
_OF_NEW: Final[dict[type, tuple[str, ...]]] = {
    Allocation: ("NodeName", "DesiredStatus", "ClientStatus"),
    Evaluation: ("TriggeredBy",),
}
"""The fields that are shown of a new record, by its type. The values `run` and `pending` are left
out, since every allocation begins with them."""


def differences(before: Any, after: Any) -> tuple[FieldChange, ...]:
    """Return the fields that differ between two records, or between two maps of fields.

    `before` is `None` for a new record. A node's events mostly repeat its other fields, so they are
    shown only if nothing else changed. An allocation whose task fails or restarts gets an extra
    field `Failure` with the cause, because the event that has the cause may be one of many, or may
    have come with an earlier report. The steps of the cluster's time are shown by the lengths of
    the new ones.
    """
    if type(after) is ClockSteps:
        known = before.logged if before else ()
        new = [format_step(one.length_ns) for one in after.logged if one not in known]
        return (_change("Step", None, ", ".join(new)),)
    if before is None and isinstance(after, msgspec.Struct):
        return tuple(
            _change(name, None, getattr(after, attribute))
            for attribute, name, _ in _fields_of(type(after))
            if name in _OF_NEW.get(type(after), ())
            and getattr(after, attribute) not in {RUN, PENDING}
        )
    found = tuple(islice(_compare("", before, after), FIELDS_MAX))
    if type(after) is Allocation and _setbacks(after) > _setbacks(before):
        cause = failure_text(after.task_states)
        return (
            (*found[: FIELDS_MAX - 1], _change("Failure", None, cause))
            if cause
            else found
        )
    return found if found or type(after) is not Node else (*_events("", before, after),)


def shows_new(record_type: object) -> bool:
    """Say whether `differences` shows anything of a new record of this type."""
    return record_type in _OF_NEW or record_type == Setting


def _setbacks(allocation: Allocation) -> int:
    tasks = (allocation.task_states or {}).values()
    has_failed = allocation.client_status == FAILED
    return has_failed + sum(one.failed + one.restarts for one in tasks)


def _compare(path: str, before: Any, after: Any) -> Iterator[FieldChange]:
    if before == after:
        return
    if path == _SIGNALS and {*(before or "").split(",")} == {*(after or "").split(",")}:
        return
    if type(after) is TaskState:
        before = before or TaskState()
    members = _members(before, after)
    if members is None:
        change = _change(path, before, after)
        if change.before != change.after or (before and after):
            yield change
        return
    for step, old, new in members:
        yield from _compare(path + step, old, new)
    if type(after) is TaskState:
        yield from _events(path, before, after)


def _members(before: Any, after: Any) -> list[tuple[str, Any, Any]] | None:
    """Pair the fields or items of two values; `None` if they are compared as wholes."""
    if isinstance(before, msgspec.Struct) and type(before) is type(after):
        return [
            (f".{name}", old, new)
            for attribute, name, _ in _fields_of(type(before))
            if (old := getattr(before, attribute))
            is not (new := getattr(after, attribute))
        ]
    if isinstance(before or after, dict) and isinstance(after or before, dict):
        old, new = before or {}, after or {}
        return [(f".{key}", old.get(key), new.get(key)) for key in sorted({*old, *new})]
    old_named, new_named = _by_name(before or ()), _by_name(after or ())
    if old_named is None or new_named is None or not (old_named or new_named):
        return None
    names = {**old_named, **new_named}
    return [(f"[{one}]", old_named.get(one), new_named.get(one)) for one in names]


@cache
def _fields_of(record_type: type[msgspec.Struct]) -> tuple[tuple[str, str, Any], ...]:
    """Return the attribute name, the JSON name and the default of each field that is shown."""
    return tuple(
        (one.name, one.encode_name, one.default)
        for one in msgspec.structs.fields(record_type)
        if not one.encode_name.endswith("Index")
        and one.encode_name not in _STAMPS | _BOOKKEEPING
        and (record_type, one.encode_name) not in _OF_ONE_TYPE
        and not holds_secrets(one.type)
    )


def _by_name(items: Any) -> dict[str, Any] | None:
    """Return a list's records by name (or owner), or `None` unless each has a unique one.

    Task groups, tasks and holds are such lists.
    """
    if not isinstance(items, list | tuple):
        return None
    named = {getattr(one, "name", getattr(one, "owner", "")): one for one in items}
    return named if len(named) == len(items) and "" not in named else None


def _events(path: str, before: Any, after: Any) -> Iterator[FieldChange]:
    """Yield the texts of a node's or a task's new events, as one field."""
    new = [one for one in after.events or () if one not in (before.events or ())]
    if new:
        yield _change(f"{path}.Events", None, "; ".join(map(_event_text, new)))


def _event_text(event: NodeEvent | TaskEvent) -> str:
    if isinstance(event, NodeEvent):
        return event.message
    return ": ".join(filter(None, (event.type, event.display_message or event.message)))


def _change(path: str, before: Any, after: Any) -> FieldChange:
    if isinstance(before, str) and isinstance(after, str):
        skipped = common_length(before, after) - CONTEXT_LENGTH
        if skipped > 0 and max(len(before), len(after)) > VALUE_LENGTH_MAX:
            before, after = f"…{before[skipped:]}", f"…{after[skipped:]}"
    name = path.removeprefix(".")
    return FieldChange(name=name, before=_shown(before), after=_shown(after))


def _shown(value: Any) -> Any:
    if isinstance(value, str) and len(value) > VALUE_LENGTH_MAX:
        return f"{value[:VALUE_LENGTH_MAX]}…"
    encoded = JSON.encode(_pruned(value))
    if len(encoded) > VALUE_LENGTH_MAX and not isinstance(value, str):
        return f"{encoded[:VALUE_LENGTH_MAX].decode(errors='ignore')}…"
    return msgspec.json.decode(encoded)


def _pruned(value: Any) -> Any:
    """Return a value without its fields that are hidden or not set."""
    if isinstance(value, msgspec.Struct):
        return {
            name: _pruned(one)
            for attribute, name, default in _fields_of(type(value))
            if (one := getattr(value, attribute)) != default or (one and one != NO_TIME)
        }
    if isinstance(value, dict):
        return {key: _pruned(value[key]) for key in sorted(value)} or None
    if isinstance(value, list | tuple):
        return [*map(_pruned, value)] or None
    return None if value is msgspec.UNSET else value
