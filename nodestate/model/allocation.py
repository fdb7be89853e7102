"""An allocation: a task group of a job, placed on a node.

The record does not contain the job. `version_key` names the job version that it runs, and
the state keeps that version as long as the allocation exists (`State.job_of`).
"""

from collections.abc import Callable, Iterable, Mapping
from enum import Enum, StrEnum, auto
from typing import Annotated, Final, NamedTuple, Protocol

import msgspec

from nodestate.model.job import (
    POSTSTOP,
    PRESTART,
    JobKey,
    JobType,
    JobVersionKey,
    Lifecycle,
    Opaque,
    ReschedulePolicy,
    TaskGroup,
)
from nodestate.model.node import (
    CpuResources,
    DNSConfig,
    LegacyResources,
    MemoryResources,
    NetworkResource,
    Node,
    NodeKey,
    Record,
)
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.model.versions import Since

PENDING: Final = "pending"
RUNNING: Final = "running"
COMPLETE: Final = "complete"
FAILED: Final = "failed"
LOST: Final = "lost"
CLIENT_STATUSES: Final = (PENDING, RUNNING, COMPLETE, FAILED, LOST)
CLIENT_TERMINAL: Final = frozenset({COMPLETE, FAILED, LOST})
UNKNOWN: Final = "unknown"
"""An allocation's client status while its node is disconnected; only servers set this status."""

RUN: Final = "run"
STOP: Final = "stop"
EVICT: Final = "evict"
SERVER_TERMINAL: Final = frozenset({STOP, EVICT})

TIMED_OUT: Final = "allocation exceeded max_run_duration"
"""The client description, and task event text, of work that was killed at its time limit.

Such an allocation is `complete`, although its work is not done.
"""
CUT_SHORT: Final = "Tasks were killed before their work was done"
"""The client description of batch work that was reported `complete`, and stored as `failed`."""
AWAITS_NODE: Final = "Its node has shut down, and is awaited until"
"""The client description of work that waits to restart on its shut-down node; a time follows."""

TASK_EVENTS_MAX: Final = 10
"""How many lines of a task's history are kept, the newest ones."""
TASK_CUT_OFF: Final = "No server was reached for stop_after_client_disconnect"
TASK_LOST: Final = "The allocation was lost before the task was done"
"""With these two messages our agent fails healthy tasks, so that the servers replace the tasks."""
STARTS_EMPTY: Final = "Starting with an empty disk: "
"""How our agent's task event begins if a `migrate` disk cannot come; the reason follows."""
MAY_LACK_WRITES: Final = "The disk may lack the last writes: "
"""How that event begins if a lost predecessor may have run on a copy of the disk."""
FAILED_CHECK: Final = "healthcheck: "
"""How the reason of a restart by `check_restart` begins."""
_ON_PURPOSE: Final = frozenset({"Killing", "Restart Signaled"})
_NOT_STARTED: Final = frozenset(
    {"Driver Failure", "Setup Failure", "Failed Validation", "Failed Artifact Download"}
)

InstanceName = tuple[str, str, str, str]


# Why the servers stop an allocation


class StopReason(StrEnum):
    """The texts of `desired_description`. They are stored and rules read them: never reword one.

    Records hold the plain text, `str(reason)`, as they do when they are loaded. An imported
    allocation may have any other text.
    """

    NOT_STOPPED = ""
    NOT_NEEDED = "alloc not needed due to job update"
    UPDATING = "alloc is being updated due to job update"
    RESCHEDULED = "alloc was rescheduled because it failed"
    MIGRATING = "alloc is being migrated"
    NODE_DOWN = "alloc is lost since its node is down"
    NODE_TAINTED = "alloc not needed as node is tainted"
    DRAIN_CANCELLED = "alloc not needed as the drain was cancelled"
    DONE_MEANWHILE = "alloc not needed as its predecessor has finished the work"
    RECONNECTED = "alloc not needed due to disconnected client reconnect"
    FOREIGN_AGENT = "alloc is lost since its node's agent comes from another cluster"
    HOLD_ENDED = "alloc not needed as the hold of its node rule has ended"


