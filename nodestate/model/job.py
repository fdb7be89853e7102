"""A job: what to run, how many times, where, and what to do when it fails.

Fields have Nomad's names and meanings. A stored job has its defaults filled in, but for
those of its opaque blocks (`jobspec`). Unset lists and maps are `None`, and durations are
nanoseconds. A field that Nomad 1.6.3 lacks is `UNSET`, so that it is shown only if set.
"""

from enum import StrEnum
from functools import cached_property, lru_cache
from typing import Annotated, Any, Final, NewType

import msgspec

from nodestate.formats.secret import Secret
from nodestate.model.batch import (
    DISPATCH_INFIX,
    PERIODIC_INFIX,
    Parameterized,
    Periodic,
)
from nodestate.model.node import ALL_POOLS, NetworkResource, Node, Record
from nodestate.model.text import Glob
from nodestate.model.versions import Since

JobKey = NewType("JobKey", tuple[str, str])
"""Namespace and id."""

Opaque = Any
"""JSON that is stored as it was sent."""
ALWAYS_EMPTY: Final = Since(5, is_optional=True)
"""Marks a field that Nomad's clients expect, of a feature that is not supported here. A
submitted value is warned of and dropped (`jobspec.keys`)."""

DEFAULT_NAMESPACE: Final = "default"
PRIORITY_MAX: Final = 100
JOB_COUNT_MAX: Final = 50_000
"""Allocations per job, as in Nomad: the scheduler holds all of them in memory."""
NAME_LENGTH_MAX: Final = 1024
"""Characters of a name or id: hundreds of them must fit into one log entry. Nomad has no
such limit."""
DATACENTERS_KNOWN_MAX: Final = 4096
"""The size of the cache of datacenter pattern matches."""
JOB_VERSIONS_MAX: Final = 6
"""Versions kept of each job, plus those that allocations still run."""


def job_text(key: JobKey) -> str:
    """Return the key as one string; the NUL separator allows prefix searches within a namespace."""
    return "\0".join(key)


class JobType(StrEnum):
    """How a job is scheduled. Ask a type for its properties rather than compare it."""

    SERVICE = "service"
    BATCH = "batch"
    SYSTEM = "system"
    SYSBATCH = "sysbatch"

    @cached_property
    def runs_on_every_node(self) -> bool:
        """Say whether each group runs on every one of the job's nodes, however many there are."""
        return self in (JobType.SYSTEM, JobType.SYSBATCH)

    @cached_property
    def runs_to_completion(self) -> bool:
        """Say whether an allocation that ends without failure has done its work."""
        return self in (JobType.BATCH, JobType.SYSBATCH)

    @cached_property
    def is_daemon(self) -> bool:
        """Say whether such jobs run on every node and never complete; a drain stops them last."""
        return self.runs_on_every_node and not self.runs_to_completion


class JobStatus(StrEnum):
    """The status of a job, derived from its allocations and evaluations."""

    PENDING = "pending"
    RUNNING = "running"
    DEAD = "dead"


# What a group or a task asks of its node


class Constraint(Record, frozen=True, kw_only=True):
    """What a node must satisfy: `${attr.kernel.name} = linux`."""

    l_target: str = ""
    r_target: str = ""
    operand: str = ""


class Affinity(Record, frozen=True, kw_only=True):
    """A preference for nodes that match; with a negative weight, against them."""

    l_target: str = ""
    r_target: str = ""
    operand: str = ""
    weight: int = 50


class SpreadTarget(Record, frozen=True, kw_only=True):
    """How many percent of a group should run where an attribute has a value."""

    value: str = ""
    percent: int = 0


class Spread(Record, frozen=True, kw_only=True):
    """Spreads a group's allocations over the values of a node attribute."""

    attribute: str = ""
    weight: int = 50
    spread_target: tuple[SpreadTarget, ...] | None = None


class VolumeRequest(Record, frozen=True, kw_only=True):
    """A directory of the node that a group needs."""

    name: str = ""
    type: str = ""
    source: str = ""
    read_only: bool = False
    access_mode: Annotated[str, ALWAYS_EMPTY] = ""
    attachment_mode: Annotated[str, ALWAYS_EMPTY] = ""
    mount_options: Annotated[Opaque, ALWAYS_EMPTY] = None
    per_alloc: Annotated[bool, Since(5, is_optional=True)] = False
    sticky: Annotated[Opaque, Since(7)] = msgspec.UNSET


