"""A node's free capacity: CPU, cores, memory, disk, ports, bandwidth and devices.

The scheduler uses these rules to choose nodes, and the state machine to check plans. Amounts
are integers, so that all servers agree. Resources that a node reserves for itself count as
taken.
"""

import re
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from nodestate.model.allocation import (
    AllocatedPort,
    AllocatedResources,
    Allocation,
    InstanceKey,
    held_instances,
    instance_id,
    instances_of,
    total_cpu,
    total_memory_mb,
)
from nodestate.model.node import (
    PORT_MAX,
    CpuResources,
    DeviceResource,
    NetworkResource,
    Node,
    Port,
)
from nodestate.model.totals import resources_of, totals_of

PORT_TEXTS_KEPT_MAX: Final = 64

CPU: Final = "cpu"
CORES: Final = "cores"
MEMORY: Final = "memory"
DISK: Final = "disk"
ALLOCATION_COUNT: Final = "allocations"
BANDWIDTH_EXCEEDED: Final = "bandwidth exceeded"
PORT_COLLISION: Final = "reserved port collision"
DEVICE_COLLISION: Final = "device oversubscribed"


class Claim(Struct, frozen=True, gc=False):
    """The resources that one allocation takes on its node.

    `cpu` is in MHz. `allocations` is 1 for a whole allocation, and 0 for a part of one or for
    the node's own reservation.
    """

    cpu: int = 0
    memory_mb: int = 0
    disk_mb: int = 0
    networks: tuple[NetworkResource, ...] = ()
    cores: tuple[int, ...] = ()
    devices: tuple[InstanceKey, ...] = ()
    allocations: int = 0


def claim_of(resources: AllocatedResources) -> Claim:
    """Add up the resources of an allocation's group and tasks.

    If tasks have lifecycles, CPU and memory are the most that is used at one time, not the sum.
    """
    cpu = memory_mb = 0
    cores: tuple[int, ...] = ()
    devices: tuple[InstanceKey, ...] = ()
    shared = resources.shared
    networks = shared.networks or []
    if shared.ports and networks:
        networks = by_address(networks[0], shared.ports)
    for task in resources.tasks.values():
        cpu += task.cpu.cpu_shares
        memory_mb += task.memory.memory_mb
        if task.networks:
            networks = networks + task.networks
        if task.cpu.reserved_cores:
            cores += task.cpu.reserved_cores
        if task.devices:
            devices += instances_of(task)
    if resources.task_lifecycles:
        cpu = total_cpu(resources)
        memory_mb = total_memory_mb(resources)
    return Claim(cpu, memory_mb, shared.disk_mb, tuple(networks), cores, devices, 1)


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


def held_part(claim: Claim) -> Claim | None:
    """Return the part of a claim that stays taken while its allocation is stopping.

    A new task can share CPU, memory, disk and bandwidth with one that is shutting down, but not a
    port, a core or a device. Return `None` if the claim has no networks, cores or devices.
    """
    if not (claim.networks or claim.cores or claim.devices):
        return None
    networks = tuple(replace(one, mbits=0) for one in claim.networks)
    return Claim(networks=networks, cores=claim.cores, devices=claim.devices)


def takes_room(allocation: Allocation) -> bool:
    """Say whether the allocation holds its resources, as it does until it is client-terminal."""
    return not allocation.is_client_terminal