class _Wanted(NamedTuple):
    """The consequences of a stop reason for an ended allocation; all false for an unknown text."""

    instance: bool
    """A paused, failed or canary deployment places a replacement for the allocation."""
    link: bool
    """A replacement that had to wait for room names the allocation as its predecessor.

    That is how it inherits a sticky disk, so garbage collection keeps the record meanwhile.
    """
    work: bool
    """Batch work that the stop has killed counts as failed, not as complete."""


_STILL_WANTED: Final = {
    # A move, or the loss of the node, changes only where the job runs.
    StopReason.MIGRATING:       _Wanted(instance=True,  link=True,  work=True),
    StopReason.NODE_DOWN:       _Wanted(instance=True,  link=True,  work=True),
    # The allocation has ended by itself, and the reconciler finds it as a predecessor by its
    # client status. A stop that a restore has undone leaves this text too; the work that such a
    # stop has killed has its own rule (`failed_if_cut_short`).
    StopReason.NOT_STOPPED:     _Wanted(instance=True,  link=False, work=False),
    # The cancelled copy never took over, so it is no predecessor. Garbage collection keeps it
    # for a deployment, and old logs must be replayed alike.
    StopReason.DRAIN_CANCELLED: _Wanted(instance=True,  link=False, work=False),
    # Only system and sysbatch jobs have this reason. They are placed, and find their
    # predecessors, node by node. Garbage collection has its own rule for a system job's
    # deployment (`_awaits_repair`).
    StopReason.NODE_TAINTED:    _Wanted(instance=False, link=False, work=True),
    # The job may well want this instance. But a paused, failed or canary deployment leaves it
    # missing. Stored entries are replayed by this rule.
    StopReason.FOREIGN_AGENT:   _Wanted(instance=False, link=False, work=False),
    # The instance is no longer wanted, or another allocation takes its place.
    StopReason.NOT_NEEDED:      _Wanted(instance=False, link=False, work=False),
    StopReason.UPDATING:        _Wanted(instance=False, link=False, work=False),
    StopReason.RESCHEDULED:     _Wanted(instance=False, link=False, work=False),
    StopReason.DONE_MEANWHILE:  _Wanted(instance=False, link=False, work=False),
    StopReason.RECONNECTED:     _Wanted(instance=False, link=False, work=False),
    StopReason.HOLD_ENDED:      _Wanted(instance=False, link=False, work=False),
}  # fmt: skip
_INSTANCE_WANTED: Final = {
    reason for reason, row in _STILL_WANTED.items() if row.instance
}
_GIVEN_WAY: Final = {StopReason.DRAIN_CANCELLED, StopReason.RECONNECTED}
_LINK_WANTED: Final = {reason for reason, row in _STILL_WANTED.items() if row.link}
_WORK_WANTED: Final = {reason for reason, row in _STILL_WANTED.items() if row.work}


# Allocated resources


InstanceKey = tuple[str, str, str, str]
"""An instance of a device on its node: vendor, type, model and id."""
InstanceId = tuple[str, str]
"""The type and id of an instance, which stay when its vendor or model is renamed."""


class AllocatedDevice(Record, frozen=True, kw_only=True):
    """The instances of one kind of device that are allocated to a task, for its exclusive use."""

    device_ids: tuple[str, ...] | None = msgspec.field(name="DeviceIDs", default=None)
    name: str = ""
    type: str = ""
    vendor: str = ""


class AllocatedTask(Record, frozen=True, kw_only=True):
    """The resources allocated to one task, with the chosen ports."""

    cpu: CpuResources = CpuResources()
    memory: MemoryResources = MemoryResources()
    networks: list[NetworkResource] | None = None
    devices: Opaque = None
    """The task's devices; read them with `devices_of`.

    The field is untyped, because a stored allocation may have an unchecked value from an import.
    """


