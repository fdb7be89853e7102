"""Encodes a whole state as one byte string, in the format of the oldest golden file.

Tests also compare states by these bytes.
"""

import hashlib
from typing import Final

import msgspec

from nodestate.errors import SnapshotError
from nodestate.formats.secret import Secret
from nodestate.fsm.digests import Digester
from nodestate.fsm.node_form import canonical
from nodestate.fsm.state import (
    State,
)
from nodestate.model.acl import ACLBootstrap, ACLPolicy, ACLRole, ACLToken
from nodestate.model.allocation import Allocation
from nodestate.model.deployment import Deployment, ScalingHistory
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import (
    Job,
    JobKey,
    JobSummary,
    Scaling,
)
from nodestate.model.node import (
    Node,
    NodeKey,
    NodePool,
)
from nodestate.model.outcome import KeptKey, Remembered, Session
from nodestate.model.settings import Setting
from nodestate.model.versions import layout_of
from tests.build import new_state

FORMAT_VERSION: Final = 1


class _SessionRow(msgspec.Struct, frozen=True, array_like=True):
    """A session as it is encoded, with its outcomes sorted by sequence number."""

    server_id: str
    boot_id: str
    floor: int
    last_index: int
    outcomes: list[tuple[int, Remembered]]


class _KeyRow(msgspec.Struct, frozen=True, array_like=True):
    asked_by: str
    key: str
    kept: KeptKey