class Usage(Struct, frozen=True, gc=False):
    """The sum of the claims on a node, which the state keeps up to date for each node.

    `networked` counts the claims with networks. `ports` has the ports by address, and `mbits`
    the bandwidth by device. All sequences are sorted. A port, core or device instance appears
    twice while a new allocation waits for its predecessor to end.

    An address's ports are stored as a string, with `chr(port)` for each port. That is for
    speed: a string is the only immutable sequence that is copied and searched without touching
    an object for each item.
    """

    cpu: int = 0
    memory_mb: int = 0
    disk_mb: int = 0
    networked: int = 0
    ports: tuple[tuple[str, str], ...] = ()
    mbits: tuple[tuple[str, int], ...] = ()
    cores: tuple[int, ...] = ()
    devices: tuple[InstanceKey, ...] = ()
    allocations: int = 0

    def plus(self, claim: Claim, sign: int = 1) -> Usage:
        """Return this usage with the claim added, or subtracted if `sign` is -1."""
        networked = self.networked
        ports = self.ports
        mbits = self.mbits
        cores = self.cores
        devices = self.devices
        if claim.networks:
            networked += sign
            for network in claim.networks:
                if network.reserved_ports or network.dynamic_ports:
                    ports = _with_ports(ports, network, sign)
                if network.mbits:
                    total = dict(mbits).get(network.device, 0) + sign * network.mbits
                    mbits = _with_entry(mbits, network.device, total)
        if claim.cores:
            cores = _with_items(cores, claim.cores, sign)
        if claim.devices:
            devices = _with_items(devices, claim.devices, sign)
        return Usage(
            self.cpu + sign * claim.cpu,
            self.memory_mb + sign * claim.memory_mb,
            self.disk_mb + sign * claim.disk_mb,
            networked,
            ports,
            mbits,
            cores,
            devices,
            self.allocations + sign * claim.allocations,
        )

    def has_port(self, value: int, address: str | None = None) -> bool:
        """Say whether the port is taken on `address`; if that is `None`, on any address."""
        character = _character_of(value)
        for known, taken in self.ports:
            if character in taken and address in (None, known):
                return True
        return False


NO_USAGE: Final = Usage()


def _with_items[S: (int, InstanceKey)](
    items: tuple[S, ...], more: tuple[S, ...], sign: int
) -> tuple[S, ...]:
    """Return `items` sorted, with `more` added, or removed if `sign` is -1."""
    counts = Counter(items)
    if sign > 0:
        counts.update(more)
    else:
        counts.subtract(more)
    return tuple(sorted(counts.elements()))


def _character_of(port: int) -> str:
    """Return the character for a port in `Usage.ports`; all ports out of range share one."""
    return chr(port if 0 <= port <= PORT_MAX else PORT_MAX + 1)


def _with_ports(
    ports: tuple[tuple[str, str], ...], network: NetworkResource, sign: int
) -> tuple[tuple[str, str], ...]:
    """Return `Usage.ports` with the network's ports added, or removed if `sign` is -1."""
    taken = dict(ports).get(network.ip, "")
    for port in network.ports:
        character = _character_of(port.value)
        if sign > 0:
            position = bisect_left(taken, character)
            taken = taken[:position] + character + taken[position:]
        else:
            assert character in taken, "nothing is given back that was not taken"
            taken = taken.replace(character, "", 1)
    return _with_entry(ports, network.ip, taken)


def _with_entry[V: (int, str)](
    entries: tuple[tuple[str, V], ...], name: str, value: V
) -> tuple[tuple[str, V], ...]:
    """Return the sorted pairs with `name` set to `value`, or removed if `value` is 0 or empty."""
    values = dict(entries)
    values[name] = value
    if not value:
        del values[name]
    return tuple(sorted(values.items()))


def _has_twice(items: Sequence[Any]) -> bool:
    return len(set(items)) < len(items)


def reservable_cores(node: Node) -> set[int]:
    """Return the cores that a task may reserve for its exclusive use."""
    found = node.node_resources
    kept = node.reserved_resources
    cores = set(found.cpu.reservable_cpu_cores or ()) if found else set()
    return cores.difference(kept.cpu.reserved_cpu_cores or ()) if kept else cores


def core_count(node: Node) -> int:
    """Return how many cores the node has, 0 if the node does not report that."""
    cpu = node.node_resources.cpu if node.node_resources else CpuResources()
    count = max(cpu.total_cpu_cores, len(cpu.reservable_cpu_cores or ()))
    text = (node.attributes or {}).get("cpu.numcores", "")
    return count or (int(text) if re.fullmatch("[0-9]{1,6}", text) else 0)


def shares_per_core(node: Node) -> int:
    """Return the MHz of one core. The node's `core_count` must not be 0."""
    cpu, *_ = resources_of(node)
    return cpu // core_count(node)


def devices_on(node: Node) -> Sequence[DeviceResource]:
    return (node.node_resources.devices or ()) if node.node_resources else ()


