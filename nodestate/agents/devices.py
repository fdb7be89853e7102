"""Turns an operator's description of devices, such as GPUs, into a node's registration.

Both simulated nodes and nodestate's real agent use it.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from nodestate.jobspec.devices import parse_attribute
from nodestate.model.node import DeviceInstance, DeviceResource

INSTANCES_MAX: Final = 256
"""The maximum number of instances in one `DeviceSpec`."""
FORM: Final = "vendor/type/model[,count=N][,id=ID]...[,ATTRIBUTE=VALUE]..."


class DeviceSpec(msgspec.Struct, frozen=True):
    """Describes `count` identical instances of one device, such as four GPUs of one model.

    For example: `DeviceSpec("nvidia/gpu/A100", 4, {"memory": "80 GiB"})`. Without `ids`, a node's
    instances of one type are numbered from `0`.
    """

    name: str
    count: int = 1
    attributes: dict[str, str] = msgspec.field(default_factory=dict)
    ids: tuple[str, ...] = ()
    """The ids of all `count` instances."""

    def __post_init__(self) -> None:
        parts = self.name.split("/", 2)
        if len(parts) < 3 or not all(parts):
            raise ValueError(f'the device "{self.name}" is not vendor/type/model')
        if not 1 <= self.count <= INSTANCES_MAX:
            raise ValueError(f"the count of a device must be 1 to {INSTANCES_MAX}")
        if self.ids and (len(self.ids) != self.count or not all(self.ids)):
            raise ValueError(f'the device "{self.name}" needs an id for each instance')


def parse_device(text: str) -> DeviceSpec:
    """Parse a device that is written as `FORM` shows, or raise `ValueError`."""
    name, *parts = (part.strip() for part in text.split(","))
    ids: list[str] = []
    attributes: dict[str, str] = {}
    for part in parts:
        key, equals, value = (one.strip() for one in part.partition("="))
        if not (key and equals) or key in attributes:
            raise ValueError(f'"{part}" is repeated or no NAME=VALUE; write {FORM}')
        if key == "id":
            ids.append(value)
        else:
            attributes[key] = value
    count = parse_attribute(attributes.pop("count", str(len(ids) or 1)))
    if count.int_ is None or count.unit:
        raise ValueError("the count of a device must be an integer")
    return DeviceSpec(name, count.int_, attributes, tuple(ids))


def registered_devices(specs: Iterable[DeviceSpec]) -> list[dict[str, Any]]:
    """Return a node's `NodeResources.Devices`, with all instances healthy.

    Specs with the same name and attributes are merged into one device, so that a task can get
    instances of both.

    Raises `ValueError` if two instances of one type have the same id.
    """
    counts: Counter[str] = Counter()
    known: set[tuple[str, str]] = set()
    devices: list[DeviceResource] = []
    instances: list[list[DeviceInstance]] = []
    for spec in specs:
        vendor, type_, model = spec.name.split("/", 2)
        numbers = range(counts[type_], counts[type_] + spec.count)
        counts[type_] += spec.count
        ids = spec.ids or tuple(map(str, numbers))
        for id_ in ids:
            if (type_, id_) in known:
                raise ValueError(f'two devices of the type {type_} have the id "{id_}"')
            known.add((type_, id_))
        attributes = {key: parse_attribute(one) for key, one in spec.attributes.items()}
        device = DeviceResource(
            vendor=vendor,
            type=type_,
            name=model,
            attributes=attributes or None,
        )
        if device not in devices:
            devices.append(device)
            instances.append([])
        instances[devices.index(device)] += (
            DeviceInstance(id=id_, healthy=True) for id_ in ids
        )
    return [
        msgspec.to_builtins(replace(device, instances=own))
        for device, own in zip(devices, instances, strict=True)
    ]


def set_health(
    node: dict[str, Any], instance_id: str, *, healthy: bool, description: str
) -> None:
    """Set the health of the device instances with this id, in a node's registration body.

    Raises `KeyError` if the node has no such instance.
    """
    devices = (node.get("NodeResources") or {}).get("Devices") or ()
    instances = [
        one
        for device in devices
        for one in device["Instances"] or ()
        if one["ID"] == instance_id
    ]
    if not instances:
        raise KeyError(f'the node has no device with the id "{instance_id}"')
    for instance in instances:
        instance.update(Healthy=healthy, HealthDescription=description)
