"""Encodes log entries as event stream lines, once for all consumers with the same selection."""

from collections import OrderedDict
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from nodestate.acl.namespace_ages import NamespaceAges
from nodestate.acl.permissions import Permissions
from nodestate.acl.policies import READ_JOB
from nodestate.errors import RequestError
from nodestate.fsm.nodes import availability
from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation
from nodestate.model.event import (
    EvaluationCreated,
    Event,
    JobPurged,
    JobRegistered,
    JobStabilityUpdated,
    JobStopped,
    NodeChanged,
    NodePurged,
)
from nodestate.model.node import Availability
from nodestate.model.text import LONG_SHOWN_MAX, Timestamp, excerpt
from nodestate.server.api.shapes import encode
from nodestate.server.api.spelling import mistyped
from nodestate.server.api.view import Topic, View
from nodestate.server.api.views import VIEWS
from nodestate.server.calls.options import ALL_NAMESPACES
from nodestate.server.calls.permissions import Need
from nodestate.watches.event_buffer import Gap, Recorded
from nodestate.wire import ABSENT
from nodestate.wire.events import EntryDetails, EventsStreamed, GapShown, StreamedEvent


class Outline(NamedTuple):
    """The fields by which an event is selected, and a lazy encoder of its payload."""

    topic: str
    type: str
    key: str
    namespace: str
    filter_keys: tuple[str, ...]
    encode: Callable[[], bytes]
    previous: Availability | None = None
    job_version: int | None = None
    record: object = None
    is_deleted: bool = False


_JOB_WRITES: Final = (JobRegistered, JobStopped, JobPurged)
"""The events that write a job. An evaluation created by such a write is streamed with the type of
the job's event, because Traefik and UIs filter by the type."""


def outline(event: Event, leading: Event) -> Outline | None:
    """Describe an event for the stream; `None` if it is not streamed.

    As in Nomad, a side effect takes the type of its entry's first (`leading`) event.
    """
    view = VIEWS.get(getattr(event, "table", ""))
    if view is None or view.topic is None or type(event) not in view.topic.types:
        return None
    if type(leading) is JobStabilityUpdated:
        return None  # set by hand, perhaps on an old version; Nomad sends no event
    topic = view.topic
    record = topic.record_of(event)
    if record is None:
        return None
    previous = None
    if isinstance(event, NodeChanged):
        previous = availability(record) if type(event) is NodePurged else event.previous
    is_of_job = type(event) is EvaluationCreated and type(leading) in _JOB_WRITES
    return Outline(
        topic.name,
        ("" if is_of_job else topic.types[type(event)]) or _type_of_leading(leading),
        view.id_of(record),
        getattr(record, "namespace", ""),
        topic.filter_keys(record),
        lambda: topic.encode(record),
        previous,
        record.job_version if isinstance(record, Allocation) else None,
        record,
        type(event) is JobPurged,
    )


def _type_of_leading(leading: Event) -> str:
    names = (topic.types.get(type(leading)) for _, topic in streamed())
    # Only the garbage collection of evaluations has side effects and no name of its own.
    return next(filter(None, names), "EvaluationUpdated")


def streamed() -> list[tuple[View[Any], Topic]]:
    """Return the views that have a topic, each with its topic."""
    return [(view, view.topic) for view in VIEWS.values() if view.topic is not None]


def encode_event(index: int, outlined: Outline, *, has_details: bool = False) -> bytes:
    version = outlined.job_version if has_details else None
    payload = {outlined.topic: msgspec.Raw(outlined.encode())}
    if outlined.is_deleted:
        payload["Deleted"] = msgspec.Raw(b"true")
    return encode(
        StreamedEvent(
            topic=outlined.topic,
            type=outlined.type,
            key=outlined.key,
            namespace=outlined.namespace,
            filter_keys=outlined.filter_keys or None,
            index=index,
            payload=payload,
            previous=outlined.previous if has_details and outlined.previous else ABSENT,
            job_version=ABSENT if version is None else version,
        )
    )


# Selections and the permissions they need

ALL_TOPICS: Final = "*"
ALL_KEYS: Final = "*"
SELECTIONS_KEPT_MAX: Final = 4096

Keys = frozenset[str] | None
"""The keys that a consumer wants from a topic; `None` means all keys."""


