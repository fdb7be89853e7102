"""Finds the nodes that were purged while work ran on them, from the event stream.

The stream has only what the servers have applied, in their order. So a purge that was refused or
repeated does not show, and no look at a node races with its purge.
"""

import asyncio
from collections.abc import Collection, Iterable, Sequence

from nodestate.client import Client
from nodestate.model.allocation import CLIENT_TERMINAL, SERVER_TERMINAL
from nodestate.model.node import Node, NodeStatus
from nodestate.testing.end_states import Json
from nodestate.testing.states import CONSISTENT, STREAM_S_MAX


async def busy_purges_since(
    index: int,
    first: Sequence[Json],
    system_ids: Collection[str],
    urls: Sequence[str],
    token: str,
) -> list[Node] | None:
    """Return the nodes that were purged under work since `index`; `None` if events are missing.

    `first` has the allocations at `index`. Events do not tell a job's type, so `system_ids` names
    the allocations of system and sysbatch jobs.
    """
    allocations = {one["ID"]: one for one in first}
    busy = []
    async with Client(urls, token=token) as client, asyncio.timeout(STREAM_S_MAX):
        last_index = (await client.nodes.list(CONSISTENT, per_page=1).answer()).index
        stream = client.events.stream(
            "Node", "Allocation", index=index + 1, namespace="*"
        )
        try:
            while stream.next_index <= last_index:
                entry = await anext(stream)
                if entry.gap:
                    return None
                for event in entry.events:
                    if event.topic == "Allocation":
                        allocations[event.key] = event.record(dict)
                    elif event.type == "NodeDeregistration":
                        node = event.record(Node)
                        work = (
                            x for x in allocations.values() if x["ID"] not in system_ids
                        )
                        if is_busy(node, work):
                            busy.append(node)
        finally:
            await stream.close()
    return busy


def is_busy(node: Node, allocations: Iterable[Json]) -> bool:
    """Say whether a purge of the node would hit work that the tool should have waited for.

    A forced drain ends while its tasks are still stopping, and its end is all that a tool waits
    for. So work that was told to stop counts only while the node drains.
    """
    if node.status != NodeStatus.READY:
        return False
    return any(
        node.drain or not _is_told_to_stop(one)
        for one in allocations
        if one["NodeID"] == node.id and one["ClientStatus"] not in CLIENT_TERMINAL
    )


def _is_told_to_stop(allocation: Json) -> bool:
    # A forced drain only marks its allocations, and the scheduler stops them a moment later.
    is_marked = (allocation.get("DesiredTransition") or {}).get("Migrate")
    return allocation["DesiredStatus"] in SERVER_TERMINAL or bool(is_marked)
