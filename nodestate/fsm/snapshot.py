"""State to bytes and back: the same bytes for the same state, on every server.

A snapshot is a row of pieces, each with some records of one table; nodes are packed with
what many of them share. The digest of a state is made of the same bytes.
"""

import hashlib
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from hashlib import sha256
from heapq import merge
from itertools import islice
from operator import attrgetter, is_
from sys import intern
from typing import Annotated, Any, Final, NamedTuple, Protocol, TypeVar

import msgspec
from msgspec import inspect
from msgspec.structs import replace

from nodestate.errors import SnapshotError
from nodestate.fsm.nodes import canonical, shared_drivers, shared_event, shared_texts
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
    SECOND_RELEASE_TABLES,
    SETTINGS,
    State,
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
    JobVersionKey,
    Scaling,
    version_key,
)
from nodestate.model.node import (
    UNIQUE_PREFIX,
    DrainStrategy,
    Driver,
    HostVolume,
    LastDrain,
    LegacyResources,
    NetworkResource,
    Node,
    NodeEvent,
    NodeKey,
    NodePool,
    NodeResources,
    ReservedResources,
)
from nodestate.model.outcome import KeptKey, KeyId, Remembered, Session, SessionId
from nodestate.model.settings import LATEST_VERSION, SECOND_RELEASE_VERSION, Setting
from nodestate.model.text import NO_TIME, Timestamp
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
    """What a snapshot holds, each table sorted by key; keys of requests as they came.

    Tables that came later are left out while they are empty: then the bytes are those
    that an older server writes.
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
        # msgspec lets a text that is no UTF-8 through as Python's own error.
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


# Nodes in a snapshot: what many of them have in common is written, and read, once.
#
# Thousands of nodes repeat the same attributes, drivers and resources. A node is taken
# apart into what is its own and into parts; a part is written where it first occurs, and
# is a number from then on. Nodes that were read back share the parts, which are never
# changed in place.
#
# Parts are forgotten, by writer and reader alike, when there are too many of them.

PARTS_MAX: Final = 1 << 14
"""How many parts are remembered at least; a node adds a dozen at most."""

_Ref = Annotated[int, msgspec.Meta(ge=0)]
"""The number of a part of one kind, from 1 in the order of their writing; 0 is none."""


class _Parts(msgspec.Struct, array_like=True, gc=False):
    """Parts by kind: `frames` are nodes without all that has a place of its own."""

    frames: list[Node]
    texts: list[dict[str, str]]
    drivers: list[dict[str, Driver]]
    volumes: list[dict[str, HostVolume]]
    legacy: list[LegacyResources]
    resources: list[NodeResources]
    reserved: list[ReservedResources]
    events: list[NodeEvent]


class _Packed(msgspec.Struct, array_like=True, gc=False):
    """A node: what is its own, and the numbers of its parts.

    `unique` are the attributes that say nothing about other nodes, `driver_times` the
    drivers' update times in the order of their names, `networks` those of the resources,
    and an event is its part, its time and its index.
    """

    key: NodeKey
    id: str
    name: str
    http_addr: str
    status_updated_at: int
    create_index: int
    modify_index: int
    drain_strategy: DrainStrategy | None
    last_drain: LastDrain | None
    unique: dict[str, str] | None
    driver_times: list[int]
    networks: list[NetworkResource] | None
    events: list[tuple[_Ref, int, int]]
    frame: _Ref
    attributes: _Ref
    meta: _Ref
    links: _Ref
    drivers: _Ref
    host_volumes: _Ref
    resources: _Ref
    reserved: _Ref
    node_resources: _Ref
    reserved_resources: _Ref


class _NodesPiece(msgspec.Struct, array_like=True, gc=False):
    """Some nodes, and the parts that they bring in; `is_fresh` forgets those before."""

    is_fresh: bool
    new: _Parts
    nodes: list[_Packed]


_NODES_DECODER: Final = msgpack_decoder(_NodesPiece)
_KINDS: Final = _Parts.__struct_fields__
_P: Final = len(UNIQUE_PREFIX)
_NOT_OF_FRAME: Final = {*_Packed.__struct_fields__, "attributes", "events"}


def _makeup(kind: type[msgspec.Struct], *without: str) -> Callable[[Any], Any]:
    """Return what gives all of a record but these fields, as a key to look it up by."""
    return attrgetter(*(name for name in kind.__struct_fields__ if name not in without))


_frame_makeup: Final = _makeup(Node, *_NOT_OF_FRAME)
_driver_makeup: Final = _makeup(Driver, "attributes", "update_time")
_resources_makeup: Final = _makeup(NodeResources, "networks")
_event_makeup: Final = _makeup(NodeEvent, "timestamp", "create_index")
_FRAME_BLANKS: Final = {
    field.name: field.default
    for field in msgspec.structs.fields(Node)
    if field.name in _NOT_OF_FRAME
}


class NodePacker:
    """Writes the nodes of one snapshot, in pieces.

    What a part is called is decided by its bytes. Encoding each to find it among those
    that are known would be most of the work, so that they are also known by what they
    are made of.
    """

    def __init__(self) -> None:
        self._known: dict[str, dict[bytes, int]] = {}
        self._by_makeup: dict[str, dict[Any, int]] = {}
        self._new: dict[str, list[msgspec.Raw]] = {}
        self._nodes: list[msgspec.Raw] = []
        self._is_fresh = False
        self._byte_count = 0
        self._forget()

    def encode(self, items: Iterable[tuple[NodeKey, Node]]) -> bytes:
        """Return these nodes as the next piece."""
        for item in items:
            self.add(item)
        return self.take()

    def add(self, item: tuple[NodeKey, Node]) -> int:
        """Put a node into the next piece, and return how many bytes that has by now."""
        if not self._nodes:
            self._is_fresh = sum(map(len, self._by_makeup.values())) > PARTS_MAX
            if self._is_fresh:
                self._forget()
        node = MSGPACK.encode(self._pack(*item))
        self._nodes.append(msgspec.Raw(node))
        self._byte_count += len(node)
        return self._byte_count

    def take(self) -> bytes:
        """Return the piece."""
        parts = tuple(self._new.values())
        piece = MSGPACK.encode((self._is_fresh, parts, self._nodes))
        self._new = {kind: [] for kind in _KINDS}
        self._nodes, self._byte_count = [], 0
        return piece

    def _forget(self) -> None:
        self._known = {kind: {} for kind in _KINDS}
        self._by_makeup = {kind: {} for kind in _KINDS}
        self._new = {kind: [] for kind in _KINDS}

    def _pack(self, key: NodeKey, node: Node) -> tuple[Any, ...]:
        """Return the fields of `_Packed`, in their order."""
        attributes, unique = self._attributes(node.attributes)
        drivers, driver_times = self._drivers(node.drivers)
        resources, networks = self._resources(node.node_resources)
        return (
            key,
            node.id,
            node.name,
            node.http_addr,
            node.status_updated_at,
            node.create_index,
            node.modify_index,
            node.drain_strategy,
            node.last_drain,
            unique,
            driver_times,
            networks,
            [self._event(event) for event in node.events],
            self._ref("frames", _frame_makeup(node), lambda: _frame(node)),
            attributes,
            self._texts(node.meta),
            self._texts(node.links),
            drivers,
            self._plain("volumes", node.host_volumes),
            self._plain("legacy", node.resources),
            self._plain("legacy", node.reserved),
            resources,
            self._plain("reserved", node.reserved_resources),
        )

    def _attributes(
        self, attributes: dict[str, str] | None
    ) -> tuple[int, dict[str, str] | None]:
        if attributes is None:
            return 0, None
        common = [item for item in attributes.items() if item[0][:_P] != UNIQUE_PREFIX]
        ref = self._ref("texts", tuple(common), lambda: dict(common)) if common else 0
        if len(common) == len(attributes):
            return ref, None
        return ref, {
            key: text for key, text in attributes.items() if key[:_P] == UNIQUE_PREFIX
        }

    def _texts(self, texts: dict[str, str] | None) -> int:
        if texts is None:
            return 0
        return self._ref("texts", tuple(texts.items()), lambda: texts)

    def _drivers(self, drivers: dict[str, Driver] | None) -> tuple[int, list[int]]:
        if drivers is None:
            return 0, []
        makeup = tuple(
            [
                (name, _driver_makeup(driver), tuple((driver.attributes or {}).items()))
                for name, driver in drivers.items()
            ]
        )
        ref = self._ref("drivers", makeup, lambda: _timeless(drivers))
        return ref, [drivers[name].update_time.ns for name in sorted(drivers)]

    def _resources(
        self, resources: NodeResources | None
    ) -> tuple[int, list[NetworkResource] | None]:
        if resources is None:
            return 0, None
        ref = self._ref(
            "resources",
            _resources_makeup(resources),
            lambda: replace(resources, networks=None),
        )
        return ref, resources.networks

    def _event(self, event: NodeEvent) -> tuple[int, int, int]:
        ref = self._ref(
            "events",
            _event_makeup(event),
            lambda: replace(event, timestamp=NO_TIME, create_index=0),
        )
        return ref, event.timestamp.ns, event.create_index

    def _plain(self, kind: str, part: Any) -> int:
        return 0 if part is None else self._ref(kind, part, lambda: part)

    def _ref(self, kind: str, makeup: Any, make: Callable[[], Any]) -> int:
        """Return the part's number; give it one, and write it, if it is new."""
        by_makeup = self._by_makeup[kind]
        try:
            number = by_makeup.get(makeup)
        except TypeError:  # there is a map or a list in it, which no table can look up
            return self._number(kind, make())
        if number is None:
            number = by_makeup[makeup] = self._number(kind, make())
        return number

    def _number(self, kind: str, part: Any) -> int:
        content = MSGPACK.encode(part)
        known = self._known[kind]
        number = known.get(content)
        if number is None:
            number = known[content] = len(known) + 1
            self._new[kind].append(msgspec.Raw(content))
            self._byte_count += len(content)
        return number


