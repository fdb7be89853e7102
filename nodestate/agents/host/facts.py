"""Fingerprint this machine as a node record, from local sources only."""

import ipaddress
import math
import os
import platform
import pwd
import re
import signal
import socket
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import psutil
import structlog

from nodestate import __version__
from nodestate.agents.devices import DeviceSpec, registered_devices
from nodestate.agents.host.disk_offer import DiskOffer
from nodestate.agents.host.drivers.interface import Fingerprint
from nodestate.agents.host.names.askers import LINK
from nodestate.agents.identities import NOMAD_VERSION
from nodestate.errors import ConfigError
from nodestate.jobspec.agent_support import (
    AGENT_USER,
    MAX_KILL_TIMEOUT,
    ROOT,
    TASK_USERS,
)
from nodestate.jobspec.features import (
    ARTIFACTS,
    CHECKS,
    CONSUL_SERVICES,
    DEVICES,
    DISK_HANDOVERS,
    DISK_MIGRATION,
    FEATURES,
    IDENTITY,
    SELINUX_LABEL,
    STICKY_DISK,
    TEMPLATES,
    later_features,
)
from nodestate.jobspec.later_fields import LATER_FEATURES
from nodestate.model.deployment import SYSTEM_HEALTH
from nodestate.model.holds import REBOOT_WAIT_S
from nodestate.model.liveness import SIGNS_OF_LIFE
from nodestate.model.node import DEFAULT_NETWORK, OWN_BUILD, HostNetwork, HostVolume
from nodestate.model.text import format_duration, host_and_port

log = structlog.get_logger()

ASSUMED_MHZ: Final = 1000
ASSUMED_MBITS: Final = 1000
"""The CPU speed and the network speed that are assumed if a machine does not report its own, as is
the case with many virtual machines."""
CORE_MHZ_MIN: Final = 100
"""The lowest believable CPU speed. A lower reading counts as unknown: psutil gives 4 MHz for an
Apple M4."""

_FEATURES: Final = frozenset(
    {
        ARTIFACTS,
        CHECKS,
        CONSUL_SERVICES,
        DEVICES,
        DISK_HANDOVERS,
        DISK_MIGRATION,
        IDENTITY,
        SELINUX_LABEL,
        SIGNS_OF_LIFE,
        STICKY_DISK,
        SYSTEM_HEALTH,
        TEMPLATES,
        *LATER_FEATURES,
        *later_features(),
    }
)
"""The features that the agent has with any driver. Servers drop `identity` if they send no
tokens."""
_GO_ARCHITECTURES: Final = {
    "x86_64": "amd64",
    "aarch64": "arm64",
    "i686": "386",
    "armv7l": "arm",
}


class DockerSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The operator's settings for Docker; `consents` names the features that are allowed."""

    host: str
    infra_image: str
    consents: frozenset[str] = frozenset()
    image_delay_s: float | None = None
    """How long a pulled image stays after its last use; `None` for ever."""


class HostSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The operator's settings for the node; empty and zero values are detected."""

    name: str = ""
    datacenter: str = "dc1"
    node_class: str = ""
    node_pool: str = ""
    meta: dict[str, str] = msgspec.field(default_factory=dict)
    interface: str = ""
    host_networks: tuple[HostNetwork, ...] = ()
    reserved_ports: str = ""
    dynamic_port_min: int = 0
    dynamic_port_max: int = 0
    cpu_mhz: int = 0
    memory_mb: int = 0
    allocations_max: int = 0
    starts_ineligible: bool = False
    drain_deadline_s: float = 0.0
    drain_starts_first: bool = False
    reboot_wait_s: float = REBOOT_WAIT_S
    has_raw_exec: bool = False
    task_user: str = ""
    allowed_users: tuple[str, ...] = ()
    has_task_cgroups: bool = False
    dns_address: str = ""
    consul_api_address: str = ""
    service_namespaces: tuple[str, ...] = ()
    docker: DockerSpec | None = None
    host_volumes: tuple[HostVolume, ...] = ()
    devices: tuple[DeviceSpec, ...] = ()
    kill_timeout_s_max: float = math.inf
    """The longest `kill_timeout` that a task gets. See also `ending_wait_s_max`."""


class _Interface(NamedTuple):
    name: str
    address: ipaddress.IPv4Address | ipaddress.IPv6Address
    mbits: int
    label: str
    """The name under which the address is listed: `name`, or one such as `eth0:1`."""

    @property
    def has_own_label(self) -> bool:
        return self.label != self.name

    def is_named(self, name: str) -> bool:
        return name in (self.name, self.label)


