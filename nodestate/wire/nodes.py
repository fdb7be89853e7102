"""Request bodies and answers for nodes, node pools, drains, and the nodes' agents."""

from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final, Protocol, override

import msgspec

from nodestate.model.node import (
    Condition,
    DrainStrategy,
    Driver,
    Hold,
    HostNetwork,
    HostVolume,
    LastDrain,
    LegacyResources,
    Node,
    NodeEvent,
    NodeResources,
    Record,
    ReservedResources,
)
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.wire import MAY_BE_ABSENT

__all__ = [
    "ClusterListed",
    "DiskPage",
    "DrainShown",
    "DrainSpec",
    "ExternalHeard",
    "GivenUp",
    "GroupShown",
    "MissingShown",
    "NodeRegistered",
    "NodeStub",
    "NodeWritten",
    "NodesRegistered",
    "PreviewShown",
    "ProspectShown",
    "ServerListed",
    "TaskTokens",
    "VerdictShown",
]

RPC_VERSION: Final = 1  # what servers of Nomad 0.10.9 say
REASON_CHARACTERS_MAX: Final = 512
CLUSTER_HEADER: Final = "X-Nodestate-Cluster"
"""Names the only cluster that may answer a request; its servers repeat it in the answer."""
INDEX_CLUSTER_HEADER: Final = "X-Nodestate-Index-Cluster"
"""Names the cluster that a read's `index` came from, or is `*` if that is not known yet.

A server of another cluster ignores the index, and so does not block. Every server answers this
header with its own cluster's id in `CLUSTER_HEADER`.
"""
REQUIRE_LEADER_HEADER: Final = "X-Nodestate-Require-Leader"
APPLIED_KEYS: Final = "AppliedKeys"
"""A name that the parameter `fields` accepts, though it is no field of a node.

`server.api.openapi` describes it.
"""
PROBE_HEADER: Final = "X-Nodestate-Probe"
"""Marks the health checks that the client sends on its own while a blocking read waits."""


class Amounts(Record, frozen=True, kw_only=True):
    """CPU in MHz, memory and disk in MiB."""

    cpu: int = msgspec.field(name="CPU", default=0)
    memory_mb: int = 0
    disk_mb: int = 0


class NodeStub(Record, frozen=True, kw_only=True):
    """A node in a list; attributes and resources are included only on request."""

    address: str = ""
    """An external node's address, or else the host of `HTTPAddr`; may be empty."""
    create_index: int = 0
    datacenter: str = ""
    drain: bool = False
    drivers: dict[str, Driver] | None = None
    host_volumes: dict[str, HostVolume] | None = None
    id: str
    last_drain: LastDrain | None = None
    modify_index: int = 0
    name: str = ""
    node_class: str = ""
    node_pool: str = ""
    scheduling_eligibility: str = ""
    status: str = ""
    status_description: str = ""
    version: str = ""
    """The agent's version: the attribute `nomad.version`, or empty."""
    attributes: Annotated[dict[str, str] | None, MAY_BE_ABSENT] = None
    """With `os=true`, only `os.name`; with `fields`, the attributes that are asked for."""
    node_resources: Annotated[NodeResources | None, MAY_BE_ABSENT] = None
    """With `resources=true` or `fields`: the node's resources, including reserved ones."""
    reserved_resources: Annotated[ReservedResources | None, MAY_BE_ABSENT] = None
    """With `resources=true` or `fields`: the resources that tasks do not get."""
    holds: Annotated[tuple[Hold, ...], MAY_BE_ABSENT] = ()
    conditions: Annotated[dict[str, Condition] | None, MAY_BE_ABSENT] = None
    doubted_until: Annotated[Timestamp | None, MAY_BE_ABSENT] = None
    external: Annotated[bool, MAY_BE_ABSENT] = False


class FullNode(Node, frozen=True, kw_only=True):
    """A client machine."""

    csi_controller_plugins: dict[str, Any] = msgspec.field(
        name="CSIControllerPlugins", default_factory=dict
    )
    """Always empty: CSI controllers are not supported."""
    csi_node_plugins: dict[str, Any] = msgspec.field(
        name="CSINodePlugins", default_factory=dict
    )
    """Always empty: CSI node plugins are not supported."""
    last_alloc_update_index: int = 0
    """Always 0; the node's allocations have their own indexes."""
    last_missed_heartbeat_index: int = 0
    """Always 0; `Events` has the latest missed heartbeats."""