class NodeUnpacker:
    """Reads the nodes of one snapshot, piece by piece."""

    def __init__(self) -> None:
        self._known: dict[str, list[Any]] = {}
        self._forget()

    def decode(self, content: msgspec.Raw) -> list[tuple[NodeKey, Node]]:
        """Return the nodes of the next piece.

        Raises `SnapshotError` if one lacks a part, and msgspec's errors.
        """
        piece = _NODES_DECODER.decode(content)
        if piece.is_fresh:
            self._forget()
        self._learn(piece.new)
        try:
            return [(packed.key, self._unpack(packed)) for packed in piece.nodes]
        except (IndexError, TypeError, ValueError) as error:
            raise SnapshotError(f"a node lacks a part of it: {error}") from error

    def _forget(self) -> None:
        """Have no parts but the one that is none."""
        self._known = {kind: [None] for kind in _KINDS}

    def _learn(self, new: _Parts) -> None:
        known = self._known
        known["frames"] += map(_shared_frame, new.frames)
        known["texts"] += map(shared_texts, new.texts)
        known["drivers"] += map(shared_drivers, new.drivers)
        known["volumes"] += new.volumes
        known["legacy"] += new.legacy
        known["resources"] += new.resources
        known["reserved"] += new.reserved
        known["events"] += map(shared_event, new.events)

    def _unpack(self, packed: _Packed) -> Node:
        known = self._known
        texts, events = known["texts"], known["events"]
        resources = known["resources"][packed.node_resources]
        if packed.networks is not None:
            resources = replace(resources, networks=packed.networks)
        frame: Node = known["frames"][packed.frame]
        return replace(
            frame,
            id=packed.id,
            name=packed.name,
            http_addr=packed.http_addr,
            attributes=_joined(texts[packed.attributes], packed.unique),
            meta=texts[packed.meta],
            links=texts[packed.links],
            drivers=_timed(known["drivers"][packed.drivers], packed.driver_times),
            host_volumes=known["volumes"][packed.host_volumes],
            resources=known["legacy"][packed.resources],
            reserved=known["legacy"][packed.reserved],
            node_resources=resources,
            reserved_resources=known["reserved"][packed.reserved_resources],
            status_updated_at=packed.status_updated_at,
            drain_strategy=packed.drain_strategy,
            last_drain=packed.last_drain,
            events=tuple(
                [
                    replace(events[ref], timestamp=Timestamp(ns), create_index=index)
                    for ref, ns, index in packed.events
                ]
            ),
            create_index=packed.create_index,
            modify_index=packed.modify_index,
        )