def devices_of(task: AllocatedTask) -> list[AllocatedDevice]:
    """Return a task's devices; none if what an import has stored cannot be read."""
    try:
        return msgspec.convert(task.devices or [], list[AllocatedDevice])
    except msgspec.ValidationError:
        return []


def instances_of(task: AllocatedTask) -> tuple[InstanceKey, ...]:
    return tuple(
        (one.vendor, one.type, one.name, id_)
        for one in devices_of(task)
        for id_ in one.device_ids or ()
    )


def instance_id(key: InstanceKey) -> InstanceId:
    _, type_, _, id_ = key
    return type_, id_


def held_instances(node: Node, keys: Iterable[InstanceKey]) -> set[InstanceId]:
    """Return the ids of the node's device instances that are taken, given the allocated `keys`.

    A device type that the node no longer has may have been renamed. An instance of such a type
    therefore counts as taken under each of the node's types.
    """
    devices = node.node_resources.devices if node.node_resources else None
    types = {device.type for device in devices or ()}
    return {
        (held_type, id_)
        for type_, id_ in map(instance_id, keys)
        for held_type in ((type_,) if type_ in types else types)
    }


def stored_devices(devices: list[AllocatedDevice] | None) -> Opaque:
    """Return the devices for `AllocatedTask.devices`, in the untyped form that the log yields."""
    return msgspec.json.decode(msgspec.json.encode(devices)) if devices else None


class AllocatedPort(Record, frozen=True, kw_only=True):
    """A port of the group's network, and the address of the node that it is on."""

    label: str = ""
    value: int = 0
    to: int = 0
    host_ip: str = ""


class AllocatedShared(Record, frozen=True, kw_only=True):
    """Resources that the tasks share. `ports` repeats those of `networks`, with IPs."""

    networks: list[NetworkResource] | None = None
    disk_mb: int = 0
    ports: Annotated[tuple[AllocatedPort, ...] | None, Since(4)] = None


class AllocatedResources(Record, frozen=True, kw_only=True):
    """The resources of an allocation: those of each task, and the shared ones."""

    tasks: dict[str, AllocatedTask] = msgspec.field(default_factory=dict)
    shared: AllocatedShared = AllocatedShared()
    task_lifecycles: Annotated[dict[str, Lifecycle | None] | None, Since(4)] = None


# Metrics of the search for a node


class NodeScore(Record, frozen=True, kw_only=True):
    """The scores of one node, and their mean."""

    node_id: str = ""
    scores: dict[str, float] = msgspec.field(default_factory=dict)
    norm_score: float = 0.0


MISSING_DRIVERS: Final = "missing drivers"
DISK_CANNOT_FOLLOW: Final = "agent cannot receive the disk of `migrate`"
"""This and `MISSING_DRIVERS` are keys of `AllocMetric.constraint_filtered`."""


class AllocMetric(Record, frozen=True, kw_only=True):
    """Metrics of the search for a node; `allocation_time` is in ns."""

    nodes_evaluated: int = 0
    nodes_filtered: int = 0
    nodes_available: dict[str, int] | None = None
    class_filtered: dict[str, int] | None = None
    constraint_filtered: dict[str, int] | None = None
    nodes_exhausted: int = 0
    class_exhausted: dict[str, int] | None = None
    dimension_exhausted: dict[str, int] | None = None
    quota_exhausted: list[str] | None = None
    scores: dict[str, float] | None = None
    score_meta_data: tuple[NodeScore, ...] | None = None
    allocation_time: int = 0
    coalesced_failures: int = 0
    nodes_in_pool: Annotated[int | msgspec.UnsetType, Since(4)] = msgspec.UNSET
    """The ready nodes in the job's pool and datacenters; unset before state version 4."""
    resources_exhausted: Annotated[
        dict[str, LegacyResources] | msgspec.UnsetType, Since(5)
    ] = msgspec.UNSET
    """For each task, the total CPU and memory that the group's failed placements lacked."""

    @property
    def is_ruled_out(self) -> bool:
        """Say whether a failed search filtered all its nodes, so that room would not help."""
        return self.nodes_filtered > 0 and not self.nodes_exhausted


