"""The replicated state: tables, their secondary indexes, and when each last changed."""

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Final, Generic, NamedTuple, Protocol, TypeVar

from msgspec.structs import replace
from typing_extensions import override

from nodestate.fsm.capacity import Claim, claim_of, takes_room
from nodestate.model.acl import (
    ACLBootstrap,
    ACLPolicy,
    ACLRole,
    ACLToken,
    secret_digest,
)
from nodestate.model.allocation import Allocation
from nodestate.model.deployment import Deployment, ScalingHistory
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import (
    JOB_VERSIONS_MAX,
    Job,
    JobKey,
    JobSummary,
    JobType,
    JobVersionKey,
    Scaling,
    version_key,
)
from nodestate.model.node import BUILT_IN_POOLS, Node, NodeKey, NodePool
from nodestate.model.outcome import KeptKey, KeyId, Session, SessionId
from nodestate.model.settings import (
    AutopilotSettings,
    SchedulerSettings,
    Setting,
    StateVersion,
)
from nodestate.secret import Secret

# Secondary indexes: which records have something in common, in the order they came.

K = TypeVar("K")
M = TypeVar("M")


class GroupIndex(Generic[K, M]):
    """A secondary index: record keys, grouped by a value.

    Groups are copy-on-write: a read-only copy shares them, and the original copies a group
    before its first change.
    """

    __slots__ = ("_groups", "_is_copy", "_owned")

    def __init__(self) -> None:
        self._groups: dict[K, dict[M, None]] = {}
        self._owned: set[K] = set()  # never iterated, so its order is nobody's concern
        self._is_copy = False

    def copy(self) -> "GroupIndex[K, M]":
        """Return an index that stays as this one is now."""
        copy: GroupIndex[K, M] = GroupIndex()
        copy._groups = self._groups.copy()
        copy._is_copy = True
        self._owned = set()
        return copy

    def group(self, key: K) -> Iterable[M]:
        """Return the members under a key, the oldest first; do not keep it."""
        return self._groups.get(key, ())

    def count(self, key: K) -> int:
        """Return how many members there are under a key."""
        return len(self._groups.get(key, ()))

    def add(self, key: K, member: M) -> None:
        """Enter a member; one that is there stays where it is."""
        group = self._groups.get(key)
        if group is None or member not in group:
            self._own(key)[member] = None

    def discard(self, key: K, member: M) -> None:
        """Take a member out, if it is there; no empty group stays behind."""
        group = self._groups.get(key)
        if group is None or member not in group:
            return
        if len(group) == 1:
            del self._groups[key]
            self._owned.discard(key)
        else:
            del self._own(key)[member]

    def _own(self, key: K) -> dict[M, None]:
        assert not self._is_copy, "a copy is only for reading"
        if key not in self._owned:
            self._groups[key] = dict(self._groups.get(key, ()))
            self._owned.add(key)
        return self._groups[key]

    @override
    def __eq__(self, other: object) -> bool:
        """Equal when they have the same members under the same keys, in any order."""
        return isinstance(other, GroupIndex) and self.as_sets() == other.as_sets()

    __hash__ = None  # type: ignore[assignment]  # it changes

    def as_sets(self) -> dict[K, frozenset[M]]:
        """Return all groups, to compare two indexes by."""
        return {key: frozenset(group) for key, group in self._groups.items()}


