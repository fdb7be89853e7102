"""What a node offers to allocations: its resources, less those that it reserves."""

from collections.abc import Sequence

from msgspec import Struct

from nodestate.model.node import LegacyResources, NetworkResource, Node


class Totals(Struct, frozen=True, gc=False):
    """A node's resources minus the reserved ones."""

    cpu: int
    memory_mb: int
    disk_mb: int
    networks: Sequence[NetworkResource]


def totals_of(node: Node) -> Totals:
    """Return the allocatable resources, from the legacy fields if the new ones are unset."""
    cpu, memory_mb, disk_mb, networks = resources_of(node)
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


def resources_of(node: Node) -> tuple[int, int, int, list[NetworkResource]]:
    """Return the node's CPU, memory, disk and networks, including what it reserves."""
    found = node.node_resources
    if found is not None:
        return (
            found.cpu.cpu_shares,
            found.memory.memory_mb,
            found.disk.disk_mb,
            _with_device(found.networks),
        )
    older = node.resources or LegacyResources()
    return older.cpu, older.memory_mb, older.disk_mb, _with_device(older.networks)


def _with_device(networks: list[NetworkResource] | None) -> list[NetworkResource]:
    return [network for network in networks or () if network.device]