# Reported by its agent


class TaskEvent(Record, frozen=True, kw_only=True):
    """One line of a task's history; `time` is in ns."""

    type: str = ""
    time: int = 0
    display_message: str = ""
    details: dict[str, str] | None = None
    fails_task: bool = False
    restart_reason: str = ""
    setup_error: str = ""
    driver_error: str = ""
    driver_message: str = ""
    exit_code: int = 0
    signal: int = 0
    message: str = ""
    kill_timeout: int = 0
    kill_error: str = ""
    kill_reason: str = ""
    start_delay: int = 0
    download_error: str = ""
    validation_error: str = ""
    disk_limit: int = 0
    failed_sibling: str = ""
    vault_error: str = ""
    task_signal_reason: str = ""
    task_signal: str = ""
    generic_source: str = ""

    @property
    def cause(self) -> str:
        """Return the cause of the failure that this event reports, in one line."""
        if self.type == "Terminated":
            signal = f"signal {self.signal}" if self.signal else ""
            notes = ", ".join(filter(None, (signal, " ".join(self.message.split()))))
            return f"exited with code {self.exit_code}" + (notes and f" ({notes})")
        return " ".join((self.display_message or self.message or self.type).split())


class TaskState(Record, frozen=True, kw_only=True):
    """The state of one task: `pending`, `running` or `dead`."""

    state: str = PENDING
    failed: bool = False
    restarts: int = 0
    last_restart: Timestamp = NO_TIME
    started_at: Timestamp = NO_TIME
    finished_at: Timestamp = NO_TIME
    events: tuple[TaskEvent, ...] | None = None

    @property
    def is_successful(self) -> bool:
        return self.state == "dead" and not self.failed

    @property
    def failure(self) -> TaskEvent | None:
        """Return the latest event that says why the task failed or had to be restarted."""
        events, has_failed = self.events or (), self.failed or self.restarts > 0
        for number, event in reversed([*enumerate(events)]):
            if event.type == "Terminated":
                is_on_purpose = number and events[number - 1].type in _ON_PURPOSE
                if (event.exit_code or has_failed) and not is_on_purpose:
                    return event
            elif (
                event.type in _NOT_STARTED
                or event.restart_reason.startswith(FAILED_CHECK)
                or (event.fails_task and event.type != "Not Restarting")
            ):
                return event
        return None


TASK_KILLED: Final = "Killed"
"""The type of the task event that follows a kill."""
_RUN_EVENT_TYPES: Final = frozenset(
    {"Started", "Terminated", "Restarting", TASK_KILLED}
)


def needed_tasks(group: TaskGroup | None) -> list[str]:
    """Return the names of the tasks that do the work: the leader task, or else all main tasks."""
    if group is None:
        return []
    leaders = [task.name for task in group.tasks if task.leader]
    return leaders or [task.name for task in group.tasks if not task.lifecycle]


def have_succeeded(
    group: TaskGroup | None, states: Mapping[str, TaskState] | None
) -> bool:
    """Say whether the tasks that do the work have ended by themselves with exit code 0.

    If the group is unknown, all tasks count.
    """
    if not states:
        return False
    tasks = [states.get(name) for name in needed_tasks(group) or states]
    return all(x and x.is_successful and not has_work_left(x) for x in tasks)


def has_work_left(task: TaskState) -> bool:
    """Say whether the task's events show that its work is unfinished; false without events.

    The work is finished only if the task's last run exited by itself with code 0.
    """
    if not task.events:
        return False
    last = next((x for x in reversed(task.events) if x.type in _RUN_EVENT_TYPES), None)
    return last is None or last.type != "Terminated" or last.exit_code != 0


def failing_task(states: dict[str, TaskState] | None) -> tuple[str, TaskEvent] | None:
    """Return a task that has failed or waits for its restart, and the event that says why."""
    failures = [
        (name, event)
        for name, state in sorted((states or {}).items())
        if (state.failed or state.state == PENDING) and (event := state.failure)
    ]
    return min(
        failures, key=lambda one: one[1].type == "Sibling Task Failed", default=None
    )


