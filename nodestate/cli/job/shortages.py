"""Explains why the scheduler has no node to consider for a job.

The cause is the job's node pool, its datacenters, or the state of the nodes.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from nodestate.cli.terminal import counted
from nodestate.client import Client
from nodestate.errors import NodestateError
from nodestate.model.allocation import AllocMetric
from nodestate.model.job import Job
from nodestate.model.node import ELIGIBLE, Node, NodeStatus
from nodestate.wire.nodes import NodeStub

PLACES_SHOWN_MAX: Final = 5


def has_no_nodes(failed: Mapping[str, AllocMetric] | None) -> bool:
    """Say whether the scheduler had no node to try for some group."""
    return any(one.nodes_evaluated == 0 for one in (failed or {}).values())


async def node_shortage(client: Client, job: Job | None) -> str:
    """Return why no node is available for the job; "" if one is, or if nodes cannot be listed."""
    try:
        return "" if job is None else _shortage(job, await client.nodes.list())
    except NodestateError:
        return ""


def _shortage(job: Job, listed: Sequence[NodeStub]) -> str:
    nodes = [one for one in listed if not one.external]
    if listed and not nodes:
        return "The cluster has only external nodes, which take no work"
    if not nodes:
        return "The cluster has no nodes"
    in_pool = [one for one in nodes if job.is_in_pool_of(_place_of(one))]
    is_there = job.is_for if in_pool else job.is_in_pool_of
    has_external = any(is_there(_place_of(one)) for one in listed if one.external)
    start = (
        f'Pool "{job.node_pool}" has {"only external" if has_external else "no"} nodes'
    )
    if not in_pool:
        pools = _tally(f'in pool "{one.node_pool}"' for one in nodes)
        return f"{start}; {pools}. The job's node_pool chooses the pool"
    own = [one for one in in_pool if job.is_for(_place_of(one))]
    if not own:
        wanted = " or ".join(f'"{one}"' for one in job.datacenters[:PLACES_SHOWN_MAX])
        others = _tally(f'in datacenter "{one.datacenter}"' for one in in_pool)
        return f"{start} in datacenter {wanted}; {others}"
    states = [_why_closed(one) for one in own]
    if not all(states):
        return ""
    verb = "takes" if len(own) == 1 else "take"
    return f"The job's {counted(len(own), 'node')} {verb} no work: {_tally(states)}"


def _place_of(node: NodeStub) -> Node:
    return Node(node_pool=node.node_pool, datacenter=node.datacenter)


def _why_closed(node: NodeStub) -> str:
    if node.status != NodeStatus.READY:
        return node.status
    if node.drain or node.holds:
        return "draining" if node.drain else "held"
    return "" if node.scheduling_eligibility == ELIGIBLE else "ineligible"


def _tally(texts: Iterable[str]) -> str:
    """Return a text like `3 are down, 1 is held`."""
    counts = Counter(texts)
    parts = [
        f"{count} {'is' if count == 1 else 'are'} {text}"
        for text, count in counts.most_common(PLACES_SHOWN_MAX)
    ]
    return ", ".join(parts) + (", …" if len(counts) > len(parts) else "")
