"""Builds a state from the records of Nomad's snapshot.

Each record is written as it is read. Whatever depends on records of other types is left to
`Conversion.finish`, so the order of the types does not matter.
"""

from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Any, Final, Literal

import cramjam
import msgspec
from msgspec import UNSET
from msgspec.structs import asdict, replace

from nodestate.errors import RequestError, SnapshotError
from nodestate.formats.secret import Secret
from nodestate.fsm.node_form import canonical
from nodestate.fsm.scaling import policies_of
from nodestate.fsm.sharing import share_loaded
from nodestate.fsm.state import State
from nodestate.fsm.tables import Table
from nodestate.jobspec.batch import validate_parent
from nodestate.jobspec.defaults import complete_read
from nodestate.jobspec.keys import read_stored_keys
from nodestate.jobspec.shown import as_written
from nodestate.model.acl import ACLBootstrap, ACLToken, RoleLink
from nodestate.model.admission import Admission
from nodestate.model.allocation import (
    UNKNOWN,
    AllocatedResources,
    AllocatedShared,
    AllocatedTask,
    Allocation,
    AllocState,
)
from nodestate.model.batch import PAYLOAD_BYTES_MAX, LaunchCursor
from nodestate.model.decoding import dicts_in
from nodestate.model.deployment import ScalingEvent, ScalingHistory
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import (
    DEFAULT_NAMESPACE,
    JOB_COUNT_MAX,
    Job,
    JobKey,
    JobSource,
    JobStatus,
    JobType,
    JobVersionKey,
    Scaling,
    job_text,
    version_key,
)
from nodestate.model.node import (
    BUILT_IN_POOLS,
    DEFAULT_POOL,
    CpuResources,
    LegacyResources,
    MemoryResources,
    Node,
    NodeKey,
    NodePool,
    Record,
    compute_class,
)
from nodestate.model.node_id import node_key
from nodestate.model.settings import Preemption, SchedulerSettings, StateVersion
from nodestate.model.text import NANOSECONDS, NO_TIME, Timestamp, format_duration
from nodestate.model.variable import Variable
from nodestate.model.versions import LATEST_VERSION
from nodestate.storage.encryption import Cipher
from nodestate.takeover.keystore import decrypt, put_encrypted
from nodestate.takeover.records import (
    Fields,
    RecordError,
    as_json,
    convert,
    split,
    take,
    unpack,
)
from nodestate.takeover.report import Review, one_line
from nodestate.takeover.settling import settle

LEFT_OUT: Final = {
    8: ("Vault accessors", "there is no Vault here: revoke the tokens in Vault"),
    15: ("Consul accessors", "Consul Connect is not supported"),
    17: ("CSI plugins", "CSI is not supported"),
    18: ("CSI volumes", "CSI is not supported"),
    20: ("event sinks", "Nomad has dropped them, too"),
    26: ("ACL auth methods", "single sign-on is not supported"),
    27: ("ACL binding rules", "single sign-on is not supported"),
    31: ("dynamic host volumes", "they are not supported"),
}
"""The record types that have no table here, each with its name and the reason for the report."""
BOOKKEEPING: Final = frozenset({5, 14, 23, 24})
"""The record types that are dropped without a report, because nothing needs them.

They are Nomad's time table, cluster id, quota use and key descriptions.
"""
OF_LATER_NOMADS: Final = frozenset({29, 30, 31})
LATER_NOMAD: Final = (
    "imports are tested with 1.6.3; what is not understood is listed as lost"
)
NAME_SHOWN_MAX: Final = 128
UNKNOWN_TYPE: Final = "only a later Nomad or Nomad Enterprise writes them"
NO_KEY: Final = "they are encrypted: give Nomad's keystore with -keystore"

_NOT_NEEDED: Final = frozenset({
    "Node.LastAllocUpdateIndex", "Node.LastMissedHeartbeatIndex", "Node.CSINodePlugins",
    "Node.CSIControllerPlugins", "NodePool.Hash", "TaskState.TaskHandle",
    "Allocation.SigningKeyID", "Evaluation.LeaderACL", "Evaluation.RelatedEvals",
    "ACLPolicy.RulesJSON",
})  # fmt: skip
"""Fields of Nomad 1.6 that are dropped without being listed as not understood.

They are Nomad's own bookkeeping, or derived, or reported in another way.
"""
_DERIVED: Final = ("Resources", "SharedResources", "TaskResources")
"""Fields of an allocation that are not stored, but computed whenever it is sent."""
_NAMING_KEYS: Final = ("ID", "AccessorID", "Name", "JobID", "Path")


