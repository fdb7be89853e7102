"""The forms in which readers get nodes, over HTTP and through Nomad's agent."""

from collections.abc import Callable, Mapping
from types import NoneType
from typing import Any, ClassVar, Final, Protocol

import msgspec
from msgspec.structs import asdict, replace

from nodestate.model.node import (
    DYNAMIC_PORT_MAX,
    DYNAMIC_PORT_MIN,
    CpuResources,
    LegacyResources,
    Node,
    NodeResources,
    ReservedResources,
)
from nodestate.model.totals import totals_of
from nodestate.wire import ABSENT
from nodestate.wire.nodes import Amounts, FullNode, NodeStub

_NO_NODE_RESOURCES: Final = NodeResources()
_NOTHING_RESERVED: Final = ReservedResources()


# Nomad always sends these fields. With a `default_factory`, msgspec does not omit the default.
class _NodeCpu(CpuResources, frozen=True, kw_only=True):
    total_cpu_cores: int = msgspec.field(default_factory=int)
    reservable_cpu_cores: list[int] | None = msgspec.field(default_factory=NoneType)


class _ReservedCpu(CpuResources, frozen=True, kw_only=True):
    reserved_cpu_cores: list[int] | None = msgspec.field(default_factory=NoneType)


def full_node(node: Node, *, fills_maps: bool = False) -> FullNode:
    """Return the full record of a node, with zeros for resources that were not registered.

    Nomad would send nulls there, on which the `nomad` command crashes. If the agent sent only
    `NodeResources` and `ReservedResources`, the legacy `Resources` and `Reserved` are filled
    from them. `fills_maps` puts `{}` for unset `Attributes`, `Drivers` and `Meta`.
    """
    fields = asdict(node)
    fields["resources"] = _legacy_resources(node)
    fields["reserved"] = _legacy_reserved(node)
    fields["node_resources"] = _shown_resources(node)
    fields["reserved_resources"] = _shown_reserved(node)
    if fills_maps:
        fields["attributes"] = node.attributes or {}
        fields["drivers"] = node.drivers or {}
        fields["meta"] = node.meta or {}
    return FullNode(**fields)


def _shown_resources(node: Node) -> NodeResources:
    """Return a node's resources, with zeros if it registered none.

    A missing bound of the dynamic port range becomes the default that the scheduler uses.
    """
    owned = node.node_resources or _NO_NODE_RESOURCES
    return replace(
        owned,
        cpu=_NodeCpu(**asdict(owned.cpu)),
        min_dynamic_port=owned.min_dynamic_port or DYNAMIC_PORT_MIN,
        max_dynamic_port=owned.max_dynamic_port or DYNAMIC_PORT_MAX,
    )


def _shown_reserved(node: Node) -> ReservedResources:
    reserved = node.reserved_resources or _NOTHING_RESERVED
    return replace(reserved, cpu=_ReservedCpu(**asdict(reserved.cpu)))


def _legacy_resources(node: Node) -> LegacyResources:
    if node.resources:
        return node.resources
    owned = node.node_resources or _NO_NODE_RESOURCES
    networks = owned.networks if node.has_own_agent else None
    return replace(_in_old_form(owned), networks=networks)


def _legacy_reserved(node: Node) -> LegacyResources:
    return node.reserved or _in_old_form(node.reserved_resources or _NOTHING_RESERVED)


def _version(node: Node) -> str:
    return (node.attributes or {}).get("nomad.version", "")


class _Resources(Protocol):
    """What a node offers, what its allocations use, or what one allocation claims."""

    @property
    def cpu(self) -> int: ...
    @property
    def memory_mb(self) -> int: ...
    @property
    def disk_mb(self) -> int: ...


def amounts(of: _Resources) -> Amounts:
    return Amounts(cpu=of.cpu, memory_mb=of.memory_mb, disk_mb=of.disk_mb)


def _in_old_form(resources: NodeResources | ReservedResources) -> LegacyResources:
    return LegacyResources(
        cpu=resources.cpu.cpu_shares,
        memory_mb=resources.memory.memory_mb,
        disk_mb=resources.disk.disk_mb,
    )


def node_stub(
    node: Node,
    *,
    shows_resources: bool = False,
    shows_os: bool = False,
    fills_maps: bool = False,
) -> NodeStub:
    """Return a node's entry in the list; `fills_maps` puts `{}` for unset `Drivers`."""
    attributes = node.attributes or {}
    return NodeStub(
        address=node.host,
        create_index=node.create_index,
        datacenter=node.datacenter,
        drain=node.drain,
        drivers={} if fills_maps and node.drivers is None else node.drivers,
        host_volumes=node.host_volumes,
        id=node.id,
        last_drain=node.last_drain,
        modify_index=node.modify_index,
        name=node.name,
        node_class=node.node_class,
        node_pool=node.node_pool,
        scheduling_eligibility=node.scheduling_eligibility,
        status=node.status,
        status_description=node.status_description,
        version=_version(node),
        attributes={"os.name": attributes.get("os.name", "")} if shows_os else ABSENT,
        node_resources=_shown_resources(node) if shows_resources else ABSENT,
        reserved_resources=_shown_reserved(node) if shows_resources else ABSENT,
        holds=node.holds or ABSENT,
        conditions=node.conditions or ABSENT,
        doubted_until=node.doubted_until or ABSENT,
        external=node.external or ABSENT,
    )


class FilteredNode(FullNode, frozen=True, kw_only=True):
    """The fields that a filter on nodes may name: those that any answer shows of a node alone."""

    version: str = ""
    capacity: Amounts = Amounts()

    readers: ClassVar[Mapping[str, Callable[[Node], Any]]] = {
        "Address": lambda node: node.host,
        "CSIControllerPlugins": lambda _: {},
        "CSINodePlugins": lambda _: {},
        "Capacity": lambda node: amounts(totals_of(node)),
        "External": lambda node: bool(node.external),
        "ForeignIndex": lambda node: node.foreign_index or 0,
        "LastAllocUpdateIndex": lambda _: 0,
        "LastMissedHeartbeatIndex": lambda _: 0,
        "NodeMaxAllocs": lambda node: node.node_max_allocs or 0,
        "NodeResources": _shown_resources,
        "Reserved": _legacy_reserved,
        "ReservedResources": _shown_reserved,
        "Resources": _legacy_resources,
        "ShowsLife": lambda node: bool(node.shows_life),
        "TTL": lambda node: node.ttl or 0,
        "Version": _version,
    }
    sources: ClassVar[Mapping[str, tuple[tuple[str, ...], ...]]] = {
        "Address": (("HTTPAddr",),),
        "Capacity": (
            ("NodeResources",),
            ("ReservedResources",),
            ("Resources",),
            ("Reserved",),
        ),
        "Reserved": (("Reserved",), ("ReservedResources",)),
        "Resources": (("Resources",), ("NodeResources",)),
        "Version": (("Attributes", "nomad.version"),),
    }
    """For each field that is computed from other fields of an ordinary node, their paths."""
