"""State to bytes and back: the same bytes for the same state, on every server.

A snapshot is a sequence of pieces, each with some records of one table (`encode_pieces`,
`StateLoader`). `encode_state` encodes a state in one go, for tests and the simulation.
"""

import hashlib
from collections.abc import Iterator
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from nodestate.errors import SnapshotError
from nodestate.fsm.nodes import canonical
from nodestate.fsm.packing import (
    NodePacker,
    NodeUnpacker,
)
from nodestate.fsm.state import (
    NODES,
    SECOND_RELEASE_TABLES,
    State,
)
from nodestate.fsm.tables import (
    FIELDS,
    TABLES,
    Item,
    Table,
)
from nodestate.model.acl import ACLBootstrap, ACLPolicy, ACLRole, ACLToken
from nodestate.model.allocation import Allocation
from nodestate.model.deployment import Deployment, ScalingHistory
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.evaluation import Evaluation
from nodestate.model.first_release import FIELD_COUNTS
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
from nodestate.model.settings import LATEST_VERSION, SECOND_RELEASE_VERSION, Setting
from nodestate.secret import Secret

FORMAT_VERSION: Final = 1


class _SessionRow(msgspec.Struct, frozen=True, array_like=True):
    """A session; its outcomes sorted by sequence."""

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


_DECODER: Final = msgpack_decoder(_Image)


