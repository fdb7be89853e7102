"""Computes the service instances that an agent registers for an allocation."""

from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.agents.assignments import Assignment
from nodestate.agents.environment import (
    environment_of,
    interpolate,
    node_variables,
    ports_of,
)
from nodestate.jobspec.blocks import CONSUL, NOMAD, JobBlocks, JobService
from nodestate.jobspec.drivers import traits_of
from nodestate.model.job import Job, Task
from nodestate.model.service import PASSING, ServiceInstance, id_prefix, instance_fault

GROUP: Final = ""
"""The name that stands for the task group itself, where a task's name is expected."""
INNER_ADDRESS: Final = "driver.address"
"""The variable that holds a container's own address. Its value is empty if the container uses the
node's network."""
INNER_PORT: Final = "driver.port.{}"
AUTO_MODE: Final = "driver.address_mode"
"""The variable that says what `address_mode = "auto"` means for a task's services."""


class Offered(NamedTuple):
    """An allocation's service instances to register, and a message for each service that fails."""

    instances: list[ServiceInstance]
    faults: list[str]


def offered_by(
    assignment: Assignment,
    running: Collection[str],
    node: Mapping[str, Any],
    variables: Mapping[str, Mapping[str, str]],
    statuses: Mapping[str, str] | None = None,
) -> Offered:
    """Return the service instances of an allocation while its tasks in `running` run.

    `statuses` has the status of each instance's checks, by instance id. If it is `None`, the result
    is what Nomad's agent registers: instances without a check status, and no services whose
    provider is Consul.
    """
    providers = (NOMAD,) if statuses is None else (NOMAD, CONSUL)
    offered, group = Offered([], []), assignment.group
    if not running or group is None or assignment.job is None:
        return offered
    view = JobBlocks(Job(name=assignment.job.name, namespace=assignment.namespace))
    for task in (None, *(one for one in group.tasks if one.name in running)):
        blocks = view.of(group, task)
        if fault := blocks.faults.get("services"):
            offered.faults.append(f"Services are not registered: {fault}")
        for service in blocks.services:
            if service.provider not in providers:
                continue
            instance = _instance(assignment, task, service, node, variables)
            if isinstance(instance, str):
                fault = f'Service "{service.name}" is not registered: {instance}'
                offered.faults.append(fault)
            elif instance is not None:
                status = (
                    UNSET if statuses is None else statuses.get(instance.id, PASSING)
                )
                offered.instances.append(replace(instance, check_status=status))
    return offered


def known_to(
    assignment: Assignment,
    task: Task | None,
    node: Mapping[str, Any],
    variables: Mapping[str, Mapping[str, str]],
) -> dict[str, str]:
    """Return the variables that `${…}` may name in a service and its checks.

    Secrets are left out, because registering the service would publish them.
    """
    own = variables.get(task.name if task else GROUP, {})
    return {
        **environment_of(assignment, task, node, {}),
        **{name: own[name] for name in own if not name.startswith("secret.")},
        **node_variables(assignment, node),
    }


def instance_id(
    assignment: Assignment,
    task: Task | None,
    service: JobService,
    known: Mapping[str, str],
) -> str:
    name, label = (interpolate(x, known) for x in (service.name, service.port_label))
    return f"{owner_prefix(assignment, task.name if task else GROUP)}{name}-{label}"


def owner_prefix(assignment: Assignment, owner: str) -> str:
    """Return the prefix of the instance ids of the task with this name, or of `GROUP`."""
    name = f"group-{assignment.task_group}" if owner == GROUP else owner
    return f"{id_prefix(assignment.id)}{name}-"


def locate(
    assignment: Assignment,
    task: Task | None,
    service: JobService,
    known: Mapping[str, str],
) -> tuple[str, int] | str | None:
    """Return a service's address and port, or a text that says why it has none.

    Returns `None` while the container's address is needed but not known, which is until its task
    runs. An empty address stands for the node's address.
    """
    label, address = (
        interpolate(x, known) for x in (service.port_label, service.address)
    )
    ports = {one.label: one for one in ports_of(assignment, task)}
    is_number = label.isascii() and label.isdigit() and len(label) < 10
    if label and not (label in ports or is_number):
        return f'invalid port "{label}": port label not found'
    port, group = ports.get(label), assignment.group
    host, number = (port.host_ip, port.value) if port else ("", int(label or 0))
    assert group is not None
    has_image = any(
        traits_of(x.driver).has_image for x in ([task] if task else group.tasks)
    )
    if address or service.provider == NOMAD or not has_image:
        return address or host, number
    mode = service.address_mode
    if mode == "auto":
        mode = known.get(AUTO_MODE, mode)
    is_inner = mode in ("driver", "alloc")
    if not is_inner and (port or not label):
        return host, number
    inner = known.get(INNER_ADDRESS) if task or is_bridged(assignment) else ""
    if inner is None:
        return None
    inner_ports = {
        name: int(known.get(INNER_PORT.format(name), max(one.to, 0) or one.value))
        for name, one in ports.items()
    }
    if is_inner and inner:
        return inner, inner_ports.get(label, number)
    # If a container's port is given by number, the same number on the node may belong to any
    # program. So look for the allocated port that it stands for.
    for name, one in () if port else ports.items():
        if number == one.value or (mode != "host" and number == inner_ports[name]):
            return one.host_ip, one.value if inner or not task else number
    return host if mode == "host" else inner or host, number


def is_bridged(assignment: Assignment) -> bool:
    group = assignment.group
    return bool(group and group.networks and group.networks[0].mode == "bridge")


def _instance(
    assignment: Assignment,
    task: Task | None,
    service: JobService,
    node: Mapping[str, Any],
    variables: Mapping[str, Mapping[str, str]],
) -> ServiceInstance | str | None:
    """Return a service's instance, built as Nomad's agent builds it.

    Returns a text instead if the service cannot be registered, and `None` if its address is not
    known yet.
    """
    known = known_to(assignment, task, node, variables)
    place = locate(assignment, task, service, known)
    if not isinstance(place, tuple):
        return place
    address, port = place
    status = assignment.deployment_status
    is_canary = status is not None and status.canary
    tags = (is_canary and service.canary_tags) or service.tags or ()
    meta = (is_canary and service.canary_meta) or service.meta or {}
    instance = ServiceInstance(
        id=instance_id(assignment, task, service, known),
        alloc_id=assignment.id,
        service_name=interpolate(service.name, known),
        address=address or node["Attributes"].get("unique.network.ip-address", ""),
        port=port,
        tags=tuple(interpolate(tag, known) for tag in tags),
        meta={interpolate(x, known): interpolate(meta[x], known) for x in meta}
        or UNSET,
        provider=CONSUL if service.provider == CONSUL else UNSET,
    )
    return instance_fault(instance) or instance