class ConsulOfGroup(Record, frozen=True, kw_only=True):
    """The Consul namespace of a group's services."""

    namespace: str = ""


class DeviceRequest(Record, frozen=True, kw_only=True):
    """Devices that a task needs."""

    name: str = ""
    count: int = 1
    constraints: tuple[Constraint, ...] | None = None
    affinities: tuple[Affinity, ...] | None = None


class Resources(Record, frozen=True, kw_only=True):
    """What a task needs: CPU in MHz or in whole `cores`, memory in MiB.

    A task that asks for `cores` alone is stored with the default `cpu`, and shown with none.
    """

    cpu: int = msgspec.field(name="CPU", default=0)
    memory_mb: int = 0
    disk_mb: int = 0
    iops: int = 0
    networks: list[NetworkResource] | None = None
    devices: tuple[DeviceRequest, ...] | None = None
    cores: Annotated[int, Since(4)] = 0
    memory_max_mb: Annotated[int, Since(4)] = 0


# How it is updated, moved, restarted and replaced


class UpdateStrategy(Record, frozen=True, kw_only=True):
    """How a new version takes the place of the old one."""

    stagger: int = 0
    max_parallel: int = 0
    health_check: str = ""
    min_healthy_time: int = 0
    healthy_deadline: int = 0
    progress_deadline: int = 0
    auto_revert: bool = False
    auto_promote: bool = False
    canary: int = 0
    explicit_pace: Annotated[bool | msgspec.UnsetType, Since(8, is_optional=True)] = (
        msgspec.UNSET
    )
    """True if a system job's `stagger` and `min_healthy_time` apply even at their defaults."""


DEFAULT_UPDATE: Final = UpdateStrategy(
    stagger=30 * 10**9,
    max_parallel=1,
    health_check="checks",
    min_healthy_time=10 * 10**9,
    healthy_deadline=5 * 60 * 10**9,
    progress_deadline=10 * 60 * 10**9,
)
"""Nomad's defaults for an `update` block."""


class MigrateStrategy(Record, frozen=True, kw_only=True):
    """How a drain moves a group: how many at once, and when a new one counts as healthy."""

    max_parallel: int = 0
    health_check: str = ""
    min_healthy_time: int = 0
    healthy_deadline: int = 0
    start_first: Annotated[bool | msgspec.UnsetType, Since(7)] = msgspec.UNSET


class RestartPolicy(Record, frozen=True, kw_only=True):
    """How often the agent restarts a failed task on the same node."""

    attempts: int = 0
    interval: int = 0
    delay: int = 0
    mode: str = ""
    render_templates: Annotated[bool, Since(4)] = False


class ReschedulePolicy(Record, frozen=True, kw_only=True):
    """How often, and how soon, a failed allocation is replaced on another node."""

    attempts: int = 0
    interval: int = 0
    delay: int = 0
    delay_function: str = ""
    max_delay: int = 0
    unlimited: bool = False


class EphemeralDisk(Record, frozen=True, kw_only=True):
    """The disk that the tasks of an allocation share."""

    sticky: bool = False
    size_mb: int = 0
    migrate: bool = False


class LogConfig(Record, frozen=True, kw_only=True):
    """How much of a task's output is kept."""

    max_files: int = 0
    max_file_size_mb: int = 0
    disabled: Annotated[bool, Since(4)] = False


PRESTART: Final = "prestart"
POSTSTART: Final = "poststart"
POSTSTOP: Final = "poststop"


class Lifecycle(Record, frozen=True, kw_only=True):
    """When a task starts, relative to the main tasks; a `sidecar` runs as long as they do."""

    hook: str = ""
    sidecar: bool = False


class Identity(Record, frozen=True, kw_only=True):
    """Where a task wants its token: in `NOMAD_TOKEN`, or in `secrets/nomad_token`."""

    env: bool = False
    file: bool = False


class JobAction(Record, frozen=True, kw_only=True):
    """A named command that users can run in a task."""

    name: str = ""
    command: str = ""
    args: tuple[str, ...] | None = None


class TaskSecret(Record, frozen=True, kw_only=True):
    """A variable whose items the agent fills in for `${secret.NAME.KEY}`; it holds no value."""

    name: str = ""
    provider: str = ""
    path: str = ""
    config: Opaque = None

    @property
    def named_namespace(self) -> str:
        """Return the namespace in `config`, or `""`."""
        named = self.config.get("namespace") if isinstance(self.config, dict) else None
        return str(named or "")


