"""The canonical form in which a node is stored, whatever form its agent sent.

Empty maps become `None`, and a draining node is ineligible and has a drain strategy. Strings
that many nodes have in common are interned: thousands of nodes repeat the same attributes,
which take most of a node's memory.
"""

from sys import intern
from typing import Final

from msgspec.structs import replace

from nodestate.model.node import (
    ELIGIBLE,
    INELIGIBLE,
    UNIQUE_PREFIX,
    DrainStrategy,
    Driver,
    Node,
    NodeEvent,
    NodeResources,
)

FLAG_ONLY_DRAIN: Final = DrainStrategy(deadline=-1_000_000_000)
"""The strategy of a node that sets `drain` without one, as Nomad's old agents do: a forced drain."""


def canonical(node: Node) -> Node:
    """Return the node in its canonical form; a node that is in that form comes back equal.

    The module's docstring describes the form.
    """
    strategy = node.drain_strategy
    if strategy is None and node.drain:
        strategy = FLAG_ONLY_DRAIN
    eligibility = node.scheduling_eligibility or ELIGIBLE
    return replace(
        node,
        datacenter=intern(node.datacenter),
        node_class=intern(node.node_class),
        node_pool=intern(node.node_pool),
        computed_class=intern(node.computed_class),
        attributes=shared_texts(node.attributes),
        meta=shared_texts(node.meta),
        links=shared_texts(node.links),
        drivers=shared_drivers(node.drivers),
        host_volumes=node.host_volumes or None,
        node_resources=_resources(node.node_resources),
        events=tuple(shared_event(event) for event in node.events),
        scheduling_eligibility=eligibility if strategy is None else INELIGIBLE,
        drain=strategy is not None,
        drain_strategy=strategy,
    )


def shared_texts(texts: dict[str, str] | None) -> dict[str, str] | None:
    """Return the map with its strings interned, except `unique.` values; `None` if empty."""
    if not texts:
        return None
    return {
        intern(key): text if key.startswith(UNIQUE_PREFIX) else intern(text)
        for key, text in texts.items()
    }


def shared_drivers(drivers: dict[str, Driver] | None) -> dict[str, Driver] | None:
    """Return the drivers with interned strings, `None` if there are none."""
    if not drivers:
        return None
    return {
        intern(name): replace(
            driver,
            attributes=shared_texts(driver.attributes),
            health_description=intern(driver.health_description),
        )
        for name, driver in drivers.items()
    }


def shared_event(event: NodeEvent) -> NodeEvent:
    """Return the node event with its message and subsystem interned."""
    return replace(
        event, message=intern(event.message), subsystem=intern(event.subsystem)
    )


def _resources(resources: NodeResources | None) -> NodeResources | None:
    if resources is None or not resources.devices:
        return resources
    devices = [
        replace(device, attributes=device.attributes or None)
        for device in resources.devices
    ]
    return replace(resources, devices=devices)
