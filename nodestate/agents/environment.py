"""Computes a task's variables: its environment, and the values for `${…}` in its job."""

import re
from collections.abc import Mapping
from typing import Any, Final

from nodestate.agents.assignments import Assignment
from nodestate.jobspec.interpolation import VARIABLE, Filler
from nodestate.model.allocation import (
    AllocatedDevice,
    AllocatedPort,
    AllocatedResources,
    AllocatedTask,
    InstanceId,
    all_networks,
    devices_of,
    instance_id,
    instances_of,
)
from nodestate.model.job import Task
from nodestate.model.node import DEFAULT_POOL, NetworkResource
from nodestate.model.text import host_and_port

NOT_IN_A_NAME: Final = re.compile(r"[^A-Za-z0-9_.]")
CUDA_DEVICES: Final = "CUDA_VISIBLE_DEVICES"


def environment_of(
    assignment: Assignment,
    task: Task | None,
    node: Mapping[str, Any],
    inherited: Mapping[str, str],
    secrets: Mapping[str, str] = {},
) -> dict[str, str]:
    """Return the environment of a task, or of its group if `task` is `None`."""
    own = _with_cleaned_names(_nomad_variables(assignment, task, node))
    devices = _device_variables(assignment, task) if task else {}
    environment = {**inherited, **own, **devices}
    of_node = node_variables(assignment, node, secrets)
    fill = Filler(environment | of_node).text
    meta = {fill(name): fill(text) for name, text in _meta(assignment, task).items()}
    environment |= _with_cleaned_names(meta)
    fill = Filler(environment | of_node).text
    given = (task.env if task else None) or {}
    # The devices' variables override the job's: if a job could set `CUDA_VISIBLE_DEVICES` itself,
    # all its tasks would share one GPU.
    return environment | {name: fill(text) for name, text in given.items()} | devices


def interpolate(text: str, variables: Mapping[str, str]) -> str:
    return Filler(variables).text(text)


def escaped(text: str) -> str:
    """Escape each `${…}` in the text, so that `interpolate` gives the text back unchanged."""
    return VARIABLE.sub(lambda found: f"${found[0]}", text)


