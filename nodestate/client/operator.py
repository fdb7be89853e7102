"""Operator and status endpoints, search, namespaces and node pools."""

import base64
import errno
import hashlib
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from nodestate.client import files
from nodestate.client.messages import WARNING_HEADER, Repeat, Request, path_of
from nodestate.client.reads import NOW, Query, Reading, nonempty_strings
from nodestate.client.times import duration_text
from nodestate.client.transport import Part
from nodestate.errors import ResponseError
from nodestate.formats.texts import PIPE_READ_ONCE, is_pipe
from nodestate.model.namespace import Namespace
from nodestate.model.node import NodePool, Record
from nodestate.system.metrics import ServerMetrics
from nodestate.wire.doctor import Diagnosis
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
from nodestate.wire.variables import KEYS_APART, KEYS_MISSING
from nodestate.wire.work import CapabilitiesSent, JobStub, NamespaceSent

# Operator

UNHEALTHY: Final = 429
STREAM_IDLE_S: Final = 120.0
"""Longest silence during a download; the server may first have to take the snapshot."""
RESTORE_S_MAX: Final = 3600.0
REQUEST_S_MAX: Final = 660.0
"""Longest silence during `Operator.request`, whose blocking query may wait ten minutes."""
_SUCCESSES: Final = frozenset(range(200, 300))
_PEER: Final = path_of("operator", "raft", "peer")
_AUTOPILOT: Final = path_of("operator", "autopilot", "configuration")
_SCHEDULER: Final = path_of("operator", "scheduler", "configuration")
_SNAPSHOT: Final = path_of("operator", "snapshot")
_KEYRING: Final = path_of("operator", "snapshot", "keyring")


class SchedulerConfiguration(Record, frozen=True, kw_only=True):
    """The settings of the scheduler; `preemption_config` has a flag for each type of job."""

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
    """A downloaded snapshot's index, size and hex SHA-256."""

    index: int
    byte_count: int
    sha256: str
    lacks_keys: bool = False
    """Whether some variables can be restored neither from the snapshot nor with the keyring."""


