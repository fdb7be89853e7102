"""The event stream: one line of JSON for the events of each log entry."""

import builtins
from typing import Annotated

import msgspec

from nodestate.model.encoding import from_json_value
from nodestate.model.fields import with_empties
from nodestate.model.node import Availability, Record
from nodestate.model.text import NO_TIME, Timestamp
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