def _with_cleaned_names(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables, each also under its name with `_` for the characters not allowed.

    There are two such spellings: with one `_` per character and, as in Nomad, with one per byte.
    """
    return {
        spelling: text
        for name, text in variables.items()
        for spelling in (
            name,
            NOT_IN_A_NAME.sub("_", name),
            NOT_IN_A_NAME.sub(lambda found: "_" * len(found[0].encode()), name),
        )
    }


def _nomad_variables(
    assignment: Assignment, task: Task | None, node: Mapping[str, Any]
) -> dict[str, str]:
    assert assignment.job is not None
    resources = assignment.allocated_resources or AllocatedResources()
    variables: dict[str, object] = {
        "ALLOC_ID": assignment.id,
        "SHORT_ALLOC_ID": assignment.id[:8],
        "ALLOC_NAME": assignment.name,
        "ALLOC_INDEX": assignment.name.rpartition("[")[2].removesuffix("]"),
        "GROUP_NAME": assignment.task_group,
        "JOB_ID": assignment.job_id,
        "JOB_NAME": assignment.job.name,
        "NAMESPACE": assignment.namespace,
        "REGION": assignment.job.region,
        "DC": node["Datacenter"],
    }
    if assignment.job.parent_id:
        variables["JOB_PARENT_ID"] = assignment.job.parent_id
    if task is not None:
        own = resources.tasks.get(task.name, AllocatedTask())
        variables |= {
            "TASK_NAME": task.name,
            "CPU_LIMIT": own.cpu.cpu_shares,
            "MEMORY_LIMIT": own.memory.memory_mb,
        }
        if own.memory.memory_max_mb:
            variables["MEMORY_MAX_LIMIT"] = own.memory.memory_max_mb
    for name, other in resources.tasks.items():
        for port in () if task and task.name == name else _ports(other.networks):
            variables |= {
                f"ADDR_{name}_{port.label}": host_and_port(port.host_ip, port.value),
                f"IP_{name}_{port.label}": port.host_ip,
                f"PORT_{name}_{port.label}": port.value,
            }
    for port in ports_of(assignment, task):
        address = host_and_port(port.host_ip, port.value)
        inner = port.to if port.to > 0 else port.value
        for name, value in (
            ("PORT", inner),
            ("ALLOC_PORT", inner),
            ("HOST_PORT", port.value),
            ("IP", port.host_ip),
            ("HOST_IP", port.host_ip),
            ("ADDR", address),
            ("HOST_ADDR", address),
        ):
            variables[f"{name}_{port.label}"] = value
    return {f"NOMAD_{name}": str(value) for name, value in variables.items()}


def _device_variables(assignment: Assignment, task: Task) -> dict[str, str]:
    ids: dict[str, list[str]] = {}
    for device in _devices(assignment, task):
        name = NOT_IN_A_NAME.sub("_", f"NODESTATE_DEVICES_{device.type.upper()}")
        ids.setdefault(name, []).extend(device.device_ids or ())
    if gpus := nvidia_gpus(assignment, task):
        ids[CUDA_DEVICES] = ids["NVIDIA_VISIBLE_DEVICES"] = gpus
        # Otherwise CUDA numbers the GPUs by their speed, and not as `nvidia-smi` does.
        ids["CUDA_DEVICE_ORDER"] = ["PCI_BUS_ID"]
    return {name: ",".join(each) for name, each in ids.items()}


def nvidia_gpus(assignment: Assignment, task: Task) -> list[str]:
    """Return the ids of the task's instances of `nvidia/gpu`."""
    return [
        id_
        for device in _devices(assignment, task)
        if (device.vendor, device.type) == ("nvidia", "gpu")
        for id_ in device.device_ids or ()
    ]


def _devices(assignment: Assignment, task: Task) -> list[AllocatedDevice]:
    resources = assignment.allocated_resources or AllocatedResources()
    return devices_of(resources.tasks.get(task.name, AllocatedTask()))


def ports_of(assignment: Assignment, task: Task | None) -> list[AllocatedPort]:
    """Return the ports of the group, followed by those of the task."""
    resources = assignment.allocated_resources or AllocatedResources()
    own = None if task is None else resources.tasks.get(task.name)
    shared = resources.shared.ports or _ports(resources.shared.networks)
    return [*shared, *_ports(None if own is None else own.networks)]


def addresses_of(assignment: Assignment) -> dict[str, str]:
    """Return the addresses of an allocation's ports, by host network."""
    resources = assignment.allocated_resources or AllocatedResources()
    shared = {one.label: one.host_ip for one in resources.shared.ports or ()}
    return {
        port.host_network: address
        for network in all_networks(resources)
        for port in network.ports
        if (address := shared.get(port.label, network.ip))
    }


def exclusive_parts(assignment: Assignment) -> set[int | InstanceId]:
    """Return what an allocation holds exclusively: its port numbers and its device instances."""
    resources = assignment.allocated_resources or AllocatedResources()
    return {
        *(port.value for port in _ports(list(all_networks(resources)))),
        *(
            instance_id(key)
            for task in resources.tasks.values()
            for key in instances_of(task)
        ),
    }


def _ports(networks: list[NetworkResource] | None) -> list[AllocatedPort]:
    return [
        AllocatedPort(
            label=port.label, value=port.value, to=port.to, host_ip=network.ip
        )
        for network in networks or ()
        for port in (*(network.reserved_ports or ()), *(network.dynamic_ports or ()))
    ]


def _meta(assignment: Assignment, task: Task | None) -> dict[str, str]:
    """Return the `NOMAD_META_` variables for the meta of the job, the group and the task.

    An optional key that a dispatch left out gets an empty value.
    """
    block = assignment.job.parameterized_job if assignment.job else None
    meta = dict.fromkeys((block.meta_optional if block else None) or (), "")
    for level in (assignment.job, assignment.group, task):
        meta |= (level.meta if level else None) or {}
    return {
        f"NOMAD_META_{spelling}": text
        for key, text in meta.items()
        for spelling in (key, key.upper())
    }


def node_variables(
    assignment: Assignment, node: Mapping[str, Any], secrets: Mapping[str, str] = {}
) -> dict[str, str]:
    """Return the variables that `${…}` may name but that are not in the task's environment."""
    assert assignment.job is not None
    return {
        "node.unique.id": node["ID"],
        "node.unique.name": node["Name"],
        "node.datacenter": node["Datacenter"],
        "node.class": node["NodeClass"],
        "node.pool": node["NodePool"] or DEFAULT_POOL,
        "node.region": assignment.job.region,
        **{f"attr.{key}": text for key, text in node["Attributes"].items()},
        **{f"meta.{key}": text for key, text in node["Meta"].items()},
        **secrets,
    }