def failure_text(states: dict[str, TaskState] | None) -> str:
    """Name a task that has failed or waits for its restart, and why; "" if there is none."""
    found = failing_task(states)
    return f'task "{found[0]}": {found[1].cause}' if found else ""


class Standing(StrEnum):
    """The state of an allocation's checks.

    `RECOVERING` checks pass, but have not yet passed for `min_healthy_time`.
    """

    FAILING = "failing"
    RECOVERING = "recovering"
    PASSING = "passing"


class DeploymentStatus(Record, frozen=True, kw_only=True):
    """The first verdict on an allocation's health, and its `Checks` if they later disagreed."""

    healthy: bool | None = None
    timestamp: Timestamp = NO_TIME
    canary: bool = False
    modify_index: int = 0
    checks: Annotated[str | msgspec.UnsetType, Since(8, is_optional=True)] = (
        msgspec.UNSET
    )


class Health(Enum):
    """An allocation's current health. It is derived by `present_health`, and never stored.

    It does not say whether the allocation still runs: one that is complete or lost keeps its
    last health. Deployments go by the first verdict instead, which later checks do not change.
    """

    UNJUDGED = auto()
    """There is no verdict yet, or an in-place update has reset it."""
    HEALTHY = auto()
    """Its checks pass, or its verdict was healthy and no check has been reported since."""
    RECOVERING = auto()
    """Its checks pass, but not yet for `min_healthy_time`."""
    FAILING = auto()
    """It has been up before, and its checks fail now."""
    NEVER_HEALTHY = auto()
    """Its verdict was unhealthy, and its checks have not passed since."""
    TASKS_FAILED = auto()
    """Its client status is `failed`, whatever the verdict and the checks were."""
    UNRECOGNIZED = auto()
    """`Checks` is no `Standing` of this release. It counts neither as healthy nor as failing."""


NOT_WORKING: Final = (Health.FAILING, Health.NEVER_HEALTHY, Health.TASKS_FAILED)
"""The allocation is known not to work now, so stopping it takes nothing down."""


class _Reported(Protocol):
    """The agent-reported fields that a stored allocation, a report and an API answer share."""

    @property
    def client_status(self) -> str: ...
    @property
    def client_description(self) -> str: ...
    @property
    def deployment_status(self) -> DeploymentStatus | None: ...


def has_timed_out(allocation: _Reported) -> bool:
    """Say whether the agent killed the allocation's tasks because `max_run_duration` was over."""
    return allocation.client_description == TIMED_OUT


def was_cut_short(allocation: _Reported) -> bool:
    """Say whether the allocation is batch work that has failed because a stop killed its tasks."""
    return allocation.client_description == CUT_SHORT


def awaits_reboot(allocation: _Reported) -> bool:
    """Say whether the allocation waits to start again when its shut-down node is back."""
    return allocation.client_description.startswith(AWAITS_NODE)


def present_health(allocation: _Reported) -> Health:
    """Return the allocation's health now.

    A failed allocation is `TASKS_FAILED`. Any other goes by its checks, or by its first verdict
    as long as no checks are reported.
    """
    if allocation.client_status == FAILED:
        return Health.TASKS_FAILED
    status = allocation.deployment_status
    if status is None:
        return Health.UNJUDGED
    if not status.checks:
        if status.healthy is None:
            return Health.UNJUDGED
        return Health.HEALTHY if status.healthy else Health.NEVER_HEALTHY
    if status.checks == Standing.PASSING:
        return Health.HEALTHY
    if status.checks == Standing.RECOVERING:
        return Health.RECOVERING
    return Health.FAILING if status.checks == Standing.FAILING else Health.UNRECOGNIZED


class NetworkStatus(Record, frozen=True, kw_only=True):
    """The allocation's own network namespace; all empty in host mode."""

    interface_name: str = ""
    address: str = ""
    dns: DNSConfig | None = None


# Set by the servers


