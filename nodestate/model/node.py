"""The record of a client machine, and the records it is made of.

Field names and the meaning of every field are Nomad's; see `text.nomad_name` for how
a name is spelt in JSON. Unset lists and maps are `None`, which is sent as `null`.
The docstrings of fields are published in the OpenAPI document.
"""

import re
import struct
from collections.abc import Mapping, Sequence
from enum import StrEnum
from functools import lru_cache
from typing import Annotated, Final, Literal, NewType

import msgspec

from nodestate.model.conditions import NOT_HEARD, SERVERS_SOURCE, UNREACHABLE
from nodestate.model.text import NO_TIME, Timestamp, nomad_name
from nodestate.model.versions import Since

__all__ = [
    "Condition",
    "ConditionStatus",
    "Core",
    "CpuResources",
    "DNSConfig",
    "DeviceAttribute",
    "DeviceInstance",
    "DeviceLocality",
    "DeviceResource",
    "DiskResources",
    "DrainStrategy",
    "Driver",
    "Hold",
    "HostNetwork",
    "HostVolume",
    "LastDrain",
    "LegacyResources",
    "MemoryResources",
    "NetworkResource",
    "Node",
    "NodeAddress",
    "NodeEvent",
    "NodeNetwork",
    "NodePool",
    "NodeResources",
    "NodeStatus",
    "Port",
    "Processors",
    "RequestedDevice",
    "ReservedNetworks",
    "ReservedResources",
    "Topology",
]

NodeKey = NewType("NodeKey", str)
"""A node's identity: 32 lower-case hex digits. The record shows the id as registered."""

NODE_EVENTS_MAX: Final = 10
CONDITIONS_MAX: Final = 32
DYNAMIC_PORT_MIN: Final = 20_000
DYNAMIC_PORT_MAX: Final = 32_000
"""The range of dynamic ports of a node that names none."""
PORT_MAX: Final = 65_535
DEFAULT_POOL: Final = "default"
DEFAULT_NETWORK: Final = "default"
"""The host network of a port that names none."""
UNIQUE_PREFIX: Final = "unique."
"""The prefix of attributes that are unique to one node."""
ADOPTED: Final = "unique.nodestate.adopted"
"""Marks a node from a snapshot that a simulated agent runs; the computed class ignores it."""
REVISION: Final = "nomad.revision"
"""The attribute that only Nomad's agents have; `Node.Register` adds it if a build lacks it."""


class Record(msgspec.Struct, frozen=True, gc=False, kw_only=True, rename=nomad_name):
    """Base of all records: immutable, not garbage-tracked, with Nomad's JSON names."""


class NodeStatus(StrEnum):
    """A node's status by its heartbeats.

    `disconnected` replaces `down` while the node has allocations that may outlast a
    disconnect.
    """

    INITIALIZING = "initializing"
    READY = "ready"
    DOWN = "down"
    DISCONNECTED = "disconnected"


ELIGIBLE: Final = "eligible"
INELIGIBLE: Final = "ineligible"
OWN_BUILD: Final = "+nodestate"
"""How the `nomad.version` of our own agent ends."""


class Availability(Record, frozen=True):
    """The fields of a node that say whether it takes work."""

    status: NodeStatus
    scheduling_eligibility: str
    drain: bool


class NodeEvent(Record, frozen=True, kw_only=True):
    """One line of a node's own history; the last ten are kept, oldest first."""

    message: str = ""
    """What happened."""
    subsystem: str = ""
    """The part that reports it, such as `Cluster` or `Drain`."""
    details: dict[str, str] | None = None
    """More about the event, such as the `reason` and `actor` of a change."""
    timestamp: Timestamp = NO_TIME
    """When it happened."""
    create_index: int = 0
    """The index of the log entry that added the event."""


class Driver(Record, frozen=True, kw_only=True):
    """What an agent found out about one task driver."""

    attributes: dict[str, str] | None = None
    """Facts about the driver, such as its version."""
    detected: bool = False
    """Whether the agent has found the driver on the machine."""
    healthy: bool = False
    """Whether the driver can run tasks."""
    health_description: str = ""
    """The agent's words on the driver's health."""
    update_time: Timestamp = NO_TIME
    """When the agent last updated this record."""