class Selection:
    """The topics, keys and namespace that a consumer of the event stream subscribes to.

    Instances are compared by identity. Build them with `select`, so that equal selections are the
    same object and share encoded lines.
    """

    __slots__ = ("_keys_by_topic", "_selected", "has_details", "namespace", "topics")

    def __init__(
        self, keys_by_topic: Mapping[str, Keys], namespace: str, *, has_details: bool
    ) -> None:
        self.has_details = has_details
        self.topics = frozenset(keys_by_topic)
        self.namespace = namespace
        of_all = keys_by_topic.get(ALL_TOPICS, frozenset())
        self._keys_by_topic = {
            topic.name: _union(keys_by_topic.get(topic.name, frozenset()), of_all)
            for _, topic in streamed()
        }
        self._selected = [
            (view, topic)
            for view, topic in streamed()
            if self._keys_by_topic[topic.name] != frozenset()
        ]

    def wants(self, event: Outline) -> bool:
        # Nodes, pools and ACL records have no namespace.
        if event.namespace and self.namespace not in {event.namespace, ALL_NAMESPACES}:
            return False
        keys = self._keys_by_topic[event.topic]
        if keys is None or event.key in keys:
            return True
        return not keys.isdisjoint(event.filter_keys)

    def tables(self) -> tuple[str, ...]:
        """Return the tables of the selected topics."""
        return tuple(view.table.name for view, _ in self._selected)

    def kinds(self) -> tuple[type, ...]:
        """Return the event classes of the selected topics."""
        return tuple(kind for _, topic in self._selected for kind in topic.types)

    def changed_index(self, state: State) -> int:
        """Return the last index at which a table of the selected topics changed."""
        return max((state.indexes[table] for table in self.tables()), default=0)

    def need(self) -> Need:
        """Return the permission that covers every selected topic."""
        rights = _RIGHTS_WITHOUT_EVENTS | {
            topic.name: view.may_read for view, topic in streamed() if view.may_read
        }
        return Need(
            "what its topics take",
            lambda permissions, _: all(
                rights.get(topic, _is_management)(permissions, self.namespace)
                for topic in self.topics
            ),
        )


def _union(one: Keys, other: Keys) -> Keys:
    return None if one is None or other is None else one | other


@lru_cache(maxsize=SELECTIONS_KEPT_MAX)
def select(
    topics: tuple[str, ...], namespace: str, *, has_details: bool = False
) -> Selection:
    """Return the selection for `topics`, each written as `Topic`, `Topic:*` or `Topic:key`.

    An empty `topics` selects everything. As in Nomad, an unknown topic is not an error, because
    clients ask for topics of other versions. But one that resembles a known topic is refused, or
    its reader would wait for ever.
    """
    found: dict[str, Keys] = {}
    for text in topics or (ALL_TOPICS,):
        topic, keys = _parse_topic(text)
        found[topic] = _union(found.get(topic, frozenset()), keys)
    return Selection(found, namespace, has_details=has_details)


def _parse_topic(text: str) -> tuple[str, Keys]:
    topic, *keys = text.split(":")
    if len(keys) > 1:
        raise RequestError(
            "Invalid topic query: error parsing topics: "
            f"Invalid key value pair for topic, topic: {text[:LONG_SHOWN_MAX]}"
        )
    if "," in topic:
        raise RequestError(f"unknown topic {excerpt(topic)}: repeat `topic` for each")
    if meant := _misspelt_topic(topic):
        raise RequestError(f'unknown topic {excerpt(topic)}: did you mean "{meant}"?')
    is_all = not keys or keys[0] in {"", ALL_KEYS}
    return topic, None if is_all else frozenset(keys)


def _misspelt_topic(name: str) -> str:
    """Return the known topic that `name` misspells or abbreviates, as `Allocs` does; or ""."""
    known = sorted((topic.name for _, topic in streamed()), key=len)
    if name in known:
        return ""
    stem = name.lower().removesuffix("s")
    longer = [one for one in known if len(stem) >= 3 and one.lower().startswith(stem)]
    return longer[0] if longer else mistyped(name, known)


def _is_management(permissions: Permissions, _: str) -> bool:
    return permissions.is_management


_RIGHTS_WITHOUT_EVENTS: Final[dict[str, Callable[[Permissions, str], bool]]] = {
    "Operator": lambda permissions, _: permissions.allows_operator_read,
}
"""The permissions for topics that clients ask for, but that have no table here. Any other unknown
topic, and `*`, needs a management token."""


LINES_KEPT_MAX: Final = 20_000
LINE_BYTES_MAX: Final = 16 << 20
"""The maximum size of the line cache that all streams share; the oldest line is evicted first."""
HEARTBEAT: Final = b"{}\n"
NOTHING: Final = b""
"""The line of an entry with no selected event."""

