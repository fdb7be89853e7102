"""The devices of a node, as `node status` shows them."""

from collections.abc import Iterable

from nodestate.cli.session import Session
from nodestate.cli.terminal import columns, pairs, short_id, yes_no
from nodestate.model.allocation import (
    CLIENT_TERMINAL,
    AllocatedResources,
    InstanceId,
    held_instances,
    instances_of,
)
from nodestate.model.node import DeviceAttribute, Node
from nodestate.wire.work import Allocation


def show_devices(
    session: Session, node: Node, allocations: Iterable[Allocation]
) -> None:
    """Print a node's device instances, if any, with their health and the allocations using them."""
    devices = node.node_resources.devices if node.node_resources else None
    if not devices:
        return
    console, verbose = session.console, session.args.verbose
    holders: dict[InstanceId, list[str]] = {}
    for one in allocations:
        if one.client_status not in CLIENT_TERMINAL:
            for task in (
                one.allocated_resources or AllocatedResources()
            ).tasks.values():
                for key in held_instances(node, instances_of(task)):
                    holders.setdefault(key, []).append(
                        short_id(one.id, verbose=verbose)
                    )
    rows = [["Device", "ID", "Healthy", "Allocation", "Description"]]
    attributes: list[tuple[str, str]] = []
    for device in devices:
        kind = device.vendor, device.type, device.name
        rows += [
            [
                "/".join(kind),
                one.id,
                yes_no(one.healthy),
                ",".join(holders.get((device.type, one.id), ())),
                one.health_description,
            ]
            for one in device.instances or ()
        ]
        attributes += [
            (f"{'/'.join(kind)} {name}", _text(value))
            for name, value in sorted((device.attributes or {}).items())
        ]
    console.heading("Devices")
    console.output(columns(rows))
    if verbose and attributes:
        console.heading("Device Attributes")
        console.output(pairs(attributes))


def _text(value: DeviceAttribute) -> str:
    if value.bool_ is not None:
        return yes_no(value.bool_)
    number = value.float_ if value.int_ is None else value.int_
    return (value.string or "") if number is None else f"{number} {value.unit}".rstrip()