class HostVolume(Record, frozen=True, kw_only=True):
    """A directory that the node offers to tasks."""

    name: str = ""
    """The name that a job gives as a volume's `source`."""
    path: str = ""
    """The directory's path on the machine."""
    read_only: bool = False
    """Whether tasks may only read it."""


class Port(Record, frozen=True, kw_only=True):
    """A port by label."""

    label: str = ""
    value: int = 0
    to: int = 0
    host_network: Annotated[str, Since(4)] = DEFAULT_NETWORK


class DNSConfig(Record, frozen=True, kw_only=True):
    """The resolver settings of an allocation's network."""

    servers: list[str] | None = None
    searches: list[str] | None = None
    options: list[str] | None = None


class NetworkResource(Record, frozen=True, kw_only=True):
    """A network: one that a node has, that a job asks for, or that was allocated."""

    mode: str = ""
    device: str = ""
    cidr: str = ""
    ip: str = ""
    mbits: int = 0
    reserved_ports: list[Port] | None = None
    dynamic_ports: list[Port] | None = None
    hostname: Annotated[str, Since(4)] = ""
    dns: Annotated[DNSConfig | None, Since(4)] = None

    @property
    def ports(self) -> tuple[Port, ...]:
        """Return the static ports, then the dynamic ones."""
        return *(self.reserved_ports or ()), *(self.dynamic_ports or ())


class NodeAddress(Record, frozen=True, kw_only=True):
    """An address of an interface, listed once for each host network (`alias`) it is in."""

    family: str = ""
    alias: str = ""
    address: str = ""
    reserved_ports: str = ""
    gateway: str = ""


class NodeNetwork(Record, frozen=True, kw_only=True):
    """An interface (`mode` is `host`), or another network mode that the node supports."""

    mode: str = ""
    device: str = ""
    mac_address: str = ""
    speed: int = 0
    addresses: list[NodeAddress] | None = None


class HostNetwork(Record, frozen=True, kw_only=True):
    """A `host_network` block of the agent's configuration."""

    name: str = ""
    """The name that a job's port gives as its `host_network`."""
    cidr: str = ""
    """The range of addresses that belong to the network."""
    interface: str = ""
    """The interface whose addresses belong to the network."""
    reserved_ports: str = ""
    """The ports that tasks may not have, such as `22,8000-9000`."""


class DeviceAttribute(Record, frozen=True, kw_only=True):
    """A typed value: one of the first four is set."""

    float_: float | None = msgspec.field(name="Float", default=None)
    int_: int | None = msgspec.field(name="Int", default=None)
    string: str | None = None
    bool_: bool | None = msgspec.field(name="Bool", default=None)
    unit: str = ""


class DeviceLocality(Record, frozen=True, kw_only=True):
    """Where a device instance sits."""

    pci_bus_id: str = msgspec.field(name="PciBusID", default="")


class DeviceInstance(Record, frozen=True, kw_only=True):
    """One physical device of a kind."""

    id: str = ""
    healthy: bool = False
    health_description: str = ""
    locality: DeviceLocality | None = None


class DeviceResource(Record, frozen=True, kw_only=True):
    """A kind of device that the node has."""

    vendor: str = ""
    type: str = ""
    name: str = ""
    instances: list[DeviceInstance] | None = None
    attributes: dict[str, DeviceAttribute] | None = None


class CpuResources(Record, frozen=True, kw_only=True, omit_defaults=True):
    """CPU in MHz, and a node's cores. Fields about cores are encoded only where set."""

    # A factory, because a plain default of 0 would be left out as well.
    cpu_shares: int = msgspec.field(default_factory=int)
    """The processor's share in MHz, summed over the cores."""
    total_cpu_cores: Annotated[int, Since(4)] = 0
    """How many cores a node has."""
    reservable_cpu_cores: Annotated[list[int] | None, Since(4)] = None
    """The ids of a node's cores that tasks can reserve."""
    reserved_cpu_cores: Annotated[list[int] | None, Since(4)] = None
    """The cores that a node keeps for itself."""
    reserved_cores: Annotated[tuple[int, ...] | None, Since(5, is_optional=True)] = None
    """The cores that an allocated task has to itself."""