class _JobHead(Record, frozen=True, kw_only=True):
    """The fields of a job that identify it or that Nomad's servers set, except for the payload."""

    namespace: str = DEFAULT_NAMESPACE
    id: str = ""
    create_index: int = 0
    version: int = 0
    job_modify_index: int = 0
    modify_index: int = 0
    submit_time: int = 0
    status: Literal["", "pending", "running", "dead"] = ""
    status_description: str = ""
    stable: bool = False
    parent_id: str = ""
    dispatched: bool = False
    dispatch_idempotency_token: str = ""

    @property
    def version_key(self) -> JobVersionKey:
        return JobVersionKey(self.namespace, self.id, self.create_index, self.version)


_JOB_HEAD: Final = msgspec.msgpack.Decoder(_JobHead)
_ITEMS: Final = msgspec.json.Decoder(dict[str, str])


class Conversion:
    """Converts Nomad's records to a state: call `add` for each record, and then `finish`."""

    def __init__(self, nomad_keys: dict[str, bytes] | None, review: Review) -> None:
        """`nomad_keys` is `None` if no keystore was given."""
        self.state = State()
        self.root_keys: tuple[Cipher, ...] = ()
        self.highest_index = 0
        self._has_keystore = nomad_keys is not None
        self._nomad_keys = dict(nomad_keys or {})
        self._review = review
        self._unknown: set[str] = set()
        self._specifications: dict[JobVersionKey, Job] = {}
        self._versions_in_use: dict[JobVersionKey, Job] = {}
        self._launches: dict[JobKey, int] = {}
        self._policies: dict[str, Scaling] = {}
        self._sources: dict[tuple[JobKey, int], JobSource] = {}
        self._variables: list[Variable] = []
        self._bootstrap_index = 0
        self._readers: dict[int, tuple[str, Callable[[Any], object]]] = {
            0: ("node", self._node),
            1: ("job", partial(self._put_job, State.jobs)),
            2: ("index", self._index),
            3: ("evaluation", self._evaluation),
            4: ("allocation", self._allocation),
            6: ("periodic launch", self._launch),
            7: ("job summary", self._plain(State.job_summaries)),
            9: ("job version", partial(self._put_job, State.job_versions)),
            10: ("deployment", self._plain(State.deployments)),
            11: ("ACL policy", self._plain(State.acl_policies)),
            12: ("ACL token", self._token),
            13: ("scheduler configuration", self._scheduler),
            16: ("scaling policy", self._scaling_policy),
            19: ("scaling history", self._scaling_events),
            21: ("service", self._plain(State.services)),
            22: ("variable", self._variable),
            25: ("ACL role", self._plain(State.acl_roles)),
            28: ("node pool", self._pool),
            29: ("job source", self._source),
            30: ("root key", self._root_key),
            64: ("namespace", self._plain(State.namespaces)),
            **{
                kind: (what, partial(self._leave_out, what, why))
                for kind, (what, why) in LEFT_OUT.items()
            },
        }

    def add(self, kind: int, encoded: bytes) -> None:
        """Convert one record of the type `kind`; raises `SnapshotError` if it cannot be decoded."""
        if kind in OF_LATER_NOMADS:
            self._review.notes.add("a later Nomad", LATER_NOMAD, "1.6.6 or above")
        if kind in BOOKKEEPING:
            return
        if kind not in self._readers:
            self._review.losses.add(f"records of type {kind}", UNKNOWN_TYPE)
            return
        noun, read = self._readers[kind]
        try:
            read(encoded)
        except RecordError as error:
            raise SnapshotError(
                f"a record of type {kind} ({noun}) cannot be read: {error.text()}"
                + (f"; it is {name!r}" if (name := _name_of(encoded)) else "")
            ) from None
        for name in sorted(self._unknown - _NOT_NEEDED) if self._unknown else ():
            self._review.losses.add(f"field {name}", "it is not understood")
        self._unknown.clear()

    def _convert[R](self, fields: Fields, kind: type[R]) -> R:
        return convert(fields, kind, self._unknown)

    def _put[R](self, table: Table[Any, R], record: R, key: object = None) -> None:
        if key is None and table.key_of is not None:
            key = table.key_of(record)
        if key in getattr(self.state, table.name):
            raise RecordError("is there twice")
        self.state.put_at(table, key, record)

    def _plain(self, table: Table[Any, Any]) -> Callable[[bytes], None]:
        """Return a function that converts and stores a record that has the same fields in Nomad."""
        kind = table.types[1]
        return lambda encoded: self._put(table, self._convert(unpack(encoded), kind))

    def _leave_out(self, what: str, why: str, encoded: bytes) -> None:
        self._review.losses.add(what, why, _name_of(encoded))

    # Nodes

    def _node(self, encoded: bytes) -> None:
        fields = unpack(encoded)
        secret = take(fields, "SecretID", bytes, b"")
        if not secret:
            raise RecordError("has no secret")
        # Nomad's nodes have no conditions, and a node rule would act on any that the file has.
        fields.pop(b"Conditions", None)
        node = self._convert(fields, Node)
        node = replace(node, node_pool=node.node_pool or DEFAULT_POOL)
        key = _node_key(node.id)
        events, index = [], node.create_index
        for event in node.events:  # in Nomad, a registration's events have no index
            index = max(index, event.create_index)
            events.append(replace(event, create_index=index))
        node = replace(node, events=tuple(events))
        node = canonical(replace(node, computed_class=compute_class(node)))
        self._put(State.nodes, node, key)
        self._put(State.node_secrets, sha256(secret).digest(), key)
        self._put(State.admissions, Admission(is_agent=True), key)

    def _pool(self, encoded: bytes) -> None:
        pool = self._convert(unpack(encoded), NodePool)
        if pool.name not in BUILT_IN_POOLS:
            self._put(State.node_pools, replace(pool, meta=pool.meta or None))

    # Jobs

    def _put_job(self, table: Table[Any, Job], encoded: bytes) -> None:
        self._put(table, self._job(_head(encoded), encoded))

    def _job(self, head: _JobHead, encoded: bytes | msgspec.Raw) -> Job:
        """Convert a job; each version's specification is converted once, and then reused."""
        version = head.version_key
        job = self._specifications.get(version)
        if job is None:
            job = self._specification(version, unpack(encoded))
            self._specifications[version] = job
        status = JobStatus(head.status or JobStatus.PENDING)
        return replace(job, **asdict(head) | {"status": status})

    def _job_in_use(self, encoded: msgspec.Raw) -> Job:
        """Convert the job that is embedded in an allocation.

        All allocations of one job version get the job of the first such allocation.
        """
        head = _head(encoded)
        version = head.version_key
        if version not in self._versions_in_use:
            self._versions_in_use[version] = self._job(head, encoded)
        return self._versions_in_use[version]

    def _specification(self, version: JobVersionKey, fields: Fields) -> Job:
        payload = _payload(take(fields, "Payload", bytes, b""))
        sent = as_json(fields)
        _drop_default_audiences(sent)
        try:
            read, dropped = read_stored_keys(sent)
            job = complete_read(read)
        except RequestError:
            # That error's text may quote the job.
            raise RecordError("has a job with a field of the wrong type") from None
        if type(job.type) is not JobType:
            raise RecordError("has a job of an unknown type")
        if dropped:
            self._review.dropped_fields[version] = dropped
        job = as_written(job, None)
        if job.periodic is not None and (fault := next(validate_parent(job), "")):
            # Disable the job, because the launcher of periodic jobs assumes that every schedule is
            # valid.
            job = replace(job, periodic=replace(job.periodic, enabled=False))
            self._review.losses.add(
                "periodic jobs", f"disabled: {one_line(fault)}", "/".join(job.key)
            )
        # Reading the job as a registration has dropped the ids of its scaling policies. Put them
        # back, because autoscalers know the policies by these ids.
        groups = tuple(
            replace(group, scaling=_with_policy_id(group.scaling, one["Scaling"]))
            if group.scaling is not None
            else group
            for group, one in zip(
                job.task_groups, sent.get("TaskGroups") or (), strict=True
            )
        )
        return replace(
            job,
            task_groups=groups,
            payload=payload,
            explicit_update=UNSET,
            consul_token="",
            vault_token="",
        )

    def _launch(self, encoded: bytes) -> None:
        fields = unpack(encoded)
        launched = take(fields, "Launch", Timestamp, NO_TIME)
        self._launches[_job_key(fields, "ID")] = launched.ns // NANOSECONDS

    def _source(self, encoded: bytes) -> None:
        fields = unpack(encoded)
        key = _job_key(fields, "JobID"), take(fields, "Version", int, 0)
        flags = take(fields, "VariableFlags", dict[str, str], {})
        self._sources[key] = JobSource(
            format=take(fields, "Format", str, ""),
            source=Secret(take(fields, "Source", str, "")),
            variables=Secret(take(fields, "Variables", str, "")),
            variable_flags={name: Secret(text) for name, text in flags.items()},
        )

    def _scaling_policy(self, encoded: bytes) -> None:
        policy = self._convert(unpack(encoded), Scaling)
        self._policies[policy.id] = policy

    def _scaling_events(self, encoded: bytes) -> None:
        fields = unpack(encoded)
        history = ScalingHistory(
            groups=take(
                fields, "ScalingEvents", dict[str, tuple[ScalingEvent, ...]], {}
            ),
            modify_index=take(fields, "ModifyIndex", int, 0),
        )
        self._put(State.scaling_events, history, _job_key(fields, "JobID"))

    # Work

    def _evaluation(self, encoded: bytes) -> None:
        fields = unpack(encoded)
        if fields.get(b"Type") != b"_core":  # Nomad's own garbage collection
            self._put(State.evaluations, self._convert(fields, Evaluation))

    def _allocation(self, encoded: bytes) -> None:
        parts = split(encoded)
        of_job = parts.pop("Job", None)
        for name in _DERIVED:
            parts.pop(name, None)
        fields = unpack(msgspec.msgpack.encode(parts))
        tokens = take(fields, "SignedIdentities", dict[str, str], {})
        allocation = self._convert(fields, Allocation)
        if not allocation.allocated_resources.tasks:
            resources = _from_legacy_resources(unpack(encoded))
            allocation = replace(allocation, allocated_resources=resources)
        if allocation.client_status == UNKNOWN and not allocation.alloc_states:
            since = AllocState(value=UNKNOWN, time=Timestamp(allocation.modify_time))
            allocation = replace(allocation, alloc_states=(since,))
        job = None if of_job is None or len(of_job) == 1 else self._job_in_use(of_job)
        if job is None or job.key != allocation.job_key:
            self._review.losses.add("allocations", "they have no job", allocation.id)
            self._review.add_risk(allocation, "it is left out, so its agent kills it")
            return
        status = allocation.deployment_status
        allocation = replace(
            allocation,
            node_key=_node_key(allocation.node_id),
            job_type=job.type,
            job_priority=job.priority,
            job_create_index=job.create_index,
            job_version=job.version,
            job_modify_index=job.job_modify_index,
            has_reported_health=status is not None and status.healthy is not None,
        )
        share_loaded(allocation)
        self._put(State.allocations, allocation)
        if tokens and not allocation.is_client_terminal:
            secret = {task: Secret(token) for task, token in tokens.items()}
            self._put(State.nomad_task_tokens, secret, allocation.id)

    # ACLs, variables and settings

    def _index(self, encoded: bytes) -> None:
        fields = unpack(encoded)
        index = take(fields, "Value", int, 0)
        self.highest_index = max(self.highest_index, index)
        if fields.get(b"Key") == b"acl_token_bootstrap":
            self._bootstrap_index = index

    def _token(self, encoded: bytes) -> None:
        fields = unpack(encoded)
        secret = Secret(take(fields, "SecretID", str, "").lower())
        ttl_ns = take(fields, "ExpirationTTL", int, 0)
        token = self._convert(fields, ACLToken)
        token = replace(
            token,
            accessor_id=token.accessor_id.lower(),
            policies=token.policies or None,
            expiration_ttl=format_duration(ttl_ns) if ttl_ns > 0 else "",
        )
        if not secret or self.state.acl_token_of(secret.reveal()):
            raise RecordError("has no secret of its own")
        self._put(State.acl_tokens, token)
        self._put(State.acl_secrets, secret, token.accessor_id)

    def _scheduler(self, encoded: bytes) -> None:
        settings = self._convert(unpack(encoded), SchedulerSettings)
        if settings.preemption_config != Preemption():
            self._review.notes.add("preemption", "nothing is evicted to make room here")
        algorithm = (
            settings.scheduler_algorithm or SchedulerSettings().scheduler_algorithm
        )
        self._put(State.settings, replace(settings, scheduler_algorithm=algorithm))

    def _variable(self, encoded: bytes) -> None:
        fields = unpack(encoded)
        content = take(fields, "Data", bytes, b"")
        self._variables.append(
            replace(self._convert(fields, Variable), ciphertext=content)
        )

    def _root_key(self, encoded: bytes) -> None:
        """Read a root key, which encrypts variables, from the snapshot itself.

        From Nomad 1.9 on, a snapshot has these keys in wrapped form, by default together with the
        key that unwraps them.
        """
        fields = unpack(encoded)
        key_id = take(fields, "KeyID", str, "")
        for one in take(fields, "WrappedKeys", list[_WrappedKey], []):
            key = decrypt(
                one.key_encryption_key, one.wrapped_data_encryption_key.ciphertext
            )
            if key is not None:
                self._nomad_keys[key_id] = key

    # The steps that need records of several types

    def finish(self, index: int, *, opens_variables: bool = True) -> None:
        """Complete the state after the last record; what has no index in Nomad gets `index`.

        Without `opens_variables`, the variables are not decrypted, and keep Nomad's ciphertext.
        """
        version = StateVersion(number=LATEST_VERSION, create_index=index)
        self.state.put(State.settings, version)
        self._finish_versions()
        settle(self.state, index, self._review.notes)
        self._limit_old_counts()
        self._finish_jobs(index)
        self._finish_acls()
        if opens_variables:
            self._finish_variables(index)
        else:
            for variable in self._variables:
                self.state.put(State.variables, variable)

    def _finish_versions(self) -> None:
        state = self.state
        for job in (*self._versions_in_use.values(), *state.jobs.values()):
            if version_key(job) not in state.job_versions:
                state.put(State.job_versions, job)

    def _limit_old_counts(self) -> None:
        """Reduce the counts of old job versions to `JOB_COUNT_MAX` in all, and report that.

        Nomad has no such limit, and a user cannot correct a version that is no longer current.
        """
        state = self.state
        current = set(map(version_key, state.jobs.values()))
        for version, job in list(state.job_versions.items()):
            groups = job.task_groups
            if version in current or sum(one.count for one in groups) <= JOB_COUNT_MAX:
                continue
            share = JOB_COUNT_MAX // len(groups)
            groups = tuple(replace(one, count=min(one.count, share)) for one in groups)
            state.put(State.job_versions, replace(job, task_groups=groups))
            why = f"their counts are cut to {JOB_COUNT_MAX} in all, the limit here"
            self._review.losses.add("old job versions", why, "/".join(job.key))

    def _finish_jobs(self, index: int) -> None:
        """Add each job's scaling policies, sources and launch cursor."""
        state = self.state
        for key, job in state.jobs.items():
            for policy in policies_of(job).values():
                known = self._policies.pop(policy.id, policy)
                indexes = {
                    "create_index": known.create_index,
                    "modify_index": known.modify_index,
                }
                state.put(State.scaling_policies, replace(policy, **indexes))
            for version in state.history_of(job):
                if source := self._sources.get((key, version.version)):
                    state.put_at(State.job_sources, version_key(version), source)
            if job.launches:
                cursor = LaunchCursor(
                    namespace=job.namespace,
                    job_id=job.id,
                    after_s=max(
                        self._launches.get(key, 0), job.submit_time // NANOSECONDS
                    ),
                    create_index=index,
                )
                state.put_at(State.launch_cursors, job_text(key), cursor)
        for id_ in self._policies:
            self._review.losses.add("scaling policies", "they belong to no group", id_)

    def _finish_acls(self) -> None:
        state, roles = self.state, self.state.acl_roles
        for token in list(state.acl_tokens.values()):
            links = tuple(
                RoleLink(id=one.id, name=roles[one.id].name) if one.id in roles else one
                for one in token.roles or ()
            )
            state.put(State.acl_tokens, replace(token, roles=links or None))
        if index := self._bootstrap_index:
            tokens = state.acl_tokens.values()
            first = (one.accessor_id for one in tokens if one.create_index == index)
            bootstrap = ACLBootstrap(
                accessor_id=next(first, ""), create_index=index, modify_index=index
            )
            state.put(State.acl_bootstrap, bootstrap)

    def _finish_variables(self, index: int) -> None:
        """Decrypt the variables, and encrypt them under a new key that Nomad's keystore lacks."""
        opened = ((one, self._items(one)) for one in self._variables)
        readable = ((one, items) for one, items in opened if items is not None)
        newest_ns = max((one.modify_time for one in self._variables), default=0)
        self.root_keys = put_encrypted(self.state, readable, index, newest_ns)

    def _items(self, variable: Variable) -> dict[str, str] | None:
        key = self._nomad_keys.get(variable.key_id)
        why = NO_KEY
        if key is not None:
            plain = decrypt(key, variable.ciphertext, variable.key_id.encode())
            try:
                return _ITEMS.decode(plain or b"")
            except msgspec.MsgspecError, ValueError:
                why = f"the key {variable.key_id} does not open them"
        elif self._has_keystore:
            why = f"the keystore lacks their key {variable.key_id}: is it another cluster's?"
        self._review.losses.add("variables", why, "/".join(variable.key))
        self._review.lost_variables.add(variable.namespace)
        return None


