"""The times at which nodes were down or disconnected, as the history has them."""

from typing import Final

import msgspec

from nodestate.model.node import Record
from nodestate.model.text import NANOSECONDS, NO_TIME, Timestamp
from nodestate.wire.history import Moment

WINDOW_NS_DEFAULT: Final = 24 * 3600 * NANOSECONDS
NODE_IDS_MAX: Final = 100
"""The nodes that one request may name."""


class Outage(Record, frozen=True, kw_only=True):
    """One time that a node was down or disconnected. `Name` is the node's last one.

    `From` is `null` if the outage began before `TravelBegins`, and `To` if the outage lasts.
    `Duration`, in ns, then has only the known part. `Purged` says that a purge ended the outage.
    `Maintenance` says that the node was closed when the outage began, and `Reason` why.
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
