"""The servers as their operators see them, and search."""

import base64
import hashlib
from collections.abc import AsyncGenerator, Callable, Mapping
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec

from nodestate.client.transport import (
    NOW,
    Part,
    Query,
    Reading,
    Repeat,
    Request,
    path_of,
    written_out,
)
from nodestate.errors import ResponseError
from nodestate.metrics import ServerMetrics
from nodestate.model.node import NodePool, Record
from nodestate.wire.nodes import NodeStub
from nodestate.wire.operator import (
    AutopilotConfiguration,
    ClusterHealth,
    FuzzyAnswer,
    Health,
    LeadershipTransferred,
    LogFrame,
    Members,
    PartHealth,
    PeerAdded,
    RaftConfiguration,
    SchedulerConfigurationSet,
    SearchAnswer,
)
from nodestate.wire.work import JobStub, Namespace

# The servers as their operators see them: members, leadership, health, snapshots.

UNHEALTHY: Final = 429
STREAM_IDLE_S: Final = 120.0
"""How long a snapshot may be under way without a byte; making one takes a while."""
RESTORE_S_MAX: Final = 3600.0
_PEER: Final = path_of("operator", "raft", "peer")
_AUTOPILOT: Final = path_of("operator", "autopilot", "configuration")
_SCHEDULER: Final = path_of("operator", "scheduler", "configuration")
_SNAPSHOT: Final = path_of("operator", "snapshot")

T = TypeVar("T")


class SchedulerConfiguration(Record, frozen=True, kw_only=True):
    """The settings of the scheduler; `preemption_config` by kind of job."""

    scheduler_algorithm: str = ""
    memory_oversubscription_enabled: bool = False
    reject_job_registration: bool = False
    pause_eval_broker: bool = False
    preemption_config: dict[str, bool] = msgspec.field(default_factory=dict)
    create_index: int = 0
    modify_index: int = 0


class _SchedulerShown(Record, frozen=True, kw_only=True):
    scheduler_config: SchedulerConfiguration


class SnapshotSent(msgspec.Struct, frozen=True, kw_only=True):
    """What a server sent: up to which entry, how much, and its SHA-256 in hex."""

    index: int
    byte_count: int
    sha256: str


