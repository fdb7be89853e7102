"""Node usage as the plan so far would leave it; port assignment; seeded randomness.

An allocation takes capacity until it is client-terminal or this plan stops it. Its ports
it holds until it is client-terminal, against all but its successor. For anti-affinity, spreads
and distinct constraints it counts until it is terminal.
"""

import hashlib
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from functools import lru_cache
from ipaddress import ip_network
from itertools import chain
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from nodestate.fsm.capacity import Claim, Room, claim_of, held_part, takes_room
from nodestate.fsm.state import State
from nodestate.jobspec.constraints import target_reader
from nodestate.model.allocation import AllocatedPort, AllocatedResources, Allocation
from nodestate.model.job import JobKey
from nodestate.model.node import (
    DEFAULT_NETWORK,
    PORT_MAX,
    NetworkResource,
    Node,
    NodeKey,
    Port,
)
from nodestate.model.versions import HELD_PORTS_VERSION

T = TypeVar("T")

ALLOCATIONS_PER_STEP: Final = 512

Tally = dict[str, int]
"""Allocation counts by the value of a node property, without zeros."""


class Occupancy:
    """Free capacity and the job's allocation counts by node, during one plan."""

    __slots__ = (
        "_caches",
        "_counts",
        "_handed_over_id",
        "_job_key",
        "_rooms",
        "_state",
        "_stopped",
        "_tallies",
        "holds_ports",
    )

    def __init__(self, state: State, job_key: JobKey) -> None:
        self._state = state
        self._rooms: dict[NodeKey, Room] = {}
        self._caches: list[dict[NodeKey, Any]] = []
        self._stopped: dict[NodeKey, dict[str, Allocation]] = {}
        self._counts: dict[NodeKey, dict[str, int]] = {}
        self._tallies: dict[tuple[str, str | None], Tally] = {}
        self._job_key = job_key
        self._handed_over_id = ""
        # The state machine checks the plan by the rules of its version.
        self.holds_ports = state.version >= HELD_PORTS_VERSION

    def prepare(self) -> Generator[None, None, None]:
        """Count the job's allocations; call once, first."""
        allocations = self._state.allocations_of(self._job_key)
        for number, allocation in enumerate(allocations, 1):
            if not allocation.is_terminal:
                self._count(allocation.node_key, allocation.task_group, 1)
            if not number % ALLOCATIONS_PER_STEP:
                yield

    def room(self, key: NodeKey) -> Room:
        """Return the free capacity of a node, which must exist."""
        room = self._rooms.get(key)
        if room is None:
            room = self._rooms[key] = self._measured(key)
        return room

    def _measured(self, key: NodeKey) -> Room:
        """Start from the state's usage totals, unless networks are involved."""
        node = self._state.node(key)
        assert node is not None, "a node is measured while it is there"
        room = Room(node)
        stopped = self._stopped.get(key, {})
        usage = self._state.usage_of(key)
        if not usage.networked:
            room.add(Claim(usage.cpu, usage.memory_mb, usage.disk_mb))
            for allocation in stopped.values():
                if takes_room(allocation):
                    room.remove(claim_of(allocation.allocated_resources))
            return room
        for allocation in self._state.allocations_on(key):
            if not takes_room(allocation):
                continue
            claim = claim_of(allocation.allocated_resources)
            if allocation.id not in stopped:
                room.add(claim)
            elif self.holds_ports and allocation.id != self._handed_over_id:
                room.add(held_part(claim))
        return room

    def forgets_in(self, cache: dict[NodeKey, T]) -> None:
        """Register a cache whose entry for a node is dropped when the node's usage changes."""
        self._caches.append(cache)

    def count_on(self, key: NodeKey, group_name: str | None = None) -> int:
        """Return how many of the job, or of one group, are to stay on the node."""
        counts = self._counts.get(key)
        if counts is None:
            return 0
        if group_name is None:
            return sum(counts.values())
        return counts.get(group_name, 0)

    def tally(self, target: str, group_name: str | None) -> Tally:
        """Return how many of the job, or of one group, there are by value of a target."""
        tally = self._tallies.get((target, group_name))
        if tally is None:
            tally = self._tallies[target, group_name] = {}
            for key, counts in self._counts.items():
                for name, count in counts.items():
                    if group_name in {None, name}:
                        self._add_to_tally(tally, target, key, count)
        return tally

    def _add_to_tally(
        self, tally: Tally, target: str, key: NodeKey, count: int
    ) -> None:
        node = self._state.node(key)
        value = None if node is None else target_reader(target)(node)
        if value is None:
            return
        total = tally.get(value, 0) + count
        if total:
            tally[value] = total
        else:
            tally.pop(value, None)

    def stop(self, allocation: Allocation) -> None:
        """Count an allocation as stopped by the plan; idempotent."""
        stopped = self._stopped.setdefault(allocation.node_key, {})
        if allocation.id not in stopped:
            stopped[allocation.id] = allocation
            self._change(allocation, -1)

    def keep(self, allocation: Allocation) -> None:
        """Take the stop of an allocation back."""
        del self._stopped[allocation.node_key][allocation.id]
        self._change(allocation, 1)

    def _change(self, allocation: Allocation, sign: int) -> None:
        key = allocation.node_key
        room = self._rooms.get(key)
        if room is not None and takes_room(allocation):
            claim = claim_of(allocation.allocated_resources)
            held = held_part(claim) if self.holds_ports and claim.networks else Claim()
            room.remove(held if sign > 0 else claim)
            room.add(claim if sign > 0 else held)
        if not allocation.is_terminal:
            self._count(key, allocation.task_group, sign)
        self._touch(key)

    @contextmanager
    def handing_over(self, previous: Allocation | None) -> Iterator[None]:
        """Free an allocation's ports while its successor is placed, if the plan stops it."""
        if previous is None or not self._is_holding(previous):
            yield
            return
        key = previous.node_key
        ports = held_part(claim_of(previous.allocated_resources))
        self._handed_over_id = previous.id
        if key in self._rooms:
            self._rooms[key].remove(ports)
        self._touch(key)
        yield
        self._handed_over_id = ""
        if key in self._rooms:
            self._rooms[key].add(ports)
        self._touch(key)

    def _is_holding(self, allocation: Allocation) -> bool:
        return (
            self.holds_ports
            and allocation.id in self._stopped.get(allocation.node_key, ())
            and takes_room(allocation)
            and bool(claim_of(allocation.allocated_resources).networks)
        )

    def place(
        self, key: NodeKey, group_name: str, resources: AllocatedResources
    ) -> None:
        """Count a new allocation of the group."""
        self.room(key).add(claim_of(resources))
        self._count(key, group_name, 1)
        self._touch(key)

    def _count(self, key: NodeKey, group_name: str, change: int) -> None:
        counts = self._counts.setdefault(key, {})
        counts[group_name] = counts.get(group_name, 0) + change
        for (target, of_group), tally in self._tallies.items():
            if of_group in {None, group_name}:
                self._add_to_tally(tally, target, key, change)

    def _touch(self, key: NodeKey) -> None:
        for cache in self._caches:
            cache.pop(key, None)