_Key = tuple[int, Selection, Permissions | None, int | None]

# Nomad's Go client passes every line that has an index on to its users, who take the line's last
# event. So a line without events ends with one of the keys below, which keep that client from
# passing the line on as events, and which other clients ignore. Request headers cannot tell the
# clients apart: programs and proxies set what they like.
_SKIPPED_IN_GO: Final = b'"index":0'
"""A JSON field that makes the Go client skip a line. Go matches JSON keys in any letter case and
takes the last, so it sees a heartbeat line."""
_ERROR_IN_GO: Final = b'"Err":"events may be missing"'
"""A JSON field that makes the Go client report an error, because that client cannot decode a string
into its field `Err`."""


def gap_line(gap: Gap, *, is_first: bool = False) -> bytes:
    """Return the line that tells a consumer that events may be missing.

    As with Nomad, the Go client gets an error only in the middle of a stream. An error in the first
    line would recur on every attempt to resume at the same index.
    """
    shown = GapShown(wanted_index=gap.wanted_index, next_index=gap.next_index)
    line = EventsStreamed(
        index=gap.next_index - 1,
        events=(),
        gap=shown,
        error=ABSENT,
        details=ABSENT,
        position=ABSENT,
    )
    return _line(line, _SKIPPED_IN_GO if is_first else _ERROR_IN_GO)


def error_line(next_index: int, text: str) -> bytes:
    """Return the last line of a stream that the server ends; the Go client sees only `EOF`."""
    line = EventsStreamed(
        index=next_index - 1,
        events=(),
        gap=ABSENT,
        error=text,
        details=ABSENT,
        position=ABSENT,
    )
    return _line(line, _SKIPPED_IN_GO)


def with_position(line: bytes, position: str) -> bytes:
    """Return a line with its position as the first key. Streams share their lines without it."""
    return b'{"Position":"%b",%b' % (position.encode(), line[1:])


def _line(line: EventsStreamed, last_key: bytes) -> bytes:
    return b"%b,%b}\n" % (encode(line).removesuffix(b"}"), last_key)


class EventLines:
    """Encodes the lines of all event streams, and caches the newest so that streams share them."""

    def __init__(self) -> None:
        self._kept: OrderedDict[_Key, bytes] = OrderedDict()
        self._kept_bytes = 0

    def __len__(self) -> int:
        return len(self._kept)

    def line(
        self,
        entry: Recorded,
        selection: Selection,
        permissions: Permissions | None,
        ages: NamespaceAges | None = None,
    ) -> bytes:
        """Return a log entry's line for a selection, or `NOTHING` if no event is selected.

        `permissions` limits the line to namespaces that the consumer may read. `ages` hides records
        that are older than their namespace. Raises `msgspec.MsgspecError` if a newer release stored
        events that this release cannot decode.
        """
        key = (entry.index, selection, permissions, ages.index if ages else None)
        line = self._kept.get(key)
        if line is None:
            line = self._kept[key] = self._encode(entry, selection, permissions, ages)
            self._kept_bytes += len(line)
            while self._kept_bytes > LINE_BYTES_MAX or len(self._kept) > LINES_KEPT_MAX:
                self._kept_bytes -= len(self._kept.popitem(last=False)[1])
        return line

    def _encode(
        self,
        entry: Recorded,
        selection: Selection,
        permissions: Permissions | None,
        ages: NamespaceAges | None,
    ) -> bytes:
        events, has_details = entry.decoded(), selection.has_details
        parts: list[bytes] = []
        for event in events:
            outlined = outline(event, events[0])
            if outlined is None or not selection.wants(outlined):
                continue
            if ages is not None and ages.hides_record(entry.index, outlined.record):
                continue
            if _may_see(permissions, outlined.namespace):
                parts.append(
                    encode_event(entry.index, outlined, has_details=has_details)
                )
        if not parts:
            return NOTHING
        more = _details_key(entry) if has_details else b""
        return b'{"Index":%d,"Events":[%b]%b}\n' % (entry.index, b",".join(parts), more)


def _details_key(entry: Recorded) -> bytes:
    known = entry.attribution
    if known is None:
        return b""  # the entry was stored by a release that kept no attribution
    details = EntryDetails(
        time=Timestamp(known.at_ns),
        actor=known.asked_by,
        actor_name=known.token_name,
        reason=known.reason,
    )
    return b',"Details":' + encode(details)


def _may_see(permissions: Permissions | None, namespace: str) -> bool:
    if permissions is None or not namespace:
        return True
    return permissions.allows_namespace(namespace, READ_JOB)