class MemoryResources(Record, frozen=True, kw_only=True, omit_defaults=True):
    """Memory in MiB."""

    memory_mb: int = msgspec.field(default_factory=int)
    """The memory in MiB."""
    memory_max_mb: Annotated[int, Since(5, is_optional=True)] = 0
    """What an allocated task may use while its node has room; encoded only where set."""


class DiskResources(Record, frozen=True, kw_only=True):
    """Disk in MiB."""

    disk_mb: int = 0
    """The disk space in MiB."""


class Core(Record, frozen=True, kw_only=True):
    """A processor core: its socket, its NUMA node, and its speeds in MHz."""

    id: int = 0
    socket_id: int = 0
    node_id: int = 0
    disable: bool = False
    base_speed: int = 0
    max_speed: int = 0
    guess_speed: int = 0


class Topology(Record, frozen=True, kw_only=True):
    """The cores of a machine."""

    cores: list[Core] | None = None


class Processors(Record, frozen=True, kw_only=True):
    """The cores that agents of Nomad 1.7 and later report; the scheduler ignores them."""

    topology: Topology | None = None


class NodeResources(Record, frozen=True, kw_only=True):
    """A node's resources."""

    cpu: CpuResources = CpuResources()
    """The machine's processor."""
    memory: MemoryResources = MemoryResources()
    """The machine's memory."""
    disk: DiskResources = DiskResources()
    """The machine's disk space."""
    networks: list[NetworkResource] | None = None
    """The machine's networks in the older form, with one address each."""
    devices: list[DeviceResource] | None = None
    """The machine's devices, such as GPUs, by kind."""
    node_networks: Annotated[list[NodeNetwork] | None, Since(4)] = None
    """The machine's interfaces with their addresses, and its other network modes."""
    min_dynamic_port: Annotated[int, Since(4)] = 0
    """The lowest dynamic port; 0 in a request stands for Nomad's default."""
    max_dynamic_port: Annotated[int, Since(4)] = 0
    """The highest dynamic port; 0 in a request stands for Nomad's default."""
    processors: Annotated[Processors | None, Since(4)] = None
    """The layout of the cores, if the agent reports it."""


class ReservedNetworks(Record, frozen=True, kw_only=True):
    """Ports that tasks may not have, as a text such as `22,80,8000-9000`."""

    reserved_host_ports: str = ""


class ReservedResources(Record, frozen=True, kw_only=True):
    """The resources of a node that are not available to tasks."""

    cpu: CpuResources = CpuResources()
    """The processor share and the cores that the node keeps for itself."""
    memory: MemoryResources = MemoryResources()
    """The memory that the node keeps for itself."""
    disk: DiskResources = DiskResources()
    """The disk space that the node keeps for itself."""
    networks: ReservedNetworks = ReservedNetworks()
    """The ports that the node keeps for itself."""


class RequestedDevice(Record, frozen=True, kw_only=True):
    """A device in the old form of resources."""

    name: str = ""
    count: int = 0


class LegacyResources(Record, frozen=True, kw_only=True):
    """Resources in Nomad's legacy form, which it sends beside the current one."""

    cpu: int = msgspec.field(name="CPU", default=0)
    memory_mb: int = 0
    disk_mb: int = 0
    iops: int = 0
    networks: list[NetworkResource] | None = None
    devices: list[RequestedDevice] | None = None
    cores: Annotated[int, Since(5, is_optional=True)] = 0
    memory_max_mb: Annotated[int, Since(5, is_optional=True)] = 0


class DrainStrategy(Record, frozen=True, kw_only=True):
    """How a node is being drained."""

    deadline: int = 0
    """How long the work may take to leave, in ns: 0 is no limit, less forces it at once."""
    ignore_system_jobs: bool = False
    """Whether the allocations of system jobs stay on the node."""
    force_deadline: Timestamp = NO_TIME
    """When the remaining work is stopped; no time unless `Deadline` is positive."""
    started_at: Timestamp = NO_TIME
    """When the drain began; a change of the drain keeps this time."""
    start_first: Annotated[bool | msgspec.UnsetType, Since(7)] = msgspec.UNSET
    """Whether replacements start before the old allocations stop, where that is possible."""