class _Blob(Record, frozen=True, kw_only=True):
    ciphertext: bytes = b""


class _WrappedKey(Record, frozen=True, kw_only=True):
    key_encryption_key: bytes = b""
    wrapped_data_encryption_key: _Blob = _Blob()


def _head(encoded: bytes | msgspec.Raw) -> _JobHead:
    try:
        return _JOB_HEAD.decode(encoded)
    except msgspec.MsgspecError, ValueError, RecursionError:
        raise RecordError("has no valid id, version or status of a job") from None


def _name_of(encoded: bytes) -> str:
    """Return a record's id or name for messages, or `""` if it has none."""
    with suppress(RecordError):
        fields = unpack(encoded)
        names = (take(fields, key, str, "") for key in _NAMING_KEYS)
        return next(filter(None, names), "")[:NAME_SHOWN_MAX]
    return ""


def _node_key(node_id: str) -> NodeKey:
    try:
        return node_key(node_id)
    except RequestError:
        raise RecordError("has a node id that is no UUID") from None


def _job_key(fields: Fields, id_field: str) -> JobKey:
    namespace = take(fields, "Namespace", str, DEFAULT_NAMESPACE)
    return JobKey((namespace, take(fields, id_field, str, "")))


def _from_legacy_resources(allocation: Fields) -> AllocatedResources:
    """Return the resources of an allocation that was placed before Nomad 0.9."""
    shared = take(allocation, "SharedResources", LegacyResources, LegacyResources())
    tasks = take(allocation, "TaskResources", dict[str, LegacyResources], {})
    return AllocatedResources(
        tasks={
            name: AllocatedTask(
                cpu=CpuResources(cpu_shares=one.cpu),
                memory=MemoryResources(memory_mb=one.memory_mb),
                networks=one.networks,
            )
            for name, one in tasks.items()
        },
        shared=AllocatedShared(disk_mb=shared.disk_mb, networks=shared.networks),
    )