class Facts:
    """Reads the machine's properties, and builds the node's record from them.

    Two readings are equal unless the machine has changed. For that reason the CPU's clock speed,
    which varies all the time, is read only once.
    """

    def __init__(self, spec: HostSpec, data_dir: Path) -> None:
        try:
            msgspec.json.encode(spec)
        except UnicodeEncodeError as error:
            raise ConfigError(f"{error.object!a} is not UTF-8") from None
        self._spec = spec
        self._core_mhz = _core_mhz()
        self._disk = DiskOffer(data_dir)
        self._interfaces: dict[str, _Interface] = {}
        self._constants = {
            "cpu.modelname": _cpu_model(),
            "unique.storage.volume": _volume(data_dir),
            AGENT_USER: _user(),
        }
        if math.isfinite(spec.kill_timeout_s_max):
            limit_ns = round(spec.kill_timeout_s_max * 1e9)
            self._constants[MAX_KILL_TIMEOUT] = format_duration(limit_ns)
        if spec.task_user:
            users = (spec.task_user, *spec.allowed_users)
            self._constants[TASK_USERS] = ",".join(users)

    def read(
        self,
        fingerprints: Mapping[str, Fingerprint],
        booked_mb: Mapping[str, int] = {},
    ) -> dict[str, Any]:
        """Return the node as it is registered, without id, secret and status."""
        spec = self._spec
        features = _FEATURES.union(*(one.features for one in fingerprints.values()))
        self._interfaces = _interfaces(spec, self._interfaces)
        interface = self._interfaces[DEFAULT_NETWORK]
        ip = str(interface.address)
        core_count = psutil.cpu_count() or 1
        cpu_mhz = spec.cpu_mhz or core_count * self._core_mhz
        memory_bytes = spec.memory_mb << 20 or psutil.virtual_memory().total
        free_bytes = self._disk.read(booked_mb)
        device = {"Mode": "host", "Device": interface.name}
        cidr = f"{ip}/{interface.address.max_prefixlen}"
        node: dict[str, Any] = {
            "Name": spec.name or socket.gethostname(),
            "Datacenter": spec.datacenter,
            "NodeClass": spec.node_class,
            "NodePool": spec.node_pool,
            # Lists of nodes show this address's host. The agent listens on no port.
            "HTTPAddr": host_and_port(ip, 0),
            "Meta": spec.meta,
            "Drivers": {},
            "HostVolumes": {
                one.name: msgspec.to_builtins(one) for one in spec.host_volumes
            },
            "Attributes": {
                **_system(),
                **self._constants,
                FEATURES: ",".join(sorted(features)),
                "cpu.numcores": str(core_count),
                "cpu.frequency": str(self._core_mhz),
                "cpu.totalcompute": str(cpu_mhz),
                "memory.totalbytes": str(memory_bytes),
                "unique.network.ip-address": ip,
                "unique.storage.bytesfree": str(free_bytes),
                "unique.storage.bytestotal": str(self._disk.total_bytes),
            },
            "NodeResources": {
                "Cpu": {"CpuShares": cpu_mhz, "TotalCpuCores": core_count},
                "Memory": {"MemoryMB": memory_bytes >> 20},
                "Disk": {"DiskMB": free_bytes >> 20},
                "Networks": [
                    {**device, "IP": ip, "CIDR": cidr, "MBits": interface.mbits}
                ],
                "NodeNetworks": _node_networks(self._interfaces),
                "MinDynamicPort": spec.dynamic_port_min,
                "MaxDynamicPort": spec.dynamic_port_max,
            },
        }
        if spec.allocations_max:
            node["NodeMaxAllocs"] = spec.allocations_max
        if spec.starts_ineligible:  # servers ignore it for a node that they know
            node["SchedulingEligibility"] = "ineligible"
        if spec.host_networks:
            named = {one.name: one for one in spec.host_networks}
            node["HostNetworks"] = msgspec.to_builtins(named)
        if spec.reserved_ports:
            reserved = {"ReservedHostPorts": spec.reserved_ports}
            node["ReservedResources"] = {"Networks": reserved}
        if spec.devices:
            node["NodeResources"]["Devices"] = registered_devices(spec.devices)
        for name, fingerprint in fingerprints.items():
            _add_driver(node, name, fingerprint)
        return node


def _add_driver(node: dict[str, Any], name: str, fingerprint: Fingerprint) -> None:
    attributes = {} if fingerprint.fault else fingerprint.attributes
    node["Drivers"][name] = {
        "Attributes": {f"driver.{name}": "true", **attributes},
        "Detected": True,
        "Healthy": not fingerprint.fault,
        "HealthDescription": fingerprint.fault or fingerprint.warning or "Healthy",
    }
    if not fingerprint.fault:
        node["Attributes"] |= {**attributes, f"driver.{name}": "1"}
    modes = [{"Mode": mode} for mode in fingerprint.network_modes]
    node["NodeResources"]["NodeNetworks"] += modes


def has_address(address: str) -> bool:
    """Say whether an interface has the address, even one that is down."""
    interfaces = psutil.net_if_addrs().values()
    return any(one.address == address for each in interfaces for one in each)


def _system() -> dict[str, str]:
    kernel, machine = platform.system().lower(), platform.machine()
    try:
        release = platform.freedesktop_os_release()
    except OSError:
        release = {"ID": kernel, "VERSION_ID": platform.mac_ver()[0]}
    return {
        "kernel.name": kernel,
        "kernel.arch": machine,
        "kernel.version": platform.release(),
        "os.name": release["ID"],
        "os.version": release.get("VERSION_ID", ""),
        "os.signals": ",".join(sorted(signal.Signals.__members__)),
        "cpu.arch": _GO_ARCHITECTURES.get(machine, machine),
        "nodestate.version": __version__,
        "nomad.version": NOMAD_VERSION + OWN_BUILD,
        "nomad.service_discovery": "true",
        "unique.hostname": socket.gethostname(),
    }