NODES: Final = "nodes"
ALLOCATIONS: Final = "allocations"
EVALUATIONS: Final = "evaluations"
JOBS: Final = "jobs"
ACL_POLICIES: Final = "acl_policies"
ACL_TOKENS: Final = "acl_tokens"
ACL_ROLES: Final = "acl_roles"
ACL_BOOTSTRAP: Final = "acl_bootstrap"
NODE_POOLS: Final = "node_pools"
SETTINGS: Final = "settings"
DEPLOYMENTS: Final = "deployments"
SCALING_POLICIES: Final = "scaling_policies"
SCALING_EVENTS: Final = "scaling_events"
SECOND_RELEASE_TABLES: Final = (DEPLOYMENTS, SCALING_POLICIES, SCALING_EVENTS)
_FIRST_TABLES: Final = (
    NODES,
    ALLOCATIONS,
    EVALUATIONS,
    JOBS,
    ACL_POLICIES,
    ACL_TOKENS,
    ACL_ROLES,
    ACL_BOOTSTRAP,
    NODE_POOLS,
    SETTINGS,
)
TABLES: Final = (*_FIRST_TABLES, *SECOND_RELEASE_TABLES)
_first_indexes: Final = itemgetter(*_FIRST_TABLES)
REMOVED_ALLOCATIONS: Final = "removed_allocations"
"""The index of the last removal of an allocation, kept beside the tables' indexes."""
BOOTSTRAP_KEY: Final = "global"
"""The key of the only record in its table."""

_AUTOPILOT: Final = AutopilotSettings()
_SCHEDULER: Final = SchedulerSettings()


class Work(NamedTuple):
    """Counts of a job's live allocations and open evaluations."""

    live_allocations: int = 0
    open_evaluations: int = 0


NO_WORK: Final = Work()


class Usage(NamedTuple):
    """What the allocations of a node that take room take: MHz, MiB, MiB.

    `networked` is how many of them have networks, which no sum can say enough of.
    """

    cpu: int = 0
    memory_mb: int = 0
    disk_mb: int = 0
    networked: int = 0


NO_USAGE: Final = Usage()


class Restore(Protocol):
    """A restore in progress; `restores` implements it."""

    @property
    def begun_index(self) -> int:
        """Return the index of the entry that announced it."""


class Indexed(Protocol):
    """A record that says when it changed last."""

    @property
    def modify_index(self) -> int:
        """Return the index of the entry that wrote it."""