class NodeUpdated(Record, frozen=True, kw_only=True):
    """The result of changing a node's drain, eligibility, holds or conditions."""

    eval_create_index: int
    """The index of the log entry that created `EvalIDs`; 0 without any."""
    eval_ids: tuple[str, ...] | None
    """The evaluations that the request itself created; null without any."""
    index: int
    """The index of the request's log entry; 0 if the request changed nothing."""
    node_modify_index: int
    """The node's new `ModifyIndex`; 0 if the node was not written."""


class ServerListed(Record, frozen=True, kw_only=True):
    """A server in the list that agents receive."""

    datacenter: str = ""
    """The datacenter of the server that answers."""
    rpc_advertise_addr: str = ""
    """The host and port at which the other servers reach this server."""
    rpc_major_version: int = RPC_VERSION
    """The major version of Nomad's RPC protocol; always 1."""
    rpc_minor_version: int = RPC_VERSION
    """The minor version of Nomad's RPC protocol; always 1."""


class ClusterListed(Record, frozen=True, kw_only=True):
    """A cluster's id, and the URL of each of its servers."""

    id: str = ""
    """The cluster's id."""
    addresses: tuple[str, ...] = ()
    """The URLs of the servers' HTTP APIs."""


class NodeWritten(Record, frozen=True, kw_only=True):
    """The result of registering, evaluating or purging a node, or of a heartbeat."""

    eval_create_index: int = 0
    eval_ids: tuple[str, ...] | None = None
    heartbeat_ttl: int = 0
    """The time within which the next heartbeat is due, in ns.

    An external node gets its `TTL`. It is 0 for any other node that is down, and after an
    evaluation or a purge.
    """
    index: int = 0
    """The index of the request's log entry; may be 0 if the request changed nothing."""
    known_leader: bool = False
    """Always false, even with a leader; reads have the header `X-Nomad-KnownLeader`."""
    last_contact: int = 0
    """Always 0; reads have the header `X-Nomad-LastContact`."""
    leader_rpc_addr: str = ""
    """The leader's peer address; empty if no leader is known, and after a purge."""
    node_modify_index: int = 0
    """The node's `ModifyIndex`, or the index of its purge.

    It is 0 after an evaluation, and after a heartbeat that did not change the node.
    """
    num_nodes: int = 0
    """How many nodes are registered, not counting external ones; 0 after a purge."""
    servers: tuple[ServerListed, ...] | None = None
    """The cluster's servers; null after a purge."""
    scheduling_eligibility: str = ""
    """The node's eligibility now; empty after a purge, and in the results of a batch."""
    features: int = 0
    """Always 0: there are no licensed features."""
    next_token: str = ""
    """Always empty: the answer has no pages."""
    node_pool: str | msgspec.UnsetType = msgspec.UNSET
    """Only after a registration: the pool to which a join token binds the node."""
    register_again: bool | msgspec.UnsetType = msgspec.UNSET
    """Only after a heartbeat: the agent must register again for a feature to take effect."""
    cluster: ClusterListed | msgspec.UnsetType = msgspec.UNSET
    """Only for nodestate's own agent: the cluster, and where its servers are."""
    receipt: str | msgspec.UnsetType = msgspec.UNSET
    """Only for nodestate's own agent: a text to send with its next heartbeat."""
    has_shutdown_hold: bool | msgspec.UnsetType = msgspec.UNSET
    """Only after a heartbeat: the node is still held for its machine's shutdown."""
    has_twin: bool | msgspec.UnsetType = msgspec.UNSET
    """Only after a heartbeat: the receipts prove that the node has a second agent."""
    check_in_ttl: int | msgspec.UnsetType = msgspec.UNSET
    """Only after a heartbeat: for how many ns signs of life can stand in for heartbeats."""
    returns_closed: bool | msgspec.UnsetType = msgspec.UNSET
    """Only for nodestate's own agent: whether to register as ineligible if the node is removed."""
    id: str | msgspec.UnsetType = msgspec.UNSET
    """Only after the registration of an external node: its id."""


class NodeRegistered(NodeWritten, frozen=True, kw_only=True):
    """The result for one node of a batch registration, with its id and any error."""

    id: str = ""
    """The node's id; may be empty if the node was refused."""
    error: str = ""
    """Why this node was refused; empty if it is registered."""