def _frame(node: Node) -> Node:
    return replace(node, **_FRAME_BLANKS)


def _shared_frame(frame: Node) -> Node:
    return replace(
        frame,
        datacenter=intern(frame.datacenter),
        node_class=intern(frame.node_class),
        node_pool=intern(frame.node_pool),
        computed_class=intern(frame.computed_class),
        scheduling_eligibility=intern(frame.scheduling_eligibility),
    )


def _joined(
    common: dict[str, str] | None, unique: dict[str, str] | None
) -> dict[str, str] | None:
    """Return both in one map, in the order of its keys as any map that was read."""
    if unique is None:
        return common
    own = {intern(key): text for key, text in unique.items()}
    if common is None:
        return own
    attributes = common | own
    if next(reversed(common)) > UNIQUE_PREFIX:
        return dict(sorted(attributes.items()))
    return attributes


def _timeless(drivers: dict[str, Driver]) -> dict[str, Driver]:
    return {
        name: replace(driver, update_time=NO_TIME) for name, driver in drivers.items()
    }


def _timed(
    drivers: dict[str, Driver] | None, times: Sequence[int]
) -> dict[str, Driver] | None:
    if drivers is None:
        return None
    return {
        name: replace(driver, update_time=Timestamp(ns) if ns else NO_TIME)
        for (name, driver), ns in zip(drivers.items(), times, strict=True)
    }