def encode_state(state: State) -> bytes:
    """Return the whole state as bytes."""
    return MSGPACK.encode(
        _Image(
            version=FORMAT_VERSION,
            indexes=state.indexes,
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
    state = State()
    state.indexes.update(image.indexes)
    for key, node in image.nodes:
        state.put_node(key, canonical(node))
    for key, secret_sha256 in image.node_secrets:
        state.put_node_secret(key, secret_sha256)
    _put_work(state, image)
    _put_acl(state, image)
    state.node_pools.update((pool.name, pool) for pool in image.node_pools)
    state.settings.update(image.settings)
    for row in image.sessions:
        state.sessions[row.server_id, row.boot_id] = Session(
            row.floor, row.last_index, dict(row.outcomes)
        )
    for keyed in image.idempotency_keys:
        state.put_idempotency_key((keyed.asked_by, keyed.key), keyed.kept)
    return state


def _put_work(state: State, image: _Image) -> None:
    for job in image.jobs:
        state.put_job(job)
    for job in image.job_versions:
        state.put_job_version(job)
    for summary in image.job_summaries:
        state.job_summaries[JobKey((summary.namespace, summary.job_id))] = summary
    for allocation in image.allocations:
        state.put_allocation(allocation)
    for evaluation in image.evaluations:
        state.put_evaluation(evaluation)
    for deployment in image.deployments:
        state.put_deployment(deployment)
    state.scaling_policies.update(image.scaling_policies)
    state.scaling_events.update(image.scaling_events)


def _put_acl(state: State, image: _Image) -> None:
    for policy in image.acl_policies:
        state.acl_policies[policy.name] = policy
    for token in image.acl_tokens:
        state.acl_tokens[token.accessor_id] = token
    for accessor_id, secret in image.acl_secrets:
        state.put_acl_secret(accessor_id, secret)
    for role in image.acl_roles:
        state.put_acl_role(role)
    state.acl_bootstrap.update(image.acl_bootstrap)


def digest(state: State) -> str:
    """Return the SHA-256 of the state's bytes, in hex."""
    return hashlib.sha256(encode_state(state)).hexdigest()


# Snapshots in pieces, so that the event loop is not blocked
#
# The first piece is a header. Each further one has some records of one table, in order. A
# server reads older snapshots, and refuses any with an unknown format, table or field.

PIECES_VERSION: Final = 1
RECORDS_PER_PIECE: Final = 64
"""Few enough that a piece takes 3 ms at most, to write or to read."""

PIECE_BYTES: Final = 1 << 20
"""A piece is closed at this size; a single record may be that large."""

NEWER: Final = "it was written by a newer version of nodestate"


class _Head(msgspec.Struct, frozen=True, kw_only=True):
    """The first piece.

    `counts` has the number of records by table, and `fields` the number of fields by
    kind of record: fields are only ever added.
    """

    version: int
    indexes: dict[str, int]
    counts: dict[str, int]
    fields: dict[str, int]


class _Piece(msgspec.Struct, frozen=True, array_like=True):
    """Records of one table: packed nodes, or pairs of key and record."""

    table: str
    records: msgspec.Raw


_INDEX_FIELDS: Final = (
    "create_index",
    "modify_index",
    "node_modify_index",
    "alloc_modify_index",
    "snapshot_index",
)
_HEAD: Final = msgpack_decoder(_Head)
_PIECE: Final = msgpack_decoder(_Piece)
_BY_NAME: Final = {table.name: table for table in TABLES}
_ITEMS: Final[dict[str, msgspec.msgpack.Decoder[list[Item]]]] = {
    table.name: msgpack_decoder(list[tuple[table.key, table.record]])  # type: ignore[name-defined]
    for table in TABLES
}


def encode_pieces(state: State) -> Iterator[bytes]:
    """Yield the pieces, and `b""` where the caller may pause.

    The state must not change meanwhile: pass a `shallow_copy`.
    """
    yield MSGPACK.encode(_head_of(state))
    for table in TABLES:
        writer = NodePacker() if table.name == NODES else _ItemWriter()
        count = 0
        for item in table.items(state):
            if item is None:
                yield b""
                continue
            byte_count = writer.add(item)
            count += 1
            if count == RECORDS_PER_PIECE or byte_count >= PIECE_BYTES:
                yield _encode_piece(table, writer)
                count = 0
        if count:
            yield _encode_piece(table, writer)


def _head_of(state: State) -> _Head:
    """Return the first piece; until the upgrade is complete, one that old servers accept."""
    indexes = dict(state.indexes)
    counts = {table.name: table.count(state) for table in TABLES}
    fields = FIELDS
    if state.version < SECOND_RELEASE_VERSION:
        fields = dict(FIELD_COUNTS)
        for name in SECOND_RELEASE_TABLES:
            if not indexes[name] and not counts[name]:
                del indexes[name], counts[name]
    return _Head(version=PIECES_VERSION, indexes=indexes, counts=counts, fields=fields)


def has_newer_tables(head: bytes) -> bool:
    """Say whether a first piece names tables that the first release does not know."""
    try:
        return not _HEAD.decode(head).counts.keys().isdisjoint(SECOND_RELEASE_TABLES)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return False  # every release refuses it alike


def _encode_piece(table: Table, writer: "NodePacker | _ItemWriter") -> bytes:
    return MSGPACK.encode(_Piece(table.name, msgspec.Raw(writer.take())))


class _ItemWriter:
    """Encodes a piece of any table but nodes."""

    def __init__(self) -> None:
        self._items: list[msgspec.Raw] = []
        self._byte_count = 0

    def add(self, item: Item) -> int:
        """Put it into the next piece, and return how many bytes that has by now."""
        encoded = MSGPACK.encode(item)
        self._items.append(msgspec.Raw(encoded))
        self._byte_count += len(encoded)
        return self._byte_count

    def take(self) -> bytes:
        piece = MSGPACK.encode(self._items)
        self._items, self._byte_count = [], 0
        return piece


class StateLoader:
    """Builds a state from its pieces, fed in order; unusable after a `SnapshotError`."""

    def __init__(self) -> None:
        self._state = State()
        self._head: _Head | None = None
        self._rest = list(TABLES)  # from the table of the last piece on
        self._last_key: Any = None
        self._nodes = NodeUnpacker()

    def feed(self, piece: bytes, *, index_max: int | None = None) -> None:
        """Load the next piece; `SnapshotError` if it is invalid or out of order.

        Indexes in records are capped at `index_max`.
        """
        try:
            if self._head is None:
                self._begin(_HEAD.decode(piece))
            else:
                self._add(_PIECE.decode(piece), index_max)
        except RecursionError:
            raise SnapshotError("a piece is nested too deeply") from None
        except (msgspec.MsgspecError, ValueError) as error:
            # For invalid UTF-8 msgspec raises Python's own error.
            raise SnapshotError(f"a piece cannot be read: {error}") from error

    def finish(self) -> State:
        """Return the state, if nothing is missing."""
        if self._head is None:
            raise SnapshotError("there are no pieces")
        for table in TABLES:
            count = table.count(self._state)
            expected = self._head.counts.get(table.name, 0)
            if count != expected:
                raise SnapshotError(
                    f"table {table.name} has {count} records, expected {expected}"
                )
        if self._state.version > LATEST_VERSION:
            raise SnapshotError(
                f"{NEWER}: its rules are of version {self._state.version},"
                f" known is {LATEST_VERSION}"
            )
        return self._state

    def _begin(self, head: _Head) -> None:
        if head.version != PIECES_VERSION:
            raise SnapshotError(
                f"its state has format {head.version}, this server reads {PIECES_VERSION}"
            )
        for name, count in head.fields.items():
            if count > FIELDS.get(name, 0):
                raise SnapshotError(f"{NEWER}: {name} has {count} fields")
        for name in head.counts:
            if name not in _BY_NAME:
                raise SnapshotError(f"{NEWER}: it has a table {name}")
        self._state.indexes.update(head.indexes)
        self._head = head

    def _add(self, piece: _Piece, index_max: int | None) -> None:
        table = _BY_NAME.get(piece.table)
        if table is None:
            raise SnapshotError(f"{NEWER}: it has a table {piece.table}")
        if table not in self._rest:
            raise SnapshotError(f"records of table {table.name} are out of order")
        while self._rest[0] is not table:
            del self._rest[0]
            self._last_key = None
        if table.name == NODES:
            items: list[Item] = list(self._nodes.decode(piece.records))
        else:
            items = _ITEMS[table.name].decode(piece.records)
        if table.is_sorted:
            self._check_order(table, items)
        if index_max is not None:
            items = [(key, _capped(record, index_max)) for key, record in items]
        table.put(self._state, items)

    def _check_order(self, table: Table, items: list[Item]) -> None:
        last_key = self._last_key
        for key, _ in items:
            if last_key is not None and not last_key < key:
                raise SnapshotError(f"keys of table {table.name} are out of order")
            last_key = key
        self._last_key = last_key


def _capped(record: Any, index_max: int) -> Any:
    """Return the record with its indexes capped at `index_max`."""
    changed: dict[str, Any] = {
        name: index_max
        for name in _INDEX_FIELDS
        if getattr(record, name, 0) > index_max
    }
    if isinstance(record, Job):
        # It is part of the key of the job's versions.
        changed.pop("create_index", None)
    if isinstance(record, Node):
        events = tuple(_capped(event, index_max) for event in record.events)
        if events != record.events:
            changed["events"] = events
    return replace(record, **changed) if changed else record