class Operator(Part):
    """What is done with servers, and with the whole of what they keep."""

    def raft_configuration(self, *, stale: bool = False) -> Reading[RaftConfiguration]:
        """Return the members; with `stale` as the server knows them, leader or not."""
        path = path_of("operator", "raft", "configuration")
        return self._calls.read(path, RaftConfiguration, Query(stale=stale))

    async def add_peer(self, server_id: str, *, address: str, http: str) -> int:
        """Add a server without a vote, or change its addresses; return the index."""
        reply = await self._calls.change(
            _PEER,
            parameters=written_out(id=server_id, address=address, http=http),
            repeat=Repeat.NEVER,
        )
        return reply.decoded(PeerAdded).index

    async def remove_peer(self, *, server_id: str = "", address: str = "") -> None:
        """Remove a server from the cluster, named by either.

        aiohttp sends a DELETE once more if the connection breaks. That removes nothing
        else, but the server may say then that there is no such peer: it is gone.
        """
        parameters = written_out(id=server_id, address=address)
        await self._calls.change(
            _PEER, method="DELETE", parameters=parameters, repeat=Repeat.NEVER
        )

    async def transfer_leadership(
        self, *, server_id: str = "", address: str = ""
    ) -> LeadershipTransferred:
        """Hand leadership to a voter, named by either; to whom fits best for neither."""
        reply = await self._calls.change(
            path_of("operator", "raft", "transfer-leadership"),
            parameters=written_out(id=server_id, address=address),
            repeat=Repeat.NEVER,
        )
        return reply.decoded(LeadershipTransferred)

    def autopilot_configuration(self) -> Reading[AutopilotConfiguration]:
        """Return what the cluster does about its servers by itself."""
        return self._calls.read(_AUTOPILOT, AutopilotConfiguration)

    async def set_autopilot_configuration(
        self, configuration: AutopilotConfiguration, *, cas: int | None = None
    ) -> bool:
        """Write the settings; false if `cas` is given and is not their `modify_index`."""
        return await self._write_settings(_AUTOPILOT, configuration, bool, cas)

    async def health(self) -> ClusterHealth:
        """Return how the servers do; a bad health is an answer, not an error."""
        reply = await self._calls.ask(
            path_of("operator", "autopilot", "health"),
            answers=frozenset({200, UNHEALTHY}),
        )
        if not reply.body.startswith(b"{"):
            # Too many requests at once, which is said in plain text.
            raise reply.error()
        return reply.decoded(ClusterHealth)

    async def scheduler_configuration(self) -> SchedulerConfiguration:
        """Return how the scheduler is set."""
        reply = await self._calls.ask(_SCHEDULER)
        return reply.decoded(_SchedulerShown).scheduler_config

    async def set_scheduler_configuration(
        self, configuration: SchedulerConfiguration, *, cas: int | None = None
    ) -> bool:
        """Write the settings; false if `cas` is given and is not their `modify_index`."""
        written = await self._write_settings(
            _SCHEDULER, configuration, SchedulerConfigurationSet, cas
        )
        return written.updated

    async def _write_settings(
        self, path: str, configuration: object, kind: type[T], cas: int | None
    ) -> T:
        # Nomad has no POST for autopilot.
        reply = await self._calls.change(
            path,
            configuration,
            method="PUT",
            parameters={} if cas is None else {"cas": str(cas)},
        )
        return reply.decoded(kind)

    async def collect_garbage(self) -> None:
        """Remove what is over, however old it is."""
        path = path_of("system", "gc")
        await self._calls.change(path, method="PUT", repeat=Repeat.HARMLESS)

    async def reconcile_summaries(self) -> None:
        """Ask for what is always done already."""
        path = path_of("system", "reconcile", "summaries")
        await self._calls.change(path, method="PUT", repeat=Repeat.HARMLESS)

    async def save_snapshot(
        self, write: Callable[[bytes], object], *, stale: bool = False
    ) -> SnapshotSent:
        """Hand a snapshot to `write` as it arrives; return what it was.

        `ResponseError` if it is not what the server's digest says: what was written is
        to be thrown away then, as after any other error.
        """
        request = Request(
            method="GET",
            path=_SNAPSHOT,
            parameters=Query(stale=stale).parameters(),
            repeat=Repeat.HARMLESS,
            timeout_s=STREAM_IDLE_S,
        )
        sha256, byte_count = hashlib.sha256(), 0
        async with await self._calls.stream(request) as response:
            async for piece in response.content.iter_any():
                write(piece)
                sha256.update(piece)
                byte_count += len(piece)
        said = response.headers.get("Digest", "")
        if said != _digest_header(sha256.digest()):
            raise ResponseError(
                response.status,
                f"the snapshot is not what the server says it is: {said or 'no digest'}",
            )
        return SnapshotSent(
            index=int(response.headers.get("X-Nomad-Index", "0")),
            byte_count=byte_count,
            sha256=sha256.hexdigest(),
        )

    async def restore_snapshot(
        self, path: Path, *, force: bool = False, idempotency_key: str = ""
    ) -> int:
        """Put a snapshot in place of all that there is; return the index of that.

        With `force` a restore that was begun by another and not ended is given up. The
        file is read twice, once for its digest; `OSError` if it cannot be.
        """
        with path.open("rb") as file:
            sha256 = hashlib.file_digest(file, "sha256").digest()
        reply = await self._calls.change(
            _SNAPSHOT,
            path,
            parameters=written_out(force=force),
            headers={"Digest": _digest_header(sha256)},
            key=idempotency_key,
            timeout_s=RESTORE_S_MAX,
        )
        return reply.index()


def _digest_header(sha256: bytes) -> str:
    return f"sha-256={base64.b64encode(sha256).decode()}"


# What any server can say about itself and the others.

Texts = list[str]
_HEALTH_ANSWERS: Final = frozenset({200, 500})

SILENCE_S_MAX: Final = 15.0
"""A server that is watched says something every second."""