class LastDrain(Record, frozen=True, kw_only=True):
    """The last drain of a node, kept after it is over."""

    started_at: Timestamp = NO_TIME
    """When the drain began, in whole seconds."""
    updated_at: Timestamp = NO_TIME
    """When the drain last began, changed or ended, in whole seconds."""
    status: Literal["draining", "complete", "canceled"] = "draining"
    """Whether the drain is under way, or how it ended."""
    accessor_id: str = ""
    """Who last started, changed or cancelled the drain, such as `token:ACCESSOR`."""
    meta: dict[str, str] | None = None
    """The drain's `Meta`, with any reason as `message` or `cancel_message`."""


class Hold(Record, frozen=True, kw_only=True):
    """One owner's claim that a node stays closed."""

    owner: str = ""
    """Who holds the node; an owner has at most one hold on a node."""
    reason: str = ""
    """Why the node is held."""
    since: Timestamp = NO_TIME
    """When the hold began."""
    until: Timestamp = NO_TIME
    """When the hold ends, if it has an end."""
    drain: DrainStrategy | None = None
    """The drain that the hold waits for; null without one, or once that is over."""
    actor: str = ""
    """The accessor of the token that wrote the hold."""
    actor_name: str = ""
    """The name of the token that wrote the hold."""
    ready_index: int = 0
    """The index of the last entry with which the node came back while it was held."""
    meta: dict[str, str] | None = None
    """Keys and values for the owner's use."""
    wait: Annotated[int | msgspec.UnsetType, Since(8)] = msgspec.UNSET
    """Only in a shutdown's hold: how long, in ns, the node's work waits once the node is down."""


class ConditionStatus(StrEnum):
    """What is known of a condition; `unknown` once its life time is over."""

    HEALTHY = "healthy"
    UNHEALTHY = "unhealthy"
    UNKNOWN = "unknown"


class Condition(Record, frozen=True, kw_only=True):
    """One aspect of a node's health, such as its disk."""

    name: str = ""
    """The condition's name, unique on its node."""
    healthy: bool = False
    """What the last report said."""
    status: ConditionStatus = ConditionStatus.UNKNOWN
    """The last report as a word, or `unknown` once its life time is over."""
    message: str = ""
    """The reporter's explanation."""
    source: str = ""
    """Who made the report."""
    since: Timestamp = NO_TIME
    """When `Status` last changed."""
    ttl: int = 0
    """The report's life time in ns; 0 for no limit."""
    until: Timestamp = NO_TIME
    """With a `TTL`, when `Status` becomes `unknown`."""
    alerts: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    """Only if Alertmanager reports it: the message of each firing alert, by a hash."""
    alert_groups: Annotated[dict[str, str] | msgspec.UnsetType, Since(7)] = (
        msgspec.UNSET
    )
    """For each of `Alerts`, a hash of the group that sent it last."""
    protected: Annotated[bool | msgspec.UnsetType, Since(7)] = msgspec.UNSET
    """True if an ACL token made the last report; the node's secret then cannot change it."""
    alerts_heard_until: Annotated[
        dict[str, Timestamp] | msgspec.UnsetType, Since(13)
    ] = msgspec.UNSET
    """For each of `Alerts`, the time from which `doctor` reports it as no longer heard of."""


