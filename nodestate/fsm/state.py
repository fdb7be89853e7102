"""The replicated state: the declaration of every table and index, and how they are read."""

from collections.abc import Callable, Iterable
from operator import attrgetter, itemgetter
from typing import Final, NamedTuple, Protocol

from nodestate.errors import SnapshotError
from nodestate.formats.secret import Secret
from nodestate.fsm.buckets import Bucket, Headcount, InBuckets
from nodestate.fsm.budgets import ForBudgets
from nodestate.fsm.capacity import NO_USAGE, Usage
from nodestate.fsm.counters import (
    OpenByJob,
    UnfinishedByJob,
    UsageByNode,
)
from nodestate.fsm.indexes import (
    ByAge,
    ByCreation,
    ByEnd,
    ExternalByName,
    ExternalByStatus,
    Grouped,
    Having,
    SomeGrouped,
    SomeRecords,
    SomeSorted,
    Sorted,
    SortedBy,
    SortedInChunks,
    Subset,
    Unique,
)
from nodestate.fsm.request_tables import IdempotencyKeyTable, OutcomeTable, SessionTable
from nodestate.fsm.sharing import share_loaded
from nodestate.fsm.tables import Table, Tables
from nodestate.model.acl import (
    ACLBootstrap,
    ACLPolicy,
    ACLRole,
    ACLToken,
    OneTimeToken,
    secret_digest,
)
from nodestate.model.admission import Admission
from nodestate.model.allocation import COMPLETE, LOST, Allocation, InstanceName
from nodestate.model.batch import PERIODIC_INFIX, LaunchCursor
from nodestate.model.clock_steps import ClockStep, in_present
from nodestate.model.deployment import Deployment, ScalingHistory, latest_of
from nodestate.model.erasure import Erasure
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import (
    JOB_VERSIONS_MAX,
    Job,
    JobKey,
    JobSource,
    JobStatus,
    JobSummary,
    JobVersionKey,
    Scaling,
    job_text,
    version_key,
)
from nodestate.model.join_token import JoinToken
from nodestate.model.namespace import Namespace
from nodestate.model.node import BUILT_IN_POOLS, Node, NodeKey, NodePool
from nodestate.model.node_meta import AppliedMeta
from nodestate.model.node_rule import OVERALL, NodeRule, OverallBudget, RuleCase
from nodestate.model.secrets import SecretBytes
from nodestate.model.service import ServiceInstance, ServiceReport
from nodestate.model.settings import (
    CLOCK,
    VERSION,
    AutopilotSettings,
    ClockSteps,
    EarlyJob,
    SchedulerSettings,
    Setting,
    StateVersion,
)
from nodestate.model.silence import Silence
from nodestate.model.variable import Lease, RootKey, Variable, VariableKey
from nodestate.model.versions import (
    LATER_FIELDS_VERSION,
    LIVENESS_VERSION,
    RESTORED_ORDER_VERSION,
)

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


class Restore(Protocol):
    """A restore in progress; `restores` implements it."""

    @property
    def begun_index(self) -> int:
        """Return the index of the entry that announced it."""


class Indexed(Protocol):
    """A record that has the index of its last change."""

    @property
    def modify_index(self) -> int:
        """Return the index of the entry that wrote it."""


def _check_version(_: State, key: JobVersionKey, job: Job) -> None:
    if version_key(job) != key:
        raise SnapshotError(f"a version of job {key.job_id!r} is not what it says")


def _check_secret(state: State, accessor_id: str, _: object) -> None:
    if accessor_id not in state.acl_tokens:
        raise SnapshotError(f"there is no token {accessor_id}, but its secret")


def _check_task_tokens(state: State, allocation_id: str, _: object) -> None:
    if allocation_id not in state.allocations:
        raise SnapshotError(f"there is no allocation {allocation_id}, but its tokens")


def _check_service_report(state: State, allocation_id: str, _: object) -> None:
    if allocation_id not in state.allocations:
        raise SnapshotError(f"there is no allocation {allocation_id}, but its report")


def _check_admission(state: State, key: NodeKey, _: Admission) -> None:
    if key not in state.node_secrets:
        raise SnapshotError(f"there is no node {key}, but its admission")


