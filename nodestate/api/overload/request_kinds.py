"""Which requests wait at the same gate. A flood of one kind holds up no other kind."""

from collections.abc import Hashable
from typing import Final, NamedTuple

from nodestate.api.locks import RENEW
from nodestate.api.route import Route
from nodestate.calls.options import Query
from nodestate.calls.permissions import NODE_SECRET
from nodestate.query.filters import records_per_step

WRITES_AT_ONCE_MAX: Final = 256
"""Enough to fill the log's batches, and few enough to be applied within a fraction of a second."""
PROPOSAL_SHARES: Final = 4
"""`proposals_max` has a share for each of the three kinds of writes, and one for the writes that
wait for no place, such as the leader's own."""
LISTS_AT_ONCE_MAX: Final = 8


class RequestKind(NamedTuple):
    """A kind of request. Without `places`, only the length of an iteration limits it."""

    name: Hashable
    places: int | None = None
    has_deadline: bool = False
    is_urgent: bool = False
    may_scan: bool = False
    """Only the handler knows whether such a request scans. If the gate is closed, the request
    begins as the same kind without `may_scan`, and waits here only if it has to scan."""


OTHERS: Final = RequestKind("others")
HEARTBEATS: Final = RequestKind("heartbeats", is_urgent=True)
"""The leader's timers run on in a burst: behind it, a node would go down, or a lock be lost."""
HEALTH_CHECKS: Final = RequestKind("health checks")
WRITES: Final = RequestKind("writes", WRITES_AT_ONCE_MAX, has_deadline=True)
REPORTS: Final = WRITES._replace(name="agents' reports")
REGISTRATIONS: Final = WRITES._replace(name="registrations")
"""Both tools and agents send these, so they belong with neither."""

_BY_ROUTE: Final = {
    "node.heartbeat": HEARTBEATS,
    "nodes.heartbeat": HEARTBEATS,
    "agent.health": HEALTH_CHECKS,
    "status.leader": HEALTH_CHECKS,
    "nodes.register": REGISTRATIONS,
    "node.set_condition": REPORTS,
    "node.clear_condition": REPORTS,
    # What an operator does about stalled writes must not wait behind them.
    "operator.transfer_leadership": OTHERS,
    "operator.remove_peer": OTHERS,
    "operator.add_peer": OTHERS,
}


def places_of(kind: RequestKind, proposals_max: int) -> int | None:
    """Return the places of a kind's gate. A write beyond `proposals_max` would get a 429."""
    if kind.places is None or kind not in {WRITES, REPORTS, REGISTRATIONS}:
        return kind.places
    share = max(proposals_max // PROPOSAL_SHARES, 1)
    return min(share, kind.places)


def kind_of(route: Route | None, query: Query | None) -> RequestKind:
    if route is None or query is None:
        return OTHERS
    if route.name in _BY_ROUTE:
        return _BY_ROUTE[route.name]
    if route.operation.takes_key:  # as each route does that proposes an entry
        if route.name == "variable.write" and RENEW in query:
            return HEARTBEATS
        return REPORTS if route.need is NODE_SECRET else WRITES
    if query and route.operation.takes_filter and (text := query.get("filter")):
        # Only lists of about the same cost share their places.
        cost = records_per_step(text).bit_length(), "matches" in text
        return RequestKind((route.name, cost), LISTS_AT_ONCE_MAX, may_scan=True)
    return OTHERS
