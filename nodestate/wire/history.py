"""The history: entries of the log, who asked for them, what they changed, and nodes' outages."""

from typing import Annotated, Any, Final, Literal

import msgspec

from nodestate.model.node import Record
from nodestate.model.text import NANOSECONDS, NO_TIME, Timestamp
from nodestate.wire import MAY_BE_ABSENT

Action = Literal["created", "updated", "removed"]
AT_INDEX_HEADER: Final = "X-Nodestate-At-Index"
OUTAGE_WINDOW_NS_DEFAULT: Final = 24 * 3600 * NANOSECONDS
OUTAGE_NODE_IDS_MAX: Final = 100
"""The nodes that one request for outages may name."""


class FieldChange(Record, frozen=True, kw_only=True):
    """A field before and after; `Name` is a path, such as `Meta.rack` or `Holds[oncall]`.

    The values are for people: without indexes, time stamps and unset fields, and cut with `…`
    if long. `Events` has the texts of a node's or a task's new events, and `Failure` says why
    an allocation's task has failed or is restarted.
    """

    name: str = ""
    before: Any = None
    after: Any = None


class RecordChange(Record, frozen=True, kw_only=True):
    """What an entry did to one record.

    `Fields` is empty for a removed record, has little of a new one, such as an allocation's
    node, and is `null` if the record after the change is lost in a gap.
    """

    kind: str = ""
    id: str = ""
    namespace: str = ""
    name: str = ""
    action: Action = "updated"
    fields: tuple[FieldChange, ...] | None = ()


class HistoryEntry(Record, frozen=True, kw_only=True):
    """One entry of the log: when, by whom, why, what was asked, and what changed.

    `Actor` is a token's accessor, `anonymous`, `client:` and a node's id, or `server`;
    `ActorName` is the token's name at that time. `Counts` has the number of changed records
    by kind, of which `Changes` shows all nodes, but perhaps only the first of the others.
    """

    index: int = 0
    time: Timestamp = NO_TIME
    actor: str = ""
    actor_name: str = ""
    reason: str = ""
    operation: str = ""
    counts: dict[str, int] | None = None
    changes: tuple[RecordChange, ...] = ()


class Moment(Record, frozen=True, kw_only=True):
    """An index of the log, and its time."""

    index: int = 0
    time: Timestamp = NO_TIME


class HistoryGap(Record, frozen=True, kw_only=True):
    """Entries that this server has no history of, both ends included."""

    first_index: int = 0
    last_index: int = 0


class HistoryPage(Record, frozen=True, kw_only=True):
    """A page of entries, the newest first, and how much this server knows.

    It knows the entries after `Begins`, except `Gaps`. `at` and `at_index` reach back to
    `TravelBegins`. `Problem` says why the server's file cannot be used, if it cannot.
    `FilteredByACLs` says that the token may not read everything, not that anything is left out.
    """

    entries: tuple[HistoryEntry, ...] = ()
    begins: Moment = Moment()
    travel_begins: Moment = Moment()
    gaps: tuple[HistoryGap, ...] = ()
    problem: str = ""
    filtered_by_acls: bool = msgspec.field(default=False, name="FilteredByACLs")


class HistoryDiff(Record, frozen=True, kw_only=True):
    """The records that differ between two indexes.

    `Counts` has their number by kind, of which `Changes` may show only some.
    `FilteredByACLs` is as in a page of the history.
    """

    from_index: int = 0
    to_index: int = 0
    counts: dict[str, int] | None = None
    changes: tuple[RecordChange, ...] = ()
    filtered_by_acls: bool = msgspec.field(default=False, name="FilteredByACLs")


class ErasureSent(Record, frozen=True, kw_only=True):
    """The job whose past is to be erased, with that of its children."""

    job_id: str = ""
    namespace: str = ""


class ErasureProgress(Record, frozen=True, kw_only=True):
    """How far the servers are with the erasures up to `Index`.

    `Unfinished` has, by server, why its history may still hold what is to be erased. Journals
    and snapshots are not part of it.
    """

    index: int = 0
    unfinished: dict[str, str] | None = None


class Outage(Record, frozen=True, kw_only=True):
    """One time that a node was down or disconnected. `Name` is the node's last one.

    `From` is `null` if the outage began before `TravelBegins`, and `To` if the outage lasts.
    `Duration`, in ns, then has only the known part. `Purged` says that a purge ended the outage.
    `Maintenance` says that the node was closed when the outage began, and `Reason` why.
    `MaintenanceTo` is when the node was first opened, or else `To`; no later time is maintenance.
    `Cause` says how the outage began: `reported`, `ttl` for a lapsed TTL, or empty if unknown.
    """

    node_id: str = ""
    name: str = ""
    status: str = ""
    from_: Timestamp = msgspec.field(name="From", default=NO_TIME)
    from_index: int = 0
    to: Timestamp = NO_TIME
    to_index: int = 0
    duration: int = 0
    purged: bool = False
    maintenance: bool = False
    reason: str = ""
    # A server of 0.7.0 lacks these three, so a generated client must not require them.
    maintenance_to: Annotated[Timestamp, MAY_BE_ABSENT] = NO_TIME
    cause: Annotated[str, MAY_BE_ABSENT] = ""
    external: Annotated[bool, MAY_BE_ABSENT] = False


class OutageList(Record, frozen=True, kw_only=True):
    """The outages that touch the time from `Since` to `Until`, each whole, the oldest first.

    Nothing is known before `TravelBegins`, and `Complete` is false if `Since` is earlier.
    With `node_id`, `Joined` has the time of each named node that was registered after `Since`.
    """

    outages: tuple[Outage, ...] = ()
    since: Timestamp = NO_TIME
    until: Timestamp = NO_TIME
    travel_begins: Moment = Moment()
    complete: bool = False
    joined: dict[str, Timestamp] = msgspec.field(default_factory=dict)

    def inside_ns(self, start: Timestamp, end: Timestamp) -> int:
        """Return how much of a period lies in the window's known part; no time is no bound."""
        start_ns = max(start.ns, self.since.ns, self.travel_begins.time.ns)
        end_ns = min(end.ns or self.until.ns, self.until.ns)
        return max(end_ns - start_ns, 0)


class NodeUptime(Record, frozen=True, kw_only=True):
    """One node's outages, added up. `Status` is today's, or `purged`; durations are in ns.

    `Known` is the time inside the window for which the history knows the node, and `Down` is part
    of that. Of `Down`, `DownInMaintenance` was maintenance, and `DownByTTL` began with a lapsed
    TTL; these two may overlap. `UpPercent` is rounded down, and `null` if no time is known.
    """

    node_id: str = ""
    name: str = ""
    status: str = ""
    outages: int = 0
    known: int = 0
    down: int = 0
    down_in_maintenance: int = 0
    down_by_ttl: int = 0
    up_percent: float | None = None


class OutageSummary(Record, frozen=True, kw_only=True):
    """Each node that exists, or did between `Since` and `Until`, the lowest `UpPercent` first.

    Nothing is known before `TravelBegins`, and `Complete` is false if `Since` is earlier.
    `WithoutTTL` counts those of the nodes that are external and have no TTL today.
    """

    nodes: tuple[NodeUptime, ...] = ()
    since: Timestamp = NO_TIME
    until: Timestamp = NO_TIME
    travel_begins: Moment = Moment()
    complete: bool = False
    without_ttl: int = 0