class AllocState(Record, frozen=True, kw_only=True):
    """A change of the client status to or from `unknown`. `field` 0 is Nomad's only one."""

    field: int = 0
    value: str = ""
    time: Timestamp = NO_TIME


class DesiredTransition(Record, frozen=True, kw_only=True):
    """Flags that ask the scheduler to migrate or reschedule an allocation."""

    migrate: bool | None = None
    reschedule: bool | None = None
    force_reschedule: bool | None = None
    no_shutdown_delay: Annotated[bool | None, Since(5)] = None
    """Tells the agent to skip the `shutdown_delay` of the group and its tasks."""
    start_first: Annotated[bool | msgspec.UnsetType, Since(7)] = msgspec.UNSET
    """With `migrate`: the allocation keeps running until its `next_allocation` is healthy."""
    needs_room: Annotated[bool | msgspec.UnsetType, Since(15)] = msgspec.UNSET
    """With `migrate`: the allocation keeps running until its replacement is placed."""


class RescheduleEvent(Record, frozen=True, kw_only=True):
    """One replacement of a failed allocation: its time (ns), predecessor and delay."""

    reschedule_time: int = 0
    prev_alloc_id: str = ""
    prev_node_id: str = ""
    delay: int = 0


class RescheduleTracker(Record, frozen=True, kw_only=True):
    """The replacements that led to an allocation, the oldest first."""

    events: tuple[RescheduleEvent, ...] = ()


class Wait(Record, frozen=True, kw_only=True):
    """A new allocation's wait for the end of an earlier allocation of the same instance."""

    alloc_id: str = ""
    node_name: str = ""
    limit: int | None = None
    """The longest wait in ns, from when the agent reads it; 0 ends the wait, `None` is no limit."""

    @property
    def text(self) -> str:
        return f"Waiting for allocation {self.alloc_id[:8]} on {self.node_name} to stop"