class NodesRegistered(Record, frozen=True, kw_only=True):
    """The result of a batch registration: one result per node, in order."""

    index: int = 0
    """The index of the batch's log entry; may be 0 if the batch changed nothing."""
    results: tuple[NodeRegistered, ...] = ()
    """One result for each of `Nodes`, in order. Check each `Error`, even after a 200."""


class EventsEmitted(Record, frozen=True, kw_only=True):
    """The result of adding node events."""

    index: int


class PoolShown(Record, frozen=True, kw_only=True):
    """A node pool, in the shape of Nomad's."""

    create_index: int
    description: str
    meta: dict[str, str] | None
    modify_index: int
    name: str
    scheduler_configuration: None = None
    hash: bytes | None = None


class DrainSpec(Record, frozen=True, kw_only=True):
    """How to drain; `Deadline` is in ns: 0 for no deadline, negative to force at once."""

    deadline: int = 0
    ignore_system_jobs: bool = False
    start_first: bool | msgspec.UnsetType = msgspec.UNSET
    """Start replacements before the old allocations stop, where that is possible.

    If left out, a drain that is changed keeps its setting, unless it is forced.
    """

    @property
    def keeps_start_first(self) -> bool:
        """Say whether a drain that is under way keeps its own `start_first` setting.

        It does if the request leaves that field out, and does not force the drain.
        """
        return self.start_first is msgspec.UNSET and self.deadline >= 0

    def strategy(self) -> DrainStrategy:
        return DrainStrategy(
            deadline=self.deadline,
            ignore_system_jobs=self.ignore_system_jobs,
            start_first=self.start_first or msgspec.UNSET,
        )

    if TYPE_CHECKING:

        class _Timedelta(Protocol):
            """A `timedelta`, which the client converts; this package may not import `datetime`."""

            def total_seconds(self) -> float: ...

        def __init__(
            self,
            *,
            deadline: int | _Timedelta = 0,
            ignore_system_jobs: bool = False,
            start_first: bool | msgspec.UnsetType = msgspec.UNSET,
        ) -> None: ...


class DrainSent(Record, frozen=True, kw_only=True):
    """A drain to start or change; without `DrainSpec` the drain is cancelled."""

    decisive_key: ClassVar[str] = "DrainSpec"

    node_id: str = ""
    """Optional; if given, it must be the node in the path."""
    drain_spec: DrainSpec | None = None
    """How to drain the node, which becomes ineligible; null cancels the drain."""
    mark_eligible: bool = False
    """Only without `DrainSpec`: also make the node eligible. Refused while it is held."""
    meta: dict[str, str] | None = None
    """Keys and values to keep in the node's `LastDrain`."""
    reason: str = ""
    """Why, for the node's events and the history; replaces `X-Nodestate-Reason`."""


class HoldSent(Record, frozen=True, kw_only=True):
    """A hold, which keeps a node ineligible; `Until` ends it, and `Drain` also drains the node."""

    reason: str = ""
    until: Timestamp = NO_TIME
    drain: DrainSpec | None = None
    meta: dict[str, str] | None = None


class ShutdownSent(Record, frozen=True, kw_only=True):
    """An agent's notice of a shutdown; without `Deadline` and `Wait` (ns), the machine is back.

    `Deadline` is the deadline of the node's drain, and `Wait` is how long the node's work waits for
    the machine to return.
    """

    secret_id: str = ""
    deadline: int = 0
    start_first: bool = False
    wait: int | None = None


class ShutdownProgress(Record, frozen=True, kw_only=True):
    """Whether more of the node's work will move or end if the agent delays the shutdown."""

    should_wait: bool = False


class ConditionSent(Record, frozen=True, kw_only=True):
    """A report of a condition; `Healthy` is required, and `TTL` is a life time in ns."""

    healthy: bool | None = None
    message: str = ""
    source: str = ""
    ttl: int = 0


class PurgeSent(Record, frozen=True, kw_only=True):
    """The optional reason for purging a node."""

    reason: str = ""
    """Why, for the history; replaces `X-Nodestate-Reason`."""