# The tables, one line each: how its records are listed in order, and put back.
#
# Snapshots and digests are made of what these lines give. A new table is a new line, and
# its place in the list is for ever.

RUN_KEYS: Final = 1024
"""How many keys are sorted at once: a whole table may take longer than others can wait."""

Item = tuple[Any, Any]
"""A record behind its key."""


class _Ordered(Protocol):
    def __lt__(self, other: Any, /) -> bool: ...


K = TypeVar("K", bound=_Ordered)


@dataclass(frozen=True, slots=True)
class Table:
    """One table, which the state has under the same name.

    `put` writes some records behind all that the table has. Where the keys ascend,
    `is_sorted` holds a snapshot to it.
    """

    name: str
    key: Any
    record: Any
    put: Callable[[State, list[Item]], None]
    listed: Callable[[State], Iterator[Item | None]] | None = None
    counted: Callable[[State], int] | None = None
    is_sorted: bool = True

    def items(self, state: State) -> Iterator[Item | None]:
        """Yield the records, and `None` where others may have their turn.

        Their order depends on nothing but the table.
        """
        if self.listed is not None:
            return self.listed(state)
        return _sorted_items(getattr(state, self.name))

    def count(self, state: State) -> int:
        """Return how many records there are."""
        if self.counted is not None:
            return self.counted(state)
        return len(getattr(state, self.name))


def in_order(keys: Iterable[K]) -> Iterator[K | None]:
    """Yield the keys sorted, and before that `None` after each part of the work."""
    runs: list[list[K]] = []
    rest = iter(keys)
    while run := sorted(islice(rest, RUN_KEYS)):
        runs.append(run)
        yield None
    yield from merge(*runs)


def _sorted_items(table: dict[Any, Any]) -> Iterator[Item | None]:
    for key in in_order(table):
        yield None if key is None else (key, table[key])


def _node_items(state: State) -> Iterator[Item]:
    return ((key, state.nodes[key]) for key in state.node_keys)


def _put_nodes(state: State, items: list[Item]) -> None:
    """Append them, which takes no search for each one's place."""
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


# A snapshot is written and read in pieces, so that others have their turn meanwhile.
#
# The first piece says what follows. Each of the others has some records of one table, in
# order. The same state makes the same pieces on every server of one version.
#
# A server reads what older ones wrote, and refuses what it would read only in part: a
# format, a table or a field that it does not know.

PIECES_VERSION: Final = 1
RECORDS_PER_PIECE: Final = 64
"""Few enough that a piece takes 3 ms at most, to write or to read."""

PIECE_BYTES: Final = 1 << 20
"""A piece that has as much takes no more records: one may have a megabyte alone."""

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
    """Records of one table; nodes packed, of others keys and records."""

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


def encode_pieces(state: State) -> Iterator[bytes]:
    """Yield the pieces; an empty one is none, and only a place to pause.

    The state must not change meanwhile: hand in a `shallow_copy`.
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
    """Writes the records of any other table than that of nodes, as they are."""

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
        """Return the piece."""
        piece = MSGPACK.encode(self._items)
        self._items, self._byte_count = [], 0
        return piece


class StateLoader:
    """Puts a state together from its pieces, fed in order.

    After a `SnapshotError` nothing of it is of use.
    """

    def __init__(self) -> None:
        self._state = State()
        self._head: _Head | None = None
        self._rest = list(TABLES)  # from the table of the last piece on
        self._last_key: Any = None
        self._nodes = NodeUnpacker()

    def feed(self, piece: bytes, *, index_max: int | None = None) -> None:
        """Take the next piece; `SnapshotError` if it is not what can come next.

        Records that say that they changed after `index_max` then say that they did there.
        """
        try:
            if self._head is None:
                self._begin(_HEAD.decode(piece))
            else:
                self._add(_PIECE.decode(piece), index_max)
        except RecursionError:
            raise SnapshotError("a piece is nested too deeply") from None
        except (msgspec.MsgspecError, ValueError) as error:
            # msgspec lets a text that is no UTF-8 through as Python's own error.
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
    """Return a record none of whose indexes is beyond that one."""
    changed: dict[str, Any] = {
        name: index_max
        for name in _INDEX_FIELDS
        if getattr(record, name, 0) > index_max
    }
    if isinstance(record, Job):
        # Which job it is among those that had its id: versions are found by it.
        changed.pop("create_index", None)
    if isinstance(record, Node):
        events = tuple(_capped(event, index_max) for event in record.events)
        if events != record.events:
            changed["events"] = events
    return replace(record, **changed) if changed else record


# Digests of the tables: equal on two servers where their states are.
#
# A table's digest is the SHA-256 of the digests of its records, in order, and of the index
# at which it last changed. A record that is still the one of last time is not encoded
# again: that takes most of the work away where little changes.

RECORDS_PER_STEP: Final = 128
"""Few enough that a step takes 3 ms at most."""
SHA_BYTES: Final = sha256().digest_size

Digests = tuple[tuple[str, bytes], ...]
"""Each table's name and digest, in the order of the list of tables."""

