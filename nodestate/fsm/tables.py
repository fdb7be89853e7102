"""The tables of the state: how each is listed in order, and loaded again.

Snapshots and digests go through `TABLES`. Add a new table at its end; never reorder it.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from heapq import merge
from itertools import chain, islice
from typing import Any, Final, Protocol, TypeVar

from msgspec import inspect

from nodestate.errors import SnapshotError
from nodestate.fsm.state import (
    ACL_BOOTSTRAP,
    ACL_POLICIES,
    ACL_ROLES,
    ACL_TOKENS,
    ALLOCATIONS,
    DEPLOYMENTS,
    EVALUATIONS,
    JOBS,
    NODE_POOLS,
    NODES,
    SCALING_EVENTS,
    SCALING_POLICIES,
    SETTINGS,
    State,
)
from nodestate.model.acl import ACLBootstrap, ACLPolicy, ACLRole, ACLToken
from nodestate.model.allocation import Allocation
from nodestate.model.deployment import Deployment, ScalingHistory
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import (
    Job,
    JobKey,
    JobSummary,
    JobVersionKey,
    Scaling,
    version_key,
)
from nodestate.model.node import Node, NodeKey, NodePool
from nodestate.model.outcome import KeptKey, KeyId, Remembered, Session, SessionId
from nodestate.model.settings import Setting
from nodestate.secret import Secret

RUN_KEYS: Final = 1024
"""Keys sorted in one step: sorting a whole table would block the event loop."""

Item = tuple[Any, Any]
"""A key and its record."""


class _Ordered(Protocol):
    def __lt__(self, other: Any, /) -> bool: ...


K = TypeVar("K", bound=_Ordered)


@dataclass(frozen=True, slots=True)
class Table:
    """How to list and load the attribute `name` of the state.

    `put` appends records. With `is_sorted` a snapshot's keys must ascend.
    """

    name: str
    key: Any
    record: Any
    put: Callable[[State, list[Item]], None]
    listed: Callable[[State], Iterator[Item | None]] | None = None
    counted: Callable[[State], int] | None = None
    is_sorted: bool = True

    def items(self, state: State) -> Iterator[Item | None]:
        """Yield the records in a deterministic order, and `None` where the caller may pause."""
        if self.listed is not None:
            return self.listed(state)
        return _sorted_items(getattr(state, self.name))

    def count(self, state: State) -> int:
        if self.counted is not None:
            return self.counted(state)
        return len(getattr(state, self.name))


def in_order(keys: Iterable[K]) -> Iterator[K | None]:
    """Yield `None` after each step of sorting, then the sorted keys."""
    runs: list[list[K]] = []
    rest = iter(keys)
    while run := sorted(islice(rest, RUN_KEYS)):
        runs.append(run)
        yield None
    yield from merge(*runs) if len(runs) > 1 else chain(*runs)


def _sorted_items(table: dict[Any, Any]) -> Iterator[Item | None]:
    for key in in_order(table):
        yield None if key is None else (key, table[key])


def _node_items(state: State) -> Iterator[Item]:
    return ((key, state.nodes[key]) for key in state.node_keys)


def _put_nodes(state: State, items: list[Item]) -> None:
    """Append the nodes, which arrive sorted."""
    state.nodes.update(items)
    state.node_keys += [key for key, _ in items]
    state.draining_keys |= {key: None for key, node in items if node.is_draining}


def _secret_items(state: State) -> Iterator[Item]:
    """Yield each secret in its node's place: the nodes are in order already."""
    secrets = state.node_secrets
    return ((key, secrets[key]) for key in state.node_keys if key in secrets)


def _put_secrets(state: State, items: list[Item]) -> None:
    for key, secret_sha256 in items:
        state.put_node_secret(key, secret_sha256)


def _put_jobs(state: State, items: list[Item]) -> None:
    for _, job in items:
        state.put_job(job)


def _put_allocations(state: State, items: list[Item]) -> None:
    for _, allocation in items:
        state.put_allocation(allocation)


def _put_evaluations(state: State, items: list[Item]) -> None:
    for _, evaluation in items:
        state.put_evaluation(evaluation)


def _put_job_versions(state: State, items: list[Item]) -> None:
    for key, job in items:
        if version_key(job) != key:
            raise SnapshotError(f"a version of job {key.job_id!r} is not what it says")
        state.put_job_version(job)


def _session_items(state: State) -> Iterator[Item]:
    """Yield the sessions without their outcomes, of which there may be many."""
    for key in sorted(state.sessions):
        session = state.sessions[key]
        yield key, (session.floor, session.last_index)


def _put_sessions(state: State, items: list[Item]) -> None:
    for key, (floor, last_index) in items:
        state.sessions[key] = Session(floor, last_index)


def _outcome_items(state: State) -> Iterator[Item | None]:
    for server_id, boot_id in sorted(state.sessions):
        session = state.sessions[server_id, boot_id]
        for sequence in in_order(session.outcomes):
            if sequence is None:
                yield None
            else:
                yield (server_id, boot_id, sequence), session.outcomes[sequence]


def _put_outcomes(state: State, items: list[Item]) -> None:
    for (server_id, boot_id, sequence), remembered in items:
        session = state.sessions.get((server_id, boot_id))
        if session is None:
            raise SnapshotError(f"there is no session of server {server_id}")
        session.outcomes[sequence] = remembered