class GiveUpSent(Record, frozen=True, kw_only=True):
    """The silent nodes to stop waiting for; if the request names none, all that are in doubt."""

    decisive_key: ClassVar[str] = "NodeIDs"

    node_ids: tuple[str, ...] | None = None


class GivenUp(Record, frozen=True, kw_only=True):
    """The nodes that the servers have stopped waiting for; `Index` is 0 if there are none."""

    node_ids: tuple[str, ...] = ()
    index: int = 0


class ExternalHeartbeatsSent(Record, frozen=True, kw_only=True):
    """Heartbeats for external nodes: the names or ids of those that are `Ready`, and `Down`.

    An entry that is not a string is listed in the answer's `Errors`.
    """

    decisive_key: ClassVar[str] = "Ready"

    ready: tuple[Any, ...] | None = None
    down: tuple[Any, ...] | None = None


class ExternalHeard(Record, frozen=True, kw_only=True):
    """The result of a batch of heartbeats for external nodes.

    `Changed` has the request's entries that changed a node's status, `Unknown` those that named no
    external node, and `Errors` those that were refused, with the reason. `Index` is 0 if nothing
    changed.
    """

    index: int = 0
    changed: tuple[str, ...] = ()
    unknown: tuple[str, ...] = ()
    errors: dict[str, str] = msgspec.field(default_factory=dict)


class AnythingSent(Record, frozen=True, kw_only=True):
    """An object whose content is ignored; only its presence is checked."""


class EligibilitySent(Record, frozen=True, kw_only=True):
    """A change of a node's scheduling eligibility."""

    node_id: str = ""
    # This is no enum, because programs that pass a string would stop compiling with a regenerated
    # client.
    eligibility: str = ""
    """Required: `eligible` opens the node for new work, and `ineligible` closes it.

    Running work stays. A node that is draining or held cannot be opened.
    """
    node_event: AnythingSent | None = None
    """Must be left out or null: the servers write the event."""
    reason: str = ""


class HeartbeatSent(Record, frozen=True, kw_only=True):
    """An agent's heartbeat, optionally with a new status for its node.

    With `UnlessDown`, a node that is down or disconnected stays so, and gets a TTL of 0.
    `HasSocket` says that the agent will answer pings on its WebSocket. `Restarts` says that the
    agent is about to restart, and will be silent meanwhile.
    """

    node_id: str = ""
    secret_id: str = ""
    status: str = ""
    receipt: str = ""
    unless_down: bool = False
    has_socket: bool = False
    restarts: bool = False


class DiskAsked(Record, frozen=True, kw_only=True):
    """An agent's request for a page of the disk that its allocation takes over; the first is 0."""

    secret_id: str = ""
    alloc_id: str = ""
    page: Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)] = 0
    offset: Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)] = 0
    """With `Limit`: the byte of the page at which the answer begins."""
    limit: Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)] = 0
    """The most bytes to answer with; 0 for the whole page."""


class DiskPage(Record, frozen=True, kw_only=True):
    """A page of a disk, or a slice of one, in base64; or else a `Fault`."""

    page: str = ""
    fault: str = ""
    code: str = ""
    """The kind of `Fault`. A program acts on the code, and not on the text."""
    may_pass: bool = False
    """Whether it is worth asking again after a `Fault`."""
    size: int = 0
    """The bytes of the whole page."""
    checksum: int = 0
    """The CRC-32 of the whole page."""
    local_alloc_id: str = ""
    """The allocation that has the disk, if that allocation is on the asking node."""
    taker_id: str = ""
    """With the code `handed_over`: the allocation that has copied the disk."""
    earlier_ids: tuple[str, ...] = ()
    """With the disk's last bytes: the allocations that the disk comes from, the latest first."""
    unheard_id: str = ""
    """A predecessor whose node fell silent before it reported a start, so that it may have run."""


class NeededDisksAsked(Record, frozen=True, kw_only=True):
    """An agent's question which disks it must keep."""

    secret_id: str = ""


class NeededDisks(Record, frozen=True, kw_only=True):
    """The allocations of a node whose disks a replacement may still have to copy."""

    alloc_ids: tuple[str, ...] = ()


class TaskTokensAsked(Record, frozen=True, kw_only=True):
    """An agent's request for the tokens of the tasks of one of its allocations."""

    secret_id: str = ""
    alloc_id: str = ""