class Node(Record, frozen=True, kw_only=True):
    """A client machine."""

    id: str = ""
    """The node's UUID, spelt as it was registered."""
    name: str = ""
    """The machine's name. Only among external nodes must it be unique."""
    datacenter: str = ""
    """The node's datacenter; a job names those in which it may run."""
    node_class: str = ""
    """A free label that groups nodes, for constraints and filters."""
    node_pool: str = DEFAULT_POOL
    """The node's pool; `default` unless its registration or join token names another."""
    http_addr: str = ""
    """The host and port of the agent's HTTP API, if it has one."""
    tls_enabled: bool = False
    """Whether the agent's HTTP API uses TLS."""
    attributes: dict[str, str] | None = None
    """Facts about the machine, such as `os.name`; constraints read `${attr.KEY}`."""
    meta: dict[str, str] | None = None
    """The operators' keys and values, such as a rack; constraints read `${meta.KEY}`."""
    links: dict[str, str] | None = None
    """The machine's names in other systems, such as Consul."""
    drivers: dict[str, Driver] | None = None
    """The agent's task drivers, by name."""
    host_volumes: dict[str, HostVolume] | None = None
    """The directories that the node offers to tasks, by name."""
    resources: LegacyResources | None = None
    """The legacy form of `NodeResources`; its amounts count only without that."""
    reserved: LegacyResources | None = None
    """The legacy form of `ReservedResources`; its amounts count only without that."""
    node_resources: NodeResources | None = None
    """All that the machine has, including what is reserved."""
    reserved_resources: ReservedResources | None = None
    """The part of `NodeResources` that tasks do not get."""
    computed_class: str = ""
    """A hash of datacenter, pool, class, devices, attributes and meta, but no `unique.` key."""
    secret_id: Literal[""] = ""
    """Always empty: no answer has a node's secret."""
    status: NodeStatus = NodeStatus.INITIALIZING
    """`initializing`, `ready`, `down` or `disconnected`; only a ready node gets new work.

    A silent node is `disconnected` while it has allocations that may outlast a disconnect.
    """
    status_description: str = ""
    """A remark from the registration, or why the leader has set the node aside."""
    status_updated_at: int = 0
    """When the status, drain or eligibility was last written, in seconds since 1970.

    An agent's registration sets it too, so it does not say how long the status has lasted.
    """
    scheduling_eligibility: str = ELIGIBLE
    """`eligible`, or `ineligible` if the node is closed to new work, as by a drain or hold."""
    drain: bool = False
    """Whether a drain is under way."""
    drain_strategy: DrainStrategy | None = None
    """The drain under way; null without one."""
    last_drain: LastDrain | None = None
    """The latest drain, which may be under way; null if none was asked for."""
    events: tuple[NodeEvent, ...] = ()
    """The node's latest events, at most ten, oldest first."""
    create_index: int = 0
    """The index of the log entry that added the node."""
    modify_index: int = 0
    """The index of the log entry that last wrote the node; `cas` compares with it."""
    host_networks: Annotated[dict[str, HostNetwork] | None, Since(4)] = None
    """The networks that a job's ports may ask for, by name."""
    cgroup_parent: Annotated[str, Since(4)] = ""
    """The cgroup under which the agent runs tasks; servers only store it."""
    foreign_index: Annotated[int | msgspec.UnsetType, Since(5)] = msgspec.UNSET
    """Only while the agent is held off: the index from another cluster that it queries with."""
    holds: Annotated[tuple[Hold, ...] | msgspec.UnsetType, Since(5)] = msgspec.UNSET
    """Who keeps the node closed, sorted by owner; only if it is held."""
    conditions: Annotated[dict[str, Condition] | msgspec.UnsetType, Since(6)] = (
        msgspec.UNSET
    )
    """The reported aspects of the node's health, sorted by name; only if it has any."""
    node_max_allocs: Annotated[int | msgspec.UnsetType, Since(7)] = msgspec.UNSET
    """The most allocations that may take room on the node; absent or 0 for no limit."""
    shows_life: Annotated[bool | msgspec.UnsetType, Since(8, is_optional=True)] = (
        msgspec.UNSET
    )
    """True if the agent gives signs of life, and was given a TTL that relies on them."""
    doubted_until: Annotated[Timestamp | msgspec.UnsetType, Since(8)] = msgspec.UNSET
    """Only while the network is blamed for the node's silence: when the wait for its work ends."""
    external: Annotated[bool | msgspec.UnsetType, Since(9)] = msgspec.UNSET
    """Only for a machine without an agent. Such a node has no secret, and gets no work."""
    address: Annotated[str | msgspec.UnsetType, Since(9)] = msgspec.UNSET
    """Only of an external node: its IP address or host name."""
    ttl: Annotated[int | msgspec.UnsetType, Since(9)] = msgspec.UNSET
    """Only of an external node: after how many ns without a heartbeat it is down."""

    @property
    def host(self) -> str:
        """Return the `Address` that lists and filters use: `address`, or the host of `http_addr`.

        An IPv6 address comes without brackets, and a malformed `http_addr` gives "".
        """
        if self.address:
            return self.address
        host = self.http_addr.rpartition(":")[0]
        if host.startswith("[") and host.endswith("]"):
            return host[1:-1]
        return "" if ":" in host else host

    def condition(self, name: str) -> Condition | None:
        return self.conditions.get(name) if self.conditions else None

    @property
    def is_unreachable(self) -> bool:
        """Say whether the servers have suspected it, and have not heard it since."""
        known = self.conditions.get(UNREACHABLE) if self.conditions else None
        return (
            known is not None
            and known.source == SERVERS_SOURCE
            and known.status is ConditionStatus.UNHEALTHY
        )

    @property
    def verdict_ns(self) -> int:
        """Return when it last became unreachable or was heard again, 0 if never."""
        known = self.condition(UNREACHABLE)
        return known.since.ns if known and known.source == SERVERS_SOURCE else 0

    def conditions_with(
        self, is_unreachable: bool, at_ns: int
    ) -> dict[str, Condition] | msgspec.UnsetType:
        """Return the node's conditions, with `unreachable` set to this verdict of the servers."""
        verdict = Condition(
            name=UNREACHABLE,
            healthy=not is_unreachable,
            status=ConditionStatus.UNHEALTHY
            if is_unreachable
            else ConditionStatus.HEALTHY,
            message=NOT_HEARD if is_unreachable else "the node's agent is heard again",
            source=SERVERS_SOURCE,
            since=Timestamp(at_ns),
        )
        return dict(sorted({**(self.conditions or {}), UNREACHABLE: verdict}.items()))

    @property
    def is_unhealthy(self) -> bool:
        """Say whether any of the node's conditions is unhealthy."""
        conditions = self.conditions.values() if self.conditions else ()
        return any(one.status is ConditionStatus.UNHEALTHY for one in conditions)

    @property
    def node_networks(self) -> Sequence[NodeNetwork]:
        """Return its interfaces and network modes; none if its agent only sends `Networks`."""
        resources = self.node_resources
        return () if resources is None else resources.node_networks or ()

    @property
    def is_silent(self) -> bool:
        """Say whether it is down or disconnected."""
        return self.status in (NodeStatus.DOWN, NodeStatus.DISCONNECTED)

    @property
    def is_draining(self) -> bool:
        return self.drain_strategy is not None

    @property
    def has_own_agent(self) -> bool:
        if self.external:
            return False
        return (self.attributes or {}).get("nomad.version", "").endswith(OWN_BUILD)

    @property
    def has_simulated_agent(self) -> bool:
        if self.external:
            return False
        # Our own agent has `nodestate.version` too, but advertises no address.
        attributes = self.attributes or ()
        return ADOPTED in attributes or (
            "nodestate.version" in attributes
            and "nomad.advertise.address" in attributes
        )

    @property
    def has_real_agent(self) -> bool:
        """Say whether Nomad's agent or ours registered the node, even if the agent is gone now."""
        if self.external or self.has_simulated_agent:
            return False
        return self.has_own_agent or REVISION in (self.attributes or ())