def healthy_instances(node: Node) -> set[InstanceKey]:
    return {
        (device.vendor, device.type, device.name, one.id)
        for device in devices_on(node)
        for one in device.instances or ()
        if one.healthy
    }


@lru_cache(maxsize=PORT_TEXTS_KEPT_MAX)
def parse_ports(text: str) -> frozenset[int]:
    """Return the ports of a text such as `22,80,8000-9000`; none if the text is invalid.

    Overlapping ranges are merged, so a text that repeats a large range takes no longer.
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
    first_unseen = 0
    for begin, end in sorted(ranges):
        ports.update(range(max(begin, first_unseen), end + 1))
        first_unseen = max(first_unseen, end + 1)
    return frozenset(ports)


class Room:
    """The free capacity of one node, which `add` and `remove` change.

    As in Nomad, bandwidth is not limited on a node that reports `NodeNetworks`.
    """

    __slots__ = ("_kept_ports", "_usage", "node", "totals")

    def __init__(self, node: Node, usage: Usage = NO_USAGE) -> None:
        self.node = node
        self.totals = totals_of(node)
        self._usage = usage
        self._kept_ports: dict[str, list[frozenset[int]]] = {}
        if node.reserved_resources is None and node.reserved and node.reserved.networks:
            self.add(Claim(networks=tuple(node.reserved.networks)))

    def free_mbits(self, device: str) -> int:
        total = sum(one.mbits for one in self.totals.networks if one.device == device)
        return total - dict(self._usage.mbits).get(device, 0)

    def free_cores(self) -> set[int]:
        return reservable_cores(self.node).difference(self._usage.cores)

    def has_too_many(self, more: int = 0) -> bool:
        """Say whether the node would exceed its `NodeMaxAllocs` with `more` allocations added.

        The limit only prevents placements: it stops no allocation.
        """
        limit = self.node.node_max_allocs or 0
        return limit > 0 and self._usage.allocations + more > limit

    def add(self, claim: Claim) -> None:
        """Count the claim's resources as taken, even if they do not fit."""
        self._usage = self._usage.plus(claim)

    def remove(self, claim: Claim) -> None:
        self._usage = self._usage.plus(claim, -1)

    def is_port_used(self, address: str, value: int) -> bool:
        """Say whether the port is allocated, reserved, or out of range."""
        return self._usage.has_port(value, address) or self._is_kept(address, value)

    def _is_kept(self, address: str, value: int) -> bool:
        """Say whether the node reserves the port for itself, or the port is out of range."""
        kept = self._kept_ports.get(address)
        if kept is None:
            kept = self._kept_ports[address] = _kept_ports(self.node, address)
        for ports in kept:
            if value in ports:
                return True
        return not 0 <= value <= PORT_MAX

    def shortfall_of(self, cpu: int, memory_mb: int, disk_mb: int) -> str | None:
        """Return the first resource that lacks room for these additional amounts, or `None`."""
        totals = self.totals
        usage = self._usage
        if usage.cpu + cpu > totals.cpu:
            return CPU
        if usage.memory_mb + memory_mb > totals.memory_mb:
            return MEMORY
        if usage.disk_mb + disk_mb > totals.disk_mb:
            return DISK
        return None

    def shortfall_for(self, claim: Claim) -> str | None:
        """Return the resource that lacks room for the claim, or `None` if the claim fits.

        A collision of ports, cores or devices among the node's other claims is ignored. The limit
        on the number of allocations is not checked: see `has_too_many`.
        """
        cores = claim.cores
        devices = claim.devices
        if devices and (
            _has_twice(devices) or not set(devices).isdisjoint(self._usage.devices)
        ):
            return DEVICE_COLLISION
        if cores and (_has_twice(cores) or not self.free_cores().issuperset(cores)):
            return CORES
        short = self.shortfall_of(claim.cpu, claim.memory_mb, claim.disk_mb)
        if short is not None or not claim.networks:
            return short
        ports = [(port.value, one.ip) for one in claim.networks for port in one.ports]
        if _has_twice(ports) or any(self.is_port_used(ip, port) for port, ip in ports):
            return PORT_COLLISION
        for device in (one.device for one in claim.networks if one.mbits):
            asked = sum(one.mbits for one in claim.networks if one.device == device)
            if asked > self.free_mbits(device) and not self.node.node_networks:
                return BANDWIDTH_EXCEEDED
        return None

    def is_any_instance_held(self, devices: Sequence[InstanceKey]) -> bool:
        """Say whether any of these device instances is taken, comparing only type and id.

        Vendor and model are ignored, because a node may have renamed a device that is in use.
        A taken instance whose type the node no longer has matches by its id alone.
        """
        held = held_instances(self.node, self._usage.devices)
        return not held.isdisjoint(map(instance_id, devices))

    def shortfall(self, *, counts_held: bool = True) -> str | None:
        """Return a resource that is overcommitted already, or `None` if everything fits.

        Ports and cores are checked only if `counts_held` is true; a port or core may be taken
        twice while a new allocation waits for its predecessor to end. Devices and the number of
        allocations are never checked.
        """
        short = self.shortfall_of(0, 0, 0)
        if short is not None:
            return short
        ports = self._usage.ports if counts_held else ()
        cores = self._usage.cores if counts_held else ()
        for address, taken in ports:
            if _has_twice(taken) or any(self._is_kept(address, ord(c)) for c in taken):
                return PORT_COLLISION
        if _has_twice(cores):
            return CORES
        devices = {one.device for one in self.totals.networks}
        devices.update(device for device, _ in self._usage.mbits)
        if not self.node.node_networks and any(self.free_mbits(d) < 0 for d in devices):
            return BANDWIDTH_EXCEEDED
        return None


