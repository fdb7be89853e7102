"""Rebuilds every state that a cluster's nodes have been in, from the event stream."""

import asyncio
from collections.abc import Sequence
from typing import Final

from nodestate.client import Client, Query
from nodestate.model.node import Node

STREAM_S_MAX: Final = 60.0
CONSISTENT: Final = Query(consistent=True)


async def nodes_now(client: Client) -> list[Node]:
    stubs = await client.nodes.list(CONSISTENT)
    stubs.sort(key=lambda stub: stub.create_index)
    return [await client.nodes.read(stub.id) for stub in stubs]


async def states_since(
    index: int, first: Sequence[Node], urls: Sequence[str], token: str
) -> list[list[Node]]:
    """Return a list of all nodes for each change after `index`.

    `first` has the nodes as they were at `index`.
    """
    nodes = {node.id: node for node in first}
    states = []
    async with Client(urls, token=token) as client, asyncio.timeout(STREAM_S_MAX):
        last_index = (await client.nodes.list(CONSISTENT).answer()).index
        stream = client.events.stream("Node", index=index + 1)
        try:
            while stream.next_index <= last_index:
                entry = await anext(stream)
                if entry.gap:
                    raise RuntimeError(
                        f"no server has the entries from {entry.gap.wanted_index} on:"
                        " a snapshot was restored, or event_history_max is too low"
                    )
                for event in entry.events:
                    if event.type == "NodeDeregistration":
                        nodes.pop(event.key, None)
                    else:
                        nodes[event.key] = event.record(Node)
                states.append(list(nodes.values()))
        finally:
            await stream.close()
    return states