FORM: Final = "form-" + sha256(MSGPACK.encode(FIELDS)).hexdigest()[:16]
"""What records look like in this version: where that differs, equal states have other
digests, and say nothing about each other."""


class _Columns(NamedTuple):
    """A table as it was last time: three columns, which cost less than a map would."""

    keys: list[Any]
    records: list[Any]
    digests: bytearray


class Digester:
    """Digests one server's state, again and again."""

    def __init__(self) -> None:
        self._remembered: dict[str, _Columns] = {}

    def steps(self, state: State) -> Generator[None, None, Digests]:
        """Return the digests of all tables; yields wherever others may have their turn.

        The state must not change meanwhile: hand in a `shallow_copy`. `FORM` is the name
        of the first digest, so that those of two forms are not compared.
        """
        digests: list[tuple[str, bytes]] = [(FORM, b"")]
        for table in TABLES:
            digest = yield from self._table_steps(table, state)
            digests.append((table.name, digest))
        return tuple(digests)

    def _table_steps(self, table: Table, state: State) -> Generator[None, None, bytes]:
        before = self._remembered.pop(table.name, _Columns([], [], bytearray()))
        now = _Columns([], [], bytearray())
        whole = sha256(MSGPACK.encode(state.indexes.get(table.name, 0)))
        position = -1
        items = table.items(state)
        while step := list(islice(items, RECORDS_PER_STEP)):
            found = [item for item in step if item is not None]
            if found:
                keys = [key for key, _ in found]
                records = [record for _, record in found]
                span = _span(before.keys, keys, position, is_sorted=table.is_sorted)
                position = span.stop
                digests = _digests(before, span, keys, records)
                now.keys.extend(keys)
                now.records.extend(records)
                now.digests.extend(digests)
                whole.update(digests)
            yield
        self._remembered[table.name] = now
        return whole.digest()


def table_digests(state: State) -> Digests:
    """Return the digests of all tables at once, holding up whoever waits."""
    steps = Digester().steps(state)
    while True:
        try:
            next(steps)
        except StopIteration as done:
            digests: Digests = done.value
            return digests


def digest_of_all(digests: Digests) -> bytes:
    """Return one digest for all tables."""
    return sha256(MSGPACK.encode(digests)).digest()


def _span(
    before: list[Any], keys: list[Any], position: int, *, is_sorted: bool
) -> range:
    """Return where in a table these keys may be, the next ones after `position`.

    That is -1 at first. A table that is not sorted loses records at its front and gains
    them at its end: if it has lost the first one, it has lost them all.
    """
    if is_sorted:
        start = bisect_left(before, keys[0], max(position, 0))
        return range(start, bisect_right(before, keys[-1], start))
    if position >= 0:
        start = position
    else:
        start = before.index(keys[0]) if keys[0] in before else len(before)
    return range(start, min(start + len(keys), len(before)))


def _digests(
    before: _Columns, span: range, keys: list[Any], records: list[Any]
) -> bytes:
    """Return the digests of records; of those that are the same, the ones of last time."""
    start, stop = span.start, span.stop
    if keys == before.keys[start:stop] and all(
        map(is_, records, before.records[start:stop])
    ):
        return bytes(before.digests[start * SHA_BYTES : stop * SHA_BYTES])
    positions = {before.keys[position]: position for position in span}
    digests = bytearray()
    for key, record in zip(keys, records, strict=True):
        position = positions.get(key)
        if position is not None and before.records[position] is record:
            start = position * SHA_BYTES
            digests += before.digests[start : start + SHA_BYTES]
        else:
            digests += sha256(MSGPACK.encode((key, record))).digest()
    return bytes(digests)