BEST_SCORE: Final = "best_score"
LONGEST_RUNNING: Final = "longest_running"
KEEP_ORIGINAL: Final = "keep_original"
KEEP_REPLACEMENT: Final = "keep_replacement"


class Disconnect(Record, frozen=True, kw_only=True):
    """What becomes of a group's allocations when their node misses its heartbeats.

    They are `unknown` for `lost_after`, and meanwhile replaced if `replace`. `reconcile`
    says which of the two stays when the node comes back.
    """

    lost_after: int = 0
    replace: bool = True
    reconcile: str = BEST_SCORE
    stop_on_client_after: int | None = None


SCALING_OF_SERVERS: Final = ("ID", "Target", "CreateIndex", "ModifyIndex")
"""The keys of a scaling block that the servers set."""


class Scaling(Record, frozen=True, kw_only=True):
    """The bounds of a group's count, and a `policy` that only autoscalers read.

    The id, the target and the indexes are set by the servers.
    """

    id: str = ""
    type: str = "horizontal"
    target: dict[str, str] | None = None
    policy: Opaque = None
    min: int = 0
    max: int = 0
    enabled: bool = True
    create_index: int = 0
    modify_index: int = 0


# The job


SIMULATED_FAILURE: Final = "simulated_failure"
"""A key of a task's `meta`: on a simulated node the task fails, with the value as its stderr."""


class Task(Record, frozen=True, kw_only=True):
    """One program, container or whatever a driver runs.

    `restart_policy` is `None` where it is the same as the group's.
    """

    name: str = ""
    driver: str = ""
    user: str = ""
    config: Opaque = None
    env: dict[str, str] | None = None
    services: Opaque = None
    vault: Opaque = None
    templates: Opaque = None
    constraints: tuple[Constraint, ...] | None = None
    affinities: tuple[Affinity, ...] | None = None
    resources: Resources = Resources()
    dispatch_payload: Opaque = None
    meta: dict[str, str] | None = None
    kill_timeout: int = 0
    log_config: LogConfig = LogConfig()
    artifacts: Opaque = None
    leader: bool = False
    shutdown_delay: int = 0
    volume_mounts: Opaque = None
    kill_signal: str = ""
    kind: str = ""
    restart_policy: Annotated[RestartPolicy | None, Since(4)] = None
    lifecycle: Annotated[Lifecycle | None, Since(4)] = None
    identity: Annotated[Identity | None, Since(4)] = None
    csi_plugin_config: Annotated[Opaque, Since(5, is_optional=True)] = msgspec.field(
        name="CSIPluginConfig", default=None
    )
    """Stored only so that it can be read back; it is never sent to an agent."""
    scaling_policies: Annotated[Opaque, ALWAYS_EMPTY] = None
    actions: Annotated[
        tuple[JobAction, ...] | msgspec.UnsetType, Since(7, is_optional=True)
    ] = msgspec.UNSET
    secrets: Annotated[tuple[TaskSecret, ...] | msgspec.UnsetType, Since(7)] = (
        msgspec.UNSET
    )
    identities: Annotated[Opaque, Since(7)] = msgspec.UNSET
    schedule: Annotated[Opaque, Since(7)] = msgspec.UNSET


class TaskGroup(Record, frozen=True, kw_only=True):
    """Tasks that are placed together on one node, `count` times."""

    name: str = ""
    count: int = 1
    update: UpdateStrategy | None = None
    migrate: MigrateStrategy | None = None
    constraints: tuple[Constraint, ...] | None = None
    restart_policy: RestartPolicy | None = None
    tasks: tuple[Task, ...] = ()
    ephemeral_disk: EphemeralDisk = EphemeralDisk()
    meta: dict[str, str] | None = None
    reschedule_policy: ReschedulePolicy | None = None
    affinities: tuple[Affinity, ...] | None = None
    spreads: tuple[Spread, ...] | None = None
    networks: list[NetworkResource] | None = None
    services: Opaque = None
    volumes: dict[str, VolumeRequest] | None = None
    shutdown_delay: int | None = None
    scaling: Annotated[Scaling | None, Since(4)] = None
    max_client_disconnect: Annotated[int | None, Since(4)] = None
    stop_after_client_disconnect: Annotated[int | None, Since(4)] = None
    disconnect: Annotated[Disconnect | None, Since(4)] = None
    consul: Annotated[ConsulOfGroup, ALWAYS_EMPTY] = ConsulOfGroup()
    max_run_duration: Annotated[int | msgspec.UnsetType, Since(7)] = msgspec.UNSET

    @property
    def has_disconnect(self) -> bool:
        """Say whether the group has a `disconnect` block, or one of Nomad 1.6's fields for it."""
        older = self.max_client_disconnect, self.stop_after_client_disconnect
        return self.disconnect is not None or older != (None, None)

    @property
    def on_disconnect(self) -> Disconnect:
        """Return the `disconnect` block, or what the two fields of Nomad 1.6 amount to."""
        return self.disconnect or Disconnect(
            lost_after=self.max_client_disconnect or 0,
            stop_on_client_after=self.stop_after_client_disconnect,
        )


