"""Who may ask this node for names: loopback, the machine itself, and its containers."""

import math
import re
import socket
from contextlib import suppress
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface
from typing import Final

import psutil

from nodestate.clock import Clock

ALLOWED_S_MAX: Final = 10.0
"""How long an address may still ask after its interface has gone."""
REFUSED_S_MAX: Final = 0.1
"""How long a new bridge may be refused: strangers must not cost a reading each."""
REMEMBERED_MAX: Final = 4096
CONTAINER_BRIDGE: Final = re.compile(r"docker.*|br-[0-9a-f]{12}|(cni-)?podman\d+")
"""Other bridges, such as `br0` or `br-lan`, may lead to other machines."""

Interface = IPv4Interface | IPv6Interface


def read_interfaces() -> list[tuple[str, Interface]]:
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
    """Judges source addresses by the machine's interfaces, which come and go."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._read_s = -math.inf
        self._interfaces: list[tuple[str, Interface]] = []
        self._allowed: set[str] = set()

    def allows(self, host: str) -> bool:
        age_s = self._clock.monotonic_s() - self._read_s
        if host in self._allowed and age_s < ALLOWED_S_MAX:
            return True
        if age_s >= ALLOWED_S_MAX or (age_s >= REFUSED_S_MAX and not self._has(host)):
            with suppress(OSError):  # out of files: the last reading stays
                self._interfaces = read_interfaces()
            self._read_s = self._clock.monotonic_s()
            self._allowed.clear()
        is_allowed = self._has(host)
        if is_allowed and len(self._allowed) < REMEMBERED_MAX:
            self._allowed.add(host)
        return is_allowed

    def _has(self, host: str) -> bool:
        try:
            ip = ip_address(host)
        except ValueError:
            return False
        ip = getattr(ip, "ipv4_mapped", None) or ip
        return ip.is_loopback or any(
            ip in own.network if CONTAINER_BRIDGE.fullmatch(name) else ip == own.ip
            for name, own in self._interfaces
        )
