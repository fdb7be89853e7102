"""Fingerprint this machine as a node record, from local sources only."""

import ipaddress
import platform
import signal
import socket
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import psutil

from nodestate import __version__
from nodestate.agents.devices import DeviceSpec, registered_devices
from nodestate.agents.host.drivers.interface import Fingerprint
from nodestate.agents.identities import NOMAD_VERSION
from nodestate.errors import ConfigError
from nodestate.jobspec.agent_support import OWN_BUILD
from nodestate.jobspec.docker_config import DOCKER, HOST_BINDS, PRIVILEGED
from nodestate.jobspec.features import (
    ARTIFACTS,
    CHECKS,
    DEVICES,
    FEATURES,
    IDENTITY,
    TEMPLATES,
    VOLUMES,
    later_features,
)
from nodestate.model.node import HostVolume
from nodestate.model.text import host_and_port

RAW_EXEC: Final = "raw_exec"
ASSUMED_MHZ: Final = 1000
ASSUMED_MBITS: Final = 1000
"""For machines that do not tell their speeds, as many virtual ones."""
CORE_MHZ_MIN: Final = 100
"""A lower speed counts as unknown: psutil gives 4 MHz for an Apple M4."""

_FEATURES: Final = frozenset(
    {ARTIFACTS, CHECKS, DEVICES, IDENTITY, TEMPLATES, *later_features()}
)
"""What the agent does with any driver. Servers drop `identity` if they send no tokens."""
_GO_ARCHITECTURES: Final = {
    "x86_64": "amd64",
    "aarch64": "arm64",
    "i686": "386",
    "armv7l": "arm",
}


class DockerSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The operator's settings for Docker; `consents` are features."""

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
    cpu_mhz: int = 0
    memory_mb: int = 0
    has_raw_exec: bool = False
    docker: DockerSpec | None = None
    host_volumes: tuple[HostVolume, ...] = ()
    devices: tuple[DeviceSpec, ...] = ()
    kill_timeout_s_max: float = 30.0
    """Nomad's `max_kill_timeout`; it bounds how long the agent takes to shut down."""


class _Interface(NamedTuple):
    name: str
    address: ipaddress.IPv4Address | ipaddress.IPv6Address
    mbits: int


class Facts:
    """Reads the machine. Two readings are equal unless the machine has changed.

    So clock speed and used disk space, which move all the time, are read only once.
    """

    def __init__(self, spec: HostSpec, data_dir: Path) -> None:
        try:
            msgspec.json.encode(spec)
        except UnicodeEncodeError as error:
            raise ConfigError(f"{error.object!a} is not UTF-8") from None
        self._spec = spec
        self._data_dir = data_dir
        self._core_mhz = _core_mhz()
        disk = psutil.disk_usage(str(data_dir))
        self._disk_used_bytes = disk.total - disk.free

    def read(
        self, fingerprints: Mapping[str, Fingerprint] | str = ""
    ) -> dict[str, Any]:
        """Return the node as it is registered, without id, secret and status."""
        spec = self._spec
        if isinstance(fingerprints, str):
            fingerprints = _fingerprints(spec, fingerprints)
        features = _FEATURES.union(*(one.features for one in fingerprints.values()))
        interface = _interface(spec.interface)
        ip = str(interface.address)
        core_count = psutil.cpu_count() or 1
        cpu_mhz = spec.cpu_mhz or core_count * self._core_mhz
        memory_bytes = spec.memory_mb << 20 or psutil.virtual_memory().total
        # In whole GiB: on ZFS and APFS the size moves with what other volumes use.
        disk_bytes = psutil.disk_usage(str(self._data_dir)).total
        free_bytes = max(disk_bytes - self._disk_used_bytes, 0)
        free_bytes = free_bytes >> 30 << 30 or free_bytes
        device = {"Mode": "host", "Device": interface.name}
        family = f"ipv{interface.address.version}"
        cidr = f"{ip}/{interface.address.max_prefixlen}"
        node: dict[str, Any] = {
            "Name": spec.name or socket.gethostname(),
            "Datacenter": spec.datacenter,
            "NodeClass": spec.node_class,
            "NodePool": spec.node_pool,
            # Lists show the host of this. The agent listens on no port.
            "HTTPAddr": host_and_port(ip, 0),
            "Meta": spec.meta,
            "Drivers": {},
            "HostVolumes": {
                one.name: msgspec.to_builtins(one) for one in spec.host_volumes
            },
            "Attributes": {
                **_system(),
                FEATURES: ",".join(sorted(features)),
                "cpu.numcores": str(core_count),
                "cpu.frequency": str(self._core_mhz),
                "cpu.totalcompute": str(cpu_mhz),
                "memory.totalbytes": str(memory_bytes),
                "unique.network.ip-address": ip,
                "unique.storage.bytesfree": str(free_bytes),
            },
            "NodeResources": {
                "Cpu": {"CpuShares": cpu_mhz, "TotalCpuCores": core_count},
                "Memory": {"MemoryMB": memory_bytes >> 20},
                "Disk": {"DiskMB": free_bytes >> 20},
                "Networks": [
                    {**device, "IP": ip, "CIDR": cidr, "MBits": interface.mbits}
                ],
                "NodeNetworks": [
                    {
                        **device,
                        "Speed": interface.mbits,
                        "Addresses": [
                            {"Family": family, "Alias": "default", "Address": ip}
                        ],
                    }
                ],
            },
        }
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
        "HealthDescription": fingerprint.fault or "Healthy",
    }
    if not fingerprint.fault:
        node["Attributes"] |= {**attributes, f"driver.{name}": "1"}
    modes = [{"Mode": mode} for mode in fingerprint.network_modes]
    node["NodeResources"]["NodeNetworks"] += modes


def _fingerprints(spec: HostSpec, docker_version: str) -> dict[str, Fingerprint]:
    """Stand in for the drivers, for a caller that only knows Docker's version."""
    fingerprints = {RAW_EXEC: Fingerprint()} if spec.has_raw_exec else {}
    if spec.docker is not None:
        shown = sorted(spec.docker.consents & {PRIVILEGED, HOST_BINDS})
        fingerprints[DOCKER] = Fingerprint(
            "" if docker_version else "Docker does not answer",
            {"driver.docker.version": docker_version}
            | {f"driver.{feature}.enabled": "true" for feature in shown},
            spec.docker.consents | {VOLUMES},
            ("bridge",),
        )
    return fingerprints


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
    # Where there is no answer psutil lacks the function, returns None, or raises
    # (SystemError on an Apple M5).
    with suppress(AttributeError, OSError, RuntimeError, SystemError):
        if speed := psutil.cpu_freq():
            for mhz in (speed.max, speed.current):
                if mhz >= CORE_MHZ_MIN:
                    return round(mhz)
    return ASSUMED_MHZ


def _interface(wanted: str) -> _Interface:
    """Return the one that is named, or else that of the default route; loopback last."""
    links = psutil.net_if_stats()
    usable = [
        _Interface(name, address, links[name].speed or ASSUMED_MBITS)
        for name, addresses in psutil.net_if_addrs().items()
        if name in links and links[name].isup
        for one in addresses
        if one.family in (socket.AF_INET, socket.AF_INET6)
        and not (address := ipaddress.ip_address(one.address)).is_link_local
    ]
    fitting = [one for one in usable if wanted in ("", one.name)]
    if not fitting:
        names = ", ".join(sorted({one.name for one in usable})) or "none"
        raise ConfigError(
            f'network interface "{wanted}" is not up with an address; these are: {names}'
        )
    routed = _default_route()
    return min(
        fitting,
        key=lambda one: (
            one.name != routed,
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