# Seeded randomness
#
# The same state and evaluation must give the same plan on every machine and Python version,
# so SplitMix64 is written out here.

_MASK: Final = 0xFFFF_FFFF_FFFF_FFFF
_STEP: Final = 0x9E37_79B9_7F4A_7C15


class SeededRandom:
    """A seeded pseudo-random number generator."""

    __slots__ = ("_state",)

    def __init__(self, *seed: str | int) -> None:
        text = "\0".join(map(str, seed))
        self._state = int.from_bytes(hashlib.sha256(text.encode()).digest()[:8])

    def below(self, bound: int) -> int:
        """Return a number from 0 up to, and not including, `bound` (at most 2**32).

        The high bits count, so that no number is favoured by more than one in 2**32.
        """
        self._state = (self._state + _STEP) & _MASK
        mixed = self._state
        mixed = (mixed ^ (mixed >> 30)) * 0xBF58_476D_1CE4_E5B9 & _MASK
        mixed = (mixed ^ (mixed >> 27)) * 0x94D0_49BB_1331_11EB & _MASK
        return (mixed ^ (mixed >> 31)) * bound >> 64


class Walk:
    """A walk around a list in shuffled order, that goes on where it stopped.

    The list is shuffled as far as the walk has come: an evaluation that needs ten nodes
    of ten thousand does not pay for the rest.
    """

    __slots__ = ("_items", "_position", "_rng", "_shuffled_count")

    def __init__(self, count: int, rng: SeededRandom) -> None:
        self._items = list(range(count))
        self._rng = rng
        self._position = 0
        self._shuffled_count = 0

    def __len__(self) -> int:
        return len(self._items)

    def step(self) -> int:
        """Return the number of the next item; after the last comes the first again."""
        position = self._position
        items = self._items
        if position == self._shuffled_count:
            other = position + self._rng.below(len(items) - position)
            items[position], items[other] = items[other], items[position]
            self._shuffled_count += 1
        self._position = (position + 1) % len(items)
        return items[position]


# Networks and ports
#
# They are chosen here and travel in the plan; the state machine only checks them.

DYNAMIC_PORT_MIN: Final = 20_000
DYNAMIC_PORT_MAX: Final = 32_000
PROBES_MAX: Final = 20
ADDRESSES_MAX: Final = 256
"""How many addresses of a network are tried."""
CIDRS_KEPT_MAX: Final = 1_024
LABEL_SHOWN_MAX: Final = 64

NO_NETWORKS: Final = "network: no networks available"
BANDWIDTH_EXCEEDED: Final = "network: bandwidth exceeded"
PORT_COLLISION: Final = "network: reserved port collision"
INVALID_PORT: Final = "network: invalid port {} (out of range)"
NO_DYNAMIC_PORT: Final = "network: dynamic port selection failed"