class JobLink(Record, frozen=True, kw_only=True):
    """A link on a job's page."""

    label: str = ""
    url: str = msgspec.field(name="URL", default="")


class JobUi(Record, frozen=True, kw_only=True):
    """What a job's author wants its page to show."""

    description: str = ""
    links: tuple[JobLink, ...] | None = None


SERVER_FIELDS: Final = {
    "status": JobStatus.PENDING,
    "status_description": "",
    "stable": False,
    "version": 0,
    "submit_time": 0,
    "create_index": 0,
    "modify_index": 0,
    "job_modify_index": 0,
    "explicit_update": msgspec.UNSET,
}
"""The job's fields that the servers set, with the values they are reset to for a comparison."""


class Job(Record, frozen=True, kw_only=True):
    """One version of a job.

    `submit_time` is in ns, and `job_modify_index` moves only with the specification. A job
    sent without `node_pool` gets `default`; the field's own default is for jobs stored
    before there were pools.
    """

    id: str = ""
    namespace: str = DEFAULT_NAMESPACE
    type: JobType = JobType.SERVICE
    priority: int = 50
    datacenters: tuple[str, ...] = ()
    stop: bool = False
    create_index: int = 0
    modify_index: int = 0
    job_modify_index: int = 0
    region: str = "global"
    parent_id: str = ""
    name: str = ""
    all_at_once: bool = False
    constraints: tuple[Constraint, ...] | None = None
    affinities: tuple[Affinity, ...] | None = None
    spreads: tuple[Spread, ...] | None = None
    task_groups: tuple[TaskGroup, ...] = ()
    update: UpdateStrategy = UpdateStrategy()
    periodic: Periodic | None = None
    parameterized_job: Parameterized | None = None
    dispatched: bool = False
    payload: str | None = None
    meta: dict[str, str] | None = None
    consul_token: str = ""
    vault_token: str = ""
    status: JobStatus = JobStatus.PENDING
    status_description: str = ""
    stable: bool = False
    version: int = 0
    submit_time: int = 0
    node_pool: str = ALL_POOLS
    explicit_update: Annotated[bool | msgspec.UnsetType, Since(4, is_optional=True)] = (
        msgspec.UNSET
    )
    """True if its author wrote an `update` block that equals the default one."""
    dispatch_idempotency_token: Annotated[str, Since(5)] = ""
    consul_namespace: Annotated[str, ALWAYS_EMPTY] = ""
    vault_namespace: Annotated[str, ALWAYS_EMPTY] = ""
    multiregion: Annotated[Opaque, Since(5, is_optional=True)] = None
    nomad_token_id: Annotated[str, ALWAYS_EMPTY] = ""
    ui: Annotated[JobUi | msgspec.UnsetType, Since(7, is_optional=True)] = (
        msgspec.field(name="UI", default=msgspec.UNSET)
    )
    strict: Annotated[bool | msgspec.UnsetType, Since(13, is_optional=True)] = (
        msgspec.UNSET
    )
    """True if this version runs as written, or not at all. The API does not show the field.

    It is unset in a version that was stored before state version 13 or imported from Nomad, and in
    the copies that a scaling, a revert or a launch makes of that version. Such a version is placed
    even where a part of it is ignored, and its secrets come from the namespace `default`.
    """

    def namespace_of(self, secret: TaskSecret) -> str:
        """Return the namespace of the variable that a `secret` block of this job reads."""
        usual = self.namespace if self.strict else DEFAULT_NAMESPACE
        return secret.named_namespace or usual

    @property
    def key(self) -> JobKey:
        return JobKey((self.namespace, self.id))

    @property
    def is_parameterized(self) -> bool:
        """Say whether the job can be dispatched; its children have the block too, but cannot be."""
        return self.parameterized_job is not None and not self.dispatched

    @property
    def is_parent(self) -> bool:
        """Say whether it is a template: only its children are evaluated and run."""
        return self.periodic is not None or self.is_parameterized

    @property
    def launches(self) -> bool:
        """Say whether it is a periodic job whose children are due by the clock."""
        is_enabled = self.periodic is not None and self.periodic.enabled
        return is_enabled and not (self.stop or self.is_parameterized)

    @property
    def parent_key(self) -> JobKey | None:
        """Return the key of the job that it is a child of. See also `acl.job_paths`."""
        parent = self.parent_id
        is_child = parent and self.id.startswith(
            (parent + PERIODIC_INFIX, parent + DISPATCH_INFIX)
        )
        return JobKey((self.namespace, parent)) if is_child else None

    @property
    def submit_index(self) -> int:
        """Return `job_modify_index`, capped so that it is comparable with other records' indexes.

        A restore from a longer log caps the other indexes, but not `job_modify_index`. So the
        result may equal the index of a record that is really older or newer: see
        `was_submitted_by`.
        """
        return min(self.job_modify_index, self.modify_index)

    def was_submitted_by(self, index: int, at_ns: int) -> bool:
        """Say whether this stored version is no newer than a write of that index and time."""
        if self.job_modify_index > self.modify_index:
            return self.submit_time <= at_ns  # its index is that of a longer log
        return self.job_modify_index <= index

    def is_for(self, node: Node) -> bool:
        """Say whether the node is in the job's pool, and in one of its datacenters."""
        return self.is_in_pool_of(node) and (
            node.datacenter in self.datacenters
            or _matches_pattern(node.datacenter, self.datacenters)
        )

    def is_in_pool_of(self, node: Node) -> bool:
        """Say whether the job may run in this node's pool."""
        return self.node_pool in (ALL_POOLS, node.node_pool)

    def is_wanted_on(self, node: Node) -> bool:
        """Say whether it is a system job that the node has to run."""
        return self.type.is_daemon and not self.stop and self.is_for(node)

    def group(self, name: str) -> TaskGroup | None:
        return next((group for group in self.task_groups if group.name == name), None)


