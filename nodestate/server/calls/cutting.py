"""Truncates an agent's record to the size limits, and notes that in the node's events.

An agent repeats a refused call for ever, and adds all its later updates to that call. So a
record that is too large must not fail the call: that record is cut, and the other records are
accepted unchanged.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from nodestate.errors import NodestateError
from nodestate.fsm.nodes import cluster_event
from nodestate.model.allocation import TASK_EVENTS_MAX
from nodestate.model.command import EmitNodeEvents
from nodestate.model.text import NANOSECONDS
from nodestate.server.calls.caller import Caller
from nodestate.wire.sizes import (
    ENTRIES_MAX,
    NAME_CHARACTERS_MAX,
    TEXT_CHARACTERS_MAX,
    OversizeError,
    check_sizes,
)

REPORT_CUT: Final = "Allocation report was cut"
REGISTRATION_CUT: Final = "Node registration was cut"
EVENT_CUT: Final = "Node event was cut"
SERVICE_DROPPED: Final = "Service registration was dropped"
NOTICE_INTERVAL_NS: Final = 3600 * NANOSECONDS
"""A node gets each of these events at most once in this time, since it keeps only ten events."""


class Limits(NamedTuple):
    """How much of a record is kept when it is cut.

    A text keeps its first `characters`, a map its first `map_entries`, and a list its last
    `list_entries`.
    """

    characters: int
    map_entries: int
    list_entries: int


NODE_LIMITS: Final = (
    Limits(TEXT_CHARACTERS_MAX, ENTRIES_MAX, ENTRIES_MAX),
    Limits(2048, ENTRIES_MAX, ENTRIES_MAX),
    Limits(256, ENTRIES_MAX, ENTRIES_MAX),
    Limits(256, 256, 256),
    Limits(64, 64, 16),
    Limits(64, 8, 2),
)
"""For nodes and node events, tried in this order until the record fits."""
REPORT_LIMITS: Final = (
    Limits(2048, ENTRIES_MAX, TASK_EVENTS_MAX),
    Limits(256, ENTRIES_MAX, 3),
    Limits(256, ENTRIES_MAX, 1),
    Limits(256, ENTRIES_MAX, 0),
    Limits(64, 256, 0),
)
"""For an allocation's report: old task events are dropped before any task is dropped."""


def cut_to_fit[T: msgspec.Struct](
    record: T, steps: Sequence[Limits], names: Sequence[str] = ()
) -> T:
    """Cut a record by each of `steps` in turn, until the record is within the size limits.

    `names` are the fields that have the shorter limit of names. If no step is enough, the
    result of the last step is returned.
    """
    short = {name: getattr(record, name)[:NAME_CHARACTERS_MAX] for name in names}
    record = replace(record, **short)
    for limits in steps:
        record = _cut(record, limits)
        with suppress(OversizeError):
            check_sizes(record, "")
            break
    return record


def _cut(value: Any, limits: Limits) -> Any:
    match value:
        case str():
            return value[: limits.characters]
        case dict():
            return {
                key[: limits.characters]: _cut(part, limits)
                for key, part in islice(value.items(), limits.map_entries)
            }
        case list() | tuple():
            kept = value[max(len(value) - limits.list_entries, 0) :]
            return type(value)(_cut(part, limits) for part in kept)
        case msgspec.Struct():
            fields = msgspec.structs.asdict(value).items()
            return replace(value, **{name: _cut(part, limits) for name, part in fields})
        case _:
            return value


async def note_cut(
    caller: Caller, secret_sha256: bytes, message: str, details: Mapping[str, str]
) -> None:
    """Add an event to the caller's node, unless the node has a recent event with this message.

    A failure is ignored: the agent's call has succeeded, and must not be repeated for this
    event.
    """
    backend = caller.backend
    key = caller.node_key()
    node = backend.view.state().node(key)
    now_ns = backend.clock.now_ns()
    if node is None:
        return
    has_recent_event = any(
        event.message == message and now_ns - event.timestamp.ns < NOTICE_INTERVAL_NS
        for event in node.events
    )
    if has_recent_event:
        return
    event = cluster_event(message, now_ns, 0, dict(sorted(details.items())))
    command = EmitNodeEvents(
        key=key, secret_sha256=secret_sha256, events=(event,), at_ns=now_ns
    )
    # Avoid `caller.propose`: the request's idempotency key belongs to its first command.
    with suppress(NodestateError):
        await backend.proposer.propose(command, deadline_s=caller.remaining_s())