def _check_applied_meta(state: State, key: NodeKey, _: AppliedMeta) -> None:
    if key not in state.nodes:
        raise SnapshotError(f"there is no node {key}, but its applied metadata")


def _check_silence(state: State, key: NodeKey, _: Silence) -> None:
    if key not in state.nodes:
        raise SnapshotError(f"there is no node {key}, but its silence")


def _check_case(state: State, key: str, case: RuleCase) -> None:
    if case.rule not in state.node_rules:
        raise SnapshotError(f"the node rule of case {key} is missing")


def _check_deployment(state: State, id_: str, deployment: Deployment) -> None:
    if deployment.job_key not in state.jobs:
        raise SnapshotError(f"the job of deployment {id_} is missing")


def _check_cursor(state: State, _: str, cursor: LaunchCursor) -> None:
    job = state.job(JobKey((cursor.namespace, cursor.job_id)))
    if job is None or not job.launches:
        raise SnapshotError(
            f"job {cursor.job_id!r} has a launch cursor, but no timetable"
        )


def _first_condition_end(node: Node) -> int:
    if not node.conditions:
        return 0
    return min((c.until.ns for c in node.conditions.values() if c.until.ns), default=0)


def _launched_by(allocation: Allocation) -> JobKey | None:
    """Return the key of the periodic job that launched the allocation's job, judged by the id.

    The result is `None` for any other job, and once the agent has reported the allocation's end.
    """
    if PERIODIC_INFIX not in allocation.job_id or allocation.is_client_terminal:
        return None
    parent_id, _, _ = allocation.job_id.rpartition(PERIODIC_INFIX)
    return JobKey((allocation.namespace, parent_id))


def _instance_in_transit(one: Allocation) -> InstanceName | None:
    """Return the instance name of an allocation that waits for another, is stopping, or is lost.

    Return `None` if it is none of the three. A replacement may have to wait for a stopping or
    lost allocation.
    """
    is_in_transit = one.waits_for or one.is_stopping or one.client_status == LOST
    return one.instance if is_in_transit else None