class _Image(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A whole state; tables are sorted by key, idempotency keys by age.

    Newer tables are omitted while empty, so the bytes equal those of an older server.
    """

    version: int
    indexes: dict[str, int]
    nodes: list[tuple[NodeKey, Node]]
    node_secrets: list[tuple[NodeKey, bytes]]
    jobs: list[Job]
    allocations: list[Allocation]
    evaluations: list[Evaluation]
    sessions: list[_SessionRow] = []
    idempotency_keys: list[_KeyRow] = []
    job_versions: list[Job] = []
    job_summaries: list[JobSummary] = []
    acl_policies: list[ACLPolicy] = []
    acl_tokens: list[ACLToken] = []
    acl_secrets: list[tuple[str, Secret]] = []
    acl_roles: list[ACLRole] = []
    acl_bootstrap: list[tuple[str, ACLBootstrap]] = []
    node_pools: list[NodePool] = []
    settings: list[tuple[str, Setting]] = []
    deployments: list[Deployment] = []
    scaling_policies: list[tuple[str, Scaling]] = []
    scaling_events: list[tuple[JobKey, ScalingHistory]] = []
    newer: dict[str, msgspec.Raw] = {}


NEWER_TABLES = [table for table in State.tables if table.since > 4]
_DECODER: Final = msgpack_decoder(_Image)


def encode_state(state: State) -> bytes:
    """Return the whole state as bytes."""
    return MSGPACK.encode(
        layout_of(state.version)(
            _Image(
                version=FORMAT_VERSION,
                indexes={
                    name: index
                    for name, index in state.indexes.items()
                    if index or getattr(State, name, None) not in NEWER_TABLES
                },
                nodes=[(key, state.nodes[key]) for key in state.node_keys],
                node_secrets=sorted(state.node_secrets.items()),
                jobs=[job for _, job in sorted(state.jobs.items())],
                allocations=[item for _, item in sorted(state.allocations.items())],
                evaluations=[item for _, item in sorted(state.evaluations.items())],
                sessions=[
                    _SessionRow(
                        *id_,
                        session.floor,
                        session.last_index,
                        sorted(session.outcomes.items()),
                    )
                    for id_, session in sorted(state.sessions.items())
                ],
                idempotency_keys=[
                    _KeyRow(*id_, kept) for id_, kept in state.idempotency_keys.items()
                ],
                job_versions=[job for _, job in sorted(state.job_versions.items())],
                job_summaries=[item for _, item in sorted(state.job_summaries.items())],
                acl_policies=[item for _, item in sorted(state.acl_policies.items())],
                acl_tokens=[item for _, item in sorted(state.acl_tokens.items())],
                acl_secrets=sorted(state.acl_secrets.items()),
                acl_roles=[item for _, item in sorted(state.acl_roles.items())],
                acl_bootstrap=sorted(state.acl_bootstrap.items()),
                node_pools=[item for _, item in sorted(state.node_pools.items())],
                settings=sorted(state.settings.items()),
                deployments=[state.deployments[id_] for id_ in state.deployment_ids],
                scaling_policies=sorted(state.scaling_policies.items()),
                scaling_events=sorted(state.scaling_events.items()),
                newer={
                    table.name: msgspec.Raw(MSGPACK.encode(sorted(records.items())))
                    for table in NEWER_TABLES
                    if (records := getattr(state, table.name))
                },
            )
        )
    )


def decode_state(content: bytes) -> State:
    """Return the state that was written; `SnapshotError` if it cannot be read."""
    try:
        image = _DECODER.decode(content)
    except (msgspec.MsgspecError, ValueError) as error:
        # For invalid UTF-8 msgspec raises Python's own error.
        raise SnapshotError(f"snapshot cannot be read: {error}") from error
    if image.version != FORMAT_VERSION:
        raise SnapshotError(
            f"snapshot has format {image.version}, this server reads {FORMAT_VERSION}"
        )
    state = new_state(version=0)
    state.indexes.update(image.indexes)
    for key, node in image.nodes:
        state.put_at(State.nodes, key, canonical(node))
    for key, secret_sha256 in image.node_secrets:
        state.put_at(State.node_secrets, key, secret_sha256)
    _put_work(state, image)
    _put_acl(state, image)
    state.node_pools.update((pool.name, pool) for pool in image.node_pools)
    state.settings.update(image.settings)
    for name, raw in image.newer.items():
        table = getattr(State, name)
        try:
            items = msgpack_decoder(list[tuple[*table.types]]).decode(raw)
        except (msgspec.MsgspecError, ValueError) as error:
            raise SnapshotError(f"table {name} cannot be read: {error}") from error
        table.load(state, items)
        list(table.sort_indexes(state))
    for row in image.sessions:
        state.sessions[row.server_id, row.boot_id] = Session(
            row.floor, row.last_index, dict(row.outcomes)
        )
    for keyed in image.idempotency_keys:
        state.put_at(State.idempotency_keys, (keyed.asked_by, keyed.key), keyed.kept)
    return state


def _put_work(state: State, image: _Image) -> None:
    for job in image.jobs:
        state.put(State.jobs, job)
    for job in image.job_versions:
        state.put(State.job_versions, job)
    for summary in image.job_summaries:
        state.job_summaries[JobKey((summary.namespace, summary.job_id))] = summary
    for allocation in image.allocations:
        state.put(State.allocations, allocation)
    for evaluation in image.evaluations:
        state.put(State.evaluations, evaluation)
    for deployment in image.deployments:
        state.put(State.deployments, deployment)
    State.scaling_policies.load(state, image.scaling_policies)
    state.scaling_events.update(image.scaling_events)


def _put_acl(state: State, image: _Image) -> None:
    for policy in image.acl_policies:
        state.acl_policies[policy.name] = policy
    for token in image.acl_tokens:
        state.put(State.acl_tokens, token)
    for accessor_id, secret in image.acl_secrets:
        state.put_at(State.acl_secrets, accessor_id, secret)
    for role in image.acl_roles:
        state.put(State.acl_roles, role)
    state.acl_bootstrap.update(image.acl_bootstrap)


def digest(state: State) -> str:
    """Return the SHA-256 of the state's bytes, in hex."""
    return hashlib.sha256(encode_state(state)).hexdigest()


def table_digests(state):
    """Return the digests of all tables, computed in one go rather than in steps."""
    steps = Digester().steps(state)
    while True:
        try:
            next(steps)
        except StopIteration as done:
            return done.value