def assign_network(
    room: Room, ask: NetworkResource, rng: SeededRandom
) -> NetworkResource | str:
    """Return the network on the first address that fits, else the last failure's reason.

    `room` is not changed.
    """
    if room.node.node_networks:
        return _assign_on_host_networks(room, ask, rng)
    reason = NO_NETWORKS
    for network, address in _addresses(room):
        if ask.mbits > max(room.free_mbits(network.device), 0):
            reason = BANDWIDTH_EXCEEDED
            continue
        assigned = _assign_ports(room, ask, address, rng)
        if isinstance(assigned, str):
            reason = assigned
            continue
        return replace(assigned, device=network.device)
    return reason


def host_addresses(node: Node) -> dict[str, str]:
    """Return the address of each host network: the first that the node lists for it."""
    addresses: dict[str, str] = {}
    for interface in node.node_networks:
        for one in interface.addresses or ():
            addresses.setdefault(one.alias, one.address)
    return addresses


def allocated_ports(node: Node, network: NetworkResource) -> tuple[AllocatedPort, ...]:
    """Return the ports of an assigned network, each with its address."""
    addresses = host_addresses(node)
    return tuple(
        AllocatedPort(
            label=port.label,
            value=port.value,
            to=port.to,
            host_ip=addresses.get(port.host_network, network.ip),
        )
        for port in network.ports
    )


def _assign_on_host_networks(
    room: Room, ask: NetworkResource, rng: SeededRandom
) -> NetworkResource | str:
    """Assign each port on the address of its host network.

    A dynamic port is one that is free on all of them: many programs listen on 0.0.0.0.
    """
    addresses = host_addresses(room.node)
    if any(port.host_network not in addresses for port in ask.ports):
        ask = replace(
            ask,
            reserved_ports=_interpolated(ask.reserved_ports, room.node),
            dynamic_ports=_interpolated(ask.dynamic_ports, room.node),
        )
        if any(port.host_network not in addresses for port in ask.ports):
            return NO_NETWORKS
    taken: set[tuple[str, int]] = set()
    for port in ask.reserved_ports or ():
        if not 0 <= port.value <= PORT_MAX:
            return INVALID_PORT.format(port.value)
        place = (addresses[port.host_network], port.value)
        if place in taken or room.is_port_used(*place):
            return f"{PORT_COLLISION} {port.label[:LABEL_SHOWN_MAX]}={port.value}"
        taken.add(place)
    first = ask.ports[0].host_network if ask.ports else DEFAULT_NETWORK
    return _with_dynamic_ports(
        replace(ask, device="", cidr="", ip=addresses.get(first, ""), mbits=0),
        _dynamic_range(room.node),
        lambda value: any(room.is_port_used(one, value) for one in addresses.values()),
        rng,
    )


def _interpolated(ports: list[Port] | None, node: Node) -> list[Port] | None:
    """Return the ports with host networks such as `${meta.network}` read from the node."""
    return ports and [
        replace(port, host_network=target_reader(port.host_network)(node) or "")
        for port in ports
    ]


def _addresses(room: Room) -> Iterator[tuple[NetworkResource, str]]:
    for network in room.totals.networks:
        for address in addresses_of(network.cidr):
            yield network, address


@lru_cache(maxsize=CIDRS_KEPT_MAX)
def addresses_of(cidr: str) -> tuple[str, ...]:
    """Return a network's first addresses; none if the text is not a CIDR."""
    try:
        network = ip_network(cidr, strict=False)
    except ValueError:
        return ()
    if "/" not in cidr:
        return ()
    count = min(network.num_addresses, ADDRESSES_MAX)
    return tuple(str(network[number]) for number in range(count))


def _assign_ports(
    room: Room, ask: NetworkResource, address: str, rng: SeededRandom
) -> NetworkResource | str:
    taken: set[int] = set()
    for port in ask.reserved_ports or ():
        if not 0 <= port.value <= PORT_MAX:
            return INVALID_PORT.format(port.value)
        if port.value in taken or room.is_port_used(address, port.value):
            return PORT_COLLISION
        taken.add(port.value)
    return _with_dynamic_ports(
        replace(ask, cidr="", ip=address),
        _dynamic_range(room.node),
        lambda value: room.is_port_used(address, value),
        rng,
    )


def _dynamic_range(node: Node) -> range:
    first, last = DYNAMIC_PORT_MIN, DYNAMIC_PORT_MAX
    if node.node_resources is not None:
        first = node.node_resources.min_dynamic_port or first
        last = node.node_resources.max_dynamic_port or last
    return range(max(first, 1), min(last, PORT_MAX) + 1)


def _with_dynamic_ports(
    network: NetworkResource,
    span: range,
    is_used: Callable[[int], bool],
    rng: SeededRandom,
) -> NetworkResource | str:
    """Give each dynamic port a free number: a few tries at random, then in order."""
    taken = {port.value for port in network.reserved_ports or ()}
    in_order = iter(span)
    assigned: list[Port] = []
    for port in network.dynamic_ports or ():
        probes = (span[rng.below(len(span) - 1)] for _ in span[:PROBES_MAX])
        free = (n for n in chain(probes, in_order) if n not in taken and not is_used(n))
        value = next(free, None)
        if value is None:
            return NO_DYNAMIC_PORT
        taken.add(value)
        assigned.append(
            replace(port, value=value, to=value if port.to == -1 else port.to)
        )
    return replace(network, dynamic_ports=assigned or None)
