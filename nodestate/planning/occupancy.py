"""Node usage as the plan so far would leave it; port assignment; seeded randomness.

An allocation takes capacity until it is client-terminal or this plan stops it. Its ports
and cores it holds until it is client-terminal, against all but its successor. For
anti-affinity, spreads and distinct constraints it counts until it is terminal.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from ipaddress import ip_network
from itertools import chain
from typing import Final, TypeVar

from msgspec.structs import replace

from nodestate.fsm.capacity import Claim, Room, Usage, claim_of, held_part, takes_room
from nodestate.fsm.state import State
from nodestate.jobspec.constraints import target_reader
from nodestate.model.allocation import AllocatedPort, AllocatedResources, Allocation
from nodestate.model.node import (
    DEFAULT_NETWORK,
    PORT_MAX,
    NetworkResource,
    Node,
    NodeKey,
    Port,
)
from nodestate.model.versions import HELD_PORTS_VERSION

K = TypeVar("K")

GroupCounts = dict[str, dict[NodeKey, int]]
"""A job's allocations that are not terminal, by group and node, without zeros."""


class Tally(dict[str, int]):
    """Allocation counts by the value of a node property, without zeros.

    `frequencies` says how many values have each count: there may be a value for each node.
    """

    __slots__ = ("frequencies", "total")

    def __init__(self, counts: Mapping[str, int]) -> None:
        super().__init__(counts)
        self.total = sum(counts.values())
        self.frequencies = dict(Counter(counts.values()))

    def add(self, value: str, change: int) -> None:
        before = self.get(value, 0)
        _add(self, value, change)
        self.total += change
        if before:
            _add(self.frequencies, before, -1)
        if before + change:
            _add(self.frequencies, before + change, 1)


def _add(counts: dict[K, int], key: K, change: int) -> None:
    total = counts[key] = counts.get(key, 0) + change
    if not total:
        del counts[key]


class Occupancy:
    """Node usage and the job's allocation counts, during one plan.

    `touched` lists a node for each change that the plan makes to it, and `stop_count` counts
    the stops: by them a search learns what has changed since the last one.
    """

    __slots__ = (
        "_counts",
        "_job_counts",
        "_state",
        "_stopped_ids",
        "_tallies",
        "holds_ports",
        "stop_count",
        "touched",
        "usages",
    )

    def __init__(self, state: State, counts: GroupCounts) -> None:
        self._state = state
        self._stopped_ids: set[str] = set()
        self._counts = {name: by_node.copy() for name, by_node in counts.items()}
        self._job_counts: Counter[NodeKey] | None = None
        self._tallies: dict[tuple[str, str | None], Tally] = {}
        self.usages: dict[NodeKey, Usage] = {}
        """The usage of the nodes that the plan has changed."""
        self.touched: list[NodeKey] = []
        self.stop_count = 0
        # The state machine checks the plan by the rules of its version.
        self.holds_ports = state.version >= HELD_PORTS_VERSION

    def usage(self, key: NodeKey) -> Usage:
        return self.usages.get(key) or self._state.usage_of(key)

    def room(self, key: NodeKey) -> Room:
        """Return the free capacity of a node, which must exist; the caller may change it."""
        return Room(self._state.nodes[key], self.usage(key))

    def counts_of(self, group_name: str) -> dict[NodeKey, int]:
        """Return how many of the group are to stay on each node; it follows the plan."""
        return self._counts.setdefault(group_name, {})

    def count_on(self, key: NodeKey, group_name: str | None = None) -> int:
        """Return how many of the job, or of one group, are to stay on the node."""
        if group_name is not None:
            return self.counts_of(group_name).get(key, 0)
        if self._job_counts is None:
            self._job_counts = Counter()
            for counts in self._counts.values():
                self._job_counts.update(counts)
        return self._job_counts.get(key, 0)

    def start_tally(
        self, target: str, group_name: str | None, values: Mapping[NodeKey, str]
    ) -> Generator[None, None, None]:
        """Count the job, or one group, by the nodes' `values` of a target from now on."""
        found: Counter[tuple[str | None, int]] = Counter()
        for name, counts in self._counts.items():
            if counts and group_name in {None, name}:
                # Each plan counts anew, so there must be no Python code for each node.
                found.update(zip(map(values.get, counts), counts.values(), strict=True))
                yield
        totals: dict[str, int] = {}
        for (value, count), node_count in found.items():
            if value is not None:
                totals[value] = totals.get(value, 0) + count * node_count
        self._tallies[target, group_name] = Tally(totals)

    @property
    def is_empty(self) -> bool:
        """Say whether the job has no allocation that is to stay."""
        return not any(self._counts.values())

    def tally(self, target: str, group_name: str | None) -> Tally:
        """Return a tally that was started."""
        return self._tallies[target, group_name]

    def stop(self, allocation: Allocation) -> None:
        """Count an allocation as stopped by the plan; idempotent."""
        if allocation.id not in self._stopped_ids:
            self._stopped_ids.add(allocation.id)
            self.stop_count += 1
            self._change(allocation, -1)

    def keep(self, allocation: Allocation) -> None:
        """Take the stop of an allocation back."""
        self._stopped_ids.remove(allocation.id)
        self._change(allocation, 1)

    def _change(self, allocation: Allocation, sign: int) -> None:
        key = allocation.node_key
        if takes_room(allocation):
            held = self._held_by(allocation)
            if held is not None:
                self._use(key, held, -sign)
            self._use(key, claim_of(allocation.allocated_resources), sign)
        if not allocation.is_terminal:
            self._count(key, allocation.task_group, sign)

    @contextmanager
    def handing_over(self, previous: Allocation | None) -> Iterator[None]:
        """Free a stopped allocation's ports and cores while its successor is placed."""
        is_stopped = previous is not None and previous.id in self._stopped_ids
        held = self._held_by(previous) if previous and is_stopped else None
        if previous is None or held is None:
            yield
            return
        self._use(previous.node_key, held, -1)
        yield
        self._use(previous.node_key, held, 1)

    def _held_by(self, allocation: Allocation) -> Claim | None:
        """Return what the allocation holds even if the plan stops it."""
        if not (self.holds_ports and takes_room(allocation)):
            return None
        claim = claim_of(allocation.allocated_resources)
        return held_part(claim) if claim.networks or claim.cores else None

    def place(
        self, key: NodeKey, group_name: str, resources: AllocatedResources
    ) -> None:
        """Count a new allocation of the group."""
        self._use(key, claim_of(resources), 1)
        self._count(key, group_name, 1)

    def _use(self, key: NodeKey, claim: Claim, sign: int) -> None:
        self.usages[key] = self.usage(key).plus(claim, sign)
        self.touched.append(key)

    def _count(self, key: NodeKey, group_name: str, change: int) -> None:
        _add(self.counts_of(group_name), key, change)
        if self._job_counts is not None:
            self._job_counts[key] += change
        for (target, of_group), tally in self._tallies.items():
            if of_group is None or of_group == group_name:
                node = self._state.nodes.get(key)
                value = None if node is None else target_reader(target)(node)
                if value is not None:
                    tally.add(value, change)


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
