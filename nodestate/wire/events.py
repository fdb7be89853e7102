"""The event stream: what happened, entry by entry, as lines of JSON."""

import builtins
from typing import Annotated, TypeVar

import msgspec

from nodestate.model.encoding import from_json_value
from nodestate.model.event import Availability
from nodestate.model.node import Record
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.wire import MAY_BE_ABSENT

T = TypeVar("T")


class StreamedEvent(Record, frozen=True, kw_only=True):
    """One thing that happened; `payload` has the record under the name of the topic."""

    topic: str
    type: str
    key: str
    namespace: str = ""
    filter_keys: tuple[str, ...] | None = None
    index: int = 0
    payload: dict[str, msgspec.Raw] = msgspec.field(default_factory=dict)
    previous: Annotated[Availability | None, MAY_BE_ABSENT] = None

    def record(self, kind: builtins.type[T]) -> T:
        """Return what it happened to, as it was then: a `Node` for the topic `Node`."""
        raw = self.payload[self.topic]
        return msgspec.json.decode(raw, type=kind, dec_hook=from_json_value)


class EntryDetails(Record, frozen=True, kw_only=True):
    """When a change was asked for, by whom, and why.

    `actor` is a token's accessor, `anonymous`, `client:` and a node's id, or `server`.
    `actor_name` is the name that the token had then.
    """

    time: Timestamp = NO_TIME
    actor: str = ""
    actor_name: str = ""
    reason: str = ""


class GapShown(Record, frozen=True, kw_only=True):
    """Where a consumer wanted to go on, and where it goes on.

    Events between the two may be missing.
    """

    wanted_index: int
    next_index: int


class EventsStreamed(Record, frozen=True, kw_only=True):
    """A line. Without events it says that there is a gap, or why the stream ends.

    All that was asked for up to `index` has been sent, or is in the gap.
    """

    index: Annotated[int, MAY_BE_ABSENT] = 0
    events: Annotated[tuple[StreamedEvent, ...], MAY_BE_ABSENT] = ()
    gap: Annotated[GapShown | None, MAY_BE_ABSENT] = None
    error: Annotated[str, MAY_BE_ABSENT] = ""
    details: Annotated[EntryDetails | None, MAY_BE_ABSENT] = None
