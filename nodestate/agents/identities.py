"""Derives the ids, secrets and registrations of simulated nodes from a seed."""

import hashlib
import uuid
from ipaddress import IPv4Address
from typing import Any, Final

import msgspec

from nodestate import __version__
from nodestate.agents.devices import DeviceSpec, registered_devices
from nodestate.model.deployment import SYSTEM_HEALTH
from nodestate.model.liveness import SIGNS_OF_LIFE
from nodestate.model.node import NodeStatus
from nodestate.model.text import format_rfc3339

__all__ = ["FleetSpec"]

NODES_MAX: Final = 50_000
FIRST_ADDRESS: Final = IPv4Address("198.18.0.1")
"""The default IP address of a fleet's first node. RFC 2544 reserves 198.18.0.0/15 for tests, so
`ssh` to a node finds no real machine."""
_MBITS: Final = 1000
_CPU_CORES: Final = 4
NOMAD_VERSION: Final = "1.6.3"
"""The reported agent version, which constraints and exporters read."""


class FleetSpec(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a fleet of simulated nodes: how many there are, and what they are like.

    The nodes take their datacenter from `datacenters` and their class from `classes`, round robin.
    CPU is in MHz; memory and disk are in MiB. `attributes` and `meta` are added to what every node
    has.
    """

    node_count: int
    seed: str = "0"
    name_prefix: str = "simulated"
    first_address: IPv4Address = FIRST_ADDRESS
    datacenters: tuple[str, ...] = ("dc1",)
    classes: tuple[str, ...] = ("",)
    node_pool: str = ""
    cpu_mhz: int = 4000
    memory_mb: int = 8192
    disk_mb: int = 102_400
    drivers: tuple[str, ...] = ("docker", "exec", "raw_exec", "mock_driver")
    attributes: dict[str, str] = msgspec.field(default_factory=dict)
    meta: dict[str, str] = msgspec.field(default_factory=dict)
    links: dict[str, str] = msgspec.field(default_factory=dict)
    devices: tuple[DeviceSpec, ...] = ()
    shows_life: bool = False
    """Whether each node keeps a WebSocket open and answers the servers' pings, as a real agent
    does."""
    nodes: tuple[Identity, ...] = ()
    """All `node_count` nodes, for a fleet whose nodes differ. If it is empty, the nodes are derived
    from the other fields."""


class Adoption(msgspec.Struct, frozen=True, kw_only=True):
    """What the servers know of a node that a simulated agent takes over from another agent."""

    status: NodeStatus
    instance_ids: dict[str, set[str]]
    """The ids of the node's registered service instances, by allocation id."""


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """What an agent needs to speak for a node: its id, its secret, and the record to register.

    The record, `node`, has no status; `registration` adds it.
    """

    number: int
    node_id: str
    secret_id: str
    name: str
    node: dict[str, Any]
    adoption: Adoption | None = None
    """Set if the node is registered already, and the agent must leave its record as it is."""
    receipt: str = ""
    """The receipt from the leader's answer to the previous heartbeat. This field and the next two
    are used only in heartbeats."""
    has_socket: bool = False
    restarts: bool = False

    def registration(self, status: str, now_ns: int = 0) -> dict[str, Any]:
        """Return the registration body, with `now_ns` as the drivers' update time."""
        seen = {"UpdateTime": format_rfc3339(now_ns)}
        drivers = {name: each | seen for name, each in self.node["Drivers"].items()}
        secret = {"SecretID": self.secret_id, "Status": status}
        return {**self.node, "Drivers": drivers, **secret}


def identities(spec: FleetSpec) -> list[Identity]:
    """Return the identities of a fleet's nodes, in the order of their numbers, from 0."""
    if spec.nodes:
        assert len(spec.nodes) == spec.node_count
        return list(spec.nodes)
    return [_identity(spec, number) for number in range(spec.node_count)]


def adopted_secret(seed: str, node_id: str) -> str:
    """Return the secret of a node that a simulated agent adopts."""
    return _uuid(seed, f"secret {node_id}")


def _identity(spec: FleetSpec, number: int) -> Identity:
    node_id = _uuid(spec.seed, f"node {number}")
    name = f"{spec.name_prefix}-{number:05d}"
    address = str(spec.first_address + number)
    node: dict[str, Any] = {
        "ID": node_id,
        "Name": name,
        "Datacenter": spec.datacenters[number % len(spec.datacenters)],
        "NodeClass": spec.classes[number % len(spec.classes)],
        "NodePool": spec.node_pool,
        "HTTPAddr": f"{address}:4646",
        "Attributes": _attributes(spec, name, address),
        "Meta": dict(spec.meta),
        "Drivers": {driver: healthy_driver(driver) for driver in spec.drivers},
        "NodeResources": {
            "Cpu": {"CpuShares": spec.cpu_mhz},
            "Memory": {"MemoryMB": spec.memory_mb},
            "Disk": {"DiskMB": spec.disk_mb},
            "Networks": [_network(address)],
        },
        "Resources": {
            "CPU": spec.cpu_mhz,
            "MemoryMB": spec.memory_mb,
            "DiskMB": spec.disk_mb,
            "Networks": [_network(address)],
        },
    }
    if spec.links:
        node["Links"] = dict(spec.links)
    if spec.devices:
        node["NodeResources"]["Devices"] = registered_devices(spec.devices)
    return Identity(
        number=number,
        node_id=node_id,
        secret_id=_uuid(spec.seed, f"secret {number}"),
        name=name,
        node=node,
    )


def _attributes(spec: FleetSpec, name: str, address: str) -> dict[str, str]:
    features = [SIGNS_OF_LIFE, SYSTEM_HEALTH] if spec.shows_life else [SYSTEM_HEALTH]
    return {
        "kernel.name": "linux",
        "kernel.arch": "x86_64",
        "kernel.version": "6.1.0-18-amd64",
        "os.name": "debian",
        "os.version": "12.11",
        "os.signals": "SIGHUP,SIGINT,SIGKILL,SIGQUIT,SIGTERM,SIGUSR1,SIGUSR2",
        "nodestate.features": ",".join(features),
        "nodestate.version": __version__,
        "nomad.version": NOMAD_VERSION,
        "nomad.service_discovery": "true",
        "nomad.advertise.address": f"{address}:4646",
        "cpu.arch": "amd64",
        "cpu.numcores": str(_CPU_CORES),
        "cpu.frequency": str(spec.cpu_mhz // _CPU_CORES),
        "cpu.totalcompute": str(spec.cpu_mhz),
        "memory.totalbytes": str(spec.memory_mb << 20),
        "unique.hostname": name,
        "unique.network.ip-address": address,
        **{f"driver.{driver}": "1" for driver in spec.drivers},
        **spec.attributes,
    }


def healthy_driver(name: str) -> dict[str, Any]:
    return {
        "Attributes": {f"driver.{name}": "true"},
        "Detected": True,
        "Healthy": True,
        "HealthDescription": "Healthy",
    }


def _network(address: str) -> dict[str, Any]:
    return {
        "Device": "eth0",
        "IP": address,
        "CIDR": f"{address}/32",
        "MBits": _MBITS,
    }


def _uuid(seed: str, text: str) -> str:
    digest = hashlib.sha256(f"{seed}\0{text}".encode()).digest()
    return str(uuid.UUID(bytes=digest[:16], version=4))
