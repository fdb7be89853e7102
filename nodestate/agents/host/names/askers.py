"""Decides who may query this node for names: loopback, the machine itself, and its containers."""

import re
import socket
from contextlib import suppress
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface
from typing import Final

import psutil

from nodestate.clock import Clock

READING_S_MAX: Final = 1.0
CONTAINER_BRIDGE: Final = re.compile(r"docker.*|br-[0-9a-f]{12}|(cni-)?podman\d+")
"""The names of container bridges. Other bridges, such as `br0` or `br-lan`, may lead to other
machines."""
LINK: Final = "nodestate0"
LINK_ADDRESS: Final = "198.51.100.253"
"""The address on the interface `LINK` at which systemd-resolved asks the agent. It is from a range
for documentation (RFC 5737): systemd-resolved 249 cannot reach a loopback address, and Consul would
bind a private address."""


def read_interfaces() -> list[tuple[str, IPv4Interface | IPv6Interface]]:
    """Return the machine's addresses with their interfaces' names, but no link-local IPv6."""
    found = []
    for name, addresses in psutil.net_if_addrs().items():
        for one in addresses:
            is_ip = one.family in (socket.AF_INET, socket.AF_INET6)
            if is_ip and one.netmask and "%" not in one.address:
                bits = int(ip_address(one.netmask)).bit_count()
                found.append((name, ip_interface(f"{one.address}/{bits}")))
    return found


class Askers:
    """Tells whether a source address is of this machine, of one of its containers, or of neither.

    The machine's interfaces come and go, so they are read again after `READING_S_MAX`.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._due_s = clock.monotonic_s()
        self._interfaces: list[tuple[str, IPv4Interface | IPv6Interface]] = []

    def allows(self, host: str) -> bool:
        return bool(self.interface_of(host))

    def is_container(self, host: str) -> bool:
        """Say whether an allowed source address is a container's.

        A container on the host's network asks from `docker0`'s own address.
        """
        if self.interface_of(host) != "lo":
            return True
        return ("docker0", host) in ((name, str(x.ip)) for name, x in self._interfaces)

    def interface_of(self, host: str) -> str:
        """Return "lo" for this machine's address, the bridge's name for a container's, else ""."""
        try:
            ip = ip_address(host.removeprefix("::ffff:") if "." in host else host)
        except ValueError:
            return ""
        if not ip.is_loopback and self._clock.monotonic_s() >= self._due_s:
            self._due_s = self._clock.monotonic_s() + READING_S_MAX
            with suppress(OSError):  # out of files: the last reading stays
                self._interfaces = read_interfaces()
        if ip.is_loopback or any(ip == own.ip for _, own in self._interfaces):
            return "lo"
        labels = (label for label, own in self._interfaces if ip in own.network)
        near = (one.partition(":")[0] for one in labels)  # `docker0:1` is on `docker0`
        return next(filter(CONTAINER_BRIDGE.fullmatch, near), "")
