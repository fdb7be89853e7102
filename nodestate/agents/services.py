"""The service instances of an allocation, which its agent keeps in the registry."""

from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from nodestate.agents.assignments import Assignment
from nodestate.agents.environment import (
    environment_of,
    interpolate,
    node_variables,
    ports_of,
)
from nodestate.jobspec.blocks import NOMAD, JobBlocks, JobService
from nodestate.model.job import Job, Task
from nodestate.model.service import ServiceInstance, id_prefix, instance_fault

GROUP: Final = ""
"""Stands for the group among the names of tasks."""


class Offered(NamedTuple):
    """The instances to register, and a sentence for each service that cannot be."""

    instances: list[ServiceInstance]
    faults: list[str]


def offered_by(
    assignment: Assignment,
    running: Collection[str],
    node: Mapping[str, Any],
    variables: Mapping[str, Mapping[str, str]],
) -> Offered:
    """Return what an allocation offers while these of its tasks run."""
    offered, group = Offered([], []), assignment.group
    if not running or group is None or assignment.job is None:
        return offered
    view = JobBlocks(Job(name=assignment.job.name, namespace=assignment.namespace))
    for task in (None, *(one for one in group.tasks if one.name in running)):
        blocks = view.of(group, task)
        if fault := blocks.faults.get("services"):
            offered.faults.append(f"Services are not registered: {fault}")
        for service in blocks.services:
            if service.provider != NOMAD:
                continue
            instance = _instance(assignment, task, service, node, variables)
            if isinstance(instance, str):
                fault = f'Service "{service.name}" is not registered: {instance}'
                offered.faults.append(fault)
            else:
                offered.instances.append(instance)
    return offered


def known_to(
    assignment: Assignment,
    task: Task | None,
    node: Mapping[str, Any],
    variables: Mapping[str, Mapping[str, str]],
) -> dict[str, str]:
    """Return what `${…}` may name in a service and its checks."""
    return {
        **environment_of(assignment, task, node, {}),
        **variables.get(task.name if task else GROUP, {}),
        **node_variables(assignment, node),
    }


def _instance(
    assignment: Assignment,
    task: Task | None,
    service: JobService,
    node: Mapping[str, Any],
    variables: Mapping[str, Mapping[str, str]],
) -> ServiceInstance | str:
    """Return the instance as Nomad's agent makes it, or why there is none.

    Tasks share the node's network, so `address_mode` makes no difference.
    """
    known = known_to(assignment, task, node, variables)
    name, label, address = (
        interpolate(text, known)
        for text in (service.name, service.port_label, service.address)
    )
    ports = {one.label: one for one in ports_of(assignment, task)}
    if label in ports:
        address, port = address or ports[label].host_ip, ports[label].value
    elif not label or (label.isascii() and label.isdigit() and len(label) < 10):
        address = address or node["Attributes"].get("unique.network.ip-address", "")
        port = int(label or 0)
    else:
        return f'invalid port "{label}": port label not found'
    status = assignment.deployment_status
    is_canary = status is not None and status.canary
    tags = (is_canary and service.canary_tags) or service.tags or ()
    owner = f"group-{assignment.task_group}" if task is None else task.name
    instance = ServiceInstance(
        id=f"{id_prefix(assignment.id)}{owner}-{name}-{label}",
        alloc_id=assignment.id,
        service_name=name,
        address=address,
        port=port,
        tags=tuple(interpolate(tag, known) for tag in tags),
    )
    return instance_fault(instance) or instance