@lru_cache(maxsize=DATACENTERS_KNOWN_MAX)
def _matches_pattern(datacenter: str, patterns: tuple[str, ...]) -> bool:
    return any(Glob(one).matches(datacenter) for one in patterns if "*" in one)


class JobVersionKey(msgspec.Struct, frozen=True, gc=False, array_like=True, order=True):
    """A job version; `create_index` tells a purged job from a new one with its id."""

    namespace: str
    job_id: str
    create_index: int
    version: int

    @property
    def job_key(self) -> JobKey:
        return JobKey((self.namespace, self.job_id))


def version_key(job: Job) -> JobVersionKey:
    return JobVersionKey(job.namespace, job.id, job.create_index, job.version)


class JobSource(Record, frozen=True, kw_only=True):
    """The file and the variables that a job version was written as.

    People put passwords into variables, so the texts are secrets to everything but a read.
    """

    format: str
    source: Secret
    variables: Secret
    variable_flags: dict[str, Secret]


# Job summaries


class GroupSummary(Record, frozen=True, kw_only=True):
    """How many allocations of a group are in which state, and how many are still wanted."""

    queued: int = 0
    complete: int = 0
    failed: int = 0
    running: int = 0
    starting: int = 0
    lost: int = 0
    unknown: Annotated[int, Since(4)] = 0


class ChildrenSummary(Record, frozen=True, kw_only=True):
    """A periodic or parameterized job's children by status; removed ones count as dead."""

    pending: int = 0
    running: int = 0
    dead: int = 0


class JobSummary(Record, frozen=True, kw_only=True):
    """A job's allocation counts by group. `complete` and `failed` never decrease."""

    job_id: str = ""
    namespace: str = DEFAULT_NAMESPACE
    summary: dict[str, GroupSummary] = msgspec.field(default_factory=dict)
    children: ChildrenSummary = ChildrenSummary()
    create_index: int = 0
    modify_index: int = 0