class TaskTokens(Record, frozen=True, kw_only=True):
    """The token of each task of an allocation, by the task's name."""

    tokens: dict[str, str]

    @override
    def __repr__(self) -> str:
        return f"TaskTokens(tasks={sorted(self.tokens)})"


class EventsSent(Record, frozen=True, kw_only=True):
    """Events to add to a node's history; the server sets their `CreateIndex`."""

    node_id: str = ""
    secret_id: str = ""
    node_events: list[NodeEvent] | None = None


class NodeSent(Record, frozen=True, kw_only=True):
    """A node as it is registered, without the fields that only servers set."""

    id: str = ""
    """The node's UUID. An external node without one is found by `Name`, or gets a new one."""
    secret_id: str = ""
    """A UUID that the agent chooses and repeats in later requests; none if `External`."""
    name: str = ""
    datacenter: str = ""
    """The node's datacenter; for an external node, `dc1` if left out."""
    node_class: str = ""
    node_pool: str = ""
    http_addr: str = ""
    tls_enabled: bool = False
    attributes: dict[str, str] | None = None
    meta: dict[str, str] | None = None
    links: dict[str, str] | None = None
    drivers: dict[str, Driver] | None = None
    host_volumes: dict[str, HostVolume] | None = None
    host_networks: dict[str, HostNetwork] | None = None
    cgroup_parent: str = ""
    node_max_allocs: int = 0
    resources: LegacyResources | None = None
    reserved: LegacyResources | None = None
    node_resources: NodeResources | None = None
    reserved_resources: ReservedResources | None = None
    status: str = ""
    """`initializing` (the default), `ready` or `down`.

    An external node takes `ready` (the default) or `down`, and only when it is new.
    """
    status_description: str = ""
    """A remark on the status."""
    scheduling_eligibility: str = ""
    """Only for a new node: `eligible` (the default) or `ineligible`."""
    drain: bool = False
    """Only for a new node with an agent: without `DrainStrategy`, begin with a forced drain."""
    drain_strategy: DrainStrategy | None = None
    """Only for a new node with an agent: the drain with which it begins."""
    external: bool = False
    """True for a machine without an agent, which gets no work and needs only a `Name`.

    Any other node also needs `ID`, `SecretID`, `Datacenter` and `Attributes`.
    """
    address: str = ""
    ttl: Any = 0
    """Only of an external node: how long it stays ready without a heartbeat.

    A number of ns, or a string such as `5m`, from a second to 365 days; 0 for no limit.
    """


class RegistrationSent(Record, frozen=True, kw_only=True):
    """A registration of one node (`Node`) or of a batch (`Nodes`)."""

    node: NodeSent | None = None
    """The one node to add or update; not together with `Nodes`."""
    nodes: list[NodeSent] | None = None
    """A batch, in which each node is accepted or refused on its own."""
    join_secret: str = ""
    """The last part of a join token, for one new node with an agent."""


class MissingShown(Record, frozen=True, kw_only=True):
    """A job's instance that was moved off a node and is still wanted, but is not serving anywhere.

    `lacks` says what it is waiting for. Without a replacement, that is `scheduler` or `room`. With
    one, it is `start`, `health`, `unhealthy`, `failed`, or `given_up` for a failure that is not
    rescheduled. `id`, `node_id` and `node_name` describe the replacement, and `cause` is why its
    task failed. `from_id` is the allocation that is replaced. A caller who may not read the job
    gets only `lacks` and the node.

    A `migrate` disk may also lack the `stop` of its allocation, an eligible `receiver`, or any
    other `node` that it could go to. Its replacement's `start` includes the copy. With `empty`,
    the replacement has started without the disk.
    """

    name: str = ""
    namespace: str = ""
    lacks: str = ""
    id: str = ""
    node_id: str = ""
    node_name: str = ""
    cause: str = ""
    from_id: str = ""


class GroupShown(Record, frozen=True, kw_only=True):
    """The progress of one task group on a draining node, actual or planned.

    `moving` lists the allocations that are migrating or stopping, `next` those that would be told
    to move now, and `waiting` those that are held back for the reason `waits_for`. Some of `moving`
    may keep running until their replacements serve; `outgoing` says what those replacements still
    lack. `wanted`, `max_parallel` and `settled` cover the group on all nodes. A caller who may not
    read the job gets no names or ids, only how many allocations move.
    """

    namespace: str = ""
    job_id: str = ""
    job_type: str = ""
    task_group: str = ""
    moving: tuple[str, ...] = ()
    next: tuple[str, ...] = ()
    waiting: tuple[str, ...] = ()
    waits_for: str = ""
    wanted: int = 0
    max_parallel: int = 0
    settled: int = 0
    finished: int = 0
    drained: int = 0
    outgoing: tuple[MissingShown, ...] = ()