def _core_mhz() -> int:
    # Where the speed is unknown, psutil lacks the function, returns None, or raises (SystemError on
    # an Apple M5).
    with suppress(AttributeError, OSError, RuntimeError, SystemError):
        if speed := psutil.cpu_freq():
            for mhz in (speed.max, speed.current):
                if mhz >= CORE_MHZ_MIN:
                    return round(mhz)
    return ASSUMED_MHZ


def _cpu_model() -> str:
    with suppress(OSError):
        text = Path("/proc/cpuinfo").read_text("utf-8", "replace")
        if found := re.search(r"model name\s*: (.+)", text):
            return found[1]
    return platform.machine()


def _volume(path: Path) -> str:
    """Return the device that holds a path, as `df` names it."""
    with suppress(OSError):
        mounts = {one.mountpoint: one for one in psutil.disk_partitions(all=True)}
        for above in (path.resolve(), *path.resolve().parents):
            if mount := mounts.get(str(above)):
                return (mount.device or mount.fstype).encode(errors="replace").decode()
    return ""


def _user() -> str:
    with suppress(KeyError):
        return pwd.getpwuid(os.geteuid()).pw_name if os.geteuid() else ROOT
    return str(os.geteuid())


def _node_networks(interfaces: Mapping[str, _Interface]) -> list[dict[str, Any]]:
    networks: dict[str, dict[str, Any]] = {}
    for alias, (name, address, mbits, _) in interfaces.items():
        new = {"Mode": "host", "Device": name, "Speed": mbits, "Addresses": []}
        networks.setdefault(name, new)["Addresses"].append(
            {"Family": f"ipv{address.version}", "Alias": alias, "Address": str(address)}
        )
    return list(networks.values())


def _interfaces(
    spec: HostSpec, last: Mapping[str, _Interface]
) -> dict[str, _Interface]:
    """Return the interface of each host network that has an address."""
    links = psutil.net_if_stats()
    # A bridge such as docker0 has no carrier until its first container runs.
    down = {
        name for name, x in links.items() if not (x.isup or "up" in x.flags.split(","))
    }
    with_carrier = {name for name, x in links.items() if x.isup}
    usable: list[_Interface] = []
    for label, addresses in psutil.net_if_addrs().items():
        name = _link_of(label, links)
        if name in down or name == LINK:
            continue
        mbits = links[name].speed if name in links else 0
        usable += [
            _Interface(name, address, mbits or ASSUMED_MBITS, label)
            for one in addresses
            if one.family in (socket.AF_INET, socket.AF_INET6)
            and not (address := ipaddress.ip_address(one.address)).is_link_local
        ]
    live = [x for x in usable if x.name in with_carrier or x.is_named(spec.interface)]
    default = _default_interface(spec.interface, live, last.get(DEFAULT_NETWORK))
    found = {DEFAULT_NETWORK: default}
    for network in spec.host_networks:
        block = ipaddress.ip_network(network.cidr) if network.cidr else ()
        fitting = [
            one
            for one in (*live, *usable)
            if one.is_named(network.interface) or one.address in block
        ]
        if fitting:
            # An address with a label comes last: it often moves between machines.
            found[network.name] = min(
                fitting, key=lambda one: (one.has_own_label, one.address.version)
            )
        elif not last or network.name in last:
            log.warning("host network has no address", name=network.name)
    return found


def _link_of(label: str, links: Collection[str]) -> str:
    """Return the interface that an address label is on, such as `eth0` for `eth0:1`.

    If no interface's name begins the label, the label itself is returned.
    """
    return max((one for one in links if label.startswith(one)), key=len, default=label)


def _default_interface(
    wanted: str, usable: list[_Interface], last: _Interface | None
) -> _Interface:
    """Return the interface named `wanted`, or else that of the default route.

    Loopback is the last resort. `last` is the previous choice, which stays if nothing fits.
    """
    routed = _default_route()
    # While a link is down, the node must not move to loopback or to Docker's bridge.
    has_route = any(one.name == routed for one in usable)
    if last and not (wanted or has_route or last.address.is_loopback):
        wanted = last.name
    fitting = [one for one in usable if not wanted or one.is_named(wanted)]
    if last and not fitting:
        return last
    if not fitting:
        names = ", ".join(sorted({one.label for one in usable})) or "none"
        raise ConfigError(
            f'network interface "{wanted}" is not up with an address; these are: {names}'
        )
    return min(
        fitting,
        key=lambda one: (
            one.name != routed,
            one.has_own_label,
            one.address.is_loopback,
            one.address.version,
        ),
    )


def _default_route() -> str:
    with suppress(OSError):
        for line in Path("/proc/net/route").read_text(encoding="utf-8").splitlines():
            name, destination, *_ = line.split()
            if destination == "00000000":
                return name
    return ""
