"""Assigns addresses and ports to the networks that a group asks for.

The scheduler chooses them here and puts them in the plan; the state machine only checks them.
"""

from collections.abc import Callable, Iterator
from functools import lru_cache
from ipaddress import ip_network
from itertools import chain
from typing import Final

from msgspec.structs import replace

from nodestate.fsm.capacity import Room
from nodestate.jobspec.constraints import target_reader
from nodestate.model.allocation import AllocatedPort
from nodestate.model.node import (
    DEFAULT_NETWORK,
    DYNAMIC_PORT_MAX,
    DYNAMIC_PORT_MIN,
    PORT_MAX,
    NetworkResource,
    Node,
    Port,
)
from nodestate.model.text import SHOWN_MAX
from nodestate.planning.randomness import SeededRandom

PROBES_MAX: Final = 20
ADDRESSES_MAX: Final = 256
"""How many addresses of a network are tried."""
CIDRS_KEPT_MAX: Final = 1_024

NO_NETWORKS: Final = "network: no networks available"
BANDWIDTH_EXCEEDED: Final = "network: bandwidth exceeded"
PORT_COLLISION: Final = "network: reserved port collision"
INVALID_PORT: Final = "network: invalid port {} (out of range)"
NO_DYNAMIC_PORT: Final = "network: dynamic port selection failed"


def assign_network(
    room: Room, ask: NetworkResource, rng: SeededRandom
) -> NetworkResource | str:
    """Return the network with its ports assigned, on the first of the node's addresses that fits.

    If no address fits, return the reason why the last one failed. `room` is not changed.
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
    """Return the first address that the node lists for each host network, by the network's name."""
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

    A dynamic port must be free on the addresses of all host networks, because many programs listen
    on 0.0.0.0.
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
            return f"{PORT_COLLISION} {port.label[:SHOWN_MAX]}={port.value}"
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
    """Give each dynamic port a free number from `span`: try a few at random, then all in order."""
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