def _put_idempotency_keys(state: State, items: list[Item]) -> None:
    for key_id, kept in items:
        if key_id in state.idempotency_keys:
            raise SnapshotError(f"idempotency key {key_id[1]!r} is there twice")
        state.put_idempotency_key(key_id, kept)


def _put_acl_policies(state: State, items: list[Item]) -> None:
    for name, policy in items:
        _check_key(ACL_POLICIES, name, policy.name)
        state.acl_policies[name] = policy


def _put_acl_tokens(state: State, items: list[Item]) -> None:
    for accessor_id, token in items:
        _check_key(ACL_TOKENS, accessor_id, token.accessor_id)
        state.acl_tokens[accessor_id] = token


def _put_acl_secrets(state: State, items: list[Item]) -> None:
    for accessor_id, secret in items:
        if accessor_id not in state.acl_tokens:
            raise SnapshotError(f"there is no token {accessor_id}, but its secret")
        if state.acl_token_of(secret.reveal()) is not None:
            raise SnapshotError(f"the secret of token {accessor_id} is another's, too")
        state.put_acl_secret(accessor_id, secret)


def _put_acl_roles(state: State, items: list[Item]) -> None:
    for id_, role in items:
        _check_key(ACL_ROLES, id_, role.id)
        if role.name in state.acl_role_ids:
            raise SnapshotError(f"role {role.name!r} is there twice")
        state.put_acl_role(role)


def _put_node_pools(state: State, items: list[Item]) -> None:
    for name, pool in items:
        _check_key(NODE_POOLS, name, pool.name)
        state.node_pools[name] = pool


def _put_deployments(state: State, items: list[Item]) -> None:
    for id_, deployment in items:
        _check_key(DEPLOYMENTS, id_, deployment.id)
        if deployment.job_key not in state.jobs:
            raise SnapshotError(f"the job of deployment {id_} is missing")
        state.put_deployment(deployment)


def _put_scaling_policies(state: State, items: list[Item]) -> None:
    for id_, policy in items:
        _check_key(SCALING_POLICIES, id_, policy.id)
        state.scaling_policies[id_] = policy


def _check_key(table: str, key: str, id_: str) -> None:
    if key != id_:
        raise SnapshotError(f"{key!r} in table {table} is not what it says")


TABLES: Final = (
    Table(NODES, NodeKey, Node, _put_nodes, _node_items),
    Table("node_secrets", NodeKey, bytes, _put_secrets, _secret_items),
    Table(JOBS, JobKey, Job, _put_jobs),
    Table(ALLOCATIONS, str, Allocation, _put_allocations),
    Table(EVALUATIONS, str, Evaluation, _put_evaluations),
    Table("sessions", SessionId, tuple[int, int], _put_sessions, _session_items),
    Table(
        "session_outcomes",
        tuple[str, str, int],
        Remembered,
        _put_outcomes,
        _outcome_items,
        lambda state: sum(len(one.outcomes) for one in state.sessions.values()),
    ),
    Table(
        "idempotency_keys",
        KeyId,
        KeptKey,
        _put_idempotency_keys,
        lambda state: iter(state.idempotency_keys.items()),
        is_sorted=False,
    ),
    Table("job_versions", JobVersionKey, Job, _put_job_versions),
    Table(
        "job_summaries",
        JobKey,
        JobSummary,
        lambda state, items: state.job_summaries.update(items),
    ),
    Table(ACL_POLICIES, str, ACLPolicy, _put_acl_policies),
    Table(ACL_TOKENS, str, ACLToken, _put_acl_tokens),
    Table("acl_secrets", str, Secret, _put_acl_secrets),
    Table(ACL_ROLES, str, ACLRole, _put_acl_roles),
    Table(
        ACL_BOOTSTRAP,
        str,
        ACLBootstrap,
        lambda state, items: state.acl_bootstrap.update(items),
    ),
    Table(NODE_POOLS, str, NodePool, _put_node_pools),
    Table(SETTINGS, str, Setting, lambda state, items: state.settings.update(items)),
    Table(DEPLOYMENTS, str, Deployment, _put_deployments),
    Table(SCALING_POLICIES, str, Scaling, _put_scaling_policies),
    Table(
        SCALING_EVENTS,
        JobKey,
        ScalingHistory,
        lambda state, items: state.scaling_events.update(items),
    ),
)


def _count_fields(kinds: Iterable[Any]) -> dict[str, int]:
    """Return how many fields each kind of record has, down to the innermost."""
    counts: dict[str, int] = {}
    rest = list(inspect.multi_type_info(kinds))
    while rest:
        kind = rest.pop()
        if isinstance(kind, inspect.StructType):
            name = kind.cls.__name__
            if name not in counts:
                counts[name] = len(kind.fields)
                rest += [field.type for field in kind.fields]
        for inner in ("item_type", "key_type", "value_type"):
            if hasattr(kind, inner):
                rest.append(getattr(kind, inner))
        for inner in ("item_types", "types"):
            rest += getattr(kind, inner, ())
    return dict(sorted(counts.items()))


FIELDS: Final = _count_fields(table.record for table in TABLES)
"""How many fields each kind of record has in this version."""
