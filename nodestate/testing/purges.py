"""Reads the event stream to find the nodes that were purged while work ran on them.

The stream has only what the servers have applied, in the order in which they did. So a purge that
was refused or repeated does not show, and there is no read of a node that could race with its
purge.
"""

import asyncio
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from nodestate.client import Client
from nodestate.model.allocation import CLIENT_TERMINAL, SERVER_TERMINAL
from nodestate.model.node import DrainStrategy, Node, NodeStatus
from nodestate.model.text import NANOSECONDS
from nodestate.testing.end_states import Json
from nodestate.testing.states import CONSISTENT, STREAM_S_MAX


class BusyPurge(NamedTuple):
    """The purge of a node on which work ran."""

    id: str
    name: str
    is_busy: bool
    """Whether the work is of a kind that any tool should have waited for (`is_busy`)."""
    cuts_drain_short: bool
    """Whether the node's drain would have waited for the work (`cuts_drain_short`)."""


async def busy_purges_since(
    index: int,
    first: Sequence[Json],
    system_ids: Collection[str],
    urls: Sequence[str],
    token: str,
) -> list[BusyPurge] | None:
    """Return the purges after `index` that hit a node with work, or `None` if events are missing.

    `first` has the allocations at `index`. Events do not include a job's type, so `system_ids`
    names the allocations of system and sysbatch jobs, which are no work.
    """
    allocations = {one["ID"]: one for one in first}
    drains: dict[str, DrainStrategy] = {}
    purges = []
    async with Client(urls, token=token) as client, asyncio.timeout(STREAM_S_MAX):
        last_index = (await client.nodes.list(CONSISTENT, per_page=1).answer()).index
        stream = client.events.stream(
            "Node", "Allocation", index=index + 1, namespace="*", details=True
        )
        try:
            while stream.next_index <= last_index:
                entry = await anext(stream)
                if entry.gap:
                    return None
                for event in entry.events:
                    if event.topic == "Allocation":
                        allocations[event.key] = event.record(dict)
                        continue
                    node = event.record(Node)
                    if node.drain_strategy is not None:
                        drains[node.id] = node.drain_strategy
                    if event.type != "NodeDeregistration":
                        continue
                    assert entry.details is not None
                    work = [
                        x for x in allocations.values() if x["ID"] not in system_ids
                    ]
                    drain = drains.get(node.id)
                    is_early = cuts_drain_short(
                        node, work, drain, entry.details.time.ns
                    )
                    purges.append(
                        BusyPurge(node.id, node.name, is_busy(node, work), is_early)
                    )
        finally:
            await stream.close()
    return [one for one in purges if one.is_busy or one.cuts_drain_short]


def is_busy(node: Node, allocations: Iterable[Json]) -> bool:
    """Say whether a purge of the node would hit work that the tool should have waited for.

    A forced drain ends while its tasks are still stopping, and its end is all that a tool waits
    for. So work that was told to stop counts only while the node drains.
    """
    work = _work_on(node, allocations)
    return any(node.drain or not _is_told_to_stop(one) for one in work)


def cuts_drain_short(
    node: Node, allocations: Iterable[Json], drain: DrainStrategy | None, at_ns: int
) -> bool:
    """Say whether a purge at `at_ns` would hit work that the node's latest `drain` waits for.

    A cancelled drain counts as unfinished: its node looks idle, while its tasks are still stopping.
    A forced drain waits for nothing, and neither does a drain after its deadline.
    """
    if drain is None or node.last_drain is None or node.last_drain.status == "complete":
        return False
    if node.last_drain.status == "canceled":
        # A deadline after the cancellation does not count. The time of the cancellation is rounded
        # down to whole seconds, so add one.
        at_ns = min(at_ns, node.last_drain.updated_at.ns + NANOSECONDS)
    is_forced = drain.deadline < 0 or 0 < drain.force_deadline.ns <= at_ns
    return not is_forced and bool(_work_on(node, allocations))


def _work_on(node: Node, allocations: Iterable[Json]) -> list[Json]:
    """Return the allocations that have not ended; none if the node is not ready."""
    if node.status != NodeStatus.READY:
        return []
    return [
        one
        for one in allocations
        if one["NodeID"] == node.id and one["ClientStatus"] not in CLIENT_TERMINAL
    ]


def _is_told_to_stop(allocation: Json) -> bool:
    # A forced drain only marks its allocations, and the scheduler stops them a moment later.
    is_marked = (allocation.get("DesiredTransition") or {}).get("Migrate")
    return allocation["DesiredStatus"] in SERVER_TERMINAL or bool(is_marked)