class Allocation(Record, frozen=True, kw_only=True):
    """A task group placed on a node. Times are in ns; ids are lower-case UUIDs.

    `job_modify_index` is the `job_modify_index` of the version that it runs.
    """

    id: str = ""
    namespace: str = "default"
    job_id: str = ""
    job_type: JobType = JobType.SERVICE
    job_priority: int = 50
    node_key: NodeKey = NodeKey("")
    desired_status: str = RUN
    client_status: str = PENDING
    create_index: int = 0
    modify_index: int = 0
    eval_id: str = ""
    name: str = ""
    node_id: str = ""
    node_name: str = ""
    task_group: str = ""
    job_create_index: int = 0
    job_version: int = 0
    job_modify_index: int = 0
    allocated_resources: AllocatedResources = AllocatedResources()
    metrics: AllocMetric | None = None
    desired_description: str = ""
    desired_transition: DesiredTransition = DesiredTransition()
    client_description: str = ""
    task_states: dict[str, TaskState] | None = None
    previous_allocation: str = ""
    next_allocation: str = ""
    deployment_id: str = ""
    deployment_status: DeploymentStatus | None = None
    reschedule_tracker: RescheduleTracker | None = None
    followup_eval_id: str = ""
    preempted_allocations: tuple[str, ...] | None = None
    preempted_by_allocation: str = ""
    alloc_modify_index: int = 0
    create_time: int = 0
    modify_time: int = 0
    network_status: Annotated[NetworkStatus | None, Since(4)] = None
    alloc_states: Annotated[tuple[AllocState, ...] | None, Since(4)] = None
    was_healthy: Annotated[bool | msgspec.UnsetType, Since(4)] = msgspec.UNSET
    """Its last known health before an in-place update reset `deployment_status`."""
    has_reported_health: Annotated[bool, Since(5)] = False
    """Whether its agent has ever judged its health; servers and operators may judge too."""
    confirmed_restore: Annotated[int | msgspec.UnsetType, Since(5)] = msgspec.UNSET
    """The index of the last restore after which the agent has reported on this allocation.

    The index includes `State.agent_index_offset`, as all indexes that agents see do.
    """
    waits_for: Annotated[Wait | msgspec.UnsetType, Since(8)] = msgspec.UNSET

    @property
    def job_key(self) -> JobKey:
        return JobKey((self.namespace, self.job_id))

    @property
    def version_key(self) -> JobVersionKey:
        return JobVersionKey(
            self.namespace, self.job_id, self.job_create_index, self.job_version
        )

    @property
    def is_client_terminal(self) -> bool:
        """Say whether it is complete, failed or lost."""
        return self.client_status in CLIENT_TERMINAL

    @property
    def is_server_terminal(self) -> bool:
        """Say whether the servers have told it to stop; only `fsm.returns` undoes that."""
        return self.desired_status in SERVER_TERMINAL

    @property
    def is_terminal(self) -> bool:
        return self.is_server_terminal or self.is_client_terminal

    @property
    def is_stopping(self) -> bool:
        """Say whether it was told to stop, and its end has not been reported."""
        return self.is_server_terminal and not self.is_client_terminal

    def was_stopped_for(self, reason: StopReason) -> bool:
        return self.desired_description == reason

    @property
    def has_given_way(self) -> bool:
        """Say whether this allocation was stopped in favour of another with the same name.

        Such a record may be the newest with that name, but the other allocation runs the instance.
        """
        return self.desired_description in _GIVEN_WAY

    @property
    def is_instance_wanted(self) -> bool:
        """Say whether even a paused, failed or canary deployment replaces this allocation."""
        return self.desired_description in _INSTANCE_WANTED

    @property
    def is_work_wanted(self) -> bool:
        """Say whether it was stopped for a move or because of its node, so its work is wanted."""
        return self.desired_description in _WORK_WANTED

    @property
    def is_unreplaced(self) -> bool:
        """Say whether it was stopped for a move or lost, and has no successor yet."""
        return self.desired_description in _LINK_WANTED and not self.next_allocation

    @property
    def instance(self) -> InstanceName:
        """Return the name of the instance, which an allocation shares with its predecessors.

        A system or sysbatch job has one instance on each node, so the node is part of the name.
        """
        node_key = self.node_key if self.job_type.runs_on_every_node else ""
        return self.namespace, self.job_id, self.name, node_key

    @property
    def is_finished(self) -> bool:
        """Say whether it is client-terminal and, unless it is batch, server-terminal too."""
        if self.job_type.runs_to_completion:
            return self.is_client_terminal
        return self.is_client_terminal and self.desired_status in SERVER_TERMINAL

    @property
    def is_unknown(self) -> bool:
        """Say whether the allocation is `unknown` after a disconnect, and was not told to stop."""
        return self.client_status == UNKNOWN and not self.is_server_terminal

    @property
    def is_reconnected(self) -> bool:
        """Say whether the allocation was `unknown` earlier, and is now live and reported again."""
        return bool(self.alloc_states) and not (self.is_terminal or self.is_unknown)

    @property
    def is_migrating(self) -> bool:
        return self.desired_transition.migrate is True

    @property
    def is_outgoing(self) -> bool:
        """Say whether a drain keeps it running until its replacement is healthy."""
        return self.desired_transition.start_first is True and not self.is_terminal

    @property
    def needs_room(self) -> bool:
        """Say whether a drain keeps it running until its replacement is placed."""
        return self.desired_transition.needs_room is True and not self.is_terminal

    @property
    def outlasts_mark(self) -> bool:
        """Say whether it runs on though marked: a deadline marks it again, a cancel keeps it."""
        return self.is_outgoing or self.needs_room

    @property
    def checks(self) -> str:
        """Return the `Standing` of its checks; `""` if none is recorded, or if it has failed."""
        status = None if self.client_status == FAILED else self.deployment_status
        return (status.checks or "") if status else ""

    @property
    def is_healthy(self) -> bool:
        """Say whether its first verdict was healthy; `present_health` follows later checks."""
        return self.deployment_status is not None and (
            self.deployment_status.healthy is True
        )

    @property
    def is_successful(self) -> bool:
        """Say whether all its tasks have ended without failure."""
        states = self.task_states
        if not states:
            return self.client_status == COMPLETE
        return all(state.is_successful for state in states.values())

    @property
    def index(self) -> int:
        """Return the number in its name, `web.grp[3]`; -1 if there is none."""
        number = self.name.rpartition("[")[2].removesuffix("]")
        return int(number) if number.isascii() and number.isdigit() else -1