class State:
    """Everything that is replicated.

    Only `apply` changes it. The read side is the methods below; records are immutable,
    so what they return may be kept.
    """

    __slots__ = (
        "accessors_by_secret",
        "acl_bootstrap",
        "acl_policies",
        "acl_role_ids",
        "acl_roles",
        "acl_secrets",
        "acl_tokens",
        "active_deployment_ids",
        "allocation_ids",
        "allocations",
        "allocations_by_evaluation",
        "allocations_by_job",
        "allocations_by_node",
        "allocations_by_version",
        "blocked_ids",
        "deployment_creations",
        "deployment_ids",
        "deployments",
        "deployments_by_job",
        "draining_keys",
        "evaluation_creations",
        "evaluation_ids",
        "evaluations",
        "evaluations_by_job",
        "idempotency_keys",
        "idempotency_order",
        "indexes",
        "job_keys",
        "job_summaries",
        "job_versions",
        "jobs",
        "node_keys",
        "node_pools",
        "node_secrets",
        "nodes",
        "nodes_by_secret",
        "restore",
        "scaling_events",
        "scaling_policies",
        "sessions",
        "settings",
        "system_job_keys",
        "usage_by_node",
        "versions_by_job",
        "work_by_job",
    )

    def __init__(self) -> None:
        self.nodes: dict[NodeKey, Node] = {}
        self.node_keys: list[NodeKey] = []  # sorted: the order of the id's bytes
        self.draining_keys: dict[NodeKey, None] = {}
        self.node_secrets: dict[NodeKey, bytes] = {}
        self.nodes_by_secret: GroupIndex[bytes, NodeKey] = GroupIndex()
        self.jobs: dict[JobKey, Job] = {}
        self.job_keys: list[JobKey] = []  # sorted
        self.system_job_keys: dict[JobKey, None] = {}
        self.job_versions: dict[JobVersionKey, Job] = {}
        self.versions_by_job: GroupIndex[JobKey, JobVersionKey] = GroupIndex()
        self.job_summaries: dict[JobKey, JobSummary] = {}
        self.work_by_job: dict[JobKey, Work] = {}
        self.allocations: dict[str, Allocation] = {}
        self.allocation_ids: list[str] = []  # sorted
        self.usage_by_node: dict[NodeKey, Usage] = {}
        self.allocations_by_node: GroupIndex[NodeKey, str] = GroupIndex()
        self.allocations_by_job: GroupIndex[JobKey, str] = GroupIndex()
        self.allocations_by_version: GroupIndex[JobVersionKey, str] = GroupIndex()
        self.allocations_by_evaluation: GroupIndex[str, str] = GroupIndex()
        self.evaluations: dict[str, Evaluation] = {}
        self.evaluation_ids: list[str] = []  # sorted
        self.evaluation_creations: list[tuple[int, str]] = []  # sorted
        self.evaluations_by_job: GroupIndex[JobKey, str] = GroupIndex()
        self.blocked_ids: dict[str, None] = {}
        self.deployments: dict[str, Deployment] = {}
        self.deployment_ids: list[str] = []  # sorted
        self.deployment_creations: list[tuple[int, str]] = []  # sorted
        self.deployments_by_job: GroupIndex[JobKey, str] = GroupIndex()
        self.active_deployment_ids: dict[str, None] = {}
        self.scaling_policies: dict[str, Scaling] = {}
        self.scaling_events: dict[JobKey, ScalingHistory] = {}
        self.sessions: dict[SessionId, Session] = {}
        self.idempotency_keys: dict[KeyId, KeptKey] = {}  # the oldest first
        self.idempotency_order: deque[KeyId] = deque()
        self.acl_policies: dict[str, ACLPolicy] = {}
        self.acl_tokens: dict[str, ACLToken] = {}
        self.acl_secrets: dict[str, Secret] = {}
        self.accessors_by_secret: dict[bytes, str] = {}
        self.acl_roles: dict[str, ACLRole] = {}
        self.acl_role_ids: dict[str, str] = {}  # by name
        self.acl_bootstrap: dict[str, ACLBootstrap] = {}
        self.node_pools: dict[str, NodePool] = {}
        self.settings: dict[str, Setting] = {}
        self.indexes: dict[str, int] = dict.fromkeys(TABLES, 0)
        self.restore: Restore | None = None  # in no snapshot and no digest

    def shallow_copy(self) -> "State":
        """Return a state that stays as it is now; it shares the records.

        Only for reading: sessions, which are changed in place, are copied for that.
        """
        copy = State()
        copy.nodes = self.nodes.copy()
        copy.node_keys = self.node_keys.copy()
        copy.draining_keys = self.draining_keys.copy()
        copy.node_secrets = self.node_secrets.copy()
        copy.nodes_by_secret = self.nodes_by_secret.copy()
        copy.jobs = self.jobs.copy()
        copy.job_keys = self.job_keys.copy()
        copy.system_job_keys = self.system_job_keys.copy()
        copy.job_versions = self.job_versions.copy()
        copy.versions_by_job = self.versions_by_job.copy()
        copy.job_summaries = self.job_summaries.copy()
        copy.work_by_job = self.work_by_job.copy()
        copy.allocations = self.allocations.copy()
        copy.allocation_ids = self.allocation_ids.copy()
        copy.usage_by_node = self.usage_by_node.copy()
        copy.allocations_by_node = self.allocations_by_node.copy()
        copy.allocations_by_job = self.allocations_by_job.copy()
        copy.allocations_by_version = self.allocations_by_version.copy()
        copy.allocations_by_evaluation = self.allocations_by_evaluation.copy()
        copy.evaluations = self.evaluations.copy()
        copy.evaluation_ids = self.evaluation_ids.copy()
        copy.evaluation_creations = self.evaluation_creations.copy()
        copy.evaluations_by_job = self.evaluations_by_job.copy()
        copy.blocked_ids = self.blocked_ids.copy()
        copy.deployments = self.deployments.copy()
        copy.deployment_ids = self.deployment_ids.copy()
        copy.deployment_creations = self.deployment_creations.copy()
        copy.deployments_by_job = self.deployments_by_job.copy()
        copy.active_deployment_ids = self.active_deployment_ids.copy()
        copy.scaling_policies = self.scaling_policies.copy()
        copy.scaling_events = self.scaling_events.copy()
        copy.sessions = {
            id_: replace(session, outcomes=session.outcomes.copy())
            for id_, session in self.sessions.items()
        }
        copy.idempotency_keys = self.idempotency_keys.copy()
        copy.idempotency_order = self.idempotency_order.copy()
        copy.acl_policies = self.acl_policies.copy()
        copy.acl_tokens = self.acl_tokens.copy()
        copy.acl_secrets = self.acl_secrets.copy()
        copy.accessors_by_secret = self.accessors_by_secret.copy()
        copy.acl_roles = self.acl_roles.copy()
        copy.acl_role_ids = self.acl_role_ids.copy()
        copy.acl_bootstrap = self.acl_bootstrap.copy()
        copy.node_pools = self.node_pools.copy()
        copy.settings = self.settings.copy()
        copy.indexes = self.indexes.copy()
        return copy

    @property
    def is_restoring(self) -> bool:
        """Say whether a restore is under way: a snapshot now would not have it."""
        return self.restore is not None

    def node(self, key: NodeKey) -> Node | None:
        """Return the node, `None` if there is none."""
        return self.nodes.get(key)

    def nodes_with_secret(self, secret_sha256: bytes) -> list[NodeKey]:
        """Return the nodes whose secret has this digest, sorted by key; mostly one."""
        return sorted(self.nodes_by_secret.group(secret_sha256))

    def table_index(self, table: str) -> int:
        """Return the index of the last entry that changed the table, 0 if none did."""
        return self.indexes[table]

    def record_index(self, table: str, record: Indexed | None) -> int:
        """Return the index of a read of one record, present or not; it never goes back.

        A restore brings back old records and changes every table, so the result is at least
        the lowest table index.
        """
        if record is None:
            return max(self.indexes[table], 1)
        if record.modify_index >= self.indexes[SETTINGS]:
            return record.modify_index  # the usual case: no restore can be newer
        return max(record.modify_index, self._restored_index(table))

    def _restored_index(self, table: str) -> int:
        # Later tables have index 0 in a state that was restored before they existed.
        return int(min(self.indexes[table], *_first_indexes(self.indexes)))

    def node_allocations_index(self, key: NodeKey, *, with_reports: bool = True) -> int:
        """Return the index of a node's allocations: it never goes back.

        The removal of any allocation counts, be it this node's or not. Without reports,
        only what servers changed counts: all that is news to the node's agent.
        """
        ids = self.allocations_by_node.group(key)
        if not ids:
            return self.record_index(ALLOCATIONS, None)
        latest = max(
            one.modify_index if with_reports else one.alloc_modify_index
            for one in map(self.allocations.__getitem__, ids)
        )
        removed_index = self.indexes.get(REMOVED_ALLOCATIONS, 0)
        return max(latest, self._restored_index(ALLOCATIONS), removed_index)

    def nodes_under(self, prefix: str) -> Iterator[Node]:
        """Yield the nodes whose key starts with `prefix`, in order; all for `""`."""
        position = bisect_left(self.node_keys, prefix)
        while position < len(self.node_keys):
            key = self.node_keys[position]
            if not key.startswith(prefix):
                return
            yield self.nodes[key]
            position += 1

    def draining_nodes(self) -> list[tuple[NodeKey, Node]]:
        """Return the nodes that drain, sorted by key; most of the time there are none."""
        return [(key, self.nodes[key]) for key in sorted(self.draining_keys)]

    def job(self, key: JobKey) -> Job | None:
        """Return the job as it is wanted now, `None` if there is none."""
        return self.jobs.get(key)

    def job_of(self, allocation: Allocation) -> Job | None:
        """Return the job as the allocation runs it; every placed one has it."""
        return self.job_versions.get(allocation.version_key)

    def versions_of(self, key: JobKey) -> list[Job]:
        """Return the versions of a job that are kept, the newest first."""
        keys = sorted(self.versions_by_job.group(key), reverse=True)
        return [self.job_versions[version] for version in keys]

    def stable_version(self, job: Job) -> Job | None:
        """Return the newest stable version of a job, `None` if there is none."""
        return next((one for one in self.history_of(job) if one.stable), None)

    def history_of(self, job: Job) -> list[Job]:
        """Return the versions that a job can be reverted to, the newest first.

        Those are the most recent ones. If none of them is stable, the newest stable one
        takes the place of the oldest.
        """
        versions = [
            one
            for one in self.versions_of(job.key)
            if one.create_index == job.create_index
        ]
        oldest = job.version - JOB_VERSIONS_MAX + 1
        recent = [one for one in versions if one.version >= oldest]
        stable = next((one for one in versions if one.stable), None)
        if stable is None or stable.version >= oldest:
            return recent
        return [*recent[: JOB_VERSIONS_MAX - 1], stable]

    def deployments_of(self, key: JobKey) -> list[Deployment]:
        """Return a job's deployments, sorted by id."""
        ids = sorted(self.deployments_by_job.group(key))
        return [self.deployments[id_] for id_ in ids]

    def latest_deployment(self, key: JobKey) -> Deployment | None:
        """Return a job's newest deployment, `None` if it has none."""
        # By version first: a restore may give several the same index.
        return max(
            self.deployments_of(key),
            key=lambda one: (one.job_version, one.is_active, one.create_index),
            default=None,
        )

    def allocations_in(self, deployment: Deployment) -> list[Allocation]:
        """Return a deployment's allocations, sorted by id."""
        allocations = self.allocations_of(deployment.job_key)
        return [one for one in allocations if one.deployment_id == deployment.id]

    def system_jobs(self) -> list[Job]:
        """Return the system jobs, sorted by key."""
        keys = self.system_job_keys
        return [self.jobs[key] for key in sorted(keys)] if keys else []

    def work_of(self, key: JobKey) -> Work:
        return self.work_by_job.get(key, NO_WORK)

    def usage_of(self, key: NodeKey) -> Usage:
        """Return the resources allocated on a node, even a purged one."""
        return self.usage_by_node.get(key, NO_USAGE)

    def allocations_on(self, key: NodeKey) -> list[Allocation]:
        """Return a node's allocations, sorted by id."""
        return self._allocations(self.allocations_by_node.group(key))

    def allocations_of(self, key: JobKey) -> list[Allocation]:
        """Return a job's allocations, of all its versions, sorted by id."""
        return self._allocations(self.allocations_by_job.group(key))

    def allocations_from(self, eval_id: str) -> list[Allocation]:
        """Return the allocations that an evaluation made or changed, sorted by id."""
        return self._allocations(self.allocations_by_evaluation.group(eval_id))

    def _allocations(self, ids: Iterable[str]) -> list[Allocation]:
        return [self.allocations[id_] for id_ in sorted(ids)] if ids else []

    def evaluations_of(self, key: JobKey) -> list[Evaluation]:
        """Return a job's evaluations, sorted by id."""
        ids = sorted(self.evaluations_by_job.group(key))
        return [self.evaluations[id_] for id_ in ids]

    def blocked_evaluations(self) -> list[Evaluation]:
        """Return the evaluations that wait for room, sorted by id."""
        return [self.evaluations[id_] for id_ in sorted(self.blocked_ids)]

    def acl_token_of(self, secret: str) -> ACLToken | None:
        """Return the token with this secret, a UUID in lower case; `None` if none has it."""
        accessor_id = self.accessors_by_secret.get(secret_digest(secret))
        return None if accessor_id is None else self.acl_tokens[accessor_id]

    def acl_role_named(self, name: str) -> ACLRole | None:
        """Return the role, `None` if there is none of that name."""
        id_ = self.acl_role_ids.get(name)
        return None if id_ is None else self.acl_roles[id_]

    @property
    def version(self) -> int:
        """Return the state version, which selects the rules that entries are applied by."""
        setting = self.settings.get(StateVersion.kind)
        return setting.number if isinstance(setting, StateVersion) else 0

    @property
    def agent_index_offset(self) -> int:
        """Return what is added to the indexes of reads by Nomad's agents.

        They ignore whatever is not above the indexes that they have seen, also after a
        restart, and a state may be restored into a shorter log. This is the time of the
        last restore in microseconds, which grows faster than any log; 0 without one.
        """
        setting = self.settings.get(StateVersion.kind)
        if not isinstance(setting, StateVersion):
            return 0
        return setting.agent_index_offset or 0

    @property
    def autopilot(self) -> AutopilotSettings:
        """Return how autopilot is set."""
        setting = self.settings.get(AutopilotSettings.kind)
        return setting if isinstance(setting, AutopilotSettings) else _AUTOPILOT

    @property
    def scheduler(self) -> SchedulerSettings:
        """Return how the scheduler is set."""
        setting = self.settings.get(SchedulerSettings.kind)
        return setting if isinstance(setting, SchedulerSettings) else _SCHEDULER

    def node_pool(self, name: str) -> NodePool | None:
        """Return the pool, `None` if there is none of that name."""
        return BUILT_IN_POOLS.get(name) or self.node_pools.get(name)

    def all_node_pools(self) -> list[NodePool]:
        """Return all pools, built-in ones included, sorted by name."""
        pools = BUILT_IN_POOLS | self.node_pools
        return [pools[name] for name in sorted(pools)]

    def put_node(self, key: NodeKey, node: Node) -> None:
        """Write a record; for `evolve_*` alone."""
        if key not in self.nodes:
            insort(self.node_keys, key)
        self.nodes[key] = node
        if node.drain_strategy is not None:
            self.draining_keys[key] = None
        elif self.draining_keys:
            self.draining_keys.pop(key, None)

    def remove_node(self, key: NodeKey) -> None:
        """Remove a record and its secret; for `evolve_*` alone."""
        del self.nodes[key]
        del self.node_keys[bisect_left(self.node_keys, key)]
        self.draining_keys.pop(key, None)
        secret_sha256 = self.node_secrets.pop(key, None)
        if secret_sha256 is not None:
            self.nodes_by_secret.discard(secret_sha256, key)

    def put_node_secret(self, key: NodeKey, secret_sha256: bytes) -> None:
        """Write the digest of a node's secret; for `evolve_*` alone."""
        known = self.node_secrets.get(key)
        if known is not None:
            self.nodes_by_secret.discard(known, key)
        self.node_secrets[key] = secret_sha256
        self.nodes_by_secret.add(secret_sha256, key)

    def put_job(self, job: Job) -> None:
        """Write a record; for `evolve_*` alone."""
        if job.key not in self.jobs:
            insort(self.job_keys, job.key)
        self.jobs[job.key] = job
        if job.type is JobType.SYSTEM:
            self.system_job_keys[job.key] = None

    def remove_job(self, key: JobKey) -> None:
        """Remove a record; for `evolve_*` alone."""
        del self.jobs[key]
        del self.job_keys[bisect_left(self.job_keys, key)]
        self.system_job_keys.pop(key, None)
        self.job_summaries.pop(key, None)
        self.scaling_events.pop(key, None)

    def put_job_version(self, job: Job) -> None:
        """Keep a version of a job; for `evolve_*` alone."""
        key = version_key(job)
        self.job_versions[key] = job
        self.versions_by_job.add(key.job_key, key)

    def prune_versions(self, key: JobKey) -> None:
        """Drop the versions that are neither in its history nor run; for `evolve_*` alone."""
        job = self.jobs.get(key)
        kept = () if job is None else set(map(version_key, self.history_of(job)))
        for version in tuple(self.versions_by_job.group(key)):
            if version not in kept and not self.allocations_by_version.count(version):
                del self.job_versions[version]
                self.versions_by_job.discard(key, version)

    def put_allocation(self, allocation: Allocation) -> None:
        """Write a record and enter it in the indexes; for `evolve_*` alone."""
        known = self.allocations.get(allocation.id)
        if known is None:
            insort(self.allocation_ids, allocation.id)
        self.allocations[allocation.id] = allocation
        self._count_work(
            allocation.job_key,
            allocations=_live(allocation) - (0 if known is None else _live(known)),
        )
        self._count_usage(known, allocation)
        if known is not None and _is_filed_alike(known, allocation):
            return
        if known is not None:
            self._unfile_allocation(known)
        self.allocations_by_node.add(allocation.node_key, allocation.id)
        self.allocations_by_job.add(allocation.job_key, allocation.id)
        self.allocations_by_version.add(allocation.version_key, allocation.id)
        self.allocations_by_evaluation.add(allocation.eval_id, allocation.id)

    def remove_allocation(self, id_: str) -> None:
        """Remove a record; for `evolve_*` alone."""
        allocation = self.allocations.pop(id_)
        del self.allocation_ids[bisect_left(self.allocation_ids, id_)]
        self._count_work(allocation.job_key, allocations=-_live(allocation))
        self._count_usage(allocation, None)
        self._unfile_allocation(allocation)

    def _unfile_allocation(self, allocation: Allocation) -> None:
        self.allocations_by_node.discard(allocation.node_key, allocation.id)
        self.allocations_by_job.discard(allocation.job_key, allocation.id)
        self.allocations_by_version.discard(allocation.version_key, allocation.id)
        self.allocations_by_evaluation.discard(allocation.eval_id, allocation.id)

    def _count_usage(self, before: Allocation | None, after: Allocation | None) -> None:
        if before is not None and after is not None and _takes_alike(before, after):
            return
        for allocation, sign in ((before, -1), (after, 1)):
            if allocation is not None and takes_room(allocation):
                claim = claim_of(allocation.allocated_resources)
                self._add_usage(allocation.node_key, claim, sign)

    def _add_usage(self, key: NodeKey, claim: Claim, sign: int) -> None:
        cpu, memory_mb, disk_mb, networked = self.usage_of(key)
        now = Usage(
            cpu + sign * claim.cpu,
            memory_mb + sign * claim.memory_mb,
            disk_mb + sign * claim.disk_mb,
            networked + (sign if claim.networks else 0),
        )
        if now == NO_USAGE:
            self.usage_by_node.pop(key, None)
        else:
            self.usage_by_node[key] = now

    def put_evaluation(self, evaluation: Evaluation) -> None:
        """Write a record and enter it in the indexes; for `evolve_*` alone."""
        known = self.evaluations.get(evaluation.id)
        if known is None or known.create_index != evaluation.create_index:
            if known is not None:
                self._unlist_evaluation(known)
            insort(self.evaluation_ids, evaluation.id)
            insort(self.evaluation_creations, (evaluation.create_index, evaluation.id))
        if known is not None:
            self._unfile_evaluation(known)
        self.evaluations[evaluation.id] = evaluation
        self.evaluations_by_job.add(evaluation.job_key, evaluation.id)
        if evaluation.is_blocked:
            self.blocked_ids[evaluation.id] = None
        self._count_work(evaluation.job_key, evaluations=_open(evaluation))

    def remove_evaluation(self, id_: str) -> None:
        """Remove a record; for `evolve_*` alone."""
        evaluation = self.evaluations.pop(id_)
        self._unlist_evaluation(evaluation)
        self._unfile_evaluation(evaluation)

    def _unlist_evaluation(self, evaluation: Evaluation) -> None:
        ids, creations = self.evaluation_ids, self.evaluation_creations
        del ids[bisect_left(ids, evaluation.id)]
        del creations[bisect_left(creations, (evaluation.create_index, evaluation.id))]

    def _unfile_evaluation(self, evaluation: Evaluation) -> None:
        self.evaluations_by_job.discard(evaluation.job_key, evaluation.id)
        self.blocked_ids.pop(evaluation.id, None)
        self._count_work(evaluation.job_key, evaluations=-_open(evaluation))

    def put_deployment(self, deployment: Deployment) -> None:
        """Write a record and enter it in the indexes; for `evolve_*` alone."""
        id_ = deployment.id
        if id_ not in self.deployments:
            insort(self.deployment_ids, id_)
            insort(self.deployment_creations, (deployment.create_index, id_))
            self.deployments_by_job.add(deployment.job_key, id_)
        self.deployments[id_] = deployment
        if deployment.is_active:
            self.active_deployment_ids[id_] = None
        else:
            self.active_deployment_ids.pop(id_, None)

    def remove_deployment(self, id_: str) -> None:
        """Remove a record; for `evolve_*` alone."""
        deployment = self.deployments.pop(id_)
        ids, creations = self.deployment_ids, self.deployment_creations
        del ids[bisect_left(ids, id_)]
        del creations[bisect_left(creations, (deployment.create_index, id_))]
        self.deployments_by_job.discard(deployment.job_key, id_)
        self.active_deployment_ids.pop(id_, None)

    def _count_work(
        self, key: JobKey, *, allocations: int = 0, evaluations: int = 0
    ) -> None:
        if not allocations and not evaluations:
            return
        work = self.work_of(key)
        now = Work(
            work.live_allocations + allocations, work.open_evaluations + evaluations
        )
        if now == NO_WORK:
            del self.work_by_job[key]
        else:
            self.work_by_job[key] = now

    def put_acl_secret(self, accessor_id: str, secret: Secret) -> None:
        """Write a token's secret, and what it is found by; for `evolve_*` alone."""
        self.acl_secrets[accessor_id] = secret
        self.accessors_by_secret[secret_digest(secret.reveal())] = accessor_id

    def remove_acl_token(self, accessor_id: str) -> None:
        """Remove a record and its secret; for `evolve_*` alone."""
        del self.acl_tokens[accessor_id]
        secret = self.acl_secrets.pop(accessor_id, None)
        if secret is not None:
            del self.accessors_by_secret[secret_digest(secret.reveal())]

    def put_acl_role(self, role: ACLRole) -> None:
        """Write a record under its id and its name; for `evolve_*` alone."""
        known = self.acl_roles.get(role.id)
        if known is not None:
            del self.acl_role_ids[known.name]
        self.acl_roles[role.id] = role
        self.acl_role_ids[role.name] = role.id

    def remove_acl_role(self, id_: str) -> None:
        """Remove a record; for `evolve_*` alone."""
        del self.acl_role_ids[self.acl_roles.pop(id_).name]

    def put_idempotency_key(self, key_id: KeyId, kept: KeptKey) -> None:
        """Write a record behind all others; for `evolve_*` alone."""
        assert key_id not in self.idempotency_keys, "a key is kept until it is dropped"
        self.idempotency_keys[key_id] = kept
        self.idempotency_order.append(key_id)

    def oldest_idempotency_key(self) -> KeptKey | None:
        """Return the record that is dropped next, `None` if there is none.

        The order is kept beside the table: a map that loses its first record again and
        again takes longer and longer to find the next one.
        """
        order = self.idempotency_order
        return self.idempotency_keys[order[0]] if order else None

    def drop_oldest_idempotency_key(self) -> None:
        """Remove that record; for `evolve_*` alone."""
        del self.idempotency_keys[self.idempotency_order.popleft()]


def _live(allocation: Allocation) -> int:
    return 0 if allocation.is_terminal else 1


def _open(evaluation: Evaluation) -> int:
    return 0 if evaluation.is_terminal else 1


def _takes_alike(before: Allocation, after: Allocation) -> bool:
    return (
        before.allocated_resources is after.allocated_resources
        and before.node_key == after.node_key
        and takes_room(before) == takes_room(after)
    )


def _is_filed_alike(known: Allocation, allocation: Allocation) -> bool:
    return (
        known.node_key == allocation.node_key
        and known.eval_id == allocation.eval_id
        and known.version_key == allocation.version_key
    )