class Status(Part):
    """The servers of a cluster, and the one that is asked."""

    def leader(self, region: str = "") -> Reading[str]:
        """Return the leader's peer address, empty if none is known."""
        options = written_out(region=region)
        return self._calls.read(path_of("status", "leader"), str, NOW, options)

    def peers(self) -> Reading[Texts]:
        """Return the peer addresses of all servers."""
        return self._calls.read(path_of("status", "peers"), Texts)

    def regions(self) -> Reading[Texts]:
        """Return the names of all regions."""
        return self._calls.read(path_of("regions"), Texts)

    def members(self) -> Reading[Members]:
        """Return the servers of the cluster."""
        return self._calls.read(path_of("agent", "members"), Members)

    def server_addresses(self) -> Reading[Texts]:
        """Return where the servers reach each other, sorted."""
        return self._calls.read(path_of("agent", "servers"), Texts)

    async def health(self) -> PartHealth:
        """Return this server's health; a bad one is an answer, not an error."""
        reply = await self._calls.ask(
            path_of("agent", "health"), {"type": "server"}, answers=_HEALTH_ANSWERS
        )
        return reply.decoded(Health).server

    def agent(self) -> Reading[dict[str, Any]]:
        """Return what the server says about itself: `config`, `member`, `stats`."""
        return self._calls.read(path_of("agent", "self"), dict[str, Any])

    async def log(
        self, *, level: str = "", is_json: bool = False, server_id: str = ""
    ) -> AsyncGenerator[bytes, None]:
        """Yield what a server logs, as it logs it, in pieces that may end anywhere."""
        request = Request(
            method="GET",
            path=path_of("agent", "monitor"),
            parameters=written_out(
                log_level=level, log_json=is_json, server_id=server_id
            ),
            repeat=Repeat.HARMLESS,
            timeout_s=SILENCE_S_MAX,
        )
        async with await self._calls.stream(request) as response:
            async for line in response.content:
                frame = msgspec.json.decode(line, type=LogFrame)
                if frame.data:
                    yield frame.data

    def metrics(self) -> Reading[dict[str, Any]]:
        """Return the metrics in Nomad's JSON."""
        return self._calls.read(path_of("metrics"), dict[str, Any])

    def server_metrics(self, prefix: str = "") -> Reading[list[ServerMetrics]]:
        """Return of every server the metrics whose names begin with `prefix`."""
        path, options = path_of("metrics", "servers"), written_out(prefix=prefix)
        return self._calls.read(path, list[ServerMetrics], NOW, options)

    async def metrics_text(self) -> str:
        """Return the metrics in Prometheus' text form."""
        reply = await self._calls.ask(path_of("metrics"), {"format": "prometheus"})
        return reply.body.decode()


# Finding things by what they are called: search, namespaces, node pools.

ALL: Final = "all"


Namespaces_ = list[Namespace]
Pools = list[NodePool]
Nodes = list[NodeStub]
Jobs = list[JobStub]


class Search(Part):
    """Finds ids and names, of one kind or of all."""

    async def by_prefix(
        self, prefix: str, context: str = ALL, *, namespace: str = ""
    ) -> SearchAnswer:
        """Find ids and names that begin like this."""
        body = {"Prefix": prefix, "Context": context}
        options = written_out(namespace=namespace)
        path = path_of("search")
        return await self._calls.question(path, body, SearchAnswer, options)

    async def fuzzy(
        self, text: str, context: str = ALL, *, namespace: str = ""
    ) -> FuzzyAnswer:
        """Find names that have this in them."""
        body = {"Text": text, "Context": context}
        options = written_out(namespace=namespace)
        path = path_of("search", "fuzzy")
        return await self._calls.question(path, body, FuzzyAnswer, options)


class Namespaces(Part):
    """The namespaces in which there is anything."""

    def list(self, query: Query = NOW, *, prefix: str = "") -> Reading[Namespaces_]:
        """List them."""
        path = path_of("namespaces")
        return self._calls.read(path, Namespaces_, query, written_out(prefix=prefix))


class NodePools(Part):
    """The pools that nodes are divided into."""

    def list(self, query: Query = NOW, *, prefix: str = "") -> Reading[Pools]:
        """List them."""
        path = path_of("node", "pools")
        return self._calls.read(path, Pools, query, written_out(prefix=prefix))

    def read(self, pool: str, query: Query = NOW) -> Reading[NodePool]:
        """Read one."""
        return self._calls.read(path_of("node", "pool", pool), NodePool, query)

    async def put(
        self,
        pool: str,
        *,
        description: str = "",
        meta: Mapping[str, str] | None = None,
        idempotency_key: str = "",
    ) -> None:
        """Write a pool, or replace what is said of it."""
        body = {"Name": pool, "Description": description, "Meta": meta}
        path = path_of("node", "pool", pool)
        await self._calls.change(path, body, key=idempotency_key)

    async def delete(self, pool: str, *, idempotency_key: str = "") -> None:
        """Remove a pool in which there are no nodes and no live jobs."""
        path = path_of("node", "pool", pool)
        await self._calls.change(path, method="DELETE", key=idempotency_key)

    def nodes(self, pool: str, query: Query = NOW) -> Reading[Nodes]:
        """List the nodes of a pool."""
        return self._calls.read(path_of("node", "pool", pool, "nodes"), Nodes, query)

    def jobs(self, pool: str, query: Query = NOW) -> Reading[Jobs]:
        """List the jobs of a pool."""
        return self._calls.read(path_of("node", "pool", pool, "jobs"), Jobs, query)