class Operator(Part):
    """Membership, cluster settings, garbage collection and snapshots."""

    def raft_configuration(self, *, stale: bool = False) -> Reading[RaftConfiguration]:
        """Return the members of the Raft cluster; with `stale`, even if there is no leader."""
        path = path_of("operator", "raft", "configuration")
        return self._calls.read(path, RaftConfiguration, Query(stale=stale))

    async def add_peer(self, server_id: str, *, address: str, http: str) -> int:
        """Add a server as a learner, or change its addresses; return the change's log index."""
        reply = await self._calls.change(
            _PEER,
            parameters=nonempty_strings(id=server_id, address=address, http=http),
            repeat=Repeat.NEVER,
        )
        return reply.decoded(PeerAdded).index

    async def remove_peer(self, *, server_id: str = "", address: str = "") -> None:
        """Remove a server, by id or address."""
        parameters = nonempty_strings(id=server_id, address=address)
        await self._calls.change(
            _PEER, method="DELETE", parameters=parameters, repeat=Repeat.NEVER
        )

    async def transfer_leadership(
        self, *, server_id: str = "", address: str = ""
    ) -> LeadershipTransferred:
        """Transfer leadership to a voter, by default the most up-to-date one."""
        reply = await self._calls.change(
            path_of("operator", "raft", "transfer-leadership"),
            parameters=nonempty_strings(id=server_id, address=address),
            repeat=Repeat.NEVER,
        )
        return reply.decoded(LeadershipTransferred)

    def autopilot_configuration(self) -> Reading[AutopilotConfiguration]:
        """Return the autopilot settings."""
        return self._calls.read(_AUTOPILOT, AutopilotConfiguration)

    async def set_autopilot_configuration(
        self, configuration: AutopilotConfiguration, *, cas: int | None = None
    ) -> bool:
        """Write the autopilot settings; return false if `cas` is not their `modify_index`."""
        contact = duration_text(configuration.last_contact_threshold)
        stable = duration_text(configuration.server_stabilization_time)
        sent = msgspec.structs.replace(
            configuration,
            last_contact_threshold=contact,
            server_stabilization_time=stable,
        )
        return await self._write_settings(_AUTOPILOT, sent, bool, cas)

    async def health(self) -> ClusterHealth:
        """Return the servers' health; an unhealthy cluster raises no error."""
        reply = await self._calls.ask(
            path_of("operator", "autopilot", "health"),
            answers=frozenset({200, UNHEALTHY}),
        )
        if not reply.body.startswith(b"{"):
            # A 429 in plain text comes from a request limit.
            raise reply.error()
        return reply.decoded(ClusterHealth)

    async def scheduler_configuration(self) -> SchedulerConfiguration:
        """Return the scheduler's settings."""
        reply = await self._calls.ask(_SCHEDULER)
        return reply.decoded(_SchedulerShown).scheduler_config

    async def set_scheduler_configuration(
        self, configuration: SchedulerConfiguration, *, cas: int | None = None
    ) -> bool:
        """Write the scheduler's settings; return false if `cas` is not their `modify_index`."""
        written = await self._write_settings(
            _SCHEDULER, configuration, SchedulerConfigurationSet, cas
        )
        return written.updated

    async def _write_settings[T](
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
        """Run garbage collection now, ignoring the age thresholds."""
        path = path_of("system", "gc")
        await self._calls.change(path, method="PUT", repeat=Repeat.HARMLESS)

    async def reconcile_summaries(self) -> None:
        """Do nothing, as job summaries are always current; Nomad has this call.

        The request is sent all the same, and may fail like any other.
        """
        path = path_of("system", "reconcile", "summaries")
        await self._calls.change(path, method="PUT", repeat=Repeat.HARMLESS)

    async def request(
        self,
        method: str,
        path: str,
        *,
        parameters: Mapping[str, str | Sequence[str]] | None = None,
        headers: Mapping[str, str] | None = None,
        body: bytes = b"",
    ) -> AsyncGenerator[bytes]:
        """Send any request, and yield the answer's body; `path` is already URL-encoded.

        A status other than 2xx raises `ResponseError`. Only the body of a GET is streamed; any
        other comes as one piece. A write that may have arrived is never sent again.
        """
        request = Request(
            method=method,
            path=path,
            parameters=parameters or {},
            headers=headers or {},
            body=body or None,
            repeat=Repeat.HARMLESS if method == "GET" else Repeat.NEVER,
            answers=_SUCCESSES,
            timeout_s=REQUEST_S_MAX,
        )
        if method != "GET":
            yield (await self._calls.send(request)).body
            return
        async with await self._calls.stream(request) as response:
            async for piece in response.content.iter_any():
                yield piece

    async def save_snapshot(
        self,
        write: Callable[[bytes], object],
        *,
        stale: bool = False,
        keyring: Path | Callable[[bytes], object] | None = None,
        all_keys: bool = True,
    ) -> SnapshotSent:
        """Download a snapshot to `write`; with `all_keys`, raise if its variables lack keys.

        The snapshot has the keys of its variables: sealed if the server has `backup_public_keys`,
        or else open, but only without ACLs. With `keyring`, which needs a management token, open
        keys are instead added to the file if it is a path, or passed to it if it is a function.
        If a key is in neither place, `ResponseError` is raised. With `all_keys=False`, the snapshot
        has no open keys, and the result has `lacks_keys` instead.

        Also raises `ResponseError` if the snapshot is damaged or does not match its digest, and
        `TextError` if the keys cannot be added to the file. After these errors, discard what was
        written.
        """
        staleness = Query(stale=stale).parameters()
        of_keys = nonempty_strings(
            keyring=keyring is not None, all_keys="" if all_keys else "false"
        )
        request = Request(
            method="GET",
            path=_SNAPSHOT,
            parameters={**staleness, **of_keys},
            repeat=Repeat.HARMLESS,
            timeout_s=STREAM_IDLE_S,
        )
        for_keys = msgspec.structs.replace(request, path=_KEYRING, parameters=staleness)
        # Fetch the keys both before and after the snapshot: a key that the snapshot needs may be
        # created or removed in between.
        key_replies = [] if keyring is None else [await self._calls.send(for_keys)]
        download = _Download()
        async with await self._calls.stream(request) as response:
            async for piece in response.content.iter_any():
                write(piece)
                download.add(piece)
        digest = response.headers.get("Digest", "")
        if digest != _digest_header(download.sha256()):
            raise ResponseError(
                response.status,
                f"the snapshot is not what the server says it is: {digest or 'no digest'}",
            )
        # A matching digest is not enough: it shows only that the bytes arrived as they were sent.
        # A backup must also match its own checksum.
        if download.is_damaged():
            raise ResponseError(response.status, _DAMAGED)
        if keyring is not None:
            key_replies.append(await self._calls.send(for_keys))
            keys = b"".join(one.body for one in key_replies)
            if callable(keyring):
                keyring(keys)
            else:
                files.add_to_keyring(keyring, keys)
        lacks_keys = _warns_of_keys(response.headers) or any(
            _warns_of_keys(one.headers) for one in key_replies
        )
        if lacks_keys and all_keys:
            raise ResponseError(response.status, _LACKS_KEYS)
        return SnapshotSent(
            index=int(response.headers.get("X-Nomad-Index", "0")),
            byte_count=download.byte_count,
            sha256=download.sha256().hex(),
            lacks_keys=lacks_keys,
        )

    async def restore_snapshot(
        self,
        path: Path,
        *,
        force: bool = False,
        keyring: Path | bytes | None = None,
        same_cluster: bool | None = None,
        all_keys: bool | None = None,
        keep_work: bool = True,
        idempotency_key: str = "",
    ) -> int:
        """Replace the cluster's state with a snapshot; return the restore's index.

        `force` abandons another unfinished restore. `keyring` is the file that was saved with
        the snapshot, or the keys in that file.

        `ResponseError` with status 412 refuses another cluster's snapshot if `same_cluster` is
        true, and a snapshot with variables that could not be decrypted if `all_keys` is true. By
        default, either is refused only if the cluster would lose something; `False` accepts that.
        A restore that would leave a `migrate` disk behind, or repeat batch work, is refused likewise,
        unless `keep_work` is false.

        The snapshot's file is read twice, first for its digest. Raises `OSError` if it is a pipe
        or cannot be read, and `TextError` if the keyring's file cannot be read or is no keyring.
        """
        if is_pipe(path):
            raise OSError(errno.ESPIPE, PIPE_READ_ONCE, str(path))
        keys = files.read_keyring(keyring) if isinstance(keyring, Path) else keyring
        parameters = nonempty_strings(force=force)
        for name, demand in ("same_cluster", same_cluster), ("all_keys", all_keys):
            if demand is not None:
                parameters[name] = "true" if demand else "false"
        if not keep_work:
            parameters["keep_work"] = "false"
        if keys is not None:
            parameters["keyring_bytes"] = str(len(keys))
        with path.open("rb") as file:
            sha256 = hashlib.file_digest(file, lambda: hashlib.sha256(keys or b""))
        headers = {"Digest": _digest_header(sha256.digest())}
        if idempotency_key:
            headers["Idempotency-Key"] = idempotency_key
        request = Request(
            method="POST",
            path=_SNAPSHOT,
            parameters=parameters,
            before_file=keys or b"",
            body=path,
            headers=headers,
            repeat=Repeat.KEYED,
            key=idempotency_key,
            timeout_s=RESTORE_S_MAX,
        )
        return (await self._calls.send(request)).index()


_GZIP: Final = b"\x1f\x8b"
_LACKS_KEYS: Final = (
    "the backup lacks keys that its variables need: bring the lost keys back, or do without by "
    "all_keys=False"
)
_DAMAGED: Final = (
    "the server's snapshot is damaged: ask another server, or try again after any write"
)


class _Download:
    """Computes the checksums of a snapshot while it is downloaded.

    A snapshot file ends with the SHA-256 of all earlier bytes. So the last 32 bytes received are
    held back from that hash, until more arrive.
    """

    def __init__(self) -> None:
        self.byte_count = 0
        self._start = b""
        self._end = b""
        self._before_end = hashlib.sha256()

    def add(self, piece: bytes) -> None:
        self.byte_count += len(piece)
        self._start += piece[: len(_GZIP) - len(self._start)]
        unhashed = self._end + piece
        end_bytes = self._before_end.digest_size
        self._before_end.update(unhashed[:-end_bytes])
        self._end = unhashed[-end_bytes:]

    def sha256(self) -> bytes:
        """Return the SHA-256 of all bytes received, including the file's own checksum."""
        whole = self._before_end.copy()
        whole.update(self._end)
        return whole.digest()

    def is_damaged(self) -> bool:
        """Say whether the checksum at the file's end is wrong.

        A snapshot of Nomad is a gzip archive without that checksum, and never counts as damaged.
        """
        return self._start != _GZIP and self._end != self._before_end.digest()


def _warns_of_keys(headers: Mapping[str, str]) -> bool:
    return any(
        name.lower() == WARNING_HEADER.lower()
        and text.startswith((KEYS_APART, KEYS_MISSING))
        for name, text in headers.items()
    )


def _digest_header(sha256: bytes) -> str:
    return f"sha-256={base64.b64encode(sha256).decode()}"


# Status

Texts = list[str]
_HEALTH_ANSWERS: Final = frozenset({200, 500})

SILENCE_S_MAX: Final = 15.0
"""The log stream sends a heartbeat every second."""


class Status(Part):
    """Leader, members, health, logs and metrics."""

    def leader(self, region: str = "") -> Reading[str]:
        """Return the leader's peer address, empty if none is known."""
        options = nonempty_strings(region=region)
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
        """Return the servers' peer addresses, sorted."""
        return self._calls.read(path_of("agent", "servers"), Texts)

    async def health(self) -> PartHealth:
        """Return the health of the server that answers; an unhealthy one raises no error."""
        reply = await self._calls.ask(
            path_of("agent", "health"), {"type": "server"}, answers=_HEALTH_ANSWERS
        )
        return reply.decoded(Health).server

    def doctor(self) -> Reading[Diagnosis]:
        """Return the cluster's present and imminent problems; this works without a leader."""
        return self._calls.read(path_of("status", "doctor"), Diagnosis)

    def agent(self) -> Reading[dict[str, Any]]:
        """Return what the server says about itself: `config`, `member`, `stats`."""
        return self._calls.read(path_of("agent", "self"), dict[str, Any])

    async def log(
        self, *, level: str = "", is_json: bool = False, server_id: str = ""
    ) -> AsyncGenerator[bytes]:
        """Stream a server's log, in chunks that may end mid-line."""
        request = Request(
            method="GET",
            path=path_of("agent", "monitor"),
            parameters=nonempty_strings(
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
        """Return every server's metrics whose names begin with `prefix`."""
        path = path_of("metrics", "servers")
        options = nonempty_strings(prefix=prefix)
        return self._calls.read(path, list[ServerMetrics], NOW, options)

    async def metrics_text(self) -> str:
        """Return the metrics in Prometheus' text form."""
        reply = await self._calls.ask(path_of("metrics"), {"format": "prometheus"})
        return reply.body.decode()


# Search, namespaces and node pools

ALL: Final = "all"


Namespaces_ = list[Namespace]
Pools = list[NodePool]
Nodes = list[NodeStub]
Jobs = list[JobStub]


class Search(Part):
    """Finds ids and names. `context` is a kind of record, such as `nodes`, or `all`."""

    async def by_prefix(
        self, prefix: str, context: str = ALL, *, namespace: str = ""
    ) -> SearchAnswer:
        """Find ids and names by prefix."""
        body = {"Prefix": prefix, "Context": context}
        options = nonempty_strings(namespace=namespace)
        path = path_of("search")
        return await self._calls.question(path, body, SearchAnswer, options)

    async def fuzzy(
        self, text: str, context: str = ALL, *, namespace: str = ""
    ) -> FuzzyAnswer:
        """Find names that contain `text`."""
        body = {"Text": text, "Context": context}
        options = nonempty_strings(namespace=namespace)
        path = path_of("search", "fuzzy")
        return await self._calls.question(path, body, FuzzyAnswer, options)


class Namespaces(Part):
    """The namespaces that jobs are divided into."""

    def list(self, query: Query = NOW, *, prefix: str = "") -> Reading[Namespaces_]:
        """List namespaces."""
        path = path_of("namespaces")
        return self._calls.read(
            path, Namespaces_, query, nonempty_strings(prefix=prefix)
        )

    def read(self, name: str, query: Query = NOW) -> Reading[Namespace]:
        """Read one namespace."""
        return self._calls.read(path_of("namespace", name), Namespace, query)

    async def put(
        self,
        name: str,
        *,
        description: str = "",
        meta: Mapping[str, str] | None = None,
        enabled_task_drivers: Sequence[str] = (),
        disabled_task_drivers: Sequence[str] = (),
        enabled_network_modes: Sequence[str] = (),
        disabled_network_modes: Sequence[str] = (),
        idempotency_key: str = "",
    ) -> None:
        """Create a namespace, or replace its whole record."""
        capabilities = CapabilitiesSent(
            enabled_task_drivers=tuple(enabled_task_drivers) or None,
            disabled_task_drivers=tuple(disabled_task_drivers) or None,
            enabled_network_modes=tuple(enabled_network_modes) or None,
            disabled_network_modes=tuple(disabled_network_modes) or None,
        )
        body = NamespaceSent(
            name=name,
            description=description,
            meta=dict(meta) if meta else None,
            capabilities=None if capabilities == CapabilitiesSent() else capabilities,
        )
        await self._calls.change(path_of("namespace"), body, key=idempotency_key)

    async def delete(self, name: str, *, idempotency_key: str = "") -> None:
        """Remove a namespace without live jobs; an unknown name is no error.

        Raises `ResponseError` if the namespace has live jobs or variables, or is the default
        one.
        """
        path = path_of("namespace", name)
        await self._calls.change(path, method="DELETE", key=idempotency_key)


class NodePools(Part):
    """The pools that nodes are divided into."""

    def list(self, query: Query = NOW, *, prefix: str = "") -> Reading[Pools]:
        """List node pools."""
        path = path_of("node", "pools")
        return self._calls.read(path, Pools, query, nonempty_strings(prefix=prefix))

    def read(self, pool: str, query: Query = NOW) -> Reading[NodePool]:
        """Read one node pool."""
        return self._calls.read(path_of("node", "pool", pool), NodePool, query)

    async def put(
        self,
        pool: str,
        *,
        description: str = "",
        meta: Mapping[str, str] | None = None,
        idempotency_key: str = "",
    ) -> None:
        """Create or update a node pool.

        An update replaces the whole record: a description or `meta` that is not given is
        cleared.
        """
        body = {"Name": pool, "Description": description, "Meta": meta}
        path = path_of("node", "pool", pool)
        await self._calls.change(path, body, key=idempotency_key)

    async def delete(self, pool: str, *, idempotency_key: str = "") -> None:
        """Remove a pool in which there are no nodes and no live jobs.

        Raises `ResponseError` if the pool has either, is built in, or does not exist.
        """
        path = path_of("node", "pool", pool)
        await self._calls.change(path, method="DELETE", key=idempotency_key)

    def nodes(self, pool: str, query: Query = NOW) -> Reading[Nodes]:
        """List the nodes of a pool."""
        return self._calls.read(path_of("node", "pool", pool, "nodes"), Nodes, query)

    def jobs(self, pool: str, query: Query = NOW) -> Reading[Jobs]:
        """List the jobs of a pool."""
        return self._calls.read(path_of("node", "pool", pool, "jobs"), Jobs, query)
