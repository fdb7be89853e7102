"""Adds up each node's outages in a window, and the share of the time that the node was up."""

from collections import defaultdict
from math import inf
from typing import Final

import msgspec

from nodestate.clock import Clock, Pace, in_slices
from nodestate.fsm.outage_causes import TTL
from nodestate.history.outages import OutageSearch, SearchedNode
from nodestate.model.node import NodeStatus
from nodestate.model.steps import ordered
from nodestate.wire.history import NodeUptime, Outage, OutageList, OutageSummary

_STEPS_IN_PERCENT: Final = 1000


class _Downtime(msgspec.Struct, gc=False):
    """The sums of one node's outages."""

    count: int = 0
    down_ns: int = 0
    maintenance_ns: int = 0
    ttl_ns: int = 0

    def add(self, outage: Outage, window: OutageList) -> None:
        down_ns = window.inside_ns(outage.from_, outage.to)
        self.count += 1
        self.down_ns += down_ns
        if outage.maintenance:
            self.maintenance_ns += window.inside_ns(outage.from_, outage.maintenance_to)
        if outage.cause == TTL:
            self.ttl_ns += down_ns


async def summarize(
    search: OutageSearch, clock: Clock, since_ns: int, until_ns: int, now_ns: int
) -> tuple[OutageSummary, list[NodeUptime]]:
    """Return an `OutageSummary` that lists no nodes, and a list of node uptimes, worst first.

    Raises `RequestError` if the search exceeds a limit.
    """
    window, outages = await search.between(since_ns, until_ns, now_ns)
    pace = Pace(clock)
    downtimes: defaultdict[str, _Downtime] = defaultdict(_Downtime)
    for outage in outages:
        downtimes[outage.node_id].add(outage, window)
        await pace.pause_if_due()

    rows = []
    without_ttl = 0
    async for searched in search.nodes():
        node, is_purged, known_ns = searched
        downtime = downtimes.pop(node.id, _Downtime())
        if not is_purged or known_ns or downtime.count:
            rows.append(_uptime(searched, downtime))
        if not is_purged and node.external and not node.ttl:
            without_ttl += 1
    answer = OutageSummary(
        since=window.since,
        until=window.until,
        travel_begins=window.travel_begins,
        complete=window.complete,
        without_ttl=without_ttl,
    )
    return answer, await in_slices(ordered(rows, _worst_first), clock)


def _uptime(searched: SearchedNode, downtime: _Downtime) -> NodeUptime:
    node, is_purged, known_ns = searched
    # After a clock was set back, one node's outages may seem to overlap.
    down_ns = min(downtime.down_ns, known_ns)
    up_percent = None
    if known_ns:
        steps = 100 * _STEPS_IN_PERCENT * (known_ns - down_ns) // known_ns
        up_percent = steps / _STEPS_IN_PERCENT
    return NodeUptime(
        node_id=node.id,
        name=node.name,
        status="purged" if is_purged else node.status,
        outages=downtime.count,
        known=known_ns,
        down=down_ns,
        down_in_maintenance=min(downtime.maintenance_ns, down_ns),
        down_by_ttl=min(downtime.ttl_ns, down_ns),
        up_percent=up_percent,
    )


def _worst_first(row: NodeUptime) -> tuple[float, bool, str, str]:
    is_out = row.status in {NodeStatus.DOWN, NodeStatus.DISCONNECTED}
    percent = inf if row.up_percent is None else row.up_percent
    return percent, not is_out, row.name, row.node_id