class State(Tables):
    """Everything that is replicated.

    Only `apply` changes it, through `put` and `remove`. Records are immutable, so what is
    read may be kept. Snapshots have the tables in the order below: add a new one at the end,
    and never rename one.
    """

    nodes = Table[NodeKey, Node]()
    node_keys = Sorted(nodes)
    external_keys_by_name = ExternalByName(nodes).only_with("external")
    # The nodes that are not external. Scheduling, liveness and node rules read only these.
    ordinary_nodes = SomeRecords(nodes, lambda one: not one.external)
    ordinary_keys = SomeSorted(nodes, lambda one: not one.external)
    draining_keys = Having(nodes, "drain_strategy")
    unhealthy_keys = Subset(
        nodes, lambda one: one.conditions and not one.external and one.is_unhealthy
    ).only_with("conditions")
    unhealthy_external_keys = Subset(
        nodes, lambda one: one.external and one.is_unhealthy
    ).only_with("external")
    external_counts = ExternalByStatus(nodes).only_with("external")
    described_keys = Having(nodes, "status_description")
    doubted_keys = Having(nodes, "doubted_until")
    returned_keys = Subset(
        nodes, lambda one: one.doubted_until and not one.is_silent
    ).only_with("doubted_until")
    condition_ends = ByEnd(nodes, _first_condition_end).only_with("conditions")

    node_secrets = Table[NodeKey, SecretBytes](has_index=False, order=node_keys)
    nodes_by_secret = Grouped(node_secrets, lambda digest: digest)

    jobs = Table[JobKey, Job](lambda job: job.key)
    job_keys = Sorted(jobs)
    system_job_keys = Subset(jobs, lambda job: job.type.is_daemon)
    live_children = Grouped(
        jobs, lambda job: None if job.status is JobStatus.DEAD else job.parent_key
    )
    children_by_token = Grouped(
        jobs,
        lambda job: (
            (job.parent_key, job.dispatch_idempotency_token)
            if job.dispatch_idempotency_token
            else None
        ),
    )

    allocations = Table[str, Allocation](attrgetter("id"), share=share_loaded)
    allocation_ids = SortedInChunks(allocations)
    allocations_by_node = Grouped(allocations, attrgetter("node_key"))
    allocations_by_job = InBuckets(allocations, nodes)
    allocations_by_evaluation = Grouped(allocations, attrgetter("eval_id"))
    live_allocation_counts = UnfinishedByJob(allocations)
    launched_allocations = SomeGrouped(allocations, _launched_by)
    allocations_in_transit = SomeGrouped(allocations, _instance_in_transit)
    usage_by_node = UsageByNode(allocations)

    evaluations = Table[str, Evaluation](lambda one: one.id)
    evaluation_ids = SortedInChunks(evaluations)
    evaluation_creations = ByCreation(evaluations)
    evaluations_by_job = Grouped(evaluations, lambda one: one.job_key)
    blocked_ids = Subset(evaluations, lambda one: one.is_blocked)
    open_evaluations_by_job = OpenByJob(evaluations)

    sessions = SessionTable(has_index=False, is_restored=False)
    session_outcomes = OutcomeTable(has_index=False, is_restored=False)
    idempotency_keys = IdempotencyKeyTable(has_index=False, is_restored=False)
    idempotency_order = ByAge(idempotency_keys)

    job_versions = Table[JobVersionKey, Job](
        version_key, has_index=False, check=_check_version
    )
    versions_by_job = Grouped(job_versions, lambda job: job.key)

    job_summaries = Table[JobKey, JobSummary](
        lambda one: JobKey((one.namespace, one.job_id)), has_index=False
    )

    acl_policies = Table[str, ACLPolicy](lambda policy: policy.name)

    acl_tokens = Table[str, ACLToken](lambda token: token.accessor_id)
    accessor_ids = Sorted(acl_tokens)

    acl_secrets = Table[str, Secret](has_index=False, check=_check_secret)
    accessors_by_secret = Unique(
        acl_secrets,
        lambda secret: secret_digest(secret.reveal()),
        lambda accessor_id, _: f"the secret of token {accessor_id} is another's, too",
    )

    acl_roles = Table[str, ACLRole](lambda role: role.id)
    acl_role_ids = Unique(
        acl_roles,
        lambda role: role.name,
        lambda _, role: f"role {role.name!r} is there twice",
    )

    acl_bootstrap = Table[str, ACLBootstrap](lambda _: BOOTSTRAP_KEY)

    node_pools = Table[str, NodePool](lambda pool: pool.name)

    settings = Table[str, Setting](lambda setting: setting.kind)

    deployments = Table[str, Deployment](
        lambda one: one.id, since=4, check=_check_deployment
    )
    deployment_ids = Sorted(deployments)
    deployment_creations = ByCreation(deployments)
    deployments_by_job = Grouped(deployments, lambda one: one.job_key)
    active_deployment_ids = Subset(deployments, lambda one: one.is_active)

    scaling_policies = Table[str, Scaling](lambda policy: policy.id, since=4)
    scaling_policy_ids = Sorted(scaling_policies)

    scaling_events = Table[JobKey, ScalingHistory](since=4)

    namespaces = Table[str, Namespace](lambda one: one.name, since=5)
    namespace_names = Sorted(namespaces)

    job_sources = Table[JobVersionKey, JobSource](since=5, has_index=False)

    launch_cursors = Table[str, LaunchCursor](
        lambda one: job_text(JobKey((one.namespace, one.job_id))),
        since=5,
        check=_check_cursor,
    )
    launch_cursor_moves = ByCreation(launch_cursors)

    services = Table[str, ServiceInstance](lambda one: one.id, since=5)
    services_by_name = SortedBy(services, attrgetter("namespace", "service_name"))
    services_by_tags = SortedBy(
        services, attrgetter("namespace", "service_name", "tags", "is_consuls")
    )
    services_by_lower_name = Grouped(
        services, lambda one: (one.namespace, one.service_name.lower())
    )
    services_by_health = Grouped(
        services, attrgetter("namespace", "job_id", "service_name", "health")
    )
    services_by_job = Grouped(services, lambda one: one.job_key)
    services_by_allocation = Grouped(services, lambda one: one.alloc_id)

    variables = Table[VariableKey, Variable](lambda one: one.key, since=5)
    variable_keys = Sorted(variables)
    variables_by_root_key = Grouped(variables, lambda one: one.key_id)

    root_keys = Table[str, RootKey](lambda one: one.key_id, since=5)

    # By allocation and task, the tokens that Nomad signed. Only an import adds any.
    nomad_task_tokens = Table[str, dict[str, Secret]](
        since=5, has_index=False, check=_check_task_tokens
    )

    admissions = Table[NodeKey, Admission](since=6, check=_check_admission)

    task_keys = Table[str, SecretBytes](since=6)

    # Erasures belong to this log's history, so a restore neither adds nor removes any.
    erasures = Table[JobKey, Erasure](lambda one: one.key, since=6, is_restored=False)

    # A restore must not bring back a deleted token, or undo the uses of a token.
    join_tokens = Table[str, JoinToken](lambda one: one.id, since=6, is_restored=False)

    # By accessor id: the digest of the secret, for a token whose secret no server has.
    acl_digests = Table[str, SecretBytes](since=6, check=_check_secret)
    accessors_by_digest = Unique(
        acl_digests,
        bytes,
        lambda accessor_id, _: f"the digest of token {accessor_id} is another's, too",
    )

    # Kept for ever: a server that was down, or an operator's backup, may bring such a key back.
    removed_root_keys = Table[str, RootKey](
        lambda one: one.key_id, since=6, has_index=False
    )

    node_rules = Table[str, NodeRule](lambda one: one.name, since=6)
    node_rule_names = Sorted(node_rules)

    rule_cases = Table[str, RuleCase](lambda one: one.key, since=6, check=_check_case)
    cases_by_rule = Grouped(rule_cases, lambda one: one.rule)
    budget_counts = ForBudgets(nodes, node_rules, rule_cases)

    rule_budgets = Table[str, OverallBudget](lambda _: OVERALL, since=6)

    leases = Table[VariableKey, Lease](lambda one: one.key, since=6, has_index=False)

    # By accessor id. A restore must not bring back a one-time token that has been used.
    one_time_tokens = Table[str, OneTimeToken](
        lambda one: one.accessor_id, since=6, is_restored=False, check=_check_secret
    )
    accessors_by_one_time_digest = Unique(
        one_time_tokens,
        lambda one: one.secret_sha256,
        lambda accessor_id, _: f"the one-time token of {accessor_id} is another's, too",
    )

    silences = Table[NodeKey, Silence](since=9, has_index=False, check=_check_silence)

    applied_meta = Table[NodeKey, AppliedMeta](since=9, check=_check_applied_meta)

    # By allocation id.
    service_reports = Table[str, ServiceReport](
        since=12, has_index=False, check=_check_service_report
    )

    def __init__(self) -> None:
        super().__init__()
        self.allocations_by_job.attach(self.allocations, self.allocations_by_node)
        self.restore: Restore | None = None  # in no snapshot and no digest

    @property
    def is_restoring(self) -> bool:
        """Say whether a restore has begun but not finished; a snapshot would lose its progress."""
        return self.restore is not None

    def node(self, key: NodeKey) -> Node | None:
        """Return the node, `None` if there is none."""
        return self.nodes.get(key)

    def is_suspected(self, key: NodeKey) -> bool:
        """Say whether a node is unreachable, but not yet down or disconnected.

        The answer is `False` for an unknown node, and before `LIVENESS_VERSION`.
        """
        node = self.nodes.get(key)
        if node is None or not node.is_unreachable or node.is_silent:
            return False
        # In older versions only a user can have written the condition `unreachable`.
        return self.version >= LIVENESS_VERSION

    def nodes_with_secret(self, secret_sha256: bytes) -> list[NodeKey]:
        """Return the nodes whose secret has this digest, sorted by key; mostly one."""
        return sorted(self.nodes_by_secret.group(secret_sha256))

    def table_index(self, table: str) -> int:
        """Return the index of the last entry that changed the table, 0 if none did."""
        return self.indexes[table]

    def record_index(self, table: str, record: Indexed | None) -> int:
        """Return the index for the answer to a read of one record; it never goes back.

        That is the record's `modify_index`, or the table's index if the record is missing. A
        restore brings back old records, so the result is never below `restored_index`.
        """
        if record is None:
            return max(self.indexes[table], 1)
        if record.modify_index >= self.indexes[SETTINGS]:
            return record.modify_index  # the usual case: no restore can be newer
        return max(record.modify_index, self.restored_index(table))

    def restored_index(self, table: str) -> int:
        """Return a lower bound for the index of a read of `table`; a restore raises the bound.

        The result is the lowest of the indexes of `table` and of the tables that every state
        version has. A restore writes all tables, so it raises the result. Other entries seldom do.
        """
        # Tables of later versions do not count: they have index 0 in a state that was restored
        # before they existed.
        return int(min(self.indexes[table], *_first_indexes(self.indexes)))

    def node_allocations_index(self, key: NodeKey, *, with_reports: bool = True) -> int:
        """Return the index for the answer to a read of a node's allocations; it never goes back.

        The removal of any allocation raises the index, even on another node. Without
        `with_reports`, the agent's own reports do not raise it: they are no news to the agent.
        """
        ids = self.allocations_by_node.group(key)
        if not ids:
            return self.record_index(ALLOCATIONS, None)
        latest = max(
            one.modify_index if with_reports else one.alloc_modify_index
            for one in map(self.allocations.__getitem__, ids)
        )
        removed_index = self.indexes.get(REMOVED_ALLOCATIONS, 0)
        return max(latest, self.restored_index(ALLOCATIONS), removed_index)

    def draining_nodes(self) -> list[tuple[NodeKey, Node]]:
        """Return the nodes that drain, sorted by key; most of the time there are none."""
        return [(key, self.nodes[key]) for key in sorted(self.draining_keys)]

    def job(self, key: JobKey) -> Job | None:
        """Return the current version of a job, `None` if there is no such job."""
        return self.jobs.get(key)

    def job_of(self, allocation: Allocation) -> Job | None:
        """Return the version of the job that an allocation runs, `None` if it is not stored.

        The state keeps that version for as long as it has the allocation.
        """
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

        These are the `JOB_VERSIONS_MAX` most recent versions. If none of them is stable, the
        newest stable version takes the place of the oldest.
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
        """Return the deployment of a job's highest version that has one; see `latest_of`."""
        found = self.deployments_of(key)
        if len(found) > 1 and self.version < RESTORED_ORDER_VERSION:
            # This serves only state versions up to 11, in which no time breaks a tie.
            return max(
                found, key=lambda x: (x.job_version, x.is_active, x.create_index)
            )
        return latest_of(found)

    def allocations_in(self, deployment: Deployment) -> list[Allocation]:
        """Return a deployment's allocations, sorted by id."""
        return self.allocations_like(
            deployment.job_key, lambda one: one.deployment_id == deployment.id
        )

    def system_jobs(self) -> list[Job]:
        """Return the jobs of type `system` (not `sysbatch`), stopped ones too, sorted by key."""
        keys = self.system_job_keys
        return [self.jobs[key] for key in sorted(keys)] if keys else []

    def work_of(self, key: JobKey) -> Work:
        return Work(
            self.live_allocation_counts.get(key, 0),
            self.open_evaluations_by_job.count(key),
        )

    def usage_of(self, key: NodeKey) -> Usage:
        """Return the resources that a node's allocations hold, even if the node is purged.

        An allocation holds them until it is client-terminal, even after it was told to stop.
        """
        return self.usage_by_node.get(key, NO_USAGE)

    def allocations_on(self, key: NodeKey) -> list[Allocation]:
        """Return a node's allocations, sorted by id."""
        return self._allocations(self.allocations_by_node.group(key))

    def allocations_of(self, key: JobKey) -> list[Allocation]:
        """Return a job's allocations, of all its versions, sorted by id."""
        return self._allocations(self.allocations_by_job.group(key))

    def buckets_of(self, key: JobKey) -> list[Bucket]:
        """Return a job's allocations, grouped in buckets of those that the rules treat alike.

        The order of the buckets differs between servers, so no decision may depend on it.
        """
        return [
            Bucket(self.allocations[next(reversed(members))], members)
            for members in self.allocations_by_job.buckets(key)
        ]

    def headcount(self, key: JobKey) -> Headcount:
        """Return a sample of each of a job's buckets, and the bucket's size."""
        return [(one.sample, len(one.members)) for one in self.buckets_of(key)]

    def allocations_like(
        self, key: JobKey, is_wanted: Callable[[Allocation], object]
    ) -> list[Allocation]:
        """Return the allocations of a job that pass `is_wanted`, sorted by id.

        `is_wanted` is called on one sample of each bucket only. So it must read nothing in which
        the allocations of a bucket may differ (`fsm/buckets.py`).
        """
        buckets = (one for one in self.buckets_of(key) if is_wanted(one.sample))
        return self._allocations([id_ for one in buckets for id_ in one.members])

    def completed_allocations_of(self, key: JobKey) -> list[Allocation]:
        """Return a job's `complete` allocations that were neither told to stop nor replaced."""
        return self.allocations_like(
            key,
            lambda one: (
                one.client_status == COMPLETE
                and not (one.is_server_terminal or one.next_allocation)
            ),
        )

    def allocations_from(self, eval_id: str) -> list[Allocation]:
        """Return the allocations that an evaluation placed or updated in place, sorted by id.

        An allocation counts only for the last evaluation that did so. A stop does not count.
        """
        return self._allocations(self.allocations_by_evaluation.group(eval_id))

    def _allocations(self, ids: Iterable[str]) -> list[Allocation]:
        return [self.allocations[id_] for id_ in sorted(ids)] if ids else []

    def evaluations_of(self, key: JobKey) -> list[Evaluation]:
        """Return a job's evaluations, sorted by id."""
        ids = sorted(self.evaluations_by_job.group(key))
        return [self.evaluations[id_] for id_ in ids]

    def open_evaluations_of(self, key: JobKey) -> list[Evaluation]:
        """Return a job's evaluations that are not terminal, sorted by id."""
        ids = sorted(self.open_evaluations_by_job.group(key))
        return [self.evaluations[id_] for id_ in ids]

    def blocked_evaluations(self) -> list[Evaluation]:
        """Return the evaluations that wait for capacity, sorted by id."""
        return [self.evaluations[id_] for id_ in sorted(self.blocked_ids)]

    @property
    def has_tokens(self) -> bool:
        """Say whether the cluster has ACL tokens, or has had any."""
        return bool(self.acl_bootstrap or self.acl_tokens)

    def acl_token_of(self, secret: str) -> ACLToken | None:
        """Return the token with this secret, a UUID in lower case; `None` if none has it."""
        digest = secret_digest(secret)
        accessor_id = self.accessors_by_secret.get(digest)
        if not accessor_id:
            accessor_id = self.accessors_by_digest.get(digest)
        return None if accessor_id is None else self.acl_tokens[accessor_id]

    def one_time_token_of(self, digest: bytes, at_ns: int) -> OneTimeToken | None:
        """Return the one-time token with this digest, unless it or its ACL token has expired."""
        accessor_id = self.accessors_by_one_time_digest.get(digest)
        if accessor_id is None or self.acl_tokens[accessor_id].is_expired(at_ns):
            return None
        token = self.one_time_tokens[accessor_id]
        return None if token.is_expired(at_ns) else token

    def acl_role_named(self, name: str) -> ACLRole | None:
        """Return the role, `None` if there is none of that name."""
        id_ = self.acl_role_ids.get(name)
        return None if id_ is None else self.acl_roles[id_]

    @property
    def version(self) -> int:
        """Return the state version, which selects the rules that entries are applied by."""
        setting = self.settings.get(VERSION)
        return setting.number if type(setting) is StateVersion else 0

    @property
    def clock_steps(self) -> tuple[ClockStep, ...]:
        """Return the last steps of the cluster's time, as the records have met them."""
        setting = self.settings.get(CLOCK)
        return setting.steps if type(setting) is ClockSteps else ()

    @property
    def logged_steps(self) -> tuple[ClockStep, ...]:
        """Return the last steps of the cluster's time, as the log has met them."""
        setting = self.settings.get(CLOCK)
        return setting.logged if type(setting) is ClockSteps else ()

    def in_present(self, at_ns: int, now_ns: int) -> int:
        """Return a record's timestamp, moved by the steps of the cluster's time since then.

        Count from the result whatever ends in a deletion, or in a stop or a second run of work.
        """
        steps = self.clock_steps
        return in_present(steps, at_ns, now_ns) if steps else at_ns

    @property
    def later_fields_index(self) -> int:
        """Return the index at which state version 7 began, or a later one; 0 before that version.

        No job was stored by the older rules, those of release 0.3.0, after that index.
        """
        setting = self.settings.get(VERSION)
        return setting.early_before_index if type(setting) is StateVersion else 0

    def is_early(self, job: Job) -> bool:
        """Say whether a job may have been created under the rules of release 0.3.0.

        The answer is true if the job was created before the state reached `LATER_FIELDS_VERSION`.
        So it is true for every job while the state's version is below that version and above 0.
        Such a job may be placed on agents that lack the features in `later_fields.WAIVED`. A child
        of a periodic or parameterized job is judged by its parent.
        """
        if 0 < self.version < LATER_FIELDS_VERSION:
            return True
        parent_or_own = self.jobs.get(job.parent_key or job.key, job)
        if parent_or_own.create_index < self.later_fields_index:
            return True
        return self._restored_as_early(parent_or_own) is not None

    def is_early_version(self, job: Job) -> bool:
        """Say whether this version of a job was stored under the rules of release 0.3.0.

        The answer is `False` for a version that is not stored yet. Unlike `is_early`, it is
        also `False` while the state is below `LATER_FIELDS_VERSION`, unless a restore has noted
        the job.
        """
        if not job.job_modify_index:
            return False
        if job.job_modify_index < self.later_fields_index:
            return True
        noted = self._restored_as_early(job)
        return noted is not None and job.version < noted.version_count

    def _restored_as_early(self, job: Job) -> EarlyJob | None:
        """Return the job's entry in `early_jobs`, or `None` if it has none.

        A restore makes such an entry for a job that was stored under the rules of release 0.3.0.
        """
        setting = self.settings.get(VERSION)
        if type(setting) is not StateVersion or not setting.early_jobs:
            return None
        noted = setting.early_jobs.get(job_text(job.key))
        # The job may have been purged since, and another one may have its id.
        return noted if noted and noted.create_index == job.create_index else None

    @property
    def agent_index_offset(self) -> int:
        """Return the number that is added to every index that Nomad's agents are shown.

        Agents ignore an answer whose index is not above those that they have seen, even after
        a restart. But a state may be restored into a shorter log, with lower indexes. So the
        offset is at least the time of the last restore in microseconds, which grows faster than
        any log. It is 0 if there was no restore.
        """
        setting = self.settings.get(StateVersion.kind)
        if not isinstance(setting, StateVersion):
            return 0
        return setting.agent_index_offset or 0

    @property
    def autopilot(self) -> AutopilotSettings:
        """Return the stored autopilot settings, or else the defaults."""
        setting = self.settings.get(AutopilotSettings.kind)
        return setting if isinstance(setting, AutopilotSettings) else _AUTOPILOT

    @property
    def scheduler(self) -> SchedulerSettings:
        """Return the stored scheduler settings, or else the defaults."""
        setting = self.settings.get(SchedulerSettings.kind)
        return setting if isinstance(setting, SchedulerSettings) else _SCHEDULER

    def node_pool(self, name: str) -> NodePool | None:
        """Return the pool, `None` if there is none of that name."""
        return BUILT_IN_POOLS.get(name) or self.node_pools.get(name)

    def all_node_pools(self) -> list[NodePool]:
        """Return all pools, built-in ones included, sorted by name."""
        pools = BUILT_IN_POOLS | self.node_pools
        return [pools[name] for name in sorted(pools)]


# The names of the tables that have an index, for `table_index` and watch keys.
NODES: Final = State.nodes.name
JOBS: Final = State.jobs.name
ALLOCATIONS: Final = State.allocations.name
EVALUATIONS: Final = State.evaluations.name
ACL_POLICIES: Final = State.acl_policies.name
ACL_TOKENS: Final = State.acl_tokens.name
ACL_ROLES: Final = State.acl_roles.name
NODE_POOLS: Final = State.node_pools.name
SETTINGS: Final = State.settings.name
DEPLOYMENTS: Final = State.deployments.name
SCALING_POLICIES: Final = State.scaling_policies.name
SERVICES: Final = State.services.name
VARIABLES: Final = State.variables.name
LEASES: Final = State.leases.name
LAUNCH_CURSORS: Final = State.launch_cursors.name

_first_indexes: Final = itemgetter(
    *(table.name for table in State.tables if table.has_index and not table.since)
)
