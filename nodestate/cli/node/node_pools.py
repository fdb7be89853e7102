"""`node pool`: list, info, apply, delete, nodes, jobs."""

from typing import Any, Final

import msgspec

from nodestate.cli.flags import switch
from nodestate.cli.lookup import job_table, stub_table
from nodestate.cli.session import Session, command
from nodestate.cli.specifications import (
    known_keys,
    labelled,
    read_block,
    read_specification,
)
from nodestate.cli.terminal import columns, pairs
from nodestate.client import Client
from nodestate.errors import RequestError
from nodestate.languages.hcl.tree import Body
from nodestate.model.decoding import value_at
from nodestate.model.node import NodePool

# Files that describe a node pool: Nomad's HCL, or JSON as the API takes it.

_FORM: Final = 'expected: node_pool "name" { description = "…" meta { key = "value" } }'


def read_pool(session: Session, path: str) -> NodePool:
    return read_specification(session, path, _pool_sent, _pool)


def _pool_sent(sent: dict[str, Any]) -> NodePool:
    if value_at(sent, "SchedulerConfiguration"):
        raise RequestError("'SchedulerConfiguration' is not supported")
    # Nomad prints this key for every pool, and the API drops it too.
    sent = {key: one for key, one in sent.items() if key.lower() != "nodeidentityttl"}
    return msgspec.convert(known_keys(sent, NodePool), NodePool)


def _pool(body: Body) -> NodePool:
    block, named = labelled(body, "node_pool", _FORM)
    return msgspec.convert(read_block(block, NodePool, named, _FORM), NodePool)


@command(
    "node pool list",
    does="read",
    template=True,
    error_prefix="Error querying node pools",
)
async def _list(session: Session, client: Client) -> None:
    """List the node pools that your token may read."""
    read = await client.node_pools.list().answer()
    if session.wrote_json(read):
        return
    rows = [["Name", "Description"]]
    rows += [[pool.name, pool.description] for pool in read.value]
    session.console.output(columns(rows))


@command(
    "node pool info",
    "gpu",
    does="read",
    template=True,
    error_prefix="Error querying node pool",
)
async def _info(session: Session, client: Client, node_pool: str) -> None:
    """Show a node pool."""
    read = await client.node_pools.read(node_pool).answer()
    console, pool = session.console, read.value
    if session.wrote_json(read):
        return
    console.output(pairs([("Name", pool.name), ("Description", pool.description)]))
    meta = sorted((pool.meta or {}).items())
    console.output("\nMetadata\n" + pairs(meta) if meta else "\nNo metadata")


@command(
    "node pool apply",
    "gpu.nomad.hcl",
    does="write",
    error_prefix="Error applying node pool",
)
async def _apply(session: Session, client: Client, path: str) -> None:
    """Create or update a node pool from a file.

    The file is HCL or JSON; - reads standard input.
    """
    pool = read_pool(session, path)
    await client.node_pools.put(pool.name, description=pool.description, meta=pool.meta)
    session.console.output(f'Successfully applied node pool "{pool.name}"!')


@command(
    "node pool delete", "gpu", does="destroy", error_prefix="Error deleting node pool"
)
async def _delete(session: Session, client: Client, node_pool: str) -> None:
    """Delete a node pool that has no nodes and no jobs."""
    await client.node_pools.delete(node_pool)
    session.console.output(f'Successfully deleted node pool "{node_pool}"!')


@command(
    "node pool nodes",
    "gpu",
    does="read",
    template=True,
    flags=[switch("verbose", "full ids")],
    error_prefix="Error querying node pool nodes",
)
async def _nodes(session: Session, client: Client, node_pool: str) -> None:
    """List the nodes of a pool."""
    read = await client.node_pools.nodes(node_pool).answer()
    if session.wrote_json(read):
        return
    table = stub_table(read.value, verbose=session.args.verbose)
    session.console.output(table if read.value else "No nodes")


@command(
    "node pool jobs",
    "gpu",
    does="read",
    template=True,
    error_prefix="Error querying node pool jobs",
)
async def _jobs(session: Session, client: Client, node_pool: str) -> None:
    """List the jobs of a pool."""
    read = await client.node_pools.jobs(node_pool).answer()
    if not session.wrote_json(read):
        table = job_table(read.value, with_namespace=session.is_in_all_namespaces)
        session.console.output(table if read.value else "No jobs")