class ReportedAllocation(
    msgspec.Struct,
    frozen=True,
    gc=False,
    kw_only=True,
    omit_defaults=True,
):
    """The fields of an allocation that its agent may report."""

    id: str
    client_status: str
    client_description: str = ""
    task_states: dict[str, TaskState] | None = None
    deployment_status: DeploymentStatus | None = None
    network_status: Annotated[NetworkStatus | None, Since(4)] = None


# Totals, and the resource formats from before Nomad 0.9, which the API still shows


def total_cpu(resources: AllocatedResources) -> int:
    """Return the most that the tasks use at one time, in MHz."""
    return _peak(resources, lambda task: task.cpu.cpu_shares)


def total_memory_mb(resources: AllocatedResources) -> int:
    """Return the most that the tasks use at one time, in MiB."""
    return _peak(resources, lambda task: task.memory.memory_mb)


def _peak(resources: AllocatedResources, amount: Callable[[AllocatedTask], int]) -> int:
    """Return the largest sum of `amount` over the tasks that run at the same time.

    Prestart tasks end before the main tasks start, unless they are sidecars, and poststop tasks
    start after the main tasks. Unlike in Nomad 1.6, poststart tasks count: they run beside the main
    tasks.
    """
    lifecycles = resources.task_lifecycles or {}
    always = before = main = after = 0
    for name, task in resources.tasks.items():
        lifecycle = lifecycles.get(name)
        if lifecycle is None or lifecycle.hook not in (PRESTART, POSTSTOP):
            main += amount(task)
        elif lifecycle.hook == POSTSTOP:
            after += amount(task)
        elif lifecycle.sidecar:
            always += amount(task)
        else:
            before += amount(task)
    return always + max(before, main, after)


def all_networks(resources: AllocatedResources) -> tuple[NetworkResource, ...]:
    """Return the shared networks, then those of the tasks, sorted by their names."""
    networks = list(resources.shared.networks or ())
    for _, task in sorted(resources.tasks.items()):
        networks += task.networks or ()
    return tuple(networks)


def legacy_sum(resources: AllocatedResources) -> LegacyResources:
    """Return `Resources` of an allocation: all tasks, and what they share."""
    return LegacyResources(
        cpu=total_cpu(resources),
        memory_mb=total_memory_mb(resources),
        memory_max_mb=_peak(
            resources, lambda task: task.memory.memory_max_mb or task.memory.memory_mb
        ),
        disk_mb=resources.shared.disk_mb,
        networks=list(all_networks(resources)) or None,
    )


def legacy_shared(resources: AllocatedResources) -> LegacyResources:
    """Return `SharedResources` of an allocation."""
    shared = resources.shared
    return LegacyResources(disk_mb=shared.disk_mb, networks=shared.networks)


def legacy_tasks(resources: AllocatedResources) -> dict[str, LegacyResources]:
    """Return `TaskResources` of an allocation."""
    return {
        name: LegacyResources(
            cpu=task.cpu.cpu_shares,
            memory_mb=task.memory.memory_mb,
            memory_max_mb=task.memory.memory_max_mb,
            networks=task.networks,
        )
        for name, task in resources.tasks.items()
    }


def has_attempts_left(
    policy: ReschedulePolicy | None, allocation: Allocation, now_ns: int
) -> bool:
    """Say whether the policy allows another reschedule; the scheduler decides when."""
    if policy is None:
        return False
    if policy.unlimited:
        return True
    tracker = allocation.reschedule_tracker
    recent_count = sum(
        now_ns - event.reschedule_time < policy.interval
        for event in (() if tracker is None else tracker.events)
    )
    return recent_count < policy.attempts
