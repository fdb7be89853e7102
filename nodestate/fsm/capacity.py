"""A node's free capacity: CPU, memory, disk, ports and bandwidth.

The scheduler chooses nodes by it, and the state machine checks plans by it. Amounts are
integers, so that all servers agree. Reserved resources count as taken.
"""

from collections.abc import Iterable, Sequence, Set as AbstractSet
from functools import lru_cache
from typing import Final, NamedTuple

from msgspec.structs import replace

from nodestate.model.allocation import (
    AllocatedPort,
    AllocatedResources,
    Allocation,
    total_cpu,
    total_memory_mb,
)
from nodestate.model.node import PORT_MAX, LegacyResources, NetworkResource, Node, Port

PORT_TEXTS_KEPT_MAX: Final = 64

CPU: Final = "cpu"
MEMORY: Final = "memory"
DISK: Final = "disk"
BANDWIDTH_EXCEEDED: Final = "bandwidth exceeded"
PORT_COLLISION: Final = "reserved port collision"


class Claim(NamedTuple):
    """What one allocation takes: MHz, MiB and MiB, and networks with their ports."""

    cpu: int = 0
    memory_mb: int = 0
    disk_mb: int = 0
    networks: tuple[NetworkResource, ...] = ()


def claim_of(resources: AllocatedResources) -> Claim:
    cpu = memory_mb = 0
    shared = resources.shared
    networks = shared.networks or []
    if shared.ports and networks:
        networks = by_address(networks[0], shared.ports)
    for task in resources.tasks.values():
        cpu += task.cpu.cpu_shares
        memory_mb += task.memory.memory_mb
        if task.networks:
            networks = networks + task.networks
    if resources.task_lifecycles:
        cpu, memory_mb = total_cpu(resources), total_memory_mb(resources)
    return Claim(cpu, memory_mb, shared.disk_mb, tuple(networks))


def by_address(
    network: NetworkResource, ports: Sequence[AllocatedPort]
) -> list[NetworkResource]:
    """Split a group's network so that each of its ports counts on its own address."""
    if all(port.host_ip == network.ip for port in ports):
        return [network]
    return [
        replace(network, reserved_ports=None, dynamic_ports=None),
        *(
            NetworkResource(ip=port.host_ip, reserved_ports=[Port(value=port.value)])
            for port in ports
        ),
    ]


def ports_of(claim: Claim) -> Claim:
    """Return the part of a claim that a plan does not free by stopping its allocation.

    Two tasks can share a processor while one of them shuts down, but not a port.
    """
    return Claim(networks=tuple(replace(one, mbits=0) for one in claim.networks))


def takes_room(allocation: Allocation) -> bool:
    """Say whether it holds its resources, which it does until it is client-terminal."""
    return not allocation.is_client_terminal


class Totals(NamedTuple):
    """A node's resources minus the reserved ones."""

    cpu: int
    memory_mb: int
    disk_mb: int
    networks: Sequence[NetworkResource]


def totals_of(node: Node) -> Totals:
    """Return the allocatable resources, from the legacy fields if the new ones are unset."""
    cpu, memory_mb, disk_mb, networks = _all_of(node)
    kept = node.reserved_resources
    if kept is not None:
        return Totals(
            cpu - kept.cpu.cpu_shares,
            memory_mb - kept.memory.memory_mb,
            disk_mb - kept.disk.disk_mb,
            networks,
        )
    older = node.reserved or LegacyResources()
    return Totals(
        cpu - older.cpu, memory_mb - older.memory_mb, disk_mb - older.disk_mb, networks
    )


def _all_of(node: Node) -> Totals:
    found = node.node_resources
    if found is not None:
        return Totals(
            found.cpu.cpu_shares,
            found.memory.memory_mb,
            found.disk.disk_mb,
            _with_device(found.networks),
        )
    older = node.resources or LegacyResources()
    return Totals(
        older.cpu, older.memory_mb, older.disk_mb, _with_device(older.networks)
    )


def _with_device(networks: list[NetworkResource] | None) -> list[NetworkResource]:
    return [network for network in networks or () if network.device]


@lru_cache(maxsize=PORT_TEXTS_KEPT_MAX)
def parse_ports(text: str) -> frozenset[int]:
    """Return the ports of a text such as `22,80,8000-9000`; none if it cannot be read.

    Each port is looked at once, however many parts of the text have it.
    """
    ranges: list[tuple[int, int]] = []
    for part in text.split(","):
        first, _, last = part.strip().partition("-")
        bounds = (first.strip(), (last or first).strip())
        if not all(bound.isascii() and bound.isdigit() for bound in bounds):
            return frozenset()
        if any(len(bound) > 5 or int(bound) > PORT_MAX for bound in bounds):
            return frozenset()
        ranges.append((int(bounds[0]), int(bounds[1])))
    ports: set[int] = set()
    following = 0
    for begin, end in sorted(ranges):
        ports.update(range(max(begin, following), end + 1))
        following = max(following, end + 1)
    return frozenset(ports)