def _kept_ports(node: Node, address: str) -> list[frozenset[int]]:
    """Return the sets of ports that the node keeps for itself on an address."""
    kept = node.reserved_resources
    texts = [kept.networks.reserved_host_ports] if kept is not None else []
    for interface in node.node_networks:
        addresses = interface.addresses or ()
        texts += [one.reserved_ports for one in addresses if one.address == address]
    return [parse_ports(text) for text in texts if text]


def room_left(node: Node, allocations: Iterable[Allocation]) -> Room:
    """Return the node's free capacity; client-terminal allocations take none."""
    room = Room(node)
    for allocation in allocations:
        if takes_room(allocation):
            room.add(claim_of(allocation.allocated_resources))
    return room


def fits_once_stopped(node: Node, allocations: Iterable[Allocation]) -> bool:
    """Say whether the allocations fit on the node once those that are told to stop have ended.

    As in `Room.shortfall`, devices and the number of allocations are not checked.
    """
    wanted = (one for one in allocations if not one.is_terminal)
    return room_left(node, wanted).shortfall() is None


def shortfall_of_changes(
    room: Room, freed: Iterable[Allocation], taken: Sequence[tuple[Claim, str, bool]]
) -> str | None:
    """Return the resource that a plan's changes on one node lack, or `None` if they fit.

    `freed` has the allocations that the plan stops or updates. `taken` has, for each new claim:
    the claim, the id of its predecessor, and whether to check its devices with
    `is_any_instance_held` too. Without new claims the answer is `None`, even on an overcommitted
    node. This function changes `room`, which must not be used afterwards.

    A new claim may reuse the ports, cores and devices of its own predecessor, if that is freed,
    but not those of any other freed allocation. The agent waits only for the predecessor to end.
    """
    held: dict[str, Claim] = {}
    for allocation in filter(takes_room, freed):
        claim = claim_of(allocation.allocated_resources)
        room.remove(claim)
        kept = held_part(claim)
        if kept is not None:
            held[allocation.id] = kept
            room.add(kept)
    for number, (claim, previous_id, is_by_id) in enumerate(taken, 1):
        inherited = held.get(previous_id)
        if inherited is not None:
            room.remove(inherited)
        if is_by_id and claim.devices and room.is_any_instance_held(claim.devices):
            return DEVICE_COLLISION
        short = room.shortfall_for(claim)
        if short is not None or number == len(taken):
            return short
        if inherited is not None:
            room.add(inherited)
        room.add(claim)
    return None