class PreviewSent(Record, frozen=True, kw_only=True):
    """A request to preview the drain of the nodes that are in `NodeIDs` or match `Filter`.

    Without `DrainSpec` the deadline is an hour. With `Lost` the nodes fall silent instead of being
    drained. With `Parallel`, that many nodes are drained at a time, in order, and then made
    eligible again.
    """

    node_ids: tuple[str, ...] | None = msgspec.field(name="NodeIDs", default=None)
    filter: str = ""
    drain_spec: DrainSpec | None = None
    lost: bool = False
    parallel: int = 0


class ProspectShown(Record, frozen=True, kw_only=True):
    """What would become of one allocation in a previewed drain.

    `fate` is `moves` (to `to_node_id`), `no_room` (for `reason`), `stops`, `stays`, or
    `unknown` in a preview that is not complete. `leaves` is `soon`, `deadline` or `never`.
    With `ruled_out` more room would not help: no open node meets the group's requirements.
    `left_behind` is the state that does not move along, such as `a sticky disk`. `waits_for` is
    `disk` if the drain would wait for the copy of a `migrate` disk, and `receiver` if no eligible
    node can receive that disk. A caller who may not read the job gets no names, ids or reasons.
    """

    id: str = ""
    name: str = ""
    namespace: str = ""
    job_id: str = ""
    job_type: str = ""
    task_group: str = ""
    node_id: str = ""
    fate: str = ""
    leaves: str = ""
    to_node_id: str = ""
    to_node_name: str = ""
    reason: str = ""
    ruled_out: bool = False
    left_behind: str = ""
    waits_for: str = ""


class VerdictShown(Record, frozen=True, kw_only=True):
    """A group's `gap` in a previewed drain: `outage`, `fewer`, `interrupted`, `none` or `unknown`.

    The group has `before` working instances at the start of the drain, and `least` at the worst
    moment.
    """

    namespace: str = ""
    job_id: str = ""
    task_group: str = ""
    gap: str = ""
    before: int = 0
    least: int = 0
    advice: str = ""


class PreviewShown(Record, frozen=True, kw_only=True):
    """A drain's preview: what would become of the nodes' allocations, given the state at `index`.

    `fits` says that the preview is `complete`, and that `no_room` is 0.
    """

    node_ids: tuple[str, ...] = msgspec.field(name="NodeIDs", default=())
    fits: bool = False
    complete: bool = False
    no_room: int = 0
    allocations: tuple[ProspectShown, ...] = ()
    groups: tuple[VerdictShown, ...] = ()
    index: int = 0


class DrainShown(Record, frozen=True, kw_only=True):
    """The progress of a drain, actual or planned.

    `deadline` is when the drain is forced, if ever; `forced` says that this time has come.
    `preview` says where the allocations would go. It is there only with `room=true`, and not
    if the server is at a limit of previews. `missing` is there only with `missing=true`. `disks` has
    the `migrate` disks whose data would be lost with the node.
    """

    node_id: str = ""
    draining: bool = False
    done: bool = False
    forced: bool = False
    deadline: Timestamp = NO_TIME
    ignore_system_jobs: bool = False
    start_first: bool = False
    groups: tuple[GroupShown, ...] | None = ()
    preview: PreviewShown | msgspec.UnsetType = msgspec.UNSET
    missing: tuple[MissingShown, ...] | msgspec.UnsetType = msgspec.UNSET
    disks: tuple[MissingShown, ...] = ()


class PoolSchedulerSent(Record, frozen=True, kw_only=True):
    """A node pool's scheduler settings, which are refused unless empty."""

    scheduler_algorithm: str = ""
    memory_oversubscription_enabled: bool | None = None


class PoolSent(Record, frozen=True, kw_only=True):
    """A node pool to create or update."""

    name: str = ""
    description: str = ""
    meta: dict[str, str] | None = None
    scheduler_configuration: PoolSchedulerSent | None = None