def _payload(compressed: bytes) -> str | None:
    """Return a dispatched job's payload in base64; Nomad stores it in Snappy's format."""
    if not compressed:
        return None
    try:
        if cramjam.snappy.decompress_raw_len(compressed) > PAYLOAD_BYTES_MAX:
            raise RecordError(f"has a payload of over {PAYLOAD_BYTES_MAX} bytes")
        return (
            b64encode(bytes(cramjam.snappy.decompress_raw(compressed))).decode() or None
        )
    except cramjam.DecompressionError:
        raise RecordError("has a payload that cannot be unpacked") from None


def _drop_default_audiences(job: dict[str, Any]) -> None:
    """Remove the default `Audience` from the identity of each task.

    Nomad 1.7 and later fill it in for every task, so it is not worth reporting as a loss.
    """
    for group in dicts_in(job.get("TaskGroups")):
        for task in dicts_in(group.get("Tasks")):
            for identity in dicts_in([task.get("Identity")]):
                if identity.get("Audience") == ["nomadproject.io"]:
                    del identity["Audience"]


def _with_policy_id(scaling: Scaling, sent: dict[str, Any]) -> Scaling:
    try:
        known = msgspec.convert({key: one for key, one in sent.items() if one}, Scaling)
    except msgspec.ValidationError:
        raise RecordError(
            "has a scaling block with a field of the wrong type"
        ) from None
    return replace(
        scaling,
        id=known.id,
        target=known.target,
        create_index=known.create_index,
        modify_index=known.modify_index,
    )