# Node pools
#
# A node is in one pool. A job names the pool whose nodes may run it, or `all`.

ALL_POOLS: Final = "all"
"""The built-in pool that contains every node; jobs may name it, but no node registers in it."""
FIRST_INDEX: Final = 1
"""The index at which the cluster was formed, and that of the built-in pools."""
POOL_DESCRIPTION_MAX: Final = 256
_NAME: Final = re.compile(r"[a-zA-Z0-9_-]{1,128}")


class NodePool(Record, frozen=True, kw_only=True):
    """A node pool; `meta` is free for operators' use."""

    name: str = ""
    description: str = ""
    meta: dict[str, str] | None = None
    create_index: int = 0
    modify_index: int = 0


def _built_in(name: str, description: str) -> NodePool:
    return NodePool(
        name=name,
        description=description,
        create_index=FIRST_INDEX,
        modify_index=FIRST_INDEX,
    )


BUILT_IN_POOLS: Final = {
    ALL_POOLS: _built_in(ALL_POOLS, "Node pool with all nodes in the cluster."),
    DEFAULT_POOL: _built_in(DEFAULT_POOL, "Default node pool."),
}
"""The pools that always exist; they cannot be changed, and are stored in no table."""


def is_pool_name(text: str) -> bool:
    return _NAME.fullmatch(text) is not None


# The class of a node: equal for nodes that a scheduler need not tell apart.
#
# Bit for bit what Nomad computed before it had node pools: 64-bit FNV-1 over the fields that
# count, maps as the xor of their entries, keys that start with `unique.` left out. Nomad 1.6
# also hashes the default pool, so its numbers differ. The class is computed when a node
# registers and travels in the command.

