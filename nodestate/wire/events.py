"""The event stream: one line of JSON for the events of each log entry."""

import builtins
import re
from typing import Annotated, Final, NamedTuple

import msgspec

from nodestate.model.encoding import from_json_value
from nodestate.model.fields import with_empties
from nodestate.model.node import Availability, Record
from nodestate.model.text import NO_TIME, Timestamp, excerpt
from nodestate.wire import MAY_BE_ABSENT


class StreamedEvent(Record, frozen=True, kw_only=True):
    """An event; `Payload` has the changed record under the topic's name."""

    topic: str
    type: str
    key: str
    namespace: str = ""
    filter_keys: tuple[str, ...] | None = None
    index: int = 0
    payload: dict[str, msgspec.Raw] = msgspec.field(default_factory=dict)
    previous: Annotated[Availability | None, MAY_BE_ABSENT] = None
    job_version: Annotated[int | None, MAY_BE_ABSENT] = None

    def record[T](self, kind: builtins.type[T]) -> T:
        """Decode the changed record, such as a `Node` for the topic `Node`."""
        raw = self.payload[self.topic]
        return with_empties(
            msgspec.json.decode(raw, type=kind, dec_hook=from_json_value)
        )


class EntryDetails(Record, frozen=True, kw_only=True):
    """When a change was requested, by whom, and why.

    `actor` is a token's accessor, `anonymous`, `client:` and a node's id, or `server`.
    `actor_name` is the token's name at that time.
    """

    time: Timestamp = NO_TIME
    actor: str = ""
    actor_name: str = ""
    reason: str = ""


class GapShown(Record, frozen=True, kw_only=True):
    """A gap in the stream: events from `WantedIndex` up to `NextIndex` may be missing."""

    wanted_index: int
    next_index: int


class EventsStreamed(Record, frozen=True, kw_only=True):
    """A line of the event stream: events, a gap, or the error that ends the stream.

    Every subscribed event up to `index` has been sent, or lies in the gap. `position` is the
    value of `after` that resumes behind this line; a server sends it only if `after` was given.
    """

    index: Annotated[int, MAY_BE_ABSENT] = 0
    events: Annotated[tuple[StreamedEvent, ...], MAY_BE_ABSENT] = ()
    gap: Annotated[GapShown | None, MAY_BE_ABSENT] = None
    error: Annotated[str, MAY_BE_ABSENT] = ""
    details: Annotated[EntryDetails | None, MAY_BE_ABSENT] = None
    position: Annotated[str, MAY_BE_ABSENT] = ""


# A position in the stream is one text that a tool can store: `INDEX@CLUSTER`. A bare index is not
# enough: once the log of a new cluster has grown past it, it would pass for one of that cluster.

POSITION_HEADER: Final = "X-Nodestate-Position"
OLDEST: Final = "0"
"""Stands for the position before the oldest event that is kept, in any cluster."""
UNNAMED: Final = "unnamed"
"""Stands for a cluster that tells no id, as Nomad does. No cluster of nodestate has this id."""
_POSITION: Final = re.compile(r"([0-9]{1,19})@([0-9A-Za-z-]{1,64})")


class Position(NamedTuple):
    """Where a stream goes on: at `next_index` of one cluster, or with 0 at the oldest event."""

    next_index: int
    cluster_id: str

    def is_foreign_to(self, cluster_id: str) -> bool:
        return self.cluster_id not in {"", cluster_id}


def position_after(index: int, cluster_id: str) -> str:
    """Return the position of a reader that has seen all events up to `index`."""
    return f"{index}@{cluster_id or UNNAMED}"


def parse_position(text: str) -> Position:
    """Raise `ValueError` unless `text` is a position, or `OLDEST`."""
    if text == OLDEST:
        return Position(0, "")
    found = _POSITION.fullmatch(text)
    if found is None:
        raise ValueError(
            f"`after` is {excerpt(text)}: expected {OLDEST}, or a position such as 41@f7476465-…"
        )
    return Position(int(found[1]) + 1, found[2])
