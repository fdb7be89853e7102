"""Sorts requests into kinds. Each kind has its own queue, so a flood holds up no other kind."""

from collections.abc import Hashable
from typing import Final, NamedTuple

from nodestate.languages.query.filters import records_per_step
from nodestate.server.api.locks import RENEW
from nodestate.server.api.route import Route
from nodestate.server.calls.options import Query
from nodestate.server.calls.permissions import NODE_SECRET

WRITES_AT_ONCE_MAX: Final = 256
"""The maximum number of writes of one kind that run at once: enough to fill the log's batches, and
few enough to be applied within a fraction of a second."""
PROPOSAL_SHARES: Final = 4
"""`proposals_max` is divided into this many shares: one for each of the three kinds of writes, and
one for writes that no gate limits, such as the leader's own."""
LISTS_AT_ONCE_MAX: Final = 8


class RequestKind(NamedTuple):
    """A kind of request; all requests of one kind wait at the same gate.

    `places` is how many of them may work at once. If it is `None`, the only limit is how much the
    gate lets begin in one iteration of the event loop.
    """

    name: Hashable
    places: int | None = None
    has_deadline: bool = False
    is_urgent: bool = False
    may_scan: bool = False
    """Whether the request may have to scan a table, which only its handler can tell. If this kind's
    gate is closed, the request passes the gate of the same kind without `may_scan`, and waits at
    the closed gate only if it has to scan."""


OTHERS: Final = RequestKind("others")
HEARTBEATS: Final = RequestKind("heartbeats", is_urgent=True)
"""The kind of request for heartbeats and lock renewals. These are urgent, because the leader's
timers keep running during a burst. If they waited behind the burst, a node would go down, or a lock
be lost."""
HEALTH_CHECKS: Final = RequestKind("health checks")
WRITES: Final = RequestKind("writes", WRITES_AT_ONCE_MAX, has_deadline=True)
REPORTS: Final = WRITES._replace(name="agents' reports")
REGISTRATIONS: Final = WRITES._replace(name="registrations")
"""The kind of request for node registrations. Both tools and agents register nodes, so these
requests belong to neither `WRITES` nor `REPORTS`."""

_BY_ROUTE: Final = {
    "node.heartbeat": HEARTBEATS,
    "nodes.heartbeat": HEARTBEATS,
    "agent.health": HEALTH_CHECKS,
    "status.leader": HEALTH_CHECKS,
    "nodes.register": REGISTRATIONS,
    "node.set_condition": REPORTS,
    "node.clear_condition": REPORTS,
    # An operator uses these routes to end a stall, so they must not wait behind stalled writes.
    "operator.transfer_leadership": OTHERS,
    "operator.remove_peer": OTHERS,
    "operator.add_peer": OTHERS,
}


def places_of(kind: RequestKind, proposals_max: int) -> int | None:
    """Return how many requests of a kind may work at once, or `None` if there is no limit.

    Writes are held to a share of `proposals_max`, because a write beyond that limit would get a
    429.
    """
    if kind.places is None or kind not in {WRITES, REPORTS, REGISTRATIONS}:
        return kind.places
    share = max(proposals_max // PROPOSAL_SHARES, 1)
    return min(share, kind.places)


def kind_of(route: Route | None, query: Query | None) -> RequestKind:
    if route is None or query is None:
        return OTHERS
    if route.name in _BY_ROUTE:
        return _BY_ROUTE[route.name]
    if route.operation.takes_key:  # true of every route that proposes a log entry
        if route.name == "variable.write" and RENEW in query:
            return HEARTBEATS
        return REPORTS if route.need is NODE_SECRET else WRITES
    if query and route.operation.takes_filter and (text := query.get("filter")):
        # Only lists of about the same cost share their places.
        cost = records_per_step(text).bit_length(), "matches" in text
        return RequestKind((route.name, cost), LISTS_AT_ONCE_MAX, may_scan=True)
    return OTHERS
