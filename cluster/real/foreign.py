"""Any Nomad-shaped servers, held to the same promises as ours.

They are known by their addresses alone, so nothing is done to them but what clients do.
Their log cannot be read: operations are judged by the search for an order that explains
them, and watchers by what holds without a log.
"""

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import aiohttp
import msgspec

from cluster.clients import Clients
from cluster.ending import ClusterError
from cluster.fleet import make_node
from cluster.history import Answer, HistoryWriter, Operation, Run, Verb
from cluster.probe import open_session
from cluster.real.run import HISTORY_NAME
from cluster.real.sender import HttpSender
from cluster.scenario import Workload

NODES_MAX: Final = 50
OPERATORS: Final = (Verb.OPEN, Verb.CLOSE, Verb.DRAIN, Verb.UNDRAIN, Verb.CANCEL_DRAIN)
"""What there is by HTTP on any server; agents do the rest by other ways."""


async def drive(
    addresses: Sequence[str],
    workload: Workload,
    *,
    seed: int,
    seconds: float,
    directory: Path,
) -> Path:
    """Ask servers for so long, and return the file with the history.

    Nodes that are there are opened, closed and drained. Where there are none, ours are
    registered, if the server takes that by HTTP. Raises `ClusterError` if it does not.
    """
    began_ns = time.monotonic_ns()
    path = directory / HISTORY_NAME
    with HistoryWriter(path) as writer:
        async with open_session() as session:
            nodes = await _find_nodes(session, addresses[0], workload.nodes)
            for operation in _before(nodes):
                writer.write(operation)
            clients = Clients(
                HttpSender(session, {address: address for address in addresses}),
                addresses,
                note=writer.write,
                now=lambda: time.monotonic_ns() - began_ns,
            )
            stop, ids = asyncio.Event(), [node["ID"] for node in nodes]
            asyncio.get_running_loop().call_later(seconds, stop.set)
            await clients.run(workload, stop, seed=seed, nodes=ids, verbs=OPERATORS)
        writer.write(
            Run(
                engine="foreign",
                seed=seed,
                scenario="clients alone",
                servers=tuple(addresses),
                duration_ns=time.monotonic_ns() - began_ns,
                healed_ns=1,
            )
        )
    return path


async def _find_nodes(
    session: aiohttp.ClientSession, address: str, count: int
) -> list[dict[str, Any]]:
    """Return nodes to ask about, registered if there are none."""
    url = f"{address}/v1/nodes"
    try:
        nodes = await _list(session, url)
        if not nodes:
            for number in range(min(count, NODES_MAX)):
                async with session.post(url, json={"Node": make_node(number)}) as reply:
                    await reply.read()
            nodes = await _list(session, url)
    except (aiohttp.ClientError, TimeoutError, msgspec.DecodeError) as error:
        raise ClusterError(f"{address} does not list its nodes: {error!r}") from error
    if not nodes:
        raise ClusterError(f"{address} has no nodes, and takes none by HTTP")
    return nodes[:NODES_MAX]


async def _list(session: aiohttp.ClientSession, url: str) -> list[dict[str, Any]]:
    async with session.get(url) as reply:
        reply.raise_for_status()
        nodes: list[dict[str, Any]] = msgspec.json.decode(await reply.read())
        return nodes


def _before(nodes: Sequence[dict[str, Any]]) -> list[Operation]:
    """Return what led to the nodes as they are, as far as judges need to know."""
    operations = []
    for node in nodes:
        verbs = [Verb.REGISTER]
        if node["Status"] == "down":
            verbs.append(Verb.DOWN)
        if node["SchedulingEligibility"] == "ineligible":
            verbs.append(Verb.CLOSE)
        if node["Drain"]:
            verbs.append(Verb.DRAIN)
        operations += [
            Operation(
                op=f"before-{node['ID']}-{verb}",
                client="before",
                verb=verb,
                node=node["ID"],
                called_ns=2 * number,
                returned_ns=2 * number + 1,
                answer=Answer.DONE,
            )
            for number, verb in enumerate(verbs)
        ]
    return operations
