"""Keeps a WebSocket open for each simulated node, as a real agent does.

It completes the `simulate-agents` of a checkout that opens no such sockets itself. The script is
run by its path, with the code of the measured checkout, and so may use only what release 0.4.0 has.
Its arguments are the seed, the number of nodes, and a comma-separated list of the servers' URLs.
"""

import asyncio
import sys
from contextlib import AsyncExitStack, suppress
from typing import Final

import uvloop

from nodestate.agents.identities import FleetSpec, Identity, identities
from nodestate.client import Client
from nodestate.errors import NodestateError
from nodestate.rpc.connection import Connection, MemoryBudget, Stream
from nodestate.rpc.websocket import carry

RECONNECT_S: Final = 1.0
BUFFERED_BYTES_MAX: Final = 1 << 20


async def hold_socket(client: Client, node: Identity) -> None:
    while True:
        budget = MemoryBudget(BUFFERED_BYTES_MAX)
        with suppress(NodestateError):
            async with await client.agents.connect(
                node.node_id, node.secret_id
            ) as socket:
                await carry(socket, Connection(Stream.close, budget, is_client=True))
        await asyncio.sleep(RECONNECT_S)


async def hold_sockets(spec: FleetSpec, urls: list[str]) -> None:
    clients = [Client(url) for url in urls]
    async with AsyncExitStack() as stack:
        for client in clients:
            client.allow_connections(spec.node_count)
            await stack.enter_async_context(client)
        async with asyncio.TaskGroup() as group:
            for node in identities(spec):
                group.create_task(hold_socket(clients[node.number % len(urls)], node))


if __name__ == "__main__":
    seed, count, addresses = sys.argv[1:]
    fleet = FleetSpec(node_count=int(count), seed=seed)
    uvloop.run(hold_sockets(fleet, addresses.split(",")))