class Room:
    """What is left of one node, as allocations come and go.

    As in Nomad, bandwidth is no resource on a node that reports `NodeNetworks`.
    """

    __slots__ = (
        "_collision_count",
        "_free_mbits",
        "_kept_by_address",
        "_kept_ports",
        "_port_counts",
        "free_cpu",
        "free_disk_mb",
        "free_memory_mb",
        "networks",
        "node",
        "totals",
    )

    def __init__(self, node: Node) -> None:
        totals = totals_of(node)
        self.node = node
        self.totals = totals
        self.free_cpu, self.free_memory_mb, self.free_disk_mb, self.networks = totals
        self._free_mbits: dict[str, int] = {}
        for network in totals.networks:
            free = self._free_mbits.get(network.device, 0)
            self._free_mbits[network.device] = free + network.mbits
        self._port_counts: dict[tuple[str, int], int] = {}
        self._collision_count = 0
        kept = node.reserved_resources
        text = kept.networks.reserved_host_ports if kept is not None else ""
        self._kept_ports = parse_ports(text) if text else frozenset()
        self._kept_by_address: dict[str, list[frozenset[int]]] = {}
        for interface in node.node_networks:
            for address in interface.addresses or ():
                if address.reserved_ports:
                    ports = parse_ports(address.reserved_ports)
                    self._kept_by_address.setdefault(address.address, []).append(ports)
        if kept is None and node.reserved is not None:
            self._change_networks(tuple(node.reserved.networks or ()), 1)

    def add(self, claim: Claim) -> None:
        """Take the resources, even if they do not fit."""
        self._change(claim, 1)

    def remove(self, claim: Claim) -> None:
        self._change(claim, -1)

    def _change(self, claim: Claim, sign: int) -> None:
        cpu, memory_mb, disk_mb, networks = claim
        self.free_cpu -= sign * cpu
        self.free_memory_mb -= sign * memory_mb
        self.free_disk_mb -= sign * disk_mb
        if networks:
            self._change_networks(networks, sign)

    def _change_networks(
        self, networks: tuple[NetworkResource, ...], sign: int
    ) -> None:
        for network in networks:
            free = self._free_mbits.get(network.device, 0)
            self._free_mbits[network.device] = free - sign * network.mbits
            for port in network.ports:
                self._change_port(network.ip, port.value, sign)

    def _change_port(self, address: str, value: int, sign: int) -> None:
        key = (address, value)
        before = self._port_counts.get(key, 0)
        after = before + sign
        assert after >= 0, "nothing is given back that was not taken"
        self._port_counts[key] = after
        is_impossible = self._is_kept(address, value) or not 0 <= value <= PORT_MAX
        if is_impossible or max(before, after) > 1:
            self._collision_count += sign

    def _is_kept(self, address: str, value: int) -> bool:
        kept = self._kept_by_address.get(address)
        if kept is not None and any(value in ports for ports in kept):
            return True
        return value in self._kept_ports

    def is_port_used(self, address: str, value: int) -> bool:
        """Say whether the port is allocated or reserved."""
        return self._is_kept(address, value) or bool(
            self._port_counts.get((address, value))
        )

    def free_mbits(self, device: str) -> int:
        return self._free_mbits.get(device, 0)

    def shortfall_of(self, cpu: int, memory_mb: int, disk_mb: int) -> str | None:
        """Return the resource that this much more would exhaust, `None` if it fits."""
        if cpu > self.free_cpu:
            return CPU
        if memory_mb > self.free_memory_mb:
            return MEMORY
        if disk_mb > self.free_disk_mb:
            return DISK
        return None

    def shortfall_for(self, claim: Claim) -> str | None:
        """Return what the claim lacks; collisions of ports that it does not take are ignored."""
        short = self.shortfall_of(claim.cpu, claim.memory_mb, claim.disk_mb)
        if short is not None or not claim.networks:
            return short
        collision_count = self._collision_count
        self._change_networks(claim.networks, 1)
        if self._collision_count > collision_count:
            short = PORT_COLLISION
        elif not self.node.node_networks and any(
            one.mbits and self._free_mbits[one.device] < 0 for one in claim.networks
        ):
            short = BANDWIDTH_EXCEEDED
        self._change_networks(claim.networks, -1)
        return short

    def shortfall(self, *, counts_ports: bool = True) -> str | None:
        """Return the resource that is overcommitted, `None` if everything fits."""
        short = self.shortfall_of(0, 0, 0)
        if short is not None:
            return short
        if counts_ports and self._collision_count:
            return PORT_COLLISION
        if any(free < 0 for free in self._free_mbits.values()):
            return None if self.node.node_networks else BANDWIDTH_EXCEEDED
        return None


def room_left(node: Node, allocations: Iterable[Allocation]) -> Room:
    """Return the node's free capacity; client-terminal allocations take none."""
    room = Room(node)
    for allocation in allocations:
        if takes_room(allocation):
            room.add(claim_of(allocation.allocated_resources))
    return room


def fits_once_stopped(node: Node, allocations: Iterable[Allocation]) -> bool:
    """Say whether the node's allocations fit once those that were told to stop have ended."""
    wanted = (one for one in allocations if not one.is_terminal)
    return room_left(node, wanted).shortfall() is None


def shortfall_of_changes(
    node: Node,
    allocations: Iterable[Allocation],
    freed_ids: AbstractSet[str],
    taken: Iterable[tuple[Claim, str]],
) -> str | None:
    """Return what a plan's share of a node lacks, `None` if it fits.

    `taken` has each new claim with the id of its predecessor. It may have the ports of that
    allocation, if freed, and of no other: an agent waits only for the predecessor to end.
    """
    room = Room(node)
    held: dict[str, Claim] = {}
    for allocation in filter(takes_room, allocations):
        claim = claim_of(allocation.allocated_resources)
        if allocation.id in freed_ids:
            claim = held[allocation.id] = ports_of(claim)
        room.add(claim)
    for claim, previous_id in taken:
        inherited = held.get(previous_id, Claim())
        room.remove(inherited)
        short = room.shortfall_for(claim)
        if short is not None:
            return short
        room.add(inherited)
        room.add(claim)
    return None
