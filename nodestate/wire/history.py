"""Bodies of the history API: log entries, who asked for them, what they changed, and outages."""

from typing import Any, Final, Literal

import msgspec

from nodestate.model.node import Record
from nodestate.model.text import NANOSECONDS, NO_TIME, Timestamp

Action = Literal["created", "updated", "removed"]
AT_INDEX_HEADER: Final = "X-Nodestate-At-Index"
OUTAGE_WINDOW_NS_DEFAULT: Final = 24 * 3600 * NANOSECONDS
OUTAGE_NODE_IDS_MAX: Final = 100
"""The most nodes that one request for outages may name."""


class FieldChange(Record, frozen=True, kw_only=True):
    """A field before and after; `Name` is a path, such as `Meta.rack` or `Holds[oncall]`.

    The values are meant for people: they omit indexes, time stamps and unset fields, and long
    ones are shortened with `…`. Two names are special: `Events` has the texts of a node's or a
    task's new events, and `Failure` says why an allocation's task has failed or is restarted.
    """

    name: str = ""
    before: Any = None
    after: Any = None


class RecordChange(Record, frozen=True, kw_only=True):
    """What a log entry did to one record.

    `Fields` is empty for a removed record. For a new record it has only a few fields, such as an
    allocation's node. It is `null` if the record after the change is lost in a gap of the history.
    """

    kind: str = ""
    id: str = ""
    namespace: str = ""
    name: str = ""
    action: Action = "updated"
    fields: tuple[FieldChange, ...] | None = ()


class HistoryEntry(Record, frozen=True, kw_only=True):
    """One entry of the log: when, by whom, why, what was asked, and what changed.

    `Actor` is a token's accessor, `anonymous`, `client:` and a node's id, or `server`; `ActorName`
    is the token's name at that time. `Counts` has the number of changed records by kind. `Changes`
    shows every changed node, but may show only the first records of other kinds.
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
    """A range of log entries, both ends included, of which this server has no history."""

    first_index: int = 0
    last_index: int = 0


class HistoryRestore(Record, frozen=True, kw_only=True):
    """A restore of a snapshot, which may have changed a record without an entry that says so.

    `Actor`, `ActorName` and `Reason` are as in `HistoryEntry`, but empty without `operator:read`.
    """

    index: int = 0
    time: Timestamp = NO_TIME
    actor: str = ""
    actor_name: str = ""
    reason: str = ""


class HistoryPage(Record, frozen=True, kw_only=True):
    """A page of history entries, the newest first, and how far back this server's history goes.

    The server knows the entries after `Begins`, except those in `Gaps`. With `after` or
    `after_index`, `Gaps` also has the wanted entries up to `Begins`. Reads with the parameter
    `at` or `at_index` reach back to `TravelBegins`. `Problem` is set if the server's history file
    cannot be used, and says why. `FilteredByACLs` says that the token may not read everything; it
    does not say that anything was left out. If the request names a record by its id or name,
    `Restores` has the restores that may have changed that record, the newest first. Otherwise it
    has those after the oldest entry, or after `after_index`, that are not among the `Entries`.
    """

    entries: tuple[HistoryEntry, ...] = ()
    begins: Moment = Moment()
    travel_begins: Moment = Moment()
    gaps: tuple[HistoryGap, ...] = ()
    problem: str = ""
    filtered_by_acls: bool = msgspec.field(default=False, name="FilteredByACLs")
    restores: tuple[HistoryRestore, ...] = ()


class HistoryDiff(Record, frozen=True, kw_only=True):
    """The records that differ between two indexes.

    `Counts` has the number of such records by kind; `Changes` may show only some of them.
    `FilteredByACLs` is as in `HistoryPage`.
    """

    from_index: int = 0
    to_index: int = 0
    counts: dict[str, int] | None = None
    changes: tuple[RecordChange, ...] = ()
    filtered_by_acls: bool = msgspec.field(default=False, name="FilteredByACLs")


class ErasureSent(Record, frozen=True, kw_only=True):
    """The job whose history is to be erased, together with the history of its child jobs."""

    job_id: str = ""
    namespace: str = ""


class ErasureProgress(Record, frozen=True, kw_only=True):
    """The servers' progress in erasing jobs' history, for the requests up to `Index`.

    `Unfinished` says, by server, why that server's history may still hold what is to be erased.
    Journals and snapshots are not covered.
    """

    index: int = 0
    unfinished: dict[str, str] | None = None


class Outage(Record, frozen=True, kw_only=True):
    """One period in which a node was down or disconnected.

    `Name` is the node's latest name. `From` is `null` if the outage began before the list's
    `TravelBegins`, and `To` is `null` if the outage still lasts. `Duration`, in ns, then covers
    only the known part. `Purged` says that a purge ended the outage. `Cause` says how the outage
    began: `reported`, `ttl` for a lapsed TTL, or empty if unknown.

    `Maintenance` says that the node was closed to new work when the outage began, and `Reason` says
    why. `MaintenanceTo` is when the node was first opened again, or else `To`; no later time counts
    as maintenance.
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
    maintenance_to: Timestamp = NO_TIME
    cause: str = ""
    external: bool = False


class OutageList(Record, frozen=True, kw_only=True):
    """The outages that overlap the time from `Since` to `Until`, each in full, the oldest first.

    Nothing is known before `TravelBegins`, and `Complete` is false if `Since` is earlier.
    If the request names nodes with `node_id`, `Joined` has the registration time of each of
    them that was registered after `Since`.
    """

    outages: tuple[Outage, ...] = ()
    since: Timestamp = NO_TIME
    until: Timestamp = NO_TIME
    travel_begins: Moment = Moment()
    complete: bool = False
    joined: dict[str, Timestamp] = msgspec.field(default_factory=dict)

    def inside_ns(self, start: Timestamp, end: Timestamp) -> int:
        """Return how many ns from `start` to `end` lie within both the window and the history.

        The window is from `since` to `until`. An unset `start` or `end` leaves that side open.
        """
        start_ns = max(start.ns, self.since.ns, self.travel_begins.time.ns)
        end_ns = min(end.ns or self.until.ns, self.until.ns)
        return max(end_ns - start_ns, 0)


class NodeUptime(Record, frozen=True, kw_only=True):
    """One node's outages, added up.

    `Status` is the node's current status, or `purged`. Durations are in ns. `Known` is the time
    within the requested window for which the history knows the node, and `Down` is part of that. Of
    `Down`, `DownInMaintenance` was maintenance, and `DownByTTL` began with a lapsed TTL; these two
    may overlap. `UpPercent` is rounded down, and `null` if no time is known.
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
    """The uptime of each node that exists, or did between `Since` and `Until`, the lowest first.

    Nothing is known before `TravelBegins`, and `Complete` is false if `Since` is earlier.
    `WithoutTTL` counts the listed nodes that are external and currently have no TTL.
    """

    nodes: tuple[NodeUptime, ...] = ()
    since: Timestamp = NO_TIME
    until: Timestamp = NO_TIME
    travel_begins: Moment = Moment()
    complete: bool = False
    without_ttl: int = 0
