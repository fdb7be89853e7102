"""Node pools: written and removed by operators, or created by the first node that names one.

The built-in pools are not stored, and cannot be changed. Before `NODE_POOLS_VERSION`, a node's
pool has no effect, and every job may run on every node.
"""

from msgspec.structs import replace

from nodestate.fsm.registry import decides, evolves
from nodestate.fsm.settings import refuse_unknown
from nodestate.fsm.state import State
from nodestate.model.command import DeleteNodePools, UpsertNodePools
from nodestate.model.event import Event, NodePoolDeleted, NodePoolUpserted
from nodestate.model.job import Job, JobStatus
from nodestate.model.node import ALL_POOLS, BUILT_IN_POOLS, Node, NodePool
from nodestate.model.outcome import (
    NODE_POOL_HAS_JOBS,
    NODE_POOL_HAS_NODES,
    NODE_POOL_NOT_FOUND,
    NODE_POOL_OF_JOB_NOT_FOUND,
    RefusalCode,
    Refused,
    invalid,
)
from nodestate.model.versions import DELETED_POOLS_VERSION, NODE_POOLS_VERSION


def has_pools(state: State) -> bool:
    """Say whether the state's version supports node pools."""
    return state.version >= NODE_POOLS_VERSION


@decides(UpsertNodePools)
def decide_upsert_node_pools(
    state: State, command: UpsertNodePools, index: int
) -> list[Event] | Refused:
    """Create or update pools; the built-in ones cannot be changed."""
    refused = refuse_unknown(state, command)
    if refused is not None:
        return refused
    for pool in command.pools:
        if pool.name in BUILT_IN_POOLS:
            return invalid(f'modifying node pool "{pool.name}" is not allowed')
    return [
        NodePoolUpserted(_written(state.node_pools.get(pool.name), pool, index))
        for pool in command.pools
    ]


def _written(known: NodePool | None, pool: NodePool, index: int) -> NodePool:
    return replace(
        pool,
        meta=pool.meta or None,
        create_index=index if known is None else known.create_index,
        modify_index=index,
    )


@decides(DeleteNodePools)
def decide_delete_node_pools(
    state: State, command: DeleteNodePools, _: int
) -> list[Event] | Refused:
    """Remove pools, all or none: each must exist and have no node and no live job."""
    events: list[Event] = []
    for name in dict.fromkeys(command.names):
        if name in BUILT_IN_POOLS:
            return invalid(f'deleting node pool "{name}" is not allowed')
        pool = state.node_pools.get(name)
        if pool is None:
            return Refused(RefusalCode.NOT_FOUND, NODE_POOL_NOT_FOUND)
        if any(node.node_pool == name for node in state.nodes.values()):
            return Refused(RefusalCode.CONFLICT, NODE_POOL_HAS_NODES.format(name))
        if any(
            job.node_pool == name and job.status is not JobStatus.DEAD
            for job in state.jobs.values()
        ):
            return Refused(RefusalCode.CONFLICT, NODE_POOL_HAS_JOBS.format(name))
        events.append(NodePoolDeleted(pool))
    return events


def decide_pool_of_node(state: State, node: Node, index: int) -> list[Event]:
    """Create the node's pool if it does not exist; do nothing before `NODE_POOLS_VERSION`."""
    if state.node_pool(node.node_pool) is not None or not has_pools(state):
        return []
    return [NodePoolUpserted(_written(None, NodePool(name=node.node_pool), index))]


def place_in_pool(state: State, job: Job) -> Job | Refused:
    """Return the job to register, or a refusal if its node pool does not exist.

    Before `NODE_POOLS_VERSION`, the job is put into the pool `all`.
    """
    if not has_pools(state):
        return replace(job, node_pool=ALL_POOLS)
    if state.node_pool(job.node_pool) is None:
        return invalid(NODE_POOL_OF_JOB_NOT_FOUND.format(job.id, job.node_pool))
    return job


def refuse_start_without_pool(state: State, job: Job) -> Refused | None:
    """Refuse a write that would let `job` wait for nodes of a pool that has been deleted.

    A stored job can lack its pool, because dead jobs stay when the pool is deleted. A job that is
    stopped, or whose counts are all 0, waits for nothing.
    """
    wants_nodes = not job.stop and any(group.count for group in job.task_groups)
    if state.version < DELETED_POOLS_VERSION or not wants_nodes:
        return None
    placed = place_in_pool(state, job)
    return placed if isinstance(placed, Refused) else None


@evolves(NodePoolUpserted)
def evolve_node_pool_upserted(state: State, event: NodePoolUpserted) -> None:
    state.put(State.node_pools, event.pool)


@evolves(NodePoolDeleted)
def evolve_node_pool_deleted(state: State, event: NodePoolDeleted) -> None:
    state.remove(State.node_pools, event.pool.name)