VERSION: Final = "v1:"
_OFFSET: Final = 14695981039346656037
_PRIME: Final = 1099511628211
_MASK: Final = 0xFFFF_FFFF_FFFF_FFFF
_REMEMBERED_TEXTS_MAX: Final = 16_384
_REMEMBERED_LENGTH_MAX: Final = 128


def _hash_bytes(content: bytes) -> int:
    value = _OFFSET
    for byte in content:
        value = (value * _PRIME & _MASK) ^ byte
    return value


@lru_cache(maxsize=4096)
def _pair(first: int, second: int) -> int:
    return _hash_bytes(struct.pack("<QQ", first, second))


def _hash_text(text: str) -> int:
    if len(text) > _REMEMBERED_LENGTH_MAX:
        return _hash_bytes(text.encode())
    return _remembered_hash(text)


# Thousands of nodes have the same texts, and a byte costs 80 ns: 670 us for a node of
# 2 KB, 20 us once its texts are known.
@lru_cache(maxsize=_REMEMBERED_TEXTS_MAX)
def _remembered_hash(text: str) -> int:
    return _hash_bytes(text.encode())


_UNSET: Final = _hash_bytes(b"\0")
_FIELD: Final = {
    name: _hash_text(name)
    for name in (
        "Attributes", "Bool", "Datacenter", "Devices", "Float", "Int", "Meta", "Name",
        "NodeClass", "NodePool", "NodeResources", "String", "Type", "Unit", "Vendor",
    )
}  # fmt: skip
_TYPE: Final = {
    name: _hash_text(name)
    for name in ("Attribute", "Node", "NodeDeviceResource", "NodeResources")
}


def compute_class(node: Node) -> str:
    """Return the computed class of a node, `v1:` and a decimal number."""
    fields = {
        "Datacenter": _hash_text(node.datacenter),
        "Attributes": _hash_texts(node.attributes),
        "Meta": _hash_texts(node.meta),
        "NodeClass": _hash_text(node.node_class),
        "NodeResources": _UNSET,
    }
    if node.node_resources is not None:
        devices = _hash_devices(node.node_resources.devices or ())
        fields["NodeResources"] = _hash_struct("NodeResources", {"Devices": devices})
    if node.node_pool != DEFAULT_POOL:
        fields["NodePool"] = _hash_text(node.node_pool)
    return f"{VERSION}{_hash_struct('Node', fields)}"


def _hash_struct(type_name: str, fields: Mapping[str, int]) -> int:
    value = _TYPE[type_name]
    for name, field_hash in fields.items():
        value ^= _pair(_FIELD[name], field_hash)
    return value


def _hash_texts(texts: Mapping[str, str] | None) -> int:
    value = 0
    for key, text in (texts or {}).items():
        if not key.startswith(UNIQUE_PREFIX):
            value ^= _hash_text(key) ^ _hash_text(text)
    return value


def _hash_devices(devices: Sequence[DeviceResource]) -> int:
    value = 0
    for device in devices:
        fields = {
            "Vendor": _hash_text(device.vendor),
            "Type": _hash_text(device.type),
            "Name": _hash_text(device.name),
            "Attributes": _hash_attributes(device.attributes),
        }
        value = _pair(value, _hash_struct("NodeDeviceResource", fields))
    return value


def _hash_attributes(attributes: Mapping[str, DeviceAttribute] | None) -> int:
    value = 0
    for key, attribute in (attributes or {}).items():
        if not key.startswith(UNIQUE_PREFIX):
            value ^= _hash_text(key) ^ _hash_attribute(attribute)
    return value


def _hash_attribute(attribute: DeviceAttribute) -> int:
    fields = dict.fromkeys(("Float", "Int", "String", "Bool"), _UNSET)
    fields["Unit"] = _hash_text(attribute.unit)
    if attribute.float_ is not None:
        fields["Float"] = _hash_bytes(struct.pack("<d", attribute.float_))
    if attribute.int_ is not None:
        fields["Int"] = _hash_bytes(struct.pack("<q", attribute.int_))
    if attribute.string is not None:
        fields["String"] = _hash_text(attribute.string)
    if attribute.bool_ is not None:
        fields["Bool"] = _hash_bytes(b"\1" if attribute.bool_ else b"\0")
    return _hash_struct("Attribute", fields)
